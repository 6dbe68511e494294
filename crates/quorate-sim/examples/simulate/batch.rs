//! Runs many simulations on several threads, and reports their results in the order of the seeds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use indicatif::{ProgressBar, ProgressStyle};
use quorate_sim::selftest::{Report, Run};
use quorate_sim::{Failure, Profile, Seed};

use crate::args::Options;

/// One run of the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeedRun {
    pub(crate) seed: u64,
    pub(crate) profile: Profile,
}

pub(crate) type RunResult = Result<Report, Failure>;

/// The state that the threads share.
struct BatchState<'a> {
    options: &'a Options,
    /// The number of the next run to start.
    next: AtomicU64,
    /// Set to end the batch early.
    is_stopped: AtomicBool,
}

/// Runs a batch. Passes each result to `on_result`, in order, until `on_result` returns false.
pub(crate) fn run(options: &Options, mut on_result: impl FnMut(SeedRun, RunResult) -> bool) {
    let work = BatchState { options, next: AtomicU64::new(0), is_stopped: AtomicBool::new(false) };
    let (sender, receiver) = sync_channel(options.jobs);
    let bar = new_progress_bar(work.total_runs());
    thread::scope(|scope| {
        for _ in 0..options.jobs {
            let work = &work;
            let sender = sender.clone();
            scope.spawn(move || work.run_worker(&sender));
        }
        drop(sender);

        // The results arrive in any order. Each one waits here until all earlier runs have ended.
        let mut finished = BTreeMap::new();
        let mut next_number = 0;
        for (number, result) in receiver {
            finished.insert(number, result);
            bar.inc(1);
            while let Some(result) = finished.remove(&next_number) {
                let is_stopped = work.is_stopped.load(Ordering::Relaxed);
                let job = work.job(next_number).filter(|_| !is_stopped);
                next_number += 1;
                let Some(job) = job else { continue };
                if !bar.suspend(|| on_result(job, result)) {
                    work.is_stopped.store(true, Ordering::Relaxed);
                }
            }
            // Show the seed of the oldest unfinished run, to identify a run that hangs.
            if let Some(SeedRun { seed, profile }) = work.job(next_number) {
                bar.set_message(format!("waiting for seed {seed} ({profile})"));
            }
        }
    });
    bar.finish_and_clear();
}

impl BatchState<'_> {
    fn total_runs(&self) -> u64 {
        let seeds = self.options.seeds.end.saturating_sub(self.options.seeds.start);
        seeds.saturating_mul(self.options.profiles.len() as u64)
    }

    /// Returns the run with this number. Each seed runs with all profiles before the next seed.
    fn job(&self, number: u64) -> Option<SeedRun> {
        let profiles = self.options.profiles.len() as u64;
        let seed = self.options.seeds.start.checked_add(number.checked_div(profiles)?)?;
        let profile = usize::try_from(number % profiles).ok()?;
        let profile = *self.options.profiles.get(profile)?;
        self.options.seeds.contains(&seed).then_some(SeedRun { seed, profile })
    }

    fn run_worker(&self, results: &SyncSender<(u64, RunResult)>) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            let Some(job) = self.job(number) else { return };
            let result = new_run(job, self.options).run();
            if results.send((number, result)).is_err() {
                return;
            }
        }
    }
}

/// Creates a run with the requested options.
pub(crate) fn new_run(job: SeedRun, options: &Options) -> Run {
    let mut run = Run::new(Seed::new(job.seed)).profile(job.profile);
    if options.loops {
        run = run.loops();
    }
    if options.holders {
        run = run.holders();
    }
    if options.clients {
        run = run.clients();
    }
    if options.values_on_disk {
        run = run.values_on_disk();
    }
    if options.upgrades {
        run = run.upgrades();
    }
    if let Some(calls) = options.calls {
        run = run.calls(calls);
    }
    if let Some(ticks) = options.ticks {
        run = run.ticks(ticks);
    }
    if options.trace {
        run = run.trace();
    }
    run
}

/// Creates the progress bar, which is visible only on a terminal.
fn new_progress_bar(runs: u64) -> ProgressBar {
    let bar = ProgressBar::new(runs);
    let template = "{bar:30} {pos}/{len} seeds, {per_sec}, {eta} left, {msg}";
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}
