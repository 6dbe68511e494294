//! A complete run of the simulator: clients with faults, then recovery, then the checkers.

mod holders;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::builder::Builder;
use super::cluster::Cluster;
use super::failure::Failure;
use super::faults::{Fault, Faults, Profile};
use super::held::HolderChecks;
use super::history::{Call, CallResponse, History, Operation};
use super::operator::Operator;
use super::rare_paths::RarePath;
use super::rng::{Seed, SimRng};
use super::simulation::panic_text;
use super::stranger::{ATTACK_RATE, Stranger};
use super::watched::{Notes, Phase};
use super::workload::{CallRecorder, Holders, Watchers, Workload};
use quorate::internals::{PutCommand, Settings};
use quorate::{Config, Store};

/// The default number of calls in a run.
const CALLS: u64 = 2_000;

/// The number of election timeouts within which a cluster must work again after all faults.
const LIVE_WITHIN: u32 = 20;

/// The number of election timeouts within which the changes of the members must end after all
/// faults, not counting the time until invitations expire.
const CHANGED_WITHIN: u32 = 150;

/// The time after which an unused invitation expires.
const INVITATION_TTL: Duration = Duration::from_secs(2);

/// The time within which all members must reach the same state after the last write.
const SETTLED_WITHIN: Duration = Duration::from_secs(600);

/// The key that each member reads and writes after the faults have ended.
const PEACE: &str = "peace";

/// A run of the simulator, with random clients, settings and faults from one seed.
///
/// In the first phase, clients make calls while faults occur, and every result must be correct. In
/// the second phase, there are no faults, and everything must soon work again.
///
/// ```
/// use quorate_sim::{Profile, Run, Seed};
///
/// # fn main() -> Result<(), quorate_sim::Failure> {
/// let report = Run::new(Seed::new(7)).profile(Profile::Network).calls(100).run()?;
/// assert!(report.answered > 0);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Run {
    seed: Seed,
    profile: Profile,
    /// Replaces the faults of the profile.
    faults: Option<Faults>,
    members: Option<usize>,
    calls: u64,
    /// Whether the clients hold leases.
    holders: bool,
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
    /// The number of founders.
    pub members: usize,
    /// The number of calls that the clients made.
    pub calls: u64,
    /// The number of successful calls.
    pub answered: u64,
    /// The number of calls with an unknown outcome: the write may or may not be applied.
    pub unknown: u64,
    /// The number of watchers.
    pub watchers: u64,
    /// The number of events that all watchers received together.
    pub watched: u64,
    /// The number of leases that clients held, in a run with [`holders`](Run::holders).
    pub leases: u64,
    /// The number of locks that clients acquired, in such a run.
    pub locks: u64,
    /// The duration of the run in simulated time.
    pub span: Duration,
    /// The duration in ticks (half a heartbeat interval), multiplied by the number of members.
    pub ticks: u64,
    /// The number of events in the event log.
    pub events: u64,
    /// The number of ticks from the end of the faults until all members worked again.
    pub live_after: u64,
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
            calls: CALLS,
            holders: false,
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

    /// Sets the faults, in place of those of a profile. The members then do not change.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.faults = Some(faults);
        self
    }

    /// Sets the number of founders, from 1 to 16. By default, it is random.
    pub fn members(mut self, count: usize) -> Self {
        self.members = Some(count);
        self
    }

    /// Sets the number of calls that the clients make. The default is 2,000.
    pub fn calls(mut self, calls: u64) -> Self {
        self.calls = calls;
        self
    }

    /// Makes the clients hold leases instead of reading and writing. The clock errors are then
    /// within the limits that lease holders rely on. With clock faults, some runs exceed these
    /// limits, and do not check deadlines.
    pub fn holders(mut self) -> Self {
        self.holders = true;
        self
    }

    /// Sets the duration of the first phase in ticks of a member. By default, it is random.
    pub fn ticks(mut self, ticks: u64) -> Self {
        self.ticks = Some(ticks);
        self
    }

    /// Keeps all events as text, in [`Report::trace`] or [`Failure::events`].
    pub fn trace(mut self) -> Self {
        self.trace = true;
        self
    }

    /// Keeps the calls of the clients and their results, in [`Report::history`] or
    /// [`Failure::history`]. The format is EDN with one event in each line, as Jepsen uses it.
    pub fn history(mut self) -> Self {
        self.history = true;
        self
    }

    /// Returns the command that repeats this run and prints its events. There is no such command
    /// for custom faults and members: such a run needs the program that created it.
    ///
    /// ```
    /// # use quorate_sim::{Profile, Run, Seed};
    /// let command = Run::new(Seed::new(7)).profile(Profile::Disk).command();
    /// assert!(command.contains("--replay 7 --profile disk"));
    /// ```
    pub fn command(&self) -> String {
        let Self { seed, profile, .. } = self;
        if self.faults.is_some() || self.members.is_some() {
            return format!("the same program, with Seed::new({seed})");
        }
        let calls = if self.calls == CALLS { None } else { Some(self.calls) };
        let option =
            |name, value: Option<u64>| value.map_or(String::new(), |it| format!(" {name} {it}"));
        let (calls, ticks) = (option("--calls", calls), option("--ticks", self.ticks));
        let holders = if self.holders { " --holders" } else { "" };
        format!(
            "cargo run --release -p quorate-sim --example simulate -- \
             --replay {seed} --profile {profile}{holders}{calls}{ticks} --trace"
        )
    }

    /// Executes the run.
    ///
    /// # Errors
    ///
    /// Fails if a guarantee was violated, or if anything panicked.
    pub fn run(&self) -> Result<Report, Failure> {
        let history = Arc::<Mutex<History>>::default();
        let ran = catch_unwind(AssertUnwindSafe(|| self.run_recorded(&history)));
        let ran = ran.unwrap_or_else(|panic| {
            let what = format!("panic: {}", panic_text(&*panic));
            Err(Failure { what, replay: Some(self.command()), ..Failure::unknown(self.seed) })
        });
        if !self.history {
            return ran;
        }
        let history = history.lock().edn();
        match ran {
            Ok(report) => Ok(Report { history, ..report }),
            Err(failure) => Err(Failure { history, ..failure }),
        }
    }

    fn run_recorded(&self, history: &Arc<Mutex<History>>) -> Result<Report, Failure> {
        let mut rng = SimRng::of_part(self.seed, "run");
        let mut setting = Setting::drawn(&mut rng);
        setting.members = self.members.unwrap_or(setting.members);
        let span = match self.ticks {
            Some(ticks) => {
                (setting.heartbeat / 2).saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX))
            }
            None => rng.span(Duration::from_secs(2), Duration::from_secs(20)),
        };
        let mut watchers = Watchers::drawn(self.seed, span);
        let (own, max_pinned) = (setting.clone(), watchers.max_pinned);
        let faults = self.faults.clone().unwrap_or_else(|| self.profile.faults(self.seed));
        let (faults, loose) =
            if self.holders { holders::with_clocks(faults, self.seed) } else { (faults, true) };
        let cluster = Builder::new(self.seed)
            .members(setting.members)
            .config(move |config| own.apply(config).max_pinned_revisions(max_pinned))
            .faults(faults)
            .replay(self.command())
            .draw_max_changes()
            .build()
            .map_err(|error| Failure::before(self.seed, &error))?;
        if self.trace {
            cluster.shared.world.lock().trace.read_all();
        }
        cluster.shared.world.lock().set_pace(watchers.pace);
        let notes = Notes::new(&cluster, max_pinned);
        let (history, replay) = (Arc::clone(history), Arc::clone(&notes.replay));
        let recorder = CallRecorder { cluster: cluster.clone(), history, replay };
        let workload = Workload::drawn(&mut rng, self.calls, span);
        let holdings = self.holders.then(|| HolderChecks::new(&cluster, &notes.replay, loose));
        let observing = match &holdings {
            Some(holdings) => {
                let floor = setting.election * 3 / 2;
                Holders::drawn(self.seed, floor, span).start(&cluster, holdings)
            }
            None => {
                workload.start(&cluster, &mut rng, &recorder);
                0
            }
        };
        let watching = observing + watchers.start(&cluster, workload.keys, &notes);
        self.run_faults(&cluster, &setting, span)?;
        let live_after = phase_of_peace(&cluster, &setting, &recorder, watching)?;
        if let Some(holdings) = &holdings {
            holders::peace(&cluster, &setting, holdings)?;
        }
        hear_out(&cluster, &setting, &notes)?;
        cluster.settle()?;
        match &holdings {
            Some(holdings) => holdings.check_end()?,
            None => recorder.check_end()?,
        }
        let report = self.report(&cluster, &setting, &recorder.history.lock(), live_after);
        let (watchers, watched) = notes.counts();
        let (leases, locks) = holdings.map_or((0, 0), |holdings| holdings.counts());
        Ok(Report { watchers, watched, leases, locks, ..report })
    }

    /// Runs the first phase. If the members change, it ends when all changes are complete.
    fn run_faults(
        &self,
        cluster: &Cluster,
        setting: &Setting,
        span: Duration,
    ) -> Result<(), Failure> {
        if self.faults.is_some() || !self.profile.changes_members(self.seed) {
            return cluster.run_for(span);
        }
        let mut rng = SimRng::of_part(self.seed, "stranger");
        cluster.shared.world.lock().stranger =
            rng.chance(300_000).then(|| Stranger::new(rng, ATTACK_RATE));
        let rng = SimRng::of_part(self.seed, "operator");
        let activity = Operator::start(cluster, rng, setting.election, span);
        cluster.run_for(span)?;
        cluster.end_faults();
        let bound = setting.election * CHANGED_WITHIN + INVITATION_TTL * 10;
        cluster.run_until(bound, |_| activity.lock().is_none())?;
        if let Some(activity) = activity.lock().clone() {
            cluster.fail(format!("{bound:?} after the last fault, the operator still {activity}"));
        }
        cluster.failure().map_or(Ok(()), Err)
    }

    fn report(
        &self,
        cluster: &Cluster,
        setting: &Setting,
        history: &History,
        live_after: u64,
    ) -> Report {
        let calls = history.calls().iter();
        let is_answered = |call: &&Call| call.response().is_some_and(|it| it.revision().is_some());
        let answered = calls.clone().filter(is_answered).count() as u64;
        let unknown = calls.filter(|call| call.is_unknown_write()).count() as u64;
        let mut world = cluster.shared.world.lock();
        world.rare_paths.told(history);
        let (counts, events) = (world.rare_paths.counts.clone(), world.trace.count());
        let trace = world.trace.take_lines();
        drop(world);
        let span = cluster.clock().now();
        Report {
            seed: self.seed,
            members: setting.members,
            calls: history.calls().len() as u64,
            answered,
            unknown,
            watchers: 0,
            watched: 0,
            leases: 0,
            locks: 0,
            span,
            ticks: ticks(span, setting.heartbeat / 2) * setting.members as u64,
            events,
            live_after,
            faults: counts.faults,
            paths: counts.paths,
            trace_hash: cluster.trace_hash(),
            trace,
            history: String::new(),
        }
    }
}

/// Ends the faults, and checks that the cluster soon works and that all clients get a result.
/// Returns the number of ticks until all members that can open read and write again.
fn phase_of_peace(
    cluster: &Cluster,
    setting: &Setting,
    recorder: &CallRecorder,
    watching: usize,
) -> Result<u64, Failure> {
    cluster.end_faults();
    cluster.run_until(Duration::from_secs(60), |it| it.shared.world.lock().is_quiet())?;
    // Writes fail until the last reports of full disks have expired, to and from the leader. Such
    // a report may still be on its way.
    cluster.run_until(Duration::from_secs(60), |it| !it.shared.world.lock().has_full_disk())?;
    let delayed_until = Duration::from_nanos(cluster.shared.world.lock().delayed_until);
    cluster.run_for(delayed_until.saturating_sub(cluster.clock().now()))?;
    cluster.run_for(setting.election * 3)?;
    let begun = cluster.clock().now();
    let bound = setting.election * LIVE_WITHIN;
    let has_opened = |cluster: &Cluster, name: &String| {
        let (up, refuses) = (cluster.is_up(name), cluster.refuses(name));
        up.unwrap_or_default() || refuses.unwrap_or_default()
    };
    cluster.run_until(bound, |it| it.names().iter().all(|name| has_opened(it, name)))?;
    let refuses = |name: &String| cluster.refuses(name).unwrap_or_default();
    if !cluster.has_quorum() {
        // The disks of too many members are damaged, and these members correctly refuse to open.
        if !cluster.names().iter().any(refuses) {
            cluster.fail("the voters have no quorum, although no disk is damaged");
        }
        return cluster.run_for(bound).map(|()| 0);
    }
    for name in cluster.names().into_iter().filter(|name| !refuses(name)) {
        let Ok(store) = cluster.store(&name) else {
            cluster.fail(format!("{name} is not up {bound:?} after the last fault"));
            break;
        };
        let value = Bytes::from(name.clone());
        let put = Operation::Put(PutCommand::new(PEACE.into(), value));
        let get = Operation::Get { key: PEACE.into(), at: None, serializable: false };
        for op in [get, put] {
            let limit = bound.saturating_sub(cluster.clock().now().saturating_sub(begun));
            let limit = limit.max(Duration::from_millis(1));
            let response = ask(cluster, recorder, &name, &store, op, limit)?;
            if let CallResponse::Failed { error, .. } = response {
                cluster.fail(format!("{name} fails {bound:?} after the last fault: {error:?}"));
            }
        }
    }
    let took = cluster.clock().now().saturating_sub(begun);
    let all = |cluster: &Cluster| cluster.tasks() == watching;
    if !cluster.run_until(Duration::from_secs(3_600), all)? {
        cluster.fail("a client got no result within an hour");
    }
    cluster.failure().map_or_else(|| Ok(ticks(took, setting.heartbeat / 2)), Err)
}

/// Checks that all watchers soon receive the remaining events, when there are no more writes.
/// They must then report the newest revision on request.
fn hear_out(cluster: &Cluster, setting: &Setting, notes: &Notes) -> Result<(), Failure> {
    notes.set_phase(Phase::Quiet);
    cluster.run_until(SETTLED_WITHIN, Cluster::is_settled)?;
    let lacking = soon_none(cluster, setting, || notes.lacking(|_| true))?;
    notes.set_phase(Phase::Ask);
    let behind = soon_none(cluster, setting, || notes.behind())?;
    notes.set_phase(Phase::Over);
    if let Some(what) = lacking.or(behind) {
        cluster.fail(what);
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Waits until `complain` returns `None`. Returns its last result if that takes too long.
fn soon_none(
    cluster: &Cluster,
    setting: &Setting,
    complain: impl Fn() -> Option<String>,
) -> Result<Option<String>, Failure> {
    for _ in 0..LIVE_WITHIN {
        cluster.run_for(setting.heartbeat)?;
        if complain().is_none() {
            return Ok(None);
        }
    }
    Ok(complain())
}

/// Makes a call from an additional client and records it.
fn ask(
    cluster: &Cluster,
    recorder: &CallRecorder,
    name: &str,
    store: &Store,
    op: Operation,
    limit: Duration,
) -> Result<CallResponse, Failure> {
    let (recorder, name, store) = (recorder.clone(), name.to_owned(), store.clone());
    cluster.block_on(async move { recorder.call(u32::MAX, &name, &store, &op, limit).await })
}

fn ticks(span: Duration, tick: Duration) -> u64 {
    u64::try_from(span.as_nanos() / tick.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// The random settings of a cluster.
#[derive(Clone, Debug)]
struct Setting {
    members: usize,
    heartbeat: Duration,
    election: Duration,
    snapshot_count: u64,
    catchup: u64,
    snapshots: usize,
    /// Members whose names sort before this one have the smallest limit on envelopes.
    small_before: &'static str,
    inflight: usize,
}

impl Setting {
    fn drawn(rng: &mut SimRng) -> Self {
        let heartbeat = rng.span(Duration::from_millis(4), Duration::from_millis(100));
        let ratio = u32::try_from(5 + rng.below(10)).unwrap_or(10);
        Self {
            members: [1, 3, 3, 3, 3, 3, 5, 5, 2, 4].get(rng.place(10)).copied().unwrap_or(3),
            heartbeat,
            election: heartbeat * ratio,
            snapshot_count: [10, 50, 300, 100_000].get(rng.place(4)).copied().unwrap_or(50),
            catchup: [0, 5, 5_000].get(rng.place(3)).copied().unwrap_or(0),
            snapshots: 1 + rng.place(5),
            small_before: ["", "", "b", "z"].get(rng.place(4)).copied().unwrap_or_default(),
            inflight: 1 + rng.place(64),
        }
    }

    fn apply(&self, config: Config) -> Config {
        let config = config
            .heartbeat_interval(self.heartbeat)
            .election_timeout(self.election)
            .snapshot_count(self.snapshot_count)
            .snapshot_catchup_entries(self.catchup)
            .max_snapshots(self.snapshots)
            .max_inflight_appends(self.inflight)
            .promotion_delay(self.election / 2)
            .invitation_ttl(INVITATION_TTL)
            .segment_bytes(64 << 10);
        if Settings::new(&config).name.as_str() >= self.small_before {
            return config;
        }
        // The smallest allowed limits: snapshots are sent in many chunks, and other members must
        // split what they would otherwise send in one envelope.
        config.max_request_bytes(48 << 10).max_message_bytes(64 << 10).snapshot_log_bytes(64 << 10)
    }
}
