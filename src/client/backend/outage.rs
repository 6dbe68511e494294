//! The time in which no member serves a client, and whether the members refuse it.
//!
//! The client does not know which member a link reaches, but its connector tries the members in
//! turn. So refusals keep outnumbering the other failures only if most members refuse. If only a
//! minority refuses and all other members are down, the calls of the client continue to wait.

use super::state::ClientContext;
use crate::base::time::Instant;
use crate::client::link::LinkFailure;
use crate::error::{Error, ErrorKind};

/// The client is refused when it has this many more refusals than other failures. This exceeds the
/// largest minority of nine members.
const REFUSAL_SURPLUS: u32 = 5;

/// The number of election timeouts after which an outage is logged, and refusals end the calls.
const LASTING_TIMEOUTS: u32 = 3;

pub(super) const UNCONFIRMED: &str = "no quorum has confirmed the state of the member";

/// An outage. It ends when a quorum has confirmed the member that serves the client.
pub(super) struct ClientOutage {
    pub(super) since: Instant,
    /// The refusals minus the other failures, from 0 to twice [`REFUSAL_SURPLUS`].
    surplus: u32,
    /// When `surplus` last rose above 0.
    first_refusal_at: Instant,
    /// The last refusal, while the client counts as refused.
    pub(super) refusal: Option<String>,
    is_logged: bool,
}

impl ClientOutage {
    pub(super) fn new(since: Instant) -> Self {
        Self { since, surplus: 0, first_refusal_at: since, refusal: None, is_logged: false }
    }

    pub(super) fn on_failure(&mut self, cx: &mut ClientContext, failure: &LinkFailure) {
        // Refusals do not count before the first welcome, because `connect` has its own timeout.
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

    /// Returns the error of all calls, while the client is refused.
    pub(super) fn refusal_error(&self) -> Option<Error> {
        let text = format!("no member accepts this client: {}", self.refusal.as_ref()?);
        Some(Error::new(ErrorKind::Refused, text))
    }
}

fn has_lasted(cx: &ClientContext, since: Instant) -> bool {
    cx.now.since(since) >= cx.limits.election_timeout.saturating_mul(LASTING_TIMEOUTS)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::state::ClientState;
    use super::*;
    use crate::base::ids::ClusterId;

    /// Returns whether a client is ever refused by members that it tries in turn, twice a second.
    fn is_refused(refusing: usize, members: usize, attempts: usize) -> bool {
        let mut cx = ClientState::new(Instant::default(), 1).cx;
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
