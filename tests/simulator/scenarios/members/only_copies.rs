//! `a` and `b` continue from old copies of their disks, so only `c` has some acknowledged writes.

use quorate::internals::repetitions;
use quorate::members::MemberState;
use quorate::{Config, Vfs};

use super::{ELECTION, MemberScenario, with_snapshots};
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Seed};

impl MemberScenario {
    /// Runs `forgotten`, and then resets `a` and `b` to their disks from before it. `c` stays down.
    fn forget(&self, forgotten: impl FnOnce()) {
        self.put("a", 3);
        self.advance(ELECTION);
        let copies = ["a", "b"].map(|name| (name, self.copy_disk(name).unwrap()));
        forgotten();
        // The log of `c` records a commit only together with a later entry.
        self.advance(ELECTION);
        self.block_on(self.store("c").unwrap().delete("missing")).unwrap().unwrap();
        self.crash("c").unwrap();

        // These checkers assume that a cluster has one history.
        let names = ["lifecycle", "logs", "members", "state", "replay"];
        self.shared.world.lock().checkers.remove(&names);
        for (name, copy) in &copies {
            self.restore_disk(name, copy).unwrap();
        }
        self.advance(ELECTION);
        for (name, _) in &copies {
            self.start(name).unwrap();
        }
        self.await_ready("a b");
    }

    fn put_key(&self, key: &str, count: u64) {
        let store = self.store("a").unwrap();
        for _ in 0..count {
            self.block_on(store.put(key.to_owned(), vec![1; 500])).unwrap().unwrap();
        }
    }

    /// Adds log entries that change no key.
    fn add_entries(&self, count: u64) {
        for _ in 0..count {
            self.block_on(self.store("a").unwrap().delete("missing")).unwrap().unwrap();
        }
    }

    fn compact_newest(&self) {
        let revision = self.inspect("a", |core| core.reader().revision());
        self.block_on(self.store("a").unwrap().compact(revision)).unwrap().unwrap();
        self.advance(ELECTION * 5);
    }

    fn start_third(&self) {
        self.advance(ELECTION * 5);
        self.start("c").unwrap();
        self.advance(ELECTION * 20);
    }

    fn has_file(&self, part: &str) -> bool {
        self.disk("c").paths().iter().any(|path| path.to_string_lossy().contains(part))
    }

    fn remove_files(&self, part: &str) {
        let disk = self.disk("c");
        for path in disk.paths().iter().filter(|path| path.to_string_lossy().contains(part)) {
            disk.remove(path).unwrap();
        }
    }

    #[track_caller]
    fn assert_set_aside(&self) {
        assert!(self.has_file("unmerged.aside-") && self.has_file(".wal.aside-"));
        self.await_voter("c");
    }
}

/// BST-31: In the second case, `c` has the highest term, and would win an election.
#[test]
fn a_committed_entry_with_another_term_halts_the_member_until_an_operator_chooses() {
    for leaders in [&[][..], &["b", "a", "b", "c"]] {
        let scenario = MemberScenario::new(3);
        scenario.forget(|| {
            for leader in leaders {
                scenario.lead(leader);
            }
            scenario.put_key("only", 5);
        });
        scenario.put_key("other", 20);
        scenario.start_third();
        let files = scenario.files("c");
        for _ in 0..3 {
            assert_eq!(scenario.state("c").unwrap(), MemberState::DataLost);
            scenario.start_third();
        }
        assert!(scenario.files("c") == files);

        // The member also finds the difference again if its disk could not store the mark.
        scenario.remove_files("forked-");
        scenario.start_third();
        assert!(scenario.has_file("forked-"));
        scenario.start_empty("c");
        scenario.await_voter("c");
    }
}

/// BST-32: In the second case, the snapshot has a lower revision than `c`.
#[test]
fn a_member_whose_records_contradict_a_snapshot_sets_its_files_aside() {
    for writes in [30, 2] {
        let scenario = MemberScenario::with(3, with_snapshots);
        scenario.forget(|| scenario.put_key("only", 5));
        scenario.put_key("other", writes);
        scenario.add_entries(30);
        scenario.start_third();
        scenario.assert_set_aside();
    }
}

/// BST-32: The snapshot lists none of the lost records. It has an older version of the key that `c`
/// has changed, or else a key that `c` would have to know.
#[test]
fn a_compacted_snapshot_can_contradict_a_member() {
    for (only, other) in [("key", "shared"), ("only", "other")] {
        let scenario = MemberScenario::with(3, with_snapshots);
        scenario.put_key("shared", 1);
        scenario.forget(|| scenario.put_key(only, 5));
        scenario.put_key(other, 30);
        scenario.compact_newest();
        scenario.add_entries(30);
        scenario.start_third();
        scenario.assert_set_aside();
    }
}

/// BST-32: The records in its memory still show the difference.
#[test]
fn a_member_with_a_missing_history_file_sets_its_files_aside_only_if_it_differs() {
    for writes in [0, 5] {
        let scenario = MemberScenario::with(3, with_snapshots);
        scenario.put_key("shared", 10);
        scenario.forget(|| scenario.put_key("only", writes));
        scenario.put_key("other", 30);
        scenario.advance(ELECTION * 5);
        scenario.start_and_wait("c");
        scenario.remove_files(".history");
        scenario.advance(ELECTION * 20);
        scenario.put("c", 1);
        assert_eq!(scenario.has_file(".aside-"), writes > 0);
    }
}

/// BST-33
#[test]
fn a_later_healing_waits_until_the_unmerged_files_are_gone() {
    let scenario = MemberScenario::with(3, with_snapshots);
    scenario.forget(|| scenario.put_key("only", 5));
    scenario.put_key("other", 30);
    scenario.start_third();
    scenario.assert_set_aside();
    let mut kept = scenario.files("c");
    kept.retain(|path, _| path.to_string_lossy().contains(".aside-"));

    scenario.remove_files("healed");
    scenario.corrupt_disk("c");
    scenario.start_third();
    scenario.assert_obstacle("c", "may have writes that the cluster lacks");
    let files = scenario.files("c");
    assert!(kept.iter().all(|(path, bytes)| files.get(path) == Some(bytes)));

    scenario.remove_files(".aside-");
    scenario.await_voter("c");
    assert!(!scenario.has_file("unmerged"));
}

/// Runs two random histories, and restarts `c` like a supervisor. Only the checker can fail.
fn run_two_histories(seed: u64) -> MemberScenario {
    let mut rng = SimRng::for_component(Seed::new(seed), "only copies");
    let change: fn(Config) -> Config = if seed.is_multiple_of(3) {
        |config| config.state_check_interval(ELECTION * 20)
    } else {
        |config| with_snapshots(config).state_check_interval(ELECTION * 20)
    };
    let scenario = MemberScenario::build(Builder::new(Seed::new(seed)), change);
    scenario.forget(|| {
        for _ in 0..=rng.below(3) {
            scenario.put_key("only", 1 + rng.below(8));
            scenario.lead(["a", "b", "c"][rng.position(3)]);
        }
    });
    for _ in 0..=rng.below(3) {
        scenario.put_key("other", rng.below(20));
        scenario.add_entries(rng.below(20));
        scenario.lead(["a", "b"][rng.position(2)]);
    }
    for _ in 0..rng.below(4) {
        scenario.start("c").unwrap();
        scenario.advance(rng.duration(ELECTION / 100, ELECTION * 2));
        scenario.cut_power("c").unwrap();
    }
    scenario.start_third();
    scenario.put_key("other", 40);
    // If both histories have the same terms, only the next state check tells them apart.
    scenario.advance(ELECTION * 25);
    scenario
}

/// BST-31, BST-32
#[test]
fn no_random_pair_of_histories_overwrites_the_only_copy() {
    for seed in 0..repetitions(100) {
        let scenario = run_two_histories(seed);
        assert!(scenario.has_file("forked-") || scenario.has_file("unmerged"), "seed {seed}");
        scenario.put("b", 1);
    }
}

/// BST-32: This test asserts nothing itself, so an injected bug shows that the checker works.
#[test]
fn the_checker_accepts_a_member_that_keeps_its_only_copy() {
    let scenario = MemberScenario::with(3, with_snapshots);
    scenario.forget(|| scenario.put_key("only", 5));
    scenario.put_key("other", 30);
    scenario.start_third();
}
