//! A certificate is public, so the other side must also prove that it has the key.

use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::crypto::aws_lc_rs::{default_provider, sign};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ALL_VERSIONS, ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{TlsContext, TlsOptions};
use crate::test_kit::TestAuthority;

/// Returns the certificate of `m1` with the key in another file.
fn identity(authority: &TestAuthority, key: &str) -> Arc<SingleCertAndKey> {
    let certificate = CertificateDer::from_pem_file(authority.dir().join("m1.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(authority.dir().join(key)).unwrap();
    let key = CertifiedKey::new(vec![certificate], sign::any_supported_type(&key).unwrap());
    Arc::new(key.into())
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

#[tokio::test]
async fn a_trusted_certificate_with_another_key_is_rejected() {
    let authority = TestAuthority::new();
    ["m1", "m2"].iter().for_each(|name| authority.issue(name, 2099));
    let path = |name| authority.dir().join(name);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(path("ca.pem")).unwrap()).unwrap();
    let provider = Arc::new(default_provider());
    for (&version, key) in
        ALL_VERSIONS.iter().flat_map(|version| [(version, "m1.key"), (version, "m2.key")])
    {
        let suites = provider.cipher_suites.iter().filter(|suite| suite.version() == version);
        let tls = TlsContext::load(TlsOptions {
            authorities: Some(path("ca.pem")),
            identity: Some((path("m2.pem"), path("m2.key"))),
            shares_authorities: true,
            cipher_suites: suites.copied().collect(),
            ..TlsOptions::default()
        })
        .unwrap();

        let config = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let config = config.with_protocol_versions(&[version]).unwrap();
        let config = config.with_root_certificates(roots.clone());
        let config = Arc::new(config.with_client_cert_resolver(identity(&authority, key)));
        let (client, server) = socket_pair().await;
        let connect = TlsConnector::from(config).connect("m2".try_into().unwrap(), client);
        let accept = async { tls.accept(server).await.map_err(|(error, _)| error) };
        let as_server = tokio::join!(accept, connect).0.err();

        let config = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let config = config.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
        let config = Arc::new(config.with_cert_resolver(identity(&authority, key)));
        let (client, server) = socket_pair().await;
        let accept = TlsAcceptor::from(config).accept(server);
        let as_client = tokio::join!(tls.connect(&["m1"], client), accept).0.err();

        for error in [as_server, as_client] {
            let is_impostor =
                error.map(|error| error.to_string().contains("does not belong to its"));
            assert_eq!(is_impostor, (key == "m2.key").then_some(true), "{version:?}");
        }
    }
}
