//! The life cycle of a simulated member: it opens, runs its event loop, writes, halts or crashes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::disk::Plan;
use super::faults::Fault;
use super::node::{Node, ProcessState, Queues, Running};
use super::node_api::SimulatedNode;
use super::rare_paths::{RarePath, broken_snapshots};
use super::rng::SimRng;
use super::seen::MemberEvent;
use super::trace::Event;
use super::world::{Next, World};
use quorate::Error;
use quorate::internals::{Input, LogRoom, LogWrite, NotifyBudget, nanos};
use quorate::members::MemberState;

/// The range of the duration of a sync on a disk without faults.
const SYNC: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(300));

/// The number of records that one GC step examines. It is small, so that GC usually takes several
/// steps.
const SLICE_RECORDS: usize = 4;

/// The range of the time between two GC steps.
const SLICE: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(5));

/// The interval at which a full disk is checked for free space.
const ROOM_AGAIN: Duration = Duration::from_millis(50);

/// The range of the time until a person or a supervisor restarts a process that ended by itself.
const RESTART: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// A crash during a write occurs within this number of disk operations.
const CRASH_WITHIN: u64 = 12;

/// How many processes in a million crash while they open, if the faults include crashes.
const DIES_OPENING: u32 = 150_000;

/// A crash during the opening occurs within this number of disk operations.
const OPENS_WITHIN: u64 = 40;

/// What a process was doing when it was killed. The number is the count of disk operations that it
/// still completes.
#[derive(Clone, Copy, Debug)]
pub(super) enum During {
    Nothing,
    Batch(u64),
    Job(u64),
}

/// Whether the machine loses power when the process ends.
pub(super) enum Power {
    Stays,
    /// The machine loses power and all unsynced data.
    #[cfg_attr(not(test), expect(dead_code, reason = "only scripts use it, not random faults"))]
    Lost,
    /// The machine loses power and a random part of the unsynced data.
    Drawn(SimRng),
}

impl World {
    /// Starts the process of a member that is down.
    pub(super) fn open(&mut self, place: usize) {
        let incarnation = self.incarnation();
        let now = self.local_now(place);
        let dies = self.dies_opening();
        let max_changes = self.max_changes;
        let Some(node) = self.nodes.get_mut(place) else { return };
        if !matches!(node.state, ProcessState::Down) {
            return;
        }
        node.begin_life();
        let broken = broken_snapshots(&node.disk, &node.config);
        if let Some((within, power)) = dies {
            node.disk.plan(Plan::StopAt(within));
            // The process crashes, so the result does not matter.
            drop(quorate::internals::open(&node.config, now, max_changes, || Ok(incarnation)));
            return self.died_opening(place, power);
        }
        let opened =
            match quorate::internals::open(&node.config, now, max_changes, || Ok(incarnation)) {
                Ok(opened) => opened,
                Err(error) => return self.refused(place, &error),
            };
        let runtime = self.runtime.clone().expect("the builder sets the runtime first");
        let replica = &opened.driver.replica;
        let (cluster, limits) = (opened.address.cluster, opened.limits);
        let port = Arc::new(SimulatedNode::new(
            runtime,
            place,
            cluster,
            limits,
            opened.mailbox,
            replica,
            &self.wakeups,
        ));
        port.publish(&opened.driver.replica);
        if let Some(step) = self.pace.step {
            port.watches.set_read_step(step);
        }
        let status = opened.driver.replica.status();
        let mut now_broken = broken_snapshots(&node.disk, &node.config).into_iter();
        let older = now_broken.any(|it| !broken.contains(&it) && it > status.snapshot_index);
        let torn = opened.was_truncated;
        node.state = ProcessState::Up(Box::new(Running {
            port,
            driver: opened.driver,
            log: opened.log,
            worker: opened.worker,
            patience: opened.slow_disk_timeout,
            queues: Queues::default(),
            writing: None,
            since: 0,
            overdue: false,
            full: false,
            look_at: 0,
            working: false,
            _lock: opened.lock,
        }));
        for (reached, path) in [(torn, RarePath::TornTail), (older, RarePath::OlderSnapshot)] {
            if reached {
                self.rare_paths.hit(path);
            }
        }
        self.note_member(place);
        self.trace.know(place, opened.address);
        let (applied, last) = (status.applied.get(), status.last_index.get());
        self.add(Event::Opened { node: place, applied, last });
        self.show(place, |node, it| Some(MemberEvent::Opened { node, replica: it.replica()? }));
        self.turn_soon(place);
    }

    /// Decides at random whether the process crashes while it opens: after how many disk
    /// operations, and whether the machine loses power. This requires that the current faults
    /// include crashes.
    fn dies_opening(&mut self) -> Option<(u64, Power)> {
        let has = |fault| self.unruly && !self.keeps_processes && self.faults.has(fault);
        let (killed, off) = (has(Fault::Crash), has(Fault::PowerLoss));
        if !(killed || off) || !self.rng.chance(DIES_OPENING) {
            return None;
        }
        let off = off && (!killed || self.rng.chance(500_000));
        let power = if off { Power::Drawn(self.rng.fork()) } else { Power::Stays };
        Some((self.rng.below(OPENS_WITHIN), power))
    }

    fn died_opening(&mut self, place: usize, power: Power) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        node.disk.plan(Plan::Nothing);
        let off = !matches!(power, Power::Stays);
        end_machine(node, power);
        self.rare_paths.hit(RarePath::DiedOpening);
        self.add(Event::Crashed { node: place, power: off });
        self.open_later(place);
    }

    /// Handles a member that fails to open. This is a violation unless a fault explains it.
    fn refused(&mut self, place: usize, error: &Error) {
        let why = error.to_string();
        self.add(Event::Refused { node: place, why: why.clone() });
        let Some(node) = self.nodes.get_mut(place) else { return };
        if error.is_corrupt() && node.rotten {
            node.state = ProcessState::Refused;
            self.rare_paths.hit(RarePath::DamageRefused);
        } else if error.is_data_lost() {
            node.state = ProcessState::Retired(MemberState::DataLost);
            self.show_retired(place, error);
        } else if is_excused(node, error) {
            self.open_later(place);
        } else {
            let name = self.name(place);
            self.fail(format!("{name} refuses what is as it was written: {why}"));
        }
    }

    fn open_later(&mut self, place: usize) {
        if self.by_hand {
            return;
        }
        let after = self.rng.span(RESTART.0, RESTART.1);
        self.open_after(place, after);
    }

    pub(super) fn start_if_down(&mut self, place: usize) {
        if self.nodes.get(place).is_some_and(|node| matches!(node.state, ProcessState::Down)) {
            self.open_after(place, Duration::ZERO);
        }
    }

    pub(super) fn open_after(&mut self, place: usize, after: Duration) {
        let Some(life) = self.nodes.get(place).map(|node| node.life) else { return };
        self.plan(after, Next::Open { node: place, life });
    }

    // ---- the event loop

    pub(super) fn turn(&mut self, place: usize) {
        let now = self.local_now(place);
        let Some(node) = self.nodes.get_mut(place) else { return };
        let clock = node.clock;
        let Some(running) = node.running_mut() else { return };
        let Running { driver, port, queues, .. } = running;
        let port = Arc::clone(port);
        port.turns(now);
        let decided = driver.run_once(|| now, &port.mailbox, |output| queues.execute(output));
        let answers = match decided {
            Ok(answers) => answers,
            Err(error) => return self.halt(place, error),
        };
        port.publish(&driver.replica);
        let sends = std::mem::take(&mut queues.sends);
        let (applied, _) = driver.replica.machine().applied();
        let (term, applied) = (driver.replica.term().get(), applied.get());
        if self.note_member(place) {
            self.rare_paths.hit(RarePath::Rejoined);
        }
        self.add(Event::Turned { node: place, term, applied });
        // Before garbage collection, so that the checkers see every version of each key.
        self.show(place, |node, it| Some(MemberEvent::Turned { node, replica: it.replica()? }));
        let Some(running) = self.nodes.get_mut(place).and_then(Node::running_mut) else { return };
        running.driver.assist_gc();
        let has_unapplied = running.driver.replica.has_unapplied();
        let more = running.driver.collect_garbage(SLICE_RECORDS);
        let wake_at = clock.when(running.driver.wake_at());
        for (address, envelope) in sends {
            self.send(place, &address, envelope);
        }
        answers.send(&port.mailbox);
        let budget = NotifyBudget { records: self.pace.rings, watchers: self.pace.rings };
        if port.watches.advance(now, budget, true) || has_unapplied {
            self.turn_soon(place);
        }
        self.start_writing(place);
        self.start_working(place);
        self.show_host(place);
        let wake_at = if more { wake_at.min(self.next_slice()) } else { wake_at };
        self.wake_turn_at(place, wake_at.max(self.now + 1));
    }

    /// Returns the time of the next GC step.
    fn next_slice(&mut self) -> u64 {
        let rest = if self.by_hand { SLICE.1 } else { self.rng.span(SLICE.0, SLICE.1) };
        self.now.saturating_add(u64::try_from(rest.as_nanos()).unwrap_or(u64::MAX))
    }

    // ---- the log

    fn start_writing(&mut self, place: usize) {
        let pace = self.pace(SYNC.0, SYNC.1);
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        let (life, begins) = (node.life, now.max(node.stalled_until));
        let takes = pace.saturating_add(node.slow);
        let Some(running) = node.running_mut() else { return };
        let queues = &mut running.queues;
        let looks = running.full && running.look_at <= now;
        let idle = queues.writes.is_empty() && queues.release.is_none() && !looks;
        if running.writing.is_some() || idle {
            return;
        }
        running.writing = Some(std::mem::take(&mut queues.writes));
        running.since = now;
        let done = begins.saturating_add(nanos(takes));
        self.written_at(place, life, done);
    }

    /// Schedules the end of the current batch. If the batch takes too long, also schedules a report
    /// to the replica.
    fn written_at(&mut self, place: usize, life: u64, done: u64) {
        let late = self.nodes.get(place).and_then(Node::late_at).unwrap_or(done);
        if late < done {
            self.plan_at(late.max(self.now), Next::Overdue { node: place, life });
        }
        self.plan_at(done, Next::Written { node: place, life });
    }

    /// Reports to the replica that the disk takes too long for a batch.
    pub(super) fn overdue(&mut self, place: usize, life: u64) {
        if !self.is_life(place, life) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        // The batch that this event belongs to may be complete, and the disk may have another one.
        let is_late = node.late_at().is_some_and(|late| late <= now);
        let Some(running) = node.running_mut() else { return };
        if is_late && !running.overdue {
            running.overdue = true;
            running.port.mailbox.push_report(Input::DiskOverdue(true));
            self.rare_paths.overdue(place, true);
            self.turn_soon(place);
        }
    }

    /// Writes the current batch at its scheduled end, or later if the process is paused or the disk
    /// is stalled.
    pub(super) fn written(&mut self, place: usize, life: u64) {
        if !self.is_life(place, life) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        let again = node.held_until();
        if now < again {
            return self.written_at(place, life, again);
        }
        self.write(place);
    }

    /// Writes the current batch to the disk, and reports the result to the replica.
    pub(super) fn write(&mut self, place: usize) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        let (life, again) = (node.life, self.now.saturating_add(nanos(ROOM_AGAIN)));
        let Some(running) = node.running_mut() else { return };
        let Some(batch) = running.writing.take() else { return };
        match running.log.write(&batch) {
            Err(error) => return self.halt(place, error),
            Ok(LogRoom::None) => {
                running.writing = Some(batch);
                self.found(place, LogRoom::None);
                return self.written_at(place, life, again);
            }
            Ok(room) => self.found(place, room),
        }
        self.durable(place, &batch);
        let Some(running) = self.nodes.get_mut(place).and_then(|it| it.running_mut()) else {
            return;
        };
        if let Some(last) = batch.last() {
            running.port.mailbox.push_report(Input::Persisted(last.ticket));
        }
        if std::mem::take(&mut running.overdue) {
            running.port.mailbox.push_report(Input::DiskOverdue(false));
            self.rare_paths.overdue(place, false);
        }
        if running.queues.writes.is_empty() {
            let release = running.queues.release.take();
            match running.log.housekeep(release) {
                Err(error) => return self.halt(place, error),
                Ok(room) => self.found(place, room),
            }
        }
        if let Some(running) = self.nodes.get(place).and_then(Node::running) {
            self.rare_paths.log(place, running.log.stats());
        }
        self.start_writing(place);
        self.turn_soon(place);
    }

    /// Records whether the disk is full, and reports a change to the replica.
    fn found(&mut self, place: usize, room: LogRoom) {
        let (full, look_at) = (room != LogRoom::Enough, self.now.saturating_add(nanos(ROOM_AGAIN)));
        let Some(node) = self.nodes.get_mut(place) else { return };
        let Some(running) = node.running_mut() else { return };
        running.look_at = look_at;
        if std::mem::replace(&mut running.full, full) != full {
            running.port.mailbox.push_report(Input::DiskFull(full));
            self.rare_paths.full(place, full);
            self.turn_soon(place);
        }
    }

    fn durable(&mut self, place: usize, batch: &[LogWrite]) {
        if let Some(entry) = batch.iter().filter_map(|persist| persist.entries.last()).next_back() {
            self.add(Event::Synced { node: place, last: entry.index.get() });
        }
        self.show_durable(place, batch);
    }

    // ---- snapshots

    fn start_working(&mut self, place: usize) {
        let pace = self.pace(SYNC.0, SYNC.1 * 10);
        let Some(node) = self.nodes.get_mut(place) else { return };
        let (life, slow) = (node.life, node.slow);
        let Some(running) = node.running_mut() else { return };
        if running.working || running.queues.jobs.is_empty() {
            return;
        }
        running.working = true;
        self.plan(pace.saturating_add(slow), Next::Worked { node: place, life });
    }

    pub(super) fn worked(&mut self, place: usize, life: u64) {
        if !self.is_life(place, life) {
            return;
        }
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        let again = node.held_until();
        if now < again {
            return self.plan_at(again, Next::Worked { node: place, life });
        }
        self.work(place);
    }

    /// Runs the oldest snapshot job.
    pub(super) fn work(&mut self, place: usize) {
        let Some(running) = self.nodes.get_mut(place).and_then(|it| it.running_mut()) else {
            return;
        };
        running.working = false;
        let Some(job) = running.queues.jobs.pop_front() else { return };
        match running.worker.run_job(job, || false) {
            Ok(Some(report)) => {
                let taken = match &report {
                    Input::SnapshotTaken { file, .. } => Some(file.metadata.index.get()),
                    _ => None,
                };
                running.port.mailbox.push_report(report);
                if let Some(index) = taken {
                    self.add(Event::Snapshot { node: place, index });
                }
                self.turn_soon(place);
            }
            Ok(None) => {}
            Err(error) => return self.halt(place, error),
        }
        self.start_working(place);
    }

    // ---- the end

    /// Halts a member after an error, and schedules its restart.
    ///
    /// This is a violation unless a disk fault explains it. A member that was removed or has lost
    /// its data is not restarted, and the checkers verify the reason.
    fn halt(&mut self, place: usize, error: Error) {
        let text = match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
        self.add(Event::Halted { node: place, why: text.clone() });
        let retired = retirement(&error);
        if retired.is_some() {
            self.show_retired(place, &error);
        }
        let Some(node) = self.nodes.get_mut(place) else { return };
        let may_halt =
            retired.is_some() || self.is_distrusted && (error.is_halted() || error.is_corrupt());
        if !may_halt && (!is_excused(node, &error) || is_full(&error)) {
            let name = node.name.clone();
            return self.fail(format!("{name} halts, but no disk fault explains it: {text}"));
        }
        self.rare_paths.hit(match retired {
            Some(MemberState::Removed) => RarePath::RemovedHalts,
            Some(_) => RarePath::LostHalts,
            None => RarePath::Halt,
        });
        let next = retired.map_or(ProcessState::Down, ProcessState::Retired);
        let ProcessState::Up(mut running) = std::mem::replace(&mut node.state, next) else {
            return;
        };
        node.begin_life();
        running.port.end(Some(Arc::new(error)));
        let port = &running.port;
        running.driver.take_unanswered(&port.mailbox, || port.ending()).send(&port.mailbox);
        drop(running);
        self.ended(place);
        self.open_later(place);
    }

    /// Kills a process at a random disk operation. With `power`, the machine also loses power.
    pub(super) fn crash(&mut self, place: usize, power: bool) {
        let (batch, within) = (self.rng.chance(500_000), self.rng.below(CRASH_WITHIN));
        let during = if batch { During::Batch(within) } else { During::Job(within) };
        let power = if power { Power::Drawn(self.rng.fork()) } else { Power::Stays };
        self.stop(place, during, power);
    }

    pub(super) fn stop(&mut self, place: usize, during: During, power: Power) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        if !node.can_run() {
            return;
        }
        node.begin_life();
        let state = std::mem::replace(&mut node.state, ProcessState::Down);
        let mut reached = None;
        if let ProcessState::Up(mut running) = state {
            match during {
                During::Nothing => {}
                During::Batch(within) => {
                    node.disk.plan(Plan::StopAt(within));
                    let batch = running.writing.take();
                    let written = |room| room != LogRoom::None;
                    reached = batch.filter(|batch| running.log.write(batch).is_ok_and(written));
                }
                During::Job(within) => {
                    node.disk.plan(Plan::StopAt(within));
                    let job = running.queues.jobs.pop_front().filter(|_| running.working);
                    // The process is dead, so the report of the job is lost.
                    drop(job.map(|job| running.worker.run_job(job, || false)));
                }
            }
            node.disk.plan(Plan::Nothing);
            running.port.end(None);
            // Handles keep the mailbox alive. Without this, its pending requests would never end.
            let port = &running.port;
            running.driver.take_unanswered(&port.mailbox, || port.ending()).drop_silently();
        }
        let off = !matches!(power, Power::Stays);
        end_machine(node, power);
        if let Some(batch) = reached {
            self.durable(place, &batch);
        }
        self.add(Event::Crashed { node: place, power: off });
        self.ended(place);
    }

    fn ended(&mut self, place: usize) {
        self.show(place, |node, _| Some(MemberEvent::Ended { node }));
    }
}

fn end_machine(node: &Node, power: Power) {
    match power {
        Power::Stays => node.disk.kill(),
        Power::Lost => node.disk.lose(),
        Power::Drawn(mut rng) => node.disk.crash(&mut rng),
    }
}

/// Returns the final state of a member that halts permanently with this error.
fn retirement(error: &Error) -> Option<MemberState> {
    let lost = error.is_data_lost().then_some(MemberState::DataLost);
    error.is_removed().then_some(MemberState::Removed).or(lost)
}

/// Returns whether an injected fault explains the error: an I/O error on a disk that was made to
/// fail, or a report of corruption on a disk that was damaged.
fn is_excused(node: &Node, error: &Error) -> bool {
    (node.excused && error.is_io()) || (node.rotten && error.is_corrupt())
}

/// Returns whether an operation failed because the disk was full.
fn is_full(error: &Error) -> bool {
    error.io_error().is_some_and(|cause| cause.kind() == io::ErrorKind::StorageFull)
}
