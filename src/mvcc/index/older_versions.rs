//! The older versions of the keys in a leaf: all versions except the newest one of each key.

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::mvcc::record::Record;

/// The maximum number of versions that [`VersionQueue`] stores inline.
///
/// Seven versions make `VersionQueue` larger than 120 bytes, which avoids long pauses with glibc.
/// glibc keeps freed chunks of up to that size in separate lists and merges all of them at the next
/// large allocation. After a large compaction, that merge would stall the writer.
const MAX_INLINE: usize = 7;

/// The capacity of [`OlderVersions`] grows in steps of this many keys.
///
/// This makes each allocation larger than 120 bytes. [`MAX_INLINE`] explains why that matters.
const GROWTH: usize = 8;

/// The older versions of all keys in a leaf. A key with no older version takes only one bit.
#[derive(Default)]
pub(super) struct OlderVersions {
    /// Bit `n` is set if the key in slot `n` has older versions.
    slots: u64,
    /// One item for each set bit, in the same order.
    items: Vec<KeyHistory>,
}

/// The older versions of one key, in ascending order. There is at least one.
pub(super) enum KeyHistory {
    One(Record),
    /// Two or more versions. They are boxed because this case is rare.
    Several(Box<VersionQueue>),
}

/// Several versions of a key, in ascending order.
pub(super) enum VersionQueue {
    /// Up to `MAX_INLINE` versions, without a separate allocation. This suffices for most keys.
    Inline(SmallVec<Record, MAX_INLINE>),
    /// More versions. A `VecDeque` lets GC remove the oldest versions without moving the others.
    Queue(VecDeque<Record>),
}

/// Returns a word with the lowest `count` bits set.
fn mask(count: usize) -> u64 {
    if count < 64 { (1 << count) - 1 } else { u64::MAX }
}

impl OlderVersions {
    /// Returns the index of `slot` in `items`. The index equals the number of set bits below bit
    /// `slot`.
    ///
    /// The index is `Ok` if the slot has older versions, or else `Err`, as in a binary search.
    fn index_of(&self, slot: usize) -> Result<usize, usize> {
        let at = (self.slots & mask(slot)).count_ones() as usize;
        let has_versions = self.slots & !mask(slot) & mask(slot + 1) != 0;
        if has_versions { Ok(at) } else { Err(at) }
    }

    pub(super) fn get(&self, slot: usize) -> Option<&KeyHistory> {
        Some(&self.items[self.index_of(slot).ok()?])
    }

    pub(super) fn get_mut(&mut self, slot: usize) -> Option<&mut KeyHistory> {
        let at = self.index_of(slot).ok()?;
        Some(&mut self.items[at])
    }

    /// Appends `record` to the older versions of `slot`. It must be newer than all of them.
    pub(super) fn push(&mut self, slot: usize, record: Record) {
        match self.index_of(slot) {
            Ok(at) => self.items[at].push(record),
            Err(at) => self.insert(slot, at, KeyHistory::One(record)),
        }
    }

    /// Sets the versions of a slot that has none.
    pub(super) fn set(&mut self, slot: usize, versions: Option<KeyHistory>) {
        if let Some(versions) = versions {
            let at = self.index_of(slot).expect_err("the slot has no older versions");
            self.insert(slot, at, versions);
        }
    }

    fn insert(&mut self, slot: usize, at: usize, item: KeyHistory) {
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(GROWTH);
        }
        self.items.insert(at, item);
        self.slots |= mask(slot + 1) & !mask(slot);
    }

    /// Removes and returns the versions of a slot.
    fn take(&mut self, slot: usize) -> KeyHistory {
        let at = self.index_of(slot).expect("the slot has older versions");
        self.slots &= !mask(slot + 1) | mask(slot);
        let item = self.items.remove(at);
        if self.items.len() * 2 <= self.items.capacity() {
            self.shrink();
        }
        item
    }

    fn shrink(&mut self) {
        self.items.shrink_to(self.items.len().next_multiple_of(GROWTH));
    }

    /// Moves the first `count` versions of a slot to `taken`. There must be at least `count`.
    pub(super) fn drain_front(&mut self, slot: usize, count: usize, taken: &mut Vec<Record>) {
        let Some(item) = self.get_mut(slot).filter(|_| count > 0) else { return };
        if count < item.len() {
            item.drain_front(count, taken);
            return;
        }
        match self.take(slot) {
            KeyHistory::One(record) => taken.push(record),
            KeyHistory::Several(mut queue) => queue.drain_front(count, taken),
        }
    }

    /// Inserts a slot without older versions, and shifts the following slots up by one.
    pub(super) fn insert_slot(&mut self, slot: usize) {
        let before = self.slots & mask(slot);
        self.slots = before | (self.slots & !mask(slot)) << 1;
    }

    /// Removes a slot, which must have no older versions, and shifts the following slots down.
    pub(super) fn remove_slot(&mut self, slot: usize) {
        assert!(self.index_of(slot).is_err(), "a removed slot has no older versions");
        let before = self.slots & mask(slot);
        self.slots = before | (self.slots & !mask(slot)) >> 1;
    }

    /// Moves the versions of slots `from..` to the slots `to..` of `target`.
    pub(super) fn move_to(&mut self, from: usize, target: &mut Self, to: usize) {
        let (Ok(at) | Err(at)) = self.index_of(from);
        // Skip the shift if nothing moves. In that case `from` or `to` can be 64, and a shift by 64
        // overflows.
        if at < self.items.len() {
            target.slots |= self.slots >> from << to;
        }
        self.slots &= mask(from);
        let count = target.items.len() + self.items.len() - at;
        let capacity = count.next_multiple_of(GROWTH);
        target.items.reserve_exact(capacity - target.items.len());
        target.items.extend(self.items.drain(at..));
        self.shrink();
    }
}

impl KeyHistory {
    fn slices(&self) -> (&[Record], &[Record]) {
        match self {
            Self::One(record) => (std::slice::from_ref(record), &[]),
            Self::Several(queue) => match &**queue {
                VersionQueue::Inline(inline) => (inline, &[]),
                VersionQueue::Queue(queue) => queue.as_slices(),
            },
        }
    }

    pub(super) fn len(&self) -> usize {
        let (front, back) = self.slices();
        front.len() + back.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&Record> {
        self.iter_from(at).next()
    }

    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut Record> {
        match self {
            Self::One(record) => (at == 0).then_some(record),
            Self::Several(queue) => match &mut **queue {
                VersionQueue::Inline(inline) => inline.get_mut(at),
                VersionQueue::Queue(queue) => queue.get_mut(at),
            },
        }
    }

    /// Returns the number of versions for which `is_old` is true. They must come first.
    pub(super) fn partition_point(&self, is_old: impl Fn(&Record) -> bool) -> usize {
        let (front, back) = self.slices();
        let in_front = front.partition_point(&is_old);
        if in_front < front.len() { in_front } else { in_front + back.partition_point(is_old) }
    }

    /// Returns all versions except the first `skipped`. There must be at least that many.
    pub(super) fn iter_from(&self, skipped: usize) -> impl Iterator<Item = &Record> {
        let (front, back) = self.slices();
        let in_front = skipped.min(front.len());
        front[in_front..].iter().chain(&back[skipped - in_front..])
    }

    pub(super) fn push(&mut self, record: Record) {
        match self {
            Self::One(_) => {
                // Move the existing record instead of cloning it. A clone would touch the record's
                // page, which is probably not in the processor's cache.
                let queue = Box::new(VersionQueue::Inline(SmallVec::new()));
                if let Self::One(first) = std::mem::replace(self, Self::Several(queue)) {
                    self.push(first);
                }
                self.push(record);
            }
            Self::Several(queue) => queue.push(record),
        }
    }

    /// Moves the first `count` versions to `taken`. At least one must remain.
    fn drain_front(&mut self, count: usize, taken: &mut Vec<Record>) {
        let Self::Several(queue) = self else { unreachable!("one version cannot be split") };
        queue.drain_front(count, taken);
        if let VersionQueue::Inline(inline) = &mut **queue
            && inline.len() == 1
            && let Some(last) = inline.pop()
        {
            *self = Self::One(last);
        }
    }
}

impl VersionQueue {
    fn push(&mut self, record: Record) {
        match self {
            Self::Inline(inline) if inline.len() < MAX_INLINE => inline.push(record),
            Self::Inline(inline) => {
                let records = inline.drain(..).chain([record]);
                *self = Self::Queue(records.collect());
            }
            Self::Queue(queue) => queue.push_back(record),
        }
    }

    /// Moves the first `count` versions to `taken`. There must be at least `count`.
    fn drain_front(&mut self, count: usize, taken: &mut Vec<Record>) {
        match self {
            Self::Inline(inline) => taken.extend(inline.drain(..count)),
            Self::Queue(queue) => {
                taken.extend(queue.drain(..count));
                if queue.len() <= MAX_INLINE {
                    *self = Self::Inline(queue.drain(..).collect());
                } else if queue.len() <= queue.capacity() / 4 {
                    // Keep some spare capacity, so that the next push does not reallocate.
                    queue.shrink_to(queue.len() * 2);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
