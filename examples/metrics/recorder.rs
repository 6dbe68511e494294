//! A small recorder that returns all metrics as text for Prometheus.
//!
//! It shows what a recorder does, and needs no dependencies. An application can use a complete one
//! instead, such as the crate `metrics-exporter-prometheus`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use parking_lot::Mutex;

/// The upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 9] = [0.000_1, 0.000_3, 0.001, 0.003, 0.01, 0.1, 1.0, 10.0, f64::INFINITY];

/// Collects metrics. Clones share the same metrics.
#[derive(Clone, Default)]
pub(crate) struct TextRecorder(Arc<Mutex<RecordedMetrics>>);

#[derive(Default)]
struct RecordedMetrics {
    descriptions: BTreeMap<String, SharedString>,
    /// The values by name, and then by labels.
    values: BTreeMap<String, BTreeMap<String, MetricValue>>,
}

enum MetricValue {
    Counter(Arc<AtomicU64>),
    /// The bits of a floating-point number.
    Gauge(Arc<AtomicU64>),
    Histogram(Arc<BucketCounts>),
}

#[derive(Default)]
struct BucketCounts(Mutex<BucketState>);

#[derive(Default)]
struct BucketState {
    /// For each bound in [`BUCKETS`], the number of values that do not exceed the bound.
    counts: [usize; BUCKETS.len()],
    sum: f64,
}

impl HistogramFn for BucketCounts {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        let mut state = self.0.lock();
        for (total, bound) in state.counts.iter_mut().zip(BUCKETS) {
            if value <= bound {
                *total += count;
            }
        }
        state.sum += value * f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    }
}

impl TextRecorder {
    /// Returns all metrics in the text format of Prometheus.
    pub(crate) fn render(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _ = self.0.lock().write(&mut text);
        text
    }

    fn describe(&self, name: &KeyName, description: SharedString) {
        self.0.lock().descriptions.insert(name.as_str().to_owned(), description);
    }

    /// Calls `get` with the value of a metric, which is created if it is new.
    fn register<T>(
        &self,
        key: &Key,
        new: impl FnOnce() -> MetricValue,
        get: impl FnOnce(&MetricValue) -> Option<T>,
    ) -> Option<T> {
        // The text format has only these three escapes.
        let escape =
            |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels =
            key.labels().map(|label| format!("{}=\"{}\"", label.key(), escape(label.value())));
        let labels = labels.collect::<Vec<_>>().join(",");
        let mut metrics = self.0.lock();
        let values = metrics.values.entry(key.name().to_owned()).or_default();
        get(values.entry(labels).or_insert_with(new))
    }
}

impl Recorder for TextRecorder {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(&name, description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let new = || MetricValue::Counter(Arc::default());
        let counter = self.register(key, new, |value| match value {
            MetricValue::Counter(counter) => Some(Arc::clone(counter)),
            MetricValue::Gauge(_) | MetricValue::Histogram(_) => None,
        });
        counter.map_or_else(Counter::noop, |counter| Counter::from_arc(counter))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        let new = || MetricValue::Gauge(Arc::default());
        let gauge = self.register(key, new, |value| match value {
            MetricValue::Gauge(gauge) => Some(Arc::clone(gauge)),
            MetricValue::Counter(_) | MetricValue::Histogram(_) => None,
        });
        gauge.map_or_else(Gauge::noop, |gauge| Gauge::from_arc(gauge))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let new = || MetricValue::Histogram(Arc::default());
        let histogram = self.register(key, new, |value| match value {
            MetricValue::Histogram(histogram) => Some(Arc::clone(histogram)),
            MetricValue::Counter(_) | MetricValue::Gauge(_) => None,
        });
        histogram.map_or_else(Histogram::noop, |histogram| Histogram::from_arc(histogram))
    }
}

impl RecordedMetrics {
    fn write(&self, out: &mut String) -> fmt::Result {
        for (name, values) in &self.values {
            if let Some(description) = self.descriptions.get(name) {
                writeln!(out, "# HELP {name} {description}")?;
            }
            let kind = values.values().next().map_or("untyped", MetricValue::kind);
            writeln!(out, "# TYPE {name} {kind}")?;
            for (labels, value) in values {
                value.write(out, name, labels)?;
            }
        }
        Ok(())
    }
}

impl MetricValue {
    fn kind(&self) -> &'static str {
        match self {
            Self::Counter(_) => "counter",
            Self::Gauge(_) => "gauge",
            Self::Histogram(_) => "histogram",
        }
    }

    fn write(&self, out: &mut String, name: &str, labels: &str) -> fmt::Result {
        match self {
            Self::Counter(counter) => {
                writeln!(out, "{name}{{{labels}}} {}", counter.load(Ordering::Acquire))
            }
            Self::Gauge(gauge) => {
                writeln!(
                    out,
                    "{name}{{{labels}}} {}",
                    f64::from_bits(gauge.load(Ordering::Acquire))
                )
            }
            Self::Histogram(histogram) => {
                let state = histogram.0.lock();
                for (count, bound) in state.counts.iter().zip(BUCKETS) {
                    let bound =
                        if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
                    writeln!(out, "{name}_bucket{{{labels},le=\"{bound}\"}} {count}")?;
                }
                writeln!(out, "{name}_sum{{{labels}}} {}", state.sum)?;
                let total = state.counts.last().copied().unwrap_or_default();
                writeln!(out, "{name}_count{{{labels}}} {total}")
            }
        }
    }
}
