//! Code as a new user writes it: each test must compile in this form, and checks the effects.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use quorate::queue::{Job, JobState, Queue, Receipt};
use quorate::{
    Access, Compare, ErrorKind, KeyRange, LeaseId, LocalNetwork, Node, Op, Order, Store,
};
use serde_json::{json, to_value};

use super::cluster::{ClusterChecks, TIMEOUT};
use super::via::{Via, test_both};

test_both! {
    async:
    a_loop_builds_a_transaction,
    a_list_mixes_puts_typed_puts_and_enqueues,
    a_transaction_takes_a_list_of_conditions,
    an_ack_takes_conditions_and_several_operations,
    a_put_with_a_ttl_expires,
    a_put_if_absent_writes_once_and_leaves_no_lease,
    a_put_if_absent_is_an_operation_of_transactions,
    options_that_contradict_a_ttl_or_if_absent_are_refused,
    a_put_with_options_needs_its_access_and_its_fence,
    a_typed_watcher_decodes_each_event,
    typed_reads_skip_reserved_keys,
    values_can_be_owned,
    an_ack_keeps_the_claim_of_a_job_whose_value_was_taken,
    a_generic_worker_is_spawned_and_its_backoffs_are_skipped,
    states_are_json_with_readable_keys,
}

const MINUTE: Duration = Duration::from_secs(60);

/// TXN-20
async fn a_loop_builds_a_transaction(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let mut txn = store.txn();
    for key in ["a", "b", "c"] {
        txn = txn.when(Compare::absent(key)).then(Op::put(key, "1")).or_else(Op::get(key));
    }
    let done = txn.await?;
    let mut keys = Vec::new();
    for kv in store.range(..).await? {
        assert_eq!(kv.mod_revision(), done.header.revision);
        keys.push(kv.key_str()?.to_owned());
    }
    assert_eq!(keys, ["a", "b", "c"]);
    Ok(())
}

/// TXN-19
async fn a_list_mixes_puts_typed_puts_and_enqueues(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let sizes = store.scoped("sizes/").typed::<u32>();
    let jobs = store.queue("jobs");
    let mut ops = vec![Op::put("color", "green"), Op::delete("draft")];
    ops.push(sizes.put("door", 90).into());
    ops.push(jobs.enqueue("paint").into());
    ops.push(sizes.range(..).into());
    let done = store.txn().then(ops).await?;

    assert_eq!((done.responses.len(), done.delete(1)?.deleted), (5, 0));
    assert_eq!(done.range(4)?.kvs[0].key(), b"door", "an operation keeps its own scope");
    assert_eq!(store.get("color").await?.kv.unwrap().value(), b"green");
    assert_eq!(sizes.get("door").await?.unwrap().value, 90);
    assert_eq!(jobs.counts().await?.len(), 1);
    Ok(())
}

/// TXN-20
async fn a_transaction_takes_a_list_of_conditions(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let free: Vec<Compare> = ["a", "b"].into_iter().map(Compare::absent).collect();
    assert!(store.txn().when(free.clone()).then(Op::put("b", "1")).await?.succeeded());
    assert!(!store.txn().when(free).then(Op::put("a", "1")).await?.succeeded());
    assert!(store.txn().when([Compare::absent("a"), Compare::exists("b")]).await?.succeeded());
    assert!(
        !store.txn().when(["b", "a"].iter().map(|key| Compare::exists(*key))).await?.succeeded()
    );
    Ok(())
}

async fn an_ack_takes_conditions_and_several_operations(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(MINUTE).await?;
    let jobs = store.queue("jobs");
    jobs.enqueue("paint").await?;
    let job = jobs.claim().session(&session).await?;
    let results = || store.range(KeyRange::prefix("results/")).count_only();
    for (condition, holds) in [(Compare::exists("open"), false), (Compare::absent("open"), true)] {
        let ack = job.ack().when(condition).then(Op::put("results/1", "done"));
        let done = ack.then(store.typed::<u32>().put("results/count", 1)).await?;
        let written = if holds { 2 } else { 0 };
        assert_eq!((done.succeeded(), results().await?.count), (holds, written));
    }
    assert_eq!(jobs.counts().await?.len(), 0);
    Ok(())
}

/// KV-41
async fn a_put_with_a_ttl_expires(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let seen = store.scoped("seen/");
    let mut deletions = seen.watch(..).no_puts().start()?;
    let put = seen.put("long", "1").ttl(MINUTE).await?;
    let lease = put.lease.unwrap();
    assert!(put.written);
    let found = seen.time_to_live(lease).keys().await?;
    assert_eq!((found.granted, found.keys), (Some(MINUTE), vec!["long".into()]));
    let outside = store.put("outside", "1").lease(lease).await.unwrap_err();
    assert_eq!(
        outside.kind(),
        ErrorKind::LeaseNotFound,
        "the lease has the scope of the put: {outside}"
    );

    let started = std::time::Instant::now();
    seen.typed::<u32>().put("short", 1).ttl(Duration::ZERO).await?;
    let batch = tokio::time::timeout(TIMEOUT, deletions.next()).await?.unwrap()?;
    let lived = started.elapsed();
    assert_eq!(batch.events()[0].key(), b"short");
    assert!(lived >= store.grant(Duration::ZERO).await?.ttl, "the minimum applies: {lived:?}");
    Ok(())
}

/// KV-40, KV-41
async fn a_put_if_absent_writes_once_and_leaves_no_lease(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let first = store.put("k", "first").if_absent().ttl(MINUTE).await?;
    let second = store.put("k", "second").if_absent().ttl(MINUTE).prev_value().await?;
    assert_eq!((first.written, second.written, second.lease), (true, false, None));
    assert_eq!(second.header.revision, first.header.revision);
    let kept = second.prev_kv.unwrap();
    assert_eq!((kept.value(), kept.lease()), (&b"first"[..], first.lease));
    assert_eq!(store.leases().await?.leases, [kept.lease().unwrap()]);

    store.delete("k").await?;
    let again = store.put("k", "third").if_absent().await?;
    assert_eq!((again.written, again.lease), (true, None));
    let ignored = store.put("k", "fourth").if_absent().await?;
    assert_eq!((ignored.written, ignored.prev_kv), (false, None));
    assert_eq!(store.get("k").await?.kv.unwrap().value(), b"third");
    let missing = store.put("new", "").if_absent().lease(LeaseId::new(7)).await.unwrap_err();
    assert_eq!(missing.kind(), ErrorKind::LeaseNotFound, "{missing}");
    Ok(())
}

/// KV-40
async fn a_put_if_absent_is_an_operation_of_transactions(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let sizes = store.scoped("sizes/").typed::<u32>();
    sizes.put("door", 90).await?;
    let door = sizes.put("door", 80).if_absent().prev_value();
    let done = store.txn().then((door, Op::put("color", "green").if_absent())).await?;
    let door = done.put(0)?;
    let color = done.put(1)?;
    assert_eq!((done.succeeded(), door.written, color.written), (true, false, true));
    assert_eq!(door.prev_kv.as_ref().unwrap().key(), b"door");
    assert_eq!(sizes.get("door").await?.unwrap().value, 90);
    assert!(store.get("color").await?.kv.is_some());
    Ok(())
}

/// KV-41, KV-42
async fn options_that_contradict_a_ttl_or_if_absent_are_refused(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let put = || store.put("k", "");
    let errors = [
        put().lease(LeaseId::new(7)).ttl(MINUTE).await.unwrap_err(),
        put().ignore_lease().ttl(MINUTE).await.unwrap_err(),
        put().if_absent().ignore_value().await.unwrap_err(),
        put().ttl(Duration::MAX).await.unwrap_err(),
        store.txn().then(put().if_absent().ignore_value()).await.unwrap_err(),
    ];
    assert!(errors.iter().all(quorate::Error::is_invalid), "{errors:?}");
    assert!(store.leases().await?.leases.is_empty());
    Ok(())
}

/// KV-40, KV-41
async fn a_put_with_options_needs_its_access_and_its_fence(via: Via) -> anyhow::Result<()> {
    let (cluster, store) = via.open_single();
    let access = || Access::none().write(KeyRange::prefix("own/"));
    let restricted = |name| match via {
        Via::Node => store.restricted(access()),
        Via::Client => cluster.connect(&[0], name, access()),
    };
    let writer = restricted("writer");
    let lease = writer.put("own/k", "1").ttl(MINUTE).await?.lease.unwrap();
    writer.keep_alive(lease).await?;
    if via == Via::Client {
        assert_eq!(
            restricted("other").keep_alive(lease).await.unwrap_err().kind(),
            ErrorKind::LeaseNotFound
        );
    }
    assert_eq!(
        writer.put("k", "1").ttl(MINUTE).await.unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );
    assert_eq!(
        writer.put("own/k", "2").if_absent().await.unwrap_err().kind(),
        ErrorKind::PermissionDenied
    );

    let session = store.session(MINUTE).await?;
    let guard = store.lock("l").acquire().session(&session).await?;
    let fenced = guard.store().clone();
    guard.release().await?;
    assert_eq!(fenced.put("k", "1").ttl(MINUTE).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(store.leases().await?.leases.len(), 2, "those of the writer and of the session");
    Ok(())
}

/// HLP-20
async fn a_typed_watcher_decodes_each_event(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let ports = store.typed::<u16>();
    let mut watcher = ports.watch(..).prev_values().start()?;
    store.txn().then((Op::put("bad", "no number"), ports.put("web", 80))).await?;
    ports.delete("web").await?;

    let mut changes = Vec::new();
    while changes.len() < 3 {
        for event in watcher.next().await.unwrap()? {
            let value = event.value().map_err(|error| error.kind() == ErrorKind::Undecodable);
            changes.push((event.kv().key_str()?.to_owned(), value, event.prev_value()?));
        }
    }
    let expected =
        [("bad", Err(true), None), ("web", Ok(Some(80)), None), ("web", Ok(None), Some(80))];
    assert_eq!(changes, expected.map(|(key, value, prev)| (key.to_owned(), value, prev)));

    ports.put("mail", 25).await?;
    let listed = ports.watch(..).list().await?.kvs;
    assert!(matches!(&listed[..], [Err(_), Ok(mail)] if mail.value == 25), "{listed:?}");
    Ok(())
}

/// Writes a reserved key of the whole store, and one of the scope `b/`.
async fn put_reserved_keys(store: &Store) -> quorate::Result<()> {
    let keys = [&b"\xffquorate/lock/l/1"[..], b"b/\xffquorate/lock/l/1"];
    store.txn().then(keys.map(|key| Op::put(key, "no number"))).await?;
    Ok(())
}

/// KV-20
async fn typed_reads_skip_reserved_keys(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let sizes = store.typed::<u32>();
    store.txn().then([sizes.put("a", 1), sizes.put("c", 3)]).await?;
    put_reserved_keys(&store).await?;
    let reserved = store.range(..).include_reserved().await?.into_iter().map(|kv| kv.is_reserved());
    assert_eq!(Vec::from_iter(reserved), [false, true, false, true]);

    let page = |order, limit| sizes.range(..).order(order).limit(limit);
    let all = page(Order::Ascending, 2).await?;
    let last = page(Order::Descending, 1).await?;
    assert_eq!((all.kvs[1].clone()?.value, all.more, all.count), (3, false, 2));
    assert_eq!((last.kvs[0].clone()?.value, last.more, last.count), (3, true, 2));
    assert_eq!(sizes.range(..).count_only().await?.count, 2);
    assert_eq!(store.txn().then(sizes.range(..)).await?.range(0)?.kvs.len(), 2);
    let read = store.transact(async |tx| tx.typed::<u32>().range(..).await);
    assert_eq!(read.await?.value.len(), 2);
    // Only a key that the range has not skipped causes another attempt.
    for (key, attempts) in [(&b"\xffquorate/lock/l/1"[..], 1), (b"a", 2), (b"\xffz", 2)] {
        let started = Arc::new(AtomicU32::new(0));
        let other = store.clone();
        let count = Arc::clone(&started);
        let write = store.transact(async move |tx| {
            tx.typed::<u32>().range(..).await?;
            if count.fetch_add(1, Ordering::SeqCst) == 0 {
                other.put(key, "1").await?;
            }
            tx.put("c", "3")
        });
        write.await?;
        assert_eq!(started.load(Ordering::SeqCst), attempts);
    }
    store.delete(&b"\xffz"[..]).await?;
    put_reserved_keys(&store).await?;
    let inside = sizes.range(KeyRange::prefix(&b"\xffquorate/"[..])).await?;
    assert_eq!(inside.kvs[0].as_ref().unwrap_err().error.kind(), ErrorKind::Undecodable);

    let cache = sizes.cache(..).await?;
    let mut listing = sizes.watch(..).list().await?;
    assert_eq!((cache.range(..)?.len(), listing.kvs.len()), (2, 2));
    put_reserved_keys(&store).await?;
    let written = sizes.put("d", 4).await?.header.revision;
    let events = listing.watcher.next().await.unwrap()?.events();
    assert_eq!((events.len(), events[0].value()?), (1, Some(4)));
    via.wait_for_cache(&cache, written).await;
    assert_eq!((cache.range(..)?.len(), cache.len()?), (3, 3));
    Ok(())
}

#[tokio::test]
async fn a_node_runs_until_its_last_clone_is_dropped_or_one_is_closed() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let config = quorate::Config::new("a", dir.path()).bootstrap_if_all_empty(true);
    let open = || Node::open(config.clone(), LocalNetwork::new().endpoint());
    let node = open().await?;
    let store = node.store();
    let clone = node.clone();
    drop(node);
    tokio::spawn(async move { clone.store().put("k", "").await }).await??;
    assert_eq!(store.get("k").await.unwrap_err().kind(), ErrorKind::Closed);

    let node = open().await?;
    node.clone().close(TIMEOUT).await?;
    assert_eq!(node.store().get("k").await.unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}

async fn values_can_be_owned(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let names = store.typed::<String>();
    let key = 7_u64.to_be_bytes();
    let revision = names.put(key, "Ada".to_owned()).await?.header.revision;
    assert_eq!(revision.to_string().parse(), Ok(revision));
    assert!(store.get(key).await?.is_some() && !store.get(key).await?.is_none());

    store.transact(async |tx| tx.typed::<String>().put(key, "Grace".to_owned())).await?;
    let read = store.lock("l").hold(async |_| anyhow::Ok(names.get(key).await?.unwrap().value));
    assert_eq!(read.await?.as_deref(), Some("Grace"));

    store.delete(key).await?;
    assert!(store.get(key).await?.is_none() && !store.get(key).await?.is_some());
    Ok(())
}

async fn an_ack_keeps_the_claim_of_a_job_whose_value_was_taken(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(MINUTE).await?;
    let jobs = store.typed::<String>().queue("jobs");
    jobs.enqueue("paint".to_owned()).await?;
    let job = jobs.claim().session(&session).await?;
    let ack = job.ack();
    assert_eq!(job.into_value(), "paint");
    ack.await?;
    assert!(jobs.counts().await?.is_empty());
    Ok(())
}

fn spawn_worker<F, Fut>(jobs: &Queue, handler: F)
where
    F: Fn(Job) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let worker = jobs.work(async move |job| handler(job).await);
    tokio::spawn(worker.backoff(MINUTE * 60, MINUTE * 60).max_attempts(3));
}

async fn a_generic_worker_is_spawned_and_its_backoffs_are_skipped(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.scoped("scope/").queue("jobs");
    jobs.enqueue("").id("later").delay(MINUTE * 10).await?;
    spawn_worker(&jobs, |job| async move {
        let attempt = job.attempt();
        anyhow::ensure!(job.into_value() == b"recovers" && attempt == 3, "no route");
        Ok(())
    });
    for (id, state) in [("recovers", JobState::Done), ("fails", JobState::Dead)] {
        jobs.enqueue(id).id(id).await?;
        for failures in [1, 2] {
            let job = jobs.skip_delay(id).timeout(TIMEOUT).await?.unwrap();
            assert_eq!((job.failures, job.last_error.as_deref()), (failures, Some("no route")));
            assert!(job.remaining > Some(MINUTE * 20), "{job:?}");
        }
        assert_eq!(jobs.skip_delay(id).timeout(TIMEOUT).await?, None);
        assert_eq!(jobs.info(id).await?.unwrap().state, state);
    }
    assert_eq!(jobs.skip_delay("unknown").await?, None);
    assert_eq!(jobs.skip_delay("later").await?.unwrap().failures, 0);
    Ok(())
}

async fn states_are_json_with_readable_keys(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let mut watcher = store.watch("k").list().await?.watcher;
    let revision = store.put("k", [0xff, 1]).await?.header.revision;
    let kv = json!({
        "key": "k", "value": [255, 1], "version": 1, "lease": null,
        "create_revision": revision, "mod_revision": revision,
    });
    assert_eq!(to_value(store.get("k").await?)?["kv"], kv);
    let events = &to_value(watcher.next().await.unwrap()?)?["events"];
    assert_eq!(*events, json!([{ "kind": "put", "kv": kv, "prev": null }]));

    let jobs = store.queue("jobs");
    let job = jobs.enqueue("").ordering_key("tenant").keep_outcome(MINUTE).await?;
    let listed = to_value(jobs.list(serde_json::from_value(json!("ready"))?).await?)?;
    assert_eq!([&listed[0]["state"], &listed[0]["ordering_key"]], ["ready", "tenant"]);

    let session = store.session(MINUTE).await?;
    jobs.claim().session(&session).await?.ack_with("sent").await?;
    let receipt: Receipt = serde_json::from_value(to_value(Receipt::from(&job))?)?;
    assert_eq!(to_value(jobs.outcome(receipt).await?)?, json!({ "done": { "result": "sent" } }));
    Ok(())
}
