//! The HTTP endpoints of etcd: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`.

use std::fmt::{self, Write};
use std::fs;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use quorate::members::MemberRole;
use quorate::{Node, Revision, Role};
use quorate_etcd::grpc;
use rustix::process::{Resource, getrlimit};
use serde_json::json;
use tokio::sync::watch;

use crate::recorder::PrometheusRecorder;

const JSON: &str = "application/json";

#[derive(Clone)]
struct HttpState {
    node: Arc<Node>,
    recorder: PrometheusRecorder,
    /// Whether the member admits clients.
    ready: watch::Receiver<bool>,
}

pub(crate) fn router(
    node: Arc<Node>,
    recorder: PrometheusRecorder,
    ready: watch::Receiver<bool>,
) -> Router {
    Router::new()
        .route("/health", get(health))
        .route("/livez", get(live))
        .route("/readyz", get(ready_for_clients))
        .route("/version", get(version))
        .route("/metrics", get(metrics))
        .with_state(HttpState { node, recorder, ready })
}

async fn health(State(state): State<HttpState>, uri: Uri) -> impl IntoResponse {
    let has = |parameter| uri.query().unwrap_or("").split('&').any(|it| it == parameter);
    let has_alarm = async || grpc::alarms(&state.node).await.is_ok_and(|it| !it.is_empty());
    let problem = if !has("exclude=NOSPACE") && has_alarm().await {
        Some("ALARM NOSPACE".to_owned())
    } else if has("serializable=true") {
        state.node.status().halted
    } else {
        state.check_quorum().await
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
    probe_response(state.check_quorum().await)
}

fn probe_response(problem: Option<String>) -> (StatusCode, String) {
    match problem {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(problem) => (StatusCode::SERVICE_UNAVAILABLE, format!("{problem}\n")),
    }
}

async fn version() -> impl IntoResponse {
    let body = json!({ "etcdserver": grpc::VERSION, "etcdcluster": cluster_version() });
    ([(CONTENT_TYPE, JSON)], body.to_string())
}

fn cluster_version() -> String {
    format!("{}.0", grpc::VERSION.rsplit_once('.').map_or(grpc::VERSION, |(minor, _)| minor))
}

async fn metrics(State(state): State<HttpState>) -> impl IntoResponse {
    let list = state.node.members().list_local().await;
    let own = list.ok().and_then(|it| it.members.into_iter().find(|it| it.id == state.node.id()));
    let is_learner = own.is_some_and(|member| member.role != MemberRole::Voter);
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = write_status(&mut text, &state.node, is_learner)
        .and_then(|()| write_process(&mut text))
        .and_then(|()| state.recorder.write(&mut text));
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text)
}

impl HttpState {
    /// Returns why the member cannot serve a linearizable read, or `None` if it can.
    async fn check_quorum(&self) -> Option<String> {
        if self.node.status().leader.is_none() || !*self.ready.borrow() {
            return Some("RAFT NO LEADER".to_owned());
        }
        self.node.store().get("health").await.err().map(|error| format!("RANGE ERROR:{error}"))
    }
}

/// Writes the status of the node with the names that the dashboards and alerts for etcd use.
fn write_status(out: &mut String, node: &Node, is_learner: bool) -> fmt::Result {
    let status = node.status();
    let gauges = [
        ("etcd_server_has_leader", status.leader.is_some().into()),
        ("etcd_server_is_leader", (status.role == Role::Leader).into()),
        ("etcd_server_is_learner", is_learner.into()),
        ("etcd_server_proposals_committed_total", status.commit.get()),
        ("etcd_server_proposals_applied_total", status.applied.get()),
        ("etcd_server_proposals_pending", status.pending_writes),
        ("etcd_server_quota_backend_bytes", status.quota_bytes),
        ("etcd_mvcc_db_total_size_in_bytes", status.data_bytes),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", status.data_bytes),
        ("etcd_debugging_mvcc_db_total_size_in_bytes", status.data_bytes),
        ("etcd_debugging_mvcc_keys_total", status.keys),
        ("etcd_debugging_mvcc_watcher_total", status.watchers),
        ("etcd_debugging_mvcc_current_revision", status.revision.get()),
        ("etcd_debugging_mvcc_compact_revision", status.compacted.map_or(0, Revision::get)),
    ];
    for (name, value) in gauges {
        writeln!(out, "# TYPE {name} gauge\n{name} {value}")?;
    }
    let name = "etcd_server_leader_changes_seen_total";
    writeln!(out, "# TYPE {name} counter\n{name} {}", status.leader_changes)?;
    let labels = [
        ("etcd_server_id", "server_id", format!("{:x}", status.id.get())),
        ("etcd_server_version", "server_version", grpc::VERSION.to_owned()),
        ("etcd_cluster_version", "cluster_version", cluster_version()),
    ];
    for (name, label, value) in labels {
        writeln!(out, "# TYPE {name} gauge\n{name}{{{label}=\"{value}\"}} 1")?;
    }
    Ok(())
}

/// Writes the metrics of the process, as far as the system has them.
fn write_process(out: &mut String) -> fmt::Result {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
    let resident_kib = resident.and_then(|text| text.trim().parse::<u64>().ok());
    let gauges = [
        ("process_resident_memory_bytes", resident_kib.map(|kib| kib << 10)),
        ("process_open_fds", fs::read_dir("/proc/self/fd").ok().map(|it| it.count() as u64)),
        ("process_max_fds", getrlimit(Resource::Nofile).current),
    ];
    for (name, value) in gauges {
        if let Some(value) = value {
            writeln!(out, "# TYPE {name} gauge\n{name} {value}")?;
        }
    }
    Ok(())
}
