//! The index of the jobs that have an ordering key, in one queue.
//!
//! All keys share one tree. Most keys have a single job, so a tree for each would be mostly empty.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::record::{JobRecord, JobState};
use super::{KeyCondition, KeyTerms};
use crate::base::ids::Revision;
use crate::mvcc::Position;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct OrderingIndex {
    /// The jobs that are neither dead nor done.
    unfinished: JobsByRank,
    /// The coalescing dead letters. Each key has at most one.
    dead: JobsByRank,
}

type JobsByRank = BTreeMap<OrderingRank, KeyedJob>;

/// Sorts jobs by their ordering key, and then by their position.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OrderingRank {
    key: Bytes,
    joined_at: Position,
    /// The position of the record itself. Only the records of a converted backup can need it to
    /// differ from each other.
    written_at: Position,
}

/// A job that has an ordering key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyedJob {
    pub(super) id: Box<[u8]>,
    pub(super) state: JobState,
    pub(super) coalesces: bool,
}

impl OrderingIndex {
    pub(super) const EMPTY: &Self = &Self { unfinished: BTreeMap::new(), dead: BTreeMap::new() };

    pub(super) fn insert(
        &mut self,
        id: &[u8],
        state: JobState,
        record: &JobRecord,
        written_at: Position,
    ) {
        let Some(terms) = &record.options.ordering else { return };
        let Some(jobs) = self.jobs_in(state, terms.coalesces) else { return };
        // Copy the key, so that the index does not keep a log entry or a page of records alive.
        let key = Bytes::copy_from_slice(&terms.key);
        let job = KeyedJob { id: id.into(), state, coalesces: terms.coalesces };
        jobs.insert(OrderingRank { key, joined_at: terms.joined_at, written_at }, job);
    }

    pub(super) fn remove(&mut self, state: JobState, record: &JobRecord, written_at: Position) {
        let Some(terms) = &record.options.ordering else { return };
        let Some(jobs) = self.jobs_in(state, terms.coalesces) else { return };
        jobs.remove(&OrderingRank {
            key: terms.key.clone(),
            joined_at: terms.joined_at,
            written_at,
        });
    }

    fn jobs_in(&mut self, state: JobState, coalesces: bool) -> Option<&mut JobsByRank> {
        match state {
            JobState::Dead => coalesces.then_some(&mut self.dead),
            JobState::Done => None,
            _ => Some(&mut self.unfinished),
        }
    }

    /// Returns the oldest unfinished job of `key`.
    pub(super) fn first(&self, key: &Bytes) -> Option<&KeyedJob> {
        jobs_of(&self.unfinished, key).next()
    }

    pub(super) fn dead_letter(&self, key: &Bytes) -> Option<&KeyedJob> {
        jobs_of(&self.dead, key).next()
    }

    pub(super) fn state_of(&self, key: &Bytes) -> KeyState {
        let mut jobs = jobs_of(&self.unfinished, key).peekable();
        let claimed = jobs.next_if(|job| job.state == JobState::Claimed);
        KeyState { has_claim: claimed.is_some(), last_waiting: jobs.next_back().cloned() }
    }
}

fn jobs_of<'a>(
    jobs: &'a JobsByRank,
    key: &Bytes,
) -> impl DoubleEndedIterator<Item = &'a KeyedJob> + use<'a> {
    let bound = |at| OrderingRank { key: key.clone(), joined_at: at, written_at: at };
    let last = (Revision::new(u64::MAX), u32::MAX);
    jobs.range(bound(Position::default())..=bound(last)).map(|(_, job)| job)
}

/// What an enqueue must know about the unfinished jobs of its ordering key.
#[derive(Debug, Default)]
pub(super) struct KeyState {
    pub(super) has_claim: bool,
    /// The newest job that is not claimed.
    pub(super) last_waiting: Option<KeyedJob>,
}

impl KeyState {
    pub(super) fn is_free(&self) -> bool {
        !self.has_claim && self.last_waiting.is_none()
    }

    pub(super) fn meets(&self, condition: KeyCondition) -> bool {
        match condition {
            KeyCondition::Any => true,
            KeyCondition::Unclaimed => !self.has_claim,
            KeyCondition::Free => self.is_free(),
        }
    }

    /// Returns the job that an enqueue with these terms replaces.
    pub(super) fn replaced_by(&self, terms: &KeyTerms) -> Option<&KeyedJob> {
        self.last_waiting.as_ref().filter(|job| job.coalesces && terms.coalesces)
    }
}
