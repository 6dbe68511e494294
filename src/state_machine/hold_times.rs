//! Which entries of a wait queue are its holders, and since when.
//!
//! A waiter becomes a holder without a write, and a compaction removes the deletion that has let it
//! in. So each member notes the time while it applies the log. The times are only shown to
//! operators. They are not replicated, and no response depends on them: an exact replicated time
//! would cost a tick for each acquisition and each release.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::holder_keys::is_entry_name;
use super::reserved::{ReservedKey, ReservedKind};
use crate::base::ids::LeaseId;
use crate::mvcc::KeyValue;

/// The live entries of all wait queues. The maps share one copy of each key.
#[derive(Clone, Debug, Default)]
pub struct HoldTimes {
    /// The start of a hold that begins now.
    now: HoldStart,
    entries: BTreeMap<Bytes, EntryTurn>,
    /// The keys of the waiters, by the directory of their queue and the number of their arrival.
    waiters: BTreeMap<(Bytes, u64), Bytes>,
    /// The holders of each queue that has any, by its directory.
    holders: BTreeMap<Bytes, HolderCount>,
    arrivals: u64,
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
enum EntryTurn {
    Waiting { arrival: u64 },
    Holding(HoldStart),
}

impl HoldTimes {
    /// Creates the table for the leased keys of a snapshot.
    pub(super) fn restore(clock_ms: u64, mut leased: Vec<KeyValue>) -> Self {
        let mut times = Self { now: HoldStart { clock_ms, is_restored: true }, ..Self::default() };
        leased.sort_by_key(KeyValue::create_revision);
        for kv in leased {
            times.add(kv.key(), kv.lease());
        }
        times.set_clock(clock_ms);
        times
    }

    pub(super) fn set_clock(&mut self, clock_ms: u64) {
        self.now = HoldStart { clock_ms, is_restored: false };
    }

    /// Returns whether a leased key is an entry of a wait queue.
    pub(super) fn tracks(key: &[u8], lease: LeaseId) -> bool {
        is_entry_name(last_segment(key), lease) && Sharing::of(key).is_some()
    }

    /// Records that a key was attached to a lease. Ignores keys outside of wait queues.
    pub(super) fn add(&mut self, key: &[u8], lease: LeaseId) {
        if !Self::tracks(key, lease) {
            return;
        }
        let key = Bytes::copy_from_slice(key);
        let directory = queue_directory(&key);
        self.arrivals += 1;
        self.entries.insert(key.clone(), EntryTurn::Waiting { arrival: self.arrivals });
        self.waiters.insert((directory.clone(), self.arrivals), key);
        self.admit_waiters(&directory);
    }

    /// Records that a key was detached from its lease.
    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some((key, turn)) = self.entries.remove_entry(key) else { return };
        let directory = queue_directory(&key);
        match turn {
            EntryTurn::Waiting { arrival } => {
                self.waiters.remove(&(directory.clone(), arrival));
            }
            EntryTurn::Holding(_) => {
                let holders = self.holders.get_mut(&directory).expect("each holder is counted");
                holders.count -= 1;
                if holders.count == 0 {
                    self.holders.remove(&directory);
                }
            }
        }
        self.admit_waiters(&directory);
    }

    fn admit_waiters(&mut self, directory: &Bytes) {
        let queue = (directory.clone(), 0)..=(directory.clone(), u64::MAX);
        while let Some((place, key)) = self.waiters.range(queue.clone()).next() {
            let sharing = Sharing::of(key).expect("the key was checked when it was added");
            let holders = self.holders.get(directory).copied().unwrap_or_default();
            let Some(holders) = sharing.admit(holders, key) else { return };
            self.holders.insert(directory.clone(), holders);
            self.entries.insert(key.clone(), EntryTurn::Holding(self.now));
            let place = place.clone();
            self.waiters.remove(&place);
        }
    }

    /// Returns since when the entry with this key is a holder, or `None` if it is not one.
    pub fn start_of(&self, key: &[u8]) -> Option<HoldStart> {
        match self.entries.get(key)? {
            EntryTurn::Holding(start) => Some(*start),
            EntryTurn::Waiting { .. } => None,
        }
    }
}

/// Compares only the keys, because the times differ between members with equal states.
impl PartialEq for HoldTimes {
    fn eq(&self, other: &Self) -> bool {
        self.entries.keys().eq(other.entries.keys())
    }
}

impl Eq for HoldTimes {}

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
            Some(ReservedKind::Semaphore) => entry_suffix(key)?.parse().ok().map(Self::Permits),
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

fn last_segment(key: &[u8]) -> &[u8] {
    key.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns the prefix that the key of an entry shares with the other entries of its queue.
fn queue_directory(key: &Bytes) -> Bytes {
    let rest = ReservedKey::parse(key).map_or_else(|| last_segment(key), |parsed| parsed.rest);
    key.slice(..key.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_starts_when_no_earlier_entry_is_in_its_way() {
        for kind in [ReservedKind::Lock, ReservedKind::Semaphore, ReservedKind::RwLock] {
            let mut rng = fastrand::Rng::with_seed(1);
            let mut times = HoldTimes::default();
            let mut keys: Vec<Vec<u8>> = Vec::new();
            let mut starts = BTreeMap::new();
            for now in 1..999 {
                times.set_clock(now);
                if rng.usize(..9) < keys.len() {
                    times.remove(&keys.remove(rng.usize(..keys.len())));
                } else {
                    let lease = LeaseId::new(now);
                    let rest = format!("{}/{lease}-1-1-3", ["read", "write"][rng.usize(..2)]);
                    let key = [&kind.directory(b"name").unwrap(), rest.as_bytes()].concat();
                    times.add(&key, lease);
                    keys.push(key);
                }
                let holders = match kind {
                    ReservedKind::Lock => 1,
                    ReservedKind::Semaphore => 3,
                    _ => keys.iter().take_while(|key| is_reader(key)).count().max(1),
                };
                for key in keys.iter().take(holders) {
                    starts.entry(key.clone()).or_insert(now);
                }
                for key in &keys {
                    let start = times.start_of(key).map(|start| start.clock_ms);
                    assert_eq!(start, starts.get(key).copied(), "{kind:?} at {now}");
                }
            }
            for key in keys {
                times.remove(&key);
            }
            assert_eq!(times.entries.len() + times.waiters.len() + times.holders.len(), 0);
        }
    }
}
