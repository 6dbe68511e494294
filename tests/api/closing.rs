//! What a closing node does with its pending requests.

use std::time::Duration;

use futures_executor::block_on;
use quorate::{ErrorKind, LocalCluster, Node, Outage, WriteOutcome};

use super::cluster::{ClusterChecks, TIMEOUT, hasty, open, open_with, value};
use super::replicas::{address, bootstrap_with};

/// Polls a call once, so that its node receives it.
pub(crate) fn begin<F: Future + Unpin>(mut call: F) -> F {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(std::pin::Pin::new(&mut call).poll(&mut context).is_pending());
    call
}

/// Closes a node, and calls `meanwhile` once the node rejects new requests.
fn close(node: &Node, meanwhile: impl FnOnce()) {
    std::thread::scope(|scope| {
        let closed = scope.spawn(|| node.close(TIMEOUT).wait());
        let read = || node.store().get("k").timeout(Duration::from_millis(1)).wait();
        while !read().is_err_and(|error| error.kind() == ErrorKind::Closed) {}
        let error = node.store().put("late", "v").wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed, "{error:?}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
        assert!(!node.status().is_ready);
        meanwhile();
        closed.join().unwrap().unwrap();
    });
}

/// Returns a cluster that does not miss its leader while a test blocks the responses.
fn patient_cluster() -> LocalCluster {
    bootstrap_with(3, |config| config.election_timeout(Duration::from_secs(2)))
}

/// `BST-18`
#[test]
fn a_closing_follower_completes_its_writes_and_reads() {
    let cluster = patient_cluster();
    let [leader, _, follower] = cluster.roles();
    let store = cluster.store_at(follower);
    cluster.network().set_outage(&address(follower), Outage::Incoming);
    let puts: Vec<_> = (0..8).map(|key| begin(store.put(key.to_string(), "v"))).collect();
    let read = begin(store.get("0"));
    close(&cluster.at(follower), || cluster.network().end_outage(&address(follower)));
    for put in puts {
        block_on(put).unwrap();
    }
    block_on(read).unwrap();
    assert_eq!(value(&cluster.store_at(leader), "late"), None);
}

/// `BST-18`: the pending requests continue with the next leader.
#[test]
fn a_closing_leader_completes_a_transaction_and_a_grant() {
    let cluster = patient_cluster();
    let [leader, other, _] = cluster.roles();
    let store = cluster.store_at(leader);
    cluster.network().set_outage(&address(leader), Outage::Incoming);
    let txn = begin(store.txn().then(quorate::Op::put("k", "v")));
    let grant = begin(store.grant(TIMEOUT));
    close(&cluster.at(leader), || cluster.network().end_outage(&address(leader)));
    block_on(txn).unwrap();
    block_on(grant).unwrap();
    assert_eq!(value(&cluster.store_at(other), "k").unwrap(), b"v");
}

/// `BST-18`: the timeout is hours.
#[test]
fn a_node_without_a_leader_does_not_wait_for_its_sessions_and_writes() {
    let cluster = open_with(2, |_, config| hasty(config));
    let store = cluster.store_at(0);
    let _session = store.session(TIMEOUT).wait().unwrap();
    cluster.stop(1).wait().unwrap();
    let put = begin(store.put("k", "v").timeout(TIMEOUT * 1000));
    cluster.at(0).close(TIMEOUT * 1000).wait().unwrap();
    assert_eq!(block_on(put).unwrap_err().kind(), ErrorKind::Closed);
}

/// MEM-45.
#[test]
fn all_voters_close_together_and_the_standbys_continue() {
    let cluster = open(3);
    let standby = [(); 3].map(|()| cluster.add().wait().unwrap())[0];
    let session = cluster.store_at(standby).session(TIMEOUT).wait().unwrap();
    std::thread::scope(|scope| {
        for node in (0..3).map(|member| cluster.at(member)) {
            scope.spawn(move || node.close(TIMEOUT).wait().unwrap());
        }
    });
    cluster.store_at(standby).put("k", "v").lease(session.lease()).wait().unwrap();
}
