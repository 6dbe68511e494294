//! What each call needs while authentication is on, and the end of a permission.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures_util::future::{join, join_all};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate::{Config, KeyRange};
use quorate_etcd::proto::etcdserverpb::lease_client::LeaseClient;
use quorate_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_etcd::proto::etcdserverpb::{self as pb, kv_client::KvClient};
use quorate_etcd::v2::{self, V2Settings};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::harness::{AUTH, PATIENCE, SETTINGS, TestMember, next, range};
use super::users::{
    AuthSession, BAD_TOKEN, DENIED, NO_USER, base64, key, keys, next_message, with,
};

/// Returns root, and the user `a`, which may read `r/`, write `w/`, and do both with `a/` and `b/`.
async fn root_and_user(member: &TestMember) -> (AuthSession, AuthSession) {
    let root = AuthSession::of(member, &AUTH).enable().await;
    root.add_user("a").await;
    for (kind, name) in [("READ", "r"), ("WRITE", "w"), ("READWRITE", "a"), ("READWRITE", "b")] {
        root.permit("a", kind, &format!("{name}/"), &format!("{name}0")).await;
    }
    let user = root.log_in("a").await;
    (root, user)
}

/// Returns a leader and its learner.
async fn two_members(configure_learner: fn(Config) -> Config) -> (TestMember, TestMember) {
    let leader = TestMember::single().await;
    leader.node.members().invite_learner("", "http://b:1").await.unwrap();
    let learner = leader.start_invited(configure_learner).await;
    learner.node.wait_ready(PATIENCE).await.unwrap();
    (leader, learner)
}

fn request_of<T>(session: &AuthSession, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("token", session.token.parse().unwrap());
    request
}

fn name(name: &str) -> Value {
    json!({ "name": base64(name) })
}

fn watch(range: Value) -> Value {
    with(json!({}), "create_request", range)
}

/// Returns a transaction with an operation that is nested in the branch that does not run.
fn hidden(kind: &str, op: Value) -> Value {
    json!({ "failure": [{ "request_txn": { "failure": [with(json!({}), kind, op)] } }] })
}

fn refusal(code: &str, text: &str) -> Value {
    format!("rpc error: code = {code} desc = {text}").into()
}

#[tokio::test]
async fn each_call_needs_its_permissions() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    for (id, attached) in [(1, "a/x"), (2, "r/1"), (3, "w/1")] {
        root.ok("lease/grant", json!({ "ID": id, "TTL": 600 })).await;
        root.ok("kv/put", with(key(attached), "lease", id)).await;
    }
    let listed = user.ok("lease/leases", json!({})).await;
    assert_eq!(listed["leases"], json!([{ "ID": "1" }, { "ID": "2" }]));
    root.permit("a", "READ", "r0", "s").await;
    let prev = |name| with(key(name), "prev_kv", true);
    let leader = |name| json!({ "leader": key(name) });
    let id = |id: i64| json!({ "ID": id, "keys": true });
    let anyone = root.with_token("");
    let forger = root.with_token("forged");
    for (path, allowed, denied) in [
        ("kv/range", keys("r/", "s"), keys("r/", "t")),
        ("kv/range", key("a/"), with(keys("w/", "w0"), "count_only", true)),
        ("kv/range", key("a/"), with(keys("r/", "\0"), "serializable", true)),
        ("kv/put", key("w/"), key("r/")),
        ("kv/put", prev("a/"), prev("w/")),
        ("kv/put", with(key("a/"), "lease", 3), with(key("a/"), "lease", 2)),
        ("kv/deleterange", key("w/"), keys("a/", "b0")),
        ("kv/deleterange", prev("a/"), prev("w/")),
        ("kv/txn", json!({ "compare": [key("r/")] }), json!({ "compare": [key("w/")] })),
        ("kv/txn", hidden("request_range", key("r/")), hidden("request_range", key("w/"))),
        ("kv/txn", hidden("request_put", key("w/")), hidden("request_put", prev("w/"))),
        ("lease/keepalive", id(3), id(2)),
        ("lease/timetolive", id(2), id(3)),
        ("lease/revoke", id(3), id(2)),
        ("lock/lock", name("a"), name("w")),
        ("lock/unlock", key("w/1"), key("r/1")),
        ("election/campaign", name("b"), name("r")),
        ("election/leader", name("b"), name("w")),
        ("election/observe", name("b"), name("w")),
        ("election/resign", leader("a/9"), leader("r/1")),
    ] {
        assert_eq!(user.error(path, denied.clone()).await, DENIED, "{path} {denied}");
        assert_eq!(anyone.error(path, allowed.clone()).await, NO_USER, "{path}");
        assert_eq!(forger.error(path, allowed.clone()).await, BAD_TOKEN, "{path}");
        user.ok(path, allowed).await;
    }
    assert_eq!(user.error("election/proclaim", leader("r/1")).await, DENIED);
    for path in ["lease/grant", "lease/leases", "cluster/member/list", "maintenance/alarm"] {
        assert_eq!(anyone.error(path, json!({})).await, NO_USER, "{path}");
        user.ok(path, json!({})).await;
    }
    for (session, code, text) in [
        (&user, "PermissionDenied", DENIED),
        (&anyone, "InvalidArgument", NO_USER),
        (&forger, "Unauthenticated", BAD_TOKEN),
    ] {
        let response = session.ok("watch", watch(key("w/"))).await;
        assert_eq!(response["cancel_reason"], refusal(code, text));
        assert_eq!([&response["watch_id"], &response["created"]], [&json!("-1"), &json!(true)]);
    }
}

#[tokio::test]
async fn any_user_reads_the_status_of_a_member() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    user.ok("maintenance/status", json!({})).await;
    for (token, text) in [("", NO_USER), ("forged", BAD_TOKEN)] {
        assert_eq!(root.with_token(token).error("maintenance/status", json!({})).await, text);
    }
}

#[tokio::test]
async fn the_status_of_authentication_needs_no_login() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    for session in [root.with_token(""), user] {
        assert_eq!(session.ok("auth/status", json!({})).await["enabled"], true);
    }
    assert_eq!(root.with_token("forged").error("auth/status", json!({})).await, BAD_TOKEN);
}

#[tokio::test]
async fn only_root_administers_the_cluster() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    root.permit("a", "READWRITE", "\0", "\0").await;
    let calls = [
        ("kv", "compaction"),
        ("cluster/member", "add remove update promote"),
        ("maintenance", "alarm defragment hash hashkv snapshot transfer-leadership"),
        ("auth", "enable disable"),
        ("auth/user", "add get list delete changepw grant revoke"),
        ("auth/role", "add get list delete grant revoke"),
    ];
    let body = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "name": "root", "role": "root" });
    for (service, names) in calls {
        for path in names.split(' ').map(|name| format!("{service}/{name}")) {
            assert_eq!(user.error(&path, body.clone()).await, DENIED, "{path}");
            assert_eq!(root.with_token("").error(&path, body.clone()).await, NO_USER, "{path}");
        }
    }
    for path in ["status", "defragment", "hash", "hashkv", "snapshot", "alarm"] {
        root.ok(&format!("maintenance/{path}"), body.clone()).await;
    }
}

/// The test reads the streams only after the change of the policy and the puts, so a stream sees
/// both at once.
#[tokio::test]
async fn a_watcher_ends_with_its_permission_and_leaks_no_later_event() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    let mut streams = Vec::new();
    for name in ["r/", "a/", "b/"] {
        let mut stream = user.open("watch", watch(key(name))).await;
        assert_eq!(next_message(&mut stream).await.unwrap()["created"], true);
        streams.push(stream);
    }
    root.forbid("a", "r/", "r0").await;
    for name in ["r/", "a/"] {
        root.ok("kv/put", key(name)).await;
    }
    let ended = next_message(&mut streams[0]).await.unwrap();
    assert_eq!(ended["cancel_reason"], refusal("PermissionDenied", DENIED));
    assert_eq!([&ended["canceled"], &ended["events"]], [&json!(true), &Value::Null]);
    assert_eq!(next_message(&mut streams[1]).await.unwrap()["events"][0]["kv"]["key"], "YS8=");

    // These streams wait, and have no event.
    let change = root.ok("auth/user/changepw", json!({ "name": "a", "password": "new" }));
    let (ended, _) = join(next_message(&mut streams[2]), change).await;
    assert_eq!(ended.unwrap()["cancel_reason"], refusal("Unauthenticated", BAD_TOKEN));
}

#[tokio::test]
async fn a_waiting_call_keeps_its_place_until_it_loses_its_permission() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    let first = root.ok("election/campaign", name("a")).await;
    let held = root.ok("lock/lock", name("b")).await;
    let mut observer = user.open("election/observe", name("a")).await;
    next_message(&mut observer).await.unwrap();
    let mut changes = member.node.store().watch(KeyRange::all()).start().unwrap();
    let mut next_kind = async || next(&mut changes).await.unwrap().unwrap().events()[0].kind();
    let mut waiting = Vec::new();
    for (path, body) in [("election/campaign", name("a")), ("lock/lock", name("b"))] {
        let user = user.clone();
        waiting.push(tokio::spawn(async move { user.call(path, body).await }));
        assert_eq!(next_kind().await, quorate::EventKind::Put);
    }
    root.forbid("a", "a/", "a0").await;
    assert_eq!(waiting.remove(0).await.unwrap(), Err(DENIED.into()));
    assert_eq!(next_kind().await, quorate::EventKind::Delete);
    root.ok("election/proclaim", json!({ "leader": first["leader"], "value": "YQ==" })).await;
    assert_eq!(next_message(&mut observer).await, Err(DENIED.into()));
    root.ok("lock/unlock", json!({ "key": held["key"] })).await;
    let acquired = waiting.remove(0).await.unwrap().unwrap();
    let stored = root.ok("kv/range", json!({ "key": acquired["key"] })).await;
    assert_eq!(stored["kvs"][0]["create_revision"], "5");
}

#[tokio::test]
async fn a_range_stream_ends_with_its_permission() {
    let member = TestMember::single().await;
    for number in 0..60 {
        member.node.store().put(format!("r/{number}"), vec![0; 60_000]).await.unwrap();
    }
    let (root, user) = root_and_user(&member).await;
    let start = async |range: pb::RangeRequest| {
        KvClient::new(user.calls.clone()).range_stream(request_of(&user, range)).await
    };
    assert_eq!(start(range("r/", "s")).await.unwrap_err().message(), DENIED);
    let mut messages = start(range("r/", "r0")).await.unwrap().into_inner();
    next(&mut messages).await.unwrap().unwrap();
    root.forbid("a", "r/", "r0").await;
    assert_eq!(next(&mut messages).await.unwrap().unwrap_err().message(), DENIED);
}

#[tokio::test]
async fn a_snapshot_ends_when_its_user_loses_the_role_root() {
    let member = TestMember::single().await;
    for number in 0..4 {
        member.node.store().put(format!("{number}"), vec![0; 60_000]).await.unwrap();
    }
    let (root, user) = root_and_user(&member).await;
    root.ok("auth/user/grant", json!({ "user": "a", "role": "root" })).await;
    let mut client = MaintenanceClient::new(user.calls.clone());
    let parts = client.snapshot(request_of(&user, pb::SnapshotRequest {})).await;
    let mut parts = parts.unwrap().into_inner();
    next(&mut parts).await.unwrap().unwrap();
    root.ok("auth/user/revoke", json!({ "name": "a", "role": "root" })).await;
    assert_eq!(parts.try_collect::<Vec<_>>().await.map(drop).unwrap_err().message(), DENIED);
}

#[tokio::test]
async fn renewals_end_with_their_user() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    user.ok("lease/grant", json!({ "ID": 1, "TTL": 600 })).await;
    let (requests, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let request = request_of(&user, stream::poll_fn(move |context| receiver.poll_recv(context)));
    let responses = LeaseClient::new(user.calls.clone()).lease_keep_alive(request).await;
    let mut responses = responses.unwrap().into_inner();
    let mut renew = async || {
        requests.send(pb::LeaseKeepAliveRequest { id: 1 }).unwrap();
        next(&mut responses).await.unwrap()
    };
    assert_eq!(renew().await.unwrap().ttl, 600);
    root.ok("auth/user/delete", json!({ "name": "a" })).await;
    assert_eq!(renew().await.unwrap_err().message(), DENIED);
}

#[tokio::test]
async fn a_watcher_ends_with_its_token_when_authentication_is_turned_on_again() {
    let member = TestMember::single().await;
    let (root, user) = root_and_user(&member).await;
    let mut stream = user.open("watch", watch(key("a/"))).await;
    next_message(&mut stream).await.unwrap();
    for path in ["auth/disable", "auth/enable"] {
        root.ok(path, json!({})).await;
    }
    let ended = next_message(&mut stream).await.unwrap();
    assert_eq!(ended["cancel_reason"], refusal("Unauthenticated", BAD_TOKEN));
}

#[tokio::test]
async fn a_refused_watcher_leaves_its_stream_open_if_the_member_cannot_catch_up() {
    let impatient = |config: Config| config.request_timeout(Duration::from_millis(100));
    let (leader, learner) = two_members(impatient).await;
    AuthSession::of(&leader, &AUTH).enable().await;
    learner.node.wait_ready(PATIENCE).await.unwrap();
    let mut stream = learner.watch_stream().await;
    learner.isolate();
    for _ in 0..2 {
        let response = stream.create(super::harness::watch("a", "")).await;
        assert_eq!(response.cancel_reason, refusal("InvalidArgument", NO_USER));
    }
}

#[tokio::test]
async fn the_v2_api_does_not_take_an_error_for_authentication_being_off() {
    let member = TestMember::single().await;
    let settings = V2Settings { prefix: "/p".into(), max_request_bytes: 1_024 };
    let api = v2::router(axum::Router::new(), member.node.clone(), &settings);
    for path in ["/v2/stats/self", "/v2/auth/enable"] {
        let response = api.clone().oneshot(Request::get(path).body(Body::empty()).unwrap()).await;
        assert_eq!(response.unwrap().status(), 500, "{path}");
    }
}

#[tokio::test]
async fn enabling_ends_the_v2_api_and_the_watchers_without_a_user() {
    let member = TestMember::single().await;
    let anyone = AuthSession::of(&member, &AUTH);
    let max_request_bytes = SETTINGS.max_request_bytes;
    let settings = V2Settings { prefix: "/p".into(), max_request_bytes };
    let api = v2::router(anyone.calls.clone(), member.node.clone(), &settings);
    let send = async |method, path: &str| {
        let request = Request::builder().method(method).uri(format!("/v2/{path}"));
        let request = request.extension(quorate_etcd::grpc::CertificateUser("root".into()));
        let response = api.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        (response.status().as_u16(), response.into_body().into_data_stream())
    };
    let (_, mut old_watcher) = send("GET", "keys/a?wait=true").await;
    let mut watcher = anyone.open("watch", watch(key("a"))).await;
    next_message(&mut watcher).await.unwrap();

    let root = anyone.enable().await;
    let ended = next_message(&mut watcher).await.unwrap();
    assert_eq!(ended["cancel_reason"], refusal("InvalidArgument", NO_USER));
    assert!(next(&mut old_watcher).await.is_none());
    let reads = ["keys/a", "keys/a?wait=true", "members", "machines", "stats/self", "stats/leader"];
    let writes = [("PUT", "keys/a?value=1"), ("DELETE", "keys/a"), ("DELETE", "members/1")];
    for (method, path) in reads.map(|path| ("GET", path)).into_iter().chain(writes) {
        assert_eq!(send(method, path).await.0, 401, "{method} {path}");
    }
    let status = send("GET", "auth/enable").await.1.next().await.unwrap().unwrap();
    assert_eq!(status, "{\"enabled\":true}\n");
    root.ok("auth/disable", json!({})).await;
    assert_eq!(send("PUT", "keys/a?value=1").await.0, 201);
}

/// The learner receives nothing while the policy changes, and its calls start
/// before it has caught up.
#[tokio::test]
async fn a_member_that_lags_follows_the_policy_of_the_log() {
    let (leader, learner) = two_members(|config| config).await;
    let late = AuthSession::of(&learner, &AUTH);
    late.ok("kv/put", key("r/")).await;
    let heal_during = async |session: AuthSession, calls: [(&str, Value); 2]| {
        let calls = calls.map(async |(path, body)| session.call(path, body).await.map(drop));
        let mut calls = std::pin::pin!(join_all(calls));
        let early = (&mut calls).now_or_never();
        let had_leader = learner.node.status().raft.leader.is_some();
        learner.local.network().heal_all();
        let results = match early {
            Some(results) => results,
            None => calls.await,
        };
        (results, had_leader)
    };

    learner.isolate();
    let (root, user) = root_and_user(&leader).await;
    let calls = [("kv/put", key("w/")), ("kv/range", key("r/"))];
    let refused = |text: &str| [Err(text.to_owned()), Err(text.to_owned())];
    assert_eq!(heal_during(late.clone(), calls.clone()).await.0, refused(NO_USER));

    learner.isolate();
    root.forbid("a", "w/", "w0").await;
    root.forbid("a", "r/", "r0").await;
    assert_eq!(heal_during(late.with_token(&user.token), calls.clone()).await.0, refused(DENIED));
    assert_eq!(leader.node.status().store.revision.get(), 2);

    // A member without a leader refuses at once, and a slow machine can make it lose the leader.
    loop {
        learner.node.wait_ready(PATIENCE).await.unwrap();
        learner.isolate();
        root.permit("a", "READWRITE", "r/", "x").await;
        let (results, had_leader) = heal_during(late.with_token(&user.token), calls.clone()).await;
        if had_leader {
            assert_eq!(results, [Ok(()), Ok(())]);
            break;
        }
        root.forbid("a", "r/", "x").await;
    }
}
