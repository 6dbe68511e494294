//! The stored record of a schedule.

use std::collections::BTreeMap;
use std::fmt;

use bytes::{Bytes, BytesMut};

use super::Timing;
use crate::base::codec::{ByteReader, Encode, checksum, decode_all, impl_encode};

/// The format version, which is the first byte of a record. Records with an unknown version are
/// skipped.
pub(crate) const RECORD_VERSION: u64 = 1;

/// A schedule's settings, as the program has declared them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScheduleDefinition {
    pub(crate) timing: Timing,
    pub(crate) job: JobTemplate,
    pub(crate) missed_runs: MissedRuns,
    pub(crate) allows_overlap: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScheduleRecord {
    pub(crate) definition: ScheduleDefinition,
    pub(crate) is_paused: bool,
    /// The time up to which the schedule has been handled. Every due time up to it has run, was
    /// skipped, or is older than the schedule.
    pub(crate) cursor: u64,
    pub(crate) last_job: Option<String>,
    pub(crate) runs: u64,
    pub(crate) skipped: u64,
}

impl_encode!(struct ScheduleDefinition { timing, job, missed_runs, allows_overlap });
impl_encode!(struct ScheduleRecord { cursor, definition, is_paused, last_job, runs, skipped });

impl ScheduleRecord {
    /// Returns `None` if this release cannot read the record.
    pub(crate) fn parse(bytes: Bytes) -> Option<Self> {
        let (version, record): (u64, _) = decode_all(ByteReader::new(bytes), "schedule").ok()?;
        (version == RECORD_VERSION).then_some(record)
    }
}

/// Selects which missed due times still run. A due time is missed if it passes without a job, for
/// example during an outage.
///
/// Due times that do not run are [counted](crate::schedule::ScheduleInfo::skipped) as skipped.
/// [`Schedule`](crate::schedule::Schedule) has an example.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum MissedRuns {
    /// Only the latest due time runs, however late it is.
    #[default]
    Latest,
    /// At most this many of the latest due times run, oldest first. The number must be from 1 to
    /// 1,000.
    ///
    /// A run that would [overlap](crate::schedule::Schedule::allow_overlap) is not skipped. It
    /// waits for the unfinished jobs, as long as its due time is still among the latest due times.
    UpTo(u16),
    /// The latest due time runs only if it is at most a minute old.
    Skip,
}

impl_encode!(enum MissedRuns { 1: Latest, 2: UpTo(runs), 3: Skip });

/// The parts of an `Enqueue` that are the same in each run of a schedule.
///
/// The template stores only the name of its queue. So the job always goes to a queue in the scope
/// of the handle that enqueues it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JobTemplate {
    /// The name of the queue.
    pub(crate) queue: Bytes,
    pub(crate) value: Bytes,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) priority: i16,
    /// The delay before the job becomes ready, in milliseconds.
    pub(crate) delay: u64,
    pub(crate) max_len: Option<u64>,
}

impl_encode!(struct JobTemplate { queue, value, metadata, priority, delay, max_len });

/// Shows only checksums of the value and the metadata, which may be large or secret.
impl fmt::Display for JobTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, value, metadata, priority, delay, max_len } = self;
        write!(f, "queue \"{}\", ", queue.escape_ascii())?;
        write!(f, "value of {} bytes with CRC {:08x}, ", value.len(), checksum(0, value))?;
        if !metadata.is_empty() {
            let mut encoded = BytesMut::new();
            metadata.encode_to(&mut encoded);
            write!(f, "metadata with CRC {:08x}, ", checksum(0, &encoded))?;
        }
        write!(f, "priority {priority}, delay {delay} ms")?;
        if let Some(max_len) = max_len {
            write!(f, ", max_len {max_len}")?;
        }
        Ok(())
    }
}
