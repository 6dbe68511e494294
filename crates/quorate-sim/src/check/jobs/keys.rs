//! The keys of queues, and the jobs that they describe.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::model::{ReferenceClaim, ReferenceJob};
use quorate::KeyValue;
use quorate::internals::{JobRecord, Record, key_value};
use quorate::queue::JobState;

const MARKER: &[u8] = b"\xffquorate/";

const STATES: [(&str, JobState); 5] = [
    ("delayed", JobState::Delayed),
    ("ready", JobState::Ready),
    ("claimed", JobState::Claimed),
    ("dead", JobState::Dead),
    ("done", JobState::Done),
];

/// The directory of a queue, and the id of a job.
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
        let in_kind = key[reserved_prefix(key)?.len()..].strip_prefix(b"queue/")?;
        let mut parts = in_kind.splitn(3, |byte| *byte == b'/');
        let name = parts.next()?;
        let _part = parts.next()?;
        let id = parts.next()?;
        Some(Self::new(&key[..=key.len() - in_kind.len() + name.len()], id))
    }

    fn key(&self, part: &str) -> Vec<u8> {
        [&self.queue[..], part.as_bytes(), b"/", &self.id].concat()
    }
}

/// Returns the start of `key` up to and including `MARKER`, or `None` if `key` is not reserved.
pub fn reserved_prefix(key: &[u8]) -> Option<&[u8]> {
    (0..key.len()).find(|at| key[*at..].starts_with(MARKER)).map(|at| &key[..at + MARKER.len()])
}

pub fn is_queue_key(key: &[u8]) -> bool {
    JobName::of_key(key).is_some()
}

/// The live keys of all queues, as the state machine has written them.
#[derive(Debug, Default)]
pub struct StoredJobs(BTreeMap<Vec<u8>, KeyValue>);

impl StoredJobs {
    /// Stores the change in `record` and returns the job that its key belongs to. Ignores the
    /// record if the key belongs to no job.
    pub fn apply(&mut self, record: &Record) -> Option<JobName> {
        let name = JobName::of_key(record.key())?;
        if record.is_tombstone() {
            self.0.remove(record.key());
        } else {
            self.0.insert(record.key().to_vec(), key_value(record.clone()));
        }
        Some(name)
    }

    /// Returns the job that the keys describe. Fails if the keys contradict each other.
    pub(super) fn get(&self, name: &JobName) -> Result<Option<ReferenceJob>, String> {
        let get = |part| self.0.get(&name.key(part));
        let value = get("value").map(KeyValue::value_bytes);
        let error = get("error").map(KeyValue::value_bytes);
        let states = STATES.into_iter().filter_map(|(part, state)| Some((state, get(part)?)));
        let (state, kv) = match states.collect::<Vec<_>>()[..] {
            [] if value.is_none() && error.is_none() => return Ok(None),
            [(state, kv)] if (state == JobState::Claimed) == (kv.lease().get() > 0) => (state, kv),
            ref states => {
                return Err(format!(
                    "job invariant 1: {name:?} has the value {value:?}, the error {error:?} and \
                     the states {states:?}"
                ));
            }
        };

        let JobRecord { order, attempts, id_window, since, until, claim } = JobRecord::of(kv);
        let token = kv.create_revision();
        let lease = kv.lease();
        Ok(Some(ReferenceJob {
            state,
            value,
            error,
            priority: order.priority,
            enqueued: (order.revision, order.position),
            attempts,
            id_window: id_window.into(),
            since,
            until: Some(until).filter(|until| *until > 0),
            claim: claim.map(|terms| ReferenceClaim {
                token,
                lease,
                tag: terms.tag,
                policy: terms.policy,
            }),
        }))
    }
}
