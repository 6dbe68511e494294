//! The published metrics, and their description in `docs/reference/metrics.md`.

#[path = "../../../examples/metrics/recorder.rs"]
mod recorder;

use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

use self::recorder::TextRecorder;
use super::*;
use crate::api::Store;
use crate::base::role_metrics;
use crate::base::role_records::RoleRecords;
use crate::client::metrics_publisher::{CLIENTS, CLIENTS_DESCRIPTION, ClientMetrics};
use crate::config::Config;
use crate::node::{LocalNetwork, Node};
use crate::requests::{Backend, ConnectionState, LocalData};

const PAGE: &str = include_str!("../../../docs/reference/metrics.md");

const HOUR: Duration = Duration::from_secs(3600);

/// The only member of a cluster, without threads: the test does their work.
struct ThreadlessNode {
    shared: Arc<NodeShared>,
    _dir: tempfile::TempDir,
}

impl ThreadlessNode {
    fn lead() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("a", dir.path().join("a")).bootstrap_if_all_empty(true);
        let shared = NodeShared::open(config, Box::new(LocalNetwork::new().endpoint())).unwrap();
        while !shared.leads_alone() {
            NodeShared::run_event_loop(&shared);
            shared.log.write_batch(&shared).unwrap();
        }
        Self { shared, _dir: dir }
    }

    fn has_job_alarm_after(&self, kind: AlarmKind, seconds: u64) -> bool {
        let mut driver = self.shared.driver.lock();
        let now = driver.core.estimate_clock();
        driver.core.jobs_mut().find_unclaimed(now);
        driver.core.jobs_mut().find_unclaimed(now + seconds * 1000);
        drop(driver);
        self.shared.alarms().iter().any(|alarm| alarm.kind == kind)
    }

    fn store(&self) -> Store {
        Store::new(Arc::clone(&self.shared) as Arc<dyn Backend>)
    }
}

/// Returns the value of a metric.
fn value<'a>(text: &'a str, name: &str) -> &'a str {
    let is_metric = |line: &&str| {
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{') || rest.starts_with(' '))
    };
    let line = text.lines().find(is_metric).unwrap_or_else(|| panic!("no {name} in {text}"));
    line.rsplit(' ').next().unwrap()
}

#[test]
fn a_node_publishes_all_metrics() {
    let node = ThreadlessNode::lead();
    let recorder = TextRecorder::default();
    let mut publisher = MetricsPublisher::new(&node.shared);
    metrics::with_local_recorder(&recorder, || {
        node.store().put("color", "green").wait().unwrap();
        node.store().put("color", "blue").wait().unwrap();
        publisher.publish();
        let text = recorder.render();
        let expected = [
            ("quorate_up", "1"),
            ("quorate_raft_is_leader", "1"),
            ("quorate_revision", "3"),
            ("quorate_keys", "1"),
            ("quorate_raft_leader_changes_total", "1"),
            ("quorate_write_duration_seconds_count", "2"),
        ];
        for (name, expected) in expected {
            assert_eq!(value(&text, name), expected, "{name}");
        }
        assert_ne!(value(&text, "quorate_history_bytes"), "0");
        let histograms = HISTOGRAMS.map(|(name, _)| format!("{name}_sum"));
        let names = GAUGES.iter().map(|(name, ..)| *name);
        let names = names.chain(COUNTERS.iter().map(|(name, ..)| *name));
        for name in names.chain(histograms.iter().map(|name| &**name)) {
            value(&text, name).parse::<f64>().unwrap();
        }
        let labels = format!("{{cluster=\"{}\",member=\"a\"}}", node.shared.ids.cluster());
        assert!(text.contains(&format!("quorate_up{labels} 1")), "{text}");

        // After the shutdown, the counters keep their values, and the gauges show that the node has
        // ended.
        node.shared.signal_shutdown();
        drop(publisher);
        let text = recorder.render();
        let expected = [
            ("quorate_up", "0"),
            ("quorate_raft_is_leader", "0"),
            ("quorate_raft_has_leader", "0"),
            ("quorate_raft_leader_changes_total", "1"),
            ("quorate_write_duration_seconds_count", "2"),
        ];
        for (name, expected) in expected {
            assert_eq!(value(&text, name), expected, "{name}");
        }
    });
}

fn alarm_series(cluster: ClusterId, member: &str, kind: AlarmKind) -> String {
    format!("{ALARM}{{cluster=\"{cluster}\",member=\"{member}\",kind=\"{kind}\"}}")
}

/// ALM-9
#[test]
fn each_kind_of_alarm_has_a_gauge_that_returns_to_zero() {
    let node = ThreadlessNode::lead();
    let recorder = TextRecorder::default();
    let mut publisher = MetricsPublisher::new(&node.shared);
    for raised in AlarmKind::ALL {
        let source = node.shared.alarm_sources.add();
        source.set([Alarm::new(*raised, "problem", "remedy")]);
        metrics::with_local_recorder(&recorder, || publisher.publish());
        let text = recorder.render();
        for kind in AlarmKind::ALL {
            let series = alarm_series(node.shared.ids.cluster(), "a", *kind);
            assert_eq!(value(&text, &series), if kind == raised { "1" } else { "0" }, "{kind}");
        }
    }
}

/// Returns the value of the series of a queue that has these further labels.
fn queue_value<'a>(text: &'a str, name: &str, queue: &str, labels: &str) -> &'a str {
    let name = format!("quorate_queue_{name}{{");
    let end = format!("queue=\"{queue}\"{labels}}} ");
    let mut series = text.lines().filter(|line| line.starts_with(&name));
    series.find_map(|line| line.split_once(&end)).unwrap_or_else(|| panic!("no {name} {end}")).1
}

/// JOB-23
#[test]
fn a_queue_has_metrics_of_its_jobs_and_attempts() -> crate::Result<()> {
    let node = ThreadlessNode::lead();
    let session = node.store().session(HOUR).wait()?;
    let queue = node.store().queue("q");
    for _ in 0..6 {
        queue.enqueue("").wait()?;
    }
    let claim = || queue.claim().session(&session).backoff(HOUR, HOUR).wait();
    claim()?.ack().wait()?;
    claim()?.fail("later").wait()?;
    claim()?.reject("never").wait()?;
    claim()?.postpone(HOUR).wait()?;
    let cancelled = claim()?;
    queue.cancel(cancelled.id()).wait()?;
    queue.pause().wait()?;

    let recorder = TextRecorder::default();
    metrics::with_local_recorder(&recorder, || MetricsPublisher::new(&node.shared).publish());
    let text = recorder.render();
    for result in ["done", "failed", "dead", "released", "cancelled"] {
        assert_eq!(queue_value(&text, "attempts_total", "q", &format!(",result={result:?}")), "1");
    }
    for (state, jobs) in [("delayed", "2"), ("ready", "1"), ("claimed", "0"), ("dead", "1")] {
        assert_eq!(queue_value(&text, "jobs", "q", &format!(",state={state:?}")), jobs);
    }
    let names = ["retrying_jobs", "paused", "workers", "attempt_duration_seconds_count"];
    assert_eq!(names.map(|name| queue_value(&text, name, "q", "")), ["1", "1", "0", "5"]);
    Ok(())
}

#[test]
fn queues_beyond_the_limit_share_their_series_even_if_the_first_ones_are_gone() -> crate::Result<()>
{
    let node = ThreadlessNode::lead();
    let store = node.store();
    let recorder = TextRecorder::default();
    let mut publisher = MetricsPublisher::new(&node.shared);
    for (round, own, shared) in [("a", "1", "3"), ("b", "0", "103")] {
        let queues = Vec::from_iter((0..103).map(|number| store.queue(format!("{round}{number}"))));
        store.txn().then(Vec::from_iter(queues.iter().map(|queue| queue.enqueue("")))).wait()?;
        metrics::with_local_recorder(&recorder, || publisher.publish());
        let text = recorder.render();
        let ready = ",state=\"ready\"";
        assert_eq!(text.matches(ready).count(), 101);
        assert_eq!(["a0", ""].map(|queue| queue_value(&text, "jobs", queue, ready)), [own, shared]);
        for queue in queues {
            queue.clear().wait()?;
        }
    }
    Ok(())
}

/// ALM-12
#[test]
fn ready_jobs_are_an_alarm_after_a_minute_without_a_claim_or_a_pause() -> crate::Result<()> {
    let node = ThreadlessNode::lead();
    let session = node.store().session(HOUR).wait()?;
    let queue = node.store().queue("q");
    let is_raised_after = |seconds| node.has_job_alarm_after(AlarmKind::UnclaimedJobs, seconds);
    for _ in 0..3 {
        queue.enqueue("").wait()?;
    }
    assert_eq!([30, 60].map(is_raised_after), [false, true]);
    let long_job = queue.claim().session(&session).wait()?;
    assert!(!is_raised_after(3600));
    long_job.ack().wait()?;
    assert_eq!([30, 60].map(is_raised_after), [false, true]);
    // The search never sees the claim of a short job.
    queue.claim().session(&session).wait()?.ack().wait()?;
    assert_eq!([30, 60].map(is_raised_after), [false, true]);
    queue.pause().wait()?;
    assert!(!is_raised_after(3600));
    queue.resume().wait()?;
    assert_eq!([30, 60].map(is_raised_after), [false, true]);
    queue.clear().wait()?;
    assert!(!is_raised_after(3600));
    Ok(())
}

/// ALM-25
#[test]
fn ready_jobs_are_an_alarm_after_five_minutes_in_which_the_only_claim_hangs() -> crate::Result<()> {
    let node = ThreadlessNode::lead();
    let session = node.store().session(HOUR).wait()?;
    let queue = node.store().queue("q");
    let is_raised_after = |seconds| node.has_job_alarm_after(AlarmKind::StuckJobs, seconds);
    for _ in 0..2 {
        queue.enqueue("").wait()?;
    }
    let hanging = queue.claim().session(&session).wait()?;
    assert_eq!([200, 300].map(is_raised_after), [false, true]);
    hanging.ack().wait()?;
    assert!(!is_raised_after(3600));
    Ok(())
}

/// MEM-37.
#[test]
fn the_metrics_have_the_label_of_the_cluster_after_a_join() {
    let dir = tempfile::tempdir().unwrap();
    let network = LocalNetwork::new();
    let config = |name| Config::new(name, dir.path().join(name)).voters(1);
    let shared = NodeShared::open(config("b").seeds(["a"]), Box::new(network.endpoint())).unwrap();
    let recorder = TextRecorder::default();
    let mut publisher = MetricsPublisher::new(&shared);
    let mut publish = || {
        metrics::with_local_recorder(&recorder, || publisher.publish());
        recorder.render()
    };
    let series = |name, cluster| format!("{name}{{cluster=\"{cluster}\",member=\"b\"}}");
    assert_eq!(value(&publish(), HAS_CLUSTER), "0");

    let bootstrap_node = Node::open(config("a").bootstrap_if_all_empty(true), network.endpoint());
    let nodes = [bootstrap_node.wait().unwrap(), Node::start(Arc::clone(&shared)).unwrap()];
    nodes[1].store().put("color", "green").timeout(Duration::from_secs(60)).wait().unwrap();
    let text = publish();
    let cluster = nodes[0].status().cluster;
    assert_eq!(value(&text, HAS_CLUSTER), "1");
    assert!(!text.contains("cluster=\"0\""), "{text}");
    assert_eq!(value(&text, &series(UP, cluster)), "1");
    assert_eq!(value(&text, &series("quorate_keys", cluster)), "1");
    assert_eq!(value(&text, &series("quorate_healings_total", cluster)), "0");
    for node in nodes.into_iter().rev() {
        node.close(Duration::from_secs(60)).wait().unwrap();
    }
}

#[test]
fn a_client_publishes_no_role_until_it_knows_its_cluster() {
    let recorder = TextRecorder::default();
    let roles = RoleRecords::default();
    roles.get("lock", b"l", b"").on_gained();
    let mut metrics = ClientMetrics::default();
    let mut publish = |cluster| {
        metrics::with_local_recorder(&recorder, || {
            metrics.publish(Instant::default(), cluster, &ConnectionState::Connected, &roles);
        });
        recorder.render()
    };
    assert!(!publish(ClusterId::default()).contains("cluster="));
    assert_eq!(value(&publish(ClusterId::new(1)), "quorate_role_gains_total"), "1");
}

#[test]
fn a_client_counts_in_the_gauge_of_its_state() {
    let recorder = TextRecorder::default();
    let counts = || {
        let series =
            ["connected", "refused"].map(|state| format!("{CLIENTS}{{state=\"{state}\"}}"));
        series.map(|name| value(&recorder.render(), &name).to_owned())
    };
    metrics::with_local_recorder(&recorder, || {
        let mut gauge = ClientMetrics::default();
        let roles = RoleRecords::default();
        let start = Instant::default();
        let since = crate::base::clock::MonotonicClock::start().system_time(start);
        let refused = ConnectionState::Refused { since, reason: String::new() };
        gauge.publish(start, ClusterId::new(1), &ConnectionState::Connected, &roles);
        gauge.publish(start, ClusterId::new(1), &refused, &roles);
        assert_eq!(counts(), ["0", "1"]);
        drop(gauge);
        assert_eq!(counts(), ["0", "0"]);
    });
}

/// REC-75
#[test]
fn a_node_publishes_its_roles() {
    let node = ThreadlessNode::lead();
    let recorder = TextRecorder::default();
    let mut publisher = MetricsPublisher::new(&node.shared);
    let record = node.store().scoped("eu/").role_record("election", b"cron", b"");
    let cluster = node.shared.ids.cluster();
    let labels =
        format!("{{cluster=\"{cluster}\",member=\"a\",kind=\"election\",name=\"eu/cron\"}}");
    // The application installs its recorder after the first publication.
    record.on_gained();
    publisher.publish();
    let mut publish = || {
        metrics::with_local_recorder(&recorder, || publisher.publish());
        let names =
            ["quorate_roles_held", "quorate_role_gains_total", "quorate_role_failures_total"];
        names.map(|name| value(&recorder.render(), &format!("{name}{labels}")).to_owned())
    };
    assert_eq!(publish(), ["1", "0", "0"]);
    assert_eq!(publish(), ["1", "0", "0"]);
    record.on_failed(Instant::default());
    record.on_ended();
    assert_eq!(publish(), ["0", "0", "1"]);
    record.on_gained();
    node.shared.signal_shutdown();
    assert_eq!(publish(), ["0", "1", "1"]);
}

/// REC-88
#[test]
fn the_events_of_all_locks_share_their_series() {
    use crate::api::tests::fake::stepping::{poll_once, responding_node};

    let (node, store) = responding_node();
    let released = store.lock("a").acquire().wait().unwrap();
    let lost = store.semaphore("b", 1).acquire().wait().unwrap();
    let mut late = store.lock("a").acquire().timeout(Duration::from_secs(1));
    assert!(poll_once(&mut late).is_none());
    node.advance_clock(Duration::from_secs(2));
    assert!(poll_once(&mut late).unwrap().unwrap_err().is_contended());
    released.release().wait().unwrap();
    store.delete(lost.key()).wait().unwrap();
    drop(lost);

    let recorder = TextRecorder::default();
    let mut metrics = ClientMetrics::default();
    for _ in 0..2 {
        metrics::with_local_recorder(&recorder, || {
            let state = ConnectionState::Connected;
            metrics.publish(Instant::default(), ClusterId::new(1), &state, node.roles());
        });
        let text = recorder.render();
        let names = role_metrics::LOCK_COUNTERS.map(|(name, _)| name);
        assert_eq!(names.map(|name| value(&text, name)), ["2", "1", "1"]);
        let counts = role_metrics::LOCK_HISTOGRAMS.map(|(name, _)| format!("{name}_count"));
        assert_eq!(counts.map(|name| value(&text, &name).to_owned()), ["2", "2"]);
        assert!(!text.contains("name="), "{text}");
    }
}

/// ALM-13
#[test]
fn the_clients_of_a_process_add_up_their_roles_and_alarms() {
    let recorder = TextRecorder::default();
    let now = Instant::default();
    let cluster = ClusterId::new(1);
    let counts = || {
        let alarm = alarm_series(cluster, "", AlarmKind::RoleStalled);
        ["quorate_roles_held", &alarm].map(|name| value(&recorder.render(), name).to_owned())
    };
    metrics::with_local_recorder(&recorder, || {
        let [first, second] = [true, false].map(|is_stalled| {
            let roles = RoleRecords::default();
            let record = roles.get("lock", b"l", b"");
            record.on_gained();
            if is_stalled {
                record.on_stalled();
            }
            let mut metrics = ClientMetrics::default();
            metrics.publish(now, cluster, &ConnectionState::Connected, &roles);
            metrics
        });
        assert_eq!(counts(), ["2", "1"]);
        drop(first);
        assert_eq!(counts(), ["1", "0"]);
        drop(second);
    });
}

/// HLP-33
#[cfg(feature = "serde")]
#[test]
fn a_client_publishes_the_alarm_of_an_index() {
    let (node, store) = crate::api::tests::fake::stepping::responding_node();
    store.put("web", "not a number").wait().unwrap();
    let cache = store.typed::<u16>().cache(..).wait().unwrap();
    let _index = cache.index(|port| [*port]).wait().unwrap();

    let recorder = TextRecorder::default();
    let cluster = ClusterId::new(1);
    let mut metrics = ClientMetrics::default();
    metrics::with_local_recorder(&recorder, || {
        metrics.publish(Instant::default(), cluster, &ConnectionState::Connected, node.roles());
    });
    let alarm = alarm_series(cluster, "", AlarmKind::UndecodableRecord);
    assert_eq!(value(&recorder.render(), &alarm), "1");
}

/// A recorder with a bug.
struct PanickingRecorder;

impl Recorder for PanickingRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        panic!("a counter")
    }
    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        panic!("a gauge")
    }
    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        panic!("a histogram")
    }
}

#[test]
fn a_panic_of_the_recorder_does_not_affect_the_node() {
    let node = ThreadlessNode::lead();
    let mut publisher = MetricsPublisher::new(&node.shared);
    metrics::with_local_recorder(&PanickingRecorder, || publisher.publish());
    assert!(publisher.has_failed && node.shared.halted.get().is_none());
    node.store().put("color", "green").wait().unwrap();
}

/// The rows of the table in `docs/reference/metrics.md`.
fn documented_rows() -> Vec<String> {
    let gauges = GAUGES.iter().map(|(name, text, _)| format!("| `{name}` | gauge | {text} |"));
    let counters = COUNTERS.iter().map(|(name, reason, text, _)| match reason {
        Some(reason) => format!("| `{name}{{reason=\"{reason}\"}}` | counter | {text} |"),
        None => format!("| `{name}` | counter | {text} |"),
    });
    let histograms =
        HISTOGRAMS.iter().map(|(name, text)| format!("| `{name}` | histogram | {text} |"));
    let clients = format!("| `{CLIENTS}{{state}}` | gauge | {CLIENTS_DESCRIPTION} |");
    let alarms = format!("| `{ALARM}{{kind}}` | gauge | {ALARM_DESCRIPTION} |");
    let queues = [
        (queues::JOBS, "{state}", "gauge"),
        (queues::RETRYING, "", "gauge"),
        (queues::WORKERS, "", "gauge"),
        (queues::PAUSED, "", "gauge"),
        (queues::OLDEST, "", "gauge"),
        (queues::ATTEMPTS, "{result}", "counter"),
        (queues::DURATIONS, "", "histogram"),
    ];
    let queues =
        queues.map(|((name, text), label, kind)| format!("| `{name}{label}` | {kind} | {text} |"));
    let held = format!("| `{}` | gauge | {} |", role_metrics::HELD, role_metrics::HELD_DESCRIPTION);
    let roles =
        role_metrics::COUNTERS.map(|(name, text, _)| format!("| `{name}` | counter | {text} |"));
    let lock_counters =
        role_metrics::LOCK_COUNTERS.map(|(name, text)| format!("| `{name}` | counter | {text} |"));
    let lock_histograms = role_metrics::LOCK_HISTOGRAMS
        .map(|(name, text)| format!("| `{name}` | histogram | {text} |"));
    let has_cluster = format!("| `{HAS_CLUSTER}` | gauge | {HAS_CLUSTER_DESCRIPTION} |");
    gauges
        .chain([alarms, has_cluster])
        .chain(counters)
        .chain(histograms)
        .chain([clients, held])
        .chain(roles)
        .chain(lock_counters)
        .chain(lock_histograms)
        .chain(queues)
        .collect()
}

#[test]
fn the_page_lists_every_metric() {
    // `quorate-tcp` checks the rows of its own metrics.
    let is_row =
        |line: &&str| line.starts_with("| `quorate_") && !line.starts_with("| `quorate_tcp_");
    let rows: Vec<&str> = PAGE.lines().filter(is_row).collect();
    assert_eq!(rows, documented_rows(), "expected:\n{}", documented_rows().join("\n"));
}
