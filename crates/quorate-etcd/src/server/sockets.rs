//! Binds the ports and the socket files of URLs, as Go does for etcd.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use quorate_tcp::internals::SocketListener;
use socket2::{Domain, SockAddr, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, UnixListener};

use crate::settings::Url;

/// The length of the accept queue. It is large, because all clients of a failed member reconnect at
/// the same moment.
const BACKLOG: i32 = 4_096;

/// The time between the TCP probes of a silent connection, as in etcd.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// Creates listeners. Dropping it removes their socket files.
pub(crate) struct SocketBinder {
    reuses_port: bool,
    /// The socket files that this binder has created.
    files: Mutex<Vec<SocketFile>>,
}

struct SocketFile {
    path: PathBuf,
    /// The file's inode at creation. A different inode reveals that another process has replaced
    /// the file.
    inode: u64,
}

impl SocketBinder {
    pub(crate) fn new(reuses_port: bool) -> Self {
        Self { reuses_port, files: Mutex::default() }
    }

    pub(crate) fn bind(&self, url: &Url) -> Result<SocketListener> {
        let listener = match &url.path {
            Some(path) => self.bind_file(Path::new(path)).map(SocketListener::Unix),
            None => self.bind_port(url.resolve()?).map(SocketListener::Tcp),
        };
        listener.with_context(|| format!("cannot listen on {url}"))
    }

    /// Binds a port. A wildcard address (`0.0.0.0` or `[::]`) listens on both IPv4 and IPv6, if the
    /// machine supports them.
    fn bind_port(&self, address: SocketAddr) -> io::Result<TcpListener> {
        if !address.ip().is_unspecified() {
            return self.listen(address);
        }
        match self.listen((Ipv6Addr::UNSPECIFIED, address.port()).into()) {
            // Fall back to IPv4 after any error but "address in use". Systems without IPv6 fail
            // with various errors.
            Err(error) if error.kind() != ErrorKind::AddrInUse => {
                self.listen((Ipv4Addr::UNSPECIFIED, address.port()).into())
            }
            result => result,
        }
    }

    fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        // Go sets this for every listener, also without `socket-reuse-address`.
        socket.set_reuse_address(true)?;
        if self.reuses_port {
            socket.set_reuse_port(true)?;
        }
        // Enable TCP keepalive, which accepted connections inherit. Without it, an idle watch over
        // HTTP/1.1 would stay open forever after the client's host has vanished.
        let probes = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
        socket.set_tcp_keepalive(&probes.with_interval(KEEPALIVE_INTERVAL))?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        TcpListener::from_std(socket.into())
    }

    fn bind_file(&self, path: &Path) -> io::Result<UnixListener> {
        remove_stale_socket(path)?;
        let listener = UnixListener::bind(path)?;
        let inode = fs::symlink_metadata(path)?.ino();
        self.files.lock().push(SocketFile { path: path.to_owned(), inode });
        Ok(listener)
    }
}

impl Drop for SocketBinder {
    fn drop(&mut self) {
        for SocketFile { path, inode } in self.files.get_mut() {
            if fs::symlink_metadata(&path).is_ok_and(|file| file.ino() == *inode) {
                // If this fails, the next start removes the file.
                let _ = fs::remove_file(path);
            }
        }
    }
}

/// Fails if a URL with TLS and a URL without TLS share an address.
///
/// Binding both would fail with "address already in use", which suggests another process. With
/// `socket-reuse-port` it would succeed, and each connection would get a random protocol.
pub(super) fn check_schemes<'a>(urls: impl Iterator<Item = &'a Url>) -> Result<()> {
    let (secure_urls, plain_urls): (Vec<_>, Vec<_>) = urls.partition(|url| url.is_https);
    for secure in secure_urls {
        for plain in &plain_urls {
            ensure!(
                !share_address(plain, secure)?,
                "cannot listen on both {plain} and {secure}: one address cannot serve connections \
                 with and without TLS, so give each URL its own port or file"
            );
        }
    }
    Ok(())
}

fn share_address(url: &Url, other: &Url) -> Result<bool> {
    if url.path.is_some() || other.path.is_some() {
        return Ok(url.path == other.path);
    }
    // With port 0, the system chooses a different port for each listener.
    if url.port == 0 || url.port != other.port {
        return Ok(false);
    }
    let ip = url.resolve()?.ip();
    let other_ip = other.resolve()?.ip();
    Ok(ip == other_ip || ip.is_unspecified() || other_ip.is_unspecified())
}

/// Removes the socket file of a process that has ended.
///
/// Unlike etcd, this spares other files, and the socket of a running process.
fn remove_stale_socket(path: &Path) -> io::Result<()> {
    let Ok(file) = fs::symlink_metadata(path) else { return Ok(()) };
    if !file.file_type().is_socket() {
        return Err(io::Error::other("the file exists and is not a socket: choose another path"));
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    match socket.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path),
        // A process may still listen. The following `bind` reports that the address is in use.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_accepted_connection_sends_probes() {
        let listener = SocketBinder::new(false).listen((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        assert!(socket2::SockRef::from(&accepted).keepalive().unwrap());
    }
}
