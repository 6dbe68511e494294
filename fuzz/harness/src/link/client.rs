//! Fuzz target: a real client makes calls, and the case changes what its member responds.
//!
//! A client believes its member, so the results of the calls can be wrong. The target checks that:
//! - No frame makes the client, a call or a watcher panic or loop.
//! - The client sends only valid frames, and the revision in its headers never falls.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;

use super::calls::{FuzzedCall, start_call};
use super::{MAX_STEPS, ServingMember, check_and_frame, noop_context, poll_link};
use crate::corruption::corrupt;
use crate::input::CaseReader;
use quorate::client::Link;
use quorate::internals::{
    ACKNOWLEDGE_ALL, Client, ClientFrame, ClientHost, Instant, Limits, LinkStream, MemberFrame,
    MemberMessage, Response, Scheduler,
};
use quorate::{Access, ErrorKind, Revision, Store};

/// The maximum number of pending calls, and of frames on their way to the client.
const MAX_CALLS: usize = 16;
const MAX_IN_FLIGHT: usize = 64;

/// The number of rounds in which all frames are delivered, in a step that settles.
const SETTLE_ROUNDS: usize = 12;
/// The number of rounds in a case, which limits its cost.
const MAX_ROUNDS: usize = 400;

/// Runs a case, which is a sequence of steps.
pub fn client_link(data: &[u8]) {
    run(data);
}

/// Runs a case. Returns the number of calls that have succeeded, and of those that have not.
fn run(data: &[u8]) -> (usize, usize) {
    let mut input = CaseReader::new(data);
    let (sender, deferred) = mpsc::channel();
    let host = Arc::new(ManualHost { now: AtomicU64::new(1), deferred: sender });
    let (client, store) = Client::create(Arc::<ManualHost>::clone(&host), 7, "*");
    let connect = Arc::clone(&client).connect(&store, None, || Ok(()));
    let mut case = DeceivedClient {
        member: ServingMember::new(),
        host,
        deferred,
        client,
        store,
        links: None,
        streams: Default::default(),
        calls: vec![Box::pin(async { connect.await.map(drop) })],
        in_flight: VecDeque::new(),
        delivered: Vec::new(),
        revision: Revision::default(),
        rounds_left: MAX_ROUNDS,
        succeeded_calls: 0,
        failed_calls: 0,
    };
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        case.step(&mut input);
    }
    case.settle();
    (case.succeeded_calls, case.failed_calls + case.calls.len())
}

/// A client, its member, and the frames between them.
struct DeceivedClient {
    /// The pending calls. They are dropped first.
    calls: Vec<FuzzedCall>,
    store: Store,
    links: Option<LinkEnds>,
    /// Divide the outputs of both ends into frames.
    streams: [LinkStream; 2],
    client: Arc<Client>,
    host: Arc<ManualHost>,
    deferred: mpsc::Receiver<Box<dyn FnOnce() + Send>>,
    member: ServingMember,
    /// The frames of the member that the client has not received yet, and those that it has.
    in_flight: VecDeque<Bytes>,
    delivered: Vec<Bytes>,
    /// The revision in the last header of the client.
    revision: Revision,
    rounds_left: usize,
    succeeded_calls: usize,
    failed_calls: usize,
}

/// The two ends of the link between the client and its member.
struct LinkEnds {
    of_client: Link,
    of_member: Link,
}

impl DeceivedClient {
    fn step(&mut self, input: &mut CaseReader<'_>) {
        match input.byte() % 12 {
            0 => self.settle(),
            1 | 2 if self.calls.len() < MAX_CALLS => {
                self.calls.push(start_call(&self.store, input));
            }
            1..=3 => {
                let at = input.below(self.calls.len());
                self.calls.drain(at..self.calls.len().min(at + 1));
            }
            4 => {
                self.host.now.fetch_add(u64::from(input.byte()) * 50_000_000, Ordering::Relaxed);
                self.member.tick();
            }
            5 => self.links = None,
            6 => {
                if let Some(links) = &mut self.links {
                    links.of_client.receive(input.bytes());
                }
            }
            7 => {
                self.in_flight.pop_front();
            }
            kind => {
                // Only the lengths of the frames remain valid, so that the client decodes them.
                let frame = self.in_flight.pop_front().unwrap_or_default();
                let earlier = self.delivered.get(input.below(self.delivered.len())).cloned();
                let frame = match kind {
                    8 => frame,
                    9 => {
                        let mut bytes = frame.to_vec();
                        corrupt(input, &mut bytes);
                        bytes.into()
                    }
                    10 => change(frame, earlier, input),
                    _ => earlier.unwrap_or_default(),
                };
                self.deliver(frame);
            }
        }
        self.run_round();
    }

    fn settle(&mut self) {
        for _ in 0..SETTLE_ROUNDS {
            self.run_round();
            while let Some(frame) = self.in_flight.pop_front() {
                self.deliver(frame);
            }
        }
    }

    fn deliver(&mut self, frame: Bytes) {
        let framed = check_and_frame(&frame);
        if let Some(links) = &mut self.links {
            links.of_client.receive(&framed);
        }
        self.delivered.push(frame);
    }

    /// Lets the client and the member work. The frames of the member stay in flight.
    fn run_round(&mut self) {
        let Some(rounds_left) = self.rounds_left.checked_sub(1) else { return };
        self.rounds_left = rounds_left;
        self.calls.retain_mut(|call| {
            let Poll::Ready(result) = call.as_mut().poll(&mut noop_context()) else { return true };
            if result.is_ok() {
                self.succeeded_calls += 1;
            } else {
                self.failed_calls += 1;
            }
            false
        });
        for task in self.deferred.try_iter().take(MAX_CALLS) {
            task();
        }
        if let Some(link) = self.client.tick(|| Duration::ZERO).link {
            let of_member = self.member.server.accept("client", Access::all());
            self.links = Some(LinkEnds { of_client: link, of_member });
            self.in_flight.clear();
            self.streams = Default::default();
        }
        self.carry();
        match self.store.header() {
            Ok(header) => {
                assert!(header.revision >= self.revision);
                self.revision = header.revision;
            }
            Err(error) => assert_ne!(error.kind(), ErrorKind::Halted, "{error}"),
        }
    }

    fn carry(&mut self) {
        let Some(LinkEnds { of_client, of_member }) = &mut self.links else { return };
        if let Poll::Ready(Some(output)) = poll_link(of_client) {
            for frame in self.streams[0].receive_frames(&output) {
                ClientFrame::decode(frame).unwrap();
            }
            of_member.receive(&output);
            of_client.receive(&ACKNOWLEDGE_ALL);
        }
        for _ in 0..2 {
            if self.in_flight.len() < MAX_IN_FLIGHT
                && let Poll::Ready(Some(output)) = poll_link(of_member)
            {
                self.in_flight.extend(self.streams[1].receive_frames(&output));
                of_member.receive(&ACKNOWLEDGE_ALL);
            } else {
                self.member.work();
            }
        }
    }
}

/// Changes a field of a frame. A response can be replaced with that of an earlier frame.
fn change(frame: Bytes, earlier: Option<Bytes>, input: &mut CaseReader<'_>) -> Bytes {
    let Ok(mut changed) = MemberFrame::decode(frame.clone()) else { return frame };
    let earlier =
        earlier.and_then(|bytes| MemberFrame::decode(bytes).ok()).map(|frame| frame.message);
    let field = input.byte() % 4;
    let number = input.number();
    match (field, &mut changed.message) {
        (0, _) => changed.revision = Revision::new(number),
        (_, MemberMessage::Welcome { limits, .. }) => change_limit(limits, input.byte(), number),
        (1, MemberMessage::Pong { watched, .. }) => *watched = Revision::new(number),
        (_, MemberMessage::Pong { number: answered, is_current, has_leader, .. }) => {
            *answered = number;
            *is_current = field == 2;
            *has_leader = input.flag();
        }
        (1, MemberMessage::Page { id, .. } | MemberMessage::Reply { id, .. }) => *id = number,
        (1, MemberMessage::Written { sequence, .. }) => *sequence = number,
        (1, MemberMessage::SharedPage { ids, .. }) => ids.push(number),
        (2, MemberMessage::Page { next, .. } | MemberMessage::SharedPage { next, .. }) => {
            *next = (Revision::new(number), u32::try_from(input.number()).unwrap_or(u32::MAX));
        }
        (_, MemberMessage::Page { events, .. } | MemberMessage::SharedPage { events, .. }) => {
            if let Some(MemberMessage::Page { events: others, .. }) = earlier {
                events.extend(others);
            }
            let by = input.below(events.len());
            events.rotate_left(by);
        }
        (
            _,
            MemberMessage::Origin(response)
            | MemberMessage::Written { response, .. }
            | MemberMessage::Reply { response, .. },
        ) => *response = earlier.and_then(response_in).unwrap_or(Response::Done),
        (_, MemberMessage::Refused(_) | MemberMessage::FormatRisen(_)) => {}
    }
    changed.encode()
}

fn change_limit(limits: &mut Limits, which: u8, number: u64) {
    let span = Duration::from_nanos(number);
    let size = usize::try_from(number).unwrap_or(usize::MAX);
    match which % 6 {
        0 => limits.election_timeout = span,
        1 => limits.request_timeout = span,
        2 => limits.min_ttl = span,
        3 => limits.min_session_ttl = span,
        4 => limits.max_request_bytes = size,
        _ => limits.max_txn_ops = size,
    }
}

fn response_in(message: MemberMessage) -> Option<Response> {
    match message {
        MemberMessage::Origin(response)
        | MemberMessage::Written { response, .. }
        | MemberMessage::Reply { response, .. } => Some(response),
        MemberMessage::Refused(error) => Some(Response::Failed(error)),
        _ => None,
    }
}

/// Runs a client without a thread. Each round of the case ticks it.
struct ManualHost {
    /// In nanoseconds.
    now: AtomicU64,
    deferred: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl ClientHost for ManualHost {
    fn wake(&self) {}
}

impl Scheduler for ManualHost {
    fn now(&self) -> Instant {
        Instant::from_nanos(self.now.load(Ordering::Relaxed))
    }

    #[expect(clippy::disallowed_methods, reason = "an arbitrary origin of the time of a case")]
    fn system_time(&self, at: Instant) -> std::time::Instant {
        static ZERO: OnceLock<std::time::Instant> = OnceLock::new();
        *ZERO.get_or_init(std::time::Instant::now) + Duration::from_nanos(at.nanos())
    }

    fn park(&self, is_woken: &dyn Fn() -> bool, _: Option<Instant>) -> bool {
        is_woken()
    }

    fn defer(&self, task: Box<dyn FnOnce() + Send>) {
        // Sending fails only after the case has ended.
        let _ = self.deferred.send(task);
    }
}

#[cfg(test)]
mod tests {
    use super::super::calls::CALL_KINDS;

    /// Without this test, all calls could fail before they receive a response.
    #[test]
    fn every_kind_of_call_succeeds_with_an_honest_member() {
        for (kind, is_scoped) in (0..CALL_KINDS).zip([1, 0].into_iter().cycle()) {
            assert_eq!(super::run(&[0, 1, kind, is_scoped, 0, 0, 0]), (2, 0), "call {kind}");
        }
    }
}
