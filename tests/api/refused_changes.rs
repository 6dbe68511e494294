//! Changes of the members that are refused: each has its own error, and the list stays the same.

use std::fmt::Debug;
use std::time::Duration;

use quorate::{Call, Config, Error, Node, NodeId, WriteOutcome};

use super::directories::assert_no_data;
use super::routed::{RoutedCluster, address, assert_says, succeed, summary};

#[track_caller]
fn assert_refused<T: Debug>(
    cluster: &RoutedCluster,
    change: Call<T>,
    is_expected: fn(&Error) -> bool,
    text: &str,
) {
    let before = summary(&cluster.list());
    let error = change.wait().unwrap_err();
    assert!(is_expected(&error) && error.outcome() == WriteOutcome::NotApplied, "{error:?}");
    assert_says(&error, text);
    assert_eq!(summary(&cluster.list()), before);
}

/// `MEM-6`, `MEM-8`, `ERR-21`
#[test]
fn an_id_that_is_not_there() {
    let cluster = RoutedCluster::found(&["a"]);
    let (members, is_missing) = (cluster.members("a"), Error::is_member_not_found);
    let (unknown, removed) = (NodeId::new(7), succeed(|| members.invite("b", "b:1")));
    succeed(|| members.remove(removed));
    for id in [unknown, NodeId::new(0), removed] {
        let text = format!("no member has the id {id}");
        assert_refused(&cluster, members.promote(id), is_missing, &text);
        assert_refused(&cluster, members.demote(id), is_missing, &text);
        assert_refused(&cluster, members.set_address(id, "x:1"), is_missing, &text);
        assert_refused(&cluster, members.replace(id, "x", "x:1"), is_missing, &text);
        assert_refused(&cluster, members.may_stop(id), is_missing, &text);
    }
    assert_refused(&cluster, members.remove(unknown), is_missing, "no member has the id");
}

/// `MEM-6`, `ERR-17`
#[test]
fn a_name_or_an_address_twice() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let b = cluster.add_voter("b");
    let (members, exists) = (cluster.members("b"), Error::is_member_exists);
    let (name, address) = ("has the name \"a\" already", "\"a\" has the address \"a:1\" already");
    assert_refused(&cluster, members.invite("a", "x:1"), exists, name);
    assert_refused(&cluster, members.invite("x", "a:1"), exists, address);
    assert_refused(&cluster, members.replace(b, "a", "x:1"), exists, name);
    assert_refused(&cluster, members.replace(b, "x", "a:1"), exists, address);
    assert_refused(&cluster, members.set_address(b, "a:1"), exists, address);
    // After the member has started, the same call no longer counts as a retry.
    assert_refused(&cluster, members.invite("b", "b:1"), exists, "has the name \"b\" already");
}

/// `MEM-7`, `MEM-20`
#[test]
fn an_invalid_argument_or_too_many_invitations() {
    let cluster = RoutedCluster::found(&["a"]);
    let (members, id, invalid) = (cluster.members("a"), cluster.id("a"), Error::is_invalid);
    let index = cluster.node("a").status().last_index;
    assert_refused(&cluster, members.replace(id, "", "x:1"), invalid, "the name is empty");
    assert_refused(&cluster, members.invite("x".repeat(256), "x:1"), invalid, "255");
    assert_refused(&cluster, members.replace(id, "x", ""), invalid, "the address is empty");
    assert_refused(&cluster, members.set_address(id, ""), invalid, "the address is empty");
    assert_refused(&cluster, members.set_address(id, "x".repeat(1_025)), invalid, "1024");
    assert_eq!(cluster.node("a").status().last_index, index, "a request was proposed");

    for name in ["b", "c"] {
        succeed(|| members.invite(name, address(name)));
    }
    let text = "too many members are joining";
    assert_refused(&cluster, members.invite("d", "d:1"), Error::is_overloaded, text);
}

/// `MEM-13`, `MEM-16`, `ERR-19`
#[test]
fn the_last_voter_or_a_lagging_learner() {
    let cluster = RoutedCluster::found(&["a"]);
    let (members, id) = (cluster.members("a"), cluster.id("a"));
    let learner = succeed(|| members.invite("b", "b:1"));
    for change in [members.remove(id), members.demote(id)] {
        assert_refused(&cluster, change, Error::is_no_quorum, "\"a\" is the last voter");
    }
    let text = "learner \"b\" has not caught up";
    assert_refused(&cluster, members.promote(learner), Error::is_unavailable, text);
    // `MEM-11`: the member that never starts does not count.
    cluster.store("a").put("k", "v").wait().unwrap();
}

/// `MEM-14`, `ERR-19`
#[test]
fn a_change_that_leaves_no_quorum() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    let [leader, follower, down] = cluster.roles();
    let (members, down_id) = (cluster.members(follower), cluster.id(down));
    cluster.stop(down);
    let text = format!("would have no quorum, because it would lack {down}:");
    for id in [cluster.id(follower), cluster.id(leader)] {
        for change in [members.remove(id), members.demote(id), members.set_address(id, "x:1")] {
            assert_refused(&cluster, change, Error::is_no_quorum, &text);
        }
        assert!(!members.may_stop(id).wait().unwrap());
    }
    cluster.wait_until("the member may stop", || members.may_stop(down_id).wait().unwrap());
}

/// `MEM-28`: the node at the address is not the member, so it must not get its vote.
#[test]
fn the_address_of_a_stranger() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    let [leader, moved, _] = cluster.roles();
    let (members, id) = (cluster.members(leader), cluster.id(moved));
    // It has the same name, but no data.
    cluster.start_at("copy", "copy:1", Config::new(moved, cluster.path("copy")).address("copy:1"));
    let config = cluster.config("stranger").found_if_all_empty(true);
    let stranger = Node::open(config, cluster.network.endpoint("stranger:1")).wait().unwrap();

    for address in ["stranger:1", "copy:1"] {
        let text = format!("{moved:?} has not responded at the address {address:?}");
        assert_refused(&cluster, members.set_address(id, address), Error::is_unavailable, &text);
        cluster.store(moved).put("k", "v").wait().unwrap();
    }
    assert_eq!(stranger.store().range(..).wait().unwrap().count, 0);
    assert_eq!(cluster.node("copy").status().keys, 0);
}

/// `MEM-29`, `MEM-43`
#[test]
fn an_expired_invitation() {
    let mut cluster = RoutedCluster::found_with(&["a"], |config| {
        config.autopilot(false).invitation_ttl(Duration::from_secs(1))
    });
    succeed(|| cluster.members("a").invite("b", "b:1"));
    let before = summary(&cluster.settle(1));
    cluster.start_replica("b");
    cluster.wait_for_obstacle("b", "add this node as a member first");
    assert_no_data(&cluster.path("b"));
    assert_eq!(summary(&cluster.list()), before);
}

/// `MEM-29`, `MEM-43`
#[test]
fn an_invitation_for_another_name_or_address() {
    let mut cluster = RoutedCluster::found_with(&["a"], |config| config.autopilot(false));
    let id = succeed(|| cluster.members("a").invite_learner("b", "b:1"));
    let before = summary(&cluster.list());
    for (name, address) in [("c", "b:1"), ("b", "b:2")] {
        cluster.start_replica_at(name, address);
        cluster.wait_for_obstacle(name, "add this node as a member first");
        assert_no_data(&cluster.path(name));
        cluster.stop(name);
    }
    assert_eq!(summary(&cluster.list()), before);

    cluster.start_replica("b");
    assert_eq!(cluster.store("b").put("k", "v").wait().unwrap().header.member, id);
}
