//! Writes the content of a backup as a database of etcd.
//!
//! The file records no etcd version, because an older etcd would refuse data from a newer one.

use std::io::{self, Write};
use std::time::Duration;

use prost::Message;
use quorate::backup::{BackupHead, BackupVersion};

use super::bolt::BoltLayout;
use super::bolt_writer::{BoltPair, BoltWriter};
use super::schema::{self, LeaseDetails, StoredAlarm, StoredLease, StoredVersion, encode_position};
use super::users::{self, AUTH_ATTRIBUTE};

/// The content of a database besides the versions.
#[derive(Debug)]
pub struct DatabaseContent<'a> {
    /// The revisions, leases and attributes.
    pub head: &'a BackupHead,
    /// The id of each member, and its description in JSON.
    pub members: Vec<(u64, String)>,
    /// The members that have the alarm NOSPACE.
    pub alarms: Vec<u64>,
}

impl DatabaseContent<'_> {
    /// Returns the layout of the file with these versions, which [`write`](Self::write) needs.
    ///
    /// # Errors
    ///
    /// The first error among `versions`.
    pub fn measure(
        &self,
        versions: impl Iterator<Item = quorate::Result<BackupVersion>>,
    ) -> io::Result<BoltLayout> {
        self.write_buckets(BoltWriter::new(io::sink(), BoltLayout::default())?, versions)
    }

    /// Writes the file, with the versions that were measured.
    ///
    /// # Errors
    ///
    /// The first error among `versions`, or an error of `out`.
    pub fn write(
        &self,
        versions: impl Iterator<Item = quorate::Result<BackupVersion>>,
        layout: BoltLayout,
        out: impl Write,
    ) -> io::Result<()> {
        let written = self.write_buckets(BoltWriter::new(out, layout)?, versions)?;
        assert_eq!(written, layout, "the versions are those that were measured");
        Ok(())
    }

    fn write_buckets(
        &self,
        mut writer: BoltWriter<impl Write>,
        versions: impl Iterator<Item = quorate::Result<BackupVersion>>,
    ) -> io::Result<BoltLayout> {
        let versions =
            versions.map(|version| version.map(encode_version).map_err(io::Error::other));
        writer.write_bucket(schema::KEYS, versions)?;
        let leases = self.head.leases.iter().map(|(id, lease)| {
            let ttl_seconds = millis(lease.ttl).div_ceil(1_000).cast_signed();
            let stored = StoredLease { id: id.get(), ttl_seconds };
            (id.get().to_be_bytes().to_vec(), stored.encode_to_vec())
        });
        writer.write_bucket(schema::LEASES, leases.map(Ok))?;
        writer.write_bucket(schema::OWN, self.own_entries().map(Ok))?;

        let mut meta = vec![(schema::INDEX.into(), self.head.applied.get().to_be_bytes().into())];
        if let Some(at) = self.head.compacted {
            meta.extend(schema::COMPACTIONS.map(|key| (key.into(), encode_position(at.get(), 0))));
        }
        let alarm = |member: &u64| StoredAlarm { member: *member, kind: schema::NOSPACE };
        let alarms = self.alarms.iter().map(|member| (alarm(member).encode_to_vec(), Vec::new()));
        let member = |(id, json): &(u64, String)| (format!("{id:x}").into(), json.clone().into());
        let small: [(&str, Vec<BoltPair>); 3] = [
            (schema::META, meta),
            (schema::ALARMS, alarms.collect()),
            (schema::MEMBERS, self.members.iter().map(member).collect()),
        ];
        let empty = [schema::CLUSTER, "members_removed"].map(|name| (name, Vec::new()));
        let auth = users::buckets(&self.head.attributes);
        for (name, mut entries) in small.into_iter().chain(auth).chain(empty) {
            entries.sort();
            entries.dedup();
            writer.write_bucket(name, entries.into_iter().map(Ok))?;
        }
        writer.finish()
    }

    fn own_entries(&self) -> impl Iterator<Item = BoltPair> {
        let BackupHead { applied, attributes, leases, .. } = self.head;
        let index: BoltPair = (schema::OWN_INDEX.into(), applied.get().to_be_bytes().into());
        let attributes = attributes
            .iter()
            .filter(|(key, _)| !key.starts_with(AUTH_ATTRIBUTE.as_bytes()))
            .map(|(key, value)| ([schema::OWN_ATTRIBUTE, &key[..]].concat(), value.to_vec()));
        let leases = leases.iter().map(|(id, lease)| {
            let details = LeaseDetails {
                ttl_ms: millis(lease.ttl),
                remaining_ms: millis(lease.remaining),
                scope: lease.scope.clone(),
            };
            ([schema::OWN_LEASE, &id.get().to_be_bytes()[..]].concat(), details.encode_to_vec())
        });
        std::iter::once(index).chain(attributes).chain(leases)
    }
}

/// Returns the entry of a version in the bucket of the keys.
pub(crate) fn encode_version(version: BackupVersion) -> BoltPair {
    let mut position = encode_position(version.mod_revision.get(), version.sub_revision);
    let stored = if version.is_deletion() {
        position.extend_from_slice(schema::DELETION_MARK);
        StoredVersion { key: version.key, ..StoredVersion::default() }
    } else {
        StoredVersion {
            key: version.key,
            create_revision: version.create_revision.get(),
            mod_revision: version.mod_revision.get(),
            version: version.version,
            value: version.value,
            lease: version.lease.get(),
        }
    };
    (position, stored.encode_to_vec())
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
