//! Unit tests of `older_versions.rs`.

use proptest::prelude::*;

use super::*;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::index::leaf::LEAF_SLOTS;
use crate::mvcc::record::{RecordFields, RecordPages};
use crate::testing::effort::proptest_cases;

fn record(main: u64) -> Record {
    let position = (Revision::new(main), 0);
    let create = position.0;
    let version = 1;
    let lease = LeaseId::new(0);
    Record::build(
        &mut RecordPages::default(),
        &RecordFields { key: b"k", value: b"", position, create, version, lease },
    )
}

#[test]
fn sizes_suit_the_allocator() {
    assert_eq!(size_of::<KeyHistory>(), 16);
    assert!(GROWTH * size_of::<KeyHistory>() > 120);
    assert!((121..=136).contains(&size_of::<VersionQueue>()), "{}", size_of::<VersionQueue>());
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Push(usize, usize),
    Drain(usize, usize),
    Insert(usize),
    Remove(usize),
    /// Moves the slots from here on to another leaf, and back.
    Move(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let slot = || 0..LEAF_SLOTS;
    prop_oneof![
        4 => (slot(), 1..12_usize).prop_map(|(slot, count)| Step::Push(slot, count)),
        4 => (slot(), 0..14_usize).prop_map(|(slot, count)| Step::Drain(slot, count)),
        1 => slot().prop_map(Step::Insert),
        1 => slot().prop_map(Step::Remove),
        1 => (0..=LEAF_SLOTS).prop_map(Step::Move),
    ]
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// DM-10: all variants behave like one queue for each slot.
    #[test]
    fn older_versions_behave_like_queues(
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut older = OlderVersions::default();
        let mut model = vec![Vec::new(); LEAF_SLOTS];
        let main = |record: &Record| record.main().get();
        for (step, now) in steps.into_iter().zip((100..).step_by(100)) {
            match step {
                Step::Push(slot, count) => {
                    for main in now..now + count as u64 {
                        older.push(slot, record(main));
                        model[slot].push(main);
                    }
                }
                Step::Drain(slot, count) => {
                    let count = count.min(model[slot].len());
                    let mut taken = Vec::new();
                    older.drain_front(slot, count, &mut taken);
                    let expected: Vec<_> = model[slot].drain(..count).collect();
                    prop_assert_eq!(taken.iter().map(main).collect::<Vec<_>>(), expected);
                }
                // The last slot is free when another one is inserted.
                Step::Insert(slot) if model[LEAF_SLOTS - 1].is_empty() => {
                    older.insert_slot(slot);
                    model.pop();
                    model.insert(slot, Vec::new());
                }
                Step::Remove(slot) if model[slot].is_empty() => {
                    older.remove_slot(slot);
                    model.remove(slot);
                    model.push(Vec::new());
                }
                Step::Insert(_) | Step::Remove(_) => {}
                Step::Move(from) => {
                    let mut other = OlderVersions::default();
                    older.move_to(from, &mut other, 0);
                    prop_assert!((from..LEAF_SLOTS).all(|slot| older.get(slot).is_none()));
                    other.move_to(0, &mut older, from);
                }
            }
            for (slot, expected) in model.iter().enumerate() {
                let found = older.get(slot);
                prop_assert_eq!(found.map_or(0, KeyHistory::len), expected.len());
                let Some(found) = found else { continue };
                prop_assert_eq!(matches!(found, KeyHistory::One(_)), expected.len() == 1);
                for from in 0..=expected.len() {
                    let left: Vec<_> = found.iter_from(from).map(main).collect();
                    prop_assert_eq!(&left, &expected[from..]);
                    let at = expected.get(from).copied();
                    prop_assert_eq!(found.get(from).map(main), at);
                    let before = at.unwrap_or(u64::MAX);
                    let found = found.partition_point(|record| main(record) < before);
                    prop_assert_eq!(found, from);
                }
            }
        }
    }
}
