//! The timers of callers, and the deadlines of their requests.

use std::collections::BTreeMap;

use crate::base::sweep::SweepThreshold;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind};
use crate::requests::{Response, ResponseSender};

/// The deadline if nothing is pending.
const NO_DEADLINE: Instant = Instant::from_nanos(u64::MAX);

/// The pending timers of a node or a client. A timer ends a call when the call times out.
///
/// Because of these timers, calls do not need the timers of an async runtime. Most callers drop
/// their timer long before it expires, because the event that they wait for has happened. Dropped
/// timers are removed when there are many timers, and always before a new timer is rejected.
#[derive(Debug, Default)]
pub struct Timers {
    /// The senders, and whether each counts toward the limit. Timers that are due together are in
    /// the order of creation.
    pending: BTreeMap<(Due, u64), (ResponseSender, bool)>,
    /// The number of pending timers that count toward the limit.
    limited: usize,
    last_id: u64,
    sweep_threshold: SweepThreshold,
}

/// When a timer expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    At(Instant),
    ContactLoss,
}

impl Timers {
    /// Adds the timer of a call. It fails in `ended` if the callers of `limit` others still wait.
    pub fn add(
        &mut self,
        at: Instant,
        response: ResponseSender,
        limit: usize,
        ended: &mut Vec<(ResponseSender, Response)>,
    ) {
        if self.limited >= limit {
            self.sweep();
        }
        if self.limited >= limit {
            return ended.push((response, too_many_timers(limit)));
        }
        self.insert(Due::At(at), response, true);
    }

    /// Adds the timer of a loop, however many timers are pending.
    pub fn add_pause(&mut self, at: Instant, response: ResponseSender) {
        self.insert(Due::At(at), response, false);
    }

    /// Adds a loop that waits for a loss of contact, however many timers are pending.
    pub fn add_contact_watcher(&mut self, response: ResponseSender) {
        self.insert(Due::ContactLoss, response, false);
    }

    fn insert(&mut self, due: Due, response: ResponseSender, is_limited: bool) {
        if self.sweep_threshold.is_reached(self.pending.len()) {
            self.sweep();
        }
        self.last_id += 1;
        self.limited += usize::from(is_limited);
        self.pending.insert((due, self.last_id), (response, is_limited));
    }

    /// Removes the timers that their callers have dropped.
    fn sweep(&mut self) {
        self.pending.retain(|_, (response, _)| !response.is_closed());
        self.limited = self.pending.values().filter(|(_, is_limited)| *is_limited).count();
        self.sweep_threshold.reset(self.pending.len());
    }

    /// Moves the timers that have expired to `ended`.
    pub fn expire(
        &mut self,
        now: Instant,
        has_lost_contact: bool,
        ended: &mut Vec<(ResponseSender, Response)>,
    ) {
        while let Some(timer) = self.pending.first_entry().filter(|at| at.key().0 <= Due::At(now)) {
            let (response, is_limited) = timer.remove();
            self.limited -= usize::from(is_limited);
            ended.push((response, Response::Done));
        }
        if has_lost_contact {
            let watchers = self.pending.extract_if((Due::ContactLoss, 0).., |_, _| true);
            ended.extend(watchers.map(|(_, (response, _))| (response, Response::Done)));
        }
    }

    pub fn next_due(&self) -> Option<Instant> {
        if let ((Due::At(at), _), _) = self.pending.first_key_value()? { Some(*at) } else { None }
    }

    pub fn has_contact_watchers(&self) -> bool {
        self.pending.last_key_value().is_some_and(|((due, _), _)| *due == Due::ContactLoss)
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        std::mem::take(self).pending.into_values().map(|(response, _)| response)
    }

    /// Returns the number of timers that count toward the limit.
    #[cfg(any(test, feature = "internals"))]
    pub fn len(&self) -> usize {
        self.limited
    }
}

pub fn too_many_timers(limit: usize) -> Response {
    let text = format!("too many pending timers (limit {limit})");
    Response::Failed(Error::new(ErrorKind::Overloaded, text))
}

/// A lower bound of the deadlines of all pending requests and writes.
///
/// A value that is too low costs only one extra check.
#[derive(Debug)]
pub struct Deadlines {
    earliest: Instant,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self { earliest: NO_DEADLINE }
    }
}

impl Deadlines {
    pub fn add(&mut self, deadline: Instant) {
        self.earliest = self.earliest.min(deadline);
    }

    pub fn earliest(&self) -> Instant {
        self.earliest
    }

    /// Returns whether a deadline may have passed, and if so forgets all deadlines.
    ///
    /// The caller must then check every pending deadline with
    /// [`has_passed`](super::AgentContext::has_passed), which registers the remaining ones again.
    pub fn start_expiry(&mut self, now: Instant) -> bool {
        let is_due = self.earliest <= now;
        if is_due {
            self.earliest = NO_DEADLINE;
        }
        is_due
    }
}

#[cfg(test)]
mod tests;
