//! Publishes the metrics of queues. `driver/queue_samples.rs` bounds their number.
//!
//! The queues beyond that number are added up under an empty `queue`, without
//! `quorate_queue_paused` and `quorate_queue_oldest_ready_seconds`. The alarms cover all queues.

use metrics::{Key, Label, Recorder};

use super::{METADATA, publish_histogram, to_f64};
use crate::base::label_value::label_value;
use crate::node::driver::queue_samples::{AttemptCounts, MAX_NAMED_QUEUES, QueueSamples};
use crate::state_machine::queue::{JobState, QueueCounts};
use crate::state_machine::reserved::ReservedKey;

/// The name and the description of a metric.
type MetricDefinition = (&'static str, &'static str);

pub(super) const JOBS: MetricDefinition =
    ("quorate_queue_jobs", "jobs that are blocked, delayed, ready, claimed or dead");
pub(super) const RETRYING: MetricDefinition =
    ("quorate_queue_retrying_jobs", "unfinished jobs that have failed before");
pub(super) const WORKERS: MetricDefinition =
    ("quorate_queue_workers", "workers that have a session");
pub(super) const PAUSED: MetricDefinition = ("quorate_queue_paused", "1 while the queue is paused");
pub(super) const OLDEST: MetricDefinition =
    ("quorate_queue_oldest_ready_seconds", "age of the oldest ready job, or 0");
pub(super) const ATTEMPTS: MetricDefinition = (
    "quorate_queue_attempts_total",
    "attempts that ended as done, failed, dead, released or cancelled",
);
pub(super) const DURATIONS: MetricDefinition =
    ("quorate_queue_attempt_duration_seconds", "time from a claim to its end");

const STATES: [JobState; 5] =
    [JobState::Blocked, JobState::Delayed, JobState::Ready, JobState::Claimed, JobState::Dead];

pub(super) fn publish(recorder: &dyn Recorder, labels: &[Label], samples: &QueueSamples) {
    for queue in &samples.named {
        let Some(key) = ReservedKey::parse(&queue.directory) else { continue };
        let series = QueueSeries::new(recorder, labels, key.scope, &key.name);
        series.set_counts(|select| select(&queue.counts));
        series.set(PAUSED, None, queue.is_paused.into());
        series.set(OLDEST, None, queue.oldest_ready.as_secs_f64());
        series.add_attempts(&queue.attempts);
    }
    if samples.named.len() == MAX_NAMED_QUEUES {
        let others = QueueSeries::new(recorder, labels, b"", b"");
        others.set_counts(|select| {
            let named: u64 = samples.named.iter().map(|queue| select(&queue.counts)).sum();
            select(&samples.totals) - named
        });
        others.add_attempts(&samples.other_attempts);
    }
}

/// The series of one queue.
struct QueueSeries<'a> {
    recorder: &'a dyn Recorder,
    labels: Vec<Label>,
}

impl<'a> QueueSeries<'a> {
    fn new(recorder: &'a dyn Recorder, labels: &[Label], scope: &[u8], name: &[u8]) -> Self {
        let own = [Label::new("scope", label_value(scope)), Label::new("queue", label_value(name))];
        Self { recorder, labels: [labels, &own].concat() }
    }

    /// Sets the gauges that count. `count` receives a function that selects one of the counts.
    fn set_counts(&self, count: impl Fn(&dyn Fn(&QueueCounts) -> u64) -> u64) {
        for state in STATES {
            let jobs = count(&|counts| counts.of(state));
            self.set(JOBS, Some(Label::new("state", state.name())), to_f64(jobs));
        }
        self.set(RETRYING, None, to_f64(count(&|counts| counts.retrying)));
        self.set(WORKERS, None, to_f64(count(&|counts| counts.workers)));
    }

    fn set(&self, (name, description): MetricDefinition, label: Option<Label>, value: f64) {
        self.recorder.describe_gauge(name.into(), None, description.into());
        self.recorder.register_gauge(&self.key(name, label), &METADATA).set(value);
    }

    fn add_attempts(&self, attempts: &AttemptCounts) {
        let (name, description) = ATTEMPTS;
        self.recorder.describe_counter(name.into(), None, description.into());
        for (result, count) in [
            ("done", attempts.done),
            ("failed", attempts.failed),
            ("dead", attempts.dead),
            ("released", attempts.released),
            ("cancelled", attempts.cancelled),
        ] {
            let key = self.key(name, Some(Label::new("result", result)));
            self.recorder.register_counter(&key, &METADATA).increment(count);
        }
        publish_histogram(self.recorder, DURATIONS, &self.labels, &attempts.durations);
    }

    fn key(&self, name: &'static str, label: Option<Label>) -> Key {
        Key::from_parts(name, Vec::from_iter(self.labels.iter().cloned().chain(label)))
    }
}
