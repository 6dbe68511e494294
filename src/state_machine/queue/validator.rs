//! Checks the job commands of one log entry before any of them runs, because none can be undone.
//!
//! Each operation of a transaction must see the earlier ones. Only enqueues and acks can be part of
//! a transaction, so the validator follows what these two do to ids, ordering keys and lengths.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::index::JobIndex;
use super::ordering::{KeyState, KeyedJob};
use super::record::{JobRecord, JobState};
use super::{ClaimRef, JobChange, JobCommand, NewJob};
use crate::mvcc::MvccView;
use crate::state_machine::Rejection;

pub(in crate::state_machine) struct JobValidator<'a> {
    index: &'a JobIndex,
    /// The queues as the commands so far leave them, by their directories.
    queues: BTreeMap<&'a [u8], PlannedQueue<'a>>,
}

impl<'a> JobValidator<'a> {
    pub(in crate::state_machine) fn new(index: &'a JobIndex) -> Self {
        Self { index, queues: BTreeMap::new() }
    }

    /// Checks the only command of an entry. Most such commands need no plan of their effects.
    pub(in crate::state_machine) fn validate_single(
        mut self,
        command: &'a JobCommand,
        view: &MvccView<'_>,
    ) -> Result<(), Rejection> {
        match &command.change {
            JobChange::Enqueue(job) if job.is_conditional() => self.validate_next(command, view),
            JobChange::Ack { claim, .. }
            | JobChange::Fail { claim, .. }
            | JobChange::Extend { claim, .. } => match claim.find(&command.queue, view) {
                Some(_) => Ok(()),
                None => Err(Rejection::FenceLost(claim.token)),
            },
            _ => Ok(()),
        }
    }

    /// Checks the next operation of a transaction. `view` is the state before the transaction.
    pub(in crate::state_machine) fn validate_next(
        &mut self,
        command: &'a JobCommand,
        view: &MvccView<'_>,
    ) -> Result<(), Rejection> {
        let directory = &command.queue[..];
        let queue = self
            .queues
            .entry(directory)
            .or_insert_with(|| PlannedQueue::new(self.index, directory));
        match &command.change {
            JobChange::Enqueue(job) => queue.enqueue(job, view),
            JobChange::Ack { claim, .. } => queue.ack(claim, view),
            _ => unreachable!("the decoder accepts no other change in a transaction"),
        }
    }
}

/// One queue after the commands so far.
struct PlannedQueue<'a> {
    index: &'a JobIndex,
    directory: &'a [u8],
    len: u64,
    /// Whether an id is in use, for the ids that the commands have changed.
    ids: BTreeMap<Bytes, bool>,
    /// The ids of the jobs whose claims the commands have ended.
    acked: BTreeSet<Bytes>,
    /// The ordering keys that the commands have used.
    keys: BTreeMap<Bytes, KeyState>,
}

impl<'a> PlannedQueue<'a> {
    fn new(index: &'a JobIndex, directory: &'a [u8]) -> Self {
        let len = index.len_of(directory);
        Self {
            index,
            directory,
            len,
            ids: BTreeMap::new(),
            acked: BTreeSet::new(),
            keys: BTreeMap::new(),
        }
    }

    fn enqueue(&mut self, job: &NewJob, view: &MvccView<'_>) -> Result<(), Rejection> {
        if !job.id.is_empty() {
            let was_in_use = self.ids.insert(job.id.clone(), true);
            if was_in_use.unwrap_or_else(|| job.is_duplicate(self.directory, view)) {
                // A duplicate changes nothing, so no condition applies to it.
                return Ok(());
            }
        }
        if let Some(terms) = &job.ordering {
            let key = self.key(&terms.key);
            if !key.meets(terms.condition) {
                return Err(Rejection::OrderingKeyBusy);
            }
            let replaced = key.replaced_by(terms).map(|replaced| replaced.id.clone());
            let id = job.id[..].into();
            key.last_waiting =
                Some(KeyedJob { id, state: JobState::Blocked, coalesces: terms.coalesces });
            if let Some(replaced) = replaced {
                self.ids.insert(replaced.into(), false);
                return Ok(());
            }
        }
        if let Some(limit) = job.max_len.filter(|limit| self.len >= *limit) {
            return Err(Rejection::QueueFull { len: self.len, limit });
        }
        self.len += 1;
        Ok(())
    }

    fn ack(&mut self, claim: &ClaimRef, view: &MvccView<'_>) -> Result<(), Rejection> {
        let found = claim.find(self.directory, view).filter(|_| !self.acked.contains(&claim.id));
        let record = JobRecord::of(&found.ok_or(Rejection::FenceLost(claim.token))?);
        self.acked.insert(claim.id.clone());
        self.ids.insert(claim.id.clone(), record.id_window > 0);
        self.len -= 1;
        if let Some(key) = record.ordering_key() {
            self.key(key).has_claim = false;
        }
        Ok(())
    }

    fn key(&mut self, key: &Bytes) -> &mut KeyState {
        let stored = || self.index.ordering(self.directory).state_of(key);
        self.keys.entry(key.clone()).or_insert_with(stored)
    }
}
