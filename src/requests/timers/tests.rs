use std::time::Duration;

use super::*;
use crate::base::sync::oneshot::Receiver;
use crate::error::Result;
use crate::requests::{Submission, wait};
use crate::testing::values::at;

fn channel() -> (ResponseSender, Receiver<Result<Response>>) {
    let (Submission { response, .. }, receiver) = Submission::new(wait::Timer, Duration::MAX);
    (response, receiver)
}

#[test]
fn timers_expire_in_order_and_not_early() {
    let mut timers = Timers::default();
    let mut ended = Vec::new();
    let receivers = [30, 10, 20, 10].map(|ms| {
        let (response, receiver) = channel();
        timers.add(at(ms), response, 100, &mut ended);
        receiver
    });
    timers.expire(at(9), false, &mut ended);
    assert!(ended.is_empty());
    timers.expire(at(20), false, &mut ended);
    for expired in
        [[false, true, false, false], [false, true, false, true], [false, true, true, true]]
    {
        ended.remove(0).0.send(Ok(Response::Done));
        assert_eq!(receivers.each_ref().map(Receiver::has_message), expired);
    }
    assert!(ended.is_empty());
    assert_eq!((timers.len(), timers.next_due()), (1, Some(at(30))));
}

#[test]
fn dropped_timers_are_removed_and_do_not_count_toward_the_limit() {
    let mut timers = Timers::default();
    let mut add = |limit| {
        let (response, receiver) = channel();
        let mut refused = Vec::new();
        timers.add(at(1), response, limit, &mut refused);
        refused.is_empty().then_some(receiver)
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

#[test]
fn the_waits_of_loops_take_no_room_and_a_loss_of_contact_ends_only_its_watchers() {
    let mut timers = Timers::default();
    let mut ended = Vec::new();
    let [pause, watcher, timer] = [(); 3].map(|()| channel());
    timers.add_pause(NO_DEADLINE, pause.0);
    timers.add_contact_watcher(watcher.0);
    timers.add(at(5), timer.0, 1, &mut ended);
    timers.expire(at(1), false, &mut ended);
    assert!(ended.is_empty() && timers.has_contact_watchers());

    timers.expire(at(1), true, &mut ended);
    ended.pop().unwrap().0.send(Ok(Response::Done));
    assert!(ended.is_empty() && watcher.1.has_message() && !timers.has_contact_watchers());
}
