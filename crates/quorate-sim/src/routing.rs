//! Carries envelopes between machines, as a transport does.
//!
//! A sender knows only addresses. An envelope goes to the machine that has the address when it is
//! sent, whichever member runs there.

use bytes::Bytes;

use super::network::{Fate, HeldEnvelope, named_ends};
use super::node::Node;
use super::stranger::STRANGER_NAME;
use super::trace::Event;
use super::world::{Next, World};
use quorate::NodeId;
use quorate::internals::{Envelope, Settings, decode_if_rare, is_about_members, nanos};

impl World {
    pub(super) fn send(&mut self, from: usize, address: &str, envelope: Bytes) {
        if address == STRANGER_NAME {
            return self.check_disclosure(from, envelope);
        }
        let Some(to) = self.machine_at(address) else { return };
        self.attack(from, to, &envelope);
        if let Some(body) = decode_if_rare(&envelope) {
            self.rare_paths.said(from, to, &body);
        }
        let limit = |place: usize| {
            self.nodes.get(place).map_or(0, |it| Settings::new(&it.config).max_message_bytes)
        };
        let size = envelope.len();
        if size > limit(from) {
            return self.fail(format!("an envelope of {size} bytes (limit {})", limit(from)));
        }
        // Like a real transport, the receiver rejects envelopes that are too large for it.
        let fits = size <= limit(to);
        let (first, second) = match self.network.fate(from, to) {
            _ if !fits => (None, None),
            Fate::Lost => (None, None),
            Fate::Once(delay) => (Some(delay), None),
            Fate::Twice(first, second) => (Some(first), Some(second)),
            Fate::Held if !self.holds_hellos && is_about_members(&envelope) => {
                (Some(std::time::Duration::ZERO), None)
            }
            Fate::Held => {
                self.add(Event::Held { from, to, envelope: envelope.clone() });
                return self.held.push(HeldEnvelope { from, to, envelope });
            }
        };
        let arrives = first.map(|delay| self.now.saturating_add(nanos(delay)));
        if let Some(delay) = first.max(second).filter(|_| self.unruly) {
            self.delayed_until = self.delayed_until.max(self.now.saturating_add(nanos(delay)));
        }
        self.add(Event::Sent { from, to, envelope: envelope.clone(), arrives });
        if let Some(delay) = second {
            self.plan(delay, Next::Arrive { from, to, envelope: envelope.clone() });
        }
        if let Some(delay) = first {
            self.plan(delay, Next::Arrive { from, to, envelope });
        }
    }

    /// Returns the machine with this address. If there are several, a running one comes first.
    fn machine_at(&self, address: &str) -> Option<usize> {
        let has_address = |node: &Node| node.addresses.iter().any(|own| own == address);
        let machines = self.nodes.iter().enumerate().filter(|(_, node)| has_address(node));
        machines.min_by_key(|(_, node)| node.running().is_none()).map(|(place, _)| place)
    }

    /// Delivers an envelope of a member. Returns whether the receiver is running.
    pub(super) fn arrive(&mut self, from: usize, to: usize, envelope: Bytes) -> bool {
        if self.nodes.get(to).and_then(Node::running).is_none() {
            return false;
        }
        self.add(Event::Arrived { from, to, envelope: envelope.clone() });
        let [sender, _] = named_ends(&envelope);
        self.deliver(sender, to, envelope);
        true
    }

    /// Delivers an envelope like a transport, even if the receiver does not know the sender.
    ///
    /// An envelope for another member or another cluster is dropped.
    pub(super) fn deliver(&mut self, from: NodeId, to: usize, envelope: Bytes) {
        let Some(running) = self.nodes.get(to).and_then(Node::running) else { return };
        let size = envelope.len();
        if let Ok(envelope) = Envelope::open(running.driver.replica.address(), from, envelope) {
            running.port.mailbox.push_envelope(envelope, size);
        }
        self.turn_soon(to);
    }
}
