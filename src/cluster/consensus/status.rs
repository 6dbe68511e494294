//! Queries of the consensus state of a member.

use raft::{GetEntriesContext, ProgressState, StateRole};

use super::Consensus;
#[cfg(any(test, feature = "internals"))]
use super::log::EntryBlocks;
use super::log::from_raft;
#[cfg(any(test, feature = "internals"))]
use super::ready::MAX_HELD_MESSAGES;
#[cfg(any(test, feature = "internals"))]
use crate::base::entry::LogPosition;
use crate::base::entry::{ConfState, Entry, HardState};
use crate::base::ids::{Index, NodeId, Term};
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::{BoundedSize, MAX_OVERLAPPING_READS};

/// The role of a member in the current term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsensusRole {
    Follower,
    /// Asks the other voters whether it could win an election, before it starts a new term.
    PreCandidate,
    Candidate,
    Leader,
}

/// The role, the term and the known leader of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleInfo {
    pub role: ConsensusRole,
    pub term: Term,
    pub leader: Option<NodeId>,
}

/// The replication progress of another member, as known to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerProgress {
    pub id: NodeId,
    /// The last entry that is known to be durable on the member.
    pub matched: Index,
    /// Whether the member has responded since the last quorum check.
    pub is_active: bool,
    /// The remaining ticks for which the member counts as reachable. Each response sets this to an
    /// election timeout.
    pub reachable_ticks: usize,
    /// Whether the member gets no entries until it has a snapshot.
    pub needs_snapshot: bool,
}

/// The consensus state of a member at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub role: ConsensusRole,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// The last index known to be committed. It may not be durable here yet.
    pub commit: Index,
    /// The last entry of the log, durable or not.
    pub last_index: Index,
    /// The first entry in memory.
    pub first_index: Index,
    /// The last durable entry.
    pub persisted: Index,
    /// The other members, sorted by id. Empty unless this member is the leader.
    pub peers: Vec<PeerProgress>,
}

impl Consensus {
    pub fn status(&self) -> ConsensusStatus {
        let raft = &self.raw_node.raft;
        let log = &raft.raft_log;
        let RoleInfo { role, term, leader } = self.role();
        ConsensusStatus {
            role,
            term,
            leader,
            commit: Index::new(log.committed),
            last_index: Index::new(log.last_index()),
            first_index: Index::new(log.first_index()),
            persisted: Index::new(log.persisted),
            peers: self.peers(),
        }
    }

    /// Returns the entries after `index`, committed or not.
    ///
    /// Returns none if the log begins later, because a snapshot is about to replace the state.
    pub fn entries_after(&self, index: Index) -> Vec<Entry> {
        let log = &self.raw_node.raft.raft_log;
        let entries = log.entries(index.next().get(), None, GetEntriesContext::empty(false));
        entries.into_iter().flatten().map(from_raft).collect()
    }

    /// Returns the configuration of the `raft` crate. The state machine can lag behind it.
    pub fn active_conf(&self) -> ConfState {
        super::conf::from_raft(&self.raw_node.raft.prs().conf().to_conf_state())
    }

    /// Returns the newest hard state. It may not be durable yet.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// Returns whether the log contains the entry at `index`, but has not synced it yet.
    pub fn is_syncing(&self, index: Index) -> bool {
        let log = &self.raw_node.raft.raft_log;
        log.persisted < index.get() && index.get() <= log.last_index()
    }

    /// Returns whether this member is the leader and the only voter, and has committed in its term.
    ///
    /// If so, every acknowledged write is applied on this member.
    pub fn leads_alone(&self) -> bool {
        let raft = &self.raw_node.raft;
        raft.state == StateRole::Leader && self.is_sole_voter() && raft.commit_to_current_term()
    }

    /// Returns whether an entry of the current term is known to be committed.
    pub fn has_committed_in_term(&self) -> bool {
        self.raw_node.raft.commit_to_current_term()
    }

    /// Returns the number of ticks after which this member could vote for another leader.
    #[cfg(any(test, feature = "internals"))]
    pub fn ticks_until_vote(&self) -> usize {
        let raft = &self.raw_node.raft;
        if raft.leader_id == 0 {
            0
        } else {
            self.election_ticks.saturating_sub(raft.election_elapsed)
        }
    }

    /// Returns the role, the term and the known leader. Cheaper than a whole [`ConsensusStatus`].
    pub fn role(&self) -> RoleInfo {
        let raft = &self.raw_node.raft;
        let role = match raft.state {
            StateRole::Follower => ConsensusRole::Follower,
            StateRole::PreCandidate => ConsensusRole::PreCandidate,
            StateRole::Candidate => ConsensusRole::Candidate,
            StateRole::Leader => ConsensusRole::Leader,
        };
        let leader = (raft.leader_id != 0).then(|| NodeId::new(raft.leader_id));
        RoleInfo { role, term: Term::new(raft.term), leader }
    }

    /// Returns the index of the oldest snapshot that a follower of this leader is receiving.
    pub fn oldest_pending_snapshot(&self) -> Option<Index> {
        let raft = &self.raw_node.raft;
        let receivers = raft.prs().iter().filter(|(_, peer)| peer.state == ProgressState::Snapshot);
        let oldest = receivers.map(|(_, peer)| Index::new(peer.pending_snapshot)).min();
        oldest.filter(|_| raft.state == StateRole::Leader)
    }

    /// Returns the index after which a follower of this leader may still need the entries.
    pub fn needs_entries_after(&self, id: NodeId) -> Option<Index> {
        let raft = &self.raw_node.raft;
        let peer = raft.prs().get(id.get()).filter(|_| raft.state == StateRole::Leader)?;
        Some(Index::new(match peer.state {
            ProgressState::Snapshot => peer.pending_snapshot,
            ProgressState::Probe => peer.next_idx.saturating_sub(1),
            ProgressState::Replicate => peer.matched,
        }))
    }

    fn peers(&self) -> Vec<PeerProgress> {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader {
            return Vec::new();
        }
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        let mut peers: Vec<_> = others
            .map(|(id, peer)| PeerProgress {
                id: NodeId::new(*id),
                matched: Index::new(peer.matched),
                is_active: peer.recent_active,
                reachable_ticks: self.reachable_ticks.get(id).copied().unwrap_or(0),
                needs_snapshot: peer.state == ProgressState::Snapshot
                    || peer.next_idx < raft.raft_log.first_index(),
            })
            .collect();
        peers.sort_unstable_by_key(|peer| peer.id);
        peers
    }
}

/// The log and the vote of a member at one moment.
#[cfg(any(test, feature = "internals"))]
#[derive(Clone, Copy, Debug)]
pub struct LogInspection<'a> {
    pub role: ConsensusRole,
    pub term: Term,
    /// `NodeId(0)` if this member has not voted in `term`.
    pub vote: NodeId,
    /// The hard state that was last written to the log, or the recovered state before any write.
    pub written_hard_state: HardState,
    pub commit: Index,
    /// The position before the first entry.
    pub base: LogPosition,
    /// The entries after `base`, durable or not.
    pub entries: &'a EntryBlocks,
}

#[cfg(any(test, feature = "internals"))]
impl Consensus {
    pub fn inspect_log(&self) -> LogInspection<'_> {
        let raft = &self.raw_node.raft;
        let ((index, term), entries) = raft.raft_log.store.base_and_entries();
        LogInspection {
            role: self.role().role,
            term: Term::new(raft.term),
            vote: NodeId::new(raft.vote),
            written_hard_state: self.written_hard_state,
            commit: Index::new(raft.raft_log.committed),
            base: LogPosition { index, term },
            entries,
        }
    }

    /// Appends the sizes of all bounded collections.
    pub fn sizes(&self, out: &mut Vec<BoundedSize>) {
        let raft = &self.raw_node.raft;
        let rounds = self.read_rounds.open_count();
        out.push(BoundedSize::new("open read rounds", rounds, MAX_OVERLAPPING_READS));
        // Snapshot messages are held even above the limit: at most one for each member.
        let most = MAX_HELD_MESSAGES + raft.prs().iter().len();
        out.push(BoundedSize::new(
            "messages held until a sync",
            self.durability.held_count(),
            most,
        ));
        if raft.state == StateRole::Leader {
            self.append_windows.sizes(raft, out);
            // If nothing is uncommitted, the `raft` crate accepts a batch of any size. The largest
            // batch contains all pending writes of local callers, and all received writes of other
            // members. Each of these two groups has at most `max_uncommitted_bytes`.
            let most = self.max_uncommitted_bytes.saturating_mul(2);
            let size = raft.uncommitted_size() as u64;
            out.push(BoundedSize { name: "uncommitted bytes", value: size, limit: most });
        }
        out.push(BoundedSize {
            name: "bytes not durable yet",
            value: self.undurable_bytes(),
            limit: self.max_undurable_bytes(),
        });
    }

    /// Returns the number of entry bytes that are not known to be durable.
    fn undurable_bytes(&self) -> u64 {
        let log = &self.raw_node.raft.raft_log;
        let (_, entries) = log.store.base_and_entries();
        let undurable = entries.iter().rev().take_while(|entry| entry.index.get() > log.persisted);
        undurable.map(|entry| entry.data.len() as u64).sum()
    }

    /// Returns the maximum number of bytes that can be waiting for the disk.
    ///
    /// The limit is twice the bytes that a leader may send without an acknowledgement, because a
    /// new leader can send as much again. The limit also allows for 64 appends beyond
    /// `max_inflight`. Each heartbeat lets the leader send one more append, until this member's
    /// disk counts as overdue.
    fn max_undurable_bytes(&self) -> u64 {
        let raft = &self.raw_node.raft;
        let appends = (self.append_windows.max_appends() as u64).saturating_add(64);
        let window = raft.max_msg_size.saturating_mul(2).saturating_mul(appends);
        window.max(self.max_uncommitted_bytes).saturating_mul(2)
    }
}
