//! Queues: each item goes to one consumer, in the order in which the items were enqueued.
//!
//! To *take* an item means to dequeue it, which deletes it, or to claim it, which marks it until
//! the consumer acknowledges it or its session ends. The state machine chooses the item
//! (`state_machine/queue.rs`, which also describes the keys). Here, `shared_queue.rs` orders the
//! consumers that share a handle, `search.rs` finds available items for them, and `dequeue.rs` and
//! `claim.rs` send their requests. The public handles are in `coordination/queue/`.
//!
//! # Invariants
//!
//! - Items are ordered by priority, and within a priority by the revision at which they were
//!   enqueued. No clock is involved.
//! - An item goes to one consumer at a time. The command that returns the item also deletes it, or
//!   creates its claim, which is a key with the lease of the consumer's session.
//! - A consumer sends a request only if its member has an available item. Consumers that share a
//!   handle have at most one pending request for each item.
//! - Dropping a request loses no item. An item that was being dequeued goes to the next consumer
//!   that dequeues on the same node, or returns to its position. An item that was being claimed is
//!   released.
//! - A claim that its caller has dropped or never received is deleted in the background, like an
//!   entry of a wait queue. That never deletes another claim on the same item, because it compares
//!   the create revision of the claim or, if that is unknown, its claim ID and lease.

mod claim;
mod dequeue;
mod enqueue;
mod search;
mod shared_queue;
mod take;

use bytes::Bytes;

pub(crate) use self::claim::ItemClaim;
pub use self::enqueue::{Enqueue, EnqueueResponse};
pub(crate) use self::shared_queue::{CountedTake, SharedQueue};
pub(crate) use self::take::TakeRequest;
#[cfg(feature = "serde")]
pub(crate) use self::take::TakenItem;
use crate::error::Result;
use crate::ids::Revision;
use crate::mvcc::decode_text;

/// An item of a queue.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let job = store.queue("jobs").dequeue().await?;
/// println!("{} was enqueued at revision {}", job.value_str()?, job.revision);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueItem {
    /// The revision at which the item was enqueued.
    ///
    /// To use it in a key, format it with a fixed length, such as `{:020}`. Otherwise the key with
    /// revision 103 comes before the one with 85.
    ///
    /// Together with [`index`](Self::index), it is unique among the items of a queue. So a consumer
    /// can detect an item that it receives twice.
    pub revision: Revision,
    /// Orders the items that one transaction has enqueued. It is 0 for the first or only one.
    pub index: u16,
    /// The priority, or 0 if the item was added with [`enqueue`](crate::queue::Queue::enqueue).
    pub priority: u16,
    /// The value that was enqueued.
    pub value: Bytes,
}

impl QueueItem {
    /// Returns the value as text.
    ///
    /// # Errors
    ///
    /// [`is_undecodable`](crate::Error::is_undecodable) if the value is not valid UTF-8.
    pub fn value_str(&self) -> Result<&str> {
        decode_text(&self.value, format_args!("the item of revision {}", self.revision))
    }
}
