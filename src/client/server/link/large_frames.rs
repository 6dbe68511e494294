//! Keeps the reservations of a link for large frames (`frame_pool.rs`) in step with its stream.

use std::task::{Context, Poll};

use bytes::Bytes;

use super::MemberLink;
use crate::base::time::timeouts;
use crate::client::server::frame_pool::ReservationStage;
use crate::transport::Lane;

impl MemberLink {
    pub(super) fn is_sending_large_response(&self) -> bool {
        self.limits.buffers.is_set()
            && self.client.large_response.stage() == ReservationStage::Sending
    }

    /// Returns the next bytes for the transport, and keeps the reservations up to date.
    pub(super) fn take_output(&mut self, context: &Context<'_>) -> Option<Bytes> {
        let now = self.client.store.now();
        let timeout = self.limits.election_timeout;
        if !self.limits.buffers.is_set() {
            return self.stream.take_output(now, timeout);
        }

        self.client.expire_pins(now, timeout);
        // Set the waker first, so that no grant passes unnoticed.
        self.reservation_waker.set(context.waker());
        // The client sends nothing while this link withholds its acknowledgements.
        let is_held_back = self.stream.is_input_paused || self.stream.has_frame(Lane::Bulk);
        let is_client_active = std::mem::take(&mut self.has_received) || is_held_back;
        if self.stream.arriving_bytes() > self.client.server.share_bytes() {
            self.large_request.request(self.max_frame_bytes());
        }
        self.stream.is_input_paused = self.large_request.stage() == ReservationStage::Waiting;

        let unsent_bytes = self.stream.unsent_bytes();
        let output = self.stream.take_output(now, timeout);
        if is_client_active && (self.stream.has_room() || self.stream.unsent_bytes() < unsent_bytes)
        {
            self.large_request.note_progress(now);
            self.client.large_response.note_progress(now);
        }
        output
    }

    /// Completes when the link must end, because its client holds up other clients.
    pub(super) fn poll_revoked(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if !self.limits.buffers.is_set() {
            return Poll::Pending;
        }
        self.reservation_waker.set(context.waker());
        let store = &self.client.server.store;
        let timeout = self.limits.election_timeout;
        for reservation in [&self.large_request, &self.client.large_response] {
            match reservation.stage() {
                ReservationStage::Revoked => return Poll::Ready(()),
                ReservationStage::Waiting => {
                    // The timer repeats this check, and lets the link send its pongs.
                    self.freezes.poll(store, context, timeout);
                    let max_idle = timeouts::HOLD_UP.of(timeout);
                    reservation.pool().revoke_idle(store.now(), max_idle);
                }
                ReservationStage::Unused
                | ReservationStage::Granted
                | ReservationStage::Sending => {}
            }
        }
        Poll::Pending
    }
}
