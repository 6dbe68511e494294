//! Locks on a member whose messages are late or lost, and in a cluster whose writes are slow.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::locks::{Kind, TTL};
use super::roles::{HOSTS, builder, with_defaults};
use quorate::internals::sample;
use quorate::{Config, Error, KeyRange, Op};
use quorate_sim::Faults;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

impl Scenario {
    /// Delays the messages from the Raft leader to `follower`.
    fn delay_messages_to(&self, follower: &str, delay: Duration) {
        let from = self.cluster.position(&self.leader).unwrap();
        let to = self.cluster.position(follower).unwrap();
        self.cluster.shared.world.lock().network.slow(from, to, delay);
    }
}

/// REC-95: The timeouts of the lagging member are below its lag, or above it.
#[test]
fn a_lagging_member_does_not_keep_a_lock_from_the_others() {
    let cases = [(3000, 2000), (3000, 5000), (3000, 20_000), (1500, 5000), (900, 700)];
    for (seed, (lag_ms, timeout_ms)) in
        sample(8, 0..8).flat_map(|seed| cases.map(|case| (seed, case)))
    {
        // The links keep their order. A rejected append would cost the member two further lags.
        let scenario = Scenario::of(builder(seed).faults(Faults::none().delay(MS..MS)));
        let [lagging, healthy] = &scenario.others;
        scenario.delay_messages_to(lagging, MS * lag_ms);
        let request = |name: &str, timeout| {
            let request = scenario.store(name).lock("l").acquire().timeout(timeout);
            scenario.start(async move { request.await.map(drop) })
        };
        let mut late_results = Vec::new();
        let mut results = Vec::new();
        for _ in 0..100 {
            late_results.push(request(lagging, MS * timeout_ms));
            results.push(request(healthy, MS * 300));
            scenario.run(MS * 300);
        }

        // The entries from before the member knew its lag stay until their timeouts.
        let known_from = 20 + usize::try_from(timeout_ms).unwrap() / 500;
        for result in &results[known_from..] {
            let result = result.lock().take().unwrap();
            assert!(result.is_ok(), "{lag_ms} {timeout_ms}: {result:?}");
        }
        let error = late_results[50].lock().take().unwrap().unwrap_err();
        assert!(!error.is_contended() && error.to_string().contains("lags"), "{error}");

        let waiter = request(lagging, Duration::MAX);
        scenario.cluster.heal();
        scenario.run(TTL);
        waiter.lock().take().unwrap().unwrap();
    }
}

/// REC-97: The slow member asks more often than it can hand the lock over.
#[test]
fn a_slow_member_shares_a_lock_with_the_others() {
    for kind in [Kind::Lock, Kind::Writer, Kind::Permit] {
        // The links keep their order. A rejected append would cost the member two further lags.
        let scenario = Scenario::of(builder(7).faults(Faults::none().delay(MS..MS)));
        let [slow, healthy] = &scenario.others;
        scenario.delay_messages_to(slow, MS * 700);
        let request = |name: &str, timeout| {
            let request = kind.acquire(&scenario.store(name), "l").timeout(timeout);
            scenario.start(async move { request.await.is_ok() })
        };
        let mut slow_results = Vec::new();
        let mut results = Vec::new();
        for _ in 0..60 {
            slow_results.push(request(slow, TTL));
            results.push(request(healthy, SECOND));
            scenario.run(MS * 300);
        }
        scenario.run(SECOND);
        assert!(results[20..].iter().all(|result| *result.lock() == Some(true)), "{kind:?}");
        let grants = slow_results.iter().filter(|result| *result.lock() == Some(true)).count();
        assert!(grants >= 15, "{kind:?}: {grants}");
    }
}

/// REC-97: Together, the gaps are longer than the timeout of a request.
#[test]
fn only_its_own_timeout_ends_the_wait_of_a_call_for_a_gap() {
    let scenario = Scenario::of(builder(7));
    scenario.delay_messages_to(&scenario.others[0], MS * 700);
    let store = scenario.store(&scenario.others[0]);
    drop(scenario.wait(store.lock("l").acquire()).unwrap());
    let _first = scenario.start(store.lock("timed").acquire());
    let error = scenario.wait(store.lock("timed").acquire().timeout(SECOND)).unwrap_err();
    assert!(error.to_string().contains("lags"), "{error}");

    let results = [(); 10].map(|()| {
        let store = store.clone();
        scenario.start(async move {
            let lease = store.grant(TTL * 10).await?.id;
            store.lock("l").acquire_with_lease(lease).await?;
            store.revoke(lease).await
        })
    });
    scenario.run(TTL * 3);
    for result in results {
        result.lock().take().unwrap().unwrap();
    }
}

/// REC-97
#[test]
fn a_slow_member_delays_neither_readers_nor_distinct_locks() {
    let scenario = Scenario::of(builder(7));
    scenario.delay_messages_to(&scenario.others[0], MS * 700);
    let store = scenario.store(&scenario.others[0]);
    drop(scenario.wait(store.lock("first").acquire()).unwrap());
    let mut results = Vec::new();
    for number in 0..5 {
        results.push(scenario.start(store.rw_lock("l").read()));
        results.push(scenario.start(store.lock(format!("{number}")).acquire()));
    }
    scenario.run(MS * 700);
    assert!(results.iter().all(|result| matches!(*result.lock(), Some(Ok(_)))));
}

/// REC-95
#[test]
fn a_free_lock_costs_one_round_trip() {
    let scenario = Scenario::of(builder(7));
    scenario.delay_messages_to(&scenario.others[0], MS * 200);
    let lock = scenario.store(&scenario.others[0]).lock("l");
    for timeout in [SECOND, MS * 300, MS * 300] {
        let guard = scenario.wait(lock.acquire().timeout(timeout)).unwrap();
        assert!(scenario.wait(guard.release()).unwrap());
    }
}

/// REC-95: The first request makes its member seem slow to the second one.
#[test]
fn a_caller_that_is_rarely_polled_acquires_its_locks() {
    let scenario = Scenario::of(builder(7));
    let lock = scenario.store(&scenario.others[0]).lock("l");
    for _ in 0..2 {
        let mut request = Box::pin(async { drop(lock.acquire().await.unwrap()) });
        let mut polls = 0;
        while poll_once(&mut request).is_pending() {
            scenario.run(SECOND * 3);
            polls += 1;
            assert!(polls < 10, "the request never enters");
        }
    }
}

/// REC-96
#[test]
fn a_request_enters_once_if_writes_take_longer_than_the_request_timeout() {
    for host in HOSTS {
        let hasty = |config: Config| with_defaults(config).request_timeout(MS * 300);
        let scenario = Scenario::of(builder(7).config(hasty));
        let store = host.store(&scenario);
        for follower in &scenario.others {
            scenario.delay_messages_to(follower, MS * 400);
        }
        let put = || scenario.wait(store.put("k", "").timeout(TTL)).unwrap().header.revision;

        let before = put();
        let timed = scenario.wait(store.lock("timed").acquire().timeout(TTL)).unwrap();
        let attempt = store.lock("tried").try_acquire().ttl(TTL * 2).timeout(TTL);
        let tried = scenario.wait(attempt).unwrap().unwrap();
        let untimed = scenario.wait(store.lock("untimed").acquire().ttl(TTL * 3)).unwrap();
        let hold = store.lock("held").hold(async |guard| Ok::<_, Error>(guard.token()));
        let held = scenario.wait(hold).unwrap().unwrap();
        let tokens = [timed.token(), tried.token(), untimed.token(), held];
        assert_eq!(tokens.map(|token| token.get() - before.get()), [1, 2, 3, 4], "{host:?}");

        let attempts = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&attempts);
        scenario.start(store.queue("q").work(async move |job| {
            noted.lock().push(job.attempt());
            Ok::<_, Error>(())
        }));
        for _ in 0..2 {
            scenario.wait(store.queue("q").enqueue("").timeout(TTL)).unwrap();
            scenario.run(TTL);
        }
        assert_eq!(*attempts.lock(), [1, 1], "{host:?}");
    }
}

/// SEL-12: The listing needs several chunks.
#[test]
fn the_timeout_of_a_listing_applies_to_all_its_chunks() {
    let hasty = |config: Config| with_defaults(config).request_timeout(MS * 300);
    let scenario = Scenario::of(builder(7).config(hasty));
    let client = scenario.client("app", &scenario.leader);
    for number in 0..2 {
        scenario.wait(client.put(format!("k{number}"), vec![0; 550_000]).timeout(TTL)).unwrap();
    }
    scenario.cluster.inject_faults(Faults::none().delay(MS * 200..MS * 201));
    drop(scenario.wait(client.cache(KeyRange::prefix("k")).timeout(TTL * 100)).unwrap());
}

/// REC-6, REC-12, REC-86
#[test]
fn the_writes_of_a_lock_succeed_if_a_snapshot_replaces_their_entries() {
    let short_log =
        |config: Config| with_defaults(config).snapshot_count(3).snapshot_catchup_entries(0);
    let scenario = Scenario::of(builder(7).config(short_log));
    let follower = &scenario.others[0];
    let store = scenario.store(follower);
    let writing = scenario.wait(store.lock("writing").acquire()).unwrap();
    let plain = scenario.wait(store.lock("plain").acquire()).unwrap();

    scenario.cluster.cut(&scenario.leader, follower).unwrap();
    let written = scenario.start(writing.release().then(Op::put("k", "1")));
    let released = scenario.start(plain.release());
    let acquired = scenario.start(store.lock("new").acquire());
    scenario.run(SECOND * 2);
    for _ in 0..20 {
        scenario.wait(scenario.store(&scenario.leader).put("other", vec![0; 1_000])).unwrap();
    }
    scenario.cluster.heal();
    scenario.run(SECOND * 3);
    assert!(scenario.cluster.installed_snapshots(follower) > 0);

    let written = written.lock().take().unwrap().unwrap();
    let kv = scenario.wait(store.get("k")).unwrap().kv.unwrap();
    assert_eq!((written.header.revision, written.responses.len()), (kv.mod_revision(), 1));
    assert!(released.lock().take().unwrap().unwrap());
    assert!(!acquired.lock().take().unwrap().unwrap().is_lost());
}

/// LIN-40: The link to the Raft leader returns shortly before the deadline of the session.
#[test]
fn the_backoff_of_writes_costs_no_session() {
    let ends = (7000..=9400).step_by(200);
    let cases = ends.flat_map(|end_ms| [0, 1, 2, 50].map(|puts| (end_ms, puts)));
    for (end_ms, puts) in sample(3, cases) {
        let scenario = Scenario::of(builder(7));
        let store = scenario.store(&scenario.others[0]);
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        scenario.run(SECOND * 3);
        scenario.cluster.cut(&scenario.others[0], &scenario.leader).unwrap();
        for put in (0..puts).map(|_| store.put("k", "")) {
            scenario.cluster.spawn(async move { drop(put.await) });
        }
        scenario.run(MS * end_ms - SECOND * 3);
        scenario.cluster.heal();
        scenario.run(SECOND * 4);
        assert!(!guard.is_lost(), "the link returned at {end_ms} ms, with {puts} puts");
    }
}
