//! What the ports serve over HTTP, and to whom.

use std::net::TcpStream;

use quorate_tcp::internals::{TestProcess, reserve_address};

use super::harness::{
    MemberAddresses, READY, TIMERS, assert_contains, command_in, http_get, http_request,
    with_few_files,
};
use super::scenarios::{join_scenarios, spawn};

const STATUS: &str = "POST /v3/maintenance/status";

#[test]
fn a_member_without_a_quorum_answers_over_http() {
    join_scenarios([
        spawn(each_check_of_a_probe_has_a_name),
        spawn(a_member_without_a_quorum_breaks_the_connections_of_v2_clients),
    ]);
}

#[tokio::test]
async fn by_default_no_page_may_use_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let metrics = reserve_address();
    let flags = format!("--enable-v2 --listen-metrics-urls http://{metrics}");
    let _program = member.start_ready(dir.path(), &flags);
    let request = |line, headers: &str| http_request(&member.client, line, headers);
    assert_contains(&request("PUT /v2/keys/a?value=kept", "Host: any"), &["201 Created"]);

    let upgrade = "http://page\r\nConnection: Upgrade\r\nUpgrade: websocket";
    // After DNS rebinding, the origin of a foreign page has the same name as the host.
    for origin in ["http://page", "null", "", "http://rebound:2379", upgrade] {
        let headers = format!("Host: rebound:2379\r\nOrigin: {origin}");
        for line in [
            STATUS,
            "OPTIONS /v3/kv/put",
            "GET /v3/watch",
            "POST /v3beta/kv/deleterange",
            "POST /etcdserverpb.KV/DeleteRange",
            "GET /v2/keys/a",
            "PUT /v2/keys/a?value=changed",
            "POST /v2/keys/b",
            "DELETE /v2/keys/a",
            "GET /v2/members",
            "GET /metrics",
        ] {
            let response = request(line, &headers);
            assert_contains(&response, &["403 Forbidden", "cors"]);
            assert!(!response.contains("access-control"), "{response}");
        }
        assert_contains(&http_request(&metrics, "GET /metrics", &headers), &["403 Forbidden"]);
    }
    assert_contains(&request("GET /v2/keys/a", "Host: any"), &[r#""value":"kept""#]);
    assert_contains(&request(STATUS, "Host: any"), &["200 OK", r#""version":"3.6."#]);
    assert_contains(&request("OPTIONS /", "Host: any"), &["200 OK"]);
}

#[tokio::test]
async fn a_star_allows_every_page() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let _program = member.start_ready(dir.path(), "--cors *");
    let allowed = "access-control-allow-origin: *";
    let headers = "Host: any\r\nOrigin: http://page";
    let response = http_request(&member.client, STATUS, headers);
    assert_contains(&response, &["200 OK", allowed, r#""version":"3.6."#]);
    let preflight = http_request(&member.client, "OPTIONS /v3/kv/put", headers);
    assert_contains(&preflight, &["200 OK", allowed, "content-length: 0"]);
}

#[tokio::test]
async fn only_the_listed_origins_and_hosts_are_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let metrics = reserve_address();
    let flags = format!(
        "--cors http://page:1,HTTPS://Typed:443/ --host-whitelist good,::1 \
         --listen-metrics-urls http://{metrics}"
    );
    let _program = member.start_ready(dir.path(), &flags);
    let request = |line, headers| http_request(&member.client, line, headers);
    let response = request(STATUS, "Host: good:2379\r\nOrigin: http://page:1");
    assert_contains(&response, &["200 OK", "access-control-allow-origin: http://page:1"]);
    let response = request(STATUS, "Host: [::1]:2379\r\nOrigin: https://typed");
    assert_contains(&response, &["200 OK", "access-control-allow-origin: https://typed"]);
    for origin in ["http://page:2", "http://page:10", "https://page:1", "http://typed", "null"] {
        let headers = format!("Host: good\r\nOrigin: {origin}");
        assert_contains(&http_request(&member.client, STATUS, &headers), &["403 Forbidden"]);
    }

    let as_grpc = "Host: bad\r\nContent-Type: application/grpc";
    for (line, headers) in [(STATUS, "Host: bad"), (STATUS, as_grpc), ("GET /health", "A: b")] {
        assert_contains(&request(line, headers), &["421 Misdirected Request"]);
    }
    assert_contains(&request("POST /etcdserverpb.Maintenance/Status", as_grpc), &["404 Not Found"]);
    assert_contains(&http_get(&metrics, "/health"), &["200 OK"]);
    assert_contains(&http_request(&metrics, STATUS, "Host: good"), &["404 Not Found"]);
}

#[tokio::test]
async fn the_gateway_moves_to_its_own_port_or_is_turned_off() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let http = reserve_address();
    let program =
        member.start_ready(dir.path(), &format!("--listen-client-http-urls http://{http}"));
    assert_contains(&http_request(&http, STATUS, "Host: a"), &["200 OK"]);
    assert_contains(&http_request(&member.client, STATUS, "Host: a"), &["404 Not Found"]);
    drop(program);
    let _program = member.start_ready(dir.path(), "--enable-grpc-gateway=false");
    assert_contains(&http_request(&member.client, STATUS, "Host: a"), &["404 Not Found"]);
}

/// `increase` of Prometheus misses the first event of a counter that has no earlier sample.
#[tokio::test]
async fn counters_start_at_zero() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let _program = member.start_ready(dir.path(), "");
    let page = http_get(&member.client, "/metrics");
    let has_zero = |series: &str| page.contains(&format!("\n{series} 0\n"));

    let mut all = Vec::from(
        [
            "etcd_mvcc_range_total",
            "etcd_mvcc_put_total",
            "etcd_mvcc_delete_total",
            "etcd_mvcc_txn_total",
            "etcd_server_health_success",
            "etcd_server_health_failures",
            "etcd_server_proposals_failed_total",
        ]
        .map(str::to_owned),
    );
    let labels = r#"grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    all.push(format!("grpc_server_started_total{{{labels}}}"));
    let codes = "OK Canceled Unknown InvalidArgument DeadlineExceeded NotFound AlreadyExists \
        PermissionDenied ResourceExhausted FailedPrecondition Aborted OutOfRange Unimplemented \
        Internal Unavailable DataLoss Unauthenticated";
    for code in codes.split(' ') {
        all.push(format!("grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}}"));
    }
    let missing = Vec::from_iter(all.iter().filter(|series| !has_zero(series)));
    assert!(missing.is_empty(), "these series are not 0: {missing:#?}");
}

async fn each_check_of_a_probe_has_a_name() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::new("a", "http");
    let list = format!("--initial-cluster a={},b=http://{}", member.peer_url(), reserve_address());
    let mut program = member.start(dir.path(), &list);
    program.wait_for("listening for clients");
    let get = |path| http_get(&member.client, path);
    let failure = "[-]linearizable_read failed: RAFT NO LEADER";
    assert_contains(&get("/readyz"), &["503", "[+]serializable_read ok", failure]);
    assert_contains(&get("/readyz/linearizable_read"), &["503", failure]);
    assert_contains(&get("/readyz?exclude=linearizable_read"), &["200 OK", "\r\n\r\nok\n"]);
    assert_contains(&get("/livez/serializable_read?verbose"), &["[+]serializable_read ok\nok\n"]);
    assert_contains(&get("/livez/non_learner"), &["404"]);
    assert_contains(&get("/version"), &[r#""etcdcluster":"3.6.0","storage":"3.6.0"}"#]);
}

async fn a_member_without_a_quorum_breaks_the_connections_of_v2_clients() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::new("a", "http");
    let list = format!("--initial-cluster a={},b=http://{}", member.peer_url(), reserve_address());
    let mut program = member.start(dir.path(), &format!("{list} --enable-v2"));
    program.wait_for("listening for clients");
    for line in ["PUT /v2/keys/a", "GET /v2/keys/a?wait=true", "GET /v2/members"] {
        let response = http_request(&member.client, line, "Host: a");
        assert_contains(&response, &["chunked", "there is no connection available"]);
        assert!(!response.ends_with("0\r\n\r\n"), "the body is complete: {response}");
    }
    assert_contains(&http_request(&member.client, STATUS, "Host: a"), &["503", r#""code":14"#]);
}

#[test]
fn idle_clients_cannot_take_all_open_files() {
    let dir = tempfile::tempdir().unwrap();
    let clients = reserve_address();
    let metrics = reserve_address();
    let flags = format!(
        "--listen-client-urls http://{clients} --advertise-client-urls http://{clients} \
         --listen-metrics-urls http://{metrics} {TIMERS}"
    );
    let mut program =
        TestProcess::start("a", &mut command_in(dir.path(), with_few_files(), &flags));
    program.wait_for(READY);
    let idle = Vec::from_iter((0..150).map(|_| TcpStream::connect(&clients).unwrap()));
    program.wait_for("new connections wait");
    assert_contains(&http_get(&metrics, "/health"), &["200 OK"]);
    drop(idle);
    assert_contains(&http_get(&clients, "/health"), &["200 OK"]);
}
