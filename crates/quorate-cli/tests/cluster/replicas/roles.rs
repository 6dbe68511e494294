//! Replicas of a scheduler whose work fails, returns, blocks or crashes, and their signals.
//!
//! The ignored tests measure real time with the default timeouts. `.ci/full` runs them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use quorate::lock::LockGuard;
use quorate::role::OnFailure;
use quorate_tcp::internals::{ProcessOutput, ProcessSignal, eventually, wait_until};
use quorate_tcp::{Replica, Task};

use super::{MINUTE, NAMES, Service, assert_fails, run};

const SECOND: Duration = Duration::from_secs(1);

/// The pause between two steps of the work.
const STEP: Duration = Duration::from_millis(50);

/// The program of the README, with a lock beside the election. `OPTIONS` varies it.
pub(super) async fn scheduler() -> anyhow::Result<()> {
    if has_option("recorder") {
        metrics::set_global_recorder(metrics::NoopRecorder).unwrap();
    }
    let replica = Replica::from_env().await?;
    let _hold = has_option("held").then(|| replica.hold_readiness("warming up"));
    let store = replica.store();
    if has_option("cache") {
        let _config = store.cache("config").await?;
    }
    let election = store.election("scheduler").priority(has_option("preferred").into());
    let lead = election.lead(replica.name(), async |leader| work("lead", &leader).await);
    let lead = if has_option("ends") { lead.on_failure(OnFailure::End) } else { lead };
    let hold = store.lock("export").hold(async |guard| work("hold", &guard).await);
    let task = Task::new(async {
        if has_option("task-reads") {
            store.get("config").await?;
        }
        assert!(!has_option("task-panics"), "a bug in the task");
        #[cfg(unix)]
        if has_option("own-signals") {
            use tokio::signal::unix::{SignalKind, signal};
            let mut interrupt = signal(SignalKind::interrupt())?;
            writeln!(std::io::stderr(), "the host handles SIGINT")?;
            interrupt.recv().await;
            replica.stop();
        }
        replica.stopping().await;
        anyhow::Ok(())
    });
    replica.run((lead, hold, task)).await
}

/// Returns the writer of the log. A file in the directory makes it block, like a full pipe.
pub(super) fn log_writer() -> std::io::Stderr {
    while Path::new("log-blocks").exists() {
        thread::park();
    }
    std::io::stderr()
}

pub(super) fn has_option(name: &str) -> bool {
    env::var("OPTIONS").is_ok_and(|options| options.split(' ').any(|option| option == name))
}

/// Works until it is stopped, and then saves a checkpoint. Files in its directory disturb it.
async fn work(role: &str, guard: &LockGuard) -> anyhow::Result<()> {
    let is_set = |file: &str| Path::new(file).exists();
    while !guard.is_stopping() {
        anyhow::ensure!(!is_set("fails"), "the database is away");
        assert!(!is_set("panics"), "a bug in the work");
        if is_set("returns") {
            return Ok(());
        }
        guard.store().put(role, "").await?;
        println!("{role} works");
        while has_option("blocks") {
            thread::park();
        }
        tokio::time::sleep(STEP).await;
    }
    println!("{role} stops");
    while is_set("lingers") {
        tokio::time::sleep(STEP).await;
    }
    guard.store().put(role, "checkpoint").await?;
    println!("{role} has saved");
    Ok(())
}

impl Service {
    fn scheduler(&self, at: usize, voters: usize, options: &str) -> Command {
        let mut command = self.replica(at, "members.pem");
        command.env("PROCESS", "scheduler").env("OPTIONS", options);
        command.env("QUORATE_VOTERS", voters.to_string());
        command
    }

    fn start_scheduler(&mut self, at: usize, voters: usize, options: &str) {
        let command = self.scheduler(at, voters, options);
        self.processes.start(NAMES[at], command).wait_for("the replica is listening");
    }

    /// Bootstraps a cluster, and returns it with the name of the replica that leads the election.
    fn of_schedulers(count: usize, options: &str) -> (Self, String) {
        let mut service = Self::new();
        for at in 0..count {
            service.start_scheduler(at, count, options);
        }
        service.check("bootstrap --node a", 0, "has bootstrapped");
        let leader = service.next("lead works").name;
        for name in &NAMES[..count] {
            service.wait_ready(name);
        }
        (service, leader)
    }

    /// Waits until any replica prints `line`.
    #[track_caller]
    fn next(&self, line: &str) -> ProcessOutput {
        let deadline = Instant::now() + MINUTE;
        loop {
            let left = deadline.checked_duration_since(Instant::now());
            let output = left.and_then(|left| self.processes.next_output(left));
            let output = output.unwrap_or_else(|| panic!("no replica prints {line:?}"));
            if output.line.as_deref() == Some(line) {
                return output;
            }
        }
    }

    fn discard_output(&self) {
        while self.processes.next_output(Duration::ZERO).is_some() {}
    }

    /// Returns the response of the port for the probes.
    fn probe(&mut self, name: &str, path: &str) -> String {
        let line = self.processes.process(name).wait_for("the replica is listening");
        let address = line.split(' ').find_map(|field| field.strip_prefix("probes=")).unwrap();
        let mut socket = TcpStream::connect(address).unwrap();
        write!(socket, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        response
    }

    fn is_ready(&mut self, name: &str) -> bool {
        let response = self.probe(name, "/ready");
        assert!(response.contains(" 200 ") || response.contains(" 503 "), "{response}");
        response.contains(" 200 ")
    }

    #[track_caller]
    fn wait_ready(&mut self, name: &str) {
        wait_until(|| self.is_ready(name));
    }

    fn set_file(&self, name: &str, exists: bool) {
        let path = self.processes.dir(name);
        if exists { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
    }

    fn terminate(&mut self, name: &str) {
        self.processes.process(name).signal(ProcessSignal::Terminate);
    }
}

/// REC-76, REC-91
#[test]
fn failing_work_stops_no_replica_and_runs_again() {
    for (file, text) in [("fails", "the database is away"), ("panics", "a bug in the work")] {
        let (mut service, _) = Service::of_schedulers(3, "");
        service.set_file(file, true);
        for name in NAMES {
            for role in ["election scheduler", "lock export"] {
                let line = service.processes.process(name).wait_for(&format!("error name={role}"));
                assert!(line.contains("WARN") && line.contains(text), "{line}");
            }
        }
        let shows_alarm = || {
            let status = service.program("status --node a").output().unwrap().stdout;
            String::from_utf8(status).unwrap().contains("has failed repeatedly")
        };
        assert!((0..1000).any(|_| shows_alarm()));

        service.discard_output();
        service.set_file(file, false);
        service.next("lead works");
        service.next("hold works");
        assert!(NAMES.iter().all(|name| service.is_ready(name)));
    }
}

/// REC-101: The host handles only SIGINT, so SIGTERM has its default action.
#[test]
fn a_replica_can_leave_the_signals_to_its_host() {
    for signal in [ProcessSignal::Terminate, ProcessSignal::Interrupt] {
        let mut service = Service::new();
        let mut command = service.scheduler(0, 1, "own-signals");
        command.env("QUORATE_HANDLE_SIGNALS", "false");
        service.processes.start("a", command).wait_for("the host handles SIGINT");
        service.check("bootstrap --node a", 0, "has bootstrapped");
        service.next("lead works");
        service.processes.process("a").signal(signal);
        let (code, log) = service.processes.take("a").wait();
        let is_orderly = signal == ProcessSignal::Interrupt;
        assert_eq!(code, is_orderly.then_some(0), "{log}");
        assert_eq!(log.contains("closed the member"), is_orderly, "{log}");
        assert!(!log.contains("stopping after a signal"), "{log}");
    }
}

/// ALM-17: The role that works first blocks the task of `run`.
#[test]
#[ignore = "measures real time"]
fn timed_the_status_names_the_role_that_blocking_work_holds_up() {
    let mut service = Service::new();
    service.start_scheduler(0, 1, "blocks");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    let status = eventually(|| {
        let status = run(service.program("status --node a")).1;
        if status.contains("is not polled") { Ok(status) } else { Err(status) }
    });
    let lines = Vec::from_iter(
        std::iter::from_fn(|| service.processes.next_output(Duration::ZERO))
            .filter_map(|output| output.line),
    );
    for (line, role) in [("lead works", "\"scheduler\""), ("hold works", "\"export\"")] {
        let blocks = lines.iter().any(|printed| printed == line);
        assert_eq!(status.contains(&format!("{role} is not polled")), !blocks, "{status}");
    }
}

/// REC-76
#[test]
fn work_that_returns_ends_only_its_role() {
    let (mut service, _) = Service::of_schedulers(3, "");
    service.set_file("returns", true);
    for name in NAMES {
        for role in ["election scheduler", "lock export"] {
            let event = format!("the replica continues member=\"{name}\" name=\"{role}\"");
            service.processes.process(name).wait_for(&event);
        }
    }
    service.check("put still here", 0, "");
    for name in NAMES {
        service.terminate(name);
    }
    for name in NAMES {
        service.processes.take(name).succeeds();
    }
}

/// REC-76
#[test]
fn a_failure_with_the_option_and_a_panic_of_a_task_stop_the_replica_in_order() {
    let (mut service, _) = Service::of_schedulers(1, "ends");
    service.set_file("fails", true);
    assert_fails(service.processes.take("a"), &["the database is away"]);

    service.start_scheduler(0, 1, "task-panics");
    let (code, log) = service.processes.take("a").wait();
    let (_, after_panic) = log.split_once("a bug in the task").unwrap();
    assert!(code != Some(0) && after_panic.contains("closed the member"), "{log}");
}

/// REC-76
#[test]
fn a_replica_is_not_ready_while_its_roles_finish() {
    let (mut service, _) = Service::of_schedulers(1, "");
    service.set_file("lingers", true);
    service.terminate("a");
    service.next("lead stops");
    assert!(!service.is_ready("a"));
    service.set_file("lingers", false);
    service.next("lead has saved");
    service.processes.take("a").succeeds();
}

/// ALM-23
#[test]
fn the_status_has_the_reason_of_a_hold() {
    let mut service = Service::new();
    service.start_scheduler(0, 1, "held");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    service.next("lead works");
    wait_until(|| service.probe("a", "/ready/member").contains(" 200 "));
    let status = format!("status --endpoints {}", service.endpoints[0]);
    service.check(&status, 1, "warming up");
    service.check(&format!("{status} --json"), 1, r#""ready":false"#);
}

/// REC-77
#[test]
fn calls_wait_for_the_first_start_of_the_cluster_until_a_signal() {
    let mut service = Service::new();
    let mut start = |at: usize, options| {
        let mut command = service.scheduler(at, 1, options);
        command.env("QUORATE_REQUEST_TIMEOUT", "1s");
        service.processes.start(NAMES[at], command);
    };
    start(0, "cache");
    start(1, "cache");
    start(2, "task-reads");
    // Each node logs this after three seconds, when its call would have timed out.
    for name in NAMES {
        service.processes.process(name).wait_for("this node cannot serve requests");
    }
    for name in ["b", "c"] {
        service.terminate(name);
        assert_fails(service.processes.take(name), &["closed"]);
    }
    service.check("bootstrap --node a", 0, "has bootstrapped");
    service.next("lead works");
}

/// REC-77: The replica opens for as long as it cannot read its credentials from a pipe.
#[test]
fn a_signal_stops_a_replica_that_opens() {
    let mut service = Service::new();
    let pipe = service.processes.dir("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let mut command = service.scheduler(0, 1, "");
    command.env("QUORATE_CREDENTIALS", &pipe);
    service.processes.start("a", command);

    #[expect(clippy::disallowed_types, reason = "the pipe must stay open during the signal")]
    let mut writer = fs::OpenOptions::new().write(true).open(&pipe).unwrap();
    service.terminate("a");
    service.processes.process("a").wait_for("stopping after a signal");
    let file = service.processes.dir("credentials").join("members.pem");
    writer.write_all(&fs::read(&file).unwrap()).unwrap();
    fs::rename(file, pipe).unwrap();
    drop(writer);
    assert_fails(service.processes.take("a"), &["while its node was opening"]);
}

/// CFG-50
#[test]
fn one_setting_serves_the_metrics_unless_the_application_has_a_recorder() {
    let mut service = Service::new();
    service.start_scheduler(1, 1, "recorder");
    assert!(service.probe("b", "/metrics").contains(" 404 "));
    service.processes.kill("b");
    for (at, options) in ["", "recorder"].into_iter().enumerate() {
        let mut command = service.scheduler(at, 1, options);
        command.env("QUORATE_METRICS", "true");
        service.processes.start(NAMES[at], command);
    }
    assert_fails(service.processes.take("b"), &["QUORATE_METRICS", "a recorder already"]);

    let wait_for = |service: &mut Service, series: &str| {
        eventually(|| {
            let page = service.probe("a", "/metrics");
            assert!(!page.contains(r#"cluster="0""#), "{page}");
            if page.contains(series) { Ok(()) } else { Err(page) }
        });
    };
    wait_for(&mut service, r#"quorate_has_cluster{member="a"} 0"#);
    service.check("bootstrap --node a", 0, "has bootstrapped");
    for name in ["write_duration_seconds_bucket", "roles_held", "tcp_client_connections"] {
        wait_for(&mut service, &format!("quorate_{name}{{"));
    }
}

/// MEM-50
#[test]
#[ignore = "measures real time"]
fn timed_a_whole_cluster_stops_within_three_seconds_and_saves_its_checkpoint() {
    for (spread, leader_position) in [(0, 0), (0, 2), (200, 0), (200, 1), (200, 2)] {
        let (mut service, leader) = Service::of_schedulers(3, "");
        let mut order = Vec::from_iter(NAMES.into_iter().filter(|name| *name != leader));
        order.insert(leader_position, &leader);
        let began_at = Instant::now();
        for name in &order {
            service.terminate(name);
            thread::sleep(Duration::from_millis(spread));
        }
        for name in &order {
            let log = service.processes.take(name).succeeds();
            assert!(!log.contains("work has") && !log.contains("dropping"), "{log}");
        }
        let stop_time = began_at.elapsed();
        service.next("lead has saved");
        service.discard_output();

        let began_at = Instant::now();
        for at in 0..3 {
            service.start_scheduler(at, 3, "");
        }
        let start_time = service.next("lead works").at - began_at;
        println!("signals {spread} ms apart: stop {stop_time:.2?}, next leader {start_time:.2?}");
        assert!(stop_time < SECOND * 3 && start_time < SECOND * 5);
    }
}

/// REC-60
#[test]
#[ignore = "measures real time"]
fn timed_a_replica_whose_quorum_has_left_exits_within_ten_seconds() {
    let (mut service, leader) = Service::of_schedulers(3, "");
    for name in NAMES.into_iter().filter(|name| *name != leader) {
        service.processes.stop_with(name, ProcessSignal::Terminate);
    }
    let began_at = Instant::now();
    service.terminate(&leader);
    let log = service.processes.take(&leader).succeeds();
    println!("exit without a quorum: {:.2?}", began_at.elapsed());
    assert!(began_at.elapsed() < SECOND * 10);
    assert!(log.contains("dropping work that has not stopped"), "{log}");
}

/// REC-77
#[test]
#[ignore = "measures real time"]
fn timed_replicas_that_read_first_meet_although_they_start_ten_seconds_apart() {
    let (mut service, _) = Service::of_schedulers(3, "cache");
    for name in NAMES {
        service.processes.kill(name);
    }
    service.discard_output();
    for at in 0..3 {
        thread::sleep(SECOND * 10 * u32::from(at > 0));
        service.start_scheduler(at, 3, "cache");
    }
    service.next("lead works");
    for name in NAMES {
        service.wait_ready(name);
    }
}

/// REC-77
#[test]
#[ignore = "measures real time"]
fn timed_a_second_signal_ends_a_blocked_process_unless_it_follows_at_once() {
    let mut service = Service::new();
    service.start_scheduler(0, 1, "blocks");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    service.processes.process("a").wait_for(r#"gained a role name="election"#);
    let process = service.processes.process("a");
    process.signal(ProcessSignal::Interrupt);
    process.wait_for("stopping after a signal");
    process.signal(ProcessSignal::Interrupt);
    thread::sleep(SECOND * 2);
    assert!(!service.is_ready("a"));
    service.processes.process("a").signal(ProcessSignal::Interrupt);
    assert_eq!(service.processes.take("a").wait().0, Some(130));
}

/// REC-77
#[test]
#[ignore = "measures real time"]
fn timed_a_second_signal_ends_a_process_whose_log_blocks_or_that_hangs_after_its_stop() {
    for blocks_log in [true, false] {
        let (mut service, _) = Service::of_schedulers(1, "ends hangs-at-exit");
        if blocks_log {
            service.set_file("log-blocks", true);
        } else {
            service.set_file("fails", true);
            service.processes.process("a").wait_for("closed the member");
            thread::sleep(SECOND);
        }
        service.terminate("a");
        thread::sleep(SECOND * 2);
        service.terminate("a");
        assert_eq!(service.processes.take("a").wait().0, Some(143));
    }
}

/// REC-17
#[test]
#[ignore = "measures real time"]
fn timed_a_preferred_replica_that_keeps_crashing_does_not_disturb_the_leader() {
    let (mut service, leader) = Service::of_schedulers(3, "");
    let at = NAMES.iter().position(|name| *name != leader).unwrap();
    service.processes.stop_with(NAMES[at], ProcessSignal::Terminate);
    service.discard_output();
    let began_at = Instant::now();
    for _ in 0..8 {
        service.start_scheduler(at, 3, "preferred");
        thread::sleep(SECOND * 3);
        service.processes.kill(NAMES[at]);
        thread::sleep(SECOND * 3);
    }

    let outputs = std::iter::from_fn(|| service.processes.next_output(Duration::ZERO));
    let steps = outputs.filter(|output| output.line.as_deref() == Some("lead works"));
    let mut times = vec![began_at];
    times.extend(steps.map(|output| output.at));
    times.push(Instant::now());
    let gaps = times.windows(2).map(|pair| pair[1].saturating_duration_since(pair[0]));
    let idle: Duration = gaps.filter(|gap| *gap > STEP * 4).sum();
    println!("no working leader for {idle:.2?} of {:.2?}", began_at.elapsed());
    assert!(idle < began_at.elapsed() / 10);
}
