//! Runs the loops of the library, such as `lead` and `work`, on members and on clients.
//!
//! ```text
//!   plan.rs       what the seed decides: the loops, their options and the troubles
//!   instance.rs   one loop, which starts again only after its process has ended
//!   roles.rs      the loops that write, and their work
//!   nested.rs     the loops that the work of a role runs through its fenced handle
//!   duty.rs       an election with one healthy candidate among broken ones
//!   views.rs      the loops that read: watchers, observers and caches
//!   witness.rs    checks that work is stopped in order
//!   traffic.rs    the jobs and the changes that the loops consume
//!   troubles.rs   overload, a full quota, compactions, changes of access and outages
//!   progress.rs   compares the loops with the reference model
//! ```
//!
//! `selftest/run/loops.rs` has the phases of a run, and lists the messages of the checks.

mod duty;
mod instance;
mod nested;
mod plan;
mod progress;
mod roles;
mod traffic;
mod troubles;
mod views;
mod witness;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

pub(crate) use self::duty::Duty;
pub(crate) use self::instance::{LoopInstance, LoopKind};
pub(crate) use self::plan::LoopPlan;
use super::endpoints::{Endpoint, Endpoints};
use super::waker::when_woken;
use crate::cluster::Cluster;
use crate::rng::SimRng;

/// The name of the election, the lock, the queue and the group.
const NAME: &str = "loops";

/// The prefix of the keys in the caches.
const CACHED_PREFIX: &str = "cached/";

/// How often a task looks for a condition that does not wake it.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What the loops of a run share with the tasks that feed and disturb them.
pub(crate) struct LoopWorkload {
    pub(crate) endpoints: Endpoints,
    pub(crate) plan: LoopPlan,
    rng: Mutex<SimRng>,
    /// The number of tasks that still cause troubles.
    troubles: AtomicUsize,
    /// Whether the workload keeps the quota full, so that work cannot write.
    is_filled: AtomicBool,
    has_traffic: AtomicBool,
}

impl LoopWorkload {
    pub(crate) fn new(endpoints: &Endpoints, plan: LoopPlan) -> Arc<Self> {
        Arc::new(Self {
            endpoints: endpoints.clone(),
            plan,
            rng: Mutex::new(SimRng::for_component(endpoints.cluster.seed(), "loops")),
            troubles: AtomicUsize::new(0),
            is_filled: AtomicBool::new(false),
            has_traffic: AtomicBool::new(true),
        })
    }

    /// Starts the clients, the traffic, the troubles and the loops. Returns the loops.
    pub(crate) fn start(self: &Arc<Self>) -> Vec<Arc<LoopInstance>> {
        self.cluster().note(format!("{:?}", self.plan));
        self.endpoints.start_clients(self.plan.clients);
        self.cluster().spawn(Arc::clone(self).produce_jobs());
        self.cluster().spawn(Arc::clone(self).change_cached_keys());
        self.start_troubles();

        let mut instances = Vec::new();
        for kind in LoopKind::ALL {
            for number in 0..self.plan.count_of(kind) {
                let instance = LoopInstance::new(self, kind, number);
                self.cluster().spawn(Arc::clone(&instance).supervise());
                instances.push(instance);
            }
        }
        instances
    }

    pub(crate) fn stop_traffic(&self) {
        self.has_traffic.store(false, Ordering::Relaxed);
    }

    pub(crate) fn has_troubles(&self) -> bool {
        self.troubles.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn is_filled(&self) -> bool {
        self.is_filled.load(Ordering::Relaxed)
    }

    fn cluster(&self) -> &Cluster {
        &self.endpoints.cluster
    }

    fn now(&self) -> Duration {
        self.cluster().clock().now()
    }

    fn fork_rng(&self) -> SimRng {
        self.rng.lock().fork()
    }

    async fn sleep(&self, duration: Duration) {
        when_woken(self.cluster().clock().sleep(duration)).await;
    }

    async fn sleep_up_to(&self, longest: Duration) {
        let duration = self.rng.lock().duration(Duration::ZERO, longest);
        self.sleep(duration).await;
    }

    async fn sleep_until(&self, holds: impl Fn() -> bool) {
        while !holds() {
            self.sleep(POLL_INTERVAL).await;
        }
    }

    /// Draws a member, and waits if none is running.
    async fn any_member(&self) -> Endpoint {
        loop {
            if let Some(member) = self.endpoints.draw_member(&mut self.fork_rng()) {
                return member;
            }
            self.sleep(POLL_INTERVAL).await;
        }
    }
}
