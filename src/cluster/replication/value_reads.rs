//! Reads of values that are not in memory. Other threads run them, so the event loop never waits.
//!
//! | waiter | what waits | if a value is lost |
//! |---|---|---|
//! | a caller | its read, or the response to its applied write | the request fails |
//! | the next entry | that entry and all later ones | the member heals, or halts |
//! | a new write | its proposal | the write is refused, and never logged |
//!
//! A new write may need existing values. They are read before the write is proposed, because a
//! logged write would stop all members if no member could read such a value. A failed read starts a
//! repair (`repair.rs`), which also decides whether a value is lost. Until it is, the read is
//! repeated after each repair, up to its deadline. Only a claim gives up earlier.

use std::collections::{BTreeMap, VecDeque};

use super::ServingState;
use super::client_responses::ClientResponses;
use super::context::Context;
#[cfg(any(test, feature = "internals"))]
use super::inspect::BoundedSize;
use super::writes::{DeliveryFailure, queue_write, return_claimed_jobs};
use crate::base::entry::{Entry, EntryPages};
use crate::base::time::{Instant, timeouts};
use crate::cluster::io::{Output, RequestId, Response, ValueRead};
use crate::error::{Error, ErrorKind, Result};
use crate::mvcc::{KeyValues, MissingValues, Position};
use crate::requests::{AgentContext, PendingWrites};
use crate::state_machine::{
    ClientWrite, CommandResponse, EncodedCommand, StateMachine, StubSearch,
};

/// The maximum number of disk reads that run at the same time. One of these slots is reserved for
/// the next committed log entry.
pub const MAX_VALUE_READS: usize = 8;

/// The reads that have not ended. See the module documentation.
#[derive(Debug, Default)]
pub struct ValueReads {
    /// What waits for each read, keyed by the read's id.
    waiters: BTreeMap<u64, PendingValues>,
    /// The reads that have not started.
    queued: VecDeque<Box<ValueRead>>,
    /// The failed reads that wait for a repair, in ascending order of `awaited_repairs`.
    parked: VecDeque<ParkedRead>,
    running: usize,
    last_id: u64,
    /// Set while the next committed entry waits for values.
    pub entry: Option<WaitingEntry>,
}

/// A read that has failed, and is repeated after a repair.
#[derive(Debug)]
struct ParkedRead {
    /// The number of repairs that must have ended before the read is repeated.
    awaited_repairs: u64,
    read: Box<ValueRead>,
}

/// The read for which the next committed entry waits, and when the wait began.
#[derive(Clone, Copy, Debug)]
pub struct WaitingEntry {
    pub read_id: u64,
    pub since: Instant,
}

#[derive(Debug)]
struct PendingValues {
    waiter: ValueWaiter,
    /// When the waiter times out. `None` for a committed log entry, which waits as long as it
    /// takes.
    deadline: Option<Instant>,
    /// Why the last attempt has failed, if one has.
    last_error: Option<Error>,
}

#[derive(Debug)]
enum ValueWaiter {
    Read(RequestId),
    AppliedWrite(RequestId),
    Entry,
    /// A response in `ClientResponses`, kept in case the client repeats its write. Its values are
    /// read right away, because a later rewrite of the history files can discard them.
    KeptResponse(ClientWrite),
    UnloggedWrite {
        request_id: RequestId,
        command: EncodedCommand,
        search: StubSearch,
    },
}

impl ValueReads {
    fn add(
        &mut self,
        cx: &mut Context,
        waiter: ValueWaiter,
        deadline: Option<Instant>,
        mut read: Box<ValueRead>,
    ) -> u64 {
        if let Some(deadline) = deadline {
            cx.deadlines.add(deadline);
        }
        self.last_id += 1;
        read.id = self.last_id;
        self.waiters.insert(read.id, PendingValues { waiter, deadline, last_error: None });
        self.enqueue(read);
        self.last_id
    }

    fn enqueue(&mut self, read: Box<ValueRead>) {
        match self.waiters.get(&read.id).map(|pending| &pending.waiter) {
            Some(ValueWaiter::Entry) => self.queued.push_front(read),
            Some(_) => self.queued.push_back(read),
            None => {}
        }
    }

    /// Starts as many queued reads as `MAX_VALUE_READS` allows.
    pub fn start(&mut self, cx: &mut Context) {
        while let Some(next) = self.queued.front() {
            let is_for_entry = self.entry.is_some_and(|entry| entry.read_id == next.id);
            if self.running + usize::from(!is_for_entry) >= MAX_VALUE_READS {
                return;
            }
            self.running += 1;
            cx.push(Output::ReadValues(self.queued.pop_front().expect("a read is queued")));
        }
    }

    /// Cancels the read for the next committed entry, for example when the state is replaced.
    pub fn cancel_entry(&mut self) {
        if let Some(WaitingEntry { read_id: id, .. }) = self.entry.take() {
            self.waiters.remove(&id);
            self.queued.retain(|read| read.id != id);
            self.parked.retain(|parked| parked.read.id != id);
        }
    }

    /// Drops the reads that the replica started for itself, because the replica has ended. Retries
    /// all failed reads.
    ///
    /// The failed reads were waiting for repairs, and those repairs end with the replica.
    pub fn on_replica_ended(&mut self) {
        self.cancel_entry();
        self.waiters.retain(|_, pending| !matches!(pending.waiter, ValueWaiter::KeptResponse(_)));
        self.queued.retain(|read| self.waiters.contains_key(&read.id));
        self.resume(u64::MAX);
    }

    /// Retries the failed reads whose repair is done. `ended` is the number of finished repairs.
    pub fn resume(&mut self, ended: u64) {
        let count = self.parked.partition_point(|parked| parked.awaited_repairs <= ended);
        let waiting = self.parked.split_off(count);
        for ParkedRead { read, .. } in std::mem::replace(&mut self.parked, waiting) {
            self.enqueue(read);
        }
    }

    /// Fails the requests whose deadline has passed.
    pub fn expire(&mut self, cx: &mut Context) {
        let mut late = Vec::new();
        for (id, pending) in &self.waiters {
            if pending.deadline.is_some_and(|deadline| cx.has_passed(deadline)) {
                late.push(*id);
            }
        }
        for id in late {
            let pending = self.waiters.remove(&id).expect("the waiter was just found");
            pending.waiter.fail(cx, deadline_error(pending.last_error));
        }
        self.queued.retain(|read| self.waiters.contains_key(&read.id));
        self.parked.retain(|parked| self.waiters.contains_key(&parked.read.id));
    }

    /// Appends the sizes and limits of the queues.
    #[cfg(any(test, feature = "internals"))]
    pub fn sizes(&self, out: &mut Vec<BoundedSize>) {
        let waiting = self.queued.len() + self.parked.len();
        let sizes = [
            ("running reads of values", self.running, MAX_VALUE_READS),
            ("waiting reads of values", waiting, self.waiters.len()),
            ("waiters of reads of values", self.waiters.len(), waiting + self.running),
        ];
        out.extend(sizes.map(|(name, value, limit)| BoundedSize::new(name, value, limit)));
    }
}

impl ValueWaiter {
    fn fail(self, cx: &mut Context, cause: Error) {
        let (request_id, error) = match self {
            Self::Read(request_id) | Self::UnloggedWrite { request_id, .. } => (request_id, cause),
            // Wrap `cause`, because its error kind would wrongly tell the caller that nothing was
            // written.
            Self::AppliedWrite(request_id) => {
                let error = Error::new(ErrorKind::Unavailable, "the write was applied");
                (request_id, error.because(cause).with_unknown_outcome())
            }
            Self::KeptResponse(_) => return,
            Self::Entry => unreachable!("an entry has no deadline and no caller"),
        };
        cx.respond(request_id, Response::Failed(error));
    }
}

/// Returns the error for a read whose deadline has passed, although no value is known to be lost.
fn deadline_error(last_error: Option<Error>) -> Error {
    let text = "the deadline passed before the values were read from the disk";
    match last_error {
        None => Error::new(ErrorKind::Timeout, text),
        Some(error) if error.is_exhausted() => Error::new(ErrorKind::Timeout, text).because(error),
        // The fault concerns only some values, so the caller can still read the other keys.
        Some(error) => Error::new(ErrorKind::Io, "no member can supply a value now").because(error),
    }
}

/// What a failed read means.
#[derive(Debug)]
pub enum ReadFailure {
    /// The values cannot be read now. The read is repeated when this many repairs have ended.
    Passing { awaited_repairs: u64 },
    /// The values at these positions are lost.
    Lost(Vec<Position>),
}

/// The result of a read that the replica has started for itself.
pub enum ValueOutcome {
    /// The next entry cannot be applied.
    Lost(Error),
    /// The complete response to the write of a client.
    KeptResponse(ClientWrite, CommandResponse),
}

/// Starts disk reads of values, and resumes the work that waited for them.
pub struct ValueHandler<'a> {
    cx: &'a mut Context,
    machine: &'a mut StateMachine,
    writes: &'a mut PendingWrites,
    values: &'a mut ValueReads,
}

impl<'a> ValueHandler<'a> {
    pub fn new(serving: &'a mut ServingState) -> Self {
        let ServingState { cx, machine, writes, values, .. } = serving;
        Self { cx, machine, writes, values }
    }

    /// Starts to read the values that a caller's read request did not find in memory.
    pub fn read_values(&mut self, id: RequestId, missing: MissingValues, deadline: Instant) {
        let read =
            ValueRead::new(missing.files, self.machine.reader(), Response::Values(missing.stubs));
        self.values.add(self.cx, ValueWaiter::Read(id), Some(deadline), read);
    }

    /// Responds to a caller's write. First reads any values in `response` that are not in memory.
    pub fn respond_with_values(
        &mut self,
        request_id: RequestId,
        mut response: Response,
        deadline: Instant,
    ) {
        if !(self.machine.mvcc().may_have_stubs() && response.has_stubs()) {
            self.cx.respond(request_id, response);
            return;
        }
        self.add_read(ValueWaiter::AppliedWrite(request_id), Some(deadline), response);
    }

    /// Starts to read the values of a response that is kept for a client. Does nothing if too many
    /// reads are queued.
    pub fn complete_kept_response(&mut self, write: ClientWrite, kept: &ClientResponses) {
        const MAX_QUEUED: usize = 4096;
        if self.values.queued.len() < MAX_QUEUED
            && let Some(response) = kept.get(&write)
        {
            let deadline = Some(self.cx.now.after(self.cx.settings.give_up_timeout()));
            self.add_read(ValueWaiter::KeptResponse(write), deadline, Response::Applied(response));
        }
    }

    /// Returns whether the next entry has the values that it needs. If it does not, a disk read of
    /// those values is pending after this call.
    pub fn prepare_entry(&mut self, next: &Entry) -> bool {
        if self.values.entry.is_none() {
            let stubs = self.machine.missing_values(next);
            if !stubs.is_empty() {
                let id = self.add_read(ValueWaiter::Entry, None, Response::Values(stubs));
                self.values.entry = Some(WaitingEntry { read_id: id, since: self.cx.now });
            }
        }
        self.values.entry.is_none()
    }

    fn add_read(
        &mut self,
        waiter: ValueWaiter,
        deadline: Option<Instant>,
        response: Response,
    ) -> u64 {
        let files = self.machine.mvcc().files().expect("a store with stubs has files");
        let read = ValueRead::new(files, self.machine.reader(), response);
        self.values.add(self.cx, waiter, deadline, read)
    }

    /// Reads the next values that a write may need. Queues the write when no value is left to read.
    pub fn check_write(
        &mut self,
        request_id: RequestId,
        mut command: EncodedCommand,
        mut search: StubSearch,
        deadline: Instant,
    ) {
        let stubs = search.step(self.machine.mvcc());
        // If the search for stubs is incomplete, start a read even if the search has found no stub
        // so far. This lets other work run before the search continues.
        if (!stubs.is_empty() || !search.is_complete()) && self.machine.mvcc().files().is_some() {
            EntryPages::detach(&mut command.payload);
            let waiter = ValueWaiter::UnloggedWrite { request_id, command, search };
            self.add_read(waiter, Some(deadline), Response::Values(stubs));
        } else {
            queue_write(self.cx, self.writes, request_id, command, deadline);
        }
    }

    /// Handles a finished read.
    pub fn on_read(
        &mut self,
        read: Box<ValueRead>,
        result: Result<(), (Error, ReadFailure)>,
    ) -> Option<ValueOutcome> {
        self.values.running -= 1;
        let pending = self.values.waiters.get(&read.id)?;
        let claimed = match (&pending.waiter, &read.response) {
            (ValueWaiter::AppliedWrite(_), Response::Applied(CommandResponse::Claimed(batch))) => {
                batch.jobs.first()
            }
            _ => None,
        };
        let mut lost = Vec::new();
        let result = match result {
            Ok(()) => Ok(()),
            Err((error, _)) if error.kind() == ErrorKind::TooLarge => Err(error),
            Err((error, ReadFailure::Lost(positions))) => {
                lost = positions;
                Err(error)
            }
            // A claim holds up the other jobs of its batch, so it waits for only one repair. It
            // does not wait at all if time limits are running.
            Err((error, ReadFailure::Passing { .. }))
                if claimed.is_some_and(|job| {
                    pending.last_error.is_some() || job.has_time_limit(&self.machine.mvcc().view())
                }) =>
            {
                let text = "the jobs are postponed, because their values cannot be read now";
                Err(Error::new(ErrorKind::Timeout, text).because(error))
            }
            Err((error, ReadFailure::Passing { awaited_repairs })) => {
                self.park(read, awaited_repairs, error);
                return None;
            }
        };
        if claimed.is_some() && result.is_err() {
            let failure = DeliveryFailure::Unreadable { lost: &lost };
            return_claimed_jobs(self.cx, self.writes, self.machine, &read.response, failure);
        }

        let pending = self.values.waiters.remove(&read.id).expect("the waiter was just found");
        let PendingValues { waiter, deadline, .. } = pending;
        match (waiter, result, read.response) {
            (ValueWaiter::Entry, Ok(()), Response::Values(whole)) => {
                self.values.entry = None;
                self.machine.provide_values(whole);
            }
            (ValueWaiter::Entry, result, _) => {
                return Some(ValueOutcome::Lost(result.expect_err("an entry reads only values")));
            }
            (waiter, Err(error), _) => waiter.fail(self.cx, error),
            (
                ValueWaiter::Read(request_id) | ValueWaiter::AppliedWrite(request_id),
                _,
                response,
            ) => {
                self.cx.respond(request_id, response);
            }
            (ValueWaiter::KeptResponse(write), _, Response::Applied(response)) => {
                return Some(ValueOutcome::KeptResponse(write, response));
            }
            (ValueWaiter::KeptResponse(_), ..) => {
                unreachable!("a read keeps the kind of its response")
            }
            (ValueWaiter::UnloggedWrite { request_id, command, search }, ..) => {
                self.check_write(request_id, command, search, deadline.expect("a write has one"));
            }
        }
        None
    }

    /// Keeps a failed read until a repair has ended. The first failure limits a caller's wait.
    fn park(&mut self, read: Box<ValueRead>, awaited_repairs: u64, error: Error) {
        let pending = self.values.waiters.get_mut(&read.id).expect("the read has a waiter");
        let parked = &mut self.values.parked;
        debug_assert!(
            parked.back().is_none_or(|last| last.awaited_repairs <= awaited_repairs),
            "the parked reads are ordered by the repair that they await"
        );
        if let (None, Some(deadline)) = (&pending.last_error, &mut pending.deadline) {
            let longest = timeouts::FAILING_READ.of(self.cx.settings.election);
            *deadline = self.cx.now.after(longest).min(*deadline);
            self.cx.deadlines.add(*deadline);
        } else if pending.last_error.is_none() {
            let reason = error.to_string();
            self.cx.report(move |cluster, member| {
                tracing::warn!(
                    %cluster, member, reason, "a committed entry waits for a value"
                );
            });
        }
        pending.last_error = Some(error);
        parked.push_back(ParkedRead { awaited_repairs, read });
    }
}
