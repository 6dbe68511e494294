//! Unit tests of `log.rs`.

use proptest::prelude::*;

use super::*;
use crate::testing::effort::proptest_cases;

fn entry(index: u64) -> Entry {
    entry_of(index, if index.is_multiple_of(9) { Vec::new() } else { index.to_string().into() })
}

fn entry_of(index: u64, data: Vec<u8>) -> Entry {
    let index = Index::new(index);
    let term = Term::new(1);
    Entry { index, term, kind: EntryKind::Normal, data: data.into() }
}

/// Freeing the entries after a snapshot must not free a million small allocations.
#[test]
fn small_data_is_copied_into_shared_pages() {
    let lengths = [300, 1, 0, EntryPages::LARGE_BYTES - 1, EntryPages::LARGE_BYTES, 70_000, 200];
    let entries = lengths.map(|length| entry_of(length as u64, vec![7; length]));
    let mut tail = EntryBlocks::default();
    for _ in 0..EntryPages::PAGE_BYTES / EntryPages::LARGE_BYTES {
        for entry in &entries {
            tail.push(entry);
        }
    }
    let data: Vec<&Bytes> =
        tail.blocks.iter().flat_map(|block| &block.entries).map(|entry| &entry.data).collect();
    let mut pages = 0;
    let mut last = std::ptr::null();
    for (copy, original) in data.iter().zip(entries.iter().cycle()) {
        assert_eq!(**copy, original.data);
        let copy = copy.as_ptr_range();
        assert!(copy.is_empty() || copy.start != original.data.as_ptr(), "data was not copied");
        if (1..EntryPages::LARGE_BYTES).contains(&original.data.len()) {
            pages += usize::from(copy.start != last);
            last = copy.end;
        }
    }
    assert_eq!(pages, 2, "number of pages for 72 KiB of data");
}

fn indexes<'a>(entries: impl Iterator<Item = &'a Entry>) -> Vec<u64> {
    entries.map(|entry| entry.index.get()).collect()
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    #[test]
    fn matches_a_plain_sequence(
        first in 1..3_000_u64, len in 0..4_000_u64, cuts: [prop::sample::Index; 3],
    ) {
        let end = first + len;
        let mut tail: EntryBlocks = (first..end).map(entry).collect();
        let [cut, first_kept, probe] = cuts.map(|cut| cut.index(8_000) as u64);
        tail.truncate(cut);
        let end = end.min(cut).max(first);
        let removed = tail.take_before(first_kept);
        let begin = first_kept.clamp(first, end);
        prop_assert_eq!(indexes(removed.iter()), (first..begin).collect::<Vec<_>>());
        prop_assert_eq!(indexes(tail.iter()), (begin..end).collect::<Vec<_>>());
        prop_assert!(tail.iter().all(|kept| *kept == entry(kept.index.get())));
        for part in [&removed, &tail] {
            prop_assert_eq!(part.bytes, part.iter().map(Entry::log_bytes).sum::<u64>());
        }
        let expected_rest: Vec<u64> = (probe.clamp(begin, end)..end).collect();
        prop_assert_eq!(indexes(tail.iter_from(probe)), expected_rest.clone());
        let back: Vec<u64> = expected_rest.into_iter().rev().collect();
        prop_assert_eq!(indexes(tail.iter_from(probe).rev()), back);
        let found = tail.get(probe).map(|entry| entry.index.get());
        prop_assert_eq!(found, (begin..end).contains(&probe).then_some(probe));
        prop_assert_eq!(tail.is_empty(), begin == end);
        let ends = [tail.first(), tail.last()].map(|end| end.map(|entry| entry.index.get()));
        let expected = (begin < end).then(|| [begin, end - 1]);
        prop_assert_eq!(ends, expected.map_or([None; 2], |ends| ends.map(Some)));
    }
}

#[test]
fn the_newest_entries_are_found_by_their_size() {
    let metadata = SnapshotMetadata { index: Index::new(9), ..SnapshotMetadata::default() };
    let entries = (10..=3_000).map(|index| entry_of(index, vec![7; 36])).collect();
    let log = LogView::new(metadata, HardState::default(), entries);
    let found = [0, 199, 200_000, 1 << 20].map(|bytes| log.last_before_newest(bytes));
    assert_eq!(found, [3_000, 2_999, 1_000, 9]);
}
