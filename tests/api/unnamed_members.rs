//! Members that the cluster knows only by their addresses when they are invited.

use quorate::members::MemberRole;

use super::cluster::value;
use super::routed::{RoutedCluster, assert_says, succeed, wait_for_halt, wait_for_list};

#[test]
fn mem_32_a_member_gets_its_name_when_it_starts() {
    let mut cluster = RoutedCluster::found(&["a"]);
    let members = cluster.members("a");
    let [first, second] = ["x:1", "y:1"].map(|address| succeed(|| members.invite("", address)));
    assert_eq!(cluster.list().get(first.id()).unwrap().name, "");
    let error = cluster.config("a").invitation(first.clone()).validate().unwrap_err();
    assert_says(&error, "has this name");

    cluster.start_invited("b", &first);
    let list = wait_for_list(cluster.node("a"), |list| {
        list.get(first.id()).is_some_and(|member| member.role == MemberRole::Voter)
    });
    assert_eq!(list.get(first.id()).unwrap().name, "b");

    // The second invitation is older than the name "b", so only the leader can reject it.
    let config = quorate::Config::new("b", cluster.path("c")).invitation(second.clone());
    cluster.start_at("c", "y:1", config);
    assert_says(&wait_for_halt(cluster.node("c")), "another member has this name");
    cluster.wipe("c");
    cluster.start_invited("c", &second);
    assert_eq!(cluster.settle(3).named("c").unwrap().id, second.id());
}

#[test]
fn mem_33_a_node_without_data_finds_its_member_by_its_address() {
    let mut cluster = RoutedCluster::found(&["a", "b", "c"]);
    cluster.store("a").put("key", "value").wait().unwrap();
    let (inbox, old) = (cluster.network.inbox("a:1"), cluster.id("c"));
    assert_eq!(inbox.invitation("d:1"), None);
    let invited = succeed(|| cluster.members("a").invite_learner("", "d:1"));
    assert_eq!(inbox.invitation("d:1").unwrap().id(), invited.id());
    succeed(|| cluster.members("a").remove(invited.id()));

    cluster.wipe("c");
    let invitation = inbox.invitation("c:1").unwrap();
    assert_eq!((invitation.id(), invitation.name()), (old, "c"));
    cluster.start("c", cluster.config("c").invitation(invitation).rejoin(true));
    wait_for_list(cluster.node("a"), |list| list.get(old).is_none());
    assert_eq!(value(&cluster.store("c"), "key").unwrap(), b"value");
    assert_eq!(inbox.invitation("c:1").unwrap().id(), cluster.id("c"));
    cluster.stop("a");
    assert_eq!(inbox.invitation("c:1"), None);
}
