//! The holder's view of a lease: a deadline until which the holder may rely on it.
//!
//! The state machine decides when a lease expires, by a replicated clock. A holder cannot ask the
//! state machine before each step. Instead, the holder has a deadline by its own clock, which
//! always passes before the cluster expires the lease, even if messages are slow or lost. The
//! deadline counts from *before* the request is sent, but the TTL of the lease counts from when a
//! leader accepts the request. In addition, the deadline is a little earlier than the TTL allows
//! ([`margin`]), because two clocks never run at exactly the same rate.
//!
//! Invariants of a [`ManagedLease`], which is a lease that the agent renews in the background:
//! - Its deadline never moves back while the lease is held. An ended lease stays ended: after one
//!   thread has seen its end, no other thread sees it as held. If the lease ends early, its
//!   deadline becomes the time of its end, so that no caller relies on it afterwards.
//! - The code that ends the lease wakes all tasks that wait for its end, with no lock held.
//!
//! Holders and the agent share the types of this file across threads. The agent decides when to
//! renew a lease, with its own timers (`renewals.rs`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::holds::LeaseHolds;
use super::holders::{HolderState, ManagedLeaseId, PendingDeletion};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use crate::base::time::Instant;
use crate::base::waker_set::WakerSet;
use crate::state_machine::{EncodedCommand, LeaseKeys};

pub mod holds;
#[cfg(test)]
mod tests;

/// Returns how long before the end of the TTL a holder stops relying on its lease.
///
/// During one TTL, the clocks of two machines drift apart by less than a thousandth of it. The
/// additional millisecond is the resolution of the lease clock.
pub fn margin(ttl: Duration) -> Duration {
    ttl / 1000 + Duration::from_millis(1)
}

/// Returns the holder's deadline for a lease that was requested or renewed at `requested_at`.
pub fn deadline(requested_at: Instant, ttl: Duration) -> Instant {
    requested_at.after(ttl.saturating_sub(margin(ttl)))
}

/// Returns how long before the deadline of a session its work is asked to stop.
pub fn warning_time(ttl: Duration) -> Duration {
    ttl / 8
}

/// Returns how much earlier than after a third of its TTL a session must be renewed.
///
/// A renewal survives an ordinary change of the Raft leader if it has two thirds of the minimum
/// TTL. That time must end before the work is [warned](warning_time), which concerns only TTLs
/// near the minimum.
pub fn renewal_advance(ttl: Duration, min_ttl: Duration) -> Duration {
    (min_ttl / 3 * 2 + warning_time(ttl)).saturating_sub(ttl / 3 * 2)
}

/// A request to manage a lease, which means to renew it in the background.
#[derive(Debug)]
pub struct LeaseOpening {
    /// The encoded command that grants a new lease, or that renews the lease `adopted`.
    pub command: EncodedCommand,
    /// The existing lease to manage, or `None` if the command grants a new lease.
    pub adopted: Option<LeaseId>,
    /// The scope of a new lease.
    pub scope: Bytes,
    /// Whether a new lease is tied to this process.
    pub is_tied: bool,
    /// Whether the caller attaches a key to the new lease before it has received the lease.
    pub may_have_key: bool,
    /// How much earlier than usual each renewal is due: see [`renewal_advance`].
    pub renewal_advance: Duration,
}

impl LeaseOpening {
    /// Moves the opening out, and leaves one with an empty payload.
    pub fn take(&mut self) -> Self {
        Self { command: self.command.take(), scope: std::mem::take(&mut self.scope), ..*self }
    }
}

/// The state of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    pub granted_ttl: Duration,
    /// The remaining TTL. If it is 0, the lease is about to expire.
    pub remaining_ttl: Duration,
}

impl_encode!(struct LeaseInfo { granted_ttl, remaining_ttl });

/// A lease and its keys at one revision.
#[derive(Debug)]
pub struct LeaseState {
    pub revision: Revision,
    /// `None` if the lease does not exist or belongs to another scope.
    pub info: Option<LeaseInfo>,
    pub keys: LeaseKeys,
}

/// A lease that the agent renews in the background. The agent and the holders share it.
#[derive(Debug)]
pub struct ManagedLease {
    id: ManagedLeaseId,
    /// The prefix of all keys that can be attached to the lease.
    scope: Bytes,
    ttl: Duration,
    /// Whether the lease is tied to its process, and so can end before the deadline.
    pub is_tied: bool,
    /// The deadline in nanoseconds. The bit [`ENDED`] is set when the lease ends. Only then can the
    /// deadline move back.
    deadline: AtomicU64,
    /// The number of reasons for which the agent suspends the renewals, such as stalled work.
    stalls: AtomicUsize,
    holds: Mutex<LeaseHolds>,
    /// The tasks that wait for the end of the lease.
    pub wakers: Arc<WakerSet>,
    pub holders: Arc<HolderState>,
}

/// A managed lease on its way to the caller that requested it.
///
/// If the caller has stopped waiting, this value is dropped, which releases the lease. If the lease
/// was granted for the caller, dropping also revokes it. An adopted lease is not revoked, because
/// it existed before.
#[derive(Debug)]
pub struct UnclaimedLease {
    lease: Option<Arc<ManagedLease>>,
    source: LeaseSource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseSource {
    Adopted,
    Granted,
    /// The lease may have a key that blocks others. It is not renewed until it is claimed, so that
    /// the key expires if the caller hangs.
    GrantedWithKey,
}

impl UnclaimedLease {
    pub fn new(lease: Arc<ManagedLease>, source: LeaseSource) -> Self {
        if source == LeaseSource::GrantedWithKey {
            lease.begin_stall();
        }
        Self { lease: Some(lease), source }
    }

    #[cfg(test)]
    pub fn lease(&self) -> Option<&Arc<ManagedLease>> {
        self.lease.as_ref()
    }

    /// Returns the lease to the caller, which is now its holder and must release it.
    pub fn claim(mut self) -> Arc<ManagedLease> {
        let lease = self.lease.take().expect("only this method and `drop` take the lease");
        if self.source == LeaseSource::GrantedWithKey {
            lease.end_stall();
        }
        lease
    }
}

impl Drop for UnclaimedLease {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            // Pass an arbitrary end time, because the lease has no holder that could read it.
            lease.release(Instant::default());
            if self.source != LeaseSource::Adopted {
                lease.revoke_later();
            }
        }
    }
}

/// The flag in `ManagedLease::deadline` that marks an ended lease. It is the highest bit, because
/// real times in nanoseconds never use that bit.
const ENDED: u64 = 1 << 63;

impl ManagedLease {
    pub fn new(
        id: ManagedLeaseId,
        scope: Bytes,
        ttl: Duration,
        deadline: Instant,
        holders: &Arc<HolderState>,
    ) -> Self {
        Self {
            id,
            scope,
            ttl,
            is_tied: false,
            deadline: AtomicU64::new(deadline_nanos(deadline)),
            stalls: AtomicUsize::new(0),
            holds: Mutex::default(),
            wakers: Arc::default(),
            holders: Arc::clone(holders),
        }
    }

    pub fn lease(&self) -> LeaseId {
        self.id.lease
    }

    pub fn id(&self) -> ManagedLeaseId {
        self.id
    }

    pub fn scope(&self) -> &[u8] {
        &self.scope
    }

    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the deadline by the backend's clock. If the lease has ended, this is when it ended.
    pub fn deadline(&self) -> Instant {
        Instant::from_nanos(self.deadline.load(Ordering::SeqCst) & !ENDED)
    }

    /// Returns whether the lease has ended because its backend is closing.
    pub fn is_closed(&self) -> bool {
        self.holders.is_closed()
    }

    /// Suspends the renewals, until a matching call of [`end_stall`](Self::end_stall).
    pub fn begin_stall(&self) {
        self.stalls.fetch_add(1, Ordering::SeqCst);
    }

    pub fn end_stall(&self) {
        self.stalls.fetch_sub(1, Ordering::SeqCst);
    }

    /// Returns whether the renewals are suspended.
    pub fn is_stalled(&self) -> bool {
        self.stalls.load(Ordering::SeqCst) > 0
    }

    /// Extends the deadline after a renewal. Returns false if the lease has already ended.
    pub fn extend(&self, now: Instant, deadline: Instant) -> bool {
        if self.has_ended(now) {
            return false;
        }
        let later = |old: u64| (old & ENDED == 0).then(|| old.max(deadline_nanos(deadline)));
        self.deadline.try_update(Ordering::SeqCst, Ordering::SeqCst, later).is_ok()
    }

    /// Returns whether the lease has ended.
    ///
    /// The first caller to notice that the deadline has passed ends the lease for all callers.
    pub fn has_ended(&self, now: Instant) -> bool {
        let is_due = |old: u64| old & ENDED == 0 && old <= now.nanos();
        let expire = |old| is_due(old).then_some(old | ENDED);
        match self.deadline.try_update(Ordering::SeqCst, Ordering::SeqCst, expire) {
            Ok(_) => true,
            Err(current) => current & ENDED != 0,
        }
    }

    /// Ends the lease now. The caller must call [`announce_end`](Self::announce_end) afterwards.
    pub fn end(&self, now: Instant) {
        let ended = |old: u64| (old & ENDED == 0).then(|| old.min(deadline_nanos(now)) | ENDED);
        // If the lease has already ended, keep the time of its end.
        let _ = self.deadline.try_update(Ordering::SeqCst, Ordering::SeqCst, ended);
    }

    /// Ends the lease for its holder, and tells the agent to stop renewing it.
    pub fn release(&self, now: Instant) {
        self.end(now);
        self.holders.report_release(self.id);
    }

    /// Makes the agent revoke an [ended](ManagedLease::end) lease, and retry until that commits.
    pub fn revoke_later(&self) {
        let command = self.id.revocation().into();
        self.holders.delete_later(PendingDeletion::new(command, true));
    }
}

fn deadline_nanos(at: Instant) -> u64 {
    at.nanos().min(ENDED - 1)
}
