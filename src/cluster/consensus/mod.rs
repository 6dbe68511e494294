//! Consensus: the Raft state machine of one member, without I/O, clocks or threads.
//!
//! This module wraps the `raft` crate (0.7.0). No other module uses that crate. The crate panics or
//! loses data unless its caller follows the rules R1 to R15 below.
//!
//! # Lifecycle of a proposal
//!
//! ```text
//!  propose([a, b])               one message, so one append per follower
//!    | drain
//!    +-> Send    append 5..=6    -> followers, before the leader's own sync (R4)
//!    +-> Persist ticket 9: 5..=6 -> the log thread
//!  persisted(9)                  notifies the crate, then sends the messages that waited (R3)
//!    | drain
//!    +-> SendQuorum notice 6     -> followers, which commit after their own sync
//!  step(ack 6 from a follower)   a quorum has the entries
//!    | drain
//!    +-> Committed 5..=6         -> the state machine
//! ```
//!
//! The caller passes inputs (`tick`, `step`, `propose`, `persisted`, ...) and then calls
//! [`Consensus::drain`], which appends [`ConsensusEffect`]s. The caller must execute them in order:
//! a message comes after every effect that it depends on.
//!
//! # Rules for driving the `raft` crate
//!
//! - R1: Process one `Ready` at a time: call `ready`, make its entries readable through the log
//!   view, call `advance_append_async`. Pass no input in between.
//! - R2: Send acknowledgements and votes only after their `Ready` and all earlier ones are durable,
//!   even if their own `Ready` has nothing to write (`ready.rs`).
//! - R3: Report a sync to the crate before sending the messages that waited for that sync.
//! - R4: A leader sends without waiting for its own log, but only after its (term, vote) is
//!   durable.
//! - R5: Do not use the crate's lease-based reads. They can be stale.
//! - R6: Never use the number of a read round twice (`read_rounds.rs`), and pass no read request
//!   to the crate. A read round confirms the leader before a member serves reads. The crate would
//!   send heartbeats for each read, and each response lets the leader exceed `max_inflight_msgs`.
//! - R7: A leader that a configuration change demotes or removes steps down before the change is
//!   applied. The crate would let a removed leader send heartbeats and drop every proposal.
//! - R8: Apply a configuration change before advancing the applied index past it. Otherwise the
//!   crate never leaves a joint configuration.
//! - R9: Start no election while a snapshot is being installed.
//! - R10: Compact entries only after they were delivered as committed.
//! - R11: At start, clamp the commit index to the range of the log.
//! - R12: The bootstrap node starts from a snapshot that contains it, at index 1 and term 1 or
//!   later. A member that joins later starts empty. A member that lost its disk needs a new id.
//! - R13: Validate every message before the crate sees it (`check.rs`).
//! - R14: Report the outcome of every snapshot transfer. Until then the follower gets no entries.
//! - R15: Return only the documented errors from the log view. The crate panics on all others.
//!
//! # Other invariants
//!
//! - Committed entries are delivered without gaps and once per boot. Configuration changes take
//!   effect when they are delivered.
//! - The same inputs produce the same effects: there is no randomness (`election_timeout.rs`).
//!
//! # Unused features of the crate
//!
//! The crate never forwards requests to the leader: the replica sends proposals in its own
//! envelopes, and only the leader can transfer its leadership. The crate's reads are unused,
//! because they take two round trips on a follower. Priorities, group commit, snapshot requests and
//! asynchronous fetches are also unused: all entries that the crate can request are in memory.

mod append_windows;
mod check;
mod commit_notices;
mod conf;
mod election_timeout;
mod log;
mod logger;
mod members;
mod quorum_message;
mod read_rounds;
mod ready;
mod start;
mod status;
pub mod stopped;
mod wire;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, RawNode, SnapshotStatus, StateRole};

use self::append_windows::AppendWindows;
use self::check::{MessageChecker, is_response};
pub use self::check::{StepError, is_valid_offer};
use self::commit_notices::{CommitNotices, skip_committed_entries};
use self::election_timeout::{CampaignCounter, CampaignPause, election_timeout};
pub use self::log::EntryBlocks;
use self::log::LogView;
pub use self::quorum_message::QuorumMessage;
#[cfg(test)]
pub use self::quorum_message::{LeaderResponse, PossibleCommits};
#[cfg(any(test, feature = "internals"))]
pub use self::read_rounds::ROUND_COUNTER_BITS;
use self::read_rounds::ReadRounds;
use self::ready::DurabilityTracker;
use self::start::{check_start, proven_commit, raft_config};
#[cfg(any(test, feature = "internals"))]
pub use self::status::LogInspection;
pub use self::status::{ConsensusRole, RoleInfo};
pub use self::wire::Message;
use super::io::LogWrite;
use crate::base::entry::{ConfState, Entry, HardState, SnapshotMetadata};
use crate::base::ids::{Index, NodeId, Term};
use crate::base::time::timeouts;
use crate::base::vec_map::VecMap;
use crate::error::{Error, ErrorKind};

/// The maximum number of entries by which the target of a leadership transfer may lag behind. The
/// lag is limited because proposals fail during the transfer, until the target has caught up.
const MAX_TRANSFER_LAG: u64 = 1_024;

/// The recovered state and the settings that a member starts consensus with.
#[derive(Clone, Debug)]
pub struct ConsensusInit {
    /// The id of this member. A member that lost its disk needs a new id.
    pub id: NodeId,
    /// The number of this boot of the member. It makes the numbers of read rounds unique (R6).
    pub boot_count: u32,
    /// A follower without a leader campaigns after `election_ticks..2 * election_ticks` ticks.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// The maximum entry bytes in one append. A larger single entry is sent alone.
    pub max_append_bytes: u64,
    /// The maximum number of unacknowledged appends to one follower.
    pub max_inflight: usize,
    /// The size of the unacknowledged appends to all followers together, if it is limited. Each
    /// follower can exceed its equal part by one append.
    pub max_inflight_bytes: Option<u64>,
    /// The maximum number of uncommitted bytes. A batch that would exceed it is rejected, unless
    /// nothing is uncommitted. The value must be at least `max_append_bytes`.
    pub max_uncommitted_bytes: u64,
    /// The maximum entry bytes in one [`ConsensusEffect::Committed`].
    pub max_apply_bytes: u64,
    pub hard_state: HardState,
    /// The position before the first entry. For a new member that joins an existing cluster, this
    /// is the default value: all numbers are 0 and the configuration is empty (R12).
    pub metadata: SnapshotMetadata,
    /// The index of the restored state machine. Equal to `metadata.index`.
    pub applied: Index,
    /// The log, contiguous from `metadata.index + 1`.
    pub entries: Vec<Entry>,
}

/// Identifies a write to the log. When a write is durable, so are all writes with lower tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// An action that the caller must execute. Effects are executed in order.
#[derive(Clone, Debug, PartialEq)]
pub enum ConsensusEffect {
    /// Send the message now.
    Send { to: NodeId, message: Message },
    /// Send the message now. Its receiver passes it to [`Consensus::step_quorum`].
    SendQuorum { to: NodeId, message: QuorumMessage },
    /// Write to the log, sync it, and then call [`Consensus::persisted`] with the ticket.
    Persist(LogWrite),
    /// Apply these entries. A configuration change comes with the configuration that is valid from
    /// its index on. An invalid change leaves the configuration unchanged, on every member.
    Committed { entries: Vec<(Entry, Option<ConfState>)> },
    /// The reads of this round and of all earlier ones may run once `index` is applied. The entry
    /// at `index` is committed.
    ReadReady { round: u64, index: Index },
    /// Send the snapshot to the follower, which then passes [`Message::snapshot`] to its own
    /// `step`. Report the outcome with [`Consensus::report_snapshot`] in every case: until then the
    /// follower gets no entries (R14).
    SendSnapshot { to: NodeId, term: Term, metadata: SnapshotMetadata },
    /// Create a snapshot and report it with [`Consensus::snapshot_saved`]. A follower needs a newer
    /// snapshot, or one whose configuration includes that follower. This effect is not repeated
    /// until the snapshot is reported.
    CreateSnapshot,
    /// Replace the state machine now: the snapshot is durable and the log starts after it.
    InstallSnapshot { metadata: SnapshotMetadata },
    /// Free the memory of these entries, which a snapshot covers. Use a background thread, because
    /// there may be very many.
    DiscardEntries { entries: EntryBlocks },
    /// The role, the term or the known leader has changed. The open read rounds are cancelled.
    RoleChanged(RoleInfo),
}

impl ConsensusEffect {
    /// Returns whether the effect is a routine step of a write or a read.
    ///
    /// Such an effect sends a message, appends to the log, or confirms a read round.
    pub fn serves_requests(&self) -> bool {
        match self {
            Self::Send { .. } | Self::SendQuorum { .. } | Self::ReadReady { .. } => true,
            Self::Persist(write) => write.install_snapshot.is_none(),
            _ => false,
        }
    }
}

/// The reason why a batch of proposals was rejected. No part of the batch was appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("this member is not the Raft leader")]
    NotLeader,
    #[error("too many uncommitted bytes")]
    Full,
    #[error("a Raft leadership transfer is in progress")]
    Transferring,
    #[error("the disk is stalled: a log sync has not completed in time")]
    Stalled,
    #[error("another configuration change is pending")]
    ChangePending,
    #[error("the configuration change is invalid, or needs another Raft leader")]
    InvalidChange,
}

/// The consensus state of one member.
pub struct Consensus {
    raw_node: RawNode<LogView>,
    id: u64,
    election_ticks: usize,
    #[cfg(any(test, feature = "internals"))]
    max_uncommitted_bytes: u64,
    append_windows: AppendWindows,
    campaigns: CampaignCounter,
    notices: CommitNotices,
    read_rounds: ReadRounds,
    durability: DurabilityTracker,
    /// The hard state (term, vote, commit index) that was last written to the log. Its commit index
    /// may lag behind `hard_state.commit`, because a new commit index is written only together with
    /// other data.
    written_hard_state: HardState,
    /// The hard state of the last `Ready`.
    hard_state: HardState,
    /// Every entry up to this index was delivered as committed or is part of an installed snapshot.
    delivered: u64,
    /// Whether a log sync takes longer than allowed.
    is_disk_overdue: bool,
    pause: CampaignPause,
    /// The remaining ticks for which each member counts as reachable after its last response.
    ///
    /// The `raft` crate has a flag for this, but clears it at each election and quorum check.
    reachable_ticks: VecMap<u64, usize>,
    /// The content of the last [`ConsensusEffect::RoleChanged`].
    reported_role: RoleInfo,
    effects: VecDeque<ConsensusEffect>,
}

impl Consensus {
    /// Starts consensus from the durable state.
    ///
    /// Fails if that state or a setting is invalid, because the `raft` crate would panic.
    pub fn new(start: ConsensusInit) -> Result<Self, Error> {
        check_start(&start)?;
        let config = raft_config(&start);
        let hard_state = HardState { commit: proven_commit(&start), ..start.hard_state };
        let base_index = start.metadata.index.get();
        let log = LogView::new(start.metadata, hard_state, start.entries);
        let raw_node = RawNode::new(&config, log, &logger::logger())
            .map_err(|error| Error::config(format!("consensus cannot start: {error}")))?;
        Ok(Self {
            id: start.id.get(),
            election_ticks: start.election_ticks,
            #[cfg(any(test, feature = "internals"))]
            max_uncommitted_bytes: start.max_uncommitted_bytes,
            append_windows: AppendWindows::new(
                &config,
                start.max_inflight,
                start.max_inflight_bytes,
            ),
            campaigns: CampaignCounter::default(),
            notices: CommitNotices::default(),
            read_rounds: ReadRounds::new(start.boot_count),
            durability: DurabilityTracker::default(),
            written_hard_state: start.hard_state,
            hard_state,
            delivered: base_index,
            is_disk_overdue: false,
            pause: CampaignPause::new(hard_state.term.get()),
            reachable_ticks: VecMap::new(),
            reported_role: RoleInfo {
                role: ConsensusRole::Follower,
                term: hard_state.term,
                leader: None,
            },
            effects: VecDeque::new(),
            raw_node,
        })
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.reachable_ticks.retain(|_, ticks| {
            *ticks -= 1;
            *ticks > 0
        });

        let raft = &self.raw_node.raft;
        let term = raft.term;
        let leads = raft.state == StateRole::Leader;
        let has_leader = raft.leader_id != raft::INVALID_ID;
        if raft.commit_to_current_term() {
            self.pause.on_committed(term);
        }
        self.pause.tick(term, has_leader, self.is_vote_durable(), self.election_ticks);
        if !leads && !self.may_campaign() {
            return;
        }

        // Replace the `raft` crate's random election timeout. The crate reads the timeout only in
        // `tick`.
        let campaigns = self.campaigns.count_in_term(term, has_leader);
        let voters = raft.prs().conf().voters().ids();
        let timeout =
            election_timeout(self.id, voters.iter(), term, campaigns, self.election_ticks);

        let raft = &mut self.raw_node.raft;
        raft.set_randomized_election_timeout(timeout);
        if !leads && raft.election_elapsed + 1 >= timeout {
            if raft.promotable() {
                self.campaigns.increment();
            } else if has_leader {
                // The `raft` crate forgets a silent leader only when it campaigns. A learner never
                // campaigns, so it must forget the leader here.
                self.step_down();
            }
        }
        self.raw_node.tick();
        if leads && self.raw_node.raft.heartbeat_elapsed() == 0 {
            self.append_windows.on_heartbeat();
        }
    }

    /// Starts an election at once if this member is the only voter, instead of after a timeout.
    pub fn campaign_if_sole_voter(&mut self) {
        if self.is_sole_voter()
            && self.may_campaign()
            && self.raw_node.raft.state != StateRole::Leader
        {
            // Ignoring an error is safe, because the next tick tries again.
            let _ = self.raw_node.campaign();
        }
    }

    /// Processes a message of another member. `from` is the sender that the transport identified.
    pub fn step(&mut self, from: NodeId, message: Message) -> Result<(), StepError> {
        let Message(mut message) = message;
        // A message decoded from the network has no `to` and `from`, so fill them in. A message
        // passed within the process already has them.
        if message.to == 0 && message.from == 0 {
            message.to = self.id;
            message.from = from.get();
        }
        if message.from != from.get() {
            return Err(StepError::Invalid("the sender id is not the id of the connected peer"));
        }
        // The `raft` crate ignores a request to campaign while a committed configuration change is
        // not applied. A leader that has lost its vote sends the commit and the request together.
        if message.msg_type == MessageType::MsgTimeoutNow {
            self.process_readies().map_err(|error| StepError::Fatal(error.to_string()))?;
        }

        let checks = MessageChecker {
            raft: &self.raw_node.raft,
            is_vote_durable: self.is_vote_durable(),
            may_campaign: self.may_campaign(),
        };
        checks.check(&message)?;
        if !checks.is_outdated(&message) && !checks.is_forked_candidate(&message) {
            if is_response(message.msg_type) {
                self.reachable_ticks.insert(message.from, self.election_ticks);
            }
            skip_committed_entries(&mut message, self.raw_node.raft.raft_log.committed);
            self.append_windows.before_step(&mut self.raw_node.raft, &message);
            let stepped = self.raw_node.step(message);
            self.append_windows.filter(&mut self.raw_node.raft);
            // The `raft` crate rejects local message kinds and responses from unknown members.
            stepped.map_err(|_| StepError::Invalid("rejected by the raft crate"))?;
        }
        Ok(())
    }

    /// Processes a message of another member. `from` is the sender that the transport identified.
    pub fn step_quorum(&mut self, from: NodeId, message: QuorumMessage) {
        match message {
            QuorumMessage::CommitNotice { term, index } => self.on_commit_notice(from, term, index),
            QuorumMessage::ReadRequest { term, round } => self.on_read_request(from, term, round),
            QuorumMessage::ReadResponse { round, durable, from_leader } => {
                self.on_read_response(from, round, durable, from_leader);
            }
        }
    }

    /// Appends a batch to the log if this member is the leader. An empty batch has no effect.
    pub fn propose(&mut self, batch: Vec<Bytes>) -> Result<(), ProposeError> {
        let entry = |data| eraftpb::Entry { data, ..Default::default() };
        self.propose_entries(batch.into_iter().map(entry).collect())
    }

    /// Fails if this member cannot append entries now.
    fn check_proposal(&self) -> Result<(), ProposeError> {
        let raft = &self.raw_node.raft;
        // Only the leader accepts proposals. On a follower, the `raft` crate would forward the
        // entries to the leader. This member would get no response, and might propose them again.
        if raft.state != StateRole::Leader {
            return Err(ProposeError::NotLeader);
        }
        // A leader that is about to lose its vote appends nothing after the entry that ends the
        // joint configuration. So the voters that commit that entry have the whole log, and can
        // succeed the leader at once.
        let is_outgoing = raft.prs().conf().learners_next().contains(&self.id);
        if raft.lead_transferee.is_some() || is_outgoing {
            return Err(ProposeError::Transferring);
        }
        if self.is_disk_overdue {
            return Err(ProposeError::Stalled);
        }
        Ok(())
    }

    /// Proposes all entries in one message, so that each follower receives a single append.
    fn propose_entries(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), ProposeError> {
        self.check_proposal()?;
        if entries.is_empty() {
            return Ok(());
        }
        let mut message = eraftpb::Message {
            msg_type: MessageType::MsgPropose,
            from: self.id,
            ..Default::default()
        };
        message.set_entries(entries.into());
        self.raw_node.step(message).map_err(|_| ProposeError::Full)
    }

    /// Transfers leadership to `to`. Fails if `to` cannot take over quickly.
    pub fn transfer_leadership(&mut self, to: NodeId) -> Result<(), Error> {
        self.transfer_within(to, MAX_TRANSFER_LAG)
    }

    /// Transfers leadership to a voter that is known to keep up with the log.
    ///
    /// A distant voter of a busy cluster always lacks the many entries of one round trip.
    pub fn transfer_to_current_voter(&mut self, to: NodeId) -> Result<(), Error> {
        self.transfer_within(to, u64::MAX)
    }

    fn transfer_within(&mut self, to: NodeId, max_lag: u64) -> Result<(), Error> {
        let raft = &self.raw_node.raft;
        let refuse = |why: &str| {
            Err(Error::new(
                ErrorKind::Unavailable,
                format!("cannot transfer the Raft leadership to member {to}: {why}"),
            ))
        };
        // A new leader has no acknowledgements yet, and assumes that a voter has its whole log.
        let needs_after = self.needs_entries_after(to).unwrap_or_default();
        let lag = raft.raft_log.last_index().saturating_sub(needs_after.get());
        match raft.prs().get(to.get()) {
            _ if raft.state != StateRole::Leader => refuse("this member is not the Raft leader"),
            _ if !raft.prs().conf().voters().contains(to.get()) => refuse("it is not a voter"),
            _ if to.get() == self.id => Ok(()),
            _ if !self.reachable_ticks.contains_key(&to.get()) => refuse("it is unreachable"),
            Some(peer) if peer.state == ProgressState::Snapshot => refuse("it needs a snapshot"),
            _ if lag > max_lag => {
                refuse(&format!("its log is {lag} entries behind (limit {max_lag})"))
            }
            _ => {
                self.raw_node.transfer_leader(to.get());
                Ok(())
            }
        }
    }

    /// Ends the leadership of this member, and lets the other voters campaign first.
    ///
    /// This member still votes. With its longer log, it would otherwise often win again.
    pub fn give_way(&mut self) {
        self.step_down();
        self.pause.ticks = timeouts::GIVE_WAY.of_ticks(self.election_ticks);
    }

    /// Reports that the connection to `peer` broke. Call this once for each broken connection,
    /// because messages to `peer` may have been lost.
    pub fn report_unreachable(&mut self, peer: NodeId) {
        self.raw_node.report_unreachable(peer.get());
    }

    /// Reports the outcome of a [`ConsensusEffect::SendSnapshot`] (R14).
    ///
    /// `sent` is true if the follower confirmed that it processed the message, and false if the
    /// transfer failed, timed out or was cancelled.
    pub fn report_snapshot(&mut self, peer: NodeId, sent: bool) {
        let status = if sent { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raw_node.report_snapshot(peer.get(), status);
    }

    /// Reports a durable snapshot of this member. The snapshot is offered to followers until a
    /// newer snapshot is reported.
    pub fn snapshot_saved(&mut self, metadata: SnapshotMetadata) {
        // A snapshot contains only applied entries, and only delivered entries can be applied.
        if metadata.index.get() <= self.delivered && conf::validate(&metadata.conf).is_ok() {
            self.raw_node.mut_store().set_saved_snapshot(metadata);
        }
    }

    /// Removes entries up to and including `upto` from memory. Keeps those that are still needed.
    ///
    /// A follower that needs a removed entry must receive a snapshot that covers all removed
    /// entries. The caller should therefore keep some entries before the newest saved snapshot.
    pub fn compact(&mut self, upto: Index) {
        self.discard(self.oldest_pending_snapshot().map_or(upto, |pending| upto.min(pending)));
    }

    /// Like [`compact`](Self::compact), but keeps nothing for a follower that receives a snapshot.
    pub fn discard(&mut self, upto: Index) {
        let upto = self.removable(upto.get());
        let entries = self.raw_node.mut_store().compact(upto);
        self.discard_entries(entries);

        let unstable = &mut self.raw_node.raft.raft_log.unstable.entries;
        if unstable.is_empty() {
            // The `raft` crate never shrinks this buffer after a burst.
            unstable.shrink_to(1_024);
        }
    }

    /// Limits `upto` to the last index that may be removed from memory.
    ///
    /// R10: only delivered entries may be removed. Otherwise the `raft` crate skips committed
    /// entries silently, or panics in elections.
    fn removable(&self, upto: u64) -> u64 {
        upto.min(self.delivered).min(self.raw_node.raft.raft_log.applied)
    }

    /// Removes from memory the oldest log entries that all members have.
    ///
    /// One call removes at most one block of entries, and at most about `part_bytes` of data. A
    /// leader knows which entries the other members have. A follower uses `reported`, the index
    /// that it received from the leader. A member needs these entries again only if it loses its
    /// data, and then it receives a snapshot.
    pub fn discard_replicated(&mut self, reported: Index, part_bytes: u64) {
        let raft = &self.raw_node.raft;
        let replicated = if raft.state == StateRole::Leader {
            raft.prs().iter().map(|(_, peer)| peer.matched).min().expect("a leader is a member")
        } else {
            reported.get()
        };
        let removable = self.removable(replicated);
        if let Some(upto) = self.raw_node.store().first_part(removable, part_bytes) {
            // Free the entries here, which takes less than a millisecond. Passing them to another
            // thread would take longer.
            drop(self.raw_node.mut_store().compact(upto));
        }
    }

    /// Returns the index of the last entry before the newest `bytes` bytes of the in-memory log.
    pub fn last_before_newest(&self, bytes: u64) -> Index {
        Index::new(self.raw_node.store().last_before_newest(bytes))
    }

    fn discard_entries(&mut self, entries: EntryBlocks) {
        if !entries.is_empty() {
            self.effects.push_back(ConsensusEffect::DiscardEntries { entries });
        }
    }

    /// Sets whether a log sync is overdue. While a sync is overdue, a follower starts no election
    /// and a leader accepts no proposals.
    pub fn set_disk_overdue(&mut self, overdue: bool) {
        self.is_disk_overdue = overdue;
    }

    /// Sets the followers whose disks are full. The leader repeats entries to them less often.
    pub fn set_full_followers(&mut self, ids: impl Iterator<Item = NodeId>) {
        self.append_windows.set_full_followers(ids.map(NodeId::get));
    }

    /// Returns whether this member may start an election.
    fn may_campaign(&self) -> bool {
        !self.is_disk_overdue
            && self.pause.ticks == 0
            && !self.is_restoring()
            && (!self.is_sole_voter() || self.is_log_durable())
    }

    /// Returns whether a received snapshot is not applied yet. An election would then panic (R9).
    fn is_restoring(&self) -> bool {
        self.durability.is_installing() || self.raw_node.snap().is_some()
    }

    /// Returns whether this member is the only voter. It then wins every election at once.
    fn is_sole_voter(&self) -> bool {
        let raft = &self.raw_node.raft;
        raft.promotable() && raft.prs().conf().voters().ids().len() == 1
    }

    /// Returns whether the whole log is durable, which the `raft` crate requires of a new leader.
    ///
    /// With several voters, the log of an elected leader is always durable, because vote requests
    /// wait for the disk (R2). A sole voter sends no vote requests, so it must check this first.
    fn is_log_durable(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        self.durability.is_idle()
            && log.unstable_entries().is_empty()
            && log.last_index() == log.persisted
    }

    /// Returns whether the current (term, vote) is durable.
    fn is_vote_durable(&self) -> bool {
        let raft = &self.raw_node.raft;
        (raft.term, raft.vote) == (self.hard_state.term.get(), self.hard_state.vote.get())
            && self.durability.is_durable(self.durability.last_vote_change())
    }
}
