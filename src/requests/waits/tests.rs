use std::time::Duration;

use super::*;
use crate::base::entry::{ConfState, Entry, EntryKind, SnapshotMetadata};
use crate::base::format::Format;
use crate::base::ids::{BootId, Incarnation, NodeId, Term};
use crate::base::sync::oneshot::Receiver;
use crate::error::Result;
use crate::mvcc::KeyRange;
use crate::requests::Submission;
use crate::state_machine::queue::{ClaimCommand, JobChange, JobCommand, NewJob, SlotOffer};
use crate::state_machine::reserved::ReservedKind;
use crate::state_machine::txn::{DeleteCommand, PutCommand};
use crate::state_machine::{Command, CommandResponse, Genesis, Member, Origin, set_origin};

const MEMBER: NodeId = NodeId::new(1);
const LEASE: LeaseId = LeaseId::new(7);

type Caller = Receiver<Result<Response>>;

/// A state machine with the lease [`LEASE`], and its waits.
struct WaitedState {
    machine: StateMachine,
    waits: Waits,
    has_diverged: bool,
}

impl WaitedState {
    fn new() -> Self {
        let conf = ConfState { voters: vec![MEMBER], ..ConfState::default() };
        let machine = StateMachine::new(Genesis {
            format: Format::SECOND,
            members: vec![Member { id: MEMBER, ..Member::default() }],
            metadata: SnapshotMetadata { index: Index::new(1), term: Term::new(1), conf },
            ..Genesis::default()
        });
        let mut state = Self { machine, waits: Waits::default(), has_diverged: false };
        state.apply(&Command::Grant {
            lease: LEASE,
            ttl: 60_000,
            scope: Bytes::new(),
            process: None,
        });
        state
    }

    /// Applies a command. Returns the topics of the waiters that its effects have marked.
    fn apply(&mut self, command: &Command) -> Vec<Topic> {
        let (index, term) = self.machine.applied();
        let incarnation = Incarnation::new(1);
        let boot = BootId::new(1);
        let sequence = index.get();
        let mut data = command.encode();
        set_origin(
            &mut data,
            &Origin { node: MEMBER, incarnation, boot, sequence, watermark: sequence },
        );
        let entry =
            Entry { index: index.next(), term, kind: EntryKind::Normal, data: data.freeze() };
        let applied = self.machine.apply(&entry).unwrap();
        self.machine.publish();
        if applied.response == CommandResponse::Postponed {
            self.apply(&Command::Tick { advance: 0 });
            return self.apply(command);
        }
        assert!(
            !matches!(applied.response, CommandResponse::Rejected(_)),
            "{:?}",
            applied.response
        );
        for effect in &applied.effects {
            self.waits.on_effect(effect);
        }
        let due = self.waits.due.iter().map(|(topic, _)| topic.clone()).collect();
        self.resolve();
        due
    }

    fn resolve(&mut self) {
        self.waits.resolve(&self.machine, self.has_diverged);
        for (waiter, response) in self.waits.ended.drain(..) {
            waiter.send(Ok(response));
        }
    }

    fn wait(&mut self, condition: Condition) -> Caller {
        let (Submission { response, .. }, caller) = Submission::new(wait::Timer, Duration::MAX);
        self.waits.add(condition, response, &self.machine);
        self.resolve();
        caller
    }

    /// Creates the entry `key` of a wait queue, and waits for its turn.
    fn enter(&mut self, key: &Bytes, role: EntryRole) -> Caller {
        self.apply(&Command::Put(PutCommand {
            lease: LEASE,
            ..PutCommand::new(key.clone(), Bytes::new())
        }));
        let token = Some(self.machine.mvcc().revision());
        self.wait(Condition::NextTurn(TurnQuery { key: key.clone(), token, role }))
    }

    fn leave(&mut self, key: &Bytes) -> Vec<Topic> {
        self.apply(&Command::Delete(DeleteCommand {
            range: KeyRange::key(key.clone()),
            prev: false,
        }))
    }

    /// Offers one slot to a queue, and waits for a hand-over.
    fn offer(&mut self, queue: Bytes) -> Caller {
        let offer =
            SlotOffer { slots: 1, capacity: 1, accepts_hand_over: true, returns_after: None };
        let claim =
            ClaimCommand { queue: queue.clone(), lease: LEASE, tag: 1, ..Default::default() };
        self.apply(&Command::Claim(ClaimCommand { offer: Some(offer), ..claim }));
        let after = self.machine.mvcc().revision();
        self.wait(Condition::HandOver(wait::HandOver { queue, lease: LEASE, after }))
    }
}

fn entry_key(kind: ReservedKind, number: usize, suffix: &str) -> Bytes {
    [&kind.directory(b"n").unwrap(), format!("7-1-{number:x}{suffix}").as_bytes()].concat().into()
}

fn lock_key(number: usize) -> Bytes {
    entry_key(ReservedKind::Lock, number, "")
}

fn queue(number: usize) -> Bytes {
    ReservedKind::Queue.directory(number.to_string().as_bytes()).unwrap()
}

fn woken(callers: &[Caller]) -> Vec<usize> {
    (0..callers.len()).filter(|at| callers[*at].has_message()).collect()
}

/// REC-8, JOB-27
#[test]
fn an_entry_examines_only_the_waiters_of_the_topics_that_it_changes() {
    let mut state = WaitedState::new();
    let locks = Vec::from_iter((0..100).map(|at| state.enter(&lock_key(at), EntryRole::Waiter)));
    let workers = Vec::from_iter((0..100).map(|at| state.offer(queue(at))));
    let members = state.machine.members().version();
    let revision = state.machine.mvcc().revision();
    let others = [
        Condition::ClaimEnd { lease: LEASE, after: revision },
        Condition::MembersChange(wait::MembersChange { after: members }),
        Condition::AttributesChange(wait::AttributesChange { after: u64::MAX }),
    ]
    .map(|condition| state.wait(condition));

    assert_eq!(state.apply(&Command::Put(PutCommand::new("k".into(), Bytes::new()))), []);
    assert_eq!(state.leave(&lock_key(0)), [Topic::Entry(lock_key(1))]);
    assert_eq!(state.leave(&lock_key(50)), [Topic::Entry(lock_key(50))]);
    let job = |change| Command::Job(JobCommand { queue: queue(9), change });
    let enqueue = job(JobChange::Enqueue(NewJob::default()));
    assert_eq!(state.apply(&enqueue), [Topic::Slots(queue(9), LEASE)]);
    assert_eq!([&locks[..], &workers, &others].map(woken), [vec![0, 1, 50], vec![9], vec![]]);
    assert_eq!(state.apply(&job(JobChange::Clear)), [Topic::Claims(LEASE)]);
    assert_eq!(woken(&others), [0]);
    assert!(state.waits.due.is_empty());
}

/// REC-17
#[test]
fn a_candidate_wakes_only_lower_priorities_and_a_leader_that_it_would_succeed() {
    let mut state = WaitedState::new();
    let key = |at, priority| entry_key(ReservedKind::Election, at, &format!("-p{priority}"));
    let mut callers = vec![state.enter(&key(0, 3), EntryRole::Leader(3))];
    for (at, priority) in [(1, 3), (2, 2), (3, 1), (4, 2)] {
        callers.push(state.enter(&key(at, priority), EntryRole::Candidate(priority)));
    }
    assert_eq!(woken(&callers), [3]);
    callers.push(state.enter(&key(5, 4), EntryRole::Candidate(4)));
    assert_eq!(woken(&callers), [1, 2, 3, 4]);
    for (at, priority) in [(1, 3), (2, 2), (3, 1), (4, 2)] {
        assert!(!callers[0].has_message());
        state.leave(&key(at, priority));
    }
    assert_eq!(woken(&callers), [0, 1, 2, 3, 4]);
    assert_eq!(state.waits.contenders.len(), 1);
}

#[test]
fn the_second_request_of_a_worker_completes_the_first() {
    let mut state = WaitedState::new();
    let after = Revision::new(99);
    let mut callers = Vec::new();
    for _ in 0..2 {
        let conditions = [
            Condition::ClaimEnd { lease: LEASE, after },
            Condition::HandOver(wait::HandOver { queue: queue(0), lease: LEASE, after }),
            Condition::Job { queue: queue(0), worker: Some(LEASE) },
            Condition::Job { queue: queue(0), worker: None },
        ];
        callers.extend(conditions.map(|condition| state.wait(condition)));
    }
    assert_eq!(woken(&callers), [0, 1, 2]);
}

#[test]
fn a_diverged_state_grants_no_turn() {
    let mut state = WaitedState::new();
    let callers = [0, 1].map(|at| state.enter(&lock_key(at), EntryRole::Waiter));
    state.has_diverged = true;
    state.leave(&lock_key(0));
    assert_eq!(woken(&callers), [0]);
    state.has_diverged = false;
    state.resolve();
    assert_eq!(woken(&callers), [0, 1]);
}

#[test]
fn dropped_waits_and_ended_leases_are_forgotten() {
    let mut state = WaitedState::new();
    let key = |at| entry_key(ReservedKind::Election, at, "-p1");
    for at in 0..1_000 {
        drop(state.enter(&key(at), EntryRole::Candidate(1)));
        let lease = LeaseId::new(100 + at as u64);
        drop(state.wait(Condition::ClaimEnd { lease, after: Revision::new(u64::MAX) }));
    }
    let Waits { waiters, contenders, claim_ends, .. } = &state.waits;
    assert!(waiters.len().max(contenders.len()).max(claim_ends.len()) <= 64);
}
