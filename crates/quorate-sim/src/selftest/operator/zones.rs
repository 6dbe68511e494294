//! Whole zones fail, one after the other. The cluster must keep its quorum each time.

use super::Operator;
use crate::coverage::RarePath;

pub(super) const ZONES: [&str; 3] = ["x", "y", "z"];

/// How often a zone fails. More failures would put a member on probation (MEM-47).
const ZONE_FAILURES: usize = 3;

/// For how many election timeouts all replicas are ready before the next zone fails. In this time,
/// the votes must spread over the zones.
const SPREAD_ELECTIONS: u32 = 3;

/// For how many election timeouts a zone is cut off. Its voters lose their votes meanwhile.
const OUTAGE_ELECTIONS: u32 = 4;

impl Operator {
    /// Spreads the replicas over three zones, and cuts off one zone at a time.
    ///
    /// Call this after all other faults have ended.
    pub(super) async fn lose_zones_in_turn(&mut self) -> Option<()> {
        let voters = self.repair().await?.target_voters;
        if self.plan.has_holders || ![3, 5].contains(&voters) {
            return None;
        }
        self.start_group(true).await?;
        let names = self.cluster.names();
        if names.len() > voters {
            self.assign_zones(&names).await?;
            for _ in 0..ZONE_FAILURES {
                self.lose_zone(&names).await?;
            }
            self.cluster.record_rare_path(RarePath::ZonesLost);
        }
        self.repair().await?;
        Some(())
    }

    /// Restarts all replicas in their new zones. They also forget the earlier failures.
    async fn assign_zones(&mut self, names: &[String]) -> Option<()> {
        for (name, zone) in names.iter().zip(ZONES.into_iter().cycle()) {
            self.cluster.configure(name, |config| config.zone(zone).may_vote(true)).ok()?;
        }
        self.restart_group(names).await;
        Some(())
    }

    async fn lose_zone(&mut self, names: &[String]) -> Option<()> {
        let clock = self.cluster.clock();
        let election = self.plan.election;
        self.repair().await?;
        self.wait_until_ready().await?;
        clock.sleep(election * SPREAD_ELECTIONS).await;

        let zone = self.rng.position(ZONES.len());
        self.set_activity(&format!("cuts off the zone {}", ZONES[zone]));
        for name in names.iter().skip(zone).step_by(ZONES.len()) {
            self.cluster.isolate(name).ok()?;
        }
        clock.sleep(election * OUTAGE_ELECTIONS).await;
        let survivor = self.cluster.members(&names[(zone + 1) % ZONES.len()]).ok()?;
        if let Err(error) = survivor.list().timeout(election * OUTAGE_ELECTIONS).await {
            self.cluster.fail(format!("MEM-47: no quorum without zone {}: {error}", ZONES[zone]));
        }
        self.cluster.heal();
        Some(())
    }
}
