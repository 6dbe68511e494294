//! The builder of simulated clusters.

use std::fmt;
use std::sync::Arc;

use super::Cluster;
use super::backup;
use crate::faults::Faults;
use crate::rng::{Seed, SimRng};
use crate::simulation::Simulation;
use crate::world::World;
use crate::world::machines::Configure;
use quorate::internals::{ErrorInternals, MAX_CHANGES};
use quorate::{Config, Error, Result};

/// The default number of members.
const DEFAULT_MEMBERS: usize = 3;

/// The maximum number of members.
const MAX_MEMBERS: usize = 16;

/// Builds a simulated [`Cluster`].
///
/// ```
/// use quorate_sim::{Builder, Faults, Seed};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Builder::new(Seed::new(7))
///     .members(5)
///     .config(|config| config.snapshot_count(100))
///     .faults(Faults::none().loss(10_000))
///     .replay("SEED=7 cargo test --test scheduler")
///     .build()?;
/// assert_eq!(cluster.names(), ["a", "b", "c", "d", "e"]);
/// # Ok(())
/// # }
/// ```
#[must_use]
pub struct Builder {
    seed: Seed,
    members: usize,
    faults: Faults,
    replay: Option<String>,
    config: Configure,
    max_changes: usize,
    pub(crate) backup: Option<Vec<u8>>,
}

impl Builder {
    /// Creates a builder for a cluster of three members without faults.
    pub fn new(seed: Seed) -> Self {
        Self {
            seed,
            members: DEFAULT_MEMBERS,
            faults: Faults::none(),
            replay: None,
            config: Box::new(|config| config),
            max_changes: MAX_CHANGES,
            backup: None,
        }
    }

    /// Sets the number of founders, from 1 to 16. Their names and addresses are `a`, `b` and so on.
    pub fn members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// Sets the faults that occur from the start.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.faults = faults;
        self
    }

    /// Sets the command that repeats this run. A [`Failure`](crate::Failure) prints it as its last
    /// line.
    pub fn replay(mut self, command: impl Into<String>) -> Self {
        self.replay = Some(command.into());
        self
    }

    /// Changes the configuration of each member, including members that join later.
    ///
    /// The files remain on simulated disks.
    pub fn config(mut self, change: impl Fn(Config) -> Config + Send + 'static) -> Self {
        self.config = Box::new(change);
        self
    }

    /// Lowers the maximum number of changes in one log entry, so that small commands also need
    /// several entries.
    pub(crate) fn max_changes(mut self, count: usize) -> Self {
        self.max_changes = count;
        self
    }

    /// Lowers the maximum number of changes in one log entry for 75% of the seeds.
    pub(crate) fn draw_max_changes(self) -> Self {
        let drawn = SimRng::for_component(self.seed, "max changes").position(4);
        self.max_changes([2, 3, 10].get(drawn).copied().unwrap_or(MAX_CHANGES))
    }

    /// Builds the cluster and opens its members. The simulated time starts at zero.
    ///
    /// # Errors
    ///
    /// [`is_config`](Error::is_config) if the number of members or a setting is invalid.
    pub fn build(self) -> Result<Cluster> {
        let Self { seed, members, faults, replay, config, max_changes, backup } = self;
        if !(1..=MAX_MEMBERS).contains(&members) {
            let text = format!("invalid number of members: {members} (1 to {MAX_MEMBERS})");
            return Err(Error::config(text));
        }
        let names: Vec<String> = ('a'..='z').take(members).map(String::from).collect();
        let mut world = World::new(seed, faults.clone(), config);
        for name in &names {
            let listed = names.iter().map(|name| (name.clone(), name.clone()));
            let member_config = Config::new(name, format!("/{name}")).initial_cluster(listed);
            let member_config = (world.configure)(member_config);
            member_config.validate()?;
            let member_config = if backup.is_some() {
                member_config.initial_backup(backup::PATH)
            } else {
                member_config
            };
            world.add_machine(member_config, name.clone())?;
        }
        world.replay = replay;
        world.max_changes = max_changes;
        for (node, file) in world.nodes.iter().zip(backup.iter().cycle()) {
            let provided = backup::write_backup(&node.disk, file);
            provided.map_err(|error| Error::io("cannot write the backup", error))?;
        }
        for checker in crate::check::protocol_checkers() {
            world.add_checker(checker);
        }
        let shared = Arc::new(Simulation::new(world));
        {
            let mut world = shared.world.lock();
            world.runtime = Some(Arc::<Simulation>::downgrade(&shared));
            for position in 0..members {
                world.open(position);
            }
            world.inject_faults(faults);
        }
        Ok(Cluster { shared })
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("seed", &self.seed)
            .field("members", &self.members)
            .field("faults", &self.faults)
            .finish_non_exhaustive()
    }
}
