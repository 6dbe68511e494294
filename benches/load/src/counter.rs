//! Measures a hot key: all callers increment one counter, like `count_visit` in the guides.
//!
//! The callers run in a closed loop, and `handlers.rs` describes their calls:
//!
//! - `hot-counter` uses `transact`. In `hot-counter-burst`, the callers make one call each.
//! - `hot-record` uses `update`.
//! - `hot-counter-locked` and `hot-semaphore` measure the capacities for `overload.rs`.
//!
//! The callers use the members or the clients in turn. An operation is a commit, and
//! `conflict_share` is the share of the calls that fail with `Conflict`. `max_us` is the slowest
//! call, even if it has failed. `shares` has a number for each member or client: its commits,
//! divided by those that its callers would have if all callers had equally many.

use std::time::Duration;

use crate::BoxResult;
use crate::args::LoadOptions;
use crate::handlers::{Handler, read_counter};
use crate::histogram::LatencyHistogram;
use crate::report::ResultRecord;
use crate::requests::{Arrivals, EndedCall, RequestHosts, RequestPlan};

const LOOP_CALLERS: usize = 64;
const BURST_CALLERS: usize = 900;

#[derive(Clone, Copy)]
pub(crate) struct CounterLoad {
    handler: Handler,
    is_burst: bool,
}

impl CounterLoad {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let handler = match name {
            "hot-counter" | "hot-counter-burst" => Handler::Transact,
            "hot-record" => Handler::Update,
            "hot-counter-locked" => Handler::Lock,
            "hot-semaphore" => Handler::Semaphore,
            _ => return None,
        };
        Some(Self { handler, is_burst: name.ends_with("-burst") })
    }
}

/// Prints a line for each number of callers, and checks that each commit has counted once.
pub(crate) fn measure(
    name: &str,
    CounterLoad { handler, is_burst }: CounterLoad,
    options: &LoadOptions,
    hosts: &mut dyn RequestHosts,
) -> BoxResult<()> {
    let span = if is_burst { Duration::ZERO } else { options.span };
    for callers in options.concurrency(&[if is_burst { BURST_CALLERS } else { LOOP_CALLERS }]) {
        let arrivals = Arrivals::Callers(callers);
        let plan = RequestPlan { handler, work: options.work, arrivals, span };
        for _ in 0..options.repeat {
            if !is_burst {
                hosts.run(RequestPlan { span: options.warm, ..plan })?;
            }
            let before = read_counter(hosts.store())?;
            let index_before = hosts.last_index()?;
            let calls = hosts.run(plan)?;
            let entries = hosts.last_index()? - index_before;
            let commits: u64 = calls.iter().map(|calls| count_commits(calls)).sum();
            if read_counter(hosts.store())? != before + commits * handler.increment() {
                return Err("the counter differs from the number of commits".into());
            }

            let mut record = hosts.record(name, options);
            record.set("concurrency", callers);
            record.set("entries_per_op", entries as f64 / commits as f64);
            add_calls(&mut record, calls.iter().flatten());
            let shares = shares(&calls, callers, commits);
            record.set("min_share", shares.iter().copied().reduce(f64::min));
            record.set("shares", shares);
            record.print();
        }
    }
    Ok(())
}

fn count_commits(calls: &[EndedCall]) -> u64 {
    calls.iter().filter(|call| call.has_succeeded).count() as u64
}

/// Adds the rate, the conflicts and the latencies.
fn add_calls<'a>(record: &mut ResultRecord, calls: impl Iterator<Item = &'a EndedCall>) {
    let mut latencies = LatencyHistogram::new();
    let mut conflicts = 0;
    let mut slowest = Duration::ZERO;
    let mut elapsed = Duration::ZERO;
    for call in calls {
        slowest = slowest.max(call.latency);
        elapsed = elapsed.max(call.ended);
        if call.has_succeeded {
            latencies.add(call.latency);
        } else {
            conflicts += 1;
        }
    }
    let commits = latencies.total();
    record.seconds("secs", elapsed);
    record.set("ops", commits);
    record.set("ops_per_s", commits as f64 / elapsed.as_secs_f64());
    record.set("conflicts", conflicts);
    record.set("conflict_share", conflicts as f64 / (commits + conflicts) as f64);
    record.set("p50_us", latencies.quantile_us(0.5));
    record.set("p99_us", latencies.quantile_us(0.99));
    record.set("max_us", slowest.as_secs_f64() * 1e6);
}

/// Returns the share of each host that has callers, rounded to a percent.
fn shares(calls: &[Vec<EndedCall>], callers: usize, commits: u64) -> Vec<f64> {
    let commits_per_caller = commits as f64 / callers as f64;
    let share = |(host, own_calls): (usize, &Vec<EndedCall>)| {
        let own_callers = (callers - host).div_ceil(calls.len());
        let own_commits_per_caller = count_commits(own_calls) as f64 / own_callers as f64;
        (own_commits_per_caller / commits_per_caller * 100.0).round() / 100.0
    };
    calls.iter().take(callers).enumerate().map(share).collect()
}
