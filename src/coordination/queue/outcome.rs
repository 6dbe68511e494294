//! Waiting for the outcome of a job, with ordinary reads and a watcher.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::{MAX_CONCURRENT_CLEARS, Queue, change_jobs};
use crate::api::call::{Call, CallContext};
use crate::api::{EnqueueResponse, KeyRange, KeyValue, Op, Store, Txn, TxnResponse};
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::queue::{
    CLEARED_KEYS, JobChange, JobEnding, JobKey, JobPart, MAX_ID_BYTES, OutcomeRecord,
};

/// The most bytes in the keys that [`Queue::clear_outcomes`] reads at a time.
const PAGE_BYTES: usize = 1 << 20;

/// How a job has ended, returned by [`Queue::outcome`].
///
/// ```no_run
/// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
/// use std::time::Duration;
/// use quorate::queue::Outcome;
///
/// let job = jobs.enqueue("report 7").keep_outcome(Duration::from_secs(3600)).await?;
/// match jobs.outcome(&job).timeout(Duration::from_secs(30)).await? {
///     Outcome::Done { result, .. } => println!("the report has {} bytes", result.len()),
///     Outcome::Dead { reason, .. } => println!("the report has failed: {reason}"),
///     other => println!("there is no report: {other:?}"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Outcome {
    /// The job is done.
    #[non_exhaustive]
    Done {
        /// The result of [`Job::ack_with`](super::Job::ack_with). It is empty after a plain ack.
        #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
        result: Bytes,
    },
    /// The job has become a dead letter.
    #[non_exhaustive]
    Dead {
        /// The reason for its last failure.
        reason: String,
    },
    /// The job was [cancelled](Queue::cancel) before it was done or dead.
    Cancelled,
}

/// Names the outcome of one enqueue. Unlike the id of the job, it never names a later job.
///
/// A receipt converts to text and back, so another request or process can ask for the outcome.
///
/// A receipt is easy to guess, because it consists of the job's id and a revision. A
/// service that accepts receipts from its users must check that the job belongs to the user.
///
/// ```no_run
/// # use quorate::queue::{EnqueueResponse, Queue};
/// # async fn example(jobs: Queue, job: EnqueueResponse) -> quorate::Result<()> {
/// use quorate::queue::Receipt;
///
/// let text = Receipt::from(&job).to_string();
/// let outcome = jobs.try_outcome(Receipt::new(text)).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(transparent))]
pub struct Receipt(String);

impl Receipt {
    /// Returns the receipt that is displayed as `text`. Any other text names no outcome.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }
}

impl From<&EnqueueResponse> for Receipt {
    fn from(job: &EnqueueResponse) -> Self {
        Self(job.outcome_name())
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl<T: ?Sized> Queue<T> {
    /// Waits until a job that [keeps its outcome](super::Enqueue::keep_outcome) has ended.
    ///
    /// `job` is the response to the enqueue, or its [`Receipt`]. For a duplicate, the call waits
    /// for the job that has the id. A failed attempt is no outcome. If a dead letter is
    /// [retried](Self::retry), later calls wait for its new outcome.
    ///
    /// The call writes nothing, so dropping it has no effect. It needs the right to read the queue.
    ///
    /// # Errors
    ///
    /// - [`KeyNotFound`](ErrorKind::KeyNotFound) if the outcome has expired or was never
    ///   kept, or if the [queue](Self::clear) or its [outcomes](Self::clear_outcomes) were cleared
    /// - [`Timeout`](ErrorKind::Timeout) after a [`timeout`](Call::timeout), which applies to the
    ///   whole wait
    /// - the errors of [`Get`](crate::kv::Get)
    pub fn outcome(&self, job: impl Into<Receipt>) -> Call<Outcome> {
        let reader = OutcomeReader::new(self, job.into());
        Call::new(&self.store, async move |_| reader?.wait().await)
            .waits_until("the outcome of the job was known")
            .refuse_zero_timeout("to read an outcome without waiting, call `try_outcome`")
    }

    /// Like [`outcome`](Self::outcome), but returns `None` if the job has not ended yet.
    ///
    /// The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`outcome`](Self::outcome).
    pub fn try_outcome(&self, job: impl Into<Receipt>) -> Call<Option<Outcome>> {
        let reader = OutcomeReader::new(self, job.into());
        Call::new(&self.store, async move |context| {
            let reader = reader?;
            reader.decode(&context.run(reader.read()).await?)
        })
    }

    /// Deletes the outcomes of all jobs that have ended, before they expire.
    ///
    /// This frees space in a full store. All jobs stay, and those that have not ended will still
    /// have their outcomes.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get) and [`Delete`](crate::kv::Delete). Some outcomes may
    /// then be deleted already.
    ///
    /// ```no_run
    /// # async fn example(store: quorate::Store) -> quorate::Result<()> {
    /// store.queue("mail").clear_outcomes().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn clear_outcomes(&self) -> Call<()> {
        let queue = self.untyped();
        Call::new(&self.store, async move |context| {
            let directory = queue.directory()?;
            let all = KeyRange::prefix(JobPart::Outcome.prefix(&queue.scoped_directory()?));
            let end = all.end().expect("the range of the outcomes has an end");
            let context = context.concurrent();
            let entry_bytes = all.start().len() + MAX_ID_BYTES;
            let page_keys = (MAX_CONCURRENT_CLEARS * CLEARED_KEYS).min(PAGE_BYTES / entry_bytes);
            let mut start = all.start().to_vec();
            loop {
                let read = context.store.range(&start[..]..end).limit(page_keys);
                let page = context.run(read).await?;
                let ended = page.kvs.iter().filter(|kv| OutcomeRecord::of(kv).ending.is_some());
                let receipt =
                    |kv: &KeyValue| Bytes::copy_from_slice(&kv.key()[all.start().len()..]);
                let receipts = Vec::from_iter(ended.map(receipt));
                delete_outcomes(&context, &directory, &receipts).await?;
                match page.kvs.last().filter(|_| page.more) {
                    Some(last) => start = [last.key(), b"\0"].concat(),
                    None => return Ok(()),
                }
            }
        })
    }
}

/// Deletes the outcomes with these receipts, in concurrent writes.
async fn delete_outcomes(context: &CallContext, queue: &Bytes, receipts: &[Bytes]) -> Result<()> {
    // Leave half of a request to the name of the queue and to the fences.
    let fitting = context.store.backend_limits().max_request_bytes / (4 * MAX_ID_BYTES);
    let part_len = fitting.clamp(1, CLEARED_KEYS);
    let longest = receipts.iter().map(Bytes::len).max().unwrap_or(0);
    let writes = context.store.batch_len(queue.len() + part_len * (longest + size_of::<u32>()));
    for batch in receipts.chunks(part_len * writes) {
        let deletions = batch.chunks(part_len).map(|part| async move {
            let change = || JobChange::ClearOutcomes { receipts: part.to_vec() };
            while change_jobs(context, queue.clone(), change()).await? {}
            Ok(())
        });
        super::join_writes(Vec::from_iter(deletions)).await?;
    }
    Ok(())
}

/// Reads the two keys of one outcome.
struct OutcomeReader {
    store: Store,
    /// The directory of the queue, without the prefix of the handle's scope.
    queue: Bytes,
    receipt: Receipt,
}

impl OutcomeReader {
    fn new<T: ?Sized>(queue: &Queue<T>, receipt: Receipt) -> Result<Self> {
        // Drop the fences, because a fenced handle runs every transaction as a write.
        Ok(Self { store: queue.store.unfenced(), queue: queue.scoped_directory()?, receipt })
    }

    async fn wait(&self) -> Result<Outcome> {
        // The first read is linearizable, so the later ones see the same state or a newer one.
        let mut read = self.read().await?;
        loop {
            if let Some(outcome) = self.decode(&read)? {
                return Ok(outcome);
            }
            let watch = self.store.watch(self.key(JobPart::Outcome));
            watch.wait_for_event(read.header.revision.next(), |_| true).await?;
            read = self.read().serializable().timeout(Duration::MAX).await?;
        }
    }

    fn read(&self) -> Txn {
        self.store
            .txn()
            .then([JobPart::Outcome, JobPart::Result].map(|part| Op::get(self.key(part))))
    }

    fn decode(&self, read: &TxnResponse) -> Result<Option<Outcome>> {
        let Some(record) = &read.get(0)?.kv else {
            let text = format!(
                "the queue has no outcome {:?}: it has expired or was cleared, or the job was \
                 enqueued without keep_outcome",
                self.receipt.0
            );
            return Err(Error::new(ErrorKind::KeyNotFound, text));
        };
        let result = read.get(1)?.kv.as_ref().map_or(&[][..], KeyValue::value);
        Ok(OutcomeRecord::of(record).ending.map(|ending| match ending {
            JobEnding::Done => Outcome::Done { result: Bytes::copy_from_slice(result) },
            JobEnding::Dead => {
                Outcome::Dead { reason: String::from_utf8_lossy(result).into_owned() }
            }
            JobEnding::Cancelled => Outcome::Cancelled,
        }))
    }

    fn key(&self, part: JobPart) -> Bytes {
        JobKey { queue: &self.queue, id: self.receipt.0.as_bytes() }.of(part)
    }
}
