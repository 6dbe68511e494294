//! Validates messages of other members before the `raft` crate sees them (R13).
//!
//! The crate trusts the other members: a single invalid message can cause one of about twenty
//! panics, or silent damage. Each check below states what would happen without it.
//!
//! A message that no correct member sends is *invalid*: the caller drops and counts it. A message
//! can also be valid in itself but contradict the log of this member. That is *fatal*: this member
//! has lost acknowledged entries or has diverged from the cluster, and it must stop.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, ProgressState, Raft, StateRole};

use super::conf;
use super::log::{self, LogView};
use super::read_rounds::ReadRounds;
use super::wire::{CONTEXT_BYTES, is_sent_between_members};
use crate::base::entry::SnapshotMetadata;
use crate::base::ids::{COUNTER_LIMIT, NodeId, Term};

/// The maximum difference between a message's term and the current one. Elections never reach it.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// The reason why a message was not processed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// No correct member sends this message in the current state. Drop and count it.
    #[error("invalid message: {0}")]
    Invalid(&'static str),
    /// This member has lost entries that it has acknowledged, up to this index.
    #[error("acknowledged entries are lost: the leader expects entries up to {0} here")]
    EntriesLost(u64),
    /// This member must stop: its log differs from the cluster's.
    #[error("{0}")]
    Fatal(String),
}

/// Checks messages against the current state of this member.
pub(super) struct MessageChecker<'a> {
    pub(super) raft: &'a Raft<LogView>,
    pub(super) read_rounds: &'a ReadRounds,
    /// Whether the current (term, vote) is durable.
    pub(super) is_vote_durable: bool,
    /// Whether this member may start an election now (see `Consensus::may_campaign`).
    pub(super) may_campaign: bool,
}

type CheckResult = Result<(), StepError>;

fn require(holds: bool, why: &'static str) -> CheckResult {
    if holds { Ok(()) } else { Err(StepError::Invalid(why)) }
}

impl MessageChecker<'_> {
    /// Runs all checks on a message.
    pub(super) fn check(&self, m: &Message) -> CheckResult {
        // The `raft` crate does not check the receiver.
        require(m.to == self.raft.id, "addressed to another member")?;
        // An acknowledgement with this member's own id would commit entries that are not durable.
        require(m.from != 0 && m.from != self.raft.id, "the sender id is 0 or the receiver's")?;
        // Some kinds are only for use within a member, and directly change its Raft state.
        // Proposals, read requests and leadership transfers cause a panic if a field is wrong.
        let is_known_kind = is_sent_between_members(m.msg_type);
        require(is_known_kind, "a message kind that members do not send to each other")?;
        self.check_numbers(m)?;
        if is_response(m.msg_type) {
            // The `raft` crate panics on some responses from members that it does not know.
            require(self.raft.prs().get(m.from).is_some(), "a response from an unknown member")?;
        }
        match m.msg_type {
            // If the term is old, the `raft` crate reads no other field.
            _ if m.term < self.raft.term => Ok(()),
            MessageType::MsgHeartbeat => self.check_heartbeat(m),
            MessageType::MsgAppend => self.check_append(m),
            MessageType::MsgSnapshot => self.check_snapshot(m),
            MessageType::MsgAppendResponse => self.check_append_response(m),
            MessageType::MsgHeartbeatResponse => self.check_heartbeat_response(m),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => check_vote_request(m),
            MessageType::MsgTimeoutNow => self.check_timeout_now(m),
            _ => self.check_vote_response(m),
        }
    }

    fn check_numbers(&self, m: &Message) -> CheckResult {
        // Term 0 means "local": it bypasses every term check and can reset a candidate's term.
        require(m.term >= 1, "term 0")?;
        // The `raft` crate adds to terms and indexes without overflow checks.
        let fields = [m.term, m.log_term, m.index, m.commit, m.commit_term, m.reject_hint];
        require(fields.iter().all(|n| *n < COUNTER_LIMIT), "a term or index out of bounds")?;
        let max_term = self.raft.term + MAX_TERM_JUMP;
        require(m.term <= max_term, "a term far ahead of the current term")?;
        // A snapshot request stops replication to its sender. Correct members never send one.
        require(m.request_snapshot == 0, "a snapshot request")
    }

    /// Checks that the term has no other leader. The `raft` crate would follow a second one.
    fn check_sole_leader(&self, m: &Message) -> CheckResult {
        let raft = self.raft;
        let is_second_leader = m.term == raft.term
            && (raft.state == StateRole::Leader
                || (raft.leader_id != 0 && raft.leader_id != m.from));
        require(!is_second_leader, "a second leader in the same term")
    }

    fn check_heartbeat(&self, m: &Message) -> CheckResult {
        self.check_sole_leader(m)?;
        // A leader never sends a higher commit index than this member has acknowledged. The `raft`
        // crate panics if the commit index is beyond the log.
        if m.commit > self.raft.raft_log.last_index() {
            return Err(StepError::EntriesLost(m.commit));
        }
        require(matches!(m.context.len(), 0 | CONTEXT_BYTES), "an invalid read round")
    }

    fn check_append(&self, m: &Message) -> CheckResult {
        self.check_sole_leader(m)?;
        // The `raft` crate uses term 0 for indexes that are not in the log, so a log term of 0
        // would match there. The crate would then panic, or acknowledge entries that it does not
        // have. No log starts at index 0 (R12).
        require(m.index >= 1 && m.log_term >= 1, "an append before the start of the log")?;
        // The `raft` crate panics if the indexes of the entries have gaps. It would skip an entry
        // with index 0 and then falsely acknowledge it.
        let mut previous = (m.index, m.log_term);
        for entry in &m.entries {
            let next = previous.0 + 1;
            require(
                entry.index == next && next < COUNTER_LIMIT,
                "entries that are not contiguous",
            )?;
            require(entry.term >= previous.1, "entries with decreasing terms")?;
            require(is_well_formed(entry), "a malformed entry")?;
            previous = (entry.index, entry.term);
        }
        require(previous.1 <= m.term, "an entry term above the term of the leader")?;
        // Every later leader has the entries that are committed here. The `raft` crate panics on a
        // conflict with them.
        self.check_committed_term(m, m.index, m.log_term)?;
        for entry in m.entries.iter().take_while(|e| e.index <= self.raft.raft_log.committed) {
            self.check_committed_term(m, entry.index, entry.term)?;
        }
        Ok(())
    }

    /// Checks that a committed entry of this log has the same term on the leader.
    fn check_committed_term(&self, m: &Message, index: u64, term: u64) -> CheckResult {
        let log = &self.raft.raft_log;
        let committed_range = log.first_index() - 1..=log.committed;
        if committed_range.contains(&index) && !log.match_term(index, term) {
            return Err(StepError::Fatal(format!(
                "entry {index} is committed here with term {}, but member {}, the leader of term \
                 {}, has it with term {term}: the logs have diverged",
                log.term(index).expect("the index is in the log"),
                m.from,
                m.term
            )));
        }
        Ok(())
    }

    fn check_snapshot(&self, m: &Message) -> CheckResult {
        self.check_sole_leader(m)?;
        let snapshot = m.get_snapshot();
        let metadata = log::snapshot_from_raft(snapshot);
        let index = metadata.index.get();
        let term = metadata.term.get();
        require(snapshot.data.is_empty(), "a snapshot message with inline data")?;
        require((1..COUNTER_LIMIT).contains(&index), "a snapshot index out of bounds")?;
        require((1..=m.term).contains(&term), "a snapshot term of 0 or above that of the leader")?;
        // The `raft` crate panics on an inconsistent configuration.
        conf::validate(&metadata.conf).map_err(StepError::Invalid)?;
        // The `raft` crate would ignore a snapshot without this member, and the leader would send
        // it again forever.
        let is_member = metadata.conf.contains(NodeId::new(self.raft.id));
        require(is_member, "a snapshot whose configuration does not include this member")?;
        self.check_committed_term(m, index, term)
    }

    /// Returns whether this member is the leader in the term of the message.
    ///
    /// If not, the `raft` crate ignores a response, and the caller must not reject it: a correct
    /// response can acknowledge entries that this member sent as the leader and then lost in a
    /// crash.
    fn leads_term_of(&self, m: &Message) -> bool {
        self.raft.state == StateRole::Leader && m.term == self.raft.term
    }

    fn check_append_response(&self, m: &Message) -> CheckResult {
        let raft = self.raft;
        if !self.leads_term_of(m) {
            return Ok(());
        }
        // The `raft` crate would count entries that do not exist as replicated, and then send
        // appends that make the follower panic.
        require(m.index <= raft.raft_log.last_index(), "an acknowledgement beyond the log")?;
        require(m.reject_hint <= m.index, "a reject hint above the rejected index")?;
        require(m.log_term <= m.term, "a reject hint from a later term")
    }

    /// Returns whether a valid message is outdated, and processing it would do harm.
    ///
    /// A rejection may arrive after the same entries were acknowledged. It would set the next index
    /// to the acknowledged index or below (tikv/raft-rs issue 555).
    pub(super) fn is_outdated(&self, m: &Message) -> bool {
        m.msg_type == MessageType::MsgAppendResponse
            && m.reject
            && self.leads_term_of(m)
            && self.raft.prs().get(m.from).is_some_and(|peer| {
                m.index <= peer.matched && peer.state != ProgressState::Replicate
            })
    }

    fn check_heartbeat_response(&self, m: &Message) -> CheckResult {
        // R6: a context that this member did not create in this term must not confirm a round.
        let is_known =
            m.context.is_empty() || self.read_rounds.has_issued(&m.context, self.raft.term);
        require(is_known || !self.leads_term_of(m), "a response to an unknown read round")
    }

    fn check_timeout_now(&self, m: &Message) -> CheckResult {
        let raft = self.raft;
        // Only the leader may request that this member starts an election.
        let is_from_leader = m.from == raft.leader_id && m.term == raft.term;
        require(is_from_leader, "a campaign request from a member that is not the leader")?;
        // R9: an election while a snapshot is being installed would cause a panic.
        let can_campaign = raft.promotable() && self.may_campaign;
        require(can_campaign, "a campaign request while this member cannot start an election")
    }

    fn check_vote_response(&self, m: &Message) -> CheckResult {
        require(m.commit_term <= m.term, "a commit index from a later term")?;
        // R3: vote requests are sent only after this member's own vote is durable. A vote that
        // arrives earlier is forged. It could elect this member before its log is durable, which
        // causes a panic.
        let is_vote = m.msg_type == MessageType::MsgRequestVoteResponse && m.term == self.raft.term;
        let was_requested = self.raft.state != StateRole::Candidate || self.is_vote_durable;
        require(!is_vote || was_requested, "a vote that was not requested")
    }
}

/// Returns whether the leader of `term` can offer this snapshot.
///
/// The state is restored from the file before consensus checks the message that installs it.
pub fn is_valid_offer(term: Term, metadata: &SnapshotMetadata) -> bool {
    let numbers = [term.get(), metadata.term.get(), metadata.index.get()];
    numbers.iter().all(|n| *n < COUNTER_LIMIT) && conf::validate(&metadata.conf).is_ok()
}

fn is_response(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse
    )
}

fn check_vote_request(m: &Message) -> CheckResult {
    // A candidate is a voter, and the log of a voter starts at index 1, term 1 or later (R12).
    require(m.index >= 1 && m.log_term >= 1, "a candidate with an empty log")?;
    require(m.log_term <= m.term, "a candidate whose log ends in a later term")?;
    require(m.commit <= m.index && m.commit_term <= m.log_term, "a commit index beyond the log")?;
    let is_known_reason = m.context.is_empty() || m.context == CAMPAIGN_TRANSFER;
    require(is_known_reason, "an unknown reason for an election")
}

/// Returns whether a correct leader could have appended this entry.
///
/// A configuration change is decoded again when it is applied, so it must be readable.
fn is_well_formed(entry: &Entry) -> bool {
    let has_no_context = entry.context.is_empty();
    has_no_context
        && match entry.entry_type {
            EntryType::EntryNormal => true,
            EntryType::EntryConfChangeV2 => conf::decode_change(entry.data.clone()).is_ok(),
            EntryType::EntryConfChange => false,
        }
}
