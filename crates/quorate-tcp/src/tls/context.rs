//! The handshakes, and the certificate of the other side of a connection.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use quorate::Peer;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{
    AlertDescription, ClientConfig, CommonState, Error, InvalidMessage, ServerConfig,
    SupportedProtocolVersion,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::advice::{CREATE_CERTIFICATE, explain_false_claim};
use super::certificate::{KeyPurpose, contains_name};
use super::credentials::TrustedCertificates;
use super::files::{CertificateFiles, Credentials};
use super::names_of;
use super::verifier::HandshakeVerifier;
use crate::codec::invalid_data;

/// The files and the protocols of a [`TlsContext`].
#[derive(Debug)]
pub struct TlsOptions {
    /// The trusted certificates. Without them, the other side is not authenticated.
    pub authorities: Option<PathBuf>,
    /// The certificate and its key. A server needs them.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether the other side verifies the certificate with the same authorities.
    pub shares_authorities: bool,
    /// The allowed versions of TLS.
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// The application protocols for ALPN.
    pub protocols: Vec<Vec<u8>>,
}

/// Performs handshakes with the current content of the files. Clones share the files.
#[derive(Clone)]
pub struct TlsContext(Arc<CertificateFiles>);

impl TlsContext {
    /// Reads the files for the first time.
    ///
    /// # Errors
    ///
    /// If a file cannot be read or is invalid.
    pub fn load(options: TlsOptions) -> io::Result<Self> {
        Ok(Self(Arc::new(CertificateFiles::load(options)?)))
    }

    /// Watches the files: ends [`wait_for_distrust`], and reports when the certificates expire.
    pub async fn monitor(self) -> Infallible {
        self.0.monitor().await
    }

    /// Performs the handshake of a server. Returns the certificate of the client if it is verified.
    ///
    /// # Errors
    ///
    /// If the handshake fails. Then this also returns the socket, which should be read to its end:
    /// otherwise, the system resets the connection, and the client misses the alert.
    pub async fn accept(
        &self,
        socket: TcpStream,
    ) -> Result<(server::TlsStream<TcpStream>, Option<PeerCertificate>), (io::Error, TcpStream)>
    {
        let settled = self.0.settled.subscribe();
        let credentials = self.0.reload().await;
        let verifier = self.verifier(&credentials, None);
        let config = match self.server_config(&credentials, &verifier) {
            Ok(config) => config,
            Err(error) => return Err((error, socket)),
        };
        match TlsAcceptor::from(Arc::new(config)).accept(socket).into_fallible().await {
            Ok(stream) => {
                let state = stream.get_ref().1;
                let peer = PeerCertificate::new(state, &verifier, KeyPurpose::Client, settled);
                Ok((stream, peer))
            }
            Err((error, socket)) => Err((self.explain_handshake(error, &verifier), socket)),
        }
    }

    /// Performs the handshake of a client, with a server that has one of the `names`.
    ///
    /// # Errors
    ///
    /// If the handshake fails. With TLS 1.3, only the first read shows that the server has rejected
    /// the certificate: pass its error to [`explain`](Self::explain).
    pub async fn connect(
        &self,
        names: &[&str],
        socket: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Option<PeerCertificate>)> {
        let valid = names.iter().filter_map(|name| ServerName::try_from(*name).ok());
        let valid: Vec<_> = valid.map(|name| name.to_owned()).collect();
        let Some(first) = valid.first().cloned() else {
            return Err(invalid_data(format!("no certificate can contain one of {names:?}")));
        };
        self.connect_to(first, Some(valid), socket).await
    }

    /// Like [`connect`](Self::connect), but accepts a trusted certificate with any names.
    pub(crate) async fn connect_to_any(
        &self,
        host: &str,
        socket: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Option<PeerCertificate>)> {
        let requested = match ServerName::try_from(host) {
            Ok(name) => name.to_owned(),
            Err(_) => socket.peer_addr()?.ip().into(),
        };
        self.connect_to(requested, None, socket).await
    }

    async fn connect_to(
        &self,
        requested: ServerName<'static>,
        accepted: Option<Vec<ServerName<'static>>>,
        socket: TcpStream,
    ) -> io::Result<(client::TlsStream<TcpStream>, Option<PeerCertificate>)> {
        let settled = self.0.settled.subscribe();
        let credentials = self.0.reload().await;
        let verifier = self.verifier(&credentials, accepted);
        let connector = TlsConnector::from(Arc::new(self.client_config(&credentials, &verifier)?));
        let stream = connector.connect(requested, socket).await;
        let stream = stream.map_err(|error| self.explain_handshake(error, &verifier))?;
        let peer = PeerCertificate::new(stream.get_ref().1, &verifier, KeyPurpose::Server, settled);
        Ok((stream, peer))
    }

    /// Replaces an error of rustls by its cause and its remedy, and returns all other errors.
    pub fn explain(&self, error: io::Error) -> io::Error {
        use AlertDescription as Alert;
        let text = match error.get_ref().and_then(|source| source.downcast_ref()) {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                "the other side probably does not use TLS".to_owned()
            }
            Some(Error::NoCertificatesPresented) => {
                format!("the other side has sent no certificate: set one, or {CREATE_CERTIFICATE}")
            }
            Some(Error::AlertReceived(alert)) => {
                let cause = match alert {
                    Alert::CertificateExpired => "it has expired, or the clocks differ",
                    Alert::UnknownCA => "its authority is not trusted there",
                    Alert::UnsupportedCertificate => "its form or its purposes are not supported",
                    Alert::BadCertificate | Alert::CertificateUnknown => {
                        "it lacks the expected name, or is not trusted there"
                    }
                    _ => return error,
                };
                let Some((path, _)) = &self.0.options.identity else { return error };
                format!(
                    "the other side has rejected the certificate in {}: {cause}: see the log of \
                     the other side",
                    path.display()
                )
            }
            _ => return error,
        };
        invalid_data(text)
    }

    fn explain_handshake(&self, error: io::Error, verifier: &HandshakeVerifier) -> io::Error {
        verifier.rejection.get().map_or_else(|| self.explain(error), invalid_data)
    }

    fn verifier(
        &self,
        credentials: &Credentials,
        server_names: Option<Vec<ServerName<'static>>>,
    ) -> Arc<HandshakeVerifier> {
        Arc::new(HandshakeVerifier {
            trusted: credentials.trusted.clone(),
            server_names,
            algorithms: self.0.provider.signature_verification_algorithms,
            verified_at: OnceLock::new(),
            rejection: OnceLock::new(),
        })
    }

    fn server_config(
        &self,
        credentials: &Credentials,
        verifier: &Arc<HandshakeVerifier>,
    ) -> io::Result<ServerConfig> {
        let own = own_certificate(credentials);
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.0.options.versions)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::clone(verifier) as _)
            .with_cert_resolver(own.ok_or_else(|| io::Error::other("a server needs a key"))?);
        config.alpn_protocols.clone_from(&self.0.options.protocols);
        // A resumed session would skip the check of the certificate, whose authority may be gone.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client_config(
        &self,
        credentials: &Credentials,
        verifier: &Arc<HandshakeVerifier>,
    ) -> io::Result<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(&self.0.options.versions)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(verifier) as _);
        let mut config = match own_certificate(credentials) {
            Some(own) => builder.with_client_cert_resolver(own),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols.clone_from(&self.0.options.protocols);
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

impl fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.options.fmt(f)
    }
}

fn own_certificate(credentials: &Credentials) -> Option<Arc<SingleCertAndKey>> {
    credentials.own.as_ref().map(|own| Arc::new(Arc::clone(&own.key).into()))
}

/// The verified certificate of the other side of a connection.
#[derive(Debug)]
pub struct PeerCertificate {
    chain: Vec<CertificateDer<'static>>,
    purpose: KeyPurpose,
    verified_at: UnixTime,
    /// Subscribed before the files were read for the handshake, so it misses no change.
    settled: watch::Receiver<Option<Arc<TrustedCertificates>>>,
}

impl PeerCertificate {
    /// Returns `None` only without authorities: with them, a handshake needs a certificate.
    fn new(
        state: &CommonState,
        verifier: &HandshakeVerifier,
        purpose: KeyPurpose,
        settled: watch::Receiver<Option<Arc<TrustedCertificates>>>,
    ) -> Option<Self> {
        let verified_at = *verifier.verified_at.get()?;
        let chain = state.peer_certificates().unwrap_or_default();
        let chain = chain.iter().map(|it| it.clone().into_owned()).collect();
        Some(Self { chain, purpose, verified_at, settled })
    }

    /// Fails with the reason for a rejection unless the certificate identifies `peer`.
    pub(crate) fn check_names(&self, peer: &Peer) -> io::Result<()> {
        let first = self.chain.first().expect("a verified chain has a certificate");
        let mut names = names_of(peer).filter_map(|name| ServerName::try_from(name).ok());
        if names.any(|name| contains_name(first, &name)) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, explain_false_claim(first, peer)))
    }
}

/// Waits until the file of the authorities no longer trusts a certificate, and returns the reason.
///
/// This repeats the check for the time of the handshake, so an expiry does not end a connection.
/// Without a certificate, it never returns.
pub async fn wait_for_distrust(certificate: Option<PeerCertificate>) -> io::Error {
    if let Some(PeerCertificate { chain, purpose, verified_at, mut settled }) = certificate {
        while settled.changed().await.is_ok() {
            let trusted = settled.borrow_and_update().clone();
            if let Some(Err(rejection)) = trusted.map(|it| it.verify(&chain, purpose, verified_at))
            {
                return io::Error::new(io::ErrorKind::PermissionDenied, rejection.text);
            }
        }
    }
    std::future::pending().await
}
