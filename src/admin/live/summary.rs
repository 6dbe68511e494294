//! The state of a node, its members, and what an operator must do.

use std::time::Duration;

use super::Monitor;
use super::clients::{ClientVersion, list_versions};
use crate::admin::stopped::StateStatus;
use crate::api::{Call, Store};
use crate::base::alarm::{Alarm, AlarmKind};
use crate::base::codec::impl_encode;
use crate::base::ids::{ClusterId, NodeId, Term};
use crate::base::members::{MemberInfo, MemberRole, MemberState};
use crate::base::time::timeouts;
use crate::error::Result;
use crate::node::obstacle_of;
use crate::requests::read;

/// A node and its cluster, as the node knows them: see [`Admin::summary`](super::Admin::summary).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct NodeSummary {
    /// The name of the node.
    pub name: String,
    /// The id of its member.
    pub id: NodeId,
    /// The id of the cluster, or 0 while the node knows none.
    pub cluster: ClusterId,
    /// Whether the node takes part in the cluster.
    pub state: MemberState,
    /// Whether the node passes [`Node::check_readiness`](crate::Node::check_readiness) within half
    /// an election timeout, and its application does not [hold it](AlarmKind::ReadinessHeld).
    pub is_ready: bool,
    /// The current Raft term.
    pub term: Term,
    /// `None` if a quorum has just confirmed the data. Otherwise the data is at least this old.
    pub data_age: Option<Duration>,
    /// Whether no write can commit, although a quorum may still confirm reads: see
    /// [`MemberList::is_stalled`](crate::members::MemberList::is_stalled).
    pub is_stalled: bool,
    /// The revisions and sizes of the node's state.
    pub store: StateStatus,
    /// The limit of [`live_bytes`](StateStatus::live_bytes) on this node.
    pub quota_bytes: u64,
    /// The intended number of voters.
    pub target_voters: usize,
    /// The members, in the order of their names.
    pub members: Vec<MemberSummary>,
    /// The clients that count for [`Store::wait_for_version`]: up to 100 entries, the oldest
    /// version first. The list is empty unless the caller [may read all keys](Self::may_read_all).
    pub client_versions: Vec<ClientVersion>,
    /// The [alarms](crate::Node::alarms), without the names that the client may not read.
    pub alarms: Vec<Alarm>,
    /// Whether the client that has asked may read all keys. Otherwise its lists can be incomplete.
    pub may_read_all: bool,
}

/// A member in a [`NodeSummary`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct MemberSummary {
    /// The id.
    pub id: NodeId,
    /// The name.
    pub name: String,
    /// The address for the other members.
    pub address: String,
    /// Whether the member votes.
    pub role: MemberRole,
    /// Whether the member is the Raft leader.
    pub is_raft_leader: bool,
    /// The [zone](crate::Config::zone).
    pub zone: Option<String>,
    /// The [priority](crate::Config::voter_priority) for a vote and for the Raft leadership.
    pub voter_priority: u8,
    /// The [version of the application](crate::Config::application_version) that the member has
    /// last started with.
    pub application_version: Option<String>,
    /// How many committed entries the member lacks; `None` if the Raft leader does not know.
    pub lag: Option<u64>,
    /// Why the member does not do its part. The text is for people.
    pub obstacle: Option<String>,
}

impl_encode!(struct NodeSummary {
    name, id, cluster, state, is_ready, term, data_age, is_stalled, store, quota_bytes,
    target_voters, members, alarms, may_read_all; skip client_versions
});
impl_encode!(struct MemberSummary {
    id, name, address, role, is_raft_leader, zone, voter_priority, lag, obstacle;
    skip application_version
});

impl NodeSummary {
    /// Waits briefly for a quorum, and describes the node to the owner of `caller`.
    pub(super) fn new(monitor: &Monitor, caller: &Store) -> Result<Self> {
        let node = &monitor.node;
        let handle = node.store();
        let timeout = handle.backend_limits().election_timeout;
        let probe = Call::new(&handle, async |context| context.submit(read::Probe).await);
        let is_confirmed = probe.timeout(timeouts::SUMMARY_PROBE.of(timeout)).wait().is_ok();
        node.record_probe(is_confirmed);
        let data_age = if is_confirmed { None } else { Some(node.unconfirmed_for()) };

        let readable = caller.scope().readable();
        let (store, list, client_versions) = node.with_state(|core| {
            let versions =
                if readable.is_all() { list_versions(core.machine()) } else { Vec::new() };
            (StateStatus::new(core.machine()), core.member_list(), versions)
        })?;
        let (mut status, alarms) = node.status_and_alarms(&readable);
        // `wait_ready`, and so each readiness probe, needs the same confirmation.
        status.is_ready &= is_confirmed;
        let describe = |member: &MemberInfo| MemberSummary {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            role: member.role,
            is_raft_leader: list.leader == Some(member.id),
            zone: member.zone.clone(),
            voter_priority: member.voter_priority,
            application_version: member.application_version.clone(),
            lag: list.leader.and(member.lag),
            obstacle: obstacle_of(member, &list, &status, timeout),
        };
        let mut members: Vec<_> = list.members.iter().map(describe).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        // These two also fail the probe `/ready`, although the member does its part.
        let is_held = alarms.iter().any(|alarm| alarm.kind == AlarmKind::ReadinessHeld);
        let is_ready = status.is_ready && !is_held && !node.backend().has_room_only_elsewhere();

        Ok(Self {
            name: status.name,
            id: status.id,
            cluster: status.cluster,
            state: status.state,
            is_ready,
            term: status.raft.term,
            data_age,
            is_stalled: list.is_stalled,
            store,
            quota_bytes: status.store.quota_bytes,
            target_voters: list.target_voters,
            members,
            client_versions,
            alarms,
            may_read_all: readable.is_all(),
        })
    }

    /// Fills in the fields that the encoding leaves out, because members of the first release
    /// lack them and the CLI of the second release expects that encoding.
    pub(super) fn add_versions(&mut self, client_versions: Vec<ClientVersion>) {
        self.client_versions = client_versions;
        for member in &mut self.members {
            let stored = self.store.members.iter().find(|stored| stored.id == member.id);
            member.application_version =
                stored.and_then(|stored| stored.application_version.clone());
        }
    }
}
