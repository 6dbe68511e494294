//! The fields that the commands print. Scripts rely on their names and types.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::admin::{
    ClientSummary, ClientVersion, ConnectionVersion, GroupMemberSummary, GroupSummary,
    MemberSummary, NodeSummary, QueueSummary, ScheduleSummary, ShardsSummary, WorkerSummary,
};
use quorate::alarm::Alarm;
use quorate::backup::BackupVersion;
use quorate::inspect::{
    ContenderKind, Corruption, HoldTime, KeyDifference, LockEntry, LogEntry, PrefixUsage, Rescue,
    StateStatus, StoredKey, StoredMember, StoredStatus,
};
use quorate::queue::JobInfo;
use quorate::{Backup, Bytes, Event, EventKind, FormatRise, LeaseId, Revision};

use crate::cluster::{FailedEndpoint, NodeAnswer};
use crate::output::Field::{self, Flag, List, Missing, Number, Object, Size};
use crate::output::Row;

/// The maximum number of shards that a row lists. Every valid shard count is lower, but the count
/// is stored in a key, and a client could overwrite it with a huge number.
const MAX_SHARDS: u64 = 1 << 16;

pub(crate) fn status(status: &StoredStatus) -> Row {
    let mut row = vec![("cluster", text(&status.cluster)), ("file_bytes", Size(status.file_bytes))];
    if let Some(directory) = &status.directory {
        row.extend([
            ("member", optional(directory.member.as_ref(), text)),
            ("name", optional(directory.name.as_ref(), bytes)),
            ("term", Number(directory.term.get())),
            ("log_start", Number(directory.log_start.get())),
            ("committed", Number(directory.committed.get())),
            ("last_index", Number(directory.last_index.get())),
            ("snapshots", list(&directory.snapshots, |index| Number(index.get()))),
            ("log_bytes", Size(directory.log_bytes)),
            ("history_file_bytes", Size(directory.history_file_bytes)),
            ("diverged", Flag(directory.is_diverged)),
            ("outdated", Flag(directory.is_outdated)),
            ("healed", Flag(directory.has_healed)),
            ("aside", list(&directory.aside, text)),
        ]);
    }
    row.extend(status.state.iter().flat_map(state));
    row.push(("corruption", list(&status.corruption, text)));
    row
}

fn state(status: &StateStatus) -> Row {
    vec![
        ("format", Number(status.format.get().into())),
        ("applied", Number(status.applied.get())),
        ("revision", revision(status.revision)),
        ("compacted", optional(status.compacted, revision)),
        ("keys", Number(status.keys)),
        ("leases", Number(status.leases)),
        ("live_bytes", Size(status.live_bytes)),
        ("history_bytes", Size(status.history_bytes)),
        ("members", list(&status.members, member)),
    ]
}

pub(crate) fn cluster_status(summary: &NodeSummary, nodes: Vec<Field>) -> Row {
    let leader = summary.members.iter().find(|member| member.is_raft_leader);
    let mut row = vec![
        ("cluster", text(&summary.cluster)),
        ("member", text(&summary.id)),
        ("name", bytes(&summary.name)),
        ("term", Number(summary.term.get())),
        ("raft_leader", optional(leader, |member| bytes(&member.name))),
        ("quorum", Flag(summary.data_age.is_none() && !summary.is_stalled)),
        ("voters", Number(summary.target_voters as u64)),
        ("quota_bytes", Size(summary.quota_bytes)),
    ];
    row.extend(state(&summary.store));
    row.push(("client_versions", list(&summary.client_versions, client_version)));
    row.push(("nodes", List(nodes)));
    row
}

/// Returns a sentence for people, or the fields for a script.
pub(crate) fn format_rise(rise: Option<&FormatRise>, is_json: bool) -> Field {
    match rise {
        Some(rise) if is_json => Object(vec![
            ("format", Number(rise.format.get().into())),
            ("remaining_s", optional(rise.remaining, |remaining| Number(remaining.as_secs()))),
            ("members", list(&rise.members, text)),
        ]),
        _ => optional(rise, text),
    }
}

fn client_version(clients: &ClientVersion) -> Field {
    Object(vec![
        ("client", text(&clients.name)),
        ("application_version", text(&clients.application_version)),
        ("count", Number(clients.count)),
    ])
}

pub(crate) fn node(answer: &NodeAnswer) -> Field {
    Object(match answer {
        Ok(node) => vec![
            ("endpoint", text(&node.address)),
            ("name", bytes(&node.summary.name)),
            ("state", text(&node.summary.state)),
            ("ready", Flag(node.summary.is_ready)),
            ("applied", Number(node.summary.store.applied.get())),
        ],
        Err(FailedEndpoint { address, error }) => {
            vec![("endpoint", text(address)), ("error", text(error))]
        }
    })
}

pub(crate) fn alarm(nodes: &[String], alarm: &Alarm) -> Field {
    let Alarm { kind, problem, remedy, .. } = alarm;
    Object(vec![
        ("nodes", list(nodes, text)),
        ("kind", text(kind)),
        ("problem", text(problem)),
        ("remedy", text(remedy)),
    ])
}

pub(crate) fn reset_schedule(name: &str) -> Row {
    vec![("name", bytes(name))]
}

pub(crate) fn running_member(member: &MemberSummary) -> Row {
    vec![
        ("name", bytes(&member.name)),
        ("id", text(&member.id)),
        ("address", text(&member.address)),
        ("role", text(&member.role)),
        ("raft_leader", Flag(member.is_raft_leader)),
        ("zone", optional(member.zone.as_ref(), text)),
        ("voter_priority", Number(member.voter_priority.into())),
        ("application_version", optional(member.application_version.as_ref(), text)),
        ("lag", optional(member.lag, Number)),
        ("obstacle", optional(member.obstacle.as_ref(), text)),
    ]
}

pub(crate) fn event(event: &Event) -> Row {
    let is_deleted = event.kind() == EventKind::Delete;
    vec![
        ("revision", revision(event.revision())),
        ("key", bytes(event.key())),
        ("deleted", Flag(is_deleted)),
        ("value", if is_deleted { Missing } else { bytes(event.kv().value()) }),
    ]
}

pub(crate) fn queue(queue: &QueueSummary) -> Row {
    vec![
        ("scope", bytes(&queue.scope)),
        ("name", bytes(&queue.name)),
        ("paused", Flag(queue.is_paused)),
        ("workers", Number(queue.worker_count)),
        ("ready", Number(queue.ready)),
        ("claimed", Number(queue.claimed)),
        ("delayed", Number(queue.delayed)),
        ("retrying", Number(queue.retrying)),
        ("blocked", Number(queue.blocked)),
        ("ordering_keys", Number(queue.ordering_keys)),
        ("dead", Number(queue.dead)),
        ("oldest", optional(queue.oldest.as_ref(), |(id, _)| bytes(id))),
        ("oldest_age_s", optional(queue.oldest.as_ref(), |(_, age)| seconds(*age))),
    ]
}

pub(crate) fn workers(queue: &QueueSummary) -> Vec<Row> {
    let row = |worker: &WorkerSummary| {
        vec![
            ("scope", bytes(&queue.scope)),
            ("queue", bytes(&queue.name)),
            ("member", optional(worker.member.as_ref(), text)),
            ("client", optional(worker.client.as_ref(), text)),
            ("address", optional(worker.address.as_ref(), text)),
            ("lease", lease(worker.lease)),
            ("concurrency", Number(worker.concurrency.into())),
        ]
    };
    queue.workers.iter().map(row).collect()
}

pub(crate) fn job(job: &JobInfo) -> Row {
    vec![
        ("id", bytes(&job.id)),
        ("state", text(&job.state)),
        ("priority", Field::Signed(job.priority.into())),
        ("ordering_key", optional(job.ordering_key.as_ref(), |key| Field::Bytes(key.to_vec()))),
        ("superseded", Flag(job.is_superseded)),
        ("failures", Number(job.failures.into())),
        ("age_s", seconds(job.age)),
        ("remaining_s", optional(job.remaining, seconds)),
        ("lease", optional(job.lease, lease)),
        ("client", optional(job.client.as_ref(), text)),
        ("last_error", optional(job.last_error.as_ref(), text)),
    ]
}

pub(crate) fn schedule(schedule: &ScheduleSummary) -> Row {
    let time = |ms| jiff::Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok();
    vec![
        ("name", bytes(&schedule.name)),
        ("timing", text(&schedule.timing)),
        ("queue", bytes(&schedule.queue)),
        ("paused", Flag(schedule.is_paused)),
        ("next_due", optional(schedule.next_due_ms.and_then(time).as_ref(), text)),
        ("runs", Number(schedule.runs)),
        ("skipped", Number(schedule.skipped)),
    ]
}

pub(crate) fn group_members(group: &GroupSummary) -> Vec<Row> {
    let row = |process: &GroupMemberSummary| {
        let has_value = process.value.len() as u64 == process.value_bytes;
        vec![
            ("group", bytes(&group.name)),
            ("name", bytes(&process.name)),
            ("value", if has_value { bytes(&process.value) } else { Missing }),
            ("value_bytes", Size(process.value_bytes)),
            ("member", optional(process.member.as_ref(), text)),
            ("client", optional(process.client.as_ref(), text)),
            ("address", optional(process.address.as_ref(), text)),
            ("lease", lease(process.lease)),
        ]
    };
    group.members.iter().map(row).collect()
}

pub(crate) fn client(member: &str, client: &ClientSummary) -> Row {
    vec![
        ("client", text(&client.name)),
        ("member", text(&member)),
        ("connections", Number(client.connections)),
        ("addresses", list(&client.addresses, text)),
        ("versions", list(&client.versions, connection_version)),
    ]
}

/// Returns [`client`] for a table, with each version beside its address.
pub(crate) fn brief_client(member: &str, client: &ClientSummary) -> Row {
    let describe = |connection: &ConnectionVersion| {
        let address = connection.address.as_deref().unwrap_or("-");
        let version = connection.application_version.as_deref().unwrap_or("none");
        text(&format!("{address} version {version}"))
    };
    // A member of an older release sends only the addresses.
    let addresses = if client.versions.is_empty() {
        list(&client.addresses, text)
    } else {
        list(&client.versions, describe)
    };
    vec![
        ("client", text(&client.name)),
        ("member", text(&member)),
        ("connections", Number(client.connections)),
        ("addresses", addresses),
    ]
}

fn connection_version(connection: &ConnectionVersion) -> Field {
    Object(vec![
        ("address", optional(connection.address.as_ref(), text)),
        ("application_version", optional(connection.application_version.as_ref(), text)),
    ])
}

pub(crate) fn dashboard(member: &str, url: &str) -> Row {
    vec![("member", bytes(&member)), ("url", text(&url))]
}

/// Returns a row for each worker, and one for the shards without an owner.
pub(crate) fn shards(set: &ShardsSummary) -> Vec<Row> {
    let row = |worker, shards: &[u64]| {
        let shards = list(shards, |index| Number(*index));
        vec![
            ("name", bytes(&set.name)),
            ("count", Number(set.count)),
            ("worker", worker),
            ("shards", shards),
        ]
    };
    let owned = BTreeSet::from_iter(set.workers.values().flatten());
    let free =
        Vec::from_iter((0..set.count.min(MAX_SHARDS)).filter(|index| !owned.contains(index)));
    let rows = set.workers.iter().map(|(worker, shards)| row(text(worker), shards));
    rows.chain((!free.is_empty()).then(|| row(Missing, &free))).collect()
}

fn member(member: &StoredMember) -> Field {
    Object(vec![
        ("id", text(&member.id)),
        ("name", bytes(&member.name)),
        ("address", text(&member.address)),
        ("voter", Flag(member.is_voter)),
        ("version", text(&member.version)),
        ("application_version", optional(member.application_version.as_ref(), text)),
    ])
}

pub(crate) fn corruption(corruption: &Corruption) -> Row {
    let version = |(key, at): &(Bytes, Revision)| {
        Object(vec![("key", bytes(key)), ("revision", revision(*at))])
    };
    vec![
        ("file", text(&corruption.path.display())),
        ("offset", optional(corruption.offset, Number)),
        ("cause", text(&corruption.cause)),
        ("keys", list(&corruption.keys, version)),
    ]
}

pub(crate) fn key(stored: &StoredKey) -> Row {
    vec![
        ("key", bytes(&stored.key)),
        ("create_revision", revision(stored.create_revision)),
        ("mod_revision", revision(stored.mod_revision)),
        ("version", Number(stored.version)),
        ("lease", lease(stored.lease)),
        ("value_bytes", Size(stored.value_bytes)),
    ]
}

pub(crate) fn version(version: &BackupVersion) -> Row {
    vec![
        ("key", bytes(&version.key)),
        ("create_revision", revision(version.create_revision)),
        ("mod_revision", revision(version.mod_revision)),
        ("version", Number(version.version)),
        ("lease", lease(version.lease)),
        ("deleted", Flag(version.is_deletion())),
        ("value", if version.is_deletion() { Missing } else { bytes(&version.value) }),
    ]
}

pub(crate) fn lock(entry: &LockEntry) -> Row {
    let permits = if let ContenderKind::Semaphore(count) = entry.kind {
        Number(count as u64)
    } else {
        Missing
    };
    vec![
        ("name", bytes(&entry.name)),
        ("kind", text(&entry.kind)),
        ("permits", permits),
        ("holds", Flag(entry.is_holder)),
        ("token", revision(entry.contender.token)),
        ("lease", lease(entry.contender.lease)),
        ("member", optional(entry.contender.member.as_ref(), text)),
        ("member_name", optional(entry.contender.member_name.as_ref(), text)),
        ("client", optional(entry.contender.client.as_ref(), text)),
        ("address", optional(entry.address.as_ref(), text)),
        ("held_seconds", entry.held.map_or(Missing, |held| Number(held.duration.as_secs()))),
        ("held_longer", entry.held.map_or(Missing, |held| Flag(held.is_lower_bound))),
        ("backlog", Number(entry.contender.backlog() as u64)),
        ("value", bytes(&entry.contender.value)),
    ]
}

/// Returns what a person needs of [`lock`], in few columns.
pub(crate) fn brief_lock(entry: &LockEntry) -> Row {
    let mut state = match entry.held {
        Some(HoldTime { duration, is_lower_bound, .. }) => {
            format!("holds {}{} s", if is_lower_bound { ">" } else { "" }, duration.as_secs())
        }
        None if entry.is_holder => "holds".to_owned(),
        None => "waits".to_owned(),
    };
    let contender = &entry.contender;
    if !entry.is_holder && contender.backlog() > 0 {
        state += &format!(", backlog {}", contender.backlog());
    }
    let mut owner = match (&contender.member_name, &contender.client) {
        (Some(member), _) => format!("member {member}"),
        (None, Some(client)) => format!("client {client}"),
        (None, None) => "unnamed".to_owned(),
    };
    if let Some(address) = &entry.address {
        owner += &format!(" at {address}");
    }
    vec![
        ("name", bytes(&entry.name)),
        ("kind", text(&entry.kind)),
        ("state", text(&state)),
        ("owner", text(&owner)),
        ("token", revision(contender.token)),
        ("lease", lease(contender.lease)),
    ]
}

pub(crate) fn freed_holder(holder: &LockEntry, freed_at: Revision) -> Row {
    vec![
        ("name", bytes(&holder.name)),
        ("kind", text(&holder.kind)),
        ("token", revision(holder.contender.token)),
        ("lease", lease(holder.contender.lease)),
        ("revision", revision(freed_at)),
    ]
}

pub(crate) fn usage(usage: &PrefixUsage) -> Row {
    vec![
        ("prefix", bytes(&usage.prefix)),
        ("keys", Number(usage.keys)),
        ("versions", Number(usage.versions)),
        ("live_bytes", Size(usage.live_bytes)),
        ("history_bytes", Size(usage.history_bytes)),
    ]
}

pub(crate) fn entry(entry: &LogEntry) -> Row {
    vec![
        ("index", Number(entry.index.get())),
        ("term", Number(entry.term.get())),
        ("committed", Flag(entry.is_committed)),
        ("member", optional(entry.member.as_ref(), text)),
        ("client", optional(entry.client.as_deref(), bytes)),
        ("data_bytes", Size(entry.data_bytes)),
        ("description", text(&entry.description)),
    ]
}

pub(crate) fn difference(difference: &KeyDifference) -> Row {
    let (change, name, left, right) = match difference {
        KeyDifference::Removed(left) => ("removed", &left.key, Some(left), None),
        KeyDifference::Added(right) => ("added", &right.key, None, Some(right)),
        KeyDifference::Changed(left, right) => ("changed", &left.key, Some(left), Some(right)),
    };
    let side = |stored: &StoredKey| Object(key(stored).split_off(1));
    vec![
        ("key", bytes(name)),
        ("change", text(&change)),
        ("left", optional(left, side)),
        ("right", optional(right, side)),
    ]
}

pub(crate) fn backup(backup: &Backup, rescue: Option<&Rescue>, ends_early: Option<bool>) -> Row {
    vec![
        ("cluster", text(&backup.cluster)),
        ("applied", Number(backup.applied.get())),
        ("revision", revision(backup.revision)),
        ("compacted", optional(backup.compacted, revision)),
        ("keys", Number(backup.keys)),
        ("file_bytes", Size(backup.file_bytes)),
        ("ends_early", optional(ends_early, Flag)),
        ("history_lost", Flag(rescue.is_some_and(|rescue| rescue.is_history_lost))),
        (
            "lost_keys",
            list(rescue.map_or(&[], |rescue| &rescue.lost_keys), |lost| bytes(&lost.key)),
        ),
    ]
}

fn text<T: ToString>(value: &T) -> Field {
    Field::Text(value.to_string())
}

fn bytes<T: AsRef<[u8]> + ?Sized>(bytes: &T) -> Field {
    Field::Bytes(bytes.as_ref().to_vec())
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
