//! `member update` in the order of etcd, and the change from http to https while the cluster runs.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use quorate_tcp::internals::{ProcessCluster, ProcessSignal, TestProcess, reserve_address};
use tokio::task::JoinHandle;

use super::harness::{
    MemberAddresses, PATIENCE, READY, add_member, connect, initial_cluster, keys, own_and_leader,
    put, retry, start_cluster, wait_ready, wait_until,
};
use super::membership::assert_members;
use super::scenarios::{join_scenarios, spawn, spawn_long};
use super::tls::{make_certificates, peer_tls_flags};

const MOVED: &str = "a member has moved to its new peer URLs";

#[test]
fn members_move_to_other_urls() {
    join_scenarios([
        spawn(a_single_member_moves_after_its_update),
        spawn(both_members_of_two_move_after_their_updates),
        spawn_long(a_member_that_the_quorum_needs_can_be_forced_to_move),
        spawn_long(wrong_urls_for_all_members_cost_no_quorum_and_can_be_corrected),
        spawn_long(a_member_that_is_down_moves_and_then_returns_without_its_data),
        spawn_long(the_url_of_an_added_member_can_be_corrected_before_it_starts),
        spawn_long(a_member_keeps_the_token_of_its_first_start),
        spawn_long(peer_tls_is_turned_on_member_by_member_under_load),
        spawn_long(a_cluster_begins_with_urls_of_all_four_schemes),
    ]);
}

async fn id_of(member: &MemberAddresses) -> u64 {
    own_and_leader(&connect(&member.client)).await.0
}

/// Updates a member, and checks that the response lists only the new URL.
async fn update(through: &MemberAddresses, id: u64, url: &str) {
    let request = pb::MemberUpdateRequest { id, peer_urls: vec![url.to_owned()] };
    let mut client = ClusterClient::new(connect(&through.client));
    let response = retry(async || client.member_update(request.clone()).await).await;
    let members = response.into_inner().members;
    assert_eq!(members.iter().find(|member| member.id == id).unwrap().peer_urls, [url]);
}

/// Starts a member that listens on `urls`. All `initial-` flags still have its first peer URL.
fn start_at<'a>(
    cluster: &'a mut ProcessCluster,
    member: &MemberAddresses,
    urls: &str,
    flags: &str,
) -> &'a mut TestProcess {
    member.start_in(cluster, &format!("{flags} --listen-peer-urls {urls}"))
}

/// Waits until a running member has removed the former URLs of the member with this URL.
async fn wait_for_move(cluster: &mut ProcessCluster, url: &str) {
    let is_move = |line: &str| line.contains(MOVED) && line.contains(url);
    let names = cluster.running();
    wait_until(async || names.iter().any(|name| cluster.process(name).log().lines().any(is_move)))
        .await;
}

fn stop_all(cluster: &mut ProcessCluster) {
    for name in cluster.running() {
        cluster.stop_with(&name, ProcessSignal::Terminate);
    }
}

/// Updates all members, and then restarts one after the other at its new URL.
async fn move_all_members<const N: usize>(names: [&'static str; N]) {
    let (mut members, mut cluster) = start_cluster(names, "");
    let old_flags = format!("{} --initial-cluster-token other", initial_cluster(&members));
    let addresses = names.map(|_| reserve_address());
    for (member, address) in members.iter().zip(&addresses) {
        update(member, id_of(member).await, &format!("http://{address}")).await;
    }
    for (member, address) in members.iter().zip(&addresses) {
        put(&connect(&member.client), member.name, 0).await;
        let url = format!("http://{address}");
        cluster.stop_with(member.name, ProcessSignal::Terminate);
        start_at(&mut cluster, member, &url, &old_flags).wait_for(READY);
        if N > 1 {
            wait_for_move(&mut cluster, &url).await;
        }
    }
    stop_all(&mut cluster);
    for (member, address) in members.iter().zip(&addresses) {
        start_at(&mut cluster, member, &format!("http://{address}"), &old_flags);
    }
    wait_ready(&mut cluster);
    for (member, address) in members.iter_mut().zip(addresses) {
        member.peer = address;
    }
    assert_members(&members).await;
    assert_eq!(keys(&connect(&members[0].client)).await, names);
}

async fn a_single_member_moves_after_its_update() {
    move_all_members(["a"]).await;
}

async fn both_members_of_two_move_after_their_updates() {
    move_all_members(["a", "b"]).await;
}

async fn a_member_that_the_quorum_needs_can_be_forced_to_move() {
    let (mut members, mut cluster) = start_cluster(["a", "b"], "");
    cluster.stop_with("b", ProcessSignal::Terminate);
    members[1].peer = reserve_address();
    let mut ignored = members[1].start(cluster.root(), "");
    ignored.wait_for("without a quorum with force-peer-urls");
    ignored.stop_with(ProcessSignal::Terminate);
    let _moved = members[1].start_ready(cluster.root(), "--force-peer-urls");
    assert_members(&members).await;
}

async fn wrong_urls_for_all_members_cost_no_quorum_and_can_be_corrected() {
    let (members, mut cluster) = start_cluster(["a", "b"], "");
    for member in members.iter().chain(&members) {
        update(member, id_of(member).await, &format!("http://{}", reserve_address())).await;
    }
    cluster.process("a").wait_for("does not answer at its new peer URLs yet");
    stop_all(&mut cluster);
    for member in &members {
        member.start_in(&mut cluster, "");
    }
    wait_ready(&mut cluster);
    for member in &members {
        update(member, id_of(member).await, &member.peer_url()).await;
        wait_for_move(&mut cluster, &member.peer_url()).await;
    }
    assert_members(&members).await;
}

async fn a_member_that_is_down_moves_and_then_returns_without_its_data() {
    let (mut members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let id = id_of(&members[2]).await;
    let address = reserve_address();
    cluster.stop_with("c", ProcessSignal::Terminate);
    let url = format!("http://{address}");
    update(&members[0], id, &url).await;
    start_at(&mut cluster, &members[2], &url, &initial_cluster(&members)).wait_for(READY);
    wait_for_move(&mut cluster, &url).await;

    // This works only if the address no longer contains the former URL.
    cluster.kill("c");
    members[2].peer = address;
    members[2].wipe(cluster.root());
    let _new = members[2].start_ready(cluster.root(), &initial_cluster(&members));
    assert_members(&members).await;
}

async fn the_url_of_an_added_member_can_be_corrected_before_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b] = &["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let (_first, channel) = a.start_ready(dir.path(), "");
    update(a, add_member(&channel, "unix://b:1".into(), false).await, &b.peer_url()).await;
    let flags = format!("{} --initial-cluster-state existing", initial_cluster(members));
    let _second = b.start_ready(dir.path(), &flags);
    assert_members(members).await;
}

async fn a_member_keeps_the_token_of_its_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let members @ [a, b] = &["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    a.start_ready(dir.path(), "--initial-cluster-token old").0.stop_with(ProcessSignal::Terminate);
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
        let count = Arc::<AtomicUsize>::default();
        let is_stopped = Arc::<AtomicBool>::default();
        let counter = Arc::clone(&count);
        let stop = Arc::clone(&is_stopped);
        let task = tokio::spawn(async move {
            let mut acknowledged = BTreeSet::new();
            let mut ticks = tokio::time::interval(Duration::from_millis(10));
            for (number, channel) in channels.iter().cycle().enumerate() {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                ticks.tick().await;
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

    /// Waits for more acknowledgements. This times out without a quorum, because the test restarts
    /// no member while it waits.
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
async fn peer_tls_is_turned_on_member_by_member_under_load() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    make_certificates(cluster.root(), &members.each_ref());
    let list = initial_cluster(&members);
    let load = WriteLoad::start(&members);
    let restart = async |cluster: &mut ProcessCluster, member: &MemberAddresses, urls: &str| {
        load.assert_progress().await;
        cluster.stop_with(member.name, ProcessSignal::Terminate);
        load.assert_progress().await;
        let flags = format!("{list} {}", peer_tls_flags(member.name));
        start_at(cluster, member, urls, &flags).wait_for(READY);
    };
    for member in &members {
        restart(&mut cluster, member, &member.peer_url()).await;
        cluster.process(member.name).wait_for("members need no certificate");
    }
    // The last member keeps a listener for plain text, at another port.
    let leftover = reserve_address();
    for member in &members {
        let url = format!("https://{}", member.peer);
        update(member, id_of(member).await, &url).await;
        let urls =
            if member.name == "c" { format!("{url},http://{leftover}") } else { url.clone() };
        assert!(greet_in_plain_text(&member.peer).contains("is in cluster"));
        restart(&mut cluster, member, &urls).await;
        wait_for_move(&mut cluster, &url).await;
        assert!(!greet_in_plain_text(&member.peer).contains("cluster"));
    }
    load.assert_progress().await;
    load.assert_nothing_lost(&members).await;
    assert!(greet_in_plain_text(&leftover).contains("this member accepts only TLS"));
}

async fn a_cluster_begins_with_urls_of_all_four_schemes() {
    let mut cluster = ProcessCluster::new();
    let members = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    make_certificates(cluster.root(), &members.each_ref());
    let urls = [
        format!("http://{},https://{}", members[0].peer, reserve_address()),
        "unix://b:2380".to_owned(),
        format!("unixs://{}/c.sock", cluster.root().display()),
    ];
    let entries = members
        .iter()
        .zip(&urls)
        .flat_map(|(member, urls)| urls.split(',').map(|url| format!("{}={url}", member.name)));
    let list = format!("--initial-cluster {}", Vec::from_iter(entries).join(","));
    for (member, urls) in members.iter().zip(&urls) {
        let tls = peer_tls_flags(member.name);
        let flags = format!("{list} {tls} --initial-advertise-peer-urls {urls}");
        start_at(&mut cluster, member, urls, &flags);
    }
    wait_ready(&mut cluster);
    for member in &members {
        put(&connect(&member.client), member.name, 0).await;
    }
    assert_eq!(keys(&connect(&members[0].client)).await, ["a", "b", "c"]);
}
