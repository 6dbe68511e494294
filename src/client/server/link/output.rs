//! Polls the tasks of a link, and sends their results while this member can serve the client.

use std::sync::Arc;

use super::{LinkStage, MAX_STEPS, MemberLink};
use crate::base::format::Format;
use crate::client::frame::{MemberFrame, MemberMessage};
use crate::client::server::ServedClient;
use crate::client::server::connected::ConnectedClient;
use crate::client::server::page_merger::PageMerger;
use crate::client::stream::MAX_UNSENT_BYTES;
use crate::error::ErrorKind;
use crate::mvcc::KeyValues;
use crate::requests::Response;
use crate::transport::Lane;

impl MemberLink {
    fn poll_requests(&mut self) {
        // The reservation is released only when `completed` is empty, so add no responses now.
        if self.is_sending_large_response() {
            return;
        }
        // Poll twice, because a new request yields at its first poll so that other requests can be
        // batched with it.
        for _ in 0..2 {
            for _ in 0..self.requests.ready().queued().min(MAX_STEPS) {
                if self.completed.len() >= MAX_STEPS {
                    break;
                }
                match self.requests.poll_next() {
                    Some(page @ MemberMessage::Page { .. }) => self.completed.push_front(page),
                    response => self.completed.extend(response),
                }
            }
        }
        self.count_pending(self.pending());
    }

    pub(super) fn poll_renewals(&mut self) {
        for _ in 0..self.renewals.ready().queued().min(MAX_STEPS) {
            if let Some(message) = self.renewals.poll_next() {
                self.send_in(Lane::Urgent, message);
            }
        }
    }

    /// Polls the bulk lane's requests, waiting lookups and watchers, and sends their results.
    pub(super) fn poll_bulk(&mut self) {
        self.poll_requests();
        let has_written =
            self.completed.iter().any(|message| matches!(message, MemberMessage::Written { .. }));
        if has_written && self.wait_bytes() > 0 {
            self.client.server.backend.watches().catch_up();
        }
        self.poll_waits();
        self.poll_watchers();

        // Send at least one response even if the output is full, so that busy watchers cannot
        // starve the requests.
        while let Some(message) = self.completed.pop_front() {
            self.send(message);
            if !self.stream.has_room() {
                break;
            }
        }
        if self.is_welcomed() {
            self.pong();
        }
    }

    pub(super) fn poll_waits(&mut self) {
        for _ in 0..self.waits.ready().queued().min(MAX_STEPS) {
            if let Some(message) = self.waits.poll_next() {
                self.send(message);
            }
        }
    }

    fn poll_watchers(&mut self) {
        let mut pages = PageMerger::default();
        for _ in 0..self.watchers.ready().queued().min(MAX_STEPS) {
            if !self.stream.has_room() || self.is_page_waiting {
                break;
            }
            let server = &self.client.server;
            let Some(mut message) = self.watchers.poll_next(server.part_bytes()) else { continue };
            let bytes = match &mut message {
                MemberMessage::Page { events, .. } if server.buffers().is_set() => {
                    events.whole_bytes()
                }
                _ => 0,
            };
            let is_within_share = bytes <= server.share_bytes();
            let message = match message {
                MemberMessage::Page { id, events, next }
                    if is_within_share && self.format > Format::SECOND =>
                {
                    self.send_page(pages.add(id, events, next));
                    // The page in the merger counts towards a memory budget like unsent output.
                    if self.stream.unsent_bytes() + bytes >= MAX_UNSENT_BYTES {
                        self.send_page(pages.take());
                    }
                    continue;
                }
                other => other,
            };
            self.send_page(pages.take());
            if is_within_share {
                self.send(message);
                continue;
            }
            self.is_page_waiting = true;
            let client = Arc::clone(&self.client);
            self.spawn(Lane::Bulk, 0, async move {
                client.respond_with_reservation(bytes, std::future::ready(message)).await
            });
            self.poll_requests();
        }
        self.send_page(pages.take());
    }

    fn send_page(&mut self, page: Option<MemberMessage>) {
        if let Some(page) = page {
            self.send(page);
        }
    }

    pub(super) fn send(&mut self, message: MemberMessage) {
        self.send_in(Lane::Bulk, message);
    }

    /// Adds a message to the output, or ends the link if this member no longer serves the client.
    fn send_in(&mut self, lane: Lane, message: MemberMessage) {
        if let MemberMessage::Written { sequence, .. } = &message {
            self.writes.remove(sequence);
        } else if let MemberMessage::Page { .. } = &message {
            self.is_page_waiting = false;
        } else if let MemberMessage::Welcome { format, .. } | MemberMessage::FormatRisen(format) =
            &message
        {
            self.format = *format;
        }
        let info = self.client.store.info();
        self.stage = match (self.stage, &message) {
            (LinkStage::Ended, _) => return,
            (_, MemberMessage::Refused(_)) => LinkStage::Ended,
            (LinkStage::Greeted(seen), _) if info.revision >= seen => {
                let ServedClient { name, address, version, server, .. } = &*self.client;
                let client = ConnectedClient { name: name.clone(), address: address.clone() };
                self.registration = Some(server.connected.register(client, Arc::clone(version)));
                LinkStage::Welcomed(info)
            }
            // Keep serving only if the member's ids are unchanged and its revision has not
            // decreased. A node that heals replaces its data and becomes a new member, which can
            // have an older state.
            (LinkStage::Welcomed(last), message)
                if info.revision >= last.revision
                    && (info.cluster, info.member) == (last.cluster, last.member)
                    && !reports_shutdown(message)
                    && self.client.store.check_open().is_ok()
                    && self.client.server.backend.check_readable().is_ok() =>
            {
                LinkStage::Welcomed(info)
            }
            _ => {
                self.stage = LinkStage::Ended;
                return;
            }
        };
        self.stream.send(lane, &MemberFrame { term: info.term, revision: info.revision, message });
    }
}

/// Returns whether `message` reports a request that failed because this node is shutting down.
///
/// The link then ends instead of sending it, so the client retries on another member.
fn reports_shutdown(message: &MemberMessage) -> bool {
    let (MemberMessage::Origin(Response::Failed(error))
    | MemberMessage::Written { response: Response::Failed(error), .. }
    | MemberMessage::Reply { response: Response::Failed(error), .. }) = message
    else {
        return false;
    };
    matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted)
}
