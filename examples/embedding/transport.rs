//! Carries the envelopes of the members in gRPC streams, over the port of the service.
//!
//! Each peer gets one stream for each lane, with its own connection. The transport has two limits:
//!
//! - If a DNS name has several addresses, it reaches only one. So list every replica in `seeds`.
//! - It reports no broken connections, so the members notice a crash after an election timeout.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::post;
use futures_util::stream::poll_fn;
use parking_lot::Mutex;
use quorate::{Bytes, Inbox, Lane, NodeId, Peer, Transport};
use subtle::ConstantTimeEq;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// The path of `rpc Deliver(stream Frame) returns (google.protobuf.Empty)`.
const DELIVER: &str = "/quorate.Peers/Deliver";
const SECRET_HEADER: &str = "peer-secret";
const MIN_SECRET_BYTES: usize = 32;
const MAX_QUEUE_BYTES: usize = 72 << 20;
/// The time for a peer to accept a connection, or to answer a ping.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How long a stream lasts that has reached another member than its sender expects.
const MISDIRECTED_LIFETIME: Duration = Duration::from_millis(500);

#[derive(prost::Message)]
struct Frame {
    #[prost(bytes = "bytes", tag = "1")]
    payload: Bytes,
    /// The ids of the sender and the receiver of an envelope.
    #[prost(uint64, tag = "2")]
    from: u64,
    #[prost(uint64, optional, tag = "3")]
    to: Option<u64>,
    /// A message of `send_to` has the name and the address of its sender instead.
    #[prost(string, tag = "4")]
    name: String,
    #[prost(string, tag = "5")]
    address: String,
}

pub struct GrpcTransport {
    runtime: Handle,
    tls: ClientTlsConfig,
    secret: AsciiMetadataValue,
    /// The incoming streams watch this value, and end when it is dropped.
    inbox: watch::Sender<Option<Inbox>>,
    peers: Mutex<Vec<Peer>>,
    links: Mutex<HashMap<Target, Link>>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Target {
    id: Option<NodeId>,
    address: String,
    lane: Lane,
}

/// One outgoing stream, on a connection of its own.
struct Link {
    queue: mpsc::UnboundedSender<(Frame, OwnedSemaphorePermit)>,
    /// Bounds the queue: each queued byte holds a permit.
    room: Arc<Semaphore>,
    task: JoinHandle<()>,
}

impl GrpcTransport {
    /// Returns the transport, and the route at which it receives. Needs a tokio runtime.
    pub fn new(tls: ClientTlsConfig, secret: &str) -> anyhow::Result<(Self, Router)> {
        anyhow::ensure!(
            secret.len() >= MIN_SECRET_BYTES,
            "the secret of the peers is too short: {} bytes (minimum {MIN_SECRET_BYTES})",
            secret.len()
        );
        let mut secret: AsciiMetadataValue = secret.parse()?;
        secret.set_sensitive(true);
        let (inbox, started) = watch::channel(None);
        let transport = Self {
            runtime: Handle::current(),
            tls: tls.timeout(PEER_TIMEOUT),
            secret: secret.clone(),
            inbox,
            peers: Mutex::default(),
            links: Mutex::default(),
        };
        let service = tower::service_fn(move |call| receive(call, secret.clone(), started.clone()));
        let deliver = post(async move |request: axum::extract::Request| {
            // Only members get to send a frame, and the node limits the size of their envelopes.
            let grpc = tonic::server::Grpc::new(ProstCodec::default());
            grpc.max_decoding_message_size(MAX_QUEUE_BYTES).client_streaming(service, request).await
        });
        Ok((transport, Router::new().route(DELIVER, deliver)))
    }

    /// Returns a future that completes when the transport is dropped.
    #[cfg(test)]
    pub fn dropped(&self) -> impl Future<Output = ()> + use<> {
        let mut inbox = self.inbox.subscribe();
        async move { while inbox.changed().await.is_ok() {} }
    }

    fn inbox(&self) -> Inbox {
        self.inbox.borrow().clone().expect("the node calls `start` first")
    }

    /// Queues a frame, or drops it if the queue is full. Replaces a link that has failed.
    fn push(&self, target: Target, frame: Frame) {
        let mut links = self.links.lock();
        links.retain(|_, link| !link.task.is_finished());
        let link = links.entry(target).or_insert_with_key(|target| self.open_link(target.clone()));
        let bytes = u32::try_from(size_of::<Frame>() + frame.payload.len()).unwrap_or(u32::MAX);
        if let Ok(permit) = Arc::clone(&link.room).try_acquire_many_owned(bytes) {
            // This fails if the stream has just ended. The node tolerates the loss.
            let _ = link.queue.send((frame, permit));
        }
    }

    fn open_link(&self, target: Target) -> Link {
        let inbox = self.inbox();
        let room = Arc::new(Semaphore::new(inbox.max_queue_bytes().min(MAX_QUEUE_BYTES)));
        let (queue, mut queued) = mpsc::unbounded_channel();
        let frames = poll_fn(move |context| {
            queued.poll_recv(context).map(|next| next.map(|(frame, _permit)| frame))
        });
        let mut request = Request::new(frames);
        request.metadata_mut().insert(SECRET_HEADER, self.secret.clone());
        let tls = self.tls.clone();
        let task = self.runtime.spawn(async move {
            let Err(error) = send_stream(&target.address, tls, request).await else { return };
            tracing::debug!(address = target.address, "a stream to a peer has failed: {error:#}");
            if is_rejection(&error) {
                inbox.report_rejection(&target.address, &format!("{error:#}"));
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        });
        Link { queue, room, task }
    }
}

impl Transport for GrpcTransport {
    fn start(&self, inbox: Inbox) {
        self.inbox.send_replace(Some(inbox));
    }

    fn members_changed(&self, peers: &[Peer]) {
        *self.peers.lock() = peers.to_vec();
        self.links.lock().retain(|target, _| {
            peers.iter().any(|peer| Some(peer.id) == target.id && peer.address == target.address)
        });
    }

    fn send(&self, to: NodeId, lane: Lane, payload: Bytes) {
        let peers = self.peers.lock();
        let Some(peer) = peers.iter().find(|peer| peer.id == to) else { return };
        let from = self.inbox().id().get();
        let frame = Frame { payload, from, to: Some(to.get()), ..Frame::default() };
        self.push(Target { id: Some(to), address: peer.address.clone(), lane }, frame);
    }

    fn send_to(&self, address: &str, payload: Bytes) {
        let inbox = self.inbox();
        let name = inbox.name().to_owned();
        let frame = Frame { payload, name, address: inbox.address(), ..Frame::default() };
        self.push(Target { id: None, address: address.to_owned(), lane: Lane::Urgent }, frame);
    }
}

/// Connects to a peer, and sends frames until their queue is dropped or the stream ends.
async fn send_stream(
    address: &str,
    tls: ClientTlsConfig,
    request: Request<impl futures_util::Stream<Item = Frame> + Send + 'static>,
) -> anyhow::Result<()> {
    // Without pings, a stream to a machine that has vanished would stay open for minutes.
    let endpoint = Endpoint::from_shared(format!("https://{address}"))?
        .tls_config(tls)?
        .connect_timeout(PEER_TIMEOUT)
        .http2_keep_alive_interval(PEER_TIMEOUT)
        .keep_alive_timeout(PEER_TIMEOUT);
    let mut client = tonic::client::Grpc::new(endpoint.connect().await?);
    client.ready().await?;
    client.client_streaming(request, DELIVER.parse()?, ProstCodec::<Frame, ()>::default()).await?;
    Ok(())
}

/// Returns whether the cause is a wrong secret or certificate, which an operator must replace.
fn is_rejection(error: &anyhow::Error) -> bool {
    let is_tls_error = |cause: &io::Error| cause.kind() == io::ErrorKind::InvalidData;
    error.downcast_ref().is_some_and(|status: &Status| status.code() == Code::Unauthenticated)
        || error.chain().any(|cause| cause.downcast_ref().is_some_and(is_tls_error))
}

/// Delivers the frames of a member, until its stream ends or the node drops the transport.
async fn receive(
    mut request: Request<Streaming<Frame>>,
    secret: AsciiMetadataValue,
    mut started: watch::Receiver<Option<Inbox>>,
) -> Result<Response<()>, Status> {
    let offered = request.metadata().get(SECRET_HEADER);
    if !offered.is_some_and(|offered| offered.as_bytes().ct_eq(secret.as_bytes()).into()) {
        return Err(Status::unauthenticated("the secret of the peers is wrong"));
    }
    let inbox = started.borrow_and_update().clone();
    let inbox = inbox.ok_or_else(|| Status::unavailable("the node is not open yet"))?;
    let opened_at = Instant::now();
    loop {
        let frame = tokio::select! {
            frame = request.get_mut().message() => frame?,
            _ = started.changed() => return Err(Status::unavailable("the node is closed")),
        };
        let Some(frame) = frame else { return Ok(Response::new(())) };
        // The node counts the envelopes that it refuses.
        let _ = match frame.to {
            Some(_) => inbox.deliver(NodeId::new(frame.from), frame.payload),
            None => inbox.deliver_from(&frame.name, &frame.address, frame.payload),
        };
        let is_misdirected = frame.to.is_some_and(|to| to != inbox.id().get());
        if is_misdirected && opened_at.elapsed() > MISDIRECTED_LIFETIME {
            return Err(Status::not_found("another member has this address: resolve it again"));
        }
    }
}
