//! Encodes the responses that can be large, and sends them within the budget (`budget.rs`).
//!
//! tonic cannot encode these responses: it does not report when their memory is freed, and a stream
//! keeps the buffer of its largest message until it ends. A handler therefore returns an empty
//! response to tonic, with the real body as an extension, and the middleware calls
//! [`replace_body`].

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::http::HeaderMap;
use bytes::{BufMut, Bytes};
use futures_util::FutureExt;
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body::Frame;
use parking_lot::Mutex;
use prost::Message;
use quorate::KeyValue;
use quorate_tcp::internals::run_blocking;
use tonic::{Response, Status};

use super::budget::{
    ClientConnection, MAX_EXEMPT_BYTES, Reservation, ResponseBudget, ResponseClass,
    ResponseInFlight,
};
use super::error::EtcdError;
use super::{PREFIX_BYTES, RpcResult, Services};

/// A response is sent in chunks of this size, so that the client's progress can be measured.
const CHUNK_BYTES: usize = 64 << 10;

/// The approximate memory needed to convert one key-value pair, in addition to the key and value
/// bytes.
const KEY_OVERHEAD_BYTES: usize = 256;

type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

impl Services {
    /// Waits until a unary response of `bytes` fits into the budget.
    pub(super) async fn reserve(
        &self,
        connection: &ClientConnection,
        bytes: usize,
    ) -> Option<Reservation> {
        self.budget.reserve(connection, ResponseClass::Unary, bytes).await
    }

    /// Waits until `message` fits into the memory budget, and returns it as a unary response.
    pub(super) async fn send<T: Message + Default + 'static>(
        &self,
        connection: &ClientConnection,
        message: T,
    ) -> Response<T> {
        send_reserved(self.reserve(connection, message.encoded_len()).await, message)
    }

    /// Returns a stream of responses, each of which waits until it fits into the budget.
    pub(super) fn send_stream<T: Message + 'static>(
        &self,
        connection: ClientConnection,
        messages: MessageStream<T>,
    ) -> Response<MessageStream<T>> {
        let state = (messages, self.budget.clone(), connection);
        let batches = stream::unfold(Some(state), |state| async move {
            let (mut messages, budget, connection) = state?;
            let MessageBatch { messages: batch, bytes, end } = next_batch(&mut messages).await;
            // Box the waiting future. Otherwise it would enlarge the future of every idle stream.
            let reservation =
                Box::pin(budget.reserve(&connection, ResponseClass::Stream, bytes)).await;
            let state = end.is_none().then_some((messages, budget, connection));
            Some((stream::iter(frames(&batch, reservation, end)), state))
        });
        with_body(stream::empty().boxed(), batches.flatten().boxed())
    }
}

/// The memory budget for v2 API responses. One such response can combine the results of several
/// gRPC calls.
pub(crate) struct HttpBudget(ResponseBudget);

impl HttpBudget {
    pub(crate) fn new() -> Self {
        Self(ResponseBudget::default())
    }

    /// Waits until a response of `bytes` fits into the budget.
    pub(crate) async fn reserve(
        &self,
        connection: &ClientConnection,
        bytes: usize,
    ) -> HttpReservation {
        HttpReservation(self.0.reserve(connection, ResponseClass::Unary, bytes).await)
    }
}

/// A part of an [`HttpBudget`].
pub(crate) struct HttpReservation(Option<Reservation>);

impl HttpReservation {
    /// Returns a body that holds the reservation until it is sent.
    pub(crate) fn send(self, data: Bytes) -> Body {
        match self.0 {
            None => data.into(),
            reservation => Body::new(EncodedBody(stream::iter(chunks(data, reservation)).boxed())),
        }
    }
}

/// Returns the memory that a response needs for these keys.
pub(super) fn size_of_keys<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> usize {
    kvs.into_iter().map(|kv| kv.key().len() + kv.value().len() + KEY_OVERHEAD_BYTES).sum()
}

/// Returns the unary response that `convert` creates, for which the caller has reserved memory.
///
/// Converting a large response can take seconds, so another thread does that. The threads of the
/// runtime must stay free for the heartbeats of the members and the renewals of leases.
pub(super) async fn convert_and_send<T: Message + Default + 'static>(
    reservation: Option<Reservation>,
    convert: impl FnOnce() -> Result<T, EtcdError> + Send + 'static,
) -> RpcResult<T> {
    let is_large = reservation.as_ref().is_some_and(Reservation::is_large);
    let send = move || Ok(send_reserved(reservation, convert()?));
    if is_large { on_other_thread(send).await } else { send() }
}

/// Runs a long conversion outside of the threads of the runtime.
pub(crate) async fn on_other_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    run_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?
}

fn send_reserved<T: Message + Default + 'static>(
    reservation: Option<Reservation>,
    message: T,
) -> Response<T> {
    if reservation.is_none() {
        return Response::new(message);
    }
    let frames = frames(&[message], reservation, Some(Status::ok("")));
    with_body(T::default(), stream::iter(frames).boxed())
}

/// Messages of a stream that are encoded together.
struct MessageBatch<T> {
    messages: Vec<T>,
    /// The encoded size of the messages, with their prefixes.
    bytes: usize,
    /// The final status, if the stream ends after these messages.
    end: Option<Status>,
}

/// Waits for one message, then adds further messages that are already available, as long as the
/// batch stays small.
async fn next_batch<T: Message>(stream: &mut MessageStream<T>) -> MessageBatch<T> {
    let mut item = stream.next().await;
    let mut messages = Vec::new();
    let mut bytes = 0;
    let end = loop {
        match item {
            Some(Ok(message)) => {
                bytes += PREFIX_BYTES + message.encoded_len();
                messages.push(message);
            }
            Some(Err(status)) => break Some(status),
            None => break Some(Status::ok("")),
        }
        if bytes >= MAX_EXEMPT_BYTES / 2 {
            break None;
        }
        let Some(ready) = stream.next().now_or_never() else { break None };
        item = ready;
    };
    MessageBatch { messages, bytes, end }
}

/// Encodes messages, and then the final status if there is one.
fn frames<T: Message>(
    messages: &[T],
    reservation: Option<Reservation>,
    end: Option<Status>,
) -> impl Iterator<Item = Frame<Bytes>> + use<T> {
    let (encoded, end) = match encode(messages) {
        Ok(encoded) => (encoded, end),
        Err(status) => (Bytes::new(), Some(status)),
    };
    chunks(encoded, reservation).chain(end.into_iter().map(|status| {
        let mut trailers = HeaderMap::new();
        // This fails only if the message is not a valid header value. The code is added before the
        // message, so the client still gets the code.
        let _ = status.add_header(&mut trailers);
        Frame::trailers(trailers)
    }))
}

/// Splits a response into chunks. The chunks share `reservation`, and each chunk reports progress
/// when it has been sent.
fn chunks(mut rest: Bytes, reservation: Option<Reservation>) -> impl Iterator<Item = Frame<Bytes>> {
    let response = reservation.map(ResponseInFlight::start);
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let data = rest.split_to(rest.len().min(CHUNK_BYTES));
        Some(Frame::data(match response.clone() {
            Some(response) => Bytes::from_owner(ResponseChunk { data, response }),
            None => data,
        }))
    })
}

/// Encodes messages, each with its prefix.
pub(crate) fn encode<T: Message>(messages: &[T]) -> Result<Bytes, Status> {
    let lengths = messages.iter().map(|message| {
        let bytes = message.encoded_len();
        u32::try_from(bytes).map_err(|_| {
            let text = format!("the response has {bytes} bytes (limit 4 GiB): request fewer keys");
            Status::resource_exhausted(text)
        })
    });
    let lengths = lengths.collect::<Result<Vec<u32>, Status>>()?;
    let total_bytes = lengths.iter().map(|&length| PREFIX_BYTES + length as usize).sum();
    let mut buffer = Vec::with_capacity(total_bytes);
    for (message, length) in messages.iter().zip(lengths) {
        buffer.put_u8(0);
        buffer.put_u32(length);
        message.encode(&mut buffer).map_err(|error| Status::internal(error.to_string()))?;
    }
    Ok(buffer.into())
}

/// A chunk of a response. The connection drops the chunk after writing it to the socket, so `drop`
/// records its bytes as sent.
struct ResponseChunk {
    data: Bytes,
    response: Arc<ResponseInFlight>,
}

impl AsRef<[u8]> for ResponseChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for ResponseChunk {
    fn drop(&mut self) {
        self.response.record_sent(self.data.len());
    }
}

/// Carries a response's encoded body from the handler to `replace_body`, which puts it in place of
/// tonic's empty body.
///
/// The body travels as a response extension. An extension must be `Clone` and `Sync`, and `Body` is
/// neither, so it is wrapped in `Arc<Mutex<_>>`.
#[derive(Clone)]
struct BodyExtension(Arc<Mutex<Body>>);

fn with_body<T>(empty: T, frames: BoxStream<'static, Frame<Bytes>>) -> Response<T> {
    let mut response = Response::new(empty);
    let body = Body::new(EncodedBody(frames));
    response.extensions_mut().insert(BodyExtension(Arc::new(Mutex::new(body))));
    response
}

/// Replaces tonic's empty body by the body that the handler has encoded itself, if there is one.
pub(super) fn replace_body(response: &mut axum::response::Response) {
    if let Some(BodyExtension(body)) = response.extensions_mut().remove() {
        *response.body_mut() = std::mem::take(&mut *body.lock());
    }
}

struct EncodedBody(BoxStream<'static, Frame<Bytes>>);

impl http_body::Body for EncodedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_next_unpin(context).map(|frame| frame.map(Ok))
    }
}
