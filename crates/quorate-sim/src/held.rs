//! Checks what clients with leases hold and observe: locks, elections, queues and so on.
//!
//! Most of it is compared with the replayed log. Whether two clients rely on the same lock at the
//! same time depends on the clocks of their members, so that is checked here.

mod guard;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

pub(super) use self::guard::{Guard, QueueGuard};
use super::check::barrier::{self, Round, Rounds};
use super::check::election::{Observations, ObservedLeader};
use super::check::lease::{LeaseChecker, Leases, Until};
use super::check::lock::{HoldMode, QueueName, WaitQueues};
use super::check::model::Model;
use super::check::queue::{Item, Queues};
use super::check::replay::SharedReplay;
use super::cluster::Cluster;
use super::failure::Failure;
use super::local_clock::system_time;
use super::node::Node;
use super::rare_paths::RarePath;
use super::rng::SimRng;
use quorate::internals::{Instant, MvccReader, RaftRole, Replica, StoreInternals};
use quorate::{Index, KeyRange, LeaseId, NodeId, Revision, Store, Term};

/// The prefixes of all entries in wait queues. No other keys have these prefixes.
const WAIT_QUEUES: [&str; 4] = ["k/lines/", "k/seats/", "k/stocks/", "k/permits/"];

/// The checks that all clients with leases share. Cheap to clone.
#[derive(Clone)]
pub(super) struct HolderChecks {
    cluster: Cluster,
    replay: SharedReplay,
    pub(super) leases: Arc<Mutex<Leases>>,
    records: Arc<Mutex<HolderRecords>>,
}

/// What clients hold and observe.
#[derive(Default)]
pub(super) struct HolderRecords {
    pub(super) wait_queues: WaitQueues,
    pub(super) queues: Queues,
    /// The states that each observer of an election has returned, by the number of its client.
    pub(super) observers: BTreeMap<u64, Observations>,
    rounds: Rounds,
    guards: Vec<HeldGuard>,
    /// The numbers of leases and locks that clients have held so far.
    counts: (u64, u64),
}

/// A guard that a client holds or has held.
struct HeldGuard {
    name: QueueName,
    mode: HoldMode,
    holder: Holding,
    guard: Weak<dyn Guard>,
}

/// The process of a member through which a client holds something, and the lease for it.
#[derive(Clone, Copy)]
pub(super) struct Holding {
    pub(super) boot: Boot,
    pub(super) lease: LeaseId,
}

/// Identifies one process of a member. Each restart of the member starts another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Boot {
    pub(super) node: NodeId,
    place: usize,
    life: u64,
}

impl HolderChecks {
    /// Creates the records of a cluster whose clients have no leases yet.
    ///
    /// `loose` means that the clocks are worse than deadlines allow for.
    pub(super) fn new(cluster: &Cluster, replay: &SharedReplay, loose: bool) -> Self {
        let leases = Arc::<Mutex<Leases>>::default();
        leases.lock().loose(loose);
        let mut world = cluster.shared.world.lock();
        world.add_checker(Box::new(LeaseChecker(Arc::clone(&leases))));
        world.meet_members();
        drop(world);
        let (cluster, replay) = (cluster.clone(), Arc::clone(replay));
        Self { cluster, replay, leases, records: Arc::default() }
    }

    /// Calls `check` with the records and the replayed log. An error is a violation, which fails
    /// the run.
    pub(super) fn check<T: Default>(
        &self,
        check: impl FnOnce(&mut HolderRecords, &Model) -> Result<T, String>,
    ) -> T {
        let checked = check(&mut self.records.lock(), &self.replay.lock().model);
        checked.unwrap_or_else(|what| {
            self.cluster.fail(what);
            T::default()
        })
    }

    /// Calls `record` with the records.
    pub(super) fn record<T>(&self, record: impl FnOnce(&mut HolderRecords) -> T) -> T {
        record(&mut self.records.lock())
    }

    /// Returns the numbers of leases and locks that clients have held so far.
    pub(super) fn counts(&self) -> (u64, u64) {
        self.record(|records| records.counts)
    }

    /// Returns the newest revision that any member has applied.
    pub(super) fn newest(&self) -> Revision {
        self.replay.lock().model.revision()
    }

    /// Records that a client of this member received a lease.
    pub(super) fn granted(&self, boot: Boot, lease: LeaseId, ttl: Duration, until: Until) {
        self.record(|records| records.counts.0 += 1);
        let (applied, term) = self.cluster.applied(boot);
        let mut leases = self.leases.lock();
        leases.begin(lease, ttl, applied, term);
        leases.claim(boot.node, lease, until);
    }

    // ---- guards

    /// Checks and records that a client acquired a lock, a permit or a leadership.
    pub(super) fn acquired(
        &self,
        name: &QueueName,
        mode: HoldMode,
        key: &[u8],
        holder: Holding,
        guard: &Arc<dyn Guard>,
    ) {
        let is_excused = self.leases.lock().is_excused(holder.lease);
        self.check(|records, model| {
            records.counts.1 += 1;
            records.wait_queues.acquired(model, name, mode, key, guard.token(), is_excused)
        });
        self.relies(name, mode, holder, guard);
    }

    /// Checks and records that a client resumed a leadership. `since` was the newest revision when
    /// the client made the call.
    pub(super) fn resumed(
        &self,
        name: &QueueName,
        key: &[u8],
        holder: Holding,
        since: Revision,
        guard: &Arc<dyn Guard>,
    ) {
        self.check(|_, model| WaitQueues::resumed(model, name, key, guard.token(), since));
        self.relies(name, HoldMode::Exclusive, holder, guard);
    }

    /// Checks and records that a client claimed an item. Two clients never rely on the same item.
    pub(super) fn claimed(
        &self,
        item: &Item,
        since: Revision,
        holder: Holding,
        claim: &Arc<dyn Guard>,
    ) {
        let is_again = self.check(|_, model| {
            Queues::claimed(model, item, claim.token(), since)?;
            Ok(Queues::is_claimed_again(model, item, claim.token()))
        });
        if is_again {
            self.cluster.reached(RarePath::ClaimedAgain);
        }
        let name = QueueName::of(&item.queue, '#', item.revision);
        self.relies(&name, HoldMode::Exclusive, holder, claim);
    }

    /// Checks and records that a client entered a double barrier for `count` participants.
    pub(super) fn entered(
        &self,
        name: &Bytes,
        count: usize,
        holder: Holding,
        guard: &Arc<dyn Guard>,
    ) -> Option<Round> {
        let round = self.check(|records, model| {
            records.rounds.entered(model, name, count, guard.token()).map(Some)
        })?;
        self.relies(
            &QueueName::of(&round.name, '@', round.opened_at),
            HoldMode::Shared,
            holder,
            guard,
        );
        Some(round)
    }

    /// Checks that all participants have left a double barrier, and that none of them still relies
    /// on it.
    pub(super) fn left(&self, round: &Round) {
        let relying = self.relying().remove(&QueueName::of(&round.name, '@', round.opened_at));
        self.check(|_, model| match (barrier::still_in(model, round), relying) {
            (None, None) => Ok(()),
            (still, relying) => Err(format!(
                "REC-38: a client left {round:?}, but {still:?} has not left, or {relying:?} rely \
                 on it"
            )),
        });
    }

    /// Records a new guard, and checks that it conflicts with no other guard.
    fn relies(&self, name: &QueueName, mode: HoldMode, holder: Holding, guard: &Arc<dyn Guard>) {
        let (name, guard) = (name.clone(), Arc::downgrade(guard));
        self.record(|records| records.guards.push(HeldGuard { name, mode, holder, guard }));
        self.check_conflicts();
    }

    /// Checks that guards that clients rely on now do not conflict, each by its member's clock.
    ///
    /// Guards are exempt if their lease may have been revoked, or if the clocks are unreliable.
    pub(super) fn check_conflicts(&self) {
        for (name, all) in &self.relying() {
            let modes: Vec<HoldMode> = all.iter().map(|(_, mode)| *mode).collect();
            if !HoldMode::may_all_hold(&modes) {
                let text = format!("REC-7: conflicting guards of {name:?} are valid: {all:?}");
                self.cluster.fail(text);
            }
        }
    }

    /// Checks that no other client relies on `name` now if this client does so until `until`.
    pub(super) fn check_alone(&self, name: &QueueName, holder: Holding, until: std::time::Instant) {
        let now = system_time(self.cluster.own_time(holder.boot));
        let lease = holder.lease;
        if until <= now || self.leases.lock().is_excused(lease) {
            return;
        }
        if let Some(others) = self.relying().get(name) {
            let text = format!("REC-7: {name:?} belongs to {lease}, but {others:?} rely on it");
            self.cluster.fail(text);
        }
    }

    /// Returns the tokens of all guards that clients rely on now. Also checks that each guard is
    /// either valid or lost.
    fn relying(&self) -> BTreeMap<QueueName, Vec<(Revision, HoldMode)>> {
        let mut relying: BTreeMap<QueueName, Vec<(Revision, HoldMode)>> = BTreeMap::new();
        let mut records = self.records.lock();
        records.guards.retain(|held| held.guard.strong_count() > 0);
        for HeldGuard { name, mode, holder: Holding { boot, lease }, guard } in &records.guards {
            let Some(guard) = guard.upgrade() else { continue };
            let is_valid = guard.valid_until() > system_time(self.cluster.own_time(*boot));
            if is_valid == guard.is_lost() {
                self.cluster.fail(format!("REC-14: {guard:?} must be either valid or lost"));
            }
            if is_valid && !self.leases.lock().is_excused(*lease) {
                relying.entry(name.clone()).or_default().push((guard.token(), *mode));
            }
        }
        relying
    }

    // ---- other observations

    /// Checks that a barrier was not held at some revision from `since` on.
    pub(super) fn was_absent(&self, name: &[u8], since: Revision) {
        self.check(|_, model| {
            let newest = model.revision();
            if barrier::was_absent(model, name, since..=newest) {
                return Ok(());
            }
            let name = name.escape_ascii();
            Err(format!("REC-37: {name} was held at every revision from {since} to {newest}"))
        });
    }

    /// Returns a violation if an observer of this election has not seen its current state yet.
    pub(super) fn unseen(&self, directory: &[u8], leader: &ObservedLeader) -> Option<String> {
        self.record(|records| {
            let mut observers = records.observers.iter();
            let (client, seen) = observers.find(|(_, seen)| seen.lacks(directory, leader))?;
            Some(format!("REC-23: observer {client} has not seen {leader:?} yet: {seen:?}"))
        })
    }

    /// Returns a key that is in a wait queue at the newest revision.
    pub(super) fn waiting(&self) -> Option<String> {
        let model = &self.replay.lock().model;
        let mut waiting = WAIT_QUEUES.iter().filter_map(|queue| {
            let first = model.live(&KeyRange::prefix(*queue), model.revision()).next();
            first.map(|kv| kv.key.escape_ascii().to_string())
        });
        waiting.next()
    }

    /// Checks at the end of a run everything that could not be decided before.
    pub(super) fn check_end(&self) -> Result<(), Failure> {
        // Without a quorum, the queues could not be emptied.
        let has_quorum = self.cluster.has_quorum();
        self.check(|records, model| {
            records.wait_queues.check_end(model)?;
            records.queues.check_end(model, has_quorum)?;
            records.observers.values().try_for_each(|seen| seen.check(model))
        });
        let outlived = self.leases.lock().outlived();
        (0..outlived).for_each(|_| self.cluster.reached(RarePath::LeaseOutlivesLeader));
        self.cluster.failure().map_or(Ok(()), Err)
    }
}

/// Returns the revision that a member has applied. Later reads from it return no older state.
pub(super) fn seen_by(store: &Store) -> Revision {
    store.node().reader().map(MvccReader::revision).unwrap_or_default()
}

/// Methods for clients with leases.
impl Cluster {
    /// Returns the current process of a member, or `None` if the member is not running.
    pub(super) fn boot(&self, name: &str) -> Option<Boot> {
        let world = self.shared.world.lock();
        let place = world.nodes.iter().position(|node| node.name == name)?;
        let node = world.nodes.get(place).filter(|node| node.running().is_some())?;
        Some(Boot { node: node.id, place, life: node.life })
    }

    /// Returns the time of the member's own clock.
    pub(super) fn own_time(&self, boot: Boot) -> Instant {
        self.shared.world.lock().local_now(boot.place)
    }

    /// Returns whether this process is still running.
    pub(super) fn is_running(&self, boot: Boot) -> bool {
        self.shared.world.lock().is_life(boot.place, boot.life)
    }

    /// Returns whether the member's process is paused, or was paused during the last `span`.
    pub(super) fn was_paused(&self, boot: Boot, span: Duration) -> bool {
        let world = self.shared.world.lock();
        let paused = world.nodes.get(boot.place).map(|node| node.paused_until);
        Instant::from_nanos(paused.unwrap_or_default()).after(span)
            >= Instant::from_nanos(world.now())
    }

    fn applied(&self, boot: Boot) -> (Index, Term) {
        let world = self.shared.world.lock();
        let replica = world.nodes.get(boot.place).and_then(Node::replica);
        replica.map_or(<(Index, Term)>::default(), |replica| replica.machine().applied())
    }

    /// Advances the clock of each member by a random time, because the clocks of real machines have
    /// different start times too. Must be called before anything happens in the cluster.
    pub(super) fn set_zeros(&self, rng: &mut SimRng) {
        let mut world = self.shared.world.lock();
        let now = world.now();
        for place in 0..world.nodes.len() {
            let ahead = rng.span(Duration::ZERO, Duration::from_secs(1_000));
            if let Some(node) = world.nodes.get_mut(place) {
                node.clock.jump(now, ahead);
            }
            world.turn_soon(place);
        }
    }

    /// Returns the leases that the leader knows, and their remaining TTLs as the leader counts
    /// them.
    pub(super) fn leases_left(&self) -> Vec<(LeaseId, Duration)> {
        let world = self.shared.world.lock();
        let mut replicas = world.nodes.iter().filter_map(Node::replica);
        let leads = |replica: &&Replica| replica.status().role == RaftRole::Leader;
        let Some(leader) = replicas.find(leads) else { return Vec::new() };
        let left = |lease| Some((lease, leader.lease_info(lease, b"")?.remaining_ttl));
        leader.machine().leases().ids_by_expiry().filter_map(left).collect()
    }

    /// Returns the number of snapshots that a member has installed since it was opened.
    pub(super) fn installs(&self, name: &str) -> u64 {
        let world = self.shared.world.lock();
        let node = world.nodes.iter().find(|node| node.name == name);
        node.and_then(Node::replica).map_or(0, |replica| replica.counters().installed_snapshots)
    }

    /// Returns the name of a running member that still has this lease.
    pub(super) fn who_has(&self, lease: LeaseId) -> Option<String> {
        let world = self.shared.world.lock();
        let has = |node: &&Node| {
            node.replica().is_some_and(|it| it.machine().leases().get(lease).is_some())
        };
        world.nodes.iter().find(has).map(|node| node.name.clone())
    }
}
