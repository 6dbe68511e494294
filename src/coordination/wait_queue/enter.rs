//! Entering a wait queue.

use std::sync::Arc;

use bytes::Bytes;

use super::leave::{
    KeyGeneration, TrackedTxn, conditional_delete, delete_in_background, delete_later,
};
use super::{WaitQueue, WaitQueueEntry};
use crate::api::call::CallContext;
use crate::coordination::guard::LockGuard;
use crate::coordination::{SessionRef, map_missing_lease};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommand, PutCommand, TxnCommand,
    TxnCommandResponse,
};

/// The maximum number of key names to try for an entry.
///
/// The first name is usually free. After a restart, this member can generate the name of an entry
/// that it created earlier with the same lease, because the numbers in the names start again at the
/// current revision.
const MAX_NAME_ATTEMPTS: usize = 8;

/// The options for entering a wait queue.
#[derive(Clone, Default)]
pub(in crate::coordination) struct EnterOptions {
    pub(in crate::coordination) value: Bytes,
    /// The last part of the key's name.
    pub(in crate::coordination) suffix: String,
    /// A key that must not exist. Otherwise, the caller fails with `is_conflict`.
    pub(in crate::coordination) require_absent: Option<Bytes>,
    /// An older entry that the new one replaces. If its key is gone, no entry is created.
    pub(in crate::coordination) replaces: Option<Arc<WaitQueueEntry>>,
}

impl EnterOptions {
    /// Returns whether the write can be repeated after a timeout.
    ///
    /// The write that timed out may have created an entry. Usually this does no harm: the second
    /// entry waits until the node has deleted the first. With `require_absent` or `replaces`,
    /// however, the first write can make the condition of the second one fail.
    fn can_repeat(&self) -> bool {
        self.require_absent.is_none() && self.replaces.is_none()
    }
}

impl WaitQueue {
    /// Creates an entry at the end of the queue. On return, this member has applied the write.
    ///
    /// Each write has the usual request timeout. A write that times out is repeated if that is
    /// [safe](EnterOptions::can_repeat). If the call fails or is dropped, any key that it has
    /// created is deleted in the background. The caller runs this in [`SessionRef::run`], which
    /// ends it with the session.
    pub(in crate::coordination) async fn enter(
        &self,
        session_ref: &SessionRef,
        options: &EnterOptions,
        context: &CallContext,
    ) -> Result<LockGuard> {
        let mut taken = 0;
        while taken < MAX_NAME_ATTEMPTS {
            match self.create_entry(session_ref, options, context).await {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) if options.require_absent.is_some() => {
                    return Err(Error::new(ErrorKind::Conflict, "the wait queue is closed"));
                }
                Ok(None) => taken += 1,
                Err(error) if error.is_timeout() && options.can_repeat() => {}
                Err(error) => return Err(map_missing_lease(error)),
            }
            if let Some(entry) = options.replaces.as_ref().filter(|entry| entry.is_lost()) {
                return Err(entry.lost_error());
            }
        }
        Err(Error::invalid(format!(
            "no free name for a wait queue entry: tried {MAX_NAME_ATTEMPTS}"
        )))
    }

    /// Creates an entry with a new name. Returns `None` if a condition of the write did not hold.
    async fn create_entry(
        &self,
        session_ref: &SessionRef,
        options: &EnterOptions,
        context: &CallContext,
    ) -> Result<Option<LockGuard>> {
        session_ref.managed_lease.releases.check_pending_deletions()?;
        let (node, lease) = (self.store.node(), session_ref.managed_lease.lease());
        let seen_revision = node.reader()?.revision();
        let number = node.unique_number(seen_revision.get());
        let member = node.node_info().member;
        let name = format!("{lease}-{member}-{number:x}{}", options.suffix);
        let key = Bytes::from([&self.directory[..], name.as_bytes()].concat());
        let full_key = self.store.scope().full_key(key.clone())?;
        let put = PutCommand { lease, ..PutCommand::new(full_key.clone(), options.value.clone()) };
        let txn = self.build_txn(put, options)?;
        let holder = session_ref.clone();
        let undo = move |result: Result<&TxnCommandResponse, &Error>| match result {
            Ok(done) if done.succeeded => delete_in_background(&holder, &full_key, done.revision),
            // The write may have created the key, or may still create it. The node deletes the key
            // when no delayed copy of the write can create it any more
            // (`replication/pending_deletions.rs`). A key that is older than the write stays.
            Err(error) if error.is_unknown() => {
                delete_later(&holder, &full_key, KeyGeneration::CreatedAfter(seen_revision));
            }
            _ => {}
        };
        let done = TrackedTxn::new(&context.store, txn, undo)?.run(context).await?;
        if !done.succeeded {
            return Ok(None);
        }
        options.replaces.iter().for_each(|entry| entry.mark_deleted());
        let entry = WaitQueueEntry::new(&self.store, session_ref.clone(), key, done.revision)?;
        Ok(Some(LockGuard::new(entry)))
    }

    fn build_txn(&self, put: PutCommand, options: &EnterOptions) -> Result<TxnCommand> {
        let mut compares = vec![compare_absent(put.key.clone())];
        if let Some(key) = &options.require_absent {
            compares.push(compare_absent(self.store.scope().full_key(key.clone())?));
        }
        let mut success = vec![OpCommand::Put(put)];
        if let Some(entry) = &options.replaces {
            let generation = KeyGeneration::CreatedAt(entry.create_revision);
            let (condition, deletion) = conditional_delete(&entry.full_key, generation);
            compares.push(condition);
            success.push(OpCommand::Delete(deletion));
        }
        Ok(TxnCommand { compares, success, failure: Vec::new() })
    }
}

fn compare_absent(full_key: Bytes) -> CompareCondition {
    let (range, target) = (KeyRange::key(full_key), CompareTarget::Version(0));
    CompareCondition { range, operator: CompareOperator::Equal, target }
}
