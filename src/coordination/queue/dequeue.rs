//! A request that deletes the first item of a queue and returns it.
//!
//! Its response waits in the node until a consumer receives it (`managed_lease/dequeues.rs`).

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;

use super::shared_queue::SharedQueue;
use super::take::{TakenItem, take_response};
use crate::api::call::on_delivery;
use crate::api::kv::encode_command;
use crate::error::{Error, ErrorKind, Result};
use crate::managed_lease::DequeueId;
use crate::node::node_api::{Request, SubmitMode};
use crate::state_machine::Command;
use crate::state_machine::queue::TakeCommand;
use crate::sync::oneshot::{self, RecvError};

/// A request that this consumer waits for. Dropping it leaves the item to another consumer.
pub(super) struct PendingDequeue<'a> {
    queue: &'a SharedQueue,
    id: DequeueId,
    /// Whether a consumer that was dropped has sent the request.
    is_adopted: bool,
    /// Whether this consumer must still run the event loop (`api/call/method_call.rs`).
    is_batched: bool,
}

impl<'a> PendingDequeue<'a> {
    /// Takes over the request of a consumer on this node that was dropped, if there is one.
    pub(super) fn adopt(queue: &'a SharedQueue) -> Option<Self> {
        let id = queue.dequeues().adopt(&queue.full_directory)?;
        Some(Self { queue, id, is_adopted: true, is_batched: false })
    }

    /// Sends a request. `hint` is the key of an item that was available.
    pub(super) fn send(queue: &'a SharedQueue, hint: Bytes) -> Result<Self> {
        let take = TakeCommand { queue: queue.full_directory.clone(), hint, claim: None };
        let payload = encode_command(&queue.store, &Command::Take(take))?;
        let (node, dequeues) = (queue.store.node(), queue.dequeues().clone());
        let id = dequeues.start(&queue.full_directory)?;
        let pending = Self { queue, id: id.clone(), is_adopted: false, is_batched: node.is_busy() };
        let mode = if pending.is_batched { SubmitMode::Batched } else { SubmitMode::Async };
        let (timeout, (response, receiver)) = (node.limits().request_timeout, oneshot::channel());
        match node.submit(Request::Write { payload, timeout, response }, mode) {
            Ok(()) => on_delivery(receiver.into_future(), move |result| {
                let result = result.unwrap_or_else(|RecvError| {
                    let text = "the node was closed before it responded";
                    Err(Error::new(ErrorKind::Closed, text).with_unknown_outcome())
                });
                dequeues.finish(&id, result.and_then(take_response).map(|(_, item)| item));
            }),
            Err(error) => dequeues.finish(&id, Err(error)),
        }
        Ok(pending)
    }

    /// Waits for the item. Returns `None` if the request has taken none.
    pub(super) async fn receive(mut self) -> Result<Option<TakenItem>> {
        let mut is_first_poll = true;
        let result = poll_fn(|context| {
            let result = self.queue.dequeues().poll(&self.id, context.waker());
            if self.is_batched && result.is_pending() {
                if std::mem::take(&mut is_first_poll) {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                self.queue.store.node().process_submitted();
            }
            self.is_batched = false;
            result
        });
        match result.await {
            Ok(kv) => Ok(kv.map(|kv| TakenItem::new(self.queue, kv))),
            // The error concerns this consumer only if an item may be lost.
            Err(error) if self.is_adopted && !error.is_unknown() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Drop for PendingDequeue<'_> {
    fn drop(&mut self) {
        let node = self.queue.store.node();
        self.queue.dequeues().abandon(node.now(), &self.id);
        if self.is_batched {
            node.process_submitted();
        }
    }
}
