//! Helpers for tests that execute a request step by step.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::{FakeMode, FakeNode, fake_node};
use crate::api::{Session, Store};
use crate::base::time::Instant;
use crate::mvcc::KeyRange;

/// Creates a node that responds at once.
pub(crate) fn responding_node() -> (Arc<FakeNode>, Store) {
    fake_node(FakeMode::RespondAtOnce)
}

pub(crate) fn open_session(store: &Store) -> Session {
    store.session(Duration::from_secs(10)).wait().unwrap()
}

/// Polls a future once, and returns its output if it is ready.
pub(crate) fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// Notifies watchers of all applied writes, and then polls a future once.
pub(crate) fn notify_and_poll<F: Future + Unpin>(
    node: &FakeNode,
    future: &mut F,
) -> Option<F::Output> {
    node.notify_watchers(Instant::default());
    poll_once(future)
}

/// Returns all keys, with `#` for the marker of reserved keys.
pub(crate) fn all_keys(store: &Store) -> Vec<String> {
    let all = store.range(KeyRange::all()).include_reserved().serializable().wait().unwrap();
    all.kvs
        .iter()
        .map(|kv| kv.key().escape_ascii().to_string().replace("\\xffquorate/", "#"))
        .collect()
}

/// Returns the key for a text with `#` for the marker of reserved keys.
pub(crate) fn reserved(text: &str) -> Vec<u8> {
    text.split('#').map(str::as_bytes).collect::<Vec<_>>().join(&b"\xffquorate/"[..])
}

/// Runs `future` while the node responds to all pending requests together, until none is left.
///
/// Returns the output if there is one, and the number of requests in each round trip.
pub(crate) fn run_in_rounds<F: Future + Unpin>(
    node: &FakeNode,
    future: &mut F,
) -> (Option<F::Output>, Vec<usize>) {
    node.set_mode(FakeMode::Hold);
    let mut rounds = Vec::new();
    let output = loop {
        // A future that runs many others can yield before it has polled all of them.
        let output = (0..200).find_map(|_| poll_once(future));
        let held = node.take_held();
        if output.is_some() || held.is_empty() {
            break output;
        }
        rounds.push(held.len());
        node.hold(held);
        node.respond();
    };
    node.set_mode(FakeMode::RespondAtOnce);
    (output, rounds)
}
