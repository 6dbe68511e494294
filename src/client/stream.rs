//! The bytes of a link: frames in two lanes, so that renewals overtake bulk data.
//!
//! The stream consists of *pieces*. Each begins with 4 bytes, little-endian: its kind in the two
//! highest bits, and a number in the others.
//!
//! | kind | piece | number |
//! |---|---|---|
//! | 0 | a bulk frame, or its last part | the length that follows |
//! | 1 | an earlier part of a bulk frame | the length that follows |
//! | 2 | an urgent frame, also between the parts of a bulk one | the length that follows |
//! | 3 | an acknowledgement | the bytes received since the last one |
//!
//! Only lease renewals and their responses are urgent. An urgent frame cannot overtake bytes that
//! are already in the network's buffers. So the sender holds bulk frames back while a full
//! [`SendWindow`] of bytes is unacknowledged. The receiver sends no acknowledgement while it has
//! unprocessed bulk frames. It therefore buffers at most one window of them, and can always keep
//! reading until it reaches the next urgent frame.
//!
//! Without this flow control, the buffers of TCP would hold seconds of data on a slow link, and the
//! session of a healthy process would expire. A second connection for renewals would double the
//! connections and handshakes of each member. Small socket buffers cost throughput on long links,
//! and do not limit a proxy.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::base::codec::{Encode, Malformed};
use crate::base::send_window::SendWindow;
use crate::base::time::Instant;
use crate::transport::Lane;

const HEADER_BYTES: usize = 4;
const KIND_SHIFT: u32 = 30;
const MAX_NUMBER: usize = (1 << KIND_SHIFT) - 1;

const LAST_PART: usize = 0;
const EARLIER_PART: usize = 1;
const URGENT_FRAME: usize = 2;
const ACKNOWLEDGEMENT: usize = 3;

/// A receiver sends an acknowledgement only once this many received bytes are unacknowledged.
const ACKNOWLEDGED_BYTES: usize = 16 << 10;

/// A sender stops producing bulk frames while this many bytes of them are queued and unsent.
pub(super) const MAX_UNSENT_BYTES: usize = 64 << 10;

const MIN_WINDOW_BYTES: usize = 4 * ACKNOWLEDGED_BYTES;
pub const MAX_WINDOW_BYTES: usize = 1 << 20;

/// One end of the stream. The frames of one lane arrive in order.
#[derive(Debug)]
pub struct LinkStream {
    /// The frames to send, by lane.
    output: [FrameQueue; 2],
    window: SendWindow,
    /// The bytes that were received and are not acknowledged.
    unacknowledged: usize,
    /// Whether this end sends no acknowledgements for now, which stops the other end's bulk frames.
    pub is_input_paused: bool,
    /// The frames that have arrived, by lane.
    input: [FrameQueue; 2],
    piece: IncomingPiece,
}

#[derive(Debug)]
enum IncomingPiece {
    /// The first `len` bytes of the header have arrived.
    Header {
        header: [u8; HEADER_BYTES],
        len: usize,
    },
    /// The header is complete, and `missing` bytes of the body have not arrived yet.
    Body {
        kind: usize,
        missing: usize,
    },
    Invalid(Malformed),
}

impl IncomingPiece {
    /// The state between two pieces.
    const START: Self = Self::Header { header: [0; HEADER_BYTES], len: 0 };
}

/// A buffer of frames, each preceded by its length. The last frame can be incomplete.
#[derive(Debug, Default)]
struct FrameQueue {
    bytes: BytesMut,
    /// How many bytes at the start of `bytes` belong to complete frames, including their lengths.
    complete: usize,
}

impl Default for LinkStream {
    fn default() -> Self {
        Self {
            output: Default::default(),
            window: SendWindow::new(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES),
            unacknowledged: 0,
            is_input_paused: false,
            input: Default::default(),
            piece: IncomingPiece::START,
        }
    }
}

impl LinkStream {
    /// Queues a frame for [`take_output`](Self::take_output).
    pub fn send(&mut self, lane: Lane, frame: &impl Encode) {
        let queue = &mut self.output[lane as usize];
        queue.begin_frame();
        frame.encode_to(&mut queue.bytes);
        queue.finish_frame();
    }

    /// Returns the size of the bulk frames that wait to be sent.
    pub fn unsent_bytes(&self) -> usize {
        self.output[Lane::Bulk as usize].bytes.len()
    }

    /// Returns whether the sender should produce further bulk frames.
    pub fn has_room(&self) -> bool {
        self.unsent_bytes() < MAX_UNSENT_BYTES
    }

    /// Returns the next bytes for the transport, if any may be sent.
    pub fn take_output(&mut self, now: Instant, election_timeout: Duration) -> Option<Bytes> {
        let [urgent, bulk] = &mut self.output;
        let mut out = BytesMut::new();
        while let Some(len) = urgent.first_len() {
            out.put_slice(&header(URGENT_FRAME, len));
            urgent.pop(len, |frame| out.put_slice(frame));
        }

        self.window.advance(now, election_timeout);
        let room = self.window.room();
        if out.is_empty() && bulk.bytes.len() <= room {
            // All queued bulk frames fit in the window. Each frame's length prefix is also a valid
            // `LAST_PART` header, so the buffer can be sent as it is, without a copy.
            out = std::mem::take(bulk).bytes;
        }
        while out.len() < room
            && let Some(len) = bulk.first_len()
        {
            let part = len.min(room - out.len());
            out.put_slice(&header(if part == len { LAST_PART } else { EARLIER_PART }, part));
            bulk.pop(part, |frame| out.put_slice(frame));
        }

        let wants_more = !self.has_frame(Lane::Bulk) && !self.is_input_paused;
        if self.unacknowledged >= ACKNOWLEDGED_BYTES && wants_more {
            let count = self.unacknowledged.min(MAX_NUMBER);
            self.unacknowledged -= count;
            out.put_slice(&header(ACKNOWLEDGEMENT, count));
        }
        self.window.on_sent(out.len());
        (!out.is_empty()).then(|| out.freeze())
    }

    /// Takes bytes from the transport. A frame of more than `max_frame_bytes` is invalid.
    pub fn receive(&mut self, mut bytes: &[u8], max_frame_bytes: usize) {
        self.unacknowledged = self.unacknowledged.saturating_add(bytes.len());
        loop {
            match &mut self.piece {
                IncomingPiece::Header { header, len: HEADER_BYTES } => {
                    let header = u32::from_le_bytes(*header) as usize;
                    let kind = header >> KIND_SHIFT;
                    let number = header & MAX_NUMBER;
                    self.piece = self.begin_piece(kind, number, max_frame_bytes);
                }
                IncomingPiece::Body { kind, missing: 0 } => {
                    if *kind != EARLIER_PART {
                        self.input[lane_of(*kind)].finish_frame();
                    }
                    self.piece = IncomingPiece::START;
                }
                IncomingPiece::Header { header, len } if !bytes.is_empty() => {
                    let count = bytes.len().min(HEADER_BYTES - *len);
                    bytes.copy_to_slice(&mut header[*len..][..count]);
                    *len += count;
                }
                IncomingPiece::Body { kind, missing } if !bytes.is_empty() => {
                    let (part, rest) = bytes.split_at(bytes.len().min(*missing));
                    self.input[lane_of(*kind)].bytes.put_slice(part);
                    *missing -= part.len();
                    bytes = rest;
                }
                _ => return,
            }
        }
    }

    fn begin_piece(&mut self, kind: usize, number: usize, max_frame_bytes: usize) -> IncomingPiece {
        if kind == ACKNOWLEDGEMENT {
            self.window.on_delivered(number);
            return IncomingPiece::START;
        }
        let received = self.input[lane_of(kind)].begin_frame();
        if received + number > max_frame_bytes {
            return IncomingPiece::Invalid(Malformed { what: "length of a frame" });
        }
        IncomingPiece::Body { kind, missing: number }
    }

    /// Returns the size of the received frames that are not taken yet, complete or not.
    pub fn unread_bytes(&self) -> usize {
        self.input.iter().map(|queue| queue.bytes.len()).sum()
    }

    /// Returns how much of an incomplete bulk frame has arrived.
    pub fn arriving_bytes(&self) -> usize {
        let queue = &self.input[Lane::Bulk as usize];
        queue.bytes.len() - queue.complete
    }

    /// Returns the size of the next frame that has arrived in a lane.
    pub fn next_frame_bytes(&self, lane: Lane) -> Option<usize> {
        self.input[lane as usize].first_len()
    }

    pub fn has_frame(&self, lane: Lane) -> bool {
        self.input[lane as usize].complete > 0
    }

    /// Returns the next frame that has arrived in a lane.
    pub fn next_frame(&mut self, lane: Lane) -> Option<Bytes> {
        let queue = &mut self.input[lane as usize];
        // Copy the frame instead of slicing the buffer. Otherwise a key decoded from the frame
        // would keep the whole buffer alive.
        Some(queue.pop(queue.first_len()?, Bytes::copy_from_slice))
    }

    /// Receives `bytes` without a limit on the frame size, and returns the complete frames of both
    /// lanes.
    #[cfg(any(test, feature = "internals"))]
    pub fn receive_frames(&mut self, bytes: &[u8]) -> Vec<Bytes> {
        self.receive(bytes, MAX_NUMBER);
        let next = || self.next_frame(Lane::Bulk).or_else(|| self.next_frame(Lane::Urgent));
        std::iter::from_fn(next).collect()
    }

    /// Fails if invalid bytes have arrived. The stream discards everything after them.
    pub fn check(&self) -> Result<(), Malformed> {
        if let IncomingPiece::Invalid(cause) = self.piece { Err(cause) } else { Ok(()) }
    }
}

/// Encodes `frame` as a single piece, for tests that bypass the send window.
#[cfg(any(test, feature = "internals"))]
pub fn whole_frame(lane: Lane, frame: &[u8]) -> Bytes {
    let kind = if lane == Lane::Urgent { URGENT_FRAME } else { LAST_PART };
    [&header(kind, frame.len()), frame].concat().into()
}

/// The bytes that acknowledge everything that was sent.
#[cfg(any(test, feature = "internals"))]
pub const ACKNOWLEDGE_ALL: [u8; HEADER_BYTES] = [u8::MAX; HEADER_BYTES];

fn lane_of(kind: usize) -> usize {
    (if kind == URGENT_FRAME { Lane::Urgent } else { Lane::Bulk }) as usize
}

fn header(kind: usize, number: usize) -> [u8; HEADER_BYTES] {
    assert!(number <= MAX_NUMBER, "frames have limits");
    u32::try_from(kind << KIND_SHIFT | number).expect("a kind has two bits").to_le_bytes()
}

impl FrameQueue {
    /// Starts a new frame, or continues the incomplete one. Returns that frame's length so far.
    fn begin_frame(&mut self) -> usize {
        if self.bytes.len() == self.complete {
            self.bytes.put_bytes(0, HEADER_BYTES);
        }
        self.bytes.len() - self.complete - HEADER_BYTES
    }

    fn finish_frame(&mut self) {
        let (length, frame) = self.bytes[self.complete..].split_at_mut(HEADER_BYTES);
        length.copy_from_slice(&header(LAST_PART, frame.len()));
        self.complete = self.bytes.len();
    }

    /// Returns the length of the first frame if it is complete.
    fn first_len(&self) -> Option<usize> {
        self.bytes[..self.complete].first_chunk().map(|len| u32::from_le_bytes(*len) as usize)
    }

    /// Removes the first `len` bytes of the first frame, and passes them to `read`.
    fn pop<T>(&mut self, len: usize, read: impl FnOnce(&[u8]) -> T) -> T {
        let rest = self.first_len().expect("a frame is complete") - len;
        let result = read(&self.bytes[HEADER_BYTES..][..len]);
        // The remainder of the frame needs its own length prefix. Write it over the last bytes that
        // were just consumed.
        self.bytes[len..][..HEADER_BYTES].copy_from_slice(&header(LAST_PART, rest));
        let removed = if rest == 0 { HEADER_BYTES + len } else { len };
        self.bytes.advance(removed);
        self.complete -= removed;
        if self.bytes.is_empty() {
            // Free the buffer, so that an idle link takes little memory.
            self.bytes = BytesMut::new();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::testing::effort::repetitions;

    const TIMEOUT: Duration = Duration::from_secs(1);

    impl LinkStream {
        fn send_bytes(&mut self, lane: Lane, frame: &[u8]) {
            let queue = &mut self.output[lane as usize];
            queue.begin_frame();
            queue.bytes.put_slice(frame);
            queue.finish_frame();
        }
    }

    #[test]
    fn each_lane_delivers_its_frames_in_order_however_the_bytes_are_divided() {
        for seed in 0..repetitions(400) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut sender = LinkStream::default();
            let mut receiver = LinkStream::default();
            let mut expected = <[VecDeque<Vec<u8>>; 2]>::default();
            let mut wire = BytesMut::new();
            for step in 0.. {
                let lane = [Lane::Bulk, Lane::Urgent][rng.usize(..2)];
                if step < 40 {
                    let max = if lane == Lane::Urgent { 99 } else { 1 << rng.u8(..19) };
                    let frame: Vec<_> =
                        (0..=250).cycle().skip(step).take(rng.usize(..max)).collect();
                    sender.send_bytes(lane, &frame);
                    expected[lane as usize].push_back(frame);
                } else if expected.iter().all(VecDeque::is_empty) {
                    break;
                }
                assert!(step < 9_999, "seed {seed}: the stream is stuck");
                let now = Instant::from_nanos(step as u64 * 50_000_000);
                wire.extend(sender.take_output(now, TIMEOUT));
                let len = rng.usize(..=1 << (step % 20)).min(wire.len());
                receiver.receive(&wire.split_to(len), 1 << 18);
                while let Some(frame) = receiver.next_frame(lane) {
                    assert!(expected[lane as usize].pop_front().unwrap() == frame, "seed {seed}");
                }
                if let Some(acknowledgement) = receiver.take_output(now, TIMEOUT) {
                    sender.receive(&acknowledgement, 0);
                }
                assert_eq!(sender.check().and(receiver.check()), Ok(()));
            }
            assert_eq!((sender.unsent_bytes(), receiver.unread_bytes()), (0, 0));
        }
    }

    #[test]
    fn a_receiver_that_takes_no_frames_has_room_for_an_urgent_one() {
        let mut sender = LinkStream::default();
        let mut receiver = LinkStream::default();
        let now = Instant::default();
        for _ in 0..999 {
            sender.send_bytes(Lane::Bulk, &[7; 9_000]);
        }
        for round in 0..99 {
            sender.send_bytes(Lane::Urgent, b"renewal");
            receiver.receive(&sender.take_output(now, TIMEOUT).unwrap(), 9_000);
            assert_eq!(receiver.next_frame(Lane::Urgent).unwrap(), "renewal");
            while round < 7 && receiver.next_frame(Lane::Bulk).is_some() {}
            if let Some(acknowledgement) = receiver.take_output(now, TIMEOUT) {
                sender.receive(&acknowledgement, 0);
            }
        }
        assert_eq!(receiver.unread_bytes().abs_diff(MAX_WINDOW_BYTES) / 9_000, 0);
    }

    #[test]
    fn a_frame_that_is_too_large_is_refused_before_it_arrives() {
        let parts = [&header(EARLIER_PART, 2)[..], b"ab", &header(LAST_PART, 2)].concat();
        for bytes in [&parts[..], &header(URGENT_FRAME, 4)] {
            let mut stream = LinkStream::default();
            stream.receive(&[bytes, &[0; 99]].concat(), 3);
            assert!(stream.check().is_err() && stream.unread_bytes() < 9, "{bytes:?}");
        }
    }
}
