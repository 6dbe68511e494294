//! The commands in log entries.
//!
//! | file | content |
//! |---|---|
//! | `command/properties.rs` | what each kind of command may do, and how it must be treated |
//! | `command/encoded.rs` | a command on its way to the log, together with its properties |
//! | `command/codec.rs` | the bytes of a command |
//!
//! The matches that decide the properties, the validity, the access, the cost, the quota and the
//! result have no default arm. So the compiler names each decision that a new command needs.

mod codec;
mod encoded;
mod properties;

use bytes::Bytes;

#[cfg(any(test, feature = "internals"))]
pub use self::codec::{COMMAND_HEADER_BYTES, set_origin};
pub use self::codec::{
    DecodedCommand, decode_command, decode_entry, decode_proposal, decode_request, downgrade,
    header_format, header_origin, is_put_with_value, put_key_hint, raised_format, set_header,
    without_header,
};
pub use self::encoded::{EncodedCommand, MAX_URGENT_BYTES};
pub(super) use self::properties::ClockUse;
pub use self::properties::{AllowedSender, CommandProperties, CommandPurpose};
use super::attributes::{AttributeChanges, check_attribute_changes};
use super::client_origins::ChosenOrigin;
use super::command_response::CommandResponse;
use super::lease::MAX_TTL_MS;
use super::members::{Announcement, MemberChange, MemberRejection};
use super::processes::LeaseProcess;
use super::queue::{ClaimCommand, JobChange, JobCommand};
use super::restriction::KeyIdentity;
use super::txn::{DeleteCommand, ExtendedPutCommand, MAX_DEPTH, PutCommand, TxnCommand};
use crate::base::codec::impl_encode;
use crate::base::format::Format;
use crate::base::ids::{BootId, Incarnation, Index, LeaseId, NodeId, Revision};
use crate::error::{Error, Result};

/// A change of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(PutCommand),
    Delete(DeleteCommand),
    Txn(TxnCommand),
    Job(JobCommand),
    Claim(ClaimCommand),
    /// Discards the versions that were overwritten or deleted at or before a revision.
    Compact {
        revision: Revision,
    },
    Announce(Box<Announcement>),
    /// Raises the format of the cluster by one, if all members still agree to the new format.
    RaiseFormat {
        format: Format,
    },
    /// Requests a change of the members (`members/change.rs`).
    ChangeMembers(Box<MemberChange>),
    /// Ends the pending change of the members. Only the leader proposes it, directly to its own
    /// log.
    FinishChange {
        requested_at: Index,
        /// The reason why the leader refused the change, or `None` if the leader carried out the
        /// change.
        refusal: Option<Box<MemberRejection>>,
        /// The members' next shared secret. It is used only if the change removes a member.
        secret: u64,
    },
    /// Creates a lease.
    Grant {
        /// If this is 0, the state machine generates an id.
        lease: LeaseId,
        /// In milliseconds, from 1 to [`MAX_TTL_MS`].
        ttl: u64,
        /// The prefix that all keys of the lease must have. Empty for the whole store.
        scope: Bytes,
        /// If set, ties the lease to the sender's process (`processes.rs`). A client puts its id
        /// here. For a member the number is unused, because the command header identifies the
        /// member.
        process: Option<u64>,
    },
    /// Deletes a lease and its keys.
    Revoke {
        lease: LeaseId,
        /// Revokes the lease only if the entry at this index granted it. 0 matches any grant.
        /// The id alone is ambiguous, since it can be granted again after the lease has ended.
        granted_at: Index,
        /// Revokes the lease only if its scope begins with this prefix.
        scope: Bytes,
    },
    /// Restarts the TTL of up to [`MAX_RENEWALS`] leases.
    Renew {
        /// Each lease id with the index of the entry that granted the lease, as in
        /// [`Revoke`](Self::Revoke).
        leases: Vec<(LeaseId, Index)>,
        /// Renews only leases whose scope begins with this prefix.
        scope: Bytes,
    },
    /// Advances the lease clock by this many milliseconds. Only the leader proposes ticks, directly
    /// to its own log.
    Tick {
        advance: u64,
    },
    /// Carries out the next step of the unfinished command (`unfinished.rs`). Only the leader
    /// proposes it, directly to its own log.
    Continue,
    /// Writes and deletes attributes, all or none (`attributes.rs`).
    SetAttributes(AttributeChanges),
    /// Opens an origin for a client (`client_origins.rs`). A member proposes it as its own write.
    OpenOrigin {
        /// The name of the client, of 1 to 255 bytes.
        name: Bytes,
    },
    /// Like `OpenOrigin`, with an id that the client has chosen. A repetition changes nothing.
    OpenChosenOrigin {
        name: Bytes,
        origin: ChosenOrigin,
    },
    /// Changes nothing: the members compare their states at this entry. Only the leader proposes
    /// it, directly to its own log.
    CheckState,
    /// Changes nothing: its size tests the links of the leader (`members/links.rs`), and its sync
    /// the disks (`members/fitness.rs`). Only the leader proposes it, directly to its own log.
    Padding {
        bytes: Bytes,
    },
    /// A put with extra options: it can grant a new lease for the key, and it can require that the
    /// key does not exist.
    ExtendedPut(Box<ExtendedPutCommand>),
    /// Reports that `process` has disconnected from the link numbered `link`. The leases tied to
    /// the process end after `grace` milliseconds, unless it has connected on a newer link.
    ProcessGone {
        process: LeaseProcess,
        link: u64,
        grace: u64,
    },
    /// Reports that `process` has connected on `link`. Cancels `ProcessGone` for its older links.
    ProcessConnected {
        process: LeaseProcess,
        link: u64,
    },
    /// States that the wall clock has reached `time`, in milliseconds since the Unix epoch, so that
    /// jobs with an earlier start time can run. Only the leader proposes it, directly to its own
    /// log.
    WallTime {
        time: u64,
    },
}

/// The maximum number of leases that one command renews.
pub const MAX_RENEWALS: usize = 8192;

/// A pattern for the commands that read and write no key, and name no existing lease.
///
/// The rules about keys, such as the quota and the cost, use it in place of a default arm.
macro_rules! keyless_command {
    () => {
        Command::Compact { .. }
            | Command::Announce(_)
            | Command::RaiseFormat { .. }
            | Command::ChangeMembers(_)
            | Command::FinishChange { .. }
            | Command::Grant { .. }
            | Command::Tick { .. }
            | Command::Continue
            | Command::SetAttributes(_)
            | Command::OpenOrigin { .. }
            | Command::OpenChosenOrigin { .. }
            | Command::CheckState
            | Command::Padding { .. }
            | Command::ProcessGone { .. }
            | Command::ProcessConnected { .. }
            | Command::WallTime { .. }
    };
}

pub(crate) use keyless_command;

/// The node that made a proposal, and the number of the proposal on that node.
///
/// `(node, incarnation, boot, sequence)` is never reused. A proposal is applied at most once,
/// however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub node: NodeId,
    /// Identifies the data directory of the node.
    pub incarnation: Incarnation,
    /// Each boot restarts `sequence`.
    pub boot: BootId,
    pub sequence: u64,
    /// The lowest sequence that the node still waits for. It is at most `sequence`.
    pub watermark: u64,
}

impl_encode!(struct Origin { node, incarnation, boot, sequence, watermark });

impl Command {
    /// Rebuilds this command's response from `recorded`, the part that a dedup window keeps.
    ///
    /// Returns `None` if the response contains data that is not recorded: previous key-value pairs,
    /// read results, claimed jobs, and the number of keys that a transaction deleted. The release
    /// of a lock is an exception, because a condition or one of `fences` proves its key existed.
    pub fn rebuild_response(
        &self,
        fences: &[KeyIdentity],
        recorded: CommandResponse,
    ) -> Option<CommandResponse> {
        match (self, recorded) {
            (_, recorded @ (CommandResponse::Rejected(_) | CommandResponse::Superseded)) => {
                Some(recorded)
            }
            (Self::Claim(_), recorded @ CommandResponse::Claimed(_))
            | (Self::Delete(_), recorded @ CommandResponse::Deleted { count: 0, .. }) => {
                Some(recorded)
            }
            (Self::Txn(txn), CommandResponse::Txn(recorded)) => {
                txn.rebuild_response(fences, &recorded).map(CommandResponse::Txn)
            }
            (Self::Txn(_) | Self::Renew { .. }, _) => None,
            (_, recorded) => (!self.properties().returns_data).then_some(recorded),
        }
    }

    /// Checks the rules that decoding alone does not enforce. A member halts if a committed command
    /// violates them.
    pub fn check(&self) -> Result<()> {
        let is_valid = match self {
            Self::ExtendedPut(extended) => return extended.check(),
            Self::Put(put) => return put.check(),
            Self::Delete(delete) => return delete.check(),
            // The decoder has checked the depth and the number of operations.
            Self::Txn(txn) => return txn.check_size(usize::MAX, usize::MAX, MAX_DEPTH),
            Self::Job(job) => return job.check(),
            Self::Claim(claim) => return claim.check(),
            Self::Announce(announcement) => announcement.is_valid(),
            Self::ChangeMembers(change) => change.is_valid(),
            Self::SetAttributes(changes) => return check_attribute_changes(changes),
            Self::Grant { ttl, .. } => (1..=MAX_TTL_MS).contains(ttl),
            Self::Renew { leases, .. } => leases.len() <= MAX_RENEWALS,
            Self::Compact { .. }
            | Self::Revoke { .. }
            | Self::Tick { .. }
            | Self::WallTime { .. }
            | Self::CheckState
            | Self::Padding { .. }
            | Self::Continue
            | Self::ProcessGone { .. }
            | Self::ProcessConnected { .. }
            | Self::OpenOrigin { .. }
            | Self::OpenChosenOrigin { .. }
            | Self::RaiseFormat { .. }
            | Self::FinishChange { .. } => true,
        };
        if is_valid { Ok(()) } else { Err(Error::invalid("a field is out of range")) }
    }

    /// Returns whether the command names an existing lease, in any branch and at any depth.
    pub fn uses_leases(&self) -> bool {
        let mut is_used = matches!(self, Self::Revoke { .. } | Self::Renew { .. });
        self.for_each_lease(&mut |_| is_used = true);
        is_used
    }

    /// Visits each lease that the command renews, revokes, or attaches keys to.
    pub(super) fn for_each_lease(&self, visit: &mut dyn FnMut(LeaseId)) {
        let visit = &mut |lease: LeaseId| {
            if lease != LeaseId::new(0) {
                visit(lease);
            }
        };
        match self {
            Self::Put(PutCommand { lease, .. })
            | Self::Claim(ClaimCommand { lease, .. })
            | Self::Job(JobCommand { change: JobChange::Register { lease, .. }, .. })
            | Self::Revoke { lease, .. } => visit(*lease),
            Self::Txn(txn) => txn.for_each_lease(visit),
            Self::Renew { leases, .. } => {
                for (lease, _) in leases {
                    visit(*lease);
                }
            }
            Self::ExtendedPut(extended) => visit(extended.put.lease),
            Self::Job(_) | Self::Delete(_) => {}
            keyless_command!() => {}
        }
    }
}

#[cfg(test)]
mod tests;
