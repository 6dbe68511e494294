//! The [`Backend`] of a simulated member, which its handles use.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::failure::Failure;
use crate::local_clock::system_time;
use quorate::internals::{
    Backend, BackendInfo, CallerState, Core, ErrorInternals, ErrorKind, Instant, Limits, LocalData,
    Mailbox, MvccReader, QueueSummary, RoleRecords, Scheduler, Submission, SubmitMode, WatchHub,
    WatchSource,
};
use quorate::{ClusterId, Error, Format, Index, LeaseId, NodeId, Result, Term};

const TASK_BLOCKS: &str = "a task of a simulation cannot block: await the call instead";

/// The operations of the simulation that [`SimBackend`] needs.
///
/// With this trait, this module does not depend on `simulation`, which is a higher layer.
pub(super) trait Runtime: Send + Sync {
    /// Returns the time of a member's own clock, or `None` while the world is locked.
    fn try_local_now(&self, position: usize) -> Option<Instant>;

    /// Schedules an event loop iteration. Returns false while the world is locked.
    fn try_wake(&self, position: usize) -> bool;

    /// Returns the client of each lease in `leases`. Returns `None` if the member is down or the
    /// world is locked.
    fn clients_of(&self, position: usize, leases: &[LeaseId]) -> Option<BTreeMap<LeaseId, String>>;

    /// Describes a wait queue. Returns `None` if the member is down or the world is locked.
    fn queue_summary(
        &self,
        position: usize,
        directory: &[u8],
        max_holders: usize,
    ) -> Option<QueueSummary>;

    /// Returns the last entry that a member has applied, unless it is down or the world is locked.
    fn applied(&self, position: usize) -> Option<Index>;

    /// Returns the outage of a member. Returns `None` if the member is down or the world is locked.
    fn outage(&self, position: usize) -> Option<(Instant, String)>;

    /// Returns whether the simulation is running, which means that the caller is a simulated task.
    fn is_running(&self) -> bool;

    /// Polls a task, or processes the next event. Returns false if nothing is left to run, the
    /// simulation has failed, or the caller is a task.
    fn step(&self) -> bool;

    /// Runs a job later, as a task.
    fn defer(&self, job: Box<dyn FnOnce() + Send>);

    /// Records a violation, which stops the simulation.
    fn fail(&self, message: String);

    /// Returns the failure that has stopped the simulation. `None` while the world is locked.
    fn try_failure(&self) -> Option<Failure>;
}

/// The backend of a member's process. Each restart of the member creates a new backend.
///
/// After the process has ended, calls on its handles fail, even if the member has restarted.
pub(super) struct SimBackend {
    runtime: Weak<dyn Runtime>,
    pub(super) position: usize,
    pub(super) limits: Limits,
    pub(super) mailbox: Mailbox,
    pub(super) reader: MvccReader,
    pub(super) watches: Arc<WatchHub>,
    caller_state: CallerState,
    roles: RoleRecords,
    /// Set when the process has ended. Contains the error if the member halted.
    ended: OnceLock<Option<Arc<Error>>>,
    /// Whether this node is the leader and the only voter.
    leads_alone: AtomicBool,
    is_in_full_minority: AtomicBool,
    has_joined: AtomicBool,
    /// `Core::current_as_of` in nanoseconds of the member's own clock; 0 if unknown.
    current_as_of: AtomicU64,
    term: AtomicU64,
    format: AtomicU8,
    /// The ids of the cluster and the member, which change if the node becomes a new member.
    cluster: AtomicU64,
    member: AtomicU64,
    /// The time of the member's own clock at its last event loop iteration, in nanoseconds.
    iterated_at: AtomicU64,
    names: Mutex<MemberNames>,
    wakeups: Arc<Wakeups>,
}

/// The name of each member in one version of the member list.
#[derive(Default)]
struct MemberNames {
    version: Index,
    by_id: BTreeMap<NodeId, String>,
}

/// The members that received a request while the world was locked, for example from a callback.
///
/// After its current step, the world schedules an event loop iteration for each of these members.
#[derive(Default)]
pub(super) struct Wakeups(Mutex<Vec<usize>>);

impl Wakeups {
    fn push(&self, position: usize) {
        self.0.lock().push(position);
    }

    pub(super) fn take(&self) -> Vec<usize> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl SimBackend {
    pub(super) fn new(
        runtime: Weak<dyn Runtime>,
        position: usize,
        limits: Limits,
        mailbox: Mailbox,
        core: &Core,
        wakeups: &Arc<Wakeups>,
    ) -> Self {
        Self {
            runtime,
            position,
            limits,
            mailbox,
            reader: core.reader(),
            watches: Arc::clone(core.watch_hub()),
            caller_state: CallerState::new(core.holders()),
            has_joined: AtomicBool::new(core.has_joined()),
            roles: RoleRecords::default(),
            ended: OnceLock::new(),
            leads_alone: AtomicBool::new(false),
            is_in_full_minority: AtomicBool::new(false),
            current_as_of: AtomicU64::new(0),
            term: AtomicU64::new(0),
            format: AtomicU8::new(1),
            cluster: AtomicU64::new(0),
            member: AtomicU64::new(0),
            iterated_at: AtomicU64::new(0),
            names: Mutex::default(),
            wakeups: Arc::clone(wakeups),
        }
    }

    /// Records the time of an event loop iteration, for callbacks that run during the iteration.
    pub(super) fn set_iteration_time(&self, now: Instant) {
        self.iterated_at.store(now.nanos(), Ordering::Relaxed);
    }

    /// Returns the time of the member's own clock. While the world is locked, this is the time of
    /// the last event loop iteration.
    fn local_now(&self, runtime: &dyn Runtime) -> Instant {
        let last_iteration = || Instant::from_nanos(self.iterated_at.load(Ordering::Relaxed));
        runtime.try_local_now(self.position).unwrap_or_else(last_iteration)
    }

    /// Copies values from `core` into this backend, so that handles can read them without locking
    /// the world.
    pub(super) fn publish(&self, core: &Core) {
        self.leads_alone.store(core.leads_alone(), Ordering::Relaxed);
        self.is_in_full_minority.store(core.is_in_full_minority(), Ordering::Relaxed);
        self.has_joined.store(core.has_joined(), Ordering::Relaxed);
        self.current_as_of.store(core.current_as_of().nanos(), Ordering::Relaxed);
        self.cluster.store(core.address().cluster.get(), Ordering::Relaxed);
        self.member.store(core.address().node.get(), Ordering::Relaxed);
        self.term.store(core.term().get(), Ordering::Relaxed);
        self.format.store(core.format().get(), Ordering::Relaxed);

        let members = core.machine().members();
        let mut names = self.names.lock();
        if names.version != members.version() || names.by_id.is_empty() {
            names.version = members.version();
            names.by_id = members.iter().map(|member| (member.id, member.name.clone())).collect();
        }
    }

    /// Rejects all further requests. `cause` is the error if the member halted.
    pub(super) fn end(&self, cause: Option<Arc<Error>>) {
        // If the process has already ended, the first cause stays.
        let _ = self.ended.set(cause);
        self.leads_alone.store(false, Ordering::Relaxed);
        self.mailbox.close();
        self.watches.shut_down();
    }

    /// Returns the error for all requests and watchers after the end of the process.
    pub(super) fn end_error(&self) -> Error {
        match self.ended.get() {
            Some(Some(cause)) => Error::halted(cause),
            _ => Error::new(ErrorKind::Closed, "the node is closed"),
        }
    }
}

impl Backend for SimBackend {
    fn submit(&self, submission: Submission, mode: SubmitMode) -> Result<()> {
        let Some(runtime) = self.runtime.upgrade().filter(|_| self.ended.get().is_none()) else {
            return Err(self.end_error());
        };
        if mode == SubmitMode::Blocking && runtime.is_running() {
            return Err(Error::new(ErrorKind::Invalid, TASK_BLOCKS));
        }
        let received_at = self.local_now(&*runtime);
        self.mailbox.push_request(submission, received_at)?;
        if !runtime.try_wake(self.position) {
            self.wakeups.push(self.position);
        }
        Ok(())
    }

    fn local(&self) -> Option<&dyn LocalData> {
        Some(self)
    }

    fn watches(&self) -> &dyn WatchSource {
        &self.watches
    }

    fn caller_state(&self) -> &CallerState {
        &self.caller_state
    }

    fn roles(&self) -> &RoleRecords {
        &self.roles
    }

    fn info(&self) -> BackendInfo {
        BackendInfo {
            format: Format::new(self.format.load(Ordering::Relaxed)).expect("no format is 0"),
            cluster: ClusterId::new(self.cluster.load(Ordering::Relaxed)),
            member: NodeId::new(self.member.load(Ordering::Relaxed)),
            term: Term::new(self.term.load(Ordering::Relaxed)),
            revision: self.reader.revision(),
            client: None,
        }
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn check_open(&self) -> Result<()> {
        if self.ended.get().is_some() { Err(self.end_error()) } else { Ok(()) }
    }
}

impl Scheduler for SimBackend {
    fn now(&self) -> Instant {
        let Some(runtime) = self.runtime.upgrade() else { return Instant::default() };
        self.local_now(&*runtime)
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        system_time(at)
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        park(&self.runtime, is_woken, || deadline.is_some_and(|at| at <= self.now()))
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        // Run the task later. The world is locked while a response is sent, and the task may need
        // that lock.
        let Some(runtime) = self.runtime.upgrade() else { return };
        runtime.defer(task);
    }

    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool) {
        run_blocking(&self.runtime, is_done);
    }

    fn check_running(&self) -> Result<()> {
        check_running(&self.runtime)
    }
}

impl LocalData for SimBackend {
    fn reader(&self) -> Result<&MvccReader> {
        self.watches.check_not_diverged()?;
        self.check_open().map(|()| &self.reader)
    }

    fn leads_alone(&self) -> bool {
        self.leads_alone.load(Ordering::Relaxed)
    }

    fn has_joined(&self) -> bool {
        self.has_joined.load(Ordering::Relaxed)
    }

    fn is_current_within(&self, age: Duration) -> bool {
        let Some(runtime) = self.runtime.upgrade() else { return false };
        let as_of = self.current_as_of.load(Ordering::Relaxed);
        let now = self.local_now(&*runtime);
        as_of > 0 && now.since(Instant::from_nanos(as_of)) <= age
    }

    fn outage(&self) -> Option<(Instant, String)> {
        self.runtime.upgrade()?.outage(self.position)
    }

    fn is_in_full_minority(&self) -> bool {
        self.is_in_full_minority.load(Ordering::Relaxed)
    }

    fn member_name(&self, member: NodeId) -> Option<String> {
        self.names.lock().by_id.get(&member).cloned()
    }

    fn applied(&self) -> Index {
        self.runtime
            .upgrade()
            .and_then(|runtime| runtime.applied(self.position))
            .unwrap_or_default()
    }

    fn queue_summary(&self, directory: &[u8], max_holders: usize) -> QueueSummary {
        let runtime = self.runtime.upgrade();
        let summary = |runtime: Arc<dyn Runtime>| {
            runtime.queue_summary(self.position, directory, max_holders)
        };
        runtime.and_then(summary).unwrap_or_default()
    }

    fn clients_of(&self, leases: &[LeaseId]) -> BTreeMap<LeaseId, String> {
        let runtime = self.runtime.upgrade();
        runtime.and_then(|runtime| runtime.clients_of(self.position, leases)).unwrap_or_default()
    }
}

/// Runs the simulation for a blocking call that waits for its response without [`park`].
pub(super) fn run_blocking(runtime: &Weak<dyn Runtime>, is_done: &mut dyn FnMut() -> bool) {
    let Some(runtime) = runtime.upgrade() else { return };
    if runtime.is_running() {
        runtime.fail(TASK_BLOCKS.to_owned());
    }
    while !is_done() && runtime.step() {}
}

/// Fails if the simulation has failed or was dropped.
pub(super) fn check_running(runtime: &Weak<dyn Runtime>) -> Result<()> {
    let Some(runtime) = runtime.upgrade() else {
        return Err(Error::new(ErrorKind::Closed, "the simulated cluster was dropped"));
    };
    let Some(Failure { seed, at, message, .. }) = runtime.try_failure() else { return Ok(()) };
    let text = format!("the simulation with the seed {seed} failed after {at:?}: {message}");
    Err(Error::new(ErrorKind::Halted, text))
}

/// Runs the simulation while a caller outside the simulation blocks. Returns whether the caller was
/// woken.
pub(super) fn park(
    runtime: &Weak<dyn Runtime>,
    is_woken: &dyn Fn() -> bool,
    is_late: impl Fn() -> bool,
) -> bool {
    let Some(runtime) = runtime.upgrade() else { return false };
    if runtime.is_running() {
        runtime.fail(TASK_BLOCKS.to_owned());
        return false;
    }
    while !is_woken() {
        if is_late() || !runtime.step() {
            return false;
        }
    }
    true
}
