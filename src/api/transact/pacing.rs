//! When the attempts of a call run. Each attempt that loses costs all members a log entry.
//!
//! The calls of one node or client take turns (`requests/hot_keys.rs`). Calls in different
//! processes cannot see each other, so they back off for a random time. A turn lasts for one
//! commit, so a call that keeps losing does not hold up the others.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use smallvec::SmallVec;
use twox_hash::XxHash3_64;

use super::{Isolation, Transaction};
use crate::api::Store;
use crate::api::retry::pause;
use crate::base::ids::Revision;
use crate::base::sync::Mutex;
use crate::base::time::{Instant, nanos, timeouts};
use crate::base::waker_set::{WakerSet, WakerSlot};
use crate::error::Result;
use crate::requests::hot_keys::{CommitOutcome, EndedAttempt, HotKeys, KeyTicket, TurnLimits};
use crate::state_machine::txn::TxnCommandResponse;

/// The longest pause of a queue that has lost to another process, in attempts.
const QUEUE_PAUSE_ATTEMPTS: u32 = 6;

/// Each conflict widens the window of the backoff by the duration of this many attempts. With a
/// small step, the processes near the Raft leader fill each other's gaps, and the others starve.
const BACKOFF_STEP_ATTEMPTS: u32 = 16;

/// The longest backoff of a call, in attempts.
const MAX_BACKOFF_ATTEMPTS: u32 = 512;

/// The turn and the backoff of one call. Dropping it passes the turn on.
pub(super) struct Pacing<'a> {
    store: &'a Store,
    timeout: Option<Duration>,
    limits: TurnLimits,
    /// The hashes of the keys for which the latest attempt takes turns.
    keys: SmallVec<[u64; 4]>,
    ticket: Option<KeyTicket>,
    /// When the function or the commit of the latest attempt began.
    started_at: Instant,
    function_time: Duration,
    /// The unit of all pauses. It is the minimum, so that an outage does not lengthen them.
    shortest_attempt: Duration,
    conflicts: u32,
    /// The sum of all backoffs. It is limited, so that a call that cannot win fails in time.
    total_backoff: Duration,
    /// Whether a timer has ended the last wait. A client learns no revisions in such a wait.
    has_paused: bool,
}

/// What to do with the transaction of an attempt.
pub(super) enum Clearance {
    Submit,
    /// Another call has overtaken the attempt. The next attempt has the turn.
    RunAgain,
}

impl<'a> Pacing<'a> {
    pub(super) fn new(store: &'a Store, timeout: Option<Duration>) -> Self {
        let election_timeout = store.backend_limits().election_timeout;
        let limits = TurnLimits {
            usual_turn: timeouts::KEY_TURN.of(election_timeout),
            slow_turn: timeouts::SLOW_KEY_TURN.of(election_timeout),
            max_idle: election_timeout,
        };
        Self {
            store,
            timeout,
            limits,
            keys: SmallVec::new(),
            ticket: None,
            started_at: Instant::default(),
            function_time: Duration::ZERO,
            shortest_attempt: Duration::MAX,
            conflicts: 0,
            total_backoff: Duration::ZERO,
            has_paused: false,
        }
    }

    /// Begins an attempt. After a conflict, first waits for the backoff and for the turn.
    pub(super) async fn begin(&mut self) -> Result<Transaction> {
        if self.conflicts > 0 && self.ticket.is_none() {
            // The box keeps the future of a call without conflicts small.
            Box::pin(self.back_off()).await?;
        }
        if self.has_paused {
            self.has_paused = false;
            Transaction::new(self.store, self.timeout)?.learn_revision().await?;
        }
        self.started_at = self.store.now();
        Transaction::new(self.store, self.timeout)
    }

    /// Notes the keys of an attempt whose function has returned.
    pub(super) fn set_keys(&mut self, tx: &Transaction, isolation: Isolation) {
        self.keys.clear();
        self.keys.extend(tx.checked_writes(isolation).map(XxHash3_64::oneshot));
        let now = self.store.now();
        self.function_time = now.since(self.started_at);
        self.started_at = now;
        // The first comparison saves the lock.
        if self.function_time > self.limits.usual_turn
            && self.function_time > self.hot_keys().lock().max_turn(self.limits)
        {
            // The function is too slow for a turn, so the other calls would wait in vain.
            self.keys.clear();
        }
    }

    /// Waits for the turn of an attempt that has read at `revision`, unless it has waited before.
    pub(super) async fn before_commit(&mut self, revision: Revision) -> Result<Clearance> {
        if self.ticket.is_some() {
            return Ok(Clearance::Submit);
        }
        self.wait_for_turn(self.started_at).await?;
        let Some(ticket) = &self.ticket else { return Ok(Clearance::Submit) };
        self.started_at = self.store.now();
        let is_outdated = self.hot_keys().lock().is_outdated(ticket, revision);
        Ok(if is_outdated { Clearance::RunAgain } else { Clearance::Submit })
    }

    /// Records the response to an attempt, and passes the turn on.
    pub(super) fn after_commit(&mut self, response: &TxnCommandResponse) {
        let now = self.store.now();
        let round_trip = now.since(self.started_at);
        let duration = self.function_time + round_trip;
        self.shortest_attempt = self.shortest_attempt.min(duration);
        self.has_paused = false;
        let outcome = if response.succeeded {
            CommitOutcome::Committed
        } else {
            self.conflicts += 1;
            CommitOutcome::Conflict { pause: self.random_pause(QUEUE_PAUSE_ATTEMPTS) }
        };
        let attempt = EndedAttempt {
            keys: &self.keys,
            ticket: self.ticket.as_ref(),
            outcome,
            revision: response.revision,
            duration,
            round_trip,
        };
        self.hot_keys().lock().record(now, &attempt, self.limits);
        self.leave();
    }

    async fn back_off(&mut self) -> Result<()> {
        // The first retry is immediate. The window grows in equal steps: with doubling, a call
        // that is unlucky a few times would sleep through many gaps.
        let window = BACKOFF_STEP_ATTEMPTS.saturating_mul(self.conflicts - 1);
        let span = self.random_pause(window.min(MAX_BACKOFF_ATTEMPTS));
        let span = span.min(self.max_wait().saturating_sub(self.total_backoff));
        self.total_backoff += span;
        if !span.is_zero() {
            pause(self.store, span).await?;
            self.has_paused = true;
        }
        self.wait_for_turn(self.store.now()).await
    }

    async fn wait_for_turn(&mut self, now: Instant) -> Result<()> {
        let store = self.store;
        let hot_keys = self.hot_keys();
        self.ticket = hot_keys.lock().enter(now, &self.keys, self.limits);
        let Some(ticket) = &self.ticket else { return Ok(()) };
        let deadline = now.after(self.max_wait());
        let mut waker = WakerSlot::new(&ticket.waker);
        let blocked_until = || {
            let now = store.now();
            let until = hot_keys.lock().poll_turn(now, ticket)?;
            (now < deadline).then_some(until.min(deadline))
        };
        while let Some(until) = blocked_until() {
            let mut timer = pin!(pause(store, until.since(store.now())));
            let has_expired = poll_fn(|context| {
                // Set the waker first. Otherwise the turn could arrive unnoticed after the check.
                waker.set(context.waker());
                if blocked_until().is_none_or(|changed| changed < until) {
                    return Poll::Ready(Ok(store.now() >= until));
                }
                timer.as_mut().poll(context).map_ok(|()| true)
            });
            self.has_paused = has_expired.await?;
        }
        Ok(())
    }

    fn leave(&mut self) {
        let Some(ticket) = self.ticket.take() else { return };
        let now = self.store.now();
        let next = self.hot_keys().lock().leave(now, &ticket, self.limits);
        for waker in next {
            WakerSet::wake(&waker);
        }
    }

    /// Returns a pause of up to `attempts` attempts. It is a hash, so that a simulation repeats.
    fn random_pause(&self, attempts: u32) -> Duration {
        let info = self.store.info();
        let process = info.client.unwrap_or(info.member.get());
        let random = XxHash3_64::oneshot_with_seed(process, &self.store.unique_tag().to_le_bytes());
        let window = self.shortest_attempt.saturating_mul(attempts).min(self.max_wait());
        Duration::from_nanos(random % nanos(window).max(1))
    }

    fn max_wait(&self) -> Duration {
        self.timeout.unwrap_or_else(|| self.store.backend().default_timeout())
    }

    fn hot_keys(&self) -> &'a Mutex<HotKeys> {
        &self.store.backend().caller_state().hot_keys
    }
}

impl Drop for Pacing<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}
