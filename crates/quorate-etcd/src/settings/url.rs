//! The URLs at which a member listens and is reached.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use anyhow::{Context, Error, Result, ensure};

#[cfg(test)]
use super::tests::default_route_address;

/// A URL of the form `http://HOST:PORT` or `unix://PATH`, or with `https` or `unixs` for TLS.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Url {
    /// Whether the scheme is `https` or `unixs`.
    pub(crate) is_https: bool,
    /// A name or an IP address. An IPv6 address has brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The path of a socket file. As in etcd, `unix://a:1` is the file `a:1`, and has the host `a`.
    pub(crate) path: Option<String>,
}

impl Url {
    /// Parses a URL with a port, or an address without a scheme.
    pub(crate) fn of_endpoint(text: &str) -> Result<Self> {
        if text.contains("://") {
            let url: Self = text.parse()?;
            ensure!(url.path.is_none(), "{text:?} must be http://HOST:PORT or https://HOST:PORT");
            return Ok(url);
        }
        format!("http://{text}").parse()
    }

    /// Resolves the host. Like etcd, this prefers IPv4, so `localhost` is 127.0.0.1.
    pub(crate) fn resolve(&self) -> Result<SocketAddr> {
        ensure!(self.path.is_none(), "{self} is a socket file, and has no IP address");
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
            if matches!(scheme, "unix" | "unixs") {
                let name = rest.split([':', '/']).next().filter(|name| !name.is_empty());
                let host = name.unwrap_or("localhost").to_owned();
                let path = Some(rest.to_owned());
                let url = Self { is_https: scheme == "unixs", host, port: 0, path };
                return (!rest.is_empty() && !rest.contains("://")).then_some(url);
            }
            let (host, port) = rest.trim_end_matches('/').rsplit_once(':')?;
            let is_https = scheme == "https";
            let port = port.parse().ok()?;
            ((is_https || scheme == "http") && is_one_host(host)).then(|| Self {
                is_https,
                host: host.to_owned(),
                port,
                path: None,
            })
        };
        let forms = "http://HOST:PORT, https://HOST:PORT, unix://PATH or unixs://PATH";
        parse().with_context(|| format!("{text:?} must be {forms}: separate URLs with commas"))
    }
}

/// Returns whether `text` is empty, a name or an IP address, and so contains no further URL.
fn is_one_host(text: &str) -> bool {
    let (text, symbols) = match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(ipv6) => (ipv6, "-._:%"),
        None => (text, "-._"),
    };
    text.chars().all(|letter| letter.is_alphanumeric() || symbols.contains(letter))
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_https { "s" } else { "" };
        match &self.path {
            Some(path) => write!(f, "unix{suffix}://{path}"),
            None => write!(f, "http{suffix}://{}:{}", self.host, self.port),
        }
    }
}

/// Returns the address of a member in quorate: its peer URLs, sorted and joined with commas.
pub(crate) fn member_address(urls: &[Url]) -> String {
    let mut texts: Vec<String> = urls.iter().map(Url::to_string).collect();
    texts.sort();
    texts.join(",")
}

/// Returns a URL to advertise in place of `advertised`, or `None` to keep `advertised`.
///
/// As in etcd, the URL is replaced only if `advertised` equals `default` and the first listen URL
/// has the host 0.0.0.0. The new URL has the machine's IP address on its default route.
pub(super) fn detect_url(advertised: &[Url], default: &str, listen: &[Url]) -> Option<Url> {
    let first = listen.iter().min_by_key(ToString::to_string)?;
    if member_address(advertised) != default || first.host != "0.0.0.0" || first.path.is_some() {
        return None;
    }
    let host = match default_route_address()? {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    Some(Url { host, ..first.clone() })
}

/// Returns the IP address of this machine on its default route, if it has such a route.
#[cfg(not(test))]
fn default_route_address() -> Option<IpAddr> {
    // These addresses are reserved for documentation, so they are on no local network.
    ["203.0.113.1:9", "[2001:db8::1]:9"].into_iter().find_map(source_address)
}

/// Returns the IP address from which this machine would reach `remote`. This sends nothing.
pub(super) fn source_address(remote: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if remote.starts_with('[') { "[::]:0" } else { "0.0.0.0:0" });
    let socket = socket.ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
