//! Users in snapshots, without a quorum, and as the names of certificates.

use std::fs;
use std::io::Cursor;

use quorate_etcd::database::{DatabaseReader, SECRET_ATTRIBUTE};
use quorate_etcd::proto::authpb::UserAddOptions;
use quorate_etcd::proto::etcdserverpb::auth_client::AuthClient;
use quorate_etcd::proto::etcdserverpb::kv_client::KvClient;
use quorate_etcd::proto::etcdserverpb::watch_client::WatchClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};
use quorate_tcp::internals::ProcessSignal;
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::certificates::GuardedMember;
use super::harness::{MemberAddresses, READY, connect, initial_cluster, put, range, retry, start};
use super::scenarios::{join_scenarios, spawn};
use super::snapshots::sample;
use super::tls::connect_tls;

#[test]
fn users_work_without_a_quorum() {
    join_scenarios([
        spawn(a_user_of_etcd_logs_in_and_saves_a_snapshot_without_a_quorum),
        spawn(a_member_that_may_have_missed_auth_enable_requires_root),
    ]);
}

/// Returns a request with a new token of root.
async fn as_root<T>(channel: &Channel, message: T) -> Request<T> {
    let login = pb::AuthenticateRequest { name: "root".into(), password: "root".into() };
    let token = AuthClient::new(channel.clone()).authenticate(login).await.unwrap().into_inner();
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.token.parse().unwrap());
    request
}

async fn a_user_of_etcd_logs_in_and_saves_a_snapshot_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let list = initial_cluster([&a, &b]);
    let original = sample("3.5-auth");
    fs::write(dir.path().join("snapshot"), &original).unwrap();
    start(dir.path(), &format!("restore snapshot {} {list}", a.member_flags())).succeeds();
    let mut lost = b.start(dir.path(), &list);
    let (survivor, channel) = a.start_ready(dir.path(), &list);
    lost.wait_for(READY);
    assert_eq!(range(&channel, 0).await.unwrap_err().message(), "etcdserver: user name is empty");
    // The other member accepts the token too.
    let read = as_root(&channel, pb::RangeRequest { key: "z".into(), ..Default::default() }).await;
    assert_eq!(KvClient::new(connect(&b.client)).range(read).await.unwrap().get_ref().count, 1);
    drop((lost, channel));
    survivor.stop_with(ProcessSignal::Terminate);

    let mut survivor = a.start(dir.path(), &list);
    survivor.wait_for("listening for clients");
    let channel = connect(&a.client);
    let mut client = MaintenanceClient::new(channel.clone());
    client.snapshot(pb::SnapshotRequest {}).await.unwrap_err();
    let parts = client.snapshot(as_root(&channel, pb::SnapshotRequest {}).await).await;
    let mut parts = parts.unwrap().into_inner();
    let mut saved = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        saved.extend(part.blob);
    }
    assert!(
        !saved.windows(SECRET_ATTRIBUTE.len()).any(|window| window == SECRET_ATTRIBUTE.as_bytes())
    );
    let [original, saved] = [original, saved].map(|file| {
        let mut attributes = DatabaseReader::open(Cursor::new(file)).unwrap().head.attributes;
        attributes.retain(|key, _| key.starts_with(b"auth/"));
        attributes
    });
    assert!(original.contains_key(&b"auth/user/root"[..]));
    assert_eq!(saved, original);
}

/// Root has its role, but authentication is off, as after a crash just before `auth enable`.
async fn a_member_that_may_have_missed_auth_enable_requires_root() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| MemberAddresses::new(name, "http"));
    let flags = format!("{} --bcrypt-cost 4", initial_cluster([&a, &b]));
    let lost = b.start(dir.path(), &flags);
    let (survivor, channel) = a.start_ready(dir.path(), &flags);
    let mut auth = AuthClient::new(channel.clone());
    let user = pb::AuthUserAddRequest {
        name: "root".into(),
        password: "root".into(),
        ..Default::default()
    };
    retry(async || auth.user_add(user.clone()).await).await;
    let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
    retry(async || auth.user_grant_role(grant.clone()).await).await;
    for key in ["a", "b"] {
        put(&channel, key, 0).await;
    }
    drop((lost, survivor, auth, channel));

    let mut survivor = a.start(dir.path(), &flags);
    survivor.wait_for("listening for clients");
    let channel = connect(&a.client);
    let mut client = MaintenanceClient::new(channel.clone());
    let refused = client.snapshot(pb::SnapshotRequest {}).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: user name is empty");
    let read = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let refused = KvClient::new(channel.clone()).range(read).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    let requests = futures_util::stream::pending::<pb::WatchRequest>();
    let refused = WatchClient::new(channel.clone()).watch(requests).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    let parts = client.snapshot(as_root(&channel, pb::SnapshotRequest {}).await).await;
    let mut parts = parts.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}
}

#[tokio::test]
async fn the_common_name_is_a_user_only_with_client_cert_auth() {
    let guarded = GuardedMember::new();
    let program = guarded.start("--client-cert-auth");
    let url = guarded.member.client_url();
    let connect = || connect_tls(guarded.path(), url.clone(), "ca", Some("ca-client"));
    let channel = connect();
    let mut auth = AuthClient::new(channel.clone());
    for name in ["root", "ca-client"] {
        let options = Some(UserAddOptions { no_password: true });
        let user = pb::AuthUserAddRequest { name: name.into(), options, ..Default::default() };
        auth.user_add(user).await.unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
        auth.user_grant_role(grant).await.unwrap();
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    range(&channel, 0).await.unwrap();
    program.stop_with(ProcessSignal::Terminate);

    let _program = guarded.start("--client-cert-auth=false");
    let refused = range(&connect(), 0).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: user name is empty");
}
