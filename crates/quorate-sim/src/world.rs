//! The state of a simulation: members, network, disks, and a queue of future events.

mod clients;
mod fault_injection;
mod history_files;
mod jobs;
pub(crate) mod machines;
pub(crate) mod process;
mod releases;
mod routing;
pub(crate) mod stranger;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

use self::fault_injection::ActiveFault;
use self::machines::{Configure, MAX_MACHINES, running_members};
use crate::backend::{Runtime, Wakeups};
use crate::checker::{Checker, Clocks, MemberEvent};
use crate::client::{SimClient, SimConnection};
use crate::coverage::Coverage;
use crate::failure::Failure;
use crate::faults::{Fault, Faults};
use crate::network::{HeldEnvelope, Network};
use crate::node::SimNode;
use crate::rng::{Seed, SimRng};

use self::stranger::Stranger;
use crate::trace::{Trace, TraceEvent};
use quorate::internals::{Contact, Input, Instant, MachineLimits, ReadStep, SearchMessage, nanos};
use quorate::{Error, NodeId};

/// The number of event loop iterations between two checks of a driver and its mailbox.
const DRIVER_CHECK_INTERVAL: u32 = 16;

/// A future event.
///
/// An event that concerns a member carries the member's index and the generation of its process.
/// The generation lets the simulation ignore events for a process that has ended.
pub(super) enum SimEvent {
    Arrive {
        from: usize,
        to: usize,
        envelope: Bytes,
    },
    ArriveSearch {
        #[cfg_attr(not(test), expect(dead_code, reason = "only scenarios drop messages by link"))]
        from: usize,
        to: usize,
        sender: Contact,
        message: Box<SearchMessage>,
    },
    /// The transport of a member reports that another one is gone.
    Gone {
        witness: usize,
        generation: u64,
        member: NodeId,
        ended_at: Instant,
    },
    Iteration {
        node: usize,
        generation: u64,
    },
    Alarm {
        node: usize,
        generation: u64,
    },
    WriteDone {
        node: usize,
        generation: u64,
    },
    WriteOverdue {
        node: usize,
        generation: u64,
    },
    JobDone {
        node: usize,
        generation: u64,
    },
    ValuesRead {
        node: usize,
        generation: u64,
    },
    Open {
        node: usize,
        generation: u64,
    },
    Wake(Waker),
    BeginFault(Fault, u64),
    EndFault(ActiveFault),
}

/// An event in the queue. Events are ordered by time, and then by the order in which they were
/// scheduled.
struct QueuedEvent {
    at: u64,
    number: u64,
    next: SimEvent,
}

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for QueuedEvent {}

impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for QueuedEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The limits on the work that a member does for its watchers in one step.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchLimits {
    /// The limits on a single read by a watcher, or `None` to use the production limits.
    pub(super) step: Option<ReadStep>,
    /// The maximum number of records, and of watchers, to examine in one round of notifications.
    pub(super) notify_budget: usize,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self { step: None, notify_budget: usize::MAX }
    }
}

/// The state of a simulation. See the module documentation.
pub(super) struct World {
    pub(super) seed: Seed,
    /// The simulation's global time, in nanoseconds.
    pub(super) now: u64,
    scheduled: u64,
    iterations: u32,
    queue: BinaryHeap<Reverse<QueuedEvent>>,
    pub(super) nodes: Vec<SimNode>,
    pub(super) clients: Vec<SimClient>,
    /// The connections of clients of which at least one end is open, by their numbers.
    connections: BTreeMap<u64, SimConnection>,
    last_connection: u64,
    /// The change that the test makes to the configuration of every new machine.
    pub(super) configure: Configure,
    /// Whether the first machines have a backup, from which the cluster starts.
    pub(super) has_backup: bool,
    /// The members whose data the test has destroyed.
    pub(super) lost: BTreeSet<NodeId>,
    /// The latest arrival time of any envelope that was sent while faults were enabled.
    pub(super) delayed_until: u64,
    /// Whether the random faults that end a process are suspended.
    pub(super) suspends_crashes: bool,
    /// Whether the faults have ever included false reports that a member is gone.
    pub(super) had_false_crashes: bool,
    /// Whether a run is still founding its cluster.
    ///
    /// No bit rot is injected during that time, because a damaged member would need an operator if
    /// its cluster never opens.
    pub(super) is_founding: bool,
    /// Whether hellos and progress reports wait on held links like other envelopes.
    ///
    /// If so, probes and answers on held links are lost. Otherwise, all of these bypass the hold.
    pub(super) holds_hellos: bool,
    pub(super) network: Network,
    pub(super) rng: SimRng,
    pub(super) faults: Faults,
    /// Whether random faults occur.
    pub(super) faults_enabled: bool,
    /// Increases when the random faults are replaced. Scheduled faults of earlier generations are
    /// ignored.
    pub(super) fault_generation: u64,
    /// The number of calls of `heal`.
    ///
    /// When a fault that cut links ends, it restores them only if this count has not changed since
    /// the cut.
    pub(super) heal_count: u64,
    /// Whether a script controls the time. Operations then have no latency.
    pub(super) is_manual: bool,
    /// The limits on the work that a member does for its watchers in one step.
    pub(super) watch_limits: WatchLimits,
    pub(super) machine_limits: MachineLimits,
    /// Which reads find their bytes in the page cache: one bit for each read, repeated.
    pub(super) cached_reads: u64,
    /// Envelopes on links that are held, oldest first.
    pub(super) held: Vec<HeldEnvelope>,
    /// Whether a member has received a forged message, in which case members are allowed to halt.
    pub(super) is_byzantine: bool,
    /// The attacker, if there is one.
    pub(super) stranger: Option<Stranger>,
    pub(super) trace: Trace,
    pub(super) coverage: Coverage,
    checkers: Vec<Box<dyn Checker>>,
    failure: Option<Failure>,
    /// The command that repeats the run, for the report of a failure.
    pub(super) replay: Option<String>,
    /// The simulation that owns this world. Handles use it to run the simulation. The builder sets
    /// this field.
    pub(super) runtime: Option<Weak<dyn Runtime>>,
    /// Members that received a request while an event was processed.
    pub(super) wakeups: Arc<Wakeups>,
}

impl World {
    /// Creates a simulation without machines.
    pub(super) fn new(seed: Seed, faults: Faults, configure: Configure) -> Self {
        let mut rng = SimRng::new(seed);
        Self {
            seed,
            now: 0,
            scheduled: 0,
            iterations: 0,
            queue: BinaryHeap::new(),
            network: Network::new(MAX_MACHINES, &faults, rng.fork()),
            trace: Trace::new(),
            rng,
            faults,
            faults_enabled: false,
            fault_generation: 0,
            heal_count: 0,
            coverage: Coverage::default(),
            is_manual: false,
            watch_limits: WatchLimits::default(),
            machine_limits: MachineLimits::default(),
            cached_reads: 0,
            held: Vec::new(),
            is_byzantine: false,
            stranger: None,
            checkers: Vec::new(),
            failure: None,
            replay: None,
            runtime: None,
            wakeups: Arc::default(),
            nodes: Vec::new(),
            clients: Vec::new(),
            connections: BTreeMap::new(),
            last_connection: 0,
            configure,
            has_backup: false,
            lost: BTreeSet::new(),
            delayed_until: 0,
            suspends_crashes: false,
            had_false_crashes: false,
            is_founding: false,
            holds_hellos: true,
        }
    }

    pub(super) fn add_checker(&mut self, checker: Box<dyn Checker>) {
        self.checkers.push(checker);
    }

    pub(super) fn set_watch_limits(&mut self, watch_limits: WatchLimits) {
        self.watch_limits = watch_limits;
        let up = self.nodes.iter().filter_map(SimNode::running);
        for running in up {
            if let Some(step) = watch_limits.step {
                running.api.watches.set_read_step(step);
            }
        }
    }

    /// Passes the running members to the newest checker, as if they had just opened.
    pub(super) fn replay_opened(&mut self) {
        let Some(checker) = self.checkers.last_mut() else { return };
        let up = self.nodes.iter().filter_map(|node| Some((node.id, node.core()?)));
        let clocks = Clocks { true_time: self.now, nodes: &self.nodes, clients: &self.clients };
        let mut results =
            up.map(|(node, core)| checker.on_event(&MemberEvent::Opened { node, core }, clocks));
        let violation = results.find_map(Result::err);
        self.fail_on_violation(0, violation);
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn local_now(&self, position: usize) -> Instant {
        let of_node = self.nodes.get(position).map(|node| node.clock);
        of_node.or_else(|| Some(self.client(position)?.clock)).unwrap_or_default().at(self.now)
    }

    // ---- failure

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Records a violation, which stops the simulation. Only the first violation is kept.
    pub(super) fn fail(&mut self, message: String) {
        if self.failure.is_none() {
            let at = Duration::from_nanos(self.now);
            let events = self.trace.kept_lines();
            let replay = self.replay.clone();
            let history = String::new();
            self.failure = Some(Failure { seed: self.seed, at, message, events, replay, history });
        }
    }

    pub(super) fn notify(
        &mut self,
        position: usize,
        make_event: impl Fn(NodeId, &SimNode) -> Option<MemberEvent<'_>>,
    ) {
        let Some(node) = self.nodes.get(position) else { return };
        let Some(event) = make_event(node.id, node) else { return };
        self.coverage.on_event(self.now, &event);
        let clocks = Clocks { true_time: self.now, nodes: &self.nodes, clients: &self.clients };
        let violation = first_violation(&mut self.checkers, |it| it.on_event(&event, clocks));
        self.fail_on_violation(position, violation);
    }

    /// Passes the driver and mailbox of a member to the checkers from time to time.
    ///
    /// Occasional checks are sufficient, because a leak makes the queues grow only slowly.
    pub(super) fn notify_driver(&mut self, position: usize) {
        self.iterations = self.iterations.wrapping_add(1);
        let Some(node) = self
            .nodes
            .get(position)
            .filter(|_| self.iterations.is_multiple_of(DRIVER_CHECK_INTERVAL))
        else {
            return;
        };
        let Some(running) = node.running() else { return };
        let driver = &running.driver;
        let mailbox = &running.api.mailbox;
        let check_driver =
            |checker: &mut Box<dyn Checker>| checker.check_driver(node.id, driver, mailbox).err();
        let violation = self.checkers.iter_mut().find_map(check_driver);
        self.fail_on_violation(position, violation);
    }

    /// Works like [`notify`](Self::notify), but for an event that does not borrow the machine.
    pub(super) fn notify_of<'a>(
        &mut self,
        position: usize,
        make_event: impl FnOnce(NodeId) -> MemberEvent<'a>,
    ) {
        let Some(event) = self.nodes.get(position).map(|node| make_event(node.id)) else { return };
        self.coverage.on_event(self.now, &event);
        let clocks = Clocks { true_time: self.now, nodes: &self.nodes, clients: &self.clients };
        let violation = first_violation(&mut self.checkers, |it| it.on_event(&event, clocks));
        self.fail_on_violation(position, violation);
    }

    fn fail_on_violation(&mut self, position: usize, violation: Option<String>) {
        if let Some(message) = violation {
            self.fail(format!("{}: {message}", self.name(position)));
        }
    }

    /// Runs the final checks on the remaining state.
    pub(super) fn check_end(&mut self) {
        let members: Vec<_> = running_members(&self.nodes).collect();
        let violation = first_violation(&mut self.checkers, |it| it.end(&members));
        if let Some(message) = violation {
            self.fail(message);
        }
    }

    /// Notifies the checkers that the disk of a member was damaged on purpose.
    pub(super) fn notify_damaged(&mut self, position: usize) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.is_damaged = true;
        node.may_fail_reads = true;
        for checker in &mut self.checkers {
            checker.on_disk_damaged(node.id);
        }
    }

    /// Notifies the checkers that the disk of a member was replaced on purpose.
    pub(super) fn notify_replaced(&mut self, position: usize) {
        let Some(node) = self.nodes.get(position).map(|node| node.id) else { return };
        for checker in &mut self.checkers {
            checker.on_disk_replaced(node);
        }
    }

    /// Notifies the checkers that a member halts because it was removed or has lost its data.
    pub(super) fn notify_retired(&mut self, position: usize, error: &Error) {
        let Some(node) = self.nodes.get(position).map(|node| node.id) else { return };
        let violation = first_violation(&mut self.checkers, |it| it.on_retired(node, error));
        self.fail_on_violation(position, violation);
    }

    #[cfg(test)]
    pub(super) fn remove_checkers(&mut self, names: &[&str]) {
        self.checkers.retain(|checker| !names.contains(&checker.name()));
    }

    /// Removes all checkers, and allows members to halt.
    pub(super) fn allow_byzantine(&mut self) {
        self.is_byzantine = true;
        self.checkers.clear();
    }

    // ---- time

    /// Returns a random latency in `from..to`, or zero if a script controls the time.
    pub(super) fn draw_latency(&mut self, from: Duration, to: Duration) -> Duration {
        if self.is_manual { Duration::ZERO } else { self.rng.duration(from, to) }
    }

    pub(super) fn schedule(&mut self, after: Duration, next: SimEvent) {
        self.schedule_at(self.now.saturating_add(nanos(after)), next);
    }

    pub(super) fn schedule_at(&mut self, at: u64, next: SimEvent) {
        self.scheduled += 1;
        self.queue.push(Reverse(QueuedEvent { at, number: self.scheduled, next }));
    }

    pub(super) fn wake_at(&mut self, at: u64, waker: Waker) {
        self.schedule_at(at, SimEvent::Wake(waker));
    }

    /// Drops the envelopes that are on their way from one machine to another.
    #[cfg(test)]
    pub(super) fn drop_envelopes(&mut self, sender: usize, receiver: usize) {
        let is_on_link = |event: &SimEvent| match *event {
            SimEvent::Arrive { from, to, .. } | SimEvent::ArriveSearch { from, to, .. } => {
                (from, to) == (sender, receiver)
            }
            _ => false,
        };
        self.queue.retain(|Reverse(scheduled)| !is_on_link(&scheduled.next));
    }

    /// Returns the time of the next event.
    pub(super) fn next_at(&self) -> Option<u64> {
        self.queue.peek().map(|Reverse(scheduled)| scheduled.at)
    }

    /// Advances the time to the next event and processes it. Returns false if there is none.
    pub(super) fn step(&mut self) -> bool {
        let Some(Reverse(scheduled)) = self.queue.pop() else { return false };
        self.now = self.now.max(scheduled.at);
        match scheduled.next {
            SimEvent::Arrive { from, to, envelope } => {
                self.deliver_from_member(from, to, envelope);
            }
            SimEvent::ArriveSearch { to, sender, message, .. } => {
                self.deliver_search(sender, to, message);
            }
            SimEvent::Gone { witness, generation, member, ended_at } => {
                if self.is_current_generation(witness, generation) {
                    self.deliver_hint(witness, Input::Gone { member, ended_at });
                }
            }
            SimEvent::Iteration { node, generation } => self.on_iteration_due(node, generation),
            SimEvent::Alarm { node, generation } => self.on_alarm(node, generation),
            SimEvent::WriteDone { node, generation } => self.on_write_done(node, generation),
            SimEvent::WriteOverdue { node, generation } => self.on_write_overdue(node, generation),
            SimEvent::JobDone { node, generation } => self.on_job_done(node, generation),
            SimEvent::ValuesRead { node, generation } => self.on_values_read(node, generation),
            SimEvent::Open { node, generation } => {
                if self.is_current_generation(node, generation) {
                    self.open(node);
                }
            }
            SimEvent::Wake(waker) => waker.wake(),
            SimEvent::BeginFault(fault, fault_generation) => {
                self.begin_fault(fault, fault_generation);
            }
            SimEvent::EndFault(active) => self.end_fault(active),
        }
        for position in self.wakeups.take() {
            self.schedule_iteration(position);
        }
        true
    }

    /// Advances the time without processing an event.
    pub(super) fn advance_to(&mut self, at: u64) {
        self.now = self.now.max(at);
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.nodes.iter().filter_map(SimNode::running).any(|running| running.is_disk_full)
    }

    pub(super) fn is_current_generation(&self, position: usize, generation: u64) -> bool {
        self.nodes.get(position).is_some_and(|node| node.generation == generation)
    }

    pub(super) fn name(&self, position: usize) -> String {
        let of_node = self.nodes.get(position).map(|node| &*node.name);
        of_node.or_else(|| Some(&*self.client(position)?.name)).unwrap_or("?").to_owned()
    }

    pub(super) fn add(&mut self, event: TraceEvent) {
        self.trace.add(self.now, event);
    }

    // ---- event loops

    /// Schedules an event loop iteration after a short delay, during which more inputs may arrive.
    pub(super) fn schedule_iteration(&mut self, position: usize) {
        let gap = self.draw_latency(Duration::ZERO, Duration::from_micros(10));
        let at = self.now + nanos(gap);
        self.schedule_iteration_at(position, at);
    }

    pub(super) fn schedule_iteration_at(&mut self, position: usize, at: u64) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        if node.iteration_at.is_none_or(|scheduled| at < scheduled) {
            node.iteration_at = Some(at);
            let generation = node.generation;
            self.schedule_at(at, SimEvent::Iteration { node: position, generation });
        }
    }

    /// Schedules an event loop iteration for the time `at`. A later call replaces this time.
    pub(super) fn set_alarm(&mut self, position: usize, at: u64) {
        let Some(node) = self.nodes.get_mut(position) else { return };
        node.wake_at = at;
        if node.alarm.is_none_or(|scheduled| at < scheduled) {
            node.alarm = Some(at);
            let generation = node.generation;
            self.schedule_at(at, SimEvent::Alarm { node: position, generation });
        }
    }

    fn on_alarm(&mut self, position: usize, generation: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        if node.generation != generation || node.alarm != Some(now) {
            return;
        }
        node.alarm = None;
        let at = node.wake_at;
        if now < at {
            self.set_alarm(position, at);
        } else {
            self.schedule_iteration_at(position, now);
        }
    }

    fn on_iteration_due(&mut self, position: usize, generation: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(position) else { return };
        if node.generation != generation || node.iteration_at != Some(now) {
            return;
        }
        node.iteration_at = None;
        if now < node.paused_until {
            let at = node.paused_until;
            return self.schedule_iteration_at(position, at);
        }
        self.run_iteration(position);
    }
}

/// Returns the first violation that a checker finds, with the name of the checker.
fn first_violation(
    checkers: &mut [Box<dyn Checker>],
    check: impl Fn(&mut dyn Checker) -> Result<(), String>,
) -> Option<String> {
    let named = |checker: &dyn Checker, message: String| format!("{}: {message}", checker.name());
    checkers
        .iter_mut()
        .find_map(|checker| check(&mut **checker).err().map(|message| named(&**checker, message)))
}
