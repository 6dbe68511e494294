//! Calls on different executors: threads, `block_on` and tokio.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::thread;

use quorate::{Config, ErrorKind, LocalNetwork, Node, Store};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    plain_threads,
    a_bare_block_on,
    tokio_on_two_threads,
}

const CALLS: usize = 200;

fn key(call: usize) -> String {
    format!("k/{call:03}")
}

/// Checks that each member has every key with version 1.
fn check(stores: &[Store]) {
    for store in stores {
        let read = store.range(..).wait().unwrap();
        assert_eq!(read.kvs.len(), CALLS);
        for (call, kv) in read.kvs.iter().enumerate() {
            assert_eq!((kv.key(), kv.version()), (key(call).as_bytes(), 1));
        }
    }
}

/// Polls all futures concurrently on one thread, and returns their results.
async fn join<F: Future>(futures: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut running: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    poll_fn(|context| {
        let mut pending = false;
        for (future, output) in running.iter_mut().filter(|(_, output)| output.is_none()) {
            match Pin::as_mut(future).poll(context) {
                Poll::Ready(ready) => *output = Some(ready),
                Poll::Pending => pending = true,
            }
        }
        if pending { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
    running.into_iter().filter_map(|(_, output)| output).collect()
}

/// With this many pending requests, only the node thread runs the event loop.
#[test]
fn a_node_closes_under_the_load_of_many_futures() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config::new("a", dir.path()).bootstrap_if_all_empty(true);
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    node.wait_ready(TIMEOUT).wait().unwrap();
    let mut puts = Vec::from_iter((0..1_000).map(|call| node.store().put(key(call), "v")));
    let context = &mut Context::from_waker(Waker::noop());
    puts.retain_mut(|put| Pin::new(put).poll(context).map(Result::unwrap).is_pending());
    node.close(TIMEOUT).wait().unwrap();
    for put in puts {
        put.wait().unwrap();
    }
}

fn plain_threads(via: Via) {
    let (_cluster, stores) = via.open(3);
    thread::scope(|scope| {
        for first in 0..8 {
            let store = stores[first % 3].clone();
            scope.spawn(move || {
                for call in (first..CALLS).step_by(8) {
                    store.put(key(call), "v").wait().unwrap();
                }
            });
        }
    });
    check(&stores);
}

fn a_bare_block_on(via: Via) {
    let (_cluster, stores) = via.open(3);
    let calls = (0..CALLS).map(|call| stores[call % 3].put(key(call), "v"));
    for answer in futures_executor::block_on(join(calls)) {
        answer.unwrap();
    }
    let reads = (0..CALLS).map(|call| stores[call % 3].get(key(call)));
    for answer in futures_executor::block_on(join(reads)) {
        assert_eq!(answer.unwrap().kv.unwrap().value(), b"v");
    }
    check(&stores);
}

fn tokio_on_two_threads(via: Via) {
    let (_cluster, stores) = via.open(3);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    runtime.block_on(async {
        let mut tasks = Vec::new();
        for call in 0..CALLS {
            let store = stores[call % 3].clone();
            tasks.push(tokio::spawn(async move {
                store.put(key(call), "v").await?;
                store.get(key(call)).await
            }));
        }
        for task in tasks {
            assert!(task.await.unwrap().unwrap().kv.is_some());
        }
    });
    check(&stores);
}

/// Opening, hashing and closing block a thread, but not that of the runtime.
#[test]
fn blocking_calls_are_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let config = || Config::new("a", dir.path().join("a")).bootstrap_if_all_empty(true);
    let open = || Node::open(config(), LocalNetwork::new().endpoint());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let hash = runtime.block_on(async {
        let node = open().await.unwrap();
        node.store().put("k", "v").await.unwrap();
        assert_eq!(open().await.unwrap_err().kind(), ErrorKind::Locked);
        let hash = node.hash().await.unwrap();
        let closed = node.close(TIMEOUT).await;
        closed.unwrap();
        hash
    });
    // A call can be polled first and waited for later.
    let mut opening = open();
    let context = &mut Context::from_waker(Waker::noop());
    let node = match Pin::new(&mut opening).poll(context) {
        Poll::Ready(node) => node,
        Poll::Pending => opening.wait(),
    };
    assert_eq!(node.unwrap().hash().wait().unwrap().revision, hash.revision);
}
