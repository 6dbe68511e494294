//! Members with corrupt directories.

use std::time::Duration;

use super::{ELECTION, MemberScenario};
use quorate::internals::sample;
use quorate::members::MemberState;
use quorate_sim::Seed;
use quorate_sim::rng::SimRng;
use quorate_sim::world::stop::PowerFailure;

const HOUR: Duration = Duration::from_secs(3_600);

impl MemberScenario {
    /// Returns the contents of each file on machine `name` whose path contains `text`.
    fn contents(&self, name: &str, text: &str) -> Vec<Vec<u8>> {
        let files = self.files(name).into_iter();
        let files = files.filter(|(path, _)| path.to_string_lossy().contains(text));
        files.map(|(_, bytes)| bytes).collect()
    }

    fn corrupt_and_heal(&self, name: &str) {
        self.corrupt_disk(name);
        self.start_and_wait(name);
        self.await_voter(name);
    }
}

/// BST-22
#[test]
fn corrupt_files_stay_in_place_until_a_quorum_has_agreed() {
    let scenario = MemberScenario::new(3);
    scenario.put("c", 3);
    scenario.corrupt_disk("c");
    let old = scenario.id_of("c");
    let before = scenario.files("c");
    let log = scenario.contents("c", ".wal");
    scenario.start_and_wait("c");
    // Let the leader receive the request from `c`, then cut the link so that it cannot commit.
    scenario.wait_until(|| scenario.satisfies("a", |core| core.inspector().pending_writes() > 0));
    scenario.cut_and_drop("a", "b");
    scenario.advance(ELECTION * 10);
    assert_eq!(scenario.state("c").unwrap(), MemberState::Healing);
    assert!(scenario.files("c") == before);
    scenario.settle_with_voters("a b c");
    assert!(scenario.id_of("c") != old && scenario.contents("c", ".wal.aside-") == log);
    assert_eq!(scenario.inspect("c", |core| core.status().healings), 1);
}

/// BST-22
#[test]
fn a_crash_at_each_disk_operation_of_a_healing_loses_no_file() {
    let random = |seed| PowerFailure::LoseRandom(SimRng::new(Seed::new(seed)));
    for power in sample(3, [random, |_| PowerFailure::None, |_| PowerFailure::LoseAll]) {
        let heals_after = |operations: &u64| {
            let scenario = MemberScenario::new(3);
            scenario.put("c", 3);
            scenario.corrupt_disk("c");
            let log = scenario.contents("c", ".wal");
            let snapshots = scenario.contents("c", ".snapshot");
            scenario.start_and_wait("c");
            let is_interrupted = scenario.interrupt_creation("c", *operations, power(*operations));
            scenario.settle_with_voters("a b c");
            assert!(scenario.contents("c", ".wal.aside-") == log, "after {operations}");
            assert!(scenario.contents("c", ".snapshot.aside-") == snapshots, "after {operations}");
            is_interrupted
        };
        assert!((0..).take_while(heals_after).count() > 20);
    }
}

/// BST-23
#[test]
fn a_member_heals_again_only_after_it_has_run_for_an_hour() {
    for (pause, heals) in [(HOUR - ELECTION * 60, false), (HOUR + ELECTION * 60, true)] {
        // Use long timeouts, so that simulating an hour takes few events.
        let scenario = MemberScenario::with(3, |config| {
            config.heartbeat_interval(ELECTION).election_timeout(ELECTION * 5)
        });
        scenario.corrupt_and_heal("c");
        scenario.advance(pause);
        scenario.corrupt_disk("c");
        scenario.start("c").unwrap();
        scenario.advance(ELECTION);
        assert_eq!(scenario.refuses("c").unwrap(), !heals);
        if !heals {
            scenario.wipe("c").unwrap();
        }
        scenario.settle_with_voters("a b c");
    }
}

/// BST-23
#[test]
fn an_old_copy_halts_if_the_member_has_just_healed() {
    let scenario = MemberScenario::new(3);
    scenario.corrupt_and_heal("c");
    let copy = scenario.copy_disk("c").unwrap();
    scenario.put("c", 3);
    scenario.advance(ELECTION);
    scenario.restore_disk("c", &copy).unwrap();
    scenario.start_and_wait("c");
    scenario.await_halt("c", MemberState::DataLost);
    scenario.put("a", 1);
}
