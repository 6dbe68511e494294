//! The calls of a leader, while a burst of other calls overloads its node or its client.

use std::time::Duration;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::roles::{HOSTS, Host, builder};
use quorate::kv::Put;
use quorate::{ErrorKind, Store};

const SECOND: Duration = Duration::from_secs(1);
const MAX_PENDING_REQUESTS: usize = 256;

/// The handles through which the burst comes.
#[derive(Clone, Copy, Debug)]
enum Burst {
    Plain,
    Shares,
    LargeValues,
    OtherLeader,
}

fn new_scenario() -> Scenario {
    Scenario::of(builder(7).config(|config| {
        config.max_pending_requests(MAX_PENDING_REQUESTS).max_pending_bytes(2 << 20)
    }))
}

/// Submits puts until `store` has no room for any of them. No time passes, so none completes.
fn overload(store: &Store, value_bytes: usize) -> Vec<Put> {
    let mut pending = Vec::new();
    loop {
        let mut put = store.put("burst", vec![0; value_bytes]);
        if let std::task::Poll::Ready(result) = poll_once(&mut put) {
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Overloaded);
            return pending;
        }
        pending.push(put);
    }
}

/// SEL-27
#[test]
fn a_burst_leaves_room_for_the_calls_of_a_leader() {
    for host in HOSTS {
        for burst in [Burst::Plain, Burst::Shares, Burst::LargeValues, Burst::OtherLeader] {
            let scenario = new_scenario();
            let store = host.store(&scenario);
            let leader = scenario.wait(store.election("e").campaign("")).unwrap();
            let other = scenario.wait(store.election("other").campaign("")).unwrap();
            let pending = match burst {
                Burst::Plain => vec![overload(&store, 0)],
                Burst::Shares => {
                    Vec::from_iter(["a", "b", "c"].map(|name| overload(&store.with_share(name), 0)))
                }
                Burst::LargeValues => vec![overload(&store, 500_000), overload(&store, 3_000)],
                Burst::OtherLeader => vec![overload(other.store(), 0)],
            };

            let fenced = leader.store().clone();
            let mut put = fenced.put("last-run", vec![0; 10_000]).timeout(SECOND * 60);
            let mut get = fenced.get("last-run").timeout(SECOND * 60);
            let case = format!("{burst:?} on {host:?}");
            assert!(poll_once(&mut put).is_pending(), "{case}");
            assert!(!matches!(poll_once(&mut get), std::task::Poll::Ready(Err(_))), "{case}");
            drop(pending);
            scenario.wait(put).expect(&case);
        }
    }
}

/// SEL-42
#[test]
fn a_burst_leaves_room_for_the_locks_of_a_client() {
    let scenario = new_scenario();
    let store = Host::Client.store(&scenario);
    let pending = overload(&store, 0);
    let mut acquire = store.lock("l").acquire();
    assert!((0..3).all(|_| poll_once(&mut acquire).is_pending()));
    drop(pending);
    assert!(!scenario.wait(acquire).unwrap().is_lost());
}

/// SEL-27: These calls consist of several requests, and some of them are not fenced.
#[test]
fn a_lasting_overload_fails_no_call_of_a_guard() {
    for host in HOSTS {
        let scenario = new_scenario();
        let store = host.store(&scenario);
        scenario.wait(store.queue("q").enqueue("")).unwrap();
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        let job = scenario.wait(store.queue("q").claim()).unwrap();
        // The reads must outlast the way of a client's request to its member.
        for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))) {
            scenario.cluster.shared.world.lock().network.slow(from, to, SECOND / 20);
        }
        let _reads = occupy(&scenario);

        let is_member = !matches!(host, Host::Client);
        let calls = async move {
            guard.store().put("k", "").await?;
            // A member cannot tell the reads of a client's guard from its other reads.
            if is_member {
                guard.store().transact(async |tx| tx.get("k").await.map(drop)).await?;
                guard.store().lock("inner").acquire().await?.release().await?;
            }
            job.ack().await?;
            guard.release().await
        };
        assert!(scenario.wait(calls).unwrap(), "{host:?}");
    }
}

/// Fills the mailbox of every member with reads that wait for a revision far in the future.
fn occupy(scenario: &Scenario) -> Vec<quorate::kv::Get> {
    let mut pending = Vec::new();
    for name in scenario.cluster.names() {
        let store = scenario.store(&name);
        for _ in 0..MAX_PENDING_REQUESTS {
            let mut get = store.get("k").at_least(quorate::Revision::new(1 << 40));
            if poll_once(&mut get).is_pending() {
                pending.push(get);
            }
        }
        assert_eq!(scenario.wait(store.put("k", "")).unwrap_err().kind(), ErrorKind::Overloaded);
    }
    pending
}

/// SEL-11, SEL-27
#[test]
fn the_reserve_of_guards_is_bounded_and_leaves_room_for_leaders_and_releases() {
    let scenario = new_scenario();
    let store = Host::Follower.store(&scenario);
    let acquire = |number: usize| scenario.wait(store.lock(number.to_string()).acquire()).unwrap();
    let guards = Vec::from_iter((0..8).map(acquire));
    let session = scenario.wait(store.session(SECOND * 10)).unwrap();
    let leader = scenario.wait(store.election("e").campaign("")).unwrap();
    let _plain = overload(&store, 0);
    let fenced = Vec::from_iter(guards.iter().map(|guard| overload(guard.store(), 0)));
    assert_eq!(Vec::from_iter(fenced.iter().map(Vec::len)), [8, 4, 2, 1, 1, 0, 0, 0]);
    assert!(poll_once(&mut leader.store().put("k", "")).is_pending());
    let mut close = session.close();
    assert!(poll_once(&mut close).is_pending());
}
