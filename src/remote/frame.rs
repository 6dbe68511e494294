//! The frames of a link, and the limits that both ends know.
//!
//! A frame is its length in 4 bytes, little-endian, and a value in the compact format of
//! `codec.rs`. The transport protects the bytes, so a frame has no checksum.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::backend::{Limits, Response};
use crate::codec::{ByteReader, ByteWriter, Encode, Malformed, decode_all, impl_encode};
use crate::config::MAX_REQUEST_BYTES;
use crate::error::Error;
use crate::format::{Format, FormatRange};
use crate::ids::{ClusterId, Index, NodeId, Revision, Term};
use crate::managed_lease::LeaseState;
use crate::mvcc::{Event, EventFilter, KeyRange, Position};
use crate::state_machine::LeaseKeys;
use crate::state_machine::txn::MAX_DEPTH;

/// The size of the length before each frame.
const LENGTH_BYTES: usize = 4;

/// What a frame of a client may contain in addition to the largest request.
pub(super) const FRAME_OVERHEAD_BYTES: usize = 256;

/// The size of the largest frame of any member: an event with two of the largest values.
pub(super) const MAX_MEMBER_FRAME_BYTES: usize = 2 * MAX_REQUEST_BYTES + (2 << 20);

/// The number of reads that a client has in flight. Its writes have their own window.
pub(super) const MAX_READS: usize = 256;

/// The size of the reads that a client has in flight, and also of its writes.
pub(super) const MAX_FLIGHT_BYTES: usize = 4 << 20;

/// The size of all watchers and waiting lookups of a client.
pub(super) const MAX_WAIT_BYTES: usize = 16 << 20;

/// What a watcher or a waiting lookup counts in addition to its keys.
pub(super) const WAIT_OVERHEAD_BYTES: usize = 1 << 10;

/// What a client sends. It chooses the ids, which are below 2^63 and never repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientFrame {
    /// The first frame. `cluster` is 0 until a member has welcomed the client.
    Hello {
        formats: FormatRange,
        cluster: ClusterId,
        seen: Revision,
    },
    /// The numbers count from 1.
    Ping {
        number: u64,
    },
    /// Requests an origin for the client's writes.
    OpenOrigin,
    Write(RelayedWrite),
    /// An encoded `Lookup`, or without one a linearizable read of nothing.
    Lookup {
        id: u64,
        timeout: Duration,
        lookup: Option<Bytes>,
    },
    /// Starts a watcher, and requests its first page.
    Watch {
        id: u64,
        range: KeyRange,
        from: Revision,
        filter: EventFilter,
        include_prev: bool,
    },
    /// Requests the next page of a watcher.
    Pull {
        id: u64,
    },
    /// Ends a watcher or a waiting lookup, or gives up the item that the lookup has reserved.
    Cancel {
        id: u64,
    },
}

impl_encode!(enum ClientFrame {
    1: Hello { formats, cluster, seen },
    2: Ping { number },
    3: OpenOrigin,
    4: Write(write),
    5: Lookup { id, timeout, lookup },
    6: Watch { id, range, from, filter, include_prev },
    7: Pull { id },
    8: Cancel { id },
});

/// One attempt of a write of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedWrite {
    pub origin: Index,
    pub sequence: u64,
    /// The lowest sequence that the client still waits for.
    pub watermark: u64,
    pub timeout: Duration,
    /// Whether the response to a compaction waits until the member has freed the memory.
    pub is_physical: bool,
    /// The encoded command, without a header.
    pub command: Bytes,
}

impl_encode!(struct RelayedWrite { origin, sequence, watermark, timeout, is_physical, command });

/// What a member sends.
#[derive(Debug)]
pub struct MemberFrame {
    pub term: Term,
    /// The revision of the member. The message contains nothing newer.
    pub revision: Revision,
    pub message: MemberMessage,
}

impl_encode!(struct MemberFrame { term, revision, message });

#[derive(Debug)]
pub enum MemberMessage {
    /// The member has reached the revision that the client has seen.
    Welcome {
        /// The format of all further frames.
        format: Format,
        cluster: ClusterId,
        member: NodeId,
        limits: Limits,
    },
    /// The member does not serve the client, and closes the link.
    Refused(Error),
    /// Answers a ping, or with the number 0 reports that a large frame is arriving.
    Pong {
        number: u64,
        /// Whether a quorum has confirmed the state of the member within an election timeout.
        is_current: bool,
        has_leader: bool,
        /// The watchers that wait for a page have no events up to this revision. 0 if unknown.
        watched: Revision,
    },
    /// The response to `OpenOrigin`.
    Origin(Response),
    Written {
        sequence: u64,
        response: Response,
    },
    /// The response to a lookup, or the error that has ended a watcher.
    Reply {
        id: u64,
        response: Response,
    },
    /// All further events of a watcher that are before the position `next`.
    Page {
        id: u64,
        events: Vec<Event>,
        next: Position,
    },
}

impl_encode!(enum MemberMessage {
    1: Welcome { format, cluster, member, limits },
    2: Refused(error),
    3: Pong { number, is_current, has_leader, watched },
    4: Origin(response),
    5: Written { sequence, response },
    6: Reply { id, response },
    7: Page { id, events, next },
});

impl Encode for Response {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        fn put(tag: u8, value: &impl Encode, out: &mut impl ByteWriter) {
            out.buffer().put_u8(tag);
            value.encode_to(out);
        }
        match self {
            Self::Done => out.buffer().put_u8(1),
            Self::Failed(error) => put(2, error, out),
            Self::Applied(response) => put(3, response, out),
            Self::Lease(LeaseState { revision, info, keys: LeaseKeys::Listed(keys) }) => {
                put(4, revision, out);
                info.encode_to(out);
                keys.encode_to(out);
            }
            Self::Leases(page) => put(5, page, out),
            Self::Attributes(attributes) => put(6, attributes, out),
            Self::Keys(response) => put(7, response, out),
            Self::Chunk(page) => put(8, page, out),
            Self::Hash(hash) => put(9, hash, out),
            Self::MemberNames(names) => put(10, names, out),
            Self::Item(key) => put(11, key, out),
            Self::Lease(_)
            | Self::Opened(_)
            | Self::Pinned(_)
            | Self::Members(_)
            | Self::Values(_) => {
                unreachable!("no request of a client has this response")
            }
        }
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        match reader.u8(what)? {
            1 => Ok(Self::Done),
            2 => Encode::decode_from(reader, what).map(Self::Failed),
            3 => Encode::decode_from(reader, what).map(Self::Applied),
            4 => {
                let (revision, (info, keys)) = Encode::decode_from(reader, what)?;
                Ok(Self::Lease(LeaseState { revision, info, keys: LeaseKeys::Listed(keys) }))
            }
            5 => Encode::decode_from(reader, what).map(Self::Leases),
            6 => Encode::decode_from(reader, what).map(Self::Attributes),
            7 => Encode::decode_from(reader, what).map(Self::Keys),
            8 => Encode::decode_from(reader, what).map(Self::Chunk),
            9 => Encode::decode_from(reader, what).map(Self::Hash),
            10 => Encode::decode_from(reader, what).map(Self::MemberNames),
            11 => Encode::decode_from(reader, what).map(Self::Item),
            _ => Err(Malformed { what }),
        }
    }
}

impl ClientFrame {
    /// Decodes a frame without its length.
    pub fn decode(frame: Bytes) -> Result<Self, Malformed> {
        decode_all(ByteReader::new(frame), "frame of a client")
    }

    pub fn write_to(&self, out: &mut BytesMut) {
        write_frame(self, out);
    }
}

impl MemberFrame {
    /// Decodes a frame without its length.
    pub fn decode(frame: Bytes) -> Result<Self, Malformed> {
        // A repeated response contains that of a transaction.
        decode_all(ByteReader::with_limits(frame, usize::MAX, MAX_DEPTH + 2), "frame of a member")
    }

    pub fn write_to(&self, out: &mut BytesMut) {
        write_frame(self, out);
    }
}

fn write_frame(frame: &impl Encode, out: &mut BytesMut) {
    let start = out.len();
    out.put_bytes(0, LENGTH_BYTES);
    frame.encode_to(out);
    let len = u32::try_from(out.len() - start - LENGTH_BYTES).expect("frames have limits");
    out[start..start + LENGTH_BYTES].copy_from_slice(&len.to_le_bytes());
}

/// The received bytes of a link that are not processed yet.
#[derive(Debug, Default)]
pub(super) struct FrameReader {
    buffer: BytesMut,
}

impl FrameReader {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns whether [`next`](Self::next) needs more bytes.
    pub(super) fn is_incomplete(&self, max_bytes: usize) -> bool {
        self.next_len().is_none_or(|len| len <= max_bytes && self.buffered() < LENGTH_BYTES + len)
    }

    fn next_len(&self) -> Option<usize> {
        self.buffer.first_chunk().map(|len| u32::from_le_bytes(*len) as usize)
    }

    /// Returns the next frame if it is complete. Fails as soon as it is known to be too large.
    pub(super) fn next(&mut self, max_bytes: usize) -> Result<Option<Bytes>, Malformed> {
        let Some(len) = self.next_len().filter(|_| !self.is_incomplete(max_bytes)) else {
            return Ok(None);
        };
        if len > max_bytes {
            return Err(Malformed { what: "length of a frame" });
        }
        // A copy, because a key in a slice would keep the whole buffer in memory.
        let frame = Bytes::copy_from_slice(&self.buffer[LENGTH_BYTES..][..len]);
        self.buffer.advance(LENGTH_BYTES + len);
        if self.buffer.is_empty() {
            // An idle link holds no buffer.
            self.buffer = BytesMut::new();
        }
        Ok(Some(frame))
    }
}
