//! Records what watchers receive, and checks each update when it arrives.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use parking_lot::Mutex;

use super::check::replay::{Replay, ReplayChecker, SharedReplay};
use super::check::watch::{DeliveredEvent, EndReason, SetId, WatchOptions, WatcherCheck, named_in};
use super::cluster::Cluster;
use super::rare_paths::RarePath;
use quorate::watch::{WatchBatch, WatchEnd};
use quorate::{KeyRange, KeyValue, NodeId, Revision};

/// The records of all watchers of a cluster. Cheap to clone.
#[derive(Clone)]
pub(super) struct Notes {
    state: Arc<Mutex<State>>,
    pub(super) replay: SharedReplay,
    max_pinned: u64,
    /// The total number of events that the watchers have received.
    events: Arc<AtomicU64>,
}

/// Identifies a recorded watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WatchedId(pub(super) usize);

/// The phase of a run. It limits what the consumers of watchers do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Consumers act at random.
    #[default]
    Free,
    /// Consumers only receive. They start a watcher only if the previous one has ended.
    Quiet,
    /// Consumers request a progress notification.
    Ask,
    Over,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// Wakes the tasks that wait for the next phase.
    waiting: Vec<Waker>,
    /// All watchers, in the order of their ids. The entry of a dropped watcher is `None`.
    watched: Vec<Option<WatcherCheck>>,
    began: u64,
    /// The number of watch sets that were created.
    sets: u64,
}

impl State {
    /// Returns the watch sets that contain a watcher of a future revision.
    fn waiting_sets(&self, replay: &Replay) -> BTreeSet<SetId> {
        let waiting = self.watched.iter().flatten().filter(|watched| watched.waits(replay));
        waiting.filter_map(|watched| watched.set).collect()
    }
}

impl Notes {
    /// Creates the records of a new cluster. Nothing must have happened in it yet.
    pub(super) fn new(cluster: &Cluster, max_pinned: u64) -> Self {
        let mut world = cluster.shared.world.lock();
        let replay = Arc::new(Mutex::new(Replay::new(world.max_changes)));
        world.add_checker(Box::new(ReplayChecker(Arc::clone(&replay))));
        world.meet_members();
        drop(world);
        Self { state: Arc::default(), replay, max_pinned, events: Arc::default() }
    }

    pub(super) fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    /// Returns whether the phase is no longer `phase`. If it still is, a change wakes `waker`.
    pub(super) fn has_left(&self, phase: Phase, waker: &Waker) -> bool {
        let mut state = self.state.lock();
        if state.phase == phase && !state.waiting.iter().any(|it| it.will_wake(waker)) {
            state.waiting.push(waker.clone());
        }
        state.phase != phase
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        let mut state = self.state.lock();
        state.phase = phase;
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Returns the numbers of started watchers and of received events.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.state.lock().began, self.events.load(Ordering::Relaxed))
    }

    // ---- one watcher

    pub(super) fn begin(
        &self,
        cluster: &Cluster,
        node: NodeId,
        created: Revision,
        options: &WatchOptions,
    ) -> WatchedId {
        let mut state = self.state.lock();
        let id = WatchedId(state.watched.len());
        let replay = self.replay.lock();
        let begun = WatcherCheck::begin(&replay, node, created, options.clone(), self.max_pinned);
        drop(replay);
        state.began += 1;
        match begun {
            Ok(watched) => state.watched.push(Some(watched)),
            Err(what) => {
                state.watched.push(None);
                drop(state);
                cluster.fail(format!("a watcher of {options:?} at member {node}: {what}"));
            }
        }
        id
    }

    /// Calls `with` for a recorded watcher. An error is a violation and fails the run.
    fn with<T: Default>(
        &self,
        cluster: &Cluster,
        id: WatchedId,
        with: impl FnOnce(&mut WatcherCheck, &Replay) -> Result<T, String>,
    ) -> T {
        let mut state = self.state.lock();
        let Some(Some(watched)) = state.watched.get_mut(id.0) else { return T::default() };
        let checked = with(watched, &self.replay.lock());
        let who = checked.is_err().then(|| watched.to_string());
        drop(state);
        checked.unwrap_or_else(|what| {
            cluster.fail(format!("{}: {what}", who.unwrap_or_default()));
            T::default()
        })
    }

    /// Checks an update of a watcher. Returns the reason of the end if the watcher has ended.
    pub(super) fn told(
        &self,
        cluster: &Cluster,
        id: WatchedId,
        told: &Result<WatchBatch, WatchEnd>,
    ) -> Option<EndReason> {
        let batch = match told {
            Ok(batch) => batch,
            Err(end) => {
                let ended = ended(end);
                self.with(cluster, id, |watched, replay| watched.end(replay, ended));
                if matches!(ended, EndReason::Compacted(_)) {
                    cluster.reached(RarePath::WatcherCompacted);
                }
                return Some(ended);
            }
        };
        let (upto, is_fragment) = (batch.revision(), batch.is_fragment());
        self.events.fetch_add(batch.events().len() as u64, Ordering::Relaxed);
        let paths = self.with(cluster, id, |watched, replay| {
            let scope = &watched.options().scope;
            let given = batch.events().iter().map(|event| DeliveredEvent::within(scope, event));
            let given: Vec<DeliveredEvent> = given.collect();
            let paths = watched.rarity(replay, &given, is_fragment);
            watched.batch(replay, &given, upto, is_fragment).map(|()| paths)
        });
        paths.into_iter().for_each(|path| cluster.reached(path));
        None
    }

    pub(super) fn requested(&self, cluster: &Cluster, id: WatchedId) {
        self.with(cluster, id, |watched, _| {
            watched.request();
            Ok(())
        });
    }

    pub(super) fn cancelled(&self, cluster: &Cluster, id: WatchedId) {
        self.with(cluster, id, |watched, _| {
            watched.cancel();
            Ok(())
        });
    }

    /// Removes a dropped watcher. Returns the revision from which another watcher can continue.
    pub(super) fn dropped(&self, id: WatchedId) -> Option<Revision> {
        let mut state = self.state.lock();
        let watched = state.watched.get_mut(id.0).and_then(Option::take)?;
        Some(watched.next())
    }

    /// Checks a list of the range of a watcher, which was read at a revision.
    pub(super) fn listed(
        &self,
        cluster: &Cluster,
        options: &WatchOptions,
        at: Revision,
        kvs: &[KeyValue],
    ) {
        let replay = self.replay.lock();
        let kvs = kvs.iter().map(|kv| named_in(&options.scope, kv));
        let all = KeyRange::all();
        let state = replay.model.live(&all, at).filter(|kv| options.covers(&kv.key));
        let is_so = kvs.eq(state.cloned());
        drop(replay);
        if !is_so {
            cluster.fail(format!("INV-3: the list of {options:?} at {at} is wrong"));
        }
    }

    // ---- watch sets

    pub(super) fn new_set(&self) -> SetId {
        let mut state = self.state.lock();
        state.sets += 1;
        SetId(state.sets)
    }

    /// Records a new watcher of a watch set.
    ///
    /// A watch set does not report the created revision, so the revision of the member is used.
    pub(super) fn begin_in(
        &self,
        cluster: &Cluster,
        node: NodeId,
        set: SetId,
        options: &WatchOptions,
    ) -> WatchedId {
        let created = self.replay.lock().member(node).revision;
        let id = self.begin(cluster, node, created, options);
        self.with(cluster, id, |watched, _| {
            watched.set = Some(set);
            Ok(())
        });
        id
    }

    /// Records that the consumer of a watch set has requested progress.
    pub(super) fn requested_of(&self, cluster: &Cluster, set: SetId) {
        let (state, replay) = (self.state.lock(), self.replay.lock());
        let waits = state.waiting_sets(&replay).contains(&set);
        drop((state, replay));
        if waits {
            cluster.reached(RarePath::SetHeldBack);
        }
    }

    /// Checks a progress notification of a watch set. `members` are all watchers in the set.
    pub(super) fn progress(
        &self,
        cluster: &Cluster,
        members: impl Iterator<Item = WatchedId>,
        upto: Revision,
    ) {
        for id in members {
            self.with(cluster, id, |watched, replay| watched.progress(replay, upto));
        }
        cluster.reached(RarePath::SetProgress);
    }

    // ---- all watchers

    /// Describes the first watcher selected by `which` that has not received everything yet.
    pub(super) fn lacking(&self, which: impl Fn(WatchedId) -> bool) -> Option<String> {
        let (state, replay) = (self.state.lock(), self.replay.lock());
        let ids = (0..).map(WatchedId).zip(&state.watched);
        let mut watched = ids.filter_map(|(id, it)| it.as_ref().filter(|_| which(id)));
        watched.find_map(|watched| Some(format!("{watched}: {}", watched.lacks(&replay)?)))
    }

    /// Describes the first watcher that has not reported the newest revision, as requested.
    pub(super) fn behind(&self) -> Option<String> {
        let (state, replay) = (self.state.lock(), self.replay.lock());
        // A watch set reports no progress while a watcher in it waits for a future revision
        // (`WAT-26`).
        let waiting = state.waiting_sets(&replay);
        let is_asked = |it: &&WatcherCheck| it.set.is_none_or(|set| !waiting.contains(&set));
        let mut options = state.watched.iter().flatten().filter(is_asked);
        let behind = options.find(|watched| watched.is_behind(&replay))?;
        Some(format!("{behind}: complete (WAT-25): the requested progress was not reported"))
    }
}

fn ended(end: &WatchEnd) -> EndReason {
    match end {
        WatchEnd::Cancelled => EndReason::Cancelled,
        WatchEnd::Compacted(compacted) => EndReason::Compacted(compacted.revision()),
        WatchEnd::NoLeader => EndReason::NoLeader,
        _ => EndReason::Node,
    }
}
