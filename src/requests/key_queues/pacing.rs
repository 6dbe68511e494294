//! Limits the turns that the callers of a slow member take from faster callers.
//!
//! A member that commits slowly also learns of a turn late, and the key is idle until then. The
//! member sees that in the log: whole attempts of others take far less time than its own commits.
//! It then lets one call queue for that key in [`NEWEST_TURNS`] of its commit times. Its other
//! attempts take no turns. Their entries say so, and the other members need not agree.
//!
//! If such an attempt loses, its call is *deferred*: it waits in the order of arrival, and makes no
//! attempt until it may queue. The caller asks repeatedly, which shows that it is still alive.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::{CallName, MAX_CLIENT_BYTES, NEWEST_TURNS, OVERHEAD_BYTES, QueuedCall};
use crate::base::time::{Instant, timeouts};
use crate::state_machine::Turn;

/// The keys at which this member is slower than other callers. A healthy member has none.
#[derive(Default)]
pub(super) struct Pacing {
    election_timeout: Duration,
    /// The request whose commit is being timed, and its start.
    timed: Option<(u64, Instant)>,
    /// At most the longest turn, because a write can also wait for the end of an outage.
    commit_time: Duration,
    keys: BTreeMap<Bytes, PacedKey>,
    /// Each call is in the `deferred` of its key.
    calls: BTreeMap<CallName, DeferredCall>,
    bytes: usize,
    /// The latest `outpaced_at` of all keys.
    outpaced_at: Instant,
}

#[derive(Default)]
struct PacedKey {
    /// When a much faster call has last committed.
    outpaced_at: Instant,
    /// The commit time above which this member is slow, compared with that call.
    slow_commit: Duration,
    /// When a call of this member was last allowed to queue.
    turn_at: Option<Instant>,
    deferred: VecDeque<CallName>,
}

struct DeferredCall {
    key: Bytes,
    /// `None` if the call no longer waits.
    asked_at: Option<Instant>,
}

impl Pacing {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, ..Self::default() }
    }

    pub(super) fn on_proposal(&mut self, now: Instant, request: u64) {
        self.timed.get_or_insert((request, now));
    }

    pub(super) fn on_response(&mut self, now: Instant, request: u64, is_applied: bool) {
        let Some((_, start)) = self.timed.take_if(|(timed, _)| *timed == request) else { return };
        if is_applied {
            self.commit_time = now.since(start).min(self.max_turn());
        }
        if now.since(self.outpaced_at) > self.max_silence() || self.bytes >= MAX_CLIENT_BYTES {
            *self = Self { commit_time: self.commit_time, ..Self::new(self.election_timeout) };
        }
    }

    /// Records a commit. Only a call that was queued shows that a key is contended.
    pub(super) fn on_commit(&mut self, now: Instant, call: &QueuedCall, was_queued: bool) {
        self.end_wait(&call.name);
        // The tolerance is for the distance. The rest is for the syncs, even beside the first call
        // of a process, whose duration includes no commit.
        let tolerance = timeouts::FITNESS_TOLERANCE.of(self.election_timeout);
        let attempts = call.attempt.duration.saturating_mul(2);
        let slow_commit = tolerance.saturating_add(attempts.max(tolerance));
        if self.commit_time <= slow_commit {
            return;
        }
        for used in &call.keys {
            if was_queued && self.bytes < MAX_CLIENT_BYTES && !self.keys.contains_key(&used.key) {
                self.bytes += OVERHEAD_BYTES + used.key.len();
                self.keys.insert(used.key.clone(), PacedKey::default());
            }
            if let Some(key) = self.keys.get_mut(&used.key) {
                key.outpaced_at = now;
                key.slow_commit = slow_commit;
                self.outpaced_at = now;
            }
        }
    }

    /// Returns whether a call of this member may queue. Otherwise the call is deferred.
    pub(super) fn take_turn(&mut self, now: Instant, call: &QueuedCall) -> bool {
        match self.ask(now, &call.name) {
            Turn::Waiting => return false,
            Turn::Granted => self.end_wait(&call.name),
            _ if self.bytes >= MAX_CLIENT_BYTES => {}
            _ => {
                for used in &call.keys {
                    self.remove_silent_calls(now, &used.key);
                    if self.must_wait(now, &used.key, &call.name) {
                        self.defer(now, &used.key, &call.name);
                        return false;
                    }
                }
            }
        }
        for used in &call.keys {
            if let Some(key) = self.keys.get_mut(&used.key) {
                key.turn_at = Some(now);
            }
        }
        true
    }

    /// Returns whether a deferred call may queue now, or `Gone` for any other call.
    pub(super) fn ask(&mut self, now: Instant, name: &CallName) -> Turn {
        let Some(call) = self.calls.get_mut(name) else { return Turn::Gone };
        call.asked_at = Some(now);
        let key = call.key.clone();
        self.remove_silent_calls(now, &key);
        if self.must_wait(now, &key, name) { Turn::Waiting } else { Turn::Granted }
    }

    fn defer(&mut self, now: Instant, key: &Bytes, name: &CallName) {
        // All calls share the memory of the key.
        let (key, _) = self.keys.get_key_value(key).expect("the call waits for this key");
        let key = key.clone();
        self.keys.entry(key.clone()).or_default().deferred.push_back(name.clone());
        self.calls.insert(name.clone(), DeferredCall { key, asked_at: Some(now) });
        self.bytes += OVERHEAD_BYTES;
    }

    fn end_wait(&mut self, name: &CallName) {
        if let Some(call) = self.calls.get_mut(name) {
            call.asked_at = None;
        }
    }

    /// Removes the first deferred calls of a key, as far as they no longer wait.
    fn remove_silent_calls(&mut self, now: Instant, key: &Bytes) {
        let max_silence = self.max_silence();
        let Some(key) = self.keys.get_mut(key) else { return };
        while let Some(first) = key.deferred.front()
            && self.calls[first].asked_at.is_none_or(|at| now.since(at) > max_silence)
        {
            self.calls.remove(first);
            key.deferred.pop_front();
            self.bytes -= OVERHEAD_BYTES;
        }
    }

    fn must_wait(&self, now: Instant, key: &Bytes, name: &CallName) -> bool {
        let Some(key) = self.keys.get(key) else { return false };
        let is_paced =
            self.commit_time > key.slow_commit && now.since(key.outpaced_at) <= self.max_silence();
        let period = self.commit_time.saturating_mul(NEWEST_TURNS);
        let is_early = key.turn_at.is_some_and(|at| now.since(at) < period);
        is_paced && (is_early || key.deferred.front().is_some_and(|first| first != name))
    }

    pub(super) fn commit_time(&self) -> Duration {
        self.commit_time
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn max_turn(&self) -> Duration {
        timeouts::MAX_KEY_TURN.of(self.election_timeout)
    }

    /// Returns the time after which a silent caller has gone. A turn can delay it, and this member
    /// sees both ends of that turn late.
    fn max_silence(&self) -> Duration {
        self.max_turn() + self.commit_time * 3
    }
}
