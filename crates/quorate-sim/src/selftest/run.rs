//! A complete run of the simulator: clients with faults, then recovery, then the checkers.

mod bootstrap;
mod clients;
mod holders;
mod loops;
mod priorities;
mod settings;
mod upgrades;
mod values;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::bootstrap::BootstrapPlan;
use self::loops::LoopChecks;
use self::priorities::Priorities;
use self::settings::RunSettings;
use self::upgrades::Rollout;
use self::values::ValuesOnDisk;
use super::holder_checks::HolderChecks;
use super::operator::{Operator, OperatorPlan};
use super::watch_checks::{WatchChecks, WatchPhase};
use super::workload::loops::LoopPlan;
use super::workload::{
    CheckedCaller, Endpoints, HolderWorkload, KvWorkload, ShardWorkload, UpdateWorkload,
    WatchWorkload, deposed,
};
use crate::checker::has_final_role;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::faults::{Fault, Faults, Profile};
use crate::history::{CallResponse, History, Operation, RecordedCall};
use crate::node::SimNode;
use crate::rng::{Seed, SimRng};
use crate::simulation::panic_text;
use quorate::Store;
use quorate::internals::PutCommand;

/// The default number of calls in a run.
const DEFAULT_CALLS: u64 = 2_000;

/// The number of election timeouts within which a cluster must work again after all faults.
const RECOVERY_ELECTIONS: u32 = 20;

/// The time limit for the watchers that wait for corrupt values, in election timeouts. Each waits
/// for up to 60 (`DUR-38`), and the watchers of a set wait one after the other. The factor 20 is
/// a generous count of such watchers.
const FAILING_READS_ELECTIONS: u32 = 20 * 60;

/// The time limit for membership changes after the last fault, in election timeouts. The wait for
/// invitations to expire does not count.
const MEMBER_CHANGE_ELECTIONS: u32 = 150;

/// The time after which an unused invitation expires.
const INVITATION_TTL: Duration = Duration::from_secs(2);

/// The time within which all members must reach the same state after the last write.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The key that each member reads and writes after the faults have ended.
const RECOVERY_KEY: &str = "probe";

/// A run of the simulator, with random clients, settings and faults from one seed.
///
/// In the first phase, clients make calls while faults occur, and every result must be correct. In
/// the second phase, there are no faults, and everything must soon work again.
///
/// ```
/// use quorate_sim::selftest::Run;
/// use quorate_sim::{Profile, Seed};
///
/// # fn main() -> Result<(), quorate_sim::Failure> {
/// let report = Run::new(Seed::new(7)).profile(Profile::Network).calls(100).run()?;
/// assert!(report.succeeded > 0);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct Run {
    seed: Seed,
    profile: Profile,
    /// Custom faults, which replace the faults of the profile.
    faults: Option<Faults>,
    members: Option<usize>,
    calls: u64,
    /// Whether the clients hold leases.
    holders: bool,
    /// Whether most calls are made in processes that are not members.
    clients: bool,
    /// Whether the loops of the library replace the other workloads.
    loops: bool,
    /// Whether to keep most values on disk. If false, the seed decides.
    values_on_disk: bool,
    upgrades: bool,
    ticks: Option<u64>,
    trace: bool,
    history: bool,
}

/// The results of a run without a violation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Report {
    /// The seed of the run.
    pub seed: Seed,
    /// The number of members at the start.
    pub members: usize,
    /// The number of calls that the clients made.
    pub calls: u64,
    /// The number of successful calls.
    pub succeeded: u64,
    /// The number of calls with an unknown outcome: the write may or may not be applied.
    pub unknown: u64,
    /// The number of watchers.
    pub watchers: u64,
    /// The number of events that all watchers received together.
    pub watch_events: u64,
    /// The number of leases that clients held, in a run with [`holders`](Run::holders).
    pub leases: u64,
    /// The number of locks that clients acquired, in a run with [`holders`](Run::holders).
    pub locks: u64,
    /// The duration of the run in simulated time.
    pub duration: Duration,
    /// The duration in ticks (half a heartbeat interval), multiplied by the number of members.
    pub ticks: u64,
    /// The number of events in the event log.
    pub events: u64,
    /// The number of ticks from the end of the faults until all members worked again.
    pub recovery_ticks: u64,
    /// How often each fault occurred.
    pub faults: BTreeMap<Fault, u64>,
    /// How often each rare path was reached.
    pub paths: BTreeMap<RarePath, u64>,
    /// A hash of all events, which is equal for equal runs.
    pub trace_hash: u64,
    /// All events, one in each line, if [`Run::trace`] was called.
    pub trace: Vec<String>,
    /// The calls of the clients and their results, if [`Run::history`] was called.
    pub history: String,
}

impl Run {
    /// Creates a run with the default profile, in which every kind of fault can occur.
    pub fn new(seed: Seed) -> Self {
        Self {
            seed,
            profile: Profile::default(),
            faults: None,
            members: None,
            calls: DEFAULT_CALLS,
            holders: false,
            clients: false,
            loops: false,
            values_on_disk: false,
            upgrades: false,
            ticks: None,
            trace: false,
            history: false,
        }
    }

    /// Sets the profile, which determines the faults.
    pub fn profile(mut self, profile: Profile) -> Self {
        self.profile = profile;
        self
    }

    /// Sets custom faults, which replace the profile's faults and disable membership changes.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.faults = Some(faults);
        self
    }

    /// Sets the number of members at the start, from 1 to 16. By default, it is random.
    pub fn members(mut self, count: usize) -> Self {
        self.members = Some(count);
        self
    }

    /// Sets the number of calls that the clients make. The default is 2,000.
    pub fn calls(mut self, calls: u64) -> Self {
        self.calls = calls;
        self
    }

    /// Makes the clients hold leases instead of reading and writing.
    ///
    /// Clock errors then normally stay within the limits that lease holders rely on. Some runs with
    /// clock faults exceed these limits, and those runs do not check lease deadlines.
    pub fn holders(mut self) -> Self {
        self.holders = true;
        self
    }

    /// Makes most calls on [clients](Cluster::connect) instead of members.
    ///
    /// Each profile except [`Profile::Calm`] then also injects the faults of clients. Other clients
    /// have a narrow access, forge requests, or never read.
    pub fn clients(mut self) -> Self {
        self.clients = true;
        self
    }

    /// Runs the loops of the library, such as `lead` and `work`, on members and on clients.
    ///
    /// The seed adds overload, a full quota, compactions, changes of access and outages to the
    /// faults. The loops replace the calls, and the workload of [`holders`](Self::holders).
    pub fn loops(mut self) -> Self {
        self.loops = true;
        self
    }

    /// Leaves so little memory for values that most are on disk. Half of all runs do so anyway.
    ///
    /// Profiles with disk faults then also corrupt history files.
    pub fn values_on_disk(mut self) -> Self {
        self.values_on_disk = true;
        self
    }

    /// Upgrades the members to a release with another format, and rolls some of them back.
    pub fn upgrades(mut self) -> Self {
        self.upgrades = true;
        self
    }

    /// Sets the duration of the first phase in ticks. By default, it is random.
    ///
    /// A tick is half a heartbeat interval.
    pub fn ticks(mut self, ticks: u64) -> Self {
        self.ticks = Some(ticks);
        self
    }

    /// Keeps all events as text, in [`Report::trace`] or [`Failure::events`].
    pub fn trace(mut self) -> Self {
        self.trace = true;
        self
    }

    /// Keeps the clients' calls and results as text in [`Report::history`], to compare two runs.
    pub fn history(mut self) -> Self {
        self.history = true;
        self
    }

    /// Returns the command that repeats this run and prints its events.
    ///
    /// There is no such command for a run with custom faults or a custom number of members. Only
    /// the program that created such a run can repeat it.
    ///
    /// ```
    /// # use quorate_sim::selftest::Run;
    /// # use quorate_sim::{Profile, Seed};
    /// let command = Run::new(Seed::new(7)).profile(Profile::Disk).command();
    /// assert!(command.contains("--replay 7 --profile disk"));
    /// ```
    pub fn command(&self) -> String {
        let Self { seed, profile, .. } = self;
        if self.faults.is_some() || self.members.is_some() {
            return format!("the same program, with Seed::new({seed})");
        }
        let calls = if self.calls == DEFAULT_CALLS { None } else { Some(self.calls) };
        let option = |name, value: Option<u64>| {
            value.map_or(String::new(), |value| format!(" {name} {value}"))
        };
        let calls = option("--calls", calls);
        let ticks = option("--ticks", self.ticks);
        let holders = if self.holders { " --holders" } else { "" };
        let clients = if self.clients { " --clients" } else { "" };
        let loops = if self.loops { " --loops" } else { "" };
        let values = if self.values_on_disk { " --values-on-disk" } else { "" };
        let upgrades = if self.upgrades { " --upgrades" } else { "" };
        format!(
            "cargo run --release -p quorate-sim --example simulate -- --replay {seed} \
             --profile {profile}{holders}{clients}{loops}{values}{upgrades}{calls}{ticks} --trace"
        )
    }

    /// Executes the run.
    ///
    /// # Errors
    ///
    /// Fails if a guarantee was violated, or if anything panicked.
    pub fn run(&self) -> Result<Report, Failure> {
        let result = catch_unwind(AssertUnwindSafe(|| self.simulate()));
        result.unwrap_or_else(|panic| {
            let message = format!("panic: {}", panic_text(&*panic));
            Err(Failure { message, replay: Some(self.command()), ..Failure::unknown(self.seed) })
        })
    }

    fn simulate(&self) -> Result<Report, Failure> {
        let mut rng = SimRng::for_component(self.seed, "run");
        let mut settings = RunSettings::draw(&mut rng);
        settings.members = self.members.unwrap_or(settings.members);
        let values = ValuesOnDisk::draw(self.seed, self.values_on_disk, settings.election);
        let duration = self.draw_duration(&mut rng, &settings);
        let mut watchers = WatchWorkload::draw(self.seed, duration);
        let member_settings = settings.clone();
        let max_pinned = watchers.max_pinned;
        let (faults, unreliable_clocks) = self.draw_faults(values.is_some());
        let has_partitions = faults.has(Fault::Partition);
        let bootstrap = BootstrapPlan::draw(self.seed, &settings, self.changes_members());
        let loops = self.loops.then(|| LoopPlan::draw(self.seed, duration));
        // Loops never rest, so clients without room for their origins would evict each other for
        // ever.
        let min_origins = loops.map_or(0, |plan| plan.clients);
        let priorities = Priorities::draw(self.seed);
        let cluster = bootstrap
            .builder(self.seed, move |config| {
                let config = member_settings.apply(config).max_pinned_revisions(max_pinned);
                let config = priorities.apply(config);
                let config = match loops {
                    Some(plan) => plan.apply(config),
                    None => config,
                };
                match values {
                    Some(values) => values.apply(config),
                    None => config,
                }
            })
            .faults(faults)
            .replay(self.command())
            .draw_max_changes()
            .max_origins(clients::draw_max_origins(self.seed).max(min_origins))
            .build()
            .map_err(|error| Failure::before(self.seed, &error))?;

        if self.trace {
            cluster.shared.world.lock().cx.trace.keep_all();
        }
        cluster.shared.world.lock().set_watch_limits(watchers.watch_limits);

        let watch_checks = WatchChecks::new(&cluster, max_pinned);
        let replay = Arc::clone(&watch_checks.replay);
        let recorder = CheckedCaller { cluster: cluster.clone(), history: Arc::default(), replay };
        let endpoints = Endpoints::new(&cluster, &watch_checks.replay);
        if let Some(plan) = loops {
            let checks = LoopChecks::start(&endpoints, plan);
            if let Some(values) = values {
                values.start(&cluster, duration);
            }
            bootstrap.start(&cluster, duration)?;
            self.run_faults(&cluster, &settings, duration)?;
            return self.finish_loops(&checks, &settings, &recorder, values);
        }
        if self.clients {
            clients::start(&endpoints, duration);
        }

        let workload = KvWorkload::draw(&mut rng, self.calls, duration, values.is_some());
        let holder_checks = self
            .holders
            .then(|| HolderChecks::new(&cluster, &watch_checks.replay, unreliable_clocks));
        let observers = match &holder_checks {
            Some(holder_checks) => {
                HolderWorkload::draw(self.seed, settings.election, duration, values.is_some())
                    .changes_members(self.changes_members())
                    .start(&endpoints, holder_checks)
            }
            None => {
                workload.start(&endpoints, &mut rng, &recorder);
                if has_partitions {
                    deposed::start(&recorder, settings.election, duration);
                }
                0
            }
        };
        let watch_tasks = watchers.start(&endpoints, workload.keys, &watch_checks);
        let shards = ShardWorkload::start(&endpoints, holder_checks.as_ref(), duration);
        let updates = self.holders.then(|| UpdateWorkload::start(&endpoints, duration)).flatten();
        let endless_tasks =
            observers + watch_tasks + shards.as_ref().map_or(0, |shards| shards.workers);

        if let Some(values) = values {
            values.start(&cluster, duration);
        }
        bootstrap.start(&cluster, duration)?;
        self.run_faults(&cluster, &settings, duration)?;

        let recovery_ticks = check_recovery(&endpoints, &settings, &recorder, endless_tasks)?;
        if let Some(shards) = shards {
            shards.finish()?;
        }
        if self.upgrades {
            upgrades::check_rise(&cluster, &settings)?;
        }
        if let Some(holder_checks) = &holder_checks {
            holders::check_after_faults(&endpoints, &settings, holder_checks)?;
        }
        check_watchers_catch_up(&cluster, &settings, &watch_checks)?;
        cluster.settle()?;
        if let Some(values) = values {
            values.check_end(&cluster)?;
        }
        if let Some(updates) = updates {
            updates.check_end()?;
        }
        match &holder_checks {
            Some(holder_checks) => holder_checks.check_end()?,
            None => recorder.check_end()?,
        }
        clients::record_paths(&endpoints);
        priorities.check_settled(&cluster, &settings)?;

        let report = self.report(&cluster, &settings, &recorder.history.lock(), recovery_ticks);
        let watched = watch_checks.counts();
        let held = holder_checks.map_or_default(|checks| checks.counts());
        Ok(Report {
            watchers: watched.watchers,
            watch_events: watched.events,
            leases: held.leases,
            locks: held.locks,
            ..report
        })
    }

    /// Runs the second phase of a run with loops.
    fn finish_loops(
        &self,
        checks: &LoopChecks,
        settings: &RunSettings,
        recorder: &CheckedCaller,
        values: Option<ValuesOnDisk>,
    ) -> Result<Report, Failure> {
        let cluster = &recorder.cluster;
        checks.check_liveness()?;
        checks.check_quiescence(settings.election)?;
        // This check comes late, because its calls must meet neither overload nor a full quota.
        let recovery_ticks = check_recovery(checks.endpoints(), settings, recorder, 0)?;
        checks.check_disconnects()?;
        if self.upgrades {
            upgrades::check_rise(cluster, settings)?;
        }
        cluster.settle()?;
        if let Some(values) = values {
            values.check_end(cluster)?;
        }
        clients::record_paths(checks.endpoints());
        Priorities::draw(self.seed).check_settled(cluster, settings)?;
        Ok(self.report(cluster, settings, &recorder.history.lock(), recovery_ticks))
    }

    fn draw_duration(&self, rng: &mut SimRng, settings: &RunSettings) -> Duration {
        match self.ticks {
            Some(ticks) => {
                (settings.heartbeat / 2).saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
            }
            None => rng.duration(Duration::from_secs(2), Duration::from_secs(20)),
        }
    }

    /// Returns the faults, and whether the clock errors may exceed what leases tolerate.
    fn draw_faults(&self, has_values_on_disk: bool) -> (Faults, bool) {
        let mut faults = self.faults.clone().unwrap_or_else(|| self.profile.faults(self.seed));
        if (self.clients || self.loops) && self.faults.is_none() && self.profile != Profile::Calm {
            faults = clients::add_faults(faults, self.seed);
        }
        if has_values_on_disk && self.faults.is_none() {
            faults = values::add_faults(faults, self.profile, self.seed);
        }
        if self.holders { holders::limit_clock_faults(faults, self.seed) } else { (faults, true) }
    }

    fn changes_members(&self) -> bool {
        self.faults.is_none() && self.profile.changes_members(self.seed)
    }

    /// Runs the first phase, in which faults occur. If the run changes the membership, the phase
    /// lasts until all changes are complete.
    fn run_faults(
        &self,
        cluster: &Cluster,
        settings: &RunSettings,
        duration: Duration,
    ) -> Result<(), Failure> {
        let plan = OperatorPlan {
            election: settings.election,
            duration,
            has_autopilot: settings.autopilot,
            has_holders: self.holders,
        };
        let activity =
            if self.changes_members() { Operator::start(cluster, plan) } else { Arc::default() };
        let is_upgraded = self.upgrades.then(|| Rollout::start(cluster, settings, duration));
        cluster.run_for(duration)?;
        cluster.end_faults();
        if let Some(is_upgraded) = is_upgraded {
            upgrades::wait_for_rollout(cluster, settings, &is_upgraded)?;
        }
        bootstrap::wait_for_members(cluster, settings)?;
        let bound = settings.election * MEMBER_CHANGE_ELECTIONS + INVITATION_TTL * 10;
        cluster.run_until(bound, |_| activity.lock().is_none())?;
        if let Some(activity) = activity.lock().clone() {
            cluster.fail(format!(
                "invariant 17: {bound:?} after the last fault, the operator still {activity}"
            ));
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    fn report(
        &self,
        cluster: &Cluster,
        settings: &RunSettings,
        history: &History,
        recovery_ticks: u64,
    ) -> Report {
        let calls = history.calls().iter();
        let has_succeeded = |call: &&RecordedCall| {
            call.response().is_some_and(|response| response.revision().is_some())
        };
        let succeeded = calls.clone().filter(has_succeeded).count() as u64;
        let unknown = calls.filter(|call| call.is_unknown_write()).count() as u64;

        let mut world = cluster.shared.world.lock();
        world.cx.coverage.count_history(history);
        let counts = world.cx.coverage.counts.clone();
        let events = world.cx.trace.count();
        let trace = world.cx.trace.take_lines();
        drop(world);
        let duration = cluster.clock().now();
        Report {
            seed: self.seed,
            members: settings.members,
            calls: history.calls().len() as u64,
            succeeded,
            unknown,
            watchers: 0,
            watch_events: 0,
            leases: 0,
            locks: 0,
            duration,
            ticks: count_ticks(duration, settings.heartbeat / 2) * settings.members as u64,
            events,
            recovery_ticks,
            faults: counts.faults,
            paths: counts.paths,
            trace_hash: cluster.trace_hash(),
            trace,
            history: if self.history { format!("{history:?}") } else { String::new() },
        }
    }
}

/// Ends the faults, and checks that the cluster soon recovers and that all clients get a result.
///
/// Returns the number of ticks until reads and writes succeed on every member that can open.
fn check_recovery(
    endpoints: &Endpoints,
    settings: &RunSettings,
    recorder: &CheckedCaller,
    endless_tasks: usize,
) -> Result<u64, Failure> {
    let cluster = &endpoints.cluster;
    cluster.end_faults();
    cluster
        .run_until(Duration::from_secs(60), |cluster| cluster.shared.world.lock().is_unblocked())?;
    // Wait until no disk is reported as full, because writes fail until all such reports have
    // expired at the leader and at the followers. A delayed envelope may still carry such a report,
    // so wait for those envelopes too.
    cluster.run_until(Duration::from_secs(60), |cluster| {
        !cluster.shared.world.lock().machines.has_full_disk()
    })?;
    let delayed_until = Duration::from_nanos(cluster.shared.world.lock().faults.delayed_until);
    cluster.run_for(delayed_until.saturating_sub(cluster.clock().now()))?;
    cluster.run_for(settings.election * 3)?;

    let begun = cluster.clock().now();
    let bound = settings.election * RECOVERY_ELECTIONS;
    let has_opened = |cluster: &Cluster, name: &String| {
        let up = cluster.is_up(name);
        let refuses = cluster.refuses(name);
        up.unwrap_or_default() || refuses.unwrap_or_default()
    };
    cluster.run_until(bound, |_| cluster.names().iter().all(|name| has_opened(cluster, name)))?;

    let refuses = |name: &String| cluster.refuses(name).unwrap_or_default();
    if !cluster.has_quorum() {
        // The voters have no quorum. This is acceptable only if too many disks are corrupt for the
        // members to heal.
        if !cluster.shared.world.lock().machines.iter().any(|node| node.is_corrupt) {
            cluster.fail("the voters have no quorum, although no disk is corrupt");
        }
        // Stop the clients, because they cannot finish their work when no member serves them.
        endpoints.stop_clients();
        cluster.run_for(bound)?;
        return Ok(0);
    }

    if !cluster.run_until(bound, |cluster| find_joining(cluster).is_none())? {
        let name = find_joining(cluster).unwrap_or_default();
        cluster.fail(format!("invariant 17: {name} has no role {bound:?} after the last fault"));
    }
    for name in cluster.names().into_iter().filter(|name| !refuses(name)) {
        let Ok(store) = cluster.store(&name) else {
            cluster.fail(format!("{name} is not up {bound:?} after the last fault"));
            break;
        };
        check_serves(recorder, &name, &store, begun + bound)?;
    }
    let took = cluster.clock().now().saturating_sub(begun);
    clients::check_recovery(endpoints, settings, recorder)?;

    let have_clients_finished = |cluster: &Cluster| cluster.tasks() == endless_tasks;
    if !cluster.run_until(Duration::from_secs(3_600), have_clients_finished)? {
        cluster.fail("a client got no result within an hour");
    }
    cluster.failure().map_or_else(|| Ok(count_ticks(took, settings.heartbeat / 2)), Err)
}

/// Returns the name of a running node that has not joined or not reached its final role yet.
fn find_joining(cluster: &Cluster) -> Option<String> {
    let is_joining = |node: &&SimNode| node.core().is_some_and(|core| !has_final_role(core));
    cluster.shared.world.lock().machines.iter().find(is_joining).map(|node| node.name.clone())
}

/// Checks that all watchers receive the remaining events soon after the last write.
///
/// Each watcher must then report the newest revision on request.
fn check_watchers_catch_up(
    cluster: &Cluster,
    settings: &RunSettings,
    watch_checks: &WatchChecks,
) -> Result<(), Failure> {
    watch_checks.set_phase(WatchPhase::ReceiveOnly);
    cluster.run_until(SETTLE_TIMEOUT, Cluster::is_settled)?;

    // Give clients extra time, until no more events arrive. A client needs a round trip for each
    // page of events, and a ping to learn the newest revision.
    let has_clients = !cluster.shared.world.lock().clients.as_slice().is_empty();
    let mut received = None;
    while has_clients && received != Some(watch_checks.counts()) {
        received = Some(watch_checks.counts());
        cluster.run_for(settings.election)?;
    }

    let mut max_idle = settings.heartbeat * RECOVERY_ELECTIONS;
    // A corrupt disk can leave a value that no member can supply.
    if cluster.shared.world.lock().machines.iter().any(|node| node.is_corrupt) {
        max_idle += settings.election * FAILING_READS_ELECTIONS;
    }

    // Only rounds without any event count toward the timeout, because a slow consumer can have a
    // backlog of any length.
    let mut idle = Duration::ZERO;
    let missing = loop {
        let events = watch_checks.counts().events;
        cluster.run_for(settings.heartbeat)?;
        if watch_checks.counts().events == events {
            idle += settings.heartbeat;
        }
        let missing = watch_checks.first_missing(|_| true);
        if missing.is_none() || idle >= max_idle {
            break missing;
        }
    };

    watch_checks.set_phase(WatchPhase::RequestProgress);
    let lagging = retry_until_none(cluster, settings, || watch_checks.first_without_progress())?;
    watch_checks.set_phase(WatchPhase::Done);
    if let Some(message) = missing.or(lagging) {
        cluster.fail(message);
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Waits until `find_problem` returns `None`, or returns its last result after a timeout.
fn retry_until_none(
    cluster: &Cluster,
    settings: &RunSettings,
    find_problem: impl Fn() -> Option<String>,
) -> Result<Option<String>, Failure> {
    for _ in 0..RECOVERY_ELECTIONS {
        cluster.run_for(settings.heartbeat)?;
        if find_problem().is_none() {
            return Ok(None);
        }
    }
    Ok(find_problem())
}

/// Checks that a read and a write through a member or a client succeed before the `deadline`.
fn check_serves(
    recorder: &CheckedCaller,
    name: &str,
    store: &Store,
    deadline: Duration,
) -> Result<(), Failure> {
    let cluster = &recorder.cluster;
    let put = Operation::Put(PutCommand::new(RECOVERY_KEY.into(), Bytes::from(name.to_owned())));
    let get = Operation::Get { key: RECOVERY_KEY.into(), at: None, serializable: false };
    let call = |op: Operation| {
        let limit = deadline.saturating_sub(cluster.clock().now()).max(Duration::from_millis(1));
        let caller = recorder.clone();
        let via = name.to_owned();
        let store = store.clone();
        cluster.block_on(async move { caller.call(u32::MAX, &via, &store, &op, limit).await })
    };

    for op in [get, put] {
        let origin = recorder.replay.lock().clients.origin_in_use(name);
        let mut response = call(op.clone())?;
        if clients::may_be_forgotten(recorder, name, origin, &response) {
            response = call(op)?;
        }
        if let CallResponse::Failed { error, .. } = response {
            cluster.fail(format!("{name} fails long after the last fault: {error:?}"));
        }
    }
    Ok(())
}

fn count_ticks(duration: Duration, tick: Duration) -> u64 {
    u64::try_from(duration.as_nanos() / tick.as_nanos().max(1)).unwrap_or(u64::MAX)
}
