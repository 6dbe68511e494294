//! Lists the clients that a node serves, for its operator.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::base::sync::Mutex;

/// The other end of a link.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectedClient {
    pub(crate) name: Bytes,
    /// Empty if the transport knows no address.
    pub(crate) address: Bytes,
}

/// The version of the client of one link, which the link learns from the leases that it relays.
pub(super) type LinkVersion = Arc<Mutex<Option<String>>>;

/// The clients of all servers of one node.
#[derive(Default)]
pub(crate) struct ConnectedClients(Mutex<Links>);

#[derive(Default)]
struct Links {
    /// The number tells links with the same name and address apart.
    versions: BTreeMap<(ConnectedClient, u64), LinkVersion>,
    last_number: u64,
}

impl ConnectedClients {
    /// Lists a link of `client` until the result is dropped.
    pub(super) fn register(
        self: &Arc<Self>,
        client: ConnectedClient,
        version: LinkVersion,
    ) -> ClientRegistration {
        let mut links = self.0.lock();
        links.last_number += 1;
        let link = (client, links.last_number);
        links.versions.insert(link.clone(), version);
        ClientRegistration { clients: Arc::clone(self), link }
    }

    /// Returns the client and the version of each link, in the order of the names.
    pub(crate) fn list(&self) -> Vec<(ConnectedClient, Option<String>)> {
        let links = self.0.lock();
        let all = links.versions.iter();
        all.map(|((client, _), version)| (client.clone(), version.lock().clone())).collect()
    }
}

/// The place of one link in [`ConnectedClients`].
pub(super) struct ClientRegistration {
    clients: Arc<ConnectedClients>,
    link: (ConnectedClient, u64),
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        self.clients.0.lock().versions.remove(&self.link);
    }
}
