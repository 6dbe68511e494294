//! The versions of the application that the members and the clients have stated.
//!
//! Both use fields that format 1 already has, and that no entry interprets:
//!
//! | process | where its version is | until |
//! |---|---|---|
//! | member | in its announcement, after the version of the library | its next start or removal |
//! | client | in the scope of a lease that it renews | the lease ends |
//!
//! So a member of the first release stores the same state, and a member that is rolled back to
//! that release erases its version. A command of its own would also leave a moment in which the
//! state has the new boot of a member, but still the version of the previous boot.
//!
//! The announcement also has the minutes that the member has served before a rise of the format:
//! `0.2.0 served/43 application/1.2.0`. A rollback erases them in the same way.
//!
//! The lease belongs to the client and not to its link, so the client also counts while it moves to
//! another member. The limits on the leases of an owner bound the memory.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use super::client_sessions::ClientIdentity;
use super::lease::Lease;
use super::{Member, StateMachine};
use crate::base::application_version::ApplicationVersion;
use crate::mvcc::RESERVED_MARKER;

/// What stands between the two versions in an announcement.
const SEPARATOR: &str = " application/";

/// What stands between the version of the library and the served minutes.
const SERVED_SEPARATOR: &str = " served/";

/// What follows the marker of reserved keys in the scope of a lease that states a version.
const SCOPE_KIND: &[u8] = b"version/";

/// A lease with a longer TTL states no version, so no client counts for long after its end.
pub(super) const MAX_TTL_MS: u64 = 3_600_000;

/// The maximum number of members, and of clients, that a list of outdated processes names.
const MAX_NAMED: usize = 8;

/// Returns the text that a member announces as its version.
pub fn join_versions(library: &str, application: Option<&str>) -> String {
    application.map_or(library.to_owned(), |version| format!("{library}{SEPARATOR}{version}"))
}

/// Adds the served minutes to the version of the library, unless they are 0.
pub fn with_served_minutes(library: &str, minutes: u8) -> String {
    if minutes == 0 { library.to_owned() } else { format!("{library}{SERVED_SEPARATOR}{minutes}") }
}

/// Reverses [`join_versions`], and leaves out the served minutes.
pub fn split_versions(announced: &str) -> (&str, Option<&str>) {
    let (library, application) = split_at(announced, SEPARATOR);
    (split_at(library, SERVED_SEPARATOR).0, application)
}

/// Returns the served minutes in an announced version.
pub fn served_minutes(announced: &str) -> u8 {
    // Each iteration calls this, and the search for a text costs far more than that for a blank.
    let second_word = announced.split(' ').nth(1);
    let minutes = second_word.and_then(|word| word.strip_prefix(SERVED_SEPARATOR.trim_start()));
    minutes.and_then(|minutes| minutes.parse().ok()).unwrap_or(0)
}

fn split_at<'a>(text: &'a str, separator: &str) -> (&'a str, Option<&'a str>) {
    text.split_once(separator).map_or((text, None), |(first, rest)| (first, Some(rest)))
}

/// Returns the scope of the lease with which a client states `version`.
pub fn version_scope(version: &ApplicationVersion) -> Bytes {
    [RESERVED_MARKER, SCOPE_KIND, version.to_string().as_bytes()].concat().into()
}

impl Member {
    /// Returns the version of the application with which the member has last started.
    pub fn application_version(&self) -> Option<ApplicationVersion> {
        ApplicationVersion::from_stored(split_versions(&self.version).1?.as_bytes())
    }

    /// Returns the minutes that the member has announced (`cluster/members/served_time.rs`).
    pub fn served_minutes(&self) -> u8 {
        served_minutes(&self.version)
    }
}

impl Lease {
    /// Returns the version that a client states with this lease, if that is its purpose.
    pub fn stated_version(&self) -> Option<ApplicationVersion> {
        let text = self.scope.strip_prefix(RESERVED_MARKER)?.strip_prefix(SCOPE_KIND)?;
        let is_valid = !self.owner.is_empty() && self.ttl <= MAX_TTL_MS;
        ApplicationVersion::from_stored(text).filter(|_| is_valid)
    }
}

/// The number of leases for each version and client name. It is derived from the leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientVersions(BTreeMap<(ApplicationVersion, Bytes), u64>);

impl ClientVersions {
    pub(super) fn insert(&mut self, lease: &Lease) {
        if let Some(version) = lease.stated_version() {
            *self.0.entry((version, lease.owner.clone())).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, lease: &Lease) {
        let Some(version) = lease.stated_version() else { return };
        let Entry::Occupied(mut count) = self.0.entry((version, lease.owner.clone())) else {
            unreachable!("each lease that states a version is counted");
        };
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    /// Returns each version with a name and the number of such clients, the oldest version first.
    pub fn iter(&self) -> impl Iterator<Item = (&ApplicationVersion, &Bytes, u64)> {
        self.0.iter().map(|((version, name), count)| (version, name, *count))
    }
}

impl StateMachine {
    /// Describes the members and the clients that are older than `wanted`, for people.
    ///
    /// The result is empty if there is none. Its size is bounded. The sessions of `caller` do not
    /// count.
    pub fn describe_outdated(
        &self,
        wanted: &ApplicationVersion,
        names_clients: bool,
        caller: Option<&ClientIdentity>,
    ) -> Vec<String> {
        let members = self.members().iter().filter_map(|member| {
            let name = &member.name;
            match member.application_version() {
                Some(version) if !version.is_older_than(wanted) => None,
                Some(version) => Some(format!("member {name:?} has {version}")),
                None if member.formats.is_none() => {
                    Some(format!("member {name:?} has not started"))
                }
                None => Some(format!("member {name:?} has no version")),
            }
        });
        let stated = self.leases().client_versions().iter();
        let older = stated.take_while(|(version, ..)| version.is_older_than(wanted));
        let older = older.map(|(version, name, _)| (name.clone(), version.to_string()));
        let unstated = self.clients_without_version(caller).into_keys();
        let unstated = unstated.map(|name| (name, "no version".to_owned()));
        let clients = unstated.chain(older).map(|(name, version)| {
            if names_clients {
                format!("client {:?} has {version}", String::from_utf8_lossy(&name))
            } else {
                format!("a client has {version}")
            }
        });
        let mut outdated = name_first(members, "members");
        outdated.extend(name_first(clients, "clients"));
        outdated.dedup();
        outdated
    }
}

fn name_first(mut descriptions: impl Iterator<Item = String>, kind: &str) -> Vec<String> {
    let mut first = Vec::from_iter(descriptions.by_ref().take(MAX_NAMED));
    first.extend(descriptions.next().map(|_| format!("further {kind} are too old")));
    first
}
