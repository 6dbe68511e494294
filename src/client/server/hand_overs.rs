//! Serves the wait of a client's worker for a hand-over (`state_machine/queue/hand_over.rs`).
//!
//! The session of a worker outlasts its link by seconds. So the member withdraws the slots of the
//! workers of a link that ends or is silent. A live worker sees that, and offers them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::ServedClient;
use crate::api::call::Steps;
use crate::api::retry::pause;
use crate::base::ids::LeaseId;
use crate::base::time::timeouts;
use crate::error::Result;
use crate::requests::{Response, wait};
use crate::state_machine::queue::{ClaimCommand, SlotsRecord, slots_key};
use crate::state_machine::{Command, EncodedCommand};

/// The maximum number of waits of a link that receive values. It bounds the responses for a client
/// that does not read. Further workers fetch their jobs with a claim.
const MAX_HAND_OVERS: usize = 128;

/// The maximum number of workers that one link withdraws. It is the number of writes that a client
/// may have in flight, so the withdrawals cost no more than the client's own writes.
const MAX_WORKERS: usize = crate::state_machine::MAX_CLIENT_WINDOW;

/// Workers, by the directory of the queue and the lease.
pub(super) type WorkerSet = BTreeSet<(Bytes, LeaseId)>;

impl ServedClient {
    pub(super) async fn await_hand_over(&self, request: wait::HandOver) -> Result<Response> {
        let wait::HandOver { queue, lease, after } = request.clone();
        let claim = ClaimCommand::withdrawal(queue.clone(), lease);
        claim.check()?;
        self.store.scope().check_command(&Command::Claim(claim))?;

        let counted = Arc::clone(&self.hand_overs);
        let is_counted = Arc::strong_count(&counted) <= MAX_HAND_OVERS + 1;
        let _counted = is_counted.then_some(counted);
        self.add_worker(&queue, lease);
        let mut handed = self.store.start(request, Duration::MAX)?.await?;
        // The first offer can arrive after the link has forgotten the worker.
        self.add_worker(&queue, lease);
        if let Some(handed) = &mut handed
            && !is_counted
        {
            handed.shorten(after);
        }
        self.finish(Steps::Done(handed.into()), None).await
    }

    fn add_worker(&self, queue: &[u8], lease: LeaseId) {
        let mut workers = self.workers.lock();
        if workers.len() < MAX_WORKERS {
            // A slice would keep the whole frame in memory.
            workers.insert((Bytes::copy_from_slice(queue), lease));
        }
    }

    /// Waits until the client is silent. Meanwhile it forgets the workers that have ended.
    pub(super) async fn silence(&self) -> Result<()> {
        let limit = timeouts::SILENT_WORKER.of(self.store.backend_limits().election_timeout);
        loop {
            let silence = self.store.now().since(self.ponged_at());
            if silence >= limit {
                return Ok(());
            }
            pause(&self.store, limit - silence).await?;
            let mut workers = std::mem::take(&mut *self.workers.lock());
            workers.retain(|(queue, lease)| self.has_open_slots(queue, *lease));
            self.workers.lock().append(&mut workers);
        }
    }

    /// Withdraws the open slots of the workers that have waited on this link.
    ///
    /// Each write is in the client's share, and is not repeated, so it cannot crowd out the host's
    /// writes. If it fails, the slots end with their session.
    pub(super) fn withdraw_workers(&self) {
        let workers = std::mem::take(&mut *self.workers.lock());
        for worker in workers {
            let (queue, lease) = worker.clone();
            // The member writes in its own name, so the lease must be one of this client.
            let is_due = self.has_open_slots(&queue, lease)
                && self.has_granted(lease)
                && self.server.withdrawals.lock().insert(worker.clone());
            if is_due {
                let command = Command::Claim(ClaimCommand::withdrawal(queue, lease));
                let timeout = self.store.backend_limits().retry_timeout();
                let pending = Arc::clone(&self.server.withdrawals);
                self.store.start_detached(EncodedCommand::new(&command), timeout, move || {
                    pending.lock().remove(&worker);
                });
            }
        }
    }

    fn has_open_slots(&self, queue: &[u8], lease: LeaseId) -> bool {
        let Ok(reader) = self.local_data().reader() else { return false };
        let stored = reader.get(&slots_key(queue, lease), None).ok().and_then(|(_, kv)| kv);
        stored.is_some_and(|kv| SlotsRecord::of(&kv).slots > 0)
    }
}
