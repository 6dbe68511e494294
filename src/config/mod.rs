//! The settings of a node.
//!
//! Settings are never read from the environment, and 0 never means a default value or "no limit".
//! The error for an invalid setting contains its name, its value and the limit.

#[cfg(feature = "serde")]
pub(crate) mod file;
mod memory;
pub(crate) mod mistyped;
mod settings;
#[cfg(test)]
mod tests;
mod validation;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::base::format::FormatRange;
use crate::base::time::timeouts;
use crate::base::vfs::{ContainedVfs, Vfs};
use crate::error::Result;

pub use self::memory::BufferBudget;
pub use self::settings::Config;
use self::validation::MIN_REQUEST_BYTES;
pub use self::validation::{
    MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES, check_text, parse_version_setting,
};

/// The number of Raft ticks in a heartbeat interval.
pub const TICKS_PER_HEARTBEAT: u32 = 2;

/// The default of [`Config::voters`] for a node with seeds.
const DEFAULT_VOTERS: usize = 3;

/// The default of [`Config::max_request_bytes`], and of etcd's `--max-request-bytes`.
const DEFAULT_REQUEST_BYTES: usize = 1536 << 10;

/// The upper limit of [`Config::disk_margin_bytes`].
const MAX_DISK_MARGIN_BYTES: u64 = 16 << 20;

/// The file system for the data. `None` means the file system of the operating system.
#[derive(Clone, Default)]
pub(crate) struct VfsSetting(pub(crate) Option<Arc<dyn Vfs>>);

impl fmt::Debug for VfsSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "custom" } else { "default" })
    }
}

/// The `cluster_token` that matches every token.
pub(crate) const ANY_TOKEN: &str = "*";

/// Returns whether nodes or clients with these values of `cluster_token` may work together.
pub(crate) fn tokens_match(one: &str, other: &str) -> bool {
    one == other || [one, other].contains(&ANY_TOKEN)
}

impl Config {
    /// Sets a separate directory for the log, for example on a disk with fast syncs.
    /// It must not be the data directory itself. Default: `wal` inside the data directory.
    ///
    /// The node does not move its log. To change this setting, stop the node, and move the files
    /// of the old directory into the new one. A node that finds no log there treats its data as
    /// lost, and needs a quorum of other members to return.
    #[must_use]
    pub fn wal_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.wal_dir = Some(dir.into());
        self
    }

    /// Sets the addresses at which this node looks for its cluster.
    ///
    /// A node with an empty directory joins the cluster that it finds there. A member asks the
    /// seeds whenever it has no Raft leader, so all members can get new addresses at the same time.
    /// One seed that leads to any member is enough. The list may contain this node, so use the same
    /// list on all replicas.
    ///
    /// Only the [`Transport`](crate::Transport) interprets an address. With `quorate-tcp`, a seed
    /// can be a DNS name with many IP addresses. A second call replaces the list. Default: none.
    /// Maximum: 32 seeds of 1 to 1,024 bytes.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a")
    ///     .address("10.0.0.1:7000")
    ///     .seeds(["store.internal:7000"]);
    /// assert!(config.validate().is_ok());
    /// ```
    #[must_use]
    pub fn seeds(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.seeds = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the address at which the other members reach this one. The address has 1 to 1,024
    /// bytes.
    ///
    /// The address may change with each start. The member keeps its id and its data, and the
    /// cluster records the new address once the member has responded there.
    ///
    /// Default: the address that the cluster has recorded, or else the member's name. The name is a
    /// suitable address on a [`LocalNetwork`](crate::LocalNetwork).
    #[must_use]
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.address = Some(address.into());
        self
    }

    /// Sets the zone of this replica: the rack or the data center that can fail as a whole.
    ///
    /// With the [autopilot](Self::autopilot), the Raft leader spreads the voters over the zones as
    /// evenly as the replicas allow. A cluster survives the loss of a zone only if it has three
    /// zones or more. The name has 1 to 255 bytes, and may change with each start. Default: none.
    /// All replicas without a zone count as one zone.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a").zone("eu-west-1a");
    /// assert!(config.validate().is_ok());
    /// ```
    #[must_use]
    pub fn zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the version of your application, usually `env!("CARGO_PKG_VERSION")`.
    ///
    /// The cluster records it at each start. The CLI and the dashboard show it, and
    /// [`Store::wait_for_version`](crate::Store::wait_for_version) waits for it.
    ///
    /// It is a [semantic version](https://semver.org) of up to 64 bytes, so `1.10.0` is newer than
    /// `1.9.0`, and `2.0.0-rc.1` is older than `2.0.0`. `v1.2` means `1.2.0`, `rc10` is newer than
    /// `rc9`, and a part after `+` has no order. Default: none, which is older than any version.
    ///
    /// A text that would get a wrong order is refused:
    ///
    /// | text | write instead |
    /// |---|---|
    /// | a digit after the first `-`, as in `2027-1-9` | `2027.1.9`, or `1.2.0-rc.1` |
    /// | a hash, or a first number of more than six digits | `1.2.0+abc1234` |
    /// | the output of `git describe`, such as `v1.2.0-5-gabc1234` | `1.2.1-dev.5+gabc1234` |
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a");
    /// assert!(config.clone().application_version(env!("CARGO_PKG_VERSION")).validate().is_ok());
    /// assert!(config.application_version("latest").validate().is_err());
    /// ```
    #[must_use]
    pub fn application_version(mut self, version: impl Into<String>) -> Self {
        self.application_version = Some(version.into());
        self
    }

    /// Sets the cluster token, a label for the cluster. A node joins only a cluster whose members
    /// have the same label.
    ///
    /// The label protects against seeds that lead to the wrong cluster, and against copies of the
    /// data directories. A [client](crate::client::Connector::cluster_token) can name it too. It is
    /// not a secret. It has 1 to 255 bytes. A member without data refuses a
    /// [mistyped](crate::guides::settings#values) label. Default: "quorate".
    ///
    /// The label "*" matches every label. Members with different labels ignore each other, so to
    /// change the label of a running cluster, first restart all members with "*".
    #[must_use]
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.cluster_token = token.into();
        self
    }

    /// Sets the file system for the data, for example one in memory or one that injects faults.
    ///
    /// See [`Vfs`] for the guarantees that it must provide.
    /// Default: [`Disk`](crate::Disk), the file system of the operating system.
    #[must_use]
    pub fn vfs(mut self, vfs: Arc<dyn Vfs>) -> Self {
        self.vfs = VfsSetting(Some(Arc::new(ContainedVfs(vfs))));
        self
    }

    /// Makes the next start of this member revoke the sessions that it has opened.
    ///
    /// **Use it only for a member that never has others.** They could end such a session before its
    /// [`valid_until`](crate::Session::valid_until), which, unlike with
    /// [`end_on_crash`](crate::lease::OpenSession::end_on_crash), stays in the future.
    #[must_use]
    #[doc(hidden)]
    pub fn end_sessions_with_boot(mut self) -> Self {
        self.ends_sessions_with_boot = true;
        self
    }

    /// Checks all settings. Does not access the disk.
    ///
    /// # Errors
    ///
    /// Fails with [`Config`](crate::ErrorKind::Config) if a setting is invalid. The text contains
    /// the first invalid setting, its value and the limit.
    pub fn validate(&self) -> Result<()> {
        self.check_settings()
    }

    /// Returns the name of the member.
    pub fn get_name(&self) -> &str {
        &self.name
    }

    /// Returns the [`address`](Self::address), if it is set.
    pub fn get_address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    /// Returns the [`seeds`](Self::seeds).
    pub fn get_seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Returns the supported formats up to `max_format`.
    pub(crate) fn agreed_formats(&self) -> FormatRange {
        self.formats.up_to(self.max_format.unwrap_or(u8::MAX))
    }

    /// Returns the `voters` setting or its default. It applies if this node bootstraps a cluster.
    pub(crate) fn effective_voters(&self) -> usize {
        self.voters.unwrap_or(if self.seeds.is_empty() { 1 } else { DEFAULT_VOTERS })
    }

    /// Returns the limit of a write. The default yields to the other limits that a write must fit.
    pub(crate) fn effective_max_request_bytes(&self) -> usize {
        let quota = usize::try_from(self.quota_bytes).unwrap_or(usize::MAX);
        let room = quota.min(self.max_pending_bytes.unwrap_or(usize::MAX));
        self.max_request_bytes.unwrap_or(room.clamp(MIN_REQUEST_BYTES, DEFAULT_REQUEST_BYTES))
    }

    /// Returns the length of a Raft tick.
    ///
    /// Random election timeouts are whole numbers of ticks. With several ticks per heartbeat
    /// interval, two members are less likely to choose the same timeout.
    pub(crate) fn tick(&self) -> Duration {
        self.heartbeat_interval / TICKS_PER_HEARTBEAT
    }

    /// Returns the disk space that a member keeps free. The space is reserved for writes that are
    /// already accepted, and for the work that frees space.
    pub(crate) fn disk_margin_bytes(&self) -> u64 {
        self.segment_bytes.saturating_mul(4).min(MAX_DISK_MARGIN_BYTES)
    }

    /// Returns the minimum TTL of a lease.
    pub(crate) fn min_ttl(&self) -> Duration {
        timeouts::MIN_TTL.of(self.election_timeout)
    }

    /// Returns the minimum session TTL, which is long enough to survive an ordinary election.
    ///
    /// A session is renewed after a third of its TTL. If the Raft leader fails just before a
    /// renewal, two thirds are left. That remainder covers 2 election timeouts, within which
    /// another member starts an election. It also covers more than 6 heartbeat intervals, for the
    /// disk syncs and round trips that the election and the renewal need.
    pub(crate) fn min_session_ttl(&self) -> Duration {
        timeouts::MEMBER_SESSION.of(self.election_timeout) + self.heartbeat_interval * 10
    }

    /// Returns the election timeout in ticks, rounded up. It is at least 5 heartbeat intervals.
    pub(crate) fn election_ticks(&self) -> usize {
        let ticks = self.election_timeout.as_nanos().div_ceil(self.tick().as_nanos());
        usize::try_from(ticks).expect("a valid election timeout has at most 50,000 ticks")
    }

    /// Returns the timeout of requests that do not set their own.
    pub(crate) fn effective_request_timeout(&self) -> Duration {
        let allowance = timeouts::REQUEST_ALLOWANCE.of(self.election_timeout);
        self.request_timeout.unwrap_or(Duration::from_secs(5) + allowance)
    }

    /// Returns the maximum size of the entries in one append message, in bytes.
    ///
    /// This is only half of `max_message_bytes`, because the `raft` crate underestimates the size:
    /// it measures entries in its own encoding, which is a few bytes shorter per entry than ours. A
    /// larger entry is sent alone, if necessary in several envelopes.
    pub(crate) fn max_append_bytes(&self) -> usize {
        self.max_message_bytes / 2
    }

    /// Returns the directory of the log.
    pub(crate) fn effective_wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("wal"))
    }

    /// Returns the size limit for unprocessed envelopes, and for uncommitted entries.
    ///
    /// Envelopes and entries can contain writes of other members, which may have a larger
    /// `max_request_bytes`. Without a budget, the limit is therefore at least the size of the
    /// largest write. A single envelope or batch always passes.
    pub(crate) fn max_received_bytes(&self) -> usize {
        self.effective_max_pending_bytes().max(MAX_REQUEST_BYTES).min(self.envelope_queue_bytes())
    }
}
