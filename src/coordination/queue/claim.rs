//! A request that claims the first item of a queue.

use std::sync::Arc;

use bytes::Bytes;

use super::ClaimedItem;
use super::shared_queue::{CountedTake, SharedQueue};
use super::take::{TakenItem, take_response};
use crate::api::Store;
use crate::api::call::{Method, MethodCall, Steps, SubmitContext, Submitted, on_response};
use crate::coordination::SessionRef;
use crate::error::{Error, Result};
use crate::managed_lease::PendingDeletion;
use crate::state_machine::queue::{ClaimTag, TakeCommand, UnclaimCommand};
use crate::state_machine::{Command, CommandResponse};

/// A pending request to claim an item. If it is dropped, the item is released.
pub(super) struct PendingClaim {
    call: MethodCall<ClaimMethod>,
}

#[derive(Clone)]
struct ClaimMethod {
    /// Counts the request until it has ended, even if its consumer is dropped.
    counted: Arc<CountedTake>,
    hint: Bytes,
    session_ref: SessionRef,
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
        let node = queue.store.node();
        session_ref.managed_lease.releases.check_pending_deletions()?;
        // An adopted lease can have claims from before a restart. Their numbers are lower.
        let number = node.unique_number(node.reader()?.revision().get());
        let id = format!("{}-{number:x}", node.node_info().member);
        let tag = ClaimTag { lease: session_ref.managed_lease.lease(), id: id.into() };
        let (counted, session_ref) = (Arc::new(CountedTake::new(queue)), session_ref.clone());
        let method = ClaimMethod { counted, hint, session_ref, tag };
        Ok(Self { call: MethodCall::new(&queue.store, method) })
    }

    /// Sends the request. Returns `None` if no item was available any more.
    pub(super) async fn run(mut self) -> Result<Option<ClaimedItem>> {
        let result = std::future::poll_fn(|context| self.call.poll(context)).await;
        self.call.method().unclaim_if_unknown(result.as_ref().err());
        result
    }
}

impl Drop for PendingClaim {
    fn drop(&mut self) {
        let Some(receiver) = self.call.take_receiver() else { return };
        let method = self.call.method().clone();
        on_response(self.call.store().node(), receiver, move |result| {
            // If the node has shut down, it no longer renews the lease, so a claim expires.
            let Ok(result) = result else { return };
            // Dropping the claimed item releases it.
            let result = result.and_then(|response| method.convert(response));
            method.unclaim_if_unknown(result.as_ref().err());
        });
    }
}

impl ClaimMethod {
    /// Makes the node delete the claim that a failed request may have created, or may still create.
    ///
    /// The node deletes the claim as soon as the request can no longer create it
    /// (`replication/pending_deletions.rs`).
    fn unclaim_if_unknown(&self, error: Option<&Error>) {
        if error.is_some_and(Error::is_unknown) {
            let (queue, claim) = (self.counted.queue.full_directory.clone(), self.tag.clone());
            let command = Command::Unclaim(UnclaimCommand { queue, claim });
            let releases = &self.session_ref.managed_lease.releases;
            releases.delete_later(PendingDeletion { command, key_exists: false });
        }
    }

    fn convert(&self, response: CommandResponse) -> Result<Option<ClaimedItem>> {
        let (token, Some(kv)) = take_response(response)? else { return Ok(None) };
        let queue = &self.counted.queue;
        let taken = TakenItem::new(queue, kv);
        ClaimedItem::new(queue, self.session_ref.clone(), taken, token).map(Some)
    }
}

impl Method for ClaimMethod {
    type NodeResponse = CommandResponse;
    type Response = Option<ClaimedItem>;

    const IS_WRITE: bool = true;

    fn start(&mut self, context: &SubmitContext<'_>) -> Result<Submitted<Self>> {
        context.write(&Command::Take(TakeCommand {
            queue: self.counted.queue.full_directory.clone(),
            hint: self.hint.clone(),
            claim: Some(self.tag.clone()),
        }))
    }

    fn finish(
        &mut self,
        _: &Store,
        response: CommandResponse,
    ) -> Result<Steps<Option<ClaimedItem>>> {
        self.convert(response).map(Steps::Done)
    }
}
