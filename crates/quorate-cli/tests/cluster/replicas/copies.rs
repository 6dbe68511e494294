//! Copies of the directories run with the credentials of the original, and a directory is deleted.

use std::fs;
use std::process::Command;

use quorate_tcp::Tls;
use quorate_tcp::internals::{ProcessCluster, ProcessSignal, TestProcess};

use super::{Service, assert_fails};
use crate::{MINUTE, NAMES, ports};

impl Service {
    fn start_three() -> Self {
        let mut service = Self::new();
        (0..3).for_each(|at| service.start(at, "3"));
        service.check("bootstrap --node a", 0, "has bootstrapped");
        service.wait_for_voters();
        service
    }

    /// Waits until the cluster has three voters, at the addresses of this service.
    fn wait_for_voters(&self) {
        self.wait_for("members --json", |text| {
            text.matches(r#""role":"voter""#).count() == 3
                && self.addresses.iter().all(|address| text.contains(address))
        });
    }

    /// Writes `count` keys with `prefix` through a client.
    fn write_keys(&self, prefix: &str, count: usize, value_bytes: usize) {
        let tls =
            Tls::from_credentials(self.processes.root().join("credentials/worker.pem")).unwrap();
        let store = quorate_tcp::connect(&self.endpoints, tls).timeout(MINUTE).wait().unwrap();
        for number in 0..count {
            let put = store.put(format!("{prefix}{number}"), vec![b'v'; value_bytes]);
            put.timeout(MINUTE).wait().unwrap();
        }
    }

    /// Returns a service with other ports, and with copies of the directories and the credentials.
    fn copy(&mut self) -> Self {
        let copy =
            Self { processes: ProcessCluster::new(), addresses: ports(), endpoints: ports() };
        for name in NAMES {
            self.processes.process(name).signal(ProcessSignal::Suspend);
        }
        let mut command = Command::new("cp");
        command.current_dir(self.processes.root()).args(["-R", "credentials"]).args(NAMES);
        assert!(command.arg(copy.processes.root()).status().unwrap().success());
        for name in NAMES {
            self.processes.process(name).signal(ProcessSignal::Resume);
        }
        copy
    }
}

/// MEM-54
#[test]
#[ignore = "it is slow"]
fn slow_copies_take_no_place_during_an_update() {
    let mut original = Service::start_three();
    let mut copy = original.copy();
    original.check("put after copy", 0, "revision");
    for (at, name) in NAMES.into_iter().enumerate() {
        copy.start(at, "3");
        copy.wait_for(&format!("status --node {name}"), |text| text.contains("still responds"));
    }
    for (at, name) in NAMES.into_iter().enumerate() {
        original.processes.kill(name);
        copy.processes.kill(name);
        copy.start(at, "3");
        let is_refused = |text: &str| text.contains("has the place of this replica");
        copy.wait_for(&format!("status --node {name}"), is_refused);
        original.start(at, "3");
        original.wait_for(&format!("status --node {name}"), |text| !text.contains("not ready"));
    }
    drop(copy);
    original.wait_for_voters();
    original.check("put without copy", 0, "revision");
}

/// BST-29: The copy forms its cluster while the original is paused.
#[test]
#[ignore = "it is slow"]
fn slow_copies_with_their_own_history_end_no_member() {
    let mut original = Service::start_three();
    let mut copy = original.copy();
    for name in NAMES {
        original.processes.process(name).signal(ProcessSignal::Suspend);
    }
    (0..3).for_each(|at| copy.start(at, "3"));
    copy.wait_for_voters();
    copy.check("put history copy", 0, "revision");
    for name in NAMES {
        original.processes.process(name).signal(ProcessSignal::Resume);
    }
    original.check("put history original", 0, "revision");

    original.processes.kill("c");
    copy.processes.kill("c");
    copy.addresses[2].clone_from(&original.addresses[2]);
    copy.start(2, "3");
    original.wait_for("status", |text| text.contains("rejects this member"));
    for (service, history) in [(&original, "original"), (&copy, "copy")] {
        service.check("put more 1", 0, "revision");
        service.check("get history", 0, history);
    }
}

/// BST-32, BST-33: Two volumes are restored from snapshots of their last run.
#[test]
#[ignore = "it is slow"]
fn slow_the_only_copy_of_acknowledged_writes_is_set_aside() {
    const ALARM: &str = "may have writes that the cluster lacks";
    let mut service = Service::start_three();
    let volumes = service.copy();
    service.write_keys("only/", 200, 10);
    // The log of `c` records a commit only together with a later entry.
    service.check(&format!("put last 1 --endpoints {}", service.endpoints[2]), 0, "revision");
    for name in NAMES {
        service.processes.kill(name);
    }
    for (at, name) in NAMES.into_iter().enumerate().take(2) {
        fs::remove_dir_all(service.processes.dir(name)).unwrap();
        fs::rename(volumes.processes.dir(name), service.processes.dir(name)).unwrap();
        service.start(at, "3");
    }
    service.write_keys("other/", 450, 100_000);
    for name in ["a", "b"] {
        service.processes.process(name).wait_for("saved a snapshot");
    }
    // After a restart, the Raft leader has no entries from before its snapshot.
    for (at, name) in NAMES.into_iter().enumerate().take(2) {
        service.processes.kill(name);
        service.start(at, "3");
    }

    service.start(2, "3");
    service.processes.process("c").wait_for("installed a snapshot");
    service.wait_for("status", |text| text.contains(ALARM));
    service.processes.kill("c");
    let files = fs::read_dir(service.processes.dir("c")).unwrap();
    let mut names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mark = names.find(|name| name.starts_with("unmerged.aside-")).unwrap();
    let (_, cluster) = mark.split_once('-').unwrap();
    service.check(&format!("backup c saved --aside {cluster}"), 0, "revision");
    for number in 0..200 {
        service.check(&format!("get saved only/{number}"), 0, "vvvvvvvvvv");
    }

    service.start(2, "3");
    service.wait_for_voters();
    service.wait_for("status --node c", |text| text.contains(ALARM));
    fs::remove_file(service.processes.dir("c").join(&mark)).unwrap();
    service.wait_for("status --node c", |text| text.contains("voter") && !text.contains(ALARM));
}

/// BST-30, CFG-13
#[test]
fn a_replica_whose_directory_is_deleted_can_be_backed_up() {
    let mut service = Service::new();
    service.start(0, "1");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    let mut client = service.command("client", "worker.pem");
    TestProcess::start("client", client.env("QUORATE_CLUSTER_TOKEN", "quorate")).succeeds();
    let client = TestProcess::start("client", client.env("QUORATE_CLUSTER_TOKEN", "quorate\n"));
    assert_fails(client, &[r#"has the cluster_token "quorate", and the client has "quorate\n""#]);

    fs::rename(service.processes.dir("a"), service.processes.dir("deleted")).unwrap();
    service.wait_for("status", |text| text.contains("deleted or replaced"));
    service.check_timeout("put after 1", 2, "back up the member");
    service.check("backup saved", 0, "revision");
    service.check("get saved from", 0, "worker");
}
