//! Describes the queues that the scan of an overview has found, and their workers.

use std::time::Duration;

use bytes::Bytes;

use super::Monitor;
use super::overview::text;
use crate::admin::view::StateView;
use crate::base::cli_arguments::cli_arguments;
use crate::base::codec::impl_encode;
use crate::base::ids::LeaseId;
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue};
use crate::state_machine::StateMachine;
use crate::state_machine::queue::{JobPart, JobState, WorkerRecord};
use crate::state_machine::reserved::ReservedKey;

const MAX_LISTED_WORKERS: usize = 100;

/// The number of queues that are described at a time. Writes wait meanwhile.
const CHUNK_QUEUES: usize = 32;

/// A queue in an [`Overview`](super::Overview).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueSummary {
    /// The prefix of its scope.
    pub scope: String,
    /// The name.
    pub name: String,
    /// Whether the queue is [paused](crate::queue::Queue::pause).
    pub is_paused: bool,
    /// The number of jobs that wait for an earlier job with their ordering key.
    pub blocked: u64,
    /// The number of ordering keys that have a job that is neither dead nor done.
    pub ordering_keys: u64,
    /// The number of jobs that are waiting for their delay or backoff to end.
    pub delayed: u64,
    /// The number of jobs that have failed before, and are neither dead nor done.
    pub retrying: u64,
    /// The number of jobs that wait for a worker.
    pub ready: u64,
    /// The number of jobs that workers have.
    pub claimed: u64,
    /// The number of dead letters.
    pub dead: u64,
    /// The id and the [age](crate::queue::JobInfo::age) of the oldest ready job, among the 32 least
    /// urgent priorities in use.
    pub oldest: Option<(String, Duration)>,
    /// The number of [workers](crate::queue::Queue::work) that have a session. A caller of
    /// [`claim`](crate::queue::Queue::claim) does not count.
    pub worker_count: u64,
    /// Up to 100 of these workers.
    pub workers: Vec<WorkerSummary>,
}

impl QueueSummary {
    /// Returns the arguments with which the CLI selects this queue, quoted for a shell.
    ///
    /// ```no_run
    /// # fn example(queue: quorate::admin::QueueSummary) {
    /// println!("quorate queues list {}", queue.cli_arguments());
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn cli_arguments(&self) -> String {
        // A summary has lost the bytes of a name that is not UTF-8.
        if [&self.scope, &self.name].iter().any(|text| text.contains(char::REPLACEMENT_CHARACTER)) {
            return "NAME".to_owned();
        }
        cli_arguments(self.scope.as_bytes(), self.name.as_bytes())
    }
}

/// A worker in a [`QueueSummary`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct WorkerSummary {
    /// The name of its member. `None` if the worker is a client or the member is gone.
    pub member: Option<String>,
    /// The name of its client.
    pub client: Option<String>,
    /// The address of its member, or from which its client has opened the session.
    pub address: Option<String>,
    /// The lease of its session, which its [claims](crate::queue::JobInfo::lease) have too.
    pub lease: LeaseId,
    /// How many jobs it runs at a time.
    pub concurrency: u16,
}

impl_encode!(struct QueueSummary {
    scope, name, is_paused, blocked, ordering_keys, delayed, retrying, ready, claimed, dead, oldest,
    worker_count, workers
});
impl_encode!(struct WorkerSummary { member, client, address, lease, concurrency });

pub(super) struct FoundQueue {
    directory: Bytes,
    /// The keys of the first workers.
    pub(super) workers: Vec<KeyValue>,
}

impl FoundQueue {
    pub(super) fn read(view: &StateView, directory: &[u8]) -> Result<Self> {
        let range = KeyRange::prefix(JobPart::Worker.prefix(directory));
        let workers = view.pin.chunk(&range, None, MAX_LISTED_WORKERS)?;
        Ok(Self { directory: Bytes::copy_from_slice(directory), workers })
    }

    fn summarize(&self, now: u64, machine: &StateMachine) -> QueueSummary {
        let Self { directory, workers } = self;
        let key = ReservedKey::parse(directory).expect("it is the directory of a queue");
        let jobs = machine.jobs();
        let counts = jobs.counts(directory);
        let oldest = jobs.oldest_ready(now, directory, &machine.mvcc().view());
        QueueSummary {
            scope: text(key.scope),
            name: text(&key.name),
            is_paused: jobs.is_paused(directory),
            blocked: counts.of(JobState::Blocked),
            ordering_keys: counts.ordering_keys,
            delayed: counts.of(JobState::Delayed),
            retrying: counts.retrying,
            ready: counts.of(JobState::Ready),
            claimed: counts.of(JobState::Claimed),
            dead: counts.of(JobState::Dead),
            oldest: oldest.map(|(id, age)| (text(id), age)),
            worker_count: counts.workers,
            workers: workers.iter().filter_map(|kv| summarize_worker(machine, kv)).collect(),
        }
    }
}

pub(super) fn summarize_queues(
    monitor: &Monitor,
    queues: &[FoundQueue],
) -> Result<Vec<QueueSummary>> {
    let mut summaries = Vec::with_capacity(queues.len());
    for chunk in queues.chunks(CHUNK_QUEUES) {
        monitor.node.with_state(|core| {
            let now = core.estimate_clock();
            summaries.extend(chunk.iter().map(|queue| queue.summarize(now, core.machine())));
        })?;
    }
    Ok(summaries)
}

/// Returns `None` if the session of the worker has ended since the scan.
fn summarize_worker(machine: &StateMachine, kv: &KeyValue) -> Option<WorkerSummary> {
    let WorkerRecord { member, concurrency } = WorkerRecord::of(kv);
    let lease = machine.leases().get(kv.lease()?)?;
    let member = machine.members().get(member).filter(|_| lease.owner.is_empty());
    let known = |bytes: &[u8]| (!bytes.is_empty()).then(|| text(bytes));
    Some(WorkerSummary {
        member: member.map(|member| member.name.clone()),
        client: known(&lease.owner),
        address: known(&lease.address).or_else(|| known(member?.address.as_bytes())),
        lease: kv.lease_or_zero(),
        concurrency,
    })
}
