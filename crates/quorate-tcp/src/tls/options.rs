//! The options of a [`TlsContext`](super::TlsContext): its certificates, and those that it accepts.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use tokio_rustls::rustls::SupportedCipherSuite;
use tokio_rustls::rustls::crypto::aws_lc_rs::DEFAULT_CIPHER_SUITES;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};

use super::certificate::{CertificateFields, contains_name};

/// The files and the protocols of a [`TlsContext`](super::TlsContext).
#[derive(Clone, Debug)]
pub struct TlsOptions {
    /// The trusted certificates. Without them, the other side is not authenticated.
    pub authorities: Option<PathBuf>,
    /// The revocation lists. They need `authorities`.
    pub revocations: Option<PathBuf>,
    /// The other side must have one of these names. This needs `authorities`.
    pub allowed_names: Option<AllowedNames>,
    /// The certificate and its key, which every handshake needs.
    pub identity: Option<(PathBuf, PathBuf)>,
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
            revocations: None,
            allowed_names: None,
            identity: None,
            client_identity: None,
            shares_authorities: false,
            member_check: MemberNameCheck::Always,
            cipher_suites: DEFAULT_CIPHER_SUITES.to_vec(),
            protocols: Vec::new(),
            in_memory: InMemoryFiles::default(),
        }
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
