//! The definition of a schedule, as a program declares it.

use std::time::Duration;

use super::record_key;
use crate::api::Store;
use crate::base::schedule::{MissedRuns, ScheduleDefinition, Timetable, Timing};
use crate::coordination::queue::Enqueue;
use crate::error::{Error, Result};

/// The maximum size of a scheduled job's value. It is small because every runner keeps all schedule
/// records in memory, and each run writes the value twice: in the record and in the job.
const MAX_VALUE_BYTES: usize = 64 << 10;

const MAX_MISSED_RUNS: u16 = 1000;

/// The definition of a schedule: its name, its due times, and the job that it enqueues.
///
/// Pass it to [`Schedules::run`](super::Schedules::run) or
/// [`Schedules::declare`](super::Schedules::declare).
///
/// The job is an [`Enqueue`] that is not awaited. It can have a priority, a delay, metadata and a
/// maximum length. The schedule chooses the ids, from which a worker reads the
/// [due time](crate::queue::Job::due_time).
///
/// # Errors
///
/// The declaration fails with [`is_invalid`](Error::is_invalid) in these cases:
///
/// - The interval is zero, or no whole number of milliseconds.
/// - The pattern is invalid or never matches, or the zone is unknown.
/// - The pattern has a blank before a step, as in `* /5 * * * *`, or a step that is too large for
///   its field, as in `*/90 * * * *`. The error says what to write.
/// - Cron programs read the pattern differently, as with `0 9 * * 1/2` and `0 3 */2 * MON`. The
///   error says what to write. A schedule that is stored with this pattern can keep it.
/// - The job has one of the options `id`, `id_window`, `ordering_key`, `coalesce`, `at` and
///   `keep_outcome`.
/// - The job has a `delay`, although each run replaces the run that waits. A delay needs
///   [`allow_overlap`](Self::allow_overlap) or [`MissedRuns::UpTo`].
/// - The value has more than 64 KiB, or the queue belongs to another scope than the schedules.
/// - The job was built from the handle of another node or client, or has a fence that the handle of
///   the schedules lacks.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::schedule::{MissedRuns, Schedule};
/// use std::time::Duration;
///
/// let job = store.queue("billing").enqueue("close the hour").priority(3);
/// let hourly = Schedule::every("hourly", Duration::from_secs(3600), job);
/// store.schedules().declare(hourly.missed_runs(MissedRuns::UpTo(48))).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a schedule does nothing unless it is declared"]
#[doc(alias = "CronJob")]
pub struct Schedule {
    name: String,
    timing: Result<Timing>,
    job: Enqueue,
    missed_runs: MissedRuns,
    allows_overlap: bool,
}

impl Schedule {
    /// Creates a schedule that is due at each multiple of `interval` since the Unix epoch.
    ///
    /// For example, an hourly schedule is due at each full hour of UTC, no matter when it was
    /// declared.
    pub fn every(name: impl Into<String>, interval: Duration, job: Enqueue) -> Self {
        let millis = u64::try_from(interval.as_millis()).ok();
        let millis = millis.filter(|millis| Duration::from_millis(*millis) == interval);
        let timing = millis.map(Timing::Every).ok_or_else(|| {
            Error::invalid(format!(
                "the interval {interval:?} is not a whole number of milliseconds"
            ))
        });
        Self::new(name.into(), timing, job)
    }

    /// Creates a schedule that is due whenever a cron pattern matches. Needs the feature `cron`.
    ///
    /// The pattern has five fields: minute, hour, day of the month, month and weekday. An optional
    /// sixth field in front has the seconds. The [guide](crate::guides::schedules#cron-patterns)
    /// describes the syntax, and the changes of summer time.
    ///
    /// Sunday is 0 or 7. A step can have a start: `2/5 * * * *` is due every five minutes, from
    /// minute 2 of each hour. A member needs the feature too, or it raises no alarm for the overdue
    /// or skipped runs of a pattern.
    ///
    /// ```no_run
    /// # fn example(jobs: quorate::queue::Queue) {
    /// use quorate::schedule::Schedule;
    ///
    /// let nightly = Schedule::cron("backup", "0 3 * * *", jobs.enqueue("")).zone("Europe/Berlin");
    /// # }
    /// ```
    #[cfg(feature = "cron")]
    pub fn cron(name: impl Into<String>, pattern: impl Into<String>, job: Enqueue) -> Self {
        Self::new(
            name.into(),
            Ok(Timing::Cron { pattern: pattern.into(), zone: "UTC".into() }),
            job,
        )
    }

    fn new(name: String, timing: Result<Timing>, job: Enqueue) -> Self {
        Self { name, timing, job, missed_runs: MissedRuns::default(), allows_overlap: false }
    }

    /// Sets the time zone of a [pattern](Self::cron), such as "Europe/Berlin". The default is UTC.
    ///
    /// If you set a zone on an interval schedule, declaring the schedule fails.
    #[cfg(feature = "cron")]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.timing = self.timing.and_then(|timing| match timing {
            Timing::Cron { pattern, .. } => Ok(Timing::Cron { pattern, zone: zone.into() }),
            Timing::Every(_) => Err(Error::invalid("an interval has no zone: use a cron pattern")),
        });
        self
    }

    /// Sets which missed due times still run. The default is the latest one.
    pub fn missed_runs(self, missed_runs: MissedRuns) -> Self {
        Self { missed_runs, ..self }
    }

    /// Enqueues a job for each run, even while earlier jobs wait or run.
    ///
    /// By default the jobs share the [ordering key](Enqueue::ordering_key) `schedule/<name>`. A run
    /// then replaces a job that waits, and is skipped while a job is claimed. With
    /// [`MissedRuns::UpTo`], it waits in both cases.
    pub fn allow_overlap(self) -> Self {
        Self { allows_overlap: true, ..self }
    }

    /// Returns the name and the definition, if the schedule is valid for the scope of `store`.
    pub(super) fn check(self, store: &Store) -> Result<(String, ScheduleDefinition)> {
        let Self { name, timing, job, missed_runs, allows_overlap } = self;
        record_key(&name)?;
        let checked = timing.and_then(|timing| {
            let job = job.to_template(store)?;
            let definition = ScheduleDefinition { timing, job, missed_runs, allows_overlap };
            check_limits(&definition)?;
            Ok(definition)
        });
        match checked {
            Ok(definition) => Ok((name, definition)),
            Err(error) => Err(declaration_error(&name, &error)),
        }
    }
}

/// Fails if a declaration would give the schedule an ambiguous pattern that it does not have yet.
///
/// Programs declare their schedules at each start. Refusing the stored pattern would end their
/// runners, and so stop all schedules.
pub(super) fn check_change(name: &str, stored: Option<&Timing>, new: &Timing) -> Result<()> {
    let checked: Result<()> = match (stored, new) {
        (Some(Timing::Cron { pattern: old, .. }), Timing::Cron { pattern, .. })
            if old == pattern =>
        {
            Ok(())
        }
        #[cfg(feature = "cron")]
        (_, Timing::Cron { pattern, .. }) => crate::base::schedule::check_unambiguous(pattern),
        _ => Ok(()),
    };
    checked.map_err(|error| declaration_error(name, &error))
}

fn declaration_error(name: &str, cause: &Error) -> Error {
    Error::new(cause.kind(), format!("cannot declare the schedule {name:?}: {cause}"))
}

fn check_limits(definition: &ScheduleDefinition) -> Result<()> {
    let ScheduleDefinition { timing, job, missed_runs, .. } = definition;
    // Only a declaration makes this check, so that a schedule that is already stored still runs.
    #[cfg(feature = "cron")]
    if let Timing::Cron { pattern, .. } = timing {
        crate::base::schedule::check_pattern(pattern)?;
    }
    if Timetable::new(timing)?.next_after(0).is_none() {
        return Err(Error::invalid(format!("{timing} is never due")));
    }
    if job.delay > 0 && definition.coalesces() && !definition.allows_overlap {
        return Err(Error::invalid(
            "a run replaces a waiting run, and would start before its own delay: remove delay, or \
             use allow_overlap or MissedRuns::UpTo",
        ));
    }
    if job.value.len() > MAX_VALUE_BYTES {
        return Err(Error::invalid(format!(
            "the value is too large: {} bytes (limit {MAX_VALUE_BYTES})",
            job.value.len()
        )));
    }
    match missed_runs {
        MissedRuns::UpTo(runs) if !(1..=MAX_MISSED_RUNS).contains(runs) => Err(Error::invalid(
            format!("the number of missed runs is {runs} (limit 1 to {MAX_MISSED_RUNS})"),
        )),
        _ => Ok(()),
    }
}
