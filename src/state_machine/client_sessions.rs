//! Finds the clients that have a session, but state no version of the application.
//!
//! The replicas of a service share a name, and an address changes with each link. So the member
//! that relays a grant appends the client's origin (`client_origins.rs`) to the address, which
//! every format stores without parsing it:
//!
//! ```text
//!   lease   owner    address               scope
//!     7     worker   10.0.0.7:51000 #2a    version/1.2.0
//!     8     worker   10.0.0.7:51388 #2a                    the same client, after a failover
//!     9     worker   10.0.0.7:51002 #31                    another client, without a version
//! ```
//!
//! A lease has no usable origin if a member of an earlier release has relayed it, or if the cluster
//! has evicted the origin. Its name and its host then identify its client.
//!
//! The state does not tell a session from a lease that its client renews by hand, so both count. No
//! effect of an entry depends on this module.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::StateMachine;
use super::holder_keys::is_holder_key;
use super::lease::Lease;
use super::reserved::reserved_prefix_len;
use super::versions::MAX_TTL_MS;
use crate::base::ids::{Index, LeaseId};

/// What stands between the address and the origin.
const ORIGIN_SEPARATOR: &[u8] = b" #";

/// The number of keys of a long lease among which a lock or a claim is found.
const MAX_EXAMINED_KEYS: usize = 64;

/// Returns the address that a grant of the client with `origin` stores.
pub fn join_address(address: &[u8], origin: Index) -> Bytes {
    [address, ORIGIN_SEPARATOR, format!("{:x}", origin.get()).as_bytes()].concat().into()
}

/// Reverses [`join_address`].
pub(super) fn split_address(stored: &Bytes) -> (Bytes, Option<Index>) {
    let split = || {
        let end = stored.windows(ORIGIN_SEPARATOR.len()).rposition(|at| at == ORIGIN_SEPARATOR)?;
        let digits = str::from_utf8(&stored[end + ORIGIN_SEPARATOR.len()..]).ok()?;
        Some((stored.slice(..end), Some(Index::new(u64::from_str_radix(digits, 16).ok()?))))
    };
    split().unwrap_or_else(|| (stored.clone(), None))
}

/// What tells one client from the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientIdentity {
    pub name: Bytes,
    pub origin: Option<Index>,
    /// Empty if it is unknown.
    pub address: Bytes,
}

impl ClientIdentity {
    fn of(lease: &Lease) -> Self {
        let (name, address) = (lease.owner.clone(), lease.address.clone());
        Self { name, origin: lease.client_origin, address }
    }

    /// Returns the address without its port.
    fn host(&self) -> &[u8] {
        let end = self.address.iter().rposition(|byte| *byte == b':');
        &self.address[..end.unwrap_or(self.address.len())]
    }
}

/// The leases of clients, without those of puts with a TTL. It is derived from the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClientSessions {
    /// The number of each client's leases that state a version.
    versions: BTreeMap<ClientIdentity, u64>,
    /// The number of each client's other leases, up to [`MAX_TTL_MS`].
    sessions: BTreeMap<ClientIdentity, u64>,
    /// The longer leases. Most of them keep data, and outlive their client.
    long: BTreeSet<LeaseId>,
}

impl ClientSessions {
    pub(super) fn insert(&mut self, id: LeaseId, lease: &Lease) {
        if lease.owner.is_empty() || lease.is_implicit() {
            return;
        }
        if lease.ttl > MAX_TTL_MS {
            self.long.insert(id);
        } else {
            *self.count_of(lease).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, id: LeaseId, lease: &Lease) {
        if lease.owner.is_empty() || lease.is_implicit() || self.long.remove(&id) {
            return;
        }
        let Entry::Occupied(mut count) = self.count_of(lease) else {
            unreachable!("each session of a client is counted");
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    fn count_of(&mut self, lease: &Lease) -> Entry<'_, ClientIdentity, u64> {
        let has_version = lease.stated_version().is_some();
        let counts = if has_version { &mut self.versions } else { &mut self.sessions };
        counts.entry(ClientIdentity::of(lease))
    }
}

/// The clients whose sessions do not count, each by its name and one further fact.
#[derive(Default)]
struct ExemptClients<'a> {
    origins: BTreeSet<(&'a [u8], Index)>,
    hosts: BTreeSet<(&'a [u8], &'a [u8])>,
    /// The hosts of those clients that cannot be recognized by an origin.
    hosts_without_origin: BTreeSet<(&'a [u8], &'a [u8])>,
}

impl<'a> ExemptClients<'a> {
    fn insert(&mut self, client: &'a ClientIdentity) {
        self.origins.extend(client.origin.map(|origin| (&client.name[..], origin)));
        // A put with a TTL stores no address, and a session can adopt its lease.
        self.hosts.extend([(&client.name[..], client.host()), (&client.name[..], &b""[..])]);
    }

    fn contains(&self, client: &ClientIdentity, usable_origin: Option<Index>) -> bool {
        let host = (&client.name[..], client.host());
        match usable_origin {
            Some(origin) => {
                self.origins.contains(&(host.0, origin))
                    || self.hosts_without_origin.contains(&host)
            }
            None => self.hosts.contains(&host),
        }
    }
}

impl StateMachine {
    /// Returns the number of clients of each name that have a session and no version, without
    /// `caller`.
    ///
    /// This visits each client that has a lease, and each long lease of a client.
    pub fn clients_without_version(&self, caller: Option<&ClientIdentity>) -> BTreeMap<Bytes, u64> {
        let leases = self.leases();
        let ClientSessions { versions, sessions, long } = leases.client_sessions();
        let usable_origin =
            |client: &ClientIdentity| client.origin.filter(|id| self.state.clients.contains(*id));

        let mut exempt = ExemptClients::default();
        for client in versions.keys().chain(caller) {
            exempt.insert(client);
        }
        let unrecognizable = versions.keys().filter(|client| usable_origin(client).is_none());
        exempt.hosts_without_origin =
            unrecognizable.map(|client| (&client.name[..], client.host())).collect();

        let holding = long.iter().filter_map(|id| leases.get(*id).filter(|it| holds(*id, it)));
        let holders = Vec::from_iter(holding.map(ClientIdentity::of));
        let mut counted = BTreeSet::new();
        let mut counts = BTreeMap::new();
        for client in sessions.keys().chain(&holders) {
            let process =
                (&client.name, client.origin, client.origin.is_none().then(|| client.host()));
            if !exempt.contains(client, usable_origin(client)) && counted.insert(process) {
                *counts.entry(client.name.clone()).or_default() += 1;
            }
        }
        counts
    }
}

/// Returns whether a lease has a lock, a claim or another role.
fn holds(id: LeaseId, lease: &Lease) -> bool {
    let mut keys = lease.keys().take(MAX_EXAMINED_KEYS);
    keys.any(|key| reserved_prefix_len(key).is_some() || is_holder_key(key, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(address: &'static str, origin: Option<u64>) -> ClientIdentity {
        ClientIdentity { name: "a".into(), origin: origin.map(Index::new), address: address.into() }
    }

    #[test]
    fn an_address_keeps_its_text_with_and_without_an_origin() {
        for address in ["", "[::1]:7001", "pipe #x"] {
            let joined = join_address(address.as_bytes(), Index::new(u64::MAX));
            assert_eq!(split_address(&joined), (address.into(), Some(Index::new(u64::MAX))));
            assert_eq!(split_address(&address.into()), (address.into(), None));
        }
    }

    /// VER-8
    #[test]
    fn the_host_identifies_a_client_only_without_an_origin() {
        let known = client("10.0.0.1:5", Some(7));
        let mut exempt = ExemptClients::default();
        exempt.insert(&known);
        for (other, expected) in [
            (client("10.0.0.2:6", Some(7)), true),
            (client("10.0.0.1:5", Some(8)), false),
            (client("10.0.0.1:6", None), true),
            (client("10.0.0.2:5", None), false),
            (client("", None), true),
            (ClientIdentity { name: "b".into(), ..known.clone() }, false),
        ] {
            assert_eq!(exempt.contains(&other, other.origin), expected, "{other:?}");
        }
    }
}
