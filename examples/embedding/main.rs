//! A gRPC service that embeds a node, whose members talk over the port of the service.
//! `docs/guides/embedding.md` explains it, and has its settings.
//!
//! ```sh
//! cargo run --features grpc --example embedding -- a.yaml
//! ```
//!
//! The example generates no code. Its gRPC methods are axum routes, because tonic routes with axum.
//! `Routes::into_axum_router` turns your generated services into such routes.
#![allow(clippy::disallowed_methods, reason = "a program, which reads its files")]

mod service;
#[cfg(test)]
mod tests;
mod transport;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use quorate::{Access, Node};
use quorate_tcp::http::HttpListener;
use quorate_tcp::{ClientListener, Tls};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, ClientTlsConfig, Identity, Server, ServerTlsConfig};

use crate::service::{Requests, run_scheduler};
use crate::transport::GrpcTransport;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The server ends a connection whose other side has not answered a ping for this time.
const PING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    listen: SocketAddr,
    certificate: PathBuf,
    key: PathBuf,
    authority: PathBuf,
    peer_secret: PathBuf,
    stop_delay_ms: u64,
    store: quorate::Config,
    operators: Option<OperatorSettings>,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct OperatorSettings {
    credentials: PathBuf,
    cli: SocketAddr,
    probes: SocketAddr,
    dashboard: SocketAddr,
}

#[tokio::main]
async fn main() -> ExitCode {
    let (log, _flush_at_exit) = tracing_appender::non_blocking(std::io::stderr());
    tracing_subscriber::fmt().with_writer(log).init();
    let Err(error) = start().await else { return ExitCode::SUCCESS };
    // Rust would print a returned error directly, which can block.
    tracing::error!("the service has failed: {error:#}");
    ExitCode::FAILURE
}

async fn start() -> anyhow::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let (file, bootstraps) = match &arguments[..] {
        [file] => (file, false),
        [file, flag] if flag == "--bootstrap" => (file, true),
        _ => anyhow::bail!("usage: embedding SETTINGS [--bootstrap]"),
    };
    // The lines around an error can contain secrets.
    let options = serde_saphyr::options! { with_snippet: false };
    serve(serde_saphyr::from_str_with_options(&read(file)?, options)?, bootstraps).await
}

async fn serve(settings: Settings, bootstraps: bool) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let identity = Identity::from_pem(read(settings.certificate)?, read(settings.key)?);
    let authority = Certificate::from_pem(read(settings.authority)?);
    let peer_tls = ClientTlsConfig::new().ca_certificate(authority);

    let (transport, peers) = GrpcTransport::new(peer_tls, read(settings.peer_secret)?.trim())?;
    let node = Node::open(settings.store, transport).await?;

    // The node hears its peers only through this server, so start it before any wait.
    let requests = Requests::default();
    let routes = service::routes(&node, &requests).merge(peers);
    let port = TcpIncoming::bind(settings.listen)?.with_nodelay(Some(true));
    let (close_port, port_closing) = oneshot::channel::<()>();
    let server = Server::builder()
        .tls_config(ServerTlsConfig::new().identity(identity).timeout(HANDSHAKE_TIMEOUT))?
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .add_routes(routes.into())
        .serve_with_incoming_shutdown(port, async { port_closing.await.unwrap_or_default() });
    let server = tokio::spawn(server);

    let _operators = settings.operators.map(|ports| serve_operators(&node, &ports)).transpose()?;
    if bootstraps {
        node.bootstrap().await?;
    }
    let scheduler = node.store().election("scheduler").lead(node.status().name, run_scheduler);
    let scheduler = tokio::spawn(scheduler.until(node.stopping()));

    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        () = node.stopping() => {} // The node has halted.
    }

    // 1. Fail the readiness, and stop the loops.
    node.begin_stop();
    // 2. Serve until the balancer has noticed that. A node that has halted cannot serve.
    let _ = timeout(Duration::from_millis(settings.stop_delay_ms), node.halted()).await;
    // 3. Refuse new requests except those of the peers, and finish the running work.
    let (drained, scheduled) = tokio::join!(timeout(DRAIN_TIMEOUT, requests.drain()), scheduler);
    // 4. Wait for the remaining guards, and close the node. This returns the reason of a halt.
    let closed = node.close(CLOSE_TIMEOUT).await;
    // 5. Only now close the port. A caller that does not hang up must not delay the exit.
    drop(close_port);
    let _ = timeout(PORT_TIMEOUT, server).await;

    closed?;
    scheduled??;
    drained.context("requests were still running when the node closed")
}

/// Opens the ports for the CLI, the probes and the dashboard, until the result is dropped.
fn serve_operators(
    node: &Node,
    settings: &OperatorSettings,
) -> anyhow::Result<(ClientListener, HttpListener)> {
    let tls = Tls::from_credentials(&settings.credentials)?.for_clients(&settings.credentials)?;
    let access = |name: &str| (name == "operator").then(|| Access::all().administration());
    let cli = quorate_tcp::serve_clients(node, settings.cli, tls, access)?;
    let http = quorate_tcp::http::serve(node, settings.probes, settings.dashboard)?;
    Ok((cli, http))
}

fn read(path: impl AsRef<Path>) -> anyhow::Result<String> {
    let path = path.as_ref();
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}
