//! The callbacks of a cache, and the queue of changes that they have not received yet.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};
use std::{fmt, mem};

use super::differences::Differences;
use super::{Cache, CacheShared};
use crate::base::ids::Revision;
use crate::base::sync::atomic::{AtomicBool, Ordering};
use crate::mvcc::KeyValue;

/// The size of the changes that may wait for the callbacks before further changes are merged.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// A change in a [`Cache`], as its [callbacks](Cache::on_change) receive it.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::watch::CacheChange;
///
/// let cache = store.cache("color").await?;
/// let (sender, changes) = std::sync::mpsc::channel();
/// let _subscription = cache.on_change(move |_, change| {
///     let _ = sender.send(match change {
///         CacheChange::Put { prev: None, .. } => "created",
///         CacheChange::Put { prev: Some(_), .. } => "replaced",
///         CacheChange::Delete { .. } => "deleted",
///         _ => "changed",
///     });
/// })?;
///
/// store.put("color", "green").await?;
/// store.put("color", "blue").await?;
/// cache.wait_for(store.delete("color").await?.header.revision).await?;
/// assert_eq!(Vec::from_iter(changes.try_iter()), ["created", "replaced", "deleted"]);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum CacheChange {
    /// A key was created or overwritten.
    #[non_exhaustive]
    Put {
        /// The key and its new value.
        kv: KeyValue,
        /// The previous version in the cache. `None` if the cache did not contain the key.
        prev: Option<KeyValue>,
    },
    /// A key was deleted.
    #[non_exhaustive]
    Delete {
        /// The last version in the cache.
        prev: KeyValue,
        /// The revision of the deletion, or a later one if that revision is compacted.
        revision: Revision,
    },
}

impl CacheChange {
    /// Returns the key that has changed.
    pub fn key(&self) -> &[u8] {
        match self {
            Self::Put { kv, .. } => kv.key(),
            Self::Delete { prev, .. } => prev.key(),
        }
    }
}

/// Keeps a [callback](Cache::on_change) of a cache. Dropping it removes the callback.
///
/// After the drop, the callback receives no further change. If another thread is running the
/// callback, the drop does not wait for that call. A subscription does not keep the cache alive.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// let cache = store.cache(..).await?;
/// let (sender, keys) = std::sync::mpsc::channel();
/// let subscription = cache.on_change(move |_, change| {
///     let _ = sender.send(change.key().to_vec());
/// })?;
/// cache.wait_for(store.put("color", "green").await?.header.revision).await?;
///
/// drop(subscription);
/// cache.wait_for(store.put("size", "41").await?.header.revision).await?;
/// assert_eq!(Vec::from_iter(keys.try_iter()), [b"color"]);
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[must_use = "dropping the subscription removes the callback: keep it, or call `detach`"]
pub struct CacheSubscription {
    cache: Weak<CacheShared>,
    /// `None` if the callback stays after the drop.
    is_removed: Option<Arc<AtomicBool>>,
}

impl CacheSubscription {
    /// Keeps the callback for as long as the cache exists.
    pub fn detach(mut self) {
        self.is_removed = None;
    }
}

impl Drop for CacheSubscription {
    fn drop(&mut self) {
        let Some(is_removed) = &self.is_removed else { return };
        is_removed.store(true, Ordering::SeqCst);
        let Some(cache) = self.cache.upgrade() else { return };
        // Drop the callback after the lock is released, because its destructor may use the cache.
        let removed = cache.state.lock().callback_queue.take_removed();
        drop(removed);
    }
}

impl fmt::Debug for CacheSubscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CacheSubscription").finish_non_exhaustive()
    }
}

type ChangeFunction = Box<dyn FnMut(&Cache, &CacheChange) + Send>;

pub(super) struct CacheCallback {
    function: ChangeFunction,
    is_removed: Arc<AtomicBool>,
}

impl CacheCallback {
    /// Returns a callback, and the subscription that removes it from `cache`.
    pub(super) fn new(cache: &Cache, function: ChangeFunction) -> (Self, CacheSubscription) {
        let is_removed = Arc::<AtomicBool>::default();
        let cache = Arc::downgrade(&cache.shared);
        let subscription = CacheSubscription { cache, is_removed: Some(Arc::clone(&is_removed)) };
        (Self { function, is_removed }, subscription)
    }

    fn is_removed(&self) -> bool {
        self.is_removed.load(Ordering::SeqCst)
    }

    /// Calls the function, unless it was removed. Returns its panic as an error.
    fn call(&mut self, cache: &Cache, change: &CacheChange) -> Result<(), Box<dyn Any + Send>> {
        if self.is_removed() {
            return Ok(());
        }
        catch_unwind(AssertUnwindSafe(|| (self.function)(cache, change)))
    }
}

/// The callbacks, and the notifications that they have not received yet.
#[derive(Default)]
pub(super) struct CallbackQueue {
    notifications: VecDeque<CacheNotification>,
    /// Empty while a thread runs the callbacks, because that thread then owns them.
    callbacks: Vec<CacheCallback>,
    /// Whether a thread is running the callbacks.
    is_running: bool,
    /// The size of the changes in `notifications`.
    bytes: usize,
    /// The changes after those in `notifications`, merged by key.
    differences: Differences,
    /// Whether the cache has warned about `differences` since the callbacks last caught up.
    has_warned: bool,
}

enum CacheNotification {
    Change(CacheChange),
    /// A new callback, and the keys that existed when it was added.
    NewCallback(CacheCallback, Vec<KeyValue>),
}

impl CallbackQueue {
    pub(super) fn has_callbacks(&self) -> bool {
        // A running thread owns the callbacks, and a new callback waits among the notifications.
        !self.callbacks.is_empty() || self.is_running || !self.notifications.is_empty()
    }

    /// Returns whether notifications are queued that no thread is delivering.
    fn is_due(&self) -> bool {
        let is_empty = self.notifications.is_empty() && self.differences.is_empty();
        !self.is_running && !is_empty
    }

    pub(super) fn push_change(&mut self, change: CacheChange) {
        if self.bytes < MAX_QUEUED_BYTES && self.differences.is_empty() {
            self.push(CacheNotification::Change(change));
        } else {
            self.differences.push(change);
        }
    }

    /// Queues a new callback, which first receives `kvs`, the current keys.
    pub(super) fn push_callback(&mut self, callback: CacheCallback, kvs: Vec<KeyValue>) {
        // `kvs` already includes the differences, so only the older callbacks may receive them.
        self.queue_differences();
        self.push(CacheNotification::NewCallback(callback, kvs));
    }

    /// Returns whether the caller must warn that changes are being merged.
    pub(super) fn take_warning(&mut self) -> bool {
        let must_warn = !self.has_warned && !self.differences.is_empty();
        self.has_warned |= must_warn;
        must_warn
    }

    fn queue_differences(&mut self) {
        for change in self.differences.take_all() {
            self.push(CacheNotification::Change(change));
        }
    }

    fn push(&mut self, notification: CacheNotification) {
        self.bytes += notification.bytes();
        self.notifications.push_back(notification);
    }

    fn pop(&mut self) -> Option<CacheNotification> {
        if self.notifications.is_empty() {
            self.queue_differences();
        }
        let Some(notification) = self.notifications.pop_front() else {
            self.has_warned = false;
            return None;
        };
        self.bytes -= notification.bytes();
        Some(notification)
    }

    /// Returns the removed callbacks. If no other callback remains, discards the queued changes.
    fn take_removed(&mut self) -> Vec<CacheCallback> {
        let removed = self.callbacks.extract_if(.., |callback| callback.is_removed()).collect();
        let is_change = |queued: &CacheNotification| matches!(queued, CacheNotification::Change(_));
        if self.callbacks.is_empty() && !self.is_running && self.notifications.iter().all(is_change)
        {
            *self = Self::default();
        }
        removed
    }
}

impl CacheNotification {
    /// Returns roughly the memory that a change keeps alive.
    fn bytes(&self) -> usize {
        let kv_bytes = |kv: &KeyValue| kv.key().len() + kv.value().len();
        let data_bytes = match self {
            Self::Change(CacheChange::Put { kv, prev }) => {
                kv_bytes(kv) + prev.as_ref().map_or(0, kv_bytes)
            }
            Self::Change(CacheChange::Delete { prev, .. }) => kv_bytes(prev),
            Self::NewCallback(..) => 0,
        };
        size_of::<Self>() + data_bytes
    }
}

/// Holds the callbacks while a thread runs them.
struct CallbackRunner<'a> {
    cache: &'a Cache,
    callbacks: Vec<CacheCallback>,
}

impl Cache {
    /// Delivers the queued notifications, unless another thread is delivering them.
    ///
    /// The first panic of a callback continues only afterwards, because it may end the only task
    /// that runs the other callbacks.
    pub(super) fn run_callbacks(&self) {
        let mut runner = {
            let mut state = self.shared.state.lock();
            let queue = &mut state.callback_queue;
            if !queue.is_due() {
                return;
            }
            queue.is_running = true;
            let callbacks = mem::take(&mut queue.callbacks);
            CallbackRunner { cache: self, callbacks }
        };
        let mut outcome = Ok(());
        while let Some(notification) = runner.next_notification() {
            match notification {
                CacheNotification::Change(change) => {
                    for callback in &mut runner.callbacks {
                        let called = callback.call(self, &change);
                        outcome = outcome.and(called);
                    }
                }
                CacheNotification::NewCallback(mut callback, kvs) => {
                    for kv in kvs {
                        let called = callback.call(self, &CacheChange::Put { kv, prev: None });
                        outcome = outcome.and(called);
                    }
                    runner.callbacks.push(callback);
                }
            }
        }
        if let Err(panic) = outcome {
            resume_unwind(panic);
        }
    }
}

impl CallbackRunner<'_> {
    /// Returns the next notification. If there is none, moves the callbacks back to the queue.
    ///
    /// The lock is held from finding the queue empty until the callbacks are back. So a thread that
    /// queues a notification later finds the callbacks in the queue, and delivers the notification
    /// itself or wakes the task that does.
    fn next_notification(&mut self) -> Option<CacheNotification> {
        let mut state = self.cache.shared.state.lock();
        let notification = state.callback_queue.pop();
        if notification.is_none() {
            self.put_back(&mut state.callback_queue);
        }
        notification
    }

    fn put_back(&mut self, queue: &mut CallbackQueue) {
        queue.callbacks = mem::take(&mut self.callbacks);
        queue.is_running = false;
        // The removed callbacks are dropped with this runner, when no lock is held.
        self.callbacks = queue.take_removed();
    }
}
