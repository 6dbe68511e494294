//! Runs a member: opens the node, serves its clients, and closes it again.

mod authority;
pub(crate) mod listener;
pub(crate) mod open;
pub(crate) mod process;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use quorate::Node;
use quorate_etcd::grpc;
use tokio::sync::watch;
use tokio::time::{interval, timeout};

use self::listener::HttpListener;
use crate::settings::{ServerSettings, Url};

/// How long the node may take to close. It hands over the leadership in a quarter of this.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long clients may take to read their last responses, after the node is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// How long the member waits for a quorum before it logs what is missing.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The calls that save the data of a member that has restarted without a quorum.
const RESCUE_CALLS: [&str; 2] =
    ["/etcdserverpb.Maintenance/Status", "/etcdserverpb.Maintenance/Snapshot"];

/// Runs a member until a signal arrives or its node halts.
pub(crate) async fn run(settings: ServerSettings) -> Result<()> {
    let mut stop_signal = pin!(process::stop_signal()?);
    let recorder = crate::prometheus::install()?;
    open::prepare_directories(&settings.member)?;
    let tls = crate::tls::for_clients(&settings)?;
    if let Some(tls) = tls.clone() {
        tokio::spawn(tls.monitor());
    }
    // A port that is in use fails the start before the member takes part in anything.
    let urls = settings.client_urls.iter().chain(&settings.http_urls).chain(&settings.metrics_urls);
    let listeners = urls.map(|url| Ok((url, listener::bind(url)?))).collect::<Result<Vec<_>>>()?;
    let node = tokio::select! {
        node = Box::pin(open::open_node(&settings)) => Arc::new(node?),
        () = &mut stop_signal => return Ok(()),
    };

    let (ready, stop) = (watch::Sender::new(false), watch::Sender::new(()));
    let http = crate::http::router(Arc::clone(&node), recorder, ready.subscribe());
    let mut clients = grpc::router(Arc::clone(&node), settings.service)
        .layer(from_fn_with_state((Arc::clone(&node), ready.subscribe()), hold_until_ready));
    if settings.http_urls.is_empty() {
        clients = clients.merge(http.clone());
    }
    for (index, (url, socket)) in listeners.into_iter().enumerate() {
        let router = if index < settings.client_urls.len() { &clients } else { &http };
        let tls = tls.clone().filter(|_| url.is_https);
        tracing::info!(%url, address = %socket.local_addr()?, "listening for clients");
        let listener = HttpListener::new(router.clone(), tls, settings.connection);
        tokio::spawn(listener.run(socket, stop.subscribe()));
    }

    tokio::select! {
        () = stop_signal => {}
        () = wait_for_halt(&node) => {}
        never = announce(&node, &settings.advertised_client_urls, ready) => match never {},
    }
    stop.send_replace(());
    // This hands over the leadership and ends all calls. It succeeds for a removed member, and
    // returns the cause of any other halt.
    let closed = node.close(CLOSE_TIMEOUT).await;
    let _ = timeout(DRAIN_TIMEOUT, stop.closed()).await;
    Ok(closed?)
}

/// Holds calls back until the member is ready, so that a member without data never seems empty.
async fn hold_until_ready(
    State((node, mut ready)): State<(Arc<Node>, watch::Receiver<bool>)>,
    request: Request,
    next: Next,
) -> Response {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        return (StatusCode::NOT_FOUND, "404 page not found\n").into_response();
    }
    let is_rescue = RESCUE_CALLS.contains(&request.uri().path()) && node.status().keys > 0;
    if !is_rescue && ready.wait_for(|is_ready| *is_ready).await.is_err() {
        // gRPC clients treat this as `Unavailable`.
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    next.run(request).await
}

/// Waits for a quorum, publishes the client URLs, and then admits clients and notifies systemd.
async fn announce(node: &Node, urls: &[Url], ready: watch::Sender<bool>) -> Infallible {
    let urls: Vec<String> = urls.iter().map(Url::to_string).collect();
    let mut retries = interval(RETRY_INTERVAL);
    loop {
        retries.tick().await;
        let attempt = async {
            node.wait_ready(READY_TIMEOUT).await?;
            grpc::publish_client_urls(node, &urls).await
        };
        match attempt.await {
            Ok(()) => break,
            // Only clients can free space, so they must be admitted.
            Err(error) if error.is_no_space() => {
                tracing::warn!(%error, "cannot publish advertise-client-urls");
                break;
            }
            Err(error) => tracing::warn!(%error, "the member is not ready yet"),
        }
    }
    ready.send_replace(true);
    process::notify_ready();
    tracing::info!("ready to serve client requests");
    std::future::pending().await
}

/// Completes when the node has halted, for example because the member was removed.
async fn wait_for_halt(node: &Node) {
    let (changes, mut retries) = (node.members().watch(), interval(RETRY_INTERVAL));
    while node.status().halted.is_none() {
        // A halt fails all pending calls.
        if changes.next().await.is_err() {
            retries.tick().await;
        }
    }
}
