//! Runs requests for one record, from a closed loop of callers or at a fixed rate.
//!
//! A *host* is a member or a client that serves its share of the requests. The hosts are in this
//! process, or each has its own: see `clients/counter.rs`.

use std::time::Duration;

use quorate::{ErrorKind, Store};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::BoxResult;
use crate::args::{LoadOptions, MemberChoice};
use crate::bench::Bench;
use crate::counter::{self, CounterLoad};
use crate::handlers::{Handler, create_counter};
use crate::jobs::loads::job_runtime;
use crate::machine;
use crate::overload::{self, OverloadLoad};
use crate::report::ResultRecord;

/// The time after which a request that arrives at a fixed rate is dropped.
pub(crate) const DEADLINE: Duration = Duration::from_millis(500);

/// A workload of `counter.rs` or of `overload.rs`.
#[derive(Clone, Copy)]
pub(crate) enum RequestLoad {
    Counter(CounterLoad),
    Overload(OverloadLoad),
}

impl RequestLoad {
    pub(crate) fn named(name: &str) -> Option<Self> {
        let counter = CounterLoad::named(name).map(Self::Counter);
        counter.or_else(|| OverloadLoad::named(name).map(Self::Overload))
    }

    pub(crate) fn measure(
        self,
        name: &str,
        options: &LoadOptions,
        hosts: &mut dyn RequestHosts,
    ) -> BoxResult<()> {
        create_counter(hosts.store())?;
        match self {
            Self::Counter(load) => counter::measure(name, load, options, hosts),
            Self::Overload(load) => overload::measure(load, options, hosts),
        }
    }
}

/// The members or the clients that serve the requests in turn.
pub(crate) trait RequestHosts {
    fn count(&self) -> usize;

    /// Returns a store for the checks before and after a measurement.
    fn store(&self) -> &Store;

    /// Returns the last index of the log of the Raft leader.
    fn last_index(&mut self) -> BoxResult<u64>;

    /// Runs all requests, and returns the calls of each host.
    fn run(&mut self, plan: RequestPlan) -> BoxResult<Vec<Vec<EndedCall>>>;

    /// Returns the fields that describe a measurement.
    fn record(&self, name: &str, options: &LoadOptions) -> ResultRecord {
        let mut record = ResultRecord::new();
        record.set("peer", "quorate");
        record.set("members", options.members);
        record.set("workload", name);
        record.set_arrangement(options);
        if options.via == MemberChoice::Clients {
            record.set("connections", self.count());
        }
        record.set("disk", machine::file_system(&options.dir));
        record
    }
}

/// The requests of all hosts together.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct RequestPlan {
    pub(crate) handler: Handler,
    pub(crate) work: Duration,
    pub(crate) arrivals: Arrivals,
    /// The time during which requests start.
    pub(crate) span: Duration,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Arrivals {
    /// Each caller makes at least one call, and starts its next call when the previous one ends.
    Callers(usize),
    /// Requests start whether or not earlier ones have ended, and have a [`DEADLINE`].
    PerSecond(f64),
}

/// A call that has succeeded, has failed with a conflict, or was dropped at its deadline.
#[derive(Serialize, Deserialize)]
pub(crate) struct EndedCall {
    pub(crate) latency: Duration,
    /// The time from the start of the plan to the end of the call.
    pub(crate) ended: Duration,
    pub(crate) has_succeeded: bool,
}

/// The requests of one host.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct HostShare {
    pub(crate) plan: RequestPlan,
    /// The host has the callers or the requests with the numbers `position + n * hosts`.
    pub(crate) position: usize,
    pub(crate) hosts: usize,
}

impl HostShare {
    /// Runs the requests as tasks of the current runtime. Any error but a conflict ends the run.
    pub(crate) async fn run(self, store: Store) -> quorate::Result<Vec<EndedCall>> {
        let plan = self.plan;
        let start = Instant::now();
        let numbers = (self.position..).step_by(self.hosts);
        let mut tasks = Vec::new();
        match plan.arrivals {
            Arrivals::Callers(callers) => {
                for _ in numbers.take_while(|number| *number < callers) {
                    tasks.push(tokio::spawn(plan.call_repeatedly(store.clone(), start)));
                }
            }
            Arrivals::PerSecond(rate) => {
                let offsets = numbers.map(|number| Duration::from_secs_f64(number as f64 / rate));
                for offset in offsets.take_while(|offset| *offset < plan.span) {
                    sleep_until(start + offset).await;
                    let call = plan.call_until_deadline(store.clone(), start, start + offset);
                    tasks.push(tokio::spawn(async { Ok(vec![call.await?]) }));
                }
            }
        }
        let mut calls = Vec::new();
        for task in tasks {
            calls.extend(task.await.expect("a caller does not panic")?);
        }
        Ok(calls)
    }
}

impl RequestPlan {
    async fn call_repeatedly(
        self,
        store: Store,
        start: Instant,
    ) -> quorate::Result<Vec<EndedCall>> {
        let mut calls = Vec::new();
        while calls.is_empty() || start.elapsed() < self.span {
            let begun = Instant::now();
            let has_succeeded = self.call(&store).await?;
            let latency = begun.elapsed();
            calls.push(EndedCall { latency, ended: start.elapsed(), has_succeeded });
        }
        Ok(calls)
    }

    async fn call_until_deadline(
        self,
        store: Store,
        start: Instant,
        arrival: Instant,
    ) -> quorate::Result<EndedCall> {
        let has_succeeded =
            timeout_at(arrival + DEADLINE, self.call(&store)).await.unwrap_or(Ok(false))?;
        Ok(EndedCall { latency: arrival.elapsed(), ended: start.elapsed(), has_succeeded })
    }

    /// Returns false after a conflict.
    async fn call(self, store: &Store) -> quorate::Result<bool> {
        match self.handler.call(store, self.work).await {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The members in this process. Their callers are tasks of one runtime.
struct LocalHosts<'a> {
    bench: &'a Bench,
    stores: Vec<Store>,
    runtime: Runtime,
}

impl RequestHosts for LocalHosts<'_> {
    fn count(&self) -> usize {
        self.stores.len()
    }

    fn store(&self) -> &Store {
        &self.stores[0]
    }

    fn last_index(&mut self) -> BoxResult<u64> {
        let cluster = &self.bench.cluster;
        Ok(cluster.node(cluster.leader()?)?.status().raft.last_index.get())
    }

    fn run(&mut self, plan: RequestPlan) -> BoxResult<Vec<Vec<EndedCall>>> {
        let hosts = self.count();
        let start = |(position, store): (usize, &Store)| {
            self.runtime.spawn(HostShare { plan, position, hosts }.run(store.clone()))
        };
        let tasks: Vec<_> = self.stores.iter().enumerate().map(start).collect();
        tasks.into_iter().map(|task| Ok(self.runtime.block_on(task)??)).collect()
    }
}

impl Bench {
    pub(crate) fn requests(&self, name: &str, load: RequestLoad) -> BoxResult<()> {
        let stores = self.cluster.stores()?;
        let mut hosts = LocalHosts { bench: self, stores, runtime: job_runtime()? };
        load.measure(name, &self.options, &mut hosts)
    }
}
