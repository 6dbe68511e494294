//! The settings of a replica. The tests of `quorate-cli` run replicas, in processes of their own.

mod manual;

use std::net::TcpListener;
use std::path::Path;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use quorate::alarm::AlarmKind;
use quorate::role::OnFailure;
use quorate::{Config, LocalNetwork, Node};

use super::environment::read_settings;
use super::{Replica, ReplicaSettings, Task};
use crate::dev_folder::DevFolder;
use crate::http::tests::check;
use crate::test_kit::wait_until;
use crate::test_kit::{TestAuthority, reserve_port};
use crate::tests::TIMEOUT;

const PORT_VARIABLES: [&str; 4] =
    ["LISTEN_MEMBERS", "LISTEN_CLIENTS", "LISTEN_PROBES", "LISTEN_DASHBOARD"];

/// Reads valid variables, followed by `changes` in the form `NAME=VALUE;..`.
fn read(changes: &str) -> quorate::Result<ReplicaSettings> {
    let all = format!("NAME=1;DATA_DIR=data;ADDRESS=a:7000;SEEDS=a:7000, b:7000,;{changes}");
    let pairs = all.split(';').filter_map(|pair| pair.split_once('='));
    let pairs = std::collections::BTreeMap::from_iter(pairs).into_iter();
    read_settings(pairs.map(|(name, value)| (format!("QUORATE_{name}").into(), value.into())))
}

async fn assert_fails(changes: &str, setting: &str, remedy: &str) {
    let text = async { Replica::open(read(changes)?).await }.await.unwrap_err().to_string();
    assert!(text.contains(setting) && text.contains(remedy), "{changes}: {text}");
}

#[test]
fn variables_set_every_type_of_setting() {
    let found = read(
        "VOTERS=5;MAY_VOTE=false;ELECTION_TIMEOUT=2s;QUOTA_BYTES=1GiB;SEGMENT_BYTES=131072;ZONE=;\
         CREDENTIALS=m.pem;LISTEN_DASHBOARD=[::1]:80;SERVICE_HOST=10.0.0.1;PORT=tcp://a:80;\
         A_SERVICE_HOST=10.0.0.2;A_SERVICE_PORT=80;A_PORT_80_TCP=tcp://a:80;VOTER_PRIORITY=2",
    );
    let node = Config::new("1", "data").address("a:7000").seeds(["a:7000", "b:7000"]).voters(5);
    let node = node.may_vote(false).voter_priority(2).election_timeout(Duration::from_secs(2));
    let mut expected = ReplicaSettings::new(node.quota_bytes(1 << 30).segment_bytes(131_072));
    expected.credentials = Some("m.pem".into());
    expected.listen_dashboard = "[::1]:80".parse().ok();
    assert_eq!(format!("{:?}", found.unwrap()), format!("{expected:?}"));
}

/// CFG-67
#[test]
fn a_typed_variable_has_the_value_of_its_clean_form() {
    for (typed, clean) in [
        ("RETAIN_TIME=1d", "RETAIN_TIME=24h"),
        ("ELECTION_TIMEOUT=1.5s", "ELECTION_TIMEOUT=1500ms"),
        ("STOP_DELAY=1h30m\r", "STOP_DELAY=90m"),
        ("MEMORY_BYTES=64MB", "MEMORY_BYTES=64000000"),
        ("MEMORY_BYTES=64Mi", "MEMORY_BYTES=64MiB"),
        ("METRICS=True", "METRICS=true"),
        ("HANDLE_SIGNALS=0", "HANDLE_SIGNALS=false"),
        ("MAY_VOTE=FALSE\r", "MAY_VOTE=false"),
        ("DEV=True\r", "DEV=true"),
        ("VOTERS= 5\r", "VOTERS=5"),
        ("ZONE=eu-1\n", "ZONE=eu-1"),
        ("ADDRESS=b:1\r;SEEDS=b:1\r", "ADDRESS=b:1;SEEDS=b:1"),
        ("LISTEN_PROBES=127.0.0.1:1\r", "LISTEN_PROBES=127.0.0.1:1"),
    ] {
        assert_eq!(format!("{:?}", read(typed)), format!("{:?}", read(clean)));
        read(clean).unwrap();
    }
    let file = r#"{"node": {"name": "a", "data_dir": "d"}, "metrics": "True", "stop_delay": "1.5s",
        "listen_probes": " 127.0.0.1:1", "listen_clients": null}"#;
    let found: ReplicaSettings = serde_json::from_str(file).unwrap();
    assert!(found.metrics && found.listen_probes.is_some() && found.listen_clients.is_none());
    assert_eq!(found.stop_delay, Duration::from_millis(1_500));
}

/// CFG-68: The directory with the carriage return has data, and the volume is empty.
#[cfg(unix)]
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "the test moves a directory, as an operator does")]
async fn a_mistyped_directory_is_neither_used_nor_replaced() {
    let root = tempfile::tempdir().unwrap();
    let volume = root.path().join("volume");
    let mistyped = root.path().join("volume\r");
    assert_fails(&dev_variables(&mistyped), "data_dir", r"'\r'").await;
    assert!(!mistyped.exists() && !volume.exists());

    let replica = Replica::open(read(&dev_variables(&volume)).unwrap()).await.unwrap();
    replica.store().put("k", "kept").await.unwrap();
    replica.node().close(TIMEOUT).await.unwrap();
    std::fs::rename(&volume, &mistyped).unwrap();
    assert_fails(&dev_variables(&mistyped), "data_dir", "move").await;
    assert!(!volume.exists());

    std::fs::rename(&mistyped, &volume).unwrap();
    let replica = Replica::open(read(&dev_variables(&volume)).unwrap()).await.unwrap();
    assert_eq!(replica.store().get("k").await.unwrap().kv.unwrap().value(), b"kept");
}

/// CFG-68
#[tokio::test]
async fn a_new_member_refuses_a_mistyped_name() {
    let members = TestAuthority::new();
    let variables = format!("{};NAME=a\r", working_variables(&members));
    assert_fails(&variables, r#"name is "a\r""#, r"'\r'").await;
}

/// CFG-68
#[tokio::test]
async fn only_a_member_without_data_refuses_a_mistyped_token() {
    let folder = tempfile::tempdir().unwrap();
    let with = |token| format!("{};CLUSTER_TOKEN={token}", dev_variables(folder.path()));
    for token in ["prod", "prod\n", "\"prod\""] {
        let replica = Replica::open(read(&with(token)).unwrap()).await.unwrap();
        replica.node().close(TIMEOUT).await.unwrap();
    }
    let members = TestAuthority::new();
    let variables = format!("{};CLUSTER_TOKEN=prod\n", working_variables(&members));
    assert_fails(&variables, r#"cluster_token is "prod\n""#, r"'\n'").await;
}

#[test]
fn the_ports_follow_the_address_and_the_dashboard_stays_private() {
    let ports = |changes| {
        let ports = read(changes).unwrap().ports().unwrap();
        let all = [ports.members, ports.clients, ports.probes, ports.dashboard];
        all.map(|port| port.addresses.last().unwrap().to_string()).join(" ")
    };
    assert_eq!(ports("ADDRESS=a:10"), "0.0.0.0:10 0.0.0.0:11 0.0.0.0:12 127.0.0.1:13");
    assert_eq!(ports("ADDRESS=10.0.0.1:10"), ports("ADDRESS=a:10"));
    assert_eq!(ports("ADDRESS=[fd00::1]:10"), "[::]:10 [::]:11 [::]:12 127.0.0.1:13");
    assert_eq!(ports("ADDRESS=localhost:10"), ports("ADDRESS=127.0.0.1:10"));
    assert_eq!(ports("ADDRESS=[::1]:10;LISTEN_PROBES=[::]:5"), "[::1]:10 [::1]:11 [::]:5 [::1]:13");
}

#[tokio::test]
async fn a_missing_or_malformed_setting_is_named_with_its_remedy() {
    for (change, remedy) in [
        ("NAME=", "is missing: set it to a name"),
        ("DATA_DIR=", "is missing: set it to a directory"),
        ("ADDRESS=", "is missing: set it to the HOST:PORT"),
        ("SEEDS=", "is missing: set it to the addresses"),
        ("CREDENTIALS=", "is missing: set it to the path of members.pem"),
        ("STOP_DELAY=5", "invalid duration"),
        ("AUTOPILOTT=false", "correct its spelling"),
        ("PORT=7000", "is not a setting"),
        ("CLIENT_PORT=7001;SERVICE_HOST=10.0.0.1", "is not a setting"),
        ("ADDRESS=a", "HOST:PORT"),
        ("ADDRESS=0.0.0.0:7000", "at which the other replicas reach"),
        ("SEEDS=a:1,b", "\"b\" is invalid"),
        ("SEEDS=a:1 b:1", "HOST:PORT,.."),
        ("SEEDS=a:1|b:1", "HOST:PORT,.."),
        ("SEEDS=[::1]:1|[::2]:1", "HOST:PORT,.."),
        ("ADDRESS=$(POD_IP):7000", "a variable that was not expanded"),
        ("VOTERS=three", "use a whole number"),
        ("VOTER_PRIORITY=256", "use a whole number from 0 to 255"),
        ("MAY_VOTE=never", "use true or false"),
        ("ELECTION_TIMEOUT=500", "\"2500ms\""),
        ("QUOTA_BYTES=1 gig", "\"1GiB\""),
        ("RETAIN_TIME=30M", "months and years"),
        ("CREDENTIALS=members.pem\r", r"'\r'"),
        ("TLS_KEY=~/key;TLS_CA=a;TLS_CERT=b;TLS_CLIENTS_CA=c", "only a shell expands"),
        ("LISTEN_DASHBOARD=8080", "\"8080\" is invalid: use IP:PORT"),
        ("LISTEN_DASHBOARD=;ADDRESS=a:65533", "above 65535: set it"),
        ("CREDENTIALS=absent.pem", "check the path, or run `quorate credentials`"),
        ("CREDENTIALS=Cargo.toml", "use members.pem"),
        ("TLS_CA=a;CREDENTIALS=b", "remove one"),
        ("TLS_KEY=;TLS_CA=a;TLS_CERT=b", "is missing: set it to the file with the key"),
    ] {
        let (name, _) = change.split_once('=').unwrap();
        assert_fails(change, &format!("QUORATE_{name}"), remedy).await;
    }
}

#[tokio::test]
async fn an_expired_file_is_named_with_its_remedy() {
    let members = TestAuthority::new();
    let change = format!("CREDENTIALS={}", members.write_bundle(2020).display());
    let remedy = "expired at 2020-12-31T00:00:00Z: run `quorate credentials --renew`";
    assert_fails(&change, "QUORATE_CREDENTIALS", remedy).await;
}

/// Returns the variables of a replica that can open.
fn working_variables(members: &TestAuthority) -> String {
    let file = members.write_bundle(2090);
    let dir = members.dir().join("data");
    let ports = PORT_VARIABLES.map(|name| format!("{name}=127.0.0.1:0")).join(";");
    let seed = reserve_port();
    let paths = format!("CREDENTIALS={};DATA_DIR={}", file.display(), dir.display());
    format!("{paths};SEEDS=127.0.0.1:{seed};{ports}")
}

/// Never runs: it shows the forms of a first program for which the compiler infers all types.
#[expect(dead_code, reason = "only compiled")]
mod first_closures {
    use super::Replica;
    use crate::Task;

    async fn tick() -> std::io::Result<()> {
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn main_determines_the_error(replica: Replica) -> anyhow::Result<()> {
        let store = replica.store();
        let lead = store.election("e").lead("", async |leader| {
            leader.store().put("k", "").await?;
            Ok(())
        });
        let hold = store.lock("l").hold(async |_| {
            loop {
                tick().await?;
            }
        });
        let worker = store.queue("q").work(async |_| Ok(tick().await?)).concurrency(2);
        let blocking = store.queue("b").work_blocking(|job| {
            job.ack().wait()?;
            Ok(())
        });
        let shards = store.shards("s", 2).run("", async |_| {
            loop {
                tick().await?;
            }
        });
        let others =
            (store.schedules().run([]), store.group("g").join("", ""), Task::new(tick()), ());
        replica.run((lead, hold, worker, vec![blocking], shards, others)).await
    }

    async fn a_boxed_error_works_too(replica: Replica) -> Result<(), Box<dyn std::error::Error>> {
        let lead = replica.store().election("e").lead("", async |_| {
            loop {
                tick().await?;
            }
        });
        replica.run(lead).await
    }

    async fn a_leader_determines_the_error(replica: Replica) -> anyhow::Result<()> {
        let store = replica.store();
        let lead = store.election("e").lead("", async |_| anyhow::Ok(tick().await?));
        let worker = store.queue("q").work(async |_| Ok(tick().await?));
        replica.run((worker, lead, store.schedules().run([]))).await?;
        Ok(())
    }

    async fn a_worker_determines_the_error(replica: Replica) -> anyhow::Result<()> {
        let store = replica.store();
        let lead = store.election("e").lead("", async |_| Ok(tick().await?));
        let worker = store.queue("q").work(async |_| anyhow::Ok(()));
        replica.run((lead, worker)).await?;
        Ok(())
    }
}

/// REC-76
#[tokio::test]
async fn a_replica_stops_when_the_application_asks_or_a_loop_has_wrong_arguments() {
    for name in ["e", ""] {
        let members = TestAuthority::new();
        let variables = format!("{};VOTERS=1", working_variables(&members));
        let replica = Replica::open(read(&variables).unwrap()).await.unwrap();
        replica.node().bootstrap().await.unwrap();
        let lead = replica.store().election(name).lead("", async |leader| {
            replica.stop();
            leader.stopping().await;
            leader.store().put("checkpoint", "").await.map(drop)
        });
        let result = replica.run(lead.on_failure(OnFailure::End)).await;
        assert_eq!(
            result.map_err(|error| error.is_invalid()),
            if name.is_empty() { Err(true) } else { Ok(()) }
        );
    }
}

/// Returns the body of `/ready`, after it has checked the status.
#[track_caller]
fn ready_body(replica: &Replica, code: u16) -> String {
    let response = check(replica.http_listener().probes_addr(), "/ready", code);
    assert!(response.contains("content-type: text/plain"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn hold_alarms(replica: &Replica) -> Vec<String> {
    let alarms = replica.node().alarms().into_iter();
    let held = alarms.filter(|alarm| alarm.kind.name() == "readiness_held");
    held.map(|alarm| alarm.problem).collect()
}

/// VER-6
#[tokio::test]
async fn a_replica_is_ready_only_in_run_and_without_a_hold() {
    let members = TestAuthority::new();
    let variables = format!("{};VOTERS=1", working_variables(&members));
    let replica = Replica::open(read(&variables).unwrap()).await.unwrap();
    let first = replica.hold_readiness("migrating");

    check(replica.http_listener().probes_addr(), "/ready/member", 503);
    // The cluster forms, and serves calls.
    replica.node().bootstrap().await.unwrap();
    replica.node().wait_ready(TIMEOUT).await.unwrap();
    replica.store().put("k", "v").await.unwrap();
    check(replica.http_listener().probes_addr(), "/live", 200);
    let before_run = "not ready: the application has not called `run`\nnot ready: migrating\n";
    assert_eq!(ready_body(&replica, 503), before_run);
    check(replica.http_listener().probes_addr(), "/ready/member", 200);

    let probe = Task::new(async {
        let second = replica.hold_readiness("warming up");
        assert_eq!(ready_body(&replica, 503), "not ready: migrating\nnot ready: warming up\n");
        drop(first);
        assert_eq!(ready_body(&replica, 503), "not ready: warming up\n");
        assert_eq!(hold_alarms(&replica), ["the application is not ready: warming up"]);
        tokio::spawn(async { drop(second) }).await.unwrap();
        assert_eq!(ready_body(&replica, 200), "ready\n");
        assert!(hold_alarms(&replica).is_empty());
        let _again = replica.hold_readiness("draining");
        assert_eq!(ready_body(&replica, 503), "not ready: draining\n");
        replica.stop();
        Ok::<_, quorate::Error>(())
    });
    replica.run::<quorate::Error>(probe).await.unwrap();
}

/// VER-6
#[tokio::test]
async fn the_reasons_of_holds_are_bounded_and_stay_text() {
    let folder = tempfile::tempdir().unwrap();
    let replica = Replica::open(read(&dev_variables(folder.path())).unwrap()).await.unwrap();
    let _forged = replica.hold_readiness("a\nready\u{1b}[2J\r\n");
    let _long = Vec::from_iter((0..100).map(|_| replica.hold_readiness("ä".repeat(10_000))));
    let body = ready_body(&replica, 503);
    let lines = Vec::from_iter(body.lines());
    assert_eq!(lines[1], r"not ready: a\nready\u{1b}[2J");
    assert_eq!(lines[2..], vec![format!("not ready: {}", "ä".repeat(200)); 6]);
    let [alarm] = &hold_alarms(&replica)[..] else { panic!("{:?}", hold_alarms(&replica)) };
    assert!(alarm.contains(lines[1].trim_start_matches("not ready: ")), "{alarm}");
    assert!(alarm.ends_with("ä; and 94 more") && alarm.len() < 3_000, "{alarm}");
}

/// VER-1
#[tokio::test]
async fn a_replica_takes_its_version_from_the_code_or_else_from_a_variable() {
    assert_fails("APPLICATION_VERSION=latest", "application_version", "such as 1.2.0").await;
    let folder = tempfile::tempdir().unwrap();
    let variables = format!("{};APPLICATION_VERSION= v1.2\r", dev_variables(folder.path()));
    let settings = read(&variables).unwrap();
    for (settings, expected) in
        [(settings.clone(), "1.2.0"), (settings.application_version("2"), "2.0.0")]
    {
        let replica = Replica::open(settings).await.unwrap();
        replica.store().wait_for_version(expected).timeout(TIMEOUT).await.unwrap();
        let list = replica.node().members().list().await.unwrap();
        assert_eq!(list.members[0].application_version.as_deref(), Some(expected));
        replica.node().close(TIMEOUT).await.unwrap();
    }
}

/// REC-82: The handler is spawned, so `run` does not know it.
#[tokio::test]
async fn a_stopping_replica_waits_for_the_guard_of_a_handler() {
    let folder = tempfile::tempdir().unwrap();
    let replica = Replica::open(read(&dev_variables(folder.path())).unwrap()).await.unwrap();
    let store = replica.store();
    let guard = store.lock("handler").acquire().await.unwrap();
    let task = Task::new(async {
        replica.stop();
        // Locks work as usual while a task runs.
        let last = store.lock("task").acquire().await?;
        assert!(!last.is_stopping());
        last.release().await
    });
    let handler = tokio::spawn(async move {
        guard.stopping().await;
        guard.store().put("step", "").await?;
        guard.release().then(quorate::Op::put("done", "")).await
    });
    replica.run::<quorate::Error>(task).await.unwrap();
    handler.await.unwrap().unwrap();
}

/// REC-90: The delay is so long that only the end of the node can end it.
#[tokio::test]
async fn during_the_stop_delay_roles_end_and_tasks_continue() {
    let folder = tempfile::tempdir().unwrap();
    let variables = format!("{};STOP_DELAY=1h", dev_variables(folder.path()));
    let replica = Replica::open(read(&variables).unwrap()).await.unwrap();
    let store = replica.store();
    let lead = store.election("e").lead("", async |leader| {
        replica.stop();
        leader.stopping().await;
        Ok(())
    });
    let handle = lead.handle();
    let mut has_served = false;
    let server = Task::new(async {
        let mut status = handle.status();
        while !status.has_ended {
            handle.changed(status).await;
            status = handle.status();
        }
        assert!(replica.node().wait_ready(TIMEOUT).await.is_err());
        assert!(store.election("e").leader().await?.is_none());
        store.lock("l").acquire().await?.release().await?;
        assert!(replica.stopping().now_or_never().is_none());
        has_served = true;
        replica.node().close(TIMEOUT).await
    });
    replica.run::<quorate::Error>((lead, server.grace(Duration::ZERO))).await.unwrap();
    assert!(has_served);
}

/// REC-90
#[tokio::test]
async fn a_replica_closes_after_its_stop_delay() {
    let folder = tempfile::tempdir().unwrap();
    let variables = format!("{};STOP_DELAY=20ms", dev_variables(folder.path()));
    let replica = Replica::open(read(&variables).unwrap()).await.unwrap();
    replica.node().wait_ready(TIMEOUT).await.unwrap();
    let server = Task::new(async {
        replica.stop();
        replica.stopping().await;
        replica.store().put("last-request", "").await
    });
    replica.run::<quorate::Error>(server).await.unwrap();
}

/// REC-76: The stop arrives before the supervisor has seen that the node is ready.
#[tokio::test]
async fn a_stop_right_after_the_start_leaves_the_store_to_the_servers() {
    // `select` chooses at random among the branches that are ready.
    for _ in 0..8 {
        let folder = tempfile::tempdir().unwrap();
        let replica = Replica::open(read(&dev_variables(folder.path())).unwrap()).await.unwrap();
        let node = replica.node();
        node.wait_ready(TIMEOUT).await.unwrap();

        let supervisor = super::Supervisor::default();
        supervisor.begin_run();
        supervisor.stop();
        supervisor.run(node, node.suspend_timeouts(), Duration::ZERO).await;
        replica.store().put("last-request", "").await.unwrap();
    }
}

/// REC-76: The leader blocks the task of `run` until the spawned task has responded.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_spawned_task_runs_beside_blocking_work_and_its_end_stops_the_replica() {
    let folder = tempfile::tempdir().unwrap();
    let replica = Replica::open(read(&dev_variables(folder.path())).unwrap()).await.unwrap();
    let store = replica.store();
    let lock = store.lock("l");
    let (requests, mut received) = tokio::sync::mpsc::unbounded_channel();
    let server = Task::spawn(async move {
        let response: std::sync::mpsc::Sender<()> = received.recv().await.unwrap();
        response.send(()).unwrap();
        lock.acquire().timeout(Duration::ZERO).await.map(drop)
    });
    let lead = store.election("e").lead("", async |_| {
        let (sender, response) = std::sync::mpsc::channel();
        requests.send(sender).unwrap();
        response.recv_timeout(TIMEOUT).unwrap();
        Ok(())
    });
    let error =
        replica.run::<quorate::Error>((lead.on_failure(OnFailure::End), server)).await.unwrap_err();
    assert_eq!(error.kind(), quorate::ErrorKind::Timeout);
}

/// REC-76
#[tokio::test]
async fn a_spawned_task_passes_its_panic_on_and_is_aborted_after_its_grace_period() {
    let folder = tempfile::tempdir().unwrap();
    let replica = Replica::open(read(&dev_variables(folder.path())).unwrap()).await.unwrap();
    let (sender, dropped) = tokio::sync::oneshot::channel::<()>();
    let hanging = Task::spawn(async move {
        let _sender = sender;
        std::future::pending::<quorate::Result<()>>().await
    });
    let failing =
        Task::spawn(std::future::poll_fn(|_| -> Poll<quorate::Result<()>> { panic!("a bug") }));
    let run = replica.run::<quorate::Error>((hanging.grace(Duration::ZERO), failing));
    let panic = std::panic::AssertUnwindSafe(run).catch_unwind().await.unwrap_err();
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"a bug"));
    assert!(dropped.await.is_err());
}

/// ALM-10
#[tokio::test]
async fn a_running_replica_does_not_adopt_an_expired_file() {
    let members = TestAuthority::new();
    let replica = Replica::open(read(&working_variables(&members)).unwrap()).await.unwrap();
    members.write_bundle(2020);
    let has_alarm = |kind, text| {
        let alarms = replica.node().alarms();
        alarms.iter().any(|alarm| alarm.kind == kind && alarm.problem.contains(text))
    };
    wait_until(|| has_alarm(AlarmKind::CertificateUnusable, "expired at 2020"));
    assert!(!has_alarm(AlarmKind::CertificateExpired, ""));
}

#[tokio::test]
async fn a_wrong_directory_is_named() {
    let members = TestAuthority::new();
    let variables = working_variables(&members);
    for name in ["DATA_DIR", "WAL_DIR"] {
        let read_only = format!("{variables};{name}=/proc/data");
        assert_fails(&read_only, &format!("QUORATE_{name}"), "cannot create /proc/data").await;
        let error = Replica::open(read(&read_only).unwrap()).await.unwrap_err();
        assert!(error.io_error().is_some(), "{error}");
    }
    let _replica = Replica::open(read(&variables).unwrap()).await.unwrap();
    assert_fails(&variables, "QUORATE_DATA_DIR", "use another directory").await;
}

#[tokio::test]
async fn a_port_in_use_is_named_with_its_remedy() {
    let members = TestAuthority::new();
    let variables = working_variables(&members);
    let used = TcpListener::bind("127.0.0.1:0").unwrap();
    let used = used.local_addr().unwrap();
    for name in PORT_VARIABLES {
        let changes = format!("{variables};{name}={used}");
        assert_fails(&changes, name, &format!("cannot listen at {used}")).await;
    }
}

#[tokio::test]
async fn all_missing_settings_are_named_together_with_the_dev_mode() {
    for (changes, count) in
        [("NAME=;DATA_DIR=;ADDRESS=;SEEDS=", 5), ("ADDRESS=;SEEDS=;DEV=false", 3)]
    {
        let text = async { Replica::open(read(changes)?).await }.await.unwrap_err().to_string();
        assert_eq!(text.matches("is missing").count(), count, "{text}");
        assert!(text.contains("QUORATE_DEV=true"), "{text}");
    }
}

/// Returns the variables of a replica in dev mode, with free ports.
fn dev_variables(folder: &Path) -> String {
    let ports =
        Vec::from_iter(PORT_VARIABLES[1..].iter().map(|name| format!("{name}=127.0.0.1:0")));
    format!("DEV=true;NAME=;ADDRESS=;SEEDS=;DATA_DIR={};{}", folder.display(), ports.join(";"))
}

/// BST-26
#[tokio::test]
async fn only_the_time_in_run_and_without_a_hold_counts_for_the_format() {
    let dir = tempfile::tempdir().unwrap();
    let variables = dev_variables(&dir.path().join("dev"));
    let old = Replica::open(read(&format!("{variables};MAX_FORMAT=1")).unwrap()).await.unwrap();
    old.store().put("key", "").await.unwrap();
    old.node().close(TIMEOUT).await.unwrap();

    let minute = Duration::from_millis(50);
    let mut settings = read(&variables).unwrap();
    settings.node = quorate::internals::with_rise_minute(settings.node, minute);
    let replica = Replica::open(settings).await.unwrap();
    let remaining = || replica.node().status().format_rise.and_then(|rise| rise.remaining);
    let assert_no_minute_counts = async || {
        wait_until(|| remaining().is_some());
        let before = remaining();
        // The gate stays closed, so it measures the time by the clock of the node.
        replica.store().wait_for_version("1").timeout(minute * 10).await.unwrap_err();
        assert_eq!(remaining(), before);
    };
    assert_no_minute_counts().await;
    let hold = replica.hold_readiness("warming up");
    let service = Task::new(async {
        assert_no_minute_counts().await;
        drop(hold);
        wait_until(|| replica.node().status().format.get() > 1);
        replica.stop();
        Ok::<_, quorate::Error>(())
    });
    replica.run::<quorate::Error>(service).await.unwrap();
}

/// CFG-47
#[tokio::test]
async fn the_dev_mode_refuses_the_settings_of_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let variables = dev_variables(&dir.path().join("dev"));
    for (change, remedy) in [
        ("SEEDS=a:1", "runs alone"),
        ("ADDRESS=a:1", "runs alone"),
        ("CREDENTIALS=members.pem", "runs alone"),
        ("TLS_KEY=key", "runs alone"),
        ("LISTEN_MEMBERS=127.0.0.1:1", "runs alone"),
        ("LISTEN_CLIENTS=0.0.0.0:0", "loopback"),
        ("LISTEN_DASHBOARD=0.0.0.0:0", "loopback"),
        ("WAL_DIR=wal", "in its folder"),
        ("DEV=2", "use true or false"),
    ] {
        let (name, _) = change.split_once('=').unwrap();
        assert_fails(&format!("{variables};{change}"), &format!("QUORATE_{name}"), remedy).await;
    }
    assert!(!dir.path().join("dev").exists());
}

/// CFG-47: In the second case, the folder of the dev mode has served a cluster that has grown.
#[tokio::test]
async fn the_dev_mode_refuses_the_directory_of_a_larger_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let folder = DevFolder::new(dir.path().join("dev"));
    folder.prepare().unwrap();
    let network = LocalNetwork::new();
    let mut nodes = Vec::new();
    for (name, data_dir) in [("dev", folder.data_dir()), ("b", dir.path().join("b"))] {
        let config = Config::new(name, data_dir).seeds(["dev", "b"]).bootstrap_if_all_empty(true);
        nodes.push(Node::open(config.voters(2), network.endpoint()).await.unwrap());
    }
    for node in &nodes {
        node.wait_ready(TIMEOUT).await.unwrap();
    }
    for node in &nodes {
        node.close(TIMEOUT).await.unwrap();
    }
    assert_fails(&dev_variables(&dir.path().join("b")), "QUORATE_DATA_DIR", "other files").await;
    assert_fails(&dev_variables(folder.path()), "QUORATE_DATA_DIR", "has 2 members").await;
}
