//! Connections that are rejected: the log says why, and the member continues.

use std::io::Write;
use std::net::{Shutdown, TcpListener};

use bytes::Bytes;
use quorate::{ClusterId, Lane, NodeId};

use super::{CLUSTER, MAX_MESSAGE_BYTES, Stranger, TestMember, tls};
use crate::codec::Hello;
use crate::test_kit::TestAuthority;

const HELLO: Hello =
    Hello { cluster: CLUSTER, from: NodeId::new(2), to: NodeId::new(1), lane: Lane::Bulk };

/// Starts member 1, which knows member 2. No process listens at the address of member 2.
fn start() -> TestMember {
    let member = TestMember::start(1, None);
    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    member.set_peers(&[(2, closed_port)]);
    member
}

/// Asserts that member 2 can still connect to `member`, and send an envelope.
#[track_caller]
fn assert_works(member: &TestMember) {
    let mut connection = Stranger::connect(member);
    connection.send_frame(&HELLO.encode());
    connection.send_frame(b"valid");
    let received = member.received.recv_timeout(super::TIMEOUT).unwrap();
    assert_eq!(received, (NodeId::new(2), Bytes::from("valid")));
}

#[test]
fn a_program_with_another_protocol_is_rejected() {
    let member = start();
    let mut http = Stranger::connect(&member);
    http.0.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    assert!(http.read_text().starts_with("frame is too long: 542393671 bytes"));
    member.wait_for_event(&["WARN rejected a connection", "member=\"m1\"", "seems to use HTTP"]);
    let mut other = Stranger::connect(&member);
    other.send_frame(b"hello");
    assert!(other.read_text().contains("does not speak the protocol"));
    member.wait_for_event(&["WARN rejected a connection", "does not speak the protocol"]);
    assert_works(&member);
}

#[test]
fn a_hello_from_another_cluster_or_with_the_id_of_the_receiver_is_rejected() {
    let member = start();
    for (hello, reason) in [
        (Hello { cluster: ClusterId::new(8), ..HELLO }, "member 2 is in cluster 8, and this"),
        (Hello { from: NodeId::new(1), ..HELLO }, "the other side has the id of this member: 1"),
    ] {
        let mut connection = Stranger::connect(&member);
        connection.send_frame(&hello.encode());
        assert!(connection.read_text().contains(reason));
        member.wait_for_event(&["WARN rejected a connection", reason]);
    }
    assert_works(&member);
}

/// After two members have swapped their addresses, each of them reaches itself.
#[test]
fn a_hello_for_another_member_is_rejected_without_a_warning() {
    let member = start();
    let own = Hello { from: NodeId::new(1), lane: Lane::Urgent, ..HELLO };
    for hello in [HELLO, own] {
        let mut connection = Stranger::connect(&member);
        connection.send_frame(&Hello { to: NodeId::new(3), ..hello }.encode());
        connection.send_frame(b"for member 3");
        assert!(connection.read_text().contains("wants to reach member 3, and this is member 1"));
    }
    assert_works(&member);
    assert_eq!(member.take_events("WARN"), [""; 0]);
}

#[test]
fn an_urgent_envelope_for_a_former_id_is_delivered() {
    let member = start();
    let mut connection = Stranger::connect(&member);
    connection.send_frame(&Hello { to: NodeId::new(9), lane: Lane::Urgent, ..HELLO }.encode());
    connection.send_frame(b"hello");
    let received = member.received.recv_timeout(super::TIMEOUT).unwrap();
    assert_eq!(received, (NodeId::new(2), Bytes::from("hello")));
}

#[test]
fn an_envelope_above_the_limit_is_rejected() {
    let member = start();
    let mut connection = Stranger::connect(&member);
    connection.send_frame(&HELLO.encode());
    connection.send_frame(&vec![0; MAX_MESSAGE_BYTES]);
    assert_eq!(member.received.recv_timeout(super::TIMEOUT).unwrap().1.len(), MAX_MESSAGE_BYTES);
    connection.send_frame(&vec![0; MAX_MESSAGE_BYTES + 1]);
    let reason = "frame is too long: 1048577 bytes (limit 1048576)";
    assert_eq!(connection.read_text(), reason);
    member.wait_for_event(&["WARN rejected a connection", reason]);
    assert_works(&member);
}

#[test]
fn a_connection_without_a_certificate_is_rejected() {
    let authority = TestAuthority::new();
    let member = TestMember::start(1, Some(tls(&authority, "m1")));
    let other = TestMember::start(2, None);
    member.set_peers(&[(2, other.address())]);
    other.set_peers(&[(1, member.address())]);
    // Member 1 receives a hello without TLS, and member 2 a TLS handshake instead of a hello.
    member.wait_for_event(&["WARN rejected a connection", "probably does not use TLS"]);
    other.wait_for_event(&["WARN rejected a connection", "the other side seems to use TLS"]);
}

#[test]
fn health_checks_and_repeated_rejections_do_not_fill_the_log() {
    let member = start();
    for _ in 0..20 {
        let probe = Stranger::connect(&member);
        probe.0.shutdown(Shutdown::Write).unwrap();
        // The connection ends after the member has noticed that it is a probe.
        let end = std::io::copy(&mut &probe.0, &mut std::io::sink());
        assert!(end.is_ok());
    }
    for number in 0..40 {
        let mut other = Stranger::connect(&member);
        other.send_frame(&Hello { cluster: ClusterId::new(100 + number / 2), ..HELLO }.encode());
        other.read_text();
    }
    assert_works(&member);
    let events = member.take_events("rejected a connection");
    assert_eq!(events.len(), 10, "{events:#?}");
    for (cluster, event) in (100..).map(ClusterId::new).zip(events) {
        assert!(event.contains(&format!("member 2 is in cluster {cluster}")), "{event}");
    }
}

#[test]
fn idle_connections_do_not_lock_out_a_member() {
    let member = start();
    let _idle: Vec<Stranger> = (0..140).map(|_| Stranger::connect(&member)).collect();
    member.wait_for_event(&["WARN rejected a connection", "too many connections without"]);
    assert_works(&member);
}

#[test]
fn a_new_connection_of_a_member_replaces_the_previous_one() {
    let member = start();
    let mut previous = Stranger::connect(&member);
    previous.send_frame(&HELLO.encode());
    assert!(previous.read_frame().is_empty()); // the member is identified
    assert_works(&member);
    previous.keep_alive_until_end();
}
