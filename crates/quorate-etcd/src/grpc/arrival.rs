//! Limits the memory of the large requests that have not arrived completely.
//!
//! A connection interleaves its calls, so hundreds of requests can be incomplete at once. They
//! cannot wait, because their unread bytes would block the other calls of their connection.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use http_body::Frame;
use tonic::Status;

use super::budget::{ClientConnection, MAX_EXEMPT_BYTES};
use super::error::EtcdError;

/// A request fails if this many bytes of other requests have arrived at the member.
const MAX_MEMBER_BYTES: usize = 128 << 20;

/// The same limit for one connection.
const MAX_CONNECTION_BYTES: usize = 32 << 20;

/// The body of a call with one request, which counts its bytes until it is decoded.
struct ArrivingBody {
    body: Body,
    member: Arc<AtomicUsize>,
    connection: ClientConnection,
    received: usize,
}

/// Makes a large request fail if too many are arriving. `member` counts their bytes.
pub fn limit_arrival(request: Request, member: &Arc<AtomicUsize>) -> Request {
    let Some(connection) = request.extensions().get().cloned() else { return request };
    let member = Arc::clone(member);
    request.map(|body| Body::new(ArrivingBody { body, member, connection, received: 0 }))
}

impl ArrivingBody {
    fn counters(&self) -> [&AtomicUsize; 2] {
        [&self.member, self.connection.arriving_bytes()]
    }

    /// Returns the bytes of this request in the counters. Small requests are exempt.
    fn counted(&self) -> usize {
        if self.received > MAX_EXEMPT_BYTES { self.received } else { 0 }
    }

    /// Returns false if there is no room. One request of each connection always has room.
    fn admit(&mut self, data: &[u8]) -> bool {
        let before = self.counted();
        self.received += data.len();
        let added = self.counted() - before;
        if added == 0 {
            return true;
        }
        let [member, connection] =
            self.counters().map(|counter| counter.fetch_add(added, Ordering::Relaxed) - before);
        connection == 0 || (member < MAX_MEMBER_BYTES && connection < MAX_CONNECTION_BYTES)
    }
}

impl http_body::Body for ArrivingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
        if data.is_some_and(|data| !self.admit(data)) {
            let refusal = Status::from(EtcdError::TooManyRequests);
            return Poll::Ready(Some(Err(axum::Error::new(refusal))));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

impl Drop for ArrivingBody {
    fn drop(&mut self) {
        for counter in self.counters().into_iter().filter(|_| self.counted() > 0) {
            counter.fetch_sub(self.counted(), Ordering::Relaxed);
        }
    }
}
