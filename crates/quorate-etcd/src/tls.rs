//! TLS for clients and for other members.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use quorate_tcp::Tls;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{RootCertStore, ServerConfig};

use crate::settings::{ServerSettings, Url};

/// The directory in the data directory with the certificates of `auto-tls` and `peer-auto-tls`.
/// It is hidden, because a node refuses a new directory that contains other files.
const GENERATED_DIR: &str = ".fixtures";

/// Returns the TLS for the listeners of clients, or `None` if no listener has an https URL.
pub(crate) fn for_clients(settings: &ServerSettings) -> Result<Option<TlsAcceptor>> {
    let tls = &settings.client_tls;
    if tls.authorities.is_some() {
        for url in settings.client_urls.iter().filter(|url| !url.is_https) {
            tracing::warn!(%url, "clients need no certificate, because the URL is not https");
        }
    }
    let mut urls = settings.client_urls.iter().chain(&settings.http_urls);
    if !urls.any(|url| url.is_https) && !settings.metrics_urls.iter().any(|url| url.is_https) {
        ensure!(
            tls.authorities.is_none(),
            "trusted-ca-file is set, but no client URL is https: use https, or remove the setting"
        );
        return Ok(None);
    }
    let files = match &tls.identity {
        Some(files) => files.clone(),
        None if tls.is_automatic => {
            let urls = [&*settings.client_urls, &settings.advertised_client_urls].concat();
            generate(&settings.member.data_dir.join(GENERATED_DIR).join("client"), &urls)?
        }
        None => bail!("a client URL is https: set cert-file and key-file, or auto-tls"),
    };
    let provider = Arc::new(default_provider());
    let versions = if tls.allows_tls12 { vec![&TLS13, &TLS12] } else { vec![&TLS13] };
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions)?;
    let builder = match &tls.authorities {
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for authority in read_certificates(path)? {
                roots.add(authority).with_context(|| path.display().to_string())?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            builder.with_client_cert_verifier(verifier.build()?)
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(CertificateFiles::new(files)?));
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Some(TlsAcceptor::from(Arc::new(config))))
}

/// Returns the TLS between the members, or `None` if the peer URLs are http.
pub(crate) fn for_peers(settings: &ServerSettings) -> Result<Option<Tls>> {
    let (tls, urls) = (&settings.peer_tls, &settings.peer_urls);
    if !urls.iter().any(|url| url.is_https) {
        ensure!(
            tls.authorities.is_none(),
            "peer-trusted-ca-file is set, but no peer URL is https: use https, or remove it"
        );
        return Ok(None);
    }
    ensure!(urls.iter().all(|url| url.is_https), "listen-peer-urls mixes http and https: use one");
    Ok(Some(match (&tls.identity, &tls.authorities) {
        (Some((certificate, key)), Some(authorities)) => {
            Tls::from_pem_files(authorities, certificate, key)?
        }
        (None, None) if tls.is_automatic => {
            tracing::warn!("peer-auto-tls only encrypts: every program can act as a member");
            let (certificate, key) =
                generate(&settings.member.data_dir.join(GENERATED_DIR).join("peer"), urls)?;
            Tls::without_verification(certificate, key)?
        }
        _ => bail!(
            "listen-peer-urls is https: set all of peer-cert-file, peer-key-file and \
             peer-trusted-ca-file, or only peer-auto-tls"
        ),
    }))
}

/// Returns the files of a self-signed certificate and its key. Creates them at the first start.
fn generate(dir: &Path, urls: &[Url]) -> Result<(PathBuf, PathBuf)> {
    let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if load(&certificate, &key).is_err() {
        let hosts = urls.iter().map(|url| url.host.trim_matches(['[', ']']).to_owned());
        let new = rcgen::generate_simple_self_signed(hosts.collect::<Vec<_>>())?;
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        options.open(&key)?.write_all(new.signing_key.serialize_pem().as_bytes())?;
        options.open(&certificate)?.write_all(new.cert.pem().as_bytes())?;
    }
    Ok((certificate, key))
}

/// A certificate that is read again when its files change, so that a renewal needs no restart.
#[derive(Debug)]
struct CertificateFiles {
    files: (PathBuf, PathBuf),
    /// The times of the files at the last attempt to read them, and the last valid content.
    loaded: Mutex<([Option<SystemTime>; 2], Arc<CertifiedKey>)>,
}

impl CertificateFiles {
    fn new(files: (PathBuf, PathBuf)) -> Result<Self> {
        let loaded = Mutex::new((modification_times(&files), load(&files.0, &files.1)?));
        Ok(Self { files, loaded })
    }
}

impl ResolvesServerCert for CertificateFiles {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let times = modification_times(&self.files);
        let mut loaded = self.loaded.lock();
        if std::mem::replace(&mut loaded.0, times) != times {
            match load(&self.files.0, &self.files.1) {
                Ok(new) => loaded.1 = new,
                Err(error) => tracing::warn!("using the previous certificate: {error:#}"),
            }
        }
        Some(Arc::clone(&loaded.1))
    }
}

fn modification_times((certificate, key): &(PathBuf, PathBuf)) -> [Option<SystemTime>; 2] {
    [certificate, key].map(|path| fs::metadata(path).and_then(|file| file.modified()).ok())
}

fn load(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>> {
    let chain = read_certificates(certificate)?;
    let key = PrivateKeyDer::from_pem_file(key)
        .with_context(|| format!("cannot read a key from {}", key.display()))?;
    let certified = CertifiedKey::from_der(chain, key, &default_provider());
    Ok(Arc::new(certified.with_context(|| format!("cannot use {}", certificate.display()))?))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let certificates: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read certificates from {}", path.display()))?;
    ensure!(!certificates.is_empty(), "{} contains no certificate", path.display());
    Ok(certificates)
}
