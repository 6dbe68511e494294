//! Notices outages: periods in which the cluster commits nothing, so that no lease can be renewed.
//!
//! The age of the last entry does not show an outage, because an idle cluster commits nothing
//! either. Nor does a new term: a leader can outlast stalled disks, or a freeze of all members. So
//! each member collects evidence of a working quorum, and an outage is a gap of
//! [`timeouts::OUTAGE`] in that evidence. Followers do so too, because each can be the next leader.
//!
//! A slow cluster is no outage: its holders can renew, and a grace for each commit would stop the
//! lease clock. So while a quorum stays in contact, a gap must also be much longer than the last
//! commit. The first slow commit cannot be told from a stall, and counts as an outage.
//!
//! A member that was cut off or frozen cannot tell that from an outage. The mistake can only extend
//! leases, and has no effect once the member has applied another tick.

use std::time::Duration;

use super::ServingState;
use crate::base::ids::Index;
use crate::base::time::{Instant, timeouts};

/// The latest outage that this member has noticed.
#[derive(Debug)]
pub struct OutageDetector {
    election: Duration,
    /// The latest time at which a quorum is known to have worked.
    confirmed_at: Instant,
    /// The latest time at which a quorum is known to have been in contact, even if entries waited.
    /// It is never before `confirmed_at`.
    contact_at: Instant,
    /// The applied index at the last observation.
    applied: Index,
    commits: CommitTimer,
    latest: Outage,
    /// Whether no tick was applied since `latest` ended. A further outage then extends `latest`,
    /// because the next tick covers both.
    awaits_tick: bool,
}

/// A period without a working quorum.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub since: Instant,
    /// The end of the outage, or the time of the last check while the outage lasts.
    pub until: Instant,
}

impl OutageDetector {
    /// Creates the detector of a member that starts, and must assume that all members were down.
    pub fn new(now: Instant, election: Duration) -> Self {
        let latest = Outage { since: now, until: now };
        Self {
            election,
            confirmed_at: now,
            contact_at: now,
            applied: Index::default(),
            commits: CommitTimer::default(),
            latest,
            awaits_tick: false,
        }
    }

    /// Looks for evidence of a quorum: an applied entry, or contact while no entry waits.
    ///
    /// `stalled_at` is when a leader last reported that its entries reach no quorum.
    pub fn observe(
        &mut self,
        serving: &ServingState,
        last_index: Index,
        stalled_at: Option<Instant>,
    ) {
        let ServingState { cx, machine, disk, .. } = serving;
        if let Some(stalled_at) = stalled_at.filter(|at| *at > self.latest.until) {
            // To a follower the cluster has seemed idle, so the start of the stall is unknown.
            self.record(Instant::default(), stalled_at);
        }

        let applied = machine.applied().0;
        let refuses_entries = disk.is_overdue() || (disk.is_rejecting() && !cx.is_leader());
        let contact_age = cx.quorum_contact_age(machine.conf());
        if applied != self.applied {
            self.applied = applied;
            self.confirm(cx.now, Duration::ZERO);
        } else if let Some(age) = contact_age {
            if applied >= last_index && !refuses_entries {
                self.confirm(cx.now, age);
            } else {
                self.note_contact(cx.now, age);
            }
        } else {
            self.check(cx.now);
        }
        self.commits.observe(cx.now, applied, last_index);
    }

    /// Records that a quorum has worked `age` ago.
    pub fn confirm(&mut self, now: Instant, age: Duration) {
        self.note_contact(now, age);
        let gained = now.since(self.confirmed_at).saturating_sub(age);
        self.confirmed_at = self.confirmed_at.after(gained);
    }

    /// Records that a quorum was in contact `age` ago.
    fn note_contact(&mut self, now: Instant, age: Duration) {
        self.check(now);
        let gained = now.since(self.contact_at).saturating_sub(age);
        self.contact_at = self.contact_at.after(gained);
    }

    /// Begins or extends an outage if the last evidence of a quorum is too old.
    pub fn check(&mut self, now: Instant) {
        let gap = now.since(self.confirmed_at);
        if now.since(self.contact_at) >= timeouts::OUTAGE.of(self.election)
            || gap >= timeouts::SLOW_OUTAGE.of(self.election)
        {
            // A commit that spans such an outage says nothing about the speed of the next one.
            self.commits.forget();
        }
        // A write can wait for the commit before it, so the factor is more than two.
        if gap >= timeouts::OUTAGE.of(self.election.max(self.commits.last_duration)) {
            self.record(self.confirmed_at, now);
        }
    }

    /// Adds the election of this member to the latest outage, if no quorum has lasted in between.
    ///
    /// A member that starts replays old entries, and one that was frozen receives old messages.
    /// Both look like a quorum for a moment.
    pub fn on_elected(&mut self, now: Instant) {
        if !self.has_stable_quorum() {
            self.record(self.latest.since, now);
        }
    }

    pub fn on_tick_applied(&mut self, now: Instant) {
        self.confirm(now, Duration::ZERO);
        self.awaits_tick = false;
    }

    fn record(&mut self, since: Instant, until: Instant) {
        let since = if self.awaits_tick { since.min(self.latest.since) } else { since };
        self.latest = Outage { since, until };
        self.awaits_tick = true;
    }

    /// Returns whether a quorum has worked for a while since the latest outage.
    pub fn has_stable_quorum(&self) -> bool {
        self.confirmed_at.since(self.latest.until) >= timeouts::STABLE_QUORUM.of(self.election)
    }

    pub fn latest(&self) -> Outage {
        self.latest
    }

    pub fn awaits_tick(&self) -> bool {
        self.awaits_tick
    }
}

/// Measures the time from the append of an entry until it is applied, for one entry at a time.
#[derive(Debug, Default)]
struct CommitTimer {
    /// The last index of the log at the last observation.
    last_index: Index,
    timed: Option<TimedEntry>,
    /// The result of the last measurement, or zero if there is none.
    last_duration: Duration,
}

#[derive(Clone, Copy, Debug)]
struct TimedEntry {
    index: Index,
    appended_at: Instant,
}

impl CommitTimer {
    fn observe(&mut self, now: Instant, applied: Index, last_index: Index) {
        // A new leader can have removed the entry from the log.
        self.timed = self.timed.filter(|entry| entry.index <= last_index);
        self.finish(now, applied);
        if self.timed.is_none() && last_index > self.last_index {
            self.timed = Some(TimedEntry { index: last_index, appended_at: now });
        }
        self.last_index = last_index;
        // A fast commit lies between two observations.
        self.finish(now, applied);
    }

    fn finish(&mut self, now: Instant, applied: Index) {
        if let Some(entry) = self.timed.take_if(|entry| entry.index <= applied) {
            self.last_duration = now.since(entry.appended_at);
        }
    }

    fn forget(&mut self) {
        self.timed = None;
        self.last_duration = Duration::ZERO;
    }
}
