//! Writes that clean up after a call that has failed or was dropped.

use std::sync::Arc;

use bytes::Bytes;

use super::Store;
use super::call::{CallContext, PlainCall, on_response};
use super::encode::encode_command;
use super::lag::record_round_trip;
use super::retry::{MIN_PAUSE, pause};
use super::txn::{Op, Txn, TxnConverter, TxnResponse};
use crate::base::ids::LeaseId;
use crate::base::time::Instant;
use crate::error::{Error, Result};
use crate::requests::command::{self, Encoded};
use crate::requests::{
    LeavingKey, PendingDeletion, ResponseValue, Submission, SubmitMode, must_repeat_cleanup,
};
use crate::state_machine::txn::TxnCommand;
use crate::state_machine::{Command, KeyAge};

/// The deletion of a key that its caller no longer needs: see [`PendingDeletion::of_key`].
///
/// Its condition on the lease allows a client to delete its own wait queue entry after it has lost
/// access to that key.
#[derive(Clone)]
pub(crate) struct KeyDeletion {
    store: Store,
    /// The key, with the prefix of its scope.
    key: Bytes,
    lease: LeaseId,
    age: KeyAge,
}

impl KeyDeletion {
    /// `key` lacks the prefix of `store`.
    pub(crate) fn new(store: &Store, key: Bytes, lease: LeaseId, age: KeyAge) -> Self {
        Self::of_full_key(store, store.scope().add_prefix(key), lease, age)
    }

    pub(super) fn of_full_key(store: &Store, key: Bytes, lease: LeaseId, age: KeyAge) -> Self {
        Self { store: store.unfenced(), key, lease, age }
    }

    fn pending(&self) -> PendingDeletion {
        PendingDeletion::of_key(self.key.clone(), self.lease, self.age)
    }

    /// Deletes the key, and returns whether it still existed.
    ///
    /// If the write fails, the backend retries it and calls `on_failure`, even if the future was
    /// dropped.
    pub(crate) async fn run(
        self,
        context: &CallContext,
        on_failure: impl FnOnce() + Send + 'static,
    ) -> Result<bool> {
        let store = self.store.clone();
        let key = self.key.clone();
        let encoded =
            encode_command(&store, TxnCommand::release(key.clone(), self.lease, self.age));
        let tracked = TrackedWrite::new(&store, encoded, move |_, result| {
            if result.is_err() {
                self.run_in_background();
                on_failure();
            }
        });
        Ok(tracked?.of_wait_queue(Some(key)).run(context).await?.0.succeeded)
    }

    /// Leaves the deletion to the backend, which retries until it is applied.
    ///
    /// The backend waits until no delayed write can create the key any more.
    pub(crate) fn run_later(&self) {
        self.store.backend().caller_state().holders.delete_later(self.pending());
    }

    /// Submits the deletion without waiting. If it fails, the backend retries it.
    pub(crate) fn run_in_background(self) {
        // The caller knows that the write which creates the key has ended.
        self.store.repeat_in_background(PendingDeletion { key_exists: true, ..self.pending() });
    }
}

/// A transaction whose last operation deletes the key of a holder. It is encoded already, so the
/// holder can mark its key as lost before the transaction is submitted.
pub(crate) struct ReleaseTxn {
    converter: TxnConverter,
    encoded: Encoded<command::Txn>,
}

impl ReleaseTxn {
    /// `store` must have the fence of `key`. Fails if the transaction is invalid or not permitted.
    pub(crate) fn new(store: &Store, ops: Vec<Op>, key: Bytes) -> Result<Self> {
        let txn = store.txn().then(ops).then(Op::delete(key));
        let command = txn.call.to_command()?;
        command.check(store.backend_limits().max_txn_ops, store.scope().prefix_len())?;
        let encoded = encode_command(store, command)?;
        Ok(Self { converter: txn.call.into_converter(), encoded })
    }

    /// Runs the transaction. If it fails, `deletion` runs in the background instead.
    pub(crate) async fn run(
        self,
        deletion: KeyDeletion,
        context: &CallContext,
    ) -> Result<TxnResponse> {
        let Self { converter, encoded } = self;
        let key = deletion.key.clone();
        let tracked = TrackedWrite::new(&converter.store, Ok(encoded), move |_, result| {
            if result.is_err() {
                deletion.run_in_background();
            }
        });
        let applied = tracked?.of_wait_queue(Some(key)).run(context).await;
        let applied = applied.map_err(|error| converter.explain_conflict(error))?;
        let mut response = converter.convert(applied.0).await?;
        response.responses.pop();
        Ok(response)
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
        let pending = PendingDeletion { restriction, ..PendingDeletion::new(command, true) };
        self.repeat_in_background(pending);
    }

    /// Repeats a write until it commits. Its key counts as leaving during the first attempt.
    fn repeat_in_background(&self, pending: PendingDeletion) {
        let leaving_keys = &self.backend().caller_state().holders.leaving;
        let leaving = pending.key.clone().map(|key| LeavingKey::new(leaving_keys, key));
        let request = pending.encode();
        let (submission, receiver) =
            Submission::new(request, self.backend_limits().request_timeout);
        let backend = Arc::clone(self.backend());
        if backend.submit(submission, SubmitMode::Async).is_err() {
            backend.caller_state().holders.delete_later(pending);
            return;
        }
        on_response(self, receiver, move |result| {
            // Leave every error to the backend, which logs the errors that are final.
            let is_done = matches!(&result, Ok(Ok(response)) if !must_repeat_cleanup(response));
            if !is_done {
                backend.caller_state().holders.delete_later(pending);
            }
            drop(leaving);
        });
    }

    /// Makes the backend submit `command` later, once no earlier write can still take effect.
    pub(crate) fn write_after_pending(&self, command: Command) {
        let pending = PendingDeletion::new(command, false);
        self.backend().caller_state().holders.delete_later(pending);
    }

    /// Waits until the keys below `directory` that this backend has abandoned are deleted.
    pub(crate) async fn wait_for_deletions(&self, directory: &Bytes) -> Result<()> {
        let directory = self.scope().add_prefix(directory.clone());
        let leaving = &self.backend().caller_state().holders.leaving;
        leaving.wait_for(&directory).await;
        // The agent finishes a retry while it holds a lock, so it cannot wake this task.
        while leaving.has_retries(&directory) {
            pause(self, MIN_PAUSE).await?;
        }
        Ok(())
    }

    /// Fails if the backend has too many deletions to retry.
    ///
    /// Call this before creating a key that may have to be deleted later.
    pub(crate) fn check_pending_deletions(&self) -> Result<()> {
        self.backend().caller_state().holders.check_pending_deletions()
    }
}

/// A write with a `cleanup` callback. The callback runs if the write fails, or if it is dropped
/// while pending.
///
/// After a drop, `cleanup` runs when the result arrives, and receives that result. If the backend
/// ends first, `cleanup` does not run. In that case the backend also stops renewing its leases. So
/// if the write has attached a key to such a lease, the key expires.
pub(crate) struct TrackedWrite<T: ResponseValue, F: FnOnce(&Store, Result<T>) + Send + 'static> {
    call: PlainCall<T>,
    /// `None` after the response has arrived.
    cleanup: Option<F>,
    /// The full key that the write or its cleanup deletes. It becomes a [`LeavingKey`] if this
    /// value is dropped while the write is pending.
    deleted_key: Option<Bytes>,
    /// `None` unless the duration of the write shows whether the backend lags.
    started_at: Option<Instant>,
}

impl<T: ResponseValue, F: FnOnce(&Store, Result<T>) + Send + 'static> TrackedWrite<T, F> {
    pub(crate) fn new(store: &Store, encoded: Result<Encoded<T>>, cleanup: F) -> Result<Self> {
        match encoded {
            Ok(encoded) => {
                let call = PlainCall::plain(store, encoded);
                Ok(Self { call, cleanup: Some(cleanup), deleted_key: None, started_at: None })
            }
            Err(error) => {
                cleanup(store, Err(error.clone()));
                Err(error)
            }
        }
    }

    /// Declares a write of a wait queue, which measures its round trip. The write or its cleanup
    /// deletes `deleted_key`.
    pub(super) fn of_wait_queue(mut self, deleted_key: Option<Bytes>) -> Self {
        self.deleted_key = deleted_key;
        self.started_at = Some(self.call.store().now());
        self
    }

    pub(crate) async fn run(mut self, context: &CallContext) -> Result<T> {
        let result = self.call.complete(context).await;
        if let Some(started_at) = self.started_at {
            record_round_trip(self.call.store(), started_at, result.is_ok());
        }
        let cleanup = self.cleanup.take().expect("only this method and `drop` take it");
        if let Err(error) = &result {
            cleanup(self.call.store(), Err(error.clone()));
        }
        result
    }
}

impl<T: ResponseValue, F: FnOnce(&Store, Result<T>) + Send + 'static> Drop for TrackedWrite<T, F> {
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else { return };
        let Some(cleanup) = self.cleanup.take() else { return };
        let store = self.call.store();
        let leaving_keys = &store.backend().caller_state().holders.leaving;
        let leaving = self.deleted_key.take().map(|key| LeavingKey::new(leaving_keys, key));
        let handle = store.unfenced();
        let started_at = self.started_at;
        on_response(store, receiver, move |result| {
            if let Ok(result) = result {
                if let Some(started_at) = started_at {
                    record_round_trip(&handle, started_at, result.is_ok());
                }
                cleanup(&handle, result.and_then(T::from_response));
            }
            drop(leaving);
        });
    }
}

/// Runs `txn` as a [`TrackedWrite`]. The keys in the response have no values.
pub(crate) async fn run_tracked(
    txn: Txn,
    context: &CallContext,
    cleanup: impl FnOnce(Result<&TxnResponse, &Error>) + Send + 'static,
) -> Result<TxnResponse> {
    let command = txn.call.to_command();
    let converter = Arc::new(txn.call.into_converter());
    let encoded = command.and_then(|command| encode_command(&converter.store, command));
    let shared = Arc::clone(&converter);
    let tracked = TrackedWrite::new(&converter.store, encoded, move |_, result| {
        cleanup(result.and_then(|response| shared.convert_now(response.0)).as_ref());
    });
    converter.convert_now(tracked?.of_wait_queue(None).run(context).await?.0)
}
