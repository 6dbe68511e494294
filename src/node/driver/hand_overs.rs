//! Tracks the workers that wait for a hand-over (`state_machine/queue/hand_over.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::base::ids::{LeaseId, Revision};
use crate::base::sweep::SweepThreshold;
use crate::requests::{Response, ResponseSender};
use crate::state_machine::StateMachine;

/// The directory of a queue, and the lease of one of its workers.
type WorkerName = (Bytes, LeaseId);

/// One request for each worker. There are at most twice as many as callers that still wait.
#[derive(Default)]
pub(super) struct HandOverWaiters {
    /// The requests, with the revisions after which they wait.
    waiters: BTreeMap<WorkerName, (Revision, ResponseSender)>,
    /// The waiters that are new, or whose workers have changed.
    due: BTreeSet<WorkerName>,
    sweep_threshold: SweepThreshold,
}

impl HandOverWaiters {
    /// Adds a request. Returns the earlier request of the same worker.
    pub(super) fn add(
        &mut self,
        worker: WorkerName,
        after: Revision,
        response: ResponseSender,
    ) -> Option<ResponseSender> {
        if self.sweep_threshold.is_reached(self.waiters.len()) {
            self.waiters.retain(|_, (_, response)| !response.is_closed());
            self.due.retain(|worker| self.waiters.contains_key(worker));
            self.sweep_threshold.reset(self.waiters.len());
        }
        self.due.insert(worker.clone());
        self.waiters.insert(worker, (after, response)).map(|(_, earlier)| earlier)
    }

    pub(super) fn on_change(&mut self, worker: WorkerName) {
        if self.waiters.contains_key(&worker) {
            self.due.insert(worker);
        }
    }

    pub(super) fn on_state_replaced(&mut self) {
        self.due.extend(self.waiters.keys().cloned());
    }

    /// Responds to the workers that have news.
    pub(super) fn resolve(
        &mut self,
        machine: &StateMachine,
        mut respond: impl FnMut(ResponseSender, Response),
    ) {
        // The index contains changes of an unfinished command, which are not visible yet.
        if machine.has_unfinished_command() {
            return;
        }
        for worker in std::mem::take(&mut self.due) {
            let (queue, lease) = &worker;
            if let Some(handed) = machine.handed_jobs(queue, *lease, self.waiters[&worker].0) {
                let (_, response) = self.waiters.remove(&worker).expect("it was just found");
                respond(response, Response::Handed(Box::new(handed)));
            }
        }
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        std::mem::take(self).waiters.into_values().map(|(_, response)| response)
    }
}
