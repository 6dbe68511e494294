//! The node thread sleeps until its next deadline, and an earlier deadline wakes it.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use super::lone::{Lone, ask, write};
use super::{PATIENCE, all_answered, end, start};
use crate::Result;
use crate::node::node_api::SubmitMode;
use crate::node::shared::NodeShared;
use crate::sync::oneshot::AsyncReceiver;
use crate::sync::place::Place;
use crate::sync::time;

/// A timeout that expires well before the next tick.
const SHORT_TIMEOUT: Duration = Duration::from_millis(10);
const SOONER: Duration = Duration::from_millis(5);

/// Submits requests that expire before the node thread would wake.
///
/// Time passes only up to their deadlines, and no other thread runs the event loop.
pub fn a_deadline_wakes_it() {
    let half = Lone::half();
    half.settle();
    let shared = Arc::clone(&half.shared);
    let node = half.run();
    let writes = [SHORT_TIMEOUT, SOONER].map(|timeout| {
        let shared = Arc::clone(&shared);
        start(move || write(&shared, SubmitMode::Async, timeout).expect("the node is open"))
    });
    let answers = writes.map(end);
    time::pass(SHORT_TIMEOUT);
    for answer in answers {
        let error = answer.recv().expect("there is a response").expect_err("there is no leader");
        assert!(error.is_timeout(), "{error:?}");
    }
    node.close(PATIENCE).wait().expect("the node can be closed");
    all_answered(0);
}

/// A chain of requests: each response submits the next request, on the thread that delivers it.
///
/// This thread therefore finds new input in the mailbox after every iteration of the event loop.
struct BrokenChain {
    shared: Arc<NodeShared>,
    /// The number of submitted requests.
    asked: Place<usize>,
    /// Receivers that are kept, so that the node can respond.
    kept: Place<Vec<AsyncReceiver<Result<()>>>>,
}

/// The length of the chain: more than the maximum number of iterations on a caller's thread.
const LINKS: usize = 20;

impl BrokenChain {
    /// Submits requests until one of them has no immediate response, or the chain is complete.
    fn go_on(self: &Arc<Self>) {
        let waker = Waker::from(Arc::clone(self));
        loop {
            if self.asked.change(|asked| std::mem::replace(asked, *asked + 1)) == LINKS {
                return;
            }
            let answer = ask(&self.shared, SubmitMode::Batched).expect("the node is open");
            let mut answer = answer.into_future();
            if Pin::new(&mut answer).poll(&mut Context::from_waker(&waker)).is_pending() {
                // Without the receiver, the node could not respond.
                return self.kept.change(|kept| kept.push(answer));
            }
        }
    }
}

impl Wake for BrokenChain {
    fn wake(self: Arc<Self>) {
        self.go_on();
    }
}

/// Gives a caller's thread more iterations than it may run. The node thread must run the rest.
pub fn who_has_driven_long_leaves_the_rest() {
    let lone = Lone::lead();
    let shared = Arc::clone(&lone.shared);
    let node = lone.run();
    let (asked, kept) = (Place::new(0), Place::new(Vec::new()));
    let chain = Arc::new(BrokenChain { shared: Arc::clone(&shared), asked, kept });
    let asks = start({
        let (chain, shared) = (Arc::clone(&chain), Arc::clone(&shared));
        move || {
            chain.go_on();
            NodeShared::run_event_loop(&shared);
        }
    });
    end(asks);
    chain.asked.wait(|asked| (*asked > LINKS).then_some(()));
    drop(chain.kept.change(std::mem::take));
    node.close(PATIENCE).wait().expect("the node can be closed");
}
