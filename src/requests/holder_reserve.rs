//! Room for the requests of guards, roles and jobs while a node or a client is overloaded.
//!
//! A leader whose write is refused resigns, so a burst of other calls must not cause that. A
//! request of a holder first tries the usual limits, and takes a slot here only if those refuse it.
//! Each holder may use half of what the others leave, so a burst of one job spares the leader too.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::Revision;
use crate::base::sync::Mutex;

/// Each limit on requests has a reserve, which is the limit divided by this number.
pub const RESERVE_DIVISOR: usize = 16;

/// Identifies a guard, a leadership, a shard or a job by its fencing token.
///
/// All holders of the clients with one name count as one, because a client could invent tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HolderId {
    Token(Revision),
    /// The checksum of the name of a client.
    Client(u32),
}

/// A number of requests, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestLoad {
    pub count: usize,
    pub bytes: usize,
}

/// The reserve of one node or client. The slots can exceed its size in bytes by one request.
#[derive(Debug)]
pub struct HolderReserve {
    capacity: RequestLoad,
    used: Mutex<ReserveUse>,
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
        Arc::new(Self { capacity, used: Mutex::default() })
    }

    /// Returns a slot for a request of `bytes`, unless the holder has used up its part.
    pub fn take(self: &Arc<Self>, holder: HolderId, bytes: usize) -> Option<ReserveSlot> {
        let mut used = self.used.lock();
        let own = used.by_holder.get(&holder).copied().unwrap_or_default();
        if used.total.count + own.count >= self.capacity.count
            || used.total.bytes + own.bytes >= self.capacity.bytes
        {
            return None;
        }
        let ReserveUse { total, by_holder } = &mut *used;
        for load in [total, by_holder.entry(holder).or_default()] {
            load.count += 1;
            load.bytes += bytes;
        }
        Some(ReserveSlot { reserve: Arc::clone(self), holder, bytes })
    }

    pub fn used(&self) -> RequestLoad {
        self.used.lock().total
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
        let mut used = self.reserve.used.lock();
        let ReserveUse { total, by_holder } = &mut *used;
        let own = by_holder.get_mut(&self.holder).expect("`take` has added the holder");
        for load in [total, &mut *own] {
            load.count -= 1;
            load.bytes -= self.bytes;
        }
        if own.count == 0 {
            by_holder.remove(&self.holder);
        }
    }
}
