//! Checks that an overload ends with its cause, and that a recovery stays within the budget.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use quorate::internals::{Core, nanos, repetitions, sample, with_buffer_budget};
use quorate::{Access, Config, ErrorKind, KeyRange, Store};
use quorate_sim::network::{Congestion, PauseQueues};
use quorate_sim::node::SimNode;
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Cluster, Faults, Seed};

/// The election timeout.
const SECOND: Duration = Duration::from_secs(1);

const BUDGET: u64 = 256 << 10;

fn default_timers(config: Config) -> Config {
    config.heartbeat_interval(SECOND / 10).election_timeout(SECOND)
}

fn least_budget(config: Config) -> Config {
    default_timers(config).memory_bytes(8 << 20)
}

/// Scales a budget and what follows from it down to [`BUDGET`].
fn small_budget(config: Config) -> Config {
    let config = default_timers(config).max_message_bytes(64 << 10).snapshot_log_bytes(64 << 10);
    with_buffer_budget(config, BUDGET)
}

/// Returns a cluster whose links keep the order of the envelopes, as TCP does.
fn ordered(seed: u64, config: impl Fn(Config) -> Config + Send + 'static) -> Scenario {
    let faults = Faults::none().delay(SECOND / 1_000..SECOND / 1_000);
    Scenario::of(Builder::new(Seed::new(seed)).faults(faults).config(config))
}

/// Returns a cluster in which all clients share one member.
fn single_member() -> Scenario {
    let cluster = Builder::new(Seed::new(7)).members(1).config(small_budget).build().unwrap();
    let leader = cluster.wait_for_leader().unwrap();
    Scenario { cluster, leader, others: <[String; 2]>::default() }
}

impl Scenario {
    /// Starts writes at a fixed rate. Returns the longest latency, for which a failure is endless.
    fn write_steadily(
        &self,
        store: Store,
        value_bytes: u32,
        bytes_per_second: u32,
    ) -> Arc<Mutex<Option<Duration>>> {
        let slowest = Arc::<Mutex<Option<Duration>>>::default();
        let result = Arc::clone(&slowest);
        // An endless task that holds its cluster would keep it in memory.
        let simulation = Arc::downgrade(&self.cluster.shared);
        let clock = self.cluster.clock();
        self.cluster.spawn(async move {
            for number in 0..u64::MAX {
                let clock = clock.clone();
                clock.sleep(SECOND * value_bytes / bytes_per_second).await;
                let put = store.put(format!("key {number}"), vec![7; value_bytes as usize]);
                let slowest = Arc::clone(&slowest);
                let cluster = Cluster { shared: simulation.upgrade().unwrap() };
                cluster.spawn(async move {
                    let start = clock.now();
                    let latency = put.await.map_or(Duration::MAX, |_| clock.now() - start);
                    let mut slowest = slowest.lock();
                    *slowest = slowest.max(Some(latency));
                });
            }
        });
        result
    }

    /// Starts linearizable reads with a pause between them.
    fn read_steadily(&self, store: Store, pause: Duration) {
        let clock = self.cluster.clock();
        self.cluster.spawn(async move {
            loop {
                clock.sleep(pause).await;
                store.get("other").await.unwrap();
            }
        });
    }

    fn with_core<T>(&self, name: &str, read: impl FnOnce(&Core) -> T) -> Option<T> {
        self.cluster.with_machine(name, |node: &mut SimNode| node.core().map(read)).unwrap()
    }

    fn limit(&self, name: &str, bytes_per_second: u32) {
        self.cluster.limit_bandwidth(name, NonZeroU32::new(bytes_per_second).unwrap()).unwrap();
    }

    fn connect_clients(&self, count: usize) -> Vec<Store> {
        let connect = |number| self.cluster.connect(&format!("c{number}"), Access::all()).wait();
        (0..count).map(|number| connect(number).unwrap()).collect()
    }
}

/// At full effort, the clusters of all seeds would otherwise need gigabytes.
#[test]
fn steady_writes_do_not_keep_their_cluster_in_memory() {
    let scenario = ordered(0, default_timers);
    let slowest = scenario.write_steadily(scenario.store(&scenario.leader), 100, 1_000);
    scenario.run(SECOND);
    assert!(slowest.lock().is_some());
    let simulation = Arc::downgrade(&scenario.cluster.shared);
    drop(scenario);
    assert_eq!(simulation.strong_count(), 0);
}

/// LIN-40: Writes fill half of the links of the leader, which drop to a tenth for a while.
#[test]
fn the_latency_returns_to_normal_after_a_congestion() {
    for seed in sample(5, 0..repetitions(200).max(6)) {
        let mut rng = SimRng::for_component(Seed::new(seed), "congestion");
        let scenario = ordered(seed, if seed % 2 == 0 { default_timers } else { least_budget });
        let value_bytes = [2_000, 4_000, 20_000][rng.position(3)];
        let rate = value_bytes * [40, 100][rng.position(2)];
        scenario.limit(&scenario.leader, rate);
        let store = match seed % 3 {
            0 => scenario.store(&scenario.others[0]),
            1 => scenario.store(&scenario.leader),
            _ => scenario.connect_clients(1).remove(0),
        };
        // The smallest buffers pass only 1 MB/s on this link, which the writes alone can fill.
        scenario.cluster.shared.world.lock().connections.enlarge_buffers();
        let slowest = scenario.write_steadily(store, value_bytes, rate / 2);
        let slowest_in = |duration| {
            scenario.run(duration);
            slowest.lock().take().unwrap_or(Duration::MAX)
        };
        let normal = slowest_in(SECOND);

        let duration = rng.duration(SECOND, SECOND * 3);
        let until = nanos(scenario.cluster.clock().now() + duration);
        let congestion = Congestion { bytes_per_second: u64::from(rate / 10), until };
        let leader = scenario.cluster.position(&scenario.leader).unwrap();
        scenario.cluster.shared.world.lock().network.congest(leader, congestion);
        scenario.run(duration);
        let after = [SECOND; 10].map(slowest_in);
        assert!(after[0] > normal * 2, "seed {seed}: no overload");
        assert!(after[9] < normal * 2, "seed {seed}: writes take {after:?}, not {normal:?}");
    }
}

/// Starts a follower that has missed four budgets of data, under writes of 40 KB a second.
fn start_catch_up(seed: u64, bytes_per_second: u32) -> Scenario {
    let scenario = ordered(seed, small_budget);
    let follower = &scenario.others[0];
    let store = scenario.store(&scenario.leader);
    scenario.cluster.crash(follower).unwrap();
    for number in 0..100 {
        store.put(format!("old {number}"), vec![7; 10_000]).wait().unwrap();
    }
    if seed % 2 == 1 {
        scenario.cluster.wipe(follower).unwrap();
    }
    scenario.limit(follower, bytes_per_second);
    scenario.cluster.start(follower).unwrap();
    scenario.write_steadily(store, 4_000, 40_000);
    scenario
}

/// CFG-60, CFG-62: The checker of the bounds watches the log of the leader.
#[test]
fn a_member_with_twice_the_speed_of_the_writes_catches_up_within_the_budget() {
    for seed in 0..repetitions(40).max(2) {
        let scenario = start_catch_up(seed, 84_000);
        scenario.run(SECOND * 45);
        let follower = &scenario.others[0];
        scenario.store(follower).get("any").timeout(SECOND / 4).wait().unwrap();
        let counters = scenario.with_core(follower, |core| core.inspector().counters()).unwrap();
        assert!(counters.installed_snapshots > 1, "seed {seed}");
        assert_eq!(scenario.with_core(&scenario.leader, Core::stuck_members), Some(Vec::new()));
        let queued = scenario.cluster.shared.world.lock().network.peak_queue_bytes;
        assert!(queued < BUDGET, "seed {seed}: {queued} bytes wait for a link");
    }
}

/// CFG-61
#[test]
fn the_leader_names_a_member_that_is_too_slow_to_catch_up() {
    let scenario = start_catch_up(0, 44_000);
    let stuck = || scenario.with_core(&scenario.leader, Core::stuck_members).unwrap();
    scenario.run(SECOND * 70);
    assert_eq!(stuck(), scenario.others[..1]);
    scenario.cluster.heal();
    scenario.run(SECOND * 10);
    assert_eq!(stuck(), [""; 0]);
}

/// Returns a cluster whose members may hold 256 KiB of unsaved values, and keep 4 MiB of entries.
fn with_early_snapshots(seed: u64) -> Scenario {
    ordered(seed, |config| {
        let config = least_budget(config).max_message_bytes(64 << 10);
        config.snapshot_log_bytes(128 << 10).value_memory_bytes(256 << 10)
    })
}

impl Scenario {
    /// Blocks or unblocks the snapshot worker of a member. The worker must be idle.
    fn block_snapshots(&self, name: &str, is_blocked: bool) {
        let set = |node: &mut SimNode| node.running_mut().unwrap().is_job_running = is_blocked;
        self.cluster.with_machine(name, set).unwrap();
    }

    fn held_bytes(&self, name: &str) -> u64 {
        self.with_core(name, |core| core.machine().mvcc().value_bytes()).unwrap()
    }

    /// Makes the first follower miss 3.6 MB of entries, and blocks its snapshots. Returns when the
    /// unsaved values of the follower exceed their limit.
    fn start_backlog(&self, value_bytes: usize) {
        let follower = &self.others[0];
        self.block_snapshots(follower, true);
        self.limit(follower, 200_000);
        let store = self.store(&self.leader);
        for number in 0..3_600_000 / value_bytes {
            store.put(format!("key {number}"), vec![7; value_bytes]).wait().unwrap();
        }
        self.cluster.heal();
        for _ in 0..500 {
            if self.held_bytes(follower) > 256 << 10 {
                return;
            }
            self.run(SECOND / 100);
        }
        panic!("the follower has only {} bytes of values", self.held_bytes(follower));
    }
}

/// CFG-65
#[test]
fn a_large_backlog_waits_for_a_snapshot_that_lags() {
    for (seed, value_bytes) in (0..).zip([30_000, 60_000, 200_000]) {
        let scenario = with_early_snapshots(seed);
        let follower = &scenario.others[0];
        scenario.start_backlog(value_bytes);
        scenario.run(SECOND / 2);
        let held = scenario.held_bytes(follower);
        assert!(held < 1_500_000, "seed {seed}: {held} bytes of values are in memory");

        scenario.block_snapshots(follower, false);
        let installed = |core: &Core| core.inspector().counters().installed_snapshots;
        let installed_before = scenario.with_core(follower, installed);
        scenario.store(follower).get("any").timeout(SECOND * 2).wait().unwrap();
        assert_eq!(scenario.with_core(follower, installed), installed_before, "seed {seed}");
    }
}

/// CFG-65: The snapshot never ends, and the quorum needs the member.
#[test]
fn a_catch_up_pauses_for_at_most_an_election_timeout() {
    let scenario = with_early_snapshots(7);
    scenario.start_backlog(60_000);
    scenario.cluster.crash(&scenario.others[1]).unwrap();
    scenario.store(&scenario.leader).put("key", "value").timeout(SECOND * 2).wait().unwrap();
}

/// CFG-59, CFG-65: The follower misses one entry, and its snapshot never ends.
#[test]
fn a_small_backlog_does_not_wait_for_a_snapshot() {
    let scenario = with_early_snapshots(7);
    let follower = &scenario.others[0];
    scenario.block_snapshots(follower, true);
    let store = scenario.store(&scenario.leader);
    let put = |number: u32| store.put(format!("key {number}"), vec![7; 60_000]).wait().unwrap();
    let read = || scenario.store(follower).get("any").timeout(SECOND / 2).wait().unwrap();
    for number in 0..5 {
        put(number);
    }
    read();
    assert!(scenario.held_bytes(follower) > 256 << 10);

    scenario.cluster.isolate(follower).unwrap();
    put(5);
    scenario.cluster.heal();
    read();
}

/// CFG-62: Each read sends a heartbeat, after which the `raft` crate would send a further append.
#[test]
fn a_backlog_is_not_copied_into_the_queue_of_a_slow_link() {
    let scenario = ordered(7, |config| small_budget(config).snapshot_log_bytes(8 << 20));
    let store = scenario.store(&scenario.leader);
    scenario.limit(&scenario.others[0], 100_000);
    for _ in 0..50 {
        scenario.wait(store.put("key", vec![7; 20_000])).unwrap();
        scenario.wait(store.get("other")).unwrap();
    }
    let queued = scenario.cluster.shared.world.lock().network.peak_queue_bytes;
    assert!(queued < BUDGET / 4, "{queued} bytes wait for a link");

    store.put("largest", vec![7; 900_000]).wait().unwrap();
    let read = scenario.store(&scenario.others[0]).get("largest").timeout(SECOND * 22);
    assert!(read.wait().unwrap().kv.is_some());
}

/// LIN-41: The follower lacks 0.8 MB. Each queued heartbeat has a response, after which the `raft`
/// crate would repeat a whole append.
#[test]
fn a_follower_is_sent_little_more_than_it_lacks_after_a_pause_with_queues() {
    const PAUSE: Duration = Duration::from_secs(15);
    for (has_budget, capacity) in [(false, 256), (false, 16), (true, 256), (true, 1)] {
        let scenario = ordered(7, if has_budget { least_budget } else { default_timers });
        let store = scenario.store(&scenario.leader);
        let slowest = scenario.write_steadily(store.clone(), 1_024, 50 * 1_024);
        scenario.read_steadily(store, SECOND / 50);
        scenario.run(SECOND);

        let follower = &scenario.others[0];
        let position = scenario.cluster.position(follower).unwrap();
        let paused_until = nanos(scenario.cluster.clock().now() + PAUSE);
        let queues = PauseQueues { capacity, round_trip: SECOND / 500, paused_until };
        let world = &scenario.cluster.shared.world;
        world.lock().network.queue_during_pause(position, queues);
        world.lock().network.bulk_bytes.clear();
        scenario.cluster.pause(follower, PAUSE).unwrap();
        scenario.run(PAUSE);

        let read = scenario.store(follower).get("other").timeout(SECOND * 3);
        read.wait().unwrap();
        let sent = world.lock().network.bulk_bytes[&position];
        assert!(sent < 2_000_000, "{sent} bytes with queues of {capacity}");
        assert!(slowest.lock().unwrap() < SECOND / 10);
    }
}

/// LIN-42: The transport passes 80 envelopes a second in each lane, for 50 puts and 20 gets.
#[test]
fn a_follower_keeps_up_on_a_transport_with_one_request_for_each_envelope() {
    let scenario = ordered(7, default_timers);
    let store = scenario.store(&scenario.leader);
    scenario.write_steadily(store.clone(), 1_024, 50 * 1_024);
    scenario.read_steadily(store, SECOND / 20);
    let follower = &scenario.others[0];
    let position = scenario.cluster.position(follower).unwrap();
    let paused_until = nanos(scenario.cluster.clock().now() + SECOND / 2);
    let queues = PauseQueues { capacity: 256, round_trip: SECOND / 80, paused_until };
    scenario.cluster.shared.world.lock().network.queue_during_pause(position, queues);
    scenario.run(SECOND * 20);
    scenario.store(follower).get("other").timeout(SECOND * 3 / 4).wait().unwrap();
}

/// CFG-63, CFG-64: The pool holds one frame, and each frame takes longer than a pong may.
#[test]
fn clients_take_turns_with_large_frames_and_keep_their_links() {
    const VALUE_BYTES: usize = 400_000;
    for kind in ["get", "previous value", "put", "watch"] {
        let scenario = single_member();
        let ends = Arc::<Mutex<Vec<Duration>>>::default();
        let clients = scenario.connect_clients(4);
        let sessions = clients.iter().map(|client| client.session(Duration::ZERO).wait().unwrap());
        let sessions = Vec::from_iter(sessions);

        for (number, client) in clients.into_iter().enumerate() {
            let name = format!("c{number}");
            let put = scenario.store(&scenario.leader).put(name.clone(), vec![7; VALUE_BYTES]);
            let revision = put.wait().unwrap().header.revision;
            let rate = NonZeroU32::new(200_000).unwrap();
            scenario.cluster.limit_client_bandwidth(&name, rate).unwrap();
            let clock = scenario.cluster.clock();
            let ends = Arc::clone(&ends);
            scenario.cluster.spawn(async move {
                let timeout = SECOND * 20;
                let put = |bytes| client.put(name.clone(), vec![7; bytes]).timeout(timeout);
                let is_done = match kind {
                    "get" => client.get(name.clone()).timeout(timeout).await.is_ok(),
                    "previous value" => put(0).prev_value().await.is_ok(),
                    "put" => put(VALUE_BYTES).await.is_ok(),
                    _ => {
                        let watch = client.watch(name.clone()).from_revision(revision);
                        let batch = watch.start().unwrap().next().await.unwrap().unwrap();
                        batch.events().len() == 1
                    }
                };
                assert!(is_done, "{kind}");
                ends.lock().push(clock.now());
            });
        }
        for _ in 0..1_000 {
            scenario.run(SECOND / 100);
            let is_linked = |number| scenario.cluster.member_of(&format!("c{number}")).is_some();
            assert!((0..4).all(is_linked), "{kind}");
        }
        let ends = ends.lock();
        assert_eq!(ends.len(), 4, "{kind}");
        assert!(ends.windows(2).all(|pair| pair[1] - pair[0] > SECOND / 2), "{kind}: {ends:?}");
        assert!(sessions.iter().all(|session| !session.is_lost()), "{kind}");
    }
}

/// CFG-63, CFG-64
#[test]
fn a_client_that_does_not_read_blocks_no_other() {
    let scenario = single_member();
    let [frozen, healthy] = scenario.connect_clients(2).try_into().unwrap();
    healthy.put("large", vec![7; 900_000]).wait().unwrap();
    let put = |number| healthy.put(format!("small/{number}"), vec![7; 4_000]).wait().unwrap();
    let puts = Vec::from_iter((0..50).map(put));
    scenario.cluster.limit_client_bandwidth("c0", NonZeroU32::new(500_000).unwrap()).unwrap();
    let late = scenario.start(frozen.get("large").timeout(SECOND * 30));
    scenario.cluster.pause_client("c0", SECOND * 8).unwrap();

    let start = scenario.cluster.clock().now();
    let small = healthy.watch(KeyRange::prefix("small/"));
    assert_eq!(small.clone().list().wait().unwrap().kvs.len(), 50);
    let mut watcher = small.from_revision(puts[0].header.revision).start().unwrap();
    scenario.wait(async move { watcher.next().await }).unwrap().unwrap();
    assert!(scenario.cluster.clock().now() - start < SECOND / 2, "parts wait for no other client");

    healthy.get("large").timeout(SECOND * 3).wait().unwrap();
    scenario.run(SECOND * 15);
    late.lock().take().unwrap().unwrap();
}

/// CFG-64: On a new link, the client would send its pending writes again.
#[test]
fn a_client_keeps_its_link_while_a_busy_member_holds_its_requests_back() {
    for (seed, budget) in (0..).zip([default_timers, least_budget].repeat(2)) {
        let config =
            move |config| budget(config).max_request_bytes(150_000).max_pending_bytes(400_000);
        let scenario = ordered(seed, config);
        let client = scenario.connect_clients(1).remove(0);
        // The client would rightly leave a follower, which lags on the slow link.
        let member = Some(scenario.leader.clone());
        while scenario.cluster.member_of("c0") != member {
            scenario.cluster.reset_connection("c0").unwrap();
            scenario.run(SECOND);
        }
        for follower in &scenario.others {
            scenario.limit(follower, 50_000);
        }
        scenario.run(SECOND / 8 * u32::try_from(seed).unwrap());

        let put = || scenario.start(client.put("key", vec![7; 110_000]).timeout(SECOND * 30));
        let puts = [put(), put(), put()];
        while puts.iter().any(|put| put.lock().is_none()) {
            scenario.run(SECOND / 100);
            assert_eq!(scenario.cluster.member_of("c0"), member, "seed {seed}");
        }
        for put in puts {
            put.lock().take().unwrap().unwrap();
        }
    }
}

/// CFG-64: The member cannot process the request, because the client takes no output.
#[test]
fn a_client_that_does_not_read_loses_the_room_of_its_request() {
    let scenario = single_member();
    let [frozen, healthy] = scenario.connect_clients(2).try_into().unwrap();
    frozen.put("large", vec![7; 900_000]).wait().unwrap();
    scenario.run(SECOND);
    scenario.cluster.limit_client_bandwidth("c0", NonZeroU32::new(200_000).unwrap()).unwrap();
    scenario.start(frozen.get("large").timeout(SECOND * 30));
    scenario.run(SECOND / 10);
    scenario.start(frozen.put("key", vec![7; 100_000]).timeout(SECOND * 30));
    scenario.run(SECOND * 2);
    scenario.cluster.pause_client("c0", SECOND * 20).unwrap();

    let start = scenario.cluster.clock().now();
    healthy.put("key", vec![7; 900_000]).timeout(SECOND * 4).wait().unwrap();
    assert!(scenario.cluster.clock().now() - start > SECOND, "the frozen client had the room");
}

/// CFG-63
#[test]
fn a_client_with_a_stream_of_small_responses_gives_up_its_turn() {
    let scenario = single_member();
    let [busy, other] = scenario.connect_clients(2).try_into().unwrap();
    other.put("large", vec![7; 100_000]).wait().unwrap();
    other.put("small", vec![7; 20_000]).wait().unwrap();
    scenario.cluster.limit_client_bandwidth("c0", NonZeroU32::new(2_000_000).unwrap()).unwrap();
    for _ in 0..100 {
        let busy = busy.clone();
        scenario.cluster.spawn(async move { while busy.get("small").await.is_ok() {} });
    }
    busy.get("large").wait().unwrap();

    other.get("large").timeout(SECOND * 2).wait().unwrap();
}

/// CFG-63
#[test]
fn a_compaction_ends_the_chunks_of_a_client_only_after_a_while() {
    let scenario = single_member();
    let client = scenario.connect_clients(1).remove(0);
    let put = |number| client.put(format!("{number}"), vec![7; 9_000]).wait().unwrap();
    for number in 0..9 {
        put(number);
    }
    let mut chunks = client.chunks(KeyRange::all()).wait().unwrap();
    client.compact(put(1).header.revision).wait().unwrap();
    for _ in 0..6 {
        scenario.run(SECOND * 4);
        let [kv] = chunks.next().wait().unwrap().unwrap().try_into().unwrap();
        assert_eq!(kv.version(), 1);
    }
    scenario.run(SECOND * 20);
    let error = chunks.next().wait().unwrap().unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Compacted(_)), "{error}");
}
