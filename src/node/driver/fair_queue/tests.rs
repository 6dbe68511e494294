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

/// A queue, and the callers that still wait. The size of a write serves as its number.
#[derive(Default)]
struct Writes {
    queue: FairQueue,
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
        let (Submission { request, response, .. }, receiver) =
            Submission::new(command, Duration::MAX);
        let pending = PendingRequest { request, bytes: number, ..PendingRequest::timer(response) };
        self.queue.push(pending, FlowId { share: None, kind });
        self.callers.push((number, receiver));
    }

    fn abandon(&mut self, numbers: &[usize]) {
        self.callers.retain(|(number, _)| !numbers.contains(number));
    }

    /// Returns the numbers of the next writes that are proposed.
    fn propose(&mut self, limit: usize) -> Vec<usize> {
        let next = || {
            while !self.queue.discard_abandoned().is_empty() {}
            self.queue.pop().map(|(request, _)| request.bytes)
        };
        std::iter::from_fn(next).take(limit).collect()
    }
}

/// SEL-28
#[test]
fn after_the_drop_of_the_oldest_write_the_newest_ones_go_first() {
    let mut writes = Writes::of_puts(30);
    writes.abandon(&[2, 4, 6]);
    assert_eq!(writes.propose(4), [1, 30, 29, 28]);
    writes.abandon(&[27]);
    assert_eq!(writes.propose(13), Vec::from_iter((14..=26).rev()));
    assert_eq!(writes.propose(99), [3, 5, 7, 8, 9, 10, 11, 12, 13]);
    assert_eq!((writes.queue.len(), writes.queue.bytes()), (0, 0));
}

/// SEL-28
#[test]
fn the_expiry_of_a_write_keeps_the_order_of_the_others() {
    let mut writes = Writes::of_puts(22);
    writes.abandon(&[1]);
    assert_eq!(writes.propose(1), [22]);
    writes.push(99, EncodedCommand::new(&Command::Put(put())), FlowKind::Holder);
    let expired = writes.queue.remove_where(|request| [3, 99].contains(&request.bytes));
    assert_eq!(Vec::from_iter(expired.iter().map(|request| request.bytes)), [3, 99]);
    assert_eq!(writes.propose(15), Vec::from_iter((7..=21).rev()));
    assert_eq!(writes.propose(99), [2, 4, 5, 6]);
}

/// SEL-28: The writes that wait for a snapshot return to their queues in this way.
#[test]
fn pop_alone_keeps_the_order() {
    let mut writes = Writes::of_puts(5);
    writes.abandon(&[1, 3]);
    let popped = std::iter::from_fn(|| writes.queue.pop()).map(|(request, _)| request.bytes);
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
