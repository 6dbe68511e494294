//! Calls that wait until a cache has changed or has reached a revision.

use super::{Cache, CacheState};
use crate::api::call::Call;
use crate::base::ids::Revision;

/// Creates a call that waits until a key of the cache has changed after `since`.
///
/// It returns the revision of the last change.
pub(super) fn changed(cache: &Cache, since: Revision) -> Call<Revision> {
    let store = cache.shared.store.clone();
    let cache = cache.clone();
    let changed = async move |_| {
        let check = || match cache.update_and_notify(|state| state.last_change()) {
            Ok(newest) if newest <= since => None,
            result => Some(result),
        };
        cache.shared.wakers.wait_for(check).await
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
            cache.shared.store.await_revision(revision).await?;
            cache.update(CacheState::request_progress)?;
        }
        let check = || match cache.update_and_notify(|state| state.revision()) {
            Ok(current) if current < revision => None,
            result => Some(result),
        };
        cache.shared.wakers.wait_for(check).await
    };
    Call::new(&store, reached).waits_until("the cache has reached the revision")
}
