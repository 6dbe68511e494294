//! The network between the members, which delays, duplicates and loses envelopes.

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::faults::Faults;
use crate::rng::SimRng;
use quorate::internals::nanos;
use quorate::{ClusterId, Lane, NodeId};

/// The byte offset of the cluster id in an envelope.
const CLUSTER_OFFSET: usize = 8;

/// The byte offsets of the sender's id and the receiver's id in an envelope.
const ID_OFFSETS: [usize; 2] = [16, 24];

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The link from one member to another.
#[derive(Clone, Copy, Debug, Default)]
struct Link {
    /// The number of active faults that cut this link. The link loses all envelopes while the
    /// number is above 0.
    cuts: u32,
    /// The additional delay of every envelope on this link.
    slow: Duration,
    /// Whether envelopes wait until a test delivers them.
    held: bool,
    periodic_loss: Option<PeriodicLoss>,
    /// How many envelopes in a million this link loses, besides the loss of the whole network.
    loss: u32,
}

/// The loss of the first `lost` envelopes in each `period` of envelopes.
#[derive(Clone, Copy, Debug)]
pub struct PeriodicLoss {
    pub lost: u64,
    pub period: u64,
    /// The position of the next envelope in its period.
    pub position: u64,
}

impl PeriodicLoss {
    /// Counts an envelope, and returns whether it is lost.
    fn count_envelope(&mut self) -> bool {
        let is_lost = self.position < self.lost;
        self.position = (self.position + 1) % self.period;
        is_lost
    }
}

/// A low bandwidth for a while.
#[derive(Clone, Copy, Debug)]
pub struct Congestion {
    pub bytes_per_second: u64,
    /// The end is known in advance, so that the bytes that still wait then leave at the usual rate.
    pub until: u64,
}

/// Transports that keep their envelopes for a paused member, and afterwards deliver them in turn.
///
/// A transport with one HTTP request for each envelope behaves like this.
#[derive(Clone, Copy, Debug)]
pub struct PauseQueues {
    /// The number of envelopes that wait in each lane. Further envelopes are dropped.
    pub capacity: usize,
    /// The time that each envelope takes after the pause.
    pub round_trip: Duration,
    pub paused_until: u64,
}

/// The bytes that a sender's transport holds, because the link to one receiver is busy.
#[derive(Debug, Default)]
struct SendQueue {
    messages: VecDeque<QueuedMessage>,
    bytes: u64,
}

#[derive(Debug)]
struct QueuedMessage {
    leaves_at: u64,
    bytes: u64,
}

/// What happens to an envelope. The durations are the delays until its copies arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    Lost,
    Once(Duration),
    Twice(Duration, Duration),
    /// The envelope waits until a test delivers it.
    Held,
}

impl Delivery {
    /// Returns the delay of each copy that the network delivers. A lost or held envelope has none.
    pub(super) fn delays(self) -> [Option<Duration>; 2] {
        match self {
            Self::Lost | Self::Held => [None, None],
            Self::Once(delay) => [Some(delay), None],
            Self::Twice(first, second) => [Some(first), Some(second)],
        }
    }
}

/// All links and their faults. Members are identified by their positions.
#[derive(Debug)]
pub struct Network {
    members: usize,
    links: Vec<Link>,
    /// The bandwidth limits in bytes per second, indexed by the position of the member or client.
    bandwidths: BTreeMap<usize, NonZeroU32>,
    congestions: BTreeMap<usize, Congestion>,
    /// The queue of each (sender, receiver) pair with limited bandwidth.
    queues: BTreeMap<(usize, usize), SendQueue>,
    /// The largest size that any of the `queues` has had.
    pub peak_queue_bytes: u64,
    /// The queues for the members that are or were paused, by their positions.
    pause_queues: BTreeMap<usize, PauseQueues>,
    /// When the envelopes in these queues leave, for each sender, receiver and lane.
    turns: BTreeMap<(usize, usize, Lane), VecDeque<u64>>,
    /// The size of the bulk envelopes that were passed to the transports for each member.
    pub bulk_bytes: BTreeMap<usize, u64>,
    /// The size of the largest envelope that a member's links pass, by the position of the member.
    size_limits: BTreeMap<usize, usize>,
    delay: Range<Duration>,
    loss: u32,
    duplicates: u32,
    stragglers: u32,
    max_straggler_delay: Duration,
    rng: SimRng,
    /// The number of calls of [`heal`](Self::heal).
    ///
    /// A fault that cuts links remembers this count. When the fault ends, it restores its links
    /// only if the count is unchanged, because otherwise `heal` has already restored them.
    heal_count: u64,
    /// The envelopes that wait on held links, oldest first.
    pub held: Vec<HeldEnvelope>,
    /// Whether hellos and progress reports wait on held links like other envelopes.
    ///
    /// If true, a held link also loses probes and their answers. If false, hellos, progress
    /// reports, probes and answers all pass a held link without waiting.
    pub holds_hellos: bool,
}

impl Network {
    pub fn new(members: usize, faults: &Faults, rng: SimRng) -> Self {
        let mut network = Self {
            members,
            links: vec![Link::default(); members * members],
            bandwidths: BTreeMap::new(),
            congestions: BTreeMap::new(),
            queues: BTreeMap::new(),
            peak_queue_bytes: 0,
            pause_queues: BTreeMap::new(),
            turns: BTreeMap::new(),
            bulk_bytes: BTreeMap::new(),
            size_limits: BTreeMap::new(),
            delay: Duration::ZERO..Duration::ZERO,
            loss: 0,
            duplicates: 0,
            stragglers: 0,
            max_straggler_delay: Duration::ZERO,
            rng,
            heal_count: 0,
            held: Vec::new(),
            holds_hellos: true,
        };
        network.set_faults(faults);
        network
    }

    /// Sets the delays of envelopes, and the rates of loss and duplication.
    pub(super) fn set_faults(&mut self, faults: &Faults) {
        self.delay = faults.delay.clone();
        self.loss = faults.loss;
        self.duplicates = faults.duplicates;
        self.stragglers = faults.stragglers;
        self.max_straggler_delay = faults.max_straggler_delay;
    }

    /// Decides at random what happens to the next message from one member to another.
    pub fn draw_delivery(&mut self, from: usize, to: usize) -> Delivery {
        let link = self.links.get(from * self.members + to).copied().unwrap_or_default();
        let periodic_loss = self.link(from, to).and_then(|link| link.periodic_loss.as_mut());
        let is_due = periodic_loss.is_some_and(PeriodicLoss::count_envelope);
        // A link without loss draws no number, so that recorded seeds keep their runs.
        let is_lost = link.loss > 0 && self.rng.chance(link.loss);
        if link.cuts > 0 || is_due || is_lost || self.rng.chance(self.loss) {
            return Delivery::Lost;
        }
        if link.held {
            return Delivery::Held;
        }
        let first = self.draw_delay(link);
        if self.rng.chance(self.duplicates) {
            return Delivery::Twice(first, self.draw_delay(link));
        }
        Delivery::Once(first)
    }

    pub(super) fn limit_bandwidth(&mut self, position: usize, bytes_per_second: NonZeroU32) {
        self.bandwidths.insert(position, bytes_per_second);
    }

    pub fn congest(&mut self, position: usize, congestion: Congestion) {
        self.congestions.insert(position, congestion);
    }

    pub fn queue_during_pause(&mut self, position: usize, queues: PauseQueues) {
        self.pause_queues.insert(position, queues);
    }

    /// Returns when an envelope has its turn, or `None` if the queue of a pause is full.
    pub(super) fn turn(&mut self, from: usize, to: usize, lane: Lane, now: u64) -> Option<u64> {
        let Some(queues) = self.pause_queues.get(&to) else { return Some(now) };
        let turns = self.turns.entry((from, to, lane)).or_default();
        turns.drain(..turns.partition_point(|turn| *turn <= now));
        if turns.is_empty() && queues.paused_until <= now {
            return Some(now);
        }
        if turns.len() >= queues.capacity {
            return None;
        }
        let previous = turns.back().copied().unwrap_or_default().max(queues.paused_until);
        turns.push_back(previous.saturating_add(nanos(queues.round_trip)));
        turns.back().copied()
    }

    pub(super) fn limit_size(&mut self, position: usize, max_bytes: usize) {
        self.size_limits.insert(position, max_bytes);
    }

    /// Returns whether the link between two members passes an envelope of this size.
    pub fn passes(&self, from: usize, to: usize, bytes: usize) -> bool {
        [from, to].iter().filter_map(|end| self.size_limits.get(end)).all(|limit| bytes <= *limit)
    }

    /// Queues `bytes` bytes for sending at `now`, and returns the time at which the last byte
    /// leaves the sender.
    pub(super) fn departure(&mut self, from: usize, to: usize, bytes: usize, now: u64) -> u64 {
        let ends = [from, to];
        let rate = ends.iter().filter_map(|end| self.bandwidths.get(end)).min();
        let congestions = ends.iter().filter_map(|end| self.congestions.get(end));
        let congestion = congestions
            .filter(|congestion| congestion.until > now)
            .min_by_key(|congestion| congestion.bytes_per_second);
        if rate.is_none() && congestion.is_none() {
            return now;
        }

        let queue = self.queues.entry((from, to)).or_default();
        let sent = queue.messages.partition_point(|message| message.leaves_at <= now);
        queue.bytes -= queue.messages.drain(..sent).map(|message| message.bytes).sum::<u64>();
        let bytes = bytes as u64;
        let start = queue.messages.back().map_or(now, |last| last.leaves_at);
        let usual = rate.map_or(0, |rate| bytes * NANOS_PER_SECOND / u64::from(rate.get()));
        let mut leaves_at = start + usual;
        if let Some(Congestion { bytes_per_second, until }) = congestion {
            let congested = start + bytes * NANOS_PER_SECOND / bytes_per_second;
            leaves_at = leaves_at.max(congested.min(until.saturating_add(usual)));
        }
        queue.messages.push_back(QueuedMessage { leaves_at, bytes });
        queue.bytes += bytes;
        self.peak_queue_bytes = self.peak_queue_bytes.max(queue.bytes);
        leaves_at
    }

    /// Draws the delay for bytes on a client's connection. A simulated loss only adds to the delay,
    /// because the connection retransmits lost bytes.
    pub(super) fn draw_stream_delay(&mut self) -> Duration {
        let slow = if self.rng.chance(self.loss) { self.delay.end * 3 } else { Duration::ZERO };
        self.draw_delay(Link { slow, ..Link::default() })
    }

    fn draw_delay(&mut self, link: Link) -> Duration {
        let mut delay = self.rng.duration(self.delay.start, self.delay.end) + link.slow;
        if self.rng.chance(self.stragglers) {
            delay += self.rng.duration(Duration::ZERO, self.max_straggler_delay);
        }
        delay
    }

    fn link(&mut self, from: usize, to: usize) -> Option<&mut Link> {
        self.links.get_mut(from * self.members + to)
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.links.get(from * self.members + to).is_some_and(|link| link.cuts > 0)
    }

    /// Cuts the link from one member to another. Each cut needs its own call of
    /// [`restore`](Self::restore).
    pub fn cut(&mut self, from: usize, to: usize) {
        if let Some(link) = self.link(from, to) {
            link.cuts += 1;
        }
    }

    pub fn restore(&mut self, from: usize, to: usize) {
        if let Some(link) = self.link(from, to) {
            link.cuts = link.cuts.saturating_sub(1);
        }
    }

    pub fn slow(&mut self, from: usize, to: usize, by: Duration) {
        if let Some(link) = self.link(from, to) {
            link.slow = by;
        }
    }

    #[cfg(feature = "selftest")]
    pub fn lose(&mut self, from: usize, to: usize, per_million: u32) {
        if let Some(link) = self.link(from, to) {
            link.loss = per_million;
        }
    }

    pub fn lose_periodically(&mut self, from: usize, to: usize, loss: Option<PeriodicLoss>) {
        if let Some(link) = self.link(from, to) {
            link.periodic_loss = loss;
        }
    }

    /// Sets whether new envelopes from one member to another wait until a test delivers them.
    #[cfg(feature = "selftest")]
    pub fn hold(&mut self, from: usize, to: usize, held: bool) {
        if let Some(link) = self.link(from, to) {
            link.held = held;
        }
    }

    /// Removes all cuts, losses, additional delays and limits of links. Held links stay held.
    pub fn heal(&mut self) {
        self.heal_count += 1;
        self.bandwidths.clear();
        self.congestions.clear();
        self.pause_queues.clear();
        self.size_limits.clear();
        for link in &mut self.links {
            *link = Link { held: link.held, ..Link::default() };
        }
    }

    pub(super) fn heal_count(&self) -> u64 {
        self.heal_count
    }
}

/// An envelope that waits on a held link until a test delivers it.
#[derive(Clone, Debug)]
pub struct HeldEnvelope {
    /// The position of the sender in the cluster.
    pub from: usize,
    /// The position of the receiver in the cluster.
    pub to: usize,
    /// The encoded envelope.
    pub envelope: Bytes,
}

/// Returns the sender's id and the receiver's id from an envelope's header.
///
/// By the time the envelope arrives, the two machines may run members with other ids.
pub(super) fn named_ends(envelope: &[u8]) -> [NodeId; 2] {
    ID_OFFSETS.map(|offset| NodeId::new(number_at(envelope, offset)))
}

/// Returns the id of the sender's cluster from the header of an envelope.
pub(super) fn named_cluster(envelope: &[u8]) -> ClusterId {
    ClusterId::new(number_at(envelope, CLUSTER_OFFSET))
}

fn number_at(envelope: &[u8], offset: usize) -> u64 {
    let bytes = envelope.get(offset..).and_then(<[u8]>::first_chunk);
    bytes.copied().map_or(0, u64::from_le_bytes)
}
