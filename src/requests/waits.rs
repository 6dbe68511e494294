//! The callers, on a node or on its clients, that wait for a change of the replicated state.
//!
//! A wait is a [`Condition`] on a [`Topic`]. The effects of an entry name the topics that have
//! changed. The member examines only the waiters of these topics, and responds to those whose
//! condition holds. So a change costs the same however many other callers wait, and a waiting
//! caller needs no watcher and no timer.
//!
//! The link of each client limits its waits. A common limit would let one client make the locks of
//! all others fail.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::{Response, ResponseSender, wait};
use crate::base::ids::{Index, LeaseId, Revision};
use crate::base::sweep::SweepThreshold;
use crate::state_machine::{
    Effect, EntryChange, EntryRole, StateMachine, Turn, TurnQuery, entry_priority, queue_directory,
};

/// What a caller waits for. `request/wait.rs` describes the request of the same name.
pub enum Condition {
    MembersChange(wait::MembersChange),
    AttributesChange(wait::AttributesChange),
    NextTurn(TurnQuery),
    ClaimEnd { lease: LeaseId, after: Revision },
    HandOver(wait::HandOver),
    Job { queue: Bytes, worker: Option<LeaseId> },
}

/// The part of the state on which a condition depends.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Members,
    Attributes,
    /// The entry of a wait queue with this key.
    Entry(Bytes),
    /// The claims of a lease.
    Claims(LeaseId),
    /// The slots of a worker, by the directory of its queue and its lease.
    Slots(Bytes, LeaseId),
    /// The ready jobs of a queue, for one worker or for all consumers without slots.
    Jobs(Bytes, Option<LeaseId>),
}

/// The topic of a waiter, and a number that orders the waiters of that topic by their arrival.
type WaiterId = (Topic, u64);

/// The directory of an election, the priority of a candidate or `None` for the leader, and the id.
type Contender = (Bytes, Option<u32>, WaiterId);

/// The waiting callers of a node. See the module documentation.
#[derive(Default)]
pub struct Waits {
    waiters: BTreeMap<WaiterId, (Condition, ResponseSender)>,
    /// The waiters that are new, or whose topic has changed.
    due: BTreeSet<WaiterId>,
    /// The waiters that another entry of their election can outrank.
    contenders: BTreeSet<Contender>,
    /// The elections that have changed in this iteration, with the highest priority that entered.
    changed_elections: BTreeMap<Bytes, u32>,
    /// For each lease with a request, a revision after which none of its claims has ended. It
    /// outlasts the request, because a claim can end before the next request arrives.
    claim_ends: BTreeMap<LeaseId, Revision>,
    /// The versions of the members and of the attributes in the last iteration.
    versions: (Index, u64),
    last_number: u64,
    sweep_threshold: SweepThreshold,
    /// The waits that have ended. The owner takes them in each iteration.
    pub ended: Vec<(ResponseSender, Response)>,
}

impl Waits {
    /// Adds a waiter. The next call of [`resolve`](Self::resolve) examines it.
    pub fn add(&mut self, condition: Condition, response: ResponseSender, machine: &StateMachine) {
        if self.sweep_threshold.is_reached(self.waiters.len() + self.claim_ends.len()) {
            self.waiters.retain(|_, (_, response)| !response.is_closed());
            self.contenders.retain(|(.., id)| self.waiters.contains_key(id));
            self.claim_ends.retain(|&lease, _| {
                machine.leases().get(lease).is_some()
                    || self.waiters.contains_key(&(Topic::Claims(lease), 0))
            });
            self.sweep_threshold.reset(self.waiters.len() + self.claim_ends.len());
        }
        if let Condition::ClaimEnd { lease, .. } = condition {
            // The member knows nothing before the first request, so it assumes that a claim has
            // just ended. An unfinished command can have ended claims at the next revision.
            let revision = machine.mvcc().revision();
            let end = if machine.has_unfinished_command() { revision.next() } else { revision };
            self.claim_ends.entry(lease).or_insert(end);
        }

        self.last_number += 1;
        let id = match condition.topic() {
            // A worker has one wait of each kind, so its second request completes the first.
            topic @ (Topic::Claims(_) | Topic::Slots(..) | Topic::Jobs(_, Some(_))) => (topic, 0),
            topic => (topic, self.last_number),
        };
        self.contenders.extend(condition.contender(&id));
        self.due.insert(id.clone());
        let earlier = self.waiters.insert(id, (condition, response));
        self.ended.extend(earlier.map(|(_, response)| (response, Response::Done)));
    }

    /// Marks the waiters whose condition an effect may have changed.
    pub fn on_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::ClaimEnded { lease, revision } => {
                let Some(end) = self.claim_ends.get_mut(lease) else { return };
                *end = (*end).max(*revision);
                self.mark_due(Topic::Claims(*lease));
            }
            // A snapshot can contain any change.
            Effect::StateReplaced => {
                self.claim_ends.clear();
                self.due.extend(self.waiters.keys().cloned());
            }
            _ if self.waiters.is_empty() => {}
            Effect::WaitQueue(EntryChange::Entered(key)) => {
                self.mark_election(key, || entry_priority(key).unwrap_or(0));
            }
            Effect::WaitQueue(EntryChange::Admitted(key)) => {
                self.mark_due(Topic::Entry(key.clone()));
            }
            Effect::WaitQueue(EntryChange::Left(key)) => {
                self.mark_election(key, || 0);
                self.mark_due(Topic::Entry(key.clone()));
            }
            Effect::WorkerChanged { queue, lease } => {
                self.mark_due(Topic::Slots(queue.clone(), *lease));
            }
            Effect::JobsReady { .. }
            | Effect::Transact(_)
            | Effect::JobAttemptEnded(_)
            | Effect::HolderExpired(_) => {}
        }
    }

    fn mark_due(&mut self, topic: Topic) {
        let waiters = self.waiters.range(ids(topic.clone()..=topic));
        self.due.extend(waiters.map(|(id, _)| id.clone()));
    }

    fn mark_election(&mut self, key: &Bytes, priority: impl FnOnce() -> u32) {
        if !self.contenders.is_empty() {
            let highest = self.changed_elections.entry(queue_directory(key)).or_default();
            *highest = priority().max(*highest);
        }
    }

    /// Ends the due waits whose condition holds. The state must be published.
    ///
    /// A state that has diverged from the other members grants no lock and no job.
    pub fn resolve(&mut self, machine: &StateMachine, has_diverged: bool) {
        let (members, attributes) =
            (machine.members().version(), machine.attributes_version().get());
        let before = std::mem::replace(&mut self.versions, (members, attributes));
        if members != before.0 {
            self.mark_due(Topic::Members);
        }
        if attributes != before.1 {
            self.mark_due(Topic::Attributes);
        }
        // The leader may have a new successor, and the candidates of lower priority are outranked.
        while let Some((directory, priority)) = self.changed_elections.pop_first() {
            let first_with = |priority| (directory.clone(), priority, (Topic::Members, 0));
            let contenders = self.contenders.range(first_with(None)..first_with(Some(priority)));
            self.due.extend(contenders.map(|(.., id)| id.clone()));
        }

        let is_unfinished = machine.has_unfinished_command();
        self.due.retain(|id| {
            let Some((condition, _)) = self.waiters.get(id) else { return false };
            let response = match condition {
                Condition::MembersChange(wait) => (members > wait.after).then_some(Response::Done),
                Condition::AttributesChange(wait) => {
                    (attributes > wait.after).then_some(Response::Done)
                }
                Condition::ClaimEnd { lease, after } => {
                    let has_ended = self.claim_ends.get(lease).is_none_or(|end| end > after);
                    has_ended.then_some(Response::Done)
                }
                Condition::NextTurn(_) | Condition::HandOver(_) if has_diverged => return true,
                Condition::NextTurn(query) => match machine.turn(query) {
                    // The end of the command can grant the turn without a further effect.
                    Turn::Waiting => return is_unfinished,
                    turn => Some(Response::Turn(turn)),
                },
                // The index contains the changes of the command, which are not visible yet.
                Condition::HandOver(_) if is_unfinished => return true,
                Condition::HandOver(wait::HandOver { queue, lease, after }) => {
                    let handed = machine.handed_jobs(queue, *lease, *after);
                    handed.map(|handed| Response::Handed(Box::new(handed)))
                }
                // Consumers compete for a job, so the member chooses some of them with `wake`.
                Condition::Job { .. } => None,
            };
            let Some(response) = response else { return false };
            let (condition, waiter) = self.waiters.remove(id).expect("the waiter was just found");
            if let Some(contender) = condition.contender(id) {
                self.contenders.remove(&contender);
            }
            self.ended.push((waiter, response));
            false
        });
    }

    /// Ends the first `count` waits of the chosen topics in a range. Returns how many have ended.
    pub fn wake(
        &mut self,
        topics: RangeInclusive<Topic>,
        count: usize,
        is_chosen: impl Fn(&Topic) -> bool,
    ) -> usize {
        let before = self.ended.len();
        let chosen = self.waiters.extract_if(ids(topics), |(topic, _), _| is_chosen(topic));
        let waiting = chosen.filter(|(_, (_, response))| !response.is_closed());
        self.ended.extend(waiting.take(count).map(|(_, (_, response))| (response, Response::Done)));
        self.ended.len() - before
    }

    /// Returns whether the newest caller of a topic still waits.
    pub fn is_awaited(&self, topic: Topic) -> bool {
        let newest = self.waiters.range(ids(topic.clone()..=topic)).next_back();
        newest.is_some_and(|(_, (_, response))| !response.is_closed())
    }

    /// Removes the waits of `topics` that their callers have dropped. Returns how many are left.
    pub fn sweep(&mut self, topics: RangeInclusive<Topic>) -> usize {
        let ids = ids(topics);
        self.waiters
            .extract_if(ids.clone(), |_, (_, response)| response.is_closed())
            .for_each(drop);
        self.waiters.range(ids).count()
    }

    pub fn take_all(&mut self) -> impl Iterator<Item = ResponseSender> + use<> {
        let Self { waiters, ended, .. } = std::mem::take(self);
        let waiting = waiters.into_values().map(|(_, response)| response);
        waiting.chain(ended.into_iter().map(|(response, _)| response))
    }
}

impl Condition {
    pub fn topic(&self) -> Topic {
        match self {
            Self::MembersChange(_) => Topic::Members,
            Self::AttributesChange(_) => Topic::Attributes,
            Self::NextTurn(query) => Topic::Entry(query.key.clone()),
            Self::ClaimEnd { lease, .. } => Topic::Claims(*lease),
            Self::HandOver(wait) => Topic::Slots(wait.queue.clone(), wait.lease),
            Self::Job { queue, worker } => Topic::Jobs(queue.clone(), *worker),
        }
    }

    /// Returns the item of the waiter `id` in [`Waits::contenders`], if it has one.
    fn contender(&self, id: &WaiterId) -> Option<Contender> {
        let Self::NextTurn(query) = self else { return None };
        let priority = match query.role {
            EntryRole::Waiter => return None,
            EntryRole::Candidate(priority) => Some(priority),
            EntryRole::Leader(_) => None,
        };
        Some((queue_directory(&query.key), priority, id.clone()))
    }
}

/// Returns the ids that the waiters of a range of topics can have.
fn ids(topics: RangeInclusive<Topic>) -> RangeInclusive<WaiterId> {
    let (first, last) = topics.into_inner();
    (first, 0)..=(last, u64::MAX)
}

#[cfg(test)]
mod tests;
