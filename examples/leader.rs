//! Three schedulers, of which only the leader runs jobs. No job is completed twice.
//!
//! ```sh
//! cargo run --release --example leader
//! ```
//!
//! [`run_jobs`] is the part to copy. Every scheduler passes it to
//! [`quorate::election::Election::lead`], and the leader runs the pending jobs. It marks
//! each job as done in a transaction that commits only while it is the leader. After a third of the
//! jobs, the node of the first leader is dropped without warning, and another scheduler continues.
//!
//! All three run in this process and communicate over [`LocalNetwork`]. In separate processes, only
//! the transport differs.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program, which uses threads, files and the terminal"
)]

use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use quorate::election::Leadership;
use quorate::{Compare, Config, LocalNetwork, Node, Op, Result, Store};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

const NAMES: [&str; 3] = ["a", "b", "c"];
const JOBS: usize = 30;

/// The report that a scheduler sends to `main` after it has completed a job.
struct CompletedJob {
    scheduler: &'static str,
    job: usize,
}

/// How long the other schedulers wait after a leader has failed.
const TTL: Duration = Duration::from_secs(4);

/// Runs the pending jobs as the leader. If the leadership is lost, the next leader continues.
fn run_jobs(
    store: &Store,
    leadership: &Leadership,
    name: &'static str,
    completed: &Sender<CompletedJob>,
) -> Result<()> {
    for job in 0..JOBS {
        let key = format!("completed/{job:02}");
        if store.get(key.clone()).wait()?.is_some() {
            continue;
        }
        // Run the job here. Send `leadership.token()` with every request to another system.
        let done = leadership
            .store()
            .txn()
            .when(Compare::absent(key.clone()))
            .then(Op::put(key, name))
            .wait()?;
        if done.succeeded() {
            // Sending fails only if `main` has ended.
            let _ = completed.send(CompletedJob { scheduler: name, job });
        }
    }
    Ok(())
}

fn main() -> Result<(), BoxError> {
    let root = tempfile::tempdir()?;
    let network = LocalNetwork::new();
    let (sender, completed_jobs) = channel();
    let mut nodes = BTreeMap::new();
    for name in NAMES {
        let config = Config::new(name, root.path().join(name)).seeds(NAMES);
        let node = Node::open(config.bootstrap_if_all_empty(true), network.endpoint()).wait()?;
        nodes.insert(name, node);
    }
    // The cluster survives the loss of a member once all three vote.
    for node in nodes.values() {
        node.wait_ready(Duration::from_secs(60)).wait()?;
    }

    let mut schedulers = Vec::new();
    for (&name, node) in &nodes {
        let store = node.store();
        let sender = sender.clone();
        schedulers.push(thread::spawn(move || {
            let work = async |leadership| run_jobs(&store, &leadership, name, &sender);
            let done = store.election("scheduler").lead(name, work).ttl(TTL).wait();
            done.inspect_err(|error| println!("{name}: {error}"))
        }));
    }
    drop(sender);

    let mut leaders = Vec::new();
    let mut jobs = Vec::new();
    for CompletedJob { scheduler: leader, job } in completed_jobs {
        if leaders.last() != Some(&leader) {
            println!("{leader} is the leader, starting with job {job}");
            leaders.push(leader);
        }
        jobs.push(job);
        if leaders.len() == 1 && jobs.len() == JOBS / 3 {
            println!("{leader} is dropped without warning");
            nodes.remove(leader);
        }
    }

    // The scheduler of the dropped node failed. The others ended when no job was left.
    let mut failed = 0;
    for scheduler in schedulers {
        let succeeded = scheduler.join().is_ok_and(|result| result.is_ok());
        if !succeeded {
            failed += 1;
        }
    }
    let store = nodes.values().next().ok_or("no node is left")?.store();
    let done = store.range(quorate::KeyRange::prefix("completed/")).wait()?.count;
    println!("{done} jobs are done, by {leaders:?}; {failed} scheduler failed");
    assert_eq!(done, JOBS as u64);
    assert!(jobs.is_sorted_by(|one, other| one < other), "jobs repeated or out of order: {jobs:?}");
    assert!(leaders.len() >= 2 && failed == 1);
    Ok(())
}
