//! Deduplication: the recorded responses to the latest proposals of each node.
//!
//! A proposal can reach the log twice, for example when the leader changes and the node that made
//! the proposal (its *origin*) sends it again. So each proposal has a unique id:
//! `(node, incarnation, boot, sequence)`. Each member keeps one *dedup window* per node, with the
//! responses to the proposals that may still be repeated:
//!
//! ```text
//!   sequence   ... 40   41   42 | 43   44   45   46 |  47 ...
//!                  discarded    | put  -    put  del |  not seen
//!                               base (the watermark)
//! ```
//!
//! Every proposal carries the *watermark* of its origin: the lowest sequence that the origin still
//! waits for. `base` is the highest watermark received so far. A proposal's sequence number,
//! compared with `base`, decides what happens to the proposal:
//!
//! - At or above `base`, with a recorded response: the proposal is a repeat. It changes nothing and
//!   gets the same response.
//! - At or above `base`, without a response: the proposal is new. It is applied, and its response
//!   is recorded.
//! - Below `base`: the origin no longer waits for the proposal, so it is not applied. An abandoned
//!   write therefore cannot take effect much later: once a higher watermark is applied, the write
//!   was either applied before or never will be.
//!
//! Sequences restart with each boot of the origin. The first proposal of a newer boot starts an
//! empty window, and proposals of older boots are no longer applied. A data directory that went
//! back in time repeats a boot count with another random number. Its proposals are rejected,
//! because they would be mistaken for repeats of older proposals and get their responses.
//!
//! Clients have windows too (`client_origins.rs`).

use std::collections::VecDeque;

use super::command::Origin;
use super::command_response::{CommandResponse, Rejection};
use super::queue::{ClaimResponse, JobEffect, JobResponse};
use super::txn::TxnCommandResponse;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::ids::{BootId, Incarnation, Index, LeaseId, NodeId, Revision};
use crate::base::vec_map::VecMap;

/// The maximum number of sequences in a window. The window begins at the watermark.
///
/// A node keeps each new sequence number within this distance of its oldest pending proposal. The
/// limit bounds the memory that a faulty node can use on every member.
pub const MAX_WINDOW: usize = 65_536;

/// Sets the capacity that a window keeps when it shrinks after a burst of proposals. That capacity
/// is the maximum number of slots divided by this number.
const KEPT_SLOTS_DIVISOR: usize = 16;

/// The part of a response that a window records.
///
/// It contains no key-value pairs, so that a window is small. The response to a repeat therefore
/// contains the revision and the branch that a transaction took, but not the previous key-value
/// pairs or the read results.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RecordedResponse {
    Put {
        revision: Revision,
    },
    Deleted {
        revision: Revision,
        count: u64,
    },
    Txn {
        revision: Revision,
        succeeded: bool,
    },
    /// A claim that has no acks, and has taken no job.
    NoJob {
        ready: usize,
    },
    Compacted {
        revision: Revision,
    },
    Announced,
    AttributeSet {
        existed: bool,
    },
    MemberChanged(NodeId),
    /// The grant is boxed, because its fields would make every slot larger.
    Granted(Box<RecordedGrant>),
    Revoked {
        lease: LeaseId,
        revision: Revision,
    },
    Rejected(Rejection),
    OriginOpened(Index),
    JobChanged {
        revision: Revision,
    },
    /// Any other response to a job command. It is boxed for the same reason as a grant.
    Job(Box<JobResponse>),
    ExtendedPut {
        revision: Revision,
        /// 0 for no lease. An `Option` would make every slot larger.
        granted: LeaseId,
    },
    /// An extended put that has written nothing, because its key existed.
    KeyExisted {
        revision: Revision,
    },
}

/// The fields of [`CommandResponse::Granted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordedGrant {
    lease: LeaseId,
    ttl: u64,
    granted_at: Index,
}

impl_encode!(struct RecordedGrant { lease, ttl, granted_at });

impl RecordedResponse {
    /// Returns the part of `response` to record, or `None` if a repeat needs no recorded response.
    fn from_response(response: &CommandResponse) -> Option<Self> {
        match response {
            CommandResponse::Put { revision, .. } => Some(Self::Put { revision: *revision }),
            CommandResponse::Deleted { revision, count, .. } => {
                Some(Self::Deleted { revision: *revision, count: *count })
            }
            CommandResponse::Txn(TxnCommandResponse { revision, succeeded, .. }) => {
                Some(Self::Txn { revision: *revision, succeeded: *succeeded })
            }
            &CommandResponse::Job(JobResponse { revision, effect: JobEffect::Changed, .. }) => {
                Some(Self::JobChanged { revision })
            }
            CommandResponse::Job(response) => Some(Self::Job(Box::new(*response))),
            CommandResponse::Claimed(claimed) if claimed.is_empty() => {
                Some(Self::NoJob { ready: claimed.ready })
            }
            // A window records neither the jobs nor the results of the acks. So record `Deleted` as
            // a marker, which `Command::rebuild_response` treats as a lost response to a claim.
            CommandResponse::Claimed(_) => {
                Some(Self::Deleted { revision: Revision::default(), count: 1 })
            }
            CommandResponse::Compacted { revision } => {
                Some(Self::Compacted { revision: *revision })
            }
            CommandResponse::Announced => Some(Self::Announced),
            CommandResponse::AttributeSet { existed } => {
                Some(Self::AttributeSet { existed: *existed })
            }
            CommandResponse::MemberChanged(id) => Some(Self::MemberChanged(*id)),
            &CommandResponse::Granted { lease, ttl, granted_at } => {
                Some(Self::Granted(Box::new(RecordedGrant { lease, ttl, granted_at })))
            }
            CommandResponse::OriginOpened(origin) => Some(Self::OriginOpened(*origin)),
            &CommandResponse::ExtendedPut { revision, written: false, .. } => {
                Some(Self::KeyExisted { revision })
            }
            &CommandResponse::ExtendedPut { revision, granted, .. } => {
                Some(Self::ExtendedPut { revision, granted: granted.unwrap_or_default() })
            }
            CommandResponse::Repeated(recorded) => Self::from_response(recorded),
            CommandResponse::Revoked { lease, revision } => {
                Some(Self::Revoked { lease: *lease, revision: *revision })
            }
            CommandResponse::Rejected(rejection) => Some(Self::Rejected(rejection.clone())),
            // A repeated renewal is harmless, so its response is not recorded.
            CommandResponse::Empty
            | CommandResponse::Superseded
            | CommandResponse::Renewed(_)
            | CommandResponse::Ticked { .. }
            | CommandResponse::Unfinished
            | CommandResponse::Postponed => None,
        }
    }

    fn to_response(&self) -> CommandResponse {
        match *self {
            Self::Put { revision } => CommandResponse::Put { revision, prev: None },
            Self::Deleted { revision, count } => {
                CommandResponse::Deleted { revision, count, prev: Vec::new() }
            }
            Self::Txn { revision, succeeded } => CommandResponse::Txn(TxnCommandResponse {
                revision,
                succeeded,
                responses: Vec::new(),
            }),
            Self::NoJob { ready } => CommandResponse::Claimed(Box::new(ClaimResponse {
                ready,
                ..ClaimResponse::default()
            })),
            Self::JobChanged { revision } => CommandResponse::Job(JobResponse {
                revision,
                position: 0,
                effect: JobEffect::Changed,
            }),
            Self::Job(ref response) => CommandResponse::Job(**response),
            Self::Compacted { revision } => CommandResponse::Compacted { revision },
            Self::Announced => CommandResponse::Announced,
            Self::AttributeSet { existed } => CommandResponse::AttributeSet { existed },
            Self::MemberChanged(id) => CommandResponse::MemberChanged(id),
            Self::Granted(ref grant) => {
                let RecordedGrant { lease, ttl, granted_at } = **grant;
                CommandResponse::Granted { lease, ttl, granted_at }
            }
            Self::OriginOpened(origin) => CommandResponse::OriginOpened(origin),
            Self::ExtendedPut { revision, granted } => {
                let granted = Some(granted).filter(|lease| lease.get() != 0);
                CommandResponse::ExtendedPut { revision, prev: None, written: true, granted }
            }
            Self::KeyExisted { revision } => {
                CommandResponse::ExtendedPut { revision, prev: None, written: false, granted: None }
            }
            Self::Revoked { lease, revision } => CommandResponse::Revoked { lease, revision },
            Self::Rejected(ref rejection) => CommandResponse::Rejected(rejection.clone()),
        }
    }
}

impl_encode!(enum RecordedResponse {
    1: Put { revision },
    2: Deleted { revision, count },
    3: Txn { revision, succeeded },
    4: NoJob { ready },
    5: Compacted { revision },
    6: Announced,
    7: Granted(grant),
    8: Revoked { lease, revision },
    9: Rejected(rejection),
    10: MemberChanged(id),
    11: AttributeSet { existed },
    12: OriginOpened(origin),
    13: Job(response),
    14: JobChanged { revision },
    20: ExtendedPut { revision, granted },
    21: KeyExisted { revision },
});

/// The recorded responses to up to `MAX` consecutive proposals, indexed by sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ResponseSlots<const MAX: usize> {
    /// The sequence of the first slot: the highest watermark seen.
    pub(super) base: u64,
    /// One slot per sequence. The last slot is never `None`.
    pub(super) slots: VecDeque<Option<RecordedResponse>>,
}

impl<const MAX: usize> Encode for ResponseSlots<MAX> {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.base.encode_to(out);
        self.slots.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        Encode::decode_from(reader, what).map(|(base, slots)| Self { base, slots })
    }
}

/// Whether to apply a proposal.
#[derive(Debug)]
pub(super) enum Execution {
    /// The proposal is new: apply it, then record its response.
    Apply,
    /// The proposal was applied before. This is the recorded part of its response.
    Repeat(CommandResponse),
    /// Return this response instead of applying the proposal.
    Skip(CommandResponse),
}

impl<const MAX: usize> ResponseSlots<MAX> {
    pub(super) fn new(base: u64) -> Self {
        Self { base, slots: VecDeque::new() }
    }

    /// Advances the window to `watermark`, and decides whether to apply the proposal `sequence`.
    ///
    /// `if_full` is the rejection to return if `sequence` is beyond the first `size` slots.
    pub(super) fn admit(
        &mut self,
        sequence: u64,
        watermark: u64,
        size: usize,
        if_full: Rejection,
    ) -> Execution {
        self.advance(watermark);
        match self.slot_index(sequence) {
            None => Execution::Skip(CommandResponse::Superseded),
            Some(index) if index >= size => Execution::Skip(CommandResponse::Rejected(if_full)),
            Some(_) => self.get(sequence).map_or(Execution::Apply, Execution::Repeat),
        }
    }

    /// Records the response to the proposal `sequence`, unless it is no longer inside the window.
    pub(super) fn record(&mut self, sequence: u64, response: &CommandResponse) {
        let Some(index) = self.slot_index(sequence).filter(|index| *index < MAX) else { return };
        let Some(stored) = RecordedResponse::from_response(response) else { return };
        if index >= self.slots.len() {
            self.slots.resize(index + 1, None);
        }
        self.slots[index] = Some(stored);
        debug_assert!(self.is_valid(), "a window is within its limit, and ends with a response");
    }

    /// Returns the recorded response to a sequence.
    pub(super) fn get(&self, sequence: u64) -> Option<CommandResponse> {
        self.slots.get(self.slot_index(sequence)?)?.as_ref().map(RecordedResponse::to_response)
    }

    /// Returns whether there are at most `MAX` slots, and the last one is not empty.
    pub(super) fn is_valid(&self) -> bool {
        self.slots.len() <= MAX && self.slots.back() != Some(&None)
    }

    /// Moves the window forward to `watermark` and drops the responses below it.
    fn advance(&mut self, watermark: u64) {
        let Some(step) = watermark.checked_sub(self.base) else { return };
        let step = usize::try_from(step).unwrap_or(usize::MAX).min(self.slots.len());
        self.slots.drain(..step);
        self.base = watermark;
        if self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to((MAX / KEPT_SLOTS_DIVISOR).max(self.slots.len() * 2));
        }
    }

    /// Returns the slot index of a sequence, or `None` if the sequence is below the window.
    fn slot_index(&self, sequence: u64) -> Option<usize> {
        let index = sequence.checked_sub(self.base)?;
        Some(usize::try_from(index).unwrap_or(usize::MAX))
    }
}

/// The recorded responses to the proposals of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DedupWindow {
    /// The incarnation that the member is bound to.
    pub(super) incarnation: Incarnation,
    /// The newest boot seen.
    pub(super) boot: BootId,
    /// The responses in this boot.
    pub(super) responses: ResponseSlots<MAX_WINDOW>,
}

impl_encode!(struct DedupWindow { incarnation, boot, responses });

impl DedupWindow {
    fn new(origin: &Origin) -> Self {
        let responses = ResponseSlots::new(origin.watermark);
        Self { incarnation: origin.incarnation, boot: origin.boot, responses }
    }

    fn admit(&mut self, origin: &Origin) -> Execution {
        if origin.boot.count < self.boot.count {
            return Execution::Skip(CommandResponse::Superseded);
        }
        if origin.boot.contradicts(self.boot) {
            return Execution::Skip(CommandResponse::Rejected(Rejection::BootRepeated(
                origin.node,
            )));
        }
        if origin.boot != self.boot {
            *self = Self::new(origin);
        }
        let if_full = Rejection::WindowFull(origin.node);
        self.responses.admit(origin.sequence, origin.watermark, MAX_WINDOW, if_full)
    }
}

/// The windows of all nodes. There is at most one window per member, so the number of windows is
/// bounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DedupWindows {
    by_node: VecMap<NodeId, DedupWindow>,
}

impl_encode!(struct DedupWindows { by_node });

impl DedupWindows {
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (NodeId, &DedupWindow)> {
        self.by_node.iter().map(|(node, window)| (*node, window))
    }

    /// Decides whether to apply a proposal. `Membership::bind` must have accepted its origin.
    pub(super) fn admit(&mut self, origin: &Origin) -> Execution {
        self.by_node.get_or_insert_with(origin.node, || DedupWindow::new(origin)).admit(origin)
    }

    /// Returns whether the origin has a window. If so, `Membership::bind` has accepted the origin.
    pub(super) fn contains(&self, origin: &Origin) -> bool {
        let window = self.by_node.get(&origin.node);
        window.is_some_and(|window| window.incarnation == origin.incarnation)
    }

    /// Records the response to a proposal that [`admit`](Self::admit) accepted.
    pub(super) fn record(&mut self, origin: &Origin, response: &CommandResponse) {
        // The origin may have restarted while its command was unfinished. Its window then has a
        // newer boot, and no caller waits for the response.
        let window = self.by_node.get_mut(&origin.node);
        if let Some(window) = window.filter(|window| window.boot == origin.boot) {
            window.responses.record(origin.sequence, response);
        }
    }

    /// Returns the recorded response to a proposal, or `None` if the proposal can still be applied.
    ///
    /// Call this only for a proposal that the origin still waits for.
    pub(super) fn recorded_response(
        &self,
        node: NodeId,
        boot: BootId,
        sequence: u64,
    ) -> Option<CommandResponse> {
        let window = self.by_node.get(&node).filter(|window| window.boot.count >= boot.count)?;
        if window.boot != boot || sequence < window.responses.base {
            return Some(CommandResponse::Superseded);
        }
        window.responses.get(sequence)
    }

    /// Removes the windows of nodes that are no longer members.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.by_node.retain(|node, _| is_member(*node));
    }
}

#[cfg(test)]
mod tests;
