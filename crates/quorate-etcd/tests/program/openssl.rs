//! The commands of OpenSSL that the script and the log recommend, and OpenSSL as a client.

use std::path::Path;
use std::process::Command;

use super::certificates::GuardedMember;
use super::harness::{MemberAddresses, READY, assert_contains, initial_cluster};
use super::tls::{create, ip_of, leaf, tls_flags};

/// Runs a command of the shell, and returns its output.
fn shell(dir: &Path, command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).current_dir(dir).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
#[ignore = "needs the program openssl"]
fn the_certificates_of_the_script_work_for_members_and_for_openssl_as_a_client() {
    let dir = tempfile::tempdir().unwrap();
    let members = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/make-certificates.sh");
    // The second run keeps the authorities.
    for MemberAddresses { name, client, peer, .. } in &members {
        let command = format!("'{script}' tls {name}={},{}", ip_of(client), ip_of(peer));
        assert_eq!(shell(dir.path(), &command), "");
    }
    let flags = |name| format!("{} {}", initial_cluster(&members), tls_flags(name));
    let mut programs =
        members.each_ref().map(|member| member.start(dir.path(), &flags(member.name)));
    programs[0].wait_for(READY);
    for version in ["-tls1_2", "-tls1_3"] {
        for (name, expected) in [("client", "200 OK"), ("a-peer", "alert unknown ca")] {
            let command = format!(
                "printf 'GET /version HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet {version} \
                 -verify_return_error -connect {} -CAfile tls/ca.pem -cert tls/{name}.pem \
                 -key tls/{name}.key",
                members[0].client
            );
            assert_contains(&shell(dir.path(), &command), &[expected]);
        }
    }
}

#[test]
#[ignore = "needs the program openssl"]
fn the_command_in_a_rejection_creates_a_certificate_that_is_accepted() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let mut program = guarded.start("");
    create(dir, "self", "self", leaf(&[]));
    guarded.request("ca", "self").unwrap_err();
    let output = shell(dir, program.wait_for("CN=self").rsplit('`').nth(1).unwrap());
    assert!(dir.join("NAME.pem").exists(), "{output}");
    guarded.request("ca", "NAME").unwrap();
}
