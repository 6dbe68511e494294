//! The state of a simulation: machines, clients, the network, and a queue of future events.
//!
//! | component | state |
//! |---|---|
//! | [`Context`] | the time, the future events, the rng, the event log and the failure |
//! | [`Machines`] | the members with their disks and clocks, and when their event loops run |
//! | [`Clients`] | the processes of clients |
//! | [`Connections`] | the byte streams between clients and members |
//! | [`Network`] | the links between machines |
//! | [`Checkers`] | what the checkers have observed |
//! | [`FaultState`] | which random faults can occur |
//!
//! Each component owns its state. Work that spans several components has a handler, which borrows
//! only the components that it needs:
//!
//! | handler | task |
//! |---|---|
//! | [`OpenHandler`] | starts the process of a member |
//! | [`StopHandler`] | halts or kills the process of a member |
//! | [`LogHandler`] | writes the log |
//! | [`JobHandler`] | runs the jobs of the snapshot worker |
//! | [`ValueHandler`] | reads values from history files |
//! | [`SendHandler`] | puts the messages of a member on the network |
//! | [`DeliveryHandler`] | passes a message that has arrived to its receiver |
//! | [`ConnectionHandler`] | writes to the connections of clients, and closes them |
//! | [`CheckHandler`] | passes the events of a member to the checkers |
//! | [`FaultHandler`] | begins and ends faults |
//!
//! [`World`] takes the next event from the queue, and passes it to a component or a handler.
//!
//! A seed reproduces a recorded run only as long as the code draws all random numbers and schedules
//! all events in the same order. This includes random numbers that are drawn but not used.

mod checkers;
mod clients;
pub(crate) mod connections;
mod context;
mod delivery;
mod disk_faults;
pub mod events;
mod fault_injection;
mod fault_state;
mod jobs;
mod link_faults;
mod log_writes;
pub(crate) mod machines;
mod open;
mod routing;
pub mod stop;
#[cfg(feature = "selftest")]
pub mod stranger;
mod value_reads;

use std::mem::take;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use self::checkers::{CheckHandler, Checkers};
use self::clients::Clients;
use self::connections::{ConnectionHandler, Connections};
use self::context::Context;
use self::delivery::DeliveryHandler;
use self::events::{ProcessEvent, SimEvent};
use self::fault_injection::FaultHandler;
use self::fault_state::FaultState;
use self::jobs::JobHandler;
use self::log_writes::LogHandler;
use self::machines::{Configure, MAX_MACHINES, Machines};
use self::open::OpenHandler;
use self::routing::SendHandler;
use self::stop::{InterruptedIo, StopHandler};
use self::value_reads::ValueHandler;
use crate::backend::{Runtime, Wakeups};
use crate::disk::MemoryDisk;
use crate::faults::Faults;
use crate::network::Network;
use crate::node::RunningProcess;
use crate::rng::Seed;
use crate::trace::TraceEvent;
use quorate::internals::{Instant, MachineLimits, NotifyBudget, ReadStep};
use quorate::{Access, Result};

/// The number of records that one GC step examines. The number is small, so that GC usually takes
/// several steps.
const GC_STEP_RECORDS: usize = 4;

/// The time between two GC steps.
const GC_STEP_INTERVAL: Range<Duration> = Duration::from_micros(100)..Duration::from_millis(5);

/// The state of a simulation. See the module documentation.
pub struct World {
    pub cx: Context,
    pub machines: Machines,
    pub clients: Clients,
    pub connections: Connections,
    pub network: Network,
    pub checkers: Checkers,
    pub(super) faults: FaultState,
    /// The attacker, if there is one.
    #[cfg(feature = "selftest")]
    pub stranger: Option<stranger::Stranger>,
    pub(super) settings: ProcessSettings,
    /// The simulation that owns this world. Handles use it to run the simulation. The builder sets
    /// this field.
    pub(super) runtime: Option<Weak<dyn Runtime>>,
    /// Members that received a request while an event was processed.
    wakeups: Arc<Wakeups>,
}

/// The settings of all members that [`Config`](quorate::Config) does not offer.
#[derive(Default)]
pub(super) struct ProcessSettings {
    pub(super) watch_limits: WatchLimits,
    pub(super) machine_limits: MachineLimits,
    /// A bit pattern that selects which reads hit the page cache. Each read uses the next bit, and
    /// the pattern repeats.
    pub(super) cached_reads: u64,
}

/// The limits on the work that a member does for its watchers in one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchLimits {
    /// The limits on a single read by a watcher, or `None` to use the production limits.
    pub(super) step: Option<ReadStep>,
    /// The maximum number of records, and the maximum number of watchers, that one round of
    /// notifications examines.
    pub(super) notify_budget: usize,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self { step: None, notify_budget: usize::MAX }
    }
}

impl World {
    /// Creates a simulation without machines.
    pub(super) fn new(seed: Seed, faults: Faults, configure: Configure) -> Self {
        let mut cx = Context::new(seed);
        let network = Network::new(MAX_MACHINES, &faults, cx.rng.fork());
        Self {
            cx,
            machines: Machines::new(configure),
            clients: Clients::default(),
            connections: Connections::default(),
            network,
            checkers: Checkers::default(),
            faults: FaultState::new(faults),
            #[cfg(feature = "selftest")]
            stranger: None,
            settings: ProcessSettings::default(),
            runtime: None,
            wakeups: Arc::default(),
        }
    }

    // ---- events

    /// Advances the time to the next event and processes it. Returns false if there is none.
    pub(super) fn step(&mut self) -> bool {
        let Some(event) = self.cx.next_event() else { return false };
        match event {
            SimEvent::Arrive { from, to, envelope } => {
                self.deliveries().deliver_from_member(from, to, envelope);
            }
            SimEvent::ArriveSearch { to, sender, message, .. } => {
                self.deliveries().deliver_search(sender, to, message);
            }
            SimEvent::Process { position, generation, event } => {
                if self.machines.is_current_generation(position, generation) {
                    self.on_process_event(position, event);
                }
            }
            SimEvent::Wake(waker) => waker.wake(),
            SimEvent::BeginFault { fault, generation } => self.injector().begin(fault, generation),
            SimEvent::EndFault(active) => self.injector().end(active),
        }

        for position in self.wakeups.take() {
            self.schedule_iteration(position);
        }
        true
    }

    fn on_process_event(&mut self, position: usize, event: ProcessEvent) {
        match event {
            ProcessEvent::Open => self.opener().open(position),
            ProcessEvent::Iteration => {
                if self.machines.take_due_iteration(&mut self.cx, position) {
                    self.run_iteration(position);
                }
            }
            ProcessEvent::Alarm => self.machines.on_alarm(&mut self.cx, position),
            ProcessEvent::WriteDone => {
                if let Err(error) = self.logs().on_write_done(position) {
                    self.stopper().halt(position, error);
                }
            }
            ProcessEvent::WriteOverdue => self.logs().on_write_overdue(position),
            ProcessEvent::JobDone => self.on_job_done(position),
            ProcessEvent::ValuesRead => self.values().on_read_done(position),
            ProcessEvent::Gone { member, ended_at } => {
                self.deliveries().deliver_gone(position, member, ended_at);
            }
        }
    }

    /// Runs the event loop of a member once, and starts the I/O that the member requests.
    fn run_iteration(&mut self, position: usize) {
        let node = &mut self.machines[position];
        let clock = node.clock;
        let now = clock.at(self.cx.now);
        let wall_time = clock.wall_time(self.cx.now);
        let Some(running) = node.running_mut() else { return };
        let RunningProcess { driver, backend, queues, .. } = running;
        let backend = Arc::clone(backend);
        backend.set_iteration_time(now);
        let execute = |output| queues.execute(output);
        let result = driver.run_once(|| now, || wall_time, &backend.mailbox, execute);
        let responses = match result {
            Ok(responses) => responses,
            Err(error) => {
                self.stopper().halt(position, error);
                return;
            }
        };
        backend.publish(&driver.core);
        let sends = take(&mut queues.sends);
        let searches = take(&mut queues.searches);

        // Notify the checkers before garbage collection, so that they see every version of each
        // key.
        let term = driver.core.term().get();
        let applied = driver.core.machine().applied().0.get();
        if take(&mut running.has_new_directory) {
            self.jobs().on_member_created(position);
        }
        self.cx.record(TraceEvent::Iterated { node: position, term, applied });
        self.checks().notify_iterated(position);
        if responses.has_corruption() {
            self.values().check_loss(position);
        }

        let Some(running) = self.machines.running_mut(position) else { return };
        let core = &running.driver.core;
        let has_unapplied = core.has_unapplied() && !core.inspector().is_entry_waiting();
        let has_more_garbage = running.driver.collect_garbage(GC_STEP_RECORDS);
        let mut wake_at = clock.simulation_time_at(running.driver.wake_at());

        for send in sends {
            self.sender().send(position, send);
        }
        for search in searches {
            self.sender().send_search(position, &search);
        }
        responses.send(&backend.mailbox);
        let limit = self.settings.watch_limits.notify_budget;
        let budget = NotifyBudget { records: limit, watchers: limit };
        let has_more_notifications = backend.watches.advance(now, budget, true);
        if has_more_notifications || has_unapplied {
            self.schedule_iteration(position);
        }

        self.logs().start_writing(position);
        self.jobs().start_next(position);
        self.values().start_reads(position);
        self.checkers.check_driver(&mut self.cx, &self.machines[position]);

        if has_more_garbage {
            let Range { start, end } = GC_STEP_INTERVAL;
            let pause = if self.cx.is_manual { end } else { self.cx.rng.duration(start, end) };
            wake_at = wake_at.min(self.cx.after(pause));
        }
        let wake_at = wake_at.max(self.cx.now + 1);
        self.machines.set_alarm(&mut self.cx, position, wake_at);
    }

    /// Runs a snapshot job when its scheduled completion time arrives. Postpones the job if the
    /// process is paused or the disk is stalled. The process may also crash during the job.
    fn on_job_done(&mut self, position: usize) {
        let blocked_until = self.machines[position].blocked_until();
        if self.cx.now < blocked_until {
            self.machines.schedule_at(&mut self.cx, position, blocked_until, ProcessEvent::JobDone);
        } else if let Some(crash) = self.jobs().draw_crash(position) {
            self.stopper().stop(position, InterruptedIo::Job(crash.disk_ops), crash.power);
            self.machines.open_later(&mut self.cx, position);
        } else {
            self.run_snapshot_job(position);
        }
    }

    /// Runs the oldest snapshot job of a member now. The member halts if the job fails.
    pub fn run_snapshot_job(&mut self, position: usize) {
        if let Err(error) = self.jobs().run_oldest(position) {
            self.stopper().halt(position, error);
        }
    }

    /// Schedules an event loop iteration. See [`Machines::schedule_iteration`].
    pub fn schedule_iteration(&mut self, position: usize) {
        self.machines.schedule_iteration(&mut self.cx, position);
    }

    // ---- members and clients

    /// Starts a replica with an empty disk on the machine `name`, adding that machine if necessary.
    pub(super) fn join(&mut self, name: &str, address: &str) -> Result<()> {
        let config = self.machines.new_config(name, address)?;
        let position = match self.machines.iter().position(|node| node.name == name) {
            Some(position) => {
                self.stopper().replace_disk(position, MemoryDisk::new());
                self.machines[position].set_config(config);
                self.machines[position].addresses = vec![address.to_owned()];
                position
            }
            None => self.machines.add(&mut self.cx, config, address.to_owned())?,
        };
        self.machines.start_if_down(&mut self.cx, position);
        Ok(())
    }

    /// Adds the process of a client, and returns its position.
    pub(super) fn add_client(&mut self, name: &str, access: Access) -> usize {
        let runtime = self.runtime.clone().expect("the builder sets the runtime first");
        let position = self.clients.add(&mut self.cx, runtime, name, access);
        self.injector().draw_clock_rate(position);
        position
    }

    /// Sets the limits for watchers, also on the members that are running.
    #[cfg(feature = "selftest")]
    pub(super) fn set_watch_limits(&mut self, limits: WatchLimits) {
        self.settings.watch_limits = limits;
        let Some(step) = limits.step else { return };
        for running in self.machines.iter().filter_map(crate::node::SimNode::running) {
            running.backend.watches.set_read_step(step);
        }
    }

    /// Records that the disk of a member was corrupted on purpose, and notifies the checkers.
    pub fn notify_corrupt(&mut self, position: usize) {
        self.checkers.on_disk_corrupt(&mut self.machines[position]);
    }

    /// Returns the current reading of a member's or a client's own clock.
    pub(super) fn local_now(&self, position: usize) -> Instant {
        let clock = match self.machines.get(position) {
            Some(node) => node.clock,
            None => self.clients.get(position).map_or_default(|client| client.clock),
        };
        clock.at(self.cx.now)
    }

    /// Returns the time at which the pause of a member or a client ends.
    pub(super) fn paused_until(&self, position: usize) -> u64 {
        match self.machines.get(position) {
            Some(node) => node.paused_until,
            None => self.clients.get(position).map_or(0, |client| client.paused_until),
        }
    }

    /// Returns whether all pauses and stalls have ended.
    pub(super) fn is_unblocked(&self) -> bool {
        self.machines.iter().all(|node| node.blocked_until() <= self.cx.now)
            && self.clients.as_slice().iter().all(|client| client.paused_until <= self.cx.now)
    }

    /// Returns whether no process is down, paused or stalled, and the members have converged.
    pub fn is_settled(&self) -> bool {
        !self.machines.is_any_down() && self.is_unblocked() && self.machines.have_converged()
    }

    // ---- handlers

    pub(super) fn opener(&mut self) -> OpenHandler<'_> {
        let Self { cx, machines, clients, checkers, faults, settings, runtime, wakeups, .. } = self;
        let runtime = runtime.as_ref().expect("the builder sets the runtime first");
        OpenHandler { cx, machines, clients, checkers, faults, settings, runtime, wakeups }
    }

    pub fn stopper(&mut self) -> StopHandler<'_> {
        let Self { cx, machines, clients, connections, network, checkers, faults, .. } = self;
        StopHandler { cx, machines, clients, connections, network, checkers, faults }
    }

    pub(super) fn logs(&mut self) -> LogHandler<'_> {
        let Self { cx, machines, clients, checkers, .. } = self;
        LogHandler { cx, machines, clients, checkers }
    }

    fn jobs(&mut self) -> JobHandler<'_> {
        let Self { cx, machines, clients, checkers, faults, .. } = self;
        JobHandler { cx, machines, clients, checkers, faults }
    }

    fn values(&mut self) -> ValueHandler<'_> {
        let Self { cx, machines, faults, .. } = self;
        ValueHandler { cx, machines, faults }
    }

    fn sender(&mut self) -> SendHandler<'_> {
        SendHandler {
            cx: &mut self.cx,
            machines: &mut self.machines,
            network: &mut self.network,
            checkers: &mut self.checkers,
            faults: &mut self.faults,
            #[cfg(feature = "selftest")]
            stranger: self.stranger.as_mut(),
        }
    }

    pub fn deliveries(&mut self) -> DeliveryHandler<'_> {
        let Self { cx, machines, .. } = self;
        DeliveryHandler { cx, machines }
    }

    pub(super) fn sockets(&mut self) -> ConnectionHandler<'_> {
        let Self { cx, connections, network, faults, .. } = self;
        ConnectionHandler { cx, connections, network, faults }
    }

    pub fn checks(&mut self) -> CheckHandler<'_> {
        let Self { cx, machines, clients, checkers, .. } = self;
        CheckHandler { cx, machines, clients, checkers }
    }

    pub(super) fn injector(&mut self) -> FaultHandler<'_> {
        FaultHandler { world: self }
    }
}
