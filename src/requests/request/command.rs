//! The commands that handles write. The type of each command names its response.
//!
//! A caller receives that response, or the error of a rejection. Only a member that relays the
//! write of a client receives the whole [`CommandResponse`].

use std::marker::PhantomData;

use bytes::Bytes;

use super::{Request, Response, ResponseValue, TypedRequest};
use crate::base::format::Format;
use crate::base::ids::{Index, LeaseId, NodeId, Revision};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyValue;
use crate::requests::UnclaimedLease;
use crate::state_machine::lease::LeaseTerms;
use crate::state_machine::queue::{ClaimCommand, ClaimResponse, JobCommand, JobResponse};
use crate::state_machine::txn::{DeleteCommand, OpCommandResponse, TxnCommand, TxnCommandResponse};
use crate::state_machine::{
    AttributeChanges, Command, CommandResponse, EncodedCommand, MemberChange,
};

/// A command with the type of its response.
pub trait TypedCommand: Into<Command> {
    type Response: ResponseValue;

    /// Encodes the command with `encode`, which can check and restrict it.
    fn encode_with(
        self,
        encode: impl FnOnce(&Command) -> Result<EncodedCommand>,
    ) -> Result<Encoded<Self::Response>> {
        Ok(Encoded { command: encode(&self.into())?, response: PhantomData })
    }
}

/// The request for an encoded command whose response is a `T`.
pub struct Encoded<T> {
    pub command: EncodedCommand,
    response: PhantomData<fn() -> T>,
}

impl<T> From<Encoded<T>> for Request {
    fn from(encoded: Encoded<T>) -> Self {
        encoded.command.into()
    }
}

impl<T: ResponseValue> TypedRequest for Encoded<T> {
    type Response = T;
}

/// Pairs variants of [`Command`] with variants of [`CommandResponse`].
///
/// Each variant becomes a struct with the same name, unless it only wraps the type of a command.
macro_rules! commands {
    ($($command:ident $fields:tt -> $response:ident $values:tt;)+) => {$(
        commands!(@command $command $fields $response);
        commands!(@response $response $values);
    )+};
    (@command $name:ident { $($field:ident: $type:ty),+ } $response:ident) => {
        pub struct $name { $(pub $field: $type),+ }
        commands!(@into $name, $response, $name { $($field),+ } => $name { $($field),+ });
    };
    (@command $name:ident($type:ty) $response:ident) => {
        commands!(@into $type, $response, command => $name(command));
    };
    (@response $name:ident { $($field:ident: $type:ty),* }) => {
        pub struct $name { $(pub $field: $type),* }
        commands!(@from $name { $($field,)* .. } => { $($field),* });
    };
    (@response $name:ident($type:ty)) => {
        pub struct $name(pub $type);
        commands!(@from $name(value) => (value));
    };
    (@into $type:ty, $response:ident, $pattern:pat => $name:ident $fields:tt) => {
        impl From<$type> for Command {
            fn from($pattern: $type) -> Self {
                Self::$name $fields
            }
        }

        impl TypedCommand for $type {
            type Response = $response;
        }
    };
    (@from $name:ident $pattern:tt => $fields:tt) => {
        impl ResponseValue for $name {
            #[inline]
            fn from_response(response: Response) -> Result<Self> {
                match response {
                    Response::Applied(CommandResponse::$name $pattern) => Ok(Self $fields),
                    other => Err(write_error(other)),
                }
            }
        }
    };
}

commands! {
    Delete(DeleteCommand) -> Deleted { revision: Revision, count: u64, prev: Vec<KeyValue> };
    Txn(TxnCommand) -> Txn(TxnCommandResponse);
    Job(JobCommand) -> Job(JobResponse);
    Claim(ClaimCommand) -> Claimed(Box<ClaimResponse>);
    Compact { revision: Revision } -> Compacted { revision: Revision };
    RaiseFormat { format: Format } -> Announced {};
    ChangeMembers(Box<MemberChange>) -> MemberChanged(NodeId);
    Grant { lease: LeaseId, ttl: u64, scope: Bytes, process: Option<u64> }
        -> Granted { lease: LeaseId, ttl: u64 };
    Revoke { lease: LeaseId, granted_at: Index, scope: Bytes } -> Revoked { revision: Revision };
    Renew { leases: Vec<(LeaseId, Index)>, scope: Bytes } -> Renewed(Vec<Option<LeaseTerms>>);
    SetAttributes(AttributeChanges) -> AttributeSet { existed: bool };
}

/// A put. Its options decide whether it is a plain put, an extended put, or a transaction that
/// only has a condition and the put.
pub struct Put(pub Command);

/// The response to a [`Put`], with the fields of [`CommandResponse::ExtendedPut`].
pub struct Written {
    pub revision: Revision,
    pub prev: Option<KeyValue>,
    pub written: bool,
    pub granted: Option<LeaseId>,
}

impl From<Put> for Command {
    fn from(Put(command): Put) -> Self {
        command
    }
}

impl TypedCommand for Put {
    type Response = Written;
}

impl ResponseValue for Written {
    #[inline]
    fn from_response(response: Response) -> Result<Self> {
        let put = |revision, prev| Self { revision, prev, written: true, granted: None };
        match CommandResponse::from_response(response)? {
            CommandResponse::Put { revision, prev } => Ok(put(revision, prev)),
            CommandResponse::ExtendedPut { revision, prev, written, granted } => {
                Ok(Self { revision, prev, written, granted })
            }
            CommandResponse::Txn(mut txn) => match txn.responses.pop() {
                Some(OpCommandResponse::Put { revision, prev }) => Ok(put(revision, prev)),
                _ if !txn.succeeded => Ok(Self { written: false, ..put(txn.revision, None) }),
                _ => Err(write_error(Response::Applied(CommandResponse::Txn(txn)))),
            },
            other => Err(write_error(Response::Applied(other))),
        }
    }
}

impl ResponseValue for UnclaimedLease {
    fn from_response(response: Response) -> Result<Self> {
        match response {
            Response::Opened(lease) => Ok(lease),
            other => Err(write_error(other)),
        }
    }
}

impl ResponseValue for CommandResponse {
    #[inline]
    fn from_response(response: Response) -> Result<Self> {
        match response {
            Response::Applied(response) => Ok(response),
            other => Err(write_error(other)),
        }
    }
}

/// Returns the error for a write that has not received the response that its command names.
#[cold]
fn write_error(response: Response) -> Error {
    match response {
        Response::Applied(CommandResponse::Rejected(rejection)) => rejection.into(),
        // The log can contain several copies of a write. This copy changed nothing, because the
        // member had already restarted or stopped waiting for the write. An earlier copy may have
        // been applied.
        Response::Applied(CommandResponse::Superseded) => {
            let text = "this member stopped waiting for the write before it was applied";
            Error::new(ErrorKind::Unavailable, text).with_unknown_outcome()
        }
        // The response can contain stored values, so the text omits it.
        _ => Error::corrupt("the response does not match the write").with_unknown_outcome(),
    }
}
