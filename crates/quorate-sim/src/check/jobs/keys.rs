//! The keys of queues, and the jobs that they describe.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::model::{JobPositions, ReferenceClaim, ReferenceJob, ReferenceOutcome, WorkerName};
use quorate::internals::{
    FailureRecord, JobRecord, OutcomeRecord, Record, SlotsRecord, StartRecord, WorkerRecord,
    key_value,
};
use quorate::queue::JobState;
use quorate::{KeyValue, LeaseId, Revision};

const MARKER: &[u8] = b"\xffquorate/";

const STATES: [(&str, JobState); 6] = [
    ("blocked", JobState::Blocked),
    ("delayed", JobState::Delayed),
    ("ready", JobState::Ready),
    ("claimed", JobState::Claimed),
    ("dead", JobState::Dead),
    ("done", JobState::Done),
];

/// The directory of a queue, and the id of a job or the receipt of an outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobName {
    pub queue: Bytes,
    pub id: Bytes,
}

impl JobName {
    pub fn new(queue: &[u8], id: &[u8]) -> Self {
        Self { queue: Bytes::copy_from_slice(queue), id: Bytes::copy_from_slice(id) }
    }

    /// Returns the job to which a key belongs.
    pub fn of_key(key: &[u8]) -> Option<Self> {
        match QueueKey::parse(key)? {
            (queue, QueueKey::Job(id)) => Some(Self::new(queue, id)),
            _ => None,
        }
    }

    /// Returns the name of the outcome of the job that was enqueued with this id at a revision.
    pub(super) fn receipt(&self, enqueued_at: Revision) -> Self {
        let revision = format!("{:x}-", enqueued_at.get());
        Self::new(&self.queue, &[revision.as_bytes(), &self.id].concat())
    }

    pub(super) fn key(&self, part: &str) -> Vec<u8> {
        [&self.queue[..], part.as_bytes(), b"/", &self.id].concat()
    }
}

/// What a key in the directory of a queue describes.
enum QueueKey<'a> {
    Job(&'a [u8]),
    Outcome(&'a [u8]),
    Result(&'a [u8]),
    /// The queue itself, or a key of a coalescing job that has no id.
    Other,
}

impl<'a> QueueKey<'a> {
    /// Returns the directory that contains `key`, and the meaning of the rest.
    fn parse(key: &'a [u8]) -> Option<(&'a [u8], Self)> {
        let in_kind = key[reserved_prefix(key)?.len()..].strip_prefix(b"queue/")?;
        let mut parts = in_kind.splitn(3, |byte| *byte == b'/');
        let name = parts.next()?;
        let kind = match (parts.next()?, parts.next()) {
            ([b'~', ..], _) | (_, None) => Self::Other,
            (b"error" | b"failed", Some(id @ [b'~', ..])) if id.contains(&b'+') => Self::Other,
            (b"outcome", Some(receipt)) => Self::Outcome(receipt),
            (b"result", Some(receipt)) => Self::Result(receipt),
            (_, Some(id)) => Self::Job(id),
        };
        Some((&key[..=key.len() - in_kind.len() + name.len()], kind))
    }
}

/// The queues, jobs and outcomes whose keys have changed.
#[derive(Debug, Default)]
pub struct QueueChanges {
    pub queues: BTreeSet<Bytes>,
    pub jobs: BTreeSet<JobName>,
    pub outcomes: BTreeSet<JobName>,
    /// The outcomes whose last change is a deletion.
    pub deleted_outcomes: BTreeSet<JobName>,
    /// The last lease with which a key was written.
    pub lease: Option<LeaseId>,
}

impl QueueChanges {
    pub fn of(records: &[Record]) -> Self {
        let mut changes = Self::default();
        for record in records {
            changes.add(record);
        }
        changes
    }

    fn add(&mut self, record: &Record) {
        let Some((queue, kind)) = QueueKey::parse(record.key()) else { return };
        self.queues.insert(Bytes::copy_from_slice(queue));
        self.lease = Some(record.lease()).filter(|lease| lease.get() != 0).or(self.lease);
        match kind {
            QueueKey::Job(id) => {
                self.jobs.insert(JobName::new(queue, id));
            }
            QueueKey::Outcome(receipt) => {
                let name = JobName::new(queue, receipt);
                if record.is_tombstone() {
                    self.deleted_outcomes.insert(name.clone());
                } else {
                    self.deleted_outcomes.remove(&name);
                }
                self.outcomes.insert(name);
            }
            QueueKey::Result(receipt) => {
                self.outcomes.insert(JobName::new(queue, receipt));
            }
            QueueKey::Other => {}
        }
    }
}

/// Returns the start of `key` up to and including `MARKER`, or `None` if `key` is not reserved.
pub fn reserved_prefix(key: &[u8]) -> Option<&[u8]> {
    (0..key.len()).find(|at| key[*at..].starts_with(MARKER)).map(|at| &key[..at + MARKER.len()])
}

pub fn is_queue_key(key: &[u8]) -> bool {
    QueueKey::parse(key).is_some()
}

/// The live keys of all queues, as the state machine has written them.
#[derive(Debug, Default)]
pub struct StoredJobs(BTreeMap<Vec<u8>, KeyValue>);

impl StoredJobs {
    /// Stores the changes of the keys that belong to queues.
    pub fn apply(&mut self, records: &[Record]) {
        for record in records.iter().filter(|record| is_queue_key(record.key())) {
            if record.is_tombstone() {
                self.0.remove(record.key());
            } else {
                self.0.insert(record.key().to_vec(), key_value(record.clone()));
            }
        }
    }

    pub(super) fn state(&self, name: &JobName) -> Option<JobState> {
        let found = STATES.into_iter().find(|(part, _)| self.0.contains_key(&name.key(part)));
        found.map(|(_, state)| state)
    }

    /// Returns the token of the claim that holds a job.
    pub(super) fn token(&self, name: &JobName) -> Option<Revision> {
        self.0.get(&name.key("claimed")).map(KeyValue::create_revision)
    }

    pub(super) fn is_paused(&self, queue: &[u8]) -> bool {
        self.0.contains_key(&[queue, b"~paused"].concat())
    }

    pub(super) fn workers(&self, queue: &[u8]) -> BTreeMap<LeaseId, WorkerRecord> {
        let keys = self.part(queue, "~worker/");
        keys.map(|kv| (kv.lease().unwrap_or_default(), WorkerRecord::of(kv))).collect()
    }

    pub(super) fn slots(&self, queue: &Bytes) -> BTreeMap<WorkerName, SlotsRecord> {
        let name = |kv: &KeyValue| (queue.clone(), kv.lease().unwrap_or_default());
        self.part(queue, "~slots/").map(|kv| (name(kv), SlotsRecord::of(kv))).collect()
    }

    pub(super) fn reservation(&self, queue: &[u8]) -> Option<LeaseId> {
        self.part(queue, "~reserved").next()?.lease()
    }

    pub(super) fn count(&self, queue: &[u8], part: &str) -> usize {
        self.part(queue, part).count()
    }

    fn part(&self, queue: &[u8], part: &str) -> impl Iterator<Item = &KeyValue> {
        let prefix = [queue, part.as_bytes()].concat();
        let keys = self.0.range(prefix.clone()..);
        keys.take_while(move |(key, _)| key.starts_with(&prefix)).map(|(_, kv)| kv)
    }

    /// Returns the outcome that the keys describe. Fails if only its result exists.
    pub(super) fn outcome(&self, name: &JobName) -> Result<Option<ReferenceOutcome>, String> {
        let result = self.0.get(&name.key("result")).map(KeyValue::value_bytes);
        match self.0.get(&name.key("outcome")).map(OutcomeRecord::of) {
            Some(OutcomeRecord { ending, until }) => Ok(Some(ReferenceOutcome {
                ending,
                result: result.unwrap_or_default(),
                until: Some(until).filter(|until| *until > 0),
            })),
            None if result.is_none() => Ok(None),
            None => Err(format!("job invariant 1: {name:?} has a result, but no outcome")),
        }
    }

    /// Returns the job that the keys describe. Fails if the keys contradict each other.
    pub(super) fn get(&self, name: &JobName) -> Result<Option<ReferenceJob>, String> {
        let get = |part| self.0.get(&name.key(part));
        let value = get("value").map(KeyValue::value_bytes);
        let error = get("error").map(KeyValue::value_bytes);
        let start = get("start");
        let states = STATES.into_iter().filter_map(|(part, state)| Some((state, get(part)?)));
        let (state, kv) = match states.collect::<Vec<_>>()[..] {
            [] if value.is_none() && error.is_none() && start.is_none() => return Ok(None),
            [(state, kv)] if (state == JobState::Claimed) == kv.lease().is_some() => (state, kv),
            ref states => {
                return Err(format!(
                    "job invariant 1: {name:?} has the value {value:?}, the error {error:?} and \
                     the states {states:?}"
                ));
            }
        };

        let JobRecord { order, attempts, id_window, since, until, claim, options } =
            JobRecord::of(kv);
        let terms = options.ordering.clone().unwrap_or_default();
        let (revision, change) = terms.joined_at;
        let by_position =
            JobName::new(&name.queue, format!("~{:x}+{change:x}", revision.get()).as_bytes());
        let get = |part| self.0.get(&if terms.coalesces { &by_position } else { name }.key(part));
        let error = get("error").map(KeyValue::value_bytes);
        let failed_by = get("failed").map_or_default(FailureRecord::of).by;
        let token = kv.create_revision();
        let lease = kv.lease().unwrap_or_default();
        Ok(Some(ReferenceJob {
            state,
            value,
            error,
            priority: order.priority,
            metadata_bytes: options.metadata_bytes,
            ordering_key: options.ordering.map(|terms| terms.key),
            coalesces: terms.coalesces,
            is_superseded: terms.is_superseded,
            kept_since: options.outcome.map(|terms| terms.enqueued_at),
            outcome_ttl: options.outcome.map_or(0, |terms| terms.ttl.into()),
            positions: JobPositions {
                enqueue: None,
                in_queue: order.position,
                in_key: terms.joined_at,
                at_start: order.position,
            },
            attempts,
            failed_by,
            id_window: id_window.into(),
            since,
            until: Some(until).filter(|until| *until > 0),
            start: start.map(StartRecord::of),
            claim: claim.map(|terms| ReferenceClaim {
                token,
                lease,
                tag: terms.tag,
                policy: terms.policy,
                ready_since: since.saturating_sub(terms.waited),
            }),
        }))
    }
}
