//! What an application does with its node: supervise it and report it.

use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use quorate::{Config, ErrorKind, LocalNetwork, Node, Transport};

use super::cluster::{ClusterChecks, TIMEOUT, open, open_with};
use super::faults::FaultyDisk;

struct WakeSignal(Sender<()>);

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.0.send(()).unwrap();
    }
}

#[test]
fn halted_wakes_its_task_and_returns_the_cause() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| config.vfs(disk.clone()));
    cluster.store_at(0).put("k", "v").wait().unwrap();
    let (sender, woken) = channel();
    let waker = Waker::from(Arc::new(WakeSignal(sender)));
    let mut halted = pin!(cluster.at(0).halted());
    assert!(halted.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

    faults.fail_syncs("injected failure of the disk");
    cluster.store_at(0).put("k", "v").wait().unwrap_err();
    woken.recv_timeout(TIMEOUT).unwrap();
    for error in [futures_executor::block_on(halted), cluster.at(0).halted().wait()] {
        assert_eq!(error.kind(), ErrorKind::Halted, "{error}");
        assert!(error.to_string().contains("injected failure"), "{error}");
    }
}

#[test]
fn halted_also_ends_with_a_dropped_node() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new("a", dir.path()).bootstrap_if_all_empty(true);
    let transport: Box<dyn Transport> = Box::new(LocalNetwork::new().endpoint());
    let node = Node::open(config.clone(), transport).wait().unwrap();
    assert!(node.halted().wait_timeout(Duration::ZERO).is_none());
    let halted = node.halted();
    drop(node);
    Node::open(config, LocalNetwork::new().endpoint()).wait().expect("the directory is free");
    assert_eq!(halted.wait().kind(), ErrorKind::Closed);
}

#[test]
fn the_status_and_the_members_can_be_serialized() {
    let cluster = open(1);
    let node = cluster.at(0);
    node.wait_ready(TIMEOUT).wait().unwrap();
    let status = serde_json::to_value(node.status()).unwrap();
    assert_eq!((&status["raft"]["role"], &status["state"]), (&"leader".into(), &"active".into()));
    assert_eq!(status["store"]["revision"], 1);
    assert_eq!(status["id"], node.id().to_string());
    assert_eq!(serde_json::from_value(status["id"].clone()).ok(), Some(node.id()));
    let list = serde_json::to_value(node.members().list().wait().unwrap()).unwrap();
    assert_eq!((&list["members"][0]["role"], &list["leader"]), (&"voter".into(), &status["id"]));
}
