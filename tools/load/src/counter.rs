//! Measures a hot key: all callers increment one counter, like `count_visit` in the guides.
//!
//! In `hot-counter`, the callers run in a closed loop. In `hot-counter-burst`, they start together
//! and make one call each. They are tasks of one runtime. An operation is a commit, and
//! `conflict_share` is the share of the calls that fail with `Conflict`.

use std::time::{Duration, Instant};

use quorate::{ErrorKind, KeyValue, Store};
use tokio::task::JoinSet;

use crate::BoxResult;
use crate::args::{LoadOptions, MemberChoice};
use crate::bench::Bench;
use crate::callers::{CallerResults, merge_results};
use crate::jobs::loads::job_runtime;
use crate::machine;
use crate::report::ResultRecord;

const KEY: &str = "visits";
const LOOP_CALLERS: usize = 64;
const BURST_CALLERS: usize = 900;

impl Bench {
    pub(crate) fn hot_counter(&self, name: &str) -> BoxResult<()> {
        let leader = self.cluster.node(self.cluster.leader()?)?;
        let last_index = || Ok(leader.status().raft.last_index.get());
        measure(name, &self.options, &self.cluster.stores()?, last_index)
    }
}

/// Prints a line for each number of callers. `last_index` reads the log of the Raft leader.
pub(crate) fn measure(
    name: &str,
    options: &LoadOptions,
    stores: &[Store],
    mut last_index: impl FnMut() -> BoxResult<u64>,
) -> BoxResult<()> {
    let runtime = job_runtime()?;
    let is_burst = name == "hot-counter-burst";
    let span = if is_burst { Duration::ZERO } else { options.span };
    for callers in options.concurrency(&[if is_burst { BURST_CALLERS } else { LOOP_CALLERS }]) {
        for _ in 0..options.repeat {
            if !is_burst {
                runtime.block_on(run_callers(stores, callers, options.warm))?;
            }
            let index_before = last_index()?;
            let begun = Instant::now();
            let CallerResults { latencies, errors: conflicts, .. } =
                runtime.block_on(run_callers(stores, callers, span))?;
            let seconds = begun.elapsed().as_secs_f64();
            let entries = last_index()? - index_before;
            let commits = latencies.total();

            let mut record = ResultRecord::new();
            record.set("peer", "quorate");
            record.set("members", options.members);
            record.set("workload", name);
            record.set("concurrency", callers);
            if options.via == MemberChoice::Clients {
                record.set("via", "clients");
                record.set("connections", stores.len());
            }
            record.set("secs", seconds);
            record.set("ops", commits);
            record.set("ops_per_s", commits as f64 / seconds);
            record.set("entries_per_op", entries as f64 / commits as f64);
            record.set("conflicts", conflicts);
            record.set("conflict_share", conflicts as f64 / (commits + conflicts) as f64);
            record.set("p50_us", latencies.quantile_us(0.5));
            record.set("p99_us", latencies.quantile_us(0.99));
            record.set("max_us", latencies.max_us());
            record.set("disk", machine::file_system(&options.dir));
            record.print();
        }
    }
    Ok(())
}

/// Runs callers that use `stores` in turn, and checks that each commit has counted once.
async fn run_callers(stores: &[Store], callers: usize, span: Duration) -> BoxResult<CallerResults> {
    let before = read_counter(&stores[0]).await?;
    let end = Instant::now() + span;
    let tasks: JoinSet<_> =
        stores.iter().cycle().take(callers).map(|store| count_until(store.clone(), end)).collect();
    let results = tasks.join_all().await.into_iter().collect::<quorate::Result<Vec<_>>>()?;
    let results = merge_results(results.into_iter());
    if read_counter(&stores[0]).await? != before + results.latencies.total() {
        return Err("the counter differs from the number of commits".into());
    }
    Ok(results)
}

/// Makes at least one call. The results count conflicts as errors; any other error ends the caller.
async fn count_until(store: Store, end: Instant) -> quorate::Result<CallerResults> {
    let mut results = CallerResults::new();
    loop {
        let begun = Instant::now();
        let count = store.transact(async |tx| {
            let visits = decode(tx.get(KEY).await?.as_deref());
            tx.put(KEY, (visits + 1).to_be_bytes().to_vec())
        });
        match count.await {
            Ok(_) => results.latencies.add(begun.elapsed()),
            Err(error) if error.kind() == ErrorKind::Conflict => results.errors += 1,
            Err(error) => return Err(error),
        }
        if Instant::now() >= end {
            return Ok(results);
        }
    }
}

async fn read_counter(store: &Store) -> quorate::Result<u64> {
    Ok(decode(store.get(KEY).await?.kv.as_ref().map(KeyValue::value)))
}

fn decode(value: Option<&[u8]>) -> u64 {
    value.and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
