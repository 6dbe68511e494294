use super::*;
use crate::base::ids::{Index, LeaseId, Revision};
use crate::base::sync::oneshot::Receiver;
use crate::error::Result;
use crate::mvcc::KeyRange;
use crate::requests::{HolderId, Submission};
use crate::state_machine::queue::{ClaimRef, JobChange, JobCommand, NewJob};
use crate::state_machine::txn::{
    DeleteCommand, ExtendedPutCommand, OpCommand, PutCommand, TxnCommand,
};
use crate::state_machine::{ClientStamp, Command, EncodedCommand, KeyAge, Restriction};

/// A gate, and the callers that still wait. The size of a write serves as its number.
struct Writes {
    gate: Gate,
    callers: Vec<(usize, Receiver<Result<Response>>)>,
}

fn put() -> PutCommand {
    PutCommand::new("k".into(), Bytes::new())
}

fn encoded_put() -> EncodedCommand {
    EncodedCommand::new(&Command::Put(put()))
}

fn job(change: JobChange) -> JobCommand {
    JobCommand { queue: "q".into(), change }
}

fn ack() -> JobCommand {
    let claim = ClaimRef { id: "1".into(), token: Revision::new(2), lease: LeaseId::new(1) };
    job(JobChange::Ack { claim, result: Bytes::new() })
}

impl Writes {
    fn of_puts(count: usize) -> Self {
        let mut writes = Self { gate: Gate::new(STEP_COST), callers: Vec::new() };
        for number in 1..=count {
            writes.push(number, encoded_put());
        }
        writes
    }

    fn new_write(&mut self, number: usize, command: EncodedCommand, cost: usize) -> PendingRequest {
        let (submission, receiver) = Submission::new(command, Duration::MAX);
        self.callers.push((number, receiver));
        let ticket = WriteTicket::new(&submission.request, cost);
        PendingRequest {
            bytes: number,
            ticket,
            ..PendingRequest::new(submission, Instant::default())
        }
    }

    fn push(&mut self, number: usize, command: EncodedCommand) {
        let write = self.new_write(number, command, 0);
        self.gate.push(write);
    }

    fn push_as(&mut self, share: &'static str, number: usize, cost: usize) {
        let write = self.new_write(number, encoded_put(), cost);
        self.gate.push(PendingRequest { share: Some(share.into()), ..write });
    }

    /// Reports oldest writes whose callers have dropped them in flight.
    fn drop_in_flight(&mut self, count: usize) {
        let mut write = self.new_write(0, encoded_put(), 0);
        write.ticket.was_oldest = true;
        self.abandon(&[0]);
        for _ in 0..count {
            self.gate.on_response(&write, &Response::Done);
        }
    }

    fn abandon(&mut self, numbers: &[usize]) {
        self.callers.retain(|(number, _)| !numbers.contains(number));
    }

    /// Returns the numbers of the next writes. They take no room in the window.
    fn propose(&mut self, limit: usize) -> Vec<usize> {
        std::iter::from_fn(|| self.gate.pop(|_| true))
            .map(|write| write.bytes)
            .take(limit)
            .collect()
    }
}

/// SEL-18
#[test]
fn shares_get_equal_costs_whatever_the_sizes_of_their_writes() {
    let mut writes = Writes::of_puts(0);
    for _ in 0..20 {
        writes.push_as("medium", 1, 8_000);
        writes.push_as("small", 2, 2_000);
    }
    assert_eq!(writes.propose(10), [1, 2, 2, 2, 2, 1, 2, 2, 2, 2]);
}

/// SEL-18
#[test]
fn a_flow_does_not_catch_up_after_its_class_had_to_wait() {
    let mut writes = Writes::of_puts(0);
    for _ in 0..20 {
        writes.push_as("medium", 1, 8_000);
        writes.push_as("small", 2, 4_000);
    }
    for _ in 0..10 {
        assert_eq!(writes.gate.pop(|class| class == WriteClass::Small).unwrap().bytes, 2);
    }
    assert_eq!(writes.propose(5), [1, 2, 1, 2, 2]);
}

/// SEL-21
#[test]
fn each_class_has_assured_room_in_a_full_window() {
    let mut writes = Writes::of_puts(0);
    for _ in 0..20 {
        writes.push_as("app", 1, 1_000_000);
        writes.push_as("app", 2, 4_096);
    }
    let mut started = [0; 3];
    while let Some(write) = writes.gate.pop(|_| true) {
        writes.gate.start(write.ticket);
        started[write.bytes] += 1;
    }
    assert_eq!(started, [0, 1, 16]);
    writes.push(3, EncodedCommand::new(&Command::Job(ack())));
    assert_eq!(writes.propose(99), [3]);
}

/// SEL-28
#[test]
fn the_drop_of_a_batch_or_of_a_few_writes_keeps_the_order() {
    let mut writes = Writes::of_puts(60);
    writes.drop_in_flight(3);
    writes.abandon(&Vec::from_iter(2..=40));
    assert_eq!(writes.propose(99), Vec::from_iter([1].into_iter().chain(41..=60)));
}

/// SEL-28
#[test]
fn after_the_drop_of_most_oldest_writes_the_newest_ones_go_first() {
    let mut writes = Writes::of_puts(30);
    writes.drop_in_flight(4);
    writes.abandon(&[2, 4, 6]);
    assert_eq!(writes.propose(4), [1, 30, 29, 28]);
    writes.abandon(&[27]);
    assert_eq!(writes.propose(13), Vec::from_iter((14..=26).rev()));
    assert_eq!(writes.propose(99), [3, 13, 12, 11, 10, 9, 8, 7, 5]);
    assert_eq!(writes.gate.load(), RequestLoad::default());
    assert_eq!(writes.gate.failed.len(), 4);
}

/// SEL-28
#[test]
fn the_expiry_of_a_write_keeps_the_order_of_the_others() {
    let mut writes = Writes::of_puts(22);
    writes.drop_in_flight(4);
    writes.abandon(&[1]);
    assert_eq!(writes.propose(1), [22]);
    writes.push_as("other", 99, 0);
    let expired = writes.gate.remove_where(|write| [3, 99].contains(&write.bytes));
    assert_eq!(Vec::from_iter(expired.iter().map(|write| write.bytes)), [3, 99]);
    assert_eq!(writes.propose(15), Vec::from_iter((7..=21).rev()));
    assert_eq!(writes.propose(99), [2, 6, 5, 4]);
}

/// SEL-28
#[test]
fn the_updates_of_callers_that_have_gone_are_discarded_but_no_release_or_ack() {
    let extended =
        ExtendedPutCommand { ttl: 5_000, scope: Bytes::new(), if_absent: false, put: put() };
    let txn = |success| Command::Txn(TxnCommand { success, ..TxnCommand::default() });
    let client = ClientStamp {
        name: "app".into(),
        owns_all_leases: false,
        origin: Index::default(),
        sequence: 1,
        watermark: 1,
        address: Bytes::new(),
    };
    let key = b"\xffquorate/lock/l/1-1-1"[..].into();
    let release = TxnCommand::release(key, LeaseId::new(1), KeyAge::CreatedAt(Revision::new(2)));
    let relayed = Restriction { client: Some(client), ..Restriction::default() };
    let cases = [
        (Command::Put(put()), true),
        (Command::ExtendedPut(Box::new(extended)), true),
        (Command::Delete(DeleteCommand { range: KeyRange::key("k"), prev: false }), true),
        (Command::Job(job(JobChange::Enqueue(NewJob::default()))), true),
        (txn(vec![OpCommand::Put(put())]), true),
        (txn(Vec::new()), false),
        (Command::Txn(release), false),
        (Command::Job(ack()), false),
        (txn(vec![OpCommand::Job(ack()), OpCommand::Put(put())]), false),
    ];
    let cases = cases.map(|(command, is_discarded)| (EncodedCommand::new(&command), is_discarded));
    let relayed = (EncodedCommand::restricted(&Command::Put(put()), &relayed), false);
    for (number, (command, is_discarded)) in cases.into_iter().chain([relayed]).enumerate() {
        for holder in [None, Some(HolderId::Guard(Revision::new(2)))] {
            let mut writes = Writes::of_puts(0);
            let mut write = writes.new_write(number, command.clone(), 0);
            write.response.holder = holder;
            writes.gate.push(write);
            writes.abandon(&[number]);
            assert_eq!(writes.propose(1).is_empty(), is_discarded, "case {number}, {holder:?}");
        }
    }
}
