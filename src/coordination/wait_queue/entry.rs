//! One entry of a wait queue, and everything that its holder can ask about it.

use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::WaitQueueView;
use super::changes::WaitQueueChanged;
use super::view;
use crate::api::Store;
use crate::api::call::Notice;
use crate::coordination::SessionRef;
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::managed_lease::WakerSet;
use crate::mvcc::{KeyRange, KeyValue};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, OpCommandResponse, TxnCommand,
    TxnCommandResponse,
};
use crate::sync::atomic::{AtomicBool, Ordering};

/// A key in a wait queue, with what this process knows about it.
///
/// The claim on an item of a work [`Queue`](crate::queue::Queue) is held and lost like a lock, so
/// its key uses this type too. The item itself is not an entry.
pub(crate) struct WaitQueueEntry {
    pub(crate) store: Store,
    pub(in crate::coordination) session_ref: SessionRef,
    /// Without the prefix of the store handle.
    pub(crate) key: Bytes,
    /// With the prefix of the store handle.
    pub(super) full_key: Bytes,
    /// The create revision of the key. It is also the fencing token.
    pub(crate) create_revision: Revision,
    /// Whether the key is known to be gone or is being deleted. Never becomes false again.
    is_removed: AtomicBool,
    /// The tasks to wake when `is_removed` becomes true.
    pub(super) removal_wakers: Arc<WakerSet>,
    /// Whether the deletion of the key was requested. Reset if the request fails.
    pub(super) deletion_requested: AtomicBool,
}

impl WaitQueueEntry {
    pub(in crate::coordination) fn new(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        Ok(Self {
            store: store.clone(),
            session_ref,
            full_key: store.scope().full_key(key.clone())?,
            key,
            create_revision,
            is_removed: AtomicBool::new(false),
            removal_wakers: Arc::default(),
            deletion_requested: AtomicBool::new(false),
        })
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::SeqCst)
    }

    /// Returns whether the entry is lost: its session has ended or its key is gone.
    ///
    /// The check of the session is exact. The check of the key uses the state of this member, which
    /// may be old.
    pub(in crate::coordination) fn is_lost(&self) -> bool {
        self.is_removed() || self.session_ref.is_lost() || !self.key_exists()
    }

    /// Returns the time until which no other client can take the turn of this entry.
    ///
    /// This needs no I/O. Another client can end the turn earlier by deleting the key or revoking
    /// the lease. After the entry is lost, the returned time is never in the future.
    pub(in crate::coordination) fn valid_until(&self) -> Instant {
        self.session_ref.valid_until(|| self.is_lost())
    }

    /// Records that the key is gone. The caller must hold no lock: see [`WakerSet::wake`].
    pub(in crate::coordination) fn mark_removed(&self) {
        if !self.is_removed.swap(true, Ordering::SeqCst) {
            self.removal_wakers.wake();
        }
    }

    /// Returns whether this member's state contains the key, still attached to its lease.
    ///
    /// This member must have applied the log entry that created the key.
    fn key_exists(&self) -> bool {
        let Ok(reader) = self.store.node().reader() else { return false };
        let found = reader.get(&self.full_key, None);
        let exists = found.is_ok_and(|(_, kv)| kv.is_some_and(|kv| self.matches(&kv)));
        if !exists {
            self.mark_removed();
        }
        exists
    }

    /// Returns whether `kv` is the key of this entry, still attached to its lease.
    ///
    /// Other entries ignore a key without its lease, so the holder must not rely on such a key. The
    /// create revision of a deleted key is 0.
    pub(super) fn matches(&self, kv: &KeyValue) -> bool {
        kv.create_revision() == self.create_revision
            && kv.lease() == self.session_ref.managed_lease.lease()
    }

    /// Returns the error for operations on a lost entry.
    pub(in crate::coordination) fn lost_error(&self) -> Error {
        let key = self.key.escape_ascii().to_string();
        let name = key.rsplit_once('/').map_or(&*key, |(name, _)| name);
        let cause = if self.session_ref.is_lost() {
            "its session has ended: acquire it again with a new session".to_owned()
        } else {
            let token = self.create_revision;
            format!("the key \"{key}\" with token {token} is gone: acquire it again")
        };
        self.session_ref.lost_error(format!("\"{name}\" is no longer held, because {cause}"))
    }

    /// Calls `query` with this member's view of the queues, and returns its result.
    ///
    /// Also returns a revision. To learn when the result may change, call
    /// [`changed_after`](Self::changed_after) with it. Fails if the entry is lost.
    pub(in crate::coordination) fn inspect<T>(
        &self,
        query: impl FnOnce(&WaitQueueView<'_>) -> Result<T>,
    ) -> Result<(Revision, T)> {
        let result = view::inspect(&self.store, self.create_revision, query)?;
        if self.is_lost() { Err(self.lost_error()) } else { Ok(result) }
    }

    /// Returns a future that completes when the key changes after `revision`.
    pub(in crate::coordination) fn changed_after(
        self: &Arc<Self>,
        revision: Revision,
    ) -> Result<WaitQueueChanged> {
        WaitQueueChanged::new(self, revision)
    }

    /// Returns a future that completes when the entry is lost.
    pub(in crate::coordination) fn lost(self: &Arc<Self>) -> Notice {
        let entry = Arc::clone(self);
        Notice::new(self.store.node(), async move {
            let until_lost = async {
                loop {
                    let (revision, ()) = entry.inspect(|_| Ok(()))?;
                    drop(entry.changed_after(revision)?.await);
                }
            };
            drop(entry.session_ref.run::<()>(until_lost).await);
        })
    }

    /// Returns a transaction that runs `txn` only while this entry is held.
    ///
    /// Fails if the entry is known to be lost.
    pub(crate) fn guard_txn(&self, txn: TxnCommand) -> Result<TxnCommand> {
        if self.is_lost() {
            return Err(self.lost_error());
        }
        let condition = |target| {
            let range = KeyRange::key(self.full_key.clone());
            CompareCondition { range, operator: CompareOperator::Equal, target }
        };
        let compares = vec![
            condition(CompareTarget::CreateRevision(self.create_revision)),
            condition(CompareTarget::Lease(self.session_ref.managed_lease.lease())),
        ];
        Ok(TxnCommand { compares, success: vec![OpCommand::Txn(txn)], failure: Vec::new() })
    }

    /// Returns the response to the transaction that was passed to [`guard_txn`](Self::guard_txn).
    ///
    /// Fails if the entry was lost, so that the transaction did not run.
    pub(crate) fn unwrap_guarded(
        &self,
        response: TxnCommandResponse,
    ) -> Result<TxnCommandResponse> {
        let revision = response.revision;
        match response.responses.into_iter().next() {
            Some(OpCommandResponse::Txn(inner)) => Ok(TxnCommandResponse { revision, ..inner }),
            _ if !response.succeeded => {
                self.mark_removed();
                Err(self.lost_error())
            }
            _ => {
                Err(Error::corrupt("a guarded transaction has no response").with_unknown_outcome())
            }
        }
    }
}

impl fmt::Debug for WaitQueueEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WaitQueueEntry")
            .field("key", &format_args!("\"{}\"", self.key.escape_ascii()))
            .field("create_revision", &self.create_revision)
            .field("lease", &self.session_ref.managed_lease.lease())
            // A full check could record a loss and wake tasks, which printing must not do.
            .field("is_lost", &(self.is_removed() || self.session_ref.is_lost()))
            .finish_non_exhaustive()
    }
}
