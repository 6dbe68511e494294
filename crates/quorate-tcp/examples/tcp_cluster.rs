//! A member of a cluster, with a prompt to read and change its data and its members.
//!
//! Run this in three terminals, with `a`, `b` and `c` for NAME:
//!
//! ```sh
//! cargo run --release -p quorate-tcp --example tcp_cluster -- NAME [SETTING=VALUE]..
//! ```
//!
//! Once all three have run, you can kill one at a time, delete its directory in `/tmp/quorate` or
//! not, and start it again: the others continue. The settings are those of `Config`. A member moves
//! if it starts with `address=127.0.0.1:7009`, and any other name joins with such an address. With
//! certificates in the directory `TLS_DIR` (`ca.pem`, `NAME.pem` and `NAME.key`), the members use
//! TLS.
//!
//! The example sets `bootstrap_if_all_empty`. With `bootstrap_if_all_empty=false`, which is the
//! default of the library, the command `bootstrap` begins the cluster.
#![allow(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "a program, which uses its environment and the terminal"
)]

use std::env;
use std::error::Error;
use std::time::Duration;

use quorate::members::MemberInfo;
use quorate::{KeyRange, KeyValue, Node, NodeId, WriteOutcome};
use quorate_tcp::{TcpTransport, Tls};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

const COMMANDS: &str = "put KEY VALUE, get KEY, delete KEY, range PREFIX, status, hash, members, \
    bootstrap, voters COUNT, remove NAME, transfer NAME, leave, quit";

/// The names that need no address. Their addresses are the seeds.
const MEMBERS: [(&str, &str); 3] =
    [("a", "127.0.0.1:7001"), ("b", "127.0.0.1:7002"), ("c", "127.0.0.1:7003")];

const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

fn main() -> Result<(), Box<dyn Error>> {
    run(&Vec::from_iter(env::args().skip(1)))
}

#[tokio::main]
pub(crate) async fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).log_internal_errors(false).init();
    let (name, settings) = args.split_first().ok_or("usage: tcp_cluster NAME [SETTING=VALUE]..")?;
    let mut config = json!({
        "name": name,
        "data_dir": format!("/tmp/quorate/{name}"),
        "address": MEMBERS.iter().find(|(known, _)| *known == name).map(|(_, address)| address),
        "seeds": MEMBERS.map(|(_, address)| address),
        "bootstrap_if_all_empty": true,
    });
    for arg in settings {
        let (setting, value) = arg.split_once('=').ok_or("a setting has the form NAME=VALUE")?;
        config[setting] = serde_json::from_str(value).unwrap_or_else(|_| value.into());
    }

    let address = config["address"].as_str().ok_or("this name needs address=HOST:PORT")?;
    let transport = match env::var("TLS_DIR") {
        Ok(dir) => {
            let [certificate, key] = ["pem", "key"].map(|end| format!("{dir}/{name}.{end}"));
            let tls = Tls::from_pem_files(format!("{dir}/ca.pem"), certificate, key)?;
            TcpTransport::bind(address, tls)?
        }
        Err(_) => TcpTransport::bind_without_tls(address)?,
    };
    let node = Node::open(serde_json::from_value(config)?, transport).await?;

    println!("{name} is open: {COMMANDS}");
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await?.filter(|line| line != "quit") {
        if line == "leave" {
            return Ok(node.leave(CLOSE_TIMEOUT).await?);
        }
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
    Ok(node.close(CLOSE_TIMEOUT).await?)
}

async fn execute(node: &Node, words: &[&str]) -> Result<String, Box<dyn Error + Send + Sync>> {
    let store = node.store();
    let members = node.members();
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
        ["delete", key] => {
            let deleted = store.delete(KeyRange::key(key.to_owned())).await?.deleted;
            format!("{deleted} deleted")
        }
        ["range", prefix] => {
            let found = store.range(KeyRange::prefix(prefix.to_owned())).await?;
            let lines: String = found.kvs.iter().map(|kv| format!("\n  {}", show(kv))).collect();
            format!("{} keys{lines}", found.count)
        }
        ["status"] => format!("{:#?}\nalarms: {:#?}", node.status(), node.alarms()),
        ["hash"] => format!("{:?}", node.hash().await?),
        ["members"] => {
            let list = members.list().await?;
            let show = |member: &MemberInfo| {
                let is_leader = list.leader == Some(member.id);
                let role = if is_leader { "raft-leader".into() } else { member.role.to_string() };
                let delay = member.promotion_delay.map_or_default(|why| format!(" ({why})"));
                format!("\n  {} {} {} {role}{delay}", member.name, member.id, member.address)
            };
            let lines: String = list.members.iter().map(show).collect();
            format!("{} members{lines}", list.members.len())
        }
        ["bootstrap"] => node.bootstrap().await.map(|()| "done")?.into(),
        ["voters", count] => members.set_voters(count.parse()?).await.map(|()| "done")?.into(),
        ["remove", name] => members.remove(id_of(node, name).await?).await.map(|()| "done")?.into(),
        ["transfer", name] => {
            node.transfer_leader(id_of(node, name).await?).await.map(|()| "done")?.into()
        }
        _ => format!("the commands are {COMMANDS}"),
    })
}

async fn id_of(node: &Node, name: &str) -> Result<NodeId, Box<dyn Error + Send + Sync>> {
    Ok(node.members().list().await?.named(name).ok_or("no member has this name")?.id)
}
