//! The members of a group stay in its lists through outages.

use std::time::Duration;

use super::Scenario;
use quorate::{Access, Config};
use quorate_sim::selftest::workload::registry::Registry;
use quorate_sim::{Builder, Seed};

const SECOND: Duration = Duration::from_secs(1);

/// The lengths of the outages: around an election, the deadlines of the sessions, the timeouts of
/// the requests, and the largest step of the lease clock.
const OUTAGE_SECONDS: [u32; 13] = [1, 2, 3, 5, 7, 9, 11, 13, 15, 19, 23, 60, 300];

#[derive(Clone, Copy)]
enum OutageKind {
    /// Kills this many members, beginning with the followers.
    Kill(usize),
    Pause,
    Partition,
}

fn usual_timeouts(config: Config) -> Config {
    config.heartbeat_interval(SECOND / 10).election_timeout(SECOND)
}

/// Runs a member of the group on each node and on three clients. One client dies in the outage.
fn check_outages(kind: OutageKind) {
    for seconds in OUTAGE_SECONDS {
        let scenario = Scenario::of(Builder::new(Seed::new(seconds.into())).config(usual_timeouts));
        let cluster = &scenario.cluster;
        let nodes = [&scenario.others[0], &scenario.others[1], &scenario.leader];
        let registry = Registry::new(cluster, SECOND);
        for (node, client) in nodes.into_iter().zip(["one", "two", "mortal"]) {
            registry.add(node, scenario.store(node));
            registry.add(client, scenario.wait(cluster.connect(client, Access::all())).unwrap());
            scenario.run(SECOND * 3 / 2);
        }
        assert_eq!(registry.find_wrong_list(), None);

        let killed = if let OutageKind::Kill(count) = kind { &nodes[..count] } else { &[] };
        for node in nodes {
            match kind {
                OutageKind::Kill(_) if killed.contains(&node) => {
                    cluster.crash(node).unwrap();
                    registry.mark_dead(node);
                }
                OutageKind::Kill(_) => {}
                OutageKind::Pause => cluster.pause(node, SECOND * seconds).unwrap(),
                OutageKind::Partition => cluster.isolate(node).unwrap(),
            }
        }
        cluster.crash_client("mortal").unwrap();
        registry.mark_dead("mortal");
        registry.begin_outage();
        scenario.run(SECOND * seconds);
        cluster.end_faults();

        let has_quorum =
            cluster.run_until(SECOND * 10, |_| registry.quorum_returned_at().is_some());
        assert!(has_quorum.unwrap());
        scenario.run(registry.ttl() + SECOND);
        assert_eq!(registry.find_missed(registry.ttl()), None, "an outage of {seconds} s");
        assert_eq!(registry.find_wrong_list(), None, "an outage of {seconds} s");
    }
}

/// REC-98, REC-99
#[test]
fn only_the_dead_leave_a_group_when_a_majority_is_killed() {
    check_outages(OutageKind::Kill(2));
}

/// REC-98, REC-99
#[test]
fn only_the_dead_leave_a_group_when_all_nodes_are_killed() {
    check_outages(OutageKind::Kill(3));
}

/// REC-98, REC-99
#[test]
fn only_the_dead_leave_a_group_when_all_nodes_freeze() {
    check_outages(OutageKind::Pause);
}

/// REC-98, REC-99
#[test]
fn only_the_dead_leave_a_group_when_all_nodes_are_cut_off() {
    check_outages(OutageKind::Partition);
}

/// REC-98, SEL-25: Some clients begin an attempt at the silent node just before the quorum returns.
#[test]
fn a_node_that_stays_silent_after_an_outage_costs_no_registration() {
    for seconds in 16..24 {
        let scenario = Scenario::of(Builder::new(Seed::new(7)).config(usual_timeouts));
        let cluster = &scenario.cluster;
        let registry = Registry::new(cluster, SECOND);
        for node in cluster.names() {
            let client = format!("client-{node}");
            registry.add(&client, scenario.client(&client, &node));
        }
        scenario.run(SECOND);
        for node in cluster.names() {
            let length = if node == scenario.others[0] { 100 } else { seconds };
            cluster.pause(&node, SECOND * length).unwrap();
        }
        registry.begin_outage();
        scenario.run(SECOND * seconds + registry.ttl() * 2);
        assert_eq!(registry.find_missed(registry.ttl() * 2), None, "an outage of {seconds} s");
        assert_eq!(registry.find_wrong_list(), None, "an outage of {seconds} s");
    }
}
