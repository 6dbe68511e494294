//! A replica of a service whose cluster looks after itself. The test `fleet` runs several.
//!
//! ```sh
//! replica NAME ADDRESS SEED,SEED.. [SETTING=VALUE]..
//! ```
//!
//! [`open`] and [`serve_operators`] are **all of its code for membership and operators**. The rest
//! is the work of the service: it campaigns in an election, and executes the commands in its input.
//! It stops at the end of the input.
//!
//! The data is in the directory `data`. The directory `TLS_DIR` contains `ca.pem`, `NAME.pem` and
//! `NAME.key`, and `operators.pem` with the authority of the operators. The program `quorate` uses
//! port 7001, the probes are on port 8080, and the page is on port 8081. `PORTS` can name three
//! other addresses.
#![allow(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a program, which uses its environment and the terminal"
)]

use std::env;
use std::sync::Arc;
use std::time::Duration;

use quorate::election::Leadership;
use quorate::members::MemberInfo;
use quorate::{Access, Config, KeyRange, KeyValue, Node, WriteOutcome};
use quorate_tcp::http::{self, HttpListener};
use quorate_tcp::{ClientListener, ClientPortTls, TcpTransport, Tls, serve_clients};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::time::{MissedTickBehavior, interval};

/// How often the leader of the election writes.
const JOB_INTERVAL: Duration = Duration::from_millis(200);

type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

async fn open(name: &str, address: &str, seeds: &str, more: &[String], tls: Tls) -> Fallible<Node> {
    let config = Config::new(name, "data").address(address).seeds(seeds.split(',')).voters(3);
    Ok(Node::open(with_settings(config, more)?, TcpTransport::bind(address, tls)?).await?)
}

fn serve_operators(node: &Node, tls: ClientPortTls) -> Fallible<(ClientListener, HttpListener)> {
    let ports = env::var("PORTS").unwrap_or("127.0.0.1:7001,0.0.0.0:8080,127.0.0.1:8081".into());
    let [clients, probes, page] = Vec::from_iter(ports.split(','))[..] else {
        return Err("PORTS needs three addresses".into());
    };
    let operator = |_: &str| Some(Access::all().administration());
    Ok((serve_clients(node, clients, tls, operator)?, http::serve_on(node, probes, page)?))
}

fn main() -> Fallible<()> {
    run(&Vec::from_iter(env::args().skip(1)))
}

#[tokio::main]
pub(crate) async fn run(args: &[String]) -> Fallible<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let [name, address, seeds, settings @ ..] = args else {
        return Err("usage: replica NAME ADDRESS SEED,SEED.. [SETTING=VALUE]..".into());
    };
    let dir = env::var("TLS_DIR").map_err(|error| format!("TLS_DIR: {error}"))?;
    let [certificate, key] = ["pem", "key"].map(|end| format!("{dir}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{dir}/ca.pem"), certificate, key)?;
    let for_operators = tls.for_clients(format!("{dir}/operators.pem"))?;

    let node = Arc::new(open(name, address, seeds, settings, tls).await?);
    let (port, http) = serve_operators(&node, for_operators)?;
    println!(
        "{name} is open: at {}, {} and {}",
        port.local_addr(),
        http.probes_addr(),
        http.page_addr()
    );
    tokio::select! {
        result = serve(&node, name) => result?,
        error = node.halted() => return Err(error.into()),
    }
    Ok(node.close(Duration::from_secs(10)).await?)
}

/// Applies the settings on the command line. Times are in milliseconds.
fn with_settings(config: Config, settings: &[String]) -> Fallible<Config> {
    settings.iter().try_fold(config, |config, arg| {
        let (setting, value) = arg.split_once('=').ok_or("a setting has the form NAME=VALUE")?;
        let time = value.parse().map(Duration::from_millis);
        Ok(match setting {
            "heartbeat_interval" => config.heartbeat_interval(time?),
            "election_timeout" => config.election_timeout(time?),
            "request_timeout" => config.request_timeout(time?),
            "promotion_delay" => config.promotion_delay(time?),
            "remove_after" => config.remove_after(time?),
            "snapshot_count" => config.snapshot_count(value.parse()?),
            "segment_bytes" => config.segment_bytes(value.parse()?),
            "zone" => config.zone(value),
            "may_vote" => config.may_vote(value.parse()?),
            _ => return Err(format!("unknown setting: {setting}").into()),
        })
    })
}

/// Does the work of the service, until the input ends.
async fn serve(node: &Arc<Node>, name: &str) -> Fallible<()> {
    // The TTL is raised to the minimum.
    let lead = node.store().election("jobs").lead(name, run_jobs).ttl(Duration::ZERO);
    tokio::select! {
        result = lead => Ok(result?),
        result = read_commands(node) => result,
    }
}

/// Writes as the leader of the election, and prints the token and the revision of each write.
async fn run_jobs(leadership: Leadership) -> quorate::Result<()> {
    let mut ticks = interval(JOB_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let done = leadership.store().put("last-job", "done").await?;
        println!("job: {} {}", leadership.token(), done.header.revision);
    }
}

async fn read_commands(node: &Arc<Node>) -> Fallible<()> {
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let node = Arc::clone(node);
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

async fn execute(node: &Node, words: &[&str]) -> Fallible<String> {
    let store = node.store();
    let show = |kv: &KeyValue| {
        let key = kv.key().escape_ascii();
        let value = kv.value().escape_ascii();
        format!("{key}={value} (revision {}, version {})", kv.mod_revision(), kv.version())
    };
    Ok(match *words {
        ["put", key, value] => {
            let put = store.put(key.to_owned(), value.to_owned()).await?;
            format!("revision {}", put.header.revision)
        }
        ["get", key] => store.get(key.to_owned()).await?.kv.as_ref().map_or("none".into(), show),
        ["range", prefix] => {
            let found = store.range(KeyRange::prefix(prefix.to_owned())).await?;
            let lines: String = found.kvs.iter().map(|kv| format!("\n  {}", show(kv))).collect();
            format!("{} keys{lines}", found.count)
        }
        ["status"] => format!("{:?}", node.status()),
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
                let role = if is_leader { "leader".into() } else { member.role.to_string() };
                format!("\n  {} {} {} {role}", member.name, member.id, member.address)
            };
            let lines: String = list.members.iter().map(show).collect();
            format!("{} members{lines}", list.members.len())
        }
        _ => return Err(format!("unknown command: {words:?}").into()),
    })
}
