//! The command `restore`.

use std::fs;
use std::path::Path;

use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rustix::process::Signal;
use tonic::transport::Channel;

use crate::availability::{assert_skipped, start_cluster};
use crate::membership::{assert_members, wipe};
use crate::process::{MemberAddresses, Program, READY, connect, initial_cluster, keys, put};

const NO_EFFECT: &str = "the restore had no effect";
const COMPLETE: &str = "the restore is complete";

pub async fn download(channel: Channel) -> Vec<u8> {
    let parts = MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await;
    let (mut parts, mut file) = (parts.unwrap().into_inner(), Vec::new());
    while let Some(part) = parts.message().await.unwrap() {
        file.extend(part.blob);
    }
    file
}

#[tokio::test]
async fn a_member_that_restarts_without_a_quorum_saves_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([&a, &b]);
    let lost = b.start(dir.path(), &list);
    let (survivor, channel) = a.start_ready(dir.path(), &list);
    put(&channel, "a", 0).await;
    drop((lost, channel));
    survivor.stop(Signal::TERM);

    let mut survivor = a.start(dir.path(), &list);
    survivor.wait_for("listening for clients");
    fs::write(dir.path().join("snapshot"), download(connect(&a.client)).await).unwrap();
    Program::start(dir.path(), &format!("restore snapshot {}", c.member_flags())).succeeds();
    let (_program, channel) = c.start_ready(dir.path(), "");
    assert_eq!(keys(&channel).await, ["a"]);
}

#[tokio::test]
async fn a_snapshot_begins_a_cluster_of_several_members() {
    let (dir, old) = (tempfile::tempdir().unwrap(), MemberAddresses::new("old", "http"));
    let (_program, channel) = old.start_ready(dir.path(), "");
    let revision = put(&channel, "a", 0).await;
    let mut file = download(channel).await;
    fs::write(dir.path().join("snapshot"), &file).unwrap();
    file[100] ^= 1;
    fs::write(dir.path().join("damaged"), &file).unwrap();
    Program::start(dir.path(), "restore damaged --name a").fails_with("digest does not match");
    Program::start(dir.path(), "restore snapshot --name old").fails_with("is not empty");

    let members = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster(&members);
    for member in &members {
        let flags = format!("{} {list} --initial-cluster-token new", member.member_flags());
        Program::start(dir.path(), &format!("restore snapshot {flags}")).succeeds();
    }
    let mut programs = members.each_ref().map(|member| member.start(dir.path(), ""));
    programs[0].wait_for(READY);
    assert!(put(&connect(&members[0].client), "b", 0).await > revision + 1_000_000_000_000);
    programs[1].wait_for(READY);
    assert_eq!(keys(&connect(&members[1].client)).await, ["a", "b"]);
}

/// Replaces the directory of a member with the file `snapshot`.
fn restore(dir: &Path, member: &MemberAddresses, list: &str) {
    wipe(dir, member);
    Program::start(dir, &format!("restore snapshot {} {list}", member.member_flags())).succeeds();
}

/// BST-20.
#[tokio::test]
async fn a_member_that_is_restored_beside_a_quorum_joins_it_and_warns() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let (list, channel) = (initial_cluster(&members), connect(&members[1].client));
    put(&channel, "a", 0).await;
    fs::write(dir.path().join("snapshot"), download(channel.clone()).await).unwrap();
    put(&channel, "later", 0).await;
    programs.remove(0).stop(Signal::TERM);
    restore(dir.path(), &members[0], &list);

    let flags = format!("{list} --initial-cluster-token new");
    let (restored, channel) = members[0].start_ready(dir.path(), &flags);
    assert_eq!(keys(&channel).await, ["a", "later"]);
    assert_eq!([NO_EFFECT, COMPLETE].map(|text| restored.count_lines(text)), [1, 0]);
    assert_members(&members).await;
    let files = fs::read_dir(dir.path().join("a.etcd/member/snap")).unwrap().flatten();
    let names: Vec<_> = files.map(|file| file.file_name().into_string().unwrap()).collect();
    for kind in [".snapshot.aside-", ".history.aside-"] {
        assert!(names.iter().any(|name| name.contains(kind)), "{names:?}");
    }
    for program in programs {
        program.signal(Signal::TERM);
        let (_, log) = program.wait();
        assert!(!log.contains("restore") && !log.contains("backup"), "{log}");
    }
}

/// BST-20.
#[tokio::test]
async fn three_restored_members_end_in_one_cluster_and_only_another_snapshot_warns() {
    let dir = tempfile::tempdir().unwrap();
    let (members, programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let [a, b, c] = &members;
    let (list, channel) = (initial_cluster(&members), connect(&a.client));
    put(&channel, "a", 0).await;
    let older = download(channel.clone()).await;
    put(&channel, "b", 0).await;
    fs::write(dir.path().join("snapshot"), download(channel.clone()).await).unwrap();
    put(&channel, "lost", 0).await;
    drop(programs);
    members.iter().for_each(|member| restore(dir.path(), member, &list));

    let mut first = a.start(dir.path(), &list);
    first.wait_for("this member was restored, and waits for the others");
    assert_skipped(a).await;
    let (second, channel) = b.start_ready(dir.path(), &list);
    first.wait_for(READY);
    // The late member recognizes its snapshot, although the first revision is gone.
    let revision = put(&channel, "c", 0).await;
    KvClient::new(channel)
        .compact(pb::CompactionRequest { revision, physical: false })
        .await
        .unwrap();
    let (third, channel) = c.start_ready(dir.path(), &list);
    assert_eq!(keys(&channel).await, ["a", "b", "c"]);
    assert_members(&members).await;
    for program in [&first, &second, &third] {
        assert_eq!([NO_EFFECT, COMPLETE].map(|text| program.count_lines(text)), [0, 1]);
    }

    third.stop(Signal::TERM);
    fs::write(dir.path().join("snapshot"), older).unwrap();
    restore(dir.path(), c, &list);
    let (third, _) = c.start_ready(dir.path(), &list);
    assert_eq!([NO_EFFECT, COMPLETE].map(|text| third.count_lines(text)), [1, 0]);
}

#[tokio::test]
async fn empty_members_join_a_restored_one() {
    let dir = tempfile::tempdir().unwrap();
    let (members, programs) = start_cluster(dir.path(), ["a", "b"], "");
    let (list, channel) = (initial_cluster(&members), connect(&members[0].client));
    put(&channel, "a", 0).await;
    fs::write(dir.path().join("snapshot"), download(channel).await).unwrap();
    drop(programs);
    wipe(dir.path(), &members[0]);
    restore(dir.path(), &members[1], &list);
    let _restored = members[1].start(dir.path(), &list);
    let (_empty, channel) = members[0].start_ready(dir.path(), &list);
    assert_eq!(keys(&channel).await, ["a"]);
}

#[tokio::test]
async fn a_member_that_was_restored_alone_refuses_a_list_with_others() {
    let dir = tempfile::tempdir().unwrap();
    let (members, mut programs) = start_cluster(dir.path(), ["a", "b", "c"], "");
    let (a, list) = (&members[0], initial_cluster(&members));
    put(&connect(&a.client), "a", 0).await;
    fs::write(dir.path().join("snapshot"), download(connect(&a.client)).await).unwrap();
    programs.remove(0).stop(Signal::TERM);
    restore(dir.path(), a, &initial_cluster([a]));
    for state in ["new", "existing"] {
        let flags = format!("{list} --initial-cluster-state {state}");
        a.start(dir.path(), &flags).fails_with("was restored as a cluster of one member");
    }

    drop(programs);
    let (_program, channel) = a.start_ready(dir.path(), &initial_cluster([a]));
    assert_eq!(keys(&channel).await, ["a"]);
}
