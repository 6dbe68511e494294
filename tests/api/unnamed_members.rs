//! Members that the cluster knows only by their addresses when they are invited.

use quorate::members::MemberRole;

use super::directories::assert_no_data;
use super::routed::{RoutedCluster, succeed, wait_for_list};

/// MEM-32
#[test]
fn a_member_gets_its_name_when_it_starts() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let members = cluster.members("a");
    let [first, second] = ["x:1", "y:1"].map(|address| succeed(|| members.invite("", address)));
    assert_eq!(cluster.list().get(first).unwrap().name, "");

    cluster.start_replica_at("b", "x:1");
    let list = wait_for_list(cluster.node("a"), |list| {
        list.get(first).is_some_and(|member| member.role == MemberRole::Voter)
    });
    assert_eq!(list.get(first).unwrap().name, "b");

    let config = quorate::Config::new("b", cluster.path("c")).address("y:1").seeds(["a:1"]);
    cluster.start_at("c", "y:1", config);
    cluster.wait_for_obstacle("c", "has the name \"b\" already");
    assert_no_data(&cluster.path("c"));
    cluster.stop("c");
    cluster.start_replica_at("c", "y:1");
    assert_eq!(cluster.settle(3).named("c").unwrap().id, second);
}
