//! A simulated client: its process, and the byte streams that connect it to members.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::backend::{Runtime, check_running, park, run_blocking};
use crate::local_clock::{LocalClock, system_time};
use quorate::internals::{ClientHost, Instant, Scheduler};
use quorate::{Access, NodeId, Result};

/// The process of a client. It never restarts. All times are simulated times in nanoseconds.
pub struct SimClient {
    /// The id by which the checkers identify the client, as they identify a machine.
    pub(super) id: NodeId,
    pub(super) name: String,
    pub(super) access: Access,
    pub host: Arc<SimClientHost>,
    pub clock: LocalClock,
    pub(super) is_running: bool,
    /// Whether a workload has begun to stop the client.
    #[cfg(feature = "selftest")]
    pub(super) is_closing: bool,
    /// The time at which the pause of the process ends.
    pub(super) paused_until: u64,
}

/// The environment of a simulated client: its clock, and the waker of the task that stands in for
/// its thread.
pub struct SimClientHost {
    runtime: Weak<dyn Runtime>,
    position: usize,
    /// The clock's last reading, in nanoseconds. While the world is locked, the client gets this
    /// reading as the current time.
    last_now: AtomicU64,
    pub(super) waker: Mutex<Option<Waker>>,
}

impl SimClientHost {
    pub(super) fn new(runtime: Weak<dyn Runtime>, position: usize) -> Self {
        Self { runtime, position, last_now: AtomicU64::new(0), waker: Mutex::new(None) }
    }
}

impl ClientHost for SimClientHost {
    fn wake(&self) {
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }
}

impl Scheduler for SimClientHost {
    fn now(&self) -> Instant {
        if let Some(runtime) = self.runtime.upgrade()
            && let Some(now) = runtime.try_local_now(self.position)
        {
            self.last_now.store(now.nanos(), Ordering::Relaxed);
        }
        Instant::from_nanos(self.last_now.load(Ordering::Relaxed))
    }

    fn system_time(&self, at: Instant) -> std::time::Instant {
        system_time(at)
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, deadline: Option<Instant>) -> bool {
        park(&self.runtime, is_woken, || deadline.is_some_and(|at| at <= self.now()))
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        let Some(runtime) = self.runtime.upgrade() else { return };
        runtime.defer(task);
    }

    fn run_log_io(&self, is_done: &mut dyn FnMut() -> bool) {
        run_blocking(&self.runtime, is_done);
    }

    fn check_running(&self) -> Result<()> {
        check_running(&self.runtime)
    }
}

/// An ordered stream of bytes in both directions, like a TCP connection.
pub(super) struct SimConnection {
    /// The two ends of the connection: first the client's, then the member's.
    pub(super) sockets: [SimSocket; 2],
    /// The number of bytes that one end can write before the other end reads.
    pub(super) capacity: usize,
    /// Nothing arrives before this time, not even the end of the stream.
    pub(super) held_until: u64,
}

/// Identifies one end of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct SocketId {
    pub(super) connection: u64,
    /// [`CLIENT_END`] or [`MEMBER_END`].
    pub(super) end: usize,
}

pub(super) const CLIENT_END: usize = 0;
pub(super) const MEMBER_END: usize = 1;

/// One end of a connection.
#[derive(Default)]
pub(super) struct SimSocket {
    /// The position of the client or the member that has this end.
    pub(super) owner: usize,
    /// The chunks of bytes that the other end has sent and the owner has not read yet, oldest
    /// first.
    pub(super) inbox: VecDeque<Piece>,
    /// The total size of the pieces in `inbox`.
    pub(super) inbox_bytes: usize,
    /// Whether the owner has closed this end, or is about to find out that it was reset.
    pub(super) is_closed: bool,
    /// Whether the owner waits for room in the inbox of the other end.
    pub(super) is_blocked: bool,
    pub(super) waker: Option<Waker>,
}

/// Bytes of a stream that arrive together. An empty piece ends the stream.
pub(super) struct Piece {
    pub(super) arrives_at: u64,
    pub(super) bytes: Bytes,
}

impl SimSocket {
    pub(super) fn wake(&self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }
}

impl SimConnection {
    /// Breaks the connection. All bytes in flight are lost, as are all bytes that are written
    /// later.
    ///
    /// `notices` says for each end whether its owner finds out that the connection is broken.
    pub(super) fn reset(&mut self, notices: [bool; 2]) {
        self.held_until = u64::MAX;
        for (socket, notices) in self.sockets.iter_mut().zip(notices) {
            if notices {
                socket.is_closed = true;
                socket.wake();
            }
        }
    }

    pub(super) fn has_open_end(&self) -> bool {
        self.sockets.iter().any(|socket| !socket.is_closed)
    }

    /// Returns both sockets: first the one at index `own`, then its peer.
    pub(super) fn ends(&mut self, own: usize) -> [&mut SimSocket; 2] {
        let [client, member] = &mut self.sockets;
        if own == CLIENT_END { [client, member] } else { [member, client] }
    }
}
