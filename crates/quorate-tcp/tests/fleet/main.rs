//! Shows that a cluster looks after itself while its replicas come, go and move.
//!
//! ```sh
//! cargo run --release -p quorate-tcp --example fleet [-- --rounds N]
//! ```
//!
//! The replicas are processes of `examples/replica.rs`.
//! They use TLS, and differ only in their names and addresses. All of them receive writes and
//! campaign in an election. A round is the life of one cluster: one call of `found`, and then these
//! events. All but the first are in random order.
//!
//! | event | what happens |
//! |---|---|
//! | `late` | the third replica starts after the other two have accepted writes |
//! | `empty-disk`, `new-address`, `both` | a replica is killed, and returns in this state |
//! | `all-move` | all replicas are killed, and return on new addresses |
//! | `swap` | two replicas are killed, and each returns on the address of the other |
//! | `new-name` | a replica is killed for good, and one with another name starts |
//! | `flipped-bit` | a replica is killed, and returns with a damaged log |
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
//! The table shows for each event whether it hit the leader, the time to full health, the longest
//! time without an acknowledged write through a running replica, the number of new Raft terms, and
//! the number of acknowledged writes that were checked afterwards.
//!
//! An acknowledged write must exist, at the acknowledged revision. No write may be applied twice,
//! and a write that was reported as not applied must not exist. Leaders of the election must not
//! overlap, and all members must end with the same hash. Otherwise, or if an event has not healed
//! after a minute, the program prints the logs of the replicas, and its exit code is 1.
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
    reason = "a program that uses processes, files and the terminal; a failed check is a panic"
)]

#[cfg(test)]
mod binary;
mod copies;
mod deployments;
mod events;
#[cfg(test)]
mod kill;
mod ledger;
#[cfg(test)]
mod lost_quorum;
mod members;
mod operator;
#[cfg(test)]
mod prompt;
// The program of a replica, which is an example of its own.
#[path = "../replica.rs"]
mod replica;
#[cfg(test)]
mod upgrade;
mod workload;

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fs};

use fastrand::Rng;

use events::{EVENTS, FleetRound, LATE, TABLE_HEAD};
use workload::{FleetWorkload, WorkloadOptions};

const USAGE: &str = "\
usage: fleet [OPTION]..
  --rounds N    the number of rounds, at least 1 (default: 1)
  --seed N      repeats the choices of a round, but not its timing
  --events A,B  runs only these events
  --fast        shortens the timers, so that a round takes less time
  --logs DIR    keeps the logs of the replicas";

const FAST_SETTINGS: &[&str] =
    &["heartbeat_interval=50", "election_timeout=400", "promotion_delay=200"];
/// The time between two writes to one replica, which keeps the store small.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

struct FleetOptions {
    rounds: u64,
    seed: u64,
    events: Vec<String>,
    settings: &'static [&'static str],
    log_dir: Option<PathBuf>,
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    // The replicas are processes of this program too.
    if args.first().is_some_and(|name| name.starts_with("store-")) {
        let ended = replica::main().inspect_err(|error| eprintln!("{error}"));
        return ended.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let Some(options) = parse_options(args) else {
        eprintln!("{USAGE}\nevents: {}", event_names().join(","));
        return ExitCode::from(2);
    };
    // A panic drops the cluster, which kills its processes and deletes its files.
    let run = || (0..options.rounds).for_each(|round| run_round(&options, round));
    if std::panic::catch_unwind(run).is_err() {
        return ExitCode::FAILURE;
    }
    println!("nothing lost, nothing doubled, and every event has healed");
    ExitCode::SUCCESS
}

fn parse_options(args: Vec<String>) -> Option<FleetOptions> {
    let seed = RandomState::new().hash_one(()) >> 32;
    let mut options =
        FleetOptions { rounds: 1, seed, events: event_names(), settings: &[], log_dir: None };
    let mut args = args.into_iter();
    while let Some(option) = args.next() {
        match option.as_str() {
            "--rounds" => options.rounds = args.next()?.parse().ok()?,
            "--seed" => options.seed = args.next()?.parse().ok()?,
            "--events" => options.events = args.next()?.split(',').map(Into::into).collect(),
            "--fast" => options.settings = FAST_SETTINGS,
            "--logs" => options.log_dir = Some(args.next()?.into()),
            _ => return None,
        }
    }
    let are_known = options.events.iter().all(|event| event_names().contains(event));
    (are_known && options.rounds > 0).then_some(options)
}

fn event_names() -> Vec<String> {
    [LATE].into_iter().chain(EVENTS.map(|(name, _)| name)).map(Into::into).collect()
}

fn run_round(options: &FleetOptions, number: u64) {
    let seed = options.seed.wrapping_add(number);
    println!("round {} of {}, --seed {seed}\n{TABLE_HEAD}", number + 1, options.rounds);
    let is_selected = |name: &str| options.events.iter().any(|event| event == name);
    let mut rng = Rng::with_seed(seed);
    let mut events = EVENTS;
    rng.shuffle(&mut events);

    let binary = env::current_exe().expect("the path of this program is unknown");
    let log_dir = options.log_dir.as_ref().map(|dir| dir.join(seed.to_string()));
    log_dir.iter().for_each(|dir| fs::create_dir_all(dir).expect("cannot create the directory"));
    let cluster = FleetWorkload::new(WorkloadOptions {
        write_interval: WRITE_INTERVAL,
        log_dir,
        ..WorkloadOptions::for_replica(binary, options.settings)
    });
    let mut round = FleetRound::start(cluster, rng, is_selected(LATE));
    for (_, event) in events.into_iter().filter(|(name, _)| is_selected(name)) {
        event(&mut round);
    }
    println!("{}\n", round.end());
}
