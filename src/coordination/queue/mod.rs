//! Job queues: the handles, and the calls of producers, consumers and operators.
//!
//! The state machine chooses the job for a claim and makes every transition
//! (`state_machine/queue/`). So each call here is one write or a few reads. To wait for a job, a
//! consumer sends one request, which its member answers when a job is ready
//! (`node/driver/job_wake_ups.rs`).
//!
//! A queue has no record of its own, and so needs no setup. The attempts, the backoff and the time
//! limit are options of the worker, and each claim stores them with its job. If these options
//! belonged to the queue, the old and the new replicas of a deployment would overwrite each other's
//! options. If the producer set them, a corrected time limit would not apply to jobs that are
//! already waiting. The maximum length and the id window are options of the enqueue, so two
//! producers can pass different values.
//!
//! # Invariants
//!
//! - A consumer proposes a claim only after it has learned that a job is ready.
//! - Every claim ends. If no caller has received the job, the claim is released and does not count
//!   as an attempt.

mod batch_limit;
mod blocking;
mod claim;
mod claim_watch;
mod consumer;
mod enqueue;
mod failure_log;
mod job;
mod listing;
mod metadata;
mod outcome;
mod registration;
#[cfg(feature = "test-util")]
mod skip;
mod supply;
#[cfg(test)]
mod tests;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

pub use self::claim::Claim;
pub use self::enqueue::Enqueue;
pub use self::job::{Ack, Job};
pub use self::listing::{JobCounts, JobInfo, ListJobs};
pub use self::outcome::{Outcome, Receipt};
pub use self::worker::WorkerOptions;
use crate::api::Store;
use crate::api::call::{Call, CallContext};
#[cfg(feature = "serde")]
use crate::api::typed::{Codec, TypedStore, decode_value, encode};
use crate::error::{Error, Result, WriteOutcome};
use crate::state_machine::queue::{JobChange, JobCommand, check_directory};
pub(super) use crate::state_machine::queue::{
    KeyCondition, KeyTerms, OrderingKeyBusy, SCHEDULED_PREFIX,
};
use crate::state_machine::reserved::ReservedKind;

/// The most writes that clear a queue together. They delete about 4,000 jobs, and any other write
/// that follows them in the log waits for that.
const MAX_CONCURRENT_CLEARS: usize = 16;

/// A durable queue of jobs, each of which goes to one worker at a time, until it is done or dead.
///
/// Created by [`Store::queue`](crate::Store::queue) for values that are bytes, and by
/// `TypedStore::queue` for values of the type `T`. A `Queue` is cheap to clone, and needs no setup.
///
/// ```text
///   enqueue ─► blocked ─► delayed ─► ready ─► claimed ─► done
///                            ▲         ▲         │
///                            │         └─────────┤ released, or its worker has stopped gracefully
///                            └───────────────────┤ failed, too slow, or its worker has died
///                                                └─► dead, after the last attempt or a rejection
/// ```
///
/// Ready jobs are claimed by priority, and then in the order in which they became ready. A job is
/// delivered *at least once*. Writes that [commit with its ack](Ack::then) happen exactly once. The
/// [guide](crate::guides::jobs) explains this with examples.
///
/// ```no_run
/// # async fn example(store: quorate::Store) -> quorate::Result<()> {
/// use std::time::Duration;
///
/// let jobs = store.queue("mail");
/// jobs.enqueue("ada@example.com").id("welcome/17").delay(Duration::from_secs(60)).await?;
///
/// let worker = jobs.work(async |job| {
///     println!("sending mail to {}", job.value_str()?);
///     anyhow::Ok(())
/// });
/// worker.concurrency(8).time_limit(Duration::from_secs(30)).await
/// # }
/// ```
///
/// # Errors
///
/// All calls fail with [`is_invalid`](crate::Error::is_invalid) if the name is empty, or if the
/// name and the scope together have more than about 4,000 bytes.
#[doc(alias("workqueue", "job queue", "task queue"))]
pub struct Queue<T: ?Sized = [u8]> {
    store: Store,
    name: Bytes,
    encode: EncodeValue<T>,
    decode: DecodeValue<T>,
}

type EncodeValue<T> = Arc<dyn Fn(&T) -> Result<Bytes> + Send + Sync>;
type DecodeValue<T> = Arc<dyn Fn(&[u8]) -> Result<Box<T>> + Send + Sync>;

impl Queue {
    pub(super) fn new(store: &Store, name: Bytes) -> Self {
        Self {
            store: store.clone(),
            name,
            encode: Arc::new(|value| Ok(Bytes::copy_from_slice(value))),
            decode: Arc::new(|bytes| Ok(bytes.into())),
        }
    }

    #[cfg(any(test, feature = "internals"))]
    pub(crate) fn with_decoder(&self, decode: fn(&[u8]) -> Result<Box<[u8]>>) -> Self {
        Self { decode: Arc::new(decode), ..self.clone() }
    }
}

#[cfg(feature = "serde")]
impl<T, C: Codec<T>> TypedStore<T, C> {
    /// Returns a queue whose jobs have values of the type `T`: see [`Queue`].
    ///
    /// A job that cannot be decoded fails like any other one, without being handed to the caller.
    /// So it holds up no other job, and a newer version of the program can still receive it.
    ///
    /// ```no_run
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Resize {
    ///     image: String,
    ///     width: u32,
    /// }
    ///
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// let jobs = store.typed::<Resize>().queue("resize");
    /// jobs.enqueue(Resize { image: "cat.png".into(), width: 640 }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn queue(&self, name: impl crate::api::IntoBytes) -> Queue<T> {
        let encoder = self.shared_codec();
        let decoder = self.shared_codec();
        Queue {
            store: self.store().clone(),
            name: name.into_bytes(),
            encode: Arc::new(move |value| encode(&*encoder, value)),
            decode: Arc::new(move |bytes| {
                decode_value(&*decoder, bytes, format_args!("the job")).map(Box::new)
            }),
        }
    }
}

impl<T: ?Sized> Queue<T> {
    /// Deletes a job in any state but done. Returns whether there was one.
    ///
    /// The id is free immediately. A worker that has the job loses its claim, and drops the work.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete).
    pub fn cancel(&self, id: impl Into<String>) -> Call<bool> {
        self.change_call(JobChange::Cancel { id: id.into().into() })
    }

    /// Makes a dead or delayed job ready now. Returns whether there was one.
    ///
    /// The job keeps its id, and goes to the end of the queue. A dead job has all its attempts
    /// again, and waits for the other jobs with its ordering key. For a dead job that is
    /// [superseded](JobInfo::is_superseded), the call changes nothing and returns false.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete).
    ///
    /// ```no_run
    /// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
    /// for job in jobs.list(quorate::queue::JobState::Dead).await? {
    ///     jobs.retry(job.id).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn retry(&self, id: impl Into<String>) -> Call<bool> {
        self.change_call(JobChange::Retry { id: id.into().into() })
    }

    /// Deletes all jobs of the queue in all states, and forgets the ids of the finished ones.
    ///
    /// The outcomes are deleted too, but a paused queue stays paused. The call deletes a few
    /// hundred jobs with each write, and sends up to 16 writes together, so other writes wait only
    /// briefly. It ends when the queue is empty, so stop the producers first.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete). Some jobs may then be deleted already.
    pub fn clear(&self) -> Call<()> {
        let queue = self.directory();
        Call::new(&self.store, async move |context| {
            let queue = queue?;
            let concurrent = context.concurrent();
            let max_writes = MAX_CONCURRENT_CLEARS.min(context.store.batch_len(queue.len()));
            let mut written = 0;
            loop {
                // The batches grow, so that a short queue causes few writes that find nothing.
                let writes = written.clamp(1, max_writes);
                let context = if writes == 1 { &context } else { &concurrent };
                let clear = |_| change_jobs(context, queue.clone(), JobChange::Clear);
                if join_writes((0..writes).map(clear)).await?.contains(&false) {
                    return Ok(());
                }
                written += writes;
            }
        })
    }

    /// Stops all new claims until [`resume`](Self::resume). Returns false if it was paused already.
    ///
    /// Claimed jobs run to their end, producers can enqueue, and delays continue to pass. The pause
    /// is stored, so it survives restarts, and applies to workers that start later.
    ///
    /// # Errors
    ///
    /// The errors of [`Put`](crate::kv::Put). A pause also works at the quota.
    ///
    /// ```no_run
    /// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
    /// jobs.pause().await?;
    /// assert!(jobs.is_paused().await?);
    /// jobs.resume().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn pause(&self) -> Call<bool> {
        self.change_call(JobChange::SetPaused(true))
    }

    /// Ends a [`pause`](Self::pause). Returns false if the queue was not paused.
    ///
    /// # Errors
    ///
    /// The errors of [`Delete`](crate::kv::Delete).
    pub fn resume(&self) -> Call<bool> {
        self.change_call(JobChange::SetPaused(false))
    }

    /// Returns the same queue with bytes as values, for example to read an undecodable job.
    #[must_use]
    pub fn untyped(&self) -> Queue {
        Queue::new(&self.store, self.name.clone())
    }

    /// Returns the name of the queue.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the handle through which the queue was created.
    pub fn store(&self) -> &Store {
        &self.store
    }

    fn change_call(&self, change: JobChange) -> Call<bool> {
        let queue = self.directory();
        Call::new(&self.store, async move |context| change_jobs(&context, queue?, change).await)
    }

    /// Returns the queue's key prefix, including the prefix of the handle's scope.
    fn directory(&self) -> Result<Bytes> {
        let directory = self.store.scope().full_key(ReservedKind::Queue.directory(&self.name)?)?;
        check_directory(&directory)?;
        Ok(directory)
    }

    /// Returns the queue's key prefix as the reads of its handle need it: without the scope.
    fn scoped_directory(&self) -> Result<Bytes> {
        Ok(self.store.scope().strip_key(&self.directory()?))
    }
}

/// Proposes a change. Returns whether it has changed anything.
async fn change_jobs(context: &CallContext, queue: Bytes, change: JobChange) -> Result<bool> {
    Ok(context.write(JobCommand { queue, change }).await?.0.has_changed())
}

/// Waits for all writes, also after an error, because a late one could delete newer jobs.
///
/// If the outcome of any write is unknown, so is the outcome of the error.
async fn join_writes<T>(
    writes: impl IntoIterator<Item: Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    let results = join_all(writes).await;
    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    match errors.find(|error| error.outcome() == WriteOutcome::Unknown) {
        Some(error) => Err(error.clone()),
        None => results.into_iter().collect(),
    }
}

/// Converts a span to milliseconds. It rounds up, so that nothing ends early.
fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// Like [`millis`], but fails above about 49 days, because a job record stores the span in 32 bits.
fn short_millis(what: &str, span: Duration) -> Result<u32> {
    u32::try_from(millis(span)).map_err(|_| {
        Error::invalid(format!("the {what} is too long: {span:?} (limit {} ms)", u32::MAX))
    })
}

/// Like [`short_millis`], for the time during which a queue keeps `what`. Fails if it is zero.
fn ttl_millis(what: &str, ttl: Duration) -> Result<u32> {
    if ttl.is_zero() {
        return Err(Error::invalid(format!("the lifetime of the {what} is zero (minimum 1 ms)")));
    }
    short_millis(&format!("lifetime of the {what}"), ttl)
}

impl<T: ?Sized> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            name: self.name.clone(),
            encode: Arc::clone(&self.encode),
            decode: Arc::clone(&self.decode),
        }
    }
}

impl<T: ?Sized> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue").field("name", &self.name).finish_non_exhaustive()
    }
}
