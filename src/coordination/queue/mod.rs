//! The handles of queues. `api/queue/` contains their requests and their invariants.

mod claimed_item;
#[cfg(test)]
mod tests;
#[cfg(feature = "serde")]
mod typed;

use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

pub use self::claimed_item::{Ack, ClaimedItem};
#[cfg(feature = "serde")]
pub use self::typed::{TypedClaim, TypedItem, TypedPriorityQueue, TypedQueue};
use crate::api::call::{Call, CallContext};
use crate::api::queue::{SharedQueue, TakeRequest};
use crate::api::{Enqueue, IntoBytes, QueueItem, Session, SessionRef, Store, run_fenced};
use crate::error::Result;

/// The end of the error "the deadline passed before ..", for calls that wait for an item.
const WAIT_GOAL: &str = "an item was available";

/// The end of the error "the deadline passed before ..", for calls that do not wait.
const TRY_GOAL: &str = "the attempt completed";

/// A first-in, first-out queue.
///
/// Created by [`Store::queue`](crate::Store::queue). The queue `jobs` stores its items under keys
/// that start with `jobs/`. An item stays in the queue until a consumer takes it. An item that was
/// enqueued with a [lease](Enqueue::lease) is deleted when the lease ends.
///
/// There are two ways to take an item. They differ in what happens if the consumer crashes:
///
/// | | item | consumer crashes before it has processed the item |
/// |---|---|---|
/// | [`dequeue`](Self::dequeue) | deleted when it is delivered | lost: *at most once* |
/// | [`claim`](Self::claim) | kept until it is acknowledged | delivered again: *at least once* |
///
/// If a program has several consumers, clone the handle for each of them instead of creating new
/// handles. Consumers that share a handle do not contend: a new item causes only one request.
/// With different handles, each of them sends a request for the item, which is safe but costs more.
/// The consumers on clients do not contend either: a member wakes one of them for each item.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let jobs = store.queue("jobs");
/// jobs.enqueue("sweep the yard").await?;
/// let job = jobs.dequeue().await?;
/// assert_eq!(job.value, "sweep the yard");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Queue {
    shared: Arc<SharedQueue>,
}

/// A queue whose items have priorities.
///
/// Created by [`Store::priority_queue`](crate::Store::priority_queue).
///
/// It has the methods of a [`Queue`], except that the item with the smallest priority number comes
/// first. Among items with the same number, the oldest comes first. A waiting consumer receives the
/// most urgent item that exists at the time of delivery, even if a less urgent item arrived
/// earlier.
///
/// A queue and a priority queue with the same name are the same queue. [`Queue::enqueue`] uses
/// priority 0.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// let jobs = store.priority_queue("jobs");
/// jobs.enqueue(10, "sweep the yard").await?;
/// jobs.enqueue(0, "put out the fire").await?;
/// assert_eq!(jobs.dequeue().await?.value, "put out the fire");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct PriorityQueue {
    queue: Queue,
}

impl Queue {
    pub(crate) fn new(store: &Store, name: &Bytes) -> Self {
        Self { shared: SharedQueue::new(store, name) }
    }

    /// Adds an item at the end of the queue: see [`Enqueue`].
    pub fn enqueue(&self, value: impl IntoBytes) -> Enqueue {
        self.shared.enqueue(0, Ok(value.into_bytes()))
    }

    /// Returns the number of items, including those that are claimed but not yet acknowledged.
    ///
    /// The read is linearizable. It also counts other keys that begin like items: with the name of
    /// the queue, "/p" and a digit.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the name is empty. Otherwise the errors of
    /// [`Get`](crate::kv::Get).
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let jobs = store.queue("jobs");
    /// if jobs.len().await? < 1000 {
    ///     jobs.enqueue("sweep the yard").await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn len(&self) -> Call<u64> {
        self.count_items(|count| count)
    }

    /// Returns whether the queue has no items: see [`len`](Self::len).
    pub fn is_empty(&self) -> Call<bool> {
        self.count_items(|count| count == 0)
    }

    fn count_items<T: 'static>(&self, convert: fn(u64) -> T) -> Call<T> {
        let queue = Arc::clone(&self.shared);
        Call::new(&self.shared.store, async move |context| {
            queue.check_name()?;
            let items = queue.store.range(queue.item_range()).count_only();
            Ok(convert(context.run(items).await?.count))
        })
    }

    /// Dequeues the first item, after waiting until there is one.
    ///
    /// The call deletes the item and returns it. No other consumer receives it, so it is
    /// delivered *at most once*. Waiting calls of one handle receive items in the order in
    /// which they were first polled.
    ///
    /// # Dropping the call
    ///
    /// The call can be dropped at any time, for example in `select!`, and so can the handle. If an
    /// item is already being dequeued, the next dequeue from this queue on this node receives it,
    /// through any handle. If there is none within 50 ms, the item returns to its old position
    /// with the next heartbeat. [`Node::close`](crate::Node::close) waits for that. The same
    /// applies after a [`timeout`](Call::timeout). Until then, the queue lacks the item for other
    /// nodes and for [`len`](Self::len). If another branch of a `select!` is always ready and takes
    /// longer than 50 ms, create the call before the loop, and poll it through `&mut`.
    ///
    /// A delete of the keys of the queue does not include such an item, which returns afterwards.
    ///
    /// As for every dequeue, the item can be lost if the node ends without `close`, or if it cannot
    /// learn the outcome of its write. If no call receives that error, the node logs a warning.
    ///
    /// # Errors
    ///
    /// [`is_timeout`](crate::Error::is_timeout) after a [`timeout`](Call::timeout).
    /// Otherwise the errors of [`Txn`](crate::txn::Txn).
    ///
    /// After an error that [`is_unknown`](crate::Error::is_unknown), the first item may
    /// have been deleted. After any other error, the queue has all its items. The outcome of a
    /// timeout is unknown only if an item was being dequeued at that moment.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let mut ticks = tokio::time::interval(std::time::Duration::from_millis(1));
    /// loop {
    ///     tokio::select! {
    ///         job = store.queue("jobs").dequeue() => println!("{:?}", job?.value),
    ///         _ = ticks.tick() => println!("still waiting"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn dequeue(&self) -> Call<QueueItem> {
        self.take_call(WAIT_GOAL, async |queue, request| Ok(queue.dequeue(&request).await?.item))
    }

    /// Dequeues the first item, or returns `None` if there is none.
    ///
    /// It works like [`dequeue`](Self::dequeue). The result is linearizable: an item is
    /// found if its [`Enqueue`] completed before this call started, unless a
    /// [dropped dequeue](Self::dequeue) still has it.
    pub fn try_dequeue(&self) -> Call<Option<QueueItem>> {
        self.take_call(TRY_GOAL, async |queue, request| {
            Ok(queue.try_dequeue(&request).await?.map(|taken| taken.item))
        })
    }

    /// Claims the first item, after waiting until there is one.
    ///
    /// The item stays in the queue, but no other consumer receives it while it is claimed.
    /// [Acknowledging](ClaimedItem::ack) the item deletes it. If the claim ends without an
    /// acknowledgement, at the latest with the session, the item is available again at its
    /// old position. So it is delivered *at least once*, even if the consumer crashes.
    ///
    /// If the call is dropped, no item stays claimed. An item that is already being claimed
    /// is released in the background. A loop that always drops the call sooner than a write
    /// commits therefore receives no item: create the call before the loop, and poll it by `&mut`.
    ///
    /// # Errors
    ///
    /// - [`is_lost`](crate::Error::is_lost) if the session ends.
    /// - [`is_timeout`](crate::Error::is_timeout) after a [`timeout`](Call::timeout).
    /// - The errors of [`Txn`](crate::txn::Txn).
    ///
    /// After an error that [`is_unknown`](crate::Error::is_unknown), or if the session has
    /// ended, an item may be claimed for a short time. After any other error, no item was
    /// claimed.
    pub fn claim(&self, session: &Session) -> Call<ClaimedItem> {
        self.claim_call(session, WAIT_GOAL, async |queue, session_ref, request| {
            ClaimedItem::new(&queue, queue.claim(&session_ref, &request).await?, session_ref)
        })
    }

    /// Claims the first item, or returns `None` if there is none.
    ///
    /// It works like [`claim`](Self::claim).
    pub fn try_claim(&self, session: &Session) -> Call<Option<ClaimedItem>> {
        self.claim_call(session, TRY_GOAL, async |queue, session_ref, request| {
            let claim = queue.try_claim(&session_ref, &request).await?;
            claim.map(|claim| ClaimedItem::new(&queue, claim, session_ref)).transpose()
        })
    }

    fn take_call<T, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        goal: &'static str,
        take: impl FnOnce(Arc<SharedQueue>, TakeRequest) -> F + Send + 'static,
    ) -> Call<T> {
        let (queue, request) = (Arc::clone(&self.shared), TakeRequest::default());
        let outcome_unknown = Arc::clone(&request.outcome_unknown);
        let steps = async move |context: CallContext| {
            queue.check_name()?;
            run_fenced(&context.store, take(queue, request)).await
        };
        Call::new(&self.shared.store, steps)
            .waits_until(goal)
            .unknown_outcome_while(outcome_unknown)
    }

    /// Creates a call that runs `claim`, and fails if the session ends first.
    fn claim_call<T, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        session: &Session,
        goal: &'static str,
        claim: impl FnOnce(Arc<SharedQueue>, SessionRef, TakeRequest) -> F + Send + 'static,
    ) -> Call<T> {
        let session_ref = SessionRef::new(&self.shared.store, session);
        self.take_call(goal, async move |queue, request| {
            let session_ref = session_ref?;
            session_ref.run(claim(queue, session_ref.clone(), request)).await
        })
    }
}

impl fmt::Debug for Queue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("keys", &self.shared.full_range()).finish_non_exhaustive()
    }
}

impl PriorityQueue {
    pub(crate) fn new(store: &Store, name: &Bytes) -> Self {
        Self { queue: Queue::new(store, name) }
    }

    /// Adds an item after all items with the same or a smaller priority number: see [`Enqueue`].
    pub fn enqueue(&self, priority: u16, value: impl IntoBytes) -> Enqueue {
        self.queue.shared.enqueue(priority, Ok(value.into_bytes()))
    }
}

impl Deref for PriorityQueue {
    type Target = Queue;

    fn deref(&self) -> &Queue {
        &self.queue
    }
}
