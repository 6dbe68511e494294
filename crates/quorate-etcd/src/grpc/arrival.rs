//! Limits the memory of the large requests that have not arrived completely.
//!
//! A connection interleaves its calls, so hundreds of requests can be incomplete at once. A
//! request above the limit fails instead of waiting, because its unread bytes would block the other
//! calls of its connection.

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

/// A large request fails if the other incomplete requests of the member hold this many bytes.
const MAX_MEMBER_BYTES: usize = 128 << 20;

/// A large request fails if the other incomplete requests of its connection hold this many bytes.
const MAX_CONNECTION_BYTES: usize = 32 << 20;

/// The request body of a call that takes a single message. The received bytes count against the
/// member's and the connection's limits until the body is dropped.
struct ArrivingBody {
    body: Body,
    member: Arc<AtomicUsize>,
    connection: ClientConnection,
    received: usize,
}

/// Wraps `request` so that it fails if it is large and too many other large requests are still
/// arriving. `member` counts the bytes of all such requests at this member.
pub fn limit_arrival(request: Request, member: &Arc<AtomicUsize>) -> Request {
    let Some(connection) = request.extensions().get().cloned() else { return request };
    let member = Arc::clone(member);
    request.map(|body| Body::new(ArrivingBody { body, member, connection, received: 0 }))
}

impl ArrivingBody {
    fn counters(&self) -> [&AtomicUsize; 2] {
        [&self.member, self.connection.arriving_bytes()]
    }

    /// Returns how many bytes this request has added to each counter. Small requests are exempt.
    fn counted(&self) -> usize {
        if self.received > MAX_EXEMPT_BYTES { self.received } else { 0 }
    }

    /// Counts `data`, and returns whether the request is still within the limits.
    ///
    /// A large request is always admitted if its connection has no other large request.
    fn admit(&mut self, data: &[u8]) -> bool {
        let before = self.counted();
        self.received += data.len();
        let added = self.counted() - before;
        if added == 0 {
            return true;
        }
        // Add the new bytes to both counters, and compute how many bytes the other requests hold.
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
        if let Some(data) = data
            && !self.admit(data)
        {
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
        let counted = self.counted();
        if counted > 0 {
            for counter in self.counters() {
                counter.fetch_sub(counted, Ordering::Relaxed);
            }
        }
    }
}
