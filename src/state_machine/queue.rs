//! Queues: the first available item, determined by the state machine.
//!
//! ```text
//!   jobs/p00000-00000000000000a7        an item with priority 0, enqueued at revision 167 (hex a7)
//!   jobs/p00000-00000000000000a7-0001   the second item that the same transaction has enqueued
//!   jobs/p00005-0000000000000031        an item with priority 5: older, but it comes later
//!   jobs/~p00000-00000000000000a7       the claim on the first item, with the consumer's lease
//! ```
//!
//! A consumer does not choose its item. It sends one command, and the state machine deletes or
//! claims the first item without a claim, in the order of the keys. So commands never conflict.
//!
//! The name of an item contains the revision at which it is enqueued. Therefore the order of the
//! keys is the order of the queue, and no key is ever used again.
//!
//! A claim is a key with the lease of the consumer's session. When it is deleted, by the consumer
//! or with its lease, the item is available again at its old position.
//!
//! # Cost
//!
//! The search skips claimed items. While it runs, the member applies nothing else, so it examines
//! at most [`MAX_EXAMINED`] items from the start of the queue. If all of them are claimed, it
//! continues at the first item that was available on the member of the consumer (the *hint*). In
//! such a long queue, a consumer can miss an earlier item that has become available only since
//! then.
//!
//! Other keys in the directory of a queue, such as those of a queue `jobs/p0`, are ignored.

use bytes::Bytes;

use super::command_response::CommandResponse;
use super::lease::LeaseTable;
use super::txn::{OpCommand, PutCommand, TxnCommand};
use super::unfinished::{ChangeStep, LOOKUP_COST};
use crate::codec::impl_encode;
use crate::error::Result;
use crate::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, KeyValue, MAX_PINNED_VALUE_BYTES, Mvcc, MvccView, Query, ReadError};

/// The maximum number of items that one search in the state machine examines.
///
/// This takes less than a millisecond.
pub const MAX_EXAMINED: usize = 1024;

/// The number of items that a search reads first. Each further page is larger.
const FIRST_PAGE: usize = 1;
const PAGE_GROWTH: usize = 16;

/// A request that adds an item at the end of a queue, after the items of the same priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnqueueCommand {
    /// The directory of the queue: its name and "/".
    pub queue: Bytes,
    pub priority: u16,
    pub value: Bytes,
    /// 0 for no lease.
    pub lease: LeaseId,
}

/// A request that takes the first item without a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeCommand {
    pub queue: Bytes,
    /// The key of the first item that was available on the member of the consumer.
    pub hint: Bytes,
    /// Claims the item. `None` deletes it.
    pub claim: Option<ClaimTag>,
}

/// Identifies the claims of one request.
///
/// The id is unique in one run of a member, and the lease is unique in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimTag {
    pub lease: LeaseId,
    pub id: Bytes,
}

/// A request that deletes the claim of a [`TakeCommand`], whichever item it has claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnclaimCommand {
    pub queue: Bytes,
    pub claim: ClaimTag,
}

impl_encode!(struct EnqueueCommand { queue, priority, value, lease });
impl_encode!(struct TakeCommand { queue, hint, claim });
impl_encode!(struct UnclaimCommand { queue, claim });
impl_encode!(struct ClaimTag { lease, id });

/// Returns the range of all items of a queue, without claims.
pub fn item_range(queue: &[u8]) -> KeyRange {
    // A priority begins with a digit, and ":" is the character after "9".
    ([queue, b"p0"].concat()..[queue, b"p:"].concat()).into()
}

/// Returns the range of all claims of a queue.
pub fn claim_range(queue: &[u8]) -> KeyRange {
    KeyRange::prefix([queue, b"~p"].concat())
}

/// Returns the key of the claim on an item, whose key begins with `queue`.
pub fn claim_key(queue: &[u8], item: &[u8]) -> Bytes {
    // A faulty member can send a shorter key to a client.
    [queue, b"~", item.get(queue.len()..).unwrap_or_default()].concat().into()
}

/// The name of an item: its position in its queue, and the last part of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ItemName {
    pub priority: u16,
    /// The revision at which the item was enqueued.
    pub revision: Revision,
    /// Orders the items of one transaction.
    pub index: u16,
}

impl ItemName {
    /// Returns the name in a key, or `None` if the key is not an item of the queue.
    pub fn parse(queue: &[u8], key: &[u8]) -> Option<Self> {
        let number = |digits: &[u8], len: usize, radix: u32| {
            let is_digit = |digit: &u8| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
            let is_valid = digits.len() == len && digits.iter().all(is_digit);
            u64::from_str_radix(std::str::from_utf8(digits).ok().filter(|_| is_valid)?, radix).ok()
        };
        let mut parts =
            key.strip_prefix(queue)?.strip_prefix(b"p")?.splitn(3, |byte| *byte == b'-');
        let priority = number(parts.next()?, 5, 10)?.try_into().ok()?;
        let revision = Revision::new(number(parts.next()?, 16, 16)?);
        let index = parts.next().map_or(Some(0), |index| number(index, 4, 16))?.try_into().ok()?;
        Some(Self { priority, revision, index })
    }

    fn key(self, queue: &[u8]) -> Bytes {
        let Self { priority, revision, index } = self;
        let index = if index == 0 { String::new() } else { format!("-{index:04x}") };
        [queue, format!("p{priority:05}-{:016x}{index}", revision.get()).as_bytes()].concat().into()
    }
}

/// Returns the first item without a claim, among the first `max` keys from `from` on.
///
/// An empty `from` is the start of the queue. Adds the cost of the search to `examined`.
pub fn find_available(
    view: &MvccView<'_>,
    queue: &[u8],
    from: &[u8],
    max: usize,
    examined: &mut usize,
) -> Result<Option<KeyValue>, ReadError> {
    let range = item_range(queue);
    let end = Bytes::copy_from_slice(range.end().expect("the range of the items has an end"));
    let mut start = Bytes::copy_from_slice(from.max(range.start()));
    let (mut remaining, mut page_size) = (max, FIRST_PAGE);
    while remaining > 0 {
        let limit = page_size.min(remaining);
        let query = Query { limit, ..Query::new((start..end.clone()).into()) };
        let page = view.query(&query)?;
        let Some(last) = page.kvs.last() else { break };
        start = [last.key(), b"\0"].concat().into();
        // A read of the range of the claims could meet any number of other keys.
        let found = page.kvs.into_iter().find(|kv| {
            *examined += LOOKUP_COST;
            ItemName::parse(queue, kv.key()).is_some()
                && view.get(&claim_key(queue, kv.key())).is_none()
        });
        if found.is_some() || !page.more {
            return Ok(found);
        }
        remaining -= limit;
        page_size = (page_size * PAGE_GROWTH).min(MAX_EXAMINED);
    }
    Ok(None)
}

impl EnqueueCommand {
    pub(super) fn apply(self, mvcc: &mut Mvcc, leases: &mut LeaseTable) -> CommandResponse {
        self.to_put(mvcc.revision().next(), 0).apply(mvcc, leases)
    }

    fn to_put(&self, revision: Revision, index: u16) -> PutCommand {
        let key = ItemName { priority: self.priority, revision, index }.key(&self.queue);
        PutCommand { lease: self.lease, ..PutCommand::new(key, self.value.clone()) }
    }
}

impl TxnCommand {
    /// Replaces each enqueue with the put of its item. The changes will have `revision`.
    pub(super) fn name_items(&mut self, revision: Revision) {
        self.name_items_from(revision, &mut 0);
    }

    fn name_items_from(&mut self, revision: Revision, index: &mut u16) {
        for op in self.success.iter_mut().chain(&mut self.failure) {
            match op {
                OpCommand::Enqueue(enqueue) => {
                    *op = OpCommand::Put(enqueue.to_put(revision, *index));
                    // No index is used twice, because a transaction has at most 65,536 operations.
                    *index = index.wrapping_add(1);
                }
                OpCommand::Txn(txn) => txn.name_items_from(revision, index),
                OpCommand::Range(_) | OpCommand::Put(_) | OpCommand::Delete(_) => {}
            }
        }
    }
}

impl TakeCommand {
    pub(super) fn apply(
        self,
        mvcc: &mut Mvcc,
        leases: &mut LeaseTable,
        examined: &mut usize,
    ) -> Result<CommandResponse> {
        let Some(item) = self.find(&mvcc.view(), examined)? else {
            return Ok(CommandResponse::Taken { revision: mvcc.revision(), item: None });
        };
        let revision = match self.claim {
            None => delete(item.key(), mvcc, leases),
            Some(ClaimTag { lease, id }) => {
                let claim = PutCommand::new(claim_key(&self.queue, item.key()), id);
                match (PutCommand { lease, ..claim }).apply(mvcc, leases) {
                    CommandResponse::Put { revision, .. } => revision,
                    rejected => return Ok(rejected),
                }
            }
        };
        Ok(CommandResponse::Taken { revision, item: Some(item) })
    }

    fn find(
        &self,
        view: &MvccView<'_>,
        examined: &mut usize,
    ) -> Result<Option<KeyValue>, ReadError> {
        let first = find_available(view, &self.queue, b"", MAX_EXAMINED, examined)?;
        if first.is_some() {
            return Ok(first);
        }
        find_available(view, &self.queue, &self.hint, MAX_EXAMINED, examined)
    }
}

impl ClaimTag {
    /// Returns whether a claim has this id. No id is so long that its value can be on disk.
    fn is_id_in(&self, claim: &KeyValue) -> bool {
        claim.value_len() <= MAX_PINNED_VALUE_BYTES && claim.value() == self.id
    }
}

impl UnclaimCommand {
    /// Searches the keys of the lease for the claim, and deletes it. Returns the response if the
    /// search is complete.
    ///
    /// `next` is the key at which the search continues. It is empty at first.
    pub(super) fn run(
        &self,
        step: &mut ChangeStep<'_>,
        next: &mut Bytes,
    ) -> Option<CommandResponse> {
        let (claims, view) = (claim_range(&self.queue), step.view());
        let claims_end = claims.end().expect("the range of the claims has an end");
        let rest = (next.as_ref().max(claims.start())..claims_end).into();
        let (max, mut searched) = (step.keys_left() / LOOKUP_COST, 0);
        let keys = step.leases().get(self.claim.lease).into_iter().flat_map(|it| it.keys_in(&rest));
        let end = keys.map(Bytes::copy_from_slice).find(|key| {
            searched += 1;
            searched > max || view.get(key).is_some_and(|kv| self.claim.is_id_in(&kv))
        });
        step.count_examined(searched * LOOKUP_COST);
        let count = match end {
            Some(key) if searched > max => {
                *next = key;
                return None;
            }
            Some(claim) => step.delete(&KeyRange::key(claim)).0.len() as u64,
            None => 0,
        };
        Some(CommandResponse::Deleted { revision: step.revision(), count, prev: Vec::new() })
    }
}

/// Deletes a key, and returns the revision of the deletion.
fn delete(key: &[u8], mvcc: &mut Mvcc, leases: &mut LeaseTable) -> Revision {
    let mut detached = Vec::new();
    let mut step = ChangeStep::new(mvcc, leases, &mut detached, 1);
    step.delete(&KeyRange::key(key));
    step.finish()
}
