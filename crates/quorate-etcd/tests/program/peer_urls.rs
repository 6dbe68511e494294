//! `member update` in the order of etcd, and the change from http to https while the cluster runs.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use rustix::process::Signal;
use tokio::task::JoinHandle;

use crate::availability::{start_cluster, wait_until};
use crate::cluster::own_and_leader;
use crate::membership::{assert_members, wipe};
use crate::process::{
    MemberAddresses, PATIENCE, Program, READY, connect, free_address, initial_cluster, keys, put,
};
use crate::single::make_certificates;

const MOVED: &str = "a member has moved to its new peer URLs";

async fn id_of(member: &MemberAddresses) -> u64 {
    own_and_leader(&connect(&member.client)).await.0
}

/// Updates a member, and checks that the response lists only the new URL.
async fn update(through: &MemberAddresses, id: u64, url: &str) {
    let request = pb::MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] };
    let response = ClusterClient::new(connect(&through.client)).member_update(request).await;
    let members = response.unwrap().into_inner().members;
    assert_eq!(members.iter().find(|member| member.id == id).unwrap().peer_urls, [url]);
}

/// Starts a member that listens on `urls`. All `initial-` flags still have its first peer URL.
fn start_at(dir: &Path, member: &MemberAddresses, urls: &str, flags: &str) -> Program {
    member.start(dir, &format!("{flags} --listen-peer-urls {urls}"))
}

/// Waits until one of the programs has removed the former URLs of the member with this URL.
async fn wait_for_move(programs: &mut [Program], url: &str) {
    wait_until(async || programs.iter_mut().any(|it| it.has_line_now(&[MOVED, url]))).await;
}

/// Updates all members, and then restarts one after the other at its new URL.
async fn move_all_members<const N: usize>(names: [&'static str; N]) {
    let dir = tempfile::tempdir().unwrap();
    let (mut members, mut programs) = start_cluster(dir.path(), names, "");
    let old_flags = format!("{} --initial-cluster-token other", initial_cluster(&members));
    let addresses = names.map(|_| free_address());
    for (member, address) in members.iter().zip(&addresses) {
        update(member, id_of(member).await, &format!("http://{address}")).await;
    }
    for (member, address) in members.iter().zip(&addresses) {
        put(&connect(&member.client), member.name, 0).await;
        let url = format!("http://{address}");
        programs.remove(0).stop(Signal::TERM);
        programs.push(start_at(dir.path(), member, &url, &old_flags));
        programs[N - 1].wait_for(READY);
        if N > 1 {
            wait_for_move(&mut programs, &url).await;
        }
    }
    programs.drain(..).for_each(|program| program.stop(Signal::TERM));
    for (member, address) in members.iter().zip(&addresses) {
        programs.push(start_at(dir.path(), member, &format!("http://{address}"), &old_flags));
    }
    programs.iter_mut().for_each(|program| drop(program.wait_for(READY)));
    members.iter_mut().zip(addresses).for_each(|(member, address)| member.peer = address);
    assert_members(&members).await;
    assert_eq!(keys(&connect(&members[0].client)).await, names);
}

#[tokio::test]
async fn a_single_member_moves_after_its_update() {
    move_all_members(["a"]).await;
}

#[tokio::test]
async fn both_members_of_two_move_after_their_updates() {
    move_all_members(["a", "b"]).await;
}

#[tokio::test]
async fn a_member_that_the_quorum_needs_can_be_forced_to_move() {
    let dir = tempfile::tempdir().unwrap();
    let (mut members, mut programs) = start_cluster(dir.path(), ["a", "b"], "");
    programs.pop().unwrap().stop(Signal::TERM);
    members[1].peer = free_address();
    let mut ignored = members[1].start(dir.path(), "");
    ignored.wait_for("without a quorum with force-peer-urls");
    ignored.stop(Signal::TERM);
    let _moved = members[1].start_ready(dir.path(), "--force-peer-urls");
    assert_members(&members).await;
}

#[tokio::test]
async fn wrong_urls_for_all_members_cost_no_quorum_and_can_be_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b"], "");
    for member in members.iter().chain(&members) {
        update(member, id_of(member).await, &format!("http://{}", free_address())).await;
    }
    programs[0].wait_for("does not answer at its new peer URLs yet");
    programs.drain(..).for_each(|program| program.stop(Signal::TERM));
    programs.extend(members.iter().map(|member| member.start(dir.path(), "")));
    programs.iter_mut().for_each(|program| drop(program.wait_for(READY)));
    for member in &members {
        update(member, id_of(member).await, &member.peer_url()).await;
        wait_for_move(&mut programs, &member.peer_url()).await;
    }
    assert_members(&members).await;
}

#[tokio::test]
async fn a_member_that_is_down_moves_and_then_returns_without_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let (mut members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let (id, address) = (id_of(&members[2]).await, free_address());
    programs.pop().unwrap().stop(Signal::TERM);
    let url = format!("http://{address}");
    update(&members[0], id, &url).await;
    let mut moved = start_at(dir.path(), &members[2], &url, &initial_cluster(&members));
    moved.wait_for(READY);
    wait_for_move(&mut programs, &url).await;

    // This works only if the address no longer contains the former URL.
    drop(moved);
    members[2].peer = address;
    wipe(dir.path(), &members[2]);
    let _new = members[2].start_ready(dir.path(), &initial_cluster(&members));
    assert_members(&members).await;
}

#[tokio::test]
async fn the_url_of_an_added_member_can_be_corrected_before_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b] = &["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let (_first, channel) = a.start_ready(dir.path(), "");
    let request = pb::MemberAddRequest { peer_urls: vec!["unix://b:1".into()], is_learner: false };
    let added = ClusterClient::new(channel).member_add(request).await.unwrap();
    update(a, added.into_inner().member.unwrap().id, &b.peer_url()).await;
    let flags = format!("{} --initial-cluster-state existing", initial_cluster(members));
    let _second = b.start_ready(dir.path(), &flags);
    assert_members(members).await;
}

#[tokio::test]
async fn a_member_keeps_the_token_of_its_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b] = &["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    a.start_ready(dir.path(), "--initial-cluster-token old").0.stop(Signal::TERM);
    let _first = a.start_ready(dir.path(), "--initial-cluster-token new");
    let flags = format!("{} --initial-cluster-token new", initial_cluster(members));
    assert!(b.start(dir.path(), &flags).wait_for("lead to another cluster").contains("old"));
}

/// Writes new keys through all members in turn.
struct WriteLoad {
    count: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
    /// Returns the acknowledged keys.
    task: JoinHandle<BTreeSet<String>>,
}

impl WriteLoad {
    fn start(members: &[MemberAddresses]) -> Self {
        let channels = Vec::from_iter(members.iter().map(|member| connect(&member.client)));
        let (count, is_stopped) = (Arc::<AtomicUsize>::default(), Arc::<AtomicBool>::default());
        let (counter, stop) = (Arc::clone(&count), Arc::clone(&is_stopped));
        let task = tokio::spawn(async move {
            let mut acknowledged = BTreeSet::new();
            for (number, channel) in channels.iter().cycle().enumerate() {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("load/{number}");
                let request = pb::PutRequest { key: key.clone().into(), ..Default::default() };
                if KvClient::new(channel.clone()).put(request).await.is_ok() {
                    acknowledged.insert(key);
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            }
            acknowledged
        });
        Self { count, is_stopped, task }
    }

    /// Waits for more acknowledgements. Without a quorum they never come, because the test waits.
    async fn assert_progress(&self) {
        let target = self.count.load(Ordering::Relaxed) + 6;
        wait_until(async || self.count.load(Ordering::Relaxed) >= target).await;
    }

    /// Stops the writes, and checks that each member has all acknowledged ones.
    async fn assert_nothing_lost(self, members: &[MemberAddresses]) {
        self.is_stopped.store(true, Ordering::Relaxed);
        let acknowledged = self.task.await.unwrap();
        for member in members {
            let stored = BTreeSet::from_iter(keys(&connect(&member.client)).await);
            assert!(acknowledged.iter().all(|key| stored.contains(key.as_bytes())));
        }
    }
}

fn peer_tls_flags(name: &str) -> String {
    format!(
        "--peer-cert-file tls/{name}-peer.pem --peer-key-file tls/{name}-peer.key \
         --peer-trusted-ca-file tls/peer-ca.pem --peer-client-cert-auth"
    )
}

/// Sends the hello of a member of some other cluster in plain text, and returns the response.
fn greet_in_plain_text(address: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(&[&b"\x22\0\0\0quorate\x01\x01"[..], &[7; 24], &[0]].concat()).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

/// First each member gets its certificate. Then each is updated, and restarts with an https URL.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn peer_tls_is_turned_on_member_by_member_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    make_certificates(dir.path(), &members.each_ref());
    let (list, load) = (initial_cluster(&members), WriteLoad::start(&members));
    let restart = async |programs: &mut Vec<Program>, member: &MemberAddresses, urls: &str| {
        load.assert_progress().await;
        programs.remove(0).stop(Signal::TERM);
        load.assert_progress().await;
        let flags = format!("{list} {}", peer_tls_flags(member.name));
        programs.push(start_at(dir.path(), member, urls, &flags));
        programs[2].wait_for(READY);
    };
    for member in &members {
        restart(&mut programs, member, &member.peer_url()).await;
        programs[2].wait_for("members need no certificate");
    }
    // The last member keeps a listener for plain text, at another port.
    let leftover = free_address();
    for member in &members {
        let url = format!("https://{}", member.peer);
        update(member, id_of(member).await, &url).await;
        let urls =
            if member.name == "c" { format!("{url},http://{leftover}") } else { url.clone() };
        assert!(greet_in_plain_text(&member.peer).contains("is in cluster"));
        restart(&mut programs, member, &urls).await;
        wait_for_move(&mut programs, &url).await;
        assert!(!greet_in_plain_text(&member.peer).contains("cluster"));
    }
    load.assert_progress().await;
    load.assert_nothing_lost(&members).await;
    assert!(greet_in_plain_text(&leftover).contains("this member accepts only TLS"));
}

#[tokio::test]
async fn a_cluster_begins_with_urls_of_all_four_schemes() {
    let dir = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    make_certificates(dir.path(), &members.each_ref());
    let urls = [
        format!("http://{},https://{}", members[0].peer, free_address()),
        "unix://b:2380".to_owned(),
        format!("unixs://{}/c.sock", dir.path().display()),
    ];
    let entries = members
        .iter()
        .zip(&urls)
        .flat_map(|(member, urls)| urls.split(',').map(|url| format!("{}={url}", member.name)));
    let list = format!("--initial-cluster {}", Vec::from_iter(entries).join(","));
    let mut programs = Vec::from_iter(members.iter().zip(&urls).map(|(member, urls)| {
        let tls = peer_tls_flags(member.name);
        let flags = format!("{list} {tls} --initial-advertise-peer-urls {urls}");
        start_at(dir.path(), member, urls, &flags)
    }));
    for (member, program) in members.iter().zip(&mut programs) {
        program.wait_for(READY);
        put(&connect(&member.client), member.name, 0).await;
    }
    assert_eq!(keys(&connect(&members[0].client)).await, ["a", "b", "c"]);
}
