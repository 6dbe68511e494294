//! A replica of a service whose cluster looks after itself. The test `fleet` runs several.
//!
//! A [`Replica`] is **all of its code for membership and operators**, and reads its settings from
//! the environment, as in the tutorial. The rest is the work of the service: it campaigns in an
//! election, and executes the commands in its input. It stops at the end of the input, or on a
//! signal.
#![allow(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a program, which uses its environment and the terminal"
)]

use std::time::Duration;

use anyhow::{Result, bail};
use quorate::election::Leadership;
use quorate::members::MemberInfo;
use quorate::{KeyRange, KeyValue, Node, WriteOutcome};
use quorate_tcp::{Replica, Task};
use tokio::sync::mpsc::channel;
use tokio::time::{MissedTickBehavior, interval};

/// How often the leader of the election writes.
const JOB_INTERVAL: Duration = Duration::from_millis(200);

/// Without its own timeout, a call would wait until the replica has been ready once.
const PUT_TIMEOUT: Duration = Duration::from_secs(7);

#[tokio::main]
pub(crate) async fn main() -> Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).log_internal_errors(false).init();
    let replica = Replica::from_env().await?;
    let name = replica.name();
    let clients = replica.client_listener().local_addr();
    let http = replica.http_listener();
    println!("{name} is open: at {clients}, {} and {}", http.probes_addr(), http.dashboard_addr());

    // The TTL is raised to the minimum.
    let lead = replica.store().election("jobs").lead(name, run_jobs).ttl(Duration::ZERO);
    let commands = Task::new(read_commands(replica.node()));
    // Both can end at any point, so they need no time to finish.
    replica.run((lead.grace(Duration::ZERO), commands.grace(Duration::ZERO))).await
}

/// Writes as the leader of the election, and prints the token and the revision of each write.
async fn run_jobs(leadership: Leadership) -> Result<()> {
    let mut ticks = interval(JOB_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let done = leadership.store().put("last-job", "done").await?;
        println!("job: {} {}", leadership.token(), done.header.revision);
    }
}

async fn read_commands(node: &Node) -> Result<()> {
    let (sender, mut lines) = channel(64);
    // A read of `tokio::io::stdin` cannot be cancelled, and would delay the exit after a signal.
    std::thread::spawn(move || {
        std::io::stdin().lines().try_for_each(|line| sender.blocking_send(line))
    });
    while let Some(line) = lines.recv().await.transpose()? {
        let node = node.clone();
        // The next command does not wait for this one.
        tokio::spawn(async move {
            let words: Vec<&str> = line.splitn(3, ' ').collect();
            let result = execute(&node, &words).await.unwrap_or_else(|error| {
                let is_unknown = error
                    .downcast_ref()
                    .is_some_and(|error: &quorate::Error| error.outcome() == WriteOutcome::Unknown);
                format!("{}: {error}", if is_unknown { "unknown" } else { "failed" })
            });
            println!("{}: {result}", words[..words.len().min(2)].join(" "));
        });
    }
    Ok(())
}

async fn execute(node: &Node, words: &[&str]) -> Result<String> {
    let store = node.store();
    let show = |kv: &KeyValue| {
        let key = kv.key().escape_ascii();
        let value = kv.value().escape_ascii();
        format!("{key}={value} (revision {}, version {})", kv.mod_revision(), kv.version())
    };
    Ok(match *words {
        ["put", key, value] => {
            let put = store.put(key.to_owned(), value.to_owned()).timeout(PUT_TIMEOUT).await?;
            format!("revision {}", put.header.revision)
        }
        ["get", key] => store.get(key.to_owned()).await?.kv.as_ref().map_or("none".into(), show),
        ["range", prefix] => {
            let found = store.range(KeyRange::prefix(prefix.to_owned())).await?;
            let lines: String = found.kvs.iter().map(|kv| format!("\n  {}", show(kv))).collect();
            format!("{} keys{lines}", found.count)
        }
        ["status"] => format!("{:?}, alarms: {:?}", node.status(), node.alarms()),
        ["obstacle"] => node.status().obstacle.unwrap_or_default(),
        ["voters", count] => {
            node.members().set_voters(count.parse()?).await?;
            "done".into()
        }
        ["candidates"] => {
            let all = store.election("jobs").contenders().await?;
            let all = [all.holders, all.waiters].concat();
            let lines: String = all
                .iter()
                .map(|candidate| {
                    format!("\n  {} {}", candidate.value.escape_ascii(), candidate.lease)
                })
                .collect();
            format!("{} candidates{lines}", all.len())
        }
        ["term"] => node.status().raft.term.to_string(),
        ["hash"] => format!("{:?}", node.hash().await?),
        ["members"] => {
            let list = node.members().list().await?;
            let show = |member: &MemberInfo| {
                let is_leader = list.leader == Some(member.id);
                let role = if is_leader { "raft-leader".into() } else { member.role.to_string() };
                format!("\n  {} {} {} {role}", member.name, member.id, member.address)
            };
            let lines: String = list.members.iter().map(show).collect();
            format!("{} members{lines}", list.members.len())
        }
        _ => bail!("unknown command: {words:?}"),
    })
}
