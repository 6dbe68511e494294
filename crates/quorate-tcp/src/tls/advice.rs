//! Explains why a certificate is rejected, and how to fix it. rustls only gives error names, such
//! as `UnknownIssuer`.
//!
//! A text never contains the current time, so that callers can recognize a repeated failure.

use std::path::Path;
use std::time::Duration;

use quorate::Peer;
use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::Error;
use x509_cert::der::DateTime;
use x509_cert::der::oid::db::DB;

use super::AllowedNames;
use super::bundle::RENEW;
use super::certificate::{CertificateFields, KeyPurpose};

/// The remedy for every certificate that is rejected.
pub(crate) const CREATE_CERTIFICATE: &str = "create a certificate with `openssl req -x509 -newkey \
    ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365 -subj /CN=NAME -addext \
    subjectAltName=DNS:NAME -addext basicConstraints=critical,CA:FALSE -CA ca.pem -CAkey ca.key \
    -keyout NAME.key -out NAME.pem`";

pub(super) const SUPPORTED_KEYS: &str =
    "RSA with at least 2048 bits, ECDSA with P-256, P-384 or P-521, or Ed25519";

/// The maximum length of a text that is quoted from a certificate, such as a name. The other side
/// controls these texts, so they could be very long.
const MAX_QUOTED_CHARS: usize = 200;

/// Returns why the first certificate of `chain` is rejected, and what to do.
pub(super) fn explain_rejection(
    error: &Error,
    chain: &[CertificateDer<'_>],
    purpose: KeyPurpose,
    authorities: &Path,
) -> String {
    let fields = chain.first().and_then(|first| CertificateFields::parse(first));
    let quoted =
        |text: fn(&CertificateFields) -> String| quote(&fields.as_ref().map_or_default(text));
    let file = authorities.display();
    let add_it = format!(
        "if you trust its holder, add the certificate itself to {file} (a self-signed version 1 \
         certificate can then sign others), or "
    );
    let (cause, other_remedy) = match error {
        Error::UnsupportedCertVersion => (
            "has X.509 version 1, which `openssl x509 -req` writes if there are no extensions"
                .into(),
            &*add_it,
        ),
        Error::UnsupportedCriticalExtension => {
            let names = fields.as_ref().map_or_default(unsupported_extensions);
            (format!("has a critical extension that is not supported: {}", quote(&names)), &*add_it)
        }
        // Do not advise adding this certificate to the authorities file: there it could sign any
        // other certificate.
        Error::CaUsedAsEndEntity => ("is marked as an authority (CA:TRUE)".into(), ""),
        // Treat an invalid signature like an unknown issuer: it occurs if an unknown authority has
        // the same name as a trusted authority.
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
            let issuer = quoted(|fields| fields.0.issuer().to_string());
            (
                format!("is signed by {issuer}, and no authority (CA:TRUE) in {file} has that key"),
                "add the authority to this file (unless this is a client on the port for members, \
                 which would become a member), append the intermediate certificates to the \
                 certificate, or ",
            )
        }
        Error::CertExpired { not_after, .. } => {
            (format!("or one in its chain expired at {}", date(not_after.as_secs())), "")
        }
        Error::CertNotValidYet { not_before, .. } => {
            (format!("is not valid before {}", date(not_before.as_secs())), "check the clocks, or ")
        }
        Error::RequiredEkuNotFoundContext(_) => (
            match purpose {
                KeyPurpose::Client => "has an extendedKeyUsage without clientAuth".into(),
                KeyPurpose::Server => "has an extendedKeyUsage without serverAuth".into(),
            },
            "",
        ),
        Error::UnsupportedSignatureAlgorithmContext(_)
        | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => (
            format!("is not signed with SHA-256 or better, by a key with {SUPPORTED_KEYS}"),
            &*add_it,
        ),
        Error::NameConstraintViolation => ("has a name that its authority may not sign".into(), ""),
        other => (format!("is invalid ({other})"), ""),
    };
    let subject = quoted(|fields| fields.0.subject().to_string());
    format!("the certificate {subject} {cause}: {other_remedy}{CREATE_CERTIFICATE}")
}

/// Like [`explain_rejection`], for authorities that `quorate credentials` has created.
pub(super) fn explain_for_bundle(
    error: &Error,
    chain: &[CertificateDer<'_>],
    purpose: KeyPurpose,
    bundle: &Path,
) -> String {
    let fields = chain.first().and_then(|first| CertificateFields::parse(first));
    let name = quote(&fields.and_then(|fields| fields.common_name()).unwrap_or_default());
    match error {
        Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => format!(
            "the credentials of {name} do not belong to {}: take both files from the same \
             directory of `quorate credentials`, and check the port",
            bundle.display()
        ),
        Error::CertExpired { not_after, .. } => {
            let end = date(not_after.as_secs());
            format!("the credentials of {name} expired at {end}: {RENEW}")
        }
        _ => explain_rejection(error, chain, purpose, bundle),
    }
}

/// Returns the text for a certificate that contains none of the `expected` names.
pub(super) fn explain_wrong_name(certificate: &CertificateDer<'_>, expected: &[String]) -> String {
    let names = CertificateFields::parse(certificate).map_or_default(|fields| fields.names());
    format!(
        "the certificate has the subject alternative names {}, and needs one of {}: check the \
         address, or {CREATE_CERTIFICATE} (for an IP address, write IP:ADDRESS for DNS:NAME)",
        quote(&names.join(", ")),
        quote(&expected.join(", "))
    )
}

/// Returns the text for a certificate that is in a revocation list.
pub(super) fn explain_revocation(certificate: &CertificateDer<'_>, list: &Path) -> String {
    let subject =
        CertificateFields::parse(certificate).map(|fields| fields.0.subject().to_string());
    let subject = quote(&subject.unwrap_or_default());
    let list = list.display();
    format!("the certificate {subject} is revoked by {list}: {CREATE_CERTIFICATE}")
}

/// Returns the text for a trusted certificate that has none of the allowed names.
pub(super) fn explain_forbidden_name(
    certificate: &CertificateDer<'_>,
    allowed: &AllowedNames,
) -> String {
    let fields = CertificateFields::parse(certificate);
    let (kind, found, allowed) = match allowed {
        AllowedNames::CommonNames(allowed) => {
            ("common name", fields.and_then(|fields| fields.common_name()), allowed)
        }
        AllowedNames::Hosts(allowed) => {
            ("subject alternative names", fields.map(|fields| fields.names().join(", ")), allowed)
        }
    };
    format!(
        "the certificate has the {kind} {}, and only {} is allowed: allow the name, or \
         {CREATE_CERTIFICATE}",
        quote(&found.unwrap_or_default()),
        quote(&allowed.join(", "))
    )
}

/// Returns the error text for a node that claims to be `peer`, but whose certificate does not
/// identify `peer`.
pub(super) fn explain_false_claim(certificate: &CertificateDer<'_>, peer: &Peer) -> String {
    let names = CertificateFields::parse(certificate).map_or_default(|fields| fields.names());
    format!(
        "the certificate contains neither the name {} nor the address {} of its node, but {} (a \
         name counts only if it is a valid DNS name): give the node its own certificate, or \
         {CREATE_CERTIFICATE}",
        quote(&peer.name),
        quote(&peer.address),
        quote(&names.join(", "))
    )
}

/// Returns the names of the critical extensions that rustls does not know.
fn unsupported_extensions(fields: &CertificateFields) -> String {
    const SUPPORTED: [&str; 6] = [
        "basicConstraints",
        "cRLDistributionPoints",
        "extKeyUsage",
        "keyUsage",
        "nameConstraints",
        "subjectAltName",
    ];
    let names = fields.critical_extensions().map(|id| {
        DB.by_oid(&id)
            .map_or_else(|| id.to_string(), |name| name.trim_start_matches("id-ce-").into())
    });
    names.filter(|name| !SUPPORTED.contains(&name.as_str())).collect::<Vec<_>>().join(", ")
}

fn quote(text: &str) -> String {
    format!("{:?}", text.chars().take(MAX_QUOTED_CHARS).collect::<String>())
}

/// Formats a time, given in seconds since 1970, as a date.
pub(super) fn date(seconds: u64) -> String {
    let date = DateTime::from_unix_duration(Duration::from_secs(seconds));
    date.map_or_else(|_| format!("{seconds} seconds after 1970"), |date| date.to_string())
}
