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
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).unwrap();
    socket.read_to_string(&mut response).unwrap();
    response
}

#[track_caller]
pub(crate) fn check(address: SocketAddr, path: &str, code: u16) -> String {
    let response = fetch_as(address, "localhost:8081", path);
    assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{path}: {response}");
    response
}

fn open() -> (tempfile::TempDir, Node, HttpListener) {
    let dir = tempfile::tempdir().unwrap();
    let (node, http) = open_with(Config::new("a", dir.path()));
    (dir, node, http)
}

fn open_with(config: Config) -> (Node, HttpListener) {
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    let http = serve(&node, "127.0.0.1:0", "127.0.0.1:0").unwrap();
    (node, http)
}

/// Returns the path in the URL of the dashboard.
fn page(http: &HttpListener) -> String {
    let origin = format!("http://{}", http.dashboard_addr());
    http.dashboard_url().strip_prefix(&origin).unwrap().to_owned()
}

fn json(http: &HttpListener) -> String {
    check(http.dashboard_addr(), &format!("{}.json", page(http)), 200)
}

/// ALM-29
#[test]
fn the_dashboard_answers_only_with_its_secret() {
    let (_dir, _node, http) = open();
    let (_other_dir, _other_node, other) = open();
    for path in ["/overview.json", "/overview", "/", "//overview.json", &page(&other)] {
        assert!(check(http.dashboard_addr(), path, 403).contains("`quorate dashboard`"));
    }
    assert!(
        check(http.dashboard_addr(), &page(&http), 200).contains("referrer-policy: no-referrer")
    );
    assert!(!format!("{http:?}").contains(page(&http).split('/').nth(1).unwrap()));
    check(http.probes_addr(), "/live", 200);
}

/// ALM-29
#[test]
#[expect(clippy::disallowed_methods, reason = "the test changes the file, as an operator does")]
fn the_secret_lasts_until_its_private_file_is_removed_or_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("dashboard-secret");
    let restart = || {
        let (node, http) = open_with(Config::new("a", dir.path()));
        node.close(TIMEOUT).wait().unwrap();
        page(&http)
    };
    let mut pages = vec![restart()];
    assert_eq!(pages[0].len(), "//overview".len() + 32, "{pages:?}");
    assert_eq!(restart(), pages[0]);
    #[cfg(unix)]
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&file.metadata().unwrap()) & 0o777, 0o600);

    for content in [None, Some(""), Some("1234\n"), Some("{route}/{route}/{route}/{route}/")] {
        content
            .map_or_else(|| std::fs::remove_file(&file), |text| std::fs::write(&file, text))
            .unwrap();
        let new = restart();
        assert!(new.len() == pages[0].len() && !pages.contains(&new), "{content:?}: {new}");
        assert_eq!(restart(), new);
        pages.push(new);
    }
}

#[test]
fn a_member_with_a_full_disk_has_a_dashboard_with_a_secret() {
    let disk = MemoryDisk::new();
    let config = Config::new("a", "/data").vfs(Arc::new(disk.clone()));
    let node = Node::open(config, LocalNetwork::new().endpoint()).wait().unwrap();
    disk.set_capacity(Some(disk.used()));
    let http = serve(&node, "127.0.0.1:0", "127.0.0.1:0").unwrap();
    check(http.dashboard_addr(), "/overview.json", 403);
    assert!(json(&http).contains(r#""name":"a""#));
}

#[test]
fn the_routes_for_a_host_need_no_secret() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (_dir, node, _http) = open();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let routes = Router::new().nest("/store", overview(&node));
    runtime.spawn(axum::serve(listener, routes).into_future());
    check(address, "/store/overview.json", 200);
}

#[test]
fn a_node_is_live_and_has_a_dashboard_before_it_is_ready() {
    let (_dir, node, http) = open();
    check(http.probes_addr(), "/live", 200);
    check(http.probes_addr(), "/ready", 503);
    let json = json(&http);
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
    assert!(json(&http).contains(r#""is_ready":false"#), "the dashboard agrees with the probe");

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
    let json = json(&http);
    assert!(json.contains("cron") && json.contains("mail") && !json.contains("SECRET"), "{json}");
    assert!(check(http.dashboard_addr(), &page(&http), 200).contains("default-src 'none'"));
    check(http.probes_addr(), "/overview.json", 404);
    check(http.probes_addr(), &page(&http), 404);
    assert!(fetch_as(http.dashboard_addr(), "example.com", &page(&http)).contains(" 421 "));
}
