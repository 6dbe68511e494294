//! A worker's state for one shard that it owns, and the runs of the user's work for that shard.

use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;

use futures_util::future::{AbortHandle, AbortRegistration, Abortable};

use super::Shard;
use crate::api::retry::Retry;
use crate::api::{EndCause, Fence, StopCause, StopSignal, StopSource};
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::coordination::guard::LockGuard;
use crate::coordination::role::{Contained, ProgressPromise, RoleLog, Tenure};
use crate::coordination::wait_queue::WaitQueueEntry;
use crate::error::Result;

/// The ownership of one shard by this worker.
///
/// The worker creates a slot when it sees its own owner key for the shard. The slot exists until
/// that key is deleted and the work's future is dropped.
///
/// A slot that has begun to stop never runs again, because the write that releases the shard may
/// already be pending.
pub(super) struct ShardSlot {
    index: usize,
    /// The guard for the shard's owner key. Dropping this kind of guard releases nothing. The
    /// worker deletes the key itself.
    guard: LockGuard,
    stop: StopSignal,
    /// The handle that aborts the work's future. `None` while no such future exists.
    running: Option<AbortHandle>,
    /// The time of the work's next start. After a stop, it is the time at which the work is
    /// dropped.
    pub(super) due: Option<Instant>,
    started_at: Instant,
    retry: Retry,
    log: RoleLog,
}

/// What the worker must do for a slot.
pub(super) enum SlotAction {
    Wait,
    /// The grace period has passed, and the slot has aborted the work.
    Dropped,
    Start(ShardRun),
    Release,
}

impl ShardSlot {
    pub(super) fn new(
        index: usize,
        fence: Fence,
        now: Instant,
        retry: Retry,
        log: RoleLog,
    ) -> Self {
        let stop = StopSignal::default();
        fence.set_stop(StopSource::Loop(stop.clone()));
        let guard = LockGuard::for_work(WaitQueueEntry::from_fence(fence));
        log.gained_shard(index, guard.token());
        Self { index, guard, stop, running: None, due: Some(now), started_at: now, retry, log }
    }

    /// Asks the work to finish, and drops it at `deadline` if there is one.
    ///
    /// Does nothing if the work was already asked to stop.
    pub(super) fn stop(&mut self, cause: StopCause, deadline: Option<Instant>) {
        if !self.stop.is_raised() {
            self.due = deadline;
            self.stop.raise(cause);
        }
    }

    /// Records that the key is gone or will be deleted.
    pub(super) fn mark_lost(&self, cause: EndCause) {
        self.guard.entry().mark_lost(cause);
    }

    /// Gives up running work. The key stays until the deadline that was promised to it.
    pub(super) fn on_work_dropped(&self) {
        if self.running.is_some() {
            self.guard.entry().on_work_dropped();
        }
    }

    /// Returns whether the key must stay for dropped work. A timer deletes it then.
    pub(super) fn is_lingering(&self) -> bool {
        self.guard.entry().is_lingering()
    }

    /// Deletes the key in the background, unless it is [lingering](Self::is_lingering).
    pub(super) fn leave_in_background(&self) {
        self.guard.entry().leave_in_background();
    }

    /// Removes the slot from its worker's agenda. Call this before a method changes `due`.
    pub(super) fn remove_from(&self, agenda: &mut BTreeSet<(Instant, usize)>) {
        if let Some(due) = self.due {
            agenda.remove(&(due, self.index));
        }
    }

    /// Aborts the work if it is overdue or the shard is lost, and returns the worker's next action.
    pub(super) fn advance(&mut self, now: Instant, tenure: &Tenure) -> SlotAction {
        let is_lost = self.guard.is_lost();
        let is_due = self.due.is_some_and(|due| is_lost || due <= now);
        if is_due {
            self.due = None;
        }

        match &self.running {
            Some(running) if is_lost || is_due => {
                running.abort();
                self.on_work_dropped();
                if !is_lost {
                    return SlotAction::Dropped;
                }
            }
            None if is_lost || self.stop.is_raised() => {
                self.due = None;
                self.mark_lost(EndCause::Abandoned);
                return SlotAction::Release;
            }
            None if is_due => {
                let (running, abort) = AbortHandle::new_pair();
                self.running = Some(running);
                self.started_at = now;
                self.retry.clear_obstacle();
                let promise = tenure.promise_progress();
                let guard = self.guard.share(promise.as_ref());
                let shard = Shard { guard, index: self.index };
                return SlotAction::Start(ShardRun { shard, abort, promise });
            }
            _ => {}
        }
        SlotAction::Wait
    }

    /// Records that the work has completed or was aborted. After a failure, schedules a retry.
    pub(super) fn finish(&mut self, now: Instant, end: ShardRunEnd) {
        self.running = None;
        self.due = None;
        self.guard.entry().forget_promise();
        if let Some(failure) = end.failure {
            self.retry
                .report(&format_args!("the work of shard {} has failed: {failure}", end.index));
            self.due = Some(now.after(self.retry.next_pause(now.since(self.started_at))));
        }
    }

    pub(super) fn token(&self) -> Revision {
        self.guard.token()
    }
}

impl Drop for ShardSlot {
    fn drop(&mut self) {
        self.mark_lost(EndCause::Abandoned);
        let reason = self.stop.cause().map_or("the shard was lost", StopCause::describe);
        self.log.ended_shard(self.index, self.token(), reason);
    }
}

/// One run of the work of a shard.
pub(super) struct ShardRun {
    shard: Shard,
    abort: AbortRegistration,
    promise: Option<ProgressPromise>,
}

/// The end of a [`ShardRun`].
pub(super) struct ShardRunEnd {
    pub(super) index: usize,
    /// The text of the error or the panic. `None` if the work has returned `Ok` or was aborted.
    pub(super) failure: Option<String>,
}

impl ShardRun {
    /// Runs `work` until it returns, panics or is aborted.
    pub(super) async fn run<E: fmt::Display>(
        self,
        work: impl AsyncFnOnce(Shard) -> Result<(), E>,
    ) -> ShardRunEnd {
        let Self { shard, abort, promise: _promise } = self;
        let index = shard.index;
        let work = async move { work(shard).await.map_err(|error| format!("{error:#}")) };
        let work = pin!(Some(work));
        let unless_aborted = Abortable::new(Contained::new(work), abort).await;
        let failure = unless_aborted.ok().and_then(Result::err);
        let failure = failure.map(|failure| failure.text(String::clone));
        ShardRunEnd { index, failure }
    }
}
