//! A cluster in which one member has a chosen role, and which counts the moves of the roles.

use std::ops::Deref;
use std::time::Duration;

use tracing::Level;
use tracing::subscriber::DefaultGuard;

use super::table::variable;
use super::{Direction, MS, Priority, Role, SECOND, Sickness};
use quorate::Config;
use quorate::NodeId;
use quorate::internals::Core;
use quorate_sim::{Builder, Cluster, Failure, Faults, Seed};

/// The duration of a sync on a healthy disk.
const HEALTHY_SYNC: Duration = MS;

/// The interval at which the roles and the conditions of a test are examined.
const STEP: Duration = Duration::from_millis(50);

const STANDBY: &str = "d";

/// How often the roles have moved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Moves {
    /// The same member counts again when it is elected in another term.
    pub(super) leader: u32,
    pub(super) voters: u32,
}

/// The Raft leader's term, and the voters that it knows.
#[derive(Default)]
struct SeenRoles {
    term: u64,
    voters: Vec<NodeId>,
}

/// Three voters with a round trip of 2 ms, and a standby if the subject is one.
pub(super) struct Testbed {
    cluster: Cluster,
    /// The member that a case is about.
    pub(super) subject: String,
    seen: SeenRoles,
    /// The moves since the subject has got its role.
    pub(super) moves: Moves,
    _log: Option<DefaultGuard>,
}

impl Deref for Testbed {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Testbed {
    /// Returns a cluster in which the subject has `role`.
    ///
    /// A preferred follower or standby has just started, so that it has not got more yet. No
    /// leadership is transferred explicitly, because that would disable the priorities (MEM-62).
    pub(super) fn new(seed: u64, role: Role, priority: Priority) -> Result<Self, Failure> {
        Self::with_config(seed, role, priority, |config| config)
    }

    pub(super) fn with_config(
        seed: u64,
        role: Role,
        priority: Priority,
        change: fn(Config) -> Config,
    ) -> Result<Self, Failure> {
        let is_preferred = priority == Priority::Preferred;
        let show = variable("QUORATE_TEST_SHOW");
        let log = show.is_some().then(show_log);
        let builder = Builder::new(Seed::new(seed))
            .config(change)
            .faults(Faults::none().delay(MS * 9 / 10..MS * 11 / 10))
            .voter_priority(STANDBY, is_preferred.into());
        let cluster = builder.build().unwrap();
        if show.is_some_and(|show| show == "trace") {
            cluster.shared.world.lock().cx.trace.keep_all();
        }
        let subject = cluster.wait_for_leader()?;
        let seen = SeenRoles::default();
        let mut bed = Self { cluster, subject, seen, moves: Moves::default(), _log: log };
        bed.run(SECOND)?;

        if role == Role::Standby {
            bed.subject = STANDBY.to_owned();
            bed.join(STANDBY, STANDBY).unwrap();
        } else if is_preferred {
            bed.subject = bed.other(Role::Follower);
            bed.block_on(bed.cluster.clone().close(bed.subject.clone(), SECOND * 10))?.unwrap();
            bed.configure(&bed.subject, |config| config.voter_priority(1)).unwrap();
            bed.start(&bed.subject).unwrap();
        } else if role == Role::Follower {
            bed.subject = bed.other(Role::Follower);
        }
        bed.set_all_syncs(HEALTHY_SYNC);
        let has_role = |bed: &Self| {
            let is_ready = bed.inspect(&bed.subject, |core| core.status().is_ready);
            is_ready == Some(true) && bed.role_of(&bed.subject) == role
        };
        if bed.time_until(SECOND * 60, has_role)?.is_none() {
            bed.fail(format!("the healthy member {} does not become a {role}", bed.subject));
        }
        bed.run(SECOND)?;
        bed.moves = Moves::default();
        Ok(bed)
    }

    pub(super) fn run(&mut self, duration: Duration) -> Result<(), Failure> {
        self.time_until(duration, |_| false).map(drop)
    }

    /// Runs until a condition holds, and returns how long that took, or `None` after `limit`.
    pub(super) fn time_until(
        &mut self,
        limit: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<Option<Duration>, Failure> {
        let began = self.clock().now();
        loop {
            let now = self.clock().now();
            if holds(self) {
                return Ok(Some(now - began));
            }
            if now - began >= limit {
                return Ok(None);
            }
            let _span = tracing::info_span!("at", ms = now.as_millis()).entered();
            let result = self.run_for(STEP);
            for line in self.shared.world.lock().cx.trace.take_lines() {
                println!("{line}");
            }
            result?;
            self.count_moves();
        }
    }

    fn count_moves(&mut self) {
        let Some(leader) = self.leader() else { return };
        let read = |core: &Core| (core.status().raft.term.get(), core.machine().conf().clone());
        let (term, conf) = self.inspect(&leader, read).unwrap();
        if term > self.seen.term {
            tracing::info!(leader, term, "the Raft leader has changed");
            self.moves.leader += 1;
            self.seen.term = term;
        }
        if term == self.seen.term
            && conf.voters_outgoing.is_empty()
            && conf.voters != self.seen.voters
        {
            self.moves.voters += 1;
            self.seen.voters = conf.voters;
        }
    }

    /// Makes the subject sick.
    pub(super) fn infect(&self, sickness: Sickness) {
        tracing::info!(member = self.subject, "the member becomes sick: {sickness}");
        let subject = &self.subject;
        match sickness {
            Sickness::SlowSyncs(time) => self.set_syncs(subject, time),
            Sickness::Delay(time) => {
                for other in self.others() {
                    self.set_delay(subject, &other, time);
                }
            }
            Sickness::Loss { percent } => {
                let own = self.position(subject).unwrap();
                for other in self.others() {
                    let other = self.position(&other).unwrap();
                    let network = &mut self.shared.world.lock().network;
                    network.lose(own, other, percent * 10_000);
                    network.lose(other, own, percent * 10_000);
                }
            }
            Sickness::LargeLoss { max_bytes } => {
                self.limit_envelope_size(subject, max_bytes).unwrap();
            }
            Sickness::Cut(peer, direction) => {
                let peer = self.other(peer);
                if direction != Direction::Incoming {
                    self.cut(subject, &peer).unwrap();
                }
                if direction != Direction::Outgoing {
                    self.cut(&peer, subject).unwrap();
                }
            }
        }
    }

    pub(super) fn cure(&self) {
        tracing::info!(member = self.subject, "the member recovers");
        self.heal();
        self.set_all_syncs(HEALTHY_SYNC);
    }

    pub(super) fn set_all_syncs(&self, time: Duration) {
        for name in self.names() {
            self.set_syncs(&name, time);
        }
    }

    fn set_syncs(&self, name: &str, time: Duration) {
        self.with_machine(name, |node| node.disk_delay = time).unwrap();
    }

    /// Adds a delay to each direction of the link between two members.
    pub(super) fn set_delay(&self, one: &str, other: &str, delay: Duration) {
        let one = self.position(one).unwrap();
        let other = self.position(other).unwrap();
        let network = &mut self.shared.world.lock().network;
        network.slow(one, other, delay);
        network.slow(other, one, delay);
    }

    /// Returns all members except the subject.
    pub(super) fn others(&self) -> Vec<String> {
        self.names().into_iter().filter(|name| *name != self.subject).collect()
    }

    /// Returns a member with `role` that is not the subject.
    pub(super) fn other(&self, role: Role) -> String {
        self.others().into_iter().find(|name| self.role_of(name) == role).unwrap()
    }

    pub(super) fn role_of(&self, name: &str) -> Role {
        if self.leader().is_some_and(|leader| leader == name) {
            Role::Leader
        } else if self.seen.voters.contains(&self.id(name).unwrap()) {
            Role::Follower
        } else {
            Role::Standby
        }
    }

    /// Inspects a member, or returns `None` if it is down.
    pub(super) fn inspect<T>(&self, name: &str, inspect: impl FnOnce(&Core) -> T) -> Option<T> {
        self.with_machine(name, |node| node.core().map(inspect)).unwrap()
    }
}

impl Drop for Testbed {
    /// Ends the callers, which never return.
    fn drop(&mut self) {
        self.shared.tasks.clear();
    }
}

/// Prints the log events of this thread until the guard is dropped.
fn show_log() -> DefaultGuard {
    let subscriber = tracing_subscriber::fmt()
        .with_test_writer()
        .with_max_level(Level::DEBUG)
        .with_ansi(false)
        .without_time();
    tracing::subscriber::set_default(subscriber.finish())
}
