//! Watchers that become idle while other threads write and notify them. None misses a change.

use std::time::Duration;

use shuttle::future::block_on;

use super::lone::Lone;
use super::{PATIENCE, all_answered, end, start};
use crate::sync::time;
use crate::watch::{WatchEnd, Watcher};
use crate::{Event, KeyRange, Revision, Store};

/// Receives events up to the revision `upto`. Checks that they are in order and not repeated.
fn take(watcher: &mut Watcher, upto: Revision) -> Vec<Revision> {
    let mut revisions = Vec::new();
    while revisions.last().is_none_or(|last| *last < upto) {
        let batch =
            watcher.next().wait().expect("the watcher has not ended").expect("the node is open");
        revisions.extend(batch.events().iter().map(Event::revision));
    }
    assert!(revisions.is_sorted_by(|one, other| one < other), "{revisions:?}");
    revisions
}

fn put(store: &Store, key: &'static str) -> Revision {
    store.put(key, "v").wait().expect("the node leads").header.revision
}

/// Writes on two threads, which also notify the watchers.
///
/// Two threads block on watchers in two different groups, and a third one awaits the next change.
pub fn no_change_is_missed() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let first = Revision::new(2);
    let last = Revision::new(3);
    let blocked = ["k", "all"].map(|range| {
        let range = if range == "k" { KeyRange::key("k") } else { KeyRange::all() };
        let mut watcher = store.watch(range).start().expect("the node is open");
        start(move || assert_eq!(take(&mut watcher, last), [first, last]))
    });
    let awaited = start({
        let mut watcher = store.watch("k").start().expect("the node is open");
        move || {
            let mut next = || block_on(watcher.next()).expect("the watcher has not ended");
            let mut seen = next().expect("the node is open").events().len();
            while seen < 2 {
                seen += next().expect("the node is open").events().len();
            }
        }
    });
    let writers = [0, 1].map(|_| {
        let store = store.clone();
        start(move || put(&store, "k"))
    });
    assert_eq!(writers.map(end).iter().max(), Some(&last));
    blocked.into_iter().for_each(end);
    end(awaited);
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
}

/// Starts the first watcher of a node and another one during writes.
///
/// Each must receive all changes after the revision at which it was created.
pub fn who_comes_meanwhile_misses_nothing() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let arrivals = [0, 1].map(|_| {
        let store = store.clone();
        start(move || {
            let mut watcher = store.watch("k").start().expect("the node is open");
            let (created, last) = (watcher.created_revision(), Revision::new(3));
            if created < last {
                let all = (created.get() + 1..=last.get()).map(Revision::new);
                assert_eq!(take(&mut watcher, last), all.collect::<Vec<_>>());
            }
        })
    });
    let writer = start({
        let store = store.clone();
        move || [put(&store, "k"), put(&store, "k")]
    });
    end(writer);
    arrivals.into_iter().for_each(end);
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
}

/// Cancels a watcher from another thread during a write. It must end, whether it is idle or not.
pub fn who_sleeps_is_cancelled() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let watcher = store.watch("k").start().expect("the node is open");
    let canceller = watcher.canceller();
    let sleeper = start(move || {
        let last = watcher.into_iter().find_map(Result::err);
        assert!(matches!(last, Some(WatchEnd::Cancelled)), "{last:?}");
    });
    let writer = start({
        let store = store.clone();
        move || put(&store, "k")
    });
    let cancels = start(move || canceller.cancel());
    end(cancels);
    end(sleeper);
    end(writer);
    node.close(PATIENCE).wait().expect("the node can be closed");
}

/// Closes the node while one watcher is idle and another one starts. Both must end.
pub fn who_sleeps_is_told_of_the_end() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let watcher = store.watch("k").start().expect("the node is open");
    let ends = |watcher: Watcher| {
        let last = watcher.into_iter().find_map(Result::err);
        assert!(matches!(last, Some(WatchEnd::Closed)), "{last:?}");
    };
    let sleeper = start(move || ends(watcher));
    let wait_turn = start(move || match store.watch("k").start() {
        Ok(watcher) => ends(watcher),
        Err(error) => assert!(error.is_closed(), "{error:?}"),
    });
    node.close(PATIENCE).wait().expect("the node can be closed");
    end(sleeper);
    end(wait_turn);
}

/// Closes the node while two threads wait for watch sets: one with a watcher, one without.
pub fn a_set_is_told_of_the_end() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let sets = [false, true].map(|watches| {
        let mut set = store.watch_set();
        if watches {
            set.add(store.watch("k")).expect("the node is open");
        }
        start(move || {
            // The set may first report the end of its watcher.
            let last = set.into_iter().find_map(Result::err);
            assert!(matches!(last, Some(WatchEnd::Closed)), "{last:?}");
        })
    });
    node.close(PATIENCE).wait().expect("the node can be closed");
    sets.into_iter().for_each(end);
}

/// Waits for a change with a timeout. A change that arrives later must not be lost.
pub fn a_timeout_or_a_change() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let mut watcher = store.watch("k").start().expect("the node is open");
    let waits = start(move || {
        let soon = watcher.next_timeout(Duration::from_millis(10)).expect("the node is open");
        let batch = match soon {
            Some(batch) => batch,
            None => watcher.next().wait().expect("not ended").expect("the node is open"),
        };
        assert_eq!(batch.events().len(), 1);
    });
    let passes = start(|| time::pass(Duration::from_millis(20)));
    let writer = start(move || put(&store, "k"));
    end(passes);
    end(waits);
    end(writer);
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
}
