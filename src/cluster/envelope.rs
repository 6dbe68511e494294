//! Envelopes: the messages between members, each with a header and a body.
//!
//! ```text
//! 0        1       2          4          8          16       24     32
//! format   kind    size       checksum   cluster    from     to     incarnation of the sender
//!          40                            48                   56                     64
//!          incarnation of the receiver   boot of the sender   boot of the receiver   body ...
//! ```
//!
//! `size` is the size of the largest envelope that the sender accepts, in KiB. The checksum covers
//! everything except itself. An envelope for another node is rejected before its body is decoded. A
//! hello is always encoded in `Format::FIRST`.

use std::fmt::Display;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::consensus::{Message, QuorumMessage};
use super::io::SnapshotFile;
use super::members::{Echo, Hello, LinkReport, ProgressReport, StabilityReport};
use super::replication::crashes::CrashReport;
use super::replication::peers::MAX_LARGE_MESSAGE_BYTES;
use super::replication::state_checks::HashReport;
use crate::base::codec::{
    ByteReader, ByteWriter, Encode, FixedWidthWriter, Malformed, checksum, impl_encode,
};
use crate::base::format::Format;
use crate::base::ids::{BootId, ClusterId, Incarnation, Index, NodeId, Term};
use crate::base::members::MAX_LISTED_MEMBERS;
use crate::config::MIN_MESSAGE_BYTES;
use crate::error::{Error, ErrorKind};
use crate::mvcc::PositionList;
use crate::state_machine::header_origin;
use crate::transport::Lane;

/// The length of the header, in bytes.
pub const HEADER_BYTES: usize = 64;
/// The offset of the checksum. The checksum covers the bytes both before and after it.
const CHECKSUM_OFFSET: usize = 4;
/// The offset of the first byte that follows the checksum.
const CHECKSUM_END: usize = 8;

const KIND_RAFT: u8 = 1;
const KIND_CHUNK_ACK: u8 = 7;
const KIND_PIECE: u8 = 8;
const KIND_HELLO: u8 = 10;
const KIND_PROGRESS: u8 = 11;
const KIND_RECORDS: u8 = 14;
const KIND_LINKS: u8 = 16;
const KIND_QUORUM: u8 = 17;
const KIND_STABILITY: u8 = 18;
const KIND_EXPLICIT_TRANSFER: u8 = 19;
const KIND_ECHO: u8 = 21;

/// The maximum number of records that one request asks for.
pub const MAX_FETCHED_RECORDS: usize = 8192;

/// The maximum total number of list items in one hello or report.
const MAX_LIST_ITEMS: usize = 4 * MAX_LISTED_MEMBERS;

/// The fields of an envelope header that describe one member.
#[derive(Clone, Copy, Debug)]
pub struct EnvelopeAddress {
    /// The format in which the member sends.
    pub format: Format,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub boot: BootId,
    /// The size of the largest envelope that the member accepts, in bytes.
    pub max_message_bytes: usize,
}

/// An envelope with a valid header. Its body is not decoded yet.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub format: Format,
    pub from: NodeId,
    pub to: NodeId,
    pub from_incarnation: Incarnation,
    /// The receiver's incarnation as the sender knows it; `Incarnation(0)` if it is unknown.
    pub to_incarnation: Incarnation,
    pub from_boot: BootId,
    /// The last boot that the receiver has announced, as far as the sender knows; 0 if none.
    pub to_boot: BootId,
    /// The size of the largest envelope that the sender accepts, in bytes.
    pub max_message_bytes: usize,
    kind: u8,
    body: Bytes,
}

/// The content of an envelope.
#[derive(Debug)]
pub enum EnvelopeBody {
    /// A message of the Raft protocol.
    Raft(Message),
    /// Raft's request to campaign, if a caller has chosen the receiver as the next leader.
    ExplicitTransfer(Message),
    /// Writes that a follower forwards to the leader, which proposes them.
    Forward(Vec<Bytes>),
    /// A commit notice, or a message of a read round.
    Quorum(QuorumMessage),
    /// Asks the leader to run a read round, because the rounds of the sender do not complete.
    ReadIndex { request: u64 },
    /// The response to a `ReadIndex` request, after a quorum has confirmed the leader.
    ReadIndexResponse { request: u64, index: Index },
    /// An offer of a snapshot by the leader of `term`.
    SnapshotOffer { transfer: u64, term: Term, file: SnapshotFile },
    /// A part of an accepted snapshot.
    Chunk { transfer: u64, offset: u64, bytes: Bytes },
    /// The number of bytes that the receiver has stored, and the stage of the transfer.
    ChunkAck { transfer: u64, stored_bytes: u64, stage: TransferStage },
    /// Asks for the records at these positions, for a catch-up or a repair.
    FetchRecords { request: u64, positions: PositionList },
    /// The response to `FetchRecords`.
    Records { request: u64, records: FetchedRecords },
    /// A part of a message. A message is cut into pieces if it is too large for one envelope.
    Piece(MessagePiece),
    /// Reports a full disk. A follower sends it to the leader about its own disk. The leader sends
    /// it to all members if no majority has disk space.
    DiskFull {
        /// Whether the writes that add no data still fit.
        allows_cleanup: bool,
    },
    /// Introduces the sender, and may also reply to an earlier hello from the receiver.
    Hello(Box<Hello>),
    /// The leader's report on the progress and health of each member.
    Progress(ProgressReport),
    /// The sender's hash in a state check, and whether the sender needs the receiver's hash.
    Hash { report: HashReport, wants_reply: bool },
    /// The transport of the sender has reported that another member is gone.
    Crash(CrashReport),
    /// A follower's report on its links.
    Links(LinkReport),
    /// A member with a higher priority tells the leader that it could vote or lead.
    Stability(StabilityReport),
    /// Tells the leader that a job is overdue at this time of the sender's wall clock, in
    /// milliseconds since the Unix epoch. From format 2 on.
    WallTime { time: u64 },
    /// Measures the link between two members that can vote. From format 2 on.
    Echo(Box<Echo>),
}

/// The records with which a member answers a request of another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchedRecords {
    /// The requested records in order, as many as fit, each with its length in front. A record that
    /// the sender does not have is empty, and one whose value it cannot read is a stub.
    pub items: Bytes,
    /// False if the sender may be able to supply a missing value later, because its disk has
    /// reported an error or because it has not applied that revision yet.
    pub is_final: bool,
}

impl_encode!(struct FetchedRecords { items, is_final });

/// The stage of a snapshot transfer, as its receiver reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferStage {
    /// The receiver needs more chunks.
    Receiving,
    /// The receiver has installed the snapshot, or has all of its entries already.
    Done,
    /// The receiver will not install the snapshot.
    Rejected,
}

impl Envelope {
    /// Checks an envelope's header. `to` describes this member, and `from` is the sender according
    /// to the transport.
    pub fn open(to: &EnvelopeAddress, from: NodeId, mut bytes: Bytes) -> Result<Self, Error> {
        let Some(mut header) = bytes.get(..CHECKSUM_END) else {
            return Err(invalid_envelope(format!(
                "{} bytes (minimum {HEADER_BYTES})",
                bytes.len()
            )));
        };
        let format = Format::readable(
            header.get_u8().into(),
            format_args!("an envelope from member {from}"),
        )?;
        let kind = header.get_u8();
        let max_message_kib = header.get_u16_le();
        let sum = header.get_u32_le();
        if sum != envelope_checksum(&bytes) {
            return Err(Error::corrupt(format!(
                "envelope from member {from} is corrupt: invalid header or checksum"
            )));
        }

        bytes.advance(CHECKSUM_END);
        let mut reader = ByteReader::new(bytes);
        let truncated = |_| invalid_envelope("the header is truncated".to_owned());
        let cluster = ClusterId::new(reader.u64("cluster").map_err(truncated)?);
        let sender = NodeId::new(reader.u64("sender").map_err(truncated)?);
        let receiver = NodeId::new(reader.u64("receiver").map_err(truncated)?);
        let from_incarnation = Incarnation::new(reader.u64("incarnation").map_err(truncated)?);
        let to_incarnation = Incarnation::new(reader.u64("incarnation").map_err(truncated)?);
        let from_boot = BootId::new(reader.u64("boot").map_err(truncated)?);
        let to_boot = BootId::new(reader.u64("boot").map_err(truncated)?);

        if cluster != to.cluster {
            let text = format!("it is from cluster {cluster}, this node is in {}", to.cluster);
            return Err(Error::new(ErrorKind::Foreign, format!("envelope rejected: {text}")));
        }
        // Accept a hello even if it names another receiver id. A member that was down for a while
        // may still know this node under a former id.
        let is_for_other = receiver != to.node && kind != KIND_HELLO;
        if is_for_other || sender != from || sender == to.node {
            return Err(invalid_envelope(format!(
                "it is addressed from member {sender} to member {receiver}, but member {from} \
                 sent it to member {}",
                to.node
            )));
        }

        let max_message_bytes = (usize::from(max_message_kib) << 10).max(MIN_MESSAGE_BYTES);
        let body = reader.into_rest();
        Ok(Self {
            format,
            from,
            to: receiver,
            from_incarnation,
            to_incarnation,
            from_boot,
            to_boot,
            max_message_bytes,
            kind,
            body,
        })
    }

    /// Returns whether the body is a hello, which nodes exchange before they trust each other.
    pub fn is_hello(&self) -> bool {
        self.kind == KIND_HELLO
    }

    /// Returns whether the envelope shows that its sender works.
    ///
    /// A member sends echoes and reports on links, and takes part in read rounds, even while its
    /// disk hangs or the leader does not hear it.
    pub fn is_sign_of_life(&self) -> bool {
        !matches!(self.kind, KIND_LINKS | KIND_QUORUM | KIND_ECHO)
    }

    /// Replaces the body.
    pub fn with_body(self, kind: u8, body: Bytes) -> Self {
        Self { kind, body, ..self }
    }

    /// Takes out the body and decodes it.
    pub fn take_body(&mut self) -> Result<EnvelopeBody, Malformed> {
        EnvelopeBody::decode(self.kind, std::mem::take(&mut self.body))
    }
}

/// Defines the encoding of each body: its kind, and its fields in order.
macro_rules! bodies {
    ($($kind:tt $body:ident { $($field:tt: $name:ident),* })*) => {
        impl EnvelopeBody {
            pub fn kind(&self) -> u8 {
                match self {
                    $(Self::$body { .. } => $kind,)*
                }
            }

            fn encode_fields(&self, out: &mut impl ByteWriter) {
                match self {
                    $(Self::$body { $($field: $name),* } => { $($name.encode_to(out);)* })*
                }
            }

            fn decode_fields(kind: u8, mut reader: ByteReader) -> Result<Self, Malformed> {
                let body = match kind {
                    $($kind => Self::$body {
                        $($field: Encode::decode_from(&mut reader, stringify!($name))?),*
                    },)*
                    _ => return Err(Malformed { what: "envelope kind" }),
                };
                reader.expect_end("envelope")?;
                Ok(body)
            }
        }
    };
}

bodies! {
    KIND_RAFT Raft { 0: message }
    2 Forward { 0: writes }
    3 ReadIndex { request: request }
    4 ReadIndexResponse { request: request, index: index }
    5 SnapshotOffer { transfer: transfer, term: term, file: file }
    6 Chunk { transfer: transfer, offset: offset, bytes: bytes }
    KIND_CHUNK_ACK ChunkAck { transfer: transfer, stored_bytes: stored_bytes, stage: stage }
    KIND_PIECE Piece { 0: piece }
    9 DiskFull { allows_cleanup: allows_cleanup }
    KIND_HELLO Hello { 0: hello }
    KIND_PROGRESS Progress { 0: report }
    12 Hash { report: report, wants_reply: wants_reply }
    13 FetchRecords { request: request, positions: positions }
    KIND_RECORDS Records { request: request, records: records }
    15 Crash { 0: report }
    KIND_LINKS Links { 0: report }
    KIND_QUORUM Quorum { 0: message }
    KIND_STABILITY Stability { 0: report }
    KIND_EXPLICIT_TRANSFER ExplicitTransfer { 0: message }
    20 WallTime { time: time }
    KIND_ECHO Echo { 0: echo }
}

impl EnvelopeBody {
    /// Returns whether this kind of body uses the compact encoding instead of the fixed-width one.
    ///
    /// Only rare messages use the compact encoding.
    fn is_compact(kind: u8) -> bool {
        matches!(kind, KIND_HELLO | KIND_PROGRESS | KIND_LINKS)
    }

    fn encode(&self, out: &mut BytesMut) {
        if Self::is_compact(self.kind()) {
            self.encode_fields(out);
        } else {
            self.encode_fields(&mut FixedWidthWriter(out));
        }
    }

    fn decode(kind: u8, body: Bytes) -> Result<Self, Malformed> {
        let reader = if Self::is_compact(kind) {
            ByteReader::with_limits(body, MAX_LIST_ITEMS, 0)
        } else {
            ByteReader::fixed_width(body)
        };
        match Self::decode_fields(kind, reader)? {
            Self::Hello(hello) if !hello.is_valid() => Err(Malformed { what: "hello" }),
            Self::Progress(report) if !report.is_valid() => Err(Malformed { what: "report" }),
            Self::ExplicitTransfer(message) if !message.is_leadership_transfer() => {
                Err(Malformed { what: "request to campaign" })
            }
            Self::Echo(echo) if echo.report.on_trial.len() > MAX_LISTED_MEMBERS => {
                Err(Malformed { what: "echo" })
            }
            Self::FetchRecords { positions, .. }
                if positions.len() > MAX_FETCHED_RECORDS as u64 =>
            {
                Err(Malformed { what: "number of records" })
            }
            body => Ok(body),
        }
    }
}

impl_encode!(enum TransferStage { 0: Receiving, 1: Done, 2: Rejected });
impl_encode!(struct SnapshotFile { format, metadata, file_bytes, hash });

/// A part of a message. A message is cut into pieces if it is too large for one envelope (see
/// `peers.rs`).
#[derive(Clone, Debug)]
pub struct MessagePiece {
    /// The kind of the envelope that would contain the whole message.
    pub kind: u8,
    /// The size of the whole message.
    pub total_bytes: u32,
    /// The size of each piece, except for the last one.
    pub piece_bytes: u32,
    /// The hash of the message without its first piece. Together with `kind`, `total_bytes` and
    /// `piece_bytes`, it identifies the message.
    pub hash: u64,
    /// The position of this piece in the message, from 0.
    pub number: u32,
    pub bytes: Bytes,
}

/// The minimum size of a piece, except for the last one. It limits the number of pieces.
const MIN_PIECE_BYTES: usize = 1 << 10;

impl MessagePiece {
    /// The encoded size of a piece without its content.
    pub const HEADER_BYTES: usize = 21;

    /// Returns whether the whole message is [`EnvelopeBody::Records`].
    pub fn has_records(&self) -> bool {
        self.kind == KIND_RECORDS
    }

    /// Returns the size of the largest piece that fits into an envelope.
    pub fn max_bytes(max_envelope_bytes: usize) -> usize {
        const HEADERS: usize = HEADER_BYTES + MessagePiece::HEADER_BYTES;
        assert!(max_envelope_bytes >= HEADERS + MIN_PIECE_BYTES, "no piece fits into the envelope");
        max_envelope_bytes - HEADERS
    }

    /// Returns the number of pieces of the whole message.
    pub fn count(&self) -> usize {
        self.total_bytes.div_ceil(self.piece_bytes) as usize
    }

    pub fn is_of_same_message(&self, other: &Self) -> bool {
        (self.kind, self.total_bytes, self.piece_bytes, self.hash)
            == (other.kind, other.total_bytes, other.piece_bytes, other.hash)
    }

    /// Returns whether this piece's `number` and length are consistent with `total_bytes`.
    fn is_valid(&self) -> bool {
        let start = self.number.checked_mul(self.piece_bytes);
        let rest = start.and_then(|start| self.total_bytes.checked_sub(start));
        let size = rest.map(|rest| u64::from(rest.min(self.piece_bytes)));
        u64::from(self.piece_bytes) >= MIN_PIECE_BYTES as u64
            && !self.bytes.is_empty()
            && size == Some(self.bytes.len() as u64)
    }
}

impl Encode for MessagePiece {
    fn encode_to(&self, out: &mut impl ByteWriter) {
        let out = out.buffer();
        out.put_u8(self.kind);
        out.put_u32_le(self.total_bytes);
        out.put_u32_le(self.piece_bytes);
        out.put_u64_le(self.hash);
        out.put_u32_le(self.number);
        out.put_slice(&self.bytes);
    }

    fn decode_from(reader: &mut ByteReader, what: &'static str) -> Result<Self, Malformed> {
        let piece = Self {
            kind: reader.u8(what)?,
            total_bytes: reader.u32(what)?,
            piece_bytes: reader.u32(what)?,
            hash: reader.u64(what)?,
            number: reader.u32(what)?,
            bytes: reader.take(reader.remaining(), what)?,
        };
        let is_small = u64::from(piece.total_bytes) <= MAX_LARGE_MESSAGE_BYTES as u64;
        // Reject a piece whose reassembled message is itself a piece. Such nesting would make the
        // receiver recurse without a limit.
        let is_nested = piece.kind == KIND_PIECE;
        if is_small && !is_nested && piece.is_valid() { Ok(piece) } else { Err(Malformed { what }) }
    }
}

/// Decodes the body of an encoded envelope if it is of a rare kind.
///
/// The simulator calls this for every envelope, to check which rare messages occurred.
#[cfg(any(test, feature = "internals"))]
pub fn decode_if_rare(sealed: &Bytes) -> Option<EnvelopeBody> {
    let kind = *sealed.get(1)?;
    let is_rare = match kind {
        KIND_RAFT => Message::is_rare_kind(*sealed.get(HEADER_BYTES)?),
        KIND_CHUNK_ACK | KIND_EXPLICIT_TRANSFER => true,
        _ => false,
    };
    if is_rare { EnvelopeBody::decode(kind, sealed.slice(HEADER_BYTES..)).ok() } else { None }
}

/// Decodes the body of an encoded envelope if it is an append, or a piece of any large message.
#[cfg(any(test, feature = "internals"))]
pub fn decode_if_entries(sealed: &Bytes) -> Option<EnvelopeBody> {
    let kind = *sealed.get(1)?;
    let is_append = kind == KIND_RAFT && Message::is_append_kind(*sealed.get(HEADER_BYTES)?);
    let decode = || EnvelopeBody::decode(kind, sealed.slice(HEADER_BYTES..)).ok();
    if is_append || kind == KIND_PIECE { decode() } else { None }
}

/// Returns whether an encoded envelope is a hello, an echo, or a report on progress or on links.
#[cfg(any(test, feature = "internals"))]
pub fn is_about_members(sealed: &[u8]) -> bool {
    matches!(sealed.get(1), Some(&(KIND_HELLO | KIND_PROGRESS | KIND_LINKS | KIND_ECHO)))
}

fn invalid_envelope(reason: impl Display) -> Error {
    Error::invalid(format!("envelope rejected: {reason}"))
}

impl EnvelopeBody {
    /// Returns a number that identifies a large message. A repeated message has the same number.
    pub fn large_message_key(&self) -> u64 {
        match self {
            Self::Raft(message) => message.log_position(),
            Self::Forward(writes) => writes
                .first()
                .and_then(|write| header_origin(write))
                .map_or(0, |origin| origin.sequence),
            Self::FetchRecords { request, .. } | Self::Records { request, .. } => *request,
            _ => 0,
        }
    }

    /// Returns the transport lane for this body.
    pub fn lane(&self) -> Lane {
        match self {
            Self::Raft(message) | Self::ExplicitTransfer(message) => message.lane(),
            Self::Quorum(message) => message.lane(),
            Self::Echo(echo) if echo.padding.is_empty() => Lane::Urgent,
            Self::ReadIndex { .. }
            | Self::ReadIndexResponse { .. }
            | Self::DiskFull { .. }
            | Self::Hash { .. }
            | Self::Crash(_)
            | Self::Hello(_)
            | Self::Links(_)
            | Self::Stability(_)
            | Self::WallTime { .. }
            | Self::Progress(_) => Lane::Urgent,
            Self::Forward(_)
            | Self::SnapshotOffer { .. }
            | Self::Chunk { .. }
            | Self::ChunkAck { .. }
            | Self::FetchRecords { .. }
            | Self::Records { .. }
            | Self::Echo(_)
            | Self::Piece(_) => Lane::Bulk,
        }
    }

    /// Encodes the body and the header of an envelope for `to`.
    pub fn seal(
        &self,
        from: &EnvelopeAddress,
        to: NodeId,
        to_incarnation: Incarnation,
        to_boot: BootId,
    ) -> Bytes {
        let mut out = BytesMut::with_capacity(HEADER_BYTES + self.size_hint());
        out.put_u8(if self.kind() == KIND_HELLO { Format::FIRST } else { from.format }.get());
        out.put_u8(self.kind());
        // The size is sent in KiB as a `u16`, so the highest `max_message_bytes`, 64 MiB, is
        // announced as 1 KiB less.
        out.put_u16_le(u16::try_from(from.max_message_bytes >> 10).unwrap_or(u16::MAX));
        out.put_u32_le(0);
        out.put_u64_le(from.cluster.get());
        out.put_u64_le(from.node.get());
        out.put_u64_le(to.get());
        out.put_u64_le(from.incarnation.get());
        out.put_u64_le(to_incarnation.get());
        out.put_u64_le(from.boot.get());
        out.put_u64_le(to_boot.get());
        self.encode(&mut out);
        let sum = envelope_checksum(&out);
        out[CHECKSUM_OFFSET..CHECKSUM_END].copy_from_slice(&sum.to_le_bytes());
        out.freeze()
    }

    /// Returns the approximate encoded size, to allocate the buffer.
    fn size_hint(&self) -> usize {
        match self {
            Self::Raft(message) => message.size_hint(),
            Self::Forward(writes) => 4 + writes.iter().map(|write| write.len() + 4).sum::<usize>(),
            Self::Chunk { bytes, .. } => 20 + bytes.len(),
            Self::Records { records, .. } => 20 + records.items.len(),
            Self::Piece(piece) => MessagePiece::HEADER_BYTES + piece.bytes.len(),
            _ => 128,
        }
    }
}

/// Returns the checksum of an envelope. The first four bytes seed the checksum.
fn envelope_checksum(envelope: &[u8]) -> u32 {
    let seed = envelope.first_chunk().expect("the envelope contains its checksum");
    let sum = checksum(u32::from_le_bytes(*seed), &envelope[CHECKSUM_END..]);
    #[cfg(any(test, feature = "internals"))]
    let sum = crate::base::format::trial::envelope_checksum(sum, envelope[0]);
    sum
}

#[cfg(any(test, feature = "internals"))]
mod display;
#[cfg(test)]
mod tests;
