//! The checkers' copy of a log.

use quorate::internals::LogPosition;
use quorate::{Index, Term};
use quorate_sim::check::term_log::TermLog;

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition { index: Index::new(index), term: Term::new(term) }
}

fn term_log(index: u64, term: u64, terms: &[u64]) -> TermLog {
    let terms = terms.iter().copied().map(Term::new).collect();
    TermLog { base: at(index, term), terms }
}

#[test]
fn entries_are_overwritten_at_the_end_and_compacted_at_the_front() {
    let mut log = term_log(4, 1, &[1, 2, 2]);
    assert_eq!(log.last(), at(7, 2));
    assert!(!log.put(at(9, 2)) && !log.put(at(4, 2)), "a gap, and a compacted entry");
    assert!(log.put(at(6, 3)));
    assert_eq!(log, term_log(4, 1, &[1, 3]));
    assert!(log.contains(at(3, 9)) && log.contains(at(4, 1)) && log.contains(at(6, 3)));
    assert!(!log.contains(at(6, 2)) && !log.contains(at(7, 3)));
    log.start_after(at(5, 1));
    assert_eq!(log, term_log(5, 1, &[3]));
    log.start_after(at(6, 4));
    assert_eq!(log, term_log(6, 4, &[]), "the snapshot has another entry at index 6");
    log.start_after(at(9, 5));
    assert_eq!(log.last(), at(9, 5));
}

#[test]
fn two_logs_agree_up_to_their_first_difference() {
    let one = term_log(1, 1, &[1, 2, 2, 2]);
    let other = term_log(2, 1, &[2, 3, 3]);
    let agree = |upto| one.last_common_index(&other, Index::new(upto)).map(Index::get);
    assert_eq!((agree(9), agree(2), agree(1)), (Some(3), Some(2), None));
}
