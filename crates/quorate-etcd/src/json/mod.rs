//! The JSON gateway: `POST /v3/SERVICE/CALL` with the messages of the gRPC API as JSON.
//!
//! The gateway implements no call. It converts a request to gRPC, passes it to the services in this
//! process, and converts their response. The conversion follows the descriptors of the `.proto`
//! files, so a new call needs only a row in `ROUTES`.
//!
//! The gateway therefore shares all surrounding logic with gRPC: the readiness check, the limits,
//! the alarm, the budget for responses and the metrics. Generated `serde` code with direct calls of
//! the services would save one encoding in each direction, but would need thousands of generated
//! lines and a second copy of the middleware. The cost is memory: while a large range is converted,
//! it takes several times the bytes that it has reserved.
//!
//! `interop/json_differential.py` requires the same responses as from etcd 3.5, except in these
//! cases:
//!
//! - An unknown name of an enumeration is an error, and the text of an error about JSON differs.
//! - The request of a stream is served before its HTTP/1.1 body ends.
//! - The header of a nested transaction is complete.
//! - A request with two errors can report the other one.
//! - A negative revision of a read in a transaction means the newest one.
//! - A put within a deletion without an end, or within a deletion of a later nested transaction, is
//!   a duplicate key.

mod dialects;
mod request;
mod response;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, Method};
use axum::response::Response;
use axum::routing::any;
use futures_util::stream::{self, StreamExt};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use self::request::RequestReader;
// The fuzz target uses these items.
#[doc(hidden)]
pub use self::request::{ObjectScan, to_grpc};
use self::response::ResponseReader;
use crate::grpc::{CertificateUser, LocalCall, ServiceSettings};
use crate::proto::DESCRIPTORS;
use crate::request_body::RequestBody;

/// The path of each call after `/v3/`, and its path in gRPC.
#[doc(hidden)]
pub const ROUTES: &[(&str, &str)] = &[
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// The path of an etcd call that this program does not support.
const UNSUPPORTED: &str = "maintenance/downgrade";

/// An HTTP header with this prefix is passed to the gRPC call as metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// A message above this size is converted on a blocking thread. The runtime's threads must stay
/// free for member heartbeats and lease renewals.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// Returns the routes below `/v3/` and `/v3beta/`. `calls` serves the gRPC API.
pub fn router(calls: Router, settings: ServiceSettings) -> Router {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the descriptors are generated");
    let routes = ROUTES.iter().map(|&(name, path)| {
        let method = find_method(&pool, path).expect("each route names a call");
        (name, GatewayRoute { path, method })
    });
    let gateway = JsonGateway {
        calls,
        routes: routes.collect(),
        // Allow twice the gRPC limit, because Base64 makes data a third larger. The services apply
        // the exact limit to the decoded message.
        max_request_bytes: settings.max_message_bytes().saturating_mul(2),
        parsing: Arc::new(Semaphore::new(1)),
    };
    Router::new()
        .route("/v3/{*call}", any(handle))
        .route("/v3beta/{*call}", any(handle))
        .with_state(Arc::new(gateway))
}

fn find_method(pool: &DescriptorPool, path: &str) -> Option<MethodDescriptor> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    pool.get_service_by_name(service)?.methods().find(|method| method.name() == name)
}

struct JsonGateway {
    calls: Router,
    routes: HashMap<&'static str, GatewayRoute>,
    /// The maximum size of one request's JSON text.
    max_request_bytes: usize,
    /// Allows parsing only one large request at a time, because parsed JSON can be far larger than
    /// its text.
    parsing: Arc<Semaphore>,
}

/// The gRPC call behind one path of the gateway.
struct GatewayRoute {
    path: &'static str,
    method: MethodDescriptor,
}

async fn handle(State(gateway): State<Arc<JsonGateway>>, request: Request) -> Response {
    gateway.translate(request).await.unwrap_or_else(|status| response::unary_error(&status))
}

impl JsonGateway {
    async fn translate(&self, request: Request) -> Result<Response, Status> {
        let (head, body) = request.into_parts();
        let GatewayRoute { path, method } = self.route(&head)?;
        let deadline = deadline_of(&head.headers)?;
        let body = RequestBody::new(body, self.max_request_bytes);
        let requests = RequestReader::new(body, method.input(), Arc::clone(&self.parsing));
        let request = grpc_request(head, within(deadline, grpc_body(requests, method)).await?);
        let call = within(deadline, LocalCall::start(self.calls.clone(), path, request)).await;
        let responses = call.map(|call| ResponseReader { call, message: method.output() });
        if method.is_server_streaming() {
            return Ok(response::stream(responses, deadline).await);
        }
        response::unary(responses?).await
    }

    fn route(&self, head: &Parts) -> Result<&GatewayRoute, Status> {
        let path = head.uri.path();
        let name = path.splitn(3, '/').nth(2).unwrap_or_default();
        match self.routes.get(name) {
            Some(route) if head.method == Method::POST => Ok(route),
            Some(_) => Err(Status::unimplemented("Method Not Allowed")),
            None if name == UNSUPPORTED => {
                Err(Status::unimplemented(format!("quorate-etcd does not support {path}")))
            }
            None => Err(Status::not_found("Not Found")),
        }
    }
}

async fn grpc_body(mut requests: RequestReader, method: &MethodDescriptor) -> Result<Body, Status> {
    if !method.is_client_streaming() {
        return Ok(Body::from(requests.only_message().await?));
    }
    let Some(first) = requests.next_message().await? else { return Ok(Body::empty()) };
    // As in etcd, if a later message is invalid, the request stream just ends there. The
    // response stream continues.
    let others = stream::unfold(requests, async |mut requests| {
        Some((requests.next_message().await.ok()??, requests))
    });
    Ok(Body::from_stream(stream::iter([first]).chain(others).map(Ok::<_, Infallible>)))
}

fn grpc_request(head: Parts, body: Body) -> Request {
    let mut request = Request::new(body);
    // Keep the extensions: they hold the connection's share of the response memory budget.
    *request.extensions_mut() = head.extensions;
    // A browser presents its certificate even when another site's page makes the request. So a
    // request with an `Origin` header must not run as the certificate's user.
    if head.headers.contains_key(ORIGIN) {
        request.extensions_mut().remove::<CertificateUser>();
    }
    if let Some(token) = head.headers.get(AUTHORIZATION) {
        request.headers_mut().insert(AUTHORIZATION, token.clone());
    }
    for (name, value) in &head.headers {
        let name = name.as_str().strip_prefix(METADATA_PREFIX).map(HeaderName::try_from);
        if let Some(Ok(name)) = name {
            request.headers_mut().append(name, value.clone());
        }
    }
    request
}

/// Computes the deadline from the `Grpc-Timeout` header, which has up to eight digits and a unit.
#[doc(hidden)]
pub fn deadline_of(headers: &HeaderMap) -> Result<Option<Instant>, Status> {
    let Some(value) = headers.get("grpc-timeout") else { return Ok(None) };
    let parse = || {
        let (unit, digits) = value.as_bytes().split_last().filter(|_| value.len() <= 9)?;
        let unit = match unit {
            b'H' => Duration::from_secs(3_600),
            b'M' => Duration::from_secs(60),
            b'S' => Duration::from_secs(1),
            b'm' => Duration::from_millis(1),
            b'u' => Duration::from_micros(1),
            b'n' => Duration::from_nanos(1),
            _ => return None,
        };
        unit.checked_mul(str::from_utf8(digits).ok()?.parse().ok()?)
    };
    let invalid = || format!("grpc-timeout is {value:?}: it must be a time such as 5S or 200m");
    let timeout = parse().ok_or_else(|| Status::invalid_argument(invalid()))?;
    Ok(Instant::now().checked_add(timeout))
}

async fn within<T>(
    deadline: Option<Instant>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let Some(deadline) = deadline else { return work.await };
    let exceeded = |_| Status::deadline_exceeded("context deadline exceeded");
    timeout_at(deadline, work).await.map_err(exceeded)?
}
