//! The service. Its replicas run the schedules, and remote workers run the jobs and own the shards.

use std::time::Duration;

use anyhow::{Result, bail};
use futures_util::FutureExt;
use quorate::queue::{Job, Queue};
use quorate::schedule::{MissedRuns, Schedule};
use quorate::shards::Shard;
use quorate::{Op, Store};
use tokio::time::sleep;

use crate::ledger::{report, unique_number};

pub(crate) const SHARDS: usize = 24;
pub(crate) const ATTEMPTS: u32 = 4;
pub(crate) const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Chore {
    Good,
    Flaky,
    Hanging,
    Fatal,
}

pub(crate) fn jobs(store: &Store) -> Queue<Chore> {
    store.typed().queue("jobs")
}

/// A change of an object. The object is the ordering key of the job.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct ObjectChange {
    pub(crate) object: usize,
    pub(crate) number: usize,
}

pub(crate) fn syncs(store: &Store) -> Queue<ObjectChange> {
    store.typed().queue("syncs")
}

/// Enqueues a job for each second, also for the seconds of an outage.
pub(crate) async fn run_replica(store: Store, shutdown: impl Future) -> Result<()> {
    let tick = Schedule::every("tick", SECOND, jobs(&store).enqueue(Chore::Good));
    let tick = tick.missed_runs(MissedRuns::UpTo(1000)).allow_overlap();
    Ok(store.schedules().run([tick]).until(shutdown).await?)
}

/// Runs ten jobs and four syncs at a time, and the work of a fair share of the shards.
pub(crate) async fn run_worker(store: Store, name: &str, shutdown: impl Future) -> Result<()> {
    let shutdown = shutdown.map(drop).shared();
    let ttl = 3 * SECOND;
    let worker = jobs(&store).work(run_job).concurrency(10).time_limit(2 * SECOND);
    let worker = worker.max_attempts(ATTEMPTS).backoff(SECOND / 2, 10 * SECOND);
    let syncer = syncs(&store).work(run_sync).concurrency(4);
    let syncer = syncer.max_attempts(u16::MAX.into()).backoff(SECOND / 10, SECOND);
    // A spawned task outlives the loss of its shard, but it cannot write after that.
    let owner = store.shards("users", SHARDS).run(name, async |shard| -> Result<()> {
        tokio::spawn(run_shard(shard, name.to_owned())).await?
    });
    tokio::try_join!(
        worker.ttl(ttl).until(shutdown.clone()),
        syncer.ttl(ttl).until(shutdown.clone()),
        owner.ttl(ttl).until(shutdown)
    )?;
    Ok(store.disconnect().await?)
}

/// Stores the result in the transaction that removes the job, and so exactly once.
async fn run_job(job: Job<Chore>) -> Result<()> {
    match job.value() {
        Chore::Flaky if job.attempt() == 1 => bail!("the first attempt fails"),
        Chore::Good | Chore::Flaky => sleep(SECOND / 10).await,
        Chore::Hanging => std::future::pending().await,
        Chore::Fatal => std::process::exit(crate::FATAL_EXIT_CODE),
    }
    let key = format!("results/{}", job.id());
    let acked = job.ack().then(Op::put(&key, format!("{} {}", job.token(), job.attempt()))).await;
    Ok(report(&key, job.token(), acked.map(|response| response.header))?)
}

/// Records the beginning and the end of a sync, with writes that commit only during its claim.
async fn run_sync(job: Job<ObjectChange>) -> Result<()> {
    let ObjectChange { object, number } = job.value();
    let token = job.token();
    let value = format!("{token} {number}");
    job.store().put(format!("syncs/{object}/{token}/begin"), &value).await?;
    sleep(SECOND / 10).await;
    if number.is_multiple_of(5) && job.attempt() == 1 {
        bail!("the first attempt fails");
    }
    job.ack().then(Op::put(format!("syncs/{object}/{token}/end"), value)).await?;
    Ok(())
}

/// Appends to the log of a shard, with writes that commit only while this worker owns the shard.
async fn run_shard(shard: Shard, owner: String) -> Result<()> {
    while !shard.is_stopping() {
        sleep(SECOND / 5).await;
        let key = format!("log/{}/{}-{}", shard.index(), shard.token(), unique_number());
        let written = shard.store().put(&key, format!("{} {owner}", shard.token())).await;
        report(&key, shard.token(), written.map(|response| response.header))?;
    }
    Ok(())
}
