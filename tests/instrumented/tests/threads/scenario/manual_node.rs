//! A node that does not start its threads automatically.
//!
//! A scenario either drives the node from the scenario's own threads, or starts the node's threads
//! explicitly.

use std::sync::Arc;
use std::time::Duration;

use super::LONG_TIMEOUT;
use super::disk::BlockingDisk;
use crate::api::Store;
use crate::base::entry::{ConfState, SnapshotMetadata};
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, Term};
use crate::cluster::members::{MemberPlan, OldFiles};
use crate::cluster::replication::MemberIdentity;
use crate::node::driver::directory::{create_member, first_state};
use crate::node::shared::NodeShared;
use crate::requests::{Backend, InitialData, LocalData, Response, Submission, SubmitMode, read};
use crate::state_machine::txn::PutCommand;
use crate::state_machine::{Command, EncodedCommand, Genesis, Member};
use crate::storage::{LockedDirs, StorageOptions};
use crate::sync;
use crate::sync::oneshot::Receiver;
use crate::{Config, Inbox, Lane, Node, NodeId, Peer, Result, Transport};

/// A transport that drops all envelopes, because no other member is running.
pub(super) struct NullTransport;

impl Transport for NullTransport {
    fn start(&self, _inbox: Inbox) {}

    fn members_changed(&self, _peers: &[Peer]) {}

    fn send(&self, _to: NodeId, _lane: Lane, _envelope: bytes::Bytes) {}

    fn send_to(&self, _address: &str, _message: bytes::Bytes) {}
}

/// A node whose threads are not running.
pub(super) struct ManualNode {
    pub(super) shared: Arc<NodeShared>,
    pub(super) disk: BlockingDisk,
}

/// Returns the configuration of the node `name`.
pub(super) fn config(name: &str, disk: &BlockingDisk) -> Config {
    Config::new(name, format!("/{name}"))
        .segment_bytes(64 << 10)
        .request_timeout(LONG_TIMEOUT)
        .vfs(Arc::new(disk.clone()))
}

/// Creates the directory of `name` in a cluster of "a" and "b", and returns the member's config.
pub(super) fn one_of_two(name: &str, disk: &BlockingDisk) -> Config {
    let members = [(1, "a"), (2, "b")].map(|(number, name)| Member {
        id: NodeId::new(number),
        name: name.to_owned(),
        address: name.to_owned(),
        incarnation: Some(Incarnation::new(number)),
        ..Member::default()
    });
    let node =
        members.iter().find(|member| member.name == name).expect("the name is that of a member").id;
    let identity =
        MemberIdentity { node, incarnation: Incarnation::new(node.get()), boot: BootId::new(1) };
    let conf = ConfState {
        voters: members.iter().map(|member| member.id).collect(),
        ..ConfState::default()
    };
    let genesis = Genesis {
        format: crate::base::format::Format::FIRST,
        cluster: ClusterId::new(7),
        members: members.into(),
        metadata: SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf },
        target_voters: 2,
        secret: 1,
    };
    let data = InitialData::default();
    let plan = MemberPlan { identity, genesis, data, old_files: OldFiles::None };
    let config = config(name, disk).voters(2);
    let options = StorageOptions {
        data_dir: config.data_dir.clone(),
        wal_dir: config.effective_wal_dir(),
        segment_bytes: config.segment_bytes,
        max_snapshots: config.max_snapshots,
    };
    let dirs = LockedDirs::lock(Arc::new(disk.clone()), options).expect("the directory is free");
    let state = first_state(disk, &plan).expect("there is no backup to read");
    create_member(&dirs, name, &plan, state.as_ref(), u64::MAX).expect("the disk works");
    config
}

impl ManualNode {
    /// Starts a run with a single-member cluster. The member is the leader and has no pending work.
    pub(super) fn leader() -> Self {
        Self::leader_with(|config| config)
    }

    /// Like [`leader`](Self::leader), but changes the configuration with `set`.
    pub(super) fn leader_with(set: impl FnOnce(Config) -> Config) -> Self {
        sync::begin();
        let disk = BlockingDisk::default();
        Self::leader_on(&disk, set(config("a", &disk).bootstrap_if_all_empty(true)))
    }

    /// Like [`leader`](Self::leader), but continues the current run, and uses an existing disk.
    pub(super) fn reopen_leader(disk: &BlockingDisk) -> Self {
        Self::leader_on(disk, config("a", disk))
    }

    fn leader_on(disk: &BlockingDisk, config: Config) -> Self {
        let manual = Self::open(disk, config, Box::new(NullTransport));
        while !manual.shared.leads_alone() || manual.shared.mailbox.has_input() {
            manual.settle();
        }
        manual
    }

    /// Starts a run with only one member of a two-member cluster, so there is no leader.
    pub(super) fn without_quorum() -> Self {
        sync::begin();
        let disk = BlockingDisk::default();
        Self::open(&disk, one_of_two("a", &disk), Box::new(NullTransport))
    }

    pub(super) fn open(disk: &BlockingDisk, config: Config, transport: Box<dyn Transport>) -> Self {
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
        Store::new(Arc::clone(&self.shared) as Arc<dyn Backend>)
    }
}

/// Submits a read, which does not need the disk.
pub(super) fn submit_read(
    shared: &NodeShared,
    mode: SubmitMode,
) -> Result<Receiver<Result<Response>>> {
    let (submission, response) = Submission::new(read::Barrier, LONG_TIMEOUT);
    shared.submit(submission, mode)?;
    Ok(response)
}

/// Submits a write.
pub(super) fn write(
    shared: &NodeShared,
    mode: SubmitMode,
    timeout: Duration,
) -> Result<Receiver<Result<Response>>> {
    let key = b"k"[..].into();
    let value = b"v"[..].into();
    let command = EncodedCommand::new(&Command::Put(PutCommand::new(key, value)));
    let (submission, response) = Submission::new(command, timeout);
    shared.submit(submission, mode)?;
    Ok(response)
}
