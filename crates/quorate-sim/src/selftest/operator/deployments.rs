//! Deployments: replicas start in groups, and close together or one after the other.

use std::sync::Arc;
use std::time::Duration;

use super::Operator;
use super::disks::is_idle;
use super::zones::ZONES;
use crate::coverage::RarePath;
use crate::node::SimNode;
use crate::world::World;
use quorate::members::MemberRole;

/// The timeout of `close`, in election timeouts.
const CLOSE_ELECTIONS: u32 = 10;

impl Operator {
    /// Runs a final deployment after the faults have ended. Each closing voter must then hand its
    /// vote over to a standby.
    pub(super) async fn deploy_without_faults(&mut self) -> Option<()> {
        while !is_calm(&self.world()) {
            self.pause().await?;
        }
        // Wait until all reports of a full disk have expired.
        self.cluster.clock().sleep(self.plan.election * 3).await;
        // A deployment that ends early can leave a change incomplete, so repair in any case.
        self.deploy().await;
        self.repair().await?;
        Some(())
    }

    pub(super) async fn deploy(&mut self) -> Option<()> {
        // Skip the deployment if clients hold leases, because closing a member ends its sessions.
        if self.plan.has_holders {
            return None;
        }
        let is_strict = is_calm(&self.world());
        self.repair().await?;
        let old = self.cluster.names();
        match self.rng.below(6) {
            0 => {
                let extra = self.start_group(false).await?;
                self.restart_group(&old[..1]).await;
                self.cluster.record_rare_path(RarePath::StandbysLost);
                for name in extra {
                    self.cluster.wipe(&name).and_then(|()| self.cluster.switch_off(&name)).ok()?;
                }
                Some(())
            }
            1 => {
                self.restart_group(&old).await;
                self.cluster.record_rare_path(RarePath::AllClosed);
                Some(())
            }
            2 => {
                let new = self.start_group(true).await?;
                self.retire_group(&new, false).await
            }
            _ => {
                let count = self.start_group(true).await?.len().min(old.len());
                self.retire_group(&old[..count], is_strict).await
            }
        }
    }

    /// Starts up to three replicas with new names, and waits until all replicas are ready.
    pub(super) async fn start_group(&mut self, may_vote: bool) -> Option<Vec<String>> {
        let list = self.list().await?;
        let mut names = Vec::new();
        for _ in 0..=self.rng.below(3) {
            let Some((name, address)) = self.unused_machine(&list) else { break };
            let zone = *self.rng.pick(&ZONES)?;
            self.cluster.join(&name, &address).ok()?;
            self.cluster.configure(&name, |config| config.zone(zone).may_vote(may_vote)).ok()?;
            names.push(name);
        }
        self.set_activity(&format!("starts {names:?}, and waits until all are ready"));
        self.wait_until_ready().await?;
        Some(names)
    }

    pub(super) async fn wait_until_ready(&mut self) -> Option<()> {
        let is_ready = |node: &SimNode| node.core().is_some_and(|core| core.status().is_ready);
        while !self.world().machines.iter().filter(|node| !node.is_retired()).all(is_ready) {
            self.wipe_halted().await?;
        }
        Some(())
    }

    pub(super) async fn restart_group(&mut self, names: &[String]) {
        self.close_group(names).await;
        self.start_again(names);
    }

    /// Closes the replicas in `names` permanently. If any of them keeps its vote, restarts them
    /// all.
    ///
    /// If `is_strict` and enough standbys exist, a replica that keeps its vote fails the run.
    /// Returns `Some` only if several voters have handed their votes over.
    async fn retire_group(&mut self, names: &[String], is_strict: bool) -> Option<()> {
        let list = self.list().await?;
        let count = |role, is_closing| {
            let members = list.members.iter().filter(|member| member.role == role);
            members.filter(|member| names.contains(&member.name) == is_closing).count()
        };
        let voters = count(MemberRole::Voter, true);
        let must_hand_over = is_strict && count(MemberRole::Standby, false) >= voters;
        let has_slow_disks = self.rng.chance(500_000);
        if has_slow_disks {
            self.cluster.record_rare_path(RarePath::SlowDeployment);
            self.delay_syncs(self.plan.election / 4);
        }
        self.close_group(names).await;
        if has_slow_disks {
            self.delay_syncs(Duration::ZERO);
        }

        // Wait up to one election timeout, because the other members may learn of the last change
        // late. This is too short for the autopilot to demote a silent voter, so it cannot hide a
        // failed hand-over.
        let until = self.cluster.clock().now() + self.plan.election;
        while !has_handed_over(&self.world(), names, is_strict) {
            if self.cluster.clock().now() > until {
                if must_hand_over {
                    self.cluster.fail(format!("invariant 19: one of {names:?} has kept its vote"));
                }
                self.start_again(names);
                return None;
            }
            self.cluster.clock().sleep(self.plan.election / 50).await;
        }
        if voters <= 1 {
            return None;
        }
        self.cluster.record_rare_path(RarePath::VotesHandedOver);
        Some(())
    }

    /// Makes the syncs of each machine take up to `longest` more, and at least half of that.
    fn delay_syncs(&mut self, longest: Duration) {
        for node in self.cluster.shared.world.lock().machines.iter_mut() {
            node.disk_delay = self.rng.duration(longest / 2, longest);
        }
    }

    /// Closes replicas at the same time, or at random intervals, and waits until all have ended.
    async fn close_group(&mut self, names: &[String]) {
        self.set_activity(&format!("closes {names:?}"));
        let election = self.plan.election;
        // Counts the members that are still closing: each task holds a clone of this `Arc` until
        // its member has stopped.
        let closing = Arc::new(());
        let spread = [Duration::ZERO, election / 20, election][self.rng.position(3)];
        for name in names {
            let cluster = self.cluster.clone();
            let name = name.clone();
            let closing = Arc::clone(&closing);
            self.cluster.spawn(async move {
                if cluster.clone().close(&name, election * CLOSE_ELECTIONS).await.is_err() {
                    // A member that is down cannot close, so switch its machine off.
                    let _ = cluster.switch_off(&name);
                }
                drop(closing);
            });
            self.cluster.clock().sleep(self.rng.duration(Duration::ZERO, spread)).await;
        }
        while Arc::strong_count(&closing) > 1 {
            self.cluster.clock().sleep(election / 50).await;
        }
    }

    fn start_again(&self, names: &[String]) {
        self.set_activity(&format!("starts {names:?} again"));
        for name in names {
            // Ignore the error: `repair` handles a member that cannot start.
            let _ = self.cluster.start(name);
        }
    }
}

/// Returns whether the faults have ended, and none of their effects remains.
fn is_calm(world: &World) -> bool {
    let has_faults =
        world.faults.is_enabled || world.machines.has_full_disk() || !world.is_unblocked();
    !has_faults && world.cx.now >= world.faults.delayed_until
}

/// Returns whether no member in `names` is a voter, and the other members have a quorum.
fn has_handed_over(world: &World, names: &[String], is_calm: bool) -> bool {
    let Some(members) = world.machines.newest().map(|core| core.machine().members()) else {
        return false;
    };
    members.iter().all(|member| member.learner || !names.contains(&member.name))
        && (is_calm || (is_idle(world) && world.machines.has_quorum_of(|node| !node.is_corrupt)))
}
