use std::collections::BTreeSet;
use std::sync::Arc;
use std::{iter, thread};

use proptest::prelude::*;

use super::*;
use crate::api::tests::fake::stepping::poll_once;
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse, fake_node};
use crate::error::ErrorKind;
use crate::testing::effort::proptest_cases;

/// Creates a node with `keys` keys, named `00000`, `00001` and so on.
fn node_with_keys(mode: FakeMode, keys: u32) -> (Arc<FakeNode>, Store) {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    for key in 0..keys {
        store.put(format!("{key:05}"), "v").wait().unwrap();
    }
    node.set_mode(mode);
    node.take_log();
    (node, store)
}

fn chunk_sizes(read: ChunkedRead) -> Vec<usize> {
    read.wait().unwrap().into_iter().map(|chunk| chunk.unwrap().len()).collect()
}

/// KV-19
#[test]
fn chunks_start_small_and_double_up_to_the_limit() {
    let (node, store) = node_with_keys(FakeMode::RespondOnLogIo, 200);
    assert_eq!(chunk_sizes(store.chunks(..)), [10, 20, 40, 80, 50]);
    let one_request = ["read, 5s, Blocking", "log I/O, done: false"];
    assert_eq!(node.take_log(), one_request);
    assert_eq!(chunk_sizes(store.chunks(..).chunk_keys(30)), [10, 20, 30, 30, 30, 30, 30, 20]);
    assert_eq!(chunk_sizes(store.chunks("00000".."00004").chunk_keys(0)), [1, 1, 1, 1]);
    assert_eq!(chunk_sizes(store.chunks("00000".."00010")), [10], "no empty chunk at the end");
    assert_eq!(chunk_sizes(store.chunks("x"..)), [0; 0]);
}

/// KV-19
#[test]
fn a_chunk_is_bounded_in_bytes_and_has_one_key_at_least() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    for (key, bytes) in [("a", 9), ("b", 9), ("c", 99), ("d", 1), ("e", 2), ("f", 200), ("g", 1)] {
        store.put(key, vec![0; bytes]).wait().unwrap();
    }
    assert_eq!(chunk_sizes(store.chunks(..).chunk_bytes(20)), [2, 1, 1, 1, 1, 1]);
    assert_eq!(chunk_sizes(store.chunks(..).chunk_bytes(0)), [1; 7]);
    assert_eq!(chunk_sizes(store.chunks(..).chunk_bytes(20).keys_only()), [7], "KV-7: no values");
}

/// KV-19
#[test]
fn all_chunks_have_the_revision_of_the_request() {
    let (_, store) = node_with_keys(FakeMode::RespondAtOnce, 20);
    let mut chunks = store.chunks(..).wait().unwrap();
    assert_eq!(chunks.revision(), Revision::new(21));
    store.put("00015", "later").wait().unwrap();
    store.put("99999", "later").wait().unwrap();
    let all: Vec<_> = iter::from_fn(|| chunks.next().wait()).flat_map(Result::unwrap).collect();
    assert_eq!((all.len(), all.iter().filter(|kv| kv.value() == b"v").count()), (20, 20));
    assert!(chunks.is_terminated() && chunks.next().wait().is_none());
    assert_eq!(chunk_sizes(store.chunks(..).at(Revision::new(6))), [5], "KV-2");
}

#[test]
fn other_tasks_run_between_chunks_and_a_dropped_future_loses_none() {
    let (_, store) = node_with_keys(FakeMode::RespondAtOnce, 15);
    let mut chunks = store.chunks(..).wait().unwrap();
    let mut poll = || poll_once(&mut chunks.next()).map(|next| next.map(|kvs| kvs.unwrap().len()));
    assert_eq!([poll(), poll(), poll(), poll()], [Some(Some(10)), None, Some(Some(5)), Some(None)]);
}

#[test]
fn a_chunked_read_fails_like_other_reads() {
    let (node, store) = node_with_keys(FakeMode::RespondAtOnce, 20);
    let error = |read: ChunkedRead| read.wait().unwrap_err();
    assert!(matches!(
        error(store.chunks(..).at(Revision::new(99))).kind(),
        ErrorKind::FutureRevision(_)
    ));
    assert!(error(store.chunks("")).is_invalid());
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    assert_eq!(error(store.chunks(..)).kind(), ErrorKind::Overloaded);
    assert_eq!(chunk_sizes(store.chunks(..).serializable()), [10, 10], "KV-16");
    node.set_mode(FakeMode::RespondAtOnce);
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    assert_eq!(error(store.chunks(..)).kind(), ErrorKind::Timeout);
}

/// KV-56
#[test]
fn a_compaction_waits_for_chunks_until_they_are_too_far_behind() {
    let (node, store) = node_with_keys(FakeMode::RespondAtOnce, 40);
    let mut chunks = store.chunks(..).wait().unwrap().into_iter();
    assert_eq!(chunks.next().unwrap().unwrap().len(), 10);
    store.put("00035", "later").wait().unwrap();
    store.compact(Revision::new(42)).wait().unwrap();
    node.collect_garbage(1);
    assert_eq!(chunks.next().unwrap().unwrap().len(), 20, "the pinned revision is still readable");
    node.collect_garbage(0);
    assert_eq!(chunks.next().unwrap().unwrap_err().kind(), ErrorKind::Compacted(Revision::new(42)));
    assert!(chunks.next().is_none(), "an error ends the iterator");
}

proptest! {
    #![proptest_config(proptest_cases(48))]

    /// KV-19
    #[test]
    fn chunks_together_are_the_range(
        keys in proptest::collection::btree_set(0..300_u16, 0..120),
        (from, to) in (0..300_u16, 0..300_u16),
        (chunk_keys, chunk_bytes) in (0..40_usize, 0..200_usize),
        keys_only in any::<bool>(),
    ) {
        let (_, store) = fake_node(FakeMode::RespondAtOnce);
        for key in &keys {
            let value = vec![0; usize::from(*key % 50)];
            store.put(format!("{key:03}"), value).wait().unwrap();
        }
        let range = KeyRange::from(format!("{from:03}")..format!("{to:03}"));
        let mut whole = store.range(range.clone());
        let mut read = store.chunks(range);
        if keys_only {
            whole = whole.keys_only();
            read = read.keys_only();
        }
        let chunks = read.chunk_keys(chunk_keys).chunk_bytes(chunk_bytes).wait().unwrap();
        let chunks: Vec<_> = chunks.into_iter().map(Result::unwrap).collect();
        for chunk in &chunks {
            let bytes: usize = chunk.iter().map(|kv| kv.key().len() + kv.value().len()).sum();
            prop_assert!(!chunk.is_empty() && chunk.len() <= chunk_keys.max(1));
            prop_assert!(bytes <= chunk_bytes || chunk.len() == 1, "{bytes} bytes");
        }
        prop_assert_eq!(chunks.concat(), whole.wait().unwrap().kvs);
    }
}

/// KV-19, KV-18: the chunks are one snapshot during concurrent writes.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs a writer on another thread")]
fn chunks_are_one_snapshot_during_concurrent_writes() {
    let (_, store) = node_with_keys(FakeMode::RespondAtOnce, 300);
    let done = std::sync::atomic::AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut round = 0_u32;
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                store.put(format!("{:05}", round * 7 % 300), "w").wait().unwrap();
                store.put(format!("{:05}+", round * 11 % 300), "new").wait().unwrap();
                store.delete(format!("{:05}", round * 13 % 300)).wait().unwrap();
                round += 1;
            }
        });
        let mut revisions = BTreeSet::new();
        while revisions.len() < 20 {
            let chunks = store.chunks(..).chunk_keys(16).wait().unwrap();
            let revision = chunks.revision();
            let all: Vec<_> = chunks.into_iter().map(Result::unwrap).collect();
            revisions.insert(revision);
            let whole = store.range(..).at(revision).wait().unwrap();
            assert_eq!(all.concat(), whole.kvs, "at {revision}");
        }
        done.store(true, std::sync::atomic::Ordering::Relaxed);
    });
}
