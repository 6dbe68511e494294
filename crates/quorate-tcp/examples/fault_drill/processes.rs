//! Starts the service as a replica or as a worker. Both stop gracefully at the end of their input.

use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};
use quorate::{Access, Config, KeyRange, Node};
use quorate_tcp::{TcpTransport, Tls};
use tokio::sync::oneshot;

use crate::service;

/// Returns what the client with this name may do.
fn access(client: &str) -> Option<Access> {
    let jobs = Access::none().queue("jobs").queue("syncs");
    let [results, log, changes, syncs] =
        ["results/", "log/", "changes/", "syncs/"].map(KeyRange::prefix);
    match client {
        "worker" => Some(jobs.shards("users").write(results).write(log).write(syncs)),
        "producer" => Some(
            jobs.schedules()
                .read(results)
                .read(log)
                .read(changes.clone())
                .write(changes)
                .read(syncs),
        ),
        _ => None,
    }
}

#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_replica(args: &[String]) -> Result<()> {
    let [name, address, client_address, seeds, members_dir, clients_dir, election_ms] = args else {
        bail!("invalid arguments of a replica: {args:?}");
    };
    let election = Duration::from_millis(election_ms.parse()?);
    let config = Config::new(name, name).address(address).seeds(seeds.split(',')).voters(3);
    let config = config.election_timeout(election).heartbeat_interval(election / 10);
    let config = config.bootstrap_if_all_empty(true);

    let [certificate, key] = ["pem", "key"].map(|end| format!("{members_dir}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{members_dir}/ca.pem"), certificate, key)?;
    let for_clients = tls.for_clients(format!("{clients_dir}/ca.pem"))?;
    let node = Node::open(config, TcpTransport::bind(address, tls)?).await?;
    let _listener = quorate_tcp::serve_clients(&node, client_address, for_clients, access)?;

    // Each line asks for the state of the member.
    let asked = node.clone();
    let shutdown = read_input(move || {
        let is_ready = asked.wait_ready(election).wait().is_ok();
        println!("state {is_ready} {}", asked.status().raft.leader == Some(asked.id()));
    });
    service::run_replica(node.store(), shutdown).await?;
    Ok(node.close(5 * election).await?)
}

#[tokio::main(worker_threads = 2)]
pub(crate) async fn run_worker(args: &[String]) -> Result<()> {
    let [name, seeds, members_dir, clients_dir] = args else {
        bail!("invalid arguments of a worker: {args:?}");
    };
    let [certificate, key] = ["pem", "key"].map(|end| format!("{clients_dir}/worker.{end}"));
    let tls = Tls::from_pem_files(format!("{members_dir}/ca.pem"), certificate, key)?;
    let connect = quorate_tcp::connect(seeds.split(','), tls).timeout(Duration::from_secs(60));
    service::run_worker(connect.await?, name, read_input(|| {})).await
}

/// Calls `on_line` for each line of the input. Returns a future for the end of the input.
fn read_input(on_line: impl Fn() + Send + 'static) -> impl Future {
    let (open, closed) = oneshot::channel::<()>();
    thread::spawn(move || {
        std::io::stdin().lines().map_while(Result::ok).for_each(|_| on_line());
        drop(open);
    });
    closed
}
