//! When a client gives up its link, and when it opens the next one.
//!
//! A client pings twice in an election timeout. It moves to another member after one timeout of
//! silence, or after two timeouts in which no quorum has confirmed the state of its member. The
//! second rule covers a member that is cut off or whose disk hangs, but gives an ordinary election
//! time to finish. So a client has moved after about three timeouts, and its sessions have four
//! timeouts to renew. The next members may be cut off too, so for a while the client leaves each of
//! them at the first sign that it has no quorum.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use super::outage::{ClientOutage, UNCONFIRMED};
use super::state::ClientContext;
use crate::base::format::FormatRange;
use crate::base::time::Instant;
use crate::client::frame::{ClientFrame, LinkIdentity};
use crate::client::link::LinkFailure;
use crate::error::Error;

/// The number of links in a row that are opened without a pause: one for each of three members.
const PROMPT_ATTEMPTS: u32 = 3;

/// The first pause between two links is an election timeout divided by this. It then doubles.
const FIRST_PAUSE_DIVISOR: u32 = 32;

/// The number of election timeouts without a confirmed member after which there is no leader.
const LEADERLESS_TIMEOUTS: u32 = 3;

/// The number of election timeouts for which a client leaves members sooner than usual, after it
/// has left a member without a quorum.
const FAST_FAILOVER_TIMEOUTS: u32 = 3;

pub(super) struct ClientConnection {
    link: Option<CurrentLink>,
    last_number: u64,
    /// The [position](crate::client::Link::position) of the current or the next link.
    pub(super) position: usize,
    /// The number of links since a member was last known to be current.
    attempts: u32,
    /// When the next link is opened.
    open_at: Instant,
    /// When a member was last known to be current.
    confirmed_at: Instant,
    /// Before this time, the client leaves a member that is not current by its second ping.
    fast_failover_until: Instant,
    failures: RecentFailures,
    pub(super) outage: Option<ClientOutage>,
}

/// The reasons why the links since the last welcome have ended.
///
/// With only the last reason, a member that is down would hide why the others refuse the client.
#[derive(Default)]
struct RecentFailures(VecDeque<String>);

impl RecentFailures {
    /// Adds a reason, and returns the recent distinct reasons as one text, the newest first.
    fn add(&mut self, reason: String) -> String {
        self.0.retain(|other| *other != reason);
        self.0.push_front(reason);
        self.0.truncate(PROMPT_ATTEMPTS as usize);
        self.0.make_contiguous().join("; before that: ")
    }
}

struct CurrentLink {
    number: u64,
    has_greeted: bool,
    /// When the link was opened, or bytes last arrived on it.
    heard_at: Instant,
    /// When the member welcomed the client, or was last known to be current.
    trusted_at: Instant,
    has_leader: bool,
    /// The number of the last ping, or 0 before the first ping.
    last_ping: u64,
    /// When the last ping was sent, or the link was opened.
    pinged_at: Instant,
    is_ping_answered: bool,
    /// The transport's task, if it waits for output or for the end of the link.
    waker: Option<Waker>,
    waits_for_output: bool,
}

impl ClientConnection {
    pub(super) fn new(now: Instant, position: usize) -> Self {
        Self {
            link: None,
            last_number: 0,
            position,
            attempts: 0,
            open_at: now,
            confirmed_at: now,
            fast_failover_until: now,
            failures: RecentFailures::default(),
            outage: Some(ClientOutage::new(now)),
        }
    }

    /// Gives up a silent link. Returns the number of a new link if one is due.
    pub(super) fn tick(&mut self, cx: &mut ClientContext) -> Option<u64> {
        if let Some(link) = self.link.as_ref().filter(|link| link.silent_at(cx) <= cx.now) {
            let number = link.number;
            let span = cx.now.since(link.heard_at);
            let reason = format!("the member has not responded for {span:.1?}");
            self.fail(cx, number, LinkFailure::temporary(reason));
        }
        if let Some(outage) = &mut self.outage {
            outage.tick(cx);
        }

        if self.link.is_some() || cx.now < self.open_at {
            return None;
        }
        self.last_number += 1;
        self.attempts = self.attempts.saturating_add(1);
        self.link = Some(CurrentLink {
            number: self.last_number,
            has_greeted: false,
            heard_at: cx.now,
            trusted_at: cx.now,
            has_leader: false,
            last_ping: 0,
            pinged_at: cx.now,
            is_ping_answered: true,
            waker: None,
            waits_for_output: false,
        });
        Some(self.last_number)
    }

    /// Returns when the current link counts as silent, or, without a link, when the next one is
    /// due.
    pub(super) fn wake_at(&self, cx: &ClientContext) -> Instant {
        self.link.as_ref().map_or(self.open_at, |link| link.silent_at(cx))
    }

    /// Ends a link, unless the client has given it up already.
    pub(super) fn fail(&mut self, cx: &mut ClientContext, number: u64, failure: LinkFailure) {
        let Some(link) = self.link.take_if(|link| link.number == number) else { return };
        cx.wakeups.wakers.extend(link.waker);
        let was_welcomed = cx.route.take().is_some();
        if was_welcomed && self.attempts == 0 {
            let id = cx.info.member;
            let reason = failure.reason.clone();
            cx.log(move |cluster| {
                tracing::info!(%cluster, %id, reason, "the client has left its member");
            });
        }

        self.outage.get_or_insert(ClientOutage::new(link.heard_at)).on_failure(cx, &failure);
        cx.obstacle = Some(self.failures.add(failure.reason));
        self.open_at = cx.now.after(self.pause(cx));
        self.position += 1;
    }

    /// Like [`fail`](Self::fail), for a link that the transport or the member has ended.
    ///
    /// A client with tied leases tries the same member once more if that member was working. The
    /// member may have reported the client as gone, which starts the grace period of these leases,
    /// and the client must not spend that period on another member that may be silent.
    pub(super) fn on_broken(&mut self, cx: &mut ClientContext, number: u64, failure: LinkFailure) {
        let position = self.position;
        let stays = cx.has_tied_leases && self.attempts == 0;
        self.fail(cx, number, failure);
        if stays {
            self.position = position;
        }
    }

    /// Leaves the current member for the one at a later position.
    pub(super) fn move_by(&mut self, cx: &mut ClientContext, distance: usize) {
        let Some(number) = cx.route else { return };
        let position = self.position + distance;
        self.fail(cx, number, LinkFailure::temporary("another member has fewer clients"));
        self.position = position;
    }

    /// Returns the pause before the next link.
    fn pause(&self, cx: &ClientContext) -> Duration {
        let Some(doublings) = self.attempts.checked_sub(PROMPT_ATTEMPTS) else {
            return Duration::ZERO;
        };
        cx.jitter(cx.limits.election_timeout / (FIRST_PAUSE_DIVISOR >> doublings.min(4)))
    }

    /// Records that bytes have arrived. Returns false if they belong to a link that has ended.
    pub(super) fn on_received(&mut self, now: Instant, number: u64) -> bool {
        let Some(link) = self.current(number) else { return false };
        link.heard_at = now;
        true
    }

    pub(super) fn on_welcome(&mut self, cx: &mut ClientContext) {
        let link = self.link.as_mut().expect("the frame has arrived on a link");
        link.trusted_at = cx.now;
        link.has_leader = true;
        cx.route = Some(link.number);
        cx.obstacle = None;
        self.failures.0.clear();
        if let Some(outage) = &mut self.outage {
            outage.on_welcome();
        }
        if self.attempts == 1 {
            self.confirmed_at = cx.now;
        }
    }

    pub(super) fn on_pong(
        &mut self,
        cx: &mut ClientContext,
        number: u64,
        is_current: bool,
        has_leader: bool,
    ) {
        let link = self.link.as_mut().expect("the frame has arrived on a link");
        link.is_ping_answered |= number == link.last_ping;
        link.has_leader = has_leader;
        cx.obstacle = (!has_leader).then(|| "the member has no leader".to_owned());
        if is_current {
            link.trusted_at = cx.now;
            self.confirmed_at = cx.now;
            self.attempts = 0;
            self.fast_failover_until = cx.now;
            if let Some(outage) = self.outage.take() {
                outage.end(cx);
            }
        }
        if !has_leader {
            self.outage.get_or_insert(ClientOutage::new(link.trusted_at));
        }

        let timeout = cx.limits.election_timeout;
        let must_leave = if cx.now < self.fast_failover_until {
            !has_leader || cx.now.since(link.trusted_at) >= timeout / 2
        } else {
            cx.now.since(link.trusted_at) >= timeout.saturating_mul(2)
        };
        if must_leave {
            if self.attempts == 0 {
                self.fast_failover_until =
                    cx.now.after(timeout.saturating_mul(FAST_FAILOVER_TIMEOUTS));
            }
            let number = link.number;
            self.fail(cx, number, LinkFailure::temporary(UNCONFIRMED));
        }
    }

    /// Fails while the members refuse the client.
    pub(super) fn check_not_refused(&self) -> Result<(), Error> {
        self.outage.as_ref().and_then(ClientOutage::refusal_error).map_or(Ok(()), Err)
    }

    /// Returns the hello if the link has not sent it yet.
    pub(super) fn take_hello(&mut self, cx: &ClientContext) -> Option<ClientFrame> {
        let link = self.link.as_mut()?;
        if link.has_greeted {
            return None;
        }
        link.has_greeted = true;

        let process = cx.info.client.filter(|_| cx.has_tied_leases);
        let hello = ClientFrame::Hello {
            formats: FormatRange::SUPPORTED,
            cluster: cx.info.cluster,
            seen: cx.info.revision,
            link: LinkIdentity { number: self.last_number, process },
        };
        Some(hello)
    }

    /// Returns when the next ping is due, or `None` before the welcome and while a pong is missing.
    pub(super) fn ping_at(&self, cx: &ClientContext, interval: Duration) -> Option<Instant> {
        let link = self.link.as_ref().filter(|link| link.is_ping_answered && cx.route.is_some())?;
        Some(if link.last_ping == 0 { link.pinged_at } else { link.pinged_at.after(interval) })
    }

    pub(super) fn next_ping(&mut self, now: Instant) -> u64 {
        let link = self.link.as_mut().expect("a ping is due only on a link");
        link.last_ping += 1;
        link.pinged_at = now;
        link.is_ping_answered = false;
        link.last_ping
    }

    /// Returns the number of pings that the link has sent.
    pub(super) fn pings(&self) -> u64 {
        self.link.as_ref().map_or(0, |link| link.last_ping)
    }

    pub(super) fn has_leader(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.has_leader)
    }

    pub(super) fn is_leaderless(&self, cx: &ClientContext) -> bool {
        cx.now.since(self.confirmed_at)
            >= cx.limits.election_timeout.saturating_mul(LEADERLESS_TIMEOUTS)
    }

    pub(super) fn is_current(&self, number: u64) -> bool {
        self.link.as_ref().is_some_and(|link| link.number == number)
    }

    /// Registers `waker` for the end of a link. Returns false if the link has already ended.
    ///
    /// The previous waker is left in `waker`, so that the caller drops it without the lock.
    pub(super) fn wait_closed(&mut self, number: u64, waker: &mut Option<Waker>) -> bool {
        let Some(link) = self.current(number) else { return false };
        std::mem::swap(&mut link.waker, waker);
        link.waits_for_output = false;
        true
    }

    /// Like [`wait_closed`](Self::wait_closed), but new output wakes the waker too.
    pub(super) fn wait_for_output(&mut self, number: u64, waker: &mut Option<Waker>) {
        let Some(link) = self.current(number) else { return };
        std::mem::swap(&mut link.waker, waker);
        link.waits_for_output = true;
    }

    /// Returns the waker of a transport that waits for output.
    pub(super) fn take_output_waker(&mut self) -> Option<Waker> {
        self.link.as_mut().filter(|link| link.waits_for_output)?.waker.take()
    }

    /// Gives up the link of a client that ends, and returns its waker.
    pub(super) fn close(&mut self) -> Option<Waker> {
        self.link.take()?.waker
    }

    fn current(&mut self, number: u64) -> Option<&mut CurrentLink> {
        self.link.as_mut().filter(|link| link.number == number)
    }
}

impl CurrentLink {
    /// Returns when the link counts as silent, unless further bytes arrive.
    ///
    /// A new link has twice the time, for its handshake and for a member that must catch up.
    fn silent_at(&self, cx: &ClientContext) -> Instant {
        let timeouts = if cx.route.is_some() { 1 } else { 2 };
        self.heard_at.after(cx.limits.election_timeout.saturating_mul(timeouts))
    }
}

#[cfg(test)]
mod tests;
