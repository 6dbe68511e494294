//! Runs whose clients hold leases: the limits for their clocks, and the checks after the faults.

mod cleanup;
mod expiry;
mod jobs;
mod participants;
mod shared;

use std::time::Duration;

use self::cleanup::Participant;
use super::{RunSettings, retry_until_none};
use crate::failure::Failure;
use crate::faults::{Fault, Faults};
use crate::rng::{Seed, SimRng};
use crate::selftest::holder_checks::HolderChecks;
use crate::selftest::workload::{Endpoints, ScheduleWorkload};

/// The maximum drift of a clock in parts per million. Two clocks then drift apart by less than
/// 0.1%, which is the safety margin of lease deadlines.
const MAX_CLOCK_RATE: u32 = 499;

/// How long `check_sessions` keeps its sessions open, as a multiple of their TTL.
const KEPT_TTLS: u32 = 4;

/// Reduces the clock errors in `faults` to what lease deadlines tolerate.
///
/// If `faults` has larger clock errors, 30% of the runs keep them anyway. The returned flag is then
/// `true`, which means that deadlines are unreliable.
pub(super) fn limit_clock_faults(faults: Faults, seed: Seed) -> (Faults, bool) {
    let mut rng = SimRng::for_component(seed, "clocks");
    let tolerated = faults.clone().without(Fault::ClockJump);
    let rate = faults.clock_rate.min(MAX_CLOCK_RATE);
    let tolerated = tolerated.clock_rate(if rng.chance(500_000) { MAX_CLOCK_RATE } else { rate });
    let exceeds_tolerance = faults.has(Fault::ClockJump) || faults.clock_rate > MAX_CLOCK_RATE;
    if exceeds_tolerance && rng.chance(300_000) { (faults, true) } else { (tolerated, false) }
}

/// Checks leases and sessions, after the faults have ended and the clients have stopped.
///
/// Abandoned leases must expire in time, even if the leader changes, and no session may be lost.
pub(super) fn check_after_faults(
    endpoints: &Endpoints,
    settings: &RunSettings,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    let cluster = &endpoints.cluster;
    if !cluster.has_quorum() {
        return Ok(());
    }
    let mut leases = checks.leases.lock();
    if leases.has_unreliable_clocks() {
        // The clocks are accurate from here on.
        leases.set_unreliable_clocks(false);
    }
    drop(leases);

    cleanup::check_locks_come_free(endpoints, settings, checks)?;
    expiry::check_expiry(cluster, settings, checks)?;
    let leftover = retry_until_none(cluster, settings, || checks.find_queue_entry())?;
    if let Some(key) = leftover.filter(|_| cluster.remaining_ttls().is_empty()) {
        cluster.fail(format!("REC-25: no lease is left, but the key {key} still exists"));
    }
    jobs::drain_queues(endpoints, settings, checks)?;
    jobs::check_hand_overs(endpoints, settings, checks)?;
    ScheduleWorkload::new(endpoints, checks).check_progress()?;
    check_sessions(endpoints, settings, checks)?;
    shared::check_shared_sessions(endpoints, settings)
}

/// Checks that no session is lost without a fault (`REC-1`).
///
/// Also checks that no lease outlives its session (`REC-3`).
///
/// The test sessions use the shortest allowed TTL.
fn check_sessions(
    endpoints: &Endpoints,
    settings: &RunSettings,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    let cluster = &endpoints.cluster;
    let mut participants = Vec::new();
    // The first and the last participant make the most calls. Use clients for both, if the run has
    // enough clients.
    let mut clients =
        endpoints.clients().into_iter().flatten().map(|client| (client.name, client.store));
    let with_store = |name: String| cluster.store(&name).ok().map(|store| (name, store));
    let members = cluster.names().into_iter().filter_map(with_store);
    for (name, store) in clients.next().into_iter().chain(members).chain(clients) {
        let open = store.session(Duration::ZERO);
        match cluster.block_on(open)? {
            Ok(session) => participants.push(Participant { store, session }),
            Err(error) => cluster.fail(format!("REC-1: {name} cannot open a session: {error}")),
        }
    }

    let ttl =
        participants.iter().map(|participant| participant.session.ttl()).max().unwrap_or_default();
    let begun = cluster.clock().now();
    if let (Some(one), Some(other)) = (participants.first(), participants.last()) {
        cleanup::check_cleanup(cluster, settings, checks, one, other)?;
        jobs::check_waiting_consumers(cluster, settings, &participants)?;
        jobs::check_dropped_claims(cluster, settings, other)?;
        participants::check_barrier(cluster, settings, &participants)?;
        participants::check_double_barrier(cluster, settings, &participants)?;
        participants::check_priority(cluster, settings, one, other)?;
        participants::check_observers(cluster, settings, checks, other)?;
    }

    let took = cluster.clock().now().saturating_sub(begun);
    cluster.run_for((ttl * KEPT_TTLS).saturating_sub(took))?;
    if let Some(Participant { session: lost, .. }) =
        participants.iter().find(|participant| participant.session.is_lost())
    {
        cluster.fail(format!("REC-1: a session was lost without a fault: {lost:?}"));
    }

    drop(participants);
    let left = || cluster.remaining_ttls().first().map(|(lease, _)| *lease);
    if let Some(lease) =
        retry_until_none(cluster, settings, || left().map(|lease| lease.to_string()))?
    {
        cluster.fail(format!("REC-3: lease {lease} still exists after its session was dropped"));
    }
    cluster.failure().map_or(Ok(()), Err)
}
