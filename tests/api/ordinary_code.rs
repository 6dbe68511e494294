//! Code as a new user writes it: each test must compile in this form, and checks the effects.

use std::time::Duration;

use quorate::{Compare, KeyRange, Op};

use super::via::{Via, test_both};

test_both! {
    async:
    a_loop_builds_a_transaction,
    a_list_mixes_puts_typed_puts_and_enqueues,
    a_transaction_takes_a_list_of_conditions,
    an_ack_takes_conditions_and_several_operations,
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
    let (sizes, jobs) = (store.scoped("sizes/").typed::<u32>(), store.queue("jobs"));
    let mut ops = vec![Op::put("color", "green"), Op::delete("draft")];
    ops.push(sizes.put("door", &90).into());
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
    assert!(!store.txn().when(["b", "a"].iter().map(|it| Compare::exists(*it))).await?.succeeded());
    Ok(())
}

async fn an_ack_takes_conditions_and_several_operations(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let (session, jobs) = (store.session(MINUTE).await?, store.queue("jobs"));
    jobs.enqueue("paint").await?;
    let job = jobs.claim(&session).await?;
    let results = || store.range(KeyRange::prefix("results/")).count_only();
    for (condition, holds) in [(Compare::exists("open"), false), (Compare::absent("open"), true)] {
        let ack = job.ack().when(condition).then(Op::put("results/1", "done"));
        let done = ack.then(store.typed::<u32>().put("results/count", &1)).await?;
        let written = if holds { 2 } else { 0 };
        assert_eq!((done.succeeded(), results().await?.count), (holds, written));
    }
    assert_eq!(jobs.counts().await?.len(), 0);
    Ok(())
}
