//! The limits on the pending work of a link. Frames beyond them wait in the stream (backpressure).

use super::{LinkStage, MemberLink};
use crate::base::sync::atomic::{AtomicUsize, Ordering};
use crate::client::frame::{MAX_FLIGHT_BYTES, MAX_READS, MAX_WAIT_BYTES, WAIT_OVERHEAD_BYTES};
use crate::error::{Error, ErrorKind, Result};
use crate::state_machine::MAX_CLIENT_WINDOW;
use crate::transport::Lane;

/// The link stops processing frames while it has this many pending requests. A client that obeys
/// its own limits reaches this number only if requests that it has abandoned are still running.
const MAX_REQUESTS: usize = 2 * (MAX_READS + MAX_CLIENT_WINDOW);

/// A link may always have this many pending requests, even if other links keep the node busy.
const ASSURED_REQUESTS: usize = 2;

/// The bytes of requests that a link may always have pending, however many bytes the other links
/// have. So one client's blocked import does not delay the locks of another client.
const ASSURED_BYTES: usize = 8 << 10;

/// The link stops processing lease renewals while the pending ones total at least this many bytes.
const MAX_URGENT_BYTES: usize = 256 << 10;

/// The number and the total size of a link's pending requests.
#[derive(Clone, Copy, Default)]
pub(super) struct PendingLoad {
    requests: usize,
    bytes: usize,
}

impl MemberLink {
    /// Returns whether the next frame of a lane has arrived and may be processed.
    pub(super) fn can_process(&self, lane: Lane) -> bool {
        if !matches!(self.stage, LinkStage::New | LinkStage::Welcomed(_))
            || !self.stream.has_frame(lane)
        {
            return false;
        }
        let tasks = if lane == Lane::Urgent { &self.renewals } else { &self.requests };
        let has_room = match lane {
            Lane::Urgent => tasks.len() < MAX_REQUESTS && tasks.bytes() < MAX_URGENT_BYTES,
            Lane::Bulk => {
                self.stream.has_room()
                    && tasks.len() + self.completed.len() < MAX_REQUESTS
                    && tasks.bytes() < 3 * MAX_FLIGHT_BYTES
            }
        };
        has_room && (tasks.len() < ASSURED_REQUESTS || !self.is_node_busy(lane))
    }

    /// Returns whether all clients together use at least half of the node's capacity for requests.
    ///
    /// Links with many pending requests then wait, which leaves the other half to quiet clients and
    /// to local callers.
    fn is_node_busy(&self, lane: Lane) -> bool {
        let server = &self.client.server;
        let own_bytes = self.requests.bytes() + self.stream.next_frame_bytes(lane).unwrap_or(0);
        server.pending_requests.load(Ordering::Relaxed) >= self.limits.max_pending_requests / 2
            || (lane == Lane::Bulk
                && own_bytes > ASSURED_BYTES
                && server.pending_bytes.load(Ordering::Relaxed)
                    >= self.limits.max_pending_bytes / 2)
    }

    pub(super) fn pending(&self) -> PendingLoad {
        PendingLoad {
            requests: self.requests.len() + self.renewals.len(),
            bytes: self.requests.bytes() + self.renewals.bytes(),
        }
    }

    /// Updates the server-wide totals, so that they include `pending` as this link's load.
    pub(super) fn count_pending(&mut self, pending: PendingLoad) {
        let adjust = |total: &AtomicUsize, old: usize, new: usize| {
            if new != old {
                // The addition wraps around, so it subtracts if `new` is less than `old`.
                total.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
            }
        };
        let server = &self.client.server;
        adjust(&server.pending_requests, self.counted.requests, pending.requests);
        adjust(&server.pending_bytes, self.counted.bytes, pending.bytes);
        self.counted = pending;
    }

    /// Checks that the link has room for another watcher or waiting lookup.
    ///
    /// Returns the number of bytes to count for the new watcher or lookup. Fails if the existing
    /// ones already take too many bytes.
    pub(super) fn check_wait_room(&self, frame_bytes: usize) -> Result<usize> {
        // Allow more than the client's own limit. The client does not count frame headers, and it
        // must reach its own limit before it reaches the member's.
        let limit = MAX_WAIT_BYTES + MAX_WAIT_BYTES / 4;
        let bytes = self.wait_bytes();
        if bytes < limit {
            return Ok(WAIT_OVERHEAD_BYTES + frame_bytes);
        }
        let text = format!("the watchers and waiting calls take {bytes} bytes (limit {limit})");
        Err(Error::new(ErrorKind::Overloaded, text))
    }

    pub(super) fn wait_bytes(&self) -> usize {
        self.waits.bytes() + self.watchers.bytes()
    }
}
