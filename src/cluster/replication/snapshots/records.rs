//! Fetching the records of a snapshot. The snapshot file only lists the records, so its receiver
//! requests them separately.
//!
//! A repair (`../repair.rs`) uses the same two messages, `FetchRecords` and `Records`. A member has
//! at most one request in flight for a snapshot and one for a repair, and retries if no response
//! arrives.

use bytes::Bytes;

use super::Snapshots;
use super::incoming::IncomingState;
use crate::base::ids::NodeId;
use crate::cluster::envelope::{EnvelopeBody, FetchedRecords, HEADER_BYTES, TransferStage};
use crate::cluster::io::{Output, RecordsRead};
use crate::cluster::replication::context::Context;
use crate::mvcc::{Mvcc, PositionList};

/// The maximum number of `FetchRecords` requests from one member that are served at the same time.
pub const MAX_READS_PER_MEMBER: usize = 2;

/// The maximum size of the records in a response. A single record can be larger.
const MAX_RECORDS_BYTES: usize = 2 << 20;

impl Snapshots {
    /// Requests the records that the staged snapshot still lacks.
    pub fn on_records_wanted(&mut self, cx: &mut Context, hash: u64, positions: PositionList) {
        if let Some(incoming) = &mut self.incoming
            && incoming.file.hash == hash
            && matches!(incoming.state, IncomingState::Verifying)
        {
            self.last_request += 1;
            incoming.last_heard = cx.now;
            incoming.state = IncomingState::Fetching(positions);
            incoming.timer.start_step(cx.now);
            self.send_request(cx, true);
        }
    }

    /// Sends the request for records if it is new, or if its response is overdue.
    pub(super) fn send_request(&mut self, cx: &mut Context, is_new: bool) {
        if let Some(incoming) = &mut self.incoming
            && let IncomingState::Fetching(positions) = &incoming.state
            && (is_new || incoming.timer.expire(cx))
        {
            let request = self.last_request;
            let positions = positions.clone();
            cx.send(incoming.from, &EnvelopeBody::FetchRecords { request, positions });
        }
    }

    /// Waits longer for the current request, because records from this member are still arriving.
    pub fn postpone_request(&mut self, cx: &mut Context, from: NodeId) {
        if let Some(incoming) = &mut self.incoming
            && incoming.from == from
            && matches!(incoming.state, IncomingState::Verifying | IncomingState::Fetching(_))
        {
            incoming.last_heard = cx.now;
            incoming.timer.postpone(cx.now);
            // The offers of the sender are queued after the records, and it must not give up.
            incoming.acknowledge(cx, TransferStage::Receiving);
        }
    }

    /// Passes records to the disk if they are the response to the current request.
    pub fn on_records(&mut self, cx: &mut Context, from: NodeId, request: u64, records: &Bytes) {
        cx.peers.note_bulk_arrival(from);
        self.postpone_request(cx, from);
        if let Some(incoming) = &mut self.incoming
            && (incoming.from, self.last_request) == (from, request)
            && matches!(incoming.state, IncomingState::Fetching(_))
        {
            incoming.state = IncomingState::Verifying;
            incoming.timer.finish_step(cx);
            cx.push(Output::StageRecords { hash: incoming.file.hash, records: records.clone() });
        }
    }

    /// Starts to read the records that another member requests, for a catch-up or a repair.
    pub fn on_fetch(
        &mut self,
        cx: &mut Context,
        mvcc: &Mvcc,
        to: NodeId,
        request: u64,
        positions: PositionList,
    ) {
        let pending = self.reading.iter().filter(|(member, _)| *member == to).count();
        if pending >= MAX_READS_PER_MEMBER || self.reading.contains(&(to, request)) {
            return;
        }
        self.reading.insert((to, request));

        // If a snapshot is being sent to `to`, read from that snapshot's history files. The current
        // files may no longer contain the requested records.
        let transfer = self.outgoing.get(&to).and_then(|outgoing| outgoing.files.clone());
        let files = transfer.or_else(|| mvcc.files());
        let reader = mvcc.reader();
        let room = cx.peers.max_envelope_bytes(to) - HEADER_BYTES - 2 * size_of::<u64>();
        let max_bytes = room.min(MAX_RECORDS_BYTES);
        let read = RecordsRead { to, request, positions, files, reader, max_bytes };
        cx.push(Output::ReadRecords(Box::new(read)));
    }

    /// Sends the records that were read for another member.
    pub fn on_records_read(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        request: u64,
        records: Option<FetchedRecords>,
    ) {
        let was_pending = self.reading.remove(&(to, request));
        if let Some(outgoing) = self.outgoing.get_mut(&to) {
            outgoing.has_failed_read = records.is_none();
        }
        if was_pending && let Some(records) = records {
            cx.send(to, &EnvelopeBody::Records { request, records });
        }
    }
}
