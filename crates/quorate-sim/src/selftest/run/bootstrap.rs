//! Bootstraps the cluster of a run, while the clients and the faults are already active.

use std::time::Duration;

use super::{MEMBER_CHANGE_ELECTIONS, RunSettings};
use crate::checker::{has_final_role, is_open};
use crate::cluster::Cluster;
use crate::cluster::builder::Builder;
use crate::failure::Failure;
use crate::node::SimNode;
use crate::rng::{Seed, SimRng};
use quorate::Config;

/// The parameters that determine how a cluster is bootstrapped.
#[derive(Clone, Copy, Debug)]
pub(super) struct BootstrapPlan {
    method: BootstrapMethod,
    members: usize,
    election: Duration,
    /// Whether the seeds list each replica's address, instead of one name that resolves to all.
    lists_seeds: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BootstrapMethod {
    /// All members are voters from the start.
    Prepared,
    /// The given number of replicas call `bootstrap`.
    Calls(usize),
    IfAllEmpty,
}

impl BootstrapPlan {
    pub(super) fn draw(seed: Seed, settings: &RunSettings, changes_members: bool) -> Self {
        let mut rng = SimRng::for_component(seed, "bootstrap");
        // Limit the number of initial members, because two unopened clusters never merge once each
        // has a second member. The remaining replicas must be enough to open one of the clusters,
        // and must be able to give up an invitation.
        let max_initial_members = match settings.members {
            2 | 3 if settings.autopilot => settings.members,
            5 if settings.autopilot => 2,
            _ => 1,
        };
        let method = match rng.below(10) {
            0..=4 => BootstrapMethod::Prepared,
            5 => BootstrapMethod::Calls(1),
            6 | 7 => BootstrapMethod::Calls(max_initial_members),
            _ => BootstrapMethod::IfAllEmpty,
        };
        // Without the autopilot, the seeds must list each address, because the bootstrap node
        // invites the addresses in its seeds.
        let lists_seeds = !settings.autopilot || (!changes_members && rng.chance(500_000));
        Self { method, members: settings.members, election: settings.election, lists_seeds }
    }

    /// Returns a builder that configures each member with `settings` and the bootstrap method.
    pub(super) fn builder(
        self,
        seed: Seed,
        settings: impl Fn(Config) -> Config + Send + 'static,
    ) -> Builder {
        let builder = Builder::new(seed).members(self.members).config(move |config| {
            let addresses = ('a'..='z').take(self.members).map(String::from);
            let config = if self.lists_seeds { config.seeds(addresses) } else { config };
            settings(config).bootstrap_if_all_empty(self.method == BootstrapMethod::IfAllEmpty)
        });
        if self.method == BootstrapMethod::Prepared { builder } else { builder.unbootstrapped() }
    }

    /// Delays some replicas by up to half of `duration`, and starts the calls of `bootstrap`.
    pub(super) fn start(self, cluster: &Cluster, duration: Duration) -> Result<(), Failure> {
        if self.method == BootstrapMethod::Prepared {
            return Ok(());
        }

        let mut rng = SimRng::for_component(cluster.seed(), "bootstrap nodes");
        let mut names = cluster.names();
        let mut world = cluster.shared.world.lock();
        world.faults.is_bootstrapping = true;
        for position in 0..self.members {
            if rng.chance(200_000) {
                let downtime = rng.duration(Duration::ZERO, duration / 2);
                world.injector().restart(position, false, downtime);
            }
        }
        drop(world);

        let initial_members =
            if let BootstrapMethod::Calls(count) = self.method { count } else { 0 };
        for _ in 0..initial_members {
            let name = names.swap_remove(rng.position(names.len()));
            cluster.spawn(self.call_bootstrap(cluster.clone(), name));
        }
        cluster.spawn(self.watch(cluster.clone()));
        cluster.failure().map_or(Ok(()), Err)
    }

    /// Calls `bootstrap` repeatedly until the bootstrap is complete. Most calls are refused.
    async fn call_bootstrap(self, cluster: Cluster, name: String) {
        while cluster.shared.world.lock().faults.is_bootstrapping {
            if let Ok(call) = cluster.bootstrap(&name) {
                // Ignore the result: `watch` detects when the bootstrap is complete.
                let _ = call.await;
            }
            cluster.clock().sleep(self.election).await;
        }
    }

    /// Marks the bootstrap as complete once all replicas are voters of an open cluster.
    async fn watch(self, cluster: Cluster) {
        let votes =
            |node: &SimNode| node.core().is_some_and(|core| is_open(core) && has_final_role(core));
        while !cluster.shared.world.lock().machines.iter().all(votes) {
            cluster.clock().sleep(self.election / 4).await;
        }

        let mut world = cluster.shared.world.lock();
        world.faults.is_bootstrapping = false;
        let mut clusters =
            world.machines.iter().filter_map(|node| Some(node.core()?.address().cluster));
        let first = clusters.next();
        if clusters.any(|other| Some(other) != first) {
            world.cx.fail("invariant 10: two clusters have opened".to_owned());
        }
    }
}

/// Checks that all replicas become voters soon after the faults have ended.
pub(super) fn wait_for_members(cluster: &Cluster, settings: &RunSettings) -> Result<(), Failure> {
    let bound = settings.election * MEMBER_CHANGE_ELECTIONS;
    if !cluster.run_until(bound, |cluster| !cluster.shared.world.lock().faults.is_bootstrapping)? {
        let state = |node: &SimNode| {
            let status = node.core()?.status();
            Some((status.state, status.obstacle))
        };
        let states = Vec::from_iter(cluster.shared.world.lock().machines.iter().map(state));
        cluster.fail(format!(
            "invariant 17: the bootstrap is incomplete {bound:?} after the faults: {states:?}"
        ));
    }
    cluster.failure().map_or(Ok(()), Err)
}
