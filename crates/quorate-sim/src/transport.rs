//! The background tasks of clients: one is the thread of each client, and two carry each link.

use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::client::{CLIENT_END, MEMBER_END, SocketId};
use crate::simulation::Simulation;
use crate::world::World;
use quorate::client::Link;
use quorate::internals::{Client, LinkStream, nanos};

/// Runs a client until it ends.
pub(super) fn spawn_host(shared: &Arc<Simulation>, client: Arc<Client>, position: usize) {
    let weak = Arc::downgrade(shared);
    let mut alarm = TaskAlarm::default();
    shared.background.spawn(poll_fn(move |context| {
        let Some(shared) = weak.upgrade() else { return Poll::Ready(()) };
        poll_host(&shared, &client, position, &mut alarm, context.waker())
    }));
}

fn poll_host(
    shared: &Arc<Simulation>,
    client: &Arc<Client>,
    position: usize,
    alarm: &mut TaskAlarm,
    waker: &Waker,
) -> Poll<()> {
    let mut world = shared.world.lock();
    let process = world.client(position).expect("clients are never removed");
    process.host.waker.lock().get_or_insert_with(|| waker.clone());
    let clock = process.clock;
    let paused_until = process.paused_until;
    if !process.is_running {
        drop(world);
        client.abort();
        return Poll::Ready(());
    }
    if world.now < paused_until {
        alarm.set(&mut world, paused_until, waker);
        return Poll::Pending;
    }
    drop(world);
    let tick = client.tick();
    tick.link.into_iter().for_each(|link| open_link(shared, position, link));
    let mut world = shared.world.lock();
    if let Some(wake_at) = tick.wake_at {
        let at = clock.simulation_time_at(wake_at).max(world.now + 1);
        alarm.set(&mut world, at, waker);
        return Poll::Pending;
    }
    if let Some(error) = client.check_open().err().filter(quorate::Error::is_halted) {
        let name = world.name(position);
        world.fail(format!("{name} halts: {error}"));
    }
    world.end_client(position);
    Poll::Ready(())
}

fn open_link(shared: &Arc<Simulation>, position: usize, link: Link) {
    let mut world = shared.world.lock();
    let dialed = world.dial(position, &link);
    let process = world.client(position).expect("clients are never removed");
    let name = process.name.clone();
    let access = process.access.clone();
    let active_at = world.now;
    drop(world);
    let Some((connection, server)) = dialed else { return link.fail("the member is down") };
    for (end, link) in [(CLIENT_END, link), (MEMBER_END, server.accept(&name, access))] {
        let mut carrier = LinkCarrier {
            shared: Arc::downgrade(shared),
            socket: SocketId { connection, end },
            link,
            unwritten: Bytes::new(),
            traced: LinkStream::default(),
            active_at,
            alarm: TaskAlarm::default(),
        };
        shared.background.spawn(poll_fn(move |context| carrier.poll(context)));
    }
}

/// Carries the bytes of one end of a link, as [`Link`] requires of a transport.
struct LinkCarrier {
    shared: Weak<Simulation>,
    socket: SocketId,
    link: Link,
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
        let owner = world.socket(self.socket).map(|socket| {
            socket.waker.get_or_insert_with(|| context.waker().clone());
            socket.owner
        });
        let now = world.now;
        let paused_until = owner.map(|owner| world.paused_until(owner));
        drop(world);
        let wake_at = match paused_until {
            Some(until) if now < until => Some(until),
            Some(_) => self.carry(&shared, now, context),
            None => {
                // The connection was reset, or the process is dead and reports nothing.
                self.link.report_closed();
                None
            }
        };
        // Only a link that has caught a panic has no timeout.
        let has_panicked = self.link.idle_timeout().is_zero();
        let mut world = shared.world.lock();
        if has_panicked {
            world.fail("panic in the link of a client".to_owned());
        }
        let Some(at) = wake_at else {
            world.close_socket(self.socket, true);
            return Poll::Ready(());
        };
        self.alarm.set(&mut world, at, context.waker());
        Poll::Pending
    }

    /// Reads and writes as much as possible. Returns when to continue, or `None` at the end.
    fn carry(&mut self, shared: &Simulation, now: u64, context: &mut Context<'_>) -> Option<u64> {
        let arrival = loop {
            if self.unwritten.is_empty()
                && let Poll::Ready(output) = self.link.poll_output(context)
            {
                self.unwritten = output?;
                let frames = self.traced.receive_frames(&self.unwritten);
                shared.world.lock().trace_frames(self.socket, frames);
            }
            if !self.unwritten.is_empty() {
                if shared.world.lock().write_socket(self.socket, &mut self.unwritten) {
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
            let read = shared.world.lock().read_socket(self.socket);
            match read {
                Ok(bytes) if bytes.is_empty() => {
                    self.link.report_closed();
                    return None;
                }
                Ok(bytes) => self.link.receive(&bytes),
                Err(arrival) => break arrival,
            }
            self.active_at = now;
        };
        let idle_at = self.active_at.saturating_add(nanos(self.link.idle_timeout()));
        (now < idle_at).then(|| arrival.min(idle_at))
    }
}

/// Wakes a task at a time that changes often, with few events in the queue.
#[derive(Default)]
struct TaskAlarm {
    /// The times of the events that will wake the task, latest first.
    scheduled: Vec<u64>,
}

impl TaskAlarm {
    /// Wakes the task at `at` or earlier.
    fn set(&mut self, world: &mut World, at: u64, waker: &Waker) {
        self.scheduled.retain(|scheduled| *scheduled > world.now);
        if self.scheduled.last().is_none_or(|next| at < *next) {
            self.scheduled.push(at);
            world.wake_at(at, waker.clone());
        }
    }
}
