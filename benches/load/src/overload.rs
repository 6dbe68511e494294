//! Measures a key under overload: requests arrive at `--rate`, and are dropped after 500 ms.
//!
//! Each request increments one counter, and waits for `--work-ms` between its read and its write.
//! `overload` prints a line for `transact`, and one for a plain loop of `get` and `txn`. `ops` are
//! the requests that have succeeded in time. `commits` also counts those whose callers had gone.

use std::time::Duration;

use quorate::{Compare, KeyValue, Op, Store};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::BoxResult;
use crate::args::LoadOptions;
use crate::counter::decode;
use crate::histogram::LatencyHistogram;
use crate::jobs::loads::job_runtime;
use crate::report::ResultRecord;

pub(crate) const WORKLOAD: &str = "overload";

const KEY: &str = "visits";
const DEADLINE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
enum Method {
    Transact,
    TxnLoop,
}

/// Prints a line for each method. The requests use `stores` in turn.
pub(crate) fn measure(options: &LoadOptions, stores: &[Store]) -> BoxResult<()> {
    let runtime = job_runtime()?;
    for _ in 0..options.repeat {
        for (name, method) in [("transact", Method::Transact), ("txn", Method::TxnLoop)] {
            let mut record = ResultRecord::new();
            record.set("peer", "quorate");
            record.set("members", options.members);
            record.set("workload", format!("{WORKLOAD}-{name}"));
            record.set_arrangement(options);
            runtime.block_on(method.run(options, stores, &mut record))?;
            record.print();
        }
    }
    Ok(())
}

impl Method {
    async fn run(
        self,
        options: &LoadOptions,
        stores: &[Store],
        record: &mut ResultRecord,
    ) -> BoxResult<()> {
        let before = read_counter(&stores[0]).await?;
        let work = options.work;
        let begun = Instant::now();
        let offsets = (0_u32..).map(|at| Duration::from_secs_f64(f64::from(at) / options.rate));
        let offsets = offsets.take_while(|offset| *offset < options.span);
        let mut tasks = Vec::new();
        for (offset, store) in offsets.zip(stores.iter().cycle().cloned()) {
            sleep_until(begun + offset).await;
            tasks.push(tokio::spawn(timeout(DEADLINE, async move {
                self.increment(&store, work).await.map(|()| begun.elapsed().saturating_sub(offset))
            })));
        }
        record.set("rate", options.rate);
        record.set("requests", tasks.len());

        let mut latencies = LatencyHistogram::new();
        for task in tasks {
            if let Ok(latency) = task.await? {
                latencies.add(latency?);
            }
        }
        // The attempts of dropped requests can still be in flight.
        sleep(DEADLINE).await;
        let commits = read_counter(&stores[0]).await? - before;
        if commits < latencies.total() {
            return Err("the counter is below the number of successes".into());
        }
        record.set("secs", options.span.as_secs_f64());
        record.set("ops", latencies.total());
        record.set("commits", commits);
        record.set("p50_us", latencies.quantile_us(0.5));
        record.set("p99_us", latencies.quantile_us(0.99));
        Ok(())
    }

    async fn increment(self, store: &Store, work: Duration) -> quorate::Result<()> {
        match self {
            Self::Transact => {
                let count = store.transact(async move |tx| {
                    let visits = decode(tx.get(KEY).await?.as_deref());
                    tx.put(KEY, next_value(visits, work).await)
                });
                count.await.map(drop)
            }
            Self::TxnLoop => loop {
                let kv = store.get(KEY).serializable().await?.kv;
                let seen = kv.as_ref().map_or_default(KeyValue::mod_revision);
                let next = next_value(decode(kv.as_ref().map(KeyValue::value)), work).await;
                let if_unchanged = store.txn().when(Compare::mod_revision(KEY).equals(seen));
                if if_unchanged.then(Op::put(KEY, next)).await?.succeeded() {
                    return Ok(());
                }
            },
        }
    }
}

async fn next_value(visits: u64, work: Duration) -> Vec<u8> {
    // Even a sleep of zero would wait for the next step of the timer.
    if !work.is_zero() {
        sleep(work).await;
    }
    (visits + 1).to_be_bytes().to_vec()
}

async fn read_counter(store: &Store) -> quorate::Result<u64> {
    Ok(decode(store.get(KEY).await?.kv.as_ref().map(KeyValue::value)))
}
