//! Detects slow requests when a node responds to them, and reports what they waited for.

use std::time::Duration;

use crate::base::application_code::log_event;
use crate::base::time::Instant;
use crate::cluster::lifecycle::Core;
use crate::error::ErrorKind;
use crate::requests::PendingRequest;
use crate::requests::{
    ReadRequest, Request, Response, SlowCallLog, StageClock, StageTimes, WaitStage,
};

/// Measures how long requests wait in each stage, and logs the slow requests.
#[derive(Default)]
pub(super) struct SlowRequests {
    pub(super) clock: StageClock,
    threshold: Duration,
    log: SlowCallLog,
    /// When the first request that needs a quorum succeeded on this node.
    served_since: Option<Instant>,
    /// When the last slow request ended, and how long it waited in each stage.
    pub(super) last: Option<(Instant, StageTimes)>,
}

impl SlowRequests {
    pub(super) fn new(threshold: Duration) -> Self {
        Self { threshold, ..Self::default() }
    }

    /// Logs the slow responses of an iteration.
    ///
    /// If a write has timed out, this adds the stage in which it waited longest to the error text.
    /// A read's error already names its stage. Each timeout also names the slow disks.
    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        core: &Core,
        responses: &mut [(PendingRequest, Response)],
    ) {
        self.clock.stage = core.wait_stage();
        for (pending, response) in responses {
            let admitted = pending.admitted;
            let received_at = pending.received_at;
            let was_held = pending.was_held;
            let times = || {
                let times = self.clock.times(received_at, admitted.unwrap_or(self.clock.mark()));
                if was_held { times.queued_for_snapshot() } else { times }
            };
            if let Response::Failed(error) = response
                && error.kind() == ErrorKind::Timeout
                && admitted.is_some()
                && matches!(pending.request, Request::Write(_))
                && pending.request.is_timed()
            {
                error.add_note(format_args!("it has mostly waited for {}", times().longest()));
            }
            if let Response::Failed(error) = response
                && error.kind() == ErrorKind::Timeout
                && let Some(slow_disks) = core.slow_disks()
            {
                error.add_note(format_args!("{slow_disks}"));
            }

            if self.served_since.is_none()
                && pending.request.needs_quorum()
                && !matches!(response, Response::Failed(_))
            {
                self.served_since = Some(now);
            }

            if SlowCallLog::is_slow(now, self.threshold, &pending.response) {
                let times = match &pending.request {
                    Request::Read(ReadRequest::Values(_)) => {
                        times().outside_the_log(WaitStage::Disk)
                    }
                    Request::Read(_) if !pending.request.needs_quorum() => {
                        times().outside_the_log(WaitStage::Queue)
                    }
                    _ => times(),
                };
                // Do not log a request that waited for a quorum or for the catch-up while the node
                // was starting. That is normal, and the node's status reports it as an obstacle.
                let was_starting = self.served_since.is_none_or(|since| received_at < since);
                if was_starting && matches!(times.longest(), WaitStage::Quorum | WaitStage::Lag) {
                    continue;
                }
                self.last = Some((now, times));
                if let Some(call) = self.log.record(now, &mut pending.response) {
                    let cluster = core.address().cluster;
                    let member = core.name().to_owned();
                    log_event(move || call.log(cluster, Some((member, times))));
                }
            }
        }
    }
}
