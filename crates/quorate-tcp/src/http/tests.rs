//! Requests to the routes of a real node.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use quorate::internals::disk::MemoryDisk;
use quorate::{Access, Config, ErrorKind, LocalCluster, LocalNetwork};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn fetch_as(address: SocketAddr, host: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    let mut response = String::new();
    socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).unwrap();
    socket.read_to_string(&mut response).unwrap();
    response
}

#[track_caller]
fn check(address: SocketAddr, path: &str, code: u16) -> String {
    let response = fetch_as(address, "localhost:8081", path);
    assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{path}: {response}");
    response
}

fn open() -> (tempfile::TempDir, Node, HttpListener) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(Config::new("a", dir.path()), LocalNetwork::new().endpoint());
    let node = node.wait().unwrap();
    let http = serve(&node, "127.0.0.1:0", "127.0.0.1:0").unwrap();
    (dir, node, http)
}

#[test]
fn a_node_is_live_and_has_a_dashboard_before_it_is_ready() {
    let (_dir, node, http) = open();
    check(http.probes_addr(), "/live", 200);
    check(http.probes_addr(), "/ready", 503);
    let json = check(http.dashboard_addr(), "/overview.json", 200);
    assert!(json.contains(r#""state":"searching""#) && json.contains("is not ready"), "{json}");
    node.bootstrap().wait().unwrap();
    node.wait_ready(TIMEOUT).wait().unwrap();
    // Connections that send nothing do not block a probe.
    let _idle = Vec::from_iter((0..100).map(|_| TcpStream::connect(http.probes_addr()).unwrap()));
    check(http.probes_addr(), "/ready", 200);
}

/// DUR-45, SEL-24
#[test]
fn a_full_member_fails_its_probe_but_still_serves_an_operator() {
    let cluster = LocalCluster::new(3, |_, config| config.segment_bytes(4 << 20)).unwrap();
    let disks = [(); 3].map(|()| MemoryDisk::new());
    for (member, disk) in disks.iter().enumerate() {
        let config = cluster.config(member).vfs(Arc::new(disk.clone()));
        cluster.start_with(member, config).wait().unwrap();
    }
    cluster.wait_ready(TIMEOUT).wait().unwrap();
    let node = cluster.node(2).unwrap();
    disks[2].set_capacity(Some(disks[2].used() + (12 << 20)));
    while node.store().put("k", vec![0; 64 << 10]).wait().is_ok() {}
    let http = serve(&node, "127.0.0.1:0", "127.0.0.1:0").unwrap();
    check(http.probes_addr(), "/ready", 503);
    check(http.probes_addr(), "/live", 200);
    node.wait_ready(TIMEOUT).wait().unwrap();

    let connector = cluster.connector(&[2], "operator", Access::all());
    let operator = quorate::client::connect(connector).wait().unwrap();
    assert_eq!(operator.put("new", "").wait().unwrap_err().kind(), ErrorKind::NoSpace);
    // The deletion also needs the vote of the full member.
    cluster.crash(0).wait().unwrap();
    operator.delete("k").timeout(TIMEOUT).wait().unwrap();
}

/// Only Linux has a second loopback address by default.
#[cfg(target_os = "linux")]
#[test]
fn the_connections_of_a_stranger_displace_no_probe() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (_dir, _node, http) = open();
    let mut probe = TcpStream::connect(http.probes_addr()).unwrap();
    let connect = |_| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 2], 0))).unwrap();
        runtime.block_on(socket.connect(http.probes_addr())).unwrap()
    };
    let mut flood = Vec::from_iter((0..100).map(connect));
    assert_eq!(
        runtime.block_on(tokio::io::AsyncReadExt::read(&mut flood[0], &mut [0])).unwrap(),
        0
    );

    let mut response = String::new();
    probe.write_all(b"GET /live HTTP/1.1\r\n\r\n").unwrap();
    probe.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
}

#[test]
fn the_overview_has_no_values_and_only_its_own_port_serves_it() {
    let (_dir, node, http) = open();
    node.bootstrap().wait().unwrap();
    let store = node.store();
    let jobs = node.store().queue("mail");
    let session = store.session(TIMEOUT).wait().unwrap();
    let _leader = store.election("cron").campaign("SECRET").session(&session).wait().unwrap();
    jobs.enqueue("SECRET").wait().unwrap();
    jobs.claim().session(&session).wait().unwrap().fail("SECRET").wait().unwrap();
    let json = check(http.dashboard_addr(), "/overview.json", 200);
    assert!(json.contains("cron") && json.contains("mail") && !json.contains("SECRET"), "{json}");
    assert!(check(http.dashboard_addr(), "/overview", 200).contains("default-src 'none'"));
    check(http.dashboard_addr(), "/", 307);
    check(http.probes_addr(), "/overview.json", 404);
    assert!(fetch_as(http.dashboard_addr(), "example.com", "/overview.json").contains(" 421 "));
}
