//! Unit tests of `history.rs`.

use super::*;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::record::RecordFields;

fn record(main: u64) -> Record {
    let create = Revision::new(main);
    let lease = LeaseId::new(0);
    let fields =
        RecordFields { key: b"k", value: b"v", position: (create, 0), create, version: 1, lease };
    Record::build(&mut RecordPages::default(), &fields)
}

/// CMP-8: a write waits only while a limited number of records is repacked.
#[test]
fn a_block_is_repacked_in_small_steps() {
    let mut history = MvccHistory::default();
    for main in 2..2 + BLOCK_RECORDS as u64 {
        history.push(record(main));
    }
    let before: Vec<Record> = history.iter_from(Position::default()).cloned().collect();
    let block_id = before[0].position();
    let mut moved = Vec::new();
    let mut pages = RecordPages::default();
    let mut next = Some(Position::default());
    while let Some(from) = next {
        let step = history.repack(block_id, from, &mut pages);
        assert!((1..=REPACK_RECORDS).contains(&step.moved.len()), "{step:?}");
        moved.extend(step.moved);
        next = step.next;
    }
    let once = moved.iter().zip(&before).all(|(moved, old)| moved.original.ptr_eq(old));
    assert!(once && moved.len() == before.len(), "each record exactly once");
    for (old, new) in before.iter().zip(history.iter_from(Position::default())) {
        assert_eq!(old.as_bytes(), new.as_bytes());
        assert!(!old.ptr_eq(new));
    }
    assert!(history.repack((Revision::new(1), 0), block_id, &mut pages).moved.is_empty());
}

#[test]
fn a_part_of_a_pinned_history_pins_only_its_own_blocks() {
    let mut history = MvccHistory::default();
    let len = BLOCK_RECORDS as u64;
    for main in 2..2 + 5 * len {
        history.push(record(main));
    }
    let range = (Revision::new(len + 9), 0)..(Revision::new(3 * len + 2), 0);
    let _part = history.pin(Revision::new(5 * len + 1)).part(&range);
    let is_pinned = history.blocks.values().map(|block| Arc::strong_count(block) > 1);
    assert_eq!(Vec::from_iter(is_pinned), [false, true, true, false, false]);
}

/// A search begins at an estimate, which is far off if the revisions are not evenly spread.
#[test]
fn a_block_finds_each_position_however_the_revisions_are_spread() {
    let spreads: [fn(u64) -> u64; 4] =
        [|n| n, |n| n * n * n, |n| 27_000_000 - (300 - n).pow(3), |n| n + n / 150 * 9_000];
    for spread in spreads {
        let mut block = HistoryBlock::default();
        let mains = Vec::from_iter((2..300).map(spread));
        mains.iter().for_each(|main| block.push((Revision::new(*main), 0), record(*main)));
        for main in mains.iter().flat_map(|main| [main - 1, *main, main + 1]) {
            let slot = |sub| block.slot_from((Revision::new(main), sub));
            assert_eq!(slot(0), mains.partition_point(|other| *other < main));
            assert_eq!(slot(1), mains.partition_point(|other| *other <= main));
        }
    }
}

/// The distance between two records of a block has 32 bits. A restore skips more revisions.
#[test]
fn holes_and_distant_revisions_change_no_result() {
    let mains = (2..3_000).chain((1 << 40)..(1 << 40) + 1_500);
    let mut history = MvccHistory::default();
    let mut records = Vec::from_iter(mains.map(record));
    records.iter().for_each(|record| history.push(record.clone()));
    for modulus in [7, 2, 3, 5, 1] {
        for removed in records.extract_if(.., |record| record.main().get().is_multiple_of(modulus))
        {
            if let Some(block) = history.remove(&removed).sparse_block {
                history.merge_with_neighbor(block);
            }
        }
        for last in [1, 1_500, 1 << 39, (1 << 40) + 1_400].map(Revision::new) {
            let expected = || records.iter().filter(|record| record.main() <= last);
            let pinned = history.pin(last);
            let from = (Revision::new(700), 0);
            assert!(pinned.positions().eq(expected().map(Record::position)));
            let later = || expected().filter(|record| record.position() >= from);
            let part = pinned.part(&(from..END));
            assert!(
                part.iter_in(from..END).map(Record::position).eq(later().map(Record::position))
            );
            assert_eq!(
                pinned.size_in(&(from..END)),
                later().map(|record| record.size() as u64).sum::<u64>()
            );
            let chunk = history.chunk(from, last, 1);
            assert!(
                chunk.records().map(Record::position).eq(later().take(1).map(Record::position))
            );
        }
    }
}
