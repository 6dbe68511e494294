//! Checks what clients with leases hold and observe: locks, elections, queues and so on.
//!
//! Most observations are compared with the replayed log. Whether two clients rely on the same lock
//! at the same time depends on the clocks of their members, so this module checks such conflicts
//! directly.

mod guard;
mod jobs;
mod promises;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

pub(crate) use self::guard::{Guard, QueueGuard};
pub(crate) use self::promises::Grant;
use self::promises::Promises;
use crate::check::barrier::{self, BarrierRound, BarrierRounds};
use crate::check::election::{ObservedLeader, ObserverHistory};
use crate::check::jobs::JobCalls;
use crate::check::lease::{LeaseChecker, Leases, Reliance};
use crate::check::lock::{HoldMode, QueueName, WaitQueues, reserved_prefix};
use crate::check::model::Model;
use crate::check::replay::SharedReplay;
use crate::check::schedules::ScheduleCalls;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::local_clock::system_time;
use crate::node::SimNode;
use crate::rng::SimRng;
use quorate::internals::{Instant, LeaseFilter};
use quorate::{Index, KeyRange, LeaseId, NodeId, Revision, Term};

/// The kinds of primitives whose reserved keys are all entries of wait queues.
const WAIT_QUEUE_KINDS: [&str; 4] = ["lock", "election", "rw-lock", "semaphore"];

/// The checks that all clients with leases share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HolderChecks {
    cluster: Cluster,
    replay: SharedReplay,
    pub(crate) leases: Arc<Mutex<Leases>>,
    records: Arc<Mutex<HolderRecords>>,
}

/// What clients hold and observe.
#[derive(Default)]
pub(crate) struct HolderRecords {
    pub(crate) wait_queues: WaitQueues,
    pub(crate) jobs: JobCalls,
    /// The states that each election observer has returned, keyed by client number.
    pub(crate) observers: BTreeMap<u64, ObserverHistory>,
    pub(crate) schedules: ScheduleCalls,
    /// The nested guards that are never released or dropped, by their locks.
    pub(crate) hanging: BTreeMap<QueueName, Vec<Arc<dyn Guard>>>,
    rounds: BarrierRounds,
    guards: Vec<GuardRecord>,
    promises: Promises,
    counts: HolderCounts,
}

/// The numbers of leases and locks that clients have held so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HolderCounts {
    pub(crate) leases: u64,
    pub(crate) locks: u64,
}

/// A guard that a client holds or has held.
struct GuardRecord {
    grant: Grant,
    guard: Weak<dyn Guard>,
}

/// The lease of a guard, and the member process through which the client holds the guard.
#[derive(Clone, Copy)]
pub(crate) struct LeaseHolder {
    pub(crate) process: ProcessId,
    pub(crate) lease: LeaseId,
}

/// Identifies the process of a client or a member. Each restart of a member starts another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProcessId {
    pub(crate) node: NodeId,
    position: usize,
    generation: u64,
}

impl HolderChecks {
    /// Creates the records of a cluster whose clients have no leases yet.
    ///
    /// `unreliable_clocks` means that clock errors may exceed the safety margin of lease deadlines.
    pub(crate) fn new(cluster: &Cluster, replay: &SharedReplay, unreliable_clocks: bool) -> Self {
        let leases = Arc::<Mutex<Leases>>::default();
        leases.lock().set_unreliable_clocks(unreliable_clocks);
        let mut world = cluster.shared.world.lock();
        world.checkers.add(Box::new(LeaseChecker(Arc::clone(&leases))));
        world.checks().replay_opened();
        drop(world);
        Self {
            cluster: cluster.clone(),
            replay: Arc::clone(replay),
            leases,
            records: Arc::default(),
        }
    }

    /// Calls `check` with the records and the replayed log, and fails the run on an error.
    pub(crate) fn check<T: Default>(
        &self,
        check: impl FnOnce(&mut HolderRecords, &Model) -> Result<T, String>,
    ) -> T {
        let checked = check(&mut self.records.lock(), &self.replay.lock().model);
        checked.unwrap_or_else(|message| {
            self.cluster.fail(message);
            T::default()
        })
    }

    /// Calls `record` with the records.
    pub(crate) fn record<T>(&self, record: impl FnOnce(&mut HolderRecords) -> T) -> T {
        record(&mut self.records.lock())
    }

    /// Returns the numbers of leases and locks that clients have held so far.
    pub(crate) fn counts(&self) -> HolderCounts {
        self.record(|records| records.counts)
    }

    /// Returns the newest revision that any member has applied.
    pub(crate) fn newest(&self) -> Revision {
        self.replay.lock().model.revision()
    }

    /// Returns the leases that were renewed as sessions since the last call.
    pub(crate) fn take_renewed_sessions(&self) -> BTreeSet<LeaseId> {
        std::mem::take(&mut self.replay.lock().renewed_sessions)
    }

    /// Records that a holder in `process` was granted `lease`.
    pub(crate) fn record_grant(
        &self,
        process: ProcessId,
        lease: LeaseId,
        ttl: Duration,
        until: Reliance,
    ) {
        self.record(|records| records.counts.leases += 1);
        let applied = self.cluster.applied(process);
        let (applied, term) = applied.unwrap_or_else(|| self.replay.lock().applied());
        let is_closed = matches!(until, Reliance::Renewed(_)) && self.cluster.is_closing(process);
        let mut leases = self.leases.lock();
        leases.begin(lease, ttl, applied, term);
        if is_closed {
            leases.record_close(lease);
        }
        leases.claim(process.node, lease, until);
    }

    /// Records that a lease may end early when its process crashes.
    ///
    /// Only a crash of this very process may end the lease, not a late report of an earlier crash.
    /// However, the lease may end at any time if the simulation has injected a false crash report,
    /// or if the process is a client.
    pub(crate) fn record_tied(&self, process: ProcessId, lease: LeaseId) {
        let world = self.cluster.shared.world.lock();
        let is_member = world.machines.iter().any(|node| node.id == process.node);
        let is_exact = is_member && !world.faults.had_false_crashes;
        drop(world);
        self.leases.lock().tie(lease, process.node);
        if !is_exact || !self.cluster.is_serving(process) {
            self.leases.lock().record_revoke(lease);
        }
    }

    /// Records that a process begins to close. This ends its sessions, and a client's watchers.
    pub(crate) fn record_close_of(&self, process: ProcessId) {
        self.leases.lock().record_close_of(process.node);
        self.replay.lock().clients.on_ended(process.node);
    }

    // ---- guards

    /// Checks and records that a client acquired a lock, a permit or a leadership.
    pub(crate) fn check_acquired(
        &self,
        name: &QueueName,
        mode: HoldMode,
        key: &[u8],
        holder: LeaseHolder,
        guard: &Arc<dyn Guard>,
    ) {
        let may_end_early = self.leases.lock().may_end_early(holder.lease);
        self.check(|records, model| {
            records.counts.locks += 1;
            records.wait_queues.check_acquired(model, name, mode, key, guard.token(), may_end_early)
        });
        self.add_guard(name, mode, holder, guard);
    }

    /// Checks and records that a client entered a double barrier for `count` participants.
    pub(crate) fn check_entered(
        &self,
        name: &Bytes,
        count: usize,
        holder: LeaseHolder,
        guard: &Arc<dyn Guard>,
    ) -> Option<BarrierRound> {
        let round = self.check(|records, model| {
            records.rounds.check_entered(model, name, count, guard.token()).map(Some)
        })?;
        self.add_guard(
            &QueueName::of(&round.name, '@', round.opened_at),
            HoldMode::Shared,
            holder,
            guard,
        );
        Some(round)
    }

    /// Checks that all participants have left a double barrier and hold no valid guard for it.
    pub(crate) fn check_left(&self, round: &BarrierRound) {
        let valid = self.valid_guards().remove(&QueueName::of(&round.name, '@', round.opened_at));
        self.check(|_, model| match (barrier::remaining_participant(model, round), valid) {
            (None, None) => Ok(()),
            (still, valid) => Err(format!(
                "REC-38: a client left {round:?}, but {still:?} has not left, or {valid:?} rely \
                 on it"
            )),
        });
    }

    /// Records a new guard, and checks that it conflicts with no other guard.
    fn add_guard(
        &self,
        name: &QueueName,
        mode: HoldMode,
        holder: LeaseHolder,
        guard: &Arc<dyn Guard>,
    ) {
        let grant = Grant { name: name.clone(), mode, token: guard.token(), holder };
        let guard = Arc::downgrade(guard);
        self.record(|records| records.guards.push(GuardRecord { grant, guard }));
        self.check_conflicts();
    }

    /// Checks that no two conflicting guards are valid now, each judged by its own member's clock.
    ///
    /// Also checks the deadlines that guards and work have received earlier. Guards are exempt if
    /// their lease may have been revoked, or if the clocks are unreliable.
    pub(crate) fn check_conflicts(&self) {
        for (name, all) in &self.valid_guards() {
            let modes: Vec<HoldMode> = all.iter().map(|(_, mode)| *mode).collect();
            if !HoldMode::may_all_hold(&modes) {
                let text = format!("REC-7: conflicting guards of {name:?} are valid: {all:?}");
                self.cluster.fail(text);
            }
        }
        self.check_promises();
    }

    /// Returns the tokens of all guards that clients rely on now. Also checks that each guard is
    /// either valid or lost.
    fn valid_guards(&self) -> BTreeMap<QueueName, Vec<(Revision, HoldMode)>> {
        let mut valid: BTreeMap<QueueName, Vec<(Revision, HoldMode)>> = BTreeMap::new();
        let mut records = self.records.lock();
        let HolderRecords { guards, promises, .. } = &mut *records;
        guards.retain(|held| held.guard.strong_count() > 0);
        for GuardRecord { grant, guard } in guards.iter() {
            let Grant { name, mode, holder: LeaseHolder { process, lease }, .. } = grant;
            let Some(guard) = guard.upgrade() else { continue };
            let until = guard.valid_until();
            let is_valid = until > system_time(self.cluster.local_time(*process));
            if is_valid == (guard.is_lost() || self.leases.lock().is_tied(*lease)) {
                self.cluster.fail(format!("REC-14: {guard:?} must be either valid or lost"));
            }
            if is_valid && !self.leases.lock().may_end_early(*lease) {
                valid.entry(name.clone()).or_default().push((guard.token(), *mode));
                promises.record(grant, until, Some(Arc::downgrade(&guard)));
            }
        }
        valid
    }

    // ---- other observations

    /// Checks that a barrier's key was absent at revision `since` or at some later revision.
    pub(crate) fn check_was_absent(&self, name: &[u8], since: Revision) {
        self.check(|_, model| {
            let newest = model.revision();
            if barrier::was_absent(model, name, since..=newest) {
                return Ok(());
            }
            let name = name.escape_ascii();
            Err(format!("REC-37: {name} was held at every revision from {since} to {newest}"))
        });
    }

    /// Returns an error message if an observer has not yet seen `leader`, the current state of the
    /// election in `directory`.
    pub(crate) fn find_lagging_observer(
        &self,
        directory: &[u8],
        leader: &ObservedLeader,
    ) -> Option<String> {
        self.record(|records| {
            let mut observers = records.observers.iter();
            let (client, seen) = observers.find(|(_, seen)| seen.missing(directory, leader))?;
            Some(format!("REC-23: observer {client} has not seen {leader:?} yet: {seen:?}"))
        })
    }

    /// Returns any key that is still in a wait queue at the newest revision.
    pub(crate) fn find_queue_entry(&self) -> Option<String> {
        let model = &self.replay.lock().model;
        let mut waiting = WAIT_QUEUE_KINDS.iter().filter_map(|kind| {
            let first =
                model.live(&KeyRange::prefix(reserved_prefix(kind)), model.revision()).next();
            first.map(|kv| kv.key.escape_ascii().to_string())
        });
        waiting.next()
    }

    /// Runs the checks of wait queues, jobs and observers that need the complete log.
    pub(crate) fn check_end(&self) -> Result<(), Failure> {
        self.check_end_of_jobs();
        self.check(|records, model| {
            records.wait_queues.check_end(model)?;
            records.schedules.check_end(model)?;
            records.observers.values().try_for_each(|seen| seen.check(model))
        });
        let expired_in_later_term = self.leases.lock().expired_in_later_term();
        for _ in 0..expired_in_later_term {
            self.cluster.record_rare_path(RarePath::LeaseOutlivesLeader);
        }
        self.cluster.failure().map_or(Ok(()), Err)
    }
}

/// Methods for clients with leases.
impl Cluster {
    /// Returns the current process of a member, or `None` if the member is not running.
    pub(crate) fn process_of(&self, name: &str) -> Option<ProcessId> {
        let world = self.shared.world.lock();
        let position = world.machines.iter().position(|node| node.name == name)?;
        let node = world.machines.get(position).filter(|node| node.running().is_some())?;
        Some(ProcessId { node: node.id, position, generation: node.generation })
    }

    pub(crate) fn client_process(&self, position: usize) -> ProcessId {
        let node =
            self.shared.world.lock().clients.get(position).expect("a client has this position").id;
        ProcessId { node, position, generation: 0 }
    }

    /// Returns the time on the clock of a process.
    pub(crate) fn local_time(&self, process: ProcessId) -> Instant {
        self.shared.world.lock().local_now(process.position)
    }

    /// Returns whether this process is still running.
    pub(crate) fn is_running(&self, process: ProcessId) -> bool {
        let world = self.shared.world.lock();
        world.machines.is_current_generation(process.position, process.generation)
            || world.clients.get(process.position).is_some_and(|client| client.is_running)
    }

    /// Returns whether this process is running, and has not begun to close or to leave.
    pub(crate) fn is_serving(&self, process: ProcessId) -> bool {
        !self.is_closing(process) && self.is_running(process)
    }

    fn is_closing(&self, process: ProcessId) -> bool {
        let world = self.shared.world.lock();
        let member = world.machines.get(process.position).and_then(SimNode::running);
        member.is_some_and(|running| running.is_closing)
            || world.clients.get(process.position).is_some_and(|client| client.is_closing)
    }

    pub(crate) fn is_client(&self, process: ProcessId) -> bool {
        self.shared.world.lock().clients.get(process.position).is_some()
    }

    /// Records that a running process has begun to stop.
    pub(crate) fn mark_stopping(&self, process: ProcessId) {
        let world = &mut *self.shared.world.lock();
        if let Some(client) = world.clients.get_mut(process.position) {
            client.is_closing = true;
        } else if let Some(running) = world.machines[process.position].running_mut() {
            running.is_closing = true;
        }
    }

    /// Kills a process unless it has ended. A member starts again after `downtime`.
    pub(crate) fn end_process(&self, process: ProcessId, downtime: Duration) {
        if !self.is_running(process) {
            return;
        }
        if self.is_client(process) {
            self.shared.world.lock().injector().crash_client(process.position);
        } else {
            self.shared.world.lock().injector().restart(process.position, false, downtime);
        }
    }

    /// Returns whether the member's process is paused, or was paused during the last `duration`.
    pub(crate) fn was_paused(&self, process: ProcessId, duration: Duration) -> bool {
        let world = self.shared.world.lock();
        Instant::from_nanos(world.paused_until(process.position)).after(duration)
            >= Instant::from_nanos(world.cx.now)
    }

    pub(crate) fn pause_process(&self, process: ProcessId, duration: Duration) {
        self.shared.world.lock().injector().pause(process.position, duration);
    }

    /// Returns the last entry that a member has applied, or `None` for a client.
    fn applied(&self, process: ProcessId) -> Option<(Index, Term)> {
        let world = self.shared.world.lock();
        let core = world.machines.get(process.position)?.core();
        Some(core.map_or_default(|core| core.machine().applied()))
    }

    /// Advances the clock of each member by a random offset.
    ///
    /// This models real machines, whose clocks start at different times. Call this method before
    /// the cluster runs.
    pub(crate) fn randomize_clock_offsets(&self, rng: &mut SimRng) {
        let mut world = self.shared.world.lock();
        let now = world.cx.now;
        for position in 0..world.machines.len() {
            let ahead = rng.duration(Duration::ZERO, Duration::from_secs(1_000));
            if let Some(node) = world.machines.get_mut(position) {
                node.clock.jump(now, ahead);
            }
            world.schedule_iteration(position);
        }
    }

    /// Returns each lease with its remaining TTL, according to the leader.
    #[doc(hidden)]
    pub fn remaining_ttls(&self) -> Vec<(LeaseId, Duration)> {
        let world = self.shared.world.lock();
        let Some(leader) = world.machines.newest_leader().and_then(SimNode::core) else {
            return Vec::new();
        };
        let left =
            |lease| Some((lease, leader.lease_info(lease, &LeaseFilter::default())?.remaining_ttl));
        leader.machine().leases().ids_by_expiry().filter_map(left).collect()
    }

    /// Returns the least remaining TTL of the leases that have a grace, according to the leader.
    pub(crate) fn least_graced_ttl(&self) -> Option<Duration> {
        let world = self.shared.world.lock();
        let leader = world.machines.newest_leader().and_then(SimNode::core)?;
        let expiry = leader.machine().first_graced_expiry()?;
        Some(Duration::from_millis(expiry.saturating_sub(leader.estimate_clock())))
    }

    /// Returns the term of the member that [`leader`](Self::leader) returns.
    pub(crate) fn leader_term(&self) -> Option<u64> {
        let world = self.shared.world.lock();
        let leader = world.machines.newest_leader().and_then(SimNode::core)?;
        Some(leader.status().raft.term.get())
    }

    /// Returns the number of snapshots that a member has installed since it was opened.
    #[doc(hidden)]
    pub fn installed_snapshots(&self, name: &str) -> u64 {
        let world = self.shared.world.lock();
        let node = world.machines.iter().find(|node| node.name == name);
        node.and_then(SimNode::core)
            .map_or(0, |core| core.inspector().counters().installed_snapshots)
    }

    /// Returns the name of a running member that still has this lease.
    #[doc(hidden)]
    pub fn member_with_lease(&self, lease: LeaseId) -> Option<String> {
        let world = self.shared.world.lock();
        let has_lease = |node: &&SimNode| {
            node.core().is_some_and(|core| core.machine().leases().get(lease).is_some())
        };
        world.machines.iter().find(has_lease).map(|node| node.name.clone())
    }
}
