//! Operations on keys, which are either requests of their own or parts of a transaction.
//!
//! ```text
//!   store.put("k", "v")   Put         = Operation<PutResponse, PutMethod, Store>   a future
//!   Op::put("k", "v")     Put<()>     = Operation<PutResponse, PutMethod, ()>      for `Txn::then`
//!   store.range("a"..)    RangeRead   = Operation<RangeResponse, Read<Query>, Store>
//! ```
//!
//! The options of an operation are methods for both kinds (`kv.rs`, `read.rs`).
//!
//! All reads have the same [`Method`]: [`Read`] waits until the state of this member is recent
//! enough, and then runs its [`ReadQuery`] on the caller's thread, in steps if it is large.

use std::fmt;
use std::time::Duration;

use super::call::{Method, MethodCall, Steps, impl_call, yield_now};
use crate::api::Store;
use crate::backend::{Freshness, Lookup, Response};
use crate::error::Result;
use crate::ids::Revision;
use crate::mvcc::{LongRead, MissingValues, MvccReader, ReadInSteps, STEP_KEYS};
use crate::time::Instant;

/// A request to a [`Store`], or an operation of a [transaction](crate::txn::Txn).
///
/// The methods of [`Store`] return requests, such as [`Put`](crate::kv::Put). A request is a
/// future for any async runtime, and [`wait`](Self::wait) blocks without one. It does nothing
/// before it is polled or waited for. If it is dropped before that, it is not submitted. If a write
/// is dropped later, it may still take effect, at most once.
///
/// The functions of [`Op`](crate::Op) return the same operations for transactions, with the same
/// options. Their last type parameter is `()`, as in `Put<()>`.
///
/// ```no_run
/// # async fn example(store: quorate::Store, lease: quorate::LeaseId) -> quorate::Result<()> {
/// use quorate::Op;
///
/// store.put("color", "green").lease(lease).await?;
/// store.txn().then(Op::put("color", "green").lease(lease)).await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "does nothing unless it is awaited, waited for, or part of a transaction"]
pub struct Operation<R, M: Method<Response = R>, T: Target = Store> {
    call: T::State<M>,
}

/// What an operation is used for: a request to a [`Store`], or a part of a transaction (`()`).
pub(crate) trait Target {
    /// The method with its options. For a request also the node and the state of the request.
    type State<M: Method>;

    fn method_mut<M: Method>(state: &mut Self::State<M>) -> &mut M;
}

impl Target for Store {
    type State<M: Method> = MethodCall<M>;

    fn method_mut<M: Method>(call: &mut MethodCall<M>) -> &mut M {
        call.method_mut()
    }
}

impl Target for () {
    type State<M: Method> = M;

    fn method_mut<M: Method>(method: &mut M) -> &mut M {
        method
    }
}

impl<R, M: Method<Response = R>> Operation<R, M> {
    pub(crate) fn request(store: &Store, method: M) -> Self {
        Self { call: MethodCall::new(store, method) }
    }

    pub(crate) fn store(&self) -> &Store {
        self.call.store()
    }

    /// Returns the method, or `None` if the request was started.
    pub(crate) fn unsent_method(&self) -> Option<&M> {
        self.call.is_new().then(|| self.call.method())
    }
}

impl<R, M: Method<Response = R>> Operation<R, M, ()> {
    pub(crate) fn part(method: M) -> Self {
        Self { call: method }
    }

    pub(crate) fn method(&self) -> &M {
        &self.call
    }
}

impl<R, M: Method<Response = R>, T: Target> Operation<R, M, T> {
    pub(crate) fn method_mut(&mut self) -> &mut M {
        T::method_mut(&mut self.call)
    }
}

impl_call!(Operation<R: Sized, M: Method<Response = R>> -> R);

impl<R, M: Method<Response = R> + Clone> Clone for Operation<R, M, ()> {
    fn clone(&self) -> Self {
        Self { call: self.call.clone() }
    }
}

impl<R, M: Method<Response = R>, T: Target> fmt::Debug for Operation<R, M, T>
where
    T::State<M>: fmt::Debug,
{
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Operation").field(&self.call).finish()
    }
}

/// The method of all reads. By default a read is linearizable.
#[derive(Clone, Debug)]
pub struct Read<Q> {
    pub(crate) query: Q,
    pub(super) freshness: Freshness,
    /// Set when the read starts, if it has a timeout of its own.
    pub(super) deadline: Option<Instant>,
}

/// A query that runs on the state of a member.
pub(crate) trait ReadQuery: Unpin {
    type Response;

    /// Checks the query and adds the prefix of the scope to its keys. Called once, before `run`.
    fn prepare(&mut self, store: &Store) -> Result<()>;

    /// Runs the query. The state is as recent as the caller requires. Called once.
    ///
    /// `deadline` is that of the call. It limits the wait for values from the disk.
    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<Self::Response>>;

    /// Returns the request that a client sends instead of running the query.
    fn to_lookup(&self, freshness: Freshness) -> Lookup;

    /// Converts the response to that request.
    fn convert(&mut self, store: &Store, response: Response) -> Result<Steps<Self::Response>>;
}

/// Runs the first step of a read, and returns the others. `convert` receives the result.
pub(crate) fn read_in_steps<Q, R>(
    store: &Store,
    reader: &MvccReader,
    query: &Q,
    deadline: Option<Instant>,
    convert: impl FnOnce(&Store, Q::Output) -> R + Send + 'static,
) -> Result<Steps<R>>
where
    Q: ReadInSteps<Progress: Send, Output: Send> + Clone + Send + 'static,
{
    let mut read = LongRead::default();
    if let Some((output, missing)) = step(&mut read, query, reader)? {
        return Ok(store.finish_read(output, missing, deadline, convert));
    }
    let (store, query) = (store.clone(), query.clone());
    Ok(Steps::of(async move {
        loop {
            yield_now().await;
            let oldest = read.oldest_revision();
            store.provide_values(&mut read, oldest, deadline).await?;
            if let Some((output, missing)) = step(&mut read, &query, store.response_reader()?)? {
                return Ok(convert(&store, store.load_values(output, missing, deadline).await?));
            }
        }
    }))
}

/// Runs one step of a read. Returns the result if it is complete, and the values that it lacks.
fn step<Q: ReadInSteps>(
    read: &mut LongRead<Q>,
    query: &Q,
    reader: &MvccReader,
) -> Result<Option<(Q::Output, Option<MissingValues>)>> {
    let Some(mut output) = read.step(query, reader, STEP_KEYS)? else { return Ok(None) };
    // If the revision has been freed just now, the read starts again.
    let missing = reader.fill_cached(read.oldest_revision(), &mut output).ok();
    Ok(missing.map(|missing| (output, missing)))
}

impl<Q> Read<Q> {
    pub(crate) fn new(query: Q) -> Self {
        Self { query, freshness: Freshness::default(), deadline: None }
    }
}

impl<R, Q: ReadQuery<Response = R>> Operation<R, Read<Q>> {
    pub(crate) fn read(store: &Store, query: Q) -> Self {
        Self::request(store, Read::new(query))
    }

    /// Reads the state of this member as it is, without a request to the leader.
    ///
    /// The state may be old, but it is consistent. This also works if there is no leader.
    pub fn serializable(mut self) -> Self {
        self.method_mut().freshness.serializable = true;
        self
    }

    /// Accepts the state of this member if it has reached `revision`.
    ///
    /// Use this to read at least the data that another process has written or seen. If this member
    /// has reached the revision, the read sends no request to the leader. Otherwise it waits like a
    /// linearizable read. It fails with [`is_future_revision`](crate::Error::is_future_revision)
    /// if no member has reached the revision yet. 0 means no bound.
    ///
    /// If [`max_staleness`](Self::max_staleness) is set too, both conditions must hold.
    /// [`serializable`](Self::serializable) has no effect if one of the two is set.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// // The read sees this write, whichever member has executed it.
    /// let written = store.put("color", "green").await?.header.revision;
    /// let read = store.get("color").at_least(written).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn at_least(mut self, revision: Revision) -> Self {
        self.method_mut().freshness.at_least = revision;
        self
    }

    /// Accepts the state of this member if it is at most `age` old.
    ///
    /// The state then contains every write that any member has acknowledged more than `age` before
    /// the read. If this member knows that its state is recent enough, the read sends no request to
    /// the leader. Otherwise it waits like a linearizable read, and the member remembers how recent
    /// its state is. A member with frequent reads therefore contacts the leader only once per
    /// `age`.
    ///
    /// If the member is disconnected from the majority, these reads fail once `age` has passed,
    /// while [`serializable`](Self::serializable) reads still work.
    ///
    /// The age is measured with the clock of this member. It counts from the time just before the
    /// request to the leader that confirmed the state. A slow network therefore never makes a state
    /// appear more recent than it is. On Linux, the clock does not advance while the machine is
    /// suspended.
    pub fn max_staleness(mut self, age: Duration) -> Self {
        self.method_mut().freshness.max_staleness = Some(age);
        self
    }
}
