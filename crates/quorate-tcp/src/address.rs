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

/// Returns whether a part from [`hosts_with_ports`] has the form `HOST:PORT`.
pub(crate) fn has_host_and_port(part: &str) -> bool {
    part.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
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
    fn a_usable_part_has_a_host_and_a_port() {
        assert_eq!(["a:1", "10.0.0.1:65535", "[::1]:2"].map(has_host_and_port), [true; 3]);
        assert_eq!(["a", ":1", "a:", "a:0", "a:65536", "[::1]"].map(has_host_and_port), [false; 6]);
    }
}
