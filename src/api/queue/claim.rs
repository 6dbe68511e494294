//! A request that claims the first item of a queue.

use std::sync::Arc;

use bytes::Bytes;

use super::QueueItem;
use super::shared_queue::{CountedTake, SharedQueue};
use super::take::{TakenItem, take_response};
use crate::api::call::{
    FromResponse, Method, MethodCall, Steps, SubmitContext, Submitted, on_response,
};
use crate::api::{KeyAge, KeyDeletion, SessionRef, Store};
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::managed_lease::PendingDeletion;
use crate::state_machine::queue::{ClaimTag, TakeCommand, UnclaimCommand, claim_key};
use crate::state_machine::{Command, CommandResponse};

/// A claim on an item. Its receiver must delete it. The keys lack the prefix of the store handle.
pub(crate) struct ItemClaim {
    pub(crate) item: QueueItem,
    pub(crate) item_key: Bytes,
    /// The key of the claim.
    pub(crate) key: Bytes,
    /// The create revision of that key.
    pub(crate) token: Revision,
}

/// A pending request to claim an item. If it is dropped, the item is released.
pub(super) struct PendingClaim {
    call: MethodCall<ClaimMethod>,
}

#[derive(Clone)]
struct ClaimMethod {
    /// Counts the request until it has ended, even if its consumer is dropped.
    counted: Arc<CountedTake>,
    hint: Bytes,
    tag: ClaimTag,
}

impl PendingClaim {
    /// Creates a request. `hint` is the key of an item that was available.
    ///
    /// Fails if the node has too many pending deletions.
    pub(super) fn new(
        queue: &Arc<SharedQueue>,
        session_ref: &SessionRef,
        hint: Bytes,
    ) -> Result<Self> {
        queue.store.check_open()?;
        queue.store.check_pending_deletions()?;
        // An adopted lease can have claims from before a restart. They have other names.
        let tag = ClaimTag { lease: session_ref.lease(), id: queue.store.unique_name().into() };
        let method = ClaimMethod { counted: Arc::new(CountedTake::new(queue)), hint, tag };
        Ok(Self { call: MethodCall::new(&queue.store, method) })
    }

    /// Sends the request. Returns `None` if no item was available any more.
    pub(super) async fn run(mut self) -> Result<Option<ItemClaim>> {
        let result = std::future::poll_fn(|context| self.call.poll(context)).await;
        self.call.method().unclaim_if_unknown(result.as_ref().err());
        result
    }
}

impl Drop for PendingClaim {
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else { return };
        let method = self.call.method().clone();
        on_response(self.call.store(), receiver, move |result| {
            // If the node has shut down, it no longer renews the lease, so a claim expires.
            let Ok(result) = result else { return };
            let response = result.and_then(CommandResponse::from_response);
            match response.and_then(|response| method.convert(response)) {
                Ok(Some(ItemClaim { key, token, .. })) => {
                    let store = &method.counted.queue.store;
                    KeyDeletion::new(store, key, method.tag.lease, KeyAge::CreatedAt(token))
                        .run_in_background();
                }
                result => method.unclaim_if_unknown(result.as_ref().err()),
            }
        });
    }
}

impl ClaimMethod {
    /// Makes the node delete the claim that a failed request may have created, or may still create.
    ///
    /// The node deletes the claim as soon as the request can no longer create it.
    fn unclaim_if_unknown(&self, error: Option<&Error>) {
        if error.is_some_and(Error::is_unknown) {
            let (queue, claim) = (self.counted.queue.full_directory.clone(), self.tag.clone());
            let command = Command::Unclaim(UnclaimCommand { queue, claim });
            let releases = self.counted.queue.store.backend().lease_releases();
            releases.delete_later(PendingDeletion { command, key_exists: false });
        }
    }

    fn convert(&self, response: CommandResponse) -> Result<Option<ItemClaim>> {
        let (token, Some(kv)) = take_response(response)? else { return Ok(None) };
        let queue = &self.counted.queue;
        let TakenItem { item, kv } = TakenItem::new(queue, kv)?;
        let item_key = queue.store.scope().strip_key(&Bytes::copy_from_slice(kv.key()));
        let key = claim_key(&queue.directory, &item_key);
        Ok(Some(ItemClaim { item, item_key, key, token }))
    }
}

impl Method for ClaimMethod {
    type NodeResponse = CommandResponse;
    type Response = Option<ItemClaim>;

    const IS_WRITE: bool = true;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.write(&Command::Take(TakeCommand {
            queue: self.counted.queue.full_directory.clone(),
            hint: self.hint.clone(),
            claim: Some(self.tag.clone()),
        }))
    }

    fn finish(&mut self, _: &Store, response: CommandResponse) -> Result<Steps<Option<ItemClaim>>> {
        self.convert(response).map(Steps::Done)
    }
}
