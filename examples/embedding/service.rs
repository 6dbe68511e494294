//! The service itself: a handler with a lock, a scheduler, and the health check.

use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use quorate::election::Leadership;
use quorate::{ErrorKind, Node, WriteOutcome};
use tokio::sync::watch;
use tonic::Status;
use tonic_prost::ProstCodec;

const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const READY_TIMEOUT: Duration = Duration::from_millis(500);
const SCHEDULER_INTERVAL: Duration = Duration::from_millis(250);

/// The values of `grpc.health.v1.HealthCheckResponse.ServingStatus`.
const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;

/// Returns the routes for callers. They pass `requests`, which can refuse them.
pub fn routes(node: &Node, requests: &Requests) -> Router {
    Router::new()
        .route("/billing.Invoices/Next", unary(node, next_invoice))
        .route("/grpc.health.v1.Health/Check", unary(node, check_health))
        .route_layer(middleware::from_fn_with_state(requests.clone(), admit))
}

async fn next_invoice(node: Node, customer: u64) -> quorate::Result<u64> {
    let name = format!("customer/{customer}");
    let counters = node.store().typed::<u64>();
    let guard = node.store().lock(&name).acquire().timeout(LOCK_TIMEOUT).await?;
    let number = counters.get(&name).await?.map_or(0, |last| last.value) + 1;
    guard.release().then(counters.put(&name, number)).await?;
    Ok(number)
}

async fn check_health(node: Node, (): ()) -> quorate::Result<i32> {
    Ok(if node.check_readiness(READY_TIMEOUT).await.is_ok() { SERVING } else { NOT_SERVING })
}

pub async fn run_scheduler(leader: Leadership) -> quorate::Result<()> {
    let runs = leader.store().typed::<u64>();
    while !leader.is_stopping() {
        let run = runs.get("last-run").await?.map_or(0, |last| last.value) + 1;
        runs.put("last-run", run).await?;
        tracing::info!(run, "the scheduler has run");
        // Wait for the next run, but hand over immediately in a stop.
        let _ = tokio::time::timeout(SCHEDULER_INTERVAL, leader.stopping()).await;
    }
    Ok(())
}

/// The running requests of callers. Each holds a receiver, which says whether they are draining.
#[derive(Clone, Default)]
pub struct Requests(watch::Sender<bool>);

impl Requests {
    /// Refuses new requests, and waits until the running ones have finished.
    pub async fn drain(&self) {
        self.0.send_replace(true);
        self.0.closed().await;
    }
}

async fn admit(State(requests): State<Requests>, request: Request, next: Next) -> Response {
    let is_draining = requests.0.subscribe();
    if *is_draining.borrow() {
        return Status::unavailable("the replica is stopping").into_http();
    }
    // Without a limit, a caller that never sends its body would hold up each stop.
    let response = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
    response.unwrap_or_else(|_| Status::deadline_exceeded("the request took too long").into_http())
}

/// Turns a function into a gRPC method, as the code that tonic generates from a `.proto` file does.
fn unary<In, Out, F>(node: &Node, handler: fn(Node, In) -> F) -> MethodRouter
where
    In: prost::Message + Default + 'static,
    Out: prost::Message + 'static,
    F: Future<Output = quorate::Result<Out>> + Send + 'static,
{
    let node = node.clone();
    let service = tower::service_fn(move |request: tonic::Request<In>| {
        let result = handler(node.clone(), request.into_inner());
        async { result.await.map(tonic::Response::new).map_err(|error| status_of(&error)) }
    });
    post(async move |request: Request| {
        tonic::server::Grpc::new(ProstCodec::default()).unary(service, request).await
    })
}

fn status_of(error: &quorate::Error) -> Status {
    // The text names members and locks, so it goes to the log and not to the caller.
    tracing::warn!(%error, "a request has failed");
    let has_ended = matches!(error.kind(), ErrorKind::Closed | ErrorKind::Halted);
    match error {
        _ if error.outcome() == WriteOutcome::Unknown => Status::unknown("the outcome is unknown"),
        _ if error.is_contended() => Status::aborted("the customer is busy"),
        _ if error.is_transient() || has_ended => Status::unavailable("the store is unavailable"),
        _ => Status::internal("the store has failed"),
    }
}
