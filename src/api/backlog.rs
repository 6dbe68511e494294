//! One caller's way through the backlog of a name, and through its turn (`requests/backlog.rs`).

use std::mem::DropGuard;
use std::time::Duration;

use bytes::Bytes;

use super::Store;
use super::call::{on_response, run_after};
use super::retry::pause;
use crate::base::application_code::contain_panics;
use crate::base::sync::oneshot;
use crate::base::time::Instant;
use crate::requests::backlog::{Backlog, CallerId, HeldTurn, QueueLength, SharedBacklog};
use crate::requests::{Request, Response, SubmitMode};
use crate::state_machine::Turn;

/// Reports the progress of a caller to a backlog. Dropping it before the turn means giving up.
pub(crate) struct BacklogTicket {
    backlog: BacklogHandle,
    id: CallerId,
    requested_at: Instant,
    stage: TicketStage,
}

enum TicketStage {
    /// The caller waits in the backlog, or is entering the cluster's queue.
    Entering,
    /// The caller waits in the cluster's queue. The response to the request comes with its turn.
    Queued(Request),
    /// The caller has its turn, but waits to show whether it has a deadline.
    Probed,
    /// The turn has begun at this time, but the caller has no guard yet.
    Granted(Instant),
    /// The request has failed, which says nothing about the load.
    Failed,
    Holding {
        since: Instant,
        is_released: bool,
    },
}

impl BacklogTicket {
    /// Joins the backlog of `name` if that name is overloaded. `permits` callers can hold it.
    ///
    /// The caller must wait for the receiver before it calls [`defer`](Self::defer).
    pub(crate) fn join(
        store: &Store,
        name: &Bytes,
        permits: usize,
        requested_at: Instant,
    ) -> Option<(Box<Self>, oneshot::Receiver<()>)> {
        let backlogs = store.backend().caller_state().backlogs.lock();
        if backlogs.is_empty() {
            return None;
        }
        let shared = backlogs.get(&store.scope().add_prefix(name.clone()))?;
        drop(backlogs);
        let backlog = BacklogHandle { store: store.clone(), shared };
        let (id, admission) = backlog.change(|backlog, now| backlog.add(now, permits))?;
        let stage = TicketStage::Entering;
        Some((Box::new(Self { backlog, id, requested_at, stage }), admission))
    }

    /// Returns the caller to the backlog, unless it may enter a queue with this many entries.
    pub(crate) fn defer(&self, entries: usize) -> Option<oneshot::Receiver<()>> {
        let round_trip = self.backlog.store.backend().caller_state().lag.lock().round_trip;
        let queue = QueueLength { entries, round_trip };
        self.backlog.change(|backlog, now| backlog.defer(now, self.id, self.requested_at, queue))
    }

    pub(crate) fn is_in_backlog(&self) -> bool {
        self.backlog.shared.lock().is_waiting(self.id)
    }

    /// Returns the number of callers that wait in the backlog.
    pub(crate) fn backlog_len(&self) -> usize {
        self.backlog.shared.lock().len()
    }

    /// Returns the ticket of a caller that has entered the cluster's queue directly.
    pub(crate) fn direct(store: &Store, name: &Bytes, requested_at: Instant) -> Box<Self> {
        let name = store.scope().add_prefix(name.clone());
        let shared = store.backend().caller_state().backlogs.lock().get_or_insert(&name);
        let backlog = BacklogHandle { store: store.clone(), shared };
        let id = backlog.change(Backlog::add_queued);
        let stage = TicketStage::Entering;
        Box::new(Self { backlog, id, requested_at, stage })
    }

    /// Records that the caller must wait in the cluster's queue. `turn` waits for its turn there.
    pub(crate) fn on_queued(&mut self, turn: impl Into<Request>) {
        self.stage = TicketStage::Queued(turn.into());
    }

    /// Begins the turn of the caller, usually immediately.
    pub(crate) async fn begin_turn(&mut self) {
        let probe = self.backlog.change(|backlog, now| {
            backlog.remove(self.id);
            backlog.take_probe(now.since(self.requested_at))
        });
        if let Some(span) = probe {
            self.stage = TicketStage::Probed;
            // If the backend has ended, the guard is lost, and its caller learns that.
            let _ = pause(&self.backlog.store, span).await;
        }
        self.stage = TicketStage::Granted(self.backlog.store.now());
    }

    /// Records that the caller has received its guard.
    pub(crate) fn on_guard(&mut self) {
        if let TicketStage::Granted(since) = self.stage {
            self.stage = TicketStage::Holding { since, is_released: false };
        }
    }

    pub(crate) fn on_failure(mut self) {
        self.stage = TicketStage::Failed;
    }

    /// Records that the caller has waited for the end of its turn.
    pub(crate) fn on_released(mut self) {
        if let TicketStage::Holding { is_released, .. } = &mut self.stage {
            *is_released = true;
        }
    }

    /// Finds out whether the turn comes before the caller's entry has left the cluster's queue.
    ///
    /// Otherwise an overload would look like callers that give up during one long hold.
    fn watch_turn(&self, turn: Request) {
        let store = &self.backlog.store;
        let (submission, receiver) = store.submission(turn, Duration::MAX);
        if store.backend().submit(submission, SubmitMode::Deferred).is_err() {
            return;
        }
        let backlog = self.backlog.clone();
        on_response(store, receiver, move |response| {
            if matches!(response, Ok(Ok(Response::Turn(Turn::Granted)))) {
                backlog.change(Backlog::on_missed_turn);
            }
        });
    }
}

impl Drop for BacklogTicket {
    fn drop(&mut self) {
        let stage = std::mem::replace(&mut self.stage, TicketStage::Entering);
        self.backlog.change(|backlog, now| {
            let age = now.since(self.requested_at);
            match stage {
                TicketStage::Entering | TicketStage::Queued(_) => {
                    backlog.remove(self.id);
                    backlog.on_give_up(now, age);
                }
                TicketStage::Granted(_) => {
                    backlog.on_give_up(now, age);
                    backlog.on_missed_turn(now);
                }
                TicketStage::Failed => backlog.remove(self.id),
                TicketStage::Probed => backlog.on_probe_dropped(now, age),
                TicketStage::Holding { since, is_released } => {
                    let hold = now.since(since);
                    backlog.on_turn_ended(HeldTurn { ended_at: now, age, hold, is_released });
                }
            }
        });
        if let TicketStage::Queued(turn) = stage {
            self.watch_turn(turn);
        }
    }
}

#[derive(Clone)]
struct BacklogHandle {
    store: Store,
    shared: SharedBacklog,
}

impl BacklogHandle {
    /// Changes the backlog, and admits the callers whose time has come.
    fn change<T>(&self, change: impl FnOnce(&mut Backlog, Instant) -> T) -> T {
        let now = self.store.now();
        let result = change(&mut self.shared.lock(), now);
        self.admit(now);
        result
    }

    fn admit(&self, now: Instant) {
        let mut backlog = self.shared.lock();
        let admitted = backlog.admit(now);
        let timer = backlog.start_timer(now);
        drop(backlog);

        contain_panics("a waker", admitted, |caller| {
            // The caller may have given up.
            let _ = caller.send(());
        });
        if let Some(due) = timer {
            // A backend that ends drops the task. The callers then get its error when they enter.
            let unexpired = DropGuard::new(self.clone(), |handle| {
                handle.change(|backlog, _| backlog.end_overload());
            });
            run_after(&self.store, due.since(now), move || {
                DropGuard::dismiss(unexpired).change(|backlog, _| backlog.on_timer(due));
            });
        }
    }
}
