//! Measures the memory, the disk usage and the start time of an idle member.
//!
//! The workload `rest` prints one line of JSON. Each of its steps runs in its own process, because
//! the memory of a process depends on everything that it did before:
//!
//! | step | the process | fields |
//! |---|---|---|
//! | `rest-load` | writes all keys, and is killed | `loaded_rss_mib`, `disk_mib` |
//! | `rest-start` | starts, and closes the member | `start_killed_s` |
//! | `rest-start` | starts again, and closes the member | `start_s` |
//! | `rest-snapshots` | writes with and without backups | `snapshot_*_ratio` |
//! | `rest-history` | writes all keys twice | `history_rss_mib` |
//! | `rest-overwrite` | overwrites large values | `overwritten_disk_mib` |
//! | `rest-start-overwritten` | starts with that data | `overwritten_start_mib` |
//!
//! `start_peak_ratio` is the higher peak memory of the two starts, divided by `loaded_rss_mib`. The
//! start time is measured from the creation of the process to the first linearizable read. Backups
//! run back to back, and a backup writes the same file as a snapshot.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate::{Config, LocalNetwork, Node};
use serde_json::{Map, Value};

use crate::args::LoadOptions;
use crate::callers::{Callers, FILLERS, Window, create_callers, fill, merge_results};
use crate::machine;
use crate::report::ResultRecord;
use crate::workloads::{Puts, key};
use crate::{BoxError, BoxResult};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The memory and the directory must not change for this long before they are measured.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The number of callers in the steps `rest-snapshots` and `rest-overwrite`.
const WRITERS: usize = 16;
/// The number of comparisons of the writes with and without backups.
const COMPARISONS: usize = 3;
const OVERWRITTEN_KEYS: u64 = 1_000;
const OVERWRITTEN_BYTES: usize = 100 << 10;
const OVERWRITES: usize = 16;
const RETAINED_REVISIONS: u64 = 1_000;

/// Runs all steps, each in its own process, and prints their results as one line of JSON.
pub(crate) fn measure(options: &LoadOptions) -> BoxResult<()> {
    let dir = directory(options);
    let mut large = options.clone();
    (large.keys, large.value_bytes) = (OVERWRITTEN_KEYS, OVERWRITTEN_BYTES);
    let mut record = ResultRecord::new();
    record.set("peer", "quorate");
    record.set("members", 1);
    record.set("workload", "rest");
    record.set("keys", options.keys);
    record.set("value_bytes", options.value_bytes);
    record.set("disk", machine::file_system(&options.dir));

    remove(&dir)?;
    let loaded = StepProcess::start("rest-load", options)?;
    let loaded_mib = loaded.number("rss_mib")?;
    record.set("loaded_rss_mib", loaded_mib);
    record.set("disk_mib", loaded.number("disk_mib")?);
    loaded.kill()?;
    let killed = StepProcess::start("rest-start", options)?;
    record.seconds("start_killed_s", killed.elapsed);
    let killed_peak_mib = killed.number("peak_rss_mib")?;
    killed.finish()?;
    let started = StepProcess::start("rest-start", options)?;
    record.seconds("start_s", started.elapsed);
    let peak_mib = started.number("peak_rss_mib")?.max(killed_peak_mib);
    record.set("start_peak_ratio", peak_mib / loaded_mib);
    started.finish()?;
    let snapshots = StepProcess::start("rest-snapshots", options)?;
    for field in ["snapshot_put_ratio", "snapshot_p999_ratio"] {
        record.set(field, snapshots.number(field)?);
    }
    snapshots.kill()?;

    remove(&dir)?;
    let history = StepProcess::start("rest-history", options)?;
    record.set("history_rss_mib", history.number("rss_mib")?);
    history.kill()?;

    remove(&dir)?;
    StepProcess::start("rest-overwrite", &large)?.finish()?;
    record.set("overwritten_disk_mib", machine::disk_mb(&dir, &|_| true));
    let overwritten = StepProcess::start("rest-start-overwritten", &large)?;
    record.set("overwritten_start_mib", overwritten.number("peak_rss_mib")?);
    overwritten.kill()?;
    remove(&dir)?;
    record.print();
    Ok(())
}

/// Runs one step in this process, prints its results, and waits until the standard input ends.
pub(crate) fn run_step(step: &str, options: &LoadOptions) -> BoxResult<()> {
    let config = Config::new("m0", directory(options)).found_if_all_empty(true);
    let config = match step {
        "rest-overwrite" | "rest-start-overwritten" => config.retain_revisions(RETAINED_REVISIONS),
        _ => config.retain_all(true),
    };
    let node = Node::open(config.quota_bytes(u64::MAX), LocalNetwork::new().endpoint()).wait()?;
    let record = match step {
        "rest-load" => write_all(options, &node, FILLERS, 1)?,
        "rest-history" => write_all(options, &node, FILLERS, 2)?,
        "rest-overwrite" => write_all(options, &node, WRITERS, 1 + OVERWRITES)?,
        "rest-start" | "rest-start-overwritten" => {
            node.store().get(key(1)).wait()?.kv.ok_or("a key is missing after the start")?;
            let mut record = ResultRecord::new();
            record.set("peak_rss_mib", machine::peak_rss_mb());
            record
        }
        "rest-snapshots" => write_during_backups(options, &node)?,
        _ => return Err(format!("unknown workload {step}").into()),
    };
    record.print();
    std::io::stdin().lock().read_line(&mut String::new())?;
    node.close(CLOSE_TIMEOUT).wait()?;
    Ok(())
}

fn directory(options: &LoadOptions) -> PathBuf {
    options.dir.join("quorate-load")
}

fn remove(dir: &Path) -> BoxResult<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Writes each key `times` times, and measures memory and disk usage once they are stable.
fn write_all(
    options: &LoadOptions,
    node: &Node,
    concurrency: usize,
    times: usize,
) -> BoxResult<ResultRecord> {
    let callers = Callers::start(options.callers)?;
    for _ in 0..times {
        let load_callers = create_callers(&[node.store()], concurrency, options.value_bytes);
        fill(&callers, load_callers, options.keys, key)?;
    }
    drop(callers);
    let measure = || {
        let (rss, _) = machine::rss_mb();
        (rss.round(), machine::disk_mb(&directory(options), &|_| true).round())
    };
    let mut last = measure();
    loop {
        // The member may still write a snapshot, or collect garbage.
        thread::sleep(SETTLE_TIME);
        let now = measure();
        if now == last {
            break;
        }
        last = now;
    }
    let mut record = ResultRecord::new();
    record.set("rss_mib", last.0);
    record.set("disk_mib", last.1);
    Ok(record)
}

/// Compares the throughput and latency of writes with and without backups.
fn write_during_backups(options: &LoadOptions, node: &Node) -> BoxResult<ResultRecord> {
    let callers = Callers::start(options.callers)?;
    let path = options.dir.join("quorate-load").join("backup");
    let (mut put_ratios, mut latency_ratios) = (Vec::new(), Vec::new());
    for _ in 0..COMPARISONS {
        let (alone, alone_us) = measure_puts(options, node, &callers)?;
        let ended = AtomicBool::new(false);
        let (during, during_us) = thread::scope(|scope| {
            let backups = scope.spawn(|| -> quorate::Result<()> {
                while !ended.load(Ordering::Relaxed) {
                    node.backup(&path).wait()?;
                }
                Ok(())
            });
            let written = measure_puts(options, node, &callers);
            ended.store(true, Ordering::Relaxed);
            backups.join().map_err(|_| "a backup panicked")??;
            written
        })?;
        put_ratios.push(during / alone);
        latency_ratios.push(during_us / alone_us);
    }
    let mut record = ResultRecord::new();
    record.set("snapshot_put_ratio", median(put_ratios));
    record.set("snapshot_p999_ratio", median(latency_ratios));
    Ok(record)
}

/// Overwrites random keys. Returns the puts per second, and the 99.9th percentile of the latency.
fn measure_puts(options: &LoadOptions, node: &Node, callers: &Callers) -> BoxResult<(f64, f64)> {
    let window = Arc::new(Window::new(Instant::now() + options.warm, options.span));
    let puts = Arc::new(Puts { keys: options.keys });
    let load_callers = create_callers(&[node.store()], WRITERS, options.value_bytes);
    let results = merge_results(callers.run(load_callers, &window, &puts).iter());
    match results.first_error {
        Some(error) => Err(format!("a put failed: {error}").into()),
        None => {
            let puts_per_s = results.latencies.total() as f64 / options.span.as_secs_f64();
            Ok((puts_per_s, results.latencies.quantile_us(0.999)))
        }
    }
}

fn median(mut ratios: Vec<f64>) -> Option<f64> {
    ratios.sort_unstable_by(f64::total_cmp);
    ratios.get(ratios.len() / 2).copied()
}

/// A child process that has completed a step. Its member stays open until `finish` or `kill`.
struct StepProcess {
    process: Child,
    results: Map<String, Value>,
    /// The time until the process printed its results.
    elapsed: Duration,
    _output: BufReader<ChildStdout>,
}

impl StepProcess {
    /// Starts a process for `step`, and waits for its results.
    fn start(step: &str, options: &LoadOptions) -> BoxResult<Self> {
        let begun = Instant::now();
        let mut process = Command::new(std::env::current_exe()?)
            .arg(step)
            .args(["--keys", &options.keys.to_string()])
            .args(["--value-bytes", &options.value_bytes.to_string()])
            .args(["--seconds", &options.span.as_secs_f64().to_string()])
            .args(["--warm", &options.warm.as_secs_f64().to_string()])
            .arg("--dir")
            .arg(&options.dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(process.stdout.take().ok_or("no output")?);
        let mut line = String::new();
        output.read_line(&mut line)?;
        let elapsed = begun.elapsed();
        let failed = |error| -> BoxError { format!("{step} failed: {error}").into() };
        let results = serde_json::from_str(&line).map_err(failed)?;
        Ok(Self { process, results, elapsed, _output: output })
    }

    fn number(&self, field: &str) -> BoxResult<f64> {
        let value = self.results.get(field).and_then(Value::as_f64);
        value.ok_or_else(|| format!("{field} is missing in the results of a step").into())
    }

    /// Kills the process with `SIGKILL`.
    fn kill(mut self) -> BoxResult<()> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }

    /// Lets the process close the member, and waits for its end.
    fn finish(mut self) -> BoxResult<()> {
        drop(self.process.stdin.take());
        let status = self.process.wait()?;
        if status.success() { Ok(()) } else { Err("a member could not be closed".into()) }
    }
}
