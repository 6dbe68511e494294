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
//! | `lock NAME` | holds a lock, or waits for it |
//! | `enqueue QUEUE` | adds a job |
//! | `fail QUEUE` | adds a job that has failed, and waits for its retry |
#![allow(clippy::disallowed_methods, clippy::print_stdout, reason = "a program, for a terminal")]

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, bail};
use quorate::client::{LocalConnector, connect};
use quorate::schedule::Schedule;
use quorate::{Access, LocalCluster, Store};
use quorate_tcp::{http, serve_clients_without_tls};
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
    let store = cluster.client("shop", Access::all()).await?;
    let session = store.session(HOUR).await?;
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        match line.split_once(' ').context("a line is a command and its argument")? {
            ("stop", member) => cluster.stop(member.parse()?).await?,
            ("crash", member) => cluster.crash(member.parse()?).await?,
            ("start", member) => cluster.start(member.parse()?).await?,
            ("lock", name) => {
                let acquire = store.lock(name).acquire().session(&session);
                tokio::spawn(async move {
                    let _guard = acquire.await;
                    pending::<()>().await;
                });
            }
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
