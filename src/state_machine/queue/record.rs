//! The keys of a job, and the record of its state.
//!
//! ```text
//!   <directory>value/<id>      the value, until the job is done
//!   <directory>error/<id>      the reason for its last failure, as text
//!   <directory>ready/<id>      its record; or below delayed/, claimed/, dead/ or done/
//! ```

use bytes::{Bytes, BytesMut};
use twox_hash::XxHash3_64;

use crate::base::codec::{ByteReader, Encode, decode_all, impl_encode};
use crate::base::ids::Revision;
use crate::mvcc::{KeyValue, MAX_PINNED_VALUE_BYTES};
use crate::state_machine::reserved::ReservedKind;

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
pub enum JobState {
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
    pub(crate) const ALL: [Self; 5] =
        [Self::Delayed, Self::Ready, Self::Claimed, Self::Dead, Self::Done];
}

/// One of the keys of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobPart {
    Value,
    Error,
    State(JobState),
}

impl JobPart {
    fn name(self) -> &'static [u8] {
        match self {
            Self::Value => b"value/",
            Self::Error => b"error/",
            Self::State(JobState::Delayed) => b"delayed/",
            Self::State(JobState::Ready) => b"ready/",
            Self::State(JobState::Claimed) => b"claimed/",
            Self::State(JobState::Dead) => b"dead/",
            Self::State(JobState::Done) => b"done/",
        }
    }

    /// Returns the prefix that all keys of this kind share in `queue`.
    pub fn prefix(self, queue: &[u8]) -> Bytes {
        JobKey { queue, id: b"" }.of(self)
    }
}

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
        let mut parts = [JobPart::Value, JobPart::Error]
            .into_iter()
            .chain(JobState::ALL.into_iter().map(JobPart::State));
        parts.find_map(|part| Some((Self { queue, id: rest.strip_prefix(part.name())? }, part)))
    }

    pub fn of(self, part: JobPart) -> Bytes {
        [self.queue, part.name(), self.id].concat().into()
    }
}

/// The stored state of a job. All times refer to the lease clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobRecord {
    pub order: JobOrder,
    /// The number of failed attempts.
    pub attempts: u16,
    /// How long the job's id stays in use after the job is done, in milliseconds.
    pub id_window: u32,
    /// When the job entered its state.
    pub since: u64,
    /// The last millisecond in which the job stays delayed, claimed or done. 0 for a claim without
    /// a time limit.
    pub until: u64,
    /// `None` unless the job is claimed.
    pub claim: Option<ClaimTerms>,
}

/// The fields of a claim request that are stored in the claimed job's record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClaimTerms {
    /// See [`ClaimCommand::tag`](super::ClaimCommand::tag).
    pub tag: u32,
    pub policy: RetryPolicy,
}

/// The sort key that orders a job among the ready jobs. It never changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobOrder {
    pub priority: u16,
    /// The revision at which the job was enqueued, and its position in that transaction.
    pub revision: Revision,
    pub position: u16,
}

/// What happens after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    pub max_attempts: u16,
    /// The backoff after the first failure, and its maximum, in milliseconds.
    pub first_backoff: u32,
    pub max_backoff: u32,
}

impl_encode!(struct JobRecord { order, attempts, id_window, since, until, claim });
impl_encode!(struct ClaimTerms { tag, policy });
impl_encode!(struct JobOrder { priority, revision, position });
impl_encode!(struct RetryPolicy { max_attempts, first_backoff, max_backoff });

impl JobRecord {
    /// Decodes a record. Returns the default if it is malformed, as it can be in a converted
    /// backup.
    pub fn of(kv: &KeyValue) -> Self {
        let bytes = (kv.value_len() <= MAX_PINNED_VALUE_BYTES).then(|| kv.value_bytes());
        bytes.and_then(|bytes| decode_all(ByteReader::new(bytes), "job").ok()).unwrap_or_default()
    }

    pub(super) fn encode(&self) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(MAX_PINNED_VALUE_BYTES);
        self.encode_to(&mut bytes);
        bytes
    }

    /// Returns the last millisecond that the job spends in `state`, or `None` without a deadline.
    pub fn deadline(&self, state: JobState) -> Option<u64> {
        match state {
            JobState::Delayed | JobState::Done => Some(self.until),
            JobState::Claimed => Some(self.until).filter(|until| *until > 0),
            JobState::Ready | JobState::Dead => None,
        }
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { max_attempts: 20, first_backoff: 1_000, max_backoff: 3_600_000 }
    }
}

impl RetryPolicy {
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
