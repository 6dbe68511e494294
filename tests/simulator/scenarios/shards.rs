//! How shards move between workers.

use std::collections::BTreeMap;
use std::future::pending;

use super::*;
use quorate::Access;
use quorate::role::RoleHandle;
use quorate::shards::Shard;

const SECOND: Duration = Duration::from_secs(1);

/// The work that is running, and how often work has started.
#[derive(Default)]
struct ShardActivity {
    running: BTreeMap<usize, String>,
    starts: usize,
}

/// Removes a shard from the running ones when its work is dropped.
struct RunningWork {
    activity: Arc<Mutex<ShardActivity>>,
    index: usize,
}

impl Drop for RunningWork {
    fn drop(&mut self) {
        self.activity.lock().running.remove(&self.index);
    }
}

struct ShardScenario {
    scenario: Scenario,
    count: usize,
    activity: Arc<Mutex<ShardActivity>>,
}

impl ShardScenario {
    fn new(count: usize, config: fn(Config) -> Config) -> Self {
        let scenario = Scenario::of(Builder::new(Seed::new(7)).config(config));
        Self { scenario, count, activity: Arc::default() }
    }

    /// Starts a worker whose work needs `finish` to stop. The grace period is 2 s.
    fn start(&self, store: &Store, name: &str, finish: Duration) -> RoleHandle {
        let activity = Arc::clone(&self.activity);
        let cluster = self.scenario.cluster.clone();
        let worker = name.to_owned();
        let run = store.shards("s", self.count).run(name, async move |shard: Shard| {
            activity.lock().starts += 1;
            if let Some(other) = activity.lock().running.insert(shard.index(), worker.clone()) {
                cluster.fail(format!("{other} still works on the shard {}", shard.index()));
            }
            let _running = RunningWork { activity: Arc::clone(&activity), index: shard.index() };
            shard.stopping().await;
            cluster.clock().sleep(finish).await;
            shard.store().put("saved", "").await.map(drop)
        });
        let handle = run.handle();
        self.scenario.cluster.spawn(async move {
            let _ = run.ttl(TTL).grace(SECOND * 2).await;
        });
        handle
    }

    fn client(&self, name: &str) -> Store {
        self.scenario.wait(self.scenario.cluster.connect(name, Access::all())).unwrap()
    }

    fn member(&self) -> Store {
        self.scenario.store(&self.scenario.leader)
    }

    /// Runs for `span`. Returns the worker that then runs each shard, or "-".
    fn after(&self, span: Duration) -> String {
        self.scenario.run(span);
        let running = &self.activity.lock().running;
        (0..self.count).map(|index| running.get(&index).map_or("-", String::as_str)).collect()
    }

    fn revision(&self) -> u64 {
        self.scenario.wait(self.member().get("k")).unwrap().header.revision.get()
    }
}

/// REC-66
#[test]
fn one_more_worker_moves_only_its_own_share_of_1024_shards() {
    let shards = ShardScenario::new(1024, |config| config);
    let stores: Vec<_> =
        shards.scenario.cluster.names().iter().map(|name| shards.scenario.store(name)).collect();
    for worker in 0..50 {
        shards.start(&stores[worker % 3], &format!("w{worker}"), Duration::ZERO);
    }
    assert!(!shards.after(SECOND * 5).contains('-'));
    let before = shards.activity.lock().running.clone();
    let starts = shards.activity.lock().starts;
    let revision = shards.revision();
    shards.after(TTL);
    assert_eq!(shards.revision(), revision, "idle workers write nothing");

    shards.start(&shards.client("new"), "new", Duration::ZERO);
    assert!(!shards.after(SECOND * 2).contains('-'));
    // The registration, and for each shard the write of its work, its release and its claim.
    assert!(shards.revision() - revision <= 1 + 3 * 20);
    let activity = shards.activity.lock();
    let moved = activity.running.iter().filter(|(index, worker)| before[index] != **worker);
    assert_eq!(moved.map(|(_, worker)| worker.as_str()).collect::<Vec<_>>(), ["new"; 20]);
    assert_eq!(activity.starts - starts, 20, "the work of the other shards has not stopped");
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for worker in activity.running.values() {
        *counts.entry(worker).or_default() += 1;
    }
    assert!(counts.len() == 51 && counts.values().all(|count| (20..=21).contains(count)));
}

/// REC-66: The shards exceed both one transaction (cadence-workflow/cadence#7289) and the pending
/// requests of a client.
#[test]
fn a_client_owns_more_shards_than_it_can_have_requests() {
    let shards = ShardScenario::new(1024, |config| config.max_txn_ops(32).max_pending_requests(64));
    let revision = shards.revision();
    let handle = shards.start(&shards.client("a"), "a", TTL * 100);
    assert_eq!(shards.after(SECOND * 2), "a".repeat(1024));
    assert_eq!(shards.revision() - revision, 2 + 1024 / 32);
    shards.start(&shards.member(), "b", TTL * 100);
    assert_eq!(shards.after(SECOND * 4), ["a", "b"].map(|worker| worker.repeat(512)).concat());
    handle.stop();
    assert_eq!(shards.after(SECOND * 4), "b".repeat(1024));
    assert_eq!((shards.activity.lock().starts, handle.status().gains), (2048, 1));
}

/// REC-67
#[test]
fn the_new_owner_starts_when_the_old_one_has_finished_or_is_overdue() {
    for (finish, moves_at, is_saved) in [(SECOND, SECOND, true), (TTL * 100, SECOND * 2, false)] {
        let shards = ShardScenario::new(4, |config| config);
        shards.start(&shards.member(), "a", finish);
        assert_eq!(shards.after(SECOND), "aaaa");
        shards.start(&shards.member(), "b", finish);
        assert_eq!(shards.after(moves_at - SECOND / 10), "aaaa");
        assert_eq!(shards.after(SECOND / 2), "aabb");
        assert_eq!(
            shards.scenario.wait(shards.member().get("saved")).unwrap().kv.is_some(),
            is_saved
        );
        assert_eq!(shards.activity.lock().starts, 6);
    }
}

/// REC-67: A hand-over waits for no dead worker (akka/akka-core#29034).
#[test]
fn a_hand_over_survives_the_death_of_either_worker() {
    for (dead, owners) in [("a", "bbbb"), ("b", "aaaa")] {
        let shards = ShardScenario::new(4, |config| config);
        shards.start(&shards.client("a"), "a", SECOND);
        assert_eq!(shards.after(SECOND), "aaaa");
        shards.start(&shards.client("b"), "b", SECOND);
        assert_eq!(shards.after(SECOND / 2), "aaaa");
        shards.scenario.cluster.crash_client(dead).unwrap();
        assert_eq!(shards.after(TTL * 3), owners);
    }
}

/// REC-65: A worker that returns does not claim its old shards (apache/kafka#10985).
#[test]
fn a_returning_worker_is_a_new_worker() {
    let shards = ShardScenario::new(4, |config| config);
    let [cut_off, _] = &shards.scenario.others;
    let handle = shards.start(&shards.scenario.store(cut_off), "a", Duration::ZERO);
    shards.after(SECOND);
    shards.start(&shards.member(), "b", Duration::ZERO);
    assert_eq!(shards.after(SECOND), "aabb");
    shards.scenario.cluster.isolate(cut_off).unwrap();
    assert_eq!(shards.after(TTL * 3), "bbbb");
    shards.scenario.cluster.heal();
    assert_eq!(shards.after(TTL * 5), "bbaa");
    assert_eq!(handle.status().gains, 2);
}

/// REC-66
#[test]
fn a_worker_that_restarts_moves_no_shard_of_the_others() {
    let shards = ShardScenario::new(6, |config| config);
    for name in ["a", "b", "c"] {
        shards.start(&shards.client(name), name, Duration::ZERO);
        shards.after(SECOND);
    }
    let before = shards.after(SECOND);
    let starts = shards.activity.lock().starts;
    shards.scenario.cluster.crash_client("b").unwrap();
    shards.start(&shards.member(), "b", Duration::ZERO);
    assert_eq!(shards.after(TTL * 3), before);
    assert_eq!(shards.activity.lock().starts - starts, 2);
}

/// REC-65
#[test]
fn a_deleted_key_ends_only_the_work_that_depends_on_it() {
    let shards = ShardScenario::new(2, |config| config);
    shards.start(&shards.client("a"), "a", TTL * 100);
    assert_eq!(shards.after(SECOND), "aa");
    for (keys, starts) in [("owners/1", 3), ("workers/", 5)] {
        let prefix = [&b"\xffquorate/shards/s/"[..], keys.as_bytes()].concat();
        shards.scenario.wait(shards.member().delete(KeyRange::prefix(prefix))).unwrap();
        assert_eq!(shards.after(SECOND), "aa");
        assert_eq!(shards.activity.lock().starts, starts);
    }
}

/// REC-69
#[test]
fn work_that_fails_or_panics_runs_again_and_stops_no_other_shard() {
    let scenario = Scenario::new();
    let starts = Arc::new(Mutex::new([0; 4]));
    let counted = Arc::clone(&starts);
    let run = scenario.store(&scenario.leader).shards("s", 4).run("a", async move |shard| {
        counted.lock()[shard.index()] += 1;
        match shard.index() {
            0 => Err("an error of the work"),
            1 => panic!("a bug of the work"),
            2 => Ok(()),
            _ => pending().await,
        }
    });
    let ended = scenario.start(run);
    // The pauses add up to 0.1, 0.3, 0.7, 1.5 and 3.1 s.
    scenario.run(SECOND * 2);
    assert_eq!(*starts.lock(), [5, 5, 1, 1]);
    assert!(ended.lock().is_none());
}

/// REC-66
#[test]
fn a_worker_does_not_wait_for_its_own_lost_session_after_an_outage() {
    let shards = ShardScenario::new(4, |config| config);
    let cluster = &shards.scenario.cluster;
    let all = shards.client("a").shards("s", 4);
    shards.scenario.start(all.run("a", async |_| Ok::<_, String>(())).ttl(SECOND * 60));
    let read_token = || shards.scenario.wait(all.owner(0)).unwrap().unwrap().token;
    shards.scenario.run(SECOND);
    let before = read_token();

    for name in cluster.names() {
        cluster.crash(&name).unwrap();
    }
    shards.scenario.run(SECOND * 61);
    for name in cluster.names() {
        cluster.start(&name).unwrap();
    }
    shards.scenario.run(SECOND * 15);
    assert!(read_token() > before);
}
