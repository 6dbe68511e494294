//! Converts the response of a gRPC call to JSON.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Serializer, json};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{MAX_INLINE_BYTES, within};
use crate::grpc::{LocalCall, MessageParts, on_other_thread};

/// The text before and after a message.
#[derive(Clone, Copy)]
struct JsonWrapper {
    before: &'static str,
    after: &'static str,
}

const BARE: JsonWrapper = JsonWrapper { before: "", after: "" };
const RESULT: JsonWrapper = JsonWrapper { before: r#"{"result":"#, after: "}\n" };

/// A message above this size is sent in several chunks. Each sent chunk counts as progress, so a
/// slow client is not mistaken for a stalled one.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// Reads the messages of a call as JSON.
pub(super) struct ResponseReader {
    pub(super) call: LocalCall,
    pub(super) message: MessageDescriptor,
}

impl ResponseReader {
    /// Returns the next message, or `None` if the call has succeeded.
    async fn next(&mut self, wrapper: JsonWrapper) -> Result<Option<JsonPart>, Status> {
        let Some(source) = self.call.next().await? else { return Ok(None) };
        let message = self.message.clone();
        let is_small = source.bytes() <= MAX_INLINE_BYTES;
        let convert = move || {
            let text = to_json(source.join(), message, wrapper)?;
            Ok(Some(JsonPart { text, source }))
        };
        if is_small { convert() } else { on_other_thread(convert).await }
    }
}

fn to_json(
    encoded: Bytes,
    descriptor: MessageDescriptor,
    wrapper: JsonWrapper,
) -> Result<Bytes, Status> {
    let message = DynamicMessage::decode(descriptor, encoded);
    let message = message.map_err(|error| Status::internal(error.to_string()))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut text = Vec::from(wrapper.before);
    let written = message.serialize_with_options(&mut Serializer::new(&mut text), &options);
    written.map_err(|error| Status::internal(error.to_string()))?;
    text.extend(wrapper.after.as_bytes());
    text.shrink_to_fit();
    Ok(text.into())
}

/// JSON text, together with the gRPC bytes that it was converted from. Keeping `source` keeps the
/// response's memory reservation until the text has been sent.
struct JsonPart {
    text: Bytes,
    source: MessageParts,
}

impl JsonPart {
    /// Splits the text into HTTP chunks. A small message is one chunk. A large message gets one
    /// chunk per part of `source`.
    fn into_chunks(mut self) -> Vec<Bytes> {
        if self.source.bytes() <= MAX_CHUNK_BYTES {
            return vec![Bytes::from_owner(self)];
        }
        let chunk_bytes = self.text.len().div_ceil(self.source.0.len());
        let chunks = self.source.0.into_iter().map(|part| {
            let text = self.text.split_to(chunk_bytes.min(self.text.len()));
            Bytes::from_owner(Self { text, source: MessageParts(vec![part]) })
        });
        chunks.collect()
    }
}

impl AsRef<[u8]> for JsonPart {
    fn as_ref(&self) -> &[u8] {
        &self.text
    }
}

/// Returns the only message of a call.
pub(super) async fn unary(mut responses: ResponseReader) -> Result<Response, Status> {
    let message = responses.next(BARE).await?;
    let message = message.ok_or_else(|| Status::internal("the call has no response"))?;
    // Read on to the call's final status. Otherwise the metrics would count the call as canceled.
    responses.next(BARE).await?;
    let length = message.text.len();
    let mut response = json_response(StatusCode::OK, body_of(stream::iter(message.into_chunks())));
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    Ok(response)
}

/// Returns the HTTP response for a stream. Each message starts a new HTTP chunk, because some
/// clients rely on that.
///
/// This waits for the first message, because an error before that message determines the HTTP
/// status.
pub(super) async fn stream(
    responses: Result<ResponseReader, Status>,
    deadline: Option<Instant>,
) -> Response {
    let mut messages = Box::pin(stream::try_unfold(responses, move |responses| async move {
        let mut responses = responses?;
        let message = within(deadline, responses.next(RESULT)).await?;
        Ok::<_, Status>(message.map(|message| (message.into_chunks(), Ok(responses))))
    }));
    let Some(first) = messages.next().await else { return json_response(StatusCode::OK, "") };
    let status = first.as_ref().map_or_else(|error| http_status(error.code()), |_| StatusCode::OK);
    let chunks = stream::iter([first]).chain(messages).flat_map(|message| {
        stream::iter(message.unwrap_or_else(|error| vec![stream_error(&error)]))
    });
    json_response(status, body_of(chunks))
}

fn body_of(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    Body::from_stream(chunks.map(Ok::<_, Infallible>))
}

/// Returns the HTTP response for a failed call. Versions of etcd use different JSON fields for
/// errors, so the body contains all of them.
pub(super) fn unary_error(error: &Status) -> Response {
    let code = i32::from(error.code());
    let text = error.message();
    let body = json!({ "error": text, "code": code, "message": text });
    json_response(http_status(error.code()), body.to_string())
}

/// Returns the final message of a failed stream. Versions of etcd use different JSON fields for
/// errors, so the message contains all of them.
fn stream_error(error: &Status) -> Bytes {
    let code = i32::from(error.code());
    let status = http_status(error.code());
    let fields = json!({
        "code": code,
        "grpc_code": code,
        "http_code": status.as_u16(),
        "http_status": status.canonical_reason(),
        "message": error.message(),
    });
    format!("{}\n", json!({ "error": fields })).into()
}

fn json_response(status: StatusCode, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Returns the HTTP status for a gRPC code, as listed in `google/rpc/code.proto`.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        // `code.proto` specifies 499 here, but that is not a standard HTTP status.
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}
