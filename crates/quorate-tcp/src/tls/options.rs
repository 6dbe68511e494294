//! The options of a [`TlsContext`](super::TlsContext): its certificates, and those that it accepts.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::SupportedCipherSuite;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};

use super::bundle::CertificateHolder;
use super::certificate::{CertificateFields, contains_name};
use super::provider::choose_provider;

/// The files and the protocols of a [`TlsContext`](super::TlsContext).
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// The trusted certificates. Without them, the other side is not authenticated.
    pub authorities: Option<PathBuf>,
    /// Selects the authorities if their file is a bundle, which can have both kinds.
    pub other_side: CertificateHolder,
    /// The revocation lists. They need `authorities`.
    pub revocations: Option<PathBuf>,
    /// The other side must have one of these names. This needs `authorities`.
    pub allowed_names: Option<AllowedNames>,
    /// The certificate and its key, which every handshake needs.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// If this is set, the file of `identity` must be a bundle for this holder at every read.
    pub bundle: Option<CertificateHolder>,
    /// The files that replace `identity` in the handshake of a client.
    pub client_identity: Option<(PathBuf, PathBuf)>,
    /// Whether the other side verifies the certificate with the same authorities.
    pub shares_authorities: bool,
    /// Whether the certificate of a member that connects must identify that member.
    pub member_check: MemberNameCheck,
    /// The allowed cipher suites. A version of TLS is allowed if one of them belongs to it.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// The application protocols for ALPN.
    pub protocols: Vec<Vec<u8>>,
    /// In-memory contents that stand in for files. A path above is looked up here before it is read
    /// from disk.
    pub in_memory: InMemoryFiles,
}

impl Default for TlsOptions {
    fn default() -> Self {
        Self {
            authorities: None,
            other_side: CertificateHolder::Member,
            revocations: None,
            allowed_names: None,
            identity: None,
            bundle: None,
            client_identity: None,
            shares_authorities: false,
            member_check: MemberNameCheck::Always,
            // Without a provider, loading fails with the remedy.
            cipher_suites: choose_provider().map_or_default(|chosen| chosen.cipher_suites),
            protocols: Vec::new(),
            in_memory: InMemoryFiles::default(),
        }
    }
}

impl TlsOptions {
    /// Returns the file that must be a bundle, and its holder.
    pub(super) fn own_bundle(&self) -> Option<(&Path, CertificateHolder)> {
        self.identity.as_ref().map(|(certificate, _)| certificate.as_path()).zip(self.bundle)
    }
}

/// PEM data that the application passed from memory instead of as files. Each item has a pseudo
/// path, such as `<certificate>`, which error messages show.
#[derive(Clone, Default)]
pub struct InMemoryFiles(BTreeMap<PathBuf, Vec<u8>>);

impl InMemoryFiles {
    /// Adds content, and returns the path that stands for it.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> PathBuf {
        let path = PathBuf::from(format!("<{name}>"));
        self.0.insert(path.clone(), content.to_vec());
        path
    }

    pub(super) fn get(&self, path: &Path) -> Option<Vec<u8>> {
        self.0.get(path).cloned()
    }
}

/// Omits the content, which includes private keys.
impl fmt::Debug for InMemoryFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// When the certificate of a member that connects must contain its name or its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberNameCheck {
    /// A certificate is valid only for the members that it names.
    Always,
    /// A certificate without a DNS name and without an IP address is valid for every member.
    IfNamed,
    /// Every trusted certificate is valid for every member.
    Never,
}

/// A trusted certificate must also have one of these names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowedNames {
    /// The common name of the subject must be equal to one of these.
    CommonNames(Vec<String>),
    /// A subject alternative name must match one of these host names or IP addresses.
    Hosts(Vec<String>),
}

impl AllowedNames {
    pub(super) fn allows(&self, certificate: &CertificateDer<'_>) -> bool {
        let fields = CertificateFields::parse(certificate);
        match self {
            Self::CommonNames(allowed) => fields
                .and_then(|fields| fields.common_name())
                .is_some_and(|name| allowed.contains(&name)),
            Self::Hosts(allowed) => allowed.iter().any(|host| {
                match ServerName::try_from(host.trim_matches(['[', ']'])) {
                    Ok(name) => contains_name(certificate, &name),
                    // `host` is not a valid server name, for example `*.example.com`. As in Go,
                    // compare it literally with the certificate's names.
                    Err(_) => fields
                        .iter()
                        .flat_map(CertificateFields::names)
                        .any(|name| name.eq_ignore_ascii_case(host)),
                }
            }),
        }
    }
}
