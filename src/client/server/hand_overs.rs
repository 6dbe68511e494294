//! Serves the wait of a client's worker for a hand-over (`state_machine/queue/hand_over.rs`).
//!
//! The session of a worker outlasts its link by seconds. So the member withdraws the slots of a
//! worker that is gone or silent. A worker that is still alive sees that, and offers them again.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};

use super::ServedClient;
use crate::api::call::Steps;
use crate::api::retry::pause;
use crate::base::ids::{LeaseId, Revision};
use crate::base::time::timeouts;
use crate::error::Result;
use crate::requests::{Lookup, Request, Response};
use crate::state_machine::Command;
use crate::state_machine::queue::{ClaimCommand, SlotOffer};

/// The maximum number of waits of a link that receive values. It bounds the responses for a client
/// that does not read. Further workers fetch their jobs with a claim.
const MAX_HAND_OVERS: usize = 128;

impl ServedClient {
    pub(super) async fn await_hand_over(
        &self,
        queue: Bytes,
        lease: LeaseId,
        after: Revision,
    ) -> Result<Response> {
        let offer = Some(SlotOffer::default());
        let claim = ClaimCommand { queue: queue.clone(), lease, offer, ..ClaimCommand::default() };
        claim.check()?;
        self.store.scope().check_command(&Command::Claim(claim.clone()))?;

        let counted = Arc::clone(&self.hand_overs);
        let is_counted = Arc::strong_count(&counted) <= MAX_HAND_OVERS + 1;
        let _counted = is_counted.then_some(counted);
        let request = Request::lookup(Lookup::AwaitHandOver { queue, lease, after });
        let wait = pin!(self.store.start(request, Duration::MAX)?);
        let mut withdrawal = Withdrawal { client: self, claim: Some(claim) };
        let response = match select(wait, pin!(self.silence())).await {
            Either::Left((response, _)) => {
                withdrawal.claim = None;
                response
            }
            Either::Right((result, wait)) => {
                result?;
                drop(withdrawal);
                wait.await
            }
        };
        let mut response = response?;
        if let Response::Handed(handed) = &mut response
            && !is_counted
        {
            handed.shorten();
        }
        self.finish(Steps::Done(response), None).await
    }

    /// Waits until the client is silent.
    async fn silence(&self) -> Result<()> {
        let limit = timeouts::SILENT_WORKER.of(self.store.backend_limits().election_timeout);
        loop {
            let silence = self.store.now().since(self.ponged_at());
            if silence >= limit {
                return Ok(());
            }
            pause(&self.store, limit - silence).await?;
        }
    }
}

/// Withdraws the slots of a worker when it is dropped, unless `claim` was cleared.
struct Withdrawal<'a> {
    client: &'a ServedClient,
    claim: Option<ClaimCommand>,
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        // The member writes in its own name, so the lease must be one of this client.
        if let Some(claim) = self.claim.take()
            && self.client.has_granted(claim.lease)
        {
            self.client.server.store.write_in_background(Command::Claim(claim));
        }
    }
}
