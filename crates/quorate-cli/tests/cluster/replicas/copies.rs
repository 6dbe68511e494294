//! Copies of the directories run with the credentials of the original, and a directory is deleted.

use std::fs;
use std::process::Command;

use quorate_tcp::internals::{ProcessCluster, ProcessSignal, TestProcess};

use super::{Service, assert_fails};
use crate::{NAMES, ports};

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
    original.check("put after copy --timeout 60", 0, "revision");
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
    original.check("put without copy --timeout 60", 0, "revision");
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
    copy.check("put history copy --timeout 60", 0, "revision");
    for name in NAMES {
        original.processes.process(name).signal(ProcessSignal::Resume);
    }
    original.check("put history original --timeout 60", 0, "revision");

    original.processes.kill("c");
    copy.processes.kill("c");
    copy.addresses[2].clone_from(&original.addresses[2]);
    copy.start(2, "3");
    original.wait_for("status", |text| text.contains("rejects this member"));
    for (service, history) in [(&original, "original"), (&copy, "copy")] {
        service.check("put more 1 --timeout 60", 0, "revision");
        service.check("get history --timeout 60", 0, history);
    }
}

/// BST-30, CFG-13
#[test]
fn a_replica_whose_directory_is_deleted_can_be_backed_up() {
    let mut service = Service::new();
    service.start(0, "1");
    service.check("bootstrap --node a", 0, "has bootstrapped");
    let mut client = service.command("client", "worker.pem");
    TestProcess::start("client", client.env("QUORATE_CLUSTER_TOKEN", "quorate")).succeeds();
    let client = TestProcess::start("client", client.env("QUORATE_CLUSTER_TOKEN", "staging"));
    assert_fails(client, &["has the cluster_token"]);

    fs::rename(service.processes.dir("a"), service.processes.dir("deleted")).unwrap();
    service.wait_for("status", |text| text.contains("deleted or replaced"));
    service.check("put after 1 --timeout 2", 2, "back up the member");
    service.check("backup saved", 0, "revision");
    service.check("get saved from", 0, "worker");
}
