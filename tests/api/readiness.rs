//! When a member is ready.

use futures_executor::block_on;
use quorate::members::MemberRole;

use super::cluster::{TIMEOUT, value};
use super::routed::{RoutedCluster, SOON, assert_says, succeed};

/// `MEM-11`, `MEM-36`
#[test]
fn a_rolling_update_without_volumes_keeps_the_quorum() {
    let mut cluster =
        RoutedCluster::found_with(&["a", "b", "c"], |it| it.promotion_delay(TIMEOUT * 10));
    cluster.store("a").put("k", "v").wait().unwrap();
    for name in ["a", "b", "c"] {
        cluster.wipe(name);
        cluster.start_replica(name);
        cluster.node(name).wait_ready(TIMEOUT).wait().unwrap();
        let list = cluster.members(name).list_local().wait().unwrap();
        assert!(list.members.iter().all(|it| it.role == MemberRole::Voter), "{list:#?}");
        assert_eq!(list.members.len(), 3);
    }
    assert_eq!(value(&cluster.store("c"), "k").unwrap(), b"v");
}

/// `MEM-36`
#[test]
fn a_new_member_is_ready_when_it_votes_or_is_meant_to_stay_a_learner() {
    let mut cluster = RoutedCluster::found_with(&["a"], |it| it.promotion_delay(TIMEOUT * 10));
    let members = cluster.members("a");
    for name in ["b", "c"] {
        cluster.start_replica(name);
        let node = cluster.node(name);
        node.store().get("k").wait().unwrap();
        assert!(!node.status().is_ready);
        let error = block_on(node.wait_ready(SOON * 10)).unwrap_err();
        assert_says(&error, "before this member counted for the quorum");

        std::thread::scope(|scope| {
            let ready = scope.spawn(|| node.wait_ready(TIMEOUT).wait());
            let id = node.id();
            succeed(|| if name == "b" { members.demote(id) } else { members.promote(id) });
            ready.join().unwrap().unwrap();
        });
        assert!(node.status().is_ready);
    }
    cluster.node("b").close(TIMEOUT).wait().unwrap();
    assert!(!cluster.node("b").status().is_ready);
}
