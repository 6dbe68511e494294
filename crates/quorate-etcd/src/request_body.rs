//! Reads the body of an HTTP API request, subject to a size limit and a time limit.

use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use bytes::BytesMut;
use futures_util::TryStreamExt;
use tonic::Status;

/// The time in which a client must send one message. A stream may pause between its messages.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct RequestBody {
    parts: BodyDataStream,
    /// The bytes that have arrived, and that the caller has not taken.
    pub(crate) buffer: BytesMut,
    max_bytes: usize,
}

impl RequestBody {
    pub(crate) fn new(body: Body, max_bytes: usize) -> Self {
        Self { parts: body.into_data_stream(), buffer: BytesMut::new(), max_bytes }
    }

    pub(crate) async fn read_all(&mut self) -> Result<BytesMut, Status> {
        in_time(async {
            while self.read_more().await? {}
            Ok(self.buffer.split())
        })
        .await
    }

    /// Adds the next part of the body to the buffer. Returns false at the end of the body.
    pub(crate) async fn read_more(&mut self) -> Result<bool, Status> {
        let failure = |error| Status::cancelled(format!("cannot read the request: {error}"));
        let Some(part) = self.parts.try_next().await.map_err(failure)? else { return Ok(false) };
        let mut bytes = self.buffer.len() + part.len();
        if bytes <= self.max_bytes {
            self.buffer.extend_from_slice(&part);
            return Ok(true);
        }

        // The request is too large. Read and discard the rest anyway, because most clients read the
        // error only after they have sent the whole request.
        self.buffer = BytesMut::new();
        while let Ok(Some(part)) = self.parts.try_next().await {
            bytes += part.len();
        }
        let text = format!("the request has {bytes} bytes (limit {} bytes)", self.max_bytes);
        Err(Status::resource_exhausted(text))
    }
}

/// Fails if `read` does not get its message in time.
pub(crate) async fn in_time<T>(read: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(READ_TIMEOUT, read).await.map_err(|_| {
        Status::deadline_exceeded(format!("the request is incomplete after {READ_TIMEOUT:?}"))
    })?
}
