//! The order of the updates of one key in one process.
//!
//! The updates commit in *rounds*. The first call of a round waits for the turn of the key, and
//! reads the value. Then the calls take the *tail* one at a time: each runs its function on it, and
//! submits an entry whose value becomes the tail. The round closes when no call waits, and ends
//! when all its entries have responses. The calls that have lost or arrived meanwhile form the next
//! round.
//!
//! One entry of a round is the attempt of the whole chain in the queue of the key (`turn.rs`).
//! Without a turn it is the first entry, which must not pass the queue. With a turn it is the last
//! entry, which passes the turn on. Other processes then probably wait, so the next round has only
//! one entry: it takes a new place in the queue, and the other calls need not lose for that.
//!
//! A client needs a round trip for the grant of its turn, and another one for the read. So its next
//! round continues on the value that it has just written, and a busy client has two rounds a turn.
//!
//! The tail goes to any call that is polled, so a call that only waits delays no other. If the
//! holder of the tail or of an entry hangs, the others begin a new round without it.

use std::any::Any;
use std::mem::{replace, take};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, poll_fn, select};

use super::entry::EntryRequest;
use crate::api::Store;
use crate::api::call::BackgroundTask;
use crate::api::retry::pause;
use crate::api::transact::turn::CallTurn;
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::time::{Instant, timeouts};
use crate::base::waker_set::WakerSet;
use crate::error::Result;
use crate::mvcc::KeyValue;
use crate::state_machine::Attempt;
use crate::state_machine::txn::TxnCommandResponse;

/// The size of the largest value on which another update runs. Its entry contains that value too.
const MAX_CHAINED_BYTES: usize = 4 << 10;

/// The size of the entries at which a round closes. It limits what a conflict can cost the log.
const MAX_ROUND_BYTES: usize = 256 << 10;

/// The size of an entry in addition to its keys and values. So a round has at most 1,024 entries.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// The number of entries from which a client expects further calls, and keeps its turn for them.
const BUSY_ROUND_ENTRIES: usize = 8;

/// The running updates of one key. Each call has one reference, and the last one ends the turn.
pub(super) struct Chain {
    /// A handle to the whole store, which submits no entry of a caller.
    store: Store,
    full_key: Bytes,
    state: Mutex<ChainState>,
    wakers: Arc<WakerSet>,
}

struct ChainState {
    round: Round,
    turn: CallTurn,
    /// The number of calls that wait for the tail.
    waiting: usize,
    /// Whether the latest value is too large for a chain.
    is_large: bool,
}

#[derive(Default)]
struct Round {
    /// A call that still works for an earlier round changes nothing in this one.
    number: u64,
    /// `None` until the value has been read.
    tail: Option<SeenValue>,
    /// Whether a call holds the tail.
    is_taken: bool,
    /// Whether the round accepts no further call.
    is_closed: bool,
    /// The number of entries without a response.
    pending: usize,
    bytes: usize,
    /// When the read of the value has begun.
    began_at: Instant,
    /// When a call has last taken the tail, submitted an entry, or received a response.
    progress_at: Instant,
    /// Whether the chain was in the queue of its key when the round began.
    has_turn: bool,
    follows_turn: bool,
    /// Whether the turn continues in the next round, if that begins immediately.
    keeps_turn: bool,
    /// Whether an entry is the attempt of the chain.
    has_attempt: bool,
    /// Whether the next round must read the value: an entry has failed, or the value is large.
    needs_read: bool,
    /// The latest write of the round that has committed.
    written: Option<SeenValue>,
    /// These tasks wait for the responses whose callers have gone.
    orphans: Vec<BackgroundTask>,
}

/// The value on which a function runs.
#[derive(Clone)]
pub(super) struct SeenValue {
    /// `None` if the key does not exist.
    pub(super) value: Option<Bytes>,
    /// Whether the round has read the value. Otherwise an entry of the round is to write it.
    pub(super) is_stored: bool,
    /// The revision of the version that the round has read, or 0.
    pub(super) mod_revision: Revision,
    /// The revision of the store at that read.
    pub(super) read_at: Revision,
}

impl Chain {
    /// Returns the chain of a key in the process of `store`.
    pub(super) fn of(store: &Store, full_key: &Bytes) -> Arc<Self> {
        let mut chains = store.backend().caller_state().update_chains.lock();
        let known = chains.get(full_key).and_then(Weak::upgrade);
        if let Some(chain) = known.and_then(|chain| chain.downcast().ok()) {
            return chain;
        }
        let chain = Self::new(store, full_key);
        chains.insert(full_key.clone(), Arc::downgrade(&chain) as Weak<dyn Any + Send + Sync>);
        chain
    }

    /// Creates a chain that no other call finds.
    pub(super) fn new(store: &Store, full_key: &Bytes) -> Arc<Self> {
        let store = Store::new(Arc::clone(store.backend()));
        let turn = new_turn(&store);
        let state = ChainState { round: Round::default(), turn, waiting: 0, is_large: false };
        let full_key = full_key.clone();
        Arc::new(Self { store, full_key, state: Mutex::new(state), wakers: Arc::default() })
    }

    /// Waits for the tail. `store` is the handle of the call, and `key` lacks its prefix.
    ///
    /// Returns `None` if the call should leave the chain: it has waited for `timeout`, or competes
    /// for a large value.
    pub(super) fn enter<'a>(
        self: &'a Arc<Self>,
        store: &'a Store,
        key: &'a Bytes,
        timeout: Option<Duration>,
    ) -> BoxFuture<'a, Result<Option<(ChainPlace<'a>, SeenValue)>>> {
        // The box keeps the code out of the host's crate.
        Box::pin(async move {
            let limit = timeout.unwrap_or_else(|| store.backend().default_timeout());
            let deadline = store.now().after(limit);
            loop {
                let Some(place) = self.wait_for_tail(deadline).await? else { return Ok(None) };
                let round = place.round;
                let start = round.update(|state| match &state.round.tail {
                    Some(tail) => Either::Left(tail.clone()),
                    None => Either::Right(state.turn.is_queued.then(|| state.turn.wait(timeout))),
                });
                match start {
                    Some(Either::Left(tail)) => return Ok(Some((place, tail))),
                    Some(Either::Right(Some(turn))) => turn.await?,
                    Some(Either::Right(None)) | None => {}
                }
                let now = store.now();
                let begun = round.update(|state| {
                    state.round.has_turn = state.turn.is_queued;
                    state.round.began_at = now;
                    state.round.progress_at = now;
                });
                // The queue of the key can be so long that another call has taken over the wait.
                if begun.is_some() {
                    let seen = read(store, key, timeout).await?;
                    let is_large = seen.value.as_ref().is_some_and(|value| self.is_large(value));
                    round.update(|state| {
                        state.round.tail = Some(seen.clone());
                        state.is_large = is_large;
                    });
                    return Ok(Some((place, seen)));
                }
            }
        })
    }

    async fn wait_for_tail(self: &Arc<Self>, deadline: Instant) -> Result<Option<ChainPlace<'_>>> {
        if let Poll::Ready(place) = self.poll_tail(deadline) {
            return Ok(place);
        }
        let _waiting = WaitingCall::new(self);
        let mut tail = pin!(self.wakers.wait_for(|| match self.poll_tail(deadline) {
            Poll::Ready(place) => Some(place),
            Poll::Pending => None,
        }));
        loop {
            let overdue_at = self.state.lock().round.progress_at.after(self.patience());
            let timer = pause(&self.store, overdue_at.min(deadline).since(self.store.now()));
            match select(tail.as_mut(), pin!(timer)).await {
                Either::Left((place, _)) => return Ok(place),
                Either::Right((expired, _)) => expired?,
            }
        }
    }

    fn poll_tail(self: &Arc<Self>, deadline: Instant) -> Poll<Option<ChainPlace<'_>>> {
        let now = self.store.now();
        self.end_old_round(now);
        self.update(|ChainState { round, is_large, .. }| {
            if *is_large && self.is_shared() {
                return Poll::Ready(None);
            }
            if round.is_blocked() {
                return if now < deadline { Poll::Pending } else { Poll::Ready(None) };
            }
            round.is_taken = true;
            round.progress_at = now;
            Poll::Ready(Some(ChainPlace { round: RoundRef { chain: self, number: round.number } }))
        })
    }

    fn end_old_round(&self, now: Instant) {
        let patience = self.patience();
        let overdue = self.update(|ChainState { round, .. }| {
            // Calls can arrive faster than their functions run, but the turn has an end.
            round.is_closed |= round.tail.is_some() && now.since(round.began_at) >= patience / 2;
            let is_overdue =
                (round.is_taken || round.pending > 0) && now.since(round.progress_at) >= patience;
            // The turn stays, because the holder of the tail may only have waited for it.
            let next = Round { number: round.number + 1, ..Round::default() };
            is_overdue.then(|| replace(round, next))
        });
        // Its tasks end without the lock.
        drop(overdue);
    }

    /// Changes the state, ends the round if it is complete, and wakes the calls that can proceed.
    fn update<T>(&self, change: impl FnOnce(&mut ChainState) -> T) -> T {
        let mut state = self.state.lock();
        let was_blocked = state.round.is_blocked();
        let was_large = state.is_large;
        let result = change(&mut state);

        let ChainState { round, turn, waiting, .. } = &mut *state;
        round.is_closed |= round.tail.is_some() && !round.is_taken && *waiting == 0;
        let mut ended = None;
        if round.is_closed && !round.is_taken && round.pending == 0 {
            let continues = *waiting > 0 && self.store.has_remote_reads();
            let next = round.next(continues);
            // No entry has passed the turn on, so dropping it does.
            let unused = (round.has_turn && !round.has_attempt && !next.has_turn)
                .then(|| replace(turn, new_turn(&self.store)));
            ended = Some((replace(round, next), unused));
        }
        let is_freed = was_blocked && !state.round.is_blocked();
        let wakes = state.waiting > 0 && (is_freed || state.is_large != was_large);
        drop(state);
        drop(ended);
        if wakes {
            WakerSet::wake(&self.wakers);
        }
        result
    }

    fn is_shared(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    fn is_large(&self, value: &Bytes) -> bool {
        value.len() > MAX_CHAINED_BYTES.min(self.store.backend_limits().max_request_bytes / 4)
    }

    /// Returns the time without progress after which the waiting calls give up a round.
    fn patience(&self) -> Duration {
        let election_timeout = self.store.backend_limits().election_timeout;
        let commit_time = *self.store.backend().caller_state().commit_time.lock();
        let patience = timeouts::KEY_TURN.of(election_timeout) + commit_time.saturating_mul(2);
        patience.min(timeouts::MAX_KEY_TURN.of(election_timeout))
    }
}

impl Round {
    /// Returns the round after this complete one. If it `continues`, it may need no read.
    fn next(&self, continues: bool) -> Self {
        let is_current = continues && !self.needs_read;
        let tail = self.written.clone().filter(|_| is_current);
        Self {
            number: self.number + 1,
            began_at: self.progress_at,
            has_turn: self.keeps_turn && tail.is_some(),
            follows_turn: self.has_turn,
            tail,
            ..Self::default()
        }
    }

    fn is_blocked(&self) -> bool {
        self.is_taken || self.is_closed
    }
}

impl Drop for Chain {
    fn drop(&mut self) {
        let mut chains = self.store.backend().caller_state().update_chains.lock();
        // A new call can already have replaced this chain.
        if chains.get(&self.full_key).is_some_and(|chain| chain.strong_count() == 0) {
            chains.remove(&self.full_key);
        }
    }
}

fn new_turn(store: &Store) -> CallTurn {
    let mut turn = CallTurn::new(store);
    turn.has_ended = true;
    turn
}

async fn read(store: &Store, key: &Bytes, timeout: Option<Duration>) -> Result<SeenValue> {
    let get = store.get(key.clone()).serializable();
    let response = if let Some(timeout) = timeout { get.timeout(timeout) } else { get }.await?;
    Ok(SeenValue {
        value: response.kv.as_ref().map(KeyValue::value_bytes),
        is_stored: true,
        mod_revision: response.kv.as_ref().map_or_default(KeyValue::mod_revision),
        read_at: response.header.revision,
    })
}

/// Counts a call that waits for the tail.
struct WaitingCall<'a>(&'a Chain);

impl<'a> WaitingCall<'a> {
    fn new(chain: &'a Chain) -> Self {
        chain.state.lock().waiting += 1;
        Self(chain)
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        self.0.update(|state| state.waiting -= 1);
    }
}

/// The round in which a call has taken the tail.
#[derive(Clone, Copy)]
pub(super) struct RoundRef<'a> {
    chain: &'a Arc<Chain>,
    number: u64,
}

impl RoundRef<'_> {
    /// Changes the state, unless the round has ended.
    fn update<T>(self, change: impl FnOnce(&mut ChainState) -> T) -> Option<T> {
        self.chain.update(|state| (state.round.number == self.number).then(|| change(state)))
    }

    /// Accepts no further call, because the tail is outdated.
    pub(super) fn close(self) {
        self.update(|state| state.round.is_closed = true);
    }

    fn on_response(self, entry: SubmittedEntry, response: &Result<TxnCommandResponse>) {
        let store = &self.chain.store;
        let now = store.now();
        let submitted_at = entry.at;
        let counted = self.update(|ChainState { round, turn, .. }| {
            if entry.is_attempt {
                turn.after_commit(response);
                round.has_attempt = response.is_ok();
            }
            round.pending -= 1;
            round.progress_at = now;
            let has_committed = response.as_ref().is_ok_and(|response| response.succeeded);
            round.is_closed |= entry.is_tail && (!has_committed || round.pending == 0);
            round.needs_read |= entry.is_tail && !has_committed;
            if let (Ok(TxnCommandResponse { revision, succeeded: true, .. }), Some(value)) =
                (response, entry.write)
                && round.written.as_ref().is_none_or(|written| written.read_at < *revision)
            {
                round.written = Some(SeenValue {
                    value: Some(value),
                    is_stored: true,
                    mod_revision: *revision,
                    read_at: *revision,
                });
            }
        });
        // Otherwise a process with slow commits would give up every round.
        if counted.is_none() && response.is_ok() {
            *store.backend().caller_state().commit_time.lock() = now.since(submitted_at);
        }
    }
}

/// The right of a call to run its function on the tail. Dropping it leaves the tail unchanged.
pub(super) struct ChainPlace<'a> {
    round: RoundRef<'a>,
}

/// What a call adds to its round.
pub(super) struct Append {
    /// The new value, or `None` if the entry only confirms the tail.
    pub(super) write: Option<Bytes>,
    /// Whether the entry is a transaction. No other entry can be an attempt.
    pub(super) is_txn: bool,
    pub(super) is_last_attempt: bool,
}

impl<'a> ChainPlace<'a> {
    pub(super) fn leave(self) -> RoundRef<'a> {
        self.round
    }

    /// Adds the request that `create` returns. `create` receives the attempt that it must carry.
    pub(super) fn append(
        self,
        append: Append,
        create: impl FnOnce(Option<Attempt>) -> EntryRequest,
    ) -> ChainLink<'a> {
        let Append { write, is_txn, is_last_attempt } = append;
        let chain = self.round.chain;
        let now = chain.store.now();
        let is_large = write.as_ref().is_some_and(|value| chain.is_large(value));
        let mut is_last = true;
        let attempt = self.round.update(|ChainState { round, turn, waiting, .. }| {
            let copied_bytes = chain.full_key.len() + write.as_ref().map_or(0, Bytes::len);
            round.bytes += ENTRY_OVERHEAD_BYTES + 2 * copied_bytes;
            round.pending += 1;
            round.progress_at = now;
            is_last = *waiting == 0
                || is_large
                || !is_txn
                || round.is_closed
                || round.bytes >= MAX_ROUND_BYTES
                || (round.follows_turn && !round.has_turn);
            round.is_closed = is_last;
            round.needs_read |= is_large;
            round.keeps_turn = round.has_turn
                && !round.follows_turn
                && round.pending >= BUSY_ROUND_ENTRIES
                && chain.store.has_remote_reads();
            let is_due = !round.has_turn || (is_last && !round.keeps_turn);
            let is_attempt = is_txn && is_due && !round.has_attempt;
            round.has_attempt |= is_attempt;
            is_attempt.then(|| turn.before_commit(round.began_at, is_last_attempt))
        });
        let attempt = attempt.flatten();
        ChainLink {
            request: Some(create(attempt)),
            round: self.round,
            place: Some(self),
            entry: SubmittedEntry { write, at: now, is_attempt: attempt.is_some(), is_tail: false },
            is_last,
        }
    }
}

impl Drop for ChainPlace<'_> {
    fn drop(&mut self) {
        self.round.update(|state| state.round.is_taken = false);
    }
}

/// An entry of a round, until its response.
pub(super) struct ChainLink<'a> {
    /// `None` after the response.
    request: Option<EntryRequest>,
    round: RoundRef<'a>,
    /// The call holds the tail until it has submitted the request, so the entries keep their order.
    place: Option<ChainPlace<'a>>,
    entry: SubmittedEntry,
    is_last: bool,
}

#[derive(Default)]
struct SubmittedEntry {
    write: Option<Bytes>,
    at: Instant,
    is_attempt: bool,
    /// Whether later calls build on the entry. They do not if the handle has refused it.
    is_tail: bool,
}

impl ChainLink<'_> {
    /// Returns whether the entry has closed its round, so that no call waits for its submission.
    pub(super) fn is_last(&self) -> bool {
        self.is_last
    }

    /// Blocks for the response to the [last](Self::is_last) entry.
    pub(super) fn wait(mut self) -> Result<TxnCommandResponse> {
        let response = self.request.take().expect("the link has no response yet").wait();
        self.entry.is_tail = true;
        self.round.on_response(take(&mut self.entry), &response);
        response
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnCommandResponse>> {
        let polled = self.request.as_mut().expect("the link has no response yet").poll(context);
        let place = self.place.take();
        if place.is_some() && !matches!(polled, Poll::Ready(Err(_))) {
            self.entry.is_tail = true;
            self.extend_tail();
        }
        let response = ready!(polled);
        self.request = None;
        self.round.on_response(take(&mut self.entry), &response);
        Poll::Ready(response)
    }

    fn extend_tail(&self) {
        let Some(value) = self.entry.write.clone() else { return };
        self.round.update(|state| {
            if let Some(tail) = &mut state.round.tail {
                tail.value = Some(value);
                tail.is_stored = false;
            }
        });
    }
}

impl Drop for ChainLink<'_> {
    /// Keeps the request of a dropped call for the others. Its successors depend on it, and the
    /// next round must not read the value before it.
    fn drop(&mut self) {
        let RoundRef { chain, number } = self.round;
        let Some(mut request) = self.request.take().filter(|_| chain.is_shared()) else { return };
        let entry = take(&mut self.entry);
        let weak = Arc::downgrade(chain);
        let orphan = BackgroundTask::spawn(&chain.store, async move {
            let response = poll_fn(|context| request.poll(context)).await;
            if let Some(chain) = &weak.upgrade() {
                RoundRef { chain, number }.on_response(entry, &response);
            }
        });
        let mut orphan = Some(orphan);
        self.round.update(|state| state.round.orphans.extend(orphan.take()));
    }
}
