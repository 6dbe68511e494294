//! The loop of a controller.
//!
//! A changed key stays in the feed of the cache until a call can start. The feed merges changes, so
//! a function that hangs costs at most the memory of two states of the range. The queue has only
//! the keys that run, or that something other than their own change has made due.

use std::fmt;
use std::future::poll_fn;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::object::{Object, call};
use super::queue::{CallEnd, WorkQueue};
use super::{ControllerOptions, KeysToWake};
use crate::api::call::CallContext;
use crate::api::retry::{Retry, pause};
use crate::api::{
    Cache, CacheChange, ChangeFeed, Codec, KeptVersions, KeyValue, Store, TypedStore, run_fenced,
    run_unless,
};
use crate::base::role_records::RoleRecord;
use crate::base::sync::Mutex;
use crate::base::time::Instant;
use crate::coordination::role::{EndOnDrop, panic_failure};
use crate::error::Result;

/// About how many calls, timers and wake-ups of each cache one poll handles. Other tasks run then.
const STEP_ITEMS: usize = 256;

/// The parts of a controller that do not depend on the type of its records.
pub(super) struct Setup {
    pub(super) running: EndOnDrop,
    pub(super) record: Arc<RoleRecord>,
    pub(super) options: Arc<Mutex<ControllerOptions>>,
    pub(super) cache: Cache,
}

/// Runs a controller. `records` has its fence. Returns `Ok` only after it was asked to stop.
pub(super) async fn run<T, C: Codec<T>, E: fmt::Display>(
    setup: Setup,
    records: Result<TypedStore<T, C>>,
    work: impl AsyncFnOnce(Object<T, C>) -> Result<(), E> + Clone,
) -> Result<()> {
    let records = records?;
    let store = records.store().clone();
    let mut stop = stopped(&setup, &store).fuse();
    let Ok(started) = run_unless(&mut stop, Dispatcher::start(&setup, &store)).await else {
        return Ok(());
    };
    let mut dispatcher = started?;

    let mut calls = FuturesUnordered::new();
    let mut is_stopping = false;
    let steps = poll_fn(move |context| {
        is_stopping |= stop.poll_unpin(context).is_ready();
        let mut has_more = false;
        if !is_stopping {
            has_more = dispatcher.poll_events(context)?;
            let free_slots = dispatcher.concurrency - calls.len();
            let keys = dispatcher.start_keys(free_slots.min(STEP_ITEMS));
            has_more |= keys.len() == STEP_ITEMS;
            for (key, stored) in keys {
                calls.push(call(key, stored, records.clone(), work.clone()));
            }
        }
        while let Poll::Ready(Some((key, end))) = calls.poll_next_unpin(context) {
            dispatcher.finish(key, &end)?;
            has_more = true;
        }
        if is_stopping && calls.is_empty() {
            return Poll::Ready(Ok(()));
        }
        if has_more {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    });
    run_fenced(&store, steps).await
}

/// Waits until the controller is asked to stop, through its handle or together with its holder.
fn stopped<'a>(setup: &'a Setup, store: &'a Store) -> BoxFuture<'a, ()> {
    let stop = run_unless(setup.running.0.loop_stop.raised(), store.until_loop_must_stop());
    Box::pin(stop.map(drop))
}

/// Decides for which keys calls start.
struct Dispatcher {
    store: Store,
    concurrency: usize,
    changes: ChangeFeed,
    watched: Vec<(ChangeFeed, KeysToWake)>,
    queue: WorkQueue,
    /// Changed keys and due keys take turns, so that neither kind starves the other.
    is_turn_of_changes: bool,
    /// The timer for the first key that waits, with its time.
    timer: Option<(Instant, BoxFuture<'static, Result<()>>)>,
    record: Arc<RoleRecord>,
    /// Shows the newest failure, for as long as any key is failing.
    retry: Retry,
}

impl Dispatcher {
    /// Lets the caches catch up, so that a new leader acts on nothing that the old one has changed.
    fn start<'a>(setup: &'a Setup, store: &'a Store) -> BoxFuture<'a, Result<Self>> {
        // The box keeps the code out of the host's crate.
        Box::pin(run_fenced(store, async move {
            let options = mem::take(&mut *setup.options.lock());
            options.check()?;
            let ControllerOptions { concurrency, backoff, watched } = options;
            let mut retry = setup.running.0.monitor.retry();
            let timeout = CallContext::new(store.clone()).for_retries().request_timeout();
            let others = watched.iter().map(|(cache, _)| cache.clone());
            for cache in Vec::from_iter(others.chain([setup.cache.clone()])) {
                while let Err(error) = cache.catch_up().timeout(timeout).await {
                    retry.pause_after(error).await?;
                }
            }
            retry.reset();

            let follow = |(cache, keys)| Ok((ChangeFeed::new(&cache, KeptVersions::All)?, keys));
            let watched = watched.into_iter().map(follow).collect::<Result<_>>()?;
            let changes = ChangeFeed::new(&setup.cache, KeptVersions::VanishedKeys)?;
            setup.record.on_gained();
            Ok(Self {
                store: store.clone(),
                concurrency,
                changes,
                watched,
                queue: WorkQueue::new(backoff),
                is_turn_of_changes: false,
                timer: None,
                record: Arc::clone(&setup.record),
                retry,
            })
        }))
    }

    /// Follows the caches and the timers. Returns whether it has left some of their events.
    fn poll_events(&mut self, context: &mut Context<'_>) -> Result<bool> {
        self.changes.follow(context.waker())?;
        if self.queue.has_room() {
            // A call may have created such a key, or have seen it in the cache.
            let (vanished, _) = self.changes.take_skipped();
            for kv in vanished {
                self.queue.wake(self.store.now(), Bytes::copy_from_slice(kv.key()));
            }
        }
        let mut has_more = false;
        for index in 0..self.watched.len() {
            self.watched[index].0.follow(context.waker())?;
            if self.queue.has_room() {
                has_more |= self.wake_from(index)?;
            }
        }
        Ok(self.poll_timers(context)? || has_more)
    }

    /// Wakes the keys for some changes of a watched cache. Returns whether it may have more.
    fn wake_from(&mut self, index: usize) -> Result<bool> {
        let now = self.store.now();
        let (feed, keys_to_wake) = &mut self.watched[index];
        // A call may have seen a skipped version in the cache, and now depends on it.
        let (mut versions, has_all_versions) = feed.take_skipped();
        let mut wakes_all = !has_all_versions;
        let mut failure = None;
        let mut items = 0;
        loop {
            if versions.is_empty() && items < STEP_ITEMS {
                versions.extend(feed.take(1).into_iter().flat_map(versions_of));
            }
            let Some(kv) = versions.pop() else { break };
            items += 1;
            let keys = match catch_unwind(AssertUnwindSafe(|| keys_to_wake(&kv))) {
                Ok(keys) => keys.map_err(|error| error.to_string()),
                Err(panic) => Err(panic_failure(&*panic)),
            };
            match keys {
                Ok(keys) => {
                    items += keys.len();
                    // The cache can say nothing about a key outside its range.
                    let cache = self.changes.cache();
                    for key in keys.into_iter().filter(|key| cache.check_key(key).is_ok()) {
                        self.queue.wake(now, key);
                    }
                }
                Err(text) => {
                    let key = kv.key().escape_ascii();
                    failure = Some(format!("cannot find the keys that \"{key}\" wakes: {text}"));
                    wakes_all = true;
                }
            }
        }
        if wakes_all {
            self.changes.repeat_all();
        }
        if let Some(failure) = failure {
            self.report(&failure)?;
        }
        Ok(items >= STEP_ITEMS)
    }

    /// Wakes some keys whose time has come, and sets the timer. Returns whether more are due.
    fn poll_timers(&mut self, context: &mut Context<'_>) -> Result<bool> {
        let now = self.store.now();
        for _ in 0..STEP_ITEMS {
            // Without room, calls are running, and the end of each one leads here again.
            let Some((time, key)) = self.queue.first_timer().filter(|_| self.queue.has_room())
            else {
                return Ok(false);
            };
            if time <= now {
                self.queue.wake(now, key);
                continue;
            }
            // An earlier timer can stay, because it only causes a needless poll.
            let (_, timer) = match &mut self.timer {
                Some(timer) if timer.0 <= time => timer,
                timer => {
                    let store = self.store.clone();
                    timer.insert((
                        time,
                        Box::pin(async move { pause(&store, time.since(now)).await }),
                    ))
                }
            };
            let Poll::Ready(()) = timer.poll_unpin(context)? else { return Ok(false) };
            self.timer = None;
            break;
        }
        Ok(true)
    }

    /// Starts up to `limit` keys. Returns each with its current version.
    fn start_keys(&mut self, limit: usize) -> Vec<(Bytes, Result<Option<KeyValue>>)> {
        let now = self.store.now();
        let mut started = Vec::new();
        while started.len() < limit
            && let Some(key) = self.next_key()
        {
            if self.queue.try_start(now, &key) {
                let stored = self.changes.take_key(&key);
                started.push((key, stored));
            }
        }
        started
    }

    fn next_key(&mut self) -> Option<Bytes> {
        self.is_turn_of_changes = !self.is_turn_of_changes;
        let changed =
            || self.changes.take(1).pop().map(|change| Bytes::copy_from_slice(change.key()));
        if self.is_turn_of_changes {
            changed().or_else(|| self.queue.first_due())
        } else {
            self.queue.first_due().or_else(changed)
        }
    }

    /// Records the end of a call. Fails if the controller has lost its fence.
    fn finish(&mut self, key: Bytes, end: &CallEnd) -> Result<()> {
        if let CallEnd::Failed(text) = end {
            self.report(&format!("cannot reconcile \"{}\": {text}", key.escape_ascii()))?;
        }
        self.queue.finish(self.store.now(), key, end);
        if !self.queue.has_failing_keys() {
            self.retry.clear_obstacle();
        }
        Ok(())
    }

    fn report(&mut self, failure: &str) -> Result<()> {
        self.retry.continue_after(&failure)?;
        self.record.on_failed(self.store.now());
        Ok(())
    }
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        self.record.on_ended();
    }
}

/// Returns the versions before and after a change.
fn versions_of(change: CacheChange) -> impl Iterator<Item = KeyValue> {
    let versions = match change {
        CacheChange::Put { kv, prev } => [prev.filter(|prev| *prev != kv), Some(kv)],
        CacheChange::Delete { prev, .. } => [Some(prev), None],
    };
    versions.into_iter().flatten()
}
