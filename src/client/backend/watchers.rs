//! Tracks a client's watchers, and what each has requested on the current link.
//!
//! A watcher receives its events in *pages*. It requests each page from the member with a *pull*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::state::ClientContext;
use crate::base::ids::Revision;
use crate::client::frame::{ClientFrame, WAIT_OVERHEAD_BYTES};
use crate::client::stream::LinkStream;
use crate::error::{Error, ErrorKind};
use crate::mvcc::watch::{NotifierQueue, RemoteEnd, RemoteWatcher, WatchSpec};
use crate::mvcc::{Event, Position};
use crate::transport::Lane;

#[derive(Default)]
pub(super) struct ClientWatchers {
    watchers: BTreeMap<u64, ClientWatcher>,
    /// The ids of the watchers that may need to request their next page.
    to_pull: BTreeSet<u64>,
    /// The ids of the watchers for which a `Cancel` frame must be sent.
    cancelled: Vec<u64>,
    /// The notification queue of each watch set. They are kept here so that the tasks that wait on
    /// them can be woken when the client ends.
    pub(super) queues: BTreeMap<u64, Arc<NotifierQueue>>,
    /// Whether to send a ping at once, because a watcher needs the progress report in the next
    /// pong.
    wants_ping: bool,
    /// The shortest `progress_interval` that any watcher has asked for.
    progress_interval: Option<Duration>,
    /// The total size of the watchers, which counts towards `MAX_WAIT_BYTES`.
    bytes: usize,
}

struct ClientWatcher {
    watcher: RemoteWatcher,
    pull: PullState,
    bytes: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PullState {
    /// The watcher is not registered with the current member.
    Unknown,
    /// The member has sent a page, and sends no more until the client pulls again.
    Paused,
    /// The client has requested a page and waits for it. The value is the number of pings that were
    /// sent on the link before that request.
    Pulled(u64),
}

impl ClientWatchers {
    /// Adds a watcher, and returns its id. `key_bytes` is the size of the watcher's keys.
    pub(super) fn add(
        &mut self,
        cx: &mut ClientContext,
        watcher: RemoteWatcher,
        key_bytes: usize,
    ) -> u64 {
        let id = cx.next_id();
        let bytes = WAIT_OVERHEAD_BYTES + key_bytes;
        self.progress_interval = shorter(self.progress_interval, watcher.spec().progress_interval);
        self.watchers.insert(id, ClientWatcher { watcher, pull: PullState::Unknown, bytes });
        self.bytes += bytes;
        // Make an empty change to request the first page. `change` requests a page whenever the
        // watcher wants one.
        self.change(cx, id, |_| ());
        id
    }

    /// Removes a watcher, and returns it with the size of its keys.
    pub(super) fn remove(&mut self, cx: &mut ClientContext, id: u64) -> (RemoteWatcher, usize) {
        let ClientWatcher { watcher, pull, bytes } =
            self.watchers.remove(&id).expect("a cursor has a watcher");
        self.bytes -= bytes;
        self.to_pull.remove(&id);
        if pull != PullState::Unknown && cx.route.is_some() {
            self.cancelled.push(id);
            cx.has_output = true;
        }
        (watcher, bytes - WAIT_OVERHEAD_BYTES)
    }

    pub(super) fn get(&self, id: u64) -> &RemoteWatcher {
        &self.watchers[&id].watcher
    }

    /// Runs `change` on a watcher, then requests its next page if it wants one.
    ///
    /// If the watcher has ended, cancels it on the member instead.
    pub(super) fn change<T>(
        &mut self,
        cx: &mut ClientContext,
        id: u64,
        change: impl FnOnce(&mut RemoteWatcher) -> T,
    ) -> T {
        let entry = self.watchers.get_mut(&id).expect("a cursor has a watcher");
        let result = change(&mut entry.watcher);
        if entry.watcher.wants_page() {
            if !matches!(entry.pull, PullState::Pulled(_)) {
                let is_new_pull = self.to_pull.insert(id);
                cx.has_output |= is_new_pull;
            }
            if entry.watcher.wants_progress() {
                self.wants_ping = true;
                cx.has_output = true;
            }
        } else if entry.watcher.has_ended() && entry.pull != PullState::Unknown {
            entry.pull = PullState::Unknown;
            self.cancelled.push(id);
            cx.has_output = true;
        }
        result
    }

    pub(super) fn on_new_link(&mut self) {
        self.cancelled.clear();
        for (id, entry) in &mut self.watchers {
            entry.pull = PullState::Unknown;
            self.to_pull.insert(*id);
        }
    }

    /// Sends the pending cancellations and page requests. `pings` is the number of pings sent on
    /// the link so far.
    pub(super) fn send(&mut self, pings: u64, out: &mut LinkStream) {
        for id in self.cancelled.drain(..) {
            out.send(Lane::Bulk, &ClientFrame::Cancel { id });
        }

        while let Some(id) = self.to_pull.pop_first() {
            let ClientWatcher { watcher, pull, .. } =
                self.watchers.get_mut(&id).expect("it was not removed");
            if !watcher.wants_page() {
                continue;
            }
            let frame = match pull {
                PullState::Pulled(_) => continue,
                PullState::Paused => ClientFrame::Pull { id },
                PullState::Unknown => {
                    let spec = watcher.spec();
                    ClientFrame::Watch {
                        id,
                        range: spec.range.clone(),
                        from: watcher.resume_at(),
                        filter: spec.filter,
                        include_prev: spec.include_prev,
                    }
                }
            };
            out.send(Lane::Bulk, &frame);
            *pull = PullState::Pulled(pings);
        }
    }

    /// Returns the time between two pings: `usual`, or less if a watcher needs progress reports.
    pub(super) fn ping_interval(&self, usual: Duration) -> Duration {
        if self.wants_ping {
            return Duration::ZERO;
        }
        self.progress_interval.map_or(usual, |interval| usual.min(interval / 2))
    }

    pub(super) fn on_ping(&mut self) {
        self.wants_ping = false;
    }

    /// Handles the pong for ping `number`, which reports that there are no events up to `watched`.
    ///
    /// That report covers only the watchers that requested their page before the ping was sent, so
    /// only those advance.
    pub(super) fn on_pong(&mut self, cx: &mut ClientContext, number: u64, watched: Revision) {
        self.progress_interval = None;
        for ClientWatcher { watcher, pull, .. } in self.watchers.values_mut() {
            self.progress_interval =
                shorter(self.progress_interval, watcher.spec().progress_interval);
            if let PullState::Pulled(pings) = *pull {
                if pings < number && watched.get() > 0 {
                    cx.wakeups.wakers.extend(watcher.on_idle(cx.now, watched));
                }
                self.wants_ping |= watcher.wants_progress() && !watcher.has_ended();
            }
        }
    }

    pub(super) fn on_page(
        &mut self,
        cx: &mut ClientContext,
        id: u64,
        events: impl IntoIterator<Item = Event>,
        next: Position,
    ) {
        let is_pulled = |entry: &&mut ClientWatcher| matches!(entry.pull, PullState::Pulled(_));
        let Some(entry) = self.watchers.get_mut(&id).filter(is_pulled) else { return };
        entry.pull = PullState::Paused;
        let waker = self.change(cx, id, |watcher| watcher.on_page(events, next));
        cx.wakeups.wakers.extend(waker);
    }

    pub(super) fn on_failed(&mut self, cx: &mut ClientContext, id: u64, error: Error) {
        let end = match error.kind() {
            ErrorKind::Compacted(compacted) => RemoteEnd::Compacted(compacted),
            _ => RemoteEnd::Failed(error),
        };
        let waker = self.change(cx, id, |watcher| watcher.end(end));
        cx.wakeups.wakers.extend(waker);
    }

    /// Ends each watcher if `must_end` returns true for its `WatchSpec`.
    pub(super) fn end_where(
        &mut self,
        cx: &mut ClientContext,
        end: &RemoteEnd,
        must_end: impl Fn(&WatchSpec) -> bool,
    ) {
        let selects = |watcher: &RemoteWatcher| must_end(watcher.spec()) && !watcher.has_ended();
        let selected = self.watchers.iter().filter(|(_, entry)| selects(&entry.watcher));
        let ids: Vec<u64> = selected.map(|(id, _)| *id).collect();
        for id in ids {
            let waker = self.change(cx, id, |watcher| watcher.end(end.clone()));
            cx.wakeups.wakers.extend(waker);
        }
    }

    pub(super) fn shut_down(&self, cx: &mut ClientContext) {
        cx.wakeups.wakers.extend(self.watchers.values().filter_map(|entry| entry.watcher.notify()));
        cx.wakeups.wakers.extend(self.queues.values().filter_map(|queue| queue.notify()));
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.watchers.contains_key(&id)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Returns the shorter of two optional intervals.
fn shorter(one: Option<Duration>, other: Option<Duration>) -> Option<Duration> {
    one.into_iter().chain(other).min()
}
