//! The consumers that share a queue handle.
//!
//! Each consumer receives a number, its ticket, and the waiting consumers are ordered by ticket.
//! Only the first one reads the queue and watches it. If there are more items than pending requests
//! to take one, the first consumer stops waiting and sends another request. The next consumer then
//! becomes the first. So a new item wakes one consumer and causes one request.
//!
//! The first consumer that dequeues also adopts the requests of dropped consumers (`dequeue.rs`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;

use super::ClaimedItem;
use super::claim::PendingClaim;
use super::dequeue::PendingDequeue;
use super::take::{TakeRequest, TakenItem};
use crate::api::Store;
use crate::api::watch::Watcher;
use crate::application_code::contain_panics;
use crate::coordination::SessionRef;
use crate::error::Result;
use crate::ids::Revision;
use crate::managed_lease::Dequeues;
use crate::mvcc::{KeyRange, MvccView, Query, ReadError};
use crate::state_machine::queue::{claim_range, find_available, item_range};
use crate::sync::Mutex;

/// The state that the clones of a queue handle share.
pub(super) struct SharedQueue {
    pub(super) store: Store,
    /// The prefix of all keys of the queue: its name and "/".
    pub(super) directory: Bytes,
    /// The directory with the prefix of the store handle.
    pub(super) full_directory: Bytes,
    state: Mutex<ConsumerState>,
}

#[derive(Default)]
struct ConsumerState {
    /// The last ticket that was assigned.
    last_ticket: u64,
    /// The waiting consumers, by ticket.
    waiting: BTreeMap<u64, WaitingConsumer>,
    /// The number of pending requests to take an item.
    pending_takes: usize,
}

/// Counts as a pending request to take an item until it is dropped.
pub(super) struct CountedTake {
    pub(super) queue: Arc<SharedQueue>,
}

struct WaitingConsumer {
    is_dequeue: bool,
    /// `None` after the consumer was woken.
    waker: Option<Waker>,
}

/// The position of a consumer among the waiting consumers of a handle.
struct ConsumerSlot<'a> {
    queue: &'a SharedQueue,
    ticket: u64,
    is_dequeue: bool,
}

/// What a consumer that dequeues does after it has waited.
enum DequeueStep<'a> {
    Adopt(PendingDequeue<'a>),
    /// Requests an item. The queue contained an available one, with this key.
    Request(Bytes),
}

impl SharedQueue {
    pub(super) fn new(store: &Store, name: &Bytes) -> Arc<Self> {
        let directory = Bytes::from([name, &b"/"[..]].concat());
        let full_directory =
            store.scope().full_key(directory.clone()).expect("a directory is not empty");
        Arc::new(Self { store: store.clone(), directory, full_directory, state: Mutex::default() })
    }

    /// Fails if the name of the queue is empty.
    pub(super) fn check_name(&self) -> Result<()> {
        let name = self.directory.slice(..self.directory.len() - 1);
        crate::coordination::wait_queue::directory(&name).map(drop)
    }

    /// Dequeues an item, after waiting until there is one.
    pub(super) async fn dequeue(self: &Arc<Self>, request: &TakeRequest) -> Result<TakenItem> {
        let slot = ConsumerSlot::join(self, true);
        loop {
            let mut watcher = None;
            let step = poll_fn(|context| slot.poll_dequeue(&mut watcher, context)).await?;
            let _counted = CountedTake::new(self);
            drop(watcher);
            slot.leave();
            let pending = match step {
                DequeueStep::Adopt(adopted) => adopted,
                DequeueStep::Request(hint) => PendingDequeue::send(self, hint)?,
            };
            if let Some(taken) = request.attempt(pending.receive()).await? {
                return Ok(taken);
            }
        }
    }

    /// Dequeues an item if there is one.
    pub(super) async fn try_dequeue(
        self: &Arc<Self>,
        request: &TakeRequest,
    ) -> Result<Option<TakenItem>> {
        let mut is_recent = false;
        loop {
            let pending = match PendingDequeue::adopt(self) {
                Some(adopted) => adopted,
                None => match self.find_recent(&mut is_recent).await? {
                    Some(hint) => PendingDequeue::send(self, hint)?,
                    None => return Ok(None),
                },
            };
            let _counted = CountedTake::new(self);
            if let Some(taken) = request.attempt(pending.receive()).await? {
                return Ok(Some(taken));
            }
        }
    }

    /// Claims an item, after waiting until there is one.
    pub(super) async fn claim(
        self: &Arc<Self>,
        session_ref: &SessionRef,
        request: &TakeRequest,
    ) -> Result<ClaimedItem> {
        let slot = ConsumerSlot::join(self, false);
        loop {
            let mut watcher = None;
            let hint = poll_fn(|context| slot.poll_item(&mut watcher, context)).await?;
            let pending = PendingClaim::new(self, session_ref, hint)?;
            drop(watcher);
            slot.leave();
            if let Some(claimed) = request.attempt(pending.run()).await? {
                return Ok(claimed);
            }
        }
    }

    /// Claims an item if there is one.
    pub(super) async fn try_claim(
        self: &Arc<Self>,
        session_ref: &SessionRef,
        request: &TakeRequest,
    ) -> Result<Option<ClaimedItem>> {
        let mut is_recent = false;
        while let Some(hint) = self.find_recent(&mut is_recent).await? {
            let pending = PendingClaim::new(self, session_ref, hint)?;
            if let Some(claimed) = request.attempt(pending.run()).await? {
                return Ok(Some(claimed));
            }
        }
        Ok(None)
    }

    /// Returns the key of an available item. `None` is linearizable.
    ///
    /// `is_recent` is whether this member has applied all writes from before the consumer's call.
    /// It is true afterwards, because the consumer sends a request if there is an item.
    async fn find_recent(&self, is_recent: &mut bool) -> Result<Option<Bytes>> {
        let (_, hint) = self.find_available(0)?;
        if std::mem::replace(is_recent, true) || hint.is_some() {
            return Ok(hint);
        }
        self.store.get(self.directory.clone()).await?;
        Ok(self.find_available(0)?.1)
    }

    pub(super) fn dequeues(&self) -> &Arc<Dequeues> {
        &self.store.node().lease_releases().dequeues
    }

    /// Returns the key of the first available item in the state of this member, and its revision.
    ///
    /// Returns no key if all available items may be taken by the pending requests.
    fn find_available(&self, pending_takes: usize) -> Result<(Revision, Option<Bytes>)> {
        let queue = &self.full_directory;
        self.store.node().reader()?.view(|view| {
            let is_sufficient = pending_takes == 0 || count_available(view, queue)? > pending_takes;
            let max = if is_sufficient { usize::MAX } else { 0 };
            let first = find_available(view, queue, b"", max, &mut 0)?;
            Ok((view.revision(), first.map(|kv| Bytes::copy_from_slice(kv.key()))))
        })
    }

    /// Watches for changes after `revision`.
    fn watch(&self, revision: Revision) -> Result<Watcher> {
        self.store.watch(self.full_range()).from_revision(revision.next()).start()
    }

    pub(super) fn full_range(&self) -> KeyRange {
        KeyRange::prefix(self.directory.clone())
    }

    /// Changes the state, and then wakes the first consumer and the first one that dequeues.
    fn update(&self, change: impl FnOnce(&mut ConsumerState)) {
        let mut state = self.state.lock();
        change(&mut state);
        let first = state.waiting.values_mut().next().and_then(|first| first.waker.take());
        let first_dequeue = state.waiting.values_mut().find(|consumer| consumer.is_dequeue);
        let first_dequeue = first_dequeue.and_then(|consumer| consumer.waker.take());
        drop(state);
        let wakers: Vec<Waker> = first.into_iter().chain(first_dequeue).collect();
        contain_panics("a waker", wakers, Waker::wake);
    }
}

impl CountedTake {
    /// Counts a request. No consumer can continue because of that.
    pub(super) fn new(queue: &Arc<SharedQueue>) -> Self {
        queue.state.lock().pending_takes += 1;
        Self { queue: Arc::clone(queue) }
    }
}

impl Drop for CountedTake {
    fn drop(&mut self) {
        self.queue.update(|state| state.pending_takes -= 1);
    }
}

/// Returns the number of items without a claim.
///
/// The result is inexact if the directory contains other keys, or claims on items that no longer
/// exist. It only serves to avoid needless requests while others are pending.
fn count_available(view: &MvccView<'_>, queue: &[u8]) -> Result<usize, ReadError> {
    let count = |range| -> Result<u64, ReadError> {
        Ok(view.query(&Query { count_only: true, ..Query::new(range) })?.count)
    };
    let available = count(item_range(queue))?.saturating_sub(count(claim_range(queue))?);
    Ok(usize::try_from(available).unwrap_or(usize::MAX))
}

impl<'a> ConsumerSlot<'a> {
    fn join(queue: &'a SharedQueue, is_dequeue: bool) -> Self {
        let mut state = queue.state.lock();
        state.last_ticket += 1;
        Self { queue, ticket: state.last_ticket, is_dequeue }
    }

    /// Adds the consumer to the waiting ones, or replaces its waker.
    fn register(&self, state: &mut ConsumerState, context: &Context<'_>) {
        let waker = Some(context.waker().clone());
        let consumer = WaitingConsumer { is_dequeue: self.is_dequeue, waker };
        state.waiting.insert(self.ticket, consumer);
    }

    /// Waits until this consumer can adopt a request or send its own.
    fn poll_dequeue(
        &self,
        watcher: &mut Option<Watcher>,
        context: &mut Context<'_>,
    ) -> Poll<Result<DequeueStep<'a>>> {
        let mut state = self.queue.state.lock();
        self.register(&mut state, context);
        let first = state.waiting.iter().find(|(_, consumer)| consumer.is_dequeue);
        let is_first = first.is_some_and(|(ticket, _)| *ticket == self.ticket);
        drop(state);
        if is_first && let Some(adopted) = PendingDequeue::adopt(self.queue) {
            return Poll::Ready(Ok(DequeueStep::Adopt(adopted)));
        }
        self.poll_item(watcher, context).map_ok(DequeueStep::Request)
    }

    /// Waits until this consumer can request an item. Returns the key of an available one.
    fn poll_item(
        &self,
        watcher: &mut Option<Watcher>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Bytes>> {
        loop {
            let mut state = self.queue.state.lock();
            // Every later change of the state wakes this consumer, if it may continue then.
            self.register(&mut state, context);
            let is_first = state.waiting.keys().next() == Some(&self.ticket);
            let pending_takes = state.pending_takes;
            drop(state);
            if !is_first {
                return Poll::Pending;
            }
            let (revision, hint) = self.queue.find_available(pending_takes)?;
            if let Some(hint) = hint {
                return Poll::Ready(Ok(hint));
            }
            let changes = match watcher {
                Some(watcher) => watcher,
                None => watcher.insert(self.queue.watch(revision)?),
            };
            ready!(changes.poll_event(context, &|_| true))?;
            *watcher = None;
        }
    }

    /// Stops waiting, so that the next consumer can become the first.
    fn leave(&self) {
        self.queue.update(|state| drop(state.waiting.remove(&self.ticket)));
    }
}

impl Drop for ConsumerSlot<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
