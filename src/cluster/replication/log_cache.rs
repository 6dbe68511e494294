//! Decides when applied log entries leave the memory. The log on disk is not affected.
//!
//! An applied entry stays in memory only for other members that lack it. If it is gone when a
//! member needs it, the leader sends a snapshot, and takes a new one first if necessary. Followers
//! keep such entries too, because they can become the leader. Three rules discard entries:
//!
//! - **Replicated.** All members have the entry. Followers learn this from the leader's reports.
//! - **Old.** The entry was applied more than a period ago, and no member that lacks it is catching
//!   up. The newest entries stay, up to [`LogCache::kept_bytes`], unless a member's disk is full.
//! - **In a snapshot** (`snapshots/mod.rs`). This limits the size while a member is down and writes
//!   continue. `snapshots/catch_ups.rs` has the exceptions.
//!
//! The alternatives have drawbacks. Snapshots alone are not enough, because a quiet member takes
//! none, and would keep its entries forever. Waiting for a pause in the writes does not work,
//! because a cluster with leases always writes. With a small fixed size limit, a member that pauses
//! for a second under load would need a snapshot, and would lag by more than the limit again after
//! installing it. Reading old entries from the disk would need an index of the log files.

use std::time::Duration;

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::disk::{DiskRoom, peer_room};
use super::settings::ReplicationSettings;
use super::snapshots::Snapshots;
use crate::base::ids::{Index, NodeId};
use crate::base::time::{Instant, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::consensus::Consensus;
use crate::state_machine::StateMachine;

/// The upper limit for the length of a period. Old entries are discarded after at most two periods.
const MAX_PERIOD: Duration = Duration::from_secs(15);

/// How many bytes of the newest entries stay in memory regardless of their age. A small
/// `snapshot_log_bytes` lowers this limit.
const KEPT_BYTES: u64 = 8 << 20;

/// The maximum number of bytes that the event loop frees in one step. This applies when it discards
/// the entries that every member already has.
const PART_BYTES: u64 = 1 << 20;

/// The capacity to which a queue shrinks after a burst, in items.
pub(super) const KEPT_QUEUE_ITEMS: usize = 1_024;

/// What this member has observed in the current period. See the module documentation.
#[derive(Debug, Default)]
pub struct LogCache {
    period_end: Instant,
    /// The applied index at the start of the period.
    applied: Index,
    /// What each other member had acknowledged at the start of the period.
    acknowledged: VecMap<NodeId, Index>,
    /// Whether another member has waited for a snapshot in this period. If so, no old entries are
    /// discarded: that member needs all entries after the snapshot, but shows no progress until it
    /// has installed the snapshot.
    is_snapshot_awaited: bool,
}

impl LogCache {
    /// Starts the next period, and returns the index up to which entries may be discarded.
    ///
    /// Those entries were applied before the start of the period that is now ending. Every member
    /// that made progress during that period has acknowledged them.
    fn next_period(&mut self, applied: Index, acknowledged: VecMap<NodeId, Index>) -> Index {
        let progressing =
            acknowledged.iter().filter(|(id, index)| self.acknowledged.get(id) != Some(index));
        let old = progressing.map(|(_, index)| *index).fold(self.applied, Index::min);
        self.applied = applied;
        self.acknowledged = acknowledged;
        let is_snapshot_awaited = std::mem::take(&mut self.is_snapshot_awaited);
        if is_snapshot_awaited { Index::default() } else { old }
    }

    /// Returns how many bytes of the newest entries stay in memory regardless of their age.
    fn kept_bytes(settings: &ReplicationSettings) -> u64 {
        KEPT_BYTES.min(settings.snapshot_log_bytes / 4)
    }
}

/// Discards entries from the log in memory.
pub struct LogCacheHandler<'a> {
    cx: &'a Context,
    machine: &'a StateMachine,
    log_cache: &'a mut LogCache,
    consensus: &'a mut Consensus,
    snapshots: &'a Snapshots,
}

impl<'a> LogCacheHandler<'a> {
    pub fn new(serving: &'a ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, .. } = serving;
        let RaftReplica { log_cache, consensus, snapshots, .. } = replica;
        Self { cx, machine, log_cache, consensus, snapshots }
    }

    /// Discards some of the entries that every member already has. Runs in iterations with
    /// `DueWork::All`.
    pub fn discard_replicated(&mut self) {
        let reported = self.acknowledged_by_others().map(|(_, index)| index).min();
        let part_bytes = PART_BYTES.min(self.cx.settings.snapshot_log_bytes / 32);
        self.consensus.discard_replicated(reported.unwrap_or_default(), part_bytes);
    }

    /// Discards old entries if a period has ended, and returns true in that case. Runs once per
    /// tick.
    pub fn discard_old(&mut self) -> bool {
        self.log_cache.is_snapshot_awaited |=
            self.snapshots.is_requested || !self.snapshots.outgoing.is_empty();
        if self.cx.now < self.log_cache.period_end {
            return false;
        }
        let period = MAX_PERIOD.min(timeouts::LOG_CACHE_PERIOD.of(self.cx.settings.election));
        self.log_cache.period_end = self.cx.now.after(period);
        let acknowledged = self.acknowledged_by_others().collect();
        let old = self.log_cache.next_period(self.machine.applied().0, acknowledged);

        // Keep no old entries while any member's disk is full, so that a lagging member receives a
        // snapshot instead. After a deletion, that member may have room for a snapshot but not for
        // the entries.
        let is_full = |id: &NodeId| peer_room(self.cx, *id) < DiskRoom::Data;
        let is_any_full = self.cx.peers.by_id.keys().any(is_full);
        let kept_bytes = if is_any_full { 0 } else { LogCache::kept_bytes(&self.cx.settings) };
        self.consensus.compact(old.min(self.consensus.last_before_newest(kept_bytes)));
        true
    }

    fn acknowledged_by_others(&self) -> impl Iterator<Item = (NodeId, Index)> {
        let ids = self.machine.conf().members().filter(|id| *id != self.cx.identity.node);
        let index = |id| self.cx.peers.by_id.get(&id).map(|peer| peer.acknowledged.0);
        ids.map(move |id| (id, index(id).unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ends a period in which one other member has reached `acknowledged`.
    fn old_entries(cache: &mut LogCache, applied: u64, acknowledged: u64) -> u64 {
        let acknowledged = VecMap::from_iter([(NodeId::new(2), Index::new(acknowledged))]);
        cache.next_period(Index::new(applied), acknowledged).get()
    }

    /// CFG-5
    #[test]
    fn entries_stay_for_a_member_only_while_it_catches_up() {
        let mut cache = LogCache::default();
        assert_eq!(old_entries(&mut cache, 100, 10), 0);
        assert_eq!(old_entries(&mut cache, 200, 20), 20, "the member makes progress");
        assert_eq!(old_entries(&mut cache, 300, 20), 200, "the member is down");
        cache.is_snapshot_awaited = true;
        assert_eq!(old_entries(&mut cache, 400, 20), 0, "the member receives a snapshot");
        assert_eq!(old_entries(&mut cache, 500, 350), 350);
        assert_eq!(old_entries(&mut cache, 600, 600), 500);
    }
}
