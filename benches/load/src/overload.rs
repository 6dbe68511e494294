//! Measures overload: requests arrive at `--rate`, and are dropped after 500 ms.
//!
//! `overload` prints a line for `transact`, and one for a plain loop of `get` and `txn`.
//! `overload-lock`, `overload-rw-lock` and `overload-semaphore` run the other handlers of
//! `handlers.rs`.
//!
//! `ops` are the requests that succeed in time, after the warm-up and while others still arrive. So
//! neither the empty queue of the start nor the shrinking queue of the end raises the rate.
//! `requests`, `successes` and `commits` cover the whole run, and `commits` also counts those
//! whose callers had gone. `min_host_ops` is the `ops` of the member or client with the fewest.

use std::thread;

use crate::BoxResult;
use crate::args::LoadOptions;
use crate::handlers::{Handler, read_counter};
use crate::histogram::LatencyHistogram;
use crate::requests::{Arrivals, DEADLINE, EndedCall, RequestHosts, RequestPlan};

/// The name and the handler of each line that a workload prints.
#[derive(Clone, Copy)]
pub(crate) struct OverloadLoad(&'static [(&'static str, Handler)]);

impl OverloadLoad {
    pub(crate) fn named(name: &str) -> Option<Self> {
        Some(Self(match name {
            "overload" => {
                &[("overload-transact", Handler::Transact), ("overload-txn", Handler::TxnLoop)]
            }
            "overload-lock" => &[("overload-lock", Handler::Lock)],
            "overload-rw-lock" => &[("overload-rw-lock", Handler::RwLock)],
            "overload-semaphore" => &[("overload-semaphore", Handler::Semaphore)],
            _ => return None,
        }))
    }
}

pub(crate) fn measure(
    load: OverloadLoad,
    options: &LoadOptions,
    hosts: &mut dyn RequestHosts,
) -> BoxResult<()> {
    for _ in 0..options.repeat {
        for (name, handler) in load.0 {
            measure_handler(name, *handler, options, hosts)?;
        }
    }
    Ok(())
}

fn measure_handler(
    name: &str,
    handler: Handler,
    options: &LoadOptions,
    hosts: &mut dyn RequestHosts,
) -> BoxResult<()> {
    let before = read_counter(hosts.store())?;
    let span = options.warm + options.span;
    let arrivals = Arrivals::PerSecond(options.rate);
    let calls = hosts.run(RequestPlan { handler, work: options.work, arrivals, span })?;
    // The attempts of dropped requests can still be in flight.
    thread::sleep(DEADLINE);
    let commits = read_counter(hosts.store())? - before;
    let successes = calls.iter().flatten().filter(|call| call.has_succeeded).count() as u64;
    if commits < successes * handler.increment() {
        return Err("the counter is below the number of successes".into());
    }

    let counts =
        |call: &&EndedCall| call.has_succeeded && (options.warm..span).contains(&call.ended);
    let mut latencies = LatencyHistogram::new();
    for call in calls.iter().flatten().filter(counts) {
        latencies.add(call.latency);
    }
    let mut record = hosts.record(name, options);
    record.set("rate", options.rate);
    record.set("requests", calls.iter().flatten().count());
    record.set("successes", successes);
    record.set("commits", commits);
    record.seconds("secs", options.span);
    record.set("ops", latencies.total());
    record.set("ops_per_s", latencies.total() as f64 / options.span.as_secs_f64());
    record.set("min_host_ops", calls.iter().map(|calls| calls.iter().filter(counts).count()).min());
    record.set("p50_us", latencies.quantile_us(0.5));
    record.set("p99_us", latencies.quantile_us(0.99));
    record.print();
    Ok(())
}
