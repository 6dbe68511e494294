//! Clients and their port: access, failover, limits, and clients that misbehave.

use std::io::Write;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use quorate::client::{Connector, Link};
use quorate::{Access, Config, ErrorKind, KeyRange, Node, Store};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::{CLOSED_PORT, Stranger, TIMEOUT, runtime_with_log, tls};
use crate::test_kit::{TestAuthority, wait_until};
use crate::{ClientListener, ClientPortTls, TcpTransport, Tls};
use crate::{connect, connect_without_tls, serve_clients, serve_clients_without_tls, with_runtime};

/// A cluster of one member, and an authority for its clients.
pub(super) struct ServingMember {
    pub(super) node: Node,
    pub(super) member_address: String,
    pub(super) tls: Tls,
    pub(super) members: TestAuthority,
    pub(super) clients: TestAuthority,
    /// The log events of the transport and of the ports.
    log: Receiver<String>,
    runtime: Runtime,
    _dir: TempDir,
}

impl ServingMember {
    pub(super) fn start() -> Self {
        Self::start_with(|config| config)
    }

    fn start_with(change: fn(Config) -> Config) -> Self {
        let members = TestAuthority::new();
        let clients = TestAuthority::new();
        let dir = tempfile::tempdir().unwrap();
        let tls = tls(&members, "a");
        let (events, log) = channel();
        let runtime = runtime_with_log(events);
        let bind = || TcpTransport::bind("127.0.0.1:0", tls.clone()).unwrap();
        let transport = with_runtime(runtime.handle(), bind);
        let member_address = transport.local_addr().to_string();
        let config =
            Config::new("a", dir.path()).address(&member_address).bootstrap_if_all_empty(true);
        let node = Node::open(change(config), transport).wait().unwrap();
        node.wait_ready(TIMEOUT).wait().unwrap();
        Self { node, member_address, tls, members, clients, log, runtime, _dir: dir }
    }

    pub(super) fn port_tls(&self) -> ClientPortTls {
        self.tls.for_clients(self.clients.dir().join("ca.pem")).unwrap()
    }

    pub(super) fn serve(
        &self,
        tls: ClientPortTls,
        access: impl Fn(&str) -> Option<Access> + Send + Sync + 'static,
    ) -> ClientListener {
        let serve = || serve_clients(&self.node, "127.0.0.1:0", tls, access).unwrap();
        with_runtime(self.runtime.handle(), serve)
    }

    pub(super) fn serve_all(&self) -> ClientListener {
        self.serve(self.port_tls(), |_| Some(Access::all()))
    }

    /// Creates the certificate of a client, and reads it.
    pub(super) fn client_tls(&self, name: &str) -> Tls {
        self.clients.issue(name, 2090);
        self.clients.read(name, &self.members)
    }

    pub(super) fn connect(&self, listener: &ClientListener, name: &str) -> quorate::Result<Store> {
        connect(seed(listener), self.client_tls(name)).timeout(TIMEOUT).wait()
    }

    /// Lets a client try to connect until the member logs an event with all these texts.
    #[track_caller]
    pub(super) fn assert_rejected(&self, seed: [String; 1], tls: Tls, texts: &[&str]) {
        let attempt = self.runtime.spawn(connect(seed, tls).timeout(TIMEOUT));
        self.wait_for_event(texts);
        assert!(!attempt.is_finished());
        attempt.abort();
    }

    #[track_caller]
    pub(super) fn wait_for_event(&self, texts: &[&str]) {
        super::wait_for_event(&self.log, texts);
    }
}

pub(super) fn seed(listener: &ClientListener) -> [String; 1] {
    [listener.local_addr().to_string()]
}

/// LSE-31. The end of the runtime closes the sockets of the client, as the end of its process does.
#[test]
fn a_closed_connection_ends_the_sessions_that_end_on_a_crash() {
    let member = ServingMember::start();
    let listener = member.serve_all();
    let runtime = runtime_with_log(channel().0);
    let connect = || connect(seed(&listener), member.client_tls("worker")).timeout(TIMEOUT).wait();
    let store = with_runtime(runtime.handle(), connect).unwrap();
    let open = || store.session(Duration::from_secs(3_600));
    let sessions = [open().end_on_crash(), open()].map(|open| open.wait().unwrap());
    drop(runtime);
    let exists = |at: usize| {
        member.node.store().time_to_live(sessions[at].lease()).wait().unwrap().remaining.is_some()
    };
    wait_until(|| !exists(0));
    assert!(exists(1));
}

#[test]
fn a_client_has_the_access_of_its_name_and_another_name_is_refused() {
    let member = ServingMember::start();
    let listener = member.serve(member.port_tls(), |name| {
        (name == "worker").then(|| Access::none().read_write(KeyRange::prefix("jobs/")))
    });
    let store = member.connect(&listener, "worker").unwrap();
    // It needs many reads and writes in both directions.
    let value = vec![7; 900_000];
    store.put("jobs/a", value.clone()).wait().unwrap();
    assert!(store.get("jobs/a").wait().unwrap().kv.unwrap().value() == value);
    assert_eq!(store.put("other", "1").wait().unwrap_err().kind(), ErrorKind::PermissionDenied);

    let error = member.connect(&listener, "stranger").unwrap_err();
    let reason = "the client \"stranger\" has no access";
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
    member.wait_for_event(&["WARN rejected a client", reason]);

    assert_eq!(listener.connections(), 1);
    store.disconnect().wait().unwrap();
    wait_until(|| listener.connections() == 0);
}

#[test]
fn a_client_works_while_the_runtime_of_the_application_is_blocked() {
    let member = ServingMember::start();
    let listener = member.serve_all();
    let blocked =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let blocked = blocked.unwrap();
    let (_end, ended) = channel::<()>();
    blocked.spawn(async move { ended.recv() });
    blocked.block_on(async {
        let store = connect(seed(&listener), member.client_tls("worker")).await.unwrap();
        store.keep_alive(store.grant(TIMEOUT).await.unwrap().id).await.unwrap();
    });
}

#[test]
fn invalid_seeds_are_reported_at_once_and_a_closed_port_after_the_timeout() {
    let cases: [(&[&str], &str); 6] = [
        (&[], "has no seeds"),
        (&["a:1", "b"], "\"b\" is invalid: use HOST:PORT"),
        (&["a:1 b:2"], "use HOST:PORT, and commas"),
        (&["a:1;b:2"], "use HOST:PORT, and commas"),
        (&["unix:///a"], "is a file"),
        (&["https://a:1"], "needs TLS"),
    ];
    for (seeds, reason) in cases {
        let error = connect_without_tls(seeds).wait().unwrap_err();
        assert!(error.kind() == ErrorKind::Config && error.to_string().contains(reason), "{error}");
    }
    wait_until(|| {
        let attempt = connect_without_tls([CLOSED_PORT]).timeout(Duration::from_millis(100));
        let error = attempt.wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        error.to_string().contains("connecting to 127.0.0.1:1")
    });
}

#[test]
fn a_client_continues_at_the_next_address_with_its_session_and_its_watcher() {
    let member = ServingMember::start();
    let mut listeners = vec![member.serve_all(), member.serve_all()];
    let seeds =
        listeners.iter().map(|listener| format!("localhost:{}", listener.local_addr().port()));
    let seeds = seeds.chain([CLOSED_PORT.to_owned()]);
    let store = connect(seeds, member.client_tls("worker")).timeout(TIMEOUT).wait().unwrap();
    let session = store.session(TIMEOUT).wait().unwrap();
    let guard = store.lock("lock").acquire().session(&session).wait().unwrap();
    let mut watcher = store.watch(KeyRange::key("key")).start().unwrap();

    listeners.retain(|listener| listener.connections() == 0);
    assert_eq!(listeners.len(), 1);
    member.node.store().put("key", "1").wait().unwrap();
    assert_eq!(watcher.next_timeout(TIMEOUT).unwrap().unwrap().events().len(), 1);
    assert!(guard.release().wait().unwrap());
}

#[test]
fn a_closed_connection_returns_with_the_new_access() {
    let member = ServingMember::start();
    let may_write = Arc::new(AtomicBool::new(true));
    let flag = Arc::clone(&may_write);
    let listener = member.serve(member.port_tls(), move |_| {
        let read = Access::none().read(KeyRange::key("key"));
        Some(if flag.load(Ordering::SeqCst) { Access::all() } else { read })
    });
    let [closed, kept] = ["closed", "kept"].map(|name| member.connect(&listener, name).unwrap());
    may_write.store(false, Ordering::SeqCst);
    listener.close_connections(|name| name == "closed");
    wait_until(|| {
        closed.get("other").wait().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    });
    assert_eq!(closed.put("key", "1").wait().unwrap_err().kind(), ErrorKind::PermissionDenied);
    kept.put("key", "2").wait().unwrap();
    assert_eq!(closed.get("key").wait().unwrap().kv.unwrap().value(), b"2");
}

#[test]
fn a_client_above_the_limit_of_its_name_waits_for_room() {
    let member = ServingMember::start();
    let listener = member.serve_all();
    listener.set_max_connections(2);
    let first = member.connect(&listener, "worker").unwrap();
    let second = connect(seed(&listener), member.client_tls("worker")).timeout(TIMEOUT);
    let second = member.runtime.spawn(second);
    member.wait_for_event(&["WARN rejected a client", "connections of \"worker\" (limit 2 "]);
    member.connect(&listener, "other").unwrap();
    drop(first);
    member.runtime.block_on(second).unwrap().unwrap();
}

#[test]
fn a_burst_of_clients_connects_beside_idle_handshakes() {
    let member = ServingMember::start();
    let listener = member.serve_all();
    let connect_idle = |_| {
        let mut socket = TcpStream::connect(listener.local_addr()).unwrap();
        socket.write_all(b"\x16\x03").unwrap();
        socket
    };
    let _idle: Vec<_> = (0..10).map(connect_idle).collect();
    let tls = member.client_tls("worker");
    // These are more than the handshakes that the port of the members allows.
    let all = (0..150).map(|_| connect(seed(&listener), tls.clone()).timeout(TIMEOUT));
    let all: Vec<_> = all.collect();
    let stores = member.runtime.block_on(try_join_all(all)).unwrap();
    wait_until(|| listener.connections() == stores.len());
    assert!(!member.log.try_iter().any(|event| event.contains("too many connections")));
}

#[test]
fn a_new_handshake_displaces_the_oldest_one() {
    let member = ServingMember::start();
    let tls = Some(member.port_tls().context);
    // Eight files leave room for two handshakes.
    let access = Box::new(|_: &str| Some(Access::all()));
    let listen = || ClientListener::new(&member.node, "127.0.0.1:0", tls, access, 8).unwrap();
    let listener = with_runtime(member.runtime.handle(), listen);
    let [oldest, _second, _third] =
        [(); 3].map(|()| TcpStream::connect(listener.local_addr()).unwrap());
    let remote = format!("remote={} ", oldest.local_addr().unwrap());
    member.wait_for_event(&["too many connections without a known client", &remote]);
    Stranger::new(oldest).wait_for_end();
    // The time limit of the handshake would have logged another event.
    assert!(!member.log.try_iter().any(|event| event.contains(&remote)));
    member.connect(&listener, "worker").unwrap();
}

/// Passes the links of a client to the test.
struct TestConnector(Sender<Link>);

impl Connector for TestConnector {
    fn open(&self, link: Link) {
        let _ = self.0.send(link);
    }
}

/// Writes all output of a link to a socket.
fn send_output(link: &mut Link, socket: &mut TcpStream) {
    while let Poll::Ready(Some(output)) = link.poll_output(&mut Context::from_waker(Waker::noop()))
    {
        socket.write_all(&output).unwrap();
    }
}

#[test]
fn a_client_that_never_reads_delays_no_other_and_is_closed() {
    // The member closes the connection after ten election timeouts.
    let member =
        ServingMember::start_with(|config| config.election_timeout(Duration::from_millis(500)));
    member.node.store().put("large", vec![7; 900_000]).wait().unwrap();
    let listener = serve_clients_without_tls(&member.node, "127.0.0.1:0", Access::all()).unwrap();
    let (sender, links) = channel();
    let connecting = quorate::client::connect(TestConnector(sender)).timeout(TIMEOUT);
    let connecting = member.runtime.spawn(connecting);
    let mut link = links.recv_timeout(TIMEOUT).unwrap();
    let mut socket = TcpStream::connect(listener.local_addr()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
    wait_until(|| {
        let mut input = [0; 1_024];
        if let Ok(length) = std::io::Read::read(&mut socket, &mut input) {
            link.receive(&input[..length]);
        }
        send_output(&mut link, &mut socket);
        connecting.is_finished()
    });
    let store = member.runtime.block_on(connecting).unwrap().unwrap();

    let mut reads: Vec<_> = (0..100).map(|_| store.get("large")).collect();
    // The first poll of a call may only yield.
    for _ in 0..2 {
        assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
    }
    send_output(&mut link, &mut socket);
    let other = connect_without_tls(seed(&listener)).timeout(TIMEOUT).wait().unwrap();
    other.put("key", "value").wait().unwrap();
    assert_eq!(other.get("large").wait().unwrap().kv.unwrap().value().len(), 900_000);
    other.disconnect().wait().unwrap();
    wait_until(|| listener.connections() == 0);
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let received = std::io::copy(&mut socket, &mut std::io::sink());
    assert!((1 << 15..1 << 20).contains(received.as_ref().unwrap()), "{received:?}");
}

#[test]
fn garbage_ends_its_connection_and_a_closed_node_its_port() {
    let member = ServingMember::start();
    let plain = serve_clients_without_tls(&member.node, "127.0.0.1:0", Access::all()).unwrap();
    let listeners = [member.serve_all(), plain];
    for listener in &listeners {
        let mut stranger = Stranger::new(TcpStream::connect(listener.local_addr()).unwrap());
        stranger.send_frame(&[0xff; 100]);
        stranger.wait_for_end();
    }
    member.wait_for_event(&["WARN rejected a client", "probably does not use TLS"]);
    member.node.close(TIMEOUT).wait().unwrap();
    wait_until(|| {
        listeners.iter().all(|listener| TcpStream::connect(listener.local_addr()).is_err())
    });
}

#[cfg(feature = "metrics")]
#[test]
fn the_metrics_count_connected_and_rejected_clients() {
    let member = ServingMember::start();
    let listener = member.serve(member.port_tls(), |name| (name == "worker").then(Access::all));
    let _store = member.connect(&listener, "worker").unwrap();
    let recorder = crate::metrics_publisher::recorder::TextRecorder::default();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let cluster = member.node.status().cluster;
    let port = listener.local_addr().port();
    let is_published = |name: &str, value| {
        let labels = format!(r#"cluster="{cluster}",member="a",port="{port}""#);
        recorder.render().contains(&format!("quorate_tcp_{name}{{{labels}}} {value}\n"))
    };
    // The publisher of the port runs on another thread, and can take the count first.
    wait_until(|| {
        member.connect(&listener, "stranger").unwrap_err();
        drop(crate::metrics_publisher::ClientMetricsPublisher::new(&listener.port));
        is_published("client_connections", 1) && is_published("rejected_clients_total", 1)
    });
    drop(listener);
    assert!(is_published("client_connections", 0));
}
