//! The cluster under load. Each member has its own directory, and usually runs in this process.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use quorate::members::MemberRole;
use quorate::members::{MemberInfo, Members};
use quorate::{Config, LocalNetwork, Node, NodeId, Store, Transport};

use crate::BoxResult;
use crate::args::{LoadOptions, MemberChoice, NetworkKind};
use crate::callers::Callers;
use crate::log_time::{LogCallRecorder, RecordingDisk};
use crate::machine;
use crate::messages::CountingTransport;
use crate::processes::MemberProcess;
use crate::report::ResultRecord;

/// The time limit for an election, and for the bootstrap of the cluster.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connections between the members.
pub(crate) trait MemberNetwork: Send + Sync {
    /// Returns an address for each of these new members.
    fn addresses(&self, names: &[String]) -> BoxResult<Vec<String>>;

    /// Returns a transport from this member to the others.
    fn transport(&self, member: &LoadMember) -> BoxResult<Box<dyn Transport>>;
}

impl MemberNetwork for LocalNetwork {
    fn addresses(&self, names: &[String]) -> BoxResult<Vec<String>> {
        Ok(names.to_vec())
    }

    fn transport(&self, _member: &LoadMember) -> BoxResult<Box<dyn Transport>> {
        Ok(Box::new(self.endpoint()))
    }
}

/// A member that runs in this process.
#[cfg_attr(not(feature = "tcp"), expect(dead_code, reason = "a local network needs only `config`"))]
pub(crate) struct LoadMember {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) config: Config,
}

pub(crate) struct LoadCluster {
    network: Box<dyn MemberNetwork>,
    /// `None` if the members use sockets.
    local: Option<LocalNetwork>,
    /// The members in this process, and their nodes in the same order.
    members: Vec<LoadMember>,
    nodes: Vec<Node>,
    /// The members that run in separate processes.
    processes: Vec<MemberProcess>,
    /// The number of members created so far, including those that have left.
    created_count: usize,
    log: LogCallRecorder,
    /// The number of envelopes that the members in this process have sent.
    sent: Arc<AtomicU64>,
    dir: PathBuf,
    options: LoadOptions,
}

impl LoadCluster {
    /// Deletes old data, opens the members and waits until all of them are ready.
    #[cfg_attr(not(feature = "tcp"), expect(unused_variables, reason = "only sockets use it"))]
    pub(crate) fn open(options: &LoadOptions, callers: &Callers) -> BoxResult<Self> {
        let dir = empty_cluster_dir(options)?;
        let local = LocalNetwork::new();
        let mut cluster = Self {
            network: Box::new(local.clone()),
            local: Some(local),
            members: Vec::new(),
            nodes: Vec::new(),
            processes: Vec::new(),
            created_count: options.members,
            log: LogCallRecorder::default(),
            sent: Arc::default(),
            dir,
            options: options.clone(),
        };
        let names: Vec<String> = (0..options.members).map(|at| format!("m{at}")).collect();
        let initial_members: Vec<(String, String)> = match options.network {
            NetworkKind::Local => names.iter().cloned().zip(names.clone()).collect(),
            #[cfg(feature = "tcp")]
            NetworkKind::Tcp | NetworkKind::Processes => cluster.use_sockets(&names, callers)?,
            #[cfg(not(feature = "tcp"))]
            _ => return Err("--network tcp and processes require --features tcp".into()),
        };
        for (name, address) in initial_members.iter().take(names.len() - cluster.processes.len()) {
            let config =
                with_initial_members(cluster.config(name).address(address), &initial_members);
            let name = name.clone();
            let address = address.clone();
            cluster.members.push(LoadMember { name, address, config });
        }
        cluster.start()?;
        cluster.wait_for_members()?;
        Ok(cluster)
    }

    /// Waits until every member, in any process, has its role and has announced its boot.
    fn wait_for_members(&self) -> BoxResult<()> {
        let has_joined = |member: &&MemberInfo| {
            (member.has_final_role || member.role == MemberRole::Standby)
                && member.version.is_some()
        };
        let voters = self.members().saturating_sub(self.options.standbys);
        let is_complete = |members: &[MemberInfo]| {
            members.iter().filter(has_joined).count() >= self.members()
                && members.iter().filter(|member| member.role == MemberRole::Voter).count()
                    >= voters
        };
        for node in &self.nodes {
            let mut changes = node.members().watch();
            let mut next = || {
                let late = || quorate::Error::new(quorate::ErrorKind::Timeout, "no member joins");
                changes.next_timeout(ELECTION_TIMEOUT)?.ok_or_else(late)
            };
            while !is_complete(&next()?.members) {}
            node.wait_ready(ELECTION_TIMEOUT).wait()?;
        }
        Ok(())
    }

    /// Returns the initial members with their addresses, and starts those that have their own
    /// processes.
    #[cfg(feature = "tcp")]
    fn use_sockets(
        &mut self,
        names: &[String],
        callers: &Callers,
    ) -> BoxResult<Vec<(String, String)>> {
        use crate::processes::{self, own_command};

        let network = crate::tcp::SocketNetwork::new(&self.options, callers.shared_runtime());
        let initial_members: Vec<_> =
            names.iter().cloned().zip(network.addresses(names)?).collect();
        if self.options.network == NetworkKind::Processes {
            let start = |name: &String| {
                let command = own_command(&self.options, processes::WORKLOAD)?;
                MemberProcess::start(command, name, &initial_members, network.tls_dir())
            };
            self.processes = names.iter().skip(1).map(start).collect::<BoxResult<_>>()?;
        }
        self.network = Box::new(network);
        self.local = None;
        Ok(initial_members)
    }

    fn config(&self, name: &str) -> Config {
        let config = member_config(&self.options, name);
        // Only the default disk maps files.
        if self.options.map_history_files {
            return config;
        }
        config.vfs(Arc::new(RecordingDisk::new(self.log.clone(), self.options.sync_time)))
    }

    fn open_member(&self, member: &LoadMember) -> BoxResult<Node> {
        let inner = self.network.transport(member)?;
        let transport = CountingTransport { inner, sent: Arc::clone(&self.sent) };
        Ok(Node::open(member.config.clone(), transport).wait()?)
    }

    /// Invites and opens a new member, and returns its index.
    ///
    /// If `replaces` is set, the new member replaces that member. The new member is not a voter
    /// yet. When its node joins, the node gets the id that the invitation reserved.
    pub(crate) fn add_member(&mut self, replaces: Option<NodeId>) -> BoxResult<usize> {
        let name = format!("m{}", self.created_count);
        self.created_count += 1;
        let address = self.network.addresses(std::slice::from_ref(&name))?.concat();
        let members = self.node(0)?.members();
        let invited = match replaces {
            Some(old) => members.replace(old, &name, &address),
            None => members.invite(&name, &address),
        };
        invited.wait()?;
        let voters = self.members() - self.options.standbys + usize::from(replaces.is_none());
        members.set_voters(voters).wait()?;
        let seeds = self.members.iter().map(|member| &member.address);
        let config = self.config(&name).address(&address).seeds(seeds);
        let member = LoadMember { name, address, config };
        self.nodes.push(self.open_member(&member)?);
        self.members.push(member);
        Ok(self.nodes.len() - 1)
    }

    /// Removes a member from the cluster, and closes it.
    pub(crate) fn remove_member(&mut self, id: NodeId) -> BoxResult<()> {
        self.members_handle(id)?.remove(id).wait()?;
        self.close_member(id)
    }

    /// Closes a member that has left the cluster.
    ///
    /// Its files stay until the run ends, because deleting them would delay other members' syncs.
    pub(crate) fn close_member(&mut self, id: NodeId) -> BoxResult<()> {
        let index = self.index_of(id)?;
        self.members.remove(index);
        match self.nodes.remove(index).close(CLOSE_TIMEOUT).wait() {
            Err(error) if !error.is_removed() => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Opens all members and waits for a leader. Returns how long the opening took.
    pub(crate) fn start(&mut self) -> BoxResult<Duration> {
        let begun = Instant::now();
        for member in &self.members {
            self.nodes.push(self.open_member(member)?);
        }
        let opened = begun.elapsed();
        self.leader()?;
        Ok(opened)
    }

    /// Lets a member listen at a second address, if the network is local.
    pub(crate) fn add_address(&self, old: &str, new: &str) {
        if let Some(network) = &self.local {
            network.add_address(old, new);
        }
    }

    /// Drops a member without closing it, and returns the time just before.
    ///
    /// If the failure is silent, the other members receive no report of it.
    pub(crate) fn fail(&mut self, index: usize, is_silent: bool) -> BoxResult<Instant> {
        let network = self.local.as_ref().ok_or("this workload requires --network local")?;
        let failed_at = Instant::now();
        if is_silent {
            network.isolate(self.node(index)?.id());
        }
        drop(self.nodes.remove(index));
        Ok(failed_at)
    }

    /// Restarts a member that has failed, and connects it to the others again.
    pub(crate) fn restart(&mut self, index: usize) -> BoxResult<()> {
        let member = self.members.get(index).ok_or("unknown member")?;
        let node = self.open_member(member)?;
        self.nodes.insert(index, node);
        if let Some(network) = &self.local {
            network.heal_all();
        }
        self.leader()?;
        Ok(())
    }

    pub(crate) fn node(&self, index: usize) -> BoxResult<&Node> {
        Ok(self.nodes.get(index).ok_or("unknown member")?)
    }

    pub(crate) fn store(&self, index: usize) -> BoxResult<Store> {
        Ok(self.node(index)?.store())
    }

    pub(crate) fn index_of(&self, id: NodeId) -> BoxResult<usize> {
        Ok(self.nodes.iter().position(|node| node.id() == id).ok_or("unknown member")?)
    }

    /// Returns the `Members` handle of a member other than `subject`.
    pub(crate) fn members_handle(&self, subject: NodeId) -> BoxResult<Members> {
        let other = self.nodes.iter().find(|node| node.id() != subject);
        Ok(other.ok_or("there is no other member")?.members())
    }

    /// Returns the stores of all members except the member at `index`.
    pub(crate) fn stores_except(&self, index: usize) -> Vec<Store> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter(|(at, _)| *at != index).map(|(_, node)| node.store()).collect()
    }

    /// Closes all members.
    pub(crate) fn stop(&mut self) -> BoxResult<()> {
        for node in self.nodes.drain(..) {
            node.close(CLOSE_TIMEOUT).wait()?;
        }
        Ok(())
    }

    /// Closes all members and deletes their data.
    pub(crate) fn remove(mut self) -> BoxResult<()> {
        self.stop()?;
        self.processes.clear();
        Ok(fs::remove_dir_all(&self.dir)?)
    }

    /// Waits until all members in this process know the same leader, and returns its index.
    ///
    /// If a member in another process leads, this transfers the leadership to this process.
    pub(crate) fn leader(&self) -> BoxResult<usize> {
        let begun = Instant::now();
        loop {
            let seen: Vec<_> = self.nodes.iter().map(|node| node.status().raft.leader).collect();
            let first = seen.first().copied().flatten();
            if first.is_some() && seen.iter().all(|leader| *leader == first) {
                if let Some(index) = self.nodes.iter().position(|node| Some(node.id()) == first) {
                    return Ok(index);
                }
                let own = self.node(0)?.id();
                for process in &self.processes {
                    process.request_transfer(own)?;
                }
            }
            if begun.elapsed() > ELECTION_TIMEOUT {
                return Err(format!("no leader within {ELECTION_TIMEOUT:?}").into());
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the stores for the callers, as selected by `--via`.
    pub(crate) fn stores(&self) -> BoxResult<Vec<Store>> {
        let leader = self.leader()?;
        let selected = match self.options.via {
            MemberChoice::Leader => vec![leader],
            MemberChoice::Follower | MemberChoice::FollowerClient => {
                self.others(leader, MemberRole::Voter)?.take(1).collect()
            }
            MemberChoice::Followers => self.others(leader, MemberRole::Voter)?.collect(),
            MemberChoice::Standby => self.others(leader, MemberRole::Standby)?.take(1).collect(),
            MemberChoice::All | MemberChoice::Clients => (0..self.nodes.len()).collect(),
        };
        let stores: Vec<_> = selected.into_iter().map(|index| self.nodes[index].store()).collect();
        if stores.is_empty() {
            return Err("--via selects no member: increase --members or --standbys".into());
        }
        Ok(stores)
    }

    /// Connects a client to a follower, through a link with the delay of the members' links.
    #[cfg(feature = "tcp")]
    pub(crate) fn connect_to_follower(&self) -> BoxResult<(quorate_tcp::ClientListener, Store)> {
        let follower = self.others(self.leader()?, MemberRole::Voter)?.next();
        let node = &self.nodes[follower.ok_or("--via selects no member: increase --members")?];
        let listener =
            quorate_tcp::serve_clients_without_tls(node, "127.0.0.1:0", quorate::Access::all())?;
        let mut address = listener.local_addr().to_string();
        if !self.options.round_trip.is_zero() {
            address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
            crate::delays::proxy::start(&address, listener.local_addr(), self.options.round_trip)?;
        }
        Ok((listener, quorate_tcp::connect_without_tls([address]).wait()?))
    }

    /// Returns the indexes of the members in this process that have `role`, except `leader`.
    fn others(&self, leader: usize, role: MemberRole) -> BoxResult<impl Iterator<Item = usize>> {
        let list = self.node(leader)?.members().watch().next_timeout(ELECTION_TIMEOUT)?;
        let list = list.ok_or("the members are unknown")?;
        let has_role = move |id| list.members.iter().any(|info| info.id == id && info.role == role);
        let indexes = 0..self.nodes.len();
        Ok(indexes.filter(move |index| *index != leader && has_role(self.nodes[*index].id())))
    }

    pub(crate) fn members(&self) -> usize {
        self.nodes.len() + self.processes.len()
    }

    /// Returns the ids of the child processes that run members.
    pub(crate) fn process_ids(&self) -> Vec<u32> {
        self.processes.iter().map(MemberProcess::id).collect()
    }

    pub(crate) fn log(&self) -> &LogCallRecorder {
        &self.log
    }

    /// Returns the number of log syncs of the members in this process since they were opened.
    pub(crate) fn syncs(&self) -> u64 {
        self.nodes.iter().map(|node| node.status().disk.syncs).sum()
    }

    /// Returns the number of envelopes so far, unless some members are in other processes.
    pub(crate) fn messages(&self) -> Option<u64> {
        self.processes.is_empty().then(|| self.sent.load(Ordering::Relaxed))
    }

    pub(crate) fn file_system(&self) -> String {
        machine::file_system(&self.dir)
    }

    /// Returns the number of old versions in the memory of the first member.
    pub(crate) fn old_versions(&self) -> u64 {
        let status = self.nodes.first().map(quorate::Node::status);
        status.map_or(0, |status| status.store.versions.saturating_sub(status.store.keys))
    }

    /// Returns the longest GC step of the first member so far.
    pub(crate) fn longest_gc_step(&self) -> Duration {
        self.nodes.first().map_or(Duration::ZERO, |node| node.status().store.longest_gc_step)
    }

    /// Returns the sizes of the log and the snapshots of the first member, and its number of keys.
    pub(crate) fn disk(&self) -> ResultRecord {
        let mut record = ResultRecord::new();
        let Some(node) = self.nodes.first() else { return record };
        let status = node.status();
        let dir = self.dir.join(&status.name);
        let in_log = |path: &Path| path.components().any(|part| part.as_os_str() == "wal");
        record.set("wal_mb", machine::disk_mb(&dir, &in_log));
        record.set("snap_mb", machine::disk_mb(&dir, &|path| !in_log(path)));
        record.set("keys", status.store.keys);
        record.set("versions", status.store.versions);
        record
    }
}

pub(crate) fn cluster_dir(options: &LoadOptions) -> PathBuf {
    options.dir.join("quorate-load")
}

/// Deletes the data of an earlier cluster, and returns the directory for the members.
pub(crate) fn empty_cluster_dir(options: &LoadOptions) -> BoxResult<PathBuf> {
    let dir = cluster_dir(options);
    match fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => fs::create_dir_all(&dir)?,
    }
    Ok(dir)
}

/// Returns the settings of a member, without its address and its seeds.
pub(crate) fn member_config(options: &LoadOptions, name: &str) -> Config {
    let config = Config::new(name, cluster_dir(options).join(name))
        .heartbeat_interval(options.heartbeat)
        .election_timeout(options.election)
        .voters(options.members.saturating_sub(options.standbys))
        .application_version(env!("CARGO_PKG_VERSION"))
        .promotion_delay(Duration::ZERO);
    let config = options.with_storage_settings(config);
    if options.sync_time.is_zero() {
        return config;
    }
    config.vfs(Arc::new(RecordingDisk::new(LogCallRecorder::default(), options.sync_time)))
}

/// Configures a member to bootstrap a cluster of `initial_members`, which are pairs of name and
/// address.
pub(crate) fn with_initial_members(config: Config, initial_members: &[(String, String)]) -> Config {
    let seeds = initial_members.iter().map(|(_, address)| address);
    config.seeds(seeds).bootstrap_if_all_empty(true)
}
