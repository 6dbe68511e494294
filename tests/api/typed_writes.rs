//! The call decides what a typed write stores, and never what the process has read before.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::{Access, Compare, ErrorKind, KeyRange, Op, Revision, Store, WriteOutcome};
use serde::{Deserialize, Serialize};

use super::cluster::assert_says;
use super::via::{Via, test_both};

test_both! {
    async:
    a_put_stores_exactly_its_value_after_any_read,
    a_put_takes_one_write_and_brings_back_no_revoked_token,
    a_put_overwrites_a_field_that_the_type_never_reads,
    an_unknown_field_fails_no_change,
    an_update_stores_the_default_of_a_missing_field,
    only_a_read_of_the_same_attempt_and_type_makes_a_put_an_edit,
    a_write_back_edits_the_record_of_any_read_and_keeps_its_lease,
    a_conflict_of_a_write_back_fails_its_whole_request,
    a_write_back_has_the_scope_and_the_access_of_its_handle,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Seat {
    user: String,
}

const ADA: &str = r#"{"user":"ada","admin":true,"token":"SECRET"}"#;
const BOB: &str = r#"{"user":"bob"}"#;
const RENAMED_ADA: &str = r#"{"user":"bob","admin":true,"token":"SECRET"}"#;

fn bob() -> Seat {
    Seat { user: "bob".to_owned() }
}

async fn text(store: &Store, key: &str) -> String {
    store.get(key).await.unwrap().kv.unwrap().value_str().unwrap().to_owned()
}

/// HLP-22
async fn a_put_stores_exactly_its_value_after_any_read(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let seats = store.typed::<Seat>();
    let keys = ["put", "ttl", "txn", "nested", "release", "ack", "transact"];
    for key in keys {
        store.put(key, ADA).await?;
        seats.get(key).await?;
        seats.cache(key).await?.get(key)?;
        store.transact(async |tx| seats.within(tx).get(key).await).await?;
    }
    seats.range(..).await?;

    let put = |key: &str| seats.put(key, bob());
    put("put").await?;
    put("ttl").ttl(Duration::from_secs(600)).await?;
    store.txn().then((put("txn"), Op::txn().then(put("nested")))).await?;
    store.lock("lock").acquire().await?.release().then(put("release")).await?;
    store.queue("jobs").enqueue("job").await?;
    store.queue("jobs").claim().await?.ack().then(put("ack")).await?;
    store.transact(async |tx| seats.within(tx).put("transact", bob())).await?;
    for key in keys {
        assert_eq!(text(&store, key).await, BOB, "{key}");
    }
    Ok(())
}

/// HLP-22, INV-1
async fn a_put_takes_one_write_and_brings_back_no_revoked_token(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let seats = stores[0].typed::<Seat>();
    for _ in 0..20 {
        stores[1].put("seat", ADA).await?;
        seats.get("seat").await?;
        tokio::try_join!(seats.put("seat", bob()), stores[1].put("seat", r#"{"user":"ada"}"#))?;
        assert!(!text(&stores[2], "seat").await.contains("SECRET"));
    }
    Ok(())
}

/// HLP-22
async fn a_put_overwrites_a_field_that_the_type_never_reads(via: Via) -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize)]
    struct Login {
        #[serde(skip_deserializing)]
        password: String,
        #[serde(skip_deserializing, skip_serializing_if = "String::is_empty")]
        hint: String,
    }

    let (_cluster, store) = via.open_single();
    store.put("login", r#"{"password":"secret","hint":"secret"}"#).await?;
    let login = store.typed::<Login>().get("login").await?.unwrap().value;
    store.typed::<Login>().put("login", login).await?;
    assert_eq!(text(&store, "login").await, r#"{"password":""}"#);
    Ok(())
}

/// HLP-24
async fn an_unknown_field_fails_no_change(via: Via) -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize)]
    enum Phase {
        Running { worker: u32 },
        Done,
    }

    let (_cluster, store) = via.open_single();
    store.put("phase", r#"{"Running":{"worker":1,"since":null}}"#).await?;
    store.typed::<Phase>().update("phase", |phase| *phase = Phase::Done).await?;
    assert_eq!(text(&store, "phase").await, r#""Done""#);

    store.put("seats", format!("[{ADA}]")).await?;
    store.typed::<Vec<Seat>>().update("seats", |seats| seats.push(bob())).await?;
    assert_eq!(text(&store, "seats").await, format!("[{ADA},{BOB}]"));
    Ok(())
}

/// HLP-24, HLP-30
async fn an_update_stores_the_default_of_a_missing_field(via: Via) -> anyhow::Result<()> {
    #[derive(Serialize, Deserialize)]
    struct Policy {
        #[serde(default = "ninety")]
        days: u32,
        owner: Option<String>,
    }

    fn ninety() -> u32 {
        90
    }

    let (_cluster, store) = via.open_single();
    store.put("policy", "{}").await?;
    for _ in 0..2 {
        store.typed::<Policy>().update("policy", |policy| policy.days = 90).await?;
        let stored = store.get("policy").await?.kv.unwrap();
        assert_eq!((stored.value_str()?, stored.version()), (r#"{"days":90}"#, 2));
    }
    Ok(())
}

/// HLP-24
async fn only_a_read_of_the_same_attempt_and_type_makes_a_put_an_edit(
    via: Via,
) -> anyhow::Result<()> {
    type Untyped = BTreeMap<String, serde_json::Value>;

    let (_cluster, store) = via.open_single();
    let edited = ["get", "listed", "scoped/key", "twice", "leased", "rolled-back"];
    let exact = ["unread", "raw", "other-type", "replaced", "deleted", "unread-lease"];
    for key in edited.iter().chain(&exact) {
        store.put(*key, ADA).await?;
    }
    let scoped = store.scoped("scoped/").typed::<Seat>();
    let write = store.transact(async |tx| {
        let seats = tx.typed::<Seat>();
        for key in ["get", "twice", "leased", "rolled-back", "replaced", "deleted"] {
            seats.get(key).await?;
        }
        seats.replace("rolled-back", bob())?;
        tx.rollback();
        seats.range("listed").await?;
        scoped.within(tx).get("key").await?;
        tx.get("raw").await?;
        tx.typed::<Untyped>().get("other-type").await?;

        seats.put("twice", Seat { user: "eve".to_owned() })?;
        seats.replace("replaced", bob())?;
        seats.delete("deleted")?;
        for key in edited.into_iter().chain(exact) {
            match key {
                "leased" | "unread-lease" => seats.put_keeping_lease(key, bob()).await?,
                _ => seats.put(key, bob())?,
            }
        }
        Ok::<_, quorate::Error>(())
    });
    write.await?;
    for key in edited {
        assert_eq!(text(&store, key).await, RENAMED_ADA, "{key}");
    }
    for key in exact {
        assert_eq!(text(&store, key).await, BOB, "{key}");
    }
    Ok(())
}

/// HLP-26
async fn a_write_back_edits_the_record_of_any_read_and_keeps_its_lease(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let store = store.scoped("seats/");
    let seats = store.typed::<Seat>();
    let lease = store.grant(Duration::from_secs(600)).await?.id;
    let keys = ["get", "range", "cache", "grant", "decode"];
    for key in keys {
        store.put(key, ADA).lease(lease).await?;
    }
    let (guard, granted) = store.lock("lock").acquire().then(seats.get("grant")).await?;
    let mut records = [
        seats.get("get").await?.unwrap(),
        seats.range("range").await?.kvs.remove(0)?,
        seats.cache(..).await?.get("cache")?.unwrap(),
        granted.unwrap(),
        seats.decode(store.get("decode").await?.kv.unwrap())?,
    ];
    for record in &mut records {
        record.value = bob();
    }

    let [plain, in_txn, nested, released, acked] = records.map(|record| seats.write_back(&record));
    assert_eq!(plain.prev_value().await?.prev_kv.unwrap().value_str()?, ADA);
    let done = store.txn().then((in_txn.prev_value(), Op::txn().then(nested))).await?;
    assert!(done.put(0)?.written);
    assert_eq!(done.put(0)?.prev_kv.as_ref().unwrap().key(), b"range");
    guard.release().then(released).await?;
    store.queue("jobs").enqueue("job").await?;
    store.queue("jobs").claim().await?.ack().then(acked).await?;
    for key in keys {
        let stored = store.get(key).await?.kv.unwrap();
        assert_eq!((stored.value_str()?, stored.lease()), (RENAMED_ADA, Some(lease)), "{key}");
    }
    Ok(())
}

/// HLP-26
async fn a_conflict_of_a_write_back_fails_its_whole_request(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let seats = store.typed::<Seat>();
    store.queue("jobs").enqueue("job").await?;
    let job = store.queue("jobs").claim().await?;
    for (change, left) in [(Op::put("seat", ADA), Some(ADA)), (Op::delete("seat"), None)] {
        store.put("seat", ADA).await?;
        let mut seat = seats.get("seat").await?.unwrap();
        seat.value = bob();
        store.txn().then(change).await?;

        let ops = || (Op::put("other", ""), seats.write_back(&seat));
        let guard = store.lock("lock").acquire().await?;
        for error in [
            seats.write_back(&seat).await.unwrap_err(),
            store.txn().then(ops()).await.unwrap_err(),
            store.txn().then(Op::txn().then(ops())).await.unwrap_err(),
            store.txn().when(Compare::exists("other")).or_else(ops()).await.unwrap_err(),
            guard.release().then(ops()).await.unwrap_err(),
            job.ack().then(ops()).await.unwrap_err(),
        ] {
            let expected = (ErrorKind::Conflict, WriteOutcome::NotApplied);
            assert_eq!((error.kind(), error.outcome()), expected, "{error}");
            assert_says(&error, r#""seat""#);
        }
        // A branch that is not taken has no conflict.
        assert!(!store.txn().when(Compare::exists("other")).then(ops()).await?.succeeded());
        assert_eq!(store.get("other").await?.kv, None);
        let stored = store.get("seat").await?.kv;
        assert_eq!(stored.as_ref().map(|kv| kv.value_str().unwrap()), left);
    }
    assert!(job.ack().await?.succeeded(), "the claim has continued");

    let future = store.txn().then((Op::put("other", ""), Op::get("k").at(Revision::new(u64::MAX))));
    assert!(matches!(future.await.unwrap_err().kind(), ErrorKind::FutureRevision(_)));
    Ok(())
}

/// HLP-26
async fn a_write_back_has_the_scope_and_the_access_of_its_handle(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let seats = store.scoped("seats/").typed::<Seat>();
    store.put("seats/1", ADA).await?;
    let mut seat = seats.get("1").await?.unwrap();
    seat.value = bob();

    let elsewhere = store.scoped("desks/").typed::<Seat>().write_back(&seat).await.unwrap_err();
    assert_says(&elsewhere, "outside the scope");
    let lease = store.grant(Duration::from_secs(600)).await?.id;
    for error in [
        elsewhere,
        seats.write_back(&seat).lease(lease).await.unwrap_err(),
        seats.write_back(&seat).ttl(Duration::from_secs(600)).await.unwrap_err(),
        seats.write_back(&seat).if_absent().await.unwrap_err(),
        seats.write_back(&seat).ignore_value().await.unwrap_err(),
        store.txn().then(seats.write_back(&seat).if_absent()).await.unwrap_err(),
    ] {
        assert!(error.is_invalid(), "{error}");
    }
    for access in [Access::none().read(KeyRange::all()), Access::none().write(KeyRange::all())] {
        let write = store.restricted(access).typed::<Seat>().write_back(&seat);
        assert_eq!(write.await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }

    store.typed::<Seat>().write_back(&seat).await?;
    assert_eq!(text(&store, "seats/1").await, RENAMED_ADA);
    assert_eq!(store.range(..).await?.count, 1);
    Ok(())
}
