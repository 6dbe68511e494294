//! Sorting the records of a whole store by key.

use super::index::fence_keys::common_prefix_len;
use super::index::leaf::key_head;
use super::record::Record;

/// Sorts records by key. The records of a key stay in the order in which they were added.
///
/// A comparison of two keys would fetch both of them from memory. Each record is therefore sorted
/// by a *part* of its key: a few bytes, packed into a `u64`. Keys often have long common prefixes,
/// such as the name of an application, so the part begins after the common prefix. Records with
/// equal parts are then sorted in the same way by the rest of their keys.
#[derive(Default)]
pub(super) struct KeySorter {
    items: Vec<SortItem>,
}

/// A record, with the part of its key by which it is being sorted.
struct SortItem {
    part: u64,
    record: Record,
}

/// The number of key bytes in a part.
const PART_BYTES: usize = 7;

/// Returns the part of `key` that begins at byte `from`.
///
/// The high seven bytes of the result are key bytes. The lowest byte is the key's remaining length,
/// capped at eight. So two keys with equal parts can differ only if both continue after the part.
fn key_part(key: &[u8], from: usize) -> u64 {
    let left = (key.len() - from).min(PART_BYTES + 1);
    key_head(key, from) & !0xff | left as u64
}

/// Returns whether the key from which `part` was taken has more bytes after that part.
fn continues(part: u64) -> bool {
    part & 0xff > PART_BYTES as u64
}

impl KeySorter {
    pub(super) fn push(&mut self, record: Record) {
        self.items.push(SortItem { part: 0, record });
    }

    pub(super) fn into_sorted(mut self) -> impl Iterator<Item = Record> {
        // Each group is a range of `items` that still needs sorting, together with the length of a
        // prefix that all of its keys share.
        let mut groups = vec![(0..self.items.len(), 0)];
        while let Some((group, equal_bytes)) = groups.pop() {
            let mut start = group.start;
            let items = &mut self.items[group];
            let from = common_prefix(items, equal_bytes);
            for item in items.iter_mut() {
                item.part = key_part(item.record.key(), from);
            }
            items.sort_by_key(|item| item.part);

            for equal in items.chunk_by(|a, b| a.part == b.part) {
                let end = start + equal.len();
                if equal.len() > 1 && continues(equal[0].part) {
                    groups.push((start..end, from + PART_BYTES));
                }
                start = end;
            }
        }
        self.items.into_iter().map(|item| item.record)
    }
}

/// Returns the length of the common prefix of all keys. The first `known` bytes must already be
/// known to match.
fn common_prefix(items: &[SortItem], known: usize) -> usize {
    let Some((first, others)) = items.split_first() else { return known };
    let mut prefix = &first.record.key()[known..];
    for item in others {
        let rest = &item.record.key()[known..];
        if !rest.starts_with(prefix) {
            prefix = &prefix[..common_prefix_len(prefix, rest)];
        }
    }
    known + prefix.len()
}

#[cfg(test)]
mod tests;
