//! Moves bytes between a link and its connection, on a client and on a member.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use quorate::client::Link;
use tokio::io::{AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

use crate::frames::Connection;

/// The size of the read buffer, which holds the largest TLS record. The buffer is on the stack, so
/// an idle link uses no memory for it.
const READ_BYTES: usize = 16 << 10;
/// How long a side that closes a connection waits for the other side to close it too.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The errors of a connection that the other side has closed or reset.
const CLOSED_BY_PEER: [io::ErrorKind; 3] =
    [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];

/// Why [`run_pump`] has ended although the connection works.
#[derive(Debug)]
enum PumpEnd {
    /// The link has ended, and all of its output is written. The caller must call [`close`].
    Finished,
    /// The library has given up the link while a write was blocked.
    Abandoned,
    /// This side gives up the connection, for example because an authority was removed.
    Interrupted(io::Error),
}

/// Runs a link until it ends, and closes its connection.
///
/// If the connection fails or `interruption` completes, the link fails. `describe` turns the error
/// into the reason.
pub(super) async fn run_link(
    mut link: Link,
    connection: &mut dyn Connection,
    interruption: impl Future<Output = io::Error>,
    describe: impl FnOnce(io::Error) -> String,
) {
    let unsent = Bytes::new();
    let mut pump =
        LinkPump { link: &mut link, connection, unsent, is_flushed: true, has_written: false };
    let end = tokio::select! {
        end = run_pump(&mut pump) => end,
        error = interruption => Ok(PumpEnd::Interrupted(error)),
    };
    let is_written = pump.unsent.is_empty();
    match end {
        Ok(PumpEnd::Finished) => {
            drop(link);
            close(connection).await;
        }
        Ok(PumpEnd::Abandoned) => {}
        Ok(PumpEnd::Interrupted(error)) => {
            // The other side is no longer trusted, so it does not get the rest of a blocked write,
            // without which it could not read a goodbye.
            let goodbye = if is_written { link.take_goodbye() } else { None };
            fail_link(link, error, describe);
            if let Some(goodbye) = goodbye {
                // This fails only if the other side has gone or does not read.
                let _ = timeout(CLOSE_TIMEOUT, connection.write_all(&goodbye)).await;
                close(connection).await;
            }
        }
        Err(error) => {
            if CLOSED_BY_PEER.contains(&error.kind()) {
                link.report_closed();
            }
            fail_link(link, error, describe);
        }
    }
}

/// Ends a link, with `describe(error)` as the reason. A TLS error counts as a refusal, because a
/// retry would hit the same error.
pub(super) fn fail_link(link: Link, error: io::Error, describe: impl FnOnce(io::Error) -> String) {
    if error.kind() == io::ErrorKind::InvalidData {
        link.refuse(describe(error));
    } else {
        link.fail(describe(error));
    }
}

/// Moves bytes until the link ends. Fails if the connection fails, ends or is idle for too long.
async fn run_pump(pump: &mut LinkPump<'_>) -> io::Result<PumpEnd> {
    loop {
        let limit = pump.link.idle_timeout();
        let Ok(step) = timeout(limit, poll_fn(|context| pump.poll_step(context))).await else {
            let reason = format!("the other side has neither sent nor read data for {limit:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, reason));
        };
        if let Some(end) = step? {
            return Ok(end);
        }
        if std::mem::take(&mut pump.has_written) {
            yield_to_callers().await;
        }
    }
}

/// Moves this task to the end of the run queue.
///
/// This lets other callers add their requests to the next write. `yield_now` is not enough: tokio
/// still runs this task directly after the caller that wakes it, so each request would get a system
/// call of its own.
async fn yield_to_callers() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Closes a connection, so that the other side can read all that was written.
pub(super) async fn close(connection: &mut dyn Connection) {
    // This fails only if the other side has gone.
    let _ = timeout(CLOSE_TIMEOUT, async {
        connection.shutdown().await?;
        // Read the connection to its end. Closing it with unread input would make the operating
        // system discard the data that was just sent.
        tokio::io::copy(connection, &mut tokio::io::sink()).await
    })
    .await;
}

struct LinkPump<'a> {
    link: &'a mut Link,
    connection: &'a mut dyn Connection,
    /// The part of the link's last output that is not written yet.
    unsent: Bytes,
    is_flushed: bool,
    /// Whether the last `poll_step` wrote any data.
    has_written: bool,
}

impl LinkPump<'_> {
    /// Reads once and writes once. Returns `None` if bytes have moved and the link continues.
    fn poll_step(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Option<PumpEnd>>> {
        let wanted_input = self.link.wants_input();
        let mut has_moved = wanted_input && self.poll_read(context)?.is_ready();
        if self.is_flushed {
            match self.link.poll_output(context) {
                Poll::Ready(Some(output)) => {
                    self.unsent = output;
                    self.is_flushed = false;
                }
                Poll::Ready(None) => return Poll::Ready(Ok(Some(PumpEnd::Finished))),
                Poll::Pending => {}
            }
        }
        if !self.is_flushed {
            if self.poll_write(context)?.is_ready() {
                has_moved = true;
                self.has_written = true;
            } else if self.link.poll_closed(context).is_ready() {
                return Poll::Ready(Ok(Some(PumpEnd::Abandoned)));
            }
        }
        if has_moved {
            return Poll::Ready(Ok(None));
        }
        if !wanted_input && self.link.wants_input() {
            // The link has just started to want input again. This step skipped the read, so no
            // waker is registered for incoming data. Schedule another poll.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        match ready!(Pin::new(&mut *self.connection).poll_read(context, &mut buffer)) {
            Ok(()) if !buffer.filled().is_empty() => self.link.receive(buffer.filled()),
            // `UnexpectedEof` is handled below as a normal close. rustls reports it if the other
            // process ends without closing its connection.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                return Poll::Ready(Err(error));
            }
            _ => {
                let reason = "the other side has closed the connection";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason)));
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes a part of the output, and flushes after its last part.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut connection = Pin::new(&mut *self.connection);
        let has_unsent = !self.unsent.is_empty();
        if has_unsent {
            match ready!(connection.as_mut().poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent.advance(written),
            }
        }
        if self.unsent.is_empty() {
            // Replace the empty `Bytes`, which would otherwise keep its allocation alive.
            self.unsent = Bytes::new();
            self.is_flushed = connection.poll_flush(context)?.is_ready();
        }
        if has_unsent || self.is_flushed { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}
