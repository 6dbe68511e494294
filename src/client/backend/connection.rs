//! Decides when a client gives up its link, and when it opens the next one.
//!
//! A client pings its member twice per election timeout. It moves to another member in two cases:
//! the member has been silent for one timeout, or no quorum has confirmed the member's state for
//! two timeouts. The second rule covers a member that is cut off or whose disk hangs, but gives an
//! ordinary election time to finish. A client has therefore moved after about three timeouts, which
//! leaves its sessions four timeouts to renew their leases. The members that it tries next may be
//! cut off too, so for a while it leaves each one at the first sign of a missing quorum.
//!
//! A handshake takes several round trips and much processor time, so an overload delays it most. A
//! client that gives up discards that work, and adds a new handshake to the load. With a fixed
//! limit, no client might ever connect. So the limit grows after several handshakes exceed it.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use super::outage::{ClientOutage, UNCONFIRMED};
use super::state::ClientContext;
use crate::base::format::FormatRange;
use crate::base::time::phase::Phase;
use crate::base::time::{Instant, timeouts};
use crate::client::frame::{ClientFrame, LinkIdentity};
use crate::client::link::LinkFailure;
use crate::error::Error;

/// How many connection attempts a client makes without pausing: enough to try three members.
const PROMPT_ATTEMPTS: u32 = 3;

pub(super) struct ClientConnection {
    link: Option<CurrentLink>,
    last_number: u64,
    /// The [position](crate::client::Link::position) of the current or the next link.
    pub(super) position: usize,
    /// The number of links opened since `confirmed_at` was last updated by a pong.
    attempts: u32,
    /// The number of handshakes that have timed out since the last welcome.
    late_handshakes: u32,
    /// Whether any member has welcomed the client.
    has_connected: bool,
    /// When the next link is opened.
    open_at: Instant,
    /// When the client last learned that its member is current, that is, confirmed by a quorum.
    confirmed_at: Instant,
    /// Like `confirmed_at`, but a welcome does not count: a member without a quorum sends one too.
    contact_at: Instant,
    /// The time at which the fast-failover mode ends. In this mode, the client leaves a member as
    /// soon as the member reports no leader. It also leaves if no quorum has confirmed the member
    /// by about the second ping.
    fast_failover_until: Instant,
    failures: RecentFailures,
    pub(super) outage: Option<ClientOutage>,
}

/// Why the recent links failed. The list is cleared when a member welcomes the client.
///
/// Several reasons are kept, because otherwise the error from one member that is down would hide
/// why the other members refuse the client.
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
    /// When the member welcomed the client, or last reported that a quorum has confirmed its state.
    trusted_at: Instant,
    /// Whether the last pong has reported a confirmation by a quorum.
    is_confirmed: bool,
    has_leader: bool,
    /// The number of the last ping, or 0 before the first ping.
    last_ping: u64,
    /// When the last ping was sent, or the link was opened.
    pinged_at: Instant,
    is_ping_answered: bool,
    /// Wakes the transport task that waits for output or for the end of the link, if there is one.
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
            late_handshakes: 0,
            has_connected: false,
            open_at: now,
            confirmed_at: now,
            contact_at: now,
            fast_failover_until: now,
            failures: RecentFailures::default(),
            outage: Some(ClientOutage::new(now)),
        }
    }

    /// Closes the link if the member has been silent too long, and starts a new link if one is due.
    ///
    /// Returns the new link's number.
    pub(super) fn tick(&mut self, cx: &mut ClientContext) -> Option<u64> {
        if let Some(link) = self.link.as_ref().filter(|link| self.silent_at(cx, link) <= cx.now) {
            let number = link.number;
            let span = cx.now.since(link.heard_at);
            let reason = format!("the member has not responded for {span:.1?}");
            if cx.route.is_none() {
                self.late_handshakes = self.late_handshakes.saturating_add(1);
            }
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
            is_confirmed: false,
            has_leader: false,
            last_ping: 0,
            pinged_at: cx.now,
            is_ping_answered: true,
            waker: None,
            waits_for_output: false,
        });
        Some(self.last_number)
    }

    /// Returns when the current link times out, or, if there is no link, when to open the next one.
    pub(super) fn wake_at(&self, cx: &ClientContext) -> Instant {
        self.link.as_ref().map_or(self.open_at, |link| self.silent_at(cx, link))
    }

    /// Returns the time at which the link will count as silent if no further bytes arrive.
    ///
    /// The timeout is longer until the member has welcomed the client. That leaves time for the
    /// handshake, and for a member that must first catch up.
    fn silent_at(&self, cx: &ClientContext, link: &CurrentLink) -> Instant {
        let wait = match self.late_handshakes {
            _ if cx.route.is_some() => timeouts::PONG_WAIT,
            // Two members can be frozen, and the sessions need the third one soon.
            0 | 1 => timeouts::WELCOME_WAIT,
            3.. if !self.has_connected => timeouts::MAX_WELCOME_WAIT,
            // A member can stay silent after an outage, and must not take the whole grace.
            2..8 => timeouts::LONG_WELCOME_WAIT,
            // The members may be so overloaded that every handshake is slow.
            8.. => timeouts::MAX_WELCOME_WAIT,
        };
        link.heard_at.after(wait.of(cx.limits.election_timeout))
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
    /// If the member was working and the client has tied leases, the client tries the same member
    /// once more. Tied leases end after a grace period once a member reports the client as gone,
    /// and this member may have done so already. The client must not waste that period on another
    /// member, which may not respond.
    pub(super) fn on_broken(&mut self, cx: &mut ClientContext, number: u64, failure: LinkFailure) {
        let position = self.position;
        let stays = cx.has_tied_leases && self.attempts == 0;
        self.fail(cx, number, failure);
        if stays {
            self.position = position;
        }
    }

    /// Leaves the current member, and selects the member `distance` positions further on.
    pub(super) fn move_by(&mut self, cx: &mut ClientContext, distance: usize, reason: &str) {
        let Some(number) = cx.route else { return };
        let position = self.position + distance;
        self.fail(cx, number, LinkFailure::temporary(reason));
        self.position = position;
    }

    /// Returns the pause before the next link.
    fn pause(&self, cx: &ClientContext) -> Duration {
        let Some(doublings) = self.attempts.checked_sub(PROMPT_ATTEMPTS) else {
            return Duration::ZERO;
        };
        let factor = timeouts::CONNECT_PAUSE.times(1 << doublings.min(4));
        cx.jitter(factor.of(cx.limits.election_timeout))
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
        self.late_handshakes = 0;
        self.has_connected = true;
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
        link.is_confirmed = is_current;
        link.has_leader = has_leader;
        cx.obstacle = (!has_leader).then(|| "the member has no Raft leader".to_owned());
        if is_current {
            link.trusted_at = cx.now;
            self.confirmed_at = cx.now;
            self.contact_at = cx.now;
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
            !has_leader || cx.now.since(link.trusted_at) >= timeouts::FAST_UNCONFIRMED.of(timeout)
        } else {
            cx.now.since(link.trusted_at) >= timeouts::UNCONFIRMED.of(timeout)
        };
        if must_leave {
            if self.attempts == 0 {
                self.fast_failover_until = cx.now.after(timeouts::FAST_FAILOVER.of(timeout));
            }
            let number = link.number;
            self.fail(cx, number, LinkFailure::temporary(UNCONFIRMED));
        }
    }

    /// Fails while the members refuse the client.
    pub(super) fn check_not_refused(&self) -> Result<(), Error> {
        self.outage.as_ref().and_then(ClientOutage::refusal_error).map_or(Ok(()), Err)
    }

    /// Returns the `Hello` frame for the current link, or `None` if it was already taken.
    pub(super) fn take_hello(&mut self, cx: &ClientContext, token: &str) -> Option<ClientFrame> {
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
            token: token.to_owned(),
        };
        Some(hello)
    }

    /// Returns when the next ping is due.
    ///
    /// Returns `None` until the member has welcomed the client, and while a ping is unanswered.
    pub(super) fn ping_at(
        &self,
        cx: &ClientContext,
        phase: Phase,
        interval: Duration,
    ) -> Option<Instant> {
        let link = self.link.as_ref().filter(|link| link.is_ping_answered && cx.route.is_some())?;
        Some(if link.last_ping == 0 {
            link.pinged_at
        } else if link.is_confirmed {
            phase.next_due(link.pinged_at, interval, interval)
        } else {
            // The client leaves an unconfirmed member only at a pong, after a whole number of
            // intervals. An earlier ping would postpone that decision to the following one.
            link.pinged_at.after(interval)
        })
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
        cx.now.since(self.confirmed_at) >= timeouts::LEADERLESS.of(cx.limits.election_timeout)
    }

    /// Returns when the client loses contact, unless a quorum confirms its member before.
    ///
    /// A pong can confirm a member that was cut off an election timeout before. So the client loses
    /// contact at most three timeouts after that.
    pub(super) fn contact_ends_at(&self, cx: &ClientContext) -> Instant {
        self.contact_at.after(timeouts::CLIENT_CONTACT.of(cx.limits.election_timeout))
    }

    pub(super) fn is_current(&self, number: u64) -> bool {
        self.link.as_ref().is_some_and(|link| link.number == number)
    }

    /// Registers `waker` for the end of a link. Returns false if the link has already ended.
    ///
    /// This swaps `waker` with the previously registered waker, so that the caller can drop the old
    /// one after releasing the lock.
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

    /// Takes the transport task's waker, if that task is waiting for output.
    pub(super) fn take_output_waker(&mut self) -> Option<Waker> {
        self.link.as_mut().filter(|link| link.waits_for_output)?.waker.take()
    }

    /// Gives up the link because the client is closing. Returns the transport task's waker.
    pub(super) fn close(&mut self) -> Option<Waker> {
        self.link.take()?.waker
    }

    fn current(&mut self, number: u64) -> Option<&mut CurrentLink> {
        self.link.as_mut().filter(|link| link.number == number)
    }
}

#[cfg(test)]
mod tests;
