//! Leaving a wait queue, and writes that clean up if their caller goes away.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::WaitQueueEntry;
use crate::api::Store;
use crate::api::call::{CallContext, MethodCall, PlainMethod, on_response};
use crate::api::kv::{encode_command, write_error};
use crate::coordination::SessionRef;
use crate::coordination::guard::LockGuard;
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::managed_lease::PendingDeletion;
use crate::mvcc::KeyRange;
use crate::node::node_api::Request;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, DeleteCommand, OpCommand, TxnCommand,
    TxnCommandResponse,
};
use crate::state_machine::{Command, CommandResponse};
use crate::sync::atomic::Ordering;

/// The generation of a key to delete. A key that is created again has a new generation.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyGeneration {
    /// The generation that was created at this revision.
    CreatedAt(Revision),
    /// Any generation that was created after this revision.
    CreatedAfter(Revision),
}

/// Returns a deletion of a key, and the condition that limits it to the given generation.
pub(super) fn conditional_delete(
    full_key: &Bytes,
    generation: KeyGeneration,
) -> (CompareCondition, DeleteCommand) {
    let range = KeyRange::key(full_key.clone());
    let (operator, revision) = match generation {
        KeyGeneration::CreatedAt(revision) => (CompareOperator::Equal, revision),
        KeyGeneration::CreatedAfter(revision) => (CompareOperator::Greater, revision),
    };
    let target = CompareTarget::CreateRevision(revision);
    (
        CompareCondition { range: range.clone(), operator, target },
        DeleteCommand { range, prev: false },
    )
}

fn delete_txn(full_key: &Bytes, generation: KeyGeneration) -> TxnCommand {
    let (condition, deletion) = conditional_delete(full_key, generation);
    let (compares, success) = (vec![condition], vec![OpCommand::Delete(deletion)]);
    TxnCommand { compares, success, failure: Vec::new() }
}

/// Makes the node delete a key. The node retries until the deletion is applied.
pub(super) fn delete_later(session_ref: &SessionRef, full_key: &Bytes, generation: KeyGeneration) {
    let key_exists = matches!(generation, KeyGeneration::CreatedAt(_));
    let command = Command::Txn(delete_txn(full_key, generation));
    session_ref.managed_lease.releases.delete_later(PendingDeletion { command, key_exists });
}

/// Deletes the key that was created at `create_revision`, without waiting for the result.
///
/// If the deletion is rejected or fails, the node retries it.
pub(super) fn delete_in_background(
    session_ref: &SessionRef,
    full_key: &Bytes,
    create_revision: Revision,
) {
    let deletion = delete_txn(full_key, KeyGeneration::CreatedAt(create_revision));
    run_deletion(&session_ref.store, deletion);
}

/// Submits the deletion of an existing key. If it is rejected or fails, the node retries it.
pub(super) fn run_deletion(store: &Store, deletion: TxnCommand) {
    let (node, command) = (Arc::clone(store.node()), Command::Txn(deletion.clone()));
    let retry = move |result: Result<&TxnCommandResponse, &Error>| {
        if result.is_err() {
            node.lease_releases().delete_later(PendingDeletion { command, key_exists: true });
        }
    };
    if let Ok(deletion) = TrackedTxn::new(store, deletion, retry) {
        deletion.run_in_background();
    }
}

impl WaitQueueEntry {
    /// Records that a transaction of the holder has deleted the key.
    pub(in crate::coordination) fn mark_deleted(&self) {
        self.mark_removed();
        self.deletion_requested.store(true, Ordering::SeqCst);
    }

    /// Marks the entry as lost and deletes its key in the background.
    pub(in crate::coordination) fn leave_in_background(&self) {
        self.mark_removed();
        if !self.deletion_requested.swap(true, Ordering::SeqCst) {
            delete_in_background(&self.session_ref, &self.full_key, self.create_revision);
        }
    }
}

/// Deletes the key of an entry. Returns whether the key still existed.
///
/// `guard` is the guard of the entry, unless its holder keeps it to repeat the request after an
/// error. If the request fails or is dropped, the key is deleted in the background.
pub(in crate::coordination) async fn leave(
    entry: Arc<WaitQueueEntry>,
    guard: Option<LockGuard>,
    context: &CallContext,
) -> Result<bool> {
    // Mark the entry as lost first: once the key is deleted, the next client can take its turn.
    entry.mark_removed();
    let already_requested = entry.deletion_requested.swap(true, Ordering::SeqCst);
    drop(guard);
    if already_requested {
        return Ok(false);
    }
    let generation = KeyGeneration::CreatedAt(entry.create_revision);
    let deletion = delete_txn(&entry.full_key, generation);
    let retry = move |result: Result<&TxnCommandResponse, &Error>| {
        if result.is_err() {
            delete_later(&entry.session_ref, &entry.full_key, generation);
            entry.deletion_requested.store(false, Ordering::SeqCst);
        }
    };
    Ok(TrackedTxn::new(&context.store, deletion, retry)?.run(context).await?.succeeded)
}

/// A transaction whose `cleanup` runs after an error, or if the caller goes away.
///
/// In the second case, `cleanup` receives the result when it arrives. If the node ends before that,
/// it does not run: the node no longer renews the lease, so the key expires.
pub(super) struct TrackedTxn<C>
where
    C: FnOnce(Result<&TxnCommandResponse, &Error>) + Send + 'static,
{
    call: MethodCall<PlainMethod<CommandResponse, true>>,
    /// `None` after it has run.
    cleanup: Option<C>,
}

impl<C> TrackedTxn<C>
where
    C: FnOnce(Result<&TxnCommandResponse, &Error>) + Send + 'static,
{
    pub(super) fn new(store: &Store, txn: TxnCommand, cleanup: C) -> Result<Self> {
        match encode_command(store, &Command::Txn(txn)) {
            Ok(payload) => {
                let build = |response, timeout| Request::Write { payload, timeout, response };
                let call = MethodCall::new(store, PlainMethod::new(build));
                Ok(Self { call, cleanup: Some(cleanup) })
            }
            Err(error) => {
                cleanup(Err(&error));
                Err(error)
            }
        }
    }

    pub(super) async fn run(mut self, context: &CallContext) -> Result<TxnCommandResponse> {
        let result = self.call.complete(context).await;
        self.finish(result)
    }

    /// Submits the transaction without waiting for the result.
    fn run_in_background(mut self) {
        if let Poll::Ready(result) = self.call.poll(&mut Context::from_waker(Waker::noop())) {
            drop(self.finish(result));
        }
    }

    fn finish(&mut self, result: Result<CommandResponse>) -> Result<TxnCommandResponse> {
        let result = result.and_then(txn_response);
        if let (Err(error), Some(cleanup)) = (&result, self.cleanup.take()) {
            cleanup(Err(error));
        }
        result
    }
}

impl<C> Drop for TrackedTxn<C>
where
    C: FnOnce(Result<&TxnCommandResponse, &Error>) + Send + 'static,
{
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else { return };
        let Some(cleanup) = self.cleanup.take() else { return };
        let node = Arc::clone(self.call.store().node());
        on_response(&node, receiver, move |result| {
            if let Ok(result) = result {
                cleanup(result.and_then(txn_response).as_ref());
            }
        });
    }
}

fn txn_response(response: CommandResponse) -> Result<TxnCommandResponse> {
    match response {
        CommandResponse::Txn(done) => Ok(done),
        other => Err(write_error("change of a wait queue", other)),
    }
}
