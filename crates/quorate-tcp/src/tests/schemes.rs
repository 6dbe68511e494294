//! What the scheme of a URL decides, and what a connection in plain text gets.

use std::net::{SocketAddr, TcpListener, TcpStream};

use quorate::{Lane, NodeId};

use super::{CLOSED_PORT, CLUSTER, Stranger, TIMEOUT, TestMember, endpoint, tls};
use crate::Tls;
use crate::codec::{Hello, SearchHello};
use crate::endpoint::Endpoint;
use crate::socket::SocketListener;
use crate::test_kit::TestAuthority;
use crate::transport::{PeerListener, mixed_transport};

/// Starts a member with two listeners. Returns the addresses for plain text and for TLS.
fn start_mixed(id: u64, tls: Tls) -> (TestMember, [SocketAddr; 2]) {
    let ports = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = ports.each_ref().map(|port| port.local_addr().unwrap());
    let endpoint = Endpoint { tls: Some(tls.clone()), ..endpoint(NodeId::new(id)) };
    let listen = |(port, uses_tls): (TcpListener, bool)| {
        port.set_nonblocking(true).unwrap();
        let socket = SocketListener::Tcp(tokio::net::TcpListener::from_std(port).unwrap());
        PeerListener { socket, uses_tls }
    };
    let listeners = ports.into_iter().zip([false, true]).map(listen);
    let bind = || mixed_transport(listeners.collect(), Some(tls)).unwrap();
    (TestMember::start_with(bind, endpoint), addresses)
}

#[test]
fn an_https_url_is_never_reached_in_plain_text() {
    let sender = TestMember::start(1, None);
    let receiver = TestMember::start(2, None);
    receiver.set_peers(&[(1, CLOSED_PORT)]);
    let url = format!("https://{}", receiver.address());
    sender.set_peers(&[(2, &url)]);
    sender.wait_for_event(&["WARN", &format!("{url} needs TLS")]);
    quorate::Transport::send_to(&*sender.transport, &url, "probe".into());
    assert!(sender.rejections.recv_timeout(TIMEOUT).unwrap().1.contains("needs TLS"));

    let (mixed, _) = start_mixed(1, tls(&TestAuthority::new(), "m1"));
    mixed.set_peers(&[(2, &url)]);
    receiver.wait_for_event(&["the other side seems to use TLS"]);
}

#[test]
fn only_a_mixed_transport_reaches_an_http_url_in_plain_text() {
    let authority = TestAuthority::new();
    let receiver = TestMember::start(2, None);
    receiver.set_peers(&[(1, CLOSED_PORT)]);
    let peers = [(2, format!("http://{}", receiver.address()))];
    let strict = TestMember::start(1, Some(tls(&authority, "m1")));
    strict.set_peers(&peers);
    receiver.wait_for_event(&["the other side seems to use TLS"]);

    let (mixed, _) = start_mixed(1, tls(&authority, "m1"));
    mixed.set_peers(&peers);
    mixed.send_until_received(2, Lane::Bulk, &receiver, b"plain");
}

#[test]
fn a_plain_listener_serves_only_while_the_address_of_the_member_has_a_plain_url() {
    let authority = TestAuthority::new();
    let (member, [plain, secure]) = start_mixed(2, tls(&authority, "m2"));
    *member.node.address.lock() = format!("http://{plain},,https://{secure}");
    member.set_peers(&[(1, CLOSED_PORT)]);
    let from = NodeId::new(1);
    let to = NodeId::new(2);
    let hello = Hello { cluster: CLUSTER, from, to, lane: Lane::Bulk }.encode();
    let connect = |address, first: &[u8]| {
        let mut stranger = Stranger::new(TcpStream::connect(address).unwrap());
        stranger.send_frame(first);
        stranger
    };
    let mut open = connect(plain, &hello);
    open.send_frame(b"accepted");
    assert_eq!(member.received.recv_timeout(TIMEOUT).unwrap().1, "accepted");
    connect(secure, &hello).wait_for_end();
    member.wait_for_event(&["the other side probably does not use TLS"]);

    *member.node.address.lock() = format!("https://{secure}");
    open.keep_alive_until_end();
    let search = SearchHello { name: "m1".to_owned(), address: CLOSED_PORT.to_owned() }.encode();
    for first in [hello, search] {
        assert!(connect(plain, &first).read_text().starts_with("this member accepts only TLS"));
    }
    let (sender, _) = start_mixed(1, tls(&authority, "m1"));
    sender.set_peers(&[(2, format!("http://{plain},,https://{secure}"))]);
    sender.send_until_received(2, Lane::Bulk, &member, b"with TLS");
}
