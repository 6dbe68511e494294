//! The first start of a member, and later starts.

use std::time::Duration;

use quorate::Role;

use super::cluster::{TIMEOUT, TestCluster};

/// `BST-9`, `INV-2`: after a restart, acknowledged data is readable, and revisions continue.
#[test]
fn a_single_member_keeps_its_data_after_a_restart() {
    let mut cluster = TestCluster::closed(1, |_, config| config);
    let mut last = 1;
    for round in 0..4 {
        cluster.reopen(0);
        let store = cluster.store(0);
        let read = store.range(..).wait().unwrap();
        assert_eq!((read.count, read.header.revision.get()), (round, last));
        let put = store.put(format!("key {round}"), "value").wait().unwrap();
        assert!(put.header.revision.get() > last);
        last = put.header.revision.get();
        cluster.close(0);
    }
}

/// `INV-4`, `WAT-2`: a reopened member shows its last state, not an older one.
#[test]
fn a_reopened_member_does_not_show_the_past() {
    let mut cluster = TestCluster::open(1);
    let store = cluster.store(0);
    let lease = store.grant(Duration::from_secs(600)).wait().unwrap().id;
    let puts: Vec<_> = (0..1_000).map(|n| store.put("k", n.to_string())).collect();
    let last = puts.into_iter().map(|put| put.wait().unwrap()).last().unwrap().header;
    cluster.close(0);

    cluster.reopen(0);
    let store = cluster.store(0);
    let mut watcher = store.watch("k").start().unwrap();
    let read = store.get("k").serializable().wait().unwrap();
    assert_eq!(read.kv.unwrap().value(), b"999");
    assert_eq!(read.header.revision, last.revision);
    assert!(read.header.term >= last.term);
    assert_eq!(store.leases().wait().unwrap().leases, [lease]);
    store.put("k", "new").wait().unwrap();
    let batch = watcher.next().wait().unwrap().unwrap();
    assert_eq!(batch.events().len(), 1, "only the change after the start of the watcher");
    assert_eq!(batch.events()[0].kv().value(), b"new");
}

/// `INV-4`: a member that was closed remembers what it had applied, even without a later write and
/// without contact to other members.
#[test]
fn a_member_that_was_closed_needs_no_leader_to_show_its_state() {
    let mut cluster = TestCluster::open(3);
    let last = cluster.store(0).put("k", "v").wait().unwrap().header.revision;
    (0..3).for_each(|member| cluster.catch_up(member));
    (0..3).for_each(|member| cluster.close(member));
    for member in 0..3 {
        cluster.reopen(member);
        let read = cluster.store(member).get("k").serializable().wait().unwrap();
        assert_eq!((read.header.revision, read.kv.unwrap().value()), (last, &b"v"[..]));
        assert_eq!(cluster.node(member).status().leader, None);
        cluster.close(member);
    }
}

/// `LIN-1`: a member that is ready shows every write that was acknowledged before.
#[test]
fn a_member_becomes_ready_with_a_leader() {
    let mut cluster = TestCluster::open(3);
    let away = cluster.follower();
    cluster.close(away);
    let others = cluster.members();
    let last = cluster.store(others[0]).put("k", "v").wait().unwrap().header.revision;
    others.iter().for_each(|member| cluster.close(*member));

    cluster.reopen(away);
    let soon = Duration::from_millis(20);
    // A blocking call returns a less precise error if the node is slow to respond.
    let error = futures_executor::block_on(cluster.node(away).wait_ready(soon)).unwrap_err();
    assert!(error.is_timeout() && error.to_string().contains("no leader"), "{error}");
    let ready = cluster.node(away).wait_ready(TIMEOUT);
    others.iter().for_each(|member| cluster.reopen(*member));
    futures_executor::block_on(ready).unwrap();
    assert!(cluster.node(away).status().leader.is_some());
    let read = cluster.store(away).get("k").serializable().wait().unwrap();
    assert_eq!((read.header.revision, read.kv.unwrap().value()), (last, &b"v"[..]));
}

/// `MNT-1`, `LIN-8`, `ERR-31`, `ERR-34`: without a quorum, a member returns its status and
/// serializable reads, and all other calls fail.
#[test]
fn a_member_without_a_quorum_returns_its_own_state() {
    let cluster = TestCluster::without_quorum(|_, config| config);
    let (node, store) = (cluster.node(0), cluster.store(0));
    let status = node.status();
    assert_eq!((status.name.as_str(), status.leader), ("a", None));
    assert_ne!(status.role, Role::Leader);
    assert_eq!(status.revision.get(), 1);
    assert_eq!(store.get("a").serializable().wait().unwrap().header.revision.get(), 1);
    let soon = Duration::from_millis(20);
    let error = futures_executor::block_on(store.put("a", "1").timeout(soon)).unwrap_err();
    assert!(error.is_timeout() && !error.is_unknown(), "{error}");
    assert!(store.get("a").wait_timeout(soon).unwrap_err().is_timeout());
    assert!(node.transfer_leader(node.id()).wait().unwrap_err().is_unavailable());
}
