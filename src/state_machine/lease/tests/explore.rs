//! Explores all interleavings of two lease holders, a leader and time, within small bounds.
//!
//! The tests use the real implementation of leases. The rest of the protocol is a small model:
//!
//! - The deadline of a holder counts from when it sent its renewal.
//! - The leader puts a tick before a renewal.
//! - A new leader measures time from when it applied the last tick.
//! - The first holder in the wait queue learns that it has the lock when it checks the queue.
//! - Messages can be lost or late. A holder can stop at any time and continue later.
//!
//! The tests check that two holders never rely on the lock at the same time, and that each
//! [`RenewalMistake`] breaks this.

use std::collections::BTreeSet;

use crate::state_machine::MAX_CHANGES;
use crate::state_machine::lease::*;

const TTL: u64 = 3;

/// The time at which a run ends.
const END: u64 = 4;

/// A mistake to inject into the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RenewalMistake {
    None,
    /// A deadline counts from when the response arrived.
    CountsFromResponse,
    /// The first tick of a new leader includes time that the previous tick already included.
    CountsTimeTwice,
    /// A late response renews a lease whose deadline has passed.
    RenewsExpired,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct LockHolderModel {
    deadline: u64,
    /// The holder knows that its lease has ended.
    is_over: bool,
    /// The holder has learned that it has the lock.
    has_lock: bool,
    renewal: RenewalState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum RenewalState {
    #[default]
    None,
    Sent(u64),
    /// When the renewal was sent, and whether the lease existed.
    Completed(u64, bool),
}

#[derive(Clone, Debug)]
struct RenewalModel {
    now: u64,
    term: u64,
    leases: LeaseTable,
    /// The time up to which the leader has advanced the lease clock.
    ticked_until: u64,
    /// When the other member, the next leader, applied the last tick. `None` before that.
    tick_applied_at: Option<u64>,
    holders: [LockHolderModel; 2],
}

#[derive(Clone, Copy, Debug)]
enum RenewalStep {
    PassTime,
    Tick,
    /// The other member applies the last tick.
    ApplyTick,
    ChangeLeader,
    SendRenewal(usize),
    LoseRenewal(usize),
    ApplyRenewal(usize),
    ReceiveResponse(usize),
    CheckQueue(usize),
}

const STEPS: [RenewalStep; 14] = [
    RenewalStep::PassTime,
    RenewalStep::Tick,
    RenewalStep::ApplyTick,
    RenewalStep::ChangeLeader,
    RenewalStep::SendRenewal(0),
    RenewalStep::SendRenewal(1),
    RenewalStep::LoseRenewal(0),
    RenewalStep::LoseRenewal(1),
    RenewalStep::ApplyRenewal(0),
    RenewalStep::ApplyRenewal(1),
    RenewalStep::ReceiveResponse(0),
    RenewalStep::ReceiveResponse(1),
    RenewalStep::CheckQueue(0),
    RenewalStep::CheckQueue(1),
];

fn lease(holder: usize) -> LeaseId {
    LeaseId::new(holder as u64 + 1)
}

impl RenewalModel {
    /// Creates the initial state: both holders have a lease and are in the wait queue, in order.
    fn new() -> Self {
        let mut leases = LeaseTable::default();
        leases.tick(Term::new(1), 0, Format::SECOND, MAX_CHANGES);
        for holder in 0..2 {
            let index = Index::new(holder as u64 + 1);
            leases.grant(lease(holder), index, TTL, b"", b"", Term::new(1)).unwrap();
        }
        let holder = LockHolderModel { deadline: TTL, ..LockHolderModel::default() };
        let holders = [holder.clone(), holder];
        Self { now: 0, term: 1, leases, ticked_until: 0, tick_applied_at: Some(0), holders }
    }

    /// Applies a tick with the time that has passed, and deletes the expired leases.
    fn tick(&mut self) {
        let passed = self.now - self.ticked_until;
        for ended in self.leases.tick(Term::new(self.term), passed, Format::SECOND, MAX_CHANGES) {
            self.leases.remove_without_keys(ended);
        }
        self.ticked_until = self.now;
        self.tick_applied_at = None;
    }

    /// Returns the state after a step, or `None` if the step is not possible in this state.
    fn next_state(&self, step: RenewalStep, mistake: RenewalMistake) -> Option<Self> {
        let mut next = self.clone();
        let now = self.now;
        match step {
            RenewalStep::PassTime => next.now += 1,
            RenewalStep::Tick if self.ticked_until < now => next.tick(),
            RenewalStep::ApplyTick if self.tick_applied_at.is_none() => {
                next.tick_applied_at = Some(now);
            }
            RenewalStep::ChangeLeader if self.term < 2 => {
                // The new leader first applies all committed entries, the last tick included.
                let ticked_until = self.tick_applied_at.unwrap_or(now);
                let counted_twice = if mistake == RenewalMistake::CountsTimeTwice { 2 } else { 0 };
                next.ticked_until = ticked_until.saturating_sub(counted_twice);
                next.tick_applied_at = Some(ticked_until);
                next.term = self.term + 1;
            }
            RenewalStep::Tick | RenewalStep::ApplyTick | RenewalStep::ChangeLeader => return None,
            RenewalStep::SendRenewal(holder)
            | RenewalStep::LoseRenewal(holder)
            | RenewalStep::ApplyRenewal(holder)
            | RenewalStep::ReceiveResponse(holder)
            | RenewalStep::CheckQueue(holder) => {
                let state = std::mem::take(&mut next.holders[holder]);
                next.holders[holder] = next.step_holder(step, holder, state, mistake)?;
            }
        }
        (next.now <= END).then_some(next)
    }

    fn step_holder(
        &mut self,
        step: RenewalStep,
        number: usize,
        mut holder: LockHolderModel,
        mistake: RenewalMistake,
    ) -> Option<LockHolderModel> {
        let now = self.now;
        match (step, holder.renewal) {
            (RenewalStep::SendRenewal(_), RenewalState::None) if !holder.is_over => {
                holder.renewal = RenewalState::Sent(now);
            }
            (RenewalStep::LoseRenewal(_), RenewalState::Sent(_)) => {
                holder.renewal = RenewalState::None;
            }
            (RenewalStep::ApplyRenewal(_), RenewalState::Sent(sent_at)) => {
                self.tick();
                let renewed = self.leases.renew(lease(number), Term::new(self.term)).is_some();
                holder.renewal = RenewalState::Completed(sent_at, renewed);
            }
            (RenewalStep::ReceiveResponse(_), RenewalState::Completed(sent_at, renewed)) => {
                let sent_at =
                    if mistake == RenewalMistake::CountsFromResponse { now } else { sent_at };
                holder.is_over |=
                    now >= holder.deadline && mistake != RenewalMistake::RenewsExpired;
                holder.is_over |= !renewed && mistake != RenewalMistake::RenewsExpired;
                if !holder.is_over {
                    holder.deadline = holder.deadline.max(sent_at + TTL);
                }
                holder.renewal = RenewalState::None;
            }
            (RenewalStep::CheckQueue(_), _) if !holder.has_lock => {
                holder.is_over |= now >= holder.deadline;
                let first = (0..2).find(|other| self.leases.get(lease(*other)).is_some());
                holder.has_lock = first == Some(number) && !holder.is_over;
                if !holder.has_lock {
                    return None;
                }
            }
            _ => return None,
        }
        Some(holder)
    }

    /// Returns the parts by which two states are compared.
    fn key(&self) -> impl Ord + use<> {
        let Self { now, term, leases, ticked_until, tick_applied_at, holders } = self;
        let untils: Vec<_> = leases.iter().map(|(id, lease)| (id, lease.until)).collect();
        let clock = (leases.clock().now, leases.clock().last_tick_term);
        ((*now, *term, *ticked_until, *tick_applied_at), holders.clone(), clock, untils)
    }

    fn relying_holders(&self) -> usize {
        let relies = |holder: &&LockHolderModel| {
            holder.has_lock && !holder.is_over && self.now < holder.deadline
        };
        self.holders.iter().filter(relies).count()
    }
}

/// Visits all reachable states. Returns their number, or the first state with two holders.
fn explore(mistake: RenewalMistake) -> Result<usize, Box<RenewalModel>> {
    let mut seen = BTreeSet::new();
    let mut pending = vec![RenewalModel::new()];
    while let Some(state) = pending.pop() {
        for next in STEPS.iter().filter_map(|step| state.next_state(*step, mistake)) {
            if next.relying_holders() > 1 {
                return Err(Box::new(next));
            }
            // States with equal keys count as one.
            if seen.insert(next.key()) {
                pending.push(next);
            }
        }
    }
    Ok(seen.len())
}

/// LSE-11
#[test]
fn two_holders_never_rely_on_one_lock() {
    let states = explore(RenewalMistake::None).unwrap();
    assert!(states > 1_000, "{states} states");
}

/// LSE-11
#[test]
fn each_mistake_lets_two_holders_rely_on_one_lock() {
    for mistake in [
        RenewalMistake::CountsFromResponse,
        RenewalMistake::CountsTimeTwice,
        RenewalMistake::RenewsExpired,
    ] {
        assert!(explore(mistake).is_err(), "{mistake:?}");
    }
}
