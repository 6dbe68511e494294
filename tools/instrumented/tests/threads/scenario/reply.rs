//! Responses reach their callers, however they wait. Callers that no longer wait do no harm.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use shuttle::future::block_on;

use super::lone::{Lone, ask, write};
use super::{PATIENCE, all_answered, end, start, wait_for_all_answers};
use crate::kv::Put;
use crate::node::node_api::{NodeApi, SubmitMode};
use crate::sync::time;
use crate::{Error, Store};

/// Polls a call once, like a task that may never poll it again.
fn look(put: &mut Put) {
    let context = &mut Context::from_waker(Waker::noop());
    if let Poll::Ready(answer) = Pin::new(put).poll(context) {
        answer.expect("the node leads");
    }
}

/// Waits for responses in all ways at the same time.
///
/// Some callers write the log while they wait, some await a future, and one drops its call.
pub fn it_finds_who_waits() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    let paths: [fn(&Store); 4] = [
        |store| drop(store.put("a", "v").wait().expect("the node leads")),
        |store| drop(block_on(store.put("b", "v")).expect("the node leads")),
        |store| {
            let mut put = store.put("c", "v");
            look(&mut put);
            // The response may arrive after this.
            drop(put);
        },
        |store| drop(block_on(store.get("a")).expect("the node leads")),
    ];
    let callers = paths.map(|way| {
        let store = store.clone();
        start(move || way(&store))
    });
    callers.into_iter().for_each(end);
    // The node accepted the dropped call before this one, so both have a response after this.
    store.put("d", "v").wait().expect("the node leads");
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
    disk.check();
}

/// Drops a future that waits for other requests of its batch, before it is polled again.
///
/// Its request must be processed, although no other thread runs the event loop.
pub fn who_gathers_and_goes_is_driven() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    let stays = start({
        let store = store.clone();
        move || drop(block_on(store.put("a", "v")).expect("the node leads"))
    });
    let goes = start(move || {
        let mut put = store.put("b", "v");
        look(&mut put);
        drop(put);
    });
    end(stays);
    end(goes);
    wait_for_all_answers();
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
    disk.check();
}

/// Polls a call first and then blocks on it. The thread is parked, and does not write the log.
pub fn who_polled_first_may_wait() {
    let lone = Lone::lead();
    let store = lone.store();
    let node = lone.run();
    let callers = ["a", "b"].map(|key| {
        let store = store.clone();
        start(move || {
            let mut put = store.put(key, "v");
            match Pin::new(&mut put).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(answer) => drop(answer.expect("the node leads")),
                Poll::Pending => drop(put.wait().expect("the node leads")),
            }
        })
    });
    callers.into_iter().for_each(end);
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
}

/// Unblocks the disk while a write expires.
///
/// The caller must get the response or a timeout error, and later requests must work as usual.
pub fn a_deadline_or_the_answer() {
    let lone = Lone::lead();
    let (disk, store) = (lone.disk.clone(), lone.store());
    let node = lone.run();
    disk.hold_writes();
    let caller = start({
        let store = store.clone();
        move || store.put("a", "v").wait_timeout(Duration::from_millis(10))
    });
    let lets_go = start({
        let disk = disk.clone();
        move || disk.let_go()
    });
    let passes = start(|| time::pass(Duration::from_millis(20)));
    end(lets_go);
    end(passes);
    let answer = end(caller);
    assert!(answer.as_ref().map_or_else(Error::is_timeout, |_| true), "{answer:?}");
    store.put("b", "v").wait().expect("the node leads");
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
    disk.check();
}

/// Submits the maximum number of pending requests twice. The first ones no longer count then.
pub fn room_is_given_back() {
    const ROOM: usize = 3;
    let lone = Lone::lead_with(|config| config.max_pending_requests(ROOM));
    let callers = [0; ROOM].map(|_| {
        let shared = Arc::clone(&lone.shared);
        start(move || {
            let answer =
                write(&shared, SubmitMode::Blocking, PATIENCE).expect("the limit is not exceeded");
            shared.run_log_io(&mut || answer.has_message());
            answer
        })
    });
    // Write what the callers' threads have not written.
    let answers = callers.map(end);
    lone.settle();
    assert!(answers.iter().all(|answer| answer.has_message()), "a request got no response");
    let again =
        [0; ROOM].map(|_| write(&lone.shared, SubmitMode::Batched, PATIENCE).expect("room left"));
    let more = ask(&lone.shared, SubmitMode::Batched);
    assert!(more.is_err_and(|error| error.is_overloaded()), "the limit was ignored");
    lone.settle();
    assert!(again.iter().all(|answer| answer.has_message()), "a request got no response");
    all_answered(1);
}
