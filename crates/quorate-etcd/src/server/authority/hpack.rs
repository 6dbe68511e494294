//! Finds and replaces the authority in a header block (RFC 7541), and decodes no other field.
//!
//! A client sends a header value once, and later refers to it by its index in the dynamic table.
//! These references need no change, because `h2` has stored the replacement in its own copy of that
//! table.
//!
//! A shorter replacement does not invalidate any index. Indexes count from the newest entry, and
//! `h2` merely evicts old entries later than the client does. The replacement is longer only if the
//! original value is empty. Encoders never add an empty authority to the dynamic table, because the
//! static table already has one.

use axum::http::uri::Authority;
use httlib_huffman::DecoderSpeed;

/// The header name `:authority` in three forms: plain text, Huffman-coded, and as an index into the
/// static table.
const NAME: &[u8] = b":authority";
const HUFFMAN_NAME: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
const NAME_INDEX: u8 = 1;

const FIRST_DYNAMIC_INDEX: usize = 62;

/// Bits in a field's first byte. `INDEXED` marks a reference to a table entry. `ADDED` marks a
/// literal field that is added to the dynamic table.
const INDEXED: u8 = 0x80;
const ADDED: u8 = 0x40;
/// The bit pattern that starts an instruction to resize the dynamic table.
const SIZE_UPDATE: u8 = 0x20;

const REPLACEMENT: u8 = b'!';

/// A bit set that marks the `:authority` entries in the dynamic table. Bit 0 is the newest entry.
///
/// 128 bits suffice: the table has at most 4096 bytes, and each entry takes more than 32.
#[derive(Default)]
pub(super) struct AuthorityEntries(u128);

impl AuthorityEntries {
    /// Returns a copy of `block` with each invalid authority replaced, or `None` if `block` needs
    /// no repair.
    pub(super) fn repair(&mut self, block: &[u8]) -> Option<Vec<u8>> {
        let mut repaired = Vec::new();
        let mut copied = 0;
        let mut rest = block;
        while let Some(&first) = rest.first() {
            let start = block.len() - rest.len();
            // Give up on a malformed block. `h2` will close the connection anyway.
            let is_invalid_authority = self.read_field(&mut rest)?;
            if is_invalid_authority {
                let added = if first & INDEXED == 0 { first & ADDED } else { 0 };
                repaired.extend_from_slice(&block[copied..start]);
                repaired.extend([added | NAME_INDEX, 1, REPLACEMENT]);
                copied = block.len() - rest.len();
            }
        }
        (copied > 0).then(|| [&repaired, &block[copied..]].concat())
    }

    /// Reads a field, and returns whether it is an invalid authority, or `None` if it is malformed.
    fn read_field(&mut self, input: &mut &[u8]) -> Option<bool> {
        let first = *input.first()?;
        if first & INDEXED != 0 {
            // The field refers to a table entry. The static table's `:authority` entry has an empty
            // value, so a reference to that entry is invalid.
            return Some(read_integer(input, 7)? == usize::from(NAME_INDEX));
        }
        let is_added = first & ADDED != 0;
        if !is_added && first & SIZE_UPDATE != 0 {
            read_integer(input, 5)?;
            return Some(false);
        }
        let is_authority = match read_integer(input, if is_added { 6 } else { 4 })? {
            0 => matches!(read_string(input)?, (false, NAME) | (true, HUFFMAN_NAME)),
            index => match index.checked_sub(FIRST_DYNAMIC_INDEX) {
                Some(age) => self.0.checked_shr(age.try_into().ok()?)? & 1 == 1,
                None => index == usize::from(NAME_INDEX),
            },
        };
        let (is_huffman, value) = read_string(input)?;
        if is_added {
            self.0 = self.0 << 1 | u128::from(is_authority);
        }
        if !is_authority {
            return Some(false);
        }
        let mut decoded = Vec::new();
        if is_huffman {
            httlib_huffman::decode(value, &mut decoded, DecoderSpeed::FourBits).ok()?;
        }
        Some(Authority::try_from(if is_huffman { &decoded } else { value }).is_err())
    }
}

/// Reads an integer that begins in the lowest `bits` of the first byte.
fn read_integer(input: &mut &[u8], bits: u8) -> Option<usize> {
    let limit = (1 << bits) - 1;
    let mut value = usize::from(*input.split_off_first()?) & limit;
    if value < limit {
        return Some(value);
    }
    // Like `h2`, accept at most four more bytes.
    for shift in [0, 7, 14, 21] {
        let byte = *input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Reads a string. Returns whether it is Huffman-coded, and its raw bytes.
fn read_string<'a>(input: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_huffman = input.first()? & 0x80 != 0;
    let length = read_integer(input, 7)?;
    Some((is_huffman, input.split_off(..length)?))
}
