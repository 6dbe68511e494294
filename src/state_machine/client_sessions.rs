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
//!     9     worker   10.0.0.7:51388 #2a+                   the member has learned its version
//!    10     worker   10.0.0.7:51002 #31                    another client, without a version
//! ```
//!
//! A lease with `+` never counts, so it can outlive its client. A lease has no origin if a member
//! of an earlier release has relayed it. Only its whole address then identifies its client, because
//! a gate that opens early is worse than one that waits for a restart.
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

/// What follows the origin of a client that has stated a version.
const VERSION_MARK: &str = "+";

/// What the member that relays a grant knows about the client, in addition to its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrantingClient {
    pub origin: Index,
    pub has_version: bool,
}

/// Returns the address that a grant of `client` stores.
pub fn join_address(address: &[u8], client: GrantingClient) -> Bytes {
    let mark = if client.has_version { VERSION_MARK } else { "" };
    [address, ORIGIN_SEPARATOR, format!("{:x}{mark}", client.origin.get()).as_bytes()]
        .concat()
        .into()
}

/// Reverses [`join_address`].
pub(super) fn split_address(stored: &Bytes) -> (Bytes, Option<GrantingClient>) {
    let split = || {
        let end = stored.windows(ORIGIN_SEPARATOR.len()).rposition(|at| at == ORIGIN_SEPARATOR)?;
        let suffix = str::from_utf8(&stored[end + ORIGIN_SEPARATOR.len()..]).ok()?;
        let marked = suffix.strip_suffix(VERSION_MARK);
        let origin = Index::new(u64::from_str_radix(marked.unwrap_or(suffix), 16).ok()?);
        Some((stored.slice(..end), Some(GrantingClient { origin, has_version: marked.is_some() })))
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
        let origin = lease.client.map(|client| client.origin);
        Self { name: lease.owner.clone(), origin, address: lease.address.clone() }
    }
}

/// The leases of clients, without those of puts with a TTL. It is derived from the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClientSessions {
    /// The number of each client's leases that state a version.
    versions: BTreeMap<ClientIdentity, u64>,
    /// The number of each client's other leases, up to [`MAX_TTL_MS`].
    sessions: BTreeMap<ClientIdentity, u64>,
    /// The number of locks, claims and other roles of each longer lease that has some. The other
    /// long leases keep data, and outlive their client.
    role_keys: BTreeMap<LeaseId, u64>,
}

impl ClientSessions {
    pub(super) fn insert(&mut self, lease: &Lease) {
        if is_listed(lease) {
            *self.count_of(lease).or_default() += 1;
        }
    }

    /// Records that a key was attached to a lease, or detached from it.
    pub(super) fn on_key(&mut self, id: LeaseId, lease: &Lease, key: &[u8], is_attached: bool) {
        let is_role = || reserved_prefix_len(key).is_some() || is_holder_key(key, id);
        if lease.ttl <= MAX_TTL_MS || !may_lack_version(lease) || !is_role() {
            return;
        }
        let count = self.role_keys.entry(id).or_default();
        *count = if is_attached { *count + 1 } else { count.saturating_sub(1) };
        if *count == 0 {
            self.role_keys.remove(&id);
        }
    }

    /// Forgets the keys of a lease that has ended.
    pub(super) fn forget_keys(&mut self, id: LeaseId) {
        self.role_keys.remove(&id);
    }

    pub(super) fn remove(&mut self, lease: &Lease) {
        if !is_listed(lease) {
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

fn may_lack_version(lease: &Lease) -> bool {
    !lease.owner.is_empty() && !lease.client.is_some_and(|client| client.has_version)
}

/// Returns whether a lease belongs to `versions` or to `sessions` of [`ClientSessions`].
fn is_listed(lease: &Lease) -> bool {
    let is_relevant = may_lack_version(lease) || lease.stated_version().is_some();
    is_relevant && !lease.owner.is_empty() && !lease.is_implicit() && lease.ttl <= MAX_TTL_MS
}

/// The clients whose sessions do not count, each by its name and one further fact.
#[derive(Default)]
struct ExemptClients<'a> {
    origins: BTreeSet<(&'a [u8], Index)>,
    addresses: BTreeSet<(&'a [u8], &'a [u8])>,
    /// The addresses of those clients that cannot be recognized by an origin.
    addresses_without_origin: BTreeSet<(&'a [u8], &'a [u8])>,
}

impl<'a> ExemptClients<'a> {
    fn insert(&mut self, client: &'a ClientIdentity) {
        let name = &client.name[..];
        // A put with a TTL stores no address, and a session can adopt its lease.
        self.addresses.extend([(name, &client.address[..]), (name, &b""[..])]);
        if let Some(origin) = client.origin {
            self.origins.insert((name, origin));
        } else if !client.address.is_empty() {
            self.addresses_without_origin.insert((name, &client.address));
        }
    }

    fn contains(&self, client: &ClientIdentity) -> bool {
        let name = &client.name[..];
        match client.origin {
            Some(origin) => {
                self.origins.contains(&(name, origin))
                    || self.addresses_without_origin.contains(&(name, &client.address[..]))
            }
            None => self.addresses.contains(&(name, &client.address[..])),
        }
    }
}

impl StateMachine {
    /// Returns the number of clients of each name that have a session and no version, without
    /// `caller`.
    ///
    /// This visits each client that has a session.
    pub fn clients_without_version(&self, caller: Option<&ClientIdentity>) -> BTreeMap<Bytes, u64> {
        let leases = self.leases();
        let ClientSessions { versions, sessions, role_keys } = leases.client_sessions();
        let mut exempt = ExemptClients::default();
        for client in versions.keys().chain(caller) {
            exempt.insert(client);
        }

        let long = role_keys.keys().filter_map(|id| leases.get(*id));
        let holders =
            Vec::from_iter(long.filter(|lease| !lease.is_implicit()).map(ClientIdentity::of));
        let mut counted = BTreeSet::new();
        let mut counts = BTreeMap::new();
        for client in sessions.keys().chain(&holders) {
            let address = client.origin.is_none().then_some(&client.address);
            if !exempt.contains(client) && counted.insert((&client.name, client.origin, address)) {
                *counts.entry(client.name.clone()).or_default() += 1;
            }
        }
        counts
    }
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
            for has_version in [false, true] {
                let client = GrantingClient { origin: Index::new(u64::MAX), has_version };
                let joined = join_address(address.as_bytes(), client);
                assert_eq!(split_address(&joined), (address.into(), Some(client)));
            }
            assert_eq!(split_address(&address.into()), (address.into(), None));
        }
    }

    /// VER-8
    #[test]
    fn the_address_identifies_a_client_only_without_an_origin() {
        let known = client("10.0.0.1:5", Some(7));
        let mut exempt = ExemptClients::default();
        exempt.insert(&known);
        for (other, expected) in [
            (client("10.0.0.2:6", Some(7)), true),
            (client("10.0.0.1:5", Some(8)), false),
            (client("10.0.0.1:5", None), true),
            (client("10.0.0.1:6", None), false),
            (client("10.0.0.2:5", None), false),
            (client("", None), true),
            (ClientIdentity { name: "b".into(), ..known.clone() }, false),
        ] {
            assert_eq!(exempt.contains(&other), expected, "{other:?}");
        }
    }
}
