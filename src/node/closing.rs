//! How a node ends: it drains its requests, and then stops its threads.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::shared::NodeShared;
use crate::api::{Store, finish_guards};
use crate::base::ids::NodeId;
use crate::base::members::MemberState;
use crate::base::sync::atomic::Ordering;
use crate::base::time::{Instant, timeouts};
use crate::cluster::lifecycle::Core;
use crate::error::{Error, ErrorKind, Result};
use crate::requests::command::MemberChanged;
use crate::requests::{
    Backend, ControlRequest, ResponseValue, Submission, SubmitMode, control, write,
};

impl NodeShared {
    /// Implements [`Node::close`](super::Node::close).
    pub(super) fn close(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let timeout = self.wait_for_guards(timeout);
        let until = self.clock.now().after(timeout);
        self.drain(timeout);
        let handed_over = self.check_handed_over();
        match (self.finish_close(until), handed_over) {
            (Err(error), Err(kept_vote)) => Err(error.because(kept_vote)),
            (closed, handed_over) => closed.and(handed_over),
        }
    }

    /// Lets the guards of a stopping node finish. Returns the part of `timeout` for the next steps.
    fn wait_for_guards(self: &Arc<Self>, timeout: Duration) -> Duration {
        let Some(grace) = guard_grace(&**self, timeout) else { return timeout };
        let store = Store::new(Arc::clone(self) as Arc<dyn Backend>);
        let mut finished = pin!(finish_guards(&store, grace));
        // A blocking transport can delay the timers of the node, so limit the wait here as well.
        store.block_on(Some(grace), |context| finished.as_mut().poll(context));
        timeout - grace
    }

    /// Fails if this call closes the node, and the quorum may still need its member.
    fn check_handed_over(&self) -> Result<()> {
        if self.is_closing.load(Ordering::Acquire) || self.halted.get().is_some() {
            return Ok(());
        }
        self.with_core(Core::check_handed_over).inspect_err(|_| {
            let cluster = self.ids.cluster();
            let member = &*self.name;
            tracing::warn!(%cluster, member, "closing before the votes have moved");
        })
    }

    /// Implements [`Node::leave`](super::Node::leave).
    pub(super) fn leave(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let timeout = self.wait_for_guards(timeout);
        let until = self.clock.now().after(timeout);
        self.drain(timeout / 2);
        let removed = self.remove_own_member(timeout / 2);
        self.finish_close(until).and(removed)
    }

    fn remove_own_member(&self, timeout: Duration) -> Result<()> {
        let state = self.with_core(|core| core.status().state);
        if matches!(state, MemberState::Searching | MemberState::Healing) {
            return Ok(());
        }
        let (submission, receiver) = Submission::new(write::Leave, timeout);
        // The request has its own deadline, but a blocking transport can delay even the timeout
        // response. So limit the wait here as well.
        let late = || Error::new(ErrorKind::Timeout, "the member has not left in time");
        let result = self.submit(submission, SubmitMode::Async).and_then(|()| {
            let response = receiver.recv_timeout(timeout.saturating_add(self.slow_disk_timeout));
            response.unwrap_or_else(|| Err(late().with_unknown_outcome()))
        });
        match result.and_then(MemberChanged::from_response) {
            // This error means success: a member learns that it was removed only from a reply that
            // also halts it.
            Err(error) if error.is_removed() => Ok(()),
            result => result.map(drop),
        }
    }

    /// Completes the pending requests, and gives up this member's leadership, sessions and vote.
    fn drain(&self, timeout: Duration) {
        self.mailbox.start_drain();
        for (request, deadline) in drain_steps(self, self.with_core(Core::successor), timeout) {
            self.request(request, deadline.since(self.clock.now()));
        }
        if !self.has_ended()
            && let Some(reason) = self.with_core(Core::unended_sessions)
        {
            let cluster = self.ids.cluster();
            let member = &*self.name;
            tracing::warn!(%cluster, member, reason, "closing before the sessions have ended");
        }
    }

    fn finish_close(&self, until: Instant) -> Result<()> {
        self.shut_down(until)?;
        match self.halted.get() {
            Some(cause) if !cause.is_removed() => Err(self.shutdown_error()),
            _ if self.log.has_lost_directory() => {
                let text = format!(
                    "the member has closed, but its data directory {} was deleted or replaced: \
                     only other members and backups have its data",
                    self.data_dir.display()
                );
                Err(Error::new(ErrorKind::DataLost, text))
            }
            _ => Ok(()),
        }
    }

    /// Submits a request on the node's own behalf while it closes, and waits for the response.
    ///
    /// Ignores a failure. If the leadership transfer fails, the other members elect a new leader
    /// anyway. If ending the sessions fails, their leases expire.
    fn request(&self, request: ControlRequest, timeout: Duration) {
        let (submission, receiver) = Submission::new(request, timeout);
        if self.submit(submission, SubmitMode::Async).is_ok() {
            let _ = receiver.recv_timeout(timeout);
        }
    }

    /// Ends all threads, closes the files and drops the transport.
    pub(super) fn shut_down(&self, until: Instant) -> Result<()> {
        let time_left = || until.since(self.clock.now());
        let Some(mut open_threads) = self.threads.try_lock_for(time_left()) else {
            return Err(Error::new(ErrorKind::Timeout, "another call is still closing the node"));
        };
        let Some(threads) = open_threads.as_mut() else { return Ok(()) };
        let cluster = self.ids.cluster();
        let member = &*self.name;

        // Each step runs even if an earlier step has timed out. The first error is returned.
        self.signal_shutdown();
        let joined = threads.join(time_left());
        let closed = self.log.close(time_left());
        self.snapshots.history().close_files();
        let dropped = self.drop_transport(time_left());
        joined.and(closed).and(dropped)?;

        *open_threads = None;
        tracing::info!(%cluster, member, "closed the member");
        Ok(())
    }

    /// Rejects all requests, and signals the threads to end.
    pub(super) fn signal_shutdown(&self) {
        self.end_requests();
        self.is_closing.store(true, Ordering::Release);
        self.log.stop();
        // `None` wakes the snapshot thread. If the queue is full, no wake-up is needed: the thread
        // ends after its current job.
        let _ = self.snapshot_jobs.try_send(None);
        self.node_thread.unpark();
    }
}

/// Returns how long a close within `timeout` waits for guards, or `None` if it does not wait.
///
/// A host that has not announced its stop may hold a guard in the very function that closes.
pub(crate) fn guard_grace(backend: &dyn Backend, timeout: Duration) -> Option<Duration> {
    backend.is_stopping().then(|| timeout / 3)
}

/// Returns the requests of a node that closes within `timeout`, in order, with their deadlines.
pub(crate) fn drain_steps(
    backend: &dyn Backend,
    successor: Option<NodeId>,
    timeout: Duration,
) -> Vec<(ControlRequest, Instant)> {
    let now = backend.now();
    // To close its files, the node completes one sync and makes another. A disk that is not overdue
    // needs less than an election timeout for both, and the rest is for the threads to end.
    let needed = timeouts::CLOSE_FILES.of(backend.limits().election_timeout);
    let for_files = needed.clamp(timeout / 10, timeout / 2);
    // Transfer the leadership before ending the sessions: a leader whose disk hangs cannot revoke
    // their leases, but the next leader can.
    let transfer = successor.map(|to| {
        (
            ControlRequest::Transfer(control::Transfer { to, is_explicit: false }),
            now.after(timeout / 4),
        )
    });
    let end_sessions = (
        ControlRequest::EndSessions(control::EndSessions),
        now.after(timeout.saturating_sub(for_files)),
    );
    transfer.into_iter().chain([end_sessions]).collect()
}
