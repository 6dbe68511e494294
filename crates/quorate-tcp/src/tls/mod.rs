//! TLS between members, with their clients, and with the clients of `quorate-etcd`.
//!
//! | file | content |
//! |---|---|
//! | `options.rs` | the files, the allowed names and the cipher suites |
//! | `provider.rs` | chooses the provider of cryptography |
//! | `bundle.rs` | the files of `quorate credentials` |
//! | `authorities.rs` | issues these files |
//! | `client_port.rs` | the certificates of the port for clients |
//! | `context.rs` | the handshakes, and the certificate of the other side of a connection |
//! | `files.rs` | reads the files again and again, and warns before a certificate expires |
//! | `sections.rs` | splits a file in the PEM format into its sections |
//! | `credentials.rs` | parses the files, and decides whether a certificate is trusted |
//! | `revocation.rs` | parses revocation lists |
//! | `rotation.rs` | logs the connections that still need an old authority |
//! | `verifier.rs` | passes this decision to rustls |
//! | `certificate.rs` | the fields of a certificate |
//! | `advice.rs` | the causes of rejections, and their remedies |
//!
//! The design follows these rules:
//!
//! - If a hello has the id of a listed member, the certificate must contain that member's name or
//!   address, unless it has the name for all members or `MemberNameCheck` waives this. Otherwise
//!   any member could vote in the name of the others.
//! - The files are read for each connection, so a new certificate needs no signal and no call. TLS
//!   sessions are not resumed, because that would skip the check.
//! - A removed authority also ends open connections. They last for months, so a check of new
//!   connections alone would not lock out the holder of a stolen key.
//! - rustls verifies all chains, although it rejects some that etcd accepts, such as those with
//!   certificates of version 1. A mistake in a second verifier would admit an attacker. The log
//!   names the cause of a rejection and its remedy instead.

mod advice;
#[cfg(all(feature = "credentials", any(feature = "aws-lc-rs", feature = "ring")))]
pub(crate) mod authorities;
mod bundle;
mod certificate;
mod client_port;
mod context;
mod credentials;
mod files;
mod options;
mod provider;
mod revocation;
mod rotation;
mod sections;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod typed_forms;
mod verifier;

use std::io;
use std::path::PathBuf;

use quorate::Peer;

pub use self::bundle::{
    ANY_MEMBER, CLIENTS_AUTHORITY, CertificateHolder, MEMBERS, MEMBERS_AUTHORITY, OPERATOR,
};
pub use self::client_port::ClientPortTls;
pub(crate) use self::context::watch_accepted;
pub use self::context::{PeerCertificate, TlsContext, wait_for_distrust};
use self::files::read_file;
use self::options::InMemoryFiles;
pub use self::options::{AllowedNames, MemberNameCheck, TlsOptions};
pub use self::sections::{find_key, parse_sections};
use crate::address::hosts;
use crate::codec::invalid_data;

/// The certificates with which the members authenticate each other.
///
/// All connections use TLS 1.3, and both sides present a certificate. Each certificate must be
/// signed by the certificate authority of the cluster, and must contain the name of its member, or
/// the host name or IP address from the member's address, as a *subject alternative name*. A
/// certificate is accepted only for the members whose name or address it contains. A name that is
/// not a valid DNS name, such as `1`, does not count: use the address. A member that was invited
/// without a name is known only by its address until it has joined.
///
/// A certificate with the name `any-member.quorate.invalid` is valid for every member. The members'
/// file of [`quorate credentials`](Self::from_credentials) has that name.
///
/// A certificate that is itself in the file of the authorities needs no signature. All members can
/// therefore share one self-signed certificate that contains all their names.
///
/// Prefer names. A member whose certificate contains only its address cannot move to another host,
/// and members on the same host can speak for each other with such a certificate.
///
/// # What a certificate is trusted with
///
/// **The authority must sign no clients.** With the [autopilot](quorate::Config::autopilot), every
/// holder of one of its certificates can become a member, and then read and change all data. The
/// certificate must contain the name or the address with which the node asks to join. A certificate
/// that contains the address is valid with any name, including the name of an unreachable member.
///
/// A node that searches accepts every certificate of the authority at its seeds, because it does
/// not know the names of the nodes there. No certificate has to contain the name of a seed.
///
/// A node with an id that the receiver does not know needs only a certificate of the authority. It
/// may have joined while the receiver was down, so its name cannot be checked. Up to 64 such
/// connections are accepted. Each is closed when the receiver learns of a member with its id, and
/// the next one is checked against that member.
///
/// A member believes such a node only if the node proves that it is a member. The
/// [guarantees](quorate::guides::guarantees) list the limits.
/// Certificates cannot be revoked: if the key of a current
/// member may have been stolen, replace the authority.
///
/// A [client](crate::connect) uses this type too, with a certificate of [another
/// authority](Self::for_clients). Clones share the certificates.
#[derive(Clone, Debug)]
pub struct Tls(pub(crate) TlsContext);

impl Tls {
    /// Reads a file that `quorate credentials` has written, for the members or for a client.
    ///
    /// The [file](quorate::guides::credentials) has a certificate, its key and
    /// the authorities. You can replace it at any time, like the files of
    /// [`from_pem_files`](Self::from_pem_files). To take it from memory instead, pass its content
    /// as all three arguments of [`from_pem`](Self::from_pem).
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let tls = quorate_tcp::Tls::from_credentials("credentials/worker.pem")?;
    /// let store = quorate_tcp::connect(["store.internal:7001"], tls).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// If the file cannot be read, is not such a file, has expired or is not valid yet. The message
    /// contains the file, the cause and the remedy.
    pub fn from_credentials(file: impl Into<PathBuf>) -> io::Result<Self> {
        let file = file.into();
        let content = read_file(&file).map_err(|error| {
            invalid_data(format!("{error}: check the path, or run `quorate credentials`"))
        })?;
        Self::load_options(TlsOptions {
            bundle: Some(CertificateHolder::of_bundle(&file, &content).map_err(invalid_data)?),
            authorities: Some(file.clone()),
            identity: Some((file.clone(), file)),
            ..TlsOptions::default()
        })
    }

    /// Reads certificates and a private key from files in the PEM format.
    ///
    /// - `authorities` contains the certificates of the authorities that sign the certificates of
    ///   the members. Use an authority only for one cluster: it decides which members exist.
    /// - `certificate` contains the certificate of this member, followed by the intermediate
    ///   certificates, if there are any. If the certificate is restricted to some purposes, it must
    ///   allow both server and client authentication.
    /// - `private_key` contains the key of the certificate.
    ///
    /// Blanks, line ends and text between the sections have no meaning. A file is invalid if any of
    /// its sections is incomplete, or has an unknown label. So is a file with a revocation list,
    /// which would have no effect, and a `private_key` with two keys.
    ///
    /// You can replace the files at any time and in any way: they are read for each new connection,
    /// and once a second. While the certificate and the key are invalid, for example because only
    /// one of them has been replaced, the previous pair is used. The same holds for the
    /// authorities. An open connection ends within three seconds after its authority is removed.
    ///
    /// The transport logs a warning once a day if a certificate in the files expires within 30 days
    /// and is in the last quarter of its lifetime. If the member depends on that certificate, it
    /// also has an [alarm](quorate::guides::administration#alarms).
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
    /// If a file cannot be read or is invalid, if the key does not belong to the certificate, or if
    /// the certificate has a form that other members reject. The message contains the file, the
    /// cause and the remedy.
    pub fn from_pem_files(
        authorities: impl Into<PathBuf>,
        certificate: impl Into<PathBuf>,
        private_key: impl Into<PathBuf>,
    ) -> io::Result<Self> {
        Self::load(
            Some(authorities.into()),
            certificate.into(),
            private_key.into(),
            InMemoryFiles::default(),
        )
    }

    /// Takes certificates and a private key in the PEM format from memory.
    ///
    /// The arguments are the contents of the files of [`from_pem_files`](Self::from_pem_files).
    /// They never change: to renew a certificate without a restart, use files. Messages name them
    /// `<authorities>`, `<certificate>` and `<private key>`.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::env::var;
    ///
    /// let tls = quorate_tcp::Tls::from_pem(var("TLS_CA")?, var("TLS_CERT")?, var("TLS_KEY")?)?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The errors of [`from_pem_files`](Self::from_pem_files) that concern the content.
    pub fn from_pem(
        authorities: impl AsRef<[u8]>,
        certificate: impl AsRef<[u8]>,
        private_key: impl AsRef<[u8]>,
    ) -> io::Result<Self> {
        let mut in_memory = InMemoryFiles::default();
        let authorities = in_memory.add("authorities", authorities.as_ref());
        let certificate = in_memory.add("certificate", certificate.as_ref());
        let private_key = in_memory.add("private key", private_key.as_ref());
        Self::load(Some(authorities), certificate, private_key, in_memory)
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
        Self::load(None, certificate.into(), private_key.into(), InMemoryFiles::default())
    }

    fn load(
        authorities: Option<PathBuf>,
        certificate: PathBuf,
        private_key: PathBuf,
        in_memory: InMemoryFiles,
    ) -> io::Result<Self> {
        let identity = Some((certificate, private_key));
        Self::load_options(TlsOptions { authorities, identity, in_memory, ..TlsOptions::default() })
    }

    fn load_options(mut options: TlsOptions) -> io::Result<Self> {
        options.shares_authorities = true;
        options.cipher_suites.retain(|suite| suite.tls13().is_some());
        TlsContext::load(options).map(Self)
    }
}

/// Reads the credentials of a client.
///
/// # Errors
///
/// The errors of [`Tls::from_credentials`], and if the file is for the members.
pub fn client_credentials(file: impl Into<PathBuf>) -> io::Result<Tls> {
    let tls = Tls::from_credentials(file)?;
    tls.0.check_client()?;
    Ok(tls)
}

/// Returns the names that identify a member in a certificate, in the order of preference.
pub(crate) fn names_of(peer: &Peer) -> impl Iterator<Item = &str> {
    hosts(&peer.address).chain([&*peer.name])
}
