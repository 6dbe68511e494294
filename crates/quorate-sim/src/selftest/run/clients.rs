//! Runs with clients that are not members: their faults, and the checks after the faults.

use std::time::Duration;

use super::{RECOVERY_ELECTIONS, RunSettings, check_serves};
use crate::failure::Failure;
use crate::faults::{Fault, Faults};
use crate::history::{CallError, CallResponse};
use crate::rng::{Seed, SimRng};
use crate::selftest::workload::hostile::run_hostile;
use crate::selftest::workload::{CheckedCaller, Endpoints};
use quorate::internals::MAX_ORIGINS;
use quorate::{Index, WriteOutcome};

/// Adds a random selection of client faults to `faults`.
pub(super) fn add_faults(mut faults: Faults, seed: Seed) -> Faults {
    let mut rng = SimRng::for_component(seed, "client faults");
    for fault in Fault::ALL.into_iter().filter(|fault| fault.needs_clients()) {
        // Make connection resets more frequent than other faults, because a reset has an effect
        // only while a write is in flight.
        let shortest =
            Duration::from_millis(if fault == Fault::ConnectionReset { 10 } else { 300 });
        let every = rng.duration(shortest, shortest * 20);
        let longest = rng.duration(Duration::from_millis(50), Duration::from_secs(3));
        if rng.chance(700_000) {
            faults = faults.with(fault, every, Duration::from_millis(1)..longest);
        }
    }
    faults
}

/// Draws the maximum number of origins (senders of writes) that the cluster tracks. In half of the
/// runs, it is so low that the clients evict each other's origins.
pub(super) fn draw_max_origins(seed: Seed) -> usize {
    let drawn = SimRng::for_component(seed, "max origins").position(4);
    [2, 3].get(drawn).copied().unwrap_or(MAX_ORIGINS)
}

/// Starts the workloads' clients, and a hostile client that stops after `duration`.
pub(super) fn start(endpoints: &Endpoints, duration: Duration) {
    let mut rng = SimRng::for_component(endpoints.cluster.seed(), "clients");
    endpoints.start_clients(1 + rng.position(4));
    endpoints.cluster.spawn(run_hostile(endpoints.clone(), rng, duration));
}

/// Checks that all clients soon read and write again, after the members have recovered.
pub(super) fn check_recovery(
    endpoints: &Endpoints,
    settings: &RunSettings,
    recorder: &CheckedCaller,
) -> Result<(), Failure> {
    // Allow three extra seconds, because a client assumes an election timeout of one second until a
    // member first welcomes it.
    let bound = settings.election * RECOVERY_ELECTIONS + Duration::from_secs(3);
    if !endpoints.cluster.run_until(bound, |_| endpoints.clients().is_some())? {
        endpoints.cluster.fail(format!("a client cannot connect {bound:?} after the last fault"));
    }

    let mut clients = endpoints.clients().into_iter().flatten();
    let deadline = endpoints.cluster.clock().now() + settings.election * RECOVERY_ELECTIONS;
    clients.try_for_each(|client| check_serves(recorder, &client.name, &client.store, deadline))
}

/// Returns whether the eviction of an origin of the client `name` explains `response`.
///
/// `origin` is the origin that the client was using when the call began.
pub(super) fn may_be_forgotten(
    caller: &CheckedCaller,
    name: &str,
    origin: Index,
    response: &CallResponse,
) -> bool {
    caller.replay.lock().clients.has_evicted(name, origin)
        && matches!(
            response,
            CallResponse::Failed { outcome: WriteOutcome::Unknown, error: CallError::Unavailable }
        )
}

/// Counts the rare paths that the replay has found.
pub(super) fn record_paths(endpoints: &Endpoints) {
    let paths = std::mem::take(&mut endpoints.replay.lock().clients.paths);
    for path in paths {
        endpoints.cluster.record_rare_path(path);
    }
}
