//! What all reads have in common.
//!
//! All reads have the same [`Method`](super::call::Method): [`Read`] waits until the state of this
//! member is recent enough, and then runs its [`ReadQuery`] on the caller's thread, in steps if it
//! is large.

use super::call::{Steps, yield_now};
use crate::api::Store;
use crate::base::time::Instant;
use crate::error::Result;
use crate::mvcc::{LongRead, MissingValues, MvccReader, ReadInSteps, STEP_KEYS};
use crate::requests::{Freshness, TypedRequest};

/// The `Method` implementation that all reads share. By default a read is linearizable.
#[derive(Clone, Debug)]
pub(crate) struct Read<Q> {
    pub(crate) query: Q,
    pub(super) freshness: Freshness,
    /// The read's deadline, if the caller has set a timeout. It is computed when the read starts.
    pub(super) deadline: Option<Instant>,
}

/// A query that runs on the state of a member.
pub(crate) trait ReadQuery: Unpin {
    /// The request that a client sends instead of running the query.
    type Lookup: TypedRequest;
    type Response;

    /// Checks the query and adds the prefix of the scope to its keys. Called once, before `run`.
    fn prepare(&mut self, store: &Store) -> Result<()>;

    /// Runs the query. The state is as recent as the caller requires. Called once.
    ///
    /// `deadline` is the deadline of the call. It limits the wait for values from the disk.
    fn run(
        &mut self,
        store: &Store,
        reader: &MvccReader,
        deadline: Option<Instant>,
    ) -> Result<Steps<Self::Response>>;

    fn to_lookup(&self, freshness: Freshness) -> Self::Lookup;

    /// Converts the response that a client receives for its [`to_lookup`](Self::to_lookup) request.
    ///
    /// `deadline` is the deadline of the call. No further request times out before it.
    fn convert(
        &mut self,
        store: &Store,
        response: <Self::Lookup as TypedRequest>::Response,
        deadline: Option<Instant>,
    ) -> Result<Steps<Self::Response>>;
}

/// Runs the first step of a read, and returns the remaining steps. `convert` receives the result.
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

    let store = store.clone();
    let query = query.clone();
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

/// Runs one step of a read. After the last step, returns the result and which of its values must
/// still be read from disk.
fn step<Q: ReadInSteps>(
    read: &mut LongRead<Q>,
    query: &Q,
    reader: &MvccReader,
) -> Result<Option<(Q::Output, Option<MissingValues>)>> {
    let Some(mut output) = read.step(query, reader, STEP_KEYS)? else { return Ok(None) };
    match reader.fill_cached(read.oldest_revision(), &mut output) {
        Ok(missing) => Ok(Some((output, missing))),
        // Garbage collection has just freed the revision. The next step starts the read again.
        Err(_) => Ok(None),
    }
}

impl<Q> Read<Q> {
    pub(crate) fn new(query: Q) -> Self {
        Self { query, freshness: Freshness::default(), deadline: None }
    }
}

/// Gives a read the freshness options of [`Get`](crate::kv::Get), such as `serializable`.
macro_rules! impl_freshness_options {
    ($read:ident) => {
        impl $read {
            /// Reads the state of this member as it is, like
            /// [`Get::serializable`](crate::kv::Get::serializable).
            pub fn serializable(mut self) -> Self {
                self.call.method_mut().freshness.serializable = true;
                self
            }

            /// Accepts the state of this member if it has reached `revision`, like
            /// [`Get::at_least`](crate::kv::Get::at_least).
            pub fn at_least(mut self, revision: crate::Revision) -> Self {
                self.call.method_mut().freshness.at_least = revision;
                self
            }

            /// Accepts the state of this member if it is at most `age` old, like
            /// [`Get::max_staleness`](crate::kv::Get::max_staleness).
            pub fn max_staleness(mut self, age: ::std::time::Duration) -> Self {
                self.call.method_mut().freshness.max_staleness = Some(age);
                self
            }
        }
    };
}

pub(super) use impl_freshness_options;
