//! Locks and elections on leases that the caller renews itself.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use quorate::{ErrorKind, KeyRange, LeaseId, Store};

use super::cluster::{TIMEOUT, value};
use super::via::{Via, test_both};

test_both! {
    leases_and_sessions_wait_in_one_queue,
    a_repeated_campaign_replaces_the_value,
    a_waiter_leaves_or_loses_its_key,
}

const TTL: Duration = Duration::from_secs(600);

fn grant(store: &Store, id: u64) -> LeaseId {
    store.grant(TTL).id(LeaseId::new(id)).wait().unwrap().id
}

/// Waits until a key exists, or until it does not.
fn wait_for_key(store: &Store, key: &str, exists: bool) {
    let mut watcher = store.watch(key).start().unwrap();
    while value(store, key).is_some() != exists {
        watcher.next_timeout(TIMEOUT).unwrap().expect("the key has not changed in time");
    }
}

/// REC-45
fn leases_and_sessions_wait_in_one_queue(via: Via) {
    let (_cluster, stores) = via.open(3);
    let [a, b] = [0, 1].map(|member| stores[member].scoped("tenant/"));
    let session = a.session(TTL).wait().unwrap();
    let lease = grant(&b, 0xab);
    let guard = a.lock("l").etcd_layout().acquire().session(&session).wait().unwrap();
    let held = thread::scope(|scope| {
        let waiter = scope
            .spawn(|| b.lock("l").etcd_layout().acquire_with_lease(lease).timeout(TIMEOUT).wait());
        wait_for_key(&a, "l/ab", true);
        let before_release = a.put("data", "1").wait().unwrap().header.revision;
        guard.release().wait().unwrap();
        let held = waiter.join().unwrap().unwrap();
        assert!(held.header.revision > before_release);
        held
    });
    assert_eq!(held.key, "l/ab");
    assert!(a.lock("l").etcd_layout().try_acquire().session(&session).wait().unwrap().is_none());
    let again = a.lock("l").etcd_layout().acquire_with_lease(lease).wait().unwrap();
    assert_eq!(again.create_revision, held.create_revision);
    b.delete(held.key).wait().unwrap();
    assert!(a.lock("l").etcd_layout().try_acquire().session(&session).wait().unwrap().is_some());
}

/// REC-45
fn a_repeated_campaign_replaces_the_value(via: Via) {
    let (_cluster, store) = via.open_single();
    let election = store.election("e");
    let lease = grant(&store, 1);
    let [first, same, other] =
        ["a", "a", "b"].map(|value| election.campaign_with_lease(lease, value).wait().unwrap());
    assert_eq!(first.create_revision, same.create_revision);
    let leader = election.leader().wait().unwrap().unwrap();
    assert_eq!((leader.token, leader.value), (first.create_revision, "b".into()));
    assert_eq!((other.key, other.create_revision), (leader.key, leader.token));
    let fails = |id| election.campaign_with_lease(LeaseId::new(id), "").wait().unwrap_err();
    assert!(fails(2).kind() == ErrorKind::LeaseNotFound && fails(0).is_invalid());
}

/// REC-46
fn a_waiter_leaves_or_loses_its_key(via: Via) {
    let (_cluster, store) = via.open_single();
    let lock = store.lock("l").etcd_layout();
    let [holder, waiter] = [1, 2].map(|id| grant(&store, id));
    lock.acquire_with_lease(holder).wait().unwrap();

    // Dropped before and after the call has seen the response to its write.
    for polls in 1..=2 {
        let mut call = lock.acquire_with_lease(waiter);
        for _ in 0..polls {
            assert!(Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())).is_pending());
            wait_for_key(&store, "l/2", true);
        }
        drop(call);
        wait_for_key(&store, "l/2", false);
    }

    thread::scope(|scope| {
        let waiting = scope.spawn(|| lock.acquire_with_lease(waiter).timeout(TIMEOUT).wait());
        wait_for_key(&store, "l/2", true);
        store.revoke(waiter).wait().unwrap();
        assert_eq!(waiting.join().unwrap().unwrap_err().kind(), ErrorKind::Lost);
    });

    // An older key of this name must not overtake the holder.
    store.put("l/3", "data").wait().unwrap();
    assert_eq!(
        lock.acquire_with_lease(grant(&store, 3)).wait().unwrap_err().kind(),
        ErrorKind::Lost
    );
    assert_eq!(store.range(KeyRange::prefix("l/")).wait().unwrap().count, 2);
}
