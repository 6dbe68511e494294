//! Shows that workers which are not members share a queue and a lock, while processes fail.
//!
//! ```sh
//! cargo run --release -p quorate-tcp --example remote_workers [-- --rounds N]
//! ```
//!
//! Three processes are the members (`member.rs`). Six processes have ten workers each, and each
//! worker has its own connection (`worker.rs`). **These two files are the parts to copy.** All
//! workers take jobs from one queue, and take turns to write under one lock. This process is a
//! client too, without an async runtime: it adds the jobs, and watches their results.
//!
//! A round is the life of one cluster, with these events in random order:
//!
//! | event | what happens |
//! |---|---|
//! | `kill-leader`, `kill-follower` | a member is killed, and returns after the recovery |
//! | `pause-leader`, `pause-follower` | a member is suspended until the recovery |
//! | `kill-members` | all members are killed, and return at once |
//! | `kill-holder` | the process of the worker that holds the lock is killed |
//! | `pause-holder` | it is suspended until another worker has the lock, and then tries to write |
//!
//! The recovery from an event is complete when each worker has written under the lock again,
//! and more jobs are done. The table shows how long that took.
//!
//! No job may be lost or acknowledged twice, and no write may commit under an old token
//! (`ledger.rs`). Otherwise, or if a recovery takes more than a minute, the program prints the logs
//! of the processes, and its exit code is 1.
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
mod member;
mod producer;
mod round;
mod worker;

use std::env;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::time::Duration;

use fastrand::Rng;

use round::{EVENTS, WorkerRound};

const USAGE: &str = "\
usage: remote_workers [OPTION]..
  --rounds N    the number of rounds, at least 1 (default: 1)
  --seed N      repeats the choices of a round, but not its timing
  --fast        shortens the timers of the members";

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct WorkerOptions {
    rounds: u64,
    seed: u64,
    election_timeout: Duration,
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    // The members and the workers are processes of this program too.
    let child = match args.first().map(String::as_str) {
        Some("member") => member::run,
        Some("workers") => worker::run,
        _ => return run_rounds(args),
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let ended = child(&args[1..]).inspect_err(|error| eprintln!("{error}"));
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
    println!("no job lost or acknowledged twice, and no write under an old token");
    ExitCode::SUCCESS
}

fn parse_options(args: Vec<String>) -> Option<WorkerOptions> {
    let seed = RandomState::new().hash_one(()) >> 32;
    let mut options = WorkerOptions { rounds: 1, seed, election_timeout: Duration::from_secs(1) };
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

fn run_round(options: &WorkerOptions, number: u64) {
    let seed = options.seed.wrapping_add(number);
    println!("round {} of {}, --seed {seed}", number + 1, options.rounds);
    println!("{:<16}{:>10}{:>8}{:>15}", "event", "recovery", "jobs", "lost sessions");
    let (mut rng, mut events) = (Rng::with_seed(seed), EVENTS);
    rng.shuffle(&mut events);
    let mut round = WorkerRound::start(options.election_timeout, rng);
    for (name, event) in events {
        let (jobs, lost) = (round.ledger.acknowledged(), round.lost_sessions);
        let recovery = event(&mut round).as_secs_f64();
        round.wait_for_members();
        let (jobs, lost) = (round.ledger.acknowledged() - jobs, round.lost_sessions - lost);
        println!("{name:<16}{recovery:>8.1} s{jobs:>8}{lost:>15}");
    }
    println!("{}\n", round.end());
}
