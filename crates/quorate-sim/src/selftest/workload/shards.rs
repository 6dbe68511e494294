//! Workers that share shards, in half of the runs with holders.
//!
//! While faults occur, each worker runs on a random endpoint for a while, and then stops gracefully
//! or is dropped. The work of a shard writes its token, fails, or ignores the request to stop.
//! After the faults, the workers stay until the shards are balanced.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::endpoints::{Endpoint, Endpoints};
use super::waker::with_timeout;
use crate::check::lock::{HOLDER_SCOPE, HoldMode, QueueName};
use crate::check::shards::{SHARDS_NAME, check_balance, check_owner, check_writes, owner_key};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::local_clock::system_time;
use crate::rng::SimRng;
use crate::selftest::holder_checks::{Grant, HolderChecks, ProcessId};
use quorate::shards::Shard;
use quorate::{ErrorKind, Result, Revision, Store};

/// The time after the faults within which the shards must be balanced.
///
/// It allows for a worker's longest pause, the timeouts of its requests, and the expiry of old
/// sessions.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest pause between two writes by the task that works on a shard.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(2);

/// How often a worker checks whether the run is over.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The workers of one run, and what they are doing.
pub(crate) struct ShardWorkload {
    endpoints: Endpoints,
    checks: HolderChecks,
    count: usize,
    pub(crate) workers: usize,
    /// The time at which the faults end.
    until: Duration,
    rng: Mutex<SimRng>,
    running: Mutex<Vec<RunningWork>>,
    outlived: Mutex<Vec<OutlivedHandle>>,
    is_over: AtomicBool,
    ended_workers: AtomicUsize,
}

/// A task that works on a shard, and the process that runs it. The task exists as long as `shard`
/// does.
struct RunningWork {
    shard: Weak<Shard>,
    process: ProcessId,
}

/// A fenced handle that was kept from earlier work on a shard. A later task tries to write through
/// it.
struct OutlivedHandle {
    store: Store,
    index: usize,
    token: Revision,
}

impl ShardWorkload {
    /// Starts the workers as tasks that run until [`finish`](Self::finish). Returns `None` if this
    /// run has no shards.
    pub(crate) fn start(
        endpoints: &Endpoints,
        checks: Option<&HolderChecks>,
        until: Duration,
    ) -> Option<Arc<Self>> {
        let checks = checks?;
        let mut rng = SimRng::for_component(endpoints.cluster.seed(), "shards");
        if !rng.chance(500_000) {
            return None;
        }
        let workload = Arc::new(Self {
            endpoints: endpoints.clone(),
            checks: checks.clone(),
            count: 1 + rng.position(9),
            workers: 2 + rng.position(3),
            until,
            rng: Mutex::new(rng.fork()),
            running: Mutex::default(),
            outlived: Mutex::default(),
            is_over: AtomicBool::new(false),
            ended_workers: AtomicUsize::new(0),
        });
        for number in 0..workload.workers {
            endpoints
                .cluster
                .spawn(Arc::clone(&workload).run_worker(format!("w{number}"), rng.fork()));
        }
        Some(workload)
    }

    fn cluster(&self) -> &Cluster {
        &self.endpoints.cluster
    }

    async fn run_worker(self: Arc<Self>, name: String, mut rng: SimRng) {
        let clock = self.cluster().clock();
        while !self.is_over.load(Ordering::Relaxed) {
            clock.sleep(rng.duration(Duration::ZERO, CHECK_INTERVAL)).await;
            let Some(Endpoint { store, process, .. }) = self.endpoints.draw(&mut rng) else {
                continue;
            };
            let workload = Arc::clone(&self);
            let worker = name.clone();
            let shards = store.scoped(HOLDER_SCOPE).shards(SHARDS_NAME, self.count);
            let run =
                shards.run(&name, async move |shard| workload.work(shard, &worker, process).await);
            let grace = rng.duration(Duration::ZERO, Duration::from_secs(1));
            let mut run = run.ttl(Duration::ZERO).grace(grace);

            let stops_at = clock.now() + rng.duration(Duration::ZERO, self.until);
            let is_due = || {
                self.is_over.load(Ordering::Relaxed)
                    || (stops_at..self.until).contains(&clock.now())
            };
            let mut ended = None;
            while ended.is_none() && !is_due() {
                ended = with_timeout(&clock, CHECK_INTERVAL, &mut run).await;
            }
            if ended.is_none() && rng.chance(700_000) {
                run.handle().stop();
                ended = Some(run.await);
            }
            if let Some(Err(error)) = ended
                && error.kind() != ErrorKind::Closed
                && error.kind() != ErrorKind::Halted
            {
                self.cluster().fail(format!("REC-69: worker {name} ends with: {error}"));
            }
        }
        self.ended_workers.fetch_add(1, Ordering::Relaxed);
    }

    async fn work(&self, shard: Shard, worker: &str, process: ProcessId) -> Result<()> {
        let shard = Arc::new(shard);
        let index = shard.index();
        let token = shard.token();
        self.cluster().note(format!("{worker} works on shard {index} with token {token}"));
        self.checks.check(|_, model| check_owner(model, index, worker, token));
        self.check_alone(&shard, process);

        let key = owner_key(index);
        let holder = self.checks.holder_of(&key, token, process);
        let grant = Grant { name: QueueName(key), mode: HoldMode::Exclusive, token, holder };
        let result = self.write_until_stopped(&shard, &grant).await;
        self.checks.end_work(&grant);
        result
    }

    async fn write_until_stopped(&self, shard: &Shard, grant: &Grant) -> Result<()> {
        let clock = self.cluster().clock();
        let mut rng = self.rng.lock().fork();
        let index = shard.index();
        let token = shard.token();
        self.checks.check_work(grant, shard.valid_until());

        // Write through a handle kept from earlier work, as a spawned task might do after its
        // worker has lost the shard. `check_writes` verifies that such a write is fenced.
        let outlived = self.outlived.lock().pop();
        self.outlived.lock().push(OutlivedHandle { store: shard.store().clone(), index, token });
        if let Some(OutlivedHandle { store, index, token }) = outlived {
            let _ = store.put(data_key(index), token.to_string()).await;
        }

        let ignores_stop = rng.chance(200_000);
        while clock.now() < self.until {
            shard.store().put(data_key(index), token.to_string()).await?;
            self.checks.check_work(grant, shard.valid_until());
            let pause = rng.duration(Duration::ZERO, MAX_WRITE_PAUSE);
            if ignores_stop {
                clock.sleep(pause).await;
            } else if with_timeout(&clock, pause, shard.stopping()).await.is_some() {
                break;
            }
        }
        shard.stopping().await;
        shard.store().put(data_key(index), token.to_string()).await.map(drop)
    }

    /// Records that work on `shard` has started, and checks that no other task still considers
    /// itself the shard's owner, according to that task's own clock.
    fn check_alone(&self, shard: &Arc<Shard>, process: ProcessId) {
        let mut running = self.running.lock();
        running.retain(|work| work.shard.strong_count() > 0);
        running.push(RunningWork { shard: Arc::downgrade(shard), process });
        let relying = running.iter().filter_map(|work| {
            let now = system_time(self.cluster().local_time(work.process));
            let other = work.shard.upgrade()?;
            (other.index() == shard.index() && other.valid_until() > now).then(|| other.token())
        });
        let tokens: Vec<Revision> = relying.collect();
        if tokens.len() > 1 && !self.checks.leases.lock().has_unreliable_clocks() {
            self.cluster()
                .fail(format!("REC-65: shard {} has the owners {tokens:?}", shard.index()));
        }
    }

    /// Describes a problem, if the shards are not balanced or no task works on one of them.
    fn find_problem(&self) -> Option<String> {
        let balance = self
            .checks
            .check(|_, model| Ok(Some(check_balance(model, self.count, self.workers))))?;
        let tokens = match balance {
            Ok(tokens) => tokens,
            Err(problem) => return Some(problem),
        };
        let running: Vec<_> =
            self.running.lock().iter().filter_map(|work| work.shard.upgrade()).collect();
        let is_idle = |(index, token): &(usize, Revision)| {
            !running.iter().any(|shard| {
                shard.index() == *index && shard.token() == *token && !shard.is_stopping()
            })
        };
        let (index, _) = tokens.into_iter().enumerate().find(is_idle)?;
        Some(format!("REC-66: the owner of shard {index} does not run its work"))
    }

    /// Checks that the shards become balanced, ends the workers, and checks all writes.
    pub(crate) fn finish(&self) -> Result<(), Failure> {
        let cluster = self.cluster();
        let deadline = cluster.clock().now() + BALANCE_TIMEOUT;
        while let Some(problem) = self.find_problem().filter(|_| cluster.has_quorum()) {
            if cluster.clock().now() > deadline {
                cluster.fail(problem);
            }
            cluster.run_for(CHECK_INTERVAL)?;
        }

        self.is_over.store(true, Ordering::Relaxed);
        let have_ended = |_: &Cluster| self.ended_workers.load(Ordering::Relaxed) == self.workers;
        if !cluster.run_until(BALANCE_TIMEOUT, have_ended)? {
            cluster.fail("REC-60: a worker of shards does not stop");
        }

        for index in 0..self.count {
            let key = [HOLDER_SCOPE, &data_key(index)].concat();
            self.checks.check(|_, model| check_writes(model, index, key.as_bytes()));
        }
        cluster.failure().map_or(Ok(()), Err)
    }
}

/// Returns the key to which the owners of a shard write their tokens.
fn data_key(index: usize) -> String {
    format!("sharded/{index}")
}
