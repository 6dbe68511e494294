use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::api::tests::fake::{FakeMode, fake_node};
use crate::api::{RangeRead, RangeResponse, Store};
use crate::error::ErrorKind;
use crate::mvcc::{Order, SortBy};
use crate::testing::values::rev;

/// Creates a store whose keys have a different order for each property that a read can sort by.
fn filled() -> Store {
    let (_, store) = fake_node(FakeMode::RespondOnLogIo);
    for (key, value) in [("a", "1"), ("b", "z"), ("c", "1")] {
        store.put(key, value).wait().unwrap();
    }
    store.put("a", "2").wait().unwrap();
    for (key, value) in [("d", "k"), ("c", "k"), ("a", "m")] {
        store.put(key, value).wait().unwrap();
    }
    store
}

fn key_letters(response: &RangeResponse) -> String {
    let keys = response.kvs.iter().map(|kv| char::from(*kv.key().first().unwrap()));
    keys.collect()
}

fn read_keys(read: RangeRead) -> String {
    key_letters(&read.wait().unwrap())
}

/// The script `tests/scripts/mvcc/range_options` shows the exact effects of the options.
#[test]
fn each_option_of_a_range_read_takes_effect() {
    let store = filled();
    let all = || store.range(..);
    assert_eq!(read_keys(all()), "abcd");
    assert_eq!(read_keys(all().sort_by(SortBy::Value)), "cdab");
    assert_eq!(read_keys(all().order(Order::Descending)), "dcba");
    assert_eq!(read_keys(all().min_mod_revision(rev(7))), "ac");
    assert_eq!(read_keys(all().max_mod_revision(rev(6))), "bd");
    assert_eq!(read_keys(all().min_create_revision(rev(4))), "cd");
    assert_eq!(read_keys(all().max_create_revision(rev(3))), "ab");
    assert_eq!(read_keys(all().at(rev(5)).max_mod_revision(rev(4))), "bc", "the keys at 5");
    let page = all().limit(2).keys_only().wait().unwrap();
    assert_eq!((key_letters(&page).as_str(), page.more, page.count), ("ab", true, 4));
    assert!(page.kvs.iter().all(|kv| kv.value().is_empty() && kv.version() > 0));
    let count = all().limit(1).count_only().wait().unwrap();
    assert_eq!((count.kvs.len(), count.more, count.count), (0, false, 4));
}

#[test]
fn an_at_least_read_is_local_if_the_revision_is_applied() {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    store.put("a", "1").wait().unwrap();
    node.take_log();
    node.set_mode(FakeMode::Reject(ErrorKind::Unavailable));
    assert!(store.get("a").at_least(rev(2)).wait().unwrap().kv.is_some());
    assert_eq!(store.range(..).at_least(rev(1)).wait().unwrap().count, 1);
    assert_eq!(store.chunks(..).at_least(rev(2)).wait().unwrap().into_iter().count(), 1);
    assert_eq!(node.take_log(), [""; 0]);
    assert_eq!(store.get("a").at_least(rev(3)).wait().unwrap_err().kind(), ErrorKind::Unavailable);
    let error = store.get("a").serializable().at_least(rev(3)).wait().unwrap_err();
    assert_eq!(
        error.kind(),
        ErrorKind::Unavailable,
        "the bound also applies to serializable reads"
    );
    let error = store.get("a").at_least(rev(0)).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "0 is no bound, so the read is linearizable");
}

#[test]
fn an_at_least_read_waits_for_a_pending_revision() {
    let (node, store) = fake_node(FakeMode::Hold);
    let read = |at| store.get("a").at_least(rev(at));
    let mut context = Context::from_waker(Waker::noop());
    let mut waiting = read(2);
    assert!(Pin::new(&mut waiting).poll(&mut context).is_pending());
    node.set_mode(FakeMode::RespondAtOnce);
    store.put("a", "1").wait().unwrap();
    assert!(Pin::new(&mut waiting).poll(&mut context).is_pending());
    node.respond();
    let result = Pin::new(&mut waiting).poll(&mut context);
    assert!(matches!(result, Poll::Ready(Ok(result)) if result.kv.is_some()));
    // The leader confirms that this member has the newest state, so revision 3 does not exist.
    let error = read(3).wait().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::FutureRevision(_)), "{error}");
    node.set_leads_alone(true);
    assert!(
        matches!(read(3).wait().unwrap_err().kind(), ErrorKind::FutureRevision(_)),
        "there is no other member"
    );
    assert!(matches!(
        store.range(..).at_least(rev(3)).wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
    assert!(matches!(
        store.chunks(..).at_least(rev(3)).wait().unwrap_err().kind(),
        ErrorKind::FutureRevision(_)
    ));
}

#[test]
fn a_max_staleness_read_is_local_if_the_state_is_recent_enough() {
    let (node, store) = fake_node(FakeMode::RespondOnLogIo);
    store.put("a", "1").wait().unwrap();
    node.set_mode(FakeMode::Reject(ErrorKind::Unavailable));
    let old = Duration::from_secs(3);
    let recent = Duration::from_secs(2);
    let read = |age| store.get("a").max_staleness(age).wait();
    assert_eq!(
        read(Duration::MAX).unwrap_err().kind(),
        ErrorKind::Unavailable,
        "the age is unknown"
    );
    node.set_staleness(old);
    assert_eq!(read(recent).unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(read(old).unwrap().kv.is_some());
    assert_eq!(store.range(..).max_staleness(old).wait().unwrap().count, 1);
    // If two bounds are set, both must hold.
    let read = |age, least| store.get("a").max_staleness(age).at_least(rev(least)).wait();
    assert!(read(old, 2).unwrap().kv.is_some());
    assert_eq!(read(old, 3).unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(read(recent, 2).unwrap_err().kind(), ErrorKind::Unavailable);
    node.set_leads_alone(true);
    assert!(read(Duration::ZERO, 2).unwrap().kv.is_some(), "there is no newer state");
}
