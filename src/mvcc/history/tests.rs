//! Unit tests of `history.rs`.

use std::cell::RefCell;

use super::*;
use crate::ids::{LeaseId, Revision};
use crate::mvcc::record::RecordFields;

fn record(main: u64) -> Record {
    let (create, lease) = (Revision::new(main), LeaseId::new(0));
    let fields =
        RecordFields { key: b"k", value: b"v", position: (create, 0), create, version: 1, lease };
    Record::build(&mut RecordPages::default(), &fields)
}

/// CMP-8: a write waits only while a limited number of records is repacked.
#[test]
fn a_block_is_repacked_in_small_steps() {
    let mut history = MvccHistory::default();
    (2..2 + BLOCK_RECORDS as u64).map(record).for_each(|record| history.push(record));
    let before: Vec<Record> = history.iter_from(Position::default()).cloned().collect();
    let (block_id, moved) = (before[0].position(), RefCell::new(Vec::new()));
    let mut pages = RecordPages::default();
    let mut next = Some(Position::default());
    while let Some(from) = next {
        let had = moved.borrow().len();
        let laid_out = history.repack(block_id, from, &mut pages, |old, _| {
            moved.borrow_mut().push(old.clone());
        });
        assert_eq!(laid_out.examined, moved.borrow().len() - had);
        assert!((1..=REPACK_RECORDS).contains(&laid_out.examined), "{laid_out:?}");
        next = laid_out.next;
    }
    let once = moved.borrow().iter().zip(&before).all(|(moved, old)| moved.ptr_eq(old));
    assert!(once && moved.borrow().len() == before.len(), "each record exactly once");
    for (old, new) in before.iter().zip(history.iter_from(Position::default())) {
        assert_eq!(old.as_bytes(), new.as_bytes());
        assert!(!old.ptr_eq(new));
    }
    assert_eq!(
        history.repack((Revision::new(1), 0), before[0].position(), &mut pages, |_, _| ()).examined,
        0
    );
}

/// The distance between two records of a block has 32 bits. A restore skips more revisions.
#[test]
fn holes_and_distant_revisions_change_no_result() {
    let mains = (2..3_000).chain((1 << 40)..(1 << 40) + 1_500);
    let (mut history, mut records) = (MvccHistory::default(), Vec::from_iter(mains.map(record)));
    records.iter().for_each(|record| history.push(record.clone()));
    for modulus in [7, 2, 3, 5, 1] {
        for removed in records.extract_if(.., |it| it.main().get().is_multiple_of(modulus)) {
            if let Some(block) = history.remove(&removed).sparse_block {
                history.merge_with_neighbor(block);
            }
        }
        for last in [1, 1_500, 1 << 39, (1 << 40) + 1_400].map(Revision::new) {
            let expected = || records.iter().filter(|it| it.main() <= last);
            let (pinned, from) = (history.pin(last), (Revision::new(700), 0));
            assert!(pinned.positions().eq(expected().map(Record::position)));
            let later = || expected().filter(|it| it.position() >= from);
            assert!(pinned.iter_from(from).map(Record::position).eq(later().map(Record::position)));
            assert_eq!(
                pinned.size_in(&(from..END)),
                later().map(|it| it.size() as u64).sum::<u64>()
            );
            let chunk = history.chunk(from, last, 1);
            assert!(
                chunk.records().map(Record::position).eq(later().take(1).map(Record::position))
            );
        }
    }
}
