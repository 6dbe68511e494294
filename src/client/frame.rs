//! The frames that a client and a member exchange, and the limits that both sides must agree on.
//!
//! A frame is a value in the compact format of `codec.rs`, and `stream.rs` carries it. The
//! transport protects the bytes, so a frame has no checksum.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;

use crate::base::codec::{
    ByteReader, ByteWriter, Encode, Malformed, decode_all, impl_encode, put_variant,
};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{ClusterId, Index, NodeId, Revision, Term};
use crate::config::MAX_REQUEST_BYTES;
use crate::error::Error;
use crate::mvcc::{Event, EventFilter, KeyRange, Position};
use crate::requests::{
    ChangeWait, HashResult, LeaseState, Limits, Lookup, ReadRequest, Request, Response, WaitRequest,
};
use crate::state_machine::txn::{MAX_DEPTH, MAX_ITEMS};
use crate::state_machine::{ChosenOrigin, LeaseKeys};

/// A client's frame may be this many bytes larger than `max_request_bytes`.
pub(super) const FRAME_OVERHEAD_BYTES: usize = 256;

/// The maximum size of a frame from a member. It fits an event with a new and a previous value,
/// both of the maximum size.
pub const MAX_MEMBER_FRAME_BYTES: usize = 2 * MAX_REQUEST_BYTES + (2 << 20);

/// The maximum number of reads that a client can have in flight. Its writes have their own window.
pub(super) const MAX_READS: usize = 256;

/// The maximum total size of a client's reads in flight. The same limit applies separately to its
/// writes.
pub(super) const MAX_FLIGHT_BYTES: usize = 4 << 20;

/// The maximum total size of a client's watchers and waiting lookups.
pub(super) const MAX_WAIT_BYTES: usize = 16 << 20;

/// The fixed size that each watcher or waiting lookup counts towards `MAX_WAIT_BYTES`. The size of
/// its keys is added to this.
pub(super) const WAIT_OVERHEAD_BYTES: usize = 1 << 10;

/// The number of clients that a member reports while only other members have room for data.
pub(super) const NO_ROOM: u64 = u64::MAX;

/// A frame from a client to a member. The client chooses each `id`. Ids are below 2^63 and never
/// repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientFrame {
    /// The first frame. `cluster` is 0 until a member has welcomed the client.
    Hello {
        formats: FormatRange,
        cluster: ClusterId,
        seen: Revision,
        link: LinkIdentity,
        /// The `cluster_token` that the member must have.
        token: String,
    },
    /// Requests a pong. The pings of a link are numbered from 1.
    Ping {
        number: u64,
    },
    /// Requests an origin, the id under which the cluster deduplicates the client's writes.
    OpenOrigin,
    Write(RelayedWrite),
    /// Runs an encoded `Lookup`. `None` requests a linearizable read that returns no data.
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
    /// Ends a watcher or a waiting lookup.
    Cancel {
        id: u64,
    },
    /// The first frame that an administrator sends, in place of `Hello`. The administrator's later
    /// frames are defined in `admin/live/frame.rs`.
    Administer {
        formats: FormatRange,
    },
    /// The last frame of a client with tied leases that leaves this member. It shows that the end
    /// of the link is not a crash. The frame is urgent, so it can overtake even the `Hello`.
    Goodbye,
    /// Like `OpenOrigin`, but writes with the origin can follow immediately. From format 2 on.
    OpenChosenOrigin(ChosenOrigin),
    /// The first attempt of a write that enters a wait queue. If the entry would have to wait, the
    /// member responds with `Turn::Waiting` instead of proposing the write. From format 2 on.
    TryWrite(RelayedWrite),
}

impl_encode!(enum ClientFrame {
    1: Hello { formats, cluster, seen, link, token },
    2: Ping { number },
    3: OpenOrigin,
    4: Write(write),
    5: Lookup { id, timeout, lookup },
    6: Watch { id, range, from, filter, include_prev },
    7: Pull { id },
    8: Cancel { id },
    9: Administer { formats },
    10: Goodbye,
    11: OpenChosenOrigin(origin),
    12: TryWrite(write),
});

/// Identifies a link when a member reports its client as connected or gone (`server/presence.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkIdentity {
    /// Each link of a client has a higher number than the previous one.
    pub number: u64,
    /// The client's id, if it has ever requested a lease that is tied to its process.
    pub process: Option<u64>,
}

impl_encode!(struct LinkIdentity { number, process });

/// One attempt to send a client's write. The member relays it to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayedWrite {
    pub origin: Index,
    pub sequence: u64,
    /// The lowest sequence number whose response the client still waits for.
    pub watermark: u64,
    pub timeout: Duration,
    /// Whether the response to a compaction waits until the member has freed the memory.
    pub is_physical: bool,
    /// The encoded command, without a header.
    pub command: Bytes,
}

impl_encode!(struct RelayedWrite { origin, sequence, watermark, timeout, is_physical, command });

/// A frame from a member to a client.
#[derive(Debug)]
pub struct MemberFrame {
    pub term: Term,
    /// The revision of the member. The message contains nothing newer. Within one lane, the
    /// revisions of the frames never decrease.
    pub revision: Revision,
    pub message: MemberMessage,
}

impl_encode!(struct MemberFrame { term, revision, message });

#[derive(Debug)]
pub enum MemberMessage {
    /// The member accepts the client. The member's revision is at least the highest revision that
    /// the client has seen.
    Welcome {
        /// The format of all further frames.
        format: Format,
        cluster: ClusterId,
        member: NodeId,
        limits: Limits,
        /// The number of links that the member has, or `NO_ROOM`. Each pong has it too.
        clients: u64,
        shortcuts: WelcomeShortcuts,
    },
    /// The member does not serve the client, and closes the link.
    Refused(Error),
    /// Answers the ping `number`. A pong with the number 0 answers no ping: it shows that the
    /// member is alive while a large frame from the client is still arriving.
    Pong {
        number: u64,
        /// Whether a quorum has confirmed the state of the member within the last election timeout.
        is_current: bool,
        has_leader: bool,
        /// The watchers that wait for a page have no events up to this revision. 0 if no such
        /// revision is known.
        watched: Revision,
        clients: u64,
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
    /// The next events of watcher `id`. The page contains all remaining events before position
    /// `next`.
    Page {
        id: u64,
        events: Vec<Event>,
        next: Position,
    },
    /// The format of all further frames has risen. From format 2 on.
    FormatRisen(Format),
    /// The same `Page` for each of several watchers. From format 3 on.
    SharedPage {
        ids: Vec<u64>,
        events: Vec<Event>,
        next: Position,
    },
}

impl_encode!(enum MemberMessage {
    1: Welcome { format, cluster, member, limits, clients, shortcuts },
    2: Refused(error),
    3: Pong { number, is_current, has_leader, watched, clients },
    4: Origin(response),
    5: Written { sequence, response },
    6: Reply { id, response },
    7: Page { id, events, next },
    8: FormatRisen(format),
    9: SharedPage { ids, events, next },
});

/// What a client needs to choose ids itself, which saves it the wait for a commit.
#[derive(Debug)]
pub struct Shortcuts {
    /// The name of the client, and an entry that the member has applied, for a [`ChosenOrigin`].
    pub name: Bytes,
    pub applied: Index,
    /// Whether the access of the client lets it choose the id of a lease.
    pub chooses_lease_ids: bool,
}

impl_encode!(struct Shortcuts { name, applied, chooses_lease_ids });

/// The end of a welcome. It is `None` in format 1, and then takes no bytes.
#[derive(Debug, Default)]
pub struct WelcomeShortcuts(pub Option<Shortcuts>);

impl Encode for WelcomeShortcuts {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        if let Some(shortcuts) = &self.0 {
            shortcuts.encode_to(out);
        }
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let shortcuts = (reader.remaining() > 0).then(|| Shortcuts::decode_from(reader, what));
        shortcuts.transpose().map(Self)
    }
}

impl Encode for Response {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        match self {
            Self::Done => put_variant!(out, 1),
            Self::Failed(error) => put_variant!(out, 2, error),
            Self::Applied(response) => put_variant!(out, 3, response),
            Self::Lease(LeaseState { revision, info, keys: LeaseKeys::Listed(keys) }) => {
                put_variant!(out, 4, revision, info, keys);
            }
            Self::Leases(page) => put_variant!(out, 5, page),
            Self::Attributes(attributes) => put_variant!(out, 6, attributes),
            Self::Keys(response) => put_variant!(out, 7, response),
            Self::Chunk(page) => put_variant!(out, 8, page),
            Self::Hash(HashResult::Done(hash)) => put_variant!(out, 9, hash),
            Self::MemberNames(names) => put_variant!(out, 10, names),
            Self::Clock(now) => put_variant!(out, 11, now),
            Self::ClientNames(names) => put_variant!(out, 12, names),
            Self::Turn(turn) => put_variant!(out, 13, turn),
            Self::Handed(handed) => put_variant!(out, 14, handed),
            Self::Outdated(outdated) => put_variant!(out, 15, outdated),
            Self::Lease(_)
            | Self::Opened(_)
            | Self::Hash(HashResult::Pinned(_))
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
            9 => Encode::decode_from(reader, what).map(HashResult::Done).map(Self::Hash),
            10 => Encode::decode_from(reader, what).map(Self::MemberNames),
            11 => Encode::decode_from(reader, what).map(Self::Clock),
            12 => Encode::decode_from(reader, what).map(Self::ClientNames),
            13 => Encode::decode_from(reader, what).map(Self::Turn),
            14 => Encode::decode_from(reader, what).map(Self::Handed),
            15 => Encode::decode_from(reader, what).map(Self::Outdated),
            _ => Err(Malformed { what }),
        }
    }
}

/// Encodes a request for [`ClientFrame::Lookup`], if it is a [`Lookup`] or a [`ChangeWait`].
pub fn encode_lookup(request: &Request) -> Option<Bytes> {
    fn encode(request: &impl Encode) -> Bytes {
        let mut encoded = bytes::BytesMut::with_capacity(128);
        request.encode_to(&mut encoded);
        encoded.freeze()
    }

    match request {
        Request::Read(ReadRequest::Lookup(lookup)) => Some(encode(&**lookup)),
        Request::Wait(WaitRequest::Change(wait)) => Some(encode(&**wait)),
        _ => None,
    }
}

/// Reverses [`encode_lookup`]. No lookup has the tag of a wait.
pub fn decode_lookup(encoded: &Bytes) -> Result<Either<Lookup, ChangeWait>, Malformed> {
    let reader = || ByteReader::with_limits(encoded.clone(), MAX_ITEMS, MAX_DEPTH + 1);
    let lookup = decode_all(reader(), "lookup").map(Either::Left);
    lookup.or_else(|_| decode_all(reader(), "lookup").map(Either::Right))
}

impl ClientFrame {
    pub fn decode(frame: Bytes) -> Result<Self, Malformed> {
        decode_all(ByteReader::new(frame), "frame of a client")
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn encode(&self) -> Bytes {
        let mut out = bytes::BytesMut::new();
        self.encode_to(&mut out);
        out.freeze()
    }
}

impl MemberFrame {
    pub fn decode(frame: Bytes) -> Result<Self, Malformed> {
        // Allow extra depth, because the response to a repeated write wraps a whole transaction
        // response.
        decode_all(ByteReader::with_limits(frame, usize::MAX, MAX_DEPTH + 2), "frame of a member")
    }

    #[cfg(any(test, feature = "internals"))]
    pub fn encode(&self) -> Bytes {
        let mut out = bytes::BytesMut::new();
        self.encode_to(&mut out);
        out.freeze()
    }
}
