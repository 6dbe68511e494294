//! The fields that the commands print. Scripts rely on their names and types.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::admin::{
    Alarm, MemberSummary, NodeSummary, QueueSummary, ScheduleSummary, ShardsSummary,
};
use quorate::backup::BackupVersion;
use quorate::inspect::{
    ContenderKind, Damage, KeyDifference, LockEntry, LogEntry, PrefixUsage, Rescue, StateStatus,
    StoredKey, StoredMember, StoredStatus,
};
use quorate::queue::{JobInfo, JobState};
use quorate::{Backup, Bytes, Event, EventKind, LeaseId, Revision};

use crate::cluster::NodeAnswer;
use crate::output::Field::{self, Flag, List, Missing, Number, Object, Size};
use crate::output::Row;

/// More than any set of shards has. The count is a key, which a client can overwrite.
const MAX_SHARDS: u64 = 1 << 16;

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
    row.extend(status.state.iter().flat_map(state));
    row.push(("damage", list(&status.damage, text)));
    row
}

fn state(it: &StateStatus) -> Row {
    vec![
        ("format", Number(it.format.get().into())),
        ("applied", Number(it.applied.get())),
        ("revision", revision(it.revision)),
        ("compacted", optional(it.compacted, revision)),
        ("keys", Number(it.keys)),
        ("leases", Number(it.leases)),
        ("live_bytes", Size(it.live_bytes)),
        ("history_bytes", Size(it.history_bytes)),
        ("members", list(&it.members, member)),
    ]
}

pub(crate) fn cluster_status(it: &NodeSummary, nodes: Vec<Field>) -> Row {
    let leader = it.members.iter().find(|member| member.is_leader);
    let mut row = vec![
        ("cluster", text(&it.cluster)),
        ("member", text(&it.id)),
        ("name", text(&it.name)),
        ("term", Number(it.term.get())),
        ("leader", optional(leader, |member| text(&member.name))),
        ("quorum", Flag(it.data_age.is_none())),
        ("voters", Number(it.target_voters as u64)),
        ("quota_bytes", Size(it.quota_bytes)),
    ];
    row.extend(state(&it.store));
    row.push(("nodes", List(nodes)));
    row
}

pub(crate) fn node(answer: &NodeAnswer) -> Field {
    Object(match answer {
        Ok(node) => vec![
            ("endpoint", text(&node.address)),
            ("name", text(&node.summary.name)),
            ("state", text(&node.summary.state)),
            ("ready", Flag(node.summary.is_ready)),
            ("applied", Number(node.summary.store.applied.get())),
        ],
        Err((address, error)) => vec![("endpoint", text(address)), ("error", text(error))],
    })
}

pub(crate) fn alarm(nodes: &[String], it: &Alarm) -> Field {
    let Alarm { problem, remedy, .. } = it;
    Object(vec![("nodes", list(nodes, text)), ("problem", text(problem)), ("remedy", text(remedy))])
}

pub(crate) fn running_member(it: &MemberSummary) -> Row {
    vec![
        ("name", text(&it.name)),
        ("id", text(&it.id)),
        ("address", text(&it.address)),
        ("role", text(&it.role)),
        ("leader", Flag(it.is_leader)),
        ("zone", optional(it.zone.as_ref(), text)),
        ("lag", optional(it.lag, Number)),
        ("obstacle", optional(it.obstacle.as_ref(), text)),
    ]
}

pub(crate) fn event(it: &Event) -> Row {
    let is_deleted = it.kind() == EventKind::Delete;
    vec![
        ("revision", revision(it.revision())),
        ("key", bytes(it.key())),
        ("deleted", Flag(is_deleted)),
        ("value", if is_deleted { Missing } else { bytes(it.kv().value()) }),
    ]
}

pub(crate) fn queue(it: &QueueSummary) -> Row {
    vec![
        ("scope", text(&it.scope)),
        ("name", text(&it.name)),
        ("ready", Number(it.ready)),
        ("claimed", Number(it.claimed)),
        ("delayed", Number(it.delayed)),
        ("dead", Number(it.dead)),
        ("oldest", optional(it.oldest.as_ref(), |(id, _)| text(id))),
        ("oldest_age_s", optional(it.oldest.as_ref(), |(_, age)| seconds(*age))),
    ]
}

pub(crate) fn job_state(state: JobState) -> &'static str {
    match state {
        JobState::Delayed => "delayed",
        JobState::Ready => "ready",
        JobState::Claimed => "claimed",
        JobState::Dead => "dead",
        JobState::Done => "done",
    }
}

pub(crate) fn job(it: &JobInfo) -> Row {
    vec![
        ("id", text(&it.id)),
        ("state", text(&job_state(it.state))),
        ("priority", Number(it.priority.into())),
        ("failures", Number(it.failures.into())),
        ("age_s", seconds(it.age)),
        ("remaining_s", optional(it.remaining, seconds)),
        ("lease", optional(it.lease, lease)),
        ("client", optional(it.client.as_ref(), text)),
        ("last_error", optional(it.last_error.as_ref(), text)),
    ]
}

pub(crate) fn schedule(it: &ScheduleSummary) -> Row {
    let time = |ms| jiff::Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok();
    vec![
        ("name", text(&it.name)),
        ("timing", text(&it.timing)),
        ("queue", text(&it.queue)),
        ("paused", Flag(it.is_paused)),
        ("next_due", optional(it.next_due_ms.and_then(time).as_ref(), text)),
        ("runs", Number(it.runs)),
        ("skipped", Number(it.skipped)),
    ]
}

/// Returns a row for each worker, and one for the shards without an owner.
pub(crate) fn shards(it: &ShardsSummary) -> Vec<Row> {
    let row = |worker, shards: &[u64]| {
        let shards = list(shards, |index| Number(*index));
        vec![
            ("name", text(&it.name)),
            ("count", Number(it.count)),
            ("worker", worker),
            ("shards", shards),
        ]
    };
    let owned = BTreeSet::from_iter(it.workers.values().flatten());
    let free = Vec::from_iter((0..it.count.min(MAX_SHARDS)).filter(|index| !owned.contains(index)));
    let rows = it.workers.iter().map(|(worker, shards)| row(text(worker), shards));
    rows.chain((!free.is_empty()).then(|| row(Missing, &free))).collect()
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
        ("client", optional(it.contender.client.as_ref(), text)),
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

pub(crate) fn backup(it: &Backup, rescue: Option<&Rescue>) -> Row {
    vec![
        ("cluster", text(&it.cluster)),
        ("applied", Number(it.applied.get())),
        ("revision", revision(it.revision)),
        ("compacted", optional(it.compacted, revision)),
        ("keys", Number(it.keys)),
        ("file_bytes", Size(it.file_bytes)),
        ("history_lost", Flag(rescue.is_some_and(|it| it.is_history_lost))),
        ("lost_keys", list(rescue.map_or(&[], |it| &it.lost_keys), |lost| bytes(&lost.key))),
    ]
}

fn text<T: ToString>(value: &T) -> Field {
    Field::Text(value.to_string())
}

fn bytes(bytes: &[u8]) -> Field {
    Field::Bytes(bytes.to_vec())
}

fn seconds(span: Duration) -> Field {
    Number(span.as_secs())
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
