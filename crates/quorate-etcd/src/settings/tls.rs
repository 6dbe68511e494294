//! The TLS settings for clients and for other members.

use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use quorate::Escaped;
use quorate_tcp::internals::{AllowedNames, MemberNameCheck, TlsOptions};
use tokio_rustls::rustls::SupportedCipherSuite;
use tokio_rustls::rustls::crypto::aws_lc_rs::DEFAULT_CIPHER_SUITES;

use super::values::SettingValues;

/// The TLS settings for clients, or for other members.
#[derive(Debug)]
pub(crate) struct TlsSettings {
    /// The certificate files and checks. As in etcd, if `options.authorities` is set, the other
    /// side must present a certificate.
    pub(crate) options: TlsOptions,
    /// Whether to generate a certificate if there is none.
    pub(crate) is_automatic: bool,
    /// The name of a setting in use that restricts which certificates are accepted, if there is
    /// one. It is reported in an error if nothing would enforce the restriction.
    pub(crate) restriction: Option<String>,
}

impl TlsSettings {
    pub(super) fn of_clients(values: &SettingValues) -> Result<Self> {
        let mut settings = Self::new(values, "", "client-")?;
        let unused = unused_cipher_suites(values).join(", ");
        if !unused.is_empty() {
            tracing::warn!(
                "ignored the cipher-suites that this program does not have: {}",
                Escaped(unused)
            );
        }
        settings.options.protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(settings)
    }

    pub(super) fn of_peers(values: &SettingValues) -> Result<Self> {
        let mut settings = Self::new(values, "peer-", "peer-")?;
        let options = &mut settings.options;
        options.shares_authorities = true;
        options.client_identity = identity(values, "peer-client-")?;
        if values.is_true("peer-skip-client-san-verification") {
            options.member_check = MemberNameCheck::Never;
        } else if options.client_identity.is_some() {
            // Accept a member certificate without names only in this case, where a separate
            // certificate is set for outgoing connections. etcd always accepts one. That is unsafe,
            // because clients often share the members' authority and also have certificates without
            // names.
            options.member_check = MemberNameCheck::IfNamed;
        }
        Ok(settings)
    }

    /// Reads the settings for clients or for peers.
    ///
    /// Most setting names start with `prefix`, which is "" or "peer-". The others start with
    /// `side`, which is "client-" or "peer-".
    fn new(values: &SettingValues, prefix: &str, side: &str) -> Result<Self> {
        let auth = format!("{prefix}client-cert-auth");
        let revocations = format!("{side}crl-file");
        let common_names = format!("{side}cert-allowed-cn");
        let hosts = format!("{side}cert-allowed-hostname");
        let restrictions = [&auth, &revocations, &common_names, &hosts];
        let restriction = restrictions.into_iter().find(|name| values.is_changed(name)).cloned();
        let authorities = values.path(&format!("{prefix}trusted-ca-file"));
        // A restriction needs a trusted CA file, so fail without one. etcd would instead accept
        // certificates from any public authority, or check nothing.
        if let (Some(name), None) = (&restriction, &authorities) {
            bail!("{name} is set: {prefix}trusted-ca-file must be set too");
        }
        let list = |name: &str| values.list(name).map(str::to_owned).collect();
        let allowed_names = match (values.is_set(&common_names), values.is_set(&hosts)) {
            (true, true) => bail!("{common_names} and {hosts} are set: unset one"),
            (true, false) => Some(AllowedNames::CommonNames(list(&common_names))),
            (false, true) => Some(AllowedNames::Hosts(list(&hosts))),
            (false, false) => None,
        };
        let options = TlsOptions {
            authorities,
            revocations: values.path(&revocations),
            allowed_names,
            identity: identity(values, prefix)?,
            cipher_suites: cipher_suites(values)?,
            ..TlsOptions::default()
        };
        Ok(Self {
            options,
            is_automatic: values.is_true(&format!("{prefix}auto-tls")),
            restriction,
        })
    }
}

fn identity(values: &SettingValues, prefix: &str) -> Result<Option<(PathBuf, PathBuf)>> {
    let path = |name: &str| values.path(&format!("{prefix}{name}"));
    match (path("cert-file"), path("key-file")) {
        (Some(certificate), Some(key)) => Ok(Some((certificate, key))),
        (None, None) => Ok(None),
        _ => bail!("only one of {prefix}cert-file and {prefix}key-file is set: set both"),
    }
}

/// Returns the suites of `cipher-suites` that belong to the allowed versions of TLS.
///
/// In Go, the list has no effect on TLS 1.3. Here it has an effect if it names a suite of TLS 1.3.
fn cipher_suites(values: &SettingValues) -> Result<Vec<SupportedCipherSuite>> {
    let version = |name| values.choice(name, &["TLS1.2", "TLS1.3"]);
    let min = version("tls-min-version")?;
    let max = version("tls-max-version")?;
    ensure!(min <= max, "tls-min-version is {min}: it must be at most tls-max-version, {max}");
    let is_listed = |suite: &SupportedCipherSuite| {
        values.list("cipher-suites").any(|name| is_named(suite, name))
    };
    let mut suites = DEFAULT_CIPHER_SUITES.to_vec();
    let allows_version = |suite: &SupportedCipherSuite| {
        (min..=max).contains(&if suite.tls13().is_some() { "TLS1.3" } else { "TLS1.2" })
    };
    if values.is_set("cipher-suites") {
        let usable = suites.iter().filter(|suite| max == "TLS1.3" || allows_version(suite));
        ensure!(
            usable.clone().any(is_listed),
            "cipher-suites is {:?}: it must contain one of {}",
            values.text("cipher-suites"),
            usable.map(go_name).collect::<Vec<_>>().join(", ")
        );
        let limits_tls13 = suites.iter().any(|suite| suite.tls13().is_some() && is_listed(suite));
        suites.retain(|suite| is_listed(suite) || (suite.tls13().is_some() && !limits_tls13));
    }
    suites.retain(allows_version);
    Ok(suites)
}

/// Returns the names in `cipher-suites` that have no effect, such as misspelled ones.
fn unused_cipher_suites(values: &SettingValues) -> Vec<&str> {
    let is_known = |name: &str| DEFAULT_CIPHER_SUITES.iter().any(|suite| is_named(suite, name));
    values.list("cipher-suites").filter(|name| !is_known(name)).collect()
}

fn is_named(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = go_name(suite);
    // Go also accepts the ChaCha20 suite names without the suffix `_SHA256`.
    name == own || name == own.replace("POLY1305_SHA256", "POLY1305")
}

fn go_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}
