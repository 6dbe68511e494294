//! Reads the serial numbers in certificate revocation lists (RFC 5280, 5.1).
//!
//! As in etcd, only the serial numbers count. The operator has chosen the file, so a list needs no
//! valid signature, and an expired list still revokes. This module has its own parser because
//! rustls and `x509-cert` cannot read version 1 lists, which `openssl ca -gencrl` writes unless it
//! numbers the lists.

use std::collections::BTreeSet;
use std::path::PathBuf;

use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Tag, Tagged};

use super::certificate::CertificateFields;
use super::sections::{FileContent, REVOCATION_LIST, sections_of, with_label};

/// The serial numbers that a file of revocation lists revokes.
#[derive(Debug)]
pub(super) struct RevokedSerials {
    pub(super) path: PathBuf,
    /// The revoked serial numbers, without leading zeros.
    serials: BTreeSet<Vec<u8>>,
}

impl RevokedSerials {
    /// Parses any number of lists in the PEM format, or one in the DER format.
    pub(super) fn parse((path, content): FileContent<'_>) -> Result<Self, String> {
        let invalid = || {
            let path = path.display();
            format!("{path} is no complete revocation list in the PEM or DER format: replace it")
        };
        let sections = sections_of((path, content))?;
        let mut lists = Vec::from_iter(with_label(&sections, REVOCATION_LIST));
        if lists.is_empty() {
            lists.push(content);
        }
        let mut serials = BTreeSet::new();
        for list in lists {
            serials.extend(serials_of(list).ok_or_else(invalid)?);
        }
        Ok(Self { path: path.to_owned(), serials })
    }

    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        // If neither parser can read the certificate, treat it as not revoked. That is safe,
        // because it cannot be part of a trusted chain.
        let serial = match EndEntityCert::try_from(certificate) {
            Ok(parsed) => Some(trim(parsed.serial())),
            Err(_) => CertificateFields::parse(certificate)
                .map(|fields| trim(fields.0.serial_number().as_bytes())),
        };
        serial.is_some_and(|serial| self.serials.contains(&serial))
    }
}

fn serials_of(list: &[u8]) -> Option<Vec<Vec<u8>>> {
    let fields = items(*items(AnyRef::from_der(list).ok()?)?.first()?)?;
    // Find the revoked entries: they are the only sequence field after the list's issue date. An
    // empty list omits that field.
    let date =
        fields.iter().position(|field| [Tag::UtcTime, Tag::GeneralizedTime].contains(&field.tag()));
    let Some(entries) = fields[date?..].iter().find(|field| field.tag() == Tag::Sequence) else {
        return Some(Vec::new());
    };
    let serial = |entry| {
        let first = *items(entry)?.first()?;
        (first.tag() == Tag::Integer).then(|| trim(first.value()))
    };
    items(*entries)?.into_iter().map(serial).collect()
}

fn items(sequence: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    sequence.decode_as().ok()
}

fn trim(serial: &[u8]) -> Vec<u8> {
    serial.iter().copied().skip_while(|byte| *byte == 0).collect()
}
