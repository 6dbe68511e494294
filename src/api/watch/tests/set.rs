//! Tests sets of watchers with one consumer.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::stream::{FusedStream, Stream};

use super::*;
use crate::watch::{WatchSet, WatchUpdate};

fn id(number: u64) -> WatchId {
    WatchId::new(number)
}

fn show_update(update: &WatchUpdate) -> String {
    match update {
        WatchUpdate::Batch(id, batch) => format!("{id}| {}", show_batch(batch)),
        WatchUpdate::Ended(id, end) => format!("{id}| {end}"),
        WatchUpdate::Progress(revision) => format!("all {revision}"),
    }
}

/// Returns all updates that are available now, one line for each.
fn drain_all(set: &mut WatchSet) -> Vec<String> {
    let next = || set.try_next().unwrap().map(|update| show_update(&update));
    std::iter::from_fn(next).collect()
}

/// Returns a set with a watcher for each key. Their IDs are 0, 1, ..
fn set_of(store: &Store, keys: &[&'static str]) -> WatchSet {
    let mut set = store.watch_set();
    for key in keys {
        set.add(store.watch(*key)).unwrap();
    }
    set
}

/// WAT-6
#[test]
fn ids_are_requested_or_counted_up_from_0() {
    let (_, store) = filled_node();
    let mut set = store.watch_set();
    let mut add = |requested: Option<u64>| {
        let watch = store.watch("a");
        set.add(requested.map_or(watch.clone(), |number| watch.id(id(number))))
    };
    assert_eq!(add(Some(1)).unwrap(), id(1));
    let error = add(Some(1)).unwrap_err();
    assert!(error.is_invalid());
    assert_eq!(error.to_string(), "watch id already in use in this set: 1");
    assert_eq!(add(None).unwrap(), id(0));
    assert_eq!(add(None).unwrap(), id(2), "1 is in use");
    assert_eq!(add(Some(u64::MAX)).unwrap(), id(u64::MAX));
    assert_eq!(add(None).unwrap(), id(3));
    assert_eq!(set.len(), 5);
    assert!(set.cancel(id(1)));
    assert_eq!(set.add(store.watch("a").id(id(1))).unwrap(), id(1), "the id is free again");
    let mut other = store.watch_set();
    assert_eq!(other.add(store.watch("a")).unwrap(), id(0), "each set has its own ids");
}

#[test]
fn a_rejected_watch_does_not_change_the_set() {
    let (_, store) = filled_node();
    let (_, elsewhere) = filled_node();
    let mut set = set_of(&store, &["a"]);
    let error = set.add(elsewhere.watch("a")).unwrap_err();
    assert!(error.is_invalid() && error.to_string().contains("different nodes"), "{error}");
    assert!(set.add(store.watch("b".."a")).unwrap_err().is_invalid());
    assert_eq!(set.len(), 1);
    assert_eq!(set.add(store.scoped("t/").watch("a")).unwrap(), id(1));
    put(&store, "a", "x");
    put(&store, "t/a", "y");
    let lines = ["0| 5: (4,0) a=x create 2 version 2", "1| 5: (5,0) a=y create 5 version 1"];
    assert_eq!(drain_all(&mut set), lines);
}

/// WAT-8
#[test]
fn a_cancelled_watcher_has_no_more_updates() {
    let (_, store) = filled_node();
    let mut set = set_of(&store, &["a", "a"]);
    put(&store, "a", "x");
    assert!(set.cancel(id(0)));
    assert!(!set.cancel(id(0)) && !set.cancel(id(9)), "no such watchers");
    put(&store, "a", "y");
    let rest = "1| 5: (4,0) a=x create 2 version 2, (5,0) a=y create 2 version 3";
    assert_eq!(drain_all(&mut set), [rest]);
    set.add(store.watch("b").id(id(0))).unwrap();
    put(&store, "a", "z");
    assert_eq!(drain_all(&mut set), ["1| 6: (6,0) a=z create 2 version 4"]);
}

/// WAT-9
#[test]
fn dropping_a_set_ends_its_watchers() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a"]);
    set.add(store.watch("b").from_revision(rev(2))).unwrap();
    assert_eq!(node.watch_hub().oldest_unread(rev(0)), Some(rev(2)), "GC waits for the watchers");
    drop(set);
    assert_eq!(node.watch_hub().oldest_unread(rev(0)), None);
}

/// WAT-11, WAT-28
#[test]
fn a_slow_watcher_ends_and_the_others_continue() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a", "b"]);
    assert_eq!(drain_all(&mut set), [""; 0]);
    for value in ["x", "y", "z"] {
        put(&store, "a", value);
    }
    store.compact(rev(6)).wait().unwrap();
    node.collect_garbage(0);
    set.request_progress();
    let gone = "0| revision 4 is compacted (oldest available revision: 6)";
    assert_eq!(drain_all(&mut set), [gone, "all 6"], "progress ignores the ended watcher");
    assert_eq!(set.len(), 1);
    assert!(!set.cancel(id(0)));
    put(&store, "b", "x");
    assert_eq!(drain_all(&mut set), ["1| 7: (7,0) b=x create 3 version 2"]);
}

/// WAT-25, WAT-26: EX-8.
#[test]
fn progress_holds_for_all_watchers() {
    let (_, store) = filled_node();
    let mut set = store.watch_set();
    set.request_progress();
    assert_eq!(drain_all(&mut set), [""; 0], "an empty set has no progress");
    set.add(store.watch("a")).unwrap();
    set.add(store.watch("a").from_revision(rev(2))).unwrap();
    set.add(store.watch("c").from_revision(rev(50))).unwrap();
    set.request_progress();
    let history = "1| 3: (2,0) a=1 create 2 version 1";
    assert_eq!(drain_all(&mut set), [history], "one watcher waits for revision 50");
    put(&store, "b", "x");
    assert_eq!(drain_all(&mut set), [""; 0]);
    assert!(set.cancel(id(2)));
    assert_eq!(drain_all(&mut set), ["all 4"], "one notification");
    assert_eq!(drain_all(&mut set), [""; 0]);
    set.request_progress();
    set.request_progress();
    put(&store, "a", "x");
    let mut lines = drain_all(&mut set);
    assert_eq!(lines.pop().as_deref(), Some("all 5"), "progress follows all events");
    lines.sort();
    let event = "5: (5,0) a=x create 2 version 2";
    assert_eq!(lines, [format!("0| {event}"), format!("1| {event}")]);
}

/// WAT-26
#[test]
fn progress_waits_for_a_future_revision() {
    let (_, store) = filled_node();
    let mut set = set_of(&store, &["a"]);
    set.add(store.watch("a").from_revision(rev(5))).unwrap();
    set.request_progress();
    put(&store, "b", "x");
    assert_eq!(drain_all(&mut set), [""; 0]);
    put(&store, "b", "y");
    assert_eq!(drain_all(&mut set), ["all 5"]);
}

/// WAT-25: A write is acknowledged before watchers are notified.
#[test]
fn progress_includes_acknowledged_writes() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let mut set = set_of(&store, &["a", "b"]);
    assert_eq!(drain_all(&mut set), [""; 0], "the watchers are idle");
    put(&store, "a", "x");
    set.request_progress();
    let event = "0| 2: (2,0) a=x create 2 version 1";
    let signal = WakeSignal::new();
    assert_eq!(poll(&mut set, &signal).as_deref(), Some(event), "events come before progress");
    assert_eq!(poll(&mut set, &signal).as_deref(), Some("all 2"));
}

/// WAT-24
#[test]
fn each_watcher_has_its_own_schedule() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a"]);
    let every = Duration::from_secs(10);
    set.add(store.watch("b").progress_every(every)).unwrap();
    let at = |seconds| Instant::default().after(Duration::from_secs(seconds));
    for seconds in [10, 20, 30] {
        node.notify_watchers(at(seconds));
    }
    assert_eq!(drain_all(&mut set), ["1| 3: "], "one notification after several intervals");
    assert!(set.cancel(id(1)));
    node.notify_watchers(at(40));
    assert_eq!(drain_all(&mut set), [""; 0]);
}

/// A watcher that always has more events does not block the others.
#[test]
fn a_busy_watcher_takes_turns_with_the_others() {
    let (_, store) = filled_node();
    let mut set = store.watch_set();
    let ops = ["k1", "k2", "k3", "k4"].map(|key| crate::Op::put(key, ""));
    set.add(store.watch(KeyRange::prefix("k")).fragment_bytes(1)).unwrap();
    set.add(store.watch("a")).unwrap();
    set.add(store.watch("b")).unwrap();
    store.txn().then(ops).wait().unwrap();
    put(&store, "a", "x");
    put(&store, "b", "x");
    let ids: String =
        drain_all(&mut set).iter().map(|line| line.chars().take(1).collect::<String>()).collect();
    assert_eq!(ids, "012000");
}

#[test]
fn the_consumer_is_woken_once_for_many() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a", "b", "a", "b"]);
    let signal = WakeSignal::new();
    assert_eq!(poll(&mut set, &signal), None);
    put(&store, "c", "x");
    assert_eq!(signal.take_count(), 0);
    for value in ["x", "y"] {
        put(&store, "a", value);
        put(&store, "b", value);
    }
    assert_eq!(signal.take_count(), 1);
    let found = std::iter::from_fn(|| poll(&mut set, &signal)).count();
    assert_eq!(found, 4, "one batch for each watcher");
    assert_eq!(signal.take_count(), 0);
    node.watch_hub().shut_down();
    assert_eq!(signal.take_count(), 1);
}

#[test]
fn try_next_does_not_replace_the_waker_of_a_task() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a"]);
    let signal = WakeSignal::new();
    assert_eq!(poll(&mut set, &signal), None);
    assert_eq!(drain_all(&mut set), [""; 0]);
    put(&store, "a", "x");
    node.notify_watchers(Instant::default());
    assert_eq!(signal.take_count(), 1);
}

/// WAT-37
#[test]
fn a_shutdown_is_reported_once() {
    let (node, store) = filled_node();
    let mut set = set_of(&store, &["a"]);
    let mut empty = store.watch_set();
    let signal = WakeSignal::new();
    assert_eq!((poll(&mut set, &signal), poll(&mut empty, &signal)), (None, None));
    put(&store, "a", "x");
    assert_eq!(signal.take_count(), 1);
    node.watch_hub().shut_down();
    assert_eq!(signal.take_count(), 1, "the consumer of an empty set is woken too");
    for mut set in [set, empty] {
        assert!(matches!(set.try_next(), Err(WatchEnd::Closed)));
        assert!(matches!(set.next().wait(), Some(Err(WatchEnd::Closed))));
        assert!(set.is_terminated() && set.next().wait().is_none());
        assert!(matches!(set.next_timeout(Duration::ZERO), Err(WatchEnd::Closed)), "on each call");
    }
}

fn poll(set: &mut WatchSet, signal: &Arc<WakeSignal>) -> Option<String> {
    match Pin::new(set).poll_next(&mut Context::from_waker(&signal.waker())) {
        Poll::Ready(update) => Some(show_update(&update.unwrap().unwrap())),
        Poll::Pending => None,
    }
}
