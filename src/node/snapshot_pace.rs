//! Limits how much a snapshot or a backup delays the writes of callers.
//!
//! Writing a snapshot takes a processor and the disk for seconds. While callers write, the thread
//! therefore pauses after each section of a backup, and after each group of a history file.

use std::cell::Cell;
use std::time::Duration;

use super::shared::NodeShared;
use crate::base::sync::thread;
use crate::base::time::Instant;

/// The pause after a section, as a multiple of the time that the section took.
const PAUSE_FACTOR: u32 = 6;

/// The longest pause. A node that closes may have to wait this long for the snapshot thread.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// After the log has grown by this much, a backup no longer pauses, so that it ends before the
/// history that it pins takes much space.
const BACKUP_LOG_GROWTH: u64 = 16 << 20;

/// After the log has grown by this much, a snapshot no longer pauses. New values cannot be evicted
/// until the snapshot is complete.
const SNAPSHOT_LOG_GROWTH: u64 = 4 << 20;

/// The pace of one snapshot.
pub(super) struct SnapshotPace<'a> {
    shared: &'a NodeShared,
    /// The smallest size of the log since the snapshot began. The log shrinks when old segments are
    /// removed.
    log_bytes: Cell<u64>,
    /// The growth of the log after which there are no more pauses.
    max_log_growth: u64,
    section_start: Cell<SectionStart>,
}

/// The moment at which the current section began.
#[derive(Clone, Copy)]
struct SectionStart {
    at: Instant,
    /// The number of log syncs until then.
    syncs: u64,
}

impl<'a> SnapshotPace<'a> {
    pub(super) fn for_snapshot(shared: &'a NodeShared) -> Self {
        Self { max_log_growth: SNAPSHOT_LOG_GROWTH, ..Self::for_backup(shared) }
    }

    pub(super) fn for_backup(shared: &'a NodeShared) -> Self {
        let log = shared.log.stats();
        let section_start = Cell::new(SectionStart { at: shared.clock.now(), syncs: log.syncs });
        Self {
            shared,
            log_bytes: Cell::new(log.bytes),
            max_log_growth: BACKUP_LOG_GROWTH,
            section_start,
        }
    }

    /// Pauses between two sections, if the log was written during the last one.
    pub(super) fn pause(&self) {
        let log = self.shared.log.stats();
        let start = self.section_start.get();
        let duration = self.shared.clock.now().since(start.at);
        let smallest = self.log_bytes.get().min(log.bytes);
        self.log_bytes.set(smallest);
        let may_pause = log.bytes - smallest < self.max_log_growth;
        if log.syncs > start.syncs && may_pause && !duration.is_zero() {
            thread::park_timeout((duration * PAUSE_FACTOR).min(MAX_PAUSE));
        } else {
            // A thread that waits for this processor may hold a lock that others need. Without this
            // call, it would run only after the next tick of the scheduler, in a few milliseconds.
            thread::yield_now();
        }
        self.section_start.set(SectionStart { at: self.shared.clock.now(), syncs: log.syncs });
    }
}
