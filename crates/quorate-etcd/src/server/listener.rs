//! Accepts the connections of clients, and serves HTTP/1.1 and HTTP/2 on them.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use futures_util::FutureExt;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use quorate::Escaped;
use quorate_etcd::grpc::{CertificateUser, ClientConnection};
use quorate_tcp::internals::{
    ClientAdmission, LogRateLimit, PeerCertificate, Socket, SocketListener, TlsContext,
    wait_for_distrust,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, copy, sink};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{interval, timeout};
use tower::ServiceExt;

use super::authority::AuthorityRepair;
use crate::settings::{ConnectionSettings, KeepAlive};

/// The time in which a new connection must complete its TLS handshake, or send its first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a rejected connection stays open, so that the client can read the reason.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between attempts to accept a connection, while the process has too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum buffer size of an HTTP/1.1 connection. This also limits the size of a request's
/// headers.
const HTTP1_BUFFER_BYTES: usize = 64 << 10;

/// The time in which a connection with HTTP/1.1 must send the headers of its next request.
///
/// It is long, because a request fails if the client sends it just as the connection is closed.
const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The maximum number of calls per connection that a client has canceled before the server has
/// accepted them.
const MAX_EARLY_RESETS: usize = 1_024;

/// Returns the next connection and its remote address. Retries after errors.
pub(crate) async fn accept(listener: &SocketListener) -> (Socket, SocketAddr) {
    let mut retries = None;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                let retries = retries.get_or_insert_with(|| {
                    tracing::warn!(error = %Escaped(&error), "cannot accept connections");
                    interval(ACCEPT_RETRY_INTERVAL)
                });
                retries.tick().await;
            }
        }
    }
}

/// A limit on the number of open connections, which several ports can share.
pub(super) struct ConnectionSlots {
    free: Arc<Semaphore>,
    /// Limits the connections per certificate common name, so that clients with the same name
    /// cannot take all slots.
    names: ClientAdmission,
}

impl ConnectionSlots {
    pub(super) fn new(count: usize) -> Self {
        let names = ClientAdmission::with_connections(count);
        Self { free: Arc::new(Semaphore::new(count)), names }
    }
}

/// What the connections of one port share.
pub(super) struct HttpListener {
    http: Builder<TokioExecutor>,
    tls: Option<TlsContext>,
    router: Router,
    has_certificate_users: bool,
    rejection_log: LogRateLimit,
}

impl HttpListener {
    pub(super) fn new(router: Router, tls: Option<TlsContext>, limits: ConnectionSettings) -> Self {
        let mut http = Builder::new(TokioExecutor::new());
        http.http1()
            .timer(TokioTimer::new())
            .max_buf_size(HTTP1_BUFFER_BYTES)
            .header_read_timeout(HTTP1_IDLE_TIMEOUT);
        http.http2()
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .max_concurrent_streams(limits.max_streams)
            .max_pending_accept_reset_streams(MAX_EARLY_RESETS);
        if let Some(KeepAlive { interval, timeout }) = limits.keep_alive {
            http.http2().keep_alive_interval(interval).keep_alive_timeout(timeout);
        }
        let has_certificate_users = limits.has_certificate_users;
        Self { http, tls, router, has_certificate_users, rejection_log: LogRateLimit::default() }
    }

    /// Serves clients until `stop` changes. Each connection holds a clone of `stop` while open.
    ///
    /// Each connection also takes one of the `slots`, which several ports can share.
    pub(super) async fn run(
        self,
        listener: SocketListener,
        slots: Arc<ConnectionSlots>,
        mut stop: watch::Receiver<()>,
    ) {
        let shared = Arc::new(self);
        loop {
            let connection_stop = stop.clone();
            // Take the slot after accepting, so that an idle port holds no slot.
            let next = async { (accept(&listener).await, shared.take_slot(&slots.free).await) };
            let ((socket, remote), slot) = tokio::select! {
                accepted = next => accepted,
                _ = stop.changed() => return,
            };

            // Spawn different futures with and without TLS, so that a plain connection's task does
            // not reserve memory for the TLS state.
            let this = Arc::clone(&shared);
            let release = move |()| drop(slot);
            match shared.tls.clone() {
                Some(tls) => {
                    let slots = Arc::clone(&slots);
                    tokio::spawn(
                        this.serve_tls(tls, slots, socket, remote, connection_stop).map(release),
                    )
                }
                None => {
                    tokio::spawn(this.serve_plain(socket, remote, connection_stop).map(release))
                }
            };
        }
    }

    async fn take_slot(&self, slots: &Arc<Semaphore>) -> OwnedSemaphorePermit {
        if slots.available_permits() == 0 && self.rejection_log.allows_event() {
            tracing::warn!("new connections wait, because too many are open: raise `ulimit -n`");
        }
        Arc::clone(slots).acquire_owned().await.expect("the semaphore is never closed")
    }

    async fn serve_plain(
        self: Arc<Self>,
        socket: Socket,
        remote: SocketAddr,
        stop: watch::Receiver<()>,
    ) {
        if timeout(HANDSHAKE_TIMEOUT, socket.readable()).await.is_ok() {
            self.serve(socket, remote, None, stop).await;
        }
    }

    async fn serve_tls(
        self: Arc<Self>,
        tls: TlsContext,
        slots: Arc<ConnectionSlots>,
        socket: Socket,
        remote: SocketAddr,
        stop: watch::Receiver<()>,
    ) {
        // Box the handshake and the stream. Otherwise the task's future would need room for the
        // handshake state and several copies of the stream.
        let handshake = Box::pin(async move {
            tls.accept(socket).await.map(|(stream, certificate)| (Box::new(stream), certificate))
        });

        let (error, rejected) = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok((stream, certificate))) => {
                let name = certificate.as_ref().and_then(PeerCertificate::common_name);
                let name: Option<Arc<str>> = name.filter(|name| !name.is_empty()).map(Into::into);
                let user = name.clone().filter(|_| self.has_certificate_users).map(CertificateUser);
                match name.as_deref().map(|name| slots.names.admit(name)).transpose() {
                    Ok(_admitted) => tokio::select! {
                        () = self.serve(stream, remote, user, stop) => return,
                        error = wait_for_distrust(certificate) => (error, None),
                    },
                    Err(reason) => (std::io::Error::other(reason), None),
                }
            }
            Ok(Err((error, socket))) => (error, Some(socket)),
            Err(elapsed) => (elapsed.into(), None),
        };

        // A client that just leaves is not worth a warning: load balancers only check the port, and
        // etcdctl can exit during its handshakes with the other members.
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe) {
            return;
        }
        if self.rejection_log.allows_event() {
            tracing::warn!(
                %remote, error = %Escaped(&error), "rejected the connection of a client"
            );
        }
        if let Some(mut socket) = rejected {
            // Read and discard the client's data before closing. With TLS 1.3, the client is
            // already sending its request. Closing with unread data would reset the connection, and
            // the client would miss the TLS alert that explains the rejection.
            let _ = socket.shutdown().await;
            let _ = timeout(LINGER_TIMEOUT, copy(&mut socket, &mut sink())).await;
        }
    }

    async fn serve<S>(
        &self,
        stream: S,
        remote: SocketAddr,
        user: Option<CertificateUser>,
        mut stop: watch::Receiver<()>,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let client = ClientConnection::default();
        let share = client.clone();
        let service = self.router.clone().map_request(move |mut request: Request<_>| {
            request.extensions_mut().insert(share.clone());
            if let Some(user) = &user {
                request.extensions_mut().insert(user.clone());
            }
            request
        });
        let service = TowerToHyperService::new(service);
        let stream = TokioIo::new(AuthorityRepair::new(stream));
        let mut connection = pin!(self.http.serve_connection(stream, service));
        let result = tokio::select! {
            result = &mut connection => result,
            () = client.stalled() => {
                tracing::warn!(%remote, "closed the connection of a client that reads too slowly");
                return;
            }
            _ = stop.changed() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = result {
            tracing::debug!(
                %remote, error = %Escaped(&error), "the connection of a client has failed"
            );
        }
    }
}
