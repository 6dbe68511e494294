//! Deterministic election timeouts, which replace those of the `raft` crate.
//!
//! The crate draws a random timeout whenever its role or term changes. Two members then sometimes
//! campaign at the same time, and neither wins. Here, all members sort the voters in the same way,
//! and their timeouts are spread evenly in this order:
//!
//! ```text
//!   last message of the leader      1 election timeout                2 election timeouts
//!   |                               |      b            c            a      |
//! ```
//!
//! The first candidate therefore wins before the next one campaigns, unless messages take longer
//! than the time between two timeouts. The order changes with every term and every further attempt,
//! so a member that is unable to win does not delay every election.
//!
//! An election needs two syncs, one after the other, which slow disks cannot finish in that time.
//! A new term begins only after a quorum has granted pre-votes. So a member gives the election of a
//! term more time if its own vote was slow, or if the terms before it have committed nothing. That
//! delays neither the first campaign after the loss of a leader, nor the pre-votes of a minority.

use crate::base::time::timeouts;

/// The time for which a member without a leader starts no election.
#[derive(Clone, Copy, Debug)]
pub(super) struct CampaignPause {
    /// The remaining ticks.
    pub(super) ticks: usize,
    term: u64,
    /// The number of consecutive terms without a commit that this member has seen, up to `term`.
    futile_terms: usize,
}

impl CampaignPause {
    pub(super) fn new(term: u64) -> Self {
        Self { ticks: 0, term, futile_terms: 0 }
    }

    pub(super) fn on_committed(&mut self, term: u64) {
        self.term = term;
        self.futile_terms = 0;
    }

    pub(super) fn tick(
        &mut self,
        term: u64,
        has_leader: bool,
        is_vote_durable: bool,
        election_ticks: usize,
    ) {
        // The other voters probably need as long for their votes as this member.
        self.ticks = if is_vote_durable { self.ticks.saturating_sub(1) } else { self.ticks + 1 };
        if std::mem::replace(&mut self.term, term) != term {
            let extension = timeouts::ELECTION_EXTENSION.of_ticks(election_ticks);
            self.ticks = self.ticks.max(extension.saturating_mul(self.futile_terms));
            self.futile_terms += 1;
        }
        let limit = timeouts::MAX_ELECTION_EXTENSION.of_ticks(election_ticks);
        self.ticks = if has_leader { 0 } else { self.ticks.min(limit) };
    }
}

/// Counts this member's campaigns in the current term. The count restarts when a leader is known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CampaignCounter {
    term: u64,
    count: u64,
}

impl CampaignCounter {
    /// Returns the number of failed campaigns in `term`.
    ///
    /// The count restarts with each term and each leader. After the loss of a leader, it is
    /// therefore 0 on all members, and they sort the voters in the same way.
    pub(super) fn count_in_term(&mut self, term: u64, has_leader: bool) -> u64 {
        if self.term != term || has_leader {
            *self = Self { term, count: 0 };
        }
        self.count
    }

    /// Counts a new campaign.
    pub(super) fn increment(&mut self) {
        self.count += 1;
    }
}

/// Returns the number of ticks without a leader after which the member `id` campaigns.
///
/// The result is in `ticks..2 * ticks`. `campaigns` is the number of failed campaigns in `term`.
pub(super) fn election_timeout(
    id: u64,
    voters: impl IntoIterator<Item = u64>,
    term: u64,
    campaigns: u64,
    ticks: usize,
) -> usize {
    let seed = mix(mix(term) ^ campaigns);
    let rank = |id| (mix(seed ^ id), id);
    let mut count = 0_u64;
    let mut position = 0_u64;
    for voter in voters {
        count += 1;
        position += u64::from(rank(voter) < rank(id));
    }
    // If `id` is not a voter, `position` can equal `count`, so clamp it. Any valid position will
    // do, because a non-voter never campaigns.
    let count = count.max(1);
    let position = position.min(count - 1);
    // Divide the time from `ticks` to `2 * ticks` into equal parts, one for each voter. A voter
    // campaigns in the middle of its part.
    let delay = ticks as u64 * (2 * position + 1) / (2 * count);
    ticks + usize::try_from(delay).expect("the delay is less than `ticks`")
}

/// The output function of `splitmix64`: each input bit affects about half of the output bits.
pub(super) fn mix(state: u64) -> u64 {
    let z = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests;
