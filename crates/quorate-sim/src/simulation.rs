//! The state that the cluster, its handles and its tasks share.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::backend::Runtime;
use crate::failure::Failure;
use crate::node::{RunningProcess, SimNode};
use crate::tasks::Tasks;
use crate::world::World;
use quorate::Index;
use quorate::LeaseId;
use quorate::internals::{Instant, QueueSummary};

/// The simulation and its tasks.
///
/// Invariant: the simulation never polls a task or drops a user-supplied value while the world is
/// locked. Either action may call a handle, which would lock the world again and deadlock. Only
/// response callbacks may run while the world is locked.
/// [`SimBackend`](crate::backend::SimBackend) relies on this invariant.
pub struct Simulation {
    pub world: Mutex<World>,
    pub tasks: Tasks,
    /// The internal tasks that run clients and move the bytes of their links (`transport.rs`).
    /// Users do not see these tasks, and `Cluster::settle` does not end them.
    pub(super) background: Tasks,
    /// Whether the simulation is running, which means that the caller is a simulated task.
    running: AtomicBool,
}

impl Simulation {
    pub(super) fn new(world: World) -> Self {
        Self {
            world: Mutex::new(world),
            tasks: Tasks::default(),
            background: Tasks::default(),
            running: AtomicBool::new(false),
        }
    }

    /// Returns whether no task waits to be polled.
    pub(super) fn is_idle(&self) -> bool {
        self.tasks.is_idle() && self.background.is_idle()
    }

    /// Polls one task that was woken. Returns false if there is none.
    fn poll_task(&self) -> bool {
        self.tasks.poll_one() || self.background.poll_one()
    }

    /// Polls a task, or processes the next event.
    ///
    /// Returns false if nothing is left to run, the simulation has failed, or the caller is a task.
    pub fn step(&self) -> bool {
        self.run_unless_nested(|| {
            if self.world.lock().cx.has_failed() {
                return false;
            }
            self.poll_task() || self.world.lock().step()
        })
    }

    /// Runs the simulation until the time `end`. Returns false if the simulation has failed or the
    /// caller is a task.
    pub(super) fn run_until(&self, end: u64) -> bool {
        self.run_unless_nested(|| {
            loop {
                while self.poll_task() {}
                let mut world = self.world.lock();
                loop {
                    if world.cx.has_failed() {
                        return false;
                    }
                    if world.cx.queue.next_at().is_none_or(|at| at > end) {
                        world.cx.advance_to(end);
                        return true;
                    }
                    world.step();
                    if !self.is_idle() {
                        break;
                    }
                }
            }
        })
    }

    /// Calls `run`, unless the caller is a task. If `run` panics, the simulation fails.
    fn run_unless_nested(&self, run: impl FnOnce() -> bool) -> bool {
        if self.running.swap(true, Ordering::Relaxed) {
            return false;
        }
        let result = catch_unwind(AssertUnwindSafe(run));
        self.running.store(false, Ordering::Relaxed);
        result.unwrap_or_else(|panic| {
            self.world.lock().cx.fail(format!("panic: {}", panic_text(&*panic)));
            false
        })
    }
}

impl Drop for Simulation {
    /// Kills the members. Their requests and watchers hold their handles, so they would leak.
    fn drop(&mut self) {
        let machines = self.world.get_mut().machines.iter_mut();
        machines.filter_map(SimNode::running_mut).for_each(RunningProcess::kill);
    }
}

impl Runtime for Simulation {
    fn try_local_now(&self, position: usize) -> Option<Instant> {
        Some(self.world.try_lock()?.local_now(position))
    }

    fn try_wake(&self, position: usize) -> bool {
        let Some(mut world) = self.world.try_lock() else { return false };
        world.schedule_iteration(position);
        true
    }

    fn clients_of(&self, position: usize, leases: &[LeaseId]) -> Option<BTreeMap<LeaseId, String>> {
        let world = self.world.try_lock()?;
        let core = world.machines[position].core()?;
        Some(core.machine().leases().clients_of(leases))
    }

    fn queue_summary(
        &self,
        position: usize,
        directory: &[u8],
        max_holders: usize,
    ) -> Option<QueueSummary> {
        let world = self.world.try_lock()?;
        let core = world.machines[position].core()?;
        Some(core.machine().queue_summary(directory, max_holders))
    }

    fn applied(&self, position: usize) -> Option<Index> {
        Some(self.world.try_lock()?.machines[position].core()?.machine().applied().0)
    }

    fn outage(&self, position: usize) -> Option<(Instant, String)> {
        self.world.try_lock()?.machines[position].core()?.outage()
    }

    fn is_running(&self) -> bool {
        self.running.load(Ordering::Relaxed)
    }

    fn step(&self) -> bool {
        Self::step(self)
    }

    fn defer(&self, job: Box<dyn FnOnce() + Send>) {
        self.tasks.spawn(async move { job() });
    }

    fn fail(&self, message: String) {
        self.world.lock().cx.fail(message);
    }

    fn try_failure(&self) -> Option<Failure> {
        self.world.try_lock()?.cx.failure().cloned()
    }
}

/// Returns the message of a panic.
pub(super) fn panic_text(panic: &(dyn Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    panic.downcast_ref::<String>().cloned().unwrap_or_else(|| "no message".into())
}
