//! Job queues: the commands that move a job from one state to the next.
//!
//! ```text
//!   enqueue ─► blocked ─► delayed ─► ready ─► claimed ─► done
//!                            ▲         ▲         │
//!                            │         └─────────┤ released, or its session was closed
//!                            └───────────────────┤ failed, time limit, or session expired
//!                                                └─► dead, after the last attempt or a rejection
//! ```
//!
//! A job consists of reserved keys (`record.rs`): its value, which is written once, and a small
//! record under the name of its state. A transition deletes one record and puts another one
//! (`step.rs`). So callers count, list and watch jobs with ordinary reads, and snapshots, backups
//! and hashes need to know nothing about them. The order of the ready jobs and the deadlines are in
//! an index, which is derived from the records (`index.rs`, `ordering.rs`).
//!
//! A consumer does not choose its jobs. The state machine claims the first ready ones (`claim.rs`),
//! so claims never conflict. It also chooses among the workers (`workers.rs`, `hand_over.rs`). A
//! claim's record is attached to the lease of the consumer's session. The record's create revision
//! is the claim's fencing token.
//!
//! # Invariants
//!
//! - A job is in exactly one state, and each transition is part of one entry.
//! - Of the unfinished jobs with one ordering key, all but the oldest are blocked.
//! - Only these commands, ticks and the ends of leases change the keys of a queue.
//! - No transition reads or copies the value, and the records are so small that they stay in
//!   memory.
//! - A claim contains its retry policy, and the jitter is a hash, so all members decide alike.

mod allowance;
mod attempts;
mod claim;
mod hand_over;
mod index;
mod ordering;
mod record;
mod step;
#[cfg(test)]
mod tests;
mod validator;
mod workers;

use bytes::Bytes;

pub use self::attempts::{AttemptResult, JobAttempt};
pub use self::claim::{
    ClaimCommand, ClaimResponse, ClaimedJob, JobAck, MAX_BATCH_BYTES, MAX_BATCH_JOBS,
};
pub use self::hand_over::{HandedJobs, SlotOffer};
pub use self::index::{JobIndex, QueueCounts};
#[cfg(feature = "internals")]
pub use self::record::FailureRecord;
pub use self::record::{
    JobEnding, JobKey, JobPart, JobRecord, JobState, OutcomeRecord, RetryPolicy, SlotsRecord,
    StartRecord, WorkerRecord, receipt, slots_key,
};
pub(super) use self::step::{JobContext, JobStep};
pub(super) use self::validator::JobValidator;
use super::lease::MAX_TTL_MS;
use super::reserved::ReservedKind;
use crate::base::codec::{ByteReader, ByteWriter, Encode, Malformed, impl_encode};
use crate::base::format::Format;
use crate::base::ids::{LeaseId, Revision};
use crate::error::{Error, ErrorKind, Result};

/// The maximum length of a queue's directory. The directory includes the queue's scope and name.
const MAX_DIRECTORY_BYTES: usize = 4096;

/// The maximum length of an id, and of an ordering key.
pub const MAX_ID_BYTES: usize = 256;

/// The maximum length of the reason for a failure.
pub const MAX_REASON_BYTES: usize = 1024;

/// The failure reason that a member reports when it cannot read a claimed job's value.
pub const VALUE_LOST: &[u8] = b"the value of the job is corrupt, and no member has supplied it";

/// The failure reason that a member reports when a claimed job does not fit into its response.
pub const VALUE_TOO_LARGE: &[u8] =
    b"the job is too large for a client: raise max_request_bytes on the member that serves it";

/// The maximum length of a failure reason or a result that is accepted even when the store is
/// full. Each job has an allowance for it (`allowance.rs`).
pub const SHORT_REASON_BYTES: usize = 128;

/// The first character of generated ids. No other id starts with it.
const GENERATED_ID_PREFIX: u8 = b'~';

/// The start of the id of each run of a schedule, and of its ordering key. Any other job with such
/// a name could hold up the schedule.
pub const SCHEDULED_PREFIX: &str = "schedule/";

/// The maximum number of keys that one [`JobChange::Clear`] visits. For each of them, it removes
/// all keys of that job.
pub const CLEARED_KEYS: usize = 256;

/// A request that changes the jobs of a queue. An enqueue or an ack can be an operation of a
/// transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobCommand {
    /// The directory of the queue, with its scope.
    pub queue: Bytes,
    pub change: JobChange,
}

/// What a [`JobCommand`] does. All durations are in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobChange {
    /// Adds a job, unless its id is in use.
    Enqueue(NewJob),
    /// Deletes a claimed job. Like `Fail` and `Extend`, it is rejected if the claim has ended.
    ///
    /// `result` becomes part of the outcome, if the job keeps one.
    Ack { claim: ClaimRef, result: Bytes },
    /// Counts a failed attempt. The job is retried after its backoff, or becomes a dead letter.
    Fail { claim: ClaimRef, reason: Bytes, is_permanent: bool },
    /// Moves a claim's deadline to `time_limit` milliseconds from now.
    Extend { claim: ClaimRef, time_limit: u64 },
    /// Ends a claim without counting a failed attempt, if the claim still exists.
    Release { claim: ClaimRef, delay: u64 },
    /// Releases the jobs of a [`ClaimCommand`] whose response was lost, and spends its tag.
    Unclaim { lease: LeaseId, tag: u64 },
    /// Deletes a job that is not done.
    Cancel { id: Bytes },
    /// Makes a dead or delayed job ready. For a dead job, the count of attempts restarts.
    Retry { id: Bytes },
    /// Deletes some of the jobs: see [`CLEARED_KEYS`].
    Clear,
    /// Deletes the outcomes with these receipts whose jobs have ended, as far as one entry can.
    ClearOutcomes { receipts: Vec<Bytes> },
    /// Stops or allows new claims.
    SetPaused(bool),
    /// Shows a worker to operators until its lease ends. Does nothing if the lease has ended.
    Register { lease: LeaseId, worker: WorkerRecord },
    /// Suspends the hand-overs until the next claim, so that a consumer that offers no slots gets
    /// a job too. Its member proposes this. From format 2 on.
    ReserveNext,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewJob {
    /// If this is empty, the state machine [generates](generated_id) an id.
    pub id: Bytes,
    /// The encoded metadata, followed by the value.
    pub value: Bytes,
    pub metadata_bytes: u16,
    pub priority: i16,
    pub delay: u64,
    /// The wall time at which `delay` ends, in milliseconds since the Unix epoch. From format 2 on.
    pub start_time: Option<u64>,
    /// How long the id stays in use after the job is done.
    pub id_window: u32,
    /// The job is rejected if the queue has this many jobs that are neither dead nor done.
    pub max_len: Option<u64>,
    pub ordering: Option<Box<KeyTerms>>,
    /// How long the outcome is kept after the job has ended.
    pub outcome_ttl: Option<u32>,
}

/// The ordering key of a new job, and how the job joins the other jobs of that key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyTerms {
    pub key: Bytes,
    /// Whether the job replaces a coalescing job that waits at the end of the key.
    pub coalesces: bool,
    pub condition: KeyCondition,
}

/// What an enqueue requires of its ordering key. Otherwise it is rejected, with its transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyCondition {
    #[default]
    Any,
    /// No job of the key is claimed.
    Unclaimed,
    /// All jobs of the key are dead or done.
    Free,
}

/// The cause of the error for an enqueue whose [`KeyCondition`] does not hold.
#[derive(Debug, thiserror::Error)]
#[error("an earlier job with its ordering key is unfinished")]
pub struct OrderingKeyBusy;

/// Identifies one claim of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRef {
    pub id: Bytes,
    pub token: Revision,
    pub lease: LeaseId,
}

/// The response to a [`JobCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobResponse {
    /// The revision of the change, or the current revision if nothing has changed.
    pub revision: Revision,
    /// The number of enqueues that the transaction has run before this operation.
    pub position: u16,
    pub effect: JobEffect,
}

/// What a [`JobCommand`] has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobEffect {
    Unchanged,
    Changed,
    /// An enqueue has replaced a coalescing job.
    Replaced,
    /// An enqueue has changed nothing, because a job in this state has its id.
    Duplicate {
        state: JobState,
        /// The revision of that job's enqueue, if the job keeps its outcome.
        kept_since: Option<Revision>,
    },
}

impl_encode!(struct JobCommand { queue, change });
impl_encode!(enum JobChange {
    1: Enqueue(job),
    2: Ack { claim, result },
    3: Fail { claim, reason, is_permanent },
    4: Extend { claim, time_limit },
    5: Release { claim, delay },
    6: Unclaim { lease, tag },
    7: Cancel { id },
    8: Retry { id },
    9: Clear,
    10: SetPaused(is_paused),
    11: Register { lease, worker },
    12: ClearOutcomes { receipts },
    13: ReserveNext,
});
impl_encode!(struct KeyTerms { key, coalesces, condition });
impl_encode!(enum KeyCondition { 1: Any, 2: Unclaimed, 3: Free });
impl_encode!(struct ClaimRef { id, token, lease });
impl_encode!(struct JobResponse { revision, position, effect });
impl_encode!(enum JobEffect {
    1: Unchanged, 2: Changed, 3: Replaced, 4: Duplicate { state, kept_since }
});

/// Stands in the place of a new job's delay if a start time and the delay follow. No valid delay is
/// this long, so a job without a start time has the same encoding in all formats.
const START_TIME_MARKER: u64 = u64::MAX;

impl Encode for NewJob {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        self.id.encode_to(out);
        self.value.encode_to(out);
        (self.metadata_bytes, self.priority).encode_to(out);
        if let Some(time) = self.start_time {
            (START_TIME_MARKER, time).encode_to(out);
        }
        (self.delay, self.id_window).encode_to(out);
        self.max_len.encode_to(out);
        self.ordering.encode_to(out);
        self.outcome_ttl.encode_to(out);
    }

    fn decode_from(reader: &mut ByteReader, _what: &'static str) -> Result<Self, Malformed> {
        let what = "new job";
        let (id, value) = Encode::decode_from(reader, what)?;
        let (metadata_bytes, priority) = Encode::decode_from(reader, what)?;
        let (start_time, delay) = match u64::decode_from(reader, what)? {
            START_TIME_MARKER => {
                let (time, delay) = Encode::decode_from(reader, what)?;
                (Some(time), delay)
            }
            delay => (None, delay),
        };
        Ok(Self {
            id,
            value,
            metadata_bytes,
            priority,
            delay,
            start_time,
            id_window: Encode::decode_from(reader, what)?,
            max_len: Encode::decode_from(reader, what)?,
            ordering: Encode::decode_from(reader, what)?,
            outcome_ttl: Encode::decode_from(reader, what)?,
        })
    }
}

impl JobCommand {
    /// Returns the oldest format that has all options of the command.
    pub(super) fn format(&self) -> Format {
        let has_start_time = self.new_job().is_some_and(|job| job.start_time.is_some());
        let is_new = has_start_time || matches!(self.change, JobChange::ReserveNext);
        if is_new { Format::SECOND } else { Format::FIRST }
    }

    /// Removes the options that `format` lacks. A job without its start time still has its delay.
    pub(super) fn downgrade(&mut self, format: Format) {
        match &mut self.change {
            _ if format >= Format::SECOND => {}
            JobChange::Enqueue(job) => job.start_time = None,
            // Format 1 has no hand-overs, so a change without an effect takes its place.
            JobChange::ReserveNext => self.change = JobChange::ClearOutcomes { receipts: vec![] },
            _ => {}
        }
    }

    /// Checks the queue's directory. Also checks that the job id, the failure reason and the
    /// durations are within their limits.
    pub fn check(&self) -> Result<()> {
        check_directory(&self.queue)?;
        match &self.change {
            JobChange::Enqueue(job) => job.check(),
            JobChange::Fail { reason, .. } => check_len("reason", reason, MAX_REASON_BYTES),
            JobChange::Extend { time_limit, .. } => check_span("time limit", *time_limit),
            JobChange::Release { delay, .. } => check_span("delay", *delay),
            JobChange::ClearOutcomes { receipts } if receipts.len() > CLEARED_KEYS => {
                let count = receipts.len();
                Err(Error::invalid(format!("too many outcomes: {count} (limit {CLEARED_KEYS})")))
            }
            JobChange::Register { lease, .. } if lease.get() == 0 => {
                Err(Error::invalid("a worker needs a lease"))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the command always has the effect `Changed`, unless it is rejected.
    pub(super) fn always_changes(&self) -> bool {
        match &self.change {
            JobChange::Enqueue(job) => job.id.is_empty() && !job.coalesces(),
            JobChange::Ack { .. } | JobChange::Fail { .. } | JobChange::Extend { .. } => true,
            _ => false,
        }
    }

    /// Returns whether the command adds a job, a pause, or a text that exceeds the job's allowance.
    pub(super) fn adds_data(&self) -> bool {
        match &self.change {
            JobChange::Enqueue(_) | JobChange::SetPaused(true) => true,
            JobChange::Fail { reason: text, .. } | JobChange::Ack { result: text, .. } => {
                text.len() > SHORT_REASON_BYTES
            }
            _ => false,
        }
    }

    /// Returns whether the command acknowledges, fails or releases claimed jobs.
    pub(super) fn ends_claim(&self) -> bool {
        use JobChange::{Ack, Fail, Release, Unclaim};
        matches!(self.change, Ack { .. } | Fail { .. } | Release { .. } | Unclaim { .. })
    }

    pub(super) fn has_ordering_key(&self) -> bool {
        self.new_job().is_some_and(|job| job.ordering.is_some())
    }

    /// Returns the new job, if the command enqueues one.
    pub fn new_job(&self) -> Option<&NewJob> {
        if let JobChange::Enqueue(job) = &self.change { Some(job) } else { None }
    }

    /// Returns the claim's lease if the command only gives up a claim.
    pub(super) fn released_lease(&self) -> Option<LeaseId> {
        match self.change {
            JobChange::Release { claim: ClaimRef { lease, .. }, delay: 0 }
            | JobChange::Fail { claim: ClaimRef { lease, .. }, is_permanent: false, .. }
            | JobChange::Unclaim { lease, .. } => Some(lease),
            _ => None,
        }
    }
}

impl NewJob {
    fn check(&self) -> Result<()> {
        let id = &self.id;
        if id.first() == Some(&GENERATED_ID_PREFIX) || str::from_utf8(id).is_err() {
            let id = id[..id.len().min(MAX_ID_BYTES)].escape_ascii();
            return Err(Error::invalid(format!(
                "the id \"{id}\" must be text that does not begin with \"~\", which marks \
                 generated ids"
            )));
        }
        check_len("id of a job", id, MAX_ID_BYTES)?;
        if let Some(terms) = &self.ordering {
            if terms.key.is_empty() {
                return Err(Error::invalid(
                    "the ordering key is empty: a key has at least one byte",
                ));
            }
            check_len("ordering key", &terms.key, MAX_ID_BYTES)?;
        }
        if self.coalesces() && self.outcome_ttl.is_some() {
            return Err(Error::invalid(
                "a coalescing job cannot keep an outcome, because it may be replaced: remove \
                 coalesce or keep_outcome",
            ));
        }
        check_span("delay", self.delay)
    }

    /// Returns whether the id or the ordering key is one that only a schedule may use.
    pub fn has_scheduled_name(&self) -> bool {
        let key = self.ordering.as_ref().map(|terms| &terms.key);
        key.into_iter().chain([&self.id]).any(|name| name.starts_with(SCHEDULED_PREFIX.as_bytes()))
    }

    fn coalesces(&self) -> bool {
        self.ordering.as_ref().is_some_and(|terms| terms.coalesces)
    }

    /// Returns whether the state of the queue can cause a rejection of this job.
    fn is_conditional(&self) -> bool {
        self.max_len.is_some()
            || self.ordering.as_ref().is_some_and(|terms| terms.condition != KeyCondition::Any)
    }
}

impl JobResponse {
    pub fn has_changed(&self) -> bool {
        matches!(self.effect, JobEffect::Changed | JobEffect::Replaced)
    }
}

/// Generates the id for a job that was enqueued without an id. No id is ever generated twice.
pub fn generated_id(revision: Revision, position: u16) -> String {
    let mut id = String::with_capacity(24);
    id.push(GENERATED_ID_PREFIX.into());
    push_hex(&mut id, &revision.get().to_be_bytes());
    if position > 0 {
        id.push('-');
        push_hex(&mut id, &position.to_be_bytes());
    }
    id
}

/// Appends two digits for each byte. With `format!`, an id takes a fifth of the time of an enqueue.
fn push_hex(text: &mut String, bytes: &[u8]) {
    for digit in bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]) {
        text.push(b"0123456789abcdef"[usize::from(digit)].into());
    }
}

/// Fails unless `queue` is the directory of a queue.
pub fn check_directory(queue: &[u8]) -> Result<()> {
    check_len("name of a queue, with its scope,", queue, MAX_DIRECTORY_BYTES)?;
    if ReservedKind::Queue.split(queue).is_some_and(|(_, rest)| rest.is_empty()) {
        return Ok(());
    }
    let queue = queue.escape_ascii();
    Err(Error::invalid(format!("\"{queue}\" is not a queue: its scope must not be a reserved key")))
}

/// Fails if a put or a deletion of this key would change a queue.
pub fn check_plain_write(key: &[u8]) -> Result<()> {
    if ReservedKind::Queue.split(key).is_none() {
        return Ok(());
    }
    let key = key[..key.len().min(MAX_DIRECTORY_BYTES)].escape_ascii();
    Err(Error::invalid(format!("the key \"{key}\" belongs to a queue: use the calls of the queue")))
}

fn check_len(what: &str, bytes: &[u8], limit: usize) -> Result<()> {
    if bytes.len() <= limit {
        return Ok(());
    }
    let text = format!("the {what} is too long: {} bytes (limit {limit})", bytes.len());
    Err(Error::new(ErrorKind::TooLarge, text))
}

fn check_span(what: &str, millis: u64) -> Result<()> {
    if millis <= MAX_TTL_MS {
        return Ok(());
    }
    Err(Error::invalid(format!("the {what} is too long: {millis} ms (limit {MAX_TTL_MS})")))
}
