//! `--via clients`: the callers are clients in a process of their own, and each member has one too.
//!
//! With `--etcd` and `--etcd-client`, each workload also runs against etcd, directly afterwards.
//! `compare_clients.py` builds these programs, runs all workloads, and prints a table.
//!
//! - `put` and `get-lin`: the callers share `--connections` connections, to all members.
//! - `mutex`: 16 callers hand one lock over. Each has its own connection.
//! - `jobs`: `jobs.rs` describes it. etcd has no job queue.
//! - `lock-cycle` and the other cycles of locks: `locks.rs` describes them. Only quorate runs them.
//! - `hot-counter`, `overload` and their variants: see `counter.rs`. Only quorate runs them.
//! - `idle-sessions`: `idle.rs` describes it. Only quorate runs it.
//! - `failover`: a member or a client fails. `failover.rs` describes it.
//! - `soak`: clients come and go for a long time. `soak.rs` describes it.
//! - `idle-clients`: one member has all clients, each with a session and a watcher. This measures
//!   the memory of that member, and the time until all clients work again after it is killed.

mod counter;
mod failover;
pub(crate) mod generator;
mod idle;
mod jobs;
mod locks;
mod noisy;
mod servers;
mod soak;
mod store_client;

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use serde_json::{Value, json};

pub(crate) use self::counter::{HOST_WORKLOAD, run_host};
pub(crate) use self::failover::{HOLDER_WORKLOAD, run_holder};
pub(crate) use self::noisy::{OFFENDER_WORKLOAD, run_offenders};
use self::servers::{ClientSettings, ServerCluster};
pub(crate) use self::servers::{MEMBER_WORKLOAD, run_member};
pub(crate) use self::soak::{VISITOR_WORKLOAD, run_visitor};
use crate::BoxResult;
use crate::args::LoadOptions;
use crate::locks::cycles::CycleLoad;
use crate::machine::{self, CpuTimes};
use crate::processes::own_command;
use crate::report::ResultRecord;
use crate::requests::RequestLoad;

/// The workload name that makes this program run as the process of the clients.
pub(crate) const CLIENT_WORKLOAD: &str = "client-process";

/// The benchmarks of one store, which is quorate or etcd.
struct ClientBench<'a> {
    options: &'a LoadOptions,
    /// The programs of etcd, or `None` for quorate.
    etcd: Option<EtcdPrograms<'a>>,
}

/// The paths of the programs that run the members and the clients of etcd.
#[derive(Clone, Copy)]
struct EtcdPrograms<'a> {
    server: &'a Path,
    client: &'a Path,
}

/// Runs a workload against quorate, and then against etcd.
pub(crate) fn measure(workload: &str, options: &LoadOptions) -> BoxResult<()> {
    machine::set_open_file_limit(None);
    if workload == "noisy" {
        return noisy::measure(options);
    }
    if workload == "jobs" {
        return jobs::measure(options);
    }
    if let Some(load) = CycleLoad::named(workload) {
        return locks::measure(workload, load, options);
    }
    if let Some(load) = RequestLoad::named(workload) {
        return counter::measure(workload, load, options);
    }
    if workload == "idle-sessions" {
        let bench = ClientBench { options, etcd: None };
        return (0..options.repeat).try_for_each(|_| bench.idle_sessions());
    }
    if workload == "soak" {
        return ClientBench { options, etcd: None }.soak();
    }
    let etcd = options.etcd.as_deref().zip(options.etcd_client.as_deref());
    let etcd = etcd.map(|(server, client)| EtcdPrograms { server, client });
    for etcd in [None].into_iter().chain(etcd.map(Some)) {
        let bench = ClientBench { options, etcd };
        match workload {
            "put" | "get-lin" => {
                let callers = options.concurrency(&[64]).into_iter();
                let loads = callers.flat_map(|callers| {
                    options.connections.iter().map(move |count| (callers, callers.min(*count)))
                });
                bench.throughput(workload, loads.collect())?;
            }
            "mutex" => bench.throughput(workload, vec![(16, 16)])?,
            "idle-clients" | "failover" if options.members < 3 => {
                return Err(format!("{workload} requires --members 3 or more").into());
            }
            "failover" => bench.failovers()?,
            "idle-clients" => {
                for _ in 0..options.repeat {
                    bench.idle_clients("follower")?;
                    bench.idle_clients("leader")?;
                }
            }
            _ => return Err(format!("--via clients has no workload {workload}").into()),
        }
    }
    Ok(())
}

impl ClientBench<'_> {
    /// Measures a workload for each pair of the numbers of callers and of connections.
    fn throughput(&self, workload: &str, loads: Vec<(usize, usize)>) -> BoxResult<()> {
        let mut cluster = ServerCluster::start(self.options, self.etcd.map(|etcd| etcd.server))?;
        cluster.leader()?;
        for at in 0..self.options.members {
            cluster.serve(at)?;
        }
        let settings = cluster.client_settings(0);
        if matches!(workload, "put" | "get-lin") {
            self.start_clients(&settings, "fill", (0, self.options.members))?.receive()?;
        }
        for load in
            loads.into_iter().flat_map(|load| std::iter::repeat_n(load, self.options.repeat))
        {
            let mut clients = self.start_clients(&settings, workload, load)?;
            let servers = cluster.process_ids();
            self.record(workload, load, &receive_with_cpu(&mut clients, &servers)?).print();
        }
        Ok(())
    }

    /// Connects all clients to the leader or to a follower, and kills it.
    fn idle_clients(&self, role: &str) -> BoxResult<()> {
        let members = self.options.members;
        let count = self.options.idle_clients;
        let mut cluster = ServerCluster::start(self.options, self.etcd.map(|etcd| etcd.server))?;
        let leader = cluster.leader()?;
        let at = (leader + usize::from(role != "leader")) % members;
        // A client of etcd starts at its first address, and one of quorate at any open port.
        cluster.serve(at)?;
        let settings = cluster.client_settings(at);
        let id = cluster.member(at)?.child.id();
        let before = machine::anonymous_kib(id);
        let mut clients = self.start_clients(&settings, "idle-clients", (count, count))?;
        clients.receive()?;
        let grown = machine::anonymous_kib(id) - before;

        for other in (0..members).filter(|other| *other != at) {
            cluster.serve(other)?;
        }
        if cluster.leader()? != leader {
            return Err("the leader has changed while the clients were connecting".into());
        }
        cluster.member(at)?.child.kill()?;
        let result = clients.request(&json!("killed"))?;
        let mut record = self.record("idle-clients", (count, count), &result);
        record.set("member", role);
        record.set("kib_per_client", grown / count as f64);
        record.print();
        Ok(())
    }

    fn start_clients(
        &self,
        settings: &ClientSettings,
        workload: &str,
        load: (usize, usize),
    ) -> BoxResult<ChildProcess> {
        let mut command = match self.etcd {
            Some(etcd) => Command::new(etcd.client),
            None if matches!(workload, HOLDER_WORKLOAD | VISITOR_WORKLOAD) => {
                own_command(self.options, workload)?
            }
            None => own_command(self.options, CLIENT_WORKLOAD)?,
        };
        let mut task = self.task(workload, load)?;
        task["addresses"] = json!(settings.addresses);
        task["tls"] = json!(settings.tls_files);
        let mut process = ChildProcess::start(&mut command)?;
        process.send(&task)?;
        Ok(process)
    }

    /// Returns the input of the process of the clients, without the servers.
    fn task(&self, workload: &str, (callers, connections): (usize, usize)) -> BoxResult<Value> {
        Ok(json!({
            "workload": workload,
            "concurrency": callers,
            "connections": connections,
            "keys": self.options.keys,
            "value_bytes": self.options.value_bytes,
            "warm_ms": u64::try_from(self.options.warm.as_millis())?,
            "span_ms": u64::try_from(self.options.span.as_millis())?,
        }))
    }

    fn record(
        &self,
        workload: &str,
        (callers, connections): (usize, usize),
        result: &Value,
    ) -> ResultRecord {
        let mut record = ResultRecord::new();
        record.set("peer", if self.etcd.is_some() { "etcd" } else { "quorate" });
        record.set("via", "clients");
        record.set("members", self.options.members);
        record.set_network(self.options);
        record.set("workload", workload);
        record.set("concurrency", callers);
        record.set("connections", connections);
        record.set("disk", machine::file_system(&self.options.dir));
        if let Some(fields) = result.as_object() {
            for (name, value) in fields {
                record.set(name, value.clone());
            }
        }
        record
    }
}

/// Waits for the result of the clients, and adds the processor time that was used meanwhile.
fn receive_with_cpu(clients: &mut ChildProcess, servers: &[u32]) -> BoxResult<Value> {
    let all = [servers, &[clients.child.id()]].concat();
    let read = || (CpuTimes::read(&all), CpuTimes::read(servers).process);
    let begun = Instant::now();
    let (before, servers_before) = read();
    let mut result = clients.receive()?;
    let seconds = begun.elapsed().as_secs_f64();
    let (after, servers_after) = read();
    let own = after.process - before.process;
    let ops = result["ops_per_s"].as_f64().ok_or("the result has no rate")? * seconds;
    result["own_cpu"] = json!(own / seconds);
    result["others_cpu"] = json!((after.busy - before.busy - own) / seconds);
    result["cpu_us_per_op"] = json!(own / ops * 1e6);
    result["server_cpu_us_per_op"] = json!((servers_after - servers_before) / ops * 1e6);
    Ok(result)
}

/// A process that reads and prints lines of JSON. Dropping it kills the process.
struct ChildProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl ChildProcess {
    fn start(command: &mut Command) -> BoxResult<Self> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("{:?}: {error}", command.get_program()))?;
        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        Ok(Self { child, output })
    }

    fn send(&mut self, line: &Value) -> BoxResult<()> {
        Ok(writeln!(self.child.stdin.as_mut().ok_or("no input")?, "{line}")?)
    }

    fn receive(&mut self) -> BoxResult<Value> {
        Ok(serde_json::from_str(&self.receive_line()?)?)
    }

    fn receive_line(&mut self) -> BoxResult<String> {
        Ok((&mut self.output).lines().next().ok_or("a child process has ended")??)
    }

    fn request(&mut self, line: &Value) -> BoxResult<Value> {
        self.send(line)?;
        self.receive()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Both calls fail only if the process has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
