//! What the holders of all managed leases of a backend report to its agent, from their own threads.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::leaving::LeavingKeys;
use crate::base::ids::{Index, LeaseId};
use crate::base::latch::Latch;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use crate::base::waker_set::WakerSet;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::Revoke;
use crate::state_machine::txn::TxnCommand;
use crate::state_machine::{Command, EncodedCommand, KeyAge, Restriction};

/// The state that the holders of leases share with the agent.
///
/// It includes the two queues that the agent processes: released leases, and keys to delete.
#[derive(Debug, Default)]
pub struct HolderState {
    pub guards: LiveGuards,
    pub leaving: Arc<LeavingKeys>,
    /// Whether the backend is closing, and has ended all managed leases.
    is_closed: AtomicBool,
    /// Whether `released` has entries. Can be read without locking `released`.
    has_releases: AtomicBool,
    /// The leases to stop renewing. A lease may be reported twice.
    released: Mutex<Vec<ManagedLeaseId>>,
    /// Whether `deletions` has entries. Can be read without locking `deletions`.
    has_deletions: AtomicBool,
    /// The reported deletions, keyed by their encoded commands, so that each deletion is stored
    /// once. If a holder creates the same key several times, each creation has its own deletion.
    deletions: Mutex<BTreeMap<Bytes, PendingDeletion>>,
    /// The number of unfinished deletions, including those that `take_deletions` has returned.
    pending_count: AtomicUsize,
    /// The encoded size of all unfinished deletions.
    pending_bytes: AtomicUsize,
}

/// The identity of a managed lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManagedLeaseId {
    pub lease: LeaseId,
    /// The log index of the grant. It is part of the identity, because the ID of an expired lease
    /// may be granted again.
    pub grant_index: Index,
    /// A number that is unique within the agent. It distinguishes the holders of the same lease.
    pub number: u64,
}

impl ManagedLeaseId {
    /// Returns a command that revokes this lease, but no later lease with the same ID.
    pub fn revocation(&self) -> Revoke {
        Revoke { lease: self.lease, granted_at: self.grant_index, scope: Bytes::new() }
    }
}

/// The maximum number of pending deletions. At the limit, calls that could add another one fail.
pub const MAX_PENDING_DELETIONS: usize = 1 << 16;

/// The maximum encoded size of pending deletions, in bytes.
///
/// Keys of the usual length never reach this limit. With the longest keys that a request can hold,
/// [`MAX_PENDING_DELETIONS`] alone would allow 60 GB.
pub const MAX_PENDING_DELETION_BYTES: usize = 64 << 20;

/// A deletion that the agent executes because a holder could not complete it.
///
/// The key to delete is attached to a lease, but the caller that created the key no longer uses it.
/// The release, the failure and the ack of a job count too, because they delete its claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingDeletion {
    /// Deletes the key only if it is still the one that the holder created. Applying the command
    /// again is therefore harmless, even after another client has created the key again.
    pub command: Command,
    /// Whether the key is known to exist. If false, a write that is still in progress may create
    /// the key, and the deletion must not be applied before that write.
    pub key_exists: bool,
    /// The conditions without which the command has no effect.
    pub restriction: Restriction,
    /// The full key, if it belongs to a guard or a waiter. `None` for claims and leases.
    pub key: Option<Bytes>,
}

impl PendingDeletion {
    /// Creates a deletion without conditions.
    pub fn new(command: Command, key_exists: bool) -> Self {
        Self { command, key_exists, restriction: Restriction::default(), key: None }
    }

    /// Creates the deletion of a full `key`: see [`TxnCommand::release`].
    pub fn of_key(key: Bytes, lease: LeaseId, age: KeyAge) -> Self {
        let command = Command::Txn(TxnCommand::release(key.clone(), lease, age));
        let key_exists = !matches!(age, KeyAge::CreatedAfter(_));
        Self { key: Some(key), ..Self::new(command, key_exists) }
    }

    pub fn encode(&self) -> EncodedCommand {
        EncodedCommand::restricted(&self.command, &self.restriction)
    }
}

/// Returns the error for sessions of a backend that is closing.
pub fn closing_error() -> Error {
    Error::new(ErrorKind::Closed, "the node or the client is closing")
}

impl HolderState {
    /// Records that the backend is closing. It manages no leases from now on.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    pub(super) fn report_release(&self, lease: ManagedLeaseId) {
        self.released.lock().push(lease);
        self.has_releases.store(true, Ordering::SeqCst);
    }

    /// Takes the releases that were reported since the last call.
    pub fn take_releases(&self) -> Vec<ManagedLeaseId> {
        if !self.has_releases.load(Ordering::SeqCst) {
            return Vec::new();
        }
        let mut released = self.released.lock();
        self.has_releases.store(false, Ordering::SeqCst);
        std::mem::take(&mut *released)
    }

    /// Makes the agent delete a key, at its next tick or later.
    pub fn delete_later(&self, pending: PendingDeletion) {
        let encoded = pending.encode().payload.freeze();
        let bytes = encoded.len();
        if let Some(key) = &pending.key {
            self.leaving.begin_retries(&encoded, key);
        }
        let mut deletions = self.deletions.lock();
        if deletions.insert(encoded, pending).is_none() {
            self.pending_count.fetch_add(1, Ordering::SeqCst);
            self.pending_bytes.fetch_add(bytes, Ordering::SeqCst);
        }
        drop(deletions);
        self.has_deletions.store(true, Ordering::SeqCst);
    }

    /// Fails if too many deletions are pending.
    ///
    /// Call this before creating a key that may have to be deleted later.
    pub fn check_pending_deletions(&self) -> Result<()> {
        let count = self.pending_count.load(Ordering::SeqCst);
        let bytes = self.pending_bytes.load(Ordering::SeqCst);
        let text = if count >= MAX_PENDING_DELETIONS {
            format!("too many pending key deletions: {count} (limit {MAX_PENDING_DELETIONS})")
        } else if bytes >= MAX_PENDING_DELETION_BYTES {
            format!(
                "pending key deletions too large: {bytes} bytes \
                 (limit {MAX_PENDING_DELETION_BYTES})"
            )
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    /// Returns whether a key is leaving, or a deletion is unfinished.
    pub(super) fn is_deleting(&self) -> bool {
        // Look at the keys first, because a key whose write has failed becomes a deletion.
        !self.leaving.is_empty() || self.pending_count.load(Ordering::SeqCst) > 0
    }

    /// Takes the deletions that were reported since the last call.
    pub fn take_deletions(&self) -> Vec<PendingDeletion> {
        if !self.has_deletions.load(Ordering::SeqCst) {
            return Vec::new();
        }
        let mut deletions = self.deletions.lock();
        self.has_deletions.store(false, Ordering::SeqCst);
        std::mem::take(&mut *deletions).into_values().collect()
    }

    /// Records that a deletion from `take_deletions` is done or was a duplicate.
    ///
    /// `bytes` is the size of the encoded deletion.
    pub fn finish_deletion(&self, bytes: usize) {
        let pending_count = self.pending_count.fetch_sub(1, Ordering::SeqCst);
        let pending_bytes = self.pending_bytes.fetch_sub(bytes, Ordering::SeqCst);
        assert!(pending_count > 0 && pending_bytes >= bytes, "a deletion is finished only once");
    }

    /// Returns two counts: the releases that the agent has not processed, and the unfinished
    /// deletions.
    #[cfg(any(test, feature = "internals"))]
    pub fn sizes(&self) -> (usize, usize) {
        (self.released.lock().len(), self.pending_count.load(Ordering::SeqCst))
    }
}

/// The holds for guards, of all sessions of a backend.
#[derive(Debug, Default)]
pub struct LiveGuards {
    count: AtomicUsize,
    /// Set when the guards must finish, because the backend will close.
    pub stop: Latch,
    /// The tasks that wait until no guard is left.
    wakers: Arc<WakerSet>,
}

impl LiveGuards {
    pub fn add(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    pub fn remove(&self) {
        let before = self.count.fetch_sub(1, Ordering::SeqCst);
        if before == 1 && self.stop.is_set() {
            self.wakers.wake();
        }
    }

    /// Asks the guards to stop, and waits until none is left.
    pub async fn stop_all(&self) {
        self.stop.set();
        self.wakers.wait_until(|| self.count.load(Ordering::SeqCst) == 0).await;
    }
}
