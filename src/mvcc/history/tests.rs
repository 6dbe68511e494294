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
        // Every third record is no longer in the index.
        let laid_out = history.repack(block_id, from, &mut pages, |old, _| {
            moved.borrow_mut().push(old.clone());
            old.main().get() % 3 > 0
        });
        assert_eq!(laid_out.examined, moved.borrow().len() - had);
        assert!((1..=REPACK_RECORDS).contains(&laid_out.examined), "{laid_out:?}");
        next = laid_out.next;
    }
    let once = moved.borrow().iter().zip(&before).all(|(moved, old)| moved.ptr_eq(old));
    assert!(once && moved.borrow().len() == before.len(), "each record exactly once");
    for (old, new) in before.iter().zip(history.iter_from(Position::default())) {
        assert_eq!(old.as_bytes(), new.as_bytes());
        assert_eq!(old.ptr_eq(new), old.main().get() % 3 == 0);
    }
    assert_eq!(
        history
            .repack((Revision::new(1), 0), before[0].position(), &mut pages, |_, _| true)
            .examined,
        0
    );
}
