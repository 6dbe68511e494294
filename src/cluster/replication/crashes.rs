//! Crashes of other members, which a transport notices long before any timeout.
//!
//! A voter whose transport reports that a member is gone is a *witness*, and tells the other
//! voters. The evidence can be false, so every lasting effect requires a quorum of witnesses:
//!
//! | witnesses | effect |
//! |---|---|
//! | this member | if that was its leader, it forgets the leader, and so grants pre-votes |
//! | a quorum | if that was the leader, the witness with the most current log campaigns |
//! | a quorum | the leader ends the leases that are tied to that boot, and withdraws its workers |
//!
//! Evidence concerns one boot of the suspected member, and expires after an election timeout. An
//! envelope from the suspected member also voids the evidence. The transport's next report makes it
//! valid again, because the last envelopes of a dead process can arrive after the first report.
//!
//! An early election is safe, because no guarantee rests on the election timeout. The timeout only
//! protects a working leader from being replaced, and pre-vote keeps that protection.
//!
//! The reports name the last entry of each log, so the first candidate can win. With five voters,
//! two witnesses can both campaign if a third is unreachable. The vote can then split, and the
//! timeouts apply.

use std::cmp::Reverse;

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::leadership::LeaderHistory;
use crate::base::codec::impl_encode;
use crate::base::ids::{BootId, Index, NodeId, Term};
use crate::base::time::Instant;
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::EnvelopeBody;
use crate::requests::{PendingWrites, WriteOwner};
use crate::state_machine::{Command, EncodedCommand, LeaseProcess, Membership, StateMachine};

/// The maximum number of workers that one confirmation of a crash withdraws.
const MAX_WITHDRAWALS: usize = 1024;

/// The message in which a voter (the witness) tells the other voters that `member` has crashed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CrashReport {
    pub member: NodeId,
    pub boot: BootId,
    /// The last entry of the witness, or `None` if the witness cannot campaign now.
    pub last_entry: Option<(Term, Index)>,
}

impl_encode!(struct CrashReport { member, boot, last_entry });

/// The crash reports that this member has received about each member.
#[derive(Debug, Default)]
pub struct Crashes(VecMap<NodeId, CrashEvidence>);

#[derive(Debug)]
struct CrashEvidence {
    /// The newest boot of the member in the log.
    boot: BootId,
    /// When this member learned of `boot`, by applying the entry that announces it.
    known_since: Instant,
    /// The last report of each witness.
    witnesses: VecMap<NodeId, ReceivedReport>,
}

#[derive(Debug)]
struct ReceivedReport {
    report: CrashReport,
    received_at: Instant,
}

impl Crashes {
    /// Updates the member list. Discards the evidence about a member that has left or restarted.
    pub fn on_members_changed(&mut self, now: Instant, members: &Membership) {
        self.0.retain(|id, evidence| {
            members.get(*id).is_some_and(|member| member.boot == evidence.boot)
        });
        for member in members.iter() {
            let evidence =
                CrashEvidence { boot: member.boot, known_since: now, witnesses: VecMap::new() };
            self.0.get_or_insert_with(member.id, || evidence);
        }
    }
}

/// Collects the reports about crashed members, and acts on them.
pub struct CrashHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    writes: &'a mut PendingWrites,
    leader_history: &'a LeaderHistory,
    consensus: &'a mut Consensus,
    crashes: &'a mut Crashes,
}

impl<'a> CrashHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, writes, leader_history, .. } = serving;
        let RaftReplica { consensus, crashes, .. } = replica;
        Self { cx, machine, writes, leader_history, consensus, crashes }
    }

    /// Handles the transport's report that `member` is gone. Its connection ended at `ended_at`.
    pub fn on_gone(&mut self, member: NodeId, ended_at: Instant) {
        let own = self.cx.identity.node;
        let conf = self.machine.conf();
        // Ignore a connection that ended before this member learned of the peer's current boot. It
        // may have belonged to an earlier boot.
        let evidence =
            self.crashes.0.get(&member).filter(|evidence| evidence.known_since <= ended_at);
        let Some(&CrashEvidence { boot, .. }) = evidence.filter(|_| member != own) else { return };
        if self.consensus.role().leader == Some(member) {
            self.consensus.step_down();
        }
        if conf.is_voter(own) {
            let report = CrashReport { member, boot, last_entry: self.consensus.candidacy() };
            let others = self.cx.peers.others().into_iter();
            for id in others.filter(|id| *id != member && conf.is_voter(*id)) {
                self.cx.send(id, &EnvelopeBody::Crash(report));
            }
            self.on_report(own, report);
        }
    }

    pub fn on_report(&mut self, witness: NodeId, report: CrashReport) {
        let is_voter = self.machine.conf().is_voter(witness);
        let is_valid = is_voter && ![witness, self.cx.identity.node].contains(&report.member);
        let evidence = self.crashes.0.get_mut(&report.member);
        if is_valid
            && let Some(evidence) = evidence
            && evidence.boot == report.boot
        {
            evidence.witnesses.insert(witness, ReceivedReport { report, received_at: self.cx.now });
            self.campaign_if_first(false);
        }
    }

    pub fn tick(&mut self) {
        let now = self.cx.now;
        let election = self.cx.settings.election;
        for evidence in self.crashes.0.values_mut() {
            evidence.witnesses.retain(|_, witness| now.since(witness.received_at) < election);
        }
        self.campaign_if_first(true);
    }

    /// Returns the valid crash reports about `member`, by witness, if the witnesses form a quorum.
    fn confirmed(&self, member: NodeId) -> Option<VecMap<NodeId, CrashReport>> {
        let witnesses = &self.crashes.0.get(&member)?.witnesses;
        let heard_at = self.cx.heard_at(member);
        let own_at = witnesses.get(&self.cx.identity.node).map(|own| own.received_at);
        // Ignore a report if an envelope from `member` arrived later, unless this node's own report
        // is at least as recent as that envelope.
        let valid: VecMap<_, _> = witnesses
            .iter()
            .filter(|(_, witness)| heard_at <= own_at.max(Some(witness.received_at)))
            .map(|(id, witness)| (*id, witness.report))
            .collect();
        self.machine.conf().is_quorum(|id| valid.contains_key(&id)).then_some(valid)
    }

    /// Campaigns if the leader of this term is gone, and no other witness has a more current log.
    ///
    /// Two members with different sets of witnesses could split the vote. So this member waits
    /// until each voter is a witness or is gone too, or else until the next tick.
    fn campaign_if_first(&mut self, is_tick: bool) {
        let leader = self.leader_history.leader_of(self.consensus.role().term);
        let Some(reports) = leader.and_then(|leader| self.confirmed(leader)) else { return };
        let conf = self.machine.conf();
        let is_known = |id| reports.contains_key(&id) || self.confirmed(id).is_some();
        let is_complete = conf.members().filter(|id| conf.is_voter(*id)).all(is_known);
        let first = reports.iter().max_by_key(|(id, report)| (report.last_entry, Reverse(**id)));
        if (is_complete || is_tick) && first.is_some_and(|(id, _)| *id == self.cx.identity.node) {
            self.consensus.campaign_if_leaderless();
        }
    }

    /// Withdraws the workers of a crashed member, and ends its tied leases, if this member leads.
    ///
    /// A write is dropped if too many are pending. The next crash reports cause another attempt.
    pub fn clean_up(&mut self) {
        if !self.cx.is_leader()
            || self.crashes.0.values().all(|evidence| evidence.witnesses.is_empty())
        {
            return;
        }
        for member in self.machine.members().iter() {
            if self.confirmed(member.id).is_none() {
                continue;
            }
            self.crashes.0.get_mut(&member.id).expect("it is confirmed").witnesses.clear();
            for claim in self.machine.withdrawals(member.id).take(MAX_WITHDRAWALS) {
                let command = EncodedCommand::new(&Command::Claim(claim));
                self.writes.push_internal(self.cx, WriteOwner::Internal, command);
            }
            let process = LeaseProcess::of_member(member.id, member.boot);
            if !self.machine.leases().processes().is_running(&process) {
                continue;
            }
            let command = Command::ProcessGone { process, link: 0, grace: 0 };
            self.writes.push_internal(self.cx, WriteOwner::Internal, EncodedCommand::new(&command));
            let peer = member.name.clone();
            self.cx.report(move |cluster, member| {
                tracing::info!(%cluster, member, peer, "a member has crashed: ending its sessions");
            });
        }
    }
}
