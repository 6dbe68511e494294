//! Opens the node: it bootstraps a cluster, joins one, or continues with its data.
//!
//! A member without data asks the other members of `initial-cluster`. If they have a Raft leader,
//! it takes the place that has its peer URLs. Otherwise `initial-cluster-state` decides. With
//! `new`, it bootstraps a cluster once all members of the list have answered that they are empty.
//! With `existing`, it never bootstraps, and fails after 60 election timeouts.
//!
//! A member with `new` and no other member in its list cannot ask. So it listens for two election
//! timeouts first, and exits with 1 if a member of an existing cluster asks for it by name. It
//! still bootstraps a second, empty cluster in these cases:
//!
//! - The other members are down, or cannot reach it in time.
//! - It was removed, or its name or token has changed.
//! - None of `listen-peer-urls`, `initial-advertise-peer-urls` and `initial-cluster` is set.
//!
//! Members with different values of `initial-cluster-token` do not join each other. The token does
//! not count in the state `existing`, or after a restore.

use std::fs;
use std::io::{self, ErrorKind};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate::members::MemberState;
use quorate::{Config, Escaped, Node};
use quorate_etcd::grpc::advertised_peer_urls;
use quorate_tcp::internals::{PeerListener, mixed_transport};
use quorate_tcp::{TcpTransport, Tls};

use super::CLOSE_TIMEOUT;
use super::sockets::SocketBinder;
use crate::directory::MemberPaths;
use crate::restore::RestoreMark;
use crate::settings::{ServerSettings, Url};

/// How many election timeouts a lone member without data waits before it bootstraps a cluster. An
/// existing cluster can contact the member during that time.
///
/// Members of an existing cluster notice this member's silence after one timeout, and then probe it
/// twice per timeout.
const LISTEN_TIMEOUTS: u32 = 2;

/// The minimum wait before bootstrapping a cluster alone. Even with a short election timeout,
/// another member needs time to connect on a busy machine.
const MIN_LISTEN_TIME: Duration = Duration::from_millis(1_500);

/// The file that stores the cluster token from the member's first start. Its name starts with a
/// dot, because a node refuses a new directory that contains visible foreign files.
const TOKEN_FILE: &str = ".token";

/// Opens the node of the member.
pub(super) async fn open_node(
    settings: &ServerSettings,
    binder: &SocketBinder,
    tls: Option<&Tls>,
) -> Result<Node> {
    let member = &settings.member;
    let open = async |config: Config| {
        anyhow::Ok(Node::open(config, bind_transport(settings, binder, tls)?).await?)
    };
    let token_file = member.member_dir().join(TOKEN_FILE);
    let mut opened = None;
    if MemberPaths::new(member).has_member() {
        let mark = RestoreMark::read(&member.member_dir());
        let token = fs::read_to_string(&token_file).ok().filter(|token| !token.is_empty());
        let config = settings.config_with_data(token.as_deref());
        opened = open_with_data(settings, config, mark, &open).await?;
    }
    let node = match opened {
        Some(node) => node,
        None => {
            let node = open(settings.config_without_data()?).await?;
            let failure = || format!("cannot write {}", token_file.display());
            fs::write(&token_file, &settings.token).with_context(failure)?;
            node
        }
    };
    if settings.listens_before_bootstrap() && node.status().state == MemberState::Searching {
        bootstrap_alone(&node, settings).await?;
    }
    Ok(node)
}

/// Opens the node in a directory that has been used before. Returns `None` if the caller must start
/// the member as if it had no data.
async fn open_with_data(
    settings: &ServerSettings,
    config: Config,
    mark: Option<RestoreMark>,
    open: impl AsyncFn(Config) -> Result<Node>,
) -> Result<Option<Node>> {
    let member = &settings.member;
    let initial = || settings.initial_address().map(|address| config.clone().address(address));
    // The first start after a restore uses `initial-advertise-peer-urls`, like any first start.
    let moves = mark.is_some() || settings.forces_address;
    let first = initial().filter(|_| moves).unwrap_or_else(|| config.clone());
    let node = open(first).await.map_err(|error| add_healing_advice(error, settings))?;
    if let Some(mark) = mark {
        mark.check_members(&node, member).await?;
    }

    let status = node.status();
    let is_empty = status.state == MemberState::Searching;
    if !is_empty && status.raft.applied.get() > 0 {
        if !moves {
            explain_ignored_address(&node, settings).await;
        }
        return Ok(Some(node));
    }

    // The directory records no address: it is corrupt, or the member has stopped while it
    // bootstrapped or joined the cluster.
    let initial = initial().filter(|_| !is_empty);
    if !is_empty && initial.is_none() && !member.has_others() {
        return Ok(Some(node));
    }
    node.close(CLOSE_TIMEOUT).await?;
    match initial {
        Some(config) => open(config).await.map(Some),
        None => Ok(None),
    }
}

/// Warns if `initial-advertise-peer-urls` differs from the address that the cluster has recorded.
async fn explain_ignored_address(node: &Node, settings: &ServerSettings) {
    let Ok(list) = node.members().list_local().await else { return };
    let recorded = list.get(node.id()).map(|own| advertised_peer_urls(&own.address));
    if let Some((flag, recorded)) = settings.initial_address().zip(recorded)
        && flag != recorded
    {
        tracing::warn!(
            flag,
            recorded,
            "ignored initial-advertise-peer-urls: correct it, because healing needs it, or move \
             the member with `etcdctl member update`, or without a quorum with force-peer-urls"
        );
    }
}

/// Adds advice to a "corrupt directory" error if the member knows no peer from which it could fetch
/// its data.
fn add_healing_advice(error: anyhow::Error, settings: &ServerSettings) -> anyhow::Error {
    let is_corrupt = error.downcast_ref().is_some_and(quorate::Error::is_corrupt);
    if !is_corrupt || !settings.seeds_with_data().is_empty() {
        return error;
    }
    anyhow!(
        "{error}: if the cluster has other members, list them in initial-cluster to heal, with \
         their current peer URLs, or else restore a snapshot"
    )
}

/// Bootstraps a single-member cluster. Waits briefly first, and fails if a member of an existing
/// cluster contacts this node meanwhile.
async fn bootstrap_alone(node: &Node, settings: &ServerSettings) -> Result<()> {
    tracing::info!("this member has no data: listening for members of an existing cluster first");
    let listen_time = settings.service.election_timeout * LISTEN_TIMEOUTS;
    tokio::time::sleep(listen_time.max(MIN_LISTEN_TIME)).await;
    match node.bootstrap().await {
        Err(error) if error.kind() == quorate::ErrorKind::ClusterExists => bail!(
            "{} has no data, but its cluster exists ({error}): check data-dir, or set \
             initial-cluster-state to existing and list the running members in initial-cluster",
            settings.member.data_dir.display()
        ),
        result => Ok(result?),
    }
}

fn bind_transport(
    settings: &ServerSettings,
    binder: &SocketBinder,
    tls: Option<&Tls>,
) -> Result<TcpTransport> {
    ensure!(!settings.peer_urls.is_empty(), "listen-peer-urls is empty: it needs a URL");
    let is_in_use = |error: &anyhow::Error| {
        error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let listen = |url: &Url| {
        let socket = match binder.bind(url) {
            // Take any free port, so that a user can try this program beside a running etcd.
            Err(error) if settings.is_standalone && is_in_use(&error) => {
                tracing::warn!(
                    url = %Escaped(&url),
                    "the peer URL is in use: set listen-peer-urls to add members"
                );
                binder.bind(&Url { port: 0, ..url.clone() })
            }
            result => result,
        };
        socket.map(|socket| PeerListener { socket, uses_tls: url.is_https })
    };
    let listeners = settings.peer_urls.iter().map(listen).collect::<Result<_>>()?;
    Ok(mixed_transport(listeners, tls.cloned())?)
}
