//! Bootstrapping a cluster.

use super::{ELECTION, MemberScenario};
use quorate::members::MemberState;
use quorate::{ClusterId, Config, ErrorKind};
use quorate_sim::Seed;
use quorate_sim::rng::SimRng;
use quorate_sim::world::stop::PowerFailure;

fn if_all_empty(config: Config) -> Config {
    config.bootstrap_if_all_empty(true)
}

impl MemberScenario {
    fn bootstrap_at(&self, name: &str) -> quorate::Result<()> {
        self.finish(self.bootstrap(name).unwrap())
    }

    fn cluster_of(&self, name: &str) -> ClusterId {
        self.inspect(name, |core| core.address().cluster)
    }

    #[track_caller]
    fn assert_states(&self, names: &[&str], state: MemberState) {
        for name in names {
            assert_eq!(self.state(name).unwrap(), state, "{name}");
        }
    }
}

/// BST-19
#[test]
fn empty_replicas_wait_for_the_call_and_a_second_call_is_refused() {
    let scenario = MemberScenario::unbootstrapped(3, |config| config);
    scenario.advance(ELECTION * 10);
    scenario.assert_states(&["a", "b", "c"], MemberState::Searching);
    scenario.assert_obstacle("a", "call bootstrap");
    scenario.bootstrap_at("b").unwrap();
    scenario.settle_with_voters("a b c");
    assert_eq!(scenario.bootstrap_at("b").unwrap_err().kind(), ErrorKind::ClusterExists);

    // An empty replica learns from its seeds that a cluster exists, even while there is no leader
    // that could add the replica.
    scenario.crash("a").unwrap();
    scenario.wipe("c").unwrap();
    scenario.start_and_wait("c");
    let error = scenario.bootstrap_at("c").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ClusterExists, "{error}");
    assert!(error.to_string().contains("\"b\""), "{error}");
    scenario.settle_with_voters("a b c");
}

/// BST-20
#[test]
fn a_cluster_serves_nothing_until_a_majority_of_its_replicas_vote() {
    let scenario = MemberScenario::unbootstrapped(5, |config| config);
    for name in ["c", "d", "e"] {
        scenario.crash(name).unwrap();
    }
    scenario.bootstrap_at("a").unwrap();
    scenario.wait_until(|| scenario.satisfies("b", |core| core.machine().conf().voters.len() == 2));
    for name in ["a", "b"] {
        let store = scenario.store(name).unwrap();
        let error = scenario.block_on(store.put("key", "1")).unwrap().unwrap_err();
        assert!(error.to_string().contains("has 2 of 5 voters, and opens with 3"), "{error}");
        assert!(scenario.block_on(store.get("key")).unwrap().is_err());
    }
    scenario.assert_states(&["a", "b"], MemberState::Bootstrapping);
    scenario.start_and_wait("c");
    scenario.put("a", 1);
    scenario.settle_with_voters("a b c d e");
}

/// Partitions the replicas into `groups`, bootstraps a cluster in each, and heals the network.
fn bootstrap_in_groups(count: usize, groups: &[&str]) -> MemberScenario {
    let scenario = MemberScenario::unbootstrapped(count, |config| config);
    let names = scenario.names();
    let group_of = |name: &str| groups.iter().position(|group| group.contains(name));
    for from in &names {
        for to in &names {
            if group_of(from) != group_of(to) {
                scenario.cut(from, to).unwrap();
            }
        }
    }
    // The first replica of each group is its bootstrap node.
    for group in groups {
        scenario.bootstrap_at(group.split_at(1).0).unwrap();
    }
    scenario.advance(ELECTION * 3);
    assert_ne!(scenario.cluster_of("a"), scenario.cluster_of("c"));
    scenario.heal();
    scenario
}

/// BST-20
#[test]
fn several_bootstrap_nodes_end_in_one_cluster() {
    let cases: [(usize, &[&str]); 5] = [
        (3, &["a", "b", "c"]),
        (3, &["a", "bc"]),
        (5, &["ab", "cd"]),
        (5, &["a", "bc"]),
        (5, &["ab", "cde"]),
    ];
    for (count, groups) in cases {
        let scenario = bootstrap_in_groups(count, groups);
        let names = scenario.names();
        scenario.put("a", 1);
        scenario.settle_with_voters(&names.join(" "));
        assert!(
            names.iter().all(|name| scenario.cluster_of(name) == scenario.cluster_of("a")),
            "{groups:?}"
        );
    }
}

/// BST-20. `b` is a learner of the bootstrap node `a`, with or without its first snapshot.
#[test]
fn a_member_that_an_unopened_cluster_has_removed_joins_another_cluster() {
    for has_state in [false, true] {
        let scenario =
            MemberScenario::unbootstrapped(5, |config| config.remove_after(ELECTION * 5));
        scenario.configure("b", |config| config.may_vote(false)).unwrap();
        scenario.restart("b");
        let split = || {
            for one in ["a", "b"] {
                for other in ["c", "d", "e"] {
                    scenario.cut(one, other).unwrap();
                    scenario.cut(other, one).unwrap();
                }
            }
        };
        let is_member = || scenario.satisfies("b", |core| core.inspect().is_some());
        split();
        for name in ["a", "c"] {
            scenario.bootstrap_at(name).unwrap();
        }
        scenario
            .wait_until(|| is_member() && (!has_state || scenario.list("b").members.len() == 2));
        scenario.isolate("b").unwrap();
        scenario.wait_until(|| scenario.list("a").members.len() == 1);
        scenario.heal();
        split();
        scenario.wait_until(|| !is_member());

        scenario.heal();
        scenario.isolate("b").unwrap();
        scenario.await_ready("a c d e");
        scenario.heal();
        scenario.await_ready("b");
        assert_eq!(scenario.cluster_of("b"), scenario.cluster_of("c"));
    }
}

/// BST-20
#[test]
fn two_clusters_with_half_of_the_replicas_each_report_the_remedy() {
    let scenario = bootstrap_in_groups(4, &["ab", "cd"]);
    scenario.advance(ELECTION * 3);
    for name in &scenario.names() {
        scenario.assert_obstacle(name, "has not opened either");
    }
    for name in ["c", "d"] {
        scenario.join(name, name).unwrap();
    }
    scenario.settle_with_voters("a b c d");
}

/// BST-21: Three replicas satisfy `voters`, but must still wait for a fourth that the seeds point
/// to.
#[test]
fn the_lowest_name_bootstraps_once_every_seed_has_answered() {
    let lists_seeds = |config| if_all_empty(config).voters(3).seeds(["a", "b", "c", "d"]);
    for configure in [|config| if_all_empty(config).voters(3), lists_seeds] {
        let scenario = MemberScenario::unbootstrapped(4, configure);
        scenario.crash("d").unwrap();
        scenario.advance(ELECTION * 10);
        scenario.assert_states(&["a", "b", "c"], MemberState::Searching);
        scenario.assert_obstacle("a", "have not answered");
        scenario.start_and_wait("d");
        assert_eq!(scenario.wait_for_leader().unwrap(), "a");
        scenario.await_ready("a b c d");
        assert_eq!(
            (scenario.list("a").members.len(), scenario.voters("a").split(' ').count()),
            (4, 3)
        );
    }
}

/// BST-21
#[test]
fn a_corrupt_replica_does_not_count_as_empty() {
    let scenario = MemberScenario::with(3, if_all_empty);
    scenario.corrupt_disk("c");
    for name in ["a", "b"] {
        scenario.wipe(name).unwrap();
    }
    scenario.end_faults();
    scenario.advance(ELECTION * 10);
    scenario.assert_states(&["a", "b"], MemberState::Searching);
    scenario.assert_states(&["c"], MemberState::Healing);
    assert_eq!(scenario.bootstrap_at("c").unwrap_err().kind(), ErrorKind::ClusterExists);
}

/// BST-24
#[test]
fn a_corrupt_member_does_not_join_the_cluster_of_wrong_seeds() {
    let scenario = MemberScenario::new(3);
    scenario.join("d", "d").unwrap();
    scenario.configure("d", |config| if_all_empty(config).seeds(["d"]).voters(1)).unwrap();
    scenario.await_voter("d");
    scenario.corrupt_disk("c");
    scenario.configure("c", |config| config.seeds(["d"])).unwrap();
    let before = scenario.files("c");
    scenario.start_and_wait("c");
    scenario.advance(ELECTION * 5);
    scenario.assert_obstacle("c", "the seeds lead to another cluster");
    assert!(scenario.files("c") == before);
    assert_eq!(scenario.voters("d"), "d");
    assert_eq!(scenario.list("d").members.len(), 1);
}

/// MEM-37: The replica stays with the cluster of its seed, although that cluster has not opened and
/// refuses the replica.
#[test]
fn an_empty_replica_prefers_the_cluster_of_its_seeds_to_one_that_lists_it() {
    let scenario = MemberScenario::new(3);
    scenario.join("d", "d").unwrap();
    scenario.configure("d", |config| config.seeds(["d"]).autopilot(false)).unwrap();
    scenario.wait_until(|| scenario.is_up("d").unwrap());
    scenario.bootstrap_at("d").unwrap();
    scenario.join("c", "c").unwrap();
    scenario.configure("c", |config| config.seeds(["d"])).unwrap();
    scenario.advance(ELECTION * 10);
    scenario.assert_obstacle("c", "the autopilot is off");
}

/// BST-25
#[test]
fn a_wiped_majority_bootstraps_no_second_cluster_and_reports_the_remedy() {
    for configure in [|config| config, if_all_empty] {
        let scenario = MemberScenario::with(3, configure);
        scenario.put("a", 2);
        scenario.crash("a").unwrap();
        for name in ["b", "c"] {
            scenario.wipe(name).unwrap();
            scenario.start_and_wait(name);
        }
        scenario.advance(ELECTION * 10);
        scenario.start_and_wait("a");
        scenario.advance(ELECTION * 10);
        scenario.assert_states(&["b", "c"], MemberState::Searching);
        for name in ["a", "b", "c"] {
            scenario.assert_obstacle(name, "bootstrap a new cluster from the backup");
            assert!(
                scenario
                    .block_on(scenario.store(name).unwrap().put("key", "new"))
                    .unwrap()
                    .is_err()
            );
        }
        let read = scenario.block_on(scenario.store("a").unwrap().get("key").serializable());
        assert!(read.unwrap().unwrap().kv.is_some());
    }
}

/// KV-16
#[test]
fn a_serializable_read_waits_until_an_empty_node_has_joined() {
    let scenario = MemberScenario::new(3);
    scenario.put("a", 1);
    scenario.join("d", "d").unwrap();
    scenario.wait_until(|| scenario.is_up("d").unwrap());
    let cache = scenario.block_on(scenario.store("d").unwrap().cache("key").serializable());
    assert_eq!(cache.unwrap().unwrap().len().unwrap(), 1);

    scenario.await_ready("d");
    scenario.put("d", 2);
    scenario.advance(ELECTION);
    for name in ["a", "b", "c"] {
        scenario.crash(name).unwrap();
    }
    scenario.restart("d");
    let read = scenario.block_on(scenario.store("d").unwrap().get("key").serializable());
    assert!(read.unwrap().unwrap().kv.is_some());
}

/// KV-16
#[test]
fn a_serializable_read_waits_for_the_bootstrap_but_not_for_a_quorum() {
    let scenario = MemberScenario::unbootstrapped(3, |config| config);
    let store = scenario.store("a").unwrap();
    let early = scenario.block_on(store.get("key").serializable().timeout(ELECTION));
    assert_eq!(early.unwrap().unwrap_err().kind(), ErrorKind::Timeout);

    let (sender, results) = std::sync::mpsc::channel();
    let read = store.get("key").serializable().timeout(ELECTION * 60);
    scenario.spawn(async move {
        let is_read = read.await.is_ok();
        sender.send(is_read).unwrap();
    });
    scenario.advance(ELECTION);
    assert!(results.try_recv().is_err());
    scenario.bootstrap_at("a").unwrap();
    scenario.isolate("a").unwrap();
    scenario.advance(ELECTION);
    assert_eq!(results.try_recv(), Ok(true));
}

/// After the power loss, the bootstrap node's directory is either empty or complete.
#[test]
fn a_bootstrap_node_loses_power_at_each_disk_operation() {
    let mut outcomes = Vec::new();
    for operations in 0.. {
        let scenario = MemberScenario::unbootstrapped(3, |config| config);
        scenario.begin(scenario.bootstrap("a").unwrap());
        let power = PowerFailure::LoseRandom(SimRng::new(Seed::new(operations)));
        let is_interrupted = scenario.interrupt_creation("a", operations, power);
        scenario.start_and_wait("a");
        outcomes.push(scenario.bootstrap_at("a").is_ok());
        scenario.settle_with_voters("a b c");
        if !is_interrupted {
            break;
        }
    }
    assert!(outcomes.len() > 10 && outcomes[0] && outcomes.last() == Some(&false), "{outcomes:?}");
}

/// Wiping `c` destroys the quorum only if `c` is one of exactly two voters at that moment.
#[test]
fn a_disk_is_wiped_at_each_step_of_the_bootstrap() {
    let mut outcomes = Vec::new();
    for entries in 1.. {
        let scenario = MemberScenario::unbootstrapped(3, |config| config);
        scenario.bootstrap_at("a").unwrap();
        scenario.wait_until(|| {
            scenario.inspect("a", |core| core.status().raft.last_index.get() >= entries)
        });
        let was_complete = scenario.inspect("a", |core| core.machine().conf().voters.len() == 3);
        scenario.wipe("c").unwrap();
        scenario.start_and_wait("c");
        scenario.advance(ELECTION * 5);
        outcomes.push(scenario.has_quorum());
        if scenario.has_quorum() {
            scenario.settle_with_voters("a b c");
        } else {
            assert_eq!(scenario.voters("a"), "a c");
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
    let scenario = MemberScenario::new(3);
    for name in ["a", "b"] {
        scenario.crash(name).unwrap();
    }
    scenario.advance(ELECTION * 2);
    scenario.join("d", "d").unwrap();
    scenario.isolate("c").unwrap();
    scenario.wait_until(|| scenario.is_up("d").unwrap());
    scenario.bootstrap_at("d").unwrap();
    scenario.heal();
    scenario.advance(ELECTION);
    scenario.start_empty("e");
    scenario.advance(ELECTION * 3);
    scenario.assert_obstacle("d", r#""c" still runs cluster"#);
    for name in ["a", "b"] {
        scenario.start(name).unwrap();
    }
    scenario.await_ready("a b c d e");
    scenario.finish(scenario.at("a").set_voters(5)).unwrap();
    scenario.advance(ELECTION);
    scenario.settle_with_voters("a b c d e");
}

/// BST-25
#[test]
fn a_corrupt_majority_is_reported_with_the_remedy() {
    let scenario = MemberScenario::new(3);
    for name in ["b", "c"] {
        scenario.corrupt_disk(name);
    }
    for name in ["b", "c"] {
        scenario.start_and_wait(name);
    }
    scenario.advance(ELECTION * 5);
    scenario.assert_obstacle("a", r#"the voters ["b", "c"] have lost their data"#);
}
