//! Reports to the cluster when a client with tied leases connects or is gone.
//!
//! A tied lease ends when the client's process has crashed (`state_machine/processes.rs`).
//!
//! A closed link indicates a crash only if the client had no other reason to close it. So a
//! client that moves says goodbye first. That frame can be lost if the member does not read, so a
//! member that was silent or has no quorum reports no closed link either.

use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;

use crate::api::Store;
use crate::api::call::PendingResponse;
use crate::base::time::{Instant, timeouts, whole_millis};
use crate::client::frame::LinkIdentity;
use crate::requests::{WriteRequest, wait};
use crate::state_machine::{Command, CommandResponse, EncodedCommand, LeaseProcess};

/// What one link has reported about its client.
pub(super) struct LinkPresence {
    /// An unrestricted handle for the reports. The write queue attributes this handle's writes to
    /// the client.
    store: Store,
    name: Bytes,
    identity: LinkIdentity,
    /// Whether a `ProcessConnected` command must be submitted, for the first time or again.
    is_unreported: bool,
    /// The pending response to the last `ProcessConnected` command, if any.
    report: Option<PendingResponse<CommandResponse>>,
}

impl LinkPresence {
    pub(super) fn new(store: &Store, name: Bytes) -> Self {
        let store = store.with_share(name.clone());
        Self { store, name, identity: LinkIdentity::default(), is_unreported: false, report: None }
    }

    pub(super) fn on_hello(&mut self, identity: LinkIdentity) {
        self.identity = identity;
        self.is_unreported = identity.process.is_some();
    }

    /// Records that the client requests a lease that is tied to its process.
    pub(super) fn on_grant(&mut self, process: u64) {
        self.identity.process = Some(process);
    }

    /// Reports the connection again after a tied lease was granted.
    ///
    /// Any earlier report may have had no effect: the state machine ignores reports about a process
    /// without a tied lease.
    pub(super) fn on_granted(&mut self) {
        self.is_unreported = true;
        self.report_connection();
    }

    /// Reports the client as connected if `is_unreported` is set, or if the last report has failed.
    pub(super) fn report_connection(&mut self) {
        if let Some(result) = self.report.as_mut().and_then(FutureExt::now_or_never) {
            self.is_unreported = self.is_unreported || result.is_err();
            self.report = None;
        }
        if let Some(process) = self.process().filter(|_| self.is_unreported) {
            let link = self.identity.number;
            self.report = self.submit(&Command::ProcessConnected { process, link });
            self.is_unreported = self.report.is_none();
        }
    }

    /// Reports that the client has closed the link. If the report is lost, the leases expire
    /// normally.
    pub(super) fn report_gone(&self) {
        let Some(process) = self.process() else { return };
        let grace = timeouts::CRASH_GRACE.of(self.store.backend_limits().election_timeout);
        let grace = whole_millis(grace).max(1);
        let _ = self.submit(&Command::ProcessGone { process, link: self.identity.number, grace });
    }

    /// Returns whether the client has requested a tied lease.
    pub(super) fn is_tied(&self) -> bool {
        self.identity.process.is_some()
    }

    fn process(&self) -> Option<LeaseProcess> {
        self.identity.process.map(|id| LeaseProcess::Client { name: self.name.clone(), id })
    }

    fn submit(&self, command: &Command) -> Option<PendingResponse<CommandResponse>> {
        let timeout = self.store.backend_limits().request_timeout;
        self.store.start(WriteRequest::Command(EncodedCommand::new(command)), timeout).ok()
    }
}

/// Distinguishes a freeze of this member from the silence of its client.
///
/// Unanswered pings are not enough for that, because a reset discards them. So a timer makes the
/// link run twice per election timeout, and a longer gap is a freeze.
#[derive(Default)]
pub(super) struct FreezeDetector {
    polled_at: Option<Instant>,
    /// When the last freeze has ended.
    resumed_at: Option<Instant>,
    timer: Option<PendingResponse<()>>,
}

impl FreezeDetector {
    /// Records that the link runs, and makes it run again within half of `timeout`.
    pub(super) fn poll(&mut self, store: &Store, context: &mut Context<'_>, timeout: Duration) {
        let now = store.now();
        if self.is_overdue(now, timeout) {
            self.resumed_at = Some(now);
        }
        self.polled_at = Some(now);

        if self.timer.is_none() {
            // Without a timer, silence counts as a freeze, and the leases expire normally.
            self.timer = store.start(wait::Pause, timeouts::LINK_POLL.of(timeout)).ok();
        }
        let Some(timer) = &mut self.timer else { return };
        let Poll::Ready(result) = timer.poll_unpin(context) else { return };
        self.timer = None;
        if result.is_ok() {
            context.waker().wake_by_ref();
        }
    }

    /// Returns whether the link has not run for `timeout` at some time after `start`.
    pub(super) fn was_frozen(&self, now: Instant, start: Instant, timeout: Duration) -> bool {
        self.is_overdue(now, timeout) || self.resumed_at.is_some_and(|resumed| resumed > start)
    }

    fn is_overdue(&self, now: Instant, timeout: Duration) -> bool {
        self.polled_at.is_some_and(|polled| now.since(polled) >= timeout)
    }
}
