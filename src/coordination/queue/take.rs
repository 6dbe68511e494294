//! A request to the state machine to take (dequeue or claim) the first item of a queue.

use std::sync::Arc;

use bytes::Bytes;

use super::QueueItem;
use super::shared_queue::SharedQueue;
use crate::api::Store;
use crate::api::call::{Method, MethodCall, SubmitContext, Submitted, on_response};
use crate::api::kv::write_error;
use crate::coordination::wait_queue::delete_in_background;
use crate::coordination::{SessionRef, map_missing_lease};
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::managed_lease::PendingDeletion;
use crate::mvcc::KeyValue;
use crate::state_machine::queue::{ClaimTag, ItemName, TakeCommand, UnclaimCommand, claim_key};
use crate::state_machine::{Command, CommandResponse};
use crate::sync::atomic::{AtomicBool, Ordering};

/// The request of a consumer, which may need several attempts.
#[derive(Default)]
pub(super) struct TakeRequest {
    /// The session for the claim, or `None` to dequeue.
    pub(super) session_ref: Option<SessionRef>,
    /// Whether the outcome of a timeout is unknown: see `Call::unknown_outcome_while`.
    pub(super) outcome_unknown: Arc<AtomicBool>,
}

/// An item that was taken.
#[derive(Debug)]
pub(super) struct TakenItem {
    pub(super) item: QueueItem,
    /// With the prefix of the store handle.
    pub(super) full_key: Bytes,
    /// The revision at which the item was taken. For a claim, it is the create revision of the
    /// claim.
    pub(super) taken_at: Revision,
}

/// A pending request to take an item. If it is dropped, the item goes to another consumer.
pub(super) struct PendingTake {
    call: MethodCall<TakeMethod>,
}

#[derive(Clone)]
struct TakeMethod {
    queue: Arc<SharedQueue>,
    hint: Bytes,
    /// `None` to dequeue.
    claim: Option<(SessionRef, ClaimTag)>,
}

impl PendingTake {
    /// Creates a request. `hint` is the key of an item that was available.
    ///
    /// Fails if the request is a claim and its session has too many pending deletions.
    pub(super) fn new(
        queue: &Arc<SharedQueue>,
        request: &TakeRequest,
        hint: Bytes,
    ) -> Result<Self> {
        let node = queue.store.node();
        let mut claim = None;
        if let Some(session_ref) = &request.session_ref {
            session_ref.managed_lease.releases.check_pending_deletions()?;
            // An adopted lease can have claims from before a restart. Their numbers are lower.
            let number = node.unique_number(node.reader()?.revision().get());
            let id = format!("{:x}-{number:x}", node.node_info().member.get());
            let tag = ClaimTag { lease: session_ref.managed_lease.lease(), id: id.into() };
            claim = Some((session_ref.clone(), tag));
        }
        queue.count_take();
        let method = TakeMethod { queue: Arc::clone(queue), hint, claim };
        Ok(Self { call: MethodCall::new(&queue.store, method) })
    }

    /// Sends the request. Returns `None` if no item was available any more.
    pub(super) async fn run(mut self, request: &TakeRequest) -> Result<Option<TakenItem>> {
        request.outcome_unknown.store(true, Ordering::SeqCst);
        let result = std::future::poll_fn(|context| self.call.poll(context)).await;
        request.outcome_unknown.store(false, Ordering::SeqCst);
        if result.as_ref().is_err_and(Error::is_unknown) {
            self.call.method().unclaim_later();
        }
        result
    }
}

impl Drop for PendingTake {
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else {
            // The request has ended, or was never sent.
            return self.call.method().queue.update(|state| state.pending_takes -= 1);
        };
        let mut abandoned = AbandonedTake::new(self.call.method().clone());
        let node = Arc::clone(self.call.store().node());
        on_response(&node, receiver, move |result| {
            // If the node has shut down, it no longer renews the lease, so a claim expires.
            if let Ok(result) = result {
                abandoned.finish(result);
            }
        });
    }
}

/// A request whose consumer has gone away. Other consumers of the queue wait for it.
///
/// It ends when it is dropped, because a node that shuts down drops the callbacks of responses.
struct AbandonedTake {
    method: TakeMethod,
    returned: Option<TakenItem>,
}

impl AbandonedTake {
    fn new(method: TakeMethod) -> Self {
        let dequeues = method.dequeues();
        method.queue.update(|state| state.abandoned_dequeues += dequeues);
        Self { method, returned: None }
    }

    /// Releases the claim, or returns the dequeued item to the queue.
    fn finish(&mut self, result: Result<CommandResponse>) {
        let method = &self.method;
        match (result.and_then(|response| method.convert(response)), &method.claim) {
            (Ok(taken), None) => self.returned = taken,
            (Ok(Some(taken)), Some((session_ref, _))) => {
                let claim = claim_key(&method.queue.full_directory, &taken.full_key);
                delete_in_background(session_ref, &claim, taken.taken_at);
            }
            (Err(error), _) if error.is_unknown() => method.unclaim_later(),
            _ => {}
        }
    }
}

impl Drop for AbandonedTake {
    fn drop(&mut self) {
        let (dequeues, returned) = (self.method.dequeues(), self.returned.take());
        self.method.queue.update(|state| {
            state.abandoned_dequeues -= dequeues;
            state.pending_takes -= 1;
            state.returned.extend(returned);
        });
    }
}

impl TakeMethod {
    /// Returns 1 for a dequeue, and 0 for a claim.
    fn dequeues(&self) -> usize {
        usize::from(self.claim.is_none())
    }

    /// Makes the node delete the claim that this request may have created, or may still create.
    ///
    /// The node deletes the claim as soon as the request can no longer create it
    /// (`replication/pending_deletions.rs`). A dequeue has no claim to delete. If it has taken an
    /// item, the item is lost.
    fn unclaim_later(&self) {
        let Some((session_ref, claim)) = self.claim.clone() else { return };
        let queue = self.queue.full_directory.clone();
        let command = Command::Unclaim(UnclaimCommand { queue, claim });
        session_ref
            .managed_lease
            .releases
            .delete_later(PendingDeletion { command, key_exists: false });
    }

    fn convert(&self, response: CommandResponse) -> Result<Option<TakenItem>> {
        match response {
            CommandResponse::Taken { revision, item } => {
                Ok(item.map(|kv| self.taken_item(&kv, revision)))
            }
            other => Err(map_missing_lease(write_error("request for an item", other))),
        }
    }

    fn taken_item(&self, kv: &KeyValue, taken_at: Revision) -> TakenItem {
        // The state machine returns only keys of items.
        let name = ItemName::parse(&self.queue.full_directory, kv.key()).unwrap_or_default();
        let ItemName { priority, revision, index } = name;
        let item = QueueItem { revision, index, priority, value: kv.value_bytes() };
        TakenItem { item, full_key: Bytes::copy_from_slice(kv.key()), taken_at }
    }
}

impl Method for TakeMethod {
    type NodeResponse = CommandResponse;
    type Response = Option<TakenItem>;

    const IS_WRITE: bool = true;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        let command = Command::Take(TakeCommand {
            queue: self.queue.full_directory.clone(),
            hint: self.hint.clone(),
            claim: self.claim.as_ref().map(|(_, claim)| claim.clone()),
        });
        context.write(&command)
    }

    fn finish(&mut self, _: &Store, response: CommandResponse) -> Result<Option<TakenItem>> {
        self.convert(response)
    }
}
