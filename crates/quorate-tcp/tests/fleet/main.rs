//! Tests clusters of real processes, which are killed, upgraded, moved and copied.
//!
//! These tests have their own target. Among the unit tests, a starting process would briefly keep
//! the ports and locks of other tests open.
//!
//! The test in this file checks that a cluster looks after itself while its replicas come, go and
//! move. It is ignored, because it is long and needs a release build:
//!
//! ```sh
//! cargo test --release -p quorate-tcp --test fleet -- --ignored --nocapture --skip recovery::
//! ```
//!
//! | environment variable | effect |
//! |---|---|
//! | `QUORATE_FLEET_ROUNDS=N` | sets the number of rounds, at least 1 (default: 1) |
//! | `QUORATE_FLEET_SEED=N` | repeats the choices of a round, but not its timing |
//! | `QUORATE_FLEET_EVENTS=A,B` | runs only these events |
//! | `QUORATE_FLEET_FAST=1` | shortens the timers, so that a round takes less time |
//! | `QUORATE_FLEET_LOGS=DIR` | keeps the logs of the replicas; `DIR` is relative to the crate |
//!
//! The replicas are processes of `examples/replica.rs`.
//! They use TLS, and differ only in their names and addresses. All of them receive writes and
//! campaign in an election. A round is the life of one cluster: one call of `bootstrap`, and then
//! these events. All but the first are in random order.
//!
//! | event | what happens |
//! |---|---|
//! | `late` | the third replica starts after the other two have accepted writes |
//! | `empty-disk`, `new-address`, `both` | a replica is killed, and returns in this state |
//! | `all-move` | all replicas are killed, and return on new addresses |
//! | `swap` | two replicas are killed, and each returns on the address of the other |
//! | `new-name` | a replica is killed for good, and one with another name starts |
//! | `flipped-bit` | a replica is killed, and returns with a corrupt log |
//! | `rolling-update` | each replica stops and returns empty, once the previous one is ready |
//! | `scale` * | six replicas start, and later any six close together |
//! | `blue-green`, `rollback` * | three replicas start; the old or the new ones close together |
//! | `surge` * | each replica closes once a new one is ready; then one restarts |
//! | `no-volumes` * | three replicas that never vote crash, also after a rolling restart |
//! | `grow` * | one member grows to three, and the first new replica is lost |
//! | `all-close` | three voters and two standbys close together, and start again |
//! | `dead-joiners` | two replicas die while they join; a voter dies, and a replacement starts |
//! | `zone` | the zone with the first three of six replicas fails |
//! | `copy` | a copy replaces a host that hangs; the host returns, and the copy goes |
//! | `all-copied` | copies of all disks start on other hosts |
//!
//! In the events with a star, no write through a staying replica may fail, and no such replica may
//! lose its session.
//!
//! The output shows for each event whether it hit the leader, the time to full health, the longest
//! time without an acknowledged write through a running replica, the number of new Raft terms, and
//! the number of acknowledged writes that were checked afterwards.
//!
//! An acknowledged write must exist, at the acknowledged revision. No write may be applied twice,
//! and a write that was reported as not applied must not exist. Leaders of the election must not
//! overlap, and all members must end with the same hash. Otherwise, or if an event has not healed
//! after a minute, the test prints the logs of the replicas, and fails.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unreachable,
    clippy::unwrap_used,
    reason = "a test that uses processes, files and the terminal; a failed check is a panic"
)]

mod binary;
mod copies;
mod deployments;
mod events;
mod kill;
mod ledger;
mod lost_quorum;
mod members;
mod operator;
mod prompt;
#[cfg(target_os = "linux")]
mod recovery;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod refusals;
#[path = "../../examples/replica.rs"]
mod replica;
#[cfg(target_os = "linux")]
mod slow_disk;
#[expect(dead_code, reason = "the tests call `run` instead of `main`")]
#[path = "../../examples/tcp_cluster.rs"]
mod tcp_cluster;
mod upgrade;
#[cfg(target_os = "linux")]
mod votes;
mod workload;

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use fastrand::Rng;

use events::{EVENTS, FleetRound, LATE, TABLE_HEAD};
use workload::{FleetWorkload, WorkloadOptions};

/// The event `copy` waits for this time, so it is always shorter than the default.
const REMOVE_AFTER: &str = "remove_after=30000ms";
const FAST_SETTINGS: &[&str] =
    &["heartbeat_interval=50ms", "election_timeout=400ms", "promotion_delay=200ms", REMOVE_AFTER];
/// The time between two writes to one replica, which keeps the store small.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

struct FleetOptions {
    rounds: u64,
    seed: u64,
    events: Vec<String>,
    settings: &'static [&'static str],
    log_dir: Option<PathBuf>,
}

impl FleetOptions {
    fn from_environment() -> Self {
        let number = |name| {
            let text = env::var(name).ok()?;
            Some(text.parse::<u64>().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
        };
        let rounds = number("QUORATE_FLEET_ROUNDS").unwrap_or(1);
        assert!(rounds > 0, "QUORATE_FLEET_ROUNDS must be at least 1");
        let random_seed = RandomState::new().hash_one(()) >> 32;
        let is_fast = number("QUORATE_FLEET_FAST").is_some_and(|value| value != 0);

        let known = event_names();
        let events = match env::var("QUORATE_FLEET_EVENTS") {
            Ok(list) => list.split(',').map(Into::into).collect(),
            Err(_) => known.clone(),
        };
        for event in &events {
            assert!(known.contains(event), "unknown event {event:?}: use {}", known.join(","));
        }

        Self {
            rounds,
            seed: number("QUORATE_FLEET_SEED").unwrap_or(random_seed),
            events,
            settings: if is_fast { FAST_SETTINGS } else { &[REMOVE_AFTER] },
            log_dir: env::var_os("QUORATE_FLEET_LOGS").map(PathBuf::from),
        }
    }
}

#[test]
#[ignore = "it is long, and needs a release build"]
fn a_cluster_heals_after_each_event_and_loses_no_write() {
    let options = FleetOptions::from_environment();
    for round in 0..options.rounds {
        run_round(&options, round);
    }
}

fn event_names() -> Vec<String> {
    [LATE].into_iter().chain(EVENTS.map(|(name, _)| name)).map(Into::into).collect()
}

fn run_round(options: &FleetOptions, number: u64) {
    let seed = options.seed.wrapping_add(number);
    println!("round {} of {}, QUORATE_FLEET_SEED={seed}\n{TABLE_HEAD}", number + 1, options.rounds);
    let is_selected = |name: &str| options.events.iter().any(|event| event == name);
    let mut rng = Rng::with_seed(seed);
    let mut events = EVENTS;
    rng.shuffle(&mut events);

    let log_dir = options.log_dir.as_ref().map(|dir| dir.join(seed.to_string()));
    if let Some(dir) = &log_dir {
        fs::create_dir_all(dir).expect("cannot create the directory");
    }
    let cluster = FleetWorkload::new(WorkloadOptions {
        write_interval: WRITE_INTERVAL,
        log_dir,
        ..WorkloadOptions::for_replica(options.settings)
    });
    let mut round = FleetRound::start(cluster, rng, is_selected(LATE));
    for (_, event) in events.into_iter().filter(|(name, _)| is_selected(name)) {
        event(&mut round);
    }
    println!("{}\n", round.end());
}
