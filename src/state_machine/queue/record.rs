//! The keys of a job, and the record of its state.
//!
//! ```text
//!   <directory>value/<id>          the metadata and the value, until the job is done
//!   <directory>error/<id>          the reason for its last failure, as text
//!   <directory>ready/<id>          its record; or below blocked/, delayed/, claimed/, dead/, done/
//!   <directory>start/<id>          the wall time for which it waits, from format 2 on
//!   <directory>failed/<id>         the workers that have failed it, from format 2 on
//!   <directory>outcome/<receipt>   how the job has ended, if its producer has asked for that
//!   <directory>result/<receipt>    the result or the error that belongs to the outcome
//!   <directory>~paused             exists while the queue is paused
//!   <directory>~worker/<lease>     a worker, until its session ends
//!   <directory>~slots/<lease>      what that worker can take, from format 2 on
//!   <directory>~reserved           the next job is for other consumers, from format 2 on
//! ```
//!
//! The keys that begin with "~" describe the queue, and not its jobs. `~worker/` and `~slots/` are
//! attached to the lease in their name, and `~reserved` to the lease of any worker. `~paused` and
//! `~reserved` have empty values, and an empty result has no key.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use twox_hash::XxHash3_64;

use super::MAX_ID_BYTES;
use super::index::JobId;
use crate::base::codec::{ByteReader, Encode, decode_all, impl_encode};
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::mvcc::{
    ERROR_PART, KeyRange, KeyValue, MAX_PINNED_JOB_BYTES, Position, RESULT_PART, VALUE_PART,
};
use crate::state_machine::KeyIdentity;
use crate::state_machine::reserved::ReservedKind;

/// The number of failures that a [`FailureRecord`] keeps.
const KEPT_FAILURES: usize = 4;

/// The state of a job.
///
/// ```no_run
/// # async fn example(jobs: quorate::queue::Queue) -> quorate::Result<()> {
/// for job in jobs.list(quorate::queue::JobState::Dead).await? {
///     println!("{} has failed: {:?}", job.id, job.last_error);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize, serde::Serialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum JobState {
    /// The job waits for an earlier job with its [ordering
    /// key](crate::queue::Enqueue::ordering_key).
    Blocked,
    /// The job waits for the end of its delay or its backoff.
    Delayed,
    /// The job waits for a worker.
    Ready,
    /// A worker has the job.
    Claimed,
    /// The job has failed for good: it is a *dead letter*, until a call retries or deletes it.
    Dead,
    /// The job is finished. If the caller chose its id, the id stays in use for a while.
    Done,
}

impl JobState {
    pub(crate) const ALL: [Self; 6] =
        [Self::Blocked, Self::Delayed, Self::Ready, Self::Claimed, Self::Dead, Self::Done];

    /// Returns the name in lower case, as it is displayed and serialized.
    pub fn name(self) -> &'static str {
        match self {
            Self::Blocked => "blocked",
            Self::Delayed => "delayed",
            Self::Ready => "ready",
            Self::Claimed => "claimed",
            Self::Dead => "dead",
            Self::Done => "done",
        }
    }

    /// Returns whether the job counts toward the length of its queue.
    pub(super) fn is_unfinished(self) -> bool {
        !matches!(self, Self::Dead | Self::Done)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl_encode!(enum JobState { 1: Blocked, 2: Delayed, 3: Ready, 4: Claimed, 5: Dead, 6: Done });

/// One of the kinds of keys in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobPart {
    Value,
    Error,
    State(JobState),
    Start,
    Failures,
    Outcome,
    Result,
    Pause,
    Worker,
    Slots,
    Reservation,
}

impl JobPart {
    /// All kinds, the most frequent first.
    pub(super) const ALL: [Self; 16] = [
        Self::Value,
        Self::State(JobState::Ready),
        Self::State(JobState::Claimed),
        Self::State(JobState::Blocked),
        Self::State(JobState::Delayed),
        Self::State(JobState::Done),
        Self::State(JobState::Dead),
        Self::Error,
        Self::Start,
        Self::Failures,
        Self::Outcome,
        Self::Result,
        Self::Pause,
        Self::Worker,
        Self::Slots,
        Self::Reservation,
    ];

    fn name(self) -> &'static [u8] {
        match self {
            Self::Value => VALUE_PART,
            Self::Error => ERROR_PART,
            Self::State(JobState::Blocked) => b"blocked/",
            Self::State(JobState::Delayed) => b"delayed/",
            Self::State(JobState::Ready) => b"ready/",
            Self::State(JobState::Claimed) => b"claimed/",
            Self::State(JobState::Dead) => b"dead/",
            Self::State(JobState::Done) => b"done/",
            Self::Start => b"start/",
            Self::Failures => b"failed/",
            Self::Outcome => b"outcome/",
            Self::Result => RESULT_PART,
            Self::Pause => b"~paused",
            Self::Worker => b"~worker/",
            Self::Slots => b"~slots/",
            Self::Reservation => b"~reserved",
        }
    }

    /// Returns the prefix that all keys of this kind share in `queue`.
    pub fn prefix(self, queue: &[u8]) -> Bytes {
        JobKey { queue, id: b"" }.of(self)
    }
}

/// Returns the range with the keys of all jobs of `queue`.
pub(super) fn all_jobs(queue: &[u8]) -> KeyRange {
    (queue..&[queue, b"~"].concat()[..]).into()
}

/// A key that needs no allocation, unless it is unusually long.
pub(super) type KeyBuffer = SmallVec<u8, 96>;

/// The directory of a queue and the id of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobKey<'a> {
    pub queue: &'a [u8],
    pub id: &'a [u8],
}

impl<'a> JobKey<'a> {
    /// Parses a key. Returns the job that the key belongs to, and the kind of key.
    pub fn parse(key: &'a [u8]) -> Option<(Self, JobPart)> {
        let (queue, rest) = ReservedKind::Queue.split(key)?;
        let parse_as =
            |part: JobPart| Some((Self { queue, id: rest.strip_prefix(part.name())? }, part));
        let (job, part) = JobPart::ALL.into_iter().find_map(parse_as)?;
        let has_id = !matches!(part, JobPart::Pause | JobPart::Reservation);
        (has_id || job.id.is_empty()).then_some((job, part))
    }

    pub fn of(self, part: JobPart) -> Bytes {
        Bytes::copy_from_slice(&self.buffered(part))
    }

    /// Like [`of`](Self::of), but cloning or slicing the result allocates nothing.
    pub fn shared(self, part: JobPart) -> Bytes {
        Bytes::from_owner(self.buffered(part))
    }

    pub(super) fn buffered(self, part: JobPart) -> KeyBuffer {
        let name = part.name();
        let mut key: KeyBuffer =
            SmallVec::from_elem(0, self.queue.len() + name.len() + self.id.len());
        let mut rest = &mut key[..];
        for piece in [self.queue, name, self.id] {
            rest.put_slice(piece);
        }
        key
    }
}

/// The stored state of a job. All times refer to the lease clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRecord {
    pub order: JobOrder,
    /// The number of failed attempts.
    pub attempts: u16,
    /// How long the job's id stays in use after the job is done, in milliseconds.
    pub id_window: u32,
    /// When the job entered its state.
    pub since: u64,
    /// The last millisecond in which the job stays in its state, or 0 if there is no such time. For
    /// a blocked job, it is the last millisecond of the delay, which passes meanwhile.
    pub until: u64,
    /// `None` unless the job is claimed.
    pub claim: Option<ClaimTerms>,
    pub options: JobOptions,
}

/// The parts of a record that most jobs do not have. They take no space then.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobOptions {
    /// The number of bytes at the start of the stored value that are metadata.
    pub metadata_bytes: u16,
    pub ordering: Option<KeyOrdering>,
    pub outcome: Option<OutcomeTerms>,
}

/// The position of a job among the jobs with its ordering key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyOrdering {
    pub key: Bytes,
    /// When the job has joined the key. A job that replaces another one inherits this.
    pub joined_at: Position,
    pub coalesces: bool,
    /// Whether this is a coalescing dead letter whose key has had a later job.
    pub is_superseded: bool,
}

/// Where the outcome of a job is kept, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeTerms {
    /// See [`receipt`].
    pub enqueued_at: Revision,
    /// In milliseconds.
    pub ttl: u32,
}

/// The start time of a blocked or delayed job. It is not part of the [`JobRecord`], because clients
/// of format 1 decode that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartRecord {
    /// In milliseconds since the Unix epoch.
    pub time: u64,
    /// The [`until`](JobRecord::until) that the job would have without its start time: the end of
    /// the backoff of a job that it has replaced, or 0.
    pub backoff_until: u64,
}

/// The stored outcome of one enqueue. It exists from the enqueue on, so that a caller can tell an
/// outcome that will come from one that will not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeRecord {
    /// `None` until the job has ended.
    pub ending: Option<JobEnding>,
    /// The last millisecond in which the outcome of an ended job is kept.
    pub until: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEnding {
    Done,
    Dead,
    Cancelled,
}

/// What a worker says about itself, for operators.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkerRecord {
    /// The member that runs the worker. It is ignored if a client owns the lease.
    pub member: NodeId,
    pub concurrency: u16,
}

/// What a worker can take, and how its last attempts have ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotsRecord {
    /// The concurrency, or 0 if the worker has withdrawn.
    pub slots: u16,
    /// The number of claims that the worker can hold. Each claim that ends without a batch of the
    /// worker lowers it, until the next offer.
    pub capacity: u16,
    /// A hash that identifies the member or the client that runs the worker.
    pub process: u32,
    /// The number of failures since the last ack, and the time of the last one.
    pub streak: u8,
    pub failed_at: u64,
    pub time_limit: u64,
    pub policy: RetryPolicy,
    /// The fences that a hand-over checks, or `None` if the worker claims all jobs itself.
    pub fences: Option<Vec<KeyIdentity>>,
}

/// The last failures of a job that will run again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailureRecord {
    /// The lease and the [process](SlotsRecord::process) of each worker, oldest first.
    pub by: Vec<(LeaseId, u32)>,
}

/// What the record of a job has only while the job is claimed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClaimTerms {
    /// See [`ClaimCommand::tag`](super::ClaimCommand::tag).
    pub tag: u64,
    pub policy: RetryPolicy,
    /// For how many milliseconds the job had been ready.
    pub waited: u64,
}

/// The sort key that orders a job among the ready jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobOrder {
    pub priority: i16,
    /// When the job has last begun to wait. A release without a delay does not change it.
    pub position: Position,
}

/// What happens after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    pub max_attempts: u16,
    /// The backoff after the first failure, and its maximum, in milliseconds.
    pub first_backoff: u32,
    pub max_backoff: u32,
    /// How long a dead letter stays, in milliseconds, or 0 for no limit.
    pub dead_letter_ttl: u32,
}

impl_encode!(struct JobRecord { order, attempts, id_window, since, until, claim; skip options });
impl_encode!(struct JobOptions { metadata_bytes, ordering, outcome });
impl_encode!(struct KeyOrdering { key, joined_at, coalesces, is_superseded });
impl_encode!(struct OutcomeTerms { enqueued_at, ttl });
impl_encode!(struct StartRecord { time, backoff_until });
impl_encode!(struct OutcomeRecord { ending, until });
impl_encode!(enum JobEnding { 1: Done, 2: Dead, 3: Cancelled });
impl_encode!(struct WorkerRecord { member, concurrency });
impl_encode!(struct SlotsRecord {
    slots, capacity, process, streak, failed_at, time_limit, policy, fences
});
impl_encode!(struct FailureRecord { by });
impl_encode!(struct ClaimTerms { tag, policy, waited });
impl_encode!(struct JobOrder { priority, position });
impl_encode!(struct RetryPolicy { max_attempts, first_backoff, max_backoff, dead_letter_ttl });

impl JobRecord {
    /// Decodes a record. Returns the default if it is malformed, as it can be in a converted
    /// backup.
    pub fn of(kv: &KeyValue) -> Self {
        Self::decode(kv).unwrap_or_default()
    }

    fn decode(kv: &KeyValue) -> Option<Self> {
        let mut reader = pinned_value(kv)?;
        let mut record = Self::decode_from(&mut reader, "job").ok()?;
        if reader.remaining() > 0 {
            record.options = decode_all(reader, "job").ok()?;
        }
        // With a longer key, the record could outgrow the size that stays in memory.
        record.ordering_key().is_none_or(|key| key.len() <= MAX_ID_BYTES).then_some(record)
    }

    pub(super) fn encode(&self) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(64 + self.ordering_key().map_or(0, Bytes::len));
        self.encode_to(&mut bytes);
        if self.options != JobOptions::default() {
            self.options.encode_to(&mut bytes);
        }
        bytes
    }

    /// Returns the last millisecond that the job spends in `state`, or `None` without a deadline.
    pub fn deadline(&self, state: JobState) -> Option<u64> {
        match state {
            JobState::Delayed | JobState::Done => Some(self.until),
            JobState::Claimed | JobState::Dead => Some(self.until).filter(|until| *until > 0),
            JobState::Blocked | JobState::Ready => None,
        }
    }

    pub fn ordering_key(&self) -> Option<&Bytes> {
        self.options.ordering.as_ref().map(|terms| &terms.key)
    }

    pub(super) fn coalesces(&self) -> bool {
        self.options.ordering.as_ref().is_some_and(|terms| terms.coalesces)
    }

    pub fn is_superseded(&self) -> bool {
        self.options.ordering.as_ref().is_some_and(|terms| terms.is_superseded)
    }

    /// Returns the key of the reason for the last failure of `job`, which has this record.
    pub fn error_key(&self, job: JobKey<'_>) -> Bytes {
        JobKey { id: &self.error_name(job.id), ..job }.of(JobPart::Error)
    }

    /// Returns what stands for `id` in the keys of the job's error and of its failures.
    ///
    /// A coalescing job keeps its error when it is replaced and gets another id. The error may be
    /// only on disk and cannot be moved, so its key is named after the job's position.
    pub(super) fn error_name(&self, id: &[u8]) -> JobId {
        match &self.options.ordering {
            Some(KeyOrdering { coalesces: true, joined_at: (revision, change), .. }) => {
                JobId::from(format!("~{:x}+{change:x}", revision.get()).as_bytes())
            }
            _ => JobId::from(id),
        }
    }

    /// Makes this the record of a newer coalescing job, which replaces this one.
    pub(super) fn coalesce(&mut self, newer: &Self) {
        self.options.metadata_bytes = newer.options.metadata_bytes;
        self.order.priority = self.order.priority.min(newer.order.priority);
        // The wait of a job that has failed is its backoff, which protects what the work uses.
        if self.attempts == 0 {
            self.until = self.until.min(newer.until);
        }
    }
}

impl StartRecord {
    /// Decodes a record, like [`JobRecord::of`].
    pub fn of(kv: &KeyValue) -> Self {
        pinned_value(kv).and_then(|reader| decode_all(reader, "start").ok()).unwrap_or_default()
    }
}

impl OutcomeRecord {
    /// Decodes a record, like [`JobRecord::of`].
    pub fn of(kv: &KeyValue) -> Self {
        pinned_value(kv).and_then(|reader| decode_all(reader, "outcome").ok()).unwrap_or_default()
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.ending.map(|_| self.until)
    }
}

impl WorkerRecord {
    /// Decodes a record, like [`JobRecord::of`].
    pub fn of(kv: &KeyValue) -> Self {
        pinned_value(kv).and_then(|reader| decode_all(reader, "worker").ok()).unwrap_or_default()
    }
}

impl SlotsRecord {
    /// Decodes a record, like [`JobRecord::of`].
    pub fn of(kv: &KeyValue) -> Self {
        pinned_value(kv).and_then(|reader| decode_all(reader, "slots").ok()).unwrap_or_default()
    }

    pub(super) fn encode(&self) -> BytesMut {
        let mut bytes = BytesMut::new();
        self.encode_to(&mut bytes);
        bytes
    }

    /// Drops the fences if the record could become too large to stay in memory.
    pub(super) fn pinned(self) -> Self {
        let largest = Self { capacity: u16::MAX, streak: u8::MAX, failed_at: u64::MAX, ..self };
        let fences = largest.fences.clone();
        let fits = largest.encode().len() <= MAX_PINNED_JOB_BYTES;
        Self { fences: fences.filter(|_| fits), ..self }
    }
}

impl FailureRecord {
    /// The maximum size of the encoding: a count, and a lease and a process for each failure.
    pub(super) const MAX_BYTES: usize = 1 + KEPT_FAILURES * (10 + 5);

    /// Decodes a record, like [`JobRecord::of`].
    pub fn of(kv: &KeyValue) -> Self {
        pinned_value(kv).and_then(|reader| decode_all(reader, "failures").ok()).unwrap_or_default()
    }

    pub(super) fn push(&mut self, lease: LeaseId, process: u32) {
        self.by.push((lease, process));
        self.by.drain(..self.by.len().saturating_sub(KEPT_FAILURES));
    }
}

/// Returns a reader of the value of `kv`, if every member has that value in memory.
fn pinned_value(kv: &KeyValue) -> Option<ByteReader> {
    (kv.record().large_value_bytes() == 0).then(|| ByteReader::new(kv.value_bytes()))
}

/// Returns the name of the outcome of one enqueue. The id alone is not enough, because a later job
/// can have it too.
pub fn receipt(id: &[u8], enqueued_at: Revision) -> String {
    format!("{:x}-{}", enqueued_at.get(), String::from_utf8_lossy(id))
}

/// Returns the key of the [`SlotsRecord`] of the worker with `lease`.
pub fn slots_key(queue: &[u8], lease: LeaseId) -> Bytes {
    JobKey { queue, id: worker_name(lease).as_bytes() }.of(JobPart::Slots)
}

/// Returns the end of the keys of the worker with `lease`.
pub(super) fn worker_name(lease: LeaseId) -> String {
    format!("{:x}", lease.get())
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { max_attempts: 20, first_backoff: 1_000, max_backoff: 3_600_000, dead_letter_ttl: 0 }
    }
}

impl RetryPolicy {
    /// Returns whether the next attempt of a job with this many `failures` is its last one.
    pub(super) fn is_last_attempt(&self, failures: u16) -> bool {
        failures.saturating_add(1) >= self.max_attempts
    }

    /// Returns the backoff in milliseconds after the latest failure counted in `record`.
    ///
    /// The backoff doubles with each attempt, and jitter shortens it by up to half. If one job
    /// crashes its worker, the worker's other jobs fail with it. The jitter keeps them from all
    /// being retried together again.
    pub(super) fn backoff(&self, record: &JobRecord) -> u64 {
        let doublings = record.attempts.saturating_sub(1).min(32);
        let full = (u64::from(self.first_backoff) << doublings).min(self.max_backoff.into());
        let mut seed = BytesMut::new();
        (record.order, record.attempts).encode_to(&mut seed);
        full - XxHash3_64::oneshot(&seed) % (full / 2 + 1)
    }
}
