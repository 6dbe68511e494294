//! The entry of one call in a round, from its submission to its response.

use std::future::poll_fn;
use std::mem::take;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use super::chain::{ChainPlace, ChainState, RoundRef};
use super::entry::EntryRequest;
use super::round::RoundEntry;
use crate::api::call::BackgroundTask;
use crate::base::time::Instant;
use crate::error::Result;
use crate::state_machine::Attempt;
use crate::state_machine::txn::TxnCommandResponse;

pub(super) struct ChainLink<'a> {
    /// `None` after the response.
    request: Option<EntryRequest>,
    round: RoundRef<'a>,
    /// The call holds the tail until it has submitted the request, so the entries keep their order.
    place: Option<ChainPlace<'a>>,
    sent: SentEntry,
    /// Whether the entry has closed its round, so that no call waits for its submission.
    pub(super) is_last: bool,
}

impl<'a> ChainLink<'a> {
    /// Adds the request that `create` returns. `create` receives the attempt that it must carry.
    pub(super) fn new(
        place: ChainPlace<'a>,
        entry: RoundEntry,
        is_last_attempt: bool,
        create: impl FnOnce(Option<Attempt>) -> EntryRequest,
    ) -> Self {
        let round = place.round;
        let now = round.chain.store.now();
        let mut is_last = true;
        let mut attempt = None;
        round.update(|ChainState { round, turn, waiting, .. }| {
            let is_attempt = round.add(now, &entry, *waiting);
            attempt = is_attempt.then(|| turn.before_commit(round.began_at, is_last_attempt));
            is_last = round.is_closed;
        });
        let sent = SentEntry { entry, at: now, is_attempt: attempt.is_some(), is_refused: false };
        Self { request: Some(create(attempt)), round, place: Some(place), sent, is_last }
    }

    /// Blocks for the response to the last entry of a round.
    pub(super) fn wait(mut self) -> Result<TxnCommandResponse> {
        let response = self.request.take().expect("the link has no response yet").wait();
        take(&mut self.sent).end(self.round, &response);
        response
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<TxnCommandResponse>> {
        let polled = self.request.as_mut().expect("the link has no response yet").poll(context);
        let place = self.place.take();
        if place.is_some() {
            self.sent.is_refused = matches!(polled, Poll::Ready(Err(_)));
            if !self.sent.is_refused {
                self.round.update(|state| state.round.extend(&self.sent.entry));
            }
        }
        let response = ready!(polled);
        self.request = None;
        take(&mut self.sent).end(self.round, &response);
        Poll::Ready(response)
    }
}

impl Drop for ChainLink<'_> {
    /// Keeps the request of a dropped call for the others. Its successors depend on it, and the
    /// next round must not read the value before it.
    fn drop(&mut self) {
        let RoundRef { chain, number } = self.round;
        let Some(mut request) = self.request.take().filter(|_| chain.is_shared()) else { return };
        let sent = take(&mut self.sent);
        let weak = Arc::downgrade(chain);
        let orphan = BackgroundTask::spawn(&chain.store, async move {
            let response = poll_fn(|context| request.poll(context)).await;
            if let Some(chain) = &weak.upgrade() {
                sent.end(RoundRef { chain, number }, &response);
            }
        });
        // If the round has ended, the task is dropped without the lock.
        let mut orphan = Some(orphan);
        self.round.update(|state| state.round.orphans.extend(orphan.take()));
    }
}

#[derive(Default)]
struct SentEntry {
    entry: RoundEntry,
    at: Instant,
    is_attempt: bool,
    /// Whether the request has failed before the next call could take the tail.
    is_refused: bool,
}

impl SentEntry {
    fn end(self, round: RoundRef<'_>, response: &Result<TxnCommandResponse>) {
        let Self { entry, at, is_attempt, is_refused } = self;
        let store = &round.chain.store;
        let now = store.now();
        let committed = response.as_ref().ok().filter(|response| response.succeeded);
        let counted = round.update(|ChainState { round, turn, .. }| {
            if is_attempt {
                turn.after_commit(response);
                round.has_attempt = response.is_ok();
            }
            if is_refused {
                round.on_refusal();
            } else {
                round.on_response(now, entry, committed.map(|response| response.revision));
            }
        });
        // Otherwise a process with slow commits would give up every round.
        if counted.is_none() && response.is_ok() {
            *store.backend().caller_state().commit_time.lock() = now.since(at);
        }
    }
}
