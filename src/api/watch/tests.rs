//! Tests watchers on a node without threads, so that every call has a fixed result.
//!
//! The scripts in `tests/scripts/watch/` show which events a watcher delivers. These tests show the
//! options, the ends of watchers, and the ways to wait for the next batch.

mod list;
mod set;

use std::sync::Arc;
use std::time::Duration;

use crate::api::Store;
use crate::api::tests::fake::{FakeMode, FakeNode, fake_node, filled_node};
use crate::base::sync::wake_signal::WakeSignal;
use crate::base::time::Instant;
use crate::mvcc::KeyRange;
use crate::testing::values::rev;
use crate::watch::{WatchBatch, WatchEnd, Watcher};
use crate::{ErrorKind, EventKind, WatchId};

/// Returns all batches that are available now, one line for each.
fn drain(watcher: &mut Watcher) -> Vec<String> {
    let mut lines = Vec::new();
    loop {
        match watcher.try_next() {
            Ok(Some(batch)) => lines.push(show_batch(&batch)),
            Ok(None) => return lines,
            Err(end) => {
                lines.push(end.to_string());
                return lines;
            }
        }
    }
}

fn show_batch(batch: &WatchBatch) -> String {
    let events: Vec<_> = batch.events().iter().map(|event| format!("{event:?}")).collect();
    let more = if batch.is_fragment() { " .." } else { "" };
    format!("{}: {}{more}", batch.revision(), events.join(", "))
}

fn put(store: &Store, key: &'static str, value: &'static str) {
    store.put(key, value).wait().unwrap();
}

/// WAT-30: A reader holds back garbage collection only if its range has changes that it has not
/// read.
#[test]
fn a_reader_with_nothing_to_read_does_not_delay_gc() {
    let (node, store) = filled_node();
    let cache = store.cache("b").wait().unwrap();
    let mut never_polled = store.watch("b").start().unwrap();
    let mut has_read = store.watch("a").start().unwrap();
    put(&store, "a", "x");
    assert!(has_read.try_next().unwrap().is_some());
    // Watchers that start in the past may have unread changes in their range.
    let mut past = store.watch(KeyRange::prefix("p")).from_revision(rev(2)).start().unwrap();
    let mut past_key = store.watch("b").from_revision(rev(4)).start().unwrap();
    let collect = |last: u64| {
        store.compact(rev(last)).wait().unwrap();
        // Each GC pass advances only one of the two watchers that start in the past.
        for _ in 0..3 {
            node.collect_garbage(u64::MAX);
        }
        node.collected()
    };
    for _ in 5..=14 {
        put(&store, "other", "y");
    }
    assert_eq!(collect(14), Some(rev(14)));

    for key in ["b", "a", "p1"] {
        put(&store, key, "z");
    }
    for _ in 18..=20 {
        put(&store, "other", "y");
    }
    assert_eq!(collect(20), Some(rev(14)), "GC waits for the readers of the new changes");
    let new = |line: &str| vec![format!("20: {line}")];
    assert_eq!(cache.get("b").unwrap().unwrap().value(), b"z");
    assert_eq!(drain(&mut never_polled), new("(15,0) b=z create 3 version 2"));
    assert_eq!(drain(&mut has_read), new("(16,0) a=z create 2 version 3"));
    assert_eq!(drain(&mut past), new("(17,0) p1=z create 17 version 1"));
    assert_eq!(drain(&mut past_key), new("(15,0) b=z create 3 version 2"));
    for _ in 0..3 {
        node.collect_garbage(u64::MAX);
    }
    assert_eq!(node.collected(), Some(rev(20)));
}

/// WAT-2
#[test]
fn a_watcher_starts_at_a_past_or_future_revision() {
    let (_, store) = filled_node();
    let mut past = store.watch(..).from_revision(rev(2)).start().unwrap();
    let mut future = store.watch("a").from_revision(rev(5)).start().unwrap();
    let all = "3: (2,0) a=1 create 2 version 1, (3,0) b=2 create 3 version 1";
    assert_eq!(drain(&mut past), [all]);
    put(&store, "a", "early");
    assert_eq!(drain(&mut future), [""; 0], "earlier changes are left out");
    put(&store, "a", "late");
    assert_eq!(drain(&mut future), ["5: (5,0) a=late create 2 version 3"]);
}

/// WAT-4, WAT-5
#[test]
fn invalid_ranges_are_rejected() {
    let (_, store) = filled_node();
    assert!(store.watch("").start().unwrap_err().is_invalid());
    let error = store.watch("b".."a").start().unwrap_err();
    assert!(error.is_invalid(), "{error}");
    // Unlike in etcd, a revision cannot be negative. Revision 0 means "from now on".
    let watcher = store.watch("a").from_revision(rev(0)).start().unwrap();
    assert_eq!(watcher.next_revision(), rev(4));
}

/// WAT-6
#[test]
fn a_single_watcher_has_the_requested_id() {
    let (_, store) = filled_node();
    let named = store.watch("a").id(WatchId::new(7)).start().unwrap();
    let other = store.watch("a").start().unwrap();
    assert_eq!((named.id(), other.id()), (WatchId::new(7), WatchId::new(0)));
}

/// WAT-8
#[test]
fn a_cancelled_watcher_reports_its_end_once() {
    let (_, store) = filled_node();
    let mut watcher = store.watch("a").start().unwrap();
    put(&store, "a", "x");
    watcher.canceller().cancel();
    watcher.canceller().cancel();
    assert!(matches!(watcher.next().wait(), Some(Err(WatchEnd::Cancelled))));
    assert!(watcher.next().wait().is_none());
    assert!(matches!(watcher.try_next(), Err(WatchEnd::Cancelled)));
}

/// WAT-10, WAT-11
#[test]
fn the_compacted_revision_is_the_first_possible_start() {
    let (node, store) = filled_node();
    store.delete("a").wait().unwrap();
    store.compact(rev(4)).wait().unwrap();
    node.collect_garbage(0);
    let mut at = store.watch(..).from_revision(rev(4)).start().unwrap();
    assert_eq!(drain(&mut at), ["4: (4,0) a deleted"]);
    let mut before = store.watch(..).from_revision(rev(3)).start().unwrap();
    let Err(WatchEnd::Compacted(compacted)) = before.try_next() else { panic!("not compacted") };
    assert_eq!(compacted.revision(), rev(4));
    assert!(matches!(before.next().wait(), Some(Err(WatchEnd::Compacted(_)))), "also from `next`");
    assert!(before.next().wait().is_none());
}

/// WAT-13, WAT-14
#[test]
fn events_describe_the_change() {
    let (_, store) = filled_node();
    let mut watcher = store.watch("a").from_revision(rev(2)).start().unwrap();
    put(&store, "a", "2");
    store.delete("a").wait().unwrap();
    let events = watcher.try_next().unwrap().unwrap();
    let [create, modify, delete] = events.events() else { panic!("{events:?}") };
    assert!(create.is_create() && !modify.is_create() && !delete.is_create());
    assert_eq!((modify.kind(), delete.kind()), (EventKind::Put, EventKind::Delete));
    assert_eq!(
        (delete.key(), delete.kv().value(), delete.revision()),
        (&b"a"[..], &b""[..], rev(5))
    );
    assert_eq!((delete.kv().create_revision(), delete.kv().version()), (rev(0), 0));
}

/// WAT-20
#[test]
fn filters_leave_out_puts_or_deletions() {
    let (_, store) = filled_node();
    let watch = || store.watch("a").from_revision(rev(2));
    let mut deletes = watch().no_puts().start().unwrap();
    let mut puts = watch().no_deletes().start().unwrap();
    let mut neither = watch().no_puts().no_deletes().start().unwrap();
    store.delete("a").wait().unwrap();
    assert_eq!(drain(&mut deletes), ["4: (4,0) a deleted"]);
    assert_eq!(drain(&mut puts), ["4: (2,0) a=1 create 2 version 1"]);
    neither.request_progress();
    assert_eq!(drain(&mut neither), ["4: "], "only progress");
}

/// WAT-21
#[test]
fn a_large_revision_is_split_into_fragments() {
    let (_, store) = filled_node();
    let watch = store.watch(KeyRange::prefix("k")).fragment_bytes(4);
    let mut watcher = watch.start().unwrap();
    put(&store, "k", "0");
    let ops = ["k1", "k2", "k3", "k4", "k5"].map(|key| crate::Op::put(key, ""));
    store.txn().then(ops).wait().unwrap();
    put(&store, "k", "1");
    let batches = [
        "4: (4,0) k=0 create 4 version 1",
        "4: (5,0) k1= create 5 version 1, (5,1) k2= create 5 version 1 ..",
        "4: (5,2) k3= create 5 version 1, (5,3) k4= create 5 version 1 ..",
        "6: (5,4) k5= create 5 version 1, (6,0) k=1 create 4 version 2",
    ];
    let one = watcher.try_next().unwrap().unwrap();
    let two = watcher.try_next().unwrap().unwrap();
    assert_eq!(watcher.next_revision(), rev(5), "revision 5 is not delivered completely");
    let rest = drain(&mut watcher);
    assert_eq!([vec![show_batch(&one), show_batch(&two)], rest].concat(), batches);
    let whole = store.watch(KeyRange::prefix("k")).from_revision(rev(4)).start();
    assert_eq!(drain(&mut whole.unwrap()).len(), 1, "one batch without the option");
}

/// WAT-24
#[test]
fn progress_notifications_follow_a_schedule() {
    let (node, store) = filled_node();
    let every = Duration::from_secs(10);
    let mut watcher = store.watch("a").progress_every(every).start().unwrap();
    let at = |seconds| Instant::default().after(Duration::from_secs(seconds));
    node.notify_watchers(at(9));
    assert_eq!(drain(&mut watcher), [""; 0]);
    node.notify_watchers(at(10));
    assert_eq!(drain(&mut watcher), ["3: "]);
    node.notify_watchers(at(20));
    put(&store, "a", "x");
    assert_eq!(drain(&mut watcher), ["4: (4,0) a=x create 2 version 2"], "events replace progress");
    node.notify_watchers(at(30));
    assert_eq!(drain(&mut watcher), [""; 0], "no progress after an interval with events");
    node.notify_watchers(at(40));
    assert_eq!(drain(&mut watcher), ["4: "]);
    drop(watcher);
    node.notify_watchers(at(50));
}

/// WAT-28
#[test]
fn an_ended_watcher_does_not_hold_back_gc() {
    let (node, store) = filled_node();
    let mut watchers: Vec<_> = (0..2).map(|_| store.watch("a").start().unwrap()).collect();
    for value in ["x", "y", "z"] {
        put(&store, "a", value);
    }
    store.compact(rev(6)).wait().unwrap();
    node.collect_garbage(100);
    assert_eq!(node.collected(), Some(rev(3)), "GC keeps what the watchers have yet to read");
    for watcher in &mut watchers {
        watcher.canceller().cancel();
        assert!(matches!(watcher.try_next(), Err(WatchEnd::Cancelled)));
    }
    node.collect_garbage(100);
    assert_eq!(node.collected(), Some(rev(6)), "ended watchers do not count, even if not dropped");
    drop(watchers);
}

/// WAT-33
#[test]
fn a_watcher_that_requires_a_leader_ends_without_one() {
    let (node, store) = filled_node();
    let mut requiring = store.watch("a").require_leader().start().unwrap();
    let mut other = store.watch("a").start().unwrap();
    node.set_leader(false, false);
    let error = store.watch("a").require_leader().start().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_eq!(drain(&mut requiring), [""; 0], "a short time without a leader does not end it");
    node.set_leader(false, true);
    assert!(matches!(requiring.next().wait(), Some(Err(WatchEnd::NoLeader))));
    assert_eq!(drain(&mut other), [""; 0]);
}

/// HLP-1
#[test]
fn a_scoped_watcher_sees_its_own_keys_without_the_prefix() {
    let (_, store) = filled_node();
    let scoped = store.scoped("t/");
    let mut all = scoped.watch(..).prev_values().start().unwrap();
    put(&store, "a", "outside");
    put(&scoped, "k", "1");
    put(&store, "t0", "outside");
    put(&scoped, "k", "2");
    let line = "7: (5,0) k=1 create 5 version 1, \
                (7,0) k=2 create 5 version 2 was (5,0) k=1 create 5 version 1";
    assert_eq!(drain(&mut all), [line]);
}

#[test]
fn an_idle_watcher_is_woken_only_by_a_change_in_its_range() {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    let mut watcher = store.watch("a").start().unwrap();
    let signal = WakeSignal::new();
    assert_eq!(poll_next(&mut watcher, &signal), None);
    put(&store, "b", "x");
    assert_eq!(signal.take_count(), 0);
    put(&store, "a", "x");
    put(&store, "a", "y");
    assert_eq!(signal.take_count(), 1, "one wakeup for several changes");
    let line = "4: (3,0) a=x create 3 version 1, (4,0) a=y create 3 version 2";
    assert_eq!(poll_next(&mut watcher, &signal).as_deref(), Some(line));
    put(&store, "a", "z");
    assert_eq!(signal.take_count(), 0, "an active watcher is not woken");
    assert!(poll_next(&mut watcher, &signal).is_some());
    assert_eq!(poll_next(&mut watcher, &signal), None);
    watcher.canceller().cancel();
    assert_eq!(signal.take_count(), 1);
    drop((watcher, node));
}

#[test]
fn try_next_does_not_replace_the_waker_of_a_task() {
    let (node, store) = filled_node();
    let mut watcher = store.watch("a").start().unwrap();
    let signal = WakeSignal::new();
    assert_eq!(poll_next(&mut watcher, &signal), None);
    assert_eq!(drain(&mut watcher), [""; 0]);
    put(&store, "a", "x");
    node.notify_watchers(Instant::default());
    assert_eq!(signal.take_count(), 1);
}

/// There are more watchers than a single call of `try_next` notifies.
#[test]
fn try_next_does_not_consume_the_notification_of_a_task() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let start = |_| (store.watch("a").start().unwrap(), WakeSignal::new());
    let mut all: Vec<_> = (0..300).map(start).collect();
    for (watcher, signal) in &mut all {
        assert_eq!(poll_next(watcher, signal), None);
    }
    put(&store, "a", "x");
    for (watcher, signal) in &mut all {
        assert!(watcher.try_next().unwrap().is_some());
        assert_eq!(signal.take_count(), 1);
    }
}

/// A write is acknowledged before watchers are notified.
#[test]
fn acknowledged_writes_are_available_at_once() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let mut watcher = store.watch("a").start().unwrap();
    assert_eq!(drain(&mut watcher), [""; 0], "the watcher is idle");
    put(&store, "a", "x");
    assert_eq!(drain(&mut watcher), ["2: (2,0) a=x create 2 version 1"]);
}

/// Polls the watcher once, as a task does.
fn poll_next(watcher: &mut Watcher, signal: &Arc<WakeSignal>) -> Option<String> {
    let next = signal.poll(&mut watcher.next())?;
    Some(next.map_or_else(|| "ended".to_owned(), |batch| show_batch(&batch.unwrap())))
}

impl FakeNode {
    fn set_leader(&self, has_leader: bool, is_long_without_leader: bool) {
        self.watch_hub().set_leader(has_leader, is_long_without_leader);
        self.notify_watchers(Instant::default());
    }
}
