//! Typed handles in transactions and under fences, and the ranges that a transaction reads.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use quorate::alarm::AlarmKind;
use quorate::role::RoleStatus;
use quorate::{Access, ErrorKind, KeyRange, Op, Store};
use serde::{Deserialize, Serialize};

use super::cluster::{SOON, assert_says};
use super::log_events;
use super::via::{Via, test_both};

test_both! {
    async:
    an_update_keeps_unknown_fields_and_the_lease,
    concurrent_updates_are_not_lost,
    threads_and_tasks_draw_each_number_once,
    a_function_can_wait_for_an_update_of_its_own_key,
    an_upsert_creates_a_key_unless_its_function_refuses,
    an_update_writes_a_new_order_of_a_list_but_not_of_a_set,
    an_update_without_a_change_takes_no_log_entry,
    a_fenced_handle_writes_nothing_after_the_resignation,
    views_of_several_scopes_share_one_transaction,
    a_view_keeps_the_access_the_fence_and_the_node_of_its_handle,
    a_large_range_is_one_condition_that_sees_every_change,
    a_limited_range_conflicts_only_in_the_part_that_was_read,
    a_limited_range_includes_the_writes_of_its_transaction,
    a_range_can_exceed_one_response_of_a_client,
    format_1_checks_each_key_of_a_range,
    typed_chunks_keep_an_invalid_value_in_its_item,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Task {
    tries: u32,
}

/// Writes the keys `0000`, `0001` and so on, each with its number as the value.
pub(crate) async fn fill(store: &Store, keys: usize) -> anyhow::Result<()> {
    for numbers in Vec::from_iter(0..keys).chunks(100) {
        let puts = numbers.iter().map(|number| Op::put(format!("{number:04}"), number.to_string()));
        store.txn().then(Vec::from_iter(puts)).await?;
    }
    Ok(())
}

/// HLP-30
async fn an_update_keeps_unknown_fields_and_the_lease(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let lease = store.grant(Duration::from_secs(60)).await?.id;
    store.put("tasks/7", r#"{"tries":1,"zone":"a"}"#).lease(lease).await?;
    let tasks = store.typed::<Task>().scoped("tasks/");

    let updated = tokio::spawn(tasks.update("7", |task| task.tries += 1)).await??;
    assert_eq!(updated.value, Some(Task { tries: 2 }));
    let stored = store.get("tasks/7").await?.kv.unwrap();
    assert_eq!((stored.value_str()?, stored.lease()), (r#"{"tries":2,"zone":"a"}"#, Some(lease)));

    assert_eq!(tasks.update("8", |_| panic!("there is no value")).await?.value, None);
    store.put("tasks/9", "broken").await?;
    assert_eq!(tasks.update("9", |_| ()).await.unwrap_err().kind(), ErrorKind::Undecodable);
    assert_eq!(store.range(..).await?.count, 2);
    Ok(())
}

/// HLP-30
async fn concurrent_updates_are_not_lost(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    stores[0].typed::<Task>().put("7", Task::default()).await?;
    let update = |store: &Store| store.typed::<Task>().update("7", |task| task.tries += 1);
    try_join_all(stores.iter().cycle().take(30).map(update)).await?;
    assert_eq!(stores[1].typed::<Task>().get("7").await?.unwrap().value.tries, 30);
    Ok(())
}

/// HLP-35
async fn threads_and_tasks_draw_each_number_once(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let mut callers = Vec::new();
    for (caller, store) in stores.iter().cycle().take(24).enumerate() {
        let numbers = store.typed::<u32>();
        let draw = move || {
            numbers.upsert("n", 0, None, |last| {
                *last += 1;
                Ok::<_, quorate::Error>(())
            })
        };
        callers.push(if caller % 2 == 0 {
            tokio::task::spawn_blocking(move || (0..20).map(|_| draw().wait()).collect())
        } else {
            tokio::spawn(async move { try_join_all((0..20).map(|_| draw())).await })
        });
    }
    let mut drawn = Vec::new();
    for caller in callers {
        drawn.extend(caller.await??);
    }
    drawn.sort_by_key(|done| done.header.revision);
    assert!(drawn.iter().map(|done| done.value).eq(1..=480));
    Ok(())
}

/// HLP-39
async fn a_function_can_wait_for_an_update_of_its_own_key(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let numbers = store.typed::<u32>();
    numbers.put("n", 0).await?;
    let nested = tokio::task::spawn_blocking(move || {
        let update = numbers.update("n", |number| {
            if *number == 0 {
                numbers.update("n", |number| *number += 10).wait().unwrap();
            }
            *number += 1;
        });
        update.wait()
    });
    let done = nested.await??;
    assert_eq!((done.value, done.attempts), (Some(11), 2));
    Ok(())
}

/// HLP-40
async fn an_upsert_creates_a_key_unless_its_function_refuses(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let store = store.scoped("app/");
    let numbers = store.typed::<u32>();
    let keep = |_: &mut u32| Ok::<_, quorate::Error>(());
    let minute = Some(Duration::from_secs(60));
    for (key, ttl, later_ttl) in [("lasting", None, minute), ("expiring", minute, None)] {
        let refused = numbers.upsert(key, 7, ttl, |number| anyhow::bail!("refused {number}"));
        assert_eq!(refused.await.unwrap_err().to_string(), "refused 7");
        assert_eq!(store.get(key).await?.kv, None);

        assert_eq!(numbers.upsert(key, 7, ttl, keep).await?.value, 7);
        assert_eq!(numbers.upsert(key, 8, later_ttl, keep).await?.value, 7);
        let kv = store.get(key).await?.kv.unwrap();
        assert_eq!((kv.version(), kv.lease().is_some()), (1, ttl.is_some()));
    }
    let endless = numbers.upsert("lasting", 7, Some(Duration::MAX), keep);
    assert!(endless.await.unwrap_err().is_invalid());
    assert!(numbers.upsert("", 7, None, keep).await.unwrap_err().is_invalid());
    Ok(())
}

/// HLP-30. The bytes of a `HashMap` differ after each decoding.
async fn an_update_without_a_change_takes_no_log_entry(via: Via) -> anyhow::Result<()> {
    let (cluster, store) = via.open_single();
    let maps = store.typed::<HashMap<u32, u32>>();
    maps.put("m", HashMap::from_iter((0..20).map(|number| (number, 0)))).await?;
    let session = store.session(Duration::from_secs(600)).await?;
    let guard = store.lock("l").acquire().session(&session).await?;
    let maps = maps.fenced_by(guard.store())?;

    let applied = || cluster.node(0).unwrap().status().raft.applied.get();
    let before = applied();
    for _ in 0..100 {
        maps.update("m", |_| ()).await?;
        maps.update("m", |map| *map = map.clone().into_iter().collect()).await?;
    }
    assert!(applied() - before < 50, "only ticks and the like reach the log");
    assert_eq!(store.get("m").await?.kv.unwrap().version(), 1);
    Ok(())
}

/// HLP-30
async fn an_update_writes_a_new_order_of_a_list_but_not_of_a_set(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let pairs = store.typed::<(HashSet<u32>, Vec<u128>)>();
    pairs.put("p", ((0..20).collect(), vec![u128::MAX, 1])).await?;
    let version = async || anyhow::Ok(store.get("p").await?.kv.unwrap().version());

    pairs.update("p", |(set, _)| *set = set.iter().copied().collect()).await?;
    assert_eq!(version().await?, 1);
    pairs.update("p", |(_, list)| list.reverse()).await?;
    assert_eq!(version().await?, 2);
    // Both numbers are the same `f64`.
    store.transact(async |tx| pairs.within(tx).update("p", |(_, list)| list[1] -= 1).await).await?;
    assert_eq!(pairs.get("p").await?.unwrap().value.1, [1, u128::MAX - 1]);
    Ok(())
}

/// HLP-31
async fn a_fenced_handle_writes_nothing_after_the_resignation(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(2);
    let store = &stores[0];
    let tasks = store.scoped("tasks/").typed::<Task>();
    let leadership = store.scoped("roles/").election("e").campaign("").await?;
    let fenced = tasks.fenced_by(leadership.store())?;
    fenced.put("7", Task { tries: 1 }).await?;

    assert_says(&tasks.fenced_by(store).unwrap_err(), "has no fence");
    assert_says(&stores[1].fenced_by(leadership.store()).unwrap_err(), "another node");
    let guard = store.lock("l").acquire().await?;
    assert_says(&fenced.fenced_by(guard.store()).unwrap_err(), "a fence that the holder lacks");
    let reader = store.restricted(Access::none().read(KeyRange::all())).fenced_by(guard.store())?;
    assert_eq!(reader.put("k", "").await.unwrap_err().kind(), ErrorKind::PermissionDenied);

    leadership.resign().await?;
    assert_eq!(fenced.put("7", Task { tries: 2 }).await.unwrap_err().kind(), ErrorKind::Lost);
    for tries in [1, 3] {
        let update = fenced.update("7", |task| task.tries = tries);
        assert_eq!(update.await.unwrap_err().kind(), ErrorKind::Lost);
    }
    assert_eq!(tasks.get("7").await?.unwrap().value.tries, 1);
    Ok(())
}

/// HLP-32
async fn views_of_several_scopes_share_one_transaction(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let pending = store.scoped("pending/").typed::<Task>();
    let running = store.scoped("running/").typed::<Task>();
    store.put("pending/7", r#"{"tries":1}"#).await?;
    store.put("running/7", r#"{"tries":0,"zone":"a"}"#).await?;

    let other = store.clone();
    let is_first = std::sync::Arc::new(AtomicBool::new(true));
    let start = store.transact(async move |tx| -> quorate::Result<_> {
        let pending = pending.within(tx);
        let running = running.within(tx);
        let (task, _) = tokio::try_join!(pending.get("7"), running.get("7"))?;
        if is_first.swap(false, Ordering::SeqCst) {
            other.put("pending/7", r#"{"tries":5}"#).await?;
        }
        pending.delete("7")?;
        running.put("7", task.unwrap())?;
        assert_eq!(tx.get("pending/7").await?, None);
        Ok(running.range(..).await?.into_iter().map(|(key, _)| key).collect::<Vec<_>>())
    });
    let started = tokio::spawn(start).await??;
    assert_eq!((started.attempts, started.value), (2, vec!["7".into()]));
    let kvs = store.range(..).await?.kvs;
    assert_eq!((kvs.len(), kvs[0].value_str()?), (1, r#"{"tries":5,"zone":"a"}"#));
    Ok(())
}

/// HLP-32
async fn a_view_keeps_the_access_the_fence_and_the_node_of_its_handle(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(2);
    let store = &stores[0];
    store.put("k", "1").await?;
    let guard = store.lock("l").acquire().await?;
    let handles = [
        (store.restricted(Access::none()), ErrorKind::PermissionDenied),
        (guard.store().clone(), ErrorKind::Invalid),
        (stores[1].clone(), ErrorKind::Invalid),
    ];
    for (handle, kind) in handles {
        let numbers = handle.typed::<u32>();
        let write = store.transact(async |tx| numbers.within(tx).put("k", 2));
        assert_eq!(write.await.unwrap_err().kind(), kind);
        // The view must not see what the transaction has fetched with its own rights.
        let read = store.transact(async |tx| {
            tx.get("k").await?;
            numbers.within(tx).get("k").await
        });
        assert_eq!(read.await.unwrap_err().kind(), kind);
    }
    assert_eq!(store.get("k").await?.kv.unwrap().value(), b"1");
    Ok(())
}

/// Returns whether `change` is a conflict for a transaction that has read `limit` keys.
///
/// The history is compacted after the change. The transaction writes only if `writes`.
async fn conflicts(
    store: &Store,
    limit: usize,
    writes: bool,
    change: impl AsyncFn(&Store) -> quorate::Result<()>,
) -> anyhow::Result<bool> {
    let tasks = store.scoped("tasks/");
    let is_first = AtomicBool::new(true);
    let call = tasks.transact(async |tx| -> quorate::Result<()> {
        tx.range(..).limit(limit).await?;
        if is_first.swap(false, Ordering::SeqCst) {
            change(&tasks).await?;
            store.compact(store.put("other", "").await?.header.revision).await?;
        }
        if writes {
            store.typed::<u32>().within(tx).put("result", 1)?;
        }
        Ok(())
    });
    // At the default level, the compaction alone would repeat an attempt that writes.
    Ok(call.isolation(quorate::txn::Isolation::Serializable).await?.attempts > 1)
}

fn put(key: &'static str) -> impl AsyncFn(&Store) -> quorate::Result<()> {
    async move |store| store.put(key, "").await.map(drop)
}

fn delete(key: &'static str) -> impl AsyncFn(&Store) -> quorate::Result<()> {
    async move |store| store.delete(key).await.map(drop)
}

/// TXN-32
async fn a_large_range_is_one_condition_that_sees_every_change(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let store = &store;
    fill(&store.scoped("tasks/"), 5_000).await?;
    for (writes, old, new) in [(true, "4000", "4000-new"), (false, "4001", "4001-new")] {
        assert!(!conflicts(store, 0, writes, async |_| Ok(())).await?);
        assert!(conflicts(store, 0, writes, put(old)).await?, "a change");
        assert!(conflicts(store, 0, writes, put(new)).await?, "an insertion");
        assert!(conflicts(store, 0, writes, delete(old)).await?, "a deletion");
        let use_queues = async |tasks: &Store| {
            tasks.queue("q").enqueue("").await?;
            tasks.scoped("0100/").queue("q").enqueue("").await.map(drop)
        };
        assert!(!conflicts(store, 0, writes, use_queues).await?, "reserved keys");
    }

    // Each range is one condition, so this is exactly the limit.
    let ranges = store.limits().max_txn_ops;
    let read_many = store.transact(async |tx| -> quorate::Result<()> {
        for number in 0..ranges {
            let prefix = KeyRange::prefix(format!("tasks/{:03}", 2 * number));
            assert_eq!(tx.range(prefix).await?.len(), 10);
        }
        Ok(())
    });
    read_many.await?;
    Ok(())
}

/// TXN-32
async fn a_limited_range_conflicts_only_in_the_part_that_was_read(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    assert!(conflicts(&store, 2, true, put("z")).await?, "a short result covers the whole range");
    fill(&store.scoped("tasks/"), 300).await?;
    assert!(!conflicts(&store, 2, true, put("0001\0")).await?);
    assert!(!conflicts(&store, 2, true, delete("0002")).await?);
    assert!(conflicts(&store, 2, true, put("0001")).await?);
    assert!(conflicts(&store, 2, true, delete("0000")).await?);
    assert!(conflicts(&store, 2, true, put("0")).await?);
    Ok(())
}

/// TXN-32, REC-28
async fn a_limited_range_includes_the_writes_of_its_transaction(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    fill(&store, 10).await?;
    let call = store.transact(async |tx| -> quorate::Result<_> {
        tx.delete("0000")?;
        tx.delete("0001")?;
        tx.put("0002-new", "")?;
        tx.put("z", "")?;
        Ok(Vec::from_iter(tx.range(..).limit(3).await?.into_iter().map(|(key, _)| key)))
    });
    let done = call.await?;
    assert_eq!(
        (done.attempts, done.value),
        (1, vec!["0002".into(), "0002-new".into(), "0003".into()])
    );
    Ok(())
}

/// TXN-32
async fn a_range_can_exceed_one_response_of_a_client(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    for number in 0..12 {
        store.put(format!("tasks/{number:02}"), vec![0; 500 << 10]).await?;
    }
    for (limit, keys) in [(0, 12), (11, 11)] {
        let read = store.transact(async |tx| tx.range(..).limit(limit).await);
        assert_eq!(read.await?.value.len(), keys);
    }
    assert!(!conflicts(&store, 10, true, delete("10")).await?);
    assert!(conflicts(&store, 10, true, delete("09")).await?);
    Ok(())
}

/// TXN-32
async fn format_1_checks_each_key_of_a_range(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open_with(1, |_, config| config.max_format(1));
    let store = &stores[0];
    fill(&store.scoped("tasks/"), 200).await?;
    assert!(!conflicts(store, 5, true, delete("0005")).await?);
    assert!(conflicts(store, 5, true, delete("0004")).await?);
    assert!(conflicts(store, 5, true, put("0001-new")).await?);
    let whole = store.transact(async |tx| tx.range(..).await);
    assert_eq!(whole.await.unwrap_err().kind(), ErrorKind::TooLarge);
    Ok(())
}

async fn typed_chunks_keep_an_invalid_value_in_its_item(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    fill(&store.scoped("n/"), 30).await?;
    store.put("n/0007", "seven").await?;
    let numbers = store.typed::<u32>().scoped("n/");
    let mut chunks = numbers.chunks("0005"..="0009").chunk_keys(2).await?;
    let mut values = Vec::new();
    while let Some(chunk) = chunks.next().await {
        values.push(Vec::from_iter(chunk?.into_iter().map(|item| Some(item.ok()?.value))));
    }
    assert_eq!(values, [vec![Some(5), Some(6)], vec![None, Some(8)], vec![Some(9)]]);
    Ok(())
}

/// REC-121, ALM-13
#[tokio::test]
async fn a_failing_controller_logs_its_key_and_raises_an_alarm() -> anyhow::Result<()> {
    log_events::record();
    let (cluster, store) = Via::Node.open_single();
    store.put("tasks/line\nend", "1").await?;
    let cache = store.scoped("tasks/").typed::<u32>().cache(..).await?;
    let controller = cache.reconcile(&store, async |_| anyhow::bail!("no such machine"));
    let handle = controller.handle();
    let running = tokio::spawn(controller.backoff(SOON, SOON));
    while let status @ RoleStatus { errors: ..4, .. } = handle.status() {
        handle.changed(status).await;
    }

    let alarms = cluster.node(0)?.alarms();
    let failing = alarms.iter().find(|alarm| alarm.kind == AlarmKind::RoleFailing).unwrap();
    assert_eq!(failing.problem, r#"the work of the controller "tasks/*" has failed repeatedly"#);
    let warnings = log_events::warnings_with("no such machine");
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].contains("controller tasks/*") && !warnings[0].contains('\n'));
    handle.stop();
    Ok(running.await??)
}
