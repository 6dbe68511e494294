//! The content of a backup as public types, and their conversion from and to a state snapshot.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::attributes::MAX_ATTRIBUTES_BYTES;
use super::clock::{LeaseClock, MAX_CLOCK_MS};
use super::lease::{Lease, LeaseTable, MAX_TTL_MS};
use super::state_snapshot::encode_head;
use super::{
    AttributeTable, CommandResponse, Genesis, MachineState, StateMachine, check_attribute_changes,
};
use crate::base::entry::SnapshotMetadata;
use crate::base::format::Format;
use crate::base::ids::{COUNTER_LIMIT, Index, LeaseId, Revision, Term};
use crate::base::time::whole_millis;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyRange, KeyValue, Record, RecordFields, RecordPages};

/// The largest index, revision or version that may be written to a backup. It leaves room for a
/// restored cluster to advance these counters.
const MAX_COUNTER: u64 = COUNTER_LIMIT / 2;

/// The maximum size of a key plus its value. It equals the size of the largest request.
const MAX_VERSION_BYTES: usize = 64 << 20;

/// The content of a backup besides the versions of its keys.
///
/// ```
/// use quorate::Revision;
/// use quorate::backup::BackupHead;
///
/// let mut head = BackupHead::new(Revision::new(7));
/// head.attributes.insert("origin".into(), "a spreadsheet".into());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupHead {
    /// The index of the last log entry that the backup contains, at most 2^61.
    ///
    /// A cluster bootstrapped from the backup continues its log far above this index. It therefore
    /// generates different lease ids than the old cluster.
    pub applied: Index,
    /// The revision of the store, from 1 to 2^61.
    pub revision: Revision,
    /// The oldest readable revision, if anything was compacted. It is at most `revision`.
    pub compacted: Option<Revision>,
    /// The time of the replicated clock, in whole milliseconds up to 2^62.
    ///
    /// The deadlines in the keys of [queues](crate::queue) refer to this clock.
    pub clock: Duration,
    /// The leases by their ids, none of which is 0.
    pub leases: BTreeMap<LeaseId, BackupLease>,
    /// The keys and values of the [attributes](crate::Store::attributes), within their limits.
    pub attributes: BTreeMap<Bytes, Bytes>,
}

impl BackupHead {
    /// Returns the head of a store at `revision`, without a compaction, leases or attributes.
    pub fn new(revision: Revision) -> Self {
        Self {
            applied: Index::default(),
            revision,
            compacted: None,
            clock: Duration::ZERO,
            leases: BTreeMap::new(),
            attributes: BTreeMap::new(),
        }
    }

    pub(super) fn of_state(
        state: &MachineState,
        revision: Revision,
        compacted: Option<Revision>,
    ) -> Self {
        let convert = |lease: &Lease| BackupLease {
            ttl: Duration::from_millis(lease.ttl),
            remaining: Duration::from_millis(state.leases.remaining(lease)),
            scope: lease.scope.clone(),
        };
        let leases = state.leases.iter().map(|(id, lease)| (id, convert(lease))).collect();
        let attributes = state.attributes.list(&KeyRange::all()).into_iter().collect();
        let clock = Duration::from_millis(state.leases.clock().now);
        Self { applied: state.metadata.index, revision, compacted, clock, leases, attributes }
    }

    /// Returns the log position and the head of a state snapshot without members.
    pub(crate) fn encode(&self, format: Format) -> Result<(SnapshotMetadata, Bytes)> {
        check_counter("index", self.applied.get())?;
        check_counter("revision", self.revision.get())?;

        let index = self.applied;
        let term = Term::new(1);
        let metadata = SnapshotMetadata { index, term, ..SnapshotMetadata::default() };
        let mut state = StateMachine::new(Genesis { format, metadata, ..Genesis::default() }).state;

        let now = u64::try_from(self.clock.as_millis()).ok().filter(|now| *now <= MAX_CLOCK_MS);
        let now = now.ok_or_else(|| {
            let clock = self.clock.as_millis();
            Error::invalid(format!("the clock is too high: {clock} ms (limit {MAX_CLOCK_MS})"))
        })?;
        let clock = LeaseClock { now, last_tick_term: term };
        let leases =
            self.leases.iter().map(|(id, lease)| Ok((*id, lease.to_lease(*id, index, now)?)));
        state.leases = LeaseTable::restore(clock, leases.collect::<Result<Vec<_>>>()?);

        state.attributes = self.attribute_table()?;
        let head = encode_head(&state, self.revision, self.compacted);
        Ok((state.metadata, head))
    }

    fn attribute_table(&self) -> Result<AttributeTable> {
        let mut table = AttributeTable::default();
        let changes = self.attributes.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
        let changes = changes.collect();
        check_attribute_changes(&changes)?;
        if let CommandResponse::Rejected(_) = table.apply(&changes) {
            let text = format!("the attributes exceed {MAX_ATTRIBUTES_BYTES} bytes");
            return Err(Error::new(ErrorKind::TooLarge, text));
        }
        Ok(table)
    }
}

fn check_counter(name: &str, value: u64) -> Result<()> {
    if value > MAX_COUNTER {
        let text = format!("the {name} is too high for a backup: {value} (limit {MAX_COUNTER})");
        return Err(Error::invalid(text));
    }
    Ok(())
}

/// A lease in a backup. Its keys are the live keys whose newest version names it.
///
/// ```
/// use std::time::Duration;
///
/// use quorate::backup::{BackupHead, BackupLease};
/// use quorate::{Bytes, LeaseId, Revision};
///
/// let mut head = BackupHead::new(Revision::new(1));
/// let ttl = Duration::from_secs(60);
/// head.leases.insert(LeaseId::new(7), BackupLease { ttl, remaining: ttl, scope: Bytes::new() });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupLease {
    /// The time to live after a renewal, in whole milliseconds from 1 ms to 9,000,000,000 s.
    pub ttl: Duration,
    /// The time until the lease expires, at most `ttl`.
    pub remaining: Duration,
    /// The prefix of the [scope](crate::Store::scoped) that has granted the lease, or empty.
    pub scope: Bytes,
}

impl BackupLease {
    fn to_lease(&self, id: LeaseId, granted_at: Index, now: u64) -> Result<Lease> {
        let ttl = whole_millis(self.ttl);
        let remaining = whole_millis(self.remaining);
        if id.get() == 0 || !(1..=MAX_TTL_MS).contains(&ttl) || remaining > ttl {
            return Err(Error::invalid(format!(
                "lease {id} has {remaining} of {ttl} ms left: it needs an id, and a TTL of 1 to \
                 {MAX_TTL_MS} ms that is at least the remaining time"
            )));
        }
        Ok(Lease::new(ttl, granted_at, Some(now + remaining), &self.scope))
    }
}

/// One stored version of a key in a backup: a put, or a deletion.
///
/// The versions of a key form its history:
///
/// - Up to the compacted revision, a key has at most one version. It can be a deletion only exactly
///   at that revision.
/// - After it, each version follows from the previous one. A put of a live key has the same
///   `create_revision` and the next `version`. Any other put has version 1, and equal revisions. A
///   deletion deletes a live key.
/// - If the newest version names a lease, the backup has that lease, and the key is in its scope.
///
/// ```no_run
/// # fn example(reader: quorate::backup::BackupReader) -> quorate::Result<()> {
/// for version in reader.versions() {
///     let version = version?;
///     let verb = if version.is_deletion() { "deletes" } else { "puts" };
///     println!("revision {} {verb} {:?}", version.mod_revision, version.key);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupVersion {
    /// The key, which is not empty.
    pub key: Bytes,
    /// The value, or empty for a deletion. The key and the value together take at most 64 MiB.
    pub value: Bytes,
    /// The revision of the put that created the key, at least 2, or 0 for a deletion.
    pub create_revision: Revision,
    /// The revision of this change, from 2 to the revision of the backup.
    pub mod_revision: Revision,
    /// The position of this change among those of its revision, below `u32::MAX`.
    pub sub_revision: u32,
    /// The number of puts since the key was created, at most 2^61, or 0 for a deletion.
    pub version: u64,
    /// The lease of the key. It is 0 if the key has no lease, or if this change is a deletion.
    pub lease: LeaseId,
}

crate::base::codec::impl_encode!(struct BackupVersion {
    key, value, create_revision, mod_revision, sub_revision, version, lease
});

impl BackupVersion {
    /// Returns whether this change deletes the key.
    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub(crate) fn of_record(record: &Record) -> Self {
        let (mod_revision, sub_revision) = record.position();
        Self {
            key: Bytes::copy_from_slice(record.key()),
            value: KeyValue::new(record.clone()).value_bytes(),
            create_revision: record.create_revision(),
            mod_revision,
            sub_revision,
            version: record.version(),
            lease: record.lease(),
        }
    }

    /// Converts this version to a record, for a store whose current revision is `revision`. The
    /// checks here are incomplete: a restore of the backup makes the remaining checks.
    pub(crate) fn to_record(&self, pages: &mut RecordPages, revision: Revision) -> Result<Record> {
        let Self { ref key, ref value, create_revision: create, version, lease, .. } = *self;
        let position = (self.mod_revision, self.sub_revision);
        let fail = |kind, problem: &str| {
            let key = key[..key.len().min(100)].escape_ascii();
            let main = self.mod_revision;
            Err(Error::new(kind, format!("the version of \"{key}\" at revision {main} {problem}")))
        };
        check_counter("version", version)?;
        let bytes = key.len() + value.len();
        if bytes > MAX_VERSION_BYTES {
            let problem = format!("is too large: {bytes} bytes (limit {MAX_VERSION_BYTES})");
            return fail(ErrorKind::TooLarge, &problem);
        }
        if self.mod_revision > revision {
            return fail(ErrorKind::Invalid, &format!("is after the backup's revision {revision}"));
        }
        if !self.is_deletion() {
            let fields = RecordFields { key, value, position, create, version, lease };
            return Ok(Record::build(pages, &fields));
        }
        if !value.is_empty() || create.get() != 0 || lease.get() != 0 {
            return fail(
                ErrorKind::Invalid,
                "is a deletion with a value, create revision or lease",
            );
        }
        Ok(Record::tombstone(pages, key, position))
    }
}
