//! Relays clients' writes. The member proposes each write as its own, and adds the client's stamp.
//!
//! A stamp identifies a write, so that duplicates are not applied. The member's own stamp covers
//! retries by the member. The client's stamp covers retries that the client sends through other
//! members (`state_machine/restriction.rs`).

use std::time::Duration;

use bytes::Bytes;

use super::lookups::{check_pages, limit_pages};
use super::{ServedClient, log_administration};
use crate::api::Store;
use crate::api::call::{MethodCall, PlainMethod};
use crate::api::kv::encode_relayed;
use crate::api::txn::complete_reads;
use crate::base::ids::LeaseId;
use crate::client::frame::RelayedWrite;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::{Request, response_lost};
use crate::state_machine::{ClientStamp, Command, CommandResponse, Rejection, decode_request};

impl ServedClient {
    pub(super) async fn open_origin(&self) -> Result<CommandResponse> {
        let payload = Command::OpenOrigin { name: self.name.clone() }.encode();
        submit(&self.server.store, Request::Write(payload), self.store.limits().request_timeout)
            .await
    }

    pub(super) async fn relay(&self, write: RelayedWrite) -> Result<CommandResponse> {
        let RelayedWrite { origin, sequence, watermark, timeout, is_physical, command } = write;
        let (mut command, mut restriction) = decode_request(command)
            .map_err(|cause| Error::invalid("the write is malformed").because(cause))?;
        if watermark > sequence {
            return Err(Error::invalid(format!("write {sequence} has the watermark {watermark}")));
        }

        // Let the state machine check who owns the lease to revoke, because this member may not
        // know the lease yet.
        let revoked = if let Command::Revoke { lease, .. } = command { Some(lease) } else { None };
        let owns_all_leases =
            self.owns_all_leases && (revoked.is_none() || self.store.scope().may_administer());
        let name = self.name.clone();
        if let Some(lease) = revoked
            && owns_all_leases
            && !self.has_granted(lease)
        {
            log_administration(&self.store, &name, format!("revoke the lease {lease}"));
        }
        let is_grant = matches!(command, Command::Grant { .. });
        let address = if is_grant { self.address.clone() } else { Bytes::new() };
        restriction.client =
            Some(ClientStamp { name, owns_all_leases, origin, sequence, watermark, address });

        let mut max_keys = usize::MAX;
        match &mut command {
            Command::Txn(txn) => max_keys = limit_pages(txn),
            Command::Grant { ttl, .. } => self.raise_ttl(ttl),
            Command::ExtendedPut(put) if put.ttl > 0 => self.raise_ttl(&mut put.ttl),
            _ => {}
        }
        let payload = encode_relayed(&self.store, &command, restriction)?;
        let process = if let Command::Grant { process, .. } = command { process } else { None };
        if let Some(id) = process {
            self.presence.lock().on_grant(id);
        }

        let limits = self.store.limits();
        let response = if is_physical && matches!(command, Command::Compact { .. }) {
            submit(&self.store, Request::Compact(payload), timeout).await?
        } else {
            // Cap the timeout, because the request keeps running in the node even if the link ends.
            // If the client's deadline is later, the client resends the request.
            submit(&self.store, Request::Write(payload), timeout.min(limits.request_timeout))
                .await?
        };

        let response = match response {
            CommandResponse::Repeated(recorded) => {
                command.rebuild_response(*recorded).ok_or_else(|| {
                    let text = "the write was applied, but this member does not have its response";
                    Error::new(ErrorKind::Unavailable, text).with_unknown_outcome()
                })?
            }
            CommandResponse::Txn(response) => {
                let response =
                    self.scan_turn.complete(complete_reads(&self.store, response, None)?).await?;
                check_pages(&response, max_keys).map_err(response_lost)?;
                CommandResponse::Txn(response)
            }
            response => response,
        };

        if let CommandResponse::Rejected(Rejection::LeaseNotFound(lease)) = response
            && owns_all_leases != self.owns_all_leases
        {
            Box::pin(self.explain_missing_lease(lease)).await?;
        }
        if process.is_some() && matches!(response, CommandResponse::Granted { .. }) {
            self.presence.lock().on_granted();
        }
        self.store.check_response_size(|| response.data_bytes()).map_err(response_lost)?;
        Ok(response)
    }

    /// Returns whether a client with this name has granted `lease`.
    fn has_granted(&self, lease: LeaseId) -> bool {
        let local = self.server.backend.local().expect("a node serves clients");
        local.clients_of(&[lease]).values().any(|name| *name == self.name)
    }

    /// Checks whether missing permission caused a revocation to fail with `LeaseNotFound`.
    ///
    /// Fails with a permission error if the lease exists, but the client may not revoke it.
    async fn explain_missing_lease(&self, lease: LeaseId) -> Result<()> {
        let lookup = self.store.time_to_live(lease).await;
        let is_visible = lookup.is_ok_and(|found| found.granted.is_some());
        if !is_visible || self.has_granted(lease) {
            return Ok(());
        }
        self.store.scope().check_administration("revoke the leases of others")
    }

    /// Raises a TTL in milliseconds to the minimum of this member.
    fn raise_ttl(&self, ttl: &mut u64) {
        let min_ttl = self.store.limits().min_ttl.as_millis();
        *ttl = (*ttl).max(u64::try_from(min_ttl).unwrap_or(*ttl));
    }
}

async fn submit(store: &Store, request: Request, timeout: Duration) -> Result<CommandResponse> {
    let mut call = MethodCall::new(store, PlainMethod::<_, true>::new(request));
    call.set_timeout(timeout);
    check_proposer(std::future::poll_fn(|context| call.poll(context)).await?)
}

/// Turns a rejection into an error if its cause is the relaying member rather than the write.
///
/// Such a rejection does not show that the write was never applied, because another member may have
/// relayed the same write earlier.
fn check_proposer(response: CommandResponse) -> Result<CommandResponse> {
    match response {
        // A "closed" error ends the link, so the client retries the write on the next member.
        CommandResponse::Rejected(
            Rejection::NotMember(_)
            | Rejection::IncarnationMismatch { .. }
            | Rejection::BootRepeated(_),
        ) => Err(Error::closed()),
        CommandResponse::Rejected(full @ Rejection::WindowFull(_)) => Err(full.into()),
        response => Ok(response),
    }
}

#[cfg(test)]
mod tests;
