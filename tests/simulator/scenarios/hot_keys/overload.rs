//! More requests than a key, a lock or a link can serve, from callers that drop their futures.

use std::fmt::Debug;
use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, abortable, select};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;

use super::{COUNTING, Counting, MS, SECOND, clients, in_zones, members, set_delay};
use crate::scenarios::Scenario;
use crate::scenarios::dropped_calls::poll_once;
use crate::scenarios::roles::{HOSTS, Host, builder, with_defaults};
use quorate::internals::sample;
use quorate::queue::Job;
use quorate::{Result, Store};
use quorate_sim::{Builder, Clock};

const WORK: Duration = Duration::from_millis(30);

/// The time for which a caller on a member occupies a key or a lock: `WORK`, and one commit.
const CYCLE: Duration = Duration::from_micros(51_500);

/// Where the callers run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Placement {
    Follower,
    Members,
    Clients(usize),
}

const CLIENTS: Placement = Placement::Clients(6);
const PLACEMENTS: [Placement; 3] = [Placement::Follower, Placement::Members, CLIENTS];

impl Placement {
    pub(super) fn stores(self, scenario: &Scenario) -> Vec<Store> {
        match self {
            Self::Follower => vec![scenario.store(&scenario.others[0])],
            Self::Members => members(scenario),
            Self::Clients(count) => clients(scenario, count),
        }
    }
}

/// Returns a cluster in which a round trip takes 20 ms, and a sync 1 ms.
pub(super) fn in_regions(builder: Builder) -> Scenario {
    let scenario = in_zones(builder);
    set_delay(&scenario, MS * 10);
    scenario
}

/// Requests that arrive at a fixed rate, whether or not the earlier ones have ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrivals {
    pub(super) interval: Duration,
    /// Whether `interval` is only the mean, as with many independent users.
    pub(super) is_random: bool,
    /// A request is dropped after a time between these two.
    pub(super) deadlines: [Duration; 2],
    pub(super) duration: Duration,
    /// The part of the capacity that must succeed under overload.
    pub(super) goodput: f64,
}

/// The numbers of requests that have succeeded before their deadlines.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Successes {
    pub(super) all: u32,
    /// Without those that have ended after the last arrival.
    pub(super) under_load: u32,
}

impl Arrivals {
    /// Returns the arrivals for `percent` of the capacity, if a request takes `cycle`.
    pub(super) fn at(percent: u32, cycle: Duration) -> Self {
        Self {
            interval: cycle * 100 / percent,
            is_random: false,
            deadlines: [MS * 500; 2],
            duration: SECOND * 10,
            goodput: 0.8,
        }
    }

    pub(super) fn count(self) -> u32 {
        let rounded = (self.duration + self.interval / 2).as_nanos() / self.interval.as_nanos();
        u32::try_from(rounded).unwrap()
    }

    fn interval_after(self, number: u32) -> Duration {
        if !self.is_random {
            return self.interval;
        }
        // The quantiles of the exponential distribution, in a scattered order.
        let quantile = (f64::from((number % 101).pow(3) % 101) + 0.5) / 101.0;
        self.interval.mul_f64(-quantile.ln())
    }

    /// Starts the requests with `request`, and returns how many have succeeded in time.
    pub(super) fn run<F>(
        self,
        scenario: &Scenario,
        mut request: impl FnMut(usize) -> F,
    ) -> Successes
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let successes = Arc::new(Mutex::new(Successes::default()));
        let [shortest, longest] = self.deadlines;
        for number in 0..self.count() {
            let deadline = shortest + (longest - shortest) * (number * 37 % 101) / 100;
            let expiry = scenario.cluster.clock().sleep(deadline);
            let (request, handle) = abortable(request(number as usize));
            let successes = Arc::clone(&successes);
            scenario.cluster.spawn(async move {
                if request.await == Ok(true) {
                    successes.lock().all += 1;
                }
            });
            scenario.cluster.spawn(async move {
                expiry.await;
                handle.abort();
            });
            scenario.run(self.interval_after(number));
        }
        let under_load = successes.lock().all;
        scenario.run(longest);
        Successes { under_load, ..*successes.lock() }
    }

    /// Increments one key with `transact`.
    fn increment(self, scenario: &Scenario, stores: &[Store], work: Duration) -> Successes {
        self.run(scenario, |number| {
            increment(stores[number % stores.len()].clone(), scenario.cluster.clock(), work)
        })
    }

    /// Checks that all requests succeed below the capacity, and otherwise `goodput`.
    pub(super) fn assert_goodput(self, cycle: Duration, successes: Successes, case: impl Debug) {
        let share = (cycle * successes.under_load).div_duration_f64(self.duration);
        let is_met = if self.interval > cycle {
            successes.all == self.count()
        } else {
            share >= self.goodput
        };
        assert!(is_met, "{case:?}: {share} of the capacity, {successes:?} of {self:?}");
    }
}

async fn increment(store: Store, clock: Clock, work: Duration) -> bool {
    Counting { work, ..COUNTING }.call(&store, clock, vec!["k".to_owned()]).await.is_ok()
}

/// Returns the time for one commit, if there are always callers and none gives up.
fn cycle(placement: Placement, work: Duration) -> Duration {
    let scenario = in_regions(builder(7));
    let counting = Counting { callers: 6, duration: (work + MS * 20) * 60, work, ..COUNTING };
    let commits = counting.run(&scenario, &placement.stores(&scenario)).throughput();
    counting.duration / u32::try_from(commits).unwrap()
}

/// TXN-30: 19 commits a second are possible, and 46 with an empty function.
#[test]
fn requests_beyond_the_capacity_cost_only_the_excess() {
    for (rate, work, least) in [(14, MS * 30, 140), (25, MS * 30, 170), (60, Duration::ZERO, 420)] {
        let scenario = in_regions(builder(7));
        let arrivals = Arrivals::at(100, SECOND / rate);
        let stores = Placement::Follower.stores(&scenario);
        let successes = arrivals.increment(&scenario, &stores, work);
        assert!(successes.all >= least, "{rate} a second: {successes:?}");
    }
}

/// Sweeps the load, the deadline and the duration of the function.
fn assert_goodput(placement: Placement) {
    let mut cases = Vec::new();
    for work in [30, 0, 100] {
        for deadlines in [[500, 500], [2_000, 2_000], [400, 1_000]] {
            // Beyond about 700 entries a second, each write of a follower takes two round trips.
            let highest = if work == 0 { 700 } else { 1_000 };
            cases.extend([highest, 200, 130, 100, 70].map(|load| (work, deadlines, load)));
        }
    }
    for (work, deadlines, load) in sample(26, cases) {
        let work = MS * work;
        let cycle = cycle(placement, work);
        let scenario = in_regions(builder(7));
        let deadlines = deadlines.map(|deadline| MS * deadline);
        let mut arrivals =
            Arrivals { deadlines, duration: cycle * 150, ..Arrivals::at(load, cycle) };
        if matches!(placement, Placement::Clients(_)) && work.is_zero() && load > 200 {
            // The newest call has not yet asked for its turn, which takes a further round trip.
            arrivals.goodput = 0.7;
        }
        let successes = arrivals.increment(&scenario, &placement.stores(&scenario), work);
        arrivals.assert_goodput(cycle, successes, (placement, work));
    }
}

/// TXN-30
#[test]
fn an_overloaded_key_serves_a_follower() {
    assert_goodput(Placement::Follower);
}

/// TXN-30
#[test]
fn an_overloaded_key_serves_all_members() {
    assert_goodput(Placement::Members);
}

/// TXN-30
#[test]
fn an_overloaded_key_serves_clients() {
    assert_goodput(CLIENTS);
}

/// HLP-35: The requests arrive at up to ten times the rate at which `transact` can commit.
#[test]
fn updates_under_overload_do_at_least_as_well_as_transact() {
    let mut cases = Vec::new();
    for (bytes, is_narrow) in [(10, false), (5_000, false), (1_000, true)] {
        for load in [200, 1_000] {
            cases.extend(PLACEMENTS.map(|placement| (placement, bytes, is_narrow, load)));
        }
    }
    for case @ (placement, bytes, is_narrow, load) in sample(11, cases) {
        let [updated, transacted] = [true, false].map(|is_update| {
            let scenario = in_regions(builder(7));
            let stores = placement.stores(&scenario);
            scenario.wait(stores[0].typed().put("k", (0, "x".repeat(bytes)))).unwrap();
            if is_narrow {
                narrow_links(&scenario);
            }
            let arrivals = Arrivals { duration: SECOND * 2, ..Arrivals::at(load, CYCLE - WORK) };
            let successes = arrivals.run(&scenario, |number| {
                let records = stores[number % stores.len()].typed::<(u64, String)>();
                let store = records.store().clone();
                let count = |record: &mut (u64, String)| record.0 += 1;
                async move {
                    if is_update {
                        return records.update("k", count).await.is_ok();
                    }
                    let call = async move |tx: &mut _| records.within(tx).update("k", count).await;
                    store.transact(call).await.is_ok()
                }
            });
            successes.all
        });
        // A large value runs as a call of `transact`, but a client's calls share their reads.
        let least = if bytes > 4_096 { transacted * 9 / 10 } else { transacted };
        assert!(updated >= least, "{case:?}: {updated} against {transacted}");
    }
}

/// HLP-35, TXN-30: Each client has at most one call, so no updates commit together.
#[test]
fn the_lone_updates_of_many_clients_get_their_turns_in_time() {
    let scenario = in_regions(builder(7));
    let stores = Placement::Clients(24).stores(&scenario);
    scenario.wait(stores[0].typed().put("k", 0)).unwrap();
    let cycle = cycle(CLIENTS, Duration::ZERO);
    let arrivals = Arrivals { duration: SECOND * 5, ..Arrivals::at(200, cycle) };
    let successes = arrivals.run(&scenario, |number| {
        let update =
            stores[number % stores.len()].typed().update("k", |count: &mut u64| *count += 1);
        update.map(|result| result.is_ok())
    });
    arrivals.assert_goodput(cycle, successes, "lone updates");
}

/// Callers that increment the key in a loop, and the latencies of their calls.
struct PatientCallers(Arc<Mutex<Vec<Result<Duration>>>>);

impl PatientCallers {
    fn start(scenario: &Scenario, store: &Store, counting: Counting) -> Self {
        let results = Arc::new(Mutex::new(Vec::new()));
        for _ in 0..counting.callers {
            let store = store.clone();
            let clock = scenario.cluster.clock();
            let results = Arc::clone(&results);
            scenario.cluster.spawn(async move {
                let mut has_failed = false;
                while !has_failed {
                    let start = clock.now();
                    let result = counting.call(&store, clock.clone(), vec!["k".to_owned()]).await;
                    has_failed = result.is_err();
                    results.lock().push(result.map(|_| clock.now() - start));
                }
            });
        }
        Self(results)
    }

    /// Returns the latencies of the calls that have ended meanwhile. No call may have failed.
    fn take_latencies(&self) -> Vec<Duration> {
        self.0.lock().drain(..).map(Result::unwrap).collect()
    }
}

/// TXN-30: A call outlasts the earlier ones, and then waits for at most 16 of the newest.
#[test]
fn patient_callers_commit_among_impatient_ones() {
    // With a second key, a call can be the oldest one of that key while it waits for `k`.
    for (load, second_keys) in [(130, 0), (1_000, 0), (1_000, 2)] {
        let scenario = in_regions(builder(7));
        let stores = members(&scenario);
        let counting = Counting { callers: 2, work: WORK, ..COUNTING };
        let patient = PatientCallers::start(&scenario, &stores[0], counting);
        Arrivals { duration: SECOND * 6, ..Arrivals::at(load, CYCLE) }.run(&scenario, |number| {
            let second_key = number.checked_rem(second_keys).map(|key| format!("a{key}"));
            let keys = second_key.into_iter().chain(["k".to_owned()]).collect();
            let store = stores[number % stores.len()].clone();
            let clock = scenario.cluster.clock();
            async move { counting.call(&store, clock, keys).await.is_ok() }
        });
        let latencies = patient.take_latencies();
        let text = format!("{load} %, {second_keys} second keys: {latencies:?}");
        assert!(latencies.len() >= 6 && latencies.iter().all(|took| *took < SECOND * 2), "{text}");
    }
}

/// TXN-30: The member has missed the entries from which the others have derived their order.
#[test]
fn a_member_that_restarts_under_overload_agrees_with_the_others() {
    let cases = (60..84).step_by(3).flat_map(|start| [200, 130, 500].map(|load| (start, load)));
    for (start, load) in sample(8, cases) {
        let scenario = in_regions(builder(7));
        let [restarted, other] = &scenario.others;
        let arrivals = Arrivals::at(load, CYCLE);
        let stores = [scenario.store(other)];
        let successes = arrivals.run(&scenario, |number| {
            match number {
                50 => scenario.cluster.crash(restarted).unwrap(),
                _ if number == start => scenario.cluster.start(restarted).unwrap(),
                _ => {}
            }
            let store = if number < 130 {
                stores[0].clone()
            } else {
                members(&scenario).remove(number % 3)
            };
            increment(store, scenario.cluster.clock(), WORK)
        });
        arrivals.assert_goodput(CYCLE, successes, start);
    }
}

/// TXN-30: Three calls wait while the first one has its turn.
#[test]
fn only_a_dropped_call_changes_the_order_and_not_in_format_1() {
    for (max_format, is_dropped, expected) in
        [(2, true, [3, 2, 1]), (2, false, [1, 2, 3]), (1, true, [1, 2, 3])]
    {
        let config = move |config| with_defaults(config).max_format(max_format);
        let scenario = in_regions(builder(7).config(config));
        let store = scenario.store(&scenario.others[0]);
        let order = Arc::new(Mutex::new(Vec::new()));
        for number in 0..4 {
            let clock = scenario.cluster.clock();
            let expiry = clock.sleep(if number == 0 && is_dropped { MS * 80 } else { SECOND });
            let call = store.transact(async move |tx| -> Result<()> {
                let is_first_attempt = tx.get("k").await?.is_none();
                clock.sleep(MS * 40).await;
                if number > 0 || is_first_attempt { tx.put("k", "") } else { Ok(()) }
            });
            let order = Arc::clone(&order);
            scenario.cluster.spawn(async move {
                if let Either::Left((result, _)) = select(pin!(call), pin!(expiry)).await {
                    result.unwrap();
                    order.lock().extend((number > 0).then_some(number));
                }
            });
            scenario.run(MS);
        }
        scenario.wait(store.put("k", "")).unwrap();
        scenario.run(SECOND);
        assert_eq!(*order.lock(), expected, "format {max_format}, {is_dropped}");
    }
}

/// TXN-31: A turn cannot outlast the two syncs that a member with the slowest disks needs for it.
#[test]
fn a_slow_member_costs_the_others_at_most_a_fifth() {
    let syncs = [1_000, 200, 300, 500, 700, 1_400, 2_000, 3_000, 5_000];
    let cases = syncs.into_iter().flat_map(|sync| [4, 2, 1].map(|callers| (MS * sync, callers)));
    for (sync, callers) in sample(14, cases) {
        let scenario = in_regions(builder(7));
        let [slow, other] = &scenario.others;
        scenario.cluster.with_machine(slow, |node| node.disk_delay = sync).unwrap();
        // The slow member gets a turn in about 32 syncs, and a further sync can make it miss one.
        let duration = (sync * 110).clamp(SECOND * 90, SECOND * 160);
        let counting = Counting { callers: 2, duration, work: WORK, ..COUNTING };
        // A commit can wait for two syncs.
        let slow_counting = Counting { timeout: SECOND * 20, ..counting };
        let patient = PatientCallers::start(&scenario, &scenario.store(slow), slow_counting);
        let stores = [scenario.store(other), scenario.store(&scenario.leader)];
        let counted = Counting { callers, ..counting }.run_with(&scenario, &stores, || {
            // At first, the member does not know that it is slow.
            scenario.run(SECOND * 15);
            patient.take_latencies();
            scenario.run(duration - SECOND * 15);
        });
        let commits = u32::try_from(counted.throughput()).unwrap();
        let share = (CYCLE * commits).div_duration_f64(counting.duration);
        let slow_commits = patient.take_latencies().len();
        let text = format!("{sync:?}, {callers} callers: {share} {slow_commits} {counted:?}");
        assert!(counted.failures == 0 && share >= 0.8, "{text}");
        assert!(slow_commits > 0 || sync > SECOND * 3 / 2, "{text}");
    }
}

/// TXN-31: The member's commits take up to two syncs, and those of the others 5 ms.
#[test]
fn a_member_within_the_tolerance_gets_all_its_turns() {
    for (sync, callers) in sample(3, [(80, 16), (40, 16), (80, 64), (40, 64)]) {
        let scenario = in_zones(builder(7));
        let [distant, _] = &scenario.others;
        scenario.cluster.with_machine(distant, |node| node.disk_delay = MS * sync).unwrap();
        let stores = [scenario.store(distant), scenario.store(&scenario.leader)];
        let counting = Counting { callers, duration: SECOND * 45, ..COUNTING };
        let counted = counting.run(&scenario, &stores);
        assert!(counted.failures == 0 && counted.most_attempts <= 3, "{sync} ms: {counted:?}");
        counted.assert_fair(callers);
    }
}

/// TXN-31: Each call waits far longer than all its attempts and timeouts would take.
#[test]
fn the_calls_of_a_slow_member_wait_without_attempts() {
    for is_client in [false, true] {
        let scenario = in_regions(builder(7));
        let [slow, other] = &scenario.others;
        let store = if is_client { scenario.client("app", slow) } else { scenario.store(slow) };
        scenario.cluster.with_machine(slow, |node| node.disk_delay = MS * 250).unwrap();
        let counting = Counting { callers: 8, max_attempts: 6, timeout: SECOND * 2, ..COUNTING };
        let patient = PatientCallers::start(&scenario, &store, counting);
        let counting = Counting { callers: 2, duration: SECOND * 60, work: WORK, ..COUNTING };
        let counted = counting.run_with(&scenario, &[scenario.store(other)], || {
            scenario.run(SECOND * 15);
            patient.take_latencies();
            scenario.run(SECOND * 45);
        });
        let latencies = patient.take_latencies();
        let text = format!("{latencies:?} {counted:?}");
        assert!(latencies.len() >= 5 && latencies.iter().any(|took| *took > SECOND * 20), "{text}");
        assert_eq!(counted.failures, 0);
    }
}

/// The time for which a put of [`PUT_BYTES`] occupies a narrow link.
const PUT_TIME: Duration = Duration::from_millis(10);
const PUT_BYTES: usize = 10_000;

fn narrow_links(scenario: &Scenario) {
    for name in scenario.cluster.names() {
        scenario.cluster.limit_bandwidth(&name, NonZeroU32::new(1_000_000).unwrap()).unwrap();
    }
}

const WRITERS: [Host; 2] = [Host::Follower, Host::Client];

impl Host {
    /// Returns a follower, or a client of that follower.
    fn on_follower(self, scenario: &Scenario) -> Store {
        match self {
            Self::Client => scenario.client("app", &scenario.others[0]),
            _ => self.store(scenario),
        }
    }
}

/// SEL-28
#[test]
fn an_overloaded_write_queue_serves_the_callers_that_still_wait() {
    let cases =
        [500, 1_000, 2_000].map(|deadline| [130, 1_000, 200, 70].map(|load| (deadline, load)));
    let cases = cases.into_iter().flatten().flat_map(|case| WRITERS.map(|host| (case, host)));
    for ((deadline, load), host) in sample(7, cases) {
        let scenario = in_regions(builder(7));
        let store = host.on_follower(&scenario);
        narrow_links(&scenario);
        let patient = Arc::new(Mutex::new(None));
        let deadlines = [MS * deadline; 2];
        let arrivals = Arrivals { deadlines, ..Arrivals::at(load, PUT_TIME) };
        let successes = arrivals.run(&scenario, |number| {
            if number == arrivals.count() as usize / 2 {
                let put = store.put("patient", vec![0; PUT_BYTES]).timeout(SECOND * 4);
                let patient = Arc::clone(&patient);
                scenario.cluster.spawn(async move { *patient.lock() = Some(put.await) });
            }
            let put = store.put("k", vec![0; PUT_BYTES]);
            async move { put.await.is_ok() }
        });
        arrivals.assert_goodput(PUT_TIME, successes, host);
        patient.lock().take().unwrap().unwrap();
    }
}

/// SEL-28: The patient writes need a tenth of the capacity.
#[test]
fn patient_writes_get_the_capacity_that_they_need() {
    for host in WRITERS {
        let scenario = in_regions(builder(7));
        let store = host.on_follower(&scenario);
        narrow_links(&scenario);
        let patient = Arc::new(Mutex::new(Vec::new()));
        Arrivals::at(1_000, PUT_TIME).run(&scenario, |number| {
            if number % 100 == 0 {
                let put = store.put("patient", vec![0; PUT_BYTES]).timeout(SECOND * 2);
                let patient = Arc::clone(&patient);
                scenario.cluster.spawn(async move {
                    let result = put.await;
                    patient.lock().push(result.is_ok());
                });
            }
            let put = store.put("k", vec![0; PUT_BYTES]);
            async move { put.await.is_ok() }
        });
        scenario.run(SECOND * 2);
        assert_eq!(*patient.lock(), [true; 100], "{host:?}");
    }
}

/// Pipelines writes, and returns whether they have committed in the order of the calls.
fn commits_in_order<F>(
    scenario: &Scenario,
    write: impl FnMut(u32) -> F + Send + 'static,
    disturb: impl FnOnce(),
) -> bool
where
    F: Future<Output = u64> + Send + 'static,
{
    let revisions = Arc::new(Mutex::new(None));
    let result = Arc::clone(&revisions);
    let writes = futures_util::stream::iter(0..1_500).map(write).buffered(1_000);
    scenario.cluster.spawn(async move {
        let revisions: Vec<_> = writes.collect().await;
        *result.lock() = Some(revisions);
    });
    scenario.run(MS);
    disturb();
    scenario.run(SECOND * 20);
    revisions.lock().take().expect("the writes have ended").is_sorted()
}

/// SEL-28
#[test]
fn one_dropped_put_keeps_the_order_of_other_writes() {
    for host in HOSTS {
        let scenario = in_regions(builder(7));
        let store = host.store(&scenario);
        let writer = store.clone();
        let put = move |number: u32| {
            let put = writer.put(number.to_string(), vec![0; 500]);
            async move { put.await.unwrap().header.revision.get() }
        };
        let drop_put = || assert!(poll_once(&mut store.put("other", "")).is_pending());
        assert!(commits_in_order(&scenario, put, drop_put), "{host:?}");
    }
}

/// SEL-28
#[test]
fn jobs_with_an_ordering_key_keep_their_order_whatever_their_sizes() {
    for (host, sizes) in WRITERS.into_iter().zip([[1, 100_000], [4_000, 1]]) {
        let scenario = in_regions(builder(7));
        let queue = host.on_follower(&scenario).queue("q");
        let enqueue = move |number: u32| {
            let value = vec![0; sizes[usize::from(number % 50 == 49)]];
            queue.enqueue(value).ordering_key("k").map(|job| job.unwrap().header.revision.get())
        };
        assert!(commits_in_order(&scenario, enqueue, || ()), "{host:?}");
    }
}

/// SEL-28: The puts arrive at three times the capacity, so the newest writes go first.
#[test]
fn enqueues_keep_their_order_while_most_writes_are_dropped() {
    for host in WRITERS {
        let scenario = in_regions(builder(7));
        let store = host.on_follower(&scenario);
        narrow_links(&scenario);
        let committed = Arc::new(Mutex::new(Vec::new()));
        Arrivals { duration: SECOND * 4, ..Arrivals::at(100, MS) }.run(&scenario, |number| {
            if number % 25 == 0 {
                let job = store.queue("q").enqueue("").ordering_key("k").timeout(SECOND * 20);
                let txn = store.txn().timeout(SECOND * 20);
                let committed = Arc::clone(&committed);
                scenario.cluster.spawn(async move {
                    let header = match number % 2 {
                        0 => job.await.unwrap().header,
                        _ => txn.then(job).await.unwrap().header,
                    };
                    committed.lock().push((header.revision, number));
                });
            }
            store.put("k", vec![0; 3_000]).map(|result| result.is_ok())
        });
        scenario.run(SECOND * 2);
        let mut committed = committed.lock();
        committed.sort();
        let numbers = Vec::from_iter(committed.iter().map(|(_, number)| *number));
        assert_eq!(numbers, Vec::from_iter((0..4_000).step_by(25)), "{host:?}");
    }
}

/// Runs a worker and a lock beside `rate` puts a second, on disks that take 100 ms for a sync.
///
/// Returns the puts that succeed, the jobs that are done, and the longest release of the lock.
fn holders_beside_puts(host: Host, max_format: u8, rate: u32) -> (u32, usize, Duration) {
    let config = move |config| with_defaults(config).max_format(max_format);
    let scenario = in_regions(builder(7).config(config));
    let store = host.on_follower(&scenario);
    let queue = store.queue("q");
    for _ in 0..JOBS {
        scenario.wait(queue.enqueue("")).unwrap();
    }
    for name in scenario.cluster.names() {
        scenario.cluster.with_machine(&name, |node| node.disk_delay = MS * 100).unwrap();
    }
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let clock = scenario.cluster.clock();
    let recorded = Arc::clone(&attempts);
    let worker = queue.work(move |job: Job| {
        recorded.lock().push(job.attempt());
        clock.sleep(MS * 100).map(Result::<()>::Ok)
    });
    let (worker, stop) = abortable(worker.concurrency(4).into_future());
    scenario.cluster.spawn(worker.map(drop));

    let mut guards =
        Vec::from_iter(["a", "b"].map(|name| scenario.wait(store.lock(name).acquire())));
    let releases = Arc::new(Mutex::new(Vec::new()));
    let arrivals = Arrivals { duration: SECOND * 3, ..Arrivals::at(100, SECOND / rate) };
    let successes = arrivals.run(&scenario, |number| {
        if let Some(guard) = guards.pop_if(|_| number > 0 && number % rate as usize == 0) {
            let clock = scenario.cluster.clock();
            let releases = Arc::clone(&releases);
            scenario.cluster.spawn(async move {
                let began = clock.now();
                assert!(guard.unwrap().release().await.unwrap());
                releases.lock().push(clock.now() - began);
            });
        }
        let put = store.put("k", "");
        async move { put.await.is_ok() }
    });
    stop.abort();
    let attempts = attempts.lock();
    let releases = releases.lock();
    assert!(attempts.iter().all(|attempt| *attempt == 1), "an ack has failed: {attempts:?}");
    assert_eq!(releases.len(), 2);
    (successes.under_load, attempts.len(), releases[0].max(releases[1]))
}

const JOBS: usize = 100;

/// SEL-28: A write takes about 230 ms. In format 2, a client has at most 256 writes in flight.
#[test]
fn an_overloaded_client_serves_its_holders_and_the_callers_that_still_wait() {
    let (member_puts, member_jobs, _) = holders_beside_puts(Host::Follower, 3, 3_000);
    for (format, least_puts) in [(3, member_puts * 9 / 10), (2, 256 * 3_000 / 230 * 8 / 10)] {
        let (puts, jobs, release) = holders_beside_puts(Host::Client, format, 3_000);
        let text = format!("format {format}: {puts} puts, {jobs} jobs, a release of {release:?}");
        assert!(puts >= least_puts && jobs >= member_jobs * 9 / 10 && release < MS * 500, "{text}");
    }
}

/// SEL-28: Each client has a window of its own, and six of the smallest delay a write for 400 ms.
#[test]
fn overloaded_clients_serve_the_capacity_together() {
    for load in sample(2, [1_000, 200, 130]) {
        let scenario = in_regions(builder(7));
        let stores = CLIENTS.stores(&scenario);
        narrow_links(&scenario);
        let arrivals = Arrivals { deadlines: [SECOND; 2], ..Arrivals::at(load, PUT_TIME) };
        let successes = arrivals.run(&scenario, |number| {
            let put = stores[number % stores.len()].put("k", vec![0; PUT_BYTES]);
            async move { put.await.is_ok() }
        });
        arrivals.assert_goodput(PUT_TIME, successes, "the puts of clients");
    }
}

/// SEL-42: A write crosses three links, which work in turns unless several writes are in flight.
#[test]
fn a_client_fills_narrow_links_with_large_values_as_a_member_does() {
    let [member, client] = WRITERS.map(|host| {
        let scenario = in_regions(builder(7));
        let store = host.on_follower(&scenario);
        narrow_links(&scenario);
        let arrivals = Arrivals { deadlines: [SECOND; 2], ..Arrivals::at(200, PUT_TIME * 10) };
        let put = |_| store.put("k", vec![0; PUT_BYTES * 10]).map(|result| result.is_ok());
        arrivals.run(&scenario, put).under_load
    });
    assert!(member >= 70 && client >= member * 9 / 10, "{member} and {client} of 100");
}
