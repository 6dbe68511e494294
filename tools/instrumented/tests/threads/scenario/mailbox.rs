//! The mailbox: every request is processed, whichever thread runs the event loop.

use std::sync::Arc;

use super::lone::{Lone, ask, write};
use super::{PATIENCE, all_answered, end, start};
use crate::node::node_api::{NodeApi, SubmitMode};
use crate::node::shared::NodeShared;
use crate::replication::io::Output;
use crate::sync::oneshot::Receiver;
use crate::transport::EnvelopeReceiver;
use crate::{Error, NodeId, Result};

/// Submits requests to a node without threads. When all callers are done, no input may be left.
pub fn no_post_is_left() {
    let lone = Lone::lead();
    let shared = &lone.shared;
    let posts = [SubmitMode::Async, SubmitMode::Batched, SubmitMode::Blocking].map(|then| {
        let shared = Arc::clone(shared);
        start(move || {
            let answer = ask(&shared, then).expect("the node is open");
            match then {
                SubmitMode::Async => {}
                SubmitMode::Batched => NodeApi::process_submitted(&*shared),
                SubmitMode::Blocking => shared.run_log_io(&mut || answer.has_message()),
            }
            answer
        })
    });
    let others = [
        start({
            let shared = Arc::clone(shared);
            move || shared.report_unreachable(NodeId::new(7))
        }),
        start({
            let shared = Arc::clone(shared);
            // This thread holds the driver lock for another purpose.
            move || shared.with_replica(|replica| assert!(replica.leads_alone()))
        }),
    ];
    let answers = posts.map(end);
    others.into_iter().for_each(end);
    assert!(!shared.mailbox.has_input(), "an input was not processed");
    for answer in answers {
        assert!(answer.has_message(), "a request got no response");
        answer.recv().expect("there is a response").expect("the node leads");
    }
    all_answered(0);
}

/// Submits writes to a node without threads. All of them must be processed and reach the log.
pub fn no_write_is_left() {
    let lone = Lone::lead();
    let writes = [0; 3].map(|_| {
        let shared = Arc::clone(&lone.shared);
        start(move || write(&shared, SubmitMode::Async, PATIENCE).expect("the node is open"))
    });
    let answers = writes.map(end);
    assert!(!lone.shared.mailbox.has_input(), "an input was not processed");
    lone.settle();
    for answer in answers {
        assert!(answer.has_message(), "a write got no response");
        answer.recv().expect("there is a response").expect("the node leads");
    }
    all_answered(0);
    lone.disk.check();
}

/// Halts the node while other threads submit requests and run the event loop.
///
/// Every accepted request must get a response from one of these threads, because no other thread
/// would send it later.
pub fn who_ends_it_or_who_drives_tells_all() {
    let lone = Lone::lead();
    let shared = &lone.shared;
    let posts = [SubmitMode::Async, SubmitMode::Batched, SubmitMode::Async].map(|then| {
        let shared = Arc::clone(shared);
        start(move || ask(&shared, then))
    });
    let ends = start({
        let shared = Arc::clone(shared);
        move || shared.halt(Error::corrupt("injected by the scenario"))
    });
    let answers = posts.map(end);
    end(ends);
    all_told(answers.into_iter().collect());
}

/// Lets an iteration of the event loop fail.
///
/// Its thread must respond to all pending requests, including those that were submitted meanwhile.
pub fn a_turn_that_fails_tells_all() {
    let lone = Lone::lead_with(|config| config.snapshot_count(4));
    let shared = &lone.shared;
    // No snapshot thread takes jobs from the queue. It is full now, so the next job halts the node.
    while shared.queue_snapshot_job(Output::Unstage { hash: 0 }).is_ok() {}
    let written =
        [0; 4].map(|_| write(shared, SubmitMode::Async, PATIENCE).expect("the node is open"));
    assert!(shared.log.write_batch(shared).expect("the disk works"));
    let drives = start({
        let shared = Arc::clone(shared);
        move || NodeShared::run_event_loop(&shared)
    });
    let posts = [0; 2].map(|_| {
        let shared = Arc::clone(shared);
        start(move || ask(&shared, SubmitMode::Async))
    });
    end(drives);
    let answers = posts.map(end);
    for answer in written {
        assert!(answer.has_message(), "a caller waits forever");
    }
    all_told(answers.into_iter().collect());
    assert!(shared.halted.get().is_some());
}

/// Checks that each request to a halted node was rejected, or was accepted and got a response.
fn all_told(answers: Vec<Result<Receiver<Result<()>>>>) {
    let mut refused = 0;
    for answer in answers {
        match answer {
            Err(error) => {
                assert!(error.is_halted(), "{error:?}");
                refused += 1;
            }
            Ok(answer) => {
                assert!(answer.has_message(), "a caller waits forever");
                if let Err(error) = answer.recv().expect("there is a response") {
                    assert!(error.is_halted(), "{error:?}");
                }
            }
        }
    }
    all_answered(refused);
}
