//! Sorting the records of a whole store by key.

use super::fence_keys::common_prefix_len;
use super::leaf::key_head;
use super::record::Record;

/// Sorts records by key. The records of a key stay in the order in which they were added.
///
/// A comparison of two keys would fetch both of them from memory. Each record is therefore sorted
/// with a *part* of its key, which is a number. Keys often have long common prefixes, such as the
/// name of an application, so the part begins after the common prefix. Records with equal parts are
/// then sorted in the same way by the rest of their keys.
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
/// The lowest byte of the part is the number of bytes that the key has from there on, but at most
/// eight. Only keys that continue after the part can have equal parts and still differ.
fn key_part(key: &[u8], from: usize) -> u64 {
    let left = (key.len() - from).min(PART_BYTES + 1);
    key_head(key, from) & !0xff | left as u64
}

/// Returns whether the key of a part has more bytes after that part.
fn continues(part: u64) -> bool {
    part & 0xff > PART_BYTES as u64
}

impl KeySorter {
    pub(super) fn push(&mut self, record: Record) {
        self.items.push(SortItem { part: 0, record });
    }

    pub(super) fn into_sorted(mut self) -> impl Iterator<Item = Record> {
        // The ranges of `items` that are still to be sorted, each with the number of leading bytes
        // in which all of its keys are equal.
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

/// Returns the length of the common prefix of all keys, which is at least `known`.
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
