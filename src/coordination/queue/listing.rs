//! Counting and listing the jobs of a queue, with ordinary reads of their keys.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, try_join, try_join_all, try_join3};

use super::{Queue, metadata};
use crate::api::call::{Call, CallContext, LazyCall, faulty_response, impl_call};
use crate::api::{KeyRange, KeyValue, Op, client_names};
use crate::base::ids::{LeaseId, Revision};
use crate::base::time::whole_millis;
use crate::base::wall_clock::since_epoch;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::read;
use crate::state_machine::queue::{JobKey, JobPart, JobRecord, JobState, StartRecord};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

/// Stands for a reason that no member can read, so that the job can still be listed.
const UNREADABLE_REASON: &str = "the reason is unknown, because its stored text cannot be read";

/// How often a read begins, at most, if compactions overtake it while its jobs change.
const MAX_READS: usize = 20;

/// The numbers of the jobs of a queue at one revision, returned by [`Queue::counts`].
///
/// ```no_run
/// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
/// let counts = jobs.counts().await?;
/// println!("{} jobs are left, and {} are dead", counts.len(), counts.dead);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct JobCounts {
    /// The jobs that wait for an earlier job with their ordering key.
    pub blocked: u64,
    /// The jobs that wait for the end of their delay or their backoff.
    pub delayed: u64,
    /// The jobs that wait for a worker.
    pub ready: u64,
    /// The jobs that workers have.
    pub claimed: u64,
    /// The dead letters.
    pub dead: u64,
}

impl JobCounts {
    /// Returns the length of the queue: the number of its jobs that are neither dead nor done.
    pub fn len(&self) -> u64 {
        [self.blocked, self.delayed, self.ready, self.claimed]
            .into_iter()
            .fold(0, u64::saturating_add)
    }

    /// Returns whether all jobs are dead or done.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The state of a job, returned by [`Queue::list`] and [`Queue::info`].
///
/// The cluster's clock measures the durations. It can miss a part of an outage: see the
/// [guide](crate::guides::jobs#time).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct JobInfo {
    /// The id that was chosen or generated.
    pub id: String,
    /// The current state.
    pub state: JobState,
    /// The [priority](super::Enqueue::priority).
    pub priority: i16,
    /// The [ordering key](super::Enqueue::ordering_key).
    #[cfg_attr(feature = "serde", serde(with = "crate::base::text_or_bytes"))]
    pub ordering_key: Option<Bytes>,
    /// Whether this is a [coalescing](super::Enqueue::coalesce) dead letter whose key has had a
    /// later job. It cannot be retried, because its stale value would run last.
    pub is_superseded: bool,
    /// The number of failed attempts.
    pub failures: u32,
    /// The reason for the last failure. `None` if there was none, or if the job is done.
    pub last_error: Option<String>,
    /// How long the job has been in its current state. For a claimed job, this is the age of the
    /// claim. A released job counts as ready since before its claim.
    pub age: Duration,
    /// The time left of the job's delay, its claim's time limit, its life as a dead letter, or its
    /// id window.
    pub remaining: Option<Duration>,
    /// The lease of the session that has claimed the job. [Revoking](crate::Store::revoke) it ends
    /// the claim.
    pub lease: Option<LeaseId>,
    /// The name of the [client](crate::client) that has claimed the job. `None` if no client has
    /// claimed it, for example because a member has.
    pub client: Option<String>,
}

impl Queue {
    /// Returns the bytes of a job that is not done. The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub fn value(&self, id: impl Into<String>) -> Call<Option<Vec<u8>>> {
        self.read_value(id.into(), <[u8]>::into_vec)
    }
}

impl<T: 'static> Queue<T> {
    /// Returns the typed value of a job that is not done. The read is linearizable.
    ///
    /// # Errors
    ///
    /// [`Undecodable`](crate::ErrorKind::Undecodable), and the errors of [`Get`](crate::kv::Get).
    pub fn value(&self, id: impl Into<String>) -> Call<Option<T>> {
        self.read_value(id.into(), |value| *value)
    }
}

impl<T: ?Sized> Queue<T> {
    /// Counts the jobs in each state, with one linearizable read in logarithmic time.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub fn counts(&self) -> Call<JobCounts> {
        self.read(async |reader| {
            let states = JobState::ALL.into_iter().filter(|state| *state != JobState::Done);
            let ops =
                Vec::from_iter(states.map(|state| Op::range(reader.range(state)).count_only()));
            let read = reader.context.run(reader.context.store.txn().then(ops)).await?;
            let count = |state: JobState| read.range(state as usize).map(|range| range.count);
            Ok(JobCounts {
                blocked: count(JobState::Blocked)?,
                delayed: count(JobState::Delayed)?,
                ready: count(JobState::Ready)?,
                claimed: count(JobState::Claimed)?,
                dead: count(JobState::Dead)?,
            })
        })
    }

    /// Returns whether the queue is [paused](Self::pause). The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub fn is_paused(&self) -> Call<bool> {
        self.read(async |reader| is_paused(&reader.context, &reader.queue).await)
    }

    /// Lists the jobs in one state: see [`ListJobs`].
    pub fn list(&self, state: JobState) -> ListJobs {
        let queue = self.untyped();
        let options = ListOptions { after: None, limit: DEFAULT_LIMIT };
        let call = LazyCall::new(options, move |ListOptions { after, limit }| {
            queue.read(async move |mut reader| {
                reader.context = reader.context.concurrent();
                repeat_if_compacted(|| reader.list(state, after.as_deref(), limit)).await
            })
        });
        ListJobs { call }
    }

    /// Returns the state of a job, or `None` if the id is not in use. The read is linearizable.
    ///
    /// # Errors
    ///
    /// The errors of [`Get`](crate::kv::Get).
    pub fn info(&self, id: impl Into<String>) -> Call<Option<JobInfo>> {
        let id = id.into();
        self.read(async move |reader| repeat_if_compacted(|| reader.info(&id)).await)
    }

    /// Reads and decodes the value of a job. `unbox` converts it for the caller.
    fn read_value<V: 'static>(&self, id: String, unbox: fn(Box<T>) -> V) -> Call<Option<V>>
    where
        T: 'static,
    {
        let decode = Arc::clone(&self.decode);
        self.read(async move |reader| {
            let value = repeat_if_compacted(|| reader.value(&id)).await?;
            value.map(|value| decode(&value).map(unbox)).transpose()
        })
    }

    /// Returns whether a job is neither done nor dead, as far as this member knows.
    pub(in crate::coordination) fn is_unfinished(&self, id: String) -> Call<bool> {
        self.read(async move |QueueReader { context, queue }| {
            let job = JobKey { queue: &queue, id: id.as_bytes() };
            let count = |part| Op::range(job.of(part)).count_only();
            let counts = [JobPart::Value, JobPart::State(JobState::Dead)].map(count);
            let found = context.run(context.store.txn().then(counts).serializable()).await?;
            Ok(found.range(0)?.count > found.range(1)?.count)
        })
    }

    pub(super) fn read<R, F: Future<Output = Result<R>> + Send + 'static>(
        &self,
        steps: impl FnOnce(QueueReader) -> F + Send + 'static,
    ) -> Call<R> {
        let queue = self.scoped_directory();
        // Drop the fences. A fenced handle runs every transaction as a write, even a transaction
        // that only reads.
        Call::new(&self.store.unfenced(), async move |context| {
            steps(QueueReader { context, queue: queue? }).await
        })
    }
}

/// Runs `read` again whenever a compaction has overtaken the revision of its first request.
pub(super) async fn repeat_if_compacted<R, F: Future<Output = Result<R>>>(
    read: impl Fn() -> F,
) -> Result<R> {
    for _ in 1..MAX_READS {
        match read().await {
            Err(error) if error.is_compacted() => {}
            result => return result,
        }
    }
    read().await
}

/// Reads whether the queue with this directory, without the prefix of the scope, is paused.
pub(super) async fn is_paused(context: &CallContext, queue: &[u8]) -> Result<bool> {
    Ok(context.run(context.store.get(JobPart::Pause.prefix(queue))).await?.kv.is_some())
}

/// A request that lists the jobs in one state, created by [`Queue::list`].
///
/// It returns up to 100 jobs in the order of their ids, all at one revision. Generated ids are in
/// the order in which the jobs were enqueued.
///
/// # Errors
///
/// [`is_invalid`](Error::is_invalid) if the limit is out of range, and the errors of
/// [`RangeRead`](crate::kv::RangeRead).
///
/// ```no_run
/// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
/// use quorate::queue::JobState;
///
/// let mut page = jobs.list(JobState::Dead).await?;
/// while let Some(last) = page.last() {
///     for job in &page {
///         println!("{}: {:?}", job.id, job.last_error);
///     }
///     page = jobs.list(JobState::Dead).after(&last.id).await?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless you `.await` them or call `wait`"]
pub struct ListJobs {
    call: LazyCall<ListOptions, Vec<JobInfo>>,
}

#[derive(Debug)]
struct ListOptions {
    /// The id after which the list begins.
    after: Option<String>,
    limit: usize,
}

impl_call!(ListJobs -> Vec<JobInfo>);

impl ListJobs {
    /// Lists only the jobs whose ids come after `id`.
    pub fn after(mut self, id: impl Into<String>) -> Self {
        self.call.change_options(|options| options.after = Some(id.into()));
        self
    }

    /// Sets the maximum number of jobs, from 1 to 1,000.
    pub fn limit(mut self, jobs: usize) -> Self {
        self.call.change_options(|options| options.limit = jobs);
        self
    }
}

/// Reads the keys of one queue.
pub(super) struct QueueReader {
    pub(super) context: CallContext,
    /// The queue's key prefix, without the prefix of the handle's scope.
    queue: Bytes,
}

impl QueueReader {
    fn range(&self, state: JobState) -> KeyRange {
        KeyRange::prefix(JobPart::State(state).prefix(&self.queue))
    }

    /// Returns the record of a job in any state, and the revision of the read.
    pub(super) async fn find_record(&self, id: &str) -> Result<(Option<KeyValue>, Revision)> {
        self.read_record(id, false).await
    }

    async fn read_record(
        &self,
        id: &str,
        serializable: bool,
    ) -> Result<(Option<KeyValue>, Revision)> {
        let job = JobKey { queue: &self.queue, id: id.as_bytes() };
        let ops = JobState::ALL.map(|state| Op::get(job.of(JobPart::State(state))));
        let txn = self.context.store.txn().then(ops);
        let read = self.context.run(if serializable { txn.serializable() } else { txn }).await?;
        let found = (0..JobState::ALL.len()).find_map(|index| read.get(index).ok()?.kv.clone());
        Ok((found, read.header.revision))
    }

    async fn info(&self, id: &str) -> Result<Option<JobInfo>> {
        let find = |serializable| async move {
            let (record, revision) = self.read_record(id, serializable).await?;
            Ok((Vec::from_iter(record), revision))
        };
        Ok(self.find_and_describe(find).await?.pop())
    }

    /// Describes the records that `find` returns from a linearizable read.
    ///
    /// That read takes a client two round trips. Meanwhile it describes the records that its member
    /// has now, which are usually the same. The details of a job change only with its record.
    async fn find_and_describe<F: Future<Output = Result<(Vec<KeyValue>, Revision)>>>(
        &self,
        find: impl Fn(bool) -> F,
    ) -> Result<Vec<JobInfo>> {
        let guess = async {
            if !self.context.store.has_remote_reads() {
                return None;
            }
            let (records, revision) = find(true).await.ok()?;
            Some((self.describe(records.clone(), revision).await.ok()?, records))
        };
        let (found, guess) = join(find(false), guess).await;
        let (records, revision) = found?;
        match guess {
            Some((jobs, guessed)) if guessed == records => Ok(jobs),
            _ => self.describe(records, revision).await,
        }
    }

    /// Returns the value of a job, without its metadata.
    async fn value(&self, id: &str) -> Result<Option<Bytes>> {
        let (Some(record), revision) = self.find_record(id).await? else { return Ok(None) };
        let key = JobKey { queue: &self.queue, id: id.as_bytes() }.of(JobPart::Value);
        let Some(stored) = self.get_at(key, revision).await? else { return Ok(None) };
        let metadata_bytes = JobRecord::of(&record).options.metadata_bytes;
        let (_, value) = metadata::split(stored.value(), metadata_bytes)?;
        Ok(Some(Bytes::copy_from_slice(value)))
    }

    /// Reads a key at `revision`. This also works after a compaction if the key has not changed.
    async fn get_at(&self, key: Bytes, revision: Revision) -> Result<Option<KeyValue>> {
        let get = || self.context.store.get(key.clone()).serializable();
        match self.context.run(get().at(revision)).await {
            Err(error) if error.is_compacted() => {
                let newest = self.context.run(get()).await?.kv;
                newest.filter(|kv| kv.mod_revision() <= revision).map(Some).ok_or(error)
            }
            read => Ok(read?.kv),
        }
    }

    async fn list(
        &self,
        state: JobState,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<JobInfo>> {
        if !(1..=MAX_LIMIT).contains(&limit) {
            return Err(Error::invalid(format!(
                "cannot list {limit} jobs (limit 1 to {MAX_LIMIT})"
            )));
        }

        // The smallest id that is greater than `after` is that id with a zero byte appended.
        let all = self.range(state);
        let first = after.map_or_default(|id| format!("{id}\0"));
        let start = [all.start(), first.as_bytes()].concat();
        let rest = &start[..]..all.end().expect("the range of a state has an end");
        let find = |serializable| {
            let read = self.context.store.range(rest.clone()).limit(limit);
            let page = self.context.run(if serializable { read.serializable() } else { read });
            async { page.await.map(|page| (page.kvs, page.header.revision)) }
        };
        self.find_and_describe(find).await
    }

    /// Converts job records, which were read at `revision`, into `JobInfo` values.
    pub(super) async fn describe(
        &self,
        records: Vec<KeyValue>,
        revision: Revision,
    ) -> Result<Vec<JobInfo>> {
        let details = async {
            let mut details = Vec::with_capacity(records.len());
            for batch in records.chunks(self.context.store.max_concurrent_reads()) {
                details
                    .extend(try_join_all(batch.iter().map(|kv| self.details(kv, revision))).await?);
            }
            Ok(details)
        };
        let names = client_names(&self.context, &records);
        let (now, details, names) =
            try_join3(self.context.submit(read::Clock), details, names).await?;
        let jobs = records.iter().zip(details).map(|(kv, details)| {
            let client = kv.lease().and_then(|lease| names.get(&lease).cloned());
            details.into_info(kv, now, client)
        });
        Ok(jobs.collect())
    }

    /// Reads what the record `kv` does not contain.
    async fn details(&self, kv: &KeyValue, revision: Revision) -> Result<JobDetails> {
        let Some((job, JobPart::State(state))) = JobKey::parse(kv.key()) else {
            return Err(faulty_response("a malformed page of jobs"));
        };
        let record = JobRecord::of(kv);
        let last_error = async {
            if record.attempts == 0 || state == JobState::Done {
                return Ok(None);
            }
            match self.get_at(record.error_key(job), revision).await {
                Ok(found) => Ok(found.map(|kv| String::from_utf8_lossy(kv.value()).into_owned())),
                Err(error) if error.is_corrupt() || error.kind() == ErrorKind::Io => {
                    Ok(Some(UNREADABLE_REASON.to_owned()))
                }
                Err(error) => Err(error),
            }
        };
        let start = async {
            if state != JobState::Delayed {
                return Ok(None);
            }
            Ok(self.get_at(job.of(JobPart::Start), revision).await?.as_ref().map(StartRecord::of))
        };
        let (last_error, start) = try_join(last_error, start).await?;
        let id = String::from_utf8_lossy(job.id).into_owned();
        Ok(JobDetails { id, state, record, last_error, start })
    }
}

/// All that the keys of a job say about it.
struct JobDetails {
    id: String,
    state: JobState,
    record: JobRecord,
    last_error: Option<String>,
    start: Option<StartRecord>,
}

impl JobDetails {
    /// `kv` is the job's record, and `now` the time of the lease clock.
    fn into_info(self, kv: &KeyValue, now: u64, client: Option<String>) -> JobInfo {
        let Self { id, state, record, last_error, start } = self;
        let mut remaining = record.deadline(state).map(|at| at.saturating_sub(now));
        if let Some(StartRecord { time, backoff_until }) = start {
            // After an outage, the start time comes before the end of the delay.
            let until_start = time.saturating_sub(whole_millis(since_epoch()));
            remaining = remaining.min(Some(until_start.max(backoff_until.saturating_sub(now))));
        }
        JobInfo {
            id,
            state,
            priority: record.order.priority,
            ordering_key: record.ordering_key().map(|key| Bytes::copy_from_slice(key)),
            is_superseded: record.is_superseded(),
            failures: record.attempts.into(),
            last_error,
            lease: kv.lease(),
            client,
            age: Duration::from_millis(now.saturating_sub(record.since)),
            remaining: remaining.map(Duration::from_millis),
        }
    }
}
