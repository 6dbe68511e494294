//! The services Lock and Election.

use quorate_etcd::proto::etcdserverpb as pb;
use quorate_etcd::proto::mvccpb::event::EventType;
use quorate_etcd::proto::v3electionpb::{
    CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest,
};
use quorate_etcd::proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Code;

use super::harness::{TestMember, assert_fails, bytes, next, range, watch};

/// REC-5, REC-8 to REC-10, REC-13.
#[tokio::test]
async fn a_lock_passes_to_the_first_waiter_that_is_left() {
    let member = TestMember::single().await;
    let lock = |lease| {
        let mut client = member.lock();
        async move { client.lock(LockRequest { name: bytes("job"), lease }).await }
    };
    assert_fails(lock(10).await, Code::Unknown, "etcdserver: requested lease not found");
    for id in 10..14 {
        member.grant(id, 600).await.unwrap();
    }
    for _ in 0..2 {
        assert_eq!(lock(10).await.unwrap().into_inner().key, "job/a");
    }
    let mut queue = member.watch_stream().await;
    queue.create(watch("job/", "job0")).await;
    let mut waiters = Vec::new();
    for lease in 11..14 {
        waiters.push(tokio::spawn(lock(lease)));
        queue.next().await;
    }
    let [cancelled, revoked, last] = waiters.try_into().unwrap();

    cancelled.abort();
    let event = queue.next().await.events.remove(0);
    assert_eq!((event.r#type(), event.kv.unwrap().key), (EventType::Delete, bytes("job/b")));
    member.lease().lease_revoke(pb::LeaseRevokeRequest { id: 12 }).await.unwrap();
    assert_fails(revoked.await.unwrap(), Code::Unknown, "mutex: session is expired");
    assert!(!last.is_finished());
    member.lock().unlock(UnlockRequest { key: bytes("job/a") }).await.unwrap();
    assert_eq!(last.await.unwrap().unwrap().into_inner().key, "job/d");
}

/// REC-1.
#[tokio::test]
async fn a_lock_without_a_lease_gets_one_of_a_minute() {
    let member = TestMember::single().await;
    member.lock().lock(LockRequest { name: bytes("job"), lease: 0 }).await.unwrap();
    let id = member.range(range("job/", "job0")).await.kvs[0].lease;
    let query = pb::LeaseTimeToLiveRequest { id, keys: false };
    let lease = member.lease().lease_time_to_live(query).await.unwrap().into_inner();
    assert_eq!(lease.granted_ttl, 60);
}

/// LSE-2: A client can outlive a cluster that is wiped and bootstrapped again.
#[tokio::test]
async fn two_clusters_with_the_same_history_choose_different_lease_ids() {
    let mut ids = std::collections::BTreeSet::new();
    for _ in 0..2 {
        let member = TestMember::single().await;
        member.lock().lock(LockRequest { name: bytes("job"), lease: 0 }).await.unwrap();
        ids.insert(member.range(range("job/", "job0")).await.kvs[0].lease);
        for _ in 0..9 {
            ids.insert(member.grant(0, 600).await.unwrap().id);
        }
    }
    assert_eq!(ids.len(), 20);
    assert!(ids.iter().all(|id| *id >= 1 << 62), "{ids:?}");
}

/// REC-16, REC-17, REC-20 to REC-23.
#[tokio::test]
async fn an_observer_sees_each_leader_and_each_value() {
    let member = TestMember::single().await;
    let campaign = |lease, value| {
        let request = CampaignRequest { name: bytes("e"), lease, value: bytes(value) };
        let mut client = member.election();
        async move { client.campaign(request).await.unwrap().into_inner().leader }
    };
    let mut client = member.election();
    let name = LeaderRequest { name: bytes("e") };
    member.put("e/other", "no candidate").await;
    assert_fails(client.leader(name.clone()).await, Code::Unknown, "election: no leader");
    member.grant(1, 600).await.unwrap();
    let leader = campaign(1, "first").await;
    let mut observer = client.observe(name.clone()).await.unwrap().into_inner();
    let kv = next(&mut observer).await.unwrap().unwrap().kv.unwrap();
    assert_eq!((&kv.key, kv.create_revision), (&bytes("e/1"), leader.as_ref().unwrap().rev));

    let successor = tokio::spawn(campaign(0, "last"));
    let proclaim = |value| ProclaimRequest { leader: leader.clone(), value: bytes(value) };
    client.proclaim(proclaim("second")).await.unwrap();
    client.proclaim(proclaim("third")).await.unwrap();
    let kv = client.leader(name).await.unwrap().into_inner().kv.unwrap();
    assert_eq!((kv.value, kv.lease), (bytes("third"), 1));
    client.resign(ResignRequest { leader: leader.clone() }).await.unwrap();
    assert_ne!(successor.await.unwrap().unwrap().lease, 0);
    for value in ["second", "third", "last"] {
        assert_eq!(next(&mut observer).await.unwrap().unwrap().kv.unwrap().value, value);
    }

    assert_fails(client.proclaim(proclaim("late")).await, Code::Unknown, "election: not leader");
    let text = "\"leader\" field must be provided";
    assert_fails(client.resign(ResignRequest { leader: None }).await, Code::Unknown, text);
}
