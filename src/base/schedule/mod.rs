//! What both runners and members know about a schedule: its due times and its record.
//!
//! `coordination/schedule/` writes the records. Members read them only for their alarms. All times
//! are in milliseconds since the Unix epoch.

#[cfg(feature = "cron")]
mod cron;
mod record;
mod timetable;

use bytes::Bytes;

#[cfg(feature = "cron")]
pub(crate) use self::cron::{check_pattern, check_unambiguous};
pub use self::record::MissedRuns;
pub(crate) use self::record::{JobTemplate, RECORD_VERSION, ScheduleDefinition, ScheduleRecord};
pub(crate) use self::timetable::{Timetable, Timing};
use super::sync::OnceLock;
use super::wall_clock::MAX_TIME;

/// How far a cursor can be in the future, or a run overdue, before that is reported. The clocks of
/// different machines always differ a little.
pub(crate) const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// The parts of a record that the alarms need. It lacks the job's value, which can be large.
pub(crate) struct ScheduleOutline {
    pub(crate) cursor: u64,
    pub(crate) is_paused: bool,
    /// The name of the queue.
    pub(crate) queue: Bytes,
    pub(crate) last_job: Option<String>,
    skipped: u64,
    missed_runs: MissedRuns,
    allows_overlap: bool,
    timing: Timing,
    /// Computed on demand, so that applying a write never searches a calendar.
    missing_runs: OnceLock<MissingRuns>,
}

/// The first due times of a schedule that have no job.
#[derive(Clone, Copy)]
pub(crate) struct MissingRuns {
    /// The first due time after the cursor. `None` if this build cannot compute it.
    pub(crate) unhandled: Option<u64>,
    /// A due time from which on all runs were skipped, if runs must not overlap.
    pub(crate) skipped: Option<u64>,
    /// Whether the latest runs were skipped, and are more than a minute apart.
    pub(crate) keeps_skipping: bool,
}

impl ScheduleOutline {
    /// Returns `None` if this release cannot read the record.
    pub(crate) fn parse(record: &[u8]) -> Option<Self> {
        let record = ScheduleRecord::parse(Bytes::copy_from_slice(record))?;
        let ScheduleDefinition { timing, job, missed_runs, allows_overlap } = record.definition;
        Some(Self {
            cursor: record.cursor,
            is_paused: record.is_paused,
            // A slice would keep the whole record in memory.
            queue: Bytes::copy_from_slice(&job.queue),
            last_job: record.last_job,
            skipped: record.skipped,
            missed_runs,
            allows_overlap,
            timing,
            missing_runs: OnceLock::new(),
        })
    }

    /// Returns whether the cursor stays while the last job is unfinished, instead of skipping runs.
    pub(crate) fn waits_for_jobs(&self) -> bool {
        !self.allows_overlap && matches!(self.missed_runs, MissedRuns::UpTo(_))
    }

    /// Returns whether [`missing_runs`](Self::missing_runs) has to search a calendar.
    pub(crate) fn needs_calendar(&self) -> bool {
        matches!(self.timing, Timing::Cron { .. }) && self.missing_runs.get().is_none()
    }

    pub(crate) fn missing_runs(&self) -> MissingRuns {
        *self.missing_runs.get_or_init(|| self.find_missing_runs())
    }

    fn find_missing_runs(&self) -> MissingRuns {
        let cursor = self.cursor;
        let timetable = Timetable::new(&self.timing).ok();
        let next_after = |time| timetable.as_ref()?.next_after(time);
        // A runner moves the cursor to a due time. A declaration or a resumption, whose skips are
        // intended, moves it to the current time.
        let is_from_runner =
            self.skipped > 0 && next_after(cursor.saturating_sub(1)) == Some(cursor);

        let skipped;
        let spans_minute;
        if let Some(last_run) = self.last_job.as_deref().and_then(due_time_of) {
            // Without a timetable, any move of the cursor past the last job counts as a skip.
            let next = if timetable.is_some() { next_after(last_run) } else { Some(last_run + 1) };
            skipped = next.filter(|time| *time <= cursor);
            spans_minute = skipped.is_some_and(|time| is_overdue(time, cursor));
        } else {
            // The record does not say when the schedule began, but has counted all its due times.
            let minute_ago = cursor.saturating_sub(CLOCK_TOLERANCE_MS + 1);
            let has_more = |times: &Timetable| self.skipped > times.count(minute_ago, cursor);
            skipped = is_from_runner.then_some(cursor);
            spans_minute = is_from_runner && timetable.as_ref().is_some_and(has_more);
        }
        MissingRuns {
            unhandled: next_after(cursor),
            skipped: skipped.filter(|_| !self.allows_overlap),
            keeps_skipping: is_from_runner && spans_minute,
        }
    }
}

/// Returns the time in the id of a scheduled job.
pub(crate) fn due_time_of(job_id: &str) -> Option<u64> {
    let (_, time) = job_id.rsplit_once('@')?;
    time.split('+').next()?.parse().ok().filter(|time| *time <= MAX_TIME)
}

pub(crate) fn is_ahead(cursor: u64, now: u64) -> bool {
    cursor.saturating_sub(now) > CLOCK_TOLERANCE_MS
}

pub(crate) fn is_overdue(due: u64, now: u64) -> bool {
    now.saturating_sub(due) > CLOCK_TOLERANCE_MS
}
