//! Limits how much a snapshot or a backup delays the writes of callers.
//!
//! Writing a snapshot occupies a CPU and the disk for seconds. While callers are writing, the
//! thread that writes the snapshot therefore pauses after each piece of work. A piece is one
//! section of a backup, or one group of records in a history file.

use std::cell::Cell;
use std::time::Duration;

use super::shared::NodeShared;
use crate::base::sync::thread;
use crate::base::time::Instant;

/// The pause after a section, as a multiple of the time that the section took.
const PAUSE_FACTOR: u32 = 6;

/// The longest pause. A node that closes may have to wait this long for the snapshot thread.
const MAX_PAUSE: Duration = Duration::from_millis(50);

/// A backup stops pausing once the log has grown by this many bytes since the backup began. The
/// backup keeps old versions from being freed, so it must finish before they take much space.
const BACKUP_LOG_GROWTH: u64 = 16 << 20;

/// A snapshot stops pausing once the log has grown by this many bytes since the snapshot began. New
/// values cannot be evicted from memory until the snapshot is complete, so it must finish soon.
const SNAPSHOT_LOG_GROWTH: u64 = 4 << 20;

/// Decides when and for how long the writer of one snapshot or backup pauses.
pub(super) struct SnapshotPace<'a> {
    shared: &'a NodeShared,
    /// The smallest size of the log since the snapshot began. Growth is measured from this size,
    /// because the log shrinks when old segments are removed.
    log_bytes: Cell<u64>,
    /// Pausing stops once the log has grown by this many bytes.
    max_log_growth: u64,
    section_start: Cell<SectionStart>,
}

/// The moment at which the current section began.
#[derive(Clone, Copy)]
struct SectionStart {
    at: Instant,
    /// The total number of log syncs at the time `at`.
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

    /// Pauses after a section if callers are writing, that is, if the log was synced during the
    /// section.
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
            // Yield even without a pause. A thread that is waiting for this CPU may hold a lock
            // that other threads need. Without the yield, that thread would run only at the next
            // scheduler tick, a few milliseconds later.
            thread::yield_now();
        }
        self.section_start.set(SectionStart { at: self.shared.clock.now(), syncs: log.syncs });
    }
}
