//! The loop that waits for the due times of all schedules.
//!
//! Runners do not elect a leader, because each may be able to run different schedules. They race
//! for each record instead, and a lost write costs a log entry. Two rules keep such writes rare. A
//! runner holds back after a due time, unless it has written the record last. If many schedules
//! are due, they take longer than that delay, so a runner that loses also slows down: see [`Pace`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::{Future, Pending, pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join};

use super::declarer::Declarer;
use super::record::{RunWrite, job_id};
use super::steady_clock::without_jumps;
use super::{Schedules, all_records, name_of};
use crate::api::call::{CallContext, PollMonitor, polled_after_completion};
use crate::api::retry::{LoopMonitor, Retry, pause};
use crate::api::watch::{Pull, RangeUpdate, Reflector};
use crate::api::{KeyValue, ReservedKind, Store, run_fenced, run_unless};
use crate::base::codec::checksum;
use crate::base::escaped::Escaped;
use crate::base::ids::{LeaseId, Revision};
use crate::base::log_limit::{LOG_PAUSE, LogLimit};
use crate::base::replaced_schedules::ReplacedSchedule;
use crate::base::schedule::{ScheduleDefinition, ScheduleRecord, Timetable};
use crate::base::time::Instant;
use crate::base::wall_clock::WallClock;
use crate::coordination::queue::KeyCondition;
use crate::coordination::role::{EndOnDrop, RoleControl, RoleHandle};
use crate::error::{Error, Result};

/// The name of a runner in the log and in alarms.
const RUNNER_LABEL: &str = "runner of schedules";

/// The longest time for which a runner sleeps. The runner therefore notices a jump of the wall
/// clock within this time.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The maximum delay before a runner acts on a due time. The record's last writer does not wait, so
/// it usually handles the due time without competition.
const MAX_HOLD_BACK: Duration = Duration::from_secs(1);

/// The maximum number of schedules that run concurrently. Concurrent writes can share a commit.
const MAX_CONCURRENT_RUNS: usize = 32;

/// A future that enqueues the jobs of all schedules of a scope, created by [`Schedules::run`].
///
/// Any number of processes can run the schedules, and each due time has at most one job. A runner
/// holds no lock, and can be dropped at any time.
///
/// The runner first [declares](Schedules::declare) the schedules that it was given. If that changes
/// a schedule or brings back a deleted one, it logs a warning with the definitions, and holds a
/// session from then on. When that session ends, a runner with the same definition takes over. If
/// there is none, a runner that was given another definition
/// [restores its own](crate::guides::schedules#change-or-delete-a-schedule). A runner replaces a
/// corrupt record, but not a record that a newer release may have written.
///
/// The runner [survives errors](crate::role#errors), even if the cluster has no majority for hours.
/// A schedule that cannot run, for example because its queue is full or its record is corrupt, is
/// logged at the level `warn` and tried again. It holds up no other schedule.
///
/// # Errors
///
/// - the errors of [`Schedule`](super::Schedule), at the start, if a given schedule is invalid
/// - [`is_invalid`](Error::is_invalid) if two given schedules have the same name
/// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) without the
///   [access](crate::Access::schedules) to the schedules
/// - the other [errors that end loops](crate::role#errors)
///
/// ```no_run
/// # fn example(store: quorate::Store) {
/// // Runs the schedules that other processes declare.
/// std::thread::spawn(move || store.schedules().run([]).wait());
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct ScheduleRunner<S = Pending<()>> {
    store: Store,
    control: Arc<RoleControl>,
    /// `None` after the runner has completed.
    steps: Option<Pin<Box<dyn Future<Output = Result<()>> + Send>>>,
    stop: Pin<Box<S>>,
}

impl ScheduleRunner {
    pub(super) fn new(
        schedules: &Schedules,
        given: Result<BTreeMap<String, ScheduleDefinition>>,
    ) -> Self {
        let Schedules { store, clock } = schedules.clone();
        let context = CallContext::new(store.clone()).for_retries();
        let polls = PollMonitor::new(&store, RUNNER_LABEL, b"", &ReservedKind::Schedule.prefix());
        let control = Arc::new(RoleControl::new(&store, RUNNER_LABEL.to_owned(), polls));
        let running = EndOnDrop(Arc::clone(&control));
        let steps = async move {
            let RoleControl { monitor, loop_stop, .. } = &*running.0;
            let clock = without_jumps(&context.store, clock);
            let rank = checksum(0, &context.store.unique_key(b"", LeaseId::default(), "")) % 256;
            let given = &given?;
            let runner = RunnerContext { context: &context, clock: &clock, monitor, given, rank };
            let declarer = Declarer::new(&context, &clock, monitor);
            // Declare and run concurrently. A full store refuses declarations, and that must not
            // hold up the schedules that are already stored.
            let both = try_join(declarer.run(given), runner.run_all());
            let run = async {
                run_fenced(&context.store, both).await?;
                Ok(())
            };
            let stop = run_unless(loop_stop.raised(), context.store.until_loop_must_stop());
            run_unless(stop, Box::pin(run)).await.unwrap_or(Ok(()))
        };
        Self { store, control, steps: Some(Box::pin(steps)), stop: Box::pin(pending()) }
    }

    /// Makes the runner return `Ok` as soon as `stop` completes. The output of `stop` is ignored.
    ///
    /// A runner that is made through a fenced handle also
    /// [stops with its work](crate::role::RoleLoop#nested-loops).
    pub fn until<S: Future>(self, stop: S) -> ScheduleRunner<S> {
        let Self { store, control, steps, .. } = self;
        ScheduleRunner { store, control, steps, stop: Box::pin(stop) }
    }
}

impl<S: Future> ScheduleRunner<S> {
    /// Returns a handle with which other tasks see the errors of the runner, or stop it.
    ///
    /// A runner needs no role. So its status never shows a role as held, and it cannot resign.
    pub fn handle(&self) -> RoleHandle {
        RoleHandle::new(Arc::clone(&self.control))
    }

    /// Runs the schedules on this thread, and blocks until the runner ends.
    ///
    /// Do not use this on a thread of an async runtime: await the runner there.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of this type.
    pub fn wait(mut self) -> Result<()> {
        self.store.clone().block_until_done(Pin::new(&mut self))
    }
}

impl<S: Future> Future for ScheduleRunner<S> {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let this = self.get_mut();
        let Some(steps) = &mut this.steps else {
            return Poll::Ready(Err(polled_after_completion()));
        };
        let result =
            this.control.polls.poll(context, |context| match this.stop.as_mut().poll(context) {
                Poll::Ready(_) => Poll::Ready(Ok(())),
                Poll::Pending => steps.as_mut().poll(context),
            });
        if result.is_ready() {
            this.steps = None;
        }
        result
    }
}

impl<S> fmt::Debug for ScheduleRunner<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduleRunner").field("store", &self.store).finish_non_exhaustive()
    }
}

/// The parts of a runner that every schedule needs for its runs.
struct RunnerContext<'a> {
    context: &'a CallContext,
    clock: &'a WallClock,
    monitor: &'a Arc<LoopMonitor>,
    /// The schedules that this runner declares, by their names.
    given: &'a BTreeMap<String, ScheduleDefinition>,
    /// A number from 0 to 255 that differs between runners. A runner with a lower rank waits for a
    /// shorter time after a due time, so that the runners do not all propose at once.
    rank: u32,
}

impl RunnerContext<'_> {
    /// Runs the stored schedules. Completes only with an error that ends loops.
    async fn run_all(&self) -> Result<()> {
        let store = &self.context.store;
        let watch = store.watch(all_records());
        let (mut reflector, listed) =
            Reflector::open_with_retries(self.context, watch, self.monitor).await?;
        let mut schedules = WatchedSchedules::default();
        schedules.apply(listed, self);
        let mut pace = Pace::starting_at(store.now());
        loop {
            while let Some(update) = reflector.pull()? {
                self.observe(update, &mut schedules, &mut pace);
            }

            let now = store.now();
            let wall_time = self.clock.now();
            schedules.update_agenda(now, wall_time, self.rank);
            let mut batch = schedules.take_due(now, &pace);
            if batch.is_empty() {
                let wait = schedules.time_left(now, wall_time, &pace).min(MAX_WAIT);
                let next_update = poll_fn(|context| reflector.poll_item(context));
                match run_unless(next_update, pause(store, wait)).await {
                    Ok(waited) => waited?,
                    Err(update) => self.observe(update?, &mut schedules, &mut pace),
                }
                continue;
            }

            let outcomes = join_all(batch.iter_mut().map(|(_, schedule)| schedule.run(self))).await;
            pace.adapt(store.now(), &outcomes);
            for (key, schedule) in batch {
                schedules.add(key, schedule);
            }
        }
    }

    /// Applies `update`, and tells `pace` if it has replaced the record that was next in turn.
    fn observe(&self, update: RangeUpdate, schedules: &mut WatchedSchedules, pace: &mut Pace) {
        let now = self.context.store.now();
        let next = schedules.next_shared(now).cloned();
        schedules.apply(update, self);
        if schedules.next_shared(now) != next.as_ref() {
            pace.extend_delay(now);
        }
    }
}

/// Limits the writes of a runner while another runner handles the same schedules.
///
/// The runner that wins most of a collision continues with full batches. The others try one
/// schedule once it has been next in turn for a whole delay. So they take over the schedules that
/// the winner leaves, without knowing whether it has died or cannot run them.
struct Pace {
    /// The size of the next batch, from 1 to [`MAX_CONCURRENT_RUNS`].
    batch_size: usize,
    /// Before this time, the runner only runs the schedules whose records it has written last.
    not_before: Instant,
    /// The delay after the last lost batch.
    delay: Duration,
}

impl Pace {
    fn starting_at(not_before: Instant) -> Self {
        Self { batch_size: 1, not_before, delay: Duration::ZERO }
    }

    /// Starts a running delay again, because the winner is making progress.
    ///
    /// Each loser would otherwise waste a write per delay, for as long as a slow winner takes.
    fn extend_delay(&mut self, now: Instant) {
        if now < self.not_before {
            self.not_before = now.after(self.delay);
        }
    }

    /// Starts again after a lost batch, and doubles the size after any other full batch.
    fn adapt(&mut self, now: Instant, outcomes: &[RunOutcome]) {
        let mut wins = 0;
        let mut losses = 0;
        let mut delay = MAX_HOLD_BACK;
        for outcome in outcomes {
            match outcome {
                RunOutcome::Won => wins += 1,
                RunOutcome::Lost { hold_back } => {
                    losses += 1;
                    delay = delay.min(*hold_back);
                }
                RunOutcome::StillDue => {}
            }
        }
        // After a tie, both runners hold back, and their ranks decide which one starts first.
        if losses > 0 && losses >= wins {
            *self = Self { delay, ..Self::starting_at(now.after(delay)) };
        } else if outcomes.len() == self.batch_size {
            self.batch_size = (self.batch_size * 2).min(MAX_CONCURRENT_RUNS);
        }
    }
}

/// The result of an attempt to handle a due time.
enum RunOutcome {
    /// This runner has moved the cursor.
    Won,
    /// The record has changed first. `hold_back` is this runner's delay for the schedule.
    Lost { hold_back: Duration },
    /// The attempt has failed, or the run has to wait.
    StillDue,
}

/// The schedules, and an agenda that orders them. A run therefore examines no other schedule.
#[derive(Default)]
struct WatchedSchedules {
    by_key: BTreeMap<Bytes, WatchedSchedule>,
    /// The key of each schedule that has an [`AgendaTime`].
    agenda: BTreeSet<(AgendaTime, Bytes)>,
    /// The wall time of the last update of the agenda.
    wall_time: u64,
    /// When all schedules are examined again, which repeats their warnings.
    next_review: Instant,
}

/// When the runner must look at a schedule again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AgendaTime {
    /// The schedule is due at this wall time. A new or changed schedule has the time 0.
    Upcoming(u64),
    /// The schedule is due, and this runner has written its record last. The value is the time of
    /// the next attempt.
    Own(Instant),
    /// Like `Own`, for a record that another runner has written. [`Pace`] can delay the attempt.
    Shared(Instant),
}

impl WatchedSchedules {
    fn apply(&mut self, update: RangeUpdate, runner: &RunnerContext<'_>) {
        match update {
            RangeUpdate::Changed(batch) => {
                for event in &batch {
                    let is_deletion = event.kv().version() == 0;
                    if is_deletion {
                        self.remove(event.key());
                    } else {
                        self.insert(event.kv(), runner);
                    }
                }
            }
            // Leave out the corrupt records. The reflector reports them, and lists again when one
            // of them is readable.
            RangeUpdate::Listed(contents) => {
                *self = Self::default();
                for kv in &contents.kvs {
                    self.insert(kv, runner);
                }
            }
        }
    }

    fn insert(&mut self, kv: &KeyValue, runner: &RunnerContext<'_>) {
        let mut schedule = WatchedSchedule::new(kv, runner.monitor.retry());
        let before = self.remove(kv.key());
        if let Some(own) = runner.given.get(&schedule.name)
            && let Some(stored) = schedule.definition().filter(|stored| *stored != own)
        {
            let name = schedule.name.as_str();
            if before.as_ref().is_some_and(|before| before.definition() == Some(own)) {
                tracing::warn!(
                    schedule = name, own = %Escaped(&own), stored = %Escaped(&stored),
                    "the schedule of a runner was replaced"
                );
            }
            let ongoing = before.as_ref().and_then(|before| before.alarm.clone());
            let note = || runner.context.store.note_replaced_schedule(name.as_bytes(), kv.key());
            schedule.alarm = Some(ongoing.unwrap_or_else(note));
        }
        if let Some(before) = before {
            schedule.log = before.log;
            schedule.has_written_last = before.replaced_at == Some(kv.mod_revision());
        }
        self.add(Bytes::copy_from_slice(kv.key()), schedule);
    }

    /// Adds a schedule, which the next update of the agenda examines.
    fn add(&mut self, key: Bytes, mut schedule: WatchedSchedule) {
        let time = *schedule.agenda_time.insert(AgendaTime::Upcoming(0));
        self.agenda.insert((time, key.clone()));
        self.by_key.insert(key, schedule);
    }

    fn remove(&mut self, key: &[u8]) -> Option<WatchedSchedule> {
        let (key, schedule) = self.by_key.remove_entry(key)?;
        if let Some(time) = schedule.agenda_time {
            self.agenda.remove(&(time, key));
        }
        Some(schedule)
    }

    /// Examines the schedules that are new, or whose due time has come.
    fn update_agenda(&mut self, now: Instant, wall_time: u64, rank: u32) {
        // After a step back of the clock, a schedule may no longer be due, or may be ahead.
        let keys: Vec<Bytes> = if wall_time < self.wall_time || now >= self.next_review {
            self.next_review = now.after(LOG_PAUSE);
            self.by_key.keys().cloned().collect()
        } else {
            let last = AgendaTime::Upcoming(wall_time);
            let reached = self.agenda.iter().take_while(|(time, _)| *time <= last);
            reached.map(|(_, key)| key.clone()).collect()
        };
        self.wall_time = wall_time;
        for key in keys {
            let schedule = self.by_key.get_mut(&key).expect("the agenda has only known keys");
            let time = schedule.next_agenda_time(now, wall_time, rank);
            let before = std::mem::replace(&mut schedule.agenda_time, time);
            if before != time {
                if let Some(before) = before {
                    self.agenda.remove(&(before, key.clone()));
                }
                self.agenda.extend(time.map(|time| (time, key)));
            }
        }
    }

    /// Returns the due schedules of one kind with the times of their attempts, earliest first.
    fn attempts(&self, kind: fn(Instant) -> AgendaTime) -> impl Iterator<Item = (Instant, &Bytes)> {
        let later = self.agenda.range((kind(Instant::default()), Bytes::new())..);
        later.map_while(move |(time, key)| match *time {
            AgendaTime::Own(at) | AgendaTime::Shared(at) if kind(at) == *time => Some((at, key)),
            _ => None,
        })
    }

    /// Returns the key of the first schedule that waits only for the [`Pace`].
    fn next_shared(&self, now: Instant) -> Option<&Bytes> {
        self.attempts(AgendaTime::Shared).next().filter(|(at, _)| *at <= now).map(|(_, key)| key)
    }

    /// Removes and returns the next batch.
    ///
    /// It has the schedules that have waited longest, so that frequent schedules cannot starve the
    /// others.
    fn take_due(&mut self, now: Instant, pace: &Pace) -> Vec<(Bytes, WatchedSchedule)> {
        let due = |kind| self.attempts(kind).take_while(|(at, _)| *at <= now).take(pace.batch_size);
        let mut attempts = Vec::from_iter(due(AgendaTime::Own));
        if pace.not_before <= now {
            attempts.extend(due(AgendaTime::Shared));
        }
        attempts.sort_unstable();
        let keys = attempts.into_iter().take(pace.batch_size).map(|(_, key)| key.clone());
        let keys = Vec::from_iter(keys);
        keys.into_iter().filter_map(|key| Some((key.clone(), self.remove(&key)?))).collect()
    }

    /// Returns the time until the next due time or the next attempt.
    fn time_left(&self, now: Instant, wall_time: u64, pace: &Pace) -> Duration {
        let upcoming = match self.agenda.first() {
            Some((AgendaTime::Upcoming(due), _)) => Duration::from_millis(due - wall_time),
            _ => Duration::MAX,
        };
        let own = self.attempts(AgendaTime::Own).next().map(|(at, _)| at);
        let shared =
            self.attempts(AgendaTime::Shared).next().map(|(at, _)| at.max(pace.not_before));
        own.into_iter().chain(shared).map(|at| at.since(now)).fold(upcoming, Duration::min)
    }
}

/// One version of a schedule's record, with this runner's progress in handling it.
struct WatchedSchedule {
    name: String,
    revision: Revision,
    /// The decoded record, or an error if this build cannot run the schedule.
    parsed: Result<ParsedSchedule>,
    /// The next due time. `None` if the runner has nothing to do until the record changes.
    next_due: Option<u64>,
    /// Whether this runner wrote this version of the record. If so, it acts on the next due time
    /// without delay.
    has_written_last: bool,
    /// If this runner has overwritten this version of the record, the revision of that write.
    replaced_at: Option<Revision>,
    /// The time of the next attempt. Set when the runner notices that the schedule is due.
    not_before: Option<Instant>,
    /// `None` if the schedule is not in the agenda.
    agenda_time: Option<AgendaTime>,
    /// Whether a run of this version of the record has found an unfinished job of the schedule.
    is_waiting: bool,
    /// Set while the stored definition differs from the one that this runner was given.
    alarm: Option<Arc<ReplacedSchedule>>,
    retry: Retry,
    /// Each schedule has its own limit, so that one failing schedule does not hide another.
    log: LogLimit,
}

/// A record, with the timetable of its definition.
struct ParsedSchedule {
    record: ScheduleRecord,
    timetable: Timetable,
}

impl ParsedSchedule {
    fn new(kv: &KeyValue) -> Result<Self> {
        let record = ScheduleRecord::decode(kv)?;
        let timetable = Timetable::new(&record.definition.timing)?;
        Ok(Self { record, timetable })
    }

    /// Returns the first due time that is not handled, or `None` while the schedule is paused.
    fn next_due(&self) -> Option<u64> {
        if self.record.is_paused { None } else { self.timetable.next_after(self.record.cursor) }
    }

    /// Returns the time for which a runner of this rank leaves the due time `due` to the others.
    fn hold_back(&self, due: u64, rank: u32) -> Duration {
        let gap = self.timetable.next_after(due).map_or(u64::MAX, |next| next - due);
        Duration::from_millis(gap / 2).min(MAX_HOLD_BACK) * (rank + 64) / 320
    }
}

impl WatchedSchedule {
    fn new(kv: &KeyValue, mut retry: Retry) -> Self {
        let name = name_of(kv.key());
        let parsed = ParsedSchedule::new(kv);
        if let Err(error) = &parsed {
            retry.set_obstacle(&describe_failure(&name, error));
        }
        Self {
            name,
            revision: kv.mod_revision(),
            next_due: parsed.as_ref().ok().and_then(ParsedSchedule::next_due),
            parsed,
            has_written_last: false,
            replaced_at: None,
            not_before: None,
            agenda_time: None,
            is_waiting: false,
            alarm: None,
            retry,
            log: LogLimit::default(),
        }
    }

    fn definition(&self) -> Option<&ScheduleDefinition> {
        self.parsed.as_ref().ok().map(|parsed| &parsed.record.definition)
    }

    /// Returns when to look at the schedule again, and logs a warning if it cannot run.
    fn next_agenda_time(&mut self, now: Instant, wall_time: u64, rank: u32) -> Option<AgendaTime> {
        let parsed = match &self.parsed {
            Ok(parsed) => parsed,
            Err(error) => {
                self.report(now, error);
                return None;
            }
        };
        let record = &parsed.record;
        if record.is_ahead(wall_time) && self.log.allows(now) {
            let schedule = &self.name;
            let ahead = Duration::from_millis(record.cursor - wall_time);
            tracing::warn!(
                schedule = %Escaped(&schedule), ?ahead, "the cursor of a schedule is in the future"
            );
        }

        let due = self.next_due?;
        if wall_time < due {
            self.not_before = None;
            return Some(AgendaTime::Upcoming(due));
        }
        // The runner that last wrote the record tries at once. The other runners wait for a time
        // that depends on their rank. Otherwise every runner would propose a transaction for every
        // due time.
        let hold_back = || parsed.hold_back(due, rank);
        let first_attempt = || if self.has_written_last { now } else { now.after(hold_back()) };
        let at = *self.not_before.get_or_insert_with(first_attempt);
        Some(if self.has_written_last { AgendaTime::Own(at) } else { AgendaTime::Shared(at) })
    }

    /// Handles the next due time. If that fails, the runner retries after a pause.
    ///
    /// No error here ends the runner, because even a missing right may concern only this schedule.
    async fn run(&mut self, runner: &RunnerContext<'_>) -> RunOutcome {
        let result = self.try_run(runner).await;
        let store = &runner.context.store;
        self.not_before = Some(store.now().after(self.retry.next_pause(Duration::ZERO)));
        match result {
            Ok(outcome) => {
                self.retry.clear_obstacle();
                outcome
            }
            Err(error) => {
                self.retry.set_obstacle(&describe_failure(&self.name, &error));
                self.report(store.now(), &error);
                RunOutcome::StillDue
            }
        }
    }

    fn report(&self, now: Instant, error: &Error) {
        if self.log.allows(now) {
            tracing::warn!(
                schedule = %Escaped(&self.name), error = %Escaped(&error), "a schedule cannot run"
            );
        }
    }

    async fn try_run(&mut self, runner: &RunnerContext<'_>) -> Result<RunOutcome> {
        let RunnerContext { context, clock, rank, .. } = runner;
        let parsed = self.parsed.as_ref().map_err(Error::clone)?;
        let ParsedSchedule { record: before, timetable } = parsed;

        let mut record = before.clone();
        let due = record.advance(timetable, clock.now());
        if record == *before {
            return Ok(RunOutcome::StillDue);
        }
        // A write that finds the earlier job again would cost a log entry, so read first. If the
        // runner may not read the queue, the write decides.
        if let Some(id) = record.last_job.as_ref().filter(|_| self.is_waiting) {
            let queue = context.store.queue(record.definition.job.queue.clone());
            if let Ok(true) = queue.is_unfinished(id.clone()).await {
                return Ok(RunOutcome::StillDue);
            }
        }
        let name = &self.name;
        let coalesces = record.definition.coalesces();
        self.replaced_at = if let Some(due) = due {
            let condition = if coalesces { KeyCondition::Unclaimed } else { KeyCondition::Free };
            let id = job_id(name, due);
            match record.clone().write_run(context, name, self.revision, id, condition).await? {
                RunWrite::Enqueued(revision) => Some(revision),
                RunWrite::RecordChanged => None,
                RunWrite::KeyBusy if coalesces => {
                    record.skipped = record.skipped.saturating_add(1);
                    record.write(context, name, self.revision, None).await?
                }
                // The cursor stays, so the runner tries again after its pause.
                RunWrite::KeyBusy => {
                    self.is_waiting = true;
                    return Ok(RunOutcome::StillDue);
                }
            }
        } else {
            record.write(context, name, self.revision, None).await?
        };
        // Do nothing more with this version of the record. Either this runner or another runner has
        // just replaced it, so the watcher will deliver a newer version.
        self.next_due = None;
        Ok(match self.replaced_at {
            Some(_) => RunOutcome::Won,
            None => RunOutcome::Lost { hold_back: parsed.hold_back(record.cursor, *rank) },
        })
    }
}

fn describe_failure(name: &str, error: &Error) -> String {
    format!("the schedule {name:?} cannot run: {error}")
}
