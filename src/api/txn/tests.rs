use std::time::Duration;

use super::*;
use crate::api::tests::fake::{FakeMode, FakeResponse, MAX_TXN_OPS, fake_node, filled_node};
use crate::base::ids::LeaseId;
use crate::error::{ErrorKind, WriteOutcome};
use crate::mvcc::KeyRange;
use crate::state_machine::txn::TxnCommandResponse;
use crate::state_machine::{CommandResponse, Rejection};
use crate::testing::values::rev;

/// Returns the value that the get at `index` has read.
fn value(done: &TxnResponse, index: usize) -> &[u8] {
    done.get(index).unwrap().kv.as_ref().unwrap().value()
}

#[test]
fn each_operation_has_a_response() {
    let (_, store) = filled_node();
    let ops = (
        Op::put("c", "3").prev_value(),
        Op::get("a"),
        [Op::get("b"), Op::get("c")],
        vec![Op::range(..)],
        Some(Op::delete("a").prev_values()),
        None::<Op>,
        (),
    );
    let done = store.txn().then(ops).wait().unwrap();
    assert!(done.succeeded());
    assert_eq!(done.header.revision, rev(4), "TXN-13");
    assert_eq!(done.responses.len(), 6);
    let put = done.put(0).unwrap();
    assert_eq!((put.header.revision, &put.prev_kv), (rev(4), &None), "SEL-8");
    assert_eq!([1, 2, 3].map(|index| value(&done, index)), [b"1", b"2", b"3"], "TXN-11");
    let range = done.range(4).unwrap();
    let deleted = done.delete(5).unwrap();
    assert_eq!((range.count, range.kvs.len()), (3, 3));
    assert_eq!((deleted.deleted, deleted.prev_kvs[0].value()), (1, &b"1"[..]));
    assert!(done.get(6).unwrap_err().is_invalid());
    assert_eq!(
        done.get(0).unwrap_err().to_string(),
        "no get at index 0: the transaction has executed the 6 operations of then"
    );
}

/// TXN-20
#[test]
fn an_option_of_another_kind_of_operation_is_refused() {
    let (node, store) = filled_node();
    let refused = |op: Op| {
        let error = store.txn().or_else(op).wait().unwrap_err();
        assert!(error.is_invalid() && node.take_log().is_empty(), "{error}");
        error.to_string()
    };
    assert_eq!(
        refused(Op::get("a").prev_value().limit(1)),
        "the option prev_value is only for a put: remove the option"
    );
    assert!(refused(Op::put("a", "1").at(rev(2))).contains("only for a get or a range"));
    assert!(refused(Op::range(..).prev_values()).contains("only for a delete"));
    assert!(refused(Op::delete("a").keys_only()).contains("only for a range"));
}

/// TXN-20
#[test]
fn repeated_calls_add_operations() {
    let (_, store) = filled_node();
    let txn = |condition| {
        let txn = store.txn().when(condition).then(Op::get("a")).then(Op::get("b"));
        txn.or_else(Op::range(..)).or_else([Op::get("b")]).then(Op::put("c", "3"))
    };
    let done = txn(Compare::exists("a")).wait().unwrap();
    assert_eq!([value(&done, 0), value(&done, 1)], [b"1", b"2"]);
    assert_eq!(done.put(2).unwrap().header.revision, rev(4));
    let done = txn(Compare::absent("a")).wait().unwrap();
    assert_eq!((done.range(0).unwrap().count, value(&done, 1)), (3, &b"2"[..]));
    let inner = Op::txn().then((Op::get("a"), Op::get("b"))).then(Op::get("c"));
    let done = store.txn().then(inner).wait().unwrap();
    assert_eq!(value(done.txn(0).unwrap(), 2), b"3");
}

/// TXN-1
#[test]
fn the_other_branch_is_taken_if_a_condition_fails() {
    let (_, store) = filled_node();
    let true_condition = Compare::value("a").equals("1");
    let false_condition = Compare::mod_revision("b").greater_than(rev(3));
    let txn = |conditions: &[&Compare]| {
        let txn = store.txn().then(Op::put("c", "then")).or_else((Op::get("a"), Op::get("z")));
        conditions.iter().fold(txn, |txn, condition| txn.when((*condition).clone()))
    };
    let done = txn(&[&true_condition, &false_condition]).wait().unwrap();
    assert!(!done.succeeded());
    assert_eq!(done.header.revision, rev(3));
    assert_eq!((value(&done, 0), &done.get(1).unwrap().kv), (&b"1"[..], &None));
    assert!(txn(&[&true_condition]).wait().unwrap().succeeded());
    assert!(txn(&[]).wait().unwrap().succeeded());
}

/// TXN-2
#[test]
fn each_operator_compares_correctly() {
    let (_, store) = filled_node();
    let none = LeaseId::new(0);
    let true_conditions = [
        Compare::version("a").equals(1),
        Compare::version("a").less_than(2),
        Compare::create_revision("a").equals(rev(2)),
        Compare::create_revision("b").not_equals(rev(2)),
        Compare::mod_revision(KeyRange::all()).less_than(rev(4)),
        Compare::value(KeyRange::all()).greater_than("0"),
        Compare::lease("a").equals(none),
        Compare::absent("z"),
        Compare::absent("x".."z"),
        Compare::exists("a"),
    ];
    let false_conditions = [
        Compare::version("a").greater_than(1),
        Compare::create_revision("a").greater_than(rev(2)),
        Compare::mod_revision(KeyRange::all()).less_than(rev(3)),
        Compare::value("a").not_equals("1"),
        Compare::value("z").not_equals("1"),
        Compare::lease("a").not_equals(none),
        Compare::absent("a"),
        Compare::exists("z"),
        Compare::exists("x".."z"),
    ];
    for (conditions, expected) in [(&true_conditions[..], true), (&false_conditions[..], false)] {
        for condition in conditions {
            let done = store.txn().when(condition.clone()).wait().unwrap();
            assert_eq!(done.succeeded(), expected, "{condition:?}");
        }
    }
}

/// TXN-19
#[test]
fn nested_transactions_have_their_own_branches() {
    let (_, store) = filled_node();
    let inner = Op::txn().when(Compare::absent("a")).then(Op::get("b")).or_else(Op::get("a"));
    let outer = store.txn().when(Compare::exists("a")).then((inner, Op::put("c", "3")));
    let done = outer.wait().unwrap();
    let inner = done.txn(0).unwrap();
    assert!(!inner.succeeded());
    assert_eq!(value(inner, 0), b"1");
}

#[test]
fn a_list_can_contain_operations_of_any_kind() {
    let (_, store) = filled_node();
    let inner = Op::txn().then(Op::get("a"));
    let ops: Vec<Op> = vec![
        Op::put("c", "3"),
        store.get("c").into(),
        Op::range("a".."c").keys_only(),
        store.delete("b").into(),
        inner.into(),
    ];
    let responses = store.txn().then(ops).wait().unwrap().responses;
    let [
        OpResponse::Put(_),
        OpResponse::Get(got),
        OpResponse::Range(range),
        OpResponse::Delete(deleted),
        OpResponse::Txn(inner),
    ] = &responses[..]
    else {
        panic!("{responses:?}")
    };
    assert_eq!(got.kv.as_ref().unwrap().value(), b"3");
    assert_eq!((range.count, range.kvs[0].value()), (2, &b""[..]));
    assert_eq!(deleted.deleted, 1);
    assert!(inner.succeeded());
}

/// TXN-16
#[test]
fn a_read_only_transaction_is_submitted_as_a_read() {
    let (node, store) = filled_node();
    let read = || store.txn().when(Compare::exists("a")).then(Op::get("a")).or_else(Op::range(..));
    let done = read().wait().unwrap();
    assert_eq!(value(&done, 0), b"1");
    assert_eq!(node.take_log()[0], "read, 5s, Blocking");
    read().serializable().wait().unwrap();
    assert!(node.take_log().is_empty(), "KV-16");
    assert!(matches!(
        read().at_least(rev(9)).wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
    // A transaction without operations is also linearizable. In etcd it may be stale.
    node.set_mode(FakeMode::RespondAtOnce);
    store.txn().when(Compare::exists("a")).timeout(Duration::from_secs(1)).wait().unwrap();
    let log = node.take_log();
    assert!(log.iter().any(|line| line == "read, 1s, Async"), "{log:?}");
    // A write in one branch makes the transaction a write.
    store.txn().then(Op::get("a")).or_else(Op::delete("a")).wait().unwrap();
    assert_eq!(node.take_log()[0], "write, 5s, Blocking", "TXN-17");
    let stale = store.txn().then(Op::put("a", "1")).serializable().wait().unwrap_err();
    assert!(stale.is_invalid(), "{stale}");
}

#[test]
fn a_read_only_transaction_reports_an_unreadable_revision() {
    let (_, store) = filled_node();
    store.compact(rev(3)).wait().unwrap();
    let at = |revision| store.txn().then((Op::get("b"), Op::get("a").at(rev(revision)))).wait();
    assert!(at(2).unwrap_err().is_compacted(), "TXN-8");
    assert!(matches!(at(4).unwrap_err().kind(), ErrorKind::FutureRevision(_)), "TXN-12");
    assert_eq!(value(&at(3).unwrap(), 1), b"1");
}

/// SEL-9
#[test]
fn an_invalid_transaction_is_rejected_before_it_is_submitted() {
    let (node, store) = filled_node();
    let rejected = |error: Option<crate::Error>| {
        assert!(node.take_log().is_empty());
        error.unwrap()
    };
    let empty = store.txn().when(Compare::absent("")).then(Op::put("a", "1")).wait();
    assert!(rejected(empty.err()).is_invalid(), "SEL-4");
    let empty = store.txn().or_else(Op::get("")).wait();
    assert!(rejected(empty.err()).is_invalid(), "SEL-4, TXN-7");
    let twice = store.txn().or_else((Op::put("a", "1"), Op::delete("a".."c"))).wait();
    assert_eq!(rejected(twice.err()).kind(), ErrorKind::DuplicateKey, "TXN-9, ERR-6");
    let many = store.txn().then(vec![Op::get("a"); MAX_TXN_OPS + 1]).wait();
    assert_eq!(rejected(many.err()).kind(), ErrorKind::TooLarge, "TXN-6, ERR-5");
    let both = store.txn().then(Op::put("a", "1").ignore_value()).wait();
    assert!(rejected(both.err()).is_invalid(), "KV-34");
    let large = store.txn().then(Op::put("a", vec![0; 600])).wait();
    assert_eq!(rejected(large.err()).kind(), ErrorKind::TooLarge, "SEL-10");
}

#[test]
fn a_transaction_that_fails_when_applied_changes_nothing() {
    let (node, store) = filled_node();
    let result = store.txn().then((Op::put("c", "3"), Op::put("z", "").ignore_value())).wait();
    let error = result.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::KeyNotFound);
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "TXN-8, ERR-2: {error}");
    assert_eq!(store.range(..).wait().unwrap().count, 2);
    node.set_response(FakeResponse::Command(CommandResponse::Rejected(Rejection::LeaseNotFound(
        LeaseId::new(5),
    ))));
    let leased = store.txn().then(Op::put("c", "3").lease(LeaseId::new(5))).wait();
    assert_eq!(leased.unwrap_err().kind(), ErrorKind::LeaseNotFound, "KV-31");
    node.set_response(FakeResponse::Command(CommandResponse::Superseded));
    assert_eq!(
        store.txn().then(Op::put("c", "3")).wait().unwrap_err().outcome(),
        WriteOutcome::Unknown
    );
    // A response without the results of the operations is an error.
    let incomplete =
        TxnCommandResponse { revision: rev(3), succeeded: true, responses: Vec::new() };
    node.set_response(FakeResponse::Command(CommandResponse::Txn(incomplete)));
    assert_eq!(
        store.txn().then(Op::put("c", "3")).wait().unwrap_err().outcome(),
        WriteOutcome::Unknown
    );
}

/// HLP-1
#[test]
fn a_scoped_transaction_reaches_only_its_own_keys() {
    let (_, store) = filled_node();
    let scoped = store.scoped("s/");
    scoped.put("a", "mine").wait().unwrap();
    let done = scoped
        .txn()
        .when(Compare::value("a").equals("mine"))
        .when(Compare::absent("b"))
        .then((Op::put("c", "3"), Op::range(..), Op::txn().then(Op::delete("a").prev_values())))
        .wait()
        .unwrap();
    let twice = scoped.txn().then((Op::put("k", "1"), Op::delete("k"))).wait().unwrap_err();
    assert_eq!(twice.to_string(), "the key \"k\" is written twice in one transaction");
    let range = done.range(1).unwrap();
    let inner = done.txn(2).unwrap();
    let keys: Vec<&[u8]> = range.kvs.iter().map(crate::KeyValue::key).collect();
    assert_eq!(keys, [b"a", b"c"]);
    assert_eq!(inner.delete(0).unwrap().prev_kvs[0].key(), b"a");
    let whole = store.range(..).wait().unwrap();
    let keys: Vec<&[u8]> = whole.kvs.iter().map(crate::KeyValue::key).collect();
    assert_eq!(keys, [&b"a"[..], b"b", b"s/c"]);
}

#[test]
fn a_transaction_can_be_awaited_and_sends_one_request() {
    let (node, store) = fake_node(FakeMode::RespondAtOnce);
    let done = futures_executor::block_on(store.txn().then(Op::put("a", "1"))).unwrap();
    assert_eq!(done.header.revision, rev(2));
    assert_eq!(node.take_log(), ["write, 5s, Async"]);
    drop(store.txn().then(Op::put("a", "1")));
    assert!(node.take_log().is_empty());
}
