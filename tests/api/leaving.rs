//! The planned departure of a member.

use quorate::{ErrorKind, WriteOutcome};

use super::cluster::{ClusterChecks, SOON, TIMEOUT, assert_says, value};
use super::directories::assert_no_data;
use super::log_events::logged;
use super::replicas::{bootstrap, summary, unbootstrapped};

/// MEM-41
#[test]
fn a_leader_and_a_follower_leave_and_can_return() {
    let cluster = bootstrap(3);
    for is_leader in [true, false] {
        let [leader, other, follower] = cluster.roles();
        let member = if is_leader { leader } else { follower };
        let node = cluster.at(member);
        let id = cluster.id(member);
        let store = cluster.store_at(member);
        let session = store.session(TIMEOUT * 100).wait().unwrap();
        store.put("leased", "").lease(session.lease()).wait().unwrap();
        node.leave(TIMEOUT).wait().unwrap();

        let list = cluster.at(other).members().list().wait().unwrap();
        assert_eq!((list.get(id), list.members.len(), list.target_voters), (None, 2, 3));
        assert_eq!(
            cluster.store_at(other).range(..).include_reserved().wait().unwrap().count,
            0,
            "the lease exists"
        );
        assert!(store.get("k").wait().is_err() && session.is_lost());
        assert_eq!(logged(&node, tracing::Level::ERROR), [""; 0]);
        node.leave(TIMEOUT).wait().expect("the call can be repeated");
        cluster.crash(member).wait().unwrap();

        cluster.start(member).wait().unwrap();
        cluster.at(member).wait_ready(TIMEOUT).wait().unwrap();
        assert_eq!(cluster.settle(3).get(id), None);
    }
    cluster.assert_equal_hashes();
}

/// MEM-41
#[test]
fn the_last_voter_closes_and_stays_a_member() {
    let cluster = bootstrap(1);
    let id = cluster.store_at(0).put("k", "v").wait().unwrap().header.member;
    let error = cluster.at(0).leave(TIMEOUT).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
    assert_says(&error, "\"m0\" is the last voter");
    assert_eq!(cluster.store_at(0).get("k").wait().unwrap_err().kind(), ErrorKind::Closed);
    cluster.crash(0).wait().unwrap();
    cluster.start(0).wait().unwrap();
    assert_eq!((cluster.id(0), value(&cluster.store_at(0), "k").unwrap()), (id, b"v".into()));
}

/// MEM-41
#[test]
fn a_member_without_a_quorum_closes_and_stays_a_member() {
    let cluster = bootstrap(2);
    let before = summary(&cluster.list());
    for member in 0..2 {
        cluster.crash(member).wait().unwrap();
    }
    cluster.start(1).wait().unwrap();
    let error = cluster.at(1).leave(SOON * 8).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
    assert_eq!(cluster.store_at(1).get("k").wait().unwrap_err().kind(), ErrorKind::Closed);
    cluster.crash(1).wait().unwrap();
    for member in 0..2 {
        cluster.start(member).wait().unwrap();
    }
    assert_eq!(summary(&cluster.settle(2)), before);
}

/// MEM-41
#[test]
fn a_node_that_searches_only_closes() {
    let cluster = unbootstrapped(2);
    cluster.start(0).wait().unwrap();
    cluster.at(0).leave(TIMEOUT).wait().unwrap();
    assert_eq!(cluster.at(0).bootstrap().wait().unwrap_err().kind(), ErrorKind::Closed);
    assert_no_data(&cluster.dir(0));
}
