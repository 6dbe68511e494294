//! Socket files, wildcard addresses and the options of sockets.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;

use quorate_etcd::proto::etcdserverpb::{self as pb, cluster_client::ClusterClient};
use quorate_tcp::internals::{ProcessSignal, TestProcess, reserve_address};
use tonic::transport::Endpoint;

use super::harness::{
    MemberAddresses, READY, TIMERS, assert_contains, connect_endpoint, http_get, keys, put, start,
    start_with,
};
use super::scenarios::{join_scenarios, spawn};

#[test]
fn members_listen_on_each_kind_of_socket() {
    join_scenarios([
        spawn(socket_files_are_served_replaced_after_a_crash_and_removed_at_the_exit),
        spawn(each_wildcard_listens_on_ipv4),
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        spawn(each_wildcard_works_on_a_machine_without_ipv6),
        spawn(two_members_share_their_ports_only_with_socket_reuse_port),
    ]);
}

fn get_health(file: &Path) -> String {
    let mut socket = UnixStream::connect(file).unwrap();
    socket.write_all(b"GET /health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = Vec::new();
    // A listener with TLS can reset the connection.
    let _ = socket.read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}

async fn socket_files_are_served_replaced_after_a_crash_and_removed_at_the_exit() {
    let dir = tempfile::tempdir().unwrap();
    let files =
        ["client.sock", "secure:1", "metrics:2", "peer:3"].map(|name| dir.path().join(name));
    let client = format!("unix://{}", files[0].display());
    let flags = format!(
        "--listen-client-urls {client},unixs://secure:1 --advertise-client-urls {client} \
         --listen-metrics-urls unix://metrics:2 --listen-peer-urls unix://peer:3 \
         --initial-advertise-peer-urls unix://peer:3 --auto-tls {TIMERS}"
    );
    let connect = || connect_endpoint(Endpoint::from_shared(client.clone()).unwrap());
    let mut program = start(dir.path(), &flags);
    program.wait_for(READY);
    put(&connect(), "a", 0).await;
    assert_contains(&get_health(&files[2]), &["200 OK"]);
    assert!(!get_health(&files[1]).contains("HTTP"));
    let list = ClusterClient::new(connect()).member_list(pb::MemberListRequest::default()).await;
    let member = list.unwrap().into_inner().members.remove(0);
    assert_eq!([member.peer_urls, member.client_urls].concat(), ["unix://peer:3", &client]);

    // A second process leaves the files of the first one alone.
    start(dir.path(), &format!("{flags} --data-dir other")).fails_with("already in use");
    drop(program);
    assert!(files.iter().all(|file| file.exists()));
    let mut program = start(dir.path(), &flags);
    program.wait_for(READY);
    assert_eq!(keys(&connect()).await, ["a"]);
    program.stop_with(ProcessSignal::Terminate);
    assert!(!files.iter().any(|file| file.exists()));

    fs::write(&files[2], "data").unwrap();
    start(dir.path(), &flags).fails_with("is not a socket");
    assert!(files[2].is_file() && !files[0].exists());
}

/// Starts a member with each form of the wildcard. Returns the ports that the system has chosen.
fn start_on_wildcards(dir: &Path, variables: &[(&str, &str)]) -> (TestProcess, [u16; 3]) {
    let urls = ["http://0.0.0.0:0", "http://[::]:0", "http://:0"];
    let flags = format!(
        "--listen-client-urls {} --advertise-client-urls http://a:1 \
         --listen-peer-urls http://0.0.0.0:0 {TIMERS}",
        urls.join(",")
    );
    let mut program = start_with(dir, &flags, variables);
    program.wait_for(READY);
    let ports = urls.map(|url| {
        let line: serde_json::Value =
            serde_json::from_str(&program.wait_for(&format!("\"{url}\""))).unwrap();
        line["address"].as_str().unwrap().parse::<SocketAddr>().unwrap().port()
    });
    (program, ports)
}

fn assert_each_wildcard_listens_on(host: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (_program, ports) = start_on_wildcards(dir.path(), &[]);
    for port in ports {
        assert_contains(&http_get(&format!("{host}:{port}"), "/health"), &["200 OK"]);
    }
}

async fn each_wildcard_listens_on_ipv4() {
    assert_each_wildcard_listens_on("127.0.0.1");
}

#[test]
#[ignore = "it needs IPv6"]
fn each_wildcard_listens_on_ipv6() {
    assert_each_wildcard_listens_on("[::1]");
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
async fn each_wildcard_works_on_a_machine_without_ipv6() {
    let dir = tempfile::tempdir().unwrap();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/program/no_ipv6.c");
    let mut compile = std::process::Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", "no_ipv6.so", source]).current_dir(&dir);
    assert!(compile.status().unwrap().success());
    let (_program, ports) = start_on_wildcards(dir.path(), &[("LD_PRELOAD", "./no_ipv6.so")]);
    for port in ports {
        assert_contains(&http_get(&format!("127.0.0.1:{port}"), "/health"), &["200 OK"]);
        TcpStream::connect(format!("[::1]:{port}")).unwrap_err();
    }
}

async fn two_members_share_their_ports_only_with_socket_reuse_port() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::new("a", "http");
    let start_with_flags = |flags: &str| member.start(dir.path(), flags);
    let mut first = start_with_flags("--socket-reuse-port");
    first.wait_for(READY);
    start_with_flags("--socket-reuse-address --data-dir second").fails_with("already in use");
    let other_client = format!("--listen-client-urls http://{}", reserve_address());
    start_with_flags(&format!("{other_client} --data-dir second")).fails_with(&member.peer);
    start_with_flags("--socket-reuse-port --data-dir second").wait_for(READY);
}

#[test]
fn one_address_with_and_without_tls_is_refused_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberAddresses::standalone("http");
    let address = &member.client;
    let (_, port) = address.rsplit_once(':').unwrap();
    for flags in [
        format!("--listen-client-urls http://{address},https://{address}"),
        format!("--listen-client-urls http://{address},https://0.0.0.0:{port}"),
        format!("--listen-client-urls http://[::]:{port},https://{address}"),
        format!("--listen-client-urls https://{address},http://{address} --socket-reuse-port"),
        format!("--listen-metrics-urls https://{address}"),
        format!("--listen-peer-urls https://{address} --peer-auto-tls"),
        "--listen-client-urls unix://a:1,unixs://a:1".to_owned(),
    ] {
        member.start(dir.path(), &format!("--auto-tls {flags}")).fails_with("with and without TLS");
    }
    let apart = format!("--auto-tls --listen-client-urls http://{address},unix://a:1,unixs://b:1");
    member.start(dir.path(), &apart).wait_for(READY);
}
