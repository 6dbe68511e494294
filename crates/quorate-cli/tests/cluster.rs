//! Runs the program against three processes, over TLS.
#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test may use files, processes and clocks"
)]

#[cfg(unix)]
#[path = "cluster/faults.rs"]
mod faults;
#[cfg(unix)]
#[path = "cluster/replicas.rs"]
mod replicas;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use std::{env, fs};

use quorate::queue::JobState;
use quorate::schedule::Schedule;
use quorate::{Access, Bytes, Config, Inbox, Lane, Node, NodeId, Peer, Store, Transport};
use quorate_tcp::internals::{
    ProcessCluster, TestAuthority, eventually, reserve_port, with_growing_timeout,
};
use quorate_tcp::{TcpTransport, Tls};
use serde_json::Value;

const NAMES: [&str; 3] = ["a", "b", "c"];
const MINUTE: Duration = Duration::from_secs(60);
/// The shortest timeout that the CLI accepts.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The process of a member, which runs until its input ends. A line names a member to cut off.
#[test]
#[ignore = "the other tests start it"]
fn member() {
    let Ok(arguments) = env::var("MEMBER") else { return };
    let [name, address, own, clients, seeds, tls, clients_ca] =
        Vec::from_iter(arguments.split('\n'))[..]
    else {
        panic!("invalid arguments: {arguments}");
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let [certificate, key] = ["pem", "key"].map(|end| format!("{tls}/{name}.{end}"));
    let tls = Tls::from_pem_files(format!("{tls}/ca.pem"), certificate, key).unwrap();
    let config = Config::new(name, "data").address(address).seeds(seeds.split(',')).voters(3);
    let config = config.promotion_delay(Duration::from_millis(100));
    let tcp = TcpTransport::bind(own, tls.clone()).unwrap();
    let cut = Arc::<OnceLock<NodeId>>::default();
    let node = Node::open(config, CuttableTransport { tcp, cut: Arc::clone(&cut) }).wait().unwrap();
    let access = |name: &str| match name {
        "operator" => Some(Access::all().administration()),
        "worker" => Some(Access::all()),
        "guest" => Some(Access::none()),
        _ => None,
    };
    let tls = tls.for_clients(clients_ca).unwrap();
    let _port = quorate_tcp::serve_clients(&node, clients, tls, access).unwrap();
    tracing::info!("listening for clients");
    for peer in std::io::stdin().lines() {
        let members = node.members().list().wait().unwrap();
        cut.set(members.named(&peer.unwrap()).unwrap().id).unwrap();
    }
}

/// A transport that can lose all envelopes for one member.
struct CuttableTransport {
    tcp: TcpTransport,
    cut: Arc<OnceLock<NodeId>>,
}

impl Transport for CuttableTransport {
    fn start(&self, inbox: Inbox) {
        self.tcp.start(inbox);
    }

    fn members_changed(&self, peers: &[Peer]) {
        self.tcp.members_changed(peers);
    }

    fn send(&self, to: NodeId, lane: Lane, envelope: Bytes) {
        if self.cut.get() != Some(&to) {
            self.tcp.send(to, lane, envelope);
        }
    }

    fn send_to(&self, address: &str, message: Bytes) {
        self.tcp.send_to(address, message);
    }
}

fn ports() -> [String; 3] {
    NAMES.map(|_| format!("127.0.0.1:{}", reserve_port()))
}

/// Returns the CLI with the arguments in `line`, and with a timeout that suits a busy machine.
fn program(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split(' ')).stdin(Stdio::null());
    if !line.contains("--timeout") {
        command.args(["--timeout", "60"]);
    }
    command
}

/// Returns the exit code of a command, and all that it has printed.
fn run(mut command: Command) -> (i32, String) {
    let out = command.output().unwrap();
    (out.status.code().unwrap(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
}

/// Returns the output of a command if it has the exit code `code` and contains `expected`.
fn try_check(command: Command, code: i32, expected: &str) -> Result<String, String> {
    let arguments = format!("{:?}", Vec::from_iter(command.get_args()));
    let (found, text) = run(command);
    if found == code && text.contains(expected) {
        Ok(text)
    } else {
        Err(format!("{arguments}: exit code {found}: {text}"))
    }
}

/// Checks a command that fails only when its timeout has passed. `command` builds it from a line.
#[track_caller]
fn check_timeout(command: impl Fn(&str) -> Command, line: &str, code: i32, expected: &str) {
    with_growing_timeout(MIN_TIMEOUT, |timeout| {
        try_check(command(&format!("{line} --timeout {}", timeout.as_secs())), code, expected)
    });
}

struct Deployment {
    processes: ProcessCluster,
    members: TestAuthority,
    clients: TestAuthority,
    member_ports: [String; 3],
    endpoints: [String; 3],
}

impl Deployment {
    fn start() -> Self {
        let member_ports = ports();
        Self::start_behind(&member_ports.clone(), member_ports)
    }

    /// Starts members that listen at `member_ports`, and reach each other at `addresses`.
    fn start_behind(addresses: &[String; 3], member_ports: [String; 3]) -> Self {
        let members = TestAuthority::new();
        let clients = TestAuthority::new();
        let mut processes = ProcessCluster::new();
        let endpoints = ports();
        ["operator", "worker", "guest", "stranger"]
            .iter()
            .for_each(|name| clients.issue(name, 2090));
        let ca = clients.dir().join("ca.pem").display().to_string();
        let seeds = addresses.join(",");
        let tls = members.dir().display().to_string();
        for (at, name) in NAMES.into_iter().enumerate() {
            members.issue(name, 2090);
            let mut command = Command::new(env::current_exe().unwrap());
            command.args(["member", "--exact", "--ignored", "--nocapture"]);
            let arguments =
                [name, &addresses[at], &member_ports[at], &endpoints[at], &seeds, &tls, &ca];
            command.env("MEMBER", arguments.join("\n"));
            processes.start(name, command).wait_for("listening for clients");
        }
        Self { processes, members, clients, member_ports, endpoints }
    }

    fn command(&self, client: &str, line: &str) -> Command {
        let mut command = program(line);
        command.current_dir(self.processes.root());
        command.env("QUORATE_ENDPOINTS", self.endpoints.join(","));
        command.env("QUORATE_TLS_CA", self.members.dir().join("ca.pem"));
        command.env("QUORATE_TLS_CERT", self.clients.dir().join(format!("{client}.pem")));
        command.env("QUORATE_TLS_KEY", self.clients.dir().join(format!("{client}.key")));
        command
    }

    fn run(&self, client: &str, line: &str) -> (i32, String) {
        run(self.command(client, line))
    }

    #[track_caller]
    fn check_as(&self, client: &str, line: &str, code: i32, expected: &str) -> String {
        match try_check(self.command(client, line), code, expected) {
            Ok(text) => text,
            Err(error) => panic!("{error}"),
        }
    }

    #[track_caller]
    fn check(&self, line: &str, code: i32, expected: &str) -> String {
        self.check_as("operator", line, code, expected)
    }

    #[track_caller]
    fn check_timeout(&self, line: &str, code: i32, expected: &str) {
        check_timeout(|line| self.command("operator", line), line, code, expected);
    }

    /// Repeats a command until its output has a text `count` times.
    #[track_caller]
    fn wait_for(&self, line: &str, expected: &str, count: usize) {
        eventually(|| {
            let text = self.run("operator", line).1;
            let is_expected = text.matches(expected).count() == count;
            is_expected.then_some(()).ok_or_else(|| format!("{line}: no {expected:?} in {text}"))
        });
    }

    fn worker(&self) -> Store {
        quorate_tcp::connect(&self.endpoints, self.clients.read("worker", &self.members))
            .wait()
            .unwrap()
    }
}

#[test]
fn an_operator_bootstraps_inspects_manages_and_restores_a_cluster() {
    let mut cluster = Deployment::start();
    cluster.wait_for("status --json", r#""state":"searching""#, 3);
    cluster.check("status", 1, "searching");
    cluster.check_timeout("get color", 4, "has no data");
    cluster.check("bootstrap", 2, "exactly one node");
    cluster.check_as("worker", "bootstrap --node a", 3, "administration");
    let etcd = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus/etcd_database/3.5");
    fs::copy(etcd, cluster.processes.root().join("etcd.db")).unwrap();
    cluster.check("bootstrap --node a --from etcd.db", 2, "etcd.db is a snapshot of etcd");
    cluster.check("bootstrap --node a --above-revision 9000000000000000000", 2, "is too high");
    cluster.check("bootstrap --node a", 0, "a has bootstrapped");
    cluster.wait_for("members --json", r#""role":"voter""#, 3);
    cluster.check("bootstrap --node b", 2, "b has refused: cannot bootstrap a cluster");
    bad_connections_get_clear_errors(&cluster);
    keys_are_written_and_watched(&cluster);
    a_key_with_the_lease_of_another_client_is_repaired(&cluster);
    groups_and_clients_are_listed(&cluster);
    jobs_are_handled_in_every_state(&cluster);
    many_jobs_are_retried_in_the_order_of_their_key(&cluster);
    locks_and_jobs_are_found_and_freed(&cluster);
    cursors_in_the_future_are_reset(&cluster);

    cluster.check("members --limit 2", 0, "is cut at --limit 2");
    cluster.check("members transfer b", 0, "");
    cluster.wait_for("members --json", r#""name":"b","obstacle":null,"raft_leader":true"#, 1);
    for line in
        ["backup saved", "members remove c -y", "members set-voters 5", "members transfer a"]
    {
        cluster.check_as("worker", line, 3, "\"worker\" may not");
    }
    cluster.check("members remove c", 2, "--yes");
    let worker = cluster.worker();
    let session = worker.session(MINUTE * 9).wait().unwrap();
    let _guard = worker.lock("in both").acquire().session(&session).wait().unwrap();
    cluster.check("backup saved --node a", 0, "revision");
    assert!(cluster.processes.log("a").contains(r#"client="operator" action="make a backup""#));
    for (command, key) in [("keys", ""), ("get", " color"), ("history", " color"), ("usage", "")] {
        let line = &format!("{command}{key}");
        let in_backup = format!("{command} saved{key}");
        assert_eq!(cluster.check(line, 0, ""), cluster.check(&in_backup, 0, ""));
    }
    let mut lock: Value = serde_json::from_str(&cluster.check("locks --json", 0, "")).unwrap();
    // Only a running node knows these two fields.
    assert!(lock["held_seconds"].take().is_u64());
    assert_eq!(lock["held_longer"].take(), false);
    let stored = cluster.check("locks saved --json", 0, r#""address":"127.0.0.1:"#);
    assert_eq!(lock, serde_json::from_str::<Value>(&stored).unwrap());

    NAMES[1..].iter().for_each(|name| cluster.processes.kill(name));
    cluster.wait_for("get color", "no quorum has confirmed a", 1);
    assert!(cluster.check("get color", 0, "green").contains("may have newer data"));
    cluster.check("status", 1, "refused");
    cluster.check_timeout("put color red", 4, "quorum");
    cluster.check_timeout("get --prefix color", 4, "quorum");
    all_members_are_lost_and_restored(&mut cluster);
}

fn bad_connections_get_clear_errors(cluster: &Deployment) {
    cluster.check_as("stranger", "status", 3, "refuses the client");
    cluster.check_as("guest", "watch", 3, "may not read");
    let member_port = &cluster.member_ports[0];
    cluster.check_timeout(&format!("status --endpoints {member_port}"), 3, member_port);
    // A server of gRPC, such as etcd, begins with the settings of HTTP/2.
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!("status --no-tls --endpoints {}", other.local_addr().unwrap());
    let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 5, 0, 0, 64, 0];
    std::thread::spawn(move || {
        for mut stream in other.incoming().flatten() {
            // The CLI may have given up on this connection already.
            let _ = stream.write_all(&settings);
        }
    });
    cluster.check_timeout(&line, 4, "port");
    cluster.check_timeout("status --no-tls", 4, "TLS");
    cluster.check("status --endpoints nowhere", 2, "HOST:PORT");
}

fn keys_are_written_and_watched(cluster: &Deployment) {
    cluster.check("put color blue", 0, "revision");
    let mut watch = cluster.command("worker", "watch color --revision 1 --json");
    let mut watch = watch.stdout(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(watch.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    assert!(first.contains(r#""value":"blue""#), "{first}");
    cluster.check("put color green", 0, "revision");
    assert!(watch.wait().unwrap().success(), "a closed pipe ends the command quietly");

    let mut put = cluster.command("worker", "put large --stdin");
    let mut put = put.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    put.stdin.take().unwrap().write_all(&vec![b'x'; 1_500 << 10]).unwrap();
    assert!(put.wait().unwrap().success());
    assert_eq!(cluster.check("get large --raw", 0, "").len(), 1_500 << 10);

    cluster.check("put old/1 x", 0, "revision");
    cluster.check("delete --prefix old/", 2, "up to 1 keys in the prefix old/");
    cluster.check("delete --prefix old/ --yes --json", 0, r#""deleted":1"#);
    cluster.check("get old/1", 1, "does not exist");
}

fn a_key_with_the_lease_of_another_client_is_repaired(cluster: &Deployment) {
    let worker = cluster.worker();
    let put = worker.put("task", "broken").ttl(MINUTE * 9).wait().unwrap();
    let repair = format!("put task repaired --if-revision {}", put.header.revision);
    cluster.check_as("guest", &repair, 3, "may not");
    cluster.check_as("guest", "get --prefix task", 3, "may not read");
    cluster.check(&repair, 0, "revision");
    cluster.check(&repair, 6, "read it again");
    let repaired = worker.get("task").wait().unwrap().kv.unwrap();
    assert_eq!(repaired.lease(), put.lease);
    cluster.check("get --prefix task", 0, "repaired");
    cluster.check(&format!("delete task -y --if-revision {}", repaired.mod_revision()), 0, "");
}

fn groups_and_clients_are_listed(cluster: &Deployment) {
    let empty = "there are no held locks, semaphores or elections";
    assert_eq!(cluster.check("locks", 0, "").trim(), empty);
    cluster.check_as("guest", "locks", 0, &format!("{empty} among the keys that this client may"));
    cluster.check("groups", 0, "there are no groups");
    cluster.check_as("guest", "clients", 3, "may read all keys");

    let join = cluster.worker().group("web").join("10.0.0.7:80", "serving");
    let handle = join.handle();
    let thread = std::thread::spawn(|| join.wait());
    cluster.wait_for("groups --json", r#""name":"10.0.0.7:80","value":"serving""#, 1);
    cluster.check("clients --json", 0, r#""client":"worker","connections":"#);
    handle.stop();
    thread.join().unwrap().unwrap();
}

fn cursors_in_the_future_are_reset(cluster: &Deployment) {
    let store = cluster.worker().scoped("eu/");
    let schedules = store.schedules().with_clock(|| SystemTime::now() + MINUTE * 600);
    for name in ["first", "second"] {
        let schedule = Schedule::every(name, MINUTE, store.queue("mail").enqueue(""));
        schedules.declare(schedule).wait().unwrap();
    }
    cluster.check("status", 1, "\"eu/first\" has its cursor in the future");
    cluster.check("schedules reset --all --yes", 1, "--scope");
    cluster.check("schedules reset --all --scope eu/", 2, "[first, second]");
    cluster.check("schedules reset first --scope eu/ --yes", 0, "first");
    cluster.wait_for("status --json", r#""kind":"schedule_ahead""#, 1);
    cluster.check("schedules reset --all --scope eu/ --yes", 0, "second");
    cluster.wait_for("status --json", "schedule_ahead", 0);
}

fn jobs_are_handled_in_every_state(cluster: &Deployment) {
    let store = cluster.worker();
    let session = store.session(MINUTE * 9).wait().unwrap();
    let jobs = store.queue("sync");
    let claim = || jobs.claim().session(&session).backoff(MINUTE * 9, MINUTE * 9).wait().unwrap();
    jobs.enqueue("").ordering_key("user/7").coalesce().wait().unwrap();
    claim().reject("stale").wait().unwrap();
    for id in ["failing", "blocked"] {
        jobs.enqueue("").id(id).ordering_key("user/7").priority(-3).wait().unwrap();
    }
    claim().fail("no route").wait().unwrap();
    jobs.enqueue("").id("running").wait().unwrap();
    let _running = claim();

    cluster.check("queues pause sync --json", 0, r#""changed":true"#);
    cluster.check("queues --json", 0, r#""ordering_keys":1,"paused":true,"ready":0,"retrying":1"#);
    cluster.check("queues list sync --state blocked --json", 0, r#""user/7","priority":-3"#);
    cluster.check("queues retry sync --all", 1, "is superseded");
    cluster.check("queues retry sync blocked", 1, "first job of its ordering key");
    cluster.check("queues retry sync running", 1, "is running");
    cluster.check("queues retry sync --all --state delayed", 0, "");
    cluster.check("queues retry sync failing", 1, "is ready already");
    cluster.check("queues cancel sync blocked failing running --yes", 0, "3");
    cluster.check("queues cancel sync running --yes", 1, "not a job");
    cluster.check("queues cancel sync --all --yes", 0, "1");
    cluster.check("queues resume sync", 0, "the queue is empty");
    assert!(!jobs.is_paused().wait().unwrap());

    let worker = jobs.work(async |_| anyhow::Ok(())).concurrency(3);
    let handle = worker.handle();
    let thread = std::thread::spawn(|| worker.wait());
    cluster.wait_for("queues workers --json", r#""client":"worker","concurrency":3"#, 1);
    handle.stop();
    thread.join().unwrap().unwrap();
    cluster.wait_for("queues --json", "sync", 0);
}

/// The jobs fill more than one batch of calls.
fn many_jobs_are_retried_in_the_order_of_their_key(cluster: &Deployment) {
    let store = cluster.worker();
    let session = store.session(MINUTE * 9).wait().unwrap();
    let jobs = store.queue("bulk");
    let claim = || jobs.claim().session(&session).wait().unwrap();
    let ordered = Vec::from_iter((0..5).map(|number| format!("ordered-{number}")));
    for id in &ordered {
        jobs.enqueue("").id(id).ordering_key("key").wait().unwrap();
        claim().reject("no").wait().unwrap();
    }
    for _ in 0..3 {
        store.txn().then(Vec::from_iter((0..100).map(|_| jobs.enqueue("")))).wait().unwrap();
    }

    cluster.check("queues retry bulk --all --json", 0, r#""jobs":5"#);
    for id in &ordered {
        assert_eq!(jobs.info(id).wait().unwrap().unwrap().state, JobState::Ready);
        assert!(jobs.cancel(id).wait().unwrap());
    }
    cluster.check("queues cancel bulk --all --state ready --yes --json", 0, r#""jobs":300"#);
    assert!(jobs.counts().wait().unwrap().is_empty());
}

fn locks_and_jobs_are_found_and_freed(cluster: &Deployment) {
    let worker = cluster.worker();
    let session = worker.session(MINUTE * 9).wait().unwrap();
    let guard = worker.lock("report").acquire().session(&session).wait().unwrap();
    let jobs = worker.scoped("eu/").queue("mail");
    for id in ["1", "2", "3"] {
        jobs.enqueue("text").id(id).wait().unwrap();
    }
    (0..2).for_each(|_| {
        jobs.claim().session(&session).wait().unwrap().reject("no such user").wait().unwrap();
    });
    let _claimed = jobs.claim().session(&session).wait().unwrap();
    cluster.check("queues --json", 0, r#""claimed":1,"dead":2"#);
    cluster.check("status", 1, "\"eu/mail\" has dead jobs: 2");
    cluster.check("queues retry mial --all", 1, "there are no such jobs");
    cluster.check("queues list mail --scope eu/ --state dead", 0, "no such user");
    cluster.check("queues list mail --scope eu/ --state claimed", 0, "worker");
    cluster.check("queues retry mail --scope eu/ 1", 0, "");
    cluster.check("queues delete mail --scope eu/ 1 --state dead --yes", 1, "and not dead");
    cluster.check("queues delete mail --scope eu/ --all --yes", 0, "");
    cluster.check("queues --json", 0, r#""claimed":1,"dead":0"#);
    cluster.check("queues clear mail --scope eu/", 2, "and all outcomes");
    cluster.check("queues clear mail --scope eu/ --yes", 0, "");
    cluster.wait_for("queues --json", "mail", 0);

    let daily = Schedule::every("daily", MINUTE * 24 * 60, worker.queue("mail").enqueue(""));
    worker.schedules().declare(daily).wait().unwrap();
    cluster.check("schedules --json", 0, r#""name":"daily""#);
    let shards = worker.shards("users", 2).run("w1", async |shard| -> quorate::Result<()> {
        shard.stopping().await;
        Ok(())
    });
    let handle = shards.handle();
    let shards = std::thread::spawn(|| shards.wait());
    cluster.wait_for("shards --json", r#""shards":[0,1],"worker":"w1""#, 1);
    handle.stop();
    shards.join().unwrap().unwrap();

    let holder: Value = serde_json::from_str(&cluster.check("locks --json", 0, "")).unwrap();
    assert_eq!([&holder["name"], &holder["client"]], ["report", "worker"]);
    let lease = holder["lease"].as_str().unwrap();
    let hanging = worker.lock("export").acquire().session(&session).wait().unwrap();
    cluster.check("unlock export --yes", 0, "export (lock) is held by client \"worker\"");
    hanging.lost().wait();
    cluster.check(&format!("revoke {lease}"), 2, "the locks [report]");
    cluster.check(&format!("revoke {lease} --yes"), 0, "");
    guard.lost().wait();
}

fn all_members_are_lost_and_restored(cluster: &mut Deployment) {
    cluster.processes.kill("a");
    NAMES.iter().for_each(|name| cluster.processes.wipe(name));
    for name in NAMES {
        cluster.processes.restart(name).wait_for("listening for clients");
    }
    let root = cluster.processes.root();
    let data = cluster.processes.dir("b").join("data");
    let saved = fs::read(root.join("saved")).unwrap();
    fs::write(root.join("cut"), &saved[..saved.len() / 2]).unwrap();
    cluster.check("bootstrap --node b --from cut", 1, "did not bootstrap a cluster");
    cluster.check_as("worker", "bootstrap --node b --from saved", 3, "administration");
    assert!(!data.join("upload").exists() && !data.join("identity").exists());
    let notes = cluster.check(
        "bootstrap --node b --from saved --above-revision 5000000000000000",
        0,
        "b has bootstrapped",
    );
    assert!(notes.contains("since the backup can run again"), "{notes}");
    cluster.wait_for("members --json", r#""role":"voter""#, 3);
    cluster.check("get color", 0, "green");
    cluster.check("put color red --json", 0, r#""revision":500000000000000"#);
    cluster.check("locks --json", 0, r#""held_longer":true"#);
    cluster.check("members remove c --yes", 0, "");
    cluster.check("completions bash", 0, "set-voters");
}
