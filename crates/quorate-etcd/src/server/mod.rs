//! Runs a member: opens the node, serves its clients, and closes it again.

pub(crate) mod access;
mod authority;
pub(crate) mod availability;
mod format;
pub(crate) mod listener;
mod moves;
mod open;
pub(crate) mod process;
mod routes;
mod search;
pub(crate) mod sockets;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use quorate::{ErrorKind, Escaped, Node, NodeId};
use quorate_etcd::grpc;
use tokio::sync::watch;
use tokio::time::{interval, timeout};

use self::availability::Availability;
use self::format::raise_format;
use self::listener::{ConnectionSlots, HttpListener};
use self::moves::complete_moves;
use self::routes::{MemberRoutes, PortPurpose};
use self::sockets::SocketBinder;
use crate::restore::RestoreMark;
use crate::settings::{ServerSettings, Url};

/// How long the node may take to close. It uses up to a quarter of this time to hand over the
/// leadership.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long clients may take to notice that the member stops, and to read their last responses.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a member that stops waits for the calls in progress, before it closes the node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the member waits for a quorum before it logs what is missing.
const READY_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// While a member is starting, new connections wait for it to become ready, for up to this many
/// election timeouts.
///
/// The wait keeps a client with only this endpoint from failing during a normal start. A client
/// with several endpoints is not delayed, because it skips an endpoint that has not completed the
/// handshake.
const START_TIMEOUTS: u32 = 3;

/// The maximum number of connections to `listen-metrics-urls`. This limit is separate, so that
/// ordinary clients cannot lock out monitoring.
const MAX_METRICS_CONNECTIONS: usize = 64;

/// Runs a member until a signal arrives or its node halts.
pub(crate) async fn run(settings: ServerSettings) -> Result<()> {
    let mut stop_signal = pin!(process::stop_signal()?);
    tokio::select! {
        result = Box::pin(crate::restore::prepare_start(&settings.member)) => result?,
        () = &mut stop_signal => return Ok(()),
    }
    let recorder = crate::prometheus::install()?;
    let tls = crate::tls::for_clients(&settings)?;
    let peer_tls = crate::tls::for_peers(&settings)?;
    let client_urls = PortPurpose::of_urls(&settings).map(|(_, url)| url);
    sockets::check_schemes(client_urls.chain(&settings.peer_urls))?;
    let binder = SocketBinder::new(settings.reuses_port);
    // Bind first, so that a port that is in use fails the start before the node opens.
    let listeners = PortPurpose::of_urls(&settings)
        .map(|(purpose, url)| Ok((purpose, url, binder.bind(url)?)))
        .collect::<Result<Vec<_>>>()?;
    let node = tokio::select! {
        node = Box::pin(open::open_node(&settings, &binder, peer_tls.as_ref())) => node?,
        () = &mut stop_signal => return Ok(()),
    };
    if let Some(tls) = tls.clone() {
        tokio::spawn(tls.monitor_with_alarms(node.alarm_source()));
    }

    let availability = Arc::new(Availability::new(node.clone()));
    let stop = watch::Sender::new(());
    let election_timeout = settings.service.election_timeout;
    let routes = MemberRoutes::new(&node, &settings, recorder, &availability);
    let client_slots = Arc::new(ConnectionSlots::new(process::max_client_connections()));
    let metrics_slots = Arc::new(ConnectionSlots::new(MAX_METRICS_CONNECTIONS));
    for (purpose, url, socket) in listeners {
        let is_for_clients = purpose != PortPurpose::Metrics;
        let slots = Arc::clone(if is_for_clients { &client_slots } else { &metrics_slots });
        let tls = tls.clone().filter(|_| url.is_https);
        tracing::info!(
            url = %Escaped(&url), address = %Escaped(socket.local_addr()?), "listening for clients"
        );
        let listener =
            HttpListener::new(routes.of_port(purpose, tls.is_some()), tls, settings.connection);
        let availability = Arc::clone(&availability);
        let stop = stop.subscribe();
        tokio::spawn(async move {
            if is_for_clients {
                let start = availability.wait_for_start();
                let _ = timeout(election_timeout * START_TIMEOUTS, start).await;
            }
            listener.run(socket, slots, stop).await;
        });
    }

    let result = tokio::select! {
        () = stop_signal => Ok(()),
        _ = node.halted() => Ok(()),
        Err(error) = search::wait_for_cluster(&node, &settings) => Err(error),
        never = Box::pin(complete_moves(&node, &settings, peer_tls.as_ref())) => match never {},
        never = Box::pin(raise_format(&node, settings.min_format)) => match never {},
        never = Box::pin(serve(&node, &settings, &availability)) => match never {},
    };

    // This closes the ports, and tells clients to send no more calls. The calls that they have
    // already sent still arrive. The shutdown continues even if one of the waits times out.
    stop.send_replace(());
    let _ = timeout(CLIENT_TIMEOUT, stop.closed()).await;
    let _ = timeout(DRAIN_TIMEOUT, availability.drain()).await;
    // Closing hands over the leadership and ends all streams. If the node has halted, `close`
    // returns the cause as an error, unless the cause is the member's removal.
    let closed = quorate_tcp::internals::close_node(&node, CLOSE_TIMEOUT).await;
    let _ = timeout(CLIENT_TIMEOUT, stop.closed()).await;
    closed?;
    result
}

/// Admits clients once the member is ready. Repeats this whenever the node has rejoined as a new
/// member.
async fn serve(node: &Node, settings: &ServerSettings, availability: &Availability) -> Infallible {
    if let Some(mark) = RestoreMark::read(&settings.member.member_dir()) {
        mark.explain_wait(node);
    }
    let mut is_first = true;
    loop {
        let id = announce(node, settings).await;
        availability.start();
        if is_first {
            is_first = false;
            process::notify_ready();
        }
        tracing::info!("ready to serve client requests");
        availability.monitor(id, settings.service.election_timeout).await;
    }
}

/// Waits until the member is ready, and publishes its URLs. Returns the id of the member.
async fn announce(node: &Node, settings: &ServerSettings) -> NodeId {
    let urls: Vec<String> = settings.advertised_client_urls.iter().map(Url::to_string).collect();
    let mut retries = interval(RETRY_INTERVAL);
    loop {
        retries.tick().await;
        let attempt = async {
            node.wait_ready(READY_TIMEOUT).await?;
            let id = node.id();
            crate::restore::report_outcome(node, &settings.member.member_dir()).await?;
            grpc::publish_client_urls(node, &urls).await?;
            Ok::<_, quorate::Error>(id)
        };
        match attempt.await {
            Ok(id) => return id,
            // The store is full. Admit clients anyway, because only they can free space.
            Err(error) if error.kind() == ErrorKind::NoSpace => {
                tracing::warn!(error = %Escaped(&error), "cannot publish advertise-client-urls");
                return node.id();
            }
            Err(error) => tracing::warn!(error = %Escaped(&error), "the member is not ready yet"),
        }
    }
}
