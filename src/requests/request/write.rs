//! The requests that add an entry to the log.

use super::command::{Compacted, MemberChanged, Renewed};
use super::{Request, TypedRequest, requests};
use crate::base::ids::LeaseId;
use crate::requests::{LeaseOpening, UnclaimedLease};
use crate::state_machine::{CommandResponse, EncodedCommand};

requests! {
    /// A request that may change the store even if no response arrives.
    enum WriteRequest derives (Debug) => Request::Write;

    /// A compaction. The response is sent when the member has freed the compacted versions.
    Compact { command: EncodedCommand } -> Compacted;
    /// Renews a lease, which then has its full TTL again.
    KeepAlive { lease: LeaseId } -> Renewed;
    /// Grants a lease or adopts an existing one. The lease is then renewed until its holder
    /// releases it.
    OpenLease { opening: Box<LeaseOpening> } -> UnclaimedLease;
    /// Removes the member of a closing node from its cluster. Only a node accepts it.
    Leave -> MemberChanged;
    .. Command(EncodedCommand)
}

impl From<EncodedCommand> for Request {
    fn from(command: EncodedCommand) -> Self {
        Self::Write(WriteRequest::Command(command))
    }
}

/// For a member that relays the write of a client, and passes any response on.
impl TypedRequest for WriteRequest {
    type Response = CommandResponse;
}

impl WriteRequest {
    /// Returns the size of the encoded command, or 0 if the backend encodes it.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Command(command) | Self::Compact(Compact { command }) => command.payload.len(),
            Self::OpenLease(OpenLease { opening }) => opening.command.payload.len(),
            Self::KeepAlive(_) | Self::Leave(_) => 0,
        }
    }
}
