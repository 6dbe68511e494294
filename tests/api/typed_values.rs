//! Typed values in queues, caches and transactions.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc;
use std::time::Duration;

use quorate::{Compare, ErrorKind, Order};
use serde::{Deserialize, Serialize};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    async:
    a_typed_queue_delivers_values,
    a_job_that_cannot_be_decoded_is_not_lost,
    a_typed_cache_decodes_reads_and_changes,
    an_undecodable_value_hides_no_other_key_of_a_range,
    a_transaction_reads_and_keeps_the_lease_of_a_key,
    a_compare_and_set_of_a_hash_map_fails_only_after_another_write,
    typed_requests_have_options_and_are_operations_of_transactions,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Resize {
    width: u32,
}

async fn a_typed_queue_delivers_values(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(Duration::from_secs(60)).await?;
    let jobs = store.typed::<Resize>().queue("jobs");
    let done = store.typed::<u32>();
    let id = jobs.enqueue(Resize { width: 2 }).priority(5).await?.id;
    let Some(Resize { width: 2 }) = jobs.value(id).await? else { panic!("another value") };
    store.txn().then(jobs.enqueue(Resize { width: 1 }).priority(1)).await?;
    assert_eq!(jobs.counts().await?.len(), 2);
    let first = tokio::spawn(jobs.claim().session(&session)).await??;
    assert_eq!(first.value().width, 1);
    let job = jobs.claim().session(&session).await?;
    let record = done.put("done", job.value().width);
    job.ack().then(record).await?;
    assert_eq!(done.get("done").await?.unwrap().value, 2);
    assert!(jobs.try_claim().session(&session).await?.is_none());
    Ok(())
}

/// JOB-10
async fn a_job_that_cannot_be_decoded_is_not_lost(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(Duration::from_secs(60)).await?;
    let jobs = store.typed::<Resize>().queue("jobs");
    jobs.untyped().enqueue("crop").await?;
    assert!(jobs.try_claim().session(&session).await?.is_none());
    let job = jobs.untyped().claim().session(&session).timeout(TIMEOUT).await?;
    assert_eq!((job.value_str()?, job.attempt()), ("crop", 2));
    assert_eq!(jobs.value(job.id()).await.unwrap_err().kind(), ErrorKind::Undecodable);
    Ok(())
}

async fn a_typed_cache_decodes_reads_and_changes(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let ports = store.scoped("ports/").typed::<u16>();
    ports.put("web", 80).await?;
    let cache = ports.cache(..).serializable().await?;
    let (sender, changes) = mpsc::channel();
    let _subscription = cache.on_change(move |_, port| {
        sender.send(port.ok().map(|port| port.map(|port| port.value))).unwrap();
    })?;
    let written = ports.store().put("ssh", "twenty-two").await?.header.revision;
    via.wait_for_cache(&cache, written).await;
    assert_eq!(cache.get("web")?.unwrap().value, 80);
    assert_eq!(cache.get("ssh").unwrap_err().kind(), ErrorKind::Undecodable);
    cache.wait_for(ports.delete("ssh").await?.header.revision).timeout(TIMEOUT).await?;
    assert_eq!((cache.range(..)?.len(), cache.len()?), (1, 1));
    assert_eq!(changes.try_iter().collect::<Vec<_>>(), [Some(Some(80)), None, Some(None)]);
    Ok(())
}

async fn typed_requests_have_options_and_are_operations_of_transactions(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let sizes = store.scoped("sizes/").typed::<Resize>();
    let small = Resize { width: 1 };
    let large = Resize { width: 9 };
    let first = sizes.put("a", &small).await?.header.revision;
    let done = store
        .txn()
        .when(Compare::value("sizes/a").equals(sizes.encode(&small)?))
        .then((sizes.put("a", &large), sizes.put("b", &small), sizes.get("a")))
        .await?;
    let got = sizes.decode(done.get(2)?.kv.clone().unwrap())?;
    assert_eq!((got.kv.key_str()?, &got.value), ("a", &large));

    assert_eq!(sizes.get("a").at(first).serializable().await?.unwrap().value, small);
    let last = sizes.range(..).order(Order::Descending).limit(1).timeout(TIMEOUT).await?;
    assert_eq!((last.kvs[0].clone()?.kv.key_str()?, last.more), ("b", true));

    let sum = store.transact(async |tx| -> quorate::Result<_> {
        let all = tx.typed::<Resize>().range("sizes/".."sizes0").await?;
        tx.typed::<u32>().put(
            "sum",
            all.into_iter().flat_map(|(_, size)| size).map(|size| size.width).sum::<u32>(),
        )?;
        tx.typed::<u32>().get("sum").await
    });
    assert_eq!(sum.await?.value, Some(10));

    // JSON has no keys that are lists.
    let maps = store.typed::<BTreeMap<Vec<u8>, u8>>();
    let map = BTreeMap::from([(vec![1], 1)]);
    assert!(store.txn().then(maps.put("map", &map)).await.unwrap_err().is_invalid());
    assert!(maps.queue("maps").enqueue(&map).await.unwrap_err().is_invalid());
    assert_eq!(store.range("map".."mb").await?.count, 0);
    Ok(())
}

async fn an_undecodable_value_hides_no_other_key_of_a_range(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let numbers = store.typed::<u8>();
    store.txn().then((numbers.put("a", 1), store.put("b", "two"), numbers.put("c", 3))).await?;
    for items in [numbers.range(..).await?.kvs, numbers.cache(..).await?.range(..)?] {
        assert_eq!(Vec::from_iter(items.iter().flatten().map(|item| item.value)), [1, 3]);
        assert_eq!(items[1].as_ref().unwrap_err().kv.key(), b"b");
    }
    let read = store.transact(async |tx| tx.typed::<u8>().range(..).await).await?.value;
    assert_eq!(
        Vec::from_iter(read.into_iter().map(|(_, value)| value.ok())),
        [Some(1), None, Some(3)]
    );
    Ok(())
}

async fn a_transaction_reads_and_keeps_the_lease_of_a_key(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TIMEOUT).await?;
    let lease = session.lease();
    store.put("leased", "0").lease(lease).await?;
    store.put("plain", "0").await?;
    let update = store.transact(async move |tx| {
        tx.put_leased("new", "0", lease)?;
        let mut leases = Vec::new();
        for key in ["leased", "new", "plain"] {
            tx.typed::<u8>().put_keeping_lease(key, 1).await?;
            leases.push(tx.lease(key).await?);
        }
        Ok::<_, quorate::Error>(leases)
    });
    assert_eq!(update.await?.value, [Some(lease), Some(lease), None]);
    assert_eq!(store.get("leased").await?.kv.unwrap().value(), b"1");
    session.close().await?;
    let late = store.transact(async |tx| tx.put_keeping_lease("leased", "2").await);
    assert_eq!(late.await.unwrap_err().kind(), ErrorKind::KeyNotFound);
    assert_eq!(store.range(..).await?.count, 1);
    Ok(())
}

/// The documentation of `encode` advises this condition. The bytes of equal maps can differ.
async fn a_compare_and_set_of_a_hash_map_fails_only_after_another_write(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let maps = store.typed::<HashMap<u8, u8>>();
    maps.put("k", (0..50).map(|key| (key, 0)).collect::<HashMap<u8, u8>>()).await?;
    let old = maps.get("k").await?.unwrap();
    for succeeds in [true, false] {
        let unchanged = Compare::mod_revision("k").equals(old.kv.mod_revision());
        let txn = store.txn().when(unchanged).then(maps.put("k", HashMap::<u8, u8>::new()));
        assert_eq!(txn.await?.succeeded(), succeeds);
    }
    Ok(())
}
