//! The event log of a simulation: the last events as text, and a hash of all events.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;

use crate::faults::Fault;
use crate::network::{named_cluster, named_ends};
use crate::rng::FNV_BASIS;
use quorate::internals::{
    Answer, ClientFrame, Envelope, EnvelopeAddress, MemberFrame, Probe, SearchMessage,
};

/// The number of recent events that are kept for the report of a failure.
const MAX_RECENT_EVENTS: usize = 256;

/// An event. Members are identified by their positions.
#[derive(Clone, Debug)]
pub enum TraceEvent {
    /// An envelope is sent. `arrives` is the time of its arrival, or `None` if it is lost.
    Sent {
        from: usize,
        to: usize,
        envelope: Bytes,
        arrives: Option<u64>,
    },
    /// The envelope waits until a test delivers it.
    Held {
        from: usize,
        to: usize,
        envelope: Bytes,
    },
    Arrived {
        from: usize,
        to: usize,
        envelope: Bytes,
    },
    /// A probe (a message with which a node searches for its cluster) or its answer is sent.
    Searched {
        from: usize,
        to: usize,
        message: Box<SearchMessage>,
        arrives: Option<u64>,
    },
    /// A client or its member has produced frames.
    Streamed {
        client: String,
        member: usize,
        is_from_client: bool,
        frames: Vec<Bytes>,
    },
    Iterated {
        node: usize,
        term: u64,
        applied: u64,
    },
    Synced {
        node: usize,
        last: u64,
    },
    Snapshot {
        node: usize,
        index: u64,
    },
    Opened {
        node: usize,
        applied: u64,
        last: u64,
    },
    Refused {
        node: usize,
        why: String,
    },
    Halted {
        node: usize,
        why: String,
    },
    Crashed {
        node: usize,
        power: bool,
    },
    FaultBegan {
        fault: Fault,
        message: String,
    },
    FaultEnded {
        fault: Fault,
        message: String,
    },
    Note {
        text: String,
    },
}

/// The event log of a simulation.
#[derive(Debug)]
pub struct Trace {
    /// The members by position.
    members: Vec<TracedMember>,
    /// The most recent events with their times, oldest first.
    last: VecDeque<(u64, TraceEvent)>,
    /// The hash of all events so far. Identical runs have the same hash.
    hash: u64,
    /// The number of events so far.
    count: u64,
    /// The text of each event, if all events are kept.
    lines: Option<Vec<String>>,
}

/// The data that the event log needs to print a member's name and to decode the envelopes sent to
/// that member.
#[derive(Debug)]
struct TracedMember {
    name: String,
    address: EnvelopeAddress,
}

impl Trace {
    pub(super) fn new() -> Self {
        let last = VecDeque::with_capacity(MAX_RECENT_EVENTS);
        Self { members: Vec::new(), last, hash: FNV_BASIS, count: 0, lines: None }
    }

    /// Adds the member at the next position.
    pub(super) fn add_member(&mut self, name: String, address: EnvelopeAddress) {
        self.members.push(TracedMember { name, address });
    }

    /// Keeps the text of all events from now on.
    #[cfg(feature = "selftest")]
    pub fn keep_all(&mut self) {
        self.lines.get_or_insert_with(Vec::new);
    }

    /// Returns the text of the events since the last call.
    #[cfg(feature = "selftest")]
    pub fn take_lines(&mut self) -> Vec<String> {
        self.lines.as_mut().map_or_default(std::mem::take)
    }

    /// Sets the address of a member when it has opened. The trace needs the address to decode the
    /// member's envelopes.
    pub(super) fn set_address(&mut self, node: usize, address: EnvelopeAddress) {
        if let Some(member) = self.members.get_mut(node) {
            member.address = address;
        }
    }

    #[cfg(feature = "selftest")]
    pub(super) fn address(&self, node: usize) -> Option<EnvelopeAddress> {
        self.members.get(node).map(|member| member.address)
    }

    /// Returns why `member` last halted, if that halt is still among the recent events.
    #[cfg(feature = "selftest")]
    pub(super) fn halt_reason(&self, member: usize) -> Option<String> {
        self.last.iter().rev().find_map(|(_, event)| match event {
            TraceEvent::Halted { node, why } if *node == member => Some(why.clone()),
            _ => None,
        })
    }

    pub(super) fn hash(&self) -> u64 {
        self.hash
    }

    #[cfg(feature = "selftest")]
    pub fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn add(&mut self, at: u64, event: TraceEvent) {
        self.count += 1;
        self.add_to_hash(at);
        self.hash_event(&event);
        if let Some(lines) = &mut self.lines {
            let line = TraceLine { names: MemberNames(&self.members), at, event: &event };
            lines.push(line.to_string());
        }
        if self.last.len() == MAX_RECENT_EVENTS {
            self.last.pop_front();
        }
        self.last.push_back((at, event));
    }

    /// Returns the text of all events if `keep_all` was called, and otherwise the text of the
    /// recent events.
    pub(super) fn kept_lines(&self) -> Vec<String> {
        if let Some(lines) = &self.lines {
            return lines.clone();
        }
        let names = MemberNames(&self.members);
        self.last
            .iter()
            .map(|(at, event)| TraceLine { names, at: *at, event }.to_string())
            .collect()
    }

    /// Returns the events after the first `count`, except those that were already discarded.
    #[cfg(feature = "selftest")]
    pub fn after(&self, count: u64) -> impl Iterator<Item = &TraceEvent> {
        let new = usize::try_from(self.count - count).unwrap_or(usize::MAX);
        self.last.iter().skip(self.last.len().saturating_sub(new)).map(|(_, event)| event)
    }

    /// Returns the text of an event without its time.
    #[cfg(feature = "selftest")]
    pub fn text(&self, event: &TraceEvent) -> String {
        let line = TraceLine { names: MemberNames(&self.members), at: 0, event }.to_string();
        line.trim_start().split_once(' ').map_or_default(|(_, text)| text.to_owned())
    }

    /// Returns the contents of an envelope as text.
    #[cfg(feature = "selftest")]
    pub fn envelope_text(&self, to: usize, envelope: &Bytes) -> String {
        MemberNames(&self.members).envelope(to, envelope)
    }

    fn add_to_hash(&mut self, value: u64) {
        self.hash = (self.hash ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }

    fn hash_event(&mut self, event: &TraceEvent) {
        let crc = |bytes: &[u8]| u64::from(crc32fast::hash(bytes));
        let values = match event {
            TraceEvent::Sent { from, to, envelope, arrives } => {
                [1, pack_positions(*from, *to), crc(envelope), arrives.unwrap_or(u64::MAX)]
            }
            TraceEvent::Arrived { from, to, envelope } => {
                [2, pack_positions(*from, *to), envelope.len() as u64, 0]
            }
            TraceEvent::Held { from, to, envelope } => {
                [13, pack_positions(*from, *to), crc(envelope), 0]
            }
            TraceEvent::Searched { from, to, arrives, .. } => {
                [14, pack_positions(*from, *to), arrives.unwrap_or(u64::MAX), 0]
            }
            TraceEvent::Iterated { node, term, applied } => {
                [3, pack_positions(*node, 0), *term, *applied]
            }
            TraceEvent::Synced { node, last } => [4, pack_positions(*node, 0), *last, 0],
            TraceEvent::Snapshot { node, index } => [5, pack_positions(*node, 0), *index, 0],
            TraceEvent::Opened { node, applied, last } => {
                [6, pack_positions(*node, 0), *applied, *last]
            }
            TraceEvent::Refused { node, why } => {
                [7, pack_positions(*node, 0), crc(why.as_bytes()), 0]
            }
            TraceEvent::Halted { node, why } => {
                [8, pack_positions(*node, 0), crc(why.as_bytes()), 0]
            }
            TraceEvent::Crashed { node, power } => {
                [9, pack_positions(*node, 0), u64::from(*power), 0]
            }
            TraceEvent::FaultBegan { fault, message } => {
                [10, *fault as u64, crc(message.as_bytes()), 0]
            }
            TraceEvent::FaultEnded { fault, message } => {
                [11, *fault as u64, crc(message.as_bytes()), 0]
            }
            TraceEvent::Streamed { client, member, frames, .. } => {
                [15, pack_positions(*member, 0), crc(client.as_bytes()), crc(&frames.concat())]
            }
            TraceEvent::Note { text } => [12, crc(text.as_bytes()), 0, 0],
        };
        for value in values {
            self.add_to_hash(value);
        }
    }
}

fn describe_frame(frame: Bytes, is_from_client: bool) -> String {
    let text = if is_from_client {
        ClientFrame::decode(frame).map(|frame| format!("{frame:?}"))
    } else {
        MemberFrame::decode(frame).map(|frame| format!("{:?} at {}", frame.message, frame.revision))
    };
    text.unwrap_or_else(|error| error.to_string())
}

fn pack_positions(from: usize, to: usize) -> u64 {
    (from as u64) << 16 | to as u64
}

/// An event, with the data that is needed to print it.
struct TraceLine<'a> {
    names: MemberNames<'a>,
    at: u64,
    event: &'a TraceEvent,
}

/// The names and addresses of all members.
#[derive(Clone, Copy)]
struct MemberNames<'a>(&'a [TracedMember]);

impl MemberNames<'_> {
    fn name(&self, node: usize) -> &str {
        self.0.get(node).map_or("?", |member| &member.name)
    }

    fn envelope(&self, to: usize, envelope: &Bytes) -> String {
        let [from, node] = named_ends(envelope);
        let cluster = named_cluster(envelope);
        let body = self.0.get(to).and_then(|receiver| {
            let address = EnvelopeAddress { cluster, node, ..receiver.address };
            let mut opened = Envelope::open(&address, from, envelope.clone()).ok()?;
            opened.take_body().ok()
        });
        match body {
            Some(body) => body.to_string(),
            None => format!("{} bytes that the receiver cannot read", envelope.len()),
        }
    }
}

impl fmt::Display for TraceLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>4}.{:06} ", self.at / 1_000_000_000, self.at / 1_000 % 1_000_000)?;
        match self.event {
            TraceEvent::Sent { from, to, envelope, arrives } => {
                let text = self.names.envelope(*to, envelope);
                write!(f, "{} → {} {text}", self.names.name(*from), self.names.name(*to))?;
                if arrives.is_none() { f.write_str(" (lost)") } else { Ok(()) }
            }
            TraceEvent::Held { from, to, envelope } => {
                let text = self.names.envelope(*to, envelope);
                write!(f, "{} → {} {text} (held)", self.names.name(*from), self.names.name(*to))
            }
            TraceEvent::Arrived { from, to, envelope } => {
                let text = self.names.envelope(*to, envelope);
                write!(f, "{} ← {} {text}", self.names.name(*to), self.names.name(*from))
            }
            TraceEvent::Streamed { client, member, is_from_client, frames } => {
                let arrow = if *is_from_client { "⇒" } else { "⇐" };
                write!(f, "{client} {arrow} {}", self.names.name(*member))?;
                for frame in frames {
                    write!(f, " {:.400}", describe_frame(frame.clone(), *is_from_client))?;
                }
                Ok(())
            }
            TraceEvent::Searched { from, to, message, arrives } => {
                let text = describe_search(message);
                write!(f, "{} → {} {text}", self.names.name(*from), self.names.name(*to))?;
                if arrives.is_none() { f.write_str(" (lost)") } else { Ok(()) }
            }
            TraceEvent::Iterated { node, term, applied } => {
                write!(f, "{} runs: term {term}, applied {applied}", self.names.name(*node))
            }
            TraceEvent::Synced { node, last } => {
                write!(f, "{} is durable up to {last}", self.names.name(*node))
            }
            TraceEvent::Snapshot { node, index } => {
                write!(f, "{} has a snapshot at {index}", self.names.name(*node))
            }
            TraceEvent::Opened { node, applied, last } => {
                write!(f, "{} opens: applied {applied}, log to {last}", self.names.name(*node))
            }
            TraceEvent::Refused { node, why } => {
                write!(f, "{} does not open: {why}", self.names.name(*node))
            }
            TraceEvent::Halted { node, why } => {
                write!(f, "{} halts: {why}", self.names.name(*node))
            }
            TraceEvent::Crashed { node, power: false } => {
                write!(f, "{} is killed", self.names.name(*node))
            }
            TraceEvent::Crashed { node, power: true } => {
                write!(f, "{} loses power", self.names.name(*node))
            }
            TraceEvent::FaultBegan { fault, message } => write!(f, "{fault}: {message}"),
            TraceEvent::FaultEnded { fault, message } => write!(f, "{fault} ends: {message}"),
            TraceEvent::Note { text } => f.write_str(text),
        }
    }
}

fn describe_search(message: &SearchMessage) -> String {
    let (kind, sender, details) = match message {
        SearchMessage::Probe(Probe { sender, join, .. }) => {
            let join = join.map(|join| format!(", asks to join {} as {}", join.cluster, join.id));
            ("probe", sender, join)
        }
        SearchMessage::Answer(Answer { sender, view, refusal, .. }) => {
            let view = view.as_ref().map(|view| format!(", view {}", view.version));
            ("answer", sender, refusal.as_ref().map(|why| format!(", refuses: {why}")).or(view))
        }
    };
    let data = match (sender.is_empty, sender.is_open) {
        (true, _) => "empty".to_owned(),
        (false, true) => format!("open cluster {}", sender.cluster),
        (false, false) => format!("cluster {}", sender.cluster),
    };
    let leader = sender.leader.as_ref().map_or_default(|address| format!(", leader at {address}"));
    format!("{kind}: {data}{leader}{}", details.unwrap_or_default())
}
