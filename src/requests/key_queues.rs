//! The queues in which the calls of `transact` wait for the keys on which they have lost.
//!
//! Each [`Attempt`] names its call. A call enters the queue of each of its keys when its lost
//! attempt is applied, so all members derive the same order from the log, without any message. The
//! call then waits on its member until it has the *turn*: no earlier call writes one of its keys,
//! or reads a key that it writes. All queues share one order, so calls cannot wait in a cycle. The
//! next entry of the call passes the turn on. `api/transact/turn.rs` is the caller's side.
//!
//! The caller on the Raft leader learns each value first, and would never lose. So a member makes a
//! new attempt lose if it would pass a queue.
//!
//! Turns that are of no use to the others get only a small share. Under overload, the oldest
//! call is always about to be dropped. So if it is dropped in its turn, the next turns go to the
//! newest calls. Then the oldest call has its turn again, and may prove to be patient. `pacing.rs`
//! limits the turns of a slow member.
//!
//! The queues are only a hint, and no part of the replicated state: the conditions of a transaction
//! decide whether it commits. Members that disagree, as after a snapshot, cause a lost attempt or
//! an overdue turn. An overdue turn ends its whole queue, because a dead process can have any
//! number of calls in it.

mod pacing;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use self::pacing::Pacing;
use super::{Response, ResponseSender};
use crate::base::format::Format;
use crate::base::ids::Revision;
use crate::base::time::{Instant, timeouts};
use crate::requests::gate::NEWEST_TURNS;
use crate::state_machine::txn::{CompareTarget, OpCommand, TxnCommand};
use crate::state_machine::{
    Attempt, AttemptOutcome, Command, EncodedCommand, QueuedKeys, Restriction, TransactAttempt,
    Turn, decode_proposal,
};

/// The maximum size of all queued calls. Further calls retry without turns.
const MAX_QUEUED_BYTES: usize = 16 << 20;

/// The maximum size of the calls of the clients with one name, so that they leave room for others.
const MAX_CLIENT_BYTES: usize = MAX_QUEUED_BYTES / 4;

/// The size of a call, and of each of its keys in addition to the key's own bytes.
const OVERHEAD_BYTES: usize = 512;

/// The name of a client, or none for a member, and the id of a call. A client can therefore name
/// only the calls of clients with its own name.
type CallName = (Bytes, u64);

/// The place of a call in all its queues. The lowest ticket is first. Tickets ascend in the order
/// of the log, and a call that passes the others gets a negative one.
type Ticket = i64;

/// The queues of a member, and the callers that wait in them on this member.
#[derive(Default)]
pub struct KeyQueues {
    election_timeout: Duration,
    /// Each call is in exactly the queues of its keys, and has at least one key.
    calls: BTreeMap<Ticket, QueuedCall>,
    tickets: BTreeMap<CallName, Ticket>,
    last_ticket: Ticket,
    /// No queue is empty.
    queues: BTreeMap<Bytes, KeyQueue>,
    bytes: usize,
    client_bytes: BTreeMap<Bytes, usize>,
    /// The `overdue_at` and the key of each queue.
    deadlines: BTreeSet<(Instant, Bytes)>,
    pacing: Pacing,
    /// The calls that may have received the turn in this iteration.
    unchecked: BTreeSet<Ticket>,
    responses: Vec<(ResponseSender, Turn)>,
}

impl KeyQueues {
    pub fn new(election_timeout: Duration) -> Self {
        Self { election_timeout, pacing: Pacing::new(election_timeout), ..Self::default() }
    }

    /// Changes a write before this member proposes it, if it is the attempt of a new call.
    ///
    /// If it would pass a queue, one of its conditions becomes false. So the state machine knows
    /// nothing of turns, and a copy of the write that a client sends through another member gets
    /// the same response.
    pub fn on_write(&mut self, now: Instant, request: u64, command: &mut EncodedCommand) {
        if !command.is_attempt {
            return;
        }
        self.pacing.on_proposal(now, request);
        if self.is_idle() {
            return;
        }
        let Ok((Command::Txn(mut txn), mut restriction)) = command.decode() else { return };
        let Some(call) = QueuedCall::new(&txn, &restriction) else { return };
        if self.tickets.contains_key(&call.name) || !self.admits(&call) {
            return;
        }
        let has_turns = self.pacing.take_turn(now, &call);
        if !has_turns {
            restriction.attempt = Some(Attempt { keys: QueuedKeys::None, ..call.attempt });
        }
        if let Some(blocked) = self.blocked_key(&call, Ticket::MAX) {
            let mut compares = txn.compares.iter_mut();
            let compare = compares.find(|compare| compare.range.single() == Some(&blocked[..]));
            compare.expect("the keys of a call come from its conditions").falsify();
        } else if has_turns {
            return;
        }
        *command = EncodedCommand::restricted(&Command::Txn(txn), &restriction);
    }

    pub fn on_response(&mut self, now: Instant, request: u64, response: &Response) {
        self.pacing.on_response(now, request, matches!(response, Response::Applied(_)));
    }

    /// Makes a caller wait for the turn of a call. A second request completes the first.
    ///
    /// For a call that this member has deferred, the response is immediate.
    pub fn add_waiter(&mut self, now: Instant, name: &CallName, waiter: ResponseSender) {
        let Some(ticket) = self.tickets.get(name) else {
            return self.responses.push((waiter, self.pacing.ask(now, name)));
        };
        let call = self.calls.get_mut(ticket).expect("each ticket has a call");
        self.responses.extend(call.waiter.replace(waiter).map(|earlier| (earlier, Turn::Gone)));
        self.unchecked.insert(*ticket);
    }

    /// Ends all queues, because the snapshot may contain the entries that pass the turns on.
    pub fn on_state_replaced(&mut self, now: Instant) {
        self.end_queues(now, Instant::from_nanos(u64::MAX));
    }

    /// Returns the waits that have ended.
    pub fn end_iteration(&mut self, now: Instant) -> Vec<(ResponseSender, Turn)> {
        self.end_queues(now, now);
        while let Some(ticket) = self.unchecked.pop_first() {
            let Some(call) = self.calls.get(&ticket) else { continue };
            if call.waiter.is_some() && self.blocked_key(call, ticket).is_none() {
                let waiter = self.calls.get_mut(&ticket).and_then(|call| call.waiter.take());
                self.responses.extend(waiter.map(|waiter| (waiter, Turn::Granted)));
            }
        }
        std::mem::take(&mut self.responses)
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        let Self { calls, responses, .. } = std::mem::take(self);
        let waiters = calls.into_values().filter_map(|call| call.waiter);
        waiters.chain(responses.into_iter().map(|(waiter, _)| waiter))
    }

    pub fn wake_at(&self) -> Option<Instant> {
        self.deadlines.first().map(|(overdue_at, _)| *overdue_at)
    }

    fn is_idle(&self) -> bool {
        self.calls.is_empty() && self.pacing.is_empty()
    }

    pub fn on_attempt(&mut self, now: Instant, ended: TransactAttempt) {
        let TransactAttempt { data, outcome, format } = ended;
        if self.is_idle() && outcome != AttemptOutcome::Lost {
            return;
        }
        let Ok((_, Command::Txn(txn), restriction)) = decode_proposal(data) else { return };
        let Some(call) = QueuedCall::new(&txn, &restriction) else { return };
        let ticket = self.tickets.get(&call.name).copied();
        let stays = match outcome {
            AttemptOutcome::Committed(revision) => {
                for used in call.keys.iter().filter(|used| used.is_written) {
                    if let Some(queue) = self.queues.get_mut(&used.key) {
                        queue.last_commit = revision;
                    }
                }
                self.pacing.on_commit(now, &call, ticket.is_some());
                false
            }
            AttemptOutcome::Lost => !ticket.is_some_and(|ticket| self.has_wasted(&call, ticket)),
            AttemptOutcome::Other => false,
        };
        if let Some(ticket) = ticket {
            // A call that has tried too early keeps its entry. If it were removed and inserted
            // again, all later readers would have to check their turns.
            let is_unchanged = stays && self.calls[&ticket].has_keys_of(&call);
            if is_unchanged && self.admits(&call) && self.blocked_key(&call, ticket).is_some() {
                return;
            }
            let had_turn = self.blocked_key(&self.calls[&ticket], ticket).is_none();
            let left = self.remove(now, ticket);
            self.responses.extend(left.waiter.map(|waiter| (waiter, Turn::Gone)));
            if !stays {
                // In format 1, a member may run a release that always serves the oldest call. The
                // members would then wait for each other.
                let is_dropped = call.attempt.is_dropped() && format >= Format::SECOND;
                let has_committed = matches!(outcome, AttemptOutcome::Committed(_));
                for used in &left.keys {
                    let Some(queue) = self.queues.get_mut(&used.key) else { continue };
                    let was_first = queue.tickets.first() > Some(&ticket);
                    // The newest call passes the others in all its queues. If a blocked call could
                    // cause that, the call that blocks it would be passed again and again.
                    let was_oldest = was_first && had_turn && ticket > 0;
                    if was_oldest && is_dropped {
                        queue.newest_turns = NEWEST_TURNS;
                    }
                    // A member that has missed entries may have chosen another call than the
                    // others. So it chooses again after each write.
                    if was_first || (has_committed && used.is_written && !call.keys.is_empty()) {
                        self.pass_turn(now, &used.key);
                    }
                }
            }
        }
        if stays && self.admits(&call) {
            self.last_ticket += 1;
            self.insert(now, ticket.unwrap_or(self.last_ticket), call);
        }
    }

    /// Moves the newest call of a queue to the front, if the next turn is due to it.
    fn pass_turn(&mut self, now: Instant, key: &Bytes) {
        let queue = self.queues.get_mut(key).expect("the caller has found the queue");
        if queue.newest_turns > 0 && queue.tickets.len() > 1 {
            queue.newest_turns -= 1;
            let newest = *queue.tickets.last().expect("no queue is empty");
            let call = self.remove(now, newest);
            self.last_ticket += 1;
            self.insert(now, -self.last_ticket, call);
        }
    }

    /// Returns whether a call has lost in its turn, and not to the attempt of another call.
    ///
    /// Turns do not help such a call, and it would block the others for all its attempts.
    fn has_wasted(&self, call: &QueuedCall, ticket: Ticket) -> bool {
        let is_overtaken = |used: &UsedKey| {
            self.queues.get(&used.key).is_some_and(|queue| queue.last_commit > used.mod_revision)
        };
        self.calls[&ticket].has_all_queues
            && self.blocked_key(call, ticket).is_none()
            && !call.keys.iter().any(is_overtaken)
    }

    /// Returns a key for which a call with this ticket must wait.
    fn blocked_key<'a>(&self, call: &'a QueuedCall, ticket: Ticket) -> Option<&'a Bytes> {
        let is_blocked = |used: &&UsedKey| {
            let Some(queue) = self.queues.get(&used.key) else { return false };
            let rivals = if used.is_written { &queue.tickets } else { &queue.writers };
            rivals.first().is_some_and(|first| *first < ticket)
        };
        call.keys.iter().find(is_blocked).map(|used| &used.key)
    }

    /// Returns whether a call asks for turns, and the queues have room for it.
    fn admits(&self, call: &QueuedCall) -> bool {
        let client = &call.name.0;
        let client_bytes = self.client_bytes.get(client).copied().unwrap_or(0);
        call.attempt.keys != QueuedKeys::None
            && !call.keys.is_empty()
            && self.bytes + call.bytes <= MAX_QUEUED_BYTES
            && (client.is_empty() || client_bytes + call.bytes <= MAX_CLIENT_BYTES)
    }

    fn insert(&mut self, now: Instant, ticket: Ticket, call: QueuedCall) {
        self.bytes += call.bytes;
        *self.client_bytes.entry(call.name.0.clone()).or_default() += call.bytes;
        self.tickets.insert(call.name.clone(), ticket);
        let overdue_at = call.overdue_at(now, self.election_timeout, &self.pacing);
        for used in &call.keys {
            let queue = self.queues.entry(used.key.clone()).or_default();
            queue.tickets.insert(ticket);
            queue.writers.extend(used.is_written.then_some(ticket));
            if queue.tickets.first() == Some(&ticket) {
                queue.start_turn(&used.key, overdue_at, &mut self.deadlines);
            }
        }
        self.unchecked.insert(ticket);
        self.calls.insert(ticket, call);
    }

    fn remove(&mut self, now: Instant, ticket: Ticket) -> QueuedCall {
        let call = self.calls.remove(&ticket).expect("each ticket has a call");
        self.tickets.remove(&call.name);
        self.bytes -= call.bytes;
        let client_bytes = self.client_bytes.get_mut(&call.name.0).expect("it has a call");
        *client_bytes -= call.bytes;
        if *client_bytes == 0 {
            self.client_bytes.remove(&call.name.0);
        }

        for used in &call.keys {
            let queue = self.queues.get_mut(&used.key).expect("each key of a call has a queue");
            queue.tickets.remove(&ticket);
            queue.writers.remove(&ticket);
            let Some(&first) = queue.tickets.first() else {
                self.deadlines.remove(&(queue.overdue_at, used.key.clone()));
                self.queues.remove(&used.key);
                continue;
            };
            if ticket < first {
                let next = &self.calls[&first];
                let overdue_at = next.overdue_at(now, self.election_timeout, &self.pacing);
                queue.start_turn(&used.key, overdue_at, &mut self.deadlines);
                self.unchecked.insert(first);
            }
            let first_writer = queue.writers.first().copied().unwrap_or(Ticket::MAX);
            if used.is_written && ticket < first_writer {
                self.unchecked.extend(queue.tickets.range(ticket..first_writer));
            }
        }
        call
    }

    /// Ends the queues that are overdue at `until`. Their calls keep their places in other queues.
    fn end_queues(&mut self, now: Instant, until: Instant) {
        let mut tickets = BTreeSet::new();
        while self.wake_at().is_some_and(|overdue_at| overdue_at <= until)
            && let Some((_, key)) = self.deadlines.pop_first()
        {
            tickets.extend(self.queues.remove(&key).expect("each deadline has a queue").tickets);
        }
        for ticket in tickets {
            let call = self.calls.get_mut(&ticket).expect("each ticket has a call");
            call.keys.retain(|used| self.queues.contains_key(&used.key));
            call.has_all_queues = false;
            self.unchecked.insert(ticket);
            if call.keys.is_empty() {
                let waiter = self.remove(now, ticket).waiter;
                self.responses.extend(waiter.map(|waiter| (waiter, Turn::Granted)));
            }
        }
    }
}

/// A call, as its latest attempt describes it. It shares no memory with the log entry.
struct QueuedCall {
    name: CallName,
    attempt: Attempt,
    keys: Vec<UsedKey>,
    /// False if the queue of one of its keys has ended, so that any call can overtake it there.
    has_all_queues: bool,
    bytes: usize,
    waiter: Option<ResponseSender>,
}

struct UsedKey {
    /// Not a hash, with which a client could forge a collision with a key of others.
    key: Bytes,
    is_written: bool,
    /// The revision of the version that the attempt has read.
    mod_revision: Revision,
}

impl QueuedCall {
    /// Returns `None` if the transaction is not an attempt.
    fn new(txn: &TxnCommand, restriction: &Restriction) -> Option<Self> {
        let attempt = restriction.attempt?;
        let written = BTreeSet::from_iter(txn.success.iter().filter_map(|op| match op {
            OpCommand::Put(put) => Some(&put.key[..]),
            OpCommand::Delete(delete) => delete.range.single(),
            OpCommand::Range(_) | OpCommand::Txn(_) | OpCommand::Job(_) => None,
        }));
        // The map removes the duplicates of a forged attempt.
        let compared = txn.compares.iter().filter_map(|compare| match compare.target {
            CompareTarget::ModRevision(revision) => Some((compare.range.single()?, revision)),
            _ => None,
        });
        let keys = BTreeMap::from_iter(compared).into_iter().map(|(key, mod_revision)| UsedKey {
            key: Bytes::copy_from_slice(key),
            is_written: written.contains(key),
            mod_revision,
        });
        let keys =
            Vec::from_iter(keys.filter(|used| used.is_written || attempt.keys == QueuedKeys::All));
        let key_bytes: usize = keys.iter().map(|used| OVERHEAD_BYTES + used.key.len()).sum();
        let name = (Bytes::copy_from_slice(restriction.client_name()), attempt.call);
        let bytes = OVERHEAD_BYTES + key_bytes;
        Some(Self { name, attempt, keys, has_all_queues: true, bytes, waiter: None })
    }

    fn has_keys_of(&self, other: &Self) -> bool {
        let is_same = |(own, other): (&UsedKey, &UsedKey)| {
            own.key == other.key && own.is_written == other.is_written
        };
        self.keys.len() == other.keys.len() && self.keys.iter().zip(&other.keys).all(is_same)
    }

    /// Returns the end of a turn that begins `now`. It has room for two attempts.
    fn overdue_at(&self, now: Instant, election_timeout: Duration, pacing: &Pacing) -> Instant {
        let attempts = self.attempt.duration.saturating_mul(2);
        let turn = timeouts::KEY_TURN.of(election_timeout).saturating_add(attempts);
        let end = now.after(turn.min(timeouts::MAX_KEY_TURN.of(election_timeout)));
        // A slow member sees the entry that ends the turn late.
        end.after(pacing.commit_time())
    }
}

#[derive(Default)]
struct KeyQueue {
    tickets: BTreeSet<Ticket>,
    /// The tickets of the calls that write the key. The others only read it.
    writers: BTreeSet<Ticket>,
    /// How many of the next turns go to the newest call.
    newest_turns: u32,
    overdue_at: Instant,
    /// The revision at which an attempt has last written the key, since the queue exists.
    last_commit: Revision,
}

impl KeyQueue {
    fn start_turn(&mut self, key: &Bytes, end: Instant, all: &mut BTreeSet<(Instant, Bytes)>) {
        all.remove(&(self.overdue_at, key.clone()));
        all.insert((end, key.clone()));
        self.overdue_at = end;
    }
}

#[cfg(test)]
mod tests;
