//! The order of the updates of one key in one process. They commit in rounds (`round.rs`).
//!
//! The tail goes to any call that is polled, so a call that only waits delays no other. If the
//! holder of the tail or of an entry hangs, the others begin a new round without it.

use std::any::Any;
use std::mem::{DropGuard, replace};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};

use super::round::{Round, SeenValue};
use crate::api::Store;
use crate::api::response::GetResponse;
use crate::api::retry::pause;
use crate::api::transact::turn::CallTurn;
use crate::base::sync::Mutex;
use crate::base::time::{Instant, timeouts};
use crate::base::waker_set::WakerSet;
use crate::error::Result;

/// The size of the largest value on which another update runs. Its entry contains that value too.
const MAX_CHAINED_BYTES: usize = 4 << 10;

/// The running updates of one key. Each call has one reference, and the last one ends the turn.
pub(super) struct Chain {
    /// A handle to the whole store, which submits no entry of a caller.
    pub(super) store: Store,
    full_key: Bytes,
    state: Mutex<ChainState>,
    wakers: Arc<WakerSet>,
}

pub(super) struct ChainState {
    pub(super) round: Round,
    pub(super) turn: CallTurn,
    /// The number of calls that wait for the tail.
    pub(super) waiting: usize,
    /// Whether a round has read a large value. All calls then leave, so the chain ends.
    is_large: bool,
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
    pub(super) fn enter<'a>(
        self: &'a Arc<Self>,
        store: &'a Store,
        key: &'a Bytes,
        timeout: Option<Duration>,
    ) -> BoxFuture<'a, Result<Entered<'a>>> {
        // The box keeps the code out of the host's crate.
        Box::pin(async move {
            let limit = timeout.unwrap_or_else(|| store.backend().default_timeout());
            let deadline = store.now().after(limit);
            loop {
                let Some(place) = self.wait_for_tail(deadline).await? else {
                    return Ok(Entered::Alone(None));
                };
                let round = place.round;
                let start = round.update(|state| match &state.round.tail {
                    Some(tail) => Either::Left(tail.clone()),
                    None => Either::Right(state.turn.is_queued.then(|| state.turn.wait(timeout))),
                });
                match start {
                    Some(Either::Left(tail)) => return Ok(Entered::Tail(place, tail)),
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
                    let get = store.get(key.clone()).serializable();
                    let read = if let Some(limit) = timeout { get.timeout(limit) } else { get };
                    let read = read.await?;
                    if read.kv.as_ref().is_some_and(|kv| self.is_large(kv.value())) {
                        self.update(|state| state.is_large = true);
                        return Ok(Entered::Alone(Some(read)));
                    }
                    let seen = SeenValue::of(&read);
                    round.update(|state| state.round.tail = Some(seen.clone()));
                    return Ok(Entered::Tail(place, seen));
                }
            }
        })
    }

    /// Runs `steps` of a call. If the last call of the chain is dropped, the queue of the key
    /// learns that, and can serve newer callers first.
    pub(super) async fn attend<T>(self: &Arc<Self>, steps: impl Future<Output = T>) -> T {
        let unfinished = DropGuard::new(self, |chain| {
            if !chain.is_shared() {
                chain.state.lock().turn.has_ended = false;
            }
        });
        let output = steps.await;
        DropGuard::dismiss(unfinished);
        output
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
            if *is_large {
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
            let is_overdue = round.is_active() && now.since(round.progress_at) >= patience;
            // The turn stays, because the holder of the tail may only have waited for it.
            let next = round.replacement();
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
        if round.is_closed && !round.is_active() {
            let next = round.next(*waiting, self.store.has_remote_reads());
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

    pub(super) fn is_shared(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1
    }

    pub(super) fn is_large(&self, value: &[u8]) -> bool {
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

/// How a call proceeds after its wait.
pub(super) enum Entered<'a> {
    Tail(ChainPlace<'a>, SeenValue),
    /// The call has waited for its timeout, or the value is large. It may already have read it.
    Alone(Option<GetResponse>),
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
    pub(super) chain: &'a Arc<Chain>,
    pub(super) number: u64,
}

impl RoundRef<'_> {
    /// Changes the state, unless the round has ended.
    pub(super) fn update<T>(self, change: impl FnOnce(&mut ChainState) -> T) -> Option<T> {
        self.chain.update(|state| (state.round.number == self.number).then(|| change(state)))
    }

    /// Accepts no further call, because the tail is outdated.
    pub(super) fn close(self) {
        self.update(|state| state.round.is_closed = true);
    }
}

/// The right of a call to run its function on the tail. Dropping it leaves the tail unchanged.
pub(super) struct ChainPlace<'a> {
    pub(super) round: RoundRef<'a>,
}

impl Drop for ChainPlace<'_> {
    fn drop(&mut self) {
        self.round.update(|state| state.round.is_taken = false);
    }
}
