//! The consumers that share a queue handle.
//!
//! Each consumer receives a number, its ticket, and the waiting consumers are ordered by ticket.
//! Only the first one reads the queue and watches it. If there are more items than pending requests
//! to take one, the first consumer stops waiting and sends another request. The next consumer then
//! becomes the first. So a new item wakes one consumer and causes one request.
//!
//! On a client, the first consumer asks its member instead. The member treats all clients that wait
//! for a queue as the consumers of one handle ([`SharedQueue::reserve`]).
//!
//! The first consumer that dequeues also adopts the requests of dropped consumers (`dequeue.rs`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;

use super::claim::{ItemClaim, PendingClaim};
use super::dequeue::PendingDequeue;
use super::enqueue::{Enqueue, EnqueueMethod};
use super::take::{TakeRequest, TakenItem};
use crate::api::call::MethodCall;
use crate::api::watch::Watcher;
use crate::api::{SessionRef, Store};
use crate::application_code::contain_panics;
use crate::error::{Error, Result};
use crate::ids::Revision;
use crate::managed_lease::{Dequeues, ItemWait};
use crate::mvcc::KeyRange;
use crate::state_machine::Command;
use crate::state_machine::queue::{TakeCommand, item_range};
use crate::sync::Mutex;

/// The state that the clones of a queue handle share.
pub(crate) struct SharedQueue {
    pub(crate) store: Store,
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
    /// On a client, the request that waits for an item. It exists only while consumers wait.
    item_wait: Option<ItemWait>,
}

/// Counts as a pending request to take an item until it is dropped.
pub(crate) struct CountedTake {
    pub(super) queue: Arc<SharedQueue>,
}

struct WaitingConsumer {
    is_dequeue: bool,
    /// `None` after the consumer was woken.
    waker: Option<Waker>,
}

/// The position of a consumer among the waiting consumers of a handle.
struct ConsumerSlot<'a> {
    queue: &'a Arc<SharedQueue>,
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
    pub(crate) fn new(store: &Store, name: &Bytes) -> Arc<Self> {
        let directory = Bytes::from([name, &b"/"[..]].concat());
        let full_directory =
            store.scope().full_key(directory.clone()).expect("a directory is not empty");
        Arc::new(Self { store: store.clone(), directory, full_directory, state: Mutex::default() })
    }

    /// Fails if the name of the queue is empty.
    pub(crate) fn check_name(&self) -> Result<()> {
        if self.directory.len() == 1 {
            return Err(Error::invalid("the name is empty: a name has at least one byte"));
        }
        Ok(())
    }

    /// Fails unless the handle may take items.
    ///
    /// A consumer may never send a request: it can wait, or adopt the request of another handle.
    fn check_access(&self) -> Result<()> {
        let queue = self.full_directory.clone();
        let take = TakeCommand { queue, hint: Bytes::new(), claim: None };
        self.store.scope().check_command(&Command::Take(take))
    }

    /// Creates a request that adds an item. It fails with the error in `value`, if there is one.
    pub(crate) fn enqueue(&self, priority: u16, value: Result<Bytes>) -> Enqueue {
        let directory = self.check_name().map(|()| self.full_directory.clone());
        let method = EnqueueMethod::new(directory, priority, value);
        Enqueue { call: MethodCall::new(&self.store, method) }
    }

    /// Waits for the turn of a consumer that sends its own request, such as a client.
    ///
    /// Returns the key of an available item. The next consumer continues only if there is a further
    /// item, or after the [`CountedTake`] is dropped.
    pub(crate) async fn reserve(self: &Arc<Self>) -> Result<(Bytes, CountedTake)> {
        let (slot, mut watcher) = (ConsumerSlot::join(self, false), None);
        let hint = poll_fn(|context| slot.poll_item(&mut watcher, context)).await?;
        Ok((hint, CountedTake::new(self)))
    }

    /// Dequeues an item, after waiting until there is one.
    pub(crate) async fn dequeue(self: &Arc<Self>, request: &TakeRequest) -> Result<TakenItem> {
        self.check_access()?;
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
    pub(crate) async fn try_dequeue(
        self: &Arc<Self>,
        request: &TakeRequest,
    ) -> Result<Option<TakenItem>> {
        self.check_access()?;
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
    pub(crate) async fn claim(
        self: &Arc<Self>,
        session_ref: &SessionRef,
        request: &TakeRequest,
    ) -> Result<ItemClaim> {
        self.check_access()?;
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
    pub(crate) async fn try_claim(
        self: &Arc<Self>,
        session_ref: &SessionRef,
        request: &TakeRequest,
    ) -> Result<Option<ItemClaim>> {
        self.check_access()?;
        let mut is_recent = false;
        while let Some(hint) = self.find_recent(&mut is_recent).await? {
            let pending = PendingClaim::new(self, session_ref, hint)?;
            if let Some(claimed) = request.attempt(pending.run()).await? {
                return Ok(Some(claimed));
            }
        }
        Ok(None)
    }

    pub(super) fn dequeues(&self) -> &Arc<Dequeues> {
        &self.store.backend().lease_releases().dequeues
    }

    /// Watches for changes after `revision`.
    fn watch(&self, revision: Revision) -> Result<Watcher> {
        self.store.watch(self.full_range()).from_revision(revision.next()).start()
    }

    pub(crate) fn full_range(&self) -> KeyRange {
        KeyRange::prefix(self.directory.clone())
    }

    /// Returns the range of the items, without their claims.
    pub(crate) fn item_range(&self) -> KeyRange {
        item_range(&self.directory)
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

/// Wakes the first consumer, which may have changed since the waker was registered.
impl Wake for SharedQueue {
    fn wake(self: Arc<Self>) {
        self.update(|_| ());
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

impl<'a> ConsumerSlot<'a> {
    fn join(queue: &'a Arc<SharedQueue>, is_dequeue: bool) -> Self {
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
        if self.queue.store.is_client() {
            return self.poll_member(context);
        }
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
            let (revision, hint) = self.queue.find_local(pending_takes)?;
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

    /// Waits until this consumer is the first, and the member of the client has an item for it.
    fn poll_member(&self, context: &mut Context<'_>) -> Poll<Result<Bytes>> {
        let (waker, mut started) = (Waker::from(Arc::clone(self.queue)), None);
        loop {
            let mut state = self.queue.state.lock();
            self.register(&mut state, context);
            if state.waiting.keys().next() != Some(&self.ticket) {
                return Poll::Pending;
            }
            if let Some(mut wait) = state.item_wait.take().or_else(|| started.take()) {
                let hint = Pin::new(&mut wait.0).poll(&mut Context::from_waker(&waker));
                state.item_wait = hint.is_pending().then_some(wait);
                return hint;
            }
            // A submission can deliver responses, which wake consumers.
            drop(state);
            started = Some(self.queue.start_item_wait()?);
        }
    }

    /// Stops waiting, so that the next consumer can become the first.
    fn leave(&self) {
        let mut unneeded = None;
        self.queue.update(|state| {
            state.waiting.remove(&self.ticket);
            unneeded = state.item_wait.take_if(|_| state.waiting.is_empty());
        });
        if let Some(wait) = unneeded.filter(|_| self.is_dequeue) {
            let SharedQueue { store, full_directory, .. } = &**self.queue;
            self.queue.dequeues().abandon_wait(store.now(), full_directory, wait);
        }
    }
}

impl Drop for ConsumerSlot<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
