//! HTTP routes with probes for a supervisor, and a dashboard for an operator. Needs the feature
//! `http`.
//!
//! The routes only read. The probes need no login, and the address of the dashboard contains a
//! secret. The [guide](quorate::guides::administration#the-dashboard-and-the-probes) lists them.
//!
//! ```no_run
//! # fn example(node: quorate::Node) -> std::io::Result<()> {
//! // The probes are on port 8080. `quorate dashboard` prints the URL of the dashboard.
//! let _http = quorate_tcp::http::serve(&node, "0.0.0.0:8080", "127.0.0.1:8081")?;
//! # Ok(())
//! # }
//! ```

mod listener;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use quorate::Node;
use quorate::admin::{Monitor, Overview};
use tokio::sync::Mutex;
use tokio::time::Instant;

pub use self::listener::{HttpListener, serve};

const READY_TIMEOUT: Duration = Duration::from_secs(1);

/// All requests within this time share one overview.
const OVERVIEW_LIFETIME: Duration = Duration::from_secs(1);

/// The content security policy: the page may load nothing from other hosts, and run no inline
/// script.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                              connect-src 'self'; frame-ancestors 'none'; base-uri 'none'";

/// Returns the routes `/live`, `/ready` and `/ready/member`, for a server of your own.
///
/// ```no_run
/// # fn example(node: quorate::Node, own: axum::Router) {
/// let routes = own.merge(quorate_tcp::http::probes(&node));
/// # }
/// ```
pub fn probes<S: Clone + Send + Sync + 'static>(node: &Node) -> Router<S> {
    probes_with(node, || None)
}

/// Like [`probes`], but `/ready` also fails while `obstacle` returns a body for it.
///
/// `/ready/member` ignores `obstacle`, so that a rollback can tell whether the member works.
pub(crate) fn probes_with<S: Clone + Send + Sync + 'static>(
    node: &Node,
    obstacle: impl Fn() -> Option<String> + Clone + Send + Sync + 'static,
) -> Router<S> {
    let ready_unless_held = get(async move |monitor: State<Monitor>| match obstacle() {
        Some(text) => unavailable(text),
        None => ready(monitor).await.into_response(),
    });
    let routes = Router::new().route("/live", get(live)).route("/ready", ready_unless_held);
    routes.route("/ready/member", get(ready)).with_state(node.monitor())
}

/// Returns the routes of the dashboard and of its JSON, for a server of your own.
///
/// These routes have no secret, so put them behind your login. A loopback address alone does not
/// keep out the other users of the machine. The JSON can change in any release.
///
/// ```no_run
/// # fn example(node: quorate::Node, behind_login: axum::Router) {
/// let routes = behind_login.nest("/store", quorate_tcp::http::overview(&node));
/// # }
/// ```
pub fn overview<S: Clone + Send + Sync + 'static>(node: &Node) -> Router<S> {
    let file = |kind, text: &'static str| get(async move || respond(kind, text.into()));
    Router::new()
        .route("/overview", file("text/html; charset=utf-8", include_str!("overview.html")))
        .route("/overview.css", file("text/css", include_str!("overview.css")))
        .route("/overview.js", file("text/javascript", include_str!("overview.js")))
        .route("/overview.json", get(overview_json))
        .with_state(OverviewCache { monitor: node.monitor(), last: Arc::default() })
}

async fn live(State(monitor): State<Monitor>) -> (StatusCode, &'static str) {
    match monitor.status().halted {
        None => (StatusCode::OK, "live\n"),
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "halted: see the log\n"),
    }
}

async fn ready(State(monitor): State<Monitor>) -> (StatusCode, &'static str) {
    match monitor.check_readiness(READY_TIMEOUT).await {
        Ok(()) => (StatusCode::OK, "ready\n"),
        // Do not return the reason: it names other members, and anyone can reach this route.
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "not ready: see `quorate status`\n"),
    }
}

/// The JSON of an overview, or why there is none.
type OverviewJson = Result<Bytes, String>;

#[derive(Clone)]
struct OverviewCache {
    monitor: Monitor,
    last: Arc<Mutex<Option<CachedOverview>>>,
}

struct CachedOverview {
    json: OverviewJson,
    expires_at: Instant,
}

async fn overview_json(State(OverviewCache { monitor, last }): State<OverviewCache>) -> Response {
    let mut last = last.lock_owned().await;
    // Compute the overview in a task that owns the lock. The task continues if the request is
    // dropped, so only one overview is computed at a time.
    let refresh = tokio::spawn(async move {
        if let Some(cached) = &*last
            && Instant::now() < cached.expires_at
        {
            return cached.json.clone();
        }
        let json = match monitor.overview().await {
            Ok(overview) => {
                to_json(&overview, monitor.wall_time_ms()).map_err(|error| error.to_string())
            }
            Err(error) => Err(error.to_string()),
        };
        let expires_at = Instant::now() + OVERVIEW_LIFETIME;
        *last = Some(CachedOverview { json: json.clone(), expires_at });
        json
    });
    match refresh.await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(json) => respond("application/json", json),
        Err(reason) => unavailable(reason),
    }
}

fn unavailable(reason: String) -> Response {
    let text = respond("text/plain; charset=utf-8", reason.into());
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}

/// Encodes an overview, and adds the time and the arguments for the commands of the page.
fn to_json(overview: &Overview, now_ms: u64) -> serde_json::Result<Bytes> {
    let mut json = serde_json::to_value(overview)?;
    // The clock of a browser can be wrong, so the page compares due times with this one.
    json["now_ms"] = now_ms.into();
    for (position, queue) in overview.queues.iter().enumerate() {
        json["queues"][position]["cli_arguments"] = queue.cli_arguments().into();
    }
    serde_json::to_vec(&json).map(Bytes::from)
}

fn respond(content_type: &'static str, body: Bytes) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        // The address of the page contains the secret.
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, body).into_response()
}

#[cfg(test)]
pub(crate) mod tests;
