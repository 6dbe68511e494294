//! Tests of transactions that scripts cannot express.

use proptest::prelude::*;

use super::*;
use crate::base::ids::{Index, Term};
use crate::error::ErrorKind;
use crate::mvcc::Mvcc;
use crate::state_machine::lease::LeaseTable;
use crate::state_machine::queue::{JobContext, JobIndex};
use crate::state_machine::unfinished::ChangeStep;
use crate::state_machine::{AttributeTable, CommandResponse, ScheduleIndex};
use crate::testing::effort::proptest_cases;

/// Generates one of a few keys, so that operations often use the same key.
fn key() -> impl Strategy<Value = Bytes> {
    (b'a'..=b'f').prop_map(|byte| Bytes::copy_from_slice(&[byte]))
}

fn op() -> impl Strategy<Value = OpCommand> {
    let range = (key(), key()).prop_map(|(start, end)| KeyRange::from(start..end));
    let leaf = prop_oneof![
        6 => key().prop_map(|key| OpCommand::Put(PutCommand::new(key, Bytes::new()))),
        1 => key().prop_map(|key| OpCommand::Delete(DeleteCommand {
            range: KeyRange::key(key),
            prev: false,
        })),
        1 => range.prop_map(|range| OpCommand::Delete(DeleteCommand { range, prev: false })),
        1 => key().prop_map(|key| {
            OpCommand::Delete(DeleteCommand { range: KeyRange::from(key..), prev: true })
        }),
        1 => key().prop_map(|key| OpCommand::Range(Query::new(KeyRange::key(key)))),
    ];
    leaf.prop_recursive(3, 12, 3, |op| {
        let ops = || proptest::collection::vec(op.clone(), 0..3);
        (ops(), ops()).prop_map(|(success, failure)| {
            OpCommand::Txn(TxnCommand { compares: Vec::new(), success, failure })
        })
    })
}

/// Returns the writes of every possible path through a list of operations.
fn paths(ops: &[OpCommand]) -> Vec<Vec<&OpCommand>> {
    let mut all = vec![Vec::new()];
    for op in ops {
        let next = match op {
            OpCommand::Range(_) | OpCommand::Job(_) => continue,
            OpCommand::Put(_) | OpCommand::Delete(_) => vec![vec![op]],
            OpCommand::Txn(txn) => [paths(&txn.success), paths(&txn.failure)].concat(),
        };
        let mut joined = Vec::new();
        for path in &all {
            joined.extend(next.iter().map(|more| [path.as_slice(), more.as_slice()].concat()));
        }
        all = joined;
    }
    all
}

/// `TXN-9` as specified: on some path, a key is put twice, or is both put and deleted.
fn writes_twice(ops: &[OpCommand]) -> bool {
    let clash = |a: &OpCommand, b: &OpCommand| match (a, b) {
        (OpCommand::Put(a), OpCommand::Put(b)) => a.key == b.key,
        (OpCommand::Put(put), OpCommand::Delete(delete))
        | (OpCommand::Delete(delete), OpCommand::Put(put)) => delete.range.contains(&put.key),
        _ => false,
    };
    paths(ops).iter().any(|path| {
        path.iter().enumerate().any(|(at, a)| path[at + 1..].iter().any(|b| clash(a, b)))
    })
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// TXN-9
    #[test]
    fn no_key_is_written_twice_on_any_path(
        success in proptest::collection::vec(op(), 0..7),
        failure in proptest::collection::vec(op(), 0..4),
    ) {
        let twice = writes_twice(&success) || writes_twice(&failure);
        let txn = TxnCommand { compares: Vec::new(), success, failure };
        let checked = txn.check(1000, 0);
        prop_assert_eq!(checked.is_err(), twice, "{:?}", checked);
        prop_assert!(checked.err().is_none_or(|error| error.kind() == ErrorKind::DuplicateKey));
    }
}

fn of_size(compares: usize, success: Vec<OpCommand>) -> TxnCommand {
    let compare = CompareCondition {
        range: KeyRange::key("k"),
        operator: CompareOperator::Equal,
        target: CompareTarget::Version(0),
    };
    TxnCommand { compares: vec![compare; compares], success, failure: Vec::new() }
}

/// TXN-6
#[test]
fn the_longest_list_counts_and_nested_transactions_share_the_limit() {
    let read = || OpCommand::Range(Query::new(KeyRange::key("k")));
    of_size(3, vec![read(), read()]).check(3, 0).unwrap();
    assert_eq!(of_size(4, vec![]).check(3, 0).unwrap_err().kind(), ErrorKind::TooLarge);
    assert_eq!(
        of_size(0, vec![read(), read(), read(), read()]).check(3, 0).unwrap_err().kind(),
        ErrorKind::TooLarge
    );
    let nested = |inner: usize| of_size(1, vec![read(), OpCommand::Txn(of_size(inner, vec![]))]);
    nested(3).check(5, 0).unwrap();
    let error = nested(4).check(5, 0).unwrap_err();
    assert!(error.kind() == ErrorKind::TooLarge && error.to_string().contains('5'), "{error}");
}

/// TXN-16
#[test]
fn a_read_only_transaction_has_only_reads_in_both_branches() {
    let read = || OpCommand::Range(Query::new(KeyRange::key("k")));
    let put = || OpCommand::Put(PutCommand::new("k".into(), Bytes::new()));
    assert!(TxnCommand::default().is_read_only());
    assert!(
        TxnCommand { success: vec![read()], failure: vec![read()], ..TxnCommand::default() }
            .is_read_only()
    );
    assert!(
        !TxnCommand { success: vec![read()], failure: vec![put()], ..TxnCommand::default() }
            .is_read_only()
    );
    assert!(
        !TxnCommand {
            success: vec![OpCommand::Txn(TxnCommand::default())],
            ..TxnCommand::default()
        }
        .is_read_only()
    );
}

/// Puts a key that has value `v` and lease 9, and returns the new version.
fn put_over_leased_key(ignore_value: bool, ignore_lease: bool) -> KeyValue {
    let mut mvcc = Mvcc::new();
    let lease = LeaseId::new(9);
    let mut leases = LeaseTable::default();
    leases.grant(lease, Index::new(2), 1000, b"", b"", Term::new(1)).unwrap();
    mvcc.begin().put(b"k", b"v", lease);
    let put =
        PutCommand { ignore_value, ignore_lease, ..PutCommand::new("k".into(), Bytes::new()) };
    let response = put.apply(&mut mvcc, &mut leases, &mut ScheduleIndex::default());
    assert!(matches!(response, CommandResponse::Put { .. }));
    mvcc.view().get(b"k").unwrap()
}

/// KV-36
#[test]
fn a_put_that_keeps_only_the_value_detaches_the_lease() {
    let lease = LeaseId::new(9);
    let shown = |kv: KeyValue| (kv.value().to_vec(), kv.lease_or_zero(), kv.version());
    assert_eq!(shown(put_over_leased_key(true, false)), (b"v".to_vec(), LeaseId::new(0), 2));
    assert_eq!(shown(put_over_leased_key(true, true)), (b"v".to_vec(), lease, 2), "KV-37");
    assert_eq!(shown(put_over_leased_key(false, true)), (Vec::new(), lease, 2), "KV-35");
    assert_eq!(shown(put_over_leased_key(false, false)), (Vec::new(), LeaseId::new(0), 2), "KV-32");
}

/// TXN-18
#[test]
fn skipping_reads_changes_nothing_else() {
    let read = OpCommand::Range(Query::new(KeyRange::all()));
    let put =
        OpCommand::Put(PutCommand { prev: true, ..PutCommand::new("k".into(), Bytes::new()) });
    let future = Query { at: Some(Revision::new(99)), ..Query::new(KeyRange::all()) };
    let refused = TxnCommand {
        success: vec![put.clone(), OpCommand::Range(future)],
        ..TxnCommand::default()
    };
    let txn = TxnCommand { success: vec![read.clone(), put, read], ..TxnCommand::default() };
    let mut here = Mvcc::new();
    let mut there = Mvcc::new();
    let run = |txn: &TxnCommand, mvcc: &mut Mvcc, with_responses| {
        let mut leases = LeaseTable::default();
        let mut detached = Vec::new();
        let mut schedules = ScheduleIndex::default();
        let mut step = ChangeStep::new(mvcc, &mut leases, &mut schedules, &mut detached, 2);
        let mut run = TxnRun::new(txn.clone(), Format::SECOND, with_responses);
        let jobs = &mut JobContext { index: &mut JobIndex::default(), now: 0 };
        match run
            .run(&mut step, jobs, &AttributeTable::default(), &mut StubValues::default())
            .unwrap()
            .unwrap()
        {
            CommandResponse::Txn(response) => Ok(response),
            other => Err(other),
        }
    };
    let [full, bare] =
        [run(&txn, &mut here, true), run(&txn, &mut there, false)].map(Result::unwrap);
    assert_eq!((full.responses.len(), bare.responses.len()), (3, 0));
    assert_eq!((full.revision, full.succeeded), (bare.revision, bare.succeeded));
    assert_eq!(here.pin_history().hash(None).unwrap(), there.pin_history().hash(None).unwrap());
    let refusal = [run(&refused, &mut here, true), run(&refused, &mut there, false)];
    let [here, there] = refusal.map(Result::unwrap_err);
    assert!(matches!(here, CommandResponse::Rejected(_)));
    assert_eq!(here, there);
}
