//! The lines that a new user writes first. Most of what these tests check is that they compile.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use quorate::txn::{IntoOperand, IntoOps, Operand, Txn};
use quorate::typed::{Codec, CodecError, TypedStore};
use quorate::{Access, Compare, ErrorKind, Op, Store};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    async:
    operations_come_from_any_iterator,
    a_key_has_a_lease_or_none,
    a_condition_takes_plain_numbers,
    a_transaction_is_an_operation_with_the_limits_of_its_handle,
    a_codec_holds_a_key,
    a_store_tells_the_limits_that_it_enforces,
}

/// `TXN-20`
async fn operations_come_from_any_iterator(via: Via) -> anyhow::Result<()> {
    fn of_iterator(store: &Store, ops: impl IntoIterator<Item = Op>) -> Txn {
        store.txn().then(ops)
    }
    fn of_requests(store: &Store, ops: impl Iterator<Item = impl Into<Op>>) -> Txn {
        store.txn().then(ops)
    }
    fn of_any<Shape>(store: &Store, ops: impl IntoOps<Shape>) -> Txn {
        store.txn().then(ops)
    }

    let (_cluster, store) = via.open_single();
    let keys = ["a", "b"];
    let owned = Vec::from(keys.map(String::from));
    let set = BTreeSet::from(keys.map(str::as_bytes));
    let puts = || keys.iter().map(|key| store.put(key, "v"));
    let never = Compare::exists("never");
    for txn in [
        store.txn().then(keys.iter().map(Op::delete)),
        store.txn().then(owned.iter().map(Op::delete)),
        store.txn().then(set.iter().map(Op::get)),
        store.txn().then(keys.map(Op::delete)),
        store.txn().then(VecDeque::from(keys.map(Op::get))),
        store.txn().then(puts()),
        store.txn().then(puts().collect::<Vec<_>>()),
        store.txn().then(puts().take(1).map(|put| (put, Some(Op::get("a"))))),
        store.txn().then((Op::get("a"), puts().skip(1), None::<Op>, ())),
        store.txn().when(never).or_else(keys.iter().map(Op::get)),
        of_iterator(&store, keys.map(Op::get)),
        of_requests(&store, puts()),
        of_any(&store, (Op::get("a"), store.get("b"))),
        of_any(&store, puts()),
    ] {
        assert_eq!(txn.await?.responses.len(), 2);
    }

    let nested = Op::txn().then(puts()).or_else(puts());
    assert_eq!(store.txn().then(nested).await?.txn(0)?.responses.len(), 2);
    let guard = store.lock("l").acquire().await?;
    assert_eq!(guard.release().then(puts()).await?.responses.len(), 2);
    store.queue("q").enqueue("job").await?;
    let job = store.queue("q").claim().await?;
    assert_eq!(job.ack().then(keys.iter().map(Op::delete)).await?.delete(1)?.deleted, 1);
    Ok(())
}

/// `DM-6`
async fn a_key_has_a_lease_or_none(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let read = async |key| anyhow::Ok(store.get(key).await?.kv.unwrap());
    for lease in [Some(store.grant(TIMEOUT * 10).await?.id), None] {
        store.put("original", "").lease(lease).await?;
        let original = read("original").await?;
        assert_eq!(original.lease(), lease);
        store.txn().then(Op::put("copy", "").lease(original.lease())).await?;
        assert_eq!(read("copy").await?.lease(), lease);
    }
    Ok(())
}

/// `TXN-2`, `TXN-3`
async fn a_condition_takes_plain_numbers(via: Via) -> anyhow::Result<()> {
    fn is<T>(left: Operand<T>, right: impl IntoOperand<T>) -> Compare {
        left.equals(right)
    }

    let (_cluster, store) = via.open_single();
    let lease = store.grant(TIMEOUT * 10).await?.id;
    let is_missing = [
        Compare::create_revision("k").equals(0),
        Compare::mod_revision("k").less_than(1),
        Compare::version("k").equals(0),
        Compare::lease("k").equals(0),
        Compare::lease("k").equals(None),
        is(Compare::create_revision("k"), 0),
    ];
    let holds = async |condition| store.txn().when(condition).await.unwrap().succeeded();
    for condition in is_missing.clone() {
        assert!(holds(condition).await);
    }

    store.put("k", "v").lease(lease).await?;
    let kv = store.get("k").await?.kv.unwrap();
    for condition in is_missing {
        assert!(!holds(condition).await);
    }
    for condition in [
        Compare::create_revision("k").greater_than(0),
        Compare::mod_revision("k").equals(kv.mod_revision().get()),
        Compare::lease("k").not_equals(0),
        is(Compare::mod_revision("k"), kv.mod_revision()),
        is(Compare::lease("k"), kv.lease()),
        is(Compare::lease("k"), lease),
        is(Compare::value("k"), "v"),
    ] {
        assert!(holds(condition).await);
    }
    Ok(())
}

/// `TXN-19`, `TXN-24`
async fn a_transaction_is_an_operation_with_the_limits_of_its_handle(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let tenant = store.scoped("tenant/");
    store.put("k", "outside").await?;
    let create = || {
        let put = Op::txn().then(Op::put("k", "inside"));
        tenant.txn().when(Compare::absent("k")).then(put).or_else(Op::get("k"))
    };
    let first = store.txn().then((create(), Op::get("tenant/k"))).await?;
    assert!(first.txn(0)?.succeeded());
    assert_eq!(first.get(1)?.kv.as_ref().unwrap().value(), b"inside");
    let second = store.txn().then(create()).await?;
    let found = second.txn(0)?.get(0)?.kv.as_ref().unwrap();
    assert_eq!((found.key(), found.value()), (&b"k"[..], &b"inside"[..]));

    let refusal = async |inner: Txn| store.txn().then(inner).await.unwrap_err().kind();
    let none = store.restricted(Access::none());
    assert_eq!(refusal(none.txn().when(Compare::absent("k"))).await, ErrorKind::PermissionDenied);
    assert_eq!(refusal(none.txn().or_else(store.put("k", ""))).await, ErrorKind::PermissionDenied);
    let writer = store.restricted(Access::none().write(quorate::KeyRange::key("k")));
    let leased = Op::put("k", "").lease(store.grant(TIMEOUT * 10).await?.id);
    assert_eq!(refusal(writer.txn().then(leased)).await, ErrorKind::Invalid);

    let guard = store.lock("l").acquire().await?;
    let fenced = || guard.store().txn().then(Op::put("k", "fenced"));
    assert_eq!(refusal(fenced()).await, ErrorKind::Invalid);
    guard.store().txn().then(fenced()).await?;

    let mut polled = create();
    (&mut polled).await?;
    assert_eq!(refusal(polled).await, ErrorKind::Invalid);
    Ok(())
}

/// `MEM-27`
#[tokio::test]
async fn a_watcher_of_the_members_is_a_stream() -> anyhow::Result<()> {
    let (cluster, _) = Via::Node.open_single();
    let members = cluster.node(0)?.members();
    assert_eq!(members.watch().into_iter().next().unwrap()?.members.len(), 1);

    let mut sizes = members.watch().map_ok(|list| list.members.len());
    assert_eq!(sizes.try_next().await?, Some(1));
    members.invite_learner("new", "new:1").await?;
    while sizes.try_next().await?.unwrap() < 2 {}
    cluster.stop(0).await?;
    assert!(sizes.collect::<Vec<_>>().await.last().unwrap().is_err());
    Ok(())
}

/// Stands for a cipher. It is not `Clone`, as is usual for a secret.
struct Xor(u8);

impl Codec<u8> for Xor {
    fn encode(&self, value: &u8) -> Result<Vec<u8>, CodecError> {
        Ok(vec![value ^ self.0])
    }

    fn decode(&self, bytes: &[u8]) -> Result<u8, CodecError> {
        Ok(bytes.first().ok_or("empty")? ^ self.0)
    }
}

async fn a_codec_holds_a_key(via: Via) -> anyhow::Result<()> {
    async fn read<T, C: Codec<T>>(values: &TypedStore<T, C>) -> quorate::Result<T> {
        Ok(values.get("k").await?.unwrap().value)
    }

    let (_cluster, store) = via.open_single();
    let secrets = store.scoped("s/").typed_with(Xor(0xf0));
    secrets.put("k", 1).await?;
    assert_eq!(store.get("s/k").await?.kv.unwrap().value(), [0xf1]);
    assert_eq!(read(&secrets.clone()).await?, 1);
    assert_eq!(read(&secrets.store().typed_with(Xor(0xf1))).await?, 0);
    assert_eq!(secrets.range(..).await?.kvs.remove(0)?.value, 1);
    let cache = secrets.cache(..).await?;
    assert_eq!((cache.get("k")?.unwrap().value, cache.range(..)?.remove(0)?.value), (1, 1));
    let (sender, changes) = std::sync::mpsc::channel();
    let _subscription = cache.on_change(move |_, value| drop(sender.send(value)))?;
    let mut listing = secrets.watch(..).prev_values().list().await?;
    assert_eq!(listing.kvs.remove(0)?.value, 1);

    let shared = secrets.clone();
    let add = secrets.store().transact(async move |tx| {
        let values = tx.typed_with(shared.codec());
        let value = values.get("k").await?.unwrap();
        values.put("k", value + 1)
    });
    tokio::spawn(add).await??;
    let event = listing.watcher.next().await.unwrap()?.events().remove(0);
    assert_eq!((event.prev_value()?, event.value()?), (Some(1), Some(2)));
    cache.wait_for(event.kv().mod_revision()).await?;
    while changes.try_recv()??.unwrap().value != 2 {}

    let jobs = secrets.queue("q");
    jobs.enqueue(3).id("1").await?;
    assert_eq!(*jobs.untyped().value("1").await?.unwrap(), [0xf3]);
    assert_eq!(jobs.value("1").await?, Some(3));
    assert_eq!(*jobs.claim().await?.value(), 3);
    Ok(())
}

async fn a_store_tells_the_limits_that_it_enforces(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) =
        via.open_with(1, |_, config| config.max_txn_ops(9).max_request_bytes(5000));
    let store = stores[0].scoped("s/");
    let limits = store.limits();
    assert_eq!((limits.max_txn_ops, limits.max_request_bytes), (9, 5000));

    let puts = |count| store.txn().then((0..count).map(|key| Op::put(format!("{key}"), "")));
    puts(limits.max_txn_ops).await?;
    assert_eq!(puts(limits.max_txn_ops + 1).await.unwrap_err().kind(), ErrorKind::TooLarge);
    let large = store.put("k", vec![0; limits.max_request_bytes]);
    assert_eq!(large.await.unwrap_err().kind(), ErrorKind::TooLarge);
    let brief = Duration::from_millis(1);
    assert_eq!(store.grant(brief).await?.ttl, limits.min_ttl);
    assert_eq!(store.session(brief).await?.ttl(), limits.min_session_ttl);
    Ok(())
}
