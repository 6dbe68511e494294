//! Futures for events that a caller can only wait for.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::api::Store;

/// A future that completes after an event, such as the loss of a lock.
///
/// Returned by [`LockGuard::lost`](crate::lock::LockGuard::lost),
/// [`Session::lost`](crate::Session::lost) and
/// [`Leadership::outranked`](crate::election::Leadership::outranked). Await it, or block with
/// [`wait`](Self::wait). It can be polled again after completion.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let guard = store.lock("stock").acquire().await?;
/// let lost = guard.lost();
///
/// store.delete(guard.key().clone()).await?;
/// lost.await;
/// assert!(guard.is_lost());
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Notice {
    store: Store,
    /// `None` after the event.
    event: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl Notice {
    pub(crate) fn new(store: &Store, event: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { store: store.clone(), event: Some(Box::pin(event)) }
    }

    /// Blocks the thread until the event occurs.
    ///
    /// Do not use this on a thread of an async runtime: await the future there.
    pub fn wait(mut self) {
        let store = self.store.clone();
        store.block_on(None, |context| Pin::new(&mut self).poll(context));
    }

    /// Like [`wait`](Self::wait), but blocks for at most `timeout`. Returns whether the event has
    /// occurred.
    pub fn wait_timeout(mut self, timeout: Duration) -> bool {
        let store = self.store.clone();
        store.block_on(Some(timeout), |context| Pin::new(&mut self).poll(context)).is_some()
    }
}

impl Future for Notice {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(event) = &mut self.event {
            std::task::ready!(event.as_mut().poll(context));
            self.event = None;
        }
        Poll::Ready(())
    }
}

impl fmt::Debug for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notice").field("completed", &self.event.is_none()).finish_non_exhaustive()
    }
}
