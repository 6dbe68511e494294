//! `gateway start`: forwards TCP connections to the members. It does not look at the bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quorate::Escaped;
use quorate_tcp::internals::{HostResolver, SocketListener};
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::server::sockets::SocketBinder;
use crate::server::{listener, process};
use crate::settings::{SettingValues, Url};

/// How long a client waits for one endpoint, if there is another one to try.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_secs(3);

/// Runs the proxy until a signal arrives.
pub(crate) async fn run(values: &SettingValues) -> Result<()> {
    let stop_signal = process::stop_signal()?;
    let addresses = values.list("endpoints").map(|endpoint| {
        let url = Url::of_endpoint(endpoint).context("endpoints")?;
        Ok(format!("{}:{}", url.host, url.port))
    });
    let addresses = addresses.collect::<Result<Vec<_>>>()?;
    ensure!(!addresses.is_empty(), "endpoints is empty: it needs an address");
    let proxy = TcpProxy::new(addresses, values.duration("retry-delay")?);
    let url = Url::of_endpoint(values.text("listen-addr")).context("listen-addr")?;
    let socket = SocketBinder::new(false).bind(&url)?;
    process::notify_ready();
    tracing::info!(address = %Escaped(socket.local_addr()?), "ready to proxy client requests");
    tokio::spawn(proxy.run(socket));
    stop_signal.await;
    Ok(())
}

/// Passes each connection to the next endpoint that accepts it.
struct TcpProxy {
    endpoints: Vec<ProxyEndpoint>,
    /// The number of connections so far. It selects the first endpoint to try, in round-robin
    /// order.
    connections: AtomicUsize,
    retry_delay: Duration,
}

struct ProxyEndpoint {
    host: HostResolver,
    /// The time of the last failure. `None` if the last attempt has succeeded.
    failed_at: Mutex<Option<Instant>>,
}

impl TcpProxy {
    fn new(addresses: impl IntoIterator<Item = String>, retry_delay: Duration) -> Self {
        let endpoints = addresses
            .into_iter()
            .map(|address| ProxyEndpoint {
                host: HostResolver::new(&address),
                failed_at: Mutex::new(None),
            })
            .collect();
        Self { endpoints, connections: AtomicUsize::new(0), retry_delay }
    }

    async fn run(self, socket: SocketListener) {
        let proxy = Arc::new(self);
        loop {
            let (mut client, _) = listener::accept(&socket).await;
            let proxy = Arc::clone(&proxy);
            tokio::spawn(async move {
                if let Some(mut member) = proxy.connect().await {
                    // After an error, both connections are closed, and the client connects again.
                    let _ = copy_bidirectional(&mut client, &mut member).await;
                }
            });
        }
    }

    async fn connect(&self) -> Option<TcpStream> {
        let mut order: Vec<_> = self.endpoints.iter().collect();
        let first = self.connections.fetch_add(1, Ordering::Relaxed).checked_rem(order.len())?;
        order.rotate_left(first);
        // Failed endpoints come last, but are still tried: all members may have restarted.
        order.sort_by_cached_key(|endpoint| {
            endpoint.failed_at.lock().is_some_and(|time| time.elapsed() < self.retry_delay)
        });
        let last = order.len() - 1;
        for (nth, ProxyEndpoint { host, failed_at }) in order.into_iter().enumerate() {
            // A slow DNS lookup continues after this timeout, so a later connection can use its
            // result.
            let limit = if nth == last { Duration::MAX } else { NEXT_ENDPOINT_DELAY };
            match timeout(limit, host.connect()).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                Ok(member) => {
                    *failed_at.lock() = None;
                    return Some(member);
                }
                Err(error) => {
                    let earlier_failure = failed_at.lock().replace(Instant::now());
                    if earlier_failure.is_none() {
                        let address = host.host();
                        tracing::warn!(
                            address, error = %Escaped(&error), "cannot connect to an endpoint"
                        );
                    }
                }
            }
        }
        None
    }
}
