//! Runs whose clients hold leases: the limits for their clocks, and the checks after the faults.

mod recipes;
mod time;
mod together;

use std::time::Duration;

use self::recipes::Party;
use super::{Setting, soon_none};
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::faults::{Fault, Faults};
use crate::held::HolderChecks;
use crate::rng::{Seed, SimRng};

/// The maximum error of a clock in millionths. The rates of two clocks then differ by less than one
/// thousandth, for which lease deadlines have a margin.
const MOST_RATE: u32 = 499;

/// The number of TTLs for which a session is kept after the faults.
const KEPT_TTLS: u32 = 4;

/// Limits the clock errors of these faults to those that lease deadlines tolerate.
///
/// If the errors are larger, some of the runs keep them. Deadlines are then meaningless, and the
/// function returns `true`.
pub(super) fn with_clocks(faults: Faults, seed: Seed) -> (Faults, bool) {
    let mut rng = SimRng::of_part(seed, "clocks");
    let promised = faults.clone().without(Fault::ClockJump);
    let rate = faults.clock_rate.min(MOST_RATE);
    let promised = promised.clock_rate(if rng.chance(500_000) { MOST_RATE } else { rate });
    let is_more = faults.has(Fault::ClockJump) || faults.clock_rate > MOST_RATE;
    if is_more && rng.chance(300_000) { (faults, true) } else { (promised, false) }
}

/// Checks leases and sessions, after the faults have ended and the clients have stopped.
///
/// Abandoned leases must expire in time, even if the leader changes, and no session may be lost.
pub(super) fn peace(
    cluster: &Cluster,
    setting: &Setting,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    if !cluster.has_quorum() {
        return Ok(());
    }
    let mut leases = checks.leases.lock();
    if leases.is_loose() {
        // The clocks are accurate from here on.
        leases.loose(false);
    }
    drop(leases);
    time::run_out(cluster, setting, checks)?;
    let standing = soon_none(cluster, setting, || checks.waiting())?;
    if let Some(key) = standing.filter(|_| cluster.leases_left().is_empty()) {
        cluster.fail(format!("REC-25: no lease is left, but the key {key} still exists"));
    }
    keep(cluster, setting, checks)
}

/// Checks that no session is lost without a fault (`REC-1`), or leaves a lease behind (`REC-3`).
///
/// The sessions have the shortest TTL.
fn keep(cluster: &Cluster, setting: &Setting, checks: &HolderChecks) -> Result<(), Failure> {
    let mut parties = Vec::new();
    for name in cluster.names() {
        let Ok(store) = cluster.store(&name) else { continue };
        let open = store.session(Duration::ZERO);
        match cluster.block_on(open)? {
            Ok(session) => parties.push(Party { store, session }),
            Err(error) => cluster.fail(format!("REC-1: {name} cannot open a session: {error}")),
        }
    }
    let ttl = parties.iter().map(|it| it.session.ttl()).max().unwrap_or_default();
    let begun = cluster.clock().now();
    if let (Some(one), Some(other)) = (parties.first(), parties.last()) {
        recipes::tidy(cluster, setting, checks, one, other)?;
        recipes::drain(cluster, checks, &other.store)?;
        together::give(cluster, setting, &parties)?;
        together::pass(cluster, setting, &parties)?;
        together::enter(cluster, setting, &parties)?;
        together::prefer(cluster, setting, one, other)?;
        together::observe(cluster, setting, checks, other)?;
    }
    let took = cluster.clock().now().saturating_sub(begun);
    cluster.run_for((ttl * KEPT_TTLS).saturating_sub(took))?;
    if let Some(Party { session: lost, .. }) = parties.iter().find(|it| it.session.is_lost()) {
        cluster.fail(format!("REC-1: a session was lost without a fault: {lost:?}"));
    }
    drop(parties);
    let left = || cluster.leases_left().first().map(|(lease, _)| *lease);
    if let Some(lease) = soon_none(cluster, setting, || left().map(|it| it.to_string()))? {
        cluster.fail(format!("REC-3: lease {lease} still exists after its session was dropped"));
    }
    cluster.failure().map_or(Ok(()), Err)
}
