//! The commands `restore` and `import`.

use std::fs;

use futures_util::future::join_all;
use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rustix::process::Signal;
use tonic::transport::Channel;

use crate::process::{
    MemberAddresses, Program, READY, connect, free_address, initial_cluster, keys, put, range,
};

async fn download(channel: Channel) -> Vec<u8> {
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

#[test]
fn the_snapshot_of_an_etcd_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut file = vec![0; 4_096];
    file[16..20].copy_from_slice(&[0xED, 0xDA, 0x0C, 0xED]);
    fs::write(dir.path().join("snapshot"), file).unwrap();
    Program::start(dir.path(), "restore snapshot").fails_with("`quorate-etcd import");
}

#[tokio::test]
async fn an_import_keeps_keys_leases_and_their_order_above_the_old_revision() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = ["a", "b", "c"].map(|name| MemberAddresses::new(name, "http"));
    let (_first, channel) = a.start_ready(dir.path(), "");
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 1_000 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    put(&channel, "z", 7).await;
    // More than two pages.
    let names: Vec<String> = (0..1_100).map(|number| format!("k{number}")).collect();
    join_all(names.iter().map(|name| put(&channel, name, 0))).await;
    put(&channel, "z", 7).await;

    let endpoints = [free_address(), a.client_url()].join(",");
    let flags = format!("import --endpoints {endpoints} --data-dir b.etcd {}", b.member_flags());
    Program::start(dir.path(), &flags).succeeds();
    let (_second, second) = b.start_ready(dir.path(), "");
    // The revision of this source is too high for a single restore.
    let flags = format!("import --endpoints {} --output backup", b.client);
    Program::start(dir.path(), &flags).succeeds();
    Program::start(dir.path(), &flags).fails_with("backup exists");
    Program::start(dir.path(), &format!("restore backup {}", c.member_flags())).succeeds();
    let (_third, third) = c.start_ready(dir.path(), "");

    for (old, new) in [(&channel, &second), (&second, &third)] {
        let [mut before, mut after] = [range(old, 0).await.unwrap(), range(new, 0).await.unwrap()];
        let revision = before.header.unwrap().revision;
        assert!(after.kvs.iter().all(|kv| kv.create_revision > revision));
        assert!(range(new, revision).await.unwrap_err().message().contains("compacted"));
        let content = |response: &mut pb::RangeResponse| {
            response.kvs.sort_by_key(|kv| kv.create_revision);
            response.kvs.drain(..).map(|kv| (kv.key, kv.value, kv.lease)).collect::<Vec<_>>()
        };
        assert_eq!(content(&mut after), content(&mut before));
        let request = pb::LeaseTimeToLiveRequest { id: 7, keys: false };
        let lease = LeaseClient::new(new.clone()).lease_time_to_live(request).await.unwrap();
        assert_eq!(lease.into_inner().granted_ttl, 1_000);
    }
}
