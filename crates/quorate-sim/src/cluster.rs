//! The public interface of a simulated cluster.

mod backup;
pub(crate) mod builder;
mod clients;
mod faults;
mod members;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::builder::Builder;
use crate::clock::Clock;
#[cfg(feature = "selftest")]
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::rng::Seed;
use crate::simulation::Simulation;
#[cfg(feature = "selftest")]
use quorate::internals::Instant;
use quorate::internals::{Backend, ErrorKind, StoreInternals, nanos, transfer_leader};
use quorate::{Call, Error, NodeId, Result, Store};

/// A simulated cluster. Clones are cheap, so a task can own a clone and inject faults.
///
/// Tasks run and time passes only during calls that run the cluster: [`run_for`](Self::run_for),
/// [`run_until`](Self::run_until), [`block_on`](Self::block_on), or a blocking call (`wait`) on a
/// handle from outside of the simulation. Simulated time passes as fast as the processor permits.
///
/// Checkers verify the protocol all the time. After a violation, every method that runs the cluster
/// returns the [`Failure`], and the simulation stops. A panic in a task is a failure too. A
/// blocking call then fails with [`Halted`](quorate::ErrorKind::Halted) and the failure's message.
///
/// ```
/// use quorate_sim::{Cluster, Seed};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::new(Seed::new(7))?;
/// assert_eq!(cluster.names(), ["a", "b", "c"]);
/// let first = cluster.wait_for_leader()?;
/// cluster.store(&first)?.put("color", "green").wait()?;
///
/// // The others elect a new leader. The data is still there.
/// cluster.isolate(&first)?;
/// let another = |cluster: &Cluster| cluster.leader().is_some_and(|name| name != first);
/// assert!(cluster.run_until(Duration::from_secs(60), another)?);
/// let second = cluster.leader().unwrap();
/// let store = cluster.store(&second)?;
/// let clock = cluster.clock();
/// cluster.spawn(async move {
///     while store.get("color").await.is_err() {
///         clock.sleep(Duration::from_millis(50)).await;
///     }
/// });
/// cluster.run_for(Duration::from_secs(5))?;
/// assert_eq!(cluster.tasks(), 0);
///
/// // All machines lose power, and start again with what was synced.
/// for name in cluster.names() {
///     cluster.cut_power(&name)?;
///     assert!(!cluster.is_up(&name)?);
///     cluster.start(&name)?;
/// }
/// cluster.heal();
/// cluster.settle()?; // all members have the same state
/// assert!(cluster.store(&first)?.get("color").wait()?.kv.is_some());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Cluster {
    #[doc(hidden)]
    pub shared: Arc<Simulation>,
}

impl Cluster {
    /// Creates a cluster of three members without faults.
    ///
    /// # Errors
    ///
    /// This function currently never fails, because such a cluster is within all limits.
    pub fn new(seed: Seed) -> Result<Self> {
        Builder::new(seed).build()
    }

    /// Returns the seed of the simulation.
    pub fn seed(&self) -> Seed {
        self.shared.world.lock().cx.seed
    }

    /// Returns the names of the members, in order.
    ///
    /// The list omits members that have halted because they were removed or cannot heal, and
    /// machines that are switched off.
    pub fn names(&self) -> Vec<String> {
        let world = self.shared.world.lock();
        world
            .machines
            .iter()
            .filter(|node| !node.is_retired())
            .map(|node| node.name.clone())
            .collect()
    }

    /// Returns the clock of the simulation.
    pub fn clock(&self) -> Clock {
        Clock { shared: Arc::downgrade(&self.shared) }
    }

    /// Returns a handle that accesses the store through a running member.
    ///
    /// The handle is closed when the member stops. After the member has restarted, get a new
    /// handle.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed) while the member is down; [`is_invalid`](Error::is_invalid)
    /// if no member has this name.
    pub fn store(&self, member: &str) -> Result<Store> {
        Ok(Store::new(self.backend(member)?))
    }

    /// Transfers leadership from `member` to another member.
    ///
    /// `member` must be the leader, as with
    /// [`Node::transfer_leader`](quorate::Node::transfer_leader).
    ///
    /// # Errors
    ///
    /// As for [`store`](Self::store); also [`is_invalid`](Error::is_invalid) if `to` is not a
    /// member.
    pub fn transfer_leader(&self, member: &str, to: &str) -> Result<Call<()>> {
        let to = self.id(to)?;
        Ok(transfer_leader(&self.backend(member)?, to))
    }

    #[doc(hidden)]
    pub fn backend(&self, member: &str) -> Result<Arc<dyn Backend>> {
        let position = self.position(member)?;
        let world = self.shared.world.lock();
        let Some(running) = world.machines.running(position) else {
            return Err(Error::new(ErrorKind::Closed, format!("{member} is down")));
        };
        Ok(Arc::clone(&running.backend) as Arc<dyn Backend>)
    }

    /// Returns the name of the leader with the highest term; `None` if no running member leads.
    ///
    /// The leader of an open cluster takes precedence over the leader of an unopened one.
    pub fn leader(&self) -> Option<String> {
        self.shared.world.lock().machines.newest_leader().map(|node| node.name.clone())
    }

    /// Returns whether the process of a member is running.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if no member has this name.
    pub fn is_up(&self, member: &str) -> Result<bool> {
        let position = self.position(member)?;
        Ok(self.shared.world.lock().machines.running(position).is_some())
    }

    /// Returns the id of a member.
    ///
    /// The id changes when the node continues as a new member.
    ///
    /// # Errors
    ///
    /// See [`is_up`](Self::is_up).
    pub fn id(&self, member: &str) -> Result<NodeId> {
        self.with_machine(member, |node| node.member)
    }

    #[doc(hidden)]
    pub fn position(&self, member: &str) -> Result<usize> {
        let world = self.shared.world.lock();
        let found = world.machines.iter().position(|node| node.name == member);
        found.ok_or_else(|| {
            let names: Vec<&str> = world.machines.iter().map(|node| &*node.name).collect();
            Error::new(
                ErrorKind::Invalid,
                format!("no member {member:?}: the members are {}", names.join(", ")),
            )
        })
    }

    // ---- running the simulation

    /// Starts a task. It runs while the cluster runs, in an order that depends only on the seed.
    ///
    /// A task that holds a clone of the cluster and never ends keeps the cluster in memory. If the
    /// cluster drops an unfinished task and a destructor of that task panics, the process aborts.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.shared.tasks.spawn(task);
    }

    /// Returns the number of tasks that have not ended.
    pub fn tasks(&self) -> usize {
        self.shared.tasks.live()
    }

    /// Runs the cluster for `duration` of simulated time.
    ///
    /// # Errors
    ///
    /// A checker found a violation, or a task panicked.
    pub fn run_for(&self, duration: Duration) -> Result<(), Failure> {
        let end = nanos(self.clock().now().saturating_add(duration));
        self.shared.run_until(end);
        self.failure().map_or(Ok(()), Err)
    }

    /// Runs the cluster until `holds` returns true, for at most `longest`. Returns the last result
    /// of `holds`.
    ///
    /// # Errors
    ///
    /// A checker found a violation, or a task panicked.
    pub fn run_until(
        &self,
        longest: Duration,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Failure> {
        let end = self.clock().now().saturating_add(longest);
        loop {
            if holds(self) {
                return Ok(true);
            }
            let next = self.shared.world.lock().cx.queue.next_at();
            let idle = self.shared.is_idle();
            if idle && next.is_none_or(|at| Duration::from_nanos(at) > end) {
                self.shared.world.lock().cx.advance_to(nanos(end));
                return Ok(holds(self));
            }
            if !self.shared.step() {
                return match self.failure() {
                    Some(failure) => Err(failure),
                    None => Ok(false),
                };
            }
        }
    }

    /// Runs the cluster until a future is ready, and returns its output.
    ///
    /// # Errors
    ///
    /// A checker found a violation, a task panicked, or the future was not ready after 100,000 s of
    /// simulated time.
    pub fn block_on<F>(&self, future: F) -> Result<F::Output, Failure>
    where
        F: Future + Send + 'static,
        F::Output: Send,
    {
        const TIMEOUT: Duration = Duration::from_secs(100_000);
        let slot = Arc::new(Mutex::new(None));
        let filled = Arc::clone(&slot);
        self.spawn(async move {
            let output = future.await;
            *filled.lock() = Some(output);
        });
        self.run_until(TIMEOUT, |_| slot.lock().is_some())?;
        let output = slot.lock().take();
        output.ok_or_else(|| self.fail_with(format!("a future was not ready after {TIMEOUT:?}")))
    }

    /// Runs the cluster until a member leads, and returns its name.
    ///
    /// # Errors
    ///
    /// A checker found a violation, a task panicked, or no member leads after a minute.
    pub fn wait_for_leader(&self) -> Result<String, Failure> {
        const TIMEOUT: Duration = Duration::from_secs(60);
        self.run_until(TIMEOUT, |cluster| cluster.leader().is_some())?;
        self.leader().ok_or_else(|| self.fail_with(format!("no member leads after {TIMEOUT:?}")))
    }

    /// Ends all tasks and faults, waits until the members have converged, and runs the final
    /// checks.
    ///
    /// All running nodes must then be members with their final roles, and have the same state.
    ///
    /// # Errors
    ///
    /// A checker found a violation, or the members still differ after 600 s of simulated time.
    pub fn settle(&self) -> Result<(), Failure> {
        const TIMEOUT: Duration = Duration::from_secs(600);
        self.shared.tasks.clear();
        self.end_faults();
        let settled =
            self.run_until(TIMEOUT, |cluster| cluster.shared.world.lock().is_settled())?;
        if !settled {
            self.fail(format!("members differ {TIMEOUT:?} after the end of all faults"));
        }
        let mut world = self.shared.world.lock();
        if world.machines.has_quorum() {
            world.checks().check_end();
        }
        drop(world);
        self.failure().map_or(Ok(()), Err)
    }

    /// Returns the first failure, if there was one.
    pub fn failure(&self) -> Option<Failure> {
        self.shared.world.lock().cx.failure().cloned()
    }

    /// Reports a failure that one of your own checks has found.
    pub fn fail(&self, message: impl Into<String>) {
        self.shared.world.lock().cx.fail(message.into());
    }

    /// Reports a failure, and returns the first failure of the simulation.
    fn fail_with(&self, message: String) -> Failure {
        self.fail(message);
        self.failure().unwrap_or_else(|| Failure::unknown(self.seed()))
    }

    /// Returns a hash of the event log. Equal runs have equal hashes.
    pub fn trace_hash(&self) -> u64 {
        self.shared.world.lock().cx.trace.hash()
    }

    /// Adds a custom line to the event log.
    pub fn note(&self, text: impl Into<String>) {
        self.shared.world.lock().cx.note(text.into());
    }
}

/// Methods for the tests of quorate itself.
#[cfg(feature = "selftest")]
impl Cluster {
    /// Returns the permanent id of a member's machine, which the checkers use.
    #[doc(hidden)]
    pub fn machine_id(&self, member: &str) -> Result<NodeId> {
        self.with_machine(member, |node| node.id)
    }

    /// Returns the global time of the simulation.
    pub(super) fn instant(&self) -> Instant {
        Instant::from_nanos(self.shared.world.lock().cx.now)
    }

    /// Polls a task, or processes an event that is due at the current time.
    ///
    /// Returns false if no task or event is ready, and after a failure.
    #[doc(hidden)]
    pub fn step_now(&self) -> bool {
        let world = self.shared.world.lock();
        let is_due = world.cx.queue.next_at().is_some_and(|at| at <= world.cx.now);
        drop(world);
        (is_due || !self.shared.is_idle()) && self.shared.step()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.shared.world.lock().cx.has_failed()
    }

    /// Records that a rare path was reached.
    pub(super) fn record_rare_path(&self, path: RarePath) {
        self.shared.world.lock().cx.coverage.hit(path);
    }

    /// Returns whether the members have converged and all pauses and stalls have ended.
    ///
    /// If too few members can start to form a quorum, the members need not converge.
    pub(super) fn is_settled(&self) -> bool {
        self.shared.world.lock().is_settled()
    }

    /// Returns whether enough members can run to form a quorum.
    #[doc(hidden)]
    pub fn has_quorum(&self) -> bool {
        self.shared.world.lock().machines.has_quorum()
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("seed", &self.seed())
            .field("members", &self.names())
            .field("time", &self.clock().now())
            .finish_non_exhaustive()
    }
}
