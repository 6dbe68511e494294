//! What a closing node does with its pending requests.

use std::time::{Duration, Instant};

use futures_executor::block_on;
use quorate::{Config, ErrorKind, LocalCluster, LocalNetwork, Node, Outage, WriteOutcome};

use super::cluster::{ClusterChecks, TIMEOUT, hasty, open, open_with, value};
use super::log_events;
use super::replicas::{address, patient_cluster};

/// Polls a call once, so that its node receives it. The call must be unable to complete yet.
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
        let started = Instant::now();
        while !read().is_err_and(|error| error.kind() == ErrorKind::Closed) {
            assert!(started.elapsed() < TIMEOUT, "the closing node still accepts requests");
            std::thread::park_timeout(Duration::from_millis(1));
        }
        let error = node.store().put("late", "v").wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed, "{error:?}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
        assert!(!node.status().is_ready);
        meanwhile();
        closed.join().unwrap().unwrap();
    });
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

fn stop_receiving(cluster: &LocalCluster, member: usize) {
    cluster.network().set_outage(&format!("m{member}"), Outage::Incoming);
}

/// LSE-28
#[test]
fn a_close_warns_if_its_transport_has_stopped_receiving() {
    log_events::record();
    for is_cut in [false, true] {
        let cluster = open(3);
        let [_, _, follower] = cluster.roles();
        let node = cluster.at(follower);
        let _session = node.store().session(TIMEOUT).wait().unwrap();
        if is_cut {
            stop_receiving(&cluster, follower);
        }
        node.close(TIMEOUT).wait().unwrap();
        let warning = "closing before the sessions have ended";
        assert_eq!(log_events::has_warned(&node, &[warning]), is_cut);
        let cause = "has received nothing from its transport";
        assert_eq!(log_events::has_warned(&node, &[warning, cause]), is_cut);
    }
}

/// LSE-28
#[test]
fn a_node_that_is_dropped_with_a_session_warns() {
    log_events::record();
    for (name, has_session) in [("dropped-idle", false), ("dropped-busy", true)] {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(name, dir.path()).bootstrap_if_all_empty(true);
        let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
        let _session = has_session.then(|| node.store().session(TIMEOUT).wait().unwrap());
        drop(node);
        let warnings = log_events::warnings_with("dropping a node with sessions");
        assert_eq!(warnings.iter().any(|warning| warning.contains(name)), has_session);
    }
}

/// BST-35
#[test]
fn a_node_that_has_received_nothing_names_its_transport() {
    let cluster = open(3);
    let names_transport = || {
        let error = cluster.at(0).wait_ready(Duration::from_millis(50)).wait().err()?;
        let text = error.to_string();
        let blames_others = text.contains("are missing") || text.contains("have not answered");
        blames_others.then(|| text.contains("this node has received nothing from its transport"))
    };
    stop_receiving(&cluster, 0);
    assert_eq!((0..400).find_map(|_| names_transport()), Some(false));

    for is_empty in [false, true] {
        if is_empty { cluster.wipe(0) } else { cluster.crash(0) }.wait().unwrap();
        cluster.start(0).wait().unwrap();
        assert_eq!((0..400).find_map(|_| names_transport()), Some(true));
    }
}

/// REC-82, BST-36: the timeout is hours.
#[test]
fn the_close_of_a_stopping_node_waits_for_the_last_write_of_a_guard() {
    for leaves in [false, true] {
        let cluster = open(3);
        let node = cluster.at(0);
        let guard = node.store().lock("l").acquire().wait().unwrap();
        let stopping = begin(Box::pin(node.stopping()));
        node.begin_stop();
        block_on(stopping);
        assert!(!guard.is_stopping(), "handlers continue during the stop delay");

        let timeout = TIMEOUT * 1000;
        let closed = begin(if leaves { node.leave(timeout) } else { node.close(timeout) });
        block_on(guard.stopping());
        guard.release().then(quorate::Op::put("k", "v")).wait().unwrap();
        block_on(closed).unwrap();
        assert_eq!(value(&cluster.store_at(1), "k").unwrap(), b"v");
    }
}

/// ERR-33, BST-36
#[test]
fn the_store_of_a_dropped_node_says_that_it_was_dropped() {
    for is_closed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new("a", dir.path()).bootstrap_if_all_empty(true);
        let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
        let store = node.store();
        let stopping = begin(Box::pin(node.stopping()));
        if is_closed {
            node.close(TIMEOUT).wait().unwrap();
        }
        drop(node);
        block_on(stopping);

        let errors = [
            store.put("k", "v").wait().unwrap_err(),
            store.get("k").wait().unwrap_err(),
            store.get("k").serializable().wait().unwrap_err(),
            store.watch("k").start().unwrap_err(),
            store.lock("l").acquire().wait().unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.kind(), ErrorKind::Closed);
            assert_eq!(error.to_string().contains("the node was dropped"), !is_closed, "{error}");
        }
    }
}
