//! The form in which a response travels to its caller: through a channel, and over a link.

use bytes::Bytes;

use super::read::{ChunkPage, HashResult};
use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::base::members::MemberList;
use crate::base::vec_map::VecMap;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValue, KeyValues};
use crate::requests::{LeaseState, UnclaimedLease};
use crate::state_machine::lease::LeasePage;
use crate::state_machine::queue::HandedJobs;
use crate::state_machine::txn::TxnCommandResponse;
use crate::state_machine::{CommandResponse, Turn};

/// The response to any request. The caller converts it to a [`ResponseValue`].
#[derive(Debug)]
pub enum Response {
    /// The request has failed. `into_result` turns this into the `Err` that the caller sees.
    Failed(Error),
    Done,
    Applied(CommandResponse),
    Opened(UnclaimedLease),
    Members(Box<MemberList>),
    Values(Vec<KeyValue>),
    Lease(LeaseState),
    Leases((Revision, LeasePage)),
    Attributes(Vec<(Bytes, Bytes)>),
    Keys(TxnCommandResponse),
    Chunk(ChunkPage),
    Hash(HashResult),
    MemberNames(VecMap<NodeId, String>),
    Clock(u64),
    ClientNames(Vec<(LeaseId, String)>),
    Turn(Turn),
    Handed(Box<HandedJobs>),
    Outdated(Vec<String>),
}

/// The type of the response to a [`TypedRequest`](super::TypedRequest).
pub trait ResponseValue: Sized + Unpin {
    /// Fails if `response` has another type, which only a faulty member can cause, or if it is the
    /// rejection of a [command](super::command).
    fn from_response(response: Response) -> Result<Self>;
}

fn mismatch() -> Error {
    Error::corrupt("the response does not match the request")
}

/// Pairs each type with its variant. Each pair of forms is both a pattern and an expression.
macro_rules! response_values {
    ($($type:ty: $(($($value:tt)+) = ($($response:tt)+)),+;)+) => {$(
        impl From<$type> for Response {
            #[inline]
            fn from(value: $type) -> Self {
                match value {
                    $($($value)+ => Self::$($response)+,)+
                }
            }
        }

        impl ResponseValue for $type {
            #[inline]
            fn from_response(response: Response) -> Result<Self> {
                match response {
                    $(Response::$($response)+ => Ok($($value)+),)+
                    _ => Err(mismatch()),
                }
            }
        }
    )+};
}

response_values! {
    (): (()) = (Done);
    Box<MemberList>: (members) = (Members(members));
    Vec<KeyValue>: (kvs) = (Values(kvs));
    LeaseState: (state) = (Lease(state));
    (Revision, LeasePage): (page) = (Leases(page));
    Vec<(Bytes, Bytes)>: (attributes) = (Attributes(attributes));
    TxnCommandResponse: (response) = (Keys(response));
    ChunkPage: (page) = (Chunk(page));
    HashResult: (progress) = (Hash(progress));
    VecMap<NodeId, String>: (names) = (MemberNames(names));
    u64: (now) = (Clock(now));
    Vec<(LeaseId, String)>: (names) = (ClientNames(names));
    Turn: (turn) = (Turn(turn));
    Vec<String>: (outdated) = (Outdated(outdated));
    Option<Box<HandedJobs>>: (Some(handed)) = (Handed(handed)), (None) = (Done);
}

impl ResponseValue for Response {
    fn from_response(response: Response) -> Result<Self> {
        Ok(response)
    }
}

impl Response {
    /// Returns the response to a [`ContactCheck`](super::wait::ContactCheck).
    pub fn of_contact_check(has_lost_contact: bool) -> Self {
        if !has_lost_contact {
            return Self::Done;
        }
        Self::Failed(Error::new(ErrorKind::Unavailable, "there is no contact with a quorum"))
    }

    pub fn into_result(self) -> Result<Self> {
        if let Self::Failed(error) = self { Err(error) } else { Ok(self) }
    }
}

impl KeyValues for Response {
    fn for_each_kv(&mut self, visit: &mut dyn FnMut(&mut KeyValue)) {
        match self {
            Self::Applied(response) => response.for_each_kv(visit),
            Self::Values(kvs) => kvs.for_each_kv(visit),
            Self::Keys(response) => response.for_each_kv(visit),
            Self::Chunk(page) => page.for_each_kv(visit),
            Self::Handed(handed) => handed.jobs.iter_mut().for_each(|job| visit(&mut job.value)),
            _ => {}
        }
    }
}
