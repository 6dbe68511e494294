//! The time of the calls that handle many items, with a round trip of 20 ms and a sync of 10 ms.
//!
//! Run the tests with `--nocapture` to see the times.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{Either, select, try_join_all};

use super::{ELECTION, MemberScenario};
use quorate::queue::Queue;
use quorate::schedule::Schedule;
use quorate::{Access, Config, KeyRange, Op, Result, Store};
use quorate_sim::{Builder, Faults, Seed};

const ROUND_TRIP: Duration = Duration::from_millis(20);
const SYNC: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The number of operations in each transaction that fills the store.
const TXN_OPS: usize = 100;

/// Three voters that `a` leads, with fixed times for messages and syncs.
struct SlowCluster(MemberScenario);

impl SlowCluster {
    fn new(configure: fn(Config) -> Config) -> Self {
        let builder = Builder::new(Seed::new(7)).members(3).config(configure);
        let scenario = MemberScenario(builder.build().unwrap());
        scenario.lead("a");
        let one_way = ROUND_TRIP / 2;
        scenario.inject_faults(Faults::none().delay(one_way..one_way));
        for name in scenario.names() {
            scenario.with_machine(&name, |node| node.disk_delay = SYNC).unwrap();
        }
        scenario.advance(ELECTION);
        Self(scenario)
    }

    fn follower(&self) -> Store {
        self.0.store("b").unwrap()
    }

    /// Returns a client of a follower. Its first write, which registers it, is done.
    fn client(&self) -> Store {
        for name in (0..100).map(|number| format!("client-{number}")) {
            let store = self.0.connect(&name, Access::all()).wait().unwrap();
            if self.0.member_of(&name).unwrap() != "a" {
                store.put("registered", "").wait().unwrap();
                return store;
            }
        }
        panic!("all clients use the Raft leader");
    }

    /// Runs `call`, prints the simulated time that it has taken, and compares that with `aim`.
    #[track_caller]
    fn assert_time(
        &self,
        what: &str,
        aim: Duration,
        call: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        self.0.advance(ELECTION);
        let began = self.0.clock().now();
        self.0.block_on(call).unwrap().unwrap();
        let took = self.0.clock().now() - began;
        println!("{what}: {took:.2?} (aim {aim:?})");
        assert!(took <= aim, "{what}: {took:?} (aim {aim:?})");
    }

    /// Commits `count` operations, which `op` creates from their numbers.
    fn fill(&self, count: usize, op: impl Fn(usize) -> Op) {
        let store = self.follower();
        for batch in Vec::from_iter(0..count).chunks(50 * TXN_OPS) {
            let txn =
                |part: &[usize]| store.txn().then(Vec::from_iter(part.iter().copied().map(&op)));
            let txns = Vec::from_iter(batch.chunks(TXN_OPS).map(txn));
            self.0.block_on(try_join_all(txns)).unwrap().unwrap();
        }
    }

    /// Runs a runner with `count` schedules until all of them are stored.
    #[track_caller]
    fn assert_declarations(&self, what: &str, aim: Duration, store: &Store, count: usize) {
        let job = || store.queue("q").enqueue("");
        let given = (0..count).map(|number| Schedule::every(format!("{number:03}"), DAY, job()));
        let runner = store.schedules().with_clock(|| UNIX_EPOCH).run(given);
        let observer = self.follower();
        let clock = self.0.clock();
        let all_stored = async move {
            let records = || KeyRange::prefix(&b"\xffquorate/schedule/"[..]);
            while observer.range(records()).count_only().serializable().await?.count < count as u64
            {
                clock.sleep(SYNC / 10).await;
            }
            Ok(())
        };
        self.assert_time(what, aim, async move {
            match select(runner, Box::pin(all_stored)).await {
                Either::Left((result, _)) => panic!("the runner has ended: {result:?}"),
                Either::Right((result, _)) => result,
            }
        });
    }
}

fn is_empty(queue: &Queue) -> bool {
    queue.counts().wait().unwrap().is_empty()
}

/// SEL-40
#[test]
fn a_runner_declares_200_schedules_within_a_second() {
    let cluster = SlowCluster::new(|config| config);
    let store = cluster.follower();
    cluster.assert_declarations("200 new schedules", SECOND, &store, 200);
    cluster.assert_declarations("200 unchanged schedules, 1 new", SECOND * 3 / 10, &store, 201);
}

/// SEL-40
#[test]
fn a_runner_on_a_client_declares_200_schedules_within_two_seconds() {
    let cluster = SlowCluster::new(|config| config);
    let store = cluster.client();
    cluster.assert_declarations("client, 200 new schedules", SECOND * 2, &store, 200);
    cluster.assert_declarations("client, 200 unchanged, 1 new", SECOND * 3 / 10, &store, 201);
}

/// SEL-40
#[test]
fn a_queue_of_100_000_jobs_is_cleared_within_five_seconds() {
    let cluster = SlowCluster::new(|config| config);
    let queue = cluster.client().queue("q");
    let producer = cluster.follower().queue("q");
    cluster.fill(100_000, |_| producer.enqueue("").into());
    cluster.assert_time("client, clearing 100,000 jobs", SECOND * 5, queue.clear());
    assert!(is_empty(&queue));
}

/// SEL-40: the handle blocks, and so could run its writes one at a time.
#[test]
fn a_blocking_call_clears_a_queue_in_batches_too() {
    let cluster = SlowCluster::new(|config| config);
    let queue = cluster.follower().queue("q");
    cluster.fill(10_000, |_| queue.enqueue("").into());
    let began = cluster.0.clock().now();
    queue.clear().wait().unwrap();
    let took = cluster.0.clock().now() - began;
    println!("clearing 10,000 jobs with `wait`: {took:.2?}");
    // The 40 writes would take 1.2 s one after the other.
    assert!(took < SECOND * 6 / 10 && is_empty(&queue), "{took:?}");
}

/// SEL-40
#[test]
fn the_loops_leave_room_for_other_callers_of_a_small_member() {
    let cluster = SlowCluster::new(|config| config.max_pending_requests(16));
    let store = cluster.follower();
    let queue = store.queue("q");
    for _ in 0..30 {
        store.txn().then(Vec::from_iter((0..TXN_OPS).map(|_| queue.enqueue("")))).wait().unwrap();
    }
    let schedule = |number: u32| Schedule::every(number.to_string(), DAY, queue.enqueue(""));
    let runner = store.schedules().with_clock(|| UNIX_EPOCH).run((0..50).map(schedule));
    let handle = runner.handle();
    cluster.0.spawn(async move { drop(runner.await) });
    let clear = queue.clear();
    cluster.0.spawn(async move { clear.await.unwrap() });
    for _ in 0..100 {
        let puts = Vec::from_iter((0..8).map(|_| store.put("bystander", "")));
        cluster.0.block_on(try_join_all(puts)).unwrap().unwrap();
    }
    assert!(is_empty(&queue));
    assert_eq!(store.schedules().list().wait().unwrap().len(), 50);
    assert_eq!(handle.status().errors, 0);
}

/// KV-19: the 300,000 keys need 22 pages. The window of the link adds some round trips.
#[test]
fn a_client_reads_300_000_small_keys_in_few_round_trips() {
    const KEYS: usize = 300_000;
    let cluster = SlowCluster::new(|config| config);
    cluster.fill(KEYS, |number| Op::put(format!("k/{number:06}"), "value"));
    let client = cluster.client();
    // The buffer of this connection takes 64 KiB in each round trip, and the keys have over 5 MB.
    cluster.assert_time("client, chunks of 300,000 keys", ROUND_TRIP * 100, async move {
        let mut chunks = client.chunks(KeyRange::prefix("k/")).await?;
        let mut keys = 0;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            assert!(chunk.len() <= 1_000);
            keys += chunk.len();
        }
        assert_eq!(keys, KEYS);
        Ok(())
    });
}
