//! The watcher or watch set of a consumer.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::check::watch::{SetId, WatcherSpec};
use crate::clock::Sleep;
use crate::cluster::Cluster;
use crate::selftest::watch_checks::{WatchChecks, WatchPhase, WatcherId};
use crate::selftest::workload::endpoints::Endpoint;
use crate::selftest::workload::waker::WakeTracker;
use futures_core::stream::Stream;
use quorate::watch::{Watch, WatchEnd, WatchSet, WatchUpdate, Watcher};
use quorate::{Revision, WatchId};

/// A single watcher or a watch set, which one consumer reads.
pub(super) struct WatchClient {
    source: WatchSource,
    /// The running watchers, with the ids that the checkers use.
    pub(super) watchers: Vec<ActiveWatcher>,
    waker: Arc<WakeTracker>,
}

enum WatchSource {
    One(Watcher),
    Set {
        set: WatchSet,
        id: SetId,
        /// Progress was requested, but not reported yet.
        is_requested: bool,
    },
}

/// A running watcher.
#[derive(Clone)]
pub(super) struct ActiveWatcher {
    /// The id of the watcher in its watch set.
    pub(super) name: WatchId,
    pub(super) id: WatcherId,
    pub(super) options: WatcherSpec,
}

/// An item from the stream of a watcher or a watch set. An error ends all watchers of the set.
pub(super) type StreamItem = Option<Result<WatchUpdate, WatchEnd>>;

/// The reason why a consumer wakes.
pub(super) enum WakeReason {
    WatchPhase,
    Time,
    Update(StreamItem),
}

impl WatchClient {
    pub(super) fn one(watcher: Watcher, id: WatcherId, options: WatcherSpec) -> Self {
        let active = ActiveWatcher { name: watcher.id(), id, options };
        Self::new(WatchSource::One(watcher), vec![active])
    }

    /// Wraps `set`, which has no watchers yet.
    pub(super) fn set(set: WatchSet, watch_checks: &WatchChecks) -> Self {
        Self::new(
            WatchSource::Set { set, id: watch_checks.new_set(), is_requested: false },
            Vec::new(),
        )
    }

    fn new(source: WatchSource, watchers: Vec<ActiveWatcher>) -> Self {
        Self { source, watchers, waker: WakeTracker::new() }
    }

    pub(super) fn is_watch_set(&self) -> bool {
        matches!(self.source, WatchSource::Set { .. })
    }

    /// Adds a watcher to the watch set. Returns `None` if this fails.
    pub(super) fn add(
        &mut self,
        cluster: &Cluster,
        watch_checks: &WatchChecks,
        target: &Endpoint,
        watch: Watch,
        options: &WatcherSpec,
    ) -> Option<WatcherId> {
        let WatchSource::Set { set, id, .. } = &mut self.source else { return None };
        let name = set.add(watch).ok()?;
        self.waker.mark_woken();
        // Take the creation revision from the store's header, because a watch set does not report
        // the revision at which it creates a watcher.
        let created = target.store.header().ok()?.revision;
        let id = watch_checks.begin_in_set(cluster, target.process.node, *id, created, options);
        if self.watchers.iter().any(|active| active.name == name) {
            cluster.fail(format!("WAT-6: two watchers of a set have the id {name}"));
        }
        self.watchers.push(ActiveWatcher { name, id, options: options.clone() });
        Some(id)
    }

    /// Returns the watcher with this id. An update must belong to a running watcher (`WAT-8`).
    pub(super) fn watcher(&self, cluster: &Cluster, name: WatchId) -> Option<&ActiveWatcher> {
        let active = self.watchers.iter().find(|active| active.name == name);
        if active.is_none() {
            cluster.fail(format!("justified (WAT-8): update of {name}, which is not in {self}"));
        }
        active
    }

    /// Removes a watcher that has ended.
    pub(super) fn remove(&mut self, name: WatchId) {
        self.watchers.retain(|active| active.name != name);
    }

    /// Removes all watchers from the client and from the records of the checkers.
    pub(super) fn forget(&mut self, watch_checks: &WatchChecks) {
        for active in self.watchers.drain(..) {
            watch_checks.on_dropped(active.id);
        }
    }

    /// Cancels a watcher. A watch set returns no more updates of a cancelled watcher.
    pub(super) fn cancel(
        &mut self,
        cluster: &Cluster,
        watch_checks: &WatchChecks,
        active: &ActiveWatcher,
    ) {
        watch_checks.on_cancelled(cluster, active.id);
        match &mut self.source {
            WatchSource::One(watcher) => watcher.canceller().cancel(),
            WatchSource::Set { set, .. } => {
                // Cancel twice. The first call must find the watcher, and the second must not.
                if !set.cancel(active.name) || set.cancel(active.name) {
                    cluster.fail(format!("WAT-8: {} was not cancelled exactly once", active.name));
                }
                watch_checks.on_dropped(active.id);
                self.remove(active.name);
                self.waker.mark_woken();
            }
        }
    }

    /// Requests a progress notification.
    pub(super) fn request_progress(&mut self, cluster: &Cluster, watch_checks: &WatchChecks) {
        match &mut self.source {
            WatchSource::One(watcher) => {
                for active in &self.watchers {
                    watch_checks.requested(cluster, active.id);
                }
                watcher.request_progress();
            }
            WatchSource::Set { set, id, is_requested } => {
                *is_requested = !set.is_empty();
                watch_checks.set_requested(cluster, *id);
                set.request_progress();
            }
        }
        self.waker.mark_woken();
    }

    /// Checks a progress notification of the watch set.
    pub(super) fn progress(
        &mut self,
        cluster: &Cluster,
        watch_checks: &WatchChecks,
        upto: Revision,
    ) {
        if let WatchSource::Set { is_requested, .. } = &mut self.source
            && !std::mem::take(is_requested)
        {
            cluster.fail(format!("filtered (WAT-25): {self} reports {upto} without a request"));
        }
        watch_checks.progress(cluster, self.watchers.iter().map(|active| active.id), upto);
    }

    /// Waits until another phase begins, the deadline `until` passes, or an update arrives.
    pub(super) async fn wait(
        &mut self,
        cluster: &Cluster,
        watch_checks: &WatchChecks,
        phase: WatchPhase,
        until: Option<Duration>,
    ) -> WakeReason {
        let clock = cluster.clock();
        let mut sleep = until.map(|until| clock.sleep(until.saturating_sub(clock.now())));
        std::future::poll_fn(|context| self.poll(watch_checks, phase, sleep.as_mut(), context))
            .await
    }

    fn poll(
        &mut self,
        watch_checks: &WatchChecks,
        phase: WatchPhase,
        sleep: Option<&mut Sleep>,
        context: &mut Context<'_>,
    ) -> Poll<WakeReason> {
        if watch_checks.poll_phase_change(phase, context.waker()) {
            return Poll::Ready(WakeReason::WatchPhase);
        }
        // Poll the source only if it has called its waker. Methods that change the source call
        // `mark_woken` to force another poll.
        let source = &mut self.source;
        if let Poll::Ready(update) =
            self.waker.poll_if_woken(context, |context| source.poll(context))
        {
            // More updates may be available, so poll again next time.
            self.waker.mark_woken();
            return Poll::Ready(WakeReason::Update(update));
        }
        match sleep.map(|sleep| Pin::new(sleep).poll(context)) {
            Some(Poll::Ready(())) => Poll::Ready(WakeReason::Time),
            _ => Poll::Pending,
        }
    }
}

impl WatchSource {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<StreamItem> {
        match self {
            Self::One(watcher) => {
                let name = watcher.id();
                let update = Pin::new(watcher).poll_next(context);
                update.map(|update| {
                    update.map(|result| result.map(|batch| WatchUpdate::Batch(name, batch)))
                })
            }
            Self::Set { set, .. } => Pin::new(set).poll_next(context),
        }
    }
}

impl fmt::Display for WatchClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            WatchSource::One(_) => f.write_str("watcher")?,
            WatchSource::Set { id, .. } => write!(f, "set {} of watchers", id.0)?,
        }
        self.watchers.iter().try_for_each(|active| write!(f, " {}", active.id.0))
    }
}
