//! Runs a service with schedules, jobs and shards, while its processes are killed and paused.
//!
//! ```sh
//! cargo run --release -p quorate-tcp --example fault_drill [-- --rounds N]
//! ```
//!
//! **`service.rs` is the part to copy**, and `processes.rs` starts it. Three processes are its
//! replicas, and the members of the cluster. Six processes are workers, which are clients. This
//! process is a client too, without an async runtime. It adds good, delayed, flaky, hanging and
//! undecodable jobs, and watches their results. It also changes objects, and enqueues a sync with
//! an ordering key for each change. The syncs of half of the objects coalesce.
//!
//! A round is the life of one cluster, with these events in random order:
//!
//! | event | what happens |
//! |---|---|
//! | `kill-leader`, `kill-follower`, `kill-worker` | a process is dead until the recovery |
//! | `pause-leader`, `pause-follower`, `pause-worker` | a process is suspended until the recovery |
//! | `kill-replicas` | all replicas are killed, and return at once |
//! | `stop-worker` | a worker stops gracefully, and returns after the recovery |
//! | `fatal-job` | a job ends each worker that runs it, until it is a dead letter |
//!
//! In the names of the events, `leader` is the Raft leader.
//!
//! The recovery from an event is complete when each shard and each running worker has a new write,
//! and more jobs are done. The table shows how long that took.
//!
//! Each job and each due time of the schedule must have exactly one result or one dead letter. No
//! shard may have a write of an older owner after one of a newer owner (`ledger.rs`). The syncs of
//! an object must run one at a time and in order, and end with its last change (`ordering.rs`).
//! Otherwise, or if a recovery takes more than a minute, the program prints the logs of the
//! processes, and its exit code is 1.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::exit,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stderr,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a program that uses processes, files and the terminal; a failed check is a panic"
)]

mod ledger;
mod ordering;
mod processes;
mod producer;
mod round;
mod service;

use std::env;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::time::Duration;

use fastrand::Rng;

use round::{EVENTS, SchedulerRound};

const USAGE: &str = "\
usage: scheduler [OPTION]..
  --rounds N    the number of rounds, at least 1 (default: 1)
  --seed N      repeats the choices of a round, but not its timing
  --fast        shortens the timers of the members";

/// The exit code of a worker that a job has ended.
const FATAL_EXIT_CODE: i32 = 3;

struct SchedulerOptions {
    rounds: u64,
    seed: u64,
    election_timeout: Duration,
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    // The replicas and the workers are processes of this program too.
    let child = match args.first().map(String::as_str) {
        Some("replica") => processes::run_replica,
        Some("worker") => processes::run_worker,
        _ => return run_rounds(args),
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).log_internal_errors(false).init();
    let ended = child(&args[1..]).inspect_err(|error| eprintln!("{error:#}"));
    ended.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run_rounds(args: Vec<String>) -> ExitCode {
    let Some(options) = parse_options(args) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    // A panic drops the round, which kills its processes and deletes its files.
    let run = || (0..options.rounds).for_each(|round| run_round(&options, round));
    if std::panic::catch_unwind(run).is_err() {
        return ExitCode::FAILURE;
    }
    println!("the syncs of each object ran one at a time, in order, and up to its last change");
    println!("each job has one result or one dead letter, and no shard a write of an old owner");
    ExitCode::SUCCESS
}

fn parse_options(args: Vec<String>) -> Option<SchedulerOptions> {
    let seed = RandomState::new().hash_one(()) >> 32;
    let mut options =
        SchedulerOptions { rounds: 1, seed, election_timeout: Duration::from_secs(1) };
    let mut args = args.into_iter();
    while let Some(option) = args.next() {
        match option.as_str() {
            "--rounds" => options.rounds = args.next()?.parse().ok()?,
            "--seed" => options.seed = args.next()?.parse().ok()?,
            "--fast" => options.election_timeout = Duration::from_millis(500),
            _ => return None,
        }
    }
    (options.rounds > 0).then_some(options)
}

fn run_round(options: &SchedulerOptions, number: u64) {
    let seed = options.seed.wrapping_add(number);
    println!("round {} of {}, --seed {seed}", number + 1, options.rounds);
    println!("{:<16}{:>10}{:>8}{:>12}", "event", "recovery", "jobs", "new owners");
    let mut rng = Rng::with_seed(seed);
    let mut events = EVENTS;
    rng.shuffle(&mut events);
    let mut round = SchedulerRound::start(options.election_timeout, rng);
    for (name, event) in events {
        let jobs = round.ledger.watched.len();
        let owners = round.owners.len();
        let recovery = event(&mut round).as_secs_f64();
        round.wait_for_replicas();
        let jobs = round.ledger.watched.len() - jobs;
        let owners = round.owners.len() - owners;
        println!("{name:<16}{recovery:>8.1} s{jobs:>8}{owners:>12}");
    }
    println!("{}\n", round.end());
}
