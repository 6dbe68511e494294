//! Passes the messages that have arrived at a machine to its member, as a transport does.

use bytes::Bytes;

use super::context::Context;
use super::machines::Machines;
use crate::network::{named_cluster, named_ends};
use crate::trace::TraceEvent;
use quorate::NodeId;
use quorate::internals::{
    Contact, Envelope, Input, Instant, MemberInput, ReplicaInput, SearchInput, SearchMessage,
};

/// Puts messages into the mailboxes of members. A member that is down receives nothing.
pub struct DeliveryHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
}

impl DeliveryHandler<'_> {
    /// Delivers an envelope from a member. Returns whether the receiver is running.
    pub fn deliver_from_member(&mut self, from: usize, to: usize, envelope: Bytes) -> bool {
        if self.machines.running(to).is_none() {
            return false;
        }
        self.cx.record(TraceEvent::Arrived { from, to, envelope: envelope.clone() });
        let [sender, _] = named_ends(&envelope);
        self.deliver(sender, to, envelope);
        true
    }

    /// Delivers an envelope, even if the receiver does not know the sender.
    ///
    /// An envelope for another member or another cluster is dropped.
    pub fn deliver(&mut self, from: NodeId, to: usize, envelope: Bytes) {
        let Some(running) = self.machines.running(to) else { return };
        let own = running.driver.core.address();
        let size = envelope.len();
        let cluster = named_cluster(&envelope);
        if let Ok(envelope) = Envelope::open(own, from, envelope) {
            if cluster != own.cluster {
                let name = self.machines.name(to);
                self.cx.fail(format!("invariant 13: {name} accepts an envelope of {cluster}"));
                return;
            }
            running.backend.mailbox.push_envelope(envelope, size);
        }
        self.machines.schedule_iteration(self.cx, to);
    }

    /// Delivers a probe or an answer from a sender that the transport has authenticated.
    pub(super) fn deliver_search(&mut self, from: Contact, to: usize, message: Box<SearchMessage>) {
        self.deliver_hint(to, MemberInput::Search(SearchInput::Message(from, message)).into());
    }

    /// Tells the member at position `witness` that its connection to `member` has ended and cannot
    /// be reopened.
    pub(super) fn deliver_gone(&mut self, witness: usize, member: NodeId, ended_at: Instant) {
        self.deliver_hint(witness, Input::Replica(ReplicaInput::Gone { member, ended_at }));
    }

    fn deliver_hint(&mut self, to: usize, input: Input) {
        if let Some(running) = self.machines.running(to) {
            running.backend.mailbox.push_hint(input);
            self.machines.schedule_iteration(self.cx, to);
        }
    }
}
