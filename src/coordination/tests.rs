//! Drops each call of this module after every number of steps, and checks what remains.

mod client;
mod loops;

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::api::tests::fake::stepping::{all_keys, open_session, poll_once, responding_node};
use crate::api::tests::fake::{FakeMode, FakeNode};
use crate::error::{Error, Result};
use crate::{Session, Store};

/// Enough for every call to complete or to wait for another client.
const MAX_STEPS: usize = 14;

const TTL: Duration = Duration::from_secs(10);

type AnyCall = Pin<Box<dyn Future<Output = Result<()>>>>;
type RecipeCall = fn(&Store, &Session) -> AnyCall;

/// Erases the type of a call. Its result, such as a guard, is dropped.
fn any<T>(call: impl Future<Output = Result<T>> + 'static) -> AnyCall {
    Box::pin(async { call.await.map(drop) })
}

/// Polls and responds in turn for `steps` steps, drops the call, and lets the node clean up.
///
/// Returns whether the call had completed.
fn drop_after(node: &FakeNode, steps: usize, mut call: AnyCall) -> bool {
    node.set_mode(FakeMode::Hold);
    let mut has_completed = false;
    for step in 0..steps {
        if step % 2 == 1 {
            node.respond();
        } else if let Some(result) = poll_once(&mut call) {
            result.unwrap();
            has_completed = true;
            break;
        }
    }
    drop(call);
    node.set_mode(FakeMode::RespondAtOnce);
    node.respond();
    node.clean_up();
    has_completed
}

const ACQUISITIONS: [(&str, RecipeCall); 15] = [
    ("acquire", |store, session| any(store.lock("l").acquire().session(session))),
    ("try_acquire", |store, session| any(store.lock("l").try_acquire().session(session))),
    ("read", |store, session| any(store.rw_lock("rw").read().session(session))),
    ("write", |store, session| any(store.rw_lock("rw").write().session(session))),
    ("try_read", |store, session| any(store.rw_lock("rw").try_read().session(session))),
    ("try_write", |store, session| any(store.rw_lock("rw").try_write().session(session))),
    ("permit", |store, session| any(store.semaphore("s", 1).acquire().session(session))),
    ("try permit", |store, session| any(store.semaphore("s", 1).try_acquire().session(session))),
    ("campaign", |store, session| any(store.election("l").campaign("").session(session))),
    ("lead", |store, _| any(store.election("l").lead("", async |_| Ok::<_, Error>(())))),
    ("enter alone", |store, session| any(store.double_barrier("d", 1).enter().session(session))),
    ("enter first", |store, session| any(store.double_barrier("d", 2).enter().session(session))),
    ("private campaign", |store, _| any(store.election("l").campaign(""))),
    ("private enter", |store, _| any(store.double_barrier("d", 2).enter())),
    ("session", |store, _| any(store.session(TTL))),
];

/// Returns all keys except the ready key of a double barrier, which blocks nothing (`REC-38`).
fn blocking_keys(store: &Store) -> Vec<String> {
    all_keys(store).into_iter().filter(|key| key != "#double-barrier/d/ready").collect()
}

/// REC-10
#[test]
fn no_dropped_acquisition_leaves_a_key_or_a_lease() {
    for (name, call) in ACQUISITIONS {
        for (steps, is_held) in (0..MAX_STEPS).flat_map(|steps| [(steps, false), (steps, true)]) {
            let (node, store) = responding_node();
            let session = open_session(&store);
            let other = open_session(&store);
            let lock = store.lock("l");
            let rw_lock = store.rw_lock("rw");
            let permits = store.semaphore("s", 1);
            let held = [
                lock.acquire().session(&other),
                rw_lock.write().session(&other),
                permits.acquire().session(&other),
            ];
            let _leader =
                is_held.then(|| store.election("l").campaign("").session(&other).wait().unwrap());
            let _guards = is_held.then(|| held.map(|call| call.wait().unwrap()));
            let before = all_keys(&store);
            drop_after(&node, steps, call(&store, &session));
            assert_eq!(blocking_keys(&store), before, "{name}, {steps} steps, held: {is_held}");
            let leases = store.leases().wait().unwrap().leases.len();
            assert_eq!(leases - node.take_leases_to_revoke().len(), 2, "{name}, {steps} steps");
        }
    }
}

/// REC-12
#[test]
fn no_dropped_release_leaves_a_key() {
    let releases: [RecipeCall; 3] = [
        |store, session| any(store.lock("l").acquire().session(session).wait().unwrap().release()),
        |store, session| {
            any(store.double_barrier("d", 1).enter().session(session).wait().unwrap().leave())
        },
        |store, session| {
            let leadership = store.election("e").campaign("").session(session).wait().unwrap();
            any(async move { leadership.resign().await })
        },
    ];
    for (number, release) in releases.iter().enumerate() {
        for steps in 0..MAX_STEPS {
            let (node, store) = responding_node();
            let session = open_session(&store);
            drop_after(&node, steps, release(&store, &session));
            assert_eq!(blocking_keys(&store), [""; 0], "release {number}, {steps} steps");
        }
    }
}

/// REC-37: These calls return no guard, so their key stays exactly if they complete.
#[test]
fn a_dropped_call_without_a_guard_holds_nothing() {
    let holds: [RecipeCall; 4] = [
        |store, _| any(store.barrier("b").set()),
        |store, session| any(store.barrier("b").set_with(session)),
        |store, session| any(store.lock("l").acquire_with_lease(session.lease())),
        |store, session| any(store.election("e").campaign_with_lease(session.lease(), "")),
    ];
    for (number, hold) in holds.iter().enumerate() {
        for steps in 0..MAX_STEPS {
            let (node, store) = responding_node();
            let session = open_session(&store);
            let has_completed = drop_after(&node, steps, hold(&store, &session));
            let keys = all_keys(&store).len();
            assert_eq!(keys, usize::from(has_completed), "hold {number}, {steps} steps");
        }
    }
}

/// REC-37
#[test]
fn a_dropped_set_does_not_release_a_barrier_that_another_call_has_found() {
    let (node, store) = responding_node();
    node.set_mode(FakeMode::Hold);
    let [mut dropped, mut repeated] = [(); 2].map(|()| store.barrier("b").set());
    assert!(poll_once(&mut dropped).is_none() && poll_once(&mut repeated).is_none());
    drop(dropped);
    node.set_mode(FakeMode::RespondAtOnce);
    node.respond();
    assert!(!poll_once(&mut repeated).unwrap().unwrap());
    assert_eq!(all_keys(&store), ["#barrier/b/held"]);
}

/// REC-46
#[test]
fn two_dropped_calls_of_one_lease_leave_the_queue() {
    for steps in 1..MAX_STEPS {
        let (node, store) = responding_node();
        let session = open_session(&store);
        let other = open_session(&store);
        let _guard = store.lock("l").acquire().session(&other).wait().unwrap();
        let mut earlier = store.lock("l").acquire_with_lease(session.lease());
        assert!(poll_once(&mut earlier).is_none());
        drop_after(&node, steps, any(store.lock("l").acquire_with_lease(session.lease())));
        drop(earlier);
        assert_eq!(all_keys(&store).len(), 1, "{steps} steps");
    }
}

/// JOB-7
#[test]
fn no_dropped_claim_costs_an_attempt_or_changes_the_position_of_a_job() {
    let claims: [RecipeCall; 2] = [
        |store, session| any(store.queue("q").claim().session(session)),
        |store, session| any(store.queue("q").try_claim().session(session)),
    ];
    for (number, claim) in claims.iter().enumerate() {
        for steps in 0..MAX_STEPS {
            let (node, store) = responding_node();
            let session = open_session(&store);
            let queue = store.queue("q");
            store.txn().then([queue.enqueue("a"), queue.enqueue("b")]).wait().unwrap();
            // A job that was received and then dropped has failed, and waits for its backoff.
            let has_failed = drop_after(&node, steps, claim(&store, &session));
            let job = queue.claim().session(&session).wait().unwrap();
            let expected = if has_failed { ("b", 1) } else { ("a", 1) };
            assert_eq!((job.value_str().unwrap(), job.attempt()), expected, "{number}, {steps}");
        }
    }
}
