//! The command `restore`.

use std::fs;
use std::path::Path;

use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_tcp::internals::ProcessSignal;
use tonic::transport::Channel;

use super::availability::assert_skipped;
use super::harness::{
    MemberAddresses, READY, connect, initial_cluster, keys, put, retry, start, start_cluster,
};
use super::membership::assert_members;
use super::scenarios::{join_scenarios, spawn, spawn_long};

const NO_EFFECT: &str = "the restore had no effect";
const COMPLETE: &str = "the restore is complete";

#[test]
fn clusters_are_restored() {
    join_scenarios([
        spawn(a_member_that_restarts_without_a_quorum_saves_its_data),
        spawn(a_snapshot_begins_a_cluster_of_several_members),
        spawn_long(a_member_that_is_restored_beside_a_quorum_joins_it_and_warns),
        spawn_long(three_restored_members_end_in_one_cluster_and_only_another_snapshot_warns),
        spawn_long(empty_members_join_a_restored_one),
        spawn_long(a_member_that_was_restored_alone_refuses_a_list_with_others),
    ]);
}

pub async fn download(channel: Channel) -> Vec<u8> {
    let parts = MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await;
    let mut parts = parts.unwrap().into_inner();
    let mut file = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        file.extend(part.blob);
    }
    file
}

/// SNP-1
async fn a_member_that_restarts_without_a_quorum_saves_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([&a, &b]);
    let lost = b.start(dir.path(), &list);
    let (survivor, channel) = a.start_ready(dir.path(), &list);
    let written = Vec::from_iter((10..30).map(|number| number.to_string()));
    for key in &written {
        put(&channel, key, 0).await;
    }
    // After a kill, the disk does not show that the last put has committed.
    drop((survivor, lost, channel));

    let mut survivor = a.start(dir.path(), &list);
    survivor.wait_for("listening for clients");
    fs::write(dir.path().join("snapshot"), download(connect(&a.client)).await).unwrap();
    start(dir.path(), &format!("restore snapshot {}", c.member_flags())).succeeds();
    let (_program, channel) = c.start_ready(dir.path(), "");
    assert_eq!(keys(&channel).await, written);
}

async fn a_snapshot_begins_a_cluster_of_several_members() {
    let dir = tempfile::tempdir().unwrap();
    let old = MemberAddresses::standalone("http");
    let (_program, channel) = old.start_ready(dir.path(), "--name old");
    let revision = put(&channel, "a", 0).await;
    let mut file = download(channel).await;
    fs::write(dir.path().join("snapshot"), &file).unwrap();
    file[100] ^= 1;
    fs::write(dir.path().join("corrupt"), &file).unwrap();
    start(dir.path(), "restore corrupt --name a").fails_with("digest does not match");
    start(dir.path(), "restore snapshot --name old").fails_with("is not empty");

    let members = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster(&members);
    for member in &members {
        let flags = format!("{} {list} --initial-cluster-token new", member.member_flags());
        start(dir.path(), &format!("restore snapshot {flags}")).succeeds();
    }
    let mut programs = members.each_ref().map(|member| member.start(dir.path(), ""));
    programs[0].wait_for(READY);
    assert!(put(&connect(&members[0].client), "b", 0).await > revision + 1_000_000_000_000);
    programs[1].wait_for(READY);
    assert_eq!(keys(&connect(&members[1].client)).await, ["a", "b"]);
}

/// Replaces the directory of a member with the file `snapshot`.
fn restore(dir: &Path, member: &MemberAddresses, list: &str) {
    member.wipe(dir);
    start(dir, &format!("restore snapshot {} {list}", member.member_flags())).succeeds();
}

/// BST-20.
async fn a_member_that_is_restored_beside_a_quorum_joins_it_and_warns() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let list = initial_cluster(&members);
    let channel = connect(&members[1].client);
    put(&channel, "a", 0).await;
    fs::write(cluster.root().join("snapshot"), download(channel.clone()).await).unwrap();
    put(&channel, "later", 0).await;
    cluster.stop_with("a", ProcessSignal::Terminate);
    restore(cluster.root(), &members[0], &list);

    let flags = format!("{list} --initial-cluster-token new");
    let (mut restored, channel) = members[0].start_ready(cluster.root(), &flags);
    assert_eq!(keys(&channel).await, ["a", "later"]);
    assert_eq!([NO_EFFECT, COMPLETE].map(|text| restored.count_lines(text)), [1, 0]);
    assert_members(&members).await;
    let files = fs::read_dir(cluster.root().join("a.etcd/member/snap")).unwrap().flatten();
    let names: Vec<_> = files.map(|file| file.file_name().into_string().unwrap()).collect();
    for kind in [".snapshot.aside-", ".history.aside-"] {
        assert!(names.iter().any(|name| name.contains(kind)), "{names:?}");
    }
    for name in ["b", "c"] {
        let log = cluster.take(name).stop_with(ProcessSignal::Terminate);
        assert!(!log.contains("restore") && !log.contains("backup"), "{log}");
    }
}

/// BST-20.
async fn three_restored_members_end_in_one_cluster_and_only_another_snapshot_warns() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let [a, b, c] = &members;
    let list = initial_cluster(&members);
    let channel = connect(&a.client);
    put(&channel, "a", 0).await;
    let older = download(channel.clone()).await;
    put(&channel, "b", 0).await;
    fs::write(cluster.root().join("snapshot"), download(channel.clone()).await).unwrap();
    put(&channel, "lost", 0).await;
    for member in &members {
        cluster.kill(member.name);
    }
    for member in &members {
        restore(cluster.root(), member, &list);
    }

    let mut first = a.start(cluster.root(), &list);
    first.wait_for("this member was restored, and waits for the others");
    assert_skipped(a).await;
    let (mut second, channel) = b.start_ready(cluster.root(), &list);
    first.wait_for(READY);
    // The late member recognizes its snapshot, although the first revision is gone.
    let revision = put(&channel, "c", 0).await;
    let request = pb::CompactionRequest { revision, physical: false };
    retry(async || KvClient::new(channel.clone()).compact(request).await).await;
    let (mut third, channel) = c.start_ready(cluster.root(), &list);
    assert_eq!(keys(&channel).await, ["a", "b", "c"]);
    assert_members(&members).await;
    for program in [&mut first, &mut second, &mut third] {
        assert_eq!([NO_EFFECT, COMPLETE].map(|text| program.count_lines(text)), [0, 1]);
    }

    third.stop_with(ProcessSignal::Terminate);
    fs::write(cluster.root().join("snapshot"), older).unwrap();
    restore(cluster.root(), c, &list);
    let (mut third, _) = c.start_ready(cluster.root(), &list);
    assert_eq!([NO_EFFECT, COMPLETE].map(|text| third.count_lines(text)), [1, 0]);
}

async fn empty_members_join_a_restored_one() {
    let (members, mut cluster) = start_cluster(["a", "b"], "");
    let list = initial_cluster(&members);
    let channel = connect(&members[0].client);
    put(&channel, "a", 0).await;
    fs::write(cluster.root().join("snapshot"), download(channel).await).unwrap();
    for member in &members {
        cluster.kill(member.name);
    }
    members[0].wipe(cluster.root());
    restore(cluster.root(), &members[1], &list);
    let _restored = members[1].start(cluster.root(), &list);
    let (_empty, channel) = members[0].start_ready(cluster.root(), &list);
    assert_eq!(keys(&channel).await, ["a"]);
}

async fn a_member_that_was_restored_alone_refuses_a_list_with_others() {
    let (members, mut cluster) = start_cluster(["a", "b", "c"], "");
    let a = &members[0];
    let list = initial_cluster(&members);
    put(&connect(&a.client), "a", 0).await;
    fs::write(cluster.root().join("snapshot"), download(connect(&a.client)).await).unwrap();
    cluster.stop_with("a", ProcessSignal::Terminate);
    restore(cluster.root(), a, &initial_cluster([a]));
    for state in ["new", "existing"] {
        let flags = format!("{list} --initial-cluster-state {state}");
        a.start(cluster.root(), &flags).fails_with("was restored as a cluster of one member");
    }

    for member in &members {
        cluster.kill(member.name);
    }
    let (_program, channel) = a.start_ready(cluster.root(), &initial_cluster([a]));
    assert_eq!(keys(&channel).await, ["a"]);
}
