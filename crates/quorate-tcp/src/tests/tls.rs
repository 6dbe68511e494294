//! Which certificates are accepted, and how they are replaced.

use quorate::Lane;

use super::{TestMember, read_tls, tls};
use crate::Tls;
use crate::test_kit::TestAuthority;

/// Starts members 1 and 2 with these certificates, and connects member 1 to member 2.
fn connect(tls: [Tls; 2]) -> [TestMember; 2] {
    let mut ids = 1..;
    let [a, b] = tls.map(|tls| TestMember::start(ids.next().unwrap(), Some(tls)));
    b.set_peers(&[(1, a.address())]);
    a.set_peers(&[(2, b.address())]);
    [a, b]
}

#[test]
fn members_with_their_own_certificates_are_connected() {
    let authority = TestAuthority::new();
    let [a, b] = connect([tls(&authority, "m1"), tls(&authority, "m2")]);
    for lane in [Lane::Urgent, Lane::Bulk] {
        a.send_until_received(2, lane, &b, b"from 1");
        b.send_until_received(1, lane, &a, b"from 2");
    }
}

#[test]
fn a_certificate_with_the_address_of_a_member_is_accepted() {
    let authority = TestAuthority::new();
    let [a, b] = connect([tls(&authority, "127.0.0.1"), tls(&authority, "127.0.0.1")]);
    a.send_until_received(2, Lane::Bulk, &b, b"by address");
}

#[test]
fn the_fixed_name_is_valid_for_every_member_and_a_wildcard_is_not() {
    let authority = TestAuthority::new();
    let [a, b] = connect([tls(&authority, crate::tls::ANY_MEMBER), tls(&authority, "m2")]);
    a.send_until_received(2, Lane::Bulk, &b, b"from 1");
    b.send_until_received(1, Lane::Bulk, &a, b"from 2");

    let [a, _b] = connect([tls(&authority, "*.quorate.invalid"), tls(&authority, "m2")]);
    a.wait_for_event(&["WARN the connection to a member was rejected", "contains neither"]);
}

#[test]
fn the_certificate_of_another_member_is_rejected() {
    let authority = TestAuthority::new();
    let [a, b] = connect([tls(&authority, "m3"), tls(&authority, "m2")]);
    let reason = "the certificate contains neither the name \"m1\" nor the address";
    // Member 2 connects to member 1 too, and expects its certificate. Either event can be first.
    let mut missing = vec![
        vec![
            "WARN the connection to a member was rejected",
            "alternative names \"m3\", and needs one of \"127.0.0.1, m1\"",
        ],
        vec!["WARN rejected a connection", "member=\"m2\"", reason],
    ];
    while !missing.is_empty() {
        let event = b.wait_for_event(&["WARN", "rejected"]);
        missing.retain(|texts| !texts.iter().all(|text| event.contains(text)));
    }
    a.wait_for_event(&["WARN the connection to a member was rejected", "peer=\"m2\"", reason]);
}

#[test]
fn an_expired_certificate_is_rejected() {
    let authority = TestAuthority::new();
    authority.issue("m1", 2020);
    let [a, b] = connect([read_tls(&authority, "m1"), tls(&authority, "m2")]);
    b.wait_for_event(&["WARN rejected a connection", "expired at 2020-12-31T00:00:00Z"]);
    a.wait_for_event(&["WARN the connection to a member was rejected", "m1.pem: it has expired"]);
}

#[test]
fn a_certificate_of_another_authority_is_rejected() {
    let authorities = [TestAuthority::new(), TestAuthority::new()];
    let [a, b] = connect([tls(&authorities[0], "m1"), tls(&authorities[1], "m2")]);
    for member in &[a, b] {
        let reason = "ca.pem has that key: add the authority to this file";
        member.wait_for_event(&["WARN the connection to a member was rejected", reason]);
    }
}

#[test]
fn replaced_certificates_are_used_without_a_restart() {
    let authority = TestAuthority::new();
    authority.issue("m1", 2020);
    let [a, b] = connect([read_tls(&authority, "m1"), tls(&authority, "m2")]);
    b.wait_for_event(&["WARN rejected a connection", "expired at 2020-12-31T00:00:00Z"]);
    authority.issue("m1", 2099);
    a.send_until_received(2, Lane::Bulk, &b, b"with the new certificate");
}

#[test]
fn invalid_files_do_not_replace_the_certificates() {
    let authority = TestAuthority::new();
    let [a, b] =
        [("m1", 1), ("m2", 2)].map(|(name, id)| TestMember::start(id, Some(tls(&authority, name))));
    authority.issue("other", 2099);
    std::fs::copy(authority.dir().join("other.key"), authority.dir().join("m1.key")).unwrap();
    b.set_peers(&[(1, a.address())]);
    a.set_peers(&[(2, b.address())]);
    a.wait_for_event(&["WARN cannot load the certificates", "m1.key does not belong to the first"]);
    a.send_until_received(2, Lane::Bulk, &b, b"with the previous certificate");
}

#[test]
fn a_removed_authority_ends_the_open_connections_in_both_directions() {
    let authority = TestAuthority::new();
    let next = TestAuthority::new();
    let [certificate, key] = ["m1.pem", "m1.key"].map(|name| authority.dir().join(name));
    let trusted = next.dir().join("trusted.pem");
    let next = next.dir().join("ca.pem");
    std::fs::copy(authority.dir().join("ca.pem"), &trusted).unwrap();
    authority.issue("m1", 2090);
    let own = Tls::from_pem_files(&trusted, certificate, key).unwrap();
    let [a, b] = connect([own, tls(&authority, "m2")]);
    for lane in [Lane::Urgent, Lane::Bulk] {
        a.send_until_received(2, lane, &b, b"from 1");
        b.send_until_received(1, lane, &a, b"from 2");
    }
    std::fs::rename(next, trusted).unwrap();
    a.wait_for_event(&["WARN the connection to a member was rejected", "trusted.pem has that key"]);
    b.wait_for_event(&["WARN the connection to a member was rejected", "is not trusted there"]);
}

#[test]
fn an_expired_certificate_is_logged_without_a_connection() {
    let authority = TestAuthority::new();
    authority.issue("m1", 2020);
    let member = TestMember::start(1, Some(read_tls(&authority, "m1")));
    member.wait_for_event(&["ERROR a certificate has expired", "m1.pem", "2020-12-31"]);
}

#[test]
fn without_verification_every_certificate_is_accepted() {
    let authorities = [TestAuthority::new(), TestAuthority::new()];
    let [a, b] = connect(authorities.each_ref().map(|authority| {
        authority.issue("other", 2020);
        let dir = authority.dir();
        Tls::without_verification(dir.join("other.pem"), dir.join("other.key")).unwrap()
    }));
    a.send_until_received(2, Lane::Bulk, &b, b"from 1");
    b.send_until_received(1, Lane::Bulk, &a, b"from 2");
}
