//! Roles, observers and caches while their processes are cut off, freeze or stop together.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::Scenario;
use super::dropped_calls::poll_once;
use quorate::election::Observed;
use quorate::internals::{repetitions, sample};
use quorate::lock::LockGuard;
use quorate::role::{OnFailure, RoleHandle, RoleLoop};
use quorate::{Access, Config, Error, ErrorKind, Result, Store};
use quorate_sim::rng::SimRng;
use quorate_sim::{Builder, Cluster, Seed};

const MS: Duration = Duration::from_millis(1);

/// This is also the election timeout.
const SECOND: Duration = Duration::from_secs(1);

const TTL: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn builder(seed: u64) -> Builder {
    Builder::new(Seed::new(seed)).config(with_defaults)
}

/// Sets the timeouts that a member has outside of simulations.
pub(super) fn with_defaults(config: Config) -> Config {
    config.heartbeat_interval(MS * 100).election_timeout(SECOND)
}

/// Where a role or an observer runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Host {
    RaftLeader,
    Follower,
    Client,
}

pub(super) const HOSTS: [Host; 3] = [Host::RaftLeader, Host::Follower, Host::Client];

impl Host {
    pub(super) fn store(self, scenario: &Scenario) -> Store {
        match self {
            Self::RaftLeader => scenario.store(&scenario.leader),
            Self::Follower => scenario.store(&scenario.others[0]),
            Self::Client => scenario.wait(scenario.cluster.connect("app", Access::all())).unwrap(),
        }
    }

    /// Cuts the host off. A client can still reach all members, but none of them has a quorum.
    pub(super) fn cut_off(self, scenario: &Scenario) {
        let names = match self {
            Self::RaftLeader => vec![scenario.leader.clone()],
            Self::Follower => vec![scenario.others[0].clone()],
            Self::Client => scenario.cluster.names(),
        };
        for name in names {
            scenario.cluster.isolate(&name).unwrap();
        }
    }
}

/// Work that records when it is asked to stop and when it is dropped, but never returns.
#[derive(Clone)]
struct StubbornWork {
    cluster: Cluster,
    times: Arc<Mutex<WorkTimes>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct WorkTimes {
    asked_at: Option<Duration>,
    dropped_at: Option<Duration>,
}

impl StubbornWork {
    fn new(scenario: &Scenario) -> Self {
        Self { cluster: scenario.cluster.clone(), times: Arc::default() }
    }

    async fn run(&self, stopping: impl Future) -> Result<()> {
        let _witness = DropWitness(self);
        stopping.await;
        self.times.lock().asked_at.get_or_insert(self.cluster.clock().now());
        pending().await
    }

    fn times(&self) -> WorkTimes {
        *self.times.lock()
    }
}

struct DropWitness<'a>(&'a StubbornWork);

impl Drop for DropWitness<'_> {
    fn drop(&mut self) {
        self.0.times.lock().dropped_at.get_or_insert(self.0.cluster.clock().now());
    }
}

/// The options that the tests vary.
#[derive(Clone, Copy)]
struct LoopOptions {
    ttl: Duration,
    grace: Duration,
    ends_on_crash: bool,
}

fn start<F, O, T>(scenario: &Scenario, role: RoleLoop<F, O>, options: LoopOptions) -> RoleHandle
where
    F: Future<Output = Result<T>> + Send + 'static,
    O: Send + 'static,
    T: Send + 'static,
{
    let role = role.ttl(options.ttl).grace(options.grace);
    let role = if options.ends_on_crash { role.end_on_crash() } else { role };
    let handle = role.handle();
    scenario.start(role);
    handle
}

/// Starts a leader, a holder of a lock, a worker with a job, and an owner of a shard.
fn start_all_roles(
    scenario: &Scenario,
    store: &Store,
    options: LoopOptions,
) -> [(StubbornWork, RoleHandle); 4] {
    scenario.wait(store.queue("q").enqueue("")).unwrap();
    let works = [(); 4].map(|()| StubbornWork::new(scenario));
    let [leading, holding, working, owning] = works.clone();
    let lead = store.election("e").lead("", async move |guard| leading.run(guard.stopping()).await);
    let hold = store.lock("l").hold(async move |guard| holding.run(guard.stopping()).await);
    let worker = store.queue("q").work(async move |job| working.run(job.stopping()).await);
    let shards =
        store.shards("s", 1).run("w", async move |shard| owning.run(shard.stopping()).await);
    let handles = [
        start(scenario, lead, options),
        start(scenario, hold, options),
        start(scenario, worker, options),
        start(scenario, shards, options),
    ];
    scenario.run(SECOND);
    std::array::from_fn(|index| (works[index].clone(), handles[index].clone()))
}

/// REC-74: Even without a grace period, the work runs until its deadline.
#[test]
fn work_that_is_cut_off_has_an_eighth_of_the_ttl_to_clean_up() {
    for host in HOSTS {
        for ends_on_crash in [false, true] {
            let scenario = Scenario::of(builder(7));
            let options = LoopOptions { ttl: TTL, grace: Duration::ZERO, ends_on_crash };
            let roles = start_all_roles(&scenario, &host.store(&scenario), options);
            host.cut_off(&scenario);
            scenario.run(TTL + SECOND);
            for (index, (work, _)) in roles.iter().enumerate() {
                let WorkTimes { asked_at, dropped_at } = work.times();
                let time = dropped_at.unwrap() - asked_at.expect("the work is not asked to stop");
                assert!(time.abs_diff(TTL / 8) < MS * 10, "{host:?}, role {index}: {time:?}");
            }
        }
    }
}

/// REC-74
#[test]
fn work_that_ignores_the_warning_is_dropped_even_if_its_session_survives() {
    let scenario = Scenario::of(builder(7));
    let work = StubbornWork::new(&scenario);
    let leading = work.clone();
    let election = Host::Follower.store(&scenario).election("e");
    let lead = election.lead("", async move |guard| leading.run(guard.stopping()).await);
    let ttl = SECOND * 80;
    let handle = start(&scenario, lead, LoopOptions { ttl, grace: SECOND, ends_on_crash: false });
    Host::Follower.cut_off(&scenario);
    assert!(scenario.cluster.run_until(ttl, |_| work.times().asked_at.is_some()).unwrap());
    scenario.cluster.heal();
    scenario.run(ttl / 4);
    let WorkTimes { asked_at, dropped_at } = work.times();
    assert!((dropped_at.unwrap() - asked_at.unwrap()).abs_diff(ttl / 8 + SECOND) < MS * 10);
    assert_eq!((handle.status().gains, handle.status().errors), (2, 0));
}

/// REC-74: The Raft leader vanishes at any point between two renewals.
#[test]
fn an_ordinary_raft_election_stops_no_work_with_the_shortest_ttl() {
    for seed in sample(13, 0..40) {
        // With these settings, the minimum TTL has the least room.
        let scenario = Scenario::of(
            builder(seed)
                .config(|config| config.heartbeat_interval(MS * 20).election_timeout(SECOND)),
        );
        let host = if seed % 2 == 0 { Host::Follower } else { Host::Client };
        let options = LoopOptions { ttl: Duration::ZERO, grace: SECOND, ends_on_crash: false };
        let store = host.store(&scenario);
        let roles = start_all_roles(&scenario, &store, options);
        scenario.run(MS * 53 * u32::try_from(seed).unwrap());
        let term = scenario.wait(store.get("k")).unwrap().header.term;
        scenario.cluster.isolate(&scenario.leader).unwrap();
        scenario.run(TTL);
        // A split vote needs a second election, which the minimum TTL does not cover.
        let is_ordinary =
            scenario.wait(store.get("k")).unwrap().header.term.get() == term.get() + 1;
        for (work, _) in roles.iter().filter(|_| is_ordinary) {
            assert_eq!(work.times().asked_at, None, "seed {seed}");
        }
    }
}

/// REC-74: An election begins up to two election timeouts after the last heartbeat.
#[test]
fn the_shortest_session_always_has_time_for_an_election_before_its_warning() {
    let timeouts = |config: Config| config.heartbeat_interval(MS * 20).election_timeout(SECOND);
    let scenario = Scenario::of(builder(7).config(timeouts));
    let store = scenario.store(&scenario.others[0]);
    let session = scenario.wait(store.session(Duration::ZERO)).unwrap();
    for _ in 0..500 {
        scenario.run(MS * 10);
        let left = session.remaining();
        assert!(left >= session.ttl() / 8 + SECOND * 2, "{left:?}");
    }
}

/// REC-44: The session lasts, so only the guard reports the loss.
#[test]
fn the_work_of_a_leader_is_dropped_with_its_key() {
    let scenario = Scenario::of(builder(7));
    let work = StubbornWork::new(&scenario);
    let leading = work.clone();
    let store = Host::Follower.store(&scenario);
    let election = store.election("e");
    scenario.start(election.lead("", async move |_| leading.run(pending::<()>()).await));
    let leader = scenario.wait(election.leader()).unwrap().unwrap();
    assert_eq!(work.times().dropped_at, None);
    scenario.wait(store.delete(leader.key)).unwrap();
    scenario.run(SECOND);
    assert!(work.times().dropped_at.is_some());
}

/// REC-44: Work can commit with its release, and a second run would repeat that write.
#[test]
fn work_that_has_released_its_role_outlasts_its_session() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let cluster = scenario.cluster.clone();
        let hold = store.lock("l").hold(async move |guard| {
            guard.release().await?;
            cluster.clock().sleep(TTL * 3).await;
            Ok::<_, Error>(())
        });
        let cluster = scenario.cluster.clone();
        let lead = store.election("e").lead("", async move |leadership| {
            leadership.resign().await?;
            cluster.clock().sleep(TTL * 3).await;
            // This check would see a request to stop, which would discard the result.
            assert!(leadership.is_stopping());
            Ok::<_, Error>(())
        });
        let handles = [hold.handle(), lead.handle()];
        let held = scenario.start(hold);
        let led = scenario.start(lead);
        scenario.run(SECOND);
        handles.iter().for_each(RoleHandle::resign);
        host.cut_off(&scenario);
        scenario.run(TTL * 2);
        scenario.cluster.heal();
        scenario.run(TTL * 6);

        assert_eq!(handles.map(|handle| handle.status().gains), [1, 1], "{host:?}");
        assert!(matches!(*held.lock(), Some(Ok(Some(())))), "{host:?}");
        assert!(matches!(*led.lock(), Some(Ok(()))), "{host:?}");
    }
}

/// REC-92: The outage begins just before the release, or just after it.
#[test]
fn work_that_has_released_its_role_returns_the_error_of_an_outage() {
    for host in HOSTS {
        for (before, after) in [(SECOND * 2, Duration::ZERO), (Duration::ZERO, SECOND * 2)] {
            let scenario = Scenario::of(builder(7));
            let cluster = scenario.cluster.clone();
            let store = host.store(&scenario);
            let hold = store.lock("l").hold(async move |guard| {
                cluster.clock().sleep(before).await;
                guard.release().then(store.put("result", "")).await?;
                cluster.clock().sleep(after).await;
                store.put("note", "").await.map(drop)
            });
            let result = scenario.start(hold);
            scenario.run(SECOND);
            host.cut_off(&scenario);
            scenario.run(TTL * 3);
            let error = result.lock().take().expect("the loop has not ended").unwrap_err();
            assert!(error.is_transient(), "{host:?}, {before:?}: {error}");
        }
    }
}

/// What happens between a late renewal and the end of the work.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LateStep {
    Nothing,
    Release,
    CheckStop,
    Resign,
}

/// REC-61, REC-74
#[test]
fn after_a_late_renewal_only_work_that_was_stopped_runs_again() {
    use LateStep::{CheckStop, Nothing, Release, Resign};

    for (step, runs) in [(Nothing, 1), (Release, 1), (CheckStop, 2), (Resign, 2)] {
        let scenario = Scenario::of(builder(7));
        let cluster = scenario.cluster.clone();
        let ttl = TTL * 10;
        let hold = Host::Follower.store(&scenario).lock("l").hold(async move |guard| {
            cluster.clock().sleep(ttl - SECOND * 5).await;
            let has_seen_stop = step == CheckStop && guard.is_stopping();
            if step == Release {
                guard.release().await?;
                cluster.clock().sleep(ttl / 2).await;
            }
            Ok::<_, Error>(has_seen_stop)
        });
        let handle = hold.handle();
        let result = scenario.start(hold.ttl(ttl));
        scenario.run(SECOND);
        Host::Follower.cut_off(&scenario);
        scenario.run(ttl - ttl / 8);
        scenario.cluster.heal();
        scenario.run(SECOND * 4);
        if step == Resign {
            handle.resign();
        }
        scenario.run(ttl * 2);

        assert!(matches!(*result.lock(), Some(Ok(Some(false)))), "{step:?}");
        let status = handle.status();
        assert_eq!((status.gains, status.errors), (runs, 0), "{step:?}");
    }
}

/// REC-44: The session expires while the release is pending, and the work ignores the result.
#[test]
fn work_is_dropped_after_a_release_that_was_too_late() {
    let scenario = Scenario::of(builder(7));
    let cluster = scenario.cluster.clone();
    let hold = Host::Follower.store(&scenario).lock("l").hold(async move |guard| {
        cluster.clock().sleep(SECOND * 2).await;
        guard.release().timeout(TTL * 10).await?;
        pending::<Result<()>>().await
    });
    let handle = hold.handle();
    scenario.start(hold);
    scenario.run(SECOND);
    Host::Follower.cut_off(&scenario);
    scenario.run(TTL * 2);
    assert_eq!(handle.status().errors, 0);
    scenario.cluster.heal();
    scenario.run(TTL * 2);
    assert_eq!(handle.status().gains, 2);
}

/// REC-70
#[test]
fn work_that_has_released_its_role_ends_with_its_node() {
    for outage in [Duration::ZERO, TTL * 2] {
        let scenario = Scenario::of(builder(7));
        let hold = Host::Follower.store(&scenario).lock("l").hold(async |guard| {
            guard.release().await?;
            pending::<Result<()>>().await
        });
        let result = scenario.start(hold);
        scenario.run(SECOND);
        Host::Follower.cut_off(&scenario);
        scenario.run(outage);
        scenario.cluster.heal();
        let name = scenario.others[0].clone();
        scenario.wait(scenario.cluster.clone().close(name, CLOSE_TIMEOUT)).unwrap();
        scenario.run(SECOND);
        let error = result.lock().take().expect("the loop has not ended").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed, "{outage:?}");
    }
}

/// REC-92: The key is deleted just before the release, so only the response shows the loss.
#[test]
fn a_release_that_finds_no_key_counts_as_a_loss() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let releases = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&releases);
        let hold = store.lock("l").hold(async move |guard| {
            let mut delete = store.delete(guard.key().clone());
            if recorded.lock().is_empty() {
                assert!(poll_once(&mut delete).is_pending());
            }
            let was_held = guard.release().await?;
            recorded.lock().push(was_held);
            Err::<(), _>(Error::new(ErrorKind::Conflict, "an error of the work"))
        });
        assert_eq!(scenario.wait(hold).unwrap_err().kind(), ErrorKind::Conflict, "{host:?}");
        assert_eq!(*releases.lock(), [false, true], "{host:?}");
    }
}

/// REC-92: The session outlasts the outage, so the guard is not lost.
#[test]
fn an_error_ends_a_holder_only_while_it_has_contact() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let cluster = scenario.cluster.clone();
        let hold = host.store(&scenario).lock("l").hold(async move |_| {
            cluster.clock().sleep(TTL).await;
            Err::<(), _>(Error::new(ErrorKind::Timeout, "an error of the work"))
        });
        let handle = hold.handle();
        let result = scenario.start(hold.ttl(TTL * 100));
        scenario.run(SECOND);
        host.cut_off(&scenario);
        scenario.run(TTL);
        let status = handle.status();
        assert!(status.errors > 0 && !status.has_ended, "{host:?}: {status:?}");

        scenario.cluster.heal();
        scenario.run(TTL * 4);
        let error = result.lock().take().expect("the loop has not ended").unwrap_err();
        assert_eq!(error.to_string(), "an error of the work", "{host:?}");
        assert_eq!(handle.status().gains, 2, "{host:?}");
    }
}

/// REC-60
#[test]
fn a_loop_without_a_quorum_stops_soon_after_its_grace_period() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let options = LoopOptions { ttl: TTL * 6, grace: SECOND, ends_on_crash: false };
        let roles = start_all_roles(&scenario, &store, options);
        // The ack of this worker cannot commit.
        scenario.wait(store.queue("acks").enqueue("")).unwrap();
        let worker = store.queue("acks").work(async |job| {
            job.stopping().await;
            Ok::<_, Error>(())
        });
        let mut handles = vec![start(&scenario, worker, options)];
        handles.extend(roles.map(|(_, handle)| handle));

        host.cut_off(&scenario);
        handles.iter().for_each(RoleHandle::stop);
        scenario.run(SECOND * 3);
        assert!(handles.iter().all(|handle| handle.status().has_ended), "{host:?}");

        scenario.cluster.heal();
        scenario.run(TTL);
        assert_eq!(scenario.wait(store.leases()).unwrap().leases, [], "{host:?}");
    }
}

/// Reports progress `steps` times, once a second, and then hangs.
async fn hang_after(steps: u32, guard: &LockGuard, cluster: &Cluster) -> Result<()> {
    for _ in 0..steps {
        cluster.clock().sleep(SECOND).await;
        guard.report_progress();
    }
    pending().await
}

/// REC-62
#[test]
fn work_without_progress_loses_its_role_but_not_before_its_deadline() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let options = LoopOptions { ttl: TTL, grace: Duration::ZERO, ends_on_crash: false };
        let cluster = scenario.cluster.clone();
        let lead =
            store.election("e").lead("", async move |guard| hang_after(30, &guard, &cluster).await);
        let cluster = scenario.cluster.clone();
        let shards = store.shards("s", 2).run("w", async move |shard| {
            hang_after([30, 999][shard.index()], &shard, &cluster).await
        });
        let handles = [
            start(&scenario, lead.progress_timeout(SECOND * 2), options),
            start(&scenario, shards.progress_timeout(SECOND * 2), options),
        ];
        let other = &scenario.others[1];
        let session = scenario.wait(scenario.store(other).session(TTL)).unwrap();
        let successor =
            scenario.start(scenario.store(other).election("e").campaign("").session(&session));

        // The renewals stop after 32 s, and the last one was at most a third of the TTL earlier.
        scenario.run(SECOND * 38);
        let is_first_tenure =
            |handle: &RoleHandle| handle.status().is_held && handle.status().gains == 1;
        assert!(handles.iter().all(is_first_tenure) && successor.lock().is_none(), "{host:?}");
        scenario.run(SECOND * 5);
        assert!(!handles.iter().any(is_first_tenure) && successor.lock().is_some(), "{host:?}");
    }
}

/// Starts an observer, and returns what it has reported so far.
fn observe(scenario: &Scenario, store: &Store) -> impl Fn() -> String + use<> {
    let seen = Arc::<Mutex<Vec<String>>>::default();
    let recorded = Arc::clone(&seen);
    let mut observer = scenario.wait(store.election("e").observe()).unwrap();
    scenario.start(async move {
        while let Some(Ok(observed)) = observer.next().await {
            recorded.lock().push(match observed {
                Observed::Elected(leader) => leader.value_str().unwrap().to_owned(),
                other => format!("{other:?}"),
            });
        }
    });
    move || seen.lock().join(" ")
}

/// REC-23
#[test]
fn an_observer_that_is_cut_off_reports_that_the_leader_is_unknown() {
    for (seed, host) in (0..repetitions(100).max(9)).zip(HOSTS.into_iter().cycle()) {
        let scenario = Scenario::of(builder(seed));
        let other = scenario.store(&scenario.others[1]);
        let session = scenario.wait(other.session(TTL * 100)).unwrap();
        let leader = scenario.wait(other.election("e").campaign("old").session(&session)).unwrap();
        let seen = observe(&scenario, &host.store(&scenario));
        host.cut_off(&scenario);
        scenario.run(SECOND * 3);
        assert_eq!(seen(), "old Unknown", "{host:?}, seed {seed}");

        // The old value must not return while the host catches up.
        let is_reachable = !matches!(host, Host::Client);
        if is_reachable {
            scenario.wait(leader.proclaim("new")).unwrap();
        }
        scenario.run(TTL);
        scenario.cluster.heal();
        scenario.run(TTL);
        let expected = if is_reachable { "old Unknown new" } else { "old Unknown old" };
        assert_eq!(seen(), expected, "{host:?}, seed {seed}");
    }
}

/// REC-23: The member still leads, and has all changes.
#[test]
fn a_hanging_disk_does_not_disturb_the_observer_of_a_single_member() {
    let cluster = builder(7).members(1).build().unwrap();
    let name = cluster.wait_for_leader().unwrap();
    let store = cluster.store(&name).unwrap();
    let mut observer = store.election("e").observe().wait().unwrap();
    assert_eq!(observer.next().wait().unwrap().unwrap(), Observed::Vacant);
    cluster.stall_disk(&name, TTL * 2).unwrap();
    cluster.spawn(async move { drop(store.put("k", "").await) });
    cluster.spawn(async move { panic!("the observer reports {:?}", observer.next().await) });
    cluster.run_for(TTL).unwrap();
}

/// REC-23
#[test]
fn a_transfer_of_the_raft_leadership_does_not_disturb_an_observer() {
    let scenario = Scenario::of(builder(7));
    let observers = HOSTS.map(|host| observe(&scenario, &host.store(&scenario)));
    let transfer = scenario.cluster.transfer_leader(&scenario.leader, &scenario.others[0]);
    scenario.wait(transfer.unwrap()).unwrap();
    scenario.run(TTL);
    assert_eq!(observers.map(|seen| seen()), ["Vacant"; 3]);
}

/// WAT-41, WAT-42
#[test]
fn the_cache_of_a_client_is_current_without_calls_or_says_that_it_is_not() {
    let scenario = Scenario::of(builder(7).config(|config| config.max_pinned_revisions(0)));
    let member = scenario.store(&scenario.leader);
    let cache = scenario.wait(Host::Client.store(&scenario).cache("color")).unwrap();
    let put = |value: &[u8]| {
        scenario.wait(member.put("color", value.to_vec())).unwrap();
        scenario.run(MS * 100);
    };
    let color = || cache.get("color").unwrap().unwrap().value().to_vec();
    for value in [&b"red"[..], b"green", b"blue"] {
        put(value);
    }
    assert_eq!((color(), cache.stale_since()), (b"blue".to_vec(), None));

    // The changes wait for the callback. Beyond their limit, they are merged.
    let received = Arc::<Mutex<Vec<u8>>>::default();
    let recorder = Arc::clone(&received);
    let subscribed = cache.on_change(move |_, change| {
        if let quorate::watch::CacheChange::Put { kv, .. } = change {
            recorder.lock().push(kv.value()[0]);
        }
    });
    let _subscription = subscribed.unwrap();
    for number in 1..=20 {
        put(&vec![number; 500_000]);
    }
    scenario.run(SECOND);
    assert_eq!((color()[0], cache.stale_since()), (20, None));
    assert_eq!(*received.lock(), b"b");
    scenario.wait(cache.wait_for(cache.revision().unwrap())).unwrap();
    assert_eq!(*received.lock(), [b'b', 1, 2, 3, 4, 5, 20]);

    // A compaction removes changes while the client is frozen, so it must list anew.
    scenario.cluster.pause_client("app", SECOND * 3).unwrap();
    put(&[39]);
    put(&[40]);
    let newest = scenario.wait(member.put("other", "")).unwrap().header.revision;
    scenario.wait(member.compact(newest).physical()).unwrap();
    scenario.run(SECOND * 3);
    for _ in 0..3 {
        scenario.run(SECOND * 2);
        let is_stale = cache.stale_since().is_some();
        assert!(is_stale || color()[0] == 40);
    }
    let is_current = (0..100).any(|_| {
        scenario.run(MS * 100);
        cache.stale_since().is_none()
    });
    assert!(is_current);
    assert_eq!(color()[0], 40);
}

/// Runs a leader on a member as a `Replica` does, and stops both after `delay`.
async fn run_replica(cluster: Cluster, name: String, delay: Duration, work_time: Duration) {
    let clock = cluster.clock();
    let lead = cluster.store(&name).unwrap().election("e").lead("", async |leader| {
        leader.stopping().await;
        clock.sleep(work_time).await;
        leader.store().put("checkpoint", name.clone()).await.map(drop)
    });
    let signal = async {
        clock.sleep(delay).await;
        cluster.begin_stop(&name).unwrap();
    };
    lead.on_failure(OnFailure::End).until(signal).await.unwrap();
    cluster.clone().close(&name, CLOSE_TIMEOUT).await.unwrap();
}

/// MEM-50: The signals arrive in any order, up to 200 ms apart. Two of five members may be
/// standbys, and one of the members may have crashed, long or shortly before.
#[test]
fn the_last_leader_has_a_quorum_when_all_members_stop() {
    for seed in sample(3, 0..repetitions(600)) {
        let mut rng = SimRng::for_component(Seed::new(seed), "signals");
        let count = [3, 3, 5][rng.position(3)];
        let voters = [3, count][rng.position(2)];
        let cluster = builder(seed).members(count).build().unwrap();
        let members = cluster.members(&cluster.wait_for_leader().unwrap()).unwrap();
        cluster.block_on(members.set_voters(voters)).unwrap().unwrap();
        let mut names = cluster.names();
        if rng.chance(200_000) {
            cluster.crash(&names.remove(rng.position(count))).unwrap();
        }
        cluster.run_for(TTL).unwrap();
        if (names.len(), voters) == (count, count) && seed % 4 == 0 {
            let name = names.remove(rng.position(count));
            let own = cluster.clone();
            cluster.spawn(async move {
                own.clock().sleep(SECOND - MS * 300).await;
                own.crash(&name).unwrap();
            });
        }

        let work_time = [Duration::ZERO, SECOND * 2][rng.position(2)];
        let spread = [Duration::ZERO, MS * 5, MS * 200][rng.position(3)];
        let mut delays = Vec::from_iter(
            (0..names.len()).map(|step| SECOND + spread * u32::try_from(step).unwrap()),
        );
        for name in &names {
            let delay = delays.remove(rng.position(delays.len()));
            cluster.spawn(run_replica(cluster.clone(), name.clone(), delay, work_time));
        }
        // A follower that takes over before its own signal needs time for its work too.
        let limit = SECOND * 4 + work_time * 2;
        assert!(cluster.run_until(limit, |cluster| cluster.tasks() == 0).unwrap(), "seed {seed}");

        for name in &names {
            cluster.start(name).unwrap();
        }
        let store = cluster.store(&cluster.wait_for_leader().unwrap()).unwrap();
        assert!(store.get("checkpoint").wait().unwrap().kv.is_some(), "seed {seed}");
        assert_eq!(store.election("e").leader().wait().unwrap(), None, "seed {seed}");
    }
}

/// MEM-50
#[test]
fn a_rolling_restart_does_not_wait_for_other_members() {
    let cluster = builder(7).build().unwrap();
    cluster.wait_for_leader().unwrap();
    cluster.run_for(SECOND).unwrap();
    for name in cluster.names().into_iter().cycle().take(9) {
        let began_at = cluster.clock().now();
        cluster.begin_stop(&name).unwrap();
        cluster.block_on(cluster.clone().close(name.clone(), CLOSE_TIMEOUT)).unwrap().unwrap();
        let took = cluster.clock().now() - began_at;
        assert!(took < MS * 150, "{name} took {took:?}");
        cluster.run_for(SECOND * 3).unwrap();
        cluster.start(&name).unwrap();
        assert!(cluster.run_until(SECOND, |cluster| cluster.store(&name).is_ok()).unwrap());
        cluster.store(&name).unwrap().put("k", "").wait().unwrap();
    }
}

/// REC-89
#[test]
fn a_process_is_the_leader_only_while_its_own_leadership_lasts() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let election = store.scoped("s/").election("e");
        let campaign = || {
            let session = scenario.wait(store.session(TTL)).unwrap();
            scenario.wait(election.campaign("").session(&session)).unwrap()
        };
        assert!(!election.is_leader());
        let deposed = campaign();
        assert!(election.is_leader() && deposed.store().election("e").is_leader());
        let other = scenario.store(&scenario.others[1]).scoped("s/");
        let restricted = store.scoped("s/").restricted(Access::none());
        assert!([&store, &other, &restricted].iter().all(|store| !store.election("e").is_leader()));

        scenario.wait(other.delete(deposed.key().clone())).unwrap();
        scenario.wait(deposed.lost());
        assert!(!election.is_leader(), "{host:?}");
        let leadership = campaign();
        drop(deposed);
        assert!(election.is_leader());
        drop(leadership);
        assert!(!election.is_leader());

        scenario.start(election.lead("", async |_| pending::<Result<()>>().await));
        assert!(election.is_leader(), "{host:?}");
        host.cut_off(&scenario);
        scenario.run(TTL);
        assert!(!election.is_leader(), "{host:?}");
    }
}

/// REC-89
#[test]
fn a_restarted_process_does_not_take_its_predecessor_for_itself() {
    let scenario = Scenario::of(builder(7));
    let name = &scenario.others[0];
    let lead = || {
        let election = scenario.store(name).election("e");
        scenario.start(election.lead("same", async |_| pending::<Result<()>>().await));
        election
    };
    assert!(lead().is_leader());
    scenario.cluster.crash(name).unwrap();
    scenario.cluster.start(name).unwrap();
    scenario.run(SECOND);
    let election = lead();
    assert_eq!(scenario.wait(election.leader()).unwrap().unwrap().value, "same");
    assert!(!election.is_leader());
    scenario.run(TTL + SECOND * 3);
    assert!(election.is_leader());
}
