//! Prints a JSON line for each measurement, with the same field names as the Go program for etcd.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde_json::{Map, Value};

use crate::args::{LoadOptions, MemberChoice, NetworkKind};
use crate::cluster::LoadCluster;
use crate::histogram::LatencyHistogram;
use crate::machine::{self, CpuTimes};

/// The fields of a line. Floating-point numbers are rounded to three decimals.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResultRecord(Map<String, Value>);

impl ResultRecord {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn set(&mut self, name: &str, value: impl Into<Value>) {
        let value = match value.into() {
            Value::Number(number) if number.is_f64() => {
                ((number.as_f64().unwrap_or(0.0) * 1e3).round() / 1e3).into()
            }
            other => other,
        };
        self.0.insert(name.to_owned(), value);
    }

    pub(crate) fn seconds(&mut self, name: &str, span: Duration) {
        self.set(name, span.as_secs_f64());
    }

    /// Adds how the members are connected, whether they use TLS, and their delays.
    pub(crate) fn set_network(&mut self, options: &LoadOptions) {
        let network =
            if options.via == MemberChoice::Clients { NetworkKind::Tcp } else { options.network };
        let name = match network {
            NetworkKind::Local => "local",
            NetworkKind::Tcp => "tcp",
            NetworkKind::Processes => "processes",
        };
        self.set("network", name);
        self.set("tls", network != NetworkKind::Local && !options.without_tls);
        self.set_millis("rtt_ms", options.round_trip);
        self.set_millis("sync_ms", options.sync_time);
    }

    /// Adds the network, the size of values, and where and how the callers run.
    pub(crate) fn set_arrangement(&mut self, options: &LoadOptions) {
        self.set_network(options);
        self.set("value_bytes", options.value_bytes);
        self.set("callers", option_value(&options.callers));
        if options.via != MemberChoice::Leader {
            self.set("via", option_value(&options.via));
        }
        if options.standbys > 0 {
            self.set("standbys", options.standbys);
        }
        self.set_millis("rest_ms", options.rest);
        self.set_millis("work_ms", options.work);
    }

    /// Adds the value of an option, unless it is zero.
    fn set_millis(&mut self, name: &str, time: Duration) {
        if !time.is_zero() {
            self.set(name, time.as_secs_f64() * 1e3);
        }
    }

    pub(crate) fn print(self) {
        println!("{}", Value::Object(self.0));
    }
}

/// Returns the word that selects `value` on the command line.
fn option_value(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is skipped").get_name().to_owned()
}

/// The values of all counters at the start of a measurement.
pub(crate) struct Meter {
    begun: Instant,
    cpu: CpuTimes,
    load1: f64,
    syncs: u64,
    messages: Option<u64>,
}

/// The main results of a measurement.
pub(crate) struct MeasurementSummary<'a> {
    pub(crate) workload: &'a str,
    pub(crate) concurrency: usize,
    pub(crate) ops: u64,
    pub(crate) elapsed: Duration,
    pub(crate) latencies: Option<&'a LatencyHistogram>,
}

impl Meter {
    pub(crate) fn start(cluster: &LoadCluster) -> Self {
        let load1 = machine::load1();
        let syncs = cluster.syncs();
        let cpu = CpuTimes::read(&cluster.process_ids());
        Self { begun: Instant::now(), cpu, load1, syncs, messages: cluster.messages() }
    }

    /// Prints the JSON line. The `extra_fields` are added, and replace fields with the same name.
    pub(crate) fn emit(
        self,
        cluster: &LoadCluster,
        options: &LoadOptions,
        summary: &MeasurementSummary<'_>,
        extra_fields: ResultRecord,
    ) {
        let all = self.begun.elapsed().as_secs_f64();
        let cpu = CpuTimes::read(&cluster.process_ids());
        let own = cpu.process - self.cpu.process;
        let elapsed = summary.elapsed.as_secs_f64();
        let (rss, anon) = machine::rss_mb();
        let mut record = ResultRecord::new();
        record.set("peer", "quorate");
        record.set("members", cluster.members());
        record.set("workload", summary.workload);
        record.set("concurrency", summary.concurrency);
        record.set("keys", options.keys);
        record.set("secs", elapsed);
        record.set("ops", summary.ops);
        record.set("ops_per_s", summary.ops as f64 / elapsed);
        record.set("rss_mb", rss);
        record.set("rss_anon_mb", anon);
        record.set("peak_rss_mb", machine::peak_rss_mb());
        record.set("load1", self.load1);
        record.set("own_cpu", own / all);
        record.set("others_cpu", (cpu.busy - self.cpu.busy - own) / all);
        record.set("steal_cpu", (cpu.steal - self.cpu.steal) / all);
        record.set("disk", cluster.file_system());
        if summary.ops > 0 {
            record.set("cpu_us_per_op", own / all * elapsed / summary.ops as f64 * 1e6);
        }
        if let Some(latencies) = summary.latencies {
            record.set("p50_us", latencies.quantile_us(0.5));
            record.set("p99_us", latencies.quantile_us(0.99));
            record.set("p999_us", latencies.quantile_us(0.999));
            record.set("max_us", latencies.max_us());
        }
        let syncs = cluster.syncs().saturating_sub(self.syncs);
        if syncs > 0 {
            record.set("wal_fsyncs_per_s", syncs as f64 / all);
        }
        if let (Some(before), Some(after)) = (self.messages, cluster.messages())
            && after > before
            && summary.ops > 0
        {
            record.set("messages_per_op", (after - before) as f64 / summary.ops as f64);
        }
        record.set_arrangement(options);
        record.0.extend(extra_fields.0);
        record.print();
    }
}
