//! Calls that wait until a cache has changed or has reached a revision.

use super::{Cache, CacheState};
use crate::api::call::Call;
use crate::api::retry::pause;
use crate::api::run_unless;
use crate::base::ids::Revision;
use crate::error::{Error, ErrorKind, Result};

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
        reach(&cache, revision, |cache| cache.update_and_notify(|state| state.revision())).await
    };
    Call::new(&store, reached).waits_until("the cache has reached the revision")
}

/// Creates a call that waits until the cache has reached the newest revision of the cluster.
pub(super) fn caught_up(cache: &Cache) -> Call<Revision> {
    let store = cache.shared.store.clone();
    let cache = cache.clone();
    Call::new(&store, async move |context| {
        let store = &context.store;
        // A client may read only its own range, and the count of one key needs no value.
        let read = store.range(cache.shared.range.start()).count_only();
        let newest = context.run(read).await?.header.revision;
        // The timer starts only if the cache must wait.
        let reached = reach(&cache, newest, |cache| cache.update(|state| state.revision()));
        match run_unless(reached, pause(store, context.request_timeout())).await {
            Err(reached) => reached,
            Ok(paused) => paused.and_then(|()| {
                let text = format!("the cache has not reached revision {newest} in time");
                Err(Error::new(ErrorKind::Timeout, text))
            }),
        }
    })
}

/// Waits until `update` returns `revision` or a later one, and returns that.
async fn reach(
    cache: &Cache,
    revision: Revision,
    update: fn(&Cache) -> Result<Revision>,
) -> Result<Revision> {
    if cache.revision()? < revision {
        cache.shared.store.await_revision(revision).await?;
        cache.update(CacheState::request_progress)?;
    }
    let check = || match update(cache) {
        Ok(current) if current < revision => None,
        result => Some(result),
    };
    cache.shared.wakers.wait_for(check).await
}
