//! One ownership of a shard, and the runs of its work.

use std::fmt;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use futures_util::future::{AbortHandle, AbortRegistration, Abortable};

use super::Shard;
use crate::api::Fence;
use crate::base::application_code::panic_text;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::coordination::guard::LockGuard;
use crate::coordination::role::{RoleBackoff, StopSignal};
use crate::coordination::wait_queue::WaitQueueEntry;
use crate::error::Result;

/// A shard from the moment when the worker sees its own key until that key and the work are gone.
///
/// A slot that has begun to stop never runs again, because a release may be on its way.
pub(super) struct ShardSlot {
    /// Dropping it releases nothing.
    guard: LockGuard,
    stop: StopSignal,
    /// Set while a future of the work exists.
    running: Option<AbortHandle>,
    /// When the work starts, or, after the stop, when it is dropped.
    pub(super) due: Option<Instant>,
    started_at: Instant,
    backoff: RoleBackoff,
}

/// What the worker must do for a slot.
pub(super) enum SlotAction {
    Wait,
    Start(ShardRun),
    Release,
}

impl ShardSlot {
    pub(super) fn new(fence: Fence, now: Instant) -> Self {
        let stop = StopSignal::default();
        let backoff = RoleBackoff::default();
        let guard = LockGuard::for_work(WaitQueueEntry::from_fence(fence).into(), &stop);
        Self { guard, stop, running: None, due: Some(now), started_at: now, backoff }
    }

    /// Asks the work to finish before `deadline`, unless it was asked before.
    pub(super) fn stop(&mut self, deadline: Instant) {
        if !self.stop.is_raised() {
            self.due = Some(deadline);
            self.stop.raise();
        }
    }

    /// Records that the key is gone or will be deleted.
    pub(super) fn mark_lost(&self) {
        self.guard.entry().mark_removed();
    }

    pub(super) fn advance(&mut self, now: Instant, index: usize) -> SlotAction {
        let is_lost = self.guard.is_lost();
        let is_due = self.due.take_if(|due| is_lost || *due <= now).is_some();
        match &self.running {
            Some(running) if is_lost || is_due => running.abort(),
            None if is_lost || self.stop.is_raised() => {
                self.due = None;
                self.mark_lost();
                return SlotAction::Release;
            }
            None if is_due => {
                let (running, abort) = AbortHandle::new_pair();
                self.running = Some(running);
                self.started_at = now;
                let shard = Shard { guard: self.guard.share(&self.stop), index };
                return SlotAction::Start(ShardRun { shard, abort });
            }
            _ => {}
        }
        SlotAction::Wait
    }

    /// Records that the future of the work is gone.
    pub(super) fn finish(&mut self, now: Instant, has_failed: bool) {
        self.running = None;
        let pause = self.backoff.next_pause(now.since(self.started_at));
        self.due = has_failed.then(|| now.after(pause));
    }

    pub(super) fn token(&self) -> Revision {
        self.guard.token()
    }
}

impl Drop for ShardSlot {
    fn drop(&mut self) {
        self.mark_lost();
    }
}

/// One run of the work of a shard.
pub(super) struct ShardRun {
    shard: Shard,
    abort: AbortRegistration,
}

impl ShardRun {
    /// Returns the index of the shard, and the text of an error or a panic.
    pub(super) async fn run<E: fmt::Display>(
        self,
        work: impl AsyncFnOnce(Shard) -> Result<(), E>,
    ) -> (usize, Option<String>) {
        let index = self.shard.index;
        let shard = self.shard;
        let work = async move { work(shard).await.err().map(|error| format!("{error:#}")) };
        let failure = match AssertUnwindSafe(Abortable::new(work, self.abort)).catch_unwind().await
        {
            Ok(ended) => ended.ok().flatten(),
            Err(panic) => Some(format!("the work panicked: {}", panic_text(&*panic))),
        };
        (index, failure)
    }
}
