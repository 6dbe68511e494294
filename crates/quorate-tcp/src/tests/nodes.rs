//! Nodes that use the transport.

use std::net::TcpStream;
use std::time::Instant;

use quorate::{Lane, Node, NodeId};

use super::{CLOSED_PORT, Stranger, TIMEOUT, bind, config};
use crate::codec::{Hello, SearchHello};

/// This test blocks the only thread of its runtime, so the transports need runtimes of their own.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nodes_form_a_cluster_although_the_application_blocks_its_runtime() {
    tokio::spawn(async { form_cluster() }).await.unwrap();
}

fn form_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let transports = ["a", "b", "c"].map(|name| (name, bind("127.0.0.1:0", None)));
    let seeds = transports.each_ref().map(|(_, transport)| transport.local_addr().to_string());
    let nodes = transports.map(|(name, transport)| {
        let config =
            config(name, dir.path(), &transport).seeds(&seeds).bootstrap_if_all_empty(true);
        Node::open(config, transport).wait().unwrap()
    });
    let [a, _, c] = nodes.each_ref().map(Node::store);
    a.put("key", "value").wait().unwrap();
    assert_eq!(c.get("key").wait().unwrap().kv.unwrap().value(), b"value");
    for node in nodes {
        node.close(TIMEOUT).wait().unwrap();
    }
}

/// Connects to `address`, and sends a hello and one more frame.
fn send(address: &str, hello: &[u8], payload: &[u8]) -> Stranger {
    let mut connection = Stranger::new(TcpStream::connect(address).unwrap());
    connection.send_frame(hello);
    connection.send_frame(payload);
    connection
}

fn search_hello() -> Vec<u8> {
    SearchHello { name: "x".into(), address: CLOSED_PORT.into() }.encode().into()
}

#[test]
fn a_node_rejects_oversized_and_garbage_search_frames_and_continues() {
    let dir = tempfile::tempdir().unwrap();
    let transport = bind("127.0.0.1:0", None);
    let address = transport.local_addr().to_string();
    let config = config("a", dir.path(), &transport).bootstrap_if_all_empty(true);
    let node = Node::open(config, transport).wait().unwrap();
    let valid = search_hello();
    let long = SearchHello { name: "x".into(), address: "x".repeat(1_025) }.encode();
    let cases: [(&[u8], &[u8], &str); 10] = [
        (&valid, &vec![1; 65_537], "frame is too long: 65537 bytes (limit 65536)"),
        (&valid, &vec![1; 65_536], "invalid checksum"),
        (&valid, b"", "0 bytes"),
        (&valid, b"\xffgarbage", "the search message is corrupt"),
        (&[&valid[..], &[b'x'; 2_048]].concat(), b"", "(limit 2048)"),
        (&long, b"\x01garbage", "empty or too long"),
        (b"quorate?", b"", "the hello is truncated"),
        (b"quorate?\x01\x01\x05name", b"", "the hello is truncated"),
        (b"quorate?\x01\x01\x01\xffa:1", b"", "is not UTF-8"),
        (b"quorate?\x08\x09", b"", "the sender supports formats 8 to 9"),
    ];
    for (hello, message, expected) in cases {
        let reason = send(&address, hello, message).read_text();
        assert!(reason.contains(expected), "{reason}");
    }
    node.store().put("key", "value").wait().unwrap();
    assert_eq!(node.members().list().wait().unwrap().members.len(), 1);
}

#[test]
fn a_node_that_has_halted_closes_its_port_after_an_envelope_or_a_message_of_the_search() {
    let dir = tempfile::tempdir().unwrap();
    let open = |name: &str, seeds: &[&str]| {
        let transport = bind("127.0.0.1:0", None);
        let address = transport.local_addr().to_string();
        let config = config(name, dir.path(), &transport).voters(1);
        let config = config.seeds(seeds.iter().copied()).bootstrap_if_all_empty(seeds.is_empty());
        (Node::open(config, transport).wait().unwrap(), address)
    };
    let (bootstrap_node, seed) = open("a", &[]);
    for is_search in [false, true] {
        let (node, address) = open(if is_search { "b" } else { "c" }, &[&seed]);
        node.store().put("key", "value").wait().unwrap();
        let cluster = node.status().cluster;
        let id = node.id();
        bootstrap_node.members().remove(id).wait().unwrap();
        assert!(node.halted().wait_timeout(TIMEOUT).unwrap().is_removed());
        let hello = Hello { cluster, from: NodeId::new(9), to: id, lane: Lane::Urgent };
        let hello = if is_search { search_hello() } else { hello.encode().into() };
        let start = Instant::now();
        while let Ok(socket) = TcpStream::connect(&address) {
            assert!(start.elapsed() < TIMEOUT, "the port is still open");
            let mut connection = Stranger::new(socket);
            // The port may have been closed in the meantime.
            if connection.try_send_frame(&hello).and(connection.try_send_frame(b"any")).is_ok() {
                connection.wait_for_end();
            }
        }
    }
}

#[test]
fn the_transport_keeps_the_contract_of_the_library() {
    for uses_tls in [false, true] {
        let authority = crate::test_kit::TestAuthority::new();
        let open = move |name: &str, address: &str| {
            if !uses_tls {
                return crate::TcpTransport::bind_without_tls(address);
            }
            authority.issue(name, 2090);
            crate::TcpTransport::bind(address, authority.read(name, &authority))
        };
        let addresses = [(); 3].map(|()| crate::test_kit::reserve_address());
        quorate::check_transport(addresses, 1 << 20, open).wait().unwrap();
    }
}
