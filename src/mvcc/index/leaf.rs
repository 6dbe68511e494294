//! A leaf of the index: up to 64 keys in order, each with its versions.

use std::hint::black_box;
use std::ops::Range;

use super::live_count::LiveKeys;
use super::older_versions::{KeyHistory, OlderVersions};
use super::prefetch::CACHE_LINE_BYTES;
use crate::base::ids::Revision;
use crate::mvcc::record::{Position, Record, RecordTag};
use crate::mvcc::scan::ReadPoint;
use crate::mvcc::{ReservedKeys, reserved_prefix_len};

/// The maximum number of keys in a leaf.
///
/// More keys would make the index flatter, but would block readers for longer. Readers of a leaf
/// wait while the writer shifts its slots, and the writer may have to shift all of them.
pub(in crate::mvcc) const LEAF_SLOTS: usize = 64;

/// A key and its newest version.
struct KeySlot {
    newest: Record,
    /// A copy of `newest.tag()`: the record's main revision and whether it is live. Counts and
    /// reads of the current state check this copy, which avoids a cache miss on the record.
    tag: RecordTag,
}

impl KeySlot {
    fn new(newest: Record) -> Self {
        Self { tag: newest.tag(), newest }
    }

    fn has_reserved_key(&self) -> bool {
        reserved_prefix_len(self.newest.key()).is_some()
    }
}

/// One key and its versions.
#[derive(Clone, Copy)]
pub(in crate::mvcc) struct KeyVersions<'a> {
    slot: &'a KeySlot,
    /// The older versions of all keys in the leaf.
    older: &'a OlderVersions,
    /// The index of `slot` in the leaf.
    at: usize,
}

impl<'a> KeyVersions<'a> {
    pub(in crate::mvcc) fn key(self) -> &'a [u8] {
        self.slot.newest.key()
    }

    /// Returns the newest version, which can be a tombstone.
    pub(in crate::mvcc) fn newest(self) -> &'a Record {
        &self.slot.newest
    }

    /// Returns the versions before the newest one.
    pub(super) fn older(self) -> Option<&'a KeyHistory> {
        self.older.get(self.at)
    }

    /// Returns the newest version, unless it is a tombstone.
    pub(super) fn newest_live(self) -> Option<&'a Record> {
        self.slot.tag.is_live().then_some(&self.slot.newest)
    }

    /// Returns the version that a read at `at` sees.
    ///
    /// That is the last version at or before `at`, unless it is a tombstone. If a revision changed
    /// the key several times, the last change counts.
    #[inline]
    pub(in crate::mvcc) fn live_at(self, at: Revision) -> Option<&'a Record> {
        if self.slot.tag.main() <= at.get() {
            return self.newest_live();
        }
        self.older_live_at(at)
    }

    // A range looks up each of its keys. With the rare cases apart, the usual one is inlined.
    #[inline(never)]
    fn older_live_at(self, at: Revision) -> Option<&'a Record> {
        let older = self.older.get(self.at)?;
        let visible = older.partition_point(|record| record.main() <= at);
        older.get(visible.checked_sub(1)?).filter(|record| !record.is_tombstone())
    }

    /// Returns the version that a read at `at` sees. `at` can be in the middle of a transaction.
    #[inline]
    fn live_at_point(self, at: ReadPoint) -> Option<&'a Record> {
        if at.changes == 0 { self.live_at(at.revision) } else { self.live_in_txn(at) }
    }

    #[inline(never)]
    fn live_in_txn(self, at: ReadPoint) -> Option<&'a Record> {
        let next = at.revision.next();
        let changes = self.versions((next, 0));
        match changes.take_while(|record| record.position() < (next, at.changes)).last() {
            Some(changed) => Some(changed).filter(|record| !record.is_tombstone()),
            None => self.live_at(at.revision),
        }
    }

    /// Returns all versions from position `first` on, in ascending order.
    pub(in crate::mvcc) fn versions(self, first: Position) -> impl Iterator<Item = &'a Record> {
        let older = self.older.get(self.at).into_iter().flat_map(move |older| {
            older.iter_from(older.partition_point(|record| record.position() < first))
        });
        older.chain(Some(&self.slot.newest).filter(|newest| newest.position() >= first))
    }

    fn is_live_at(self, at: ReadPoint) -> bool {
        if self.slot.tag.main() <= at.revision.get() {
            return self.slot.tag.is_live();
        }
        self.live_at_point(at).is_some()
    }
}

/// A key and its versions, as input for building a leaf during a restore.
pub(in crate::mvcc) struct RestoredKey {
    newest: Record,
    older: Option<KeyHistory>,
}

impl RestoredKey {
    pub(in crate::mvcc) fn new(newest: Record) -> Self {
        Self { newest, older: None }
    }

    /// Adds a newer version.
    pub(in crate::mvcc) fn push(&mut self, record: Record) {
        let before = std::mem::replace(&mut self.newest, record);
        match &mut self.older {
            Some(older) => older.push(before),
            None => self.older = Some(KeyHistory::One(before)),
        }
    }

    /// Returns the newest version, which can be a tombstone.
    pub(in crate::mvcc) fn newest(&self) -> &Record {
        &self.newest
    }
}

/// A sorted array of keys.
///
/// All keys of a leaf lie between two *fence keys* of the tree: the lower bounds of this leaf and
/// of the next. The keys therefore start with the common prefix of the fence keys. For each key,
/// the leaf stores the eight bytes after that prefix separately, as a number: the *head* of the
/// key. A search reads a few cache lines of heads and then, in most cases, only one slot.
///
/// The leaf contains its slots, and the leaves of a node share one allocation. Many small
/// allocations would keep memory pages in use that a compaction has otherwise freed.
pub(in crate::mvcc) struct Leaf {
    /// The length of the common prefix of the fence keys.
    prefix_len: usize,
    /// The number of used slots.
    len: usize,
    /// The slots with reserved keys. A read skips these without a cache miss on their records.
    reserved: SlotSet,
    /// `heads[i]` is the head of the key in `slots[i]`. The first `len` are in ascending order.
    heads: [u64; LEAF_SLOTS],
    /// Ascending by key. The first `len` slots are `Some`, the others are `None`.
    slots: [Option<KeySlot>; LEAF_SLOTS],
    older: OlderVersions,
}

/// A set of the slots of a leaf, with one bit for each slot.
#[derive(Clone, Copy, Default)]
struct SlotSet(u64);

const _: () = assert!(LEAF_SLOTS <= u64::BITS as usize, "each slot has a bit");

impl SlotSet {
    fn contains(self, at: usize) -> bool {
        self.0 >> at & 1 == 1
    }

    /// Follows the insertion of a slot at `at`, which joins the set if `is_member`.
    fn insert_slot(&mut self, at: usize, is_member: bool) {
        let before = self.0 & ((1 << at) - 1);
        self.0 = before | u64::from(is_member) << at | (self.0 ^ before) << 1;
    }

    /// Follows the removal of the slot at `at`.
    fn remove_slot(&mut self, at: usize) {
        let before = self.0 & ((1 << at) - 1);
        self.0 = before | (self.0 >> at >> 1) << at;
    }

    /// Follows the move of the slots from `from` on to the slots of `other` from `to` on.
    fn move_to(&mut self, from: usize, other: &mut Self, to: usize) {
        // In a full leaf, `from` or `to` can be too large for a shift. No slot moves then.
        if from < LEAF_SLOTS && to < LEAF_SLOTS {
            let moved = self.0 >> from;
            self.0 ^= moved << from;
            other.0 |= moved << to;
        }
    }
}

/// The place of a record in a leaf.
struct VersionLocation {
    /// The index of the slot of the record's key.
    at: usize,
    /// The number of the key's versions that are older than the record.
    before: usize,
}

/// The creation or deletion of a key.
#[derive(Clone, Copy)]
pub(in crate::mvcc) struct LivenessChange {
    pub(in crate::mvcc) revision: Revision,
    pub(in crate::mvcc) is_live: bool,
    pub(in crate::mvcc) is_reserved: bool,
}

/// Returns the *head* of `key`: the eight bytes after the first `prefix_len` bytes, as a number.
///
/// Heads sort in the same order as their keys. A key that is too short is padded with zeros.
pub(in crate::mvcc) fn key_head(key: &[u8], prefix_len: usize) -> u64 {
    let rest = key.get(prefix_len..).unwrap_or_default();
    if let Some(bytes) = rest.first_chunk() {
        return u64::from_be_bytes(*bytes);
    }
    let mut bytes = [0; 8];
    for (to, from) in bytes.iter_mut().zip(rest) {
        *to = *from;
    }
    u64::from_be_bytes(bytes)
}

/// Returns the positions in `heads`, which are sorted, that have the value `head`.
pub(super) fn equal_heads(heads: &[u64], head: u64) -> Range<usize> {
    let from = heads.partition_point(|&other| other < head);
    let count = match &heads[from..] {
        // Many heads are equal where two long prefixes meet, such as two states of a queue.
        run @ [_, second, ..] if *second == head => run.partition_point(|&other| other == head),
        run => usize::from(run.first() == Some(&head)),
    };
    from..from + count
}

impl Leaf {
    pub(in crate::mvcc) fn new() -> Self {
        Self {
            prefix_len: 0,
            len: 0,
            reserved: SlotSet::default(),
            heads: [0; LEAF_SLOTS],
            slots: [const { None }; LEAF_SLOTS],
            older: OlderVersions::default(),
        }
    }

    /// Creates a leaf from up to [`LEAF_SLOTS`] keys, in ascending order.
    ///
    /// `prefix_len` is the length of the common prefix of the leaf's fence keys.
    pub(super) fn from_keys(prefix_len: usize, keys: Vec<RestoredKey>) -> Self {
        assert!(keys.len() <= LEAF_SLOTS, "the keys fit into one leaf");
        let mut leaf = Self { prefix_len, len: keys.len(), ..Self::new() };
        for ((at, slot), key) in leaf.slots.iter_mut().enumerate().zip(keys) {
            let slot = slot.insert(KeySlot::new(key.newest));
            leaf.reserved.insert_slot(at, slot.has_reserved_key());
            leaf.older.set(at, key.older);
        }
        leaf.rebuild_heads();
        leaf
    }

    /// Recomputes the heads of all keys.
    fn rebuild_heads(&mut self) {
        for (head, slot) in self.heads.iter_mut().zip(self.slots.iter().flatten()) {
            *head = key_head(slot.newest.key(), self.prefix_len);
        }
    }

    /// Sets the length of the common prefix of the leaf's fence keys.
    pub(super) fn set_prefix_len(&mut self, prefix_len: usize) {
        if self.prefix_len != prefix_len {
            self.prefix_len = prefix_len;
            self.rebuild_heads();
        }
    }

    pub(in crate::mvcc) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_full(&self) -> bool {
        self.len >= LEAF_SLOTS
    }

    /// Returns the index of `key` as `Ok`, or the index at which it belongs as `Err`.
    ///
    /// The key must lie between the fence keys of the leaf.
    pub(in crate::mvcc) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let span = equal_heads(&self.heads[..self.len], key_head(key, self.prefix_len));
        let from = span.start;
        let run = &self.slots[span];
        run.binary_search_by(|slot| slot.as_ref().map(|slot| slot.newest.key()).cmp(&Some(key)))
            .map(|at| from + at)
            .map_err(|at| from + at)
    }

    /// Loads the heads into the processor's cache.
    pub(super) fn prefetch_heads(&self) {
        let lines = self.heads.iter().step_by(CACHE_LINE_BYTES / size_of::<u64>());
        black_box((self.len, lines.fold(0, |all, head| all | head)));
    }

    /// Guesses the slot of `key` from the heads alone, without reading a record.
    ///
    /// The guess can be wrong if another key has the same head.
    pub(super) fn likely_slot(&self, key: &[u8]) -> Option<KeyVersions<'_>> {
        let head = key_head(key, self.prefix_len);
        self.heads[..self.len].binary_search(&head).ok().map(|at| self.slot(at))
    }

    pub(in crate::mvcc) fn slot(&self, at: usize) -> KeyVersions<'_> {
        let slot = self.slots[at].as_ref().expect("the slot is used");
        KeyVersions { slot, older: &self.older, at }
    }

    fn slots(&self, span: Range<usize>) -> impl DoubleEndedIterator<Item = KeyVersions<'_>> {
        span.map(move |at| self.slot(at))
    }

    /// Returns the slots in `span` that a read does not skip.
    fn selected_slots(
        &self,
        span: Range<usize>,
        reserved: ReservedKeys,
    ) -> impl DoubleEndedIterator<Item = KeyVersions<'_>> {
        let skipped = match reserved {
            ReservedKeys::Included => SlotSet::default(),
            ReservedKeys::Skipped => self.reserved,
        };
        span.filter(move |&at| !skipped.contains(at)).map(move |at| self.slot(at))
    }

    /// Inserts a slot and moves the ones after it. The leaf must not be full.
    fn insert(&mut self, at: usize, slot: KeySlot) {
        assert!(!self.is_full(), "a full leaf is split before an insert");
        self.heads.copy_within(at..self.len, at + 1);
        self.slots[at..=self.len].rotate_right(1);
        self.older.insert_slot(at);
        self.reserved.insert_slot(at, slot.has_reserved_key());
        self.len += 1;
        self.heads[at] = key_head(slot.newest.key(), self.prefix_len);
        self.slots[at] = Some(slot);
    }

    /// Removes a slot without older versions, and closes the gap.
    fn remove(&mut self, at: usize) {
        self.heads.copy_within(at + 1..self.len, at);
        self.slots[at..self.len].rotate_left(1);
        self.older.remove_slot(at);
        self.reserved.remove_slot(at);
        self.len -= 1;
        self.slots[self.len] = None;
    }

    pub(in crate::mvcc) fn get(&self, key: &[u8], at: Revision) -> Option<&Record> {
        self.slot(self.find(key).ok()?).live_at(at)
    }

    /// Adds `record` as the newest version of its key. `found` is the result of [`Leaf::find`] for
    /// that key.
    ///
    /// Returns `Some` if the record creates or deletes the key.
    pub(in crate::mvcc) fn put(
        &mut self,
        found: Result<usize, usize>,
        record: Record,
    ) -> Option<LivenessChange> {
        let revision = record.main();
        let is_live = !record.is_tombstone();
        let was_live = match found {
            Ok(at) => {
                let slot = self.slots[at].as_mut().expect("the slot is used");
                debug_assert!(
                    slot.newest.position() < record.position(),
                    "the versions of a key ascend"
                );
                let before = std::mem::replace(slot, KeySlot::new(record));
                self.older.push(at, before.newest);
                before.tag.is_live()
            }
            Err(at) => {
                self.insert(at, KeySlot::new(record));
                false
            }
        };
        let is_reserved = self.reserved.contains(found.unwrap_or_else(|at| at));
        (was_live != is_live).then_some(LivenessChange { revision, is_live, is_reserved })
    }

    /// Returns the records of the slots in `span` that are live at `at`, in key order.
    pub(in crate::mvcc) fn live_records(
        &self,
        span: Range<usize>,
        at: impl Into<ReadPoint>,
    ) -> impl DoubleEndedIterator<Item = &Record> {
        self.selected_records(span, at.into(), ReservedKeys::Included)
    }

    /// Returns the [live records](Self::live_records) that a read does not skip.
    pub(in crate::mvcc) fn selected_records(
        &self,
        span: Range<usize>,
        at: ReadPoint,
        reserved: ReservedKeys,
    ) -> impl DoubleEndedIterator<Item = &Record> {
        self.selected_slots(span, reserved).filter_map(move |slot| slot.live_at_point(at))
    }

    /// Returns the record of the first reserved key in `span` that is live at `at`.
    pub(super) fn first_reserved(&self, span: Range<usize>, at: Revision) -> Option<&Record> {
        let mut reserved = span.filter(|&slot| self.reserved.contains(slot));
        reserved.find_map(|slot| self.slot(slot).live_at_point(at.into()))
    }

    /// Returns the keys in `span` that have a version at or after `first`. Reads no record.
    pub(in crate::mvcc) fn changed_since(
        &self,
        span: Range<usize>,
        first: Revision,
    ) -> impl Iterator<Item = KeyVersions<'_>> {
        self.slots(span).filter(move |key| key.slot.tag.main() >= first.get())
    }

    /// Counts the selected slots in `span` that are live at `at`. Reads as few records as possible.
    pub(in crate::mvcc) fn count_live(
        &self,
        span: Range<usize>,
        at: ReadPoint,
        reserved: ReservedKeys,
    ) -> usize {
        self.selected_slots(span, reserved).filter(|slot| slot.is_live_at(at)).count()
    }

    /// Counts the slots whose newest version is live.
    pub(super) fn count_live_now(&self) -> LiveKeys {
        let live = || self.slots(0..self.len).filter(|key| key.slot.tag.is_live());
        let reserved = live().filter(|key| self.reserved.contains(key.at)).count();
        LiveKeys { data: live().count() - reserved, reserved }
    }

    /// Returns the main revision of the newest version in the leaf.
    pub(super) fn newest_revision(&self) -> Revision {
        let newest = self.slots(0..self.len).map(|key| key.slot.tag.main()).max();
        Revision::new(newest.unwrap_or(0))
    }

    /// Returns the slot index of `key`, which must be in the leaf. Usually reads no record.
    fn find_present(&self, key: &[u8]) -> usize {
        let head = key_head(key, self.prefix_len);
        let heads = &self.heads[..self.len];
        let first = heads.partition_point(|&other| other < head);
        if heads.get(first + 1) != Some(&head) {
            return first;
        }
        self.find(key).expect("the leaf has the key")
    }

    /// Finds a record, which must be in this leaf.
    fn locate(&self, record: &Record) -> VersionLocation {
        let at = self.find_present(record.key());
        let slot = self.slot(at);
        let is_record = |version: &Record| version.ptr_eq(record);
        if is_record(slot.newest()) {
            return VersionLocation { at, before: slot.older().map_or(0, KeyHistory::len) };
        }
        let older = slot.older().expect("the tree and the history agree");
        // Garbage collection usually asks for one of the two oldest versions. Compare their
        // addresses first, because the binary search would fetch records from memory.
        let before = older.iter_from(0).take(2).position(is_record).unwrap_or_else(|| {
            older.partition_point(|version| version.position() < record.position())
        });
        assert!(older.get(before).is_some_and(is_record), "the tree and the history agree");
        VersionLocation { at, before }
    }

    /// Removes the key's versions that are older than `record`, and appends them to `dropped`.
    ///
    /// If `is_discarded`, the record is a tombstone and is dropped too. Removes the slot if no
    /// version is left.
    pub(in crate::mvcc) fn compact(
        &mut self,
        record: &Record,
        is_discarded: bool,
        dropped: &mut Vec<Record>,
    ) {
        let VersionLocation { at, before } = self.locate(record);
        let is_newest = self.slot(at).newest().ptr_eq(record);
        self.older.drain_front(at, before + usize::from(is_discarded && !is_newest), dropped);
        if is_discarded && is_newest {
            dropped.push(record.clone());
            // The newest version was a tombstone, so the number of live keys stays the same.
            self.remove(at);
        }
    }

    /// Replaces a record of this leaf by its copy.
    pub(in crate::mvcc) fn relocate(&mut self, old: &Record, new: Record) {
        let VersionLocation { at, before } = self.locate(old);
        match self.older.get_mut(at).and_then(|older| older.get_mut(before)) {
            Some(version) => *version = new,
            None => self.slots[at].as_mut().expect("the slot is used").newest = new,
        }
    }

    /// Splits the leaf to make room for a key at `slot_index`. Returns the right part.
    ///
    /// If the key belongs at the end, the right part is empty. Keys that are inserted in ascending
    /// order therefore fill each leaf completely.
    pub(in crate::mvcc) fn split(&mut self, slot_index: usize) -> Self {
        self.split_off(if slot_index >= self.len { self.len } else { self.len / 2 })
    }

    /// Moves `slots[from..]` to a new leaf.
    fn split_off(&mut self, from: usize) -> Self {
        let mut right = Self { prefix_len: self.prefix_len, ..Self::new() };
        right.append_from(self, from);
        right
    }

    /// Moves slots between this leaf and `right`, the next one, until both are equally full.
    pub(in crate::mvcc) fn balance(&mut self, right: &mut Self) {
        let half = (self.len + right.len) / 2;
        if self.len > half {
            let mut moved = self.split_off(half);
            moved.append_from(right, 0);
            *right = moved;
        } else {
            let rest = right.split_off(half - self.len);
            self.append_from(right, 0);
            *right = rest;
        }
    }

    /// Moves all slots of `right`, the next leaf, into this one. They must fit.
    pub(super) fn merge(&mut self, right: &mut Self) {
        self.append_from(right, 0);
    }

    /// Moves `other.slots[from..]` to the end of this leaf. They must fit.
    fn append_from(&mut self, other: &mut Self, from: usize) {
        let taken = &mut other.slots[from..other.len];
        let room = &mut self.slots[self.len..self.len + taken.len()];
        other.older.move_to(from, &mut self.older, self.len);
        other.reserved.move_to(from, &mut self.reserved, self.len);
        let heads = &mut self.heads[self.len..self.len + taken.len()];
        heads.copy_from_slice(&other.heads[from..other.len]);
        self.len += taken.len();
        other.len = from;
        for (target, source) in room.iter_mut().zip(taken) {
            *target = source.take();
        }
        if self.prefix_len != other.prefix_len {
            self.rebuild_heads();
        }
    }

    /// Returns the last main revision that created or deleted a key in this leaf.
    ///
    /// Only the versions that are still in the leaf are considered.
    pub(super) fn last_change(&self) -> u64 {
        let last_change = |key: KeyVersions<'_>| {
            let mut live = false;
            let mut last_change = 0;
            for record in key.versions(Position::default()) {
                // Use the create revision: the first put of the key may be compacted already.
                let at = match (live, record.is_tombstone()) {
                    (false, false) => record.create_revision().get(),
                    // A watcher needs a deletion even if the deleted version is compacted.
                    (_, true) => record.main().get(),
                    (true, false) => 0,
                };
                live = !record.is_tombstone();
                last_change = at.max(last_change);
            }
            last_change
        };
        self.slots(0..self.len).map(last_change).max().unwrap_or(0)
    }

    pub(super) fn first_key(&self) -> Option<&[u8]> {
        (self.len > 0).then(|| self.slot(0).key())
    }

    /// Returns the last key. The leaf must not be empty.
    pub(in crate::mvcc) fn last_key(&self) -> &[u8] {
        self.slot(self.len - 1).key()
    }
}

#[cfg(test)]
impl Leaf {
    /// Asserts the leaf's invariants. Its keys must be at least `fence` and less than `next`.
    pub(in crate::mvcc) fn verify(&self, fence: &[u8], next: Option<&[u8]>) {
        assert!(self.slots.iter().take(self.len).all(Option::is_some));
        assert!(self.slots.iter().skip(self.len).all(Option::is_none));
        let keys: Vec<_> = self.slots(0..self.len).map(KeyVersions::key).collect();
        assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "keys ascend");
        assert!(keys.iter().all(|key| *key >= fence && next.is_none_or(|next| *key < next)));
        let heads: Vec<_> = keys.iter().map(|key| key_head(key, self.prefix_len)).collect();
        assert_eq!(self.heads[..self.len], heads);
        assert!(heads.is_sorted(), "heads have the order of the keys");
        for slot in self.slots(0..self.len) {
            assert_eq!(slot.slot.tag, slot.newest().tag());
        }
        for (at, slot) in self.slots.iter().enumerate() {
            assert_eq!(
                self.reserved.contains(at),
                slot.as_ref().is_some_and(KeySlot::has_reserved_key)
            );
        }
    }
}
