//! Upgrades the machines of a run to the next release, one at a time, and rolls some of them back.
//!
//! ```text
//!   max_format holds the format     the limit is removed       the faults have ended
//!   upgrades and many rollbacks  │  a few rollbacks, at the  │  all machines get the
//!                                │  raise or after it        │  next release
//! ```
//!
//! Replicas that join meanwhile start with either release. The hour before the rise takes up to two
//! election timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{MEMBER_CHANGE_ELECTIONS, RECOVERY_ELECTIONS, RunSettings};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::node::SimNode;
use crate::rng::SimRng;
use crate::world::World;
use quorate::internals::{
    Core, Member, NEXT_RELEASE, TRIAL_FORMAT, has_served, with_formats, with_rise_minute,
};
use quorate::{Config, FormatRange};

/// The value of `max_format` that allows every format.
const NO_LIMIT: u8 = u8::MAX;

/// How often per election timeout `approach_raise` checks whether the format is about to rise.
const POLLS_PER_ELECTION: u32 = 50;

/// The task that installs the releases. See the module documentation.
pub(super) struct Rollout {
    cluster: Cluster,
    rng: SimRng,
    election: Duration,
    /// The longest pause between two steps.
    pause: Duration,
    /// The time at which the faults end.
    duration: Duration,
    /// The length of a minute before the rise.
    minute: Duration,
}

impl Rollout {
    /// Starts the task. Returns a flag that is set when all machines have the next release.
    pub(super) fn start(
        cluster: &Cluster,
        settings: &RunSettings,
        duration: Duration,
    ) -> Arc<AtomicBool> {
        let members = u32::try_from(settings.members).unwrap_or(u32::MAX);
        let mut rng = SimRng::for_component(cluster.seed(), "rollout");
        let rollout = Self {
            cluster: cluster.clone(),
            minute: rng.duration(Duration::from_nanos(1), settings.election / 30),
            rng,
            election: settings.election,
            pause: (duration / 4 / members).max(settings.heartbeat),
            duration,
        };
        let is_done = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_done);
        cluster.spawn(async move {
            rollout.run().await;
            flag.store(true, Ordering::Relaxed);
        });
        is_done
    }

    async fn run(mut self) {
        let clock = self.cluster.clock();
        let held = FormatRange::SUPPORTED.newest().get();
        let held_until = self.rng.duration(Duration::ZERO, self.duration / 2);
        while clock.now() < held_until {
            if self.rng.chance(300_000) || !self.upgrade_one(held) {
                self.roll_back_one();
            }
            self.rest(self.pause).await;
        }

        if self.rng.chance(500_000) {
            self.upgrade_new_replicas();
        }
        let mut rollbacks = self.rng.below(4);
        while clock.now() < self.duration {
            self.rest(self.pause).await;
            self.upgrade_one(NO_LIMIT);
            if rollbacks > 0 && self.is_complete() {
                rollbacks -= 1;
                self.approach_raise().await;
                self.roll_back_one();
            }
        }

        self.upgrade_new_replicas();
        while !self.is_complete() {
            self.upgrade_one(NO_LIMIT);
            self.rest(self.election / 2).await;
        }
    }

    /// Upgrades a random machine. Returns false if there is none to upgrade now.
    fn upgrade_one(&mut self, max_format: u8) -> bool {
        let mut world = self.cluster.shared.world.lock();
        let has_risen = world.machines.newest().is_some_and(has_risen);
        let is_due = |position: &usize| {
            let node = &world.machines[*position];
            // Upgrade a stranded node (whose release does not support the format) even while
            // crashes are suspended. The operator may be waiting for the node, and the restart
            // loses no state in memory that must be kept.
            let is_stranded =
                node.format_error.is_some() || (has_risen && node.settings.formats != NEXT_RELEASE);
            !is_upgraded(node, max_format) && (is_stranded || !world.faults.suspends_crashes)
        };
        let due: Vec<usize> = (0..world.machines.len()).filter(is_due).collect();
        let Some(&position) = self.rng.pick(&due) else { return false };
        let node = &mut world.machines[position];
        node.set_config(with_rise_minute(node.config.clone(), self.minute));
        world.stopper().install(position, NEXT_RELEASE, max_format);
        true
    }

    fn roll_back_one(&mut self) {
        let mut world = self.cluster.shared.world.lock();
        let position = self.rng.position(world.machines.len());
        let node = &world.machines[position];
        if node.settings.formats == NEXT_RELEASE && node.can_run() && !world.faults.suspends_crashes
        {
            world.stopper().install(position, FormatRange::SUPPORTED, NO_LIMIT);
            world.cx.coverage.hit(RarePath::RolledBack);
        }
    }

    /// Waits until about the moment at which the format rises.
    ///
    /// Waits up to four election timeouts for all members to announce their hour, and then for
    /// a random time of up to about two ticks.
    async fn approach_raise(&mut self) {
        let is_due = |core: &Core| {
            let mut bound =
                core.machine().members().iter().filter(|member| member.incarnation.is_some());
            has_risen(core) || bound.all(has_served)
        };
        for _ in 0..POLLS_PER_ELECTION * 4 {
            let is_near = self.cluster.shared.world.lock().machines.newest().is_some_and(is_due);
            if is_near {
                break;
            }
            self.cluster.clock().sleep(self.election / POLLS_PER_ELECTION).await;
        }
        self.rest(self.election / 10).await;
    }

    /// Makes all replicas that are added from now on start with the next release.
    fn upgrade_new_replicas(&self) {
        let mut world = self.cluster.shared.world.lock();
        let configure = std::mem::replace(&mut world.machines.configure, Box::new(|config| config));
        let minute = self.minute;
        world.machines.configure = Box::new(move |config: Config| {
            let config = with_rise_minute(configure(config), minute);
            with_formats(config, NEXT_RELEASE).max_format(NO_LIMIT)
        });
    }

    fn is_complete(&self) -> bool {
        self.cluster.shared.world.lock().machines.iter().all(|node| is_upgraded(node, NO_LIMIT))
    }

    async fn rest(&mut self, longest: Duration) {
        let duration = self.rng.duration(Duration::ZERO, longest);
        self.cluster.clock().sleep(duration).await;
    }
}

fn is_upgraded(node: &SimNode, max_format: u8) -> bool {
    node.settings.formats == NEXT_RELEASE && node.settings.max_format == Some(max_format)
}

fn has_risen(core: &Core) -> bool {
    core.machine().format() == TRIAL_FORMAT
}

/// Waits until all machines have the next release.
pub(super) fn wait_for_rollout(
    cluster: &Cluster,
    settings: &RunSettings,
    is_done: &AtomicBool,
) -> Result<(), Failure> {
    let bound = settings.election * MEMBER_CHANGE_ELECTIONS + cluster.clock().now();
    if !cluster.run_until(bound, |_| is_done.load(Ordering::Relaxed))? {
        cluster.fail(format!("the upgrade is incomplete {bound:?} after the faults"));
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Checks that the format rises soon, unless a member or a voter is missing.
pub(super) fn check_rise(cluster: &Cluster, settings: &RunSettings) -> Result<(), Failure> {
    let bound = settings.election * RECOVERY_ELECTIONS;
    if !cluster.run_until(bound, |cluster| !is_raise_due(&cluster.shared.world.lock()))? {
        cluster.fail(format!("BST-26: the format has not risen {bound:?} after the upgrade"));
    }
    let is_risen = cluster.shared.world.lock().machines.newest().is_some_and(has_risen);
    if is_risen {
        cluster.record_rare_path(RarePath::FormatRisen);
    }
    cluster.failure().map_or(Ok(()), Err)
}

fn is_raise_due(world: &World) -> bool {
    let Some(newest) = world.machines.newest().filter(|core| !has_risen(core)) else {
        return false;
    };
    let members = newest.machine().members();
    let takes_part = |member: &Member| {
        let core = world.machines.machine_of(member.id).and_then(SimNode::core);
        core.is_some_and(|core| core.inspector().is_member())
    };
    members.voter_count() >= members.target_voters()
        && world.machines.has_quorum()
        && members.iter().filter(|member| member.incarnation.is_some()).all(takes_part)
}
