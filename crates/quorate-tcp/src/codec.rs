//! The format of the data on a connection. This module has no I/O, so it can be fuzzed.
//!
//! A connection carries envelopes in one direction, from the member that opened it:
//!
//! ```text
//!   frame   length, u32 │ payload                        integers are little-endian
//!   hello   magic, 7 bytes │ formats │ cluster, u64 │ sender, u64 │ receiver, u64 │ lane, u8
//!   formats the oldest and the newest format that the sender supports, u8 each
//!
//!   receiver   only with TLS, an empty frame: the sender's certificate is valid
//!   sender     a hello
//!   receiver   an empty frame once a second: a ping. The first one accepts the sender.
//!   sender     a frame for each envelope, and an empty frame for each ping: a pong
//! ```
//!
//! Instead of an empty frame, the receiver can send a text at any time: the reason why it closes
//! the connection. The text begins with the byte 1 if the member is just not at this address now,
//! which is normal while members move or are replaced.
//!
//! If a hello on the urgent lane is addressed to another member, the receiver first sends a frame
//! with a zero byte and a text, and then the first ping. The receiver still delivers the envelopes,
//! because it may have replaced that member. The sender soon closes the connection, because it may
//! have dialed an outdated address.
//!
//! A connection can carry one message of the search instead, and then ends:
//!
//! ```text
//!   search hello   magic, 7 bytes │ "?" │ formats │ length of the name, u8 │ name │ address
//!
//!   receiver   only with TLS, an empty frame: the sender's certificate is valid
//!   sender     a search hello, and a frame with the message
//!   receiver   an empty frame: its node has the message
//! ```

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate::{ClusterId, Format, FormatRange, Lane, NodeId};

pub(crate) const MAGIC: &[u8; 7] = b"quorate";

/// The oldest and the newest format that this release supports, as sent in a hello. The layout of a
/// hello is the same in all formats.
const FORMATS: [u8; 2] =
    [FormatRange::SUPPORTED.oldest().get(), FormatRange::SUPPORTED.newest().get()];

/// The start of a [`SearchHello`]. No [`Hello`] begins like this.
pub(crate) const SEARCH_MAGIC: &[u8] = b"quorate?";

/// The prefix of a rejection that only means that the wanted member is not at this address now. It
/// needs no action from an operator.
pub(crate) const ABSENT_RECEIVER: &[u8] = b"\x01";

/// The prefix of the frame with which a node accepts a connection whose hello was addressed to
/// another node.
pub(crate) const OTHER_RECEIVER: &[u8] = b"\0";

/// The size of a frame's length prefix.
const LENGTH_BYTES: usize = 4;

/// The maximum size of a hello, and of the reason for a rejection.
pub(crate) const MAX_HANDSHAKE_BYTES: usize = 2_048;

/// The maximum size of a message of the search.
pub(crate) const MAX_SEARCH_MESSAGE_BYTES: usize = 64 << 10;

/// The result of [`decode_frame`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecodedFrame {
    /// The payload of the next frame, which was removed from the buffer.
    Complete(Bytes),
    /// At least this number of bytes must follow.
    Missing(usize),
}

/// Removes the next frame from the start of the buffer.
///
/// The payload is copied, so that an envelope that the node retains does not keep the whole buffer
/// alive.
///
/// # Errors
///
/// If the length is above the limit. The buffer is unchanged, and the connection is unusable.
pub(crate) fn decode_frame(buffer: &mut BytesMut, max_bytes: usize) -> io::Result<DecodedFrame> {
    let Some((start, payload)) = buffer.split_first_chunk() else {
        return Ok(DecodedFrame::Missing(LENGTH_BYTES - buffer.len()));
    };
    let length = u32::from_le_bytes(*start) as usize;
    if length > max_bytes {
        let hint = match start {
            // These bytes begin a TLS alert or a TLS handshake record.
            [0x15 | 0x16, 3, _, _] => ": the other side seems to use TLS",
            b"GET " | b"POST" | b"HTTP" => ": the other side seems to use HTTP",
            _ => "",
        };
        let text = format!("frame is too long: {length} bytes (limit {max_bytes}){hint}");
        return Err(invalid_data(text));
    }
    let Some(payload) = payload.get(..length) else {
        return Ok(DecodedFrame::Missing(length - payload.len()));
    };
    let payload = Bytes::copy_from_slice(payload);
    buffer.advance(LENGTH_BYTES + length);
    Ok(DecodedFrame::Complete(payload))
}

/// Encodes the length prefix for `payload`. Returns `None` if the payload is 4 GiB or larger.
pub(crate) fn encode_length(payload: &[u8]) -> Option<[u8; LENGTH_BYTES]> {
    u32::try_from(payload.len()).ok().map(u32::to_le_bytes)
}

/// The first frame of a connection: the members that it connects, and the lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) cluster: ClusterId,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) lane: Lane,
}

impl Hello {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_slice(MAGIC);
        out.put_slice(&FORMATS);
        out.put_u64_le(self.cluster.get());
        out.put_u64_le(self.from.get());
        out.put_u64_le(self.to.get());
        out.put_u8(match self.lane {
            Lane::Urgent => 0,
            Lane::Bulk => 1,
        });
        out.freeze()
    }

    /// Decodes a hello.
    ///
    /// # Errors
    ///
    /// If the other side is not a transport of this kind, or has no format in common with it.
    pub(crate) fn decode(payload: &[u8]) -> io::Result<Self> {
        let mut payload = strip_header(payload, MAGIC)?;
        let mut number = || payload.try_get_u64_le().map_err(|_| truncated());
        let cluster = number()?;
        let from = number()?;
        let to = number()?;
        let lane = match payload {
            [0] => Lane::Urgent,
            [1] => Lane::Bulk,
            _ => return Err(invalid_data("the hello has an invalid end")),
        };
        Ok(Self {
            cluster: ClusterId::new(cluster),
            from: NodeId::new(from),
            to: NodeId::new(to),
            lane,
        })
    }
}

/// The first frame of a search connection, with the name and the address that the sender claims.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SearchHello {
    pub(crate) name: String,
    pub(crate) address: String,
}

impl SearchHello {
    pub(crate) fn encode(&self) -> Bytes {
        let name_bytes = u8::try_from(self.name.len()).expect("a name has at most 255 bytes");
        [SEARCH_MAGIC, &FORMATS, &[name_bytes], self.name.as_bytes(), self.address.as_bytes()]
            .concat()
            .into()
    }

    /// Decodes a search hello. The node checks the lengths of the name and the address.
    ///
    /// # Errors
    ///
    /// If the other side is not a transport of this kind, or has no format in common with it.
    pub(crate) fn decode(payload: &[u8]) -> io::Result<Self> {
        let payload = strip_header(payload, SEARCH_MAGIC)?;
        let (name_bytes, texts) = payload.split_first().ok_or_else(truncated)?;
        let (name, address) = texts.split_at_checked((*name_bytes).into()).ok_or_else(truncated)?;
        let text = |bytes: &[u8]| {
            String::from_utf8(bytes.to_vec())
                .map_err(|_| invalid_data("the name or the address in the hello is not UTF-8"))
        };
        Ok(Self { name: text(name)?, address: text(address)? })
    }
}

/// Checks the magic and the formats of a hello, and returns the rest.
fn strip_header<'a>(payload: &'a [u8], magic: &[u8]) -> io::Result<&'a [u8]> {
    let Some(rest) = payload.strip_prefix(magic) else {
        return Err(invalid_data("the other side does not speak the protocol of quorate-tcp"));
    };
    let ([oldest, newest], rest) = rest.split_first_chunk().ok_or_else(truncated)?;
    let other = Format::new(*oldest).zip(Format::new(*newest));
    let other = other.and_then(|(oldest, newest)| FormatRange::new(oldest, newest));
    let other = other.ok_or_else(|| invalid_data("the hello has an invalid range of formats"))?;
    if other.intersection(FormatRange::SUPPORTED).is_none() {
        return Err(invalid_data(format!(
            "the sender supports {other}, but the receiver {}",
            FormatRange::SUPPORTED
        )));
    }
    Ok(rest)
}

fn truncated() -> io::Error {
    invalid_data("the hello is truncated")
}

/// Returns an error for data that violates the protocol.
pub(crate) fn invalid_data(text: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(payload: &[u8]) -> Vec<u8> {
        [&encode_length(payload).unwrap(), payload].concat()
    }

    const HELLO: Hello = Hello {
        cluster: ClusterId::new(7),
        from: NodeId::new(u64::MAX),
        to: NodeId::new(2),
        lane: Lane::Bulk,
    };

    #[test]
    fn frames_are_decoded_however_they_are_divided() {
        let sent = [&b"one"[..], b"", &[7; 300]];
        let stream: Vec<u8> = sent.iter().flat_map(|payload| frame(payload)).collect();
        for piece_bytes in 1..=stream.len() {
            let mut buffer = BytesMut::new();
            let mut received = Vec::new();
            for piece in stream.chunks(piece_bytes) {
                buffer.extend_from_slice(piece);
                while let DecodedFrame::Complete(payload) = decode_frame(&mut buffer, 300).unwrap()
                {
                    received.push(payload);
                }
            }
            assert_eq!(received, sent, "pieces of {piece_bytes} bytes");
            assert!(buffer.is_empty());
        }
    }

    #[test]
    fn the_missing_bytes_are_known() {
        let mut buffer = BytesMut::from(&frame(b"hello")[..2]);
        assert_eq!(decode_frame(&mut buffer, 5).unwrap(), DecodedFrame::Missing(2));
        let mut buffer = BytesMut::from(&frame(b"hello")[..6]);
        assert_eq!(decode_frame(&mut buffer, 5).unwrap(), DecodedFrame::Missing(3));
    }

    #[test]
    fn a_frame_above_the_limit_is_rejected_before_it_arrives() {
        let mut buffer = BytesMut::from(&frame(b"hello")[..4]);
        let error = decode_frame(&mut buffer, 4).unwrap_err();
        assert_eq!(error.to_string(), "frame is too long: 5 bytes (limit 4)");
        let mut http = BytesMut::from("GET / HTTP/1.1\r\n");
        assert!(decode_frame(&mut http, MAX_HANDSHAKE_BYTES).is_err());
    }

    /// All releases must understand the hellos of each other, so no format changes them.
    #[test]
    fn the_bytes_of_the_hellos_never_change() {
        let ids = [[7, 0, 0, 0, 0, 0, 0, 0], [0xff; 8], [2, 0, 0, 0, 0, 0, 0, 0]].concat();
        for (lane, number) in [(Lane::Urgent, 0), (Lane::Bulk, 1)] {
            let parts: [&[u8]; 4] = [b"\x22\0\0\0quorate", &FORMATS, &ids, &[number]];
            assert_eq!(frame(&Hello { lane, ..HELLO }.encode()), parts.concat());
        }
        let hello = SearchHello { name: "name".into(), address: "host:1".into() };
        let parts: [&[u8]; 3] = [b"quorate?", &FORMATS, b"\x04namehost:1"];
        assert_eq!(hello.encode().to_vec(), parts.concat());
        assert_eq!([ABSENT_RECEIVER, OTHER_RECEIVER].concat(), [1, 0]);
    }

    #[test]
    fn a_hello_is_decoded() {
        for lane in [Lane::Urgent, Lane::Bulk] {
            let hello = Hello { lane, ..HELLO };
            assert_eq!(Hello::decode(&hello.encode()).unwrap(), hello);
        }
    }

    #[test]
    fn the_largest_search_hello_fits_into_its_frame_and_is_decoded() {
        let hello = SearchHello { name: "n".repeat(255), address: "ä".repeat(512) };
        assert!(hello.encode().len() <= MAX_HANDSHAKE_BYTES);
        assert_eq!(SearchHello::decode(&hello.encode()).unwrap(), hello);
    }

    #[test]
    fn an_invalid_hello_is_rejected() {
        let bytes = HELLO.encode();
        for length in 0..bytes.len() {
            assert!(Hello::decode(&bytes[..length]).is_err(), "{length} bytes");
        }
        let error = |change: fn(&mut Vec<u8>)| {
            let mut bytes = bytes.to_vec();
            change(&mut bytes);
            Hello::decode(&bytes).unwrap_err().to_string()
        };
        assert!(error(|bytes| bytes[0] = b'Q').contains("does not speak the protocol"));
        assert!(error(|bytes| bytes[7] = u8::MAX).contains("invalid range"));
        let too_new = error(|bytes| bytes[7..9].copy_from_slice(&[8, 9]));
        assert!(too_new.contains("supports formats 8 to 9, but the receiver formats 1 to 3"));
        assert_eq!(Hello::decode(&[&bytes[..8], &[9], &bytes[9..]].concat()).unwrap(), HELLO);
        assert!(error(|bytes| bytes[33] = 2).contains("invalid end"));
        assert!(error(|bytes| bytes.push(0)).contains("invalid end"));
    }
}
