//! The encoding of a command in a log entry. No other module knows an offset in it.
//!
//! ```text
//!   0         1      9             17     25         33          41
//!   | format  | node | incarnation | boot | sequence | watermark | command | restriction |
//!   '------------------ header, little-endian --------------------'
//! ```
//!
//! The header has a fixed length. So the caller's thread can encode the command, and the node fills
//! in the header later, when it proposes the command. The restriction is optional
//! (`restriction.rs`). The node is not 0, and the watermark is at most the sequence.
//!
//! The format number applies to the header, the command and the restriction. A member that skipped
//! an unknown field would silently diverge from the members that apply it, so every new field or
//! variant needs a new format, and decoding accepts only bytes that encoding writes.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{AllowedSender, Command, CommandProperties, Origin};
use crate::base::codec::{ByteReader, Encode, Malformed, impl_encode};
use crate::base::format::{Format, FormatRange};
use crate::base::ids::{BootId, Incarnation, NodeId};
use crate::state_machine::restriction::Restriction;
use crate::state_machine::txn::{MAX_DEPTH, MAX_ITEMS};

/// The length of the header in front of the encoded command.
pub const COMMAND_HEADER_BYTES: usize = 41;

impl_encode!(enum Command {
    1: Put(put),
    2: Delete(delete),
    3: Txn(txn),
    4: Job(job),
    5: Claim(claim),
    7: Compact { revision },
    8: Announce(announcement),
    9: Grant { lease, ttl, scope, process },
    10: Revoke { lease, granted_at, scope },
    11: Renew { leases, scope },
    12: Tick { advance },
    13: Continue,
    14: RaiseFormat { format },
    15: ChangeMembers(change),
    16: FinishChange { requested_at, refusal, secret },
    17: SetAttributes(changes),
    18: OpenOrigin { name },
    19: CheckState,
    20: ExtendedPut(extended),
    21: ProcessGone { process, link, grace },
    22: ProcessConnected { process, link },
    23: Padding { bytes },
    24: WallTime { time },
    25: OpenChosenOrigin { name, origin },
});

const PUT_TAG: u8 = 1;
const RAISE_FORMAT_TAG: u8 = 14;

impl Command {
    /// Encodes the command, and reserves space for the header, which [`set_header`] fills in. Until
    /// then, the header has only the format that the command needs.
    pub fn encode(&self) -> BytesMut {
        self.encode_with(&Restriction::default())
    }

    /// Like [`encode`](Self::encode), and appends `restriction`.
    pub fn encode_with(&self, restriction: &Restriction) -> BytesMut {
        self.encode_as(self.properties().format, restriction)
    }

    pub(super) fn encode_as(&self, format: Format, restriction: &Restriction) -> BytesMut {
        let value_bytes = match self {
            Self::Put(put) => put.key.len() + put.value.len(),
            // Enough for the entry of a lock, or for its release.
            Self::Txn(_) => 320,
            Self::Claim(claim) => claim.queue.len() + 32 * (claim.acks.len() + 1),
            Self::Job(command) => {
                command.queue.len() + command.new_job().map_or(0, |job| job.value.len())
            }
            _ => 0,
        };
        // The extra 64 bytes leave room for the header, the tag and the other fields.
        let stamp_bytes = restriction.client.as_ref().map_or(0, |stamp| stamp.name.len() + 32);
        let mut payload = BytesMut::with_capacity(value_bytes + 64 + stamp_bytes);
        payload.put_bytes(0, COMMAND_HEADER_BYTES);
        payload[0] = format.get();
        self.encode_to(&mut payload);
        restriction.append_to(&mut payload);
        payload
    }
}

/// Returns the format in the header of a payload, which can be newer than this release.
pub fn header_format(payload: &[u8]) -> Option<Format> {
    Format::new(*payload.first()?)
}

/// Returns the origin in the header of a payload, or `None` if the payload is too short.
#[inline]
pub fn header_origin(payload: &[u8]) -> Option<Origin> {
    let (fields, _) = payload.get(1..COMMAND_HEADER_BYTES)?.as_chunks();
    let field = |at: usize| u64::from_le_bytes(fields[at]);
    Some(Origin {
        node: NodeId::new(field(0)),
        incarnation: Incarnation::new(field(1)),
        boot: BootId::new(field(2)),
        sequence: field(3),
        watermark: field(4),
    })
}

/// Returns a payload without its header, as a client sends it.
pub fn without_header(payload: &Bytes) -> Bytes {
    payload.slice(COMMAND_HEADER_BYTES..)
}

/// Returns the new format if the payload is a `RaiseFormat` command.
///
/// A member examines its whole log for this before it starts, so this does not decode the others.
pub fn raised_format(payload: &[u8]) -> Option<Format> {
    match payload.get(COMMAND_HEADER_BYTES..)? {
        [RAISE_FORMAT_TAG, number, ..] => Format::new(*number),
        _ => None,
    }
}

/// Returns the key of a put, if the key is under 128 bytes. Does not validate the payload.
///
/// The result is only a hint for a prefetch, which must cost less than the cache miss.
pub fn put_key_hint(payload: &[u8]) -> Option<&[u8]> {
    match payload.get(COMMAND_HEADER_BYTES..)? {
        [PUT_TAG, len @ ..0x80, rest @ ..] => rest.get(..usize::from(*len)),
        _ => None,
    }
}

/// Returns true for most puts that have a value, and for no other command.
///
/// Such a put needs no value from the disk, so a large store need not decode it to find that out.
pub fn is_put_with_value(payload: &[u8]) -> bool {
    let value_len = |key: &[u8]| payload.get(COMMAND_HEADER_BYTES + 2 + key.len());
    put_key_hint(payload).and_then(value_len).is_some_and(|len| *len > 0)
}

/// Like [`set_header`], with the oldest format that has the command.
#[cfg(any(test, feature = "internals"))]
pub fn set_origin(payload: &mut BytesMut, origin: &Origin) {
    set_header(payload, header_format(payload).unwrap_or_default(), origin);
}

/// Writes the header into the space that [`Command::encode`] reserved, overwriting any old header.
pub fn set_header(payload: &mut BytesMut, format: Format, origin: &Origin) {
    set_format(payload, format);
    let mut header = &mut payload[1..COMMAND_HEADER_BYTES];
    header.put_u64_le(origin.node.get());
    header.put_u64_le(origin.incarnation.get());
    header.put_u64_le(origin.boot.get());
    header.put_u64_le(origin.sequence);
    header.put_u64_le(origin.watermark);
}

fn set_format(payload: &mut BytesMut, format: Format) {
    #[cfg(any(test, feature = "internals"))]
    crate::base::format::trial::convert_command(payload, COMMAND_HEADER_BYTES, format);
    payload[0] = format.get();
}

/// Encodes a caller's proposal in the older `format`, without the options that this format lacks.
///
/// So the call works before the format has risen, and only lacks its improvement.
pub fn downgrade(payload: &[u8], format: Format) -> Bytes {
    let mut payload = BytesMut::from(payload);
    set_format(&mut payload, format);
    let body = payload.split_off(COMMAND_HEADER_BYTES).freeze();
    let DecodedCommand { mut command, restriction, .. } =
        decode_body(body, usize::MAX).expect("this process has checked and encoded the command");
    match &mut command {
        Command::Job(job) => job.downgrade(format),
        Command::Txn(txn) => txn.downgrade(format),
        Command::Claim(claim) if format < Format::SECOND => claim.offer = None,
        // The other commands of callers have all their options in format 1.
        Command::Put(_)
        | Command::ExtendedPut(_)
        | Command::Claim(_)
        | Command::Delete(_)
        | Command::Revoke { .. }
        | Command::Renew { .. } => {}
        super::keyless_command!() => {}
    }
    assert!(command.properties().format <= format, "a caller's command has a form in each format");
    command.encode_to(&mut payload);
    restriction.append_to(&mut payload);
    payload.freeze()
}

/// Like [`decode_proposal`], but drops the restriction.
pub fn decode_command(payload: Bytes) -> Result<(Origin, Command), Malformed> {
    decode_proposal(payload).map(|(origin, command, _)| (origin, command))
}

/// Like [`decode_entry`], but drops the properties.
pub fn decode_proposal(payload: Bytes) -> Result<(Origin, Command, Restriction), Malformed> {
    decode_entry(payload).map(|(origin, decoded)| (origin, decoded.command, decoded.restriction))
}

/// A command that has arrived as bytes.
pub struct DecodedCommand {
    pub command: Command,
    pub properties: CommandProperties,
    pub restriction: Restriction,
}

/// Decodes the data of a log entry. Keys and values are slices of `payload`, not copies.
pub fn decode_entry(mut payload: Bytes) -> Result<(Origin, DecodedCommand), Malformed> {
    let format = header_format(&payload).filter(|format| FormatRange::READABLE.contains(*format));
    let format = format.ok_or(Malformed { what: "command format" })?;

    let origin = header_origin(&payload).ok_or(Malformed { what: "command header" })?;
    if origin.node.get() == 0 || origin.watermark > origin.sequence {
        return Err(Malformed { what: "command origin" });
    }

    payload.advance(COMMAND_HEADER_BYTES);
    #[cfg(any(test, feature = "internals"))]
    let payload = crate::base::format::trial::command_body(payload, format)?;
    // A member can append a restriction of any size, and all members must decode it.
    let decoded = decode_body(payload, usize::MAX)?;
    if decoded.properties.format > format {
        return Err(Malformed { what: "command format" });
    }
    Ok((origin, decoded))
}

/// Decodes the write of a client: a payload without the header.
///
/// The restriction may have up to [`MAX_ITEMS`] items, which bounds the memory used for decoding.
pub fn decode_request(body: Bytes) -> Result<(Command, Restriction), Malformed> {
    decode_body(body, MAX_ITEMS).map(|decoded| (decoded.command, decoded.restriction))
}

/// Decodes a payload that [`Command::encode`] has produced, and whose header is not set yet.
///
/// The result owns a copy of the bytes.
pub(super) fn decode_unstamped(payload: &[u8]) -> Result<(Command, Restriction), Malformed> {
    let decoded =
        decode_body(Bytes::copy_from_slice(&payload[COMMAND_HEADER_BYTES..]), usize::MAX)?;
    Ok((decoded.command, decoded.restriction))
}

/// Decodes a command, and a restriction with up to `max_items` items.
fn decode_body(body: Bytes, max_items: usize) -> Result<DecodedCommand, Malformed> {
    // A transaction can contain `MAX_DEPTH` levels of nested transactions.
    let mut reader = ByteReader::with_limits(body, MAX_ITEMS, MAX_DEPTH + 1);
    let command = Command::decode_from(&mut reader, "command")?;
    command.check().map_err(|_| Malformed { what: "content of a command" })?;
    let properties = command.properties();
    if reader.remaining() == 0 {
        return Ok(DecodedCommand { command, properties, restriction: Restriction::default() });
    }
    let what = "restriction of a command";
    let mut reader = ByteReader::with_limits(reader.into_rest(), max_items, 0);
    let mut restriction = Restriction::decode_from(&mut reader, what)?;
    if reader.remaining() > 0 && matches!(command, Command::Txn(_)) {
        restriction.attempt = Some(Encode::decode_from(&mut reader, what)?);
    }
    reader.expect_end(what)?;
    if restriction.is_empty()
        || (restriction.client.is_some() && properties.sender != AllowedSender::Any)
    {
        return Err(Malformed { what });
    }
    Ok(DecodedCommand { command, properties, restriction })
}
