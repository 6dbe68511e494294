//! The future events of a simulation, and the queue that orders them.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::task::Waker;

use bytes::Bytes;

use crate::faults::Fault;
use quorate::NodeId;
use quorate::internals::{Contact, Instant, SearchMessage};

/// A future event. Machines are identified by their positions.
pub(crate) enum SimEvent {
    /// An envelope reaches a machine.
    Arrive { from: usize, to: usize, envelope: Bytes },
    /// A probe or an answer reaches a machine.
    ArriveSearch {
        #[cfg_attr(
            not(feature = "selftest"),
            expect(dead_code, reason = "only scenarios drop messages by link")
        )]
        from: usize,
        to: usize,
        sender: Contact,
        message: Box<SearchMessage>,
    },
    /// An event of the process on a machine.
    ///
    /// The event is ignored if the generation of the machine has changed, which means that a
    /// process has started or ended since the event was scheduled.
    Process { position: usize, generation: u64, event: ProcessEvent },
    /// The sleep of a task ends.
    Wake(Waker),
    /// A random fault begins. The event is ignored if the fault configuration has been replaced
    /// since, which makes `generation` outdated.
    BeginFault { fault: Fault, generation: u64 },
    /// A fault ends.
    EndFault(ActiveFault),
}

/// A future event that concerns the process of one member.
#[derive(Clone, Copy)]
pub(crate) enum ProcessEvent {
    /// The process starts.
    Open,
    /// The event loop runs once.
    Iteration,
    /// A timer of the member may be due.
    Alarm,
    /// The disk completes the current batch of log writes.
    WriteDone,
    /// The current batch of log writes has taken longer than `slow_disk_timeout`.
    WriteOverdue,
    /// The disk completes the current snapshot job.
    JobDone,
    /// The disk completes a read of values.
    ValuesRead,
    /// The transport reports that another member is gone.
    Gone { member: NodeId, ended_at: Instant },
}

/// A fault that lasts until its scheduled end.
#[derive(Clone, Debug)]
pub(crate) enum ActiveFault {
    /// Links are cut. `heal_count` is the network's heal count when the cut began.
    CutLinks { fault: Fault, links: Vec<(usize, usize)>, heal_count: u64 },
    /// The link from one member to another has an additional delay.
    SlowLink { from: usize, to: usize },
    /// The links of a member lose large envelopes.
    SizeLimit(usize),
    /// These links lose every n-th envelope.
    PeriodicLoss { links: Vec<(usize, usize)> },
    /// A disk has an additional delay.
    SlowDisk(usize),
    /// The size of a disk is limited.
    FullDisk(usize),
    /// A clock runs extremely slowly. When the fault ends, the clock gets a new rate.
    StoppedClock(usize),
}

/// Orders events by their time, and then by the order in which they were scheduled.
#[derive(Default)]
pub struct EventQueue {
    heap: BinaryHeap<Reverse<QueuedEvent>>,
    /// The number of events that were ever scheduled.
    scheduled: u64,
}

impl EventQueue {
    pub(super) fn push(&mut self, at: u64, event: SimEvent) {
        self.scheduled += 1;
        self.heap.push(Reverse(QueuedEvent { at, number: self.scheduled, event }));
    }

    /// Removes the next event, and returns it with its time.
    pub(super) fn pop(&mut self) -> Option<(u64, SimEvent)> {
        let Reverse(queued) = self.heap.pop()?;
        Some((queued.at, queued.event))
    }

    /// Drops the messages that are on their way from one machine to another.
    #[cfg(feature = "selftest")]
    pub fn drop_envelopes(&mut self, sender: usize, receiver: usize) {
        let is_on_link = |event: &SimEvent| match *event {
            SimEvent::Arrive { from, to, .. } | SimEvent::ArriveSearch { from, to, .. } => {
                from == sender && to == receiver
            }
            _ => false,
        };
        self.heap.retain(|Reverse(queued)| !is_on_link(&queued.event));
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse(queued)| queued.at)
    }
}

struct QueuedEvent {
    at: u64,
    /// Orders the events that have the same time. No two events have the same number.
    number: u64,
    event: SimEvent,
}

impl PartialEq for QueuedEvent {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}

impl Eq for QueuedEvent {}

impl PartialOrd for QueuedEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for QueuedEvent {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}
