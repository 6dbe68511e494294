//! Controllers, which call a function for each record of a cache.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::roles::{HOSTS, Host, builder, with_defaults};
use quorate::controller::Object;
use quorate::internals::repetitions;
use quorate::typed::TypedCache;
use quorate::{Error, ErrorKind, Op, Result, Store};
use quorate_sim::Clock;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// One call of a function.
#[derive(Clone, Debug)]
struct Call {
    key: String,
    value: Option<u32>,
    began: Duration,
}

#[derive(Default)]
struct CallLog {
    calls: Vec<Call>,
    running: BTreeSet<String>,
    max_running: usize,
    has_overlapped: bool,
}

/// A cluster with a cache of the numbers in `n/`, and a log of the calls of its controller.
#[derive(Clone)]
struct Bed {
    store: Store,
    cache: TypedCache<u32>,
    clock: Clock,
    log: Arc<Mutex<CallLog>>,
}

impl Bed {
    fn new(scenario: &Scenario, host: Host, keys: usize) -> Self {
        let store = host.store(scenario);
        let numbers = store.scoped("n/");
        for keys in Vec::from_iter(0..keys).chunks(100) {
            let puts = Vec::from_iter(keys.iter().map(|key| Op::put(key.to_string(), "0")));
            scenario.wait(numbers.txn().then(puts)).unwrap();
        }
        let cache = scenario.wait(numbers.typed().cache(..)).unwrap();
        Self { store, cache, clock: scenario.cluster.clock(), log: Arc::default() }
    }

    /// Records a call that takes `time`.
    async fn call(&self, object: &Object<u32>, time: Duration) -> Result<()> {
        let key = object.key_str()?.to_owned();
        {
            let mut log = self.log.lock();
            let value = object.value().copied();
            log.calls.push(Call { key: key.clone(), value, began: self.clock.now() });
            log.has_overlapped |= !log.running.insert(key.clone());
            log.max_running = log.max_running.max(log.running.len());
        }
        if !time.is_zero() {
            self.clock.sleep(time).await;
        }
        self.log.lock().running.remove(&key);
        Ok(())
    }

    /// Returns the calls since the last use of this function.
    fn take_calls(&self) -> Vec<Call> {
        let mut log = self.log.lock();
        assert!(!log.has_overlapped, "two calls for one key have overlapped");
        std::mem::take(&mut log.calls)
    }

    fn take_keys(&self) -> Vec<String> {
        let mut keys = Vec::from_iter(self.take_calls().into_iter().map(|call| call.key));
        keys.sort();
        keys
    }

    /// Returns the pauses between the calls for `key`, rounded to 10 ms.
    fn pauses(calls: &[Call], key: &str) -> Vec<u128> {
        let times =
            Vec::from_iter(calls.iter().filter(|call| call.key == key).map(|call| call.began));
        times.windows(2).map(|pair| (pair[1] - pair[0]).as_millis() / 10 * 10).collect()
    }
}

fn put(scenario: &Scenario, key: &str, value: impl std::fmt::Display) {
    scenario.wait(scenario.store(&scenario.leader).put(key, value.to_string())).unwrap();
}

fn delete(scenario: &Scenario, key: &str) {
    scenario.wait(scenario.store(&scenario.leader).delete(key)).unwrap();
}

/// REC-120
#[test]
fn a_burst_causes_one_further_call_with_the_last_value() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let bed = Bed::new(&scenario, host, 10);
        let own = bed.clone();
        let controller = bed
            .cache
            .reconcile(&bed.store, async move |object| own.call(&object, SECOND * 5).await);
        scenario.start(controller.concurrency(4));
        scenario.run(SECOND * 20);
        assert_eq!((bed.take_keys().len(), bed.log.lock().max_running), (10, 4), "{host:?}");

        for value in 1..=50 {
            put(&scenario, "n/3", value);
        }
        delete(&scenario, "n/4");
        put(&scenario, "other", 1);
        scenario.run(SECOND * 20);
        let calls = Vec::from_iter(bed.take_calls().into_iter().map(|call| (call.key, call.value)));
        assert_eq!(calls[1..], [("4".into(), None), ("3".into(), Some(50))], "{host:?}");
    }
}

/// REC-120. The host is cut off while the keys change, and the history is compacted.
#[test]
fn the_last_state_of_each_key_arrives_through_outages_and_compactions() {
    for seed in 0..repetitions(60_u64).max(3) {
        let config = |config| with_defaults(config).max_pinned_revisions(0);
        let scenario = Scenario::of(builder(seed).config(config));
        let host = [Host::Follower, Host::Client][usize::from(seed % 2 == 1)];
        let bed = Bed::new(&scenario, host, 6);
        let own = bed.clone();
        let work = async move |object: Object<u32>| {
            own.call(&object, MS * (object.value().unwrap_or(&7) % 30)).await
        };
        let ended = scenario.start(bed.cache.reconcile(&bed.store, work).concurrency(2));

        let mut rng = fastrand::Rng::with_seed(seed);
        let writer = scenario.store(&scenario.leader);
        let mut expected = BTreeMap::from_iter((0..6).map(|key| (key.to_string(), 0)));
        for value in 1..200 {
            let key = rng.u8(..12).to_string();
            match rng.u8(..20) {
                0 if matches!(host, Host::Client) => {
                    // The client may be between two connections.
                    let _ = scenario.cluster.hold_connection("app", SECOND / 2);
                }
                0 => scenario.cluster.isolate(&scenario.others[0]).unwrap(),
                1 => scenario.cluster.heal(),
                2..=4 => {
                    let revision = scenario.wait(writer.put("other", "")).unwrap().header.revision;
                    scenario.wait(writer.compact(revision)).unwrap();
                }
                5..=10 => {
                    delete(&scenario, &format!("n/{key}"));
                    expected.remove(&key);
                }
                _ => {
                    put(&scenario, &format!("n/{key}"), value);
                    expected.insert(key, value);
                }
            }
        }
        scenario.cluster.heal();
        scenario.run(SECOND * 20);
        let last =
            BTreeMap::from_iter(bed.take_calls().into_iter().map(|call| (call.key, call.value)));
        assert!((0..6).all(|key| last.contains_key(&key.to_string())), "seed {seed}");
        let seen =
            BTreeMap::from_iter(last.into_iter().filter_map(|(key, value)| Some((key, value?))));
        assert_eq!(seen, expected, "seed {seed}");
        assert!(ended.lock().is_none());
    }
}

/// REC-121
#[test]
fn a_function_that_records_its_failure_still_backs_off() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let bed = Bed::new(&scenario, host, 1);
        let own = bed.clone();
        let controller = bed.cache.reconcile(&bed.store, async move |object| {
            own.call(&object, Duration::ZERO).await?;
            object.store().update(object.key(), |attempts| *attempts += 1).await?;
            Err(Error::new(ErrorKind::PermissionDenied, "refused"))
        });
        let _running = scenario.start(controller.backoff(MS * 200, SECOND));
        scenario.run(SECOND * 3);
        let values = Vec::from_iter(bed.take_calls().iter().filter_map(|call| call.value));
        assert_eq!(values, [0, 1, 2, 3, 4], "{host:?}");
    }
}

/// REC-121
#[test]
fn a_failing_key_backs_off_alone() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Follower, 3);
    put(&scenario, "n/broken", "no number");
    let own = bed.clone();
    let controller = bed.cache.reconcile(&bed.store, async move |object| {
        own.call(&object, Duration::ZERO).await?;
        match (object.key(), object.value()) {
            // This kind would end a loop if it came from the loop's own request.
            (b"0", Some(0)) => Err(Error::new(ErrorKind::PermissionDenied, "refused")),
            (b"1", Some(0)) => std::panic::resume_unwind(Box::new("a bug")),
            _ => Ok(()),
        }
    });
    let handle = controller.handle();
    let ended = scenario.start(controller.backoff(MS * 200, SECOND));
    scenario.run(MS * 3_700);
    let calls = bed.take_calls();
    assert_eq!(Bed::pauses(&calls, "0"), [200, 400, 800, 1000, 1000]);
    assert_eq!(Bed::pauses(&calls, "1"), Bed::pauses(&calls, "0"));
    assert_eq!(calls.len(), 13, "the other key is called once, and the broken one never");
    assert_eq!(handle.name(), "controller n/*");
    assert_eq!(handle.status().errors, 18);

    // A repair takes effect before the backoff ends.
    put(&scenario, "n/0", 1);
    put(&scenario, "n/1", 1);
    scenario.run(MS * 50);
    assert_eq!(bed.take_keys(), ["0", "1"]);
    scenario.run(SECOND * 2);
    assert!(handle.status().obstacle.unwrap().contains("cannot reconcile \"broken\""));
    delete(&scenario, "n/broken");
    scenario.run(SECOND * 5);
    assert_eq!((bed.take_keys(), handle.status().obstacle), (vec!["broken".into()], None));
    handle.stop();
    scenario.run(MS * 10);
    assert!(matches!(*ended.lock(), Some(Ok(()))));
}

/// REC-121
#[test]
fn a_key_runs_again_after_its_delay_until_it_stops_asking() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Client, 2);
    let own = bed.clone();
    scenario.start(bed.cache.reconcile(&bed.store, async move |object| {
        if object.value() == Some(&0) {
            object.again_after(if object.key() == b"0" { SECOND * 3 } else { SECOND });
            object.again_after(Duration::MAX);
        }
        own.call(&object, Duration::ZERO).await
    }));
    scenario.run(MS * 6_400);
    let calls = bed.take_calls();
    assert_eq!(
        (Bed::pauses(&calls, "0"), Bed::pauses(&calls, "1")),
        (vec![3000; 2], vec![1000; 6])
    );
    put(&scenario, "n/0", 1);
    delete(&scenario, "n/1");
    scenario.run(SECOND * 10);
    assert_eq!(bed.take_keys(), ["0", "1"]);
}

/// REC-122. The value of a link is the key that it wakes.
#[test]
fn a_change_in_another_range_wakes_the_keys_of_all_its_versions() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Follower, 4);
    put(&scenario, "links/a", "missing");
    let links = scenario.wait(bed.store.scoped("links/").cache(..)).unwrap();
    let own = bed.clone();
    let controller = bed
        .cache
        .reconcile(&bed.store, async move |object| own.call(&object, Duration::ZERO).await);
    let controller = controller.watches(&links, |link| match link.value() {
        b"fail" => Err(Error::new(ErrorKind::Invalid, "no link")),
        // The empty key is outside every range, so a large value wakes nothing.
        [b'x', ..] => Ok([Vec::new()]),
        key => Ok([key.to_vec()]),
    });
    // The controller runs only here, so changes pile up between its steps.
    let controller = Arc::new(Mutex::new(controller));
    let step = || {
        let controller = Arc::clone(&controller);
        let run = std::future::poll_fn(move |context| {
            std::pin::Pin::new(&mut *controller.lock()).poll(context)
        });
        let pause = bed.clock.sleep(MS * 200);
        scenario.wait(async move {
            futures_util::future::select(Box::pin(run), Box::pin(pause)).await;
        });
        bed.take_keys()
    };
    assert_eq!(step(), ["0", "1", "2", "3", "missing"]);

    put(&scenario, "links/a", 1);
    assert_eq!(step(), ["1", "missing"]);
    put(&scenario, "links/b", 2);
    delete(&scenario, "links/b");
    put(&scenario, "links/c", "");
    scenario.run(MS * 100);
    assert_eq!(step(), ["2"], "a call may have seen the link that has come and gone");
    put(&scenario, "links/c", "fail");
    assert_eq!(step(), ["0", "1", "2", "3"]);

    for _ in 0..7 {
        put(&scenario, "links/large", "x".repeat(900 << 10));
    }
    delete(&scenario, "links/large");
    scenario.run(SECOND);
    assert_eq!(step(), ["0", "1", "2", "3"], "too many versions were skipped");
}

/// REC-123
#[test]
fn a_stop_lets_the_running_calls_write_and_starts_no_other() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let bed = Bed::new(&scenario, host, 10);
        let own = bed.clone();
        let lead = bed.store.election("e").lead("", async move |leader| {
            let controller = own.cache.reconcile(leader.store(), async |object| {
                own.call(&object, SECOND * 2).await?;
                object.store().update(object.key(), |value| *value = 1).await.map(drop)
            });
            controller.concurrency(3).await
        });
        let ended = scenario.start(lead.until(bed.clock.sleep(SECOND)));
        scenario.run(SECOND * 3);
        assert!(matches!(*ended.lock(), Some(Ok(()))), "{host:?}");
        let written = bed.cache.range(..).unwrap().into_iter().flatten().map(|number| number.value);
        assert_eq!((bed.take_keys().len(), written.sum::<u32>()), (3, 3), "{host:?}");
    }
}

/// REC-123
#[test]
fn a_controller_ends_with_its_fence_and_its_objects_write_nothing_more() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let bed = Bed::new(&scenario, host, 1);
        let guard = scenario.wait(bed.store.lock("l").acquire()).unwrap();
        let kept = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&kept);
        let ended = scenario.start(bed.cache.reconcile(guard.store(), async move |object| {
            *slot.lock() = Some(object);
            std::future::pending::<Result<()>>().await
        }));
        scenario.wait(scenario.store(&scenario.leader).delete(guard.key().to_vec())).unwrap();
        scenario.run(MS * 100);
        assert_eq!(ended.lock().take().unwrap().unwrap_err().kind(), ErrorKind::Lost, "{host:?}");
        let put = kept.lock().as_ref().unwrap().store().put("0", 1);
        assert_eq!(scenario.wait(put).unwrap_err().kind(), ErrorKind::Lost);
    }
}

/// REC-120
#[test]
fn a_controller_starts_only_when_its_cache_has_caught_up() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Follower, 1);
    scenario.cluster.isolate(&scenario.others[0]).unwrap();
    put(&scenario, "n/0", 1);
    let own = bed.clone();
    scenario
        .start(bed.cache.reconcile(&bed.store, async move |object| own.call(&object, MS).await));
    scenario.run(SECOND * 30);
    scenario.cluster.heal();
    scenario.run(SECOND * 15);
    assert_eq!(Vec::from_iter(bed.take_calls().iter().map(|call| call.value)), [Some(1)]);
}

/// REC-120
#[test]
fn a_takeover_of_objects_that_need_nothing_writes_only_the_election() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let keys = 2_000;
        let bed = Bed::new(&scenario, host, keys);
        let own = bed.clone();
        let leadership = scenario.wait(bed.store.election("e").campaign("")).unwrap();
        let entries = || {
            let world = scenario.cluster.shared.world.lock();
            world.machines.newest().unwrap().machine().applied()
        };
        let before = entries();
        scenario.start(bed.cache.reconcile(leadership.store(), async move |object| {
            own.call(&object, Duration::ZERO).await
        }));
        assert_eq!((bed.take_keys().len(), entries()), (keys, before), "{host:?}");
    }
}

/// REC-121
#[test]
fn wrong_options_end_a_controller() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Follower, 1);
    let controller = |holder| bed.cache.reconcile(&holder, async |_| Ok::<_, Error>(()));
    let controllers = [
        controller(bed.store.clone()).concurrency(0),
        controller(bed.store.clone()).backoff(Duration::ZERO, SECOND),
        controller(bed.store.clone()).backoff(SECOND * 2, SECOND),
        controller(scenario.store(&scenario.leader)),
    ];
    for controller in controllers {
        assert!(scenario.wait(controller).unwrap_err().is_invalid());
    }
}

/// REC-120. An earlier leader may have made something for the key, which must now be removed.
#[test]
fn a_key_that_is_deleted_before_its_first_call_still_has_a_call() {
    let scenario = Scenario::of(builder(7));
    let bed = Bed::new(&scenario, Host::Follower, 3);
    let own = bed.clone();
    let controller =
        bed.cache.reconcile(&bed.store, async move |object| own.call(&object, SECOND).await);
    scenario.start(controller.concurrency(1));
    delete(&scenario, "n/2");
    scenario.run(SECOND * 5);
    let calls = Vec::from_iter(bed.take_calls().into_iter().map(|call| call.value));
    assert_eq!(calls, [Some(0), Some(0), None]);
}

/// REC-120. The function creates a missing key again, and another writer deletes it meanwhile.
#[test]
fn a_key_that_comes_and_goes_while_all_slots_are_busy_has_another_call() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let bed = Bed::new(&scenario, host, 1);
        let own = bed.clone();
        let controller = bed.cache.reconcile(&bed.store, async move |object| {
            if object.value().is_none() {
                object.store().put(object.key(), 1).await?;
            }
            own.call(&object, SECOND).await
        });
        scenario.start(controller.concurrency(1));
        scenario.run(SECOND * 2);
        for _ in 0..2 {
            delete(&scenario, "n/0");
            scenario.run(MS * 300);
        }
        scenario.run(SECOND * 5);
        assert_eq!(bed.cache.get("0").unwrap().map(|number| number.value), Some(1), "{host:?}");
    }
}
