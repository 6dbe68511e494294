//! The URLs at which a member listens and is reached.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use anyhow::{Context, Error, Result};

/// A URL of the form `http://HOST:PORT` or `https://HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Url {
    pub(crate) is_https: bool,
    /// A name or an IP address. An IPv6 address has brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl Url {
    /// Parses a URL, or an address without a scheme.
    pub(crate) fn of_endpoint(text: &str, is_https: bool) -> Result<Self> {
        if text.contains("://") {
            return text.parse();
        }
        Ok(Self { is_https, ..format!("http://{text}").parse()? })
    }

    /// Resolves the host. Like etcd, this prefers IPv4, so `localhost` is 127.0.0.1.
    pub(crate) fn resolve(&self) -> Result<SocketAddr> {
        let host = if self.host.is_empty() { "0.0.0.0" } else { &self.host };
        let addresses = format!("{host}:{}", self.port).to_socket_addrs();
        let failure = || format!("cannot resolve {self}");
        addresses.with_context(failure)?.min_by_key(SocketAddr::is_ipv6).with_context(failure)
    }
}

impl FromStr for Url {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (scheme, rest) = text.split_once("://")?;
            let (host, port) = rest.trim_end_matches('/').rsplit_once(':')?;
            let (is_https, port) = (scheme == "https", port.parse().ok()?);
            (is_https || scheme == "http").then(|| Self { is_https, host: host.to_owned(), port })
        };
        parse().with_context(|| format!("{text:?} must be http://HOST:PORT or https://HOST:PORT"))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_https { "https" } else { "http" };
        write!(f, "{scheme}://{}:{}", self.host, self.port)
    }
}

/// Returns the address of a member in quorate: its peer URLs, sorted and joined with commas.
pub(crate) fn member_address(urls: &[Url]) -> String {
    let mut texts: Vec<String> = urls.iter().map(Url::to_string).collect();
    texts.sort();
    texts.join(",")
}
