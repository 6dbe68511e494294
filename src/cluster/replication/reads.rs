//! Linearizable reads: when this member may read its own state.
//!
//! A read waits for one *round*: the leader records its commit index, and a quorum confirms that
//! the leader still led after the read arrived. One round serves all reads that were waiting when
//! it started. Later reads wait for the next round, because the running one proves nothing about
//! writes that were acknowledged after it started. The read then waits until its member has applied
//! the recorded index.
//!
//! A follower sends a read-index request to the leader. The leader puts each arriving request into
//! a *new* round, even a repeated or delayed request. Answering from an older round would allow a
//! stale read.
//!
//! A confirmed round also shows how recent the local state is: once its index is applied, this
//! member has every write that was acknowledged before the round started. A read that accepts
//! slightly stale data needs no new round if the last one started recently enough. If a follower
//! repeats its request, the time of the first attempt counts, because the response may belong to
//! that attempt.
//!
//! A serializable read needs no round. It waits here only until a new node has joined its cluster.

use std::collections::BTreeMap;

use super::context::Context;
use crate::base::ids::{BootId, Index, NodeId};
use crate::base::time::Instant;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::io::{RequestId, Response};
use crate::error::ErrorKind;
use crate::requests::AgentContext;

/// A read that waits for a round, or for its index to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadWaiter {
    Local {
        request_id: RequestId,
        deadline: Instant,
    },
    /// A read-index request of another member.
    Peer {
        id: NodeId,
        request: u64,
    },
}

impl ReadWaiter {
    fn is_of_peer(&self, peer: NodeId) -> bool {
        matches!(self, Self::Peer { id, .. } if *id == peer)
    }
}

/// An unconfirmed read round on the leader, or an unanswered read-index request on a follower.
#[derive(Debug)]
pub struct PendingReadRound {
    id: u64,
    /// When the round started or the request was first sent.
    started_at: Instant,
    /// When the request was last sent.
    last_sent_at: Instant,
    pub waiters: Vec<ReadWaiter>,
}

/// The reads that wait for one index to be applied.
#[derive(Debug, Default)]
pub struct ConfirmedReads {
    /// The index that these reads wait for covers every write that was acknowledged before this
    /// time.
    current_as_of: Instant,
    /// The waiting reads. The list is never empty, and contains only reads of local callers.
    pub waiters: Vec<ReadWaiter>,
}

/// The width of the counter in the low bits of a read-index request number. The high bits contain
/// the boot count.
///
/// The counter is large enough for a hundred million requests per second during three hours.
const REQUEST_BITS: u32 = 40;

/// The pending reads. See the module documentation.
#[derive(Debug, Default)]
pub struct PendingReads {
    /// Reads that wait for the next round.
    pub waiting: Vec<ReadWaiter>,
    /// On the leader, the running round. On a follower, the unanswered read-index request.
    pub round: Option<PendingReadRound>,
    /// Confirmed reads that wait until this member has applied the log up to their index.
    pub confirmed: BTreeMap<Index, ConfirmedReads>,
    /// This member has applied every write that was acknowledged before this time. It is zero if no
    /// such time is known, and it never decreases.
    pub current_as_of: Instant,
    /// See [`LocalData::has_joined`](crate::requests::LocalData::has_joined).
    pub has_joined: bool,
    /// The serializable reads of local callers that wait for `has_joined`.
    before_join: Vec<ReadWaiter>,
    /// The number of the last request to a leader.
    last_request: u64,
}

impl PendingReads {
    /// Creates the state without pending reads.
    ///
    /// `boot` makes request numbers unique, so a delayed response to a request from before a
    /// restart is ignored.
    pub fn new(boot: BootId) -> Self {
        Self { last_request: u64::from(boot.count) << REQUEST_BITS, ..Self::default() }
    }

    pub fn push(&mut self, cx: &mut Context, waiter: ReadWaiter) {
        match waiter {
            ReadWaiter::Local { deadline, .. } => cx.add_deadline(deadline),
            // Drop the member's previous request. A member that sends a new request no longer waits
            // for the old response.
            ReadWaiter::Peer { id, .. } => self.waiting.retain(|other| !other.is_of_peer(id)),
        }
        self.waiting.push(waiter);
    }

    /// Completes a serializable read as soon as the node has joined.
    pub fn await_join(&mut self, cx: &mut Context, request_id: RequestId, deadline: Instant) {
        if self.has_joined {
            cx.respond(request_id, Response::Done);
        } else {
            cx.add_deadline(deadline);
            self.before_join.push(ReadWaiter::Local { request_id, deadline });
        }
    }

    /// Records that the node has joined, and completes the serializable reads.
    pub fn on_joined(&mut self, cx: &mut Context) {
        self.has_joined = true;
        for waiter in std::mem::take(&mut self.before_join) {
            if let ReadWaiter::Local { request_id, .. } = waiter {
                cx.respond(request_id, Response::Done);
            }
        }
    }

    /// Starts a round for the waiting reads, unless one is running. A follower asks the leader.
    pub fn start_round(&mut self, cx: &mut Context, consensus: &mut Consensus) {
        if self.waiting.is_empty() || self.round.is_some() || !cx.is_open {
            return;
        }
        if cx.is_leader() {
            if let Some(round) = consensus.start_read_round() {
                self.on_round_started(round, cx.now);
            }
        } else if let Some(leader) = cx.role.leader {
            self.last_request =
                self.last_request.checked_add(1).expect("request numbers do not run out");
            self.on_round_started(self.last_request, cx.now);
            cx.send(leader, &EnvelopeBody::ReadIndex { request: self.last_request });
        }
    }

    /// Assigns all waiting reads to the new round or request `id`.
    fn on_round_started(&mut self, id: u64, now: Instant) {
        assert!(self.round.is_none(), "one read round runs at a time");
        let waiters = std::mem::take(&mut self.waiting);
        self.round = Some(PendingReadRound { id, started_at: now, last_sent_at: now, waiters });
    }

    /// Handles the confirmation of the round or request `id`. `index` is the confirmed read index.
    pub fn on_round_confirmed(&mut self, cx: &mut Context, id: u64, index: Index) {
        let Some(round) = self.round.take_if(|round| round.id == id) else { return };
        for waiter in round.waiters {
            match waiter {
                ReadWaiter::Peer { id, request } => {
                    cx.send(id, &EnvelopeBody::ReadIndexResponse { request, index });
                }
                ReadWaiter::Local { .. } => {
                    let confirmed = self.confirmed.entry(index).or_default();
                    confirmed.current_as_of = confirmed.current_as_of.max(round.started_at);
                    confirmed.waiters.push(waiter);
                }
            }
        }
    }

    /// Cancels the running round and requeues its reads, after the role, term or leader has
    /// changed.
    pub fn requeue_round(&mut self, cx: &mut Context) {
        let Some(round) = self.round.take() else { return };
        cx.counters.read_retries.leader_changed += u64::from(!round.waiters.is_empty());
        for waiter in round.waiters {
            // Do not requeue a member's request if a newer request from that member is already
            // waiting.
            let is_repeated = matches!(waiter, ReadWaiter::Peer { id, .. }
                if self.waiting.iter().any(|other| other.is_of_peer(id)));
            if !is_repeated {
                self.waiting.push(waiter);
            }
        }
    }

    /// Drops the read-index requests of other members. Those members will ask the new leader
    /// instead.
    pub fn drop_peer_requests(&mut self) {
        self.waiting.retain(|waiter| matches!(waiter, ReadWaiter::Local { .. }));
    }

    /// Repeats the pending request of a follower if the leader has not responded in time.
    ///
    /// The repeated request keeps its number. A response to either copy is valid, because both were
    /// sent after the waiting reads had arrived.
    pub fn retry_request(&mut self, cx: &mut Context) {
        let now = cx.now;
        let timeout = cx.settings.retry_interval();
        // Only a follower retries here. A leader's heartbeats already repeat its read round.
        if let Some(leader) = cx.role.leader.filter(|_| !cx.is_leader())
            && let Some(round) = &mut self.round
            && now.since(round.last_sent_at) >= timeout
        {
            round.last_sent_at = now;
            cx.counters.read_retries.timed_out += 1;
            cx.send(leader, &EnvelopeBody::ReadIndex { request: round.id });
        }
    }

    /// Completes the reads whose index is applied.
    pub fn on_applied(&mut self, cx: &mut Context, applied: Index) {
        while let Some(first) = self.confirmed.first_entry() {
            if *first.key() > applied {
                return;
            }
            let ConfirmedReads { current_as_of, waiters } = first.remove();
            self.current_as_of = self.current_as_of.max(current_as_of);
            for waiter in waiters {
                if let ReadWaiter::Local { request_id, .. } = waiter {
                    cx.respond(request_id, Response::Done);
                }
            }
        }
    }

    /// Fails the reads whose deadline has passed.
    pub fn expire(&mut self, cx: &mut Context) {
        let unconfirmed = cx
            .unavailability()
            .unwrap_or_else(|| "before a quorum confirmed the Raft leader".into());
        let unjoined = cx
            .unavailability()
            .unwrap_or_else(|| "before this new member had received the data".into());
        let unapplied =
            "before this member had applied the entries that the Raft leader has committed";
        let mut keep = |waiter: &ReadWaiter, reason: &str| match *waiter {
            ReadWaiter::Local { request_id, deadline } if cx.has_passed(deadline) => {
                cx.fail(request_id, ErrorKind::Timeout, format!("the deadline passed {reason}"));
                false
            }
            _ => true,
        };
        self.before_join.retain(|waiter| keep(waiter, &unjoined));
        self.waiting.retain(|waiter| keep(waiter, &unconfirmed));
        if let Some(round) = &mut self.round {
            round.waiters.retain(|waiter| keep(waiter, &unconfirmed));
        }
        self.confirmed.retain(|_, confirmed| {
            confirmed.waiters.retain(|waiter| keep(waiter, unapplied));
            !confirmed.waiters.is_empty()
        });
    }
}

#[cfg(test)]
mod tests;
