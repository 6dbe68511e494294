//! Requests that examine many keys. The tests count iterations, each of which has a limit.

use super::*;
use crate::mvcc::{Query, SortBy};
use crate::requests::{read, write};
use crate::state_machine::EncodedCommand;
use crate::state_machine::lease::LeaseFilter;
use crate::state_machine::txn::{
    CompareCondition, CompareOperator, CompareTarget, OpCommandResponse,
};

/// The number of keys that an entry may examine.
const MAX_KEYS: usize = MAX_CHANGES * KEYS_PER_CHANGE;

impl SingleMember {
    /// Opens a member with `keys` keys, which have `value` and are attached to [`LEASE`].
    pub(super) fn filled(keys: usize, value: &[u8]) -> Self {
        let mut member = Self::new();
        member.write(&Command::Grant {
            lease: LEASE,
            ttl: 60_000,
            scope: Bytes::new(),
            process: None,
        });
        let put = |key: usize| {
            let put = PutCommand::new(format!("{key:06}").into(), value.to_vec().into());
            OpCommand::Put(PutCommand { lease: LEASE, ..put })
        };
        for first in (0..keys).step_by(100) {
            let success = (first..keys.min(first + 100)).map(put).collect();
            member.write(&Command::Txn(TxnCommand { success, ..TxnCommand::default() }));
        }
        member
    }

    pub(super) fn start(&self, command: &Command) -> oneshot::Receiver<Result<Response>> {
        self.submit(EncodedCommand::new(command))
    }

    pub(super) fn write(&mut self, command: &Command) -> CommandResponse {
        let receiver = self.start(command);
        self.iterations_until(|| receiver.has_message());
        let Ok(Ok(Response::Applied(response))) = receiver.recv() else { panic!("not applied") };
        response
    }

    pub(super) fn iterations_until(&mut self, is_done: impl Fn() -> bool) -> usize {
        let mut iterations = 0;
        while !is_done() {
            self.run_once(|_, _| ());
            iterations += 1;
        }
        iterations
    }
}

/// Returns a transaction with a put, and with `count` conditions that hold for all keys.
pub(super) fn compare_all(count: usize, target: CompareTarget) -> Command {
    let compare =
        CompareCondition { range: KeyRange::all(), operator: CompareOperator::Equal, target };
    let put = OpCommand::Put(PutCommand::new("000000".into(), Bytes::new()));
    let success = vec![OpCommand::Txn(TxnCommand { success: vec![put], ..TxnCommand::default() })];
    Command::Txn(TxnCommand { compares: vec![compare; count], success, failure: Vec::new() })
}

/// SEL-15
#[test]
fn reads_and_renewals_continue_while_conditions_are_evaluated() {
    let mut member = SingleMember::filled(MAX_KEYS / 4, b"");
    let txn = member.start(&compare_all(100, CompareTarget::Version(1)));
    for _ in 0..5 {
        let renewal = member.submit(write::KeepAlive { lease: LEASE });
        let read = member.submit(read::Barrier);
        member.iterations_until(|| renewal.has_message() && read.has_message());
        renewal.recv().unwrap().unwrap();
        assert!(!txn.has_message(), "the transaction needs 25 entries");
    }
    member.iterations_until(|| txn.has_message());
    let response = txn.recv().unwrap().unwrap();
    assert!(matches!(response, Response::Applied(CommandResponse::Txn(txn)) if txn.succeeded));
}

/// SEL-15
#[test]
fn large_values_count_in_conditions() {
    let value = Bytes::from(vec![7; 8 << 10]);
    let mut member = SingleMember::filled(MAX_KEYS / 100, &value);
    let txn = member.start(&compare_all(100, CompareTarget::Value(value)));
    assert!(member.iterations_until(|| txn.has_message()) >= 8);
}

/// SEL-15
#[test]
fn many_small_transactions_share_the_limit_of_an_iteration() {
    let mut member = SingleMember::filled(MAX_KEYS / 2, b"");
    let compare = CompareCondition {
        range: KeyRange::all(),
        operator: CompareOperator::Greater,
        target: CompareTarget::Version(0),
    };
    let compare = TxnCommand { compares: vec![compare], ..TxnCommand::default() };
    let success = vec![OpCommand::Range(Query::new(KeyRange::all()))];
    for txn in [compare, TxnCommand { success, ..TxnCommand::default() }] {
        let txns = [(); 10].map(|()| member.start(&Command::Txn(txn.clone())));
        assert!(member.iterations_until(|| txns.iter().all(oneshot::Receiver::has_message)) >= 5);
    }
}

/// TXN-22
#[test]
fn an_entry_leaves_large_reads_to_the_caller() {
    let mut member = SingleMember::filled(MAX_KEYS / 4, b"");
    let all = Query::new(KeyRange::all());
    let sorted = Query { sort: SortBy::ModRevision, limit: 1, ..all.clone() };
    for (query, max_inline) in [(all, 4), (sorted, 0)] {
        let success = vec![OpCommand::Range(query); 100];
        let txn = Command::Txn(TxnCommand { success, ..TxnCommand::default() });
        let CommandResponse::Txn(txn) = member.write(&txn) else { panic!("rejected") };
        let inline = txn
            .responses
            .iter()
            .filter(|response| matches!(response, OpCommandResponse::Range { .. }));
        assert!(inline.count() <= max_inline);
    }
}

/// SEL-15
#[test]
fn lookups_share_the_limit_of_an_iteration() {
    let mut member = SingleMember::filled(MAX_KEYS / 2, b"");
    let lookups = [(); 10].map(|()| {
        let filter = LeaseFilter::default();
        member.submit(read::Lease { lease: LEASE, filter, with_keys: true })
    });
    member.iterations_until(|| lookups[0].has_message());
    assert!(!lookups[2].has_message());
    assert!(member.driver.wake_at() <= member.now.get(), "the next iteration is due at once");
    assert_eq!(member.iterations_until(|| lookups[9].has_message()), 4);
}
