//! The responses of an iteration, and their delivery to the callers.

use std::sync::Arc;

use super::mailbox::Mailbox;
use crate::base::application_code::contain_panics;
use crate::requests::PendingRequest;
use crate::requests::{ManagedLease, Response, ResponseSender};

/// The name that the log message uses for application code that panics while a response is being
/// sent.
const WAKER: &str = "the waker of a call";

/// The responses of an iteration, to be sent after the driver lock is released.
#[derive(Default)]
pub struct Responses {
    pub(super) responses: Vec<(PendingRequest, Response)>,
    /// Leases that this node no longer keeps alive.
    pub(super) lost_leases: Vec<Arc<ManagedLease>>,
}

impl Responses {
    pub(super) fn push(&mut self, request: PendingRequest, response: Response) {
        self.responses.push((request, response));
    }

    /// Responds to a caller that no longer counts as a pending request.
    pub(super) fn end_wait(&mut self, waiter: ResponseSender, response: Response) {
        self.push(PendingRequest::timer(waiter), response);
    }

    /// Sends the responses. The driver lock must be released first.
    pub fn send(self, mailbox: &Mailbox) {
        // Release the requests from the mailbox's limits. Skip timers, which were released when
        // they started.
        let mut count = 0;
        let mut bytes = 0;
        for (pending, _) in &self.responses {
            if !pending.is_timer() {
                count += 1;
                bytes += pending.bytes;
            }
        }
        if count > 0 {
            mailbox.mark_completed(count, bytes);
        }
        contain_panics(WAKER, self.responses, |(pending, response)| {
            pending.response.send(response.into_result());
        });
        for lease in &self.lost_leases {
            lease.announce_end();
        }
    }

    /// Returns whether a request fails because no member has one of its values.
    #[cfg(any(test, feature = "internals"))]
    pub fn has_corruption(&self) -> bool {
        let is_corrupt =
            |response: &Response| matches!(response, Response::Failed(error) if error.is_corrupt());
        self.responses.iter().any(|(_, response)| is_corrupt(response))
    }

    /// Drops all requests without a response, as if the process had been killed.
    #[cfg(any(test, feature = "internals"))]
    pub fn drop_silently(self) {
        drop(self.responses);
        for lease in &self.lost_leases {
            lease.announce_end();
        }
    }
}
