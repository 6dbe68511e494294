//! The rules of ordering keys (`JOB-17`) and of coalescing (`JOB-18`, `JOB-31`).

use bytes::Bytes;

use super::{JobName, JobPositions, ReferenceJob, ReferenceJobs};
use crate::coverage::RarePath;
use quorate::Revision;
use quorate::internals::{KeyCondition, NewJob, StartRecord};
use quorate::queue::JobState;

impl ReferenceJobs {
    /// Lets a blocked job continue with the rest of its delay, unless its key has an earlier job.
    pub(super) fn unblock(&mut self, name: &JobName, at: Revision) {
        if self.sharing_key(name).first().is_none_or(|first| first == name) {
            self.wait(name, self.jobs[name].until, at);
        }
    }

    /// Replaces a coalescing job that waits again, if the next job of its key coalesces too.
    /// Returns the job that stays.
    pub(super) fn yield_to_next(&mut self, name: &JobName, at: Revision) -> JobName {
        match self.sharing_key(name).get(1) {
            Some(next) if self.jobs[name].coalesces && self.jobs[next].coalesces => {
                self.rare_paths.insert(RarePath::ReturnedJobReplaced);
                self.replace(name, next, at);
                next.clone()
            }
            _ => name.clone(),
        }
    }

    /// Lets the job `newer` take the place of the job `older`, which waits.
    pub(super) fn replace(&mut self, older: &JobName, newer: &JobName, at: Revision) {
        let old = self.jobs[older].clone();
        let new = self.jobs[newer].clone();
        let backoff_until = match old.start {
            _ if old.attempts == 0 => None,
            Some(start) => Some(start.backoff_until).filter(|until| *until > 0),
            None => old.until,
        };
        // `None`, which means no delay, is less than every time.
        let until = match new.start {
            Some(_) => new.until.max(backoff_until),
            None if old.attempts == 0 => new.until.min(old.until),
            None => backoff_until,
        };
        let is_shortened = old.attempts == 0 && new.until < old.until;
        let has_passed = until.is_none_or(|until| until < self.now);
        let changes_state = match old.state {
            JobState::Delayed => {
                has_passed && (is_shortened || new.start.is_some() || until.is_none())
            }
            JobState::Ready => new.start.is_some(),
            _ => false,
        };
        let backoff_until = backoff_until.unwrap_or_default();
        let at_start =
            if backoff_until > 0 { self.next_position(at) } else { new.positions.at_start };

        self.remove(older);
        *self.edit(newer) = ReferenceJob {
            value: new.value,
            metadata_bytes: new.metadata_bytes,
            priority: old.priority.min(new.priority),
            positions: JobPositions { enqueue: new.positions.enqueue, at_start, ..old.positions },
            until,
            start: new.start.map(|start| StartRecord { backoff_until, ..start }),
            ..old
        };
        if !is_shortened && new.start.is_none() {
            self.allow_early_run(newer);
        }
        if changes_state {
            self.wait(newer, until, at);
        }
    }

    /// Applies the rules for coalescing dead letters to a job that is about to die.
    pub(super) fn supersede_at_death(&mut self, name: &JobName) {
        if !self.jobs[name].coalesces {
            return;
        }
        for older in self.coalescing_dead_letters(name) {
            self.rare_paths.insert(RarePath::DeadLetterReplaced);
            self.remove(&older);
        }
        self.edit(name).is_superseded = self.sharing_key(name).len() > 1;
    }

    pub(super) fn meets_key_condition(&self, queue: &[u8], new: &NewJob) -> bool {
        let Some(terms) = &new.ordering else { return true };
        let jobs = self.of_key(queue, &terms.key);
        match terms.condition {
            KeyCondition::Any => true,
            KeyCondition::Unclaimed => jobs.iter().all(|name| self.jobs[name].claim.is_none()),
            KeyCondition::Free => jobs.is_empty(),
        }
    }

    /// Returns the job that the enqueue of `new` replaces.
    pub(super) fn replaced_by(&self, queue: &[u8], new: &NewJob) -> Option<JobName> {
        let terms = new.ordering.as_ref().filter(|terms| terms.coalesces)?;
        let last = self.of_key(queue, &terms.key).pop()?;
        (self.jobs[&last].coalesces && self.jobs[&last].claim.is_none()).then_some(last)
    }

    /// Returns the coalescing dead letters that have the ordering key of the job `name`.
    pub(super) fn coalescing_dead_letters(&self, name: &JobName) -> Vec<JobName> {
        let Some(key) = &self.jobs[name].ordering_key else { return Vec::new() };
        self.find(|other, job| {
            job.coalesces
                && job.state == JobState::Dead
                && other.queue == name.queue
                && job.ordering_key.as_ref() == Some(key)
        })
    }

    /// Returns the unfinished jobs that have the ordering key of the job `name`, in their order.
    pub(super) fn sharing_key(&self, name: &JobName) -> Vec<JobName> {
        let key = self.jobs[name].ordering_key.as_ref();
        key.map_or_else(Vec::new, |key| self.of_key(&name.queue, key))
    }

    fn of_key(&self, queue: &[u8], key: &Bytes) -> Vec<JobName> {
        let mut names = self.find(|name, job| {
            job.is_unfinished() && name.queue == queue && job.ordering_key.as_ref() == Some(key)
        });
        names.sort_by_key(|name| self.jobs[name].positions.in_key);
        names
    }
}
