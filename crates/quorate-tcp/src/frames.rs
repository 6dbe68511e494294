//! Reads and writes frames on a connection, and detects a dead peer.
//!
//! TCP alone notices the loss of a machine only after many minutes, because it waits for the
//! acknowledgement of the data that it has sent. Until then, envelopes would go to the old address
//! of a member that has moved. So the receiver of the envelopes sends a ping once a second, the
//! sender responds with a pong, and each side closes a connection that is silent for five seconds.
//! Pings and pongs are empty frames. They also measure the round trip.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{
    AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, ReadHalf, WriteHalf,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use crate::codec::{DecodedFrame, decode_frame, encode_length, invalid_data};
use crate::loan::Output;
use crate::queue::{Next, QueueReceiver};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of unanswered pings that each side remembers.
pub(crate) const MAX_PENDING_PINGS: usize = 64;
/// The silence after which the other side is considered dead.
const MAX_SILENCE: Duration = Duration::from_secs(5);
/// The sizes of the buffers for reading and for writing.
const BUFFER_BYTES: usize = 64 << 10;

/// A connection, with or without TLS.
pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// The two directions of a connection.
pub(crate) type Reader = FrameReader<ReadHalf<Box<dyn Connection>>>;
pub(crate) type Writer = WriteHalf<Box<dyn Connection>>;

#[derive(Debug)]
pub(crate) struct FrameReader<R> {
    input: R,
    buffer: BytesMut,
    pub(crate) max_frame_bytes: usize,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    pub(crate) fn new(input: R, max_frame_bytes: usize) -> Self {
        Self { input, buffer: BytesMut::new(), max_frame_bytes }
    }

    /// Returns the underlying reader, and discards any buffered data.
    pub(crate) fn into_input(self) -> R {
        self.input
    }

    /// Waits for the next frame, which may be empty.
    pub(crate) async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            let missing = match decode_frame(&mut self.buffer, self.max_frame_bytes)? {
                DecodedFrame::Complete(frame) => return Ok(frame),
                DecodedFrame::Missing(bytes) => bytes,
            };
            if self.buffer.capacity() - self.buffer.len() < missing {
                self.buffer.reserve(missing.max(BUFFER_BYTES));
            }
            match timeout(MAX_SILENCE, self.input.read_buf(&mut self.buffer)).await {
                Ok(Ok(0)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    let text = format!("the other side has sent nothing for {MAX_SILENCE:?}");
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
            }
        }
    }
}

/// Writes a frame, but may leave it in a buffer of `output`.
pub(crate) async fn write_frame(
    output: &mut (impl AsyncWrite + Unpin),
    payload: &[u8],
) -> io::Result<()> {
    let length = encode_length(payload).ok_or_else(|| invalid_data("the frame is too long"))?;
    output.write_all(&length).await?;
    output.write_all(payload).await
}

/// Sends the envelopes of a queue until it is closed or the connection breaks.
///
/// It also sends a pong for each item of `pings`. Pongs go ahead of queued envelopes.
pub(crate) async fn send_queue(
    queue: &mut QueueReceiver,
    mut pings: mpsc::Receiver<()>,
    output: impl AsyncWrite + Send + Unpin + 'static,
) -> io::Result<()> {
    let mut output: Output = BufWriter::with_capacity(BUFFER_BYTES, Box::new(output));
    loop {
        let waiting = match pings.try_recv() {
            Ok(()) => Some(Bytes::new()),
            Err(_) => queue.try_next(),
        };
        let frame = if let Some(frame) = waiting {
            frame
        } else {
            output.flush().await?;
            let pong = async { pings.recv().await.map(|()| Bytes::new()) };
            let next;
            (output, next) = queue.lend_until_next(output, pong).await;
            match next {
                Next::Frame(frame) => frame,
                Next::Flush => continue,
                Next::End => return output.flush().await,
            }
        };
        write_frame(&mut output, &frame).await?;
        queue.counters.sent_bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
    }
}

/// The send times of a connection's unanswered pings, the newest first.
#[derive(Debug, Default)]
pub(crate) struct PendingPings(Mutex<VecDeque<Instant>>);

impl PendingPings {
    /// Sends a ping now, and then once a second, until the connection breaks.
    pub(crate) async fn send(&self, output: &mut (impl AsyncWrite + Unpin)) -> io::Error {
        let mut interval = interval(PING_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.add();
            let sent = async {
                write_frame(output, &[]).await?;
                output.flush().await
            };
            if let Err(error) = sent.await {
                return error;
            }
        }
    }

    fn add(&self) {
        let mut times = self.0.lock();
        times.truncate(MAX_PENDING_PINGS - 1);
        times.push_front(Instant::now());
    }

    /// Matches an arriving pong with the oldest unanswered ping, and returns the round-trip time.
    pub(crate) fn on_pong(&self) -> Option<Duration> {
        self.0.lock().pop_back().map(|sent_at| sent_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use tokio::io::DuplexStream;
    use tokio::task::{JoinHandle, yield_now};

    use super::*;
    use crate::queue::{QueueSender, queue};

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_is_lost() {
        let (side, _silent) = tokio::io::duplex(100);
        let start = tokio::time::Instant::now();
        let error = FrameReader::new(side, 100).next().await.unwrap_err();
        assert_eq!(error.to_string(), "the other side has sent nothing for 5s");
        assert_eq!(start.elapsed(), MAX_SILENCE);
    }

    #[tokio::test(start_paused = true)]
    async fn each_pong_belongs_to_its_ping_even_if_later_pings_were_sent_before_it() {
        let (mut side, _other) = tokio::io::duplex(1_000);
        let pings = PendingPings::default();
        let _ = timeout(Duration::from_millis(2_500), pings.send(&mut side)).await;
        let round_trips = [(); 4].map(|()| pings.on_pong().map(|time| time.as_millis()));
        assert_eq!(round_trips, [Some(2_500), Some(1_500), Some(500), None]);

        let _ = timeout(Duration::from_secs(100), pings.send(&mut side)).await;
        assert_eq!(pings.0.lock().len(), MAX_PENDING_PINGS);
    }

    #[tokio::test]
    async fn a_pong_does_not_wait_for_the_queue() {
        let (sender, mut receiver) = queue(1_000, &Arc::default());
        sender.push("envelope".into());
        drop(sender);
        let (ping, pings) = mpsc::channel(1);
        ping.try_send(()).unwrap();
        let (output, mut input) = tokio::io::duplex(100);
        send_queue(&mut receiver, pings, output).await.unwrap();
        let mut sent = Vec::new();
        input.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent, b"\0\0\0\0\x08\0\0\0envelope");
    }

    /// Starts the task of a connection whose buffer has `capacity` bytes, and lets it become idle.
    async fn idle_connection(
        capacity: usize,
    ) -> (QueueSender, FrameReader<DuplexStream>, JoinHandle<io::Result<()>>) {
        let (sender, mut receiver) = queue(usize::MAX / 2, &Arc::default());
        let (output, input) = tokio::io::duplex(capacity);
        let pings = mpsc::channel(1).1;
        let task = tokio::spawn(async move { send_queue(&mut receiver, pings, output).await });
        yield_now().await;
        (sender, FrameReader::new(input, 1 << 20), task)
    }

    #[tokio::test]
    async fn only_a_small_envelope_needs_no_run_of_the_task() {
        let (sender, mut reader, _task) = idle_connection(1 << 20).await;
        sender.push("small".into());
        assert_eq!(reader.next().now_or_never().unwrap().unwrap(), "small");
        sender.push(vec![0; 5_000].into());
        assert!(reader.next().now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn direct_and_queued_envelopes_arrive_whole_and_in_order() {
        for capacity in [3, 100, 1 << 20] {
            let mut rng = fastrand::Rng::with_seed(1);
            let (sender, mut reader, _task) = idle_connection(capacity).await;
            let mut in_transit = VecDeque::new();
            for _ in 0..500 {
                let envelope = Bytes::from(vec![rng.u8(..); [1, 50, 300, 5_000][rng.usize(..4)]]);
                in_transit.push_back(envelope.clone());
                sender.push(envelope);
                if rng.bool() {
                    for expected in in_transit.drain(..rng.usize(..=in_transit.len())) {
                        assert_eq!(reader.next().await.unwrap(), expected);
                    }
                    yield_now().await;
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_direct_write_ends_the_task() {
        let (sender, reader, task) = idle_connection(100).await;
        drop(reader);
        sender.push("envelope".into());
        let error = timeout(MAX_SILENCE, task).await.unwrap().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_ends_with_its_task() {
        let (_sender, mut reader, task) = idle_connection(100).await;
        task.abort();
        assert_eq!(reader.next().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
