//! Runs in which most values are on disk: their settings, faults, backups and final checks.
//!
//! Half of the seeds have such a run, or all with `--values-on-disk`. In the end, each member must
//! have repaired its history files, removed the unused ones, and evicted the values beyond its
//! budget. A member is exempt if it has a corrupt value of which no member has a copy.

use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::faults::{Fault, Faults, Profile};
use crate::node::{HISTORY, RunningProcess, SimNode};
use crate::rng::{Seed, SimRng};
use quorate::Config;
use quorate::internals::{
    Instant, MachineLimits, Mvcc, Output, Record, SecretSeed, StateSnapshot, open_with_limits,
    restore_backup, snapshot_head,
};

/// The time that members get after a run to repair and clean up their history files, in election
/// timeouts. It covers the longest delay after a failed snapshot, and several passes of the scrub.
const UPKEEP_ELECTIONS: u32 = 250;

/// The time between two checks of the files, in election timeouts.
const CHECK_ELECTIONS: u32 = 10;

/// A member's history files may always contain up to this many bytes of freed records.
const MIN_FREED_BYTES: u64 = 1 << 20;

/// The number of backups in a run.
const BACKUPS: u32 = 4;

/// The random settings of a run with little memory for values.
#[derive(Clone, Copy, Debug)]
pub(super) struct ValuesOnDisk {
    budget: u64,
    /// The number of entries between two snapshots. It is small, because a value can leave memory
    /// only once it is in a snapshot.
    snapshot_count: u64,
    scrub_interval: Duration,
    cached_reads: u64,
    election: Duration,
}

impl ValuesOnDisk {
    /// Draws the settings. Returns `None` for half of the seeds, unless `is_forced` is set.
    pub(super) fn draw(seed: Seed, is_forced: bool, election: Duration) -> Option<Self> {
        let mut rng = SimRng::for_component(seed, "values");
        (rng.chance(500_000) || is_forced).then(|| Self {
            budget: [0, 0, 300, 5_000][rng.position(4)],
            snapshot_count: [5, 15, 50][rng.position(3)],
            scrub_interval: rng.duration(election * 2, election * 40),
            cached_reads: [0, 0, rng.number(), u64::MAX][rng.position(4)],
            election,
        })
    }

    pub(super) fn apply(self, config: Config) -> Config {
        let config = config.value_memory_bytes(self.budget).snapshot_count(self.snapshot_count);
        config.scrub_interval(self.scrub_interval)
    }

    /// Sets up the page caches, and starts a task that takes backups during `duration`.
    pub(super) fn start(self, cluster: &Cluster, duration: Duration) {
        let mut world = cluster.shared.world.lock();
        world.settings.cached_reads = self.cached_reads;
        for node in world.machines.iter() {
            node.disk.set_cached_reads(self.cached_reads);
        }
        drop(world);
        cluster.spawn(take_backups(cluster.clone(), duration / BACKUPS));
    }

    /// Checks that all members repair their files, remove unused ones, and evict values.
    pub(super) fn check_end(self, cluster: &Cluster) -> Result<(), Failure> {
        let find_problem = || {
            let world = cluster.shared.world.lock();
            let check = |node: &SimNode| {
                let problem =
                    self.check_member(node, node.running()?, world.settings.machine_limits).err();
                Some(format!("history files: {} {}", node.name, problem?))
            };
            let is_member = |node: &&SimNode| {
                world
                    .machines
                    .newest()
                    .is_some_and(|newest| newest.machine().members().get(node.member).is_some())
            };
            let members = || world.machines.iter().filter(is_member);
            let stores: Vec<_> =
                members().filter_map(|node| Some(node.core()?.machine().mvcc())).collect();
            let is_repairable = |node: &&SimNode| {
                node.core().is_some_and(|core| !has_lost_value(core.machine().mvcc(), &stores))
            };
            if !world.machines.has_quorum() {
                return None;
            }
            members().filter(is_repairable).find_map(check)
        };

        for _ in 0..UPKEEP_ELECTIONS / CHECK_ELECTIONS {
            if find_problem().is_none() {
                return Ok(());
            }
            cluster.run_for(self.election * CHECK_ELECTIONS)?;
        }
        if let Some(problem) = find_problem() {
            cluster.fail(problem);
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    fn check_member(
        self,
        node: &SimNode,
        running: &RunningProcess,
        limits: MachineLimits,
    ) -> Result<(), String> {
        let core = &running.driver.core;
        check_sizes(core.machine().mvcc(), self.budget)?;
        if let Some(listed) = running.worker.listed_files() {
            let names: Vec<_> = listed.iter().map(|id| format!("{id:016x}.{HISTORY}")).collect();
            let mut files = node.files(HISTORY).into_iter();
            if let Some(path) = files.find(|path| !names.iter().any(|name| path.ends_with(name))) {
                return Err(format!("keeps {}, which no snapshot lists", path.display()));
            }
        }

        // Check a copy of the disk. Reading the member's own files would reveal the corruption to
        // the member, but its scrub must find the corruption without help.
        let config = node.config.clone().vfs(Arc::new(node.disk.fork()));
        let copy = open_with_limits(&config, Instant::default(), limits, SecretSeed(0));
        let mut copy = copy.map_err(|error| format!("cannot open again: {error}"))?;
        let status = copy.driver.core.status();
        if status.disk.snapshot_index != core.status().disk.snapshot_index {
            return Err(format!("cannot open its newest snapshot again: {:?}", status.obstacle));
        }

        let Some(files) = copy.driver.core.machine().mvcc().files() else { return Ok(()) };
        for step in 0..files.scrub_steps() {
            // Ignore the result: the scrub records any corruption in `files`.
            let _ =
                copy.worker.run_job(Output::Scrub { files: Arc::clone(&files), step }, || false);
        }
        let corruption = files.take_corruption().new;
        corruption
            .map_or(Ok(()), |corruption| Err(format!("has not repaired corruption: {corruption}")))
    }
}

/// Adds history file corruption to `faults` for `Disk` and `BitRot`, and for half of the `Swarm`
/// runs.
pub(super) fn add_faults(faults: Faults, profile: Profile, seed: Seed) -> Faults {
    let mut rng = SimRng::for_component(seed, "history corruption");
    let is_drawn = profile == Profile::Swarm && rng.chance(500_000);
    if !(is_drawn || matches!(profile, Profile::Disk | Profile::BitRot)) {
        return faults;
    }
    let every = rng.duration(Duration::from_millis(50), Duration::from_secs(1));
    faults.with(Fault::HistoryCorruption, every, Duration::ZERO..Duration::ZERO)
}

/// Returns whether a member has a corrupt value that no member can supply.
pub(super) fn is_any_value_lost(cluster: &Cluster) -> bool {
    let world = cluster.shared.world.lock();
    let stores: Vec<_> =
        world.machines.running_members().map(|(_, core)| core.machine().mvcc()).collect();
    stores.iter().any(|mvcc| has_lost_value(mvcc, &stores))
}

/// Returns whether `mvcc` has a corrupt value that none of `stores` can supply.
///
/// This can happen in two ways. The operator may remove all members with an intact copy before the
/// corruption is found. Or the other members may have freed a compacted version that `mvcc` still
/// keeps for a slow watcher.
fn has_lost_value(mvcc: &Mvcc, stores: &[&Mvcc]) -> bool {
    let is_unreadable = |store: &Mvcc, record: &Record| {
        record.is_stub()
            && store.files().is_some_and(|files| files.is_corrupt_at(record.position()))
    };
    let history = mvcc.pin_history();
    history.all_records().filter(|record| is_unreadable(mvcc, record)).any(|record| {
        let range = record.position()..record.next_position();
        stores
            .iter()
            .all(|store| store.records_in(&range, 1).iter().all(|copy| is_unreadable(store, copy)))
    })
}

/// Checks the total size of the values in memory, and the total size of the records in the history
/// files.
fn check_sizes(mvcc: &Mvcc, budget: u64) -> Result<(), String> {
    let Some(files) = mvcc.files() else { return Ok(()) };
    let history = mvcc.pin_history();
    let sum = |is_counted: &dyn Fn(&&Record) -> bool| -> u64 {
        history.all_records().filter(is_counted).map(|record| record.evictable_bytes() as u64).sum()
    };
    let all = sum(&|_| true);
    let unsaved = sum(&|record| record.main() > files.revision());
    if all != mvcc.value_bytes() || all > budget.max(unsaved) {
        return Err(format!(
            "has {all} bytes of values in memory and counts {}: {unsaved} are in no snapshot \
             (budget {budget})",
            mvcc.value_bytes()
        ));
    }

    let in_files = files.record_bytes();
    let stored = mvcc.stats().bytes as u64;
    if in_files > 2 * stored + MIN_FREED_BYTES {
        return Err(format!("has {in_files} bytes of records in files, but needs only {stored}"));
    }
    Ok(())
}

/// Takes slow backups of random members, while the members continue to rewrite and remove their
/// files.
async fn take_backups(cluster: Cluster, interval: Duration) {
    let mut rng = SimRng::for_component(cluster.seed(), "backups");
    for _ in 0..BACKUPS {
        let pin = |node: &mut SimNode| {
            Some((node.generation, StateSnapshot::for_backup(node.core()?.machine())))
        };
        let name = rng.pick(&cluster.names()).cloned().unwrap_or_default();
        let pinned = cluster.with_machine(&name, pin).ok().flatten();
        cluster.clock().sleep(interval).await;

        let Some((generation, snapshot)) = pinned else { continue };
        let inspect = |node: &mut SimNode| {
            let newest = node.core().filter(|_| node.generation == generation)?.status();
            Some((node.may_fail_reads, newest.disk.snapshot_index > snapshot.metadata().index))
        };
        let Ok(Some((may_fail, is_old))) = cluster.with_machine(&name, inspect) else { continue };
        if !snapshot.history().records().any(Record::is_stub) {
            continue;
        }
        match is_restored(&snapshot) {
            Ok(true) if is_old => cluster.record_rare_path(RarePath::BackupOfStubs),
            Ok(true) => {}
            Ok(false) => cluster.fail(format!("a backup of {name} has another state")),
            Err(_) if may_fail => {}
            Err(error) => cluster.fail(format!("a backup of the intact {name} fails: {error}")),
        }
    }
}

/// Returns whether restoring from `snapshot` yields a state with the same hash.
fn is_restored(snapshot: &StateSnapshot) -> quorate::Result<bool> {
    let restored = restore_backup(&snapshot_head(snapshot), &mut snapshot.sections())?;
    Ok(restored.hash() == snapshot.hash())
}
