//! Keeps the cache of a client current between its calls.
//!
//! A node has the changes in its own memory, so each call can apply them. A client must fetch them
//! page by page, and requests a page only after the previous one was applied. So the client's
//! thread applies the pages as they arrive.
//!
//! That thread also renews the sessions. It therefore runs no callbacks, and does not replace the
//! whole content after a new listing. It leaves the listing to the next call, and stops following
//! until then. The cache then reports that it is stale.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::{CacheShared, CacheState};
use crate::api::call::BackgroundTask;
use crate::api::retry::pause;
use crate::base::sync::MutexGuard;
use crate::base::waker_set::WakerSlot;

/// The pause after a call has held the lock of the cache, which a large read does for long.
const LOCK_PAUSE: Duration = Duration::from_millis(5);

/// Applies the changes of a cache in the background, until the returned task is dropped.
pub(super) fn follow(shared: &Arc<CacheShared>) -> BackgroundTask {
    let mut waker = WakerSlot::new(&shared.wakers);
    let cache = Arc::downgrade(shared);
    let store = shared.store.clone();
    let follow = async move {
        loop {
            let until_locked = poll_fn(|context| {
                waker.set(context.waker());
                let Some(shared) = cache.upgrade() else { return Poll::Pending };
                let Some(state) = shared.state.try_lock() else { return Poll::Ready(()) };
                shared.apply_arrived(state);
                Poll::Pending
            });
            until_locked.await;
            if pause(&store, LOCK_PAUSE).await.is_err() {
                return;
            }
        }
    };
    BackgroundTask::spawn(&shared.store, follow)
}

impl CacheShared {
    fn apply_arrived(&self, mut state: MutexGuard<'_, CacheState>) {
        if state.is_relisting() {
            state.is_unfollowed = true;
            return;
        }
        let previous = state.last_change();
        let read = state.read_watcher(&Waker::from(Arc::clone(&self.wakers)), self.store.now());
        // After an error, the next call lists the range again, or meets the same error.
        state.is_unfollowed |= read.is_err() || state.is_relisting();
        self.finish_update(state, previous);
    }
}
