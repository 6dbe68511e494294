//! Certificates: which are accepted, what a rejection says, and how they are replaced.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use quorate_tcp::internals::{TestProcess, reserve_address};
use rcgen::ExtendedKeyUsagePurpose::ServerAuth;
use rcgen::{CertificateParams, CustomExtension};
use tempfile::TempDir;
use tokio_rustls::rustls::crypto::aws_lc_rs::ALL_CIPHER_SUITES;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, SupportedProtocolVersion};

use super::harness::{
    MemberAddresses, READY, assert_contains, http_get, initial_cluster, put, range,
};
use super::scenarios::{join_scenarios, spawn};
use super::tls::{
    DAY, authority, client_config, connect_tls, copy_fixtures, create, ip_of, leaf, leaf_for,
    open_stream,
};

#[test]
fn members_notice_changed_files_and_share_a_certificate() {
    join_scenarios([
        spawn(a_removed_authority_ends_the_open_connections_of_its_clients),
        spawn(the_time_to_expiry_is_a_metric_and_causes_a_warning),
        spawn(members_share_one_self_signed_certificate),
    ]);
}

/// Returns a certificate with the critical extension `certificatePolicies`.
fn with_policies(names: &[&str]) -> CertificateParams {
    let policies = b"\x30\x07\x30\x05\x06\x03\x2a\x03\x04".to_vec();
    let mut extension = CustomExtension::from_oid_content(&[2, 5, 29, 32], policies);
    extension.set_criticality(true);
    let mut params = leaf(names);
    params.custom_extensions.push(extension);
    params
}

pub fn concatenate(dir: &Path, names: &[&str]) -> Vec<u8> {
    names.iter().flat_map(|name| fs::read(dir.join(name)).unwrap()).collect()
}

/// A member that requires certificates from its clients, and its directory.
pub struct GuardedMember {
    dir: TempDir,
    pub member: MemberAddresses,
}

impl GuardedMember {
    /// Creates the first authority, and installs it as `tls/ca.pem` with `tls/server.*`.
    pub fn new() -> Self {
        Self::with_addresses(MemberAddresses::standalone("https"))
    }

    pub fn with_addresses(member: MemberAddresses) -> Self {
        let new = Self { dir: tempfile::tempdir().unwrap(), member };
        copy_fixtures(new.path());
        new.create_authority("ca");
        symlink("ca-tls", new.path().join("tls")).unwrap();
        new
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Creates an authority, `NAME-client.*`, and the files of the member in the folder `NAME-tls`.
    fn create_authority(&self, name: &str) {
        let dir = self.path();
        create(dir, name, name, authority(&[]));
        create(dir, &format!("{name}-client"), name, leaf(&[]));
        create(dir, "server", name, leaf(&[ip_of(&self.member.client)]));
        fs::create_dir(dir.join(format!("{name}-tls"))).unwrap();
        let sources = [&format!("{name}.pem"), "server.pem", "server.key"];
        for (source, target) in sources.into_iter().zip(FILES) {
            // Give all files the same size and time, so that only their content reveals a change.
            let mut content = fs::read(dir.join(source)).unwrap();
            content.resize(2_000, b'\n');
            overwrite(&dir.join(format!("{name}-tls/{target}")), &content);
        }
    }

    pub fn spawn(&self, more_flags: &str) -> TestProcess {
        let files =
            "--cert-file tls/server.pem --key-file tls/server.key --trusted-ca-file tls/ca.pem";
        self.member.start(self.path(), &format!("{files} --peer-auto-tls {more_flags}"))
    }

    pub fn start(&self, more_flags: &str) -> TestProcess {
        let mut program = self.spawn(more_flags);
        program.wait_for(READY);
        program
    }

    /// Makes a request on a new connection. Returns the error if there is no response.
    pub fn request(&self, authority: &str, client: &str) -> Result<(), String> {
        self.request_with(&client_config(self.path(), authority, Some(client), ALL_CIPHER_SUITES))
    }

    fn request_with(&self, config: &Arc<ClientConfig>) -> Result<(), String> {
        let mut stream = open_stream(config, &self.member.client);
        let mut response = String::new();
        let sent = stream.write_all(b"GET /version HTTP/1.0\r\n\r\n");
        let result = sent.and_then(|()| stream.read_to_string(&mut response));
        if response.contains("200 OK") { Ok(()) } else { Err(format!("{result:?}")) }
    }

    /// Returns a client that has only one version of TLS.
    fn client_of(&self, name: &str, version: &SupportedProtocolVersion) -> Arc<ClientConfig> {
        let suites = ALL_CIPHER_SUITES.iter().filter(|suite| suite.version() == version);
        client_config(self.path(), "ca", Some(name), &Vec::from_iter(suites.copied()))
    }

    /// Creates client certificates that rustls rejects. Returns their names and the causes.
    fn create_unusual_clients(&self) -> [(&'static str, &'static str); 4] {
        let dir = self.path();
        create(dir, "policies", "ca", with_policies(&[]));
        create(dir, "marked", "ca", authority(&[]));
        create(dir, "self", "self", leaf(&[]));
        [
            ("v1", "has X.509 version 1"),
            ("policies", "a critical extension that is not supported: \"certificatePolicies\""),
            ("marked", "is marked as an authority"),
            ("self", "is signed by \"CN=self\", and no authority (CA:TRUE) in tls/ca.pem"),
        ]
    }
}

const FILES: [&str; 3] = ["ca.pem", "server.pem", "server.key"];

/// Writes a file in place, and gives it a fixed time.
pub fn overwrite(path: &Path, content: &[u8]) {
    fs::write(path, content).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
}

#[test]
fn all_files_are_reloaded_however_they_are_replaced() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let _program = guarded.start("");
    let mut previous = "ca";
    for way in ["symlink", "rename", "in-place"] {
        guarded.request(previous, &format!("{previous}-client")).unwrap();
        guarded.create_authority(way);
        let files =
            FILES.map(|name| (dir.join(format!("{way}-tls/{name}")), dir.join("tls").join(name)));
        match way {
            "symlink" => {
                symlink("symlink-tls", dir.join("new")).unwrap();
                fs::rename(dir.join("new"), dir.join("tls")).unwrap();
            }
            "rename" => {
                for (from, to) in &files {
                    fs::rename(from, to).unwrap();
                }
            }
            _ => {
                for (from, to) in &files {
                    overwrite(to, &fs::read(from).unwrap());
                }
            }
        }
        assert_eq!(guarded.request(way, &format!("{way}-client")), Ok(()), "{way}");
        let error = guarded.request(way, &format!("{previous}-client")).unwrap_err();
        assert_contains(&error, &["AlertReceived(UnknownCA)"]);
        previous = way;
    }
}

#[test]
fn a_half_written_file_keeps_only_its_own_previous_content() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let mut program = guarded.start("");
    guarded.create_authority("next");
    let install = |name: &str, length: usize| {
        let content = fs::read(dir.join("next-tls").join(name)).unwrap();
        overwrite(&dir.join("tls").join(name), &content[..length]);
    };
    install("server.key", 2_000);
    install("ca.pem", 300);
    guarded.request("ca", "ca-client").unwrap();
    program.wait_for("tls/server.key does not belong to the first certificate in tls/server.pem");
    program.wait_for("tls/ca.pem is incomplete");
    install("ca.pem", 2_000);
    guarded.request("ca", "next-client").unwrap();
    guarded.request("ca", "ca-client").unwrap_err();
    install("server.pem", 2_000);
    guarded.request("next", "next-client").unwrap();
}

async fn a_removed_authority_ends_the_open_connections_of_its_clients() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    guarded.create_authority("next");
    overwrite(&dir.join("tls/ca.pem"), &concatenate(dir, &["ca.pem", "next.pem"]));
    let mut program = guarded.start("");
    let [removed, kept] = ["ca-client", "next-client"]
        .map(|client| connect_tls(dir, guarded.member.client_url(), "ca", Some(client)));
    put(&removed, "key", 0).await;
    put(&kept, "key", 0).await;
    fs::rename(dir.join("next-tls/ca.pem"), dir.join("tls/ca.pem")).unwrap();
    assert_contains(&program.wait_for("rejected the connection of a client"), &["CN=ca-client"]);
    assert!(range(&removed, 0).await.is_err());
    put(&kept, "key", 0).await;
}

#[test]
fn a_resumed_session_does_not_outlive_its_authority() {
    let guarded = GuardedMember::new();
    let _program = guarded.start("");
    let client = guarded.client_of("ca-client", &TLS12);
    guarded.request_with(&client).unwrap();
    guarded.create_authority("next");
    fs::copy(guarded.path().join("next.pem"), guarded.path().join("tls/ca.pem")).unwrap();
    let error = guarded.request_with(&client).unwrap_err();
    assert_contains(&error, &["AlertReceived(UnknownCA)"]);
}

async fn the_time_to_expiry_is_a_metric_and_causes_a_warning() {
    let guarded = GuardedMember::new();
    let metrics = reserve_address();
    let mut program = guarded.start(&format!("--listen-metrics-urls http://{metrics}"));
    let mut params = leaf(&[]);
    params.not_after -= 345 * DAY;
    create(guarded.path(), "expiring", "expiring", params);
    let trusted = concatenate(guarded.path(), &["ca.pem", "expiring.pem"]);
    overwrite(&guarded.path().join("tls/ca.pem"), &trusted);
    assert_contains(&program.wait_for("a certificate expires soon"), &["tls/ca.pem"]);
    let page = http_get(&metrics, "/metrics");
    let days = |file: &str| {
        let name = format!("quorate_tcp_certificate_expiry_seconds{{file=\"{file}\"}} ");
        let value = page.lines().find_map(|line| line.strip_prefix(&name));
        (value.unwrap().parse::<u64>().unwrap() + DAY.as_secs() / 2) / DAY.as_secs()
    };
    assert_eq!([days("tls/ca.pem"), days("tls/server.pem")], [20, 365]);
    assert!(days("a.etcd/fixtures/peer/cert.pem") > 365);
}

#[test]
fn a_rejection_names_the_client_the_cause_and_a_command() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let mut program = guarded.start("");
    let mut cases = guarded.create_unusual_clients().to_vec();
    create(dir, "purpose", "ca", leaf_for(&[ServerAuth], &[]));
    cases.push(("purpose", "has an extendedKeyUsage without clientAuth"));
    for (name, cause) in cases {
        assert_contains(&guarded.request("ca", name).unwrap_err(), &["AlertReceived"]);
        let line = program.wait_for(&format!("CN={name}")).replace('\\', "");
        assert_contains(&line, &[r#""remote":"127."#, cause, "`openssl req -x509"]);
    }
}

#[test]
fn a_certificate_that_is_itself_in_the_trusted_file_is_accepted() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    let names = guarded.create_unusual_clients().map(|(name, _)| name);
    create(dir, "purpose", "purpose", leaf_for(&[ServerAuth], &[]));
    fs::copy(dir.join("v1.key"), dir.join("expired.key")).unwrap();
    let files = ["v1.pem", "policies.pem", "marked.pem", "self.pem", "purpose.pem", "expired.pem"];
    overwrite(&dir.join("tls/ca.pem"), &concatenate(dir, &files));
    let _program = guarded.start("");
    for (name, version) in names.iter().flat_map(|name| [(name, &TLS12), (name, &TLS13)]) {
        assert_eq!(
            guarded.request_with(&guarded.client_of(name, version)),
            Ok(()),
            "{name} {version:?}"
        );
    }
    // A certificate in the trusted file keeps its purpose and its expiry, and is no authority.
    create(dir, "child", "self", leaf(&[]));
    for name in ["purpose", "expired", "child", "ca-client"] {
        assert_contains(&guarded.request("ca", name).unwrap_err(), &["AlertReceived"]);
    }
}

async fn members_share_one_self_signed_certificate() {
    for certificate in [authority, with_policies] {
        let dir = tempfile::tempdir().unwrap();
        let members = ["a", "b"].map(|name| MemberAddresses::new(name, "https"));
        create(dir.path(), "all", "all", certificate(&["a", "b", ip_of(&members[0].client)]));
        let flags = format!(
            "{} --cert-file all.pem --key-file all.key --trusted-ca-file all.pem \
             --peer-cert-file all.pem --peer-key-file all.key --peer-trusted-ca-file all.pem",
            initial_cluster(&members)
        );
        let mut programs = members.each_ref().map(|member| member.start(dir.path(), &flags));
        for program in &mut programs {
            program.wait_for(READY);
        }
    }
}

#[test]
fn an_unusable_file_is_named_with_its_remedy() {
    let guarded = GuardedMember::new();
    let dir = guarded.path();
    guarded.create_unusual_clients();
    let binary = CertificateDer::from_pem_file(dir.join("server.pem")).unwrap();
    fs::write(dir.join("binary.pem"), binary).unwrap();
    let peer =
        "--peer-cert-file policies.pem --peer-key-file policies.key --peer-trusted-ca-file ca.pem";
    for (flags, text) in [
        ("--key-file encrypted.key", "`openssl pkey -in encrypted.key -out new.key`"),
        ("--cert-file binary.pem", "`openssl x509 -inform DER -in binary.pem -out new.pem`"),
        ("--key-file short.key", "short.key must be unencrypted, and RSA with at least 2048 bits"),
        (peer, "policies.pem: the certificate \"CN=policies\" has a critical extension"),
    ] {
        guarded.spawn(flags).fails_with(text);
    }
}

#[test]
fn a_rejected_client_that_is_still_sending_receives_the_alert() {
    let guarded = GuardedMember::new();
    let _program = guarded.start("");
    let config = client_config(guarded.path(), "ca", None, ALL_CIPHER_SUITES);
    let mut stream = open_stream(&config, &guarded.member.client);
    stream.conn.complete_io(&mut stream.sock).unwrap();
    // This is more than the buffers of the system contain.
    stream.sock.write_all(&vec![0; 16 << 20]).unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_contains(&error.to_string(), &["CertificateRequired"]);
}
