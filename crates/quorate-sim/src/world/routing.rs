//! Carries envelopes, probes and answers between machines, as a transport does.
//!
//! A sender knows only addresses. An envelope goes to the machine that has the address at the time
//! of sending, regardless of which member runs on that machine. A message to [`SEED_NAME`] goes to
//! all machines.

use std::time::Duration;

use bytes::Bytes;

use super::stranger::STRANGER_NAME;
use super::{SimEvent, World};
use crate::network::{Delivery, HeldEnvelope, named_cluster, named_ends};
use crate::node::{SEED_NAME, SimNode};
use crate::trace::TraceEvent;
use quorate::internals::{
    Contact, Envelope, Input, MemberInput, SearchInput, SearchMessage, decode_if_rare,
    is_about_members, nanos,
};
use quorate::{Lane, NodeId};

/// When a transport tries to connect again, in milliseconds after the end of a connection.
const CONNECTION_ATTEMPTS: [u64; 3] = [10, 30, 70];

impl World {
    pub(crate) fn send(&mut self, from: usize, address: &str, lane: Lane, envelope: Bytes) {
        self.notify_sent(from, &envelope);
        if address == STRANGER_NAME {
            return self.check_disclosure(from, envelope);
        }
        let Some(to) = self.machine_at(address) else { return };
        self.attack(from, to, &envelope);
        if let Some(body) = decode_if_rare(&envelope) {
            self.coverage.on_message(from, to, &body);
        }
        let limit = |position: usize| {
            self.nodes.get(position).map_or(0, |it| it.settings.max_message_bytes)
        };
        let size = envelope.len();
        if size > limit(from) {
            return self.fail(format!("an envelope of {size} bytes (limit {})", limit(from)));
        }
        // Like a real transport, the receiver rejects envelopes that are too large for it.
        let fits = size <= limit(to);
        let delivery = match self.network.draw_delivery(from, to) {
            _ if !fits => Delivery::Lost,
            Delivery::Held if !self.holds_hellos && is_about_members(&envelope) => {
                Delivery::Once(Duration::ZERO)
            }
            Delivery::Held => {
                self.add(TraceEvent::Held { from, to, envelope: envelope.clone() });
                return self.held.push(HeldEnvelope { from, to, envelope });
            }
            delivery => delivery,
        };
        let leaves_at = match lane {
            Lane::Urgent => self.now,
            Lane::Bulk => self.network.departure((from, to), size, self.now),
        };
        let arrives = self.transmit(leaves_at, delivery, || SimEvent::Arrive {
            from,
            to,
            envelope: envelope.clone(),
        });
        self.add(TraceEvent::Sent { from, to, envelope, arrives });
    }

    /// Sends a probe or an answer to every machine at an address.
    pub(crate) fn send_to(&mut self, from: usize, address: &str, message: &Bytes) {
        let Some(node) = self.nodes.get(from) else { return };
        let Some(own_address) = node.core().map(|it| it.own_address().to_owned()) else {
            return;
        };
        let sender = Contact { name: node.settings.name.clone(), address: own_address };
        let message = match SearchMessage::open(&sender, message) {
            Ok(message) => Box::new(message),
            Err(error) => {
                return self.fail(format!("{} sends no valid message: {error}", sender.name));
            }
        };
        if address == STRANGER_NAME {
            return self.check_search_disclosure(from, &message);
        }
        self.attack_search(from, &message);
        for to in self.resolve(from, address) {
            let delivery = match self.network.draw_delivery(from, to) {
                Delivery::Held if !self.holds_hellos => Delivery::Once(Duration::ZERO),
                delivery => delivery,
            };
            let arrives = self.transmit(self.now, delivery, || {
                let sender = sender.clone();
                let message = message.clone();
                SimEvent::ArriveSearch { from, to, sender, message }
            });
            self.add(TraceEvent::Searched { from, to, message: message.clone(), arrives });
        }
    }

    /// Returns the machines at an address.
    ///
    /// For the DNS name [`SEED_NAME`], also reports the number of machines to the sender.
    fn resolve(&self, from: usize, address: &str) -> Vec<usize> {
        if address != SEED_NAME {
            return self.machine_at(address).into_iter().collect();
        }
        let is_listed = |position: &usize| self.nodes[*position].is_behind_seed(address);
        let machines: Vec<_> = (0..self.nodes.len()).filter(is_listed).collect();
        let address = address.to_owned();
        let nodes = machines.len();
        if let Some(running) = self.nodes[from].running() {
            let resolved = MemberInput::Search(SearchInput::Resolved { address, nodes });
            running.api.mailbox.push_hint(resolved.into());
        }
        machines
    }

    /// Schedules the arrival of each copy of a message. Returns the first copy's arrival time.
    fn transmit(
        &mut self,
        leaves_at: u64,
        delivery: Delivery,
        arrival: impl Fn() -> SimEvent,
    ) -> Option<u64> {
        let times = delivery.delays().map(|delay| Some(leaves_at.saturating_add(nanos(delay?))));
        for at in times.into_iter().flatten() {
            if self.faults_enabled {
                self.delayed_until = self.delayed_until.max(at);
            }
            self.schedule_at(at, arrival());
        }
        times[0]
    }

    /// Delivers a probe or an answer from a sender that the transport has authenticated.
    pub(crate) fn deliver_search(&mut self, from: Contact, to: usize, message: Box<SearchMessage>) {
        self.deliver_hint(to, MemberInput::Search(SearchInput::Message(from, message)).into());
    }

    /// Passes a report of the transport to a member, if it is running.
    pub(super) fn deliver_hint(&mut self, to: usize, input: Input) {
        if let Some(running) = self.nodes.get(to).and_then(SimNode::running) {
            running.api.mailbox.push_hint(input);
            self.schedule_iteration(to);
        }
    }

    /// Ends the connection of `witness` to a member now, and refuses its next attempts.
    ///
    /// The reports of the transport arrive after the additional `delay`.
    pub(crate) fn report_gone(&mut self, position: usize, witness: usize, delay: Duration) {
        let member = self.nodes[position].member;
        let node = &self.nodes[witness];
        let is_cut =
            self.network.is_cut(position, witness) || self.network.is_cut(witness, position);
        if position == witness || is_cut || node.running().is_none() {
            return;
        }
        let generation = node.generation;
        let ended_at = node.clock.at(self.now);
        for attempt in CONNECTION_ATTEMPTS {
            let event = SimEvent::Gone { witness, generation, member, ended_at };
            self.schedule(delay + Duration::from_millis(attempt), event);
        }
    }

    /// Returns the machine with this address. If several machines have the address, prefers a
    /// running machine.
    fn machine_at(&self, address: &str) -> Option<usize> {
        let machines = self.nodes.iter().enumerate().filter(|(_, node)| node.has_address(address));
        machines.min_by_key(|(_, node)| node.running().is_none()).map(|(position, _)| position)
    }

    /// Delivers an envelope from a member. Returns whether the receiver is running.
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
        let own = running.driver.core.address();
        let size = envelope.len();
        let cluster = named_cluster(&envelope);
        if let Ok(envelope) = Envelope::open(own, from, envelope) {
            if cluster != own.cluster {
                let name = self.name(to);
                return self.fail(format!("invariant 13: {name} accepts an envelope of {cluster}"));
            }
            running.api.mailbox.push_envelope(envelope, size);
        }
        self.schedule_iteration(to);
    }
}
