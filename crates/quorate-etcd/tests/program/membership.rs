//! How members found a cluster, join it, and return to it without their data.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

use quorate_etcd::proto::etcdserverpb::{self as pb, cluster_client::ClusterClient};
use rustix::process::Signal;

use crate::availability::{assert_skipped, start_cluster};
use crate::cluster::own_and_leader;
use crate::process::{
    MemberAddresses, Program, READY, connect, free_address, http_get, initial_cluster, keys, put,
};
use crate::single::{connect_tls, make_certificates, tls_flags};

const EXISTING: &str = "--initial-cluster-state existing";
const REMEDY: &str = "set initial-cluster-state to existing and list the running members";

/// Checks that the cluster has exactly these members, as voters with their current ids and URLs.
pub async fn assert_members<'a>(members: impl IntoIterator<Item = &'a MemberAddresses>) {
    let (mut expected, mut listed) = (Vec::new(), Vec::new());
    for member in members {
        let channel = connect(&member.client);
        expected.push(pb::Member {
            id: own_and_leader(&channel).await.0,
            name: member.name.to_owned(),
            peer_urls: vec![member.peer_url()],
            client_urls: vec![member.client_url()],
            is_learner: false,
        });
        let request = pb::MemberListRequest { linearizable: true };
        listed =
            ClusterClient::new(channel).member_list(request).await.unwrap().into_inner().members;
    }
    expected.sort_by_key(|member| member.id);
    assert_eq!(listed, expected);
}

pub fn wipe(dir: &Path, member: &MemberAddresses) {
    fs::remove_dir_all(dir.join(format!("{}.etcd", member.name))).unwrap();
}

/// Adds the last of `members`, and starts it as `etcdctl member add` says.
async fn add(dir: &Path, members: &[MemberAddresses], through: &MemberAddresses) -> Program {
    let new = members.last().unwrap();
    let request = pb::MemberAddRequest { peer_urls: vec![new.peer_url()], is_learner: false };
    ClusterClient::new(connect(&through.client)).member_add(request).await.unwrap();
    new.start_ready(dir, &format!("{} {EXISTING}", initial_cluster(members))).0
}

/// BST-19, BST-20, BST-21.
#[tokio::test]
async fn a_new_cluster_waits_for_all_members_unless_a_flag_lets_a_majority_begin() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, c] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster(members);
    let (mut first, mut second) = (a.start(dir.path(), &list), b.start(dir.path(), &list));
    first.wait_for("--found-with-majority");
    second.wait_for("--found-with-majority");
    assert_skipped(a).await;

    second.stop(Signal::TERM);
    let flags = format!("{list} --found-with-majority");
    let (_second, channel) = b.start_ready(dir.path(), &flags);
    put(&channel, "a", 0).await;
    first.wait_for(READY);
    // The flag founds nothing beside a cluster that responds.
    let (third, channel) = c.start_ready(dir.path(), &flags);
    assert_eq!((keys(&channel).await, third.count_lines("founded")), (vec!["a".into()], 0));
    assert_members(members).await;
}

/// MEM-38, MEM-43.
#[tokio::test]
async fn a_wiped_member_returns_with_unchanged_flags_and_a_new_id() {
    let (dir, token) = (tempfile::tempdir().unwrap(), "--initial-cluster-token t");
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], token);
    let channel = connect(&members[0].client);
    put(&channel, "a", 0).await;
    let (old_id, _) = own_and_leader(&channel).await;
    drop(programs.remove(0));
    wipe(dir.path(), &members[0]);

    let flags = format!("{} {token}", initial_cluster(&members));
    let (_program, channel) = members[0].start_ready(dir.path(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(&members).await;
    let (id, _) = own_and_leader(&channel).await;
    assert_ne!(id, old_id);
    let page = http_get(&members[0].client, "/metrics");
    let series = Vec::from_iter(page.lines().filter(|line| line.starts_with("etcd_server_id")));
    assert_eq!(series, [format!("etcd_server_id{{server_id=\"{id:x}\"}} 1")]);
}

/// MEM-43, CFG-13. The added members do not know the token.
#[tokio::test]
async fn the_wiped_first_member_of_a_grown_cluster_founds_nothing_in_the_state_existing() {
    let (dir, token) = (tempfile::tempdir().unwrap(), "--initial-cluster-token t");
    let members @ [a, b, c] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let (first, channel) = a.start_ready(dir.path(), token);
    put(&channel, "a", 0).await;
    let others = [add(dir.path(), &members[..2], a).await, add(dir.path(), members, b).await];
    assert_members(members).await;
    drop(first);
    wipe(dir.path(), a);
    a.start(dir.path(), &format!("{token} {EXISTING}")).fails_with("list the running members");

    others.iter().for_each(|program| program.signal(Signal::STOP));
    let flags = format!("{token} {EXISTING} {} --found-with-majority", initial_cluster(members));
    let mut first = a.start(dir.path(), &flags);
    first.wait_for("cannot join the cluster yet");
    assert_skipped(a).await;
    others.iter().for_each(|program| program.signal(Signal::CONT));
    first.wait_for(READY);
    assert_eq!(
        (keys(&connect(&a.client)).await, first.count_lines("founded")),
        (vec!["a".into()], 0)
    );
    assert_members([a, b, c]).await;
}

/// BST-21.
#[tokio::test]
async fn the_wiped_first_member_of_a_grown_cluster_fails_in_the_state_new() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, _] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([a]);
    let (first, channel) = a.start_ready(dir.path(), &list);
    put(&channel, "a", 0).await;
    let _others = [add(dir.path(), &members[..2], a).await, add(dir.path(), members, b).await];
    assert_members(members).await;
    drop(first);
    wipe(dir.path(), a);
    a.start(dir.path(), &list).fails_with(REMEDY);
    // A supervisor starts it again. The others now reach it at the second of its URLs.
    let urls = format!("--listen-peer-urls http://{},{}", free_address(), a.peer_url());
    a.start(dir.path(), &format!("{list} {urls}")).fails_with(REMEDY);

    let flags = format!("{EXISTING} {}", initial_cluster(members));
    let (_first, channel) = a.start_ready(dir.path(), &flags);
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(members).await;
}

#[tokio::test]
async fn a_member_with_a_certificate_stops_a_sole_founder() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
    make_certificates(dir.path(), &[&a, &b]);
    let mut first = a.start(dir.path(), &tls_flags("a"));
    first.wait_for(READY);
    let channel = connect_tls(dir.path(), a.client_url(), "tls/ca", Some("tls/client"));
    let request = pb::MemberAddRequest { peer_urls: vec![b.peer_url()], is_learner: false };
    ClusterClient::new(channel).member_add(request).await.unwrap();
    let flags = format!("{} {EXISTING} {}", initial_cluster([&a, &b]), tls_flags("b"));
    let mut second = b.start(dir.path(), &flags);
    second.wait_for(READY);
    drop(first);
    wipe(dir.path(), &a);
    a.start(dir.path(), &tls_flags("a")).fails_with(REMEDY);
}

#[test]
fn health_checks_and_stray_connections_do_not_stop_a_sole_founder() {
    let dir = tempfile::tempdir().unwrap();
    let start_and_send = |member: &MemberAddresses, flags: &str, messages: &[&[u8]]| {
        let mut program = member.start(dir.path(), flags);
        program.wait_for("listening for members of an existing cluster");
        for message in messages {
            let mut socket = TcpStream::connect(&member.peer).unwrap();
            socket.write_all(message).unwrap();
            // The member can reset the connection at any time.
            drop((socket.shutdown(Shutdown::Write), socket.read_to_end(&mut Vec::new())));
        }
        program
    };
    let (plain, secure) = (MemberAddresses::new("a", "http"), MemberAddresses::new("b", "https"));
    let hello = [&b"\x22\0\0\0quorate\x01\x01"[..], &[7; 24], &[0]].concat();
    start_and_send(&plain, "", &[b"", b"GET / HTTP/1.1\r\n\r\n", &[0; 64], &hello]).wait_for(READY);
    make_certificates(dir.path(), &[&secure]);
    start_and_send(&secure, &tls_flags("b"), &[b"", &hello]).wait_for(READY);
}

/// MEM-43.
#[test]
fn a_member_that_a_cluster_refuses_is_not_advised_to_found_one() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b, _] = &["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let mut first = a.start(dir.path(), "");
    first.wait_for(READY);
    let mut second = b.start(dir.path(), &initial_cluster(members));
    second.wait_for("was this member added with");
    second.signal(Signal::TERM);
    let (_, log) = second.wait();
    assert!(!log.contains("--found-with-majority"), "{log}");
}

#[tokio::test]
async fn a_cluster_shrinks_below_the_number_of_its_founders() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let channel = connect(&members[0].client);
    for member in [&members[2], &members[1]] {
        let (id, _) = own_and_leader(&connect(&member.client)).await;
        let request = pb::MemberRemoveRequest { id };
        ClusterClient::new(channel.clone()).member_remove(request).await.unwrap();
        programs.pop().unwrap().succeeds();
    }
    programs.pop().unwrap().stop(Signal::TERM);
    let (_program, channel) = members[0].start_ready(dir.path(), &initial_cluster(&members));
    put(&channel, "a", 0).await;
    assert_members(&members[..1]).await;
}

/// MEM-43.
#[tokio::test]
async fn a_member_that_was_never_added_fails() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let _first = a.start_ready(dir.path(), "");
    let timers = "--heartbeat-interval 20 --election-timeout 100";
    let flags = format!("{} {EXISTING} {timers}", initial_cluster([&a, &b]));
    b.start(dir.path(), &flags).fails_with(&format!("was {} added with", b.peer_url()));
    assert_members([&a]).await;
}

/// BST-22.
#[tokio::test]
async fn a_member_that_has_lost_its_log_returns_with_unchanged_flags() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    put(&connect(&members[0].client), "a", 0).await;
    programs.pop().unwrap().stop(Signal::TERM);
    fs::remove_dir_all(dir.path().join("c.etcd/member/wal")).unwrap();
    let (mut program, channel) = members[2].start_ready(dir.path(), &initial_cluster(&members));
    assert!(program.wait_for("healed").contains("damaged"));
    assert_eq!(keys(&channel).await, ["a"]);
    assert_members(&members).await;
}

/// BST-22, BST-23.
#[tokio::test]
async fn an_old_copy_heals_once_and_then_ends_the_process_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let c = &members[2];
    let roll_back = |program: Program| {
        program.stop(Signal::TERM);
        let copy = Command::new("cp").args(["-R", "c.etcd", "copy"]).current_dir(&dir).status();
        assert!(copy.unwrap().success());
        c.start_ready(dir.path(), "").0.stop(Signal::TERM);
        wipe(dir.path(), c);
        fs::rename(dir.path().join("copy"), dir.path().join("c.etcd")).unwrap();
    };
    roll_back(programs.pop().unwrap());
    put(&connect(&members[0].client), "a", 0).await;

    // One other member reveals the old copy, but only both can give it a new id.
    programs.pop().unwrap().stop(Signal::TERM);
    let mut healing = c.start(dir.path(), "");
    healing.wait_for("cannot use its data");
    healing.wait_for("listening for clients");
    assert_skipped(c).await;
    let _second = members[1].start_ready(dir.path(), "");
    healing.wait_for(READY);
    assert_eq!(keys(&connect(&c.client)).await, ["a"]);
    assert_members(&members).await;

    roll_back(healing);
    c.start(dir.path(), "").fails_with("quorate-etcd: the node has halted");
}
