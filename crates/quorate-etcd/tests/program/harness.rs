//! The flags of the program, and the requests of its clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use quorate_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use quorate_tcp::internals::{ProcessCluster, TestProcess, reserve_address};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate-etcd");
pub const PATIENCE: Duration = Duration::from_secs(60);
pub const READY: &str = "ready to serve client requests";
pub const TIMERS: &str = "--heartbeat-interval 40 --election-timeout 400";

/// Runs the connections of all clients, so that they respond while a test waits for a process.
/// Otherwise a member that stops would wait for them.
pub static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// Prepares `program` to run in `dir`, in an empty environment. Spaces separate the arguments.
pub fn command_in(dir: &Path, mut program: Command, args: &str) -> Command {
    program.args(args.split_whitespace()).current_dir(dir).stdout(Stdio::null());
    program.env_clear().env("NOTIFY_SOCKET", "notify");
    program
}

/// Returns the program with a limit of 128 open files, which it cannot raise.
pub fn with_few_files() -> Command {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"ulimit -n 128 && exec "$0" "$@""#, PROGRAM]);
    shell
}

/// Starts the program in `dir`.
pub fn start(dir: &Path, args: &str) -> TestProcess {
    start_with(dir, args, &[])
}

/// Starts the program with these variables in its environment.
pub fn start_with(dir: &Path, args: &str, variables: &[(&str, &str)]) -> TestProcess {
    let mut command = command_in(dir, Command::new(PROGRAM), args);
    TestProcess::start("quorate-etcd", command.envs(variables.iter().copied()))
}

/// The name and the addresses of a member.
pub struct MemberAddresses {
    pub name: &'static str,
    pub client: String,
    pub peer: String,
    scheme: &'static str,
    has_peer_flags: bool,
}

impl MemberAddresses {
    pub fn new(name: &'static str, scheme: &'static str) -> Self {
        let client = reserve_address();
        let peer = reserve_address();
        Self { name, client, peer, scheme, has_peer_flags: true }
    }

    /// Returns the member `a` without flags for its peer URL. It bootstraps a cluster at once,
    /// while any other sole bootstrap node first listens for the members of an existing cluster.
    pub fn standalone(scheme: &'static str) -> Self {
        Self { has_peer_flags: false, ..Self::new("a", scheme) }
    }

    pub fn client_url(&self) -> String {
        format!("{}://{}", self.scheme, self.client)
    }

    pub fn peer_url(&self) -> String {
        format!("{}://{}", self.scheme, self.peer)
    }

    /// Returns the flags that `restore` has too.
    pub fn member_flags(&self) -> String {
        format!("--name {} --initial-advertise-peer-urls {}", self.name, self.peer_url())
    }

    fn command(&self, dir: &Path, more_flags: &str) -> Command {
        let member = if self.has_peer_flags {
            format!("{} --listen-peer-urls {}", self.member_flags(), self.peer_url())
        } else {
            format!("--name {}", self.name)
        };
        let client = self.client_url();
        let flags = format!(
            "{member} --listen-client-urls {client} --advertise-client-urls {client} {TIMERS} \
             {more_flags}"
        );
        command_in(dir, Command::new(PROGRAM), &flags)
    }

    pub fn start(&self, dir: &Path, more_flags: &str) -> TestProcess {
        TestProcess::start(self.name, &mut self.command(dir, more_flags))
    }

    /// Starts the member, and connects to it without TLS when it is ready.
    pub fn start_ready(&self, dir: &Path, more_flags: &str) -> (TestProcess, Channel) {
        let mut program = self.start(dir, more_flags);
        program.wait_for(READY);
        (program, connect(&self.client))
    }

    /// Starts the member as a process of `cluster`. All of them run in its root directory.
    pub fn start_in<'a>(
        &self,
        cluster: &'a mut ProcessCluster,
        flags: &str,
    ) -> &'a mut TestProcess {
        cluster.start(self.name, self.command(cluster.root(), flags))
    }

    /// Removes the data directory of the member from `dir`.
    pub fn wipe(&self, dir: &Path) {
        std::fs::remove_dir_all(dir.join(format!("{}.etcd", self.name))).unwrap();
    }
}

pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a MemberAddresses>) -> String {
    let list = members.into_iter().map(|member| format!("{}={}", member.name, member.peer_url()));
    format!("--initial-cluster {}", list.collect::<Vec<_>>().join(","))
}

/// Bootstraps a cluster without TLS, and waits until all members are ready.
pub fn start_cluster<const N: usize>(
    names: [&'static str; N],
    flags: &str,
) -> ([MemberAddresses; N], ProcessCluster) {
    let members = names.map(|name| MemberAddresses::new(name, "http"));
    let flags = format!("{} {flags}", initial_cluster(&members));
    let mut cluster = ProcessCluster::new();
    for member in &members {
        member.start_in(&mut cluster, &flags);
    }
    wait_ready(&mut cluster);
    (members, cluster)
}

/// Waits until all running members are ready.
pub fn wait_ready(cluster: &mut ProcessCluster) {
    for name in cluster.running() {
        cluster.process(&name).wait_for(READY);
    }
}

pub async fn wait_until(mut is_reached: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while !is_reached().await {
        assert!(start.elapsed() < PATIENCE);
        ticks.tick().await;
    }
}

pub fn connect(address: &str) -> Channel {
    connect_endpoint(Endpoint::from_shared(format!("http://{address}")).unwrap())
}

pub fn connect_endpoint(endpoint: Endpoint) -> Channel {
    let _background = RUNTIME.enter();
    endpoint.timeout(PATIENCE).connect_lazy()
}

/// Returns the whole response to a request with HTTP/1.1.
pub fn http_get(address: &str, path: &str) -> String {
    http_request(address, &format!("GET {path}"), "Host: a")
}

/// Sends a method and a path with these headers, and returns the whole response.
pub fn http_request(address: &str, line: &str, headers: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(socket, "{line} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

/// Returns whether etcd's client repeats a call with this result, even if it is a write.
pub fn is_skipped<T>(result: &Result<T, Status>) -> bool {
    result.as_ref().is_err_and(|status| {
        (status.code(), status.message()) == (Code::Unavailable, "there is no connection available")
    })
}

/// Repeats a call as etcd's client does, because a member can lack its quorum for a while.
pub async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let mut last = None;
    wait_until(async || {
        let result = last.insert(call().await);
        !is_skipped(result)
    })
    .await;
    last.unwrap().unwrap()
}

/// Writes a key whose value is its name, and returns the revision.
pub async fn put(channel: &Channel, key: &str, lease: i64) -> i64 {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: key.to_owned().into(),
        lease,
        ..pb::PutRequest::default()
    };
    let response = retry(async || KvClient::new(channel.clone()).put(request.clone()).await).await;
    response.into_inner().header.unwrap().revision
}

/// Reads all keys at a revision, or at the current one for 0.
pub async fn range(channel: &Channel, revision: i64) -> Result<pb::RangeResponse, Status> {
    let request = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        revision,
        ..pb::RangeRequest::default()
    };
    Ok(KvClient::new(channel.clone()).range(request).await?.into_inner())
}

pub async fn keys(channel: &Channel) -> Vec<bytes::Bytes> {
    retry(async || range(channel, 0).await).await.kvs.into_iter().map(|kv| kv.key).collect()
}

/// Returns the ids of a member and of its leader.
pub async fn own_and_leader(channel: &Channel) -> (u64, u64) {
    let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
    let status = status.unwrap().into_inner();
    (status.header.unwrap().member_id, status.leader)
}

pub async fn list_members(channel: &Channel) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    let list = retry(async || ClusterClient::new(channel.clone()).member_list(request).await);
    list.await.into_inner().members
}

/// Adds a member with this peer URL, and returns its id.
pub async fn add_member(channel: &Channel, url: String, is_learner: bool) -> u64 {
    let request = pb::MemberAddRequest { peer_urls: vec![url], is_learner };
    let mut client = ClusterClient::new(channel.clone());
    retry(async || client.member_add(request.clone()).await).await.into_inner().member.unwrap().id
}

pub async fn remove_member(channel: &Channel, id: u64) {
    let request = pb::MemberRemoveRequest { id };
    retry(async || ClusterClient::new(channel.clone()).member_remove(request).await).await;
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
}
