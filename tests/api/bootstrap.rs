//! How a cluster begins, and when it must not.

use std::thread;

use futures_executor::block_on;
use futures_util::future::join;
use quorate::members::MemberState;
use quorate::{ErrorKind, LocalCluster, Outage, WriteOutcome};

use super::closing::begin;
use super::cluster::{ClusterChecks, SOON, assert_says, start_all, value};
use super::directories::{assert_no_data, contents};
use super::replicas::{
    add_voter, address, bare_config, bootstrap, name, summary, unbootstrapped, wait_for_obstacle,
    wait_for_warning, warnings,
};

/// Asserts that a write and `wait_ready` time out with a reason, and that the write has no effect.
#[track_caller]
pub(crate) fn assert_unavailable(cluster: &LocalCluster, member: usize, reason: &str) {
    wait_for_obstacle(cluster, member, reason);
    let put = cluster.store_at(member).put("refused", "v").timeout(SOON);
    let (put, ready) = block_on(join(put, cluster.at(member).wait_ready(SOON)));
    for error in [ready.unwrap_err(), put.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error:?}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
        assert_says(&error, reason);
    }
    assert!(!cluster.at(member).status().is_ready);
}

/// BST-19
#[test]
fn empty_replicas_wait_for_one_call_of_bootstrap() {
    let cluster = unbootstrapped(3);
    start_all(&cluster, 3);
    let ids = [0, 1, 2].map(|member| cluster.id(member));
    assert_unavailable(&cluster, 0, "if the cluster is new, run `quorate bootstrap`");
    for member in 0..3 {
        let status = cluster.at(member).status();
        assert_eq!((status.state, status.cluster.get()), (MemberState::Searching, 0));
        assert_no_data(&cluster.dir(member));
    }

    cluster.at(1).bootstrap().wait().unwrap();
    let before = summary(&cluster.settle(3));
    assert_eq!([0, 1, 2].map(|member| cluster.id(member)), ids);
    assert_eq!(value(&cluster.store_at(0), "refused"), None);
    for member in 0..3 {
        let error = cluster.at(member).bootstrap().wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ClusterExists, "{error:?}");
        assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error:?}");
        let status = cluster.at(member).status();
        assert_says(&error, &format!("this node has the data of cluster {}", status.cluster));
        assert_eq!(
            (status.state, status.obstacle, status.healings),
            (MemberState::Active, None, 0)
        );
    }
    assert_eq!(summary(&cluster.list()), before);
}

/// BST-19: The member at the seed has no quorum, so the empty node cannot simply join.
#[test]
fn bootstrap_fails_if_a_seed_has_data() {
    let cluster = bootstrap(2);
    let id = cluster.at(1).status().cluster;
    cluster.wipe(0).wait().unwrap();
    cluster.start(0).wait().unwrap();
    let error = cluster.at(0).bootstrap().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ClusterExists, "{error:?}");
    assert_says(&error, &format!("\"m1\" at \"m1:1\" has the data of cluster {id}"));
    assert_eq!(cluster.at(0).status().state, MemberState::Searching);
    assert_no_data(&cluster.dir(0));
}

/// BST-19
#[test]
fn the_wiped_first_member_of_a_grown_cluster_bootstraps_nothing() {
    let cluster = unbootstrapped(1);
    let first = bare_config(&cluster, 0).address("m0:1");
    cluster.start_with(0, first.clone()).wait().unwrap();
    cluster.at(0).bootstrap().wait().unwrap();
    cluster.store_at(0).put("k", "v").wait().unwrap();
    for _ in 0..2 {
        add_voter(&cluster);
    }
    cluster.crash(1).wait().unwrap();
    cluster.crash(2).wait().unwrap();
    cluster.wipe(0).wait().unwrap();
    cluster.start_with(0, first).wait().unwrap();
    assert_unavailable(&cluster, 0, "if the cluster is new, call bootstrap");
    assert_eq!(cluster.at(0).status().state, MemberState::Searching);
    assert_no_data(&cluster.dir(0));

    // It has no seeds, but the others probe it (MEM-37).
    cluster.start(1).wait().unwrap();
    cluster.start(2).wait().unwrap();
    cluster.settle(3);
    assert_eq!(value(&cluster.store_at(0), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store_at(0), "refused"), None);
}

/// BST-20
#[test]
fn a_cluster_opens_with_a_majority() {
    let cluster = unbootstrapped(3);
    cluster.start(0).wait().unwrap();
    cluster.at(0).bootstrap().wait().unwrap();
    assert_unavailable(&cluster, 0, "has 1 of 3 voters, and opens with 2");
    assert_eq!(cluster.at(0).status().state, MemberState::Bootstrapping);
    assert_eq!(
        cluster.store_at(0).get("k").timeout(SOON).wait().unwrap_err().kind(),
        ErrorKind::Timeout
    );

    // The bootstrap node keeps waiting after a restart.
    cluster.crash(0).wait().unwrap();
    cluster.start(0).wait().unwrap();
    assert_eq!(cluster.at(0).status().state, MemberState::Bootstrapping);
    let put = begin(cluster.store_at(0).put("k", "v"));
    cluster.start(1).wait().unwrap();
    block_on(put).unwrap();
    assert_eq!(cluster.settle(2).target_voters, 3);

    cluster.start(2).wait().unwrap();
    cluster.settle(3);
    assert_eq!(value(&cluster.store_at(2), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store_at(2), "refused"), None);
}

/// BST-20
#[test]
fn several_bootstrap_nodes_end_in_one_cluster() {
    let cluster = unbootstrapped(3);
    for member in 0..3 {
        cluster.network().set_outage(&address(member), Outage::Total);
        cluster.start(member).wait().unwrap();
    }
    thread::scope(|scope| {
        for node in [0, 1, 2].map(|member| cluster.at(member)) {
            scope.spawn(move || node.bootstrap().wait().unwrap());
        }
    });
    let [a, b, c] = [0, 1, 2].map(|member| cluster.at(member).status().cluster);
    assert!(a != b && b != c && a != c);
    let puts = [0, 1, 2].map(|member| begin(cluster.store_at(member).put(name(member), "v")));

    for member in 0..3 {
        cluster.network().end_outage(&address(member));
    }
    let [a, b, c] = puts.map(|put| block_on(put).unwrap().header.cluster);
    assert!(a == b && b == c);
    cluster.settle(3);
    assert_eq!(cluster.store_at(0).range(..).wait().unwrap().count, 3);
    cluster.assert_equal_hashes();
}

/// BST-21
#[test]
fn replicas_bootstrap_by_themselves_only_if_all_are_empty() {
    let cluster = unbootstrapped(3);
    cluster.network().set_group("store", &["m0:1", "m1:1", "m2:1"]);
    // Two voters would be enough, but the seed leads to three nodes.
    let start = |member| {
        let config = cluster.config(member).seeds(["store"]).voters(2);
        cluster.start_with(member, config.bootstrap_if_all_empty(true)).wait().unwrap();
    };
    for member in 0..2 {
        start(member);
    }
    let reason = "needs all of its replicas once, and the seeds [\"store\"] have not answered";
    for member in 0..2 {
        assert_unavailable(&cluster, member, reason);
    }
    start(2);
    let id = cluster.store_at(2).put("k", "v").wait().unwrap().header.cluster;
    cluster.at(0).members().set_voters(3).wait().unwrap();
    cluster.settle(3);

    for member in 0..2 {
        cluster.wipe(member).wait().unwrap();
    }
    for member in 0..2 {
        start(member);
    }
    assert_unavailable(&cluster, 0, &format!("cluster {id} has no Raft leader"));
    for member in 0..2 {
        assert_no_data(&cluster.dir(member));
    }
}

/// `BST-25`, `BST-8`
#[test]
fn two_wiped_members_leave_no_quorum_until_an_operator_bootstraps_anew() {
    // The member cannot tell whether an operator has removed the other directories on purpose.
    const REMEDY: &str = "unless you have chosen another history; if their data is lost or \
                          unwanted, back up the remaining member that has applied the most before \
                          you stop it, move all directories away, and bootstrap a new cluster \
                          from the backup";
    let cluster = bootstrap(3);
    let old = cluster.store_at(2).put("k", "v").wait().unwrap().header.cluster;
    cluster.stop(2).wait().unwrap();
    for member in 0..2 {
        cluster.wipe(member).wait().unwrap();
    }
    for member in 0..2 {
        cluster.start(member).wait().unwrap();
    }
    assert_unavailable(&cluster, 0, "no replica that has answered has data");

    cluster.start(2).wait().unwrap();
    let files = contents(&cluster.dir(2));
    let no_leader = format!("cluster {old} has no Raft leader");
    let no_quorum = "have lost their data, so the cluster has no quorum";
    for (member, reason) in [(0, &*no_leader), (1, &no_leader), (2, no_quorum)] {
        wait_for_warning(&cluster, member, reason);
        assert!(warnings(&cluster, member, REMEDY) > 0);
        assert!(wait_for_obstacle(&cluster, member, reason).contains(REMEDY));
        assert_unavailable(&cluster, member, reason);
    }
    for member in 0..2 {
        assert_no_data(&cluster.dir(member));
    }
    assert!(contents(&cluster.dir(2)) == files, "a file of the last member was changed");

    let backup = cluster.path("backup");
    cluster.at(2).backup(&backup).wait().unwrap();
    assert_eq!(
        cluster.at(0).bootstrap_from(&backup).wait().unwrap_err().kind(),
        ErrorKind::ClusterExists
    );
    cluster.wipe(2).wait().unwrap();
    cluster.start(2).wait().unwrap();
    cluster.wait_until("member 0 has heard that member 2 is empty", || {
        let result = cluster.at(0).bootstrap_from(&backup).wait();
        result
            .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::ClusterExists, "{error:?}"))
            .is_ok()
    });
    cluster.settle(3);
    assert_eq!(value(&cluster.store_at(1), "k").unwrap(), b"v");
    assert_eq!(value(&cluster.store_at(1), "refused"), None);
    assert_ne!(cluster.store_at(2).put("k", "w").wait().unwrap().header.cluster, old);
}
