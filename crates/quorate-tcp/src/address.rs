//! The addresses of members: a host with a port, a URL, or several of them with commas between.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};

/// Returns the socket addresses of all parts of an address that can be resolved. This may block.
///
/// # Errors
///
/// The error of the last part, if no part can be resolved.
pub(crate) fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    let (mut resolved, mut failure) = (Vec::new(), None);
    for part in hosts_with_ports(address) {
        match part.to_socket_addrs() {
            Ok(found) => resolved.extend(found),
            Err(error) => failure = Some(error),
        }
    }
    failure.filter(|_| resolved.is_empty()).map_or(Ok(resolved), Err)
}

/// Returns the host names and IP addresses in an address.
pub(crate) fn hosts(address: &str) -> impl Iterator<Item = &str> {
    hosts_with_ports(address).map(|part| {
        let host = part.rsplit_once(':').map_or(part, |(host, _port)| host);
        host.trim_start_matches('[').trim_end_matches(']') // an IPv6 address
    })
}

/// Returns the parts of an address, without the scheme and the path of URLs.
fn hosts_with_ports(address: &str) -> impl Iterator<Item = &str> {
    address.split(',').map(|part| {
        let rest = part.split_once("://").map_or(part, |(_scheme, rest)| rest);
        rest.split_once('/').map_or(rest, |(host, _path)| host).trim()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_of_all_parts_are_found() {
        let found: Vec<_> = hosts("a:1,https://b.example:2380/, http://[::1]:2").collect();
        assert_eq!(found, ["a", "b.example", "::1"]);
    }

    #[test]
    fn an_invalid_part_matters_only_if_there_is_no_other() {
        let expected: Vec<SocketAddr> =
            ["127.0.0.1:1", "[::1]:2"].map(|it| it.parse().unwrap()).into();
        assert_eq!(resolve("https://127.0.0.1:1,https://no-port,[::1]:2").unwrap(), expected);
        assert_eq!(resolve("https://no-port").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
