//! Finds rare paths by comparing the state of each member with its previous state.

use std::collections::BTreeMap;

use super::{Counts, RarePath, count_results};
use crate::faults::Fault;
use crate::history::History;
use crate::seen::MemberEvent;
use quorate::internals::{
    EnvelopeBody, LogWrite, RaftRole, Replica, ReplicaCounters, TransferStage, WalStats,
};
use quorate::{Index, NodeId, Term};

/// A period in which a member led although another member led in a higher term.
///
/// The times are simulated times in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reign {
    pub(super) member: NodeId,
    pub(super) from: u64,
    pub(super) to: u64,
}

/// Observes the members of a simulation, and counts faults and rare paths.
///
/// Members are identified by their position in the cluster.
#[derive(Debug, Default)]
pub(crate) struct RarePathCounter {
    pub(crate) counts: Counts,
    members: Vec<Member>,
    /// The candidates of each term that has no leader yet, with one bit for each member.
    stood: BTreeMap<Term, u64>,
    /// The member that was elected last.
    leader: Option<usize>,
    /// The member to which the leadership was last transferred. It may not be elected yet.
    handover: Option<usize>,
    /// Whether all members were down at the same time and no leader was elected since.
    dark: bool,
    reigns: Vec<Reign>,
}

/// The state of a member after its last event loop iteration.
#[derive(Debug)]
struct Member {
    id: NodeId,
    up: bool,
    is_voter: bool,
    role: RaftRole,
    term: Term,
    /// The position of the last log entry: in memory, and on the disk.
    last: (Index, Term),
    durable: (Index, Term),
    /// The number of pending writes.
    open_writes: usize,
    tally: ReplicaCounters,
    log: WalStats,
    /// Whether the current sync takes too long.
    overdue: bool,
    /// The last snapshot transfer that the member acknowledged.
    transfer: u64,
    /// Whether the disk is full.
    fills: bool,
    /// Whether the disk was full and the member has not applied an entry since it has space again.
    full: bool,
    applied: Index,
    /// Since when the member leads although another member leads in a higher term.
    deposed: Option<u64>,
}

impl Member {
    fn new(id: NodeId) -> Self {
        Self {
            id,
            up: false,
            is_voter: false,
            role: RaftRole::Follower,
            term: Term::default(),
            last: Default::default(),
            durable: Default::default(),
            open_writes: 0,
            tally: ReplicaCounters::default(),
            log: WalStats::default(),
            overdue: false,
            transfer: 0,
            fills: false,
            full: false,
            applied: Index::default(),
            deposed: None,
        }
    }

    fn leads(&self) -> bool {
        self.up && self.role == RaftRole::Leader
    }

    fn has_unsynced(&self) -> bool {
        self.last != self.durable
    }
}

impl RarePathCounter {
    /// Adds the next machine.
    pub(crate) fn add_member(&mut self, id: NodeId) {
        self.members.push(Member::new(id));
    }

    pub(crate) fn fault(&mut self, fault: Fault) {
        *self.counts.faults.entry(fault).or_default() += 1;
    }

    pub(crate) fn hit(&mut self, path: RarePath) {
        self.counts.hit(path);
    }

    /// Counts the rare results in a complete history.
    pub(crate) fn told(&mut self, history: &History) {
        count_results(history, &self.reigns, &mut self.counts);
    }

    /// Processes an event of a member that the checkers also see.
    pub(crate) fn see(&mut self, now: u64, seen: &MemberEvent<'_>) {
        match *seen {
            MemberEvent::Opened { node, replica } => self.opened(node, replica),
            MemberEvent::Durable { node, batch } => self.durable(node, batch),
            MemberEvent::Turned { node, replica } => self.turned(now, node, replica),
            MemberEvent::Ended { node } => self.ended(now, node),
        }
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        self.members.iter().position(|member| member.id == id)
    }

    // ---- events

    fn opened(&mut self, id: NodeId, replica: &Replica) {
        let look = replica.inspect();
        let Some(member) = self.members.iter_mut().find(|it| it.id == id) else { return };
        *member = Member {
            up: true,
            is_voter: look.conf.is_voter(replica.address().node),
            role: look.log.role,
            term: look.log.term,
            last: look.last(),
            durable: look.last(),
            applied: look.applied.0,
            full: member.full,
            ..Member::new(id)
        };
    }

    fn durable(&mut self, id: NodeId, batch: &[LogWrite]) {
        let Some(member) = self.members.iter_mut().find(|it| it.id == id) else { return };
        for persist in batch {
            if let Some(mark) = &persist.install_snapshot {
                self.counts.hit(RarePath::SnapshotInstalled);
                if member.open_writes > 0 {
                    self.counts.hit(RarePath::SnapshotUnderWrites);
                }
                member.durable = (mark.index, mark.term);
            }
            let (Some(first), Some(last)) = (persist.entries.first(), persist.entries.last())
            else {
                continue;
            };
            if first.index <= member.durable.0 {
                self.counts.hit(RarePath::EntriesReplaced);
            }
            member.durable = (last.index, last.term);
        }
    }

    fn turned(&mut self, now: u64, id: NodeId, replica: &Replica) {
        let Some(place) = self.place(id) else { return };
        let Some(member) = self.members.get_mut(place) else { return };
        let look = replica.inspect();
        member.last = look.last();
        member.open_writes = replica.inspector().pending_writes();
        member.count(replica.inspector().counters(), &mut self.counts);
        let applied = std::mem::replace(&mut member.applied, look.applied.0);
        if member.full && !member.fills && look.applied.0 > applied {
            member.full = false;
            self.counts.hit(RarePath::RoomAgain);
        }
        let is_voter = look.conf.is_voter(replica.address().node);
        if !std::mem::replace(&mut member.is_voter, is_voter) && is_voter {
            let is_joint = !look.conf.voters_outgoing.is_empty();
            self.counts.hit(if is_joint {
                RarePath::MemberReplaced
            } else {
                RarePath::MemberJoined
            });
        }
        let (role, term) = (look.log.role, look.log.term);
        if (role, term) == (member.role, member.term) {
            return;
        }
        (member.role, member.term) = (role, term);
        self.end_reign(now, place);
        match role {
            RaftRole::Candidate => *self.stood.entry(term).or_default() |= 1 << place,
            RaftRole::Leader => self.elected(now, place, replica),
            RaftRole::Follower | RaftRole::PreCandidate => {}
        }
    }

    fn ended(&mut self, now: u64, id: NodeId) {
        let Some(place) = self.place(id) else { return };
        self.end_reign(now, place);
        let Some(member) = self.members.get_mut(place) else { return };
        if member.leads() && member.has_unsynced() {
            self.counts.hit(RarePath::LeaderEndsUnsynced);
        }
        let was_up = std::mem::take(&mut member.up);
        self.dark |= was_up && self.members.len() > 1 && self.members.iter().all(|it| !it.up);
    }

    // ---- elections

    fn elected(&mut self, now: u64, place: usize, replica: &Replica) {
        let look = replica.inspect();
        let (term, commit) = (look.log.term, look.log.commit);
        // The last entry from before the election. The log already has an entry of the new term.
        let inherited = look.log.entries.iter().rev().find(|entry| entry.term < term);
        let inherited = inherited.map_or(look.log.base.0, |entry| entry.index);
        if inherited > commit {
            self.counts.hit(RarePath::EntriesInherited);
        }
        let mut others = self.members.iter().enumerate().filter(|(other, _)| *other != place);
        if others.any(|(_, other)| other.up && other.last.0 > inherited) {
            self.counts.hit(RarePath::LongerLog);
        }
        self.count_elections(term);
        self.replace_leader(now, place, term);
        if std::mem::take(&mut self.dark) {
            self.counts.hit(RarePath::LightAgain);
        }
        if self.handover.take() == Some(place) {
            self.counts.hit(RarePath::Handover);
        }
    }

    /// Counts the earlier terms in which no candidate won.
    fn count_elections(&mut self, term: Term) {
        let later = self.stood.split_off(&term);
        for candidates in std::mem::replace(&mut self.stood, later).into_values() {
            self.counts.hit(RarePath::NobodyElected);
            if candidates.count_ones() > 1 {
                self.counts.hit(RarePath::SplitVote);
            }
        }
        self.stood.remove(&term);
    }

    fn replace_leader(&mut self, now: u64, place: usize, term: Term) {
        let before = self.leader.replace(place).filter(|before| *before != place);
        if let Some(before) = before.and_then(|before| self.members.get(before))
            && before.up
        {
            if before.has_unsynced() {
                self.counts.hit(RarePath::LeaderLeavesUnsynced);
            }
            if before.overdue {
                self.counts.hit(RarePath::LeaderLeavesSlowDisk);
            }
        }
        let rivals = self.members.iter_mut().enumerate();
        let mut superior = None;
        for (_, rival) in rivals.filter(|(other, rival)| *other != place && rival.leads()) {
            self.counts.hit(RarePath::TwoLeaders);
            if rival.term < term {
                rival.deposed.get_or_insert(now);
            } else {
                superior = Some(now);
            }
        }
        if let Some(member) = self.members.get_mut(place) {
            member.deposed = superior;
        }
    }

    fn end_reign(&mut self, now: u64, place: usize) {
        let Some(member) = self.members.get_mut(place) else { return };
        if let Some(from) = member.deposed.take() {
            self.reigns.push(Reign { member: member.id, from, to: now });
        }
    }

    // ---- other observations

    /// Processes a message of a rare kind.
    pub(crate) fn said(&mut self, from: usize, to: usize, body: &EnvelopeBody) {
        match body {
            EnvelopeBody::Raft(message) if message.is_pre_vote_rejection() => {
                self.counts.hit(RarePath::PreVoteRefused);
            }
            EnvelopeBody::Raft(message) if message.is_leadership_transfer() => {
                self.handover = Some(to);
            }
            // The first acknowledgement of a transfer contains the size that is already stored.
            EnvelopeBody::ChunkAck { transfer, stored_bytes, stage: TransferStage::Receiving } => {
                let Some(member) = self.members.get_mut(from) else { return };
                let known = std::mem::replace(&mut member.transfer, *transfer) == *transfer;
                if !known && *stored_bytes > 0 {
                    self.counts.hit(RarePath::SnapshotResumed);
                }
            }
            _ => {}
        }
    }

    /// Processes the statistics of a member's log after a write.
    pub(crate) fn log(&mut self, place: usize, stats: WalStats) {
        let Some(member) = self.members.get_mut(place) else { return };
        let before = std::mem::replace(&mut member.log, stats);
        self.counts.add(RarePath::SegmentCut, before.rotations, stats.rotations);
        self.counts.add(RarePath::SegmentReused, before.reused_files, stats.reused_files);
    }

    /// Records whether a sync of this member takes too long.
    pub(crate) fn overdue(&mut self, place: usize, overdue: bool) {
        if overdue {
            self.hit(RarePath::SyncOverdue);
        }
        if let Some(member) = self.members.get_mut(place) {
            member.overdue = overdue;
        }
    }

    /// Records whether the disk of this member is full.
    pub(crate) fn full(&mut self, place: usize, full: bool) {
        if let Some(member) = self.members.get_mut(place) {
            member.fills = full;
            member.full |= full;
        }
    }
}

impl Member {
    /// Adds the changes of the member's own counters since its last event loop iteration.
    fn count(&mut self, now: ReplicaCounters, counts: &mut Counts) {
        let before = std::mem::replace(&mut self.tally, now);
        if before == now {
            return;
        }
        counts.add(
            RarePath::WriteMoved,
            before.write_retries.leader_changed,
            now.write_retries.leader_changed,
        );
        counts.add(
            RarePath::WriteRepeated,
            before.write_retries.timed_out,
            now.write_retries.timed_out,
        );
        counts.add(
            RarePath::RoundAgain,
            before.read_retries.leader_changed,
            now.read_retries.leader_changed,
        );
        counts.add(
            RarePath::QuestionAgain,
            before.read_retries.timed_out,
            now.read_retries.timed_out,
        );
        counts.add(RarePath::RepeatSkipped, before.repeated_entries, now.repeated_entries);
        counts.add(RarePath::LateSkipped, before.superseded_entries, now.superseded_entries);
        counts.add(RarePath::PlaceLeftBehind, before.deletions, now.deletions);
    }
}
