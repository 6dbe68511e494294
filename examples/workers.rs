//! Several async workers that share the jobs of a queue. Each result is stored exactly once.
//!
//! ```sh
//! cargo run --release --features tokio --example workers
//! ```
//!
//! [`square`] and the call of `work` are the parts to copy. A worker stores the result of a job in
//! the transaction that removes the job from the queue. If a worker crashes before that, its
//! session expires, and another worker receives the job. A job that fails too often becomes a dead
//! letter: the queue keeps the job, but no worker receives it.
//!
//! The program uses tokio, but any other async runtime works too. All workers run in this process.
//! In a real cluster, each of three processes opens a [`Node`] with the same list of members, and
//! runs some of the workers.
#![allow(clippy::print_stdout, reason = "a program, which uses the terminal")]

use std::time::Duration;

use quorate::queue::{Job, JobState};
use quorate::{Config, KeyRange, LocalNetwork, Node, Op};

const WORKERS: usize = 4;
const NUMBERS: u64 = 20;

/// Stores the square of a number. An error counts as a failed attempt.
async fn square(job: Job) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let number: u64 = job.value_str()?.parse()?;
    job.ack().then(Op::put(format!("squares/{number:02}"), (number * number).to_string())).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    // A cluster with one member. Its data is in this directory.
    let config = Config::new("solo", dir.path().join("solo")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;

    let store = node.store();
    let jobs = store.queue("numbers");
    for number in 1..=NUMBERS {
        jobs.enqueue(number.to_string()).await?;
    }
    jobs.enqueue("many").await?;

    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        let worker = jobs.work(square).max_attempts(2).time_limit(Duration::from_secs(30));
        workers.push((worker.handle(), tokio::spawn(worker)));
    }
    // A service would run its workers `until` it shuts down. The keys of jobs are reserved.
    let mut changes = store.watch(..).include_reserved().start()?;
    while !jobs.counts().await?.is_empty() {
        changes.next().await.transpose()?;
    }
    for (handle, worker) in workers {
        handle.stop();
        worker.await??;
    }

    for job in jobs.list(JobState::Dead).await? {
        let reason = job.last_error.unwrap_or_default();
        println!("job {} is dead after {} attempts: {reason}", job.id, job.failures);
    }
    let squares = store.range(KeyRange::prefix("squares/")).await?;
    for kv in &squares.kvs {
        println!("{} = {}", kv.key_str()?, kv.value_str()?);
    }
    assert_eq!(squares.count, NUMBERS);
    node.close(Duration::from_secs(5)).await?;
    Ok(())
}
