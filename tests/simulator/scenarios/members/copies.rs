//! Copies of all directories run beside the original cluster, as after the restore of volumes.

use std::time::Duration;

use super::{ELECTION, MemberScenario};
use quorate::NodeId;
use quorate::internals::{Core, repetitions, sample};
use quorate::members::MemberState;
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Seed};

const REMOVE_AFTER: Duration = Duration::from_secs(30);
const ORIGINALS: [&str; 3] = ["a", "b", "c"];
const COPIES: [&str; 3] = ["copy-a", "copy-b", "copy-c"];

/// A cluster, and the random choices of one run.
struct CopyScenario {
    cluster: MemberScenario,
    rng: SimRng,
    ids: [NodeId; 3],
}

impl CopyScenario {
    /// Creates a cluster, and a machine with a copy of each disk. The copies start at once.
    fn new(seed: u64) -> Self {
        let builder = Builder::new(Seed::new(seed));
        let cluster = MemberScenario::build(builder, |config| config.remove_after(REMOVE_AFTER));
        cluster.put("a", 1);
        cluster.advance(ELECTION);
        for (original, copy) in ORIGINALS.into_iter().zip(COPIES) {
            let config = cluster.with_machine(original, |node| node.config.clone()).unwrap();
            let disk = cluster.copy_disk(original).unwrap();
            cluster.join(copy, copy).unwrap();
            cluster.with_machine(copy, |node| node.disk = disk).unwrap();
            cluster.with_machine(copy, |node| node.is_copy = true).unwrap();
            cluster.configure(copy, |_| config.address(copy).seeds(COPIES)).unwrap();
        }
        let ids = ORIGINALS.map(|name| cluster.id_of(name));
        Self { cluster, rng: SimRng::for_component(Seed::new(seed), "copies"), ids }
    }

    /// Lets the copies form a cluster with its own history, while they cannot reach the original.
    fn grow_apart(&self) {
        for (original, copy) in ORIGINALS.into_iter().flat_map(|one| COPIES.map(|copy| (one, copy)))
        {
            self.cluster.cut(original, copy).unwrap();
            self.cluster.cut(copy, original).unwrap();
        }
        self.cluster.await_ready(&COPIES.join(" "));
        self.cluster.put("copy-a", 3);
        self.cluster.put("a", 2);
        self.cluster.advance(ELECTION * 5);
        self.cluster.heal();
    }

    fn wait_up_to(&mut self, longest: Duration) {
        self.cluster.advance(self.rng.duration(Duration::ZERO, longest));
    }

    fn restart_at(&self, machine: &str, address: &str) {
        self.cluster.move_to(machine, address).unwrap();
        self.cluster.start_and_wait(machine);
    }

    /// Asserts that the original cluster has its first members at its own addresses, and needs no
    /// copy.
    #[track_caller]
    fn assert_unharmed(&self) {
        let cluster = &self.cluster;
        let seed = cluster.seed();
        for copy in COPIES {
            cluster.switch_off(copy).unwrap();
        }
        cluster.settle_with_voters("a b c");
        assert_eq!(ORIGINALS.map(|name| cluster.id_of(name)), self.ids, "{seed}");
    }
}

/// MEM-54: In half of the runs, the cluster is idle, so the copies lack no entry at first.
#[test]
fn copies_take_no_place_while_the_originals_restart_or_pause() {
    for seed in sample(7, 0..repetitions(500)) {
        let mut run = CopyScenario::new(seed);
        if seed % 2 == 0 {
            run.cluster.write_load("a");
        }
        run.cluster.advance(ELECTION / 4);
        run.cluster.shared.tasks.clear();
        run.cluster.advance(ELECTION * 3);
        for step in 0..4 {
            let position = run.rng.position(3);
            let [original, copy] = [ORIGINALS[position], COPIES[position]];
            let is_pause = run.rng.chance(500_000);
            if is_pause {
                run.cluster.pause(original, ELECTION * 8).unwrap();
            } else {
                run.cluster.crash(original).unwrap();
            }
            run.wait_up_to(ELECTION * 2);
            if run.rng.chance(500_000) {
                run.restart_at(copy, &format!("{copy}-{step}"));
            }
            run.cluster.advance(ELECTION * 8);
            if !is_pause {
                run.restart_at(original, &format!("{original}-{step}"));
            }
            run.cluster.await_ready(original);
            run.cluster.advance(ELECTION);
        }
        assert_eq!(COPIES.map(|copy| run.cluster.state(copy).unwrap()), [MemberState::Healing; 3]);
        run.assert_unharmed();
    }
}

/// MEM-54: The copy has the address of its original by then.
#[test]
fn a_copy_takes_the_place_of_a_member_that_stays_silent() {
    let CopyScenario { cluster, ids, .. } = CopyScenario::new(7);
    cluster.advance(ELECTION * 3);
    cluster.switch_off("c").unwrap();
    cluster.move_to("copy-c", "c").unwrap();
    cluster.start_and_wait("copy-c");
    cluster.advance(REMOVE_AFTER - ELECTION * 2);
    cluster.assert_obstacle("copy-c", "has the place of this replica");
    cluster.shared.world.lock().checkers.allow_byzantine();
    cluster.await_voter("copy-c");
    cluster.advance(ELECTION / 10);
    assert!(cluster.list("a").get(ids[2]).is_none());
}

/// BST-29: The Raft leader of the original is the member that stops in a third of the runs.
#[test]
fn two_histories_both_keep_their_data_when_a_copy_gets_a_freed_address() {
    let seeds = Vec::from_iter(sample(5, 0..repetitions(500)));
    let mut disputes = 0;
    for &seed in &seeds {
        let mut run = CopyScenario::new(seed);
        run.grow_apart();
        let moved = ORIGINALS[run.rng.position(3)];
        let copy = COPIES[run.rng.position(3)];
        run.cluster.move_to(moved, "new").unwrap();
        run.wait_up_to(ELECTION * 3);
        run.restart_at(copy, moved);
        run.cluster.advance(ELECTION * 10);

        let is_disputed = |core: &Core| core.disputed_by() == Some(moved);
        disputes +=
            usize::from(ORIGINALS.iter().any(|name| run.cluster.satisfies(name, is_disputed)));
        for copy in COPIES {
            assert_eq!(run.cluster.state(copy).unwrap(), MemberState::Active, "seed {seed}");
            run.cluster.put(copy, 1);
        }
        run.cluster.start(moved).unwrap();
        run.assert_unharmed();
    }
    assert_eq!(disputes, seeds.len());
}

/// BST-29: Two copies have elected a leader, and still take the original `c` for their third voter.
#[test]
fn a_part_of_a_copy_does_not_lead_an_original() {
    for seed in 0..repetitions(200) {
        let run = CopyScenario::new(seed);
        let cluster = &run.cluster;
        cluster.switch_off("copy-c").unwrap();
        for (original, copy) in ORIGINALS.into_iter().flat_map(|one| COPIES.map(|copy| (one, copy)))
        {
            cluster.cut(original, copy).unwrap();
            cluster.cut(copy, original).unwrap();
        }
        cluster.await_ready("copy-a copy-b");
        cluster.put("copy-a", 3);
        cluster.heal();
        cluster.advance(ELECTION * 10);
        cluster.put("c", 1);
        run.assert_unharmed();
    }
}

/// BST-24: The copy is current, and its original is down.
#[test]
fn a_copy_with_another_token_takes_no_place() {
    let run = CopyScenario::new(7);
    let cluster = &run.cluster;
    for machine in COPIES.into_iter().chain(["c"]) {
        cluster.switch_off(machine).unwrap();
    }
    cluster.configure("copy-c", |config| config.cluster_token("staging").seeds(ORIGINALS)).unwrap();
    cluster.start_and_wait("copy-c");
    cluster.advance(ELECTION * 10);
    assert_eq!(cluster.list("a").get(run.ids[2]).unwrap().address, "c");
    cluster.start_and_wait("c");
    run.assert_unharmed();
}
