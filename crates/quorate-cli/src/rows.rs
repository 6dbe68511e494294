//! The fields that the commands print. Scripts rely on their names and types.

use quorate::backup::BackupVersion;
use quorate::inspect::{
    ContenderKind, Damage, KeyDifference, LockEntry, LogEntry, PrefixUsage, Rescue, StoredKey,
    StoredMember, StoredStatus,
};
use quorate::{Bytes, LeaseId, Revision};

use crate::output::Field::{self, Flag, List, Missing, Number, Object, Size};
use crate::output::Row;

pub(crate) fn status(status: &StoredStatus) -> Row {
    let mut row = vec![("cluster", text(&status.cluster)), ("file_bytes", Size(status.file_bytes))];
    if let Some(it) = &status.directory {
        row.extend([
            ("member", optional(it.member.as_ref(), text)),
            ("name", optional(it.name.as_ref(), text)),
            ("term", Number(it.term.get())),
            ("log_start", Number(it.log_start.get())),
            ("committed", Number(it.committed.get())),
            ("last_index", Number(it.last_index.get())),
            ("snapshots", list(&it.snapshots, |index| Number(index.get()))),
            ("log_bytes", Size(it.log_bytes)),
            ("history_file_bytes", Size(it.history_file_bytes)),
            ("diverged", Flag(it.is_diverged)),
            ("outdated", Flag(it.is_outdated)),
            ("healed", Flag(it.has_healed)),
            ("aside", list(&it.aside, text)),
        ]);
    }
    if let Some(it) = &status.state {
        row.extend([
            ("format", Number(it.format.get().into())),
            ("applied", Number(it.applied.get())),
            ("revision", revision(it.revision)),
            ("compacted", optional(it.compacted, revision)),
            ("keys", Number(it.keys)),
            ("leases", Number(it.leases)),
            ("live_bytes", Size(it.live_bytes)),
            ("history_bytes", Size(it.history_bytes)),
            ("members", list(&it.members, member)),
        ]);
    }
    row.push(("damage", list(&status.damage, text)));
    row
}

fn member(it: &StoredMember) -> Field {
    Object(vec![
        ("id", text(&it.id)),
        ("name", text(&it.name)),
        ("address", text(&it.address)),
        ("voter", Flag(it.is_voter)),
        ("version", text(&it.version)),
    ])
}

pub(crate) fn damage(it: &Damage) -> Row {
    let version = |(key, at): &(Bytes, Revision)| {
        Object(vec![("key", bytes(key)), ("revision", revision(*at))])
    };
    vec![
        ("file", text(&it.path.display())),
        ("offset", optional(it.offset, Number)),
        ("cause", text(&it.cause)),
        ("keys", list(&it.keys, version)),
    ]
}

pub(crate) fn key(it: &StoredKey) -> Row {
    vec![
        ("key", bytes(&it.key)),
        ("create_revision", revision(it.create_revision)),
        ("mod_revision", revision(it.mod_revision)),
        ("version", Number(it.version)),
        ("lease", lease(it.lease)),
        ("value_bytes", Size(it.value_bytes)),
    ]
}

pub(crate) fn version(it: &BackupVersion) -> Row {
    vec![
        ("key", bytes(&it.key)),
        ("create_revision", revision(it.create_revision)),
        ("mod_revision", revision(it.mod_revision)),
        ("version", Number(it.version)),
        ("lease", lease(it.lease)),
        ("deleted", Flag(it.is_deletion())),
        ("value", if it.is_deletion() { Missing } else { bytes(&it.value) }),
    ]
}

pub(crate) fn lock(it: &LockEntry) -> Row {
    let permits =
        if let ContenderKind::Semaphore(n) = it.kind { Number(n as u64) } else { Missing };
    vec![
        ("name", bytes(&it.name)),
        ("kind", text(&it.kind)),
        ("permits", permits),
        ("holds", Flag(it.is_holder)),
        ("token", revision(it.contender.token)),
        ("lease", lease(it.contender.lease)),
        ("member", optional(it.contender.member.as_ref(), text)),
        ("member_name", optional(it.contender.member_name.as_ref(), text)),
        ("client", optional(it.client.as_deref(), bytes)),
        ("value", bytes(&it.contender.value)),
    ]
}

pub(crate) fn usage(it: &PrefixUsage) -> Row {
    vec![
        ("prefix", bytes(&it.prefix)),
        ("keys", Number(it.keys)),
        ("versions", Number(it.versions)),
        ("live_bytes", Size(it.live_bytes)),
        ("history_bytes", Size(it.history_bytes)),
    ]
}

pub(crate) fn entry(it: &LogEntry) -> Row {
    vec![
        ("index", Number(it.index.get())),
        ("term", Number(it.term.get())),
        ("committed", Flag(it.is_committed)),
        ("member", optional(it.member.as_ref(), text)),
        ("client", optional(it.client.as_deref(), bytes)),
        ("data_bytes", Size(it.data_bytes)),
        ("description", text(&it.description)),
    ]
}

pub(crate) fn difference(it: &KeyDifference) -> Row {
    let (change, name, left, right) = match it {
        KeyDifference::Removed(left) => ("removed", &left.key, Some(left), None),
        KeyDifference::Added(right) => ("added", &right.key, None, Some(right)),
        KeyDifference::Changed(left, right) => ("changed", &left.key, Some(left), Some(right)),
    };
    let side = |it: &StoredKey| Object(key(it).split_off(1));
    vec![
        ("key", bytes(name)),
        ("change", text(&change)),
        ("left", optional(left, side)),
        ("right", optional(right, side)),
    ]
}

pub(crate) fn rescue(it: &Rescue) -> Row {
    vec![
        ("cluster", text(&it.backup.cluster)),
        ("applied", Number(it.backup.applied.get())),
        ("revision", revision(it.backup.revision)),
        ("compacted", optional(it.backup.compacted, revision)),
        ("keys", Number(it.backup.keys)),
        ("file_bytes", Size(it.backup.file_bytes)),
        ("history_lost", Flag(it.is_history_lost)),
        ("lost_keys", list(&it.lost_keys, |lost| bytes(&lost.key))),
    ]
}

fn text<T: ToString>(value: &T) -> Field {
    Field::Text(value.to_string())
}

fn bytes(bytes: &[u8]) -> Field {
    Field::Bytes(bytes.to_vec())
}

fn revision(revision: Revision) -> Field {
    Number(revision.get())
}

fn lease(lease: LeaseId) -> Field {
    if lease.get() == 0 { Missing } else { text(&lease) }
}

fn optional<T>(value: Option<T>, convert: impl FnOnce(T) -> Field) -> Field {
    value.map_or(Missing, convert)
}

fn list<T>(items: &[T], convert: impl Fn(&T) -> Field) -> Field {
    List(items.iter().map(convert).collect())
}
