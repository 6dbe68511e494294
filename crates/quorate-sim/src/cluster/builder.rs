//! The builder of simulated clusters.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::Cluster;
use super::backup;
use crate::faults::Faults;
use crate::rng::{Seed, SimRng};
use crate::simulation::Simulation;
use crate::world::World;
use crate::world::machines::{Configure, Machines};
use quorate::internals::{
    ConfState, ErrorInternals, Genesis, InitialData, MachineLimits, Member, MemberIdentity,
    MemberPlan, OldFiles, SecretSeed, Settings, SnapshotMetadata,
};
use quorate::{ClusterId, Config, Error, ErrorKind, FormatRange, Index, Result, Term};

/// The default number of members.
const DEFAULT_MEMBERS: usize = 3;

/// The maximum number of members.
const MAX_MEMBERS: usize = 16;

/// The log index of the initial state, if the builder creates an already bootstrapped cluster.
pub const GENESIS_INDEX: u64 = 2;

/// Builds a simulated [`Cluster`].
///
/// By default, the cluster is already bootstrapped: all members are voters, but there is no leader
/// yet. Use [`unbootstrapped`](Self::unbootstrapped) to start with empty disks instead. The only
/// [seed](Config::seeds) of each member is a name that resolves to all machines, and
/// [`voters`](Config::voters) is set to the number of members.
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
    priorities: BTreeMap<String, u8>,
    limits: MachineLimits,
    is_founded: bool,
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
            priorities: BTreeMap::new(),
            limits: MachineLimits::default(),
            is_founded: true,
            backup: None,
        }
    }

    /// Sets the number of members, from 1 to 16. Their names and addresses are `a`, `b` and so on.
    pub fn members(mut self, count: usize) -> Self {
        self.members = count;
        self
    }

    /// Starts the replicas with empty disks.
    ///
    /// The replicas search for a cluster until one of them [bootstraps](Cluster::bootstrap) it.
    ///
    /// ```
    /// # use quorate_sim::{Builder, Seed};
    /// let cluster = Builder::new(Seed::new(7)).unbootstrapped().build()?;
    /// cluster.bootstrap("b")?.wait()?;
    /// cluster.store("c")?.put("color", "green").wait()?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn unbootstrapped(mut self) -> Self {
        self.is_founded = false;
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
    /// The members always store their files on simulated disks, regardless of the configuration.
    pub fn config(mut self, change: impl Fn(Config) -> Config + Send + 'static) -> Self {
        self.config = Box::new(change);
        self
    }

    /// Sets the [priority](Config::voter_priority) of one member, which may also join later.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use quorate_sim::{Builder, Seed};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let cluster = Builder::new(Seed::new(7)).voter_priority("c", 1).build()?;
    /// cluster.run_for(Duration::from_secs(20))?;
    /// assert_eq!(cluster.leader().as_deref(), Some("c"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn voter_priority(mut self, member: impl Into<String>, priority: u8) -> Self {
        self.priorities.insert(member.into(), priority);
        self
    }

    /// Lowers the maximum number of changes in one log entry.
    ///
    /// With a low limit, even small commands need several entries.
    #[cfg(feature = "selftest")]
    #[doc(hidden)]
    pub fn max_changes(mut self, count: usize) -> Self {
        self.limits.max_changes = count;
        self
    }

    /// Lowers the maximum number of origins (senders of writes) that the cluster tracks, so that
    /// even a few clients evict each other's origins.
    #[cfg(feature = "selftest")]
    #[doc(hidden)]
    pub fn max_origins(mut self, count: usize) -> Self {
        self.limits.max_origins = count;
        self
    }

    /// Lowers the maximum number of changes in one log entry for 75% of the seeds.
    #[cfg(feature = "selftest")]
    pub(crate) fn draw_max_changes(self) -> Self {
        let drawn = SimRng::for_component(self.seed, "max changes").position(4);
        self.max_changes([2, 3, 10, quorate::internals::MAX_CHANGES][drawn])
    }

    /// Builds the cluster and opens its members. The simulated time starts at zero.
    ///
    /// # Errors
    ///
    /// [`Config`](quorate::ErrorKind::Config) if the number of members or a setting is invalid.
    pub fn build(self) -> Result<Cluster> {
        let Self { seed, members, faults, replay, config, priorities, limits, is_founded, backup } =
            self;
        if !(1..=MAX_MEMBERS).contains(&members) {
            let text = format!("invalid number of members: {members} (1 to {MAX_MEMBERS})");
            return Err(Error::new(ErrorKind::Config, text));
        }

        let configure = Box::new(move |base: Config| {
            let config = config(base.voters(members));
            match priorities.get(&Settings::new(&config).name) {
                Some(priority) => config.voter_priority(*priority),
                None => config,
            }
        });
        let mut world = World::new(seed, faults.clone(), configure);
        world.cx.replay = replay;
        world.settings.machine_limits = limits;
        for name in ('a'..='z').take(members).map(String::from) {
            let config = world.machines.new_config(&name, &name)?;
            world.machines.add(&mut world.cx, config, name)?;
        }
        for checker in crate::check::protocol_checkers() {
            world.checkers.add(checker);
        }

        if let Some(file) = &backup {
            for node in world.machines.iter() {
                backup::write_backup(&node.disk, file)
                    .map_err(|error| Error::io("cannot write the backup", error))?;
            }
            world.machines.has_backup = true;
        }
        if is_founded {
            prepare_directories(&world.machines, seed)?;
        }

        let shared = Arc::new(Simulation::new(world));
        let mut world = shared.world.lock();
        world.runtime = Some(Arc::<Simulation>::downgrade(&shared));
        for position in 0..members {
            world.opener().open(position);
        }
        world.injector().enable(faults);
        drop(world);
        Ok(Cluster { shared })
    }
}

/// Creates a data directory on each machine, for a cluster in which every member is a voter.
fn prepare_directories(machines: &Machines, seed: Seed) -> Result<()> {
    let mut rng = SimRng::for_component(seed, "genesis");
    let secret_seed = SecretSeed(rng.number());
    let identities = (0..)
        .zip(machines.iter())
        .map(|(nth, node)| MemberIdentity { node: node.id, ..secret_seed.identity(nth) });
    let members = identities.clone().zip(machines.iter()).map(|(identity, node)| Member {
        id: identity.node,
        name: node.name.clone(),
        address: node.name.clone(),
        incarnation: Some(identity.incarnation),
        ..Member::default()
    });
    let mut voters: Vec<_> = machines.iter().map(|node| node.id).collect();
    voters.sort_unstable();
    let conf = ConfState { voters, ..ConfState::default() };
    let genesis = Genesis {
        // Machines with the next release upgrade a cluster that this release has created.
        format: machines[0].settings.agreed_formats.newest().min(FormatRange::SUPPORTED.newest()),
        cluster: ClusterId::new(rng.number() | 1),
        members: members.collect(),
        metadata: SnapshotMetadata { index: Index::new(GENESIS_INDEX), term: Term::new(1), conf },
        target_voters: machines[0].settings.voters,
        secret: rng.number(),
    };

    for (identity, node) in identities.zip(machines.iter()) {
        let genesis = genesis.clone();
        let backup = machines.has_backup.then(|| backup::PATH.into());
        let data = InitialData { backup, ..InitialData::default() };
        let plan = MemberPlan { identity, genesis, data, old_files: OldFiles::None };
        quorate::internals::create(&node.config, &plan)?;
    }
    Ok(())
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
