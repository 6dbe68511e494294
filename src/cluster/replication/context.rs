//! What the components of a replica share: settings, time, role, peers and the queue of outputs.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::inbound::DroppedEnvelopes;
use super::liveness::LeaderContact;
use super::log_cache::KEPT_QUEUE_ITEMS;
use super::peers::{Detour, Peers};
use super::repair::RepairCounts;
use super::settings::ReplicationSettings;
use crate::base::application_code::log_event;
use crate::base::codec::impl_encode;
use crate::base::format::Format;
use crate::base::ids::{BootId, ClusterId, Incarnation, NodeId, Term};
use crate::base::time::{Instant, timeouts};
use crate::cluster::consensus::{ConsensusRole, RoleInfo};
use crate::cluster::envelope::{EnvelopeAddress, EnvelopeBody};
use crate::cluster::io::{Output, RequestId, Response};
use crate::error::{Error, ErrorKind};
use crate::requests::{AgentContext, AgentEvent, AgentSettings, Deadlines, ManagedLease};
use crate::state_machine::{Command, Membership, Origin, StateMachine, StopStage, set_header};

/// The identity that this node adds to each of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// The current boot. It is part of the identity because the sequence numbers of writes restart
    /// with each boot.
    pub boot: BootId,
}

impl_encode!(struct MemberIdentity { node, incarnation, boot });

impl MemberIdentity {
    pub(super) fn origin(&self, sequence: u64, watermark: u64) -> Origin {
        let Self { node, incarnation, boot } = *self;
        Origin { node, incarnation, boot, sequence, watermark }
    }

    /// Returns whether a write is from this boot of this member.
    pub fn has_made(&self, origin: &Origin) -> bool {
        (origin.node, origin.incarnation, origin.boot) == (self.node, self.incarnation, self.boot)
    }
}

/// Which components an event-loop iteration must run. After a tick, it runs all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DueWork {
    /// No input has arrived since the last iteration.
    None,
    /// Run writes, reads, leases and consensus, because requests have arrived or a log write has
    /// become durable.
    Requests,
    /// Also run membership, snapshots, the log cache and watchers, for example because an entry was
    /// applied.
    All,
}

/// The numbers of rare events since the node was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreCounters {
    /// Writes that were sent to a leader again.
    pub write_retries: RetryCounts,
    /// Read rounds and read-index requests that were repeated.
    pub read_retries: RetryCounts,
    /// Entries that were skipped because they had been applied already.
    pub repeated_entries: u64,
    /// Entries that were skipped because their sender no longer waits for them.
    pub superseded_entries: u64,
    /// The number of completed proposals to delete abandoned keys. Failed proposals count too.
    pub deletions: u64,
    /// Received snapshots that replaced the state.
    pub installed_snapshots: u64,
    /// State checks that ended while at least one voter's hash was missing.
    pub incomplete_checks: u64,
    /// Probes that this node has sent.
    pub probes: u64,
    pub repairs: RepairCounts,
    pub dropped: DroppedEnvelopes,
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
    pub settings: ReplicationSettings,
    pub identity: MemberIdentity,
    pub peers: Peers,
    /// The latest time that was passed to `handle`. Never decreases.
    pub now: Instant,
    /// This member's Raft role, the term and the leader, as last reported by consensus.
    pub role: RoleInfo,
    pub(super) leader_contact: LeaderContact,
    /// This member's address, from the latest member list that contained this member.
    pub recorded_address: String,
    /// Whether this boot has ever been [admitted](crate::cluster::members::Admission) as this
    /// member.
    pub was_admitted: bool,
    /// Whether the log contains the entry with which this member announces its current boot.
    pub is_announced: bool,
    /// Whether the application does its work, as far as the host has said.
    pub is_serving: bool,
    /// Whether the host has [begun to stop](crate::Node::begin_stop) the node.
    pub is_stopping: bool,
    /// Whether the node is closing, and so must not become a new member.
    pub is_closing: bool,
    /// When the transport last delivered a message, or `None` if it has delivered none.
    pub received_at: Option<Instant>,
    /// The work that the next iteration must do.
    pub due: DueWork,
    /// Whether the cluster accepts requests, according to the state of this member.
    pub is_open: bool,
    /// The format of this member's state machine, or format 1 if the member has no state yet.
    pub format: Format,
    pub counters: CoreCounters,
    /// The reason why this member takes no part in the cluster yet. It is included in the errors of
    /// requests that time out.
    pub obstacle: Option<String>,
    pub deadlines: Deadlines,
    outputs: VecDeque<Output>,
}

impl Context {
    pub fn new(
        settings: ReplicationSettings,
        identity: MemberIdentity,
        peers: Peers,
        now: Instant,
    ) -> Self {
        Self {
            format: Format::FIRST,
            settings,
            identity,
            peers,
            now,
            role: RoleInfo { role: ConsensusRole::Follower, term: Term::default(), leader: None },
            leader_contact: LeaderContact::default(),
            recorded_address: String::new(),
            was_admitted: false,
            is_announced: false,
            is_open: true,
            is_serving: true,
            is_stopping: false,
            is_closing: false,
            received_at: None,
            due: DueWork::All,
            counters: CoreCounters::default(),
            obstacle: None,
            deadlines: Deadlines::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the context that this node uses after it becomes a new member. Most fields are
    /// reset.
    pub fn for_new_member(&mut self, identity: MemberIdentity, peers: Peers) -> Self {
        Self {
            is_serving: self.is_serving,
            is_stopping: self.is_stopping,
            is_closing: self.is_closing,
            received_at: self.received_at,
            counters: self.counters,
            deadlines: std::mem::take(&mut self.deadlines),
            outputs: std::mem::take(&mut self.outputs),
            ..Self::new(self.settings.clone(), identity, peers, self.now)
        }
    }

    pub fn is_leader(&self) -> bool {
        self.role.role == ConsensusRole::Leader
    }

    pub fn stop_stage(&self) -> StopStage {
        if self.is_closing {
            StopStage::Closing
        } else if self.is_stopping {
            StopStage::Finishing
        } else {
            StopStage::Running
        }
    }

    /// Returns whether `machine` belongs to this node's current member, rather than to a member
    /// that the node ran earlier.
    pub fn owns(&self, machine: &StateMachine) -> bool {
        machine.members().get(self.identity.node).is_some()
    }

    /// Encodes a command that this leader proposes only once, and never retries.
    pub(in crate::cluster) fn encode_once(&self, command: &Command) -> Bytes {
        let mut payload = command.encode();
        set_header(&mut payload, self.format, &self.identity.origin(0, 0));
        payload.freeze()
    }

    // ---- peers

    /// Returns the address at which the other nodes reach this one.
    pub fn own_address(&self) -> &str {
        let settings = &self.settings;
        let recorded = Some(&self.recorded_address).filter(|address| !address.is_empty());
        let claimed = settings.address.as_ref().filter(|_| !self.is_announced);
        claimed.or(recorded).unwrap_or(&settings.name)
    }

    /// Redirects a member's messages to `address` for a limited time. `None` ends this detour.
    ///
    /// A member with a new address repeats its hellos until the log records that address. Each
    /// hello renews the detour. If the hellos stop earlier, the detour expires.
    ///
    /// Does nothing if this would change a route that is still [fixed](timeouts::FIXED_ROUTE).
    pub fn set_detour(&mut self, id: NodeId, address: Option<&String>) {
        if !self.peers.is_member(id) {
            return;
        }
        let peer = self.peers.by_id.get_mut(&id).expect("a member is a peer");
        if address.unwrap_or(&peer.address) != peer.route() {
            if peer.has_new_route(self.now, timeouts::FIXED_ROUTE.of(self.settings.election)) {
                return;
            }
            peer.route_changed_at = Some(self.now);
        }
        let until = self.now.after(timeouts::DETOUR.of(self.settings.election));
        let other_address = address.filter(|address| **address != peer.address);
        peer.detour = other_address.map(|address| Detour { address: address.clone(), until });
        self.publish_peers();
    }

    /// Adopts the current members, and passes the list of the other members to the transport.
    pub fn update_peers(&mut self, members: &Membership) {
        self.peers.update(members);
        let MemberIdentity { node, boot, .. } = self.identity;
        // Another node may have started from a copy of this data directory, and taken over this
        // member's id. The member list then has the other node's address, which this node must not
        // adopt.
        let is_superseded = members.get(node).is_some_and(|own| boot.contradicts(own.boot));
        if !is_superseded && let Some(own) = self.peers.by_id.get(&node) {
            self.recorded_address.clone_from(&own.address);
        }
        self.publish_peers();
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

    /// Frees the spare capacity of the output queue after a burst.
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

    /// Sends a short message without the incarnation and the boot of this member.
    pub fn send_anonymously(&mut self, to: NodeId, body: &EnvelopeBody) {
        let incarnation = Incarnation::default();
        let boot = BootId::default();
        let from = EnvelopeAddress { incarnation, boot, ..self.peers.address };
        let envelope = body.seal(&from, to, incarnation, boot);
        self.push(Output::Send { to, lane: body.lane(), envelope });
    }

    /// Passes the list of the other members to the transport, if it has changed.
    pub fn publish_peers(&mut self) {
        self.peers.publish(&mut self.outputs);
    }

    /// Logs an event with the id of the cluster and the name of this member.
    ///
    /// An event reports a change of state, never a single request. `docs/reference/metrics.md`
    /// lists all events. Several nodes can run in one process, so each event names its cluster and
    /// its member.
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
            write_timeout: self.settings.give_up_timeout(),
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
                Some(format!("while there was no Raft leader{}", obstacle.unwrap_or_default()))
            }
            (Some(_), obstacle) => {
                obstacle.map(|suffix| format!("before the cluster was ready{suffix}"))
            }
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
        match event {
            AgentEvent::RetryAfterTimeout => self.counters.write_retries.timed_out += 1,
            AgentEvent::RetryOnNewRoute => self.counters.write_retries.leader_changed += 1,
            AgentEvent::Deletion => self.counters.deletions += 1,
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::base::members::ClusterView;
    use crate::cluster::replication::test_settings;
    use crate::state_machine::Member;

    /// Returns the context of member 1, which follows member 2 in term 4. There are three members.
    pub fn context() -> Context {
        let settings = test_settings();
        let node = NodeId::new(1);
        let incarnation = Incarnation::new(9);
        let max_message_bytes = settings.max_message_bytes;
        let address = EnvelopeAddress {
            format: Format::FIRST,
            cluster: ClusterId::new(7),
            node,
            incarnation,
            boot: BootId::new(3),
            max_message_bytes,
        };
        let leader = Some(NodeId::new(2));
        let role = RoleInfo { role: ConsensusRole::Follower, term: Term::new(4), leader };
        let identity = MemberIdentity { node, incarnation, boot: BootId::new(3) };
        let mut peers = Peers::new(address, ClusterView::default());
        let member = |id| Member {
            id: NodeId::new(id),
            address: id.to_string(),
            incarnation: Some(incarnation),
            ..Member::default()
        };
        peers.update(&Membership::new((1..=3).map(member)));
        Context { role, ..Context::new(settings, identity, peers, Instant::default()) }
    }

    /// BST-22
    #[test]
    fn a_superseded_host_does_not_take_the_address_of_its_copy() {
        let mut cx = context();
        let mut announce = |boot, address: &str| {
            let id = cx.identity.node;
            let boot = BootId::new(boot);
            let address = address.to_owned();
            let own = Member { id, address, boot, ..Member::default() };
            cx.update_peers(&Membership::new([own]));
            cx.own_address().to_owned()
        };
        assert_eq!(announce(2, "before"), "before");
        assert_eq!(announce(3, "host"), "host");
        assert_eq!(announce(4, "copy"), "host");
        assert_eq!(announce(1 << 32 | 3, "copy"), "host");
    }

    /// Removes all outputs, and returns the request id of each `Output::Respond`.
    pub fn take_responses(cx: &mut Context) -> Vec<u64> {
        let outputs = std::iter::from_fn(|| cx.next_output());
        let response = |output| match output {
            Output::Respond { request_id, .. } => Some(request_id.0),
            _ => None,
        };
        outputs.filter_map(response).collect()
    }
}
