//! The summary of a batch of runs.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::time::{Duration, Instant};

use quorate_sim::Fault;
use quorate_sim::selftest::{RarePath, Report};
use serde_json::json;

use crate::args::Options;
use crate::batch::SeedRun;

/// The number of runs after which a rare path that was never reached causes a warning.
const MIN_RUNS_FOR_COVERAGE: u64 = 1_000;

/// The sums over all runs so far.
pub(crate) struct Summary {
    options: Options,
    started: Instant,
    runs: u64,
    failed: Vec<FailedRun>,
    sums: RunTotals,
    faults: BTreeMap<Fault, u64>,
    paths: BTreeMap<RarePath, PathCount>,
    slowest_recovery: Option<Recovery>,
}

struct FailedRun {
    job: SeedRun,
    message: String,
}

/// How often a rare path was reached, and in how many runs.
#[derive(Clone, Copy, Default)]
struct PathCount {
    times: u64,
    runs: u64,
}

/// The time that a run needed to recover from its faults.
#[derive(Clone, Copy)]
struct Recovery {
    ticks: u64,
    job: SeedRun,
}

#[derive(Clone, Copy, Default)]
struct RunTotals {
    calls: u64,
    succeeded: u64,
    unknown: u64,
    ticks: u64,
    events: u64,
    duration: Duration,
}

impl Summary {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            options: options.clone(),
            started: Instant::now(),
            runs: 0,
            failed: Vec::new(),
            sums: RunTotals::default(),
            faults: BTreeMap::new(),
            paths: BTreeMap::new(),
            slowest_recovery: None,
        }
    }

    pub(crate) fn add_passed(&mut self, job: SeedRun, report: &Report) {
        self.runs += 1;
        let sums = &mut self.sums;
        sums.calls += report.calls;
        sums.succeeded += report.succeeded;
        sums.unknown += report.unknown;
        sums.ticks += report.ticks;
        sums.events += report.events;
        sums.duration += report.duration;
        for (fault, count) in &report.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        for (path, count) in &report.paths {
            let total = self.paths.entry(*path).or_default();
            total.times += count;
            total.runs += 1;
        }
        if self.slowest_recovery.is_none_or(|slowest| slowest.ticks < report.recovery_ticks) {
            self.slowest_recovery = Some(Recovery { ticks: report.recovery_ticks, job });
        }
    }

    pub(crate) fn add_failed(&mut self, job: SeedRun, message: String) {
        self.runs += 1;
        self.failed.push(FailedRun { job, message });
    }

    pub(crate) fn has_failures(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns the rare paths that runs with these options can reach.
    fn reachable_paths(&self) -> impl Iterator<Item = &'static RarePath> {
        let Options { holders, clients, upgrades, .. } = self.options;
        let reachable = RarePath::ALL.iter().filter(move |path| path.is_reachable(holders));
        let reachable = reachable.filter(move |path| clients || !path.needs_clients());
        reachable.filter(move |path| upgrades || !path.needs_upgrades())
    }

    /// Returns the number of rare paths that were not reached.
    fn unreached_paths(&self) -> usize {
        self.reachable_paths().filter(|path| !self.paths.contains_key(path)).count()
    }

    /// Returns whether there were enough runs to reach every rare path, but some were not reached.
    pub(crate) fn misses_paths(&self) -> bool {
        self.runs >= MIN_RUNS_FOR_COVERAGE && self.unreached_paths() > 0
    }

    pub(crate) fn text(&self) -> String {
        let mut text = self.format_counts();
        text += &self.table_of_faults();
        text += &self.table_of_paths();
        for FailedRun { job: SeedRun { seed, profile }, message } in &self.failed {
            let _ = writeln!(text, "FAILED: seed {seed}, {profile}: {message}");
        }
        if self.misses_paths() {
            let missed = self.unreached_paths();
            let runs = self.runs;
            let _ =
                writeln!(text, "WARNING: {missed} rare path(s) were not reached in {runs} runs");
        }
        text.push_str(&self.format_speed());
        text
    }

    fn format_counts(&self) -> String {
        let RunTotals { calls, succeeded, unknown, ticks, events, duration } = self.sums;
        let rows: [(&str, &dyn Display); 7] = [
            ("runs", &self.runs),
            ("failed", &self.failed.len()),
            ("calls", &calls),
            ("  completed", &succeeded),
            ("  with unknown outcome", &unknown),
            ("ticks of members", &ticks),
            ("events", &events),
        ];
        let mut text = String::new();
        for (name, count) in rows {
            let _ = writeln!(text, "{count:>12}  {name}");
        }
        let _ = writeln!(text, "{:>12}  of simulated time", format_duration(duration));
        if let Some(Recovery { ticks, job: SeedRun { seed, profile } }) = self.slowest_recovery {
            let message = "ticks until the slowest recovery from faults";
            let _ = writeln!(text, "{ticks:>12}  {message} (seed {seed}, {profile})");
        }
        text
    }

    fn table_of_faults(&self) -> String {
        let mut text = "\nfaults: count\n".to_owned();
        for (fault, count) in &self.faults {
            let _ = writeln!(text, "{count:>12}  {fault}");
        }
        let has_occurred = |fault: &&Fault| self.faults.contains_key(*fault);
        let never: Vec<String> = Fault::ALL
            .iter()
            .filter(|fault| {
                !has_occurred(fault) && (self.options.clients || !fault.needs_clients())
            })
            .map(ToString::to_string)
            .collect();
        if !never.is_empty() {
            let _ = writeln!(text, "{:>12}  {}", "never", never.join(", "));
        }
        text
    }

    fn table_of_paths(&self) -> String {
        let mut text = "\nrare paths: count, runs\n".to_owned();
        for path in self.reachable_paths() {
            let _ = match self.paths.get(path) {
                Some(PathCount { times, runs }) => writeln!(text, "{times:>12}  {runs:>6}  {path}"),
                None => writeln!(text, "never reached         {path}"),
            };
        }
        text.push('\n');
        text
    }

    /// Describes the speed, which depends on the machine.
    fn format_speed(&self) -> String {
        let Speed { seconds, threads, seeds, calls, ticks, events } = self.measure_speed();
        let cores = threads as f64;
        format!(
            "{seconds:.1} s on {threads} thread(s): {seeds:.1} seeds/s, {calls:.0} calls/s, \
             {ticks:.0} ticks/s, {events:.0} events/s\n\
             per thread: {:.1} seeds/s, {:.0} calls/s, {:.0} ticks/s, {:.0} events/s\n",
            seeds / cores,
            calls / cores,
            ticks / cores,
            events / cores,
        )
    }

    fn measure_speed(&self) -> Speed {
        let seconds = self.started.elapsed().as_secs_f64().max(f64::EPSILON);
        let per_second = |count: u64| count as f64 / seconds;
        Speed {
            seconds,
            threads: self.options.jobs,
            seeds: per_second(self.runs),
            calls: per_second(self.sums.calls),
            ticks: per_second(self.sums.ticks),
            events: per_second(self.sums.events),
        }
    }

    /// Returns the summary as a JSON object.
    pub(crate) fn json(&self) -> String {
        let RunTotals { calls, succeeded, unknown, ticks, events, duration } = self.sums;
        let named = |name: &dyn Display| name.to_string();
        let faults = Fault::ALL.iter().map(|fault| {
            (named(fault), json!(self.faults.get(fault).copied().unwrap_or_default()))
        });
        let paths = self.reachable_paths().map(|path| {
            let PathCount { times, runs } = self.paths.get(path).copied().unwrap_or_default();
            (named(path), json!({ "times": times, "runs": runs }))
        });
        let failed = self.failed.iter().map(|FailedRun { job, message }| {
            json!({ "seed": job.seed, "profile": named(&job.profile), "what": message })
        });
        let profiles = self.options.profiles.iter().map(ToString::to_string);
        let speed = self.measure_speed();

        let object = json!({
            "seeds": { "from": self.options.seeds.start, "to": self.options.seeds.end },
            "profiles": profiles.collect::<Vec<_>>(),
            "runs": self.runs,
            "failed": failed.collect::<Vec<_>>(),
            "calls": { "all": calls, "answered": succeeded, "unknown": unknown },
            "ticks": ticks,
            "events": events,
            // Always 0, because the checkers verify each history while it is recorded.
            "undecided": 0,
            "simulated_seconds": duration.as_secs_f64(),
            "faults": faults.collect::<serde_json::Map<_, _>>(),
            "paths": paths.collect::<serde_json::Map<_, _>>(),
            "speed": {
                "seconds": speed.seconds,
                "threads": speed.threads,
                "seeds_per_second": speed.seeds,
                "calls_per_second": speed.calls,
                "ticks_per_second": speed.ticks,
                "events_per_second": speed.events,
            },
        });
        format!("{object:#}\n")
    }
}

/// The real time that a batch has taken, and its seeds, calls, ticks and events per second.
struct Speed {
    seconds: f64,
    threads: usize,
    seeds: f64,
    calls: f64,
    ticks: f64,
    events: f64,
}

fn format_duration(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    if minutes < 600 { format!("{minutes} min") } else { format!("{} h", minutes / 60) }
}
