//! Two versions of a service share JSON values, and the older one lacks some fields (HLP-22).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use quorate::txn::Isolation;
use quorate::{Access, Compare, KeyRange, Op, Store, WriteOutcome};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::cluster::{ClusterChecks, TIMEOUT, open};
use super::via::{Via, test_both};

test_both! {
    async:
    a_transaction_keeps_unknown_fields,
    every_kind_of_put_keeps_unknown_fields,
    every_kind_of_typed_read_counts,
    a_put_brings_back_no_field_that_is_gone,
    an_ambiguous_write_changes_nothing,
    replace_drops_unknown_fields,
    a_key_that_a_transaction_only_writes_is_not_read,
    a_transaction_keeps_an_unknown_variant,
    only_a_read_that_finds_something_unknown_counts,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Account {
    balance: u64,
}

const FROZEN: &str = r#"{"balance":10,"frozen":true}"#;
const FROZEN_11: &str = r#"{"balance":11,"frozen":true}"#;
const ELEVEN: Account = Account { balance: 11 };

async fn text(store: &Store, key: &str) -> String {
    store.get(key).await.unwrap().kv.unwrap().value_str().unwrap().to_owned()
}

/// Stores an account of the newer version, and reads it as the older one.
async fn store_and_read(store: &Store, key: &str) -> anyhow::Result<()> {
    store.put(key, FROZEN).await?;
    assert_eq!(store.typed::<Account>().get(key).await?.unwrap().value.balance, 10);
    Ok(())
}

async fn a_transaction_keeps_unknown_fields(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.put("a", FROZEN).await?;
    let is_first = AtomicBool::new(true);
    let add = store.transact(async |tx| {
        let balance = tx.typed::<Account>().get("a").await?.unwrap().balance;
        if is_first.swap(false, Ordering::Relaxed) {
            store.put("a", r#"{"balance":20,"owner":"ada"}"#).await?;
        }
        tx.typed::<Account>().put("a", Account { balance: balance + 1 })?;
        tx.typed::<Account>().put_keeping_lease("a", Account { balance: balance + 2 }).await
    });
    assert_eq!(add.await?.attempts, 2);
    assert_eq!(text(&store, "a").await, r#"{"balance":22,"owner":"ada"}"#);

    let scoped = store.scoped("s/");
    scoped.put("range", FROZEN).await?;
    let all = scoped.transact(async |tx| {
        for (key, _) in tx.typed::<Account>().range(..).await? {
            tx.typed::<Account>().put(key, ELEVEN)?;
        }
        Ok::<_, quorate::Error>(())
    });
    all.await?;
    assert_eq!(text(&store, "s/range").await, FROZEN_11);

    // The typed reads are outside of the function.
    for key in ["put", "reread", "listed", "deleted", "raw"] {
        store_and_read(&store, key).await?;
    }
    let write = store.transact(async |tx| {
        tx.typed::<Account>().put("reread", ELEVEN)?;
        assert_eq!(tx.get("reread").await?.unwrap(), FROZEN_11);
        tx.typed::<Account>().put("listed", ELEVEN)?;
        assert_eq!(tx.range("listed").await?[0].1, FROZEN_11);
        tx.typed::<Account>().put("put", ELEVEN)?;
        tx.delete("deleted")?;
        tx.typed::<Account>().put("deleted", ELEVEN)?;
        tx.typed::<Account>().put("raw", ELEVEN)?;
        tx.put("raw", r#"{"balance":0}"#)
    });
    write.await?;
    assert_eq!(text(&store, "put").await, FROZEN_11);
    assert_eq!(text(&store, "deleted").await, r#"{"balance":11}"#);
    assert_eq!(text(&store, "raw").await, r#"{"balance":0}"#);
    Ok(())
}

/// REC-30
async fn a_key_that_a_transaction_only_writes_is_not_read(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store_and_read(&store, "a").await?;
    let writer = store.restricted(Access::none().write(KeyRange::all()).read(KeyRange::key("b")));
    let write = writer.transact(async |tx| {
        tx.typed::<Account>().put("a", ELEVEN)?;
        tx.get("b").await
    });
    write.isolation(Isolation::Serializable).await?;
    assert_eq!(text(&store, "a").await, FROZEN_11);

    // The unknown fields stay hidden from a handle that may not read them.
    let peek = writer.transact(async |tx| {
        tx.typed::<Account>().put("a", ELEVEN)?;
        tx.get("a").await
    });
    let error = peek.isolation(Isolation::Serializable).await.unwrap_err();
    assert_eq!(error.kind(), quorate::ErrorKind::PermissionDenied);

    let is_first = AtomicBool::new(true);
    let write = store.transact(async |tx| {
        if is_first.swap(false, Ordering::Relaxed) {
            store.put("a", r#"{"balance":20,"owner":"ada"}"#).await?;
        }
        tx.typed::<Account>().put("a", ELEVEN)
    });
    assert_eq!(write.isolation(Isolation::Serializable).await?.attempts, 1);
    assert_eq!(text(&store, "a").await, r#"{"balance":11,"owner":"ada"}"#);
    Ok(())
}

#[test]
fn a_put_on_a_member_that_lags_brings_back_no_old_field() -> anyhow::Result<()> {
    let cluster = open(3);
    let [leader, follower, _] = cluster.roles();
    let store = cluster.store_at(follower);
    store.put("a", FROZEN).wait()?;
    store.typed::<Account>().get("a").wait()?;

    cluster.network().isolate(cluster.id(follower));
    let thawed = cluster.store_at(leader).put("a", r#"{"balance":10,"frozen":false}"#).wait()?;
    let unchanged = Compare::mod_revision("a").equals(thawed.header.revision);
    let put = store.typed::<Account>().put("a", ELEVEN);
    let mut txn = store.txn().when(unchanged).then(put).timeout(TIMEOUT);
    assert!((&mut txn).now_or_never().is_none());
    cluster.network().heal_all();
    assert!(txn.wait()?.succeeded());
    let stored = store.get("a").wait()?.kv.unwrap();
    assert_eq!(stored.value_str()?, r#"{"balance":11,"frozen":false}"#);
    Ok(())
}

async fn every_kind_of_put_keeps_unknown_fields(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let keys = "put blocking ttl txn nested release fenced ack s/scoped write-only".split(' ');
    for key in keys.clone() {
        store_and_read(&store, key).await?;
    }
    let put = |key: &str| store.typed::<Account>().put(key, ELEVEN);

    put("put").await?;
    let blocking = put("blocking").timeout(TIMEOUT);
    tokio::task::spawn_blocking(|| blocking.wait()).await??;
    put("ttl").ttl(Duration::from_secs(600)).await?;
    let txn = store.txn().then((put("txn"), Op::txn().then(put("nested"))));
    tokio::task::spawn_blocking(|| txn.wait()).await??;
    let guard = store.lock("lock").acquire().await?;
    guard.store().typed::<Account>().put("fenced", ELEVEN).await?;
    guard.release().then(put("release")).await?;
    store.queue("jobs").enqueue("job").await?;
    store.queue("jobs").claim().await?.ack().then(put("ack")).await?;
    store.scoped("s/").typed::<Account>().put("scoped", ELEVEN).await?;
    let writer = store.restricted(Access::none().write(KeyRange::all()));
    writer.typed::<Account>().put("write-only", ELEVEN).await?;

    for key in keys {
        assert_eq!(text(&store, key).await, FROZEN_11, "{key}");
    }
    Ok(())
}

async fn every_kind_of_typed_read_counts(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let scoped = store.scoped("s/");
    let accounts = scoped.typed::<Account>();
    let mut watcher = accounts.watch("event").start()?;
    let keys = ["range", "cache", "list", "event", "decode", "transact"];
    for key in keys.iter().chain(&["unread"]) {
        scoped.put(*key, FROZEN).await?;
    }

    accounts.range("range").await?;
    accounts.cache("cache").await?.get("cache")?;
    accounts.watch("list").list().await?;
    watcher.next().await.unwrap()?.events()[0].value()?;
    accounts.decode(scoped.get("decode").await?.kv.unwrap())?;
    scoped.transact(async |tx| tx.typed::<Account>().get("transact").await).await?;
    for key in keys {
        accounts.put(key, ELEVEN).await?;
        assert_eq!(text(&scoped, key).await, FROZEN_11, "{key}");
    }

    scoped.get("unread").await?;
    accounts.put("unread", ELEVEN).await?;
    assert_eq!(text(&scoped, "unread").await, r#"{"balance":11}"#);
    Ok(())
}

async fn a_put_brings_back_no_field_that_is_gone(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    for (now, expected) in [
        (None, r#"{"balance":11}"#),
        (Some(r#"{"balance":1}"#), r#"{"balance":11}"#),
        (Some("no JSON"), r#"{"balance":11}"#),
        (Some(r#"{"balance":1,"frozen":false}"#), r#"{"balance":11,"frozen":false}"#),
    ] {
        store_and_read(&store, "a").await?;
        store.txn().then(now.map_or(Op::delete("a"), |now| Op::put("a", now))).await?;
        store.typed::<Account>().put("a", ELEVEN).await?;
        assert_eq!(text(&store, "a").await, expected);
    }
    Ok(())
}

async fn replace_drops_unknown_fields(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store_and_read(&store, "put").await?;
    store_and_read(&store, "transact").await?;
    store.typed::<Account>().replace("put", ELEVEN).await?;
    store.transact(async |tx| tx.typed::<Account>().replace("transact", ELEVEN)).await?;
    for key in ["put", "transact"] {
        assert_eq!(text(&store, key).await, r#"{"balance":11}"#);
    }
    Ok(())
}

async fn an_ambiguous_write_changes_nothing(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let stored = format!("[{FROZEN}]");
    store.put("list", &stored).await?;
    let lists = store.typed::<Vec<Account>>();
    lists.get("list").await?;
    let put = || lists.put("list", vec![ELEVEN]);

    let in_function = store.transact(async |tx| {
        tx.put("other", "")?;
        tx.typed::<Vec<Account>>().put("list", vec![ELEVEN])
    });
    let guard = store.lock("lock").acquire().await?;
    for error in [
        put().await.unwrap_err(),
        store.txn().then((Op::put("other", ""), put())).await.unwrap_err(),
        store.txn().then(put()).await.unwrap_err(),
        guard.release().then((Op::put("other", ""), put())).await.unwrap_err(),
        in_function.await.unwrap_err(),
    ] {
        assert!(error.is_invalid() && error.outcome() == WriteOutcome::NotApplied, "{error}");
        let text = error.to_string();
        assert!(text.contains("\"[0].frozen\"") && text.contains("\"list\""), "{text}");
    }
    drop(store.lock("lock").acquire().timeout(TIMEOUT).await?);

    // A compare-and-set that has lost reports only that, so that its loop reads again.
    let lost = store.txn().when(Compare::absent("list")).then(put()).or_else(Op::get("list"));
    assert!(!lost.await?.succeeded());
    assert!(!put().if_absent().await?.written);
    assert_eq!(text(&store, "list").await, stored);
    assert_eq!(store.get("other").await?.kv, None);
    Ok(())
}

/// Reads `stored` as a `T`, changes it and writes it back. Returns the stored text or the error.
fn write_back<T>(store: &Store, stored: &str, change: impl FnOnce(&mut T)) -> Result<String, String>
where
    T: Serialize + DeserializeOwned,
{
    store.put("k", stored).wait().unwrap();
    let mut value = store.typed::<T>().get("k").wait().unwrap().unwrap().value;
    change(&mut value);
    store.typed::<T>().put("k", value).wait().map_err(|error| error.to_string())?;
    Ok(store.get("k").wait().unwrap().kv.unwrap().value_str().unwrap().to_owned())
}

/// Checks cases of the form `type: stored, change => Ok(written)` or `=> Err(field)`.
macro_rules! check_cases {
    ($($type:ty: $stored:expr, $change:expr => $expected:expr;)+) => {
        let (_cluster, store) = Via::Node.open_single();
        $(
            // A scope for each case, so that no case profits from the read of another.
            let scoped = store.scoped(format!("{}{}/", $stored, stringify!($change)));
            let expected: Result<&str, &str> = $expected;
            match (write_back::<$type>(&scoped, $stored, $change), expected) {
                (Err(error), Err(field)) => assert!(error.contains(field), "{error}"),
                (result, _) => assert_eq!(result.as_deref().map_err(String::as_str), expected),
            }
        )+
    };
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Customer {
    #[serde(alias = "name", skip_serializing_if = "String::is_empty")]
    title: String,
    #[serde(alias = "main", skip_serializing_if = "Option::is_none")]
    account: Option<Account>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    others: BTreeMap<String, Account>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    history: Vec<Account>,
    #[serde(skip_serializing_if = "Limits::is_empty")]
    limits: Limits,
    #[serde(skip_serializing, rename = "legacy")]
    _legacy: IgnoredAny,
}

#[derive(Default, Serialize, Deserialize)]
struct Limits {
    daily: Option<u32>,
}

impl Limits {
    fn is_empty(&self) -> bool {
        self.daily.is_none()
    }
}

#[test]
fn structs_keep_what_they_do_not_know_and_lose_what_they_remove() {
    check_cases! {
        Account:
            r#" { "z" : 1e400, "balance": 1, "a\n": [340282366920938463463374607431768211456] }"#,
            |a| a.balance = 2 =>
            Ok(r#"{"balance":2,"z":1e400,"a\n":[340282366920938463463374607431768211456]}"#);
        Customer: r#"{"x":null}"#, |_| () => Ok(r#"{"x":null}"#);
        Customer: r#"{"account":{"balance":1,"x":1},"y":2}"#, |c| c.account = Some(ELEVEN) =>
            Ok(r#"{"account":{"balance":11,"x":1},"y":2}"#);
        Customer: r#"{"account":{"balance":1,"x":1},"y":2}"#, |c| c.account = None =>
            Ok(r#"{"y":2}"#);
        Option<Account>: FROZEN, |a| *a = None => Ok("null");
        Customer: r#"{"account":null,"title":"","y":2}"#, |_| () => Ok(r#"{"y":2}"#);
        Customer: r#"{"others":{"a":{"balance":1,"x":1},"b":{"balance":2,"x":2}}}"#,
            |c| {
                c.others.remove("a");
                c.others.insert("c".into(), ELEVEN);
            } => Ok(r#"{"others":{"b":{"balance":2,"x":2},"c":{"balance":11}}}"#);
        Customer: r#"{"name":"a","y":2}"#, |c| c.title = "b".into() => Ok(r#"{"title":"b","y":2}"#);
        Customer: r#"{"name":"a","y":2}"#, |c| c.title.clear() => Ok(r#"{"y":2}"#);
        Customer: r#"{"main":{"balance":1,"x":1}}"#, |_| () =>
            Ok(r#"{"account":{"balance":1,"x":1}}"#);
        Customer: r#"{"legacy":{"a":1},"y":2}"#, |_| () => Ok(r#"{"y":2}"#);
        Customer: r#"{"limits":{"weekly":7}}"#, |_| () => Ok(r#"{"limits":{"weekly":7}}"#);
        Customer: r#"{"limits":{"weekly":7}}"#, |c| c.limits.daily = Some(1) =>
            Ok(r#"{"limits":{"daily":1,"weekly":7}}"#);
    }
}

#[test]
fn only_a_changed_array_with_unknown_fields_is_refused() {
    const SETS: &str = r#"[[[1,2,3,4,5,6,7,8],{"balance":1,"x":1}]]"#;
    const HISTORY: &str = r#"{"history":[{"balance":1},{"balance":2,"x":1}]}"#;
    check_cases! {
        Customer: HISTORY, |c| c.title = "a".into() =>
            Ok(r#"{"title":"a","history":[{"balance":1},{"balance":2,"x":1}]}"#);
        Customer: HISTORY, |c| c.history.reverse() => Err("\"history[1].x\"");
        Customer: HISTORY, |c| c.history[1].balance = 3 => Err("\"history[1].x\"");
        Customer: HISTORY, |c| c.history.clear() => Ok("{}");
        Vec<(HashSet<u8>, Account)>: SETS, |_| () => Ok(SETS);
        Vec<(HashSet<u8>, Account)>: SETS, |list| list[0].0.clear() => Err("\"[0][1].x\"");
        Vec<(Vec<u8>, Account)>: SETS, |list| list[0].0.reverse() => Err("\"[0][1].x\"");
        Vec<Account>: r#"[{"balance":2,"x":1}]"#, Vec::clear => Ok("[]");
        Customer: r#"{"history":[{"balance":1}],"y":2}"#, |c| c.history.push(ELEVEN) =>
            Ok(r#"{"history":[{"balance":1},{"balance":11}],"y":2}"#);
        Vec<Customer>: r#"[{"name":"a","account":null}]"#, |list| list[0].title = "b".into() =>
            Ok(r#"[{"title":"b"}]"#);
    }
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    id: u32,
    #[serde(flatten)]
    rest: T,
}

macro_rules! define_states {
    ($($(#[$attribute:meta])* $name:ident)+) => {$(
        #[derive(Serialize, Deserialize)]
        $(#[$attribute])*
        enum $name {
            Open { since: u32 },
            Closed { since: u32 },
        }
    )+};
}

define_states! {
    External
    #[serde(tag = "type")] Internal
    #[serde(tag = "t", content = "c")] Adjacent
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Card { number: u32 },
    Cash { coins: u32 },
}

#[derive(Serialize, Deserialize)]
enum Status {
    Open,
    Closed,
}

/// Its JSON looks like an enum with a tag.
#[derive(Serialize, Deserialize)]
struct Plain {
    t: Status,
    c: Account,
}

#[test]
fn flattened_structs_and_enums_keep_unknown_fields_within_a_variant() {
    const EXTERNAL: &str = r#"{"Open":{"since":1,"x":1}}"#;
    const INTERNAL: &str = r#"{"type":"Open","since":1,"x":1}"#;
    const ADJACENT: &str = r#"{"t":"Open","c":{"since":1,"x":1}}"#;
    const FLAT: &str = r#"{"id":1,"type":"Open","since":1,"x":1}"#;
    check_cases! {
        Flat<Account>: r#"{"id":1,"balance":1,"x":1}"#, |f| f.rest = ELEVEN =>
            Ok(r#"{"id":1,"balance":11,"x":1}"#);
        Flat<Customer>: r#"{"id":1,"name":"a","main":{"balance":1,"y":2},"x":1}"#, |_| () =>
            Ok(r#"{"id":1,"title":"a","account":{"balance":1,"y":2},"x":1}"#);
        Flat<BTreeMap<String, u32>>: r#"{"a":1,"id":1}"#, |f| f.rest.clear() => Ok(r#"{"id":1}"#);

        External: EXTERNAL, |e| *e = External::Open { since: 2 } =>
            Ok(r#"{"Open":{"since":2,"x":1}}"#);
        External: EXTERNAL, |e| *e = External::Closed { since: 1 } => Err("\"Open.x\"");
        Internal: INTERNAL, |e| *e = Internal::Open { since: 2 } =>
            Ok(r#"{"type":"Open","since":2,"x":1}"#);
        Internal: INTERNAL, |e| *e = Internal::Closed { since: 1 } => Err("\"x\"");
        Adjacent: ADJACENT, |e| *e = Adjacent::Open { since: 2 } =>
            Ok(r#"{"t":"Open","c":{"since":2,"x":1}}"#);
        Adjacent: ADJACENT, |e| *e = Adjacent::Closed { since: 1 } => Err("\"c.x\"");
        Untagged: r#"{"number":1,"x":1}"#, |e| *e = Untagged::Card { number: 2 } =>
            Ok(r#"{"number":2,"x":1}"#);
        Untagged: r#"{"number":1,"x":1}"#, |e| *e = Untagged::Cash { coins: 1 } => Err("\"x\"");
        Flat<Internal>: FLAT, |f| f.id = 2 => Ok(r#"{"id":2,"type":"Open","since":1,"x":1}"#);
        Flat<Internal>: FLAT, |f| f.rest = Internal::Closed { since: 1 } => Err("\"x\"");

        BTreeMap<u8, Internal>:
            r#"{"1":{"type":"Open","since":1},"2":{"type":"Open","since":1,"x":1}}"#,
            |map| map.extend([(1, Internal::Closed { since: 1 })]) =>
            Ok(r#"{"1":{"type":"Closed","since":1},"2":{"type":"Open","since":1,"x":1}}"#);
        Plain: r#"{"t":"Open","c":{"balance":1,"x":1},"y":2}"#, |p| p.t = Status::Closed =>
            Ok(r#"{"t":"Closed","c":{"balance":1,"x":1},"y":2}"#);
    }
}

#[test]
fn a_type_that_encodes_differently_each_time_keeps_unknown_fields() {
    #[derive(Serialize, Deserialize)]
    struct Unstable {
        tags: HashSet<u32>,
        #[serde(default = "next_id")]
        id: u64,
    }

    fn next_id() -> u64 {
        static NEXT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }

    let (_cluster, store) = Via::Node.open_single();
    let written = write_back::<Unstable>(&store, r#"{"tags":[1,2,3,4,5,6,7,8],"x":1}"#, |_| ());
    assert!(written.as_ref().unwrap().ends_with(r#","x":1}"#), "{written:?}");
}

#[test]
fn a_large_map_with_renamed_and_unknown_fields_is_merged() {
    let map = |field: &str| {
        let entries = (1000..3000).map(|key| format!(r#""{key}":{{"{field}":"a","x":{key}}}"#));
        format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = write_back::<BTreeMap<u32, Customer>>(&store, &map("name"), |_| ());
    assert!(written.unwrap() == map("title"));
}

#[derive(Serialize, Deserialize)]
struct Pair<A, B> {
    a: A,
    b: B,
}

#[test]
fn a_name_that_is_known_in_one_place_is_kept_in_another() {
    type Map = BTreeMap<u32, Pair<Customer, Account>>;

    let map = |field: &str| {
        let entry =
            |key| format!(r#""{key}":{{"a":{{"{field}":"a"}},"b":{{"balance":1,"name":2}}}}"#);
        format!("{{{}}}", Vec::from_iter((1000..2000).map(entry)).join(","))
    };
    let maps = |field| format!(r#"{{"a":{0},"b":{0}}}"#, map(field));
    let (_cluster, store) = Via::Node.open_single();
    let written = write_back::<Pair<Map, Map>>(&store, &maps("name"), |_| ());
    assert!(written.unwrap() == maps("title"));
}

#[derive(Serialize, Deserialize)]
struct Renamed {
    #[serde(alias = "name")]
    label: String,
    #[serde(alias = "legacy")]
    primary: Account,
}

#[test]
fn each_of_several_renamed_fields_keeps_its_unknown_fields() {
    check_cases! {
        Renamed: r#"{"name":"a", "legacy" : {"balance":1,"x":1}}"#, |_| () =>
            Ok(r#"{"label":"a","primary":{"balance":1,"x":1}}"#);
    }
}

#[test]
fn a_name_that_is_discarded_in_one_place_is_renamed_in_another() {
    check_cases! {
        Pair<Customer, Renamed>:
            r#"{"a":{"legacy":{"x":1}},"b":{"label":"a","legacy":{"balance":1,"x":1}}}"#, |_| () =>
            Ok(r#"{"a":{},"b":{"label":"a","primary":{"balance":1,"x":1}}}"#);
    }
}

#[test]
fn a_type_that_hides_its_errors_keeps_the_fields_in_a_renamed_one() {
    check_cases! {
        Flat<Option<Renamed>>: r#"{"id":1,"label":"a","legacy":{"balance":1,"x":1}}"#, |_| () =>
            Ok(r#"{"id":1,"label":"a","primary":{"balance":1,"x":1}}"#);
    }
}

#[test]
fn a_struct_that_is_omitted_while_it_is_empty_keeps_its_unknown_fields() {
    const LIMITS: &str = r#"{"limits":{"daily":1,"weekly":7}}"#;
    check_cases! {
        Customer: LIMITS, |c| c.limits.daily = None => Ok(r#"{"limits":{"weekly":7}}"#);
        Customer: r#"{"others":{"a":{"balance":1,"x":1}}}"#, |c| c.others.clear() => Ok("{}");
        BTreeMap<String, Limits>: LIMITS, BTreeMap::clear => Ok("{}");
        Flat<Option<Renamed>>: r#"{"id":1,"label":"a","primary":{"balance":1,"x":1}}"#,
            |f| f.rest = None => Ok(r#"{"id":1}"#);
    }
}

#[test]
fn a_flattened_adjacent_tag_selects_a_variant() {
    /// It decodes `t` before `c`, like an enum with an adjacent tag.
    #[derive(Serialize, Deserialize)]
    struct Lookalike {
        t: Status,
        #[serde(flatten)]
        rest: BTreeMap<String, Account>,
    }

    const ADJACENT: &str = r#"{"id":1,"t":"Open","c":{"since":1,"x":1}}"#;
    const CLOSED: &str = r#"{"t":"Closed","c":{"balance":1,"x":1}}"#;
    check_cases! {
        Flat<Adjacent>: ADJACENT, |f| f.rest = Adjacent::Closed { since: 1 } => Err("\"c.x\"");
        Flat<Adjacent>: ADJACENT, |f| f.rest = Adjacent::Open { since: 2 } =>
            Ok(r#"{"id":1,"t":"Open","c":{"since":2,"x":1}}"#);
        Lookalike: CLOSED, |l| l.t = Status::Open => Ok(r#"{"t":"Open","c":{"balance":1,"x":1}}"#);
    }
}

#[test]
fn a_struct_does_not_hide_the_changed_variant_of_an_enum_with_the_same_names() {
    check_cases! {
        Pair<Plain, Adjacent>:
            r#"{"a":{"t":"Open","c":{"balance":1,"x":1}},"b":{"t":"Open","c":{"since":1,"x":1}}}"#,
            |pair| {
                pair.a.t = Status::Closed;
                pair.b = Adjacent::Closed { since: 1 };
            } => Err("\"b.c.x\"");
    }
}

#[test]
fn every_entry_of_a_large_map_can_change() {
    let map = |status: &str| {
        let entry = |key| format!(r#""{key}":{{"t":"{status}","c":{{"balance":1,"x":1}}}}"#);
        format!("{{{}}}", Vec::from_iter((1000..4000).map(entry)).join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = write_back::<BTreeMap<u32, Plain>>(&store, &map("Open"), |map| {
        map.values_mut().for_each(|plain| plain.t = Status::Closed);
    });
    assert!(written.unwrap() == map("Closed"));
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum State {
    #[serde(alias = "Started")]
    Running,
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t")]
enum Event {
    Set {
        state: State,
    },
    Reset {
        state: State,
    },
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Command {
    Add(u32),
    #[serde(other)]
    Unknown,
}

#[derive(Serialize, Deserialize)]
struct Counted<T> {
    n: u32,
    #[serde(alias = "old")]
    e: T,
}

async fn a_transaction_keeps_an_unknown_variant(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.put("k", r#"{"n":1,"e":{"t":"New","u":1}}"#).await?;
    let add = store.transact(async |tx| {
        let mut value = tx.typed::<Counted<Event>>().get("k").await?.unwrap();
        value.n += 1;
        tx.typed::<Counted<Event>>().put("k", value)
    });
    add.await?;
    assert_eq!(text(&store, "k").await, r#"{"n":2,"e":{"t":"New","u":1}}"#);
    Ok(())
}

async fn only_a_read_that_finds_something_unknown_counts(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let values = store.typed::<Counted<State>>();
    store.put("k", r#"{"n":1,"e":"Running"}"#).await?;
    let value = values.get("k").await?.unwrap().value;
    store.put("k", r#"{"n":1,"e":"Running","u":1}"#).await?;
    values.put("k", value).await?;
    assert_eq!(text(&store, "k").await, r#"{"n":1,"e":"Running"}"#);
    Ok(())
}

#[test]
fn an_unknown_variant_without_a_tag_stays_until_the_caller_sets_another() {
    const PAUSED: &str = r#"{"n":1,"e":"Paused"}"#;
    check_cases! {
        Counted<State>: PAUSED, |c| c.n = 2 => Ok(r#"{"n":2,"e":"Paused"}"#);
        Counted<State>: PAUSED, |c| c.e = State::Running => Ok(r#"{"n":1,"e":"Running"}"#);
        Counted<Option<State>>: PAUSED, |c| c.e = None => Ok(r#"{"n":1,"e":null}"#);
        Counted<State>: r#"{"n":1,"old":"Paused"}"#, |_| () => Ok(PAUSED);
        Counted<State>: r#"{"n":1,"e":{"Paused":null}}"#, |c| c.n = 2 =>
            Ok(r#"{"n":2,"e":{"Paused":null}}"#);
        Counted<State>: r#"{"n":1,"e":"Started","u":1}"#, |_| () =>
            Ok(r#"{"n":1,"e":"Running","u":1}"#);
        Flat<Counted<State>>: r#"{"id":1,"n":1,"e":"Paused"}"#, |f| f.id = 2 =>
            Ok(r#"{"id":2,"n":1,"e":"Paused"}"#);
        State: r#""Paused""#, |_| () => Ok(r#""Paused""#);
        State: r#""Paused""#, |s| *s = State::Running => Ok(r#""Running""#);
    }
}

#[test]
fn an_unknown_tag_stays_until_the_caller_sets_another() {
    const NEW: &str = r#"{"t":"New"}"#;
    const FIELDS: &str = r#"{"t":"New","state":7,"u":1}"#;
    const NESTED: &str = r#"{"t":"Set","state":"Paused"}"#;
    check_cases! {
        Counted<Event>: r#"{"n":1,"e":{"t":"New","u":1}}"#, |c| c.n = 2 =>
            Ok(r#"{"n":2,"e":{"t":"New","u":1}}"#);
        Counted<Event>: r#"{"n":1,"e":{"t":"New"}}"#, |c| c.n = 2 =>
            Ok(r#"{"n":2,"e":{"t":"New"}}"#);
        Flat<Event>: r#"{"id":1,"t":"New","u":1}"#, |f| f.id = 2 =>
            Ok(r#"{"id":2,"t":"New","u":1}"#);
        Event: FIELDS, |_| () => Ok(FIELDS);
        Event: FIELDS, |e| *e = Event::Set { state: State::Running } => Err("\"state\"");
        Event: NEW, |e| *e = Event::Set { state: State::Running } =>
            Ok(r#"{"t":"Set","state":"Running"}"#);
        Event: NESTED, |_| () => Ok(NESTED);
        Event: NESTED, |e| *e = Event::Reset { state: State::Unknown } =>
            Ok(r#"{"t":"Reset","state":"Paused"}"#);
    }
}

#[test]
fn an_unknown_adjacent_tag_stays_until_the_caller_sets_another() {
    check_cases! {
        Counted<Command>: r#"{"n":1,"e":{"t":"New"}}"#, |c| c.n = 2 =>
            Ok(r#"{"n":2,"e":{"t":"New"}}"#);
        Command: r#"{"t":"New"}"#, |c| *c = Command::Add(1) => Ok(r#"{"t":"Add","c":1}"#);
    }
}

#[test]
fn an_unchanged_array_keeps_its_unknown_variants() {
    const STATES: &str = r#"{"n":1,"e":["Paused","Running","Stopped"]}"#;
    const EVENTS: &str = r#"[{"t":"New"},{"t":"Newer","u":1}]"#;
    check_cases! {
        Counted<Vec<State>>: STATES, |_| () => Ok(STATES);
        Counted<BTreeSet<State>>: STATES, |c| c.n = 1 => Ok(STATES);
        Counted<Vec<State>>: STATES, |c| c.e.push(State::Running) => Err("\"e[0]\"");
        Counted<Vec<State>>: STATES, |c| c.e.clear() => Ok(r#"{"n":1,"e":[]}"#);
        Vec<Event>: EVENTS, |_| () => Ok(EVENTS);
        Counted<Vec<State>>: r#"{"n":1,"e":["Started"],"u":1}"#, |c| c.e.push(State::Running) =>
            Ok(r#"{"n":1,"e":["Running","Running"],"u":1}"#);
    }
}

#[test]
fn the_values_of_a_map_keep_their_unknown_variants() {
    let map = |first: &str| {
        let entries = Vec::from_iter((1001..3000).map(|key| format!(r#""{key}":"New{key}""#)));
        format!(r#"{{"1000":"{first}",{}}}"#, entries.join(","))
    };
    let (_cluster, store) = Via::Node.open_single();
    let written = write_back::<BTreeMap<u32, State>>(&store, &map("Paused"), |map| {
        map.insert(1000, State::Running);
    });
    assert!(written.unwrap() == map("Running"));
}

#[test]
fn an_unchanged_map_keeps_the_unknown_variants_in_its_keys() {
    type Totals = Counted<BTreeMap<State, u32>>;

    const TOTALS: &str = r#"{"n":1,"e":{"Paused":1,"Running":2,"Stopped":3}}"#;
    check_cases! {
        Totals: TOTALS, |c| c.n = 2 => Ok(r#"{"n":2,"e":{"Paused":1,"Running":2,"Stopped":3}}"#);
        Totals: TOTALS, |c| c.e.extend([(State::Running, 3)]) => Err("\"e.Paused\"");
        Totals: TOTALS, |c| c.e.clear() => Ok(r#"{"n":1,"e":{}}"#);
    }
}

#[test]
fn a_fallback_variant_does_not_hide_a_changed_adjacent_tag() {
    #[derive(Serialize, Deserialize)]
    #[serde(tag = "t", content = "c")]
    enum Change {
        Open(Account),
        Close(Account),
        #[serde(other)]
        Unknown,
    }

    check_cases! {
        Change: r#"{"t":"Open","c":{"balance":1,"x":1}}"#, |c| *c = Change::Close(ELEVEN) =>
            Err("\"c.x\"");
    }
}
