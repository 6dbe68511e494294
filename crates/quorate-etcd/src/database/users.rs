//! Users and roles as attributes, and their conversion from and to the buckets of etcd.
//!
//! | attribute | value |
//! |---|---|
//! | `auth/` | [`AuthMode`]; absent until the first change |
//! | `auth/role/NAME`, `auth/user/NAME` | the record of etcd |
//! | `auth/password/NAME` | the auth revision that set the password; absent after a restore |
//! | `auth/secret` | the key that signs tokens, while authentication is on |
//!
//! A database never contains the secret, so the reader of a snapshot cannot create tokens.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};

use bytes::Bytes;

use super::bolt_reader::BoltReader;
use super::bolt_writer::BoltPair;
use super::{corrupt, schema};

/// The attribute with the [`AuthMode`], and the prefix of the other attributes of authentication.
pub const AUTH_ATTRIBUTE: &str = "auth/";
/// The prefix of the attributes of roles.
pub const ROLE_ATTRIBUTES: &str = "auth/role/";
/// The prefix of the attributes of users.
pub const USER_ATTRIBUTES: &str = "auth/user/";
/// The prefix of the attributes with the auth revision at which a user got its password.
pub const PASSWORD_ATTRIBUTES: &str = "auth/password/";
/// The attribute with the key that signs tokens.
pub const SECRET_ATTRIBUTE: &str = "auth/secret";

const RECORDS: [(&str, &str); 2] =
    [(schema::ROLES, ROLE_ATTRIBUTES), (schema::USERS, USER_ATTRIBUTES)];

/// The highest auth revision in a valid database. etcd reads a JWT's revision as a `float64`, which
/// is exact only up to this value.
const MAX_REVISION: u64 = 1 << 53;

/// Whether authentication is on, and the auth revision.
///
/// A cluster never returns to an earlier value, so an unchanged value means an unchanged policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthMode {
    /// Counts the changes of users and roles, and how often authentication was turned off.
    pub revision: u64,
    /// Whether clients need a user.
    pub is_enabled: bool,
}

impl Default for AuthMode {
    fn default() -> Self {
        Self { revision: 1, is_enabled: false }
    }
}

impl AuthMode {
    /// Decodes the attribute. An invalid value turns authentication on, which is the safe side.
    pub fn decode(value: Option<&Bytes>) -> Self {
        let Some(value) = value else { return Self::default() };
        let number = <[u8; 8]>::try_from(&value[..]).map_or(1, u64::from_be_bytes);
        Self { revision: number >> 1, is_enabled: number & 1 == 1 }
    }

    /// Returns the value of the attribute.
    pub fn encode(self) -> Bytes {
        Bytes::copy_from_slice(&(self.revision << 1 | u64::from(self.is_enabled)).to_be_bytes())
    }
}

/// Replaces the authentication entries in `attributes` by the content of etcd's auth buckets.
pub(super) fn read_buckets(
    bolt: &mut BoltReader<impl Read + Seek>,
    attributes: &mut BTreeMap<Bytes, Bytes>,
) -> io::Result<()> {
    attributes.retain(|key, _| !key.starts_with(AUTH_ATTRIBUTE.as_bytes()));
    let enabled = bolt.get(schema::AUTH, schema::AUTH_ENABLED)?;
    let is_enabled = enabled.is_some_and(|entry| entry.value[..] != [0]);
    let mut mode = AuthMode { is_enabled, ..AuthMode::default() };
    if let Some(entry) = bolt.get(schema::AUTH, schema::AUTH_REVISION)? {
        let revision = <[u8; 8]>::try_from(&entry.value[..]).map(u64::from_be_bytes);
        let revision = revision.ok().filter(|revision| *revision <= MAX_REVISION);
        mode.revision = revision.ok_or_else(|| corrupt(entry.page, "authRevision is invalid"))?;
    }
    if mode != AuthMode::default() {
        attributes.insert(AUTH_ATTRIBUTE.into(), mode.encode());
    }
    for (bucket, prefix) in RECORDS {
        for entry in bolt.entries(bucket)? {
            let entry = entry?;
            if entry.key.is_empty() {
                return Err(corrupt(entry.page, "a user or a role has no name"));
            }
            let key = [prefix.as_bytes(), &entry.key].concat();
            attributes.insert(key.into(), Bytes::copy_from_slice(&entry.value));
        }
    }
    Ok(())
}

/// Returns the names and the entries of the three buckets of authentication.
pub(super) fn buckets(attributes: &BTreeMap<Bytes, Bytes>) -> [(&'static str, Vec<BoltPair>); 3] {
    let mode = AuthMode::decode(attributes.get(AUTH_ATTRIBUTE.as_bytes()));
    let state = vec![
        (schema::AUTH_ENABLED.into(), vec![u8::from(mode.is_enabled)]),
        (schema::AUTH_REVISION.into(), mode.revision.to_be_bytes().into()),
    ];
    let [roles, users] = RECORDS.map(|(bucket, prefix)| {
        let entry = |(key, value): (&Bytes, &Bytes)| {
            Some((key.strip_prefix(prefix.as_bytes())?.to_vec(), value.to_vec()))
        };
        (bucket, attributes.iter().filter_map(entry).collect())
    });
    [(schema::AUTH, state), roles, users]
}
