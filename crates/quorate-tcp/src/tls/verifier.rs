//! Verifies the other side of one handshake for rustls.

use std::sync::{Arc, OnceLock};

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use webpki::RawPublicKeyEntity;

use super::AllowedNames;
use super::advice::{
    CREATE_CERTIFICATE, SUPPORTED_KEYS, explain_forbidden_name, explain_wrong_name,
};
use super::certificate::{KeyPurpose, identifies_member, public_key};
use super::credentials::{CertificateRejection, TrustedCertificates};

/// Accepts the other side if its certificate is trusted, and it has the key of that certificate.
#[derive(Debug)]
pub(super) struct HandshakeVerifier {
    /// The trusted certificates. If this is `None`, a client needs no certificate, and a server
    /// only has to prove that it has its certificate's key.
    pub(super) trusted: Option<Arc<TrustedCertificates>>,
    pub(super) allowed_names: Option<AllowedNames>,
    /// A server's certificate must contain one of these names. `None` disables the name check.
    pub(super) server_names: Option<Vec<ServerName<'static>>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
    /// The time at which the certificate was accepted.
    pub(super) verified_at: OnceLock<UnixTime>,
    /// Why the certificate was rejected. The errors of rustls have no room for this text.
    pub(super) rejection: OnceLock<String>,
}

impl HandshakeVerifier {
    fn verify(
        &self,
        first: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        purpose: KeyPurpose,
        now: UnixTime,
    ) -> Result<(), Error> {
        let Some(trusted) = &self.trusted else { return Ok(()) };
        let chain: Vec<_> = [first].into_iter().chain(intermediates).cloned().collect();
        trusted.verify(&chain, purpose, now).map_err(|rejection| self.reject(rejection))?;
        if let Some(allowed) = self.allowed_names.as_ref().filter(|allowed| !allowed.allows(first))
        {
            let kind = CertificateError::NotValidForName;
            let text = explain_forbidden_name(first, allowed);
            return Err(self.reject(CertificateRejection { kind, text }));
        }
        if let Some(names) = &self.server_names
            && !identifies_member(first, names)
        {
            let expected: Vec<_> = names.iter().map(|name| name.to_str().into_owned()).collect();
            let kind = CertificateError::NotValidForName;
            let text = explain_wrong_name(first, &expected);
            return Err(self.reject(CertificateRejection { kind, text }));
        }
        self.verified_at.get_or_init(|| now);
        Ok(())
    }

    // rustls's own signature checks parse the whole certificate, and reject some certificates that
    // are trusted here. So `verify_tls12` and `verify_tls13` extract only the public key.
    fn verify_tls12(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let mapping = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        // Try every algorithm of the signature scheme, because in TLS 1.2 a scheme does not
        // determine the curve.
        let is_valid = mapping
            .flat_map(|(_, algorithms)| *algorithms)
            .any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok());
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(self.reject_signature())
        }
    }

    fn verify_tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate).ok_or(CertificateError::BadEncoding)?;
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
            .map_err(|_| self.reject_signature())
    }

    fn reject_signature(&self) -> Error {
        let text = format!(
            "the key of the other side does not belong to its certificate, or is not \
             {SUPPORTED_KEYS}: {CREATE_CERTIFICATE}"
        );
        self.reject(CertificateRejection { kind: CertificateError::BadSignature, text })
    }

    fn reject(&self, rejection: CertificateRejection) -> Error {
        self.rejection.get_or_init(|| rejection.text);
        rejection.kind.into()
    }
}

impl ServerCertVerifier for HandshakeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(certificate, intermediates, KeyPurpose::Server, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for HandshakeVerifier {
    fn offer_client_auth(&self) -> bool {
        self.trusted.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.as_ref().map_or(&[], |trusted| &trusted.issuers)
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(certificate, intermediates, KeyPurpose::Client, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
