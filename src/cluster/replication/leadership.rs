//! Changes of the leader: the leaders that this member has known, and transfers of the leadership.

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::disk::peer_room;
use crate::base::ids::{NodeId, Term};
use crate::base::time::{Instant, timeouts};
use crate::cluster::consensus::{Consensus, ConsensusRole, Message};
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::io::{RequestId, Response};
use crate::cluster::members::{MemberHealth, Standing, Standings};
use crate::config::TICKS_PER_HEARTBEAT;
use crate::error::{Error, ErrorKind};
use crate::requests::AgentContext;
use crate::state_machine::{StateMachine, StopStage};

/// The leaders that this member has known.
#[derive(Debug, Default)]
pub struct LeaderHistory {
    last: Option<KnownLeader>,
    /// The last member that this one has asked to take over, with the term of the request.
    last_successor: Option<KnownLeader>,
    /// How often `last` has changed.
    pub changes: u64,
    /// When this member last knew a leader, or when it started. `None` before the first input.
    pub last_known_at: Option<Instant>,
    /// Whether there had been no leader for three election timeouts at the last update.
    pub is_missing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KnownLeader {
    id: NodeId,
    term: Term,
}

impl LeaderHistory {
    /// Returns the leader of `term`, even if this member no longer knows a current leader.
    pub fn leader_of(&self, term: Term) -> Option<NodeId> {
        self.last.filter(|last| last.term == term).map(|last| last.id)
    }

    /// Records the current leader. Returns whether there has been none for three election timeouts.
    pub fn update(&mut self, cx: &Context) -> bool {
        if cx.role.leader.is_some() {
            self.last_known_at = Some(cx.now);
        }
        let last_known_at = *self.last_known_at.get_or_insert(cx.now);
        let is_missing =
            cx.now.since(last_known_at) >= timeouts::LEADER_MISSING.of(cx.settings.election);
        if is_missing && !self.is_missing {
            cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, "the cluster has no Raft leader, so writes have to wait"
                );
            });
        }
        self.is_missing = is_missing;
        is_missing
    }

    /// Records the leader, and logs it if the leader or term is new, or if a missing leader is
    /// back.
    pub fn on_role_changed(&mut self, cx: &Context) {
        let Some(id) = cx.role.leader else { return };
        let term = cx.role.term;
        let current = Some(KnownLeader { id, term });
        let is_new = self.last != current;
        self.last = current;
        self.changes += u64::from(is_new);
        if is_new || self.is_missing {
            let leader = cx.peers.name(id);
            cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, leader, %term, "the cluster has a Raft leader");
            });
        }
    }
}

/// A transfer of the leadership that a caller has requested.
#[derive(Debug)]
pub struct LeadershipTransfer {
    /// `None` after the call has timed out. Consensus continues the transfer nevertheless.
    caller: Option<TransferCaller>,
    to: NodeId,
    /// Whether the caller has chosen `to`. A closing node only needs any successor.
    is_explicit: bool,
    /// When the transfer has certainly failed, unless `to` leads.
    ends_at: Instant,
}

#[derive(Debug)]
struct TransferCaller {
    request_id: RequestId,
    /// At most [`LeadershipTransfer::ends_at`].
    deadline: Instant,
}

impl LeadershipTransfer {
    /// Returns whether the member `id` is to keep the leadership, whatever its priority is.
    fn chooses(&self, id: NodeId) -> bool {
        self.is_explicit && self.to == id
    }
}

const TRANSFER_IN_PROGRESS: &str = "another Raft leadership transfer is in progress";

/// Starts and ends transfers of the leadership.
pub struct LeadershipHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    history: &'a mut LeaderHistory,
    consensus: &'a mut Consensus,
    health: &'a mut MemberHealth,
    transfer: &'a mut Option<LeadershipTransfer>,
}

impl<'a> LeadershipHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, leader_history: history, .. } = serving;
        let RaftReplica { consensus, health, transfer, .. } = replica;
        Self { cx, machine, history, consensus, health, transfer }
    }

    /// Starts a transfer for a caller.
    pub fn start_transfer(
        &mut self,
        request_id: RequestId,
        to: NodeId,
        is_explicit: bool,
        deadline: Instant,
    ) {
        let cx = &mut *self.cx;
        if !cx.is_leader() {
            refuse_transfer(cx, request_id);
        } else if !self.machine.conf().voters.contains(&to) {
            let text = format!("member {to} cannot become the Raft leader: it is not a voter");
            cx.respond(request_id, Response::Failed(Error::invalid(text)));
        } else if is_explicit && self.health.stability.is_transferring(cx) {
            // The request to campaign may have left, and would not tell its receiver of the choice.
            cx.fail(request_id, ErrorKind::Unavailable, TRANSFER_IN_PROGRESS);
        } else if to == cx.identity.node {
            self.health.stability.chosen_term = Some(cx.role.term);
            cx.respond(request_id, Response::Done);
        } else if self.transfer.as_ref().is_some_and(|transfer| transfer.caller.is_some()) {
            cx.fail(request_id, ErrorKind::Unavailable, TRANSFER_IN_PROGRESS);
        } else if let Err(error) = self.consensus.transfer_leadership(to) {
            cx.respond(request_id, Response::Failed(error));
        } else {
            // Wait for at most two election timeouts. Consensus cancels the transfer after one, but
            // the target may have started an election by then, which needs a little more time.
            let ends_at = cx.now.after(timeouts::LEADER_TRANSFER.of(cx.settings.election));
            let deadline = deadline.min(ends_at);
            cx.add_deadline(deadline);
            let caller = Some(TransferCaller { request_id, deadline });
            *self.transfer = Some(LeadershipTransfer { caller, to, is_explicit, ends_at });
        }
    }

    /// Notes that a caller has chosen this member, if the request has made it campaign.
    pub fn on_chosen(&mut self, previous_term: Term) {
        let role = self.consensus.role();
        if role.term > previous_term && role.role != ConsensusRole::Follower {
            self.health.stability.chosen_term = Some(role.term);
        }
    }

    /// Returns the voter to which this leader should hand over now, because of its fitness.
    pub fn better_leader(&self) -> Option<NodeId> {
        let standings = &self.health.standings;
        if !standings.has_better_member(self.cx) {
            return None;
        }
        successor(self.cx, self.machine, self.consensus, standings)
            .filter(|id| standings.of(self.cx, *id) == Standing::Better)
    }

    /// Returns the voter to which this leader should hand over now, because of its priority.
    pub fn preferred_leader(&self) -> Option<NodeId> {
        self.health
            .due_transfer(self.cx, self.machine.members())
            .filter(|_| self.transfer.is_none())
    }

    /// Starts the transfer to a voter with a higher priority.
    pub fn yield_to(&mut self, to: NodeId) {
        if self.consensus.transfer_to_current_voter(to).is_err() {
            return;
        }
        self.health.stability.on_transfer_started(self.cx, to);
    }

    /// Sends the request to campaign, which is the last step of every transfer, and logs it.
    pub fn hand_over(&mut self, to: NodeId, request: Message) {
        let is_chosen = self.transfer.as_ref().is_some_and(|transfer| transfer.chooses(to));
        let reason = if is_chosen {
            "a caller has requested it"
        } else if self.transfer.as_ref().is_some_and(|transfer| transfer.to == to) {
            "this node is closing"
        } else if self.health.stability.is_transferring(self.cx) {
            "the peer has a higher priority"
        } else if self.health.standings.of(self.cx, to) == Standing::Better {
            "the disk or the links of this member are worse than those of the peer"
        } else if self.machine.members().pending().is_some() {
            "the voters are changing"
        } else {
            "the disk or the state of this member has a fault"
        };
        // Consensus repeats the request with each acknowledgement of its receiver.
        let successor = Some(KnownLeader { id: to, term: self.cx.role.term });
        if std::mem::replace(&mut self.history.last_successor, successor) != successor {
            let peer = self.cx.peers.name(to);
            self.cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, peer, reason, "transferring the Raft leadership");
            });
        }
        let wrap = if is_chosen { EnvelopeBody::ExplicitTransfer } else { EnvelopeBody::Raft };
        self.cx.send(to, &wrap(request));
    }

    /// Ends the transfer if its target leads now, or if this member has won another election.
    pub fn on_role_changed(&mut self, previous_term: Term) {
        let Some(leader) = self.cx.role.leader else { return };
        let is_new_leader = self.cx.is_leader() && previous_term != self.cx.role.term;
        if let Some(transfer) =
            self.transfer.take_if(|transfer| leader == transfer.to || is_new_leader)
            && let Some(caller) = transfer.caller
        {
            if leader == transfer.to {
                self.cx.respond(caller.request_id, Response::Done);
            } else {
                let text =
                    format!("member {leader} became the Raft leader, not member {}", transfer.to);
                self.cx.fail(caller.request_id, ErrorKind::Unavailable, text);
            }
        }
    }

    /// Fails the transfer, because this replica ends.
    pub fn cancel(&mut self) {
        if let Some(caller) = self.transfer.take().and_then(|transfer| transfer.caller) {
            refuse_transfer(self.cx, caller.request_id);
        }
    }

    /// Fails the call if its deadline has passed, and forgets a transfer that has failed.
    pub fn expire(&mut self) {
        if let Some(transfer) = self.transfer
            && let Some(caller) =
                transfer.caller.take_if(|caller| self.cx.has_passed(caller.deadline))
        {
            let text = format!("the Raft leadership transfer to member {} timed out", transfer.to);
            self.cx.fail(caller.request_id, ErrorKind::Timeout, text);
        }
        self.transfer.take_if(|transfer| self.cx.has_passed(transfer.ends_at));
    }
}

/// Fails a request for a leadership transfer, because this node is not the leader.
pub fn refuse_transfer(cx: &mut Context, request_id: RequestId) {
    let leader = cx.role.leader.map_or("none".to_owned(), |id| id.to_string());
    let text = format!("only the Raft leader can transfer its leadership (Raft leader: {leader})");
    cx.fail(request_id, ErrorKind::Unavailable, text);
}

/// Transfers the leadership to the best successor.
///
/// Does nothing if this member does not lead, or if there is no successor.
pub fn resign(
    cx: &Context,
    machine: &StateMachine,
    consensus: &mut Consensus,
    standings: &Standings,
) {
    if let Some(to) = successor(cx, machine, consensus, standings) {
        // Ignore an error: this member then remains the leader, just as if there were no successor.
        let _ = consensus.transfer_leadership(to);
    }
}

/// Returns the best next leader among the reachable voters that are not stopping.
///
/// Prefers more room on the disk, then the better standing, the more up-to-date log, the higher
/// priority, and the more recent response. Returns `None` if this member does not lead.
pub fn successor(
    cx: &Context,
    machine: &StateMachine,
    consensus: &Consensus,
    standings: &Standings,
) -> Option<NodeId> {
    let stays = |id| {
        let member = machine.members().get(id);
        member.is_some_and(|member| member.candidacy.stop_stage == StopStage::Running)
    };
    // The priority of a voter that has missed two heartbeats does not count: it may have crashed.
    let min_ticks = cx.settings.election_ticks.saturating_sub(2 * TICKS_PER_HEARTBEAT as usize);
    let priority = |id, ticks| (ticks > min_ticks).then(|| machine.members().priority(id));
    let peers = consensus.status().peers.into_iter();
    peers
        .filter(|peer| machine.conf().voters.contains(&peer.id))
        .filter(|peer| peer.reachable_ticks > 0 && stays(peer.id))
        .max_by_key(|peer| {
            let priority = priority(peer.id, peer.reachable_ticks);
            let standing = standings.of(cx, peer.id);
            (peer_room(cx, peer.id), standing, peer.matched, priority, peer.reachable_ticks)
        })
        .map(|peer| peer.id)
}
