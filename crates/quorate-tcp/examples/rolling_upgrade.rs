//! The service that `.ci/rolling_upgrade.py` upgrades. It runs jobs, schedules and a lock.
//!
//! `.ci/check-upgrade` builds this file with the library of each commit, so it uses only the API of
//! the first release. The arguments are `member` or `client`, the build, and a unique name of the
//! process. Each call that succeeds adds a line to the file `events`, which all processes share.
//! Any call that fails ends the process with an error.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a program, which uses its arguments and a file"
)]

use std::fs::File;
use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use quorate::queue::{Job, Queue};
use quorate::schedule::{MissedRuns, Schedule};
use quorate::{Access, ErrorKind, Op, Store};
use quorate_tcp::{Replica, ReplicaSettings, Task};
use tokio::time::sleep;

const TICK: Duration = Duration::from_secs(1);

/// The duration of a job. One worker cannot keep up with the producers, so all workers get jobs.
const JOB_TIME: Duration = Duration::from_millis(200);
const PAUSE: Duration = Duration::from_millis(300);

/// The limit of each call, session and stop. It is long, because the builds are not optimized.
const PATIENCE: Duration = Duration::from_secs(60);

/// How many attempts of a job fail. The jobs of a producer repeat this pattern.
const FAILURES: [u32; 8] = [0, 1, 0, 0, 0, 2, 0, 0];

struct Service {
    store: Store,
    build: String,
    name: String,
    events: File,
    stop: Shared<BoxFuture<'static, ()>>,
}

#[tokio::main]
async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match &arguments[..] {
        [kind, build, name] if kind == "member" => {
            let settings = ReplicaSettings::from_env()?.allow("worker", Access::all());
            let replica = Replica::open(settings).await?;
            replica.node().wait_ready(2 * PATIENCE).await?;
            let service = Service::new(replica.store(), build, name, replica.stopping().boxed())?;
            replica.run(Task::new(service.run()).grace(PATIENCE)).await
        }
        [kind, build, name] if kind == "client" => {
            let store = quorate_tcp::connect_from_env().timeout(PATIENCE).await?;
            let stop = tokio::signal::ctrl_c().map(drop).boxed();
            Service::new(store.clone(), build, name, stop)?.run().await?;
            Ok(store.disconnect().await?)
        }
        _ => bail!("usage: rolling_upgrade member|client BUILD NAME"),
    }
}

impl Service {
    fn new(store: Store, build: &str, name: &str, stop: BoxFuture<'static, ()>) -> Result<Self> {
        let events = File::options().create(true).append(true).open("events")?;
        Ok(Self { store, build: build.into(), name: name.into(), events, stop: stop.shared() })
    }

    /// Both builds compete for the scope `both`. The schedule in the scope of a build shows that
    /// the runners of that build work.
    async fn run(&self) -> Result<()> {
        tokio::try_join!(
            self.produce(),
            self.count(),
            self.work("both"),
            self.tick("both"),
            self.work(&self.build),
            self.tick(&self.build),
        )?;
        Ok(())
    }

    fn queue(&self, scope: &str) -> Queue {
        self.store.scoped(format!("{scope}/")).queue("jobs")
    }

    /// Appends an event with one write, so that the lines of the processes do not mix.
    fn report(&self, event: &str) -> Result<()> {
        Ok((&self.events).write_all(format!("{} {event}\n", self.name).as_bytes())?)
    }

    fn is_stopping(&self) -> bool {
        self.stop.clone().now_or_never().is_some()
    }

    async fn produce(&self) -> Result<()> {
        let queue = self.queue("both");
        for failures in FAILURES.iter().cycle().take_while(|_| !self.is_stopping()) {
            let job = queue.enqueue(failures.to_string()).timeout(PATIENCE).await?;
            self.report(&format!("enqueued {} {failures}", job.id))?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn tick(&self, scope: &str) -> Result<()> {
        let queue = self.queue(scope);
        let schedule = Schedule::every("tick", TICK, queue.enqueue("0"));
        let schedule = schedule.missed_runs(MissedRuns::UpTo(1000)).allow_overlap();
        Ok(queue.store().schedules().run([schedule]).until(self.stop.clone()).await?)
    }

    async fn work(&self, scope: &str) -> Result<()> {
        let worker = self.queue(scope).work(async |job| self.run_job(scope, &job).await);
        let worker = worker.concurrency(2).backoff(JOB_TIME, TICK).ttl(PATIENCE).grace(PATIENCE);
        Ok(worker.until(self.stop.clone()).await?)
    }

    /// Stores the result with the ack. A second ack would give the key a second version.
    async fn run_job(&self, scope: &str, job: &Job) -> Result<()> {
        sleep(JOB_TIME).await;
        let id = job.id();
        let attempt = job.attempt();
        if attempt <= job.value_str()?.parse()? {
            self.report(&format!("failed {id} {attempt}"))?;
            bail!("attempt {attempt} fails on purpose");
        }

        let ack = job.ack().then(Op::put(format!("done/{id}"), self.name.clone()));
        if let Err(error) = ack.timeout(PATIENCE).await {
            // A worker would only repeat the job, and so hide the error.
            self.report(&format!("error {id} {}", error.to_string().escape_debug()))?;
            return Err(error.into());
        }
        self.report(&match job.due_time() {
            Some(due) => format!("tick-{scope} {id} {}", due.duration_since(UNIX_EPOCH)?.as_secs()),
            None => format!("acked {id} {attempt}"),
        })
    }

    /// Increments a counter with a read and a write, which only the lock makes atomic.
    async fn count(&self) -> Result<()> {
        while !self.is_stopping() {
            let guard = self.store.lock("counter").acquire().ttl(PATIENCE).await?;
            let fenced = guard.store().clone();
            let count: u64 = match fenced.get("counter").timeout(PATIENCE).await?.kv {
                Some(kv) => kv.value_str()?.parse()?,
                None => 0,
            };
            fenced.put("counter", (count + 1).to_string()).timeout(PATIENCE).await?;
            self.report(&format!("counted {} {}", count + 1, guard.token()))?;
            guard.release().timeout(PATIENCE).await?;

            let late = fenced.put("counter", "0").timeout(PATIENCE).await;
            let is_fenced = late.as_ref().is_err_and(|error| error.kind() == ErrorKind::Lost);
            ensure!(is_fenced, "a write after the release has returned {late:?}");
            sleep(PAUSE).await;
        }
        Ok(())
    }
}
