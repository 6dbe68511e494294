//! The state of a node, its members, and what an operator must do.

use std::time::Duration;

use super::Monitor;
use crate::admin::stopped::StateStatus;
use crate::api::Call;
use crate::base::codec::impl_encode;
use crate::base::ids::{ClusterId, NodeId, Term};
use crate::base::members::{MemberInfo, MemberList, MemberRole, MemberState, PromotionDelay};
use crate::base::status::Status;
use crate::error::Result;
use crate::requests::{Request, WaitStage};

/// How long the alarm about a slow call stays raised.
const SLOW_CALL_AGE: Duration = Duration::from_secs(60);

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
    /// See [`Status::is_ready`].
    pub is_ready: bool,
    /// The current Raft term.
    pub term: Term,
    /// `None` if a quorum has just confirmed the data. Otherwise the data is at least this old.
    pub data_age: Option<Duration>,
    /// The revisions and sizes of the node's state.
    pub store: StateStatus,
    /// The limit of [`live_bytes`](StateStatus::live_bytes) on this node.
    pub quota_bytes: u64,
    /// The intended number of voters.
    pub target_voters: usize,
    /// The members, in the order of their names.
    pub members: Vec<MemberSummary>,
    /// What needs the attention of an operator, the most urgent first.
    pub alarms: Vec<Alarm>,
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
    /// Whether the member is the leader.
    pub is_leader: bool,
    /// The [zone](crate::Config::zone).
    pub zone: Option<String>,
    /// The number of committed entries that the member lacks; `None` if the leader does not know.
    pub lag: Option<u64>,
    /// Why the member does not do its part. The text is for people.
    pub obstacle: Option<String>,
}

/// A condition that needs an operator. The texts are for people, and can change in any release.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Alarm {
    /// What is wrong.
    pub problem: String,
    /// What to do about it.
    pub remedy: String,
}

impl_encode!(struct NodeSummary {
    name, id, cluster, state, is_ready, term, data_age, store, quota_bytes, target_voters, members,
    alarms
});
impl_encode!(struct MemberSummary { id, name, address, role, is_leader, zone, lag, obstacle });
impl_encode!(struct Alarm { problem, remedy });

impl Alarm {
    pub(super) fn new(problem: impl Into<String>, remedy: &str) -> Self {
        Self { problem: problem.into(), remedy: remedy.to_owned() }
    }
}

impl NodeSummary {
    /// Waits briefly for a quorum, and describes the node.
    pub(super) fn new(monitor: &Monitor) -> Result<Self> {
        let node = &monitor.node;
        let handle = node.store();
        let timeout = handle.limits().election_timeout;
        let probe = Call::new(&handle, async |context| context.submit::<()>(Request::Probe).await);
        let is_confirmed = probe.timeout(timeout / 2).wait().is_ok();
        let data_age = if is_confirmed { None } else { Some(node.unconfirmed_for()) };

        let (store, list) =
            node.with_state(|core| (StateStatus::new(core.machine()), core.member_list()))?;
        let status = node.status();
        let describe = |member: &MemberInfo| MemberSummary {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            role: member.role,
            is_leader: list.leader == Some(member.id),
            zone: member.zone.clone(),
            lag: list.leader.and(member.lag),
            obstacle: obstacle_of(member, &list, &status, timeout),
        };
        let mut members: Vec<_> = list.members.iter().map(describe).collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));

        // If there is a slow call, omit the "no quorum has confirmed this node" alarm. The slow
        // call's alarm is more useful, because it names a cause.
        let slow_call = slow_call_alarm(monitor);
        let mut alarms = own_alarms(&status, !is_confirmed && slow_call.is_none());
        alarms.extend(slow_call);
        let others =
            members.iter().filter(|member| member.id != status.id && list.leader.is_some());
        alarms.extend(others.filter_map(|member| {
            let problem = format!("the member {:?} {}", member.name, member.obstacle.as_ref()?);
            let remedy = "stop no other member meanwhile; if this lasts, check that its process \
                          runs, and read its log";
            Some(Alarm::new(problem, remedy))
        }));
        let count = members.len();
        let wanted = list.target_voters;
        if status.is_ready && count < wanted {
            let remedy = "start more replicas, or run `quorate members set-voters`";
            let problem = format!("the cluster has {count} members for {wanted} voters");
            alarms.push(Alarm::new(problem, remedy));
        }

        Ok(Self {
            name: status.name,
            id: status.id,
            cluster: status.cluster,
            state: status.state,
            is_ready: status.is_ready,
            term: status.raft.term,
            data_age,
            store,
            quota_bytes: status.store.quota_bytes,
            target_voters: list.target_voters,
            members,
            alarms,
        })
    }
}

/// Describes what keeps `member` from working normally. The text is a phrase that follows the
/// member's name, such as "is not ready".
fn obstacle_of(
    member: &MemberInfo,
    list: &MemberList,
    own: &Status,
    election_timeout: Duration,
) -> Option<String> {
    if member.id == own.id && !own.is_ready {
        return Some("is not ready".to_owned());
    }
    if list.leader.is_none() {
        return Some("unknown, because there is no leader".to_owned());
    }
    let is_heard = member.last_heard.is_some_and(|age| age < election_timeout);
    let delay = match member.promotion_delay {
        _ if member.is_disk_full => PromotionDelay::DiskFull,
        Some(delay) if !member.has_final_role => delay,
        _ if is_heard || [list.leader, Some(own.id)].contains(&Some(member.id)) => return None,
        _ => PromotionDelay::Unreachable,
    };
    Some(delay.to_string())
}

/// Returns the alarms about this node.
///
/// The alarm for a missing confirmation by a quorum is included only if `reports_no_quorum` is set.
fn own_alarms(status: &Status, reports_no_quorum: bool) -> Vec<Alarm> {
    let Status { store, disk, checks, .. } = status;
    let obstacle = status.obstacle.as_deref().filter(|_| status.halted.is_none());
    let mut alarms =
        Vec::from_iter(obstacle.map(|text| Alarm::new("this node is not ready", text)));
    let mut add = |is_raised: bool, problem: &str, remedy: &str| {
        if is_raised {
            alarms.push(Alarm::new(problem, remedy));
        }
    };
    let halted = status.halted.as_deref();
    let is_nearly_full = store.live_bytes >= store.quota_bytes / 4 * 3;
    add(halted.is_some(), halted.unwrap_or_default(), "remove the cause, and restart the process");
    add(
        reports_no_quorum && status.is_ready,
        "no quorum has confirmed this node in time",
        "check the other members, the network and the disks",
    );
    add(
        checks.divergence_alarm,
        "the state of this member differs from that of a voter",
        "back up each member, and follow \"Diverged members\" in the guide to operations",
    );
    let percent = u128::from(store.live_bytes) * 100 / u128::from(store.quota_bytes.max(1));
    add(
        is_nearly_full || store.is_at_quota,
        &format!(
            "the live keys take {percent} % of the quota, beyond which writes and schedules fail"
        ),
        "find the largest prefixes with `quorate usage` and delete keys, or raise quota_bytes",
    );
    add(
        disk.is_full,
        "the disk of this member has no room, so writes that add data fail",
        "free space on the disk or enlarge it, or delete keys",
    );
    add(
        disk.damages > 0,
        &format!("this member has found damage in its files {} times", disk.damages),
        "the member repairs what it can: replace the disk",
    );
    add(
        status.healings > 0,
        "this node has lost its data, and has returned as a new member",
        "check that its volume is mounted and intact; a restart clears this alarm",
    );
    alarms
}

fn slow_call_alarm(monitor: &Monitor) -> Option<Alarm> {
    let (age, stages) = monitor.node.last_slow_call().filter(|(age, _)| *age < SLOW_CALL_AGE)?;
    let stage = stages.longest();
    let remedy = match stage {
        WaitStage::Queue => "send fewer or smaller writes at once, or give the process more cores",
        WaitStage::Disk => "check the disk of this member, and what else writes to it",
        WaitStage::Quorum => "check the network, and the disks and processes of the other members",
        WaitStage::Apply => "look for large transactions and deletions, and for a lack of cores",
    };
    let age = age.as_secs();
    let total = stages.total().as_millis();
    Some(Alarm::new(format!("{age} s ago, a call took {total} ms, mostly for {stage}"), remedy))
}
