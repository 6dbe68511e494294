//! The callers, on a node or on its clients, that wait for their turn in a wait queue.
//!
//! The state machine has an index of all wait queues (`state_machine/wait_queues.rs`), and reports
//! which entries have changed. Only the callers of these entries are examined, so a hand-over costs
//! the same however many callers wait. A waiting caller needs no watcher and no timer.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Response, ResponseSender};
use crate::base::sweep::SweepThreshold;
use crate::state_machine::{
    EntryChange, EntryRole, StateMachine, Turn, TurnQuery, entry_priority, queue_directory,
};

/// The key of a waiter's entry, and a number that tells the waiters of one entry apart.
type WaiterId = (Bytes, u64);

/// The pending [`NextTurn`](super::wait::NextTurn) requests of a node.
///
/// The link of each client limits its waits. A common limit would let one client make the locks of
/// all others fail.
#[derive(Default)]
pub struct TurnWaiters {
    waiters: BTreeMap<WaiterId, (TurnQuery, ResponseSender)>,
    /// The directory and the priority of each waiter that a new candidate can outrank.
    candidates: BTreeSet<(Bytes, u32, WaiterId)>,
    /// The directory of each leader, which its successor can outrank.
    leaders: BTreeSet<(Bytes, WaiterId)>,
    /// The waiters that the next call of `resolve` examines.
    unchecked: BTreeSet<WaiterId>,
    /// The highest priority that has entered each election since the last call of `resolve`.
    entered: BTreeMap<Bytes, u32>,
    last_number: u64,
    sweep_threshold: SweepThreshold,
}

impl TurnWaiters {
    pub fn add(&mut self, mut query: TurnQuery, response: ResponseSender) {
        if self.sweep_threshold.is_reached(self.waiters.len()) {
            self.waiters.retain(|_, (_, response)| !response.is_closed());
            self.candidates.retain(|(.., id)| self.waiters.contains_key(id));
            self.leaders.retain(|(_, id)| self.waiters.contains_key(id));
            self.sweep_threshold.reset(self.waiters.len());
        }

        // Copy the key, so that the waiter does not keep the frame of a client in memory.
        query.key = Bytes::copy_from_slice(&query.key);
        self.last_number += 1;
        let id = (query.key.clone(), self.last_number);
        self.candidates.extend(candidate_of(&id, &query));
        self.leaders.extend(leader_of(&id, &query));
        self.unchecked.insert(id.clone());
        self.waiters.insert(id, (query, response));
    }

    pub fn on_change(&mut self, change: EntryChange) {
        if self.waiters.is_empty() {
            return;
        }
        if let EntryChange::Entered(key) | EntryChange::Left(key) = &change {
            self.check_leader_of(key);
        }
        match change {
            EntryChange::Admitted(key) | EntryChange::Left(key) => {
                let own = self.waiters.range((key.clone(), 0)..=(key, u64::MAX));
                self.unchecked.extend(own.map(|(id, _)| id.clone()));
            }
            EntryChange::Entered(key) => {
                let Some(priority) = entry_priority(&key) else { return };
                let highest = self.entered.entry(queue_directory(&key)).or_default();
                *highest = priority.max(*highest);
            }
        }
    }

    pub fn on_state_replaced(&mut self) {
        self.unchecked.extend(self.waiters.keys().cloned());
    }

    /// Examines the leader of the election of `key` again, because its successor may be new.
    fn check_leader_of(&mut self, key: &Bytes) {
        if self.leaders.is_empty() {
            return;
        }
        let directory = queue_directory(key);
        let later = self.leaders.range((directory.clone(), WaiterId::default())..);
        let leaders = later.take_while(|(found, _)| *found == directory);
        self.unchecked.extend(leaders.map(|(_, id)| id.clone()));
    }

    /// Responds to the callers that need not wait any longer. The state must be published.
    pub fn resolve(
        &mut self,
        machine: &StateMachine,
        mut respond: impl FnMut(ResponseSender, Response),
    ) {
        while let Some((directory, priority)) = self.entered.pop_first() {
            let first_with = |priority| (directory.clone(), priority, WaiterId::default());
            let outranked = self.candidates.range(first_with(0)..first_with(priority));
            self.unchecked.extend(outranked.map(|(.., id)| id.clone()));
        }
        self.unchecked.retain(|id| {
            let Some((query, _)) = self.waiters.get(id) else { return false };
            let turn = machine.turn(query);
            if turn == Turn::Waiting {
                // The end of an unfinished command can grant the turn without a further change.
                return machine.has_unfinished_command();
            }
            if let Some(candidate) = candidate_of(id, query) {
                self.candidates.remove(&candidate);
            }
            if let Some(leader) = leader_of(id, query) {
                self.leaders.remove(&leader);
            }
            let (_, response) = self.waiters.remove(id).expect("the waiter was just found");
            respond(response, Response::Turn(turn));
            false
        });
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        std::mem::take(self).waiters.into_values().map(|(_, response)| response)
    }
}

/// Returns the item of a waiter in [`TurnWaiters::candidates`], if it has one.
fn candidate_of(id: &WaiterId, query: &TurnQuery) -> Option<(Bytes, u32, WaiterId)> {
    let EntryRole::Candidate(priority) = query.role else { return None };
    Some((queue_directory(&query.key), priority, id.clone()))
}

/// Returns the item of a waiter in [`TurnWaiters::leaders`], if it has one.
fn leader_of(id: &WaiterId, query: &TurnQuery) -> Option<(Bytes, WaiterId)> {
    matches!(query.role, EntryRole::Leader(_)).then(|| (queue_directory(&query.key), id.clone()))
}
