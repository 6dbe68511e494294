//! Accepts the invalid `:authority` that the Go client of etcd 3.4 sends without TLS.
//!
//! For calls such as `endpoint status`, `defrag` and `snapshot save`, this client opens a separate
//! connection, and sends the whole URL `http://HOST:PORT` as the authority. The crate `h2` rejects
//! that, and has no option to allow it (hyperium/h2#525). No service uses the authority, so this
//! module changes `://` in the first request to `B3-`, whose Huffman code has the same length.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The sizes of the preface of a client and of the header of a frame (RFC 9113, 3.4 and 4.1).
const PREFACE_BYTES: u64 = 24;
const FRAME_HEADER_BYTES: u64 = 9;
/// The type of the frame with the headers of a request.
const HEADERS: u8 = 1;

/// Reads from a client, and repairs the authority of its first request.
pub(super) struct AuthorityRepair<R> {
    input: R,
    /// `None` after the headers of the first request.
    scan: Option<FrameScan>,
}

impl<R> AuthorityRepair<R> {
    pub(super) fn new(input: R) -> Self {
        let scan = FrameScan { last: [0; _], read: 0, frame_end: PREFACE_BYTES, is_headers: false };
        Self { input, scan: Some(scan) }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for AuthorityRepair<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.input).poll_read(context, buffer))?;
        if let Some(scan) = &mut self.scan
            && !buffer.filled_mut().iter_mut().skip(start).all(|byte| scan.repair(byte))
        {
            self.scan = None;
        }
        Poll::Ready(Ok(()))
    }
}

/// The position in the frames of a connection. One read can end at any byte.
struct FrameScan {
    /// The last bytes, as the client has sent them.
    last: [u8; 9],
    /// The number of bytes so far, and that at the end of the current frame.
    read: u64,
    frame_end: u64,
    is_headers: bool,
}

impl FrameScan {
    /// Changes the next byte if necessary. Returns false if no later byte needs a change.
    fn repair(&mut self, byte: &mut u8) -> bool {
        self.last.rotate_left(1);
        self.last[8] = *byte;
        self.read += 1;
        match self.last {
            // HTTP/1.1 has no preface.
            [.., a, b, c] if self.read == 3 => return [a, b, c] == *b"PRI",
            [a, b, c, kind, ..] if self.read == self.frame_end + FRAME_HEADER_BYTES => {
                self.frame_end = self.read + u64::from(u32::from_be_bytes([0, a, b, c]));
                self.is_headers = kind == HEADERS;
            }
            // The name `:authority`, the length of its value, and `http://` (RFC 7541, 6.2.1).
            [.., 0x41, _, 0x9d, 0x29, 0xae, 0xe3] if self.is_headers => *byte = 0xeb,
            [.., 0x41, _, 0x9d, 0x29, 0xae, 0xe3, 0x0c] if self.is_headers => *byte = 0x2b,
            _ => {}
        }
        !self.is_headers || self.read < self.frame_end
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    /// The header `:authority: http://a:1`, and `:authority: httpB3-a:1`.
    const INVALID: &[u8] = &[0x41, 0x88, 0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x0e, 0xe0, 0x7f];
    const VALID: &[u8] = &[0x41, 0x88, 0x9d, 0x29, 0xae, 0xeb, 0x2b, 0x0e, 0xe0, 0x7f];

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len().try_into().unwrap(), kind, 0, 0, 0, 0, 1], payload].concat()
    }

    /// Checks the result for each point at which a read can end.
    async fn assert_reads(sent: &[u8], expected: &[u8]) {
        for (first, second) in (0..sent.len()).map(|at| sent.split_at(at)) {
            let mut read = Vec::new();
            AuthorityRepair::new(first.chain(second)).read_to_end(&mut read).await.unwrap();
            assert_eq!(read, expected, "after {} bytes", first.len());
        }
    }

    #[tokio::test]
    async fn only_the_headers_of_the_first_request_are_changed() {
        let before = [PREFACE, &frame(4, b""), &frame(6, INVALID)].concat();
        let after = [frame(0, INVALID), frame(HEADERS, INVALID)].concat();
        let stream = |header| [&*before, &frame(HEADERS, header), &after].concat();
        assert_reads(&stream(INVALID), &stream(VALID)).await;
        assert_reads(&stream(b""), &stream(b"")).await;
    }

    #[tokio::test]
    async fn http_1_is_not_changed() {
        let stream = [b"PUT / HTTP/1.1\r\nA: b\r\n\r\n", &*frame(HEADERS, INVALID)].concat();
        assert_reads(&stream, &stream).await;
    }
}
