//! Serves the routes on two ports: the probes for anyone, and the dashboard for an operator.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use quorate::{Escaped, Node};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{overview, probes};
use crate::clients::bind;
use crate::connection_limit::ConnectionLimit;
use crate::logging::log_event;
use crate::runtime::ChosenRuntime;
use crate::scoped_task::ScopedTask;

/// The maximum number of connections per port.
const MAX_CONNECTIONS: usize = 64;

/// A connection carries one request, and ends after this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a request's head (its request line and headers).
const MAX_BUFFER_BYTES: usize = 32 << 10;

/// The pause after a failure to accept, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves the probes on one address, and the dashboard on another, on threads of this crate.
///
/// The [URL](HttpListener::dashboard_url) of the dashboard contains a secret, so it is not logged:
/// `quorate dashboard` prints it. The first call stores the secret in the node's data directory,
/// and blocks for that write.
///
/// On a loopback address, the dashboard answers only requests for `localhost` or an IP address.
///
/// ```no_run
/// # fn example(node: quorate::Node) -> std::io::Result<()> {
/// let _http = quorate_tcp::http::serve(&node, "0.0.0.0:9000", "127.0.0.1:9001")?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
///
/// Fails if an address cannot be bound, or the threads cannot start.
pub fn serve(
    node: &Node,
    probes_address: impl ToSocketAddrs,
    dashboard_address: impl ToSocketAddrs,
) -> io::Result<HttpListener> {
    let runtime = ChosenRuntime::new()?;
    let _context = runtime.handle.enter();
    let explain = |what: &str, error: io::Error| {
        io::Error::new(error.kind(), format!("cannot bind the address of the {what}: {error}"))
    };
    let public = bind(probes_address).map_err(|error| explain("probes", error))?;
    let private = bind(dashboard_address).map_err(|error| explain("dashboard", error))?;
    let http = HttpListener::new(node, &runtime, public, private, probes(node))?;
    let member = node.status().name;
    let dashboard = http.hint();
    log_event(|| {
        tracing::info!(member, dashboard = %Escaped(&dashboard), "the dashboard is listening");
    });
    Ok(http)
}

/// The ports of [`serve`]. Dropping this closes them.
#[must_use = "if unused, the ports are closed immediately"]
pub struct HttpListener {
    probes_address: SocketAddr,
    dashboard_address: SocketAddr,
    dashboard_url: Arc<String>,
    _tasks: [ScopedTask; 2],
    _runtime: ChosenRuntime,
}

impl HttpListener {
    /// Serves `probes` on `public`, and the dashboard on `private`. Both belong to `runtime`.
    pub(crate) fn new(
        node: &Node,
        runtime: &ChosenRuntime,
        public: TcpListener,
        private: TcpListener,
        probes: Router,
    ) -> io::Result<Self> {
        let probes_address = public.local_addr()?;
        let dashboard_address = private.local_addr()?;
        let origin = format!("http://{}", browsable(dashboard_address));
        let published =
            node.monitor().publish_dashboard(&|secret| format!("{origin}/{secret}/overview"));
        let dashboard_url = published.map_err(io::Error::other)?;
        let prefix = dashboard_url.trim_start_matches(&origin).trim_end_matches("/overview");
        let mut dashboard = Router::new().nest(prefix, overview(node)).fallback(ask_for_secret);
        if dashboard_address.ip().is_loopback() {
            dashboard = dashboard.layer(from_fn(check_host));
        }
        let tasks = [(public, probes), (private, dashboard)]
            .map(|(listener, routes)| ScopedTask::spawn(&runtime.handle, accept(listener, routes)));
        Ok(Self {
            probes_address,
            dashboard_address,
            dashboard_url,
            _tasks: tasks,
            _runtime: runtime.clone(),
        })
    }

    /// Returns the address of `/live` and `/ready`.
    pub fn probes_addr(&self) -> SocketAddr {
        self.probes_address
    }

    /// Returns the socket address of the dashboard. A browser needs the [URL](Self::dashboard_url).
    pub fn dashboard_addr(&self) -> SocketAddr {
        self.dashboard_address
    }

    /// Returns the URL of the dashboard, whose secret stays the same after a restart.
    ///
    /// The same URL with `.json` at its end returns the data of the page.
    pub fn dashboard_url(&self) -> &str {
        &self.dashboard_url
    }

    /// Describes the dashboard for a log, without its secret.
    pub(crate) fn hint(&self) -> String {
        format!("{} (`quorate dashboard` prints the URL)", self.dashboard_address)
    }
}

impl fmt::Debug for HttpListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("HttpListener");
        out.field("probes", &self.probes_address).field("dashboard", &self.dashboard_address);
        out.finish_non_exhaustive()
    }
}

async fn accept(listener: TcpListener, routes: Router) {
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    let mut tasks: Vec<ScopedTask> = Vec::new();
    loop {
        let Ok((socket, remote)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let service = TowerToHyperService::new(routes.clone());
        let mut builder = http1::Builder::new();
        builder.keep_alive(false).max_buf_size(MAX_BUFFER_BYTES);
        let connection = builder.serve_connection(TokioIo::new(socket), service);
        let (end, displaced) = oneshot::channel();
        limit.add(remote, end);
        let run = async {
            // Ignore errors and timeouts, which affect only this connection's client.
            tokio::select! {
                _ = timeout(CONNECTION_TIMEOUT, connection) => {}
                _ = displaced => {}
            }
        };
        tasks.retain(|task| !task.is_finished());
        tasks.push(ScopedTask::spawn(&Handle::current(), run));
    }
}

/// Replaces an unspecified address, which browsers refuse, by the loopback address.
fn browsable(mut address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

async fn ask_for_secret() -> (StatusCode, &'static str) {
    let text = "the address of the dashboard contains a secret: get it with `quorate dashboard`\n";
    (StatusCode::FORBIDDEN, text)
}

async fn check_host(request: Request, next: Next) -> Response {
    let host =
        request.headers().get(header::HOST).map(|value| Authority::try_from(value.as_bytes()));
    let is_local =
        |host: &str| host == "localhost" || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if host.is_none_or(|host| host.is_ok_and(|authority| is_local(authority.host()))) {
        return next.run(request).await;
    }
    (StatusCode::MISDIRECTED_REQUEST, "open the dashboard as localhost\n").into_response()
}
