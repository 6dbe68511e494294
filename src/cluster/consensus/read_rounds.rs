//! Read rounds: each finds an index that covers all writes that were acknowledged before it began.
//!
//! Every member runs its own rounds, so a read takes one round trip wherever it arrives:
//!
//! 1. The reader sends its term and the number of the round to the voters.
//! 2. A voter responds unless it is in a later term. The leader of the term adds its voters, its
//!    commit index and its commit notices.
//! 3. The responses of a quorum of those voters prove that no later leader existed when the round
//!    began. The reader counts itself, so a follower of three voters asks only the leader.
//! 4. A follower can have committed the entries of its notice (`commit_notices.rs`), unless its
//!    response shows that it has not synced them. The read index covers these entries.
//! 5. The round is complete once that index is known to be committed. Until then, a later leader
//!    can discard the entry, so a new term or leader cancels the open rounds.
//!
//! A response also counts for all earlier rounds, because those began even earlier. It never counts
//! for a later round, so the number of a round is never used twice (R6).
//!
//! The leader's response lists its voters, so a reader with an outdated list counts correctly, and
//! reads continue during a change of the voters. The price of step 4 is that reads fail together
//! with the writes if such a follower is cut off while no other can commit its entries.

use std::collections::VecDeque;

use raft::StateRole;

use super::quorum_message::{LeaderResponse, PossibleCommits, QuorumMessage};
use super::{Consensus, ConsensusEffect};
use crate::base::entry::ConfState;
use crate::base::ids::{Index, NodeId, Term};
use crate::base::vec_map::VecMap;

/// The width of the counter in the low bits of the number of a round. The high bits contain the
/// boot count.
///
/// At 10,000 rounds a second, the counter of one boot lasts for more than three years.
pub const ROUND_COUNTER_BITS: u32 = 40;

/// The read rounds of this member, and the requests of other members.
#[derive(Default)]
pub(super) struct ReadRounds {
    /// The number of the last round. It never decreases, even when the term changes.
    last: u64,
    /// The last round for which this member has asked each other one.
    asked: VecMap<NodeId, u64>,
    /// The rounds that are not complete, the oldest first.
    open: VecDeque<OpenRound>,
    /// The response of each member to the latest round that it has responded to.
    responses: VecMap<NodeId, RoundResponse>,
    /// The voters in the latest response of the leader. This member's own list can be outdated.
    leader_voters: ConfState,
    /// The latest request of each member, until this member has responded.
    requests: VecMap<NodeId, RoundRequest>,
}

struct OpenRound {
    number: u64,
    /// `None` until the leader has responded.
    commits: Option<PossibleCommits>,
}

#[derive(Clone, Copy)]
struct RoundResponse {
    round: u64,
    durable: Index,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RoundRequest {
    round: u64,
    term: Term,
}

/// The position of the reader's own log.
#[derive(Clone, Copy)]
struct ReaderLog {
    id: NodeId,
    durable: Index,
    commit: Index,
}

impl ReadRounds {
    pub(super) fn new(boot_count: u32) -> Self {
        Self { last: u64::from(boot_count) << ROUND_COUNTER_BITS, ..Self::default() }
    }

    /// Cancels the open rounds, because their term or their leader has ended.
    pub(super) fn cancel(&mut self) {
        self.open.clear();
        self.asked.clear();
        self.responses.clear();
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Records the response of the leader for `round`, and for the earlier rounds that lack one.
    fn set_leader_response(&mut self, round: u64, response: LeaderResponse) {
        self.leader_voters = response.voters;
        for open in self.open.iter_mut().take_while(|open| open.number <= round) {
            open.commits.get_or_insert_with(|| response.commits.clone());
        }
    }

    /// Returns the read index of a round, if the round is complete.
    fn read_index(&self, round: &OpenRound, reader: ReaderLog) -> Option<Index> {
        let PossibleCommits { commit, notices } = round.commits.as_ref()?;
        let reported_durable = |id: NodeId| {
            let response = self.responses.get(&id).filter(|other| other.round >= round.number);
            if id == reader.id { Some(reader.durable) } else { Some(response?.durable) }
        };
        if !self.leader_voters.is_quorum(|id| reported_durable(id).is_some()) {
            return None;
        }
        let possible_commit = |(id, notice): (&NodeId, &Index)| {
            reported_durable(*id).map_or(*notice, |durable| durable.min(*notice))
        };
        let index = notices.iter().map(possible_commit).fold(*commit, Index::max);
        (index <= reader.commit.max(*commit)).then_some(index)
    }
}

impl Consensus {
    /// Starts a read round for the reads that have arrived so far, and returns its number.
    ///
    /// Returns `None` if this member knows no leader.
    pub fn start_read_round(&mut self) -> Option<u64> {
        let own = NodeId::new(self.id);
        let leader = self.role().leader?;
        let rounds = &mut self.read_rounds;
        let number = rounds.last.checked_add(1).expect("the numbers of rounds do not run out");
        rounds.last = number;
        rounds.open.push_back(OpenRound { number, commits: None });

        let conf = self.active_conf();
        self.ask(leader, number);
        if !conf.is_quorum(|id| id == own || id == leader) {
            self.ask_voters(&conf, number);
        }
        Some(number)
    }

    /// Asks all voters again. The last round suffices, because it also confirms the earlier ones.
    pub fn repeat_read_round(&mut self) {
        if let Some(leader) = self.role().leader {
            self.read_rounds.asked.clear();
            self.ask(leader, self.read_rounds.last);
            self.ask_voters(&self.active_conf(), self.read_rounds.last);
        }
    }

    /// Closes the rounds up to `round`, whose reads have their index.
    pub fn close_read_rounds(&mut self, round: u64) {
        self.read_rounds.open.retain(|open| open.number > round);
    }

    fn ask_voters(&mut self, conf: &ConfState, needed_round: u64) {
        for id in conf.voters.iter().chain(&conf.voters_outgoing) {
            self.ask(*id, needed_round);
        }
    }

    /// Sends the request of the last round, unless an earlier request covers `needed_round`.
    fn ask(&mut self, to: NodeId, needed_round: u64) {
        let round = self.read_rounds.last;
        let asked = self.read_rounds.asked.get_or_default(to);
        if *asked < needed_round && to.get() != self.id {
            *asked = round;
            let message = QuorumMessage::ReadRequest { term: self.role().term, round };
            self.effects.push_back(ConsensusEffect::SendQuorum { to, message });
        }
    }

    pub(super) fn on_read_request(&mut self, from: NodeId, term: Term, round: u64) {
        let latest = self.read_rounds.requests.get_or_default(from);
        *latest = RoundRequest { round, term }.max(*latest);
    }

    pub(super) fn on_read_response(
        &mut self,
        from: NodeId,
        round: u64,
        durable: Index,
        from_leader: Option<Box<LeaderResponse>>,
    ) {
        let is_from_leader = self.role().leader == Some(from);
        let rounds = &mut self.read_rounds;
        let is_open = rounds.open.iter().any(|open| open.number == round);
        let is_overtaken = rounds.responses.get(&from).is_some_and(|other| other.round > round);
        if !is_open || is_overtaken {
            return;
        }
        rounds.responses.insert(from, RoundResponse { round, durable });
        // A deposed leader responds too. It counts only as a voter.
        if let Some(response) = from_leader.filter(|_| is_from_leader) {
            rounds.set_leader_response(round, *response);
        }
    }

    /// Returns an index that covers all entries that this member has ever committed by a notice.
    ///
    /// A restart can forget the commit index, but not the synced entries. The `raft` crate forgets
    /// those while a snapshot replaces the log, and the commit index then covers them.
    fn last_durable_or_committed(&self) -> Index {
        let log = &self.raw_node.raft.raft_log;
        Index::new(log.persisted.max(log.committed))
    }

    /// Returns what this member adds to a response, if it leads and has committed in its term.
    ///
    /// Until then, its commit index can be lower than the commit index of an earlier leader.
    fn leader_response(&self) -> Option<LeaderResponse> {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader || !raft.commit_to_current_term() {
            return None;
        }
        let ConfState { voters, voters_outgoing, .. } = self.active_conf();
        let voters = ConfState { voters, voters_outgoing, ..ConfState::default() };
        Some(LeaderResponse { commits: self.possible_commits(), voters })
    }

    /// Responds to the requests of other members. A new leader keeps them until it can.
    pub(super) fn respond_to_read_requests(&mut self) {
        if self.read_rounds.requests.is_empty() {
            return;
        }
        let raft = &self.raw_node.raft;
        let own_term = Term::new(raft.term);
        let durable = self.last_durable_or_committed();
        let leader_response = self.leader_response();
        if raft.state == StateRole::Leader && leader_response.is_none() {
            return;
        }
        for (to, RoundRequest { round, term }) in std::mem::take(&mut self.read_rounds.requests) {
            if own_term <= term {
                let from_leader = leader_response.clone().map(Box::new);
                let message = QuorumMessage::ReadResponse { round, durable, from_leader };
                self.effects.push_back(ConsensusEffect::SendQuorum { to, message });
            }
        }
    }

    /// Reports the latest complete round. Asks further voters if their responses are needed.
    pub(super) fn complete_read_rounds(&mut self) {
        if self.read_rounds.open.is_empty() {
            return;
        }
        if let Some(response) = self.leader_response() {
            self.read_rounds.set_leader_response(self.read_rounds.last, response);
        }
        let reader = ReaderLog {
            id: NodeId::new(self.id),
            durable: self.last_durable_or_committed(),
            commit: Index::new(self.raw_node.raft.raft_log.committed),
        };
        let rounds = &self.read_rounds;
        let complete = |open: &OpenRound| Some((open.number, rounds.read_index(open, reader)?));
        if let Some((round, index)) = rounds.open.iter().rev().find_map(complete) {
            self.close_read_rounds(round);
            self.effects.push_back(ConsensusEffect::ReadReady { round, index });
        }

        // The leader has other voters than this member knows, or an entry that may never commit.
        let rounds = &self.read_rounds;
        if let Some(open) = rounds.open.iter().rfind(|open| open.commits.is_some()) {
            let round = open.number;
            let voters = rounds.leader_voters.clone();
            self.ask_voters(&voters, round);
        }
    }
}
