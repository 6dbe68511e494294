//! The requests of handles. Each request is a struct, and its type names its response.
//!
//! A backend takes them in one enum, [`Request`], and sends each result as a [`Response`]. The
//! caller converts that back with [`ResponseValue`], which is the only check for a mismatch.

pub mod command;
pub mod control;
pub mod read;
mod response;
pub mod wait;
pub mod write;

use self::control::ControlRequest;
use self::read::{Lookup, ReadRequest};
pub use self::response::{Response, ResponseValue};
use self::wait::WaitRequest;
use self::write::WriteRequest;
use crate::state_machine::EncodedCommand;

/// A request from a handle to its backend.
#[derive(Debug)]
pub enum Request {
    Write(WriteRequest),
    Read(ReadRequest),
    Wait(WaitRequest),
    Control(ControlRequest),
}

/// A request with the type of its response.
pub trait TypedRequest: Into<Request> {
    type Response: ResponseValue;

    /// Returns `value` as the response to this request.
    fn respond(&self, value: Self::Response) -> Response
    where
        Self::Response: Into<Response>,
    {
        value.into()
    }
}

/// For a call that chooses its request at run time, and then converts the response itself.
impl TypedRequest for Request {
    type Response = Response;
}

/// Defines an enum of requests, and for each variant a struct with the type of its response.
///
/// The function after `=>` converts the enum to a [`Request`]. The variant after `..` is copied.
macro_rules! requests {
    (
        $(#[$doc:meta])* enum $kind:ident derives $derives:tt => $wrap:expr;
        $($(#[$name_doc:meta])* $name:ident $({ $($field:ident: $type:ty),+ })? -> $response:ty;)+
        $(.. $variant:ident($inner:ty))?
    ) => {
        $(#[$doc])*
        #[derive $derives]
        pub enum $kind {
            $($name($name),)+
            $($variant($inner),)?
        }

        impl From<$kind> for super::Request {
            fn from(request: $kind) -> Self {
                $wrap(request)
            }
        }

        $(
            requests!(@struct $(#[$name_doc])* #[derive $derives] $name $($($field: $type),+)?);

            impl From<$name> for super::Request {
                fn from(request: $name) -> Self {
                    $kind::$name(request).into()
                }
            }

            impl super::TypedRequest for $name {
                type Response = $response;
            }
        )+
    };
    (@struct $(#[$attribute:meta])* $name:ident) => {
        $(#[$attribute])*
        pub struct $name;
    };
    (@struct $(#[$attribute:meta])* $name:ident $($field:ident: $type:ty),+) => {
        $(#[$attribute])*
        pub struct $name {
            $(pub $field: $type),+
        }
    };
}

use requests;

impl Request {
    /// Returns whether the request should complete quickly, so that a slow one is worth logging.
    pub fn is_timed(&self) -> bool {
        match self {
            Self::Write(write) => {
                !matches!(write, WriteRequest::Compact(_) | WriteRequest::Leave(_))
            }
            Self::Read(read) => matches!(
                read,
                ReadRequest::Barrier(_) | ReadRequest::Values(_) | ReadRequest::Lookup(_)
            ),
            Self::Wait(_) | Self::Control(_) => false,
        }
    }

    /// Returns whether a loop waits with this request. Such a request does not count toward
    /// `max_pending_requests`, so idle loops cannot cause `Overloaded` for other callers.
    pub fn is_wait_of_loop(&self) -> bool {
        matches!(
            self,
            Self::Wait(
                WaitRequest::Pause(_) | WaitRequest::ContactLoss(_) | WaitRequest::ContactCheck(_)
            )
        )
    }

    /// Returns whether the request can take effect even if its caller receives no response.
    pub fn has_effect(&self) -> bool {
        matches!(self, Self::Write(_) | Self::Control(ControlRequest::Bootstrap(_)))
    }

    /// Returns whether a closing node refuses the request, because it needs a quorum.
    pub fn needs_quorum(&self) -> bool {
        match self {
            Self::Write(write) => !matches!(write, WriteRequest::Leave(_)),
            Self::Read(ReadRequest::Lookup(lookup)) => {
                matches!(**lookup, Lookup::Lease(_) | Lookup::Outdated(_))
            }
            Self::Read(read) => matches!(read, ReadRequest::Barrier(_) | ReadRequest::Probe(_)),
            Self::Wait(_) | Self::Control(_) => false,
        }
    }

    /// Returns the command of an ordinary write.
    pub fn command(&self) -> Option<&EncodedCommand> {
        if let Self::Write(WriteRequest::Command(command)) = self { Some(command) } else { None }
    }

    pub fn command_mut(&mut self) -> Option<&mut EncodedCommand> {
        if let Self::Write(WriteRequest::Command(command)) = self { Some(command) } else { None }
    }

    /// Returns the size of the encoded command, or 0 if there is none.
    pub fn payload_bytes(&self) -> usize {
        if let Self::Write(write) = self { write.payload_bytes() } else { 0 }
    }
}
