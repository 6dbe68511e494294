//! The handshakes, and the certificate of the other side of a connection.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use quorate::Peer;
use quorate::alarm::AlarmSource;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::NoServerSessionStorage;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{
    ALL_VERSIONS, AlertDescription, ClientConfig, CommonState, Error, InvalidMessage, ServerConfig,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use super::advice::{CREATE_CERTIFICATE, explain_false_claim};
use super::bundle::CertificateHolder;
use super::certificate::{CertificateFields, KeyPurpose, identifies_member};
use super::credentials::{OwnCertificate, TrustedCertificates};
use super::files::{CertificateFiles, Credentials};
use super::verifier::HandshakeVerifier;
use super::{MemberNameCheck, Tls, TlsOptions, names_of};
use crate::codec::invalid_data;

/// The maximum length of a client's name, as the library defines it.
const MAX_NAME_BYTES: usize = 255;

type AcceptResult<S> = Result<(server::TlsStream<S>, Option<PeerCertificate>), (io::Error, S)>;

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

    /// Wraps this context in the `Tls` type that a transport takes.
    pub fn into_tls(self) -> Tls {
        Tls(self)
    }

    pub(super) fn options(&self) -> &TlsOptions {
        &self.0.options
    }

    /// Fails if the client authorities in `self` may overlap with those of `members`. On success,
    /// later changes to either file are rejected if they would create an overlap.
    pub(super) fn separate_from(&self, members: &Self) -> io::Result<()> {
        self.0.separate_from(&members.0).map_err(invalid_data)
    }

    /// Fails if the files are a bundle for another kind of holder than `user`.
    pub(crate) fn check_user(&self, user: CertificateHolder) -> io::Result<()> {
        let Some((path, holder)) = self.options().own_bundle() else { return Ok(()) };
        holder.check_user(path, user).map_err(invalid_data)
    }

    /// Fails if this client's own certificate is covered by the authorities that it trusts for
    /// members.
    pub(crate) fn check_client(&self) -> io::Result<()> {
        self.check_user(CertificateHolder::Client)?;
        let Credentials { trusted, own, .. } = self.0.current();
        match trusted.zip(own) {
            Some((trusted, own))
                if own.key.cert.iter().any(|certificate| trusted.covers(certificate)) =>
            {
                Err(invalid_data(format!(
                    "the certificate of the client in {} is trusted by {}: a client must trust \
                     only the authority of the members, and that authority must sign no clients, \
                     or they can pose as a member",
                    own.path.display(),
                    trusted.path.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Watches the files for changes, which [`wait_for_distrust`] needs, and reports expiry dates.
    pub async fn monitor(self) -> Infallible {
        self.0.monitor().await
    }

    /// Works like [`monitor`](Self::monitor), and also raises the alarms about expiry dates.
    pub async fn monitor_with_alarms(self, source: AlarmSource) {
        tokio::join!(self.clone().monitor(), self.0.report_alarms(source));
    }

    /// Performs the handshake of a server. Returns the certificate of the client if it is verified.
    ///
    /// # Errors
    ///
    /// If the handshake fails. Then this also returns the socket, which should be read to its end:
    /// otherwise, the system resets the connection, and the client misses the alert.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: S) -> AcceptResult<S> {
        self.accept_with(self.read_files().await, socket).await
    }

    /// Reads the files for one handshake.
    pub(crate) async fn read_files(&self) -> HandshakeFiles {
        let settled = self.0.settled.subscribe();
        HandshakeFiles { settled, credentials: self.0.reload().await }
    }

    /// Like [`accept`](Self::accept), but uses files that were already read, so it waits only for
    /// the socket.
    pub(crate) async fn accept_with<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        HandshakeFiles { settled, credentials }: HandshakeFiles,
        socket: S,
    ) -> AcceptResult<S> {
        let verifier = self.verifier(&credentials, None);
        let config = match self.server_config(&credentials, &verifier) {
            Ok(config) => config,
            Err(error) => return Err((error, socket)),
        };
        match TlsAcceptor::from(Arc::new(config)).accept(socket).into_fallible().await {
            Ok(stream) => {
                let state = stream.get_ref().1;
                let peer = self.peer_certificate(state, &verifier, KeyPurpose::Client, settled);
                Ok((stream, peer))
            }
            Err((error, socket)) => {
                Err((self.explain_handshake(error, &verifier, KeyPurpose::Server), socket))
            }
        }
    }

    /// Performs the handshake of a client, with a server that has one of the `names`.
    ///
    /// # Errors
    ///
    /// If the handshake fails. With TLS 1.3, only the first read shows that the server has rejected
    /// the certificate: pass its error to [`explain`](Self::explain).
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        names: &[&str],
        socket: S,
    ) -> io::Result<(client::TlsStream<S>, Option<PeerCertificate>)> {
        let valid = names.iter().filter_map(|name| ServerName::try_from(*name).ok());
        let valid: Vec<_> = valid.map(|name| name.to_owned()).collect();
        let Some(first) = valid.first().cloned() else {
            return Err(invalid_data(format!("no certificate can contain one of {names:?}")));
        };
        self.connect_to(first, Some(valid), socket).await
    }

    /// Like [`connect`](Self::connect), but accepts a trusted certificate with any names.
    pub(crate) async fn connect_to_any<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        socket: S,
    ) -> io::Result<(client::TlsStream<S>, Option<PeerCertificate>)> {
        let requested = match ServerName::try_from(host) {
            Ok(name) => name.to_owned(),
            // `host` is not a valid server name, so use a placeholder. Any IP address will do,
            // because a handshake never sends an IP address as the server name.
            Err(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED).into(),
        };
        self.connect_to(requested, None, socket).await
    }

    async fn connect_to<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        requested: ServerName<'static>,
        accepted: Option<Vec<ServerName<'static>>>,
        socket: S,
    ) -> io::Result<(client::TlsStream<S>, Option<PeerCertificate>)> {
        let HandshakeFiles { settled, credentials } = self.read_files().await;
        let verifier = self.verifier(&credentials, accepted);
        let connector = TlsConnector::from(Arc::new(self.client_config(&credentials, &verifier)?));
        let stream = connector.connect(requested, socket).await;
        let stream =
            stream.map_err(|error| self.explain_handshake(error, &verifier, KeyPurpose::Client))?;
        let peer =
            self.peer_certificate(stream.get_ref().1, &verifier, KeyPurpose::Server, settled);
        let dialed_with = credentials.own.filter(|_| self.0.options.bundle.is_some());
        Ok((stream, peer.map(|peer| PeerCertificate { dialed_with, ..peer })))
    }

    /// Rewrites a rustls error on the client side to state its cause and remedy. Other errors are
    /// returned unchanged.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        self.explain_for(error, KeyPurpose::Client)
    }

    fn explain_for(&self, error: io::Error, role: KeyPurpose) -> io::Error {
        use AlertDescription as Alert;
        let text = match error.get_ref().and_then(|source| source.downcast_ref()) {
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                "the other side probably does not use TLS".to_owned()
            }
            Some(Error::NoCertificatesPresented) => {
                format!("the other side has sent no certificate: set one, or {CREATE_CERTIFICATE}")
            }
            Some(
                Error::PeerIncompatible(_)
                | Error::AlertReceived(Alert::ProtocolVersion | Alert::HandshakeFailure),
            ) => format!("{error}: allow the same versions of TLS and cipher suites on both sides"),
            Some(Error::AlertReceived(alert)) => {
                let cause = match alert {
                    Alert::CertificateExpired => "it has expired, or the clocks differ",
                    Alert::CertificateRevoked => "it is revoked",
                    Alert::UnknownCA => "its authority is not trusted there, or the port is wrong",
                    Alert::UnsupportedCertificate => "its form or its purposes are not supported",
                    Alert::BadCertificate | Alert::CertificateUnknown => {
                        "it lacks the expected name, or is not trusted there"
                    }
                    _ => return error,
                };
                let TlsOptions { identity, client_identity, .. } = &self.0.options;
                let separate = client_identity.as_ref().filter(|_| role == KeyPurpose::Client);
                let Some((path, _)) = separate.or(identity.as_ref()) else { return error };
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

    fn explain_handshake(
        &self,
        error: io::Error,
        verifier: &HandshakeVerifier,
        role: KeyPurpose,
    ) -> io::Error {
        verifier.rejection.get().map_or_else(|| self.explain_for(error, role), invalid_data)
    }

    /// Returns the other side's verified certificate. The result is `None` only if no authorities
    /// are configured, because otherwise the handshake requires a certificate.
    fn peer_certificate(
        &self,
        state: &CommonState,
        verifier: &HandshakeVerifier,
        purpose: KeyPurpose,
        settled: watch::Receiver<Option<Arc<TrustedCertificates>>>,
    ) -> Option<PeerCertificate> {
        let verified_at = *verifier.verified_at.get()?;
        let chain = state.peer_certificates().unwrap_or_default();
        let chain = chain.iter().map(|certificate| certificate.clone().into_owned()).collect();
        let context = self.clone();
        Some(PeerCertificate { chain, purpose, verified_at, context, dialed_with: None, settled })
    }

    fn verifier(
        &self,
        credentials: &Credentials,
        server_names: Option<Vec<ServerName<'static>>>,
    ) -> Arc<HandshakeVerifier> {
        Arc::new(HandshakeVerifier {
            trusted: credentials.trusted.clone(),
            allowed_names: self.0.options.allowed_names.clone(),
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
        let own = credentials.own.as_deref().map(resolver_of);
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(ALL_VERSIONS)
            .map_err(io::Error::other)?
            .with_client_cert_verifier(Arc::clone(verifier) as _)
            .with_cert_resolver(own.ok_or_else(|| io::Error::other("a server needs a key"))?);
        config.alpn_protocols.clone_from(&self.0.options.protocols);
        // Disable session resumption. A resumed session would skip the certificate check, although
        // the certificate's authority may have been removed since.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    fn client_config(
        &self,
        credentials: &Credentials,
        verifier: &Arc<HandshakeVerifier>,
    ) -> io::Result<ClientConfig> {
        let own = credentials.own_as_client.as_deref().or(credentials.own.as_deref());
        let own = own.ok_or_else(|| io::Error::other("a client needs a key"))?;
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&self.0.provider))
            .with_protocol_versions(ALL_VERSIONS)
            .map_err(io::Error::other)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(verifier) as _)
            .with_client_cert_resolver(resolver_of(own));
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

/// The credentials for one handshake, and a receiver for later changes of the trusted certificates.
pub(crate) struct HandshakeFiles {
    settled: watch::Receiver<Option<Arc<TrustedCertificates>>>,
    credentials: Credentials,
}

fn resolver_of(own: &OwnCertificate) -> Arc<SingleCertAndKey> {
    Arc::new(Arc::clone(&own.key).into())
}

/// The verified certificate of the other side of a connection.
#[derive(Debug)]
pub struct PeerCertificate {
    chain: Vec<CertificateDer<'static>>,
    purpose: KeyPurpose,
    verified_at: UnixTime,
    context: TlsContext,
    /// The own certificate, if it is from a bundle and this side has opened the connection.
    dialed_with: Option<Arc<OwnCertificate>>,
    /// Receives changes of the trusted certificates. It was subscribed before the handshake read
    /// the files, so it misses no change.
    settled: watch::Receiver<Option<Arc<TrustedCertificates>>>,
}

impl PeerCertificate {
    /// Returns the common name of the subject.
    pub fn common_name(&self) -> Option<String> {
        CertificateFields::parse(self.chain.first()?)?.common_name()
    }

    /// Returns the name of a client: its common name, or else its first subject alternative name.
    pub(crate) fn client_name(&self) -> Result<String, String> {
        let fields = self.chain.first().and_then(|first| CertificateFields::parse(first));
        let name = fields
            .and_then(|fields| fields.common_name().or_else(|| fields.names().into_iter().next()));
        name.filter(|name| (1..=MAX_NAME_BYTES).contains(&name.len())).ok_or_else(|| {
            format!(
                "the certificate of the client needs a common name of 1 to {MAX_NAME_BYTES} bytes: \
                 {CREATE_CERTIFICATE}"
            )
        })
    }

    /// Fails with the reason for a rejection unless the certificate identifies `peer`.
    pub(crate) fn check_names(&self, peer: &Peer) -> io::Result<()> {
        let first = self.chain.first().expect("a verified chain has a certificate");
        let names = names_of(peer).filter_map(|name| ServerName::try_from(name).ok());
        let is_for_all = match self.context.options().member_check {
            MemberNameCheck::Always => false,
            MemberNameCheck::IfNamed => {
                CertificateFields::parse(first).is_some_and(|fields| fields.names().is_empty())
            }
            MemberNameCheck::Never => true,
        };
        if is_for_all || identifies_member(first, &Vec::from_iter(names)) {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::PermissionDenied, explain_false_claim(first, peer)))
    }

    /// Keeps the connection open when a rotation replaces the own certificate.
    pub(crate) fn without_reconnect(self) -> Self {
        Self { dialed_with: None, ..self }
    }

    /// Waits for the next change of the files, and fails if the change ends the connection.
    async fn check_next_change(&mut self) -> io::Result<()> {
        self.settled.changed().await.expect("the context keeps the sender");
        let Some(trusted) = self.settled.borrow_and_update().clone() else { return Ok(()) };
        trusted
            .verify(&self.chain, self.purpose, self.verified_at)
            .map_err(|rejection| io::Error::new(io::ErrorKind::PermissionDenied, rejection.text))?;
        if let Some(presented) = &self.dialed_with
            && self.context.0.current().own.is_some_and(|own| !own.has_same_issuer(presented))
        {
            let reason = "reconnecting with the certificate of the new authority";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason));
        }
        Ok(())
    }

    fn needs_old_authority(&self) -> bool {
        let first = self.chain.first().expect("a verified chain has a certificate");
        self.context.0.current().trusted.is_some_and(|trusted| trusted.needs_old_authority(first))
    }
}

/// Waits until a certificate is revoked or has lost its authority, and returns the reason.
///
/// The certificate is verified as of the time of the handshake, so its expiry does not end a
/// connection. If `certificate` is `None`, the call never returns.
///
/// On the side that has opened the connection, the call also returns when a rotation has replaced
/// the own certificate. The next connection shows the new certificate to the other side.
pub async fn wait_for_distrust(certificate: Option<PeerCertificate>) -> io::Error {
    let Some(mut certificate) = certificate else { return std::future::pending().await };
    loop {
        if let Err(error) = certificate.check_next_change().await {
            return error;
        }
    }
}

/// Works like [`wait_for_distrust`], and has the connection logged while it needs an old authority.
pub(crate) async fn watch_accepted(
    certificate: Option<PeerCertificate>,
    describe_peer: impl Fn() -> String,
) -> io::Error {
    let Some(mut certificate) = certificate else { return std::future::pending().await };
    let mut listed = None;
    loop {
        if !certificate.needs_old_authority() {
            listed = None;
        } else if listed.is_none() {
            listed = Some(certificate.context.0.old_connections.add(describe_peer()));
        }
        if let Err(error) = certificate.check_next_change().await {
            return error;
        }
    }
}
