use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;

use bytes::Bytes;

use super::*;
use crate::api::Store;
use crate::api::tests::fake::{FakeMode, fake_node, filled_node};
use crate::error::{ErrorKind, WriteOutcome};

fn value(store: &Store, key: &'static str) -> Option<Vec<u8>> {
    store.get(key).wait().unwrap().kv.map(|kv| kv.value().to_vec())
}

/// Returns how many attempts `body` needs if `meanwhile` runs at the end of the first one.
fn count_attempts(
    store: &Store,
    isolation: Isolation,
    meanwhile: impl Fn(),
    body: impl AsyncFn(&mut Transaction) -> Result<()> + Copy,
) -> u32 {
    let first = Cell::new(true);
    let call = store.transact(async |tx| -> Result<_> {
        body(tx).await?;
        if first.replace(false) {
            meanwhile();
        }
        Ok(())
    });
    call.isolation(isolation).wait().unwrap().attempts
}

/// REC-27
#[test]
fn reads_and_writes_are_one_transaction() {
    let (node, store) = filled_node();
    let done = store
        .transact(async |tx| -> Result<_> {
            let a = tx.get("a").await?.unwrap_or_default();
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

/// REC-28: a key that has expired must not return without its lease.
#[test]
fn a_put_that_keeps_the_lease_creates_no_key() {
    let (_, store) = filled_node();
    let missing = store.transact(async |tx| tx.put_keeping_lease("c", "1").await);
    assert_eq!(missing.wait().unwrap_err().kind(), ErrorKind::KeyNotFound);

    let deleted = store.transact(async |tx| -> Result<()> {
        tx.delete("a")?;
        tx.put_keeping_lease("a", "1").await
    });
    assert_eq!(deleted.wait().unwrap_err().kind(), ErrorKind::KeyNotFound);

    for (key, isolation) in
        [("a", Isolation::SerializableSnapshot), ("b", Isolation::ReadCommitted)]
    {
        let deleted_meanwhile = store.transact(async |tx| -> Result<()> {
            tx.put_keeping_lease(key, "1").await?;
            store.delete(key).wait()?;
            Ok(())
        });
        let error = deleted_meanwhile.isolation(isolation).wait().unwrap_err();
        assert_eq!((error.kind(), value(&store, key)), (ErrorKind::KeyNotFound, None));
    }
}

/// REC-28
#[test]
fn a_body_sees_its_own_writes() {
    let (_, store) = filled_node();
    let call = store.transact(async |tx| -> Result<_> {
        tx.put("a", "9")?;
        tx.delete("b")?;
        tx.put("c", "3")?;
        assert_eq!(tx.get("a").await?.as_deref(), Some(&b"9"[..]));
        assert_eq!(tx.get("b").await?, None);
        assert_eq!(tx.get("z").await?, None);
        assert_eq!((tx.mod_revision("a").await?.get(), tx.mod_revision("z").await?.get()), (2, 0));
        let all = tx.range(..).await?;
        let all: Vec<(&[u8], &[u8])> =
            all.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        assert_eq!(all, [(&b"a"[..], &b"9"[..]), (b"c", b"3")]);
        Ok(())
    });
    call.wait().unwrap();
}

/// REC-29
#[test]
fn a_change_of_a_read_or_written_key_is_a_conflict() {
    let (_, store) = filled_node();
    let level = Isolation::SerializableSnapshot;
    let read = async |tx: &mut Transaction| tx.get("a").await.and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || {
            store.put(key, "new").wait().unwrap();
        }
    };
    assert_eq!(count_attempts(&store, level, || (), read), 1);
    assert_eq!(count_attempts(&store, level, put("b"), read), 1, "another key");
    assert_eq!(count_attempts(&store, level, put("a"), read), 2, "read");
    assert_eq!(count_attempts(&store, level, put("x"), read), 2, "written");
    let delete = || {
        store.delete("a").wait().unwrap();
    };
    assert_eq!(count_attempts(&store, level, delete, read), 2, "REC-34");
    let delete = || {
        store.delete("x").wait().unwrap();
    };
    assert_eq!(
        count_attempts(&store, level, delete, read),
        2,
        "written, and deleted by another client"
    );
    assert_eq!(count_attempts(&store, level, put("a"), read), 2, "missing when read, then created");
}

/// REC-30, REC-32
#[test]
fn weaker_levels_check_less() {
    let (_, store) = filled_node();
    let read = async |tx: &mut Transaction| tx.get("a").await.and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || {
            store.put(key, "new").wait().unwrap();
        }
    };
    assert_eq!(count_attempts(&store, Isolation::Serializable, put("x"), read), 1);
    assert_eq!(count_attempts(&store, Isolation::Serializable, put("a"), read), 2);
    assert_eq!(count_attempts(&store, Isolation::ReadCommitted, put("a"), read), 1);
    assert_eq!(count_attempts(&store, Isolation::ReadCommitted, put("x"), read), 1);
}

/// REC-31
#[test]
fn an_attempt_reads_one_state_at_every_level() {
    let (_, store) = filled_node();
    for isolation in
        [Isolation::SerializableSnapshot, Isolation::Serializable, Isolation::ReadCommitted]
    {
        let attempts = Cell::new(0_u8);
        let call = store.transact(async |tx| -> Result<_> {
            let before = store.get("a").wait()?.kv.unwrap();
            attempts.set(attempts.get() + 1);
            let a = tx.get("a").await?;
            if attempts.get() == 1 {
                let change =
                    store.txn().then((crate::Op::put("a", "new"), crate::Op::put("b", "new")));
                change.wait()?;
            }
            let b = tx.get("b").await?;
            let all = tx.range(..).await?;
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
    let read = async |tx: &mut Transaction| tx.range("a".."m").await.and_then(|_| tx.put("x", "1"));
    let put = |key: &'static str| {
        let store = store.clone();
        move || {
            store.put(key, "new").wait().unwrap();
        }
    };
    assert_eq!(count_attempts(&store, level, put("c"), read), 2, "a key was created");
    assert_eq!(count_attempts(&store, level, put("b"), read), 2, "a key was changed");
    let delete = || {
        store.delete("b").wait().unwrap();
    };
    assert_eq!(count_attempts(&store, level, delete, read), 2, "a key was deleted");
    assert_eq!(count_attempts(&store, level, put("m"), read), 1, "after the end of the range");
}

#[test]
fn reads_are_checked_without_writes_and_after_an_error() {
    let (node, store) = filled_node();
    let first = Cell::new(true);
    let read = store.transact(async |tx| -> Result<_> {
        let a = tx.get("a").await?;
        let b = tx.get("b").await?;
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
    let failing = store.transact(async |tx| -> Result<_> {
        tx.put("x", "1")?;
        let a = tx.get("a").await?;
        if first.replace(false) {
            store.put("a", "10").wait()?;
        }
        if a.as_deref() == Some(b"9") { Err(Error::invalid("a is 9")) } else { Ok(()) }
    });
    failing.wait().unwrap();
    let failing = store.transact(async |tx| -> Result<_> {
        tx.put("y", "1")?;
        Err::<(), _>(Error::invalid("always fails"))
    });
    assert_eq!(failing.wait().unwrap_err().to_string(), "always fails");
    assert_eq!(value(&store, "y"), None, "REC-33");
}

#[test]
fn a_rollback_writes_nothing_and_returns() {
    let (node, store) = filled_node();
    let done = store.transact(async |tx| -> Result<_> {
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
    let always = store.transact(async |tx| -> Result<_> {
        ran.set(ran.get() + 1);
        tx.get("a").await?;
        store.put("a", "again").wait()?;
        tx.put("x", "1")
    });
    let error = always.max_attempts(3).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.outcome() == WriteOutcome::NotApplied && error.to_string().contains('3'));
    assert_eq!((ran.get(), value(&store, "x")), (3, None));
}

#[test]
fn a_compaction_causes_another_attempt() {
    let (_, store) = filled_node();
    let first = Cell::new(true);
    let read = store.transact(async |tx| -> Result<_> {
        if first.replace(false) {
            let now = store.put("a", "9").wait()?.header.revision;
            store.compact(now).wait()?;
        }
        tx.get("a").await
    });
    let done = read.wait().unwrap();
    assert_eq!((done.attempts, done.value.as_deref()), (2, Some(&b"9"[..])));
}

#[test]
fn an_ignored_compaction_causes_another_attempt() {
    let (_, store) = filled_node();
    let first = Cell::new(true);
    let copy = store.transact(async |tx| {
        if first.replace(false) {
            let now = store.put("b", "9").wait()?.header.revision;
            store.compact(now).wait()?;
        }
        let a = tx.get("a").await.ok().flatten();
        tx.put("c", a.unwrap_or_default())
    });
    assert_eq!(copy.isolation(Isolation::ReadCommitted).wait().unwrap().attempts, 2);
    assert_eq!(value(&store, "c").as_deref(), Some(&b"1"[..]));
}

/// REC-33
#[test]
fn a_failed_read_fails_the_call_even_if_the_function_ignores_it() {
    let (_, store) = filled_node();
    let restricted = store.restricted(crate::Access::none().read_write(crate::KeyRange::key("c")));
    for is_range in [false, true] {
        let copy = restricted.transact(async |tx| {
            let exists = if is_range {
                tx.range("a".."b").await.is_ok_and(|kvs| !kvs.is_empty())
            } else {
                tx.get("a").await.is_ok_and(|value| value.is_some())
            };
            tx.put("c", exists.to_string())
        });
        assert_eq!(copy.wait().unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    assert_eq!(value(&store, "c"), None);
}

/// The compiler rejects all of these if the bound of the function is `AsyncFnMut`.
#[test]
fn a_function_that_borrows_or_consumes_variables_can_be_spawned() {
    fn spawn<T>(task: impl Future<Output = Result<T>> + Send + 'static) -> T {
        futures_executor::block_on(task).unwrap()
    }
    async fn copy(store: &Store, from: &str, to: &str) -> Result<TransactResponse<()>> {
        let call = store.transact(async |tx| {
            let value = tx.get(from.to_owned()).await?;
            tx.put(to.to_owned(), value.unwrap_or_default())
        });
        call.await
    }
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let key = "a".to_owned();
    let handle = store.clone();
    spawn(store.transact(async move |tx| tx.put(key, "1")));
    spawn(async move { copy(&handle, "a", "b").await });
    assert_eq!(value(&store, "b").as_deref(), Some(&b"1"[..]));
}

/// HLP-1
#[test]
fn a_scoped_function_reaches_only_its_own_keys() {
    let (_, store) = filled_node();
    let scoped = store.scoped("s/");
    let done = scoped.transact(async |tx| -> Result<_> {
        assert_eq!(tx.get("a").await?, None);
        assert!(tx.get("").await.unwrap_err().is_invalid(), "SEL-4");
        tx.put("a", "mine")?;
        tx.range(..).await
    });
    assert_eq!(done.wait().unwrap().value, [(Bytes::from("a"), Bytes::from("mine"))]);
    assert_eq!(value(&store, "s/a").as_deref(), Some(&b"mine"[..]));
}

#[test]
fn a_transact_call_can_be_awaited() {
    let (_, store) = fake_node(FakeMode::RespondAtOnce);
    let first = Cell::new(true);
    let done = futures_executor::block_on(store.transact(async |tx| -> Result<_> {
        tx.get("a").await?;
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
) -> Transact<impl Future<Output = Result<TransactResponse<()>>>> {
    store.transact(async move |tx| -> Result<_> {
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
        assert!(error.is_invalid() && error.outcome() == WriteOutcome::Unknown);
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
