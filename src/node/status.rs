//! The status of a node, and the hash of its state.

use std::time::Duration;

use crate::base::alarm::Alarm;
use crate::base::ids::{Index, Revision};
use crate::base::status::{DiskStatus, Status, StoreStatus, TrafficStatus};
use crate::base::sync::atomic::Ordering;
use crate::mvcc::{KeyRange, RangeSet};
use crate::requests::quota::is_at_quota;
use crate::requests::{Backend, stopping_error};

use super::alarms::AlarmInput;
use super::shared::NodeShared;

impl NodeShared {
    pub(super) fn alarms(&self) -> Vec<Alarm> {
        let (_, alarms) = self.status_and_alarms(&RangeSet::of(&KeyRange::all()));
        alarms
    }

    /// Returns the status and its alarms, except those about objects outside the `readable` keys.
    pub(super) fn status_and_alarms(&self, readable: &RangeSet) -> (Status, Vec<Alarm>) {
        let driver = self.driver.lock();
        let status = driver.status();
        let input = AlarmInput::new(self, &driver, readable);
        drop(driver);

        let status = self.complete_status(status);
        let alarms = input.alarms(self, self.clock.now(), &status);
        (status, alarms)
    }

    pub(super) fn status(&self) -> Status {
        let status = self.driver.lock().status();
        self.complete_status(status)
    }

    /// Adds the fields that the driver cannot know.
    fn complete_status(&self, mut status: Status) -> Status {
        // Report the same ids that `Node::id` and the response headers report.
        status.id = self.ids.node();
        status.cluster = self.ids.cluster();
        if self.has_ended() || self.mailbox.is_draining() {
            status.is_ready = false;
            status.obstacle = Some(self.shutdown_error().to_string());
        } else if self.is_stopping() {
            status.is_ready = false;
            status.obstacle = Some(stopping_error().to_string());
        }
        status.halted = self.halted.get().map(ToString::to_string);

        self.complete_store_status(&mut status.store);
        self.complete_disk_status(&mut status.disk);
        self.complete_traffic_status(&mut status.traffic);
        status
    }

    fn complete_store_status(&self, store: &mut StoreStatus) {
        store.longest_gc_step = Duration::from_nanos(self.longest_gc_step.load(Ordering::Relaxed));
        store.quota_bytes = self.limits.quota_bytes;
        store.is_at_quota = is_at_quota(&self.limits, &self.reader);
        store.watchers = self.watch_hub.watcher_count() as u64;
    }

    fn complete_disk_status(&self, disk: &mut DiskStatus) {
        let log = self.log.stats();
        disk.segments = log.segments;
        disk.log_bytes = log.bytes;
        disk.syncs = log.syncs;
        disk.snapshots = self.snapshots.list().len() as u64;
    }

    fn complete_traffic_status(&self, traffic: &mut TrafficStatus) {
        traffic.dropped_envelopes += self.rejected_envelopes.load(Ordering::Relaxed);
        traffic.dropped_overload = self.mailbox.dropped_envelopes();
    }
}

/// A hash of a member's whole state; see [`Node::hash`](crate::Node::hash).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StateHash {
    /// The index of the last log entry that the state contains.
    pub applied: Index,
    /// The revision of the state.
    pub revision: Revision,
    /// The hash.
    pub hash: u32,
}

impl StateHash {
    pub(super) fn new(shared: &NodeShared) -> Self {
        // Pin the state under the driver lock, and read it without the lock.
        let snapshot = shared.with_core(|core| core.machine().snapshot());
        Self {
            applied: snapshot.metadata().index,
            revision: snapshot.revision(),
            hash: snapshot.hash(),
        }
    }
}
