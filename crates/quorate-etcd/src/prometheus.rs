//! The page `/metrics`, with the metrics of the library, and those that etcd's dashboards use.
//!
//! `etcd_disk_backend_commit_duration_seconds` repeats the duration of the sync of the log, because
//! a commit writes nothing else. The gRPC metrics also count the calls of the JSON gateway and the
//! v2 API. The labels `To` and `From` contain the name of a member, not its id.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, anyhow};
use metrics::{
    Counter, CounterFn, Gauge, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder,
    SharedString, Unit, counter, gauge,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle, PrometheusRecorder};
use quorate::{Node, RaftRole, Revision, Status};
use quorate_etcd::grpc;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// The upper bounds of the histogram buckets in seconds: those of etcd, and two smaller ones.
const BUCKETS: [f64; 16] = [
    0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024,
    2.048, 4.096, 8.192,
];

/// How often the recorder sorts new histogram samples into buckets. Each sample takes memory until
/// then.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The library metrics that have an equivalent in etcd, as (library name, etcd name, etcd's name
/// for the label `peer`).
const ETCD_NAMES: [(&str, &str, &str); 6] = [
    ("quorate_log_sync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds", ""),
    // This program has no backend database file, and a commit only syncs the log. So report the log
    // sync as the backend commit too.
    ("quorate_log_sync_duration_seconds", "etcd_disk_backend_commit_duration_seconds", ""),
    ("quorate_tcp_sent_bytes_total", "etcd_network_peer_sent_bytes_total", "To"),
    ("quorate_tcp_received_bytes_total", "etcd_network_peer_received_bytes_total", "From"),
    ("quorate_tcp_dropped_envelopes_total", "etcd_network_peer_sent_failures_total", "To"),
    ("quorate_tcp_round_trip_seconds", "etcd_network_peer_round_trip_time_seconds", "To"),
];

/// Installs the recorder of the process, and returns the handle that [`render`] needs.
pub(crate) fn install() -> Result<PrometheusHandle> {
    let recorder = PrometheusBuilder::new().set_buckets(&BUCKETS)?.build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(WithEtcdNames(recorder)).map_err(|error| anyhow!("{error}"))?;
    gauge!("process_start_time_seconds").set(UNIX_EPOCH.elapsed()?);
    let upkeep = handle.clone();
    let mut interval = tokio::time::interval(UPKEEP_INTERVAL);
    tokio::spawn(async move {
        loop {
            interval.tick().await;
            upkeep.run_upkeep();
        }
    });
    Ok(handle)
}

/// Returns all metrics in the text format of Prometheus.
pub(crate) async fn render(handle: &PrometheusHandle, node: &Node) -> String {
    record_status(&node.status(), grpc::is_learner(node).await);
    record_process();
    let page = handle.render();
    let id = node.id();
    // Append `etcd_server_id` by hand instead of through the recorder. The member's id can change,
    // and the recorder would keep a series for each former id.
    format!("{page}# TYPE etcd_server_id gauge\netcd_server_id{{server_id=\"{id}\"}} 1\n")
}

fn record_status(status: &Status, is_learner: bool) {
    let has_leader = grpc::visible_leader(status).is_some();
    let gauges = [
        ("etcd_server_has_leader", has_leader.into()),
        ("etcd_server_is_leader", (has_leader && status.raft.role == RaftRole::Leader).into()),
        ("etcd_server_is_learner", is_learner.into()),
        ("etcd_server_proposals_committed_total", status.raft.commit.get()),
        ("etcd_server_proposals_applied_total", status.raft.applied.get()),
        ("etcd_server_proposals_pending", status.traffic.pending_writes),
        ("etcd_server_quota_backend_bytes", status.store.quota_bytes),
        ("etcd_mvcc_db_total_size_in_bytes", status.store.data_bytes),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", status.store.data_bytes),
        ("etcd_debugging_mvcc_db_total_size_in_bytes", status.store.data_bytes),
        ("etcd_debugging_mvcc_keys_total", status.store.keys),
        ("etcd_debugging_mvcc_watcher_total", status.store.watchers),
        ("etcd_debugging_mvcc_current_revision", status.store.revision.get()),
        ("etcd_debugging_mvcc_compact_revision", status.store.compacted.map_or(0, Revision::get)),
    ];
    for (name, value) in gauges {
        set_gauge(name, value);
    }
    counter!("etcd_server_leader_changes_seen_total").absolute(status.raft.leader_changes);
    counter!("etcd_server_proposals_failed_total").absolute(status.traffic.failed_writes);
    gauge!("etcd_server_version", "server_version" => grpc::VERSION).set(1);
    gauge!("etcd_cluster_version", "cluster_version" => grpc::CLUSTER_VERSION).set(1);
}

/// Records the process's memory, open files and CPU time. Skips values that the system does not
/// provide.
fn record_process() {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let resident_kib = resident.and_then(|text| text.trim().parse::<u64>().ok());
    let gauges = [
        ("process_resident_memory_bytes", resident_kib.map(|kib| kib << 10)),
        ("process_open_fds", fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64)),
        ("process_max_fds", getrlimit(Resource::Nofile).current),
    ];
    for (name, value) in gauges {
        if let Some(value) = value {
            set_gauge(name, value);
        }
    }
    // Use a gauge, because a counter could hold only whole seconds. Prometheus's `rate` function
    // works on both types.
    if let Ok(time) = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)) {
        gauge!("process_cpu_seconds_total").set(time);
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn set_gauge(name: &'static str, value: u64) {
    gauge!(name).set(value as f64);
}

/// A recorder that also records the metrics in [`ETCD_NAMES`] with the names and labels of etcd.
struct WithEtcdNames(PrometheusRecorder);

/// Returns the equivalents of the metric `key` in etcd.
///
/// The returned keys have only etcd's labels, for two reasons. Extra labels would add series, and
/// etcd's alerts count the series. Also, dashboards select a cluster by a `cluster` label that
/// Prometheus itself must add.
fn etcd_keys(key: &Key) -> impl Iterator<Item = Key> {
    ETCD_NAMES.iter().filter(|(name, ..)| *name == key.name()).map(|&(_, name, peer_label)| {
        let peer = key.labels().filter(|label| label.key() == "peer");
        let labels = peer.map(|label| Label::new(peer_label, label.value().to_owned()));
        Key::from_parts(name, labels.collect::<Vec<_>>())
    })
}

impl Recorder for WithEtcdNames {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_counter(name, unit, text);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_gauge(name, unit, text);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, text: SharedString) {
        self.0.describe_histogram(name, unit, text);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let register = |key: &Key| self.0.register_counter(key, metadata);
        with_copies(key, register, |all| Counter::from_arc(Arc::new(all)))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        let register = |key: &Key| self.0.register_histogram(key, metadata);
        with_copies(key, register, |all| Histogram::from_arc(Arc::new(all)))
    }
}

/// Registers a metric and its equivalents in etcd, and returns one handle for all of them.
fn with_copies<T>(key: &Key, register: impl Fn(&Key) -> T, combine: fn(MetricCopies<T>) -> T) -> T {
    let own = register(key);
    let mut all = Vec::from_iter(etcd_keys(key).map(|key| register(&key)));
    if all.is_empty() {
        return own;
    }
    all.push(own);
    combine(MetricCopies(all))
}

/// The handles of one metric under several names.
struct MetricCopies<T>(Vec<T>);

impl CounterFn for MetricCopies<Counter> {
    fn increment(&self, value: u64) {
        for counter in &self.0 {
            counter.increment(value);
        }
    }

    fn absolute(&self, value: u64) {
        for counter in &self.0 {
            counter.absolute(value);
        }
    }
}

impl HistogramFn for MetricCopies<Histogram> {
    fn record(&self, value: f64) {
        for histogram in &self.0 {
            histogram.record(value);
        }
    }
}
