//! The settings that are numbers, durations or flags, in one table.
//!
//! Each table entry has the setting's documentation, its name, the setter's parameter type, the
//! field type and the default value. If the setting has constant limits, the entry also has a
//! `range`. `validation.rs` checks the limits that depend on other settings, and `file.rs` reads
//! the values in files.

use std::path::PathBuf;
use std::time::Duration;

use super::VfsSetting;
#[cfg(feature = "serde")]
use super::file::{FileValue, TrimmedText};
use super::memory::MIN_MEMORY_BYTES;
#[cfg(feature = "serde")]
use super::validation::is_size;
use super::validation::{MAX_REQUEST_BYTES, MIN_MESSAGE_BYTES, MIN_REQUEST_BYTES, check_range};
use crate::base::format::FormatRange;
use crate::base::members::MAX_MEMBERS;
use crate::error::Result;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

macro_rules! define_config {
    ($(
        $(#[$documentation:meta])*
        $name:ident($parameter:ty): $field:ty = $default:expr $(, range ($min:expr, $max:expr))?;
    )*) => {
        /// The settings of a node.
        ///
        /// A name and a directory are required. A cluster of several processes also needs an
        /// [`address`](Self::address) and [`seeds`](Self::seeds). The defaults of all other
        /// settings suit a cluster of three members in one data center.
        ///
        /// ```
        /// use std::time::Duration;
        /// use quorate::Config;
        ///
        /// let config = Config::new("a", "/var/lib/app/a")
        ///     .address("10.0.0.1:7000")
        ///     .seeds(["store.internal:7000"])
        ///     .heartbeat_interval(Duration::from_millis(50))
        ///     .election_timeout(Duration::from_millis(500));
        /// assert!(config.validate().is_ok());
        ///
        /// let wrong = config.election_timeout(Duration::from_millis(200));
        /// assert_eq!(
        ///     wrong.validate().unwrap_err().to_string(),
        ///     "election_timeout is 200ms: it must be at least 250ms (5 times heartbeat_interval)"
        /// );
        /// ```
        ///
        /// With the feature `serde`, a `Config` can be read from a file. The fields have the names
        /// of the methods below. Durations and sizes have [units](crate::guides::settings#values),
        /// as in `"1.5s"`, `"1h30m"` or `"64MiB"`. `seeds` is a list.
        #[derive(Clone, Debug)]
        #[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(from = "ConfigFile"))]
        #[doc(alias("settings", "options"))]
        pub struct Config {
            pub(crate) name: String,
            pub(crate) data_dir: PathBuf,
            pub(crate) wal_dir: Option<PathBuf>,
            pub(crate) seeds: Vec<String>,
            pub(crate) cluster_token: String,
            pub(crate) address: Option<String>,
            pub(crate) zone: Option<String>,
            pub(crate) application_version: Option<String>,
            pub(crate) vfs: VfsSetting,
            pub(crate) ends_sessions_with_boot: bool,
            /// The versions of the storage and wire format that the node supports. Only tests
            /// change this.
            pub(crate) formats: FormatRange,
            /// The length of a minute before the format rises. Only tests change this.
            pub(crate) rise_minute: Duration,
            /// Replaces `memory_bytes` for the buffers, so that a test can fill them quickly.
            pub(crate) test_buffer_bytes: Option<u64>,
            $(pub(crate) $name: $field,)*
        }

        impl Config {
            /// Creates the default settings for the member `name` with its data in `data_dir`.
            ///
            /// - `name` has 1 to 255 bytes. It identifies the replica, also after it has lost its
            ///   disk or has moved, so no other replica of the cluster may have it.
            /// - `data_dir` is created with mode 0700 if it is missing. Only one node at a time can
            ///   open it. A relative path is resolved from the working directory when the node
            ///   opens. A [mistyped](crate::guides::settings#values) path, such as `~/data`, is
            ///   refused.
            #[must_use]
            pub fn new(name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
                Self {
                    name: name.into(),
                    data_dir: data_dir.into(),
                    wal_dir: None,
                    seeds: Vec::new(),
                    cluster_token: "quorate".into(),
                    address: None,
                    zone: None,
                    application_version: None,
                    vfs: VfsSetting::default(),
                    ends_sessions_with_boot: false,
                    formats: FormatRange::SUPPORTED,
                    rise_minute: Duration::from_secs(60),
                    test_buffer_bytes: None,
                    $($name: $default,)*
                }
            }

            $(
                $(#[$documentation])*
                #[must_use]
                pub fn $name(mut self, value: $parameter) -> Self {
                    self.$name = value.into();
                    self
                }
            )*

            /// Checks the settings whose range is constant.
            pub(super) fn check_ranges(&self) -> Result<()> {
                $($(
                    let value = Option::<$parameter>::from(self.$name);
                    check_range(stringify!($name), value, $min, $max)?;
                )?)*
                Ok(())
            }
        }

        /// The content of a configuration file. A setting that the file omits has its default
        /// value.
        #[cfg(feature = "serde")]
        #[derive(serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct ConfigFile {
            name: String,
            data_dir: PathBuf,
            wal_dir: Option<PathBuf>,
            #[serde(default)]
            seeds: Vec<TrimmedText>,
            cluster_token: Option<String>,
            address: Option<TrimmedText>,
            zone: Option<TrimmedText>,
            application_version: Option<String>,
            $($name: Option<FileValue<$parameter, { is_size(stringify!($name)) }>>,)*
        }

        #[cfg(feature = "serde")]
        impl From<ConfigFile> for Config {
            fn from(file: ConfigFile) -> Self {
                let mut config = Self {
                    wal_dir: file.wal_dir,
                    seeds: file.seeds.into_iter().map(|seed| seed.0).collect(),
                    address: file.address.map(|address| address.0),
                    zone: file.zone.map(|zone| zone.0),
                    application_version: file.application_version,
                    ..Self::new(file.name, file.data_dir)
                };
                if let Some(token) = file.cluster_token {
                    config.cluster_token = token;
                }
                $(if let Some(value) = file.$name {
                    config.$name = value.0.into();
                })*
                config
            }
        }
    };
}

define_config! {
    /// Sets how often the Raft leader sends heartbeats.
    ///
    /// A good value is the round-trip time between members. Use the same value on all members. The
    /// interval also affects the minimum TTL of sessions: see
    /// [`election_timeout`](Self::election_timeout). Default: 100 ms. Minimum: 2 ms.
    heartbeat_interval(Duration): Duration = ms(100), range (ms(2), Duration::MAX);

    /// Sets how long a member waits for a message from a Raft leader before it starts an election.
    ///
    /// The exact time is between one and two times this value, and differs between members. A
    /// shorter timeout replaces a failed Raft leader sooner, but a slow disk or a busy machine may
    /// cause needless elections. Use the same value on all members, except while you
    /// [change it](crate::guides::operations#change-the-timeouts). Default: 1 s. Minimum: 5
    /// heartbeat intervals. Maximum: 50 s.
    ///
    /// The timeout also decides when a member counts as
    /// [sick](crate::guides::life_of_a_member#sick-members). So choose at least ten times the
    /// longest round trip between the members.
    ///
    /// The minimum TTL of a [session](crate::Store::session) is 3 election timeouts plus 10
    /// heartbeat intervals, which is 4 s by default. A session therefore survives the election of a
    /// new Raft leader. However, if a process crashes, its locks and leaderships stay held for up
    /// to the TTL. To shorten this time, lower the election timeout and the heartbeat interval.
    election_timeout(Duration): Duration = ms(1_000), range (ms(0), ms(50_000));

    /// Sets the timeout of requests that do not set their own.
    /// Locks, campaigns and loops wait at least ten election timeouts before they repeat a request.
    /// Default: 5 s plus two election timeouts, to survive an election. Minimum: 1 ms.
    /// While the disk hangs, a blocking call without its own timeout can take longer than this.
    request_timeout(Duration): Option<Duration> = None,
        range (ms(1), Duration::MAX);

    /// Sets how long a call must take to be logged as
    /// [slow](crate::guides::administration#slow-calls). The threshold also applies to the clients
    /// of this member. Default: 500 ms. With zero, no call is logged as slow.
    ///
    /// Of a call that waits on purpose, such as `acquire` or `claim`, only the individual reads and
    /// writes count. The time in which a newly started node waits for a quorum or catches up does
    /// not count. A client knows only the total time, and its member logs the stages.
    slow_call_threshold(Duration): Duration = ms(500), range (ms(0), Duration::MAX);

    /// Sets the number of voters of the cluster. Further replicas are standbys.
    ///
    /// A new cluster accepts writes once a majority of this number have joined it. The Raft leader
    /// then [moves the votes](crate::guides::life_of_a_member#voters-and-standbys) as replicas come
    /// and go. Without the [autopilot](Self::autopilot), this number only determines when a new
    /// cluster starts to accept writes.
    ///
    /// The cluster keeps the value of its bootstrap node, and a replica with another value logs a
    /// warning. To change the cluster's value, call
    /// [`Members::set_voters`](crate::members::Members::set_voters). Default: 3 with
    /// [seeds](Self::seeds), and 1 without. Minimum: 1. Maximum: 32.
    voters(usize): Option<usize> = None, range (1, MAX_MEMBERS);

    /// Sets whether this replica may become a voter.
    ///
    /// Set `false` for each replica without a persistent volume. Such a replica serves all calls,
    /// and its loss never affects the quorum. It cannot bootstrap a cluster. A voter that restarts
    /// with `false` keeps its vote until a standby can take it. Default: `true`.
    ///
    /// After an orderly stop, such a replica stays in the list of members for
    /// [`remove_after`](Self::remove_after), but causes no alarm.
    may_vote(bool): bool = true;

    /// Sets how strongly the cluster prefers this replica as a voter and as the Raft leader.
    ///
    /// Among the healthy members, the votes and the Raft leadership go to the highest numbers, as
    /// far as the voters stay spread over the [zones](Self::zone). Raise it on the replicas near
    /// your callers, so that the quorum [stays in their region](crate::guides::zones_and_regions).
    /// The other replicas still step in after a failure. The votes and the leadership return when
    /// a replica has been stable for [`promotion_delay`](Self::promotion_delay), or for longer if
    /// it fails repeatedly. Without the [autopilot](Self::autopilot), only the leadership moves.
    ///
    /// These limits remain:
    ///
    /// - A member keeps the failure counts of the others only in memory, so a restart resets them.
    /// - A loss of up to a tenth of the messages can take half a minute to show, and a preferred
    ///   member with such a loss can regain its role.
    ///
    /// The value may change with each start. It does not affect the
    /// [elections](crate::Store::election) of your application. Default: 0.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a").voter_priority(1);
    /// assert!(config.validate().is_ok());
    /// ```
    #[doc(alias("leader_priority", "preferred_leader"))]
    voter_priority(u8): u8 = 0;

    /// Sets whether the replicas create a new cluster automatically when all of them are empty.
    ///
    /// The replica with the lowest name calls [`bootstrap`](crate::Node::bootstrap) once two
    /// conditions hold. Every address of its [seeds](Self::seeds) has answered that it is empty,
    /// and so have at least [`voters`](Self::voters) replicas in total. Without seeds, a single
    /// voter bootstraps the cluster while it opens.
    ///
    /// **This can begin an empty cluster although the data exists elsewhere**: if all disks are
    /// missing or not mounted, or if no seed leads to the replicas with data. The new cluster then
    /// acknowledges writes. Use it for tests, for a single member that never grows, and for data
    /// that you can lose. Default: `false`.
    bootstrap_if_all_empty(bool): bool = false;

    /// Sets whether the cluster adds and removes members automatically.
    ///
    /// With `true`, each replica that the transport authenticates may join, move, or take the place
    /// of an unreachable member that has the same name. The Raft leader also chooses the
    /// [voters](Self::voters), and [removes](Self::remove_after) unreachable members.
    ///
    /// With `false`, a replica with a new name joins only at an address that
    /// [`Members::invite`](crate::members::Members::invite) has reserved. A bootstrap node reserves
    /// the addresses of its seeds, so each seed must be the exact address of one replica. A replica
    /// that has lost its data can return only at its recorded address. Unreachable members are not
    /// removed. Use the same value on all members. Default: `true`.
    autopilot(bool): bool = true;

    /// Sets how long a member may be unreachable before the Raft leader removes it.
    ///
    /// A voter stays until a standby has taken its vote. A member that is meant to stay a learner
    /// is never removed. Time without a Raft leader does not count. If a removed replica starts
    /// again later, it joins as a new member. Use the same value on all members. Default: 5
    /// minutes. Minimum: 1 ms.
    remove_after(Duration): Duration = ms(300_000), range (ms(1), Duration::MAX);

    /// Sets how long a member must keep up with the Raft leader before a non-urgent promotion.
    ///
    /// The delay prevents the promotion of a member that fails soon after its start. It applies in
    /// four cases: when the Raft leader spreads the voters over [zones](Self::zone), when a vote or
    /// the leadership moves to a higher [priority](Self::voter_priority), when a running voter is
    /// replaced, and when voters are added without the [autopilot](Self::autopilot). Only the
    /// setting of the leader counts, so use the same value on all members. Default: 10 s.
    promotion_delay(Duration): Duration = ms(10_000);

    /// Sets the time after which the Raft leader withdraws an unused
    /// [invitation](crate::members::Members::invite).
    ///
    /// If the Raft leader has restarted, the time counts from its start. Use the same value on all
    /// members. Default: 10 minutes. Minimum: 1 s.
    invitation_ttl(Duration): Duration = ms(600_000), range (ms(1_000), Duration::MAX);

    /// Sets how often the members compare hashes of their states. They do so even while the cluster
    /// is idle.
    ///
    /// A member that differs from a majority of the voters stops serving, and continues as a new
    /// member with the state of the Raft leader. Without a majority for one hash, no data is
    /// replaced: see [`CheckStatus::divergence_alarm`](crate::CheckStatus::divergence_alarm). A
    /// check adds one log entry, and reads no keys. The leader also starts a check before it sends
    /// a snapshot.
    ///
    /// With zero, this member starts no checks and ignores the results of checks. Use the same
    /// value on all members. Default: 1 minute. Minimum:
    /// [`election_timeout`](Self::election_timeout), or zero.
    state_check_interval(Duration): Duration = ms(60_000);

    /// Keeps the [format](crate::Format) of the cluster from rising above this number.
    ///
    /// The format rises when all members have served for an hour with a release that has a newer
    /// one. The previous release can then no longer start. To keep a rollback possible for longer,
    /// set this to the current [`Status::format`](crate::Status::format) on at least one member.
    /// The hour begins when you remove the setting. It never lowers the format. A new cluster
    /// begins in the newest format that its bootstrap node allows.
    ///
    /// Default: no limit. Minimum: 1.
    max_format(u8): Option<u8> = None, range (1, u8::MAX);

    /// Sets a budget for the memory of this node, which lowers the defaults of five settings.
    ///
    /// | setting | at most this part of the budget |
    /// |---|---|
    /// | [`value_memory_bytes`](Self::value_memory_bytes) | 1/4 |
    /// | [`retain_bytes`](Self::retain_bytes) | 1/8 |
    /// | [`max_watch_history_bytes`](Self::max_watch_history_bytes) | 1/8 |
    /// | [`snapshot_log_bytes`](Self::snapshot_log_bytes) | 1/8 |
    /// | [`max_pending_bytes`](Self::max_pending_bytes) | 1/16, but two of the largest writes |
    ///
    /// A budget never changes a setting that you have set. With a small one, the history is
    /// compacted sooner, more values are read from the disk, and a burst of writes can fail with
    /// [`Overloaded`](crate::ErrorKind::Overloaded). A value can leave the memory only after a
    /// snapshot has saved it, so large writes through this node wait while its snapshots lag.
    ///
    /// The budget also limits what the node holds for other members and for clients. A catch-up
    /// can then take several snapshots, and clients take turns with large responses.
    ///
    /// The budget never limits the data. All keys stay in memory, and the node raises an
    /// [alarm](crate::alarm::AlarmKind::Memory) if they alone exceed the budget.
    ///
    /// The Raft leader compacts the history of all members, so use the same budget on all of them.
    /// Default: none. In a container, a `Replica` of `quorate-tcp` takes a third of the memory
    /// limit. Minimum: 8 MiB.
    ///
    /// ```
    /// let config = quorate::Config::new("a", "/var/lib/app/a").memory_bytes(40 << 20);
    /// assert!(config.validate().is_ok());
    /// ```
    memory_bytes(u64): Option<u64> = None, range (MIN_MEMORY_BYTES, u64::MAX);

    /// Sets the number of applied log entries after which the member takes a snapshot.
    ///
    /// The member postpones this snapshot until the log is as large as the last snapshot file. With
    /// a smaller number, the member opens faster but writes more. A snapshot appends the new
    /// versions to the history files, and writes a snapshot file with the rest of the state, such
    /// as the leases. Default: 100,000. Minimum: 1.
    snapshot_count(u64): u64 = 100_000, range (1, u64::MAX);

    /// Sets the size of the log after which the member takes a snapshot.
    ///
    /// At this size, the member takes a snapshot even if the log has fewer entries than
    /// [`snapshot_count`](Self::snapshot_count). It also takes one when the values written since
    /// the last snapshot reach this size. This limits the disk space of the log, the memory for
    /// values that no snapshot has saved, and the memory for entries that another member lacks.
    /// Default: 32 MiB. Minimum: 1 KiB.
    snapshot_log_bytes(u64): Option<u64> = None, range (1 << 10, u64::MAX);

    /// Sets how many log entries before a snapshot stay in memory, for members that lag slightly.
    ///
    /// A member that needs older entries receives the snapshot. Entries are discarded earlier if
    /// all members have them. For a member that is down, entries stay for 15 to 30 election
    /// timeouts, but at most 30 s. After that, the newest 8 MiB stay, but at most a quarter of
    /// `snapshot_log_bytes`. Default: 5,000. Maximum: 1,000,000.
    snapshot_catchup_entries(u64): u64 = 5_000, range (0, 1_000_000);

    /// Sets the number of snapshots to keep on disk.
    ///
    /// The log entries after the oldest of these snapshots are kept too. If the newest snapshot
    /// file is corrupt, the member opens with an older one. The snapshots share their history
    /// files, so an older snapshot is not a second copy of the keys and values.
    ///
    /// Some files may be needed only by the older snapshots. The member removes the older snapshots
    /// early if these files exceed both the size of the newest snapshot's files and 2 × `value` ×
    /// [`snapshot_log_bytes`](Self::snapshot_log_bytes). Default: 2. Minimum: 1. Maximum: 100.
    max_snapshots(usize): usize = 2, range (1, 100);

    /// Sets how much memory the member uses for values of more than 64 bytes.
    ///
    /// Beyond this size, the member removes the oldest values from memory, provided that a snapshot
    /// has saved them. They are then read from the history files, through the page cache of the
    /// operating system. There is no other cache. Keys, smaller values, and values that no snapshot
    /// has saved yet always stay in memory, and have no limit of their own. While the member
    /// installs a snapshot from the Raft leader, it needs up to twice this size. This setting can
    /// differ between members.
    ///
    /// Default: 256 MiB. With 0, each value of more than 64 bytes is removed from memory once a
    /// snapshot has saved it.
    value_memory_bytes(u64): Option<u64> = None;

    /// Sets how long the member takes to check all its history files once for corruption.
    ///
    /// The member checks at most about 1 MiB in half a [heartbeat
    /// interval](Self::heartbeat_interval), so large files can take longer. Default: 1 hour.
    /// Minimum: 1 ms.
    scrub_interval(Duration): Duration = ms(3_600_000), range (ms(1), Duration::MAX);

    /// Sets whether the history files are mapped into memory.
    ///
    /// Values beyond [`value_memory_bytes`](Self::value_memory_bytes) are read from these files.
    /// With the mapping, such a read needs no system call if the value is in the page cache. The
    /// value is still checked against its checksum. A file that the system cannot map is read as
    /// usual. Mapping has these costs:
    ///
    /// - **If the device fails, or another program truncates a file, the process is killed** with
    ///   `SIGBUS`. Without the mapping, only the read fails.
    /// - If a value is not in the page cache, a future blocks its thread until the value is read.
    /// - The mapped pages count as resident memory of the process.
    ///
    /// `true` cannot be combined with [`vfs`](Self::vfs). Default: `false`.
    map_history_files(bool): bool = false;

    /// Sets the size of each log file.
    ///
    /// The disk space of old entries is freed one file at a time. A member also keeps a reserve
    /// free on its [disk](crate::DiskStatus::is_full): four times this size, but at most 16 MiB.
    /// Default: 16 MiB. Minimum: 64 KiB. Maximum: 1 GiB.
    segment_bytes(u64): u64 = 16 << 20, range (64 << 10, 1 << 30);

    /// Sets the maximum encoded size of a write through this member, including keys and values.
    ///
    /// Larger writes fail with [`TooLarge`](crate::ErrorKind::TooLarge). The limits of the
    /// other members do not apply to writes through this one.
    ///
    /// Default: 1.5 MiB as in etcd, but at most [`quota_bytes`](Self::quota_bytes) and
    /// [`max_pending_bytes`](Self::max_pending_bytes). Minimum: 1 KiB. Maximum: 64 MiB.
    max_request_bytes(usize): Option<usize> = None, range (MIN_REQUEST_BYTES, MAX_REQUEST_BYTES);

    /// Sets the maximum number of conditions in a transaction, and of operations in each branch.
    ///
    /// Default: 128. Minimum: 8, because the limit also applies to the transactions of locks and
    /// queues. Maximum: 10,000.
    max_txn_ops(usize): usize = 128, range (8, 10_000);

    /// Sets the size of the largest envelope that the transport of this member can carry.
    ///
    /// An envelope is the unit that a [`Transport`](crate::Transport) sends. Larger messages are
    /// split, so this does not limit writes. Members can have different values. Default: 1 MiB.
    /// Minimum: 64 KiB. Maximum: 64 MiB.
    max_message_bytes(usize): usize = 1 << 20, range (MIN_MESSAGE_BYTES, 64 << 20);

    /// Sets the maximum number of pending requests.
    ///
    /// Further requests fail with [`Overloaded`](crate::ErrorKind::Overloaded), as backpressure.
    /// Leaders and the work of `hold` have a reserve of a sixteenth above this limit and above
    /// [`max_pending_bytes`](Self::max_pending_bytes). Other guards and jobs share a second one.
    ///
    /// Default: 16,384. Minimum: 16, because one call can make several requests. Maximum: 65,536,
    /// which is the number of responses that the state machine records for each member.
    max_pending_requests(usize): usize = 16_384, range (16, 65_536);

    /// Sets the maximum total size of the pending requests.
    ///
    /// Further requests fail with [`Overloaded`](crate::ErrorKind::Overloaded), as backpressure.
    /// Received envelopes that are not processed yet have a separate limit of the same size, but at
    /// least 64 MiB unless a [budget](Self::memory_bytes) is set. Further envelopes are dropped.
    /// Default: 64 MiB. Minimum: [`max_request_bytes`](Self::max_request_bytes). Maximum: 2 GiB.
    max_pending_bytes(usize): Option<usize> = None, range (0, 1 << 31);

    /// Sets the maximum number of unacknowledged append messages to each member. These are the
    /// messages that carry log entries.
    ///
    /// If a member is slow, the transport may have to queue this many messages, each with up to
    /// half of [`max_message_bytes`](Self::max_message_bytes). Default: 128. Minimum: 1. Maximum:
    /// 4,096.
    max_inflight_appends(usize): usize = 128, range (1, 4_096);

    /// Compacts automatically, keeping the last `value` revisions readable.
    ///
    /// Up to 10% more revisions accumulate before the next compaction. Only the Raft leader
    /// compacts, and it uses its own settings, so use the same settings on all members. If
    /// [`retain_time`](Self::retain_time) is set too, a revision stays readable as long as one of
    /// the two settings requires it. See [`retain_bytes`](Self::retain_bytes) for the limits on the
    /// size of that history.
    /// Default: no limit. Minimum: 1.
    retain_revisions(u64): Option<u64> = None, range (1, u64::MAX);

    /// Compacts automatically. A revision stays readable if it was current within the last `value`.
    ///
    /// Revisions can stay readable up to 10% longer. A Raft leader compacts for the first time when
    /// its node has been open for `value`. The time is measured with a monotonic clock. See
    /// [`retain_bytes`](Self::retain_bytes) for the limits on the size of that history.
    /// Default: no limit. Minimum: 1 s.
    retain_time(Duration): Option<Duration> = None, range (ms(1_000), Duration::MAX);

    /// Sets the maximum size of the history, which consists of all overwritten and deleted
    /// versions.
    ///
    /// When the history is larger, the Raft leader compacts it to three quarters of `value`. This
    /// takes precedence over [`retain_revisions`](Self::retain_revisions) and
    /// [`retain_time`](Self::retain_time). The current versions of live keys do not count. The
    /// history may use more than a sixteenth of the [quota](Self::quota_bytes) only if the live
    /// data leaves enough space.
    ///
    /// A member whose [disk](crate::DiskStatus::is_full) is nearly full compacts further. To keep
    /// all history, set [`retain_all`](Self::retain_all) instead.
    ///
    /// Default: 64 MiB, unless `retain_time` or `retain_revisions` is set. The history is then
    /// compacted early only if the quota or a disk is short of space, or if the keys take half of
    /// [`memory_bytes`](Self::memory_bytes), or 1 GiB without that setting. That raises an
    /// [alarm](crate::alarm::AlarmKind::ShortHistory). Minimum: 64 KiB.
    retain_bytes(u64): Option<u64> = None, range (64 << 10, u64::MAX);

    /// Sets whether all history is kept until you compact it.
    ///
    /// With `true`, nothing is compacted automatically, and the history counts toward the
    /// [quota](Self::quota_bytes). When the live data and the history together reach the quota,
    /// writes that add data fail until you [compact](crate::Store::compact). `true` cannot be
    /// combined with the other `retain` settings. Use the same value on all members. Default:
    /// `false`.
    retain_all(bool): bool = false;

    /// Sets the quota: the size of the live data at which writes that add data are rejected.
    ///
    /// Such writes fail with [`NoSpace`](crate::ErrorKind::NoSpace). Reads, deletions and
    /// compactions still work, and a deletion frees space immediately. A write that replaces or
    /// deletes as much as it adds may exceed the quota by a sixteenth. Locks, candidates, members
    /// of groups and owners of shards may exceed it by an eighth, so that a process can keep its
    /// role while it frees space. Sessions, and the claims and failures of jobs, always work.
    ///
    /// The live data are the current versions of all live keys:
    /// [`StoreStatus::live_bytes`](crate::StoreStatus::live_bytes). The history does not count,
    /// because it is compacted when the live data needs its space. With
    /// [`retain_all`](Self::retain_all), the history counts too. Values count whether they are in
    /// memory or only on disk, so the quota can exceed the memory: see
    /// [`value_memory_bytes`](Self::value_memory_bytes). All keys stay in memory. The index, which
    /// takes about 100 bytes for each key, and leases are not included.
    ///
    /// Each member checks its own size before it proposes a write. Writes that are already proposed
    /// are still applied, so the size can exceed the quota slightly.
    ///
    /// Default: 2 GiB. Minimum: [`max_request_bytes`](Self::max_request_bytes). `u64::MAX` means no
    /// quota.
    quota_bytes(u64): u64 = 2 << 30;

    /// Sets how many revisions a long read can lag behind before a compaction discards its data.
    ///
    /// A read in several chunks keeps its revision in memory on the member where it runs, even if
    /// the revision is compacted meanwhile. The read fails with
    /// [`is_compacted`](crate::Error::is_compacted) if it lags by more than this number of
    /// revisions, or if its old data no longer fits into the [quota](Self::quota_bytes) together
    /// with the live data. The same limits apply to watchers with undelivered events, and so does
    /// [`max_watch_history_bytes`](Self::max_watch_history_bytes). Other watchers keep no old
    /// revisions.
    ///
    /// Default: 1,000,000. With 0, a compaction keeps nothing for reads and watchers.
    max_pinned_revisions(u64): u64 = 1_000_000;

    /// Sets the maximum size of the compacted history that this member keeps for slow watchers.
    ///
    /// The limit applies to all watchers together. A watcher that needs older versions ends with
    /// [`WatchEnd::Compacted`](crate::watch::WatchEnd::Compacted). History that is not compacted
    /// does not count. The member measures the size in steps of about 1% of its whole history.
    ///
    /// Default: 64 MiB.
    max_watch_history_bytes(u64): Option<u64> = None;
}
