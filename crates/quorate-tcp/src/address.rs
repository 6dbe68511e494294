//! The addresses of members: a host with a port, a URL, or several of them with commas between.

use std::io;

use crate::codec::invalid_data;
use crate::tls::Tls;

/// One entry of an address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressPart<'a> {
    /// Empty if the entry is not a URL.
    scheme: &'a str,
    /// `HOST:PORT`, or the path of a socket file.
    pub(crate) location: &'a str,
}

impl<'a> AddressPart<'a> {
    fn parse(text: &'a str) -> Self {
        let (scheme, location) = text.split_once("://").unwrap_or(("", text));
        let part = Self { scheme, location };
        match location.split_once('/') {
            Some((location, _path)) if !part.is_unix() => Self { scheme, location },
            _ => part,
        }
    }

    pub(crate) fn is_unix(self) -> bool {
        matches!(self.scheme, "unix" | "unixs")
    }

    /// Returns whether the scheme stands for plain text.
    pub(crate) fn is_plain(self) -> bool {
        matches!(self.scheme, "http" | "unix")
    }

    /// Returns whether this is a socket file, or has the form `HOST:PORT`.
    pub(crate) fn is_usable(self) -> bool {
        self.is_unix() || self.port().is_some()
    }

    /// Returns the port, if this has the form `HOST:PORT`.
    pub(crate) fn port(self) -> Option<u16> {
        let (host, port) = self.location.rsplit_once(':')?;
        // A list with another separator than the comma also ends with a port.
        let is_list = host.contains(|letter: char| letter.is_whitespace() || letter == ';');
        let has_host = !host.is_empty() && !is_list && !self.is_unix();
        port.parse().ok().filter(|port| *port != 0 && has_host)
    }

    /// Returns the host name or the IP address. As in etcd, `unixs://a:1` has the host `a`.
    pub(crate) fn host(self) -> &'a str {
        let first = self.location.split('/').next().unwrap_or_default();
        let host = first.rsplit_once(':').map_or(first, |(host, _port)| host);
        host.trim_start_matches('[').trim_end_matches(']') // an IPv6 address
    }

    /// Returns the TLS settings for a connection to this entry, or `None` for plain text.
    ///
    /// The scheme can always demand TLS. It can turn TLS off, or name a socket file, only if
    /// `allows_plain` is set.
    pub(crate) fn select_tls(
        self,
        tls: Option<&Tls>,
        allows_plain: bool,
    ) -> io::Result<Option<&Tls>> {
        let Self { scheme, location } = self;
        // An unknown node can claim any address, including a local socket file. So connect to
        // socket files only if `allows_plain` is set.
        if self.is_unix() && !allows_plain {
            return Err(invalid_data(format!("{scheme}://{location} is a file: use HOST:PORT")));
        }
        if tls.is_none() && matches!(scheme, "https" | "unixs") {
            return Err(invalid_data(format!(
                "{scheme}://{location} needs TLS, and this side has none: give it a certificate"
            )));
        }
        Ok(tls.filter(|_| !(allows_plain && self.is_plain())))
    }
}

/// Returns the entries of an address, without the empty ones.
pub(crate) fn parts(address: &str) -> impl Iterator<Item = AddressPart<'_>> {
    address.split(',').map(str::trim).filter(|text| !text.is_empty()).map(AddressPart::parse)
}

/// Returns the host names and IP addresses in an address.
pub(crate) fn hosts(address: &str) -> impl Iterator<Item = &str> {
    parts(address).map(AddressPart::host).filter(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_of_all_parts_are_found() {
        let address = "a:1,https://b.example:2380/, http://[::1]:2,,unixs://c:3,unix:///run/d:4";
        assert_eq!(Vec::from_iter(hosts(address)), ["a", "b.example", "::1", "c"]);
        assert_eq!(parts(address).last().unwrap().location, "/run/d:4");
    }

    #[test]
    fn only_a_mixed_transport_dials_a_file() {
        let select = |allows_plain| AddressPart::parse("unix:///a").select_tls(None, allows_plain);
        assert!(select(true).is_ok() && select(false).is_err());
    }

    #[test]
    fn a_usable_part_is_a_file_or_has_a_host_and_a_port() {
        let is_usable = |text| AddressPart::parse(text).is_usable();
        assert_eq!(["a:1", "10.0.0.1:65535", "[::1]:2", "unix://a"].map(is_usable), [true; 4]);
        assert_eq!(["a", ":1", "a:", "a:0", "a:65536", "[::1]"].map(is_usable), [false; 6]);
    }
}
