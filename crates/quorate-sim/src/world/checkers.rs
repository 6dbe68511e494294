//! Passes events to the checkers, and fails the simulation if a checker finds a violation.

use bytes::Bytes;

use super::clients::Clients;
use super::context::Context;
use super::machines::Machines;
use crate::checker::{CheckOutcome, Checker, Clocks, MemberEvent, SentEnvelope};
use crate::node::SimNode;
use crate::trace::TraceEvent;
use quorate::internals::LogWrite;
use quorate::{Error, NodeId};

/// The number of event loop iterations between two checks of a driver and its mailbox.
const DRIVER_CHECK_INTERVAL: u32 = 16;

/// The checkers of a simulation.
#[derive(Default)]
pub struct Checkers {
    all: Vec<Box<dyn Checker>>,
    /// The number of event loop iterations of all members.
    iterations: u32,
    /// Whether a member has received a forged message, in which case members are allowed to halt.
    pub(super) is_byzantine: bool,
}

impl Checkers {
    pub(crate) fn add(&mut self, checker: Box<dyn Checker>) {
        self.all.push(checker);
    }

    #[cfg(feature = "selftest")]
    pub fn remove(&mut self, names: &[&str]) {
        self.all.retain(|checker| !names.contains(&checker.name()));
    }

    /// Removes all checkers, and allows members to halt.
    #[cfg(feature = "selftest")]
    pub fn allow_byzantine(&mut self) {
        self.is_byzantine = true;
        self.all.clear();
    }

    /// Marks the disk of a machine as corrupted on purpose, and notifies the checkers.
    pub(super) fn on_disk_corrupt(&mut self, node: &mut SimNode) {
        node.is_corrupt = true;
        node.may_fail_reads = true;
        for checker in &mut self.all {
            checker.on_disk_corrupt(node.id);
        }
    }

    /// Notifies the checkers that the disk of a machine was replaced on purpose.
    pub(super) fn on_disk_replaced(&mut self, node: &SimNode) {
        for checker in &mut self.all {
            checker.on_disk_replaced(node.id);
        }
    }

    pub(super) fn on_client_ended(&mut self, client: NodeId) {
        for checker in &mut self.all {
            checker.on_client_ended(client);
        }
    }

    /// Checks an envelope that a member sends.
    pub(super) fn check_sent(&mut self, cx: &mut Context, node: &SimNode, envelope: &Bytes) {
        let sent = SentEnvelope { sender: node, local_time: node.clock.at(cx.now), envelope };
        self.check(cx, node, |checker| checker.on_sent(&sent));
    }

    /// Checks the reason that a member gives when it halts because it was removed or has lost its
    /// data.
    pub(super) fn check_retired(&mut self, cx: &mut Context, node: &SimNode, error: &Error) {
        self.check(cx, node, |checker| checker.on_retired(node.id, error));
    }

    /// Checks that the release installed on `node` was right to stop because of an unsupported
    /// format.
    pub(super) fn check_unsupported_format(&mut self, cx: &mut Context, node: &SimNode) {
        self.check(cx, node, |checker| checker.on_unsupported_format(node.settings.formats));
    }

    /// Checks a member's driver and mailbox, but only once in `DRIVER_CHECK_INTERVAL` calls.
    ///
    /// Occasional checks are sufficient, because a leak makes the queues grow only slowly.
    pub(super) fn check_driver(&mut self, cx: &mut Context, node: &SimNode) {
        self.iterations = self.iterations.wrapping_add(1);
        if !self.iterations.is_multiple_of(DRIVER_CHECK_INTERVAL) {
            return;
        }
        let Some(running) = node.running() else { return };
        for checker in &mut self.all {
            let outcome = checker.check_driver(node.id, &running.driver, &running.backend.mailbox);
            if let Err(message) = outcome {
                cx.fail(format!("{}: {message}", node.name));
                return;
            }
        }
    }

    /// Runs `check` on each checker. A violation fails the simulation, and names the machine.
    fn check(
        &mut self,
        cx: &mut Context,
        node: &SimNode,
        check: impl Fn(&mut dyn Checker) -> CheckOutcome,
    ) {
        if !node.is_copy
            && let Some(message) = self.first_violation(check)
        {
            cx.fail(format!("{}: {message}", node.name));
        }
    }

    /// Runs `check` on each checker until one fails. Returns that checker's name and message.
    fn first_violation(
        &mut self,
        check: impl Fn(&mut dyn Checker) -> CheckOutcome,
    ) -> Option<String> {
        for checker in &mut self.all {
            if let Err(message) = check(&mut **checker) {
                return Some(format!("{}: {message}", checker.name()));
            }
        }
        None
    }
}

/// Passes each [`MemberEvent`] to the coverage counters and to the checkers, together with the
/// current clock readings.
pub struct CheckHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a Machines,
    pub(super) clients: &'a Clients,
    pub(super) checkers: &'a mut Checkers,
}

impl<'a> CheckHandler<'a> {
    pub(super) fn notify_opened(&mut self, position: usize) {
        let node = &self.machines[position];
        if let Some(core) = node.core() {
            self.notify(node, &MemberEvent::Opened { node: node.id, core });
        }
    }

    /// Notifies the checkers if the job that is about to run creates a member.
    pub(super) fn notify_creating(&mut self, position: usize) {
        let node = &self.machines[position];
        if let Some(plan) = node.running_plan() {
            self.notify(node, &MemberEvent::Creating { node: node.id, plan });
        }
    }

    pub(super) fn notify_created(&mut self, position: usize) {
        let node = &self.machines[position];
        if let Some(core) = node.core() {
            self.notify(node, &MemberEvent::Created { node: node.id, core });
        }
    }

    /// Adds a synced batch to the event log, and notifies the checkers.
    pub(super) fn notify_durable(&mut self, position: usize, batch: &[LogWrite]) {
        if let Some(entry) = batch.iter().rev().find_map(|write| write.entries.last()) {
            self.cx.record(TraceEvent::Synced { node: position, last: entry.index.get() });
        }
        let node = &self.machines[position];
        self.notify(node, &MemberEvent::Durable { node: node.id, batch });
    }

    pub(super) fn notify_iterated(&mut self, position: usize) {
        let node = &self.machines[position];
        if let Some(core) = node.core() {
            self.notify(node, &MemberEvent::Iterated { node: node.id, core });
        }
    }

    pub(super) fn notify_ended(&mut self, position: usize) {
        let node = &self.machines[position];
        self.notify(node, &MemberEvent::Ended { node: node.id });
    }

    /// Sends the most recently added checker an `Opened` event for each running member.
    #[cfg(feature = "selftest")]
    pub(crate) fn replay_opened(&mut self) {
        let clocks = self.clocks();
        let Some(checker) = self.checkers.all.last_mut() else { return };
        for node in self.machines.iter() {
            let Some(core) = node.core() else { continue };
            let event = MemberEvent::Opened { node: node.id, core };
            if let Err(message) = checker.on_event(&event, clocks) {
                self.cx.fail(format!("{}: {message}", self.machines.name(0)));
                return;
            }
        }
    }

    /// Runs the final checks on the remaining state.
    pub fn check_end(&mut self) {
        let members: Vec<_> = self.machines.running_members().collect();
        if let Some(message) = self.checkers.first_violation(|checker| checker.end(&members)) {
            self.cx.fail(message);
        }
    }

    fn notify(&mut self, node: &SimNode, event: &MemberEvent<'_>) {
        if node.is_copy {
            return;
        }
        self.cx.coverage.on_event(self.cx.now, event);
        let clocks = self.clocks();
        self.checkers.check(self.cx, node, |checker| checker.on_event(event, clocks));
    }

    fn clocks(&self) -> Clocks<'a> {
        Clocks { true_time: self.cx.now, nodes: self.machines, clients: self.clients.as_slice() }
    }
}
