//! The way of a write from its caller to the log.
//!
//! [`accept_write`] adds a new write to the pending writes (`requests/writes.rs`). At the end of
//! the iteration, a follower forwards the pending writes, and the leader proposes them.
//!
//! The leader sends no response to a forwarded write. The follower responds to its caller when it
//! applies the entry itself, because every member computes the same result. So no response can be
//! lost or come from a deposed leader, and the caller can read its write on the same member. A
//! response from the leader would arrive one network transfer earlier. But the leader would need a
//! table of remote callers, and there would be two code paths for responses.

use bytes::Bytes;

use super::RaftReplica;
use super::ServingState;
use super::context::Context;
use super::disk::{DiskRoom, DiskState};
use super::lease_clock::LeaseTicker;
use super::step_window::StepWindow;
use super::value_reads::ValueHandler;
use crate::base::entry::Entry;
use crate::base::ids::{Index, Term};
use crate::base::time::Instant;
use crate::cluster::consensus::Consensus;
use crate::cluster::envelope::{Envelope, EnvelopeBody};
use crate::cluster::io::{RequestId, Response};
use crate::config::MAX_REQUEST_BYTES;
use crate::error::{Error, ErrorKind};
use crate::mvcc::Position;
use crate::requests::{AgentContext, PendingWrite, PendingWrites, WriteOwner};
use crate::state_machine::queue::{VALUE_LOST, VALUE_TOO_LARGE};
use crate::state_machine::{
    AllowedSender, Command, CommandPurpose, CommandResponse, EncodedCommand, StateMachine,
    StubSearch, decode_command, decode_entry, header_format, header_origin,
};

/// The size of the largest entry that any member may propose, in bytes.
///
/// It does not depend on the settings of this member, so each member accepts the entries of all
/// others. An entry contains up to 512 bytes in addition to the request.
const MAX_ENTRY_BYTES: usize = MAX_REQUEST_BYTES + 512;

/// The maximum size of this node's own writes in one proposal, in bytes.
const MAX_PROPOSAL_BYTES: usize = 4 << 20;

/// The maximum size of the writes that a follower forwards together. They fit into any envelope.
///
/// If a whole send window travelled in one envelope, it would return in one append. Each direction
/// of a slow link would then be idle half of the time, and a backlog might never shrink.
const MAX_FORWARD_BYTES: usize = 32 << 10;

/// Accepts the new write of a caller.
///
/// Most writes become pending at once. A write that can need values from the disk waits until this
/// member has read them (see `value_reads.rs`).
pub fn accept_write(
    serving: &mut ServingState,
    request_id: RequestId,
    command: EncodedCommand,
    deadline: Instant,
) {
    if serving.machine.mvcc().may_have_stubs()
        && let needed = command.workload.needed_values()
        && !needed.is_empty()
    {
        ValueHandler::new(serving).check_write(
            request_id,
            command,
            StubSearch::new(needed),
            deadline,
        );
    } else {
        queue_write(&mut serving.cx, &mut serving.writes, request_id, command, deadline);
    }
}

/// Adds a caller's write to `writes`, or fails the request if `writes` refuses it.
pub fn queue_write(
    cx: &mut Context,
    writes: &mut PendingWrites,
    request_id: RequestId,
    command: EncodedCommand,
    deadline: Instant,
) {
    if let Err(error) = writes.push(cx, WriteOwner::Caller(request_id), command, deadline) {
        cx.respond(request_id, Response::Failed(error));
    }
}

/// Tells the pending writes of a follower which of them are among the new `entries` of its log.
pub fn note_logged_writes(cx: &Context, writes: &mut PendingWrites, entries: &[Entry]) {
    if cx.is_leader() || writes.len() == 0 {
        return;
    }
    let origins = entries.iter().filter_map(|entry| header_origin(&entry.data));
    for origin in origins.filter(|origin| origin.node == cx.identity.node) {
        writes.on_logged(cx.now, &origin);
    }
}

/// Why a member cannot deliver the response to a claim.
#[derive(Clone, Copy)]
pub enum DeliveryFailure<'a> {
    /// The response has one job, which is too large for a client.
    TooLarge,
    /// The response still lacks values. Those at the positions in `lost` are lost.
    Unreadable { lost: &'a [Position] },
}

/// If `response` contains claimed jobs, ends the claims of those that cause `failure`.
///
/// Otherwise the consumer would just release such a job, which would then stay at the head of its
/// queue and block the queue. A job whose value may be readable later spends no attempt.
pub fn return_claimed_jobs(
    cx: &mut Context,
    writes: &mut PendingWrites,
    machine: &StateMachine,
    response: &Response,
    failure: DeliveryFailure<'_>,
) {
    let Response::Applied(CommandResponse::Claimed(claimed)) = response else { return };
    let view = machine.mvcc().view();
    for job in &claimed.jobs {
        let command = match failure {
            DeliveryFailure::TooLarge => job.failure(VALUE_TOO_LARGE.into(), &view),
            DeliveryFailure::Unreadable { .. } if !job.value.lacks_value() => continue,
            DeliveryFailure::Unreadable { lost }
                if lost.contains(&job.value.record().position()) =>
            {
                job.failure(VALUE_LOST.into(), &view)
            }
            DeliveryFailure::Unreadable { .. } => job.postponement(cx.settings.election, &view),
        };
        if let Some(command) = command {
            writes.push_internal(
                cx,
                WriteOwner::Internal,
                EncodedCommand::new(&Command::Job(command)),
            );
        }
    }
}

/// What this leader has yet to propose, apart from its own writes.
#[derive(Debug, Default)]
pub struct Proposals {
    pub forwarded: ForwardedWrites,
    steps: StepWindow,
    /// The term and the index of the last entry in which this member has stated the wall time.
    stated_time: (Term, Index),
}

/// The writes that other members forwarded to this leader, for the next proposal.
#[derive(Debug, Default)]
pub struct ForwardedWrites {
    pub payloads: Vec<Bytes>,
    /// Whether any command in `payloads` reads the lease clock.
    reads_clock: bool,
}

/// Forwards or proposes writes.
pub struct WriteHandler<'a> {
    cx: &'a mut Context,
    machine: &'a StateMachine,
    disk: &'a DiskState,
    writes: &'a mut PendingWrites,
    consensus: &'a mut Consensus,
    proposals: &'a mut Proposals,
    lease_clock: &'a mut LeaseTicker,
}

impl<'a> WriteHandler<'a> {
    pub fn new(serving: &'a mut ServingState, replica: &'a mut RaftReplica) -> Self {
        let ServingState { cx, machine, disk, writes, .. } = serving;
        let RaftReplica { consensus, proposals, lease_clock, .. } = replica;
        Self { cx, machine, disk, writes, consensus, proposals, lease_clock }
    }

    /// Starts the lease clock of a new leader once it has applied an entry of its own term.
    pub fn start_lease_clock(&mut self) {
        let Self { cx, machine, .. } = self;
        if cx.is_leader() && cx.is_open && machine.applied().1 == cx.role.term {
            let demand = machine.tick_demand();
            self.lease_clock.start(cx.now, cx.role.term, &demand);
        }
    }

    /// Advances the lease clock now, if this member leads and the clock is running.
    ///
    /// A leader does this before it hands over. Its successor may have restarted since the last
    /// tick, and would then count only the time after that restart.
    pub fn propose_tick(&mut self) {
        if self.cx.is_leader() && self.machine.tick_demand().is_running {
            self.propose(Vec::new(), true);
        }
    }

    /// States the wall time in the log, unless the last such entry is still in flight.
    pub fn propose_wall_time(&mut self, time: u64) {
        let term = self.cx.role.term;
        let (applied, applied_term) = self.machine.applied();
        if applied_term < term || (term, applied) < self.proposals.stated_time {
            return;
        }
        let payload = self.cx.encode_once(&Command::WallTime { time });
        if self.propose(vec![payload], true) == Proposal::Accepted {
            self.proposals.stated_time = (term, self.consensus.last_index());
        }
    }

    /// Checks the writes that another member forwarded. The next proposal contains the valid ones.
    pub fn accept_forwarded(&mut self, envelope: &Envelope, writes: Vec<Bytes>) {
        if !self.cx.is_leader() {
            return;
        }
        let room = self.disk.majority_room(self.cx);
        for payload in writes {
            let valid = decode_entry(payload.clone()).ok().filter(|(origin, decoded)| {
                payload.len() <= MAX_ENTRY_BYTES
                    && origin.node == envelope.from
                    && origin.incarnation == envelope.from_incarnation
                    && decoded.properties.sender != AllowedSender::Leader
            });
            match valid {
                // Ignore a write that is encoded in a newer format than this leader uses. The
                // sender has applied the format upgrade before the leader, and will send the write
                // again.
                Some(_) if header_format(&payload) > Some(self.cx.format) => {}
                // Ignore a write for which the majority has no disk space. This leader reports the
                // full disks to all members, so the sender will repeat the write or fail it.
                Some((_, decoded)) if !room.allows(&decoded.command, self.machine) => {}
                Some((_, decoded)) => {
                    self.proposals.forwarded.reads_clock |= decoded.properties.reads_clock();
                    self.proposals.forwarded.payloads.push(payload);
                }
                None => self.cx.counters.dropped.malformed += 1,
            }
        }
    }

    /// Proposes the next steps of a command that takes several log entries, if this member leads.
    ///
    /// `is_idle` says that no committed entry waits to be applied.
    pub fn continue_command(&mut self, is_idle: bool) {
        let steps = &mut self.proposals.steps;
        if !self.machine.has_unfinished_command() || !self.cx.is_leader() {
            steps.reset();
            return;
        }
        let count =
            steps.take_due(self.cx.now, self.cx.role.term, self.machine.applied().0, is_idle);
        if count == 0 {
            return;
        }
        let after = self.consensus.last_index();
        let payload = self.cx.encode_once(&Command::Continue);
        // If the log rejects the entries, the next tick tries again.
        if self.consensus.propose(vec![payload; count]).is_ok() {
            steps.on_proposed(self.cx.now, after, count);
        }
    }

    /// Lets the writes that have waited for room on the disks be sent or refused.
    pub fn resume_after_shortage(&mut self) {
        self.writes.rewind();
        if !self.cx.is_leader() {
            // The leader may have ignored them, and a large write is repeated only after seconds.
            self.writes.resend_unlogged();
        }
    }

    /// Removes and returns the unsent writes for which the disks have no room.
    pub fn take_refused(&mut self) -> Vec<(WriteOwner, Response)> {
        let Some(route) = self.cx.route() else { return Vec::new() };
        if self.machine.unfinished_since().is_none() {
            self.writes.resume_postponed(self.machine.members().pending().is_some());
        }
        if self.disk.is_directory_lost {
            let text = "the data directory of the only voter was deleted or replaced: back up the \
                        member before you stop it";
            let error = Error::new(ErrorKind::DataLost, text);
            return self.writes.refuse_unsent(route, &error, |_| false);
        }
        let Some(reason) = self.disk.refusal(self.cx) else { return Vec::new() };
        let room = self.disk.room_without_failure();
        let fits = |payload: &Bytes| fits_into(room, payload, self.machine);
        self.writes.refuse_unsent(route, &Error::full_disk(reason), fits)
    }

    /// Sends the unsent writes to the leader, or proposes them if this member leads.
    pub fn send(&mut self) {
        let Some(leader) = self.cx.role.leader else { return };
        if self.cx.is_leader() {
            while self.propose_batch() {}
            return;
        }
        self.proposals.forwarded = ForwardedWrites::default();
        loop {
            let batch = self.next_batch(MAX_FORWARD_BYTES);
            if batch.is_empty() {
                return;
            }
            self.cx.send(leader, &EnvelopeBody::Forward(batch));
        }
    }

    /// Returns the next unsent writes. Holds back callers' writes until a new cluster is open, and
    /// while they wait for room on the disks.
    fn next_batch(&mut self, max_bytes: usize) -> Vec<Bytes> {
        let is_open = self.cx.is_open;
        let room = self.disk.room_without_wait();
        let awaits_room = |write: &PendingWrite| {
            write.owner.is_caller() && !fits_into(room, &write.payload, self.machine)
        };
        let may_send =
            |_, write: &PendingWrite| (is_open || !waits_until_open(write)) && !awaits_room(write);
        self.writes.next_batch(self.cx, max_bytes, may_send)
    }

    /// Proposes the next batch of local and forwarded writes.
    ///
    /// Returns false if there is nothing to propose, or if the log rejects the batch.
    fn propose_batch(&mut self) -> bool {
        let own = self.next_batch(MAX_PROPOSAL_BYTES);
        let ForwardedWrites { payloads: mut batch, reads_clock } =
            std::mem::take(&mut self.proposals.forwarded);
        let reads_clock =
            reads_clock || self.writes.last_batch().any(|write| write.properties.reads_clock());
        batch.extend(own);

        let proposal = self.propose(batch, reads_clock);
        if proposal == Proposal::Rejected {
            // Forwarded writes are dropped here. Their senders send them again.
            self.writes.on_batch_rejected();
        }
        proposal == Proposal::Accepted
    }

    /// Proposes `batch`, after a tick if one is due or if the batch reads the lease clock.
    fn propose(&mut self, mut batch: Vec<Bytes>, reads_clock: bool) -> Proposal {
        let applied = self.machine.applied().0;
        self.lease_clock.omit_outage(self.cx.now, applied, || self.machine.first_graced_expiry());
        let demand = &self.machine.tick_demand();
        let advance = self.lease_clock.advance_for_batch(self.cx.now, demand, reads_clock);
        if let Some(advance) = advance {
            batch.insert(0, self.cx.encode_once(&Command::Tick { advance }));
        }
        if batch.is_empty() {
            return Proposal::Empty;
        }

        if self.disk.is_directory_lost || self.consensus.propose(batch).is_err() {
            self.lease_clock.on_rejected(self.cx.now.after(self.cx.settings.tick));
            return Proposal::Rejected;
        }
        if let Some(advance) = advance {
            self.lease_clock.on_proposed(self.cx.now, advance);
        }
        Proposal::Accepted
    }
}

/// The result of proposing a batch of entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proposal {
    Empty,
    Accepted,
    Rejected,
}

fn fits_into(room: DiskRoom, payload: &Bytes, machine: &StateMachine) -> bool {
    room == DiskRoom::Data
        || decode_command(payload.clone()).is_ok_and(|(_, command)| room.allows(&command, machine))
}

/// Returns whether `write` must wait until a newly bootstrapped cluster accepts requests.
fn waits_until_open(write: &PendingWrite) -> bool {
    matches!(write.owner, WriteOwner::Caller(_) | WriteOwner::Lease(_))
        && write.properties.purpose != CommandPurpose::MemberChange
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{BootId, Incarnation, NodeId, Revision};
    use crate::cluster::replication::context::tests::context;
    use crate::state_machine::{MemberChange, Origin};

    /// BST-22
    #[test]
    fn an_entry_of_another_boot_or_member_is_not_an_own_write() {
        let identity = context().identity;
        let own = identity.origin(1, 0);
        assert!(identity.has_made(&own));
        assert!(!identity.has_made(&Origin { boot: BootId::new(2), ..own }));
        assert!(!identity.has_made(&Origin { incarnation: Incarnation::new(50), ..own }));
        assert!(!identity.has_made(&Origin { node: NodeId::new(5), ..own }));
    }

    /// BST-20
    #[test]
    fn the_writes_of_callers_wait_until_the_cluster_opens() {
        let mut writes = PendingWrites::new();
        let mut cx = context();
        let compact = Command::Compact { revision: Revision::new(1) };
        let change = Command::ChangeMembers(Box::new(MemberChange::SetVoters { count: 1 }));
        for (owner, command) in [
            (WriteOwner::Caller(RequestId(0)), &compact),
            (WriteOwner::Caller(RequestId(1)), &change),
            (WriteOwner::Announcement, &compact),
        ] {
            writes.push(&mut cx, owner, EncodedCommand::new(command), Instant::default()).unwrap();
        }
        assert_eq!(Vec::from_iter(writes.iter().map(waits_until_open)), [true, false, false]);
    }
}
