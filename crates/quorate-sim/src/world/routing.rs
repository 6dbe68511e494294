//! Sends envelopes, probes and answers from one machine to another, as a transport does.
//!
//! A sender knows only addresses. An envelope goes to the machine that has the address at the time
//! of sending, regardless of which member runs on that machine. A message to [`SEED_NAME`] goes to
//! all machines.

use std::time::Duration;

use super::checkers::Checkers;
use super::context::Context;
use super::events::SimEvent;
use super::fault_state::FaultState;
use super::machines::Machines;
#[cfg(feature = "selftest")]
use super::stranger::{self, STRANGER_NAME, Stranger};
use crate::network::{Delivery, HeldEnvelope, Network};
use crate::node::{OutgoingEnvelope, OutgoingSearch, SEED_NAME};
use crate::trace::TraceEvent;
use quorate::Lane;
use quorate::internals::{
    Contact, MemberInput, SearchInput, SearchMessage, is_about_members, nanos,
};

/// Lets the network decide what happens to a message, and schedules the message's arrival.
pub(super) struct SendHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) machines: &'a mut Machines,
    pub(super) network: &'a mut Network,
    pub(super) checkers: &'a mut Checkers,
    pub(super) faults: &'a mut FaultState,
    #[cfg(feature = "selftest")]
    pub(super) stranger: Option<&'a mut Stranger>,
}

impl SendHandler<'_> {
    /// Sends `outgoing` to the machine that has the envelope's destination address.
    pub(super) fn send(&mut self, from: usize, outgoing: OutgoingEnvelope) {
        let OutgoingEnvelope { address, lane, envelope } = outgoing;
        self.checkers.check_sent(self.cx, &self.machines[from], &envelope);
        #[cfg(feature = "selftest")]
        if *address == *STRANGER_NAME {
            stranger::check_disclosure(self.cx, &self.machines[from], envelope);
            return;
        }
        let Some(to) = self.machines.position_at(&address) else { return };
        #[cfg(feature = "selftest")]
        if let Some(stranger) = &mut self.stranger {
            stranger.attack(self.cx, self.machines, from, to, &envelope);
        }
        self.cx.coverage.on_envelope(from, to, &envelope);

        let size = envelope.len();
        let limit = self.machines[from].settings.max_message_bytes;
        if size > limit {
            self.cx.fail(format!("an envelope of {size} bytes (limit {limit})"));
            return;
        }

        // Like a real transport, the receiver rejects envelopes that are too large for it.
        let fits = size <= self.machines[to].settings.max_message_bytes;
        let delivery = match self.network.draw_delivery(from, to) {
            _ if !fits || !self.network.passes(from, to, size) => Delivery::Lost,
            Delivery::Held if !self.network.holds_hellos && is_about_members(&envelope) => {
                Delivery::Once(Duration::ZERO)
            }
            Delivery::Held => {
                self.cx.record(TraceEvent::Held { from, to, envelope: envelope.clone() });
                self.network.held.push(HeldEnvelope { from, to, envelope });
                return;
            }
            delivery => delivery,
        };
        let turn = self.network.turn(from, to, lane, self.cx.now);
        let delivery = if turn.is_some() { delivery } else { Delivery::Lost };
        let departure = match lane {
            Lane::Urgent => self.cx.now,
            Lane::Bulk => {
                *self.network.bulk_bytes.entry(to).or_default() += size as u64;
                self.network.departure(from, to, size, self.cx.now)
            }
        };
        let leaves_at = departure.max(turn.unwrap_or_default());
        let arrival = || SimEvent::Arrive { from, to, envelope: envelope.clone() };
        let arrives = self.transmit(leaves_at, delivery, arrival);
        self.cx.record(TraceEvent::Sent { from, to, envelope, arrives });
    }

    /// Sends a probe or an answer to every machine that its destination address resolves to.
    pub(super) fn send_search(&mut self, from: usize, outgoing: &OutgoingSearch) {
        let node = &self.machines[from];
        let Some(core) = node.core() else { return };
        let sender =
            Contact { name: node.settings.name.clone(), address: core.own_address().to_owned() };
        let message = match SearchMessage::open(&sender, &outgoing.message) {
            Ok(message) => Box::new(message),
            Err(error) => {
                self.cx.fail(format!("{} sends no valid message: {error}", sender.name));
                return;
            }
        };
        #[cfg(feature = "selftest")]
        if outgoing.address == STRANGER_NAME {
            stranger::check_search_disclosure(self.cx, node, &message);
            return;
        } else if let Some(stranger) = &mut self.stranger {
            stranger.answer_probe(self.cx, self.machines, from, &message);
        }

        for to in self.resolve(from, &outgoing.address) {
            let delivery = match self.network.draw_delivery(from, to) {
                Delivery::Held if !self.network.holds_hellos => Delivery::Once(Duration::ZERO),
                delivery => delivery,
            };
            let arrival = || SimEvent::ArriveSearch {
                from,
                to,
                sender: sender.clone(),
                message: message.clone(),
            };
            let arrives = self.transmit(self.cx.now, delivery, arrival);
            self.cx.record(TraceEvent::Searched { from, to, message: message.clone(), arrives });
        }
    }

    /// Returns the positions of the machines at an address.
    ///
    /// For the DNS name [`SEED_NAME`], also reports the number of machines to the sender.
    fn resolve(&self, from: usize, address: &str) -> Vec<usize> {
        if address != SEED_NAME {
            return self.machines.position_at(address).into_iter().collect();
        }
        let positions = self.machines.positions_in_use();
        if let Some(running) = self.machines.running(from) {
            let resolved =
                SearchInput::Resolved { address: address.to_owned(), nodes: positions.len() };
            running.backend.mailbox.push_hint(MemberInput::Search(resolved).into());
        }
        positions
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
            self.faults.record_arrival(at);
            self.cx.queue.push(at, arrival());
        }
        times[0]
    }
}
