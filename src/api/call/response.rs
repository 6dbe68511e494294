//! The conversion of the responses of a backend, and a future for one response.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;

use crate::base::ids::{LeaseId, NodeId, Revision};
use crate::base::members::MemberList;
use crate::base::sync::Mutex;
use crate::base::sync::oneshot::{Receiver, RecvError};
use crate::base::vec_map::VecMap;
use crate::error::{Error, Result};
use crate::mvcc::KeyValue;
use crate::requests::{ChunkPage, LeaseOpened, LeaseState, Response};
use crate::state_machine::lease::LeasePage;
use crate::state_machine::txn::TxnCommandResponse;
use crate::state_machine::{CommandResponse, Turn};

/// A type that can be extracted from one variant of `Response`.
pub(crate) trait FromResponse: Sized + Unpin {
    /// Extracts the value from `response`. Fails if the response is of another kind, which happens
    /// only if a faulty member responds to a client.
    fn from_response(response: Response) -> Result<Self>;
}

macro_rules! impl_from_response {
    ($($type:ty: $pattern:pat => $value:expr;)+) => {$(
        impl FromResponse for $type {
            #[inline]
            fn from_response(response: Response) -> Result<Self> {
                let $pattern = response else { return Err(unexpected_response()) };
                Ok($value)
            }
        }
    )+};
}

impl_from_response! {
    (): Response::Done => ();
    CommandResponse: Response::Applied(response) => response;
    LeaseOpened: Response::Opened(opened) => opened;
    MemberList: Response::Members(members) => *members;
    LeaseState: Response::Lease(state) => state;
    (Revision, LeasePage): Response::Leases(page) => page;
    Vec<(Bytes, Bytes)>: Response::Attributes(attributes) => attributes;
    TxnCommandResponse: Response::Keys(response) => response;
    ChunkPage: Response::Chunk(page) => page;
    VecMap<NodeId, String>: Response::MemberNames(names) => names;
    Vec<(LeaseId, String)>: Response::ClientNames(names) => names;
    Turn: Response::Turn(turn) => turn;
    u64: Response::Clock(now) => now;
    Vec<KeyValue>: Response::Values(kvs) => kvs;
}

impl FromResponse for Response {
    fn from_response(response: Response) -> Result<Self> {
        Ok(response)
    }
}

pub(crate) fn unexpected_response() -> Error {
    Error::corrupt("the response does not match the request")
}

/// The response to a submitted request: see [`Store::start`](crate::Store::start).
///
/// The mutex exists only to make the future `Sync`. It is never contended.
pub(crate) struct PendingResponse(Mutex<Receiver<Result<Response>>>);

impl PendingResponse {
    pub(in crate::api) fn new(receiver: Receiver<Result<Response>>) -> Self {
        Self(Mutex::new(receiver))
    }
}

impl Future for PendingResponse {
    type Output = Result<Response>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Response>> {
        let result = Pin::new(&mut *self.0.lock()).poll(context);
        result.map(|result| result.unwrap_or_else(|RecvError| Err(Error::closed())))
    }
}
