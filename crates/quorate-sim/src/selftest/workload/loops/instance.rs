//! One loop of a run, and the task that keeps it on a running process.
//!
//! Only the simulated world decides whether a loop was allowed to end. The error of the loop does
//! not count, because the classification of errors is under test.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use super::{LoopWorkload, POLL_INTERVAL};
use crate::check::lock::HOLDER_SCOPE;
use crate::selftest::holder_checks::ProcessId;
use crate::selftest::workload::Endpoint;
use crate::selftest::workload::waker::unless;
use quorate::{Result, Revision, Store};

/// A loop, which moves to another process whenever its process ends.
pub(crate) struct LoopInstance {
    pub(super) workload: Arc<LoopWorkload>,
    pub(crate) kind: LoopKind,
    /// The position among the loops of the same kind.
    pub(super) number: usize,
    pub(super) record: Mutex<LoopRecord>,
}

/// What a loop has done, and whether it must stop.
#[derive(Default)]
pub(super) struct LoopRecord {
    /// The name of the member or the client that runs the loop.
    host: String,
    /// The fencing token of the last turn or job that made progress.
    pub(super) token: Revision,
    /// The tokens of the shards whose work has begun, by their indexes.
    pub(super) shards: BTreeMap<usize, Revision>,
    /// The revisions of the keys that a view shows, in ascending order.
    pub(super) shown: Option<Vec<Revision>>,
    must_stop: bool,
    stop_waker: Option<Waker>,
    has_stopped: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoopKind {
    Lead,
    Hold,
    Work,
    RunSchedules,
    RunShards,
    JoinGroup,
    WatchShards,
    WatchGroup,
    Observe,
    RunCache,
}

impl LoopKind {
    pub(super) const ALL: [Self; 10] = [
        Self::Lead,
        Self::Hold,
        Self::Work,
        Self::RunSchedules,
        Self::RunShards,
        Self::JoinGroup,
        Self::WatchShards,
        Self::WatchGroup,
        Self::Observe,
        Self::RunCache,
    ];

    /// Returns whether the loop only reads.
    pub(crate) fn is_view(self) -> bool {
        matches!(self, Self::WatchShards | Self::WatchGroup | Self::Observe | Self::RunCache)
    }

    /// Returns whether the loop makes progress only while the store accepts more data.
    pub(crate) fn needs_space(self) -> bool {
        matches!(self, Self::Work | Self::RunSchedules | Self::RunCache)
    }
}

impl LoopInstance {
    pub(super) fn new(workload: &Arc<LoopWorkload>, kind: LoopKind, number: usize) -> Arc<Self> {
        Arc::new(Self { workload: Arc::clone(workload), kind, number, record: Mutex::default() })
    }

    /// Runs the loop until it is stopped.
    pub(super) async fn supervise(self: Arc<Self>) {
        let workload = &self.workload;
        let mut rng = workload.fork_rng();
        // Some loops start in the middle of the troubles.
        if rng.chance(400_000) {
            workload.sleep_up_to(workload.plan.until).await;
        }
        while !self.must_stop() {
            workload.sleep_up_to(POLL_INTERVAL).await;
            if let Some(endpoint) = workload.endpoints.draw(&mut rng) {
                self.run_on(endpoint).await;
            }
        }
        self.record.lock().has_stopped = true;
    }

    async fn run_on(self: &Arc<Self>, Endpoint { name, process, store }: Endpoint) {
        let cluster = self.workload.cluster();
        self.record.lock().host = name;
        cluster.note(format!("{self} starts"));
        let store = store.scoped(HOLDER_SCOPE);
        let hosted = HostedLoop { instance: Arc::clone(self), process, store };
        let process_ended = self.workload.sleep_until(|| !cluster.is_running(process));
        let result = unless(process_ended, Box::pin(hosted.run())).await;
        self.record.lock().shown = None;

        match result.filter(|_| cluster.is_serving(process)) {
            None => {}
            Some(Ok(())) if self.must_stop() => {}
            Some(Ok(())) => cluster.fail(format!("loop ended: {self} returns without an error")),
            Some(Err(error)) => cluster.fail(format!("loop ended: {self} fails: {error}")),
        }
    }

    pub(crate) fn stop(&self) {
        let mut record = self.record.lock();
        record.must_stop = true;
        if let Some(waker) = record.stop_waker.take() {
            waker.wake();
        }
    }

    fn must_stop(&self) -> bool {
        self.record.lock().must_stop
    }

    pub(crate) fn has_stopped(&self) -> bool {
        self.record.lock().has_stopped
    }

    /// Returns whether this is the candidate with the higher priority.
    pub(crate) fn is_preferred(&self) -> bool {
        self.kind == LoopKind::Lead && self.workload.plan.has_priorities && self.number == 0
    }

    /// Returns whether this is a candidate that need not lead while the preferred one runs.
    pub(crate) fn is_outranked(&self) -> bool {
        self.kind == LoopKind::Lead && self.workload.plan.has_priorities && self.number > 0
    }

    /// Returns the name and the value that the loop uses in the store.
    pub(super) fn name(&self) -> String {
        self.workload.plan.pad(&format!("{:?}{}", self.kind, self.number))
    }
}

impl fmt::Display for LoopInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {} on {}", self.kind, self.number, self.record.lock().host)
    }
}

/// A loop on one process. Cheap to clone.
#[derive(Clone)]
pub(super) struct HostedLoop {
    pub(super) instance: Arc<LoopInstance>,
    pub(super) process: ProcessId,
    pub(super) store: Store,
}

impl HostedLoop {
    async fn run(self) -> Result<()> {
        match self.instance.kind {
            LoopKind::Lead => self.lead().await,
            LoopKind::Hold => self.hold().await,
            LoopKind::Work => self.work().await,
            LoopKind::RunSchedules => self.run_schedules().await,
            LoopKind::RunShards => self.run_shards().await,
            LoopKind::JoinGroup => self.join_group().await,
            LoopKind::WatchShards => self.until_stopped(self.watch_shards()).await,
            LoopKind::WatchGroup => self.until_stopped(self.watch_group()).await,
            LoopKind::Observe => self.until_stopped(self.observe()).await,
            LoopKind::RunCache => self.until_stopped(self.run_cache()).await,
        }
    }

    /// Runs a view, which has no orderly stop, and drops it when the loop must stop.
    async fn until_stopped(&self, view: impl Future<Output = Result<()>>) -> Result<()> {
        unless(self.clone().stopped(), view).await.unwrap_or(Ok(()))
    }

    /// Waits until the loop must stop.
    ///
    /// This future never wakes the loop before that, so it cannot hide a missing wake-up.
    pub(super) async fn stopped(self) {
        poll_fn(|context| {
            let mut record = self.instance.record.lock();
            record.stop_waker = Some(context.waker().clone());
            if record.must_stop { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    pub(super) fn workload(&self) -> &LoopWorkload {
        &self.instance.workload
    }
}
