//! The loop, with a lock as its role. The tests of elections cover errors and losses.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::*;
use crate::api::tests::fake::stepping::{all_keys, notify_and_poll, poll_once, responding_node};
use crate::api::tests::fake::{FakeMode, FakeNode};
use crate::api::{StopCause, StopSignal};
use crate::coordination::LockGuard;
use crate::error::{ErrorKind, Result};
use crate::mvcc::KeyRange;
use crate::state_machine::Command;
use crate::state_machine::txn::DeleteCommand;

const MS: Duration = Duration::from_millis(1);
const GRACE: Duration = Duration::from_secs(2);

fn is_released(store: &Store) -> bool {
    all_keys(store).is_empty() && store.leases().wait().unwrap().leases.is_empty()
}

fn status(handle: &RoleHandle) -> (bool, u64, bool) {
    let RoleStatus { is_held, gains, has_ended, .. } = handle.status();
    (is_held, gains, has_ended)
}

fn advance<F: Future + Unpin>(node: &FakeNode, span: Duration, role: &mut F) -> Option<F::Output> {
    node.advance_clock(span);
    notify_and_poll(node, role)
}

/// REC-44
#[test]
fn the_pause_grows_to_a_bound_and_is_short_again_after_a_success() {
    let (node, store) = responding_node();
    let runs = Cell::new(0);
    let run_time = Cell::new(Duration::ZERO);
    let role = store.lock("l").hold(async |_| {
        runs.set(runs.get() + 1);
        node.advance_clock(run_time.take());
        Err::<(), _>(Error::new(ErrorKind::Timeout, "no majority"))
    });
    let mut role = role.on_failure(OnFailure::Retry);
    assert!(poll_once(&mut role).is_none());
    for (run, pause) in (1..).zip([100, 200, 400, 800, 1600, 3200, 5000, 5000, 100, 200]) {
        assert!(advance(&node, MS * (pause - 1), &mut role).is_none());
        assert_eq!(runs.get(), run);
        run_time.set(if run == 8 { MS * 5000 } else { Duration::ZERO });
        assert!(advance(&node, MS, &mut role).is_none());
        assert_eq!(runs.get(), run + 1);
    }
    role.handle().stop();
    poll_once(&mut role).expect("a stop ends the pause").unwrap();
}

/// REC-60
#[test]
fn work_that_is_asked_to_stop_can_still_write() {
    let (_, store) = responding_node();
    let stop = StopSignal::default();
    let role = store.lock("l").hold(async |guard| -> Result<()> {
        assert!(!guard.is_stopping());
        guard.stopping().await;
        assert!(guard.is_stopping() && !guard.is_lost());
        guard.store().put("saved", "").await?;
        Ok(())
    });
    let mut role = role.until(stop.raised());
    assert!(poll_once(&mut role).is_none());
    stop.raise(StopCause::Stop);
    poll_once(&mut role).unwrap().unwrap();
    assert_eq!(store.delete("saved").wait().unwrap().deleted, 1);
    assert!(is_released(&store));
    assert!(poll_once(&mut role).unwrap().unwrap_err().is_invalid());
}

/// REC-60
#[test]
fn only_a_holder_has_a_grace_period() {
    let (node, store) = responding_node();
    let hold = || store.lock("l").hold(async |_| pending::<Result<()>>().await).grace(GRACE);
    let mut holder = hold();
    let mut waiter = hold();
    assert!(poll_once(&mut holder).is_none() && poll_once(&mut waiter).is_none());
    waiter.handle().stop();
    assert_eq!(poll_once(&mut waiter).unwrap().unwrap(), None);
    holder.handle().stop();
    assert!(poll_once(&mut holder).is_none());
    assert!(advance(&node, GRACE - MS, &mut holder).is_none());
    assert_eq!(all_keys(&store).len(), 1);
    assert_eq!(advance(&node, MS, &mut holder).unwrap().unwrap(), None);
    assert!(is_released(&store));
}

/// REC-60
#[test]
fn a_stop_returns_an_error_of_the_work_only_if_failures_end_the_loop() {
    let (_, store) = responding_node();
    for (on_failure, is_ok) in [(OnFailure::Retry, true), (OnFailure::End, false)] {
        let role = store.lock("l").hold(async |guard| {
            guard.stopping().await;
            Err::<(), _>(Error::new(ErrorKind::Timeout, "an error of the work"))
        });
        let mut role = role.on_failure(on_failure);
        assert!(poll_once(&mut role).is_none());
        role.handle().stop();
        assert_eq!(poll_once(&mut role).unwrap().is_ok(), is_ok);
    }
}

/// REC-60
#[test]
fn a_value_survives_a_stop_but_not_a_resignation() {
    let (node, store) = responding_node();
    for (pause, expected) in [(MS * 99, None), (MS * 100, Some(2))] {
        let runs = Cell::new(0);
        let mut role = store.lock("l").hold(async |guard| -> Result<u32> {
            runs.set(runs.get() + 1);
            guard.stopping().await;
            Ok(runs.get())
        });
        assert!(poll_once(&mut role).is_none());
        role.handle().resign();
        assert!(poll_once(&mut role).is_none());
        assert!(advance(&node, pause, &mut role).is_none());
        role.handle().stop();
        assert_eq!(poll_once(&mut role).unwrap().unwrap(), expected);
    }
}

/// REC-61
#[test]
fn a_host_observes_gains_and_losses_and_resigns() {
    let (node, store) = responding_node();
    let hold = || {
        store.lock("l").hold(async |guard| -> Result<()> {
            guard.stopping().await;
            Ok(())
        })
    };
    let mut first = hold();
    let mut second = hold();
    let handle = first.handle();
    let other = second.handle();
    let mut gained = handle.changed(handle.status());
    assert!(poll_once(&mut gained).is_none());
    assert!(poll_once(&mut first).is_none() && poll_once(&mut second).is_none());
    assert!(poll_once(&mut gained).is_some());
    assert_eq!((status(&handle), status(&other)), ((true, 1, false), (false, 0, false)));

    let held = handle.status();
    other.resign();
    handle.resign();
    assert!(poll_once(&mut first).is_none(), "a resignation does not end the loop");
    assert!(notify_and_poll(&node, &mut second).is_none());
    assert_eq!((status(&handle), status(&other)), ((false, 1, false), (true, 1, false)));
    drop(second);
    assert_eq!(status(&other), (false, 1, true));
    assert!(advance(&node, MS * 100, &mut first).is_none());
    assert_eq!(status(&handle), (true, 2, false));
    assert!(poll_once(&mut handle.changed(held)).is_some(), "a slow observer notices the loss");

    // The loop is not polled, as if its work blocked.
    let mut lost = handle.changed(handle.status());
    assert!(poll_once(&mut lost).is_none());
    node.advance_clock(MS * 10_000);
    assert!(poll_once(&mut lost).is_some());
    assert_eq!(status(&handle), (false, 2, false));
}

/// REC-44
#[test]
fn keeping_or_dropping_the_guard_of_the_work_has_no_effect() {
    let (_, store) = responding_node();
    let mut role = store.lock("l").hold(|_| pending::<Result<()>>());
    assert!(poll_once(&mut role).is_none());
    assert!(role.handle().status().is_held);
    drop(role);
    assert!(is_released(&store));

    let kept: RefCell<Option<LockGuard>> = RefCell::default();
    let keep = async |guard| -> Result<()> {
        kept.replace(Some(guard));
        Ok(())
    };
    store.lock("l").hold(keep).wait().unwrap();
    assert!(is_released(&store));
    assert_eq!(
        kept.take().unwrap().store().put("k", "").wait().unwrap_err().kind(),
        ErrorKind::Lost
    );
}

/// REC-44
#[test]
fn work_that_releases_the_role_is_not_repeated() {
    let (_, store) = responding_node();
    let ends = RefCell::new(0);
    let finish = async |was_held: bool| {
        assert!(was_held && all_keys(&store).is_empty());
        // A second poll lets the loop notice that the key is gone.
        let mut is_first = true;
        let yielded = std::future::poll_fn(|context| {
            context.waker().wake_by_ref();
            if std::mem::take(&mut is_first) { Poll::Pending } else { Poll::Ready(()) }
        });
        yielded.await;
        *ends.borrow_mut() += 1;
        Ok::<_, Error>(())
    };
    let mut lock = store.lock("l").hold(async |guard| finish(guard.release().await?).await);
    let mut lead =
        store.election("l").lead("v", async |leadership| finish(leadership.resign().await?).await);
    (0..9).find_map(|_| poll_once(&mut lock)).unwrap().unwrap();
    (0..9).find_map(|_| poll_once(&mut lead)).unwrap().unwrap();
    assert_eq!(*ends.borrow(), 2);
}

/// REC-92: The work finds out about the loss before its loop, in a write or in its release.
#[test]
fn an_error_after_the_loss_of_the_guard_does_not_end_the_loop() {
    for releases in [false, true] {
        let (node, store) = responding_node();
        let runs = Cell::new(0);
        let mut role = store.lock("l").hold(async |guard| -> Result<u32> {
            runs.set(runs.get() + 1);
            if runs.get() == 1 {
                let range = KeyRange::key(guard.key().clone());
                node.apply_write(&Command::Delete(DeleteCommand { range, prev: false }));
            }
            if releases {
                guard.release().then(store.put("k", "")).await?;
            } else {
                guard.store().put("k", "").await?;
            }
            Ok(runs.get())
        });
        assert!(poll_once(&mut role).is_none(), "releases: {releases}");
        assert_eq!(advance(&node, MS * 100, &mut role).unwrap().unwrap(), Some(2));
    }
}

/// REC-92
#[test]
fn an_error_after_the_release_by_the_work_ends_the_loop() {
    let (_, store) = responding_node();
    let mut role = store.lock("l").hold(async |guard| {
        let fenced = guard.store().clone();
        guard.release().await?;
        fenced.put("k", "").await
    });
    assert_eq!(poll_once(&mut role).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    assert!(is_released(&store));
}

/// REC-92
#[test]
fn a_panic_releases_the_role() {
    let (_, store) = responding_node();
    let mut role = store.lock("l").hold(async |_| -> Result<()> { panic!("a bug of the work") });
    assert!(catch_unwind(AssertUnwindSafe(|| poll_once(&mut role))).is_err());
    assert!(is_released(&store));
    assert_eq!(status(&role.handle()), (false, 1, true));
}

/// REC-62
#[test]
fn a_stall_timeout_has_a_minimum() {
    let (_, store) = responding_node();
    let hold = |timeout| store.lock("l").hold(async |_| Ok(())).stall_timeout(timeout).wait();
    let error: Error = hold(MS * 99).unwrap_err();
    assert!(error.is_invalid() && error.to_string().contains("99ms (minimum 100ms)"), "{error}");
    hold(Duration::MAX).unwrap();
    let hold = store.lock("l").hold(async |_| Ok::<_, Error>(())).progress_timeout(MS * 99);
    assert!(hold.wait().unwrap_err().to_string().contains("the progress timeout is too short"));
}

/// REC-93
#[test]
fn the_status_shows_an_error_while_the_session_is_closing() {
    let (node, store) = responding_node();
    let role = store.lock("l").hold(async |_| {
        node.set_mode(FakeMode::Hold);
        Err::<(), _>(Error::new(ErrorKind::Timeout, "no majority"))
    });
    let mut role = role.on_failure(OnFailure::Retry);
    assert!(poll_once(&mut role).is_none());
    assert_eq!(role.handle().status().obstacle.as_deref(), Some("no majority"));
}
