//! Simulates many clusters, or repeats one simulation.
//!
//! ```sh
//! cargo run --release -p quorate-sim --example simulate -- --seeds 0..1000
//! cargo run --release -p quorate-sim --example simulate -- --replay 7 --profile disk --trace
//! cargo run --release -p quorate-sim --example simulate -- --help
//! ```
//!
//! The seed of a run determines its members, faults and clients, so a run can be repeated exactly.
//! If a guarantee is violated, the program ends and prints the last events and the command that
//! repeats the run. Otherwise it prints a summary: what was simulated, the number of faults of each
//! kind, and the rare code paths that no run reached. The batch has not tested those paths.
//!
//! Apart from the speed, the output depends only on the arguments, and not on the number of
//! threads. `docs/internals/testing.md` explains how to read a failure.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::cast_precision_loss,
    clippy::exit,
    clippy::print_stderr,
    reason = "a program, which uses threads, a clock and the terminal"
)]
#![cfg_attr(test, allow(clippy::panic, clippy::unwrap_used, reason = "a test may panic"))]

mod args;
mod batch;
mod summary;

use std::env;
use std::io::{self, Write};
use std::process::ExitCode;

use args::Options;
use batch::SeedRun;
use quorate_sim::Profile;
use quorate_sim::selftest::Report;
use summary::Summary;

/// The exit status after a failed run, or if a batch does not meet the conditions of `--strict`.
const EXIT_FAILED: u8 = 1;

fn main() -> ExitCode {
    let options = args::parse(env::args().skip(1)).unwrap_or_else(|error| error.exit());
    match options.replay {
        Some(seed) => replay(seed, &options),
        None => run_batch(&options),
    }
}

/// Runs a batch of seeds.
fn run_batch(options: &Options) -> ExitCode {
    let mut summary = Summary::new(options);
    batch::run(options, |job, result| match result {
        Ok(report) => {
            summary.add_passed(job, &report);
            true
        }
        Err(failure) => {
            // With `--json`, the standard output contains only the JSON object.
            if options.json {
                eprintln!("{failure}\n");
            } else {
                print(&format!("{failure}\n\n"));
            }
            summary.add_failed(job, failure.message);
            options.keep_going
        }
    });
    print(&if options.json { summary.json() } else { summary.text() });
    let is_failed = summary.has_failures() || (options.strict && summary.misses_paths());
    if is_failed { ExitCode::from(EXIT_FAILED) } else { ExitCode::SUCCESS }
}

/// Repeats the run of one seed.
fn replay(seed: u64, options: &Options) -> ExitCode {
    let profile = options.profiles.first().copied().unwrap_or_default();
    let result = batch::new_run(SeedRun { seed, profile }, options).run();
    if options.trace {
        let events = match &result {
            Ok(report) => &report.trace,
            Err(failure) => &failure.events,
        };
        for event in events {
            print(&format!("{event}\n"));
        }
    }
    match result {
        Ok(report) => {
            print(&describe(&report, profile));
            ExitCode::SUCCESS
        }
        Err(failure) => {
            print(&format!("{failure}\n"));
            ExitCode::from(EXIT_FAILED)
        }
    }
}

/// Describes the result of a run that passed.
fn describe(report: &Report, profile: Profile) -> String {
    let Report { seed, members, calls, succeeded, unknown, events, recovery_ticks, .. } = report;
    let duration = report.duration.as_secs_f64();
    let hash = report.trace_hash;
    let mut text = format!(
        "seed {seed}, {profile}: passed\n\
         {members} members, {calls} calls: {succeeded} completed, {unknown} with unknown outcome\n\
         {duration:.3} s of simulated time, {events} events, \
         recovered after {recovery_ticks} ticks\n\
         trace hash {hash:016x}\n"
    );
    if report.leases > 0 {
        text += &format!("{} leases and {} locks\n", report.leases, report.locks);
    }
    for (fault, count) in &report.faults {
        text += &format!("{count:>8} × {fault}\n");
    }
    for (path, count) in &report.paths {
        text += &format!("{count:>8} × {path}\n");
    }
    text
}

/// Prints `text`. Ends the program if the output is closed, for example by `| head`.
fn print(text: &str) {
    if io::stdout().lock().write_all(text.as_bytes()).is_err() {
        std::process::exit(0);
    }
}

#[cfg(test)]
mod tests {
    use quorate::internals::sample;

    use super::*;

    const THREADS: usize = 4;

    /// The command in a failure message repeats the run that failed.
    #[test]
    fn a_failure_names_the_command_that_shows_it_again() {
        let options = Options {
            holders: true,
            clients: true,
            values_on_disk: true,
            upgrades: true,
            calls: Some(50),
            ..Options::default()
        };
        let job = SeedRun { seed: 7, profile: Profile::Disk };
        let command = batch::new_run(job, &options).command();
        let (_, arguments) = command.split_once(" -- ").unwrap();
        let parsed = args::parse(arguments.split_whitespace().map(str::to_owned));
        let expected =
            Options { replay: Some(7), profiles: vec![Profile::Disk], trace: true, ..options };
        assert_eq!(parsed.unwrap(), expected);
    }

    /// Each line has a name, a seed and options. Most of these runs detect an injected bug. Those
    /// whose names begin with `found_` once detected a real one, and run at any effort.
    #[test]
    fn the_recorded_seeds_pass() {
        let lines = include_str!("seeds.txt").lines();
        let found = lines.clone().filter(|line| line.starts_with("found_"));
        let runs = sample(100, lines).chain(found).map(|line| line.split_once(' ').unwrap().1);
        // A line without options belongs to a run with faults that only its own test can set.
        let runs = std::collections::BTreeSet::from_iter(runs.filter(|run| run.contains(' ')));
        assert!(!runs.is_empty());
        let replay = |run: &str| {
            let arguments = ["--replay"].into_iter().chain(run.split(' ')).map(str::to_owned);
            let options = args::parse(arguments).unwrap();
            let job = SeedRun { seed: options.replay.unwrap(), profile: options.profiles[0] };
            batch::new_run(job, &options).run().unwrap();
        };
        std::thread::scope(|scope| {
            for first in 0..THREADS {
                let runs = runs.iter().copied().skip(first).step_by(THREADS);
                scope.spawn(move || runs.for_each(replay));
            }
        });
    }
}
