//! The schedule of progress notifications.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::group::WatcherSlot;
use crate::base::time::Instant;

/// The watchers that requested periodic progress notifications, ordered by the next due time.
#[derive(Default)]
pub(super) struct ProgressSchedule {
    /// The watchers by due time and ID.
    due: BTreeMap<(Instant, u64), ScheduledWatcher>,
    /// The due time of each watcher, which is part of its key in `due`.
    due_times: BTreeMap<u64, Instant>,
}

struct ScheduledWatcher {
    slot: Arc<WatcherSlot>,
    /// The time between two progress notifications.
    interval: Duration,
}

impl ProgressSchedule {
    /// Adds a watcher, which is due after every `interval` from now on.
    pub(super) fn add(&mut self, now: Instant, slot: &Arc<WatcherSlot>, interval: Duration) {
        let due_time = now.after(interval);
        self.due.insert((due_time, slot.id), ScheduledWatcher { slot: Arc::clone(slot), interval });
        self.due_times.insert(slot.id, due_time);
    }

    pub(super) fn remove(&mut self, id: u64) {
        if let Some(due_time) = self.due_times.remove(&id) {
            self.due.remove(&(due_time, id));
        }
    }

    /// Returns a watcher that is due, and schedules it again one interval from now.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Arc<WatcherSlot>> {
        let first = self.due.first_entry().filter(|first| first.key().0 <= now)?;
        let ScheduledWatcher { slot, interval } = first.remove();
        self.add(now, &slot, interval);
        Some(slot)
    }
}
