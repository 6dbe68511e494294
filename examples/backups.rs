//! Makes a backup at regular intervals on one of the replicas, and keeps the newest ones.
//!
//! ```sh
//! cargo run --release --features tokio --example backups
//! ```
//!
//! Every replica runs [`back_up`], with a directory that all of them share and that is not on their
//! own disks. This program has one replica, and stops after five backups.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program, which uses files and the terminal"
)]

use std::error::Error;
use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate::schedule::Schedule;
use quorate::{Config, LocalNetwork, Node};

/// The number of backups to keep.
const KEPT: usize = 3;

type Fallible = Result<(), Box<dyn Error + Send + Sync>>;

async fn back_up(node: &Node, dir: &Path, interval: Duration) -> Fallible {
    let store = node.store();
    let jobs = store.queue("backups");
    let schedule = store.schedules().run([Schedule::every("backup", interval, jobs.enqueue(""))]);
    let worker = jobs.work(async |job| {
        // Tokens rise, also after a restore, so the names are in the order of the backups.
        node.backup(dir.join(format!("{:020}.backup", job.token().get()))).await?;

        let mut files: Vec<_> = fs::read_dir(dir)?.flatten().map(|entry| entry.path()).collect();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "backup"));
        files.sort();
        for old in files.iter().rev().skip(KEPT) {
            fs::remove_file(old)?;
        }
        Fallible::Ok(())
    });
    tokio::try_join!(schedule, worker)?;
    Ok(())
}

#[tokio::main]
async fn main() -> Fallible {
    let data = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let config = Config::new("a", data.path()).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;

    let five_are_done = async {
        let store = node.store();
        let mut changes = store.watch(..).include_reserved().start()?;
        while store.schedules().get("backup").await?.is_none_or(|schedule| schedule.runs < 5)
            || !store.queue("backups").counts().await?.is_empty()
        {
            changes.next().await;
        }
        Fallible::Ok(())
    };
    tokio::select! {
        result = back_up(&node, backups.path(), Duration::from_secs(1)) => result?,
        result = five_are_done => result?,
    }

    let files: Vec<_> = fs::read_dir(&backups)?.collect::<Result<_, _>>()?;
    for file in &files {
        let backup = quorate::Backup::read(file.path()).await?;
        println!("{} has revision {}", file.file_name().display(), backup.revision);
    }
    assert_eq!(files.len(), KEPT);
    Ok(node.close(Duration::from_secs(10)).await?)
}
