//! Consumers of queues that are dropped, with real members.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use quorate::{KeyRange, Store};

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    async:
    a_dequeue_in_select_with_a_new_handle_receives_every_item,
    an_undelivered_item_returns_to_its_position_for_other_members,
    a_node_that_closes_returns_its_undelivered_items,
}

async fn fill(store: &Store, count: usize) -> Vec<String> {
    let values: Vec<String> = (0..count).map(|number| number.to_string()).collect();
    for some in values.chunks(100) {
        let items: Vec<_> = some.iter().map(|value| store.queue("q").enqueue(value)).collect();
        store.txn().then(items).await.unwrap();
    }
    values
}

/// Polls a future once, and returns its output if it is ready.
async fn poll_once<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    match poll_fn(|context| Poll::Ready(Pin::new(&mut *future).poll(context))).await {
        Poll::Ready(output) => Some(output),
        Poll::Pending => None,
    }
}

/// REC-48
async fn a_dequeue_in_select_with_a_new_handle_receives_every_item(via: Via) {
    for members in [1, 3] {
        let (_cluster, stores) = via.open(members);
        let store = stores[members - 1].clone();
        let values = fill(&store, 200).await;
        let mut received = Vec::new();
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        let receive = async {
            while received.len() < values.len() {
                tokio::select! {
                    item = store.queue("q").dequeue() => received.push(item.unwrap().value),
                    _ = ticks.tick() => {}
                }
            }
        };
        let ended = tokio::time::timeout(TIMEOUT * 2, receive).await;
        assert!(ended.is_ok(), "{} of 200 items have arrived", received.len());
        // The order is not checked: if this thread is delayed, an item returns to the queue.
        received.sort_by_key(|value| (value.len(), value.clone()));
        assert_eq!(received, values);
        assert!(store.queue("q").is_empty().await.unwrap());
    }
}

/// REC-48
async fn an_undelivered_item_returns_to_its_position_for_other_members(via: Via) {
    let (_cluster, stores) = via.open(3);
    let (here, there) = (stores[0].clone(), stores[1].clone());
    let values = fill(&here, 3).await;
    let listing = there.watch(KeyRange::prefix("q/")).list().await.unwrap();
    let (first, mut changes) = (listing.kvs[0].clone(), listing.watcher);
    let mut dropped = here.queue("q").dequeue();
    let mut item = poll_once(&mut dropped).await;
    if via == Via::Client && item.is_none() {
        // A client first waits for its turn, which its member reports before this response.
        here.get("any").await.unwrap();
        item = poll_once(&mut dropped).await;
    }
    if item.is_some() {
        // The write has committed within the first poll, so nothing can be dropped.
        return;
    }
    drop(dropped);
    let mut events = 0;
    while events < 2 {
        let batch = tokio::time::timeout(TIMEOUT, changes.next()).await.expect("no item returns");
        events += batch.unwrap().unwrap().events().len();
    }
    for value in values {
        let item = there.queue("q").dequeue().await.unwrap();
        assert_eq!((item.value, item.revision), (value.into(), first.create_revision()));
    }
}

/// REC-48: A program that shuts down leaves its loop and closes the node, often with the future in
/// scope.
async fn a_node_that_closes_returns_its_undelivered_items(via: Via) {
    for is_dropped in [true, false] {
        let (cluster, store) = via.open_single();
        fill(&store, 2).await;
        let mut dequeue = store.queue("q").dequeue();
        let mut delivered = u64::from(poll_once(&mut dequeue).await.is_some());
        let kept = (!is_dropped && delivered == 0).then_some(dequeue);
        via.stop(&cluster, &store);
        if let Some(kept) = kept {
            let error = kept.await.unwrap_err();
            assert!(error.is_closed() && !error.is_unknown(), "{error}");
        }
        cluster.start(0).wait().unwrap();
        delivered += via.store(&cluster, 0).queue("q").len().await.unwrap();
        assert_eq!(delivered, 2, "dropped: {is_dropped}");
    }
}
