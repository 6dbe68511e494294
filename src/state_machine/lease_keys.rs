//! Lists the keys that are attached to a lease.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{KEYS_PER_CHANGE, StateMachine};
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{KeyValue, RevisionPin};

/// The keys of a lease at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaseKeys {
    /// The keys in order.
    Listed(Vec<Bytes>),
    /// The lease has too many keys to copy in the event loop. The caller must search this pinned
    /// revision for the keys itself.
    Pinned(RevisionPin),
}

impl Default for LeaseKeys {
    fn default() -> Self {
        Self::Listed(Vec::new())
    }
}

impl StateMachine {
    /// Returns the keys of a lease as of the newest revision, which must be published.
    pub fn lease_keys(&self, id: LeaseId) -> Result<LeaseKeys> {
        let Some(lease) = self.state.leases.get(id) else { return Ok(LeaseKeys::default()) };
        let detached = self.unfinished.as_ref().map(|unfinished| unfinished.detached.as_slice());
        // The limit is lower while a command is unfinished, because each key then needs a lookup in
        // the store, which costs as much as a change.
        let max_keys =
            self.limits.max_changes * if detached.is_some() { 1 } else { KEYS_PER_CHANGE };
        if lease.keys().len() + detached.map_or(0, <[_]>::len) > max_keys {
            return self.reader().pin(None).map(LeaseKeys::Pinned);
        }

        let Some(detached) = detached else {
            return Ok(LeaseKeys::Listed(lease.keys().map(Bytes::copy_from_slice).collect()));
        };
        // The unfinished command has already attached and detached keys, but the result must
        // describe the store before that command, which `view` shows. So add the keys that the
        // command has detached, then keep only the keys that have this lease in `view`.
        let detached = detached.iter().filter(|before| before.lease_or_zero() == id);
        let keys: BTreeSet<&[u8]> = lease.keys().chain(detached.map(KeyValue::key)).collect();
        let view = self.mvcc.view();
        let is_attached = |key: &&[u8]| view.get(key).is_some_and(|kv| kv.lease_or_zero() == id);
        let keys = keys.into_iter().filter(is_attached);
        Ok(LeaseKeys::Listed(keys.map(Bytes::copy_from_slice).collect()))
    }
}
