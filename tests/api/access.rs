//! Every call outside its `Access`, through a restricted handle and through a client.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate::client::{LocalConnector, connect};
use quorate::queue::JobState;
use quorate::watch::WatchUpdate;
use quorate::{
    Access, Bytes, Compare, ErrorKind, KeyRange, LeaseId, LocalCluster, Op, Result, Revision,
    Session, Store, WriteOutcome,
};

use super::cluster::{ClusterChecks, TIMEOUT, open, value};
use super::via::{Via, test_both};

test_both! {
    every_call_outside_the_access_is_denied_and_has_no_effect,
    calls_within_the_access_succeed,
    a_lease_gives_no_access_to_other_keys,
    a_nested_handle_never_has_more_access,
    a_write_depends_on_an_attribute,
    an_operation_keeps_the_access_of_its_handle,
    a_producer_cannot_name_the_jobs_of_a_schedule,
}

const TTL: Duration = Duration::from_secs(600);

type Attempts = Vec<(&'static str, Result<()>)>;

/// Blocks on each call, and returns its source text with its result.
macro_rules! attempts {
    ($($call:expr),+ $(,)?) => {
        vec![$((stringify!($call), $call.timeout(TIMEOUT).wait().map(drop))),+]
    };
}

fn prefix(prefix: &'static str) -> KeyRange {
    KeyRange::prefix(prefix)
}

/// Opens a cluster with a key `k` and a job in a queue `q` under each prefix. Returns it with a
/// handle that may read `r/`, write `w/`, do both with `rw/`, and do nothing with `no/`.
fn open_restricted(via: Via) -> (LocalCluster, Store) {
    let cluster = open(1);
    for prefix in ["no/", "r/", "rw/", "w/"] {
        let store = cluster.store_at(0).scoped(prefix);
        store
            .txn()
            .then((Op::put("k", "secret"), store.queue("q").enqueue("secret").id("job")))
            .wait()
            .unwrap();
    }
    let access = Access::none().read(prefix("r/")).write(prefix("w/")).read_write(prefix("rw/"));
    let access = access.lock("granted");
    let store = match via {
        Via::Node => cluster.store_at(0).restricted(access),
        Via::Client => cluster.connect(&[0], "worker", access),
    };
    (cluster, store)
}

#[track_caller]
fn assert_denied(attempts: Attempts, context: &str) {
    for (call, result) in attempts {
        let Err(error) = result else { panic!("{call} has succeeded {context}") };
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{call} {context}: {error:?}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{call} {context}: {error:?}");
        assert!(!format!("{error:?}").contains("secret"), "{call} {context}: {error:?}");
    }
}

/// Returns the results of all calls that read the keys of the store's scope.
fn reads(store: &Store, session: &Session) -> Attempts {
    let nested = |op| Op::txn().then(Op::txn().or_else(op));
    let mut attempts = attempts![
        store.get("k"),
        store.get("k").serializable(),
        store.get("k").at(Revision::new(2)),
        store.get("missing"),
        store.range(..).count_only(),
        store.range(..).keys_only(),
        store.chunks(..),
        store.put("k", "").prev_value(),
        store.delete("k").prev_values(),
        store.txn().when(Compare::value("k").equals("guess")),
        store.txn().when(Compare::exists(..)).then(Op::put("k", "")),
        store.txn().then(Op::get("k")),
        store.txn().or_else(Op::range(..)),
        store.txn().then(nested(Op::get("k"))),
        store.txn().then(Op::txn().when(Compare::absent("k"))),
        store.txn().or_else(Op::put("k", "").prev_value()),
        store.txn().then(Op::txn().then(Op::delete(..).prev_values())),
        store.transact(async |tx| tx.get("k").await),
        store.transact(async |tx| tx.range(..).await),
        store.transact(async |tx| Result::Ok(tx.mod_revision("k").await.is_ok())),
        store.watch(..).list(),
        store.cache(..),
        store.queue("q").counts(),
        store.queue("q").list(JobState::Ready),
        store.queue("q").info("job"),
        store.queue("q").value("job"),
        store.lock("l").contenders(),
        store.rw_lock("l").contenders(),
        store.semaphore("l", 2).contenders(),
        store.election("e").contenders(),
        store.election("e").leader(),
        store.election("e").observe(),
        store.barrier("b").pass(),
    ];
    attempts.extend([("watch", watch(store)), ("watch set", watch_in_set(store))]);
    attempts.extend(reads_and_writes(store, session));
    attempts
}

/// A client learns only from its member that it may not watch, so its watcher ends instead.
fn watch(store: &Store) -> Result<()> {
    store.watch(..).from_revision(Revision::new(1)).start()?.next_timeout(TIMEOUT)?;
    Ok(())
}

fn watch_in_set(store: &Store) -> Result<()> {
    let mut set = store.watch_set();
    set.add(store.watch("k").from_revision(Revision::new(1)))?;
    match set.next_timeout(TIMEOUT)? {
        Some(WatchUpdate::Ended(_, end)) => Err(end.into()),
        _ => Ok(()),
    }
}

/// Returns the results of all calls that write the keys of the store's scope.
fn writes(store: &Store, session: &Session) -> Attempts {
    let nested = |op| Op::txn().then(Op::txn().or_else(op));
    let mut attempts = attempts![
        store.put("k", ""),
        store.put("k", "").lease(session.lease()),
        store.delete("k"),
        store.delete("missing"),
        store.delete(..),
        store.txn().then(Op::put("k", "")),
        store.txn().or_else(Op::delete("k")),
        store.txn().then(nested(Op::put("k", ""))),
        store.txn().or_else(store.queue("q").enqueue("")),
        store.transact(async |tx| tx.put("k", "")),
        store.transact(async |tx| tx.delete("k")),
        store.transact(async |tx| tx.enqueue(store.queue("q").enqueue(""))),
        store.queue("q").enqueue(""),
        store.barrier("b").set(),
        store.barrier("b").set_with(session),
        store.barrier("b").release(),
    ];
    attempts.extend(reads_and_writes(store, session));
    attempts
}

fn reads_and_writes(store: &Store, session: &Session) -> Attempts {
    attempts![
        store.queue("q").cancel("job"),
        store.queue("q").retry("job"),
        store.queue("q").clear(),
        store.queue("q").claim().session(session),
        store.queue("q").try_claim().session(session),
        store.lock("l").acquire().session(session),
        store.lock("l").try_acquire().session(session),
        store.lock("l").acquire_with_lease(session.lease()),
        store.rw_lock("l").read().session(session),
        store.rw_lock("l").try_write().session(session),
        store.semaphore("l", 2).acquire().session(session),
        store.election("e").campaign("").session(session),
        store.election("e").campaign_with_lease(session.lease(), ""),
        store.double_barrier("d", 1).enter().session(session),
    ]
}

fn maintenance(store: &Store) -> Attempts {
    let attributes = store.attributes();
    attempts![
        store.compact(Revision::new(2)),
        store.compact(Revision::new(2)).physical(),
        store.hash(),
        attributes.get("rw/k"),
        attributes.list(""),
        attributes.list_local(""),
        attributes.put("rw/k", ""),
        attributes.delete("rw/k"),
        store.txn().when(Compare::attribute("rw/k", "guess")),
        store.txn().or_else(Op::txn().when(Compare::no_attribute("rw/k"))),
    ]
}

fn every_call_outside_the_access_is_denied_and_has_no_effect(via: Via) {
    let (cluster, store) = open_restricted(via);
    let session = store.session(TTL).wait().unwrap();
    let guard = store.lock("granted").acquire().session(&session).wait().unwrap();
    let claimed = store.scoped("rw/").queue("q").claim().session(&session).wait().unwrap();
    let before = cluster.store_at(0).range(..).include_reserved().wait().unwrap();
    for scope in ["no/", "w/"] {
        assert_denied(reads(&store.scoped(scope), &session), scope);
    }
    for scope in ["no/", "r/"] {
        assert_denied(writes(&store.scoped(scope), &session), scope);
    }
    assert_denied(maintenance(&store), "");
    let partly = attempts![
        store.range(..),
        store.range("r/".."rw0"),
        store.chunks("rw/"..),
        store.cache("rw/"..),
        store.delete("rw/".."w0"),
        store.txn().then((Op::put("rw/k", ""), Op::put("no/k", ""))),
        store.txn().then(Op::put("rw/k", "")).or_else(Op::get("no/k")),
        guard.store().txn().then(Op::put("no/k", "")),
        guard.store().transact(async |tx| tx.get("no/k").await),
        claimed.ack().then(store.put("no/k", "")),
    ];
    assert_denied(partly, "");
    let after = cluster.store_at(0).range(..).include_reserved().wait().unwrap();
    assert_eq!((after.kvs, after.header.revision), (before.kvs, before.header.revision));
    assert!(cluster.store_at(0).attributes().list("").wait().unwrap().is_empty());
}

fn calls_within_the_access_succeed(via: Via) {
    let (_cluster, store) = open_restricted(via);
    let session = store.session(TTL).wait().unwrap();
    let allowed = attempts![
        store.get("r/k"),
        store.cache(prefix("r/")),
        store.put("w/k", "").lease(session.lease()),
        store.scoped("w/").queue("q").enqueue(""),
        store.txn().when(Compare::exists("r/k")).then(Op::delete("w/k")).or_else(Op::get("rw/k")),
        store.transact(async |tx| tx.get("r/k").await.and_then(|_| tx.put("rw/k", ""))),
        store.scoped("rw/").queue("q").claim().session(&session),
        store.scoped("rw/").lock("l").acquire().session(&session),
        store.scoped("rw/").election("e").campaign("").session(&session),
        store.keep_alive(session.lease()),
        session.clone().close(),
    ];
    for (call, result) in allowed {
        assert!(result.is_ok(), "{call}: {result:?}");
    }
}

fn a_lease_gives_no_access_to_other_keys(via: Via) {
    let (cluster, store) = open_restricted(via);
    let whole = cluster.store_at(0);
    let foreign = LeaseId::new(7);
    whole.grant(TTL).id(foreign).wait().unwrap();
    whole.put("no/secret", "").lease(foreign).wait().unwrap();
    let put = || Op::put("rw/k", "").lease(foreign);
    let attempts = attempts![
        store.revoke(foreign),
        store.keep_alive(foreign),
        store.session(TTL).lease(foreign),
        store.put("rw/k", "").lease(foreign),
        store.txn().then(put()),
        store.txn().or_else(Op::txn().then(put())),
        store.transact(async |tx| tx.put_leased("rw/k", "", foreign)),
        store.scoped("rw/").lock("l").acquire_with_lease(foreign),
    ];
    let keys = store.time_to_live(foreign).keys().wait();
    if via == Via::Node {
        assert_denied(attempts, "");
        assert_denied(vec![("time_to_live", keys.map(drop))], "");
    } else {
        // The leases of other names are invisible to a client.
        for (call, result) in attempts {
            assert!(result.is_err_and(|error| error.kind() == ErrorKind::LeaseNotFound), "{call}");
        }
        assert!(keys.is_ok_and(|state| state.granted.is_none() && state.keys.is_empty()));
    }
    assert!(store.leases().wait().unwrap().leases.is_empty());
    assert!(value(&whole, "no/secret").is_some());

    // Another handle attaches a key to a lease of the restricted one.
    let own = store.grant(TTL).wait().unwrap().id;
    assert_eq!(store.leases().wait().unwrap().leases, [own]);
    whole.put("no/secret", "").lease(own).wait().unwrap();
    assert_denied(attempts![store.time_to_live(own).keys()], "");
}

fn a_nested_handle_never_has_more_access(via: Via) {
    let (_cluster, store) = open_restricted(via);
    let session = store.session(TTL).wait().unwrap();
    let widened = store.restricted(Access::all());
    assert_denied(maintenance(&widened), "widened");
    let widened = store.scoped("no/").restricted(Access::all());
    assert_denied(reads(&widened, &session), "widened");
    assert_denied(writes(&widened, &session), "widened");
    let narrowed = store.scoped("rw/").restricted(Access::none().read(prefix("in/")));
    narrowed.scoped("in/").range(..).wait().unwrap();
    assert_denied(reads(&narrowed, &session), "narrowed");
    assert_denied(writes(&narrowed.scoped("in/"), &session), "narrowed");
    let mixed = attempts![narrowed.txn().then(store.put("rw/k", ""))];
    assert_denied(mixed, "with the operation of a wider handle");
    // A condition would reveal the value of an attribute.
    let guessing = store.restricted(Access::all().only_while("a", None));
    assert_denied(attempts![guessing.put("rw/k", "")], "");
}

fn a_write_depends_on_an_attribute(via: Via) {
    let (_cluster, store) = via.open_single();
    store.attributes().put("roles", "1").wait().unwrap();
    let restricted = store.restricted(Access::all().only_while("roles", Some(Bytes::from("1"))));
    restricted.put("k", "old").wait().unwrap();
    store.attributes().put("roles", "2").wait().unwrap();
    assert_eq!(restricted.put("k", "new").wait().unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(value(&restricted, "k").unwrap(), b"old");
}

/// Connects a client with access to `rw/`, and returns it with a function that changes its access.
fn client_with_changing_access(cluster: &LocalCluster) -> (Store, impl Fn(Access) + use<>) {
    let access = Arc::new(Mutex::new(Access::none().read_write(prefix("rw/"))));
    let server = cluster.at(0).client_server();
    let current = Arc::clone(&access);
    let connector = LocalConnector::new(move || server.accept("worker", current.lock().clone()));
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    (client, move |changed| {
        *access.lock() = changed;
        connector.cut();
    })
}

/// LSE-29
#[test]
fn a_client_that_has_lost_its_access_can_only_give_up_what_it_holds() {
    for lost in [Access::none(), Access::none().only_while("roles", Some(Bytes::from("old")))] {
        let (cluster, _) = open_restricted(Via::Node);
        let (client, set_access) = client_with_changing_access(&cluster);
        let whole = cluster.store_at(0).scoped("rw/");
        let count = || whole.range(..).include_reserved().wait().unwrap().count;
        let session = client.session(TTL).wait().unwrap();
        let before = count();
        let data = client.put("rw/data", "").lease(session.lease()).wait().unwrap().header;
        let guard = client.scoped("rw/").lock("l").acquire().session(&session).wait().unwrap();
        let dropped =
            client.scoped("rw/").election("e").campaign("v").session(&session).wait().unwrap();
        let claim = client.scoped("rw/").queue("q").claim().session(&session).wait().unwrap();
        let permit =
            client.scoped("rw/").semaphore("s", 2).acquire().session(&session).wait().unwrap();
        let reader = client.scoped("rw/").rw_lock("r").read().session(&session).wait().unwrap();
        let cache = client.cache("rw/k").wait().unwrap();
        // Another party attaches a key, which the client could never read.
        cluster.store_at(0).put("no/theirs", "").lease(session.lease()).wait().unwrap();
        set_access(lost);
        cluster.wait_until("the new access", || client.get("rw/k").wait().is_err());

        let attached = client.txn().when(Compare::lease("rw/data").equals(session.lease()));
        let attached = attached.when(Compare::create_revision("rw/data").equals(data.revision));
        assert_denied(attempts![attached.then(Op::delete("rw/data"))], "not a lock");
        assert!(guard.release().wait().unwrap());
        drop((dropped, claim, permit, reader));
        cluster.wait_until("the end of the cache", || cache.len().is_err());
        assert!(cache.stale_since().is_some());
        // The dropped job has failed, and its reason is a further key.
        cluster.wait_until("only the data is left", || count() == before + 2);
        assert_eq!(whole.queue("q").info("job").wait().unwrap().unwrap().failures, 1);
        session.close().wait().unwrap();
        assert_eq!((count(), value(&cluster.store_at(0), "no/theirs")), (before + 1, None));
    }
}

/// LSE-29
#[test]
fn a_client_neither_releases_nor_takes_over_the_lease_of_another_party() {
    let (cluster, client) = open_restricted(Via::Client);
    let whole = cluster.store_at(0);
    let lease = LeaseId::new(7);
    whole.grant(TTL).id(lease).wait().unwrap();
    let held = whole.lock("no/l").acquire_with_lease(lease).wait().unwrap();
    let release = |lease| {
        let txn = client.txn().when(Compare::lease(held.key.clone()).equals(lease));
        let txn = txn.when(Compare::create_revision(held.key.clone()).equals(held.create_revision));
        txn.then(Op::delete(held.key.clone())).wait().unwrap_err()
    };
    assert_eq!(release(lease).kind(), ErrorKind::LeaseNotFound);
    assert_eq!(release(client.grant(TTL).wait().unwrap().id).kind(), ErrorKind::PermissionDenied);
    assert!(whole.get(held.key.clone()).wait().unwrap().kv.is_some());
    whole.revoke(lease).wait().unwrap();
    assert_denied(attempts![client.grant(TTL).id(lease)], "a chosen id");
}

/// TXN-24
fn an_operation_keeps_the_access_of_its_handle(via: Via) {
    let (_cluster, store) = via.open_single();
    let commit = |op: Op| store.txn().then(Op::txn().then(op)).wait().map_err(|error| error.kind());
    let none = store.restricted(Access::none());
    let enqueue = || none.queue("q").enqueue("job");
    let denied: [Op; 4] =
        [enqueue().into(), none.put("k", "").into(), none.get("k").into(), none.delete("k").into()];
    for op in denied {
        assert_eq!(commit(op).unwrap_err(), ErrorKind::PermissionDenied);
    }
    let schedule = quorate::schedule::Schedule::every("s", TIMEOUT, enqueue());
    let declared = store.schedules().declare(schedule).wait();
    assert_eq!(declared.unwrap_err().kind(), ErrorKind::PermissionDenied);

    let writer = Access::none().write(KeyRange::key("k"));
    let lease = store.grant(TIMEOUT).wait().unwrap().id;
    let conditional = store.restricted(writer.clone().only_while("version", None));
    let writer = store.restricted(writer);
    let reader = store.restricted(Access::none().read(KeyRange::all()).write(KeyRange::key("k")));
    let leased = || reader.put("k", "").lease(lease);
    for op in [conditional.put("k", ""), writer.put("k", "").lease(lease), leased().if_absent()] {
        assert_eq!(commit(op.into()).unwrap_err(), ErrorKind::Invalid);
    }
    assert_eq!(store.header().unwrap().revision, Revision::new(1));
    commit(writer.put("k", "").into()).unwrap();
}

/// SCH-15
fn a_producer_cannot_name_the_jobs_of_a_schedule(via: Via) {
    let (_cluster, store) = via.open_single();
    let enqueue = || store.queue("q").enqueue("");
    for request in [enqueue().ordering_key("schedule/a"), enqueue().id("schedule/a@1000")] {
        assert!(request.wait().unwrap_err().is_invalid());
    }
}
