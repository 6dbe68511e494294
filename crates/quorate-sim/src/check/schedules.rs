//! Checks each change to a schedule's record, together with the jobs that the same revision
//! enqueues.
//!
//! The checker knows every time that was read from a wall clock. A schedule's cursor may advance
//! only as the schedule's policy prescribes for one of the times read since the record last
//! changed. Unless a schedule allows overlap, no two of its jobs are claimed at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use super::model::{Change, Model};
use crate::checker::CheckOutcome;
use quorate::Revision;
use quorate::internals::decode_schedule;
use quorate::schedule::MissedRuns;

/// The scope of the schedules, and the name of their queue.
pub const SCOPE: &str = "s/";
pub const QUEUE: &str = "runs";

/// How late a run can be with [`MissedRuns::Skip`], in milliseconds.
const MAX_LATENESS: u64 = 60_000;

/// A schedule that the simulation uses. Times and durations are in milliseconds.
#[derive(Clone, Debug)]
pub struct SimSchedule {
    pub name: String,
    pub interval: u64,
    pub missed_runs: MissedRuns,
    pub allows_overlap: bool,
}

/// The schedules of a simulation, and what their runners and operators have seen.
#[derive(Debug, Default)]
pub struct ScheduleCalls {
    pub schedules: Vec<SimSchedule>,
    /// The wall-clock times that runners have read, each with the store's revision at that moment.
    readings: BTreeSet<(Revision, u64)>,
    /// The schedule name and the time of each call of `reset`, and of each call of `resume`.
    pub resets: BTreeSet<(String, u64)>,
    pub resumptions: BTreeSet<(String, u64)>,
}

/// The reason why a schedule has enqueued a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobCause {
    /// This due time has arrived.
    Due(u64),
    /// A call has triggered the job.
    Triggered,
}

/// One version of the record of a schedule.
#[derive(Clone, Debug)]
pub struct ScheduleVersion {
    revision: Revision,
    pub cursor: u64,
    is_paused: bool,
    last_job: Option<String>,
    runs: u64,
    skipped: u64,
}

/// The revisions during which the jobs of a schedule can hold back a run.
#[derive(Default)]
struct RunSpans {
    claimed: Vec<Range<Revision>>,
    /// The spans in which a job is blocked, delayed or ready.
    waiting: Vec<Range<Revision>>,
}

impl RunSpans {
    fn of(model: &Model, schedule: &SimSchedule) -> Self {
        if schedule.allows_overlap {
            return Self::default();
        }
        let spans = |state| {
            let prefix = job_key(state, &format!("schedule/{}@", schedule.name));
            let all = model.generations(prefix.into());
            all.map(|(created, deleted)| created.at.0..deleted.unwrap_or(Revision::new(u64::MAX)))
        };
        let mut claimed: Vec<_> = spans("claimed").collect();
        claimed.sort_by_key(|span| span.start);
        let waiting = ["blocked", "delayed", "ready"].into_iter().flat_map(spans).collect();
        Self { claimed, waiting }
    }

    fn has_claim(&self, during: Range<Revision>) -> bool {
        self.claimed.iter().any(|span| span.start < during.end && during.start < span.end)
    }

    fn count_waiting(&self, at: Revision) -> usize {
        self.waiting.iter().filter(|span| span.contains(&at)).count()
    }
}

impl ScheduleCalls {
    pub fn record_reading(&mut self, newest: Revision, time: u64) {
        self.readings.insert((newest, time));
    }

    /// Checks the whole history of all schedules.
    pub fn check_end(&self, model: &Model) -> CheckOutcome {
        self.schedules.iter().try_for_each(|schedule| {
            self.check_history(model, schedule).map_err(|error| format!("{error}, in {schedule:?}"))
        })
    }

    fn check_history(&self, model: &Model, schedule: &SimSchedule) -> CheckOutcome {
        let prefix = job_key("value", &format!("schedule/{}@", schedule.name));
        let mut jobs = BTreeMap::new();
        for (job, _) in model.generations(prefix.clone().into()) {
            // The id of a job ends with its due time, unless a call has triggered the job.
            let job_cause = match String::from_utf8_lossy(&job.key[prefix.len()..]).parse() {
                Ok(due) => JobCause::Due(due),
                Err(_) => JobCause::Triggered,
            };
            if jobs.insert(job.at.0, job_cause).is_some() {
                return Err(format!("SCH-1: revision {} has two jobs", job.at.0));
            }
        }

        let spans = RunSpans::of(model, schedule);
        if let Some(pair) = spans.claimed.windows(2).find(|pair| pair[1].start < pair[0].end) {
            return Err(format!("SCH-5: two runs overlap, with the claims {pair:?}"));
        }

        let mut previous = None::<ScheduleVersion>;
        let mut enqueued = BTreeSet::new();
        for change in model.changes_of(&schedule.key()) {
            let after = ScheduleVersion::of(change).ok_or("SCH-1: the record is unreadable")?;
            let Some(before) = previous.replace(after.clone()) else { continue };
            let job = jobs.remove(&after.revision);
            if let Some(JobCause::Due(due)) = job {
                let is_first = enqueued.insert(due);
                if !is_first || due != after.cursor || due <= before.cursor {
                    return Err(format!(
                        "SCH-1: {due} has a job again, from {before:?} to {after:?}"
                    ));
                }
            }
            self.check_step(model, schedule, &spans, &before, &after, job)
                .map_err(|error| format!("{error}, from {before:?} to {after:?}"))?;
            // After a reset, due times after the new cursor may run again, so forget that they were
            // enqueued.
            enqueued.split_off(&(after.cursor + 1));
        }
        let Some((revision, cause)) = jobs.pop_first() else { return Ok(()) };
        let due = match cause {
            JobCause::Due(due) => Some(due),
            JobCause::Triggered => None,
        };
        Err(format!("SCH-1: ({revision:?}, {due:?}) has moved no cursor"))
    }

    /// Checks one change of the record. `job` describes the job that the same revision has
    /// enqueued.
    fn check_step(
        &self,
        model: &Model,
        schedule: &SimSchedule,
        spans: &RunSpans,
        before: &ScheduleVersion,
        after: &ScheduleVersion,
        job: Option<JobCause>,
    ) -> Result<(), &'static str> {
        let call = (schedule.name.clone(), after.cursor);
        if after.cursor < before.cursor && !self.resets.contains(&call) {
            return Err("SCH-6: the cursor goes back without a reset");
        }

        let exists = |part, id: &Option<String>, at| {
            id.as_ref().is_some_and(|id| model.get(&job_key(part, id), at).is_some())
        };
        let has_run = after.runs != before.runs;
        let just_before = Revision::new(after.revision.get() - 1);
        // After a reset, a due time can run again while the job from its earlier run still exists.
        let is_duplicate = has_run && exists("value", &after.last_job, just_before);
        if after.runs != before.runs + u64::from(job.is_some() || is_duplicate) {
            return Err("SCH-1: the number of runs does not match the jobs");
        }
        if let Some(cause) = job {
            let replaces = cause != JobCause::Triggered
                && !matches!(schedule.missed_runs, MissedRuns::UpTo(_));
            if spans.has_claim(just_before..after.revision) {
                return Err("SCH-5: an earlier run is claimed");
            }
            if !replaces && spans.count_waiting(just_before) > 0 {
                return Err("SCH-5: an earlier run is waiting");
            }
            if spans.count_waiting(after.revision) > 1 {
                return Err("SCH-5: the run has not replaced the waiting one");
            }
        }

        let interval = schedule.interval;
        let passed = (after.cursor / interval).saturating_sub(before.cursor / interval);
        let ran = u64::from(has_run && job != Some(JobCause::Triggered));
        if after.skipped + ran != before.skipped + passed {
            return Err("SCH-4: a due time has neither run nor been counted");
        }

        if after.cursor <= before.cursor {
            return Ok(());
        }
        if before.is_paused {
            let is_resumed = !after.is_paused && !has_run && self.resumptions.contains(&call);
            return if is_resumed { Ok(()) } else { Err("SCH-7: a paused schedule continues") };
        }

        let has_met_claim = spans.has_claim(before.revision..after.revision);
        // The run is late by at least `min_late`, and by less than `max_late`.
        let (min_late, max_late) = match (schedule.missed_runs, has_run) {
            (MissedRuns::UpTo(runs), true) => {
                let span = u64::from(runs) * interval;
                (if passed > 1 { span - interval } else { 0 }, span)
            }
            (MissedRuns::Skip, true) => (0, interval.min(MAX_LATENESS + 1)),
            (MissedRuns::Latest, true) => (0, interval),
            (MissedRuns::Latest | MissedRuns::Skip, false) if has_met_claim => (0, interval),
            (MissedRuns::Skip, false) => (MAX_LATENESS + 1, interval),
            _ => return Err("SCH-4: a due time is lost"),
        };
        let times = after.cursor + min_late..after.cursor + max_late;
        let mut readings = self.readings.range((before.revision, 0)..(after.revision, 0));
        let is_due = after.cursor.is_multiple_of(interval);
        if is_due && readings.any(|(_, time)| times.contains(time)) {
            return Ok(());
        }
        Err("SCH-4: no clock has shown a time at which the policy leads to this step")
    }
}

impl SimSchedule {
    /// Returns the newest version of the record.
    pub fn current(&self, model: &Model) -> Option<ScheduleVersion> {
        ScheduleVersion::of(model.last(&self.key(), model.revision())?)
    }

    fn key(&self) -> Vec<u8> {
        [SCOPE.as_bytes(), b"\xffquorate/schedule/", self.name.as_bytes(), b"/"].concat()
    }
}

impl ScheduleVersion {
    fn of(change: &Change) -> Option<Self> {
        let info = decode_schedule(change.kv.as_ref()?.value.clone())?;
        let cursor = millis(info.cursor?.duration_since(UNIX_EPOCH).ok()?);
        Some(Self {
            revision: change.at.0,
            cursor,
            is_paused: info.is_paused,
            last_job: info.last_job,
            runs: info.runs,
            skipped: info.skipped,
        })
    }
}

pub fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).expect("the times of a run are in this century")
}

fn job_key(part: &str, id: &str) -> Vec<u8> {
    [SCOPE.as_bytes(), b"\xffquorate/queue/", format!("{QUEUE}/{part}/{id}").as_bytes()].concat()
}
