//! Describes the clients that are connected to a node, and the versions of all clients.

use super::Monitor;
use super::overview::text;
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
}

impl_encode!(struct ClientSummary { name, connections, addresses });

/// The clients with one name and one version, in a [`NodeSummary`](super::NodeSummary).
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ClientVersion {
    /// The name with which the transport has authenticated the clients.
    pub name: String,
    /// The [version](crate::client::Connector::application_version) that they have stated.
    pub application_version: String,
    /// The number of these clients, on all members together.
    pub count: u64,
}

impl_encode!(struct ClientVersion { name, application_version, count });

/// Returns the clients with the oldest versions.
pub(super) fn list_versions(machine: &StateMachine) -> Vec<ClientVersion> {
    let oldest = machine.leases().client_versions().iter().take(MAX_CLIENT_VERSIONS);
    Vec::from_iter(oldest.map(|(version, name, count)| ClientVersion {
        name: text(name),
        application_version: version.to_string(),
        count,
    }))
}

/// Returns the clients that `caller` may see, with up to `max_addresses` for each name.
///
/// The transport limits the number of links, and so the size of the list.
pub(super) fn list_clients(
    monitor: &Monitor,
    caller: &Store,
    max_addresses: usize,
) -> Vec<ClientSummary> {
    // The name of a client belongs to no range, so only a caller that reads everything sees it.
    if !caller.scope().readable().is_all() {
        return Vec::new();
    }
    let clients = monitor.node.connected_clients().list();
    let mut summaries = Vec::new();
    for namesakes in clients.chunk_by(|(one, _), (other, _)| one.name == other.name) {
        let addresses = namesakes.iter().map(|(client, _)| text(&client.address));
        let known = addresses.filter(|address| !address.is_empty());
        summaries.push(ClientSummary {
            name: text(&namesakes[0].0.name),
            connections: namesakes.iter().map(|(_, links)| links).sum(),
            addresses: known.take(max_addresses).collect(),
        });
    }
    summaries
}
