//! The callbacks of a cache, and the queue of changes that they have not received yet.

use std::collections::VecDeque;
use std::mem;

use super::Cache;
use crate::base::ids::Revision;
use crate::mvcc::KeyValue;

/// A change in a [`Cache`], as its [callbacks](Cache::on_change) receive it.
///
/// ```no_run
/// # fn example(change: quorate::watch::CacheChange) {
/// use quorate::watch::CacheChange;
///
/// match change {
///     CacheChange::Put { kv, prev: None } => println!("new: {kv:?}"),
///     CacheChange::Put { kv, prev: Some(prev) } => println!("{prev:?} was replaced by {kv:?}"),
///     CacheChange::Delete { prev, revision } => println!("{prev:?} was deleted at {revision}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
pub enum CacheChange {
    /// A key was created or overwritten.
    Put {
        /// The key and its new value.
        kv: KeyValue,
        /// The previous version in the cache. `None` if the cache did not contain the key.
        prev: Option<KeyValue>,
    },
    /// A key was deleted.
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

pub(super) type CacheCallback = Box<dyn FnMut(&Cache, &CacheChange) + Send>;

/// The callbacks, and the notifications that they have not received yet.
#[derive(Default)]
pub(super) struct CallbackQueue {
    notifications: VecDeque<CacheNotification>,
    /// Empty while a thread runs the callbacks, because that thread then owns them.
    callbacks: Vec<CacheCallback>,
    /// Whether a thread is running the callbacks.
    is_running: bool,
    /// Whether a callback was ever added.
    has_callbacks: bool,
}

pub(super) enum CacheNotification {
    Change(CacheChange),
    /// A new callback, and the keys that existed when it was added.
    NewCallback(CacheCallback, Vec<KeyValue>),
}

impl CallbackQueue {
    pub(super) fn has_callbacks(&self) -> bool {
        self.has_callbacks
    }

    pub(super) fn push(&mut self, notification: CacheNotification) {
        self.has_callbacks |= matches!(notification, CacheNotification::NewCallback(..));
        self.notifications.push_back(notification);
    }
}

/// Holds the callbacks while a thread runs them, and puts them back even if a callback panics.
struct CallbackRunner<'a> {
    cache: &'a Cache,
    callbacks: Vec<CacheCallback>,
    /// Whether `put_back` has returned `callbacks` to the cache's `CallbackQueue`.
    is_done: bool,
}

impl Cache {
    /// Delivers the queued notifications, unless another thread is delivering them.
    pub(super) fn run_callbacks(&self) {
        let mut runner = {
            let mut state = self.shared.state.lock();
            let queue = &mut state.callback_queue;
            if queue.is_running || queue.notifications.is_empty() {
                return;
            }
            queue.is_running = true;
            let callbacks = mem::take(&mut queue.callbacks);
            CallbackRunner { cache: self, callbacks, is_done: false }
        };
        while let Some(notification) = runner.next_notification() {
            match notification {
                CacheNotification::Change(change) => {
                    for callback in &mut runner.callbacks {
                        callback(self, &change);
                    }
                }
                CacheNotification::NewCallback(mut callback, kvs) => {
                    for kv in kvs {
                        callback(self, &CacheChange::Put { kv, prev: None });
                    }
                    runner.callbacks.push(callback);
                }
            }
        }
    }
}

impl CallbackRunner<'_> {
    /// Returns the next notification. If there is none, moves the callbacks back to the queue.
    ///
    /// The lock is held from finding the queue empty until the callbacks are back. So a thread that
    /// queues a notification later finds the callbacks in the queue, and delivers the notification
    /// itself.
    fn next_notification(&mut self) -> Option<CacheNotification> {
        let mut state = self.cache.shared.state.lock();
        let notification = state.callback_queue.notifications.pop_front();
        if notification.is_none() {
            self.put_back(&mut state.callback_queue);
        }
        notification
    }

    fn put_back(&mut self, queue: &mut CallbackQueue) {
        self.is_done = true;
        queue.callbacks = mem::take(&mut self.callbacks);
        queue.is_running = false;
    }
}

impl Drop for CallbackRunner<'_> {
    fn drop(&mut self) {
        if !self.is_done {
            let cache = self.cache;
            self.put_back(&mut cache.shared.state.lock().callback_queue);
        }
    }
}
