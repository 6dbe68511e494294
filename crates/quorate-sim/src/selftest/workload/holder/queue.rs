//! Random use of queues: one client enqueues items, and the others take them.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::request::MAX_WAIT;
use super::{Endpoint, HeldSession, Holder, SharedByHolders};
use crate::check::queue::{CallOutcome, ReceivedItem, done_key};
use crate::coverage::RarePath;
use crate::selftest::holder_checks::{Guard, ProcessId};
use crate::selftest::workload::waker::with_timeout;
use quorate::queue::{ClaimedItem, PriorityQueue, Queue, QueueItem};
use quorate::{Error, Op, Result, Session};

/// The number of queues of each kind.
const QUEUES_PER_KIND: u64 = 2;

/// The number of priorities. It is small, so that items often have the same priority.
const PRIORITIES: u64 = 4;

/// A queue handle, which several clients of a process can share.
#[derive(Clone)]
pub(super) struct SharedQueueHandle {
    process: ProcessId,
    queue: Bytes,
    inner: EitherQueue,
}

#[derive(Clone)]
enum EitherQueue {
    Fifo(Queue),
    Priority(PriorityQueue),
}

type BoxedCall<T> = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

impl EitherQueue {
    fn dequeue(&self, waits: bool, timeout: Duration) -> BoxedCall<Option<QueueItem>> {
        match (self, waits) {
            (Self::Fifo(queue), true) => box_with_some(queue.dequeue()),
            (Self::Priority(queue), true) => box_with_some(queue.dequeue()),
            (Self::Fifo(queue), false) => Box::pin(queue.try_dequeue().timeout(timeout)),
            (Self::Priority(queue), false) => Box::pin(queue.try_dequeue().timeout(timeout)),
        }
    }

    fn claim(
        &self,
        session: &Session,
        waits: bool,
        timeout: Duration,
    ) -> BoxedCall<Option<ClaimedItem>> {
        match (self, waits) {
            (Self::Fifo(queue), true) => box_with_some(queue.claim(session)),
            (Self::Priority(queue), true) => box_with_some(queue.claim(session)),
            (Self::Fifo(queue), false) => Box::pin(queue.try_claim(session).timeout(timeout)),
            (Self::Priority(queue), false) => Box::pin(queue.try_claim(session).timeout(timeout)),
        }
    }
}

fn box_with_some<T>(
    call: impl Future<Output = Result<T>> + Send + 'static,
) -> BoxedCall<Option<T>> {
    Box::pin(async move { call.await.map(Some) })
}

/// Marks a client as waiting at a queue or barrier. Dropping the value removes the mark.
pub(super) struct WaitingClient(Arc<SharedByHolders>, Bytes);

impl WaitingClient {
    pub(super) fn new(shared: &Arc<SharedByHolders>, queue: &Bytes) -> Self {
        shared.waiting.lock().push(queue.clone());
        Self(Arc::clone(shared), queue.clone())
    }
}

impl Drop for WaitingClient {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        let member = waiting.iter().position(|queue| *queue == self.1);
        member.into_iter().for_each(|member| drop(waiting.swap_remove(member)));
    }
}

impl Holder {
    // ---- enqueueing

    /// Enqueues an item from time to time.
    ///
    /// After the other clients have stopped starting new operations, this client unblocks the
    /// clients that still wait: it enqueues items for them and releases their barriers.
    pub(super) async fn produce(mut self) {
        let clock = self.cluster.clock();
        while clock.now() < self.workload.until + MAX_WAIT && !self.cluster.has_failed() {
            let queue = if clock.now() < self.workload.until {
                self.pause(Duration::from_secs(1)).await;
                Some(self.draw_queue())
            } else if self.shared.active_clients.load(Ordering::Relaxed) == 0 {
                return;
            } else {
                self.pause(Duration::from_millis(200)).await;
                let waiting = self.shared.waiting.lock().clone();
                self.rng.pick(&waiting).cloned()
            };
            let (Some(queue), Some(member)) = (queue, self.draw_endpoint()) else { continue };
            if self.release_if_barrier(&member, &queue).await {
                continue;
            }
            self.enqueue(&member, &queue, None).await;
        }
    }

    async fn enqueue(&mut self, member: &Endpoint, queue: &Bytes, session: Option<&Session>) {
        let value = Bytes::from(self.value());
        let timeout = self.workload.timeout;
        self.checks.record(|it| it.queues.begin_enqueue(queue, value.clone(), session.is_some()));
        let call = match open_queue(member, queue) {
            EitherQueue::Fifo(queue) => queue.enqueue(value.clone()),
            EitherQueue::Priority(queue) => {
                let priority = u16::try_from(self.rng.below(PRIORITIES)).unwrap_or_default();
                queue.enqueue(priority, value.clone())
            }
        };
        let call = match session {
            Some(session) => call.session(session),
            None => call,
        };
        let done = if value.last().is_some_and(|byte| byte % 2 == 0) {
            member.store.txn().then(call).timeout(timeout).await.map(|done| done.header.revision)
        } else {
            call.timeout(timeout).await.map(|done| done.revision)
        };
        let outcome = outcome_of(done);
        self.checks.record(|it| it.queues.end_enqueue(&value, outcome));
    }

    // ---- taking items

    fn draw_queue(&mut self) -> Bytes {
        self.rng.pick(&queue_names()).cloned().unwrap_or_default()
    }

    /// Returns a queue handle of this process, usually shared with other clients.
    fn draw_queue_handle(&mut self, member: &Endpoint) -> SharedQueueHandle {
        let queue = self.draw_queue();
        let mut handles = self.shared.handles.lock();
        handles.retain(|handle| self.cluster.is_running(handle.process));
        let same = |it: &&SharedQueueHandle| it.process == member.process && it.queue == queue;
        if let Some(handle) = handles.iter().find(same).filter(|_| self.rng.chance(700_000)) {
            return handle.clone();
        }
        let inner = open_queue(member, &queue);
        let handle = SharedQueueHandle { process: member.process, queue, inner };
        handles.push(handle.clone());
        handle
    }

    /// Dequeues or claims an item, or enqueues an item that is deleted when the session ends.
    pub(super) async fn consume(&mut self, held: &mut HeldSession) {
        held.has_waited = true;
        let member = held.member.clone();
        let handle = self.draw_queue_handle(&member);
        match self.rng.below(10) {
            0 => self.enqueue(&member, &handle.queue, Some(&held.session)).await,
            1..5 => self.dequeue(handle).await,
            _ => self.claim(held, handle).await,
        }
    }

    async fn dequeue(&mut self, handle: SharedQueueHandle) {
        let SharedQueueHandle { queue, inner, .. } = handle;
        let waits = self.rng.chance(700_000);
        let call = inner.dequeue(waits, self.workload.timeout);
        if waits && self.rng.chance(250_000) {
            // Drop the call while its write is pending. The member must then put the item back or
            // pass it to a later dequeue.
            let call = with_timeout(&self.cluster.clock(), Duration::from_micros(200), call).await;
            return self.check_dequeued(&queue, call);
        }
        let result = self.wait_for_item(&queue, call).await;
        self.check_dequeued(&queue, result);
    }

    /// Checks the result of a dequeue, which is `None` if the call was dropped.
    fn check_dequeued(&self, queue: &Bytes, result: Option<Result<Option<QueueItem>>>) {
        match result {
            Some(Ok(Some(item))) => {
                let item = item_of(queue, item);
                self.checks.check(|it, model| it.queues.check_taken(model, &item));
            }
            Some(Ok(None)) => {}
            Some(Err(error)) if !error.is_unknown() => {}
            // The call may have dequeued an item. That item is lost if the member crashes before
            // returning it, or if the member never learns the outcome of the write.
            Some(Err(_)) | None => {
                self.cluster.record_rare_path(RarePath::DequeueUnknown);
                self.checks.record(|it| it.queues.record_unknown_dequeue(queue));
            }
        }
    }

    /// Waits for an item. The producer (`produce`) eventually enqueues an item.
    async fn wait_for_item<T>(&mut self, queue: &Bytes, call: BoxedCall<T>) -> Option<Result<T>> {
        let gives_up = self.rng.chance(250_000);
        let limit = self.rng.duration(Duration::ZERO, self.workload.max_session_time);
        let limit = if gives_up { limit } else { MAX_WAIT };
        let waiting = WaitingClient::new(&self.shared, queue);
        let result = with_timeout(&self.cluster.clock(), limit, call).await;
        drop(waiting);
        if result.is_none() && !gives_up {
            let queue = queue.escape_ascii();
            self.cluster.fail(format!("REC-40: a client waits for {queue} and gets no item"));
        }
        result
    }

    async fn claim(&mut self, held: &mut HeldSession, handle: SharedQueueHandle) {
        let SharedQueueHandle { queue, inner, .. } = handle;
        let waits = self.rng.chance(700_000);
        let call = inner.claim(&held.session, waits, self.workload.timeout);
        let claimed = match self.wait_for_item(&queue, call).await {
            Some(Ok(Some(claimed))) => Arc::new(claimed),
            Some(Err(error)) => return self.check_error(held, &error),
            Some(Ok(None)) | None => return,
        };
        let (item, token) = (item_of(&queue, claimed.item().clone()), claimed.token());
        self.note(|| format!("has claimed {item:?} with token {token}"));
        let holder = held.holder();
        let shared_guard: Arc<dyn Guard> = Arc::<ClaimedItem>::clone(&claimed);
        self.checks.check_claimed(&item, holder, &shared_guard);
        drop(shared_guard);
        self.process_item(held, item, claimed).await;
    }

    async fn process_item(
        &mut self,
        held: &mut HeldSession,
        item: ReceivedItem,
        claimed: Arc<ClaimedItem>,
    ) {
        let (ttl, mut was_lost) = (held.session.ttl(), false);
        for _ in 0..=self.rng.below(3) {
            let (is_session_lost, lost) = (self.check_session(held), claimed.is_lost());
            if (is_session_lost || was_lost) && !lost {
                self.cluster.fail(format!("REC-40: {claimed:?} is valid after a loss"));
            }
            was_lost = lost;
            self.checks.check_conflicts();
            match self.rng.below(4) {
                0 => self.pause_process(held, ttl).await,
                1 => self.pause(ttl / 2).await,
                _ => {}
            }
        }
        if self.rng.chance(150_000) {
            held.has_leaked_key = true;
            return self.leaked.push(claimed);
        }
        let Ok(claimed) = Arc::try_unwrap(claimed) else {
            return self.cluster.fail("a claim is still in use");
        };
        let timeout = self.workload.timeout;
        match self.rng.below(6) {
            0 => drop(claimed),
            1 => drop(claimed.release().timeout(timeout).await),
            _ => {
                let token = claimed.token();
                let done = Bytes::from(format!("{token} {}", self.value()));
                let put = Op::put(within_scope(done_key(&item.queue), &item.queue), done.clone());
                self.checks.record(|it| it.queues.begin_ack(item, token, done.clone()));
                let acked = claimed.ack().then(put).timeout(timeout).await;
                if acked.as_ref().is_err_and(Error::is_lost) {
                    self.cluster.record_rare_path(RarePath::AckTooLate);
                }
                self.checks.record(|it| it.queues.end_ack(&done, outcome_of(acked.map(|_| ()))));
            }
        }
    }
}

/// Returns the names of all queues.
pub(crate) fn queue_names() -> Vec<Bytes> {
    let of =
        |kind| (0..QUEUES_PER_KIND).map(move |number| Bytes::from(format!("k/{kind}/{number}")));
    of("jobs").chain(of("urgent")).collect()
}

/// Returns whether the queue has priorities.
pub(crate) fn is_priority_queue(queue: &Bytes) -> bool {
    queue.starts_with(b"k/urgent/")
}

fn open_queue(member: &Endpoint, queue: &Bytes) -> EitherQueue {
    if !is_priority_queue(queue) {
        return EitherQueue::Fifo(member.store.queue(queue.clone()));
    }
    let name = within_scope(queue.clone(), queue);
    EitherQueue::Priority(member.store.scoped("k/").priority_queue(name))
}

/// Returns `key` relative to the scope of the queue's handle. Only priority queues use a scope.
fn within_scope(key: Bytes, queue: &Bytes) -> Bytes {
    if is_priority_queue(queue) { key.slice(2..) } else { key }
}

fn item_of(queue: &Bytes, item: QueueItem) -> ReceivedItem {
    let QueueItem { revision, priority, value, .. } = item;
    ReceivedItem { queue: queue.clone(), revision, priority, value }
}

/// Classifies the result of a call as applied, not applied or unknown.
fn outcome_of<T>(done: Result<T, Error>) -> CallOutcome<T> {
    match done {
        Ok(done) => CallOutcome::Applied(done),
        Err(error) if error.is_unknown() => CallOutcome::Unknown,
        Err(_) => CallOutcome::NotApplied,
    }
}
