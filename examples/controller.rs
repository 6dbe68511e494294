//! A controller: it watches a prefix, and syncs each changed object through a coalescing queue.
//!
//! ```sh
//! cargo run --release --features tokio --example controller
//! ```
//!
//! Every replica of a service can run both loops. No two syncs of an object run at once, a burst of
//! changes causes few syncs, and the last change is never lost.
#![allow(clippy::print_stdout, reason = "a program, which uses the terminal")]

use std::time::Duration;

use quorate::queue::Job;
use quorate::role::OnFailure;
use quorate::{Config, LocalNetwork, Node, Result, Store};

/// Enqueues a sync for every object, and then for every change.
async fn follow(store: &Store) -> Result<()> {
    let mut specs = store.scoped("specs/").watch(..).list().await?;
    // An object that was deleted while no replica was watching has only its status left.
    let statuses = store.scoped("status/").range(..).keys_only().await?;
    for object in specs.kvs.iter().chain(&statuses.kvs) {
        enqueue(store, object.key()).await?;
    }
    while let Some(batch) = specs.watcher.next().await {
        for event in batch? {
            enqueue(store, event.key()).await?;
        }
    }
    Ok(())
}

async fn enqueue(store: &Store, name: &[u8]) -> Result<()> {
    match store.queue("sync").enqueue(name).ordering_key(name).coalesce().await {
        // One name that is too long for an ordering key must not stop the controller.
        Err(error) if error.is_invalid() => println!("skipping {}: {error}", name.escape_ascii()),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    Ok(())
}

/// Makes the status of an object match its spec. A real controller calls another system here.
async fn sync(job: Job) -> Result<()> {
    let name = job.value_str()?;
    let statuses = job.store().scoped("status/");
    match job.store().scoped("specs/").get(name).await?.kv {
        Some(spec) => job.ack().then(statuses.put(name, spec.value())).await?,
        None => job.ack().then(statuses.delete(name)).await?,
    };
    Ok(())
}

/// Changes an object a hundred times, and waits until its status shows the last change.
async fn scale_up(store: &Store) -> Result<()> {
    let mut changes = store.watch("status/web").start()?;
    for replicas in 1..=100 {
        store.put("specs/web", replicas.to_string()).await?;
    }
    while store.get("status/web").await?.kv.is_none_or(|status| status.value() != b"100") {
        changes.next().await.transpose()?;
    }
    println!("the status of web shows the last of 100 changes");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let config = Config::new("solo", dir.path().join("solo")).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;
    let store = node.store();

    // One replica watches. Its loop begins again after an error, such as a compaction.
    let watcher = store.lock("watcher").hold(async |guard| follow(guard.store()).await);
    let worker = store.queue("sync").work(sync).concurrency(4).time_limit(Duration::from_secs(30));
    tokio::select! {
        ended = watcher.on_failure(OnFailure::Retry) => ended?.unwrap_or_default(),
        ended = worker => ended?,
        done = scale_up(&store) => done?,
    }
    Ok(node.close(Duration::from_secs(5)).await?)
}
