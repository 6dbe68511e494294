//! What the components of a replica share: settings, time, role, peers and the queue of outputs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::consensus::{ConsensusInit, RaftRole, RoleInfo};
use super::envelope::{EnvelopeAddress, EnvelopeBody};
use super::io::{Output, RequestId, Response, SnapshotFile};
use super::log_cache::KEPT_QUEUE_ITEMS;
use super::members::{DirectoryState, SecretSeed};
use super::peers::Peers;
use super::retention::RetentionPolicy;
use crate::agent::{AgentContext, AgentEvent, AgentSettings, Deadlines};
use crate::application_code::log_event;
use crate::error::{Error, ErrorKind};
use crate::format::{Format, FormatRange};
use crate::ids::{BootId, ClusterId, Incarnation, NodeId};
use crate::managed_lease::ManagedLease;
use crate::state_machine::{Origin, StateMachine};
use crate::time::Instant;

/// The part of the configuration that the replica uses.
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// The duration of a Raft tick: half a heartbeat interval.
    pub tick: Duration,
    pub heartbeat: Duration,
    pub election: Duration,
    pub snapshot_count: u64,
    pub snapshot_log_bytes: u64,
    pub snapshot_catchup_entries: u64,
    /// The space that a disk keeps free in addition to that for the next snapshot.
    pub disk_margin_bytes: u64,
    pub value_memory_bytes: u64,
    pub scrub_interval: Duration,
    pub max_message_bytes: usize,
    pub max_request_bytes: usize,
    /// The maximum number of revisions that a pinned read or a watcher can be behind. Garbage
    /// collection does not wait for slower readers.
    pub max_pinned_revisions: u64,
    /// The maximum size of the compacted history that only watchers need.
    pub max_watch_history_bytes: u64,
    pub retention: RetentionPolicy,
    /// The maximum size of the live data. The history may use what the live data leaves.
    pub quota_bytes: u64,
    /// The maximum number of changes that one entry makes. It must be the same on all members. Only
    /// tests use another value than [`MAX_CHANGES`](crate::state_machine::MAX_CHANGES).
    pub max_changes: usize,
    /// The maximum number of origins of clients, which likewise only tests change.
    pub max_origins: usize,
    pub name: String,
    /// The address of this member, if its configuration sets one.
    pub address: Option<String>,
    pub seeds: Vec<String>,
    pub token: String,
    /// The minimum number of voters of a cluster that this node founds.
    pub voters: usize,
    pub found_if_all_empty: bool,
    pub autopilot: bool,
    pub remove_after: Duration,
    pub promotion_delay: Duration,
    pub invitation_ttl: Duration,
    /// Zero if this member takes no part in state checks, except to respond.
    pub state_check_interval: Duration,
    /// The formats that the program supports, and those of them to which this member agrees.
    pub formats: FormatRange,
    pub agreed_formats: FormatRange,
}

impl ReplicaSettings {
    /// Returns the time after which an unanswered message is sent again: two heartbeat intervals.
    ///
    /// A lost message is detected only by this timeout.
    pub fn retry_interval(&self) -> Duration {
        self.heartbeat * 2
    }

    /// Returns the timeout of stalled transfers and internal writes: ten election timeouts.
    pub fn stall_timeout(&self) -> Duration {
        self.election * 10
    }
}

/// The identity that this node adds to each of its writes.
#[derive(Clone, Copy, Debug)]
pub struct NodeIdentity {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// Sequence numbers restart with each boot.
    pub boot: BootId,
}

impl NodeIdentity {
    /// Returns whether a write is from this boot of this member.
    pub fn has_made(&self, origin: &Origin) -> bool {
        (origin.node, origin.incarnation, origin.boot) == (self.node, self.incarnation, self.boot)
    }

    /// Returns the seed for the ids of read rounds, which confirm the leader before reads.
    ///
    /// The seed differs between members and between boots of one member, so messages of an earlier
    /// boot's read rounds never match those of the current boot.
    pub fn read_round_seed(&self) -> u64 {
        self.incarnation.get().wrapping_add(self.boot.get().wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }
}

/// The state restored from a member's disk, or the empty state of a node that searches.
pub struct RestoredMember {
    pub identity: NodeIdentity,
    pub cluster: ClusterId,
    pub consensus_init: ConsensusInit,
    pub machine: StateMachine,
    pub saved_snapshot: Option<SnapshotFile>,
    /// The size of the entries between the snapshot and the state of `machine`.
    pub applied_bytes: u64,
    pub directory: DirectoryState,
    pub seed: SecretSeed,
}

/// The numbers of rare events since the replica was opened, for the simulator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaCounters {
    /// Writes that were sent to a leader again.
    pub write_retries: RetryCounts,
    /// Read rounds and read-index requests that were repeated.
    pub read_retries: RetryCounts,
    /// Entries that were skipped because they had been applied already.
    pub repeated_entries: u64,
    /// Entries that were skipped because their sender no longer waits for them.
    pub superseded_entries: u64,
    /// Completed proposals to delete abandoned keys, including failed ones.
    pub deletions: u64,
    /// Received snapshots that replaced the state.
    pub installed_snapshots: u64,
}

/// The numbers of retries, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryCounts {
    /// Retries because the leader or the term changed.
    pub leader_changed: u64,
    /// Retries because no response arrived in time.
    pub timed_out: u64,
}

/// What the components of a replica share. They receive it as the parameter `cx`.
pub struct Context {
    pub settings: ReplicaSettings,
    pub identity: NodeIdentity,
    pub peers: Peers,
    /// The latest time that was passed to `handle`. Never decreases.
    pub now: Instant,
    /// As last reported by consensus.
    pub role: RoleInfo,
    /// Whether the state of this member is that of a cluster that accepts requests.
    pub is_open: bool,
    /// The format of the state of this member. Without a state, the oldest one that it supports.
    pub format: Format,
    pub counters: ReplicaCounters,
    /// Why this member takes no part in the cluster yet, for the errors of expired requests.
    pub obstacle: Option<String>,
    pub deadlines: Deadlines,
    outputs: VecDeque<Output>,
}

impl Context {
    pub fn new(
        settings: ReplicaSettings,
        identity: NodeIdentity,
        peers: Peers,
        now: Instant,
        role: RoleInfo,
    ) -> Self {
        Self {
            format: settings.formats.oldest(),
            settings,
            identity,
            peers,
            now,
            role,
            is_open: true,
            counters: ReplicaCounters::default(),
            obstacle: None,
            deadlines: Deadlines::default(),
            outputs: VecDeque::new(),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.role.role == RaftRole::Leader
    }

    // ---- outputs

    pub fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub fn output_count(&self) -> usize {
        self.outputs.len()
    }

    /// Frees the memory that a burst of outputs has left.
    pub fn shrink_outputs(&mut self) {
        self.outputs.shrink_to(KEPT_QUEUE_ITEMS);
    }

    /// Responds to a request.
    pub fn respond(&mut self, request_id: RequestId, response: Response) {
        self.outputs.push_back(Output::Respond { request_id, response });
    }

    /// Fails a request.
    pub fn fail(&mut self, request_id: RequestId, kind: ErrorKind, text: impl Into<String>) {
        self.respond(request_id, Response::Failed(Error::new(kind, text)));
    }

    /// Sends a message to another member.
    pub fn send(&mut self, to: NodeId, body: &EnvelopeBody) {
        self.peers.send(to, body, &mut self.outputs);
    }

    /// Sends a short message without the incarnation of this member.
    pub fn send_anonymously(&mut self, to: NodeId, body: &EnvelopeBody) {
        let from = EnvelopeAddress { incarnation: Incarnation::default(), ..self.peers.address };
        let envelope = body.seal(&from, to, Incarnation::default());
        self.push(Output::Send { to, lane: body.lane(), envelope });
    }

    /// Passes the list of the other members to the transport, if it has changed.
    pub fn publish_peers(&mut self) {
        self.peers.publish(&mut self.outputs);
    }

    /// Logs an event with the id of the cluster and the name of this member.
    ///
    /// An event reports a change of state, never a single request. `docs/metrics.md` lists them.
    /// Several nodes can run in one process, so each event names its cluster and its member.
    pub fn report(&self, event: impl FnOnce(ClusterId, String) + 'static) {
        let cluster = self.peers.address.cluster;
        let member = self.settings.name.clone();
        log_event(move || event(cluster, member));
    }
}

impl AgentContext for Context {
    fn now(&self) -> Instant {
        self.now
    }

    fn agent_settings(&self) -> AgentSettings {
        AgentSettings {
            retry_interval: self.settings.retry_interval(),
            stall_timeout: self.settings.stall_timeout(),
            max_request_bytes: self.settings.max_request_bytes,
        }
    }

    fn format(&self) -> Format {
        self.format
    }

    fn origin(&self, sequence: u64, watermark: u64) -> Origin {
        self.identity.origin(sequence, watermark)
    }

    fn route(&self) -> Option<u64> {
        self.role.leader.map(|_| self.role.term.get())
    }

    fn unavailability(&self) -> Option<String> {
        let obstacle = self.obstacle.as_ref().map(|obstacle| format!(": {obstacle}"));
        match (self.role.leader, obstacle) {
            (None, obstacle) => {
                Some(format!("while there was no leader{}", obstacle.unwrap_or_default()))
            }
            (Some(_), obstacle) => obstacle.map(|it| format!("before the cluster was ready{it}")),
        }
    }

    fn deadlines(&mut self) -> &mut Deadlines {
        &mut self.deadlines
    }

    fn respond(&mut self, request_id: RequestId, response: Response) {
        Self::respond(self, request_id, response);
    }

    fn report_lost(&mut self, lease: Arc<ManagedLease>) {
        self.push(Output::LeaseLost(lease));
    }

    fn count(&mut self, event: AgentEvent) {
        *match event {
            AgentEvent::RetryAfterTimeout => &mut self.counters.write_retries.timed_out,
            AgentEvent::RetryOnNewRoute => &mut self.counters.write_retries.leader_changed,
            AgentEvent::Deletion => &mut self.counters.deletions,
        } += 1;
    }
}

/// A clock that counts the Raft ticks that are due: two per heartbeat interval.
///
/// After a pause (the process was stopped, or the machine slept), most of the missed ticks are
/// skipped. Otherwise this node could start an election only because of its own pause, before it
/// has processed the heartbeats that arrived meanwhile.
#[derive(Debug)]
pub struct Timekeeper {
    tick: Duration,
    /// When the next tick is due.
    pub next_tick: Instant,
    /// The maximum number of ticks returned at once: fewer than an election timeout.
    max_burst: u32,
}

impl Timekeeper {
    pub fn new(now: Instant, tick: Duration, election_ticks: usize) -> Self {
        let max_burst =
            u32::try_from(election_ticks / 4).expect("consensus limits the ticks").max(1);
        Self { tick, next_tick: now.after(tick), max_burst }
    }

    /// Returns the number of ticks that became due since the last call.
    pub fn take_due(&mut self, now: Instant) -> u32 {
        let mut ticks = 0;
        while self.next_tick <= now {
            if ticks == self.max_burst {
                self.next_tick = now.after(self.tick);
                return ticks;
            }
            self.next_tick = self.next_tick.after(self.tick);
            ticks += 1;
        }
        ticks
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::config::MIN_MESSAGE_BYTES;
    use crate::ids::Term;
    use crate::membership::ClusterView;
    use crate::state_machine::{Member, Membership};

    /// Returns the default timers, and the lowest value of every limit.
    pub fn test_settings() -> ReplicaSettings {
        let second = Duration::from_secs(1);
        ReplicaSettings {
            tick: second / 20,
            heartbeat: second / 10,
            election: second,
            snapshot_count: 0,
            snapshot_log_bytes: 0,
            disk_margin_bytes: 0,
            snapshot_catchup_entries: 0,
            value_memory_bytes: 0,
            scrub_interval: second,
            max_message_bytes: MIN_MESSAGE_BYTES,
            max_request_bytes: MIN_MESSAGE_BYTES,
            max_pinned_revisions: 0,
            max_watch_history_bytes: 0,
            retention: RetentionPolicy::default(),
            quota_bytes: 0,
            max_changes: 0,
            max_origins: 0,
            name: String::new(),
            address: None,
            seeds: Vec::new(),
            token: String::new(),
            voters: 1,
            found_if_all_empty: false,
            autopilot: false,
            remove_after: second,
            promotion_delay: second,
            invitation_ttl: second,
            state_check_interval: Duration::ZERO,
            formats: FormatRange::SUPPORTED,
            agreed_formats: FormatRange::SUPPORTED,
        }
    }

    /// Returns the context of member 1, which follows member 2 in term 4. There are three members.
    pub fn context() -> Context {
        let settings = test_settings();
        let (node, incarnation) = (NodeId::new(1), Incarnation::new(9));
        let max_message_bytes = settings.max_message_bytes;
        let address = EnvelopeAddress {
            format: Format::FIRST,
            cluster: ClusterId::new(7),
            node,
            incarnation,
            max_message_bytes,
        };
        let leader = Some(NodeId::new(2));
        let role = RoleInfo { role: RaftRole::Follower, term: Term::new(4), leader };
        let identity = NodeIdentity { node, incarnation, boot: BootId::new(3) };
        let mut peers = Peers::new(address, ClusterView::default());
        let member = |id| Member {
            id: NodeId::new(id),
            address: id.to_string(),
            incarnation: Some(incarnation),
            ..Member::default()
        };
        peers.update(&Membership::new((1..=3).map(member)));
        Context::new(settings, identity, peers, Instant::default(), role)
    }

    /// Removes all outputs, and returns the ids of the requests among them that have a response.
    pub fn take_responses(cx: &mut Context) -> Vec<u64> {
        let outputs = std::iter::from_fn(|| cx.next_output());
        let response = |output| match output {
            Output::Respond { request_id, .. } => Some(request_id.0),
            _ => None,
        };
        outputs.filter_map(response).collect()
    }

    #[test]
    fn ticks_are_regular_and_few_after_a_long_pause() {
        let tick = Duration::from_nanos(10);
        let mut time = Timekeeper::new(Instant::default(), tick, 20);
        assert_eq!(time.take_due(Instant::from_nanos(9)), 0);
        assert_eq!(time.take_due(Instant::from_nanos(10)), 1);
        assert_eq!(time.take_due(Instant::from_nanos(35)), 2);
        let ticks = time.take_due(Instant::from_nanos(1_000_000));
        assert_eq!(ticks, 5, "a quarter of an election timeout");
        assert_eq!(time.next_tick, Instant::from_nanos(1_000_010));
    }
}
