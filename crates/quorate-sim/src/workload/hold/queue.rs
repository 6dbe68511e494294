//! Random use of queues: one client enqueues items, and the others take them.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use super::ask::WAITS_AT_MOST;
use super::{Held, Holder, Place, Shared};
use crate::check::queue::{Item, Told, done_key};
use crate::held::{Boot, Guard, seen_by};
use crate::rare_paths::RarePath;
use crate::workload::waker::within;
use quorate::queue::{ClaimedItem, PriorityQueue, Queue, QueueItem};
use quorate::{Error, Op, Result, Revision, Session};

/// The number of queues of each kind.
const NAMES: u64 = 2;

/// The number of priorities. It is small, so that items often have the same priority.
const PRIORITIES: u64 = 4;

/// A queue handle, which several clients of a process can share.
#[derive(Clone)]
pub(super) struct Handle {
    boot: Boot,
    queue: Bytes,
    /// The revision of the member when the handle was created. Its users have read nothing older.
    since: Revision,
    what: What,
}

#[derive(Clone)]
enum What {
    Plain(Queue),
    Ranked(PriorityQueue),
}

type Call<T> = Pin<Box<dyn Future<Output = Result<T>> + Send>>;

impl What {
    fn dequeue(&self, waits: bool, timeout: Duration) -> Call<Option<QueueItem>> {
        match (self, waits) {
            (Self::Plain(queue), true) => some(queue.dequeue()),
            (Self::Ranked(queue), true) => some(queue.dequeue()),
            (Self::Plain(queue), false) => Box::pin(queue.try_dequeue().timeout(timeout)),
            (Self::Ranked(queue), false) => Box::pin(queue.try_dequeue().timeout(timeout)),
        }
    }

    fn claim(
        &self,
        session: &Session,
        waits: bool,
        timeout: Duration,
    ) -> Call<Option<ClaimedItem>> {
        match (self, waits) {
            (Self::Plain(queue), true) => some(queue.claim(session)),
            (Self::Ranked(queue), true) => some(queue.claim(session)),
            (Self::Plain(queue), false) => Box::pin(queue.try_claim(session).timeout(timeout)),
            (Self::Ranked(queue), false) => Box::pin(queue.try_claim(session).timeout(timeout)),
        }
    }
}

fn some<T>(call: impl Future<Output = Result<T>> + Send + 'static) -> Call<Option<T>> {
    Box::pin(async move { call.await.map(Some) })
}

/// Records that a client waits at a queue or barrier, until it is dropped.
pub(super) struct WaitingClient(Arc<Shared>, Bytes);

impl WaitingClient {
    pub(super) fn new(shared: &Arc<Shared>, queue: &Bytes) -> Self {
        shared.waiting.lock().push(queue.clone());
        Self(Arc::clone(shared), queue.clone())
    }
}

impl Drop for WaitingClient {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        let place = waiting.iter().position(|queue| *queue == self.1);
        place.into_iter().for_each(|place| drop(waiting.swap_remove(place)));
    }
}

impl Holder {
    // ---- enqueueing

    /// Enqueues an item from time to time.
    ///
    /// After the other clients have stopped starting new operations, this client serves those that
    /// still wait: it enqueues items for them and releases their barriers.
    pub(super) async fn feed(mut self) {
        let clock = self.cluster.clock();
        while clock.now() < self.holders.until + WAITS_AT_MOST && !self.cluster.has_failed() {
            let queue = if clock.now() < self.holders.until {
                self.pause(Duration::from_secs(1)).await;
                Some(self.queue())
            } else if self.shared.busy.load(Ordering::Relaxed) == 0 {
                return;
            } else {
                self.pause(Duration::from_millis(200)).await;
                let waiting = self.shared.waiting.lock().clone();
                self.rng.pick(&waiting).cloned()
            };
            let (Some(queue), Some(place)) = (queue, self.place()) else { continue };
            if self.let_pass(&place, &queue).await {
                continue;
            }
            self.enqueue(&place, &queue, None).await;
        }
    }

    async fn enqueue(&mut self, place: &Place, queue: &Bytes, session: Option<&Session>) {
        let value = Bytes::from(self.value());
        let timeout = self.holders.timeout;
        self.checks.record(|it| it.queues.enqueues(queue, value.clone(), session.is_some()));
        let call = match what(place, queue) {
            What::Plain(queue) => queue.enqueue(value.clone()),
            What::Ranked(queue) => {
                let priority = u16::try_from(self.rng.below(PRIORITIES)).unwrap_or_default();
                queue.enqueue(priority, value.clone())
            }
        };
        let call = match session {
            Some(session) => call.session(session),
            None => call,
        };
        let done = if value.last().is_some_and(|byte| byte % 2 == 0) {
            place.store.txn().then(call).timeout(timeout).await.map(|done| done.header.revision)
        } else {
            call.timeout(timeout).await.map(|done| done.revision)
        };
        let told = told(done);
        self.checks.record(|it| it.queues.enqueued(&value, told));
    }

    // ---- taking items

    fn queue(&mut self) -> Bytes {
        self.rng.pick(&queue_names()).cloned().unwrap_or_default()
    }

    /// Returns a queue handle of this process, usually one that other clients use too.
    fn handle(&mut self, place: &Place) -> Handle {
        let queue = self.queue();
        let mut handles = self.shared.handles.lock();
        handles.retain(|handle| self.cluster.is_running(handle.boot));
        let same = |it: &&Handle| it.boot == place.boot && it.queue == queue;
        if let Some(handle) = handles.iter().find(same).filter(|_| self.rng.chance(700_000)) {
            return handle.clone();
        }
        let (since, what) = (seen_by(&place.store), what(place, &queue));
        let handle = Handle { boot: place.boot, queue, since, what };
        handles.push(handle.clone());
        handle
    }

    /// Dequeues or claims an item, or enqueues one that is deleted when the session ends.
    pub(super) async fn consume(&mut self, held: &mut Held) {
        held.has_waited = true;
        let place = held.place.clone();
        let handle = self.handle(&place);
        match self.rng.below(10) {
            0 => self.enqueue(&place, &handle.queue, Some(&held.session)).await,
            1..5 => self.dequeue(handle).await,
            _ => self.claim(held, handle).await,
        }
    }

    async fn dequeue(&mut self, handle: Handle) {
        let Handle { queue, since, what, .. } = handle;
        let waits = self.rng.chance(700_000);
        let call = what.dequeue(waits, self.holders.timeout);
        if waits && since.get() % 4 == 0 {
            // Gives up while the write is pending, so that the item returns or is adopted.
            let call = within(&self.cluster.clock(), Duration::from_micros(200), call).await;
            return self.check_dequeued(&queue, since, call);
        }
        let result = self.wait_for_item(&queue, call).await;
        self.check_dequeued(&queue, since, result);
    }

    /// Checks the result of a dequeue, which is `None` if the call was dropped.
    fn check_dequeued(
        &self,
        queue: &Bytes,
        since: Revision,
        result: Option<Result<Option<QueueItem>>>,
    ) {
        match result {
            Some(Ok(Some(item))) => {
                let item = item_of(queue, item);
                self.checks.check(|it, model| it.queues.taken(model, &item, since));
            }
            Some(Ok(None)) => {}
            Some(Err(error)) if !error.is_unknown() => {}
            // An item may have been dequeued. It is lost if the member crashes before it has
            // returned the item, or does not learn the outcome of its write.
            Some(Err(_)) | None => {
                self.cluster.reached(RarePath::DequeueUnknown);
                self.checks.record(|it| it.queues.doubt(queue));
            }
        }
    }

    /// Waits for an item. The client in `feed` enqueues one in the end.
    async fn wait_for_item<T>(&mut self, queue: &Bytes, call: Call<T>) -> Option<Result<T>> {
        let leaves = self.rng.chance(250_000);
        let limit = self.rng.span(Duration::ZERO, self.holders.kept);
        let limit = if leaves { limit } else { WAITS_AT_MOST };
        let waiting = WaitingClient::new(&self.shared, queue);
        let given = within(&self.cluster.clock(), limit, call).await;
        drop(waiting);
        if given.is_none() && !leaves {
            let queue = queue.escape_ascii();
            self.cluster.fail(format!("REC-40: a client waits for {queue} and gets no item"));
        }
        given
    }

    async fn claim(&mut self, held: &mut Held, handle: Handle) {
        let Handle { queue, what, .. } = handle;
        // A claim always starts now. A dequeue may return an item that an earlier, dropped call at
        // the same member has taken.
        let since = seen_by(&held.place.store);
        let waits = self.rng.chance(700_000);
        let call = what.claim(&held.session, waits, self.holders.timeout);
        let claimed = match self.wait_for_item(&queue, call).await {
            Some(Ok(Some(claimed))) => Arc::new(claimed),
            Some(Err(error)) => return self.refused(held, &error),
            Some(Ok(None)) | None => return,
        };
        let (item, token) = (item_of(&queue, claimed.item().clone()), claimed.token());
        self.note(|| format!("has claimed {item:?} with token {token}"));
        let whose = held.holder();
        let relied: Arc<dyn Guard> = Arc::<ClaimedItem>::clone(&claimed);
        self.checks.claimed(&item, since, whose, &relied);
        drop(relied);
        self.deal_with(held, item, claimed).await;
    }

    async fn deal_with(&mut self, held: &mut Held, item: Item, claimed: Arc<ClaimedItem>) {
        let (ttl, mut was_lost) = (held.session.ttl(), false);
        for _ in 0..=self.rng.below(3) {
            let (over, lost) = (self.looks(held), claimed.is_lost());
            if (over || was_lost) && !lost {
                self.cluster.fail(format!("REC-40: {claimed:?} is valid after a loss"));
            }
            was_lost = lost;
            self.checks.check_conflicts();
            match self.rng.below(4) {
                0 => self.stop(held, ttl).await,
                1 => self.pause(ttl / 2).await,
                _ => {}
            }
        }
        if self.rng.chance(150_000) {
            held.leaks = true;
            return self.leaked.push(claimed);
        }
        let Ok(claimed) = Arc::try_unwrap(claimed) else {
            return self.cluster.fail("a claim is still in use");
        };
        let timeout = self.holders.timeout;
        match self.rng.below(6) {
            0 => drop(claimed),
            1 => drop(claimed.release().timeout(timeout).await),
            _ => {
                let token = claimed.token();
                let done = Bytes::from(format!("{token} {}", self.value()));
                let put = Op::put(within_scope(done_key(&item.queue), &item.queue), done.clone());
                self.checks.record(|it| it.queues.acks(item, token, done.clone()));
                let acked = claimed.ack().then(put).timeout(timeout).await;
                if acked.as_ref().is_err_and(Error::is_lost) {
                    self.cluster.reached(RarePath::AckTooLate);
                }
                self.checks.record(|it| it.queues.acked(&done, told(acked.map(|_| ()))));
            }
        }
    }
}

/// Returns the names of all queues.
pub(crate) fn queue_names() -> Vec<Bytes> {
    let of = |kind| (0..NAMES).map(move |number| Bytes::from(format!("k/{kind}/{number}")));
    of("jobs").chain(of("urgent")).collect()
}

/// Returns whether the queue has priorities.
pub(crate) fn is_ranked(queue: &Bytes) -> bool {
    queue.starts_with(b"k/urgent/")
}

fn what(place: &Place, queue: &Bytes) -> What {
    if !is_ranked(queue) {
        return What::Plain(place.store.queue(queue.clone()));
    }
    let name = within_scope(queue.clone(), queue);
    What::Ranked(place.store.scoped("k/").priority_queue(name))
}

/// Returns a key as the handle of its queue names it. Handles of priority queues have a scope.
fn within_scope(key: Bytes, queue: &Bytes) -> Bytes {
    if is_ranked(queue) { key.slice(2..) } else { key }
}

fn item_of(queue: &Bytes, item: QueueItem) -> Item {
    let QueueItem { revision, priority, value, .. } = item;
    Item { queue: queue.clone(), revision, priority, value }
}

/// Returns the result of a call, or whether a failed call had an effect.
fn told<T>(done: Result<T, Error>) -> Told<T> {
    match done {
        Ok(done) => Told::Done(done),
        Err(error) if error.is_unknown() => Told::Unknown,
        Err(_) => Told::Not,
    }
}
