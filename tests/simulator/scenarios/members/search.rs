//! How many probes a search sends, and what it still learns in time.

use std::time::Duration;

use super::{ELECTION, HEARTBEAT, MemberScenario};
use quorate::{Config, ErrorKind};

const NINE: &str = "a b c d e f g h i";

fn with_nine_seeds(config: Config) -> Config {
    config.voters(3).seeds(NINE.split(' '))
}

/// Keeps the simulator's seed, which is one name for all replicas.
fn with_one_seed(config: Config) -> Config {
    config.voters(3)
}

impl MemberScenario {
    fn probes_of(&self, name: &str) -> u64 {
        self.inspect(name, |core| core.inspector().counters().probes)
    }

    fn count_probes(&self, name: &str, span: Duration) -> u64 {
        let before = self.probes_of(name);
        self.advance(span);
        self.probes_of(name) - before
    }
}

/// MEM-57
#[test]
fn a_search_probes_two_of_eight_seeds_in_each_round() {
    let scenario = MemberScenario::unbootstrapped(9, with_nine_seeds);
    scenario.advance(HEARTBEAT * 2);
    assert_eq!(scenario.probes_of("e"), 8);
    for _ in 0..12 {
        assert_eq!(scenario.count_probes("e", ELECTION / 2), 2);
        scenario.assert_obstacle("e", "call bootstrap");
    }
}

/// MEM-57
#[test]
fn a_seed_counts_as_often_as_it_has_nodes() {
    let scenario = MemberScenario::unbootstrapped(9, with_one_seed);
    scenario.advance(ELECTION * 3 + HEARTBEAT * 2);
    assert_eq!(scenario.count_probes("e", ELECTION * 10), 5);
}

/// MEM-57
#[test]
fn nine_replicas_start_promptly_with_few_probes() {
    for configure in [with_nine_seeds, with_one_seed] {
        let scenario = MemberScenario::unbootstrapped(9, configure);
        let total = || NINE.split(' ').map(|name| scenario.probes_of(name)).sum::<u64>();
        scenario.advance(HEARTBEAT * 12);
        let before = total();
        scenario.finish(scenario.bootstrap("a").unwrap()).unwrap();
        let started = scenario.clock().now();
        scenario.await_ready(NINE);
        let elapsed = scenario.clock().now() - started;
        assert!(elapsed < HEARTBEAT * 45, "{elapsed:?}");
        assert!(total() - before < 200, "{} probes", total() - before);
    }
}

/// MEM-57
#[test]
fn a_replica_asks_a_leader_that_does_not_answer_less_often() {
    let scenario = MemberScenario::new(3);
    scenario.join("d", "d").unwrap();
    scenario.configure("d", |config| config.seeds(["b"])).unwrap();
    scenario.cut("d", "a").unwrap();
    scenario.advance(ELECTION * 5);
    // Twenty of these probes go to the seed.
    assert!(scenario.count_probes("d", ELECTION * 10) <= 25);
    scenario.heal();
    scenario.await_ready("d");
}

/// BST-19, MEM-57: The only member with data is not a seed of the empty replica.
#[test]
fn a_member_with_many_targets_prevents_a_bootstrap_at_any_time() {
    let scenario = MemberScenario::with(7, |config| config.autopilot(false));
    for name in ["b", "c", "d", "e", "f"] {
        scenario.crash(name).unwrap();
    }
    scenario.join("g", "g").unwrap();
    scenario.configure("g", |config| config.seeds(["g"])).unwrap();
    scenario.advance(ELECTION * 3);
    for _ in 0..30 {
        // The probes of a whole election timeout are lost.
        scenario.cut("a", "g").unwrap();
        scenario.advance(ELECTION);
        scenario.heal();
        let error = scenario.finish(scenario.bootstrap("g").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ClusterExists);
        scenario.advance(HEARTBEAT * 7);
    }
}

/// MEM-57
#[test]
fn a_member_with_many_targets_finds_a_new_empty_node_within_a_round() {
    for phase in 0..4 {
        let scenario = MemberScenario::with(7, |config| config.autopilot(false));
        for name in ["b", "c", "d", "e", "f", "g"] {
            scenario.crash(name).unwrap();
        }
        scenario.advance(ELECTION * 8 + ELECTION / 2 * phase);
        scenario.join("g", "g").unwrap();
        scenario.configure("g", |config| config.seeds(["g"])).unwrap();
        scenario.advance(ELECTION * 3 / 4);
        let error = scenario.finish(scenario.bootstrap("g").unwrap()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ClusterExists, "phase {phase}");
    }
}
