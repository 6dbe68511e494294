//! The parameters of a run with loops, which are drawn from its seed.

use std::time::Duration;

use super::LoopKind;
use crate::rng::{Seed, SimRng};
use quorate::Config;

/// The quota of a run that fills it. An eighth of it has room for the keys of all holders.
const QUOTA_BYTES: u64 = 512 << 10;

/// The limit of a run with overload. The loops alone need fewer requests.
pub(super) const MAX_PENDING_REQUESTS: usize = 48;

/// The length of long names and values. Values of up to 64 bytes never leave the memory.
const LONG_TEXT_BYTES: usize = 80;

/// The chance of each trouble, in parts per million.
const TROUBLE_RATE: u32 = 400_000;

/// The loops of a run, their options, and the troubles beside the faults of the profile.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub(crate) struct LoopPlan {
    /// The time at which the faults end.
    pub(super) until: Duration,
    pub(crate) clients: usize,
    /// The number of loops that compete for each role.
    pub(super) rivals: usize,
    pub(super) shards: usize,
    pub(crate) ttl: Duration,
    pub(super) grace: Duration,
    /// Whether the first candidate has a higher priority than the others.
    pub(super) has_priorities: bool,
    pub(super) preempt_delay: Duration,
    /// Whether the work of leaders and holders sometimes fails, panics or stalls.
    pub(super) has_broken_work: bool,
    /// Whether leaders and holders run further loops through their fenced handles.
    pub(super) has_nested_loops: bool,
    has_long_texts: bool,
    pub(super) has_overload: bool,
    pub(super) has_compactions: bool,
    pub(super) has_access_changes: bool,
    pub(super) has_outages: bool,
    /// What fills the quota, if anything does.
    pub(super) filler: Option<QuotaFiller>,
    /// Whether a filled quota is still full at the first check after the faults.
    pub(super) stays_full: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum QuotaFiller {
    Keys,
    /// Jobs that fail with long reasons.
    Jobs,
}

impl LoopPlan {
    pub(crate) fn draw(seed: Seed, until: Duration) -> Self {
        let mut rng = SimRng::for_component(seed, "loop plan");
        let filler = if rng.chance(500_000) { QuotaFiller::Keys } else { QuotaFiller::Jobs };
        Self {
            until,
            clients: 1 + rng.position(3),
            rivals: 2 + rng.position(2),
            shards: [3, 8, 64, 96][rng.position(4)],
            ttl: rng.duration(Duration::from_secs(1), Duration::from_secs(3)),
            grace: rng.duration(Duration::from_millis(100), Duration::from_millis(500)),
            has_priorities: rng.chance(TROUBLE_RATE),
            has_broken_work: rng.chance(500_000),
            has_long_texts: rng.chance(500_000),
            has_overload: rng.chance(TROUBLE_RATE),
            has_compactions: rng.chance(TROUBLE_RATE),
            has_access_changes: rng.chance(TROUBLE_RATE),
            has_outages: rng.chance(TROUBLE_RATE),
            filler: rng.chance(TROUBLE_RATE).then_some(filler),
            stays_full: rng.chance(600_000),
            preempt_delay: [0, 100, 1000].map(Duration::from_millis)[rng.position(3)],
            has_nested_loops: rng.chance(500_000),
        }
    }

    /// Lowers the limits that the troubles of this run must reach.
    pub(crate) fn apply(&self, mut config: Config) -> Config {
        if self.has_overload {
            config = config.max_pending_requests(MAX_PENDING_REQUESTS);
        }
        if self.filler.is_some() {
            config = config.max_request_bytes(48 << 10).quota_bytes(QUOTA_BYTES);
        }
        config
    }

    pub(super) fn count_of(&self, kind: LoopKind) -> usize {
        if kind.is_view() { 2 } else { self.rivals }
    }

    /// Makes a name or a value long enough for the disk, in the runs with long texts.
    pub(super) fn pad(&self, text: &str) -> String {
        let width = if self.has_long_texts { LONG_TEXT_BYTES } else { 0 };
        format!("{text:.<width$}")
    }
}
