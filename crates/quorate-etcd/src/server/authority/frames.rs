//! Finds the header blocks in the frames of a client (RFC 9113, sections 4 and 6).

use std::borrow::Cow;

use super::hpack::AuthorityEntries;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;

/// The types of frames.
pub(super) const HEADERS: u8 = 1;
pub(super) const CONTINUATION: u8 = 9;

/// The flags of frames.
pub(super) const END_STREAM: u8 = 0x01;
pub(super) const END_HEADERS: u8 = 0x04;
pub(super) const PADDED: u8 = 0x08;
pub(super) const PRIORITY: u8 = 0x20;

/// The limits that `h2` enforces: it closes a connection if a frame is larger, or if a header block
/// has more frames.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
const MAX_BLOCK_FRAMES: usize = 8;

/// Tracks the HTTP/2 frame boundaries in the bytes that a client sends.
#[derive(Default)]
pub(super) struct FrameScanner {
    position: ScanPosition,
    entries: AuthorityEntries,
}

#[derive(Default)]
enum ScanPosition {
    #[default]
    Preface,
    /// The next frame begins after this number of bytes.
    Frames(usize),
    /// Scanning has stopped, and all further bytes pass unchanged. The connection either uses
    /// HTTP/1.1, or has a protocol error that `h2` will report.
    Stopped,
}

/// The bytes that one call of `scan` has consumed from the start of its input. `length` is 0 if the
/// scanner has only changed its state.
pub(super) struct ScannedPart {
    pub(super) length: usize,
    /// The frames that replace the part, if it contains an invalid authority.
    pub(super) replacement: Option<Vec<u8>>,
}

impl ScannedPart {
    fn unchanged(length: usize) -> Self {
        Self { length, replacement: None }
    }
}

impl FrameScanner {
    /// Scans the start of `input`. Returns `None` if more input is needed first.
    pub(super) fn scan(&mut self, input: &[u8]) -> Option<ScannedPart> {
        if input.is_empty() {
            return None;
        }
        self.position = match self.position {
            ScanPosition::Stopped => return Some(ScannedPart::unchanged(input.len())),
            ScanPosition::Preface if input.starts_with(PREFACE) => {
                ScanPosition::Frames(PREFACE.len())
            }
            ScanPosition::Preface if PREFACE.starts_with(input) => return None,
            ScanPosition::Preface => ScanPosition::Stopped,
            ScanPosition::Frames(0) => match FrameHeader::parse(input)? {
                header if header.kind != HEADERS => {
                    ScanPosition::Frames(FRAME_HEADER_BYTES + header.payload_bytes)
                }
                first => match read_block(first, input) {
                    Ok((length, block)) => {
                        let repaired = self.entries.repair(&block);
                        let replacement = repaired.map(|block| write_block(first, &block));
                        return Some(ScannedPart { length, replacement });
                    }
                    Err(BlockError::Incomplete) => return None,
                    Err(BlockError::Invalid) => ScanPosition::Stopped,
                },
            },
            ScanPosition::Frames(rest) => {
                let length = rest.min(input.len());
                self.position = ScanPosition::Frames(rest - length);
                return Some(ScannedPart::unchanged(length));
            }
        };
        Some(ScannedPart::unchanged(0))
    }
}

#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    pub(super) payload_bytes: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: [u8; 4],
}

impl FrameHeader {
    fn parse(input: &[u8]) -> Option<Self> {
        let &[a, b, c, kind, flags, stream @ ..] = input.first_chunk::<FRAME_HEADER_BYTES>()?;
        Some(Self { payload_bytes: u32::from_be_bytes([0, a, b, c]) as usize, kind, flags, stream })
    }

    pub(super) fn write(self, output: &mut Vec<u8>) {
        let [.., a, b, c] = self.payload_bytes.to_be_bytes();
        output.extend([a, b, c, self.kind, self.flags]);
        output.extend(self.stream);
    }

    /// Returns the part of the payload that belongs to the header block.
    fn fragment(self, mut payload: &[u8]) -> Option<&[u8]> {
        let has = |flag| self.kind == HEADERS && self.flags & flag != 0;
        if has(PADDED) {
            let (&padding, rest) = payload.split_first()?;
            payload = &rest[..rest.len().checked_sub(padding.into())?];
        }
        payload.get(if has(PRIORITY) { 5 } else { 0 }..)
    }
}

enum BlockError {
    Incomplete,
    Invalid,
}

/// Reads the header block at the start of `input`. Returns the total length of its frames, and the
/// block itself.
fn read_block(first: FrameHeader, input: &[u8]) -> Result<(usize, Cow<'_, [u8]>), BlockError> {
    let mut fragments = [[].as_slice(); MAX_BLOCK_FRAMES];
    let mut rest = input;
    for index in 0..MAX_BLOCK_FRAMES {
        let header = FrameHeader::parse(rest).ok_or(BlockError::Incomplete)?;
        let is_expected =
            index == 0 || (header.kind == CONTINUATION && header.stream == first.stream);
        if !is_expected || header.payload_bytes > MAX_PAYLOAD_BYTES {
            break;
        }
        let payload = rest[FRAME_HEADER_BYTES..].split_at_checked(header.payload_bytes);
        let (payload, after) = payload.ok_or(BlockError::Incomplete)?;
        fragments[index] = header.fragment(payload).ok_or(BlockError::Invalid)?;
        rest = after;
        if header.flags & END_HEADERS != 0 {
            let block = if index == 0 { fragments[0].into() } else { fragments.concat().into() };
            return Ok((input.len() - rest.len(), block));
        }
    }
    Err(BlockError::Invalid)
}

/// Encodes a header block as frames. Omits padding and priority, because `h2` ignores both.
fn write_block(first: FrameHeader, block: &[u8]) -> Vec<u8> {
    let mut frames = Vec::new();
    let mut fragments = block.chunks(MAX_PAYLOAD_BYTES).peekable();
    let mut kind = HEADERS;
    let mut flags = first.flags & END_STREAM;
    while let Some(fragment) = fragments.next() {
        flags |= if fragments.peek().is_none() { END_HEADERS } else { 0 };
        FrameHeader { payload_bytes: fragment.len(), kind, flags, ..first }.write(&mut frames);
        frames.extend_from_slice(fragment);
        kind = CONTINUATION;
        flags = 0;
    }
    frames
}
