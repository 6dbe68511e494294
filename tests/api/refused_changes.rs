//! Changes of the members that are refused: each has its own error, and the list stays the same.

use std::fmt::Debug;
use std::time::Duration;

use quorate::{Call, Config, ErrorKind, LocalCluster, Node, NodeId, WriteOutcome};

use super::cluster::{ClusterChecks, assert_says, succeed};
use super::directories::assert_no_data;
use super::replicas::{
    add_voter, address, bare_config, bootstrap, bootstrap_with, name, summary, wait_for_obstacle,
};

#[track_caller]
fn assert_refused<T: Debug>(cluster: &LocalCluster, change: Call<T>, kind: ErrorKind, text: &str) {
    let before = summary(&cluster.list());
    let error = change.wait().unwrap_err();
    assert!(error.kind() == kind && error.outcome() == WriteOutcome::NotApplied, "{error:?}");
    assert_says(&error, text);
    assert_eq!(summary(&cluster.list()), before);
}

/// `MEM-6`, `MEM-8`, `ERR-21`
#[test]
fn an_id_that_is_not_there() {
    let cluster = bootstrap(1);
    let members = cluster.at(0).members();
    let missing = ErrorKind::MemberNotFound;
    let unknown = NodeId::new(7);
    let removed = succeed(|| members.invite("m1", "m1:1"));
    succeed(|| members.remove(removed));
    for id in [unknown, NodeId::new(0), removed] {
        let text = format!("no member has the id {id}");
        assert_refused(&cluster, members.promote(id), missing, &text);
        assert_refused(&cluster, members.demote(id), missing, &text);
        assert_refused(&cluster, members.set_address(id, "x:1"), missing, &text);
        assert_refused(&cluster, members.replace(id, "x", "x:1"), missing, &text);
        assert_refused(&cluster, members.may_stop(id), missing, &text);
    }
    assert_refused(&cluster, members.remove(unknown), missing, "no member has the id");
}

/// `MEM-6`, `ERR-17`
#[test]
fn a_name_or_an_address_twice() {
    let cluster = bootstrap(1);
    let b = add_voter(&cluster);
    let members = cluster.at(1).members();
    let exists = ErrorKind::MemberExists;
    let name = "has the name \"m0\" already";
    let address = "\"m0\" has the address \"m0:1\" already";
    assert_refused(&cluster, members.invite("m0", "x:1"), exists, name);
    assert_refused(&cluster, members.invite("x", "m0:1"), exists, address);
    assert_refused(&cluster, members.replace(b, "m0", "x:1"), exists, name);
    assert_refused(&cluster, members.replace(b, "x", "m0:1"), exists, address);
    assert_refused(&cluster, members.set_address(b, "m0:1"), exists, address);
    // After the member has started, the same call no longer counts as a retry.
    assert_refused(&cluster, members.invite("m1", "m1:1"), exists, "has the name \"m1\" already");
}

/// `MEM-7`, `MEM-20`
#[test]
fn an_invalid_argument_or_too_many_invitations() {
    let cluster = bootstrap(1);
    let members = cluster.at(0).members();
    let id = cluster.id(0);
    let invalid = ErrorKind::Invalid;
    let index = cluster.at(0).status().raft.last_index;
    assert_refused(&cluster, members.replace(id, "", "x:1"), invalid, "the name is empty");
    assert_refused(&cluster, members.invite("x".repeat(256), "x:1"), invalid, "255");
    assert_refused(&cluster, members.replace(id, "x", ""), invalid, "the address is empty");
    assert_refused(&cluster, members.set_address(id, ""), invalid, "the address is empty");
    assert_refused(&cluster, members.set_address(id, "x".repeat(1_025)), invalid, "1024");
    assert_eq!(cluster.at(0).status().raft.last_index, index, "a request was proposed");

    for member in [1, 2] {
        succeed(|| members.invite(name(member), address(member)));
    }
    let text = "too many members are joining";
    assert_refused(&cluster, members.invite("m3", "m3:1"), ErrorKind::Overloaded, text);
}

/// `MEM-13`, `MEM-16`, `ERR-19`
#[test]
fn the_last_voter_or_a_lagging_learner() {
    let cluster = bootstrap(1);
    let members = cluster.at(0).members();
    let id = cluster.id(0);
    let learner = succeed(|| members.invite("m1", "m1:1"));
    for change in [members.remove(id), members.demote(id)] {
        assert_refused(&cluster, change, ErrorKind::NoQuorum, "\"m0\" is the last voter");
    }
    let text = "learner \"m1\" has not caught up";
    assert_refused(&cluster, members.promote(learner), ErrorKind::Unavailable, text);
    // `MEM-11`: the member that never starts does not count.
    cluster.store_at(0).put("k", "v").wait().unwrap();
}

/// `MEM-14`, `ERR-19`
#[test]
fn a_change_that_leaves_no_quorum() {
    let cluster = bootstrap(3);
    let [leader, follower, down] = cluster.roles();
    let members = cluster.at(follower).members();
    let down_id = cluster.id(down);
    cluster.crash(down).wait().unwrap();
    let text = format!("would have no quorum, because it would lack m{down}:");
    for id in [cluster.id(follower), cluster.id(leader)] {
        for change in [members.remove(id), members.demote(id), members.set_address(id, "x:1")] {
            assert_refused(&cluster, change, ErrorKind::NoQuorum, &text);
        }
        assert!(!members.may_stop(id).wait().unwrap());
    }
    cluster.wait_until("the member may stop", || members.may_stop(down_id).wait().unwrap());
}

/// `MEM-28`: the node at the address is not the member, so it must not get its vote.
#[test]
fn the_address_of_a_stranger() {
    let cluster = bootstrap(3);
    let [leader, moved, _] = cluster.roles();
    let members = cluster.at(leader).members();
    let id = cluster.id(moved);
    // It has the same name, but no data.
    let copy = 3;
    let stranger = 4;
    let config = Config::new(name(moved), cluster.dir(copy)).address("copy:1");
    cluster.start_with(copy, config).wait().unwrap();
    let config = bare_config(&cluster, stranger).address("stranger:1").bootstrap_if_all_empty(true);
    let stranger = Node::open(config, cluster.network().endpoint()).wait().unwrap();

    for address in ["stranger:1", "copy:1"] {
        let text = format!("\"m{moved}\" has not responded at the address {address:?}");
        assert_refused(&cluster, members.set_address(id, address), ErrorKind::Unavailable, &text);
        cluster.store_at(moved).put("k", "v").wait().unwrap();
    }
    assert_eq!(stranger.store().range(..).wait().unwrap().count, 0);
    assert_eq!(cluster.at(copy).status().store.keys, 0);
}

/// `MEM-29`, `MEM-43`
#[test]
fn an_expired_invitation() {
    let cluster =
        bootstrap_with(1, |config| config.autopilot(false).invitation_ttl(Duration::from_secs(1)));
    succeed(|| cluster.at(0).members().invite("m1", "m1:1"));
    let before = summary(&cluster.settle(1));
    cluster.start(1).wait().unwrap();
    wait_for_obstacle(&cluster, 1, "add this node as a member first");
    assert_no_data(&cluster.dir(1));
    assert_eq!(summary(&cluster.list()), before);
}

/// `MEM-29`, `MEM-43`
#[test]
fn an_invitation_for_another_name_or_address() {
    let cluster = bootstrap_with(1, |config| config.autopilot(false));
    let id = succeed(|| cluster.at(0).members().invite_learner("m1", "m1:1"));
    let before = summary(&cluster.list());
    for (member, address) in [(2, "m1:1"), (1, "m1:2")] {
        cluster.start_with(member, cluster.config(member).address(address)).wait().unwrap();
        wait_for_obstacle(&cluster, member, "add this node as a member first");
        assert_no_data(&cluster.dir(member));
        cluster.crash(member).wait().unwrap();
    }
    assert_eq!(summary(&cluster.list()), before);

    cluster.start(1).wait().unwrap();
    assert_eq!(cluster.store_at(1).put("k", "v").wait().unwrap().header.member, id);
}
