//! Creates credentials with the program, and runs processes with a `Replica` that use them.

#![expect(clippy::print_stdout, reason = "a replica reports to its test")]

#[path = "replicas/copies.rs"]
mod copies;
#[path = "replicas/dev.rs"]
mod dev;
#[path = "replicas/roles.rs"]
mod roles;
#[path = "replicas/rotation.rs"]
mod rotation;

use std::collections::BTreeMap;
use std::future::pending;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use quorate::Access;
use quorate_tcp::internals::{ProcessCluster, ProcessSignal, TestProcess, eventually};
use quorate_tcp::{Replica, ReplicaSettings, Task, Tls};
use serde_json::{Value, json};

use super::{MINUTE, NAMES, check_timeout, ports, program, run, try_check};

/// The process of a replica or of a client.
#[tokio::test]
#[ignore = "the other tests start it"]
async fn process() -> anyhow::Result<()> {
    let Ok(kind) = env::var("PROCESS") else { return Ok(()) };
    tracing_subscriber::fmt().with_writer(roles::log_writer).with_ansi(false).init();
    if kind == "client" {
        quorate_tcp::connect_from_env().await?.put("from", "worker").await?;
        return Ok(());
    }
    if kind == "lasting client" {
        let _store = quorate_tcp::connect_from_env().await?;
        return pending().await;
    }
    if kind == "dev" {
        return dev::replica().await;
    }
    if kind == "scheduler" {
        let result = roles::scheduler().await;
        while roles::has_option("hangs-at-exit") {
            std::thread::park();
        }
        return result;
    }
    // Spawning shows that the futures are `Send`.
    tokio::spawn(replica()).await?
}

async fn replica() -> anyhow::Result<()> {
    let settings = ReplicaSettings::from_env()?.allow("worker", Access::all());
    let replica = Replica::open(settings).await?;
    let store = replica.store();
    let name = replica.name();
    let lead = store.election("test").lead(name, async |leader| {
        println!("leading");
        leader.stopping().await;
        leader.store().put("last-words", name).await?;
        anyhow::Ok(())
    });
    let stuck = Task::new(pending::<anyhow::Result<()>>()).grace(Duration::from_millis(1));
    let (sender, line) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || std::io::stdin().lines().next().map(|line| sender.send(line)));
    let input = Task::new(async {
        tokio::select! {
            Ok(line) = line => anyhow::bail!("the task has failed: {}", line?),
            () = replica.stopping() => Ok(()),
        }
    });
    let lead = lead.grace(MINUTE).end_on_crash();
    let result = replica.run((lead, store.schedules().run([]), vec![stuck], input, ())).await;
    assert!(replica.node().halted().wait_timeout(Duration::ZERO).is_some(), "the node is open");
    result
}

struct Service {
    processes: ProcessCluster,
    addresses: [String; 3],
    endpoints: [String; 3],
}

impl Service {
    fn new() -> Self {
        let service =
            Self { processes: ProcessCluster::new(), addresses: ports(), endpoints: ports() };
        service.check("credentials worker guest", 0, "created");
        service
    }

    fn program(&self, line: &str) -> Command {
        let mut command = program(line);
        command.current_dir(self.processes.root());
        command.env("QUORATE_ENDPOINTS", self.endpoints.join(","));
        command.env("QUORATE_CREDENTIALS", "credentials/operator.pem");
        command
    }

    #[track_caller]
    fn check(&self, line: &str, code: i32, expected: &str) {
        if let Err(error) = try_check(self.program(line), code, expected) {
            panic!("{error}");
        }
    }

    #[track_caller]
    fn check_timeout(&self, line: &str, code: i32, expected: &str) {
        check_timeout(|line| self.program(line), line, code, expected);
    }

    /// Repeats a command until its output meets a condition.
    #[track_caller]
    fn wait_for(&self, line: &str, is_expected: impl Fn(&str) -> bool) {
        eventually(|| {
            let text = run(self.program(line)).1;
            is_expected(&text).then_some(()).ok_or_else(|| format!("{line}: {text}"))
        });
    }

    fn command(&self, kind: &str, file: &str) -> Command {
        let mut command = Command::new(env::current_exe().unwrap());
        // A replica rejects the variables of the tests, which are not its settings.
        command.env_clear();
        command.args(["replicas::process", "--exact", "--ignored", "--nocapture", "--quiet"]);
        command.current_dir(self.processes.root()).env("PROCESS", kind).stdout(Stdio::null());
        command.env("QUORATE_ENDPOINTS", self.endpoints.join(","));
        command.env("QUORATE_CREDENTIALS", format!("credentials/{file}"));
        command
    }

    fn replica(&self, at: usize, file: &str) -> Command {
        let mut command = self.command("replica", file);
        command.envs([
            ("QUORATE_NAME", NAMES[at]),
            ("QUORATE_DATA_DIR", NAMES[at]),
            ("QUORATE_ADDRESS", &self.addresses[at]),
            ("QUORATE_SEEDS", &self.addresses.join(",")),
            ("QUORATE_LISTEN_CLIENTS", &self.endpoints[at]),
            ("QUORATE_LISTEN_PROBES", "127.0.0.1:0"),
            ("QUORATE_LISTEN_DASHBOARD", "127.0.0.1:0"),
            ("QUORATE_PROMOTION_DELAY", "100ms"),
        ]);
        command
    }

    fn start(&mut self, at: usize, voters: &str) {
        let mut command = self.replica(at, "members.pem");
        command.env("QUORATE_VOTERS", voters);
        self.processes.start(NAMES[at], command).wait_for("the replica is listening");
    }

    fn next_leader(&self) -> String {
        loop {
            let output = self.processes.next_output(MINUTE).expect("no replica leads");
            if output.line.as_deref() == Some("leading") {
                return output.name;
            }
        }
    }

    fn files(&self) -> BTreeMap<String, String> {
        let entries = fs::read_dir(self.processes.dir("credentials")).unwrap().map(Result::unwrap);
        let read = |entry: fs::DirEntry| {
            (entry.file_name().into_string().unwrap(), fs::read_to_string(entry.path()).unwrap())
        };
        entries.map(read).collect()
    }
}

#[track_caller]
fn assert_fails(process: TestProcess, expected: &[&str]) {
    let (code, log) = process.wait();
    let error = log.lines().find(|line| line.starts_with("Error: ")).unwrap_or_default();
    assert!(code != Some(0) && expected.iter().all(|text| error.contains(text)), "{log}");
}

#[test]
fn roles_make_their_last_writes_before_the_node_closes() {
    let mut service = Service::new();
    service.start(0, "1");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    service.next_leader();
    for signal in [Some(ProcessSignal::Terminate), Some(ProcessSignal::Interrupt), None] {
        if let Some(signal) = signal {
            service.processes.stop_with("a", signal);
        } else {
            service.processes.process("a").send_line("on purpose");
            service.processes.process("a").wait_for("dropping a task that has not stopped");
            assert_fails(service.processes.take("a"), &["the task has failed: on purpose"]);
        }
        service.start(0, "1");
        service.next_leader();
        service.check("delete last-words --yes --json", 0, r#""deleted":1"#);
    }
}

#[test]
fn bootstrap_waits_for_a_replica_that_starts() {
    let mut service = Service::new();
    let bootstrap = service.program("bootstrap --node a");
    service.processes.start("bootstrap", bootstrap).wait_for("the replica's port + 1");
    service.start(0, "1");
    service.processes.take("bootstrap").succeeds();
}

#[test]
fn replicas_share_one_file_and_admit_only_allowed_clients() {
    let mut service = Service::new();
    let dir = service.processes.dir("credentials");
    service.start(0, "1");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    assert_eq!(service.next_leader(), "a");
    fs::copy(dir.join("worker.pem"), dir.join("worker.old")).unwrap();
    service.check("credentials --renew --yes", 0, "renewed");
    for file in ["worker.pem", "worker.old"] {
        TestProcess::start(file, &mut service.command("client", file)).succeeds();
    }
    service.check("get from --credentials credentials/guest.pem", 3, "guest");
    service.check("credentials --dir other", 0, "created");
    let line = "get from --credentials other/operator.pem";
    service.check_timeout(line, 3, "from the same directory");

    // The port for members does not trust the second authority in their file.
    let line = format!("get from --endpoints {}", service.addresses[0]);
    service.check_timeout(&line, 3, "the port is wrong");
    service.processes.process("a").wait_for(r#"operator" do not belong"#);

    service.start(1, "1");
    let tls = Tls::from_credentials(dir.join("worker.pem")).unwrap();
    let store = quorate_tcp::connect([&service.endpoints[1]], tls).timeout(MINUTE).wait().unwrap();
    store.put("through", "b").timeout(MINUTE).wait().unwrap();

    // Running members keep their file if a wrong one replaces it.
    fs::rename(dir.join("guest.pem"), dir.join("members.pem")).unwrap();
    service.processes.process("a").wait_for("has the credentials of a client");
    service.check("members remove b --yes --node a", 0, "");
    assert_fails(service.processes.take("b"), &["removed"]);
}

#[test]
fn a_wrong_file_is_named_with_its_remedy() {
    let service = Service::new();
    let variable = "QUORATE_CREDENTIALS";
    for (mut command, remedy) in [
        (service.replica(0, "operator.pem"), "a member needs members.pem"),
        (service.replica(0, "authorities.key"), "use members.pem"),
        (service.command("client", "members.pem"), "`quorate credentials NAME`"),
    ] {
        assert_fails(TestProcess::start("wrong", &mut command), &[variable, remedy]);
    }
    for endpoints in ["", "store"] {
        let mut command = service.command("client", "worker.pem");
        let client = TestProcess::start("client", command.env("QUORATE_ENDPOINTS", endpoints));
        assert_fails(client, &["QUORATE_ENDPOINTS", "HOST:PORT"]);
    }
    for expected in [variable, "a client needs operator.pem"] {
        service.check("status --credentials credentials/members.pem", 2, expected);
    }
}

#[test]
fn files_are_private_and_change_only_after_a_question() {
    let service = Service::new();
    let dir = service.processes.dir("credentials");
    let first = service.files();
    let changed = || {
        let mut files = service.files();
        files.retain(|name, content| first.get(name) != Some(content));
        Vec::from_iter(files.into_keys()).join(" ")
    };
    service.check("credentials worker", 0, "kept");
    service.check("credentials --renew", 2, "pass --yes");
    service.check("credentials ../worker", 2, "a-z");
    service.check("credentials worker.pem", 2, "omit");
    service.check("credentials --renew --yes member", 2, "member.pem does not exist");
    service.check("credentials --renew --yes --dir typo", 2, "authorities.key is missing");
    assert_eq!(changed(), "");
    service.check("credentials --renew --yes worker", 0, "renewed");
    assert_eq!(changed(), "worker.pem");
    service.check("credentials --renew --yes", 0, "renewed");
    assert_eq!(changed(), "guest.pem members.pem operator.pem worker.pem");

    let mut secrets = pem::parse_many(&first["authorities.key"]).unwrap();
    secrets.retain(|section| section.tag().ends_with("KEY"));
    assert_eq!(secrets.len(), 2);
    for name in changed().split(' ') {
        for section in pem::parse_many(&first[name]).unwrap() {
            assert!(secrets.iter().all(|secret| secret.contents() != section.contents()));
        }
    }
    for name in changed().split(' ').chain([".", "authorities.key"]) {
        assert_eq!(dir.join(name).metadata().unwrap().permissions().mode() & 0o077, 0, "{name}");
    }

    let worker = dir.join("worker.pem");
    fs::write(&worker, "corrupt").unwrap();
    fs::set_permissions(&worker, PermissionsExt::from_mode(0o640)).unwrap();
    service.check("credentials --renew --yes", 0, "worker.pem is corrupt");
    service.check("credentials --renew --yes worker", 0, "renewed");
    assert_eq!(worker.metadata().unwrap().permissions().mode() & 0o777, 0o640);

    let keys = dir.join("authorities.key");
    fs::remove_file(&keys).unwrap();
    service.check("credentials new", 2, "authorities.key is missing");
    service.check("credentials --dir other", 0, "created");
    fs::copy(service.processes.dir("other").join("authorities.key"), keys).unwrap();
    service.check("credentials new", 2, "one directory for each cluster");
}

#[test]
fn a_file_that_is_cut_short_is_named_with_the_cause() {
    let service = Service::new();
    let worker = service.processes.dir("credentials").join("worker.pem");
    let clean = fs::read(&worker).unwrap();
    fs::write(&worker, &clean[..clean.len() - 40]).unwrap();
    service.check("credentials", 0, "has no line END");
}

#[test]
fn an_expired_file_is_listed_with_a_warning() {
    let service = Service::new();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 2);
    let expired = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let mut sections = pem::parse_many(&service.files()["worker.pem"]).unwrap();
    sections.retain(|section| section.tag() != "CERTIFICATE");
    sections.push(pem::Pem::new("CERTIFICATE", expired.der().to_vec()));
    let worker = service.processes.dir("credentials").join("worker.pem");
    fs::write(worker, pem::encode_many(&sections)).unwrap();
    for expected in ["worker.pem has expired", "2020-01-02T00:00:00Z"] {
        service.check("credentials", 0, expected);
    }
}

/// VER-7
#[test]
fn the_status_shows_the_versions_of_the_application() {
    let mut service = Service::new();
    for (at, version) in ["1.9", "v1.10.0", ""].into_iter().enumerate() {
        let mut command = service.replica(at, "members.pem");
        command.env("QUORATE_APPLICATION_VERSION", version);
        service.processes.start(NAMES[at], command).wait_for("the replica is listening");
    }
    service.check("bootstrap --node a", 0, "");
    let mut client = service.command("lasting client", "worker.pem");
    client.env("QUORATE_APPLICATION_VERSION", "1.8");
    eventually(|| try_check(service.program("put k v"), 0, ""));
    service.processes.start("worker", client);

    let members =
        BTreeMap::from([("a", json!("1.9.0")), ("b", json!("1.10.0")), ("c", json!(null))]);
    let clients = json!([{ "client": "worker", "application_version": "1.8.0", "count": 1 }]);
    service.wait_for("status --json", |text| {
        let status: Value = serde_json::from_str(text).unwrap_or_default();
        let has_versions = |member: &&Value| {
            member["version"] == env!("CARGO_PKG_VERSION")
                && member["application_version"] == members[member["name"].as_str().unwrap()]
        };
        let listed = status["members"].as_array().into_iter().flatten();
        listed.filter(has_versions).count() == 3 && status["client_versions"] == clients
    });
    service
        .wait_for("status", |text| ["1.8.0", "1.9.0", "1.10.0"].iter().all(|v| text.contains(v)));
    service.check("members --json", 0, r#""application_version":"1.10.0""#);
}
