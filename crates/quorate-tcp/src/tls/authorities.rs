//! Issues the files of credentials, for `quorate credentials` and for a replica in dev mode.
//!
//! `bundle.rs` describes the files. The authorities do not expire in practice.

use std::io;
use std::time::{Duration, SystemTime};

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use x509_cert::Certificate;
use x509_cert::der::Decode;
use x509_cert::ext::pkix::AuthorityKeyIdentifier;

use super::{ANY_MEMBER, CLIENTS_AUTHORITY, MEMBERS, MEMBERS_AUTHORITY, parse_sections};
use crate::codec::invalid_data;

/// The file with the keys of both authorities.
pub const AUTHORITIES_FILE: &str = "authorities.key";

/// The maximum length of a common name in RFC 5280.
const MAX_NAME_BYTES: usize = 64;

/// How far a certificate is backdated, so that a machine with a slow clock accepts it.
const CLOCK_MARGIN: Duration = Duration::from_secs(60 * 60);

/// The two authorities of a cluster.
#[derive(Debug)]
pub struct Authorities {
    /// Signs the file of the members.
    pub members: Authority,
    /// Signs all other files.
    pub clients: Authority,
    /// The certificates of the authorities that a rotation is replacing.
    pub previous: Vec<Pem>,
}

impl Authorities {
    /// Returns the sections of a new [`AUTHORITIES_FILE`].
    ///
    /// # Errors
    ///
    /// Fails if the keys cannot be generated.
    pub fn create() -> io::Result<Vec<Pem>> {
        Ok([Authority::create(MEMBERS_AUTHORITY)?, Authority::create(CLIENTS_AUTHORITY)?].concat())
    }

    /// Parses an [`AUTHORITIES_FILE`]. `trusted` are the authorities that the members trust.
    ///
    /// # Errors
    ///
    /// Fails if a section is missing or malformed.
    pub fn parse<'a>(file: &[u8], trusted: impl Iterator<Item = &'a Pem>) -> io::Result<Self> {
        let sections =
            parse_sections(file).map_err(|problem| invalid_data(format!("the file {problem}")))?;
        let members = Authority::find(&sections, MEMBERS_AUTHORITY)?;
        let clients = Authority::find(&sections, CLIENTS_AUTHORITY)?;
        let previous = trusted.filter(|authority| !sections.contains(authority)).cloned().collect();
        Ok(Self { members, clients, previous })
    }

    /// Returns the authority that signs the file `name`.
    pub fn signer(&self, name: &str) -> &Authority {
        if name == MEMBERS { &self.members } else { &self.clients }
    }

    /// Returns the authorities that the file `name` must contain, the new ones first.
    pub fn trusted_by(&self, name: &str) -> Vec<Pem> {
        let all = [&self.members.certificate, &self.clients.certificate].into_iter();
        let is_needed = |section: &&Pem| name == MEMBERS || section.tag() == MEMBERS_AUTHORITY;
        all.chain(&self.previous).filter(is_needed).cloned().collect()
    }

    /// Returns the sections of the file `name`, with a new key.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be generated, or the certificate cannot be signed.
    #[expect(clippy::disallowed_methods, reason = "certificates contain dates")]
    pub fn issue(&self, name: &str, lifetime: Duration) -> io::Result<Vec<Pem>> {
        let now = SystemTime::now();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_before = (now - CLOCK_MARGIN).into();
        params.not_after = (now + lifetime).into();
        params.is_ca = IsCa::ExplicitNoCa;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;
        if name == MEMBERS {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params
                .subject_alt_names
                .push(SanType::DnsName(ANY_MEMBER.try_into().map_err(invalid_data)?));
        }
        let key = new_key()?;
        let certificate =
            params.signed_by(&key, &self.signer(name).issuer).map_err(invalid_data)?;
        let mut sections = self.trusted_by(name);
        // The key is last, so that a file that is cut short is never valid.
        sections.push(Pem::new("CERTIFICATE", certificate.der().to_vec()));
        sections.push(Pem::new("PRIVATE KEY", key.serialize_der()));
        Ok(sections)
    }
}

/// The authority of the members, or of the clients.
#[derive(Debug)]
pub struct Authority {
    /// Its self-signed certificate.
    pub certificate: Pem,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Returns the sections with the certificate and the key of a new authority.
    fn create(label: &str) -> io::Result<[Pem; 2]> {
        let key = new_key()?;
        let certificate = Self::params(label).self_signed(&key).map_err(invalid_data)?;
        let key = Pem::new(Self::key_label(label), key.serialize_der());
        Ok([Pem::new(label, certificate.der().to_vec()), key])
    }

    fn find(sections: &[Pem], label: &str) -> io::Result<Self> {
        let find = |label: &str| {
            let section = sections.iter().find(|section| section.tag() == label);
            section.ok_or_else(|| invalid_data(format!("the section {label} is missing")))
        };
        let key =
            KeyPair::try_from(find(&Self::key_label(label))?.contents()).map_err(invalid_data)?;
        Ok(Self {
            certificate: find(label)?.clone(),
            issuer: Issuer::new(Self::params(label), key),
        })
    }

    /// Returns whether the certificate in a file names this authority as its signer.
    pub fn has_issued(&self, sections: &[Pem]) -> bool {
        let signer_of = |certificate: Certificate| {
            let extension = certificate.tbs_certificate().get_extension::<AuthorityKeyIdentifier>();
            extension.ok()??.1.key_identifier
        };
        let own = Self::params(self.certificate.tag()).key_identifier(self.issuer.key());
        own_certificate(sections).and_then(signer_of).is_some_and(|signer| signer.as_bytes() == own)
    }

    /// Returns the fields of an authority. The name must never change, because a renewal takes it
    /// from here, and not from the stored certificate.
    fn params(label: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, label.to_lowercase());
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_after = rcgen::date_time_ymd(4096, 1, 1);
        params
    }

    fn key_label(label: &str) -> String {
        format!("{label} PRIVATE KEY")
    }
}

/// Returns a P-256 key. The default is P-384, with which handshakes take several times as long.
fn new_key() -> io::Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)
}

/// Returns the certificate of the holder of a file, or `None` if the file is corrupt.
pub fn own_certificate(sections: &[Pem]) -> Option<Certificate> {
    let section = sections.iter().find(|section| section.tag() == "CERTIFICATE")?;
    Certificate::from_der(section.contents()).ok()
}

/// Returns the text of a file with these sections.
pub fn encode_sections(sections: &[Pem]) -> String {
    pem::encode_many_config(sections, EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Accepts a name that is safe as the name of a file, even on a case-insensitive file system.
///
/// # Errors
///
/// Says what a name must be like.
pub fn parse_client_name(name: &str) -> io::Result<String> {
    let is_plain = |character: char| matches!(character, 'a'..='z' | '0'..='9');
    let is_safe = name.len() <= MAX_NAME_BYTES
        && name.starts_with(is_plain)
        && name.chars().all(|character| is_plain(character) || "-_.".contains(character));
    if !is_safe {
        return Err(invalid_data(format!(
            "use up to {MAX_NAME_BYTES} of the characters a-z, 0-9 and, except at the start, -_."
        )));
    }
    if name.ends_with(".pem") {
        return Err(invalid_data("omit the extension .pem"));
    }
    Ok(name.to_owned())
}
