//! Measures the links between the members that can vote, also those that consensus does not use.
//!
//! These members send each other an [`Echo`] at the interval of the progress reports. As in RTCP,
//! each echo returns the time of the last echo of its receiver. So one message in each direction
//! measures the round trip, and proves that both directions work. Format 1 has no echoes.

use std::time::Duration;

use bytes::Bytes;

use super::fitness::Fitness;
use super::links::PADDING;
use crate::base::codec::impl_encode;
use crate::base::ids::NodeId;
use crate::base::time::{Instant, nanos, timeouts};
use crate::base::vec_map::VecMap;
use crate::cluster::envelope::EnvelopeBody;
use crate::cluster::replication::Context;

/// A new round trip has this fraction of the weight in the average, which so covers about four
/// seconds with the default timers.
const SMOOTHING: u32 = 16;

/// The message with which two members measure their link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Echo {
    /// The number of earlier echoes to this receiver. A gap shows a loss.
    pub sequence: u64,
    /// The clock of the sender, in nanoseconds.
    pub sent_at: u64,
    /// `sent_at` of the last echo of the receiver, plus the time since that echo has arrived.
    /// `None` if no echo has arrived recently.
    pub returned: Option<u64>,
    /// The average round trip of this link, as the sender has measured it.
    pub round_trip: Duration,
    pub report: EchoReport,
    /// Makes the echo as large as a real entry, if it goes to or from a member on trial.
    pub padding: Bytes,
}

/// What a member tells all others with its echoes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EchoReport {
    /// The time that the disk of the sender needs for a sync.
    pub sync_time: Duration,
    pub fitness: Fitness,
    /// The members on trial. Only the list of the leader counts.
    pub on_trial: Vec<NodeId>,
}

impl_encode!(struct Echo { sequence, sent_at, returned, round_trip, report, padding });
impl_encode!(struct EchoReport { sync_time, fitness, on_trial });

/// The links of this member.
#[derive(Debug, Default)]
pub struct Echoes {
    links: VecMap<NodeId, MeasuredLink>,
    next_at: Instant,
}

#[derive(Debug, Default)]
struct MeasuredLink {
    /// The number of echoes that this member has sent.
    sent: u64,
    /// The moving average of the round trips. `None` before the first one.
    round_trip: Option<Duration>,
    /// The last echo without its padding, and when it arrived.
    last: Option<(Echo, Instant)>,
}

impl MeasuredLink {
    fn recent_echo(&self, cx: &Context) -> Option<&(Echo, Instant)> {
        let max_age = timeouts::ECHO_SILENCE.of(cx.settings.election);
        self.last.as_ref().filter(|(_, arrived_at)| cx.now.since(*arrived_at) < max_age)
    }
}

impl Echoes {
    pub fn on_echo(&mut self, cx: &Context, from: NodeId, echo: Echo) {
        let Some(link) = self.links.get_mut(&from) else { return };
        // A loss delays a write far more than a round trip. A gap of any length counts once, so
        // that a link is fast again as soon as a partition has ended.
        let loss = timeouts::LOST_ECHO.of(cx.settings.election);
        let previous = link.last.as_ref().map(|(last, _)| last.sequence);
        let has_gap = previous.is_some_and(|previous| echo.sequence.saturating_sub(previous) > 1);
        // Until an echo of this boot has arrived, the sender returns the clock of an earlier boot.
        let returned = echo.returned.filter(|_| link.sent > 1).map(Instant::from_nanos);
        if let Some(returned) = returned {
            let sample = if has_gap { loss } else { cx.now.since(returned).min(loss) };
            // The average begins at zero, because the first echo may have waited for a connection.
            let average = link.round_trip.unwrap_or_default();
            link.round_trip = Some((average * (SMOOTHING - 1) + sample) / SMOOTHING);
        }
        link.last = Some((Echo { padding: Bytes::new(), ..echo }, cx.now));
    }

    pub(super) fn is_due(&self, cx: &Context) -> bool {
        cx.now >= self.next_at
    }

    /// Sends an echo to each of `others`, and forgets all other links.
    pub(super) fn send(&mut self, cx: &mut Context, others: &[NodeId], report: &EchoReport) {
        self.next_at = cx.now.after(cx.settings.progress_interval());
        self.links.retain(|id, _| others.contains(id));
        let of_leader = cx.role.leader.and_then(|leader| self.report_of(cx, leader));
        let on_trial = of_leader.unwrap_or(report).on_trial.clone();
        for id in others {
            let link = self.links.get_or_default(*id);
            let returned = link.recent_echo(cx).map(|(echo, arrived_at)| {
                echo.sent_at.saturating_add(nanos(cx.now.since(*arrived_at)))
            });
            let is_padded = on_trial.contains(id) || on_trial.contains(&cx.identity.node);
            let echo = Echo {
                sequence: link.sent,
                sent_at: cx.now.nanos(),
                returned,
                round_trip: link.round_trip.unwrap_or_default(),
                report: report.clone(),
                padding: if is_padded { PADDING.clone() } else { Bytes::new() },
            };
            link.sent += 1;
            cx.send(*id, &EnvelopeBody::Echo(Box::new(echo)));
        }
    }

    /// Returns what a member has reported, if its echoes arrive.
    pub(super) fn report_of(&self, cx: &Context, id: NodeId) -> Option<&EchoReport> {
        self.links.get(&id)?.recent_echo(cx).map(|(echo, _)| &echo.report)
    }

    /// Returns the sync time of each member whose echoes arrive.
    pub(super) fn sync_times(&self, cx: &Context) -> impl Iterator<Item = (NodeId, Duration)> {
        self.links.keys().filter_map(|id| Some((*id, self.report_of(cx, *id)?.sync_time)))
    }

    /// Returns whether a link loses or delays so much that a round trip takes an election timeout.
    pub(super) fn has_weak_link(&self, cx: &Context) -> bool {
        let election = cx.settings.election;
        let is_in_use =
            |(_, at): &(Echo, Instant)| cx.now.since(*at) < timeouts::BRIEF_ABSENCE.of(election);
        self.links.values().any(|link| {
            link.round_trip >= Some(election) && link.last.as_ref().is_some_and(is_in_use)
        })
    }

    /// Returns the time until a member has confirmed an entry, if its link works both ways.
    pub(super) fn confirmation_time(&self, cx: &Context, id: NodeId) -> Option<Duration> {
        let link = self.links.get(&id)?;
        let (echo, _) = link.recent_echo(cx).filter(|(echo, _)| echo.returned.is_some())?;
        // Each end sees the losses of only one direction.
        let round_trip = link.round_trip?.saturating_add(echo.round_trip) / 2;
        Some(round_trip.saturating_add(echo.report.sync_time))
    }
}
