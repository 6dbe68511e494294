//! An election in which one healthy candidate competes with broken ones.
//!
//! The work of the broken candidates fails, panics or stalls. A further candidate has a priority,
//! and its process crashes soon after each start. `selftest/run/loops.rs` bounds the time for which
//! no leader works.

use std::future::pending;
use std::panic::resume_unwind;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;

use super::{LoopWorkload, POLL_INTERVAL};
use crate::selftest::workload::Endpoint;
use crate::selftest::workload::waker::unless;
use quorate::election::{Election, Leadership};
use quorate::role::{HolderOptions, RoleHandle, RoleLoop};
use quorate::{Error, ErrorKind, Result, Store};

/// The time between two writes of a working leader.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

const PROGRESS_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
pub(super) enum BrokenWork {
    Fails,
    Panics,
    Stalls,
}

impl BrokenWork {
    pub(super) const ALL: [Self; 3] = [Self::Fails, Self::Panics, Self::Stalls];

    pub(super) async fn run(self) -> Result<()> {
        match self {
            Self::Fails => Err(Error::new(ErrorKind::Invalid, "the work is broken")),
            // Unlike `panic!`, this prints nothing.
            Self::Panics => resume_unwind(Box::new("the work is broken")),
            Self::Stalls => pending().await,
        }
    }
}

/// The candidates of the election, and what they have done.
pub(crate) struct Duty {
    workload: Arc<LoopWorkload>,
    /// The TTL of all candidates. It is at least the minimum of a client.
    pub(crate) ttl: Duration,
    state: Mutex<DutyState>,
}

#[derive(Default)]
struct DutyState {
    /// When a leader has last completed a write.
    worked_at: Duration,
    /// The turns that the healthy candidate has begun.
    turns: u32,
    crashes: u32,
    /// Whether the healthy candidate keeps its role. Otherwise it resigns after each write.
    keeps_role: bool,
    /// Whether the healthy candidate works, and will not resign.
    is_settled: bool,
    /// Whether a process with a candidate has ended, other than by the planned crashes.
    is_disturbed: bool,
    has_ended: bool,
    handles: Vec<RoleHandle>,
}

impl Duty {
    /// Starts the candidates on random members and clients.
    pub(crate) fn start(workload: &Arc<LoopWorkload>, election_timeout: Duration) -> Arc<Self> {
        let state = DutyState { worked_at: workload.now(), ..DutyState::default() };
        let duty = Arc::new(Self {
            workload: Arc::clone(workload),
            ttl: workload.plan.ttl.max(election_timeout * 6),
            state: Mutex::new(state),
        });
        for work in BrokenWork::ALL {
            workload.cluster().spawn(Arc::clone(&duty).run_broken(work));
        }
        workload.cluster().spawn(Arc::clone(&duty).run_healthy());
        workload.cluster().spawn(Arc::clone(&duty).run_preferred());
        duty
    }

    /// Returns the longest time for which the broken candidates can hold up the healthy one.
    ///
    /// The stalled candidate and the dead one can each keep the role for a TTL.
    pub(crate) fn longest_delay(&self) -> Duration {
        PROGRESS_TIMEOUT + self.ttl * 2
    }

    /// Returns the time since a leader has last worked, unless a process has ended unexpectedly.
    pub(crate) fn idle_time(&self) -> Option<Duration> {
        let state = self.state.lock();
        (!state.is_disturbed).then(|| self.workload.now() - state.worked_at)
    }

    pub(crate) fn turns(&self) -> u32 {
        self.state.lock().turns
    }

    pub(crate) fn crashes(&self) -> u32 {
        self.state.lock().crashes
    }

    /// Makes the healthy candidate keep its role. Returns whether it has begun to do so.
    pub(crate) fn settle(&self) -> bool {
        let mut state = self.state.lock();
        state.keeps_role = true;
        state.is_settled
    }

    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.has_ended = true;
        let handles = std::mem::take(&mut state.handles);
        drop(state);
        for handle in handles {
            handle.stop();
        }
    }

    async fn run_broken(self: Arc<Self>, work: BrokenWork) {
        let endpoint = self.draw_endpoint().await;
        let lead = election(&endpoint.store).lead("broken", async move |_| work.run().await);
        self.run_on(&endpoint, lead.progress_timeout(PROGRESS_TIMEOUT)).await;
    }

    async fn run_healthy(self: Arc<Self>) {
        let endpoint = self.draw_endpoint().await;
        let handle = Arc::<OnceLock<RoleHandle>>::default();
        let own_handle = Arc::clone(&handle);
        let duty = Arc::clone(&self);
        let lead = election(&endpoint.store).lead("healthy", async move |leader| {
            duty.write(&leader).await?;
            if duty.begin_turn() {
                return duty.work(&leader).await;
            }
            own_handle.get().expect("the handle is set before the loop runs").resign();
            Ok(())
        });
        handle.get_or_init(|| lead.handle());
        self.run_on(&endpoint, lead).await;
    }

    /// Counts a turn of the healthy candidate. Returns whether the candidate keeps its role.
    fn begin_turn(&self) -> bool {
        let mut state = self.state.lock();
        state.turns += 1;
        state.is_settled = state.keeps_role;
        state.is_settled
    }

    /// Runs the preferred candidate on one client after the other, and crashes each after a TTL.
    async fn run_preferred(self: Arc<Self>) {
        let workload = &self.workload;
        while !self.state.lock().has_ended {
            let (name, connect) = workload.endpoints.start_extra_client();
            let duty = Arc::clone(&self);
            let lead = async move {
                let preferred = election(&connect.await?).priority(1);
                let ttl = duty.ttl;
                preferred
                    .lead("preferred", async move |leader| duty.work(&leader).await)
                    .ttl(ttl)
                    .await
            };
            // The loop ends with the crash, or the client fails to connect.
            workload.cluster().spawn(async move { drop(lead.await) });
            workload.sleep(self.ttl).await;
            // This fails only if the client has already ended, because it could not connect.
            let _ = workload.cluster().crash_client(&name);
            workload.sleep(self.ttl).await;
            self.state.lock().crashes += 1;
        }
    }

    async fn work(&self, leader: &Leadership) -> Result<()> {
        while !leader.is_stopping() {
            self.write(leader).await?;
            self.workload.sleep(WRITE_INTERVAL).await;
        }
        Ok(())
    }

    async fn write(&self, leader: &Leadership) -> Result<()> {
        leader.store().put("duty", "").await?;
        self.state.lock().worked_at = self.workload.now();
        Ok(())
    }

    async fn draw_endpoint(&self) -> Endpoint {
        loop {
            if let Some(endpoint) = self.workload.endpoints.draw(&mut self.workload.fork_rng()) {
                return endpoint;
            }
            self.workload.sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs a candidate, which may end only with its process or after [`stop`](Self::stop).
    async fn run_on<F>(&self, endpoint: &Endpoint, lead: RoleLoop<F, HolderOptions>)
    where
        F: Future<Output = Result<()>>,
    {
        let cluster = self.workload.cluster();
        if self.state.lock().has_ended {
            return;
        }
        self.state.lock().handles.push(lead.handle());
        let process_ended = self.workload.sleep_until(|| !cluster.is_serving(endpoint.process));
        let result = unless(process_ended, lead.ttl(self.ttl).grace(Duration::ZERO)).await;
        let is_serving = cluster.is_serving(endpoint.process);
        let mut state = self.state.lock();
        state.is_disturbed |= !is_serving;
        if is_serving && !state.has_ended {
            cluster
                .fail(format!("loop ended: a candidate on {} returns {result:?}", endpoint.name));
        }
    }
}

fn election(store: &Store) -> Election {
    store.election("duty")
}
