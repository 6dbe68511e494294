//! Measures the lag of the members in time, from the progress reports of the leader.
//!
//! A number of entries does not tell whether a voter keeps up: a busy cluster commits thousands in
//! one round trip. So each member remembers the commit index of the recent reports.

use std::collections::VecDeque;
use std::time::Duration;

use crate::base::ids::Index;
use crate::base::time::{Instant, timeouts};

/// The maximum number of remembered reports. A leader sends 12 or more within `timeouts::LAG`.
const MAX_SAMPLES: u32 = 64;

/// The commit index of the cluster, now and [`timeouts::LAG`] ago.
#[derive(Debug, Default)]
pub struct CommitHistory {
    /// The commit index in the last report.
    latest: Index,
    /// The commit index in the last report that is at least `timeouts::LAG` old.
    overdue: Index,
    /// The newer reports, the oldest first.
    samples: VecDeque<CommitSample>,
    reported_at: Instant,
}

#[derive(Debug)]
struct CommitSample {
    commit: Index,
    due_at: Instant,
}

impl CommitHistory {
    /// Records the commit index of a report that this member has made or received.
    pub(super) fn record(&mut self, now: Instant, commit: Index, election: Duration) {
        // No member can catch up without a leader, so a pause of the reports counts as at most one
        // election timeout.
        let excess = now.since(self.reported_at).saturating_sub(election);
        self.reported_at = now;
        for sample in &mut self.samples {
            sample.due_at = sample.due_at.after(excess);
        }

        while let Some(sample) = self.samples.front().filter(|sample| sample.due_at <= now) {
            self.overdue = sample.commit;
            self.samples.pop_front();
        }
        self.latest = commit;
        // Spread the samples over the whole time, however frequent the reports are.
        let lag = timeouts::LAG.of(election);
        let due_at = now.after(lag);
        if self.samples.back().is_none_or(|last| due_at.since(last.due_at) > lag / MAX_SAMPLES) {
            self.samples.push_back(CommitSample { commit, due_at });
        }
    }

    /// Returns whether the leader has reported that a quorum has the entry at `index`.
    pub fn is_committed(&self, index: Index) -> bool {
        index <= self.latest
    }

    /// Returns whether a member lags if its last acknowledged entry is at `acknowledged`.
    pub(super) fn is_lagging(&self, acknowledged: Index) -> bool {
        acknowledged < self.overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ALM-20
    #[test]
    fn a_long_election_neither_causes_nor_hides_a_lag() {
        let mut history = CommitHistory::default();
        let mut lags_at = |seconds| {
            let now = Instant::default().after(Duration::from_secs(seconds));
            history.record(now, Index::new(10), Duration::from_secs(1));
            history.is_lagging(Index::new(9))
        };
        assert_eq!([5, 30, 31].map(&mut lags_at), [false; 3]);
        assert_eq!([32, 60].map(lags_at), [true; 2]);
    }
}
