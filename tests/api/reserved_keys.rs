//! The keys of locks and queues do not appear among the data of the application.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use quorate::{Event, KeyRange, KeyValue, Op, Order, Store};

use super::via::{Via, test_both};

test_both! {
    async:
    a_watcher_that_takes_a_lock_does_not_wake_itself,
    a_held_lock_is_not_among_the_keys_of_its_scope,
    a_new_leader_finds_an_empty_store,
    deleting_each_listed_key_keeps_the_lock_of_another_caller,
    the_count_of_a_page_is_exact,
    chunks_and_listings_continue_after_many_reserved_keys,
    a_lock_of_the_scope_is_no_conflict_for_a_function,
    an_option_includes_the_reserved_keys,
    a_function_counts_a_range_once,
}

fn names(kvs: &[KeyValue]) -> Vec<String> {
    kvs.iter().map(|kv| kv.key().escape_ascii().to_string()).collect()
}

/// Returns a scope with the keys `a` and `b`.
async fn scope_with_two_keys(store: &Store) -> quorate::Result<Store> {
    let scope = store.scoped("app/");
    scope.txn().then([Op::put("a", "1"), Op::put("b", "2")]).await?;
    Ok(scope)
}

/// KV-20
async fn a_watcher_that_takes_a_lock_does_not_wake_itself(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = store.scoped("app/");
    let mut watcher = scope.watch(..).start()?;
    for key in ["first", "second"] {
        scope.put(key, "").await?;
        let batch = watcher.next().await.unwrap()?;
        assert_eq!(Vec::from_iter(batch.events().iter().map(Event::key)), [key.as_bytes()]);
        scope.lock("reload").acquire().await?.release().await?;
    }
    Ok(())
}

/// KV-20
async fn a_held_lock_is_not_among_the_keys_of_its_scope(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = scope_with_two_keys(&store).await?;
    let guard = scope.lock("l").acquire().await?;

    assert_eq!(names(&scope.range(..).await?.kvs), ["a", "b"]);
    assert_eq!(scope.range(..).count_only().await?.count, 2);
    assert_eq!(store.range(KeyRange::prefix("app/")).count_only().await?.count, 2);
    assert_eq!(scope.cache(..).await?.len()?, 2);
    assert_eq!(scope.watch(..).list().await?.kvs.len(), 2);
    assert_eq!(scope.chunks(..).await?.next().await.unwrap()?.len(), 2);
    assert_eq!(scope.transact(async |tx| tx.range(..).await).await?.value.len(), 2);
    assert_eq!(scope.txn().then(Op::range(..)).await?.range(0)?.count, 2);
    let write = scope.txn().then((Op::put("c", "3"), Op::range(..))).await?;
    assert_eq!(names(&write.range(1)?.kvs), ["a", "b", "c"]);

    assert!(scope.get(guard.key()).await?.kv.is_some());
    assert_eq!(scope.range(KeyRange::prefix(&b"\xffquorate/"[..])).await?.kvs.len(), 1);
    Ok(())
}

/// KV-20
async fn a_new_leader_finds_an_empty_store(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let leader = store.election("e").campaign("me").await?;
    let found = leader.store().range(..).limit(1).await?;
    assert_eq!((found.kvs.len(), found.more, found.count), (0, false, 0));
    assert!(leader.store().chunks(..).await?.next().await.is_none());
    Ok(())
}

/// KV-20
async fn deleting_each_listed_key_keeps_the_lock_of_another_caller(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = scope_with_two_keys(&store).await?;
    let guard = scope.lock("l").acquire().await?;
    for kv in scope.range(..).await? {
        scope.delete(kv.key()).await?;
    }
    guard.store().put("still", "held").await?;
    Ok(())
}

/// KV-5
async fn the_count_of_a_page_is_exact(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = scope_with_two_keys(&store).await?;
    let _guard = scope.lock("l").acquire().await?;
    for order in [Order::Ascending, Order::Descending] {
        let page = scope.typed::<u8>().range(..).order(order).limit(1).await?;
        assert_eq!((page.kvs.len(), page.more, page.count), (1, true, 2));
    }
    Ok(())
}

/// KV-19, KV-20
async fn chunks_and_listings_continue_after_many_reserved_keys(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    for scope in ["a/", "b/", "c/"].map(|prefix| store.scoped(prefix)) {
        let queue = scope.queue("q");
        scope.txn().then(Vec::from_iter((0..20).map(|_| queue.enqueue("job")))).await?;
    }
    // The first key directly follows the reserved keys of its scope. The second is their last.
    let keys = [&b"b/\xffquorate0"[..], b"b/\xffquorate/\xff\xff", b"b/key", b"d"];
    store.txn().then(keys.map(|key| Op::put(key, ""))).await?;

    let expected = ["b/key", "b/\\xffquorate0", "d"];
    for chunk_keys in [1, 2, 1_000] {
        let mut chunks = store.chunks(..).chunk_keys(chunk_keys).await?;
        let mut kvs = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            assert!(!chunk.is_empty());
            kvs.extend(chunk);
        }
        assert_eq!(names(&kvs), expected);
    }
    assert_eq!(names(&store.watch(..).list().await?.kvs), expected);
    Ok(())
}

/// Returns the attempts of a function that reads `range`, if `key` changes during the first one.
async fn count_attempts(scope: &Store, range: KeyRange, key: &'static [u8]) -> anyhow::Result<u32> {
    let started = Arc::new(AtomicU32::new(0));
    let other = scope.clone();
    let count = Arc::clone(&started);
    let write = scope.transact(async move |tx| {
        tx.range(range).await?;
        if count.fetch_add(1, Ordering::SeqCst) == 0 {
            other.put(key, "1").await?;
        }
        tx.put("written", "")
    });
    write.await?;
    Ok(started.load(Ordering::SeqCst))
}

/// KV-20, REC-29
async fn a_lock_of_the_scope_is_no_conflict_for_a_function(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = scope_with_two_keys(&store).await?;
    assert_eq!(count_attempts(&scope, KeyRange::all(), b"\xffquorate/lock/l/1").await?, 1);
    assert_eq!(count_attempts(&scope, KeyRange::all(), b"new").await?, 2);
    assert_eq!(count_attempts(&scope, KeyRange::all(), b"\xffz").await?, 2);
    let reserved = KeyRange::prefix(&b"\xffquorate/"[..]);
    assert_eq!(count_attempts(&scope, reserved, b"\xffquorate/lock/l/2").await?, 2);

    let own_write = scope.transact(async |tx| {
        tx.put(&b"\xffquorate/lock/l/3"[..], "")?;
        tx.range(&b"\xff"[..]..&b"\xffz"[..]).await
    });
    assert_eq!(own_write.await?.value, []);
    Ok(())
}

/// KV-20
async fn an_option_includes_the_reserved_keys(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scope = scope_with_two_keys(&store).await?;
    let mut set = scope.watch_set();
    let mut listing = scope.watch(..).include_reserved().list().await?;
    let first = listing.header.revision.next();
    set.add(scope.watch(..).include_reserved().from_revision(first))?;
    let full = scope.cache(..).include_reserved().await?;
    let plain = scope.cache(..).await?;
    let guard = scope.lock("l").acquire().await?;

    assert_eq!(listing.watcher.next().await.unwrap()?.events()[0].key(), guard.key());
    assert!(set.next().await.is_some());
    via.wait_for_cache(&full, guard.token()).await;
    assert!(full.get(guard.key())?.is_some());
    plain.wait_for(guard.token()).await?;
    assert!(plain.get(guard.key()).unwrap_err().is_invalid());

    assert_eq!(scope.range(..).include_reserved().await?.kvs.len(), 3);
    assert_eq!(scope.range(..).include_reserved().count_only().await?.count, 3);
    assert_eq!(scope.chunks(..).include_reserved().await?.next().await.unwrap()?.len(), 3);
    assert_eq!(scope.watch(..).include_reserved().list().await?.kvs.len(), 3);
    assert_eq!(scope.txn().then(Op::range(..).include_reserved()).await?.range(0)?.count, 3);
    let read = scope.transact(async |tx| tx.range(..).await).include_reserved();
    assert_eq!(read.await?.value.len(), 3);

    let typed = scope.typed::<u8>();
    assert_eq!(typed.range(..).include_reserved().await?.count, 3);
    assert_eq!(typed.cache(..).include_reserved().await?.len()?, 3);
    assert_eq!(typed.watch(..).include_reserved().list().await?.kvs.len(), 3);
    Ok(())
}

/// REC-27
async fn a_function_counts_a_range_once(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    scope_with_two_keys(&store).await?;
    let write = store.transact(async |tx| {
        for number in 0..200 {
            tx.range(KeyRange::prefix("app/")).await?;
            tx.range(KeyRange::prefix(format!("app/{number}/"))).await?;
        }
        tx.put("done", "")
    });
    write.await?;
    Ok(())
}
