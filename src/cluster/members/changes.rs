//! The leader carries out the pending change of the members, or refuses it.
//!
//! `state_machine/members/change.rs` describes the entries of a change. The leader proposes each of
//! them only after it has applied the previous entry of the change, and an entry of its own term.
//! The leader therefore always decides on the current state.
//!
//! A member counts as reachable if it has acknowledged the log entry that requests the change.
//! Older signs of life are not enough, because the member may have stopped just before the request.

use std::time::Duration;

use super::hello::greet;
use super::links::Links;
use super::plan::{Purpose, SecretSeed};
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::cluster::consensus::Consensus;
use crate::cluster::io::Response;
use crate::cluster::replication::peers::TrialRoute;
use crate::cluster::replication::{Context, RaftReplica, ServingState};
use crate::requests::{PendingWrites, WriteOwner};
use crate::state_machine::{
    Command, CommandResponse, EncodedCommand, MemberChange, MemberRejection, PendingChange,
    StateMachine,
};

/// The leader's work on the pending change.
#[derive(Debug)]
pub struct ChangeCoordinator {
    /// The seed for the new cluster secret that each removal of a member creates.
    seed: SecretSeed,
    /// Whether this node has requested a change itself and is still waiting for the response.
    is_requesting: bool,
    /// How long this node waits after a refused request before it makes the next one. Zero if the
    /// last request was not refused.
    pause: Duration,
    /// When `pause` ends.
    retry_at: Instant,
    attempt: Option<ChangeAttempt>,
}

/// One leader's attempt, within one term, to carry out a requested membership change.
#[derive(Debug)]
struct ChangeAttempt {
    requested_at: Index,
    deadline: Instant,
    /// The index of the last entry that the leader has proposed for the change.
    proposed: Index,
    /// For a `Move`, the test of whether the member responds at its new address.
    trial: Option<AddressTrial>,
}

#[derive(Debug)]
struct AddressTrial {
    member: NodeId,
    /// The `Hello::round` of the first hello to the new address. Replies with a lower round do not
    /// count.
    round: u64,
    last_hello_at: Instant,
    has_replied: bool,
}

impl ChangeCoordinator {
    pub fn new(seed: SecretSeed) -> Self {
        Self {
            seed,
            is_requesting: false,
            pause: Duration::ZERO,
            retry_at: Instant::default(),
            attempt: None,
        }
    }

    /// Requests a membership change or a format upgrade on behalf of this leader.
    ///
    /// Does nothing while the previous request is pending, or during the pause after a refusal.
    /// Joins use this function too, so the leader accepts no new node while it upgrades the format.
    pub fn request(&mut self, cx: &mut Context, writes: &mut PendingWrites, command: &Command) {
        if self.is_requesting || cx.now < self.retry_at {
            return;
        }
        self.is_requesting =
            writes.push_internal(cx, WriteOwner::MemberChange, EncodedCommand::new(command));
        if let Command::ChangeMembers(change) = command
            && self.is_requesting
        {
            report_request(cx, change);
        }
    }

    /// Handles the response to `request`. Each consecutive refusal doubles the pause before a
    /// retry.
    pub fn on_response(&mut self, cx: &Context, response: &Response) {
        self.pause = match response {
            Response::Applied(CommandResponse::Rejected(_)) => (self.pause * 2)
                .clamp(cx.settings.tick, timeouts::MEMBER_CHANGE.of(cx.settings.election)),
            _ => Duration::ZERO,
        };
        self.is_requesting = false;
        self.retry_at = cx.now.after(self.pause);
    }

    /// Ends the current attempt. If it was testing a new address, messages use the old one again.
    pub fn end_attempt(&mut self, cx: &mut Context) {
        if self.attempt.is_none() {
            return;
        }
        self.attempt = None;
        if cx.peers.trial.is_some() {
            cx.peers.trial = None;
            cx.publish_peers();
        }
    }

    /// Notes a hello reply, which may show that a member is reachable at its new address.
    ///
    /// `round` is the round of the answered hello. The caller has checked the incarnation of
    /// `from`.
    pub(super) fn on_reply(&mut self, from: NodeId, round: u64) {
        if let Some(trial) = self.attempt.as_mut().and_then(|attempt| attempt.trial.as_mut()) {
            trial.has_replied |= trial.member == from && round >= trial.round;
        }
    }
}

/// The next thing that the leader does about a change.
enum ChangeAction {
    /// Waits. If the deadline passes, refuses the change with this reason.
    Wait(MemberRejection),
    Refuse(MemberRejection),
    /// Transfers the leadership to the given member, which then continues the change.
    HandOver(NodeId),
    TryAddress(String),
    Configure,
    Finish,
}

/// Takes the steps of the pending change on the leader.
pub struct ChangeHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    consensus: &'a mut Consensus,
    changes: &'a mut ChangeCoordinator,
    links: &'a Links,
    is_directory_lost: bool,
}

impl<'a> ChangeHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, .. } = serving;
        let is_directory_lost = disk.is_directory_lost;
        let RaftReplica { consensus, changes, health, .. } = replica;
        Self { cx, machine, consensus, changes, links: &health.links, is_directory_lost }
    }

    /// Takes the next step of the pending change, if this member leads.
    pub fn advance(&mut self) {
        let may_propose = self.cx.is_leader() && !self.is_directory_lost;
        let pending = self.machine.members().pending().filter(|_| may_propose);
        let Some(pending) = pending.cloned() else {
            self.changes.end_attempt(self.cx);
            return;
        };
        let requested_at = pending.requested_at;
        if self.changes.attempt.as_ref().is_some_and(|attempt| attempt.requested_at != requested_at)
        {
            self.changes.end_attempt(self.cx);
        }
        let deadline = self.cx.now.after(timeouts::MEMBER_CHANGE.of(self.cx.settings.election));
        let first = ChangeAttempt { requested_at, deadline, proposed: requested_at, trial: None };
        let attempt = self.changes.attempt.get_or_insert(first);

        let (applied, term) = self.machine.applied();
        // Wait while the configuration is joint (old and new voters). Consensus leaves that state
        // automatically.
        let is_joint = !self.machine.conf().voters_outgoing.is_empty();
        if applied < attempt.proposed || term != self.cx.role.term || is_joint {
            return;
        }

        let is_late = self.cx.now >= attempt.deadline;
        let refusal = match self.next_action(&pending) {
            ChangeAction::Finish => None,
            ChangeAction::Refuse(reason) => Some(reason),
            ChangeAction::Wait(reason) if is_late => Some(reason),
            ChangeAction::Wait(_) => return,
            ChangeAction::TryAddress(address) if is_late => Some(MemberRejection::NoResponse {
                name: self.cx.peers.name(pending.member),
                address,
            }),
            ChangeAction::TryAddress(address) => {
                self.try_address(pending.member, address);
                return;
            }
            ChangeAction::HandOver(_) | ChangeAction::Configure if is_late => {
                Some(MemberRejection::TimedOut)
            }
            ChangeAction::HandOver(to) => {
                // If the transfer cannot start, a later call tries again until the deadline.
                let _ = self.consensus.transfer_leadership(to);
                return;
            }
            ChangeAction::Configure => {
                let result = self.consensus.propose_conf_change(&pending.steps);
                self.on_step_proposed(result.is_ok());
                return;
            }
        };

        let secret = self.changes.seed.number(Purpose::Secret, requested_at.get());
        let finish = Command::FinishChange { requested_at, refusal: refusal.map(Box::new), secret };
        let result = self.consensus.propose(vec![self.cx.encode_once(&finish)]);
        self.on_step_proposed(result.is_ok());
    }

    /// Records the index of the entry that was just proposed.
    ///
    /// Does nothing if the log rejected the entry. A later call of `advance` then tries again.
    fn on_step_proposed(&mut self, is_proposed: bool) {
        if is_proposed && let Some(attempt) = &mut self.changes.attempt {
            attempt.proposed = self.consensus.last_index();
        }
    }

    fn next_action(&self, pending: &PendingChange) -> ChangeAction {
        let trial = self.changes.attempt.as_ref().and_then(|attempt| attempt.trial.as_ref());
        if pending.is_configured || trial.is_some_and(|trial| trial.has_replied) {
            return ChangeAction::Finish;
        }

        let own = self.cx.identity.node;
        let conf = self.machine.conf();
        let subject = pending.member;
        let has_request = |id: &NodeId| self.consensus.acknowledged(*id).0 >= pending.requested_at;
        let mut voters = pending.voters(conf);
        let quorum = voters.len() / 2 + 1;
        // For `CheckStop`, the other voters must form a quorum without `subject`. The same applies
        // to `Move`: while the leader tests the new address, it cannot reach `subject` at the old
        // address.
        if matches!(pending.change, MemberChange::CheckStop { .. } | MemberChange::Move { .. }) {
            voters.retain(|id| *id != subject);
        }
        if voters.len() < quorum {
            return ChangeAction::Refuse(MemberRejection::Indispensable(
                self.cx.peers.name(subject),
            ));
        }

        if let Some(&id) = pending.change.promoted().iter().find(|id| !has_request(id)) {
            return self.await_learner(pending, id);
        }
        let (reachable, missing): (Vec<_>, Vec<_>) = voters.iter().copied().partition(has_request);
        if reachable.len() < quorum {
            let may_still_respond =
                missing.iter().filter(|id| !self.cx.has_stopped_answering(**id)).count();
            let names = missing.into_iter().map(|id| self.cx.peers.name(id));
            let reason = MemberRejection::NoQuorum(names.collect());
            let is_hopeless = reachable.len() + may_still_respond < quorum;
            return if is_hopeless {
                ChangeAction::Refuse(reason)
            } else {
                ChangeAction::Wait(reason)
            };
        }

        match &pending.change {
            // Without this leader, the other voters need their own links to elect a new one.
            MemberChange::CheckStop { .. }
                if subject == own && !self.links.can_elect(&reachable, quorum) =>
            {
                let names = voters.into_iter().map(|id| self.cx.peers.name(id));
                ChangeAction::Wait(MemberRejection::NoQuorum(names.collect()))
            }
            MemberChange::CheckStop { .. } => ChangeAction::Finish,
            _ if !voters.contains(&own) => {
                let successors = reachable.into_iter().filter(|id| conf.voters.contains(id));
                let members = self.machine.members();
                let best = successors.max_by_key(|id| {
                    let acknowledged = self.consensus.acknowledged(*id);
                    (members.is_willing(*id), acknowledged, members.priority(*id))
                });
                match best {
                    Some(successor) => ChangeAction::HandOver(successor),
                    // Only a new voter can succeed this leader, when the joint configuration ends.
                    None if pending.change.is_exchange() => ChangeAction::Configure,
                    None => ChangeAction::Wait(MemberRejection::TimedOut),
                }
            }
            MemberChange::Move { address, .. } => ChangeAction::TryAddress(address.clone()),
            _ => ChangeAction::Configure,
        }
    }

    /// Decides whether to wait for learner `id` to catch up, or to refuse the change.
    ///
    /// A `MoveVotes` is refused if the learner is silent, because the leader can then choose
    /// another learner.
    fn await_learner(&self, pending: &PendingChange, id: NodeId) -> ChangeAction {
        let reason = MemberRejection::NotCaughtUp(self.cx.peers.name(id));
        let limit = timeouts::LEARNER_ABSENT.of(self.cx.settings.election);
        let is_absent = self.cx.absence(id) > Some(limit);
        match pending.change {
            MemberChange::MoveVotes { .. } if is_absent => ChangeAction::Refuse(reason),
            _ => ChangeAction::Wait(reason),
        }
    }

    /// Sends all messages for `member` to a new address, and asks the member for a reply.
    fn try_address(&mut self, member: NodeId, address: String) {
        let attempt = self.changes.attempt.as_mut().expect("a trial is part of an attempt");
        let now = self.cx.now;
        match &mut attempt.trial {
            Some(trial) if now.since(trial.last_hello_at) < self.cx.settings.heartbeat => return,
            Some(trial) => trial.last_hello_at = now,
            None => {
                self.cx.peers.trial_count += 1;
                let round = self.cx.peers.trial_count;
                attempt.trial =
                    Some(AddressTrial { member, round, last_hello_at: now, has_replied: false });
                self.cx.peers.trial = Some(TrialRoute { member, address });
                self.cx.publish_peers();
            }
        }
        greet(self.cx, self.consensus, member);
    }
}

fn report_request(cx: &Context, change: &MemberChange) {
    let names = |ids: &[NodeId]| Vec::from_iter(ids.iter().map(|id| cx.peers.name(*id))).join(", ");
    match *change {
        MemberChange::MoveVotes { .. } => {
            let promoted = names(change.promoted());
            let demoted = names(change.demoted());
            cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, promoted, demoted, "changing the voters");
            });
        }
        MemberChange::Evict { id } => {
            let peer = cx.peers.name(id);
            cx.report(move |cluster, member| {
                tracing::warn!(%cluster, member, peer, %id, "removing an unreachable member");
            });
        }
        _ => {}
    }
}
