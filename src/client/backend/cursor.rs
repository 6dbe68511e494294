//! Implements `WatchSource` and `EventCursor` for a client, so that handles can use its watchers.

use std::sync::Arc;
use std::task::Waker;

use super::Client;
use crate::base::ids::Revision;
use crate::error::Result;
use crate::mvcc::watch::{
    CursorOutput, EventCursor, Notifier, NotifierQueue, RemoteWatcher, WatchCanceller,
    WatchProgress, WatchSource, WatchSpec,
};
use crate::requests::ConnectionState;

/// The cursor of a watcher on a client. The state of the watcher is in `ClientWatchers`.
struct ClientCursor {
    client: Arc<Client>,
    id: u64,
    canceller: WatchCanceller,
    created_revision: Revision,
    /// The watcher's next revision as of its last poll. A cursor on a node reports the same thing.
    /// The [`RemoteWatcher`] can be further ahead, because it also advances with each pong.
    next_revision: Revision,
}

impl WatchSource for Arc<Client> {
    fn watch(&self, spec: &WatchSpec, notifier: Notifier) -> Result<Box<dyn EventCursor>> {
        let (start, end) = spec.range.to_wire();
        let key_bytes = start.len() + end.len();
        let added = self.update(|state| {
            state.cx.check_frame_size(key_bytes)?;
            state.connection.check_not_refused()?;
            state.check_wait_room()?;
            let revision = state.cx.info.revision;
            let watcher = RemoteWatcher::new(state.cx.now, spec, notifier, revision);
            let canceller = watcher.canceller();
            let id = state.watchers.add(&mut state.cx, watcher, key_bytes);
            Ok((canceller, id, revision))
        });
        let (canceller, id, created_revision) = added.unwrap_or_else(|| Err(self.end_error()))?;

        let next_revision = spec.from.unwrap_or_else(|| created_revision.next());
        let client = Self::clone(self);
        Ok(Box::new(ClientCursor { client, id, canceller, created_revision, next_revision }))
    }

    fn catch_up(&self) -> Revision {
        self.state.lock().cx.info.revision
    }

    /// Returns `goal` unchanged.
    ///
    /// The client's latest revision would be a moving target: every response can raise it, so the
    /// watchers might never catch up.
    fn progress_revision(&self, goal: Revision) -> Revision {
        goal
    }

    /// Returns true while the client is not connected to a member.
    ///
    /// If the members refuse the client, its watchers fail although it learns of no new revision.
    /// So an unchanged revision does not show that the watchers are still up to date.
    fn is_interrupted(&self) -> bool {
        self.connection_state() != ConnectionState::Connected
    }

    fn has_leader(&self) -> bool {
        self.state.lock().connection.has_leader()
    }

    fn is_shut_down(&self) -> bool {
        self.end.get().is_some()
    }

    fn add_queue(&self) -> (u64, Arc<NotifierQueue>) {
        let mut state = self.state.lock();
        let queue = Arc::default();
        let id = state.cx.next_id();
        state.watchers.queues.insert(id, Arc::clone(&queue));
        (id, queue)
    }

    fn remove_queue(&self, id: u64) {
        // The queue can hold a waker, so it is dropped after the lock is released.
        let queue = self.state.lock().watchers.queues.remove(&id);
        drop(queue);
    }
}

impl ClientCursor {
    /// Runs `change` on the watcher. Returns `None` if the client has ended.
    fn change<T>(&self, change: impl FnOnce(&mut RemoteWatcher) -> T) -> Option<T> {
        self.client.update(|state| state.watchers.change(&mut state.cx, self.id, change))
    }

    /// Runs `notify` on the watcher, and wakes the waker that it returns.
    fn wake(&self, notify: impl FnOnce(&RemoteWatcher) -> Option<Waker>) {
        self.client.update(|state| {
            let waker = notify(state.watchers.get(self.id));
            state.cx.wakeups.wakers.extend(waker);
        });
    }
}

impl EventCursor for ClientCursor {
    fn spec(&self) -> WatchSpec {
        WatchSpec { from: None, ..self.client.state.lock().watchers.get(self.id).spec().clone() }
    }

    fn created_revision(&self) -> Revision {
        self.created_revision
    }

    fn next_revision(&self) -> Revision {
        self.next_revision
    }

    /// Moves the watcher forward to `revision`.
    ///
    /// A watcher that moves gets a new id, so that it ignores pages of events that are still in
    /// flight for its old position.
    fn skip_to(&mut self, revision: Revision) {
        let id = self.client.update(|state| {
            let cx = &mut state.cx;
            let watchers = &mut state.watchers;
            let has_moved = watchers.change(cx, self.id, |watcher| watcher.skip_to(revision));
            if !has_moved {
                return self.id;
            }
            let (watcher, key_bytes) = watchers.remove(cx, self.id);
            watchers.add(cx, watcher, key_bytes)
        });
        self.id = id.unwrap_or(self.id);
        self.next_revision = self.next_revision.max(revision);
    }

    fn request_progress(&mut self) {
        let current = self.client.catch_up();
        self.change(|watcher| watcher.request_progress(current));
    }

    fn canceller(&self) -> WatchCanceller {
        self.canceller.clone()
    }

    fn notify(&self) {
        self.wake(RemoteWatcher::notify);
    }

    fn idle_or_notify(&mut self, matched: Revision) -> WatchProgress {
        let progress = self.change(|watcher| watcher.progress(matched));
        self.requeue();
        progress.unwrap_or(WatchProgress::Behind)
    }

    fn requeue(&mut self) {
        self.wake(RemoteWatcher::requeue);
    }

    fn poll(&mut self, waker: Option<&Waker>) -> CursorOutput {
        RemoteWatcher::register(&self.canceller, waker);
        let polled = self.change(|watcher| (watcher.poll(), watcher.next_revision()));
        let Some((output, next_revision)) = polled else { return CursorOutput::ShutDown };
        self.next_revision = next_revision;
        output
    }

    fn next_index(&self) -> u32 {
        unreachable!("only a member sends pages")
    }
}

impl Drop for ClientCursor {
    fn drop(&mut self) {
        // This drops the watcher under the lock, but not the application's waker. `self.canceller`
        // still holds the waker, and is dropped after the lock is released.
        self.client.update(|state| drop(state.watchers.remove(&mut state.cx, self.id)));
    }
}
