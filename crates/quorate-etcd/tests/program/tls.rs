//! Writes certificates, and connects to a member with them.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedCipherSuite,
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::harness::{MemberAddresses, PATIENCE, connect_endpoint};

pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns a certificate for these names and IP addresses, which expires in a year.
pub fn leaf(names: &[&str]) -> CertificateParams {
    let names = Vec::from_iter(names.iter().map(ToString::to_string));
    let mut params = CertificateParams::new(names).unwrap();
    params.is_ca = IsCa::ExplicitNoCa;
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap() + 365 * DAY;
    params
}

pub fn authority(names: &[&str]) -> CertificateParams {
    let mut params = leaf(names);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

pub fn leaf_for(purposes: &[ExtendedKeyUsagePurpose], names: &[&str]) -> CertificateParams {
    let mut params = leaf(names);
    params.extended_key_usages = purposes.to_vec();
    params
}

/// Writes `NAME.pem` and `NAME.key`, signed with the key `SIGNER.key`, which can be the new one.
pub fn create(dir: &Path, name: &str, signer: &str, params: CertificateParams) {
    let named = |mut params: CertificateParams, name: &str| {
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params
    };
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    let signing_key = fs::read_to_string(dir.join(format!("{signer}.key"))).unwrap();
    let signing_key = KeyPair::from_pem(&signing_key).unwrap();
    let issuer = Issuer::new(named(CertificateParams::default(), signer), signing_key);
    let certificate = named(params, name).signed_by(&key, &issuer).unwrap();
    fs::write(dir.join(format!("{name}.pem")), certificate.pem()).unwrap();
}

/// Copies the files that OpenSSL has written to `dir`. `tests/fixtures/make.sh` describes them.
pub fn copy_fixtures(dir: &Path) {
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tls")).unwrap() {
        let file = file.unwrap();
        fs::write(dir.join(file.file_name()), fs::read(file.path()).unwrap()).unwrap();
    }
}

pub fn ip_of(address: &str) -> &str {
    address.split_once(':').unwrap().0
}

/// Writes the files of `contrib/make-certificates.sh` to the new directory `tls`.
pub fn make_certificates(dir: &Path, members: &[&MemberAddresses]) {
    let dir = &dir.join("tls");
    fs::create_dir(dir).unwrap();
    for name in ["ca", "peer-ca"] {
        create(dir, name, name, authority(&[]));
    }
    create(dir, "client", "ca", leaf_for(&[ClientAuth], &["client"]));
    for member in members {
        let name = member.name;
        let peer = format!("{}-peer", member.name);
        let names = [name, ip_of(&member.client), ip_of(&member.peer)];
        create(dir, name, "ca", leaf_for(&[ServerAuth], &names));
        create(dir, &peer, "peer-ca", leaf_for(&[ServerAuth, ClientAuth], &names));
    }
}

/// Returns the flags with which a member requires certificates from clients and members.
pub fn tls_flags(name: &str) -> String {
    format!(
        "--cert-file tls/{name}.pem --key-file tls/{name}.key --trusted-ca-file tls/ca.pem \
         --client-cert-auth {}",
        peer_tls_flags(name)
    )
}

pub fn peer_tls_flags(name: &str) -> String {
    format!(
        "--peer-cert-file tls/{name}-peer.pem --peer-key-file tls/{name}-peer.key \
         --peer-trusted-ca-file tls/peer-ca.pem --peer-client-cert-auth"
    )
}

pub fn connect_tls(dir: &Path, url: String, authority: &str, identity: Option<&str>) -> Channel {
    let read = |name: &str, end: &str| fs::read(dir.join(format!("{name}.{end}"))).unwrap();
    let mut tls =
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(authority, "pem")));
    if let Some(name) = identity {
        tls = tls.identity(Identity::from_pem(read(name, "pem"), read(name, "key")));
    }
    connect_endpoint(Endpoint::from_shared(url).unwrap().tls_config(tls).unwrap())
}

/// Returns a client that offers these cipher suites, and only their versions of TLS.
///
/// It sends its certificates without checking them, and resumes its earlier sessions.
pub fn client_config(
    dir: &Path,
    authority: &str,
    identity: Option<&str>,
    suites: &[SupportedCipherSuite],
) -> Arc<ClientConfig> {
    let path = |name: &str, end: &str| dir.join(format!("{name}.{end}"));
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(path(authority, "pem")).unwrap()).unwrap();
    let provider =
        CryptoProvider { cipher_suites: suites.to_vec(), ..aws_lc_rs::default_provider() };
    let keys = provider.key_provider;
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = builder.with_root_certificates(roots);
    let Some(name) = identity else { return Arc::new(builder.with_no_client_auth()) };
    let chain = CertificateDer::pem_file_iter(path(name, "pem")).unwrap().map(Result::unwrap);
    let key = keys.load_private_key(PrivateKeyDer::from_pem_file(path(name, "key")).unwrap());
    let identity = SingleCertAndKey::from(CertifiedKey::new(chain.collect(), key.unwrap()));
    Arc::new(builder.with_client_cert_resolver(Arc::new(identity)))
}

/// Opens a connection. Its handshake begins with the first read or write.
pub fn open_stream(
    config: &Arc<ClientConfig>,
    address: &str,
) -> StreamOwned<ClientConnection, TcpStream> {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.set_nodelay(true).unwrap();
    let name = socket.peer_addr().unwrap().ip().into();
    StreamOwned::new(ClientConnection::new(Arc::clone(config), name).unwrap(), socket)
}
