//! Addresses that lead to the wrong node or nowhere.

use std::sync::Arc;
use std::sync::mpsc::channel;

use parking_lot::Mutex;
use quorate::internals::repetitions;
use quorate::{Lane, NodeId};

use super::connections::listen;
use super::{CLOSED_PORT, TIMEOUT, TestMember, endpoint};
use crate::endpoint::Endpoint;
use crate::resolver::NameLookup;

/// Starts a member that knows member 1 at an address where no process listens.
fn receiver(id: u64) -> TestMember {
    let member = TestMember::start(id, None);
    member.set_peers(&[(1, "127.0.0.1:1")]);
    member
}

fn sender(lookup: NameLookup, address: &str) -> TestMember {
    let member =
        TestMember::start_at("127.0.0.1:0", Endpoint { lookup, ..endpoint(NodeId::new(1)) });
    member.set_peers(&[(2, address)]);
    member
}

#[test]
fn the_urgent_lane_serves_another_receiver_only_until_the_name_leads_to_the_member() {
    let right = receiver(2);
    let wrong = receiver(3);
    let current = Arc::new(Mutex::new(wrong.address()));
    let resolved = Arc::clone(&current);
    let member = sender(Arc::new(move |_| Ok(vec![*resolved.lock()])), "m2.example:7000");
    member.send_until_received(2, Lane::Urgent, &wrong, b"for a successor");
    *current.lock() = right.address();
    member.wait_for_event(&["INFO connected to a member"]);
    member.send(2, Lane::Urgent, "after the event");
    while right.received.recv_timeout(TIMEOUT).unwrap().1 != "after the event" {}
}

#[test]
fn all_addresses_are_tried_until_one_leads_to_the_member() {
    let right = receiver(2);
    let wrong = receiver(3);
    let list =
        format!("http://no-port,{CLOSED_PORT},{},http://{}", wrong.address(), right.address());
    let member = sender(endpoint(NodeId::new(1)).lookup, &list);
    for lane in [Lane::Urgent, Lane::Bulk] {
        member.send_until_received(2, lane, &right, b"to the last address");
    }
    member.wait_for_event(&["cannot resolve a name", "no-port"]);
    member.wait_for_event(&[&format!("connecting to {CLOSED_PORT}")]);
    member.wait_for_event(&[&format!("hello to {}: member 1 wants to reach", wrong.address())]);
}

#[test]
fn failures_that_alternate_are_logged_once_each() {
    let (attempted, attempts) = channel();
    let addresses = ["127.0.0.1:1", "127.0.0.1:2"].map(|address| address.parse().unwrap());
    let next = Mutex::new(addresses.into_iter().cycle());
    let lookup = move |_: &str| {
        let _ = attempted.send(());
        Ok(Vec::from_iter(next.lock().next()))
    };
    let member = sender(Arc::new(lookup), "m2.example:7000");
    member.wait_for_attempts(&attempts, 12);
    let events: Vec<_> =
        member.log.try_iter().filter(|event| event.contains("cannot connect")).collect();
    assert_eq!(events.len(), 2, "{events:#?}");
    assert!(events.iter().all(|event| event.contains("connecting to 127.0.0.1:")), "{events:#?}");
}

#[test]
fn a_lookup_that_hangs_is_not_repeated_and_does_not_block_the_last_known_address() {
    let (listener, address) = listen();
    let (started, starts) = channel();
    let (respond, responses) = channel();
    let responses = Mutex::new(responses);
    let lookup = move |_: &str| {
        let _ = started.send(());
        responses.lock().recv().map_err(std::io::Error::other)
    };
    let member = sender(Arc::new(lookup), "m2.example:7000");
    // This drops `respond` before the member, whose runtime waits for the end of the lookup.
    let respond = respond;
    member.wait_for_event(&["WARN cannot resolve a name", "m2.example:7000", "no response"]);
    respond.send(vec![address]).unwrap();
    for _ in 0..repetitions(6).max(4) {
        drop(listener.accept().unwrap());
    }
    assert_eq!(starts.try_iter().count(), 2);
    assert!(!member.log.try_iter().any(|event| event.contains("cannot resolve a name")));
}
