//! Writes that clean up after a call that has failed or was dropped.

use std::sync::Arc;

use bytes::Bytes;

use super::Store;
use super::call::{CallContext, FromResponse, MethodCall, PlainMethod, on_response};
use super::kv::encode_command;
use super::txn::{Compare, Op, Txn, TxnResponse};
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, Result};
use crate::requests::{PendingDeletion, Request, Submission, SubmitMode, must_repeat_cleanup};
use crate::state_machine::{Command, CommandResponse};

/// The deletion of a key that its caller no longer needs.
///
/// The deletion is conditional, which makes it safe to repeat: it never deletes a key that was
/// created again, or that is attached to another lease. The lease condition also allows a client to
/// delete its own wait queue entry after it has lost access to that key.
#[derive(Clone)]
pub(crate) struct KeyDeletion {
    store: Store,
    key: Bytes,
    lease: LeaseId,
    age: KeyAge,
}

/// Identifies the version of the key that a [`KeyDeletion`] may delete.
#[derive(Clone, Copy)]
pub(crate) enum KeyAge {
    /// The key was created at this revision.
    CreatedAt(Revision),
    /// The last write of the key has this revision.
    WrittenAt(Revision),
    /// A write with an unknown outcome may have created the key after this revision.
    CreatedAfter(Revision),
}

impl KeyDeletion {
    pub(crate) fn new(store: &Store, key: Bytes, lease: LeaseId, age: KeyAge) -> Self {
        Self { store: store.unfenced(), key, lease, age }
    }

    pub(crate) fn txn(&self) -> Txn {
        let key = || self.key.clone();
        let age = match self.age {
            KeyAge::CreatedAt(at) => Compare::create_revision(key()).equals(at),
            KeyAge::WrittenAt(at) => Compare::mod_revision(key()).equals(at),
            KeyAge::CreatedAfter(at) => Compare::create_revision(key()).greater_than(at),
        };
        let attached = Compare::lease(key()).equals(self.lease);
        self.store.txn().when(attached).when(age).then(Op::delete(key()))
    }

    /// Leaves the deletion to the backend, which retries until it is applied.
    ///
    /// The backend waits until no delayed write can create the key any more.
    pub(crate) fn run_later(&self) {
        // `to_command` fails only for an empty key, and then there is nothing to delete.
        let Ok(txn) = self.txn().call.to_command() else { return };
        let key_exists = !matches!(self.age, KeyAge::CreatedAfter(_));
        let pending = PendingDeletion::new(Command::Txn(txn), key_exists);
        self.store.backend().lease_releases().delete_later(pending);
    }

    /// Submits the deletion without waiting. If it fails, the backend retries it.
    pub(crate) fn run_in_background(self) {
        // `to_command` fails only for an empty key, and then there is nothing to delete.
        let Ok(txn) = self.txn().call.to_command() else { return };
        self.store.write_in_background(Command::Txn(txn));
    }
}

impl Store {
    /// Submits a write that is safe to repeat, bypassing this handle's access checks and fences.
    ///
    /// If the write fails, the backend repeats it until it is applied. The command must be valid,
    /// because nothing checks it before it reaches the log.
    pub(crate) fn write_in_background(&self, command: Command) {
        self.repeat_in_background(PendingDeletion::new(command, true));
    }

    /// Like [`write_in_background`](Self::write_in_background), under the fences and the conditions
    /// of this handle.
    pub(crate) fn write_restricted_in_background(&self, command: Command) {
        let restriction = self.scope().restriction(&command);
        self.repeat_in_background(PendingDeletion { command, key_exists: true, restriction });
    }

    fn repeat_in_background(&self, pending: PendingDeletion) {
        let request = Request::Write(pending.encode());
        let (submission, receiver) = Submission::new(request, self.limits().request_timeout);
        let backend = Arc::clone(self.backend());
        if backend.submit(submission, SubmitMode::Async).is_err() {
            backend.lease_releases().delete_later(pending);
            return;
        }
        on_response(self, receiver.into_future(), move |result| {
            // Leave every error to the backend, which logs the errors that are final.
            let is_done = matches!(&result, Ok(Ok(response)) if !must_repeat_cleanup(response));
            if !is_done {
                backend.lease_releases().delete_later(pending);
            }
        });
    }

    /// Makes the backend submit `command` later, once no earlier write can still take effect.
    pub(crate) fn write_after_pending(&self, command: Command) {
        let pending = PendingDeletion::new(command, false);
        self.backend().lease_releases().delete_later(pending);
    }

    /// Fails if the backend has too many deletions to retry.
    ///
    /// Call this before creating a key that may have to be deleted later.
    pub(crate) fn check_pending_deletions(&self) -> Result<()> {
        self.backend().lease_releases().check_pending_deletions()
    }
}

type Cleanup = Box<dyn FnOnce(Result<&TxnResponse, &Error>) + Send>;

/// A write transaction with a `cleanup` callback. The callback runs if the transaction fails, or if
/// it is dropped while pending.
///
/// After a drop, `cleanup` runs when the result arrives, and receives that result. If the backend
/// ends first, `cleanup` does not run. In that case the backend also stops renewing its leases. So
/// if the transaction has attached a key to such a lease, the key expires.
///
/// The keys in the response have no values.
pub(crate) struct TrackedTxn {
    call: MethodCall<PlainMethod<CommandResponse, true>>,
    /// `None` after the response has arrived.
    pending: Option<PendingTxn>,
}

/// What a [`TrackedTxn`] needs when its response arrives.
struct PendingTxn {
    /// The builder of the transaction. It converts the response.
    txn: Txn,
    cleanup: Cleanup,
}

impl TrackedTxn {
    pub(crate) fn new(
        txn: Txn,
        cleanup: impl FnOnce(Result<&TxnResponse, &Error>) + Send + 'static,
    ) -> Result<Self> {
        let store = txn.call.store();
        let command = txn.call.to_command().map(Command::Txn);
        match command.and_then(|command| encode_command(store, &command)) {
            Ok(payload) => {
                let call = MethodCall::new(store, PlainMethod::new(Request::Write(payload)));
                Ok(Self { call, pending: Some(PendingTxn { txn, cleanup: Box::new(cleanup) }) })
            }
            Err(error) => {
                cleanup(Err(&error));
                Err(error)
            }
        }
    }

    pub(crate) async fn run(mut self, context: &CallContext) -> Result<TxnResponse> {
        let result = self.call.complete(context).await;
        self.finish(result)
    }

    fn finish(mut self, result: Result<CommandResponse>) -> Result<TxnResponse> {
        let PendingTxn { txn, cleanup } =
            self.pending.take().expect("only this method and `drop` take it");
        let result = result.and_then(|response| txn.call.convert_applied(response));
        if let Err(error) = &result {
            cleanup(Err(error));
        }
        result
    }
}

impl Drop for TrackedTxn {
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else { return };
        let Some(PendingTxn { txn, cleanup }) = self.pending.take() else { return };
        on_response(self.call.store(), receiver, move |result| {
            if let Ok(result) = result {
                let response = result.and_then(CommandResponse::from_response);
                cleanup(response.and_then(|response| txn.call.convert_applied(response)).as_ref());
            }
        });
    }
}
