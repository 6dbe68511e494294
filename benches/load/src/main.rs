//! A load benchmark of in-process clusters, for comparison with etcd embedded in a Go program.
//!
//! ```text
//! cargo run --release -p quorate-load -- put,get-lin --members 3 --concurrency 1,64 --seconds 5
//! ```
//!
//! Each measurement prints a line of JSON. The workloads, keys (32 bytes), values, warm-up, checks
//! and field names are the same as in the Go program in `etcd/`. `compare.sh` runs both programs in
//! turn, and `compare.py` prints a table of their results.
//!
//! `concurrency` callers run in a closed loop, in the same process as all members. The results
//! include the cost of the load generator. With `--callers tasks`, a caller is a task on one of two
//! threads, like a goroutine. With `tokio`, these threads steal tasks from each other, and with
//! `threads`, a caller is a blocking thread. With 64 or more callers, the latency consists mostly
//! of waiting for other callers. Each member's transport has its own runtime, except with
//! `--callers shared`: all transports and callers then share one, as etcd's share Go's scheduler.
//!
//! `--rtt-ms` and `--sync-ms` imitate members in several zones. A proxy in front of each member
//! delays each direction by half the round trip, and each sync of the log lasts at least the given
//! time. The links of clients have no delay. `--via` selects where the callers run:
//!
//! ```text
//! cargo run --release -p quorate-load --features tcp -- put,get-lin,next-invoice --members 3 \
//!   --network tcp --rtt-ms 2 --sync-ms 1 --via follower --concurrency 1 --keys 1000
//! ```
//!
//! `messages_per_op` counts the envelopes of all members, if they are all in this process.
//!
//! Every response is checked. For example, a get must find an existing key, a range must be
//! complete, and a delete must remove one key. A wrong response counts as an error, and the JSON
//! line contains the number of errors.
//!
//! `watch-same` and `watch-distinct` measure watchers while writers put the watched keys. All
//! watchers watch the same key in `watch-same`, and each watches its own key in `watch-distinct`.
//! In the `-paced` variants, one writer sends puts at a fixed rate. Each received event counts as
//! an operation, and its latency is the time from the start of the put to the event. The `ack_`
//! fields contain the time between the put's response and the event, or 0 if the event arrived
//! first. Each watcher has its own task or thread. With `--streams`, the watchers are distributed
//! over several watch sets, each with its own task or thread. `watch-idle` compares the rate of
//! puts with and without many idle watchers.
//!
//! The Go program has no `watch-distinct`, `watch-idle` or `transact-contended`. The last of these
//! is `txn-cas-contended` implemented with `Store::transact`. `put-during-compaction-N` first
//! overwrites all N keys, so that there are as many old versions to collect as keys.
//!
//! The Go program also has no workloads that change the members. `join` measures the time until a
//! new member becomes a voter. `member-changes` and `resize` measure puts during each change, and
//! their `without_` fields report the results of the same load without a change. A new member is
//! promoted as soon as it has caught up, because `promotion_delay` is zero.
//!
//! With `--network processes`, this process contains the leader and the callers, and each follower
//! has its own process. The CPU time includes the followers; the memory and the syncs do not.
//! Hot counters and overloads can also have callers in the other members: see `clients/counter.rs`.
//! `--via clients` has its own workloads, which `clients/mod.rs` describes. `rest.rs` and `soak.rs`
//! describe the workloads that measure memory and disk use. `clients/noisy.rs` describes `noisy`,
//! and `jobs.rs` describes `jobs` and `idle-jobs`. `waiting.rs` describes the workloads in which
//! many callers, schedules or jobs wait, and `locks/cycles.rs` the cycles of locks. `counter.rs`
//! describes the hot counter, and `views.rs` the workloads of groups, late watchers and caches.
//! `single_calls.rs` describes `acquire`, `release`, `next-invoice`, `campaign` and `lock-pass`.
//! `sick_leader.rs` describes `sick-leader`.
//! `overload.rs` describes `overload`, and `records.rs` describes `records`.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::cast_precision_loss,
    reason = "a program, which uses threads, clocks and the terminal"
)]

mod args;
mod bench;
mod callers;
#[cfg(feature = "tcp")]
mod clients;
mod cluster;
mod compare_and_set;
mod counter;
mod delays;
mod disk;
mod failover;
mod handlers;
#[cfg(feature = "tcp")]
mod heap;
mod histogram;
mod jobs;
mod leases;
mod locks;
mod log_time;
mod long_delete;
mod machine;
mod members;
mod messages;
mod overload;
mod pacer;
mod processes;
mod records;
mod report;
mod requests;
mod rest;
#[cfg(feature = "tcp")]
mod sick_leader;
mod single_calls;
mod soak;
mod steals;
#[cfg(feature = "tcp")]
mod tcp;
mod views;
mod waiting;
mod watching;
mod workloads;

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};

use args::LoadOptions;
use bench::Bench;

/// An error that ends the benchmark.
pub(crate) type BoxError = Box<dyn std::error::Error>;
pub(crate) type BoxResult<T> = Result<T, BoxError>;

fn main() -> ExitCode {
    let options = LoadOptions::parse();
    if let Err(message) = options.validate() {
        LoadOptions::command().error(ErrorKind::ValueValidation, message).exit();
    }
    match run(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("load: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(mut options: LoadOptions) -> BoxResult<()> {
    for network in options.networks.clone() {
        options.network = network;
        run_with(&options)?;
    }
    Ok(())
}

/// Runs all workloads with the same cluster.
fn run_with(options: &LoadOptions) -> BoxResult<()> {
    let mut bench = None;
    for workload in &options.workloads {
        match workload.as_str() {
            "disk" => disk::measure(options)?,
            #[cfg(feature = "tcp")]
            processes::WORKLOAD => processes::run(options)?,
            #[cfg(feature = "tcp")]
            sick_leader::WORKLOAD => sick_leader::measure(options)?,
            #[cfg(feature = "tcp")]
            sick_leader::MEMBER_WORKLOAD => sick_leader::run_member(options)?,
            #[cfg(feature = "tcp")]
            clients::MEMBER_WORKLOAD => clients::run_member(options)?,
            #[cfg(feature = "tcp")]
            clients::CLIENT_WORKLOAD => {
                clients::generator::run::<quorate::Store>().map_err(|error| error as BoxError)?;
            }
            #[cfg(feature = "tcp")]
            clients::HOLDER_WORKLOAD => clients::run_holder().map_err(|error| error as BoxError)?,
            #[cfg(feature = "tcp")]
            clients::VISITOR_WORKLOAD => {
                clients::run_visitor().map_err(|error| error as BoxError)?;
            }
            #[cfg(feature = "tcp")]
            clients::OFFENDER_WORKLOAD => clients::run_offenders()?,
            #[cfg(feature = "tcp")]
            clients::HOST_WORKLOAD => clients::run_host(options)?,
            #[cfg(feature = "tcp")]
            name if name == "noisy" || options.has_only_remote_members() => {
                clients::measure(workload, options)?;
            }
            "rest" => rest::measure(options)?,
            step if step.starts_with("rest-") => rest::run_step(step, options)?,
            _ => {
                if bench.is_none() {
                    bench = Some(Bench::open(options)?);
                }
                if let Some(bench) = &mut bench {
                    bench.run(workload)?;
                }
            }
        }
    }
    bench.map_or(Ok(()), Bench::close)
}
