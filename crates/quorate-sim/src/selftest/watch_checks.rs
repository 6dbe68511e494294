//! Records what watchers receive, and checks each update when it arrives.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

use crate::check::replay::{Replay, ReplayChecker, SharedReplay};
use crate::check::watch::{
    DeliveredEvent, EndReason, SetId, WatcherCheck, WatcherSpec, with_scope,
};
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use quorate::watch::{WatchBatch, WatchEnd};
use quorate::{ErrorKind, KeyRange, KeyValue, NodeId, Revision};

/// The records of all watchers of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct WatchChecks {
    state: Arc<Mutex<WatchRecords>>,
    pub(crate) replay: SharedReplay,
    max_pinned: u64,
    /// The total number of events that the watchers have received.
    events: Arc<AtomicU64>,
}

/// The numbers of started watchers and of received events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WatchCounts {
    pub(crate) watchers: u64,
    pub(crate) events: u64,
}

/// Identifies a recorded watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatcherId(pub(crate) usize);

/// The phase of a run. The phase limits what the consumers of watchers do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WatchPhase {
    /// Consumers act at random.
    #[default]
    Random,
    /// Consumers only receive. They start a watcher only if their previous watcher has ended.
    ReceiveOnly,
    /// Consumers request a progress notification.
    RequestProgress,
    Done,
}

#[derive(Default)]
struct WatchRecords {
    phase: WatchPhase,
    /// Wakes the tasks that wait for the next phase.
    waiting: Vec<Waker>,
    /// All watchers, in the order of their ids. The entry of a dropped watcher is `None`.
    watchers: Vec<Option<WatcherCheck>>,
    started_watchers: u64,
    /// The number of watch sets that were created.
    sets: u64,
}

impl WatchRecords {
    /// Returns the watch sets that contain a watcher whose start revision is in the future.
    fn waiting_sets(&self, replay: &Replay) -> BTreeSet<SetId> {
        let waiting =
            self.watchers.iter().flatten().filter(|watcher| watcher.waits_for_future(replay));
        waiting.filter_map(|watcher| watcher.set).collect()
    }
}

impl WatchChecks {
    /// Creates the records of a new cluster. Call this before the cluster runs.
    pub fn new(cluster: &Cluster, max_pinned: u64) -> Self {
        let mut world = cluster.shared.world.lock();
        let replay = Arc::new(Mutex::new(Replay::new(world.settings.machine_limits)));
        world.checkers.add(Box::new(ReplayChecker(Arc::clone(&replay))));
        world.checks().replay_opened();
        drop(world);
        Self { state: Arc::default(), replay, max_pinned, events: Arc::default() }
    }

    pub(crate) fn phase(&self) -> WatchPhase {
        self.state.lock().phase
    }

    /// Returns whether the current phase differs from `phase`.
    ///
    /// If it does not, registers `waker` to be woken when the phase changes.
    pub(crate) fn poll_phase_change(&self, phase: WatchPhase, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        if state.phase == phase && !state.waiting.iter().any(|known| known.will_wake(waker)) {
            state.waiting.push(waker.clone());
        }
        state.phase != phase
    }

    pub(crate) fn set_phase(&self, phase: WatchPhase) {
        let mut state = self.state.lock();
        state.phase = phase;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        for waker in waiting {
            waker.wake();
        }
    }

    pub(crate) fn counts(&self) -> WatchCounts {
        WatchCounts {
            watchers: self.state.lock().started_watchers,
            events: self.events.load(Ordering::Relaxed),
        }
    }

    // ---- one watcher

    pub fn begin(
        &self,
        cluster: &Cluster,
        node: NodeId,
        created: Revision,
        options: &WatcherSpec,
    ) -> WatcherId {
        let mut state = self.state.lock();
        let id = WatcherId(state.watchers.len());
        let replay = self.replay.lock();
        let begun = WatcherCheck::begin(&replay, node, created, options.clone(), self.max_pinned);
        drop(replay);
        state.started_watchers += 1;
        match begun {
            Ok(watcher) => state.watchers.push(Some(watcher)),
            Err(message) => {
                state.watchers.push(None);
                drop(state);
                cluster.fail(format!("a watcher of {options:?} at member {node}: {message}"));
            }
        }
        id
    }

    /// Checks that a new watcher does not begin in the past.
    ///
    /// On a member, the watcher must begin at the member's revision. On a client, it must begin
    /// after everything that the client has seen. Do not call this for a watcher that comes with a
    /// listing of its range: that watcher may begin earlier, because the listing reads its values
    /// afterwards.
    pub(crate) fn check_start(&self, cluster: &Cluster, node: NodeId, created: Revision) {
        let replay = self.replay.lock();
        let (rule, seen) = match replay.clients.get(node) {
            Some(client) => ("client invariant 2", client.seen),
            None => ("WAT-1", replay.member(node).revision),
        };
        drop(replay);
        if created < seen {
            cluster.fail(format!("{rule}: a watcher starts at {created}, after {seen}"));
        }
    }

    /// Calls `check` with a recorded watcher and the replayed log, and fails the run on an error.
    fn check_watcher<T: Default>(
        &self,
        cluster: &Cluster,
        id: WatcherId,
        check: impl FnOnce(&mut WatcherCheck, &Replay) -> Result<T, String>,
    ) -> T {
        let mut state = self.state.lock();
        let Some(Some(watcher)) = state.watchers.get_mut(id.0) else { return T::default() };
        let checked = check(watcher, &self.replay.lock());
        let description = checked.is_err().then(|| watcher.to_string());
        drop(state);
        checked.unwrap_or_else(|message| {
            cluster.fail(format!("{}: {message}", description.unwrap_or_default()));
            T::default()
        })
    }

    /// Checks an update of a watcher, and returns the reason if the watcher has ended.
    pub fn check_update(
        &self,
        cluster: &Cluster,
        id: WatcherId,
        update: &Result<WatchBatch, WatchEnd>,
    ) -> Option<EndReason> {
        let batch = match update {
            Ok(batch) => batch,
            Err(end) => {
                let ended = end_reason(cluster, end);
                self.check_watcher(cluster, id, |watcher, replay| watcher.end(replay, ended));
                if matches!(ended, EndReason::Compacted(_)) {
                    cluster.record_rare_path(RarePath::WatcherCompacted);
                }
                return Some(ended);
            }
        };

        let upto = batch.revision();
        let is_fragment = batch.is_fragment();
        self.events.fetch_add(batch.events().len() as u64, Ordering::Relaxed);
        let (node, paths) = self.check_watcher(cluster, id, |watcher, replay| {
            let scope = &watcher.options().scope;
            let delivered = batch.events().iter().map(|event| DeliveredEvent::within(scope, event));
            let delivered: Vec<DeliveredEvent> = delivered.collect();
            let paths = watcher.rare_paths(replay, &delivered, is_fragment);
            watcher.check_batch(replay, &delivered, upto, is_fragment)?;
            Ok((watcher.node(), paths))
        });
        self.replay.lock().clients.on_seen(node, upto);
        for path in paths {
            cluster.record_rare_path(path);
        }
        None
    }

    pub fn requested(&self, cluster: &Cluster, id: WatcherId) {
        self.check_watcher(cluster, id, |watcher, _| {
            watcher.request();
            Ok(())
        });
    }

    pub fn on_cancelled(&self, cluster: &Cluster, id: WatcherId) {
        self.check_watcher(cluster, id, |watcher, _| {
            watcher.cancel();
            Ok(())
        });
    }

    /// Removes a dropped watcher. Returns the revision from which another watcher can continue.
    pub fn on_dropped(&self, id: WatcherId) -> Option<Revision> {
        let mut state = self.state.lock();
        let watcher = state.watchers.get_mut(id.0).and_then(Option::take)?;
        Some(watcher.next())
    }

    /// Checks that `kvs` equals the contents of a watcher's range at the revision `at`.
    pub(crate) fn check_list(
        &self,
        cluster: &Cluster,
        options: &WatcherSpec,
        at: Revision,
        kvs: &[KeyValue],
    ) {
        let replay = self.replay.lock();
        let kvs = kvs.iter().map(|kv| with_scope(&options.scope, kv));
        let all = KeyRange::all();
        let state = replay.model.live(&all, at).filter(|kv| options.covers(&kv.key));
        let matches = kvs.eq(state.cloned());
        drop(replay);
        if !matches {
            cluster.fail(format!("INV-3: the list of {options:?} at {at} is wrong"));
        }
    }

    // ---- watch sets

    pub(crate) fn new_set(&self) -> SetId {
        let mut state = self.state.lock();
        state.sets += 1;
        SetId(state.sets)
    }

    /// Records a new watcher of a watch set.
    pub(crate) fn begin_in_set(
        &self,
        cluster: &Cluster,
        node: NodeId,
        set: SetId,
        created: Revision,
        options: &WatcherSpec,
    ) -> WatcherId {
        self.check_start(cluster, node, created);
        let id = self.begin(cluster, node, created, options);
        self.check_watcher(cluster, id, |watcher, _| {
            watcher.set = Some(set);
            Ok(())
        });
        id
    }

    /// Records that the consumer of a watch set has requested progress.
    pub(crate) fn set_requested(&self, cluster: &Cluster, set: SetId) {
        let state = self.state.lock();
        let replay = self.replay.lock();
        let waits = state.waiting_sets(&replay).contains(&set);
        drop((state, replay));
        if waits {
            cluster.record_rare_path(RarePath::SetProgressDelayed);
        }
    }

    /// Checks a progress notification of a watch set. `members` are all watchers in the set.
    pub(crate) fn progress(
        &self,
        cluster: &Cluster,
        members: impl Iterator<Item = WatcherId>,
        upto: Revision,
    ) {
        for id in members {
            self.check_watcher(cluster, id, |watcher, replay| watcher.progress(replay, upto));
        }
        cluster.record_rare_path(RarePath::SetProgress);
    }

    // ---- all watchers

    /// Describes the first watcher selected by `which` that has not received everything yet.
    pub fn first_missing(&self, which: impl Fn(WatcherId) -> bool) -> Option<String> {
        let state = self.state.lock();
        let replay = self.replay.lock();
        let ids = (0..).map(WatcherId).zip(&state.watchers);
        let mut selected = ids.filter_map(|(id, watcher)| watcher.as_ref().filter(|_| which(id)));
        selected.find_map(|watcher| Some(format!("{watcher}: {}", watcher.missing(&replay)?)))
    }

    /// Describes the first watcher that has not reported the newest revision after a progress
    /// request.
    pub(crate) fn first_without_progress(&self) -> Option<String> {
        let state = self.state.lock();
        let replay = self.replay.lock();
        // A watch set reports no progress while a watcher in it waits for a future revision
        // (`WAT-26`).
        let waiting = state.waiting_sets(&replay);
        let must_report =
            |watcher: &&WatcherCheck| watcher.set.is_none_or(|set| !waiting.contains(&set));
        let mut watchers = state.watchers.iter().flatten().filter(must_report);
        let lagging = watchers.find(|watcher| watcher.is_behind(&replay))?;
        Some(format!("{lagging}: complete (WAT-25): the requested progress was not reported"))
    }
}

pub(crate) fn end_reason(cluster: &Cluster, end: &WatchEnd) -> EndReason {
    let may_fail = || cluster.shared.world.lock().machines.may_fail_reads();
    match end {
        WatchEnd::Failed(error)
            if (error.is_corrupt() || error.kind() == ErrorKind::Io) && may_fail() =>
        {
            EndReason::Unreadable
        }
        WatchEnd::Cancelled => EndReason::Cancelled,
        WatchEnd::Compacted(compacted) => EndReason::Compacted(compacted.revision()),
        WatchEnd::NoLeader => EndReason::NoLeader,
        _ => EndReason::NodeStopped,
    }
}
