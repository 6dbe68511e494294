//! The memory budget that all responses in flight share.
//!
//! A response reserves its size before it is encoded, and releases it when its last byte is written
//! to the socket. The response reserves that size in two pools: first in its connection's pool (the
//! connection's share), then in the member's pool. Each pool serves waiting responses in order. A
//! response that is larger than a pool takes the whole pool, and so runs alone.
//!
//! Each [`ResponseClass`] has its own pools, so that a huge range delays no read of a single key,
//! and a paused watcher delays only streams and responses above 4 MiB.
//!
//! A client may pause a watch, so the member closes an unread stream only if that stream delays
//! other responses. Small responses have no budget: `--max-concurrent-streams` limits them.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{MissedTickBehavior, interval};
use tonic::Request;

/// Responses up to this size need no reservation.
pub(super) const MAX_EXEMPT_BYTES: usize = 32 << 10;

/// The maximum number of logins in progress on one connection. Further logins fail.
const MAX_CONNECTION_LOGINS: usize = 128;

/// Responses above this size are in [`ResponseClass::Large`].
const MAX_REGULAR_BYTES: usize = 4 << 20;

/// One connection may use at most the member's budget divided by this number.
const SHARE_DIVISOR: u32 = 4;

/// The time between two checks of the progress of a response.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A response counts as too slow after this many consecutive checks without progress, even if no
/// other response is waiting for memory.
const MAX_IDLE_CHECKS: u32 = 4;

/// The bytes that a client must read between two checks while other responses are waiting for
/// memory. This amounts to 1 MiB/s.
const MIN_PROGRESS_BYTES: u64 = 5 << 20;

/// A kind of response. Each kind has its own pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseClass {
    /// The only response of a call.
    Unary,
    /// A message of a stream.
    Stream,
    /// Any response above 4 MiB.
    Large,
}

#[derive(Debug)]
struct BytePool {
    free: Arc<Semaphore>,
    capacity: u32,
    waiting: AtomicUsize,
    /// The number of bytes written to the socket. Only a connection's pools update this counter.
    sent_bytes: AtomicU64,
}

impl BytePool {
    fn new(capacity: u32) -> Self {
        let free = Arc::new(Semaphore::new(capacity as usize));
        Self { free, capacity, waiting: AtomicUsize::new(0), sent_bytes: AtomicU64::new(0) }
    }

    /// Waits for `bytes` bytes, or for the whole pool if it is smaller, and takes them. Always
    /// returns `Some`, because the semaphore is never closed.
    async fn take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(self.capacity);
        if let Ok(permit) = Arc::clone(&self.free).try_acquire_many_owned(bytes) {
            return Some(permit);
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiter = PoolWaiter(&self.waiting);
        Arc::clone(&self.free).acquire_many_owned(bytes).await.ok()
    }

    fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

/// Decrements the number of waiters when dropped, which also happens if the client cancels.
struct PoolWaiter<'a>(&'a AtomicUsize);

impl Drop for PoolWaiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One pool for each class.
#[derive(Debug)]
struct ClassPools([BytePool; 3]);

impl ClassPools {
    fn new(divisor: u32) -> Self {
        Self([64 << 20, 64 << 20, 128 << 20].map(|bytes| BytePool::new(bytes / divisor)))
    }

    fn of(&self, class: ResponseClass) -> &BytePool {
        let [unary, stream, large] = &self.0;
        match class {
            ResponseClass::Unary => unary,
            ResponseClass::Stream => stream,
            ResponseClass::Large => large,
        }
    }
}

/// The share that the connection of a client has of the budget for responses.
///
/// A server creates one for each connection, adds a clone to the extensions of each request, and
/// closes the connection when [`stalled`](Self::stalled) completes. A request without this
/// extension counts as a connection of its own, which is never closed.
#[derive(Clone, Debug)]
pub struct ClientConnection(Arc<ConnectionShare>);

#[derive(Debug)]
struct ConnectionShare {
    pools: ClassPools,
    too_slow: Notify,
    logins: Semaphore,
    /// The bytes received so far for this connection's large, incomplete requests.
    arriving: AtomicUsize,
}

impl Default for ClientConnection {
    fn default() -> Self {
        Self(Arc::new(ConnectionShare {
            pools: ClassPools::new(SHARE_DIVISOR),
            too_slow: Notify::new(),
            logins: Semaphore::new(MAX_CONNECTION_LOGINS),
            arriving: AtomicUsize::new(0),
        }))
    }
}

impl ClientConnection {
    pub(super) fn of<T>(request: &Request<T>) -> Self {
        request.extensions().get::<Self>().cloned().unwrap_or_default()
    }

    /// Returns an id that is unique among the open connections.
    pub(super) fn id(&self) -> Vec<u8> {
        Arc::as_ptr(&self.0).addr().to_le_bytes().into()
    }

    pub(super) fn arriving_bytes(&self) -> &AtomicUsize {
        &self.0.arriving
    }

    /// Returns the permits for the logins of this connection.
    pub(super) fn logins(&self) -> &Semaphore {
        &self.0.logins
    }

    /// Completes when the client holds a part of the budget, and reads too slowly.
    pub async fn stalled(&self) {
        self.0.too_slow.notified().await;
    }
}

/// The budget of a member.
#[derive(Clone, Debug)]
pub struct ResponseBudget(Arc<ClassPools>);

impl Default for ResponseBudget {
    fn default() -> Self {
        Self(Arc::new(ClassPools::new(1)))
    }
}

impl ResponseBudget {
    /// Waits until a response of `bytes` fits. Returns `None` if it needs no reservation.
    pub async fn reserve(
        &self,
        connection: &ClientConnection,
        class: ResponseClass,
        bytes: usize,
    ) -> Option<Reservation> {
        if bytes <= MAX_EXEMPT_BYTES {
            return None;
        }
        let is_stream = class == ResponseClass::Stream;
        let class = if bytes > MAX_REGULAR_BYTES { ResponseClass::Large } else { class };
        let connection_permit = connection.0.pools.of(class).take(bytes).await?;
        let member_permit = self.0.of(class).take(bytes).await?;
        Some(Reservation {
            budget: self.clone(),
            connection: connection.clone(),
            class,
            is_stream,
            _permits: [connection_permit, member_permit],
        })
    }
}

/// A part of the budget, which is released when this is dropped.
#[derive(Debug)]
pub struct Reservation {
    budget: ResponseBudget,
    connection: ClientConnection,
    class: ResponseClass,
    is_stream: bool,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Reservation {
    pub(super) fn is_large(&self) -> bool {
        self.class == ResponseClass::Large
    }

    /// Returns the connection's pool that this reservation draws from.
    fn share(&self) -> &BytePool {
        self.connection.0.pools.of(self.class)
    }
}

/// The state that one response's periodic progress checks carry from one check to the next.
///
/// A connection sends its responses in any order, so progress on any response of the same class
/// counts as progress for this response.
#[derive(Debug, Default)]
struct ProgressChecks {
    /// The value of `sent_bytes` in the connection's pool at the last check.
    sent_bytes: u64,
    /// The number of checks in a row without progress.
    idle: u32,
    /// Whether other responses were waiting for the member's budget at the last check.
    had_waiters: bool,
}

impl ProgressChecks {
    fn new(reservation: &Reservation) -> Self {
        let sent_bytes = reservation.share().sent_bytes.load(Ordering::Relaxed);
        Self { sent_bytes, ..Self::default() }
    }

    /// Measures the progress since the last check. Returns whether the connection must be closed.
    fn is_too_slow(&mut self, reservation: &Reservation) -> bool {
        let sent_bytes = reservation.share().sent_bytes.load(Ordering::Relaxed);
        let progress = sent_bytes.wrapping_sub(self.sent_bytes);
        self.sent_bytes = sent_bytes;
        self.idle = if progress == 0 { self.idle.saturating_add(1) } else { 0 };

        // Require the minimum speed only if other responses were waiting at two consecutive checks.
        // A single check could have hit a short burst.
        let has_waiters = reservation.budget.0.of(reservation.class).has_waiters();
        let had_waiters = std::mem::replace(&mut self.had_waiters, has_waiters);
        if had_waiters && has_waiters {
            return progress < MIN_PROGRESS_BYTES;
        }

        // A client may pause a stream for as long as that delays no other response.
        let may_pause = reservation.is_stream && !reservation.share().has_waiters();
        self.idle >= MAX_IDLE_CHECKS && !may_pause
    }
}

/// An encoded response on its way to the client. A task checks its progress.
#[derive(Debug)]
pub struct ResponseInFlight {
    reservation: Reservation,
    checks: AbortHandle,
}

impl ResponseInFlight {
    /// Starts the checks, which end when the result is dropped.
    pub fn start(reservation: Reservation) -> Arc<Self> {
        Arc::new_cyclic(|response| {
            let progress = ProgressChecks::new(&reservation);
            let checks = tokio::spawn(check_progress(Weak::clone(response), progress));
            Self { reservation, checks: checks.abort_handle() }
        })
    }

    /// Counts bytes that were written to the socket.
    pub fn record_sent(&self, bytes: usize) {
        self.reservation.share().sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl Drop for ResponseInFlight {
    fn drop(&mut self) {
        self.checks.abort();
    }
}

async fn check_progress(response: Weak<ResponseInFlight>, mut progress: ProgressChecks) {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    checks.reset();
    loop {
        checks.tick().await;
        let Some(response) = response.upgrade() else { return };
        if progress.is_too_slow(&response.reservation) {
            response.reservation.connection.0.too_slow.notify_one();
            return;
        }
    }
}
