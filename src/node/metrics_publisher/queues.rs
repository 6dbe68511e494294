//! Publishes the metrics of queues. `driver/queue_samples.rs` bounds their number.
//!
//! The queues beyond that number are added up under an empty `queue`, without
//! `quorate_queue_paused` and `quorate_queue_oldest_ready_seconds`. The alarms cover all queues.

use metrics::Label;

use super::to_f64;
use crate::base::label_value::label_value;
use crate::base::role_metrics::{MetricDefinition, add_to_counter, add_to_histogram, set_gauge};
use crate::node::driver::queue_samples::{AttemptCounts, MAX_NAMED_QUEUES, QueueSamples};
use crate::state_machine::queue::{JobState, QueueCounts};
use crate::state_machine::reserved::ReservedKey;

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

pub(super) fn publish(node_labels: &[Label], samples: &QueueSamples) {
    let labels_of = |scope: &[u8], name: &[u8]| {
        let own = [Label::new("scope", label_value(scope)), Label::new("queue", label_value(name))];
        [node_labels, &own].concat()
    };
    for queue in &samples.named {
        let Some(key) = ReservedKey::parse(&queue.directory) else { continue };
        let labels = labels_of(key.scope, &key.name);
        set_counts(&labels, |select| select(&queue.counts));
        set_gauge(PAUSED, &labels, queue.is_paused.into());
        set_gauge(OLDEST, &labels, queue.oldest_ready.as_secs_f64());
        add_attempts(&labels, &queue.attempts);
    }
    if samples.named.len() == MAX_NAMED_QUEUES {
        let labels = labels_of(b"", b"");
        set_counts(&labels, |select| {
            let named: u64 = samples.named.iter().map(|queue| select(&queue.counts)).sum();
            select(&samples.totals) - named
        });
        add_attempts(&labels, &samples.other_attempts);
    }
}

/// Sets the gauges that count. `count` receives a function that selects one of the counts.
fn set_counts(labels: &[Label], count: impl Fn(&dyn Fn(&QueueCounts) -> u64) -> u64) {
    for state in STATES {
        let labels = [labels, &[Label::new("state", state.name())]].concat();
        set_gauge(JOBS, &labels, to_f64(count(&|counts| counts.of(state))));
    }
    set_gauge(RETRYING, labels, to_f64(count(&|counts| counts.retrying)));
    set_gauge(WORKERS, labels, to_f64(count(&|counts| counts.workers)));
}

fn add_attempts(labels: &[Label], attempts: &AttemptCounts) {
    for (result, count) in [
        ("done", attempts.done),
        ("failed", attempts.failed),
        ("dead", attempts.dead),
        ("released", attempts.released),
        ("cancelled", attempts.cancelled),
    ] {
        add_to_counter(ATTEMPTS, &[labels, &[Label::new("result", result)]].concat(), count);
    }
    add_to_histogram(DURATIONS, labels, &attempts.durations);
}
