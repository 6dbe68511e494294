//! What the callers of one node or client have done with locks, for its metrics.
//!
//! All names share one record, because a service can have a lock for each of its customers.

use std::time::Duration;

#[cfg(feature = "metrics")]
use super::{duration_histogram::DurationHistogram, sync::Mutex};

/// An event in the life of a lock, a read-write lock or a semaphore.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "only the metrics read it"))]
pub enum LockEvent {
    Granted { waited: Duration },
    TimedOut,
    Ended { held: Duration, was_lost: bool },
}

/// Collects the events until the metrics are published.
#[derive(Default)]
pub struct LockRecord(#[cfg(feature = "metrics")] Mutex<Option<Box<LockCounts>>>);

/// The events since the last publication.
#[cfg(feature = "metrics")]
#[derive(Default)]
pub struct LockCounts {
    pub grants: u64,
    pub timeouts: u64,
    pub losses: u64,
    pub waits: DurationHistogram,
    pub holds: DurationHistogram,
}

#[cfg(feature = "metrics")]
impl LockRecord {
    pub fn add(&self, event: impl FnOnce() -> LockEvent) {
        let event = event();
        let mut counts = self.0.lock();
        let counts = counts.get_or_insert_default();
        match event {
            LockEvent::Granted { waited } => {
                counts.grants += 1;
                counts.waits.record(waited);
            }
            LockEvent::TimedOut => counts.timeouts += 1,
            LockEvent::Ended { held, was_lost } => {
                counts.losses += u64::from(was_lost);
                counts.holds.record(held);
            }
        }
    }

    /// Returns the events since the last call, or `None` if there has never been one.
    pub fn take(&self) -> Option<LockCounts> {
        self.0.lock().as_deref_mut().map(std::mem::take)
    }
}

#[cfg(not(feature = "metrics"))]
impl LockRecord {
    #[expect(clippy::unused_self, reason = "the signature is the same with the metrics")]
    pub fn add(&self, _: impl FnOnce() -> LockEvent) {}
}
