//! A local copy of a key range that is up to date on every call, with callbacks for changes.
//!
//! A cache has no thread. Instead, every call on the cache first applies the changes that this
//! member has published since the last call. If a compaction has removed changes that the cache's
//! watcher has not read, the call reads the range again. A client also applies changes between the
//! calls (`follow.rs`).
//!
//! A change is applied and its notification is queued under the same lock, so the notifications are
//! in the order of revisions. One thread at a time runs the callbacks, without the lock. If another
//! thread is running them, a call leaves its notifications to that thread. A new callback is queued
//! like a change. The new callback first receives the keys that existed when it was added.
//!
//! Reads never run callbacks, because a reader may hold a lock that a callback needs. They do not
//! wait for callbacks either, so a full queue merges the further changes of each key.
//!
//! A watcher has one waker, but many tasks can wait for a cache. The waker of the watcher therefore
//! wakes all waiting tasks (`wait.rs`). Each task polls the watcher before it continues to wait,
//! which registers the waker again. A call that has applied changes also wakes all waiting tasks.
//!
//! # Invariants
//!
//! - The cache contains exactly the keys and values that its range had at `revision`, apart from
//!   the values that cannot be read.
//! - Every callback has received every change once, except for queued and merged changes.
//! - No lock is held while a waker or a callback runs.

mod callbacks;
mod differences;
#[cfg(feature = "serde")]
mod feed;
mod follow;
mod open;
mod state;
#[cfg(test)]
mod tests;
mod wait;

use std::fmt;
use std::sync::Arc;
use std::task::Waker;

use self::callbacks::CacheCallback;
#[cfg(feature = "serde")]
pub(crate) use self::feed::{ChangeFeed, KeptVersions};
pub(super) use self::open::CacheCall;
#[cfg(feature = "serde")]
pub(super) use self::state::CacheEntry;
use self::state::{CacheState, key_bounds};
use super::call::{BackgroundTask, Call, impl_call};
use super::read_query::impl_freshness_options;
use crate::api::Store;
use crate::base::application_code::log_event;
use crate::base::escaped::Escaped;
use crate::base::ids::Revision;
use crate::base::sync::{Mutex, MutexGuard};
use crate::base::waker_set::WakerSet;
use crate::error::{Error, Result};
use crate::mvcc::{KeyRange, KeyValue, ReservedKeys};
use crate::requests::ConnectionState;

pub use self::callbacks::{CacheChange, CacheSubscription};

/// A request that creates a [`Cache`], created by [`Store::cache`].
///
/// The request reads the range once. By default this read is linearizable.
/// [`serializable`](Self::serializable), [`at_least`](Self::at_least) and
/// [`max_staleness`](Self::max_staleness) allow older data. The cache itself sends no request.
///
/// # Errors
///
/// The errors of [`ListAndWatch`](crate::watch::ListAndWatch), except the errors for corrupt
/// values.
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct CacheBuilder {
    pub(in crate::api) call: CacheCall,
}

impl_call!(CacheBuilder -> Cache);
impl_freshness_options!(CacheBuilder);

impl CacheBuilder {
    /// Also caches the reserved keys, like
    /// [`RangeRead::include_reserved`](crate::kv::RangeRead::include_reserved).
    pub fn include_reserved(mut self) -> Self {
        let watch = &mut self.call.method_mut().query.watch;
        *watch = watch.clone().include_reserved();
        self
    }
}

/// A local copy of a key range that is up to date on every call.
///
/// Created by [`Store::cache`](crate::Store::cache). A call sees every change that was readable on
/// this member when the call was made, and returns keys in order. It sends no request and does not
/// wait, so it returns the same as a [`serializable`](crate::kv::RangeRead::serializable) read. For
/// a linearizable read, [catch up](Self::catch_up) first. To see at least a known revision,
/// [wait for it](Self::wait_for). A cache can also call a [function](Self::on_change) for every
/// change, and [wait](Self::changed) for the next one.
///
/// A [client](crate::client) fetches the changes in the background, and a call sees those that have
/// arrived. They may lack the client's own last write: use [`wait_for`](Self::wait_for) for that.
///
/// A cache that lags any further [says so](Self::stale_since). This happens without contact to the
/// cluster, and for a short time after a long pause between two calls: on a node if the changed
/// values have [left the memory](crate::Config::value_memory_bytes), and on a client after a
/// compaction.
///
/// Reads never run callbacks. If you add a callback, start a task or a thread that
/// [runs](Self::run) the cache. If the cache falls behind a compaction, it reads the range again,
/// and callbacks receive the differences.
///
/// A cache is cheap to clone, and all clones share their state. It can be used from any thread.
///
/// # Memory
///
/// A cache needs about 40 bytes per key, and holds only the versions that were current at the last
/// call. It has its own copies of the keys and values that changed since it was created. It shares
/// the memory of the others with the store. However, the store moves records when it collects
/// compacted versions. The cache then keeps the old copy, and with it up to 64 KiB of other
/// records. A cache keeps all its values in memory, also those that the store has only on disk.
///
/// # Errors
///
/// After the node has shut down, calls fail with [`Closed`](crate::ErrorKind::Closed) or
/// [`Halted`](crate::ErrorKind::Halted). While the members refuse a client, they fail with
/// [`Refused`](crate::ErrorKind::Refused).
///
/// The cache survives [other errors](crate::role#errors): it is [stale](Self::stale_since) until it
/// has read its range again. Reads fail in two such cases, but [`run`](Self::run) continues:
///
/// - If the value of a key is corrupt, the reads that include this key fail with
///   [`is_corrupt`](crate::Error::is_corrupt), and the callbacks receive that value only after its
///   repair. A repair creates no revision, so [`changed`](Self::changed) can miss it.
/// - If the state of the member has [diverged](crate::CheckStatus::divergence_alarm), all reads
///   fail with [`Unavailable`](crate::ErrorKind::Unavailable) until the member has healed.
///
/// ```
/// # let cluster = quorate::LocalCluster::open(1).wait()?; let store = cluster.store(0)?;
/// let config = store.cache(quorate::KeyRange::prefix("config/")).wait()?;
/// store.put("config/color", "green").wait()?;
/// assert_eq!(config.get("config/color")?.unwrap().value(), b"green");
///
/// // A callback receives the existing keys, and then the changes while the cache runs.
/// let (sender, keys) = std::sync::mpsc::channel();
/// let _subscription = config.on_change(move |_, change| {
///     let _ = sender.send(change.key().to_vec());
/// })?;
/// let run = config.run();
/// std::thread::spawn(move || run.wait());
/// store.put("config/size", "41").wait()?;
/// assert_eq!(keys.recv().unwrap(), b"config/color");
/// assert_eq!(keys.recv().unwrap(), b"config/size");
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Clone)]
#[doc(alias("Informer", "SharedInformer", "Reflector", "Lister"))]
pub struct Cache {
    shared: Arc<CacheShared>,
    /// The task with which a client applies the changes. `None` on a node.
    follower: Option<Arc<BackgroundTask>>,
}

struct CacheShared {
    store: Store,
    /// The range that the caller specified, without the prefix of a scoped handle.
    range: KeyRange,
    reserved: ReservedKeys,
    state: Mutex<CacheState>,
    /// The tasks that wait for a change of the cache.
    wakers: Arc<WakerSet>,
}

impl Cache {
    /// Returns a key and its value, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the key is outside the range of the cache, or is
    /// a reserved key that the cache [skips](CacheBuilder::include_reserved), and the errors of
    /// [`Cache`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let key = key.as_ref();
        self.check_key(key)?;
        self.read_current(|state| state.get(key))
    }

    /// Fails unless the cache would contain `key` if it existed.
    pub(crate) fn check_key(&self, key: &[u8]) -> Result<()> {
        if !self.shared.range.contains(key) {
            let key = key.escape_ascii();
            let range = &self.shared.range;
            return Err(Error::invalid(format!(
                "the key \"{key}\" is outside the cached range {range:?}"
            )));
        }
        if self.shared.reserved.skips(key) {
            let key = key.escape_ascii();
            return Err(Error::invalid(format!(
                "the key \"{key}\" is reserved: create the cache with include_reserved"
            )));
        }
        Ok(())
    }

    /// Returns the keys of `range` that are in the cache, with their values, in ascending order.
    ///
    /// All of them are from the same revision. `..` returns everything in the cache.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](crate::Error::is_invalid) if the range starts with an empty key, and the
    /// errors of [`Cache`].
    pub fn range(&self, range: impl Into<KeyRange>) -> Result<Vec<KeyValue>> {
        let range = range.into();
        range.check()?;
        let bounds = key_bounds(&range);
        self.read_current(|state| bounds.map_or(Ok(Vec::new()), |bounds| state.range(bounds)))
    }

    /// Returns the number of keys.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`].
    pub fn len(&self) -> Result<usize> {
        self.read_current(|state| Ok(state.len()))
    }

    /// Returns whether the cache contains no keys.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`].
    pub fn is_empty(&self) -> Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Returns the revision of the cache.
    ///
    /// Later calls return the state at this revision or a newer one.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`].
    pub fn revision(&self) -> Result<Revision> {
        self.read_current(|state| Ok(state.revision()))
    }

    /// Returns the time at which the cache became stale, or `None` if the cache is receiving all
    /// changes.
    ///
    /// Without [contact](Store::connection_state) to the cluster, the cache keeps returning the
    /// last state that it knows. Call this method if that state may be too old to use.
    pub fn stale_since(&self) -> Option<std::time::Instant> {
        match self.shared.store.connection_state() {
            ConnectionState::Connected => {
                let shared = &*self.shared;
                let is_stale = self.read_current(|state| Ok(!state.is_current())).unwrap_or(true);
                is_stale.then(|| shared.store.system_time(shared.state.lock().current_at))
            }
            ConnectionState::Reconnecting { since, .. }
            | ConnectionState::Refused { since, .. } => Some(since),
        }
    }

    /// Waits until the cache has reached `revision`. Returns its revision, which may be later.
    ///
    /// Use this to see a write whose revision is known. On a member that is cut off from the
    /// cluster, it waits until the connection is restored, unless a timeout is set.
    ///
    /// # Errors
    ///
    /// [`Timeout`](crate::ErrorKind::Timeout) after a [`timeout`](Call::timeout), and the errors
    /// of [`Cache`].
    pub fn wait_for(&self, revision: Revision) -> Call<Revision> {
        wait::reached(self, revision)
    }

    /// Waits until the cache has every write that was acknowledged before this call.
    ///
    /// The next read of the cache or of one of its indexes is then linearizable. The call needs a
    /// Raft leader, like any linearizable read, and runs no callbacks. It returns the revision of
    /// the cache.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get) and of [`Cache`]. The timeout applies to the read and
    /// to the wait for the changes separately.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(3).await?;
    /// let cache = cluster.store(0)?.cache(..).await?;
    /// cluster.store(1)?.put("color", "green").await?;
    ///
    /// cache.catch_up().await?;
    /// assert_eq!(cache.get("color")?.unwrap().value(), b"green");
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    #[doc(alias("linearizable", "sync", "WaitForCacheSync"))]
    pub fn catch_up(&self) -> Call<Revision> {
        wait::caught_up(self)
    }

    /// Waits until a key in the range has changed after the revision `since`.
    ///
    /// It also completes if the key has changed before the call. It returns the revision of the
    /// last change. Pass this revision to the next call to miss no change, even if other tasks read
    /// the cache meanwhile.
    ///
    /// # Errors
    ///
    /// The errors of [`wait_for`](Self::wait_for).
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
    /// let cache = store.cache(..).await?;
    /// let mut seen = cache.revision()?;
    /// for color in ["green", "blue"] {
    ///     let written = store.put("color", color).await?.header.revision;
    ///     seen = cache.changed(seen).await?;
    ///     assert_eq!(seen, written);
    /// }
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    pub fn changed(&self, since: Revision) -> Call<Revision> {
        wait::changed(self, since)
    }

    /// Updates the cache and runs its callbacks until the node shuts down.
    ///
    /// The call completes only with an error, which says why it ended. Use this method if the cache
    /// has callbacks, or if there may be long pauses between reads. Await the call in its own task,
    /// or call `wait` on its own thread. The cache remains usable after the future is dropped.
    pub fn run(&self) -> Call<Revision> {
        wait::changed(self, Revision::new(u64::MAX))
    }

    /// Adds a function that is called for every change.
    ///
    /// It is first called with a put for each key that exists now, then with the later changes. So
    /// it can build its own data from the changes alone.
    ///
    /// - The function receives each change once, ordered by revision, and within a revision in the
    ///   order of the transaction. If the cache has fallen behind a compaction, the function
    ///   receives only the differences between the old and the new state, ordered by key.
    /// - Only [`run`](Self::run), [`changed`](Self::changed), [`wait_for`](Self::wait_for) and
    ///   `on_change` run callbacks. A reader of the cache may therefore hold a lock that the
    ///   function takes. The function blocks the call that runs it, so it should be fast. The cache
    ///   holds no lock meanwhile, and its callbacks never run at the same time.
    /// - If 4 MiB of changes wait for the callbacks, the cache logs a warning. In place of the
    ///   further changes, the function receives their differences, as after a compaction.
    /// - It may call any function, including the methods of the cache, which it receives as an
    ///   argument. The cache may already be newer than the reported change. If such a call applies
    ///   further changes, they are reported after the function has returned.
    /// - Calls on other threads do not wait for a function that is running. They may return a newer
    ///   state than the function has received. The changes that they apply are queued in memory.
    /// - A panic of the function propagates to the call that runs it, after all callbacks have
    ///   received all queued changes. The change is not reported again.
    ///
    /// The function is removed when the returned subscription is dropped. Until then, a function
    /// that owns a clone of the cache keeps the cache alive.
    ///
    /// # Errors
    ///
    /// The errors of [`Cache`].
    #[doc(alias = "AddEventHandler")]
    pub fn on_change(
        &self,
        callback: impl FnMut(&Self, &CacheChange) + Send + 'static,
    ) -> Result<CacheSubscription> {
        let (callback, subscription) = CacheCallback::new(self, Box::new(callback));
        self.update_and_notify(|state| state.add_callback(callback))?;
        Ok(subscription)
    }

    /// Returns the range of the cache, without the prefix of its scope.
    #[cfg(feature = "serde")]
    pub(crate) fn key_range(&self) -> &KeyRange {
        &self.shared.range
    }

    /// Updates the cache if a newer revision has been published, and then calls `read`.
    fn read_current<T>(&self, read: impl FnOnce(&mut CacheState) -> Result<T>) -> Result<T> {
        let shared = &*self.shared;
        shared.store.check_open()?;
        let watches = shared.store.backend().watches();
        let published = watches.catch_up();
        if !watches.is_interrupted() {
            let mut state = shared.state.lock();
            if state.revision() >= published && state.is_complete() && !state.is_unfollowed {
                return read(&mut state);
            }
        }
        self.update(|state| {
            state.check_not_diverged()?;
            read(state)
        })?
    }

    /// Updates the cache, calls `read`, and then runs the callbacks.
    fn update_and_notify<T>(&self, read: impl FnOnce(&mut CacheState) -> T) -> Result<T> {
        let result = self.update(read);
        self.run_callbacks();
        result
    }

    /// Updates the cache, and then calls `read`.
    ///
    /// This polls the watcher even if the cache is up to date, because the poll registers the waker
    /// that reports the next change.
    fn update<T>(&self, read: impl FnOnce(&mut CacheState) -> T) -> Result<T> {
        let shared = &*self.shared;
        // `catch_up` may wake other tasks, so it must run before the state is locked.
        let published = shared.store.backend().watches().catch_up();

        let mut state = shared.state.lock();
        let previous = state.last_change();
        // A client that follows the changes lags by a round trip, which does not count as stale.
        let resumes = std::mem::take(&mut state.is_unfollowed);
        if resumes || self.follower.is_none() {
            state.set_goal(published);
        }
        let updated =
            state.read_watcher(&Waker::from(Arc::clone(&shared.wakers)), shared.store.now());
        // After an error, `read` must outlive the lock, because it may own a callback.
        let result = match updated {
            Ok(()) => Ok(read(&mut state)),
            Err(error) => Err(error),
        };
        shared.finish_update(state, previous);
        result
    }
}

impl CacheShared {
    /// Releases the lock, and reports an update. `previous` is the last change before that update.
    fn finish_update(&self, mut state: MutexGuard<'_, CacheState>, previous: Revision) {
        let has_changed = state.last_change() > previous;
        let must_warn = state.callback_queue.take_warning();
        drop(state);

        if must_warn {
            let range = self.range.clone();
            log_event(move || {
                tracing::warn!(
                    range = %Escaped(format_args!("{range:?}")),
                    "the callbacks of a cache lag: merging their changes"
                );
            });
        }
        if has_changed {
            // Other tasks may wait for these changes, or must pass them to the callbacks.
            self.wakers.wake();
        }
    }
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("range", &self.shared.range).finish_non_exhaustive()
    }
}
