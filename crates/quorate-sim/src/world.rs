//! The state of a simulation: members, network, disks, and a queue of future events.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

use super::failure::Failure;
use super::fault_injection::Undo;
use super::faults::{Fault, Faults};
use super::machines::{Configure, MAX_MACHINES, running_members};
use super::network::{HeldEnvelope, Network};
use super::node::Node;
use super::node_api::{Runtime, Wakeups};
use super::rare_paths::RarePathCounter;
use super::rng::{Seed, SimRng};
use super::seen::{Checker, Clocks, MemberEvent};

use super::stranger::Stranger;
use super::trace::{Event, Trace};
use quorate::internals::{Instant, LogWrite, MAX_CHANGES, ReadStep, nanos};
use quorate::{Error, Incarnation, NodeId};

/// The checkers inspect a driver and its mailbox once in this many event loop iterations.
const HOST_ONE_IN: u32 = 16;

/// A future event.
///
/// An event of a member contains the index of the member, and the life (the number of the run of
/// its process) to which the event belongs.
pub(super) enum Next {
    Arrive { from: usize, to: usize, envelope: Bytes },
    Turn { node: usize, life: u64 },
    Alarm { node: usize, life: u64 },
    Written { node: usize, life: u64 },
    Overdue { node: usize, life: u64 },
    Worked { node: usize, life: u64 },
    Open { node: usize, life: u64 },
    Wake(Waker),
    Begin(Fault, u64),
    End(Undo),
}

/// An event in the queue. Events are ordered by time, and then by the order of their planning.
struct Planned {
    at: u64,
    number: u64,
    next: Next,
}

impl PartialEq for Planned {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for Planned {}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Planned {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// How much work members do for watchers at a time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    /// The limits of one read of a watcher, or `None` for the limits of production.
    pub(super) step: Option<ReadStep>,
    /// The maximum number of records, and of watchers, to examine in an iteration to notify them.
    pub(super) rings: usize,
}

impl Default for Pace {
    fn default() -> Self {
        Self { step: None, rings: usize::MAX }
    }
}

/// The state of a simulation. See the module documentation.
pub(super) struct World {
    pub(super) seed: Seed,
    /// True time, in nanoseconds.
    pub(super) now: u64,
    planned: u64,
    turns: u32,
    queue: BinaryHeap<Reverse<Planned>>,
    pub(super) nodes: Vec<Node>,
    /// The change that the test makes to the configuration of every new machine.
    pub(super) configure: Configure,
    /// The members whose data the test has destroyed.
    pub(super) lost: BTreeSet<NodeId>,
    /// The time at which the last envelope arrives that was sent during the faults.
    pub(super) delayed_until: u64,
    /// Whether the random faults that end a process are suspended.
    pub(super) keeps_processes: bool,
    /// Whether hellos and progress reports wait on held links like other envelopes.
    pub(super) holds_hellos: bool,
    pub(super) network: Network,
    pub(super) rng: SimRng,
    pub(super) faults: Faults,
    /// Whether random faults occur.
    pub(super) unruly: bool,
    /// Increases when the random faults are replaced. Faults that were planned before do not occur.
    pub(super) wave: u64,
    /// How often all faults were healed.
    pub(super) healed: u64,
    /// Whether a script controls the time. Operations then take no time by themselves.
    pub(super) by_hand: bool,
    /// How much work members do for watchers at a time.
    pub(super) pace: Pace,
    /// The number of changes that one log entry makes to the store.
    pub(super) max_changes: usize,
    /// Envelopes on links that are held, oldest first.
    pub(super) held: Vec<HeldEnvelope>,
    /// Whether members may halt, because one of them received a forged message.
    pub(super) is_distrusted: bool,
    /// The attacker, if there is one.
    pub(super) stranger: Option<Stranger>,
    pub(super) trace: Trace,
    pub(super) rare_paths: RarePathCounter,
    checkers: Vec<Box<dyn Checker>>,
    failure: Option<Failure>,
    /// The command that repeats the run, for the report of a failure.
    pub(super) replay: Option<String>,
    /// The owner of this value, through which handles run the simulation. The builder sets it.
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
            planned: 0,
            turns: 0,
            queue: BinaryHeap::new(),
            network: Network::new(MAX_MACHINES, &faults, rng.fork()),
            trace: Trace::new(),
            rng,
            faults,
            unruly: false,
            wave: 0,
            healed: 0,
            rare_paths: RarePathCounter::default(),
            by_hand: false,
            pace: Pace::default(),
            max_changes: MAX_CHANGES,
            held: Vec::new(),
            is_distrusted: false,
            stranger: None,
            checkers: Vec::new(),
            failure: None,
            replay: None,
            runtime: None,
            wakeups: Arc::default(),
            nodes: Vec::new(),
            configure,
            lost: BTreeSet::new(),
            delayed_until: 0,
            keeps_processes: false,
            holds_hellos: true,
        }
    }

    pub(super) fn add_checker(&mut self, checker: Box<dyn Checker>) {
        self.checkers.push(checker);
    }

    pub(super) fn set_pace(&mut self, pace: Pace) {
        self.pace = pace;
        let up = self.nodes.iter().filter_map(Node::running);
        for running in up {
            if let Some(step) = pace.step {
                running.port.watches.set_read_step(step);
            }
        }
    }

    /// Shows the running members to the newest checker, as if they had just opened.
    pub(super) fn meet_members(&mut self) {
        let Some(checker) = self.checkers.last_mut() else { return };
        let up = self.nodes.iter().filter_map(|node| Some((node.id, node.replica()?)));
        let clocks = Clocks { truth: self.now, nodes: &self.nodes };
        let mut met =
            up.map(|(node, replica)| checker.see(&MemberEvent::Opened { node, replica }, clocks));
        let violation = met.find_map(Result::err);
        self.report(0, violation);
    }

    pub(super) fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn local_now(&self, node: usize) -> Instant {
        self.nodes.get(node).map_or(Instant::default(), |node| node.clock.at(self.now))
    }

    // ---- failure

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Records a violation, which stops the simulation. Only the first one is kept.
    pub(super) fn fail(&mut self, what: String) {
        if self.failure.is_none() {
            let at = Duration::from_nanos(self.now);
            let events = self.trace.story();
            let replay = self.replay.clone();
            let history = String::new();
            self.failure = Some(Failure { seed: self.seed, at, what, events, replay, history });
        }
    }

    pub(super) fn show(
        &mut self,
        place: usize,
        see: impl Fn(NodeId, &Node) -> Option<MemberEvent<'_>>,
    ) {
        let Some(node) = self.nodes.get(place) else { return };
        let Some(seen) = see(node.id, node) else { return };
        self.rare_paths.see(self.now, &seen);
        let clocks = Clocks { truth: self.now, nodes: &self.nodes };
        let violation = first_violation(&mut self.checkers, |it| it.see(&seen, clocks));
        self.report(place, violation);
    }

    /// Shows the driver and mailbox of a member to the checkers from time to time.
    ///
    /// This is sufficient, because a leak makes them grow slowly.
    pub(super) fn show_host(&mut self, place: usize) {
        self.turns = self.turns.wrapping_add(1);
        let Some(node) = self.nodes.get(place).filter(|_| self.turns.is_multiple_of(HOST_ONE_IN))
        else {
            return;
        };
        let Some(running) = node.running() else { return };
        let (driver, mailbox) = (&running.driver, &running.port.mailbox);
        let looks = |checker: &mut Box<dyn Checker>| checker.host(node.id, driver, mailbox).err();
        let violation = self.checkers.iter_mut().find_map(looks);
        self.report(place, violation);
    }

    pub(super) fn show_durable(&mut self, place: usize, batch: &[LogWrite]) {
        let Some(node) = self.nodes.get(place).map(|node| node.id) else { return };
        let seen = MemberEvent::Durable { node, batch };
        self.rare_paths.see(self.now, &seen);
        let clocks = Clocks { truth: self.now, nodes: &self.nodes };
        let violation = first_violation(&mut self.checkers, |it| it.see(&seen, clocks));
        self.report(place, violation);
    }

    fn report(&mut self, place: usize, violation: Option<String>) {
        if let Some(what) = violation {
            self.fail(format!("{}: {what}", self.name(place)));
        }
    }

    /// Runs the final checks on the remaining state.
    pub(super) fn check_end(&mut self) {
        let members: Vec<_> = running_members(&self.nodes).collect();
        let violation = first_violation(&mut self.checkers, |it| it.end(&members));
        if let Some(what) = violation {
            self.fail(what);
        }
    }

    /// Tells the checkers that the disk of a member was damaged on purpose.
    pub(super) fn tell_damaged(&mut self, place: usize) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        node.rotten = true;
        for checker in &mut self.checkers {
            checker.damaged(node.id);
        }
    }

    /// Tells the checkers that the disk of a member was replaced on purpose.
    pub(super) fn tell_replaced(&mut self, place: usize) {
        let Some(node) = self.nodes.get(place).map(|node| node.id) else { return };
        for checker in &mut self.checkers {
            checker.replaced(node);
        }
    }

    /// Shows the checkers that a member halts because it was removed or has lost its data.
    pub(super) fn show_retired(&mut self, place: usize, error: &Error) {
        let Some(node) = self.nodes.get(place).map(|node| node.id) else { return };
        let violation = first_violation(&mut self.checkers, |it| it.retired(node, error));
        self.report(place, violation);
    }

    /// Ends all checks, and allows members to halt.
    pub(super) fn distrust(&mut self) {
        self.is_distrusted = true;
        self.checkers.clear();
    }

    // ---- time

    /// Draws the duration of an operation: at least `from`, less than `to`. Zero in a script.
    pub(super) fn pace(&mut self, from: Duration, to: Duration) -> Duration {
        if self.by_hand { Duration::ZERO } else { self.rng.span(from, to) }
    }

    pub(super) fn plan(&mut self, after: Duration, next: Next) {
        self.plan_at(self.now.saturating_add(nanos(after)), next);
    }

    pub(super) fn plan_at(&mut self, at: u64, next: Next) {
        self.planned += 1;
        self.queue.push(Reverse(Planned { at, number: self.planned, next }));
    }

    pub(super) fn wake_at(&mut self, at: u64, waker: Waker) {
        self.plan_at(at, Next::Wake(waker));
    }

    /// Drops the envelopes that are on their way from one machine to another.
    #[cfg(test)]
    pub(super) fn drop_envelopes(&mut self, sender: usize, receiver: usize) {
        let is_on_link = |next: &Next| matches!(*next, Next::Arrive { from, to, .. } if (from, to) == (sender, receiver));
        self.queue.retain(|Reverse(planned)| !is_on_link(&planned.next));
    }

    /// Returns the time of the next event.
    pub(super) fn next_at(&self) -> Option<u64> {
        self.queue.peek().map(|Reverse(planned)| planned.at)
    }

    /// Advances the time to the next event and processes it. Returns false if there is none.
    pub(super) fn step(&mut self) -> bool {
        let Some(Reverse(planned)) = self.queue.pop() else { return false };
        self.now = self.now.max(planned.at);
        match planned.next {
            Next::Arrive { from, to, envelope } => {
                self.arrive(from, to, envelope);
            }
            Next::Turn { node, life } => self.turn_of(node, life),
            Next::Alarm { node, life } => self.alarm(node, life),
            Next::Written { node, life } => self.written(node, life),
            Next::Overdue { node, life } => self.overdue(node, life),
            Next::Worked { node, life } => self.worked(node, life),
            Next::Open { node, life } => {
                if self.is_life(node, life) {
                    self.open(node);
                }
            }
            Next::Wake(waker) => waker.wake(),
            Next::Begin(fault, wave) => self.begin(fault, wave),
            Next::End(undo) => self.undo(undo),
        }
        for place in self.wakeups.take() {
            self.turn_soon(place);
        }
        true
    }

    /// Advances the time without processing an event.
    pub(super) fn pass_until(&mut self, at: u64) {
        self.now = self.now.max(at);
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.nodes.iter().filter_map(Node::running).any(|running| running.full)
    }

    pub(super) fn is_life(&self, place: usize, life: u64) -> bool {
        self.nodes.get(place).is_some_and(|node| node.life == life)
    }

    pub(super) fn name(&self, place: usize) -> String {
        self.nodes.get(place).map_or_else(|| "?".to_owned(), |node| node.name.clone())
    }

    pub(super) fn add(&mut self, event: Event) {
        self.trace.add(self.now, event);
    }

    /// Returns an incarnation that no other data directory has.
    pub(super) fn incarnation(&mut self) -> Incarnation {
        Incarnation::new(self.rng.number() | 1)
    }

    // ---- event loops

    /// Plans an iteration of the event loop after a short delay, in which more inputs may arrive.
    pub(super) fn turn_soon(&mut self, place: usize) {
        let gap = self.pace(Duration::ZERO, Duration::from_micros(10));
        let at = self.now + nanos(gap);
        self.turn_at(place, at);
    }

    pub(super) fn turn_at(&mut self, place: usize, at: u64) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        if node.turn_at.is_none_or(|planned| at < planned) {
            node.turn_at = Some(at);
            let life = node.life;
            self.plan_at(at, Next::Turn { node: place, life });
        }
    }

    /// Plans an iteration of the event loop, unless an earlier one requests another time.
    pub(super) fn wake_turn_at(&mut self, place: usize, at: u64) {
        let Some(node) = self.nodes.get_mut(place) else { return };
        node.wake_at = at;
        if node.alarm.is_none_or(|planned| at < planned) {
            node.alarm = Some(at);
            let life = node.life;
            self.plan_at(at, Next::Alarm { node: place, life });
        }
    }

    fn alarm(&mut self, place: usize, life: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        if node.life != life || node.alarm != Some(now) {
            return;
        }
        node.alarm = None;
        let at = node.wake_at;
        if now < at { self.wake_turn_at(place, at) } else { self.turn_at(place, now) }
    }

    fn turn_of(&mut self, place: usize, life: u64) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(place) else { return };
        if node.life != life || node.turn_at != Some(now) {
            return;
        }
        node.turn_at = None;
        if now < node.paused_until {
            let at = node.paused_until;
            return self.turn_at(place, at);
        }
        self.turn(place);
    }
}

/// Returns the first violation that a checker finds, with the name of the checker.
fn first_violation(
    checkers: &mut [Box<dyn Checker>],
    check: impl Fn(&mut dyn Checker) -> Result<(), String>,
) -> Option<String> {
    let named = |checker: &dyn Checker, what: String| format!("{}: {what}", checker.name());
    checkers
        .iter_mut()
        .find_map(|checker| check(&mut **checker).err().map(|what| named(&**checker, what)))
}
