//! A request from its arrival at a backend until its response.

use std::time::Duration;

use bytes::Bytes;

use super::{Request, ResponseSender, StageMark, Submission, WaitRequest, WriteTicket, wait};
use crate::base::time::Instant;

/// A request that has no response yet.
#[derive(Debug)]
pub struct PendingRequest {
    pub request: Request,
    pub response: ResponseSender,
    pub timeout: Duration,
    /// The time of arrival, from which the timeout counts.
    pub received_at: Instant,
    /// The size of the request, which counts toward the backend's limit until the response.
    pub bytes: usize,
    /// The name under which the gate groups this caller's writes, such as a client's name.
    pub share: Option<Bytes>,
    pub ticket: WriteTicket,
    /// Whether a member has made the write wait for a snapshot.
    pub was_held: bool,
    /// When a member passed the request to its core. `None` while it is still queued.
    pub admitted: Option<StageMark>,
}

impl PendingRequest {
    pub fn new(submission: Submission, received_at: Instant) -> Self {
        let Submission { request, timeout, share, response } = submission;
        Self {
            bytes: request.payload_bytes(),
            request,
            response,
            timeout,
            received_at,
            share,
            ticket: WriteTicket::default(),
            was_held: false,
            admitted: None,
        }
    }

    /// Wraps an expired or rejected timer's sender, so that it can be answered like a request.
    pub fn timer(response: ResponseSender) -> Self {
        let request = wait::Timer.into();
        let submission = Submission { request, timeout: Duration::ZERO, share: None, response };
        Self::new(submission, Instant::default())
    }

    pub fn is_timer(&self) -> bool {
        matches!(self.request, Request::Wait(WaitRequest::Timer(_)))
            || self.request.is_wait_of_loop()
    }

    pub fn deadline(&self) -> Instant {
        self.received_at.after(self.timeout)
    }
}
