//! Parses the files, and decides whether a certificate is trusted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pem::Pem;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, PrivateKeyDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime,
};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{CertificateError, DistinguishedName};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use x509_cert::der::Encode;

use super::TlsOptions;
use super::advice::{
    CREATE_CERTIFICATE, SUPPORTED_KEYS, explain_for_bundle, explain_rejection, explain_revocation,
};
use super::bundle::MEMBERS_AUTHORITY;
use super::certificate::{CertificateFields, KeyPurpose, ValidityPeriod, is_signed_by, public_key};
use super::revocation::RevokedSerials;
use super::sections::{
    CERTIFICATE, FileContent, REVOCATION_LIST, find_key, sections_of, with_label,
};

/// The certificate of this side with its intermediate certificates, and its key.
#[derive(Debug)]
pub(super) struct OwnCertificate {
    pub(super) path: PathBuf,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) periods: Vec<ValidityPeriod>,
}

impl OwnCertificate {
    pub(super) fn parse(
        (certificate_file, certificate): FileContent<'_>,
        (key_file, key): FileContent<'_>,
        options: &TlsOptions,
        provider: &CryptoProvider,
    ) -> Result<Self, String> {
        let path = certificate_file.display();
        let key_path = key_file.display();
        let chain = parse_certificates((certificate_file, certificate), options)?;
        let sections = credential_sections((key_file, key), options)?;
        let key = find_key(&sections, "PRIVATE KEY");
        let key = key.map_err(|problem| format!("{key_path} {problem}"))?;
        let key = key.and_then(private_key).ok_or_else(|| {
            format!(
                "{key_path} contains no unencrypted key in the PEM format: convert the key with \
                 `openssl pkey -in {key_path} -out new.key`"
            )
        })?;
        let key = provider.key_provider.load_private_key(key).map_err(|_| {
            format!(
                "the key in {key_path} must be unencrypted, and {SUPPORTED_KEYS}: \
                 {CREATE_CERTIFICATE}"
            )
        })?;
        // Check here that the private key belongs to the certificate. rustls's own check fails for
        // some certificates that other programs can read.
        let certified = chain.first().and_then(public_key);
        let certified = certified.ok_or_else(|| unreadable(certificate_file))?;
        if key.public_key().is_some_and(|own| own != certified) {
            return Err(format!(
                "the key in {key_path} does not belong to the first certificate in {path}: replace \
                 both files"
            ));
        }
        let path = certificate_file.to_owned();
        let periods = periods_of(&chain);
        Ok(Self { path, key: Arc::new(CertifiedKey::new(chain, key)), periods })
    }

    pub(super) fn has_same_issuer(&self, other: &Self) -> bool {
        let fields = |own: &Self| CertificateFields::parse(own.key.cert.first()?);
        fields(self).zip(fields(other)).is_none_or(|(own, other)| own.has_same_issuer(&other))
    }
}

/// The certificates in the authorities file, together with the revocations that limit them.
#[derive(Clone, Debug)]
pub(super) struct TrustedCertificates {
    pub(super) path: PathBuf,
    pub(super) periods: Vec<ValidityPeriod>,
    /// The issuer names that the server sends to a client, so that the client can choose a matching
    /// certificate.
    pub(super) issuers: Vec<DistinguishedName>,
    pub(super) revoked: Option<Arc<RevokedSerials>>,
    /// Whether `quorate credentials` has written the file, and so is the remedy for rejections.
    is_bundle: bool,
    /// All certificates in the file. Each is trusted directly, without a signature.
    certificates: Vec<CertificateDer<'static>>,
    /// The certificates in the file that may sign other certificates.
    authorities: Vec<TrustAnchor<'static>>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

/// Why a certificate is not trusted.
#[derive(Debug)]
pub(super) struct CertificateRejection {
    /// Determines the alert that the other side receives.
    pub(super) kind: CertificateError,
    pub(super) text: String,
}

impl TrustedCertificates {
    pub(super) fn parse(
        (path, content): FileContent<'_>,
        options: &TlsOptions,
        provider: &CryptoProvider,
    ) -> Result<Self, String> {
        let sections = credential_sections((path, content), options)?;
        let is_bundle = with_label(&sections, MEMBERS_AUTHORITY).next().is_some();
        let label = if is_bundle { options.other_side.authority_label() } else { CERTIFICATE };
        let certificates = certificates_in(path, &sections, label)?;
        let mut authorities = Vec::new();
        let mut issuers = Vec::new();
        for certificate in &certificates {
            let fields = CertificateFields::parse(certificate).ok_or_else(|| unreadable(path))?;
            // Use only CA certificates as trust anchors. rustls would let any trust anchor sign
            // certificates, even one with CA:FALSE.
            if fields.is_authority() {
                let anchor = anchor_from_trusted_cert(certificate).map_err(|_| unreadable(path))?;
                issuers.push(DistinguishedName::in_sequence(&anchor.subject));
                authorities.push(anchor.to_owned());
            } else {
                issuers.extend(fields.0.issuer().to_der().map(DistinguishedName::from));
            }
        }
        let path = path.to_owned();
        let periods = periods_of(&certificates);
        let algorithms = provider.signature_verification_algorithms.all;
        Ok(Self {
            path,
            periods,
            issuers,
            revoked: None,
            is_bundle,
            certificates,
            authorities,
            algorithms,
        })
    }

    /// Checks that the first certificate of `chain` is in this file, or chains up to an authority
    /// in this file.
    ///
    /// No certificate of `chain` may be revoked.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: KeyPurpose,
        time: UnixTime,
    ) -> Result<(), CertificateRejection> {
        if let Some(revoked) = &self.revoked
            && let Some(certificate) =
                chain.iter().find(|certificate| revoked.contains(certificate))
        {
            let text = explain_revocation(certificate, &revoked.path);
            return Err(CertificateRejection { kind: CertificateError::Revoked, text });
        }
        let explain = if self.is_bundle { explain_for_bundle } else { explain_rejection };
        self.find_error(chain, purpose, time).map_err(|error| CertificateRejection {
            text: explain(&error, chain, purpose, &self.path),
            kind: match error {
                webpki::Error::CertExpired { .. } => CertificateError::Expired,
                webpki::Error::CertNotValidYet { .. } => CertificateError::NotValidYet,
                webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
                    CertificateError::UnknownIssuer
                }
                _ => CertificateError::InvalidPurpose, // the alert "unsupported certificate"
            },
        })
    }

    fn find_error(
        &self,
        chain: &[CertificateDer<'_>],
        purpose: KeyPurpose,
        time: UnixTime,
    ) -> Result<(), webpki::Error> {
        let (first, intermediates) = chain.split_first().ok_or(webpki::Error::BadDer)?;
        if let Some(fields) = self.find(first) {
            fields.validity().check(time)?;
            // If the certificate does not allow `purpose`, fall through: the check below then fails
            // and reports the wrong purpose.
            if fields.allows(purpose) {
                return Ok(());
            }
        }
        let usage = match purpose {
            KeyPurpose::Client => KeyUsage::client_auth(),
            KeyPurpose::Server => KeyUsage::server_auth(),
        };
        let first = EndEntityCert::try_from(first)?;
        let anchors = &self.authorities;
        let algorithms = self.algorithms;
        first.verify_for_usage(algorithms, anchors, intermediates, time, usage, None, None)?;
        Ok(())
    }

    /// Fails if the members' authorities (`members`) could accept a certificate that the clients'
    /// authorities (`self`) accept.
    pub(super) fn check_separate(&self, members: &Self) -> Result<(), String> {
        let path = self.path.display();
        let members_path = members.path.display();
        let covers =
            |file: &Self, other: &Self| other.certificates.iter().any(|listed| file.covers(listed));
        if covers(self, members) || covers(members, self) {
            return Err(format!(
                "{path} and {members_path} contain the same authority, or one has signed the \
                 other, so a client could act as a member: create a separate authority for the \
                 clients"
            ));
        }
        // The files do not overlap directly. But a client can present intermediate certificates
        // that neither file contains, and so link its certificate to the members' authority.
        // Succeed only if each certificate in this file has its issuer here too, or shares its
        // issuer with the members' authorities.
        if self
            .certificates
            .iter()
            .all(|listed| self.contains_issuer(listed) || members.is_sibling(listed))
        {
            return Ok(());
        }
        Err(format!(
            "{path} lacks the issuer of one of its certificates, and an authority in \
             {members_path} may have signed that issuer, so a client could act as a member: create \
             a self-signed authority for the clients, or add all issuers up to the root"
        ))
    }

    /// Returns the validity of the last certificate in this file on which `own` can rely.
    ///
    /// During a rotation, the file has an old and a new authority. The old one matters only as long
    /// as `own` depends on it. If the file does not cover `own`, as on a port for clients, the
    /// certificates of the other side are unknown, and all authorities count.
    pub(super) fn period_for(&self, own: &OwnCertificate) -> Option<ValidityPeriod> {
        let covers_own = |listed: &CertificateDer<'_>| {
            let mut chain = own.key.cert.iter();
            chain.any(|link| link == listed || is_signed_by(link, listed, self.algorithms))
        };
        let all = self.certificates.iter().zip(&self.periods);
        let needed = all.filter(|(listed, _)| covers_own(listed));
        let last = needed.map(|(_, period)| period).max_by_key(|period| period.not_after);
        last.or_else(|| self.periods.iter().max_by_key(|period| period.not_after)).copied()
    }

    /// Returns whether a rotation is replacing the authority of a trusted `certificate`.
    ///
    /// Only a bundle tells which authority is new. Other files can have several permanent ones.
    pub(super) fn needs_old_authority(&self, certificate: &CertificateDer<'_>) -> bool {
        let [newest, _, ..] = &self.certificates[..] else { return false };
        self.is_bundle && !is_signed_by(certificate, newest, self.algorithms)
    }

    fn contains_issuer(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|listed| is_signed_by(certificate, listed, self.algorithms))
    }

    /// Returns whether every authority in this file is an intermediate with the same issuer as
    /// `certificate`.
    ///
    /// It must hold for all of them, because any other authority in the file could be above that
    /// issuer in the chain.
    fn is_sibling(&self, certificate: &CertificateDer<'_>) -> bool {
        let Some(fields) = CertificateFields::parse(certificate) else { return false };
        self.certificates.iter().all(|listed| {
            CertificateFields::parse(listed).is_some_and(|own| {
                !own.is_authority()
                    || (own.has_same_issuer(&fields) && !self.contains_issuer(listed))
            })
        })
    }

    /// Returns whether this file contains `certificate`'s public key, or a certificate that signed
    /// it.
    ///
    /// Unlike [`verify`](Self::verify), this also works if `certificate` is itself an authority,
    /// and it ignores dates and purposes.
    pub(super) fn covers(&self, certificate: &CertificateDer<'_>) -> bool {
        let key = public_key(certificate);
        self.certificates.iter().any(|listed| public_key(listed) == key)
            || self.contains_issuer(certificate)
    }

    /// Fails if a peer that trusts these authorities could not parse the certificate `own`.
    pub(super) fn check_form(&self, own: &OwnCertificate) -> Result<(), String> {
        let chain = &own.key.cert;
        let unlisted = chain.first().filter(|first| self.find(first).is_none());
        let Some(Err(error)) = unlisted.map(EndEntityCert::try_from) else { return Ok(()) };
        let text = explain_rejection(&error, chain, KeyPurpose::Server, &self.path);
        Err(format!("{}: {text}", own.path.display()))
    }

    fn find(&self, certificate: &CertificateDer<'_>) -> Option<CertificateFields> {
        let listed =
            self.certificates.iter().find(|listed| listed.as_ref() == certificate.as_ref())?;
        CertificateFields::parse(listed)
    }
}

pub(super) fn parse_certificates(
    (path, content): FileContent<'_>,
    options: &TlsOptions,
) -> Result<Vec<CertificateDer<'static>>, String> {
    certificates_in(path, &credential_sections((path, content), options)?, CERTIFICATE)
}

/// Returns the sections of a file of authorities, of certificates or of a key.
///
/// Fails if the file has a revocation list that would be ignored. Some servers take their
/// revocations from such a file, so its author may rely on the list.
fn credential_sections(
    (path, content): FileContent<'_>,
    options: &TlsOptions,
) -> Result<Vec<Pem>, String> {
    let sections = sections_of((path, content))?;
    let has_list = with_label(&sections, REVOCATION_LIST).next().is_some();
    if has_list && options.revocations.as_deref() != Some(path) {
        return Err(format!(
            "{} has a revocation list, which has no effect in this file: remove the list, or set \
             this file for the revocations too if the program supports them",
            path.display()
        ));
    }
    Ok(sections)
}

fn certificates_in(
    path: &Path,
    sections: &[Pem],
    label: &str,
) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = Vec::from_iter(with_label(sections, label).map(|der| der.to_vec().into()));
    if certificates.is_empty() {
        let path = path.display();
        return Err(format!(
            "{path} contains no certificate in the PEM format: convert a binary certificate with \
             `openssl x509 -inform DER -in {path} -out new.pem`"
        ));
    }
    Ok(certificates)
}

pub(super) fn periods_of(certificates: &[CertificateDer<'_>]) -> Vec<ValidityPeriod> {
    certificates
        .iter()
        .filter_map(|certificate| Some(CertificateFields::parse(certificate)?.validity()))
        .collect()
}

fn private_key(section: &Pem) -> Option<PrivateKeyDer<'static>> {
    let der = section.contents().to_vec();
    match section.tag() {
        "PRIVATE KEY" => Some(PrivateKeyDer::Pkcs8(der.into())),
        "RSA PRIVATE KEY" => Some(PrivateKeyDer::Pkcs1(der.into())),
        "EC PRIVATE KEY" => Some(PrivateKeyDer::Sec1(der.into())),
        _ => None,
    }
}

fn unreadable(path: &Path) -> String {
    format!("{} contains a corrupt certificate: replace the file", path.display())
}
