//! The checker of ordering keys.

use quorate::Revision;
use quorate::queue::JobState;
use quorate_sim::check::jobs::JobName;
use quorate_sim::check::jobs::ordering::{OrderedClaim, OrderedJob, OrderingKeyHistory};

/// Enqueues the jobs "a" and "b", and claims the jobs in `claims`, which then have `state`.
fn check(coalesces: bool, claims: &str, state: JobState) -> Result<(), String> {
    let name = |id| JobName::new(b"queue", &[id]);
    let mut history = OrderingKeyHistory::default();
    for id in *b"ab" {
        history.enqueue(OrderedJob {
            name: name(id),
            value: vec![id].into(),
            may_be_skipped: coalesces,
        });
    }
    for (token, id) in (1..).map(Revision::new).zip(claims.bytes()) {
        let claim = OrderedClaim { name: name(id), value: vec![id].into(), token };
        history.check_claim(claim, |_| state == JobState::Claimed)?;
    }
    history.check_last_value(|_| Some(state))
}

#[test]
fn each_broken_promise_is_detected() {
    assert_eq!(check(false, "aab", JobState::Done), Ok(()));
    assert_eq!(check(true, "b", JobState::Done), Ok(()));
    for (coalesces, claims, state, reason) in [
        (false, "ab", JobState::Claimed, "overlaps"),
        (false, "b", JobState::Done, "overtakes"),
        (true, "aba", JobState::Done, "follows"),
        (true, "a", JobState::Done, "ran last"),
    ] {
        let error = check(coalesces, claims, state).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}
