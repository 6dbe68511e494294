//! Wait queues, on which locks, elections, semaphores and double barriers are built.
//!
//! A wait queue orders callers that wait for their turn. The job queue in `queue/` is unrelated:
//! the state machine orders its jobs.
//!
//! A wait queue is a directory: all keys with a common prefix that ends with "/". Each entry of the
//! queue is one key that is attached to the lease of a session. The order follows the create
//! revisions. Each kind of entry waits for certain earlier entries to leave:
//!
//! ```text
//!   lock, election     waits for all entries before it
//!   reader             .. for the writers before it
//!   writer             .. for the readers and the writers before it
//!   semaphore          .. until fewer than n entries are before it
//! ```
//!
//! Only entering (`enter.rs`) and leaving a queue are writes. To find out whose turn it is, a
//! caller asks one member (`turn.rs`), whose state may be out of date. This is safe if the state
//! has the caller's entry, because a new entry always has a higher create revision than the
//! existing ones. So an entry that is first stays first until its key is deleted.
//!
//! # Invariants
//!
//! These rules apply to the entries of sessions. `leased.rs` describes all other entries.
//!
//! - Two entries never have the same key: its name contains the lease, the id of the member or the
//!   client, and a number that this member or client uses only once. So a late deletion cannot
//!   delete the key of another entry. etcd's clients use only the lease as the name.
//!   Only create revisions decide the order, so these clients can wait in a queue that has etcd's
//!   layout (`name.rs`).
//! - Entries do not wait for other keys in the directory ([`is_wait_queue_entry`]). If a client
//!   overwrites the key of an entry without setting its lease, the entry leaves the queue, and its
//!   holder detects that.
//! - If a caller no longer needs its key, the key is deleted, even if it is unknown whether the key
//!   was created. If the deletion is rejected or fails, the node retries it until it is applied
//!   (`api/cleanup.rs`). A delayed write never creates the key again after that.
//!   If the node itself ends, the key stays until its lease expires.
//! - A loss is permanent: an entry that was seen to be lost never becomes valid again. However, a
//!   holder does not notice a loss if another client overwrites its key without the lease, and
//!   attaches the key to the lease again before the holder checks.

mod backlog;
mod contenders;
mod enter;
mod entry;
mod first_entry;
mod leased;
pub(super) mod listing;
mod rule;
mod turn;
mod view;

#[cfg(test)]
mod tests;

use bytes::Bytes;

pub(super) use self::backlog::LockCaller;
pub(super) use self::contenders::ContenderQuery;
pub use self::contenders::{Contender, Contenders};
pub(super) use self::enter::{Entered, EntryRequest, may_have_lost_reads};
pub(super) use self::entry::WaitQueueEntry;
pub use self::leased::LeasedKey;
pub(super) use self::leased::{set_barrier_key, wait_with_lease};
use self::view::WaitQueueReader;
pub(super) use self::view::{ReadMode, Selection};
pub(super) use crate::api::{EntryOptions, Sharing, entry_suffix};
use crate::api::{KeyRange, KeyValue, Store, is_entry_name};
use crate::base::ids::Revision;
use crate::coordination::name::ObjectName;
use crate::error::Result;

/// A wait queue: a directory of keys in a store.
#[derive(Clone, Debug)]
pub(super) struct WaitQueue {
    pub(super) store: Store,
    /// The common prefix of the queue's keys. It ends with "/".
    pub(super) directory: Bytes,
}

impl WaitQueue {
    /// Returns the wait queue in the directory of `name`. Fails if the name is empty.
    pub(super) fn new(store: &Store, name: &ObjectName) -> Result<Self> {
        Ok(Self { store: store.clone(), directory: name.directory()? })
    }

    pub(super) fn range(&self) -> KeyRange {
        KeyRange::prefix(self.directory.clone())
    }

    /// Returns the revision of the read, and the oldest entry.
    ///
    /// To learn when the oldest entry may change, watch for events after that revision.
    pub(super) async fn first(&self, mode: ReadMode<'_>) -> Result<(Revision, Option<KeyValue>)> {
        let reader = WaitQueueReader { store: &self.store, own_key: None, mode };
        let view = reader.read(&[(&self.directory, Selection::First)]).await?;
        Ok((view.revision, view.into_entries().pop()))
    }
}

/// Returns whether a key is an entry of the wait queue in `directory`, and not other data.
pub(super) fn is_wait_queue_entry(directory: &[u8], kv: &KeyValue) -> bool {
    kv.key().strip_prefix(directory).is_some_and(|name| is_entry_name(name, kv.lease_or_zero()))
}

/// Returns whether a key is an entry of any wait queue. Always false for a deleted key.
pub(crate) fn is_entry_of_any_wait_queue(kv: &KeyValue) -> bool {
    let name_len = kv.key().iter().rev().take_while(|byte| **byte != b'/').count();
    is_wait_queue_entry(&kv.key()[..kv.key().len() - name_len], kv)
}
