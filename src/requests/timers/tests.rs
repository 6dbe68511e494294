use std::time::Duration;

use super::*;
use crate::base::sync::oneshot;
use crate::requests::{Response, Submission, wait};
use crate::testing::values::at;

#[test]
fn timers_expire_in_order_and_not_early() {
    let mut timers = Timers::default();
    let receivers = [30, 10, 20, 10].map(|ms| {
        let (Submission { response, .. }, receiver) = Submission::new(wait::Timer, Duration::MAX);
        assert!(timers.add(at(ms), response, 100).is_ok());
        receiver
    });
    assert!(timers.take_expired(at(9)).is_none());
    for expired in
        [[false, true, false, false], [false, true, false, true], [false, true, true, true]]
    {
        timers.take_expired(at(20)).unwrap().send(Ok(Response::Done));
        assert_eq!(receivers.each_ref().map(oneshot::Receiver::has_message), expired);
    }
    assert!(timers.take_expired(at(20)).is_none());
    assert_eq!(timers.pending.len(), 1);
}

#[test]
fn dropped_timers_are_removed_and_do_not_count_toward_the_limit() {
    let mut timers = Timers::default();
    let mut add = |limit| {
        let (Submission { response, .. }, receiver) = Submission::new(wait::Timer, Duration::MAX);
        timers.add(at(1), response, limit).is_ok().then_some(receiver)
    };
    for _ in 0..10_000 {
        drop(add(usize::MAX).unwrap());
    }
    let mut kept: Vec<_> = (0..3).map(|_| add(3).unwrap()).collect();
    assert!(add(3).is_none());
    kept.pop();
    assert!(add(3).is_some(), "one caller has dropped its timer");
    assert!(timers.pending.len() <= 3);
}
