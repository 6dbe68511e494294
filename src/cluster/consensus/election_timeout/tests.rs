//! Unit tests of `election_timeout.rs`.

use super::*;

fn timeouts(voters: u64, term: u64, campaigns: u64, ticks: usize) -> Vec<usize> {
    (1..=voters).map(|id| election_timeout(id, 1..=voters, term, campaigns, ticks)).collect()
}

#[test]
fn stays_in_the_range_the_crate_asserts() {
    for (voters, ticks) in [(0, 10), (1, 1), (1, 10), (3, 10), (5, 20), (32, 10), (32, 1)] {
        for term in 0..100 {
            for id in 0..=voters + 1 {
                let timeout = election_timeout(id, 1..=voters, term, term % 5, ticks);
                assert!((ticks..2 * ticks).contains(&timeout), "{timeout}");
            }
        }
    }
}

#[test]
fn members_do_not_campaign_together() {
    for (voters, distance) in [(2, 10), (3, 6), (5, 4), (7, 2)] {
        for term in 0..1_000 {
            let mut timeouts = timeouts(voters, term, term % 3, 20);
            timeouts.sort_unstable();
            assert!(timeouts.windows(2).all(|pair| pair[0] + distance <= pair[1]));
        }
    }
}

#[test]
fn every_member_is_the_first_in_some_terms_and_attempts() {
    let first = |(term, campaigns)| {
        let timeouts = timeouts(5, term, campaigns, 20);
        (0..5).min_by_key(|at| timeouts[*at]).unwrap()
    };
    let spread = |rounds: &dyn Fn(u64) -> (u64, u64)| {
        (0..64).map(|at| first(rounds(at))).collect::<std::collections::BTreeSet<_>>().len()
    };
    assert_eq!(spread(&|term| (term, 0)), 5);
    assert_eq!(spread(&|attempt| (7, attempt)), 5);
}

#[test]
fn attempts_start_anew_with_each_term_and_leader() {
    let mut attempts = CampaignCounter::default();
    assert_eq!(attempts.count_in_term(3, false), 0);
    attempts.increment();
    assert_eq!(attempts.count_in_term(3, false), 1);
    assert_eq!(attempts.count_in_term(4, false), 0);
    attempts.increment();
    assert_eq!(attempts.count_in_term(4, true), 0);
    assert_eq!(attempts.count_in_term(4, false), 0);
}
