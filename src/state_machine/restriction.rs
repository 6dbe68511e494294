//! Restrictions: conditions on a command that the state machine checks when it applies the command.
//!
//! A member checks the keys of a request before it proposes the command. The conditions here depend
//! on the replicated state, which can change while the proposal is in flight. So they follow the
//! command in its log entry:
//!
//! ```text
//!   | header | command | attributes | lease keys | client stamp | fences | attempt |
//!                      '------------- absent if all of them are empty -------------'
//! ```
//!
//! Only a transaction can have the last field, and it takes no bytes if absent (`attempt.rs`).
//!
//! They are checked after deduplication, so a repeat gets the first response even if a condition no
//! longer holds. A command with several steps is checked once, before the first step.
//!
//! A fence is a restriction too. `encode_command` appends the fences of a handle, so a new kind of
//! command is fenced unless its author decides otherwise. The clients of etcd instead wrap each
//! write in a transaction that compares the key. That would not be enough here, because a
//! revocation, a compaction and a claim cannot be part of a transaction.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::MachineState;
use super::attempt::Attempt;
use super::command::Command;
use super::command_response::Rejection;
use super::lease::Lease;
use super::queue::{JobChange, JobCommand};
use super::unfinished::LOOKUP_COST;
use crate::base::codec::{Encode, impl_encode};
use crate::base::ids::{Index, LeaseId, Revision};
use crate::mvcc::{KeyValue, MvccView, RangeSet};

/// The conditions under which a command is applied. The default has none.
///
/// Decoding accepts every value, because a log entry that cannot be decoded halts all members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restriction {
    /// The keys of attributes, each with the value that it must have, or `None` if it must not
    /// exist.
    pub attributes: Vec<(Bytes, Option<Bytes>)>,
    /// If set, the command may use only leases whose keys are all in this set.
    pub lease_keys: Option<RangeSet>,
    /// The client for which a member has proposed the command.
    pub client: Option<ClientStamp>,
    /// The keys, such as a lock's key, that must still exist with these identities
    /// (`api/fence.rs`).
    pub fences: Vec<KeyIdentity>,
    /// The call of `transact` that has made the transaction.
    pub attempt: Option<Attempt>,
}

impl_encode!(struct Restriction { attributes, lease_keys, client, fences; skip attempt });

/// Identifies a key by its name, create revision and lease. A key that is deleted and created
/// again, or moved to another lease, has a different identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyIdentity {
    pub key: Bytes,
    pub create_revision: Revision,
    pub lease: LeaseId,
}

impl_encode!(struct KeyIdentity { key, create_revision, lease });

impl KeyIdentity {
    /// Returns whether the version `kv` has this identity. A tombstone never matches.
    pub fn matches(&self, kv: &KeyValue) -> bool {
        (kv.create_revision(), kv.lease_or_zero()) == (self.create_revision, self.lease)
    }
}

/// Identifies a client and one of its writes (`client_origins.rs`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientStamp {
    /// The name under which the member has accepted the client. It is 1 to 255 bytes long.
    pub name: Bytes,
    /// Whether the client can use all leases. Otherwise it sees only those granted under its name.
    pub owns_all_leases: bool,
    /// The id of the client's origin (its dedup window): the index of the entry that opened it.
    pub origin: Index,
    pub sequence: u64,
    /// The lowest sequence that the client still waits for.
    pub watermark: u64,
    /// The address of the client (`client_sessions.rs`) if the command is a grant, and otherwise
    /// empty.
    pub address: Bytes,
}

impl_encode!(struct ClientStamp { name, owns_all_leases, origin, sequence, watermark, address });

impl Restriction {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Appends the restriction to a payload that ends with its command. An empty restriction adds
    /// no bytes.
    pub fn append_to(&self, payload: &mut BytesMut) {
        if !self.is_empty() {
            self.encode_to(payload);
        }
        if let Some(attempt) = &self.attempt {
            attempt.encode_to(payload);
        }
    }

    /// Returns the client's name, or an empty name if a member sent the command. The name
    /// identifies the owner of any lease that the command grants.
    pub fn client_name(&self) -> &[u8] {
        self.client.as_ref().map_or(&[], |client| &client.name)
    }

    /// Returns whether the command's sender is allowed to see and use `lease`.
    pub(super) fn sees(&self, lease: &Lease) -> bool {
        self.client
            .as_ref()
            .is_none_or(|client| client.owns_all_leases || lease.is_owned_by(&client.name))
    }

    /// Checks fences, attributes, and the leases in all branches. Adds the cost to `examined`.
    pub(super) fn check(
        &self,
        command: &Command,
        state: &MachineState,
        view: &MvccView<'_>,
        examined: &mut usize,
    ) -> Result<(), Rejection> {
        for fence in &self.fences {
            *examined += LOOKUP_COST;
            if !view.get(&fence.key).is_some_and(|kv| fence.matches(&kv)) {
                return Err(Rejection::FenceLost(fence.create_revision));
            }
        }

        // An ack whose lease has ended can never succeed. Say so before checking the attributes,
        // because a client repeats an ack for as long as a changed attribute rejects it.
        if let Command::Job(JobCommand { change: JobChange::Ack { claim, .. }, .. }) = command
            && state.leases.get(claim.lease).is_none()
        {
            return Err(Rejection::FenceLost(claim.token));
        }

        let released = self.client.as_ref().and_then(|_| command.released_lease());
        // When a client releases a lock or a claim, the member proposes the command without
        // checking the client's access to the key. So check here that the client may use the key's
        // lease.
        if let Some(id) = released
            && state.leases.get(id).is_some_and(|lease| !self.sees(lease))
        {
            return Err(Rejection::LeaseNotFound(id));
        }

        // A client may always release its own lease, lock or claim, even if the required attributes
        // have changed.
        let given_up =
            if let Command::Revoke { lease, .. } = command { Some(*lease) } else { released };
        let is_own = self.client.as_ref().zip(given_up).is_some_and(|(client, id)| {
            state.leases.get(id).is_none_or(|lease| lease.is_owned_by(&client.name))
        });
        *examined += self.attributes.len() * LOOKUP_COST;
        let has_changed =
            |(key, value): &(Bytes, Option<Bytes>)| state.attributes.get(key) != value.as_ref();
        if !is_own && self.attributes.iter().any(has_changed) {
            return Err(Rejection::AttributeChanged);
        }

        if self.lease_keys.is_none()
            && self.client.as_ref().is_none_or(|client| client.owns_all_leases)
        {
            return Ok(());
        }
        let mut used = BTreeSet::new();
        command.for_each_lease(&mut |id| {
            used.insert(id);
        });
        for id in used {
            // Skip a lease that does not exist. The command itself handles that case when it runs.
            let Some(lease) = state.leases.get(id) else { continue };
            if !self.sees(lease) {
                // Do not reject a whole renewal, because its response reports each lease
                // separately.
                if matches!(command, Command::Renew { .. }) {
                    continue;
                }
                return Err(Rejection::LeaseNotFound(id));
            }
            let mut lookups = 1;
            let is_allowed = lease.has_only_keys_in(self.lease_keys.as_ref(), &mut lookups);
            *examined += lookups * LOOKUP_COST;
            if !is_allowed {
                return Err(Rejection::LeaseDenied(id));
            }
        }
        Ok(())
    }
}
