//! A request that deletes the first item of a queue and returns it.
//!
//! Its response waits in the node until a consumer receives it (`managed_lease/dequeues.rs`).

use std::future::poll_fn;
use std::task::Poll;

use bytes::Bytes;

use super::shared_queue::SharedQueue;
use super::take::{TakenItem, take_response};
use crate::api::call::{FromResponse, on_delivery};
use crate::api::kv::encode_command;
use crate::backend::{Request, Submission, SubmitMode};
use crate::error::{Error, ErrorKind, Result};
use crate::managed_lease::DequeueId;
use crate::state_machine::queue::TakeCommand;
use crate::state_machine::{Command, CommandResponse};
use crate::sync::oneshot::RecvError;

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
        let (backend, dequeues) = (queue.store.backend(), queue.dequeues().clone());
        let id = dequeues.start(&queue.full_directory)?;
        let pending =
            Self { queue, id: id.clone(), is_adopted: false, is_batched: backend.is_busy() };
        let mode = if pending.is_batched { SubmitMode::Batched } else { SubmitMode::Async };
        let timeout = backend.limits().request_timeout;
        let (mut submission, receiver) = Submission::new(Request::Write(payload), timeout);
        submission.share = queue.store.scope().share();
        match backend.submit(submission, mode) {
            Ok(()) => on_delivery(receiver.into_future(), move |result| {
                let result = result.unwrap_or_else(|RecvError| {
                    let text = "the node was closed before it responded";
                    Err(Error::new(ErrorKind::Closed, text).with_unknown_outcome())
                });
                let taken = result.and_then(CommandResponse::from_response).and_then(take_response);
                dequeues.finish(&id, taken.map(|(_, item)| item));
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
                self.queue.store.backend().process_submitted();
            }
            self.is_batched = false;
            result
        });
        match result.await {
            Ok(kv) => kv.map(|kv| TakenItem::new(self.queue, kv)).transpose(),
            // The error concerns this consumer only if an item may be lost.
            Err(error) if self.is_adopted && !error.is_unknown() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Drop for PendingDequeue<'_> {
    fn drop(&mut self) {
        let backend = self.queue.store.backend();
        self.queue.dequeues().abandon(backend.now(), &self.id);
        if self.is_batched {
            backend.process_submitted();
        }
    }
}

#[cfg(feature = "serde")]
impl SharedQueue {
    /// Makes the first attempt to return a dequeued item, and waits for its result.
    ///
    /// The backend would return the item only later, and the caller may end the process as soon as
    /// it has the error. The backend handles the result as for its own attempts, even if the future
    /// is dropped.
    pub(crate) async fn return_item(&self, kv: crate::mvcc::KeyValue) {
        let item = crate::managed_lease::UndeliveredItem { queue: self.full_directory.clone(), kv };
        let (request, backend) = (Request::Write(item.command().encode()), self.store.backend());
        let (submission, receiver) = Submission::new(request, backend.limits().request_timeout);
        let (dequeues, now) = (self.dequeues().clone(), backend.now());
        if backend.submit(submission, SubmitMode::Async).is_err() {
            return dequeues.give_back(now, item);
        }
        let (end_signal, ended) = crate::sync::oneshot::channel::<()>();
        on_delivery(receiver.into_future(), move |delivered| {
            if let Ok(result) = delivered {
                let result = result.and_then(CommandResponse::from_response);
                dequeues.complete_return(now, item, result);
            }
            drop(end_signal);
        });
        let _ = ended.into_future().await;
    }
}
