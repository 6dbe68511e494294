//! An index of all wait queues: which entries are holders, and since when.
//!
//! The index is derived from the leased keys, and a change costs logarithmic time. It affects no
//! command. A member uses it to tell each caller when its turn has come (`requests/turns.rs`), so
//! no caller reads its queue.
//!
//! A waiter becomes a holder without a write, and a compaction removes the deletion that has let it
//! in. So each member notes the time while it applies the log. The times are only shown to
//! operators. They are not replicated, and no response depends on them: an exact replicated time
//! would cost a tick for each acquisition and each release.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::StateMachine;
use super::holder_keys::is_entry_name;
use super::reserved::{ReservedKey, ReservedKind};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::KeyValue;

/// The letter before the priority, in the suffix of a candidate's key.
pub const PRIORITY_MARKER: char = 'p';

/// The live entries of all wait queues. The maps share one copy of each key.
///
/// Most queues have a single entry. Maps of their own would cost each of them several tree nodes,
/// so all queues share the maps, and the directory is part of the map's key.
#[derive(Clone, Debug, Default)]
pub struct WaitQueues {
    /// The start of a hold that begins now.
    now: HoldStart,
    entries: BTreeMap<Bytes, IndexedEntry>,
    /// The directory, the token and the key of each entry that is not a holder.
    waiters: BTreeSet<(Bytes, Revision, Bytes)>,
    /// The holders of each queue that has any, by its directory.
    holders: BTreeMap<Bytes, HolderCount>,
    /// The directory, the permits, the token and the key of each entry of a semaphore.
    permits: BTreeSet<(Bytes, u64, Revision, Bytes)>,
    /// The priority of each candidate that has one, by its directory, its token and its key.
    priorities: BTreeMap<(Bytes, Revision, Bytes), u32>,
    /// The number of commands that have begun and may need several steps.
    commands: u64,
    /// See [`StateMachine::take_changed_entries`]. Nothing is collected before its first call.
    changed: Option<Vec<EntryChange>>,
}

/// What has happened to the entry with a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryChange {
    Entered(Bytes),
    Admitted(Bytes),
    Left(Bytes),
}

/// When an entry became a holder.
#[derive(Clone, Copy, Debug, Default)]
pub struct HoldStart {
    /// The time of the lease clock, as this member has estimated it.
    pub clock_ms: u64,
    /// Whether this is only the time of a snapshot in which the entry was a holder already.
    pub is_restored: bool,
}

#[derive(Clone, Copy, Debug)]
struct IndexedEntry {
    token: Revision,
    /// `None` while the entry waits.
    hold: Option<HoldStart>,
    /// The value of [`WaitQueues::commands`] when the entry became a holder.
    admitted_in: u64,
}

/// Asks for the turn of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TurnQuery {
    /// The key, with the prefix of its scope.
    pub key: Bytes,
    /// The create revision of the key. `None` asks for an entry that would enter the queue now.
    pub token: Option<Revision>,
    pub role: EntryRole,
}

/// What the caller of a [`TurnQuery`] waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryRole {
    /// The caller waits until its entry is a holder.
    Waiter,
    /// The caller also waits for a newer entry whose priority is higher than this one.
    Candidate(u32),
    /// The caller waits only for such an entry.
    Leader(u32),
}

/// The response to a [`TurnQuery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    Waiting,
    Granted,
    Outranked,
    /// The key was deleted, or has lost its lease.
    Gone,
    /// An older entry of the semaphore has this other number of permits.
    OtherPermits(u64),
}

impl_encode!(struct TurnQuery { key, token, role });
impl_encode!(enum EntryRole { 1: Waiter, 2: Candidate(priority), 3: Leader(priority) });
impl_encode!(enum Turn { 1: Waiting, 2: Granted, 3: Outranked, 4: Gone, 5: OtherPermits(count) });

impl WaitQueues {
    /// Creates the index for the leased keys of a snapshot.
    pub(super) fn restore(clock_ms: u64, mut leased: Vec<KeyValue>) -> Self {
        let mut queues = Self { now: HoldStart { clock_ms, is_restored: true }, ..Self::default() };
        leased.sort_by_key(KeyValue::create_revision);
        for kv in leased {
            queues.add(kv.key(), kv.lease(), kv.create_revision());
        }
        queues.set_clock(clock_ms);
        queues
    }

    pub(super) fn set_clock(&mut self, clock_ms: u64) {
        self.now = HoldStart { clock_ms, is_restored: false };
    }

    /// Notes the start of a command that may stay unfinished.
    pub(super) fn begin_command(&mut self) {
        self.commands += 1;
    }

    /// Returns whether a leased key is an entry of a wait queue.
    pub(super) fn tracks(key: &[u8], lease: LeaseId) -> bool {
        is_entry_name(last_segment(key), lease) && Sharing::of(key).is_some()
    }

    /// Records that a key with the create revision `token` was attached to a lease. Ignores keys
    /// outside of wait queues.
    pub(super) fn add(&mut self, key: &[u8], lease: LeaseId, token: Revision) {
        if !Self::tracks(key, lease) {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        let directory = queue_directory(&key);
        self.entries.insert(key.clone(), IndexedEntry { token, hold: None, admitted_in: 0 });
        if let Some(permits) = entry_permits(&key) {
            self.permits.insert((directory.clone(), permits, token, key.clone()));
        }
        if let Some(priority) = entry_priority(&key) {
            self.priorities.insert((directory.clone(), token, key.clone()), priority);
        }
        self.note_change(EntryChange::Entered(key.clone()));
        self.waiters.insert((directory.clone(), token, key));
        self.admit_waiters(&directory);
    }

    /// Records that a key was detached from its lease.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some((key, IndexedEntry { token, hold, .. })) = self.entries.remove_entry(key) else {
            return;
        };
        let directory = queue_directory(&key);
        if let Some(permits) = entry_permits(&key) {
            self.permits.remove(&(directory.clone(), permits, token, key.clone()));
        }
        if entry_priority(&key).is_some() {
            self.priorities.remove(&(directory.clone(), token, key.clone()));
        }
        self.note_change(EntryChange::Left(key.clone()));
        if hold.is_some() {
            let holders = self.holders.get_mut(&directory).expect("each holder is counted");
            holders.count -= 1;
            if holders.count == 0 {
                self.holders.remove(&directory);
            }
        } else {
            self.waiters.remove(&(directory.clone(), token, key));
        }
        self.admit_waiters(&directory);
    }

    fn admit_waiters(&mut self, directory: &Bytes) {
        while let Some(first) = self.first_waiter(directory).cloned() {
            let (_, token, key) = &first;
            let Some(holders) = self.holders_with(directory, key) else { return };
            self.holders.insert(directory.clone(), holders);
            let holder =
                IndexedEntry { token: *token, hold: Some(self.now), admitted_in: self.commands };
            self.entries.insert(key.clone(), holder);
            self.note_change(EntryChange::Admitted(key.clone()));
            self.waiters.remove(&first);
        }
    }

    fn first_waiter(&self, directory: &Bytes) -> Option<&(Bytes, Revision, Bytes)> {
        let mut later =
            self.waiters.range((directory.clone(), Revision::default(), Bytes::new())..);
        later.next().filter(|(found, ..)| found == directory)
    }

    /// Returns the holders of a queue with its first waiter `key`, or `None` if it has to wait.
    fn holders_with(&self, directory: &Bytes, key: &[u8]) -> Option<HolderCount> {
        Sharing::of(key)?.admit(self.holders.get(directory).copied().unwrap_or_default(), key)
    }

    fn note_change(&mut self, change: EntryChange) {
        if let Some(changed) = &mut self.changed {
            changed.push(change);
        }
    }

    /// Returns since when the entry with this key is a holder, or `None` if it is not one.
    pub fn start_of(&self, key: &[u8]) -> Option<HoldStart> {
        self.entries.get(key)?.hold
    }

    /// Returns the turn of an entry. An unfinished command grants no turn: the caller could not
    /// read the last writes of the previous holder yet.
    fn turn(&self, query: &TurnQuery, is_unfinished: bool) -> Turn {
        let directory = queue_directory(&query.key);
        let is_holder = match query.token {
            None => {
                self.first_waiter(&directory).is_none()
                    && self.holders_with(&directory, &query.key).is_some()
            }
            Some(token) => match self.entries.get(&query.key) {
                Some(entry) if entry.token == token => {
                    entry.hold.is_some() && !(is_unfinished && entry.admitted_in == self.commands)
                }
                _ => return Turn::Gone,
            },
        };
        let own = query.token.unwrap_or(Revision::new(u64::MAX));

        if let Some(permits) = entry_permits(&query.key) {
            let lower = self.with_permits(&directory, 0..=permits - 1);
            let higher = self.with_permits(&directory, permits.saturating_add(1)..=u64::MAX);
            let is_other = |(count, token): &(u64, Revision)| *count != permits && *token < own;
            if let Some((count, _)) = lower.chain(higher).find(is_other) {
                return Turn::OtherPermits(count);
            }
        }
        let is_outranked = |priority: u32| {
            // Begin with the newest entry, because its arrival is the usual cause of the query.
            let end = (directory.clone(), Revision::new(u64::MAX), Bytes::new());
            let newest_first = self.priorities.range(..end).rev();
            newest_first
                .take_while(|((queue, token, _), _)| *queue == directory && *token > own)
                .any(|(_, other)| *other > priority)
        };
        match query.role {
            EntryRole::Waiter | EntryRole::Candidate(_) if is_holder => Turn::Granted,
            EntryRole::Candidate(priority) | EntryRole::Leader(priority)
                if is_outranked(priority) =>
            {
                Turn::Outranked
            }
            _ => Turn::Waiting,
        }
    }

    /// Returns the permits and the token of each entry of a queue whose permits are in `range`.
    fn with_permits(
        &self,
        directory: &Bytes,
        range: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, Revision)> {
        let first = (directory.clone(), *range.start(), Revision::default(), Bytes::new());
        let found = self.permits.range(first..);
        let found = found
            .take_while(move |(queue, number, ..)| queue == directory && range.contains(number));
        found.map(|(_, number, token, _)| (*number, *token))
    }
}

impl StateMachine {
    /// Returns the turn of an entry, as of the published revision.
    pub fn turn(&self, query: &TurnQuery) -> Turn {
        self.state.leases.wait_queues.turn(query, self.unfinished.is_some())
    }

    /// Returns the changes of entries since the last call.
    ///
    /// The first call returns `None`, because any entry can differ from those of an earlier state.
    pub fn take_changed_entries(&mut self) -> Option<Vec<EntryChange>> {
        self.state.leases.wait_queues.changed.replace(Vec::new())
    }
}

/// Compares only the keys, because the times differ between members with equal states.
impl PartialEq for WaitQueues {
    fn eq(&self, other: &Self) -> bool {
        self.entries.keys().eq(other.entries.keys())
    }
}

impl Eq for WaitQueues {}

/// Which entries of a wait queue are its holders.
#[derive(Clone, Copy, Debug)]
pub enum Sharing {
    /// The first entries, up to this number.
    Permits(usize),
    /// The first entry if it is a writer, and otherwise all readers before the first writer.
    ReadWrite,
}

#[derive(Clone, Copy, Debug, Default)]
struct HolderCount {
    count: usize,
    are_readers: bool,
}

impl Sharing {
    /// Returns the rule for the entry with this key, or `None` if its kind has no holders.
    pub fn of(key: &[u8]) -> Option<Self> {
        match ReservedKey::parse(key).map(|key| key.kind) {
            None | Some(ReservedKind::Lock | ReservedKind::Election) => Some(Self::Permits(1)),
            Some(ReservedKind::RwLock) => Some(Self::ReadWrite),
            Some(ReservedKind::Semaphore) => entry_permits(key)?.try_into().ok().map(Self::Permits),
            Some(ReservedKind::DoubleBarrier) => Some(Self::Permits(usize::MAX)),
            Some(
                ReservedKind::Barrier
                | ReservedKind::Group
                | ReservedKind::Queue
                | ReservedKind::Schedule
                | ReservedKind::Shards,
            ) => None,
        }
    }

    /// Returns the number of holders among sorted entries.
    pub fn holders(self, entries: &[KeyValue]) -> usize {
        let mut holders = HolderCount::default();
        for kv in entries {
            let Some(more) = self.admit(holders, kv.key()) else { break };
            holders = more;
        }
        holders.count
    }

    /// Returns the holders with the first waiter `key` added, or `None` if it has to wait.
    fn admit(self, holders: HolderCount, key: &[u8]) -> Option<HolderCount> {
        let are_readers = is_reader(key);
        let has_room = match self {
            Self::Permits(permits) => holders.count < permits,
            Self::ReadWrite => holders.count == 0 || (holders.are_readers && are_readers),
        };
        has_room.then_some(HolderCount { count: holders.count + 1, are_readers })
    }
}

/// Returns whether the key of an entry of a read-write lock belongs to a reader.
pub fn is_reader(key: &[u8]) -> bool {
    key.rsplit(|byte| *byte == b'/').nth(1) == Some(b"read")
}

/// Returns the optional suffix of an entry's key, such as a priority or a number of permits.
pub fn entry_suffix(key: &[u8]) -> Option<&str> {
    str::from_utf8(last_segment(key)).ok()?.split('-').nth(3)
}

/// Returns the priority that the key of a candidate shows to the other candidates.
pub fn entry_priority(key: &[u8]) -> Option<u32> {
    entry_suffix(key)?.strip_prefix(PRIORITY_MARKER)?.parse().ok()
}

/// Returns the number of permits in the key of a semaphore's entry. It is never 0.
fn entry_permits(key: &[u8]) -> Option<u64> {
    ReservedKind::Semaphore.split(key)?;
    entry_suffix(key)?.parse().ok().filter(|permits| *permits > 0)
}

fn last_segment(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the prefix that the key of an entry shares with the other entries of its queue.
pub fn queue_directory(key: &Bytes) -> Bytes {
    let rest = ReservedKey::parse(key).map_or_else(|| last_segment(key), |parsed| parsed.rest);
    key.slice(..key.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the turn of a new or existing entry by the rules, from the keys before and after it.
    fn expected_turn(kind: ReservedKind, older: &[Bytes], key: &[u8], newer: &[Bytes]) -> Turn {
        let is_holder = match kind {
            ReservedKind::Semaphore => older.len() < 3,
            ReservedKind::RwLock if is_reader(key) => older.iter().all(|key| is_reader(key)),
            _ => older.is_empty(),
        };
        if is_holder {
            Turn::Granted
        } else if newer.iter().any(|other| entry_priority(other) > entry_priority(key)) {
            Turn::Outranked
        } else {
            Turn::Waiting
        }
    }

    /// REC-7, REC-8, REC-17, REC-36
    #[test]
    fn a_hold_starts_when_no_earlier_entry_is_in_its_way() {
        for kind in [ReservedKind::Election, ReservedKind::Semaphore, ReservedKind::RwLock] {
            let mut rng = fastrand::Rng::with_seed(1);
            let mut queues = WaitQueues::default();
            let mut keys: Vec<Bytes> = Vec::new();
            let mut starts = BTreeMap::new();
            let query = |key: &Bytes, token| {
                let role = entry_priority(key).map_or(EntryRole::Waiter, EntryRole::Candidate);
                TurnQuery { key: key.clone(), token, role }
            };
            for now in 1..999 {
                queues.set_clock(now);
                queues.begin_command();
                queues.changed = Some(Vec::new());
                if rng.usize(..9) < keys.len() {
                    let key = keys.remove(rng.usize(..keys.len()));
                    let token = queues.entries[&key].token;
                    queues.remove(&key);
                    assert_eq!(queues.turn(&query(&key, Some(token)), false), Turn::Gone);
                } else {
                    let lease = LeaseId::new(now);
                    let rest = match kind {
                        ReservedKind::Election => format!("{lease}-1-1-p{}", rng.u8(1..4)),
                        _ => format!("{}/{lease}-1-1-3", ["read", "write"][rng.usize(..2)]),
                    };
                    let key =
                        Bytes::from([&kind.directory(b"n").unwrap(), rest.as_bytes()].concat());
                    assert_eq!(
                        queues.turn(&query(&key, None), false),
                        expected_turn(kind, &keys, &key, &[])
                    );
                    queues.add(&key, lease, Revision::new(now));
                    keys.push(key);
                }
                for (at, key) in keys.iter().enumerate() {
                    let expected = expected_turn(kind, &keys[..at], key, &keys[at + 1..]);
                    let token = queues.entries[key].token;
                    assert_eq!(
                        queues.turn(&query(key, Some(token)), false),
                        expected,
                        "{kind:?} at {now}"
                    );
                    let is_granted = queues.turn(&query(key, Some(token)), true) == Turn::Granted;
                    assert_eq!(is_granted, starts.contains_key(key), "only earlier holders count");
                    if expected == Turn::Granted && !starts.contains_key(key) {
                        starts.insert(key.clone(), now);
                        let admitted = EntryChange::Admitted(key.clone());
                        assert!(queues.changed.as_ref().unwrap().contains(&admitted));
                    }
                    let start = queues.start_of(key).map(|start| start.clock_ms);
                    assert_eq!(start, starts.get(key).copied(), "{kind:?} at {now}");
                }
            }
            for key in keys {
                queues.remove(&key);
            }
            let WaitQueues { entries, waiters, holders, permits, priorities, .. } = queues;
            assert_eq!(entries.len() + waiters.len() + holders.len(), 0);
            assert_eq!(permits.len() + priorities.len(), 0);
        }
    }
}
