//! Founding a cluster.

use super::{ELECTION, MemberScenario};
use crate::Seed;
use crate::rng::SimRng;
use crate::world::process::PowerFailure;
use quorate::members::MemberState;
use quorate::{ClusterId, Config};

fn if_all_empty(config: Config) -> Config {
    config.found_if_all_empty(true)
}

impl MemberScenario {
    fn found_at(&self, name: &str) -> quorate::Result<()> {
        self.finish(self.found(name).unwrap())
    }

    fn cluster_of(&self, name: &str) -> ClusterId {
        self.inspect(name, |core| core.address().cluster)
    }

    #[track_caller]
    fn assert_states(&self, names: &[&str], state: MemberState) {
        names.iter().for_each(|name| assert_eq!(self.state(name).unwrap(), state, "{name}"));
    }
}

/// BST-19
#[test]
fn empty_replicas_wait_for_the_call_and_a_second_call_is_refused() {
    let it = MemberScenario::unfounded(3, |config| config);
    it.advance(ELECTION * 10);
    it.assert_states(&["a", "b", "c"], MemberState::Searching);
    it.assert_obstacle("a", "call found");
    it.found_at("b").unwrap();
    it.settle_with_voters("a b c");
    assert!(it.found_at("b").unwrap_err().is_cluster_exists());

    // An empty replica learns from its seeds that a cluster exists, even while there is no leader
    // that could add the replica.
    it.crash("a").unwrap();
    it.wipe("c").unwrap();
    it.start_and_wait("c");
    let error = it.found_at("c").unwrap_err();
    assert!(error.is_cluster_exists() && error.to_string().contains("\"b\""), "{error}");
    it.settle_with_voters("a b c");
}

/// BST-20
#[test]
fn a_cluster_serves_nothing_until_a_majority_of_its_replicas_vote() {
    let it = MemberScenario::unfounded(5, |config| config);
    ["c", "d", "e"].into_iter().for_each(|name| it.crash(name).unwrap());
    it.found_at("a").unwrap();
    it.wait_until(|| it.satisfies("b", |core| core.machine().conf().voters.len() == 2));
    for name in ["a", "b"] {
        let store = it.store(name).unwrap();
        let error = it.block_on(store.put("key", "1")).unwrap().unwrap_err();
        assert!(error.to_string().contains("has 2 of 5 voters, and opens with 3"), "{error}");
        assert!(it.block_on(store.get("key")).unwrap().is_err());
    }
    it.assert_states(&["a", "b"], MemberState::Founding);
    it.start_and_wait("c");
    it.put("a", 1);
    it.settle_with_voters("a b c d e");
}

/// Partitions the replicas into `groups`, founds a cluster in each, and heals the network.
fn found_in_groups(count: usize, groups: &[&str]) -> MemberScenario {
    let it = MemberScenario::unfounded(count, |config| config);
    let names = it.names();
    let group_of = |name: &str| groups.iter().position(|it| it.contains(name));
    for (from, to) in names.iter().flat_map(|from| names.iter().map(move |to| (from, to))) {
        if group_of(from) != group_of(to) {
            it.cut(from, to).unwrap();
        }
    }
    let founders = || groups.iter().map(|group| group.split_at(1).0);
    founders().for_each(|name| it.found_at(name).unwrap());
    it.advance(ELECTION * 3);
    assert_ne!(it.cluster_of("a"), it.cluster_of("c"));
    it.heal();
    it
}

/// BST-20
#[test]
fn several_founders_end_in_one_cluster() {
    let cases: [(usize, &[&str]); 5] = [
        (3, &["a", "b", "c"]),
        (3, &["a", "bc"]),
        (5, &["ab", "cd"]),
        (5, &["a", "bc"]),
        (5, &["ab", "cde"]),
    ];
    for (count, groups) in cases {
        let it = found_in_groups(count, groups);
        let names = it.names();
        it.put("a", 1);
        it.settle_with_voters(&names.join(" "));
        assert!(names.iter().all(|name| it.cluster_of(name) == it.cluster_of("a")), "{groups:?}");
    }
}

/// BST-20. `b` is a learner of the founder `a`, with or without its first snapshot.
#[test]
fn a_member_that_an_unopened_cluster_has_removed_joins_another_cluster() {
    for has_state in [false, true] {
        let it = MemberScenario::unfounded(5, |config| config.remove_after(ELECTION * 5));
        it.configure("b", |config| config.may_vote(false)).unwrap();
        it.restart("b");
        let separate = |one: &str, others: &[&str]| {
            others.iter().try_for_each(|other| it.cut(one, other).and(it.cut(other, one))).unwrap();
        };
        let split = || ["a", "b"].into_iter().for_each(|name| separate(name, &["c", "d", "e"]));
        let is_member = || it.satisfies("b", |core| core.inspect().is_some());
        split();
        ["a", "c"].into_iter().for_each(|name| it.found_at(name).unwrap());
        it.wait_until(|| is_member() && (!has_state || it.list("b").members.len() == 2));
        it.isolate("b").unwrap();
        it.wait_until(|| it.list("a").members.len() == 1);
        it.heal();
        split();
        it.wait_until(|| !is_member());

        it.heal();
        it.isolate("b").unwrap();
        it.await_ready("a c d e");
        it.heal();
        it.await_ready("b");
        assert_eq!(it.cluster_of("b"), it.cluster_of("c"));
    }
}

/// BST-20
#[test]
fn two_clusters_with_half_of_the_replicas_each_report_the_remedy() {
    let it = found_in_groups(4, &["ab", "cd"]);
    it.advance(ELECTION * 3);
    it.names().iter().for_each(|name| it.assert_obstacle(name, "has not opened either"));
    ["c", "d"].into_iter().for_each(|name| it.join(name, name).unwrap());
    it.settle_with_voters("a b c d");
}

/// BST-21: Three replicas satisfy `voters`, but must still wait for a fourth that the seeds point
/// to.
#[test]
fn the_lowest_name_founds_once_every_seed_has_answered() {
    let lists_seeds = |config| if_all_empty(config).voters(3).seeds(["a", "b", "c", "d"]);
    for configure in [|config| if_all_empty(config).voters(3), lists_seeds] {
        let it = MemberScenario::unfounded(4, configure);
        it.crash("d").unwrap();
        it.advance(ELECTION * 10);
        it.assert_states(&["a", "b", "c"], MemberState::Searching);
        it.assert_obstacle("a", "have not answered");
        it.start_and_wait("d");
        assert_eq!(it.wait_for_leader().unwrap(), "a");
        it.await_ready("a b c d");
        assert_eq!((it.list("a").members.len(), it.voters("a").split(' ').count()), (4, 3));
    }
}

/// BST-21
#[test]
fn a_damaged_replica_does_not_count_as_empty() {
    let it = MemberScenario::with(3, if_all_empty);
    it.damage("c");
    ["a", "b"].into_iter().for_each(|name| it.wipe(name).unwrap());
    it.end_faults();
    it.advance(ELECTION * 10);
    it.assert_states(&["a", "b"], MemberState::Searching);
    it.assert_states(&["c"], MemberState::Healing);
    assert!(it.found_at("c").unwrap_err().is_cluster_exists());
}

/// BST-24
#[test]
fn a_damaged_member_does_not_join_the_cluster_of_wrong_seeds() {
    let it = MemberScenario::new(3);
    it.join("d", "d").unwrap();
    it.configure("d", |config| if_all_empty(config).seeds(["d"]).voters(1)).unwrap();
    it.await_voter("d");
    it.damage("c");
    it.configure("c", |config| config.seeds(["d"])).unwrap();
    let before = it.files("c");
    it.start_and_wait("c");
    it.advance(ELECTION * 5);
    it.assert_obstacle("c", "the seeds lead to another cluster");
    assert!(it.files("c") == before);
    assert_eq!(it.voters("d"), "d");
    assert_eq!(it.list("d").members.len(), 1);
}

/// MEM-37: The cluster of the seed is unopened and refuses the replica, so the other one would be
/// better.
#[test]
fn an_empty_replica_prefers_the_cluster_of_its_seeds_to_one_that_lists_it() {
    let it = MemberScenario::new(3);
    it.join("d", "d").unwrap();
    it.configure("d", |config| config.seeds(["d"]).autopilot(false)).unwrap();
    it.wait_until(|| it.is_up("d").unwrap());
    it.found_at("d").unwrap();
    it.join("c", "c").unwrap();
    it.configure("c", |config| config.seeds(["d"])).unwrap();
    it.advance(ELECTION * 10);
    it.assert_obstacle("c", "the autopilot is off");
}

/// BST-25
#[test]
fn a_wiped_majority_founds_no_second_cluster_and_reports_the_remedy() {
    for configure in [|config| config, if_all_empty] {
        let it = MemberScenario::with(3, configure);
        it.put("a", 2);
        it.crash("a").unwrap();
        for name in ["b", "c"] {
            it.wipe(name).unwrap();
            it.start_and_wait(name);
        }
        it.advance(ELECTION * 10);
        it.start_and_wait("a");
        it.advance(ELECTION * 10);
        it.assert_states(&["b", "c"], MemberState::Searching);
        for name in ["a", "b", "c"] {
            it.assert_obstacle(name, "found a new cluster from the backup");
            assert!(it.block_on(it.store(name).unwrap().put("key", "new")).unwrap().is_err());
        }
        let read = it.block_on(it.store("a").unwrap().get("key").serializable());
        assert!(read.unwrap().unwrap().kv.is_some());
    }
}

/// After the power loss, the founder's directory is either empty or complete.
#[test]
fn a_founder_loses_power_at_each_disk_operation() {
    let mut outcomes = Vec::new();
    for operations in 0.. {
        let it = MemberScenario::unfounded(3, |config| config);
        it.begin(it.found("a").unwrap());
        let power = PowerFailure::LoseRandom(SimRng::new(Seed::new(operations)));
        let is_interrupted = it.interrupt_creation("a", operations, power);
        it.start_and_wait("a");
        outcomes.push(it.found_at("a").is_ok());
        it.settle_with_voters("a b c");
        if !is_interrupted {
            break;
        }
    }
    assert!(outcomes.len() > 10 && outcomes[0] && outcomes.last() == Some(&false), "{outcomes:?}");
}

/// Wiping `c` destroys the quorum only if `c` is one of exactly two voters at that moment.
#[test]
fn a_disk_is_wiped_at_each_step_of_the_founding() {
    let mut outcomes = Vec::new();
    for entries in 1.. {
        let it = MemberScenario::unfounded(3, |config| config);
        it.found_at("a").unwrap();
        it.wait_until(|| it.inspect("a", |core| core.status().last_index.get() >= entries));
        let was_complete = it.inspect("a", |core| core.machine().conf().voters.len() == 3);
        it.wipe("c").unwrap();
        it.start_and_wait("c");
        it.advance(ELECTION * 5);
        outcomes.push(it.has_quorum());
        if it.has_quorum() {
            it.settle_with_voters("a b c");
        } else {
            assert_eq!(it.voters("a"), "a c");
        }
        if was_complete {
            break;
        }
    }
    assert!(outcomes.len() > 10 && outcomes[0] && outcomes.last() == Some(&true), "{outcomes:?}");
}

/// BST-20. `d` and `e` would be a majority of a new cluster.
#[test]
fn a_new_cluster_gives_way_to_an_open_one_that_elects_a_leader_soon() {
    let it = MemberScenario::new(3);
    ["a", "b"].into_iter().for_each(|name| it.crash(name).unwrap());
    it.advance(ELECTION * 2);
    it.join("d", "d").unwrap();
    it.isolate("c").unwrap();
    it.wait_until(|| it.is_up("d").unwrap());
    it.found_at("d").unwrap();
    it.heal();
    it.advance(ELECTION);
    it.start_empty("e");
    it.advance(ELECTION * 3);
    it.assert_obstacle("d", r#""c" still runs cluster"#);
    ["a", "b"].into_iter().for_each(|name| it.start(name).unwrap());
    it.await_ready("a b c d e");
    it.finish(it.at("a").set_voters(5)).unwrap();
    it.advance(ELECTION);
    it.settle_with_voters("a b c d e");
}

/// BST-25
#[test]
fn a_damaged_majority_is_reported_with_the_remedy() {
    let it = MemberScenario::new(3);
    ["b", "c"].into_iter().for_each(|name| it.damage(name));
    ["b", "c"].into_iter().for_each(|name| it.start_and_wait(name));
    it.advance(ELECTION * 5);
    it.assert_obstacle("a", r#"the voters ["b", "c"] have lost their data"#);
}
