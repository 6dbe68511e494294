//! Finds rare paths by comparing the state of each member with its previous state.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::RarePath;
use super::calls::{StaleLeaderPeriod, count_results};
use super::counts::CoverageCounts;
use crate::checker::MemberEvent;
use crate::faults::Fault;
use crate::history::History;
use quorate::internals::{
    ConsensusRole, Core, CoreCounters, EnvelopeBody, LogPosition, LogWrite, MemberPlan, OldFiles,
    RepairCounts, TransferStage, WalStats, decode_if_rare,
};
use quorate::{Index, NodeId, Term};

/// Observes the members of a simulation, and counts faults and rare paths.
///
/// Members are identified by their position in the cluster.
#[derive(Debug, Default)]
pub struct Coverage {
    pub counts: CoverageCounts,
    members: Vec<ObservedMember>,
    /// The candidates of each term that has no leader yet, with one bit for each member.
    candidates_by_term: BTreeMap<Term, u64>,
    /// The member that was elected last.
    leader: Option<usize>,
    /// The target of the last leadership transfer. The next successful election clears this field.
    handover: Option<usize>,
    /// Whether all members were down at the same time and no leader was elected since.
    is_after_blackout: bool,
    stale_leader_periods: Vec<StaleLeaderPeriod>,
}

/// The state of a member after its last event loop iteration.
#[derive(Debug)]
struct ObservedMember {
    id: NodeId,
    up: bool,
    is_voter: bool,
    role: ConsensusRole,
    term: Term,
    /// The position of the last log entry in memory.
    last: LogPosition,
    /// The position of the last log entry on the disk.
    durable: LogPosition,
    /// The number of pending writes.
    pending_writes: usize,
    counters: CoreCounters,
    repairs: RepairCounts,
    is_entry_waiting: bool,
    log: WalStats,
    /// Whether the current sync takes too long.
    overdue: bool,
    /// The id of the last snapshot transfer that the member acknowledged.
    transfer: u64,
    /// Whether the disk is full.
    is_disk_full: bool,
    /// Whether the disk was full, and the member has applied no entry since space was freed.
    awaits_recovery: bool,
    applied: Index,
    /// The time at which this member became a stale leader, because another member became leader in
    /// a higher term.
    stale_since: Option<u64>,
}

impl ObservedMember {
    fn new(id: NodeId) -> Self {
        Self {
            id,
            up: false,
            is_voter: false,
            role: ConsensusRole::Follower,
            term: Term::default(),
            last: LogPosition::default(),
            durable: LogPosition::default(),
            pending_writes: 0,
            counters: CoreCounters::default(),
            repairs: RepairCounts::default(),
            is_entry_waiting: false,
            log: WalStats::default(),
            overdue: false,
            transfer: 0,
            is_disk_full: false,
            awaits_recovery: false,
            applied: Index::default(),
            stale_since: None,
        }
    }

    fn leads(&self) -> bool {
        self.up && self.role == ConsensusRole::Leader
    }

    fn has_unsynced(&self) -> bool {
        self.last != self.durable
    }
}

impl Coverage {
    /// Starts to observe a new member, at the next position.
    pub(crate) fn add_member(&mut self, id: NodeId) {
        self.members.push(ObservedMember::new(id));
    }

    pub(crate) fn count_fault(&mut self, fault: Fault) {
        *self.counts.faults.entry(fault).or_default() += 1;
    }

    pub(crate) fn hit(&mut self, path: RarePath) {
        self.counts.hit(path);
    }

    /// Counts the rare paths that the responses in a complete history reveal.
    pub(crate) fn count_history(&mut self, history: &History) {
        count_results(history, &self.stale_leader_periods, &mut self.counts);
    }

    /// Counts the rare paths that an event of a member reveals.
    pub(crate) fn on_event(&mut self, now: u64, event: &MemberEvent<'_>) {
        match *event {
            MemberEvent::Opened { node, core } => self.on_opened(node, core),
            MemberEvent::Creating { plan, .. } => self.on_creating(plan),
            MemberEvent::Created { node, core } => self.on_created(node, core),
            MemberEvent::Durable { node, batch } => self.on_durable(node, batch),
            MemberEvent::Iterated { node, core } => self.on_iteration(now, node, core),
            MemberEvent::Ended { node } => self.on_ended(now, node),
        }
    }

    fn position_of(&self, id: NodeId) -> Option<usize> {
        self.members.iter().position(|member| member.id == id)
    }

    // ---- events

    fn on_opened(&mut self, id: NodeId, core: &Core) {
        let Some(member) = self.members.iter_mut().find(|member| member.id == id) else { return };
        let awaits_recovery = member.awaits_recovery;
        *member = ObservedMember { up: true, awaits_recovery, ..ObservedMember::new(id) };
        let Some(view) = core.inspect() else { return };
        member.is_voter = view.conf.is_voter(core.address().node);
        member.role = view.log.role;
        member.term = view.log.term;
        member.last = view.last();
        member.durable = view.last();
        member.applied = view.applied.index;
    }

    fn on_creating(&mut self, plan: &MemberPlan) {
        self.counts.hit(match plan.old_files {
            _ if !plan.genesis.members.is_empty() => RarePath::Bootstrapped,
            OldFiles::None | OldFiles::Discard => return,
            OldFiles::SetAside { is_fault: true, .. } => RarePath::Healed,
            OldFiles::SetAside { cluster, .. } if cluster == plan.genesis.cluster => {
                RarePath::Returned
            }
            OldFiles::SetAside { .. } => RarePath::BootstrapNodeYields,
        });
    }

    fn on_created(&mut self, id: NodeId, core: &Core) {
        let Some(member) = self.members.iter_mut().find(|member| member.id == id) else { return };
        let base = core.inspect().map_or_default(|view| view.log.base);
        member.durable = base;
        member.log = WalStats::default();
    }

    fn on_durable(&mut self, id: NodeId, batch: &[LogWrite]) {
        let Some(member) = self.members.iter_mut().find(|member| member.id == id) else { return };
        for write in batch {
            if let Some(metadata) = &write.install_snapshot {
                self.counts.hit(RarePath::SnapshotInstalled);
                if member.pending_writes > 0 {
                    self.counts.hit(RarePath::SnapshotUnderWrites);
                }
                member.durable = metadata.position();
            }
            let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) else {
                continue;
            };
            if first.index <= member.durable.index {
                self.counts.hit(RarePath::EntriesReplaced);
            }
            member.durable = last.position();
        }
    }

    fn on_iteration(&mut self, now: u64, id: NodeId, core: &Core) {
        let Some(position) = self.position_of(id) else { return };
        let Some(member) = self.members.get_mut(position) else { return };
        let Some(view) = core.inspect() else {
            member.role = ConsensusRole::Follower;
            return;
        };
        member.last = view.last();
        member.pending_writes = core.inspector().pending_writes();
        member.count_counter_changes(core.inspector().counters(), &mut self.counts);
        member.count_value_paths(core, &mut self.counts);

        let applied = std::mem::replace(&mut member.applied, view.applied.index);
        if member.awaits_recovery && !member.is_disk_full && view.applied.index > applied {
            member.awaits_recovery = false;
            self.counts.hit(RarePath::FullDiskRecovered);
        }

        let was_voter = member.is_voter;
        member.is_voter = view.conf.is_voter(core.address().node);
        if member.is_voter && !was_voter {
            let is_joint = !view.conf.voters_outgoing.is_empty();
            self.counts.hit(if is_joint {
                RarePath::MemberReplaced
            } else {
                RarePath::MemberJoined
            });
        }

        let role = view.log.role;
        let term = view.log.term;
        if role == member.role && term == member.term {
            return;
        }
        member.role = role;
        member.term = term;
        self.end_stale_period(now, position);
        match role {
            ConsensusRole::Candidate => {
                *self.candidates_by_term.entry(term).or_default() |= 1 << position;
            }
            ConsensusRole::Leader => self.on_elected(now, position, core),
            ConsensusRole::Follower | ConsensusRole::PreCandidate => {}
        }
    }

    fn on_ended(&mut self, now: u64, id: NodeId) {
        let Some(position) = self.position_of(id) else { return };
        self.end_stale_period(now, position);
        let Some(member) = self.members.get_mut(position) else { return };
        if member.leads() && member.has_unsynced() {
            self.counts.hit(RarePath::LeaderEndsUnsynced);
        }
        let was_up = std::mem::take(&mut member.up);
        self.is_after_blackout |=
            was_up && self.members.len() > 1 && self.members.iter().all(|member| !member.up);
    }

    // ---- elections

    fn on_elected(&mut self, now: u64, position: usize, core: &Core) {
        let view = core.inspect().expect("a leader is a member");
        let term = view.log.term;
        let commit = view.log.commit;
        // Find the last entry from before the election. Search backward, and skip the entries that
        // the new leader has already appended in its own term.
        let inherited = view.log.entries.iter().rev().find(|entry| entry.term < term);
        let inherited = inherited.map_or(view.log.base.index, |entry| entry.index);
        if inherited > commit {
            self.counts.hit(RarePath::EntriesInherited);
        }
        let mut others = self.members.iter().enumerate().filter(|(other, _)| *other != position);
        if others.any(|(_, other)| other.up && other.last.index > inherited) {
            self.counts.hit(RarePath::LongerLog);
        }
        self.count_failed_elections(term);
        self.replace_leader(now, position, term);
        if std::mem::take(&mut self.is_after_blackout) {
            self.counts.hit(RarePath::BlackoutRecovered);
        }
        if self.handover.take() == Some(position) {
            self.counts.hit(RarePath::Handover);
        }
    }

    /// Counts the terms before `term` in which no candidate won.
    fn count_failed_elections(&mut self, term: Term) {
        let later = self.candidates_by_term.split_off(&term);
        for candidates in std::mem::replace(&mut self.candidates_by_term, later).into_values() {
            self.counts.hit(RarePath::ElectionWithoutWinner);
            if candidates.count_ones() > 1 {
                self.counts.hit(RarePath::SplitVote);
            }
        }
        self.candidates_by_term.remove(&term);
    }

    /// Records a new leader, and counts the paths that depend on the state of the earlier leaders.
    fn replace_leader(&mut self, now: u64, position: usize, term: Term) {
        let before = self.leader.replace(position).filter(|before| *before != position);
        if let Some(before) = before.and_then(|before| self.members.get(before))
            && before.up
        {
            if before.has_unsynced() {
                self.counts.hit(RarePath::UnsyncedLeaderReplaced);
            }
            if before.overdue {
                self.counts.hit(RarePath::SlowLeaderReplaced);
            }
        }

        let rivals = self.members.iter_mut().enumerate();
        let mut stale_since = None;
        for (_, rival) in rivals.filter(|(other, rival)| *other != position && rival.leads()) {
            self.counts.hit(RarePath::TwoLeaders);
            if rival.term < term {
                rival.stale_since.get_or_insert(now);
            } else {
                stale_since = Some(now);
            }
        }
        if let Some(member) = self.members.get_mut(position) {
            member.stale_since = stale_since;
        }
    }

    fn end_stale_period(&mut self, now: u64, position: usize) {
        let Some(member) = self.members.get_mut(position) else { return };
        if let Some(from) = member.stale_since.take() {
            self.stale_leader_periods.push(StaleLeaderPeriod { member: member.id, from, to: now });
        }
    }

    // ---- other observations

    /// Counts the rare paths that an envelope between two members reveals.
    pub(crate) fn on_envelope(&mut self, from: usize, to: usize, envelope: &Bytes) {
        let Some(body) = decode_if_rare(envelope) else { return };
        match &body {
            EnvelopeBody::Raft(message) if message.is_pre_vote_rejection() => {
                self.counts.hit(RarePath::PreVoteRefused);
            }
            EnvelopeBody::Raft(message) | EnvelopeBody::ExplicitTransfer(message)
                if message.is_leadership_transfer() =>
            {
                self.handover = Some(to);
            }
            // The first acknowledgement of a transfer reports how many bytes the receiver already
            // has. If it has any, the transfer resumes an earlier one.
            EnvelopeBody::ChunkAck { transfer, stored_bytes, stage: TransferStage::Receiving } => {
                let Some(member) = self.members.get_mut(from) else { return };
                let is_first = member.transfer != *transfer;
                member.transfer = *transfer;
                if is_first && *stored_bytes > 0 {
                    self.counts.hit(RarePath::SnapshotResumed);
                }
            }
            _ => {}
        }
    }

    /// Counts the log segments that a member has rotated or reused since the last call.
    pub(crate) fn on_log_written(&mut self, position: usize, stats: WalStats) {
        let Some(member) = self.members.get_mut(position) else { return };
        let before = std::mem::replace(&mut member.log, stats);
        self.counts.add(RarePath::SegmentRotated, before.rotations, stats.rotations);
        self.counts.add(RarePath::SegmentReused, before.reused_files, stats.reused_files);
    }

    /// Records whether a sync of this member takes too long.
    pub(crate) fn set_overdue(&mut self, position: usize, overdue: bool) {
        if overdue {
            self.hit(RarePath::SyncOverdue);
        }
        if let Some(member) = self.members.get_mut(position) {
            member.overdue = overdue;
        }
    }

    /// Records whether the disk of this member is full.
    pub(crate) fn set_disk_full(&mut self, position: usize, is_full: bool) {
        if let Some(member) = self.members.get_mut(position) {
            member.is_disk_full = is_full;
            member.awaits_recovery |= is_full;
        }
    }
}

impl ObservedMember {
    fn count_value_paths(&mut self, core: &Core, counts: &mut CoverageCounts) {
        let now = core.inspector().counters().repairs;
        let before = std::mem::replace(&mut self.repairs, now);
        counts.add(RarePath::CorruptionFound, before.corruptions, now.corruptions);
        counts.add(RarePath::ValueRestored, before.restored_values, now.restored_values);

        let was_waiting = self.is_entry_waiting;
        self.is_entry_waiting = core.inspector().is_entry_waiting();
        if self.is_entry_waiting && !was_waiting {
            let is_step = core.machine().unfinished_since().is_some();
            counts.hit(if is_step { RarePath::StepWaits } else { RarePath::EntryWaits });
        }
    }

    /// Adds to `counts` how much each of the member's counters has grown since its last iteration.
    /// `now` contains the current values.
    fn count_counter_changes(&mut self, now: CoreCounters, counts: &mut CoverageCounts) {
        let before = std::mem::replace(&mut self.counters, now);
        if before == now {
            return;
        }
        counts.add(
            RarePath::WriteRedirected,
            before.write_retries.leader_changed,
            now.write_retries.leader_changed,
        );
        counts.add(
            RarePath::WriteRepeated,
            before.write_retries.timed_out,
            now.write_retries.timed_out,
        );
        counts.add(
            RarePath::ReadRoundRepeated,
            before.read_retries.leader_changed,
            now.read_retries.leader_changed,
        );
        counts.add(
            RarePath::ReadIndexRepeated,
            before.read_retries.timed_out,
            now.read_retries.timed_out,
        );
        counts.add(RarePath::RepeatSkipped, before.repeated_entries, now.repeated_entries);
        counts.add(RarePath::AbandonedSkipped, before.superseded_entries, now.superseded_entries);
        counts.add(RarePath::AbandonedEntryDeleted, before.deletions, now.deletions);
    }
}
