//! Chooses the provider of cryptography.
//!
//! Every configuration of rustls in this crate names its provider. The builders without one would
//! install a default for the process, which is the decision of the host.

use std::io;

use tokio_rustls::rustls::crypto::CryptoProvider;

/// The providers that the features of this crate enable, in the order of preference.
const ENABLED: &[fn() -> CryptoProvider] = &[
    #[cfg(feature = "aws-lc-rs")]
    tokio_rustls::rustls::crypto::aws_lc_rs::default_provider,
    #[cfg(feature = "ring")]
    #[allow(deprecated, reason = "the host has chosen it; only recent versions of rustls warn")]
    tokio_rustls::rustls::crypto::ring::default_provider,
];

/// Returns the provider that the host has installed, or else the one of a feature.
pub(super) fn choose_provider() -> io::Result<CryptoProvider> {
    if let Some(installed) = CryptoProvider::get_default() {
        return Ok(CryptoProvider::clone(installed));
    }
    ENABLED.first().map(|create| create()).ok_or_else(|| {
        io::Error::other(
            "TLS has no provider of cryptography: enable the feature `aws-lc-rs` or `ring` of \
             quorate-tcp, or call `CryptoProvider::install_default` of rustls first",
        )
    })
}
