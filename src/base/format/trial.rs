//! A format that exists only in tests, so that they can upgrade a cluster.
//!
//! It follows the newest format of this release, and differs from it in three ways:
//!
//! - A command ends with a checksum.
//! - The checksum of an envelope is inverted.
//! - The head of a state snapshot, in a snapshot file and in a backup, is stored backwards.
//!
//! A node uses it only if a test has set a range that contains it, with `with_formats`.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Format, FormatRange};
use crate::base::codec::{Malformed, checksum};

/// The format that only tests have.
pub const TRIAL_FORMAT: Format = after(FormatRange::SUPPORTED.newest);

/// The range of the release that would introduce [`TRIAL_FORMAT`].
pub const NEXT_RELEASE: FormatRange =
    FormatRange { oldest: FormatRange::SUPPORTED.newest, newest: TRIAL_FORMAT };

/// The range of a still later release, which has dropped the formats before [`TRIAL_FORMAT`].
pub const RELEASE_AFTER_NEXT: FormatRange =
    FormatRange { oldest: TRIAL_FORMAT, newest: TRIAL_FORMAT };

const CHECKSUM_BYTES: usize = 4;

pub(super) const fn after(format: Format) -> Format {
    Format(format.0 + 1)
}

/// Converts a command from the format in its header to the format `to`.
///
/// This only removes or appends the checksum of the body, which starts after `header_bytes`.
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

/// Returns the checksum that an envelope in `format` stores for the plain checksum `sum`.
pub(crate) fn envelope_checksum(sum: u32, format: u8) -> u32 {
    if format == TRIAL_FORMAT.0 { !sum } else { sum }
}

/// Converts the head of a state snapshot, after its first byte, from or to a format.
pub(crate) fn convert_head(head: Bytes, format: Format) -> Bytes {
    if format == TRIAL_FORMAT { head.iter().rev().copied().collect() } else { head }
}
