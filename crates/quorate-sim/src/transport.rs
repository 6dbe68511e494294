//! The background tasks of clients.
//!
//! Each client has one task that stands in for its thread. Each end of a link has one task that
//! moves its bytes.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::client::{CLIENT_END, MEMBER_END, SocketId};
use crate::simulation::Simulation;
use crate::trace::TraceEvent;
use crate::world::World;
use crate::world::connections::SocketRead;
use quorate::ErrorKind;
use quorate::client::{ClientServer, Link};
use quorate::internals::{Client, LinkStream, nanos};

/// Aborts a client that outlives its simulation. Its requests hold its handles, so it would leak.
struct AbortOnDrop(Arc<Client>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a client until it ends.
pub(super) fn spawn_host(shared: &Arc<Simulation>, client: Arc<Client>, position: usize) {
    let weak = Arc::downgrade(shared);
    let client = AbortOnDrop(client);
    let mut alarm = TaskAlarm::default();
    shared.background.spawn(poll_fn(move |context| {
        let Some(shared) = weak.upgrade() else { return Poll::Ready(()) };
        poll_host(&shared, &client.0, position, &mut alarm, context.waker())
    }));
}

/// Runs one iteration of a client's thread, unless the client is paused or has ended.
fn poll_host(
    shared: &Arc<Simulation>,
    client: &Arc<Client>,
    position: usize,
    alarm: &mut TaskAlarm,
    waker: &Waker,
) -> Poll<()> {
    let mut world = shared.world.lock();
    let process = world.clients.get(position).expect("clients are never removed");
    process.host.waker.lock().get_or_insert_with(|| waker.clone());
    let clock = process.clock;
    let paused_until = process.paused_until;
    if !process.is_running {
        drop(world);
        client.abort();
        return Poll::Ready(());
    }
    if world.cx.now < paused_until {
        alarm.set(&mut world, paused_until, waker);
        return Poll::Pending;
    }
    let wall_time = clock.wall_time(world.cx.now);
    drop(world);

    let tick = client.tick(|| wall_time);
    if let Some(link) = tick.link {
        open_link(shared, position, link);
    }

    let mut world = shared.world.lock();
    if let Some(wake_at) = tick.wake_at {
        let at = clock.simulation_time_at(wake_at).max(world.cx.now + 1);
        alarm.set(&mut world, at, waker);
        return Poll::Pending;
    }
    if let Some(error) = client.check_open().err().filter(|error| error.kind() == ErrorKind::Halted)
    {
        let name = world.clients.name(position);
        world.cx.fail(format!("{name} halts: {error}"));
    }
    let World { clients, checkers, .. } = &mut *world;
    clients.end(checkers, position);
    Poll::Ready(())
}

/// Connects a client to a member, and starts the tasks that carry the two ends of the link.
fn open_link(shared: &Arc<Simulation>, position: usize, link: Link) {
    let mut world = shared.world.lock();
    let dialed = dial(&mut world, position, &link);
    let process = world.clients.get(position).expect("clients are never removed");
    let name = process.name.clone();
    let access = process.access.clone();
    let active_at = world.cx.now;
    drop(world);

    let Some((connection, server)) = dialed else {
        link.fail("the member is down");
        return;
    };
    let owners = shared.world.lock().connections.owners(connection);
    for (end, link) in [(CLIENT_END, link), (MEMBER_END, server.accept(&name, access))] {
        let mut carrier = LinkCarrier {
            shared: Arc::downgrade(shared),
            socket: SocketId { connection, end },
            owner: owners[end],
            link,
            unwritten: Bytes::new(),
            traced: LinkStream::default(),
            active_at,
            alarm: TaskAlarm::default(),
        };
        shared.background.spawn(poll_fn(move |context| carrier.poll(context)));
    }
}

/// Connects a client to the machine that `link` targets. Returns the connection's number and the
/// member's server, or `None` if no member runs on that machine.
fn dial(world: &mut World, client: usize, link: &Link) -> Option<(u64, ClientServer)> {
    let World { cx, machines, clients, connections, .. } = world;
    let in_use = machines.positions_in_use();
    let member = in_use[link.position().checked_rem(in_use.len())?];
    let server = machines.client_server(member)?;
    let connection = connections.open(&mut cx.rng, client, member);
    cx.note(format!("{} connects to {}", clients.name(client), machines.name(member)));
    Some((connection, server))
}

/// Acts as the transport for one end of a [`Link`]: moves bytes between the link and its simulated
/// socket.
struct LinkCarrier {
    shared: Weak<Simulation>,
    socket: SocketId,
    /// The position of the process that has the socket.
    owner: usize,
    link: Link,
    /// The output of the link that the socket has not accepted yet.
    unwritten: Bytes,
    /// Divides the output into frames, for the event log.
    traced: LinkStream,
    /// The time of the last read or write.
    active_at: u64,
    alarm: TaskAlarm,
}

impl LinkCarrier {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(shared) = self.shared.upgrade() else { return Poll::Ready(()) };
        let mut world = shared.world.lock();
        let paused_until = world.paused_until(self.owner);
        let socket = world.connections.socket(self.socket);
        let is_connected = socket.is_some();
        if let Some(socket) = socket {
            socket.waker.get_or_insert_with(|| context.waker().clone());
        }
        let now = world.cx.now;
        drop(world);

        let wake_at = if now < paused_until {
            Some(paused_until)
        } else if is_connected {
            self.carry(&shared, now, context)
        } else {
            // The connection was reset, or the process is dead and reports nothing.
            self.link.report_closed();
            None
        };

        // Detect a panic inside the link. The link catches the panic, and only then has an idle
        // timeout of zero.
        let has_panicked = self.link.idle_timeout().is_zero();
        let mut world = shared.world.lock();
        if has_panicked {
            world.cx.fail("panic in the link of a client".to_owned());
        }
        let Some(at) = wake_at else {
            world.sockets().close(self.socket, true);
            return Poll::Ready(());
        };
        self.alarm.set(&mut world, at, context.waker());
        Poll::Pending
    }

    /// Reads and writes as much as possible. Returns the time at which to continue, or `None` if
    /// the link has ended.
    fn carry(&mut self, shared: &Simulation, now: u64, context: &mut Context<'_>) -> Option<u64> {
        let arrival = loop {
            if self.unwritten.is_empty()
                && let Poll::Ready(output) = self.link.poll_output(context)
            {
                self.unwritten = output?;
                self.trace_output(shared);
            }
            if !self.unwritten.is_empty() {
                if shared.world.lock().sockets().write(self.socket, &mut self.unwritten) {
                    self.active_at = now;
                    continue;
                }
                if self.link.poll_closed(context).is_ready() {
                    return None;
                }
            }
            if !self.link.wants_input() {
                break u64::MAX;
            }

            let read = shared.world.lock().connections.read(now, self.socket);
            match read {
                SocketRead::Bytes(bytes) => self.link.receive(&bytes),
                SocketRead::End => {
                    self.link.report_closed();
                    return None;
                }
                SocketRead::Pending { arrives_at } => break arrives_at,
            }
            self.active_at = now;
        };
        let idle_at = self.active_at.saturating_add(nanos(self.link.idle_timeout()));
        (now < idle_at).then(|| arrival.min(idle_at))
    }

    /// Adds the frames that the link has just produced to the event log.
    fn trace_output(&mut self, shared: &Simulation) {
        let frames = self.traced.receive_frames(&self.unwritten);
        let mut world = shared.world.lock();
        let [client, member] = world.connections.owners(self.socket.connection);
        let client = world.clients.name(client);
        let is_from_client = self.socket.end == CLIENT_END;
        world.cx.record(TraceEvent::Streamed { client, member, is_from_client, frames });
    }
}

/// Wakes a task at a deadline that changes often, without adding an event to the queue for every
/// change.
#[derive(Default)]
struct TaskAlarm {
    /// The times of the events that will wake the task, latest first.
    scheduled: Vec<u64>,
}

impl TaskAlarm {
    /// Wakes the task at `at` or earlier.
    fn set(&mut self, world: &mut World, at: u64, waker: &Waker) {
        self.scheduled.retain(|scheduled| *scheduled > world.cx.now);
        if self.scheduled.last().is_none_or(|next| at < *next) {
            self.scheduled.push(at);
            world.cx.wake_at(at, waker.clone());
        }
    }
}
