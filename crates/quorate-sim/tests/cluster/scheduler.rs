//! An example of how to test your own program in a simulated cluster.
//!
//! The program is a job scheduler that runs in three copies, one for each member. Exactly one copy
//! must run each job, even if the leader changes.
//!
//! To write such a test:
//!
//! 1. Write the program with [`Store`] and a clock, without threads and without the system time.
//! 2. Start its copies as tasks of a [`Cluster`]. Inject faults and let simulated time pass.
//! 3. Check your own guarantees, and call [`Cluster::fail`] if one is violated. The simulator
//!    checks the guarantees of the library.
//! 4. Repeat this with many seeds. A failure prints the last events, the seed and a command that
//!    repeats the run.
//!
//! `SEED=7 cargo test -p quorate-sim --test cluster scheduler` runs only one seed.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    reason = "a test may panic, and reads a seed from the environment"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::{KeyRange, Result, Store};
use quorate_sim::{Builder, Clock, Cluster, Failure, Faults, Seed};

const JOBS: usize = 12;

/// For each job, the names of the schedulers that ran it. A real program would do the work of the
/// job instead of adding a name.
type SchedulersByJob = Arc<Mutex<BTreeMap<String, BTreeSet<String>>>>;

/// A copy of the scheduler.
struct Scheduler {
    name: String,
    store: Store,
    clock: Clock,
    ran_by: SchedulersByJob,
    claim: ClaimStrategy,
}

/// How the copies agree on which of them runs a job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ClaimStrategy {
    /// Each copy writes its own key. The key with the lowest create revision wins.
    InOrder,
    /// A copy that finds no key writes one and runs the job. This is wrong, because two copies can
    /// read before either of them writes.
    ReadThenWrite,
}

impl Scheduler {
    /// Runs jobs until none is left. Retries after an error.
    ///
    /// After an error, a copy may write its claim again. This does not change the create revision,
    /// which decides which copy runs the job.
    async fn work(self) {
        loop {
            match self.run_available_jobs().await {
                Ok(0) => return,
                Ok(_) => self.clock.sleep(Duration::from_millis(20)).await,
                Err(_) => self.clock.sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// Tries to claim and run every job. Returns how many jobs there were.
    async fn run_available_jobs(&self) -> Result<usize> {
        let jobs = self.store.range(KeyRange::prefix("jobs/")).await?.kvs;
        for job in &jobs {
            let job = String::from_utf8_lossy(job.key()).into_owned();
            let is_claimed = match self.claim {
                ClaimStrategy::InOrder => self.claim_in_order(&job).await?,
                ClaimStrategy::ReadThenWrite => self.read_then_write(&job).await?,
            };
            if is_claimed {
                self.ran_by
                    .lock()
                    .unwrap()
                    .entry(job.clone())
                    .or_default()
                    .insert(self.name.clone());
                self.store.delete(job).await?;
            }
        }
        Ok(jobs.len())
    }

    async fn claim_in_order(&self, job: &str) -> Result<bool> {
        let claims = format!("claims/{job}/");
        self.store.put(format!("{claims}{}", self.name), self.name.clone()).await?;
        let all = self.store.range(KeyRange::prefix(claims)).await?.kvs;
        let first = all.iter().min_by_key(|claim| claim.create_revision());
        Ok(first.is_some_and(|claim| claim.value() == self.name.as_bytes()))
    }

    async fn read_then_write(&self, job: &str) -> Result<bool> {
        let claim = format!("claims/{job}");
        let found = self.store.get(claim.clone()).await?.kv;
        if let Some(found) = found {
            return Ok(found.value() == self.name.as_bytes());
        }
        self.store.put(claim, self.name.clone()).await?;
        Ok(true)
    }
}

/// Simulates one seed: three schedulers run jobs, and the leader is isolated four times.
fn simulate(seed: u64, claim: ClaimStrategy) -> std::result::Result<(), Failure> {
    let cluster = Builder::new(Seed::new(seed))
        .faults(Faults::none().delay(Duration::from_micros(50)..Duration::from_millis(5)))
        .replay(format!("SEED={seed} cargo test -p quorate-sim --test cluster scheduler"))
        .build()
        .unwrap();
    let leader = cluster.wait_for_leader()?;
    let store = cluster.store(&leader).unwrap();
    cluster.block_on(async move {
        for job in 0..JOBS {
            store.put(format!("jobs/{job:02}"), "").await.unwrap();
        }
    })?;

    let ran = SchedulersByJob::default();
    for name in cluster.names() {
        let store = cluster.store(&name).unwrap();
        let clock = cluster.clock();
        let scheduler = Scheduler { name, store, clock, ran_by: Arc::clone(&ran), claim };
        cluster.spawn(scheduler.work());
    }
    for _ in 0..4 {
        cluster.run_for(Duration::from_millis(30))?;
        if let Some(leader) = cluster.leader() {
            cluster.isolate(&leader).unwrap();
        }
        cluster.run_for(Duration::from_secs(3))?;
        cluster.heal();
    }
    let done = |cluster: &Cluster| cluster.tasks() == 0;
    if !cluster.run_until(Duration::from_secs(120), done)? {
        cluster.fail("a scheduler has not ended, so jobs may be left");
    }

    for job in (0..JOBS).map(|job| format!("jobs/{job:02}")) {
        match ran.lock().unwrap().get(&job) {
            None => cluster.fail(format!("no scheduler ran {job}")),
            Some(names) if names.len() > 1 => cluster.fail(format!("{job} was run by {names:?}")),
            Some(_) => {}
        }
    }
    cluster.settle()
}

#[test]
fn every_job_is_run_by_one_scheduler() {
    let seeds = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..20).collect(),
    };
    for seed in seeds {
        simulate(seed, ClaimStrategy::InOrder).unwrap();
    }
}

/// Proves that the simulation detects an incorrect scheduler within a few seeds.
#[test]
fn an_incorrect_scheduler_is_detected() {
    let failure =
        (0..20).find_map(|seed| simulate(seed, ClaimStrategy::ReadThenWrite).err()).unwrap();
    assert!(failure.message.contains("was run by"), "{failure}");
    let printed = failure.to_string();
    let seed = failure.seed;
    assert!(printed.ends_with(&format!(
        "replay: SEED={seed} cargo test -p quorate-sim --test cluster scheduler"
    )));
}
