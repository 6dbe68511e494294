//! Collects the metrics of the libraries, and writes them in the text format of Prometheus.

use std::collections::HashMap;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Result, anyhow};
use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder, SharedString,
    Unit,
};
use parking_lot::{Mutex, RwLock};

/// The upper bounds of the histogram buckets in seconds: those of etcd, and two smaller ones.
const BUCKETS: [f64; 16] = [
    0.000_25, 0.000_5, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024,
    2.048, 4.096, 8.192,
];

/// The metrics of quorate that also appear under the name that etcd has for them.
const ETCD_NAMES: [(&str, &str); 2] = [
    ("quorate_log_sync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("quorate_tcp_sent_bytes_total", "etcd_network_peer_sent_bytes_total"),
];

/// The recorder of the process. Clones share the metrics.
#[derive(Clone, Default)]
pub(crate) struct PrometheusRecorder(Arc<RwLock<HashMap<Key, RecordedValue>>>);

#[derive(Clone)]
enum RecordedValue {
    Counter(Arc<AtomicU64>),
    /// The bits of a floating-point number.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<RecordedHistogram>),
}

#[derive(Default)]
struct RecordedHistogram(Mutex<HistogramTotals>);

#[derive(Clone, Default)]
struct HistogramTotals {
    /// The number of values up to each of [`BUCKETS`].
    buckets: [usize; BUCKETS.len()],
    count: usize,
    sum: f64,
}

impl PrometheusRecorder {
    pub(crate) fn install() -> Result<Self> {
        let recorder = Self::default();
        metrics::set_global_recorder(recorder.clone()).map_err(|error| anyhow!("{error}"))?;
        Ok(recorder)
    }

    /// Appends all metrics to `out`.
    pub(crate) fn write(&self, out: &mut String) -> fmt::Result {
        let mut series = Vec::new();
        for (key, value) in self.0.read().iter() {
            let labels: Vec<String> = key.labels().map(format_label).collect();
            let alias = ETCD_NAMES.iter().find(|(name, _)| *name == key.name());
            for name in alias.map(|(_, alias)| *alias).into_iter().chain([key.name()]) {
                // Dashboards select a cluster by a label of that name, which Prometheus adds.
                let is_kept = |it: &&String| name == key.name() || !it.starts_with("cluster=");
                let labels: Vec<String> = labels.iter().filter(is_kept).cloned().collect();
                series.push((name.to_owned(), labels, value.clone()));
            }
        }
        series.sort_by(|a, b| (&a.0, &a.1).cmp(&(&b.0, &b.1)));
        let mut previous = "";
        for (name, labels, value) in &series {
            if std::mem::replace(&mut previous, name) != name {
                writeln!(out, "# TYPE {name} {}", value.kind())?;
            }
            value.write(out, name, labels)?;
        }
        Ok(())
    }

    fn register(&self, key: &Key, new: fn() -> RecordedValue) -> RecordedValue {
        let known = self.0.read().get(key).cloned();
        known.unwrap_or_else(|| self.0.write().entry(key.clone()).or_insert_with(new).clone())
    }
}

/// Formats a label. Prometheus knows three escape sequences, and rejects a page with any other.
fn format_label(label: &Label) -> String {
    let value = label.value().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    format!("{}=\"{value}\"", label.key())
}

impl Recorder for PrometheusRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match self.register(key, || RecordedValue::Counter(Arc::default())) {
            RecordedValue::Counter(counter) => Counter::from_arc(counter),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.register(key, || RecordedValue::Gauge(Arc::default())) {
            RecordedValue::Gauge(gauge) => Gauge::from_arc(gauge),
            _ => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        match self.register(key, || RecordedValue::Histogram(Arc::default())) {
            RecordedValue::Histogram(histogram) => Histogram::from_arc(histogram),
            _ => Histogram::noop(),
        }
    }
}

impl RecordedValue {
    fn kind(&self) -> &'static str {
        match self {
            Self::Counter(_) => "counter",
            Self::Gauge(_) => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }

    fn write(&self, out: &mut String, name: &str, labels: &[String]) -> fmt::Result {
        let all =
            if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        let totals = match self {
            Self::Counter(it) => {
                return writeln!(out, "{name}{all} {}", it.load(Ordering::Relaxed));
            }
            Self::Gauge(bits) => {
                let value = f64::from_bits(bits.load(Ordering::Relaxed));
                return writeln!(out, "{name}{all} {value}");
            }
            Self::Histogram(histogram) => histogram.0.lock().clone(),
        };
        let others: String = labels.iter().flat_map(|label| [label, ","]).collect();
        for (bound, count) in BUCKETS.iter().zip(totals.buckets) {
            writeln!(out, "{name}_bucket{{{others}le=\"{bound}\"}} {count}")?;
        }
        writeln!(out, "{name}_bucket{{{others}le=\"+Inf\"}} {}", totals.count)?;
        writeln!(out, "{name}_sum{all} {}\n{name}_count{all} {}", totals.sum, totals.count)
    }
}

impl HistogramFn for RecordedHistogram {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        let mut totals = self.0.lock();
        let buckets = totals.buckets.iter_mut().zip(BUCKETS).filter(|(_, bound)| value <= *bound);
        buckets.for_each(|(total, _)| *total += count);
        totals.count += count;
        totals.sum += value * f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::PrometheusRecorder;

    #[test]
    fn labels_have_only_the_escape_sequences_of_prometheus() {
        let (recorder, mut page) = (PrometheusRecorder::default(), String::new());
        metrics::with_local_recorder(&recorder, || {
            metrics::counter!("calls", "member" => "e\u{301}\t\"\\\n").increment(2);
        });
        recorder.write(&mut page).unwrap();
        assert_eq!(page, "# TYPE calls counter\ncalls{member=\"e\u{301}\t\\\"\\\\\\n\"} 2\n");
    }
}
