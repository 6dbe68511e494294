//! The HTTP endpoints of etcd: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use metrics_exporter_prometheus::PrometheusHandle;
use quorate::Node;
use quorate_etcd::grpc;
use serde_json::json;

use crate::server::availability::Availability;

const JSON: &str = "application/json";

#[derive(Clone)]
struct HttpState {
    node: Arc<Node>,
    recorder: PrometheusHandle,
    availability: Arc<Availability>,
}

pub(crate) fn router(
    node: Arc<Node>,
    recorder: PrometheusHandle,
    availability: Arc<Availability>,
) -> Router {
    Router::new()
        .route("/health", get(health))
        .route("/livez", get(live))
        .route("/readyz", get(ready_for_clients))
        .route("/version", get(version))
        .route("/metrics", get(metrics))
        .with_state(HttpState { node, recorder, availability })
}

async fn health(State(state): State<HttpState>, uri: Uri) -> impl IntoResponse {
    let has = |parameter| uri.query().unwrap_or("").split('&').any(|it| it == parameter);
    let has_alarm = async || grpc::alarms(&state.node).await.is_ok_and(|it| !it.is_empty());
    let problem = if !has("exclude=NOSPACE") && has_alarm().await {
        Some("ALARM NOSPACE".to_owned())
    } else if has("serializable=true") {
        state.node.status().halted
    } else {
        state.check_ready().await
    };
    let (code, counter) = match problem {
        None => (StatusCode::OK, "etcd_server_health_success"),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "etcd_server_health_failures"),
    };
    metrics::counter!(counter).increment(1);
    let is_healthy = problem.is_none().to_string();
    let body = json!({ "health": is_healthy, "reason": problem.unwrap_or_default() });
    (code, [(CONTENT_TYPE, JSON)], body.to_string())
}

async fn live(State(state): State<HttpState>) -> impl IntoResponse {
    probe_response(state.node.status().halted)
}

async fn ready_for_clients(State(state): State<HttpState>) -> impl IntoResponse {
    probe_response(state.check_ready().await)
}

fn probe_response(problem: Option<String>) -> (StatusCode, String) {
    match problem {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n")),
    }
}

async fn version() -> impl IntoResponse {
    let body = json!({ "etcdserver": grpc::VERSION, "etcdcluster": grpc::CLUSTER_VERSION });
    ([(CONTENT_TYPE, JSON)], body.to_string())
}

async fn metrics(State(state): State<HttpState>) -> impl IntoResponse {
    let text = crate::prometheus::render(&state.recorder, &state.node).await;
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text)
}

impl HttpState {
    /// Returns why the member is not ready, or `None` if it is.
    async fn check_ready(&self) -> Option<String> {
        let problem = grpc::check_ready(&self.node).await.err();
        problem.or_else(|| (!self.availability.has_started()).then(|| "starting".to_owned()))
    }
}
