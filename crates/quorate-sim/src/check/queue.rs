//! Checks queues against the event log.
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
//! When a claim ends without an acknowledgement, the item is available again at its old position. A
//! consumer that read the queue before that may skip the item. It is unknown when a consumer read
//! the queue. But it read at least the revision that its member had at the time of the request, and
//! it saw the item that it received. So if an earlier item was available from then on, the consumer
//! should have received that one:
//!
//! ```text
//!   2 a enqueued   3 a claimed   5 b enqueued   6 claim of a ended   9 b taken
//!
//!   the consumer's member had revision 5: correct, the consumer may have read the queue then
//!   the consumer's member had revision 6: violation, the consumer should have received a
//! ```
//!
//! In a priority queue, a consumer that met several conflicts takes the item that it saw, even if a
//! more urgent one was just enqueued (`REC-41`). The checker accepts this if the queue changed
//! often enough in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::model::{Change, Model};
use crate::seen::CheckResult;
use quorate::Revision;

/// If a queue changes more often than this during a request, the consumer may have met so many
/// conflicts that it took the item that it saw.
const FOILED: usize = 8;

/// The name of a queue. The keys of its items begin with the name and "/".
pub type Queue = Bytes;

/// An item that a consumer received.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Item {
    pub queue: Queue,
    pub revision: Revision,
    pub priority: u16,
    pub value: Bytes,
}

/// What is known about the outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told<T> {
    /// The call may have taken effect or not.
    Unknown,
    /// The call did not take effect.
    Not,
    /// The call took effect, with this result.
    Done(T),
}

/// The requests and responses of all producers and consumers.
#[derive(Debug, Default)]
pub struct Queues {
    /// The enqueued items by value. Each value is unique.
    puts: BTreeMap<Bytes, Put>,
    /// The items that consumers took, by queue and revision.
    taken: BTreeSet<(Queue, Revision)>,
    /// The acknowledgements, by the value that each one writes.
    acks: BTreeMap<Bytes, Ack>,
    /// For each queue, the number of dequeues that may have taken an item without a response.
    doubts: BTreeMap<Queue, usize>,
}

/// A request to enqueue an item.
#[derive(Debug)]
struct Put {
    queue: Queue,
    /// The item is attached to a lease, and may be deleted with it.
    leased: bool,
    told: Told<Revision>,
}

/// A request to acknowledge a claimed item.
#[derive(Debug)]
struct Ack {
    item: Item,
    token: Revision,
    told: Told<()>,
}

/// An item in the event log, with its creation and deletion.
///
/// An item that was dequeued but not delivered is created again, so it has several lives.
struct Life<'a> {
    /// The revision at which the item was enqueued, from its key.
    enqueued: Revision,
    made: &'a Change,
    gone: Option<Revision>,
    priority: u16,
}

impl Life<'_> {
    fn rank(&self) -> (u16, Revision) {
        (self.priority, self.enqueued)
    }

    /// Returns whether the item existed just before a revision.
    fn is_before(&self, at: Revision) -> bool {
        self.made.at.0 < at && self.gone.is_none_or(|gone| gone >= at)
    }
}

impl Queues {
    pub fn enqueues(&mut self, queue: &Queue, value: Bytes, leased: bool) {
        let put = Put { queue: queue.clone(), leased, told: Told::Unknown };
        self.puts.insert(value, put);
    }

    pub fn enqueued(&mut self, value: &Bytes, told: Told<Revision>) {
        if let Some(put) = self.puts.get_mut(value) {
            put.told = told;
        }
    }

    /// Records a dequeue with an unknown outcome, which may have taken an item.
    pub fn doubt(&mut self, queue: &Queue) {
        *self.doubts.entry(queue.clone()).or_default() += 1;
    }

    /// Checks an item that a consumer dequeued. The consumer read the queue at `since` or later.
    pub fn taken(&mut self, model: &Model, item: &Item, since: Revision) -> CheckResult {
        let life = of(model, item, Revision::new(u64::MAX))?;
        let Some(at) = life.gone else {
            return Err(format!("REC-40: {item:?} was taken, but still exists"));
        };
        if !self.taken.insert((item.queue.clone(), item.revision)) {
            return Err(format!("REC-40: {item:?} was taken twice"));
        }
        if let Some(ack) = self.ack_at(model, at) {
            return Err(format!("REC-40: {item:?} was taken, but also acknowledged: {ack:?}"));
        }
        // The consumer may have adopted an earlier request of its member.
        let since = since.min(Revision::new(at.get() - 1));
        was_first(model, &life, item, at, since)
    }

    /// Checks an item that a consumer claimed at revision `token`. The consumer read the queue at
    /// `since` or later.
    pub fn claimed(model: &Model, item: &Item, token: Revision, since: Revision) -> CheckResult {
        let life = of(model, item, token)?;
        let key = claim_key(&item.queue, &life.made.key);
        if model.find(&key, token).is_none_or(|change| change.kv.is_none()) {
            return Err(format!("REC-40: {item:?} was claimed at {token}, but has no claim key"));
        }
        if !life.is_before(token) {
            return Err(format!("REC-40: {item:?} was claimed at {token}, but did not exist"));
        }
        was_first(model, &life, item, token, since)
    }

    /// Returns whether the item was already claimed before revision `token`.
    pub fn is_claimed_again(model: &Model, item: &Item, token: Revision) -> bool {
        let Ok(life) = of(model, item, token) else { return false };
        let mut claims = model.generations(claim_key(&item.queue, &life.made.key));
        claims.any(|(made, _)| made.at.0 < token)
    }

    /// Records that a consumer is about to acknowledge its claimed item, and to write `done` with
    /// the acknowledgement.
    pub fn acks(&mut self, item: Item, token: Revision, done: Bytes) {
        self.acks.insert(done, Ack { item, token, told: Told::Unknown });
    }

    pub fn acked(&mut self, done: &Bytes, told: Told<()>) {
        if let Some(ack) = self.acks.get_mut(done) {
            ack.told = told;
        }
    }

    /// Returns the acknowledgement that was applied at a revision.
    fn ack_at(&self, model: &Model, at: Revision) -> Option<&Ack> {
        let mut changes = model.between(at..=at).iter();
        changes.find_map(|change| self.acks.get(&change.kv.as_ref()?.value))
    }

    /// Checks all items and acknowledgements at the end of the run. `is_emptied` is set if
    /// consumers have emptied all queues, which is impossible without a quorum.
    pub fn check_end(&self, model: &Model, is_emptied: bool) -> CheckResult {
        let queues: BTreeSet<&Queue> = self.puts.values().map(|put| &put.queue).collect();
        let mut seen: BTreeMap<&Bytes, Revision> = BTreeMap::new();
        for queue in queues {
            let mut lost = Vec::new();
            let last_lives: BTreeMap<_, _> =
                lives(model, queue).map(|life| (&life.made.key, life)).collect();
            for life in last_lives.into_values() {
                let Some(kv) = &life.made.kv else { continue };
                let made = life.enqueued;
                let Some(put) = self.puts.get(&kv.value).filter(|put| put.queue == queue) else {
                    return Err(format!("REC-40: {:?} in {queue:?} was not enqueued", kv.value));
                };
                if seen.insert(&kv.value, made).is_some() {
                    return Err(format!("INV-6: {:?} was enqueued twice", kv.value));
                }
                let is_taken = self.taken.contains(&(queue.clone(), made));
                let Some(gone) = life.gone else {
                    if is_taken {
                        return Err(format!("REC-48: {kv:?} was delivered, and has returned"));
                    }
                    if is_emptied {
                        return Err(format!("REC-40: {:?} of {queue:?} was not delivered", kv));
                    }
                    continue;
                };
                if !is_taken && !put.leased && self.ack_at(model, gone).is_none() {
                    lost.push((made, gone));
                }
            }
            if lost.len() > self.doubts.get(queue).copied().unwrap_or_default() {
                return Err(format!("REC-40: {queue:?} lost undelivered items: {lost:?}"));
            }
        }
        for (value, put) in &self.puts {
            let is_so = match put.told {
                Told::Unknown => true,
                Told::Not => !seen.contains_key(value),
                Told::Done(revision) => seen.get(value) == Some(&revision),
            };
            if !is_so {
                return Err(format!("REC-40: wrong response to enqueuing {value:?}: {put:?}"));
            }
        }
        let leased = |ack: &Ack| self.puts.get(&ack.item.value).is_some_and(|put| put.leased);
        self.acks.iter().try_for_each(|(done, ack)| ack.check_end(model, done, leased(ack)))
    }
}

impl Ack {
    /// Checks that the acknowledgement was applied while its claim existed, together with its
    /// write, or not at all. An item that is `leased` may already be deleted then, and the
    /// acknowledgement succeeds nevertheless.
    fn check_end(&self, model: &Model, done: &Bytes, leased: bool) -> CheckResult {
        let (Self { item, token, told }, key) = (self, done_key(&self.item.queue));
        let is_own = |change: &&Change| change.kv.as_ref().is_some_and(|kv| kv.value == done);
        let mut written = model.changes_of(&key).filter(is_own).map(|change| change.at.0);
        let (at, again) = (written.next(), written.next());
        if again.is_some() {
            return Err(format!("INV-6: {item:?} was acknowledged twice"));
        }
        if matches!((told, at), (Told::Not, Some(_)) | (Told::Done(()), None)) {
            return Err(format!("REC-40: wrong response to acknowledging {item:?}: {self:?}"));
        }
        let Some(at) = at else { return Ok(()) };
        let life = of(model, item, *token)?;
        let claim = claim_key(&item.queue, &life.made.key);
        let claimed = model.generations(claim).find(|(made, _)| made.at.0 == *token);
        let is_held = claimed.is_some_and(|(_, gone)| gone == Some(at));
        let is_removed = life.gone.is_some_and(|gone| gone == at || (leased && gone < at));
        if !is_held || !is_removed {
            return Err(format!("REC-40: {item:?} was acknowledged at {at} without a claim"));
        }
        Ok(())
    }
}

/// Returns the key that acknowledgements write.
pub fn done_key(queue: &Queue) -> Bytes {
    [b"k/done/", &queue[..]].concat().into()
}

fn directory(queue: &Queue) -> Bytes {
    [&queue[..], b"/"].concat().into()
}

fn claim_key(queue: &Queue, item: &[u8]) -> Bytes {
    let directory = directory(queue);
    let rest = item.get(directory.len()..).unwrap_or_default();
    [&directory[..], b"~", rest].concat().into()
}

/// Returns all items that a queue ever had.
fn lives<'a>(model: &'a Model, queue: &Queue) -> impl Iterator<Item = Life<'a>> {
    let directory = directory(queue);
    let all = model.generations(directory.clone());
    all.filter_map(move |(made, gone)| {
        let rest = made.key.get(directory.len()..)?;
        if rest.first() == Some(&b'~') {
            return None;
        }
        let digits = rest.strip_prefix(b"p").and_then(|rest| rest.get(..5));
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        let enqueued = u64::from_str_radix(std::str::from_utf8(rest.get(7..23)?).ok()?, 16).ok()?;
        Some(Life {
            enqueued: Revision::new(enqueued),
            made,
            gone,
            priority: digits.unwrap_or_default(),
        })
    })
}

/// Finds the last life before `at` of an item that a consumer received.
fn of<'a>(model: &'a Model, item: &Item, at: Revision) -> Result<Life<'a>, String> {
    let all = lives(model, &item.queue);
    let all = all.filter(|life| life.enqueued == item.revision && life.made.at.0 < at);
    let is_same = |life: &Life<'_>| {
        let kv = life.made.kv.as_ref();
        life.priority == item.priority && kv.is_some_and(|kv| kv.value == item.value)
    };
    let found = all.filter(is_same).last();
    found.ok_or_else(|| format!("REC-40: {item:?} was delivered, but never enqueued"))
}

/// Checks that an item was the first available one when it was taken or claimed. An earlier item
/// counts as available if it had no claim since the consumer read the queue.
fn was_first(
    model: &Model,
    life: &Life<'_>,
    item: &Item,
    at: Revision,
    since: Revision,
) -> CheckResult {
    // The consumer saw the item, so it read the queue after the item was enqueued.
    let seen = since.max(item.revision);
    let is_free = |other: &Life<'_>| {
        let mut claims = model.generations(claim_key(&item.queue, &other.made.key));
        claims.all(|(made, gone)| made.at.0 >= at || gone.is_some_and(|gone| gone <= seen))
    };
    let first = lives(model, &item.queue)
        .filter(|other| other.rank() < life.rank() && other.is_before(at))
        .filter(is_free)
        .min_by_key(Life::rank);
    let Some(first) = first else { return Ok(()) };
    if first.priority < life.priority {
        let directory = directory(&item.queue);
        let between = model.between(since..=at).iter();
        if between.filter(|change| change.key.starts_with(&directory)).count() > FOILED {
            return Ok(());
        }
        let rank = first.rank();
        return Err(format!("REC-41: at {at} {item:?} was delivered, but {rank:?} is more urgent"));
    }
    let made = first.enqueued;
    Err(format!("REC-40: at {at} {item:?} was delivered, but {made} was before it"))
}
