//! An index of all wait queues: which entries are holders, and since when.
//!
//! The index is derived from the leased keys, and a change costs logarithmic time. It affects no
//! command. A member uses it to tell each caller when its turn has come (`requests/waits.rs`), so
//! no caller reads its queue.
//!
//! A waiter becomes a holder without a write, and a compaction removes the deletion that has let it
//! in. So each member notes the time while it applies the log. The times are only shown to
//! operators. They are not replicated, and no response depends on them: an exact replicated time
//! would cost a tick for each acquisition and each release.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use bytes::Bytes;

use super::StateMachine;
use super::effect::{Effect, EffectLog};
use super::holder_keys::is_entry_name;
use super::reserved::{ReservedKind, ReservedParts};
use crate::base::codec::impl_encode;
use crate::base::ids::{LeaseId, Revision};
use crate::mvcc::{KeyRange, KeyValue, RangeSet};

/// The letter before the priority, in the suffix of a candidate's key.
pub const PRIORITY_MARKER: char = 'p';

/// The live entries of all wait queues.
#[derive(Clone, Debug, Default)]
pub struct WaitQueues {
    /// The start of a hold that begins now.
    now: HoldStart,
    /// The queues that have entries, by their directories.
    queues: BTreeMap<Bytes, IndexedQueue>,
    /// The directories of the elections and of the shared queues. A listing begins with them, so
    /// that no number of uncontended locks displaces them.
    prominent: BTreeSet<Bytes>,
    /// The serial number of the latest command that may need several steps. It identifies the
    /// holders that an unfinished command has admitted.
    command_serial: u64,
    pub(super) effects: EffectLog,
}

#[derive(Clone, Debug)]
enum IndexedQueue {
    /// The key and the entry of a holder that has always been alone. Most queues never have a
    /// second entry, and maps would cost each of them several tree nodes.
    Single(Bytes, IndexedEntry),
    Shared(Box<SharedQueue>),
}

/// The entries of one wait queue. The maps share one copy of each key.
#[derive(Clone, Debug, Default)]
struct SharedQueue {
    entries: BTreeMap<Bytes, IndexedEntry>,
    /// The token and the key of each holder.
    holders: BTreeSet<(Revision, Bytes)>,
    /// The token and the key of each entry that is not a holder.
    waiters: BTreeSet<(Revision, Bytes)>,
    /// The permits, the token and the key of each entry of a semaphore.
    permits: BTreeSet<(u64, Revision, Bytes)>,
    /// The priority of each candidate that has one, by its token and its key.
    priorities: BTreeMap<(Revision, Bytes), u32>,
}

/// The first holders of a wait queue, and its length.
#[derive(Debug, Default)]
pub struct QueueSummary {
    /// The keys of the oldest holders.
    pub first_holders: Vec<Bytes>,
    pub holders: usize,
    pub waiters: usize,
}

/// A wait queue in a [listing](WaitQueues::list).
#[derive(Debug)]
pub struct ListedQueue<'a> {
    pub directory: &'a Bytes,
    queue: &'a IndexedQueue,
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
    /// The number of earlier gaps: periods of which the lease clock may have omitted a part.
    clock_gaps: u64,
}

#[derive(Clone, Copy, Debug)]
struct IndexedEntry {
    token: Revision,
    /// `None` while the entry waits.
    hold: Option<HoldStart>,
    /// The value of [`WaitQueues::command_serial`] when the entry became a holder.
    admitted_by_command: u64,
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
    /// The caller waits only until the first waiter has a higher priority than this one.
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

/// The cause of the error for an entry that a member has not proposed, because it would wait.
#[derive(Debug, thiserror::Error)]
#[error("another caller holds the lock")]
pub struct QueueBusy;

impl_encode!(struct TurnQuery { key, token, role });
impl_encode!(enum EntryRole { 1: Waiter, 2: Candidate(priority), 3: Leader(priority) });
impl_encode!(enum Turn { 1: Waiting, 2: Granted, 3: Outranked, 4: Gone, 5: OtherPermits(count) });

impl WaitQueues {
    /// Creates the index for the leased keys of a snapshot.
    pub(super) fn restore(clock_ms: u64, mut leased: Vec<KeyValue>) -> Self {
        let mut queues = Self { now: HoldStart { clock_ms, clock_gaps: 0 }, ..Self::default() };
        leased.sort_by_key(KeyValue::create_revision);
        for kv in leased {
            queues.add(kv.key(), kv.lease_or_zero(), kv.create_revision());
        }
        // The holds have begun at an unknown time before the snapshot.
        queues.note_clock_gap();
        queues
    }

    pub(super) fn set_clock(&mut self, clock_ms: u64) {
        self.now.clock_ms = clock_ms;
    }

    /// Notes that the current holds may be older than the lease clock says.
    pub(super) fn note_clock_gap(&mut self) {
        self.now.clock_gaps += 1;
    }

    /// Returns whether a hold may be older than the lease clock says.
    pub fn has_clock_gap_since(&self, start: HoldStart) -> bool {
        start.clock_gaps != self.now.clock_gaps
    }

    /// Notes the start of a command that may stay unfinished.
    pub(super) fn begin_command(&mut self) {
        self.command_serial += 1;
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
        self.note_change(EntryChange::Entered(key.clone()));
        let holder = self.new_holder(token);
        let admitted = match self.queues.entry(queue_directory(&key)) {
            Entry::Vacant(vacant) => {
                if ReservedKind::Election.split(&key).is_some() {
                    self.prominent.insert(vacant.key().clone());
                }
                vacant.insert(IndexedQueue::Single(key.clone(), holder));
                self.note_change(EntryChange::Admitted(key));
                return;
            }
            Entry::Occupied(occupied) => {
                if matches!(occupied.get(), IndexedQueue::Single(..)) {
                    self.prominent.insert(occupied.key().clone());
                }
                let queue = occupied.into_mut().make_shared();
                queue.insert(key, IndexedEntry { hold: None, ..holder });
                queue.admit_waiters(holder)
            }
        };
        self.note_admitted(admitted);
    }

    /// Records that a key was detached from its lease.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let holder = self.new_holder(Revision::default());
        let directory = &key[..directory_len(key)];
        let Some(queue) = self.queues.get_mut(directory) else { return };
        let Some((key, _)) = queue.get(key) else { return };
        let key = key.clone();
        let admitted = match queue {
            IndexedQueue::Shared(queue) if queue.entries.len() > 1 => {
                queue.remove(&key);
                queue.admit_waiters(holder)
            }
            _ => {
                self.queues.remove(directory);
                self.prominent.remove(directory);
                Vec::new()
            }
        };
        self.note_change(EntryChange::Left(key));
        self.note_admitted(admitted);
    }

    /// Returns an entry that becomes a holder now.
    fn new_holder(&self, token: Revision) -> IndexedEntry {
        IndexedEntry { token, hold: Some(self.now), admitted_by_command: self.command_serial }
    }

    fn note_admitted(&mut self, keys: Vec<Bytes>) {
        for key in keys {
            self.note_change(EntryChange::Admitted(key));
        }
    }

    fn note_change(&mut self, change: EntryChange) {
        self.effects.push(|| Effect::WaitQueue(change));
    }

    /// Returns since when the entry with this key is a holder, or `None` if it is not one.
    pub fn start_of(&self, key: &[u8]) -> Option<HoldStart> {
        let (_, entry) = self.queue_of(key)?.get(key)?;
        entry.hold
    }

    /// Returns the queues whose keys are all readable, the elections and the contended ones first.
    pub fn list(&self, readable: &RangeSet) -> impl Iterator<Item = ListedQueue<'_>> {
        let intervals = || readable.ranges().filter(|range| range.single().is_none());
        let first = intervals().flat_map(|range| self.prominent.range::<[u8], _>(bounds(&range)));
        let first = first.map(|directory| (directory, &self.queues[directory]));
        let all = intervals().flat_map(|range| self.queues.range::<[u8], _>(bounds(&range)));
        let others = all.filter(|(directory, _)| !self.prominent.contains(*directory));
        let queues = first.chain(others).filter(|(directory, _)| is_readable(readable, directory));
        queues.map(|(directory, queue)| ListedQueue { directory, queue })
    }

    fn queue_of(&self, key: &[u8]) -> Option<&IndexedQueue> {
        self.queues.get(&key[..directory_len(key)])
    }

    /// Returns the turn of an entry. An unfinished command grants no turn: the caller could not
    /// read the last writes of the previous holder yet.
    fn turn(&self, query: &TurnQuery, is_unfinished: bool) -> Turn {
        let queue = self.queue_of(&query.key).map_or_default(IndexedQueue::as_shared);
        let is_holder = match query.token {
            None => queue.waiters.is_empty() && queue.has_room_for(&query.key),
            Some(token) => match queue.entries.get(&query.key) {
                Some(entry) if entry.token == token => {
                    entry.hold.is_some()
                        && !(is_unfinished && entry.admitted_by_command == self.command_serial)
                }
                _ => return Turn::Gone,
            },
        };
        let own = query.token.unwrap_or(Revision::new(u64::MAX));
        if let Some(count) = entry_permits(&query.key).and_then(|n| queue.other_permits(n, own)) {
            return Turn::OtherPermits(count);
        }
        match query.role {
            EntryRole::Waiter | EntryRole::Candidate(_) if is_holder => Turn::Granted,
            EntryRole::Candidate(priority) if queue.has_newer_above(priority, own) => {
                Turn::Outranked
            }
            EntryRole::Leader(priority) if queue.successor_priority() > priority => Turn::Outranked,
            _ => Turn::Waiting,
        }
    }

    fn keys(&self) -> Vec<Bytes> {
        let keys = |queue: &IndexedQueue| Vec::from_iter(queue.as_shared().entries.keys().cloned());
        self.queues.values().flat_map(keys).collect()
    }
}

impl ListedQueue<'_> {
    pub fn entry_count(&self) -> usize {
        match self.queue {
            IndexedQueue::Single(..) => 1,
            IndexedQueue::Shared(queue) => queue.entries.len(),
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let (single, shared) = match self.queue {
            IndexedQueue::Single(key, _) => (Some(key), None),
            IndexedQueue::Shared(queue) => (None, Some(queue.entries.keys())),
        };
        single.into_iter().chain(shared.into_iter().flatten())
    }
}

impl IndexedQueue {
    fn get(&self, key: &[u8]) -> Option<(&Bytes, &IndexedEntry)> {
        match self {
            Self::Single(own, entry) => (own == key).then_some((own, entry)),
            Self::Shared(queue) => queue.entries.get_key_value(key),
        }
    }

    fn as_shared(&self) -> Cow<'_, SharedQueue> {
        match self {
            Self::Single(key, entry) => {
                let mut queue = SharedQueue::default();
                queue.insert(key.clone(), *entry);
                Cow::Owned(queue)
            }
            Self::Shared(queue) => Cow::Borrowed(queue),
        }
    }

    fn make_shared(&mut self) -> &mut SharedQueue {
        if let Self::Single(..) = self {
            *self = Self::Shared(Box::new(self.as_shared().into_owned()));
        }
        let Self::Shared(queue) = self else { unreachable!("the queue was just converted") };
        queue
    }
}

impl SharedQueue {
    fn insert(&mut self, key: Bytes, entry: IndexedEntry) {
        let token = entry.token;
        if let Some(permits) = entry_permits(&key) {
            self.permits.insert((permits, token, key.clone()));
        }
        if let Some(priority) = entry_priority(&key) {
            self.priorities.insert((token, key.clone()), priority);
        }
        let group = if entry.hold.is_some() { &mut self.holders } else { &mut self.waiters };
        group.insert((token, key.clone()));
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &Bytes) {
        let entry = self.entries.remove(key).expect("the caller has found the entry");
        if let Some(permits) = entry_permits(key) {
            self.permits.remove(&(permits, entry.token, key.clone()));
        }
        let position = (entry.token, key.clone());
        self.priorities.remove(&position);
        let group = if entry.hold.is_some() { &mut self.holders } else { &mut self.waiters };
        group.remove(&position);
    }

    /// Admits the first waiters while there is room, and returns their keys. They keep their
    /// tokens, and take the other fields from `holder`.
    fn admit_waiters(&mut self, holder: IndexedEntry) -> Vec<Bytes> {
        let mut admitted = Vec::new();
        while self.waiters.first().is_some_and(|(_, key)| self.has_room_for(key)) {
            let (token, key) = self.waiters.pop_first().expect("there is a waiter");
            self.entries.insert(key.clone(), IndexedEntry { token, ..holder });
            self.holders.insert((token, key.clone()));
            admitted.push(key);
        }
        admitted
    }

    /// Returns whether the entry with this key can hold together with the current holders.
    fn has_room_for(&self, key: &[u8]) -> bool {
        let are_readers = self.holders.first().is_some_and(|(_, holder)| is_reader(holder));
        let holders = HolderCount { count: self.holders.len(), are_readers };
        Sharing::of(key).is_some_and(|sharing| sharing.admit(holders, key).is_some())
    }

    /// Returns the permits of an entry that is older than `token`, if they differ from `permits`.
    fn other_permits(&self, permits: u64, token: Revision) -> Option<u64> {
        let first_with = |permits| (permits, Revision::default(), Bytes::new());
        let lower = self.permits.range(..first_with(permits));
        let higher = self.permits.range(first_with(permits.saturating_add(1))..);
        let mut others = lower.chain(higher).filter(|(count, ..)| *count != permits);
        others.find(|(_, other, _)| *other < token).map(|(count, ..)| *count)
    }

    /// Returns whether a candidate that is newer than `token` has a priority above `priority`.
    fn has_newer_above(&self, priority: u32, token: Revision) -> bool {
        // Begin with the newest entry, because its arrival is the usual cause of the query.
        let newest_first = self.priorities.iter().rev();
        newest_first
            .take_while(|((other, _), _)| *other > token)
            .any(|(_, other)| *other > priority)
    }

    /// Returns the priority of the candidate that would lead next.
    fn successor_priority(&self) -> u32 {
        self.waiters.first().and_then(|first| self.priorities.get(first)).copied().unwrap_or(0)
    }
}

impl StateMachine {
    /// Notes an outage, of which the lease clock may have omitted a part.
    pub fn note_clock_gap(&mut self) {
        self.state.leases.wait_queues.note_clock_gap();
    }

    /// Returns the turn of an entry, as of the published revision.
    pub fn turn(&self, query: &TurnQuery) -> Turn {
        self.state.leases.wait_queues.turn(query, self.unfinished.is_some())
    }

    /// Returns the readable entries that the unfinished command has removed from the index. They
    /// are still live at the published revision.
    pub fn leaving_entries(&self, readable: &RangeSet) -> impl Iterator<Item = &KeyValue> {
        let detached = self.unfinished.iter().flat_map(|command| &command.detached);
        detached.filter(|kv| {
            WaitQueues::tracks(kv.key(), kv.lease_or_zero())
                && is_readable(readable, &kv.key()[..directory_len(kv.key())])
        })
    }

    /// Describes the wait queue in `directory`, with up to `max_holders` of its holders.
    pub fn queue_summary(&self, directory: &[u8], max_holders: usize) -> QueueSummary {
        let queue = self.state.leases.wait_queues.queues.get(directory);
        let queue = queue.map_or_default(IndexedQueue::as_shared);
        let first_holders = queue.holders.iter().take(max_holders).map(|(_, key)| key.clone());
        QueueSummary {
            first_holders: first_holders.collect(),
            holders: queue.holders.len(),
            waiters: queue.waiters.len(),
        }
    }
}

/// Compares only the keys, because the times differ between members with equal states.
impl PartialEq for WaitQueues {
    fn eq(&self, other: &Self) -> bool {
        self.keys() == other.keys()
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
        match ReservedParts::parse(key).map(|key| key.kind) {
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

    /// Returns the number of holders among entries, given their keys in the order of their tokens.
    pub fn holders<'a>(self, keys: impl IntoIterator<Item = &'a [u8]>) -> usize {
        let mut holders = HolderCount::default();
        for key in keys {
            let Some(more) = self.admit(holders, key) else { break };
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

fn is_readable(readable: &RangeSet, directory: &[u8]) -> bool {
    readable.is_all() || readable.covers(&KeyRange::prefix(directory))
}

fn bounds(range: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Included(range.start()), range.end().map_or(Unbounded, Excluded))
}

fn last_segment(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the prefix that the key of an entry shares with the other entries of its queue.
pub fn queue_directory(key: &Bytes) -> Bytes {
    key.slice(..directory_len(key))
}

fn directory_len(key: &[u8]) -> usize {
    let rest = ReservedParts::parse(key).map_or_else(|| last_segment(key), |parsed| parsed.rest);
    key.len() - rest.len()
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

    fn token_of(queues: &WaitQueues, key: &[u8]) -> Revision {
        queues.queue_of(key).unwrap().get(key).unwrap().1.token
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
                queues.effects.begin();
                if rng.usize(..9) < keys.len() {
                    let key = keys.remove(rng.usize(..keys.len()));
                    let token = token_of(&queues, &key);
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
                    let token = token_of(&queues, key);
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
                        let mut effects = Vec::new();
                        queues.effects.clone().end(&mut effects);
                        assert!(effects.iter().any(|effect| {
                            matches!(effect, Effect::WaitQueue(change) if *change == admitted)
                        }));
                    }
                    if at == 0 && kind == ReservedKind::Election {
                        let priority = entry_priority(key);
                        let role = EntryRole::Leader(priority.unwrap());
                        let turn =
                            queues.turn(&TurnQuery { role, ..query(key, Some(token)) }, false);
                        let next = keys.get(1).and_then(|next| entry_priority(next));
                        assert_eq!(turn == Turn::Outranked, next > priority, "at {now}");
                    }
                    let start = queues.start_of(key).map(|start| start.clock_ms);
                    assert_eq!(start, starts.get(key).copied(), "{kind:?} at {now}");
                }
            }
            for key in keys {
                queues.remove(&key);
            }
            assert!(queues.queues.is_empty() && queues.prominent.is_empty());
        }
    }
}
