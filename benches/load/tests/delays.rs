//! Runs the load program with delays. A busy machine is slower, so the tests check lower limits.
#![allow(clippy::disallowed_methods, clippy::unwrap_used, reason = "a test may panic")]

use std::process::{Command, Output};

use serde_json::Value;

/// The delays in microseconds. They are far longer than the work of a call.
const ROUND_TRIP: f64 = 60_000.0;
const SYNC: f64 = 40_000.0;
const DELAYS: &str = "--rtt-ms 60 --sync-ms 40 --without-tls";

fn run(arguments: &str) -> Output {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_load"));
    command.args(["--members", "3", "--seconds", "0", "--warm", "0", "--dir"]).arg(dir.path());
    command.args(arguments.split_whitespace()).output().unwrap()
}

/// Returns the lines of a run in which each caller makes one call.
fn measure<const LINES: usize>(arguments: &str) -> [Value; LINES] {
    let output = run(arguments);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<Value> =
        stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    lines.try_into().unwrap()
}

#[track_caller]
fn assert_at_least(line: &Value, field: &str, limit: f64) {
    assert!(line[field].as_f64().unwrap() >= limit, "{field} is below {limit}: {line}");
}

#[test]
fn calls_on_followers_wait_for_links_and_syncs() {
    let workloads = "acquire,release,lock-pass,next-invoice";
    let [acquire, release, pass, invoice] =
        measure(&format!("{workloads} --network tcp --via followers --callers shared {DELAYS}"));
    for line in [&acquire, &release, &pass] {
        assert_at_least(line, "p50_us", ROUND_TRIP + SYNC);
        assert_at_least(line, "messages_per_op", 2.0);
    }
    assert_at_least(&invoice, "p50_us", 2.0 * ROUND_TRIP + 2.0 * SYNC);
}

#[test]
fn a_write_on_a_standby_waits_for_the_raft_leader_and_its_quorum() {
    let cluster = "--members 4 --standbys 1 --network tcp";
    let [acquire] = measure(&format!("acquire {cluster} --via standby {DELAYS}"));
    assert_at_least(&acquire, "p50_us", 2.0 * ROUND_TRIP + SYNC);
}

#[test]
fn members_in_other_processes_have_the_delays_too() {
    let clients = "--via clients --connections 2 --concurrency 3 --work-ms 10";
    let lines: [_; 2] = measure(&format!("hot-counter,hot-counter-locked {clients} {DELAYS}"));
    for line in lines {
        assert_at_least(&line, "p50_us", ROUND_TRIP + SYNC + 10_000.0);
        assert_eq!(line["shares"], serde_json::json!([1.0, 1.0]), "{line}");
    }
}

#[test]
fn callers_of_a_busy_record_run_in_the_processes_of_the_members() {
    for (via, shares) in [("follower", vec![1.0]), ("all", vec![1.0; 3])] {
        let callers = format!("--network processes --via {via} --concurrency 4");
        let [line] = measure(&format!("hot-record {callers} {DELAYS}"));
        assert_at_least(&line, "p50_us", ROUND_TRIP + SYNC);
        assert_eq!(line["ops"], 4, "{line}");
        assert_eq!(line["shares"], serde_json::json!(shares), "{line}");
    }
}

#[test]
fn requests_arrive_once_at_any_hosts_and_are_dropped_at_their_deadline() {
    let load = "overload-lock --rate 100 --seconds 0.1 --work-ms 600 --without-tls";
    for hosts in ["--via all", "--via all --network processes", "--via clients --connections 4"] {
        let [line] = measure(&format!("{load} {hosts}"));
        assert_eq!(line["requests"], 10, "{line}");
        assert_eq!(line["successes"], 0, "{line}");
        assert_eq!(line["commits"], 0, "{line}");
    }
}

#[test]
fn a_success_after_the_last_arrival_does_not_raise_the_rate() {
    let workloads = "overload-lock,overload-rw-lock,overload-semaphore";
    let lines: [_; 3] = measure(&format!("{workloads} --rate 1 --seconds 0.01 --work-ms 20"));
    for line in lines {
        assert_eq!(line["requests"], 1, "{line}");
        assert_eq!(line["ops"], 0, "{line}");
    }
}

#[test]
fn the_event_of_a_client_crosses_its_link_too() {
    let watchers = "--watchers 2 --concurrency 1 --seconds 2 --network tcp";
    let [line] = measure(&format!("watch-same {watchers} --via follower-client {DELAYS}"));
    assert_at_least(&line, "p50_us", 2.0 * ROUND_TRIP + SYNC);
    assert_eq!(line["events_missing"], 0, "{line}");
}

#[test]
fn options_that_would_have_no_effect_are_refused() {
    for (arguments, message) in [
        ("put --rtt-ms 2", "--rtt-ms requires"),
        ("put --callers shared", "--callers shared requires"),
        ("sick-leader --network processes", "sick-leader runs alone, and requires"),
        ("put --network processes --via all", "--network processes supports only"),
        ("hot-record --work-ms 1", "hot-record excludes --work-ms"),
        ("put --via standby", "selects no member"),
    ] {
        let stderr = String::from_utf8(run(arguments).stderr).unwrap();
        assert!(stderr.contains(message), "{arguments}: {stderr}");
    }
}
