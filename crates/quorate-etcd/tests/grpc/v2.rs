//! Tests of the v2 API. `interop/v2_differential.py` compares its ordinary responses with etcd's.

use std::collections::BTreeSet;

use axum::Router;
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::{Request, header};
use axum::response::Response;
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use quorate_etcd::proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use quorate_etcd::v2::V2Settings;
use quorate_etcd::{grpc, v2};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::harness::{self, AUTH, PATIENCE, SETTINGS, TestMember, next};

struct V2Client(Router);

impl V2Client {
    /// Starts another instance of the API, which shares only the store with the others.
    fn of(member: &TestMember) -> Self {
        let calls = grpc::router(member.node.clone(), SETTINGS, &AUTH);
        let settings =
            V2Settings { prefix: "/p/".into(), max_request_bytes: SETTINGS.max_request_bytes };
        Self(v2::router(calls, member.node.clone(), &settings))
    }

    async fn send(&self, method: &str, uri: &str, content_type: &str, body: &str) -> Response {
        let request = Request::builder().method(method).uri(uri);
        let request = request.header(header::CONTENT_TYPE, content_type);
        self.0.clone().oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap()
    }

    /// Sends "METHOD PATH FORM", where the form is optional.
    async fn start(&self, line: &str) -> Response {
        let words: Vec<_> = line.split(' ').chain([""]).collect();
        let uri = format!("/v2/keys{}", words[1]);
        self.send(words[0], &uri, "application/x-www-form-urlencoded", words[2]).await
    }

    async fn call(&self, line: &str) -> Value {
        json_of(self.start(line).await).await
    }

    /// Returns the node of a request that must succeed.
    async fn node(&self, line: &str) -> Value {
        let mut response = self.call(line).await;
        assert!(response["node"].is_object(), "{line}: {response}");
        response["node"].take()
    }

    async fn keys(&self, line: &str) -> Vec<String> {
        let mut keys = Vec::new();
        collect_keys(&self.node(line).await, &mut keys);
        keys
    }

    async fn changes(&self, path: &str, query: &str) -> BodyDataStream {
        let response = self.start(&format!("GET {path}?wait=true&stream=true&{query}")).await;
        response.into_body().into_data_stream()
    }
}

async fn json_of(response: Response) -> Value {
    let body = tokio::time::timeout(PATIENCE, to_bytes(response.into_body(), usize::MAX));
    serde_json::from_slice(&body.await.unwrap().unwrap()).unwrap()
}

fn collect_keys(directory: &Value, keys: &mut Vec<String>) {
    for node in directory["nodes"].as_array().into_iter().flatten() {
        keys.push(node["key"].as_str().unwrap().to_owned());
        collect_keys(node, keys);
    }
}

/// Returns the next change as "ACTION KEY".
async fn next_change(changes: &mut BodyDataStream) -> String {
    let change: Value = serde_json::from_slice(&next(changes).await.unwrap().unwrap()).unwrap();
    format!("{} {}", change["action"], change["node"]["key"]).replace('"', "")
}

async fn stored_keys(member: &TestMember) -> Vec<bytes::Bytes> {
    member.range(harness::range("\0", "\0")).await.kvs.into_iter().map(|kv| kv.key).collect()
}

#[tokio::test]
async fn a_response_has_the_fields_and_headers_of_etcd() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    let created = client.start("PUT /d/a%20b value=1+%2B&ttl=900").await;
    assert_eq!(created.status(), 201);
    assert_eq!(created.headers()["x-etcd-index"], "2");
    let cluster = format!("{:x}", member.node.status().cluster.get());
    assert_eq!(created.headers()["x-etcd-cluster-id"], cluster);
    assert_eq!(json_of(created).await["node"]["ttl"], 900);
    assert_eq!(
        stored_keys(&member).await,
        ["/p/deadlines/d/a b/", "/p/nodes/d/", "/p/nodes/d/a b/"]
    );

    let failed = client.call("PUT /d/a%20b?prevIndex=9 prevValue=2").await;
    let cause = "[2 != 1 +] [9 != 2]";
    let message = "Compare failed";
    assert_eq!(failed, json!({ "errorCode": 101, "message": message, "cause": cause, "index": 2 }));
    let swapped = client.node("PUT //d/x/../a%20b/?prevIndex=2 value=2").await;
    let node = json!({ "key": "/d/a b", "value": "2", "modifiedIndex": 3, "createdIndex": 2 });
    assert_eq!(swapped, node);
    assert_eq!(client.node("GET /d").await["nodes"], json!([node]));
    assert_eq!(stored_keys(&member).await, ["/p/nodes/d/", "/p/nodes/d/a b/"]);
}

#[tokio::test]
async fn a_stream_has_each_visible_change_once_and_in_order() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    let mut live = client.changes("/a/b", "recursive=true").await;
    for line in [
        "PUT /a/b/c/d value=1",
        "PUT /a/b-x value=1",
        "PUT /a/b/_hidden/e value=1",
        "PUT /a/b/c/d refresh=true&ttl=900",
        "DELETE /a/b/c/d?prevValue=1",
        "PUT /a/b prevExist=true&ttl=900",
        "DELETE /a?recursive=true",
        "PUT /a/b prevExist=false",
    ] {
        client.node(line).await;
    }
    let mut past = client.changes("/a/b", "recursive=true&waitIndex=1").await;
    let changes =
        ["set /a/b/c/d", "compareAndDelete /a/b/c/d", "update /a/b", "delete /a", "create /a/b"];
    for change in changes {
        assert_eq!([next_change(&mut live).await, next_change(&mut past).await], [change; 2]);
    }
}

#[tokio::test]
async fn a_wait_needs_the_state_before_its_change() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    for value in 2..=4 {
        client.node(&format!("PUT /a value={value}")).await;
    }
    member.compact(3).await.unwrap();
    let error = client.call("GET /a?wait=true&waitIndex=3").await;
    assert_eq!((&error["errorCode"], &error["index"]), (&json!(401), &json!(4)));
    assert_eq!(error["cause"], "the requested history has been cleared [4/3]");
    assert_eq!(client.call("GET /a?wait=true&waitIndex=4").await["prevNode"]["value"], "3");
}

#[tokio::test]
async fn a_directory_expires_with_its_contents_and_leaves_nothing() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    client.node("PUT /kept value=1&ttl=18446744073709551615").await;
    client.node("PUT /d/file value=1&ttl=900").await;
    client.node("POST /d/queue value=1").await;
    let mut changes = client.changes("/d/file", "").await;
    client.node("PUT /d prevExist=true&dir=true&refresh=true&ttl=1").await;
    assert_eq!(next_change(&mut changes).await, "expire /d");
    client.node("PUT /d/file ttl=0").await;
    assert_eq!(next_change(&mut changes).await, "set /d/file");
    assert_eq!(next_change(&mut changes).await, "expire /d/file");
    let left = ["/p/deadlines/kept/", "/p/deletion", "/p/nodes/d/", "/p/nodes/kept/"];
    assert_eq!(stored_keys(&member).await, left);
}

#[tokio::test]
async fn a_follower_deletes_expired_keys_if_the_leader_does_not() {
    let leader = TestMember::single().await;
    leader.node.members().invite_learner("m1", "http://b:1").await.unwrap();
    let follower = leader.start_invited(|config| config).await;
    follower.node.wait_ready(PATIENCE).await.unwrap();
    let client = V2Client::of(&follower);
    client.node("PUT /a ttl=0").await;
    assert_eq!(client.call("GET /a?wait=true&waitIndex=3").await["action"], "expire");
    assert_eq!(client.send("GET", "/v2/stats/leader", "", "").await.status(), 403);
}

#[tokio::test]
async fn concurrent_writes_are_atomic() {
    let member = TestMember::single().await;
    let clients = [V2Client::of(&member), V2Client::of(&member)];
    let all = async |line: &str| {
        join_all((0..24).map(|n| {
            let client = &clients[n % 2];
            let line = line.replace('N', &n.to_string());
            async move { client.call(&line).await }
        }))
        .await
    };
    let successes =
        |all: Vec<Value>| all.iter().filter(|response| response["node"].is_object()).count();
    assert_eq!(successes(all("PUT /a/lock prevExist=false&value=free").await), 1);
    assert_eq!(successes(all("PUT /a/lock prevValue=free&value=N").await), 1);
    assert_eq!(successes(all("PUT /a/lock prevExist=true&value=N").await), 24);
    assert_eq!(successes(all("PUT /b/c/N value=1").await), 24);
    let sets = all("PUT /a/lock value=N").await;
    let replaced: BTreeSet<_> = sets.iter().map(|set| set["prevNode"].to_string()).collect();
    assert_eq!(replaced.len(), 24, "each write reports the version that it has replaced");
    assert_eq!(successes(all("DELETE /a/lock").await), 1);

    assert_eq!(successes(all("POST /queue value=N").await), 24);
    let queue = clients[0].node("GET /queue").await;
    let items = queue["nodes"].as_array().unwrap();
    assert_eq!(items.len(), 24);
    assert!(items.is_sorted_by_key(|item| item["createdIndex"].as_u64()), "{queue}");
}

#[tokio::test]
async fn a_directory_is_not_deleted_while_it_gets_a_file() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    for deletion in ["DELETE /d?dir=true", "DELETE /d?recursive=true"] {
        for is_put_first in [false, true] {
            client.call("DELETE /d?recursive=true").await;
            client.node("PUT /d dir=true").await;
            let mut lines = [deletion, "PUT /d/file value=1"];
            lines.rotate_left(usize::from(is_put_first));
            join_all(lines.map(|line| client.call(line))).await;
            let stored = stored_keys(&member).await;
            let has = |key: &str| stored.iter().any(|stored| stored == key);
            assert_eq!(has("/p/nodes/d/"), has("/p/nodes/d/file/"), "{lines:?}");
            assert!(has("/p/nodes/d/file/") || deletion.contains("recursive"), "{lines:?}");
        }
    }
}

#[tokio::test]
async fn a_listing_continues_after_a_large_subdirectory() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    for line in ["PUT /a value=1", "PUT /b dir=true", "PUT /b-x value=1", "PUT /c/d value=1"] {
        client.node(line).await;
    }
    let store = member.node.store();
    let files = (0..2_100).map(|n| store.put(format!("/p/nodes/b/{n}/"), "v").into_future());
    assert!(join_all(files).await.iter().all(Result::is_ok));
    assert_eq!(client.keys("GET /").await, ["/a", "/b", "/b-x", "/c"]);
    assert_eq!(client.keys("GET /b").await.len(), 2_100);
    assert_eq!(client.keys("GET /?recursive=true").await.len(), 2_105);
}

#[tokio::test]
async fn keys_can_be_deleted_during_an_alarm() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    client.node("PUT /d/a value=1").await;
    let mut changes = client.changes("/", "recursive=true").await;
    let request = pb::AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 1,
        alarm: pb::AlarmType::Nospace.into(),
    };
    member.maintenance().alarm(request).await.unwrap();
    assert_eq!(client.call("PUT /b value=1").await["errorCode"], 300);
    client.node("DELETE /d?recursive=true").await;
    assert_eq!(next_change(&mut changes).await, "delete /d");
}

#[tokio::test]
async fn a_client_of_v3_can_write_anything_below_the_prefix() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    let mut changes = client.changes("/", "recursive=true").await;
    let deep = format!("/p/nodes/{}", "a/".repeat(20_000));
    for key in ["/p/nodes/", "/p/nodes/x", "/p/nodes//", "/p/nodes/../", "/p/deadlines/", &deep] {
        member.put(key, "").await;
    }
    let max = i64::MAX;
    let huge = format!("v2 file set {max} {max} {max}\n");
    for value in ["", "\n", "v2 file", "v2 directory\n", "v2 file set -1 -1\n", "zz", &huge] {
        for key in ["/p/nodes/a/", "/p/counters/q/", "/p/deletion"] {
            member.put(key, value).await;
        }
        assert_eq!(client.keys("GET /?recursive=true").await[0], "/a");
        client.node("PUT /a value=1").await;
        client.node("POST /q value=1").await;
        client.node("DELETE /q?recursive=true").await;
        for change in ["set /a", "set /a", "create /q/", "delete /q"] {
            assert!(next_change(&mut changes).await.starts_with(change), "{value:?}: {change}");
        }
    }
    member.put("/p/nodes/no/parent/", "").await;
    assert_eq!(client.keys("GET /?recursive=true").await, ["/a"]);
}

#[tokio::test]
async fn a_request_over_a_limit_names_the_limit() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    let value = |bytes| format!("PUT /a value={}", "x".repeat(bytes));
    for (line, code, cause) in [
        (value(SETTINGS.max_request_bytes), 209, "request is too large"),
        (value(3 * SETTINGS.max_request_bytes), 210, "(limit 196608 bytes)"),
        // Each body is read, so that the connection stays usable.
        (value(3 * SETTINGS.max_request_bytes).replace("PUT", "DELETE"), 210, "(limit"),
        (format!("PUT {}", "/a".repeat(65)), 209, "65 names (limit 64)"),
        (format!("GET /{}", "a".repeat(4_096)), 209, "4097 bytes (limit 4096)"),
        (format!("PUT /a {}", "a&".repeat(1_000)), 210, "parameters (limit 1000)"),
        ("GET /%f".to_owned(), 210, "invalid URL escape"),
    ] {
        let error = client.call(&line).await;
        assert_eq!(error["errorCode"], code, "{error}");
        assert!(error["cause"].as_str().unwrap().contains(cause), "{error}");
    }
    assert!(stored_keys(&member).await.is_empty());

    tokio::time::pause();
    let silent = Body::from_stream(stream::pending::<std::io::Result<String>>());
    let response = client.0.oneshot(Request::put("/v2/keys/a").body(silent).unwrap()).await;
    let error = json_of(response.unwrap()).await;
    assert_eq!(error["cause"], "the request is incomplete after 30s");
}

/// Checks that `held` unread responses make others wait, and that dropping them ends the wait.
async fn assert_limited<T>(
    member: &TestMember,
    mut responses: FuturesUnordered<impl Future<Output = T>>,
    held: usize,
) -> Vec<T> {
    let mut unread: Vec<T> = responses.by_ref().take(held).collect().await;
    let others = async {
        while let Some(response) = responses.next().await {
            unread.push(response);
        }
    };
    tokio::select! {
        () = others => panic!("the share of the connection is used up"),
        () = async { for _ in 0..50 { member.put("other", "").await; } } => {}
    }
    drop(unread);
    tokio::time::timeout(PATIENCE, responses.collect()).await.unwrap()
}

#[tokio::test]
async fn the_unread_responses_to_writes_and_waits_hold_the_budget() {
    let member = TestMember::single().await;
    let connection = axum::Extension(grpc::ClientConnection::default());
    let client = V2Client(V2Client::of(&member).0.layer(connection));
    for (key, byte) in [("wait", "x"), ("wait", "y"), ("write", "%01")] {
        client.node(&format!("PUT /{key} value={}", byte.repeat(61_000))).await;
    }
    let error = client.call("PUT /write prevValue=x").await;
    assert!(error["cause"].as_str().unwrap().len() < 2_000);

    // A connection has 16 MiB for each kind. A response has both values, and `%01` takes six bytes.
    let writes = (0..24).map(|_| client.start("PUT /write refresh=true&ttl=900"));
    for response in assert_limited(&member, writes.collect(), 22).await {
        let change = json_of(response).await;
        assert_eq!(change["node"]["value"].as_str().unwrap().len(), 61_000);
        assert_eq!(change["node"]["value"], change["prevNode"]["value"]);
    }
    let waits = (0..140).map(|_| async {
        let mut changes = client.changes("/wait", "waitIndex=3").await;
        (changes.next().await, changes)
    });
    assert_limited(&member, waits.collect(), 136).await;
}

#[tokio::test]
async fn unread_responses_of_a_connection_wait_for_the_budget() {
    let member = TestMember::single().await;
    let client = V2Client::of(&member);
    // JSON takes six bytes for each of these, so a response is about 4.4 MB.
    for n in 0..12 {
        client.node(&format!("PUT /{n} value={}", "%01".repeat(61_000))).await;
    }
    let client = V2Client(client.0.layer(axum::Extension(grpc::ClientConnection::default())));
    let unread = join_all((0..7).map(|_| client.start("GET /"))).await;
    let mut waiting = Box::pin(client.keys("GET /"));
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the share of the connection is used up"),
        // Another connection is served in the meantime.
        () = async { for _ in 0..2 { V2Client::of(&member).keys("GET /").await; } } => {}
    }
    drop(unread);
    assert_eq!(waiting.await.len(), 12);
}

#[tokio::test]
async fn members_are_listed_added_and_removed() {
    let member = TestMember::single().await;
    grpc::publish_client_urls(&member.node, &["http://a:2".into()]).await.unwrap();
    let client = V2Client::of(&member);
    let id = format!("{:x}", member.node.id().get());
    let send =
        async |method, uri: &str, body| client.send(method, uri, "application/json", body).await;
    let own =
        json!({ "id": id, "name": "m0", "peerURLs": ["http://a:1"], "clientURLs": ["http://a:2"] });
    assert_eq!(json_of(send("GET", "/v2/members", "").await).await, json!({ "members": [own] }));
    assert_eq!(json_of(send("GET", "/v2/members/leader", "").await).await, own);
    assert_eq!(json_of(send("GET", "/v2/stats/self", "").await).await["leaderInfo"]["leader"], id);
    assert_eq!(json_of(send("GET", "/v2/stats/leader", "").await).await["leader"], id);
    let machines = send("GET", "/v2/machines", "").await.into_body();
    assert_eq!(to_bytes(machines, 100).await.unwrap(), "http://a:2");

    let urls = r#"{"peerURLs":["http://b:1"]}"#;
    assert_eq!(client.send("POST", "/v2/members", "text/plain", urls).await.status(), 415);
    assert_eq!(send("POST", "/v2/members", "[").await.status(), 400);
    let added = json_of(send("POST", "/v2/members", urls).await).await;
    assert_eq!(send("POST", "/v2/members", urls).await.status(), 409);
    assert_eq!(send("PUT", &format!("/v2/members/{id}"), urls).await.status(), 409);
    let uri = format!("/v2/members/{}", added["id"].as_str().unwrap());
    assert_eq!(send("DELETE", &uri, "").await.status(), 204);
    assert_eq!(send("DELETE", &uri, "").await.status(), 404);
}
