use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;

use super::*;
use crate::api::Store;
use crate::api::tests::fake::{FakeMode, fake_node, filled_node};

fn value(store: &Store, key: &'static str) -> Option<Vec<u8>> {
    store.get(key).wait().unwrap().kv.map(|kv| kv.value().to_vec())
}

/// Returns how many attempts `body` needs if `meanwhile` runs at the end of the first one.
fn count_attempts(
    store: &Store,
    isolation: Isolation,
    meanwhile: impl Fn(),
    body: impl Fn(&mut Transaction<'_>) -> Result<()>,
) -> u32 {
    let first = Cell::new(true);
    let call = store.transact(|tx| -> Result<_> {
        body(tx)?;
        if first.replace(false) {
            meanwhile();
        }
        Ok(())
    });
    call.isolation(isolation).wait().unwrap().attempts
}

#[test]
fn rec_27_reads_and_writes_are_one_transaction() {
    let (node, store) = filled_node();
    let done = store
        .transact(|tx| -> Result<_> {
            let a = tx.get("a")?.unwrap_or_default();
            tx.put("c", a)?;
            tx.delete("b")?;
            Ok(tx.revision())
        })
        .wait()
        .unwrap();
    assert_eq!((done.value.get(), done.header.revision.get(), done.attempts), (3, 4, 1));
    assert_eq!(node.take_log()[0], "write, 5s, Blocking");
    assert_eq!((value(&store, "c"), value(&store, "b")), (Some(b"1".to_vec()), None));
}

#[test]
fn rec_28_a_body_sees_its_own_writes() {
    let (_, store) = filled_node();
    let call = store.transact(|tx| -> Result<_> {
        tx.put("a", "9")?;
        tx.delete("b")?;
        tx.put("c", "3")?;
        assert_eq!(tx.get("a")?.as_deref(), Some(&b"9"[..]));
        assert_eq!(tx.get("b")?, None);
        assert_eq!(tx.get("z")?, None);
        assert_eq!((tx.mod_revision("a")?.get(), tx.mod_revision("z")?.get()), (2, 0));
        let all = tx.range(..)?;
        let all: Vec<(&[u8], &[u8])> =
            all.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        assert_eq!(all, [(&b"a"[..], &b"9"[..]), (b"c", b"3")]);
        Ok(())
    });
    call.wait().unwrap();
}

#[test]
fn rec_29_a_change_of_a_read_or_written_key_is_a_conflict() {
    let (_, store) = filled_node();
    let level = Isolation::SerializableSnapshot;
    let read = |tx: &mut Transaction<'_>| tx.get("a").and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || drop(store.put(key, "new").wait().unwrap())
    };
    assert_eq!(count_attempts(&store, level, || (), read), 1);
    assert_eq!(count_attempts(&store, level, put("b"), read), 1, "another key");
    assert_eq!(count_attempts(&store, level, put("a"), read), 2, "read");
    assert_eq!(count_attempts(&store, level, put("x"), read), 2, "written");
    let delete = || drop(store.delete("a").wait().unwrap());
    assert_eq!(count_attempts(&store, level, delete, read), 2, "REC-34");
    let delete = || drop(store.delete("x").wait().unwrap());
    assert_eq!(
        count_attempts(&store, level, delete, read),
        2,
        "written, and deleted by another client"
    );
    assert_eq!(count_attempts(&store, level, put("a"), read), 2, "missing when read, then created");
}

/// Also REC-32.
#[test]
fn rec_30_weaker_levels_check_less() {
    let (_, store) = filled_node();
    let read = |tx: &mut Transaction<'_>| tx.get("a").and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || drop(store.put(key, "new").wait().unwrap())
    };
    assert_eq!(count_attempts(&store, Isolation::Serializable, put("x"), read), 1);
    assert_eq!(count_attempts(&store, Isolation::Serializable, put("a"), read), 2);
    assert_eq!(count_attempts(&store, Isolation::ReadCommitted, put("a"), read), 1);
    assert_eq!(count_attempts(&store, Isolation::ReadCommitted, put("x"), read), 1);
}

#[test]
fn rec_31_an_attempt_reads_one_state_at_every_level() {
    let (_, store) = filled_node();
    for isolation in
        [Isolation::SerializableSnapshot, Isolation::Serializable, Isolation::ReadCommitted]
    {
        let attempts = Cell::new(0_u8);
        let call = store.transact(|tx| -> Result<_> {
            let before = store.get("a").wait()?.kv.unwrap();
            attempts.set(attempts.get() + 1);
            let a = tx.get("a")?;
            if attempts.get() == 1 {
                let change =
                    store.txn().then((crate::Op::put("a", "new"), crate::Op::put("b", "new")));
                change.wait()?;
            }
            let (b, all) = (tx.get("b")?, tx.range(..)?);
            assert_eq!(a.as_deref(), Some(before.value()), "REC-35: a retry sees the new state");
            assert_eq!(all, [("a".into(), a.unwrap()), ("b".into(), b.clone().unwrap())]);
            Ok(b.as_deref() == Some(b"new"))
        });
        let done = call.isolation(isolation).wait().unwrap();
        let again = isolation != Isolation::ReadCommitted;
        assert_eq!((done.value, done.attempts), (again, 1 + u32::from(again)), "{isolation:?}");
        store.txn().then((crate::Op::put("a", "1"), crate::Op::put("b", "2"))).wait().unwrap();
    }
}

#[test]
fn any_change_in_a_range_that_was_read_is_a_conflict() {
    let (_, store) = filled_node();
    let level = Isolation::default();
    let read = |tx: &mut Transaction<'_>| tx.range("a".."m").and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || drop(store.put(key, "new").wait().unwrap())
    };
    assert_eq!(count_attempts(&store, level, put("c"), read), 2, "a key was created");
    assert_eq!(count_attempts(&store, level, put("b"), read), 2, "a key was changed");
    let delete = || drop(store.delete("b").wait().unwrap());
    assert_eq!(count_attempts(&store, level, delete, read), 2, "a key was deleted");
    assert_eq!(count_attempts(&store, level, put("m"), read), 1, "after the end of the range");
}

#[test]
fn reads_are_checked_without_writes_and_after_an_error() {
    let (node, store) = filled_node();
    let first = Cell::new(true);
    let read = store.transact(|tx| -> Result<_> {
        let (a, b) = (tx.get("a")?, tx.get("b")?);
        if first.replace(false) {
            store.put("a", "9").wait()?;
        }
        Ok((a, b))
    });
    let done = read.wait().unwrap();
    assert_eq!(done.attempts, 2);
    assert_eq!(done.value.0.as_deref(), Some(&b"9"[..]));
    assert_eq!(node.take_log().last().unwrap(), "log I/O, done: false");
    // REC-33: an error that is based on an old state is not returned.
    let first = Cell::new(true);
    let failing = store.transact(|tx| -> Result<_> {
        tx.put("x", "1")?;
        let a = tx.get("a")?;
        if first.replace(false) {
            store.put("a", "10").wait()?;
        }
        if a.as_deref() == Some(b"9") { Err(Error::invalid("a is 9")) } else { Ok(()) }
    });
    failing.wait().unwrap();
    let failing = store.transact(|tx| -> Result<_> {
        tx.put("y", "1")?;
        Err::<(), _>(Error::invalid("always fails"))
    });
    assert_eq!(failing.wait().unwrap_err().to_string(), "always fails");
    assert_eq!(value(&store, "y"), None, "REC-33");
}

#[test]
fn a_rollback_writes_nothing_and_returns() {
    let (node, store) = filled_node();
    let done = store.transact(|tx| -> Result<_> {
        tx.put("c", "3")?;
        tx.rollback();
        Ok("no")
    });
    assert_eq!(done.wait().unwrap().value, "no");
    assert_eq!(node.take_log()[0], "read, 5s, Blocking");
    assert_eq!(value(&store, "c"), None);
}

#[test]
fn attempts_are_bounded() {
    let (_, store) = filled_node();
    let ran = Cell::new(0);
    let always = store.transact(|tx| -> Result<_> {
        ran.set(ran.get() + 1);
        tx.get("a")?;
        store.put("a", "again").wait()?;
        tx.put("x", "1")
    });
    let error = always.max_attempts(3).wait().unwrap_err();
    assert!(error.is_conflict() && !error.is_unknown() && error.to_string().contains('3'));
    assert_eq!((ran.get(), value(&store, "x")), (3, None));
}

#[test]
fn a_compaction_causes_another_attempt() {
    let (_, store) = filled_node();
    let first = Cell::new(true);
    let read = store.transact(|tx| -> Result<_> {
        if first.replace(false) {
            let now = store.put("a", "9").wait()?.header.revision;
            store.compact(now).wait()?;
        }
        tx.get("a")
    });
    let done = read.wait().unwrap();
    assert_eq!((done.attempts, done.value.as_deref()), (2, Some(&b"9"[..])));
}

#[test]
fn hlp_1_a_scoped_function_reaches_only_its_own_keys() {
    let (_, store) = filled_node();
    let scoped = store.scoped("s/");
    let done = scoped.transact(|tx| -> Result<_> {
        assert_eq!(tx.get("a")?, None);
        assert!(tx.get("").unwrap_err().is_invalid(), "SEL-4");
        tx.put("a", "mine")?;
        tx.range(..)
    });
    assert_eq!(done.wait().unwrap().value, [(Bytes::from("a"), Bytes::from("mine"))]);
    assert_eq!(value(&store, "s/a").as_deref(), Some(&b"mine"[..]));
}

#[test]
fn a_transact_call_can_be_awaited() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let first = Cell::new(true);
    let done = futures_executor::block_on(store.transact(|tx| -> Result<_> {
        tx.get("a")?;
        if first.replace(false) {
            store.put("a", "1").wait()?;
        }
        tx.put("b", "2")
    }));
    assert_eq!(done.unwrap().attempts, 2);
}

/// Creates a call whose function counts in `ran` how often it runs.
fn count_runs(
    store: &Store,
    ran: &Cell<u32>,
) -> Transact<impl FnMut(&mut Transaction<'_>) -> Result<()>, ()> {
    store.transact(move |tx| -> Result<_> {
        ran.set(ran.get() + 1);
        tx.put("n", ran.get().to_string())
    })
}

#[test]
fn a_call_that_is_polled_and_then_waited_for_commits_once() {
    let (node, store) = fake_node(FakeMode::Hold);
    let ran = Cell::new(0);
    let mut call = count_runs(&store, &ran);
    let mut context = Context::from_waker(std::task::Waker::noop());
    assert!(Pin::new(&mut call).poll(&mut context).is_pending());
    node.respond();
    assert_eq!(call.wait().unwrap().attempts, 1);
    assert_eq!(
        (ran.get(), store.get("n").serializable().wait().unwrap().header.revision.get()),
        (1, 2)
    );
}

#[test]
fn a_completed_call_never_starts_again() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let ran = Cell::new(0);
    let mut call = count_runs(&store, &ran);
    let mut context = Context::from_waker(std::task::Waker::noop());
    let mut poll = || Pin::new(&mut call).poll(&mut context);
    while poll().is_pending() {}
    for _ in 0..3 {
        let Poll::Ready(Err(error)) = poll() else { panic!("the request has started again") };
        assert!(error.is_invalid() && error.is_unknown());
    }
    assert_eq!(ran.get(), 1);
}

#[test]
fn a_dropped_call_does_not_run_again() {
    let (node, store) = fake_node(FakeMode::Hold);
    let ran = Cell::new(0);
    let mut call = count_runs(&store, &ran);
    let mut context = Context::from_waker(std::task::Waker::noop());
    assert!(Pin::new(&mut call).poll(&mut context).is_pending());
    drop(call);
    node.respond();
    assert_eq!(ran.get(), 1);
}
