//! A cluster of either store, with a process for each member, and mutual TLS on all ports.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use quorate::{Access, Node, Store};
use quorate_tcp::internals::TestAuthority;
use quorate_tcp::{Tls, serve_clients_without_tls};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::ChildProcess;
use super::counter::run_share;
use super::failover::lead;
use super::generator::print_time;
use super::noisy::{OFFENDER_NAMES, run_bystander};
use crate::BoxResult;
use crate::args::LoadOptions;
use crate::cluster::{cluster_dir, member_config, with_initial_members};
use crate::machine::{heap_mb, set_open_file_limit};
use crate::processes::own_command;

/// The workload name that makes this program run as a member that serves clients.
pub(crate) const MEMBER_WORKLOAD: &str = "serving-member-process";
/// The name in the one certificate of all members. etcd needs their address there.
const HOST: &str = "127.0.0.1";
/// The time limit for the start of a cluster.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The input of a member of quorate: its name, the initial members, its address for clients, and
/// files.
type ServerInput = (String, Vec<(String, String)>, String, [PathBuf; 4]);

pub(super) struct ServerCluster {
    /// `None` after the member was killed.
    members: Vec<Option<ChildProcess>>,
    client_addresses: Vec<String>,
    /// The addresses of the metrics of etcd. Empty for quorate.
    metrics_addresses: Vec<String>,
    /// The authorities of the members and of the clients.
    authorities: [TestAuthority; 2],
    dir: PathBuf,
}

/// What a client needs to connect to a [`ServerCluster`].
#[derive(Serialize, Deserialize)]
pub(super) struct ClientSettings {
    pub(super) addresses: Vec<String>,
    /// The authority of the members, the certificate of the clients, and its key.
    pub(super) tls_files: [PathBuf; 3],
}

impl ClientSettings {
    pub(super) fn tls(&self) -> io::Result<Tls> {
        let [authority, certificate, key] = &self.tls_files;
        Tls::from_pem_files(authority, certificate, key)
    }

    /// Connects a client of quorate to the first address only.
    pub(super) fn connect(&self, options: &LoadOptions) -> BoxResult<Store> {
        let addresses = [&self.addresses[0]];
        if options.without_tls {
            return Ok(quorate_tcp::connect_without_tls(addresses).wait()?);
        }
        Ok(quorate_tcp::connect(addresses, self.tls()?).wait()?)
    }
}

impl ServerCluster {
    /// Starts the members, from the program `etcd` if there is one. They serve no clients yet.
    pub(super) fn start(options: &LoadOptions, etcd: Option<&Path>) -> BoxResult<Self> {
        let authorities = [TestAuthority::new(), TestAuthority::new()];
        authorities[0].issue(HOST, 2090);
        authorities[1].issue("load", 2090);
        for number in 0..OFFENDER_NAMES {
            authorities[1].issue(&format!("noisy{number}"), 2090);
        }
        let [peers, client_addresses, mut metrics_addresses] = free_addresses(options.members)?;
        metrics_addresses.retain(|_| etcd.is_some());
        let dir = cluster_dir(options);
        // The directory exists only if an earlier run has left it.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir)?;
        let mut cluster =
            Self { members: Vec::new(), client_addresses, metrics_addresses, authorities, dir };
        let members: Vec<_> = (0..).map(|at| format!("m{at}")).zip(peers).collect();
        for (at, (name, _)) in members.iter().enumerate() {
            let member = if let Some(etcd) = etcd {
                ChildProcess::start(&mut cluster.etcd_command(options, etcd, at, &members)?)?
            } else {
                let mut member = ChildProcess::start(&mut own_command(options, MEMBER_WORKLOAD)?)?;
                let address = &cluster.client_addresses[at];
                member.send(&json!((name, &members, address, cluster.member_files())))?;
                member
            };
            cluster.members.push(Some(member));
        }
        Ok(cluster)
    }

    /// Waits until all members are ready, and returns the position of the leader.
    pub(super) fn leader(&mut self) -> BoxResult<usize> {
        let begun = Instant::now();
        while begun.elapsed() < START_TIMEOUT {
            let roles: Vec<_> = (0..self.members.len()).map(|at| self.is_leader(at)).collect();
            let roles = roles.into_iter().collect::<BoxResult<Option<Vec<bool>>>>()?;
            if let Some(leader) =
                roles.and_then(|roles| roles.iter().position(|is_leader| *is_leader))
            {
                return Ok(leader);
            }
            thread::sleep(Duration::from_millis(100));
        }
        Err(format!("no leader within {START_TIMEOUT:?}").into())
    }

    /// Returns whether a member is the leader, or `None` if it is not ready.
    fn is_leader(&mut self, at: usize) -> BoxResult<Option<bool>> {
        let Some(address) = self.metrics_addresses.get(at) else {
            return Ok(self.member(at)?.request(&json!("role"))?.as_bool());
        };
        let is_ready = http_get(address, "/health").is_ok_and(|health| health.contains("\"true\""));
        let metrics = http_get(address, "/metrics").ok().filter(|_| is_ready);
        Ok(metrics.map(|text| text.contains("\netcd_server_is_leader 1")))
    }

    /// Lets a member open its port for clients. That of etcd is always open.
    pub(super) fn serve(&mut self, at: usize) -> BoxResult<()> {
        if self.metrics_addresses.is_empty() {
            self.member(at)?.request(&json!("serve"))?;
        }
        Ok(())
    }

    /// Returns the counter `syncs` or `last_index` of a member of quorate.
    pub(super) fn counter(&mut self, at: usize, name: &str) -> BoxResult<u64> {
        Ok(self.member(at)?.request(&json!("counters"))?[name].as_u64().ok_or("unknown counter")?)
    }

    pub(super) fn process_ids(&self) -> Vec<u32> {
        self.members.iter().flatten().map(|member| member.child.id()).collect()
    }

    pub(super) fn member(&mut self, at: usize) -> BoxResult<&mut ChildProcess> {
        Ok(self.members[at].as_mut().ok_or("the member was killed")?)
    }

    /// Connects a client of quorate in this process to one member.
    pub(super) fn connect(&self, options: &LoadOptions, at: usize) -> BoxResult<Store> {
        self.client_settings(at).connect(options)
    }

    /// Returns the settings of a client that starts at the member `first`.
    pub(super) fn client_settings(&self, first: usize) -> ClientSettings {
        let mut addresses = self.client_addresses.clone();
        addresses.rotate_left(first);
        let [members, clients] = self.authorities.each_ref().map(TestAuthority::dir);
        let tls_files =
            [members.join("ca.pem"), clients.join("load.pem"), clients.join("load.key")];
        ClientSettings { addresses, tls_files }
    }

    /// Returns the authority, the certificate and the key of the members, and that of the clients.
    fn member_files(&self) -> [PathBuf; 4] {
        let [members, clients] = self.authorities.each_ref().map(TestAuthority::dir);
        let [certificate, key] = ["pem", "key"].map(|end| members.join(format!("{HOST}.{end}")));
        [members.join("ca.pem"), certificate, key, clients.join("ca.pem")]
    }

    fn etcd_command(
        &self,
        options: &LoadOptions,
        etcd: &Path,
        at: usize,
        members: &[(String, String)],
    ) -> BoxResult<Command> {
        let (name, peer) = &members[at];
        let [authority, certificate, key, clients] =
            self.member_files().map(|path| path.display().to_string());
        let cluster: Vec<_> =
            members.iter().map(|(name, peer)| format!("{name}=https://{peer}")).collect();
        let client = &self.client_addresses[at];
        let flags = [
            format!("name={name}"),
            format!("data-dir={}", self.dir.join(name).display()),
            format!("initial-cluster={}", cluster.join(",")),
            format!("listen-peer-urls=https://{peer}"),
            format!("initial-advertise-peer-urls=https://{peer}"),
            format!("listen-client-urls=https://{client}"),
            format!("advertise-client-urls=https://{client}"),
            // With HTTP on its own port, gRPC uses its own server, which is faster.
            format!("listen-client-http-urls=unix://{name}:0"),
            format!("listen-metrics-urls=http://{}", self.metrics_addresses[at]),
            format!("peer-trusted-ca-file={authority}"),
            format!("peer-cert-file={certificate}"),
            format!("peer-key-file={key}"),
            format!("trusted-ca-file={clients}"),
            format!("cert-file={certificate}"),
            format!("key-file={key}"),
            format!("heartbeat-interval={}", options.heartbeat.as_millis()),
            format!("election-timeout={}", options.election.as_millis()),
            format!("quota-backend-bytes={}", 8_u64 << 30),
        ];
        let mut command = Command::new(etcd.canonicalize()?);
        command.args(flags.map(|flag| format!("--{flag}"))).current_dir(&self.dir);
        command.args(["--peer-client-cert-auth", "--client-cert-auth", "--log-level=error"]);
        command.arg("--enable-grpc-gateway=false");
        command.stderr(File::create(self.dir.join(format!("{name}.log")))?);
        Ok(command)
    }
}

impl Drop for ServerCluster {
    fn drop(&mut self) {
        self.members.clear();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Runs the member of quorate that the first line of the input describes, until the input ends.
pub(crate) fn run_member(options: &LoadOptions) -> BoxResult<()> {
    let mut lines = io::stdin().lines();
    let (name, members, client_address, [authority, certificate, key, clients]): ServerInput =
        serde_json::from_str(&lines.next().ok_or("no input")??)?;
    let own = members.iter().find(|(member, _)| *member == name);
    let (_, address) = own.ok_or("the member is not an initial member")?;
    let config = with_initial_members(member_config(options, &name).address(address), &members);
    let tls = Tls::from_pem_files(authority, certificate, key)?;
    let member_tls = (!options.without_tls).then(|| tls.clone());
    let transport = crate::tcp::bind(address, member_tls, options.round_trip)?;
    let node = Node::open(config, transport).wait()?;
    let mut listeners = Vec::new();
    for line in lines {
        let line: Value = serde_json::from_str(&line?)?;
        if let Some(seconds) = line["bystander_seconds"].as_f64() {
            println!("{}", run_bystander(&node.store(), &name, Duration::from_secs_f64(seconds)));
            continue;
        }
        if let Some(share) = line.get("share") {
            run_share(&node.store(), share)?;
            continue;
        }
        if line == "put" {
            node.store().put("probe", "x").wait()?;
            print_time();
            continue;
        }
        if line == "counters" {
            let status = node.status();
            let last_index = status.raft.last_index.get();
            println!("{}", json!({ "syncs": status.disk.syncs, "last_index": last_index }));
            continue;
        }
        if line == "heap" {
            println!("{}", json!(heap_mb()));
            continue;
        }
        if line == "lead" {
            lead(node.store());
            continue;
        }
        if let Some(limit) = line["open_files"].as_u64() {
            set_open_file_limit(Some(limit));
        }
        if line == "serve" && options.without_tls {
            listeners.push(serve_clients_without_tls(&node, &client_address, Access::all())?);
        } else if line == "serve" {
            let tls = tls.for_clients(&clients)?;
            let access = |_: &str| Some(Access::all());
            listeners.push(quorate_tcp::serve_clients(&node, &client_address, tls, access)?);
        }
        let is_ready = node.wait_ready(options.election).wait().is_ok();
        println!("{}", json!(is_ready.then(|| node.status().raft.leader == Some(node.id()))));
    }
    Ok(())
}

/// Returns three lists of different local addresses.
fn free_addresses(count: usize) -> io::Result<[Vec<String>; 3]> {
    // Outgoing connections use higher ports, and could take a port before its member binds it.
    let ports = 12_000..21_000;
    // For the same reason, programs that run concurrently begin at different ports.
    let skipped = std::process::id() as usize * 16 % ports.len();
    let ports = ports.clone().skip(skipped).chain(ports.take(skipped));
    let mut free = ports.filter(|port| TcpListener::bind((HOST, *port)).is_ok());
    let lists: [Vec<_>; 3] =
        [(); 3].map(|()| free.by_ref().take(count).map(|port| format!("{HOST}:{port}")).collect());
    if lists[2].len() == count { Ok(lists) } else { Err(io::Error::other("no free ports")) }
}

fn http_get(address: &str, path: &str) -> io::Result<String> {
    let mut socket = TcpStream::connect(address)?;
    let mut response = String::new();
    socket.set_read_timeout(Some(START_TIMEOUT))?;
    write!(socket, "GET {path} HTTP/1.0\r\n\r\n")?;
    socket.read_to_string(&mut response)?;
    Ok(response)
}
