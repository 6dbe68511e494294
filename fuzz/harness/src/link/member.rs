//! Fuzz target: forged frames and arbitrary bytes arrive at the member's end of a link.
//!
//! The target checks that:
//! - The link does not panic, and the member does not halt.
//! - The member sends only valid frames, and their revisions never fall.
//! - A client with a restricted access neither reads nor changes another key.
//! - A link whose output is not taken accepts only a limited number of bytes.

use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;

use super::{
    MAX_REQUEST_BYTES, MAX_STEPS, ServingMember, check_and_frame, noop_context, poll_link,
};
use crate::command::{claim_command, command, restriction};
use crate::corruption::corrupt;
use crate::input::CaseReader;
use crate::store::{RevisionWindow, StepDecoder};
use quorate::client::Link;
use quorate::internals::{
    ACKNOWLEDGE_ALL, COMMAND_HEADER_BYTES, ChosenOrigin, ChunkQuery, ClientFrame, CommandResponse,
    EntryRole, EventFilter, Freshness, KeyIdentity, LeaseFilter, LinkIdentity, LinkStream,
    MAX_WINDOW_BYTES, MemberFrame, MemberMessage, OpCommand, RelayedWrite, Request, Response,
    TRIAL_FORMAT, TurnQuery, TxnCommand, encode_lookup, read, wait,
};
use quorate::{Access, ClusterId, FormatRange, Index, KeyRange, LeaseId, Revision};

/// A key that the steps use, and that a restricted client has no access to.
const SECRET_KEY: &str = "b";
const SECRET_VALUE: &[u8] = b"the secret value";

/// What a link may buffer: what it reads ahead, its largest frame, and one more piece.
const MAX_INPUT_BYTES: usize = MAX_WINDOW_BYTES + (64 << 10) + MAX_REQUEST_BYTES + 2 * FLOOD_BYTES;
/// The size of the pieces of a flood.
const FLOOD_BYTES: usize = 8 << 10;
/// The number of floods in a case. Each adds thousands of requests.
const MAX_FLOODS: usize = 1;

/// The maximum number of rounds in which the member works and the client takes the output.
const MAX_ROUNDS: usize = 4;

const REVISION_WINDOW: RevisionWindow =
    RevisionWindow { compacted: None, newest: Revision::new(6) };

/// The bit in the first byte of a step that keeps the client from taking the output afterwards.
const WITHOUT_READING: u8 = 0x10;
/// The bit in the first byte of a step that corrupts its frame.
const CORRUPT: u8 = 0x20;

/// Runs a case, which consists of a byte that selects the access, followed by steps.
pub fn member_link(data: &[u8]) {
    run(data);
}

fn run(data: &[u8]) -> ForgedClient {
    let mut input = CaseReader::new(data);
    let member = ServingMember::new();
    let secret = member.run(member.store.put(SECRET_KEY, SECRET_VALUE)).header.revision;
    let is_restricted = input.flag();
    let mut client = ForgedClient {
        link: accept(&member, is_restricted),
        stream: LinkStream::default(),
        member,
        is_restricted,
        origin: Index::default(),
        sequence: 0,
        revision: Revision::default(),
        last_frame: Vec::new(),
        floods_left: MAX_FLOODS,
        responses: 0,
    };
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        client.step(&mut input);
    }
    client.exchange();
    let found = client.member.run(client.member.store.get(SECRET_KEY)).kv;
    assert!(!is_restricted || found.is_some_and(|kv| kv.mod_revision() == secret));
    client
}

fn accept(member: &ServingMember, is_restricted: bool) -> Link {
    let own = Access::none().read_write(KeyRange::prefix("a")).read(KeyRange::prefix("dir/"));
    member.server.accept("client", if is_restricted { own } else { Access::all() })
}

/// A client whose frames the case selects.
struct ForgedClient {
    member: ServingMember,
    link: Link,
    /// Divides the output of the link into frames.
    stream: LinkStream,
    is_restricted: bool,
    /// The origin that the member has opened last, and the last sequence.
    origin: Index,
    sequence: u64,
    /// The revision in the last frame of the member.
    revision: Revision,
    /// The last frame, with its length.
    last_frame: Vec<u8>,
    floods_left: usize,
    /// The number of pages and of responses that are not errors.
    responses: usize,
}

impl ForgedClient {
    fn step(&mut self, input: &mut CaseReader<'_>) {
        let step = input.byte();
        match step % 16 {
            0 => {
                self.link = accept(&self.member, self.is_restricted);
                self.stream = LinkStream::default();
            }
            1 => {
                for _ in 0..=input.below(8) {
                    self.member.tick();
                }
            }
            2 => self.send(input.bytes()),
            3 => self.send(&check_and_frame(&Bytes::copy_from_slice(input.bytes()))),
            4 => self.flood(),
            kind => {
                let frame = self.forge(kind, input);
                let mut frame = frame.encode().to_vec();
                if step & CORRUPT != 0 {
                    corrupt(input, &mut frame);
                }
                let frame = check_and_frame(&frame.into());
                self.send(&frame);
                self.last_frame = frame;
            }
        }
        if step & WITHOUT_READING == 0 {
            self.exchange();
        } else {
            let _ = self.link.poll_closed(&mut noop_context());
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        if self.link.wants_input() {
            self.link.receive(bytes);
        }
    }

    /// Repeats the last frame until the link accepts no more.
    fn flood(&mut self) {
        if self.floods_left == 0 || !(1..=FLOOD_BYTES).contains(&self.last_frame.len()) {
            return;
        }
        self.floods_left -= 1;
        let piece = self.last_frame.repeat(FLOOD_BYTES / self.last_frame.len());
        let mut sent = 0;
        while self.link.wants_input() {
            self.link.receive(&piece);
            sent += piece.len();
            assert!(sent <= MAX_INPUT_BYTES, "the link has accepted {sent} bytes");
        }
    }

    /// Lets the member work, and takes its output.
    fn exchange(&mut self) {
        for _ in 0..MAX_ROUNDS {
            match poll_link(&mut self.link) {
                Poll::Ready(Some(output)) => {
                    for frame in &self.stream.receive_frames(&output) {
                        self.check(frame);
                    }
                    self.send(&ACKNOWLEDGE_ALL);
                }
                Poll::Ready(None) => return,
                Poll::Pending => self.member.work(),
            }
        }
    }

    fn check(&mut self, frame: &Bytes) {
        check_and_frame(frame);
        let has_secret = frame.windows(SECRET_VALUE.len()).any(|part| part == SECRET_VALUE);
        let MemberFrame { revision, message, .. } = MemberFrame::decode(frame.clone()).unwrap();
        // An error can quote the request, which can contain any bytes.
        if let MemberMessage::Refused(_)
        | MemberMessage::Written { response: Response::Failed(_), .. }
        | MemberMessage::Reply { response: Response::Failed(_), .. } = message
        {
            return;
        }
        assert!(!(self.is_restricted && has_secret), "{message:?}");
        // The response to a renewal can overtake.
        if let MemberMessage::Written {
            response: Response::Applied(CommandResponse::Renewed(_)),
            ..
        } = message
        {
            return;
        }
        assert!(revision >= self.revision, "{message:?}");
        self.revision = revision;
        self.responses += 1;
        if let MemberMessage::Origin(Response::Applied(CommandResponse::OriginOpened(id))) = message
        {
            self.origin = id;
        }
    }

    fn forge(&mut self, kind: u8, input: &mut CaseReader<'_>) -> ClientFrame {
        match kind {
            5 => {
                let formats = if input.number() == 0 {
                    FormatRange::SUPPORTED
                } else {
                    FormatRange::new(TRIAL_FORMAT, TRIAL_FORMAT).expect("the range has a format")
                };
                let cluster = ClusterId::new(input.number());
                ClientFrame::Hello {
                    formats,
                    cluster,
                    seen: Revision::new(input.number()),
                    link: LinkIdentity::default(),
                    token: "*".to_owned(),
                }
            }
            6 => ClientFrame::Ping { number: input.number() },
            7 => ClientFrame::OpenOrigin,
            8 => ClientFrame::Pull { id: input.number() },
            9 => ClientFrame::Cancel { id: input.number() },
            10 => {
                let id = input.number();
                let from = Revision::new(input.number());
                let bits = input.byte();
                let filter = EventFilter {
                    no_puts: bits & 1 != 0,
                    no_deletes: bits & 2 != 0,
                    no_reserved: bits & 8 != 0,
                };
                let range = StepDecoder { input, window: REVISION_WINDOW }.range();
                ClientFrame::Watch { id, range, from, filter, include_prev: bits & 4 != 0 }
            }
            11 | 12 => {
                let id = input.number();
                let timeout = timeout(input);
                ClientFrame::Lookup {
                    id,
                    timeout,
                    lookup: lookup(input).as_ref().and_then(encode_lookup),
                }
            }
            14 => ClientFrame::TryWrite(self.write(input)),
            15 => {
                let since = Index::new(input.number());
                ClientFrame::OpenChosenOrigin(ChosenOrigin { client: input.number(), since })
            }
            _ => ClientFrame::Write(self.write(input)),
        }
    }

    /// Returns a write. With zeros as its numbers, it is the next one of the client.
    fn write(&mut self, input: &mut CaseReader<'_>) -> RelayedWrite {
        self.sequence += 1;
        let origin = Index::new(self.origin.get() ^ input.number());
        let sequence = self.sequence.wrapping_sub(input.number());
        let watermark = input.number();
        let timeout = timeout(input);
        let step = input.byte();
        let command = command(input, step);
        let mut payload = command.encode();
        restriction(input, step, &command).append_to(&mut payload);
        let command = payload.freeze().slice(COMMAND_HEADER_BYTES..);
        RelayedWrite { origin, sequence, watermark, timeout, is_physical: step > 0x80, command }
    }
}

/// Returns the longest timeout for 0, and otherwise a number of nanoseconds from 0 on.
fn timeout(input: &mut CaseReader<'_>) -> Duration {
    Duration::from_nanos(input.number().wrapping_sub(1))
}

fn lookup(input: &mut CaseReader<'_>) -> Option<Request> {
    let kind = input.byte();
    let mut draw = StepDecoder { input, window: REVISION_WINDOW };
    let flag = draw.input.flag();
    let number = draw.input.number();
    let revision = Revision::new(number);
    let freshness = Freshness {
        serializable: kind & 0x10 != 0,
        at_least: if kind & 0x20 != 0 { revision } else { Revision::default() },
        max_staleness: (kind & 0x40 != 0).then(|| Duration::from_nanos(number)),
    };
    let filter = |scope| LeaseFilter { scope, owner: flag.then(|| "other".into()), keys: None };
    Some(match kind % 16 {
        0 => return None,
        1 => read::Lease { lease: draw.lease(), filter: filter(draw.scope()), with_keys: flag }
            .into(),
        2 => read::Leases { filter: filter(draw.scope()), after: LeaseId::new(number) }.into(),
        3 => read::Attributes { range: draw.range() }.into(),
        4 => read::Keys { txn: draw.txn(1), freshness }.into(),
        5 => {
            let range = draw.range();
            let after = flag.then(|| draw.key());
            let size = |number| usize::try_from(number).unwrap_or(usize::MAX);
            let max_keys = size(draw.input.number());
            let max_bytes = size(draw.input.number());
            let at = (number > 0).then_some(revision);
            let keys_only = kind & 0x80 != 0;
            let query = ChunkQuery { range, at, after, max_keys, max_bytes, keys_only };
            read::Chunk { query, freshness }.into()
        }
        6 => read::Hash { at: flag.then_some(revision) }.into(),
        7 => read::MemberNames.into(),
        8 => wait::Progress { revision }.into(),
        9 => {
            let lease = if flag { draw.lease() } else { LeaseId::new(0) };
            wait::KeyGone { key: KeyIdentity { key: draw.key(), create_revision: revision, lease } }
                .into()
        }
        10 => {
            let name: &[u8] = if flag { b"/" } else { b"\xffquorate/queue/q/" };
            wait::Job { queue: [&draw.key(), name].concat().into(), lease: LeaseId::default() }
                .into()
        }
        11 if kind & 0x80 != 0 => {
            let client = if flag { "other" } else { "" }.into();
            wait::KeyTurn { client, call: number }.into()
        }
        13 | 14 => {
            let roles = [EntryRole::Waiter, EntryRole::Candidate(0), EntryRole::Leader(u32::MAX)];
            let role = roles[usize::from(kind) % roles.len()];
            let query = TurnQuery { key: draw.key(), token: flag.then_some(revision), role };
            if kind & 0x80 == 0 {
                read::CurrentTurn { query }.into()
            } else {
                wait::NextTurn { query }.into()
            }
        }
        15 if kind & 0x80 != 0 => {
            let claim = claim_command(&mut draw);
            wait::HandOver { queue: claim.queue, lease: claim.lease, after: revision }.into()
        }
        15 => {
            let filter = LeaseFilter::default();
            wait::ClaimEnd { lease: draw.lease(), filter, after: revision }.into()
        }
        _ => {
            let success = vec![OpCommand::Range(draw.query())];
            read::Keys { txn: TxnCommand { success, ..TxnCommand::default() }, freshness }.into()
        }
    })
}

#[cfg(test)]
mod tests {
    /// Without this test, a change of the frames could leave all cases stuck at their hello.
    #[test]
    fn the_member_serves_the_cases_of_the_corpus() {
        for (name, case) in crate::bounded::corpus("member_link") {
            let responses = super::run(&case).responses;
            assert!(responses >= 4 || name.starts_with("found-"), "{name}: {responses}");
        }
    }
}
