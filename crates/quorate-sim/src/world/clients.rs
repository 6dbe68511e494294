//! The clients of a simulation, their connections, and the faults of both.
//!
//! Clients have the positions from [`MAX_MACHINES`] on, so one number identifies any process.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::World;
use super::machines::MAX_MACHINES;
use crate::client::{
    CLIENT_END, MEMBER_END, SimClient, SimClientHost, SimConnection, SimSocket, SocketId,
};
use crate::coverage::RarePath;
use crate::faults::Fault;
use crate::local_clock::LocalClock;
use crate::trace::TraceEvent;
use quorate::client::{ClientServer, Link};
use quorate::internals::{Backend, ClientHost, client_server, nanos};
use quorate::{Access, NodeId};

/// The sizes of the buffers of a connection, in bytes.
const CAPACITIES: [usize; 3] = [2 << 10, 64 << 10, 1 << 20];

/// The most bytes that arrive at once, as in a record of TLS.
const MAX_PIECE_BYTES: usize = 16 << 10;

/// The chance, in parts per million, that the bytes of a write arrive in several pieces.
const SPLIT_RATE: u32 = 100_000;

/// The clock of a new client is ahead by up to this time.
const MAX_CLOCK_OFFSET: Duration = Duration::from_secs(1_000);

impl World {
    /// Adds the process of a client, and returns its position.
    pub(crate) fn add_client(&mut self, name: &str, access: Access) -> usize {
        let position = MAX_MACHINES + self.clients.len();
        let runtime = self.runtime.clone().expect("the builder sets the runtime first");
        let mut clock = LocalClock::default();
        clock.jump(self.now, self.rng.duration(Duration::ZERO, MAX_CLOCK_OFFSET));
        self.clients.push(SimClient {
            id: NodeId::new(position as u64),
            name: name.to_owned(),
            access,
            host: Arc::new(SimClientHost::new(runtime, position)),
            clock,
            is_running: true,
            paused_until: 0,
        });
        self.set_rate(position);
        position
    }

    pub(crate) fn client(&self, position: usize) -> Option<&SimClient> {
        self.clients.get(position.checked_sub(MAX_MACHINES)?)
    }

    pub(super) fn client_mut(&mut self, position: usize) -> Option<&mut SimClient> {
        self.clients.get_mut(position.checked_sub(MAX_MACHINES)?)
    }

    /// Returns the positions of the running clients.
    pub(crate) fn running_clients(&self) -> Vec<usize> {
        let all = (MAX_MACHINES..).zip(&self.clients);
        all.filter(|(_, client)| client.is_running).map(|(position, _)| position).collect()
    }

    /// Returns the time at which the pause of a member or a client ends.
    pub(crate) fn paused_until(&self, position: usize) -> u64 {
        let of_node = || self.nodes.get(position).map_or(0, |node| node.paused_until);
        self.client(position).map_or_else(of_node, |client| client.paused_until)
    }

    /// Records that a client has ended. Its host then fails all calls that are left.
    pub(crate) fn end_client(&mut self, position: usize) {
        let Some(client) = self.client_mut(position).filter(|it| it.is_running) else { return };
        client.is_running = false;
        client.paused_until = 0;
        client.host.wake();
        let id = client.id;
        self.checkers.iter_mut().for_each(|checker| checker.on_client_ended(id));
    }

    // ---- faults

    /// Kills a client. Its member finds out only if the operating system closes the connection.
    pub(crate) fn crash_client(&mut self, position: usize) {
        let is_noticed = self.rng.chance(500_000);
        self.end_connections(position, is_noticed);
        self.end_client(position);
    }

    /// Ends the connections of a process that has died. The bytes that it has sent still arrive.
    pub(super) fn end_connections(&mut self, position: usize, is_noticed: bool) {
        for id in self.sockets_of(position) {
            self.close_socket(id, is_noticed);
        }
    }

    /// Resets the connections of a client. See [`SimConnection::reset`].
    pub(crate) fn reset_connections(&mut self, position: usize, notices: [bool; 2]) {
        for id in self.sockets_of(position) {
            self.connection(id).reset(notices);
        }
    }

    /// Lets nothing arrive on the current connections of a client for a while.
    pub(crate) fn hold_connections(&mut self, position: usize, duration: Duration) {
        let until = self.now.saturating_add(nanos(duration));
        self.delayed_until = self.delayed_until.max(until);
        for id in self.sockets_of(position) {
            let connection = self.connection(id);
            connection.held_until = connection.held_until.max(until);
        }
    }

    /// Injects a fault into a random client, if there is one.
    pub(super) fn inject_client_fault(
        &mut self,
        fault: Fault,
        duration: Duration,
    ) -> Option<String> {
        let running = self.running_clients();
        let now = self.now;
        let position = *self.rng.pick(&running)?;
        match fault {
            Fault::ClientCrash => self.crash_client(position),
            Fault::ClientPause => drop(self.pause(position, duration)),
            Fault::BlackHole => self.hold_connections(position, duration),
            Fault::ConnectionReset => {
                let notices = [self.rng.chance(800_000), self.rng.chance(500_000)];
                self.reset_connections(position, notices);
            }
            Fault::ClockJump => {
                let client = self.client_mut(position)?;
                client.clock.jump(now, duration);
                client.host.wake();
            }
            other => unreachable!("no fault of a client: {other}"),
        }
        Some(self.name(position))
    }

    // ---- connections

    /// Connects a client to the machine of a link. Returns the number of the connection and the
    /// server at its other end, or `None` if no member runs there.
    pub(crate) fn dial(&mut self, position: usize, link: &Link) -> Option<(u64, ClientServer)> {
        let in_use = (0..self.nodes.len()).filter(|at| !self.nodes[*at].is_retired());
        let in_use: Vec<usize> = in_use.collect();
        let member = in_use[link.position().checked_rem(in_use.len())?];
        let server = self.client_server(member)?;
        let sockets = [position, member].map(|owner| SimSocket { owner, ..SimSocket::default() });
        let capacity = *self.rng.pick(&CAPACITIES)?;
        self.last_connection += 1;
        let connection = SimConnection { sockets, capacity, held_until: 0 };
        self.connections.insert(self.last_connection, connection);
        let text = format!("{} connects to {}", self.name(position), self.name(member));
        self.add(TraceEvent::Note { text });
        Some((self.last_connection, server))
    }

    /// Returns the server of a running member.
    pub(crate) fn client_server(&mut self, member: usize) -> Option<ClientServer> {
        let running = self.nodes.get_mut(member)?.running_mut()?;
        let backend = Arc::clone(&running.api) as Arc<dyn Backend>;
        Some(running.server.get_or_insert_with(|| client_server(&backend)).clone())
    }

    /// Returns the position of the member to which a client is connected.
    pub(crate) fn member_of(&self, position: usize) -> Option<usize> {
        // A later socket is that of a probe.
        let socket = *self.sockets_of(position).first()?;
        Some(self.connections[&socket.connection].sockets[MEMBER_END].owner)
    }

    /// Returns the open sockets of a member or a client.
    fn sockets_of(&self, position: usize) -> Vec<SocketId> {
        let end = if position < MAX_MACHINES { MEMBER_END } else { CLIENT_END };
        let is_own = |socket: &SimSocket| socket.owner == position && !socket.is_closed;
        let own = self.connections.iter().filter(|(_, it)| is_own(&it.sockets[end]));
        own.map(|(&connection, _)| SocketId { connection, end }).collect()
    }

    fn connection(&mut self, id: SocketId) -> &mut SimConnection {
        self.connections.get_mut(&id.connection).expect("one end of the connection is open")
    }

    /// Returns a socket, unless it is closed.
    pub(crate) fn socket(&mut self, id: SocketId) -> Option<&mut SimSocket> {
        let socket = &mut self.connections.get_mut(&id.connection)?.sockets[id.end];
        (!socket.is_closed).then_some(socket)
    }

    /// Adds frames that a link has produced to the event log.
    pub(crate) fn trace_frames(&mut self, id: SocketId, frames: Vec<Bytes>) {
        let [client, member] = self.connection(id).sockets.each_ref().map(|it| it.owner);
        let client = self.name(client);
        let is_from_client = id.end == CLIENT_END;
        self.add(TraceEvent::Streamed { client, member, is_from_client, frames });
    }

    /// Sends the first part of `bytes`. Returns false if the buffer is full.
    pub(crate) fn write_socket(&mut self, id: SocketId, bytes: &mut Bytes) -> bool {
        let connection = self.connection(id);
        let capacity = connection.capacity;
        let [own, other] = connection.ends(id.end);
        let len = bytes.len().min(MAX_PIECE_BYTES);
        let room = capacity - other.inbox_bytes;
        // As in TCP, a writer waits for more room, or the pieces would become ever smaller.
        let len = if room < len.min(capacity / 2) { 0 } else { len.min(room) };
        own.is_blocked = len == 0;
        if len == 0 {
            self.coverage.hit(RarePath::ConnectionFull);
            return false;
        }
        let len = if self.rng.chance(SPLIT_RATE) { 1 + self.rng.position(len) } else { len };
        self.send_piece(id, bytes.split_to(len));
        true
    }

    fn send_piece(&mut self, id: SocketId, piece: Bytes) {
        let [from, to] = self.connection(id).ends(id.end).map(|socket| socket.owner);
        let leaves_at = self.network.departure((from, to), piece.len(), self.now);
        let at = leaves_at.saturating_add(nanos(self.network.draw_stream_delay()));
        if self.faults_enabled {
            self.delayed_until = self.delayed_until.max(at);
        }
        let [_, other] = self.connection(id).ends(id.end);
        // The reader waits for an earlier piece by itself.
        let waker = other.waker.clone().filter(|_| other.inbox.is_empty() && !other.is_closed);
        other.inbox_bytes += piece.len();
        other.inbox.push_back((at, piece));
        waker.into_iter().for_each(|waker| self.wake_at(at, waker));
    }

    /// Returns the next bytes, which are empty at the end of the stream.
    ///
    /// If none have arrived, returns the time of the next arrival, which is `u64::MAX` if unknown.
    pub(crate) fn read_socket(&mut self, id: SocketId) -> Result<Bytes, u64> {
        let now = self.now;
        let connection = self.connection(id);
        let held_until = connection.held_until;
        let [own, other] = connection.ends(id.end);
        let at = own.inbox.front().map_or(u64::MAX, |(at, _)| held_until.max(*at));
        if now < at {
            return Err(at);
        }
        let (_, piece) = own.inbox.pop_front().expect("a piece has arrived");
        own.inbox_bytes -= piece.len();
        if std::mem::take(&mut other.is_blocked) {
            other.wake();
        }
        Ok(piece)
    }

    /// Closes a socket. With `is_noticed`, the stream of the other end ends after its last bytes.
    pub(crate) fn close_socket(&mut self, id: SocketId, is_noticed: bool) {
        if let Some(socket) = self.socket(id) {
            socket.is_closed = true;
            socket.wake();
            if is_noticed {
                self.send_piece(id, Bytes::new());
            }
        }
        self.connections.retain(|_, it| !it.sockets.iter().all(|socket| socket.is_closed));
    }
}
