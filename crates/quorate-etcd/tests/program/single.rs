//! A single member: its start, its endpoints, its TLS and its end, and the gateway.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures_util::{StreamExt, stream};
use quorate_etcd::proto::etcdserverpb::{
    self as pb, kv_client::KvClient, watch_client::WatchClient,
};
use quorate_tcp::internals::{ProcessSignal, reserve_address};

use super::harness::{
    MemberAddresses, READY, assert_contains, connect, http_get, keys, put, range, start,
};
use super::scenarios::{join_scenarios, spawn};
use super::tls::{connect_tls, make_certificates, tls_flags};

#[test]
fn a_member_serves_tls_and_stops() {
    join_scenarios([
        spawn(three_settings_start_a_member_that_stops_despite_a_watch_and_keeps_its_data),
        spawn(a_client_needs_a_certificate_of_the_authority),
        spawn(auto_tls_generates_the_certificates),
    ]);
}

async fn three_settings_start_a_member_that_stops_despite_a_watch_and_keeps_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let address = reserve_address();
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, Permissions::from_mode(0o755)).unwrap();
    let urls = format!("--listen-client-urls http://{address} --advertise-client-urls http://a:1");
    let mut program = start(dir.path(), &format!("--data-dir data {urls}"));
    program.wait_for(READY);
    let mode = |dir: &Path| fs::metadata(dir).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&data), mode(&data.join("member"))), (0o755, 0o700));
    let channel = connect(&address);
    assert_eq!(put(&channel, "a", 0).await, 2);

    let create = pb::WatchCreateRequest { key: "a".into(), ..pb::WatchCreateRequest::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
    let mut watch = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    program.stop_with(ProcessSignal::Terminate);

    // With data, the initial settings do not count.
    let initial = "--initial-cluster b=http://b:1 --initial-cluster-token other";
    let urls = format!("{urls} --listen-peer-urls http://{}", reserve_address());
    let mut program = start(dir.path(), &format!("--data-dir data {urls} {initial}"));
    program.wait_for(READY);
    assert_eq!(keys(&connect(&address)).await, ["a"]);
    program.stop_with(ProcessSignal::Interrupt);
}

/// BST-26
#[tokio::test]
async fn the_format_rises_early_only_with_min_format() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    member.start_ready(dir.path(), "--max-format 1").0.stop_with(ProcessSignal::Terminate);
    let mut program = member.start(dir.path(), "");
    program.wait_for("the cluster format will rise");
    program.stop_with(ProcessSignal::Terminate);
    member.start(dir.path(), "--min-format 2").wait_for("the cluster format has risen");
}

/// CMP-1
#[tokio::test]
async fn a_member_restarts_after_a_compaction_at_zero() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let flags = "--snapshot-count 1 --max-snapshots 1 --max-txn-ops 1";
    let (program, channel) = member.start_ready(dir.path(), flags);
    KvClient::new(channel.clone()).compact(pb::CompactionRequest::default()).await.unwrap();
    // Each put is larger than a snapshot file, so each makes a snapshot due.
    let key = "k".repeat(2000);
    for _ in 0..20 {
        put(&channel, &key, 0).await;
    }
    program.stop_with(ProcessSignal::Terminate);

    let (_program, channel) = member.start_ready(dir.path(), flags);
    assert_eq!(keys(&channel).await, [key]);
}

#[tokio::test]
async fn health_version_and_metrics_share_the_port_and_have_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let metrics = reserve_address();
    let flags = format!("--listen-metrics-urls http://{metrics} --log-outputs stderr,log");
    let flags = format!("{flags} --metrics extensive");
    let (program, channel) = member.start_ready(dir.path(), &flags);
    put(&channel, "a", 0).await;
    for address in [&member.client, &metrics] {
        assert_contains(&http_get(address, "/health"), &["200 OK", r#"{"health":"true""#]);
        assert_contains(&http_get(address, "/readyz"), &["200 OK"]);
        assert_contains(&http_get(address, "/version"), &[r#""etcdserver":"3."#]);
        assert_contains(&http_get(address, "/v2/keys"), &["404 Not Found"]);
        let expected = [
            "\netcd_server_has_leader 1\n",
            "\netcd_debugging_mvcc_keys_total 1\n",
            "\netcd_mvcc_put_total 1\n",
            "\ngrpc_server_handling_seconds_count{grpc_method=\"Put\",",
            "\nprocess_cpu_seconds_total ",
        ];
        assert_contains(&http_get(address, "/metrics"), &expected);
    }
    assert!(range(&connect(&metrics), 0).await.is_err());
    program.stop_with(ProcessSignal::Terminate);
    assert_contains(&fs::read_to_string(dir.path().join("log")).unwrap(), &[READY]);
}

#[tokio::test]
async fn the_v2_api_is_on_the_client_port_and_uses_its_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let metrics = reserve_address();
    let flags = "--enable-v2 --experimental-enable-v2v3 /old";
    let later = member.start(dir.path(), &format!("{flags} --v2-deprecation write-only"));
    later.fails_with("enable-v2 is true, but v2-deprecation is write-only");
    let flags = format!("{flags} --listen-metrics-urls http://{metrics}");
    let (program, channel) = member.start_ready(dir.path(), &flags);
    put(&channel, "/old/nodes/a/", 0).await;
    assert_contains(&http_get(&member.client, "/v2/keys"), &["200 OK", r#"{"key":"/a","#]);
    assert_contains(&http_get(&metrics, "/v2/keys"), &["404 Not Found"]);
    let counter = "\netcd_http_received_total{method=\"GET\"} 1\n";
    assert_contains(&http_get(&metrics, "/metrics"), &[counter]);
    program.stop_with(ProcessSignal::Terminate);
}

#[tokio::test]
async fn a_yaml_file_sets_the_directory_of_the_log_and_requires_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("https");
    make_certificates(dir.path(), &[&member]);
    let url = member.client_url();
    let yaml = format!(
        "{{wal-dir: log, listen-client-urls: '{url}', advertise-client-urls: '{url}', \
         client-transport-security: {{auto-tls: true, \
         cert-file: tls/a.pem, key-file: tls/a.key, trusted-ca-file: tls/ca.pem, \
         client-cert-auth: true}}}}"
    );
    fs::write(dir.path().join("etcd.yml"), yaml).unwrap();
    let mut program = start(dir.path(), "--config-file etcd.yml");
    program.wait_for(READY);
    let client = |identity| connect_tls(dir.path(), member.client_url(), "tls/ca", identity);
    assert!(range(&client(None), 0).await.is_err());
    put(&client(Some("tls/client")), "only in the log", 0).await;
    let mut files = fs::read_dir(dir.path().join("log")).unwrap().flatten();
    let has_key = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains("only in the log");
    assert!(files.any(|file| fs::read(file.path()).is_ok_and(has_key)));
}

#[test]
fn each_command_has_a_help_text_and_rejects_the_flags_of_the_others() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["", "restore", "gateway start"] {
        start(dir.path(), &format!("{command} -help")).succeeds();
    }
    for args in
        ["restore", "gateway", "restore a --debug", "--discard-auth", "--name a restore a", "a"]
    {
        assert_eq!(start(dir.path(), args).wait().0, Some(2), "{args}");
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[tokio::test]
async fn required_certificates_without_https_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let flags = "--trusted-ca-file a --client-cert-auth";
    member.start(dir.path(), flags).fails_with("no client URL is https");
    let with_metrics = format!("{flags} --listen-metrics-urls https://{}", reserve_address());
    member.start(dir.path(), &with_metrics).fails_with("no client URL is https");
    let mut program = member.start_ready(dir.path(), "--trusted-ca-file a").0;
    program.wait_for("clients need no certificate, because the URL is not https");
    drop(program);
    member
        .start(dir.path(), "--peer-trusted-ca-file a")
        .fails_with("TLS between members is incomplete");
}

async fn a_client_needs_a_certificate_of_the_authority() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::new("a", "https");
    make_certificates(dir.path(), &[&member]);
    let mut program = member.start(dir.path(), &tls_flags("a"));
    program.wait_for(READY);
    let client = |identity| connect_tls(dir.path(), member.client_url(), "tls/ca", identity);
    assert!(range(&client(None), 0).await.is_err());
    program.wait_for("the other side has sent no certificate");
    assert!(range(&client(Some("tls/a-peer")), 0).await.is_err());
    assert!(range(&connect(&member.client), 0).await.is_err());
    put(&client(Some("tls/client")), "a", 0).await;

    // A new authority and a new certificate need no restart.
    fs::rename(dir.path().join("tls"), dir.path().join("old")).unwrap();
    make_certificates(dir.path(), &[&member]);
    assert_eq!(keys(&client(Some("tls/client"))).await, ["a"]);
    assert!(range(&client(Some("old/client")), 0).await.is_err());
}

async fn auto_tls_generates_the_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::new("a", "https");
    member.start(dir.path(), "--peer-auto-tls").fails_with("set cert-file and key-file");
    let mut program = member.start(dir.path(), "--auto-tls --peer-auto-tls");
    program.wait_for(READY);
    let certificate = "a.etcd/fixtures/client/cert";
    assert_eq!(
        put(&connect_tls(dir.path(), member.client_url(), certificate, None), "a", 0).await,
        2
    );
}

#[tokio::test]
async fn the_gateway_skips_an_endpoint_that_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let (_program, direct) = member.start_ready(dir.path(), "");
    let address = reserve_address();
    let endpoints = [reserve_address(), member.client_url()].join(",");
    let endpoints = format!("{endpoints} --endpoints {}", reserve_address());
    let flags = format!("gateway start --endpoints={endpoints} --listen-addr {address}");
    let mut gateway = start(dir.path(), &flags);
    gateway.wait_for("ready to proxy");
    for key in ["a", "b", "c"] {
        put(&connect(&address), key, 0).await;
    }
    assert_eq!(keys(&direct).await, ["a", "b", "c"]);
    gateway.stop_with(ProcessSignal::Terminate);
}
