//! The settings of a node. Every limit of the library is a setting.
//!
//! Settings are never read from the environment, and 0 never means a default value or "no limit".
//! The error for an invalid setting contains its name, its value and the limit.

#[cfg(feature = "serde")]
mod file;
mod initial_cluster;
mod settings;
#[cfg(test)]
mod tests;
mod validation;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::ids::{ClusterId, NodeId};
use crate::membership::Invitation;
use crate::storage::vfs::{ContainedVfs, Vfs};

pub(crate) use self::initial_cluster::InitialCluster;
pub use self::settings::Config;
pub use self::validation::{MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES, check_text};

/// The number of Raft ticks in a heartbeat interval.
pub const TICKS_PER_HEARTBEAT: u32 = 2;

/// The default of [`Config::retain_bytes`].
const DEFAULT_RETAIN_BYTES: u64 = 64 << 20;

/// What a member does when it opens a directory without data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(rename_all = "lowercase"))]
pub enum InitialState {
    /// The member founds the cluster, together with all other members in the configuration.
    #[default]
    New,
    /// The node fails to open, unless it has an invitation or may [rejoin](Config::rejoin). Use
    /// this after the cluster has been founded, so that it is not founded again if all disks are
    /// missing.
    Existing,
}

/// The file system for the data. `None` means the file system of the operating system.
#[derive(Clone, Default)]
pub(crate) struct VfsSetting(pub(crate) Option<Arc<dyn Vfs>>);

impl fmt::Debug for VfsSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "custom" } else { "default" })
    }
}

impl Config {
    /// Sets a separate directory for the log, for example on a disk with fast syncs.
    /// It must not be the data directory itself. Default: a directory inside the data directory.
    #[must_use]
    pub fn wal_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.wal_dir = Some(dir.into());
        self
    }

    /// Sets the names and addresses of the founding members, which include this member.
    ///
    /// All founders need the same list, in any order. It has 1 to 32 members. A second call
    /// replaces the list. An address has 1 to 1,024 bytes, and only the
    /// [`Transport`](crate::Transport) interprets it.
    ///
    /// The cluster begins when all founders are running at the same time, with empty directories.
    /// From then on it needs only a majority, each member reads the members from its own directory,
    /// and the list is ignored. Leave it as it is: [`rejoin`](Self::rejoin) needs it.
    #[must_use]
    pub fn initial_cluster<N, A>(mut self, members: impl IntoIterator<Item = (N, A)>) -> Self
    where
        N: Into<String>,
        A: Into<String>,
    {
        self.initial_cluster =
            members.into_iter().map(|(name, address)| (name.into(), address.into())).collect();
        self
    }

    /// Sets the invitation with which this member joins a running cluster.
    ///
    /// The directory must be empty, or contain the data of this member from an earlier start. If
    /// the process stops while it joins, start it again with the same settings. After that, the
    /// invitation may stay in the configuration, but is not needed. The settings that begin with
    /// `initial_`, and `cluster_token`, are ignored.
    ///
    /// An invitation without a name accepts every name that no other member has.
    #[must_use]
    pub fn invitation(mut self, invitation: Invitation) -> Self {
        self.invitation = Some(invitation);
        self
    }

    /// Sets the address at which the other members reach this one. It has 1 to 1,024 bytes.
    ///
    /// Use this to move a member: it tells the others its address at each start, and the cluster
    /// records the address once the member has responded there. The id stays the same. If another
    /// member has the address, the node halts. Default: the address that the cluster has recorded.
    #[must_use]
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.address = Some(address.into());
        self
    }

    /// Sets whether this member may create the cluster if its directory has no data.
    /// Default: [`InitialState::New`].
    #[must_use]
    pub fn initial_state(mut self, state: InitialState) -> Self {
        self.initial_state = state;
        self
    }

    /// Sets a string that distinguishes clusters whose members have the same addresses.
    /// The id of the cluster depends on it, so it never changes.
    /// 1 to 255 bytes. Default: "quorate".
    #[must_use]
    pub fn cluster_token(mut self, token: impl Into<String>) -> Self {
        self.cluster_token = token.into();
        self
    }

    /// Sets a [backup](crate::Node::backup) from which the new cluster starts.
    ///
    /// A member reads the file only when it opens without data. All founding members need identical
    /// copies. Members that start from different files ignore each other, and also ignore members
    /// of the old cluster that still run.
    ///
    /// [`Node::backup`](crate::Node::backup) describes the data of the new cluster. Default: none,
    /// so the new cluster is empty.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a")
    ///     .initial_cluster([("a", "10.0.0.1:7000")])
    ///     .initial_backup("/backups/monday");
    /// assert!(config.validate().is_ok());
    /// ```
    #[must_use]
    pub fn initial_backup(mut self, path: impl Into<PathBuf>) -> Self {
        self.initial_backup = Some(path.into());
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

    /// Checks all settings. Does not access the disk.
    ///
    /// Only an empty directory needs a list of founders that names this member, or an invitation.
    /// [`Node::open`](crate::Node::open) checks that.
    ///
    /// # Errors
    ///
    /// Fails with [`is_config`](crate::Error::is_config) if a setting is invalid. The text contains
    /// the first invalid setting, its value and the limit.
    pub fn validate(&self) -> Result<()> {
        self.check_settings()?;
        if self.invitation.is_some() || self.initial_cluster.is_empty() {
            return Ok(());
        }
        self.check_members()
    }

    /// Returns the id with which this member starts in an empty directory.
    ///
    /// # Errors
    ///
    /// [`is_config`](crate::Error::is_config) if the name or the list of members is invalid.
    pub fn node_id(&self) -> Result<NodeId> {
        match &self.invitation {
            Some(invitation) => Ok(invitation.id()),
            None => Ok(self.resolve_initial_cluster()?.node),
        }
    }

    /// Returns the id of the cluster that this member founds or is invited to.
    ///
    /// A cluster that started from a [backup](Self::initial_backup) has another id, which
    /// [`Status::cluster`](crate::Status::cluster) contains.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`node_id`](Self::node_id).
    pub fn cluster_id(&self) -> Result<ClusterId> {
        match &self.invitation {
            Some(invitation) => Ok(invitation.cluster()),
            None => Ok(self.resolve_initial_cluster()?.cluster),
        }
    }

    /// Returns the length of a Raft tick.
    ///
    /// Random election timeouts are whole numbers of ticks. With several ticks per heartbeat
    /// interval, two members are less likely to choose the same timeout.
    pub(crate) fn tick(&self) -> Duration {
        self.heartbeat_interval / TICKS_PER_HEARTBEAT
    }

    /// Returns the minimum TTL of a lease.
    pub(crate) fn min_ttl(&self) -> Duration {
        self.election_timeout * 3 / 2
    }

    /// Returns the minimum TTL of a session, which survives an ordinary election.
    ///
    /// A session is renewed after a third of its TTL. If the leader fails just before a renewal,
    /// two thirds are left: 2 election timeouts, within which another member campaigns, and more
    /// than 6 heartbeat intervals for the syncs and round trips of the election and the renewal.
    pub(crate) fn min_session_ttl(&self) -> Duration {
        self.election_timeout * 3 + self.heartbeat_interval * 10
    }

    /// Returns the election timeout in ticks, rounded up. It is at least 5 heartbeat intervals.
    pub(crate) fn election_ticks(&self) -> usize {
        let ticks = self.election_timeout.as_nanos().div_ceil(self.tick().as_nanos());
        usize::try_from(ticks).expect("a valid election timeout has at most 50,000 ticks")
    }

    /// Returns the timeout of requests that do not set their own.
    pub(crate) fn effective_request_timeout(&self) -> Duration {
        self.request_timeout.unwrap_or(Duration::from_secs(5) + self.election_timeout * 2)
    }

    /// Returns the maximum size of the entries in one append message, in bytes.
    ///
    /// This is half of the maximum envelope, because the `raft` crate measures the entries in its
    /// own encoding, which takes a few bytes less for each entry than ours. A larger entry is sent
    /// alone, if necessary in several envelopes.
    pub(crate) fn max_append_bytes(&self) -> usize {
        self.max_message_bytes / 2
    }

    /// Returns the directory of the log.
    pub(crate) fn effective_wal_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("wal"))
    }
    /// Returns the size of the history at which it is compacted, or `None` if all of it is kept.
    pub(crate) fn max_history_bytes(&self) -> Option<u64> {
        (!self.retain_all).then(|| self.retain_bytes.unwrap_or(DEFAULT_RETAIN_BYTES))
    }

    /// Returns the limit for envelopes that are not processed yet, and for uncommitted entries.
    ///
    /// Envelopes and entries can contain writes of other members, which may have a larger
    /// `max_request_bytes`. The limit is therefore at least the size of the largest write.
    pub(crate) fn max_received_bytes(&self) -> usize {
        self.max_pending_bytes.max(MAX_REQUEST_BYTES)
    }
}
