//! Pending deletions: abandoned keys that the agent deletes, with retries until it succeeds.
//!
//! A caller that leaves a wait queue, or gives up a job, deletes its key itself. If that write is
//! rejected or fails, the deletion is added here and proposed until it is applied. Otherwise the
//! key could stay for years, as long as its lease is renewed, and block all other callers.
//!
//! If the write that creates the key has failed, a delayed copy of it may still create the key. In
//! this case, the deletion waits until all writes that the agent accepted before the deletion have
//! ended:
//!
//! ```text
//!   sequence    41    42    43    44    45
//!               put   ✗     put   ┊           42 would have created the key, and has timed out.
//!                                 ┊           The deletion waits until 44 is the oldest pending
//!                                 del         write. Its watermark, 44, is then above 42.
//! ```
//!
//! When the deletion is applied, the write that creates the key has therefore either been applied
//! already or never will be (`state_machine/dedup.rs`). The wait is limited, because every write
//! ends at its deadline, at most [`MAX_WAIT`](crate::requests::writes::MAX_WAIT) after it was
//! accepted.
//!
//! Identical deletions are stored once. Each deletion applies to one generation of its key, that
//! is, to the key as it was created at one revision. A claim on a job may be created,
//! abandoned and created again, and each generation then needs its own deletion.
//!
//! At most [`MAX_PROPOSED`] deletions are proposed at a time, and fewer if their keys are long, to
//! leave space for the writes of callers. The number and the total size of all pending deletions
//! are checked before a caller enters a wait queue or claims a job
//! ([`HolderState::check_pending_deletions`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::ErrorKind;
use crate::requests::{HolderState, Response};
use crate::state_machine::{CommandProperties, CommandResponse, EncodedCommand, Rejection};

/// The maximum number of deletions that are proposed at a time.
pub const MAX_PROPOSED: usize = 1024;

/// The maximum total size of all proposed deletions, in bytes. A larger deletion is proposed alone.
const MAX_PROPOSED_BYTES: usize = 1 << 20;

/// The pending deletions of one agent. See the module documentation.
#[derive(Debug)]
pub struct PendingDeletions {
    holders: Arc<HolderState>,
    /// All encoded deletions that are not applied yet.
    pub known: BTreeMap<Bytes, CommandProperties>,
    /// The deletions that are not proposed yet, each with a sequence number. A deletion waits until
    /// all writes below that number have ended.
    waiting: BTreeSet<(u64, Bytes)>,
    /// The total size of the proposed deletions.
    proposed_bytes: usize,
}

impl PendingDeletions {
    pub fn new(holders: &Arc<HolderState>) -> Self {
        Self {
            holders: Arc::clone(holders),
            known: BTreeMap::new(),
            waiting: BTreeSet::new(),
            proposed_bytes: 0,
        }
    }

    /// Returns whether no deletion is waiting or proposed.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Returns the number of deletions that are part of a pending write.
    pub fn proposed(&self) -> usize {
        self.known.len().checked_sub(self.waiting.len()).expect("each waiting deletion is known")
    }

    /// Adds the deletions that holders have reported since the last call.
    ///
    /// `next_sequence` is the sequence number of the next write.
    pub fn add_reported(&mut self, next_sequence: u64) {
        for pending in self.holders.take_deletions() {
            let EncodedCommand { payload, properties, .. } = pending.encode();
            let deletion = payload.freeze();
            if self.known.insert(deletion.clone(), properties).is_none() {
                let min_oldest_sequence = if pending.key_exists { 0 } else { next_sequence };
                self.waiting.insert((min_oldest_sequence, deletion));
            } else {
                self.holders.finish_deletion(deletion.len());
            }
        }
    }

    /// Returns a deletion that may be proposed now.
    ///
    /// `oldest_sequence` is the sequence number of the oldest pending write.
    pub fn next_write(&mut self, oldest_sequence: u64) -> Option<Bytes> {
        let proposed = self.proposed();
        let (min_oldest_sequence, deletion) = self.waiting.first()?;
        let bytes = self.proposed_bytes + deletion.len();
        if *min_oldest_sequence > oldest_sequence
            || proposed >= MAX_PROPOSED
            || (bytes > MAX_PROPOSED_BYTES && proposed > 0)
        {
            return None;
        }
        self.proposed_bytes = bytes;
        self.waiting.pop_first().map(|(_, deletion)| deletion)
    }

    /// Forgets a proposed deletion if `applied` is true. Otherwise queues it to be proposed again.
    pub fn finish(&mut self, deletion: Bytes, applied: bool) {
        self.proposed_bytes =
            self.proposed_bytes.checked_sub(deletion.len()).expect("the deletion was proposed");
        if applied {
            let was_known = self.known.remove(&deletion).is_some();
            assert!(was_known, "a deletion is applied once");
            self.holders.leaving.end_retries(&deletion);
            self.holders.finish_deletion(deletion.len());
        } else {
            // The sequence is 0, because the writes that the deletion had to wait for have ended.
            self.waiting.insert((0, deletion));
        }
    }
}

/// Returns whether a write that cleans up must be sent again after this response.
///
/// Members and clients decide alike, both for the first attempt and for the retries.
pub fn must_repeat_cleanup(response: &Response) -> bool {
    let rejection = match response {
        Response::Failed(error) => {
            return error.kind() != ErrorKind::PermissionDenied && !error.is_invalid();
        }
        Response::Applied(CommandResponse::Superseded) => return true,
        Response::Applied(CommandResponse::Rejected(rejection)) => rejection,
        _ => return false,
    };
    match rejection {
        // The cluster has not run the command, for a reason that concerns its sender.
        Rejection::NotMember(_)
        | Rejection::IncarnationMismatch { .. }
        | Rejection::BootRepeated(_)
        | Rejection::WindowFull(_)
        | Rejection::ClientWindowFull
        | Rejection::OriginUnknown
        | Rejection::AttributeChanged => true,

        // This is the result of the command. Usually the lease or the claim has ended already.
        Rejection::LeaseNotFound(_)
        | Rejection::FenceLost(_)
        | Rejection::LeaseDenied(_)
        | Rejection::LeaseExists(_)
        | Rejection::KeyNotFound
        | Rejection::Compacted { .. }
        | Rejection::FutureRevision { .. }
        | Rejection::Members(_)
        | Rejection::AttributesFull(_)
        | Rejection::TooManyCompared
        | Rejection::OwnerFull(_)
        | Rejection::QueueFull { .. }
        | Rejection::ClaimSpent
        | Rejection::OrderingKeyBusy => false,
    }
}
