//! The sending side of snapshot transfers.

use std::sync::Arc;

use super::{Snapshots, TransferResult, WINDOW_CHUNKS, chunk_bytes};
use crate::base::entry::SnapshotMetadata;
use crate::base::ids::{NodeId, Term};
use crate::base::time::Instant;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::{EnvelopeBody, TransferStage};
use crate::cluster::io::{Output, SnapshotFile};
use crate::cluster::replication::context::Context;
use crate::cluster::replication::loss_timer::LossTimer;
use crate::mvcc::{Mvcc, ValueFiles};

/// The maximum number of chunks that are being read from disk for one receiver.
pub const MAX_PENDING_READS: u32 = 4;

/// The transfer of a snapshot to one follower.
#[derive(Debug)]
pub struct OutgoingTransfer {
    transfer: u64,
    /// The term in which this member leads.
    term: Term,
    pub file: SnapshotFile,
    /// The snapshot's history files. This reference keeps them on disk until the receiver has
    /// fetched the snapshot's records.
    pub(super) files: Option<Arc<dyn ValueFiles>>,
    /// The receiver has stored all bytes before this offset.
    acked: u64,
    /// All bytes before this offset have been requested from the disk. `None` until the receiver
    /// has responded to the last offer.
    requested: Option<u64>,
    /// The number of chunks that are being read from disk.
    pub pending_reads: u32,
    /// When the receiver last made progress.
    last_progress: Instant,
    /// When the snapshot was last offered.
    last_offer: Instant,
    /// The timeout of the chunks that were sent.
    timer: LossTimer,
    /// The offset whose acknowledgement ends the timer's step. A step is a whole window, because
    /// the acknowledgements of a window can arrive together.
    step_end: u64,
    /// Whether this member could not read the records that the receiver has last requested.
    pub(super) has_failed_read: bool,
}

impl OutgoingTransfer {
    /// Returns the number of bytes that were requested from the disk, but not acknowledged.
    #[cfg(any(test, feature = "internals"))]
    pub fn unacked_bytes(&self) -> u64 {
        self.requested.map_or(0, |requested| requested - self.acked)
    }

    /// Advances the timer. Returns whether an envelope may have been lost, so that the offer must
    /// be repeated.
    fn check_for_loss(&mut self, cx: &Context) -> bool {
        if self.pending_reads > 0 {
            // With a slow disk, a new offer would only cause more reads.
            false
        } else if self.requested.is_some_and(|requested| requested > self.acked) {
            // The response to an offer makes this member send these chunks again.
            self.timer.expire(cx)
        } else {
            cx.now.since(self.last_progress.max(self.last_offer)) >= cx.settings.retry_interval()
        }
    }

    fn offer(&self) -> EnvelopeBody {
        let Self { transfer, term, .. } = *self;
        EnvelopeBody::SnapshotOffer { transfer, term, file: self.file.clone() }
    }
}

impl Snapshots {
    /// Starts to send the saved snapshot to a member, as the leader of `term`.
    ///
    /// Replaces an earlier transfer to the same member.
    pub fn send(
        &mut self,
        cx: &mut Context,
        mvcc: &Mvcc,
        to: NodeId,
        term: Term,
        metadata: &SnapshotMetadata,
    ) {
        let Some(file) = self.saved.clone().filter(|saved| saved.metadata == *metadata) else {
            self.refuse_transfer(to);
            return;
        };
        self.last_transfer =
            self.last_transfer.checked_add(1).expect("transfer numbers do not run out");
        let outgoing = OutgoingTransfer {
            transfer: self.last_transfer,
            term,
            file,
            files: mvcc.files(),
            acked: 0,
            requested: None,
            pending_reads: 0,
            last_progress: cx.now,
            last_offer: cx.now,
            timer: LossTimer::new(cx.now, cx.settings.retry_interval()),
            step_end: 0,
            has_failed_read: false,
        };
        cx.send(to, &outgoing.offer());
        self.outgoing.insert(to, outgoing);
        self.catch_ups.on_offered(to, metadata.index);
    }

    /// Returns whether a snapshot is being sent to a member, and does not wait for the local disk.
    pub fn awaits_receiver(&self, to: NodeId) -> bool {
        let has_read = |sent: &OutgoingTransfer| sent.pending_reads == 0 && !sent.has_failed_read;
        self.outgoing.get(&to).is_some_and(has_read)
            && self.reading.iter().all(|(member, _)| *member != to)
    }

    /// Records a failed result for a transfer that consensus requested, but that will not start.
    pub fn refuse_transfer(&mut self, to: NodeId) {
        self.results.push(TransferResult { to, is_sent: false });
    }

    /// Tells consensus which transfers have ended (R14).
    pub fn report_results(&mut self, consensus: &mut Consensus) {
        for result in self.results.drain(..) {
            consensus.report_snapshot(result.to, result.is_sent);
        }
    }

    /// Handles an acknowledgement from a receiver.
    pub fn on_ack(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        transfer: u64,
        stored_bytes: u64,
        stage: TransferStage,
    ) {
        let is_current = |outgoing: &&mut OutgoingTransfer| {
            outgoing.transfer == transfer && stored_bytes <= outgoing.file.file_bytes
        };
        let Some(outgoing) = self.outgoing.get_mut(&from).filter(is_current) else { return };
        match stage {
            TransferStage::Done => {
                self.finish(cx, from, true);
                return;
            }
            TransferStage::Rejected => {
                // The snapshot is corrupt. Take a new one, unless a newer one already exists.
                self.is_requested |= self.saved.as_ref() == Some(&outgoing.file);
                self.finish(cx, from, false);
                return;
            }
            TransferStage::Receiving => {}
        }
        let chunk_bytes = chunk_bytes(cx.peers.max_envelope_bytes(from));
        let window = WINDOW_CHUNKS * u64::from(chunk_bytes);
        if stored_bytes > outgoing.acked && stored_bytes >= outgoing.step_end {
            outgoing.timer.finish_step(cx);
            outgoing.step_end = stored_bytes + window;
        } else {
            outgoing.timer.postpone(cx.now);
        }
        // The first response to an offer sets the start offset. It can be lower than an earlier
        // acknowledgement, because a receiver can lose stored chunks when it restarts. Later
        // responses only increase the offset.
        if outgoing.requested.is_none() || stored_bytes > outgoing.acked {
            outgoing.acked = stored_bytes;
            outgoing.last_progress = cx.now;
        }

        let mut requested = outgoing.requested.unwrap_or(stored_bytes).max(stored_bytes);
        let window_end = (outgoing.acked + window).min(outgoing.file.file_bytes);
        // Request chunks up to the end of the window, but limit the pending disk reads too. A
        // delayed acknowledgement can move the window while chunks of the previous window are still
        // being read.
        while requested < window_end && outgoing.pending_reads < MAX_PENDING_READS {
            let remaining = outgoing.file.file_bytes - requested;
            let len = u32::try_from(remaining.min(chunk_bytes.into())).expect("at most one chunk");
            let index = outgoing.file.metadata.index;
            let offset = requested;
            cx.push(Output::ReadChunk { to: from, transfer, index, offset, len });
            requested += u64::from(len);
            outgoing.pending_reads += 1;
        }
        assert!(
            (outgoing.acked..=outgoing.file.file_bytes).contains(&requested),
            "offset {requested} is outside the unacknowledged part of the file: {outgoing:?}"
        );
        outgoing.requested = Some(requested);
    }

    /// Ends an outgoing transfer. Consensus must learn the result (R14).
    fn finish(&mut self, cx: &Context, to: NodeId, is_sent: bool) {
        let file = self.outgoing.remove(&to).expect("the transfer is running").file;
        self.results.push(TransferResult { to, is_sent });
        if is_sent {
            self.catch_ups.on_sent(to, file.metadata.index);
            let peer = cx.peers.name(to);
            let index = file.metadata.index;
            let bytes = file.file_bytes;
            cx.report(move |cluster, member| {
                tracing::info!(
                    %cluster, member, peer, %index, bytes, "sent a snapshot to another member"
                );
            });
        }
    }

    /// Sends a chunk that was read from disk, if its transfer is still running.
    pub fn on_chunk_read(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        transfer: u64,
        offset: u64,
        bytes: bytes::Bytes,
    ) {
        let outgoing = self.outgoing.get_mut(&to).filter(|outgoing| outgoing.transfer == transfer);
        let Some(outgoing) = outgoing else { return };
        outgoing.pending_reads =
            outgoing.pending_reads.checked_sub(1).expect("the transfer has requested the chunk");
        outgoing.timer.postpone(cx.now);
        cx.send(to, &EnvelopeBody::Chunk { transfer, offset, bytes });
    }

    /// Ends a transfer because its snapshot file no longer exists. Does nothing if the transfer has
    /// already ended.
    pub fn on_chunk_lost(&mut self, cx: &Context, to: NodeId, transfer: u64) {
        if self.outgoing.get(&to).is_some_and(|outgoing| outgoing.transfer == transfer) {
            self.finish(cx, to, false);
        }
    }

    /// Repeats the offers of idle transfers, and ends transfers that stay idle.
    pub fn tick(&mut self, cx: &mut Context, mvcc: &Mvcc) {
        let now = cx.now;
        let give_up_timeout = cx.settings.give_up_timeout();
        let mut idle = Vec::new();
        for (&to, outgoing) in self.outgoing.iter_mut() {
            if now.since(outgoing.last_progress) >= give_up_timeout {
                idle.push(to);
            } else if outgoing.check_for_loss(cx) {
                outgoing.last_offer = now;
                outgoing.requested = None;
                outgoing.step_end = 0;
                cx.send(to, &outgoing.offer());
            }
        }
        for to in idle {
            // The receiver may have no room for this snapshot. If GC has freed records since the
            // newest snapshot began, another one is smaller.
            self.is_requested |= mvcc.is_gc_complete() && mvcc.collected() != self.collected;
            self.finish(cx, to, false);
        }

        self.send_request(cx, false);
        // Drop an idle incoming transfer, because it prevents this member from taking its own
        // snapshots. The received bytes stay on disk, so the transfer resumes if the same file is
        // offered again.
        self.incoming.take_if(|incoming| incoming.is_idle_for(now, give_up_timeout));
    }
}
