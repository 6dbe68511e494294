//! Room for the requests of guards, roles and jobs while a node or a client is overloaded.
//!
//! A leader whose write is refused resigns, so a burst of other calls must not cause that. A
//! request of a holder first tries the usual limits, and takes a slot here only if those refuse it.
//! Roles have a pool of their own, because jobs and guards can be many. Within a pool, a holder may
//! use half of the part that other holders do not use.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::Revision;
use crate::base::sync::Mutex;

/// Each limit on requests has a reserve, which is the limit divided by this number.
const RESERVE_DIVISOR: usize = 16;

/// Returns `limit` with the reserve that only urgent or small requests may use.
pub fn with_reserve(limit: usize) -> usize {
    limit + limit / RESERVE_DIVISOR
}

/// Identifies the holder to which a request belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HolderId {
    /// A leader or the work of `hold`, with its fencing token.
    Role(Revision),
    /// Any other guard, a shard or a job, with its fencing token.
    Guard(Revision),
    /// All holders of the clients with one name, because a client could invent tokens. The number
    /// is the checksum of the name.
    Client(u32),
}

/// A number of requests, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestLoad {
    pub count: usize,
    pub bytes: usize,
}

impl RequestLoad {
    pub fn add(&mut self, bytes: usize) {
        self.count += 1;
        self.bytes += bytes;
    }

    pub fn remove(&mut self, bytes: usize) {
        self.count -= 1;
        self.bytes -= bytes;
    }
}

/// The reserve of one node or client. Each pool can exceed its size in bytes by one request.
#[derive(Debug)]
pub struct HolderReserve {
    /// The size of each pool.
    capacity: RequestLoad,
    roles: Mutex<ReserveUse>,
    others: Mutex<ReserveUse>,
}

#[derive(Debug, Default)]
struct ReserveUse {
    total: RequestLoad,
    by_holder: BTreeMap<HolderId, RequestLoad>,
}

impl HolderReserve {
    /// Creates the reserve beside the usual `limits`.
    pub fn new(limits: RequestLoad) -> Arc<Self> {
        let capacity = RequestLoad {
            count: limits.count / RESERVE_DIVISOR,
            bytes: limits.bytes / RESERVE_DIVISOR,
        };
        Arc::new(Self { capacity, roles: Mutex::default(), others: Mutex::default() })
    }

    /// Returns a slot for a request of `bytes`, unless the holder has used up its part.
    pub fn take(self: &Arc<Self>, holder: HolderId, bytes: usize) -> Option<ReserveSlot> {
        let mut used = self.pool(holder).lock();
        let own = used.by_holder.get(&holder).copied().unwrap_or_default();
        if used.total.count + own.count >= self.capacity.count
            || used.total.bytes + own.bytes >= self.capacity.bytes
        {
            return None;
        }
        used.total.add(bytes);
        used.by_holder.entry(holder).or_default().add(bytes);
        Some(ReserveSlot { reserve: Arc::clone(self), holder, bytes })
    }

    pub fn used(&self) -> RequestLoad {
        let roles = self.roles.lock().total;
        let others = self.others.lock().total;
        RequestLoad { count: roles.count + others.count, bytes: roles.bytes + others.bytes }
    }

    fn pool(&self, holder: HolderId) -> &Mutex<ReserveUse> {
        match holder {
            HolderId::Role(_) => &self.roles,
            HolderId::Guard(_) | HolderId::Client(_) => &self.others,
        }
    }
}

/// The place of one request in a [`HolderReserve`]. Dropping it frees the place.
#[derive(Debug)]
pub struct ReserveSlot {
    reserve: Arc<HolderReserve>,
    holder: HolderId,
    bytes: usize,
}

impl Drop for ReserveSlot {
    fn drop(&mut self) {
        let mut used = self.reserve.pool(self.holder).lock();
        used.total.remove(self.bytes);
        let own = used.by_holder.get_mut(&self.holder).expect("`take` has added the holder");
        own.remove(self.bytes);
        if own.count == 0 {
            used.by_holder.remove(&self.holder);
        }
    }
}
