//! Runs the hot counter and the overload with a process for each member.
//!
//! With `--via clients`, the callers are in `--connections` further processes, each with a client.
//! The clients use the members in turn, starting at the Raft leader. With `--network processes`,
//! the callers are in the members that `--via` selects. This process only checks the counter.

use std::io;

use quorate::Store;
use serde_json::{Value, json};

use super::ChildProcess;
use super::servers::{ClientSettings, ServerCluster};
use crate::BoxResult;
use crate::args::{LoadOptions, MemberChoice};
use crate::jobs::loads::job_runtime;
use crate::processes::own_command;
use crate::requests::{EndedCall, HostShare, RequestHosts, RequestLoad, RequestPlan};

/// The workload name that makes this program run as a client that serves requests.
pub(crate) const HOST_WORKLOAD: &str = "request-host-process";

struct ProcessHosts {
    hosts: Vec<Host>,
    store: Store,
    leader: usize,
    cluster: ServerCluster,
}

enum Host {
    /// The position of a member in the cluster.
    Member(usize),
    Client(ChildProcess),
}

pub(super) fn measure(name: &str, load: RequestLoad, options: &LoadOptions) -> BoxResult<()> {
    let mut cluster = ServerCluster::start(options, None)?;
    let leader = cluster.leader()?;
    for at in 0..options.members {
        cluster.serve(at)?;
    }
    let store = cluster.connect(options, leader)?;
    let mut processes = ProcessHosts { hosts: Vec::new(), store, leader, cluster };
    let member = |number| (leader + number) % options.members;
    if options.via == MemberChoice::Clients {
        for connections in &options.connections {
            let start = |number| start_client(options, &processes.cluster, member(number));
            processes.hosts = (0..*connections).map(start).collect::<BoxResult<_>>()?;
            load.measure(name, options, &mut processes)?;
        }
        return Ok(());
    }
    let numbers = match options.via {
        MemberChoice::Follower => 1..options.members.min(2),
        MemberChoice::Followers => 1..options.members,
        _ => 0..options.members,
    };
    if numbers.is_empty() {
        return Err("--via selects no member: increase --members".into());
    }
    processes.hosts = numbers.map(|number| Host::Member(member(number))).collect();
    load.measure(name, options, &mut processes)
}

fn start_client(options: &LoadOptions, cluster: &ServerCluster, member: usize) -> BoxResult<Host> {
    let mut process = ChildProcess::start(&mut own_command(options, HOST_WORKLOAD)?)?;
    process.request(&json!(cluster.client_settings(member)))?;
    Ok(Host::Client(process))
}

impl ProcessHosts {
    fn process(&mut self, position: usize) -> BoxResult<&mut ChildProcess> {
        match &mut self.hosts[position] {
            Host::Member(at) => self.cluster.member(*at),
            Host::Client(process) => Ok(process),
        }
    }
}

impl RequestHosts for ProcessHosts {
    fn count(&self) -> usize {
        self.hosts.len()
    }

    fn store(&self) -> &Store {
        &self.store
    }

    fn last_index(&mut self) -> BoxResult<u64> {
        self.cluster.counter(self.leader, "last_index")
    }

    fn run(&mut self, plan: RequestPlan) -> BoxResult<Vec<Vec<EndedCall>>> {
        let hosts = self.count();
        for position in 0..hosts {
            let share = HostShare { plan, position, hosts };
            self.process(position)?.send(&json!({ "share": share }))?;
        }
        let receive =
            |position| Ok(serde_json::from_str(&self.process(position)?.receive_line()?)?);
        (0..hosts).map(receive).collect()
    }
}

/// Connects with the settings in the first line of the input. Each further line is a share to run.
pub(crate) fn run_host(options: &LoadOptions) -> BoxResult<()> {
    let mut lines = io::stdin().lines();
    let settings: ClientSettings = serde_json::from_str(&lines.next().ok_or("no input")??)?;
    let store = settings.connect(options)?;
    println!("{}", json!("connected"));
    for line in lines {
        run_share(&store, &serde_json::from_str::<Value>(&line?)?["share"])?;
    }
    Ok(())
}

/// Runs a share of the requests in this process, and prints its calls.
pub(super) fn run_share(store: &Store, share: &Value) -> BoxResult<()> {
    let share: HostShare = serde_json::from_value(share.clone())?;
    let calls = job_runtime()?.block_on(share.run(store.clone()))?;
    println!("{}", serde_json::to_string(&calls)?);
    Ok(())
}
