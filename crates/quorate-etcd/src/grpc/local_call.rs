//! Calls the services from within the process, for the HTTP APIs.
//!
//! A large message keeps its reservation in the response memory budget until its `Bytes` are
//! dropped. Dropping them also tells the budget that the client is still reading. A tonic client
//! cannot be used here: it copies the bytes, and so would release the reservation too early.

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, Method, Uri, Version};
use bytes::{Buf, Bytes};
use http_body_util::BodyExt;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::PREFIX_BYTES;

/// A call whose response has begun.
pub(crate) struct LocalCall {
    body: Body,
    /// The unread bytes of the last frame.
    rest: Bytes,
}

impl LocalCall {
    /// Starts the gRPC call at `path`, with the messages, metadata and extensions of `request`.
    pub(crate) async fn start(
        services: Router,
        path: &'static str,
        mut request: Request,
    ) -> Result<Self, Status> {
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(path);
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        let Ok(response) = services.oneshot(request).await;
        check_status(response.headers())?;
        Ok(Self { body: response.into_body(), rest: Bytes::new() })
    }

    /// Returns the next message, or `None` if the call has succeeded.
    pub(crate) async fn next(&mut self) -> Result<Option<MessageParts>, Status> {
        let Some(prefix) = self.take(PREFIX_BYTES).await? else { return Ok(None) };
        let length = prefix.join().slice(1..).get_u32() as usize;
        let message = self.take(length).await?;
        message.map(Some).ok_or_else(|| Status::internal("the response is incomplete"))
    }

    /// Returns the next `bytes` bytes of the body, or `None` if it ends before them.
    async fn take(&mut self, mut bytes: usize) -> Result<Option<MessageParts>, Status> {
        let mut parts = Vec::new();
        while bytes > 0 {
            if self.rest.is_empty() {
                let Some(frame) = self.body.frame().await else { return Ok(None) };
                match frame.map_err(|error| Status::internal(error.to_string()))?.into_data() {
                    Ok(data) => self.rest = data,
                    Err(end) => {
                        if let Some(trailers) = end.trailers_ref() {
                            check_status(trailers)?;
                        }
                        return Ok(None);
                    }
                }
            }
            let part = self.rest.split_to(bytes.min(self.rest.len()));
            bytes -= part.len();
            parts.push(part);
        }
        Ok(Some(MessageParts(parts)))
    }
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

/// An encoded message, split into parts. The message keeps its reservation in the response memory
/// budget until all parts are dropped.
#[derive(Default)]
pub(crate) struct MessageParts(pub(crate) Vec<Bytes>);

impl MessageParts {
    pub(crate) fn join(&self) -> Bytes {
        match &self.0[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }
}
