//! The state of a schedule, for operators.

use std::time::SystemTime;

use bytes::Bytes;

use super::name_of;
use crate::api::KeyValue;
use crate::base::codec::impl_encode;
use crate::base::schedule::{ScheduleRecord, Timetable};
use crate::base::wall_clock::to_system_time;
use crate::error::Error;

/// The state of a schedule, returned by [`Schedules::list`](super::Schedules::list) and
/// [`Schedules::get`](super::Schedules::get).
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// for schedule in store.schedules().list().await? {
///     println!("{} ({}) has skipped {} runs", schedule.name, schedule.timing, schedule.skipped);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ScheduleInfo {
    /// The name with which the schedule was declared.
    pub name: String,
    /// The interval, or the pattern and its zone, as text for a person.
    pub timing: String,
    /// The name of the queue that receives the jobs.
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub queue: Bytes,
    /// Whether the schedule is [paused](super::Schedules::pause).
    pub is_paused: bool,
    /// The time up to which all due times are handled. This is usually the last due time.
    pub cursor: Option<SystemTime>,
    /// The first due time after the cursor. It stays in the past while no runner handles it.
    pub next_due: Option<SystemTime>,
    /// Whether the cursor is more than a minute ahead of the clock of this handle.
    ///
    /// One of the clocks is or was wrong. The schedule enqueues nothing until the time reaches the
    /// cursor, or until it is [reset](super::Schedules::reset).
    pub is_ahead: bool,
    /// The id of the newest job.
    pub last_job: Option<String>,
    /// The number of runs, including the triggered ones and those that a later run has replaced.
    pub runs: u64,
    /// The number of due times that got no job, because they were missed, overlapped another run,
    /// or fell in a pause.
    ///
    /// For a cron pattern, one outage or pause adds at most about 10,000.
    pub skipped: u64,
    /// Why this build cannot run the schedule, for example because it lacks the feature `cron`.
    ///
    /// `next_due` is then `None`. If the record is unreadable, only `name` and `error` are set.
    pub error: Option<String>,
}

impl ScheduleInfo {
    pub(super) fn new(kv: &KeyValue, now: u64) -> Self {
        match ScheduleRecord::decode(kv) {
            Ok(record) => Self::of_record(name_of(kv.key()), record, now),
            Err(error) => Self::unreadable(kv, &error),
        }
    }

    pub(super) fn unreadable(kv: &KeyValue, error: &Error) -> Self {
        Self { name: name_of(kv.key()), error: Some(error.to_string()), ..Self::default() }
    }

    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn decode(record: Bytes) -> Option<Self> {
        Some(Self::of_record(String::new(), ScheduleRecord::parse(record)?, u64::MAX))
    }

    fn of_record(name: String, record: ScheduleRecord, now: u64) -> Self {
        let timetable = Timetable::new(&record.definition.timing);
        let next_due = timetable.as_ref().ok().and_then(|times| times.next_after(record.cursor));
        Self {
            name,
            timing: record.definition.timing.to_string(),
            is_paused: record.is_paused,
            cursor: Some(to_system_time(record.cursor)),
            is_ahead: record.is_ahead(now),
            runs: record.runs,
            skipped: record.skipped,
            last_job: record.last_job,
            // Copy the queue name. A slice would keep the whole record in memory, including the
            // job's value.
            queue: Bytes::copy_from_slice(&record.definition.job.queue),
            error: timetable.err().map(|error| error.to_string()),
            next_due: next_due.map(to_system_time),
        }
    }
}

/// A schedule in an [`Overview`](crate::admin::Overview).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ScheduleSummary {
    /// The name, with the prefix of its scope.
    pub name: String,
    /// The interval or the cron expression, in words. Empty if this release cannot read it.
    pub timing: String,
    /// The name of the queue of its jobs.
    pub queue: String,
    /// Whether the schedule is paused.
    pub is_paused: bool,
    /// The first due time that no runner has handled, in milliseconds since 1970.
    pub next_due_ms: Option<u64>,
    /// The number of jobs that it has enqueued.
    pub runs: u64,
    /// The number of due times without a job.
    pub skipped: u64,
}

impl_encode!(struct ScheduleSummary { name, timing, queue, is_paused, next_due_ms, runs, skipped });

impl ScheduleSummary {
    pub(crate) fn new(name: String, record: Bytes) -> Self {
        let Some(record) = ScheduleRecord::parse(record) else {
            return Self { name, ..Self::default() };
        };
        let timetable = Timetable::new(&record.definition.timing).ok();
        Self {
            name,
            timing: record.definition.timing.to_string(),
            queue: String::from_utf8_lossy(&record.definition.job.queue).into_owned(),
            is_paused: record.is_paused,
            next_due_ms: timetable.and_then(|times| times.next_after(record.cursor)),
            runs: record.runs,
            skipped: record.skipped,
        }
    }
}
