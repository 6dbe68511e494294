//! Optimistic transactions: a function that reads and writes, repeated until it has no conflict.
//!
//! Each attempt reads one state of the store, the newest one that this member has, and buffers its
//! writes. Then one transaction applies the writes if nothing that was read has changed. If the
//! function writes nothing or fails, a linearizable read-only transaction checks the reads. So the
//! caller never receives a value or an error that is based on an old state, except with
//! [`Isolation::ReadCommitted`], which disables the checks.
//!
//! A conflict is reported only after this member has applied the conflicting write, so the next
//! attempt sees that write. Of several conflicting transactions one always commits, so there is
//! always progress.

#[cfg(test)]
mod tests;
mod transaction;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

pub use self::transaction::Transaction;
use super::operation::Freshness;
use super::response::Header;
use super::txn::TxnRequest;
use crate::api::Store;
use crate::coordination::wait_queue::WaitQueueEntry;
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::txn::TxnCommandResponse;

/// The default of [`Transact::max_attempts`].
const MAX_ATTEMPTS: u32 = 256;

/// Selects which changes by other clients are conflicts for a [`Transact`].
///
/// At every level, all reads of an attempt see the same state. Therefore etcd's `RepeatableReads`
/// does not exist here: it would be the same as `Serializable`.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use quorate::txn::Isolation;
///
/// let seen = store.transact(|tx| tx.put("last-seen", "now")).isolation(Isolation::ReadCommitted);
/// seen.await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Isolation {
    /// Checks that no key that the function reads or writes has changed since it started.
    #[default]
    SerializableSnapshot,
    /// Checks only the keys that were read. Keys that are only written may have changed.
    Serializable,
    /// Checks nothing. Changes by other clients can be overwritten (lost updates).
    ReadCommitted,
}

/// A request that runs a function as one transaction.
///
/// Created by [`Store::transact`](crate::Store::transact). If another client changes a key that the
/// function has read, the function runs again from the start, until its writes can be applied.
///
/// The function should only read and write through its [`Transaction`], because any other effect is
/// repeated in each attempt. It runs on the thread that waits for the request or polls it. It does
/// not block, because reads use the memory of this member.
///
/// If the function returns an error, the request fails with this error and writes nothing. To write
/// nothing and still return a value, call [`Transaction::rollback`].
///
/// The error type `E` is the caller's own, such as `anyhow::Error`. It must convert from [`Error`].
/// If the function only uses `?` and `Ok`, name the type: `|tx| -> anyhow::Result<_> { .. }`.
///
/// The timeout applies to each attempt separately. If the request is dropped, the function does not
/// run again. An attempt that was submitted may still commit.
///
/// The compiler cannot infer the error type of the function from `?` alone. Name it once, for
/// example with `anyhow::Ok` or `quorate::Result::Ok`.
///
/// # Errors
///
/// - The error of the function.
/// - [`is_conflict`](Error::is_conflict) if every attempt had a conflict.
/// - The errors of [`Txn`](crate::txn::Txn).
///
/// Before the request returns an error of the function, it checks the reads of the function. This
/// check has the same requirements as a commit: the reads must be within `max_txn_ops`, and a
/// majority of the members must be available.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> anyhow::Result<()> {
/// let done = store
///     .transact(|tx| {
///         let visits: u64 = match tx.get("visits")? {
///             Some(text) => serde_json::from_slice(&text)?,
///             None => 0,
///         };
///         tx.put("visits", (visits + 1).to_string())?;
///         anyhow::Ok(visits + 1)
///     })
///     .await?;
/// println!("visit {} at revision {}", done.value, done.header.revision);
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Transact<F, T, E = Error> {
    store: Store,
    /// The lock that must be held when the transaction commits: see `LockGuard::transact`.
    guard: Option<Arc<WaitQueueEntry>>,
    timeout: Option<Duration>,
    isolation: Isolation,
    max_attempts: u32,
    body: F,
    attempts: u32,
    /// The transaction that commits the current attempt, and the result of the function.
    committing: Option<(TxnRequest, Result<T, E>)>,
    /// Whether the request has completed. A completed request never starts again.
    has_ended: bool,
}

/// The response to a [`Transact`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactResponse<T> {
    /// The member that has responded. The revision is that of the writes. If there were none, it is
    /// the revision at which the reads were checked for conflicts.
    pub header: Header,
    /// The value that the function has returned.
    pub value: T,
    /// The number of times that the function was run. 1 if there was no conflict.
    pub attempts: u32,
}

impl<F: FnMut(&mut Transaction<'_>) -> Result<T, E>, T, E: From<Error>> Transact<F, T, E> {
    pub(crate) fn new(store: &Store, guard: Option<Arc<WaitQueueEntry>>, body: F) -> Self {
        Self {
            store: store.clone(),
            guard,
            timeout: None,
            isolation: Isolation::default(),
            max_attempts: MAX_ATTEMPTS,
            body,
            attempts: 0,
            committing: None,
            has_ended: false,
        }
    }

    /// Sets which changes by other clients are conflicts: see [`Isolation`].
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Sets the maximum number of times that the function runs. The default is 256, the minimum 1.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Sets the timeout of each attempt: see [`Call::timeout`](crate::Call::timeout).
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the timeout and blocks: the same as `.timeout(timeout).wait()`.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of this type.
    pub fn wait_timeout(self, timeout: Duration) -> Result<TransactResponse<T>, E> {
        self.timeout(timeout).wait()
    }

    /// Blocks the thread until the request completes.
    ///
    /// Do not use this on a thread of an async runtime: await the request there.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of this type.
    pub fn wait(mut self) -> Result<TransactResponse<T>, E> {
        loop {
            let (mut request, body_result) = self.next_attempt()?;
            if let Some(response) = self.finish_attempt(request.wait(), body_result) {
                return response;
            }
        }
    }

    /// Returns the attempt that is being committed, or starts a new one.
    fn next_attempt(&mut self) -> Result<(TxnRequest, Result<T, E>)> {
        if self.has_ended {
            let text = "future polled after completion";
            return Err(Error::invalid(text).with_unknown_outcome());
        }
        let attempt = self.committing.take().map_or_else(|| self.start_attempt(), Ok);
        self.has_ended = attempt.is_err();
        attempt
    }

    /// Runs the function, and starts the transaction that checks its reads and applies its writes.
    fn start_attempt(&mut self) -> Result<(TxnRequest, Result<T, E>)> {
        loop {
            if self.attempts >= self.max_attempts.max(1) {
                let attempts = self.attempts;
                let text = format!("all attempts conflicted with other writes (limit {attempts})");
                return Err(Error::new(ErrorKind::Conflict, text));
            }
            self.attempts += 1;
            let mut tx = Transaction::new(&self.store)?;
            let body_result = (self.body)(&mut tx);
            if body_result.is_err() {
                tx.rollback();
            }
            let Some(txn) = tx.into_txn(self.isolation) else { continue };
            let txn = match &self.guard {
                Some(entry) => entry.guard_txn(txn),
                None => Ok(txn),
            };
            let request = TxnRequest::new(&self.store, txn, Freshness::default(), self.timeout);
            return Ok((request, body_result));
        }
    }

    /// Returns the response to the caller, or `None` if there was a conflict.
    fn finish_attempt(
        &mut self,
        txn_response: Result<TxnCommandResponse>,
        body_result: Result<T, E>,
    ) -> Option<Result<TransactResponse<T>, E>> {
        let txn_response = match &self.guard {
            Some(entry) => txn_response.and_then(|response| entry.unwrap_guarded(response)),
            None => txn_response,
        };
        let response = match txn_response {
            Ok(txn_response) if txn_response.succeeded => {
                body_result.map(|value| TransactResponse {
                    header: Header::new(&self.store, txn_response.revision),
                    value,
                    attempts: self.attempts,
                })
            }
            Ok(_) => return None,
            Err(error) => Err(error.into()),
        };
        self.has_ended = true;
        Some(response)
    }
}

impl<F, T, E> Future for Transact<F, T, E>
where
    F: FnMut(&mut Transaction<'_>) -> Result<T, E>,
    E: From<Error>,
{
    type Output = Result<TransactResponse<T>, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let (mut request, body_result) = self.next_attempt()?;
            let Poll::Ready(txn_response) = request.poll(context) else {
                self.committing = Some((request, body_result));
                return Poll::Pending;
            };
            if let Some(response) = self.finish_attempt(txn_response, body_result) {
                return Poll::Ready(response);
            }
        }
    }
}

/// The function and its result are never pinned.
impl<F, T, E> Unpin for Transact<F, T, E> {}

impl<F, T, E> fmt::Debug for Transact<F, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transact")
            .field("isolation", &self.isolation)
            .field("attempts", &self.attempts)
            .field("max_attempts", &self.max_attempts)
            .finish_non_exhaustive()
    }
}
