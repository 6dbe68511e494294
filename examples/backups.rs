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
    let worker = jobs.work(async |_job| {
        // The files are numbered, because clocks can go back.
        let mut numbers = Vec::new();
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let digits = name.strip_suffix(".backup").filter(|digits| digits.len() == 20);
            numbers.extend(digits.and_then(|digits| digits.parse::<u64>().ok()));
        }
        numbers.sort_unstable();

        let path = |number: u64| dir.join(format!("{number:020}.backup"));
        node.backup(path(numbers.last().map_or(1, |last| last + 1))).await?;
        for old in numbers.into_iter().rev().skip(KEPT - 1) {
            fs::remove_file(path(old))?;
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

/// After the restore of an older backup, the directory has files of a cluster with higher tokens.
#[tokio::test]
async fn a_new_backup_stays_beside_the_files_of_an_earlier_cluster() -> Fallible {
    let data = tempfile::tempdir()?;
    let backups = tempfile::tempdir()?;
    let earlier = [1_u64, 2, 3].map(|number| format!("{:020}.backup", (1 << 50) + number));
    for name in earlier.iter().map(String::as_str).chain(["manual.backup"]) {
        fs::write(backups.path().join(name), "")?;
    }
    let config = Config::new("a", data.path()).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;

    let one_is_done = async {
        let jobs = node.store().queue("backups");
        jobs.enqueue("").await?;
        while !jobs.counts().await?.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Fallible::Ok(())
    };
    tokio::select! {
        result = back_up(&node, backups.path(), Duration::from_secs(1_000_000)) => result?,
        result = one_is_done => result?,
    }

    let files: Vec<_> = fs::read_dir(&backups)?.collect::<Result<_, _>>()?;
    assert!(files.iter().any(|file| quorate::Backup::read(file.path()).wait().is_ok()));
    assert_eq!(files.len(), KEPT + 1);
    assert!(backups.path().join("manual.backup").exists());
    assert!(!backups.path().join(&earlier[0]).exists());
    Ok(node.close(Duration::from_secs(10)).await?)
}
