//! The messages of the search, between members without nodes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::{Lane, NodeId, Transport};

use super::connections::listen;
use super::{CLOSED_PORT, CLUSTER, Stranger, TIMEOUT, TestMember, endpoint, tls};
use crate::codec::{Hello, MAX_SEARCH_MESSAGE_BYTES, SearchHello};
use crate::endpoint::Endpoint;
use crate::test_kit::TestAuthority;

const SEED: &str = "all.example:7000";

/// The addresses of every name. Without any, the name server fails.
type NameRecords = Arc<Mutex<Vec<SocketAddr>>>;

/// Starts member 1, which finds `addresses` for every name until the test changes them.
fn start_sender(addresses: &[SocketAddr]) -> (TestMember, NameRecords) {
    let records = Arc::new(Mutex::new(addresses.to_vec()));
    let current = Arc::clone(&records);
    let lookup = Arc::new(move |_: &str| match current.lock().clone() {
        found if found.is_empty() => Err(io::Error::other("the name server is dead")),
        found => Ok(found),
    });
    (TestMember::start_at("127.0.0.1:0", Endpoint { lookup, ..endpoint(NodeId::new(1)) }), records)
}

fn send_to(sender: &TestMember, address: &(impl ToString + ?Sized), message: &'static str) {
    sender.transport.send_to(&address.to_string(), Bytes::from(message));
}

#[track_caller]
fn assert_receives(member: &TestMember, message: &str) {
    assert_eq!(member.messages.recv_timeout(TIMEOUT).unwrap().1, message);
}

/// Sends a message, and returns the reason for its rejection.
#[track_caller]
fn rejection(sender: &TestMember, address: &(impl ToString + ?Sized)) -> String {
    send_to(sender, address, "rejected");
    let (reported, reason) = sender.rejections.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(reported, address.to_string());
    reason
}

#[test]
fn the_largest_message_arrives_with_a_name_or_an_address_that_the_certificate_contains() {
    let authority = TestAuthority::new();
    // The sender knows neither this name nor that it has this address.
    let receiver = TestMember::start(2, Some(tls(&authority, "unknown")));
    for name in ["m1", "127.0.0.1"] {
        let sender = TestMember::start(1, Some(tls(&authority, name)));
        let message = Bytes::from(vec![7; MAX_SEARCH_MESSAGE_BYTES]);
        sender.transport.send_to(&receiver.address().to_string(), message.clone());
        let claim = SearchHello { name: "m1".into(), address: sender.address().to_string() };
        assert_eq!(receiver.messages.recv_timeout(TIMEOUT), Ok((claim, message)));
    }
}

#[test]
fn a_name_is_resolved_for_each_message_and_its_last_addresses_outlive_the_name_server() {
    let [old, new] = [2, 3].map(|id| TestMember::start(id, None));
    let (sender, records) = start_sender(&[old.address()]);
    send_to(&sender, SEED, "first");
    assert_receives(&old, "first");
    *records.lock() = vec![new.address()];
    send_to(&sender, SEED, "second");
    assert_receives(&new, "second");
    records.lock().clear();
    for _ in 0..3 {
        send_to(&sender, SEED, "without a name server");
        assert_receives(&new, "without a name server");
    }
    assert_eq!(sender.take_events("the name server is dead").len(), 1);
    assert!(old.messages.try_recv().is_err());
}

#[test]
fn a_silent_address_neither_delays_the_others_nor_uses_up_the_connections() {
    // The addresses are used in their order, so the silent one comes first.
    let mut listeners = [listen(), listen()];
    listeners.sort_by_key(|(_, address)| *address);
    let [(_silent, silent), (listener, address)] = listeners;
    drop(listener);
    let receiver = TestMember::start_at(&address.to_string(), endpoint(NodeId::new(2)));
    let (sender, _) = start_sender(&[silent, address]);
    send_to(&sender, SEED, "first");
    assert_receives(&receiver, "first");
    assert_eq!(sender.take_events("no response within 5s"), [""; 0]);
    // A message that is dropped never arrives, and these are more than all limits allow at once.
    for _ in 0..300 {
        send_to(&sender, SEED, "next");
        assert_receives(&receiver, "next");
    }
}

#[test]
fn the_nodes_at_an_address_are_counted_before_the_message_arrives() {
    let receiver = TestMember::start(2, None);
    let (sender, records) = start_sender(&[]);
    let list = format!("http://no-port,http://{CLOSED_PORT}/,http://{SEED}");
    let cases: [(&str, &[&str], usize); 4] = [
        (SEED, &["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:2"], 3),
        (SEED, &["127.0.0.1:1", "[::1]:1", "[::1]:2"], 2),
        (SEED, &["[::1]:1", "[::1]:2", "[::1]:3"], 3),
        (&list, &["127.0.0.1:2"], 1),
    ];
    for (address, others, nodes) in cases {
        let others = others.iter().map(|other| other.parse().unwrap());
        *records.lock() = others.chain([receiver.address()]).collect();
        send_to(&sender, address, "counted");
        assert_receives(&receiver, "counted");
        assert_eq!(Vec::from_iter(sender.node_counts.try_iter()), [(address.to_owned(), nodes)]);
    }
}

#[test]
fn a_list_of_addresses_is_rejected_only_if_none_of_them_works() {
    let authority = TestAuthority::new();
    let foreign = TestAuthority::new();
    let sender = TestMember::start(1, Some(tls(&authority, "m1")));
    let right = TestMember::start(2, Some(tls(&authority, "m2")));
    let wrong = TestMember::start(3, Some(tls(&foreign, "m3")));
    send_to(&sender, &format!("{},{}", wrong.address(), right.address()), "to one of two");
    assert_receives(&right, "to one of two");
    wrong.wait_for_event(&["WARN rejected a connection"]);
    let reason = rejection(&sender, &format!("{},{CLOSED_PORT}", wrong.address()));
    assert!(reason.contains("no authority (CA:TRUE) in"), "{reason}");
}

#[test]
fn a_false_claim_is_reported_each_time_and_logged_once_on_each_side() {
    let authority = TestAuthority::new();
    let sender = TestMember::start(1, Some(tls(&authority, "m3")));
    let receiver = TestMember::start(2, Some(tls(&authority, "m2")));
    let expected = format!(
        "the certificate contains neither the name \"m1\" nor the address \"{}\" of its node, but \
         \"m3\"",
        sender.address()
    );
    for _ in 0..3 {
        let reason = rejection(&sender, &receiver.address());
        assert!(reason.contains(&expected) && reason.ends_with("-out NAME.pem`"), "{reason}");
    }
    assert!(receiver.messages.try_recv().is_err());
    assert_eq!([sender, receiver].map(|member| member.take_events(&expected).len()), [1, 1]);
}

#[test]
fn each_side_rejects_a_certificate_of_another_authority() {
    let authority = TestAuthority::new();
    let foreign = TestAuthority::new();
    let member = TestMember::start(1, Some(tls(&authority, "m1")));
    // This node trusts the member, so only the member can reject a connection.
    std::fs::copy(authority.dir().join("ca.pem"), foreign.dir().join("ca.pem")).unwrap();
    let stranger = TestMember::start(2, Some(tls(&foreign, "m2")));
    let reason = rejection(&member, &stranger.address());
    assert!(reason.contains("no authority (CA:TRUE) in"), "{reason}");
    for _ in 0..3 {
        let reason = rejection(&stranger, &member.address());
        assert!(reason.contains("m2.pem: its authority is not trusted there"), "{reason}");
    }
    assert!(member.messages.try_recv().is_err() && stranger.messages.try_recv().is_err());
    assert!(member.take_events("rejected a connection").len() <= 1);
}

#[test]
fn a_sender_learns_that_only_one_side_uses_tls() {
    let authority = TestAuthority::new();
    let with = TestMember::start(1, Some(tls(&authority, "m1")));
    let without = TestMember::start(2, None);
    assert!(rejection(&with, &without.address()).contains("probably does not use TLS"));
    assert!(rejection(&without, &with.address()).contains("seems to use TLS"));
}

#[test]
fn an_address_without_a_port_is_reported() {
    let [sender, receiver] = [1, 2].map(|id| TestMember::start(id, None));
    assert!(rejection(&sender, "all.example").contains("\"all.example\" is not HOST:PORT"));
    *sender.node.address.lock() = "m1".into();
    let reason = rejection(&sender, &receiver.address());
    assert!(
        reason.contains("this node is \"m1\", which is not HOST:PORT: set address"),
        "{reason}"
    );
}

#[test]
fn a_seed_that_is_down_is_no_rejection() {
    let sender = TestMember::start(1, None);
    send_to(&sender, CLOSED_PORT, "lost");
    sender.wait_for_event(&["INFO cannot connect to an address", CLOSED_PORT]);
    // This checks that the next rejection is not that of the seed.
    rejection(&sender, "no-port");
}

/// Opens a search connection, and sends only its hello.
fn begin_search(member: &TestMember) -> Stranger {
    let mut connection = Stranger::connect(member);
    connection.send_frame(&SearchHello { name: "m3".into(), address: CLOSED_PORT.into() }.encode());
    connection
}

/// Sends the message of a search connection, and waits for the confirmation.
fn complete_search(connection: &mut Stranger) {
    connection.send_frame(b"probe");
    assert_eq!(connection.read_frame(), b"");
}

#[test]
fn idle_searches_do_not_displace_a_member() {
    let member = TestMember::start(1, None);
    member.set_peers(&[(2, CLOSED_PORT)]);
    let mut slow_member = Stranger::connect(&member);
    let mut idle = Vec::new();
    for _ in 0..10 {
        idle.extend((0..15).map(|_| begin_search(&member)));
        // This returns after the member has accepted all earlier connections.
        complete_search(&mut begin_search(&member));
    }
    member.wait_for_event(&["WARN rejected a connection", "of nodes that search"]);

    let [from, to] = [2, 1].map(NodeId::new);
    slow_member.send_frame(&Hello { cluster: CLUSTER, from, to, lane: Lane::Bulk }.encode());
    assert_eq!(slow_member.read_frame(), b"");
}

#[test]
fn idle_connections_do_not_displace_a_search() {
    let member = TestMember::start(1, None);
    // A connection counts as a search only after the member has read its hello, and no response
    // shows that. So exceed the limit of 64 by one: the rejection proves that all 65 have counted.
    let mut searches = Vec::from_iter((0..65).map(|_| begin_search(&member)));
    let rejection = member.wait_for_event(&["WARN rejected a connection", "of nodes that search"]);
    searches.retain(|search| !rejection.contains(&format!("={} ", search.0.local_addr().unwrap())));
    assert_eq!(searches.len(), 64, "{rejection}");

    let _idle = Vec::from_iter((0..140).map(|_| Stranger::connect(&member)));
    member.wait_for_event(&["WARN rejected a connection", "too many connections without"]);
    complete_search(&mut searches[0]);
}
