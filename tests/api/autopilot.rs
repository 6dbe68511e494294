//! Replicas that come, go and move without a call.

use quorate::members::{MemberList, MemberRole};
use quorate::{Config, ErrorKind, LocalCluster};

use super::bootstrap::assert_unavailable;
use super::cluster::{
    ClusterChecks, ELECTION_TIMEOUT, TIMEOUT, assert_says, quick, succeed, value, wait_for_list,
};
use super::directories::assert_no_data;
use super::replicas::{
    address, bootstrap, bootstrap_with, name, summary, wait_for_obstacle, wait_for_warning,
    warnings,
};

/// Lets the leader remove a member soon after it has noticed the silence.
pub(crate) fn remove_soon(config: Config) -> Config {
    config.remove_after(ELECTION_TIMEOUT * 3 / 2)
}

/// Asserts that a member is still listed long after [`remove_soon`] would have removed it.
#[track_caller]
fn assert_stays(cluster: &LocalCluster, member: usize) {
    cluster.wait_until("the member has been silent for long", || {
        let list = cluster.list();
        let member = list.named(&name(member)).expect("the member was removed");
        member.last_heard >= Some(ELECTION_TIMEOUT * 3)
    });
}

/// MEM-38
#[test]
fn a_second_replica_with_a_name_waits_until_the_first_is_silent() {
    let cluster = bootstrap(3);
    let [_, _, member] = cluster.roles();
    let twin = 3;
    let id = cluster.id(member);
    let before = summary(&cluster.list());
    let config = quick(Config::new(name(member), cluster.dir(twin)));
    let config = config.address("twin:1").seeds(["m0:1", "m1:1"]);
    let config = config.heartbeat_interval(ELECTION_TIMEOUT / 30);
    cluster.start_with(twin, config.election_timeout(ELECTION_TIMEOUT / 2)).wait().unwrap();
    let reason = format!("at {:?} has the name \"m{member}\" and still responds", address(member));
    assert_unavailable(&cluster, twin, &reason);
    let refusal = format!("cluster {} has not accepted", cluster.at(member).status().cluster);
    wait_for_warning(&cluster, twin, &refusal);
    for _ in 0..20 {
        assert_eq!(cluster.store_at(member).put("k", "v").wait().unwrap().header.member, id);
    }
    assert_eq!(warnings(&cluster, twin, &refusal), 1);
    assert_no_data(&cluster.dir(twin));
    assert_eq!(summary(&cluster.list()), before);

    cluster.crash(member).wait().unwrap();
    let list = cluster.settle(3);
    assert_eq!((list.get(id), &*list.named(&name(member)).unwrap().address), (None, "twin:1"));
    assert_eq!(value(&cluster.store_at(twin), "k").unwrap(), b"v");
}

/// MEM-39
#[test]
fn all_members_move_at_once_and_two_swap_their_addresses() {
    let cluster = bootstrap(3);
    let ids = [0, 1, 2].map(|member| cluster.id(member));
    for addresses in [["x:1", "y:1", "z:1"], ["y:1", "x:1", "z:1"]] {
        for member in 0..3 {
            cluster.crash(member).wait().unwrap();
        }
        cluster.network().set_group("store", &addresses);
        for (member, address) in (0..3).zip(addresses) {
            let config = cluster.config(member).address(address).seeds(["store"]);
            cluster.start_with(member, config).wait().unwrap();
        }
        for member in 0..3 {
            wait_for_list(&cluster.at(member), |list| {
                ids.map(|id| &*list.get(id).unwrap().address) == addresses
            });
            cluster.store_at(member).put("k", "v").wait().unwrap();
        }
        assert_eq!([0, 1, 2].map(|member| cluster.id(member)), ids);
    }
    cluster.assert_equal_hashes();
}

/// MEM-40
#[test]
fn a_silent_member_is_removed_only_above_the_minimum() {
    let cluster = bootstrap_with(3, remove_soon);
    let [leader, _, dead] = cluster.roles();
    let id = cluster.id(dead);
    cluster.crash(dead).wait().unwrap();
    assert_stays(&cluster, dead);

    cluster.start(3).wait().unwrap();
    wait_for_list(&cluster.at(3), |list| list.get(id).is_none());
    assert!(cluster.settle(3).named("m3").is_some());
    assert_eq!(warnings(&cluster, leader, "removing an unreachable member"), 1);
}

/// MEM-42
#[test]
fn the_cluster_keeps_its_number_of_voters_until_a_call_changes_it() {
    let cluster = bootstrap_with(3, remove_soon);
    let [leader, other, member] = cluster.roles();
    cluster.crash(member).wait().unwrap();
    cluster.start_with(member, cluster.config(member).voters(5)).wait().unwrap();
    wait_for_warning(&cluster, member, "voters=3;setting=5");
    let members = cluster.at(member).members();
    for count in [0, 33] {
        let error = members.set_voters(count).wait().unwrap_err();
        assert!(error.is_invalid(), "{error:?}");
        assert_says(&error, "it must be 1 to 32");
    }
    assert_eq!(members.list().wait().unwrap().target_voters, 3);
    assert_eq!(warnings(&cluster, leader, "ignored the setting voters"), 0);

    succeed(|| members.set_voters(2));
    assert_eq!(cluster.at(other).members().list().wait().unwrap().target_voters, 2);
    wait_for_warning(&cluster, leader, "voters=2;setting=3");
    // The two voters that remain must both run.
    let is_standby = |list: &MemberList, member| {
        list.named(&name(member)).is_some_and(|member| member.role == MemberRole::Standby)
    };
    cluster.wait_until("a voter is demoted", || (0..3).any(|at| is_standby(&cluster.list(), at)));
    let standby = (0..3).find(|at| is_standby(&cluster.list(), *at)).unwrap();
    cluster.crash(standby).wait().unwrap();
    assert_eq!(cluster.settle(2).named(&name(standby)), None);
}

/// MEM-43
#[test]
fn without_the_autopilot_only_calls_add_and_remove_members() {
    let cluster = bootstrap_with(3, |config| remove_soon(config).autopilot(false));
    let before = summary(&cluster.list());
    cluster.start(3).wait().unwrap();
    assert_unavailable(&cluster, 3, "the autopilot is off: add this node as a member first");
    assert_no_data(&cluster.dir(3));
    assert_eq!(summary(&cluster.list()), before);
    let id = succeed(|| cluster.at(1).members().invite("m3", "m3:1"));
    cluster.settle(4);
    assert_eq!(cluster.id(3), id);

    // A replica without its data returns only at its recorded address.
    cluster.wipe(3).wait().unwrap();
    cluster.start_with(3, cluster.config(3).address("m3:2")).wait().unwrap();
    assert_stays(&cluster, 3);
    wait_for_obstacle(&cluster, 3, "no member has the name \"m3\" and the address \"m3:2\"");
    cluster.crash(3).wait().unwrap();
    cluster.start(3).wait().unwrap();
    assert_eq!(cluster.settle(4).get(id), None);
}

/// MEM-45
#[test]
fn close_fails_if_no_standby_has_taken_the_vote() {
    let cluster = with_standby_but_no_quorum();
    let node = cluster.at(0);
    let error = node.close(TIMEOUT).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert_says(&error, "no standby has taken its vote (it has no Raft leader)");
    assert_eq!(node.store().get("k").wait().unwrap_err().kind(), ErrorKind::Closed);
    node.close(TIMEOUT).wait().unwrap();
}

/// MEM-45
#[test]
fn a_local_member_restarts_although_it_has_kept_its_vote() {
    let cluster = with_standby_but_no_quorum();
    cluster.restart(0).wait().unwrap();
    assert!(cluster.running().contains(&0));
}

/// Returns a cluster with the voters 0 and 1 and a standby, in which member 1 has just crashed.
fn with_standby_but_no_quorum() -> LocalCluster {
    let cluster = bootstrap(2);
    let standby = cluster.add().wait().unwrap();
    wait_for_list(&cluster.at(0), |list| {
        list.named(&name(standby)).is_some_and(|member| member.has_final_role)
    });
    cluster.crash(1).wait().unwrap();
    cluster
}
