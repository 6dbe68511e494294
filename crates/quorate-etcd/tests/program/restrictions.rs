//! Cipher suites, versions of TLS, revocation lists and allowed names, for clients and members.

use std::fs;
use std::path::Path;

use quorate_tcp::internals::ProcessCluster;
use rcgen::CertificateParams;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use tokio_rustls::rustls::crypto::aws_lc_rs::cipher_suite;
use tokio_rustls::rustls::pki_types::CertificateRevocationListDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::certificates::{GuardedMember, concatenate, overwrite};
use super::harness::{
    MemberAddresses, READY, assert_contains, initial_cluster, put, range, wait_ready,
};
use super::scenarios::{join_scenarios, spawn, spawn_long};
use super::tls::{
    authority, client_config, connect_tls, copy_fixtures, create, leaf, leaf_for, open_stream,
};

/// The serial numbers in `v1.crl` and `v2.crl`. The encoding of the first one begins with a zero.
const REVOKED_SERIALS: [u64; 2] = [0x80, 0x02];

#[test]
fn restrictions_hold_for_members_and_open_connections() {
    join_scenarios([
        spawn(versions_and_cipher_suites_are_enforced_on_both_ports),
        spawn(a_revocation_ends_the_open_connections_of_a_client),
        spawn(a_member_needs_one_of_the_allowed_names),
        spawn_long(members_need_a_common_version_of_tls),
        spawn_long(a_revocation_ends_the_open_connections_of_a_member),
        spawn_long(a_member_connects_with_its_separate_certificate),
        spawn_long(members_without_an_authority_only_encrypt),
    ]);
}

/// Gives a certificate one of the [`REVOKED_SERIALS`].
fn revoked(index: usize, mut params: CertificateParams) -> CertificateParams {
    params.serial_number = Some(REVOKED_SERIALS[index].into());
    params
}

/// Writes these revocation lists to the file `list`.
fn install_lists(dir: &Path, files: &[&str]) {
    overwrite(&dir.join("list"), &concatenate(dir, files));
}

async fn versions_and_cipher_suites_are_enforced_on_both_ports() {
    let offers = [
        cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
    ];
    let old = "--cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let both = "--cipher-suites TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384";
    let guarded = GuardedMember::with_addresses(MemberAddresses::new("a", "https"));
    let ports =
        [(&guarded.member.client, "ca"), (&guarded.member.peer, "a.etcd/fixtures/peer/cert")];
    for (flags, expected) in [
        ("", [true, true, true, true]),
        ("--tls-min-version TLS1.3", [false, false, true, true]),
        ("--tls-max-version TLS1.2", [true, true, false, false]),
        (old, [false, true, true, true]),
        (both, [true, false, false, true]),
    ] {
        let _program = guarded.start(flags);
        for (address, trusted) in ports {
            let seen = offers.map(|offer| {
                let config = client_config(guarded.path(), trusted, Some("ca-client"), &[offer]);
                let mut stream = open_stream(&config, address);
                stream.conn.complete_io(&mut stream.sock).is_ok()
            });
            assert_eq!(seen, expected, "{flags} at {address}");
        }
    }
}

#[test]
fn a_client_needs_one_of_the_allowed_names() {
    let guarded = GuardedMember::new();
    let clients: [(_, &[_]); 5] = [
        ("dns", &["A.test"]),
        ("wild", &["*.b.test"]),
        ("ip", &["10.0.0.1"]),
        ("a.test", &[]),
        ("other", &["dns"]),
    ];
    for (name, names) in clients {
        create(guarded.path(), name, "ca", leaf(names));
    }
    for (flags, expected) in [
        ("--client-cert-allowed-hostname a.test,x.b.test,10.0.0.1", &["dns", "wild", "ip"][..]),
        ("--client-cert-allowed-hostname *.b.test,*.test", &["wild"]),
        ("--client-cert-allowed-cn dns,a.test", &["dns", "a.test"]),
    ] {
        let mut program = guarded.start(flags);
        let names = clients.iter().map(|(name, _)| *name);
        let accepted: Vec<_> = names.filter(|name| guarded.request("ca", name).is_ok()).collect();
        assert_eq!(accepted, expected, "{flags}");
        program.wait_for("is allowed: allow the name");
    }
}

#[test]
fn a_revoked_client_is_rejected_with_each_form_of_the_list() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    create(dir, "bad", "ca", revoked(0, leaf(&[])));
    create(dir, "middle", "ca", revoked(1, authority(&[])));
    create(dir, "child", "middle", leaf(&[]));
    fs::write(dir.join("child.pem"), concatenate(dir, &["child.pem", "middle.pem"])).unwrap();
    let binary = CertificateRevocationListDer::from_pem_file(dir.join("v2.crl")).unwrap();
    fs::write(dir.join("binary.crl"), binary).unwrap();
    guarded.spawn("--client-crl-file ca.pem").fails_with("ca.pem is no complete revocation list");
    install_lists(dir, &["empty.crl"]);
    let mut program = guarded.start("--client-crl-file list");
    let request = |client| guarded.request("ca", client);
    for files in [&["v1.crl"][..], &["v2.crl"], &["empty.crl", "v1.crl"], &["binary.crl"]] {
        install_lists(dir, &["empty.crl"]);
        assert_eq!([request("bad"), request("child")], [Ok(()), Ok(())]);
        install_lists(dir, files);
        for client in ["bad", "child"] {
            assert_contains(&request(client).unwrap_err(), &["AlertReceived(CertificateRevoked)"]);
        }
        guarded.request("ca", "ca-client").unwrap();
    }
    // Neither half a list nor a new file of authorities lifts a revocation.
    overwrite(&dir.join("list"), &concatenate(dir, &["binary.crl"])[..100]);
    overwrite(&dir.join("tls/ca.pem"), &concatenate(dir, &["ca.pem"]));
    guarded.request("ca", "bad").unwrap_err();
    program.wait_for("list is no complete revocation list");
}

async fn a_revocation_ends_the_open_connections_of_a_client() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    create(dir, "bad", "ca", revoked(0, leaf(&[])));
    install_lists(dir, &["empty.crl"]);
    let mut program = guarded.start("--client-crl-file list");
    let [revoked, kept] = ["bad", "ca-client"]
        .map(|client| connect_tls(dir, guarded.member.client_url(), "ca", Some(client)));
    put(&revoked, "key", 0).await;
    install_lists(dir, &["v1.crl"]);
    assert_contains(&program.wait_for("is revoked by list"), &["CN=bad"]);
    assert!(range(&revoked, 0).await.is_err());
    put(&kept, "key", 0).await;
}

/// Starts the members `a` and `b` with certificates of their names, and each with its own flags.
///
/// `prepare` writes more files to their directory first.
fn start_pair(prepare: fn(&Path), flags: [&str; 2]) -> ProcessCluster {
    let mut cluster = ProcessCluster::new();
    let dir = cluster.root();
    create(dir, "ca", "ca", authority(&[]));
    create(dir, "a", "ca", leaf(&["a"]));
    create(dir, "b", "ca", revoked(0, leaf(&["b"])));
    prepare(dir);
    let members = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
    for (member, flags) in members.iter().zip(flags) {
        let name = member.name;
        let list = initial_cluster(&members);
        let files = format!("--peer-cert-file {name}.pem --peer-key-file {name}.key");
        let all = format!("{list} {files} --peer-trusted-ca-file ca.pem --auto-tls {flags}");
        member.start_in(&mut cluster, &all);
    }
    cluster
}

/// Checks that `a` rejects the connections of `b` for this reason.
fn assert_rejects(mut pair: ProcessCluster, reason: &str) {
    assert_contains(&pair.process("a").wait_for("rejected a connection"), &[reason]);
    assert_eq!(pair.process("a").count_lines(READY), 0);
}

async fn a_member_needs_one_of_the_allowed_names() {
    let pair = |flags| start_pair(|_| {}, flags);
    wait_ready(&mut pair(["--peer-cert-allowed-cn x,b", "--peer-cert-allowed-hostname x,a"]));
    assert_rejects(pair(["--peer-cert-allowed-cn a", ""]), "has the common name");
    assert_rejects(pair(["--peer-cert-allowed-hostname a", ""]), "is allowed: allow the name");
}

async fn members_need_a_common_version_of_tls() {
    wait_ready(&mut start_pair(|_| {}, ["--tls-max-version TLS1.2", ""]));
    let flags = ["--tls-max-version TLS1.2", "--tls-min-version TLS1.3"];
    assert_rejects(start_pair(|_| {}, flags), "allow the same versions of TLS");
}

async fn a_revocation_ends_the_open_connections_of_a_member() {
    let prepare = |dir: &Path| {
        copy_fixtures(dir);
        install_lists(dir, &["empty.crl"]);
    };
    let mut pair = start_pair(prepare, ["--peer-crl-file list", ""]);
    wait_ready(&mut pair);
    install_lists(pair.root(), &["v1.crl"]);
    assert_contains(&pair.process("a").wait_for("is revoked by list"), &["CN=b"]);
    pair.process("b").wait_for("b.pem: it is revoked");
}

async fn a_member_connects_with_its_separate_certificate() {
    let prepare = |dir: &Path| {
        // Neither certificate is valid in the role of the other one.
        create(dir, "b", "ca", leaf_for(&[ServerAuth], &["b"]));
        create(dir, "nameless", "ca", leaf_for(&[ClientAuth], &[]));
        create(dir, "other", "ca", leaf(&["other"]));
    };
    let [nameless, other] = ["nameless", "other"].map(|name| {
        format!("--peer-client-cert-file {name}.pem --peer-client-key-file {name}.key")
    });
    wait_ready(&mut start_pair(prepare, [&nameless, &nameless]));
    assert_rejects(start_pair(prepare, ["", ""]), "without clientAuth");
    assert_rejects(start_pair(prepare, ["", &nameless]), "contains neither the name");
    assert_rejects(start_pair(prepare, [&nameless, &other]), "contains neither the name");
    wait_ready(&mut start_pair(prepare, ["--peer-skip-client-san-verification", &other]));
}

async fn members_without_an_authority_only_encrypt() {
    let mut pair = start_pair(|_| {}, ["--peer-trusted-ca-file="; 2]);
    wait_ready(&mut pair);
    pair.process("a").wait_for("every program can act as a member");
}
