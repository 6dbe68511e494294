//! The boundary for envelopes: checks each one, and passes its body to the responsible component.
//!
//! Every number in an envelope can be stale or hostile, and none may cause a panic:
//!
//! | numbers | check |
//! |---|---|
//! | terms and indexes of Raft messages | `consensus/check.rs` |
//! | the position and the configuration of an offered snapshot | here, before the file is stored |
//! | offsets of chunks | against the size of the file, in `snapshots/` |
//! | sizes and numbers of pieces | when they are decoded, in `envelope.rs` |
//! | positions of records | when they are decoded; records against their stubs or their list |
//! | numbers in commands | when they are applied, by the state machine |
//! | notices, read indexes, view versions, acknowledgments, hashes, times | none: only compared |

use bytes::Bytes;

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::crashes::CrashReport;
use super::disk::DiskState;
use super::reads::{PendingReads, ReadWaiter};
use super::snapshots::Snapshots;
use super::state_checks::HashReport;
use crate::base::application_code::log_event;
use crate::base::ids::NodeId;
use crate::cluster::consensus::{self, Consensus, Message, StepError};
use crate::cluster::envelope::{Envelope, EnvelopeBody, FetchedRecords};
use crate::cluster::members::{
    Admission, Echo, Hello, LinkReport, ProgressReport, ReplicaEnd, StabilityReport,
};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::PositionList;
use crate::state_machine::StateMachine;

/// The numbers of dropped envelopes, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DroppedEnvelopes {
    /// The sender is not a member, or the sender or the receiver has an unexpected incarnation or
    /// boot. An incarnation is the random id of a data directory.
    pub identity: u64,
    /// The body cannot be decoded, or this sender may not send it.
    pub malformed: u64,
    /// Consensus rejected the Raft message.
    pub invalid: u64,
}

/// An accepted message that the replica itself must handle, because it concerns several components.
pub enum ReplicaMessage {
    Hello(Box<Hello>),
    /// A dropped envelope from a boot of a member that no hello has introduced.
    UnknownBoot,
    Progress(ProgressReport),
    Links(LinkReport),
    Echo(Box<Echo>),
    Stability(StabilityReport),
    ExplicitTransfer(Message),
    Crash(CrashReport),
    WallTime(u64),
    Forward(Vec<Bytes>),
    FetchRecords {
        request: u64,
        positions: PositionList,
    },
    Records {
        request: u64,
        records: FetchedRecords,
    },
    /// A piece of [`Records`](Self::Records) that does not complete them.
    RecordsPiece,
    Hash {
        report: HashReport,
        wants_reply: bool,
    },
}

/// Checks and dispatches envelopes. See the module documentation.
pub struct EnvelopeHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    disk: &'a mut DiskState,
    reads: &'a mut PendingReads,
    consensus: &'a mut Consensus,
    snapshots: &'a mut Snapshots,
    admission: &'a mut Admission,
}

impl<'a> EnvelopeHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, reads, .. } = serving;
        let RaftReplica { consensus, snapshots, admission, .. } = replica;
        Self { cx, machine, disk, reads, consensus, snapshots, admission }
    }

    /// Checks an envelope and handles its body, or returns the body if the replica must handle it.
    ///
    /// Invalid envelopes are dropped and counted.
    pub fn handle(&mut self, envelope: &mut Envelope) -> Result<Option<ReplicaMessage>> {
        if !envelope.is_hello() && !self.cx.settings.formats.contains(envelope.format) {
            self.cx.counters.dropped.malformed += 1;
            return Ok(None);
        }
        if !self.check_identities(envelope) {
            self.cx.counters.dropped.identity += 1;
            let is_unknown = !envelope.is_hello() && self.cx.peers.is_unknown_boot(envelope);
            return Ok(is_unknown.then_some(ReplicaMessage::UnknownBoot));
        }
        let Ok(body) = envelope.take_body() else {
            self.cx.counters.dropped.malformed += 1;
            return Ok(None);
        };

        let Self { cx, disk, reads, snapshots, .. } = self;
        let from = envelope.from;
        match body {
            EnvelopeBody::Hello(hello) => return Ok(Some(ReplicaMessage::Hello(hello))),
            // A node that is not admitted handles only hellos.
            _ if !self.admission.is_admitted() => {}
            EnvelopeBody::Progress(report) => return Ok(Some(ReplicaMessage::Progress(report))),
            EnvelopeBody::Links(report) => return Ok(Some(ReplicaMessage::Links(report))),
            EnvelopeBody::Stability(report) => return Ok(Some(ReplicaMessage::Stability(report))),
            EnvelopeBody::Echo(echo) => return Ok(Some(ReplicaMessage::Echo(echo))),
            EnvelopeBody::ExplicitTransfer(message) => {
                return Ok(Some(ReplicaMessage::ExplicitTransfer(message)));
            }
            EnvelopeBody::WallTime { time } => return Ok(Some(ReplicaMessage::WallTime(time))),
            EnvelopeBody::Crash(report) => return Ok(Some(ReplicaMessage::Crash(report))),
            // Drop appends while the disk is too slow, because their entries would accumulate in
            // memory. The leader later sends the entries again, or a snapshot instead.
            EnvelopeBody::Raft(message) if message.is_append() && disk.is_overdue() => {}
            EnvelopeBody::Raft(mut message) => {
                if message.is_append() {
                    let pauses = snapshots.pauses_catch_up(cx, self.machine.mvcc(), &message);
                    if pauses || !disk.reserve(cx, &message) {
                        message.remove_entries();
                    }
                }
                self.step(from, message)?;
            }
            EnvelopeBody::Quorum(message) => self.consensus.step_quorum(from, message),
            EnvelopeBody::Forward(writes) => return Ok(Some(ReplicaMessage::Forward(writes))),
            EnvelopeBody::FetchRecords { request, positions } => {
                return Ok(Some(ReplicaMessage::FetchRecords { request, positions }));
            }
            EnvelopeBody::Records { request, records } => {
                return Ok(Some(ReplicaMessage::Records { request, records }));
            }
            EnvelopeBody::ReadIndex { request } => {
                if cx.is_leader() {
                    reads.push(cx, ReadWaiter::Peer { id: from, request });
                }
            }
            EnvelopeBody::ReadIndexResponse { request, index } => {
                if !cx.is_leader() && reads.is_running(request) {
                    self.consensus.close_read_rounds(request);
                    reads.confirm(cx, request, index);
                }
            }
            EnvelopeBody::Hash { report, wants_reply } => {
                return Ok(Some(ReplicaMessage::Hash { report, wants_reply }));
            }
            EnvelopeBody::DiskFull { allows_cleanup } => disk.on_report(cx, from, allows_cleanup),
            EnvelopeBody::SnapshotOffer { transfer, term, file } => {
                if consensus::is_valid_offer(term, &file.metadata)
                    && cx.settings.formats.contains(file.format)
                {
                    snapshots.on_offer(cx, self.machine.applied().0, from, transfer, term, file);
                } else {
                    cx.counters.dropped.malformed += 1;
                }
            }
            EnvelopeBody::Chunk { transfer, offset, bytes } => {
                snapshots.on_chunk(cx, from, transfer, offset, bytes);
            }
            EnvelopeBody::ChunkAck { transfer, stored_bytes, stage } => {
                snapshots.on_ack(cx, from, transfer, stored_bytes, stage);
                // Report the result now. The member's next message can start another transfer, and
                // consensus would then attribute the result to the new transfer.
                snapshots.report_results(self.consensus);
            }
            EnvelopeBody::Piece(piece) => {
                let has_records = piece.has_records();
                let max_bytes = cx.settings.buffers.buffer_bytes();
                if let Some((kind, body)) = cx.peers.add_piece(from, piece, cx.now, max_bytes) {
                    *envelope = envelope.clone().with_body(kind, body);
                    return self.handle(envelope);
                }
                return Ok(has_records.then_some(ReplicaMessage::RecordsPiece));
            }
        }
        Ok(None)
    }

    /// Passes a Raft message to consensus. Ends the replica if the message contradicts its log.
    pub fn step(&mut self, from: NodeId, message: Message) -> Result<()> {
        match self.consensus.step(from, message) {
            Ok(()) => {}
            Err(StepError::Invalid(reason)) => {
                log_event(
                    move || tracing::debug!(%from, reason, "dropped an invalid Raft message"),
                );
                self.cx.counters.dropped.invalid += 1;
            }
            Err(StepError::EntriesLost(_)) => self.admission.end(ReplicaEnd::Outdated),
            Err(StepError::Forked(entry)) => self.admission.end(ReplicaEnd::Forked(entry)),
            Err(StepError::Fatal(reason)) => return Err(Error::new(ErrorKind::Halted, reason)),
        }
        Ok(())
    }

    /// Returns whether the sender and the receiver named in `envelope` are acceptable.
    fn check_identities(&mut self, envelope: &Envelope) -> bool {
        // Check the receiver again, because this node may have taken a new member id since the
        // envelope arrived.
        let own = self.cx.identity.node;
        let peers = &mut self.cx.peers;
        if envelope.is_hello() {
            peers.wake(envelope.from);
            envelope.from != own
                && (!peers.is_member(envelope.from) || peers.is_verified(envelope.from))
        } else {
            envelope.to == own && peers.check_sender(envelope, self.cx.now)
        }
    }
}
