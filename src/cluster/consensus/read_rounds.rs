//! Read rounds: each proves that this member was still the leader after a read arrived.
//!
//! A round is a heartbeat with a context that is never used twice (R6):
//!
//! ```text
//!   id u64 | boot nonce u64 | term u64 | counter u64
//! ```
//!
//! The `raft` crate matches responses to rounds only by this context. A response also completes all
//! earlier rounds in the queue. If two rounds had the same context, a late response to the earlier
//! round would complete the later round, and all rounds before that. Another member may have become
//! the leader in the meantime, so the reads of these rounds could be stale. Therefore read requests
//! are never sent to other members as raft messages, each round uses the next counter value, and
//! responses with a context of another member, boot or term are dropped.

use bytes::{BufMut, Bytes, BytesMut};

use super::election_timeout::mix;
use super::wire::CONTEXT_BYTES;
use crate::base::codec::ByteReader;

/// The read rounds since this member was started.
pub(super) struct ReadRounds {
    id: u64,
    nonce: u64,
    /// The number of the last round. It never decreases while the process runs, even when the term
    /// changes.
    last: u64,
}

impl ReadRounds {
    /// Creates the state at boot. `seed` must differ in each boot, because contexts depend on it.
    pub(super) fn new(id: u64, seed: u64) -> Self {
        Self { id, nonce: mix(mix(seed) ^ id), last: 0 }
    }

    /// Returns the number and context of a new round.
    pub(super) fn next_round(&mut self, term: u64) -> (u64, Bytes) {
        self.last += 1;
        (self.last, self.context(term, self.last))
    }

    /// Returns whether this member has created `context` in `term` since it started.
    pub(super) fn has_issued(&self, context: &[u8], term: u64) -> bool {
        let Some((issued_in, round)) = self.parse(context) else { return false };
        issued_in == term && (1..=self.last).contains(&round)
    }

    fn context(&self, term: u64, round: u64) -> Bytes {
        let mut out = BytesMut::with_capacity(CONTEXT_BYTES);
        for part in [self.id, self.nonce, term, round] {
            out.put_u64_le(part);
        }
        out.freeze()
    }

    /// Returns the term and the number of a round. `None` for a round of another member or boot.
    pub(super) fn parse(&self, context: &[u8]) -> Option<(u64, u64)> {
        let mut reader = ByteReader::new(Bytes::copy_from_slice(context));
        let mut next = || reader.u64("context").ok();
        let id = next()?;
        let nonce = next()?;
        let term = next()?;
        let round = next()?;
        let is_own = (id, nonce) == (self.id, self.nonce) && context.len() == CONTEXT_BYTES;
        is_own.then_some((term, round))
    }
}
