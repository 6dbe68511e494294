//! The planned departure of a member.

use super::cluster::{TIMEOUT, value};
use super::directories::assert_no_data;
use super::log_events::logged;
use super::routed::{RoutedCluster, SOON, assert_says, summary};

/// MEM-41
#[test]
fn a_leader_and_a_follower_leave_and_can_return() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    for is_leader in [true, false] {
        let [leader, other, follower] = cluster.roles();
        let name = if is_leader { leader } else { follower };
        let (node, id, store) = (cluster.node(name), cluster.id(name), cluster.store(name));
        let session = store.session(TIMEOUT * 100).wait().unwrap();
        let _guard = store.lock("l").acquire(&session).wait().unwrap();
        node.leave(TIMEOUT).wait().unwrap();

        let list = cluster.members(other).list().wait().unwrap();
        assert_eq!((list.get(id), list.members.len(), list.min_voters), (None, 2, 3));
        assert_eq!(cluster.store(other).range(..).wait().unwrap().count, 0, "the lock is held");
        assert!(store.get("k").wait().is_err() && session.is_lost());
        assert_eq!(logged(node, tracing::Level::ERROR), [""; 0]);
        node.leave(TIMEOUT).wait().expect("the call can be repeated");
        cluster.stop(name);

        cluster.start_replica(name);
        cluster.node(name).wait_ready(TIMEOUT).wait().unwrap();
        assert_eq!(cluster.settle(3).get(id), None);
    }
    cluster.assert_equal_hashes();
}

/// MEM-41
#[test]
fn the_last_voter_closes_and_stays_a_member() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let id = cluster.store("a").put("k", "v").wait().unwrap().header.member;
    let error = cluster.node("a").leave(TIMEOUT).wait().unwrap_err();
    assert!(error.is_no_quorum() && !error.is_unknown(), "{error:?}");
    assert_says(&error, "\"a\" is the last voter");
    assert!(cluster.store("a").get("k").wait().unwrap_err().is_closed());
    cluster.stop("a");
    cluster.start_replica("a");
    assert_eq!((cluster.id("a"), value(&cluster.store("a"), "k").unwrap()), (id, b"v".into()));
}

/// MEM-41
#[test]
fn a_member_without_a_quorum_closes_and_stays_a_member() {
    let mut cluster = RoutedCluster::found(&["a", "b"]);
    let before = summary(&cluster.list());
    ["a", "b"].into_iter().for_each(|name| cluster.stop(name));
    cluster.start_replica("b");
    let error = cluster.node("b").leave(SOON * 8).wait().unwrap_err();
    assert!(error.is_timeout() && !error.is_unknown(), "{error:?}");
    assert!(cluster.store("b").get("k").wait().unwrap_err().is_closed());
    cluster.stop("b");
    ["a", "b"].into_iter().for_each(|name| cluster.start_replica(name));
    assert_eq!(summary(&cluster.settle(2)), before);
}

/// MEM-41
#[test]
fn a_node_that_searches_only_closes() {
    let mut cluster = RoutedCluster::new(&["a", "b"]);
    cluster.start_replica("a");
    cluster.node("a").leave(TIMEOUT).wait().unwrap();
    assert!(cluster.node("a").found().wait().unwrap_err().is_closed());
    assert_no_data(&cluster.path("a"));
}
