//! The JSON gateway. `interop/json_gateway.py` compares its calls with those of an etcd.

use std::convert::Infallible;

use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::Request;
use axum::response::Response;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use quorate_etcd::grpc::{self, ClientConnection};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::harness::{AUTH, PATIENCE, SETTINGS, TestMember, next};

/// A member, and one connection to its gateway.
struct JsonClient {
    member: TestMember,
    router: Router,
}

impl JsonClient {
    async fn start() -> Self {
        let member = TestMember::single().await;
        let calls = grpc::router(member.node.clone(), SETTINGS, &AUTH);
        let router = quorate_etcd::json::router(calls, SETTINGS);
        Self { member, router: router.layer(Extension(ClientConnection::default())) }
    }

    async fn send(&self, request: Request<Body>) -> Response {
        self.router.clone().oneshot(request).await.unwrap()
    }

    async fn call(&self, path: &str, body: impl Into<Body>) -> (u16, Value) {
        parse(self.send(post(path, body)).await).await
    }

    async fn stream(&self, path: &str, body: impl Into<Body>) -> BodyDataStream {
        self.send(post(path, body)).await.into_body().into_data_stream()
    }
}

fn post(path: &str, body: impl Into<Body>) -> Request<Body> {
    Request::post(format!("/v3/{path}")).body(body.into()).unwrap()
}

/// Returns the status, and the body without the header of the response.
async fn parse(response: Response) -> (u16, Value) {
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let mut value: Value = serde_json::from_slice(&body).unwrap();
    value.as_object_mut().unwrap().remove("header");
    (status, value)
}

async fn next_line(chunks: &mut BodyDataStream) -> Value {
    let chunk = next(chunks).await.unwrap().unwrap();
    serde_json::from_slice(chunk.strip_suffix(b"\n").unwrap()).unwrap()
}

/// Returns a body that sends one byte at a time, and then stays open.
fn open_body(text: &'static str) -> Body {
    let bytes = stream::iter(text.as_bytes().chunks(1)).chain(stream::pending());
    Body::from_stream(bytes.map(|byte| Ok::<_, Infallible>(Bytes::from_static(byte))))
}

#[tokio::test]
async fn responses_have_the_names_of_the_proto_files_and_no_defaults() {
    let client = JsonClient::start().await;
    let lease = r#"{"TTL":60,"ID":9007199254740993}"#;
    let granted = json!({ "ID": "9007199254740993", "TTL": "60" });
    assert_eq!(client.call("lease/grant", lease).await, (200, granted));
    assert_eq!(client.call("kv/put", r#"{"key":"+/8="}"#).await, (200, json!({})));
    let kv = json!({ "key": "+/8=", "create_revision": "2", "mod_revision": "2", "version": "1" });
    let beta = Request::post("/v3beta/kv/range").body(r#"{"key":"+/8="}"#.into()).unwrap();
    assert_eq!(parse(client.send(beta).await).await.1, json!({ "kvs": [kv], "count": "1" }));
    let (_, list) = client.call("cluster/member/list", "").await;
    assert_eq!(list["members"][0]["peerURLs"], json!(["http://a:1"]));
    let (_, status) = client.call("maintenance/status", "null").await;
    assert_eq!(
        [&status["storageVersion"], &status["downgradeInfo"]],
        [&json!("3.6.0"), &json!({})]
    );
}

#[tokio::test]
async fn the_forms_of_both_dialects_mean_the_same() {
    let client = JsonClient::start().await;
    client.member.put("a", "").await;
    client.member.put("b", "").await;
    let plain = r#"{"key":"YQ==","range_end":"/w==","limit":"1","sort_order":"DESCEND"}"#;
    let expected = client.call("kv/range", plain).await;
    assert_eq!(expected.1["kvs"][0]["key"], "Yg==");
    let forms: [(&str, &[&str]); 5] = [
        (r#""1""#, &["1", "1.0", "1e0", r#""1.0""#, r#"" 1""#, r#"7,"limit":1"#]),
        (r#""/w==""#, &[r#""/w""#, r#""_w==""#, r#""/w\r\n==""#, "[255]"]),
        (r#""DESCEND""#, &["2", r#"1,"sortOrder":2"#]),
        ("range_end", &["rangeEnd"]),
        ("}", &[r#","Limit":{"a":[]},"revision":null}"#, "} and more"]),
    ];
    for (old, news) in forms {
        for body in news.iter().map(|new| plain.replace(old, new)) {
            assert_eq!(client.call("kv/range", body.clone()).await, expected, "{body}");
        }
    }
    let txn = r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"","version":null}]}"#;
    assert_eq!(client.call("kv/txn", txn).await.1, json!({ "succeeded": true }));
}

#[tokio::test]
async fn invalid_json_fails_and_changes_nothing() {
    let client = JsonClient::start().await;
    let numbers = ["1.5", "\"0x1\"", "\"01\"", "\"+1\"", "\"\"", "true", "9223372036854775808"];
    let numbers = numbers.into_iter().chain(["-9223372036854775809", "9007199254740993.0"]);
    let puts = numbers.map(|number| format!(r#""lease":{number}"#));
    let puts = puts.chain([r#""value":"!""#, r#""value":[256]"#, r#""prev_kv":1"#].map(Into::into));
    let puts =
        puts.map(|field| format!(r#"{{"success":[{{"request_put":{{"key":"YQ==",{field}}}}}]}}"#));
    let others = [
        r#"{"compare":[{"key":"YQ==","result":"greater"}]}"#.to_owned(),
        r#"{"compare":[{"key":"YQ==","version":1,"lease":1}]}"#.to_owned(),
        format!(r#"{{"success":"{}"}}"#, "a".repeat(100_000)),
        "[".repeat(1_000),
        "{".to_owned(),
        "7".to_owned(),
    ];
    for body in puts.chain(others) {
        let (status, error) = client.call("kv/txn", body.clone()).await;
        assert_eq!((status, &error["code"]), (400, &json!(3)), "{body}");
        let text = error["message"].as_str().unwrap();
        assert!(text.starts_with("invalid JSON: ") && text.len() < 400, "{text}");
    }
    assert_eq!(client.member.put("k", "v").await, 2);
}

#[tokio::test]
async fn errors_have_a_status_and_the_fields_of_all_versions() {
    let client = JsonClient::start().await;
    let text = "etcdserver: requested lease not found";
    let expected = (404, json!({ "error": text, "code": 5, "message": text }));
    assert_eq!(client.call("kv/put", r#"{"key":"YQ==","lease":1}"#).await, expected);
    assert_eq!(client.call("kv/put/", "").await.0, 404);
    assert_eq!(client.call("maintenance/downgrade", "").await.0, 501);
    let get = Request::get("/v3/kv/range").body(Body::empty()).unwrap();
    assert_eq!(client.send(get).await.status(), 501);

    let put = |bytes: usize| format!(r#"{{"key":"YQ==","value":"{}"}}"#, "AAAA".repeat(bytes / 3));
    let limit = SETTINGS.max_request_bytes;
    for (bytes, status) in [(limit - 9, 200), (limit + 9, 400), (600 << 10, 429), (2 << 20, 429)] {
        assert_eq!(client.call("kv/put", put(bytes)).await.0, status, "{bytes}");
    }
}

#[tokio::test]
async fn a_watch_continues_after_its_body_and_ends_with_an_error() {
    let client = JsonClient::start().await;
    let create = r#"{"create_request":{"key":"YQ==","watch_id":5}} {"create_request":7}"#;
    let mut chunks = client.stream("watch", create).await;
    assert_eq!(next_line(&mut chunks).await["result"]["created"], true);
    client.member.put("a", &"v".repeat(60_000)).await;
    client.call("kv/deleterange", r#"{"key":"YQ=="}"#).await;
    let mut types = Vec::new();
    while types.len() < 2 {
        let line = next_line(&mut chunks).await;
        types.extend(
            line["result"]["events"].as_array().unwrap().iter().map(|event| event["type"].clone()),
        );
    }
    assert_eq!(types, [Value::Null, json!("DELETE")]);

    client.member.node.close(PATIENCE).await.unwrap();
    let expected = json!({ "error": {
        "code": 14, "grpc_code": 14, "http_code": 503, "http_status": "Service Unavailable",
        "message": "etcdserver: server stopped",
    }});
    assert_eq!(next_line(&mut chunks).await, expected);
    assert!(next(&mut chunks).await.is_none());
    assert_eq!(client.call("watch", create).await, (503, expected));
}

#[tokio::test]
async fn each_value_of_a_stream_has_a_response_however_the_body_is_split() {
    let client = JsonClient::start().await;
    let three = r#"{"ID":1}{"other":{"a":"}\"}\\"},"ID":2} {"ID":3}"#;
    for (body, ends) in [(open_body(three), false), (Body::from(three), true)] {
        let mut chunks = client.stream("lease/keepalive", body).await;
        for id in ["1", "2", "3"] {
            assert_eq!(next_line(&mut chunks).await["result"]["ID"], id);
        }
        assert!(!ends || next(&mut chunks).await.is_none());
    }
    assert_eq!(client.call("lease/keepalive", "{]").await.0, 400);
}

#[tokio::test]
async fn a_slow_request_and_a_call_with_a_timeout_fail() {
    let client = JsonClient::start().await;
    tokio::time::pause();
    for path in ["kv/put", "watch"] {
        let (status, error) = client.call(path, open_body(r#"{"key":"#)).await;
        assert_eq!(status, 504);
        assert!(error["message"].as_str().unwrap().contains("incomplete after 30s"), "{error}");
    }
    for (timeout, status) in [("1H", 504), ("soon", 400)] {
        let mut request = post("election/observe", r#"{"name":"YQ=="}"#);
        request.headers_mut().insert("grpc-timeout", timeout.parse().unwrap());
        assert_eq!(client.send(request).await.status(), status);
    }
}

#[tokio::test]
#[ignore = "it is slow"]
async fn slow_unread_json_holds_the_budget_of_its_connection() {
    let client = JsonClient::start().await;
    for key in 0..80 {
        client.member.put(&key.to_string(), &"v".repeat(60_000)).await;
    }
    // Each response has 4.8 MB, and a connection has 32 MiB for large responses.
    let request = || post("kv/range", r#"{"key":"AA==","range_end":"AA=="}"#);
    let all = || client.send(request());
    let mut unread = Vec::new();
    for _ in 0..6 {
        unread.push(all().await);
    }
    let mut waiting = Box::pin(all());
    let calls = grpc::router(client.member.node.clone(), SETTINGS, &AUTH);
    let other_connection = quorate_etcd::json::router(calls, SETTINGS);
    let others = async {
        for _ in 0..2 {
            assert_eq!(other_connection.clone().oneshot(request()).await.unwrap().status(), 200);
        }
    };
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the share of the connection is used up"),
        () = others => {}
    }
    assert_eq!(parse(unread.remove(0)).await.1["kvs"].as_array().unwrap().len(), 80);
    assert_eq!(waiting.await.status(), 200);
}
