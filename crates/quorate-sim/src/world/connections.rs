//! The byte streams between clients and members.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::context::Context;
use super::fault_state::FaultState;
use super::machines::MAX_MACHINES;
use crate::client::{CLIENT_END, MEMBER_END, Piece, SimConnection, SimSocket, SocketId};
use crate::coverage::RarePath;
use crate::network::Network;
use crate::rng::SimRng;
use quorate::internals::nanos;

/// The possible sizes of the buffers of a connection, in bytes.
const CAPACITIES: [usize; 3] = [2 << 10, 64 << 10, 1 << 20];

/// The maximum number of bytes that arrive together, which is the size of a TLS record.
const MAX_PIECE_BYTES: usize = 16 << 10;

/// The chance, in parts per million, that the bytes of a write arrive in several pieces.
const SPLIT_RATE: u32 = 100_000;

/// The connections of which at least one end is open.
#[derive(Default)]
pub struct Connections {
    by_number: BTreeMap<u64, SimConnection>,
    last_number: u64,
}

/// The result of a read from a socket.
pub(crate) enum SocketRead {
    Bytes(Bytes),
    /// The other end has closed the stream, and all its bytes were read.
    End,
    /// Nothing has arrived yet. `arrives_at` is the time of the next arrival, or `u64::MAX` if that
    /// is unknown.
    Pending {
        arrives_at: u64,
    },
}

impl Connections {
    /// Connects a client to a member, and returns the number of the connection.
    pub(crate) fn open(&mut self, rng: &mut SimRng, client: usize, member: usize) -> u64 {
        let sockets = [client, member].map(|owner| SimSocket { owner, ..SimSocket::default() });
        let capacity = *rng.pick(&CAPACITIES).expect("the list is not empty");
        self.last_number += 1;
        self.by_number.insert(self.last_number, SimConnection { sockets, capacity, held_until: 0 });
        self.last_number
    }

    /// Gives all open connections the largest buffers, so that only their links limit their speed.
    #[cfg(feature = "selftest")]
    pub fn enlarge_buffers(&mut self) {
        for connection in self.by_number.values_mut() {
            connection.capacity = CAPACITIES[CAPACITIES.len() - 1];
        }
    }

    /// Takes the next piece that has arrived at a socket, and wakes a writer that waits for room.
    pub(crate) fn read(&mut self, now: u64, id: SocketId) -> SocketRead {
        let connection = self.connection(id);
        let held_until = connection.held_until;
        let [own, other] = connection.ends(id.end);
        let next = own.inbox.front();
        let arrives_at = next.map_or(u64::MAX, |piece| piece.arrives_at.max(held_until));
        if now < arrives_at {
            return SocketRead::Pending { arrives_at };
        }

        let bytes = own.inbox.pop_front().expect("a piece has arrived").bytes;
        own.inbox_bytes -= bytes.len();
        if other.is_blocked {
            other.is_blocked = false;
            other.wake();
        }
        if bytes.is_empty() { SocketRead::End } else { SocketRead::Bytes(bytes) }
    }

    /// Resets the connections of a client. See [`SimConnection::reset`].
    pub(crate) fn reset(&mut self, position: usize, notices: [bool; 2]) {
        for id in self.sockets_of(position) {
            self.connection(id).reset(notices);
        }
    }

    /// Delays all bytes on a client's current connections until the time `until`.
    pub(super) fn hold(&mut self, position: usize, until: u64) {
        for id in self.sockets_of(position) {
            let connection = self.connection(id);
            connection.held_until = connection.held_until.max(until);
        }
    }

    /// Returns a socket, unless it is closed.
    pub(crate) fn socket(&mut self, id: SocketId) -> Option<&mut SimSocket> {
        let socket = &mut self.by_number.get_mut(&id.connection)?.sockets[id.end];
        (!socket.is_closed).then_some(socket)
    }

    /// Returns the positions of the client and of the member that a connection links.
    pub(crate) fn owners(&self, connection: u64) -> [usize; 2] {
        self.by_number[&connection].sockets.each_ref().map(|socket| socket.owner)
    }

    /// Returns the position of the member to which a client is connected.
    pub(crate) fn member_of(&self, client: usize) -> Option<usize> {
        // Use the oldest socket, which carries the requests. A client opens more sockets only to
        // probe other members.
        let socket = *self.sockets_of(client).first()?;
        Some(self.owners(socket.connection)[MEMBER_END])
    }

    /// Returns the open sockets of a member or a client, oldest first.
    fn sockets_of(&self, position: usize) -> Vec<SocketId> {
        let end = if position < MAX_MACHINES { MEMBER_END } else { CLIENT_END };
        let is_own = |socket: &SimSocket| socket.owner == position && !socket.is_closed;
        let own = self.by_number.iter().filter(|(_, connection)| is_own(&connection.sockets[end]));
        own.map(|(&connection, _)| SocketId { connection, end }).collect()
    }

    fn connection(&mut self, id: SocketId) -> &mut SimConnection {
        self.by_number.get_mut(&id.connection).expect("one end of the connection is open")
    }
}

/// Sends bytes, and the ends of streams, with the delays of the network.
pub(crate) struct ConnectionHandler<'a> {
    pub(super) cx: &'a mut Context,
    pub(super) connections: &'a mut Connections,
    pub(super) network: &'a mut Network,
    pub(super) faults: &'a mut FaultState,
}

impl ConnectionHandler<'_> {
    /// Removes the first part of `bytes`, and sends it. Returns false if the buffer is full.
    pub(crate) fn write(&mut self, id: SocketId, bytes: &mut Bytes) -> bool {
        let connection = self.connections.connection(id);
        let capacity = connection.capacity;
        let [own, other] = connection.ends(id.end);
        let wanted = bytes.len().min(MAX_PIECE_BYTES);
        let room = capacity - other.inbox_bytes;
        // If there is little room, write nothing and wait for more, as TCP does. Otherwise the
        // pieces would become smaller and smaller.
        let mut len = if room < wanted.min(capacity / 2) { 0 } else { wanted.min(room) };
        own.is_blocked = len == 0;
        if own.is_blocked {
            self.cx.coverage.hit(RarePath::ConnectionFull);
            return false;
        }

        if self.cx.rng.chance(SPLIT_RATE) {
            len = 1 + self.cx.rng.position(len);
        }
        self.send_piece(id, bytes.split_to(len));
        true
    }

    /// Closes a socket. If `is_noticed` is true, the peer reads the end of the stream after the
    /// last bytes.
    pub(crate) fn close(&mut self, id: SocketId, is_noticed: bool) {
        if let Some(socket) = self.connections.socket(id) {
            socket.is_closed = true;
            socket.wake();
            if is_noticed {
                self.send_piece(id, Bytes::new());
            }
        }
        self.connections.by_number.retain(|_, connection| connection.has_open_end());
    }

    /// Closes the sockets of a process that has died. The bytes that it has sent still arrive.
    pub(super) fn close_all(&mut self, position: usize, is_noticed: bool) {
        for id in self.connections.sockets_of(position) {
            self.close(id, is_noticed);
        }
    }

    fn send_piece(&mut self, id: SocketId, bytes: Bytes) {
        let [own, other] = self.connections.connection(id).ends(id.end);
        let leaves_at = self.network.departure(own.owner, other.owner, bytes.len(), self.cx.now);
        let arrives_at = leaves_at.saturating_add(nanos(self.network.draw_stream_delay()));
        self.faults.record_arrival(arrives_at);

        // Schedule the reader's wake-up only if its inbox is empty. Otherwise, the reader sets its
        // own alarm after it has read the earlier piece.
        if other.inbox.is_empty()
            && !other.is_closed
            && let Some(waker) = &other.waker
        {
            self.cx.wake_at(arrives_at, waker.clone());
        }
        other.inbox_bytes += bytes.len();
        other.inbox.push_back(Piece { arrives_at, bytes });
    }
}
