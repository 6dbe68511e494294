//! Unit tests of `terms.rs`.

use super::*;

fn at(index: u64, term: u64) -> LogPosition {
    LogPosition { index: Index::new(index), term: Term::new(term) }
}

fn terms_of(terms: &EntryTerms) -> Vec<Option<u64>> {
    (2..=8).map(|index| terms.get(Index::new(index)).map(Term::get)).collect()
}

#[test]
fn every_entry_has_its_term_until_it_is_removed() {
    let mut terms = EntryTerms::new(at(3, 1));
    assert_eq!(terms_of(&terms), [None, Some(1), None, None, None, None, None]);
    for entry in [at(4, 1), at(5, 2), at(6, 2), at(7, 5)] {
        terms.push(entry);
    }
    terms.truncate(Index::new(8));
    assert_eq!(terms_of(&terms), [None, Some(1), Some(1), Some(2), Some(2), Some(5), None]);
    terms.truncate(Index::new(6));
    assert_eq!(terms.last(), at(5, 2));
    terms.push(at(6, 7));
    assert_eq!(terms_of(&terms), [None, Some(1), Some(1), Some(2), Some(7), None, None]);
    terms.truncate(Index::new(4));
    assert_eq!((terms.floor(), terms.last()), (at(3, 1), at(3, 1)));
}
