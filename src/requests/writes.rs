//! Pending writes, from the caller's request until their outcome is known.
//!
//! Each write is stamped once with the identity of its backend and a sequence number. A node then
//! sends the write to the leader, or proposes it directly if the node leads. A write may be sent
//! again, also to other leaders: the state machine applies the first copy that commits and skips
//! the others.
//!
//! On a node, the response comes from its own state machine, when it applies the entry with the
//! stamp. A caller whose write is acknowledged can therefore read it on this member. A client sends
//! its writes to a member instead, and receives the responses from it (`client/backend/writes.rs`).
//!
//! ```text
//! caller ── put ──► [ 7: waiting ] ── send ──► leader A ✗ fails
//!                   [ 7: sent in term 3 ]
//!        term 4     [ 7: waiting ] ── send ──► leader B ──► log ──► applied here ──► response
//! ```
//!
//! # Lost writes
//!
//! A follower cannot tell a lost write from one that waits on a slow link. If it repeated each late
//! write, the copies would keep the link full after the overload has ended. So it detects a loss
//! as TCP does (RFC 8985). A late write is lost if a write that was sent after it has reached the
//! log. While no write reaches the log, the follower repeats only one at a time, as a *loss probe*.
//! A renewal of leases is the first choice, and has no backoff. Otherwise a session could expire
//! after its link has returned.
//!
//! # Invariants
//!
//! - The window contains one slot for each sequence number from `base` on. Each new stamp contains
//!   `base` as its watermark: the state machine can forget all writes below it.
//! - Every write ends at its deadline, at most [`MAX_WAIT`] after it arrived. Therefore `base`
//!   advances even if the network or the leader fails.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{AgentContext, AgentEvent, LeaseWrite, RequestId};
#[cfg(feature = "metrics")]
use crate::base::duration_histogram::DurationHistogram;
use crate::base::time::Instant;
use crate::error::{Error, ErrorKind};
use crate::requests::Response;
use crate::state_machine::{
    CommandProperties, CommandPurpose, CommandResponse, EncodedCommand, MAX_WINDOW, Origin,
    decode_proposal, downgrade, header_format, header_origin, set_header,
};

/// A large write waits longer before it is resent: one retry interval per 4 KiB, up to 15
/// intervals.
const BYTES_PER_RETRY_INTERVAL: usize = 4 << 10;
const MAX_SIZE_FACTOR: u32 = 15;

/// How often the wait before a write is resent doubles.
const MAX_DOUBLINGS: u32 = 5;

/// The longest wait before a write is resent, in retry intervals.
pub const MAX_RESEND_INTERVALS: u32 = MAX_SIZE_FACTOR << MAX_DOUBLINGS;

/// The maximum time for which a write stays pending, even if its caller's deadline is later.
///
/// Without this limit, one write could block others forever, in two ways. First, the window has
/// only [`MAX_WINDOW`] slots, and it starts at the oldest pending write. Second, some deletions
/// wait until earlier writes have ended.
pub const MAX_WAIT: Duration = Duration::from_secs(3600);

/// The recipient of a write's response: a caller, or a part of the backend.
#[derive(Debug)]
pub enum WriteOwner {
    /// The backend itself, which ignores the response.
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
    pub fn is_caller(&self) -> bool {
        matches!(self, Self::Caller(_) | Self::Lease(LeaseWrite::Opening { .. }))
    }
}

/// A write whose outcome is not known yet.
#[derive(Debug)]
pub struct PendingWrite {
    pub owner: WriteOwner,
    pub payload: Bytes,
    pub properties: CommandProperties,
    pub deadline: Instant,
    /// The last attempt. `None` if the write must be sent (again).
    sent: Option<Attempt>,
    /// The number of attempts that may have reached a log. If it is 0, the write was not applied.
    pub attempts: u32,
    /// The state machine has postponed the write until a large command or a change of the
    /// members is complete. The write must then be sent again.
    is_postponed: bool,
    /// If the next attempt is a loss probe, the [number](Attempt::number) of the last attempt.
    probe_number: Option<u64>,
    #[cfg(feature = "metrics")]
    received_at: Instant,
}

/// Where and when a write was sent.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// See [`AgentContext::route`].
    route: u64,
    sent_at: Instant,
    /// The position in the order of sending. A loss probe keeps the number of the attempt before
    /// it, because the log does not show which of the two has arrived.
    number: u64,
    /// Whether the write has reached this member's log. Only a new leader can lose it then.
    is_logged: bool,
}

impl PendingWrite {
    pub fn is_sent_on(&self, route: u64) -> bool {
        self.sent.is_some_and(|attempt| attempt.route == route)
    }

    pub fn is_renewal(&self) -> bool {
        self.properties.purpose == CommandPurpose::Renewal
    }

    /// Returns the last attempt, if the network can have lost it.
    fn unlogged_attempt(&self) -> Option<Attempt> {
        self.sent.filter(|attempt| !attempt.is_logged && !self.is_postponed)
    }

    /// Returns whether the write has waited long enough after `since` to be sent again.
    fn is_late(&self, cx: &impl AgentContext, since: Instant) -> bool {
        // Exponential backoff: more copies do not make a slow leader faster.
        let factor = if self.is_renewal() {
            1
        } else {
            1 << self.attempts.saturating_sub(1).min(MAX_DOUBLINGS)
        };
        // Wait longer before resending a large write: it takes long to cross a slow link, and
        // every copy would enter the log.
        let size_factor = u32::try_from(self.payload.len() / BYTES_PER_RETRY_INTERVAL);
        let size_factor = size_factor.unwrap_or(u32::MAX).clamp(1, MAX_SIZE_FACTOR);
        cx.now().since(since) >= cx.agent_settings().retry_interval * factor * size_factor
    }
}

/// The window of pending writes. See the module documentation.
#[derive(Debug)]
pub struct PendingWrites {
    /// The sequence number of the first slot in `window`.
    base: u64,
    /// `None` for writes that have ended. The first slot is always pending.
    window: VecDeque<Option<PendingWrite>>,
    /// All writes before this position in `window` were sent on the current route.
    next_unsent: usize,
    /// The positions in `window` of the writes in the last batch. They need not be consecutive,
    /// because a batch skips writes that were already sent.
    last_batch: Vec<usize>,
    /// Whether `window` may contain postponed writes.
    has_postponed: bool,
    /// The highest [number](Attempt::number) of any attempt.
    last_attempt: u64,
    /// The highest number of an attempt that has reached this member's log.
    last_logged: u64,
    /// When a write last reached this member's log, or the last loss probe was chosen.
    quiet_since: Instant,
    /// The number of callers' writes that failed before this member applied them.
    pub failed: u64,
    /// How long callers waited for their writes. This covers the writes that were applied since the
    /// metrics were last published.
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
            last_attempt: 0,
            last_logged: 0,
            quiet_since: Instant::default(),
            failed: 0,
            #[cfg(feature = "metrics")]
            durations: DurationHistogram::default(),
        }
    }

    /// Frees the spare capacity that the window has kept after a burst of writes.
    pub fn shrink(&mut self, kept_slots: usize) {
        self.window.shrink_to(kept_slots);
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
        cx: &mut impl AgentContext,
        owner: WriteOwner,
        command: EncodedCommand,
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.window.len() >= MAX_WINDOW {
            let text = format!("too many writes since the oldest pending one (limit {MAX_WINDOW})");
            return Err(Error::new(ErrorKind::Overloaded, text));
        }
        let deadline = deadline.min(cx.now().after(MAX_WAIT));
        cx.add_deadline(deadline);
        let EncodedCommand { mut payload, properties, .. } = command;
        stamp(&mut payload, cx, self.next_sequence(), self.base);
        self.window.push_back(Some(PendingWrite {
            owner,
            payload: payload.freeze(),
            properties,
            deadline,
            sent: None,
            attempts: 0,
            is_postponed: false,
            probe_number: None,
            #[cfg(feature = "metrics")]
            received_at: cx.now(),
        }));
        Ok(())
    }

    /// Adds a write that the backend itself makes. Returns false if the window is full.
    pub fn push_internal(
        &mut self,
        cx: &mut impl AgentContext,
        owner: WriteOwner,
        command: EncodedCommand,
    ) -> bool {
        let deadline = cx.now().after(cx.agent_settings().write_timeout);
        self.push(cx, owner, command, deadline).is_ok()
    }

    /// Makes [`next_batch`](Self::next_batch) start again at the oldest pending write.
    ///
    /// Call this when the route has changed, or when `may_send` could accept more writes.
    pub fn rewind(&mut self) {
        self.next_unsent = 0;
    }

    /// Returns the next unsent writes for the current route, up to `max_bytes` in total.
    ///
    /// A write larger than `max_bytes` is returned alone. The result is empty if all pending writes
    /// have been sent. `may_send` receives the position of a write in the window. If it returns
    /// false, that write waits until the next [`rewind`](Self::rewind).
    pub fn next_batch(
        &mut self,
        cx: &mut impl AgentContext,
        max_bytes: usize,
        mut may_send: impl FnMut(usize, &PendingWrite) -> bool,
    ) -> Vec<Bytes> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        self.last_batch.clear();
        let Some(route) = cx.route() else { return batch };
        while let Some(slot) = self.window.get_mut(self.next_unsent) {
            if let Some(pending) = slot
                && !pending.is_sent_on(route)
                && may_send(self.next_unsent, pending)
            {
                // Only a backend with a route knows the format of its cluster.
                if header_format(&pending.payload) > Some(cx.format()) {
                    pending.payload = downgrade(&pending.payload, cx.format());
                }
                bytes += pending.payload.len();
                if !batch.is_empty() && bytes > max_bytes {
                    break;
                }
                if pending.attempts > 0 {
                    cx.count(match pending.sent {
                        None => AgentEvent::RetryAfterTimeout,
                        Some(_) => AgentEvent::RetryOnNewRoute,
                    });
                }
                self.last_attempt += 1;
                let number = pending.probe_number.take().unwrap_or(self.last_attempt);
                pending.sent = Some(Attempt { route, sent_at: cx.now(), number, is_logged: false });
                pending.attempts += 1;
                batch.push(pending.payload.clone());
                self.last_batch.push(self.next_unsent);
            }
            self.next_unsent += 1;
        }
        batch
    }

    /// Returns the writes of the last batch.
    pub fn last_batch(&self) -> impl Iterator<Item = &PendingWrite> {
        self.last_batch.iter().filter_map(|position| self.window[*position].as_ref())
    }

    /// Fails each caller's write that `fits` rejects, unless the write was already sent on `route`.
    pub fn refuse_unsent(
        &mut self,
        route: u64,
        error: &Error,
        fits: impl Fn(&Bytes) -> bool,
    ) -> Vec<(WriteOwner, Response)> {
        let is_refused = |pending: &mut PendingWrite| {
            pending.owner.is_caller() && !pending.is_sent_on(route) && !fits(&pending.payload)
        };
        let mut refused = Vec::new();
        for slot in self.window.iter_mut().skip(self.next_unsent) {
            let Some(pending) = slot.take_if(is_refused) else { continue };
            let error = error.clone();
            let is_unknown = pending.attempts > 0;
            let error = if is_unknown { error.with_unknown_outcome() } else { error };
            refused.push((pending.owner, Response::Failed(error)));
        }
        self.trim();
        refused
    }

    /// Marks the writes of the last batch as unsent, because the log has rejected them.
    pub fn on_batch_rejected(&mut self) {
        for position in self.last_batch.drain(..) {
            let pending = self.window[position].as_mut().expect("the write is still pending");
            pending.sent = None;
            pending.attempts = pending.attempts.checked_sub(1).expect("the write was sent");
            self.next_unsent = self.next_unsent.min(position);
        }
    }

    /// Schedules the lost writes to be sent again, and also a loss probe if one is due.
    ///
    /// Only followers need this: a write in the leader's own log cannot be lost on the way.
    pub fn expire_attempts(&mut self, cx: &impl AgentContext) {
        let last_logged = self.last_logged;
        self.resend(|pending| {
            let Some(attempt) = pending.unlogged_attempt() else { return false };
            attempt.number < last_logged && pending.is_late(cx, attempt.sent_at)
        });

        if let Some(position) = self.next_loss_probe(cx) {
            let pending = self.window[position].as_mut().expect("the write is pending");
            pending.probe_number = pending.sent.take().map(|attempt| attempt.number);
            self.next_unsent = self.next_unsent.min(position);
            self.quiet_since = cx.now();
        }
    }

    /// Schedules each write that has not reached this follower's log to be sent again.
    pub fn resend_unlogged(&mut self) {
        self.resend(|pending| pending.unlogged_attempt().is_some());
    }

    /// Returns the position in `window` of the write that is due as a loss probe.
    ///
    /// The newest write is best, because its arrival reveals the loss of all others. But the writes
    /// take turns, because a link or the leader may drop one of them every time.
    fn next_loss_probe(&self, cx: &impl AgentContext) -> Option<usize> {
        let rank = |position: usize| {
            let pending = self.window[position].as_ref()?;
            let attempt = pending.unlogged_attempt()?;
            let is_due = pending.is_late(cx, attempt.sent_at.max(self.quiet_since));
            is_due.then_some((
                pending.is_renewal(),
                Reverse(pending.attempts),
                attempt.number,
                position,
            ))
        };
        (0..self.window.len()).filter_map(rank).max().map(|(.., position)| position)
    }

    /// Records that an entry with a write of this member has reached its log.
    pub fn on_logged(&mut self, now: Instant, origin: &Origin) {
        // An entry of an earlier boot can have the same sequence, so compare the whole origin.
        if let Some(Some(pending)) = self.slot(origin.sequence)
            && header_origin(&pending.payload).as_ref() == Some(origin)
            && let Some(attempt) = &mut pending.sent
        {
            attempt.is_logged = true;
            let number = attempt.number;
            self.last_logged = self.last_logged.max(number);
            self.quiet_since = now;
        }
    }

    /// Marks postponed writes as unsent if the state machine now accepts them.
    pub fn resume_postponed(&mut self, is_changing_members: bool) {
        if !self.has_postponed {
            return;
        }
        let mut has_postponed = false;
        self.resend(|pending| {
            let must_wait =
                is_changing_members && pending.properties.purpose == CommandPurpose::MemberChange;
            if must_wait {
                has_postponed |= pending.is_postponed;
                return false;
            }
            std::mem::take(&mut pending.is_postponed)
        });
        self.has_postponed = has_postponed;
    }

    /// Marks a write as unsent if `must_resend` returns true for it.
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

    /// Returns a pending write.
    pub fn get(&self, sequence: u64) -> Option<&PendingWrite> {
        self.window.get(usize::try_from(sequence.checked_sub(self.base)?).ok()?)?.as_ref()
    }

    pub fn iter(&self) -> impl Iterator<Item = &PendingWrite> {
        self.window.iter().flatten()
    }

    /// Marks a write as unsent, because its last attempt has ended with an error.
    ///
    /// `is_unknown` tells whether that attempt may have been applied. If it is false, the attempt
    /// no longer counts in `attempts`.
    pub fn retry(&mut self, sequence: u64, is_unknown: bool) {
        let Some(pending) = self.slot(sequence).and_then(Option::as_mut) else { return };
        let last_attempt = pending.sent.take();
        if last_attempt.is_some() && !is_unknown {
            pending.attempts -= 1;
        }
        self.rewind();
    }

    /// Fails a write with the error of its last attempt. An earlier attempt may have been applied.
    pub fn on_refused(&mut self, sequence: u64, error: Error) -> Option<(WriteOwner, Response)> {
        let pending = self.slot(sequence)?.take()?;
        self.trim();
        let error = if pending.attempts > 1 { error.with_unknown_outcome() } else { error };
        Some((pending.owner, Response::Failed(error)))
    }

    /// Completes a write with the response of the state machine.
    pub fn on_applied(
        &mut self,
        #[cfg_attr(not(feature = "metrics"), expect(unused_variables, reason = "for the metrics"))]
        now: Instant,
        sequence: u64,
        command_response: CommandResponse,
    ) -> Option<(WriteOwner, Response)> {
        let slot = self.slot(sequence)?;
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
            self.durations.record(now.since(pending.received_at));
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
        // The snapshot has replaced the log, and does not record the writes that were postponed.
        for attempt in self.window.iter_mut().flatten().filter_map(|write| write.sent.as_mut()) {
            attempt.is_logged = false;
        }
        let mut completed = Vec::new();
        for (sequence, slot) in (self.base..).zip(&mut self.window) {
            let Some(recorded) = recorded_response(sequence) else { continue };
            let Some(PendingWrite { owner, payload, .. }) = slot.take() else { continue };
            // The snapshot records what each write changed, but no previous values or read results.
            let rebuilt = decode_proposal(payload).ok().and_then(|(_, command, restriction)| {
                command.rebuild_response(&restriction.fences, recorded)
            });
            let response = if let Some(rebuilt) = rebuilt {
                Response::Applied(rebuilt)
            } else {
                let text = "the write was applied, but its response is unknown: this member \
                            installed a snapshot instead of the log entry";
                let error = Error::new(ErrorKind::Unavailable, text);
                Response::Failed(error.with_unknown_outcome())
            };
            completed.push((owner, response));
        }
        self.trim();
        completed
    }

    /// Fails the writes whose deadline has passed.
    pub fn expire(&mut self, cx: &mut impl AgentContext) -> Vec<(WriteOwner, Response)> {
        self.fail(|pending| {
            cx.has_passed(pending.deadline).then(|| timeout_error(cx, pending.attempts > 0))
        })
    }

    /// Rewrites the header of each caller's write that was never sent, and fails all other pending
    /// writes. Call this after the node has become a new member.
    pub fn restamp(&mut self, cx: &impl AgentContext) -> Vec<(WriteOwner, Response)> {
        let failed = self.fail(|pending| {
            let text = "this node has become a new member meanwhile: retry";
            let has_failed = pending.attempts > 0 || !pending.owner.is_caller();
            has_failed.then(|| Error::new(ErrorKind::Unavailable, text))
        });
        for (sequence, slot) in (self.base..).zip(&mut self.window) {
            let Some(pending) = slot else { continue };
            let mut payload = BytesMut::from(std::mem::take(&mut pending.payload));
            stamp(&mut payload, cx, sequence, self.base);
            pending.payload = payload.freeze();
        }
        self.rewind();
        failed
    }

    /// Fails the writes for which `error` returns an error.
    pub fn fail(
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

    /// Removes the ended writes at the start of the window, and advances `base` past them.
    fn trim(&mut self) {
        while let Some(None) = self.window.front() {
            self.window.pop_front();
            self.base += 1;
            self.next_unsent = self.next_unsent.saturating_sub(1);
        }
        assert!(self.next_unsent <= self.window.len(), "the sent writes are in the window");
    }
}

/// Writes the header. Its format is newer than that of the backend if the command needs that.
fn stamp(payload: &mut BytesMut, cx: &impl AgentContext, sequence: u64, watermark: u64) {
    let format = cx.format().max(header_format(payload).unwrap_or_default());
    set_header(payload, format, &cx.origin(sequence, watermark));
}

fn timeout_error(cx: &impl AgentContext, is_sent: bool) -> Error {
    if is_sent {
        let text = "the deadline passed before the write was confirmed: it may have been applied, \
                    or may still be applied once";
        return Error::new(ErrorKind::Timeout, text);
    }
    let reason = cx.unavailability();
    let reason =
        reason.as_deref().unwrap_or("before the Raft leader accepted it: use a longer timeout");
    let text = format!("the write was not applied: its deadline passed {reason}");
    Error::new(ErrorKind::Timeout, text)
}

#[cfg(test)]
mod tests;
