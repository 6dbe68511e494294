//! Two versions of a service run side by side, each with its own definition of one schedule.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::{Duration, UNIX_EPOCH};

use quorate::role::RoleHandle;
use quorate::schedule::{Schedule, Schedules};
use quorate::{Access, KeyRange, Store};
use quorate_sim::{Builder, Cluster, Seed};

const HOURLY: u64 = 3600;
const DAILY: u64 = 86_400;

/// Longer than the TTL of a runner's session.
const SETTLING_TIME: Duration = Duration::from_secs(20);

/// Longer than a runner waits for another one to take over as the author.
const RESTORE_TIME: Duration = Duration::from_secs(3);

struct Service {
    cluster: Cluster,
    store: Store,
}

impl Service {
    fn new() -> Self {
        let cluster = Builder::new(Seed::new(1)).build().unwrap();
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap().scoped("eu/");
        Self { cluster, store }
    }

    /// Starts a process with a runner whose schedule has this interval.
    fn start(&self, process: &str, seconds: u64) -> RoleHandle {
        let connect = self.cluster.connect(process, Access::all());
        let store = self.cluster.block_on(connect).unwrap().unwrap().scoped("eu/");
        let store = store.restricted(Access::none().schedules().queue("q"));
        let runner = schedules(&store).run([every(&store, seconds)]);
        let handle = runner.handle();
        // A killed process ends its runner with an error.
        self.cluster.spawn(async move { drop(runner.await) });
        self.cluster.run_for(Duration::from_secs(1)).unwrap();
        handle
    }

    /// Checks the stored interval after `wait`, and that no runner writes afterwards.
    #[track_caller]
    fn assert_settles(&self, wait: Duration, seconds: Option<u64>) {
        self.cluster.run_for(wait).unwrap();
        let revision = || self.store.get("k").wait().unwrap().header.revision;
        let before = revision();
        let timing = self.store.schedules().get("s").wait().unwrap().map(|info| info.timing);
        assert_eq!(timing, seconds.map(|seconds| format!("every {seconds}s")));
        self.cluster.run_for(SETTLING_TIME).unwrap();
        assert_eq!(revision(), before);
    }
}

/// Returns a handle whose clock stands, so that only declarations write.
fn schedules(store: &Store) -> Schedules {
    store.schedules().with_clock(|| UNIX_EPOCH)
}

fn every(store: &Store, seconds: u64) -> Schedule {
    Schedule::every("s", Duration::from_secs(seconds), store.queue("q").enqueue(""))
}

/// SCH-16
#[test]
fn a_definition_returns_when_the_runner_that_has_replaced_it_ends() {
    let service = Service::new();
    service.start("new", 1);
    service.start("also new", 1);

    let old = service.start("exits", HOURLY);
    service.assert_settles(Duration::ZERO, Some(HOURLY));
    old.stop();
    service.assert_settles(RESTORE_TIME, Some(1));

    service.start("is killed", HOURLY);
    service.assert_settles(Duration::ZERO, Some(HOURLY));
    service.cluster.crash_client("is killed").unwrap();
    service.assert_settles(SETTLING_TIME, Some(1));
}

/// SCH-16
#[test]
fn a_rollback_works_whichever_runner_ends_first() {
    for order in [[0, 1], [1, 0]] {
        let service = Service::new();
        service.start("old", HOURLY);
        let new = [service.start("new", 1), service.start("also new", 1)];
        service.assert_settles(Duration::ZERO, Some(1));
        for index in order {
            new[index].stop();
            service.cluster.run_for(RESTORE_TIME).unwrap();
        }
        service.assert_settles(Duration::ZERO, Some(HOURLY));
    }
}

/// SCH-16
#[test]
fn a_definition_stays_while_any_of_its_runners_runs() {
    let service = Service::new();
    service.start("old", HOURLY);
    let author = service.start("new", 1);
    service.start("also new", 1);
    author.stop();
    service.assert_settles(SETTLING_TIME, Some(1));

    let last = service.start("third", 1);
    service.cluster.crash_client("also new").unwrap();
    service.assert_settles(SETTLING_TIME, Some(1));
    last.stop();
    service.assert_settles(RESTORE_TIME, Some(HOURLY));
}

/// SCH-16
#[test]
fn a_declaration_of_the_stored_definition_outlasts_its_author() {
    let service = Service::new();
    service.start("old", HOURLY);
    let new = service.start("new", 1);
    assert!(!schedules(&service.store).declare(every(&service.store, 1)).wait().unwrap());
    new.stop();
    service.assert_settles(RESTORE_TIME, Some(1));
}

/// SCH-16: The runners of the first release write the same as `declare`, and have no session.
#[test]
fn runners_leave_a_declaration_and_a_deletion_that_no_session_backs() {
    let service = Service::new();
    service.start("old", HOURLY);
    let new = service.start("new", 1);
    schedules(&service.store).declare(every(&service.store, DAILY)).wait().unwrap();
    new.stop();
    service.assert_settles(RESTORE_TIME, Some(DAILY));

    let new = service.start("new again", 1);
    assert!(service.store.schedules().delete("s").wait().unwrap());
    new.stop();
    service.assert_settles(RESTORE_TIME, None);
    let left = service.store.range(KeyRange::all()).include_reserved().wait().unwrap().kvs;
    assert_eq!(left.len(), 1, "only the marker of the deletion stays: {left:?}");

    let back = service.start("brings it back", 1);
    service.assert_settles(Duration::ZERO, Some(1));
    back.stop();
    service.assert_settles(RESTORE_TIME, Some(HOURLY));
}
