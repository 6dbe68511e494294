use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_core::stream::Stream;
use futures_executor::block_on;

use crate::api::Session;
use crate::api::tests::fake::stepping::{
    notify_and_poll, open_session, poll_once, reserved, responding_node,
};
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse};
use crate::api::{Op, Store, WatchEnd};
use crate::base::ids::{LeaseId, Revision};
use crate::base::time::Instant;
use crate::coordination::{Leadership, Observed, Observer};
use crate::error::ErrorKind;
use crate::mvcc::KeyRange;
use crate::requests::Scheduler;
use crate::state_machine::Command;
use crate::state_machine::txn::DeleteCommand;
use crate::testing::values::secs;

mod run;

fn elect(store: &Store, session: &Session, value: &'static str) -> Leadership {
    store.election("e").campaign(value).session(session).wait().unwrap()
}

fn count_candidates(store: &Store) -> u64 {
    store.range(KeyRange::prefix(reserved("#election/e/"))).serializable().wait().unwrap().count
}

/// Returns what the observer reports now: values, `-` for no leader, and `?` for a gap.
fn observed_values(node: &FakeNode, observer: &mut Observer) -> Vec<String> {
    node.notify_watchers(Instant::default());
    let mut values = Vec::new();
    let mut context = Context::from_waker(Waker::noop());
    while let Poll::Ready(Some(observed)) = Pin::new(&mut *observer).poll_next(&mut context) {
        values.push(match observed.unwrap() {
            Observed::Vacant => "-".to_owned(),
            Observed::Unknown => "?".to_owned(),
            Observed::Elected(leader) => String::from_utf8_lossy(&leader.value).into_owned(),
        });
    }
    values
}

/// REC-17: The candidates of an election wait like the callers of a lock.
#[test]
fn a_candidate_leads_when_all_before_it_have_gone() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let election = store.election("e");
    assert_eq!(election.leader().wait().unwrap(), None, "REC-22");
    assert!(store.election("").leader().wait().unwrap_err().is_invalid());
    let first = elect(&store, &sessions[0], "one");
    let leader = block_on(election.leader()).unwrap().unwrap();
    assert_eq!((leader.token, &leader.value[..]), (first.token(), &b"one"[..]), "REC-16");
    assert_eq!(&leader.key, first.key());
    let kv = store.get(leader.key).wait().unwrap().kv.unwrap();
    assert!(
        kv.key().starts_with(&reserved(&format!("#election/e/{:x}-7-", sessions[0].lease().get())))
    );
    assert_eq!(kv.lease_or_zero(), sessions[0].lease());
    let mut waiting = ["two", "three"].map(|value| election.campaign(value).session(&sessions[1]));
    assert!(waiting.iter_mut().all(|call| poll_once(call).is_none()), "REC-19");
    let [second, mut third] = waiting;
    drop(second);
    assert_eq!(count_candidates(&store), 2, "REC-18");
    assert!(notify_and_poll(&node, &mut third).is_none());
    store.revoke(sessions[0].lease()).wait().unwrap();
    let third = notify_and_poll(&node, &mut third).unwrap().unwrap();
    assert!(first.is_lost() && !third.is_lost() && third.token() > first.token(), "REC-25");
    let other = store.election("ee").campaign("").session(&sessions[1]).timeout(secs(1)).wait();
    assert!(!other.unwrap().is_lost(), "REC-26");
}

/// REC-20
#[test]
fn proclaim_changes_only_the_value() {
    let (_, store) = responding_node();
    let session = open_session(&store);
    let lead = elect(&store, &session, "one");
    let put = lead.proclaim("two").wait().unwrap();
    block_on(lead.proclaim("three")).unwrap();
    let kv = store.get(lead.key().clone()).wait().unwrap().kv.unwrap();
    assert_eq!((kv.value(), kv.create_revision()), (&b"three"[..], lead.token()));
    assert_eq!(
        (kv.lease_or_zero(), kv.mod_revision()),
        (session.lease(), put.header.revision.next())
    );
    // Another client deletes the key and creates it again.
    store.delete(lead.key().clone()).wait().unwrap();
    store.put(lead.key().clone(), "other").wait().unwrap();
    assert_eq!(lead.proclaim("four").wait().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(store.get(lead.key().clone()).wait().unwrap().kv.unwrap().value(), b"other");
}

/// REC-21
#[test]
fn resign_deletes_only_the_leaders_own_key() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let lead = elect(&store, &session, "one");
    let mut lost = lead.lost();
    assert!(poll_once(&mut lost).is_none());
    assert!(lead.resign().wait().unwrap());
    notify_and_poll(&node, &mut lost).unwrap();
    assert!(lead.is_lost() && lead.valid_until() <= node.system_time(node.now()));
    node.take_log();
    assert!(!lead.resign().wait().unwrap());
    assert!(!node.take_log().iter().any(|line| line.starts_with("write")));
    assert_eq!(
        lead.store().txn().then(Op::put("k", "1")).wait().unwrap_err().kind(),
        ErrorKind::Lost
    );

    // A key that another client has created stays.
    let lead = elect(&store, &session, "two");
    store.delete(lead.key().clone()).wait().unwrap();
    store.put(lead.key().clone(), "other").wait().unwrap();
    assert!(!lead.resign().wait().unwrap());
    assert_eq!(count_candidates(&store), 1);
}

/// REC-23
#[test]
fn an_observer_returns_every_change_in_order() {
    let (node, store) = responding_node();
    let sessions = [(); 2].map(|()| open_session(&store));
    let mut observer = store.election("e").observe().wait().unwrap();
    assert_eq!(observed_values(&node, &mut observer), ["-"]);
    let first = elect(&store, &sessions[0], "one");
    let mut second = store.election("e").campaign("two").session(&sessions[1]);
    assert!(poll_once(&mut second).is_none());
    assert_eq!(
        observed_values(&node, &mut observer),
        ["one"],
        "a waiting candidate is not reported"
    );
    first.proclaim("uno").wait().unwrap();
    drop(first);
    let second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    drop(second);
    let third = elect(&store, &sessions[0], "three");
    let late = store.election("e").observe().wait().unwrap();
    drop(third);
    assert_eq!(observed_values(&node, &mut observer), ["uno", "two", "-", "three", "-"]);
    let first = late.into_iter().next().unwrap().unwrap();
    assert!(matches!(first, Observed::Elected(leader) if leader.value == "three"));

    // For each transaction, an observer returns only the leader after the whole transaction.
    let leases = [5, 6, 7].map(LeaseId::new);
    for id in leases {
        store.grant(secs(10)).id(id).wait().unwrap();
    }
    let [five, six, seven] = leases
        .map(|id| move |value| Op::put(reserved(&format!("#election/e/{id}")), value).lease(id));
    store.txn().then((six("b"), five("a"))).wait().unwrap();
    let hand_over =
        (Op::delete(reserved("#election/e/5")), Op::delete(reserved("#election/e/6")), seven("c"));
    store.txn().then(hand_over).wait().unwrap();
    assert_eq!(observed_values(&node, &mut observer), ["a", "c"]);

    node.watch_hub().shut_down();
    let end = observer.next().wait().unwrap();
    assert!(matches!(end, Err(WatchEnd::Closed)));
    assert!(observer.next().wait().is_none());
}

/// REC-23
#[test]
fn a_slow_observer_reports_the_gap() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let mut observer = store.election("e").observe().wait().unwrap();
    assert_eq!(observed_values(&node, &mut observer), ["-"]);
    drop(elect(&store, &session, "one"));
    let lead = elect(&store, &session, "two");
    store.compact(lead.token()).wait().unwrap();
    node.collect_garbage(0);
    assert_eq!(observed_values(&node, &mut observer), ["?", "two"]);
    drop(lead);
    assert_eq!(observed_values(&node, &mut observer), ["-"]);
}

/// REC-16: Keys that are not attached to the lease in their name are not candidates.
#[test]
fn data_in_the_directory_is_no_candidate() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    for key in ["e/last", "e/5", "e/1-2-3", "e/5-7-9-p9"] {
        store.put(key, "data").wait().unwrap();
    }
    let election = store.election("e").etcd_layout();
    assert_eq!(election.leader().wait().unwrap(), None);
    let mut observer = election.observe().wait().unwrap();
    for round in 0..2_u8 {
        let lead = election.campaign("one").session(&session).timeout(secs(1)).wait().unwrap();
        lead.store().txn().then(Op::put("e/last", vec![round])).wait().unwrap();
        assert_eq!(election.leader().wait().unwrap().unwrap().token, lead.token());
        assert!(!lead.outranked().wait_timeout(Duration::ZERO));
    }
    assert_eq!(observed_values(&node, &mut observer), ["-", "one", "-", "one", "-"]);
    // A key with a lease is not a candidate either, if its name does not contain the lease.
    store.put("e/here", "").lease(session.lease()).wait().unwrap();
    assert_eq!(election.leader().wait().unwrap(), None);
}

#[test]
fn an_outranked_leader_is_notified_and_waiting_candidates_move_back() {
    let (node, store) = responding_node();
    let sessions = [(); 3].map(|()| open_session(&store));
    let first = elect(&store, &sessions[0], "one");
    let mut outranked = first.outranked();
    assert!(poll_once(&mut outranked).is_none());
    let mut second = store.election("e").campaign("two").session(&sessions[1]);
    assert!(poll_once(&mut second).is_none());
    node.notify_watchers(Instant::default());
    assert!(poll_once(&mut outranked).is_none(), "the second has the same priority");
    let mut third = store
        .election("e")
        .priority(5)
        .preempt_delay(Duration::ZERO)
        .campaign("three")
        .session(&sessions[2]);
    assert!(poll_once(&mut third).is_none());
    assert!(notify_and_poll(&node, &mut outranked).is_none(), "the second would lead next");

    let before =
        store.range(KeyRange::prefix(reserved("#election/e/"))).wait().unwrap().header.revision;
    node.notify_watchers(Instant::default());
    node.take_log();
    assert!(poll_once(&mut second).is_none());
    assert_eq!(
        (count_candidates(&store), node.revision()),
        (3, before.next()),
        "in one transaction"
    );
    let log = node.take_log();
    assert_eq!(log.iter().filter(|line| line.starts_with("write")).count(), 1, "{log:?}");
    node.notify_watchers(Instant::default());
    assert!(poll_once(&mut third).is_none() && poll_once(&mut second).is_none());
    assert_eq!(node.revision(), before.next(), "it moves only once");
    notify_and_poll(&node, &mut outranked).unwrap();
    assert!(first.outranked().wait_timeout(Duration::ZERO));

    drop(first);
    let third = notify_and_poll(&node, &mut third).unwrap().unwrap();
    node.notify_watchers(Instant::default());
    assert!(poll_once(&mut second).is_none());
    assert!(third.key().ends_with(b"-p5"));
    drop(third);
    let _second = notify_and_poll(&node, &mut second).unwrap().unwrap();
    assert_eq!(count_candidates(&store), 1);
}

/// REC-9: Another client deletes the key of a candidate while the candidate moves to the end of the
/// queue.
#[test]
fn a_candidate_without_its_key_cannot_move_back() {
    let (node, store) = responding_node();
    let sessions = [(); 3].map(|()| open_session(&store));
    let _first = elect(&store, &sessions[0], "one");
    let mut second = store.election("e").campaign("two").session(&sessions[1]);
    assert!(poll_once(&mut second).is_none());
    let all = store.range(KeyRange::prefix(reserved("#election/e/"))).wait().unwrap();
    let prefix = reserved(&format!("#election/e/{:x}-", sessions[1].lease().get()));
    let entry = all.kvs.iter().find(|kv| kv.key().starts_with(&prefix)).unwrap();
    let mut third = store
        .election("e")
        .priority(5)
        .preempt_delay(Duration::ZERO)
        .campaign("three")
        .session(&sessions[2]);
    assert!(poll_once(&mut third).is_none());
    node.set_mode(FakeMode::Hold);
    node.notify_watchers(Instant::default());
    assert!(poll_once(&mut second).is_none(), "it moves to the end of the queue");
    let range = KeyRange::key(entry.key().to_vec());
    node.apply_write(&Command::Delete(DeleteCommand { range, prev: false }));
    node.set_mode(FakeMode::RespondAtOnce);
    node.respond();
    assert_eq!(notify_and_poll(&node, &mut second).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(count_candidates(&store), 2);
}

/// REC-17
#[test]
fn only_a_higher_priority_outranks_a_leader() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let election = |priority| store.election("e").priority(priority).preempt_delay(Duration::ZERO);
    let leadership = election(5).campaign("one").session(&session).wait().unwrap();
    let mut outranked = leadership.outranked();
    for (priority, is_higher) in [(1, false), (5, false), (6, true)] {
        let mut next = election(priority).campaign("two").session(&session);
        assert!(poll_once(&mut next).is_none());
        node.notify_watchers(Instant::default());
        assert_eq!(poll_once(&mut outranked).is_some(), is_higher, "{priority}");
    }
}

/// REC-23: The observer has to read the candidates again, but its node ends before that.
#[test]
fn an_observer_returns_nothing_after_its_end() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let mut observer = store.election("e").observe().wait().unwrap();
    assert_eq!(observed_values(&node, &mut observer), ["-"]);
    drop(elect(&store, &session, "one"));
    let lead = elect(&store, &session, "two");
    store.compact(lead.token()).wait().unwrap();
    node.collect_garbage(0);
    node.notify_watchers(Instant::default());
    node.watch_hub().shut_down();
    let mut context = Context::from_waker(Waker::noop());
    let mut next = || Pin::new(&mut observer).poll_next(&mut context);
    let Poll::Ready(Some(Err(end))) = next() else { panic!("the observer has not ended") };
    assert!(matches!(end, WatchEnd::Closed), "{end:?}");
    assert!(matches!(next(), Poll::Ready(None)));
}

/// HLP-1
#[test]
fn a_scoped_election_is_within_its_prefix() {
    let (node, store) = responding_node();
    let session = open_session(&store);
    let scoped = store.scoped("t/");
    let mut observer = scoped.election("e").observe().wait().unwrap();
    let lead = scoped
        .election("e")
        .priority(2)
        .preempt_delay(Duration::ZERO)
        .campaign("in")
        .session(&session)
        .wait()
        .unwrap();
    assert_eq!(scoped.election("e").leader().wait().unwrap().unwrap().key, lead.key());
    assert_eq!(store.election("e").leader().wait().unwrap(), None);
    assert_eq!(store.election("t/e").leader().wait().unwrap(), None);
    assert_eq!(store.range(KeyRange::prefix("t/")).include_reserved().wait().unwrap().count, 1);
    assert_eq!(observed_values(&node, &mut observer), ["-", "in"]);
    let mut outranked = lead.outranked();
    assert!(poll_once(&mut outranked).is_none(), "its own priority does not count");
}
