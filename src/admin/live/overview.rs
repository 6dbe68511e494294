//! Finds the locks, queues, schedules, groups and shards among the keys, within a budget.
//!
//! The locks have an index (`admin/locks.rs`). The other objects are stored under reserved keys
//! (`state_machine/reserved.rs`), which can be in any scope. The tree of the keys finds the next
//! reserved key, so a scan examines no ordinary key. It counts a queue's jobs without reading them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Monitor;
use super::clients::{ClientSummary, list_clients};
use super::groups::{FoundGroups, GroupSummary};
use super::queues::{FoundQueue, QueueSummary, summarize_queues};
use super::summary::NodeSummary;
use crate::admin::locks::{LockSource, list_locks};
use crate::admin::stopped::{HoldTime, LockEntry};
use crate::admin::view::{ROW_BYTES, StateView};
use crate::api::Store;
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, Revision};
use crate::coordination::ScheduleSummary;
use crate::error::Result;
use crate::mvcc::{KeyRange, KeyValue, RESERVED_MARKER, RangeSet};
use crate::state_machine::queue::MAX_ID_BYTES;
use crate::state_machine::reserved::{ReservedKey, ReservedKind};

/// The number of keys that a scan takes from the index at a time.
const CHUNK_KEYS: usize = 256;

/// Each queue uses up this many keys of a scan's budget, and one more for each listed worker.
const QUEUE_KEYS: usize = 25;

/// The maximum number of digits in the length of a backlog.
const MAX_DIGITS: usize = 10;

/// What runs in a cluster: see [`Monitor::overview`].
///
/// It contains no values except those of the members of groups, and no error texts of jobs. Invalid
/// UTF-8 in a name is replaced.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Overview {
    /// The node, the members and the alarms.
    pub node: NodeSummary,
    /// The locks, semaphores and elections that have a holder, by name.
    pub locks: Vec<LockSummary>,
    /// The queues that have jobs or workers, are paused, or still remember finished jobs.
    pub queues: Vec<QueueSummary>,
    /// The schedules.
    pub schedules: Vec<ScheduleSummary>,
    /// The groups that have members.
    pub groups: Vec<GroupSummary>,
    /// The sets of shards.
    pub shards: Vec<ShardsSummary>,
    /// The clients that are connected to this node, by name. Other nodes have other clients. The
    /// list is empty for a client that [may not read all keys](NodeSummary::may_read_all).
    pub clients: Vec<ClientSummary>,
    /// Descriptions of what was left out of the lists. Empty if the lists are complete.
    pub omitted: Vec<String>,
}

/// A list of an [`Overview`] that [`Admin::list`](super::Admin::list) can read alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverviewList {
    /// [`Overview::queues`].
    Queues,
    /// [`Overview::schedules`].
    Schedules,
    /// [`Overview::groups`].
    Groups,
    /// [`Overview::shards`].
    Shards,
}

impl OverviewList {
    const ALL: [Self; 4] = [Self::Queues, Self::Schedules, Self::Groups, Self::Shards];

    fn kind(self) -> ReservedKind {
        match self {
            Self::Queues => ReservedKind::Queue,
            Self::Schedules => ReservedKind::Schedule,
            Self::Groups => ReservedKind::Group,
            Self::Shards => ReservedKind::Shards,
        }
    }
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
    /// The name of the contender's member. `None` if the contender is a client or the member is
    /// gone.
    pub member: Option<String>,
    /// The name of its client.
    pub client: Option<String>,
    /// The lease of its session.
    pub lease: LeaseId,
    /// Its fencing token.
    pub token: Revision,
    /// The address of its member, or from which its client has opened the session.
    pub address: Option<String>,
    /// How long it has been a holder. `None` for a waiter.
    pub held: Option<HoldTime>,
    /// Its [backlog](crate::lock::Contender::backlog). Always 0 in the overview of a remote node.
    pub backlog: usize,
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

impl_encode!(struct Overview { node, locks, queues, schedules, groups, shards, clients, omitted });
impl_encode!(enum OverviewList { 1: Queues, 2: Schedules, 3: Groups, 4: Shards });
impl_encode!(struct LockSummary { name, kind, holders, waiters });
impl_encode!(struct ContenderSummary { member, client, lease, token, address, held; skip backlog });
impl_encode!(struct ShardsSummary { name, count, workers });

/// The number of keys that a scan may still examine, and the bytes that it may still copy.
#[derive(Clone, Copy)]
pub(super) struct ScanLimits {
    keys: usize,
    bytes: usize,
    /// The maximum number of listed members of one group, and of connections of one client name.
    listed: Option<usize>,
    /// The only list that the scan fills. `None` for all lists.
    only: Option<OverviewList>,
}

impl ScanLimits {
    pub(super) const BRIEF: Self =
        Self { keys: 50_000, bytes: 8 << 20, listed: Some(20), only: None };
    pub(super) const COMPLETE: Self =
        Self { keys: usize::MAX, bytes: usize::MAX, listed: None, only: None };

    pub(super) fn of_list(list: OverviewList) -> Self {
        Self { only: Some(list), ..Self::COMPLETE }
    }

    fn includes(self, kind: ReservedKind) -> bool {
        let is_filled = |list| self.only.is_none_or(|only| only == list);
        OverviewList::ALL.into_iter().any(|list| list.kind() == kind && is_filled(list))
    }
}

/// Returns the overview of the keys that `store` may read.
pub(super) fn scan(monitor: &Monitor, limits: ScanLimits, store: &Store) -> Result<Overview> {
    let summary = NodeSummary::new(monitor, store)?;
    let view = monitor.view(store)?;
    let limits = ScanLimits { bytes: limits.bytes.min(view.max_bytes), ..limits };

    let mut scan = KeyScan {
        view: &view,
        limits,
        items: Vec::new(),
        queues: Vec::new(),
        groups: FoundGroups::default(),
        omitted: Vec::new(),
    };
    let locks = if limits.only.is_none() { scan.read_locks(monitor)? } else { Vec::new() };
    // The objects without a scope come first, so that they are the last to be cut.
    let unscoped = KeyRange::prefix(RESERVED_MARKER);
    let after = KeyRange::from(unscoped.end().expect("the marker ends with a slash")..);
    for part in [unscoped, (..RESERVED_MARKER).into(), after] {
        let readable = RangeSet::of(&part).intersection(&view.readable);
        for range in readable.ranges() {
            scan.read_reserved(&range)?;
        }
    }

    let KeyScan { items, queues, groups, mut omitted, .. } = scan;
    let items = match view.load_values(items) {
        Ok(loaded) => loaded,
        Err(error) => {
            omitted.push(format!("all schedules and shards: {error}"));
            Vec::new()
        }
    };
    // The values have room of their own, so that they cannot displace a lock or a queue.
    let value_room = limits.bytes / 4;
    let groups = groups.summarize(monitor, &view, limits.listed, value_room);
    let groups = groups.unwrap_or_else(|error| {
        omitted.push(format!("all groups: {error}"));
        Vec::new()
    });
    let (schedules, shards) = schedules_and_shards(&items);
    let queues = summarize_queues(monitor, &queues)?;
    let clients = if limits.only.is_none() {
        list_clients(monitor, store, limits.listed)
    } else {
        Vec::new()
    };

    Ok(Overview { node: summary, locks, queues, schedules, groups, shards, clients, omitted })
}

struct KeyScan<'a> {
    view: &'a StateView,
    limits: ScanLimits,
    /// The keys of schedules and shards.
    items: Vec<KeyValue>,
    queues: Vec<FoundQueue>,
    groups: FoundGroups,
    omitted: Vec<String>,
}

impl KeyScan<'_> {
    fn read_locks(&mut self, monitor: &Monitor) -> Result<Vec<LockSummary>> {
        // The locks leave room for the other lists.
        let found = monitor.find_contenders(&self.view.readable, self.limits.bytes / 4 * 3)?;
        self.spend(0, found.bytes);
        // A short value can be the length of a backlog, but is not worth a read of the disk.
        let is_kept = |kv: &KeyValue| kv.value_len() <= MAX_DIGITS && !kv.record().is_stub();
        let strip = |kv: KeyValue| if is_kept(&kv) { kv } else { kv.without_value() };
        let entries = found.read()?.into_iter().map(strip).collect();
        let locks = group_locks(&list_locks(entries, monitor));
        if found.is_cut {
            self.omitted.push(format!("the locks and elections beyond these {}", locks.len()));
        }
        Ok(locks)
    }

    fn read(&mut self, range: &KeyRange) -> Result<()> {
        let mut after = None;
        while !self.is_exhausted() {
            let chunk = self.view.pin.chunk(range, after.as_deref(), CHUNK_KEYS)?;
            let Some(last) = self.read_chunk(&chunk)? else { break };
            if self.is_exhausted() {
                self.give_up_at(&last);
            }
            after = Some(last);
        }
        Ok(())
    }

    /// Reads the reserved keys of the wanted lists, in each scope of `range`.
    fn read_reserved(&mut self, range: &KeyRange) -> Result<()> {
        let mut after = None;
        while !self.is_exhausted()
            && let Some(kv) = self.view.pin.first_reserved(range, after.as_deref())?
        {
            self.spend(1, 0);
            if self.is_exhausted() {
                self.give_up_at(kv.key());
            }
            let Some(key) = ReservedKey::parse(kv.key()) else {
                after = Some(kv.key().to_vec());
                continue;
            };
            let of_kind = KeyRange::prefix([key.scope, &key.kind.prefix()].concat());
            if self.limits.includes(key.kind) {
                for part in RangeSet::of(&of_kind).intersection(&RangeSet::of(range)).ranges() {
                    self.read(&part)?;
                }
            }
            // The end of this prefix belongs to no kind, so the search may begin after it.
            after = of_kind.end().map(<[u8]>::to_vec);
        }
        Ok(())
    }

    /// Notes in `omitted` that the scan stopped at the key `last`. Discards the collected keys of
    /// the group or shard set that `last` belongs to, because they may be incomplete.
    fn give_up_at(&mut self, last: &[u8]) {
        let cut = directory_of(last);
        self.items.retain(|kv| directory_of(kv.key()) != cut);
        self.groups.discard(cut);
        let scopes = if last.starts_with(RESERVED_MARKER) { ", and all scopes" } else { "" };
        self.omitted.push(format!("the keys from about {} on{scopes}", show(last)));
    }

    fn is_exhausted(&self) -> bool {
        self.limits.keys == 0 || self.limits.bytes == 0
    }

    /// Processes a chunk of keys. Returns the key after which the scan continues, or `None` if the
    /// chunk is empty.
    fn read_chunk(&mut self, chunk: &[KeyValue]) -> Result<Option<Bytes>> {
        for kv in chunk {
            self.spend(1, 0);
            if let Some((directory, _)) = ReservedKind::Queue.split(kv.key()) {
                if self.view.readable.covers(&KeyRange::prefix(directory)) {
                    self.add_queue(directory)?;
                }
                // Continue after the jobs of the queue.
                return Ok(Some([directory, &[u8::MAX]].concat().max(kv.key().to_vec()).into()));
            }
            if let Some(directory) = FoundGroups::directory_of(kv) {
                let bytes = self.groups.add(directory, kv, self.limits.listed);
                self.spend(0, bytes);
            } else if is_schedule_or_shard(kv) {
                self.spend(0, kv.key().len() + kv.value_len() + ROW_BYTES);
                self.items.push(kv.clone());
            }
            if self.is_exhausted() {
                return Ok(Some(Bytes::copy_from_slice(kv.key())));
            }
        }
        Ok(chunk.last().map(|last| Bytes::copy_from_slice(last.key())))
    }

    fn spend(&mut self, keys: usize, bytes: usize) {
        self.limits.keys = self.limits.keys.saturating_sub(keys);
        self.limits.bytes = self.limits.bytes.saturating_sub(bytes);
    }

    fn add_queue(&mut self, directory: &[u8]) -> Result<()> {
        let queue = FoundQueue::read(self.view, directory)?;
        let rows = 1 + queue.workers.len();
        self.spend(
            QUEUE_KEYS + queue.workers.len(),
            directory.len() + MAX_ID_BYTES + rows * ROW_BYTES,
        );
        self.queues.push(queue);
        Ok(())
    }
}

/// Returns the prefix that `key` shares with all other keys of the same group or shard set.
fn directory_of(key: &[u8]) -> &[u8] {
    ReservedKey::parse(key).map_or(key, |parsed| &key[..key.len() - parsed.rest.len()])
}

/// Returns the start of a key in quotation marks.
fn show(key: &[u8]) -> String {
    format!("\"{}\"", key[..key.len().min(100)].escape_ascii())
}

/// Returns whether a key stores a schedule, a shard set's count, or a shard's owner.
fn is_schedule_or_shard(kv: &KeyValue) -> bool {
    ReservedKey::parse(kv.key()).is_some_and(|key| match key.kind {
        ReservedKind::Schedule => true,
        ReservedKind::Shards => key.rest == b"count" || key.rest.starts_with(b"owners/"),
        _ => false,
    })
}

fn group_locks(entries: &[LockEntry]) -> Vec<LockSummary> {
    let describe = |LockEntry { contender, address, held, .. }: &LockEntry| ContenderSummary {
        member: contender.member_name.clone(),
        client: contender.client.clone(),
        lease: contender.lease,
        token: contender.token,
        address: address.clone(),
        held: *held,
        backlog: contender.backlog(),
    };
    let kind = |entry: &LockEntry| ReservedKey::parse(&entry.contender.key).map(|key| key.kind);
    let locks = entries.chunk_by(|a, b| a.name == b.name && kind(a) == kind(b));
    let summarize = |entries: &[LockEntry]| LockSummary {
        name: text(&entries[0].name),
        kind: entries[0].kind.to_string(),
        holders: entries.iter().filter(|entry| entry.is_holder).map(describe).collect(),
        waiters: entries.iter().filter(|entry| !entry.is_holder).map(describe).collect(),
    };
    locks.map(summarize).collect()
}

fn schedules_and_shards(kvs: &[KeyValue]) -> (Vec<ScheduleSummary>, Vec<ShardsSummary>) {
    let mut schedules = Vec::new();
    let mut sets = BTreeMap::<String, ShardsSummary>::new();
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
        for shards in set.workers.values_mut() {
            shards.sort_unstable();
        }
        ShardsSummary { name, ..set }
    };
    (schedules, sets.into_iter().map(named).collect())
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
