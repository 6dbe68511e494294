//! More requests than a lock can serve, from callers that give up.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use parking_lot::Mutex;

use super::overload::{Arrivals, Placement, in_regions};
use super::{MS, SECOND, in_zones};
use crate::scenarios::Scenario;
use crate::scenarios::dropped_calls::poll_once;
use crate::scenarios::roles::builder;
use quorate::internals::sample;
use quorate::lock::Acquire;

use quorate::{ErrorKind, Op, Result, Store};
use quorate_sim::Clock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Primitive {
    Lock,
    EtcdLock,
    /// The writers of a read-write lock.
    Writers,
    /// Every third caller is a reader.
    RwLock,
    Semaphore(usize),
}

/// How a request ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Release,
    /// The handler drops its guard after the work.
    Drop,
    /// The caller releases, and waits for the lock only this long.
    Timeout(Duration),
}

/// The handler of the guide to locks.
#[derive(Clone, Copy, Debug)]
struct Handler {
    primitive: Primitive,
    work: Duration,
    /// Whether the work varies between a third and five thirds of `work`.
    varies: bool,
    ending: Ending,
}

const HANDLER: Handler = Handler {
    primitive: Primitive::Lock,
    work: Duration::from_millis(30),
    varies: false,
    ending: Ending::Release,
};

impl Handler {
    fn acquire(self, store: &Store, number: usize) -> Acquire {
        match self.primitive {
            Primitive::Lock => store.lock("l").acquire(),
            Primitive::EtcdLock => store.lock("l").etcd_layout().acquire(),
            Primitive::RwLock if number % 9 < 3 => store.rw_lock("l").read(),
            Primitive::Writers | Primitive::RwLock => store.rw_lock("l").write(),
            Primitive::Semaphore(permits) => store.semaphore("l", permits).acquire(),
        }
    }

    /// Returns the fencing token.
    async fn run(self, store: Store, clock: Clock, number: usize) -> Result<u64> {
        let mut acquire = self.acquire(&store, number).then(store.get("k"));
        if let Ending::Timeout(timeout) = self.ending {
            acquire = acquire.timeout(timeout);
        }
        let (guard, _) = acquire.await?;
        let token = guard.token().get();
        let thirds = if self.varies { [3, 1, 5, 2, 4, 5, 1][number % 7] } else { 3 };
        clock.sleep(self.work * thirds / 3).await;
        if self.ending != Ending::Drop {
            guard.release().then(Op::put("k", token.to_string())).await?;
        }
        Ok(token)
    }

    /// Returns the time for one request, if there are always callers and none gives up.
    fn cycle(self, zones: Distance, placement: Placement) -> Duration {
        const REQUESTS: u32 = 72;
        let scenario = zones.scenario();
        let stores = placement.stores(&scenario);
        let patient = Self { ending: Ending::Release, ..self };
        let ends = Arc::new(Mutex::new(Vec::new()));
        for number in 0..=REQUESTS as usize {
            let clock = scenario.cluster.clock();
            let request = patient.run(stores[number % stores.len()].clone(), clock.clone(), number);
            let ends = Arc::clone(&ends);
            scenario.cluster.spawn(async move {
                request.await.unwrap();
                ends.lock().push(clock.now());
            });
            scenario.run(MS * 2);
        }
        assert!(
            scenario.cluster.run_until(SECOND * 60, |_| Arc::strong_count(&ends) == 1).unwrap()
        );
        let ends = ends.lock();
        (ends[REQUESTS as usize] - ends[0]) / REQUESTS
    }

    fn request(
        self,
        scenario: &Scenario,
        stores: &[Store],
        number: usize,
    ) -> impl Future<Output = bool> + use<> {
        let store = stores[number % stores.len()].clone();
        let request = self.run(store, scenario.cluster.clock(), number);
        async move {
            let result = request.await;
            assert!(result.as_ref().err().is_none_or(quorate::Error::is_contended), "{result:?}");
            result.is_ok()
        }
    }
}

/// A round trip takes 2 ms between zones, and 20 ms between regions.
#[derive(Clone, Copy, Debug)]
enum Distance {
    Zones,
    Regions,
}

impl Distance {
    fn scenario(self) -> Scenario {
        match self {
            Self::Zones => in_zones(builder(7)),
            Self::Regions => in_regions(builder(7)),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Case {
    handler: Handler,
    distance: Distance,
    placement: Placement,
    deadlines: [u32; 2],
    is_random: bool,
}

const CASE: Case = Case {
    handler: HANDLER,
    distance: Distance::Regions,
    placement: Placement::Members,
    deadlines: [500, 500],
    is_random: false,
};

impl Case {
    fn with(self, change: impl FnOnce(&mut Self)) -> Self {
        let mut changed = self;
        change(&mut changed);
        changed
    }

    fn assert_goodput(self, load: u32) {
        let Self { handler, distance, placement, deadlines, is_random } = self;
        let cycle = handler.cycle(distance, placement);
        let scenario = distance.scenario();
        let stores = placement.stores(&scenario);
        let deadlines = deadlines.map(|deadline| MS * deadline);
        let arrivals = Arrivals {
            // A caller with a timeout is never dropped.
            deadlines: match handler.ending {
                Ending::Timeout(timeout) => [timeout * 2; 2],
                _ => deadlines,
            },
            is_random,
            duration: deadlines[1] * 24,
            goodput: if stores.len() > 6 { 0.5 } else { 0.8 },
            ..Arrivals::at(load, cycle)
        };
        let successes =
            arrivals.run(&scenario, |number| handler.request(&scenario, &stores, number));
        arrivals.assert_goodput(cycle, successes, self);
    }
}

fn assert_goodput(count: usize, cases: &[Case]) {
    let loads = [130, 200, 1_000, 70];
    let cases = cases.iter().flat_map(|case| loads.map(|load| (case, load)));
    for (case, load) in sample(count, cases) {
        case.assert_goodput(load);
    }
}

const THREE_CLIENTS: Placement = Placement::Clients(3);

/// REC-124
#[test]
fn an_overloaded_lock_serves_its_capacity() {
    let in_zones = CASE.with(|case| {
        case.distance = Distance::Zones;
        case.handler.work = MS * 20;
    });
    let placements = [Placement::Members, THREE_CLIENTS, Placement::Follower];
    let cases = [CASE, in_zones].map(|case| placements.map(|placement| Case { placement, ..case }));
    assert_goodput(7, cases.as_flattened());
}

/// REC-124
#[test]
fn an_overloaded_lock_serves_other_deadlines_and_work() {
    let deadlines =
        [[2_000; 2], [400, 1_000], [300; 2]].map(|deadlines| Case { deadlines, ..CASE });
    let work = [0, 100].map(|work| CASE.with(|case| case.handler.work = MS * work));
    assert_goodput(13, &[&work[..], &deadlines].concat());
}

/// REC-124
#[test]
fn overloaded_semaphores_and_read_write_locks_serve_their_capacity() {
    let primitives =
        [Primitive::Semaphore(2), Primitive::Writers, Primitive::RwLock, Primitive::Semaphore(5)];
    let cases = primitives.map(|primitive| {
        let case = CASE.with(|case| case.handler.primitive = primitive);
        [case, Case { placement: THREE_CLIENTS, ..case }]
    });
    assert_goodput(13, cases.as_flattened());
}

/// REC-124
#[test]
fn an_overloaded_lock_serves_callers_with_timeouts_or_without_releases() {
    let cases = [Ending::Drop, Ending::Timeout(MS * 500)].map(|ending| {
        let case = CASE.with(|case| case.handler.ending = ending);
        [case, Case { placement: THREE_CLIENTS, ..case }]
    });
    assert_goodput(7, cases.as_flattened());
}

/// REC-124
#[test]
fn an_overloaded_lock_serves_random_arrivals() {
    let placements = [Placement::Members, THREE_CLIENTS, Placement::Follower];
    let cases = placements.map(|placement| Case { placement, is_random: true, ..CASE });
    let cases = cases.into_iter().flat_map(|case| [130, 200, 1_000].map(|load| (case, load)));
    for (case, load) in sample(7, cases) {
        case.assert_goodput(load);
    }
}

/// REC-124
#[test]
fn an_overloaded_lock_serves_varying_work() {
    let cases = [Ending::Drop, Ending::Release].map(|ending| {
        let handler = Handler { varies: true, ending, ..HANDLER };
        [[500; 2], [2_000; 2]].map(|deadlines| Case { handler, deadlines, ..CASE })
    });
    assert_goodput(16, cases.as_flattened());
}

/// REC-124: One caller of each client would wait for three times the deadline.
#[test]
fn an_overloaded_lock_serves_twenty_clients() {
    assert_goodput(2, &[Case { placement: Placement::Clients(20), ..CASE }]);
}

/// Overloads the lock from `stores` for `duration`, and calls `meanwhile` after each half second.
fn overload(
    scenario: &Scenario,
    stores: &[Store],
    handler: Handler,
    duration: Duration,
    mut meanwhile: impl FnMut(usize),
) {
    let arrivals = Arrivals { duration, ..Arrivals::at(100, MS * 10) };
    arrivals.run(scenario, |number| {
        if number % 50 == 0 {
            meanwhile(number / 50);
        }
        handler.request(scenario, stores, number)
    });
}

/// REC-125
#[test]
fn a_patient_caller_gets_an_overloaded_lock() {
    for placement in sample(2, [Placement::Members, THREE_CLIENTS, Placement::Clients(20)]) {
        let scenario = in_regions(builder(7));
        let stores = placement.stores(&scenario);
        let waits = Arc::new(Mutex::new(Vec::new()));
        overload(&scenario, &stores, HANDLER, SECOND * 10, |round| {
            let clock = scenario.cluster.clock();
            let request = HANDLER.run(stores[round % stores.len()].clone(), clock.clone(), 0);
            let waits = Arc::clone(&waits);
            if round < 10 {
                scenario.cluster.spawn(async move {
                    let began = clock.now();
                    request.await.unwrap();
                    waits.lock().push(clock.now() - began);
                });
            }
        });
        let waits = waits.lock();
        assert!(waits.len() == 10 && waits.iter().all(|wait| *wait < SECOND * 5), "{waits:?}");
    }
}

/// REC-125: The processes have very different loads, and the tokens follow the order of the holds.
#[test]
fn no_process_starves_beside_a_flood_of_another() {
    let scenario = in_regions(builder(7));
    let stores = Placement::Members.stores(&scenario);
    let holds = Arc::new(Mutex::new(Vec::new()));
    Arrivals::at(100, MS * 10).run(&scenario, |number| {
        let process = if number % 10 < 2 { 1 + number % 10 } else { 0 };
        let request = HANDLER.run(stores[process].clone(), scenario.cluster.clock(), number);
        let holds = Arc::clone(&holds);
        async move {
            let token = request.await.unwrap();
            holds.lock().push((token, process));
            true
        }
    });
    let holds = holds.lock();
    assert!(holds.is_sorted_by(|earlier, later| earlier.0 < later.0), "{holds:?}");
    let counts = [0, 1, 2].map(|process| holds.iter().filter(|hold| hold.1 == process).count());
    assert!(counts.iter().all(|count| *count >= 40), "{counts:?}");
}

/// REC-125: The queue has room for only a few of the clients at a time.
#[test]
fn none_of_twenty_clients_starves() {
    for interval in sample(2, [MS * 50, MS * 10]) {
        let scenario = in_regions(builder(7));
        let stores = Placement::Clients(20).stores(&scenario);
        let counts = Arc::new(Mutex::new([0; 20]));
        let arrivals = Arrivals { duration: SECOND * 20, ..Arrivals::at(100, interval) };
        arrivals.run(&scenario, |number| {
            let request = HANDLER.request(&scenario, &stores, number);
            let counts = Arc::clone(&counts);
            async move {
                let has_succeeded = request.await;
                counts.lock()[number % 20] += u32::from(has_succeeded && number >= 100);
                has_succeeded
            }
        });
        assert!(counts.lock().iter().all(|count| *count > 0), "{interval:?}: {:?}", counts.lock());
    }
}

/// Lets 30 patient callers arrive faster than the lock serves them, and checks their order.
fn assert_order_of_arrival(scenario: &Scenario, stores: &[Store], handler: Handler) {
    let tokens = Arc::new(Mutex::new(vec![0; 30]));
    for number in 0..30 {
        let store = stores[number % stores.len()].clone();
        let request = handler.run(store, scenario.cluster.clock(), number);
        let tokens = Arc::clone(&tokens);
        scenario.cluster.spawn(async move {
            let token = request.await.unwrap();
            tokens.lock()[number] = token;
        });
        scenario.run(MS * 15);
    }
    assert!(scenario.cluster.run_until(SECOND * 9, |_| Arc::strong_count(&tokens) == 1).unwrap());
    assert!(tokens.lock().is_sorted(), "{handler:?}: {:?}", tokens.lock());
}

/// Starts a caller that is dropped after `deadline`.
fn give_up_after(scenario: &Scenario, store: &Store, deadline: Duration) {
    let request = HANDLER.run(store.clone(), scenario.cluster.clock(), 0);
    let expiry = scenario.cluster.clock().sleep(deadline);
    scenario.cluster.spawn(async move { drop(select(pin!(request), pin!(expiry)).await) });
}

/// REC-126: The caller gives up before, around or after its grant.
#[test]
fn one_caller_that_gives_up_changes_no_order() {
    let endings = [Ending::Release, Ending::Drop];
    let cases = (20..=140).step_by(10).flat_map(|millis| endings.map(|ending| (millis, ending)));
    for (millis, ending) in sample(5, cases) {
        let scenario = in_regions(builder(7));
        let stores = Placement::Follower.stores(&scenario);
        let handler = Handler { ending, ..HANDLER };
        assert_order_of_arrival(&scenario, &stores, handler);
        give_up_after(&scenario, &stores[0], SECOND);
        give_up_after(&scenario, &stores[0], MS * millis);
        assert_order_of_arrival(&scenario, &stores, handler);
    }
}

/// REC-126
#[test]
fn callers_that_give_up_during_one_long_hold_change_no_order() {
    for placement in [Placement::Follower, Placement::Clients(1)] {
        let scenario = in_regions(builder(7));
        let stores = placement.stores(&scenario);
        let guard = scenario.wait(stores[0].lock("l").acquire()).unwrap();
        overload(&scenario, &stores, HANDLER, SECOND, |_| ());
        scenario.wait(guard.release()).unwrap();
        assert_order_of_arrival(&scenario, &stores, HANDLER);
    }
}

/// REC-126
#[test]
fn the_order_returns_after_an_overload() {
    let scenario = in_regions(builder(7));
    let stores = Placement::Follower.stores(&scenario);
    overload(&scenario, &stores, HANDLER, SECOND * 2, |_| ());
    scenario.run(SECOND * 9);
    assert_order_of_arrival(&scenario, &stores, HANDLER);
}

/// REC-127
#[test]
fn the_contenders_count_the_callers_in_backlogs() {
    let scenario = in_regions(builder(7));
    let stores = Placement::Members.stores(&scenario);
    let counts = Arc::new(Mutex::new(Vec::new()));
    overload(&scenario, &stores, HANDLER, SECOND * 4, |round| {
        let contenders = stores[0].lock("l").contenders();
        let counts = Arc::clone(&counts);
        scenario.cluster.spawn(async move {
            let waiters = contenders.await.unwrap().waiters;
            let callers: usize = waiters.iter().map(|waiter| 1 + waiter.backlog()).sum();
            counts.lock().extend((round >= 4).then_some((waiters.len(), callers)));
        });
    });
    // Fifty callers arrive within the deadline, and ten of them are served.
    let counts = counts.lock();
    let is_right = |&(keys, callers): &(usize, usize)| keys <= 3 && (22..=50).contains(&callers);
    assert!(counts.len() == 4 && counts.iter().all(is_right), "{counts:?}");
}

/// REC-127: Each caller of such a lock has a key.
#[test]
fn a_lock_with_the_layout_of_etcd_keeps_its_order_under_overload() {
    let scenario = in_regions(builder(7));
    let stores = Placement::Follower.stores(&scenario);
    let handler = Handler { primitive: Primitive::EtcdLock, ..HANDLER };
    overload(&scenario, &stores, handler, SECOND * 2, |_| ());
    assert_order_of_arrival(&scenario, &stores, handler);
}

/// Returns a follower that is overloaded, holds the lock, and has five callers that wait for it.
fn with_backlog(scenario: &Scenario) -> (Store, quorate::lock::LockGuard, Waiters) {
    let stores = Placement::Follower.stores(scenario);
    overload(scenario, &stores, HANDLER, SECOND * 2, |_| ());
    let store = stores[0].clone();
    let guard = scenario.wait(store.lock("l").acquire()).unwrap();
    let results = Waiters::default();
    for _ in 0..5 {
        let request = HANDLER.run(store.clone(), scenario.cluster.clock(), 0);
        let results = Arc::clone(&results);
        scenario.cluster.spawn(async move {
            let result = request.await;
            results.lock().push(result.map_err(|error| error.kind()));
        });
    }
    scenario.run(MS * 100);
    assert_eq!(scenario.wait(store.lock("l").contenders()).unwrap().waiters.len(), 1);
    (store, guard, results)
}

type Waiters = Arc<Mutex<Vec<Result<u64, ErrorKind>>>>;

/// REC-127
#[test]
fn a_try_and_a_caller_with_a_guard_never_wait_in_the_backlog() {
    let scenario = in_regions(builder(7));
    let (store, guard, results) = with_backlog(&scenario);
    let began = scenario.cluster.clock().now();
    assert!(scenario.wait(store.lock("l").try_acquire()).unwrap().is_none());
    let outer = scenario.wait(store.lock("outer").acquire()).unwrap();
    let nested = outer.store().lock("l").acquire();
    scenario.cluster.spawn(async move { drop(nested.await.unwrap()) });
    scenario.run(MS * 50);
    assert_eq!(scenario.wait(store.lock("l").contenders()).unwrap().waiters.len(), 2);
    assert!(scenario.cluster.clock().now() - began < MS * 200);

    scenario.wait(guard.release()).unwrap();
    scenario.run(SECOND * 2);
    assert!(results.lock().len() == 5 && results.lock().iter().all(Result::is_ok));
}

/// REC-125: The unpolled caller takes the only place of its process, but never enters the queue.
#[test]
fn an_unpolled_caller_delays_the_backlog_for_a_limited_time() {
    let scenario = in_regions(builder(7));
    let (store, guard, results) = with_backlog(&scenario);
    let mut unpolled = store.lock("l").acquire();
    assert!(poll_once(&mut unpolled).is_pending());
    scenario.wait(guard.release()).unwrap();
    scenario.run(SECOND * 2);
    assert!(results.lock().len() == 5 && results.lock().iter().all(Result::is_ok));
    drop(scenario.wait(unpolled).unwrap());
}

/// REC-125
#[test]
fn the_callers_in_a_backlog_end_with_their_node() {
    let scenario = in_regions(builder(7));
    let (_store, _guard, results) = with_backlog(&scenario);
    scenario.cluster.crash(&scenario.others[0]).unwrap();
    scenario.run(MS * 10);
    assert_eq!(*results.lock(), [Err(ErrorKind::Closed); 5]);
}

/// REC-125
#[test]
fn a_caller_in_a_backlog_ends_with_its_own_session() {
    let scenario = in_regions(builder(7));
    let (store, _guard, results) = with_backlog(&scenario);
    let session = scenario.wait(store.session(SECOND * 10)).unwrap();
    let mut acquire = store.lock("l").acquire().session(&session);
    assert!(poll_once(&mut acquire).is_pending());
    let began = scenario.cluster.clock().now();
    scenario.wait(store.revoke(session.lease())).unwrap();
    assert_eq!(scenario.wait(acquire).unwrap_err().kind(), ErrorKind::Lost);
    assert!(scenario.cluster.clock().now() - began < MS * 100 && results.lock().is_empty());
}
