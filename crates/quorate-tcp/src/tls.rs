//! Mutual TLS: the certificates of this member, and the checks of the other members.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quorate::Peer;
use tokio::net::TcpStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature,
    verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, InvalidMessage, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::address::hosts;
use crate::codec::invalid_data;
use crate::logging::log_event;

/// The certificates with which the members authenticate each other.
///
/// All connections use TLS 1.3, and both sides present a certificate. Each certificate must be
/// signed by the certificate authority of the cluster, and must contain the name of its member, or
/// the host name or IP address from the member's address, as a *subject alternative name*. A
/// certificate is accepted only for the members whose name or address it contains. A name that is
/// not a valid DNS name, such as `1`, does not count: use the address. A member that was invited
/// without a name is known only by its address until it has joined.
///
/// Prefer names. A member whose certificate contains only its address cannot move to another host,
/// and members on the same host can speak for each other with such a certificate.
///
/// # What a certificate is trusted with
///
/// A node with an id that the receiver does not know needs only a certificate of the authority. It
/// may have joined while the receiver was down, so its name cannot be checked. Up to 64 such
/// connections are accepted. Each is closed when the receiver learns of a member with its id, and
/// the next one is checked against that member.
///
/// Such a node can tell a member that has no leader about other members, and the member believes
/// it. The check of the names therefore protects against mistakes, but not against an attacker with
/// the key of any valid certificate. This includes the certificates of removed members, because
/// there is no revocation. If a key may have been stolen, replace the authority.
///
/// Clones share the certificates.
#[derive(Clone)]
pub struct Tls {
    files: Arc<PemFiles>,
    loaded: Arc<Mutex<Loaded>>,
}

struct PemFiles {
    /// `None` if the certificates of other members are not verified.
    authorities: Option<PathBuf>,
    certificate: PathBuf,
    private_key: PathBuf,
}

struct Loaded {
    /// What the files contained when they were last valid.
    credentials: Arc<Credentials>,
    /// The logged reason why the files are invalid now.
    logged_error: Option<String>,
}

impl Tls {
    /// Reads certificates and a private key from files in the PEM format.
    ///
    /// - `authorities` contains the certificates of the authorities that sign the certificates of
    ///   the members. Use an authority only for one cluster: it decides which members exist.
    /// - `certificate` contains the certificate of this member, followed by the intermediate
    ///   certificates, if there are any. If the certificate is restricted to some purposes, it must
    ///   allow both server and client authentication.
    /// - `private_key` contains the key of the certificate.
    ///
    /// The files are read again for each new connection, so you can replace them at any time. Open
    /// connections continue. While the files are invalid, for example because only one of them has
    /// been replaced, the previous certificates are used.
    ///
    /// ```no_run
    /// # fn main() -> std::io::Result<()> {
    /// let tls = quorate_tcp::Tls::from_pem_files("tls/ca.pem", "tls/a.pem", "tls/a.key")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If a file cannot be read or is invalid, or if the key does not belong to the certificate.
    pub fn from_pem_files(
        authorities: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        private_key: impl Into<PathBuf>,
    ) -> io::Result<Self> {
        Self::load(PemFiles {
            authorities: Some(authorities.into()),
            certificate: certificate.into(),
            private_key: private_key.into(),
        })
    }

    /// Reads a certificate and its key for connections that are encrypted, but not authenticated.
    ///
    /// **Every program that can reach the port can change all data**, and an attacker between two
    /// members can read it. This protects only against passive listeners. The certificate may be
    /// self-signed. All members of the cluster must use this function, or none.
    ///
    /// ```no_run
    /// # fn main() -> std::io::Result<()> {
    /// let tls = quorate_tcp::Tls::without_verification("tls/a.pem", "tls/a.key")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`from_pem_files`](Self::from_pem_files).
    pub fn without_verification(
        certificate: impl Into<PathBuf>,
        private_key: impl Into<PathBuf>,
    ) -> io::Result<Self> {
        let (certificate, private_key) = (certificate.into(), private_key.into());
        Self::load(PemFiles { authorities: None, certificate, private_key })
    }

    fn load(files: PemFiles) -> io::Result<Self> {
        let credentials = Arc::new(Credentials::load(&files)?);
        let loaded = Arc::new(Mutex::new(Loaded { credentials, logged_error: None }));
        Ok(Self { files: Arc::new(files), loaded })
    }

    /// Authenticates a member that has connected to this one. Returns its certificate too.
    ///
    /// # Errors
    ///
    /// If the member has no valid certificate. Then this also returns the socket.
    pub(crate) async fn accept(
        &self,
        socket: TcpStream,
    ) -> Result<(server::TlsStream<TcpStream>, PeerCertificate), (io::Error, TcpStream)> {
        let credentials = self.current_credentials().await;
        let config = match credentials.and_then(|credentials| credentials.server_config()) {
            Ok(config) => config,
            Err(error) => return Err((error, socket)),
        };
        let accepted = TlsAcceptor::from(Arc::new(config)).accept(socket).into_fallible().await;
        let stream = accepted.map_err(|(error, socket)| (explain(error), socket))?;
        if self.files.authorities.is_none() {
            return Ok((stream, PeerCertificate::NotVerified));
        }
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        // The handshake fails without a certificate.
        let certificate = certificates.first().map(|it| it.clone().into_owned());
        Ok((stream, PeerCertificate::Signed(certificate)))
    }

    /// Authenticates `peer`, to which this member has connected.
    pub(crate) async fn connect(
        &self,
        peer: &Peer,
        socket: TcpStream,
    ) -> io::Result<client::TlsStream<TcpStream>> {
        let names = names_of(peer);
        let Some(name) = names.first().cloned() else {
            let text = "no certificate can contain the name or the address of the member";
            return Err(invalid_data(text));
        };
        let config = self.current_credentials().await?.client_config(names)?;
        TlsConnector::from(Arc::new(config)).connect(name, socket).await.map_err(explain)
    }

    /// Reads the files again. Returns the previous credentials if the files are invalid.
    async fn current_credentials(&self) -> io::Result<Arc<Credentials>> {
        let tls = self.clone();
        Ok(tokio::task::spawn_blocking(move || tls.reload()).await?)
    }

    fn reload(&self) -> Arc<Credentials> {
        let result = Credentials::load(&self.files);
        let mut loaded = self.loaded.lock();
        let error = match result {
            Ok(credentials) => {
                loaded.credentials = Arc::new(credentials);
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = &error
            && loaded.logged_error.as_ref() != Some(error)
        {
            log_event(|| {
                tracing::warn!(%error, "cannot load the certificates: using the previous ones");
            });
        }
        loaded.logged_error = error;
        Arc::clone(&loaded.credentials)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("certificate", &self.files.certificate).finish_non_exhaustive()
    }
}

/// The certificates and the private key from the files.
struct Credentials {
    provider: Arc<CryptoProvider>,
    /// `None` if the certificates of other members are not verified.
    authorities: Option<Arc<RootCertStore>>,
    certificate: Arc<SingleCertAndKey>,
}

impl Credentials {
    fn load(files: &PemFiles) -> io::Result<Self> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let authorities = files.authorities.as_deref().map(read_authorities).transpose()?;
        let chain = read_certificates(&files.certificate)?;
        let key = PrivateKeyDer::from_pem_file(&files.private_key)
            .map_err(|error| in_file(&files.private_key, error))?;
        let certificate = CertifiedKey::from_der(chain, key, &provider)
            .map_err(|error| in_file(&files.certificate, error))?;
        Ok(Self {
            provider,
            authorities: authorities.map(Arc::new),
            certificate: Arc::new(SingleCertAndKey::from(certificate)),
        })
    }

    /// Returns the settings for incoming connections.
    fn server_config(&self) -> io::Result<ServerConfig> {
        let provider = Arc::clone(&self.provider);
        let verifier = match self.authorities.clone() {
            Some(authorities) => WebPkiClientVerifier::builder_with_provider(authorities, provider)
                .build()
                .map_err(io::Error::other)?,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::clone(&self.certificate) as _);
        // A resumed session would skip the check of the certificate, which may have expired.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns the settings for a connection to the member with these names.
    fn client_config(&self, names: Vec<ServerName<'static>>) -> io::Result<ClientConfig> {
        let provider = Arc::clone(&self.provider);
        let algorithms = provider.signature_verification_algorithms;
        let build = |roots| WebPkiServerVerifier::builder_with_provider(roots, provider).build();
        let authorities = self.authorities.clone().map(build).transpose();
        let authorities = authorities.map_err(io::Error::other)?;
        let verifier = MemberVerifier { authorities, names, algorithms };
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::clone(&self.certificate) as _);
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// Adds the usual cause to an error of a handshake whose text does not show it.
fn explain(error: io::Error) -> io::Error {
    let cause = match error.get_ref().and_then(|source| source.downcast_ref()) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => "does not use TLS",
        Some(Error::InvalidCertificate(
            CertificateError::BadSignature | CertificateError::UnknownIssuer,
        )) => "has a certificate of another authority",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}: the other side probably {cause}"))
}

fn read_authorities(path: &Path) -> io::Result<RootCertStore> {
    let mut authorities = RootCertStore::empty();
    for authority in read_certificates(path)? {
        authorities.add(authority).map_err(|error| in_file(path, error))?;
    }
    Ok(authorities)
}

fn read_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    match certificates {
        Ok(certificates) if certificates.is_empty() => Err(in_file(path, pem::Error::NoItemsFound)),
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(in_file(path, error)),
    }
}

fn in_file(path: &Path, error: impl fmt::Display) -> io::Error {
    invalid_data(format!("{}: {error}", path.display()))
}

/// The certificate of a member that has connected to this one.
pub(crate) enum PeerCertificate {
    /// An authority has signed it.
    Signed(Option<CertificateDer<'static>>),
    /// This member accepts every other side.
    NotVerified,
}

impl PeerCertificate {
    /// Returns whether the certificate contains the name or the address of the member.
    pub(crate) fn is_valid_for(&self, peer: &Peer) -> bool {
        let Self::Signed(certificate) = self else { return true };
        let parsed = certificate.as_ref().map(ParsedCertificate::try_from);
        let Some(Ok(certificate)) = parsed else { return false };
        names_of(peer).iter().any(|name| verify_server_name(&certificate, name).is_ok())
    }
}

/// Returns the names that identify a member in a certificate, in the order of preference.
fn names_of(peer: &Peer) -> Vec<ServerName<'static>> {
    let names = hosts(&peer.address).chain([&*peer.name]);
    names.filter_map(|name| ServerName::try_from(name.to_owned()).ok()).collect()
}

/// Accepts a certificate if the other side has its key, and it is valid for a name of the member.
#[derive(Debug)]
struct MemberVerifier {
    /// Checks the signer and the name. If it is `None`, only the key is checked.
    authorities: Option<Arc<WebPkiServerVerifier>>,
    names: Vec<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(authorities) = &self.authorities else {
            return Ok(ServerCertVerified::assertion());
        };
        let parsed = ParsedCertificate::try_from(certificate)?;
        let name = self.names.iter().find(|name| verify_server_name(&parsed, name).is_ok());
        // Without a valid name, the check fails and its error names the expected one.
        let name = name.unwrap_or(server_name);
        authorities.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
