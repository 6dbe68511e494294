//! Keeps callers in their process while the queue of their lock in the cluster is overloaded.
//!
//! A queue that keeps its order serves each caller just as that caller gives up. `waste.rs` detects
//! such turns. New callers then wait in the *backlog* of the name, where giving up costs nothing.
//! The backlog sends on only as many as can hold the lock together, and chooses the newest ones.
//! A caller that has outlasted the others is *patient*, and gets every second place.
//!
//! With many processes, even one caller of each makes the queue too long. So a chosen caller first
//! counts the entries of the queue. If it would give up before its turn ends, it returns to the
//! backlog, which then pauses.
//!
//! The calls of `transact` have no backlog. Their order is no part of the replicated state, so
//! `key_queues.rs` can reorder the calls of all processes, including those that are queued already.
//!
//! `api/backlog.rs` is the caller's side.

#[cfg(test)]
mod tests;
mod waste;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

pub use self::waste::HeldTurn;
use self::waste::WasteDetector;
use crate::base::sync::{Mutex, oneshot};
use crate::base::time::Instant;

/// The size of the backlogs that are kept although no caller uses them.
const MAX_UNUSED_BYTES: usize = 1 << 20;

/// The size of a backlog in addition to its name.
const BACKLOG_BYTES: usize = 512;

/// A caller is patient after this multiple of the time after which the others give up.
const PATIENT_FACTOR: u32 = 2;

/// The overload has ended if no caller gives up for this multiple of that time.
const CALM_FACTOR: u32 = 16;

/// The overload has also ended if no caller gives up during this many complete turns.
const CALM_TURNS: u32 = 32;

/// After this multiple of that time without an entry, a caller enters even a long queue. Otherwise
/// the patient callers of other processes could keep this process out for ever.
const STARVED_FACTOR: u32 = 8;

pub type SharedBacklog = Arc<Mutex<Backlog>>;

/// The backlogs of a node or a client. A name has one if a caller has had to wait for it.
#[derive(Debug, Default)]
pub struct Backlogs {
    by_name: BTreeMap<Bytes, SharedBacklog>,
    /// The size of the backlogs that were added since the last sweep.
    added_bytes: usize,
    /// The size of the backlogs that the last sweep has kept.
    kept_bytes: usize,
}

impl Backlogs {
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub fn get(&self, name: &[u8]) -> Option<SharedBacklog> {
        self.by_name.get(name).cloned()
    }

    pub fn get_or_insert(&mut self, name: &[u8]) -> SharedBacklog {
        if let Some(backlog) = self.get(name) {
            return backlog;
        }
        if self.added_bytes > self.kept_bytes.max(MAX_UNUSED_BYTES) {
            self.sweep();
        }
        self.added_bytes += BACKLOG_BYTES + name.len();
        Arc::clone(self.by_name.entry(Bytes::copy_from_slice(name)).or_default())
    }

    /// Removes the backlogs without callers. Some overloaded ones stay, or their next callers would
    /// have to fail again.
    fn sweep(&mut self) {
        let mut room = MAX_UNUSED_BYTES;
        self.added_bytes = 0;
        self.kept_bytes = 0;
        self.by_name.retain(|name, backlog| {
            let bytes = BACKLOG_BYTES + name.len();
            if Arc::strong_count(backlog) == 1 {
                if bytes > room || backlog.lock().overload.is_none() {
                    return false;
                }
                room -= bytes;
            }
            self.kept_bytes += bytes;
            true
        });
    }
}

/// Identifies a caller in a backlog. The ids ascend in the order of arrival.
pub type CallerId = u64;

/// What a caller knows about the cluster's queue before it enters.
#[derive(Clone, Copy, Debug)]
pub struct QueueLength {
    /// The number of holders and waiters.
    pub entries: usize,
    /// The duration of a write. No turn is shorter, because it ends with a write.
    pub round_trip: Duration,
}

/// The callers of one process that want one name.
#[derive(Debug, Default)]
pub struct Backlog {
    last_id: CallerId,
    /// The callers that wait here, and the times of their requests.
    waiting: BTreeMap<CallerId, (Instant, oneshot::Sender<()>)>,
    /// The callers that wait in the cluster's queue, and since when. Holders are not among them.
    queued: BTreeMap<CallerId, Instant>,
    /// How many callers can hold the name together.
    permits: usize,
    detector: WasteDetector,
    /// The average age at which callers have given up.
    patience: Duration,
    last_give_up: Instant,
    overload: Option<Overload>,
    /// When the earliest timer for [`admit`](Self::admit) expires.
    timer: Option<Instant>,
}

#[derive(Debug, Default)]
struct Overload {
    /// Until this time, only patient callers leave the backlog.
    paused_until: Instant,
    /// When a caller has last entered the cluster's queue.
    entered_at: Instant,
    /// Whether the last admitted caller was a patient one.
    was_patient: bool,
    turns_since_give_up: u32,
}

impl Backlog {
    /// Adds a caller to the backlog, unless the name is not overloaded.
    pub fn add(
        &mut self,
        now: Instant,
        permits: usize,
    ) -> Option<(CallerId, oneshot::Receiver<()>)> {
        self.forget_old_give_ups(now);
        self.overload.as_ref()?;
        self.permits = permits;
        self.last_id += 1;
        Some((self.last_id, self.insert(self.last_id, now)))
    }

    fn insert(&mut self, id: CallerId, requested_at: Instant) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.insert(id, (requested_at, sender));
        receiver
    }

    /// Takes a chosen caller back, if the cluster's queue is too long for it.
    pub fn defer(
        &mut self,
        now: Instant,
        id: CallerId,
        requested_at: Instant,
        queue: QueueLength,
    ) -> Option<oneshot::Receiver<()>> {
        let overload = self.overload.as_mut()?;
        let age = now.since(requested_at);
        let hold = self.detector.complete_hold().unwrap_or(self.patience / 4);
        let turn = hold.max(queue.round_trip).min(self.patience);
        let ahead = queue.entries.saturating_add(1).saturating_sub(self.permits);
        let wait = turn.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX))
            / u32::try_from(self.permits).unwrap_or(u32::MAX);
        // The rest of the time is for the callers that other processes are sending now.
        let spare = self.patience.saturating_sub(age + turn) * 2 / 3;
        // A new caller may always be the next one, or the lock would be unused after each turn.
        let max_wait = if age <= self.patience / 3 { spare.max(turn) } else { spare };
        if wait <= max_wait
            || age > self.patience * PATIENT_FACTOR
            || now.since(overload.entered_at) > self.patience * STARVED_FACTOR
        {
            overload.entered_at = now;
            return None;
        }
        // All processes see the same queue. They would return together just when it has room.
        let pause = wait.saturating_sub(self.patience / 2).saturating_mul(2).max(turn);
        overload.paused_until = now.after(pause.min(self.patience));
        self.queued.remove(&id);
        Some(self.insert(id, requested_at))
    }

    pub fn is_waiting(&self, id: CallerId) -> bool {
        self.waiting.contains_key(&id)
    }

    /// Returns the number of callers that wait here.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a caller that has entered the cluster's queue without passing the backlog.
    pub fn add_queued(&mut self, now: Instant) -> CallerId {
        self.last_id += 1;
        self.queued.insert(self.last_id, now);
        self.last_id
    }

    /// Removes a caller that no longer waits, here or in the cluster's queue.
    pub fn remove(&mut self, id: CallerId) {
        self.waiting.remove(&id);
        self.queued.remove(&id);
    }

    /// Records that a caller has given up before its turn, `age` after its request.
    pub fn on_give_up(&mut self, now: Instant, age: Duration) {
        self.note_give_up(now, age);
        self.detector.on_give_up();
    }

    fn note_give_up(&mut self, now: Instant, age: Duration) {
        self.forget_old_give_ups(now);
        self.patience = if self.patience.is_zero() { age } else { (self.patience * 3 + age) / 4 };
        self.last_give_up = now;
        if let Some(overload) = &mut self.overload {
            overload.turns_since_give_up = 0;
        }
    }

    fn forget_old_give_ups(&mut self, now: Instant) {
        if !self.patience.is_zero() && now.since(self.last_give_up) > self.patience * CALM_FACTOR {
            self.end_overload();
        }
    }

    /// Lets all callers enter the cluster's queue in their order.
    pub fn end_overload(&mut self) {
        self.overload = None;
        self.patience = Duration::ZERO;
        self.detector.forget_waste();
    }

    /// Records that the turn of a caller has come after it had given up.
    pub fn on_missed_turn(&mut self, now: Instant) {
        self.detector.on_missed_turn();
        self.check_overload(now);
    }

    /// Returns how long a caller that gets its turn at `age` must wait as a probe (`waste.rs`).
    pub fn take_probe(&mut self, age: Duration) -> Option<Duration> {
        self.detector.take_probe(age).filter(|_| self.overload.is_none())
    }

    /// Records that a caller has given up during its probe.
    pub fn on_probe_dropped(&mut self, now: Instant, age: Duration) {
        self.note_give_up(now, age);
        self.detector.on_probe_dropped();
        self.check_overload(now);
    }

    /// Records the end of a turn.
    pub fn on_turn_ended(&mut self, turn: HeldTurn) {
        if self.detector.on_turn_ended(turn) {
            // The handler may have finished, so its age says nothing about the patience.
            return self.check_overload(turn.ended_at);
        }
        let Some(overload) = &mut self.overload else { return };
        // The callers that had entered before the backlog began are still too late.
        overload.turns_since_give_up += u32::from(!self.detector.is_short(turn));
        if overload.turns_since_give_up >= CALM_TURNS {
            self.end_overload();
        }
    }

    fn check_overload(&mut self, now: Instant) {
        if self.detector.is_overloaded() && !self.patience.is_zero() {
            self.overload.get_or_insert(Overload { entered_at: now, ..Overload::default() });
        }
    }

    /// Returns the callers that may leave the backlog now.
    pub fn admit(&mut self, now: Instant) -> Vec<oneshot::Sender<()>> {
        self.forget_old_give_ups(now);
        let mut admitted = Vec::new();
        while let Some(id) = self.choose(now) {
            let (_, sender) = self.waiting.remove(&id).expect("a waiting caller was chosen");
            self.queued.insert(id, now);
            admitted.push(sender);
        }
        admitted
    }

    fn choose(&mut self, now: Instant) -> Option<CallerId> {
        let (&oldest, &(oldest_since, _)) = self.waiting.first_key_value()?;
        let (&newest, &(newest_since, _)) = self.waiting.last_key_value()?;
        let Some(overload) = &mut self.overload else { return Some(oldest) };
        let patient_age = self.patience * PATIENT_FACTOR;
        // A caller that is not polled, or waits for a long hold, must not keep the others out.
        while let Some(first) = self.queued.first_entry()
            && now.since(*first.get()) > patient_age
        {
            first.remove();
        }
        if self.queued.len() >= self.permits {
            return None;
        }
        let is_patient = |since| now.since(since) > patient_age;
        let has_newest = now >= overload.paused_until && !is_patient(newest_since);
        if is_patient(oldest_since) && !(has_newest && overload.was_patient) {
            overload.was_patient = true;
            return Some(oldest);
        }
        overload.was_patient = false;
        has_newest.then_some(newest)
    }

    /// Returns when [`admit`](Self::admit) must run again, unless an earlier timer is running.
    pub fn start_timer(&mut self, now: Instant) -> Option<Instant> {
        let overload = self.overload.as_ref().filter(|_| !self.waiting.is_empty())?;
        let regular = now.after((self.patience / 2).max(Duration::from_millis(1)));
        let paused_until = overload.paused_until;
        let due = if paused_until > now { paused_until.min(regular) } else { regular };
        self.timer.is_none_or(|timer| due < timer).then(|| *self.timer.insert(due))
    }

    pub fn on_timer(&mut self, due: Instant) {
        self.timer.take_if(|timer| *timer == due);
    }
}
