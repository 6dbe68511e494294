//! Which leases have a grace after an outage (`cluster/replication/lease_clock.rs`).
//!
//! The end of a lease does harm if it takes a living process out of a list, deletes data, costs a
//! job an attempt, or hides the version of a client. A lock, a leadership or a shard is different:
//! its holder has given it up at its own deadline, so a grace would only delay the next holder.
//!
//! Only the leader uses this module, to choose its ticks. No effect of an entry depends on it.

use super::StateMachine;
use super::holder_keys::is_holder_key;
use super::reserved::{ReservedKind, ReservedParts};
use crate::base::ids::LeaseId;

impl StateMachine {
    /// Returns the last millisecond of the lease that expires first, among those with a grace.
    ///
    /// This visits the keys of all leases that expire earlier.
    pub fn first_graced_expiry(&self) -> Option<u64> {
        let leases = &self.state.leases;
        let alive = |id: LeaseId| leases.get(id).filter(|lease| leases.is_alive(lease));
        let is_graced = |id: &LeaseId| {
            alive(*id).is_some_and(|lease| {
                lease.stated_version().is_some() || lease.keys().any(|key| self.has_grace(key, *id))
            })
        };
        let first_graced = leases.ids_by_expiry().find(is_graced);
        self.jobs.claim_leases().chain(first_graced).filter_map(|id| alive(id)?.until).min()
    }

    fn has_grace(&self, key: &[u8], lease: LeaseId) -> bool {
        if let Some(reserved) = ReservedParts::parse(key) {
            return reserved.kind == ReservedKind::Group;
        }
        // Clients of etcd name the keys of locks, of candidates and often of registrations after
        // their leases. Only a lock can be told apart, because it has no value.
        !is_holder_key(key, lease)
            || self.mvcc().view().get(key).is_some_and(|kv| kv.value_len() > 0)
    }
}
