//! Chooses the files for the TLS of clients and other members. `quorate-tcp` reads them.

use std::fs::{DirBuilder, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use quorate::Escaped;
use quorate_tcp::Tls;
use quorate_tcp::internals::{TlsContext, TlsOptions};

use crate::settings::{ServerSettings, Url};

/// The directory in `DATA` with the certificates of `auto-tls` and `peer-auto-tls`. Scripts for
/// etcd pass these files to `etcdctl`.
const GENERATED_DIR: &str = "fixtures";

/// Returns the TLS for the listeners of clients, or `None` if no listener has an https URL.
pub(crate) fn for_clients(settings: &ServerSettings) -> Result<Option<TlsContext>> {
    let tls = &settings.client_tls;
    if tls.options.authorities.is_some() {
        for url in settings.client_urls.iter().filter(|url| !url.is_https) {
            tracing::warn!(
                url = %Escaped(&url), "clients need no certificate, because the URL is not https"
            );
        }
    }
    let mut urls = settings.client_urls.iter().chain(&settings.http_urls);
    if !urls.any(|url| url.is_https) {
        if let Some(name) = &tls.restriction {
            bail!("{name} is set, but no client URL is https: use https, or remove the setting");
        }
        if !settings.metrics_urls.iter().any(|url| url.is_https) {
            return Ok(None);
        }
    }
    let files = match &tls.options.identity {
        Some(files) => files.clone(),
        None if tls.is_automatic => {
            let urls = [&*settings.client_urls, &settings.advertised_client_urls].concat();
            generate(&settings.member.data_dir.join(GENERATED_DIR).join("client"), &urls)?
        }
        None => bail!("a client URL is https: set cert-file and key-file, or auto-tls"),
    };
    Ok(Some(TlsContext::load(TlsOptions { identity: Some(files), ..tls.options.clone() })?))
}

/// Returns the TLS between the members, or `None` if this member has none.
///
/// Even a member that listens only in plain text needs TLS to reach members with https URLs.
pub(crate) fn for_peers(settings: &ServerSettings) -> Result<Option<Tls>> {
    let tls = &settings.peer_tls;
    let urls = &settings.peer_urls;
    if tls.options.authorities.is_some() {
        for url in urls.iter().filter(|url| !url.is_https) {
            tracing::warn!(
                url = %Escaped(&url), "members need no certificate, because the URL is not https"
            );
        }
    }
    let is_set = tls.is_automatic || tls.options.identity.is_some();
    if !is_set && tls.options.authorities.is_none() && !urls.iter().any(|url| url.is_https) {
        return Ok(None);
    }
    let mut options = tls.options.clone();
    if options.identity.is_none() {
        ensure!(
            tls.is_automatic && options.authorities.is_none(),
            "TLS between members is incomplete: set peer-cert-file and peer-key-file, or only \
             peer-auto-tls"
        );
        let dir = settings.member.data_dir.join(GENERATED_DIR).join("peer");
        options.identity = Some(generate(&dir, urls)?);
    }
    if options.authorities.is_none() {
        // With peer-cert-file, etcd verifies the member that it connects to against the system's
        // authorities. That would protect nothing here, because incoming connections are still
        // accepted from any program.
        tracing::warn!("without peer-trusted-ca-file, every program can act as a member");
    }
    Ok(Some(TlsContext::load(options)?.into_tls()))
}

/// Returns the files of a self-signed certificate and its key. Creates them at the first start.
fn generate(dir: &Path, urls: &[Url]) -> Result<(PathBuf, PathBuf)> {
    let certificate = dir.join("cert.pem");
    let key = dir.join("key.pem");
    if Tls::without_verification(&certificate, &key).is_err() {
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
