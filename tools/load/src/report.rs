//! Prints a JSON line for each measurement, with the same field names as the Go program for etcd.

use std::time::{Duration, Instant};

use serde_json::{Map, Value};

use crate::args::{CallerKind, LoadOptions, MemberChoice, NetworkKind};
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

    /// Adds how the members are connected, and whether they use TLS.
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
    }

    pub(crate) fn print(self) {
        println!("{}", Value::Object(self.0));
    }
}

/// The values of all counters at the start of a measurement.
pub(crate) struct Meter {
    begun: Instant,
    cpu: CpuTimes,
    load1: f64,
    syncs: u64,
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
        Self { begun: Instant::now(), cpu, load1, syncs }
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
        record.set("value_bytes", options.value_bytes);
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
        record.set(
            "callers",
            match options.callers {
                CallerKind::Tasks => "tasks",
                CallerKind::Tokio => "tokio",
                CallerKind::Threads => "threads",
            },
        );
        if !options.rest.is_zero() {
            record.set("rest_ms", options.rest.as_secs_f64() * 1e3);
        }
        record.set_network(options);
        match options.via {
            MemberChoice::Leader => {}
            MemberChoice::Follower => record.set("via", "follower"),
            MemberChoice::All => record.set("via", "all"),
            MemberChoice::Clients => record.set("via", "clients"),
        }
        record.0.extend(extra_fields.0);
        record.print();
    }
}
