//! Optimistic transactions: a function that reads and writes, repeated until it has no conflict.
//!
//! Each attempt reads one state of the store, the newest one that its member has, and buffers its
//! writes. Then one transaction applies the writes if nothing that was read has changed. If the
//! function writes nothing or fails, a linearizable read-only transaction checks the reads. So the
//! caller never receives a value or an error that is based on an old state, except with
//! [`Isolation::ReadCommitted`], which disables the checks.
//!
//! After a conflict, the handle learns a revision that includes the conflicting write, so the next
//! attempt sees that write. If several transactions conflict, one of them commits, so there is
//! always progress. A call that has lost waits for its turn (`turn.rs`), so none starves.
//!
//! The revision after a conflict was the newest one at some time during the call. A later attempt
//! that writes nothing is therefore a linearizable read as it is, and needs no check.

mod attempt;
mod range;
mod read_set;
#[cfg(test)]
mod tests;
mod transaction;
mod turn;
#[cfg(feature = "serde")]
pub(super) mod update;
mod view;

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

pub use self::range::TransactionRange;
pub use self::transaction::Transaction;
use self::turn::CallTurn;
#[cfg(feature = "serde")]
pub(super) use self::view::TransactionView;
use super::call::polled_after_completion;
use super::response::Header;
use super::txn::TxnRequest;
use crate::api::Store;
use crate::base::sync::Mutex;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::Freshness;
use crate::state_machine::txn::TxnCommandResponse;

/// The default of [`Transact::max_attempts`].
const MAX_ATTEMPTS: u32 = 256;

/// Selects which changes by other clients are conflicts for a [`Transact`].
///
/// At every level, all reads of an attempt see the same state. Therefore etcd's `RepeatableReads`
/// does not exist here: it would be the same as `Serializable`.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// use quorate::txn::Isolation;
///
/// let write = store.transact(async |tx| {
///     tx.get("color").await?;
///     // Another handle changes the key, which is no conflict at this level.
///     store.put("color", "red").await?;
///     tx.put("color", "green")
/// });
/// assert_eq!(write.isolation(Isolation::ReadCommitted).await?.attempts, 1);
/// assert_eq!(store.get("color").await?.kv.unwrap().value(), b"green");
/// # Ok::<(), quorate::Error>(()) }).unwrap();
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Isolation {
    /// Checks every key that the function reads or writes. None of them may have changed since the
    /// function started, or on a client since its first read.
    ///
    /// A restricted handle must therefore be allowed to read the keys that it writes.
    #[default]
    SerializableSnapshot,
    /// Checks only the keys that were read. Keys that are only written may have changed.
    Serializable,
    /// Checks nothing. Changes by other clients can be overwritten (lost updates).
    ReadCommitted,
}

/// A request that runs an async function as one transaction.
///
/// Created by [`Store::transact`](crate::Store::transact). If another client changes a key that the
/// function has read, the function runs again from the start, until its writes can be applied.
///
/// The function should only read and write through its [`Transaction`], because any other effect is
/// repeated in each attempt. It runs on the thread that waits for the request or polls it, so
/// [`wait`](Self::wait) needs no async runtime.
///
/// Each attempt runs a clone of the function. So it can borrow variables or consume them, also in a
/// spawned task, but it cannot borrow them mutably. Return what it computes instead.
///
/// If the function returns an error, the request fails with this error and writes nothing. To write
/// nothing and still return a value, call [`Transaction::rollback`].
///
/// The error type `E` is the caller's own, such as `anyhow::Error`. It must convert from [`Error`].
/// The compiler cannot infer it from `?` alone. Name it once, for example with `anyhow::Ok` or
/// `Ok::<_, quorate::Error>`.
///
/// After a conflict, the calls that use the same key take turns in the order of their conflicts, on
/// all members and clients. A call then usually commits with its second attempt. Only calls of
/// `transact` take turns, and only for the keys that their [isolation](Isolation) checks. A call
/// that competes with other writes can run out of attempts.
///
/// If requests arrive faster than a key can commit, drop them at their deadlines. The newest calls
/// then get most turns, so the key keeps serving callers that still wait, and a patient call
/// commits too. This needs format 2. In format 1, the calls keep their order.
///
/// The callers of a member that commits much more slowly than the others get a turn only about a
/// sixteenth of the time. That costs a call one more attempt, and a wait that has no timeout.
///
/// The timeout applies to each read and each commit separately. It also limits each wait for a
/// turn, after which the call continues. If the request is dropped, the function does not run
/// again. An attempt that was submitted may still commit.
///
/// # Errors
///
/// - The error of the function.
/// - [`Conflict`](ErrorKind::Conflict) if every attempt had a conflict.
/// - The error of a read that has failed, even if the function ignores it.
/// - The errors of [`Txn`](crate::txn::Txn).
///
/// Before the request returns an error of the function, it checks the reads of the function. This
/// check has the same requirements as a commit: the reads must be within `max_txn_ops`, and a
/// majority of the voters must be available. After a conflict, the reads are known to be recent
/// enough, and only a fenced handle checks them again.
///
/// ```
/// # futures_executor::block_on(async {
/// # let cluster = quorate::LocalCluster::open(1).await?; let store = cluster.store(0)?;
/// store.put("visits", "41").await?;
///
/// let done = store
///     .transact(async |tx| {
///         let visits: u64 = match tx.get("visits").await? {
///             Some(text) => serde_json::from_slice(&text)?,
///             None => 0,
///         };
///         tx.put("visits", (visits + 1).to_string())?;
///         anyhow::Ok(visits + 1)
///     })
///     .await?;
/// assert_eq!(done.value, 42);
/// assert_eq!(store.get("visits").await?.kv.unwrap().value(), b"42");
/// # anyhow::Ok(()) }).unwrap();
/// ```
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct Transact<F> {
    store: Store,
    /// The options, shared with the future in `attempts`. They must be shared because the caller
    /// sets them after that future is created.
    options: Arc<Mutex<TransactOptions>>,
    /// `None` after the request has completed. A completed request never starts again.
    attempts: Option<Pin<Box<F>>>,
}

#[derive(Clone, Copy, Debug)]
struct TransactOptions {
    isolation: Isolation,
    max_attempts: u32,
    skips_reserved: bool,
    /// Whether the log confirms the fences of the handle even if the function writes nothing.
    fences_reads: bool,
    timeout: Option<Duration>,
    /// Whether the calling thread blocks, and so can write the log for the node.
    is_blocking: bool,
}

impl TransactOptions {
    fn shared() -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            isolation: Isolation::default(),
            max_attempts: MAX_ATTEMPTS,
            skips_reserved: true,
            fences_reads: true,
            timeout: None,
            is_blocking: false,
        }))
    }
}

/// The response to a [`Transact`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct TransactResponse<T> {
    /// The member that has responded. The revision is the revision of the writes. If there were
    /// none, the reads show the store at this revision, which was the newest one during the call.
    pub header: Header,
    /// The value that the function has returned.
    pub value: T,
    /// The number of times that the function was run. 1 if there was no conflict.
    pub attempts: u32,
}

/// Creates a request that runs `body`.
///
/// `F` is bound by `AsyncFnOnce + Clone` instead of `AsyncFnMut`, because the compiler cannot prove
/// that the future of an `AsyncFnMut` closure is `Send` if the closure captures a reference.
pub(super) fn transact<F, T, E>(
    store: &Store,
    body: F,
) -> Transact<impl Future<Output = Result<TransactResponse<T>, E>> + use<F, T, E>>
where
    F: AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    E: From<Error>,
{
    let options = TransactOptions::shared();
    let attempts = {
        let store = store.clone();
        let options = Arc::clone(&options);
        async move {
            let mut turn = CallTurn::new(&store);
            let result = run_attempts(&store, &options, &mut turn, body).await;
            turn.has_ended = true;
            result
        }
    };
    Transact { store: store.clone(), options, attempts: Some(Box::pin(attempts)) }
}

async fn run_attempts<F, T, E>(
    store: &Store,
    options: &Mutex<TransactOptions>,
    turn: &mut CallTurn,
    body: F,
) -> Result<TransactResponse<T>, E>
where
    F: AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    E: From<Error>,
{
    let TransactOptions { isolation, max_attempts, skips_reserved, fences_reads, timeout, .. } =
        *options.lock();
    let max_attempts = max_attempts.max(1);
    let mut has_conflicted = false;
    for attempts in 1..=max_attempts {
        if has_conflicted {
            turn.wait(timeout).await?;
        }
        let started_at = store.now();
        let mut tx = Transaction::new(store, timeout)?;
        tx.skips_reserved = skips_reserved;
        let attempt = body.clone();
        let result = attempt(&mut tx).await;
        if result.is_err() {
            tx.rollback();
        }

        let Some((revision, txn)) = tx.into_txn(isolation, has_conflicted).await? else { continue };
        let respond = |revision| {
            let header = Header::new(store, revision);
            result.map(|value| TransactResponse { header, value, attempts })
        };
        let unfenced;
        let store = if txn.is_read_only() && !fences_reads {
            store.scope().check_fences()?;
            unfenced = store.unfenced();
            &unfenced
        } else {
            store
        };
        if has_conflicted && txn.is_read_only() && store.scope().fence().is_none() {
            return respond(revision);
        }

        let mut request = TxnRequest::new(store, Ok(txn), Freshness::default(), timeout);
        request.set_attempt(|| turn.before_commit(started_at, attempts == max_attempts));
        let response = commit(request, options).await;
        turn.after_commit(&response);
        let response = response?;
        if response.succeeded {
            return respond(response.revision);
        }
        has_conflicted = true;
    }
    Err(conflict_error(max_attempts).into())
}

fn conflict_error(max_attempts: u32) -> Error {
    let text = format!("all attempts conflicted with other writes (limit {max_attempts})");
    Error::new(ErrorKind::Conflict, text)
}

/// Runs the transaction that checks the reads of an attempt and applies its writes.
async fn commit(
    mut request: TxnRequest,
    options: &Mutex<TransactOptions>,
) -> Result<TxnCommandResponse> {
    let response = poll_fn(|context| {
        let is_blocking = options.lock().is_blocking;
        if is_blocking { Poll::Ready(request.wait()) } else { request.poll(context) }
    });
    response.await
}

impl<F, T, E> Transact<F>
where
    F: Future<Output = Result<TransactResponse<T>, E>>,
    E: From<Error>,
{
    /// Sets which changes by other clients are conflicts: see [`Isolation`].
    pub fn isolation(self, isolation: Isolation) -> Self {
        self.options.lock().isolation = isolation;
        self
    }

    /// Sets the maximum number of times that the function runs. The default is 256, the minimum 1.
    pub fn max_attempts(self, attempts: u32) -> Self {
        self.options.lock().max_attempts = attempts;
        self
    }

    /// Makes [`Transaction::range`] also return the reserved keys, like
    /// [`RangeRead::include_reserved`](crate::kv::RangeRead::include_reserved).
    pub fn include_reserved(self) -> Self {
        self.options.lock().skips_reserved = false;
        self
    }

    /// Sets the timeout of each read and commit: see [`Call::timeout`](crate::Call::timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        self.options.lock().timeout = Some(timeout);
        self
    }

    /// Blocks the thread until the request completes.
    ///
    /// Do not use this on a thread of an async runtime: await the request there.
    ///
    /// # Errors
    ///
    /// The errors that are listed in the documentation of this type.
    pub fn wait(mut self) -> Result<TransactResponse<T>, E> {
        self.options.lock().is_blocking = true;
        self.store.clone().block_until_done(Pin::new(&mut self))
    }
}

impl<F, T, E> Future for Transact<F>
where
    F: Future<Output = Result<TransactResponse<T>, E>>,
    E: From<Error>,
{
    type Output = Result<TransactResponse<T>, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(attempts) = &mut self.attempts else {
            return Poll::Ready(Err(polled_after_completion().with_unknown_outcome().into()));
        };
        let result = ready!(attempts.as_mut().poll(context));
        self.attempts = None;
        Poll::Ready(result)
    }
}

impl<F> fmt::Debug for Transact<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TransactOptions { isolation, max_attempts, timeout, .. } = *self.options.lock();
        f.debug_struct("Transact")
            .field("isolation", &isolation)
            .field("max_attempts", &max_attempts)
            .field("timeout", &timeout)
            .finish_non_exhaustive()
    }
}
