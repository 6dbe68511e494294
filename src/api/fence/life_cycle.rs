//! The life cycle of the key of a guard, a leadership, a shard or a claimed job.
//!
//! ```text
//!   Waiting ──► Held ──► Lost ──┬──► Lingering
//!                         ▲     └──► Leaving
//!                         └────────────┘ the deletion has failed
//! ```
//!
//! A key can skip stages. [`Fence::end`] is the only way out of `Waiting` and `Held`, and records
//! the first cause. A key never becomes held again.

use std::sync::Arc;

use super::Fence;
use crate::api::call::run_after;
use crate::api::{SessionHold, StopSource, WaiterKey, check_guards_allowed};
use crate::base::time::Instant;
use crate::base::waker_set::WakerSet;
use crate::error::{Error, Result};
use crate::requests::HoldKind;

/// What this process knows about a key, and what it has promised to the holder of the key.
#[derive(Default)]
pub(super) struct KeyLife {
    stage: KeyStage,
    /// Keeps the session open while a caller or a promise relies on the key.
    hold: Option<SessionHold>,
    /// The latest deadline that `valid_until` has returned to the holder.
    promised_until: Instant,
    /// Whether the holder gets no later deadline. The session of a leader gives promises in every
    /// stage, because it can outlast the key.
    is_promise_final: bool,
    /// The tasks to wake when the key is no longer held, or when the response to its lookup
    /// arrives. Most claims of jobs end before a task waits for them, and never need the set.
    wakers: Option<Arc<WakerSet>>,
}

#[derive(Default)]
enum KeyStage {
    /// The key is in a wait queue. A backend that closes deletes it.
    Waiting { _registration: WaiterKey },
    #[default]
    Held,
    /// The key is gone, or counts as gone. If it may still exist, its holder must delete it.
    Lost(EndCause),
    /// The key stays until the deadline that was promised to dropped work. A timer then deletes it.
    Lingering(EndCause),
    /// This process has requested the deletion of the key, which may have completed.
    Leaving(EndCause),
}

/// Why a key is no longer held.
#[derive(Clone, Debug)]
pub(crate) enum EndCause {
    /// The holder has released the key, or has ended its claim. Its last writes may have committed.
    Released,
    /// The holder has given up the key without finishing: a leader has resigned, or the writes of a
    /// release were rejected.
    Resigned,
    /// The guard or the job was dropped, or this process needs the key no longer.
    Abandoned,
    WorkDropped,
    /// The key was deleted, or detached from its lease.
    KeyGone,
    SessionEnded,
    OuterLost,
    /// The request that waits for the loss of the key has failed, so a loss would go unnoticed.
    Unwatched(Error),
}

/// Obliges the caller to delete a key. The session stays open until this value is dropped, so that
/// its lease is not revoked before that write.
pub(crate) struct KeyDeparture {
    _hold: Option<SessionHold>,
}

impl Fence {
    /// Records that the key waits for its turn. Call this before the fence is shared.
    pub(crate) fn waiting(self, registration: WaiterKey) -> Self {
        self.life.lock().stage = KeyStage::Waiting { _registration: registration };
        self
    }

    /// Records that the turn of the key has come.
    pub(crate) fn mark_holder(&self) {
        let mut life = self.life.lock();
        if matches!(life.stage, KeyStage::Waiting { .. }) {
            life.stage = KeyStage::Held;
        }
    }

    /// Makes the key keep its session open and see the stop of its backend, for a direct call.
    ///
    /// Fails if the session has ended, or if the guards of the backend were asked to finish.
    pub(crate) fn hold_for_caller(&self) -> Result<()> {
        self.set_stop(StopSource::Backend);
        self.set_hold(&mut self.life.lock(), HoldKind::Guard);
        // Check after the hold is counted. A concurrent stop or close then either sees the hold, or
        // is seen here.
        check_guards_allowed(&self.store)?;
        if self.session_ref.is_lost() { Err(self.lost_error()) } else { Ok(()) }
    }

    /// Records that the holder may rely on the key until `deadline`, and returns that time.
    ///
    /// If the release is already scheduled, the result is no later than that release.
    pub(in crate::api) fn promise(&self, deadline: Instant) -> Instant {
        if self.outer().is_some_and(|outer| outer.has_ended()) {
            self.mark_lost(EndCause::OuterLost);
        }
        let mut life = self.life.lock();
        if !life.is_promise_final && !self.session_ref.managed_lease.is_tied {
            life.promised_until = life.promised_until.max(deadline);
            self.set_hold(&mut life, HoldKind::Promise);
        }
        if life.is_promise_final { deadline.min(life.promised_until) } else { deadline }
    }

    /// Gives the key a hold, unless it has one or has ended.
    fn set_hold(&self, life: &mut KeyLife, kind: HoldKind) {
        if life.stage.cause().is_none() {
            life.hold.get_or_insert_with(|| SessionHold::of(self.session_ref.clone(), kind));
        }
    }

    /// Forgets the deadlines that were promised to the work of a loop, because it has returned.
    pub(crate) fn forget_promise(&self) {
        let mut life = self.life.lock();
        life.promised_until = Instant::default();
        let hold = life.hold.take();
        drop(life);
        drop(hold);
    }

    /// Records that the key counts as gone. Its deletion is left to the holder.
    pub(crate) fn mark_lost(&self, cause: EndCause) {
        self.end(cause, KeyStage::Lost);
    }

    /// Records that the cluster no longer has the key.
    pub(crate) fn mark_gone(&self) {
        self.mark_lost(self.cause_of_absence());
    }

    /// Records that the caller deletes the key. Returns `None` if this process already does so.
    ///
    /// Call this before the write, because the next holder can start as soon as the key is gone.
    pub(crate) fn begin_leaving(&self, cause: EndCause) -> Option<KeyDeparture> {
        self.end(cause, KeyStage::Leaving)
    }

    /// Ends the key, because its work is dropped. A step of that work may still run on another
    /// thread, and rely on a result of `valid_until`.
    ///
    /// If such a deadline is in the future, the key lingers, and the backend runs `release` at that
    /// time. If the backend ends first, the lease is left to expire. Without such a deadline, the
    /// caller releases the key as usual.
    pub(crate) fn on_work_dropped(&self, release: impl FnOnce() + Send + 'static) {
        // Take a new hold first, so that a concurrent close never finds the key without one.
        let hold = SessionHold::of(self.session_ref.clone(), HoldKind::Promise);
        self.mark_lost(EndCause::WorkDropped);
        let promised_until = self.life.lock().promised_until;
        let time_left = promised_until.since(self.store.now());
        if time_left.is_zero() {
            return;
        }
        let Some(_departure) = self.end(EndCause::WorkDropped, KeyStage::Lingering) else { return };
        run_after(&hold.store.clone(), time_left, move || {
            release();
            drop(hold);
        });
    }

    /// Moves the key to the stage `next`, and wakes the tasks that wait for its loss.
    ///
    /// A key that is already lost keeps its cause. Returns `None` if the key is lingering or
    /// leaving, and so keeps its stage. The caller must hold no lock: see [`WakerSet::wake`].
    fn end(&self, cause: EndCause, next: fn(EndCause) -> KeyStage) -> Option<KeyDeparture> {
        let mut life = self.life.lock();
        life.is_promise_final |= matches!(cause, EndCause::WorkDropped | EndCause::OuterLost);
        if life.stage.is_departing() {
            return None;
        }
        let hold = life.hold.take();
        if hold.is_some() && matches!(cause, EndCause::OuterLost) {
            // No stop waits for the guard any more, but the session stays open until its release.
            life.hold = Some(SessionHold::of(self.session_ref.clone(), HoldKind::Promise));
        }
        let first_cause = life.stage.cause().cloned().unwrap_or(cause);
        life.stage = next(first_cause);
        let wakers = life.wakers.take();
        drop(life);
        if let Some(wakers) = wakers {
            wakers.wake();
        }
        Some(KeyDeparture { _hold: hold })
    }

    /// Lets the holder request the deletion again, because its request has failed.
    pub(crate) fn on_deletion_failed(&self) {
        let mut life = self.life.lock();
        if let KeyStage::Leaving(cause) = &life.stage {
            life.stage = KeyStage::Lost(cause.clone());
        }
    }

    /// Replaces the cause of a release, because its response shows another one.
    pub(crate) fn correct_cause(&self, cause: EndCause) {
        if let KeyStage::Lost(first) | KeyStage::Leaving(first) = &mut self.life.lock().stage {
            *first = cause;
        }
    }

    /// Returns the cause for a key that the cluster no longer has.
    pub(crate) fn cause_of_absence(&self) -> EndCause {
        if self.session_ref.is_lost() { EndCause::SessionEnded } else { EndCause::KeyGone }
    }

    pub(super) fn end_wakers(&self) -> Arc<WakerSet> {
        Arc::clone(self.life.lock().wakers.get_or_insert_default())
    }

    /// Returns whether the turn of the key is known to have come, and no end is recorded.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self.life.lock().stage, KeyStage::Held)
    }

    /// Returns whether an end is recorded. [`is_lost`](Self::is_lost) also looks for a new one.
    pub(super) fn has_ended(&self) -> bool {
        self.life.lock().stage.cause().is_some()
    }

    pub(crate) fn end_cause(&self) -> Option<EndCause> {
        self.life.lock().stage.cause().cloned()
    }

    /// Returns whether the key stays until a deadline that was promised to dropped work.
    pub(crate) fn is_lingering(&self) -> bool {
        matches!(self.life.lock().stage, KeyStage::Lingering(_))
    }

    /// Returns whether this process has requested or scheduled the deletion of the key.
    pub(crate) fn is_departing(&self) -> bool {
        self.life.lock().stage.is_departing()
    }
}

impl KeyStage {
    fn cause(&self) -> Option<&EndCause> {
        match self {
            Self::Waiting { .. } | Self::Held => None,
            Self::Lost(cause) | Self::Lingering(cause) | Self::Leaving(cause) => Some(cause),
        }
    }

    fn is_departing(&self) -> bool {
        matches!(self, Self::Lingering(_) | Self::Leaving(_))
    }
}
