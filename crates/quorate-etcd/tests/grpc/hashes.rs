//! The hashes of the keys, which must be those of etcd.

use std::io::Cursor;

use crc32c::{crc32c, crc32c_append};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use prost::Message;
use quorate_etcd::database::DatabaseReader;
use quorate_etcd::proto::etcdserverpb::request_op::Request::RequestPut;
use quorate_etcd::proto::{etcdserverpb as pb, mvccpb};
use serde_json::json;
use tonic::{Code, Status};

use super::harness::{AUTH, TestMember, assert_fails, delete, put, txn};
use super::users::AuthSession;

/// Writes the revisions 2 to 9. No key exists at revision 8.
async fn write_history(member: &TestMember) {
    let mut kv = member.kv();
    member.grant(7, 600).await.unwrap();
    member.put("a", "1").await;
    member.put("a", "2").await;
    kv.put(pb::PutRequest { lease: 7, ..put("b", "1") }).await.unwrap();
    kv.txn(txn([RequestPut(put("d", "")), RequestPut(put("a", "3"))])).await.unwrap();
    kv.delete_range(delete("b", "")).await.unwrap();
    member.put("b", "2").await;
    kv.delete_range(delete("a", "z")).await.unwrap();
    member.put("a", "4").await;
}

/// Returns the response without its header.
async fn hash(member: &TestMember, revision: i64) -> Result<pb::HashKvResponse, Status> {
    let response = member.maintenance().hash_kv(pb::HashKvRequest { revision }).await?;
    Ok(pb::HashKvResponse { header: None, ..response.into_inner() })
}

/// `etcdutl hashkv --rev` 3.7.1 has printed these hashes for snapshots of etcd with this history.
/// Each row has a compacted revision, and the hashes from that revision to the newest.
#[tokio::test]
async fn each_member_reports_the_hashes_of_etcdutl() {
    let rows: [(i64, &str); 4] = [
        (-1, "40a4756d 9a396dd7 1fe6d6d6 8b746f56 0cf36fec 3750bc3b c77c08fd 688bbcd3 a966a586"),
        (4, "3e2e9dd9 e5ceadb1 122faab4 bc6b33fc 2f8d26c9 bde131fc"),
        (6, "ebfff558 14737864 3df239ce e0a5e492"),
        (8, "40a4756d 6d448223"),
    ];
    join_all(rows.map(async |(compacted, expected)| {
        let members = TestMember::bootstrap::<2>(|config| config).await;
        write_history(&members[0]).await;
        if compacted > 0 {
            members[0].compact(compacted).await.unwrap();
        }
        for member in &members {
            member.node.store().get("a").await.unwrap();
            let mut hashes = Vec::new();
            for revision in compacted.max(1)..=9 {
                let response = hash(member, revision).await.unwrap();
                assert_eq!(response.compact_revision, compacted);
                assert_eq!(response.hash_revision, revision);
                hashes.push(format!("{:08x}", response.hash));
            }
            assert_eq!(hashes.join(" "), expected, "compacted at {compacted}");
        }
    }))
    .await;
}

/// Computes the hash of a snapshot as `etcdutl hashkv` does. The file must contain no history.
fn hash_snapshot(file: &[u8]) -> u32 {
    let mut reader = DatabaseReader::open(Cursor::new(file)).unwrap();
    let mut hash = crc32c(b"key");
    for version in reader.versions().unwrap().map(Result::unwrap) {
        let main = version.mod_revision.get().to_be_bytes();
        let sub = u64::from(version.sub_revision).to_be_bytes();
        let kv = mvccpb::KeyValue {
            key: version.key,
            create_revision: version.create_revision.get().cast_signed(),
            mod_revision: version.mod_revision.get().cast_signed(),
            version: version.version.cast_signed(),
            value: version.value,
            lease: version.lease.get().cast_signed(),
        };
        hash = crc32c_append(hash, &[&main[..], b"_", &sub, &kv.encode_to_vec()].concat());
    }
    hash
}

#[tokio::test]
async fn a_saved_snapshot_has_the_hash_of_its_source() {
    let member = TestMember::single().await;
    write_history(&member).await;
    member.kv().put(pb::PutRequest { lease: 7, ..put("b", "3") }).await.unwrap();
    let revision = member.put("a", "5").await;
    member.compact(revision).await.unwrap();

    let stream = member.maintenance().snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let file: Vec<u8> = stream.map_ok(|message| message.blob.to_vec()).try_concat().await.unwrap();
    member.put("later", "").await;
    assert_eq!(hash_snapshot(&file), hash(&member, revision).await.unwrap().hash);
}

#[tokio::test]
async fn the_header_names_the_hashed_revision_while_clients_write() {
    let member = TestMember::single().await;
    let write = async {
        loop {
            member.put("a", "").await;
        }
    };
    let check = async {
        for _ in 0..20 {
            let response = member.maintenance().hash(pb::HashRequest {}).await.unwrap();
            let pb::HashResponse { header, hash: reported } = response.into_inner();
            assert_eq!(hash(&member, header.unwrap().revision).await.unwrap().hash, reported);
        }
    };
    tokio::select! {
        () = write => {}
        () = check => {}
    }
}

#[tokio::test]
async fn a_compaction_keeps_the_reported_hash_of_its_revision() {
    let member = TestMember::single().await;
    write_history(&member).await;
    for revision in 3..=9 {
        // The hash of a later revision must not take the place of this one.
        hash(&member, 9).await.unwrap();
        let before = hash(&member, revision).await.unwrap();
        member.compact(revision).await.unwrap();
        assert_eq!(hash(&member, revision).await.unwrap(), before);
        let text = "etcdserver: mvcc: required revision has been compacted";
        assert_fails(hash(&member, revision - 1).await, Code::OutOfRange, text);
        // A request without a revision describes the current data, as a snapshot does.
        assert_eq!(hash(&member, 0).await.unwrap().compact_revision, revision);
    }
}

#[tokio::test]
async fn members_agree_after_a_compaction_whichever_was_asked_before() {
    let members = TestMember::bootstrap::<2>(|config| config).await;
    write_history(&members[0]).await;
    for (revision, compactor) in (3..=9).zip([0, 1].into_iter().cycle()) {
        let before = hash(&members[0], revision).await.unwrap();
        members[compactor].compact(revision).await.unwrap();
        members[0].node.store().get("a").await.unwrap();
        let after = hash(&members[0], revision).await.unwrap();
        assert_eq!(after == before, compactor == 0, "at {revision}");
        // A compaction that fails changes no hash.
        members[0].compact(3).await.unwrap_err();
        for member in &members {
            member.node.store().get("a").await.unwrap();
            assert_eq!(hash(member, revision).await.unwrap(), after, "at {revision}");
        }
    }
}

#[tokio::test]
async fn a_lagging_member_does_not_replace_the_hash_of_a_later_compaction() {
    let members = TestMember::bootstrap::<3>(|config| config).await;
    let is_follower =
        |member: &&TestMember| member.node.status().raft.leader != Some(member.node.id());
    let [lagging, other, ..] = Vec::from_iter(members.iter().filter(is_follower))[..] else {
        panic!("a cluster of three has two followers");
    };
    write_history(lagging).await;
    hash(lagging, 3).await.unwrap();
    lagging.isolate();
    other.node.store().get("a").await.unwrap();
    let before = hash(other, 5).await.unwrap();
    other.compact(5).await.unwrap();

    // The response to a later request shows that the member has received the compaction.
    let reconnect = async {
        hash(lagging, 0).await.unwrap();
        lagging.reconnect();
    };
    let (result, ()) = tokio::join!(lagging.compact(3), reconnect);
    assert_eq!(result.unwrap_err().code(), Code::OutOfRange);
    other.node.store().get("a").await.unwrap();
    assert_eq!(hash(other, 5).await.unwrap(), before);
}

#[tokio::test]
async fn the_hash_from_before_a_compaction_hides_no_different_value() {
    let intact = TestMember::single().await;
    let revision = intact.put("a", "1").await;
    let expected = hash(&intact, revision).await.unwrap();
    intact.compact(revision).await.unwrap();
    let attributes = intact.node.store().attributes().list("hash").await.unwrap();
    let (key, stored) = &attributes[0];
    for value in ["1", "2"] {
        let other = TestMember::single().await;
        other.compact(other.put("a", value).await).await.unwrap();
        other.node.store().attributes().put(key.clone(), stored.clone()).await.unwrap();
        assert_eq!(hash(&other, revision).await.unwrap() == expected, value == "1");
    }
}

#[tokio::test]
async fn a_member_remembers_the_hashes_of_ten_revisions() {
    let member = TestMember::single().await;
    for _ in 0..11 {
        hash(&member, member.put("a", "").await).await.unwrap();
    }
    for (revision, reported) in [(2, 2), (3, -1)] {
        member.compact(revision).await.unwrap();
        assert_eq!(hash(&member, revision).await.unwrap().compact_revision, reported);
    }
}

#[tokio::test]
async fn the_json_of_an_empty_store_has_sizes_and_hashes() {
    let member = TestMember::single().await;
    let session = AuthSession::of(&member, &AUTH);
    let fields =
        [("status", "dbSize"), ("status", "dbSizeInUse"), ("hash", "hash"), ("hashkv", "hash")];
    for (call, field) in fields {
        let response = session.ok(&format!("maintenance/{call}"), json!({})).await;
        assert!(response.get(field).is_some(), "no {field} in {response}");
    }
}
