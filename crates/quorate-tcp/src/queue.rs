//! The queue of envelopes to one member on one lane.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};

use crate::counters::LaneCounters;
use crate::loan::{Loan, Output};

/// The bytes that each envelope counts toward the queue's limit in addition to its content. This
/// also bounds the number of tiny envelopes.
const ENVELOPE_OVERHEAD_BYTES: usize = 64;

/// Creates a queue for up to `max_bytes`.
pub(crate) fn queue(
    max_bytes: usize,
    counters: &Arc<LaneCounters>,
) -> (QueueSender, QueueReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let queued_bytes = Arc::new(AtomicUsize::new(0));
    let counters = Arc::clone(counters);
    let loan = Arc::default();
    (
        QueueSender {
            sender,
            queued_bytes: Arc::clone(&queued_bytes),
            max_bytes,
            counters: Arc::clone(&counters),
            loan: Arc::clone(&loan),
        },
        QueueReceiver { receiver, queued_bytes, counters, loan },
    )
}

#[derive(Debug)]
pub(crate) struct QueueSender {
    sender: UnboundedSender<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    max_bytes: usize,
    counters: Arc<LaneCounters>,
    loan: Arc<Loan>,
}

impl QueueSender {
    /// Writes a small envelope to an idle connection, and enqueues any other.
    pub(crate) fn push(&self, envelope: Bytes) {
        let bytes = envelope.len() as u64;
        if self.loan.write_or(envelope, |envelope| self.enqueue(envelope)) {
            self.counters.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Adds an envelope, or drops it if the queue is full. An empty queue accepts any envelope.
    fn enqueue(&self, envelope: Bytes) {
        let cost = cost_of(&envelope);
        let queued = self.queued_bytes.fetch_add(cost, Ordering::Relaxed);
        let fits = queued == 0 || queued + cost <= self.max_bytes;
        if !fits || self.sender.send(envelope).is_err() {
            self.queued_bytes.fetch_sub(cost, Ordering::Relaxed);
            self.counters.dropped_envelopes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
pub(crate) struct QueueReceiver {
    receiver: UnboundedReceiver<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
    pub(crate) counters: Arc<LaneCounters>,
    loan: Arc<Loan>,
}

impl QueueReceiver {
    /// Returns the next envelope if there is one.
    pub(crate) fn try_next(&mut self) -> Option<Bytes> {
        let envelope = self.receiver.try_recv().ok()?;
        Some(self.take(envelope))
    }

    /// Waits for the next envelope. Returns `None` after the sender was dropped.
    ///
    /// No envelope is lost if this is cancelled.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let envelope = self.receiver.recv().await?;
        Some(self.take(envelope))
    }

    /// Like [`next`](Self::next), but lends the flushed `output` to the sender meanwhile.
    ///
    /// It also returns when `urgent` yields a frame, or when the output needs a flush.
    pub(crate) async fn lend_until_next(
        &mut self,
        output: Output,
        urgent: impl Future<Output = Option<Bytes>>,
    ) -> (Output, Next) {
        let loan = Arc::clone(&self.loan);
        let lent = loan.lend(output, || self.queued_bytes.load(Ordering::Relaxed) == 0);
        let next = tokio::select! {
            Some(frame) = urgent => Next::Frame(frame),
            () = lent.needs_flush() => Next::Flush,
            envelope = self.next() => envelope.map_or(Next::End, Next::Frame),
        };
        (lent.take_back(), next)
    }

    fn take(&self, envelope: Bytes) -> Bytes {
        self.queued_bytes.fetch_sub(cost_of(&envelope), Ordering::Relaxed);
        envelope
    }

    /// Drops all envelopes that are queued or arrive within `time`.
    ///
    /// Returns false if the sender was dropped.
    pub(crate) async fn discard_for(&mut self, time: Duration) -> bool {
        let discard = async {
            while self.next().await.is_some() {
                self.counters.dropped_envelopes.fetch_add(1, Ordering::Relaxed);
            }
        };
        tokio::time::timeout(time, discard).await.is_err()
    }
}

/// What the task of a connection must do next.
pub(crate) enum Next {
    Frame(Bytes),
    Flush,
    /// The sender was dropped.
    End,
}

fn cost_of(envelope: &Bytes) -> usize {
    envelope.len() + ENVELOPE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_new_envelopes() {
        let counters = Arc::default();
        let (sender, mut receiver) = queue(1_000, &counters);
        let envelope = |number: u8| Bytes::from(vec![number; 400 - ENVELOPE_OVERHEAD_BYTES]);
        (0..4).for_each(|number| sender.push(envelope(number)));
        assert_eq!(counters.dropped_envelopes.load(Ordering::Relaxed), 2);
        assert_eq!(receiver.try_next(), Some(envelope(0)));
        sender.push(envelope(4));
        assert_eq!(receiver.try_next(), Some(envelope(1)));
        assert_eq!(receiver.try_next(), Some(envelope(4)));
        assert_eq!(receiver.try_next(), None);
    }

    #[test]
    fn an_empty_queue_accepts_an_envelope_above_its_limit() {
        let (sender, mut receiver) = queue(10, &Arc::default());
        let large = Bytes::from(vec![0; 1_000]);
        sender.push(large.clone());
        sender.push(Bytes::new());
        assert_eq!(receiver.try_next(), Some(large));
        assert_eq!(receiver.try_next(), None);
    }
}
