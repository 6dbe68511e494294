//! The encoding of a log record, and the checksum that chains it to the previous record.
//!
//! ```text
//!   0        4      5         8            16          24         28
//!   ├ length ┼ kind ┼ 0 0 0   ┼ index      ┼ term      ┼ checksum ┼ payload … ┼ zeros to 8 ┤
//! ```
//!
//! The checksum covers the 24 bytes before it and the payload. It continues from the checksum of
//! the previous record; for the first record of a segment, it continues from the seed of the
//! segment. A record is therefore valid only after the record that it originally followed. In a
//! reused file, an old record can never be mistaken for the next new one. The *chain* of a log is
//! the checksum of its last record.

use bytes::{BufMut, Bytes, BytesMut};

use super::super::sector::SectorWriter;
use crate::base::codec::{
    ByteReader, Encode, FixedWidthWriter, Malformed, checksum, decode_all, impl_encode, put_len,
};
use crate::base::entry::{Entry, EntryKind, HardState, LogPosition, SnapshotMetadata};
use crate::base::ids::{Index, NodeId, Term};

pub(super) const RECORD_HEADER_BYTES: usize = 28;
const COVERED_BYTES: usize = 24;
pub(super) const ALIGN_BYTES: usize = 8;

/// The kind that marks the end of the records. It is 0, because the zeros that fill a sector after
/// the last record read as a header of this kind.
const KIND_END: u8 = 0;
const KIND_ENTRY: u8 = 1;
const KIND_CONF_ENTRY: u8 = 2;
const KIND_HARD_STATE: u8 = 3;
const KIND_LOG_START: u8 = 4;
const KIND_SEAL: u8 = 5;

/// The position before the first entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::storage) struct LogStart {
    pub(in crate::storage) metadata: SnapshotMetadata,
    /// Whether the log starts from genesis, the initial state that is the same on every member. The
    /// log then needs no snapshot file.
    pub(in crate::storage) is_genesis: bool,
}

impl_encode!(struct LogStart { is_genesis, metadata });

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum WalRecord {
    Entry(Entry),
    HardState(HardState),
    /// The log restarts after this position, because a received snapshot replaced all entries. At
    /// the beginning of a segment, this record only repeats the current log start.
    LogStart(LogStart),
    /// The segment ends here, and the next one exists.
    Seal,
}

/// Writes an entry, and returns its checksum. `chain` is the checksum of the previous record.
pub(super) fn put_entry(out: &mut SectorWriter, chain: u32, entry: &Entry) -> u32 {
    let kind = match entry.kind {
        EntryKind::Normal => KIND_ENTRY,
        EntryKind::ConfChange => KIND_CONF_ENTRY,
    };
    put_record(out, chain, kind, entry.index, entry.term, &entry.data)
}

pub(super) fn put_hard_state(out: &mut SectorWriter, chain: u32, state: &HardState) -> u32 {
    put_record(
        out,
        chain,
        KIND_HARD_STATE,
        state.commit,
        state.term,
        &state.vote.get().to_le_bytes(),
    )
}

pub(super) fn put_log_start(out: &mut SectorWriter, chain: u32, log_start: &LogStart) -> u32 {
    let mut payload = BytesMut::new();
    log_start.encode_to(&mut FixedWidthWriter(&mut payload));
    put_record(
        out,
        chain,
        KIND_LOG_START,
        log_start.metadata.index,
        log_start.metadata.term,
        &payload,
    )
}

pub(super) fn put_seal(out: &mut SectorWriter, chain: u32, last: LogPosition) -> u32 {
    put_record(out, chain, KIND_SEAL, last.index, last.term, &[])
}

fn put_record(
    out: &mut SectorWriter,
    chain: u32,
    kind: u8,
    index: Index,
    term: Term,
    payload: &[u8],
) -> u32 {
    let mut covered = [0; COVERED_BYTES];
    put_len(&mut &mut covered[..], payload.len());
    covered[4] = kind;
    (&mut covered[8..]).put_u64_le(index.get());
    (&mut covered[16..]).put_u64_le(term.get());
    let chain = checksum(checksum(chain, &covered), payload);
    out.put(&covered);
    out.put(&chain.to_le_bytes());
    out.put(payload);
    out.put(&[0; ALIGN_BYTES][..padding(payload.len())]);
    chain
}

/// Returns the number of padding bytes after a payload of this length.
fn padding(payload: usize) -> usize {
    (ALIGN_BYTES - payload.wrapping_add(RECORD_HEADER_BYTES) % ALIGN_BYTES) % ALIGN_BYTES
}

/// Returns the length of the record that begins with `header`, including its padding.
///
/// Returns `None` if the records end here.
pub(super) fn record_bytes(header: &[u8]) -> Option<usize> {
    // Check only the length and the kind, which are always in the same sector. The other fields may
    // be in the next sector, which can contain the bytes of another write.
    let (length, rest) = header.split_first_chunk()?;
    let length = u32::from_le_bytes(*length);
    if length == 0 && rest.first() == Some(&KIND_END) {
        return None;
    }
    // The length is not verified yet, so the sum can exceed a `usize` of 32 bits.
    let payload = length as usize;
    Some(payload.saturating_add(RECORD_HEADER_BYTES).saturating_add(padding(payload)))
}

/// Returns the length and the stored checksum, if `bytes` begin with what looks like a record.
pub(super) fn peek(bytes: &[u8]) -> Option<(usize, u32)> {
    let &[_, _, _, _, KIND_ENTRY..=KIND_SEAL, 0, 0, 0, .., a, b, c, d] =
        bytes.first_chunk::<RECORD_HEADER_BYTES>()?
    else {
        return None;
    };
    let length = record_bytes(bytes).filter(|length| *length <= bytes.len())?;
    Some((length, u32::from_le_bytes([a, b, c, d])))
}

/// Decodes a record, and returns it with its checksum. `chain` is the previous record's checksum.
///
/// Returns `None` if the record is corrupt or does not follow the record with the checksum `chain`.
pub(super) fn decode(record: Bytes, chain: u32) -> Result<Option<(WalRecord, u32)>, Malformed> {
    let covered = record.get(..COVERED_BYTES).map(|covered| checksum(chain, covered));
    let mut reader = ByteReader::new(record);
    let length = reader.u32("record length")? as usize;
    let [kind, reserved @ ..] = reader.u32("record kind")?.to_le_bytes();
    let index = Index::new(reader.u64("record index")?);
    let term = Term::new(reader.u64("record term")?);
    let stored_checksum = reader.u32("record checksum")?;
    let payload = reader.take(length, "record")?;
    if covered.map(|covered| checksum(covered, &payload)) != Some(stored_checksum) {
        return Ok(None);
    }
    if reserved != [0; 3] {
        return Err(Malformed { what: "record header" });
    }
    let entry = |kind, data| WalRecord::Entry(Entry { index, term, kind, data });
    let record = match kind {
        KIND_ENTRY => entry(EntryKind::Normal, payload),
        KIND_CONF_ENTRY => entry(EntryKind::ConfChange, payload),
        KIND_HARD_STATE => {
            let mut reader = ByteReader::new(payload);
            let vote = NodeId::new(reader.u64("vote")?);
            reader.expect_end("hard state")?;
            WalRecord::HardState(HardState { term, vote, commit: index })
        }
        KIND_LOG_START => WalRecord::LogStart(decode_log_start(payload)?),
        KIND_SEAL => {
            ByteReader::new(payload).expect_end("seal")?;
            WalRecord::Seal
        }
        _ => return Err(Malformed { what: "record kind" }),
    };
    Ok(Some((record, stored_checksum)))
}

fn decode_log_start(payload: Bytes) -> Result<LogStart, Malformed> {
    decode_all(ByteReader::fixed_width(payload), "log start")
}

#[cfg(test)]
mod tests;
