//! Shows that a cluster outlives all of its machines.
//!
//! ```sh
//! cargo run --release -p quorate-tcp --example replace_members [-- --rounds N]
//! ```
//!
//! This starts three members as processes, with TLS and new certificates. Each of them always has
//! eight pending writes, and each write has its own key. In each round, the program
//!
//! 1. kills one member with SIGKILL and deletes its disk: the leader in half of the rounds,
//! 2. replaces it, in turn with the setting `rejoin` and with an invitation from `replace`,
//! 3. kills another member, and starts it at a new port,
//! 4. reads all keys from the new member, and compares them with the responses to all writes.
//!
//! An acknowledged write must exist, at the acknowledged revision. No write may be applied twice,
//! and a write that was reported as not applied must not exist. In the end, all members must have
//! the same hash. Otherwise, the program prints the logs of the members, and its exit code is 1.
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
mod cluster;
#[cfg(test)]
mod kill;
mod ledger;
mod members;
mod process;
// The program of a member, which is an example of its own.
#[path = "../tcp_cluster.rs"]
mod tcp_cluster;

use std::env;
use std::process::ExitCode;
use std::time::Instant;

use cluster::{MEMBERS, NAMES, ProcessCluster, ProcessOptions};
use members::ReturnMethod;

const DEFAULT_ROUNDS: usize = 10;
/// The number of writes that must be acknowledged before each step.
const WRITES_PER_STEP: u64 = 500;

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let rounds = match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => Some(DEFAULT_ROUNDS),
        ["--rounds", rounds] => rounds.parse().ok().filter(|rounds| *rounds > 0),
        // The members are processes of this program too.
        [name, _, ..] if NAMES.contains(&name) => {
            let ended = tcp_cluster::main().inspect_err(|error| eprintln!("{error}"));
            return ended.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
        }
        _ => None,
    };
    let Some(rounds) = rounds else {
        eprintln!("usage: replace_members [--rounds N], with N of at least 1");
        return ExitCode::from(2);
    };
    // A panic drops the cluster, which kills its processes and deletes its files.
    std::panic::catch_unwind(|| run(rounds)).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn run(rounds: usize) {
    let mut cluster = ProcessCluster::start(ProcessOptions {
        binary: env::current_exe().expect("the path of this program is unknown"),
        // Shorter times than the defaults, so that a round takes a few seconds.
        settings: &["heartbeat_interval=50ms", "election_timeout=500ms", "promotion_delay=200ms"],
        max_value_bytes: 100,
    });
    println!(
        "round  wiped  as        returned by  voter after  moved  moved after  writes checked"
    );
    for round in 1..=rounds {
        run_round(&mut cluster, round);
    }
    cluster.finish_writes();
    for member in 0..MEMBERS {
        cluster.check_everything_at(member);
    }
    cluster.check_hashes();
    println!("{}", cluster.summary());
    println!("nothing lost, nothing doubled, and all members have the same hash");
}

fn run_round(cluster: &mut ProcessCluster, round: usize) {
    // A member is wiped in two successive rounds, once for each way to return.
    let victim = round / 2 % MEMBERS;
    let (method, label, moved) = if round.is_multiple_of(2) {
        (ReturnMethod::Invitation, "invitation", (victim + 1) % MEMBERS)
    } else {
        (ReturnMethod::Rejoin, "rejoin", (victim + 2) % MEMBERS)
    };
    cluster.make_leader(if round % 4 >= 2 { victim } else { moved });
    cluster.run_until_acknowledged(WRITES_PER_STEP);
    let role = cluster.find_member(moved, victim).role.replace("voter", "follower");

    let start = Instant::now();
    cluster.wipe_and_replace(victim, method);
    let replace_ms = start.elapsed().as_millis();
    cluster.run_until_acknowledged(WRITES_PER_STEP);

    let start = Instant::now();
    cluster.restart_at_new_port(moved);
    let move_ms = start.elapsed().as_millis();
    cluster.run_until_acknowledged(WRITES_PER_STEP);

    let checked = cluster.check_everything_at(victim);
    let (victim, moved) = (NAMES[victim], NAMES[moved]);
    println!(
        "{round:5}  {victim:5}  {role:8}  {label:11}  {replace_ms:8} ms  {moved:5}  \
         {move_ms:8} ms  {checked:14}"
    );
}
