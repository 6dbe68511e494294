//! Links that lose envelopes in a fixed rhythm, which can match the rhythm of a retry (LIN-43).

use std::time::Duration;

use super::Scenario;
use quorate::internals::repetitions;
use quorate::{Config, Index};
use quorate_sim::network::PeriodicLoss;
use quorate_sim::node::SimNode;
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Cluster, Faults, Seed};

/// The election timeout.
const SECOND: Duration = Duration::from_secs(1);

/// How long the work of one run may take.
const LIMIT: Duration = Duration::from_secs(90);

/// One run: a cluster, and the losses that its links get.
struct LossCase {
    scenario: Scenario,
    seed: u64,
    rng: SimRng,
}

impl LossCase {
    /// Creates a cluster with fixed delays, because random ones would disturb the rhythm.
    fn new(seed: u64) -> Self {
        let faults = Faults::none().delay(SECOND / 1_000..SECOND / 1_000);
        let config = |config: Config| {
            config.max_message_bytes(64 << 10).snapshot_count(200).snapshot_catchup_entries(0)
        };
        let scenario = Scenario::of(Builder::new(Seed::new(seed)).faults(faults).config(config));
        Self { scenario, seed, rng: SimRng::for_component(Seed::new(seed), "periodic loss") }
    }

    /// Starts the losses, and describes them. The seed selects the links, and then the rhythm.
    fn start_losses(&mut self) -> String {
        let cluster = &self.scenario.cluster;
        let leader = cluster.position(&self.scenario.leader).unwrap();
        let mut description = format!("seed {}, leader {leader}", self.seed);
        let links = (0..3).flat_map(|from| (0..3).map(move |to| (from, to)));
        for (from, to) in links.filter(|(from, to)| from != to) {
            let is_lossy = match self.seed % 4 {
                0 => true,
                1 => from == leader,
                2 => to == leader,
                _ => self.rng.chance(700_000),
            };
            let (lost, period) = match self.seed / 4 % 8 {
                0 | 5 => (1, 3),
                rhythm @ 1..=3 => (1, 3 + rhythm),
                4 => (1, 3 + self.rng.below(3)),
                6 => (1, 7 + self.rng.below(20)),
                _ => {
                    let lost = 2 + self.rng.below(2);
                    (lost, 3 * lost + self.rng.below(3))
                }
            };
            let loss = PeriodicLoss { lost, period, position: self.rng.below(period) };
            if is_lossy {
                cluster.shared.world.lock().network.lose_periodically(from, to, Some(loss));
                description += &format!(", {from} to {to} {lost}/{period}+{}", loss.position);
            }
        }
        description
    }

    /// Makes `call` 30 times within `limit`, and passes it the remaining time. In half of the runs,
    /// the second follower is down.
    fn repeat(
        mut self,
        limit: Duration,
        call: impl Fn(&Scenario, Duration) -> bool,
    ) -> Result<(), String> {
        if self.rng.chance(500_000) {
            self.scenario.cluster.crash(&self.scenario.others[1]).unwrap();
        }
        let losses = self.start_losses();
        let pause = SECOND / 20 * [0, 0, 1, 2, 6][self.rng.position(5)];
        let clock = self.scenario.cluster.clock();
        let deadline = clock.now() + limit;
        for number in 0..30 {
            if !call(&self.scenario, deadline.saturating_sub(clock.now())) {
                return Err(format!("call {number} has timed out: {losses}"));
            }
            self.scenario.run(pause);
        }
        Ok(())
    }

    /// Starts the first follower after it has missed what `write` writes, and a snapshot.
    fn catch_up(mut self, write: impl Fn(&Scenario), limit: Duration) -> Result<(), String> {
        let follower = self.scenario.others[0].clone();
        self.scenario.cluster.crash(&follower).unwrap();
        write(&self.scenario);
        let store = self.scenario.store(&self.scenario.leader);
        for _ in 0..200 {
            store.put("small", "").wait().unwrap();
        }
        self.scenario.run(SECOND * 31);

        let losses = self.start_losses();
        let cluster = &self.scenario.cluster;
        let target = applied(cluster, &self.scenario.leader);
        cluster.start(&follower).unwrap();
        if !cluster.run_until(limit, |cluster| applied(cluster, &follower) >= target).unwrap() {
            return Err(format!("no catch-up: {losses}"));
        }
        let snapshots = |node: &mut SimNode| node.core().unwrap().inspector().counters();
        assert!(cluster.with_machine(&follower, snapshots).unwrap().installed_snapshots > 0);
        Ok(())
    }
}

fn applied(cluster: &Cluster, name: &str) -> Option<Index> {
    let applied = |node: &mut SimNode| node.core().map(|core| core.status().raft.applied);
    cluster.with_machine(name, applied).unwrap()
}

/// Runs `check` for `full` seeds at full effort, and lists all failures.
fn check_cases(full: u64, check: impl Fn(LossCase) -> Result<(), String>) {
    let failures = (0..repetitions(full)).filter_map(|seed| check(LossCase::new(seed)).err());
    assert_eq!(Vec::from_iter(failures).join("\n"), "");
}

#[test]
fn the_writes_of_the_leader_continue() {
    check_cases(320, |case| {
        case.repeat(LIMIT, |scenario, timeout| {
            scenario.store(&scenario.leader).put("key", "").timeout(timeout).wait().is_ok()
        })
    });
}

#[test]
fn the_writes_of_a_follower_continue() {
    check_cases(320, |case| {
        case.repeat(LIMIT, |scenario, timeout| {
            scenario.store(&scenario.others[0]).put("key", "").timeout(timeout).wait().is_ok()
        })
    });
}

/// The pauses between the attempts of a large write grow to more than a minute.
#[test]
fn writes_in_pieces_continue() {
    check_cases(64, |case| {
        // The write needs two, three or four envelopes.
        let value = vec![7; 70_000 * usize::try_from(1 + case.seed % 3).unwrap()];
        case.repeat(LIMIT * 20, |scenario, timeout| {
            let store = scenario.store(&scenario.others[0]);
            store.put("key", value.clone()).timeout(timeout).wait().is_ok()
        })
    });
}

#[test]
fn reads_continue() {
    check_cases(320, |case| {
        case.repeat(LIMIT, |scenario, timeout| {
            let read = |name| scenario.store(name).get("key").timeout(timeout).wait().is_ok();
            read(&scenario.others[0]) && read(&scenario.leader)
        })
    });
}

/// The first follower lacks entries, so that the new leader must search for the end of its log.
#[test]
fn a_new_leader_is_elected_and_commits() {
    check_cases(320, |mut case| {
        let Scenario { cluster, leader, others: [one, _] } = &case.scenario;
        cluster.cut(leader, one).unwrap();
        case.scenario.store(leader).put("missed", "").wait().unwrap();
        cluster.crash(leader).unwrap();
        // The losses now count the successor as the leader.
        case.scenario.leader = case.scenario.others[1].clone();
        let losses = case.start_losses();
        let put = case.scenario.store(&case.scenario.others[0]).put("key", "").timeout(LIMIT);
        put.wait().map(drop).map_err(|error| format!("{error}: {losses}"))
    });
}

/// The file lists each lease, and takes several chunks.
#[test]
fn a_snapshot_file_arrives() {
    let grant = |scenario: &Scenario| {
        let store = scenario.store(&scenario.leader);
        for _ in 0..50 {
            let grants = Vec::from_iter((0..100).map(|_| store.grant(SECOND * 3_600)));
            for grant in grants {
                scenario.cluster.spawn(async move { assert!(grant.await.is_ok()) });
            }
            scenario.run(SECOND / 20);
        }
    };
    check_cases(32, |case| case.catch_up(grant, LIMIT * 5));
}

#[test]
fn the_records_of_a_snapshot_arrive() {
    let put = |scenario: &Scenario| {
        let store = scenario.store(&scenario.leader);
        for (number, bytes) in [30_000; 20].into_iter().chain([150_000]).enumerate() {
            store.put(format!("key {number}"), vec![7; bytes]).wait().unwrap();
        }
    };
    check_cases(64, |case| case.catch_up(put, LIMIT * 5));
}
