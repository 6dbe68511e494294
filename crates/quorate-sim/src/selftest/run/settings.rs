//! The settings of the members in a run.

use std::time::Duration;

use super::INVITATION_TTL;
use crate::rng::SimRng;
use quorate::Config;
use quorate::internals::{Settings, with_buffer_budget};

/// The number of election timeouts after which the autopilot removes a silent member.
const REMOVAL_ELECTIONS: u32 = 5;

/// The random settings of a cluster.
#[derive(Clone, Debug)]
pub(super) struct RunSettings {
    pub(super) members: usize,
    pub(super) heartbeat: Duration,
    pub(super) election: Duration,
    pub(super) snapshot_count: u64,
    pub(super) catchup: u64,
    snapshots: usize,
    /// Members whose names sort before this string get the smallest allowed envelope size.
    small_envelopes_before: &'static str,
    inflight: usize,
    /// The budget of the buffers for other members and clients, if there is one.
    buffer_bytes: Option<u64>,
    pub(super) autopilot: bool,
}

impl RunSettings {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        let heartbeat = rng.duration(Duration::from_millis(4), Duration::from_millis(100));
        let ratio = u32::try_from(5 + rng.below(10)).unwrap_or(10);
        Self {
            members: [1, 3, 3, 3, 3, 3, 5, 5, 2, 4].get(rng.position(10)).copied().unwrap_or(3),
            heartbeat,
            election: heartbeat * ratio,
            snapshot_count: [10, 50, 300, 100_000].get(rng.position(4)).copied().unwrap_or(50),
            catchup: [0, 5, 5_000].get(rng.position(3)).copied().unwrap_or(0),
            snapshots: 1 + rng.position(5),
            small_envelopes_before: ["", "", "b", "z"]
                .get(rng.position(4))
                .copied()
                .unwrap_or_default(),
            inflight: 1 + rng.position(64),
            autopilot: rng.chance(500_000),
            buffer_bytes: [None, None, Some(16 << 10), Some(256 << 10)][rng.position(4)],
        }
    }

    pub(super) fn apply(&self, config: Config) -> Config {
        let config = config
            .heartbeat_interval(self.heartbeat)
            .election_timeout(self.election)
            .snapshot_count(self.snapshot_count)
            .snapshot_catchup_entries(self.catchup)
            .max_snapshots(self.snapshots)
            .max_inflight_appends(self.inflight)
            .promotion_delay(self.election / 2)
            .invitation_ttl(INVITATION_TTL)
            .state_check_interval(self.election)
            .autopilot(self.autopilot)
            .remove_after(self.election * REMOVAL_ELECTIONS)
            .segment_bytes(64 << 10);
        let config = match self.buffer_bytes {
            Some(bytes) => with_buffer_budget(config, bytes),
            None => config,
        };
        if Settings::new(&config).name.as_str() >= self.small_envelopes_before {
            return config;
        }
        // Use the smallest allowed limits. Snapshots are then sent in many chunks, and other
        // members must split data that they would otherwise send in one envelope.
        config.max_request_bytes(48 << 10).max_message_bytes(64 << 10).snapshot_log_bytes(64 << 10)
    }
}
