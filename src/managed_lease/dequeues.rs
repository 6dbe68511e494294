//! The requests to dequeue whose items have not reached a consumer yet.
//!
//! The command that dequeues an item deletes it, and its consumer can be dropped at any time. So
//! the response waits here, where the node can reach it, and not in the consumer's future:
//!
//! ```text
//!   start ──► owned ── its consumer polls the response ──► delivered
//!             │   ▲
//!     dropped │   │ another dequeue from the same queue adopts the request
//!             ▼   │
//!           abandoned ── after RETURN_DELAY ──► the node writes the key of the item again
//! ```
//!
//! Adoption guarantees progress to a loop that drops its dequeue faster than a write commits, if
//! the next dequeue starts within [`RETURN_DELAY`]. A node that closes returns the items of owned
//! requests too, because their futures may never be polled again. On a client, a
//! dequeue begins with an [`ItemWait`], which the next one adopts for the same reason.
//!
//! An item leaves the table once, under its lock: to a consumer or to the node. A consumer adopts a
//! request before it starts one, so a queue has at most as many requests as it has had consumers at
//! one time. The items were live data, so the quota limits their size.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, ready};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::closing_error;
use crate::error::{Error, Result};
use crate::mvcc::KeyValue;
use crate::state_machine::txn::PutCommand;
use crate::state_machine::{Command, CommandResponse, Rejection};
use crate::sync::Mutex;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::time::Instant;

/// How long an abandoned request waits for another consumer on this node.
pub const RETURN_DELAY: Duration = Duration::from_millis(50);

/// The pending requests to dequeue of one node. See the module documentation.
#[derive(Debug, Default)]
pub struct Dequeues {
    /// Whether items may have to be returned. Can be read without locking `table`.
    may_return: AtomicBool,
    table: Mutex<DequeueTable>,
}

#[derive(Debug, Default)]
struct DequeueTable {
    last_number: u64,
    is_closed: bool,
    requests: BTreeMap<DequeueId, DequeueState>,
    /// The requests without a consumer, each with the time at which its item is returned.
    abandoned: BTreeMap<DequeueId, Instant>,
    /// The wait without a consumer of each queue, with the time at which it is cancelled.
    abandoned_waits: BTreeMap<Bytes, (Instant, ItemWait)>,
}

/// The request of a client that waits for the key of an available item. Dropping it cancels it.
pub struct ItemWait(pub Box<dyn Future<Output = Result<Bytes>> + Send + Unpin>);

impl fmt::Debug for ItemWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ItemWait").finish_non_exhaustive()
    }
}

/// Identifies a request. The requests of one queue are ordered by their start.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DequeueId {
    /// The directory of the queue.
    queue: Bytes,
    number: u64,
}

#[derive(Debug)]
enum DequeueState {
    /// With the waker of the consumer.
    Pending(Option<Waker>),
    /// With the item, if the queue had one.
    Ended(Result<Option<KeyValue>>),
}

/// An item that was dequeued, but not delivered.
#[derive(Clone, Debug)]
pub struct UndeliveredItem {
    /// The directory of the queue.
    pub queue: Bytes,
    pub kv: KeyValue,
}

impl Dequeues {
    /// Adds a request before it is submitted. Fails if the node is closing.
    pub fn start(&self, queue: &Bytes) -> Result<DequeueId> {
        let mut table = self.table.lock();
        if table.is_closed {
            return Err(closing_error());
        }
        Ok(table.insert(queue.clone(), DequeueState::Pending(None)))
    }

    /// Stores the result of a request, and wakes its consumer.
    pub fn finish(&self, id: &DequeueId, result: Result<Option<KeyValue>>) {
        let mut table = self.table.lock();
        let before = table.requests.insert(id.clone(), DequeueState::Ended(result));
        let error = table.remove_if_unneeded(id);
        drop(table);
        let Some(DequeueState::Pending(waker)) = before else {
            unreachable!("a request stays pending until its only result arrives");
        };
        waker.into_iter().for_each(Waker::wake);
        error.iter().for_each(|error| report_unknown_outcome(&id.queue, error));
    }

    /// Returns the result of a request to its consumer, and removes the request.
    pub fn poll(&self, id: &DequeueId, waker: &Waker) -> Poll<Result<Option<KeyValue>>> {
        // A waker is code of the application, so it is cloned and dropped without the lock.
        let mut waker = Some(waker.clone());
        let mut table = self.table.lock();
        if let Some(DequeueState::Pending(stored)) = table.requests.get_mut(id) {
            std::mem::swap(stored, &mut waker);
            return Poll::Pending;
        }
        match table.requests.remove(id) {
            Some(DequeueState::Ended(result)) => Poll::Ready(result),
            // The node has returned the item.
            _ => Poll::Ready(Err(closing_error())),
        }
    }

    /// Records that the consumer of a request is gone. Does nothing if it has received the result.
    pub fn abandon(&self, now: Instant, id: &DequeueId) {
        let mut table = self.table.lock();
        let waker = match table.requests.get_mut(id) {
            Some(DequeueState::Pending(waker)) => waker.take(),
            Some(DequeueState::Ended(_)) => None,
            None => return,
        };
        table.abandoned.insert(id.clone(), now.after(RETURN_DELAY));
        self.may_return.store(true, Ordering::SeqCst);
        let error = table.remove_if_unneeded(id);
        drop((table, waker));
        error.iter().for_each(|error| report_unknown_outcome(&id.queue, error));
    }

    /// Makes the caller the consumer of the oldest abandoned request of a queue, if there is one.
    pub fn adopt(&self, queue: &Bytes) -> Option<DequeueId> {
        let id = |number| DequeueId { queue: queue.clone(), number };
        let mut table = self.table.lock();
        let oldest = table.abandoned.range(id(0)..=id(u64::MAX)).next()?.0.clone();
        table.abandoned.remove(&oldest);
        Some(oldest)
    }

    /// Keeps the wait of a dropped consumer for [`RETURN_DELAY`].
    pub fn abandon_wait(&self, now: Instant, queue: &Bytes, mut wait: ItemWait) {
        // This replaces the waker, which would keep the handle of the consumer alive.
        let polled = Pin::new(&mut wait.0).poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(result) = polled {
            wait = ItemWait(Box::new(ready(result)));
        }
        let mut table = self.table.lock();
        table.abandoned_waits.insert(queue.clone(), (now.after(RETURN_DELAY), wait));
        self.may_return.store(true, Ordering::SeqCst);
    }

    /// Takes the wait that a dropped consumer of the queue has left, if there is one.
    pub fn adopt_wait(&self, queue: &Bytes) -> Option<ItemWait> {
        self.table.lock().abandoned_waits.remove(queue).map(|(_, wait)| wait)
    }

    /// Handles the result of the [write](UndeliveredItem::command) that returns an item.
    ///
    /// If the write is known to have failed, the node tries again.
    pub fn complete_return(
        &self,
        now: Instant,
        item: UndeliveredItem,
        result: Result<CommandResponse>,
    ) {
        let error = match result {
            // The item would have been deleted with its lease.
            Ok(CommandResponse::Rejected(Rejection::LeaseNotFound(_))) => return,
            Ok(CommandResponse::Rejected(rejection)) => rejection.into(),
            Ok(_) => return,
            Err(error) => error,
        };
        if error.is_unknown() {
            report_unknown_outcome(&item.queue, &error);
        } else {
            self.give_back(now, item);
        }
    }

    /// Adds an item that has left the table, but was neither delivered nor returned.
    pub fn give_back(&self, now: Instant, item: UndeliveredItem) {
        let id = self.table.lock().insert(item.queue, DequeueState::Ended(Ok(Some(item.kv))));
        self.abandon(now, &id);
    }

    /// Removes the items that the node must return to their queues now, and cancels old waits.
    pub fn take_due(&self, now: Instant) -> Vec<UndeliveredItem> {
        if !self.may_return.load(Ordering::SeqCst) {
            return Vec::new();
        }
        let mut table = self.table.lock();
        debug_assert!(
            table.abandoned.keys().all(|id| table.requests[id].may_hold_item()),
            "an abandoned request is removed when it ends without an item"
        );
        let due: Vec<DequeueId> = if table.is_closed {
            table.requests.keys().cloned().collect()
        } else {
            table.abandoned.iter().filter(|(_, at)| **at <= now).map(|(id, _)| id.clone()).collect()
        };
        let items = due.into_iter().filter_map(|id| table.remove_item(id)).collect();
        table.abandoned_waits.retain(|_, (at, _)| *at > now);
        let is_idle = table.abandoned.is_empty() && table.abandoned_waits.is_empty();
        self.may_return.store(table.is_closed || !is_idle, Ordering::SeqCst);
        items
    }

    /// Rejects new requests, and makes all items due.
    pub fn close(&self) {
        self.table.lock().is_closed = true;
        self.may_return.store(true, Ordering::SeqCst);
    }

    /// Returns whether a request has an item or may still get one.
    pub fn may_hold_items(&self) -> bool {
        self.table.lock().requests.values().any(DequeueState::may_hold_item)
    }
}

impl DequeueTable {
    fn insert(&mut self, queue: Bytes, state: DequeueState) -> DequeueId {
        self.last_number += 1;
        let id = DequeueId { queue, number: self.last_number };
        self.requests.insert(id.clone(), state);
        id
    }

    /// Removes a request that is abandoned and has ended without an item. Returns its error.
    fn remove_if_unneeded(&mut self, id: &DequeueId) -> Option<Error> {
        if self.requests[id].may_hold_item() {
            return None;
        }
        self.abandoned.remove(id)?;
        let Some(DequeueState::Ended(result)) = self.requests.remove(id) else {
            unreachable!("a request that cannot hold an item has ended");
        };
        result.err()
    }

    /// Removes a request if it has ended with an item.
    fn remove_item(&mut self, id: DequeueId) -> Option<UndeliveredItem> {
        let DequeueState::Ended(Ok(Some(kv))) = self.requests.get(&id)? else { return None };
        let kv = kv.clone();
        self.requests.remove(&id);
        self.abandoned.remove(&id);
        Some(UndeliveredItem { queue: id.queue, kv })
    }
}

impl DequeueState {
    fn may_hold_item(&self) -> bool {
        matches!(self, Self::Pending(_) | Self::Ended(Ok(Some(_))))
    }
}

impl UndeliveredItem {
    /// Returns the command that returns the item. The key determines its position in the queue.
    ///
    /// Never repeat the command after an unknown outcome: the item could be delivered twice.
    pub fn command(&self) -> Command {
        let put = PutCommand::new(Bytes::copy_from_slice(self.kv.key()), self.kv.value_bytes());
        Command::Put(PutCommand { lease: self.kv.lease(), ..put })
    }
}

/// Logs an error that no consumer receives, if it can mean the loss of an item.
fn report_unknown_outcome(queue: &[u8], error: &Error) {
    if error.is_unknown() {
        let queue = queue.escape_ascii();
        tracing::warn!(%queue, %error, "an item of a dropped dequeue may be lost");
    }
}
