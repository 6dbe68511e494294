//! Many calls of `update` on one key, which commit in chains.

use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::{COUNTING, Counting, Guarding, MS, SECOND, TURN, clients, in_zones, members};
use crate::scenarios::Scenario;
use crate::scenarios::dropped_calls::poll_once;
use crate::scenarios::roles::{HOSTS, Host, builder, with_defaults};
use quorate::internals::{Command, CompareTarget, decode_proposal};
use quorate::txn::TransactResponse;
use quorate::{Access, Error, ErrorKind, KeyRange, Result, Store, WriteOutcome};

const UPDATING: Counting = Counting { guarding: Guarding::Update, duration: TURN, ..COUNTING };

type BoxedError = Box<dyn std::error::Error + Send + Sync>;
type Updated = Result<TransactResponse<Option<u64>>>;
type Update = BoxFuture<'static, Updated>;

/// Returns a cluster in zones in which `k` is 0, and a store of `host` that has seen the key.
fn with_counter(host: Host) -> (Scenario, Store) {
    let scenario = in_zones(builder(7));
    let store = host.store(&scenario);
    scenario.wait(store.put("k", "0")).unwrap();
    scenario.run(MS * 10);
    (scenario, store)
}

fn add(store: &Store, amount: u64) -> Update {
    store.typed::<u64>().update("k", move |count| *count += amount).boxed()
}

fn refuse(text: impl Into<BoxedError>) -> Result<(), BoxedError> {
    Err(text.into())
}

fn stored(scenario: &Scenario) -> u64 {
    scenario.wait(scenario.store(&scenario.leader).typed().get("k")).unwrap().unwrap().value
}

/// Runs a first update that adds 1, and behind it `calls`, which therefore form one round.
fn in_one_round(scenario: &Scenario, store: &Store, calls: Vec<Update>) -> Vec<Updated> {
    let first = add(store, 1);
    let mut results = scenario.wait(join_all([first].into_iter().chain(calls)));
    assert_eq!(results.remove(0).unwrap().attempts, 1);
    results
}

/// Returns the value and the attempts of each call, or the kind of its error.
fn outcomes(results: &[Updated]) -> Vec<Result<(u64, u32), ErrorKind>> {
    let outcome = |done: &TransactResponse<Option<u64>>| (done.value.unwrap(), done.attempts);
    results.iter().map(|result| result.as_ref().map(outcome).map_err(Error::kind)).collect()
}

/// Polls `calls` by hand until they have submitted their entries in one round.
///
/// The round runs on the value 1. No entry has arrived at the Raft leader yet.
fn submit_round(scenario: &Scenario, store: &Store, calls: &mut [Update]) {
    let mut first = add(store, 1);
    let mut is_done = false;
    while !is_done {
        is_done = poll_once(&mut first).is_ready();
        assert!(calls.iter_mut().all(|call| poll_once(call).is_pending()));
        if !is_done {
            scenario.run(MS / 4);
        }
    }
}

fn timed<F>(scenario: &Scenario, call: F) -> (F::Output, Duration)
where
    F: IntoFuture<IntoFuture: Send + 'static, Output: Send> + Send + 'static,
{
    let began = scenario.cluster.clock().now();
    let result = scenario.wait(call);
    (result, scenario.cluster.clock().now() - began)
}

/// HLP-35
#[test]
fn a_busy_record_takes_thousands_of_updates_a_second() {
    type Stores = fn(&Scenario) -> Vec<Store>;
    let cases: [(&str, Stores, u64, u32); 3] = [
        ("a follower", |scenario| vec![scenario.store(&scenario.others[0])], 8_000, 30),
        ("members", members, 3_000, 60),
        ("clients", |scenario| clients(scenario, 3), 3_000, 60),
    ];
    for (name, stores, least, slowest) in cases {
        let (scenario, _) = with_counter(Host::RaftLeader);
        let counted =
            Counting { duration: SECOND / 2, ..UPDATING }.run(&scenario, &stores(&scenario));
        let is_fast = counted.throughput() * 2 >= least && counted.slowest <= MS * slowest;
        let is_cheap = counted.entries * 10 <= counted.commits * 12;
        assert!(is_fast && is_cheap && counted.failures == 0, "{name}: {counted:?}");
        counted.assert_fair(UPDATING.callers);
        assert_eq!(stored(&scenario), counted.commits);
    }
}

/// HLP-35
#[test]
fn one_caller_and_single_callers_in_each_process_are_as_fast_as_with_transact() {
    for (callers, is_client) in [(1, false), (1, true), (3, false), (3, true)] {
        let [updated, transacted] = [Guarding::Update, Guarding::Transact].map(|guarding| {
            let (scenario, _) = with_counter(Host::RaftLeader);
            let stores = if is_client { clients(&scenario, 3) } else { members(&scenario) };
            Counting { callers, guarding, ..UPDATING }.run(&scenario, &stores)
        });
        assert!(updated.throughput() >= transacted.throughput(), "{updated:?} {transacted:?}");
        assert!(updated.entries <= transacted.entries, "{updated:?} {transacted:?}");
    }
}

/// HLP-35: The key gets another lease and the same value while the round is on its way.
#[test]
fn each_update_has_its_own_revision_and_event_and_keeps_the_lease() {
    let (scenario, store) = with_counter(Host::Follower);
    let mut watcher = store.watch("k").start().unwrap();
    let leader = scenario.store(&scenario.leader);
    let lease = scenario.wait(leader.grant(SECOND * 60)).unwrap().id;
    let mut calls = Vec::from_iter((0..3).map(|_| add(&store, 1)));
    submit_round(&scenario, &store, &mut calls);
    scenario.wait(leader.put("k", "2").lease(lease)).unwrap();

    // The first entry has lost to the put, but the others have found the values that they saw.
    let results = scenario.wait(join_all(calls));
    assert_eq!(outcomes(&results), [Ok((5, 2)), Ok((3, 1)), Ok((4, 1))]);
    let mut events = Vec::new();
    while let Some(batch) = watcher.try_next().unwrap() {
        events.extend(batch.into_iter().map(|event| event.kv().clone()));
    }
    assert_eq!(events.len(), 5);
    for done in results.into_iter().map(Result::unwrap) {
        let kv = events.iter().find(|kv| kv.mod_revision() == done.header.revision).unwrap();
        assert_eq!(kv.value_str().unwrap(), done.value.unwrap().to_string());
        assert_eq!(kv.lease(), Some(lease));
    }
}

/// HLP-36
#[test]
fn the_calls_of_a_lost_round_run_again_as_one_round() {
    let (scenario, store) = with_counter(Host::Follower);
    let mut calls = Vec::from_iter((0..20).map(|_| add(&store, 1)));
    submit_round(&scenario, &store, &mut calls);
    scenario.wait(scenario.store(&scenario.leader).put("k", "100")).unwrap();
    let (results, took) = timed(&scenario, join_all(calls));
    let mut outcomes = outcomes(&results);
    outcomes.sort_by_key(|outcome| outcome.ok());
    assert_eq!(outcomes, Vec::from_iter((101..=120).map(|count| Ok((count, 2)))));
    assert!(took < MS * 12, "{took:?}");
}

/// HLP-36: The entries commit, but the member learns that only after their timeouts.
#[test]
fn an_unknown_outcome_goes_to_the_caller() {
    let (scenario, store) = with_counter(Host::Follower);
    let runs = Arc::new(AtomicU32::new(0));
    let mut calls = Vec::from_iter((0..5).map(|_| {
        let runs = Arc::clone(&runs);
        let update = store.typed::<u64>().update("k", move |count| {
            runs.fetch_add(1, Ordering::Relaxed);
            *count += 1;
        });
        update.timeout(MS * 100).boxed()
    }));
    submit_round(&scenario, &store, &mut calls);
    for name in [&scenario.leader, &scenario.others[1]] {
        scenario.cluster.cut(name, &scenario.others[0]).unwrap();
    }
    for result in scenario.wait(join_all(calls)) {
        assert_eq!(result.unwrap_err().outcome(), WriteOutcome::Unknown);
    }
    assert_eq!((runs.load(Ordering::Relaxed), stored(&scenario)), (5, 6));
}

/// HLP-37: The second and the third call see the value 2, which the key never has.
#[test]
fn a_refusal_and_an_unchanged_value_return_only_a_confirmed_value() {
    for other_value in [None, Some("10")] {
        let (scenario, store) = with_counter(Host::Follower);
        let refuse =
            store.typed::<u64>().try_update("k", |count| refuse(format!("refused {count}")));
        let refusal = Arc::new(Mutex::new(String::new()));
        let text = Arc::clone(&refusal);
        let refuse = refuse.then(move |refused| {
            *text.lock() = refused.unwrap_err().to_string();
            pending()
        });
        let mut calls = vec![add(&store, 1), refuse.boxed(), add(&store, 0)];
        submit_round(&scenario, &store, &mut calls);
        if let Some(value) = other_value {
            scenario.wait(scenario.store(&scenario.leader).put("k", value)).unwrap();
        }
        scenario.cluster.spawn(calls.remove(1).map(drop));
        let results = scenario.wait(join_all(calls));
        scenario.run(MS * 20);
        let refusal = refusal.lock().clone();

        let unchanged = results[1].as_ref().unwrap();
        let then = scenario.wait(store.get("k").at(unchanged.header.revision)).unwrap().kv.unwrap();
        assert_eq!(then.value_str().unwrap(), unchanged.value.unwrap().to_string());
        let expected: &[&str] =
            if other_value.is_some() { &["refused 10", "refused 11"] } else { &["refused 2"] };
        assert!(expected.contains(&refusal.as_str()), "{refusal:?}");
        let version = scenario.wait(store.get("k")).unwrap().kv.unwrap().version();
        assert_eq!(version, 3 + u64::from(other_value.is_some()));
    }
}

/// HLP-38
#[test]
fn a_missing_right_affects_only_its_own_call() {
    for host in HOSTS {
        let (scenario, store) = with_counter(host);
        let reader = store.restricted(Access::none().read(KeyRange::all()));
        let blind = store.restricted(Access::none().write(KeyRange::all()));
        let calls = vec![
            add(&reader, 100),
            add(&store, 1),
            blind.typed::<u64>().update("k", |_| panic!("the handle may not read")).boxed(),
            add(&reader, 100),
            add(&reader, 0),
            add(&store, 1),
            add(&reader, 100),
        ];
        let denied = Err(ErrorKind::PermissionDenied);
        assert_eq!(
            outcomes(&in_one_round(&scenario, &store, calls)),
            [denied, Ok((2, 1)), denied, denied, Ok((2, 1)), Ok((3, 1)), denied]
        );
    }
}

/// HLP-38: Only the log shows that the fence is lost, so the call after it runs again.
#[test]
fn a_lost_fence_fails_only_its_own_call() {
    let (scenario, store) = with_counter(Host::Follower);
    let guard = scenario.wait(store.lock("l").acquire()).unwrap();
    let mut calls = vec![add(&store, 1), add(guard.store(), 100), add(&store, 1)];
    submit_round(&scenario, &store, &mut calls);
    scenario.wait(scenario.store(&scenario.leader).delete(guard.key().to_vec())).unwrap();
    let results = scenario.wait(join_all(calls));
    assert_eq!(outcomes(&results), [Ok((2, 1)), Err(ErrorKind::Lost), Ok((3, 2))]);

    let calls = vec![add(&store, 1), add(guard.store(), 100), add(&store, 1)];
    let results = in_one_round(&scenario, &store, calls);
    assert_eq!(outcomes(&results), [Ok((5, 1)), Err(ErrorKind::Lost), Ok((6, 1))]);
}

/// HLP-38
#[test]
fn a_panic_affects_only_its_own_call() {
    let (scenario, store) = with_counter(Host::Follower);
    let mut first = add(&store, 1);
    let mut calls =
        vec![add(&store, 1), store.typed().update("k", |_| panic!("bug")).boxed(), add(&store, 1)];
    assert!(poll_once(&mut first).is_pending());
    assert!(calls.iter_mut().all(|call| poll_once(call).is_pending()));
    scenario.wait(first).unwrap();
    assert!(poll_once(&mut calls[0]).is_pending());
    let mut panicking = calls.remove(1);
    assert!(catch_unwind(AssertUnwindSafe(|| poll_once(&mut panicking))).is_err());
    let (results, took) = timed(&scenario, join_all(calls));
    assert_eq!(outcomes(&results), [Ok((2, 1)), Ok((3, 1))]);
    assert!(took < MS * 6, "{took:?}");
}

/// HLP-38
#[test]
fn a_dropped_call_affects_only_itself() {
    for dropped in 0..3 {
        let (scenario, store) = with_counter(Host::Follower);
        let mut calls = Vec::from_iter((0..3).map(|_| add(&store, 1)));
        submit_round(&scenario, &store, &mut calls);
        let mut next_round = Vec::from_iter((0..2).map(|_| add(&store, 1)));
        assert!(next_round.iter_mut().all(|call| poll_once(call).is_pending()));
        drop(calls.remove(dropped));
        calls.extend(next_round.pop());
        drop(next_round);
        let (results, took) = timed(&scenario, join_all(calls));
        assert!(results.iter().all(|result| result.as_ref().unwrap().attempts == 1), "{results:?}");
        assert!(took < MS * 12 && stored(&scenario) == 5, "{took:?}");
    }

    // The next round must not read the value before the entry of the dropped call.
    let (scenario, store) = with_counter(Host::Follower);
    let mut calls = vec![add(&store, 1), add(&store, 1)];
    assert!(calls.iter_mut().all(|call| poll_once(call).is_pending()));
    drop(calls.remove(0));
    assert_eq!(outcomes(&scenario.wait(join_all(calls))), [Ok((2, 1))]);
}

/// HLP-39: The calls stop at each of their steps: the read, the wait, the turn and the commit.
#[test]
fn calls_that_are_not_polled_delay_the_others_once() {
    for (host, polls) in HOSTS.into_iter().flat_map(|host| (1..12).map(move |polls| (host, polls)))
    {
        let (scenario, store) = with_counter(host);
        let other = scenario.store(&scenario.others[1]);
        let mut stalled = Vec::from_iter((0..10).map(|_| add(&store, 1)));
        scenario.cluster.spawn(add(&other, 1).map(|done| assert!(done.is_ok())));
        for _ in 0..polls {
            stalled.retain_mut(|call| poll_once(call).map(Result::unwrap).is_pending());
            scenario.run(MS);
        }
        for (limit, stores) in [(TURN + MS * 60, [&store, &other]), (MS * 60, [&other, &store])] {
            let calls = Vec::from_iter(stores.repeat(4).into_iter().map(|store| add(store, 1)));
            let (results, took) = timed(&scenario, join_all(calls));
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            assert!(took < limit, "{host:?} after {polls} polls: {took:?}");
        }
        assert!(scenario.wait(join_all(stalled)).iter().all(Result::is_ok));
        assert_eq!(stored(&scenario), 27);
    }
}

/// HLP-39
#[test]
fn the_timeout_limits_the_wait_for_the_chain() {
    let (scenario, store) = with_counter(Host::Follower);
    let mut stalled = add(&store, 1);
    assert!(poll_once(&mut stalled).is_pending());
    let update = store.typed::<u64>().update("k", |count| *count += 1).timeout(MS * 20);
    let (result, took) = timed(&scenario, update);
    assert_eq!(outcomes(&[result]), [Ok((2, 1))]);
    assert!(took < MS * 30, "{took:?}");
    assert!(matches!(poll_once(&mut stalled), Poll::Ready(Ok(_))));
}

/// HLP-35, TXN-25
#[test]
fn puts_and_transactions_make_progress_beside_chains() {
    for host in HOSTS {
        let (scenario, store) = with_counter(host);
        let stores = [scenario.store(&scenario.others[0])];
        let counted = UPDATING.run_with(&scenario, &stores, || {
            scenario.run(MS * 10);
            let transacting = Counting { callers: 2, duration: MS * 100, ..COUNTING };
            let transacted = transacting.run(&scenario, std::slice::from_ref(&store));
            let is_served = transacted.failures == 0 && transacted.slowest < MS * 40;
            assert!(is_served && transacted.most_attempts <= 4, "{host:?}: {transacted:?}");
            for _ in 0..3 {
                let (put, took) = timed(&scenario, store.put("k", "0"));
                assert!(put.is_ok() && took < MS * 8, "{host:?}: {took:?}");
                scenario.run(MS * 20);
            }
        });
        assert!(counted.failures == 0 && counted.throughput() > 1_000, "{host:?}: {counted:?}");
    }
}

/// Returns whether the latest entry of the log compares a value.
fn compares_value(scenario: &Scenario) -> bool {
    let world = scenario.cluster.shared.world.lock();
    let view = world.machines.newest().unwrap().inspect().unwrap();
    let entry = view.log.entries.get(view.applied.index.get()).unwrap();
    let (_, command, _) = decode_proposal(entry.data.clone()).unwrap();
    let Command::Txn(txn) = command else { panic!("{command:?}") };
    txn.compares.iter().any(|compare| matches!(compare.target, CompareTarget::Value(_)))
}

/// HLP-35
#[test]
fn a_lone_update_and_a_large_value_compare_only_the_revision() {
    for (callers, bytes, expected) in [(1, 10, false), (3, 4_000, true), (3, 5_000, false)] {
        let (scenario, store) = with_counter(Host::Follower);
        let texts = store.typed::<String>();
        scenario.wait(texts.put("k", "x".repeat(bytes))).unwrap();
        let calls = (0..callers).map(|_| texts.update("k", |text| text.push('y')));
        let results = scenario.wait(join_all(Vec::from_iter(calls)));
        assert_eq!(compares_value(&scenario), expected, "{callers} callers, {bytes} bytes");
        let lengths = results.into_iter().map(|done| done.unwrap().value.unwrap().len() - bytes);
        assert_eq!(lengths.sum::<usize>(), callers * (callers + 1) / 2);
    }
}

/// HLP-35: The update takes one read and one commit, although it leaves its chain.
#[test]
fn a_client_reads_a_large_value_once() {
    let (scenario, store) = with_counter(Host::Client);
    let texts = store.scoped("texts/").typed::<String>();
    scenario.wait(texts.put("k", "x".repeat(5_000))).unwrap();
    let append = |text: &mut String| text.push('y');
    scenario.run(SECOND);
    let (done, updated) = timed(&scenario, texts.update("k", append));
    assert_eq!(done.unwrap().value.unwrap().len(), 5_001);
    scenario.run(SECOND);
    let transact = store.transact(async move |tx| texts.within(tx).update("k", append).await);
    let (done, transacted) = timed(&scenario, transact);
    assert!(done.is_ok() && updated < transacted + MS, "{updated:?} against {transacted:?}");
}

/// HLP-36: The last value fits into a request, but not together with the value before it.
#[test]
fn a_chain_does_not_lower_the_size_limit() {
    let config = |config| with_defaults(config).max_request_bytes(64 << 10);
    let scenario = in_zones(builder(7).config(config));
    let texts = scenario.store(&scenario.others[0]).typed::<String>();
    scenario.wait(texts.put("k", String::new())).unwrap();
    let sizes = [1, 4_000, 63 << 10];
    let calls = sizes.map(|bytes| texts.update("k", move |text| *text = "x".repeat(bytes)));
    assert!(scenario.wait(join_all(calls)).iter().all(Result::is_ok));
    let too_large = texts.update("k", |text| *text = "x".repeat(64 << 10));
    assert_eq!(scenario.wait(too_large).unwrap_err().kind(), ErrorKind::TooLarge);
}

/// Counts a request in a window of 3 seconds, and returns its number unless 50 were counted.
fn count_request(store: &Store) -> impl Future<Output = Option<u64>> + use<> {
    let count = store.typed::<u64>().upsert("limit", 0, Some(SECOND * 3), |count| {
        *count += 1;
        if *count > 50 { refuse("too many requests") } else { Ok(()) }
    });
    count.map(|result| match result {
        Ok(done) => Some(done.value),
        Err(error) if error.to_string() == "too many requests" => None,
        Err(error) => panic!("{error}"),
    })
}

/// HLP-40
#[test]
fn a_rate_limit_admits_exactly_its_requests_in_each_window() {
    let scenario = in_zones(builder(7));
    let stores = [members(&scenario), clients(&scenario, 2)].concat();
    let burst = |requests| {
        let calls = Vec::from_iter(stores.iter().cycle().take(requests).map(count_request));
        let mut admitted = Vec::from_iter(scenario.wait(join_all(calls)).into_iter().flatten());
        admitted.sort_unstable();
        admitted
    };
    for _ in 0..2 {
        assert_eq!(burst(30), Vec::from_iter(1..=30));
        scenario.run(SECOND * 2);
        assert_eq!(burst(40), Vec::from_iter(31..=50));
        assert_eq!(burst(10).len(), 0);
        // The updates have not extended the TTL.
        scenario.run(SECOND * 2);
        assert_eq!(scenario.wait(stores[0].get("limit")).unwrap().kv, None);
    }
}

/// HLP-40: Many keys expire just before the counter, and a tick deletes only one of them.
#[test]
fn an_upsert_waits_for_the_deletion_of_an_expired_key() {
    let scenario = in_zones(builder(7).max_changes(1));
    let store = scenario.store(&scenario.leader);
    let puts = (0..60).map(|key| store.put(key.to_string(), "").ttl(SECOND * 3));
    scenario.wait(join_all(Vec::from_iter(puts)));
    assert_eq!(scenario.wait(count_request(&store)), Some(1));
    scenario.run(SECOND * 2);
    while scenario.wait(store.range(..).serializable()).unwrap().count > 40 {
        scenario.run(MS);
    }
    assert!(scenario.wait(store.get("limit").serializable()).unwrap().kv.is_some());
    assert_eq!(scenario.wait(count_request(&store)), Some(1));
}
