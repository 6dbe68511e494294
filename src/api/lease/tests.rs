use std::sync::Arc;
use std::time::Duration;

use futures_executor::block_on;

use crate::api::Store;
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse, MIN_TTL, fake_node};
use crate::base::ids::{LeaseId, Revision};
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;
use crate::state_machine::lease::MAX_TTL_MS;
use crate::state_machine::{Command, CommandResponse};
use crate::testing::values::secs;

fn id(id: u64) -> LeaseId {
    LeaseId::new(id)
}

fn node() -> (Arc<FakeNode>, Store) {
    fake_node(FakeMode::RespondOnLogIo)
}

/// LSE-2
#[test]
fn an_id_is_chosen_or_given() {
    let (_, store) = node();
    let chosen = store.grant(secs(10)).wait().unwrap();
    assert_ne!(chosen.id, id(0));
    assert_eq!(chosen.ttl, secs(10));
    assert_eq!(chosen.header.revision, Revision::new(1), "LSE-5");
    assert_eq!(store.grant(secs(10)).id(id(u64::MAX)).wait().unwrap().id, id(u64::MAX));
    let taken = store.grant(secs(10)).id(chosen.id).wait().unwrap_err();
    assert_eq!(taken.kind(), ErrorKind::LeaseExists, "{taken}");
    assert_eq!(taken.outcome(), WriteOutcome::NotApplied, "{taken}");
    store.revoke(chosen.id).wait().unwrap();
    store.grant(secs(10)).id(chosen.id).wait().unwrap();
}

/// LSE-3
#[test]
fn a_ttl_has_a_maximum() {
    let (node, store) = node();
    let longest = Duration::from_millis(MAX_TTL_MS);
    assert_eq!(store.grant(longest).wait().unwrap().ttl, longest);
    node.take_log();
    for longer in [longest + Duration::from_nanos(1), Duration::MAX] {
        let error = store.grant(longer).wait().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains("limit"), "{error}");
        assert!(store.session(longer).wait().unwrap_err().is_invalid());
    }
    assert!(node.take_log().is_empty(), "nothing was proposed");
}

/// LSE-4
#[test]
fn a_ttl_is_rounded_up_and_raised_to_the_shortest() {
    let (_, store) = node();
    let granted = |ttl| store.grant(ttl).wait().unwrap().ttl;
    assert_eq!(granted(Duration::ZERO), MIN_TTL);
    assert_eq!(granted(MIN_TTL), MIN_TTL);
    assert_eq!(granted(Duration::from_micros(2_000_001)), Duration::from_millis(2001));
}

/// LSE-6
#[test]
fn a_revocation_deletes_the_keys() {
    let (_, store) = node();
    let lease = store.grant(secs(10)).wait().unwrap().id;
    for key in ["b", "a"] {
        store.put(key, "1").lease(lease).wait().unwrap();
    }
    let refused = store.put("c", "1").lease(id(99)).wait().unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::LeaseNotFound, "KV-31");
    assert_eq!(store.revoke(lease).wait().unwrap().header.revision, Revision::new(4));
    assert_eq!(store.range(..).serializable().wait().unwrap().count, 0);
    assert_eq!(store.revoke(lease).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
}

/// KV-55
#[test]
fn a_deleted_key_is_detached_and_its_lease_stays() {
    let (_, store) = node();
    let lease = store.grant(secs(10)).wait().unwrap().id;
    store.put("a", "1").lease(lease).wait().unwrap();
    store.put("b", "1").lease(lease).wait().unwrap();
    store.delete("a").wait().unwrap();
    assert_eq!(store.time_to_live(lease).keys().wait().unwrap().keys, ["b"]);
    store.delete(KeyRange::all()).wait().unwrap();
    assert_eq!(store.time_to_live(lease).keys().wait().unwrap().granted, Some(secs(10)));
}

/// LSE-13
#[test]
fn a_keep_alive_of_an_unknown_lease_fails() {
    let (node, store) = node();
    let lease = store.grant(secs(10)).wait().unwrap().id;
    assert_eq!(store.keep_alive(lease).wait().unwrap().ttl, secs(10));
    assert_eq!(block_on_async(&node, store.keep_alive(lease)).unwrap().ttl, secs(10));
    assert_eq!(store.keep_alive(id(99)).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
    node.set_response(FakeResponse::Command(CommandResponse::Superseded));
    assert_eq!(store.keep_alive(lease).wait().unwrap_err().outcome(), WriteOutcome::Unknown);
}

/// Awaits a future. Meanwhile the node responds at once, because no blocking call runs its log I/O.
fn block_on_async<T>(node: &FakeNode, future: impl Future<Output = T>) -> T {
    node.set_mode(FakeMode::RespondAtOnce);
    let value = block_on(future);
    node.set_mode(FakeMode::RespondOnLogIo);
    value
}

/// LSE-20
#[test]
fn time_to_live_is_empty_for_an_unknown_lease() {
    let (node, store) = node();
    let lease = store.grant(secs(10)).wait().unwrap().id;
    node.apply_write(&Command::Tick { advance: 0 });
    node.apply_write(&Command::Tick { advance: 4000 });
    store.put("a/1", "1").lease(lease).wait().unwrap();
    store.put("b", "1").lease(lease).wait().unwrap();
    node.take_log();
    let plain = store.time_to_live(lease).wait().unwrap();
    assert_eq!((plain.granted, plain.remaining), (Some(secs(10)), Some(secs(6))));
    assert!(plain.keys.is_empty());
    assert_eq!((plain.id, plain.header.revision), (lease, Revision::new(3)));
    assert_eq!(store.time_to_live(lease).keys().wait().unwrap().keys, ["a/1", "b"]);
    let log = node.take_log().join("\n");
    let without_keys = format!("lease info of {lease},");
    let with_keys = format!("lease info of {lease} and its keys");
    assert!(log.contains(&without_keys) && log.contains(&with_keys), "{log}");

    let nothing = store.time_to_live(id(99)).keys().wait().unwrap();
    assert_eq!((nothing.id, nothing.granted, nothing.remaining), (id(99), None, None));
    assert!(nothing.keys.is_empty());
    node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
    assert_eq!(store.time_to_live(lease).wait().unwrap_err().kind(), ErrorKind::Timeout);
}

/// LSE-21
#[test]
fn leases_are_listed_in_the_order_in_which_they_end() {
    let (node, store) = node();
    node.apply_write(&Command::Tick { advance: 0 });
    for (lease, ttl) in [(5, 30), (6, 10), (4, 20)] {
        store.grant(secs(ttl)).id(id(lease)).wait().unwrap();
    }
    assert_eq!(store.leases().wait().unwrap().leases, [6, 4, 5].map(id));
}

/// HLP-21
#[test]
fn a_lease_belongs_to_the_scope_of_its_grant() {
    let (_, store) = node();
    let inside = store.scoped("a/");
    let all = store.grant(secs(10)).wait().unwrap().id;
    let own = inside.grant(secs(10)).wait().unwrap().id;
    inside.put("k", "1").lease(own).wait().unwrap();
    for key in ["b", "a/"] {
        assert_eq!(
            store.put(key, "1").lease(own).wait().unwrap_err().kind(),
            ErrorKind::LeaseNotFound,
            "{key}"
        );
    }
    // A lease of the whole store can have keys in any scope, but does not belong to that scope.
    inside.put("l", "1").lease(all).wait().unwrap();
    let nested = inside.scoped("b/").grant(secs(20)).wait().unwrap().id;
    for (store, leases) in [(&store, 3), (&inside, 2), (&inside.scoped("b/"), 1)] {
        assert_eq!(store.leases().wait().unwrap().leases.len(), leases);
    }
    assert_eq!(inside.time_to_live(own).keys().wait().unwrap().keys, ["k"]);
    assert_eq!(store.time_to_live(own).keys().wait().unwrap().keys, ["a/k"]);
    assert_eq!(inside.keep_alive(nested).wait().unwrap().ttl, secs(20));
    for (store, lease) in [(&inside, all), (&store.scoped("b/"), own)] {
        assert_eq!(store.time_to_live(lease).wait().unwrap().granted, None);
        assert_eq!(store.keep_alive(lease).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
        assert_eq!(
            store.session(secs(10)).lease(lease).wait().unwrap_err().kind(),
            ErrorKind::LeaseNotFound
        );
        assert_eq!(store.revoke(lease).wait().unwrap_err().kind(), ErrorKind::LeaseNotFound);
    }
    store.revoke(own).wait().unwrap();
    inside.revoke(nested).wait().unwrap();
    assert_eq!(inside.range(..).serializable().wait().unwrap().count, 1);
}
