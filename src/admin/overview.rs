//! Finds the locks, queues, schedules and shards among the keys, within a budget.
//!
//! Their keys are reserved keys of some scope (`state_machine/reserved.rs`), and no list of the
//! scopes exists. So a scan reads the reserved keys without a scope first, and then all other keys
//! in order. It counts the jobs of a queue without reading them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::Monitor;
use super::summary::{Alarm, NodeSummary};
use crate::codec::impl_encode;
use crate::coordination::ScheduleSummary;
use crate::error::Result;
use crate::ids::{LeaseId, Revision};
use crate::inspect::{LockEntry, StateView, is_contender};
use crate::mvcc::{KeyRange, KeyValue, RESERVED_MARKER};
use crate::state_machine::queue::{JobKey, JobPart, JobRecord, JobState};
use crate::state_machine::reserved::{ReservedKey, ReservedKind};

/// The number of keys that a scan takes from the index at a time.
const CHUNK_KEYS: usize = 256;

/// What each item counts in addition to its key and its value.
const ITEM_BYTES: usize = 200;

/// What runs in a cluster: see [`Monitor::overview`].
///
/// It contains no values, and no error texts of jobs. Invalid UTF-8 in a name is replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Overview {
    /// The node, the members and the alarms.
    pub node: NodeSummary,
    /// The locks, semaphores and elections that have a holder, by name.
    pub locks: Vec<LockSummary>,
    /// The queues that have jobs.
    pub queues: Vec<QueueSummary>,
    /// The schedules.
    pub schedules: Vec<ScheduleSummary>,
    /// The sets of shards.
    pub shards: Vec<ShardsSummary>,
    /// What the lists lack, in words. Empty if they are complete.
    pub omitted: Vec<String>,
}

/// A lock, a semaphore or an election in an [`Overview`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LockSummary {
    /// The name, with the prefix of its scope.
    pub name: String,
    /// The [kind](crate::inspect::ContenderKind) of the first holder.
    pub kind: String,
    /// The holders, or the leader.
    pub holders: Vec<ContenderSummary>,
    /// The waiters, in their order.
    pub waiters: Vec<ContenderSummary>,
}

/// A holder or a waiter in a [`LockSummary`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ContenderSummary {
    /// The name of its member, unless it is a client or the member is gone.
    pub member: Option<String>,
    /// The name of its client.
    pub client: Option<String>,
    /// The lease of its session.
    pub lease: LeaseId,
    /// Its fencing token.
    pub token: Revision,
}

/// A queue in an [`Overview`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct QueueSummary {
    /// The prefix of its scope.
    pub scope: String,
    /// The name.
    pub name: String,
    /// The number of jobs that wait for the end of their delay or their backoff.
    pub delayed: u64,
    /// The number of jobs that wait for a worker.
    pub ready: u64,
    /// The number of jobs that workers have.
    pub claimed: u64,
    /// The number of dead letters.
    pub dead: u64,
    /// The id and the [age](crate::queue::JobInfo::age) of the oldest ready job, among the first
    /// 256 ids. Generated ids are in the order in which the jobs were enqueued.
    pub oldest: Option<(String, Duration)>,
}

/// A set of shards in an [`Overview`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ShardsSummary {
    /// The name, with the prefix of its scope.
    pub name: String,
    /// The number of shards.
    pub count: u64,
    /// The shards of each worker that owns any, in ascending order.
    pub workers: BTreeMap<String, Vec<u64>>,
}

impl_encode!(struct Overview { node, locks, queues, schedules, shards, omitted });
impl_encode!(struct LockSummary { name, kind, holders, waiters });
impl_encode!(struct ContenderSummary { member, client, lease, token });
impl_encode!(struct QueueSummary { scope, name, delayed, ready, claimed, dead, oldest });
impl_encode!(struct ShardsSummary { name, count, workers });

/// What a scan may still spend.
#[derive(Clone, Copy)]
pub(super) struct ScanLimits {
    keys: usize,
    /// With fewer keys left, a scan skips the rest of each large directory of ordinary keys.
    skips_below: usize,
    bytes: usize,
}

impl ScanLimits {
    pub(super) const BRIEF: Self = Self { keys: 50_000, skips_below: 40_000, bytes: 1 << 20 };
    pub(super) const COMPLETE: Self = Self { keys: usize::MAX, skips_below: 0, bytes: 16 << 20 };
}

/// Returns the overview of the keys that `may_read` accepts.
pub(super) fn scan(
    monitor: &Monitor,
    limits: ScanLimits,
    may_read: &dyn Fn(&[u8]) -> bool,
) -> Result<Overview> {
    let mut node = NodeSummary::new(monitor)?;
    let (view, now) = (monitor.view()?, monitor.node.lease_clock()?);
    let (items, queues, omitted) = Default::default();
    let mut scan = KeyScan { view: &view, now, limits, may_read, items, queues, omitted };
    let unscoped = KeyRange::prefix(RESERVED_MARKER);
    let after = KeyRange::starting_at(unscoped.end().expect("the marker ends with a slash"));
    for range in [unscoped, (..RESERVED_MARKER).into(), after] {
        scan.read(&range)?;
    }
    let KeyScan { items, queues, mut omitted, .. } = scan;
    let items = view.load_values(items).unwrap_or_else(|error| {
        omitted.push(format!("all locks, schedules and shards: {error}"));
        Vec::new()
    });
    let (contenders, others): (Vec<_>, Vec<_>) = items.into_iter().partition(|kv| !is_listed(kv));
    let locks = group_locks(&view.list_locks(contenders, &|lease| monitor.client_of(lease)));
    let (schedules, shards) = schedules_and_shards(&others);
    node.alarms.extend(queues.iter().filter(|queue| queue.dead > 0).take(5).map(|queue| {
        let QueueSummary { scope, name, dead, .. } = queue;
        let remedy = "read their errors with `quorate queues list`, and retry or delete them";
        Alarm::new(format!("the queue \"{scope}{name}\" has dead jobs: {dead}"), remedy)
    }));
    Ok(Overview { node, locks, queues, schedules, shards, omitted })
}

struct KeyScan<'a> {
    view: &'a StateView,
    /// The time of the lease clock.
    now: u64,
    limits: ScanLimits,
    may_read: &'a dyn Fn(&[u8]) -> bool,
    /// The keys of contenders, schedules and shards.
    items: Vec<KeyValue>,
    queues: Vec<QueueSummary>,
    omitted: Vec<String>,
}

impl KeyScan<'_> {
    fn read(&mut self, range: &KeyRange) -> Result<()> {
        let mut after = None;
        while !self.is_exhausted() {
            let chunk = self.view.pin.chunk(range, after.as_deref(), CHUNK_KEYS)?;
            let Some(last) = self.read_chunk(&chunk)? else { break };
            if self.is_exhausted() {
                let key = self.show(&last);
                self.omitted.push(format!("the keys after {key}: use the program `quorate`"));
            }
            after = Some(last);
        }
        Ok(())
    }

    fn is_exhausted(&self) -> bool {
        self.limits.keys == 0 || self.limits.bytes == 0
    }

    /// Returns the key after which the scan continues, or `None` if the chunk is empty.
    fn read_chunk(&mut self, chunk: &[KeyValue]) -> Result<Option<Bytes>> {
        self.limits.keys = self.limits.keys.saturating_sub(chunk.len());
        let found = self.items.len();
        for kv in chunk {
            if let Some((directory, _)) = ReservedKind::Queue.split(kv.key()) {
                if (self.may_read)(kv.key()) {
                    self.add_queue(directory)?;
                }
                return Ok(Some([directory, &[u8::MAX]].concat().max(kv.key().to_vec()).into()));
            }
            if (is_listed(kv) || is_contender(kv)) && (self.may_read)(kv.key()) {
                self.spend(kv.key().len() + kv.value_len());
                self.items.push(kv.clone());
                if self.limits.bytes == 0 {
                    return Ok(Some(Bytes::copy_from_slice(kv.key())));
                }
            }
        }
        let Some(last) = chunk.last().map(KeyValue::key) else { return Ok(None) };
        let directory = &last[..last.iter().rposition(|it| *it == b'/').map_or(0, |at| at + 1)];
        // The reserved keys of a scope follow all its text keys.
        let reserved = [directory, &[u8::MAX]].concat();
        let is_large = chunk.len() == CHUNK_KEYS
            && self.items.len() == found
            && chunk[0].key().starts_with(directory);
        let may_skip = self.limits.keys < self.limits.skips_below && !directory.is_empty();
        if is_large && may_skip && last < &reserved[..] {
            let (key, directory) = (self.show(last), self.show(directory));
            self.omitted.push(format!("the scopes in {directory} after {key}"));
            return Ok(Some(reserved.into()));
        }
        Ok(Some(Bytes::copy_from_slice(last)))
    }

    fn spend(&mut self, bytes: usize) {
        self.limits.bytes = self.limits.bytes.saturating_sub(bytes + ITEM_BYTES);
    }

    /// Returns the start of a key in quotation marks.
    fn show(&self, key: &[u8]) -> String {
        if !(self.may_read)(key) {
            return "a key".to_owned();
        }
        format!("\"{}\"", key[..key.len().min(100)].escape_ascii())
    }

    fn add_queue(&mut self, directory: &[u8]) -> Result<()> {
        let range = |state| KeyRange::prefix(JobPart::State(state).prefix(directory));
        let ready = self.view.pin.chunk(&range(JobState::Ready), None, CHUNK_KEYS)?;
        let oldest = ready.iter().min_by_key(|kv| JobRecord::of(kv).since).and_then(|kv| {
            let age = Duration::from_millis(self.now.saturating_sub(JobRecord::of(kv).since));
            Some((text(JobKey::parse(kv.key())?.0.id), age))
        });
        self.limits.keys = self.limits.keys.saturating_sub(ready.len());
        self.spend(directory.len() + oldest.as_ref().map_or(0, |(id, _)| id.len()));
        let key = ReservedKey::parse(directory).expect("it is the directory of a queue");
        let queue = QueueSummary {
            scope: text(key.scope),
            name: text(&key.name),
            delayed: self.view.count(range(JobState::Delayed))?,
            ready: self.view.count(range(JobState::Ready))?,
            claimed: self.view.count(range(JobState::Claimed))?,
            dead: self.view.count(range(JobState::Dead))?,
            oldest,
        };
        self.queues.push(queue);
        Ok(())
    }
}

/// Returns whether a key is a schedule, or the count or an owner of shards.
fn is_listed(kv: &KeyValue) -> bool {
    ReservedKey::parse(kv.key()).is_some_and(|key| match key.kind {
        ReservedKind::Schedule => true,
        ReservedKind::Shards => key.rest == b"count" || key.rest.starts_with(b"owners/"),
        _ => false,
    })
}

fn group_locks(entries: &[LockEntry]) -> Vec<LockSummary> {
    let describe = |LockEntry { contender, .. }: &LockEntry| ContenderSummary {
        member: contender.member_name.clone(),
        client: contender.client.clone(),
        lease: contender.lease,
        token: contender.token,
    };
    let kind = |entry: &LockEntry| ReservedKey::parse(&entry.contender.key).map(|key| key.kind);
    let locks = entries.chunk_by(|a, b| a.name == b.name && kind(a) == kind(b));
    let summarize = |entries: &[LockEntry]| LockSummary {
        name: text(&entries[0].name),
        kind: entries[0].kind.to_string(),
        holders: entries.iter().filter(|it| it.is_holder).map(describe).collect(),
        waiters: entries.iter().filter(|it| !it.is_holder).map(describe).collect(),
    };
    locks.map(summarize).collect()
}

fn schedules_and_shards(kvs: &[KeyValue]) -> (Vec<ScheduleSummary>, Vec<ShardsSummary>) {
    let (mut schedules, mut sets) = (Vec::new(), BTreeMap::<String, ShardsSummary>::new());
    let number = |digits: &[u8]| str::from_utf8(digits).ok()?.parse::<u64>().ok();
    for (kv, key) in kvs.iter().filter_map(|kv| Some((kv, ReservedKey::parse(kv.key())?))) {
        let name = text(&[key.scope, &key.name].concat());
        if key.kind == ReservedKind::Schedule {
            schedules.push(ScheduleSummary::new(name, kv.value_bytes()));
            continue;
        }
        let set = sets.entry(name).or_default();
        match key.rest.strip_prefix(b"owners/") {
            Some(index) => set.workers.entry(text(kv.value())).or_default().extend(number(index)),
            None => set.count = number(kv.value()).unwrap_or(0),
        }
    }
    schedules.sort_by(|a, b| a.name.cmp(&b.name));
    let named = |(name, mut set): (String, ShardsSummary)| {
        set.workers.values_mut().for_each(|shards| shards.sort_unstable());
        ShardsSummary { name, ..set }
    };
    (schedules, sets.into_iter().map(named).collect())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
