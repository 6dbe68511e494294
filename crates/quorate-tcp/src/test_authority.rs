//! Generates certificates for tests, examples and the load benchmark.
#![allow(
    clippy::disallowed_methods,
    clippy::new_without_default,
    clippy::unwrap_used,
    reason = "test code, which writes files and may panic"
)]

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, PKCS_ECDSA_P256_SHA256,
    date_time_ymd,
};
use tempfile::TempDir;

/// A certificate authority, and a directory with the file `ca.pem` and the files of the members.
#[derive(Debug)]
pub struct TestAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl TestAuthority {
    /// Creates an authority with a new key and a new directory.
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, new_key()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.pem"), issuer.pem()).unwrap();
        Self { issuer, dir }
    }

    /// Returns the directory with the files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Writes `NAME.pem` and `NAME.key` with a certificate for a DNS name or an IP address.
    pub fn issue(&self, name: &str, last_year: i32) {
        let key = new_key();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = date_time_ymd(last_year, 12, 31);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.dir().join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(self.dir().join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

/// Returns a P-256 key. The default is P-384, with which handshakes take several times as long.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}
