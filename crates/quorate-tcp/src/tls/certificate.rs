//! The fields of a certificate. rustls hides most of them, and cannot read all certificates.

use std::net::IpAddr;

use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use webpki::{EndEntityCert, RawPublicKeyEntity};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, SubjectAltName,
};
use x509_cert::{Certificate, TbsCertificate, Version};

use super::bundle::ANY_MEMBER;

/// The role of a certificate in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyPurpose {
    Client,
    Server,
}

/// The times between which a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ValidityPeriod {
    pub(super) not_before: u64,
    pub(super) not_after: u64,
}

impl ValidityPeriod {
    pub(super) fn check(self, time: UnixTime) -> Result<(), webpki::Error> {
        let unix = |seconds| UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        if time.as_secs() < self.not_before {
            return Err(webpki::Error::CertNotValidYet { time, not_before: unix(self.not_before) });
        }
        if time.as_secs() > self.not_after {
            return Err(webpki::Error::CertExpired { time, not_after: unix(self.not_after) });
        }
        Ok(())
    }
}

/// The content of a certificate, whose signature is not verified.
pub(super) struct CertificateFields(pub(super) TbsCertificate);

impl CertificateFields {
    pub(super) fn parse(certificate: &[u8]) -> Option<Self> {
        Certificate::from_der(certificate).ok().map(|parsed| Self(parsed.tbs_certificate().clone()))
    }

    pub(super) fn validity(&self) -> ValidityPeriod {
        let validity = self.0.validity();
        ValidityPeriod {
            not_before: validity.not_before.to_unix_duration().as_secs(),
            not_after: validity.not_after.to_unix_duration().as_secs(),
        }
    }

    /// Returns whether the certificate may sign others. Version 1 has no CA flag, so such a
    /// certificate counts as an authority if it is its own issuer.
    pub(super) fn is_authority(&self) -> bool {
        if self.0.version() == Version::V1 {
            return self.0.issuer() == self.0.subject();
        }
        matches!(self.0.get_extension(), Ok(Some((_, BasicConstraints { ca: true, .. }))))
    }

    /// Returns whether both certificates have the same issuer name and the same issuer key id, if
    /// any.
    pub(super) fn has_same_issuer(&self, other: &Self) -> bool {
        let key_id = |fields: &Self| {
            let (_, extension) = fields.0.get_extension::<AuthorityKeyIdentifier>().ok()??;
            extension.key_identifier
        };
        self.0.issuer() == other.0.issuer() && key_id(self) == key_id(other)
    }

    pub(super) fn allows(&self, purpose: KeyPurpose) -> bool {
        let wanted = match purpose {
            KeyPurpose::Client => ID_KP_CLIENT_AUTH,
            KeyPurpose::Server => ID_KP_SERVER_AUTH,
        };
        let listed = self.0.get_extension::<ExtendedKeyUsage>();
        listed.is_ok_and(|listed| listed.is_none_or(|(_, listed)| listed.0.contains(&wanted)))
    }

    pub(super) fn critical_extensions(&self) -> impl Iterator<Item = ObjectIdentifier> {
        self.0
            .extensions()
            .into_iter()
            .flatten()
            .filter(|extension| extension.critical)
            .map(|extension| extension.extn_id)
    }

    /// Returns the common name of the subject. Like Go, this takes the last one if it has several.
    pub(super) fn common_name(&self) -> Option<String> {
        let name =
            self.0.subject().iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?;
        String::from_utf8(name.value.value().to_vec()).ok()
    }

    /// Returns the DNS names and the IP addresses among the subject alternative names.
    pub(super) fn names(&self) -> Vec<String> {
        let Ok(Some((_, SubjectAltName(names)))) = self.0.get_extension() else {
            return Vec::new();
        };
        let text = |name: &GeneralName| match name {
            GeneralName::DnsName(name) => Some(name.to_string()),
            GeneralName::IpAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                let address =
                    v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(Into::into));
                address.ok().map(|address| address.to_string())
            }
            _ => None,
        };
        names.iter().filter_map(text).collect()
    }
}

pub(super) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Option<SubjectPublicKeyInfoDer<'static>> {
    if let Ok(parsed) = EndEntityCert::try_from(certificate) {
        return Some(parsed.subject_public_key_info());
    }
    let fields = CertificateFields::parse(certificate)?;
    fields.0.subject_public_key_info().to_der().ok().map(Into::into)
}

/// Returns whether the key of `issuer` has signed `certificate`.
pub(super) fn is_signed_by(
    certificate: &CertificateDer<'_>,
    issuer: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
) -> bool {
    let check = || {
        let certificate = Certificate::from_der(certificate).ok()?;
        let key = public_key(issuer)?;
        let key = RawPublicKeyEntity::try_from(&key).ok()?;
        let message = certificate.tbs_certificate().to_der().ok()?;
        let signature = certificate.signature().as_bytes()?;
        algorithms
            .iter()
            .find_map(|algorithm| key.verify_signature(*algorithm, &message, signature).ok())
    };
    check().is_some()
}

/// Returns whether a trusted certificate is valid for the member with one of these names.
///
/// Only the literal [`ANY_MEMBER`] stands for all members. A wildcard that matches it does not.
pub(super) fn identifies_member(
    certificate: &CertificateDer<'_>,
    names: &[ServerName<'_>],
) -> bool {
    names.iter().any(|name| contains_name(certificate, name))
        || CertificateFields::parse(certificate)
            .is_some_and(|fields| fields.names().iter().any(|name| name == ANY_MEMBER))
}

/// Returns whether a subject alternative name of the certificate matches `name`.
pub(super) fn contains_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    if let Ok(parsed) = EndEntityCert::try_from(certificate) {
        return parsed.verify_is_valid_for_subject_name(name).is_ok();
    }
    // webpki cannot parse the certificate, so match its names by hand. Such a certificate is
    // trusted only if it is itself listed in the authorities file.
    let text = name.to_str();
    let parent = text.split_once('.').filter(|_| matches!(name, ServerName::DnsName(_)));
    let wildcard = parent.map(|(_, parent)| format!("*.{parent}"));
    let names = CertificateFields::parse(certificate).map_or_default(|fields| fields.names());
    let is_listed = |wanted: &str| names.iter().any(|listed| listed.eq_ignore_ascii_case(wanted));
    is_listed(&text) || wildcard.as_deref().is_some_and(is_listed)
}
