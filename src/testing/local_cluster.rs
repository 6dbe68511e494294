//! A throwaway cluster for the tests of an application.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tempfile::TempDir;

use crate::api::{Access, Call, Store};
use crate::base::clock::MonotonicClock;
use crate::base::members::MAX_MEMBERS;
use crate::base::status::RaftRole;
use crate::base::sync::atomic::{AtomicUsize, Ordering};
use crate::base::sync::{Mutex, thread};
use crate::base::time::timeouts;
use crate::base::vec_map::{VecMap, VecSet};
use crate::base::vfs::{Disk, Vfs};
use crate::client::{ClientServer, LocalConnector, connect};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::node::{BlockingCall, LocalNetwork, Node};

/// How long a member may take to become ready, or to stop.
const TIMEOUT: Duration = Duration::from_secs(60);

const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The time between two searches for the leader.
const LEADER_PAUSE: Duration = Duration::from_millis(2);

/// A cluster in this process and in a temporary directory, for tests (feature `test-util`).
///
/// The members have the numbers 0, 1 and so on, and the names and addresses "m0", "m1" and so on.
/// They write and sync real logs. Their election timeout is 300 ms, so that a test of a failover is
/// short. Dropping the cluster stops the members and deletes their data.
///
/// Methods that wait return a call: await it, or use its method `wait` without a runtime. Several
/// tasks or threads can share the cluster.
///
/// ```
/// # #[tokio::main]
/// # async fn main() -> quorate::Result<()> {
/// use std::time::Duration;
///
/// let cluster = quorate::LocalCluster::open(3).await?;
/// cluster.store(0)?.put("color", "green").await?;
///
/// // The other members continue without the Raft leader.
/// let leader = cluster.wait_leader(Duration::from_secs(60)).await?;
/// cluster.crash(leader).await?;
/// cluster.store((leader + 1) % 3)?.put("color", "blue").await?;
///
/// // The member returns, and catches up.
/// cluster.restart(leader).await?;
/// let color = cluster.store(leader)?.get("color").await?;
/// assert_eq!(color.kv.unwrap().value(), b"blue");
/// # Ok(())
/// # }
/// ```
pub struct LocalCluster(Arc<LocalClusterShared>);

/// The state that a cluster shares with its pending calls.
struct LocalClusterShared {
    /// The number of initial members, which together create the cluster.
    initial_members: usize,
    configure: Mutex<Box<dyn Fn(usize, Config) -> Config + Send>>,
    /// The members. They have their own `Arc`, so that a connector can use them without keeping the
    /// whole cluster running.
    members: Arc<LocalMembers>,
    /// The lowest member number that `add` may assign next.
    next_added: AtomicUsize,
    /// The number of clients so far.
    clients: AtomicUsize,
    network: LocalNetwork,
    dir: TempDir,
}

/// All members that were started, by their numbers.
type LocalMembers = Mutex<VecMap<usize, LocalMember>>;

/// A member and its most recently started node.
struct LocalMember {
    node: Node,
    server: ClientServer,
    is_running: bool,
}

impl LocalCluster {
    /// Starts a cluster with 1 to 32 members, and waits until all of them are ready.
    ///
    /// # Errors
    ///
    /// - [`Config`](ErrorKind::Config) for another number of members.
    /// - [`Io`](ErrorKind::Io) if the temporary directory cannot be written.
    /// - [`Timeout`](ErrorKind::Timeout) if there is no Raft leader after a minute.
    pub fn open(members: usize) -> BlockingCall<Self> {
        Self::open_with(members, |config| config)
    }

    /// Like [`open`](Self::open), but `configure` changes the settings of each member first.
    ///
    /// ```
    /// use quorate::LocalCluster;
    ///
    /// let cluster = LocalCluster::open_with(1, |config| config.retain_all(true)).wait()?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`open`](Self::open) and of [`Node::open`].
    pub fn open_with(
        members: usize,
        configure: impl Fn(Config) -> Config + Send + 'static,
    ) -> BlockingCall<Self> {
        BlockingCall::new(move || {
            let cluster = Self::new(members, move |_, config| configure(config))?;
            for member in 0..members {
                cluster.start(member).wait()?;
            }
            cluster.wait_ready(TIMEOUT).wait()?;
            Ok(cluster)
        })
    }

    /// Creates a cluster in which no member runs yet.
    ///
    /// The members bootstrap the cluster when all of them have [started](Self::start). `configure`
    /// receives the number and the default settings of a member, and returns its settings. It must
    /// not call the cluster.
    ///
    /// ```
    /// use quorate::LocalCluster;
    /// use std::time::Duration;
    ///
    /// let cluster = LocalCluster::new(2, |member, config| match member {
    ///     0 => config.value_memory_bytes(0),
    ///     _ => config,
    /// })?;
    /// cluster.start(0).wait()?;
    /// assert!(!cluster.node(0)?.status().is_ready);
    /// cluster.start(1).wait()?;
    /// cluster.wait_ready(Duration::from_secs(60)).wait()?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Config`](ErrorKind::Config) unless the number of members is 1 to 32.
    /// - [`Io`](ErrorKind::Io) if the temporary directory cannot be created.
    pub fn new(
        members: usize,
        configure: impl Fn(usize, Config) -> Config + Send + 'static,
    ) -> Result<Self> {
        LocalClusterShared::new(members, Box::new(configure)).map(|shared| Self(Arc::new(shared)))
    }

    /// Starts a member with its [settings](Self::config), and does not wait until it is ready.
    ///
    /// A member with a new number joins the cluster.
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](Error::is_invalid) if the member is [running](Self::running).
    /// - The errors of [`Node::open`].
    pub fn start(&self, member: usize) -> BlockingCall<()> {
        self.call(move |shared| shared.start(member, shared.config(member)))
    }

    /// Like [`start`](Self::start), but with other settings for this one start.
    ///
    /// ```
    /// let cluster = quorate::LocalCluster::open(1).wait()?;
    /// cluster.stop(0).wait()?;
    /// cluster.start_with(0, cluster.config(0).max_request_bytes(1024)).wait()?;
    /// let error = cluster.store(0)?.put("k", vec![0; 2000]).wait().unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::TooLarge);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`start`](Self::start).
    pub fn start_with(&self, member: usize, config: Config) -> BlockingCall<()> {
        self.call(move |shared| shared.start(member, config))
    }

    /// Takes over a node that the caller has opened, for example with its own transport.
    ///
    /// ```
    /// use quorate::{LocalCluster, Node};
    ///
    /// let cluster = LocalCluster::new(1, |_, config| config)?;
    /// let node = Node::open(cluster.config(0), cluster.network().endpoint()).wait()?;
    /// cluster.insert(0, node)?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if the member is running. The node is then dropped.
    pub fn insert(&self, member: usize, node: Node) -> Result<()> {
        self.0.insert(member, node)
    }

    /// Starts another member, waits until it is ready, and returns its number.
    ///
    /// It is a standby, unless the cluster lacks [voters](crate::members::Members::set_voters).
    ///
    /// # Errors
    ///
    /// - [`Config`](ErrorKind::Config) if 32 members have been started before.
    /// - [`Timeout`](ErrorKind::Timeout) if the member is not ready after a minute. It keeps
    ///   running.
    /// - The other errors of [`Node::open`] and of [`Node::wait_ready`].
    pub fn add(&self) -> BlockingCall<usize> {
        self.call(|shared| {
            let mut member = shared.next_added.fetch_add(1, Ordering::Relaxed);
            while shared.node(member).is_ok() {
                member = shared.next_added.fetch_add(1, Ordering::Relaxed);
            }
            shared.start(member, shared.config(member))?;
            shared.node(member)?.wait_ready(TIMEOUT).wait()?;
            Ok(member)
        })
    }

    /// [Closes](Node::close) a member, which transfers its Raft leadership and ends its sessions.
    ///
    /// The call does nothing if the member has already stopped.
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](Error::is_invalid) if the member was never started.
    /// - The errors of [`Node::close`], with a timeout of a minute.
    pub fn stop(&self, member: usize) -> BlockingCall<()> {
        self.call(move |shared| shared.stop(member))
    }

    /// Stops a member immediately, as if its process had ended.
    ///
    /// Its pending calls fail, and the other members notice the crash immediately. Its sessions
    /// last until they expire, unless they have `end_on_crash`. Its disk loses nothing:
    /// `quorate-sim` simulates power failures. The call does nothing if the member has already
    /// stopped.
    ///
    /// # Errors
    ///
    /// - [`is_invalid`](Error::is_invalid) if the member was never started.
    /// - [`Timeout`](ErrorKind::Timeout) if its disk or its transport blocks for a minute.
    pub fn crash(&self, member: usize) -> BlockingCall<()> {
        self.call(move |shared| shared.crash(member))
    }

    /// [Stops](Self::stop) a member if it is running, and [starts](Self::start) it again.
    ///
    /// The handles of its previous node stay closed, so get a new [`store`](Self::store).
    ///
    /// # Errors
    ///
    /// The errors of `stop` and of `start`, except that a member may have halted or kept its vote.
    pub fn restart(&self, member: usize) -> BlockingCall<()> {
        self.call(move |shared| match shared.stop(member) {
            Err(error) if !matches!(error.kind(), ErrorKind::Halted | ErrorKind::Unavailable) => {
                Err(error)
            }
            _ => shared.start(member, shared.config(member)),
        })
    }

    /// [Crashes](Self::crash) a member if it is running, and deletes its files.
    ///
    /// The call empties the directories in the member's [settings](Self::config), like the loss of
    /// a disk. At its next start, the member gets a new id and receives the data from the other
    /// members.
    ///
    /// ```
    /// let cluster = quorate::LocalCluster::open(3).wait()?;
    /// cluster.store(0)?.put("color", "green").wait()?;
    /// cluster.wipe(0).wait()?;
    /// cluster.start(0).wait()?;
    /// assert!(cluster.store(0)?.get("color").wait()?.kv.is_some());
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of `crash`, and [`Io`](ErrorKind::Io) if a file cannot be deleted.
    pub fn wipe(&self, member: usize) -> BlockingCall<()> {
        self.call(move |shared| {
            shared.crash(member)?;
            let config = shared.config(member);
            let vfs = config.vfs.0.unwrap_or_else(|| Arc::new(Disk::new()));
            for dir in config.wal_dir.iter().chain([&config.data_dir]) {
                remove_files(&*vfs, dir)
                    .map_err(|error| Error::io(format!("cannot empty {}", dir.display()), error))?;
            }
            Ok(())
        })
    }

    /// Waits until all running members are [ready](Node::wait_ready).
    ///
    /// # Errors
    ///
    /// The errors of [`Node::wait_ready`].
    pub fn wait_ready(&self, timeout: Duration) -> BlockingCall<()> {
        self.call(move |shared| {
            let clock = MonotonicClock::start();
            let deadline = clock.now().after(timeout);
            for (_, node) in shared.running() {
                node.wait_ready(deadline.since(clock.now())).wait()?;
            }
            Ok(())
        })
    }

    /// Waits until a quorum confirms a member as the Raft leader, and returns its number.
    ///
    /// On a busy machine, the Raft leader can change at any time.
    ///
    /// # Errors
    ///
    /// [`Timeout`](ErrorKind::Timeout) if there is no such member in time.
    pub fn wait_leader(&self, timeout: Duration) -> BlockingCall<usize> {
        self.call(move |shared| shared.wait_leader(timeout))
    }

    /// Connects a [client](crate::client) with a name and an access.
    ///
    /// The first client connects to the first member, the second client to the second member, and
    /// so on. When a client's member is stopped or isolated, the client moves to the next member.
    ///
    /// ```
    /// use quorate::{Access, LocalCluster};
    ///
    /// let cluster = LocalCluster::open(1).wait()?;
    /// let access = Access::none().queue("jobs");
    /// let worker = cluster.client("worker", access).wait()?;
    /// worker.queue("jobs").enqueue("resize").wait()?;
    /// let error = worker.get("secret").wait().unwrap_err();
    /// assert_eq!(error.kind(), quorate::ErrorKind::PermissionDenied);
    /// # Ok::<(), quorate::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`connect`]. If no member was started, the client is refused.
    pub fn client(&self, name: &str, access: Access) -> Call<Store> {
        let first = self.0.clients.fetch_add(1, Ordering::Relaxed);
        connect(self.0.connector(None, first, name, access))
    }

    /// Returns a connector for a client that opens its links to `members` in turn.
    ///
    /// The connector can inject faults. It refuses the client if none of `members` was started.
    ///
    /// ```
    /// use quorate::{Access, LocalCluster};
    ///
    /// let cluster = LocalCluster::open(3).wait()?;
    /// let connector = cluster.connector(&[2, 0], "worker", Access::all());
    /// let worker = quorate::client::connect(connector.clone()).wait()?;
    /// connector.cut();
    /// worker.put("color", "green").wait()?;
    /// # Ok::<(), quorate::Error>(())
    /// ```
    pub fn connector(&self, members: &[usize], name: &str, access: Access) -> LocalConnector {
        self.0.connector(Some(members.to_vec()), 0, name, access)
    }

    /// Returns the node of a member. For a stopped member, this is its last node, which is closed.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if the member was never started.
    pub fn node(&self, member: usize) -> Result<Node> {
        self.0.node(member)
    }

    /// Returns the store of a member. It works until the member stops.
    ///
    /// # Errors
    ///
    /// [`is_invalid`](Error::is_invalid) if the member was never started.
    pub fn store(&self, member: usize) -> Result<Store> {
        Ok(self.node(member)?.store())
    }

    /// Returns the members that the cluster has started and not stopped, in ascending order.
    ///
    /// This includes members that have halted, or whose nodes the caller has closed.
    pub fn running(&self) -> Vec<usize> {
        self.0.running().into_iter().map(|(member, _)| member).collect()
    }

    /// Returns the settings with which a member starts. By default, all members are its seeds.
    pub fn config(&self, member: usize) -> Config {
        self.0.config(member)
    }

    /// Returns the default data directory of a member. A test may put its own files beside it.
    pub fn dir(&self, member: usize) -> PathBuf {
        self.0.dir(member)
    }

    /// Returns the members' network. It can delay and drop their messages.
    pub fn network(&self) -> &LocalNetwork {
        &self.0.network
    }

    fn call<T: Send + 'static>(
        &self,
        run: impl FnOnce(&LocalClusterShared) -> Result<T> + Send + 'static,
    ) -> BlockingCall<T> {
        let shared = Arc::clone(&self.0);
        BlockingCall::new(move || run(&shared))
    }
}

impl fmt::Debug for LocalCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalCluster")
            .field("dir", &self.0.dir.path())
            .field("running", &self.running())
            .finish_non_exhaustive()
    }
}

impl LocalClusterShared {
    fn new(
        initial_members: usize,
        configure: Box<dyn Fn(usize, Config) -> Config + Send>,
    ) -> Result<Self> {
        if !(1..=MAX_MEMBERS).contains(&initial_members) {
            let text =
                format!("a cluster cannot have {initial_members} members (1 to {MAX_MEMBERS})");
            return Err(Error::config(text));
        }
        let dir = tempfile::tempdir()
            .map_err(|error| Error::io("cannot create a temporary directory", error))?;
        Ok(Self {
            initial_members,
            configure: Mutex::new(configure),
            members: Arc::default(),
            next_added: AtomicUsize::new(initial_members),
            clients: AtomicUsize::new(0),
            network: LocalNetwork::new(),
            dir,
        })
    }

    fn start(&self, member: usize, config: Config) -> Result<()> {
        check_stopped(&self.members.lock(), member)?;
        self.insert(member, Node::open(config, self.network.endpoint()).wait()?)
    }

    fn insert(&self, member: usize, node: Node) -> Result<()> {
        let mut members = self.members.lock();
        check_stopped(&members, member)?;
        let server = node.client_server();
        members.insert(member, LocalMember { node, server, is_running: true });
        Ok(())
    }

    fn stop(&self, member: usize) -> Result<()> {
        let (node, was_running) = self.mark_stopped(member)?;
        if was_running { node.close(TIMEOUT).wait() } else { Ok(()) }
    }

    fn crash(&self, member: usize) -> Result<()> {
        // Shut the node down even if the member is marked as stopped: the node may still be
        // closing, or its close may have timed out.
        let (node, _) = self.mark_stopped(member)?;
        node.shut_down(TIMEOUT)
    }

    /// Marks a member as stopped. Returns its node, and whether it was running.
    fn mark_stopped(&self, member: usize) -> Result<(Node, bool)> {
        let mut members = self.members.lock();
        let member = members.get_mut(&member).ok_or_else(|| never_started(member))?;
        let was_running = std::mem::take(&mut member.is_running);
        Ok((member.node.clone(), was_running))
    }

    fn wait_leader(&self, timeout: Duration) -> Result<usize> {
        let clock = MonotonicClock::start();
        let deadline = clock.now().after(timeout);
        let leads = |node: &Node| node.status().raft.role == RaftRole::Leader;
        let mut confirm_timeout = ELECTION_TIMEOUT;
        loop {
            for (member, node) in self.running().into_iter().filter(|(_, node)| leads(node)) {
                // A leader that is cut off keeps its role for a while, but cannot confirm a read.
                let limit = confirm_timeout.min(deadline.since(clock.now()));
                if node.wait_ready(limit).wait().is_ok() && leads(&node) {
                    return Ok(member);
                }
                // The read may also have failed because the network is slow, so wait longer next
                // time.
                confirm_timeout = confirm_timeout.saturating_mul(2);
            }
            if clock.now() >= deadline {
                let text = format!("no member has become the Raft leader within {timeout:?}");
                return Err(Error::new(ErrorKind::Timeout, text));
            }
            thread::park_timeout(LEADER_PAUSE);
        }
    }

    /// Returns a connector to the `chosen` members, or to all members if `chosen` is `None`. The
    /// first link goes to the member at position `first` of that list.
    fn connector(
        &self,
        chosen: Option<Vec<usize>>,
        first: usize,
        name: &str,
        access: Access,
    ) -> LocalConnector {
        let members = Arc::clone(&self.members);
        let name = name.to_owned();
        let links = AtomicUsize::new(first);
        LocalConnector::new(move || {
            let members = members.lock();
            let started: Vec<&LocalMember> = match &chosen {
                Some(chosen) => chosen.iter().filter_map(|member| members.get(member)).collect(),
                None => members.values().collect(),
            };
            match links.fetch_add(1, Ordering::Relaxed).checked_rem(started.len()) {
                Some(index) => started[index].server.accept(&name, access.clone()),
                None => ClientServer::refuse("none of its members was started"),
            }
        })
    }

    fn node(&self, member: usize) -> Result<Node> {
        let node = self.members.lock().get(&member).map(|member| member.node.clone());
        node.ok_or_else(|| never_started(member))
    }

    fn running(&self) -> Vec<(usize, Node)> {
        let members = self.members.lock();
        let running = members.iter().filter(|(_, member)| member.is_running);
        running.map(|(number, member)| (*number, member.node.clone())).collect()
    }

    fn config(&self, member: usize) -> Config {
        // Use all started members as seeds, not just the initial members. Otherwise, after the
        // cluster has grown, a wiped bootstrap node could fail to find the cluster and create a
        // second one.
        let started: Vec<usize> = self.members.lock().keys().copied().collect();
        let seeds: VecSet<usize> =
            (0..self.initial_members).chain(started).chain([member]).collect();
        let config = Config::new(member_name(member), self.dir(member))
            .seeds(seeds.into_iter().map(member_name))
            .voters(self.initial_members)
            .bootstrap_if_all_empty(true)
            .promotion_delay(Duration::ZERO)
            .heartbeat_interval(timeouts::HEARTBEAT.of(ELECTION_TIMEOUT))
            .election_timeout(ELECTION_TIMEOUT);
        (self.configure.lock())(member, config)
    }

    fn dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(member_name(member))
    }
}

/// Stops the nodes before their directories are deleted, even if the caller still holds a node.
impl Drop for LocalClusterShared {
    fn drop(&mut self) {
        let nodes = Vec::from_iter(self.members.lock().values().map(|member| member.node.clone()));
        for node in nodes {
            node.record_drop("the `LocalCluster` was dropped: keep it while you use its stores");
            // Ignore a timeout: the node's blocked thread ends once it is unblocked.
            let _ = node.shut_down(TIMEOUT);
        }
    }
}

fn member_name(member: usize) -> String {
    format!("m{member}")
}

fn check_stopped(members: &VecMap<usize, LocalMember>, member: usize) -> Result<()> {
    if members.get(&member).is_some_and(|member| member.is_running) {
        return Err(Error::invalid(format!("member {member} is running: stop it first")));
    }
    Ok(())
}

fn never_started(member: usize) -> Error {
    Error::invalid(format!("member {member} was never started"))
}

/// Removes all files below a directory. `Vfs` has no method that removes a directory.
fn remove_files(vfs: &dyn Vfs, dir: &Path) -> io::Result<()> {
    let names = match vfs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    for name in names {
        let path = dir.join(name);
        if let Err(error) = vfs.remove(&path) {
            let is_dir = vfs.list(&path).is_ok();
            if !is_dir {
                return Err(error);
            }
            remove_files(vfs, &path)?;
        }
    }
    Ok(())
}
