//! Lets the server accept every `:authority` of HTTP/2, as etcd does.
//!
//! Clients of etcd send whole URLs, paths of sockets and `#initially=[URL]` as the authority. The
//! crate `h2` resets such a stream, and has no option to allow it (hyperium/h2#525). So this module
//! replaces each invalid authority by `!` before `h2` reads it. No host has that name.
//!
//! A published crate cannot depend on a fork of `h2`, and decoding and encoding all headers again
//! would cost time in each call.
//!
//! | file | content |
//! |---|---|
//! | `mod.rs` | holds bytes back until a header block is complete |
//! | `frames.rs` | finds the header blocks in the frames |
//! | `hpack.rs` | finds and replaces the authority in a header block |

mod frames;
mod hpack;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::frames::{FrameScanner, ScannedPart};

/// Wraps a client's connection, and replaces each invalid `:authority` in the incoming requests.
///
/// Bytes are copied only if a read ends in the middle of a request's headers, or if the headers
/// need a repair.
pub(super) struct AuthorityRepair<S> {
    stream: S,
    scanner: FrameScanner,
    /// The bytes of a frame header or header block that has not fully arrived. The scanner limits
    /// this buffer to 129 KiB.
    incomplete: Vec<u8>,
    /// Scanned bytes that the reader has not received yet. They precede `incomplete`.
    scanned: Bytes,
}

impl<S> AuthorityRepair<S> {
    pub(super) fn new(stream: S) -> Self {
        let scanner = FrameScanner::default();
        Self { stream, scanner, incomplete: Vec::new(), scanned: Bytes::new() }
    }

    /// Scans `new`, and returns how many of its leading bytes the reader can use unchanged.
    ///
    /// The remaining bytes go to `scanned` or `incomplete`. This overwrites `scanned`, so `scanned`
    /// must be empty before the call.
    fn receive(&mut self, new: &[u8]) -> usize {
        let is_continued = !self.incomplete.is_empty();
        if is_continued {
            self.incomplete.extend_from_slice(new);
        }
        let input = if is_continued { &self.incomplete } else { new };
        let mut usable = 0;
        let mut end = 0;
        let mut scanned = Vec::new();
        while let Some(ScannedPart { length, replacement }) = self.scanner.scan(&input[end..]) {
            match replacement {
                Some(frames) => scanned.extend(frames),
                None if !is_continued && scanned.is_empty() => usable += length,
                None => scanned.extend_from_slice(&input[end..][..length]),
            }
            end += length;
        }
        if end > 0 || !is_continued {
            self.incomplete = input[end..].to_vec();
        }
        self.scanned = scanned.into();
        usable
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRepair<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.scanned.is_empty() && buffer.remaining() > 0 {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let new = &buffer.filled()[start..];
            if new.is_empty() {
                self.scanned = take(&mut self.incomplete).into();
                break;
            }
            let usable = self.receive(new);
            buffer.set_filled(start + usable);
            if usable > 0 {
                return Poll::Ready(Ok(()));
            }
        }
        let length = self.scanned.len().min(buffer.remaining());
        // Taking all bytes also releases their allocation, so an idle connection holds no buffer.
        buffer.put_slice(&self.scanned.copy_to_bytes(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRepair<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
