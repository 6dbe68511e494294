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
    records: Vec<(u64, Record)>,
}

/// The number of key bytes in a part. Its last byte contains the number of bytes that were left in
/// the key, so only keys that continue after the part can have equal parts and still differ.
const PART_BYTES: usize = 7;

fn key_part(key: &[u8], from: usize) -> u64 {
    let left = (key.len() - from).min(PART_BYTES + 1);
    key_head(key, from) & !0xff | left as u64
}

fn continues(part: u64) -> bool {
    part & 0xff > PART_BYTES as u64
}

impl KeySorter {
    pub(super) fn push(&mut self, record: Record) {
        self.records.push((0, record));
    }

    pub(super) fn into_sorted(mut self) -> impl Iterator<Item = Record> {
        // Groups of records, and the number of bytes in which all of their keys are equal.
        let mut groups = vec![(0..self.records.len(), 0)];
        while let Some((group, equal_bytes)) = groups.pop() {
            let mut start = group.start;
            let records = &mut self.records[group];
            let from = common_prefix(records, equal_bytes);
            for (part, record) in records.iter_mut() {
                *part = key_part(record.key(), from);
            }
            records.sort_by_key(|(part, _)| *part);
            for equal in records.chunk_by(|a, b| a.0 == b.0) {
                let end = start + equal.len();
                if equal.len() > 1 && continues(equal[0].0) {
                    groups.push((start..end, from + PART_BYTES));
                }
                start = end;
            }
        }
        self.records.into_iter().map(|(_, record)| record)
    }
}

/// Returns the length of the common prefix of all keys, which is at least `known`.
fn common_prefix(records: &[(u64, Record)], known: usize) -> usize {
    let Some(((_, first), others)) = records.split_first() else { return known };
    let mut prefix = &first.key()[known..];
    for (_, record) in others {
        let rest = &record.key()[known..];
        if !rest.starts_with(prefix) {
            prefix = &prefix[..common_prefix_len(prefix, rest)];
        }
    }
    known + prefix.len()
}

#[cfg(test)]
mod tests;
