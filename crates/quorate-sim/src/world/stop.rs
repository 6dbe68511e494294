//! Ends the process of a member: the member halts, is killed, or its machine loses power.

use std::io;
use std::mem::replace;
use std::sync::Arc;

use super::checkers::{CheckHandler, Checkers};
use super::clients::Clients;
use super::connections::{ConnectionHandler, Connections};
use super::context::Context;
use super::fault_state::FaultState;
use super::machines::Machines;
use crate::coverage::RarePath;
use crate::disk::{MemoryDisk, Plan};
use crate::faults::Fault;
use crate::network::Network;
use crate::node::{ProcessState, RunningProcess};
use crate::rng::SimRng;
use crate::trace::TraceEvent;
use quorate::internals::{Core, LogRoom, LogWrite};
use quorate::members::MemberState;
use quorate::{Error, ErrorKind};

/// The maximum number of disk operations that a write completes before a crash.
const MAX_OPS_BEFORE_CRASH: u64 = 12;

/// The chance, in parts per million, of a [`PlannedCrash`], if crashes are enabled.
const PLANNED_CRASH_RATE: u32 = 150_000;

/// The maximum number of disk operations before a crash while a member opens or is created.
const MAX_OPS_BEFORE_OPEN_CRASH: u64 = 40;

/// Ends the processes of members.
pub struct StopHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) clients: &'a Clients,
    pub(super) connections: &'a mut Connections,
    pub(super) network: &'a mut Network,
    pub(super) checkers: &'a mut Checkers,
    pub(super) faults: &'a mut FaultState,
}

impl StopHandler<'_> {
    /// Halts a member after an error, and schedules its restart.
    ///
    /// The halt is a violation unless a disk fault or an unsupported format explains it. A member
    /// that was removed or has lost its data is not restarted, and the checkers verify its reason.
    pub(crate) fn halt(&mut self, position: usize, error: Error) {
        let text = match std::error::Error::source(&error) {
            Some(cause) => format!("{error}: {cause}"),
            None => error.to_string(),
        };
        self.cx.record(TraceEvent::Halted { node: position, why: text.clone() });

        let node = &mut self.machines[position];
        let retired = final_state(&error);
        if retired.is_some() {
            self.checkers.check_retired(self.cx, node, &error);
        }
        let is_unsupported = error.is_unsupported_format();
        if is_unsupported {
            node.format_error = Some(format!("halts: {text}"));
            self.checkers.check_unsupported_format(self.cx, node);
        }

        let is_after_forgery =
            self.checkers.is_byzantine && (error.kind() == ErrorKind::Halted || error.is_corrupt());
        // A full disk must not halt a member. It may only halt a node that is still creating its
        // new directory.
        let is_member = node.core().is_some_and(|core| core.inspector().is_member());
        let is_disk_fault = node.is_explained_by_fault(&error) && !(is_full(&error) && is_member);
        if !(retired.is_some() || is_unsupported || is_after_forgery || is_disk_fault) {
            self.cx.fail(format!("{} halts, but no disk fault explains it: {text}", node.name));
            return;
        }
        self.cx.coverage.hit(match retired {
            Some(MemberState::Removed) => RarePath::RemovedHalts,
            Some(_) => RarePath::DataLossHalts,
            None if is_unsupported => RarePath::FormatHalts,
            None => RarePath::Halt,
        });

        let has_lost_data = |core: &Core| core.status().state == MemberState::DataLost;
        let next = match retired {
            Some(state) => ProcessState::Retired(state),
            // Do not restart a member that has lost its data and is not allowed to heal, because it
            // would halt again each time.
            None if node.core().is_some_and(has_lost_data) => ProcessState::Refused,
            None => ProcessState::Down,
        };
        let ProcessState::Up(mut running) = replace(&mut node.state, next) else { return };
        node.next_generation();
        let RunningProcess { backend, driver, .. } = &mut *running;
        backend.end(Some(Arc::new(error)));
        driver.take_unanswered(&backend.mailbox, || backend.end_error()).send(&backend.mailbox);
        drop(running);

        self.checks().notify_ended(position);
        self.machines.open_later(self.cx, position);
    }

    /// Kills a process at a random disk operation. With `loses_power`, its machine loses power too.
    pub(crate) fn crash(&mut self, position: usize, loses_power: bool) {
        let rng = &mut self.cx.rng;
        let is_creating = self.machines[position].running_plan().is_some();
        let max_ops = if is_creating { MAX_OPS_BEFORE_OPEN_CRASH } else { MAX_OPS_BEFORE_CRASH };
        let prefers_batch = rng.chance(500_000);
        let disk_ops = rng.below(max_ops);
        let interrupted = if prefers_batch && !is_creating {
            InterruptedIo::Batch(disk_ops)
        } else {
            InterruptedIo::Job(disk_ops)
        };
        let power = PowerFailure::draw(loses_power, rng);
        self.stop(position, interrupted, power);
    }

    /// Kills a process in the middle of the given I/O. The process stays down.
    pub fn stop(&mut self, position: usize, interrupted: InterruptedIo, power: PowerFailure) {
        if matches!(interrupted, InterruptedIo::Job(_)) {
            self.machines[position].prepare_for_job();
            self.checks().notify_creating(position);
        }
        let node = &mut self.machines[position];
        if !node.can_run() {
            return;
        }

        node.next_generation();
        let mut synced = None;
        if let ProcessState::Up(mut running) = replace(&mut node.state, ProcessState::Down) {
            synced = interrupted.run(&node.disk, &mut running);
            running.kill();
        }
        let loses_power = power.loses_power();
        power.apply_to(&node.disk);

        let Self { cx, connections, network, faults, .. } = self;
        ConnectionHandler { cx, connections, network, faults }.close_all(position, !loses_power);
        if let Some(batch) = synced {
            self.checks().notify_durable(position, &batch);
        }
        self.cx.record(TraceEvent::Crashed { node: position, power: loses_power });
        self.checks().notify_ended(position);
    }

    /// Kills the process of a machine, and takes the machine out of use. The disk is kept.
    pub(crate) fn switch_off(&mut self, position: usize) {
        self.stop(position, InterruptedIo::Nothing, PowerFailure::None);
        self.machines[position].state = ProcessState::Retired(MemberState::Removed);
    }

    /// Kills the process of a machine, and replaces the machine's disk. The process stays down.
    pub(crate) fn replace_disk(&mut self, position: usize, disk: MemoryDisk) {
        if self.machines.running(position).is_some() {
            self.stop(position, InterruptedIo::Nothing, PowerFailure::None);
        }
        let node = &mut self.machines[position];
        node.next_generation();
        node.disk = disk;
        node.state = ProcessState::Down;
        node.is_corrupt = false;
        // Set the same configuration again, so that it refers to the new disk.
        node.set_config(node.config.clone());
        self.checkers.on_disk_replaced(node);
        let member = node.member;
        self.machines.lost.insert(member);
    }

    /// Installs a release on a machine, and restarts the machine's process if it is running.
    #[cfg(feature = "selftest")]
    pub fn install(&mut self, position: usize, release: quorate::FormatRange, max_format: u8) {
        let node = &mut self.machines[position];
        let config = quorate::internals::with_formats(node.config.clone(), release);
        node.set_config(config.max_format(max_format));
        node.format_error = None;
        self.cx.note(format!("{} gets the release with {release}, up to {max_format}", node.name));
        if node.running().is_some() {
            self.crash(position, false);
            self.machines.start_if_down(self.cx, position);
        }
    }

    fn checks(&mut self) -> CheckHandler<'_> {
        let Self { cx, machines, clients, checkers, .. } = self;
        CheckHandler { cx, machines, clients, checkers }
    }
}

/// The disk I/O that the end of a process interrupts.
///
/// The field of a variant is the number of disk operations that complete before the process ends.
#[derive(Clone, Copy, Debug)]
pub enum InterruptedIo {
    Nothing,
    /// The current batch of log writes.
    Batch(u64),
    /// The current snapshot job.
    Job(u64),
}

impl InterruptedIo {
    /// Runs the I/O until the disk stops. Returns the batch of log writes if it was synced in time.
    fn run(self, disk: &MemoryDisk, running: &mut RunningProcess) -> Option<Vec<LogWrite>> {
        let mut synced = None;
        match self {
            Self::Nothing => {}
            Self::Batch(disk_ops) => {
                disk.plan(Plan::StopAt(disk_ops));
                if let Some(batch) = running.writing.take() {
                    let result = running.log.write(&batch);
                    synced = result.is_ok_and(|room| room != LogRoom::None).then_some(batch);
                }
            }
            Self::Job(disk_ops) => {
                disk.plan(Plan::StopAt(disk_ops));
                let job = running.queues.jobs.pop_front();
                if running.is_job_running
                    && let Some(job) = job
                {
                    // Discard the job's report, because the dead process cannot receive it.
                    let _ = running.worker.run_job(job, || false);
                }
            }
        }
        disk.plan(Plan::Nothing);
        synced
    }
}

/// Whether the machine loses power when the process ends.
pub enum PowerFailure {
    None,
    /// The machine loses power and all unsynced data.
    #[cfg(feature = "selftest")]
    LoseAll,
    /// The machine loses power and a random part of the unsynced data.
    LoseRandom(SimRng),
}

impl PowerFailure {
    fn draw(loses_power: bool, rng: &mut SimRng) -> Self {
        if loses_power { Self::LoseRandom(rng.fork()) } else { Self::None }
    }

    pub(super) fn loses_power(&self) -> bool {
        !matches!(self, Self::None)
    }

    /// Puts `disk` into the state that the next process finds after the crash or power failure.
    pub(super) fn apply_to(self, disk: &MemoryDisk) {
        match self {
            Self::None => disk.kill(),
            #[cfg(feature = "selftest")]
            Self::LoseAll => disk.lose(),
            Self::LoseRandom(mut rng) => disk.crash(&mut rng),
        }
    }
}

/// A crash that is planned to interrupt a snapshot job or the opening of a member.
///
/// These operations are so short that the regular random crashes would hardly ever interrupt them.
pub(super) struct PlannedCrash {
    /// The number of disk operations that complete before the crash.
    pub(super) disk_ops: u64,
    pub(super) power: PowerFailure,
}

impl PlannedCrash {
    /// Decides at random whether the process crashes. It never does if crashes are disabled.
    pub(super) fn draw(faults: &FaultState, rng: &mut SimRng) -> Option<Self> {
        let may_be_killed = faults.may_crash(Fault::Crash);
        let may_lose_power = faults.may_crash(Fault::PowerLoss);
        if !(may_be_killed || may_lose_power) || !rng.chance(PLANNED_CRASH_RATE) {
            return None;
        }
        let loses_power = may_lose_power && (!may_be_killed || rng.chance(500_000));
        let power = PowerFailure::draw(loses_power, rng);
        Some(Self { disk_ops: rng.below(MAX_OPS_BEFORE_OPEN_CRASH), power })
    }
}

/// Returns the final state of a member that halts permanently with this error.
fn final_state(error: &Error) -> Option<MemberState> {
    if error.is_removed() {
        Some(MemberState::Removed)
    } else if error.is_data_lost() {
        Some(MemberState::DataLost)
    } else {
        None
    }
}

/// Returns whether an operation failed because the disk was full.
fn is_full(error: &Error) -> bool {
    error.io_error().is_some_and(|cause| cause.kind() == io::ErrorKind::StorageFull)
}
