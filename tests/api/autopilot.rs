//! Replicas that come, go and move without a call.

use quorate::Config;

use super::cluster::value;
use super::directories::assert_no_data;
use super::founding::assert_unavailable;
use super::routed::{
    ELECTION_TIMEOUT, Name, RoutedCluster, address, assert_says, succeed, summary, wait_for_list,
};

const NAMES: [Name; 3] = ["a", "b", "c"];

/// Lets the leader remove a member soon after it has noticed the silence.
pub(crate) fn remove_soon(config: Config) -> Config {
    config.remove_after(ELECTION_TIMEOUT * 3 / 2)
}

/// Asserts that a member is still listed long after [`remove_soon`] would have removed it.
#[track_caller]
fn assert_stays(cluster: &RoutedCluster, name: Name) {
    cluster.wait_until("the member has been silent for long", || {
        let list = cluster.list();
        let member = list.named(name).expect("the member was removed");
        member.last_heard >= Some(ELECTION_TIMEOUT * 3)
    });
}

/// MEM-38
#[test]
fn a_second_replica_with_a_name_waits_until_the_first_is_silent() {
    let mut cluster = RoutedCluster::found(&NAMES);
    let [_, _, name] = cluster.roles();
    let (id, before) = (cluster.id(name), summary(&cluster.list()));
    let config = Config::new(name, cluster.path("twin")).address("twin:1").seeds(["a:1", "b:1"]);
    let config = config.heartbeat_interval(ELECTION_TIMEOUT / 30);
    cluster.start_at("twin", "twin:1", config.election_timeout(ELECTION_TIMEOUT / 2));
    let reason = format!("at {:?} has the name {name:?} and still responds", address(name));
    assert_unavailable(&cluster, "twin", &reason);
    let refusal = format!("cluster {} has not accepted", cluster.node(name).status().cluster);
    cluster.wait_for_warning("twin", &refusal);
    for _ in 0..20 {
        assert_eq!(cluster.store(name).put("k", "v").wait().unwrap().header.member, id);
    }
    assert_eq!(cluster.warnings("twin", &refusal), 1);
    assert_no_data(&cluster.path("twin"));
    assert_eq!(summary(&cluster.list()), before);

    cluster.stop(name);
    let list = cluster.settle(3);
    assert_eq!((list.get(id), &*list.named(name).unwrap().address), (None, "twin:1"));
    assert_eq!(value(&cluster.store("twin"), "k").unwrap(), b"v");
}

/// MEM-39
#[test]
fn all_members_move_at_once_and_two_swap_their_addresses() {
    let mut cluster = RoutedCluster::found(&NAMES);
    let ids = NAMES.map(|name| cluster.id(name));
    for addresses in [["x:1", "y:1", "z:1"], ["y:1", "x:1", "z:1"]] {
        NAMES.into_iter().for_each(|name| cluster.stop(name));
        cluster.network.set_group("store", &addresses);
        for (name, address) in NAMES.into_iter().zip(addresses) {
            let config = cluster.replica_config(name).address(address).seeds(["store"]);
            cluster.start_at(name, address, config);
        }
        for name in NAMES {
            wait_for_list(cluster.node(name), |list| {
                ids.map(|id| &*list.get(id).unwrap().address) == addresses
            });
            cluster.store(name).put("k", "v").wait().unwrap();
        }
        assert_eq!(NAMES.map(|name| cluster.id(name)), ids);
    }
    cluster.assert_equal_hashes();
}

/// MEM-40
#[test]
fn a_silent_member_is_removed_only_above_the_minimum() {
    let mut cluster = RoutedCluster::found_with(&NAMES, remove_soon);
    let [leader, _, dead] = cluster.roles();
    let id = cluster.id(dead);
    cluster.stop(dead);
    assert_stays(&cluster, dead);

    cluster.start_replica("d");
    wait_for_list(cluster.node("d"), |list| list.get(id).is_none());
    assert!(cluster.settle(3).named("d").is_some());
    assert_eq!(cluster.warnings(leader, "removing a member that stays silent"), 1);
}

/// MEM-42
#[test]
fn the_cluster_keeps_its_number_of_voters_until_a_call_changes_it() {
    let mut cluster = RoutedCluster::found_with(&NAMES, remove_soon);
    let [leader, other, name] = cluster.roles();
    cluster.stop(name);
    cluster.start(name, cluster.replica_config(name).voters(5));
    cluster.wait_for_warning(name, "voters=3;setting=5");
    let members = cluster.members(name);
    for count in [0, 33] {
        let error = members.set_voters(count).wait().unwrap_err();
        assert!(error.is_invalid(), "{error:?}");
        assert_says(&error, "it must be 1 to 32");
    }
    assert_eq!(members.list().wait().unwrap().min_voters, 3);
    assert_eq!(cluster.warnings(leader, "ignored the setting voters"), 0);

    succeed(|| members.set_voters(2));
    assert_eq!(cluster.members(other).list().wait().unwrap().min_voters, 2);
    cluster.wait_for_warning(leader, "voters=2;setting=3");
    cluster.stop(name);
    assert_eq!(cluster.settle(2).named(name), None);
}

/// MEM-43
#[test]
fn without_the_autopilot_only_calls_add_and_remove_members() {
    let mut cluster = RoutedCluster::found_with(&NAMES, |it| remove_soon(it).autopilot(false));
    let before = summary(&cluster.list());
    cluster.start_replica("d");
    assert_unavailable(&cluster, "d", "the autopilot is off: add this node as a member first");
    assert_no_data(&cluster.path("d"));
    assert_eq!(summary(&cluster.list()), before);
    let id = succeed(|| cluster.members("b").invite("d", "d:1"));
    cluster.settle(4);
    assert_eq!(cluster.id("d"), id);

    // A replica without its data returns only at its recorded address.
    cluster.wipe("d");
    cluster.start_replica_at("d", "d:2");
    assert_stays(&cluster, "d");
    cluster.wait_for_obstacle("d", "no member has the name \"d\" and the address \"d:2\"");
    cluster.stop("d");
    cluster.start_replica("d");
    assert_eq!(cluster.settle(4).get(id), None);
}
