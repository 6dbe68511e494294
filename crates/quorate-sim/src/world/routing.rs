//! Carries envelopes between machines, as a transport does.
//!
//! A sender knows only addresses. An envelope goes to the machine that has the address at the time
//! of sending, regardless of which member runs on that machine.

use bytes::Bytes;

use super::stranger::STRANGER_NAME;
use super::{SimEvent, World};
use crate::network::{Delivery, HeldEnvelope, named_ends};
use crate::node::SimNode;
use crate::trace::TraceEvent;
use quorate::NodeId;
use quorate::internals::{Envelope, Settings, decode_if_rare, is_about_members, nanos};

impl World {
    pub(crate) fn send(&mut self, from: usize, address: &str, envelope: Bytes) {
        if address == STRANGER_NAME {
            return self.check_disclosure(from, envelope);
        }
        let Some(to) = self.machine_at(address) else { return };
        self.attack(from, to, &envelope);
        if let Some(body) = decode_if_rare(&envelope) {
            self.coverage.on_message(from, to, &body);
        }
        let limit = |position: usize| {
            self.nodes.get(position).map_or(0, |it| Settings::new(&it.config).max_message_bytes)
        };
        let size = envelope.len();
        if size > limit(from) {
            return self.fail(format!("an envelope of {size} bytes (limit {})", limit(from)));
        }
        // Like a real transport, the receiver rejects envelopes that are too large for it.
        let fits = size <= limit(to);
        let (first, second) = match self.network.draw_delivery(from, to) {
            _ if !fits => (None, None),
            Delivery::Lost => (None, None),
            Delivery::Once(delay) => (Some(delay), None),
            Delivery::Twice(first, second) => (Some(first), Some(second)),
            Delivery::Held if !self.holds_hellos && is_about_members(&envelope) => {
                (Some(std::time::Duration::ZERO), None)
            }
            Delivery::Held => {
                self.add(TraceEvent::Held { from, to, envelope: envelope.clone() });
                return self.held.push(HeldEnvelope { from, to, envelope });
            }
        };
        let arrives = first.map(|delay| self.now.saturating_add(nanos(delay)));
        if let Some(delay) = first.max(second).filter(|_| self.faults_enabled) {
            self.delayed_until = self.delayed_until.max(self.now.saturating_add(nanos(delay)));
        }
        self.add(TraceEvent::Sent { from, to, envelope: envelope.clone(), arrives });
        if let Some(delay) = second {
            self.schedule(delay, SimEvent::Arrive { from, to, envelope: envelope.clone() });
        }
        if let Some(delay) = first {
            self.schedule(delay, SimEvent::Arrive { from, to, envelope });
        }
    }

    /// Returns the machine with this address. If several machines have the address, prefers a
    /// running machine.
    fn machine_at(&self, address: &str) -> Option<usize> {
        let has_address = |node: &SimNode| node.addresses.iter().any(|own| own == address);
        let machines = self.nodes.iter().enumerate().filter(|(_, node)| has_address(node));
        machines.min_by_key(|(_, node)| node.running().is_none()).map(|(position, _)| position)
    }

    /// Delivers an envelope of a member. Returns whether the receiver is running.
    pub(crate) fn deliver_from_member(&mut self, from: usize, to: usize, envelope: Bytes) -> bool {
        if self.nodes.get(to).and_then(SimNode::running).is_none() {
            return false;
        }
        self.add(TraceEvent::Arrived { from, to, envelope: envelope.clone() });
        let [sender, _] = named_ends(&envelope);
        self.deliver(sender, to, envelope);
        true
    }

    /// Delivers an envelope like a transport, even if the receiver does not know the sender.
    ///
    /// An envelope for another member or another cluster is dropped.
    pub(crate) fn deliver(&mut self, from: NodeId, to: usize, envelope: Bytes) {
        let Some(running) = self.nodes.get(to).and_then(SimNode::running) else { return };
        let size = envelope.len();
        if let Ok(envelope) = Envelope::open(running.driver.replica.address(), from, envelope) {
            running.api.mailbox.push_envelope(envelope, size);
        }
        self.schedule_iteration(to);
    }
}
