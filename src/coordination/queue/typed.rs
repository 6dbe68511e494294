//! Queues whose items are Rust types.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use super::{Ack, ClaimedItem, Queue, TRY_GOAL, WAIT_GOAL};
use crate::api::call::Call;
use crate::api::queue::{SharedQueue, TakenItem};
use crate::api::typed::{decode_value, encode};
use crate::api::{Codec, Enqueue, IntoBytes, Json, QueueItem, Session, TypedStore};
use crate::error::Result;

/// A [`Queue`] whose items have the type `T`, created by [`TypedStore::queue`].
///
/// The methods have the guarantees and the errors of the untyped ones, also when they are dropped.
///
/// If the first item cannot be decoded, a consumer fails with
/// [`is_undecodable`](crate::Error::is_undecodable), and the item returns to its position. A newer
/// version of the program may understand it. The [`untyped`](Self::untyped) queue can remove it.
///
/// ```no_run
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Resize {
///     image: String,
///     width: u32,
/// }
///
/// # async fn example(store: quorate::Store, session: quorate::Session) -> quorate::Result<()> {
/// let jobs = store.typed::<Resize>().queue("jobs");
/// jobs.enqueue(&Resize { image: "cat.png".into(), width: 640 }).await?;
///
/// let job = jobs.claim(&session).await?;
/// println!("resizing {} to {}", job.value.image, job.value.width);
/// job.ack().await?;
/// # Ok(())
/// # }
/// ```
pub struct TypedQueue<T, C = Json> {
    queue: Queue,
    codec: PhantomData<fn() -> (T, C)>,
}

/// A [`TypedQueue`] whose items have priorities, created by [`TypedStore::priority_queue`].
///
/// It orders its items like a [`PriorityQueue`](crate::queue::PriorityQueue).
pub struct TypedPriorityQueue<T, C = Json> {
    queue: TypedQueue<T, C>,
}

/// An item that was dequeued from a [`TypedQueue`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypedItem<T> {
    /// The decoded value.
    pub value: T,
    /// The revision, the priority and the encoded value.
    pub item: QueueItem,
}

/// A claimed item of a [`TypedQueue`]. It has the methods of a [`ClaimedItem`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "if unused, the item is released immediately"]
pub struct TypedClaim<T> {
    /// The decoded value.
    pub value: T,
    /// The claim. Dropping it releases the item in the background.
    pub claim: ClaimedItem,
}

impl<T, C: Codec<T>> TypedStore<T, C> {
    /// Returns a queue whose items have the type `T`: see [`TypedQueue`].
    pub fn queue(&self, name: impl IntoBytes) -> TypedQueue<T, C> {
        TypedQueue { queue: self.store().queue(name), codec: PhantomData }
    }

    /// Returns a queue whose items have the type `T` and a priority: see [`TypedPriorityQueue`].
    pub fn priority_queue(&self, name: impl IntoBytes) -> TypedPriorityQueue<T, C> {
        TypedPriorityQueue { queue: self.queue(name) }
    }
}

impl<T: 'static, C: Codec<T> + 'static> TypedQueue<T, C> {
    /// Adds an item at the end of the queue: see [`Enqueue`].
    ///
    /// If the value cannot be encoded, the request fails with
    /// [`is_invalid`](crate::Error::is_invalid).
    pub fn enqueue(&self, value: &T) -> Enqueue {
        self.queue.shared.enqueue(0, encode::<T, C>(value))
    }

    /// Dequeues the first item, after waiting until there is one: see [`Queue::dequeue`].
    pub fn dequeue(&self) -> Call<TypedItem<T>> {
        self.queue.take_call(WAIT_GOAL, async |queue, request| {
            let taken = queue.dequeue(&request).await?;
            Self::deliver(&queue, taken).await
        })
    }

    /// Dequeues the first item, or returns `None` if there is none: see [`Queue::try_dequeue`].
    pub fn try_dequeue(&self) -> Call<Option<TypedItem<T>>> {
        self.queue.take_call(TRY_GOAL, async |queue, request| {
            let Some(taken) = queue.try_dequeue(&request).await? else { return Ok(None) };
            Self::deliver(&queue, taken).await.map(Some)
        })
    }

    /// Claims the first item, after waiting until there is one: see [`Queue::claim`].
    pub fn claim(&self, session: &Session) -> Call<TypedClaim<T>> {
        self.queue.claim_call(session, WAIT_GOAL, async |queue, session_ref, request| {
            let claim = queue.claim(&session_ref, &request).await?;
            Self::decode_claim(ClaimedItem::new(&queue, claim, session_ref)?)
        })
    }

    /// Claims the first item, or returns `None` if there is none: see [`Queue::try_claim`].
    pub fn try_claim(&self, session: &Session) -> Call<Option<TypedClaim<T>>> {
        self.queue.claim_call(session, TRY_GOAL, async |queue, session_ref, request| {
            let Some(claim) = queue.try_claim(&session_ref, &request).await? else {
                return Ok(None);
            };
            Self::decode_claim(ClaimedItem::new(&queue, claim, session_ref)?).map(Some)
        })
    }

    /// Returns the number of items: see [`Queue::len`].
    pub fn len(&self) -> Call<u64> {
        self.queue.len()
    }

    /// Returns whether the queue has no items: see [`Queue::len`].
    pub fn is_empty(&self) -> Call<bool> {
        self.queue.is_empty()
    }

    /// Returns the same queue with bytes as items.
    pub fn untyped(&self) -> &Queue {
        &self.queue
    }

    /// Decodes an item that was dequeued. If that fails, the node returns it to the queue.
    async fn deliver(queue: &SharedQueue, taken: TakenItem) -> Result<TypedItem<T>> {
        let TakenItem { item, kv } = taken;
        let error = match Self::decode(&item) {
            Ok(value) => return Ok(TypedItem { value, item }),
            Err(error) => error,
        };
        queue.return_item(kv).await;
        Err(error)
    }

    fn decode_claim(claim: ClaimedItem) -> Result<TypedClaim<T>> {
        Ok(TypedClaim { value: Self::decode(claim.item())?, claim })
    }

    fn decode(item: &QueueItem) -> Result<T> {
        decode_value::<T, C>(&item.value, format_args!("the item of revision {}", item.revision))
    }
}

impl<T, C: Codec<T>> TypedPriorityQueue<T, C> {
    /// Adds an item after all items with the same or a smaller priority number: see [`Enqueue`].
    pub fn enqueue(&self, priority: u16, value: &T) -> Enqueue {
        self.queue.queue.shared.enqueue(priority, encode::<T, C>(value))
    }
}

impl<T> TypedClaim<T> {
    /// Deletes the item after it was processed: see [`Ack`].
    pub fn ack(self) -> Ack {
        self.claim.ack()
    }

    /// Ends the claim without deleting the item: see [`ClaimedItem::release`].
    pub fn release(self) -> Call<bool> {
        self.claim.release()
    }
}

impl<T> Deref for TypedClaim<T> {
    type Target = ClaimedItem;

    fn deref(&self) -> &ClaimedItem {
        &self.claim
    }
}

impl<T, C> Deref for TypedPriorityQueue<T, C> {
    type Target = TypedQueue<T, C>;

    fn deref(&self) -> &TypedQueue<T, C> {
        &self.queue
    }
}

impl<T, C> Clone for TypedQueue<T, C> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone(), codec: PhantomData }
    }
}

impl<T, C> Clone for TypedPriorityQueue<T, C> {
    fn clone(&self) -> Self {
        Self { queue: self.queue.clone() }
    }
}

impl<T, C> fmt::Debug for TypedQueue<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedQueue").field(&self.queue).finish()
    }
}

impl<T, C> fmt::Debug for TypedPriorityQueue<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TypedPriorityQueue").field(&self.queue.queue).finish()
    }
}
