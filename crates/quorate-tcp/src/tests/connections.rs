//! Lanes, lost connections, changes of the members, and the end of a transport.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate::{Lane, NodeId};

use super::{CLUSTER, MAX_MESSAGE_BYTES, Stranger, TIMEOUT, TestMember, endpoint};
use crate::codec::Hello;
use crate::endpoint::Endpoint;
use crate::resolver::NameLookup;
use crate::test_kit::reserve_address;

/// Accepts the next connection of a member. Returns the lane too.
fn accept(listener: &TcpListener) -> (Lane, Stranger) {
    let mut connection = Stranger::new(listener.accept().unwrap().0);
    let hello = Hello::decode(&connection.read_frame()).unwrap();
    assert_eq!((hello.cluster, hello.from, hello.to), (CLUSTER, NodeId::new(1), NodeId::new(2)));
    connection.send_frame(b"");
    (hello.lane, connection)
}

fn accept_both(listener: &TcpListener) -> [Stranger; 2] {
    let mut connections = [accept(listener), accept(listener)];
    connections.sort_by_key(|(lane, _)| *lane);
    assert_eq!([connections[0].0, connections[1].0], [Lane::Urgent, Lane::Bulk]);
    connections.map(|(_, connection)| connection)
}

pub(super) fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[test]
fn an_urgent_envelope_does_not_wait_for_large_ones() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    let [mut urgent, mut bulk] = accept_both(&listener);
    // This is more than the buffers of the system contain, and the other side reads nothing.
    for _ in 0..30 {
        member.send(2, Lane::Bulk, vec![1; MAX_MESSAGE_BYTES]);
    }
    member.send(2, Lane::Urgent, "a heartbeat");
    assert_eq!(urgent.read_text(), "a heartbeat");
    for _ in 0..30 {
        assert_eq!(bulk.read_text().len(), MAX_MESSAGE_BYTES);
    }
}

/// LIN-16
#[test]
fn only_a_refusal_after_a_connection_shows_that_a_member_is_gone() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address.to_string()), (3, super::CLOSED_PORT.to_owned())]);
    drop(accept_both(&listener));
    let [mut urgent, bulk] = accept_both(&listener);
    // The transport responds to a ping only after the handshake.
    assert!(urgent.read_frame().is_empty());
    assert!(member.gone.try_recv().is_err());

    drop((listener, urgent, bulk));
    let [first, second] = [(); 2].map(|()| member.gone.recv_timeout(TIMEOUT).unwrap());
    assert_eq!((first.0, first), (NodeId::new(2), second));
}

/// LIN-16. The listener is like a proxy that only the connections to the other member pass.
#[test]
fn a_member_whose_own_connection_is_open_is_not_gone() {
    let [member, other] = [1, 2].map(|id| TestMember::start(id, None));
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    other.set_peers(&[(1, member.address())]);
    other.send_until_received(1, Lane::Urgent, &member, b"before");
    let [mut urgent, bulk] = accept_both(&listener);
    assert!(urgent.read_frame().is_empty());
    drop((listener, urgent));
    member.wait_for_event(&["cannot connect to a member"]);
    other.send_until_received(1, Lane::Urgent, &member, b"after");
    assert!(member.gone.try_recv().is_err());

    drop((other, bulk));
    member.gone.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn a_member_responds_to_each_ping_once() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    for (lane, mut connection) in [Lane::Urgent, Lane::Bulk].into_iter().zip(accept_both(&listener))
    {
        // The frame that has accepted the connection was a ping too.
        connection.send_frame(b"");
        assert_eq!([connection.read_frame(), connection.read_frame()], [b""; 2]);
        member.send(2, lane, "no pong");
        assert_eq!(connection.read_frame(), b"no pong");
    }
}

#[test]
fn a_member_connects_again_after_each_loss() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    for _ in 0..5 {
        let connections = accept_both(&listener);
        drop(connections);
        // Only the loss of the bulk lane is reported.
        assert_eq!(member.unreachable.recv_timeout(TIMEOUT), Ok(NodeId::new(2)));
    }
    assert!(member.unreachable.try_recv().is_err());
}

#[test]
fn the_name_of_a_member_is_resolved_for_each_connection() {
    let (old, old_address) = listen();
    let (new, new_address) = listen();
    let current = Arc::new(Mutex::new(old_address));
    let resolved = Arc::clone(&current);
    let lookup: NameLookup = Arc::new(move |name: &str| {
        assert_eq!(name, "m2.example:7000");
        Ok(vec![*resolved.lock()])
    });
    let member =
        TestMember::start_at("127.0.0.1:0", Endpoint { lookup, ..endpoint(NodeId::new(1)) });
    member.set_peers(&[(2, "m2.example:7000")]);
    let connections = accept_both(&old);
    *current.lock() = new_address;
    drop(connections);
    accept_both(&new);
}

#[test]
fn a_lost_member_is_logged_once() {
    let member = TestMember::start(1, None);
    let address = reserve_address();
    member.set_peers(&[(2, &address)]);
    member.wait_for_event(&["INFO cannot connect to a member", "peer=\"m2\""]);
    let listener = TcpListener::bind(address).unwrap();
    let _connections = accept_both(&listener);
    let next = member.log.recv_timeout(TIMEOUT).unwrap();
    assert!(next.starts_with("INFO connected to a member"), "{next}");
}

#[test]
fn a_changed_address_closes_the_old_connections() {
    let member = TestMember::start(1, None);
    let (old_listener, old_address) = listen();
    member.set_peers(&[(2, old_address)]);
    let mut old = accept_both(&old_listener);
    let (new_listener, new_address) = listen();
    member.set_peers(&[(2, new_address)]);
    let _new = accept_both(&new_listener);
    old.iter_mut().for_each(Stranger::wait_for_end);
}

#[test]
fn a_dropped_transport_frees_its_port_at_once() {
    let address = reserve_address();
    for _ in 0..100 {
        let member = TestMember::start_at(&address, endpoint(NodeId::new(1)));
        member.set_peers(&[(2, member.address())]);
        let _connection = Stranger::connect(&member);
    }
}
