//! Reads values from the history files of a member.

use std::mem::take;
use std::ops::Range;
use std::time::Duration;

use super::context::Context;
use super::events::ProcessEvent;
use super::fault_state::FaultState;
use super::machines::Machines;
use crate::coverage::RarePath;
use quorate::internals::{Input, Mvcc, Output, Position, ReplicaInput};

/// The duration of a read from a healthy disk.
const READ_LATENCY: Range<Duration> = Duration::from_micros(20)..Duration::from_micros(500);

/// Does the work of the threads with which a node reads values from disk.
pub(super) struct ValueHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) faults: &'a FaultState,
}

impl ValueHandler<'_> {
    /// Schedules the completion of each value read that the last event loop iteration requested.
    pub(super) fn start_reads(&mut self, position: usize) {
        let Some(running) = self.machines.running_mut(position) else { return };
        for _ in 0..take(&mut running.queues.new_value_reads) {
            let latency = self.draw_latency(position);
            self.machines.schedule(self.cx, position, latency, ProcessEvent::ValuesRead);
        }
    }

    /// Returns the duration of a read. While faults occur, a few reads take much longer than usual.
    fn draw_latency(&mut self, position: usize) -> Duration {
        let node = &self.machines[position];
        let mut longest = READ_LATENCY.end;
        if self.faults.is_enabled && self.faults.rates.kinds().next().is_some() {
            match self.cx.rng.below(300) {
                0 => longest = node.settings.election_timeout * 2,
                1..20 => longest = node.settings.election_timeout / 10,
                _ => {}
            }
        }
        self.cx.draw_latency(READ_LATENCY.start..longest).saturating_add(node.disk_delay)
    }

    /// Completes one pending value read. Picks it at random, or takes the oldest if a script
    /// controls the simulation.
    ///
    /// If the process is paused or the disk is stalled, the read completes later.
    pub(super) fn on_read_done(&mut self, position: usize) {
        let node = &mut self.machines[position];
        let blocked_until = node.blocked_until();
        if self.cx.now < blocked_until {
            self.machines.schedule_at(self.cx, position, blocked_until, ProcessEvent::ValuesRead);
            return;
        }
        let disk = node.disk.clone();
        let is_unreadable = self.cx.now < node.unreadable_until;
        let Some(running) = node.running_mut() else { return };
        let reads = &mut running.queues.value_reads;
        if reads.is_empty() {
            return;
        }

        let index = if self.cx.is_manual { 0 } else { self.cx.rng.position(reads.len()) };
        let read = reads.remove(index);
        let Output::ReadValues(read) = read else { unreachable!("the queue has only reads") };
        disk.set_unreadable(is_unreadable);
        let mut report = read.run();
        disk.set_unreadable(false);
        let error = match &mut report {
            Input::Replica(ReplicaInput::ValuesRead { read, result: Err(error) }) => {
                running.queues.unread_values.extend(read.missing());
                Some(error.to_string())
            }
            _ => None,
        };
        running.backend.mailbox.push_report(report);

        if let Some(error) = error {
            self.cx.coverage.hit(RarePath::ValuesUnread);
            if !node.may_fail_reads {
                self.cx.fail(format!("{} loses a value on an intact disk: {error}", node.name));
            }
        } else {
            self.cx.coverage.hit(RarePath::ValuesRead);
        }
        self.machines.schedule_iteration(self.cx, position);
    }

    /// Checks a member that has just failed a call as corrupt (`DUR-29`). A job loses an attempt to
    /// its value only together with such a call.
    pub(super) fn check_loss(&mut self, position: usize) {
        let node = &self.machines[position];
        let Some(running) = node.running() else { return };
        let listed = running.driver.core.machine().members();
        let others = self.machines.iter().filter(|other| listed.get(other.member).is_some());
        let stores: Vec<_> =
            others.filter_map(|other| Some((other, other.core()?.machine().mvcc()))).collect();
        let may_be_lost = |&(main, sub): &Position| {
            let has_record =
                |mvcc: &Mvcc| !mvcc.records_in(&((main, sub)..(main, sub + 1)), 1).is_empty();
            let is_freed =
                stores.iter().any(|(_, mvcc)| mvcc.revision() >= main && !has_record(mvcc));
            is_freed || stores.iter().all(|(other, mvcc)| other.is_corrupt || !has_record(mvcc))
        };
        if !running.queues.unread_values.iter().any(may_be_lost) {
            self.cx.fail(format!("{} reports a value as lost that an intact disk has", node.name));
        }
    }
}
