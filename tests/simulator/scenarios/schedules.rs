//! Scenarios in which several runners compete for many schedules that are due together.

use std::time::{Duration, UNIX_EPOCH};

use super::Scenario;
use quorate::internals::repetitions;
use quorate::schedule::Schedule;
use quorate::{Access, Store};
use quorate_sim::{Builder, Faults, Seed};

/// The interval of the schedules. A single runner on a slow link handles them all in this time.
const INTERVAL: Duration = Duration::from_secs(100);

const SECOND: Duration = Duration::from_secs(1);
const FAST_LINK: Duration = Duration::from_millis(5);
const SLOW_LINK: Duration = Duration::from_millis(60);

/// A cluster with schedules that no runner has declared. Their queues are `q0` and `q1` in turn.
struct ScheduleScenario {
    scenario: Scenario,
    store: Store,
    count: u64,
}

impl ScheduleScenario {
    /// Declares the schedules, and then delays each message by about `delay`.
    fn new(count: u64, delay: Duration) -> Self {
        Self::with_seed(7, count, delay)
    }

    fn with_seed(seed: u64, count: u64, delay: Duration) -> Self {
        let scenario = Scenario::of(Builder::new(Seed::new(seed)));
        let store = scenario.store(&scenario.leader);
        let schedules = store.schedules().with_clock(|| UNIX_EPOCH);
        for number in 0..count {
            let job = store.queue(format!("q{}", number % 2)).enqueue("");
            let schedule = Schedule::every(format!("s{number}"), INTERVAL, job);
            scenario.wait(schedules.declare(schedule)).unwrap();
        }
        scenario.cluster.inject_faults(Faults::none().delay(delay..delay + delay / 100));
        Self { scenario, store, count }
    }

    fn connect(&self, name: &str, access: Access) -> Store {
        self.scenario.wait(self.scenario.cluster.connect(name, access)).unwrap()
    }

    /// Starts a runner whose wall clock shows the simulated time minus `lag`.
    fn start_runner(&self, store: &Store, lag: Duration) {
        let clock = self.scenario.cluster.clock();
        let wall_time = move || UNIX_EPOCH + clock.now().saturating_sub(lag);
        self.scenario.start(store.schedules().with_clock(wall_time).run([]));
    }

    fn run_to(&self, time: Duration) {
        self.scenario.run(time.checked_sub(self.scenario.cluster.clock().now()).unwrap());
    }

    /// Returns the number of runs of the schedules that `new` has declared.
    fn runs(&self) -> u64 {
        let all = self.scenario.wait(self.store.schedules().list()).unwrap();
        all.iter().filter(|info| info.name.starts_with('s')).map(|info| info.runs).sum()
    }

    fn last_index(&self) -> u64 {
        let Scenario { cluster, leader, .. } = &self.scenario;
        let status = cluster.with_machine(leader, |node| node.core().unwrap().status()).unwrap();
        status.raft.last_index.get()
    }
}

/// Checks that ten runners write at most 1.3 times as many log entries as one runner.
fn check_entries(delay: Duration, clients: usize) {
    let one = count_entries(7, delay, 1, clients);
    // The ranks of the runners, and so the waste of a single race, depend on the seed.
    for seed in [7, 8] {
        let ten = count_entries(seed, delay, 10, clients);
        let is_within_limit = one.iter().zip(&ten).all(|(one, ten)| ten * 10 <= one * 13);
        assert!(is_within_limit, "seed {seed}: one runner writes {one:?} entries, and ten {ten:?}");
    }
}

/// Counts the log entries for each of two due times. The first `clients` runners use clients.
fn count_entries(seed: u64, delay: Duration, runners: usize, clients: usize) -> [u64; 2] {
    // Ten runners waste some entries until one has won, however few schedules are due.
    let test = ScheduleScenario::with_seed(seed, repetitions(5000).clamp(1200, 5000), delay);
    let members = test.scenario.cluster.names();
    for number in 0..runners {
        let store = if number < clients {
            test.connect(&format!("client{number}"), Access::all())
        } else {
            test.scenario.store(&members[number % members.len()])
        };
        test.start_runner(&store, Duration::ZERO);
    }
    [1, 2].map(|round| {
        let before = test.last_index();
        test.run_to(INTERVAL * round + INTERVAL * 9 / 10);
        assert_eq!(test.runs(), test.count * u64::from(round));
        test.last_index() - before
    })
}

/// SCH-14
#[test]
fn runners_on_members_waste_few_entries() {
    check_entries(SLOW_LINK, 0);
}

/// SCH-14
#[test]
fn runners_on_clients_waste_few_entries() {
    check_entries(SLOW_LINK, 10);
}

/// SCH-14
#[test]
fn runners_on_fast_links_waste_few_entries() {
    check_entries(FAST_LINK, 5);
}

/// SCH-11, SCH-14
#[test]
fn a_runner_takes_over_in_the_middle_of_the_due_schedules() {
    // Either runner may be the active one.
    for victim in ["one", "other"] {
        let test = ScheduleScenario::new(400, SLOW_LINK);
        for name in ["one", "other"] {
            test.start_runner(&test.connect(name, Access::all()), Duration::ZERO);
        }
        test.run_to(INTERVAL + 3 * SECOND);
        test.scenario.cluster.crash_client(victim).unwrap();
        // Let the last writes of the victim arrive.
        test.scenario.run(4 * SLOW_LINK);
        let before = test.runs();
        test.scenario.run(SECOND + 6 * SLOW_LINK);
        assert!(test.runs() > before, "no progress after {before} runs");
        test.scenario.run(6 * SECOND);
        assert_eq!(test.runs(), test.count);
    }
}

/// SCH-14: the rival is on the leader, so it wins the races for the schedules that it can run.
#[test]
fn a_limited_rival_and_a_frequent_schedule_starve_no_schedule() {
    let one_queue = Access::none().schedules().queue("q0");
    for (access, lag) in [(one_queue, Duration::ZERO), (Access::all(), INTERVAL / 2)] {
        let test = ScheduleScenario::new(200, SLOW_LINK);
        test.run_to(INTERVAL - 5 * SECOND);
        let frequent = Schedule::every("frequent", SECOND / 5, test.store.queue("q0").enqueue(""));
        let schedules = test.store.schedules().with_clock(|| UNIX_EPOCH);
        test.scenario.wait(schedules.declare(frequent)).unwrap();
        test.start_runner(&test.store.restricted(access), lag);
        test.start_runner(&test.connect("client", Access::all()), Duration::ZERO);
        test.run_to(INTERVAL + 8 * SECOND);
        assert_eq!(test.runs(), test.count);
    }
}
