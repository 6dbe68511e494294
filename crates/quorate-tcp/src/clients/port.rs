//! The side of a member: accepts and authenticates the connections of clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::client::{ClientServer, Link};
use quorate::{Access, ClusterId, Escaped, Halted, Node, Store};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::admission::ClientAdmission;
use super::handshakes::HandshakeQueue;
use super::pump::{close, run_link};
use crate::connection_limit::ConnectionLimit;
use crate::frames::Connection;
use crate::incoming::{ACCEPT_PAUSE, HANDSHAKE_TIMEOUT, is_disconnect};
use crate::logging::{RecentReasons, log_event};
use crate::scoped_task::ScopedTask;
use crate::socket::{Socket, SocketListener};
use crate::tls::{PeerCertificate, TlsContext, watch_accepted};

/// The name of every client without TLS.
const ANONYMOUS: &str = "anonymous";

/// A function that maps a client's name to its access rights, or to `None` to refuse the client.
pub(super) type AccessPolicy = Box<dyn Fn(&str) -> Option<Access> + Send + Sync>;

/// What all connections of a client port share.
pub(crate) struct ClientPort {
    /// The name of the member.
    pub(crate) member: String,
    pub(crate) address: SocketAddr,
    /// The rejected connections since the metrics were last published.
    pub(crate) rejected: AtomicU64,
    pub(super) admission: ClientAdmission,
    server: ClientServer,
    store: Store,
    tls: Option<TlsContext>,
    access: AccessPolicy,
    handshakes: HandshakeQueue,
    logged_rejections: RecentReasons,
}

/// A connection after its handshake.
struct AcceptedConnection {
    connection: Box<dyn Connection>,
    certificate: Option<PeerCertificate>,
}

impl ClientPort {
    pub(super) fn new(
        node: &Node,
        runtime: &Handle,
        address: SocketAddr,
        tls: Option<TlsContext>,
        access: AccessPolicy,
        open_files: usize,
    ) -> Self {
        Self {
            member: node.status().name,
            address,
            rejected: AtomicU64::new(0),
            admission: ClientAdmission::new(open_files),
            server: node.client_server(),
            store: node.store(),
            tls,
            access,
            handshakes: HandshakeQueue::new(runtime.metrics().num_workers().div_ceil(2)),
            logged_rejections: RecentReasons::default(),
        }
    }

    /// Accepts connections until the node stops, and serves each in a task of its own.
    ///
    /// Dropping the future closes the port and all connections.
    pub(super) async fn accept(self: Arc<Self>, listener: SocketListener, mut halted: Halted) {
        let mut tasks: Vec<ScopedTask> = Vec::new();
        let pending = ConnectionLimit::new(self.admission.max_handshakes());
        let mut is_failing = false;
        loop {
            // Accept no new connection while handshakes are waiting to begin. A burst then stays in
            // the operating system's backlog, and does not displace handshakes in progress.
            drop(self.handshakes.acquire().await);
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = &mut halted => break,
            };
            tasks.retain(|task| !task.is_finished());
            let was_failing = std::mem::replace(&mut is_failing, accepted.is_err());
            match accepted {
                Ok((socket, remote)) => {
                    let (handshake, replaced) = oneshot::channel();
                    if let Some(oldest) = pending.add(remote, handshake) {
                        self.reject(oldest, "too many connections without a known client");
                    }
                    let serve = Arc::clone(&self).serve(socket, remote, replaced);
                    tasks.push(ScopedTask::spawn(&Handle::current(), serve));
                }
                Err(error) => {
                    if !was_failing {
                        let cluster = self.cluster();
                        let member = &*self.member;
                        log_event(|| {
                            tracing::warn!(
                                %cluster, member, error = %Escaped(&error),
                                "cannot accept connections"
                            );
                        });
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        // Wait forever instead of returning, which would drop `tasks` and could deadlock (see
        // `ConnectionLimit`). Each task ends with its link.
        std::future::pending::<()>().await;
    }

    /// Serves a connection. Until its client is accepted, it counts toward the handshake limit, and
    /// `replaced` fires if a newer connection displaces it.
    async fn serve(
        self: Arc<Self>,
        socket: Socket,
        remote: SocketAddr,
        mut replaced: oneshot::Receiver<()>,
    ) {
        // Box the handshake future, so that its memory is freed afterwards instead of staying part
        // of this task.
        let handshake = Box::pin(timeout(HANDSHAKE_TIMEOUT, self.handshake(socket, remote)));
        let Some(in_time) = unless_replaced(&mut replaced, handshake).await else { return };
        let Ok(accepted) = in_time else {
            self.reject(remote, "the TLS handshake has not ended in time");
            return;
        };
        let Some(AcceptedConnection { mut connection, certificate }) = accepted else { return };

        let connection = &mut *connection;
        let name = certificate.as_ref().map_or(Ok(ANONYMOUS.into()), PeerCertificate::client_name);
        let name = match name {
            Ok(name) => name,
            Err(reason) => {
                self.refuse(connection, remote, &reason, replaced).await;
                return;
            }
        };

        // Register the connection with `admit` before calling `access`. Otherwise a concurrent
        // `close_connections` could miss a connection that has just received outdated access
        // rights.
        let mut admitted = match self.admission.admit(&name) {
            Ok(admitted) => admitted,
            // A connection limit is reached. Close the connection without sending a refusal,
            // because a refused client would not try another member.
            Err(reason) => {
                self.reject(remote, &reason);
                return;
            }
        };
        let Some(access) = (self.access)(&name) else {
            drop(admitted);
            let reason =
                format!("the client {name:?} has no access: allow its name on the members");
            self.refuse(connection, remote, &reason, replaced).await;
            return;
        };

        // Dropping `replaced` removes this connection from the count of pending handshakes.
        drop(replaced);
        let link = self.server.accept_from(&name, &remote.to_string(), access);
        let distrust = watch_accepted(certificate, || format!("client {name:?} at {remote}"));
        tokio::select! {
            biased;
            () = admitted.closed() => {}
            error = distrust => self.reject(remote, &error.to_string()),
            () = serve_link(link, connection) => {}
        }
    }

    /// Performs the TLS handshake, if the port has TLS. Returns `None` if the connection has ended.
    async fn handshake(&self, socket: Socket, remote: SocketAddr) -> Option<AcceptedConnection> {
        let Some(tls) = &self.tls else {
            return Some(AcceptedConnection { connection: Box::new(socket), certificate: None });
        };
        socket.readable().await.ok()?;
        let files = tls.read_files().await;
        let permit = self.handshakes.acquire().await;
        // Skip the handshake if the client has closed the socket. Under overload, clients often
        // give up before they reach the front of the queue.
        if socket.has_ended().await {
            return None;
        }
        match permit.run(tls.accept_with(files, socket)).await {
            Ok((stream, certificate)) => {
                Some(AcceptedConnection { connection: Box::new(stream), certificate })
            }
            Err((error, mut socket)) => {
                // Do not log a plain disconnect, which port scanners and health checks cause.
                if !is_disconnect(&error) {
                    self.reject(remote, &error.to_string());
                    close(&mut socket).await;
                }
                None
            }
        }
    }

    /// Tells a client why it has no access.
    async fn refuse(
        &self,
        connection: &mut dyn Connection,
        remote: SocketAddr,
        reason: &str,
        mut replaced: oneshot::Receiver<()>,
    ) {
        self.reject(remote, reason);
        let refusal =
            timeout(HANDSHAKE_TIMEOUT, serve_link(ClientServer::refuse(reason), connection));
        unless_replaced(&mut replaced, Box::pin(refusal)).await;
    }

    /// Counts a rejected connection. Logs each reason once for each machine, within a rate limit.
    fn reject(&self, remote: SocketAddr, reason: &str) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        if self.logged_rejections.allows_event(&format!("{} {reason}", remote.ip())) {
            let cluster = self.cluster();
            let member = &*self.member;
            log_event(|| {
                tracing::warn!(
                    %cluster, member, %remote, reason = %Escaped(&reason), "rejected a client"
                );
            });
        }
    }

    /// Returns the id of the cluster, or 0 if the node has none or has stopped.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.store.header().map_or(ClusterId::new(0), |header| header.cluster)
    }

    pub(crate) fn connections(&self) -> usize {
        self.admission.count()
    }
}

async fn serve_link(link: Link, connection: &mut dyn Connection) {
    run_link(link, connection, std::future::pending(), |error| error.to_string()).await;
}

async fn unless_replaced<T>(
    replaced: &mut oneshot::Receiver<()>,
    future: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        result = future => Some(result),
        _ = replaced => None,
    }
}
