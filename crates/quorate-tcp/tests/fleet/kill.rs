//! Kills the processes of a cluster during writes, and checks that no acknowledged write is lost
//! (`DUR-9`, `DUR-11`, `LIN-10`, `LIN-15`, `INV-6`).
//!
//! The cluster consists of three processes of `examples/replica.rs`. Each of them always has a
//! few pending writes, and each write has its own key. Repeatedly, at a random moment, one, two
//! or all three processes receive a SIGKILL and are restarted. At the end:
//!
//! - An acknowledged write exists at the acknowledged revision, with version 1.
//! - A write that was reported as not applied does not exist.
//! - A write with an unknown outcome, or whose response was lost with its process, exists with
//!   version 1 or does not exist.
//! - There are no other keys, and all members have the same data.
//!
//! A failure prints its seed. With `QUORATE_KILL_SEED=<seed>`, the test repeats the same kills. The
//! timing of the processes does not depend on the seed.

use std::time::Duration;

use fastrand::Rng;
use quorate::internals::repetitions;

use crate::workload::{FleetWorkload, MEMBERS, WorkloadOptions};

/// The number of kills at full effort.
const KILLS: usize = 50;
/// The smallest number of kills that includes each kind of kill.
const MIN_KILLS: usize = 4;
const DEFAULT_SEED: u64 = 0x71_756f_7261_7465;

#[test]
fn acknowledged_writes_survive_sigkill_once() {
    let seed = std::env::var("QUORATE_KILL_SEED").ok();
    let seed = seed.map_or(DEFAULT_SEED, |seed| seed.parse().expect("a decimal seed"));
    println!("QUORATE_KILL_SEED={seed}");
    let mut rng = Rng::with_seed(seed);
    let mut cluster = start();
    for number in 0..repetitions(KILLS).max(MIN_KILLS) {
        wait_randomly(&mut cluster, number, &mut rng);
        kill(&mut cluster, number, &mut rng);
    }
    cluster.finish_writes();
    let all: Vec<usize> = (0..MEMBERS).collect();
    cluster.kill(&all);
    cluster.restart(&all);
    for member in all {
        cluster.check_everything_at(member);
    }
    cluster.check_hashes();
    cluster.check_leaders();
    println!("{}", cluster.summary());
}

fn start() -> FleetWorkload {
    let settings = &[
        "heartbeat_interval=20ms",
        "election_timeout=200ms",
        // Small limits, so that kills also interrupt snapshots and segment changes.
        "snapshot_count=400",
        "segment_bytes=131072",
    ];
    let mut cluster = FleetWorkload::new(WorkloadOptions {
        // One seed is enough. With such short timers, more would cause many handshakes.
        seeds: |addresses| addresses[0].clone(),
        // The size of several log blocks.
        max_value_bytes: 5_000,
        ..WorkloadOptions::for_replica(settings)
    });
    cluster.bootstrap_with(MEMBERS);
    cluster.wait_for_health();
    cluster
}

/// Waits for a random time. Usually, this first waits until some writes are acknowledged.
/// Otherwise, the time is so short that a kill can interrupt a recovery or an election.
fn wait_randomly(cluster: &mut FleetWorkload, number: usize, rng: &mut Rng) {
    // The kinds of kills repeat after 6 steps and the waits after 5, so that each kind of kill
    // follows both kinds of waits.
    if number % 5 == 3 {
        cluster.run_for(Duration::from_millis(rng.u64(..60)));
    } else {
        cluster.run_until_acknowledged(5 + rng.u64(..300));
        cluster.run_for(Duration::from_micros(rng.u64(..3_000)));
    }
}

fn kill(cluster: &mut FleetWorkload, number: usize, rng: &mut Rng) {
    let first = rng.usize(..MEMBERS);
    let victims: Vec<usize> = (first..MEMBERS).chain(0..first).collect();
    match number % 6 {
        0 | 4 => {
            cluster.kill(&victims[..1]);
            // The other members continue alone.
            cluster.run_until_acknowledged(1 + rng.u64(..80));
            cluster.restart(&victims[..1]);
        }
        1 => {
            cluster.kill(&victims);
            cluster.restart(&victims);
            cluster.check_everything_at(first);
        }
        2 => {
            cluster.kill(&victims[..2]);
            cluster.restart(&victims[..2]);
        }
        _ => {
            cluster.kill(&victims[..1]);
            cluster.restart(&victims[..1]);
        }
    }
}
