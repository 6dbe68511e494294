//! Checks queues against the reference model.
//!
//! ```text
//!   revision   queue k/jobs/0/
//!   4          item a enqueued
//!   5          item b enqueued
//!   6          a claimed: it was the first item
//!   7          b taken: it was the first item without a claim
//!   9          a deleted and "done a" written: acknowledged by the consumer with the claim
//! ```
//!
//! When a claim ends without an acknowledgement, the item is available again at its old position.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::model::{Change, Model};
use crate::checker::CheckOutcome;
use quorate::Revision;

/// The name of a queue. The keys of its items begin with the name and "/".
pub type WorkQueueName = Bytes;

/// An item that a consumer received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReceivedItem {
    pub queue: WorkQueueName,
    pub revision: Revision,
    pub priority: u16,
    pub value: Bytes,
}

/// What is known about the outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcome<T> {
    /// The call may or may not have taken effect.
    Unknown,
    /// The call did not take effect.
    NotApplied,
    /// The call took effect, with this result.
    Applied(T),
}

/// The requests and responses of all producers and consumers.
#[derive(Debug, Default)]
pub struct WorkQueues {
    /// The enqueued items by value. Each value is unique.
    puts: BTreeMap<Bytes, EnqueueRequest>,
    /// The items that consumers took, by queue and revision.
    taken: BTreeSet<(WorkQueueName, Revision)>,
    /// The acknowledgements, by the value that each one writes.
    acks: BTreeMap<Bytes, AckRequest>,
    /// For each queue, the number of dequeues that may have taken an item without a response.
    unknown_dequeues: BTreeMap<WorkQueueName, usize>,
}

/// A request to enqueue an item.
#[derive(Debug)]
struct EnqueueRequest {
    queue: WorkQueueName,
    /// The item is attached to a lease, and may be deleted with it.
    leased: bool,
    outcome: CallOutcome<Revision>,
}

/// A request to acknowledge a claimed item.
#[derive(Debug)]
struct AckRequest {
    item: ReceivedItem,
    token: Revision,
    outcome: CallOutcome<()>,
}

/// An item in the reference model, with its creation and deletion.
///
/// An item that was dequeued but not delivered is created again, so it has several generations.
struct ItemGeneration<'a> {
    /// The revision at which the item was enqueued, as encoded in its key.
    enqueued: Revision,
    created: &'a Change,
    deleted_at: Option<Revision>,
    priority: u16,
}

impl ItemGeneration<'_> {
    fn rank(&self) -> (u16, Revision) {
        (self.priority, self.enqueued)
    }

    /// Returns whether the item existed just before a revision.
    fn existed_before(&self, at: Revision) -> bool {
        self.created.at.0 < at && self.deleted_at.is_none_or(|deleted_at| deleted_at >= at)
    }
}

impl WorkQueues {
    pub fn begin_enqueue(&mut self, queue: &WorkQueueName, value: Bytes, leased: bool) {
        let put = EnqueueRequest { queue: queue.clone(), leased, outcome: CallOutcome::Unknown };
        self.puts.insert(value, put);
    }

    pub fn end_enqueue(&mut self, value: &Bytes, outcome: CallOutcome<Revision>) {
        if let Some(put) = self.puts.get_mut(value) {
            put.outcome = outcome;
        }
    }

    /// Records a dequeue with an unknown outcome, which may have taken an item.
    pub fn record_unknown_dequeue(&mut self, queue: &WorkQueueName) {
        *self.unknown_dequeues.entry(queue.clone()).or_default() += 1;
    }

    /// Checks an item that a consumer dequeued.
    pub fn check_taken(&mut self, model: &Model, item: &ReceivedItem) -> CheckOutcome {
        let generation = find_generation(model, item, Revision::new(u64::MAX))?;
        let Some(at) = generation.deleted_at else {
            return Err(format!("REC-40: {item:?} was taken, but still exists"));
        };
        if !self.taken.insert((item.queue.clone(), item.revision)) {
            return Err(format!("REC-40: {item:?} was taken twice"));
        }
        if let Some(ack) = self.ack_at(model, at) {
            return Err(format!("REC-40: {item:?} was taken, but also acknowledged: {ack:?}"));
        }
        check_was_first(model, &generation, item, at)
    }

    /// Checks an item that a consumer claimed at revision `token`.
    pub fn check_claimed(model: &Model, item: &ReceivedItem, token: Revision) -> CheckOutcome {
        let generation = find_generation(model, item, token)?;
        let key = claim_key(&item.queue, &generation.created.key);
        if model.find(&key, token).is_none_or(|change| change.kv.is_none()) {
            return Err(format!("REC-40: {item:?} was claimed at {token}, but has no claim key"));
        }
        if !generation.existed_before(token) {
            return Err(format!("REC-40: {item:?} was claimed at {token}, but did not exist"));
        }
        check_was_first(model, &generation, item, token)
    }

    /// Returns whether the item was already claimed before revision `token`.
    pub fn is_claimed_again(model: &Model, item: &ReceivedItem, token: Revision) -> bool {
        let Ok(generation) = find_generation(model, item, token) else { return false };
        let mut claims = model.generations(claim_key(&item.queue, &generation.created.key));
        claims.any(|(created, _)| created.at.0 < token)
    }

    /// Records that a consumer is about to acknowledge its claimed item, and to write `done` with
    /// the acknowledgement.
    pub fn begin_ack(&mut self, item: ReceivedItem, token: Revision, done: Bytes) {
        self.acks.insert(done, AckRequest { item, token, outcome: CallOutcome::Unknown });
    }

    pub fn end_ack(&mut self, done: &Bytes, outcome: CallOutcome<()>) {
        if let Some(ack) = self.acks.get_mut(done) {
            ack.outcome = outcome;
        }
    }

    /// Returns the acknowledgement that was applied at a revision.
    fn ack_at(&self, model: &Model, at: Revision) -> Option<&AckRequest> {
        let mut changes = model.between(at..=at).iter();
        changes.find_map(|change| self.acks.get(&change.kv.as_ref()?.value))
    }

    /// Checks all items and acknowledgements at the end of the run.
    ///
    /// `is_emptied` is set if consumers have emptied all queues. They cannot do so if the cluster
    /// has lost its quorum.
    pub fn check_end(&self, model: &Model, is_emptied: bool) -> CheckOutcome {
        let queues: BTreeSet<&WorkQueueName> = self.puts.values().map(|put| &put.queue).collect();
        let mut seen: BTreeMap<&Bytes, Revision> = BTreeMap::new();
        for queue in queues {
            let mut lost = Vec::new();
            let last_generations: BTreeMap<_, _> = item_generations(model, queue)
                .map(|generation| (&generation.created.key, generation))
                .collect();
            for generation in last_generations.into_values() {
                let Some(kv) = &generation.created.kv else { continue };
                let created = generation.enqueued;
                let Some(put) = self.puts.get(&kv.value).filter(|put| put.queue == queue) else {
                    return Err(format!("REC-40: {:?} in {queue:?} was not enqueued", kv.value));
                };
                if seen.insert(&kv.value, created).is_some() {
                    return Err(format!("INV-6: {:?} was enqueued twice", kv.value));
                }
                let is_taken = self.taken.contains(&(queue.clone(), created));
                let Some(deleted_at) = generation.deleted_at else {
                    if is_taken {
                        return Err(format!(
                            "REC-48: {kv:?} was delivered, but is in the queue again"
                        ));
                    }
                    if is_emptied {
                        return Err(format!("REC-40: {:?} of {queue:?} was not delivered", kv));
                    }
                    continue;
                };
                if !is_taken && !put.leased && self.ack_at(model, deleted_at).is_none() {
                    lost.push((created, deleted_at));
                }
            }
            if lost.len() > self.unknown_dequeues.get(queue).copied().unwrap_or_default() {
                return Err(format!("REC-40: {queue:?} lost undelivered items: {lost:?}"));
            }
        }
        for (value, put) in &self.puts {
            let matches = match put.outcome {
                CallOutcome::Unknown => true,
                CallOutcome::NotApplied => !seen.contains_key(value),
                CallOutcome::Applied(revision) => seen.get(value) == Some(&revision),
            };
            if !matches {
                return Err(format!("REC-40: wrong response to enqueuing {value:?}: {put:?}"));
            }
        }
        let leased =
            |ack: &AckRequest| self.puts.get(&ack.item.value).is_some_and(|put| put.leased);
        self.acks.iter().try_for_each(|(done, ack)| ack.check_end(model, done, leased(ack)))
    }
}

impl AckRequest {
    /// Checks that an applied acknowledgement took effect atomically.
    ///
    /// It must end its claim, delete the item and write `done` at one revision.
    ///
    /// The check also passes if a `leased` item was already deleted with its lease.
    fn check_end(&self, model: &Model, done: &Bytes, leased: bool) -> CheckOutcome {
        let (Self { item, token, outcome }, key) = (self, done_key(&self.item.queue));
        let is_own = |change: &&Change| change.kv.as_ref().is_some_and(|kv| kv.value == done);
        let mut written = model.changes_of(&key).filter(is_own).map(|change| change.at.0);
        let (at, again) = (written.next(), written.next());
        if again.is_some() {
            return Err(format!("INV-6: {item:?} was acknowledged twice"));
        }
        if matches!(
            (outcome, at),
            (CallOutcome::NotApplied, Some(_)) | (CallOutcome::Applied(()), None)
        ) {
            return Err(format!("REC-40: wrong response to acknowledging {item:?}: {self:?}"));
        }
        let Some(at) = at else { return Ok(()) };
        let generation = find_generation(model, item, *token)?;
        let claim = claim_key(&item.queue, &generation.created.key);
        let claimed = model.generations(claim).find(|(created, _)| created.at.0 == *token);
        let is_held = claimed.is_some_and(|(_, deleted_at)| deleted_at == Some(at));
        let is_removed = generation
            .deleted_at
            .is_some_and(|deleted_at| deleted_at == at || (leased && deleted_at < at));
        if !is_held || !is_removed {
            return Err(format!("REC-40: {item:?} was acknowledged at {at} without a claim"));
        }
        Ok(())
    }
}

/// Returns the key that acknowledgements write.
pub fn done_key(queue: &WorkQueueName) -> Bytes {
    [b"k/done/", &queue[..]].concat().into()
}

fn directory(queue: &WorkQueueName) -> Bytes {
    [&queue[..], b"/"].concat().into()
}

fn claim_key(queue: &WorkQueueName, item: &[u8]) -> Bytes {
    let directory = directory(queue);
    let rest = item.get(directory.len()..).unwrap_or_default();
    [&directory[..], b"~", rest].concat().into()
}

/// Returns all items that a queue ever had.
fn item_generations<'a>(
    model: &'a Model,
    queue: &WorkQueueName,
) -> impl Iterator<Item = ItemGeneration<'a>> {
    let directory = directory(queue);
    let all = model.generations(directory.clone());
    all.filter_map(move |(created, deleted_at)| {
        let rest = created.key.get(directory.len()..)?;
        if rest.first() == Some(&b'~') {
            return None;
        }
        let digits = rest.strip_prefix(b"p").and_then(|rest| rest.get(..5));
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let enqueued = u64::from_str_radix(std::str::from_utf8(rest.get(7..23)?).ok()?, 16).ok()?;
        Some(ItemGeneration {
            enqueued: Revision::new(enqueued),
            created,
            deleted_at,
            priority: digits.unwrap_or_default(),
        })
    })
}

/// Returns the last generation of a received item that was created before revision `at`.
fn find_generation<'a>(
    model: &'a Model,
    item: &ReceivedItem,
    at: Revision,
) -> Result<ItemGeneration<'a>, String> {
    let all = item_generations(model, &item.queue);
    let all = all
        .filter(|generation| generation.enqueued == item.revision && generation.created.at.0 < at);
    let is_same = |generation: &ItemGeneration<'_>| {
        let kv = generation.created.kv.as_ref();
        generation.priority == item.priority && kv.is_some_and(|kv| kv.value == item.value)
    };
    let found = all.filter(is_same).last();
    found.ok_or_else(|| format!("REC-40: {item:?} was delivered, but never enqueued"))
}

/// Checks that an item was the first available one when it was taken or claimed.
fn check_was_first(
    model: &Model,
    generation: &ItemGeneration<'_>,
    item: &ReceivedItem,
    at: Revision,
) -> CheckOutcome {
    let is_free = |other: &ItemGeneration<'_>| {
        let mut claims = model.generations(claim_key(&item.queue, &other.created.key));
        claims.all(|(created, deleted_at)| {
            created.at.0 >= at || deleted_at.is_some_and(|deleted_at| deleted_at < at)
        })
    };
    let first = item_generations(model, &item.queue)
        .filter(|other| other.rank() < generation.rank() && other.existed_before(at))
        .filter(is_free)
        .min_by_key(ItemGeneration::rank);
    let Some(first) = first else { return Ok(()) };
    if first.priority < generation.priority {
        let rank = first.rank();
        return Err(format!(
            "REC-41: {item:?} was delivered at revision {at}, but the item with priority and \
             revision {rank:?} is more urgent"
        ));
    }
    let created = first.enqueued;
    Err(format!(
        "REC-40: {item:?} was delivered at revision {at}, but the older item of revision \
         {created} was available"
    ))
}
