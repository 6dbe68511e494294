//! A format that exists only in tests, so that they can upgrade a cluster.
//!
//! Its number is one more than this release's newest format. It differs from that format in three
//! ways:
//!
//! - A command ends with a checksum.
//! - The checksum of an envelope is inverted.
//! - The head of a state snapshot, in a snapshot file and in a backup, is stored backwards.
//!
//! A node uses this format only if a test enables it by passing a range to `with_formats`.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Format, FormatRange};
use crate::base::codec::{Malformed, checksum};

/// The format that only tests have.
pub const TRIAL_FORMAT: Format = after(FormatRange::SUPPORTED.newest);

/// The supported formats of an imaginary next release, which introduces [`TRIAL_FORMAT`].
pub const NEXT_RELEASE: FormatRange = FormatRange::of_release(TRIAL_FORMAT);

const CHECKSUM_BYTES: usize = 4;

pub(super) const fn after(format: Format) -> Format {
    Format(format.0 + 1)
}

/// Converts an encoded command to the format `to`. The command's first byte gives its current
/// format.
///
/// This only removes or appends the checksum of the body. The body starts after `header_bytes`.
pub(crate) fn convert_command(payload: &mut BytesMut, header_bytes: usize, to: Format) {
    if payload[0] == TRIAL_FORMAT.0 {
        payload.truncate(payload.len() - CHECKSUM_BYTES);
    }
    if to == TRIAL_FORMAT {
        payload.put_u32_le(checksum(0, &payload[header_bytes..]));
    }
}

/// Returns the body of a command without its checksum.
pub(crate) fn command_body(body: Bytes, format: Format) -> Result<Bytes, Malformed> {
    match body.split_last_chunk::<CHECKSUM_BYTES>() {
        _ if format != TRIAL_FORMAT => Ok(body),
        Some((rest, sum)) if *sum == checksum(0, rest).to_le_bytes() => Ok(body.slice_ref(rest)),
        _ => Err(Malformed { what: "checksum of a command" }),
    }
}

/// Returns the checksum to store in an envelope: `sum`, but inverted in the trial format.
pub(crate) fn envelope_checksum(sum: u32, format: u8) -> u32 {
    if format == TRIAL_FORMAT.0 { !sum } else { sum }
}

/// Reverses a state snapshot's head if `format` is the trial format. This both encodes and decodes.
///
/// `head` does not include the head's first byte.
pub(crate) fn convert_head(head: Bytes, format: Format) -> Bytes {
    if format == TRIAL_FORMAT { head.iter().rev().copied().collect() } else { head }
}
