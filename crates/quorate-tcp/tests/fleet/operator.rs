//! Sends the requests of an operator to the ports of a replica, as `quorate` and a probe would.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};

use quorate_tcp::Tls;

/// The ports that a replica has printed.
#[derive(Clone, Copy)]
pub(crate) struct OperatorPorts {
    clients: SocketAddr,
    probes: SocketAddr,
}

impl OperatorPorts {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut addresses = text.split([' ', ',']).filter_map(|word| word.parse().ok());
        Some(Self { clients: addresses.next()?, probes: addresses.next()? })
    }

    /// Starts `ready`, `bootstrap`, `bootstrap FILE` or `backup FILE`. Returns `None` for other
    /// commands.
    pub(crate) fn start(
        self,
        command: &str,
        tls: &Tls,
        dir: &Path,
    ) -> Option<JoinHandle<anyhow::Result<()>>> {
        let (name, file) = command.split_once(' ').unzip();
        let name = name.unwrap_or(command).to_owned();
        let file = file.map(|file| dir.join(file));
        if !["ready", "bootstrap", "backup"].contains(&&*name) {
            return None;
        }
        let tls = tls.clone();
        Some(thread::spawn(move || {
            if name == "ready" {
                return self.probe();
            }
            let (_, admin) =
                quorate_tcp::administer([self.clients.to_string()], Some(&tls))?.remove(0);
            match file {
                Some(file) if name == "backup" => admin.backup(File::create(file)?)?,
                Some(file) => admin.bootstrap_from(File::open(&file)?, file.metadata()?.len())?,
                None => admin.bootstrap()?,
            }
            Ok(())
        }))
    }

    fn probe(self) -> anyhow::Result<()> {
        let mut socket = TcpStream::connect(self.probes)?;
        let mut response = String::new();
        socket.write_all(b"GET /ready HTTP/1.0\r\n\r\n")?;
        socket.read_to_string(&mut response)?;
        anyhow::ensure!(response.contains(" 200 "), "{response}");
        Ok(())
    }
}
