//! Keys that a session holds, and the transactions that commit only while it does.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;

use super::Txn;
use crate::api::call::{Notice, PendingResponse};
use crate::api::watch::Watcher;
use crate::api::{SessionRef, Store};
use crate::backend::KeyIdentity;
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::mvcc::{KeyRange, KeyValue};
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, OpCommandResponse, TxnCommand,
    TxnCommandResponse,
};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::waker_set::{WakerSet, WakerSlot};

/// One generation of a key on the lease of a session, such as the key of a lock.
///
/// Its holder can ask without I/O whether it is lost. A node reads its own state for that. A client
/// has a pending request, to which its member responds when the key is gone.
pub(crate) struct Fence {
    pub(crate) store: Store,
    pub(crate) session_ref: SessionRef,
    /// Without the prefix of the store handle.
    pub(crate) key: Bytes,
    /// With the prefix of the store handle.
    identity: KeyIdentity,
    /// Whether the key is known to be gone or is being deleted. Never becomes false again.
    is_removed: AtomicBool,
    /// The tasks to wake when `is_removed` becomes true, or when the member responds.
    removal_wakers: Arc<WakerSet>,
    /// `None` on a node.
    lookup: Option<Mutex<KeyLookup>>,
}

/// The request with which a client waits until its key is gone.
enum KeyLookup {
    Pending(PendingResponse),
    /// After an error, the client cannot detect a loss, so the key counts as lost too.
    Ended(Option<Error>),
}

impl Fence {
    /// Creates the fence of a key whose creation the handle has seen.
    ///
    /// Fails on a client that has too many pending requests.
    pub(crate) fn new(
        store: &Store,
        session_ref: SessionRef,
        key: Bytes,
        create_revision: Revision,
    ) -> Result<Self> {
        let (full_key, lease) = (store.scope().full_key(key.clone())?, session_ref.lease());
        let identity = KeyIdentity { key: full_key, create_revision, lease };
        let lookup = store.monitor_key(&identity)?.map(|it| Mutex::new(KeyLookup::Pending(it)));
        Ok(Self {
            store: store.clone(),
            session_ref,
            key,
            identity,
            is_removed: AtomicBool::new(false),
            removal_wakers: Arc::default(),
            lookup,
        })
    }

    /// Records that the key is gone. The caller must hold no lock: see [`WakerSet::wake`].
    pub(crate) fn mark_removed(&self) {
        if !self.is_removed.swap(true, Ordering::SeqCst) {
            self.removal_wakers.wake();
        }
    }

    fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::SeqCst)
    }

    /// Returns the fencing token, which is the create revision of the key.
    pub(crate) fn token(&self) -> Revision {
        self.identity.create_revision
    }

    /// Returns whether `kv`, a version of the key, has this generation and the lease.
    pub(crate) fn matches(&self, kv: &KeyValue) -> bool {
        self.identity.matches(kv)
    }

    /// Returns whether the key is lost: its session has ended or it is gone.
    ///
    /// The check of the session is exact. The check of the key uses the state of a member, which
    /// may be old.
    pub(crate) fn is_lost(&self) -> bool {
        self.is_removed() || self.session_ref.is_lost() || !self.key_exists()
    }

    fn key_exists(&self) -> bool {
        if self.store.check_open().is_err() {
            return false;
        }
        let exists = match &self.lookup {
            Some(lookup) => lookup.lock().is_pending(&self.removal_wakers),
            None => {
                let Ok(reader) = self.store.reader() else { return false };
                let found = reader.get(&self.identity.key, None);
                found.is_ok_and(|(_, kv)| kv.is_some_and(|kv| self.matches(&kv)))
            }
        };
        if !exists {
            self.mark_removed();
        }
        exists
    }

    /// Returns the time until which the key exists, unless another client removes it.
    ///
    /// This needs no I/O. After the key is lost, the returned time is never in the future.
    pub(crate) fn valid_until(&self) -> Instant {
        self.session_ref.valid_until(|| self.is_lost())
    }

    /// Returns the error for operations after the loss.
    pub(crate) fn lost_error(&self) -> Error {
        let key = self.key.escape_ascii().to_string();
        let name = key.rsplit_once('/').map_or(&*key, |(name, _)| name);
        let failure = self.lookup.as_ref().and_then(|lookup| lookup.lock().failure());
        let cause = if self.session_ref.is_lost() {
            "its session has ended: acquire it again with a new session".to_owned()
        } else if let Some(failure) = failure {
            format!("the key \"{key}\" cannot be watched ({failure}): acquire it again")
        } else {
            format!("the key \"{key}\" with token {} is gone: acquire it again", self.token())
        };
        self.session_ref.lost_error(format!("\"{name}\" is no longer held, because {cause}"))
    }

    /// Returns a future that completes when the key, which existed at `revision`, may be gone.
    pub(crate) fn changed_after(self: &Arc<Self>, revision: Revision) -> Result<FenceChanged> {
        let watch = || self.store.watch(self.key.clone()).from_revision(revision.next()).start();
        Ok(FenceChanged {
            fence: Arc::clone(self),
            removal_waker: WakerSlot::new(&self.removal_wakers),
            watcher: self.lookup.is_none().then(watch).transpose()?,
        })
    }

    /// Returns a future that completes when the key is lost.
    pub(crate) fn lost(self: &Arc<Self>) -> Notice {
        let fence = Arc::clone(self);
        Notice::new(&self.store, async move {
            let until_lost = async {
                loop {
                    // The check sees this revision or a newer one, so no change is missed.
                    let revision = fence.store.info().revision;
                    if fence.is_lost() {
                        return Ok(());
                    }
                    drop(fence.changed_after(revision)?.await);
                }
            };
            drop(fence.session_ref.run(until_lost).await);
        })
    }

    /// Creates a transaction that commits only while the key is held.
    pub(crate) fn txn(self: &Arc<Self>) -> Txn {
        let mut txn = self.store.txn();
        txn.call.guard = Some(Arc::clone(self));
        txn
    }

    /// Returns a transaction that runs `txn` only while the key is held.
    ///
    /// Fails if the key is known to be lost.
    pub(in crate::api) fn guard_txn(&self, txn: TxnCommand) -> Result<TxnCommand> {
        if self.is_lost() {
            return Err(self.lost_error());
        }
        let condition = |target| {
            let range = KeyRange::key(self.identity.key.clone());
            CompareCondition { range, operator: CompareOperator::Equal, target }
        };
        let compares = vec![
            condition(CompareTarget::CreateRevision(self.identity.create_revision)),
            condition(CompareTarget::Lease(self.identity.lease)),
        ];
        Ok(TxnCommand { compares, success: vec![OpCommand::Txn(txn)], failure: Vec::new() })
    }

    /// Returns the response to the transaction that was passed to [`guard_txn`](Self::guard_txn).
    ///
    /// Fails if the key was lost, so that the transaction did not run.
    pub(in crate::api) fn unwrap_guarded(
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

impl fmt::Debug for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence")
            .field("key", &format_args!("\"{}\"", self.key.escape_ascii()))
            .field("create_revision", &self.identity.create_revision)
            .field("lease", &self.identity.lease)
            // A full check could record a loss and wake tasks, which printing must not do.
            .field("is_lost", &(self.is_removed() || self.session_ref.is_lost()))
            .finish_non_exhaustive()
    }
}

impl KeyLookup {
    /// Returns whether the member has not responded yet. Its response then wakes `wakers`.
    fn is_pending(&mut self, wakers: &Arc<WakerSet>) -> bool {
        let Self::Pending(response) = self else { return false };
        let waker = Waker::from(Arc::clone(wakers));
        let Poll::Ready(result) = Pin::new(response).poll(&mut Context::from_waker(&waker)) else {
            return true;
        };
        *self = Self::Ended(result.err());
        false
    }

    fn failure(&self) -> Option<String> {
        match self {
            Self::Ended(Some(error)) => Some(error.to_string()),
            Self::Pending(_) | Self::Ended(None) => None,
        }
    }
}

/// A future that completes when the key of a [`Fence`] may be gone.
///
/// It does not detect the end of the session, because everything that waits runs in
/// [`SessionRef::run`].
pub(crate) struct FenceChanged {
    fence: Arc<Fence>,
    removal_waker: WakerSlot,
    /// `None` on a client.
    watcher: Option<Watcher>,
}

impl Future for FenceChanged {
    type Output = Result<()>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Self { fence, removal_waker, watcher } = self.get_mut();
        // Set the waker first. Otherwise the key could be lost unnoticed after the check.
        removal_waker.set(context.waker());
        match watcher {
            _ if fence.is_removed() => Poll::Ready(Ok(())),
            Some(watcher) => watcher.poll_event(context, &|event| !fence.matches(event.kv())),
            None if fence.key_exists() => Poll::Pending,
            None => Poll::Ready(Ok(())),
        }
    }
}
