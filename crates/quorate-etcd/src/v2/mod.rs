//! The v2 API of etcd, as a translation to the calls of the gRPC services.
//!
//! A file or a directory of v2 is an ordinary key, and an index is a revision. Each
//! change is one transaction, also the deletion after a TTL.
//!
//! These calls have no user, so the services refuse them while authentication is on.
//!
//! `interop/v2_differential.py` requires the same responses as from etcd 3.4, except in these
//! cases:
//!
//! - The name of an in-order key increases, but can differ from its index if writes overlap.
//! - A wait for a past index returns what a waiting client has seen.
//! - A path with `//`, `.` or `..` is resolved, not redirected. It has at most 4 KiB and 64 names.
//! - `;` in a form is a character, and `"`, `<` and `>` in a URL must be percent-encoded.
//! - A member without a quorum breaks the connection after error 300, so that clients try another
//!   member. A write that other writes overtake 100 times fails with error 300 too.
//! - Error 101 quotes 1 KiB of each value.
//! - At the quota, only deletions succeed, and waiting clients see each as `delete`.
//! - `/v2/stats` has only `self` and `leader`, without counters. `/v2/auth` only reports whether
//!   the authentication of v3 is on.

mod calls;
mod error;
mod expiry;
mod layout;
mod members;
mod read;
mod request;
mod response;
mod wait;
mod write;

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use futures_util::FutureExt;
use metrics::{counter, histogram};
use quorate::Node;
use tokio::time::Instant;

use self::calls::GrpcCalls;
use self::error::V2Error;
use self::layout::KeyLayout;
use self::request::KeysRequest;
use self::write::RetryQueues;
use crate::grpc::{ClientConnection, HttpBudget};

/// The prefix of all keys of the v2 API, unless a setting names another one.
pub const DEFAULT_PREFIX: &str = "/v2-api";

const KEYS_PATH: &str = "/v2/keys";

/// The settings of the v2 API.
#[derive(Clone, Debug)]
pub struct V2Settings {
    /// The prefix of all its keys. It must be the same on all members.
    pub prefix: String,
    /// The size of the largest write that the gRPC services accept.
    pub max_request_bytes: usize,
}

/// Returns the routes below `/v2/`, which send their calls to the gRPC services in `calls`.
///
/// Also starts the task that deletes expired keys, which ends when the routes are dropped. `node`
/// only provides its status.
pub fn router(calls: Router, node: Node, settings: &V2Settings) -> Router {
    let api = Arc::new(V2Api {
        calls,
        node,
        layout: KeyLayout::new(&settings.prefix),
        // URL encoding turns one byte of a value into up to three bytes.
        max_body_bytes: settings.max_request_bytes.saturating_mul(3),
        budget: HttpBudget::new(),
        retry_queues: RetryQueues::default(),
    });
    tokio::spawn(expiry::run(Arc::downgrade(&api)));
    members::routes()
        .route(KEYS_PATH, any(keys))
        .route("/v2/keys/", any(keys))
        .route("/v2/keys/{*path}", any(keys))
        .with_state(api)
}

/// What all requests share.
struct V2Api {
    calls: Router,
    node: Node,
    layout: KeyLayout,
    max_body_bytes: usize,
    budget: HttpBudget,
    retry_queues: RetryQueues,
}

/// The body of a response, with the index of the state that it describes.
struct IndexedJson {
    index: i64,
    json: Bytes,
}

/// Parses a request for keys, and returns the key of its file or directory with the default prefix.
///
/// Only the fuzz target calls it.
#[doc(hidden)]
pub fn requested_key(method: Method, uri: &Uri, form: &[u8]) -> Result<Bytes, StatusCode> {
    let request = KeysRequest::from_parts(method, uri, form).map_err(|error| error.status())?;
    Ok(KeyLayout::new(DEFAULT_PREFIX).nodes.key(&request.path))
}

async fn keys(State(api): State<Arc<V2Api>>, request: Request) -> Response {
    let method = request.method().clone();
    if ![Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE].contains(&method) {
        let allowed = [(header::ALLOW, "HEAD,GET,PUT,POST,DELETE")];
        return (StatusCode::METHOD_NOT_ALLOWED, allowed, "Method Not Allowed\n").into_response();
    }
    let calls = api.calls_for(&request);
    let result = match KeysRequest::parse(request, api.max_body_bytes).await {
        Ok(request) if request.is_wait() => Box::pin(api.wait(calls, request)).await,
        Ok(request) => Box::pin(api.execute(&calls, &request)).await,
        Err(error) => Err(error),
    };
    api.with_status_headers(result.into_response())
}

impl V2Api {
    /// Runs a read or a write, and counts it with the metrics of etcd.
    async fn execute(&self, calls: &GrpcCalls, request: &KeysRequest) -> Result<Response, V2Error> {
        let is_quorum_read = request.method == Method::GET && request.quorum;
        let method = if is_quorum_read { "QGET".to_owned() } else { request.method.to_string() };
        counter!("etcd_http_received_total", "method" => method.clone()).increment(1);
        let started_at = Instant::now();
        let result = match request.method {
            Method::GET | Method::HEAD => self.get(calls, request).await,
            _ => self.write(calls, request).await,
        };
        match &result {
            Ok(_) => histogram!("etcd_http_successful_duration_seconds", "method" => method)
                .record(started_at.elapsed()),
            Err(error) => {
                let code = error.status().as_str().to_owned();
                counter!("etcd_http_failed_total", "code" => code, "method" => method).increment(1);
            }
        }
        result
    }

    /// Waits until the JSON fits into the response memory budget, and returns it as a response.
    ///
    /// If it must wait, this drops the JSON, because many waiting responses would take much memory.
    /// It then calls `again` to rebuild the JSON.
    async fn respond<F: Future<Output = Result<IndexedJson, V2Error>>>(
        &self,
        calls: &GrpcCalls,
        status: StatusCode,
        IndexedJson { index, json }: IndexedJson,
        again: impl FnOnce(GrpcCalls) -> F,
    ) -> Result<Response, V2Error> {
        let reserve = |bytes| self.budget.reserve(&calls.connection, bytes);
        let bytes = json.len();
        if let Some(reservation) = reserve(bytes).now_or_never() {
            return Ok(json_response(status, index, reservation.send(json)));
        }

        drop(json);
        let mut reservation = reserve(bytes).await;
        // The reservation may hold this connection's whole share of the budget. So run `again` as a
        // separate connection. Otherwise its calls could wait forever for that reservation.
        let unshared = GrpcCalls::new(self.calls.clone(), ClientConnection::default());
        let IndexedJson { index, json } = again(unshared).await?;
        if json.len() > bytes + bytes / 8 {
            drop(reservation);
            reservation = reserve(json.len()).await;
        }
        Ok(json_response(status, index, reservation.send(json)))
    }

    fn calls_for(&self, request: &Request) -> GrpcCalls {
        let connection = request.extensions().get::<ClientConnection>();
        GrpcCalls::new(self.calls.clone(), connection.cloned().unwrap_or_default())
    }

    fn with_status_headers(&self, mut response: Response) -> Response {
        let status = self.node.status();
        let headers = response.headers_mut();
        let cluster = HeaderValue::try_from(format!("{:x}", status.cluster.get()));
        headers.insert("x-etcd-cluster-id", cluster.expect("digits are a valid header"));
        headers.insert("x-raft-index", status.raft.commit.get().into());
        headers.insert("x-raft-term", status.raft.term.get().into());
        response
    }
}

/// Returns the content type of a request without its parameters.
fn media_type(headers: &HeaderMap) -> &str {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    content_type.and_then(|text| text.split(';').next()).unwrap_or("").trim()
}

/// Returns a response with JSON, for the state at `index`.
fn json_response(status: StatusCode, index: i64, body: Body) -> Response {
    let mut response = (status, [(header::CONTENT_TYPE, "application/json")], body).into_response();
    response.headers_mut().insert("x-etcd-index", index.into());
    response
}

/// Returns the wall clock, in nanoseconds since 1970.
#[expect(clippy::disallowed_methods, reason = "the v2 API defines a TTL by the time of day")]
fn wall_clock_ns() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))
}
