//! The keys for which the transactions of a node or a client take turns.
//!
//! A key becomes *hot* when an attempt that writes it has a conflict. Attempts then wait in a queue
//! for that key. All queues are ordered by the same tickets, so attempts with several keys cannot
//! wait for each other in a cycle.
//!
//! The process that has committed last is the first to know the new value, and would win forever.
//! So it leaves a *gap* after a *run* of commits. This applies to keys that are not hot too,
//! because a process that always wins cannot know that it has rivals.
//!
//! All of this is only a hint: the conditions of a transaction decide whether it commits. Keys are
//! therefore stored as hashes, and are left out if the table is full. `api/transact/pacing.rs`
//! does the waiting.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::base::waker_set::WakerSet;

/// The maximum number of keys in the table.
const MAX_KEYS: usize = 4096;

/// A key without a conflict is added only while the table has fewer keys than this.
const MAX_COLD_KEYS: usize = 64;

/// The maximum length of a queue. Further attempts do not wait, and so meet the backpressure.
const MAX_QUEUED: usize = 4096;

/// The fewest commits in a run. A conflict divides the length by four, and a gap adds a quarter.
const MIN_RUN: u32 = 8;

/// The most commits in a run while other attempts wait for the key.
const MAX_QUEUED_RUN: u32 = 32;

/// The commits in a run of a key that is not hot. The gaps then take 2 % of the time.
const COLD_RUN: u32 = 192;

/// The length of a gap, in attempts. A rival must learn the value and submit its write in it.
const GAP_ATTEMPTS: u32 = 4;

/// On a slow link, a turn has room for this many round trips: some reads, and the commit.
const TURN_ROUND_TRIPS: u32 = 4;

/// The keys that transactions have recently written, by their hashes.
#[derive(Debug, Default)]
pub struct HotKeys {
    keys: BTreeMap<u64, KeyTurns>,
    last_ticket: u64,
    swept_at: Instant,
    /// How long the latest commit has taken.
    round_trip: Duration,
}

impl HotKeys {
    /// Adds an attempt to the queues of its hot keys. Returns `None` if it has nothing to wait for.
    pub fn enter(&mut self, now: Instant, keys: &[u64], limits: TurnLimits) -> Option<KeyTicket> {
        let max_turn = self.max_turn(limits);
        let mut ticket = None;
        for key in keys {
            let Some(turns) = self.keys.get_mut(key) else { continue };
            let is_free = turns.run_length == COLD_RUN && turns.opens_at <= now;
            if is_free || turns.queue.len() >= MAX_QUEUED {
                continue;
            }
            if turns.queue.is_empty() {
                turns.start_turn(now, max_turn);
            }
            self.last_ticket += 1;
            let number = self.last_ticket;
            let ticket = ticket.get_or_insert_with(|| KeyTicket {
                number,
                keys: Vec::new(),
                waker: Arc::default(),
            });
            ticket.keys.push(*key);
            turns.queue.insert(ticket.number, Arc::clone(&ticket.waker));
        }
        ticket
    }

    /// Returns when the attempt must ask again, or `None` if it may proceed.
    ///
    /// An overdue turn ends the whole queue, because any number of its calls may be unpolled.
    pub fn poll_turn(&mut self, now: Instant, ticket: &KeyTicket) -> Option<Instant> {
        let mut blocked_until = None;
        for key in &ticket.keys {
            let Some(turns) = self.keys.get_mut(key) else { continue };
            if turns.is_first(ticket) {
                blocked_until = blocked_until.max(Some(turns.opens_at));
            } else if turns.turn_ends_at <= now {
                turns.queue.clear();
            } else if turns.queue.contains_key(&ticket.number) {
                blocked_until = blocked_until.max(Some(turns.turn_ends_at));
            }
        }
        blocked_until.filter(|until| now < *until)
    }

    /// Returns whether an attempt with one of the keys has ended after `revision`.
    pub fn is_outdated(&self, ticket: &KeyTicket, revision: Revision) -> bool {
        let mut known = ticket.keys.iter().filter_map(|key| self.keys.get(key));
        known.any(|turns| turns.revision > revision)
    }

    /// Records the end of an attempt, before it [leaves](Self::leave) its queues.
    pub fn record(&mut self, now: Instant, attempt: &EndedAttempt<'_>, limits: TurnLimits) {
        if now.since(self.swept_at) >= limits.max_idle {
            let last_sweep = std::mem::replace(&mut self.swept_at, now);
            self.keys.retain(|_, turns| !turns.queue.is_empty() || turns.used_at > last_sweep);
        }
        self.round_trip = attempt.round_trip;
        let max_turn = self.max_turn(limits);
        let max_keys = match attempt.outcome {
            CommitOutcome::Committed => MAX_COLD_KEYS,
            CommitOutcome::Conflict { .. } => MAX_KEYS,
        };
        for key in attempt.keys {
            if let Some(turns) = self.keys.get_mut(key) {
                turns.record(now, attempt, max_turn);
            } else if self.keys.len() < max_keys {
                let mut turns = KeyTurns { run_length: COLD_RUN, ..KeyTurns::default() };
                turns.record(now, attempt, max_turn);
                self.keys.insert(*key, turns);
            }
        }
    }

    /// Removes an attempt from its queues. Returns the wakers of the attempts that are first now.
    pub fn leave(
        &mut self,
        now: Instant,
        ticket: &KeyTicket,
        limits: TurnLimits,
    ) -> Vec<Arc<WakerSet>> {
        let max_turn = self.max_turn(limits);
        let mut next = Vec::new();
        for key in &ticket.keys {
            let Some(turns) = self.keys.get_mut(key) else { continue };
            let was_first = turns.is_first(ticket);
            turns.queue.remove(&ticket.number);
            if was_first {
                turns.start_turn(now, max_turn);
                next.extend(turns.queue.values().next().cloned());
            }
        }
        next
    }

    /// Returns the longest turn, which is also the longest pause between two turns.
    pub fn max_turn(&self, limits: TurnLimits) -> Duration {
        (self.round_trip * TURN_ROUND_TRIPS).max(limits.usual_turn).min(limits.slow_turn)
    }
}

/// The place of one attempt in the queues of its keys.
#[derive(Debug)]
pub struct KeyTicket {
    number: u64,
    keys: Vec<u64>,
    pub waker: Arc<WakerSet>,
}

/// An attempt whose transaction has a response.
#[derive(Debug)]
pub struct EndedAttempt<'a> {
    pub keys: &'a [u64],
    pub ticket: Option<&'a KeyTicket>,
    pub outcome: CommitOutcome,
    /// The revision of the response.
    pub revision: Revision,
    /// The time for the function and the commit, without the wait for a turn.
    pub duration: Duration,
    /// The time for the commit alone.
    pub round_trip: Duration,
}

#[derive(Clone, Copy, Debug)]
pub enum CommitOutcome {
    Committed,
    /// If the attempt had the turn, another process has won. The queue then waits for `pause`.
    Conflict {
        pause: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
pub struct TurnLimits {
    /// The longest turn while commits are fast.
    pub usual_turn: Duration,
    /// The longest turn, however slow commits are.
    pub slow_turn: Duration,
    /// An unused key stays in the table for at least this time.
    pub max_idle: Duration,
}

#[derive(Debug, Default)]
struct KeyTurns {
    /// The wakers of the attempts, by the numbers of their tickets. The first attempt has the turn.
    queue: BTreeMap<u64, Arc<WakerSet>>,
    /// No turn begins before this time.
    opens_at: Instant,
    turn_ends_at: Instant,
    used_at: Instant,
    /// The highest revision at which an attempt has ended.
    revision: Revision,
    /// The number of commits that ends the current run. The key is hot if it is below `COLD_RUN`.
    run_length: u32,
    run_commits: u32,
    run_duration: Duration,
}

impl KeyTurns {
    fn record(&mut self, now: Instant, attempt: &EndedAttempt<'_>, max_turn: Duration) {
        let had_turn = attempt.ticket.is_some_and(|ticket| self.is_first(ticket));
        self.used_at = now;
        self.revision = self.revision.max(attempt.revision);
        match attempt.outcome {
            CommitOutcome::Committed => {
                self.run_commits += 1;
                self.run_duration += attempt.duration;
                if self.run_commits >= self.run_length {
                    let gap = self.run_duration / self.run_commits * GAP_ATTEMPTS;
                    self.opens_at = now.after(gap.min(max_turn));
                    self.start_run(COLD_RUN.min(self.run_length + self.run_length / 4));
                }
            }
            CommitOutcome::Conflict { pause } => {
                if had_turn && self.queue.len() > 1 {
                    self.opens_at = now.after(pause.min(max_turn));
                }
                self.start_run(MIN_RUN.max(self.run_length / 4));
            }
        }
    }

    /// Starts a run. `lone_length` is its length if no other attempt waits.
    fn start_run(&mut self, lone_length: u32) {
        self.run_length = match u32::try_from(self.queue.len()).expect("a queue is bounded") {
            0 | 1 => lone_length,
            // A process with more callers gets a larger share of the commits.
            queued => (2 * queued).max(lone_length).min(MAX_QUEUED_RUN),
        };
        self.run_commits = 0;
        self.run_duration = Duration::ZERO;
    }

    fn start_turn(&mut self, now: Instant, max_turn: Duration) {
        self.turn_ends_at = now.max(self.opens_at).after(max_turn);
    }

    fn is_first(&self, ticket: &KeyTicket) -> bool {
        self.queue.keys().next() == Some(&ticket.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMITS: TurnLimits =
        TurnLimits { usual_turn: SECOND, slow_turn: SECOND, max_idle: SECOND };
    const CONFLICT: CommitOutcome = CommitOutcome::Conflict { pause: Duration::ZERO };

    fn record(table: &mut HotKeys, seconds: u32, keys: &[u64], outcome: CommitOutcome) {
        let revision = Revision::default();
        let duration = Duration::ZERO;
        let attempt =
            EndedAttempt { keys, ticket: None, outcome, revision, duration, round_trip: duration };
        table.record(Instant::default().after(SECOND * seconds), &attempt, LIMITS);
    }

    #[test]
    fn the_successor_of_a_dropped_attempt_has_a_whole_turn() {
        let mut table = HotKeys::default();
        record(&mut table, 0, &[0], CONFLICT);
        let start = Instant::default();
        let [first, _, third] = [(); 3].map(|()| table.enter(start, &[0], LIMITS).unwrap());
        let dropped_at = start.after(SECOND / 2);
        table.leave(dropped_at, &first, LIMITS);
        assert_eq!(table.poll_turn(dropped_at, &third), Some(dropped_at.after(SECOND)));
    }

    #[test]
    fn keys_and_queues_are_bounded() {
        let mut table = HotKeys::default();
        let keys: Vec<u64> = (0..10_000).collect();
        record(&mut table, 0, &keys, CommitOutcome::Committed);
        assert_eq!(table.keys.len(), MAX_COLD_KEYS);
        record(&mut table, 0, &keys, CONFLICT);
        assert_eq!(table.keys.len(), MAX_KEYS);
        for queued in 0..=MAX_QUEUED {
            let ticket = table.enter(Instant::default(), &[0], LIMITS);
            assert_eq!(ticket.is_some(), queued < MAX_QUEUED);
        }
        record(&mut table, 2, &[], CONFLICT);
        assert_eq!(table.keys.len(), 1, "only the key with a queue remains");
    }

    #[test]
    fn a_key_without_further_conflicts_stops_being_hot() {
        let mut table = HotKeys::default();
        record(&mut table, 0, &[0, 1], CONFLICT);
        for _ in 0..1000 {
            record(&mut table, 0, &[0], CommitOutcome::Committed);
        }
        assert_eq!(table.enter(Instant::default(), &[0, 1], LIMITS).unwrap().keys, [1]);
    }
}
