//! The sessions that a node or a client keeps for the locks and the claims of its callers.
//!
//! The table refers to no handle and owns no lease. So it keeps no backend alive, and the agent
//! alone decides when a session is idle (`managed/holds.rs`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};

use super::managed::ManagedLease;
use crate::base::sweep::SweepThreshold;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::error::Result;

/// What two callers must have in common to share a session.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionKey {
    pub scope: Bytes,
    /// The encoded access of the handle. Empty if the handle is not restricted.
    pub access: Bytes,
    pub ttl: Duration,
    pub is_tied: bool,
}

/// Opens a session, and [adds](SharedSessions::insert) it to the table.
type Opening = BoxFuture<'static, Result<()>>;

/// The result of [`SharedSessions::get`].
pub enum SharedLease {
    Open(Arc<ManagedLease>),
    /// All callers share one request, and any of them can poll it. The request is dropped when the
    /// last caller drops this future.
    Opening(Shared<Opening>),
}

#[derive(Default)]
pub struct SharedSessions(Mutex<SessionTable>);

#[derive(Default)]
struct SessionTable {
    slots: BTreeMap<SessionKey, SessionSlot>,
    sweep_threshold: SweepThreshold,
}

#[derive(Default)]
struct SessionSlot {
    lease: Weak<ManagedLease>,
    opening: Option<WeakShared<Opening>>,
}

impl SharedSessions {
    /// Returns the session for `key`, or a future that opens it.
    ///
    /// `open` must not use this table before its future is polled.
    pub fn get(
        &self,
        now: Instant,
        key: &SessionKey,
        open: impl FnOnce() -> Opening,
    ) -> SharedLease {
        let mut table = self.0.lock();
        if let Some(slot) = table.slots.get(key) {
            if let Some(lease) = slot.lease.upgrade().filter(|lease| !lease.has_ended(now)) {
                return SharedLease::Open(lease);
            }
            if let Some(opening) = slot.opening.as_ref().and_then(WeakShared::upgrade) {
                return SharedLease::Opening(opening);
            }
        }

        if table.sweep_threshold.is_reached(table.slots.len()) {
            // This also forgets pending requests. At worst, a caller then opens a second session.
            table.slots.retain(|_, slot| slot.lease.strong_count() > 0);
            let remaining = table.slots.len();
            table.sweep_threshold.reset(remaining);
        }
        let opening = open().shared();
        let slot = SessionSlot { opening: opening.downgrade(), ..SessionSlot::default() };
        table.slots.insert(key.clone(), slot);
        SharedLease::Opening(opening)
    }

    pub fn is_open(&self, now: Instant, key: &SessionKey) -> bool {
        let lease = self.0.lock().slots.get(key).and_then(|slot| slot.lease.upgrade());
        lease.is_some_and(|lease| !lease.has_ended(now))
    }

    /// Ends the opening of a session. `lease` is `None` if the request has failed.
    pub fn insert(&self, key: SessionKey, lease: Option<&Arc<ManagedLease>>) {
        let mut table = self.0.lock();
        let slot = table.slots.entry(key).or_default();
        slot.opening = None;
        if let Some(lease) = lease {
            lease.share();
            slot.lease = Arc::downgrade(lease);
        }
    }
}

impl fmt::Debug for SharedSessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSessions").finish_non_exhaustive()
    }
}
