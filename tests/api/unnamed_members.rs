//! Members that the cluster knows only by their addresses when they are invited.

use quorate::Config;
use quorate::members::MemberRole;

use super::cluster::{ClusterChecks, quick, succeed, wait_for_list};
use super::directories::assert_no_data;
use super::replicas::{bootstrap, wait_for_obstacle};

/// MEM-32
#[test]
fn a_member_gets_its_name_when_it_starts() {
    let cluster = bootstrap(1);
    let members = cluster.at(0).members();
    succeed(|| members.set_voters(2));
    let [first, second] = ["x:1", "y:1"].map(|address| succeed(|| members.invite("", address)));
    assert_eq!(cluster.list().get(first).unwrap().name, "");

    cluster.start_with(1, cluster.config(1).address("x:1")).wait().unwrap();
    let list = wait_for_list(&cluster.at(0), |list| {
        list.get(first).is_some_and(|member| member.role == MemberRole::Voter)
    });
    assert_eq!(list.get(first).unwrap().name, "m1");

    let config = quick(Config::new("m1", cluster.dir(2))).address("y:1").seeds(["m0:1"]);
    cluster.start_with(2, config).wait().unwrap();
    wait_for_obstacle(&cluster, 2, "has the name \"m1\" already");
    assert_no_data(&cluster.dir(2));
    succeed(|| members.set_voters(3));
    cluster.crash(2).wait().unwrap();
    cluster.start_with(2, cluster.config(2).address("y:1")).wait().unwrap();
    assert_eq!(cluster.settle(3).named("m2").unwrap().id, second);
}
