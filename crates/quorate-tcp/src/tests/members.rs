//! Nodes that are not in the list of the members, changes of that list, and changes of the id.

use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use quorate::{ClusterId, Lane, NodeId, Transport};

use super::connections::listen;
use super::{
    CLOSED_PORT, CLUSTER, NodeReaction, Stranger, TIMEOUT, TestMember, endpoint, peer, tls,
};
use crate::codec::Hello;
use crate::endpoint::Endpoint;
use crate::resolver::NameLookup;
use crate::test_kit::TestAuthority;

const NO_PEERS: &[(u64, SocketAddr)] = &[];

/// Connects to `member` and sends a hello.
fn introduce(member: &TestMember, from: u64, to: u64) -> Stranger {
    let from = NodeId::new(from);
    let to = NodeId::new(to);
    let mut connection = Stranger::connect(member);
    connection.send_frame(&Hello { cluster: CLUSTER, from, to, lane: Lane::Bulk }.encode());
    connection
}

/// Returns a connection that `member` has accepted.
#[track_caller]
fn connect(member: &TestMember, from: u64, to: u64) -> Stranger {
    let mut connection = introduce(member, from, to);
    assert_eq!(connection.read_frame().escape_ascii().to_string(), "");
    connection
}

#[track_caller]
fn assert_delivers(member: &TestMember, connection: &mut Stranger, from: u64) {
    connection.send_frame(b"valid");
    let expected = (NodeId::new(from), Bytes::from("valid"));
    assert_eq!(member.received.recv_timeout(TIMEOUT), Ok(expected));
}

/// Accepts the connections of both lanes, the urgent one first. Returns their senders too.
fn accept_both(listener: &TcpListener) -> [(NodeId, Stranger); 2] {
    let mut connections = [(); 2].map(|()| {
        let mut connection = Stranger::new(listener.accept().unwrap().0);
        let hello = Hello::decode(&connection.read_frame()).unwrap();
        connection.send_frame(b"");
        (hello, connection)
    });
    connections.sort_by_key(|(hello, _)| hello.lane);
    connections.map(|(hello, connection)| (hello.from, connection))
}

/// Returns what a node does when it learns the address of member 2: it announces it and replies.
fn reply_at(member: &TestMember, address: SocketAddr) -> NodeReaction {
    let transport = Arc::downgrade(&member.transport);
    Box::new(move || {
        let transport = transport.upgrade().unwrap();
        transport.members_changed(&[peer(2, &address)]);
        transport.send(NodeId::new(2), Lane::Urgent, Bytes::from("reply"));
    })
}

#[test]
fn an_unlisted_node_needs_a_certificate_of_the_authority() {
    let authority = TestAuthority::new();
    let foreign = TestAuthority::new();
    let member = TestMember::start(1, Some(tls(&authority, "m1")));
    member.set_peers(NO_PEERS);
    let new = TestMember::start(2, Some(tls(&authority, "m2")));
    new.set_peers(&[(1, member.address())]);
    new.send_until_received(1, Lane::Urgent, &member, b"from a new member");
    // This node trusts the member, so only the member can reject the connection.
    std::fs::copy(authority.dir().join("ca.pem"), foreign.dir().join("ca.pem")).unwrap();
    let stranger = TestMember::start(3, Some(tls(&foreign, "m3")));
    stranger.set_peers(&[(1, member.address())]);
    member.wait_for_event(&["WARN rejected a connection", "no authority (CA:TRUE) in"]);
}

#[test]
fn an_unlisted_node_is_checked_when_its_id_enters_the_list() {
    let authority = TestAuthority::new();
    let member = TestMember::start(1, Some(tls(&authority, "m1")));
    member.set_peers(NO_PEERS);
    let impostor = TestMember::start(2, Some(tls(&authority, "m3")));
    impostor.set_peers(&[(1, member.address())]);
    impostor.send_until_received(1, Lane::Bulk, &member, b"unlisted");
    member.set_peers(&[(2, CLOSED_PORT)]);
    member.wait_for_event(&["WARN rejected a connection", "contains neither the name \"m2\""]);
}

#[test]
fn no_envelope_of_an_unlisted_node_is_delivered_after_its_id_has_entered_the_list() {
    let member = TestMember::start(1, None);
    let (_listener, address) = listen();
    member.set_peers(NO_PEERS);
    *member.node.on_deliver.lock() = Some(reply_at(&member, address));
    let mut connection = connect(&member, 2, 1);
    // The member receives both envelopes with one read.
    connection.0.write_all(b"\x05\0\0\0first\x06\0\0\0second").unwrap();
    connection.keep_alive_until_end();
    let received: Vec<Bytes> = member.received.try_iter().map(|(_, envelope)| envelope).collect();
    assert_eq!(received, ["first"]);
}

#[test]
fn the_connections_of_unlisted_nodes_are_limited() {
    let member = TestMember::start(1, None);
    member.set_peers(&[(2, CLOSED_PORT)]);
    let mut listed = connect(&member, 2, 1);
    let mut unlisted: Vec<Stranger> = (100..165).map(|id| connect(&member, id, 1)).collect();
    member.wait_for_event(&["WARN rejected a connection", "nodes that are not members"]);
    unlisted[0].keep_alive_until_end();
    assert_delivers(&member, &mut unlisted[1], 101);
    assert_delivers(&member, &mut unlisted[64], 164);
    assert_delivers(&member, &mut listed, 2);
}

#[test]
fn a_member_that_has_left_is_disconnected_and_can_ask_why() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    let outgoing = accept_both(&listener);
    let mut incoming = connect(&member, 2, 1);
    member.set_peers(NO_PEERS);
    incoming.keep_alive_until_end();
    outgoing.into_iter().for_each(|(_, mut connection)| connection.keep_alive_until_end());
    assert_delivers(&member, &mut connect(&member, 2, 1), 2);
}

#[test]
fn a_new_id_replaces_all_connections() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    let outgoing = accept_both(&listener).map(|(_, connection)| connection);
    let incoming = [connect(&member, 2, 1), connect(&member, 3, 1)];
    *member.node.id.lock() = NodeId::new(9);
    member.set_peers(&[(2, address)]);
    assert_eq!(accept_both(&listener).map(|(from, _)| from.get()), [9, 9]);
    outgoing.into_iter().chain(incoming).for_each(|mut old| old.keep_alive_until_end());
    assert_delivers(&member, &mut connect(&member, 2, 9), 2);
    assert!(introduce(&member, 2, 1).read_text().contains("this is member 9"));
}

#[test]
fn a_new_cluster_replaces_all_connections() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, address)]);
    let outgoing = accept_both(&listener).map(|(_, connection)| connection);
    let incoming = connect(&member, 3, 1);
    *member.node.cluster.lock() = ClusterId::new(8);
    member.set_peers(&[(2, address)]);
    let hello = Stranger::new(listener.accept().unwrap().0).read_frame();
    assert_eq!(Hello::decode(&hello).unwrap().cluster, ClusterId::new(8));
    outgoing.into_iter().chain([incoming]).for_each(|mut old| old.keep_alive_until_end());
    assert!(introduce(&member, 2, 1).read_text().contains("this member is in cluster 8"));
    member.wait_for_event(&["WARN rejected a connection cluster=8"]);
}

#[test]
fn a_node_that_searches_at_the_address_of_a_member_causes_no_warning() {
    let authority = TestAuthority::new();
    let [member, empty] =
        [(1, "m1"), (2, "m2")].map(|(id, name)| TestMember::start(id, Some(tls(&authority, name))));
    *empty.node.cluster.lock() = ClusterId::new(0);
    empty.set_peers(NO_PEERS);
    member.set_peers(&[(2, empty.address())]);
    member.wait_for_event(&["INFO cannot connect to a member", "(m2) is still searching"]);
    *empty.node.cluster.lock() = CLUSTER;
    empty.set_peers(&[(1, member.address())]);
    member.send_until_received(2, Lane::Bulk, &empty, b"after it has joined");
    assert_eq!([member, empty].map(|member| member.take_events("rejected")), [[""; 0]; 2]);
}

#[test]
fn the_node_can_change_the_members_and_reply_while_it_receives_from_a_moved_member() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    member.set_peers(&[(2, CLOSED_PORT)]);
    *member.node.on_deliver.lock() = Some(reply_at(&member, address));
    assert_delivers(&member, &mut connect(&member, 2, 1), 2);
    let [(_, mut urgent), _bulk] = accept_both(&listener);
    assert_eq!(urgent.read_text(), "reply");
}

#[test]
fn the_node_can_replace_the_link_whose_task_reports_a_loss() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    *member.node.on_unreachable.lock() = Some(reply_at(&member, address));
    member.set_peers(&[(2, CLOSED_PORT)]);
    assert_eq!(member.unreachable.recv_timeout(TIMEOUT), Ok(NodeId::new(2)));
    let [(_, mut urgent), _bulk] = accept_both(&listener);
    assert_eq!(urgent.read_text(), "reply");
}

#[test]
fn the_node_can_replace_a_link_whose_task_is_sending_on_another_thread() {
    let member = TestMember::start(1, None);
    let (listener, address) = listen();
    let (entered, has_entered) = channel();
    let transport = Arc::downgrade(&member.transport);
    let reply = reply_at(&member, address);
    let (resume, resumed) = channel();
    *member.node.on_unreachable.lock() = Some(Box::new(move || {
        entered.send(()).unwrap();
        resumed.recv_timeout(TIMEOUT).unwrap();
        transport.upgrade().unwrap().send(NodeId::new(3), Lane::Urgent, Bytes::from("other"));
    }));
    member.set_peers(&[(2, CLOSED_PORT)]);
    has_entered.recv_timeout(TIMEOUT).unwrap();
    let changing = std::thread::spawn(reply);
    // The new link exists, so the change now waits for the task of the old one.
    let [(_, mut urgent), _bulk] = accept_both(&listener);
    resume.send(()).unwrap();
    assert_eq!(urgent.read_text(), "reply");
    changing.join().unwrap();
}

#[test]
fn a_connection_from_a_member_is_announced_to_the_link() {
    let member = TestMember::start(1, None);
    member.set_peers(&[(2, CLOSED_PORT)]);
    let endpoint = member.transport.endpoint();
    let known = Arc::clone(&endpoint.peers.borrow().as_ref().unwrap().known[&NodeId::new(2)]);
    let has_connected = known.has_connected.subscribe();
    assert_delivers(&member, &mut connect(&member, 2, 1), 2);
    assert!(has_connected.has_changed().unwrap());
}

#[test]
fn the_attempts_to_reach_a_replaced_member_are_logged_once_and_cause_no_warning() {
    let replacement = TestMember::start(3, None);
    let address = replacement.address();
    replacement.set_peers(NO_PEERS);
    let (attempted, attempts) = channel();
    let lookup: NameLookup = Arc::new(move |_: &str| {
        let _ = attempted.send(());
        Ok(vec![address])
    });
    let other =
        TestMember::start_at("127.0.0.1:0", Endpoint { lookup, ..endpoint(NodeId::new(1)) });
    other.set_peers(&[(2, "m.example:7000"), (3, "m.example:7000")]);
    // Two attempts are for the new id. The others are rejected, and repeated.
    other.wait_for_attempts(&attempts, 12);
    other.send_until_received(3, Lane::Bulk, &replacement, b"to the new id");
    other.wait_for_event(&["INFO", "wants to reach member 2, and this is member 3"]);
    for member in [other, replacement] {
        // On a busy machine, a lookup can be slow.
        let others = member.log.try_iter().filter(|event| !event.contains("the lookup continues"));
        assert_eq!(
            others.filter(|event| !event.contains("peer=\"m3\"")).collect::<Vec<_>>(),
            [""; 0]
        );
    }
}
