//! Connects the members through sockets, with mutual TLS unless `--without-tls` is set.

use std::io;
use std::net::TcpListener;
use std::path::Path;

use quorate::{Config, Node};
use quorate_tcp::internals::TestAuthority;
use quorate_tcp::{TcpTransport, Tls};

use crate::BoxResult;
use crate::args::LoadOptions;
use crate::cluster::{LoadMember, MemberNetwork};

/// A network of loopback sockets, with a certificate authority for the members.
pub(crate) struct SocketNetwork {
    /// `None` without TLS.
    authority: Option<TestAuthority>,
}

impl SocketNetwork {
    pub(crate) fn new(options: &LoadOptions) -> Self {
        Self { authority: (!options.without_tls).then(TestAuthority::new) }
    }

    /// Returns the directory with the certificates.
    pub(crate) fn tls_dir(&self) -> Option<&Path> {
        self.authority.as_ref().map(TestAuthority::dir)
    }
}

impl MemberNetwork for SocketNetwork {
    fn addresses(&self, names: &[String]) -> BoxResult<Vec<String>> {
        if let Some(authority) = &self.authority {
            for name in names {
                authority.issue(name, 2090);
            }
        }
        // Keep all listeners open at the same time, so that each gets a different port.
        let ports: io::Result<Vec<_>> =
            names.iter().map(|_| TcpListener::bind("127.0.0.1:0")).collect();
        ports?.iter().map(|port| Ok(port.local_addr()?.to_string())).collect()
    }

    fn open(&self, member: &LoadMember) -> BoxResult<Node> {
        open(member.config.clone(), &member.name, &member.address, self.tls_dir())
    }
}

/// Opens a member at its address, with its certificate from `tls_dir` or without TLS.
pub(crate) fn open(
    config: Config,
    name: &str,
    address: &str,
    tls_dir: Option<&Path>,
) -> BoxResult<Node> {
    let Some(tls_dir) = tls_dir else {
        return Ok(Node::open(config, TcpTransport::bind_without_tls(address)?).wait()?);
    };
    let [certificate, key] = ["pem", "key"].map(|end| tls_dir.join(format!("{name}.{end}")));
    let tls = Tls::from_pem_files(tls_dir.join("ca.pem"), certificate, key)?;
    Ok(Node::open(config, TcpTransport::bind(address, tls)?).wait()?)
}
