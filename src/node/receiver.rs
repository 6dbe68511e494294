//! Handles the messages and reports that a transport passes to its node's [`Inbox`](crate::Inbox).

use bytes::Bytes;

use super::shared::NodeShared;
use crate::base::format::Format;
use crate::base::ids::{BootId, Incarnation, NodeId};
use crate::base::sync::atomic::Ordering;
use crate::cluster::envelope::{Envelope, EnvelopeAddress};
use crate::cluster::io::{Input, ReplicaInput};
use crate::cluster::members::{Contact, MemberInput, SearchInput, SearchMessage};
use crate::error::Result;
use crate::requests::Backend;
use crate::transport::EnvelopeReceiver;

/// When the transport reports a rejection, the node truncates the reason to this many characters.
const MAX_REASON_CHARS: usize = 2_000;

impl NodeShared {
    /// Returns `opened` unchanged. If it is an error, counts one rejected envelope or message.
    fn count_if_rejected<T>(&self, opened: Result<T>) -> Result<T> {
        if opened.is_err() {
            self.rejected_envelopes.fetch_add(1, Ordering::Relaxed);
        }
        opened
    }

    fn push_search_input(&self, input: SearchInput) {
        self.mailbox.push_hint(MemberInput::Search(input).into());
        self.run_event_loop();
    }
}

impl EnvelopeReceiver for NodeShared {
    fn deliver(&self, from: NodeId, bytes: Bytes) -> Result<()> {
        self.check_open()?;
        let own = EnvelopeAddress {
            // A placeholder: the format is checked later, in the event loop.
            format: Format::FIRST,
            cluster: self.ids.cluster(),
            node: self.ids.node(),
            // Placeholders: the incarnation and the boot are checked later, in the event loop.
            incarnation: Incarnation::default(),
            boot: BootId::default(),
            max_message_bytes: self.max_message_bytes,
        };
        let size = bytes.len();
        let envelope = self.count_if_rejected(Envelope::open(&own, from, bytes))?;
        self.mailbox.push_envelope(envelope, size);
        self.run_event_loop();
        Ok(())
    }

    fn report_unreachable(&self, peer: NodeId) {
        self.mailbox.push_hint(Input::Replica(ReplicaInput::Unreachable(peer)));
        self.run_event_loop();
    }

    fn report_gone(&self, member: NodeId, ended_at: std::time::Instant) {
        self.mailbox.push_hint(Input::Replica(ReplicaInput::Gone {
            member,
            ended_at: self.clock.local_time(ended_at),
        }));
        self.run_event_loop();
    }

    fn deliver_from(&self, name: &str, address: &str, message: Bytes) -> Result<()> {
        self.check_open()?;
        let from = Contact { name: name.to_owned(), address: address.to_owned() };
        let message = self.count_if_rejected(SearchMessage::open(&from, &message))?;
        self.push_search_input(SearchInput::Message(from, Box::new(message)));
        Ok(())
    }

    fn report_nodes(&self, address: &str, nodes: usize) {
        self.push_search_input(SearchInput::Resolved { address: address.to_owned(), nodes });
    }

    fn report_rejection(&self, address: &str, reason: &str) {
        let address = address.to_owned();
        let reason = reason.chars().take(MAX_REASON_CHARS).collect();
        self.push_search_input(SearchInput::Rejected { address, reason });
    }

    fn address(&self) -> String {
        self.with_core(|core| core.own_address().to_owned())
    }
}
