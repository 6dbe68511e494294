//! The first start of a member, and later starts.

use std::time::Duration;

use quorate::{ErrorKind, LocalCluster, RaftRole, WriteOutcome};

use super::cluster::{ClusterChecks, TIMEOUT, hasty, open, open_with, open_without_quorum};

/// `BST-9`, `INV-2`: after a restart, acknowledged data is readable, and revisions continue.
#[test]
fn a_single_member_keeps_its_data_after_a_restart() {
    // This test uses the default disk, with real syncs.
    let cluster = LocalCluster::new(1, |_, config| config.request_timeout(TIMEOUT)).unwrap();
    let mut last = 1;
    for round in 0..4 {
        cluster.start(0).wait().unwrap();
        let store = cluster.store_at(0);
        let read = store.range(..).wait().unwrap();
        assert_eq!((read.count, read.header.revision.get()), (round, last));
        let put = store.put(format!("key {round}"), "value").wait().unwrap();
        assert!(put.header.revision.get() > last);
        last = put.header.revision.get();
        cluster.stop(0).wait().unwrap();
    }
}

/// `INV-4`, `WAT-2`: a reopened member shows its last state, not an older one.
#[test]
fn a_reopened_member_does_not_show_the_past() {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let lease = store.grant(Duration::from_secs(600)).wait().unwrap().id;
    let puts: Vec<_> = (0..1_000).map(|n| store.put("k", n.to_string())).collect();
    let last = puts.into_iter().map(|put| put.wait().unwrap()).last().unwrap().header;
    cluster.stop(0).wait().unwrap();

    cluster.start(0).wait().unwrap();
    let store = cluster.store_at(0);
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
    let cluster = open(3);
    let last = cluster.store_at(0).put("k", "v").wait().unwrap().header.revision;
    for member in 0..3 {
        cluster.catch_up(member);
    }
    for member in 0..3 {
        cluster.stop(member).wait().unwrap();
    }
    for member in 0..3 {
        cluster.start(member).wait().unwrap();
        let read = cluster.store_at(member).get("k").serializable().wait().unwrap();
        assert_eq!((read.header.revision, read.kv.unwrap().value()), (last, &b"v"[..]));
        assert_eq!(cluster.at(member).status().raft.leader, None);
        cluster.stop(member).wait().unwrap();
    }
}

/// `LIN-1`: a member that is ready shows every write that was acknowledged before.
#[test]
fn a_member_becomes_ready_with_a_leader() {
    let cluster = open_with(3, |_, config| hasty(config));
    let away = cluster.roles()[1];
    cluster.stop(away).wait().unwrap();
    let others = cluster.running();
    let last = cluster.store_at(others[0]).put("k", "v").wait().unwrap().header.revision;
    for member in &others {
        cluster.stop(*member).wait().unwrap();
    }

    cluster.start(away).wait().unwrap();
    let soon = Duration::from_millis(20);
    // A blocking call returns a less precise error if the node is slow to respond.
    let error = futures_executor::block_on(cluster.at(away).wait_ready(soon)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert!(error.to_string().contains("no Raft leader"), "{error}");
    let ready = cluster.at(away).wait_ready(TIMEOUT);
    for member in &others {
        cluster.start(*member).wait().unwrap();
    }
    futures_executor::block_on(ready).unwrap();
    assert!(cluster.at(away).status().raft.leader.is_some());
    let read = cluster.store_at(away).get("k").serializable().wait().unwrap();
    assert_eq!((read.header.revision, read.kv.unwrap().value()), (last, &b"v"[..]));
}

/// `MNT-1`, `LIN-8`, `ERR-31`, `ERR-34`: without a quorum, a member returns its status and
/// serializable reads, and all other calls fail.
#[test]
fn a_member_without_a_quorum_returns_its_own_state() {
    let cluster = open_without_quorum(|_, config| config);
    let node = cluster.at(0);
    let store = cluster.store_at(0);
    let status = node.status();
    assert_eq!((status.name.as_str(), status.raft.leader), ("m0", None));
    assert_ne!(status.raft.role, RaftRole::Leader);
    assert_eq!(status.store.revision.get(), 1);
    assert_eq!(store.get("a").serializable().wait().unwrap().header.revision.get(), 1);
    let soon = Duration::from_millis(20);
    let error = futures_executor::block_on(store.put("a", "1").timeout(soon)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert_eq!(store.get("a").timeout(soon).wait().unwrap_err().kind(), ErrorKind::Timeout);
    assert_eq!(node.transfer_leader(node.id()).wait().unwrap_err().kind(), ErrorKind::Unavailable);
}
