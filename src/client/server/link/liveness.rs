//! Shows a client that its member works, and finds out whether the client is silent or has crashed.

use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use futures_util::FutureExt;

use super::MemberLink;
use crate::base::ids::Revision;
use crate::base::sync::atomic::Ordering;
use crate::base::time::{Instant, timeouts};
use crate::client::frame::{ClientFrame, MemberMessage};
use crate::requests::read;
use crate::transport::Lane;

impl MemberLink {
    /// Sends a pong if a ping is waiting.
    ///
    /// While input arrives slowly or is held back, this also sends pongs with the number 0.
    /// Otherwise the client would conclude that the member is unreachable.
    pub(super) fn pong(&mut self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let is_arriving = self.stream.unread_bytes() > 0
            && now.since(self.client.ponged_at()) >= timeouts::EXTRA_PONG.of(timeout);
        let number = match self.ping.take() {
            Some(number) => number,
            None if is_arriving => 0,
            None => return,
        };

        self.was_silent = now.since(self.client.ponged_at()) >= timeout;
        *self.client.ponged_at.lock() = now;
        self.client.presence.lock().report_connection();
        self.confirm_state();

        let watches = server.backend.watches();
        let matched = if self.watchers.bytes() > 0 { watches.catch_up() } else { Revision::new(0) };
        let are_idle = !self.is_page_waiting && self.watchers.are_idle(matched);
        let watched = if are_idle { matched } else { Revision::new(0) };
        let is_current = self.is_current_within(timeout);
        let has_leader = watches.has_leader();
        let clients = server.reported_clients();
        self.send(MemberMessage::Pong { number, is_current, has_leader, watched, clients });

        let format = self.client.store.info().format.min(self.max_format);
        if format > self.format {
            self.send(MemberMessage::FormatRisen(format));
        }
    }

    /// Withdraws the slots of the client's workers if it is silent.
    pub(super) fn poll_workers(&mut self, context: &mut Context<'_>) {
        if self.silence.is_none() && self.client.workers.lock().is_empty() {
            return;
        }
        let silence = self.silence.get_or_insert_with(|| {
            let client = Arc::clone(&self.client);
            async move { client.silence().await }.boxed()
        });
        if silence.poll_unpin(context).is_ready() {
            self.silence = None;
            self.client.withdraw_workers();
        }
    }

    /// Makes the link run regularly while it must detect freezes, or send pongs without a ping.
    pub(super) fn poll_timer(&mut self, context: &mut Context<'_>) {
        // A ping can be among the frames that wait, and then only this timer causes a pong.
        let has_waiting_frames = self.stream.has_frame(Lane::Bulk) && !self.can_process(Lane::Bulk);
        if !has_waiting_frames && !self.client.presence.lock().is_tied() {
            return;
        }
        let store = &self.client.server.store;
        let timeout = self.limits.election_timeout;
        // The timer must not keep an idle link awake forever.
        if store.now().since(self.client.ponged_at()) < timeouts::IDLE_LINK.of(timeout) {
            self.freezes.poll(store, context, timeout);
        }
    }

    fn is_current_within(&self, age: Duration) -> bool {
        let local = self.client.local_data();
        local.leads_alone() || local.is_current_within(age)
    }

    /// Asks a quorum to confirm the state of this member in time for the next pong.
    ///
    /// Does nothing if a confirmation has arrived or was requested within a quarter of an election
    /// timeout.
    pub(super) fn confirm_state(&self) {
        let server = &self.client.server;
        let timeout = self.limits.election_timeout;
        let now = server.store.now();
        let since = Instant::from_nanos(server.confirming_since.load(Ordering::Relaxed));
        let interval = timeouts::RECONFIRM.of(timeout);
        if now.since(since) >= interval && !self.is_current_within(interval) {
            server.confirming_since.store(now.nanos(), Ordering::Relaxed);
            // Ignore the result. The next pong gets the outcome from `is_current_within`.
            let _ = server.store.start(read::Probe, timeout);
        }
    }

    /// Reports a crash of the client, unless it had another reason to close the link.
    pub(super) fn report_crash(&mut self) {
        let has_unread_input = self.stream.unread_bytes() > 0;
        // The goodbye may have arrived together with the end of the link.
        while let Some(frame) = self.stream.next_frame(Lane::Urgent) {
            if matches!(ClientFrame::decode(frame), Ok(ClientFrame::Goodbye)) {
                return;
            }
        }

        let timeout = self.limits.election_timeout;
        let now = self.client.store.now();
        let is_overdue = now.since(self.client.ponged_at()) >= timeout;
        let may_have_left = if is_overdue {
            // No pong was sent for an election timeout. If this member was frozen, or has left a
            // ping or other input waiting, the client may have moved to another member. Otherwise
            // the client itself was frozen, which often happens just before its process is killed.
            let was_frozen = self.freezes.was_frozen(now, self.client.ponged_at(), timeout);
            was_frozen || self.ping.is_some() || has_unread_input
        } else {
            self.was_silent || !self.is_current_within(timeout)
        };
        if self.is_welcomed() && !may_have_left {
            self.client.presence.lock().report_gone();
        }
    }
}
