//! Generates certificates for tests, examples and the load benchmark.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    DistinguishedName, DnType, IsCa, KeyIdMethod, KeyPair, PKCS_ECDSA_P256_SHA256,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use tempfile::TempDir;

use crate::Tls;

/// A certificate authority, and a directory with the file `ca.pem` and the files of the members.
#[derive(Debug)]
pub struct TestAuthority {
    issuer: CertifiedIssuer<'static, KeyPair>,
    dir: TempDir,
}

impl TestAuthority {
    /// Creates an authority with a new key and a new directory.
    pub fn new() -> Self {
        Self::with_issuer(CertifiedIssuer::self_signed(authority_params(), new_key()).unwrap())
    }

    /// Creates an authority that is valid until the end of a year.
    pub fn expiring_after(last_year: i32) -> Self {
        let mut params = authority_params();
        params.not_after = date_time_ymd(last_year, 12, 31);
        Self::with_issuer(CertifiedIssuer::self_signed(params, new_key()).unwrap())
    }

    /// Creates an authority that this one has signed.
    #[must_use]
    pub fn intermediate(&self) -> Self {
        let mut params = authority_params();
        // All test authorities have the same name, so only the key identifier tells them apart.
        params.use_authority_key_identifier_extension = true;
        Self::with_issuer(CertifiedIssuer::signed_by(params, new_key(), &self.issuer).unwrap())
    }

    fn with_issuer(issuer: CertifiedIssuer<'static, KeyPair>) -> Self {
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
        self.issue_with(name, Some(name), last_year);
    }

    /// Like [`issue`](Self::issue), but with another common name, or with none.
    pub fn issue_with(&self, name: &str, common_name: Option<&str>, last_year: i32) {
        let key = new_key();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "quorate");
        if let Some(common_name) = common_name {
            params.distinguished_name.push(DnType::CommonName, common_name);
        }
        params.serial_number = Some(serial_of(name));
        params.not_after = date_time_ymd(last_year, 12, 31);
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(self.dir().join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(self.dir().join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    /// Writes a bundle for the members, and returns its path.
    #[cfg(test)]
    pub(crate) fn write_bundle(&self, last_year: i32) -> std::path::PathBuf {
        use crate::tls::{ANY_MEMBER, CLIENTS_AUTHORITY, MEMBERS_AUTHORITY};

        self.issue(ANY_MEMBER, last_year);
        let read = |of: &Self, name: &str| std::fs::read_to_string(of.dir().join(name)).unwrap();
        let sections = [
            read(self, &format!("{ANY_MEMBER}.pem")),
            read(self, &format!("{ANY_MEMBER}.key")),
            read(self, "ca.pem").replace("CERTIFICATE", MEMBERS_AUTHORITY),
            read(&Self::new(), "ca.pem").replace("CERTIFICATE", CLIENTS_AUTHORITY),
        ];
        let content = sections.concat();
        let tls = Tls::from_pem(&content, &content, &content).unwrap();
        tls.for_clients_from_pem(&content).unwrap();
        let path = self.dir().join("members.pem");
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Writes `revoked.crl` with the certificates of these names.
    pub fn revoke(&self, names: &[&str]) {
        let revoked = |name: &&str| RevokedCertParams {
            serial_number: serial_of(name),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2090, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: names.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).unwrap().pem().unwrap();
        std::fs::write(self.dir().join("revoked.crl"), list).unwrap();
    }

    /// Reads the certificate `name`, with the authority of `trusted`.
    pub fn read(&self, name: &str, trusted: &Self) -> Tls {
        let [certificate, key] = ["pem", "key"].map(|end| self.dir().join(format!("{name}.{end}")));
        Tls::from_pem_files(trusted.dir().join("ca.pem"), certificate, key).unwrap()
    }
}

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

fn serial_of(name: &str) -> SerialNumber {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name).into()
}

/// Returns a P-256 key. The default is P-384, with which handshakes take several times as long.
fn new_key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
}
