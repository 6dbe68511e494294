//! The interface between the simulation and its checkers.

use bytes::Bytes;

use crate::client::SimClient;
use crate::node::SimNode;
use quorate::internals::{Core, Driver, Instant, LogWrite, Mailbox, MemberPlan};
use quorate::members::MemberState;
use quorate::{Error, FormatRange, NodeId};

/// The result of a check. An error describes the violated guarantee.
pub(crate) type CheckOutcome = Result<(), String>;

/// An event of a member. The checkers receive the events in the order in which they happened.
///
/// `node` identifies a machine. The member id and the cluster of a machine can change.
pub(crate) enum MemberEvent<'a> {
    /// The member opened. Its core has the state that was on the disk.
    Opened { node: NodeId, core: &'a Core },
    /// The node begins to replace its files with those of a new member. It may never finish.
    Creating { node: NodeId, plan: &'a MemberPlan },
    /// The node now runs as the new member from the `Creating` event. An `Iterated` event with the
    /// same state follows.
    Created { node: NodeId, core: &'a Core },
    /// These log writes are synced to the disk. The core has not been notified yet.
    Durable { node: NodeId, batch: &'a [LogWrite] },
    /// The core has processed inputs. No other member or caller has received the output yet.
    Iterated { node: NodeId, core: &'a Core },
    /// The member stopped: it was killed, lost power, halted or was closed.
    Ended { node: NodeId },
}

impl<'a> MemberEvent<'a> {
    /// Returns the machine and its core, if the event contains a core.
    pub(crate) fn core(&self) -> Option<(NodeId, &'a Core)> {
        match *self {
            Self::Opened { node, core }
            | Self::Created { node, core }
            | Self::Iterated { node, core } => Some((node, core)),
            Self::Creating { .. } | Self::Durable { .. } | Self::Ended { .. } => None,
        }
    }
}

/// An envelope that a member passes to its transport.
pub(crate) struct SentEnvelope<'a> {
    pub(super) sender: &'a SimNode,
    /// The reading of the sender's clock.
    pub(super) local_time: Instant,
    pub(super) envelope: &'a Bytes,
}

/// The clocks of all members and clients at the time of an event.
#[derive(Clone, Copy)]
#[cfg_attr(not(feature = "selftest"), expect(dead_code, reason = "only leases need the time"))]
pub(crate) struct Clocks<'a> {
    /// The simulated time in nanoseconds, on which all clocks are based.
    pub(super) true_time: u64,
    pub(super) nodes: &'a [SimNode],
    pub(super) clients: &'a [SimClient],
}

impl Clocks<'_> {
    #[cfg(feature = "selftest")]
    pub(crate) fn true_time(&self) -> Instant {
        Instant::from_nanos(self.true_time)
    }

    /// Returns the addresses at which a machine receives envelopes.
    pub(crate) fn addresses(&self, node: NodeId) -> &[String] {
        let machine = self.nodes.iter().find(|machine| machine.id == node);
        machine.map_or(&[], |machine| &machine.addresses)
    }

    /// Returns the reading of each member's and each client's own clock.
    #[cfg(feature = "selftest")]
    pub(crate) fn all(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        let clients = self.clients.iter().map(|client| (client.id, client.clock));
        let all = self.nodes.iter().map(|node| (node.id, node.clock)).chain(clients);
        all.map(|(id, clock)| (id, clock.at(self.true_time)))
    }
}

/// A checker that observes members. It checks a guarantee, not how the library implements it.
pub(crate) trait Checker: Send {
    /// Returns the short name of the checker, which appears in failure messages.
    fn name(&self) -> &'static str;

    /// Checks an event. An error names the violated guarantee and describes what happened.
    fn on_event(&mut self, event: &MemberEvent<'_>, clocks: Clocks<'_>) -> CheckOutcome;

    /// Notes that the disk of this member was corrupted deliberately, so its data may be lost.
    fn on_disk_corrupt(&mut self, _node: NodeId) {}

    /// Notes that the disk of this member was deliberately replaced by an empty one or an old copy.
    fn on_disk_replaced(&mut self, _node: NodeId) {}

    /// Notes that a client has crashed or disconnected.
    fn on_client_ended(&mut self, _client: NodeId) {}

    /// Checks the reason that a member gives in `error` when it halts because it was removed or has
    /// lost its data.
    fn on_retired(&mut self, _node: NodeId, _error: &Error) -> CheckOutcome {
        Ok(())
    }

    /// Checks an envelope that a member sends.
    fn on_sent(&mut self, _sent: &SentEnvelope<'_>) -> CheckOutcome {
        Ok(())
    }

    /// Checks that a release which supports the formats in `release` was right to refuse its
    /// directory, or to halt, because of an unsupported format.
    fn on_unsupported_format(&mut self, _release: FormatRange) -> CheckOutcome {
        Ok(())
    }

    /// Checks the driver and the mailbox of a member. Only some iterations call this method.
    fn check_driver(
        &mut self,
        _node: NodeId,
        _driver: &Driver,
        _mailbox: &Mailbox,
    ) -> CheckOutcome {
        Ok(())
    }

    /// Checks the final state, after all faults have ended and all events were processed.
    ///
    /// `members` contains the members that are up, in order.
    fn end(&mut self, _members: &[(NodeId, &Core)]) -> CheckOutcome {
        Ok(())
    }
}

/// Returns whether a member takes part in the cluster.
pub(super) fn is_active(core: &Core) -> bool {
    core.status().state == MemberState::Active
}

/// Returns whether a node has the state of a cluster that accepts requests.
pub(super) fn is_open(core: &Core) -> bool {
    core.machine().members().is_open()
}

/// Returns whether a node is a standby, a permanent learner, or a voter that replaces no member.
pub(super) fn has_final_role(core: &Core) -> bool {
    let members = core.machine().members();
    members.get(core.address().node).is_some_and(|own| members.has_final_role(own))
        && core.inspector().is_member()
}
