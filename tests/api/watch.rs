//! Watchers with real members and threads, during concurrent writes.

use std::thread;
use std::time::Duration;

use quorate::watch::{WatchEnd, Watcher};
use quorate::{ErrorKind, Event, KeyRange, Revision, Store};

use super::cluster::{ClusterChecks, TIMEOUT, open};
use super::via::{Via, test_both};

test_both! {
    every_revision_arrives_once_and_in_order,
    cancelling_ends_a_blocked_watcher,
    a_range_without_keys_cannot_be_watched,
    next_timeout_returns_without_a_batch,
    progress_is_reported_without_writes,
    watchers_run_as_async_tasks,
}

/// Returns the next `count` events, or more if the last batch contains more.
fn take(watcher: &mut Watcher, count: usize) -> Vec<Event> {
    let mut events = Vec::new();
    while events.len() < count {
        let batch = watcher.next().wait().unwrap().unwrap();
        // `WAT-18`: the batch contains no event after its revision.
        assert!(batch.events().iter().all(|event| event.revision() <= batch.revision()));
        assert_eq!(watcher.next_revision(), batch.revision().next());
        events.extend(batch);
    }
    events
}

fn revisions(events: &[Event]) -> Vec<Revision> {
    events.iter().map(Event::revision).collect()
}

fn put(store: &Store, key: impl Into<String>, value: impl Into<String>) -> Revision {
    store.put(key.into(), value.into()).wait().unwrap().header.revision
}

/// WAT-15: `WAT-12`, `WAT-17`: any writer's thread can run the event loop and notify the watchers.
/// Each watcher still receives every revision once and in order.
fn every_revision_arrives_once_and_in_order(via: Via) {
    const WRITERS: usize = 4;
    const PUTS: usize = 250;
    let (_cluster, store) = via.open_single();
    let watcher = store.watch(KeyRange::prefix("k/")).start().unwrap();
    let single = store.watch("k/0").start().unwrap();
    let follow = |mut watcher: Watcher, count| thread::spawn(move || take(&mut watcher, count));
    let all = follow(watcher, WRITERS * PUTS);
    let one = follow(single, PUTS);
    let mut written = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let store = &store;
                scope.spawn(move || -> Vec<_> {
                    (0..PUTS).map(|_| put(store, format!("k/{writer}"), "v")).collect()
                })
            })
            .collect();
        let written = writers.into_iter().map(|writer| writer.join().unwrap());
        written.collect::<Vec<_>>()
    });
    assert_eq!(revisions(&one.join().unwrap()), written[0]);
    let mut written: Vec<_> = written.drain(..).flatten().collect();
    written.sort_unstable();
    assert_eq!(revisions(&all.join().unwrap()), written);
}

/// `WAT-8`, `ERR-16`: another thread cancels the watcher.
fn cancelling_ends_a_blocked_watcher(via: Via) {
    let (_cluster, store) = via.open_single();
    let watcher = store.watch("k").start().unwrap();
    let canceller = watcher.canceller();
    let blocked = thread::spawn(move || watcher.into_iter().collect::<Vec<_>>());
    canceller.cancel();
    let said = blocked.join().unwrap();
    let [Err(end @ WatchEnd::Cancelled)] = said.as_slice() else { panic!("{said:?}") };
    assert_eq!(quorate::Error::from(end.clone()).kind(), ErrorKind::Closed);
}

/// `WAT-5`, `ERR-61`
fn a_range_without_keys_cannot_be_watched(via: Via) {
    let (_cluster, store) = via.open_single();
    let error = store.watch("b".."a").start().unwrap_err();
    assert!(error.is_invalid(), "{error:?}");
}

fn next_timeout_returns_without_a_batch(via: Via) {
    let (_cluster, store) = via.open_single();
    let mut watcher = store.watch("k").start().unwrap();
    assert_eq!(watcher.next_timeout(Duration::from_millis(5)).unwrap(), None);
    assert_eq!(watcher.next_timeout(Duration::ZERO).unwrap(), None);
    let writer = thread::spawn(move || put(&store, "k", "v"));
    let batch = watcher.next_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(batch.revision(), writer.join().unwrap());
}

/// `WAT-24`: progress reports depend on the clock of the node. No write is needed.
fn progress_is_reported_without_writes(via: Via) {
    let (_cluster, store) = via.open_single();
    let last = put(&store, "other", "v");
    let watch = store.watch("k").progress_every(Duration::from_millis(100));
    let mut watcher = watch.start().unwrap();
    for _ in 0..2 {
        let batch = watcher.next().wait().unwrap().unwrap();
        assert!(batch.is_progress() && batch.revision() == last, "{batch:?}");
    }
}

/// The events of a thousand watchers share the memory of one value.
#[test]
fn all_watchers_of_a_key_share_the_event() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let mut watchers: Vec<_> = (0..1_000).map(|_| store.watch("k").start().unwrap()).collect();
    // Poll half of the watchers before the event, so that they wait for a notification. The others
    // are polled only after the event.
    for watcher in watchers.iter_mut().step_by(2) {
        assert!(watcher.try_next().unwrap().is_none());
    }
    put(&store, "k", "v".repeat(10_000));
    let value = |event: &Event| event.kv().value().as_ptr();
    let stored = store.get("k").wait().unwrap().kv.unwrap();
    for watcher in &mut watchers {
        let batch = watcher.next().wait().unwrap().unwrap();
        assert_eq!(batch.events().iter().map(value).collect::<Vec<_>>(), [stored.value().as_ptr()]);
    }
}

/// Watchers and writers are async tasks on two threads.
fn watchers_run_as_async_tasks(via: Via) {
    let (_cluster, store) = via.open_single();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    runtime.block_on(async {
        let watch = |_| {
            let mut watcher = store.watch(KeyRange::prefix("k/")).start().unwrap();
            tokio::spawn(async move {
                let mut seen = 0;
                while seen < 100 {
                    let batch = watcher.next().await.unwrap().unwrap();
                    seen += batch.events().len();
                }
                seen
            })
        };
        let watchers: Vec<_> = (0..20).map(watch).collect();
        let write = |writer| {
            let store = store.clone();
            tokio::spawn(async move {
                for _ in 0..10 {
                    store.put(format!("k/{writer}"), "v").await.unwrap();
                }
            })
        };
        let writers: Vec<_> = (0..10).map(write).collect();
        for writer in writers {
            writer.await.unwrap();
        }
        for watcher in watchers {
            assert_eq!(watcher.await.unwrap(), 100);
        }
    });
}
