//! The settings of the clusters in these tests, and waits and assertions for them.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use quorate::client::connect;
use quorate::members::{MemberInfo, MemberList, MemberRole};
use quorate::{
    Access, Call, Config, Error, ErrorKind, LocalCluster, Node, NodeId, StateHash, Store,
};

use super::faults::FaultyDisk;

/// Longer than any operation in these tests takes, so that only a call that hangs times out.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout of a call that cannot complete.
pub(crate) const SOON: Duration = Duration::from_millis(20);

pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_millis(200);

/// Sets short timers, small segments, and a disk that does not wait for its device.
pub(crate) fn quick(config: Config) -> Config {
    config
        .heartbeat_interval(ELECTION_TIMEOUT / 20)
        .election_timeout(ELECTION_TIMEOUT)
        .promotion_delay(Duration::ZERO)
        .request_timeout(TIMEOUT)
        .segment_bytes(256 << 10)
        .vfs(FaultyDisk::new().0)
}

/// Sets even shorter timers, for a test that does not mind if the leader changes.
pub(crate) fn hasty(config: Config) -> Config {
    config.heartbeat_interval(Duration::from_millis(6)).election_timeout(Duration::from_millis(60))
}

/// Creates a cluster with [`quick`] settings, and starts no member.
pub(crate) fn prepare(
    members: usize,
    change: impl Fn(usize, Config) -> Config + Send + 'static,
) -> LocalCluster {
    LocalCluster::new(members, move |member, config| change(member, quick(config))).unwrap()
}

/// Opens a cluster with [`quick`] settings, and waits until all members vote.
pub(crate) fn open(members: usize) -> LocalCluster {
    open_with(members, |_, config| config)
}

pub(crate) fn open_with(
    members: usize,
    change: impl Fn(usize, Config) -> Config + Send + 'static,
) -> LocalCluster {
    let cluster = prepare(members, change);
    start_all(&cluster, members);
    wait_for_bootstrap(&cluster);
    cluster
}

/// Opens a cluster that starts with the data of a backup.
pub(crate) fn open_restored(members: usize, backup: &Path) -> LocalCluster {
    let cluster = prepare(members, |_, config| config.bootstrap_if_all_empty(false));
    start_all(&cluster, members);
    cluster.at(0).bootstrap_from(backup).wait().unwrap();
    wait_for_bootstrap(&cluster);
    cluster
}

/// Returns a cluster of three in which only member 0 runs, and has never had a leader.
pub(crate) fn open_without_quorum(change: fn(usize, Config) -> Config) -> LocalCluster {
    let cluster = open_with(3, move |member, config| change(member, hasty(config)));
    for member in 0..3 {
        cluster.crash(member).wait().unwrap();
    }
    cluster.start(0).wait().unwrap();
    cluster
}

pub(crate) fn start_all(cluster: &LocalCluster, members: usize) {
    for member in 0..members {
        cluster.start(member).wait().unwrap();
    }
}

/// Waits until all running members vote, and the log has all entries of their starts.
pub(crate) fn wait_for_bootstrap(cluster: &LocalCluster) {
    match cluster.running()[..] {
        [only] => wait_for_voters(&cluster.at(only), 1),
        ref members => {
            cluster.settle(members.len());
        }
    }
}

/// Waits, assertions, and accessors that panic instead of returning an error.
pub(crate) trait ClusterChecks {
    fn at(&self, member: usize) -> Node;

    fn store_at(&self, member: usize) -> Store;

    fn id(&self, member: usize) -> NodeId;

    /// Returns the path of a file beside the directories of the members.
    fn path(&self, name: &str) -> PathBuf;

    /// Connects a new client to one of `members`.
    fn connect(&self, members: &[usize], name: &str, access: Access) -> Store;

    /// Returns the leader, and waits for one if necessary.
    fn leader(&self) -> usize;

    /// Returns the leader and the two followers of a cluster with three running members.
    fn roles(&self) -> [usize; 3];

    /// Returns the current list of the members.
    fn list(&self) -> MemberList;

    /// Waits until every running node lists `voters` members, all of them voters that have
    /// announced a boot, and until it is one of them. All have applied the last change then.
    fn settle(&self, voters: usize) -> MemberList;

    /// Waits until a member has applied every write that was acknowledged before this call.
    fn catch_up(&self, member: usize);

    /// Waits until all running members are at the same index, and returns their hashes (`INV-11`).
    fn hashes(&self) -> Vec<StateHash>;

    fn assert_equal_hashes(&self);

    /// Checks a condition again and again, for a state that no call waits for.
    fn wait_until(&self, goal: &str, is_reached: impl FnMut() -> bool);
}

impl ClusterChecks for LocalCluster {
    #[track_caller]
    fn at(&self, member: usize) -> Node {
        self.node(member).unwrap()
    }

    #[track_caller]
    fn store_at(&self, member: usize) -> Store {
        self.store(member).unwrap()
    }

    #[track_caller]
    fn id(&self, member: usize) -> NodeId {
        self.at(member).id()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir(0).with_file_name(name)
    }

    #[track_caller]
    fn connect(&self, members: &[usize], name: &str, access: Access) -> Store {
        connect(self.connector(members, name, access)).timeout(TIMEOUT).wait().unwrap()
    }

    #[track_caller]
    fn leader(&self) -> usize {
        self.wait_leader(TIMEOUT).wait().unwrap()
    }

    #[track_caller]
    fn roles(&self) -> [usize; 3] {
        let leader = self.leader();
        let mut members = self.running();
        members.sort_by_key(|member| *member != leader);
        members.try_into().unwrap()
    }

    #[track_caller]
    fn list(&self) -> MemberList {
        self.at(self.leader()).members().list().wait().unwrap()
    }

    #[track_caller]
    fn settle(&self, voters: usize) -> MemberList {
        for member in self.running() {
            wait_for_voters(&self.at(member), voters);
        }
        // This changes nothing, but waits for the last entry of the change before it.
        let leader = self.at(self.leader());
        succeed(|| leader.members().promote(leader.id()));
        for member in self.running() {
            succeed(|| self.at(member).members().list());
        }
        self.list()
    }

    #[track_caller]
    fn catch_up(&self, member: usize) {
        self.store_at(member).get("any").wait().unwrap();
    }

    #[track_caller]
    fn hashes(&self) -> Vec<StateHash> {
        let members = self.running();
        let mut hashes = Vec::new();
        self.wait_until("all members have applied the same entries", || {
            for member in &members {
                self.catch_up(*member);
            }
            hashes = members.iter().map(|member| self.at(*member).hash().wait().unwrap()).collect();
            hashes.iter().all(|hash| hash.applied == hashes[0].applied)
        });
        hashes
    }

    #[track_caller]
    fn assert_equal_hashes(&self) {
        let hashes = self.hashes();
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:#?}");
    }

    #[track_caller]
    fn wait_until(&self, goal: &str, mut is_reached: impl FnMut() -> bool) {
        poll_until(self, goal, &mut is_reached);
    }
}

#[track_caller]
fn poll_until(cluster: &LocalCluster, goal: &str, is_reached: &mut dyn FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !is_reached() {
        if Instant::now() > deadline {
            let statuses = cluster.running().into_iter().map(|member| cluster.at(member).status());
            panic!("timeout before {goal}: {:#?}", statuses.collect::<Vec<_>>());
        }
        thread::park_timeout(Duration::from_millis(1));
    }
}

/// Returns the result of a change. On a busy machine, members can respond so late that the leader
/// refuses a valid change, so this tries up to three times.
#[track_caller]
pub(crate) fn succeed<T>(call: impl Fn() -> Call<T>) -> T {
    for _ in 0..2 {
        match call().wait() {
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::NoQuorum) => {}
            result => return result.unwrap(),
        }
    }
    call().wait().unwrap()
}

/// Waits until the list of a node meets a condition, and returns it.
#[track_caller]
pub(crate) fn wait_for_list(node: &Node, is_wanted: impl Fn(&MemberList) -> bool) -> MemberList {
    let mut changes = node.members().watch();
    let mut last = None;
    loop {
        match changes.next_timeout(TIMEOUT) {
            Ok(Some(list)) if is_wanted(&list) => return list,
            Ok(Some(list)) => last = Some(list),
            other => panic!("{other:?}: {last:#?} {:#?}", node.status()),
        }
    }
}

/// Waits until a node lists `voters` members that all vote and have announced a boot, itself too.
#[track_caller]
fn wait_for_voters(node: &Node, voters: usize) {
    let is_settled =
        |member: &MemberInfo| member.role == MemberRole::Voter && member.version.is_some();
    wait_for_list(node, |list| {
        list.members.len() == voters
            && list.members.iter().all(is_settled)
            && list.get(node.id()).is_some()
    });
}

/// Returns the value of a key with a linearizable read.
pub(crate) fn value(store: &Store, key: impl Into<String>) -> Option<Vec<u8>> {
    store.get(key.into()).wait().unwrap().kv.map(|kv| kv.value().to_vec())
}

#[track_caller]
pub(crate) fn assert_says(error: &Error, text: &str) {
    assert!(error.to_string().contains(text), "{text:?} is not in {error:?}");
}
