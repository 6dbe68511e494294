//! Checks that leases expire on time after the leader changes or all members restart.

use std::time::Duration;

use bytes::Bytes;

use crate::check::lease::Until;
use crate::cluster::Cluster;
use crate::failure::Failure;
use crate::held::HolderChecks;
use crate::rare_paths::RarePath;
use crate::rng::SimRng;
use crate::run::{LIVE_WITHIN, Setting};
use quorate::internals::deadline;

/// The maximum number of election timeouts between two ticks, which replicate the lease clock.
const CHECKPOINT: u32 = 10;

/// The election timeouts that a lease runs before a restart of all members, and has left then.
///
/// The first number exceeds the time that a restart may forget. Otherwise, a lease that wrongly got
/// its full TTL again would still expire in time.
const RUNS: (u32, u32) = (2 * CHECKPOINT, CHECKPOINT);

/// The maximum number of entries to write until a member needs a snapshot.
const MOST_ENTRIES: u64 = 400;

/// An event while leases run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// A member becomes the leader that was up all the time.
    HandOver,
    /// All members stop and start again.
    Restart,
    /// A member becomes the leader that was down, and then received a snapshot or log entries.
    Return,
}

impl Change {
    /// Returns the election timeouts before the event, and those that are left of a lease then.
    fn when(self) -> (u32, u32) {
        if self == Self::Restart { RUNS } else { (3, 9) }
    }
}

/// Checks that all leases expire on time although another member leads (`LSE-16`).
///
/// A lease may expire late by one election timeout, plus the time between the last tick and the
/// moment at which the new leader received it. That is at most the time until all members have
/// settled here. It is never more than a checkpoint interval, because the next tick is due then.
/// After a restart of all members (`LSE-18`), it may be a whole checkpoint interval.
pub(super) fn run_out(
    cluster: &Cluster,
    setting: &Setting,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    let mut rng = SimRng::of_part(cluster.seed(), "peace");
    let change = match rng.below(4) {
        0 => Change::Restart,
        1 => Change::Return,
        _ => Change::HandOver,
    };
    let away = (change == Change::Return).then(|| follower(cluster)).flatten();
    let away = away.filter(|_| may_be_away(cluster, setting));
    if let Some(away) = &away {
        drop(cluster.crash(away));
    }
    let asked = cluster.clock().now();
    let (passes, left) = change.when();
    grant(cluster, setting.election * (passes + left), checks)?;
    if let Some(away) = &away {
        write_much(cluster, setting)?;
        drop(cluster.start(away));
    }
    // A member that was down measures the time from now on at the latest, whether it received a
    // snapshot or entries.
    cluster.run_until(setting.election * LIVE_WITHIN, Cluster::is_settled)?;
    let checkpoint = setting.election * CHECKPOINT;
    let behind = cluster.clock().now().saturating_sub(asked).min(checkpoint);
    // The log does not contain the time that passes from here on. Only the clocks measure it.
    cluster.run_for(setting.election * passes)?;
    let left = cluster.leases_left();
    if change == Change::Restart {
        restart(cluster, setting, &mut rng)?;
        cluster.reached(RarePath::LeasesOutliveAll);
    }
    let begun = cluster.clock().now();
    let late = setting.election + if change == Change::Restart { checkpoint } else { behind };
    if away.as_ref().is_some_and(|away| cluster.installs(away) > 0) {
        cluster.reached(RarePath::LeasesInSnapshot);
    }
    if change != Change::Restart {
        hand_over(cluster, away);
    }
    for (lease, left) in left {
        let until = begun + left + late;
        cluster.run_for(until.saturating_sub(cluster.clock().now()))?;
        if let Some(name) = cluster.who_has(lease) {
            cluster.fail(format!(
                "LSE-16: lease {lease} had {left:?} left, but {name} still has it {late:?} after \
                 its expiry ({change:?})"
            ));
        }
    }
    Ok(())
}

/// Grants a lease that is not renewed, and that must last as long as promised.
///
/// The log contains a tick before it, which all members have once they have settled.
fn grant(cluster: &Cluster, ttl: Duration, checks: &HolderChecks) -> Result<(), Failure> {
    let Some(leader) = cluster.leader() else { return Ok(()) };
    let (Some(boot), Ok(store)) = (cluster.boot(&leader), cluster.store(&leader)) else {
        return Ok(());
    };
    let asked = cluster.own_time(boot);
    if let Ok(granted) = cluster.block_on(store.grant(ttl))? {
        let until = Until::Fixed(deadline(asked, granted.ttl));
        checks.granted(boot, granted.id, granted.ttl, until);
    }
    Ok(())
}

/// Returns whether a member can be down, and would need a snapshot after a few entries.
fn may_be_away(cluster: &Cluster, setting: &Setting) -> bool {
    let names = cluster.names();
    let all_up = names.iter().all(|name| cluster.is_up(name).unwrap_or_default());
    let entries = setting.snapshot_count.saturating_add(setting.catchup);
    all_up && names.len() > 2 && entries < MOST_ENTRIES
}

/// Writes so many entries that a member that is down needs a snapshot.
fn write_much(cluster: &Cluster, setting: &Setting) -> Result<(), Failure> {
    let Some(store) = cluster.leader().and_then(|leader| cluster.store(&leader).ok()) else {
        return Ok(());
    };
    for number in 0..setting.snapshot_count * 2 + setting.catchup {
        let put = store.put("much", Bytes::from(number.to_string()));
        cluster.block_on(put)?.ok();
    }
    Ok(())
}

/// Kills all members or cuts their power, and starts them again.
fn restart(cluster: &Cluster, setting: &Setting, rng: &mut SimRng) -> Result<(), Failure> {
    let refuses = |name: &String| cluster.refuses(name).unwrap_or_default();
    let names: Vec<String> = cluster.names().into_iter().filter(|name| !refuses(name)).collect();
    let is_power = rng.chance(500_000);
    for name in &names {
        drop(if is_power { cluster.cut_power(name) } else { cluster.crash(name) });
    }
    cluster.run_for(rng.span(Duration::ZERO, setting.election * 2))?;
    for name in &names {
        drop(cluster.start(name));
    }
    cluster.run_until(setting.election * LIVE_WITHIN, |it| it.leader().is_some())?;
    Ok(())
}

/// Returns a member that is up and does not lead.
fn follower(cluster: &Cluster) -> Option<String> {
    let leader = cluster.leader()?;
    let up = |name: &String| *name != leader && cluster.is_up(name).unwrap_or_default();
    cluster.names().into_iter().find(up)
}

/// Requests a leadership transfer to `to`, or else to any follower. The transfer may fail.
fn hand_over(cluster: &Cluster, to: Option<String>) {
    let (Some(leader), Some(to)) = (cluster.leader(), to.or_else(|| follower(cluster))) else {
        return;
    };
    if let Ok(transfer) = cluster.transfer_leader(&leader, &to) {
        cluster.spawn(async move { drop(transfer.await) });
    }
}
