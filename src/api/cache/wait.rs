//! Calls that wait until a cache has changed or has reached a revision.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use super::{Cache, CacheState};
use crate::api::call::Call;
use crate::base::ids::Revision;
use crate::base::waker_set::WakerSlot;
use crate::requests::Lookup;

/// Creates a call that waits until a key of the cache has changed after `since`.
///
/// It returns the revision of the last change.
pub(super) fn changed(cache: &Cache, since: Revision) -> Call<Revision> {
    let store = cache.shared.store.clone();
    let cache = cache.clone();
    let changed = async move |_| {
        let mut waker = WakerSlot::new(&cache.shared.wakers);
        poll_fn(|context| {
            // Set the waker before the read, so that any later change wakes the task.
            waker.set(context.waker());
            match cache.update(|state| state.last_change()) {
                Ok(newest) if newest <= since => Poll::Pending,
                result => Poll::Ready(result),
            }
        })
        .await
    };
    Call::new(&store, changed).waits_until("the cache has changed")
}

/// Creates a call that waits until the cache has reached `revision`. The call returns the cache's
/// revision.
pub(super) fn reached(cache: &Cache, revision: Revision) -> Call<Revision> {
    let store = cache.shared.store.clone();
    let cache = cache.clone();
    let reached = async move |_| {
        if cache.revision()? < revision {
            let lookup = Lookup::AwaitRevision(revision);
            cache.shared.store.look_up(lookup, Duration::MAX).await?.complete().await?;
            cache.update(CacheState::request_progress)?;
        }
        let mut waker = WakerSlot::new(&cache.shared.wakers);
        poll_fn(|context| {
            waker.set(context.waker());
            match cache.update(|state| state.revision()) {
                Ok(current) if current < revision => Poll::Pending,
                result => Poll::Ready(result),
            }
        })
        .await
    };
    Call::new(&store, reached).waits_until("the cache has reached the revision")
}
