//! The ways to take the next item of a watcher and similar types: awaiting, blocking, polling.

use std::iter::FusedIterator;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::WatchEnd;
use super::watcher::end_after_shutdown;
use crate::api::Store;

/// A source of items. It ends with a [`WatchEnd`].
pub trait Pull: Unpin {
    type Item;

    /// Returns the next item.
    ///
    /// If no item is available, `waker` is woken when an item may have arrived.
    fn try_pull(&mut self, waker: Option<&Waker>) -> PullResult<Self::Item>;

    fn store(&self) -> &Store;

    fn end_state(&mut self) -> &mut WatchEndState;

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Result<Self::Item, WatchEnd>> {
        if let Some(end) = &self.end_state().end {
            return Poll::Ready(Err(end.clone()));
        }
        match self.try_pull(Some(context.waker())) {
            PullResult::Item(item) => Poll::Ready(Ok(item)),
            PullResult::Pending => Poll::Pending,
            PullResult::Yield => {
                context.waker().wake_by_ref();
                Poll::Pending
            }
            PullResult::End(end) => {
                self.end_state().end = Some(end.clone());
                Poll::Ready(Err(end))
            }
        }
    }

    /// Returns the next item. The last item gives the reason why the stream has ended.
    fn poll_stream(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Self::Item, WatchEnd>>> {
        if self.end_state().is_reported {
            return Poll::Ready(None);
        }
        let item = ready!(self.poll_item(context));
        self.end_state().is_reported = item.is_err();
        Poll::Ready(Some(item))
    }

    /// Returns the next item if one is available.
    ///
    /// Takes into account all changes that are readable now.
    fn pull(&mut self) -> Result<Option<Self::Item>, WatchEnd> {
        // Catch up first, because a write can be acknowledged before its watchers are notified.
        self.store().backend().watches().catch_up();
        self.pull_matched(None)
    }

    /// Pulls an item like [`pull`](Self::pull), but does not first match the newest changes with
    /// the watchers. These changes may therefore still be missing.
    ///
    /// If no item is available, `waker` is woken when an item may have arrived.
    fn pull_matched(&mut self, waker: Option<&Waker>) -> Result<Option<Self::Item>, WatchEnd> {
        loop {
            if let Some(end) = &self.end_state().end {
                return Err(end.clone());
            }
            match self.try_pull(waker) {
                PullResult::Item(item) => return Ok(Some(item)),
                PullResult::Pending => return Ok(None),
                PullResult::Yield => {}
                PullResult::End(end) => self.end_state().end = Some(end),
            }
        }
    }

    fn pull_timeout(&mut self, timeout: Duration) -> Result<Option<Self::Item>, WatchEnd> {
        let store = self.store().clone();
        let item = store.block_on(Some(timeout), |context| self.poll_item(context));
        item.or_else(|| end_if_simulation_stopped(self).map(Err)).transpose()
    }

    fn pull_blocking(&mut self) -> Option<Result<Self::Item, WatchEnd>> {
        let store = self.store().clone();
        store.block_on(None, |context| self.poll_stream(context)).unwrap_or_else(|| {
            let end = end_if_simulation_stopped(self)?;
            self.end_state().is_reported = true;
            Some(Err(end))
        })
    }
}

/// Ends `source` if its store belongs to a simulation that has stopped, and returns the reason.
fn end_if_simulation_stopped(source: &mut (impl Pull + ?Sized)) -> Option<WatchEnd> {
    let store = source.store();
    let end = store.backend().check_running().is_err().then(|| end_after_shutdown(store))?;
    Some(source.end_state().end.insert(end).clone())
}

/// The result of [`Pull::try_pull`].
#[derive(Debug)]
pub enum PullResult<T> {
    Item(T),
    /// No item is available now. The waker is woken when there may be one.
    Pending,
    /// The call has done much work without finding an item. The caller should let other tasks run,
    /// and then call again.
    Yield,
    End(WatchEnd),
}

/// The reason why a source of items has ended. Empty before the end.
#[derive(Debug, Default)]
pub struct WatchEndState {
    pub(super) end: Option<WatchEnd>,
    /// Whether the stream has already returned `end`. The stream returns `None` from then on.
    pub(crate) is_reported: bool,
}

/// A future for the next item of a [`Watcher`](crate::watch::Watcher), a
/// [`WatchSet`](crate::watch::WatchSet), or another stream of this crate.
///
/// It returns `None` after the end. Dropping it loses no item.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let mut watcher = store.watch("color").start()?;
/// store.put("color", "green").wait()?;
///
/// let batch = watcher.next().wait().unwrap()?;
/// assert_eq!(batch.events()[0].kv().value(), b"green");
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Next<'a, P: Pull> {
    source: &'a mut P,
}

impl<'a, P: Pull> Next<'a, P> {
    pub(crate) fn new(source: &'a mut P) -> Self {
        Self { source }
    }

    /// Blocks the thread until the next item arrives.
    ///
    /// Do not call this on a thread of an async runtime: await the future there.
    pub fn wait(self) -> Option<Result<P::Item, WatchEnd>> {
        self.source.pull_blocking()
    }
}

impl<P: Pull> Future for Next<'_, P> {
    type Output = Option<Result<P::Item, WatchEnd>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.source.poll_stream(context)
    }
}

/// A blocking iterator over the items of a [`Watcher`](crate::watch::Watcher), a
/// [`WatchSet`](crate::watch::WatchSet), or another stream of this crate.
#[derive(Debug)]
pub struct WatchIter<P: Pull> {
    pub(crate) source: P,
}

impl<P: Pull> Iterator for WatchIter<P> {
    type Item = Result<P::Item, WatchEnd>;

    fn next(&mut self) -> Option<Self::Item> {
        self.source.pull_blocking()
    }
}

impl<P: Pull> FusedIterator for WatchIter<P> {}

/// Implements the stream and the blocking iterator of a type with [`Pull`].
///
/// The caller repeats the type of the items, so that the documentation and the listing of the API
/// show it. They do not show `Pull`.
macro_rules! impl_stream {
    ($source:ident $(<$param:ident>)?, $item:ty) => {
        impl $(<$param>)? ::futures_core::stream::Stream for $source $(<$param>)? {
            type Item = ::std::result::Result<$item, WatchEnd>;

            fn poll_next(
                mut self: ::std::pin::Pin<&mut Self>,
                context: &mut ::std::task::Context<'_>,
            ) -> ::std::task::Poll<Option<Self::Item>> {
                self.poll_stream(context)
            }
        }

        impl $(<$param>)? ::futures_core::stream::FusedStream for $source $(<$param>)? {
            fn is_terminated(&self) -> bool {
                self.end_state.is_reported
            }
        }

        impl $(<$param>)? IntoIterator for $source $(<$param>)? {
            type Item = ::std::result::Result<$item, WatchEnd>;
            type IntoIter = WatchIter<Self>;

            fn into_iter(self) -> WatchIter<Self> {
                WatchIter { source: self }
            }
        }
    };
}

pub(crate) use impl_stream;
