//! The life cycle of a simulated member: it opens, runs its event loop, writes, halts or crashes.

use std::io;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::releases::{KeptContents, contents_to_keep};
use super::{SimEvent, World};
use crate::backend::SimBackend;
use crate::checker::MemberEvent;
use crate::coverage::{RarePath, broken_snapshots};
use crate::disk::Plan;
use crate::faults::Fault;
use crate::node::{OutputQueues, ProcessState, RunningProcess, SimNode};
use crate::rng::SimRng;
use crate::trace::TraceEvent;
use quorate::Error;
use quorate::internals::{
    Core, CoreStatus, Input, LogRoom, LogWrite, NotifyBudget, SecretSeed, nanos, open_with_limits,
};
use quorate::members::MemberState;

/// The minimum and maximum duration of a sync on a healthy disk.
pub(super) const SYNC_LATENCY: (Duration, Duration) =
    (Duration::from_micros(50), Duration::from_micros(300));

/// The number of records that one GC step examines. The number is small, so that GC usually takes
/// several steps.
const GC_STEP_RECORDS: usize = 4;

/// The minimum and maximum time between two GC steps.
const GC_STEP_INTERVAL: (Duration, Duration) =
    (Duration::from_micros(100), Duration::from_millis(5));

/// The interval at which a full disk is checked for free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The minimum and maximum delay before a simulated supervisor restarts a process that has exited.
const RESTART_DELAY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The maximum number of disk operations that a write completes before a crash.
const MAX_OPS_BEFORE_CRASH: u64 = 12;

/// The chance, in parts per million, that a process crashes while opening, if crashes are enabled.
const OPEN_CRASH_RATE: u32 = 150_000;

/// The maximum number of disk operations before a crash while a member opens or is created.
const MAX_OPS_BEFORE_OPEN_CRASH: u64 = 40;

/// The disk I/O that the end of a process interrupts.
///
/// The field of a variant is the number of disk operations that complete before the process ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InterruptedIo {
    Nothing,
    Batch(u64),
    Job(u64),
}

/// Whether the machine loses power when the process ends.
pub(crate) enum PowerFailure {
    None,
    /// The machine loses power and all unsynced data.
    #[cfg_attr(not(test), expect(dead_code, reason = "only scripts use it, not random faults"))]
    LoseAll,
    /// The machine loses power and a random part of the unsynced data.
    LoseRandom(SimRng),
}

impl World {
    /// Starts the process of a member that is down.
    pub(crate) fn open(&mut self, position: usize) {
        let seed = SecretSeed(self.rng.number());
        let now = self.local_now(position);
        let open_crash = self.draw_open_crash();
        let limits = self.machine_limits;
        let Some(node) = self.nodes.get_mut(position) else { return };
        if !matches!(node.state, ProcessState::Down) {
            return;
        }
        node.next_generation();
        node.disk.set_cached_reads(self.cached_reads);
        let broken = broken_snapshots(&node.disk, &node.config);
        if let Some((within, power)) = open_crash {
            node.disk.plan(Plan::StopAt(within));
            // The process crashes, so the result does not matter.
            drop(open_with_limits(&node.config, now, limits, seed));
            return self.on_open_crash(position, power);
        }
        let before = contents_to_keep(node);
        let opened = match open_with_limits(&node.config, now, limits, seed) {
            Ok(opened) => opened,
            Err(error) => return self.on_open_error(position, &error, before),
        };
        let runtime = self.runtime.clone().expect("the builder sets the runtime first");
        let core = &opened.driver.core;
        let api = Arc::new(SimBackend::new(
            runtime,
            position,
            opened.limits,
            opened.mailbox,
            core,
            &self.wakeups,
        ));
        api.publish(&opened.driver.core);
        if let Some(step) = self.watch_limits.step {
            api.watches.set_read_step(step);
        }
        let status = opened.driver.core.status();
        let mut now_broken = broken_snapshots(&node.disk, &node.config).into_iter();
        let fell_back = now_broken.any(|it| !broken.contains(&it) && it > status.snapshot_index);
        if fell_back && !node.is_damaged {
            let name = node.name.clone();
            return self.fail(format!("{name} finds a damaged snapshot on an intact disk"));
        }
        let was_torn = opened.was_truncated;
        node.state = ProcessState::Up(Box::new(RunningProcess {
            api,
            server: None,
            driver: opened.driver,
            log: opened.log,
            worker: opened.worker,
            slow_disk_timeout: opened.slow_disk_timeout,
            queues: OutputQueues::default(),
            writing: None,
            since: 0,
            is_write_overdue: false,
            is_disk_full: false,
            space_check_at: 0,
            is_job_running: false,
            may_found: false,
            has_new_directory: false,
            _lock: opened.lock,
        }));
        let paths = [(was_torn, RarePath::TornTail), (fell_back, RarePath::OlderSnapshot)];
        paths.into_iter().filter(|(reached, _)| *reached).for_each(|(_, it)| self.coverage.hit(it));
        self.update_ids(position);
        self.report_opened(position, status);
        self.schedule_iteration(position);
    }

    fn report_opened(&mut self, position: usize, status: CoreStatus) {
        let applied = status.applied.get();
        let last = status.last_index.get();
        self.add(TraceEvent::Opened { node: position, applied, last });
        if let Some(obstacle) = status.obstacle.filter(|_| status.state == MemberState::Healing) {
            self.add(TraceEvent::Note { text: format!("{}: {obstacle}", self.name(position)) });
        }
        self.notify(position, |node, it| Some(MemberEvent::Opened { node, core: it.core()? }));
    }

    /// Decides at random whether the process crashes while it opens or creates a member.
    ///
    /// Returns the number of disk operations before the crash, and whether the machine loses power.
    /// Returns `None` if the process does not crash, which is always so if crashes are disabled.
    pub(super) fn draw_open_crash(&mut self) -> Option<(u64, PowerFailure)> {
        let has = |fault| self.faults_enabled && !self.suspends_crashes && self.faults.has(fault);
        let killed = has(Fault::Crash);
        let loses_power = has(Fault::PowerLoss);
        if !(killed || loses_power) || !self.rng.chance(OPEN_CRASH_RATE) {
            return None;
        }
        let loses_power = loses_power && (!killed || self.rng.chance(500_000));
        let power = if loses_power {
            PowerFailure::LoseRandom(self.rng.fork())
        } else {
            PowerFailure::None
        };
        Some((self.rng.below(MAX_OPS_BEFORE_OPEN_CRASH), power))
    }

    fn on_open_crash(&mut self, position: usize, power: PowerFailure) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.disk.plan(Plan::Nothing);
        let loses_power = !matches!(power, PowerFailure::None);
        crash_disk(node, power);
        self.coverage.hit(RarePath::CrashWhileOpening);
        self.add(TraceEvent::Crashed { node: position, power: loses_power });
        self.open_later(position);
    }

    /// Handles a member that fails to open. This is a violation unless a fault explains it.
    fn on_open_error(&mut self, position: usize, error: &Error, before: Option<KeptContents>) {
        let why = error.to_string();
        self.add(TraceEvent::Refused { node: position, why: why.clone() });
        let Some(node) = self.nodes.get_mut(position) else { return };
        if error.is_corrupt() && node.is_damaged {
            node.state = ProcessState::Refused;
            self.coverage.hit(RarePath::DamageRefused);
        } else if error.is_unsupported_format() {
            self.on_format_refused(position, error, before);
        } else if error.is_data_lost() {
            node.state = ProcessState::Retired(MemberState::DataLost);
            self.notify_retired(position, error);
        } else if is_explained_by_fault(node, error) {
            self.open_later(position);
        } else {
            let name = self.name(position);
            self.fail(format!("{name} refuses to open an undamaged disk: {why}"));
        }
    }

    pub(super) fn open_later(&mut self, position: usize) {
        if self.is_manual {
            return;
        }
        let after = self.rng.duration(RESTART_DELAY.0, RESTART_DELAY.1);
        self.open_after(position, after);
    }

    pub(crate) fn start_if_down(&mut self, position: usize) {
        if self.nodes.get(position).is_some_and(|node| matches!(node.state, ProcessState::Down)) {
            self.open_after(position, Duration::ZERO);
        }
    }

    pub(crate) fn open_after(&mut self, position: usize, after: Duration) {
        let Some(generation) = self.nodes.get(position).map(|node| node.generation) else { return };
        self.schedule(after, SimEvent::Open { node: position, generation });
    }

    // ---- the event loop

    pub(crate) fn run_iteration(&mut self, position: usize) {
        let now = self.local_now(position);
        let Some(node) = self.nodes.get_mut(position) else { return };
        let clock = node.clock;
        let Some(running) = node.running_mut() else { return };
        let RunningProcess { driver, api, queues, .. } = running;
        let api = Arc::clone(api);
        api.set_iteration_time(now);
        let result = driver.run_once(|| now, &api.mailbox, |output| queues.execute(output));
        let responses = match result {
            Ok(responses) => responses,
            Err(error) => return self.halt(position, error),
        };
        api.publish(&driver.core);
        let sends = take(&mut queues.sends);
        let searches = take(&mut queues.searches);
        let (applied, _) = driver.core.machine().applied();
        let term = driver.core.term().get();
        let applied = applied.get();
        if take(&mut running.has_new_directory) {
            self.on_created(position);
        }
        self.add(TraceEvent::Iterated { node: position, term, applied });
        // Notify the checkers before garbage collection, so that they see every version of each
        // key.
        self.notify(position, |node, it| Some(MemberEvent::Iterated { node, core: it.core()? }));
        let Some(running) = self.nodes.get_mut(position).and_then(SimNode::running_mut) else {
            return;
        };
        let core = &running.driver.core;
        let has_unapplied = core.has_unapplied() && !core.inspector().is_entry_waiting();
        let has_more_garbage = running.driver.collect_garbage(GC_STEP_RECORDS);
        let wake_at = clock.simulation_time_at(running.driver.wake_at());
        for (address, lane, envelope) in sends {
            self.send(position, &address, lane, envelope);
        }
        for (address, message) in searches {
            self.send_to(position, &address, &message);
        }
        responses.send(&api.mailbox);
        let budget = NotifyBudget {
            records: self.watch_limits.notify_budget,
            watchers: self.watch_limits.notify_budget,
        };
        if api.watches.advance(now, budget, true) || has_unapplied {
            self.schedule_iteration(position);
        }
        self.start_writing(position);
        self.start_snapshot_job(position);
        self.start_value_reads(position);
        self.notify_driver(position);
        let wake_at = if has_more_garbage { wake_at.min(self.next_gc_step()) } else { wake_at };
        self.set_alarm(position, wake_at.max(self.now + 1));
    }

    /// Returns the time of the next GC step.
    fn next_gc_step(&mut self) -> u64 {
        let rest = if self.is_manual {
            GC_STEP_INTERVAL.1
        } else {
            self.rng.duration(GC_STEP_INTERVAL.0, GC_STEP_INTERVAL.1)
        };
        self.now.saturating_add(u64::try_from(rest.as_nanos()).unwrap_or(u64::MAX))
    }

    // ---- the log

    fn start_writing(&mut self, position: usize) {
        let latency = self.draw_latency(SYNC_LATENCY.0, SYNC_LATENCY.1);
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        let generation = node.generation;
        let begins = now.max(node.stalled_until);
        let takes = latency.saturating_add(node.slow);
        let Some(running) = node.running_mut() else { return };
        let queues = &mut running.queues;
        let is_space_check_due = running.is_disk_full && running.space_check_at <= now;
        let idle = queues.writes.is_empty() && queues.release.is_none() && !is_space_check_due;
        if running.writing.is_some() || idle {
            return;
        }
        running.writing = Some(take(&mut queues.writes));
        running.since = now;
        let done = begins.saturating_add(nanos(takes));
        self.schedule_write_done(position, generation, done);
    }

    /// Schedules the end of the current batch.
    ///
    /// If the batch will take too long, also schedules a `DiskOverdue` report to the core.
    fn schedule_write_done(&mut self, position: usize, generation: u64, done: u64) {
        let overdue_at = self.nodes.get(position).and_then(SimNode::overdue_at).unwrap_or(done);
        if overdue_at < done {
            self.schedule_at(
                overdue_at.max(self.now),
                SimEvent::WriteOverdue { node: position, generation },
            );
        }
        self.schedule_at(done, SimEvent::WriteDone { node: position, generation });
    }

    /// Reports to the core that the disk takes too long for a batch.
    pub(crate) fn on_write_overdue(&mut self, position: usize, generation: u64) {
        if !self.is_current_generation(position, generation) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        // Check the deadline again. The batch for which this event was scheduled may have
        // completed, and the disk may be writing a newer batch.
        let is_late = node.overdue_at().is_some_and(|overdue_at| overdue_at <= now);
        let Some(running) = node.running_mut() else { return };
        if is_late && !running.is_write_overdue {
            running.is_write_overdue = true;
            running.api.mailbox.push_report(Input::DiskOverdue(true));
            self.coverage.set_overdue(position, true);
            self.schedule_iteration(position);
        }
    }

    /// Writes the current batch at its scheduled end, or later if the process is paused or the disk
    /// is stalled.
    pub(crate) fn on_write_done(&mut self, position: usize, generation: u64) {
        if !self.is_current_generation(position, generation) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        let retry_at = node.blocked_until();
        if now < retry_at {
            return self.schedule_write_done(position, generation, retry_at);
        }
        self.write(position);
    }

    /// Writes the current batch to the disk, and reports the result to the core.
    pub(crate) fn write(&mut self, position: usize) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        let generation = node.generation;
        let retry_at = self.now.saturating_add(nanos(SPACE_CHECK_INTERVAL));
        let Some(running) = node.running_mut() else { return };
        let Some(batch) = running.writing.take() else { return };
        match running.log.write(&batch) {
            Err(error) => return self.halt(position, error),
            Ok(LogRoom::None) => {
                running.writing = Some(batch);
                self.update_disk_space(position, LogRoom::None);
                return self.schedule_write_done(position, generation, retry_at);
            }
            Ok(room) => self.update_disk_space(position, room),
        }
        self.on_durable(position, &batch);
        let Some(running) = self.nodes.get_mut(position).and_then(|it| it.running_mut()) else {
            return;
        };
        if let Some(last) = batch.last() {
            running.api.mailbox.push_report(Input::Persisted(last.ticket));
        }
        if take(&mut running.is_write_overdue) {
            running.api.mailbox.push_report(Input::DiskOverdue(false));
            self.coverage.set_overdue(position, false);
        }
        if running.queues.writes.is_empty() {
            let release = running.queues.release.take();
            match running.log.housekeep(release) {
                Err(error) => return self.halt(position, error),
                Ok(room) => self.update_disk_space(position, room),
            }
        }
        if let Some(running) = self.nodes.get(position).and_then(SimNode::running) {
            self.coverage.log(position, running.log.stats());
        }
        self.start_writing(position);
        self.schedule_iteration(position);
    }

    /// Records whether the disk is full, and reports a change to the core.
    fn update_disk_space(&mut self, position: usize, room: LogRoom) {
        let full = room != LogRoom::Enough;
        let space_check_at = self.now.saturating_add(nanos(SPACE_CHECK_INTERVAL));
        let Some(node) = self.nodes.get_mut(position) else { return };
        let Some(running) = node.running_mut() else { return };
        running.space_check_at = space_check_at;
        running
            .log
            .take_space_report()
            .into_iter()
            .for_each(|it| running.api.mailbox.push_report(it));
        if std::mem::replace(&mut running.is_disk_full, full) != full {
            running.api.mailbox.push_report(Input::DiskFull(full));
            self.coverage.set_disk_full(position, full);
            self.schedule_iteration(position);
        }
    }

    fn on_durable(&mut self, position: usize, batch: &[LogWrite]) {
        if let Some(entry) = batch.iter().filter_map(|persist| persist.entries.last()).next_back() {
            self.add(TraceEvent::Synced { node: position, last: entry.index.get() });
        }
        self.notify_of(position, |node| MemberEvent::Durable { node, batch });
    }

    // ---- halts and crashes

    /// Halts a member after an error, and schedules its restart.
    ///
    /// This is a violation unless a disk fault or the format explains it. A member that was removed
    /// or has lost its data is not restarted, and the checkers verify the reason.
    pub(super) fn halt(&mut self, position: usize, error: Error) {
        let text = match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
        self.add(TraceEvent::Halted { node: position, why: text.clone() });
        let retired = final_state(&error);
        if retired.is_some() {
            self.notify_retired(position, &error);
        }
        let is_unsupported = error.is_unsupported_format();
        if is_unsupported {
            self.on_unsupported_format(position, format!("halts: {text}"));
        }
        let Some(node) = self.nodes.get_mut(position) else { return };
        let may_halt = retired.is_some()
            || is_unsupported
            || self.is_byzantine && (error.is_halted() || error.is_corrupt());
        // A full disk must not halt a member. It may only halt a node that is still creating its
        // new directory.
        let is_member = node.core().is_some_and(|core| core.inspector().is_member());
        if !may_halt && (!is_explained_by_fault(node, &error) || is_full(&error) && is_member) {
            let name = node.name.clone();
            return self.fail(format!("{name} halts, but no disk fault explains it: {text}"));
        }
        self.coverage.hit(match retired {
            Some(MemberState::Removed) => RarePath::RemovedHalts,
            Some(_) => RarePath::DataLossHalts,
            None if is_unsupported => RarePath::FormatHalts,
            None => RarePath::Halt,
        });
        // A member that may not heal would halt again after each restart.
        let has_lost_data = |core: &Core| core.status().state == MemberState::DataLost;
        let next = match retired {
            Some(state) => ProcessState::Retired(state),
            None if node.core().is_some_and(has_lost_data) => ProcessState::Refused,
            None => ProcessState::Down,
        };
        let ProcessState::Up(mut running) = std::mem::replace(&mut node.state, next) else {
            return;
        };
        node.next_generation();
        running.api.end(Some(Arc::new(error)));
        let api = &running.api;
        running.driver.take_unanswered(&api.mailbox, || api.end_error()).send(&api.mailbox);
        drop(running);
        self.notify_ended(position);
        self.open_later(position);
    }

    /// Kills a process at a random disk operation. With `power`, the machine also loses power.
    pub(crate) fn crash(&mut self, position: usize, power: bool) {
        let is_creating = self.nodes.get(position).and_then(SimNode::running_plan).is_some();
        let max_ops = if is_creating { MAX_OPS_BEFORE_OPEN_CRASH } else { MAX_OPS_BEFORE_CRASH };
        let batch = self.rng.chance(500_000) && !is_creating;
        let within = self.rng.below(max_ops);
        let interrupted =
            if batch { InterruptedIo::Batch(within) } else { InterruptedIo::Job(within) };
        let power =
            if power { PowerFailure::LoseRandom(self.rng.fork()) } else { PowerFailure::None };
        self.stop(position, interrupted, power);
    }

    pub(crate) fn stop(
        &mut self,
        position: usize,
        interrupted: InterruptedIo,
        power: PowerFailure,
    ) {
        if matches!(interrupted, InterruptedIo::Job(_)) {
            self.announce_job(position);
        }
        let Some(node) = self.nodes.get_mut(position) else { return };
        if !node.can_run() {
            return;
        }
        node.next_generation();
        let state = std::mem::replace(&mut node.state, ProcessState::Down);
        let mut reached = None;
        if let ProcessState::Up(mut running) = state {
            match interrupted {
                InterruptedIo::Nothing => {}
                InterruptedIo::Batch(within) => {
                    node.disk.plan(Plan::StopAt(within));
                    let batch = running.writing.take();
                    let written = |room| room != LogRoom::None;
                    reached = batch.filter(|batch| running.log.write(batch).is_ok_and(written));
                }
                InterruptedIo::Job(within) => {
                    node.disk.plan(Plan::StopAt(within));
                    let job = running.queues.jobs.pop_front().filter(|_| running.is_job_running);
                    // The process is dead, so the report of the job is lost.
                    drop(job.map(|job| running.worker.run_job(job, || false)));
                }
            }
            node.disk.plan(Plan::Nothing);
            running.api.end(None);
            // Handles keep the mailbox alive. Drop its pending requests, or their callers would
            // wait forever.
            let api = &running.api;
            running.driver.take_unanswered(&api.mailbox, || api.end_error()).drop_silently();
        }
        let loses_power = !matches!(power, PowerFailure::None);
        crash_disk(node, power);
        self.end_connections(position, !loses_power);
        if let Some(batch) = reached {
            self.on_durable(position, &batch);
        }
        self.add(TraceEvent::Crashed { node: position, power: loses_power });
        self.notify_ended(position);
    }

    fn notify_ended(&mut self, position: usize) {
        self.notify(position, |node, _| Some(MemberEvent::Ended { node }));
    }
}

fn crash_disk(node: &SimNode, power: PowerFailure) {
    match power {
        PowerFailure::None => node.disk.kill(),
        PowerFailure::LoseAll => node.disk.lose(),
        PowerFailure::LoseRandom(mut rng) => node.disk.crash(&mut rng),
    }
}

/// Returns the final state of a member that halts permanently with this error.
fn final_state(error: &Error) -> Option<MemberState> {
    let lost = error.is_data_lost().then_some(MemberState::DataLost);
    error.is_removed().then_some(MemberState::Removed).or(lost)
}

/// Returns whether an injected fault explains the error: an I/O error on a disk that was made to
/// fail, or a report of corruption on a disk that was damaged.
fn is_explained_by_fault(node: &SimNode, error: &Error) -> bool {
    (node.has_io_faults && error.is_io()) || (node.is_damaged && error.is_corrupt())
}

/// Returns whether an operation failed because the disk was full.
fn is_full(error: &Error) -> bool {
    error.io_error().is_some_and(|cause| cause.kind() == io::ErrorKind::StorageFull)
}
