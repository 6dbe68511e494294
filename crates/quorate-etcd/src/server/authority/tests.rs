//! Sends random requests in random pieces, and compares what `h2` decodes with what was sent.

use std::collections::VecDeque;

use fastrand::Rng;
use futures_util::FutureExt;
use quorate::internals::repetitions;
use tokio::io::{AsyncReadExt, join, sink};
use tokio::task::unconstrained;

use super::frames::{
    CONTINUATION, END_HEADERS, END_STREAM, FrameHeader, HEADERS, PADDED, PREFACE, PRIORITY,
};
use super::*;

const VALID: [&str; 4] = ["a", "localhost:2379", "[::1]:2379", "10.0.0.1"];
const INVALID: [&[u8]; 8] = [
    b"#initially=[http://127.0.0.1:2379]",
    b"http://localhost:2379",
    b"/run/etcd.sock",
    b"%2Frun%2Fetcd.sock",
    b"a:1:2",
    b"#",
    b"\xff\0",
    b"",
];

/// A client that chooses each form of HPACK and of the frames at random.
struct RandomClient {
    rng: Rng,
    /// The dynamic table. The first entry is the newest.
    table: VecDeque<(&'static str, Vec<u8>)>,
    table_bytes: usize,
    sent: Vec<u8>,
}

impl RandomClient {
    fn new(seed: u64) -> Self {
        let mut client = Self {
            rng: Rng::with_seed(seed),
            table: VecDeque::new(),
            table_bytes: 4096,
            sent: PREFACE.to_vec(),
        };
        // A connection starts with a SETTINGS frame.
        client.frame(4, 0, 0, b"");
        client
    }

    /// Sends a request, and returns the value of its header `other`.
    fn request(&mut self, stream: u32, authority: &[u8]) -> String {
        let mut block = Vec::new();
        if self.rng.u8(..20) == 0 {
            self.table_bytes = self.rng.usize(..=4096);
            integer(&mut block, 0x20, 5, self.table_bytes);
            self.evict();
        }
        // POST, http and the path "/".
        block.extend([0x83, 0x86, 0x84]);
        self.field(&mut block, ":authority", authority);
        let other = "/".repeat([1, 2, 3, self.rng.usize(..700)][self.rng.usize(..4)]);
        self.field(&mut block, "other", other.as_bytes());

        let mut cuts: Vec<_> =
            (0..self.rng.u8(..4)).map(|_| self.rng.usize(..block.len())).collect();
        cuts.extend([0, block.len()]);
        cuts.sort_unstable();
        let body = self.rng.bool().then_some(&block);
        for (index, cut) in cuts.windows(2).enumerate() {
            let mut payload = block[cut[0]..cut[1]].to_vec();
            let mut flags = if index + 2 == cuts.len() { END_HEADERS } else { 0 };
            if index == 0 {
                flags |= self.rng.u8(..) & (PADDED | PRIORITY);
                flags |= if body.is_none() { END_STREAM } else { 0 };
                if flags & PRIORITY != 0 {
                    payload = [&[0; 5], &*payload].concat();
                }
                if flags & PADDED != 0 {
                    payload = [&[2], &*payload, &[0; 2]].concat();
                }
            }
            self.frame(if index == 0 { HEADERS } else { CONTINUATION }, flags, stream, &payload);
        }
        if let Some(body) = body {
            self.frame(0, END_STREAM, stream, body);
        }
        other
    }

    fn field(&mut self, block: &mut Vec<u8>, name: &'static str, value: &[u8]) {
        let is_authority = name == ":authority";
        let known = self.table.iter().position(|entry| (entry.0, &*entry.1) == (name, value));
        let known = known.map(|age| 62 + age).or((is_authority && value.is_empty()).then_some(1));
        if let Some(index) = known
            && self.rng.u8(..4) > 0
        {
            integer(block, 0x80, 7, index);
            return;
        }
        let oldest = self.table.iter().rposition(|entry| entry.0 == name).map_or(0, |age| 62 + age);
        let index = [0, usize::from(is_authority), oldest][self.rng.usize(..3)];
        let forms = [(0x40, 6), (0x40, 6), (0x00, 4), (0x10, 4)];
        let (first, bits) = forms[self.rng.usize(if value.is_empty() { 2 } else { 0 }..4)];
        integer(block, first, bits, index);
        if index == 0 {
            self.string(block, name.as_bytes());
        }
        self.string(block, value);
        if first == 0x40 {
            self.table.push_front((name, value.to_vec()));
            self.evict();
        }
    }

    fn evict(&mut self) {
        let size = |(name, value): &(&str, Vec<u8>)| 32 + name.len() + value.len();
        while self.table.iter().map(size).sum::<usize>() > self.table_bytes {
            self.table.pop_back();
        }
    }

    fn string(&mut self, block: &mut Vec<u8>, text: &[u8]) {
        let mut coded = Vec::new();
        httlib_huffman::encode(text, &mut coded).unwrap();
        let (first, bytes) = if self.rng.bool() { (0x80, &*coded) } else { (0, text) };
        integer(block, first, 7, bytes.len());
        block.extend(bytes);
    }

    fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let payload_bytes = payload.len();
        let stream = stream.to_be_bytes();
        FrameHeader { payload_bytes, kind, flags, stream }.write(&mut self.sent);
        self.sent.extend(payload);
    }
}

fn integer(block: &mut Vec<u8>, first: u8, bits: u8, value: usize) {
    let limit = (1 << bits) - 1;
    block.push(first | u8::try_from(value.min(limit)).unwrap());
    let Some(mut rest) = value.checked_sub(limit) else { return };
    while rest >= 0x80 {
        block.push(0x80 | u8::try_from(rest & 0x7f).unwrap());
        rest >>= 7;
    }
    block.push(u8::try_from(rest).unwrap());
}

/// Returns what the server reads from `sent` with buffers of random sizes.
async fn repaired(sent: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut input = AuthorityRepair::new(sent);
    let mut output = Vec::new();
    let largest = 1 << rng.u8(..14);
    loop {
        let mut buffer = vec![0; rng.usize(1..=largest)];
        match input.read(&mut buffer).await.unwrap() {
            0 => return output,
            length => output.extend(&buffer[..length]),
        }
    }
}

#[tokio::test]
async fn h2_accepts_every_authority_and_receives_the_valid_ones() {
    for seed in 0..repetitions(100) {
        let mut client = RandomClient::new(seed);
        let mut expected = Vec::new();
        for stream in (1..120).step_by(2) {
            let valid = VALID[client.rng.usize(..4)];
            let long = vec![b'/'; client.rng.usize(1..5000)];
            let (sent, received) = match client.rng.usize(..14) {
                index @ ..8 => (INVALID[index], "!"),
                8 => (&*long, "!"),
                _ => (valid.as_bytes(), valid),
            };
            expected.push((received.to_owned(), client.request(stream, sent)));
        }
        let input = repaired(&client.sent, &mut client.rng).await;
        let (_open, idle) = tokio::io::duplex(1);
        let mut server =
            h2::server::handshake(join(AsyncReadExt::chain(&*input, idle), sink())).await.unwrap();
        let mut open_streams = Vec::new();
        for (index, (authority, other)) in expected.iter().enumerate() {
            let accepted = unconstrained(server.accept()).now_or_never().flatten();
            let (request, response) = accepted.expect("a request is missing").unwrap();
            let context = format!("seed {seed}, request {index}");
            assert_eq!(request.uri().authority().unwrap().as_str(), authority, "{context}");
            assert_eq!(request.headers()["other"], other, "{context}");
            open_streams.push((request, response));
        }
    }
}

#[tokio::test]
async fn a_connection_with_valid_authorities_is_not_changed() {
    for seed in 0..repetitions(50) {
        let mut client = RandomClient::new(seed);
        for stream in (1..60).step_by(2) {
            let authority = VALID[client.rng.usize(..4)];
            client.request(stream, authority.as_bytes());
        }
        // The connection can end at any byte.
        let sent = &client.sent[..client.rng.usize(..=client.sent.len())];
        assert!(repaired(sent, &mut client.rng).await == sent, "seed {seed}");
    }
}

#[tokio::test]
async fn http_1_is_not_changed() {
    let mut client = RandomClient::new(0);
    client.request(1, INVALID[0]);
    client.sent[..PREFACE.len()].copy_from_slice(b"PRINT / HTTP/1.1\r\nA:\r\n\r\n");
    assert_eq!(repaired(&client.sent, &mut client.rng).await, client.sent);
}

#[tokio::test]
async fn corrupt_frames_cause_no_panic() {
    for seed in 0..repetitions(2_000) {
        let mut client = RandomClient::new(seed);
        for (stream, authority) in (1..).step_by(2).zip(&INVALID[..3]) {
            client.request(stream, authority);
        }
        for _ in 0..4 {
            let index = client.rng.usize(PREFACE.len()..client.sent.len());
            client.sent[index] = client.rng.u8(..);
        }
        repaired(&client.sent, &mut client.rng).await;
    }
}

#[test]
fn an_endless_header_block_is_not_kept() {
    for payload_bytes in [0, 16 << 10, 1 << 20] {
        let mut client = RandomClient::new(0);
        let payload = vec![0x83; payload_bytes];
        client.frame(HEADERS, 0, 1, &payload);
        for _ in 0..9 {
            client.frame(CONTINUATION, 0, 1, &payload);
        }
        let mut repair = AuthorityRepair::new(());
        for piece in client.sent.chunks(1_000) {
            repair.receive(piece);
            assert!(repair.incomplete.len() <= 129 << 10);
        }
        assert!(repair.incomplete.is_empty());
    }
}
