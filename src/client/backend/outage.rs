//! Tracks an outage, a period in which no member serves the client, and detects whether the members
//! refuse the client.
//!
//! The client does not know which member a link reaches, but its connector tries the members in
//! turn. So refusals keep outnumbering other link failures only if most members refuse the client.
//! If only a minority refuses and all other members are down, the client's calls keep waiting.

use super::state::ClientContext;
use crate::base::time::{Instant, timeouts};
use crate::client::link::LinkFailure;
use crate::error::{Error, ErrorKind};

/// The client counts as refused once refusals outnumber other link failures by this much. A
/// minority of the members cannot cause that alone: even among nine members, a minority has at most
/// four.
const REFUSAL_SURPLUS: u32 = 5;

pub(super) const UNCONFIRMED: &str = "no quorum has confirmed the state of the member";

/// An outage. It ends when a quorum has confirmed the member that serves the client.
pub(super) struct ClientOutage {
    pub(super) since: Instant,
    /// The number of refusals minus the number of other link failures, kept between 0 and twice
    /// [`REFUSAL_SURPLUS`].
    surplus: u32,
    /// When `surplus` last rose above 0.
    first_refusal_at: Instant,
    /// The reason for the last refusal. `Some` only while the client counts as refused.
    pub(super) refusal: Option<String>,
    is_logged: bool,
}

impl ClientOutage {
    pub(super) fn new(since: Instant) -> Self {
        Self { since, surplus: 0, first_refusal_at: since, refusal: None, is_logged: false }
    }

    pub(super) fn on_failure(&mut self, cx: &mut ClientContext, failure: &LinkFailure) {
        // Ignore refusals until a member has served the client once. Until then, the timeout of
        // `connect` limits the wait.
        if !failure.is_refusal || !cx.was_served() {
            self.surplus = self.surplus.saturating_sub(1);
            if self.surplus == 0 {
                self.refusal = None;
            }
            return;
        }

        if self.surplus == 0 {
            self.first_refusal_at = cx.now;
        }
        self.surplus = (self.surplus + 1).min(2 * REFUSAL_SURPLUS);
        if self.surplus < REFUSAL_SURPLUS || !has_lasted(cx, self.first_refusal_at) {
            return;
        }

        let was_refused = self.refusal.is_some();
        self.refusal = Some(failure.reason.clone());
        if !was_refused {
            let reason = failure.reason.clone();
            self.is_logged = true;
            cx.log(move |cluster| {
                tracing::warn!(%cluster, reason, "the members refuse the client");
            });
        }
    }

    pub(super) fn on_welcome(&mut self) {
        self.surplus = 0;
        self.refusal = None;
    }

    /// Logs the outage once it has lasted for a while.
    pub(super) fn tick(&mut self, cx: &mut ClientContext) {
        if !self.is_logged && cx.was_served() && has_lasted(cx, self.since) {
            self.is_logged = true;
            let reason = Self::reason(cx);
            cx.log(move |cluster| tracing::warn!(%cluster, reason, "no member serves the client"));
        }
    }

    pub(super) fn reason(cx: &ClientContext) -> String {
        cx.obstacle.as_deref().unwrap_or(UNCONFIRMED).to_owned()
    }

    pub(super) fn end(self, cx: &mut ClientContext) {
        if self.is_logged {
            cx.log(|cluster| tracing::info!(%cluster, "a member serves the client again"));
        }
    }

    /// Returns the error that fails all calls while the client is refused. Returns `None` if the
    /// client is not refused.
    pub(super) fn refusal_error(&self) -> Option<Error> {
        let text = format!("no member accepts this client: {}", self.refusal.as_ref()?);
        Some(Error::new(ErrorKind::Refused, text))
    }
}

fn has_lasted(cx: &ClientContext, since: Instant) -> bool {
    cx.now.since(since) >= timeouts::LASTING_OUTAGE.of(cx.limits.election_timeout)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::state::ClientState;
    use super::*;
    use crate::base::ids::ClusterId;

    /// Returns whether a client is ever refused by members that it tries in turn, twice a second.
    fn is_refused(refusing: usize, members: usize, attempts: usize) -> bool {
        let mut cx = ClientState::new(Instant::default(), 1, "*").cx;
        cx.info.cluster = ClusterId::new(1);
        let mut outage = ClientOutage::new(cx.now);
        for attempt in 0..attempts {
            cx.now = cx.now.after(Duration::from_millis(500));
            let is_refusal = attempt % members < refusing;
            outage.on_failure(&mut cx, &LinkFailure { reason: String::new(), is_refusal });
            if outage.refusal.is_some() {
                return true;
            }
        }
        false
    }

    #[test]
    fn only_a_majority_refuses_a_client_and_only_after_a_while() {
        for members in 1..=9 {
            for refusing in 0..=members {
                let is_majority = 2 * refusing > members;
                assert_eq!(is_refused(refusing, members, 99), is_majority, "{refusing}/{members}");
            }
            assert!(!is_refused(members, members, 6));
        }
    }
}
