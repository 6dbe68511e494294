//! The HTTP endpoints of etcd: `/health`, `/livez`, `/readyz`, `/version` and `/metrics`.
//!
//! A member whose disk is full fails `/health` and `/readyz` if a quorum has room, so that a
//! balancer avoids it. `/health?exclude=NOSPACE` and `/readyz?exclude=disk_space` ignore that.
//! The alarm `CORRUPT` fails both too, but stops no writes, and cannot be raised or disarmed by
//! hand.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use axum::routing::get;
use metrics::Counter;
use metrics_exporter_prometheus::PrometheusHandle;
use quorate::Node;
use quorate::members::MemberState;
use quorate_etcd::grpc;
use serde_json::json;

use crate::server::availability::Availability;

const JSON: &str = "application/json";

#[derive(Clone)]
struct HttpState {
    node: Node,
    recorder: PrometheusHandle,
    availability: Arc<Availability>,
    /// The counters of the results of `/health`, which start at 0 as in etcd.
    health_successes: Counter,
    health_failures: Counter,
}

pub(crate) fn router(
    node: Node,
    recorder: PrometheusHandle,
    availability: Arc<Availability>,
) -> Router {
    Router::new()
        .route("/health", get(health))
        .merge(probe_routes("livez", &[HealthCheck::SerializableRead]))
        .merge(probe_routes("readyz", &HealthCheck::ALL))
        .route("/version", get(version))
        .route("/metrics", get(metrics))
        .with_state(HttpState {
            node,
            recorder,
            availability,
            health_successes: metrics::counter!("etcd_server_health_success"),
            health_failures: metrics::counter!("etcd_server_health_failures"),
        })
}

async fn health(State(state): State<HttpState>, uri: Uri) -> impl IntoResponse {
    let has_alarm = async || grpc::alarms(&state.node).await.is_ok_and(|alarms| !alarms.is_empty());
    let is_corrupt = state.node.status().checks.divergence_alarm;
    let needs_space = !has_parameter(&uri, "exclude", Some("NOSPACE"));
    let problem = if is_corrupt && !has_parameter(&uri, "exclude", Some("CORRUPT")) {
        Some("ALARM CORRUPT".to_owned())
    } else if needs_space && has_alarm().await {
        Some("ALARM NOSPACE".to_owned())
    } else if has_parameter(&uri, "serializable", Some("true")) {
        state.node.status().halted
    } else if needs_space && state.node.has_room_only_elsewhere() {
        // Liveness probes are serializable. They must pass, because a restart frees no space.
        Some("ALARM NOSPACE".to_owned())
    } else {
        state.check_ready().await
    };
    let (code, counter) = match problem {
        None => (StatusCode::OK, &state.health_successes),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, &state.health_failures),
    };
    counter.increment(1);
    let is_healthy = problem.is_none().to_string();
    let body = json!({ "health": is_healthy, "reason": problem.unwrap_or_default() });
    (code, [(CONTENT_TYPE, JSON)], body.to_string())
}

/// Returns the route `/PROBE`, which runs all `checks`, and a route `/PROBE/NAME` for each check.
fn probe_routes(probe: &'static str, checks: &'static [HealthCheck]) -> Router<HttpState> {
    let route = |checks| get(move |State(state), uri| run_probe(state, uri, probe, checks));
    let mut router = Router::new().route(&format!("/{probe}"), route(checks));
    for check in checks {
        router =
            router.route(&format!("/{probe}/{}", check.name()), route(std::slice::from_ref(check)));
    }
    router
}

async fn run_probe(
    state: HttpState,
    uri: Uri,
    probe: &'static str,
    checks: &'static [HealthCheck],
) -> (StatusCode, String) {
    let mut report = String::new();
    let mut has_failed = false;
    for check in checks {
        let name = check.name();
        if has_parameter(&uri, "exclude", Some(name)) {
            continue;
        }
        let problem = state.run_check(*check).await;
        let status = if problem.is_some() { "error" } else { "success" };
        let labels = [("type", probe), ("name", name), ("status", status)];
        metrics::counter!("etcd_server_healthchecks_total", &labels).increment(1);
        metrics::gauge!("etcd_server_healthcheck", &labels[..2]).set(u8::from(problem.is_none()));
        has_failed |= problem.is_some();
        report += &match problem {
            Some(problem) => format!("[-]{name} failed: {problem}\n"),
            None => format!("[+]{name} ok\n"),
        };
    }
    if has_failed {
        return (StatusCode::SERVICE_UNAVAILABLE, report);
    }
    let details = if has_parameter(&uri, "verbose", None) { &report } else { "" };
    (StatusCode::OK, format!("{details}ok\n"))
}

/// Returns whether the query has the parameter `name`, with `value` if that is given.
fn has_parameter(uri: &Uri, name: &str, value: Option<&str>) -> bool {
    uri.query().unwrap_or("").split('&').any(|parameter| {
        let (found_name, found_value) = parameter.split_once('=').unwrap_or((parameter, ""));
        found_name == name && value.is_none_or(|value| found_value == value)
    })
}

async fn version() -> impl IntoResponse {
    let server = grpc::VERSION;
    let cluster = grpc::CLUSTER_VERSION;
    // Keep etcd's field order, because scripts extract the fields by position.
    let body =
        format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{cluster}"}}"#);
    ([(CONTENT_TYPE, JSON)], body)
}

async fn metrics(State(state): State<HttpState>) -> impl IntoResponse {
    let text = crate::prometheus::render(&state.recorder, &state.node).await;
    ([(CONTENT_TYPE, "text/plain; version=0.0.4")], text)
}

/// The checks of `/livez` and `/readyz` in etcd 3.6, and `DiskSpace`.
#[derive(Clone, Copy)]
enum HealthCheck {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// etcd has no such check, because a full disk ends its process.
    DiskSpace,
}

impl HealthCheck {
    const ALL: [Self; 5] = [
        Self::DataCorruption,
        Self::SerializableRead,
        Self::LinearizableRead,
        Self::NonLearner,
        Self::DiskSpace,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
            Self::DiskSpace => "disk_space",
        }
    }
}

impl HttpState {
    /// Returns why a check fails, or `None` if it passes.
    async fn run_check(&self, check: HealthCheck) -> Option<String> {
        match check {
            HealthCheck::DataCorruption if self.node.status().checks.divergence_alarm => {
                Some("alarm activated: CORRUPT".to_owned())
            }
            HealthCheck::DataCorruption => (self.node.status().state == MemberState::Healing)
                .then(|| "the member is recovering its data from its peers".to_owned()),
            HealthCheck::SerializableRead => self.node.status().halted,
            HealthCheck::LinearizableRead => self.check_ready().await,
            HealthCheck::NonLearner => {
                grpc::is_learner(&self.node).await.then(|| "the member is a learner".to_owned())
            }
            HealthCheck::DiskSpace => {
                let is_full = self.node.has_room_only_elsewhere();
                is_full.then(|| "the disk of the member is full".to_owned())
            }
        }
    }

    /// Returns why the member is not ready, or `None` if it is.
    async fn check_ready(&self) -> Option<String> {
        match grpc::check_ready(&self.node).await {
            Err(problem) => Some(problem),
            Ok(()) if !self.availability.has_started() => Some("starting".to_owned()),
            Ok(()) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use axum::http::Request;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use quorate::LocalCluster;
    use quorate::internals::disk::MemoryDisk;
    use tower::ServiceExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// DUR-45
    #[tokio::test]
    async fn a_full_member_is_live_but_not_ready() {
        let cluster = LocalCluster::new(3, |_, config| config.segment_bytes(4 << 20)).unwrap();
        let disks = [(); 3].map(|()| MemoryDisk::new());
        for (member, disk) in disks.iter().enumerate() {
            let config = cluster.config(member).vfs(Arc::new(disk.clone()));
            cluster.start_with(member, config).await.unwrap();
        }
        cluster.wait_ready(TIMEOUT).await.unwrap();
        let node = cluster.node(2).unwrap();
        disks[2].set_capacity(Some(disks[2].used() + (12 << 20)));
        while node.store().put("k", vec![0; 64 << 10]).await.is_ok() {}

        let availability = Arc::new(Availability::new(node.clone()));
        availability.start();
        let routes = router(node, PrometheusBuilder::new().build_recorder().handle(), availability);
        for (path, status) in [
            ("/readyz", 503),
            ("/health", 503),
            ("/readyz?exclude=disk_space", 200),
            ("/health?exclude=NOSPACE", 200),
            ("/health?serializable=true", 200),
            ("/livez", 200),
        ] {
            let request = Request::get(path).body(Body::empty()).unwrap();
            assert_eq!(routes.clone().oneshot(request).await.unwrap().status(), status, "{path}");
        }
    }
}
