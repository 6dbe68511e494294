//! The stored record of a schedule, and the ids of its jobs.

use std::fmt;
use std::time::SystemTime;

use bytes::{Bytes, BytesMut};

use super::timetable::{Timetable, Timing};
use super::{MissedRuns, name_of, record_key};
use crate::api::call::CallContext;
use crate::api::{Compare, KeyRange, KeyValue, Op, Store};
use crate::base::codec::{ByteReader, Encode, decode_all, impl_encode};
use crate::base::ids::Revision;
use crate::base::schedule_cursor::{RECORD_VERSION, is_ahead};
use crate::base::wall_clock::{MAX_TIME, to_system_time};
use crate::coordination::queue::{Enqueue, Job, JobTemplate};
use crate::error::{Error, ErrorKind, Result};

/// The maximum lateness that [`MissedRuns::Skip`] allows for a run, in milliseconds.
const MAX_LATENESS: u64 = 60_000;

const JOB_ID_PREFIX: &str = "schedule/";

/// A schedule's settings, as the program has declared them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ScheduleDefinition {
    pub(super) timing: Timing,
    pub(super) job: JobTemplate,
    pub(super) missed_runs: MissedRuns,
    pub(super) allows_overlap: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ScheduleRecord {
    pub(super) definition: ScheduleDefinition,
    pub(super) is_paused: bool,
    /// The time up to which the schedule has been handled. Every due time up to it has run, was
    /// skipped, or is older than the schedule.
    pub(super) cursor: u64,
    pub(super) last_job: Option<String>,
    pub(super) runs: u64,
    pub(super) skipped: u64,
}

impl_encode!(struct ScheduleDefinition { timing, job, missed_runs, allows_overlap });
// The cursor comes first, because members read it: see `base/schedule_cursor.rs`.
impl_encode!(struct ScheduleRecord { cursor, definition, is_paused, last_job, runs, skipped });

impl fmt::Display for ScheduleDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { timing, job, missed_runs, allows_overlap } = self;
        let overlap = if *allows_overlap { "with" } else { "without" };
        write!(f, "{timing}, {job}, missed runs {missed_runs:?}, {overlap} overlap")
    }
}

impl ScheduleRecord {
    pub(super) fn new(definition: ScheduleDefinition, now: u64) -> Self {
        Self { definition, is_paused: false, cursor: now, last_job: None, runs: 0, skipped: 0 }
    }

    pub(super) fn decode(kv: &KeyValue) -> Result<Self> {
        let name = name_of(kv.key());
        let has_own_key = record_key(&name).is_ok_and(|key| key == kv.key());
        Self::parse(kv.value_bytes()).filter(|_| has_own_key).ok_or_else(|| {
            let text = format!(
                "cannot read the record of the schedule {name:?}: use a newer release, or declare \
                 the schedule again"
            );
            Error::new(ErrorKind::Undecodable, text)
        })
    }

    pub(super) fn parse(bytes: Bytes) -> Option<Self> {
        let (version, record): (u64, _) = decode_all(ByteReader::new(bytes), "schedule").ok()?;
        (version == RECORD_VERSION).then_some(record)
    }

    pub(super) fn redefined(mut self, definition: ScheduleDefinition, now: u64) -> Self {
        // Move the cursor to now, so that the new timing causes no runs for the past.
        if definition.timing != self.definition.timing {
            self.skip_until(now);
        }
        Self { definition, ..self }
    }

    /// Moves the cursor forward to `time`, and counts the due times that it passes as skipped.
    ///
    /// If this build cannot compute the due times, `skipped` stays unchanged.
    pub(super) fn skip_until(&mut self, time: u64) {
        let timetable = Timetable::new(&self.definition.timing);
        let skipped = timetable.map_or(0, |timetable| timetable.count(self.cursor, time));
        self.skipped = self.skipped.saturating_add(skipped);
        self.cursor = self.cursor.max(time);
    }

    /// Moves the cursor to the oldest due time that the `missed_runs` policy keeps. Earlier due
    /// times count as skipped. `overlaps` is true if an unfinished previous job prevents a new run.
    ///
    /// Returns the due time if it must run. The record is unchanged if the run has to wait.
    pub(super) fn advance(&mut self, times: &Timetable, now: u64, overlaps: bool) -> Option<u64> {
        let policy = self.definition.missed_runs;
        let kept = match policy {
            MissedRuns::UpTo(_) if overlaps => return None,
            MissedRuns::UpTo(runs) => usize::from(runs).max(1),
            MissedRuns::Latest | MissedRuns::Skip => 1,
        };
        let due = times.oldest_of_latest(self.cursor, now, kept)?;
        let is_skipped = overlaps || (policy == MissedRuns::Skip && now - due > MAX_LATENESS);
        let skipped = times.count(self.cursor, due - 1) + u64::from(is_skipped);
        self.cursor = due;
        self.skipped = self.skipped.saturating_add(skipped);
        (!is_skipped).then_some(due)
    }

    /// Counts a run, and returns the `Enqueue` for its job. The `Enqueue` must commit together with
    /// this record.
    pub(super) fn add_run(&mut self, store: &Store, id: String) -> Enqueue {
        self.runs = self.runs.saturating_add(1);
        self.last_job = Some(id.clone());
        self.definition.job.to_request(store, id)
    }

    /// Writes the record and its new job, unless the stored record has changed since `read_at`.
    ///
    /// Returns the revision of the write, or `None` if the stored record has changed.
    pub(super) async fn write(
        &self,
        context: &CallContext,
        name: &str,
        read_at: Revision,
        job: Option<Enqueue>,
    ) -> Result<Option<Revision>> {
        let key = record_key(name)?;
        let mut value = BytesMut::new();
        RECORD_VERSION.encode_to(&mut value);
        self.encode_to(&mut value);
        let is_unchanged = Compare::mod_revision(KeyRange::key(&key)).equals(read_at);
        let txn = context.store.txn().when(is_unchanged).then((Op::put(key, value.freeze()), job));
        let response = context.run(txn).await?;
        Ok(response.succeeded().then_some(response.header.revision))
    }

    /// Returns whether the previous job is unfinished and the schedule does not allow overlapping
    /// runs.
    pub(super) async fn would_overlap(&self, context: &CallContext) -> Result<bool> {
        match &self.last_job {
            Some(id) if !self.definition.allows_overlap => {
                context.store.queue(&self.definition.job.queue).is_unfinished(context, id).await
            }
            _ => Ok(false),
        }
    }

    pub(super) fn is_ahead(&self, now: u64) -> bool {
        is_ahead(self.cursor, now)
    }
}

pub(super) fn job_id(name: &str, due: u64) -> String {
    format!("{JOB_ID_PREFIX}{name}@{due}")
}

/// Returns the id of a triggered job. The revision makes it unique, whatever the clock shows.
pub(super) fn triggered_job_id(name: &str, now: u64, read_at: Revision) -> String {
    format!("{}+{}", job_id(name, now), read_at.get())
}

impl<T: ?Sized> Job<T> {
    /// Returns the time for which a [schedule](crate::schedule::Schedules) has enqueued this job.
    ///
    /// For a [triggered](crate::schedule::Schedules::trigger) job, this is the time of the call.
    /// The time is part of the id: `schedule/<name>@<milliseconds since the Unix epoch>`. Returns
    /// `None` for a job with another id.
    ///
    /// ```no_run
    /// # fn example(job: quorate::queue::Job) {
    /// println!("the report covers the hour before {:?}", job.due_time());
    /// # }
    /// ```
    pub fn due_time(&self) -> Option<SystemTime> {
        let (_, time) = self.id().strip_prefix(JOB_ID_PREFIX)?.rsplit_once('@')?;
        time.split('+').next()?.parse().ok().filter(|time| *time <= MAX_TIME).map(to_system_time)
    }
}
