//! Connects the members through sockets with mutual TLS.

use std::io;
use std::net::TcpListener;
use std::path::Path;

use quorate::{Config, Node};
use quorate_tcp::internals::TestAuthority;
use quorate_tcp::{TcpTransport, Tls};

use crate::BoxResult;
use crate::cluster::{LoadMember, MemberNetwork};

/// A network of loopback sockets, with a certificate authority for the members.
pub(crate) struct TlsNetwork(TestAuthority);

impl TlsNetwork {
    pub(crate) fn new() -> Self {
        Self(TestAuthority::new())
    }

    /// Returns the directory with the certificates.
    pub(crate) fn dir(&self) -> &Path {
        self.0.dir()
    }
}

impl MemberNetwork for TlsNetwork {
    fn addresses(&self, names: &[String]) -> BoxResult<Vec<String>> {
        for name in names {
            self.0.issue(name, 2090);
        }
        // Keep all listeners open at the same time, so that each gets a different port.
        let ports: io::Result<Vec<_>> =
            names.iter().map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        ports?.iter().map(|port| Ok(port.local_addr()?.to_string())).collect()
    }

    fn open(&self, member: &LoadMember) -> BoxResult<Node> {
        open(member.config.clone(), &member.name, &member.address, self.dir())
    }
}

/// Opens a member at its address, with its certificate from `tls_dir`.
pub(crate) fn open(config: Config, name: &str, address: &str, tls_dir: &Path) -> BoxResult<Node> {
    let [certificate, key] = ["pem", "key"].map(|end| tls_dir.join(format!("{name}.{end}")));
    let tls = Tls::from_pem_files(tls_dir.join("ca.pem"), certificate, key)?;
    Ok(Node::open(config, TcpTransport::bind(address, tls)?).wait()?)
}
