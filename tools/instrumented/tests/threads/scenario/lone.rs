//! A node without threads. A scenario runs it on its own threads, and can start the node's threads.

use std::sync::Arc;
use std::time::Duration;

use super::PATIENCE;
use super::disk::Disk;
use crate::api::Store;
use crate::node::node_api::{NodeApi, Request, SubmitMode};
use crate::node::shared::NodeShared;
use crate::state_machine::txn::PutCommand;
use crate::state_machine::{Command, CommandResponse};
use crate::sync::oneshot::{self, Receiver};
use crate::{Config, Inbox, Lane, Node, NodeId, Peer, Result, Transport, sync};

/// A transport that drops all envelopes, because no other member is running.
struct Internal;

impl Transport for Internal {
    fn start(&self, _inbox: Inbox) {}

    fn members_changed(&self, _peers: &[Peer]) {}

    fn send(&self, _to: NodeId, _lane: Lane, _envelope: bytes::Bytes) {}
}

/// A node whose threads are not running.
pub(super) struct Lone {
    pub(super) shared: Arc<NodeShared>,
    pub(super) disk: Disk,
}

/// Returns the configuration of the member `name` in a cluster with these members.
pub(super) fn config(name: &str, members: &[&str], disk: &Disk) -> Config {
    Config::new(name, format!("/{name}"))
        .initial_cluster(members.iter().map(|member| (*member, *member)))
        .segment_bytes(64 << 10)
        .request_timeout(PATIENCE)
        .vfs(Arc::new(disk.clone()))
}

impl Lone {
    /// Starts a run with the only member of a cluster. It leads, and has no pending work.
    pub(super) fn lead() -> Self {
        Self::lead_with(|config| config)
    }

    /// Like [`lead`](Self::lead), but changes the configuration with `set`.
    pub(super) fn lead_with(set: impl FnOnce(Config) -> Config) -> Self {
        sync::begin();
        let disk = Disk::default();
        Self::lead_on(&disk, set(config("a", &["a"], &disk)))
    }

    /// Like [`lead`](Self::lead), but within a run, and on a disk that may contain files already.
    pub(super) fn lead_again(disk: &Disk) -> Self {
        Self::lead_on(disk, config("a", &["a"], disk))
    }

    fn lead_on(disk: &Disk, config: Config) -> Self {
        let lone = Self::open(disk, config, Box::new(Internal));
        while !lone.shared.leads_alone() || lone.shared.mailbox.has_input() {
            lone.settle();
        }
        lone
    }

    /// Starts a run with one of two members. The other one is not running, so there is no leader.
    pub(super) fn half() -> Self {
        sync::begin();
        let disk = Disk::default();
        Self::open(&disk, config("a", &["a", "b"], &disk), Box::new(Internal))
    }

    pub(super) fn open(disk: &Disk, config: Config, transport: Box<dyn Transport>) -> Self {
        let shared = NodeShared::open(config, transport).expect("the directory is valid");
        Self { shared, disk: disk.clone() }
    }

    /// Starts the threads of the node.
    pub(super) fn run(self) -> Node {
        Node::start(self.shared).expect("the threads start")
    }

    /// Processes all input and writes the log on this thread, until no work is left.
    pub(super) fn settle(&self) {
        NodeShared::run_event_loop(&self.shared);
        while self.shared.log.write_batch(&self.shared).expect("the disk works") {
            NodeShared::run_event_loop(&self.shared);
        }
    }

    pub(super) fn store(&self) -> Store {
        Store::new(Arc::clone(&self.shared) as Arc<dyn NodeApi>)
    }
}

/// Submits a read, which does not need the disk.
pub(super) fn ask(shared: &NodeShared, then: SubmitMode) -> Result<Receiver<Result<()>>> {
    let (reply, answer) = oneshot::channel();
    shared.submit(Request::Read { timeout: PATIENCE, response: reply }, then)?;
    Ok(answer)
}

/// Submits a write.
pub(super) fn write(
    shared: &NodeShared,
    then: SubmitMode,
    timeout: Duration,
) -> Result<Receiver<Result<CommandResponse>>> {
    let (key, value) = (b"k"[..].into(), b"v"[..].into());
    let payload = Command::Put(PutCommand::new(key, value)).encode();
    let (reply, answer) = oneshot::channel();
    shared.submit(Request::Write { payload, timeout, response: reply }, then)?;
    Ok(answer)
}
