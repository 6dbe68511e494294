//! The Auth service and its tokens, through the JSON gateway. `permissions.rs` has the other calls.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::Request;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use jsonwebtoken::{EncodingKey, Header};
use quorate_etcd::grpc::{self, AuthSettings, CertificateUser, JwtKeys};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::harness::{AUTH, PATIENCE, SETTINGS, TestMember};

pub const DENIED: &str = "etcdserver: permission denied";
pub const NO_USER: &str = "etcdserver: user name is empty";
pub const BAD_TOKEN: &str = "etcdserver: invalid auth token";
const OLD_TOKEN: &str = "etcdserver: revision of auth store is old";
const BAD_LOGIN: &str = "etcdserver: authentication failed, invalid user ID or password";

/// A client of the gateway. The password of each user is its name.
#[derive(Clone)]
pub struct AuthSession {
    pub calls: Router,
    gateway: Router,
    pub token: String,
    certificate: Option<CertificateUser>,
}

impl AuthSession {
    /// Starts another instance of the services, which shares only the node with the others.
    pub fn of(member: &TestMember, settings: &AuthSettings) -> Self {
        let calls = grpc::router(member.node.clone(), SETTINGS, settings);
        let gateway = quorate_etcd::json::router(calls.clone(), SETTINGS);
        Self { calls, gateway, token: String::new(), certificate: None }
    }

    pub fn with_token(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    pub async fn open(&self, path: &str, body: Value) -> BodyDataStream {
        let mut request = Request::post(format!("/v3/{path}")).header("authorization", &self.token);
        if let Some(user) = &self.certificate {
            request = request.extension(user.clone());
        }
        let request = request.body(Body::from(body.to_string())).unwrap();
        self.gateway.clone().oneshot(request).await.unwrap().into_body().into_data_stream()
    }

    /// Returns the first message of a call, or the text of its error.
    pub async fn call(&self, path: &str, body: Value) -> Result<Value, String> {
        let mut chunks = tokio::time::timeout(PATIENCE, self.open(path, body)).await.unwrap();
        next_message(&mut chunks).await
    }

    pub async fn ok(&self, path: &str, body: Value) -> Value {
        self.call(path, body).await.unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    pub async fn error(&self, path: &str, body: Value) -> String {
        self.call(path, body).await.expect_err(path)
    }

    pub async fn log_in(&self, name: &str) -> Self {
        let response = self.ok("auth/authenticate", login(name, name)).await;
        self.with_token(response["token"].as_str().unwrap())
    }

    /// Adds a user with a role of the same name.
    pub async fn add_user(&self, name: &str) {
        self.ok("auth/user/add", login(name, name)).await;
        self.ok("auth/role/add", json!({ "name": name })).await;
        self.ok("auth/user/grant", json!({ "user": name, "role": name })).await;
    }

    /// Turns authentication on, and returns root.
    pub async fn enable(&self) -> Self {
        self.add_user("root").await;
        self.ok("auth/enable", json!({})).await;
        self.log_in("root").await
    }

    pub async fn permit(&self, role: &str, kind: &str, key: &str, end: &str) {
        self.ok("auth/role/grant", permission(role, kind, key, end)).await;
    }

    pub async fn forbid(&self, role: &str, key: &str, end: &str) {
        self.ok("auth/role/revoke", with(keys(key, end), "role", role)).await;
    }

    async fn revision(&self) -> u64 {
        self.ok("auth/status", json!({})).await["authRevision"].as_str().unwrap().parse().unwrap()
    }
}

pub async fn next_message(chunks: &mut BodyDataStream) -> Result<Value, String> {
    let chunk = super::harness::next(chunks).await.unwrap().unwrap();
    let mut value: Value = serde_json::from_slice(&chunk).unwrap();
    if let Some(error) = value.get("error") {
        return Err(error.get("message").unwrap_or(error).as_str().unwrap().to_owned());
    }
    Ok(value.get_mut("result").map(Value::take).unwrap_or(value))
}

pub fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

pub fn key(key: &str) -> Value {
    json!({ "key": base64(key) })
}

pub fn keys(first: &str, end: &str) -> Value {
    with(key(first), "range_end", base64(end))
}

pub fn with(mut object: Value, name: &str, value: impl Into<Value>) -> Value {
    object[name] = value.into();
    object
}

fn login(name: &str, password: &str) -> Value {
    json!({ "name": name, "password": password })
}

fn permission(role: &str, kind: &str, key: &str, end: &str) -> Value {
    json!({ "name": role, "perm": with(keys(key, end), "permType", kind) })
}

#[tokio::test]
async fn a_refused_change_has_the_error_of_etcd_and_no_effect() {
    let member = TestMember::single().await;
    let anyone = AuthSession::of(&member, &AUTH);
    assert_eq!(
        anyone.error("auth/enable", json!({})).await,
        "etcdserver: root user does not exist"
    );
    anyone.ok("auth/user/add", login("root", "root")).await;
    assert!(anyone.error("auth/enable", json!({})).await.ends_with("does not have root role"));
    let as_root = json!({ "user": "root", "role": "root" });
    anyone.ok("auth/user/grant", as_root.clone()).await;
    anyone.ok("auth/enable", json!({})).await;
    let root = anyone.log_in("root").await;
    root.add_user("a").await;
    root.ok("auth/user/add", json!({ "name": "cert", "options": { "no_password": true } })).await;
    assert_eq!(root.revision().await, 7);

    let long = "x".repeat(1_001);
    for (path, body, text) in [
        ("user/add", login("", "a"), "user name is empty"),
        ("user/add", login("a", "a"), "user name already exists"),
        ("user/add", login("b", ""), "set no_password"),
        ("user/add", login("b", &"x".repeat(73)), "1 to 72 bytes"),
        ("user/add", login(&long, "a"), "has 1001 bytes (limit 1000)"),
        ("user/add", json!({ "name": "b", "hashedPassword": "YQ==" }), "must be a bcrypt hash"),
        ("user/get", json!({ "name": "b" }), "user name not found"),
        ("user/delete", json!({ "name": "b" }), "user name not found"),
        ("user/delete", json!({ "name": "root" }), "invalid auth management"),
        ("user/changepw", login("b", "b"), "user name not found"),
        ("user/changepw", login("a", ""), "1 to 72 bytes"),
        ("user/changepw", login("cert", "a"), "has no_password"),
        ("user/grant", json!({ "user": "b", "role": "a" }), "user name not found"),
        ("user/grant", json!({ "user": "a", "role": "b" }), "role name not found"),
        ("user/revoke", json!({ "name": "a", "role": "b" }), "role is not granted to the user"),
        ("user/revoke", json!({ "name": "root", "role": "root" }), "invalid auth management"),
        ("role/add", json!({}), "role name is empty"),
        ("role/add", json!({ "name": "a" }), "role name already exists"),
        ("role/get", json!({ "role": "b" }), "role name not found"),
        ("role/delete", json!({ "role": "b" }), "role name not found"),
        ("role/delete", json!({ "role": "root" }), "invalid auth management"),
        ("role/grant", json!({ "name": "a" }), "permission not given"),
        ("role/grant", permission("a", "READ", "", "b"), "invalid auth management"),
        ("role/grant", permission("a", "READ", "b", "b"), "invalid auth management"),
        ("role/grant", permission("b", "READ", "a", ""), "role name not found"),
        ("role/grant", permission("a", "READ", &"k".repeat(65_536), ""), "(limit 65536)"),
        ("role/revoke", with(key("a"), "role", "a"), "permission is not granted to the role"),
        ("authenticate", login("a", "b"), BAD_LOGIN),
        ("authenticate", login("b", "b"), BAD_LOGIN),
        ("authenticate", login("cert", ""), BAD_LOGIN),
    ] {
        let error = root.error(&format!("auth/{path}"), body).await;
        assert!(error.contains(text), "{path}: {error}");
    }
    root.ok("auth/user/grant", as_root).await;
    root.ok("auth/enable", json!({})).await;
    assert_eq!(root.revision().await, 7);
    for _ in 0..2 {
        root.ok("auth/disable", json!({})).await;
        assert_eq!(anyone.revision().await, 8);
    }
    assert_eq!(member.node.status().store.revision.get(), 1);
}

#[tokio::test]
async fn a_user_reads_only_its_own_records() {
    let member = TestMember::single().await;
    let root = AuthSession::of(&member, &AUTH).enable().await;
    for name in ["b", "a"] {
        root.add_user(name).await;
    }
    root.ok("auth/user/grant", json!({ "user": "b", "role": "a" })).await;
    for (kind, key) in [("READWRITE", "z"), ("READ", "k"), ("WRITE", "z")] {
        root.permit("a", kind, key, "").await;
    }
    let a = root.log_in("a").await;
    let b = root.log_in("b").await;
    let expected = json!([key("k"), with(key("z"), "permType", "WRITE")]);
    assert_eq!(b.ok("auth/role/get", json!({ "role": "a" })).await["perm"], expected);
    assert_eq!(b.ok("auth/user/get", json!({ "name": "b" })).await["roles"], json!(["a", "b"]));
    assert_eq!(a.error("auth/role/get", json!({ "role": "b" })).await, DENIED);
    assert_eq!(a.error("auth/user/get", json!({ "name": "b" })).await, DENIED);
    let everything = json!([{ "permType": "READWRITE", "range_end": "AA==" }]);
    assert_eq!(root.ok("auth/role/get", json!({ "role": "root" })).await["perm"], everything);

    root.ok("auth/role/delete", json!({ "role": "a" })).await;
    assert_eq!(b.ok("auth/user/get", json!({ "name": "b" })).await["roles"], json!(["b"]));
    assert_eq!(root.ok("auth/role/list", json!({})).await["roles"], json!(["b", "root"]));
    assert_eq!(root.ok("auth/user/list", json!({})).await["users"], json!(["a", "b", "root"]));
}

#[tokio::test]
async fn concurrent_changes_and_writes_through_two_instances_all_succeed() {
    let member = TestMember::single().await;
    let first = AuthSession::of(&member, &AUTH).enable().await;
    let both = [AuthSession::of(&member, &AUTH).with_token(&first.token), first];
    let before = both[0].revision().await;
    let both = &both;
    let callers = (0..24).map(|number| async move {
        both[number % 2].permit("root", "READ", &format!("k{number}"), "").await;
        both[number % 2].ok("kv/put", key("k")).await;
    });
    join_all(callers).await;
    assert_eq!(both[1].revision().await, before + 24);
    assert_eq!(both[1].ok("kv/range", key("k")).await["kvs"][0]["version"], "24");
}

#[tokio::test]
async fn the_users_and_roles_leave_room_for_other_attributes() {
    let member = TestMember::single().await;
    let anyone = AuthSession::of(&member, &AUTH);
    let attributes = member.node.store().attributes();
    // Valid roles that have only a long name field.
    let record = [&[0x0a, 0xfc, 0xff, 0x03][..], &vec![b'x'; 65_532]].concat();
    for number in 0..47 {
        attributes.put(format!("auth/role/{number}"), record.clone()).await.unwrap();
    }
    anyone.ok("auth/role/add", json!({ "name": "a" })).await;
    let error = anyone.error("auth/role/grant", permission("a", "READ", &"k".repeat(64_000), ""));
    assert!(error.await.ends_with("(limit 3145728): delete some"));
}

#[tokio::test]
async fn a_simple_token_ends_with_its_password_its_user_and_authentication() {
    let member = TestMember::single().await;
    let root = AuthSession::of(&member, &AUTH).enable().await;
    let probe = async |session: &AuthSession| {
        session.call("cluster/member/list", json!({})).await.map(drop)
    };
    root.add_user("a").await;
    let first = root.log_in("a").await;
    root.add_user("b").await;
    assert_eq!(probe(&first).await, Ok(()));
    for at in [0, 45, first.token.len() - 1] {
        let mut forged = first.token.clone().into_bytes();
        forged[at] = if forged[at] == b'A' { b'Q' } else { b'A' };
        let forged = root.with_token(str::from_utf8(&forged).unwrap());
        assert_eq!(probe(&forged).await, Err(BAD_TOKEN.into()), "{at}");
    }
    let expiring = AuthSession::of(&member, &AuthSettings { token_ttl: Duration::ZERO, ..AUTH });
    assert_eq!(probe(&expiring.with_token(&first.token)).await, Err(BAD_TOKEN.into()));

    let password = "a password in clear text";
    root.ok("auth/user/changepw", login("a", password)).await;
    assert_eq!(probe(&first).await, Err(BAD_TOKEN.into()));
    assert_eq!(root.error("auth/authenticate", login("a", "a")).await, BAD_LOGIN);
    root.ok("auth/authenticate", login("a", password)).await;
    let stored = format!("{:?}", member.node.store().attributes().list("").await.unwrap());
    assert!(stored.contains("$2a$04$") && !stored.contains(password), "{stored}");
    let hash = base64(&bcrypt::hash("a", 4).unwrap());
    root.ok("auth/user/changepw", json!({ "name": "a", "hashedPassword": hash })).await;

    let second = root.log_in("a").await;
    root.ok("auth/user/delete", json!({ "name": "a" })).await;
    assert_eq!(probe(&second).await, Err(BAD_TOKEN.into()));
    root.ok("auth/user/add", json!({ "name": "a", "hashedPassword": hash })).await;
    assert_eq!(probe(&second).await, Err(BAD_TOKEN.into()), "the hash is the same");

    root.ok("auth/disable", json!({})).await;
    assert_eq!(probe(&second).await, Ok(()));
    root.ok("auth/enable", json!({})).await;
    assert_eq!(probe(&root).await, Err(BAD_TOKEN.into()));
}

/// The role is corrupt, so any call that builds the rights of the user fails with "is corrupt".
#[tokio::test]
async fn a_caller_without_credentials_cannot_make_a_member_read_roles() {
    let member = TestMember::single().await;
    let root = AuthSession::of(&member, &AUTH).enable().await;
    root.add_user("a").await;
    let user = root.log_in("a").await;
    member.node.store().attributes().put("auth/role/a", vec![0xff]).await.unwrap();
    assert!(user.error("kv/range", key("a")).await.contains("is corrupt"));
    let forged = root.with_token(&format!("AAAAAAAA{}", user.token.split_at(8).1));
    assert_eq!(forged.error("kv/range", key("a")).await, BAD_TOKEN);
    assert_eq!(root.error("auth/authenticate", login("a", "b")).await, BAD_LOGIN);
}

#[tokio::test]
async fn a_stream_outlives_the_expiry_of_its_token() {
    let member = TestMember::single().await;
    let root = AuthSession::of(&member, &AUTH).enable().await;
    let keys = JwtKeys::new("HS256", Some(&[7; 32]), None, Duration::from_secs(1)).unwrap();
    let anyone = AuthSession::of(&member, &AuthSettings { jwt: Some(keys.into()), ..AUTH });
    // On a slow machine, the token can expire before its first use.
    let (session, mut stream) = loop {
        let session = anyone.log_in("root").await;
        let mut stream = session.open("watch", json!({ "create_request": key("a") })).await;
        if next_message(&mut stream).await.unwrap()["canceled"] != true {
            break (session, stream);
        }
    };
    let mut polls = tokio::time::interval(Duration::from_millis(100));
    while session.call("kv/range", key("a")).await != Err(BAD_TOKEN.into()) {
        polls.tick().await;
    }
    root.ok("kv/put", key("a")).await;
    assert_eq!(next_message(&mut stream).await.unwrap()["events"][0]["kv"]["key"], base64("a"));
}

#[tokio::test]
async fn a_jwt_is_valid_for_its_revision() {
    let member = TestMember::single().await;
    let secret = [7; 32];
    let keys = JwtKeys::new("HS256", Some(&secret), None, PATIENCE * 10).unwrap();
    let settings = AuthSettings { jwt: Some(keys.into()), ..AUTH };
    let root = AuthSession::of(&member, &settings).enable().await;
    root.ok("kv/put", key("a")).await;
    root.add_user("a").await;
    assert_eq!(root.error("kv/put", key("a")).await, OLD_TOKEN);
    root.ok("auth/user/changepw", login("root", "root")).await;
    assert_eq!(root.error("auth/user/list", json!({})).await, OLD_TOKEN);

    let revision = root.log_in("root").await.revision().await;
    let claims = json!({ "username": "root", "revision": revision, "exp": 1_u64 << 40 });
    for (claims, secret, expected) in [
        (claims.clone(), secret, Ok(())),
        (claims.clone(), [8; 32], Err(BAD_TOKEN)),
        (with(claims.clone(), "exp", 1), secret, Err(BAD_TOKEN)),
        (with(claims.clone(), "login", "of another cluster"), secret, Err(BAD_TOKEN)),
        (with(claims.clone(), "revision", revision - 1), secret, Err(OLD_TOKEN)),
        (with(claims.clone(), "username", "a"), secret, Err(DENIED)),
    ] {
        let key = EncodingKey::from_secret(&secret).unwrap();
        let token = jsonwebtoken::encode(&Header::default(), &claims, &key).unwrap();
        let result = root.with_token(&token).call("auth/user/list", json!({})).await;
        assert_eq!(result.map(drop), expected.map_err(String::from), "{claims}");
    }
}

#[tokio::test]
async fn a_certificate_names_the_user_of_a_call_without_a_token() {
    let member = TestMember::single().await;
    let root = AuthSession::of(&member, &AUTH).enable().await;
    root.add_user("a").await;
    let named = |name: &str| AuthSession {
        certificate: Some(CertificateUser(name.into())),
        ..root.with_token("")
    };
    named("root").ok("kv/put", key("a")).await;
    let with_token = named("root").log_in("a").await;
    assert_eq!(with_token.error("kv/put", key("a")).await, DENIED);
    assert_eq!(named("root").with_token("x").error("kv/put", key("a")).await, BAD_TOKEN);
    assert_eq!(named("b").error("kv/put", key("a")).await, DENIED);
    assert!(named("b").error("auth/user/list", json!({})).await.ends_with("user name not found"));

    let request = Request::post("/v3/auth/user/list").header("origin", "https://page.test");
    let request = request.extension(CertificateUser("root".into())).body(Body::empty());
    let response = root.gateway.oneshot(request.unwrap()).await.unwrap();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&body).unwrap()["message"], NO_USER);
}
