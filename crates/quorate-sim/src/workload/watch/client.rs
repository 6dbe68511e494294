//! The watcher or watch set of a consumer.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::check::watch::{SetId, WatchOptions};
use crate::clock::Sleep;
use crate::cluster::Cluster;
use crate::watched::{Notes, Phase, WatchedId};
use crate::workload::waker::RecordingWaker;
use futures_core::stream::Stream;
use quorate::watch::{Watch, WatchEnd, WatchSet, WatchUpdate, Watcher};
use quorate::{NodeId, Revision, WatchId};

/// A single watcher or a watch set, which one consumer reads.
pub(super) struct WatchClient {
    source: Source,
    /// The running watchers, with the ids that the checkers use.
    pub(super) members: Vec<Member>,
    waker: Arc<RecordingWaker>,
}

enum Source {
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
pub(super) struct Member {
    /// The id of the watcher in its watch set.
    pub(super) name: WatchId,
    pub(super) id: WatchedId,
    pub(super) options: WatchOptions,
}

/// An item of the stream. An error ends all watchers of the watch set.
pub(super) type Told = Option<Result<WatchUpdate, WatchEnd>>;

/// The reason why a consumer wakes.
pub(super) enum Woken {
    Phase,
    Time,
    Told(Told),
}

impl WatchClient {
    pub(super) fn one(watcher: Watcher, id: WatchedId, options: WatchOptions) -> Self {
        let member = Member { name: watcher.id(), id, options };
        Self::new(Source::One(watcher), vec![member])
    }

    /// Returns the client of an empty watch set.
    pub(super) fn set(set: WatchSet, notes: &Notes) -> Self {
        Self::new(Source::Set { set, id: notes.new_set(), is_requested: false }, Vec::new())
    }

    fn new(source: Source, members: Vec<Member>) -> Self {
        Self { source, members, waker: RecordingWaker::new() }
    }

    pub(super) fn is_set(&self) -> bool {
        matches!(self.source, Source::Set { .. })
    }

    /// Adds a watcher to the watch set. Returns `None` if this fails.
    pub(super) fn add(
        &mut self,
        cluster: &Cluster,
        notes: &Notes,
        node: NodeId,
        watch: Watch,
        options: &WatchOptions,
    ) -> Option<WatchedId> {
        let Source::Set { set, id, .. } = &mut self.source else { return None };
        let name = set.add(watch).ok()?;
        self.waker.mark_woken();
        let id = notes.begin_in(cluster, node, *id, options);
        if self.members.iter().any(|member| member.name == name) {
            cluster.fail(format!("WAT-6: two watchers of a set have the id {name}"));
        }
        self.members.push(Member { name, id, options: options.clone() });
        Some(id)
    }

    /// Returns the watcher with this id. An update must belong to a running watcher (`WAT-8`).
    pub(super) fn member(&self, cluster: &Cluster, name: WatchId) -> Option<&Member> {
        let member = self.members.iter().find(|member| member.name == name);
        if member.is_none() {
            cluster.fail(format!("justified (WAT-8): update of {name}, which is not in {self}"));
        }
        member
    }

    /// Removes a watcher that has ended.
    pub(super) fn remove(&mut self, name: WatchId) {
        self.members.retain(|member| member.name != name);
    }

    /// Removes all watchers, also from the records.
    pub(super) fn forget(&mut self, notes: &Notes) {
        for member in self.members.drain(..) {
            notes.dropped(member.id);
        }
    }

    /// Cancels a watcher. A watch set returns no more updates of a cancelled watcher.
    pub(super) fn cancel(&mut self, cluster: &Cluster, notes: &Notes, member: &Member) {
        notes.cancelled(cluster, member.id);
        match &mut self.source {
            Source::One(watcher) => watcher.canceller().cancel(),
            Source::Set { set, .. } => {
                if !set.cancel(member.name) || set.cancel(member.name) {
                    cluster.fail(format!("WAT-8: {} was not cancelled exactly once", member.name));
                }
                notes.dropped(member.id);
                self.remove(member.name);
                self.waker.mark_woken();
            }
        }
    }

    /// Requests a progress notification.
    pub(super) fn request_progress(&mut self, cluster: &Cluster, notes: &Notes) {
        match &mut self.source {
            Source::One(watcher) => {
                self.members.iter().for_each(|member| notes.requested(cluster, member.id));
                watcher.request_progress();
            }
            Source::Set { set, id, is_requested } => {
                *is_requested = !set.is_empty();
                notes.requested_of(cluster, *id);
                set.request_progress();
            }
        }
        self.waker.mark_woken();
    }

    /// Checks a progress notification of the watch set.
    pub(super) fn progress(&mut self, cluster: &Cluster, notes: &Notes, upto: Revision) {
        if let Source::Set { is_requested, .. } = &mut self.source
            && !std::mem::take(is_requested)
        {
            cluster.fail(format!("filtered (WAT-25): {self} reports {upto} without a request"));
        }
        notes.progress(cluster, self.members.iter().map(|member| member.id), upto);
    }

    /// Waits until another phase begins, the time is over, or there is an update.
    pub(super) async fn wait(
        &mut self,
        cluster: &Cluster,
        notes: &Notes,
        phase: Phase,
        until: Option<Duration>,
    ) -> Woken {
        let clock = cluster.clock();
        let mut sleep = until.map(|until| clock.sleep(until.saturating_sub(clock.now())));
        std::future::poll_fn(|context| self.poll(notes, phase, sleep.as_mut(), context)).await
    }

    fn poll(
        &mut self,
        notes: &Notes,
        phase: Phase,
        sleep: Option<&mut Sleep>,
        context: &mut Context<'_>,
    ) -> Poll<Woken> {
        if notes.has_left(phase, context.waker()) {
            return Poll::Ready(Woken::Phase);
        }
        // Methods that change the source mark the waker as called, so the source is polled again.
        let source = &mut self.source;
        if let Poll::Ready(told) = self.waker.poll_if_woken(context, |context| source.poll(context))
        {
            // More updates may be available, so poll again next time.
            self.waker.mark_woken();
            return Poll::Ready(Woken::Told(told));
        }
        match sleep.map(|sleep| Pin::new(sleep).poll(context)) {
            Some(Poll::Ready(())) => Poll::Ready(Woken::Time),
            _ => Poll::Pending,
        }
    }
}

impl Source {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Told> {
        match self {
            Self::One(watcher) => {
                let name = watcher.id();
                let told = Pin::new(watcher).poll_next(context);
                told.map(|told| told.map(|it| it.map(|batch| WatchUpdate::Batch(name, batch))))
            }
            Self::Set { set, .. } => Pin::new(set).poll_next(context),
        }
    }
}

impl fmt::Display for WatchClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.source {
            Source::One(_) => f.write_str("watcher")?,
            Source::Set { id, .. } => write!(f, "set {} of watchers", id.0)?,
        }
        self.members.iter().try_for_each(|member| write!(f, " {}", member.id.0))
    }
}
