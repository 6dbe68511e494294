//! What each port serves. The HTTP APIs are translations that call the gRPC services.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::any;
use metrics_exporter_prometheus::PrometheusHandle;
use quorate::Node;
use quorate_etcd::{grpc, json, v2};

use super::access::BrowserAccess;
use super::availability::{Availability, filter_calls};
use crate::settings::{ServerSettings, Url};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortPurpose {
    GrpcAndHttp,
    Grpc,
    Http,
    Metrics,
}

impl PortPurpose {
    /// Returns all URLs on which the member listens for clients.
    pub(super) fn of_urls(settings: &ServerSettings) -> impl Iterator<Item = (Self, &Url)> {
        let clients = if settings.http_urls.is_empty() { Self::GrpcAndHttp } else { Self::Grpc };
        let lists = [
            (clients, &settings.client_urls),
            (Self::Http, &settings.http_urls),
            (Self::Metrics, &settings.metrics_urls),
        ];
        lists.into_iter().flat_map(|(purpose, urls)| urls.iter().map(move |url| (purpose, url)))
    }
}

pub(super) struct MemberRoutes {
    calls: Router,
    /// The probes, the version and the metrics.
    monitoring: Router,
    /// `monitoring`, and the HTTP APIs that are enabled.
    http: Router,
    access: BrowserAccess,
}

impl MemberRoutes {
    pub(super) fn new(
        node: &Node,
        settings: &ServerSettings,
        recorder: PrometheusHandle,
        availability: &Arc<Availability>,
    ) -> Self {
        let calls = grpc::router(node.clone(), settings.service, &settings.auth)
            .layer(from_fn_with_state(Arc::clone(availability), filter_calls));
        let monitoring = crate::http::router(node.clone(), recorder, Arc::clone(availability));
        // HAProxy's default health check is `OPTIONS /`. The CORS middleware that `of_port` adds to
        // these routes answers `OPTIONS` with 200. But on a port that also serves gRPC, a path
        // without a route goes to the gRPC fallback instead. So add a route for `/`. Other methods
        // still get 404.
        let mut http = monitoring.clone().route("/", any(StatusCode::NOT_FOUND));
        if settings.has_json_gateway {
            http = http.merge(json::router(calls.clone(), settings.service));
        }
        if let Some(settings) = &settings.v2 {
            http = http.merge(v2::router(calls.clone(), node.clone(), settings));
        }
        Self { calls, monitoring, http, access: settings.browser_access.clone() }
    }

    pub(super) fn of_port(&self, purpose: PortPurpose, has_tls: bool) -> Router {
        let http = || self.access.protect(self.http.clone(), has_tls);
        let routes = match purpose {
            PortPurpose::GrpcAndHttp => self.calls.clone().merge(http()),
            PortPurpose::Grpc => self.calls.clone(),
            PortPurpose::Http => http(),
            PortPurpose::Metrics => self.monitoring.clone(),
        };
        self.access.refuse_foreign_origins(routes)
    }
}
