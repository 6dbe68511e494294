//! Bounds the memory for the large frames of all clients, if the member has a budget.
//!
//! Each link has an equal share of the budget, within which its frames never wait. Chunks of ranges
//! and pages of events are cut to fit. A larger frame needs a [`Reservation`] in a [`FramePool`].
//! There is one pool for responses and one for requests, so that neither waits for the other.
//!
//! A link has at most one reservation in a pool, and the pool grants them in order. A client that
//! neither reads nor sends its frame loses its link if other links wait for that memory.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::base::waker_set::WakerSet;

/// The memory for the large frames in one direction.
pub(super) struct FramePool {
    /// The limit of the granted reservations. A single one may exceed it.
    max_bytes: usize,
    /// The reservations in the order of their requests, so the granted ones come first.
    queue: Mutex<VecDeque<Arc<Reservation>>>,
}

/// The place of one link in a [`FramePool`].
pub(super) struct Reservation {
    pool: Arc<FramePool>,
    state: Mutex<ReservationState>,
    /// Woken when the reservation is granted, released or revoked.
    pub(super) changed: Arc<WakerSet>,
}

struct ReservationState {
    stage: ReservationStage,
    bytes: usize,
    /// When the client last made progress, or had nothing to send or read.
    progressed_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReservationStage {
    Unused,
    Waiting,
    Granted,
    /// The response is complete, and the link releases the reservation when it has sent it.
    Sending,
    /// The link must end. Its memory stays reserved until then.
    Revoked,
}

impl FramePool {
    pub(super) fn new(max_bytes: usize) -> Arc<Self> {
        Arc::new(Self { max_bytes, queue: Mutex::default() })
    }

    /// Grants the reservations that fit.
    fn grant(&self) {
        self.update_within_limit(|state| {
            (state.stage == ReservationStage::Waiting).then_some(ReservationStage::Granted)
        });
    }

    /// Revokes each granted reservation whose client has made no progress for `timeout`.
    pub(super) fn revoke_idle(&self, now: Instant, timeout: Duration) {
        self.update_within_limit(|state| {
            (now.since(state.progressed_at) >= timeout).then_some(ReservationStage::Revoked)
        });
    }

    /// Moves each reservation that fits into the pool to the stage that `next` returns, if any.
    fn update_within_limit(&self, next: impl Fn(&ReservationState) -> Option<ReservationStage>) {
        let mut changed = Vec::new();
        let mut bytes = 0_usize;
        for (position, reservation) in self.queue.lock().iter().enumerate() {
            let mut state = reservation.state.lock();
            bytes = bytes.saturating_add(state.bytes);
            if position > 0 && bytes > self.max_bytes {
                break;
            }
            if let Some(stage) = next(&state).filter(|stage| *stage != state.stage) {
                state.stage = stage;
                changed.push(Arc::clone(&reservation.changed));
            }
        }
        // Wake without the locks, because a task may run immediately.
        for wakers in changed {
            wakers.wake();
        }
    }
}

impl Reservation {
    pub(super) fn new(pool: &Arc<FramePool>, changed: &Arc<WakerSet>, now: Instant) -> Arc<Self> {
        let state =
            ReservationState { stage: ReservationStage::Unused, bytes: 0, progressed_at: now };
        let state = Mutex::new(state);
        Arc::new(Self { pool: Arc::clone(pool), state, changed: Arc::clone(changed) })
    }

    /// Asks the pool for `bytes`, unless the link has a reservation. A release must follow.
    pub(super) fn request(self: &Arc<Self>, bytes: usize) {
        let mut state = self.state.lock();
        if state.stage != ReservationStage::Unused {
            return;
        }
        state.stage = ReservationStage::Waiting;
        state.bytes = bytes;
        drop(state);
        self.pool.queue.lock().push_back(Arc::clone(self));
        self.pool.grant();
    }

    /// Runs `produce` once the pool has room for its response. The link's calls must not overlap.
    pub(super) async fn respond<R>(
        self: &Arc<Self>,
        bytes: usize,
        produce: impl Future<Output = R>,
    ) -> R {
        self.changed.wait_until(|| self.stage() == ReservationStage::Unused).await;
        self.request(bytes);
        self.changed.wait_until(|| self.stage() == ReservationStage::Granted).await;
        let response = produce.await;
        self.state.lock().stage = ReservationStage::Sending;
        response
    }

    pub(super) fn release(self: &Arc<Self>) {
        if self.stage() == ReservationStage::Unused {
            return;
        }
        self.pool.queue.lock().retain(|other| !Arc::ptr_eq(other, self));
        self.state.lock().stage = ReservationStage::Unused;
        self.changed.wake();
        self.pool.grant();
    }

    pub(super) fn note_progress(&self, now: Instant) {
        self.state.lock().progressed_at = now;
    }

    pub(super) fn stage(&self) -> ReservationStage {
        self.state.lock().stage
    }

    pub(super) fn pool(&self) -> &FramePool {
        &self.pool
    }
}
