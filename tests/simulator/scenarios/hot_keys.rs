//! Many calls of `transact` that write the same keys.

mod locks;
mod overload;
mod updates;

use std::future::pending;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::roles::{HOSTS, builder, with_defaults};
use quorate::txn::Transaction;
use quorate::{Access, ErrorKind, KeyRange, Op, Result, Store};
use quorate_sim::{Builder, Clock, Faults};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The turn of a call whose attempts take no time.
const TURN: Duration = Duration::from_millis(250);

async fn increment(tx: &mut Transaction, key: &str) -> Result<()> {
    let text = tx.get(key.to_owned()).await?.unwrap_or_default();
    tx.put(key.to_owned(), next_count(&text))
}

fn next_count(text: &[u8]) -> String {
    (String::from_utf8_lossy(text).parse::<u64>().unwrap_or(0) + 1).to_string()
}

fn new_scenario() -> Scenario {
    Scenario::of(builder(7))
}

/// Makes the links keep the order of their messages, as TCP does. Otherwise a follower can reject
/// an append, and its callers wait for the repeat.
fn set_delay(scenario: &Scenario, delay: Duration) {
    scenario.cluster.inject_faults(Faults::none().delay(delay..delay));
}

/// Returns a cluster in three zones: a message takes 1 ms, and so does a sync.
pub(super) fn in_zones(builder: Builder) -> Scenario {
    let scenario = Scenario::of(builder);
    set_delay(&scenario, MS);
    for name in scenario.cluster.names() {
        scenario.cluster.with_machine(&name, |node| node.disk_delay = MS).unwrap();
    }
    scenario
}

fn members(scenario: &Scenario) -> Vec<Store> {
    scenario.cluster.names().iter().map(|name| scenario.store(name)).collect()
}

fn clients(scenario: &Scenario, count: usize) -> Vec<Store> {
    let names = scenario.cluster.names();
    (0..count).map(|at| scenario.client(&format!("client-{at}"), &names[at % 3])).collect()
}

/// Callers that increment keys in a loop. They are spread evenly over the stores.
#[derive(Clone, Copy)]
struct Counting {
    callers: usize,
    /// Each caller makes one call, and further calls until this time has passed.
    duration: Duration,
    /// The callers use these lists of keys in rotation.
    keys: &'static [&'static [&'static str]],
    /// A call with one attempt never waits, so 1 shows what immediate retries cost.
    max_attempts: u32,
    timeout: Duration,
    /// How long a call waits between its reads and its commit.
    work: Duration,
    guarding: Guarding,
}

/// What keeps the increments from overwriting each other.
#[derive(Clone, Copy)]
enum Guarding {
    Transact,
    /// `update` of `k`, which must exist.
    Update,
    /// The fastest use of a lock: a serializable read, and a write together with the release.
    Lock,
}

const COUNTING: Counting = Counting {
    callers: 64,
    duration: SECOND,
    keys: &[&["k"]],
    max_attempts: 256,
    timeout: Duration::from_secs(7),
    work: Duration::ZERO,
    guarding: Guarding::Transact,
};

#[derive(Clone, Debug, Default)]
struct Counted {
    entries: u64,
    commits: u64,
    failures: u64,
    most_attempts: u32,
    slowest: Duration,
    /// The commits of each store within the duration.
    timely_commits: Vec<u64>,
}

impl Counting {
    /// Makes one call, and returns the number of its attempts.
    async fn call(self, store: &Store, clock: Clock, keys: Vec<String>) -> Result<u32> {
        let work = self.work;
        match self.guarding {
            Guarding::Transact => {
                let call = store.transact(async move |tx| -> Result<()> {
                    for key in keys {
                        increment(tx, &key).await?;
                    }
                    if !work.is_zero() {
                        clock.sleep(work).await;
                    }
                    Ok(())
                });
                Ok(call.max_attempts(self.max_attempts).timeout(self.timeout).await?.attempts)
            }
            Guarding::Update => {
                let call = store.typed::<u64>().update("k", |count| *count += 1);
                Ok(call.max_attempts(self.max_attempts).timeout(self.timeout).await?.attempts)
            }
            Guarding::Lock => {
                let guard = store.lock("l").acquire().await?;
                let kv = store.get("k").serializable().await?.kv;
                clock.sleep(work).await;
                let count = next_count(kv.as_ref().map_or(&[], |kv| kv.value()));
                guard.release().then(Op::put("k", count)).await?;
                Ok(1)
            }
        }
    }

    fn run(self, scenario: &Scenario, stores: &[Store]) -> Counted {
        self.run_with(scenario, stores, || ())
    }

    /// Like `run`, and calls `meanwhile` when the callers have been started.
    fn run_with(self, scenario: &Scenario, stores: &[Store], meanwhile: impl FnOnce()) -> Counted {
        let counted = Counted { timely_commits: vec![0; stores.len()], ..Counted::default() };
        let counted = Arc::new(Mutex::new(counted));
        let entries = scenario.applied_entries();
        let end = scenario.cluster.clock().now() + self.duration;
        for caller in 0..self.callers {
            let process = caller % stores.len();
            let store = stores[process].clone();
            let clock = scenario.cluster.clock();
            let counted = Arc::clone(&counted);
            let keys = self.keys[caller % self.keys.len()];
            let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
            scenario.cluster.spawn(async move {
                loop {
                    let start = clock.now();
                    let result = self.call(&store, clock.clone(), keys.clone()).await;
                    let is_timely = clock.now() < end;
                    let mut counted = counted.lock();
                    counted.slowest = counted.slowest.max(clock.now() - start);
                    match result {
                        Ok(attempts) => {
                            counted.commits += 1;
                            counted.timely_commits[process] += u64::from(is_timely);
                            counted.most_attempts = counted.most_attempts.max(attempts);
                        }
                        Err(error) => {
                            assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
                            counted.failures += 1;
                        }
                    }
                    if !is_timely {
                        return;
                    }
                }
            });
        }
        meanwhile();
        let has_ended =
            scenario.cluster.run_until(SECOND * 60, |_| Arc::strong_count(&counted) == 1);
        assert!(has_ended.unwrap());
        let counted = counted.lock().clone();
        Counted { entries: scenario.applied_entries() - entries, ..counted }
    }
}

impl Counted {
    /// Checks that no call has failed, and that a commit has taken about two log entries.
    fn assert_cheap(&self) {
        assert!(self.failures == 0 && 10 * self.entries <= 22 * self.commits + 50, "{self:?}");
    }

    /// Checks that each store has made 90 % of the commits that are due to its callers.
    fn assert_fair(&self, callers: usize) {
        let stores = self.timely_commits.len();
        for (at, commits) in self.timely_commits.iter().enumerate() {
            let own_callers = (at..callers).step_by(stores).count() as u64;
            let due = self.throughput() * own_callers;
            assert!(10 * commits * callers as u64 >= 9 * due, "store {at}: {self:?}");
        }
    }

    fn throughput(&self) -> u64 {
        self.timely_commits.iter().sum()
    }
}

/// Runs `counting` with `transact` and under a lock, and compares the two.
fn compare_with_lock(scenario: &Scenario, stores: &[Store], counting: Counting) {
    let counted = counting.run(scenario, stores);
    for store in stores {
        // The first acquire of a process opens a session, which would make the lock look slower.
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        scenario.wait(guard.release()).unwrap();
    }
    let duration = counting.duration / 3;
    let locked = Counting { guarding: Guarding::Lock, duration, ..counting }.run(scenario, stores);
    assert!(2 * counted.slowest <= 3 * locked.slowest, "{counted:?} against {locked:?}");
    counted.assert_cheap();
    counted.assert_fair(counting.callers);
    let count = scenario.wait(scenario.store("a").get("k")).unwrap().kv.unwrap();
    assert_eq!(count.value(), (counted.commits + locked.commits).to_string().as_bytes());
}

/// TXN-25: Without the check of its member, the caller on the Raft leader would always win.
#[test]
fn a_caller_on_each_member_is_served_as_under_a_lock() {
    let scenario = in_zones(builder(7));
    let counting = Counting { callers: 3, duration: SECOND / 2, ..COUNTING };
    compare_with_lock(&scenario, &members(&scenario), counting);
}

/// TXN-25
#[test]
fn many_callers_on_the_members_are_served_as_under_a_lock() {
    let scenario = in_zones(builder(7));
    // In fewer rounds, the last, incomplete one would distort the shares.
    let counting = Counting { duration: SECOND * 5 / 2, ..COUNTING };
    compare_with_lock(&scenario, &members(&scenario), counting);
}

/// TXN-25
#[test]
fn clients_are_served_as_under_a_lock() {
    let scenario = in_zones(builder(7));
    let counting = Counting { callers: 16, duration: SECOND * 3 / 2, ..COUNTING };
    compare_with_lock(&scenario, &clients(&scenario, 16), counting);
}

/// TXN-25, TXN-26: The function takes longer than the turn of a fast call.
#[test]
fn slow_functions_are_served_as_under_a_lock() {
    let scenario = in_zones(builder(7));
    let counting = Counting { callers: 4, duration: SECOND * 12, work: MS * 300, ..COUNTING };
    compare_with_lock(&scenario, &members(&scenario), counting);
}

/// TXN-25
#[test]
fn a_commit_without_conflicts_takes_one_entry() {
    let keys: &[&[&str]] = &[&["a"], &["b"], &["c"]];
    let counting = Counting { callers: 3, duration: SECOND / 4, keys, ..COUNTING };
    for is_client in [false, true] {
        let scenario = in_zones(builder(7));
        let stores = if is_client { clients(&scenario, 3) } else { members(&scenario) };
        let counted = counting.run(&scenario, &stores);
        assert_eq!((counted.entries, counted.most_attempts), (counted.commits, 1));
    }
}

/// TXN-25
#[test]
fn members_and_clients_with_many_callers_get_equal_shares() {
    let scenario = new_scenario();
    let stores = [members(&scenario), clients(&scenario, 3)].concat();
    let counting = Counting { callers: 24, duration: SECOND / 2, ..COUNTING };
    let counted = counting.run(&scenario, &stores);
    counted.assert_cheap();
    counted.assert_fair(counting.callers);
}

/// TXN-25
#[test]
fn every_call_of_a_burst_commits() {
    let scenario = new_scenario();
    let burst = Counting { callers: 900, duration: Duration::ZERO, ..COUNTING };
    for stores in [members(&scenario), clients(&scenario, 3)] {
        burst.run(&scenario, &stores).assert_cheap();
    }
}

/// TXN-25: A deadlock would last for a whole turn.
#[test]
fn calls_with_keys_in_opposite_orders_take_turns() {
    let scenario = new_scenario();
    let keys: &[&[&str]] = &[&["a", "b"], &["b", "a"], &["b", "c"], &["c", "a"], &["c"]];
    let counted = Counting { keys, duration: TURN, ..COUNTING }.run(&scenario, &members(&scenario));
    counted.assert_cheap();
    assert!(counted.throughput() >= 100, "{counted:?}");
}

/// TXN-27: The wait for `a` outlasts the turn of the call in the queue of `b`.
#[test]
fn a_call_with_two_keys_does_not_starve_between_a_long_queue_and_a_fast_caller() {
    let scenario = in_zones(builder(7));
    let stores = members(&scenario);
    let slow =
        Counting { callers: 8, duration: SECOND * 3, keys: &[&["a"]], work: MS * 50, ..COUNTING };
    slow.run_with(&scenario, &stores, || {
        let fast = Counting { callers: 1, duration: SECOND * 2, keys: &[&["b"]], ..COUNTING };
        fast.run_with(&scenario, &stores, || {
            scenario.run(MS * 100);
            let both = stores[1].transact(async |tx| -> Result<()> {
                increment(tx, "a").await?;
                increment(tx, "b").await
            });
            let began = scenario.cluster.clock().now();
            scenario.wait(both).unwrap();
            // One pass through the queue of `a` takes less than half a second.
            let took = scenario.cluster.clock().now() - began;
            assert!(took < SECOND * 2 / 3, "{took:?}");
        });
    });
}

/// TXN-25: The simulation has no processor time, so a lost attempt is free unless links are narrow.
#[test]
fn waiting_keeps_up_with_immediate_retries() {
    for (callers, bandwidth, min_percent) in
        [(1, None, 95), (6, None, 70), (64, NonZeroU32::new(1 << 20), 180)]
    {
        let [immediate, paced] = [1, 256].map(|max_attempts| {
            let scenario = new_scenario();
            set_delay(&scenario, MS / 5);
            if let Some(bandwidth) = bandwidth {
                for name in scenario.cluster.names() {
                    scenario.cluster.limit_bandwidth(&name, bandwidth).unwrap();
                }
            }
            Counting { callers, max_attempts, duration: SECOND / 2, ..COUNTING }
                .run(&scenario, &members(&scenario))
        });
        let percent = 100 * paced.throughput() / immediate.throughput();
        assert!(percent >= min_percent, "{paced:?} against {immediate:?}");
        assert!(callers > 1 || paced.most_attempts == 1, "{paced:?}");
    }
}

/// Returns how long an increment takes.
fn time_increment(scenario: &Scenario, store: &Store, timeout: Duration) -> Duration {
    let start = scenario.cluster.clock().now();
    scenario.wait(store.transact(async |tx| increment(tx, "k").await).timeout(timeout)).unwrap();
    scenario.cluster.clock().now() - start
}

fn make_hot(scenario: &Scenario, store: &Store) {
    let pair = Counting { callers: 2, duration: Duration::ZERO, ..COUNTING };
    assert!(pair.run(scenario, std::slice::from_ref(store)).most_attempts > 1);
}

/// TXN-26
#[test]
fn dropped_and_unpolled_calls_block_no_other() {
    for host in HOSTS {
        let scenario = new_scenario();
        let store = host.store(&scenario);
        let queue_calls = || {
            make_hot(&scenario, &store);
            let mut calls = [(); 20].map(|()| store.transact(async |tx| increment(tx, "k").await));
            for _ in 0..3 {
                for call in &mut calls {
                    // The first calls may complete. The others stay in the queue.
                    let _ = poll_once(call);
                }
                scenario.run(MS * 5);
            }
            calls
        };

        let dropped = queue_calls();
        let waiter = scenario.start(store.transact(async |tx| increment(tx, "k").await));
        assert!(waiter.lock().is_none(), "{host:?}");
        drop(dropped);
        scenario.run(MS * 30);
        waiter.lock().take().unwrap().unwrap();

        let [.., last] = &mut queue_calls();
        assert!(time_increment(&scenario, &store, MS * 50) < MS * 80, "{host:?}");
        assert!(time_increment(&scenario, &store, SECOND * 9) < TURN, "{host:?}");
        assert!(time_increment(&scenario, &store, SECOND * 9) < MS * 30, "{host:?}");
        let result = loop {
            match poll_once(last) {
                Poll::Ready(result) => break result,
                Poll::Pending => scenario.run(MS * 5),
            }
        };
        result.unwrap();
    }
}

/// TXN-26: The second attempt of the outer call has the turn for which the inner call waits.
#[test]
fn a_nested_call_waits_for_one_turn() {
    for host in HOSTS {
        let scenario = new_scenario();
        let store = host.store(&scenario);
        let inner = store.clone();
        let outer = scenario.start(store.transact(async move |tx| -> Result<()> {
            if tx.get("k").await?.is_none_or(|count| count == "1") {
                inner.transact(async |tx| increment(tx, "k").await).await?;
            }
            increment(tx, "k").await
        }));
        scenario.run(TURN);
        assert_eq!(outer.lock().take().unwrap().unwrap().attempts, 3, "{host:?}");
    }
}

/// TXN-27: The call always loses, because it changes a key that it has read.
#[test]
fn a_slow_or_hopeless_call_blocks_no_other() {
    for delay in [Duration::ZERO, TURN + MS * 50] {
        let scenario = new_scenario();
        let stores = [scenario.store(&scenario.others[0])];
        let counting = Counting { callers: 8, ..COUNTING };
        let alone = counting.run(&scenario, &stores);
        let store = stores[0].clone();
        let clock = scenario.cluster.clock();
        scenario.start(stores[0].transact(async move |tx| -> Result<()> {
            tx.get("other").await?;
            store.put("other", "").await?;
            clock.sleep(delay).await;
            increment(tx, "k").await
        }));
        let beside = counting.run(&scenario, &stores);
        assert!(beside.failures == 0 && beside.entries <= 3 * beside.commits, "{beside:?}");
        assert!(3 * beside.throughput() >= 2 * alone.throughput(), "{beside:?} {alone:?}");
    }
}

/// TXN-26: The calls do not wait for their timeouts one after another.
#[test]
fn waiting_calls_fail_together_in_an_outage() {
    for host in HOSTS {
        let scenario = new_scenario();
        let store = host.store(&scenario);
        make_hot(&scenario, &store);
        host.cut_off(&scenario);
        let results = [(); 5].map(|()| {
            scenario.start(store.transact(async |tx| increment(tx, "k").await).timeout(SECOND))
        });
        scenario.run(SECOND + TURN);
        for result in results {
            result.lock().take().unwrap().unwrap_err();
        }
    }
}

/// TXN-26: Each commit takes longer than the usual turn.
#[test]
fn calls_take_turns_on_slow_links() {
    let scenario = new_scenario();
    scenario.cluster.inject_faults(Faults::none().delay(MS * 90..MS * 100));
    let counting = Counting { callers: 12, duration: SECOND * 20, ..COUNTING };
    let counted = counting.run(&scenario, &[scenario.store(&scenario.others[0])]);
    assert!(counted.failures == 0 && counted.most_attempts <= 3, "{counted:?}");
}

/// TXN-26: The last calls wait beyond the request timeout. Immediate retries need 820 attempts.
#[test]
fn calls_keep_their_places_beyond_the_timeout() {
    let scenario = new_scenario();
    let entries = scenario.applied_entries();
    for _ in 0..40 {
        let clock = scenario.cluster.clock();
        let call = scenario.store("a").transact(async move |tx| -> Result<()> {
            clock.sleep(TURN + MS * 50).await;
            increment(tx, "k").await
        });
        scenario.cluster.spawn(async move {
            call.await.unwrap();
        });
    }
    assert!(scenario.cluster.run_until(SECOND * 60, |cluster| cluster.tasks() == 0).unwrap());
    let entries = scenario.applied_entries() - entries;
    assert!(entries < 160, "{entries}");
}

/// TXN-27
#[test]
fn a_hopeless_call_fails_soon() {
    let scenario = new_scenario();
    let store = scenario.store(&scenario.leader);
    let rival = store.clone();
    let call = store.transact(async move |tx| -> Result<()> {
        rival.put("k", "0").await?;
        increment(tx, "k").await
    });
    let result = scenario.start(call.timeout(SECOND));
    scenario.run(SECOND * 2);
    assert_eq!(result.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Conflict);
}

/// Starts a call that loses its first attempt, and hangs in the turn that it then gets.
fn hang_in_turn(scenario: &Scenario, store: &Store, key: &'static str) {
    let rival = store.clone();
    let runs = Arc::new(AtomicU32::new(0));
    let counted_runs = Arc::clone(&runs);
    let call = store.transact(async move |tx| -> Result<()> {
        if counted_runs.fetch_add(1, Ordering::SeqCst) > 0 {
            pending::<()>().await;
        }
        rival.put(key, "0").await?;
        increment(tx, key).await
    });
    scenario.cluster.spawn(async move {
        call.await.unwrap();
    });
    assert!(scenario.cluster.run_until(SECOND, |_| runs.load(Ordering::SeqCst) == 2).unwrap());
}

/// TXN-26
#[test]
fn a_hung_function_delays_the_others_for_one_turn() {
    for host in HOSTS {
        let scenario = in_zones(builder(7));
        let counting = Counting { callers: 6, duration: SECOND / 2, ..COUNTING };
        let store = host.store(&scenario);
        let hang = || hang_in_turn(&scenario, &store, "k");
        let counted = counting.run_with(&scenario, &members(&scenario), hang);
        assert_eq!(counted.failures, 0);
        assert!((TURN..TURN + MS * 100).contains(&counted.slowest), "{host:?}: {counted:?}");
    }
}

/// TXN-26: The dead process has many calls in the queue.
#[test]
fn a_crashed_process_delays_the_others_for_one_turn() {
    for is_client in [false, true] {
        let scenario = in_zones(builder(7));
        let [victim, survivor] = &scenario.others;
        let store = if is_client { scenario.client("app", victim) } else { scenario.store(victim) };
        for _ in 0..20 {
            let store = store.clone();
            scenario.cluster.spawn(async move {
                while store.transact(async |tx| increment(tx, "k").await).await.is_ok() {}
            });
        }
        let stores = [scenario.store(&scenario.leader), scenario.store(survivor)];
        let counting = Counting { callers: 4, duration: SECOND / 2, ..COUNTING };
        let counted = counting.run_with(&scenario, &stores, || {
            scenario.run(MS * 50);
            let cluster = &scenario.cluster;
            if is_client { cluster.crash_client("app") } else { cluster.crash(victim) }.unwrap();
        });
        assert!(counted.failures == 0 && counted.slowest < TURN + MS * 150, "{counted:?}");
    }
}

/// TXN-25: The queues follow from the log, so the new Raft leader has them too.
#[test]
fn the_turns_continue_with_a_new_raft_leader() {
    for is_crash in [false, true] {
        let scenario = in_zones(builder(7));
        let stores = scenario.others.each_ref().map(|name| scenario.store(name));
        let counting = Counting { callers: 8, ..COUNTING };
        let counted = counting.run_with(&scenario, &stores, || {
            scenario.run(MS * 100);
            if is_crash {
                scenario.cluster.crash(&scenario.leader).unwrap();
                for witness in &scenario.others {
                    scenario.cluster.report_gone(&scenario.leader, witness, MS).unwrap();
                }
            } else {
                let call = scenario.cluster.transfer_leader(&scenario.leader, &scenario.others[0]);
                scenario.wait(call.unwrap()).unwrap();
            }
        });
        assert_ne!(scenario.cluster.leader().unwrap(), scenario.leader);
        assert!(counted.failures == 0 && counted.most_attempts <= 4, "{counted:?}");
        assert!(counted.slowest < TURN, "{counted:?}");
        counted.assert_fair(counting.callers);
    }
}

/// TXN-26: The entries that have passed the turns on are in the snapshot.
#[test]
fn a_snapshot_ends_the_queues_of_its_member() {
    let short_log = |config| with_defaults(config).snapshot_count(20).snapshot_catchup_entries(0);
    let scenario = Scenario::of(builder(7).config(short_log));
    let [lagging, _] = &scenario.others;
    let store = scenario.store(lagging);
    let rival = scenario.store(&scenario.leader);
    // The turn of the second of these calls lasts for two seconds.
    for _ in 0..2 {
        let clock = scenario.cluster.clock();
        scenario.start(rival.transact(async move |tx| -> Result<()> {
            clock.sleep(MS * 900).await;
            increment(tx, "k").await
        }));
    }
    scenario.run(MS * 850);
    let waiter = scenario.start(store.transact(async |tx| increment(tx, "k").await));
    assert!(waiter.lock().is_none());

    scenario.cluster.isolate(lagging).unwrap();
    scenario.run(MS * 800);
    for _ in 0..60 {
        scenario.wait(rival.put("other", "")).unwrap();
    }
    scenario.cluster.heal();
    scenario.run(MS * 500);
    assert_eq!(waiter.lock().take().unwrap().unwrap().attempts, 2);
}

/// TXN-26: A round trip between the client and its member takes longer than the turn of the others.
#[test]
fn a_client_on_a_slow_link_gets_its_turn() {
    let scenario = in_zones(builder(7));
    let store = scenario.client("distant", "a");
    scenario.wait(store.put("padding", vec![0; 30_000])).unwrap();
    scenario.cluster.limit_client_bandwidth("distant", NonZeroU32::new(100_000).unwrap()).unwrap();
    let counting = Counting { callers: 3, ..COUNTING };
    let counted = counting.run_with(&scenario, &members(&scenario), || {
        let call = store.transact(async |tx| -> Result<()> {
            tx.get("padding").await?;
            increment(tx, "k").await
        });
        assert_eq!(scenario.wait(call).unwrap().attempts, 2);
    });
    assert!(counted.failures == 0 && counted.slowest < MS * 400, "{counted:?}");
}

/// TXN-26: The member rejects the attempt before it reaches the log.
#[test]
fn a_call_that_exceeds_the_quota_passes_its_turn_on() {
    for host in HOSTS {
        let small = |config| with_defaults(config).max_request_bytes(64 << 10).quota_bytes(100_000);
        let scenario = Scenario::of(builder(7).config(small));
        let store = host.store(&scenario);
        let rival = store.clone();
        let call = store.transact(async move |tx| -> Result<()> {
            if tx.get("k").await?.is_none() {
                rival.put("k", "0").await?;
                tx.put("k", "1")
            } else {
                rival.put("filler", vec![0; 60_000]).await?;
                tx.put("k", vec![0; 60_000])
            }
        });
        assert_eq!(scenario.wait(call).unwrap_err().kind(), ErrorKind::NoSpace);
        let other = scenario.store(&scenario.others[1]);
        assert!(time_increment(&scenario, &other, SECOND) < MS * 30, "{host:?}");
    }
}

/// TXN-25, TXN-28: The function is slower than the calls that write the key.
#[test]
fn a_call_that_only_reads_a_hot_key_does_not_starve() {
    let scenario = in_zones(builder(7));
    let store = scenario.client("app", &scenario.others[0]);
    let counting = Counting { callers: 3, duration: SECOND / 2, ..COUNTING };
    counting.run_with(&scenario, &members(&scenario), || {
        for writes_copy in [true, false] {
            let clock = scenario.cluster.clock();
            let call = store.transact(async move |tx| -> Result<()> {
                let count = tx.get("k").await?.unwrap_or_default();
                clock.sleep(MS * 20).await;
                if writes_copy { tx.put("copy", count) } else { Ok(()) }
            });
            assert_eq!(scenario.wait(call).unwrap().attempts, 2, "{writes_copy}");
        }
    });
}

/// TXN-28: The first attempt reads from a member that has missed an acknowledged write.
#[test]
fn a_function_that_only_reads_returns_no_stale_value() {
    let scenario = new_scenario();
    let [lagging, _] = &scenario.others;
    scenario.cluster.isolate(lagging).unwrap();
    scenario.wait(scenario.store(&scenario.leader).put("k", "new")).unwrap();
    let read = scenario.start(scenario.store(lagging).transact(async |tx| tx.get("k").await));
    scenario.run(MS * 100);
    scenario.cluster.heal();
    scenario.run(SECOND);
    let value = read.lock().take().unwrap().unwrap().value;
    assert_eq!(value.as_deref(), Some(&b"new"[..]));
}

/// TXN-28
#[test]
fn after_a_conflict_only_a_fenced_handle_checks_a_function_that_fails() {
    for is_fenced in [false, true] {
        let scenario = new_scenario();
        let store = scenario.store("a");
        let guard = scenario.wait(store.lock("l").acquire()).unwrap();
        let own = if is_fenced { guard.store().clone() } else { store.clone() };
        let held = Arc::new(Mutex::new(Some(guard)));
        let call = own.transact(async move |tx| -> Result<()> {
            if tx.get("k").await?.is_none() {
                store.put("k", "0").await?;
                return tx.put("k", "1");
            }
            // A check would find that the key has changed again, and that the lock is lost.
            store.put("k", "2").await?;
            let guard = held.lock().take();
            guard.expect("the function has run too often").release().await?;
            store.get("").await.map(drop)
        });
        let expected = if is_fenced { ErrorKind::Lost } else { ErrorKind::Invalid };
        assert_eq!(scenario.wait(call).unwrap_err().kind(), expected);
    }
}

/// TXN-25, TXN-29
#[test]
fn a_call_delays_only_the_writers_of_keys_that_it_may_write() {
    for (may_write, is_client) in [(false, false), (false, true), (true, true)] {
        let scenario = new_scenario();
        let member = scenario.store("a");
        let access = Access::none().read(KeyRange::all()).read_write(KeyRange::key("own"));
        let access = if may_write { Access::all() } else { access };
        let store = if is_client {
            scenario.wait(scenario.cluster.connect("guest", access)).unwrap()
        } else {
            member.restricted(access)
        };
        let rival = member.clone();
        scenario.start(store.transact(async move |tx| -> Result<()> {
            if tx.get("k").await?.is_some() {
                pending::<()>().await;
            }
            rival.put("k", "0").await?;
            tx.put("own", "")
        }));
        let reader = member.transact(async |tx| tx.get("k").await.and_then(|_| tx.put("b", "")));
        assert_eq!(scenario.wait(reader).unwrap().attempts, 1);
        let is_delayed = time_increment(&scenario, &member, SECOND) > MS * 30;
        assert_eq!(is_delayed, may_write, "{is_client}");
    }
}
