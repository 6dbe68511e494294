//! Settings and waits for clusters whose members come, go and move.
//!
//! Their addresses differ from their names, and only a call bootstraps them.

use std::time::Duration;

use quorate::members::{MemberInfo, MemberList};
use quorate::{Config, Error, ErrorKind, LocalCluster, Node, NodeId};
use tracing::Level;

use super::cluster::{ClusterChecks, TIMEOUT, prepare, quick, start_all, succeed};
use super::log_events;

pub(crate) fn name(member: usize) -> String {
    format!("m{member}")
}

/// Returns the usual address of a member.
pub(crate) fn address(member: usize) -> String {
    format!("m{member}:1")
}

/// Creates a cluster without starting a node. The initial members are the seeds of all replicas.
pub(crate) fn unbootstrapped(initial_members: usize) -> LocalCluster {
    unbootstrapped_with(initial_members, |config| config)
}

fn unbootstrapped_with(initial_members: usize, change: fn(Config) -> Config) -> LocalCluster {
    log_events::record();
    prepare(initial_members, move |member, config| {
        let config = config.address(address(member)).seeds((0..initial_members).map(address));
        change(config.bootstrap_if_all_empty(false))
    })
}

/// Bootstraps a cluster on member 0, and waits until all initial members have announced their
/// boots.
pub(crate) fn bootstrap(initial_members: usize) -> LocalCluster {
    bootstrap_with(initial_members, |config| config)
}

pub(crate) fn bootstrap_with(initial_members: usize, change: fn(Config) -> Config) -> LocalCluster {
    let cluster = unbootstrapped_with(initial_members, change);
    start_all(&cluster, initial_members);
    cluster.at(0).bootstrap().wait().unwrap();
    cluster.settle(initial_members);
    cluster
}

/// Bootstraps three members that start no election during a short outage or a stall of the machine.
pub(crate) fn patient_cluster() -> LocalCluster {
    bootstrap_with(3, |config| config.election_timeout(Duration::from_secs(2)))
}

/// Returns settings without an address and seeds.
pub(crate) fn bare_config(cluster: &LocalCluster, member: usize) -> Config {
    quick(Config::new(name(member), cluster.dir(member)))
}

/// Starts another replica, waits until it votes, and returns its id.
pub(crate) fn add_voter(cluster: &LocalCluster) -> NodeId {
    let members = cluster.at(cluster.leader()).members();
    let voters = cluster.running().len() + 1;
    succeed(|| members.set_voters(voters));
    let member = cluster.add().wait().unwrap();
    cluster.settle(cluster.running().len());
    cluster.id(member)
}

/// Waits until the obstacle in the status of a member contains a text, and returns the obstacle.
#[track_caller]
pub(crate) fn wait_for_obstacle(cluster: &LocalCluster, member: usize, text: &str) -> String {
    let mut obstacle = String::new();
    cluster.wait_until(&format!("member {member} reports {text:?}"), || {
        obstacle = cluster.at(member).status().obstacle.unwrap_or_default();
        obstacle.contains(text)
    });
    obstacle
}

/// Waits until a member has logged a warning that contains a text.
#[track_caller]
pub(crate) fn wait_for_warning(cluster: &LocalCluster, member: usize, text: &str) {
    let goal = format!("member {member} logs {text:?}");
    cluster.wait_until(&goal, || warnings(cluster, member, text) > 0);
}

/// Returns how many warnings of a member contain a text.
///
/// Nodes that know no cluster share their events with their namesakes in other tests.
pub(crate) fn warnings(cluster: &LocalCluster, member: usize, text: &str) -> usize {
    let events = log_events::logged(&cluster.at(member), Level::WARN);
    events.iter().filter(|event| event.contains(text)).count()
}

/// Waits until a node halts, and returns the error of its calls.
#[track_caller]
pub(crate) fn wait_for_halt(node: &Node) -> Error {
    let mut changes = node.members().watch();
    loop {
        let next = changes.next_timeout(TIMEOUT).transpose();
        if let Err(end) = next.unwrap_or_else(|| panic!("no halt: {:#?}", node.status())) {
            let error = Error::from(end);
            assert_eq!(error.kind(), ErrorKind::Halted, "{error}: {:#?}", node.status());
            return error;
        }
    }
}

/// Returns the replicated part of a list, without the measurements of the leader.
pub(crate) fn summary(list: &MemberList) -> String {
    let line = |member: &MemberInfo| {
        format!(
            "{} {} at {}: {}, replaces {:?}\n",
            member.id, member.name, member.address, member.role, member.replaces
        )
    };
    format!("{}version {}", list.members.iter().map(line).collect::<String>(), list.version)
}
