//! A member that serves the workers. It stops at the end of its input.

use std::time::Duration;

use quorate::{Access, Config, KeyRange, Node};
use quorate_tcp::{TcpTransport, Tls};

use crate::Fallible;

/// Returns what the client with this name may do.
fn access(client: &str) -> Option<Access> {
    let work = KeyRange::prefix("work/");
    match client {
        "worker" => Some(Access::none().read_write(work).lock("work/lock")),
        "producer" => Some(Access::none().read(work).write(KeyRange::prefix("work/jobs"))),
        _ => None,
    }
}

pub(crate) fn run(args: &[String]) -> Fallible<()> {
    let [name, address, client_address, seeds, members_dir, clients_dir, election_ms] = args else {
        return Err(format!("invalid arguments of a member: {args:?}").into());
    };
    let election = Duration::from_millis(election_ms.parse()?);
    let config = Config::new(name, name).address(address).seeds(seeds.split(',')).voters(3);
    let config = config.election_timeout(election).heartbeat_interval(election / 10);
    let config = config.found_if_all_empty(true);

    let [certificate, key] = ["pem", "key"].map(|end| format!("{members_dir}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{members_dir}/ca.pem"), certificate, key)?;
    let for_clients = tls.for_clients(format!("{clients_dir}/ca.pem"))?;
    let node = Node::open(config, TcpTransport::bind(address, tls)?).wait()?;
    let _listener = quorate_tcp::serve_clients(&node, client_address, for_clients, access)?;

    // Each line asks for the state of the member.
    for _ in std::io::stdin().lines().map_while(Result::ok) {
        let is_ready = node.wait_ready(election).wait().is_ok();
        let is_leader = node.status().raft.leader == Some(node.id());
        println!("state {is_ready} {is_leader}");
    }
    Ok(())
}
