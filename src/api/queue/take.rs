//! What requests to dequeue and to claim an item have in common.

use std::sync::Arc;

use super::QueueItem;
use super::shared_queue::SharedQueue;
use crate::api::call::unexpected_response;
use crate::api::kv::write_error;
use crate::api::map_missing_lease;
use crate::error::Result;
use crate::ids::Revision;
use crate::mvcc::KeyValue;
use crate::state_machine::CommandResponse;
use crate::state_machine::queue::ItemName;
use crate::sync::atomic::{AtomicBool, Ordering};

/// The request of a consumer, which may need several attempts.
#[derive(Default)]
pub(crate) struct TakeRequest {
    /// Whether the outcome of a timeout is unknown: see `Call::unknown_outcome_while`.
    pub(crate) outcome_unknown: Arc<AtomicBool>,
}

impl TakeRequest {
    /// Runs one attempt, which has an unknown outcome until it completes.
    pub(super) async fn attempt<T>(&self, attempt: impl Future<Output = T>) -> T {
        self.outcome_unknown.store(true, Ordering::SeqCst);
        let result = attempt.await;
        self.outcome_unknown.store(false, Ordering::SeqCst);
        result
    }
}

/// An item that was taken.
#[derive(Debug)]
pub(crate) struct TakenItem {
    pub(crate) item: QueueItem,
    /// With the prefix of the store handle.
    pub(crate) kv: KeyValue,
}

impl TakenItem {
    /// Fails if the key is no item of the queue. Only a faulty member sends that to a client.
    pub(super) fn new(queue: &SharedQueue, kv: KeyValue) -> Result<Self> {
        let name = ItemName::parse(&queue.full_directory, kv.key());
        let ItemName { priority, revision, index } =
            name.ok_or_else(|| unexpected_response().with_unknown_outcome())?;
        Ok(Self { item: QueueItem { revision, index, priority, value: kv.value_bytes() }, kv })
    }
}

/// Returns the revision at which an item was taken, and the item if there was one.
pub(super) fn take_response(response: CommandResponse) -> Result<(Revision, Option<KeyValue>)> {
    match response {
        CommandResponse::Taken { revision, item } => Ok((revision, item)),
        other => Err(map_missing_lease(write_error("request for an item", other))),
    }
}
