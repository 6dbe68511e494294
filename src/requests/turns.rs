//! The callers, on a node or on its clients, that wait for their turn in a wait queue.
//!
//! The state machine has an index of all wait queues (`state_machine/wait_queues.rs`), and reports
//! which entries have changed. Only the callers of these entries are examined, so a hand-over costs
//! the same however many callers wait. A waiting caller needs no watcher and no timer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Response, ResponseSender};
use crate::error::{Error, ErrorKind};
use crate::state_machine::{
    EntryRole, StateMachine, Turn, TurnQuery, entry_priority, queue_directory,
};

/// The maximum total size of all waiters. The last waiter that is accepted may exceed it.
const MAX_BYTES: usize = 64 << 20;

/// The bytes that each waiter counts toward `MAX_BYTES`, in addition to its key.
const WAITER_BYTES: usize = 256;

/// With fewer bytes than this, it is not worthwhile to search for callers that have left.
const MIN_SWEEP_BYTES: usize = 64 * WAITER_BYTES;

/// The key of a waiter's entry, and a number that tells the waiters of one entry apart.
type WaiterId = (Bytes, u64);

/// The pending [`Lookup::AwaitTurn`](super::Lookup::AwaitTurn) requests of a node.
#[derive(Default)]
pub struct TurnWaiters {
    waiters: BTreeMap<WaiterId, (TurnQuery, ResponseSender)>,
    /// The waiters that the next call of `resolve` examines.
    unchecked: BTreeSet<WaiterId>,
    last_number: u64,
    bytes: usize,
    /// The size at which the callers that have left are removed: twice the size after last time.
    sweep_at: usize,
}

impl TurnWaiters {
    /// Adds a waiter. Returns the response that refuses it if there are too many.
    pub fn add(
        &mut self,
        mut query: TurnQuery,
        response: ResponseSender,
    ) -> Option<(ResponseSender, Response)> {
        if self.bytes >= self.sweep_at.clamp(MIN_SWEEP_BYTES, MAX_BYTES) {
            self.waiters.retain(|_, (_, response)| !response.is_closed());
            self.bytes = self.waiters.keys().map(waiter_bytes).sum();
            self.sweep_at = 2 * self.bytes;
        }
        if self.bytes >= MAX_BYTES {
            let text = format!(
                "too many callers wait for locks and elections: {} bytes (limit {MAX_BYTES})",
                self.bytes
            );
            return Some((response, Response::Failed(Error::new(ErrorKind::Overloaded, text))));
        }

        // Copy the key, so that the waiter does not keep the frame of a client in memory.
        query.key = Bytes::copy_from_slice(&query.key);
        self.last_number += 1;
        let id = (query.key.clone(), self.last_number);
        self.bytes += waiter_bytes(&id);
        self.unchecked.insert(id.clone());
        self.waiters.insert(id, (query, response));
        None
    }

    /// Notes the result of [`StateMachine::take_changed_entries`].
    pub fn on_changes(&mut self, changed: Option<Vec<Bytes>>) {
        let Some(changed) = changed else {
            self.unchecked.extend(self.waiters.keys().cloned());
            return;
        };
        if self.waiters.is_empty() {
            return;
        }
        for key in changed {
            let own = self.waiters.range((key.clone(), 0)..=(key.clone(), u64::MAX));
            self.unchecked.extend(own.map(|(id, _)| id.clone()));

            let Some(priority) = entry_priority(&key) else { continue };
            let directory = queue_directory(&key);
            let later = self.waiters.range((directory.clone(), 0)..);
            for (id, (query, _)) in later.take_while(|((key, _), _)| key.starts_with(&directory)) {
                if let EntryRole::Candidate(own) | EntryRole::Leader(own) = query.role
                    && own < priority
                {
                    self.unchecked.insert(id.clone());
                }
            }
        }
    }

    /// Responds to the callers that need not wait any longer. The state must be published.
    pub fn resolve(
        &mut self,
        machine: &StateMachine,
        mut respond: impl FnMut(ResponseSender, Response),
    ) {
        self.unchecked.retain(|id| {
            let Some((query, _)) = self.waiters.get(id) else { return false };
            let turn = machine.turn(query);
            if turn == Turn::Waiting {
                // The end of an unfinished command can grant the turn without a further change.
                return machine.has_unfinished_command();
            }
            let (_, response) = self.waiters.remove(id).expect("the waiter was just found");
            self.bytes -= waiter_bytes(id);
            respond(response, Response::Turn(turn));
            false
        });
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        std::mem::take(self).waiters.into_values().map(|(_, response)| response)
    }
}

fn waiter_bytes((key, _): &WaiterId) -> usize {
    WAITER_BYTES + key.len()
}
