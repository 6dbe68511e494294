//! When a search probes each of its targets, and when it repeats its request to join.
//!
//! A probe and its answer can each cost a TLS handshake on both sides. Replicas with little
//! processor time would do nothing else if each one probed all others in every round.

use std::time::Duration;

use super::view::ProbeTargets;
use crate::base::time::Instant;
use crate::base::vec_map::{VecMap, VecSet};

/// The usual number of nodes that a round probes. It is higher if `MAX_ROUNDS` requires that.
const NODES_PER_ROUND: usize = 2;

/// Each target is probed within this many rounds, before the reports on both sides expire.
const MAX_ROUNDS: u32 = 4;

/// When each target is probed.
#[derive(Debug, Default)]
pub(super) struct ProbeSchedule {
    next_probes: VecMap<String, NextProbe>,
    /// Whether the next round probes all targets.
    is_full_round_due: bool,
    last_probe_at: Instant,
}

#[derive(Debug, Default)]
struct NextProbe {
    scheduled_at: Instant,
    due_at: Instant,
}

/// How often the targets are probed at present.
pub(super) struct ProbePace {
    /// The duration of a round.
    pub round: Duration,
    /// The number of nodes to which the targets lead.
    pub nodes: usize,
    /// The targets that are probed in every round.
    pub urgent: VecSet<String>,
    /// The earliest time at which a target that is probed now is due again.
    pub retry_at: Instant,
    /// A random number, so that the nodes do not all probe the same target in one round.
    pub offset: u64,
}

impl ProbeSchedule {
    pub(super) fn with_full_round() -> Self {
        Self { is_full_round_due: true, ..Self::default() }
    }

    /// Makes `target` due now.
    pub(super) fn make_due(&mut self, target: String) {
        self.next_probes.insert(target, NextProbe::default());
    }

    /// Returns the targets that are due, and schedules their next probes.
    pub(super) fn take_due(
        &mut self,
        now: Instant,
        mut targets: ProbeTargets,
        pace: &ProbePace,
    ) -> ProbeTargets {
        self.next_probes.retain(|target, next| targets.contains_key(target) || now < next.due_at);
        let is_full_round = std::mem::take(&mut self.is_full_round_due);
        let rounds = u32::try_from(pace.nodes / NODES_PER_ROUND).unwrap_or(MAX_ROUNDS);
        let rounds = rounds.clamp(1, MAX_ROUNDS);
        let mut slot = u32::try_from(pace.offset % u64::from(rounds)).expect("it is below a u32");
        targets.retain(|target, _| {
            slot = (slot + 1) % rounds;
            let first = || NextProbe { scheduled_at: now, due_at: now.after(pace.round * slot) };
            let next = self.next_probes.get_or_insert_with(target.clone(), first);
            let is_early = is_full_round
                || (pace.urgent.contains(target) && now.since(next.scheduled_at) >= pace.round);
            if now < next.due_at && !is_early {
                return false;
            }
            // Targets that are probed early and together are spread over the rounds again.
            let pause = pace.round * if is_early { slot + 1 } else { rounds };
            *next = NextProbe { scheduled_at: now, due_at: now.after(pause).max(pace.retry_at) };
            self.last_probe_at = now;
            true
        });
        targets
    }

    /// Suspends the turns. Returns all targets if none was probed for `pause`, and otherwise none.
    pub(super) fn take_after_pause(
        &mut self,
        now: Instant,
        targets: ProbeTargets,
        pause: Duration,
    ) -> ProbeTargets {
        self.next_probes.clear();
        if now.since(self.last_probe_at) < pause {
            return ProbeTargets::new();
        }
        self.last_probe_at = now;
        targets
    }

    /// Restarts the schedule, without first probing all targets together.
    pub(super) fn skip_full_round(&mut self, now: Instant) {
        *self = Self { last_probe_at: now, ..Self::default() };
    }
}

/// The requests to join that go to one Raft leader.
///
/// All new replicas ask the same node. The pauses grow with the time that it takes to answer, so
/// that requests do not pile up there.
#[derive(Debug, Default)]
pub(super) struct JoinPace {
    /// The address of the Raft leader.
    pub leader: String,
    pub due_at: Instant,
    /// When the first request after the last answer was sent.
    unanswered_since: Option<Instant>,
    /// How long the last answer took.
    answer_delay: Duration,
}

impl JoinPace {
    pub(super) fn new(leader: String) -> Self {
        Self { leader, ..Self::default() }
    }

    /// Records a request, and returns how long its answer may take.
    pub(super) fn on_request(&mut self, now: Instant) -> Duration {
        let since = *self.unanswered_since.get_or_insert(now);
        now.since(since).max(self.answer_delay * 2)
    }

    /// Records an answer, and returns the pause after it. `None` if no request was unanswered.
    pub(super) fn on_answer(&mut self, now: Instant) -> Option<Duration> {
        self.answer_delay = now.since(self.unanswered_since.take()?);
        Some(self.answer_delay * 2)
    }
}
