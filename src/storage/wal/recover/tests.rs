//! Unit tests of `recover.rs`.

use super::*;
use bytes::Bytes;

use crate::base::entry::{ConfState, EntryKind};

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition { index: Index::new(index), term: Term::new(term) }
}

const BEFORE: LogPosition = LogPosition { index: Index::new(39), term: Term::new(2) };

/// Returns a log whose first remaining segment follows entry 39 of term 2.
fn log() -> LogBuilder {
    let LogPosition { index, term } = at(1, 1);
    let metadata = SnapshotMetadata { index, term, conf: ConfState::default() };
    let mut log = LogBuilder::default();
    log.add_record(WalRecord::LogStart(LogStart { metadata, is_genesis: true }), BEFORE).unwrap();
    assert_eq!(log.terms.last(), BEFORE);
    log
}

fn add_entry(log: &mut LogBuilder, position: LogPosition) -> Result<(), String> {
    let LogPosition { index, term } = position;
    let entry = Entry { index, term, kind: EntryKind::Normal, data: Bytes::new() };
    log.add_record(WalRecord::Entry(entry), BEFORE)
}

#[test]
fn an_index_that_no_log_reaches_is_rejected() {
    let start = LogStart { metadata: SnapshotMetadata::default(), is_genesis: true };
    let added = LogBuilder::default().add_record(WalRecord::LogStart(start), at(u64::MAX, 1));
    assert!(added.is_err());
}

/// A new leader replaces entries 24 to 39 right after a rotation. A snapshot at 40 or later then
/// releases the segments before the rotation. Recovery must accept that log.
#[test]
fn entries_of_released_segments_may_have_been_replaced() {
    let mut log = log();
    for index in 24..=41 {
        add_entry(&mut log, at(index, 3)).unwrap();
    }
    assert_eq!((log.terms.floor().index, log.terms.last()), (Index::new(23), at(41, 3)));
    // Another replacement, of earlier entries.
    add_entry(&mut log, at(20, 4)).unwrap();
    assert_eq!((log.terms.floor().index, log.terms.last()), (Index::new(19), at(20, 4)));
}

/// DUR-11: the first entries of a new leader and the hard state with its term are one batch.
/// The power fails after the entries are written and before the hard state is.
#[test]
fn a_term_is_not_lost_while_its_entries_are_there() {
    let commit = Index::new(39);
    let before = HardState { term: Term::new(2), vote: NodeId::new(3), commit };
    let mut log = log();
    log.add_record(WalRecord::HardState(before), BEFORE).unwrap();
    add_entry(&mut log, at(40, 2)).unwrap();
    assert_eq!(log.hard_state(), before);
    add_entry(&mut log, at(41, 5)).unwrap();
    let raised = HardState { term: Term::new(5), vote: NodeId::default(), commit };
    assert_eq!(log.hard_state(), raised);
}

/// Recovery rejects a segment that begins with an older log start than the segment before it, even
/// if it has no other records. Its replacement would not match the previous segment.
#[test]
fn log_starts_ascend_and_each_segment_repeats_the_current_one() {
    let mut log = log();
    let log_start_at = |index, term| {
        let LogPosition { index, term } = at(index, term);
        let conf = ConfState::default();
        WalRecord::LogStart(LogStart {
            metadata: SnapshotMetadata { index, term, conf },
            is_genesis: false,
        })
    };
    let old = log_start_at(40, 2);
    let new = log_start_at(70, 3);
    for mark in [old.clone(), new.clone(), new.clone()] {
        log.add_record(mark, BEFORE).unwrap();
    }
    let refused = log.add_record(old.clone(), BEFORE).unwrap_err();
    assert_eq!(refused, "log start 40 is not after 70");
    let hard_state = WalRecord::HardState(log.hard_state());
    let begins = |records: [&WalRecord; 3]| {
        let mut places = (0..).zip(records);
        places.try_for_each(|(position, record)| log.check_preamble(record, position, false))
    };
    assert_eq!(begins([&new, &hard_state, &old]), Ok(()));
    begins([&old, &hard_state, &new]).unwrap_err();
    begins([&hard_state, &new, &new]).unwrap_err();
    let voted = HardState { vote: crate::base::ids::NodeId::new(1), ..log.hard_state };
    begins([&new, &WalRecord::HardState(voted), &new]).unwrap_err();
    let other = log.check_preamble(&hard_state, 0, true);
    assert!(other.is_err(), "the first segment must begin with a log start too");
}

#[test]
fn entries_up_to_the_log_start_cannot_be_replaced() {
    let mut log = log();
    add_entry(&mut log, at(2, 3)).unwrap();
    assert_eq!(log.terms.floor(), at(1, 1));
    let refused = add_entry(&mut log, at(1, 3)).unwrap_err();
    assert!(refused.contains("entry 1 follows neither the log start 1"), "{refused}");
    assert!(add_entry(&mut log, at(4, 3)).is_err(), "a gap");
}

/// The state machine may have applied the entries that were passed on.
#[test]
fn only_committed_entries_are_passed_on_and_they_cannot_be_replaced() {
    let mut log = LogBuilder { covered: Index::new(41), passed: Index::new(41), ..log() };
    for index in 40..=45 {
        add_entry(&mut log, at(index, 2)).unwrap();
    }
    let commit = HardState { commit: Index::new(43), ..log.hard_state() };
    log.add_record(WalRecord::HardState(commit), BEFORE).unwrap();
    let passed: Vec<_> = log.take_committed().iter().map(|entry| entry.index.get()).collect();
    assert_eq!(passed, [42, 43], "a snapshot covers the entries up to 41");
    let refused = add_entry(&mut log, at(43, 3)).unwrap_err();
    assert_eq!(refused, "entry 43 replaces a committed entry");
    add_entry(&mut log, at(44, 3)).unwrap();
    assert_eq!((log.terms.last(), log.entries.len()), (at(44, 3), 1));
    assert!(log.take_committed().is_empty());
}
