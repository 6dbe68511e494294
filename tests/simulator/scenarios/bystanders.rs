//! Scenarios in which healthy callers must keep their sessions, and make progress.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::clients::connect_to;
use quorate::internals::{repetitions, sample};
use quorate::lock::LockGuard;
use quorate::{Access, Compare, Config, ErrorKind, KeyRange, Op, Result, Session, Store};
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Cluster, Faults, Seed};

const SECOND: Duration = Duration::from_secs(1);
const TWO_MEGABITS: NonZeroU32 = NonZeroU32::new(250_000).unwrap();

/// A cluster with well-behaved callers (the bystanders), and other callers that compete with them.
struct Neighborhood {
    cluster: Cluster,
    rng: SimRng,
    holders: Vec<(Session, LockGuard)>,
    has_ended: Arc<AtomicBool>,
}

impl Neighborhood {
    fn new(seed: u64, builder: impl FnOnce(Builder) -> Builder) -> Self {
        let mut rng = SimRng::new(Seed::new(seed));
        let has_ended = Arc::default();
        // A constant delay keeps the order of the envelopes, as TCP does.
        let delay = rng.duration(SECOND / 1_000, SECOND / 100);
        let faults = Faults::none().delay(delay..delay);
        let cluster = builder(Builder::new(Seed::new(seed)).faults(faults)).build().unwrap();
        cluster.wait_for_leader().unwrap();
        Self { cluster, rng, holders: Vec::new(), has_ended }
    }

    fn client(&self, name: &str) -> Store {
        self.cluster.connect(name, Access::all()).wait().unwrap()
    }

    fn any_member(&mut self) -> String {
        self.rng.pick(&self.cluster.names()).unwrap().clone()
    }

    fn members(&self) -> Vec<Store> {
        self.cluster.names().iter().map(|name| self.cluster.store(name).unwrap()).collect()
    }

    /// Holds a lock until the end of the test. A `ttl` of zero selects the shortest TTL.
    fn hold(&mut self, store: &Store, ttl: Duration) {
        let session = store.session(ttl).wait().unwrap();
        let guard =
            store.lock(format!("lock{}", self.holders.len())).acquire().session(&session).wait();
        self.holders.push((session, guard.unwrap()));
    }

    /// Starts callers that repeat a call with pauses. An unexpected error fails the test.
    fn repeat<T, F: IntoFuture<Output = Result<T>, IntoFuture: Send>>(
        &self,
        callers: usize,
        pause: Duration,
        call: impl Fn() -> F + Clone + Send + 'static,
        is_expected: fn(&quorate::Error) -> bool,
    ) {
        for _ in 0..callers {
            let cluster = self.cluster.clone();
            let has_ended = Arc::clone(&self.has_ended);
            let call = call.clone();
            self.cluster.spawn(async move {
                while !has_ended.load(Ordering::Relaxed) {
                    let future = call().into_future();
                    if let Err(error) = future.await
                        && !is_expected(&error)
                    {
                        cluster.fail(format!("a call fails: {error}"));
                        return;
                    }
                    cluster.clock().sleep(pause).await;
                }
            });
        }
    }

    /// Lets a caller on each member, and a client, hold a lock and put a small key.
    fn add_bystanders(&mut self, ttl: Duration, is_expected: fn(&quorate::Error) -> bool) {
        for store in self.members().into_iter().chain([self.client("bystander")]) {
            self.hold(&store, ttl);
            self.repeat(1, SECOND / 2, move || store.put("bystander", ""), is_expected);
        }
    }

    fn run(&self, duration: Duration) {
        self.cluster.run_for(duration).unwrap();
        let lost = self.holders.iter().filter(|(_, guard)| guard.is_lost()).count();
        assert_eq!(lost, 0, "lost sessions with the seed {}", self.cluster.seed());
    }

    fn finish(self) {
        self.has_ended.store(true, Ordering::Relaxed);
        self.cluster.heal();
        self.run(SECOND * 2);
        // A caller that has not ended would keep its cluster in memory.
        while Arc::strong_count(&self.has_ended) > 1 {
            self.run(SECOND);
        }
    }

    fn clients_by_member(&self, count: usize) -> Vec<usize> {
        let mut counts =
            BTreeMap::from_iter(self.cluster.names().into_iter().map(|name| (name, 0)));
        for number in 0..count {
            if let Some(member) = self.cluster.member_of(&format!("worker{number}")) {
                *counts.get_mut(&member).unwrap() += 1;
            }
        }
        counts.into_values().collect()
    }
}

fn is_overload(error: &quorate::Error) -> bool {
    matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Overloaded)
}

/// SEL-19
#[test]
fn renewals_overtake_bulk_data_on_a_slow_link() {
    for seed in 0..repetitions(60) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder.members(1));
        let store = neighborhood.client("slow");
        let bytes = *neighborhood.rng.pick(&[90 << 10, 900_000]).unwrap();
        let value = Bytes::from(vec![7; bytes]);
        store.put("large", value.clone()).wait().unwrap();
        neighborhood.hold(&store, Duration::ZERO);
        neighborhood.cluster.limit_client_bandwidth("slow", TWO_MEGABITS).unwrap();

        let writer = store.clone();
        let reader = store;
        if seed % 3 != 1 {
            neighborhood.repeat(
                40,
                SECOND,
                move || writer.put("other", value.clone()),
                is_overload,
            );
        }
        if seed % 3 != 0 {
            neighborhood.repeat(256, SECOND, move || reader.get("large"), is_overload);
        }
        neighborhood.run(SECOND * 45);
        neighborhood.finish();
    }
}

/// SEL-19
#[test]
fn a_client_stays_with_its_member_while_large_responses_fill_a_slow_link() {
    for seed in 0..repetitions(20) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder);
        let store = neighborhood.client("slow");
        store.put("large", vec![7; 900_000]).wait().unwrap();
        neighborhood.hold(&store, Duration::ZERO);
        neighborhood.cluster.limit_client_bandwidth("slow", TWO_MEGABITS).unwrap();
        let member = neighborhood.cluster.member_of("slow");
        neighborhood.repeat(
            2,
            Duration::ZERO,
            move || store.get("large").serializable(),
            is_overload,
        );
        for _ in 0..30 {
            neighborhood.run(SECOND);
            assert_eq!(neighborhood.cluster.member_of("slow"), member, "seed {seed}");
        }
        neighborhood.finish();
    }
}

/// SEL-18
#[test]
fn renewals_overtake_bulk_data_on_the_slow_links_of_a_member() {
    for seed in 0..repetitions(40) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder);
        neighborhood.add_bystanders(SECOND * 10, is_overload);
        for member in neighborhood.cluster.names() {
            neighborhood.cluster.limit_bandwidth(&member, TWO_MEGABITS).unwrap();
        }
        let member = neighborhood.any_member();
        let store = neighborhood.cluster.store(&member).unwrap();
        let value = Bytes::from(vec![7; 90 << 10]);
        neighborhood.repeat(40, SECOND, move || store.put("large", value.clone()), is_overload);
        neighborhood.run(SECOND * 30);
        neighborhood.finish();
    }
}

/// SEL-18
#[test]
fn bystanders_make_progress_beside_greedy_clients() {
    for seed in 0..repetitions(60) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder);
        let store = neighborhood.client("greedy");
        let value = Bytes::from(vec![7; 100_000]);
        for first in 0..20 {
            let puts = (0..100).map(|at| Op::put(format!("keys/{first}/{at}"), ""));
            store.txn().then(puts.collect::<Vec<_>>()).wait().unwrap();
        }
        store.put("large", value.clone()).wait().unwrap();
        neighborhood.add_bystanders(Duration::ZERO, |_| false);
        // The simulation has no processor time, so the links between the members limit the rate.
        for member in neighborhood.cluster.names() {
            neighborhood
                .cluster
                .limit_bandwidth(&member, NonZeroU32::new(1_000_000).unwrap())
                .unwrap();
        }

        let exists = || Compare::version(KeyRange::prefix("keys/")).greater_than(0);
        let scan = move |store: &Store| (0..99).fold(store.txn(), |txn, _| txn.when(exists()));
        for number in 0..=neighborhood.rng.below(3) {
            let store = neighborhood.client(&format!("greedy{number}"));
            let value = value.clone();
            match (seed + number) % 3 {
                0 => neighborhood.repeat(
                    100,
                    SECOND,
                    move || store.put("k", value.clone()),
                    is_overload,
                ),
                1 => {
                    neighborhood.repeat(
                        2,
                        SECOND,
                        move || scan(&store).then(Op::put("k", "")),
                        is_overload,
                    );
                }
                _ => neighborhood.repeat(
                    9,
                    SECOND,
                    move || store.put("large", "").ignore_value(),
                    is_overload,
                ),
            }
        }
        neighborhood.run(SECOND * 8);
        neighborhood.finish();
    }
}

/// DUR-23, DUR-37
#[test]
fn nearly_full_disks_recover_after_a_deletion() {
    for seed in sample(2, 0..repetitions(60)) {
        let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(16 << 10);
        let count = if seed % 3 == 0 { 1 } else { 3 };
        let mut neighborhood =
            Neighborhood::new(seed, |builder| builder.members(count).config(small));
        for position in 0..count {
            let disk = neighborhood.cluster.shared.world.lock().machines[position].disk.clone();
            disk.set_capacity(Some(disk.used() + (2 << 20) + neighborhood.rng.below(50_000)));
        }

        neighborhood.add_bystanders(Duration::ZERO, |error| error.kind() == ErrorKind::NoSpace);
        let store = neighborhood.client("filler");
        let value = Bytes::from(vec![7; 10_000]);
        let put = |key: String| {
            let fits = |_: &_| {
                let result = store.put(key.clone(), value.clone()).wait();
                assert!(
                    result.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::NoSpace),
                    "{result:?}"
                );
                neighborhood.run(if result.is_ok() { SECOND / 100 } else { SECOND });
                result.is_ok()
            };
            (0..15).find(fits).is_some()
        };

        store.queue("jobs").enqueue("job").wait().unwrap();
        // Overwriting one key always fits, because the cluster compacts its history when space is
        // low.
        assert!((0..400).all(|_| put("same".to_owned())), "seed {seed}");
        let filled = (0..999).take_while(|at| put(format!("data/{}/{at}", at % 2))).count();
        assert!((90..210).contains(&filled), "seed {seed}: {filled} keys fit");

        let session = store.session(Duration::ZERO).wait().unwrap();
        // A write must not use the reserved disk space just because its keys look like lock
        // entries.
        let lease = session.lease();
        let entry = |at| Op::put(format!("{at}/{lease}"), "").lease(lease);
        let entries = store.txn().then((0..99).map(entry).collect::<Vec<_>>()).wait();
        assert_eq!(entries.unwrap_err().kind(), ErrorKind::NoSpace, "seed {seed}");

        let job = store.queue("jobs").claim().session(&session).wait().unwrap();
        job.ack().then(Op::put("result", "ok")).wait().unwrap();
        let guard = store.lock("cleanup").acquire().session(&session).wait().unwrap();
        guard.store().txn().then(Op::delete(KeyRange::prefix("data/0/"))).wait().unwrap();
        assert!((0..filled / 4).all(|at| put(format!("more/{at}"))), "seed {seed}");
        neighborhood.finish();
    }
}

/// DUR-33. The disks hold about six margins, of which the reserves of these short segments take
/// more than one.
#[test]
fn small_disks_refuse_no_write_to_one_key() {
    for seed in sample(2, 0..repetitions(60)) {
        let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(16 << 10);
        let count = if seed % 3 == 0 { 1 } else { 3 };
        let neighborhood = Neighborhood::new(seed, |builder| builder.members(count).config(small));
        for position in 0..count {
            neighborhood.cluster.shared.world.lock().machines[position]
                .disk
                .set_capacity(Some(1_500 << 10));
        }
        let store = neighborhood.members().remove(0);
        let puts = (0..2_000).map(|_| store.put("same", vec![7; 2_000]).wait());
        assert_eq!(puts.filter(Result::is_err).count(), 0, "seed {seed}");
    }
}

/// DUR-36. The callers use the leader or a follower, whose own disk always has room.
#[test]
fn writes_wait_while_the_disks_of_other_members_are_briefly_full() {
    for own in 0..3 {
        let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(16 << 10);
        let mut neighborhood = Neighborhood::new(0, |builder| builder.config(small));
        let store = neighborhood.members().remove(own);
        neighborhood.hold(&store, Duration::ZERO);
        let value = Bytes::from(vec![7; 15_000]);
        neighborhood.repeat(2, SECOND / 10, move || store.put("same", value.clone()), |_| false);
        for free_bytes in [300 << 10, 4 << 20] {
            for position in (0..3).filter(|position| *position != own) {
                let disk = neighborhood.cluster.shared.world.lock().machines[position].disk.clone();
                disk.set_capacity(Some(disk.used() + free_bytes));
            }
            neighborhood.run(SECOND);
        }
        neighborhood.finish();
    }
}

/// DUR-36
#[test]
fn writes_wait_for_full_disks_only_at_first_and_locks_pass_them() {
    let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(16 << 10);
    let mut neighborhood = Neighborhood::new(0, |builder| builder.config(small));
    let store = neighborhood.members().remove(0);
    for position in 0..3 {
        let disk = neighborhood.cluster.shared.world.lock().machines[position].disk.clone();
        disk.set_capacity(Some(disk.used() + (250 << 10)));
    }
    let put = || store.put("key", vec![7; 2_000]);
    let error = (0..99).find_map(|_| put().timeout(SECOND / 2).wait().err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");

    let clock = neighborhood.cluster.clock();
    let start = clock.now();
    let flooder = store.clone();
    let flood = move || flooder.put("key", vec![7; 2_000]);
    neighborhood.repeat(100, SECOND, flood, |error| error.kind() == ErrorKind::NoSpace);
    neighborhood.hold(&store, Duration::ZERO);
    assert!(clock.now() < start + SECOND);
    for _ in 0..3 {
        assert_eq!(put().wait().unwrap_err().kind(), ErrorKind::NoSpace);
        assert!((start + SECOND * 2..start + SECOND * 4).contains(&clock.now()));
    }
    neighborhood.finish();
}

/// DUR-36: The shortage begins while small and medium jobs fill the window of their caller.
#[test]
fn locks_pass_the_writes_that_are_in_flight_when_the_disks_fill_up() {
    // A faster flood would fill the buffer of the simulated connection.
    let cases = [
        (Caller::Member, 2_000, SECOND / 50),
        (Caller::Member, 6_000, SECOND / 50),
        (Caller::Client, 2_000, SECOND / 4),
    ];
    for (caller, bytes, pause) in cases {
        let small = |config: Config| config.segment_bytes(1 << 20).max_request_bytes(16 << 10);
        let neighborhood = Neighborhood::new(0, |builder| builder.config(small));
        let cluster = &neighborhood.cluster;
        let own = (cluster.position(&cluster.leader().unwrap()).unwrap() + 1) % 3;
        let member = neighborhood.members().remove(own);
        let store = match caller {
            Caller::Member => member.clone(),
            Caller::Client => connect_to(cluster, "client", &cluster.names()[own]),
        };
        for position in (0..3).filter(|position| *position != own) {
            let disk = cluster.shared.world.lock().machines[position].disk.clone();
            disk.set_capacity(Some(disk.used() + (5 << 20)));
        }
        let queue = store.queue("flood");
        let flood = move || queue.enqueue(vec![7; bytes]);
        neighborhood.repeat(100, pause, flood, |error| error.kind() == ErrorKind::NoSpace);

        for _ in 0..30 {
            let guard = store.lock("l").acquire().timeout(SECOND / 2).wait().unwrap();
            guard.release().timeout(SECOND / 2).wait().unwrap();
            member.delete(KeyRange::prefix("old/")).timeout(SECOND / 2).wait().unwrap();
            neighborhood.run(SECOND / 5);
        }
        assert_eq!(store.put("key", "").wait().unwrap_err().kind(), ErrorKind::NoSpace);
        neighborhood.finish();
    }
}

// The free space of a member that takes all writes, only cleanup, or no entries.
const DATA_KIB: u64 = 480;
const CLEANUP_KIB: u64 = 230;
const EXHAUSTED_KIB: u64 = 50;

#[derive(Clone, Copy, Debug)]
enum Caller {
    Member,
    Client,
}

/// A member that has just stopped taking entries for lack of space, and one of its callers.
#[derive(Clone)]
struct ExhaustedMember {
    cluster: Cluster,
    position: usize,
    store: Store,
    session: Session,
}

impl ExhaustedMember {
    /// Leaves `earlier_kib` free for longer than writes wait for room, and then fills the disk.
    fn new(position: usize, earlier_kib: u64, caller: Caller) -> Self {
        let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(16 << 10);
        let neighborhood = Neighborhood::new(0, |builder| builder.config(small));
        let cluster = neighborhood.cluster.clone();
        let name = cluster.names().remove(position);
        let store = match caller {
            Caller::Member => cluster.store(&name).unwrap(),
            Caller::Client => connect_to(&cluster, "client", &name),
        };
        let session = store.session(SECOND * 60).wait().unwrap();
        let member = Self { cluster, position, store: store.clone(), session };

        // A member measures its free space regularly only once that space is tight.
        member.set_free(DATA_KIB);
        for _ in 0..5 {
            store.put("key", vec![7; 15_000]).wait().unwrap();
        }
        store.delete("key").wait().unwrap();
        neighborhood.run(SECOND * 2);
        member.set_free(earlier_kib);
        neighborhood.run(SECOND * 5);
        member.set_free(EXHAUSTED_KIB);
        neighborhood.run(SECOND);

        let local = member.cluster.store(&name).unwrap();
        let error = local.delete("key").timeout(SECOND / 10).wait().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Timeout, "{name}, {earlier_kib} KiB: {error}");
        assert!(error.to_string().contains("waited for the disk"), "{error}");
        member
    }

    fn set_free(&self, kib: u64) {
        let disk = self.cluster.shared.world.lock().machines[self.position].disk.clone();
        disk.set_capacity(Some(disk.used() + (kib << 10)));
    }

    /// Acquires a lock, and runs `event` while the call waits for room.
    fn acquire_during(
        &self,
        event: impl Future<Output = ()> + Send + 'static,
    ) -> Result<LockGuard> {
        let clock = self.cluster.clock();
        let start = clock.now();
        let delay = clock.sleep(SECOND / 5);
        self.cluster.spawn(async move {
            delay.await;
            event.await;
        });
        let result = self.store.lock("l").acquire().session(&self.session).wait();
        assert!(clock.now() >= start + SECOND / 5, "the call did not wait: {result:?}");
        result
    }

    /// Asserts that the call failed with `NoSpace`, or that another member now serves the caller.
    fn assert_refused_or_moved(&self, result: Result<LockGuard>) {
        let exhausted = self.cluster.id(&self.cluster.names()[self.position]).unwrap();
        match result {
            Ok(_) => assert_ne!(self.store.put("key", "").wait().unwrap().header.member, exhausted),
            Err(error) => assert_eq!(error.kind(), ErrorKind::NoSpace),
        }
    }
}

/// DUR-36: A lock waits even if the writes that add data already fail without waiting.
#[test]
fn locks_wait_while_their_member_briefly_takes_no_entries() {
    // The cases of a client have no earlier shortage, because it would have moved (SEL-24).
    for case in 0..27 {
        let later_kib = [DATA_KIB, CLEANUP_KIB, EXHAUSTED_KIB][case / 3 % 3];
        let earlier_kib = [DATA_KIB, CLEANUP_KIB][case / 9 % 2];
        let caller = [Caller::Member, Caller::Client][case / 18];
        let member = ExhaustedMember::new(case % 3, earlier_kib, caller);

        let clock = member.cluster.clock();
        let start = clock.now();
        let resized = member.clone();
        let result = member.acquire_during(async move { resized.set_free(later_kib) });
        if later_kib == EXHAUSTED_KIB {
            member.assert_refused_or_moved(result);
            assert!(clock.now() < start + SECOND * 4, "case {case}");
        } else {
            result.unwrap().release().wait().unwrap();
            assert!(clock.now() < start + SECOND * 2, "case {case}");
        }
    }
}

/// DUR-36
#[test]
fn a_lock_that_waits_for_room_ends_in_time_while_its_member_closes() {
    for position in 0..3 {
        for caller in [Caller::Member, Caller::Client] {
            let member = ExhaustedMember::new(position, DATA_KIB, caller);
            let cluster = &member.cluster;
            let name = cluster.names().remove(position);
            let start = cluster.clock().now();
            let close = cluster.clone().close(name.clone(), SECOND * 10);
            let result = member.acquire_during(async move { close.await.unwrap() });
            assert!(cluster.clock().now() < start + SECOND * 4, "{caller:?} of {name}");
            member.assert_refused_or_moved(result);
            cluster.run_for(SECOND * 10).unwrap();
            assert!(!cluster.is_up(&name).unwrap());
        }
    }
}

/// DUR-23. With odd seeds, a second disk fills up while the first member lags.
#[test]
fn a_member_with_a_smaller_disk_returns_after_a_deletion() {
    // With seed 44, the log needs a new segment when the disk is nearly full. With seed 287, the
    // Raft leader takes a snapshot before its GC has freed all deleted keys.
    for seed in (0..repetitions(40)).chain([44, 287]) {
        let small = |config: Config| config.segment_bytes(64 << 10).max_request_bytes(32 << 10);
        let mut neighborhood = Neighborhood::new(seed, |builder| builder.config(small));
        let disks =
            [0, 1].map(|at| neighborhood.cluster.shared.world.lock().machines[at].disk.clone());
        for (disk, kib) in disks.iter().zip([2_000, if seed % 2 == 0 { 99_999 } else { 3_000 }]) {
            disk.set_capacity(Some(disk.used() + (kib << 10) + neighborhood.rng.below(50_000)));
        }
        let full = neighborhood.members().remove(0);
        let store = neighborhood.members().remove(2);
        neighborhood.hold(&store, SECOND * 10);
        for at in 0..160 + neighborhood.rng.below(50) {
            let put = store.put(format!("data/{at:03}"), vec![7; 20_000]).wait();
            assert!(
                put.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::NoSpace),
                "{put:?}"
            );
            neighborhood.run(SECOND / 10);
        }
        assert_eq!(full.put("k", "").wait().unwrap_err().kind(), ErrorKind::NoSpace, "seed {seed}");

        let deleted = store.delete("data/020".."data0").wait().unwrap();
        store.compact(deleted.header.revision).wait().unwrap();
        neighborhood.run(SECOND * 120);
        let put = full.put("k", "").wait();
        assert!(put.is_ok(), "seed {seed}: {put:?} with the files {:?}", disks[0].paths());
        neighborhood.finish();
    }
}

/// SEL-20
#[test]
fn no_client_loses_its_session_if_two_of_five_members_are_cut_off() {
    for seed in sample(2, 0..repetitions(40)) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder.members(5));
        for at in 0..30 {
            neighborhood.hold(&neighborhood.client(&format!("worker{at}")), Duration::ZERO);
        }

        let leader = neighborhood.cluster.leader().unwrap();
        let mut names = neighborhood.cluster.names();
        names.retain(|name| *name != leader);
        names.rotate_left(neighborhood.rng.position(4));
        let minority: Vec<_> = names.drain(..2).collect();
        for one in &minority {
            for other in names.iter().chain([&leader]) {
                neighborhood.cluster.cut(one, other).unwrap();
                neighborhood.cluster.cut(other, one).unwrap();
            }
        }
        neighborhood.run(SECOND * 20);
        neighborhood.finish();
    }
}

/// SEL-20
#[test]
fn the_clients_spread_again_after_the_members_have_restarted_in_turn() {
    for seed in 0..repetitions(10) {
        let mut neighborhood = Neighborhood::new(seed, |builder| builder);
        for at in 0..45 {
            neighborhood.hold(&neighborhood.client(&format!("worker{at}")), SECOND * 10);
        }
        for member in neighborhood.cluster.names() {
            neighborhood.run(SECOND * 2);
            neighborhood.cluster.crash(&member).unwrap();
            neighborhood.run(SECOND * 2);
            neighborhood.cluster.start(&member).unwrap();
        }
        assert_eq!(neighborhood.clients_by_member(45)[2], 0, "seed {seed}");
        neighborhood.run(SECOND * 40);
        let counts = neighborhood.clients_by_member(45);
        assert!(counts.iter().all(|count| (11..=19).contains(count)), "seed {seed}: {counts:?}");
        neighborhood.finish();
    }
}
