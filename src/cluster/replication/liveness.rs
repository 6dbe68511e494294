//! Answers whether another member is alive.
//!
//! The questions differ in the observer, and in what counts as a sign of life. Each one looks back
//! for one election timeout:
//!
//! | question | observer | sign of life |
//! |---|---|---|
//! | [`Context::is_heard_directly`] | this member | an envelope |
//! | [`Context::is_heard_by_leader`] | the leaders | an envelope |
//! | [`Context::is_heard_here_or_by_leader`] | either | an envelope |
//! | [`Context::has_stopped_answering`] | this member, while it leads | a response to Raft |
//! | [`Context::has_contact`] | this member | a progress report of a leader |
//!
//! Hellos, echoes, reports on links, commit notices and the messages of read rounds do not count as
//! envelopes. `docs/internals/design.md` explains which question suits which decision.

use std::time::Duration;

use super::{Context, ReplicationSettings};
use crate::base::entry::ConfState;
use crate::base::ids::NodeId;
use crate::base::time::Instant;

/// The signs of life of one member.
#[derive(Debug, Default)]
pub struct Liveness {
    /// When the last envelope from the member arrived.
    heard_at: Option<Instant>,
    /// See [`Self::absence`].
    absence: Duration,
    /// The number of ticks since this leader last saw a response.
    unanswered_ticks: u32,
}

impl Liveness {
    pub(super) fn on_envelope(&mut self, now: Instant) {
        self.heard_at = Some(now);
        self.absence = Duration::ZERO;
    }

    /// Adopts the absence that the leader has reported, or zero for a dormant member that returns.
    pub fn set_absence(&mut self, absence: Duration) {
        self.absence = absence;
    }

    /// Counts a tick of this leader. Returns whether the member has stopped or resumed answering.
    ///
    /// The leader counts ticks instead of time: after a freeze of this process, much time has
    /// passed, but the responses that arrived meanwhile are not processed yet.
    pub fn count_tick(&mut self, is_active: bool, settings: &ReplicationSettings) -> bool {
        let had_stopped = self.has_stopped_answering(settings);
        self.absence = self.absence.saturating_add(settings.tick);
        self.unanswered_ticks = if is_active { 0 } else { self.unanswered_ticks.saturating_add(1) };
        self.has_stopped_answering(settings) != had_stopped
    }

    fn has_stopped_answering(&self, settings: &ReplicationSettings) -> bool {
        let max_ticks = settings.election.as_nanos() / settings.tick.as_nanos().max(1);
        u128::from(self.unanswered_ticks) >= max_ticks
    }

    /// Forgets what only a leader can know.
    pub(super) fn forget_answers(&mut self) {
        self.unanswered_ticks = 0;
    }

    /// Returns the time since any leader last heard from the member.
    ///
    /// The current leader increases the absence at each tick and reports it to the followers, so
    /// that the next leader continues from that total.
    pub fn absence(&self) -> Duration {
        self.absence
    }
}

/// When the last progress report of a leader arrived.
#[derive(Default)]
pub(super) struct LeaderContact(Option<Instant>);

impl Context {
    pub fn note_leader_report(&mut self) {
        self.leader_contact = LeaderContact(Some(self.now));
    }

    /// Returns whether this member leads, or has heard from a leader within an election timeout.
    pub fn has_contact(&self) -> bool {
        self.leader_report_age().is_some_and(|age| age < self.settings.election)
    }

    /// Returns whether an envelope from the member has arrived here within an election timeout.
    ///
    /// Followers usually send no envelopes to each other.
    pub fn is_heard_directly(&self, id: NodeId) -> bool {
        self.heard_at(id).is_some_and(|at| self.now.since(at) < self.settings.election)
    }

    /// Returns whether this member has a leader that has recently heard from the member `id`.
    pub fn is_heard_by_leader(&self, id: NodeId) -> bool {
        self.has_contact() && self.absence(id).is_some_and(|span| span < self.settings.election)
    }

    /// Returns whether this member, or the leader that it follows, hears from the member `id`.
    pub fn is_heard_here_or_by_leader(&self, id: NodeId) -> bool {
        self.is_heard_directly(id) || (!self.is_leader() && self.is_heard_by_leader(id))
    }

    /// Returns whether the member has not responded to this leader for an election timeout.
    ///
    /// A follower and a new leader have no such evidence, so `false` does not prove life.
    pub fn has_stopped_answering(&self, id: NodeId) -> bool {
        self.unanswered_for(id).is_some()
    }

    /// Returns for how long the member has not responded, if it has stopped answering.
    ///
    /// The absence alone is not enough, because any envelope resets it, and a member that cannot
    /// receive messages still sends envelopes.
    pub fn unanswered_for(&self, id: NodeId) -> Option<Duration> {
        let liveness = &self.peers.by_id.get(&id)?.liveness;
        let unanswered = self.settings.tick.saturating_mul(liveness.unanswered_ticks);
        liveness.has_stopped_answering(&self.settings).then(|| liveness.absence.max(unanswered))
    }

    /// Returns when the last envelope from the member arrived here.
    pub fn heard_at(&self, id: NodeId) -> Option<Instant> {
        self.peers.by_id.get(&id)?.liveness.heard_at
    }

    /// Returns the [absence](Liveness::absence) of the member, or `None` if it is unknown.
    pub fn absence(&self, id: NodeId) -> Option<Duration> {
        self.peers.by_id.get(&id).map(|peer| peer.liveness.absence)
    }

    /// Returns how long ago a leader was in contact with both this member and a quorum.
    pub fn quorum_contact_age(&self, conf: &ConfState) -> Option<Duration> {
        let report_age = self.leader_report_age()?;
        let absence =
            |id| if id == self.identity.node { Some(Duration::ZERO) } else { self.absence(id) };
        let covers_quorum =
            |age: &Duration| conf.is_quorum(|id| absence(id).is_some_and(|span| span <= *age));
        let voters = conf.voters.iter().chain(&conf.voters_outgoing).copied();
        Some(voters.filter_map(absence).filter(covers_quorum).min()?.max(report_age))
    }

    /// Returns the age of the last progress report. A leader's own report is always current.
    pub fn leader_report_age(&self) -> Option<Duration> {
        let reported_at = if self.is_leader() { self.now } else { self.leader_contact.0? };
        Some(self.now.since(reported_at))
    }
}
