//! The ready jobs of one queue. The retries are apart, so that other jobs can pass any number of
//! them (`workers.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use super::JobId;
use crate::state_machine::queue::record::{JobOrder, JobRecord};

type ReadyKey = (JobOrder, JobId);

#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::state_machine::queue) struct ReadyJobs {
    /// The jobs without a failed attempt.
    pub(in crate::state_machine::queue) fresh: BTreeSet<ReadyKey>,
    pub(in crate::state_machine::queue) retries: BTreeMap<ReadyKey, ReadyRetry>,
}

/// The parts of a record that decide which worker gets the retry.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::state_machine::queue) struct ReadyRetry {
    pub(in crate::state_machine::queue) since: u64,
    pub(in crate::state_machine::queue) attempts: u16,
    pub(in crate::state_machine::queue) error_name: JobId,
}

impl ReadyJobs {
    pub(super) fn insert(&mut self, id: &[u8], record: &JobRecord) {
        let JobRecord { order, since, attempts, .. } = *record;
        let key = (order, JobId::from(id));
        if attempts == 0 {
            self.fresh.insert(key);
        } else {
            let error_name = record.error_name(id);
            self.retries.insert(key, ReadyRetry { since, attempts, error_name });
        }
    }

    pub(super) fn remove(&mut self, id: &[u8], record: &JobRecord) {
        let key = (record.order, JobId::from(id));
        if record.attempts == 0 {
            self.fresh.remove(&key);
        } else {
            self.retries.remove(&key);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.fresh.len() + self.retries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn first(&self) -> Option<&ReadyKey> {
        self.fresh.first().into_iter().chain(self.retries.keys().next()).min()
    }

    pub(super) fn first_from(&self, start: JobOrder) -> Option<&ReadyKey> {
        let range = (start, JobId::new())..;
        let retry = self.retries.range(range.clone()).next().map(|(key, _)| key);
        self.fresh.range(range).next().into_iter().chain(retry).min()
    }

    pub(super) fn last_before(&self, end: Option<JobOrder>) -> Option<&ReadyKey> {
        let range = (Unbounded, end.map_or(Unbounded, |end| Excluded((end, JobId::new()))));
        let retry = self.retries.range(range.clone()).next_back().map(|(key, _)| key);
        self.fresh.range(range).next_back().max(retry)
    }
}
