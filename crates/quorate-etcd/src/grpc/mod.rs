//! The gRPC services of etcd, on top of the public API of a [`Node`].
//!
//! Each service has a file that converts requests to calls of the library, and their results back.
//! The services store no data of their own: alarms, client URLs, users and roles are replicated
//! [attributes](quorate::Store::attributes).
//!
//! These details differ from etcd 3.7.1:
//!
//! - `HashKV` fails for a compacted revision, where etcd remembers its last 10 compactions. `Hash`
//!   covers only the keys.
//! - `dbSize` is the size of the keys and values with their history.
//! - After three election timeouts without a quorum, a keep-alive or a `LeaseTimeToLive` fails
//!   immediately.
//! - The health check is `NOT_SERVING` while the member knows no Raft leader.
//! - A sorted `RangeStream` returns its result in one message.
//! - The comparisons `<` and `>` treat a stored lease id as unsigned.
//! - A message that is too large ends an open stream with `OutOfRange`.

mod alarm;
mod arrival;
mod auth;
mod budget;
mod cluster;
mod convert;
mod counters;
mod election;
mod error;
mod hash;
mod health;
mod kv;
mod leader;
mod lease;
mod local_call;
mod lock;
mod maintenance;
mod middleware;
mod range_stream;
mod sending;
pub mod snapshot;
mod txn;
mod watch;

/// The parts of the services that the tests use directly.
#[doc(hidden)]
pub mod parts {
    pub use super::arrival::limit_arrival;
    pub use super::auth::passwords::PasswordHasher;
    pub use super::auth::simple_token::TokenUses;
    pub use super::budget::{Reservation, ResponseBudget, ResponseClass, ResponseInFlight};
    pub use super::error::status;
}

use std::sync::Arc;
use std::time::Duration;

use quorate::{Node, Store};
use tokio::sync::Semaphore;
use tonic::service::Routes;

pub use self::alarm::{alarm_attribute, alarms};
use self::auth::Authenticator;
pub use self::auth::{
    AuthSettings, CertificateUser, JwtKeys, StartingMember, prepare_restored_users,
};
pub use self::budget::ClientConnection;
use self::budget::ResponseBudget;
pub use self::cluster::{advertised_peer_urls, is_learner, publish_client_urls};
use self::error::EtcdError;
pub(crate) use self::error::lacks_user;
use self::hash::KeyHasher;
pub use self::health::check_ready;
pub use self::leader::visible_leader;
pub(crate) use self::local_call::{LocalCall, MessageParts};
pub(crate) use self::sending::{HttpBudget, encode, on_other_thread};
use crate::proto::etcdserverpb::{
    ResponseHeader, auth_server, cluster_server, kv_server, lease_server, maintenance_server,
    watch_server,
};
use crate::proto::health::health_server;
use crate::proto::v3electionpb::election_server;
use crate::proto::v3lockpb::lock_server;

/// The version of etcd whose API the services offer.
///
/// kubeadm 1.34 requires 3.5.24 or later.
pub const VERSION: &str = "3.6.5";

/// The version of the cluster and its storage, which has only the first two numbers of [`VERSION`].
pub const CLUSTER_VERSION: &str = "3.6.0";

/// The size of the prefix of a gRPC message: a flag for compression, and the length.
pub const PREFIX_BYTES: usize = 5;

/// The bytes by which a message may exceed `max_request_bytes` and still be decoded. A larger
/// message is refused without being read.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;

/// The number of snapshots that clients can download at a time. Each needs a thread.
const MAX_DOWNLOADS: usize = 4;

/// The response to a call, or its error.
type RpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

/// The limits and intervals of the services.
#[derive(Clone, Copy, Debug)]
pub struct ServiceSettings {
    /// The size of the largest write. The limit of the node must be 4 KiB higher.
    pub max_request_bytes: usize,
    /// The length of the longest list in a transaction. The limit of the node must be 2 higher.
    pub max_txn_ops: usize,
    /// The time between progress notifications, for watchers that request them.
    pub progress_interval: Duration,
    /// The election timeout of the node, which determines the shortest TTL of a lease.
    pub election_timeout: Duration,
    /// Whether the metrics contain the durations of calls. They include the wait for a lock.
    pub records_durations: bool,
}

impl ServiceSettings {
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES)
    }
}

/// Returns the routes of all services.
///
/// Any other gRPC call fails with `Unimplemented`, and any other HTTP request with status 404.
/// The responses share a memory budget: see [`ClientConnection`]. This starts a task of the
/// runtime, which ends with the routes.
pub fn router(node: Node, settings: ServiceSettings, auth: &AuthSettings) -> axum::Router {
    counters::register();
    let services = Arc::new(Services {
        store: node.store(),
        node: node.clone(),
        settings,
        auth: Arc::new(Authenticator::start(node.clone(), auth)),
        budget: ResponseBudget::default(),
        downloads: Arc::new(Semaphore::new(MAX_DOWNLOADS)),
        hasher: KeyHasher::default(),
    });
    let limit = settings.max_message_bytes();
    let mut routes = Routes::builder();
    macro_rules! serve {
        ($($server:ty),+) => {$(
            let server = <$server>::from_arc(Arc::clone(&services));
            routes.add_service(server.max_decoding_message_size(limit));
        )+};
    }
    serve!(
        kv_server::KvServer<_>,
        watch_server::WatchServer<_>,
        lease_server::LeaseServer<_>,
        lock_server::LockServer<_>,
        election_server::ElectionServer<_>,
        cluster_server::ClusterServer<_>,
        maintenance_server::MaintenanceServer<_>,
        auth_server::AuthServer<_>,
        health_server::HealthServer<_>
    );
    middleware::wrap(routes.routes().into_axum_router(), node, settings.records_durations)
}

/// Implements all services.
struct Services {
    node: Node,
    /// The unrestricted store. A call of a client uses the store in its `UserRights` instead.
    store: Store,
    settings: ServiceSettings,
    auth: Arc<Authenticator>,
    budget: ResponseBudget,
    /// Limits the threads that write snapshots.
    downloads: Arc<Semaphore>,
    hasher: KeyHasher,
}

impl Services {
    /// Returns the header of a response that has no revision of its own.
    fn current_header(&self) -> Result<Option<ResponseHeader>, EtcdError> {
        Ok(convert::header(self.store.header()?))
    }

    /// Fails if a write is larger than `max_request_bytes`.
    fn check_size(&self, request: &impl prost::Message) -> Result<(), EtcdError> {
        if request.encoded_len() > self.settings.max_request_bytes {
            return Err(EtcdError::RequestTooLarge);
        }
        Ok(())
    }
}
