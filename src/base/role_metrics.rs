//! Publishes the metrics of the roles of a node or a client through the crate `metrics`.
//!
//! Each publication registers its metrics again, so that they also reach a recorder that was
//! installed late.

use std::collections::BTreeMap;

use metrics::{Key, Label, Metadata};

use super::duration_histogram::DurationHistogram;
use super::lock_record::LockCounts;
use super::role_records::{RoleCounts, RoleRecords};

const METADATA: Metadata<'static> =
    Metadata::new(module_path!(), metrics::Level::INFO, Some(module_path!()));

pub(crate) const HELD: &str = "quorate_roles_held";
pub(crate) const HELD_DESCRIPTION: &str = "roles that this process holds";

/// The name and the description of a metric.
pub(crate) type MetricDefinition = (&'static str, &'static str);

/// A counter: its name, its description and its value.
type CounterDefinition = (&'static str, &'static str, fn(&RoleCounts) -> u64);

pub(crate) const COUNTERS: [CounterDefinition; 3] = [
    ("quorate_role_gains_total", "roles that this process has gained", |counts| counts.gains),
    ("quorate_role_failures_total", "errors and panics of the work", |counts| counts.failures),
    ("quorate_role_stalls_total", "stalls of the work", |counts| counts.stalls),
];

/// The counters of locks: their names and descriptions.
pub(crate) const LOCK_COUNTERS: [(&str, &str); 3] = [
    ("quorate_lock_grants_total", "guards that callers have received"),
    ("quorate_lock_timeouts_total", "requests for a lock whose timeout has passed"),
    ("quorate_lock_losses_total", "guards that were lost before they were released or dropped"),
];

/// The histograms of locks, in seconds: their names and descriptions.
pub(crate) const LOCK_HISTOGRAMS: [(&str, &str); 2] = [
    ("quorate_lock_wait_duration_seconds", "time from the request to the guard"),
    ("quorate_lock_hold_duration_seconds", "time until a guard was released or dropped"),
];

/// The values that one node or client wants to contribute to gauges.
pub(crate) type GaugeValues = BTreeMap<Key, u32>;

/// The shares of one node or client in gauges.
///
/// The clients of a process have the same labels, so each one adds its share instead of setting the
/// gauge. Only differences are published, so that a scrape never sees a value in between.
#[derive(Default)]
pub(crate) struct GaugeShares {
    published: GaugeValues,
    /// The address of the recorder that has received `published`. The application can install its
    /// recorder later.
    recorder: usize,
}

impl GaugeShares {
    /// Replaces all shares. The caller must contain a panic of the recorder.
    pub(crate) fn publish(&mut self, values: GaugeValues) {
        metrics::with_recorder(|recorder| {
            let address = std::ptr::from_ref(recorder).addr();
            if std::mem::replace(&mut self.recorder, address) != address {
                self.published.clear();
            }
            let mut previous = std::mem::replace(&mut self.published, values);
            for (key, value) in &self.published {
                let increase = f64::from(*value) - previous.remove(key).map_or(0.0, f64::from);
                recorder.register_gauge(key, &METADATA).increment(increase);
            }
            for (key, value) in previous {
                recorder.register_gauge(&key, &METADATA).decrement(value);
            }
        });
    }
}

/// The metrics of the roles of one node or client.
#[derive(Default)]
pub(crate) struct RoleMetrics {
    /// The counts at the last publication, by kind and name. Counters receive only the increase.
    published: BTreeMap<(&'static str, String), RoleCounts>,
}

impl RoleMetrics {
    /// Publishes the counters, and adds the roles that are held to `gauges`.
    pub(crate) fn publish(
        &mut self,
        records: &RoleRecords,
        labels: &[Label],
        gauges: &mut GaugeValues,
    ) {
        if let Some(counts) = records.locks.take() {
            publish_locks(&counts, labels);
        }
        for record in records.all() {
            let counts = record.counts();
            let own = [Label::new("kind", record.kind), Label::new("name", record.name.clone())];
            let labels = [labels, &own].concat();
            metrics::describe_gauge!(HELD, HELD_DESCRIPTION);
            let held = u32::try_from(counts.held).unwrap_or(u32::MAX);
            gauges.insert(Key::from_parts(HELD, labels.clone()), held);

            let published = self.published.entry((record.kind, record.name.clone())).or_default();
            for (name, description, value) in COUNTERS {
                add_to_counter((name, description), &labels, value(&counts) - value(published));
            }
            *published = counts;
        }
    }
}

fn publish_locks(counts: &LockCounts, labels: &[Label]) {
    let LockCounts { grants, timeouts, losses, waits, holds } = counts;
    for (definition, increase) in LOCK_COUNTERS.into_iter().zip([grants, timeouts, losses]) {
        add_to_counter(definition, labels, *increase);
    }
    for (definition, histogram) in LOCK_HISTOGRAMS.into_iter().zip([waits, holds]) {
        add_to_histogram(definition, labels, histogram);
    }
}

pub(crate) fn set_gauge((name, description): MetricDefinition, labels: &[Label], value: f64) {
    metrics::describe_gauge!(name, description);
    metrics::gauge!(name, labels.to_vec()).set(value);
}

pub(crate) fn add_to_counter((name, description): MetricDefinition, labels: &[Label], count: u64) {
    metrics::describe_counter!(name, description);
    metrics::counter!(name, labels.to_vec()).increment(count);
}

pub(crate) fn add_to_histogram(
    (name, description): MetricDefinition,
    labels: &[Label],
    histogram: &DurationHistogram,
) {
    metrics::describe_histogram!(name, description);
    let published = metrics::histogram!(name, labels.to_vec());
    for (duration, count) in histogram.counts() {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        published.record_many(duration.as_secs_f64(), count);
    }
}
