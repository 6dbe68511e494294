//! The public handle that owns a running member.

use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;

use crate::api::{
    Bootstrap, Call, Members, Store, attributes_changed, begin_stop, check_readiness, raise_format,
    transfer_leader, wait_ready,
};
use crate::base::alarm::{Alarm, AlarmSource};
use crate::base::application_code::panic_text;
use crate::base::escaped::Escaped;
use crate::base::format::Format;
use crate::base::ids::NodeId;
use crate::base::status::Status;
use crate::base::sync::atomic::Ordering;
use crate::base::vfs::absolute;
use crate::cluster::lifecycle::Core;
use crate::config::Config;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::requests::Backend;
use crate::transport::Transport;

use super::backup::Backup;
use super::backup_reader::BackupReader;
use super::blocking_call::BlockingCall;
use super::halted::Halted;
use super::node_ref::NodeRef;
use super::opaque::OpaqueShared;
use super::shared::NodeShared;
use super::snapshot_pace::SnapshotPace;
use super::status::StateHash;
use super::threads::Threads;

/// How long `Drop` waits for the threads of a node that was not closed.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// A running member of a cluster.
///
/// The node owns the member: it opens the data directory, takes part in the cluster, and closes the
/// directory again. [`Store`] handles are cheap and may outlive the node; their calls then fail
/// with [`Closed`](ErrorKind::Closed). A process can run several nodes, of one cluster or of
/// several.
///
/// A `Node` is cheap to clone, for example into the state of a web service. All clones refer to the
/// same member, which runs until one of them [closes](Self::close) it, or all of them are dropped.
///
/// ```no_run
/// use quorate::{Config, LocalNetwork, Node};
/// use std::time::Duration;
///
/// # fn main() -> quorate::Result<()> {
/// let config = Config::new("a", "/var/lib/app/a").bootstrap_if_all_empty(true);
/// let node = Node::open(config, LocalNetwork::new().endpoint()).wait()?;
///
/// node.store().put("greeting", "hello").wait()?;
/// node.close(Duration::from_secs(5)).wait()
/// # }
/// ```
///
/// # Memory for other members and clients
///
/// The budget `Config::memory_bytes` limits these buffers. Each buffer always admits one message
/// of any allowed size.
///
/// | buffer | without a budget | part of the budget | beyond the limit |
/// |---|---|---|---|
/// | entries for a catch-up | all during a transfer | 1/2 | another snapshot follows |
/// | appends in flight | `max_inflight_appends` for each follower | 1/8 in all | entries wait |
/// | the bulk queue of `quorate-tcp` | 72 MiB for each member | 1/4 | envelopes are dropped |
/// | received envelopes | 64 MiB | 1/4 | the senders repeat them |
/// | uncommitted entries | 64 MiB | 1/4 | the senders repeat them |
/// | pieces of large messages | 64 MiB for each member | 1/4 | the oldest are dropped |
/// | entries that wait for a value on the disk | 64 MiB | 1/4 | the member takes no entries |
/// | a snapshot transfer or a repair | three envelopes | the same | the receiver asks for more |
/// | responses to repeat for clients | 64 MiB | 1/4, at least 8 MiB | the oldest are dropped |
/// | chunks and pages of events | 1 MiB for each client | 1/8 in all | they get smaller |
/// | large responses; large requests | one for each client | 1/4 each | clients take turns |
/// | a result for the CLI | 32 MiB | 1/4 | an overview is incomplete, and a query fails |
///
/// The bulk queue, the received envelopes and the uncommitted entries each get at least
/// `max_pending_bytes` plus four times `max_message_bytes`. The budget does not cover the watchers
/// and waiting calls of a client, or its unread input of up to 1 MiB.
///
/// # Log events
///
/// A node logs through the crate `tracing`: changes of its state at the level `info`, such as a new
/// Raft leader, and what needs attention at `warn` and `error`. Of single requests, it logs only
/// the [slow](crate::guides::administration#slow-calls) and the administrative ones.
///
/// An event is one line: control characters in names and errors appear as escapes. Until the node
/// knows its cluster, its events have the cluster id 0. The consensus library logs with the target
/// `quorate::raft`, mostly at the level `debug`.
///
/// # Metrics
///
/// With the feature `metrics`, a node publishes its metrics once a second through the crate
/// `metrics`, and for the last time when it ends. The application installs the recorder, before or
/// after it opens the node. The recorder runs on a thread of the node, so it must not block.
/// The histograms have an error of up to 7%. The histogram of job attempts ends at 73 minutes, and
/// records longer attempts as about 70.
/// A [guide](crate::guides::metrics) lists all log events and metrics.
#[derive(Clone)]
#[doc(alias("EtcdServer", "embed"))]
pub struct Node {
    pub(super) shared: OpaqueShared,
    _owner: Arc<NodeOwner>,
}

impl Node {
    /// Opens a member and starts it.
    ///
    /// This recovers the data in the directory. If the directory is empty or corrupt, the node
    /// looks for its cluster at its [seeds](Config::seeds), and joins it. If only values are
    /// corrupt, it fetches them from other members later. The call does not wait for other members:
    /// [`Status::state`] tells whether the node takes part in the cluster yet, and requests wait
    /// until it does. The node owns the transport from now on.
    ///
    /// When the call completes, reads see all data that is known from the member's disk to be
    /// committed. If the member was [closed](Self::close), this is at least the data that was
    /// readable before. After a crash, a member of a larger cluster may have to learn from the
    /// Raft leader that its last entries are committed: see [`wait_ready`](Self::wait_ready).
    ///
    /// # Errors
    ///
    /// - [`Config`](ErrorKind::Config) if a setting is invalid. No file is touched in this case.
    /// - [`Locked`](ErrorKind::Locked) if another process or node uses the directory.
    /// - [`Foreign`](ErrorKind::Foreign),
    ///   [`is_unsupported_format`](Error::is_unsupported_format), [`is_corrupt`](Error::is_corrupt)
    ///   or [`is_data_lost`](Error::is_data_lost) if the data in the directory cannot be used. A
    ///   node heals the last two, unless it has done so within the last hour that it has run. To
    ///   heal corruption, it needs seeds.
    /// - [`Io`](ErrorKind::Io) if the operating system returns an error.
    #[doc(alias = "StartEtcd")]
    pub fn open(config: Config, transport: impl Transport) -> BlockingCall<Self> {
        Self::open_boxed(config, Box::new(transport))
    }

    /// Implements [`open`](Self::open). It is not generic, so the host's crate does not compile it.
    fn open_boxed(config: Config, transport: Box<dyn Transport>) -> BlockingCall<Self> {
        BlockingCall::new(move || Self::start(NodeShared::open(config, transport)?))
    }

    /// Starts the threads of an opened member.
    pub(super) fn start(shared: Arc<NodeShared>) -> Result<Self> {
        let shared = OpaqueShared::new(shared);
        let node = Self { _owner: Arc::new(NodeOwner { shared: shared.clone() }), shared };
        let mut threads = node.shared.threads.lock();
        let started = threads.as_mut().expect("a new node is not closed").start(&node.shared);
        drop(threads);
        // If a thread failed to start, this returns early and drops `node`, which ends the threads
        // that did start.
        started?;
        Ok(node)
    }

    /// Bootstraps a cluster with this node as its first member. Call it once, on one replica.
    ///
    /// The other replicas find the cluster through their [seeds](Config::seeds). It accepts
    /// requests as soon as a majority of [`voters`](Config::voters) have joined: see
    /// [`wait_ready`](Self::wait_ready). If several replicas bootstrap at the same time, and there
    /// are no more replicas than `voters`, at most one of their clusters opens. With three voters,
    /// all replicas then join it. If a member of a leaderless cluster answers after the call, the
    /// new cluster waits up to ten election timeouts for that one to elect a Raft leader.
    ///
    /// The call first asks the seeds, and waits up to two election timeouts for unreachable seeds.
    /// It cannot know about data that is out of reach. So let an operator trigger it, and do not
    /// call it at each start. It has no timeout, and continues if it is dropped.
    ///
    /// The store begins at revision 1. If another system knows the fencing tokens of an earlier
    /// store, begin [above them](Bootstrap::above_revision).
    ///
    /// ```
    /// use quorate::{Config, LocalNetwork, Node};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// let node = Node::open(Config::new("a", dir.path()), LocalNetwork::new().endpoint()).wait()?;
    /// node.bootstrap().wait()?;
    /// node.store().put("color", "green").wait()?;
    /// assert_eq!(node.bootstrap().wait().unwrap_err().kind(), quorate::ErrorKind::ClusterExists);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`ClusterExists`](ErrorKind::ClusterExists) if this node has data, or another node
    ///   that it hears from. Nothing has changed.
    /// - [`Config`](ErrorKind::Config) if this node is set [never to vote](Config::may_vote).
    /// - [`Halted`](ErrorKind::Halted) if the directory cannot be written.
    #[doc(alias("init", "initial-cluster"))]
    pub fn bootstrap(&self) -> Bootstrap {
        Bootstrap::new(&self.store(), Ok(None))
    }

    /// Like [`bootstrap`](Self::bootstrap), but the cluster starts with the data of a backup.
    ///
    /// Only this replica needs the file. [`backup`](Self::backup) describes the data of the new
    /// cluster, and has an example. Jobs and due times of schedules since the backup can run again,
    /// and delays continue with the time that was left at the backup. A job with
    /// [`at`](crate::queue::Enqueue::at) keeps its time.
    ///
    /// # Errors
    ///
    /// The errors of [`bootstrap`](Self::bootstrap) and of [`Backup::read`]. After the latter,
    /// nothing has changed. The call also fails as [`is_invalid`](Error::is_invalid) if the wall
    /// clock is [implausible](crate::guides::backups#restoring-twice).
    #[doc(alias("snapshot restore", "restore"))]
    pub fn bootstrap_from(&self, backup: impl AsRef<Path>) -> Bootstrap {
        Bootstrap::new(&self.store(), absolute(backup.as_ref()).map(Some))
    }

    /// Returns the id of this member.
    ///
    /// A node with an empty directory has a random id, and keeps it when it bootstraps or joins a
    /// cluster. The id changes if the node uses an [invitation](Members::invite), and when it
    /// heals.
    pub fn id(&self) -> NodeId {
        self.shared.ids.node()
    }

    /// Returns a handle that lists and changes the members of the cluster.
    pub fn members(&self) -> Members {
        Members::new(self.store())
    }

    /// Returns a handle to the data.
    pub fn store(&self) -> Store {
        Store::new(Arc::clone(&*self.shared) as Arc<dyn Backend>)
    }

    /// Returns a number that increases when the [attributes](Store::attributes) change here.
    ///
    /// It increases before a read or a watcher sees a revision that follows the change, and costs
    /// one atomic load. So a copy of the attributes that was listed after this call is valid for
    /// all data that was read while the number stayed the same. The number can also increase
    /// without a change, and means nothing to other nodes.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// loop {
    ///     let version = node.attributes_version();
    ///     println!("{:?}", node.store().attributes().list_local("").await?);
    ///     node.attributes_changed(version).await?;
    /// }
    /// # }
    /// ```
    #[doc(hidden)]
    pub fn attributes_version(&self) -> u64 {
        self.shared.attributes_version.get()
    }

    /// Waits until [`attributes_version`](Self::attributes_version) is higher than `version`.
    ///
    /// The call has no timeout unless you set one. It fails if the node stops or is overloaded.
    #[doc(hidden)]
    pub fn attributes_changed(&self, version: u64) -> Call<()> {
        attributes_changed(&self.store(), version)
    }

    /// Transfers the Raft leadership to another member.
    ///
    /// Only the Raft leader can do this. If the other member is already the leader, the call
    /// succeeds without an election. In both cases, the member leads until the next election, even
    /// if another one has a higher [priority](Config::voter_priority). It still hands over if its
    /// disk or its links are [clearly worse](crate::guides::life_of_a_member#sick-members) than
    /// those of another voter.
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](ErrorKind::Unavailable) in these cases:
    ///   - This member is not the Raft leader.
    ///   - Another transfer is in progress.
    ///   - The other member has not responded for an election timeout.
    ///   - The other member needs a snapshot, or lacks more than 1,024 entries of the leader's log.
    /// - [`is_invalid`](Error::is_invalid) if the other member is not a voter.
    /// - [`Timeout`](ErrorKind::Timeout) if the other member has not become the Raft leader in
    ///   time. This member then remains the leader, unless an election has started meanwhile.
    #[doc(alias("MoveLeader", "move-leader"))]
    pub fn transfer_leader(&self, to: NodeId) -> Call<()> {
        transfer_leader(&self.store(), to)
    }

    /// Raises the [format](Format) of the cluster to `format` now, instead of after an hour.
    ///
    /// **Releases without that format can then no longer start.** So call this on an operator's
    /// request, and not at each start. The call succeeds if the cluster already has this format or
    /// a newer one. It does not wait for a member that is down, if that member has last started
    /// with the format.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// if let Some(rise) = node.status().format_rise {
    ///     node.raise_format(rise.format).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](Error::is_invalid) if this release lacks the format.
    /// - [`Timeout`](ErrorKind::Timeout) if a member still has an older release or a lower
    ///   [`max_format`](Config::max_format) at the deadline. The message names those members.
    /// - The errors of [`Put`](crate::kv::Put).
    pub fn raise_format(&self, format: Format) -> Call<()> {
        raise_format(&self.store(), format)
    }

    /// Waits until there is a Raft leader, and this member is current and counts for the quorum.
    ///
    /// Use this after a start, and before you stop the next member of a rolling update. For a
    /// readiness probe, use [`check_readiness`](Self::check_readiness). A
    /// [standby](crate::guides::life_of_a_member#voters-and-standbys) is ready without a vote,
    /// unless the cluster needs its vote. A member that is meant to
    /// [stay a learner](Members::invite_learner) is ready when it is current.
    ///
    /// Reads through this member then see every write that any member acknowledged before this
    /// call. Call this after [`open`](Self::open) if serializable reads, or watchers that start
    /// now, must not see an older state. Linearizable calls need no such preparation.
    ///
    /// # Errors
    ///
    /// - [`Timeout`](ErrorKind::Timeout) if the member is not ready in time. The message contains
    ///   what is missing: a Raft leader, its confirmation by a quorum, entries that this member has
    ///   yet to apply, or its promotion. It also contains the [obstacle](Status::obstacle).
    /// - [`Overloaded`](ErrorKind::Overloaded), [`Closed`](ErrorKind::Closed) or
    ///   [`Halted`](ErrorKind::Halted) if the node cannot complete the request. A node that has
    ///   [begun to stop](Self::begin_stop) counts as closed.
    pub fn wait_ready(&self, timeout: Duration) -> Call<()> {
        wait_ready(&self.store(), timeout)
    }

    /// Checks whether callers should use this member. This is all that a readiness probe needs.
    ///
    /// The check waits up to `timeout` until the member is [ready](Self::wait_ready). It also fails
    /// while the member's [disk is full](crate::DiskStatus::is_full) and a quorum has room. If no
    /// other member could take the writes, the check passes, so that reads and deletions continue.
    ///
    /// ```
    /// # futures_executor::block_on(async {
    /// # let cluster = quorate::LocalCluster::open(1).await?; let node = cluster.node(0)?;
    /// let timeout = std::time::Duration::from_secs(1);
    /// let status = if node.check_readiness(timeout).await.is_ok() { 200 } else { 503 };
    /// # Ok::<(), quorate::Error>(()) }).unwrap();
    /// ```
    ///
    /// # Errors
    ///
    /// [`NoSpace`](ErrorKind::NoSpace) for such a full disk, and the errors of `wait_ready`.
    #[doc(alias("health", "is_ready", "readyz"))]
    pub fn check_readiness(&self, timeout: Duration) -> Call<()> {
        check_readiness(&self.store(), timeout)
    }

    /// Returns whether [`check_readiness`](Self::check_readiness) fails because of the disk.
    ///
    /// The probes of `quorate-etcd` report this part separately, and a caller can exclude it.
    #[doc(hidden)]
    pub fn has_room_only_elsewhere(&self) -> bool {
        self.shared.has_room_only_elsewhere()
    }

    /// Returns the current status of this member. It needs no quorum.
    #[doc(alias = "endpoint status")]
    pub fn status(&self) -> Status {
        self.shared.status()
    }

    /// Returns what needs the attention of an operator, the most urgent first. It needs no quorum.
    ///
    /// The metrics, the dashboard and the CLI `quorate` show this list. The alarms of one kind
    /// name at most five queues, schedules or roles, and a sixth counts the others. A node can be
    /// ready although it has alarms.
    #[doc(alias = "AlarmList")]
    pub fn alarms(&self) -> Vec<Alarm> {
        self.shared.alarms()
    }

    /// Returns a new source of alarms, for example about the certificates of a port for clients.
    pub fn alarm_source(&self) -> AlarmSource {
        self.shared.alarm_sources.add()
    }

    /// Waits until the node stops, and returns the reason.
    ///
    /// A node halts after a failure from which it cannot continue, such as a failed sync of its
    /// log, or after its member was removed. The error is then the one that all calls return
    /// ([`Halted`](ErrorKind::Halted)). Most services should exit, so that their supervisor
    /// restarts them. If the node is closed or dropped instead, the error is
    /// [`Closed`](ErrorKind::Closed).
    ///
    /// ```no_run
    /// # async fn serve(_: quorate::Store) -> quorate::Result<()> { Ok(()) }
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// tokio::select! {
    ///     result = serve(node.store()) => result,
    ///     error = node.halted() => Err(error),
    /// }
    /// # }
    /// ```
    pub fn halted(&self) -> Halted {
        Halted::new(&self.shared)
    }

    /// Returns a hash of the whole state, with the revision and log index of that state.
    ///
    /// Members with equal log indexes have equal hashes. The hash is computed from all data in
    /// memory, at about 1 GB/s, while the node continues to run. It covers the checksums of the
    /// values, so it reads no file. It needs no quorum.
    pub fn hash(&self) -> BlockingCall<StateHash> {
        let shared = Arc::clone(&self.shared);
        BlockingCall::new(move || Ok(StateHash::new(&shared)))
    }

    /// Saves the whole current state of this member to a file, from which a new cluster can start.
    ///
    /// To start the new cluster, use [`bootstrap_from`](Self::bootstrap_from). The backup contains
    /// the log up to [`applied`](crate::RaftStatus::applied). This includes every write that this
    /// member has acknowledged. Writes through other members may be missing if this member has not
    /// received them yet, so do not back up a member that is disconnected from the others. Writes
    /// continue meanwhile.
    ///
    /// A member without a Raft leader cannot know which of its last entries were acknowledged. Its
    /// backup therefore contains its whole log, even writes that were never committed. Such a call
    /// needs the memory for a second index of the keys.
    ///
    /// The calling thread writes and syncs a temporary file, and then renames it to `path`, where
    /// it replaces any existing file. The directory must exist. Only the owner of the file can read
    /// it. With [`Config::vfs`] the backup is written to that file system. An interrupted backup
    /// can leave a `.part` file, which you can delete.
    ///
    /// A cluster that starts from the backup has all live keys with their leases, and each lease
    /// keeps its remaining time. Its revision jumps ahead with the wall clock, and all earlier
    /// revisions are compacted. So it reuses no revision or fencing token of the old cluster or of
    /// an earlier restore, and watchers and caches of the old cluster detect the change.
    /// Locks and leaderships are held until their leases expire. See the
    /// [guide to backups](crate::guides::backups).
    ///
    /// ```
    /// use quorate::{Config, LocalNetwork, Node};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let temporary = tempfile::tempdir()?;
    /// # let dir = temporary.path();
    /// # let open = |config| Node::open(config, LocalNetwork::new().endpoint()).wait();
    /// let config = Config::new("a", dir.join("a")).bootstrap_if_all_empty(true);
    /// let node = open(config)?;
    /// node.store().put("color", "green").wait()?;
    /// node.backup(dir.join("monday")).wait()?;
    ///
    /// let node = open(Config::new("a", dir.join("new")))?;
    /// node.bootstrap_from(dir.join("monday")).wait()?;
    /// assert_eq!(node.store().get("color").wait()?.kv.unwrap().value(), b"green");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Io`](ErrorKind::Io) if the operating system returns an error. The file at `path` is
    ///   then either the complete new backup or the previous file.
    /// - [`is_corrupt`](Error::is_corrupt) if a value is corrupt on the disk of the member. The
    ///   error names the key. Try again after the repair, or back up another member.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the node has no data yet.
    /// - [`Halted`](ErrorKind::Halted) if the node has halted, unless a disk failure is the
    ///   cause. In that case, a backup to another disk works if all values can still be read.
    #[doc(alias("snapshot save", "Snapshot"))]
    pub fn backup(&self, path: impl AsRef<Path>) -> BlockingCall<Backup> {
        let shared = Arc::clone(&self.shared);
        let path = absolute(path.as_ref());
        BlockingCall::new(move || shared.backup(&path?))
    }

    /// Writes a backup to `writer`, for example to a connection or a compressor.
    ///
    /// The writer receives the bytes that [`backup`](Self::backup) writes to a file, and is flushed
    /// and dropped at the end. It may block: the node continues, but keeps the memory and the files
    /// of the backup's versions until the call ends. Dropping the call does not stop a blocked
    /// writer, so give the writer its own timeout. Several backups can run at the same time.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// let made = node.backup_to(std::io::stdout()).await?;
    /// eprintln!("{} bytes", made.file_bytes);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Io`](ErrorKind::Io) if the writer returns an error or panics. The backup is then
    ///   incomplete.
    /// - [`is_corrupt`](Error::is_corrupt) if a value is corrupt on the disk of the member.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the node has no data yet.
    /// - [`Halted`](ErrorKind::Halted) if the node has halted, unless a disk failure is the
    ///   cause.
    pub fn backup_to(&self, writer: impl Write + Send + 'static) -> BlockingCall<Backup> {
        let node = NodeRef::new(self);
        BlockingCall::new(move || {
            let stream = || node.backup_to(writer);
            catch_unwind(AssertUnwindSafe(stream)).unwrap_or_else(|panic| {
                let cause = io::Error::other(panic_text(&*panic));
                Err(Error::io("a panic has ended the backup", cause))
            })
        })
    }

    /// Returns a reader of the data that a [`backup`](Self::backup) would contain now.
    ///
    /// The node continues, but keeps these versions and their files until the reader is dropped.
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](ErrorKind::Unavailable) if the node has no data yet.
    /// - [`Halted`](ErrorKind::Halted) if the node has halted, unless a disk failure is the
    ///   cause.
    #[doc(hidden)]
    pub fn backup_reader(&self) -> BlockingCall<BackupReader> {
        let shared = Arc::clone(&self.shared);
        BlockingCall::new(move || BackupReader::of_node(shared.backup_state()?, shared))
    }

    /// Like [`backup_reader`](Self::backup_reader), but reads only what this member has applied.
    ///
    /// # Errors
    ///
    /// The errors of [`backup_reader`](Self::backup_reader).
    #[doc(hidden)]
    pub fn applied_reader(&self) -> BlockingCall<BackupReader> {
        let shared = Arc::clone(&self.shared);
        BlockingCall::new(move || BackupReader::of_node(shared.applied_state()?, shared))
    }

    /// Makes calls without their own timeout wait as long as possible, until the result is dropped.
    ///
    /// Use it until the node is first [ready](Self::wait_ready), if the machines of a cluster can
    /// start minutes apart. A call that has started meanwhile keeps waiting after the drop.
    #[doc(hidden)]
    pub fn suspend_timeouts(&self) -> TimeoutSuspension {
        self.shared.timeout_suspensions.fetch_add(1, Ordering::AcqRel);
        TimeoutSuspension(self.shared.clone())
    }

    /// Announces that this process is finishing its work, and will then close the node.
    ///
    /// Call this when the process is asked to stop. The node serves all calls as before, but it is
    /// no longer [ready](Self::wait_ready), and [`stopping`](Self::stopping) completes. Then finish
    /// the running requests, and call [`close`](Self::close). The transport must keep receiving
    /// until that call returns. A [guide](crate::guides::embedding) shows the whole stop.
    ///
    /// If several replicas stop together, the first ones must not take the quorum away from the
    /// others. So after this call, `close` keeps a voter running if the quorum needs it: until no
    /// other member is finishing its work, and for half a second after the last announcement. A
    /// voter that the quorum does not need closes without this wait.
    ///
    /// The call does not block, and cannot be undone.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// node.begin_stop();
    /// node.store().put("checkpoint", "7").await?;
    /// node.close(std::time::Duration::from_secs(15)).await
    /// # }
    /// ```
    pub fn begin_stop(&self) {
        begin_stop(&self.store());
    }

    /// Returns a future that completes when the node [begins to stop](Self::begin_stop), or ends.
    ///
    /// Pass it to [`until`](crate::role::RoleLoop::until), so that a loop hands its role over while
    /// the node still accepts its last writes. The future also completes if the node halts, so a
    /// service can have one stop for both causes: [`close`](Self::close) returns the reason of a
    /// halt. The future does not keep the node open.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// let member = node.store().group("web").join("a", "10.0.0.7:80").until(node.stopping());
    /// let member = tokio::spawn(member);
    /// node.begin_stop();
    /// member.await.expect("the loop has not panicked")?;
    /// node.close(std::time::Duration::from_secs(15)).await
    /// # }
    /// ```
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let caller_state = Arc::clone(&self.shared.caller_state);
        let halted = self.halted();
        // The box keeps the host from compiling the body of this future.
        async move {
            select(pin!(caller_state.stopping.wait()), halted).await;
        }
        .boxed()
    }

    /// Closes the member and releases its data directory, which can be opened again immediately.
    ///
    /// After [`begin_stop`](Self::begin_stop), the first third of the timeout is for the guards,
    /// leaderships and jobs of direct calls. They see
    /// [`stopping`](crate::lock::LockGuard::stopping), and the close waits until none is left. A
    /// call that would return another one fails with [`Closed`](ErrorKind::Closed), unless it is
    /// made through the store of a guard. The following steps have the other two thirds as their
    /// timeout.
    ///
    /// 1. New writes and linearizable reads fail with [`Closed`](ErrorKind::Closed), and have no
    ///    effect. This includes the next request of a call with several, such as a transaction
    ///    function.
    /// 2. A Raft leader transfers its leadership to another voter, within a quarter of the timeout.
    /// 3. The pending requests complete, unless the node has had no Raft leader for three election
    ///    timeouts. Meanwhile the node ends its [sessions](crate::Session) and revokes their
    ///    leases, and its waiting callers leave their queues. If a guard is still held, its work
    ///    may be running, so its lease is left to expire with a warning, unless it has
    ///    `end_on_crash`. A session that was given up with [`orphan`](crate::Session::orphan) keeps
    ///    its lease. In the same time, a voter hands its vote over, if a
    ///    [standby](crate::guides::life_of_a_member#voters-and-standbys) can take it. If the last
    ///    standby has just gone or been promoted, a voter waits about an election timeout for the
    ///    other voters to learn of it. After [`begin_stop`](Self::begin_stop), it can also wait for
    ///    other members that stop. This step leaves 1.5 election timeouts for the next one, but
    ///    between a tenth and a half of the timeout.
    /// 4. All remaining calls fail, the log records what this member has applied, all threads are
    ///    joined, all files are closed, and the transport is dropped.
    ///
    /// These steps need the other members, so **the transport must receive until the call
    /// returns**. If the node cannot end its sessions, it logs a warning with the likely cause, and
    /// their locks stay held until their leases expire.
    ///
    /// Dropping the last clone fails the pending requests immediately, and does not transfer
    /// Raft leadership. Its sessions last until their leases expire.
    ///
    /// After a timeout, the call can be repeated. On a closed node it returns immediately.
    ///
    /// # Errors
    ///
    /// - [`Timeout`](ErrorKind::Timeout) if the disk or the transport still blocked a thread at
    ///   the deadline. The directory stays locked until that thread ends.
    /// - [`Halted`](ErrorKind::Halted) if the node had halted before, for another reason than the
    ///   removal of the member. It is closed nevertheless.
    /// - [`Unavailable`](ErrorKind::Unavailable) if the member has kept its vote although a
    ///   standby was there to take it, or if the votes were still moving. The node is closed
    ///   nevertheless. The quorum may need it again, so keep its data directory.
    pub fn close(&self, timeout: Duration) -> BlockingCall<()> {
        let shared = Arc::clone(&self.shared);
        BlockingCall::new(move || shared.close(timeout))
    }

    /// Removes this member from its cluster, and [closes](Self::close) the node.
    ///
    /// Unlike `close`, this gives up a vote even if no standby takes it, and does not leave the
    /// removal to [`remove_after`](Config::remove_after). The replica can return as a new member.
    ///
    /// A node that is not [ready](Self::wait_ready) may still have a former member in the cluster.
    /// The call does not remove the former member.
    ///
    /// Allow at least ten election timeouts, or fifteen if a guard can delay the call. The removal
    /// gets half of `timeout`, and at least a third after such a delay. A member that misses the
    /// commit of its removal can need about five election timeouts to learn of it.
    ///
    /// ```no_run
    /// # async fn example(node: quorate::Node) -> quorate::Result<()> {
    /// node.leave(std::time::Duration::from_secs(10)).await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`close`](Self::close) and of [`Members::remove`]. After the latter, the node
    /// is closed nevertheless.
    pub fn leave(&self, timeout: Duration) -> BlockingCall<()> {
        let shared = Arc::clone(&self.shared);
        BlockingCall::new(move || shared.leave(timeout))
    }

    /// Sets the error for the requests after a [shutdown](Self::shut_down) by a dropped owner.
    #[cfg(feature = "test-util")]
    pub(crate) fn record_drop(&self, reason: &'static str) {
        self.shared.record_drop(reason);
    }

    /// Ends this node in the same way as a drop, even if other references to the node exist.
    #[cfg(feature = "test-util")]
    pub(crate) fn shut_down(&self, timeout: Duration) -> Result<()> {
        self.shared.shut_down(self.shared.clock.now().after(timeout))
    }
}

/// Suspends the default timeout of a node until it is dropped: see [`Node::suspend_timeouts`].
///
/// ```no_run
/// # async fn example(node: quorate::Node) -> quorate::Result<()> {
/// let suspension = node.suspend_timeouts();
/// let config = node.store().get("config").await?;
/// drop(suspension);
/// # Ok(())
/// # }
/// ```
#[must_use = "the suspension ends when it is dropped"]
pub struct TimeoutSuspension(OpaqueShared);

impl Drop for TimeoutSuspension {
    fn drop(&mut self) {
        self.0.timeout_suspensions.fetch_sub(1, Ordering::AcqRel);
    }
}

impl std::fmt::Debug for TimeoutSuspension {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TimeoutSuspension").finish_non_exhaustive()
    }
}

/// Ends the member when the last clone of its [`Node`] is dropped. The count of `NodeShared` cannot
/// tell that, because threads and stores refer to it too.
struct NodeOwner {
    shared: OpaqueShared,
}

impl Drop for NodeOwner {
    fn drop(&mut self) {
        // If `threads` is locked, a call to `close` is running. That call finishes the shutdown
        // even after the `Node` is dropped.
        let Some(threads) = self.shared.threads.try_lock() else { return };
        // Do not wait for the threads again if a call to `close` has already timed out on them.
        let was_closed = threads.as_ref().is_none_or(Threads::are_joining);
        drop(threads);
        self.shared.record_drop(
            "the node was dropped: keep its `Node` or `Replica` while you use its store",
        );
        let timeout = if was_closed { Duration::ZERO } else { DROP_TIMEOUT };
        let cluster = self.shared.ids.cluster();
        let member = &*self.shared.name;
        if !self.shared.has_ended() && self.shared.with_core(Core::has_sessions) {
            tracing::warn!(%cluster, member, "dropping a node with sessions: close it first");
        }
        if let Err(error) = self.shared.shut_down(self.shared.clock.now().after(timeout)) {
            tracing::warn!(
                %cluster, member, error = %Escaped(&error),
                "a dropped node did not shut down in time"
            );
        }
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("name", &self.shared.name).field("id", &self.id()).finish()
    }
}

#[cfg(any(test, feature = "internals"))]
impl Node {
    pub(crate) fn corrupt_state(&self, key: &[u8], value: &[u8]) {
        self.shared.driver.lock().core.corrupt_state(key, value);
    }
}

impl NodeShared {
    /// Implements [`Node::backup`].
    fn backup(&self, path: &Path) -> Result<Backup> {
        let _backup_lock = self.backup_lock.lock();
        let snapshot = self.backup_state()?;
        let incarnation = self.with_core(|core| core.address().incarnation);
        let pace = SnapshotPace::for_backup(self);
        Backup::save(self.snapshots.vfs(), path, incarnation, &snapshot, || pace.pause())
    }
}
