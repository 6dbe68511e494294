//! `Election::lead`, which campaigns again after every loss.

use std::cell::Cell;

use super::*;
use crate::api::{StopSignal, StopSource};
use crate::coordination::call_session::CallSession;
use crate::coordination::role::OnFailure;
use crate::coordination::wait_queue::WaitQueue;
use crate::error::{Error, ErrorKind, Result};

/// The first pause between two campaigns.
const PAUSE: Duration = Duration::from_millis(100);

fn count_sessions(node: &FakeNode) -> usize {
    node.take_log().iter().filter(|line| line.starts_with("open")).count()
}

/// REC-44
#[test]
fn a_candidate_leads_again_after_every_loss() {
    let (node, store) = responding_node();
    let election = store.election("e");
    let terms = Cell::new(0);
    let token = Cell::new(Revision::default());
    let mut lead = pin!(election.lead("one", async |leadership| {
        terms.set(terms.get() + 1);
        match terms.get() {
            // The first leadership is lost, a request fails in the second, and the third
            // completes.
            1 => pending().await,
            2 => Err(Error::new(ErrorKind::Timeout, "no majority")),
            _ => {
                token.set(leadership.token());
                Ok(())
            }
        }
    }));
    assert!(poll_once(&mut lead).is_none());
    let leader = store.election("e").leader().wait().unwrap().unwrap();
    store.delete(leader.key).wait().unwrap();
    assert!(notify_and_poll(&node, &mut lead).is_none(), "it pauses");
    node.advance_clock(PAUSE);
    assert!(notify_and_poll(&node, &mut lead).is_none(), "it pauses again");
    assert_eq!(count_candidates(&store), 0, "it has resigned");
    node.advance_clock(PAUSE * 2);
    notify_and_poll(&node, &mut lead).unwrap().unwrap();
    assert!(token.get() > leader.token);
    assert_eq!((count_candidates(&store), store.leases().wait().unwrap().leases.len()), (0, 0));
}

#[test]
fn a_leader_can_use_its_own_session() {
    let (_, store) = responding_node();
    let jobs = store.queue("jobs");
    jobs.enqueue("sweep").wait().unwrap();
    let work = |leadership: &Leadership| -> Result<LeaseId> {
        let session = leadership.session();
        jobs.claim().session(session).wait()?.ack().wait()?;
        leadership.resign().wait()?;
        assert!(!session.is_lost(), "resigning does not end the session");
        Ok(session.lease())
    };
    let session = open_session(&store);
    let leadership = store.election("e").campaign("one").session(&session).wait().unwrap();
    assert_eq!(work(&leadership).unwrap(), session.lease());
    drop(leadership);
    assert!(!session.is_lost(), "dropping the leadership does not end the session");
}

/// REC-44, REC-93
#[test]
fn errors_that_occur_at_once_cause_no_busy_loop() {
    let (node, store) = responding_node();
    let election = store.election("e");
    let mut lead = pin!(election.lead("one", async |_| Ok::<_, Error>(())));
    for kind in [ErrorKind::Overloaded, ErrorKind::NoSpace, ErrorKind::Unavailable] {
        node.set_response(FakeResponse::Fail(kind));
        assert!((0..10).all(|_| poll_once(&mut lead).is_none()));
        assert_eq!(count_sessions(&node), 1);
        node.advance_clock(PAUSE * 4);
    }
    node.set_response(FakeResponse::Normal);
    notify_and_poll(&node, &mut lead).unwrap().unwrap();
}

/// REC-70
#[test]
fn an_error_that_cannot_pass_ends_the_candidate() {
    let (node, store) = responding_node();
    let lead = |name: &str| {
        let election = store.election(name.to_owned());
        let ended =
            poll_once(&mut pin!(election.lead("one", async |_| Ok::<_, Error>(())))).unwrap();
        let blocking = election.lead("one", async |_| Ok::<_, Error>(())).wait();
        assert_eq!(ended.as_ref().err().map(Error::kind), blocking.err().map(|error| error.kind()));
        ended
    };
    assert!(lead("").unwrap_err().is_invalid());
    for kind in [ErrorKind::Closed, ErrorKind::Halted] {
        node.set_response(FakeResponse::Fail(kind));
        assert_eq!(lead("e").unwrap_err().kind(), kind);
    }
    node.set_response(FakeResponse::Normal);
    let failed = store
        .election("e")
        .lead("one", async |_| -> Result<()> { Err(Error::invalid("an error of the work")) });
    assert!(failed.on_failure(OnFailure::End).wait().unwrap_err().is_invalid());
    assert_eq!(count_candidates(&store), 0);
}

/// REC-17
#[test]
fn a_priority_displaces_others_only_after_its_delay() {
    let (node, store) = responding_node();
    let session = store.session(PAUSE * 1000).wait().unwrap();
    let queue = WaitQueue::new(&store, &store.election("e").name).unwrap();
    let first = store.election("e");
    let entry = first.first_entry("first".into()).unwrap();
    let win = first.win_tenure(&entry, CallSession::outer(session.session_ref(), None));
    let guard = futures_executor::block_on(win).unwrap();
    // Work that has such a signal must be stopping as soon as it learns that it is outranked.
    guard.entry().set_stop(StopSource::Loop(StopSignal::default()));
    let leader = Leadership::new(guard, queue, 0);
    let mut usual = store.election("e").campaign("usual").session(&session);
    let preferred = store.election("e").priority(1).preempt_delay(PAUSE * 10);
    let mut preferred = preferred.campaign("preferred").session(&session);
    let mut outranked = leader.outranked();
    for (span, is_outranked) in [(Duration::ZERO, false), (PAUSE * 9, false), (PAUSE, true)] {
        node.advance_clock(span);
        assert!(poll_once(&mut usual).is_none() && poll_once(&mut preferred).is_none());
        assert!(notify_and_poll(&node, &mut usual).is_none());
        assert_eq!(notify_and_poll(&node, &mut outranked).is_some(), is_outranked);
        assert_eq!(leader.is_stopping(), is_outranked);
        assert_eq!(count_candidates(&store), 3);
    }
    drop(leader);
    notify_and_poll(&node, &mut preferred).unwrap().unwrap().resign().wait().unwrap();
}

/// REC-17
#[test]
fn a_candidate_that_leads_during_its_delay_keeps_its_priority() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let leader = store.election("e").priority(5).campaign("one").session(&session).wait().unwrap();
    assert!(leader.key().ends_with(b"-w5"));
    let lower = store.election("e").priority(4).preempt_delay(Duration::ZERO);
    let mut lower = lower.campaign("two").session(&session);
    assert!(poll_once(&mut lower).is_none());
    assert!(!leader.outranked().wait_timeout(Duration::ZERO));
}

/// REC-74
#[test]
fn the_work_of_a_leader_is_asked_to_stop_before_its_session_expires() {
    let (node, store) = responding_node();
    let was_lost = Cell::new(None);
    let mut lead = store.election("e").lead("one", async |leadership| -> Result<()> {
        leadership.stopping().await;
        was_lost.set(Some(leadership.is_lost()));
        pending().await
    });
    for (span, expected) in [(Duration::ZERO, None), (PAUSE * 87, None), (PAUSE, Some(false))] {
        node.advance_clock(span);
        assert!(poll_once(&mut lead).is_none());
        assert_eq!(was_lost.get(), expected);
    }
}

/// REC-44: The cluster is unreachable, so the loop must not wait for its resignation.
#[test]
fn the_work_of_a_disconnected_leader_is_dropped_at_the_deadline() {
    let (node, store) = responding_node();
    let witness = Arc::new(());
    let mut lead = store.election("e").lead("one", async |_| -> Result<()> {
        let _witness = Arc::clone(&witness);
        pending().await
    });
    assert!(poll_once(&mut lead).is_none());
    assert_eq!(Arc::strong_count(&witness), 2);
    node.set_mode(FakeMode::Hold);
    node.advance_clock(secs(10));
    assert!(notify_and_poll(&node, &mut lead).is_none());
    assert_eq!(Arc::strong_count(&witness), 1);
}

/// REC-44: Another leader may have worked meanwhile, so the result of the work does not count.
#[test]
fn work_that_returns_after_a_loss_runs_again() {
    let (node, store) = responding_node();
    let terms = Cell::new(0);
    let mut lead = store.election("e").lead("one", async |leadership| -> Result<()> {
        terms.set(terms.get() + 1);
        if terms.get() == 1 {
            store.delete(leadership.key().clone()).await?;
            assert!(leadership.store().put("k", "").await.is_err());
        }
        Ok(())
    });
    assert!(poll_once(&mut lead).is_none());
    node.advance_clock(PAUSE);
    notify_and_poll(&node, &mut lead).unwrap().unwrap();
    assert_eq!((terms.get(), lead.handle().status().errors), (2, 1));
}

/// REC-72
#[test]
fn an_outranked_leader_is_asked_to_stop_and_has_its_grace_period() {
    let (node, store) = responding_node();
    let has_saved = Cell::new(false);
    let lead = store.election("e").lead("one", async |leadership| -> Result<()> {
        leadership.stopping().await;
        leadership.store().put("saved", "").await?;
        has_saved.set(true);
        pending().await
    });
    let mut lead = lead.grace(PAUSE * 30);
    assert!(poll_once(&mut lead).is_none());

    let session = open_session(&store);
    let mut better = store
        .election("e")
        .priority(1)
        .preempt_delay(Duration::ZERO)
        .campaign("better")
        .session(&session);
    assert!(poll_once(&mut better).is_none());
    assert!(notify_and_poll(&node, &mut lead).is_none());
    assert!(has_saved.get());
    for (span, is_elected) in [(PAUSE * 29, false), (PAUSE, true)] {
        node.advance_clock(span);
        assert!(notify_and_poll(&node, &mut lead).is_none());
        assert_eq!(notify_and_poll(&node, &mut better).is_some(), is_elected);
    }
}
