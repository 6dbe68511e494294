//! How members bootstrap a cluster, join it, and return to it without their data.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

use quorate_etcd::proto::etcdserverpb as pb;
use quorate_tcp::internals::{ProcessSignal, TestProcess, reserve_address};

use super::availability::assert_skipped;
use super::harness::{
    MemberAddresses, READY, add_member, connect, http_get, initial_cluster, keys, list_members,
    own_and_leader, put, remove_member, start_cluster,
};
use super::scenarios::{join_scenarios, spawn, spawn_long};
use super::tls::{connect_tls, make_certificates, tls_flags};

const EXISTING: &str = "--initial-cluster-state existing";
const REMEDY: &str = "set initial-cluster-state to existing and list the running members";

#[test]
fn members_bootstrap_join_and_return() {
    join_scenarios([
        spawn(a_new_cluster_waits_for_all_members_unless_a_flag_lets_a_majority_begin),
        spawn(a_wiped_member_returns_with_unchanged_flags_and_a_new_id),
        spawn(a_member_that_was_never_added_fails),
        spawn_long(
            the_wiped_first_member_of_a_grown_cluster_bootstraps_nothing_in_the_state_existing,
        ),
        spawn_long(the_wiped_first_member_of_a_grown_cluster_fails_in_the_state_new),
        spawn_long(a_member_with_a_certificate_stops_a_sole_bootstrap_node),
        spawn_long(health_checks_and_stray_connections_do_not_stop_a_sole_bootstrap_node),
        spawn_long(a_member_that_a_cluster_refuses_is_not_advised_to_bootstrap_one),
        spawn_long(a_cluster_shrinks_below_the_number_of_its_initial_members),
        spawn_long(a_member_that_has_lost_its_log_returns_with_unchanged_flags),
        spawn_long(an_old_copy_heals_once_and_then_ends_the_process_with_its_cause),
    ]);
}

/// Checks that the cluster has exactly these members, as voters with their current ids and URLs.
pub async fn assert_members<'a>(members: impl IntoIterator<Item = &'a MemberAddresses>) {
    let mut expected = Vec::new();
    let mut listed = Vec::new();
    for member in members {
        let channel = connect(&member.client);
        expected.push(pb::Member {
            id: own_and_leader(&channel).await.0,
            name: member.name.to_owned(),
            peer_urls: vec![member.peer_url()],
            client_urls: vec![member.client_url()],
            is_learner: false,
        });
        listed = list_members(&channel).await;
    }
    expected.sort_by_key(|member| member.id);
    assert_eq!(listed, expected);
}

/// Adds the last of `members`, and starts it as `etcdctl member add` says.
async fn add(dir: &Path, members: &[MemberAddresses], through: &MemberAddresses) -> TestProcess {
    let new = members.last().unwrap();
    add_member(&connect(&through.client), new.peer_url(), false).await;
    new.start_ready(dir, &format!("{} {EXISTING}", initial_cluster(members))).0
}

/// Starts a sole bootstrap node without data, and checks that the members of its cluster stop it.
///
/// The bootstrap node listens for these members for a time that follows from its election timeout.
/// On a busy machine they can be late, so each attempt has a longer timeout.
fn assert_bootstrap_fails(member: &MemberAddresses, dir: &Path, flags: &str) {
    for timeout in [400, 3_000, 20_000] {
        let mut program = member.start(dir, &format!("{flags} --election-timeout {timeout}"));
        if program.wait_for_or_end("bootstrapped a cluster").is_none() {
            program.fails_with(REMEDY);
            return;
        }
        drop(program);
        member.wipe(dir);
    }
    panic!("{} has bootstrapped a second cluster", member.name);
}

/// BST-19, BST-20, BST-21.
async fn a_new_cluster_waits_for_all_members_unless_a_flag_lets_a_majority_begin() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, c] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster(members);
    let mut first = a.start(dir.path(), &list);
    let mut second = b.start(dir.path(), &list);
    first.wait_for("--bootstrap-with-majority");
    second.wait_for("--bootstrap-with-majority");
    assert_skipped(a).await;

    second.stop_with(ProcessSignal::Terminate);
    let flags = format!("{list} --bootstrap-with-majority");
    let (_second, channel) = b.start_ready(dir.path(), &flags);
    put(&channel, "a", 0).await;
    first.wait_for(READY);
    // The flag bootstraps nothing beside a cluster that responds.
    let (mut third, channel) = c.start_ready(dir.path(), &flags);
    assert_eq!((keys(&channel).await, third.count_lines("bootstrapped")), (vec!["a".into()], 0));
    assert_members(members).await;
}

/// MEM-38, MEM-43.
async fn a_wiped_member_returns_with_unchanged_flags_and_a_new_id() {
    let token = "--initial-cluster-token t";
    let (members, mut cluster) = start_cluster(["a", "b", "c"], token);
    let channel = connect(&members[0].client);
    put(&channel, "a", 0).await;
    let (old_id, _) = own_and_leader(&channel).await;
    cluster.kill("a");
    members[0].wipe(cluster.root());

    let flags = format!("{} {token}", initial_cluster(&members));
    let (_program, channel) = members[0].start_ready(cluster.root(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(&members).await;
    let (id, _) = own_and_leader(&channel).await;
    assert_ne!(id, old_id);
    let page = http_get(&members[0].client, "/metrics");
    let series = Vec::from_iter(page.lines().filter(|line| line.starts_with("etcd_server_id")));
    assert_eq!(series, [format!("etcd_server_id{{server_id=\"{id:x}\"}} 1")]);
}

/// MEM-43, CFG-13. The added members do not know the token.
async fn the_wiped_first_member_of_a_grown_cluster_bootstraps_nothing_in_the_state_existing() {
    let dir = tempfile::tempdir().unwrap();
    let token = "--initial-cluster-token t";
    let members @ [a, b, c] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let (first, channel) = a.start_ready(dir.path(), token);
    put(&channel, "a", 0).await;
    let others = [add(dir.path(), &members[..2], a).await, add(dir.path(), members, b).await];
    assert_members(members).await;
    drop(first);
    a.wipe(dir.path());
    a.start(dir.path(), &format!("{token} {EXISTING}")).fails_with("list the running members");

    for program in &others {
        program.signal(ProcessSignal::Suspend);
    }
    let flags =
        format!("{token} {EXISTING} {} --bootstrap-with-majority", initial_cluster(members));
    let mut first = a.start(dir.path(), &flags);
    first.wait_for("cannot join the cluster yet");
    assert_skipped(a).await;
    for program in &others {
        program.signal(ProcessSignal::Resume);
    }
    first.wait_for(READY);
    assert_eq!(
        (keys(&connect(&a.client)).await, first.count_lines("bootstrapped")),
        (vec!["a".into()], 0)
    );
    assert_members([a, b, c]).await;
}

/// BST-21.
async fn the_wiped_first_member_of_a_grown_cluster_fails_in_the_state_new() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, _] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([a]);
    let (first, channel) = a.start_ready(dir.path(), &list);
    put(&channel, "a", 0).await;
    let _others = [add(dir.path(), &members[..2], a).await, add(dir.path(), members, b).await];
    assert_members(members).await;
    drop(first);
    a.wipe(dir.path());
    assert_bootstrap_fails(a, dir.path(), &list);
    // A supervisor starts it again. The others now reach it at the second of its URLs.
    let urls = format!("--listen-peer-urls http://{},{}", reserve_address(), a.peer_url());
    assert_bootstrap_fails(a, dir.path(), &format!("{list} {urls}"));

    let flags = format!("{EXISTING} {}", initial_cluster(members));
    let (_first, channel) = a.start_ready(dir.path(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(members).await;
}

async fn a_member_with_a_certificate_stops_a_sole_bootstrap_node() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
    make_certificates(dir.path(), &[&a, &b]);
    let mut first = a.start(dir.path(), &tls_flags("a"));
    first.wait_for(READY);
    let channel = connect_tls(dir.path(), a.client_url(), "tls/ca", Some("tls/client"));
    add_member(&channel, b.peer_url(), false).await;
    let flags = format!("{} {EXISTING} {}", initial_cluster([&a, &b]), tls_flags("b"));
    let mut second = b.start(dir.path(), &flags);
    second.wait_for(READY);
    drop(first);
    a.wipe(dir.path());
    assert_bootstrap_fails(&a, dir.path(), &tls_flags("a"));
}

async fn health_checks_and_stray_connections_do_not_stop_a_sole_bootstrap_node() {
    let dir = tempfile::tempdir().unwrap();
    let start_and_send = |member: &MemberAddresses, flags: &str, messages: &[&[u8]]| {
        let mut program = member.start(dir.path(), flags);
        program.wait_for("listening for members of an existing cluster");
        for message in messages {
            let mut socket = TcpStream::connect(&member.peer).unwrap();
            socket.write_all(message).unwrap();
            // The member can reset the connection at any time.
            let _ = socket.shutdown(Shutdown::Write);
            let _ = socket.read_to_end(&mut Vec::new());
        }
        program
    };
    let plain = MemberAddresses::new("a", "http");
    let secure = MemberAddresses::new("b", "https");
    let hello = [&b"\x22\0\0\0quorate\x01\x01"[..], &[7; 24], &[0]].concat();
    start_and_send(&plain, "", &[b"", b"GET / HTTP/1.1\r\n\r\n", &[0; 64], &hello]).wait_for(READY);
    make_certificates(dir.path(), &[&secure]);
    start_and_send(&secure, &tls_flags("b"), &[b"", &hello]).wait_for(READY);
}

/// MEM-43.
async fn a_member_that_a_cluster_refuses_is_not_advised_to_bootstrap_one() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, _] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let mut first = a.start(dir.path(), "");
    first.wait_for(READY);
    let mut second = b.start(dir.path(), &initial_cluster(members));
    second.wait_for("was this member added with");
    let log = second.stop_with(ProcessSignal::Terminate);
    assert!(!log.contains("--bootstrap-with-majority"), "{log}");
}

async fn a_cluster_shrinks_below_the_number_of_its_initial_members() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let channel = connect(&members[0].client);
    for member in [&members[2], &members[1]] {
        let (id, _) = own_and_leader(&connect(&member.client)).await;
        remove_member(&channel, id).await;
        cluster.take(member.name).succeeds();
    }
    cluster.stop_with("a", ProcessSignal::Terminate);
    let (_program, channel) = members[0].start_ready(cluster.root(), &initial_cluster(&members));
    put(&channel, "a", 0).await;
    assert_members(&members[..1]).await;
}

/// MEM-43.
async fn a_member_that_was_never_added_fails() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let _first = a.start_ready(dir.path(), "");
    let timers = "--heartbeat-interval 10 --election-timeout 50";
    let flags = format!("{} {EXISTING} {timers}", initial_cluster([&a, &b]));
    b.start(dir.path(), &flags).fails_with(&format!("was {} added with", b.peer_url()));
    assert_members([&a]).await;
}

/// BST-22.
async fn a_member_that_has_lost_its_log_returns_with_unchanged_flags() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    put(&connect(&members[0].client), "a", 0).await;
    cluster.stop_with("c", ProcessSignal::Terminate);
    fs::remove_dir_all(cluster.root().join("c.etcd/member/wal")).unwrap();
    let (mut program, channel) = members[2].start_ready(cluster.root(), &initial_cluster(&members));
    assert!(program.wait_for("healed").contains("files of its wal_dir are missing"));
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(&members).await;
}

/// BST-22, BST-23.
async fn an_old_copy_heals_once_and_then_ends_the_process_with_its_cause() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let c = &members[2];
    let dir = &cluster.root().to_owned();
    let roll_back = |program: TestProcess| {
        program.stop_with(ProcessSignal::Terminate);
        let copy = Command::new("cp").args(["-R", "c.etcd", "copy"]).current_dir(dir).status();
        assert!(copy.unwrap().success());
        c.start_ready(dir, "").0.stop_with(ProcessSignal::Terminate);
        c.wipe(dir);
        fs::rename(dir.join("copy"), dir.join("c.etcd")).unwrap();
    };
    roll_back(cluster.take("c"));
    put(&connect(&members[0].client), "a", 0).await;

    // One other member reveals the old copy, but only both can give it a new id.
    cluster.stop_with("b", ProcessSignal::Terminate);
    let mut healing = c.start(dir, "");
    healing.wait_for("cannot use its data");
    healing.wait_for("listening for clients");
    assert_skipped(c).await;
    let _second = members[1].start_ready(dir, "");
    healing.wait_for(READY);
    assert_eq!(keys(&connect(&c.client)).await, ["a"]);
    assert_members(&members).await;

    roll_back(healing);
    c.start(dir, "").fails_with("quorate-etcd: the node has halted");
}
