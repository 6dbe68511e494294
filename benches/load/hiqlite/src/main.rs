//! Measures puts and linearizable gets on the Raft leader of hiqlite, and prints lines of JSON for
//! `compare.py`. As in the other programs, all members share the process and talk over TCP.
#![allow(clippy::disallowed_methods, reason = "a benchmark, which reads the clock")]

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use hiqlite::{Client, LogSync, Node, NodeConfig, Param};
use tokio::task::JoinSet;

const VALUE: [u8; 256] = [b'v'; 256];

/// A prime, so that the steps of a caller reach all keys in a scattered order.
const KEY_STRIDE: usize = 7919;

#[derive(Parser)]
struct Options {
    #[arg(long, value_delimiter = ',', required = true)]
    workload: Vec<Workload>,
    /// The folder in which the program creates its temporary directory.
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    members: u64,
    /// The numbers of callers.
    #[arg(long, value_delimiter = ',', required = true)]
    concurrency: Vec<usize>,
    #[arg(long)]
    seconds: f64,
    /// The seconds before each measurement.
    #[arg(long)]
    warm: f64,
    #[arg(long)]
    keys: usize,
    /// Syncs each write before its response. By default, hiqlite syncs every 200 ms.
    #[arg(long)]
    sync: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Workload {
    Put,
    GetLin,
}

impl Workload {
    async fn run(self, leader: &Client, key: usize) -> Result<()> {
        let key = Param::Text(format!("{key:032}"));
        let rows = match self {
            Self::Put => {
                let upsert = "REPLACE INTO pairs (key, value) VALUES ($1, $2)";
                leader.execute(upsert, vec![key, Param::Blob(VALUE.to_vec())]).await?
            }
            Self::GetLin => {
                let select = "SELECT value FROM pairs WHERE key = $1";
                leader.query_consistent(select, vec![key]).await?.len()
            }
        };
        ensure!(rows == 1, "the statement has affected {rows} rows instead of one");
        Ok(())
    }
}

/// Starts the members, and returns the handle of each. The first one is that of the Raft leader.
async fn start_cluster(options: &Options, dir: &Path) -> Result<Vec<Client>> {
    // The listeners stay open until all ports are chosen, so that the ports differ.
    let mut listeners = Vec::new();
    let mut free_address = || {
        let listener = listeners.push_mut(TcpListener::bind("127.0.0.1:0")?);
        anyhow::Ok(listener.local_addr()?.to_string())
    };
    let node = |id| Ok(Node { id, addr_raft: free_address()?, addr_api: free_address()? });
    let nodes = (1..=options.members).map(node).collect::<Result<Vec<_>>>()?;
    drop(listeners);

    let mut starts = JoinSet::new();
    for node in &nodes {
        let defaults = NodeConfig::default();
        starts.spawn(hiqlite::start_node(NodeConfig {
            node_id: node.id,
            nodes: nodes.clone(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: dir.join(node.id.to_string()).display().to_string().into(),
            secret_api: "the secret of the clients".into(),
            secret_raft: "the secret of the members".into(),
            health_check_delay: Duration::ZERO,
            wal_sync: if options.sync { LogSync::Immediate } else { defaults.wal_sync.clone() },
            ..defaults
        }));
    }
    let mut members = starts.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    for index in (0..members.len()).cycle() {
        let metrics = members[index].metrics_db().await?;
        if metrics.state.is_leader() && metrics.membership_config.voter_ids().count() == nodes.len()
        {
            members.swap(0, index);
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(members)
}

/// Runs `callers` loops, and returns the sorted latencies of the calls after the warm-up.
async fn measure(
    leader: &Client,
    workload: Workload,
    callers: usize,
    options: &Options,
) -> Result<Vec<Duration>> {
    let start = Instant::now() + Duration::from_secs_f64(options.warm);
    let end = start + Duration::from_secs_f64(options.seconds);
    let keys = options.keys;
    let mut loops = JoinSet::new();
    for caller in 0..callers {
        let leader = leader.clone();
        loops.spawn(async move {
            let mut latencies = Vec::new();
            for step in (caller..).step_by(callers) {
                let sent = Instant::now();
                workload.run(&leader, step * KEY_STRIDE % keys).await?;
                match Instant::now() {
                    now if now >= end => break,
                    now if now >= start => latencies.push(now - sent),
                    _ => {}
                }
            }
            anyhow::Ok(latencies)
        });
    }
    let mut latencies = loops.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    latencies.sort();
    Ok(latencies)
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    let dir = tempfile::tempdir_in(&options.dir)?;
    let members = start_cluster(&options, dir.path()).await?;
    let leader = &members[0];
    let create = "CREATE TABLE pairs (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID";
    leader.execute(create, Vec::new()).await?;
    let fill = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < $1) \
                INSERT INTO pairs SELECT printf('%032d', i), $2 FROM n";
    let keys = Param::Integer(options.keys.try_into()?);
    leader.execute(fill, vec![keys, Param::Blob(VALUE.to_vec())]).await?;

    for &workload in &options.workload {
        for &callers in &options.concurrency {
            let latencies = measure(leader, workload, callers, &options).await?;
            ensure!(!latencies.is_empty(), "no call has completed during the measurement");
            let micros = |percent: usize| latencies[latencies.len() * percent / 100].as_micros();
            let line = serde_json::json!({
                "peer": if options.sync { "hiqlite with sync" } else { "hiqlite" },
                "workload": workload.to_possible_value().context("a hidden workload")?.get_name(),
                "members": options.members,
                "value_bytes": VALUE.len(),
                "network": "tcp",
                "tls": false,
                "concurrency": callers,
                "ops_per_s": latencies.len() as f64 / options.seconds,
                "p50_us": micros(50),
                "p99_us": micros(99),
            });
            println!("{line}");
        }
    }
    // An orderly stop of hiqlite takes many seconds, and the data is not needed.
    drop(dir);
    std::process::exit(0)
}
