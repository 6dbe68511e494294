//! The turn of a call that has lost an attempt. `requests/key_queues.rs` has the queues.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use twox_hash::XxHash3_64;

use crate::api::Store;
use crate::api::retry::{MIN_PAUSE, pause};
use crate::base::time::{Instant, timeouts};
use crate::error::{Result, WriteOutcome};
use crate::requests::{SubmitMode, wait};
use crate::state_machine::txn::{TxnCommand, TxnCommandResponse};
use crate::state_machine::{Attempt, Command, EncodedCommand, QueuedKeys, Restriction, Turn};

/// The place of one call in the queues of its keys. Dropping it passes the turn on.
pub(super) struct CallTurn {
    store: Store,
    /// The latest attempt.
    attempt: Attempt,
    /// Whether an attempt has put the call into the queues, and no later one has removed it.
    pub(super) is_queued: bool,
    /// When an attempt was submitted whose outcome is not known.
    submitted_at: Option<Instant>,
    /// Whether the call has a result. Otherwise its caller has dropped it.
    pub(super) has_ended: bool,
}

impl CallTurn {
    pub(super) fn new(store: &Store) -> Self {
        let info = store.info();
        let process = info.client.unwrap_or(info.member.get());
        let call = XxHash3_64::oneshot_with_seed(process, &store.unique_tag().to_le_bytes());
        let attempt = Attempt { call, duration: Duration::ZERO, keys: QueuedKeys::None };
        let store = store.clone();
        Self { store, attempt, is_queued: false, submitted_at: None, has_ended: false }
    }

    /// Describes an attempt that has begun at `started_at`, and is about to be written to the log.
    pub(super) fn before_commit(&mut self, started_at: Instant, is_last: bool) -> Attempt {
        let now = self.store.now();
        let commit_time = *self.store.backend().caller_state().commit_time.lock();
        let duration = now.since(started_at) + commit_time;
        // If the attempt is too slow for any turn, the other calls would wait in vain.
        let keys =
            if is_last || duration >= self.max_turn() { QueuedKeys::None } else { QueuedKeys::All };
        self.attempt = Attempt { duration, keys, ..self.attempt };
        self.submitted_at = Some(now);
        self.attempt
    }

    pub(super) fn after_commit(&mut self, result: &Result<TxnCommandResponse>) {
        let Some(submitted_at) = self.submitted_at.take() else { return };
        match result {
            Ok(response) => {
                let commit_time = self.store.now().since(submitted_at);
                *self.store.backend().caller_state().commit_time.lock() = commit_time;
                self.is_queued = !response.succeeded && self.attempt.keys != QueuedKeys::None;
            }
            Err(error) => self.is_queued |= error.outcome() == WriteOutcome::Unknown,
        }
    }

    /// Waits until the call has the turn, but at most for `timeout` unless its member defers it.
    ///
    /// The box keeps the future of a call without conflicts small.
    pub(super) fn wait(&self, timeout: Option<Duration>) -> BoxFuture<'static, Result<()>> {
        let store = self.is_queued.then(|| self.store.clone());
        let Attempt { call, duration, .. } = self.attempt;
        Box::pin(async move {
            let Some(store) = &store else { return Ok(()) };
            let timeout = timeout.unwrap_or_else(|| store.backend().default_timeout());
            loop {
                let request = wait::KeyTurn { client: Bytes::new(), call };
                let turn = pin!(async { store.start(request, Duration::MAX)?.await });
                let turn = match select(turn, pin!(pause(store, timeout))).await {
                    Either::Left((Ok(turn), _)) => turn,
                    // The next attempt reports any error.
                    Either::Left(_) => Turn::Gone,
                    Either::Right((expired, _)) => return expired,
                };
                match turn {
                    Turn::Granted => return Ok(()),
                    // The member is slow, and the call may not queue yet. An attempt would lose.
                    Turn::Waiting => pause(store, duration.max(MIN_PAUSE)).await?,
                    // The call has wasted its turn, or was not admitted. It leaves the keys to the
                    // others for as long as it has used them.
                    _ => return pause(store, duration.min(timeout)).await,
                }
            }
        })
    }

    fn max_turn(&self) -> Duration {
        timeouts::MAX_KEY_TURN.of(self.store.backend_limits().election_timeout)
    }
}

impl Drop for CallTurn {
    fn drop(&mut self) {
        if !self.is_queued && self.submitted_at.is_none() {
            return;
        }
        let duration = if self.has_ended { self.max_turn() } else { Duration::ZERO };
        // An attempt without keys needs no access, no fence and no space.
        let attempt = Some(Attempt { duration, keys: QueuedKeys::None, ..self.attempt });
        let restriction = Restriction { attempt, ..Restriction::default() };
        let command =
            EncodedCommand::restricted(&Command::Txn(TxnCommand::default()), &restriction);
        let (submission, _) = self.store.submission(command, self.max_turn());
        // If this write fails, the turn becomes overdue instead.
        let _ = self.store.backend().submit(submission, SubmitMode::Deferred);
    }
}
