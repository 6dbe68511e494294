//! The parts of `.ci/check-upgrade` that need the library. That script runs builds of two commits
//! together, so the commands of this program and the data that they write can only be extended.
//!
//! - `format` prints the newest format of this build.
//! - `backup DIR FILE` bootstraps a cluster, writes data, and saves a backup.
//! - `serve DIR FILE ADDRESS [MAX_FORMAT]` restores the backup, and serves clients.
//! - `client ADDRESS` checks the data, and uses a watcher, a lock and a queue.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a program, which uses its arguments and the terminal"
)]

use std::env;
use std::future::pending;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use quorate::queue::JobState;
use quorate::{Access, Config, FormatRange, KeyRange, LocalNetwork, Node};
use quorate_tcp::{connect_without_tls, serve_clients_without_tls};

const TIMEOUT: Duration = Duration::from_secs(30);
const TTL: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words[..] {
        ["format"] => println!("{}", FormatRange::SUPPORTED.newest().get()),
        ["backup", dir, file] => back_up(dir, file).await?,
        ["serve", dir, file, address] => serve(dir, file, address, u8::MAX).await?,
        ["serve", dir, file, address, max] => serve(dir, file, address, max.parse()?).await?,
        ["client", address] => run_client(address).await?,
        _ => {
            bail!("usage: format | backup DIR FILE | serve DIR FILE ADDRESS [MAX] | client ADDRESS")
        }
    }
    Ok(())
}

async fn back_up(dir: &str, file: &str) -> Result<()> {
    let config = Config::new("a", dir).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;
    node.wait_ready(TIMEOUT).await?;
    node.store().put("leased", "value").ttl(TTL).await?;
    node.store().queue("jobs").enqueue("stored").ordering_key("key").await?;
    node.backup(file).await?;
    Ok(node.close(TIMEOUT).await?)
}

async fn serve(dir: &str, file: &str, address: &str, max_format: u8) -> Result<()> {
    let config = Config::new("a", dir).max_format(max_format);
    let node = Node::open(config, LocalNetwork::new().endpoint()).await?;
    node.bootstrap_from(file).await?;
    node.wait_ready(TIMEOUT).await?;
    let format = node.status().format.get();
    ensure!(format == FormatRange::SUPPORTED.newest().get().min(max_format), "format {format}");
    let _listener = serve_clients_without_tls(&node, address, Access::all())?;
    println!("serving");
    pending().await
}

async fn run_client(address: &str) -> Result<()> {
    let store = connect_without_tls([address]).await?;
    let leased = store.get("leased").await?.kv.context("the key is lost")?;
    ensure!(leased.value() == b"value", "the value has changed");
    store.keep_alive(leased.lease().context("the key has lost its lease")?).await?;

    let session = store.session(TIMEOUT).await?;
    let guard = store.lock("lock").acquire().session(&session).await?;
    let mut watcher = store.watch(KeyRange::key("done")).from_revision(guard.token()).start()?;
    let queue = guard.store().queue("jobs");
    queue.enqueue("new").ordering_key("key").await?;
    for expected in ["stored", "new"] {
        let job = queue.claim().session(&session).await?;
        ensure!(job.value_str()? == expected, "the job {expected:?} is lost");
        job.ack().then(store.put("done", expected)).await?;
        let batch = watcher.next().await.context("the watcher has ended")??;
        ensure!(batch.events().len() == 1, "the event of the job {expected:?} is lost");
    }
    let later = queue.enqueue("later").at(SystemTime::now() + TTL).await?;
    let state = queue.info(later.id).await?.map(|job| job.state);
    ensure!(state == Some(JobState::Delayed), "the job with a start time is {state:?}");
    guard.release().await?;
    Ok(session.close().await?)
}
