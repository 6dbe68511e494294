//! How the record of a schedule changes, and the ids of its jobs.

use std::fmt;
use std::time::SystemTime;

use bytes::BytesMut;

use super::{MissedRuns, name_of, record_key};
use crate::api::call::CallContext;
use crate::api::{Compare, KeyRange, KeyValue, Op, Txn};
use crate::base::codec::Encode;
use crate::base::ids::Revision;
use crate::base::schedule::{
    RECORD_VERSION, ScheduleDefinition, ScheduleRecord, Timetable, due_time_of, is_ahead,
};
use crate::base::wall_clock::to_system_time;
use crate::coordination::queue::{
    Enqueue, Job, KeyCondition, KeyTerms, OrderingKeyBusy, SCHEDULED_PREFIX,
};
use crate::error::{Error, ErrorKind, Result};

/// The maximum lateness that [`MissedRuns::Skip`] allows for a run, in milliseconds.
const MAX_LATENESS: u64 = 60_000;

impl ScheduleDefinition {
    /// Returns whether only the newest run matters, so that it replaces a run that waits.
    pub(super) fn coalesces(&self) -> bool {
        match self.missed_runs {
            MissedRuns::Latest | MissedRuns::Skip => true,
            MissedRuns::UpTo(_) => false,
        }
    }
}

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

    pub(super) fn redefined(mut self, definition: ScheduleDefinition, now: u64) -> Self {
        // Skip the past up to the first run that both timings have. The new timing then loses no
        // such run, and causes no runs for the time before it.
        if definition.timing != self.definition.timing {
            let shared = match [&self.definition.timing, &definition.timing].map(Timetable::new) {
                [Ok(old), Ok(new)] => old.first_shared(&new, self.cursor, now),
                _ => None,
            };
            self.skip_until(shared.map_or(now, |due| due - 1));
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
    /// times count as skipped.
    ///
    /// Returns the due time if it must run.
    pub(super) fn advance(&mut self, times: &Timetable, now: u64) -> Option<u64> {
        let policy = self.definition.missed_runs;
        let kept = match policy {
            MissedRuns::UpTo(runs) => usize::from(runs).max(1),
            MissedRuns::Latest | MissedRuns::Skip => 1,
        };
        let due = times.oldest_of_latest(self.cursor, now, kept)?;
        let is_skipped = policy == MissedRuns::Skip && now - due > MAX_LATENESS;
        let skipped = times.count(self.cursor, due - 1) + u64::from(is_skipped);
        self.cursor = due;
        self.skipped = self.skipped.saturating_add(skipped);
        (!is_skipped).then_some(due)
    }

    /// Writes the record with one more run and enqueues its job, like [`write`](Self::write).
    ///
    /// Unless the schedule allows overlap, its ordering key must meet `condition`.
    pub(super) async fn write_run(
        mut self,
        context: &CallContext,
        name: &str,
        read_at: Revision,
        id: String,
        condition: KeyCondition,
    ) -> Result<RunWrite> {
        self.runs = self.runs.saturating_add(1);
        self.last_job = Some(id.clone());
        let definition = &self.definition;
        let terms = (!definition.allows_overlap).then(|| KeyTerms {
            key: format!("{SCHEDULED_PREFIX}{name}").into(),
            coalesces: definition.coalesces(),
            condition,
        });
        let job = Enqueue::from_template(&context.store, &definition.job, id, terms);
        match self.write(context, name, read_at, Some(job)).await {
            Ok(written_at) => Ok(written_at.map_or(RunWrite::RecordChanged, RunWrite::Enqueued)),
            Err(error) if error.find_cause::<OrderingKeyBusy>().is_some() => Ok(RunWrite::KeyBusy),
            Err(error) => Err(error),
        }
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
        let response = context.run(self.txn(context, name, read_at)?.then(job)).await?;
        Ok(response.succeeded().then_some(response.header.revision))
    }

    /// Returns a transaction that writes the record, unless it has changed since `read_at`.
    pub(super) fn txn(&self, context: &CallContext, name: &str, read_at: Revision) -> Result<Txn> {
        let key = record_key(name)?;
        let mut value = BytesMut::new();
        RECORD_VERSION.encode_to(&mut value);
        self.encode_to(&mut value);
        let is_unchanged = Compare::mod_revision(KeyRange::key(&key)).equals(read_at);
        Ok(context.store.txn().when(is_unchanged).then(Op::put(key, value.freeze())))
    }

    pub(super) fn is_ahead(&self, now: u64) -> bool {
        is_ahead(self.cursor, now)
    }
}

/// The result of [`ScheduleRecord::write_run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunWrite {
    /// The record and the job have committed at this revision.
    Enqueued(Revision),
    /// Nothing was written, because the stored record has changed.
    RecordChanged,
    /// Nothing was written, because of an earlier run.
    KeyBusy,
}

pub(super) fn job_id(name: &str, due: u64) -> String {
    format!("{SCHEDULED_PREFIX}{name}@{due}")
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
        due_time_of(self.id().strip_prefix(SCHEDULED_PREFIX)?).map(to_system_time)
    }
}
