//! The options of watchers, and watch sets, listings, caches and chunks.

use std::time::Duration;

use quorate::watch::{WatchBatch, WatchEnd, WatchSet, WatchUpdate, Watcher};
use quorate::{ErrorKind, Event, EventKind, KeyRange, KeyValue, Op, Revision, Store, WatchId};

use super::cluster::{ClusterChecks, TIMEOUT, hasty};
use super::via::{Via, test_both};

test_both! {
    a_watcher_filters_events_and_has_previous_values,
    a_large_revision_arrives_in_fragments,
    a_watcher_before_the_compaction_ends_and_a_listing_continues,
    a_watcher_waits_for_a_future_revision,
    a_watcher_that_requires_a_leader_ends_without_one,
    a_set_delivers_batches_progress_and_ends,
    chunks_have_one_revision,
    a_read_accepts_a_state_that_is_recent_enough,
}

test_both! {
    async:
    a_cache_follows_its_range,
    chunks_are_a_stream_whose_futures_can_be_dropped,
}

fn put(store: &Store, key: &str, value: &str) -> Revision {
    store.put(key.to_owned(), value.to_owned()).wait().unwrap().header.revision
}

/// Writes the keys `00`, `01` and so on in one revision.
pub(crate) fn put_many(store: &Store, keys: usize, value_bytes: usize) -> Revision {
    let put = |key| Op::put(format!("{key:02}"), vec![7; value_bytes]);
    store.txn().then((0..keys).map(put).collect::<Vec<_>>()).wait().unwrap().header.revision
}

pub(crate) fn next_batch(watcher: &mut Watcher) -> WatchBatch {
    watcher.next_timeout(TIMEOUT).unwrap().expect("no batch has arrived in time")
}

fn next_update(set: &mut WatchSet) -> WatchUpdate {
    set.next_timeout(TIMEOUT).unwrap().expect("no update has arrived in time")
}

fn a_watcher_filters_events_and_has_previous_values(via: Via) {
    let (_cluster, stores) = via.open(1);
    let store = stores[0].scoped("s/");
    let first = put(&store, "k", "one");
    let deleted = store.delete("k").wait().unwrap().header.revision;
    let watch = || store.watch(..).from_revision(first);
    let mut puts = watch().no_deletes().id(WatchId::new(3)).start().unwrap();
    assert_eq!((puts.id(), puts.created_revision()), (WatchId::new(3), deleted));
    let revisions: Vec<_> = next_batch(&mut puts).events().iter().map(Event::revision).collect();
    assert_eq!(revisions, [first]);
    let batch = next_batch(&mut watch().no_puts().prev_values().start().unwrap());
    let [event] = batch.events() else { panic!("{batch:?}") };
    assert_eq!((event.kind(), event.kv().key()), (EventKind::Delete, &b"k"[..]));
    assert_eq!(event.prev().map(|kv| (kv.key(), kv.value())), Some((&b"k"[..], &b"one"[..])));
    let last = put(&stores[0], "outside", "");
    // A node can acknowledge a write before it has compared that write with the watched ranges.
    let mut reported = deleted;
    while reported != last {
        puts.request_progress();
        let batch = next_batch(&mut puts);
        assert!(batch.is_progress() && (reported..=last).contains(&batch.revision()), "{batch:?}");
        reported = batch.revision();
    }
}

fn a_large_revision_arrives_in_fragments(via: Via) {
    let (_cluster, store) = via.open_single();
    let mut whole = store.watch(..).start().unwrap();
    let mut split = store.watch(..).fragment_bytes(2_500).start().unwrap();
    let revision = put_many(&store, 10, 1_000);
    let mut batches = vec![next_batch(&mut split)];
    while batches.last().unwrap().is_fragment() {
        assert_eq!(split.next_revision(), revision);
        batches.push(next_batch(&mut split));
    }
    assert_eq!((batches.len(), split.next_revision()), (5, revision.next()));
    assert_eq!(batches.into_iter().flatten().collect::<Vec<_>>(), next_batch(&mut whole).events());
}

fn a_watcher_before_the_compaction_ends_and_a_listing_continues(via: Via) {
    let (_cluster, store) = via.open_single();
    let [first, _, last] = ["1", "2", "3"].map(|value| put(&store, "k", value));
    store.compact(last).physical().wait().unwrap();
    let end = store.watch("k").from_revision(first).start().unwrap().next_timeout(TIMEOUT);
    let Err(WatchEnd::Compacted(compacted)) = end else { panic!("{end:?}") };
    assert_eq!(compacted.revision(), last);
    let mut listing = store.watch("k").list().wait().unwrap();
    assert_eq!((listing.header.revision, listing.kvs[0].value()), (last, &b"3"[..]));
    let next = put(&store, "k", "4");
    assert_eq!(next_batch(&mut listing.watcher).events()[0].revision(), next);
}

fn a_watcher_waits_for_a_future_revision(via: Via) {
    let (_cluster, store) = via.open_single();
    let future = put(&store, "k", "1").next().next();
    let mut watcher = store.watch("k").from_revision(future).start().unwrap();
    put(&store, "k", "2");
    assert_eq!(watcher.next_timeout(Duration::from_millis(20)).unwrap(), None);
    put(&store, "k", "3");
    assert_eq!(next_batch(&mut watcher).events()[0].kv().value(), b"3");
}

fn a_watcher_that_requires_a_leader_ends_without_one(via: Via) {
    let (cluster, stores) = via.open_with(3, |_, config| hasty(config));
    let follower = cluster.roles()[1];
    let mut watcher = stores[follower].watch("k").require_leader().start().unwrap();
    cluster.network().isolate(cluster.id(follower));
    assert!(matches!(watcher.next_timeout(TIMEOUT), Err(WatchEnd::NoLeader)));
}

fn a_set_delivers_batches_progress_and_ends(via: Via) {
    let (_cluster, store) = via.open_single();
    let mut set = store.watch_set();
    let [a, b] = ["a", "b"].map(|key| set.add(store.watch(key)).unwrap());
    let written = put(&store, "b", "1");
    let last = put(&store, "other", "");
    set.request_progress();
    let update = next_update(&mut set);
    let WatchUpdate::Batch(id, batch) = update else { panic!("{update:?}") };
    assert_eq!((id, batch.events()[0].revision()), (b, written));
    let update = next_update(&mut set);
    assert!(matches!(update, WatchUpdate::Progress(revision) if revision == last), "{update:?}");
    assert!(set.cancel(b) && !set.cancel(WatchId::new(99)));
    put(&store, "b", "2");
    put(&store, "a", "2");
    loop {
        match next_update(&mut set) {
            WatchUpdate::Ended(id, WatchEnd::Cancelled) => assert_eq!(id, b),
            WatchUpdate::Batch(id, _) if id == a => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(set.len(), 1);
}

async fn a_cache_follows_its_range(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let here = stores[0].clone();
    let there = stores[1].clone();
    put(&there, "c/a", "1");
    let cache = here.cache(KeyRange::prefix("c/")).await?;
    assert_eq!(cache.get("c/a")?.unwrap().value(), b"1");
    let changed = tokio::spawn(cache.changed(cache.revision()?).timeout(TIMEOUT));
    let written = put(&there, "c/b", "2");
    assert_eq!((changed.await??, cache.len()?), (written, 2));
    via.wait_for_cache(&cache, here.delete("c/a").await?.header.revision).await;
    assert_eq!(cache.range(..)?.iter().map(KeyValue::key).collect::<Vec<_>>(), [b"c/b"]);
    let outside = put(&there, "outside", "");
    assert_eq!(cache.wait_for(outside).timeout(TIMEOUT).await?, outside);
    Ok(())
}

fn chunks_have_one_revision(via: Via) {
    let (_cluster, stores) = via.open(1);
    let store = stores[0].scoped("s/");
    let revision = put_many(&store, 45, 10);
    let chunks = store.chunks(..).wait().unwrap();
    assert_eq!(chunks.revision(), revision);
    store.delete(..).wait().unwrap();
    let chunks: Vec<_> = chunks.into_iter().map(Result::unwrap).collect();
    assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), [10, 20, 15]);
    assert_eq!(chunks.concat(), store.range(..).at(revision).wait().unwrap().kvs);
    let small = store.chunks(..).at(revision).chunk_bytes(40).keys_only().wait().unwrap();
    assert!(small.into_iter().all(|chunk| chunk.unwrap().len() < 20));
    assert!(store.chunks(..).wait().unwrap().next().wait().is_none());

    let mut chunks = store.chunks(..).at(revision).wait().unwrap().into_iter();
    chunks.next().unwrap().unwrap();
    stores[0].compact(revision.next()).wait().unwrap();
    // Only a node pins the revision.
    let is_compacted = chunks.next().unwrap().is_err_and(|error| error.is_compacted());
    assert_eq!(is_compacted, via == Via::Client);
}

async fn chunks_are_a_stream_whose_futures_can_be_dropped(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    put_many(&store, 20, 1);
    let mut chunks = store.chunks(..).chunk_keys(1).await?;
    let mut kvs = Vec::new();
    loop {
        tokio::select! {
            chunk = chunks.next() => match chunk {
                Some(chunk) => kvs.extend(chunk?),
                None => break,
            },
            () = tokio::task::yield_now() => {}
        }
    }
    assert_eq!(kvs, store.range(..).await?.kvs);
    Ok(())
}

fn a_read_accepts_a_state_that_is_recent_enough(via: Via) {
    let (_cluster, stores) = via.open(3);
    let written = put(&stores[0], "k", "v");
    assert!(stores[1].get("k").at_least(written).wait().unwrap().kv.is_some());
    let store = stores[2].clone();
    assert!(store.get("k").max_staleness(Duration::ZERO).wait().unwrap().kv.is_some());
    assert!(store.txn().then(Op::get("k")).max_staleness(TIMEOUT).wait().unwrap().succeeded());
    assert!(matches!(
        store.get("k").at_least(written.next()).wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
    assert_eq!(store.header().unwrap().revision, written);
}
