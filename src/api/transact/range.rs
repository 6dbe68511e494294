//! The read of a range in a function that runs as a transaction.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, mem};

use futures_util::future::BoxFuture;

use crate::api::call::polled_after_completion;
use crate::error::Result;

/// Reads a range in a transaction, and returns its items `I` in ascending order of the keys.
///
/// Created by [`Transaction::range`](super::Transaction::range) and by its typed form. The result
/// includes the writes of the transaction.
///
/// The range is one condition of the commit, whatever its size. A key that another writer creates,
/// changes or deletes in the range is a conflict. Ranges that overlap count as one. The commit
/// examines each key that was read, and other writes wait for that. So if a few keys answer the
/// question, set a [`limit`](Self::limit).
///
/// In [format](crate::Format) 1, each key that was read is a condition too, and the conditions must
/// be within `max_txn_ops`.
///
/// The read [skips](super::Transact::include_reserved) reserved keys, so a change of a lock or a
/// queue is no conflict.
///
/// # Errors
///
/// The errors of [`RangeRead`](crate::kv::RangeRead). A client reads a range in chunks if it is too
/// large for one response.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("folders/a", "").await?;
/// store.put("files/a/1", "").await?;
///
/// let delete_if_empty = store.transact(async |tx| -> quorate::Result<bool> {
///     let is_empty = tx.range(quorate::KeyRange::prefix("files/a/")).limit(1).await?.is_empty();
///     if is_empty {
///         tx.delete("folders/a")?;
///     }
///     Ok(is_empty)
/// });
/// assert!(!delete_if_empty.await?.value);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "futures do nothing unless you `.await` them"]
pub struct TransactionRange<'t, I> {
    limit: usize,
    state: RangeState<'t, I>,
}

type Reading<'t, I> = BoxFuture<'t, Result<Vec<I>>>;

enum RangeState<'t, I> {
    /// The function receives the limit.
    New(Box<dyn FnOnce(usize) -> Reading<'t, I> + Send + 't>),
    Reading(Reading<'t, I>),
    Ended,
}

impl<'t, I> TransactionRange<'t, I> {
    pub(in crate::api) fn new(start: impl FnOnce(usize) -> Reading<'t, I> + Send + 't) -> Self {
        Self { limit: 0, state: RangeState::New(Box::new(start)) }
    }

    /// Returns at most the first `keys` keys. 0 means no limit.
    ///
    /// If the result has that many keys, a change after the last of them is no conflict.
    pub fn limit(self, keys: usize) -> Self {
        Self { limit: keys, ..self }
    }
}

impl<I> Future for TransactionRange<'_, I> {
    type Output = Result<Vec<I>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.state = match mem::replace(&mut self.state, RangeState::Ended) {
            RangeState::New(start) => RangeState::Reading(start(self.limit)),
            started => started,
        };
        let RangeState::Reading(reading) = &mut self.state else {
            return Poll::Ready(Err(polled_after_completion()));
        };
        let result = ready!(reading.as_mut().poll(context));
        self.state = RangeState::Ended;
        Poll::Ready(result)
    }
}

impl<I> fmt::Debug for TransactionRange<'_, I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionRange").field("limit", &self.limit).finish_non_exhaustive()
    }
}
