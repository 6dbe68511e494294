//! Reads a database of etcd as the content of a backup.
//!
//! The result has only the live keys, because a restore compacts the history anyway. The older
//! versions in a database are not always a valid history: a compaction may be unfinished.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Seek};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate::backup::{BackupHead, BackupLease, BackupVersion};
use quorate::{Index, LeaseId, Revision};

use super::bolt_reader::{BoltEntry, BoltReader};
use super::schema::{
    self, DecodedPosition, LeaseDetails, StoredAlarm, StoredLease, StoredVersion, decode_position,
};
use super::{corrupt, users};

/// An open database. It keeps the positions of the live keys in memory, but no values.
#[derive(Debug)]
pub struct DatabaseReader<F> {
    /// The revision, leases and attributes, with the users. The history is compacted.
    pub head: BackupHead,
    /// The members that have the alarm NOSPACE.
    pub alarms: Vec<u64>,
    /// Whether a member has another alarm, which is CORRUPT.
    pub has_other_alarm: bool,
    bolt: BoltReader<F>,
    live: BTreeSet<(Revision, u32)>,
}

impl<F: Read + Seek> DatabaseReader<F> {
    /// Opens a database, and checks everything that a restore uses. A digest after it is ignored.
    ///
    /// # Errors
    ///
    /// [`InvalidData`](io::ErrorKind::InvalidData), with the page, if the file is corrupt or
    /// incomplete. The pages have no checksums, so only a digest reveals a changed value.
    pub fn open(file: F) -> io::Result<Self> {
        let mut bolt = BoltReader::open(file)?;
        if !bolt.has_bucket(schema::KEYS) || !bolt.has_bucket(schema::META) {
            let text = "the database lacks the buckets `key` and `meta` of an etcd";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }

        let mut revision = Revision::new(1);
        let mut newest = BTreeMap::new();
        for entry in bolt.entries(schema::KEYS)? {
            let version = decode_version(&entry?)?;
            revision = revision.max(version.mod_revision);
            if version.is_deletion() {
                newest.remove(&version.key[..]);
            } else {
                newest.insert(version.key.to_vec(), (version.mod_revision, version.sub_revision));
            }
        }
        let head = read_head(&mut bolt, revision)?;
        let live = newest.into_values().collect();

        let mut alarms = Vec::new();
        let mut has_other_alarm = false;
        for entry in bolt.entries(schema::ALARMS)? {
            let BoltEntry { key, page, .. } = entry?;
            match decode::<StoredAlarm>(page, key)? {
                StoredAlarm { member, kind: schema::NOSPACE } => alarms.push(member),
                _ => has_other_alarm = true,
            }
        }
        Ok(Self { head, alarms, has_other_alarm, bolt, live })
    }

    /// Returns the newest version of each live key, ordered by revision.
    ///
    /// A key whose lease is missing has no lease. In etcd, such a key never expires either.
    ///
    /// # Errors
    ///
    /// The same as for [`open`](Self::open). The caller must stop at the first error.
    pub fn versions(&mut self) -> io::Result<impl Iterator<Item = io::Result<BackupVersion>>> {
        let live = &self.live;
        let leases = &self.head.leases;
        let read = move |entry: io::Result<BoltEntry>| -> io::Result<Option<BackupVersion>> {
            let mut version = decode_version(&entry?)?;
            if !leases.contains_key(&version.lease) {
                version.lease = LeaseId::new(0);
            }
            let is_live = live.contains(&(version.mod_revision, version.sub_revision));
            Ok((is_live && !version.is_deletion()).then_some(version))
        };
        Ok(self.bolt.entries(schema::KEYS)?.map(read).filter_map(Result::transpose))
    }
}

/// Decodes an entry of the bucket `key`.
fn decode_version(entry: &BoltEntry) -> io::Result<BackupVersion> {
    let Some(DecodedPosition { main, sub, rest: mark @ (b"" | schema::DELETION_MARK) }) =
        decode_position(&entry.key)
    else {
        return Err(corrupt(entry.page, "the key of a version is not a revision"));
    };
    let stored: StoredVersion = decode(entry.page, entry.value.clone())?;
    let deletion = BackupVersion {
        key: stored.key,
        mod_revision: Revision::new(main),
        sub_revision: sub,
        ..BackupVersion::default()
    };
    // etcd's restore option `bump-revision` writes an entry with an empty value, just to raise the
    // revision. Treat such an entry like a deletion.
    if !mark.is_empty() || entry.value.is_empty() {
        return Ok(deletion);
    }
    let is_valid = stored.mod_revision == main
        && (2..=main).contains(&stored.create_revision)
        && stored.version > 0
        && !deletion.key.is_empty();
    if !is_valid {
        return Err(corrupt(entry.page, format!("the version at revision {main} is invalid")));
    }
    Ok(BackupVersion {
        value: stored.value,
        create_revision: Revision::new(stored.create_revision),
        version: stored.version,
        lease: LeaseId::new(stored.lease),
        ..deletion
    })
}

/// Reads everything except the key versions: the revision, the leases and the attributes.
///
/// `last` is the revision of the newest stored version. If the compaction revision is higher, the
/// result uses the compaction revision instead.
fn read_head(bolt: &mut BoltReader<impl Read + Seek>, last: Revision) -> io::Result<BackupHead> {
    let mut head = BackupHead::new(last);
    for key in schema::COMPACTIONS {
        let Some(entry) = bolt.get(schema::META, key)? else { continue };
        let invalid = || corrupt(entry.page, format!("{key} is not a revision"));
        let main = decode_position(&entry.value).ok_or_else(invalid)?.main;
        head.revision = head.revision.max(Revision::new(main));
    }
    head.compacted = Some(head.revision);

    for (bucket, key) in [(schema::META, schema::INDEX), (schema::OWN, schema::OWN_INDEX)] {
        let Some(entry) = bolt.get(bucket, key)? else { continue };
        head.applied = head.applied.max(Index::new(number(entry.page, &entry.value)?));
    }

    for entry in bolt.entries(schema::LEASES)? {
        let BoltEntry { value, page, .. } = entry?;
        let StoredLease { id, ttl_seconds } = decode(page, value)?;
        let ttl = Duration::from_secs(ttl_seconds.max(1).cast_unsigned());
        let lease = BackupLease { ttl, remaining: ttl, scope: Bytes::new() };
        head.leases.insert(LeaseId::new(id), lease);
    }

    // Read this program's extra bucket only if no etcd has run on the database. etcd writes
    // `CLUSTER_VERSION` but never updates the extra bucket, which is then outdated.
    if bolt.get(schema::CLUSTER, schema::CLUSTER_VERSION)?.is_none() {
        for entry in bolt.entries(schema::OWN)? {
            add_own_entry(&mut head, &entry?)?;
        }
    }
    users::read_buckets(bolt, &mut head.attributes)?;
    Ok(head)
}

fn add_own_entry(head: &mut BackupHead, entry: &BoltEntry) -> io::Result<()> {
    if let Some(key) = entry.key.strip_prefix(schema::OWN_ATTRIBUTE) {
        head.attributes.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&entry.value));
    } else if let Some(id) = entry.key.strip_prefix(schema::OWN_LEASE) {
        let details: LeaseDetails = decode(entry.page, entry.value.clone())?;
        let lease = BackupLease {
            ttl: Duration::from_millis(details.ttl_ms),
            remaining: Duration::from_millis(details.remaining_ms),
            scope: Bytes::copy_from_slice(&details.scope),
        };
        head.leases.insert(LeaseId::new(number(entry.page, id)?), lease);
    }
    Ok(())
}

fn decode<M: Message + Default>(page: u64, bytes: Bytes) -> io::Result<M> {
    M::decode(bytes).map_err(|error| corrupt(page, error))
}

fn number(page: u64, bytes: &[u8]) -> io::Result<u64> {
    let bytes = bytes.try_into().map_err(|_| corrupt(page, "a number does not have 8 bytes"))?;
    Ok(u64::from_be_bytes(bytes))
}
