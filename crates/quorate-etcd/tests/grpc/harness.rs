//! Members that serve gRPC on a free port, and shorthands for requests.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use quorate::{Config, LocalCluster, Node};
use quorate_etcd::grpc::{self, AuthSettings, ServiceSettings};
use quorate_etcd::proto::etcdserverpb::{self as pb, request_op, watch_request::RequestUnion};
use quorate_etcd::proto::{v3electionpb, v3lockpb};
use tokio::sync::mpsc;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Status, Streaming};

pub const PATIENCE: Duration = Duration::from_secs(60);

pub const SETTINGS: ServiceSettings = ServiceSettings {
    max_request_bytes: 64 << 10,
    max_txn_ops: 32,
    progress_interval: Duration::from_millis(100),
    election_timeout: Duration::from_secs(1),
    records_durations: false,
};

pub const AUTH: AuthSettings =
    AuthSettings { jwt: None, token_ttl: Duration::from_secs(600), bcrypt_cost: 4 };

pub struct TestMember {
    pub node: Node,
    pub channel: Channel,
    pub local: Arc<LocalCluster>,
}

macro_rules! clients {
    ($($name:ident: $client:ty,)+) => {$(
        pub fn $name(&self) -> $client {
            <$client>::new(self.channel.clone())
        }
    )+};
}

impl TestMember {
    /// Starts the only member of a cluster.
    pub async fn single() -> Self {
        Self::single_with(|config| config).await
    }

    pub async fn single_with(configure: fn(Config) -> Config) -> Self {
        let [member] = Self::bootstrap(configure).await;
        member
    }

    /// Starts the initial members of a cluster, and waits until they are ready.
    pub async fn bootstrap<const N: usize>(configure: fn(Config) -> Config) -> [Self; N] {
        let local = LocalCluster::new(N, move |member, config| {
            let config = config
                .address(peer_url(member))
                .seeds((0..N).map(peer_url))
                .autopilot(false)
                .election_timeout(SETTINGS.election_timeout)
                .max_request_bytes(SETTINGS.max_request_bytes + 4096)
                .max_txn_ops(SETTINGS.max_txn_ops + 2)
                .request_timeout(PATIENCE)
                .retain_all(true);
            configure(config)
        });
        let local = Arc::new(local.unwrap());
        for member in 0..N {
            local.start(member).await.unwrap();
        }
        local.wait_ready(PATIENCE).await.unwrap();
        std::array::from_fn(|member| Self::serve(&local, member))
    }

    /// Starts the second member of this cluster, which must have an invitation for `http://b:1`.
    pub async fn start_invited(&self, configure: fn(Config) -> Config) -> Self {
        let config = configure(self.local.config(1).bootstrap_if_all_empty(false));
        self.local.start_with(1, config).await.unwrap();
        Self::serve(&self.local, 1)
    }

    fn serve(local: &Arc<LocalCluster>, member: usize) -> Self {
        let node = local.node(member).unwrap();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", incoming.local_addr().unwrap());
        let router = grpc::router(node.clone(), SETTINGS, &AUTH);
        let incoming = incoming.with_nodelay(Some(true));
        tokio::spawn(Server::builder().add_routes(router.into()).serve_with_incoming(incoming));
        let endpoint = Endpoint::from_shared(url).unwrap().initial_stream_window_size(64 << 10);
        Self { node, channel: endpoint.connect_lazy(), local: Arc::clone(local) }
    }

    clients! {
        kv: pb::kv_client::KvClient<Channel>,
        watch: pb::watch_client::WatchClient<Channel>,
        lease: pb::lease_client::LeaseClient<Channel>,
        cluster: pb::cluster_client::ClusterClient<Channel>,
        maintenance: pb::maintenance_client::MaintenanceClient<Channel>,
        lock: v3lockpb::lock_client::LockClient<Channel>,
        election: v3electionpb::election_client::ElectionClient<Channel>,
    }

    /// Drops all messages between this member and the others.
    pub fn isolate(&self) {
        self.local.network().isolate(self.node.id());
    }

    /// Ends the isolation of all members.
    pub fn reconnect(&self) {
        self.local.network().heal_all();
    }

    /// Writes a key, and returns the revision.
    pub async fn put(&self, key: &str, value: &str) -> i64 {
        self.kv().put(put(key, value)).await.unwrap().into_inner().header.unwrap().revision
    }

    pub async fn range(&self, request: pb::RangeRequest) -> pb::RangeResponse {
        self.kv().range(request).await.unwrap().into_inner()
    }

    pub async fn compact(&self, revision: i64) -> Result<(), Status> {
        self.kv().compact(pb::CompactionRequest { revision, physical: true }).await?;
        Ok(())
    }

    pub async fn grant(&self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        Ok(self.lease().lease_grant(pb::LeaseGrantRequest { id, ttl }).await?.into_inner())
    }

    pub async fn watch_stream(&self) -> WatchClient {
        self.watch_stream_with(false).await.unwrap()
    }

    pub async fn watch_stream_with(&self, requires_leader: bool) -> Result<WatchClient, Status> {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let stream = stream::poll_fn(move |context| receiver.poll_recv(context));
        let request = if requires_leader { with_leader(stream) } else { Request::new(stream) };
        Ok(WatchClient { requests, responses: self.watch().watch(request).await?.into_inner() })
    }
}

fn peer_url(member: usize) -> String {
    format!("http://{}:1", ["a", "b", "c"][member])
}

pub struct WatchClient {
    pub requests: mpsc::UnboundedSender<pb::WatchRequest>,
    pub responses: Streaming<pb::WatchResponse>,
}

impl WatchClient {
    pub fn send(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).unwrap();
    }

    pub async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created, "{response:?}");
        response
    }

    pub async fn next(&mut self) -> pb::WatchResponse {
        next(&mut self.responses).await.unwrap().unwrap()
    }
}

/// Returns the next message. Fails the test instead of waiting for ever.
pub async fn next<S: Stream + Unpin>(stream: &mut S) -> Option<S::Item> {
    tokio::time::timeout(PATIENCE, futures_util::StreamExt::next(stream)).await.unwrap()
}

pub fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

#[track_caller]
pub fn assert_fails<T: Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.unwrap_err();
    assert_eq!((status.code(), status.message()), (code, text));
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..pb::PutRequest::default() }
}

pub fn range(key: &str, end: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), range_end: bytes(end), ..pb::RangeRequest::default() }
}

pub fn delete(key: &str, end: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), range_end: bytes(end), prev_kv: true }
}

pub fn watch(key: &str, end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(end),
        ..pb::WatchCreateRequest::default()
    }
}

/// Returns a transaction without conditions.
pub fn txn(ops: impl IntoIterator<Item = request_op::Request>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..pb::TxnRequest::default() }
}
