//! Simulations of whole clusters, and tests that a run depends only on its seed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and starts a process whose output it reads"
)]

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::thread;

use quorate::internals::{is_full_effort, repetitions, sample};
use quorate_sim::selftest::{RarePath, Run};
use quorate_sim::{Profile, Seed};

/// The number of seeds for each profile at full effort, like the other numbers of seeds below.
const SEEDS: u64 = 90;

/// The number of client calls in each run.
const CALLS: u64 = 400;

/// The number of seeds for each profile in which clients use leases and locks.
const HOLDER_SEEDS: u64 = 40;

/// The number of seeds for each profile and workload with clients that are not members.
const CLIENT_SEEDS: u64 = 5;

/// The number of seeds for each profile in which members and clients run loops.
const LOOP_SEEDS: u64 = 20;

/// The number of seeds for each profile in which the members are upgraded.
const UPGRADE_SEEDS: u64 = 5;

/// INV-1 to INV-11, WAT-1 to WAT-36, LIN-1 to LIN-15, DUR-8 to DUR-11, SEL-10 to SEL-12: no fault
/// violates these rules.
fn run_seeds(profile: Profile) {
    for seed in sample(3, 0..repetitions(SEEDS)) {
        Run::new(Seed::new(seed)).profile(profile).calls(CALLS).run().unwrap();
    }
}

macro_rules! profile_tests {
    ($($name:ident: $profile:ident;)+) => {
        $(
            #[test]
            fn $name() {
                run_seeds(Profile::$profile);
            }
        )+

        #[test]
        fn every_profile_has_a_test() {
            assert_eq!(Profile::ALL, [$(Profile::$profile),+]);
        }
    };
}

profile_tests! {
    swarm: Swarm;
    calm: Calm;
    network: Network;
    crash: Crash;
    disk: Disk;
    clock: Clock;
    bit_rot: BitRot;
    members: Members;
}

/// Returns the profiles for the expensive workloads. In a short run, `Swarm` stands for all,
/// because its seed selects the faults.
fn profiles() -> Vec<Profile> {
    if is_full_effort() { Profile::ALL.to_vec() } else { vec![Profile::Swarm] }
}

/// LSE-8 to LSE-20, REC-1 to REC-25, REC-36 to REC-38, JOB-1 to JOB-12: no fault violates these
/// rules for leases, locks, elections and queues.
#[test]
fn leases_and_locks_with_every_profile() {
    // At full effort, this test takes as long as all others here together, so it needs every core.
    thread::scope(|scope| {
        for profile in profiles() {
            scope.spawn(move || {
                for seed in 0..repetitions(HOLDER_SEEDS) {
                    Run::new(Seed::new(seed)).profile(profile).holders().run().unwrap();
                }
            });
        }
    });
}

/// The same rules hold for clients that are not members, and so do the invariants at the top of
/// `src/check/replay/clients.rs`.
#[test]
fn clients_with_every_profile() {
    for profile in profiles() {
        for seed in 0..repetitions(CLIENT_SEEDS) {
            let run = Run::new(Seed::new(seed)).profile(profile).clients();
            run.clone().calls(CALLS).run().unwrap();
            run.holders().run().unwrap();
        }
    }
}

/// No fault or trouble violates the properties at the top of `src/selftest/run/loops.rs`.
#[test]
fn loops_with_every_profile() {
    for (nth, profile) in (0..).zip(profiles()) {
        // Each profile has its own seeds, because the seed alone selects the troubles.
        let first = nth * LOOP_SEEDS;
        for seed in first..first + repetitions(LOOP_SEEDS) {
            let run = Run::new(Seed::new(seed)).profile(profile).loops();
            assert!(run.command().contains(" --loops "));
            run.run().unwrap();
        }
    }
}

/// BST-12, BST-26, BST-27: all these rules also hold during upgrades and rollbacks.
#[test]
fn upgrades_with_every_profile() {
    let mut paths = BTreeMap::new();
    for (nth, profile) in (0..).zip(profiles()) {
        // Each profile has its own seeds. Only in the first of them do the clients hold locks.
        let first = nth * UPGRADE_SEEDS;
        for seed in first..first + repetitions(UPGRADE_SEEDS).max(2) {
            let run = Run::new(Seed::new(seed)).profile(profile).calls(CALLS).clients().upgrades();
            let run = if seed == first { run.holders() } else { run };
            paths.extend(run.run().unwrap().paths);
        }
    }
    // A short run has too few seeds to reach more than the first of these paths.
    for path in sample(3, [RarePath::FormatRisen, RarePath::RolledBack, RarePath::FormatRefused]) {
        assert!(paths.contains_key(&path), "in no run {path}");
    }
}

/// Returns one line for each of a few runs, with hashes of the run's events and client results.
fn describe_runs() -> String {
    let mut text = String::new();
    for seed in sample(3, 0..5) {
        let run = Run::new(Seed::new(seed)).calls(300).history();
        let report = if seed < 3 { run } else { run.clients() }.run().unwrap();
        let hash = report.trace_hash;
        let events = report.events;
        let mut results = DefaultHasher::new();
        report.history.hash(&mut results);
        (report.watchers, report.watch_events).hash(&mut results);
        let results = results.finish();
        writeln!(text, "trace {seed} {hash:016x} {events} {results:016x}").unwrap();
    }
    text
}

#[test]
fn a_run_is_the_same_each_time() {
    assert_eq!(describe_runs(), describe_runs());
    let hash = |seed| Run::new(Seed::new(seed)).calls(300).run().unwrap().trace_hash;
    assert_ne!(hash(0), hash(1));
}

/// A run must not depend on the memory addresses, hash keys or environment of its process.
#[test]
fn a_run_is_the_same_in_another_process() {
    // The other process runs this test too.
    if std::env::var_os("QUORATE_SIM_PRINT_TRACES").is_some() {
        print!("\n{}", describe_runs());
        return;
    }
    let tests = std::env::current_exe().unwrap();
    let mut other = Command::new(tests);
    other
        .args(["--exact", "runs::a_run_is_the_same_in_another_process", "--nocapture"])
        .env("QUORATE_SIM_PRINT_TRACES", "1");
    let output = other.output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();
    let seen = output.lines().filter_map(|line| line.find("trace ").and_then(|at| line.get(at..)));
    assert_eq!(seen.collect::<Vec<_>>(), describe_runs().lines().collect::<Vec<_>>());
}
