//! The keys of a controller that are running, due or waiting. Any other key has no entry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::base::time::Instant;

/// The size of the due keys from which on no timer and no watched cache adds more of them.
const MAX_DUE_BYTES: usize = 16 << 20;

/// The memory of a due key in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 160;

/// The delays after the failures of one key.
#[derive(Clone, Copy)]
pub(super) struct Backoff {
    pub(super) first: Duration,
    pub(super) max: Duration,
}

/// How a call of the function has ended.
pub(super) enum CallEnd {
    Succeeded { again_after: Option<Duration> },
    Failed(String),
}

/// Each key is in `due` or in `timers` exactly if its phase says so.
pub(super) struct WorkQueue {
    backoff: Backoff,
    keys: BTreeMap<Bytes, KeyEntry>,
    /// The keys that wait for a call, by the numbers that they have received in order.
    due: BTreeMap<u64, Bytes>,
    last_number: u64,
    due_bytes: usize,
    timers: BTreeSet<(Instant, Bytes)>,
    /// The number of keys whose last call has failed.
    failing_keys: usize,
}

#[derive(Clone, Copy)]
struct KeyEntry {
    phase: KeyPhase,
    /// The delay after the last call, or zero if that call has not failed.
    backoff: Duration,
    /// The end of the last failed call, plus the first backoff. A change that arrives earlier can
    /// be that call's own write, such as a count of its attempts, and does not end the backoff.
    ignores_changes_until: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyPhase {
    Due(u64),
    Running,
    /// The key was woken during its call, so another call must follow.
    RunningOutdated,
    WaitingUntil(Instant),
}

impl WorkQueue {
    pub(super) fn new(backoff: Backoff) -> Self {
        Self {
            backoff,
            keys: BTreeMap::new(),
            due: BTreeMap::new(),
            last_number: 0,
            due_bytes: 0,
            timers: BTreeSet::new(),
            failing_keys: 0,
        }
    }

    /// Makes a key due, or requests another call if it is running.
    pub(super) fn wake(&mut self, now: Instant, key: Bytes) {
        match self.phase(&key) {
            _ if self.ignores_changes(now, &key) => {}
            Some(KeyPhase::Due(_)) => {}
            Some(KeyPhase::Running | KeyPhase::RunningOutdated) => {
                self.set_phase(key, KeyPhase::RunningOutdated);
            }
            Some(KeyPhase::WaitingUntil(_)) | None => self.make_due(key),
        }
    }

    /// Records the start of a call. Returns false if that call must follow later.
    pub(super) fn try_start(&mut self, now: Instant, key: &Bytes) -> bool {
        if self.ignores_changes(now, key) {
            return false;
        }
        let is_running =
            matches!(self.phase(key), Some(KeyPhase::Running | KeyPhase::RunningOutdated));
        let phase = if is_running { KeyPhase::RunningOutdated } else { KeyPhase::Running };
        self.set_phase(key.clone(), phase);
        !is_running
    }

    /// Records the end of a call.
    pub(super) fn finish(&mut self, now: Instant, key: Bytes, end: &CallEnd) {
        let entry = self.keys.get_mut(&key).expect("a running key has an entry");
        self.failing_keys -= usize::from(!entry.backoff.is_zero());
        let delay = match end {
            CallEnd::Succeeded { again_after } => {
                entry.backoff = Duration::ZERO;
                if entry.phase == KeyPhase::RunningOutdated {
                    return self.make_due(key);
                }
                *again_after
            }
            CallEnd::Failed(_) => {
                let Backoff { first, max } = self.backoff;
                entry.backoff = entry.backoff.saturating_mul(2).clamp(first, max);
                entry.ignores_changes_until = now.after(first);
                self.failing_keys += 1;
                Some(entry.backoff)
            }
        };
        match delay {
            Some(delay) => self.set_phase(key, KeyPhase::WaitingUntil(now.after(delay))),
            None => {
                self.keys.remove(&key);
            }
        }
    }

    /// Returns the key that has been due for the longest time.
    pub(super) fn first_due(&self) -> Option<Bytes> {
        self.due.values().next().cloned()
    }

    /// Returns the earliest timer and its key.
    pub(super) fn first_timer(&self) -> Option<(Instant, Bytes)> {
        self.timers.first().cloned()
    }

    /// Returns whether the due keys leave room for more.
    pub(super) fn has_room(&self) -> bool {
        self.due_bytes < MAX_DUE_BYTES
    }

    pub(super) fn has_failing_keys(&self) -> bool {
        self.failing_keys > 0
    }

    fn ignores_changes(&self, now: Instant, key: &[u8]) -> bool {
        self.keys.get(key).is_some_and(|entry| now < entry.ignores_changes_until)
    }

    fn phase(&self, key: &[u8]) -> Option<KeyPhase> {
        self.keys.get(key).map(|entry| entry.phase)
    }

    fn make_due(&mut self, key: Bytes) {
        self.last_number += 1;
        self.set_phase(key, KeyPhase::Due(self.last_number));
    }

    fn set_phase(&mut self, key: Bytes, phase: KeyPhase) {
        let bytes = key.len() + KEY_OVERHEAD_BYTES;
        let new = KeyEntry {
            phase: KeyPhase::Running,
            backoff: Duration::ZERO,
            ignores_changes_until: Instant::default(),
        };
        let entry = self.keys.entry(key.clone()).or_insert(new);
        match std::mem::replace(&mut entry.phase, phase) {
            KeyPhase::Due(number) => {
                self.due.remove(&number);
                self.due_bytes -= bytes;
            }
            KeyPhase::WaitingUntil(time) => {
                self.timers.remove(&(time, key.clone()));
            }
            KeyPhase::Running | KeyPhase::RunningOutdated => {}
        }
        match phase {
            KeyPhase::Due(number) => {
                self.due.insert(number, key);
                self.due_bytes += bytes;
            }
            KeyPhase::WaitingUntil(time) => {
                self.timers.insert((time, key));
            }
            KeyPhase::Running | KeyPhase::RunningOutdated => {}
        }
    }
}
