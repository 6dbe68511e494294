//! Checks which of the due leases a tick ends, and in which order (`LSE-17`).

use crate::checker::CheckOutcome;
use quorate::internals::StateMachine;
use quorate::{Format, LeaseId};

/// A lease before a tick.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListedLease {
    id: LeaseId,
    until: Option<u64>,
    /// Whether the lease must let the others end first.
    yields: bool,
}

pub(super) fn list_leases(machine: &StateMachine) -> Vec<ListedLease> {
    let has_priorities = machine.format() > Format::FIRST;
    let leases = machine.leases().iter().map(|(id, lease)| ListedLease {
        id,
        until: lease.until,
        yields: has_priorities && lease.is_implicit(),
    });
    leases.collect()
}

/// Checks a tick that advances the clock to `now`, and ends `ended` of the leases `before`.
pub(super) fn check_order(before: &[ListedLease], now: u64, ended: &[LeaseId]) -> CheckOutcome {
    let is_due = |lease: &&ListedLease| lease.until.is_some_and(|until| until < now);
    let mut due = Vec::from_iter(before.iter().filter(is_due));

    // The tick ends the due leases that come first in this order.
    due.sort_by_key(|lease| (lease.yields, lease.until, lease.id));
    let count = due.iter().take_while(|lease| ended.contains(&lease.id)).count();
    let (first, left) = due.split_at_mut(count);
    if let Some(early) = left.iter().find(|lease| ended.contains(&lease.id)) {
        return Err(format!("LSE-17: a tick ends {early:?}, but leaves {:?}", left[0]));
    }

    // The leases of processes that have ended follow those whose TTL has passed.
    first.sort_by_key(|lease| (lease.until, lease.id));
    if !first.iter().map(|lease| &lease.id).eq(&ended[..count]) {
        return Err(format!("LSE-17: a tick ends {ended:?}, but {first:?} expire in this order"));
    }
    Ok(())
}
