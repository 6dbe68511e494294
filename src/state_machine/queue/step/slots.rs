//! The keys from which the rule of the workers decides (`workers.rs`). Without a worker that has
//! offered its slots, nothing here changes a key, so format 1 has none of them.

use bytes::BytesMut;

use super::{JobStep, NO_LEASE};
use crate::base::codec::Encode;
use crate::base::ids::LeaseId;
use crate::state_machine::queue::record::{
    JobKey, JobPart, JobRecord, JobState, SlotsRecord, slots_key,
};

/// What the end of a claim says about its worker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WorkerVerdict {
    Succeeded,
    Failed,
    None,
}

impl JobStep<'_, '_> {
    pub(in crate::state_machine::queue) fn put_slots(
        &mut self,
        queue: &[u8],
        lease: LeaseId,
        record: &SlotsRecord,
    ) {
        self.put_indexed(&slots_key(queue, lease), &record.encode(), lease);
        self.index.note_worker_change(queue, lease);
    }

    /// Closes the slot of a claim that ends, because its work may still run. The next offer of the
    /// worker opens the slot again. Call this before the record of the claim is taken.
    pub(super) fn close_slot(&mut self, job: JobKey<'_>, verdict: WorkerVerdict) {
        let claim = self.step.view().get(&job.buffered(JobPart::State(JobState::Claimed)));
        let claim = claim.expect("the caller has found the claim");
        let lease = claim.lease_or_zero();
        let Some(worker) = self.index.worker(job.queue, lease) else { return };
        let mut slots = worker.record.clone();
        slots.capacity = slots.capacity.saturating_sub(1);
        match verdict {
            WorkerVerdict::Succeeded => slots = SlotsRecord { streak: 0, failed_at: 0, ..slots },
            WorkerVerdict::Failed => {
                slots.streak = slots.streak.saturating_add(1);
                slots.failed_at = self.now;
                let name = JobRecord::of(&claim).error_name(job.id);
                let mut failures = self.index.failures(job.queue, &name);
                failures.push(lease, slots.process);
                let mut bytes = BytesMut::new();
                failures.encode_to(&mut bytes);
                let key = JobKey { id: &name, ..job }.buffered(JobPart::Failures);
                self.put_indexed(&key, &bytes, NO_LEASE);
            }
            WorkerVerdict::None => {}
        }
        self.put_slots(job.queue, lease, &slots);
    }

    /// Deletes the failures of a job that will not run again.
    pub(super) fn delete_failures(&mut self, job: JobKey<'_>, record: &JobRecord) {
        self.delete(&JobKey { id: &record.error_name(job.id), ..job }.buffered(JobPart::Failures));
    }

    /// Keeps the workers from the next ready job. Returns false if that changes nothing.
    pub(super) fn reserve_next(&mut self, queue: &[u8]) -> bool {
        // With the lease of a worker, the key cannot outlast all workers.
        let lease = self.index.any_worker(queue).filter(|_| !self.index.is_reserved(queue));
        let Some(lease) = lease else { return false };
        self.put_indexed(&JobPart::Reservation.prefix(queue), b"", lease);
        true
    }
}
