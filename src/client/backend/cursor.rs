//! How handles reach the watchers of a client.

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

/// The cursor of a watcher whose state the client has.
struct ClientCursor {
    client: Arc<Client>,
    id: u64,
    canceller: WatchCanceller,
    created_revision: Revision,
    /// As of the last poll, like on a node. The watcher itself also advances with each ping.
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
            Ok((
                watcher.canceller(),
                state.watchers.add(&mut state.cx, watcher, key_bytes),
                revision,
            ))
        });
        let (canceller, id, created_revision) = added.unwrap_or_else(|| Err(self.end_error()))?;
        let next_revision = spec.from.unwrap_or_else(|| created_revision.next());
        let client = Self::clone(self);
        Ok(Box::new(ClientCursor { client, id, canceller, created_revision, next_revision }))
    }

    fn catch_up(&self) -> Revision {
        self.state.lock().cx.info.revision
    }

    /// The watchers may never catch up with the revisions of the other responses.
    fn progress_revision(&self, goal: Revision) -> Revision {
        goal
    }

    /// A client learns of no new revision while it is refused, but its watchers have the error.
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
        let queue = self.state.lock().watchers.queues.remove(&id);
        drop(queue);
    }
}

impl ClientCursor {
    /// Changes the watcher. Returns `None` if the client has ended.
    fn change<T>(&self, change: impl FnOnce(&mut RemoteWatcher) -> T) -> Option<T> {
        self.client.update(|state| state.watchers.change(&mut state.cx, self.id, change))
    }

    fn wake(&self, notify: impl FnOnce(&RemoteWatcher) -> Option<Waker>) {
        self.client
            .update(|state| state.cx.wakeups.wakers.extend(notify(state.watchers.get(self.id))));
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

    /// The watcher gets a new id, so that no message for its old position concerns it.
    fn skip_to(&mut self, revision: Revision) {
        let id = self.client.update(|state| {
            let cx = &mut state.cx;
            let watchers = &mut state.watchers;
            if !watchers.change(cx, self.id, |watcher| watcher.skip_to(revision)) {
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
        // The canceller keeps the waker, so that is dropped without the lock.
        self.client.update(|state| drop(state.watchers.remove(&mut state.cx, self.id)));
    }
}
