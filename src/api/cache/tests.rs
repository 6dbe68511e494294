//! Tests the cache on a node without threads.

mod model;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{Cache, CacheChange};
use crate::api::Store;
use crate::api::tests::fake::{FakeMode, FakeNode, fake_node, filled_node};
use crate::base::sync::wake_signal::WakeSignal;
use crate::mvcc::KeyRange;
use crate::requests::LocalData;
use crate::testing::values::rev;
use crate::{ErrorKind, KeyValue};

fn put(store: &Store, key: &'static str, value: &'static str) {
    store.put(key, value).wait().unwrap();
}

fn format_pairs(kvs: &[KeyValue]) -> Vec<String> {
    let pair = |kv: &KeyValue| format!("{}={}", text(kv.key()), text(kv.value()));
    kvs.iter().map(pair).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn format_all(cache: &Cache) -> Vec<String> {
    format_pairs(&cache.range(..).unwrap())
}

fn run_callbacks(cache: &Cache) {
    cache.wait_for(rev(1)).wait().unwrap();
}

/// Records the changes that a callback receives.
#[derive(Clone, Default)]
struct RecordedChanges(Arc<Mutex<Vec<String>>>);

impl RecordedChanges {
    fn record(cache: &Cache) -> Self {
        let recorded = Self::default();
        let recorder = recorded.clone();
        cache.on_change(move |_, change| recorder.add(change)).unwrap().detach();
        recorded
    }

    fn add(&self, change: &CacheChange) {
        let value = |kv: &KeyValue| text(kv.value());
        let line = match change {
            CacheChange::Put { kv, prev } => {
                let prev = prev.as_ref().map_or("nothing".to_owned(), value);
                format!("{}: {} was {prev}", text(kv.key()), value(kv))
            }
            CacheChange::Delete { prev, revision } => {
                format!("{}: gone at {revision} was {}", text(prev.key()), value(prev))
            }
        };
        self.0.lock().push(line);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Compacts and collects changes that the cache has not read yet.
fn compact_and_collect(node: &FakeNode, store: &Store, revision: u64) {
    store.compact(rev(revision)).wait().unwrap();
    node.collect_garbage(0);
}

#[test]
fn a_cache_is_current_and_sorted() {
    let (node, store) = filled_node();
    let cache = store.cache(..).wait().unwrap();
    assert_eq!(
        (format_all(&cache), cache.revision().unwrap()),
        (vec!["a=1".into(), "b=2".into()], rev(3))
    );
    node.take_log();
    put(&store, "c", "3");
    store.delete("a").wait().unwrap();
    node.take_log();
    assert_eq!(cache.get("a").unwrap(), None);
    assert_eq!(cache.get("c").unwrap().unwrap().mod_revision(), rev(4));
    assert_eq!((format_all(&cache), cache.len().unwrap()), (vec!["b=2".into(), "c=3".into()], 2));
    assert_eq!(cache.revision().unwrap(), rev(5));
    assert_eq!(format_pairs(&cache.range("b".."c").unwrap()), ["b=2"]);
    assert_eq!(format_pairs(&cache.range("c").unwrap()), ["c=3"]);
    assert_eq!(format_pairs(&cache.range("c".."b").unwrap()), [""; 0]);
    assert!(cache.range("").unwrap_err().is_invalid() && !cache.is_empty().unwrap());
    assert_eq!(node.take_log(), [""; 0], "no request was sent");
}

/// INV-8: A cache shows an acknowledged write even if watchers have not been notified yet.
#[test]
fn an_acknowledged_write_is_visible_at_once() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    node.set_leads_alone(true);
    let cache = store.cache(KeyRange::prefix("a")).wait().unwrap();
    for value in ["1", "2", "3"] {
        put(&store, "a", value);
        assert_eq!(format_all(&cache), [format!("a={value}")]);
        put(&store, "b", value);
        assert_eq!(cache.revision().unwrap(), node.revision(), "includes writes to other keys");
    }
}

/// WAT-44
#[test]
fn a_read_of_a_small_cache_examines_few_changes_of_other_keys() {
    let (node, store) = filled_node();
    let cache = store.cache(KeyRange::prefix("own/")).wait().unwrap();
    for nth in 0..50_000 {
        let prefix = if nth % 100 == 0 { "own" } else { "other" };
        store.put(format!("{prefix}/{}", nth / 100 % 10), "").wait().unwrap();
    }
    let versions: Vec<_> = cache.range(..).unwrap().iter().map(KeyValue::version).collect();
    assert_eq!(versions, [50; 10]);
    let examined = node.reader().unwrap().take_examined();
    assert!((500..800).contains(&examined), "{examined}");
}

#[test]
fn a_key_outside_the_range_is_an_error() {
    let (_, store) = filled_node();
    let cache = store.cache("a".."b").wait().unwrap();
    let error = cache.get("b").unwrap_err();
    assert_eq!(error.to_string(), r#"the key "b" is outside the cached range "a".."b""#);
    assert!(error.is_invalid());
    assert_eq!(format_all(&cache), ["a=1"]);
    assert!(store.cache("").wait().unwrap_err().is_invalid(), "SEL-4");
}

/// HLP-1
#[test]
fn a_scoped_cache_has_its_own_keys_without_the_prefix() {
    let (_, store) = filled_node();
    let scoped = store.scoped("t/");
    let cache = scoped.cache(..).wait().unwrap();
    let recorded = RecordedChanges::record(&cache);
    put(&store, "t0", "outside");
    put(&scoped, "k", "1");
    run_callbacks(&cache);
    assert_eq!(
        (format_all(&cache), recorded.take()),
        (vec!["k=1".into()], vec!["k: 1 was nothing".into()])
    );
    assert_eq!(cache.get("k").unwrap().unwrap().key(), b"k");
}

#[test]
fn callbacks_receive_existing_keys_and_then_each_change_once() {
    let (_, store) = filled_node();
    let cache = store.cache(..).wait().unwrap();
    let early = RecordedChanges::record(&cache);
    assert_eq!(early.take(), ["a: 1 was nothing", "b: 2 was nothing"]);
    put(&store, "a", "x");
    put(&store, "a", "y");
    assert_eq!(early.take(), [""; 0], "the cache was not called");
    let late = RecordedChanges::record(&cache);
    assert_eq!(early.take(), ["a: x was 1", "a: y was x"]);
    assert_eq!(late.take(), ["a: y was nothing", "b: 2 was nothing"]);
    store.delete("b").wait().unwrap();
    run_callbacks(&cache);
    for recorded in [early, late] {
        assert_eq!(recorded.take(), ["b: gone at 6 was 2"]);
    }
}

/// WAT-42: a reader may hold a lock that a callback needs.
#[test]
fn reads_run_no_callbacks() {
    let (_, store) = filled_node();
    let cache = store.cache("c").wait().unwrap();
    let recorded = RecordedChanges::record(&cache);
    let runner = WakeSignal::new();
    let mut run = cache.run();
    assert!(runner.poll(&mut run).is_none());
    put(&store, "c", "1");
    assert_eq!(cache.get("c").unwrap().unwrap().value(), b"1");
    assert_eq!(format_all(&cache), ["c=1"]);
    assert_eq!((cache.len().unwrap(), cache.revision().unwrap()), (1, rev(4)));
    assert_eq!(cache.stale_since(), None);
    assert_eq!(recorded.take(), [""; 0]);
    assert!(runner.take_count() > 0 && runner.poll(&mut run).is_none());
    assert_eq!(recorded.take(), ["c: 1 was nothing"]);
}

/// WAT-42
#[test]
fn callbacks_that_lag_too_far_receive_the_differences() {
    let (_, store) = filled_node();
    let cache = store.cache(..).wait().unwrap();
    put(&store, "c", "3");
    let recorded = RecordedChanges::record(&cache);
    // Each change keeps two values alive, so these changes exceed the limit.
    for _ in 0..5_000 {
        store.put("large", vec![b'x'; 440]).wait().unwrap();
    }
    for key in ["e", "d", "b", "a"] {
        put(&store, key, "x");
    }
    let deleted = store.delete("b".."e").wait().unwrap().header.revision;
    for key in ["e", "c", "a"] {
        put(&store, key, "y");
    }
    assert_eq!(format_pairs(&cache.range("a".."f").unwrap()), ["a=y", "c=y", "e=y"]);
    assert_eq!(recorded.take().len(), 3, "only the keys that existed at first");

    let late = RecordedChanges::record(&cache);
    let mut lines = recorded.take();
    lines.retain(|line| !line.starts_with("large"));
    let gone = format!("b: gone at {deleted} was 2");
    assert_eq!(lines, ["a: y was 1", gone.as_str(), "c: y was 3", "e: y was nothing"]);
    assert_eq!(late.take().len(), 4);

    put(&store, "a", "1");
    put(&store, "a", "2");
    run_callbacks(&cache);
    assert_eq!(recorded.take(), ["a: 1 was y", "a: 2 was 1"]);
}

/// Changes that a callback causes are reported after it has returned.
#[test]
fn a_callback_may_read_the_cache_and_write_to_the_store() {
    let (_, store) = filled_node();
    let cache = store.cache(..).wait().unwrap();
    let recorded = RecordedChanges::default();
    let seen = RecordedChanges::default();
    let recorder = recorded.clone();
    let seen_by_callback = seen.clone();
    let writer = store.clone();
    cache
        .on_change(move |cache, change| {
            recorder.add(change);
            if change.key() == b"b" {
                put(&writer, "c", "3");
            }
            seen_by_callback.0.lock().push(format_all(cache).join(" "));
            if change.key() == b"c" {
                let second_recorder = recorder.clone();
                cache.on_change(move |_, change| second_recorder.add(change)).unwrap().detach();
            }
        })
        .unwrap()
        .detach();
    let lines = ["a: 1 was nothing", "b: 2 was nothing", "c: 3 was nothing"];
    assert_eq!(recorded.take(), [&lines[..], &lines[..]].concat());
    assert_eq!(seen.take(), ["a=1 b=2", "a=1 b=2 c=3", "a=1 b=2 c=3"]);
}

#[test]
fn a_dropped_subscription_removes_and_frees_its_callback() {
    let (_, store) = filled_node();
    let cache = store.cache("a").wait().unwrap();
    let recorded = RecordedChanges::default();
    let subscribe = || {
        let recorder = recorded.clone();
        cache.on_change(move |_, change| recorder.add(change)).unwrap()
    };
    for _ in 0..5 {
        drop(subscribe());
    }
    assert_eq!(Arc::strong_count(&recorded.0), 1);
    let kept = subscribe();
    recorded.take();
    put(&store, "a", "x");
    run_callbacks(&cache);
    assert_eq!(recorded.take(), ["a: x was 1"]);

    put(&store, "a", "y");
    cache.get("a").unwrap();
    drop(kept);
    assert!(!cache.shared.state.lock().callback_queue.has_callbacks(), "no change stays queued");
}

#[test]
fn a_callback_can_remove_itself_between_two_changes() {
    let (_, store) = filled_node();
    let cache = store.cache("c").wait().unwrap();
    let recorded = RecordedChanges::default();
    let recorder = recorded.clone();
    let slot = Arc::new(Mutex::new(None));
    let own = Arc::clone(&slot);
    let subscription = cache.on_change(move |_, change| {
        recorder.add(change);
        drop(own.lock().take());
    });
    *slot.lock() = Some(subscription.unwrap());
    put(&store, "c", "1");
    put(&store, "c", "2");
    run_callbacks(&cache);
    assert_eq!(recorded.take(), ["c: 1 was nothing"]);
    assert_eq!(Arc::strong_count(&recorded.0), 1);
}

#[test]
fn a_callback_that_panics_receives_later_changes() {
    let (_, store) = filled_node();
    let cache = store.cache("a").wait().unwrap();
    let recorded = RecordedChanges::default();
    let recorder = recorded.clone();
    let watch = move |_: &Cache, change: &CacheChange| {
        recorder.add(change);
        assert!(!text(change.key()).is_empty() && recorder.0.lock().len() != 2, "injected panic");
    };
    let _subscription = cache.on_change(watch).unwrap();
    put(&store, "a", "x");
    put(&store, "a", "y");
    let run = std::panic::AssertUnwindSafe(|| run_callbacks(&cache));
    std::panic::catch_unwind(run).unwrap_err();
    assert_eq!(cache.get("a").unwrap().unwrap().value(), b"y");
    put(&store, "a", "z");
    run_callbacks(&cache);
    assert_eq!(recorded.take(), ["a: 1 was nothing", "a: x was 1", "a: y was x", "a: z was y"]);
}

/// WAT-11
#[test]
fn after_a_compaction_callbacks_receive_the_differences() {
    let (node, store) = filled_node();
    let cache = store.cache(..).wait().unwrap();
    let recorded = RecordedChanges::record(&cache);
    recorded.take();
    for key in ["c", "d", "e"] {
        put(&store, key, "1");
    }
    store.delete("a").wait().unwrap();
    store.delete("d").wait().unwrap();
    put(&store, "b", "x");
    put(&store, "e", "2");
    compact_and_collect(&node, &store, 10);
    assert_eq!(format_all(&cache), ["b=x", "c=1", "e=2"]);
    run_callbacks(&cache);
    let lines = ["a: gone at 10 was 1", "b: x was 2", "c: 1 was nothing", "e: 2 was nothing"];
    assert_eq!(recorded.take(), lines);
    put(&store, "c", "3");
    run_callbacks(&cache);
    assert_eq!((format_all(&cache).len(), recorded.take()), (3, vec!["c: 3 was 1".to_owned()]));
    put(&store, "z", "1");
    store.delete("z").wait().unwrap();
    compact_and_collect(&node, &store, 13);
    run_callbacks(&cache);
    assert_eq!((cache.revision().unwrap(), recorded.take()), (rev(13), vec![]), "no difference");
}

/// WAT-43
#[test]
fn a_callback_that_panics_hides_no_change_from_another() {
    let (_, store) = filled_node();
    let cache = store.cache("c").wait().unwrap();
    let _subscription = cache.on_change(|_, _| panic!("injected panic")).unwrap();
    let recorded = RecordedChanges::record(&cache);
    put(&store, "c", "1");
    put(&store, "c", "2");
    let run = std::panic::AssertUnwindSafe(|| run_callbacks(&cache));
    std::panic::catch_unwind(run).unwrap_err();
    assert_eq!(recorded.take(), ["c: 1 was nothing", "c: 2 was 1"]);
}

#[test]
fn a_change_wakes_all_waiting_tasks() {
    let (_, store) = filled_node();
    let cache = store.cache("a").wait().unwrap();
    let first_signal = WakeSignal::new();
    let second_signal = WakeSignal::new();
    let seen = cache.revision().unwrap();
    let mut first = cache.changed(seen);
    let mut second = cache.changed(seen);
    assert!(first_signal.poll(&mut first).is_none() && second_signal.poll(&mut second).is_none());
    put(&store, "b", "x");
    assert!(first_signal.take_count() == 0 && second_signal.take_count() == 0);
    put(&store, "a", "x");
    assert!(first_signal.take_count() > 0 && second_signal.take_count() > 0);
    cache.get("a").unwrap();
    assert_eq!(first_signal.poll(&mut first).unwrap().unwrap(), rev(5));
    assert_eq!(second_signal.poll(&mut second).unwrap().unwrap(), rev(5));
    assert_eq!(cache.changed(rev(4)).wait().unwrap(), rev(5), "an earlier change counts");
    let timeout = cache.changed(rev(5)).timeout(Duration::ZERO).wait().unwrap_err();
    assert_eq!(timeout.kind(), ErrorKind::Timeout);
    drop((first, second));
    assert!(cache.shared.wakers.is_empty());
}

/// The write itself does not wake the task. The next call to the cache applies the write, and then
/// wakes the task.
#[test]
fn a_call_that_applies_changes_wakes_waiting_tasks() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    node.set_leads_alone(true);
    let cache = store.cache("a").wait().unwrap();
    let task = WakeSignal::new();
    let mut changed = cache.changed(rev(1));
    assert!(task.poll(&mut changed).is_none());
    put(&store, "a", "x");
    assert!(task.take_count() == 0);
    cache.get("a").unwrap();
    assert!(task.take_count() > 0);
    assert_eq!(task.poll(&mut changed).unwrap().unwrap(), rev(2));
}

/// WAT-2
#[test]
fn wait_for_completes_when_the_revision_is_reached() {
    let (node, store) = filled_node();
    let cache = store.scoped("t/").cache(..).wait().unwrap();
    let task = WakeSignal::new();
    assert_eq!(cache.wait_for(rev(3)).wait().unwrap(), rev(3), "already reached");
    let mut wait = cache.wait_for(rev(5));
    assert!(task.poll(&mut wait).is_none());
    put(&store, "a", "x");
    assert!(task.take_count() == 0 && task.poll(&mut wait).is_none());
    put(&store, "b", "x");
    assert!(task.take_count() > 0, "any write to any key counts");
    assert_eq!(task.poll(&mut wait).unwrap().unwrap(), rev(5));
    assert_eq!(
        cache.wait_for(rev(6)).timeout(Duration::ZERO).wait().unwrap_err().kind(),
        ErrorKind::Timeout
    );
    let mut late = cache.wait_for(rev(6));
    assert!(task.poll(&mut late).is_none());
    for value in ["1", "2", "3"] {
        put(&store, "a", value);
    }
    compact_and_collect(&node, &store, 8);
    assert_eq!(task.poll(&mut late).unwrap().unwrap(), rev(8), "also after a compaction");
}

/// WAT-37
#[test]
fn a_cache_and_its_futures_end_with_the_node() {
    let (node, store) = filled_node();
    let cache = store.cache("a").wait().unwrap();
    let recorded = RecordedChanges::record(&cache);
    let runner = WakeSignal::new();
    let waiter = WakeSignal::new();
    let mut run = cache.run();
    let mut wait = cache.wait_for(rev(9));
    assert!(runner.poll(&mut run).is_none() && waiter.poll(&mut wait).is_none());
    recorded.take();
    put(&store, "a", "x");
    assert!(runner.take_count() > 0 && runner.poll(&mut run).is_none());
    assert_eq!(recorded.take(), ["a: x was 1"], "`run` runs the callbacks");
    node.watch_hub().shut_down();
    assert!(runner.take_count() > 0 && waiter.take_count() > 0);
    assert_eq!(runner.poll(&mut run).unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(waiter.poll(&mut wait).unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(cache.run().wait().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(cache.changed(rev(0)).wait().unwrap_err().kind(), ErrorKind::Closed);
}
