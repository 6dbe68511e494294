//! The receiving side of snapshot transfers.

use std::time::Duration;

use super::{Snapshots, WINDOW_CHUNKS, chunk_bytes};
use crate::base::entry::SnapshotMetadata;
use crate::base::ids::{Index, NodeId, Term};
use crate::base::time::Instant;
use crate::cluster::consensus::{Consensus, Message};
use crate::cluster::envelope::{EnvelopeBody, TransferStage};
use crate::cluster::io::{Output, SnapshotFile};
use crate::cluster::replication::context::Context;
use crate::cluster::replication::loss_timer::LossTimer;
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::PositionList;
use crate::state_machine::StateMachine;

/// The maximum number of received chunks that wait for the disk.
///
/// A sender has at most `WINDOW_CHUNKS` unacknowledged chunks, so it stays within this limit even
/// if it restarts the transfer.
pub const MAX_PENDING_CHUNKS: u64 = 2 * WINDOW_CHUNKS;

/// The transfer of a snapshot to this member. There is at most one.
#[derive(Debug)]
pub struct IncomingTransfer {
    pub(super) from: NodeId,
    transfer: u64,
    /// The term in which the sender leads.
    term: Term,
    pub file: SnapshotFile,
    /// All bytes before this offset have been passed to the disk.
    next_offset: u64,
    /// The number of bytes that are stored, from the start of the file.
    stored_bytes: u64,
    /// The number of chunks that were passed to the disk and are not stored yet.
    ///
    /// At most [`MAX_PENDING_CHUNKS`]. Limiting only the pending bytes would not be enough: each
    /// chunk is a disk job, however small, and a node with too many pending jobs halts.
    pub pending_chunks: u64,
    /// When the last message from the sender arrived.
    pub(super) last_heard: Instant,
    /// The timeout of the requests for records.
    pub(super) timer: LossTimer,
    pub(super) state: IncomingState,
}

#[derive(Debug)]
pub(super) enum IncomingState {
    /// The disk is opening the staging file, which collects the received chunks.
    Opening,
    Receiving,
    /// The file is complete. The disk verifies it, stores records, or decodes the state.
    Verifying,
    /// This member has requested these records from the sender, and waits for them.
    Fetching(PositionList),
    /// Consensus was told to install the decoded state, and has neither accepted nor ignored it.
    Proposed(Box<StagedState>),
    /// Consensus has accepted the decoded state, and installs it after the next log write.
    Installing(Box<StagedState>),
}

/// A received state, and the file in which this member has stored it.
#[derive(Debug)]
pub(super) struct StagedState {
    machine: StateMachine,
    file: SnapshotFile,
}

impl IncomingTransfer {
    /// Returns whether the sender has been silent for `timeout` while the snapshot is incomplete.
    pub fn is_idle_for(&self, now: Instant, timeout: Duration) -> bool {
        matches!(
            self.state,
            IncomingState::Opening | IncomingState::Receiving | IncomingState::Fetching(_)
        ) && now.since(self.last_heard) >= timeout
    }

    pub(super) fn acknowledge(&self, cx: &mut Context, stage: TransferStage) {
        let Self { from, transfer, stored_bytes, .. } = *self;
        cx.send(from, &EnvelopeBody::ChunkAck { transfer, stored_bytes, stage });
    }
}

impl Snapshots {
    /// Handles an offer of a snapshot from the leader of `term`.
    pub fn on_offer(
        &mut self,
        cx: &mut Context,
        applied: Index,
        from: NodeId,
        transfer: u64,
        term: Term,
        file: SnapshotFile,
    ) {
        // After a received snapshot could not be stored, ignore offers for a while. The leader
        // repeats them.
        self.has_ignored_offer = self.has_receiving_failed && cx.now < self.retry_at;
        if self.has_ignored_offer {
            return;
        }
        if file.metadata.index <= applied {
            // This member has already applied everything in the snapshot. Report `Done`, because an
            // earlier acknowledgement may have been lost.
            let stored_bytes = file.file_bytes;
            let stage = TransferStage::Done;
            cx.send(from, &EnvelopeBody::ChunkAck { transfer, stored_bytes, stage });
            return;
        }
        if let Some(incoming) = &mut self.incoming {
            match incoming.state {
                // Ignore the offer. The sender will receive `Done` when the current installation
                // ends.
                IncomingState::Proposed(_) | IncomingState::Installing(_) => return,
                _ if incoming.file == file => {
                    incoming.from = from;
                    incoming.transfer = transfer;
                    incoming.term = term;
                    incoming.last_heard = cx.now;
                    // Acknowledge now only if no disk job is pending. Otherwise `on_staged` sends
                    // the acknowledgement when a job is done.
                    let is_opening = matches!(incoming.state, IncomingState::Opening);
                    if incoming.pending_chunks == 0 && !is_opening {
                        // Continue after the stored bytes: a chunk may have been lost.
                        incoming.next_offset = incoming.stored_bytes;
                        incoming.acknowledge(cx, TransferStage::Receiving);
                    }
                    return;
                }
                // Ignore the offer of a different file while the disk is still opening the previous
                // staging file. The sender will repeat the offer.
                IncomingState::Opening => return,
                _ => {}
            }
        }
        cx.push(Output::Stage(Box::new(file.clone())));
        self.incoming = Some(IncomingTransfer {
            from,
            transfer,
            term,
            file,
            next_offset: 0,
            stored_bytes: 0,
            pending_chunks: 0,
            last_heard: cx.now,
            timer: LossTimer::new(cx.now, cx.settings.retry_interval()),
            state: IncomingState::Opening,
        });
    }

    /// Passes a chunk to the disk. If the chunk is out of order, tells the sender how much is
    /// stored instead.
    pub fn on_chunk(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        transfer: u64,
        offset: u64,
        bytes: bytes::Bytes,
    ) {
        let Some(end) = offset.checked_add(bytes.len() as u64) else { return };
        // Limit the bytes and the number of chunks that wait for the disk, in case the sender
        // ignores the window.
        let window = WINDOW_CHUNKS * u64::from(chunk_bytes(cx.settings.max_message_bytes));
        let is_accepted = |incoming: &&mut IncomingTransfer| {
            (incoming.from, incoming.transfer) == (from, transfer)
                && matches!(incoming.state, IncomingState::Receiving)
                && end <= incoming.file.file_bytes
                && end.saturating_sub(incoming.stored_bytes) <= 2 * window
                && incoming.pending_chunks < MAX_PENDING_CHUNKS
                && !bytes.is_empty()
        };
        let Some(incoming) = self.incoming.as_mut().filter(is_accepted) else { return };
        incoming.last_heard = cx.now;
        // A link that loses all other chunks can still pass the short last one, again and again.
        if end < incoming.file.file_bytes || (offset > 0 && offset == incoming.next_offset) {
            cx.peers.note_bulk_arrival(from);
        }
        if offset != incoming.next_offset {
            incoming.acknowledge(cx, TransferStage::Receiving);
            return;
        }
        incoming.next_offset = end;
        incoming.pending_chunks += 1;
        cx.push(Output::StageChunk { hash: incoming.file.hash, offset, bytes });
    }

    /// Handles the report that the first `stored_bytes` bytes are stored.
    ///
    /// `machine` is the state of this member.
    pub fn on_staged(
        &mut self,
        cx: &mut Context,
        machine: &StateMachine,
        hash: u64,
        stored_bytes: u64,
    ) {
        let incoming = self.incoming.as_mut().filter(|incoming| incoming.file.hash == hash);
        let Some(incoming) = incoming else { return };
        match incoming.state {
            IncomingState::Opening => incoming.state = IncomingState::Receiving,
            IncomingState::Receiving => {
                // Saturate, because this report may belong to an abandoned transfer of the same
                // file.
                incoming.pending_chunks = incoming.pending_chunks.saturating_sub(1);
            }
            _ => return,
        }
        incoming.stored_bytes = stored_bytes;
        if incoming.pending_chunks == 0 {
            // Expect the next chunk right after the stored bytes. The disk ignores chunks after a
            // gap, so the sender must send those again.
            incoming.next_offset = stored_bytes;
        }
        incoming.acknowledge(cx, TransferStage::Receiving);
        if stored_bytes == incoming.file.file_bytes {
            incoming.state = IncomingState::Verifying;
            // Reuse the records in this member's current state (`base`) instead of fetching them,
            // except in two cases. Without a saved snapshot, the state is empty or belongs to a
            // former member. And a state that is ahead of the incoming snapshot may have freed
            // records that the snapshot still needs.
            let is_base =
                self.saved.is_some() && machine.applied().0 <= incoming.file.metadata.index;
            let base = is_base.then(|| Box::new(machine.mvcc().pin_history()));
            cx.push(Output::StageFinish { hash, base });
        }
    }

    /// Accepts the decoded state of a complete snapshot. Returns the Raft message that installs it.
    pub fn on_stage_ready(
        &mut self,
        hash: u64,
        file: SnapshotFile,
        machine: StateMachine,
    ) -> Option<(NodeId, Message)> {
        let incoming = self.incoming.as_mut().filter(|incoming| incoming.file.hash == hash)?;
        if matches!(incoming.state, IncomingState::Proposed(_) | IncomingState::Installing(_)) {
            return None;
        }
        incoming.state = IncomingState::Proposed(Box::new(StagedState { machine, file }));
        Some((incoming.from, Message::snapshot(incoming.term, &incoming.file.metadata)))
    }

    /// Rejects the incoming snapshot with this `hash`, after the disk has found it invalid.
    pub fn on_stage_failed(&mut self, cx: &mut Context, hash: u64, reason: String) {
        cx.report(move |cluster, member| {
            tracing::warn!(
                %cluster, member, reason, "discarded an invalid snapshot from the Raft leader"
            );
        });
        if let Some(incoming) = self.incoming.take_if(|incoming| incoming.file.hash == hash) {
            incoming.acknowledge(cx, TransferStage::Rejected);
        }
    }

    /// Returns whether an offered snapshot waits for this member, and not for its sender.
    pub fn delays_transfer(&self, cx: &Context) -> bool {
        let is_working = |incoming: &IncomingTransfer| match incoming.state {
            IncomingState::Receiving => incoming.pending_chunks > 0,
            IncomingState::Fetching(_) => false,
            IncomingState::Opening
            | IncomingState::Verifying
            | IncomingState::Proposed(_)
            | IncomingState::Installing(_) => true,
        };
        (self.has_ignored_offer && cx.now < self.retry_at)
            || self.incoming.as_ref().is_some_and(is_working)
    }

    /// Returns whether consensus must still accept or ignore the received snapshot.
    pub fn is_proposed(&self) -> bool {
        let state = self.incoming.as_ref().map(|incoming| &incoming.state);
        matches!(state, Some(IncomingState::Proposed(_)))
    }

    /// Records that consensus has accepted the received snapshot, and will install it.
    pub fn on_accepted(&mut self) {
        let Some(incoming) = &mut self.incoming else { return };
        incoming.state = match std::mem::replace(&mut incoming.state, IncomingState::Verifying) {
            IncomingState::Proposed(staged) => IncomingState::Installing(staged),
            other => other,
        };
    }

    /// Ends the incoming transfer if consensus has ignored the snapshot.
    ///
    /// Consensus does so if the log already contains the snapshot's entries.
    pub fn finish_ignored(&mut self, cx: &mut Context) {
        let is_ignored =
            |incoming: &mut IncomingTransfer| matches!(incoming.state, IncomingState::Proposed(_));
        if let Some(incoming) = self.incoming.take_if(is_ignored) {
            cx.push(Output::Unstage { hash: incoming.file.hash });
            incoming.acknowledge(cx, TransferStage::Done);
        }
    }

    /// Returns the state from the received snapshot, after consensus has installed that snapshot.
    pub fn install(
        &mut self,
        cx: &mut Context,
        consensus: &mut Consensus,
        metadata: &SnapshotMetadata,
    ) -> Result<StateMachine> {
        let incoming = self.incoming.take_if(|incoming| incoming.file.metadata == *metadata);
        let Some(incoming) = incoming else { return Err(not_received()) };
        incoming.acknowledge(cx, TransferStage::Done);
        let IncomingState::Installing(staged) = incoming.state else { return Err(not_received()) };
        let StagedState { machine, file } = *staged;
        let index = file.metadata.index;
        let bytes = file.file_bytes;
        cx.report(move |cluster, member| {
            tracing::info!(
                %cluster, member, %index, bytes, "installed a snapshot from the Raft leader"
            );
        });
        self.set_saved(consensus, file);
        self.log_bytes = 0;
        self.saved_value_bytes = machine.mvcc().written_value_bytes();
        Ok(machine)
    }
}

fn not_received() -> Error {
    Error::new(ErrorKind::Halted, "the installed snapshot is not the received one")
}
