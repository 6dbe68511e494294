//! Serves the dashboard of a cluster with some work, whose three members run in this process.
//!
//! ```sh
//! cargo run -p quorate-tcp --example overview [-- NAME [INSTANCES]]
//! ```
//!
//! `NAME` is the name of a client, and of its lock, queue, schedule and shards. `INSTANCES` is the
//! number of members in a group, by default 5. The program prints the address of the dashboard of
//! member 0, and an endpoint for `quorate --no-tls`. It then runs each line of its input:
//!
//! | line | effect |
//! |---|---|
//! | `stop N`, `crash N`, `start N` | ends or starts the member 0, 1 or 2 |
//! | `scope PREFIX` | puts the keys, locks and queues of the next lines into a scope |
//! | `fill PREFIX` | adds 60,000 keys |
//! | `lock NAME`, `campaign NAME` | holds a lock or leads an election, or waits for that |
//! | `enqueue QUEUE` | adds a job |
//! | `fail QUEUE` | adds a job that has failed, and waits for its retry |
//! | `reject QUEUE` | adds a dead job |
//! | `backlog QUEUE` | adds 50 jobs, and a worker whose attempts fail after 3 seconds |
//! | `connect ADDRESS [VERSION]` | connects a client with the name `worker` |
//! | `hold REASON` | opens a separate replica that is held unready, and prints its dashboard |
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "a program, for a terminal")]

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate::client::{LocalConnector, connect};
use quorate::schedule::Schedule;
use quorate::{Access, LocalCluster, Op, Store};
use quorate_tcp::{Replica, ReplicaSettings, http, serve_clients_without_tls};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let name = std::env::args().nth(1).unwrap_or("billing".into());
    let instances: usize = std::env::args().nth(2).map_or(Ok(5), |count| count.parse())?;
    let cluster = LocalCluster::new(3, |at, config| {
        config.zone(format!("zone-{at}")).application_version("1.5")
    })?;
    for member in 0..3 {
        cluster.start(member).await?;
    }
    cluster.wait_ready(HOUR).await?;
    let node = cluster.node(0)?;
    let server = node.client_server();
    let client_name = name.clone();
    let accept = move || server.accept_from(&client_name, "10.0.0.9:41022", Access::all());
    let client = connect(LocalConnector::new(accept).application_version("1.4")).await?;
    let cli = serve_clients_without_tls(&node, "127.0.0.1:0", Access::all())?;
    let http = http::serve(&node, "127.0.0.1:0", "127.0.0.1:0")?;
    println!("{}\n{}", http.dashboard_url(), cli.local_addr());

    let member = node.store();
    for number in 0..instances {
        let address = format!("10.1.{}.{}:8080", number / 250, number % 250 + 1);
        let state = if number == 1 { "draining" } else { "serving" };
        tokio::spawn(member.group("web").join(&address, state).ttl(HOUR));
    }
    tokio::spawn(client.group("versions").join(&name, format!("{name} 1.4")));
    tokio::spawn(run_queues(member.clone(), client.clone()));
    tokio::spawn(async move { tokio::try_join!(work(member, "reports"), work(client, &name)) });
    run_input(&cluster, http).await
}

/// Runs each line of the input, and prints "done" after it.
async fn run_input(cluster: &LocalCluster, http: http::HttpListener) -> anyhow::Result<()> {
    let address = http.dashboard_addr();
    let mut http = Some(http);
    // This client reconnects, so its locks outlast a restart of the members.
    let shop = cluster.client("shop", Access::all()).await?;
    let mut store = shop.clone();
    let mut session = store.session(HOUR).await?;
    let mut workers = Vec::new();
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        match line.split_once(' ').context("a line is a command and its argument")? {
            ("stop", member) => cluster.stop(member.parse()?).await?,
            ("crash", member) => cluster.crash(member.parse()?).await?,
            ("start", member) => cluster.start(member.parse()?).await?,
            ("scope", prefix) => {
                store = shop.scoped(prefix);
                session = store.session(HOUR).await?;
            }
            ("fill", prefix) => fill(&store, prefix).await?,
            ("lock", name) => keep(store.lock(name).acquire().session(&session)),
            ("campaign", name) => keep(store.election(name).campaign("").session(&session)),
            ("enqueue", queue) => {
                store.queue(queue).enqueue("").await?;
            }
            ("fail", queue) => {
                let queue = store.queue(queue);
                queue.enqueue("").await?;
                tokio::spawn(async move {
                    queue.work(async |_| Err("the mail server is down")).backoff(HOUR, HOUR).await
                });
            }
            ("reject", queue) => {
                let queue = store.queue(queue);
                queue.enqueue("").await?;
                queue.claim().session(&session).await?.reject("no such order").await?;
            }
            ("backlog", queue) => keep(fail_slowly(store.queue(queue))),
            ("connect", arguments) => workers.push(connect_worker(cluster, arguments).await?),
            ("hold", reason) => hold_replica(reason).await?,
            _ => bail!("unknown command: {line}"),
        }
        if !cluster.running().contains(&0) {
            http = None;
        } else if http.is_none() {
            http = Some(http::serve(&cluster.node(0)?, "127.0.0.1:0", address)?);
        }
        println!("done");
    }
    Ok(())
}

/// Runs a call in the background, and keeps its result.
fn keep(call: impl Future<Output: Send> + Send + 'static) {
    tokio::spawn(async move {
        let _result = call.await;
        pending::<()>().await;
    });
}

async fn fill(store: &Store, prefix: &str) -> quorate::Result<()> {
    for first in (0..60_000).step_by(100) {
        let puts = (first..first + 100).map(|number| Op::put(format!("{prefix}{number}"), ""));
        store.txn().then(Vec::from_iter(puts)).await?;
    }
    Ok(())
}

async fn fail_slowly(queue: quorate::queue::Queue) -> quorate::Result<()> {
    for _ in 0..50 {
        queue.enqueue("").await?;
    }
    let fail = async |_| {
        tokio::time::sleep(Duration::from_secs(3)).await;
        Err("the request has timed out")
    };
    queue.work(fail).await
}

async fn connect_worker(cluster: &LocalCluster, arguments: &str) -> quorate::Result<Store> {
    let (address, version) = arguments.split_once(' ').unzip();
    let address = address.unwrap_or(arguments).to_owned();
    let server = cluster.node(0)?.client_server();
    let connector =
        LocalConnector::new(move || server.accept_from("worker", &address, Access::all()));
    match version {
        Some(version) => connect(connector.application_version(version)).await,
        None => connect(connector).await,
    }
}

async fn hold_replica(reason: &str) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let mut settings = ReplicaSettings::dev(folder.path().join("replica"));
    let free_port = Some("127.0.0.1:0".parse()?);
    settings.listen_clients = free_port;
    settings.listen_probes = free_port;
    settings.listen_dashboard = free_port;
    settings.handle_signals = false;
    let replica = Replica::open(settings).await?;
    let hold = replica.hold_readiness(reason);
    replica.node().wait_ready(HOUR).await?;
    println!("{}", replica.http_listener().dashboard_url());
    keep(async move { (replica.run::<quorate::Error>(()).await, hold, folder) });
    Ok(())
}

/// Keeps a failing, a paused, an abandoned and an idle queue.
async fn run_queues(member: Store, client: Store) -> quorate::Result<()> {
    let failing = client.queue("webhooks");
    let paused = member.queue("mail");
    paused.pause().await?;
    for number in 1..=5 {
        failing.enqueue("").ordering_key(format!("shop-{}", number % 2)).await?;
        paused.enqueue("").id(format!("welcome-{number}")).await?;
        member.queue("exports").enqueue("").id(format!("export-{number}")).await?;
    }
    tokio::try_join!(
        failing.work(async |_| Err("connection refused")).concurrency(8).backoff(HOUR, HOUR),
        paused.work(async |_| anyhow::Ok(())).concurrency(4),
        client.queue("thumbnails").work(async |_| anyhow::Ok(())),
    )?;
    Ok(())
}

/// Campaigns, holds a lock, owns shards, and leaves jobs in each state.
async fn work(store: Store, name: &str) -> quorate::Result<()> {
    let session = store.session(HOUR).await?;
    let jobs = store.queue(name);
    let _guard = store.lock(name).acquire().session(&session).await?;
    for number in 1..=7 {
        jobs.enqueue("").id(format!("order-{number}")).await?;
    }
    let _claimed = jobs.claim().session(&session).await?;
    jobs.claim().session(&session).await?.postpone(HOUR).await?;
    if name == "reports" {
        jobs.claim().session(&session).await?.reject("no such order").await?;
    }
    let schedule = store.schedules().run([Schedule::every(name, HOUR, jobs.enqueue(""))]);
    let lead = store.election("cron").lead(name, async |_| pending::<quorate::Result<()>>().await);
    let shards = store.shards("users", 16).run(name, async |shard| -> quorate::Result<()> {
        shard.stopping().await;
        Ok(())
    });
    tokio::try_join!(schedule, lead, shards)?;
    Ok(())
}
