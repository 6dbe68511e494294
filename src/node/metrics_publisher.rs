//! Publishes the metrics of a node through the crate `metrics`.
//!
//! Requests only increment counters. Once a second, the node thread reads the status and passes all
//! metrics to the recorder of the application, without holding a lock. The application can install
//! the recorder while nodes are running.
//!
//! The tables below define the names. `docs/reference/metrics.md` contains the same tables for
//! users.

mod queues;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use metrics::Label;

use super::shared::NodeShared;
use crate::base::alarm::{Alarm, AlarmKind};
use crate::base::duration_histogram::DurationHistogram;
use crate::base::ids::ClusterId;
use crate::base::label_value::label_value;
use crate::base::role_metrics::{
    GaugeShares, GaugeValues, RoleMetrics, add_to_counter, add_to_histogram, set_gauge,
};
use crate::base::status::{RaftRole, Status};
use crate::base::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

/// The data from which the values of the metrics are computed.
struct MetricsInput {
    status: Status,
    alarms: Vec<Alarm>,
    /// Whether the node processes requests.
    is_running: bool,
}

/// A gauge: its name, its description and its value.
type GaugeDefinition = (&'static str, &'static str, fn(&MetricsInput) -> u64);

/// A counter: its name, the value of its label `reason`, its description and its value.
type CounterDefinition =
    (&'static str, Option<&'static str>, &'static str, fn(&MetricsInput) -> u64);

const GAUGES: &[GaugeDefinition] = &[
    (UP, "1 while the node runs, 0 after it was closed or has halted", |input| {
        input.is_running.into()
    }),
    (IS_LEADER, "1 if this member is the Raft leader", |input| {
        (input.is_running && input.status.raft.role == RaftRole::Leader).into()
    }),
    (HAS_LEADER, "1 if this member knows a Raft leader", |input| {
        (input.is_running && input.status.raft.leader.is_some()).into()
    }),
    ("quorate_checked_index", "last log index at which all voters had this state", |input| {
        input.status.checks.checked_index.get()
    }),
    ("quorate_format", "format of the cluster", |input| input.status.format.get().into()),
    ("quorate_term", "current Raft term", |input| input.status.raft.term.get()),
    ("quorate_commit_index", "last log index that is known to be committed", |input| {
        input.status.raft.commit.get()
    }),
    ("quorate_applied_index", "last log index that this member has applied", |input| {
        input.status.raft.applied.get()
    }),
    ("quorate_revision", "revision of the store on this member", |input| {
        input.status.store.revision.get()
    }),
    ("quorate_pending_writes", "writes through this member without a known outcome", |input| {
        input.status.traffic.pending_writes
    }),
    ("quorate_keys", "live keys", |input| input.status.store.keys),
    ("quorate_live_bytes", "size of the live keys and values", |input| {
        input.status.store.live_bytes
    }),
    ("quorate_history_bytes", "size of all overwritten and deleted versions", |input| {
        input.status.store.data_bytes.saturating_sub(input.status.store.live_bytes)
    }),
    ("quorate_quota_bytes", "limit of the live data", |input| input.status.store.quota_bytes),
    ("quorate_leases", "leases in the cluster", |input| input.status.store.leases),
    ("quorate_watchers", "watchers of this node", |input| input.status.store.watchers),
    ("quorate_log_bytes", "size of the log on disk", |input| input.status.disk.log_bytes),
    (
        "quorate_snapshot_bytes",
        "size of the newest snapshot file, without its history files",
        |input| input.status.disk.snapshot_bytes,
    ),
    ("quorate_history_file_bytes", "size of the history files of the newest snapshot", |input| {
        input.status.disk.history_file_bytes
    }),
    ("quorate_value_bytes", "size of the values in memory that can be evicted", |input| {
        input.status.store.value_bytes
    }),
    ("quorate_snapshot_index", "last log index in the newest snapshot", |input| {
        input.status.disk.snapshot_index.get()
    }),
];

const COUNTERS: &[CounterDefinition] = &[
    (
        "quorate_raft_leader_changes_total",
        None,
        "Raft leaders that this member has seen",
        |input| input.status.raft.leader_changes,
    ),
    (
        "quorate_failed_writes_total",
        None,
        "pending writes that failed, usually by a timeout",
        |input| input.status.traffic.failed_writes,
    ),
    (
        "quorate_corruptions_total",
        None,
        "corruptions found in snapshot and history files",
        |input| input.status.disk.corruptions,
    ),
    (
        "quorate_restored_values_total",
        None,
        "corrupt values that other members have supplied",
        |input| input.status.disk.restored_values,
    ),
    ("quorate_healings_total", None, "times that this node has replaced its member", |input| {
        input.status.healings
    }),
    (
        "quorate_incomplete_checks_total",
        None,
        "state checks without the hash of a voter",
        |input| input.status.checks.incomplete,
    ),
    (DROPPED, Some("invalid"), "corrupt, invalid, or for another member", |input| {
        input.status.traffic.dropped_envelopes
    }),
    (
        DROPPED,
        Some("identity"),
        "the sender is not a member, or one of the two has lost its disk",
        |input| input.status.traffic.dropped_identities,
    ),
    (DROPPED, Some("overload"), "too many envelopes were waiting", |input| {
        input.status.traffic.dropped_overload
    }),
];

const HAS_CLUSTER: &str = "quorate_has_cluster";
const HAS_CLUSTER_DESCRIPTION: &str = "0 until the node has bootstrapped or found its cluster";
const UP: &str = "quorate_up";
const IS_LEADER: &str = "quorate_raft_is_leader";
const HAS_LEADER: &str = "quorate_raft_has_leader";
const ALARM: &str = "quorate_alarm";
const ALARM_DESCRIPTION: &str = "1 while the node has an alarm of this kind, otherwise 0";
const DROPPED: &str = "quorate_dropped_envelopes_total";

/// The histograms, in seconds: their names and descriptions.
const HISTOGRAMS: [(&str, &str); 2] = [
    ("quorate_write_duration_seconds", "time until a write through this member was applied"),
    ("quorate_log_sync_duration_seconds", "time to write and sync a batch of log entries"),
];

/// Publishes the metrics of a node. Dropping the publisher publishes them for the last time.
pub(super) struct MetricsPublisher<'a> {
    shared: &'a NodeShared,
    /// The labels of the last publication. Empty before the first one.
    labels: Vec<Label>,
    next_at: Instant,
    /// The value of each counter in [`COUNTERS`] at the last publication. The recorder is sent only
    /// the increase.
    published: Vec<u64>,
    roles: RoleMetrics,
    /// What the last publication has added to the gauges of the roles.
    held_roles: GaugeShares,
    /// Whether the recorder has panicked. It is not called again after that.
    has_failed: bool,
}

impl<'a> MetricsPublisher<'a> {
    pub(super) fn new(shared: &'a NodeShared) -> Self {
        let published = vec![0; COUNTERS.len()];
        Self {
            shared,
            labels: Vec::new(),
            next_at: Instant::default(),
            published,
            roles: RoleMetrics::default(),
            held_roles: GaugeShares::default(),
            has_failed: false,
        }
    }

    /// Publishes all metrics, unless they were published less than a second ago.
    pub(super) fn publish_if_due(&mut self) {
        let now = self.shared.clock.now();
        if now >= self.next_at {
            self.next_at = now.after(INTERVAL);
            self.publish();
        }
    }

    fn publish(&mut self) {
        if self.has_failed {
            return;
        }
        let shared = self.shared;
        let write_durations = shared.driver.lock().core.take_write_durations();
        let histograms = [write_durations, shared.log.take_sync_durations()];
        let queues = shared.driver.lock().sample_queues();
        let input = MetricsInput {
            status: shared.status(),
            alarms: shared.alarms(),
            is_running: !shared.has_ended(),
        };

        let publish = || {
            // A recorder never forgets a series, so none may have the label of an unknown cluster.
            let has_cluster = input.status.cluster.is_known();
            let member = Label::new("member", label_value(input.status.name.as_bytes()));
            set_gauge((HAS_CLUSTER, HAS_CLUSTER_DESCRIPTION), &[member], has_cluster.into());
            if !has_cluster {
                return;
            }
            self.follow_cluster(&input.status);
            self.publish_tables(&input, &histograms);
            queues::publish(&self.labels, &queues);
            let mut held = GaugeValues::new();
            self.roles.publish(&shared.roles, &self.labels, &mut held);
            self.held_roles.publish(if input.is_running { held } else { GaugeValues::new() });
        };
        // The recorder belongs to the application. Its panic must not halt the node.
        if catch_unwind(AssertUnwindSafe(publish)).is_err() {
            self.has_failed = true;
            let cluster = shared.ids.cluster();
            let member = &*shared.name;
            tracing::error!(%cluster, member, "the metrics recorder panicked: no more metrics");
        }
    }

    /// Switches the labels to the current cluster.
    ///
    /// This also resets the liveness, leader and alarm gauges that carry the old labels to 0.
    /// Otherwise those gauges would show a running node forever.
    fn follow_cluster(&mut self, status: &Status) {
        let current = labels(status.cluster, &status.name);
        let former = std::mem::replace(&mut self.labels, current);
        if !former.is_empty() && former != self.labels {
            for name in [UP, IS_LEADER, HAS_LEADER] {
                metrics::gauge!(name, former.clone()).set(0.0);
            }
            publish_alarms(&former, &[]);
        }
    }

    /// Publishes the alarms, and the metrics of the tables above.
    fn publish_tables(&mut self, input: &MetricsInput, histograms: &[DurationHistogram; 2]) {
        for (name, description, value) in GAUGES {
            set_gauge((name, description), &self.labels, to_f64(value(input)));
        }
        publish_alarms(&self.labels, &input.alarms);

        for ((name, reason, description, value), published) in
            COUNTERS.iter().zip(&mut self.published)
        {
            let mut labels = self.labels.clone();
            labels.extend(reason.map(|reason| Label::new("reason", reason)));
            let description = reason.map_or(*description, |_| "dropped envelopes, by reason");
            let value = value(input);
            add_to_counter((name, description), &labels, value.saturating_sub(*published));
            *published = value;
        }

        for (definition, histogram) in HISTOGRAMS.into_iter().zip(histograms) {
            add_to_histogram(definition, &self.labels, histogram);
        }
    }
}

impl Drop for MetricsPublisher<'_> {
    fn drop(&mut self) {
        self.publish();
    }
}

/// Publishes a gauge for every kind of alarm, so that a cleared alarm returns to 0.
fn publish_alarms(labels: &[Label], alarms: &[Alarm]) {
    for kind in AlarmKind::ALL {
        let labels = [labels, &[Label::new("kind", kind.name())]].concat();
        let is_raised = alarms.iter().any(|alarm| alarm.kind == *kind);
        set_gauge((ALARM, ALARM_DESCRIPTION), &labels, is_raised.into());
    }
}

fn labels(cluster: ClusterId, member: &str) -> Vec<Label> {
    vec![
        Label::new("cluster", cluster.to_string()),
        Label::new("member", label_value(member.as_bytes())),
    ]
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floating-point numbers")]
fn to_f64(value: u64) -> f64 {
    value as f64
}

#[cfg(test)]
mod tests;
