//! The addresses of members: a host with a port, a URL, or several of them with commas between.

/// Returns the host names and IP addresses in an address.
pub(crate) fn hosts(address: &str) -> impl Iterator<Item = &str> {
    hosts_with_ports(address).map(|part| {
        let host = part.rsplit_once(':').map_or(part, |(host, _port)| host);
        host.trim_start_matches('[').trim_end_matches(']') // an IPv6 address
    })
}

/// Returns the parts of an address, without the scheme and the path of URLs.
pub(crate) fn hosts_with_ports(address: &str) -> impl Iterator<Item = &str> {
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
}
