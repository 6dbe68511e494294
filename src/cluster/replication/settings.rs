//! The settings of a replica.

use std::time::Duration;

use super::retention::RetentionPolicy;
use crate::base::application_version::ApplicationVersion;
use crate::base::format::FormatRange;
use crate::base::time::timeouts;
use crate::config::BufferBudget;
use crate::requests::MAX_RESEND_INTERVALS;

/// The part of the configuration that the replica uses.
#[derive(Clone, Debug)]
#[cfg_attr(test, derive(Default))]
pub struct ReplicationSettings {
    /// The duration of a Raft tick: half a heartbeat interval.
    pub tick: Duration,
    pub heartbeat: Duration,
    pub election: Duration,
    /// See the fields of [`ConsensusInit`](crate::cluster::consensus::ConsensusInit) with the same
    /// names.
    pub election_ticks: usize,
    pub max_append_bytes: u64,
    pub max_inflight: usize,
    pub max_uncommitted_bytes: u64,
    pub snapshot_count: u64,
    pub snapshot_log_bytes: u64,
    pub snapshot_catchup_entries: u64,
    /// The space that a disk keeps free in addition to the space for the next snapshot.
    pub disk_margin_bytes: u64,
    /// The space that the log can take for one small write, because its files grow in steps.
    pub log_growth_bytes: u64,
    pub value_memory_bytes: u64,
    /// The size of the unsaved values from which callers wait for the running snapshot.
    pub throttle_bytes: u64,
    pub buffers: BufferBudget,
    pub scrub_interval: Duration,
    pub max_message_bytes: usize,
    pub max_request_bytes: usize,
    /// The maximum number of revisions that a pinned read or a watcher can be behind. Garbage
    /// collection does not wait for slower readers.
    pub max_pinned_revisions: u64,
    /// The maximum size of the history that is already compacted, but still kept for watchers.
    pub max_watch_history_bytes: u64,
    pub retention: RetentionPolicy,
    /// The maximum size of the live data. The history may use the rest of this quota.
    pub quota_bytes: u64,
    /// The maximum number of changes that one entry makes. It must be the same on all members. Only
    /// tests use another value than [`MAX_CHANGES`](crate::state_machine::MAX_CHANGES).
    pub max_changes: usize,
    /// The maximum number of client origins (senders of writes, each with a dedup window). Only
    /// tests change it.
    pub max_origins: usize,
    pub name: String,
    /// The address of this member, if its configuration sets one.
    pub address: Option<String>,
    pub seeds: Vec<String>,
    pub token: String,
    pub zone: Option<String>,
    pub application_version: Option<ApplicationVersion>,
    pub may_vote: bool,
    pub voter_priority: u8,
    /// The target number of voters for a new cluster, if this node bootstraps it.
    pub voters: usize,
    pub bootstrap_if_all_empty: bool,
    pub autopilot: bool,
    pub remove_after: Duration,
    pub promotion_delay: Duration,
    pub invitation_ttl: Duration,
    /// The time between state checks. If it is zero, this member only responds to the checks of
    /// other members.
    pub state_check_interval: Duration,
    /// The formats that the program supports.
    pub formats: FormatRange,
    /// The subset of `formats` to which this member allows the cluster to upgrade.
    pub agreed_formats: FormatRange,
    /// The length of a minute before the format rises. Only tests change it.
    pub rise_minute: Duration,
}

impl ReplicationSettings {
    /// Returns the time after which an unanswered message is sent again: two heartbeat intervals.
    ///
    /// A lost message is detected only by this timeout.
    pub fn retry_interval(&self) -> Duration {
        self.heartbeat * 2
    }

    /// Returns the interval between the progress reports of a leader.
    ///
    /// A follower judges the reports by its own election timeout, which can be shorter than the
    /// leader's, but has at least five heartbeat intervals.
    pub fn progress_interval(&self) -> Duration {
        timeouts::PROGRESS_REPORT.of(self.election).min(self.heartbeat * 5 / 2)
    }

    /// Returns the interval between the reports of a follower on its links.
    ///
    /// The receiver counts a link as working for at least two of its own election timeouts, which
    /// are at least ten heartbeat intervals.
    pub fn link_report_interval(&self) -> Duration {
        self.election.min(self.heartbeat * 10)
    }

    /// Returns the timeout of idle transfers and internal writes.
    pub fn give_up_timeout(&self) -> Duration {
        timeouts::GIVE_UP.of(self.election)
    }

    /// Returns for how long a member keeps the pieces of an incomplete message.
    ///
    /// On a lossy link, no single attempt may deliver all pieces. So they must outlast the longest
    /// pause between two attempts of a forwarded write.
    pub fn piece_timeout(&self) -> Duration {
        self.retry_interval() * MAX_RESEND_INTERVALS + self.give_up_timeout()
    }
}

/// Returns the default timers, and the lowest value of most limits.
#[cfg(test)]
pub fn test_settings() -> ReplicationSettings {
    use crate::config::MIN_MESSAGE_BYTES;
    let second = Duration::from_secs(1);
    ReplicationSettings {
        tick: second / 20,
        heartbeat: second / 10,
        election: second,
        election_ticks: 20,
        max_append_bytes: 1 << 16,
        max_inflight: 64,
        max_uncommitted_bytes: 64 << 20,
        throttle_bytes: u64::MAX,
        scrub_interval: second,
        max_message_bytes: MIN_MESSAGE_BYTES,
        max_request_bytes: MIN_MESSAGE_BYTES,
        may_vote: true,
        voters: 1,
        remove_after: second,
        promotion_delay: second,
        invitation_ttl: second,
        formats: FormatRange::SUPPORTED,
        agreed_formats: FormatRange::SUPPORTED,
        rise_minute: second * 60,
        ..ReplicationSettings::default()
    }
}
