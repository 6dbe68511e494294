//! What a slow call and a timeout say about their cause.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate::{Access, Store};

use super::cluster::{ClusterChecks, TIMEOUT, assert_says, open_with, prepare};
use super::faults::FaultyDisk;
use super::halting::open_with_faulty_disks;
use super::log_events;

const THRESHOLD: Duration = Duration::from_millis(300);

#[derive(Clone, Default)]
struct LogText(Arc<Mutex<Vec<u8>>>);

impl Write for LogText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Repeats a put that cannot complete, until a warning in its span has all these texts.
fn wait_for_warning(store: &Store, texts: &[&str]) {
    // With only one subscriber, `tracing` disables the events that other threads reach first.
    log_events::record();
    let log = LogText::default();
    let started = Instant::now();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
    let _default = tracing::subscriber::set_default(subscriber.finish());
    let _span = tracing::info_span!("checkout", order = 17).entered();
    loop {
        store.put("k", "v").timeout(THRESHOLD + THRESHOLD / 4).wait().unwrap_err();
        let log = String::from_utf8(log.0.lock().clone()).unwrap();
        let mut warnings = log.lines().filter(|line| line.contains("checkout{order=17}"));
        if warnings.any(|line| texts.iter().all(|text| line.contains(text))) {
            return;
        }
        assert!(started.elapsed() < TIMEOUT, "no warning with {texts:?} in {log}");
    }
}

#[test]
fn a_slow_disk_is_named_in_the_span_of_the_caller_in_a_timeout_and_in_an_alarm() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| {
        config.vfs(disk.clone()).election_timeout(TIMEOUT).slow_call_threshold(THRESHOLD)
    });
    let store = cluster.store_at(0);
    let client = cluster.client("worker", Access::all()).wait().unwrap();
    client.put("k", "v").wait().unwrap();
    faults.block_syncs();
    wait_for_warning(&store, &["a call was slow", "member=\"m0\"", "disk_ms=", "quorum_ms=0"]);
    wait_for_warning(&client, &["a call was slow", "total_ms="]);
    let error = store.put("k", "v").timeout(THRESHOLD).wait().unwrap_err();
    assert_says(&error, "waited for the disk");
    let alarms = cluster.at(0).monitor().overview().wait().unwrap().node.alarms;
    assert!(alarms.iter().any(|alarm| alarm.problem.ends_with("for the disk")), "{alarms:?}");
    faults.unblock_syncs();
}

#[test]
fn a_timeout_names_the_quorum_if_the_disks_of_the_others_are_slow() {
    let (cluster, faults) = open_with_faulty_disks();
    let leader = cluster.leader();
    let others = || faults.iter().enumerate().filter(|(at, _)| *at != leader).map(|(_, disk)| disk);
    for disk in others() {
        disk.block_syncs();
    }
    let error = cluster.store_at(leader).put("k", "v").timeout(THRESHOLD * 3).wait().unwrap_err();
    assert_says(&error, "waited for a quorum");
    for disk in others() {
        disk.unblock_syncs();
    }
}

#[test]
fn waiting_for_a_new_cluster_is_no_alarm() {
    let cluster = prepare(3, |_, config| config.slow_call_threshold(THRESHOLD));
    cluster.start(0).wait().unwrap();
    let node = cluster.at(0);
    node.store().put("k", "v").timeout(THRESHOLD + THRESHOLD / 4).wait().unwrap_err();
    let alarms = node.monitor().overview().wait().unwrap().node.alarms;
    assert_eq!(
        Vec::from_iter(alarms.iter().map(|alarm| &*alarm.problem)),
        ["this node is not ready"]
    );
}
