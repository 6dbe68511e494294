//! Relays clients' writes. The member proposes each write as its own, and adds the client's stamp.
//!
//! A stamp identifies a write, so that duplicates are not applied. The member's own stamp covers
//! retries by the member. The client's stamp covers retries that the client sends through other
//! members (`state_machine/restriction.rs`).

use std::future::poll_fn;

use bytes::Bytes;

use super::lookups::{check_pages, limit_pages};
use super::{ServedClient, log_administration};
use crate::api::call::{PlainCall, Steps};
use crate::api::encode::encode_relayed;
use crate::api::txn::complete_reads;
use crate::base::codec::checksum;
use crate::base::ids::LeaseId;
use crate::base::sync::atomic::Ordering;
use crate::client::frame::RelayedWrite;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::RESERVED_MARKER;
use crate::requests::{
    HolderId, LocalData, Lookup, Response, WriteRequest, read, response_lost, write,
};
use crate::state_machine::txn::OpCommand;
use crate::state_machine::{
    ChosenOrigin, ClientStamp, Command, CommandResponse, EncodedCommand, EntryRole, GrantingClient,
    KeyIdentity, Rejection, Turn, TurnQuery, decode_request, join_address,
};

/// A checked write, and what the member needs to complete its response.
struct PendingRelay {
    call: PlainCall<CommandResponse>,
    command: Command,
    fences: Vec<KeyIdentity>,
    /// The maximum number of keys that each read of a transaction may return.
    max_keys: usize,
    /// What the stamp of this write says. It can be less than the client's right.
    owns_all_leases: bool,
}

impl ServedClient {
    pub(super) async fn open_origin(
        &self,
        chosen: Option<ChosenOrigin>,
    ) -> Result<CommandResponse> {
        let name = self.name.clone();
        let command = EncodedCommand::new(&match chosen {
            Some(origin) => Command::OpenChosenOrigin { name, origin },
            None => Command::OpenOrigin { name },
        });
        // Like a write, this call yields once, so the write that follows it shares its commit.
        let mut call = PlainCall::plain(&self.server.store, WriteRequest::Command(command))
            .sharing_next_commit();
        call.set_timeout(self.store.backend_limits().retry_timeout());
        check_proposer(poll_fn(|context| call.poll(context)).await?)
    }

    /// Returns whether the entry that `write` puts first would wait. `true` is linearizable.
    ///
    /// After an error, the write itself shows what is wrong.
    pub(super) async fn is_queue_busy(&self, write: &RelayedWrite) -> bool {
        let Ok((Command::Txn(txn), _)) = decode_request(write.command.clone()) else {
            return false;
        };
        let Some(OpCommand::Put(put)) = txn.success.first() else { return false };
        let query = TurnQuery { key: put.key.clone(), token: None, role: EntryRole::Waiter };
        let timeout = write.timeout.min(self.store.backend_limits().retry_timeout());
        let turn = self.look_up(Lookup::CurrentTurn(read::CurrentTurn { query }), timeout).await;
        matches!(turn, Ok(Response::Turn(Turn::Waiting)))
    }

    /// Checks a write, and adds the client's stamp.
    ///
    /// Inside `relay`, these variables would enlarge a future that is allocated for each write.
    fn prepare_relay(&self, write: RelayedWrite) -> Result<PendingRelay> {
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
        let address = if is_grant {
            let has_version = self.version.lock().is_some();
            join_address(&self.address, GrantingClient { origin, has_version })
        } else {
            Bytes::new()
        };
        self.origin.store(origin.get(), Ordering::Relaxed);
        restriction.client =
            Some(ClientStamp { name, owns_all_leases, origin, sequence, watermark, address });

        let mut max_keys = usize::MAX;
        match &mut command {
            Command::Txn(txn) => max_keys = limit_pages(txn),
            Command::Grant { ttl, .. } => self.raise_ttl(ttl),
            Command::ExtendedPut(put) if put.ttl > 0 => self.raise_ttl(&mut put.ttl),
            _ => {}
        }
        let fences = restriction.fences.clone();
        let encoded = encode_relayed(&self.store, &command, restriction)?;
        if let Command::Grant { process: Some(id), .. } = command {
            self.presence.lock().on_grant(id);
        }

        let holder = (!fences.is_empty()).then(|| HolderId::Client(checksum(0, &self.name)));
        let for_holder = holder.map(|holder| self.store.for_holder(holder));
        let store = for_holder.as_ref().unwrap_or(&self.store);
        let (mut call, timeout) = if is_physical && matches!(command, Command::Compact { .. }) {
            (
                PlainCall::plain(store, WriteRequest::Compact(write::Compact { command: encoded })),
                timeout,
            )
        } else {
            // Cap the timeout, because the request keeps running in the node even if the link ends.
            // If the client's deadline is later, the client resends the request.
            let timeout = timeout.min(store.backend_limits().retry_timeout());
            (PlainCall::plain(store, WriteRequest::Command(encoded)), timeout)
        };
        call.set_timeout(timeout);
        Ok(PendingRelay { call, command, fences, max_keys, owns_all_leases })
    }

    /// Proposes a write, and returns the response for the client.
    pub(super) async fn relay(&self, write: RelayedWrite) -> Result<CommandResponse> {
        let mut relay = self.prepare_relay(write)?;
        let response = check_proposer(poll_fn(|context| relay.call.poll(context)).await?)?;
        let response = match response {
            CommandResponse::Repeated(recorded) => {
                relay.command.rebuild_response(&relay.fences, *recorded).ok_or_else(|| {
                    let text = "the write was applied, but this member does not have its response";
                    Error::new(ErrorKind::Unavailable, text).with_unknown_outcome()
                })?
            }
            CommandResponse::Txn(response) => {
                let reads = complete_reads(&self.store, response, None)?;
                let response = Box::pin(self.finish(reads, None)).await?;
                check_pages(&response, relay.max_keys).map_err(response_lost)?;
                CommandResponse::Txn(response)
            }
            response if response.data_bytes() > self.server.share_bytes() => {
                Box::pin(self.finish(Steps::Done(response), None)).await?
            }
            response => response,
        };

        if let CommandResponse::Rejected(Rejection::LeaseNotFound(lease)) = response
            && relay.owns_all_leases != self.owns_all_leases
        {
            Box::pin(self.explain_missing_lease(lease)).await?;
        }
        if matches!(relay.command, Command::Grant { process: Some(_), .. })
            && matches!(response, CommandResponse::Granted { .. })
        {
            self.presence.lock().on_granted();
        }
        self.learn_version(&relay.command, &response);
        self.store.check_response_size(|| response.data_bytes()).map_err(response_lost)?;
        Ok(response)
    }

    /// Notes the version of the client, if the write grants or renews the lease that states it.
    ///
    /// No frame carries the version, and the address in the lease can be that of an earlier link.
    fn learn_version(&self, command: &Command, response: &CommandResponse) {
        let leases = match (command, response) {
            (Command::Grant { scope, .. }, CommandResponse::Granted { lease, .. })
                if scope.starts_with(RESERVED_MARKER) =>
            {
                vec![*lease]
            }
            (Command::Renew { leases, .. }, _) if self.version.lock().is_none() => {
                leases.iter().map(|(lease, _)| *lease).collect()
            }
            _ => return,
        };
        if let Some(version) = self.local_data().stated_version(&self.name, &leases) {
            *self.version.lock() = Some(version);
        }
    }

    /// Returns whether a client with this name has granted `lease`.
    pub(super) fn has_granted(&self, lease: LeaseId) -> bool {
        self.local_data().clients_of(&[lease]).values().any(|name| *name == self.name)
    }

    pub(super) fn local_data(&self) -> &dyn LocalData {
        self.server.backend.local().expect("a node serves clients")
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
        let min_ttl = self.store.backend_limits().min_ttl.as_millis();
        *ttl = (*ttl).max(u64::try_from(min_ttl).unwrap_or(*ttl));
    }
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
