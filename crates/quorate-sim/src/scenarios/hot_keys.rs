//! Many calls of `transact` that write the same keys.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use super::roles::{HOSTS, builder};
use crate::Faults;
use quorate::txn::Transaction;
use quorate::{ErrorKind, Result, Store};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// The longest turn.
const TURN: Duration = Duration::from_millis(250);

async fn increment(tx: &mut Transaction, key: &str) -> Result<()> {
    let text = tx.get(key.to_owned()).await?.unwrap_or_default();
    let count: u64 = String::from_utf8_lossy(&text).parse().unwrap_or(0);
    tx.put(key.to_owned(), (count + 1).to_string())
}

fn new_scenario() -> Scenario {
    Scenario::of(builder(7))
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
}

const COUNTING: Counting = Counting {
    callers: 64,
    duration: SECOND,
    keys: &[&["k"]],
    max_attempts: 256,
    timeout: Duration::from_secs(7),
};

#[derive(Clone, Debug, Default)]
struct Counted {
    entries: u64,
    commits: u64,
    failures: u64,
    most_attempts: u32,
    /// The commits of each store within the duration.
    timely_commits: Vec<u64>,
}

impl Counting {
    fn run(self, scenario: &Scenario, stores: &[Store]) -> Counted {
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
            let max_attempts = self.max_attempts;
            let timeout = self.timeout;
            scenario.cluster.spawn(async move {
                loop {
                    let keys = keys.clone();
                    let call = store.transact(async move |tx| -> Result<()> {
                        for key in keys {
                            increment(tx, &key).await?;
                        }
                        Ok(())
                    });
                    let result = call.max_attempts(max_attempts).timeout(timeout).await;
                    let is_timely = clock.now() < end;
                    let mut counted = counted.lock();
                    match result {
                        Ok(done) => {
                            counted.commits += 1;
                            counted.timely_commits[process] += u64::from(is_timely);
                            counted.most_attempts = counted.most_attempts.max(done.attempts);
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
        let has_ended =
            scenario.cluster.run_until(SECOND * 60, |_| Arc::strong_count(&counted) == 1);
        assert!(has_ended.unwrap());
        let counted = counted.lock().clone();
        Counted { entries: scenario.applied_entries() - entries, ..counted }
    }
}

impl Counted {
    fn assert_cheap(&self, entries_per_commit: u64) {
        assert!(
            self.failures == 0 && self.entries <= entries_per_commit * self.commits,
            "{self:?}"
        );
    }

    fn throughput(&self) -> u64 {
        self.timely_commits.iter().sum()
    }
}

/// TXN-25, TXN-27
#[test]
fn many_callers_need_few_entries_and_no_process_starves() {
    let scenario = new_scenario();
    let mut commits = 0;
    for stores in [members(&scenario), clients(&scenario, 3)] {
        let counted = COUNTING.run(&scenario, &stores);
        counted.assert_cheap(3);
        assert!(counted.timely_commits.iter().all(|commits| *commits >= 5), "{counted:?}");
        commits += counted.commits;
    }
    let count = scenario.wait(scenario.store("a").get("k")).unwrap().kv.unwrap();
    assert_eq!(count.value(), commits.to_string().as_bytes());
}

/// TXN-25
#[test]
fn every_call_of_a_burst_commits() {
    let scenario = new_scenario();
    let burst = Counting { callers: 900, duration: Duration::ZERO, ..COUNTING };
    for stores in [members(&scenario), clients(&scenario, 3)] {
        burst.run(&scenario, &stores).assert_cheap(4);
    }
}

/// TXN-27
#[test]
fn processes_with_one_caller_each_back_off() {
    let scenario = new_scenario();
    let stores = clients(&scenario, 32);
    let counting = Counting { callers: stores.len(), ..COUNTING };
    counting.run(&scenario, &stores).assert_cheap(4);
}

/// TXN-27: Without gaps, the caller on the Raft leader never has a conflict. The timeout is
/// short, so that the other callers have the time to use up their attempts.
#[test]
fn a_caller_that_always_wins_lets_other_members_commit() {
    let scenario = new_scenario();
    let counting = Counting { callers: 3, duration: SECOND * 2, timeout: MS * 200, ..COUNTING };
    let counted = counting.run(&scenario, &members(&scenario));
    counted.assert_cheap(3);
    assert!(counted.timely_commits.iter().all(|commits| *commits > 0), "{counted:?}");
}

/// TXN-25: A deadlock would last for a whole turn.
#[test]
fn calls_with_keys_in_opposite_orders_take_turns() {
    let scenario = new_scenario();
    let keys: &[&[&str]] = &[&["a", "b"], &["b", "a"], &["b", "c"], &["c", "a"], &["c"]];
    let counted = Counting { keys, duration: TURN, ..COUNTING }.run(&scenario, &members(&scenario));
    counted.assert_cheap(4);
    assert!(counted.throughput() >= 100, "{counted:?}");
}

/// TXN-27: The simulation has no processor time, so a lost attempt is free unless links are narrow.
#[test]
fn waiting_keeps_up_with_immediate_retries() {
    for (callers, bandwidth, min_percent) in
        [(1, None, 95), (6, None, 80), (64, NonZeroU32::new(1 << 20), 180)]
    {
        let [immediate, paced] = [1, 256].map(|max_attempts| {
            let scenario = new_scenario();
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
        assert!(callers > 1 || paced.most_attempts == 1, "a gap repeats no function");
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

/// TXN-26: The call always loses, because it changes a key that it has read.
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
        beside.assert_cheap(2);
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

/// TXN-27: With immediate retries, the calls need 820 attempts.
#[test]
fn calls_that_are_too_slow_for_turns_back_off() {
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
    assert!(entries < 600, "{entries}");
}

/// TXN-27
#[test]
fn the_timeout_limits_all_backoffs_of_a_call_together() {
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
