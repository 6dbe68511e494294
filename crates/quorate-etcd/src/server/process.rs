//! Signals, the notification of systemd, and the limit of open files.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use quorate::Escaped;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

/// Handles SIGTERM and SIGINT from now on. The future completes at the first of them.
pub(crate) fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received a signal: shutting down");
    })
}

/// Tells systemd that the service is ready, if it is a service with `Type=notify`.
pub(crate) fn notify_ready() {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let send = |address| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address);
    if let Err(error) = socket_address(&name).and_then(send) {
        tracing::warn!(error = %Escaped(&error), "cannot notify systemd");
    }
}

fn socket_address(name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(name)
}

/// Raises the open-file limit as far as possible, as etcd does. Each client connection needs a file
/// descriptor.
pub(crate) fn raise_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // Ignore a failure: some systems reject an unlimited value, and the old limit then stays.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Returns how many connections the clients may have. Further connections wait.
///
/// The result is below the open-file limit, to leave file descriptors for the log, snapshots, other
/// members and monitoring.
pub(crate) fn max_client_connections() -> usize {
    const RESERVED_FILES: u32 = 256;
    let files = getrlimit(Resource::Nofile).current.and_then(|limit| u32::try_from(limit).ok());
    let files = files.unwrap_or(u32::MAX).min(1 << 24);
    (files - RESERVED_FILES.min(files / 2)) as usize
}
