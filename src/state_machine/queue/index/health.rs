//! What the index tells operators: for the alarms, the metrics and the overview.
//!
//! The callers hold up the event loop, so no function here visits all queues or all jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::time::Duration;

use bytes::Bytes;

use super::{JobId, JobIndex};
use crate::mvcc::{KeyRange, MvccView, RangeSet};
use crate::state_machine::queue::record::{JobKey, JobOrder, JobPart, JobRecord, JobState};

/// How long a queue must have ready jobs and no claim for an alarm.
const UNCLAIMED_MS: u64 = 60_000;

/// How long the claims of a queue with ready jobs must stay unchanged for an alarm, at least.
const STUCK_MS: u64 = 300_000;

/// A claim is also not stuck before it has lasted this many times as long as the slowest job.
const STUCK_FACTOR: u64 = 4;

/// The number of queues that one call of [`JobIndex::find_unclaimed`] visits.
const VISITED_QUEUES: usize = 1024;

/// The number of priorities among which [`JobIndex::oldest_ready`] searches.
const SEARCHED_PRIORITIES: usize = 32;

/// The numbers of the jobs and the workers of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueCounts {
    by_state: [u64; JobState::ALL.len()],
    /// The unfinished jobs that have failed before. A retry passes through several states, so a
    /// count of one state would come and go while every attempt fails.
    pub retrying: u64,
    /// The ordering keys that have an unfinished job.
    pub ordering_keys: u64,
    pub workers: u64,
    /// The claims that have a time limit.
    limited_claims: u64,
}

impl QueueCounts {
    pub(super) fn add(&mut self, state: JobState, record: &JobRecord) {
        self.change(state, record, |count| *count += 1);
    }

    pub(super) fn remove(&mut self, state: JobState, record: &JobRecord) {
        self.change(state, record, |count| *count -= 1);
    }

    fn change(&mut self, state: JobState, record: &JobRecord, change: impl Fn(&mut u64)) {
        change(&mut self.by_state[state as usize]);
        if state.is_unfinished() && record.attempts > 0 {
            change(&mut self.retrying);
        }
        if state == JobState::Claimed && record.until != 0 {
            change(&mut self.limited_claims);
        }
        // Exactly one unfinished job of each key is not blocked.
        if record.ordering_key().is_some() && state.is_unfinished() && state != JobState::Blocked {
            change(&mut self.ordering_keys);
        }
    }

    pub fn of(&self, state: JobState) -> u64 {
        self.by_state[state as usize]
    }
}

/// The search for queues that have claimable jobs, and in which no claim begins or ends. It is
/// local to a member.
///
/// A healthy queue is in that state for a moment before each job. So a periodic search adds the
/// queues, and a transition only removes them.
#[derive(Debug, Default)]
pub(super) struct StuckQueueSearch {
    /// When the search has first found each queue, by the lease clock.
    found_at: BTreeMap<Bytes, u64>,
    /// The queues that have been in that state for long enough to raise an alarm.
    overdue: BTreeSet<Bytes>,
    /// The duration of the slowest successful attempt, for the queues in which it matters.
    slowest: BTreeMap<Bytes, u64>,
    /// The directory at which the search continues.
    cursor: Bytes,
}

impl StuckQueueSearch {
    pub(super) fn forget(&mut self, queue: &[u8]) {
        self.found_at.remove(queue);
        self.overdue.remove(queue);
    }
}

impl JobIndex {
    /// Records the duration of a successful attempt, so that a slow queue does not count as stuck.
    pub(in crate::state_machine::queue) fn record_duration(&mut self, queue: &[u8], millis: u64) {
        if millis > STUCK_MS / STUCK_FACTOR {
            let slowest = self.unclaimed.slowest.entry(Bytes::copy_from_slice(queue)).or_default();
            *slowest = millis.max(*slowest);
        }
    }

    /// Continues the search for queues whose jobs no worker takes.
    pub fn find_unclaimed(&mut self, now: u64) {
        let StuckQueueSearch { found_at, overdue, slowest, cursor } = &mut self.unclaimed;
        slowest.retain(|directory, _| self.queues.contains_key(directory));
        let mut rest = self.queues.range(cursor.clone()..);
        for (directory, queue) in rest.by_ref().take(VISITED_QUEUES) {
            // A claim with a time limit ends even if its work hangs.
            if queue.is_paused || queue.ready.is_empty() || queue.counts.limited_claims > 0 {
                continue;
            }
            let patience = match (queue.counts.of(JobState::Claimed), slowest.get(directory)) {
                (0, _) => UNCLAIMED_MS,
                (_, None) => STUCK_MS,
                (_, Some(millis)) => millis.saturating_mul(STUCK_FACTOR),
            };
            let since = *found_at.entry(directory.clone()).or_insert(now);
            if now.saturating_sub(since) >= patience {
                overdue.insert(directory.clone());
            }
        }
        *cursor = rest.next().map_or_default(|(directory, _)| directory.clone());
    }

    /// Returns the readable queues whose claimable jobs no worker has taken for too long.
    pub fn unclaimed_queues<'a>(
        &'a self,
        readable: &'a RangeSet,
    ) -> impl Iterator<Item = &'a Bytes> {
        readable_queues(&self.unclaimed.overdue, readable)
    }

    /// Returns the readable queues that have dead letters.
    pub fn queues_with_dead_jobs<'a>(
        &'a self,
        readable: &'a RangeSet,
    ) -> impl Iterator<Item = &'a Bytes> {
        readable_queues(&self.with_dead_letters, readable)
    }

    #[cfg(feature = "metrics")]
    pub fn directories(&self) -> impl Iterator<Item = &Bytes> {
        self.queues.keys()
    }

    #[cfg(feature = "metrics")]
    pub fn totals(&self) -> QueueCounts {
        self.totals
    }

    pub fn counts(&self, queue: &[u8]) -> QueueCounts {
        self.queues.get(queue).map_or_default(|queue| queue.counts)
    }

    pub fn is_paused(&self, queue: &[u8]) -> bool {
        self.queues.get(queue).is_some_and(|queue| queue.is_paused)
    }

    /// Returns the id and the age of the ready job with the earliest position.
    ///
    /// The search begins at the least urgent priority, whose jobs are the ones that can starve.
    pub fn oldest_ready(
        &self,
        now: u64,
        queue: &[u8],
        view: &MvccView<'_>,
    ) -> Option<(&[u8], Duration)> {
        let ready = &self.queues.get(queue)?.ready;
        let first_of_priority = |(order, _): &(JobOrder, JobId)| {
            let start = JobOrder { priority: order.priority, ..JobOrder::default() };
            ready.first_from(start)
        };
        let firsts =
            std::iter::successors(first_of_priority(ready.last_before(None)?), |(order, _)| {
                first_of_priority(ready.last_before(Some(*order))?)
            });
        let (_, id) = firsts.take(SEARCHED_PRIORITIES).min_by_key(|(order, _)| order.position)?;
        let stored = view.get(&JobKey { queue, id }.of(JobPart::State(JobState::Ready)))?;
        Some((id, Duration::from_millis(now.saturating_sub(JobRecord::of(&stored).since))))
    }
}

/// Returns the queues whose keys are all readable, without visiting those of other tenants.
fn readable_queues<'a>(
    queues: &'a BTreeSet<Bytes>,
    readable: &'a RangeSet,
) -> impl Iterator<Item = &'a Bytes> {
    let intervals = readable.ranges().filter(|range| range.single().is_none());
    let candidates = intervals.flat_map(|range| {
        queues.range::<[u8], _>((Included(range.start()), range.end().map_or(Unbounded, Excluded)))
    });
    candidates.filter(|queue| readable.covers(&KeyRange::prefix(*queue)))
}
