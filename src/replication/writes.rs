//! Pending writes, from the caller's request until their outcome is known.
//!
//! Each write is stamped once with this node's identity and a sequence number, and then sent to the
//! leader, or proposed directly if this node leads. It may be sent again, also to other leaders:
//! the state machine applies the first copy that commits and skips the others.
//!
//! The response comes from this node's own state machine, when it applies the entry with the stamp.
//! A caller whose write is acknowledged can therefore read it on this member.
//!
//! ```text
//! caller ── put ──► [ 7: waiting ] ── send ──► leader A ✗ fails
//!                   [ 7: sent in term 3 ]
//!        term 4     [ 7: waiting ] ── send ──► leader B ──► log ──► applied here ──► response
//! ```
//!
//! Invariants:
//! - The window contains one slot for each sequence number from `base` on. Each new stamp contains
//!   `base` as its watermark: the state machine can forget all writes below it.
//! - Every write ends at its deadline, at most [`MAX_WAIT`] after it arrived. Therefore `base`
//!   advances even if the network or the leader fails.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::Replica;
use super::consensus::RoleInfo;
use super::context::{Context, NodeIdentity};
use super::envelope::{Envelope, EnvelopeBody, HEADER_BYTES};
use super::io::{RequestId, Response};
use super::leases::LeaseWrite;
use super::log_cache::KEPT_QUEUE_ITEMS;
use crate::config::MAX_REQUEST_BYTES;
use crate::error::{Error, ErrorKind};
use crate::ids::{Index, Term};
#[cfg(feature = "metrics")]
use crate::replication::duration_histogram::DurationHistogram;
use crate::state_machine::{
    Command, CommandResponse, MAX_WINDOW, Origin, decode_command, set_origin,
};
use crate::time::Instant;

/// The maximum time for which a write stays pending, even if its caller's deadline is later.
///
/// Without this limit, one write could block others forever: the window has [`MAX_WINDOW`] slots
/// and starts at the oldest pending write, and some deletions wait until earlier writes have ended.
pub const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The size of the largest entry that any member may propose, in bytes.
///
/// It does not depend on the settings of this member, so each member accepts the entries of all
/// others. An entry contains up to 256 bytes in addition to the request.
const MAX_ENTRY_BYTES: usize = MAX_REQUEST_BYTES + 256;

/// The maximum size of this node's own writes in one proposal, in bytes.
const MAX_PROPOSAL_BYTES: usize = 4 << 20;

/// The part of the node, or the caller, that receives the response to a write.
#[derive(Debug)]
pub enum WriteOwner {
    /// The node itself, which ignores the response.
    Internal,
    /// The node itself, which announces its boot.
    Announcement,
    /// The leader itself, which requests a change of the members.
    MemberChange,
    Caller(RequestId),
    Lease(LeaseWrite),
}

impl WriteOwner {
    /// Returns whether a caller waits for the write.
    pub(super) fn is_caller(&self) -> bool {
        matches!(self, Self::Caller(_) | Self::Lease(LeaseWrite::Opening { .. }))
    }
}

/// A write whose outcome is not known yet.
#[derive(Debug)]
struct PendingWrite {
    owner: WriteOwner,
    payload: Bytes,
    deadline: Instant,
    /// The term and the time of the last attempt. `None` if the write must be sent (again).
    sent: Option<(Term, Instant)>,
    /// The number of attempts that may have reached a log. If it is 0, the write was not applied.
    attempts: u32,
    /// The state machine has postponed the write until a large command or a change of the
    /// members is complete. The write must then be sent again.
    is_postponed: bool,
    #[cfg(feature = "metrics")]
    received_at: Instant,
}

impl PendingWrite {
    fn is_sent_in(&self, term: Term) -> bool {
        self.sent.is_some_and(|(sent_in, _)| sent_in == term)
    }

    /// Returns false while the write waits for a new cluster to open.
    fn may_be_sent(&self, cx: &Context) -> bool {
        cx.is_open
            || !matches!(self.owner, WriteOwner::Caller(_) | WriteOwner::Lease(_))
            || Command::encoded_changes_members(&self.payload)
    }
}

/// The window of pending writes. See the module documentation.
#[derive(Debug)]
pub struct PendingWrites {
    /// The sequence number of the first slot in `window`.
    base: u64,
    /// `None` for writes that have ended. The first slot is always pending.
    window: VecDeque<Option<PendingWrite>>,
    /// All writes before this position in `window` were sent in the current term.
    next_unsent: usize,
    /// The positions in `window` of the last batch. Writes between them may have been sent before.
    last_batch: Vec<usize>,
    /// Whether `window` may contain postponed writes.
    has_postponed: bool,
    pub forwarded: ForwardedWrites,
    /// Prevents a leader from proposing the same step of a large command twice: the term, and the
    /// index of the entry before that step.
    continued: Option<(Term, Index)>,
    /// The number of writes of callers that have failed before this member applied them.
    pub failed: u64,
    /// How long callers waited for the writes applied since the metrics were last published.
    #[cfg(feature = "metrics")]
    pub durations: DurationHistogram,
}

impl PendingWrites {
    pub fn new() -> Self {
        Self {
            base: 1,
            window: VecDeque::new(),
            next_unsent: 0,
            last_batch: Vec::new(),
            has_postponed: false,
            forwarded: ForwardedWrites::default(),
            continued: None,
            failed: 0,
            #[cfg(feature = "metrics")]
            durations: DurationHistogram::default(),
        }
    }

    /// Frees the memory that a burst of writes has left.
    pub fn shrink(&mut self) {
        self.window.shrink_to(KEPT_QUEUE_ITEMS);
    }

    pub fn len(&self) -> usize {
        self.window.len()
    }

    /// Returns the lowest sequence number that may be pending. All writes below it have ended.
    pub fn oldest_sequence(&self) -> u64 {
        self.base
    }

    pub fn next_sequence(&self) -> u64 {
        self.base + self.window.len() as u64
    }

    /// Stamps a write and keeps it until its outcome is known, for at most [`MAX_WAIT`].
    ///
    /// # Errors
    ///
    /// Fails if the window is full. It has a slot for each write since the oldest pending one, up
    /// to [`MAX_WINDOW`], because the state machine remembers no more writes than that.
    pub fn push(
        &mut self,
        cx: &mut Context,
        owner: WriteOwner,
        mut payload: BytesMut,
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.window.len() >= MAX_WINDOW {
            let text = format!("too many writes since the oldest pending one (limit {MAX_WINDOW})");
            return Err(Error::new(ErrorKind::Overloaded, text));
        }
        let deadline = deadline.min(cx.now.after(MAX_WAIT));
        cx.add_deadline(deadline);
        let (sequence, watermark) = (self.next_sequence(), self.base);
        set_origin(&mut payload, &cx.identity.origin(sequence, watermark));
        self.window.push_back(Some(PendingWrite {
            owner,
            payload: payload.freeze(),
            deadline,
            sent: None,
            attempts: 0,
            is_postponed: false,
            #[cfg(feature = "metrics")]
            received_at: cx.now,
        }));
        Ok(())
    }

    /// Adds a write of the node itself. Returns false if the window is full.
    pub fn push_internal(
        &mut self,
        cx: &mut Context,
        owner: WriteOwner,
        payload: BytesMut,
    ) -> bool {
        let deadline = cx.now.after(cx.settings.stall_timeout());
        self.push(cx, owner, payload, deadline).is_ok()
    }

    /// Marks all pending writes as unsent, because the leader has changed or the cluster is open.
    pub fn on_leader_changed(&mut self) {
        self.next_unsent = 0;
    }

    /// Returns the next unsent writes for the current leader, of up to `max_bytes` in total.
    ///
    /// A larger write is returned alone. The result is empty if all pending writes have been sent.
    fn next_batch(&mut self, cx: &mut Context, max_bytes: usize) -> Vec<Bytes> {
        let (mut batch, mut bytes, term) = (Vec::new(), 0, cx.role.term);
        self.last_batch.clear();
        while let Some(slot) = self.window.get_mut(self.next_unsent) {
            if let Some(pending) =
                slot.as_mut().filter(|it| !it.is_sent_in(term) && it.may_be_sent(cx))
            {
                bytes += pending.payload.len();
                if !batch.is_empty() && bytes > max_bytes {
                    break;
                }
                if pending.attempts > 0 {
                    let retries = &mut cx.counters.write_retries;
                    match pending.sent {
                        None => retries.timed_out += 1,
                        Some(_) => retries.leader_changed += 1,
                    }
                }
                pending.sent = Some((term, cx.now));
                pending.attempts += 1;
                batch.push(pending.payload.clone());
                self.last_batch.push(self.next_unsent);
            }
            self.next_unsent += 1;
        }
        batch
    }

    /// Takes out the callers' writes that were not sent to this leader, because the disks are full.
    fn refuse_unsent(&mut self, term: Term, reason: &str) -> Vec<(WriteOwner, Response)> {
        let is_refused =
            |pending: &mut PendingWrite| pending.owner.is_caller() && !pending.is_sent_in(term);
        let unsent = self.window.iter_mut().skip(self.next_unsent);
        let refused = unsent.filter_map(|slot| slot.take_if(is_refused)).map(|pending| {
            let error = Error::new(ErrorKind::NoSpace, format!("{reason}: free some space"));
            let is_unknown = pending.attempts > 0;
            let error = if is_unknown { error.with_unknown_outcome() } else { error };
            (pending.owner, Response::Failed(error))
        });
        let refused = refused.collect();
        self.trim();
        refused
    }

    /// Marks the writes of the last batch as unsent, because the log has rejected them.
    fn on_batch_rejected(&mut self) {
        for position in self.last_batch.drain(..) {
            let pending = self.window[position].as_mut().expect("the write is still pending");
            pending.sent = None;
            pending.attempts = pending.attempts.checked_sub(1).expect("the write was sent");
            self.next_unsent = self.next_unsent.min(position);
        }
    }

    /// Marks writes as unsent if their last attempt may be lost, because no response has arrived.
    ///
    /// Only followers need this: a write in the leader's own log cannot be lost on the way.
    pub fn expire_attempts(&mut self, cx: &Context) {
        self.resend(|pending| {
            // Exponential backoff: more copies do not make a slow leader faster.
            let factor = 1 << pending.attempts.saturating_sub(1).min(5);
            let timeout = cx.settings.retry_interval() * factor;
            !pending.is_postponed
                && pending.sent.is_some_and(|(_, sent_at)| cx.now.since(sent_at) >= timeout)
        });
    }

    /// Marks postponed writes as unsent if the state machine now accepts them.
    fn resume_postponed(&mut self, is_changing_members: bool) {
        if !self.has_postponed {
            return;
        }
        let mut has_postponed = false;
        self.resend(|pending| {
            let must_wait =
                is_changing_members && Command::encoded_changes_members(&pending.payload);
            has_postponed |= must_wait && pending.is_postponed;
            !must_wait && std::mem::take(&mut pending.is_postponed)
        });
        self.has_postponed = has_postponed;
    }

    /// Marks the writes as unsent for which `must_resend` returns true.
    fn resend(&mut self, mut must_resend: impl FnMut(&mut PendingWrite) -> bool) {
        for (at, slot) in self.window.iter_mut().enumerate() {
            if let Some(pending) = slot.as_mut()
                && must_resend(pending)
            {
                pending.sent = None;
                self.next_unsent = self.next_unsent.min(at);
            }
        }
    }

    /// Completes the write of an applied entry. Ignores writes with another [`NodeIdentity`].
    pub fn on_applied(
        &mut self,
        cx: &Context,
        origin: &Origin,
        command_response: CommandResponse,
    ) -> Option<(WriteOwner, Response)> {
        let NodeIdentity { node, incarnation, boot } = cx.identity;
        if (origin.node, origin.incarnation, origin.boot) != (node, incarnation, boot) {
            return None;
        }
        let slot = self.slot(origin.sequence)?;
        match command_response {
            CommandResponse::Unfinished => return None,
            CommandResponse::Postponed => {
                // Do not decrease `attempts`: the network may have duplicated the write, and
                // another copy may be applied later.
                slot.as_mut()?.is_postponed = true;
                self.has_postponed = true;
                return None;
            }
            _ => {}
        }
        let pending = slot.take()?;
        self.trim();
        #[cfg(feature = "metrics")]
        if pending.owner.is_caller() {
            self.durations.record(cx.now.since(pending.received_at));
        }
        Some((pending.owner, Response::Applied(command_response)))
    }

    /// Completes the writes that an installed snapshot contains.
    ///
    /// `recorded_response` returns the response for a sequence number, if the snapshot has it.
    pub fn on_snapshot_installed(
        &mut self,
        recorded_response: impl Fn(u64) -> Option<CommandResponse>,
    ) -> Vec<(WriteOwner, Response)> {
        let mut completed = Vec::new();
        for (sequence, slot) in (self.base..).zip(&mut self.window) {
            let Some(recorded) = recorded_response(sequence) else { continue };
            let Some(PendingWrite { owner, payload, .. }) = slot.take() else { continue };
            // The snapshot records what each write changed, but no previous values or read results.
            let command = decode_command(payload).ok();
            let rebuilt = command.and_then(|(_, command)| command.rebuild_response(recorded));
            let response = rebuilt.map_or_else(
                || {
                    let text = "the write was applied, but its response is unknown: this member \
                                installed a snapshot instead of the log entry";
                    let error = Error::new(ErrorKind::Unavailable, text);
                    Response::Failed(error.with_unknown_outcome())
                },
                Response::Applied,
            );
            completed.push((owner, response));
        }
        self.trim();
        completed
    }

    /// Fails the writes whose deadline has passed.
    pub fn expire(&mut self, cx: &mut Context) -> Vec<(WriteOwner, Response)> {
        self.fail(|pending| {
            cx.has_passed(pending.deadline).then(|| timeout_error(cx, pending.attempts > 0))
        })
    }

    /// Stamps the unsent writes of callers with the identity of a new member, and fails all others.
    pub fn restamp(&mut self, identity: NodeIdentity) -> Vec<(WriteOwner, Response)> {
        let failed = self.fail(|pending| {
            let text = "this node has become a new member meanwhile: retry";
            let has_failed = pending.attempts > 0 || !pending.owner.is_caller();
            has_failed.then(|| Error::new(ErrorKind::Unavailable, text))
        });
        for (sequence, slot) in (self.base..).zip(&mut self.window) {
            let Some(pending) = slot else { continue };
            let mut payload = BytesMut::from(std::mem::take(&mut pending.payload));
            set_origin(&mut payload, &identity.origin(sequence, self.base));
            pending.payload = payload.freeze();
        }
        (self.next_unsent, self.continued) = (0, None);
        failed
    }

    /// Fails the writes for which `error` returns an error.
    fn fail(
        &mut self,
        mut error: impl FnMut(&PendingWrite) -> Option<Error>,
    ) -> Vec<(WriteOwner, Response)> {
        let mut failed = Vec::new();
        for slot in &mut self.window {
            if let Some(error) = slot.as_ref().and_then(&mut error)
                && let Some(pending) = slot.take()
            {
                let error = if pending.attempts > 0 { error.with_unknown_outcome() } else { error };
                failed.push((pending.owner, Response::Failed(error)));
            }
        }
        self.trim();
        failed
    }

    fn slot(&mut self, sequence: u64) -> Option<&mut Option<PendingWrite>> {
        let at = usize::try_from(sequence.checked_sub(self.base)?).ok()?;
        self.window.get_mut(at)
    }

    fn trim(&mut self) {
        while let Some(None) = self.window.front() {
            self.window.pop_front();
            self.base += 1;
            self.next_unsent = self.next_unsent.saturating_sub(1);
        }
        assert!(self.next_unsent <= self.window.len(), "the sent writes are in the window");
    }
}

fn timeout_error(cx: &Context, is_sent: bool) -> Error {
    if is_sent {
        let text = "the deadline passed before the write was confirmed: it may have been applied, \
                    or may still be applied once";
        return Error::new(ErrorKind::Timeout, text);
    }
    let reason = cx.unavailability();
    let reason = reason.as_deref().unwrap_or("before the leader accepted it: use a longer timeout");
    let text = format!("the write was not applied: its deadline passed {reason}");
    Error::new(ErrorKind::Timeout, text)
}

/// The writes that other members forwarded to this leader, for the next proposal.
#[derive(Debug, Default)]
pub struct ForwardedWrites {
    pub payloads: Vec<Bytes>,
    /// Whether one of them grants or renews a lease.
    starts_lease_ttl: bool,
}

impl Replica {
    /// Checks the writes that another member forwarded. The next proposal contains the valid ones.
    pub fn accept_forwarded(&mut self, envelope: &Envelope, writes: Vec<Bytes>) {
        if !self.cx.is_leader() {
            return;
        }
        let is_full = self.disk.is_cluster_full(&self.cx);
        for payload in writes {
            let valid = decode_command(payload.clone()).ok().filter(|(origin, command)| {
                payload.len() <= MAX_ENTRY_BYTES
                    && origin.node == envelope.from
                    && origin.incarnation == envelope.from_incarnation
                    && !command.is_from_leader()
            });
            match valid {
                // Ignore the write. This leader also reports the full disks to all members, and the
                // member that forwarded the write then fails it.
                Some((_, command)) if is_full && !matches!(command, Command::Renew { .. }) => {}
                Some((_, command)) => {
                    self.writes.forwarded.starts_lease_ttl |= command.starts_lease_ttl();
                    self.writes.forwarded.payloads.push(payload);
                }
                None => self.dropped.malformed += 1,
            }
        }
    }

    /// Passes the response to a write of this node to its owner.
    pub(super) fn complete_write(&mut self, owner: WriteOwner, response: Response) {
        self.writes.failed +=
            u64::from(owner.is_caller() && matches!(response, Response::Failed(_)));
        match owner {
            WriteOwner::Internal => {}
            WriteOwner::Announcement => self.on_announced(&response),
            WriteOwner::MemberChange => self.changes.is_requesting = false,
            WriteOwner::Caller(request_id) => self.cx.respond(request_id, response),
            WriteOwner::Lease(write) => {
                let leases = self.machine.leases();
                self.leases.complete_write(&mut self.cx, leases, write, response);
            }
        }
    }

    /// Proposes the next step of a command that takes several log entries, if this member leads.
    pub fn continue_command(&mut self) {
        let step = self.machine.unfinished_since().map(|index| (self.cx.role.term, index));
        if step.is_none() || step == self.writes.continued || !self.cx.is_leader() {
            return;
        }
        let payload = self.cx.identity.encode_once(&Command::Continue);
        // If the log rejects the entry, the next tick tries again.
        if self.consensus.propose(vec![payload]).is_ok() {
            self.writes.continued = step;
        }
    }

    /// Sends the unsent writes to the leader, or proposes them if this member leads.
    pub fn send_writes(&mut self) {
        let RoleInfo { term, leader, .. } = self.cx.role;
        let Some(leader) = leader else { return };
        if self.machine.unfinished_since().is_none() {
            self.writes.resume_postponed(self.machine.members().pending().is_some());
        }
        if let Some(reason) = self.disk.refusal(&self.cx) {
            for (owner, response) in self.writes.refuse_unsent(term, reason) {
                self.complete_write(owner, response);
            }
        }
        if self.cx.is_leader() {
            while self.propose_batch() {}
            return;
        }
        self.writes.forwarded = ForwardedWrites::default();
        // Each write has a length prefix of 4 bytes and a header of 44 bytes. The length prefixes
        // therefore take at most one twelfth of the space. The number of writes takes 4 bytes. A
        // larger write is forwarded alone, in pieces.
        let max_envelope_bytes = self.cx.peers.max_envelope_bytes(leader);
        let max_bytes = (max_envelope_bytes - HEADER_BYTES - 4) / 12 * 11;
        loop {
            let batch = self.writes.next_batch(&mut self.cx, max_bytes);
            if batch.is_empty() {
                return;
            }
            self.cx.send(leader, &EnvelopeBody::Forward(batch));
        }
    }

    /// Proposes the next batch of own and forwarded writes. Returns false if there are no more.
    fn propose_batch(&mut self) -> bool {
        let own = self.writes.next_batch(&mut self.cx, MAX_PROPOSAL_BYTES);
        let ForwardedWrites { payloads: mut batch, starts_lease_ttl } =
            std::mem::take(&mut self.writes.forwarded);
        let starts_lease_ttl = starts_lease_ttl
            || own.iter().any(|payload| Command::encoded_starts_lease_ttl(payload));
        batch.extend(own);
        let leases = self.machine.leases();
        let advance = self.leases.clock.advance_for_batch(self.cx.now, leases, starts_lease_ttl);
        if let Some(advance) = advance {
            batch.insert(0, self.cx.identity.encode_once(&Command::Tick { advance }));
        }
        if batch.is_empty() {
            return false;
        }
        if self.consensus.propose(batch).is_err() {
            // Forwarded writes are dropped here. Their senders send them again.
            self.writes.on_batch_rejected();
            self.leases.clock.on_rejected(self.cx.now.after(self.cx.settings.tick));
            return false;
        }
        if let Some(advance) = advance {
            self.leases.clock.on_proposed(self.cx.now, advance);
        }
        true
    }
}

impl NodeIdentity {
    fn origin(&self, sequence: u64, watermark: u64) -> Origin {
        let Self { node, incarnation, boot } = *self;
        Origin { node, incarnation, boot, sequence, watermark }
    }

    /// Encodes a command that this leader proposes only once, and never retries.
    pub(super) fn encode_once(&self, command: &Command) -> Bytes {
        let mut payload = command.encode();
        set_origin(&mut payload, &self.origin(0, 0));
        payload.freeze()
    }
}

#[cfg(test)]
mod tests;
