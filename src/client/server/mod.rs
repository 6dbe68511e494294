//! The server for clients on a member. It runs each client's requests on a restricted `Store`.

mod connected;
mod frame_pool;
mod greeting;
mod hand_overs;
mod link;
mod lookups;
mod page_merger;
mod presence;
mod relay;
mod tasks;
mod watchers;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::connected::ConnectedClients;
use self::connected::LinkVersion;
use self::frame_pool::{FramePool, Reservation};
use self::greeting::RefusedLink;
use self::hand_overs::WorkerSet;
use self::link::MemberLink;
use self::presence::LinkPresence;
use super::{Link, LinkEnd, LinkStream};
use crate::api::call::Steps;
use crate::api::{Access, Store};
use crate::base::application_code::log_event;
use crate::base::ids::Index;
use crate::base::members::MAX_NAME_BYTES;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use crate::base::time::Instant;
use crate::client::frame::NO_ROOM;
use crate::config::BufferBudget;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::KeyValues;
use crate::requests::{Backend, MAX_RESPONSE_BYTES, max_response_bytes};
use crate::state_machine::ClientIdentity;

/// The maximum length of the address that a lease keeps. Each IP address with a port fits.
const MAX_CLIENT_ADDRESS_BYTES: usize = 64;

/// The minimum share of the budget for each link.
const MIN_SHARE_BYTES: usize = 32 << 10;

/// Serves the [clients](crate::client) of a node. Created by
/// [`Node::client_server`](crate::Node::client_server).
///
/// A transport authenticates each client, and then carries the [`Link`] that the server returns.
/// The transport also limits their number. An idle link takes a few KiB. A link whose client
/// freezes or never reads takes up to about 16 MiB for its watchers and waiting calls, 16 MiB for
/// its requests, and the results of these requests. With a [budget](crate::Config::memory_bytes),
/// the links of one server take turns with large frames. All links end when the node ends.
///
/// ```no_run
/// # fn example(node: quorate::Node) {
/// use quorate::{Access, KeyRange};
///
/// let server = node.client_server();
/// // For each connection, after its certificate has named a worker:
/// let link = server.accept("worker", Access::none().read_write(KeyRange::prefix("jobs/")));
/// # }
/// ```
#[derive(Clone)]
pub struct ClientServer {
    shared: Arc<ClientServerShared>,
}

/// Serves the links of administrators.
pub(crate) trait AdminAcceptor: Send + Sync {
    /// Returns the `LinkEnd` that takes over `stream`.
    ///
    /// `store` allows only the access that the client `name` has.
    fn accept(&self, name: &Bytes, store: &Store, stream: LinkStream) -> Box<dyn LinkEnd>;
}

/// Logs that the client `name` performs the administrative `action` on `store`'s node.
pub(crate) fn log_administration(store: &Store, name: &[u8], action: String) {
    let cluster = store.info().cluster;
    let id = store.info().member;
    let client = String::from_utf8_lossy(name).into_owned();
    log_event(move || tracing::info!(%cluster, %id, client, action, "an administrator acts"));
}

/// What all links of a member share.
struct ClientServerShared {
    /// Serves administrators. `None` in the simulator, which has no threads.
    admin: Option<Box<dyn AdminAcceptor>>,
    backend: Arc<dyn Backend>,
    /// The `cluster_token` of the node.
    token: String,
    /// An unrestricted handle.
    store: Store,
    /// The clients that the node has welcomed, also through its other servers.
    connected: Arc<ConnectedClients>,
    /// The number of open links.
    links: AtomicU64,
    /// The total number of pending requests on all links. Links whose clients are not reading are
    /// left out.
    pending_requests: AtomicUsize,
    /// The size of the requests in `pending_requests`.
    pending_bytes: AtomicUsize,
    /// The last time, in nanoseconds, at which any link asked a quorum to confirm this member's
    /// state. The links check this time so that they do not all ask at once.
    confirming_since: AtomicU64,
    /// The workers whose withdrawals are in flight.
    withdrawals: Arc<Mutex<WorkerSet>>,
    request_pool: Arc<FramePool>,
    response_pool: Arc<FramePool>,
}

impl ClientServerShared {
    fn buffers(&self) -> BufferBudget {
        self.store.backend_limits().buffers
    }

    /// Returns the number by which clients choose between the members.
    fn reported_clients(&self) -> u64 {
        if self.backend.has_room_only_elsewhere() {
            NO_ROOM
        } else {
            self.links.load(Ordering::Relaxed)
        }
    }

    /// Returns the size up to which a frame needs no reservation (`frame_pool.rs`).
    fn share_bytes(&self) -> usize {
        if !self.buffers().is_set() {
            return usize::MAX;
        }
        let links = usize::try_from(self.links.load(Ordering::Relaxed)).unwrap_or(usize::MAX);
        (self.buffers().link_bytes() / links.max(1)).max(MIN_SHARE_BYTES)
    }

    /// Returns the target size of a chunk or a page. It is half a share, because the last key can
    /// exceed the target.
    fn part_bytes(&self) -> usize {
        self.share_bytes() / 2
    }
}

impl ClientServer {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        token: &str,
        admin: Option<Box<dyn AdminAcceptor>>,
        connected: Arc<ConnectedClients>,
    ) -> Self {
        let store = Store::new(Arc::clone(&backend));
        let buffers = store.backend_limits().buffers;
        let shared = ClientServerShared {
            admin,
            backend,
            token: token.to_owned(),
            store,
            connected,
            links: AtomicU64::new(0),
            pending_requests: AtomicUsize::new(0),
            pending_bytes: AtomicUsize::new(0),
            confirming_since: AtomicU64::new(0),
            withdrawals: Arc::default(),
            request_pool: FramePool::new(buffers.buffer_bytes()),
            response_pool: FramePool::new(buffers.buffer_bytes()),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the link for a new connection of the client `name`, and gives that client `access`.
    ///
    /// Many clients can have the same name. They share their leases, and must trust each other. A
    /// name must have 1 to 255 bytes. Otherwise the link refuses the client.
    ///
    /// To change the access of a client, end its links. The client then connects again, and loses
    /// nothing.
    pub fn accept(&self, name: &str, access: Access) -> Link {
        self.accept_from(name, "", access)
    }

    /// Like [`accept`](Self::accept), for a transport that knows the address of the client.
    ///
    /// Each session that the client opens on this link keeps the first 64 bytes of the address.
    /// The CLI `quorate` shows it beside the locks of the session, and in its list of clients.
    pub fn accept_from(&self, name: &str, address: &str, access: Access) -> Link {
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            let len = name.len();
            return Self::refuse(&format!(
                "its name has {len} bytes (limit 1 to {MAX_NAME_BYTES})"
            ));
        }
        let name = Bytes::copy_from_slice(name.as_bytes());
        let owns_all_leases = access.owns_all_leases();
        let restricted = self.shared.store.restricted(access.of_client(name.clone()));
        let now = self.shared.store.now();
        Link::new(MemberLink::new(ServedClient {
            address: address.bytes().take(MAX_CLIENT_ADDRESS_BYTES).collect(),
            version: LinkVersion::default(),
            origin: AtomicU64::new(0),
            owns_all_leases,
            store: restricted.with_share(name.clone()),
            presence: Mutex::new(LinkPresence::new(&self.shared.store, name.clone())),
            name,
            server: Arc::clone(&self.shared),
            scan_lock: tasks::ScanLock::default(),
            hand_overs: Arc::default(),
            workers: Mutex::default(),
            ponged_at: Mutex::new(now),
            pins: Mutex::default(),
            large_response: Reservation::new(&self.shared.response_pool, &Arc::default(), now),
        }))
    }

    /// Returns a link that only tells the client why it is not served.
    ///
    /// If this is the client's first link, [`connect`](crate::client::connect) fails with
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied). Otherwise the client tries other
    /// members.
    pub fn refuse(reason: &str) -> Link {
        Link::new(RefusedLink::new(Error::denied(format!(
            "the member refuses the client: {reason}"
        ))))
    }
}

impl fmt::Debug for ClientServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientServer").field(&self.shared.store).finish()
    }
}

/// The client on one link: its identity, and the state that all its requests share.
struct ServedClient {
    name: Bytes,
    /// Empty if the transport knows no address.
    address: Bytes,
    version: LinkVersion,
    /// The origin of the last write or renewal on this link, or 0.
    origin: AtomicU64,
    owns_all_leases: bool,
    /// A handle that is restricted to the client's access rights.
    store: Store,
    server: Arc<ClientServerShared>,
    scan_lock: tasks::ScanLock,
    /// Each wait of this client for a hand-over has a clone, which counts them.
    hand_overs: Arc<()>,
    /// The workers that have waited for a hand-over on this link.
    workers: Mutex<WorkerSet>,
    /// When the last pong was sent, which shows that the client was running.
    ponged_at: Mutex<Instant>,
    presence: Mutex<LinkPresence>,
    pins: Mutex<Vec<lookups::KeptPin>>,
    large_response: Arc<Reservation>,
}

impl ServedClient {
    /// Finishes a response. A large one first waits for room, and fails if that takes until
    /// `deadline`. Its client has given up by then, so sending it would only delay other clients.
    async fn finish<R: KeyValues>(
        &self,
        mut steps: Steps<R>,
        deadline: Option<Instant>,
    ) -> Result<R> {
        let bytes = match &mut steps {
            _ if !self.server.buffers().is_set() => 0,
            Steps::Done(response) => response.whole_bytes(),
            Steps::Left(left) => left.response_bytes.unwrap_or(MAX_RESPONSE_BYTES),
        };
        // Box the rare futures, which would otherwise enlarge the future of every request.
        if bytes > self.server.share_bytes() {
            let produce = async move {
                if deadline.is_some_and(|deadline| self.store.now() >= deadline) {
                    let text = format!(
                        "the deadline passed while a response of up to {bytes} bytes waited for \
                         those to other clients (limit {} bytes): read in chunks, allow more \
                         time, or raise the member's memory_bytes",
                        self.server.buffers().buffer_bytes()
                    );
                    return Err(Error::new(ErrorKind::Timeout, text));
                }
                steps.complete().await
            };
            return Box::pin(self.respond_with_reservation(bytes, produce)).await;
        }
        match steps {
            Steps::Done(response) => Ok(response),
            steps @ Steps::Left(_) => Box::pin(self.scan_lock.run(steps.complete())).await,
        }
    }

    async fn respond_with_reservation<R>(
        &self,
        bytes: usize,
        produce: impl Future<Output = R>,
    ) -> R {
        // A larger response becomes an error before its values are read.
        let bytes = bytes.min(max_response_bytes(self.store.backend_limits().max_request_bytes));
        self.scan_lock.run(self.large_response.respond(bytes, produce)).await
    }

    fn identity(&self) -> ClientIdentity {
        let origin =
            Some(self.origin.load(Ordering::Relaxed)).filter(|id| *id != 0).map(Index::new);
        ClientIdentity { name: self.name.clone(), origin, address: self.address.clone() }
    }

    fn ponged_at(&self) -> Instant {
        *self.ponged_at.lock()
    }
}
