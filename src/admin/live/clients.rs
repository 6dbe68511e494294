//! Describes the clients that are connected to a node, and the versions of all clients.

use std::collections::BTreeSet;

use super::Monitor;
use super::overview::text;
use super::unusual::sort_rarest_first;
use crate::api::Store;
use crate::base::codec::impl_encode;
use crate::state_machine::StateMachine;

/// The maximum length of [`NodeSummary::client_versions`](super::NodeSummary::client_versions).
const MAX_CLIENT_VERSIONS: usize = 100;

/// The clients with one name that are connected to a node, in an [`Overview`](super::Overview).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientSummary {
    /// The name with which the transport has authenticated the clients.
    pub name: String,
    /// The number of their connections.
    pub connections: u64,
    /// The addresses from which they have connected, as far as the transport knows them.
    pub addresses: Vec<String>,
    /// The version on each connection, the rarest first. Empty if the node runs an older release.
    pub versions: Vec<ConnectionVersion>,
}

impl_encode!(struct ClientSummary { name, connections, addresses; skip versions });

/// One connection in a [`ClientSummary`], and the version of its client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ConnectionVersion {
    /// The address from which the client has connected, if the transport knows it.
    pub address: Option<String>,
    /// The [version](crate::client::Connector::application_version) that the client states, if any.
    ///
    /// After a client has reconnected, its version appears within a few seconds.
    pub application_version: Option<String>,
}

impl_encode!(struct ConnectionVersion { address, application_version });

/// The clients with one name and one version, in a [`NodeSummary`](super::NodeSummary).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientVersion {
    /// The name with which the transport has authenticated the clients.
    pub name: String,
    /// The [version](crate::client::Connector::application_version) that they have stated, or
    /// "none" if they have a session and no version.
    pub application_version: String,
    /// The number of these clients, on all members together.
    pub count: u64,
}

impl_encode!(struct ClientVersion { name, application_version, count });

/// Returns the clients with the oldest versions.
pub(super) fn list_versions(machine: &StateMachine) -> Vec<ClientVersion> {
    let describe = |name: &[u8], application_version, count| ClientVersion {
        name: text(name),
        application_version,
        count,
    };
    let unstated = machine.clients_without_version(None).into_iter();
    let unstated = unstated.map(|(name, count)| describe(&name, "none".to_owned(), count));
    let stated = machine.leases().client_versions().iter();
    let stated = stated.map(|(version, name, count)| describe(name, version.to_string(), count));
    unstated.chain(stated).take(MAX_CLIENT_VERSIONS).collect()
}

/// Returns the clients that `caller` may see, with up to `max_listed` connections of each name.
///
/// The transport limits the number of links, and so the size of the list.
pub(super) fn list_clients(
    monitor: &Monitor,
    caller: &Store,
    max_listed: Option<usize>,
) -> Vec<ClientSummary> {
    // The name of a client belongs to no range, so only a caller that reads everything sees it.
    if !caller.scope().readable().is_all() {
        return Vec::new();
    }
    let clients = monitor.node.connected_clients().list();
    let mut summaries = Vec::new();
    for namesakes in clients.chunk_by(|(one, _), (other, _)| one.name == other.name) {
        let mut versions =
            Vec::from_iter(namesakes.iter().map(|(client, version)| ConnectionVersion {
                address: (!client.address.is_empty()).then(|| text(&client.address)),
                application_version: version.clone(),
            }));
        sort_rarest_first(&mut versions, |link| Some(link.application_version.clone()));
        versions.truncate(max_listed.unwrap_or(usize::MAX));
        let addresses =
            BTreeSet::from_iter(versions.iter().filter_map(|link| link.address.clone()));
        summaries.push(ClientSummary {
            name: text(&namesakes[0].0.name),
            connections: namesakes.len() as u64,
            addresses: addresses.into_iter().collect(),
            versions,
        });
    }
    summaries
}
