//! Limits the turns that the callers of a slow member take from faster callers.
//!
//! A member that commits slowly also learns of a turn late, and the key is idle until then. The
//! member sees that in the log: whole attempts of others take far less time than its own commits.
//! It then lets one call queue for that key in [`NEWEST_TURNS`] of its commit times. Its other
//! attempts take no turns. Their entries say so, and the other members need not agree.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{MAX_CLIENT_BYTES, NEWEST_TURNS, OVERHEAD_BYTES, QueuedCall};
use crate::base::time::{Instant, timeouts};

/// The keys at which this member is slower than other callers. A healthy member has none.
#[derive(Default)]
pub(super) struct Pacing {
    /// The shortest commit time that can count as slow.
    slow_commit: Duration,
    /// The request whose commit is being timed, and its start.
    timed: Option<(u64, Instant)>,
    commit_time: Duration,
    keys: BTreeMap<Bytes, PacedKey>,
    bytes: usize,
    /// The latest `outpaced_at` of all keys.
    outpaced_at: Instant,
}

#[derive(Default)]
struct PacedKey {
    /// When a much faster call has last committed.
    outpaced_at: Instant,
    next_turn_at: Instant,
}

impl Pacing {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { slow_commit: timeouts::SLOW_KEY_COMMIT.of(election_timeout), ..Self::default() }
    }

    pub(super) fn on_proposal(&mut self, now: Instant, request: u64) {
        self.timed.get_or_insert((request, now));
    }

    pub(super) fn on_response(&mut self, now: Instant, request: u64) {
        let Some((_, start)) = self.timed.take_if(|(timed, _)| *timed == request) else { return };
        self.commit_time = now.since(start);
        if now.since(self.outpaced_at) > self.period() || self.bytes >= MAX_CLIENT_BYTES {
            self.keys.clear();
            self.bytes = 0;
        }
    }

    /// Records a commit. Only a call that was queued shows that a key is contended.
    pub(super) fn on_commit(&mut self, now: Instant, call: &QueuedCall, was_queued: bool) {
        if self.commit_time <= call.attempt.duration.saturating_mul(2).max(self.slow_commit) {
            return;
        }
        for used in &call.keys {
            if was_queued && self.bytes < MAX_CLIENT_BYTES && !self.keys.contains_key(&used.key) {
                self.bytes += OVERHEAD_BYTES + used.key.len();
                self.keys.insert(used.key.clone(), PacedKey::default());
            }
            if let Some(key) = self.keys.get_mut(&used.key) {
                key.outpaced_at = now;
                self.outpaced_at = now;
            }
        }
    }

    /// Returns whether a call of this member may queue. If so, the next call must wait.
    pub(super) fn take_turn(&mut self, now: Instant, call: &QueuedCall) -> bool {
        let period = self.period();
        let mut paced = call.keys.iter().filter_map(|used| self.keys.get(&used.key));
        if paced.any(|key| now < key.next_turn_at && now.since(key.outpaced_at) <= period) {
            return false;
        }
        for used in &call.keys {
            if let Some(key) = self.keys.get_mut(&used.key) {
                key.next_turn_at = now.after(period);
            }
        }
        true
    }

    pub(super) fn commit_time(&self) -> Duration {
        self.commit_time
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn period(&self) -> Duration {
        self.commit_time.saturating_mul(NEWEST_TURNS)
    }
}
