use std::time::Duration;

use super::*;
use crate::base::ids::Index;
use crate::base::ids::{LeaseId, Revision};
use crate::base::sync::oneshot::Receiver;
use crate::error::Result;
use crate::mvcc::KeyRange;
use crate::requests::{Response, Submission};
use crate::state_machine::KeyAge;
use crate::state_machine::txn::{
    DeleteCommand, ExtendedPutCommand, OpCommand, PutCommand, TxnCommand,
};
use crate::state_machine::{ClientStamp, Command, EncodedCommand, Restriction};

struct NumberedWrite {
    number: usize,
    submission: Submission,
}

impl QueuedWrite for NumberedWrite {
    fn command(&self) -> Option<&EncodedCommand> {
        self.submission.request.command()
    }

    fn response(&self) -> &ResponseSender {
        &self.submission.response
    }

    fn bytes(&self) -> usize {
        self.number
    }

    fn cost(&self) -> usize {
        0
    }

    fn set_was_oldest(&mut self, _: bool) {}
}

/// A queue, and the callers that still wait. The size of a write serves as its number.
#[derive(Default)]
struct Writes {
    queue: FairQueue<NumberedWrite>,
    callers: Vec<(usize, Receiver<Result<Response>>)>,
}

fn put() -> PutCommand {
    PutCommand::new("k".into(), Bytes::new())
}

impl Writes {
    fn of_puts(count: usize) -> Self {
        let mut writes = Self::default();
        for number in 1..=count {
            writes.push(number, EncodedCommand::new(&Command::Put(put())), FlowKind::Plain);
        }
        writes
    }

    fn push(&mut self, number: usize, command: EncodedCommand, kind: FlowKind) {
        let (submission, receiver) = Submission::new(command, Duration::MAX);
        self.queue.push(NumberedWrite { number, submission }, FlowId { share: None, kind });
        self.callers.push((number, receiver));
    }

    /// Reports oldest writes whose callers have dropped them in flight.
    fn drop_in_flight(&mut self, count: usize) {
        let (submission, receiver) =
            Submission::new(EncodedCommand::new(&Command::Put(put())), Duration::MAX);
        drop(receiver);
        for _ in 0..count {
            self.queue.on_oldest_ended(None, &submission.response);
        }
    }

    fn abandon(&mut self, numbers: &[usize]) {
        self.callers.retain(|(number, _)| !numbers.contains(number));
    }

    /// Returns the numbers of the next writes that are proposed.
    fn propose(&mut self, limit: usize) -> Vec<usize> {
        let next = || {
            while !self.queue.discard_abandoned().is_empty() {}
            self.queue.pop().map(|(write, _)| write.number)
        };
        std::iter::from_fn(next).take(limit).collect()
    }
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
    assert_eq!((writes.queue.len(), writes.queue.bytes()), (0, 0));
}

/// SEL-28
#[test]
fn the_expiry_of_a_write_keeps_the_order_of_the_others() {
    let mut writes = Writes::of_puts(22);
    writes.drop_in_flight(4);
    writes.abandon(&[1]);
    assert_eq!(writes.propose(1), [22]);
    writes.push(99, EncodedCommand::new(&Command::Put(put())), FlowKind::Holder);
    let expired = writes.queue.remove_where(|write| [3, 99].contains(&write.number));
    assert_eq!(Vec::from_iter(expired.iter().map(|write| write.number)), [3, 99]);
    assert_eq!(writes.propose(15), Vec::from_iter((7..=21).rev()));
    assert_eq!(writes.propose(99), [2, 6, 5, 4]);
}

/// SEL-28: The writes that wait for a snapshot return to their queues in this way.
#[test]
fn pop_alone_keeps_the_order() {
    let mut writes = Writes::of_puts(5);
    writes.abandon(&[1, 3]);
    let popped = std::iter::from_fn(|| writes.queue.pop()).map(|(write, _)| write.number);
    assert_eq!(Vec::from_iter(popped), [1, 2, 3, 4, 5]);
}

/// SEL-28
#[test]
fn only_plain_puts_and_transactions_of_the_member_are_discarded() {
    let extended =
        ExtendedPutCommand { ttl: 5_000, scope: Bytes::new(), if_absent: false, put: put() };
    let txn = TxnCommand { success: vec![OpCommand::Put(put())], ..TxnCommand::default() };
    let delete = DeleteCommand { range: KeyRange::key("k"), prev: false };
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
        (EncodedCommand::new(&Command::Put(put())), FlowKind::Plain, true),
        (EncodedCommand::new(&Command::ExtendedPut(Box::new(extended))), FlowKind::Plain, true),
        (EncodedCommand::new(&Command::Txn(txn.clone())), FlowKind::Plain, true),
        (EncodedCommand::new(&Command::Txn(txn)), FlowKind::Release, false),
        (EncodedCommand::new(&Command::Put(put())), FlowKind::Holder, false),
        (EncodedCommand::restricted(&Command::Put(put()), &relayed), FlowKind::Plain, false),
        (EncodedCommand::new(&Command::Txn(TxnCommand::default())), FlowKind::Plain, false),
        (EncodedCommand::new(&Command::Txn(release)), FlowKind::Plain, false),
        (EncodedCommand::new(&Command::Delete(delete)), FlowKind::Plain, false),
    ];
    for (number, (command, kind, is_discarded)) in cases.into_iter().enumerate() {
        let mut writes = Writes::default();
        writes.push(number, command, kind);
        writes.abandon(&[number]);
        assert_eq!(writes.propose(1).is_empty(), is_discarded, "case {number}");
    }
}
