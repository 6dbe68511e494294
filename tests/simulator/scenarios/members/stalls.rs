//! The time for which large work delays the calls of others.
//!
//! Applying an entry takes no simulated time, so these times come only from the commits. Most tests
//! lower the changes of one entry, and the number of keys with them.

use std::time::Duration;

use futures_util::future::{join, join_all};

use super::{ELECTION, MemberScenario};
use quorate::internals::reload;
use quorate::{Compare, Config, KeyRange, Op};
use quorate_sim::{Builder, Faults, Seed};

const ONE_WAY: Duration = Duration::from_millis(10);
const SYNC: Duration = Duration::from_millis(10);

/// A round trip and a sync. A simulated sync takes up to 0.3 ms more than `SYNC`.
const COMMIT: Duration = Duration::from_micros(30_300);

fn prefix() -> KeyRange {
    KeyRange::prefix("k/")
}

impl MemberScenario {
    /// Creates a cluster that `a` leads, with `keys` keys in the prefix.
    fn with_keys(builder: Builder, change: fn(Config) -> Config, keys: usize) -> Self {
        let scenario = Self::build(builder, change);
        scenario.lead("a");
        let puts = Vec::from_iter((0..keys).map(|key| Op::put(format!("k/{key:05}"), "")));
        for puts in puts.chunks(100) {
            scenario.store("a").unwrap().txn().then(puts.to_vec()).wait().unwrap();
        }
        scenario
    }

    /// Gives messages and syncs their fixed times.
    fn delay_commits(&self) {
        self.inject_faults(Faults::none().delay(ONE_WAY..ONE_WAY));
        for name in self.names() {
            self.with_machine(&name, |node| node.disk_delay = SYNC).unwrap();
        }
        self.advance(ELECTION);
    }

    /// Runs `work` while another caller puts a key again and again. Returns its slowest put.
    fn slowest_put_during(&self, work: impl Future<Output = ()> + Send + 'static) -> Duration {
        let (running, ended) = std::sync::mpsc::channel::<()>();
        let work = async move {
            work.await;
            drop(running);
        };
        let clock = self.clock();
        let store = self.store("b").unwrap();
        let bystander = async move {
            let mut slowest = Duration::ZERO;
            while ended.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                let began = clock.now();
                store.put("bystander", "").await.unwrap();
                slowest = slowest.max(clock.now() - began);
            }
            slowest
        };
        self.block_on(join(work, bystander)).unwrap().1
    }
}

fn in_format_1(config: Config) -> Config {
    config.max_format(1)
}

fn small_steps() -> Builder {
    Builder::new(Seed::new(7)).max_changes(10)
}

/// SEL-14: the deletion has as many steps as one of 300,000 keys.
#[test]
fn a_large_delete_stalls_a_put_for_a_quarter_of_a_commit_for_each_step() {
    let scenario = MemberScenario::with_keys(small_steps(), |config| config, 600);
    scenario.delay_commits();
    let delete = scenario.store("a").unwrap().delete(prefix());
    let slowest =
        scenario.slowest_put_during(async move { assert_eq!(delete.await.unwrap().deleted, 600) });
    println!("a put waits {slowest:?} for a deletion in 61 steps");
    // With one step in flight, the put would take its own two commits and those of 60 steps.
    assert!(slowest > COMMIT * 4 && slowest <= COMMIT * 62 / 4, "{slowest:?}");
}

/// KV-57
#[test]
fn a_deletion_in_parts_stalls_no_put_for_more_than_two_commits() {
    let scenario = MemberScenario::with_keys(Builder::new(Seed::new(7)), |config| config, 7600);
    scenario.delay_commits();
    let delete = scenario.store("a").unwrap().delete(prefix()).in_parts();
    let slowest =
        scenario.slowest_put_during(async move { assert_eq!(delete.await.unwrap().deleted, 7600) });
    println!("a put takes {slowest:?} during a deletion in 4 parts");
    assert!(slowest <= COMMIT * 2, "{slowest:?}");
}

/// Returns the time of a write that requires a key in a prefix with the keys of four steps.
fn time_of_exists(change: fn(Config) -> Config) -> Duration {
    let scenario = MemberScenario::with_keys(small_steps(), change, 600);
    scenario.delay_commits();
    let txn = scenario.store("a").unwrap().txn().when(Compare::exists(prefix()));
    let began = scenario.clock().now();
    assert!(txn.then(Op::put("found", "")).wait().unwrap().succeeded());
    let took = scenario.clock().now() - began;
    println!("a write with `exists` takes {took:?}");
    took
}

/// SEL-15
#[test]
fn the_first_key_decides_whether_a_prefix_exists() {
    assert!(time_of_exists(|config| config) < COMMIT * 3 / 2);
}

/// SEL-15: a member of release 0.1.0 takes these steps.
#[test]
fn exists_examines_all_keys_in_format_1() {
    assert!(time_of_exists(in_format_1) > COMMIT * 2);
}

/// HSH-7: a member that has restored its leases computes their hash anew.
#[test]
fn the_hash_of_renewed_leases_is_the_same_after_a_restore() {
    let scenario = MemberScenario::new(3);
    let store = scenario.store("a").unwrap();
    let lease = store.grant(ELECTION * 60).wait().unwrap().id;
    scenario.advance(ELECTION);
    store.keep_alive(lease).wait().unwrap();
    let (restored, kept) = scenario.inspect("a", |core| {
        let restored = reload(&core.machine().snapshot()).unwrap();
        (restored.fingerprint(), core.machine().fingerprint())
    });
    assert_eq!(restored, kept);
}

/// Returns how long a lock stays after the end of its lease, if keys for 100 ticks expire just
/// before that lease. With the real limits, these are 100,000 keys.
fn delay_of_a_dead_holders_lock(change: fn(Config) -> Config) -> Duration {
    const TTL: Duration = Duration::from_secs(8);
    let scenario = MemberScenario::with_keys(Builder::new(Seed::new(7)).max_changes(4), change, 0);
    let store = scenario.store("a").unwrap();
    let puts = (0..400).map(|key| store.put(format!("k/{key}"), "").ttl(TTL));
    for put in scenario.block_on(join_all(puts)).unwrap() {
        put.unwrap();
    }

    // This entry of the lock has a lease that no session renews.
    let expires_at = scenario.clock().now() + TTL;
    let lease = store.grant(TTL).wait().unwrap().id;
    let key = [&b"\xffquorate/lock/l/"[..], lease.to_string().as_bytes()].concat();
    store.put(key, "").lease(lease).wait().unwrap();
    scenario.delay_commits();
    let guard = store.lock("l").acquire().wait().unwrap();
    let delay = scenario.clock().now() - expires_at;
    println!("the lock passes on {delay:?} after the end of its lease");

    guard.release().wait().unwrap();
    scenario
        .wait_until(|| scenario.satisfies("a", |core| core.machine().leases().iter().len() <= 1));
    assert_eq!(store.range(prefix()).wait().unwrap().count, 0);
    delay
}

/// LSE-17
#[test]
fn the_lock_of_a_dead_holder_does_not_wait_for_keys_with_a_ttl() {
    assert!(delay_of_a_dead_holders_lock(|config| config) <= COMMIT * 5);
}

/// LSE-17: a member of release 0.1.0 ends the leases in this order.
#[test]
fn all_leases_end_in_order_of_expiry_in_format_1() {
    assert!(delay_of_a_dead_holders_lock(in_format_1) > COMMIT * 50);
}
