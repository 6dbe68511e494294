//! Tests of recorded responses, and of the export for other checkers.

use super::*;

use quorate::internals::{CompareCondition, CompareOperator, CompareTarget, RevisionBounds};
use quorate::{KeyRange, Order, SortBy};

fn rev(number: u64) -> Revision {
    Revision::new(number)
}

fn failed(outcome: WriteOutcome, error: CallError) -> CallResponse {
    CallResponse::Failed { outcome, error }
}

/// Builds a history by hand. Each event is one nanosecond after the previous one.
#[derive(Default)]
struct HistoryBuilder(History);

impl HistoryBuilder {
    fn begin(&mut self, client: u32, member: u64, op: Operation) -> usize {
        let now = Instant::from_nanos(self.0.events + 1);
        self.0.begin(client, NodeId::new(member), CallStart::default(), now, op)
    }

    fn end(&mut self, index: usize, response: CallResponse) {
        self.0.end(index, Instant::from_nanos(self.0.events + 1), response);
    }

    fn call(&mut self, client: u32, op: Operation, response: CallResponse) {
        let index = self.begin(client, 1, op);
        self.end(index, response);
    }
}

fn put(key: &'static str, value: &'static str) -> PutCommand {
    PutCommand::new(key.into(), value.into())
}

fn get(key: &'static str, at: Option<u64>, serializable: bool) -> Operation {
    Operation::Get { key: key.into(), at: at.map(rev), serializable }
}

fn kv(value: &'static str, modified: u64, version: u64) -> Kv {
    Kv {
        key: "a".into(),
        value: value.into(),
        create: rev(2),
        modified: rev(modified),
        version,
        lease: LeaseId::default(),
    }
}

/// Returns a history with every kind of call, option and response.
fn every_kind() -> History {
    let mut builder = HistoryBuilder::default();
    let first = kv("x", 2, 1);
    let second = kv("y", 3, 2);
    let got = |revision, kv| CallResponse::Get { revision: rev(revision), kv };
    builder.call(
        1,
        Operation::Put(put("a", "x")),
        CallResponse::Put { revision: rev(2), prev: None },
    );
    let lost = builder.begin(2, 1, Operation::Put(put("b", "lost")));
    let replaced = CallResponse::Put { revision: rev(3), prev: Some(first.clone()) };
    builder.call(1, Operation::Put(PutCommand { prev: true, ..put("a", "y") }), replaced);
    builder.call(1, get("a", None, false), got(3, Some(second.clone())));
    builder.call(1, get("a", Some(2), false), got(3, Some(first.clone())));
    builder.call(1, get("a", None, true), got(2, Some(first)));
    builder.end(lost, failed(WriteOutcome::Unknown, CallError::Timeout));
    // After an unknown outcome, the export gives the client a new Jepsen process number.
    builder.call(2, get("none", None, false), got(3, None));

    let delete = |range: KeyRange, prev| Operation::Delete(DeleteCommand { range, prev });
    builder.begin(3, 1, delete(("q".."r").into(), false));
    let overloaded = failed(WriteOutcome::NotApplied, CallError::Overloaded);
    builder.call(3, Operation::Put(put("c", "no")), overloaded);
    let range = |query| Operation::Range { query, serializable: false };
    let kvs = vec![second.clone()];
    let all = CallResponse::Range { revision: rev(3), kvs, more: false, count: 1 };
    builder.call(1, range(Query::new(KeyRange::all())), all);
    let deleted = CallResponse::Deleted { revision: rev(4), deleted: 1, prev: vec![second] };
    builder.call(1, delete(KeyRange::key("a"), true), deleted);

    let compact = Operation::Compact { revision: rev(4) };
    builder.call(1, compact, CallResponse::Compacted { revision: rev(4) });
    let compacted = failed(WriteOutcome::NotApplied, CallError::Compacted(rev(4)));
    builder.call(1, get("a", Some(2), false), compacted);
    let query = Query { limit: 2, count_only: true, ..Query::new(KeyRange::from("a"..)) };
    let count = builder.begin(1, 2, range(query));
    let none = CallResponse::Range { revision: rev(4), kvs: Vec::new(), more: false, count: 0 };
    builder.end(count, none);
    builder.begin(1, 1, Operation::Txn { txn: every_option(), serializable: false });
    builder.0
}

/// Returns a transaction with every condition and every option.
fn every_option() -> TxnCommand {
    let operators = [
        CompareOperator::Equal,
        CompareOperator::NotEqual,
        CompareOperator::Greater,
        CompareOperator::Less,
        CompareOperator::Equal,
    ];
    let targets = [
        CompareTarget::Version(1),
        CompareTarget::CreateRevision(rev(2)),
        CompareTarget::ModRevision(rev(3)),
        CompareTarget::Value("v".into()),
        CompareTarget::Lease(LeaseId::new(7)),
    ];
    let compares = operators.into_iter().zip(targets).map(|(operator, target)| CompareCondition {
        range: KeyRange::prefix("a"),
        operator,
        target,
    });
    let bounds = |min, max| RevisionBounds { min: rev(min), max: rev(max) };
    let query = Query {
        at: Some(rev(5)),
        sort: SortBy::Value,
        order: Order::Descending,
        mod_revision: bounds(1, 2),
        create_revision: bounds(3, 4),
        keys_only: true,
        ..Query::new(KeyRange::all())
    };
    let leased = PutCommand { lease: LeaseId::new(7), ..put("a", "x") };
    let kept = PutCommand { ignore_value: true, ignore_lease: true, ..put("b", "") };
    let nested = TxnCommand { success: vec![OpCommand::Put(kept)], ..TxnCommand::default() };
    TxnCommand {
        compares: compares.collect(),
        success: vec![OpCommand::Range(query), OpCommand::Put(leased)],
        failure: vec![OpCommand::Txn(nested)],
    }
}

/// The expected export of [`every_kind`].
///
/// Any change to this file changes the format that the Knossos and Elle checkers read.
const EDN: &str = include_str!("tests/every_kind.edn");

#[test]
fn a_history_has_the_format_of_jepsen() {
    let text = every_kind().edn();
    for (line, expected) in text.lines().zip(EDN.lines()) {
        assert_eq!(line, expected);
    }
    assert_eq!(text, EDN);
}

#[test]
fn strings_contain_any_byte() {
    let mut builder = HistoryBuilder::default();
    let value = Bytes::from_static(b"\"\\\n\x00\x7f\xc3\xbc ~");
    builder.begin(1, 1, Operation::Put(PutCommand::new("k".into(), value)));
    let text = builder.0.edn();
    assert!(text.contains(r#"[:w "k" "\"\\\u000a\u0000\u007f\u00c3\u00bc ~"]"#), "{text}");
}
