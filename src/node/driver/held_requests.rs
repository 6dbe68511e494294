//! The requests that still wait after the core has responded to them.

use std::collections::VecDeque;

use super::lookups;
use super::responses::Responses;
use crate::base::ids::Revision;
use crate::base::time::Instant;
use crate::cluster::lifecycle::Core;
#[cfg(any(test, feature = "internals"))]
use crate::cluster::replication::inspect::BoundedSize;
use crate::error::{Error, ErrorKind};
use crate::requests::PendingRequest;
use crate::requests::{
    ControlRequest, ReadRequest, Request, Response, TypedRequest, WriteRequest, read,
};
use crate::state_machine::{CommandResponse, KEYS_PER_CHANGE, MAX_CHANGES};

/// The requests whose responses the event loop holds back. They count as pending requests.
#[derive(Default)]
pub(super) struct HeldRequests {
    /// Applied compactions that wait for garbage collection.
    compactions: Vec<PendingCompaction>,
    /// The `EndSessions` requests of a closing node. Their responses are held back until no other
    /// request is pending.
    closers: Vec<PendingRequest>,
    /// Lookups that are ready to run, because the local state is recent enough for them. Each
    /// iteration responds to a limited number.
    lookups: VecDeque<PendingRequest>,
}

/// An applied compaction whose caller waits for garbage collection on this member.
#[derive(Debug)]
struct PendingCompaction {
    request: PendingRequest,
    deadline: Instant,
    command_response: CommandResponse,
    /// The revision that garbage collection must reach before the response is sent.
    gc_target: Option<Revision>,
}

impl HeldRequests {
    /// Passes the core's response on to `responses`, unless the request must wait longer.
    #[inline]
    pub(super) fn on_response(
        &mut self,
        pending: PendingRequest,
        response: Response,
        core: &Core,
        responses: &mut Responses,
    ) {
        match (&pending.request, response) {
            (
                Request::Write(WriteRequest::Compact(_)),
                Response::Applied(command_response @ CommandResponse::Compacted { .. }),
            ) => {
                self.compactions.push(PendingCompaction {
                    deadline: pending.deadline(),
                    request: pending,
                    command_response,
                    gc_target: core.machine().mvcc().compacted(),
                });
            }
            (Request::Control(ControlRequest::EndSessions(_)), Response::Done) => {
                self.closers.push(pending);
            }
            (Request::Read(ReadRequest::Lookup(_) | ReadRequest::Members(_)), Response::Done) => {
                self.lookups.push_back(pending);
            }
            (_, response) => responses.push(pending, response),
        }
    }

    /// Responds to the requests that need not wait any longer.
    ///
    /// `is_idle` says that no request waits for the core.
    pub(super) fn end_iteration(
        &mut self,
        now: Instant,
        core: &mut Core,
        is_idle: bool,
        responses: &mut Responses,
    ) {
        self.finish_compactions(now, core, responses);
        self.finish_lookups(core, responses);
        self.finish_drain(core, is_idle, responses);
    }

    /// Returns when the oldest waiting lookup arrived. The next iteration is due immediately then.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.lookups.front().map(|next| next.received_at)
    }

    pub(super) fn has_compactions(&self) -> bool {
        !self.compactions.is_empty()
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = PendingRequest> {
        let compactions = self.compactions.drain(..).map(|compaction| compaction.request);
        compactions.chain(self.closers.drain(..)).chain(self.lookups.drain(..))
    }

    #[cfg(any(test, feature = "internals"))]
    pub(super) fn sizes(&self, limit: usize) -> [BoundedSize; 2] {
        [
            BoundedSize::new("compactions waiting for GC", self.compactions.len(), limit),
            BoundedSize::new("waiting lookups", self.lookups.len(), limit),
        ]
    }

    /// Responds to the waiting lookups, with a limit on the work in one iteration.
    ///
    /// The limit is the number of items that one log entry may examine.
    fn finish_lookups(&mut self, core: &Core, responses: &mut Responses) {
        let mut items = 0;
        while items < MAX_CHANGES * KEYS_PER_CHANGE
            && let Some(pending) = self.lookups.pop_front()
        {
            let response = match &pending.request {
                Request::Read(ReadRequest::Lookup(lookup)) => lookups::run(core, lookup),
                _ => Ok(read::Members.respond(Box::new(core.member_list()))),
            };
            let response = response.unwrap_or_else(Response::Failed);
            items += lookups::examined_items(&response);
            responses.push(pending, response);
        }
    }

    /// Responds to a closing node's `EndSessions` requests, which lets the close continue.
    ///
    /// The responses are sent once no request is pending and this member has no vote left to hand
    /// over. A node without a leader does not wait for its requests.
    fn finish_drain(&mut self, core: &Core, is_idle: bool, responses: &mut Responses) {
        let is_idle = is_idle && self.compactions.is_empty() && self.lookups.is_empty();
        let may_close = || (is_idle || core.is_leaderless()) && !core.delays_close();
        while let Some(closer) = self.closers.pop_if(|_| may_close()) {
            responses.push(closer, Response::Done);
        }
    }

    /// Responds to compactions whose garbage is collected or whose deadline has passed.
    fn finish_compactions(&mut self, now: Instant, core: &mut Core, responses: &mut Responses) {
        let collected = core.garbage_collector().physically_compacted();
        let is_finished = |compaction: &mut PendingCompaction| {
            collected >= compaction.gc_target || compaction.deadline <= now
        };
        for compaction in self.compactions.extract_if(.., is_finished) {
            let response = if collected >= compaction.gc_target {
                Response::Applied(compaction.command_response)
            } else {
                let text = "the compaction was applied, but garbage collection did not finish \
                            here in time: it continues in the background";
                Response::Failed(Error::new(ErrorKind::Timeout, text).with_unknown_outcome())
            };
            responses.push(compaction.request, response);
        }
    }
}
