//! Scenarios with the batches of workers, and with hand-overs.

use std::future::{pending, ready};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use parking_lot::Mutex;

use super::Scenario;
use quorate::internals::{repetitions, sample};
use quorate::queue::{Job, JobState};
use quorate::{Config, KeyRange, Op, Result, Store};
use quorate_sim::selftest::workload::with_timeout;
use quorate_sim::{Builder, Faults, Seed};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// With this TTL, no session ends or is renewed during a scenario.
const HOUR: Duration = Duration::from_secs(3600);

const SHARED_JOBS: usize = 10_000;

/// The number of the attempt, for each job that a worker has run.
type Attempts = Arc<Mutex<Vec<u32>>>;

impl Scenario {
    fn for_workers() -> Self {
        Self::replayed(Builder::new(Seed::new(7)))
    }

    /// Returns the store of `member`, or that of a new client of it.
    fn endpoint(&self, member: &str, client: Option<&str>) -> Store {
        client.map_or_else(|| self.store(member), |name| self.client(name, member))
    }

    /// Starts a worker whose work succeeds at once.
    fn spawn_worker(&self, store: &Store, slots: usize) -> Attempts {
        let attempts = Attempts::default();
        let recorded = Arc::clone(&attempts);
        let worker = store.queue("q").work(move |job: Job| {
            recorded.lock().push(job.attempt());
            ready(Result::<()>::Ok(()))
        });
        let worker = worker.concurrency(slots).ttl(HOUR);
        self.cluster.spawn(async move { worker.await.unwrap() });
        attempts
    }

    fn add_jobs(&self, member: &str, count: usize) {
        let store = self.store(member);
        for first in (0..count).step_by(100) {
            let jobs =
                (first..count.min(first + 100)).map(|_| Op::from(store.queue("q").enqueue("")));
            self.wait(store.txn().then(Vec::from_iter(jobs))).unwrap();
        }
    }

    /// Enqueues the job "a" after `delay`, in the background.
    fn enqueue_after(&self, member: &str, delay: Duration) {
        let enqueue = self.store(member).queue("q").enqueue("").id("a");
        let sleep = self.cluster.clock().sleep(delay);
        self.cluster.spawn(async move {
            sleep.await;
            enqueue.await.unwrap();
        });
    }

    fn job_state(&self, id: &str) -> (JobState, u32) {
        let job = self.wait(self.store(&self.leader).queue("q").info(id)).unwrap().unwrap();
        (job.state, job.failures)
    }

    fn delay_syncs(&self, member: &str, delay: Duration) {
        self.cluster.with_machine(member, |node| node.disk_delay = delay).unwrap();
    }

    fn set_delay(&self, delay: Duration) {
        self.cluster.inject_faults(Faults::none().delay(delay..delay + Duration::from_nanos(1)));
    }

    /// Checks that the workers run all `jobs`, and that each worker runs at least a tenth.
    fn assert_shared(&self, workers: &[Attempts], jobs: usize) {
        let counts = || Vec::from_iter(workers.iter().map(|attempts| attempts.lock().len()));
        let is_done =
            self.cluster.run_until(SECOND * 60, |_| counts().iter().sum::<usize>() == jobs);
        assert!(
            is_done.unwrap() && counts().iter().all(|count| *count >= jobs / 10),
            "{:?}",
            counts()
        );
    }
}

/// JOB-9
#[test]
fn one_job_costs_few_entries_however_many_claims_wait_behind_a_slow_link() {
    let scenario = Scenario::new();
    let follower = &scenario.others[0];
    let queue = scenario.store(follower).queue("q");
    let claims = Vec::from_iter((0..100).map(|_| scenario.start(queue.claim())));
    scenario.run(SECOND);
    scenario.set_delay(MILLISECOND * 120);
    scenario.delay_syncs(follower, MILLISECOND * 120);
    let before = scenario.applied_entries();
    scenario.wait(scenario.store(&scenario.leader).queue("q").enqueue("")).unwrap();
    scenario.run(SECOND);
    let entries = scenario.applied_entries() - before;
    assert!(entries <= 10, "{entries} entries");
    assert_eq!(claims.iter().filter(|claim| claim.lock().is_some()).count(), 1);
}

/// JOB-9
#[test]
fn one_job_costs_few_entries_however_many_slots_wait_behind_a_slow_link() {
    for (count, is_remote) in sample(3, [(1, false), (1, true), (100, false), (100, true)]) {
        for is_handed_over in [false, true] {
            let scenario = Scenario::new();
            let follower = &scenario.others[0];
            let workers = Vec::from_iter((0..count).map(|number| {
                let client = is_remote.then(|| format!("worker{number}"));
                scenario.spawn_worker(&scenario.endpoint(follower, client.as_deref()), 500 / count)
            }));
            // Run only briefly, because the clients soon spread over the members.
            scenario.run(SECOND / 5);
            scenario.set_delay(MILLISECOND * 60);
            scenario.delay_syncs(follower, MILLISECOND * 120);
            let before = scenario.applied_entries();
            let producer = if is_handed_over { follower } else { &scenario.leader };
            scenario.wait(scenario.store(producer).queue("q").enqueue("")).unwrap();
            scenario.run(SECOND);
            let entries = scenario.applied_entries() - before;
            assert!(entries <= 6, "{entries} entries with {count} workers, remote: {is_remote}");
            assert_eq!(workers.iter().map(|attempts| attempts.lock().len()).sum::<usize>(), 1);
        }
    }
}

/// The two round trips of each write take longer than a follower waits before it resends one.
#[test]
fn a_slow_link_repeats_no_write_that_has_reached_the_log() {
    let scenario = Scenario::new();
    scenario.run(SECOND);
    scenario.set_delay(MILLISECOND * 70);
    scenario.delay_syncs(&scenario.others[0], MILLISECOND * 150);
    let before = scenario.applied_entries();
    for _ in 0..10 {
        scenario.wait(scenario.store(&scenario.others[0]).put("k", "")).unwrap();
    }
    assert_eq!(scenario.applied_entries() - before, 10);
}

/// JOB-24
#[test]
fn equal_workers_share_a_backlog() {
    let spread = ["a", "b", "c", "a"];
    for (members, slots) in sample(3, [(spread, 256), (spread, 1_024), (["a"; 4], 256)]) {
        let scenario = Scenario::of(Builder::new(Seed::new(1)));
        // Each worker can fill its slots ten times. In a shorter run, its start decides its share.
        let jobs = 10 * slots * members.len();
        scenario.add_jobs("a", jobs);
        let workers = members.map(|member| scenario.spawn_worker(&scenario.store(member), slots));
        scenario.assert_shared(&workers, jobs);
    }
}

/// Runs a worker on each of `members`, while the `producers` take turns to add a few jobs.
fn share_flow(members: [&str; 4], producers: &[&str]) {
    let scenario = Scenario::new();
    let workers = members.map(|member| scenario.spawn_worker(&scenario.store(member), 64));
    scenario.run(SECOND);
    let batches = repetitions(SHARED_JOBS / 20).max(100);
    for producer in producers.iter().cycle().take(batches) {
        for _ in 0..20 {
            let enqueue = scenario.store(producer).queue("q").enqueue("");
            scenario.cluster.spawn(async move { assert!(enqueue.await.is_ok()) });
        }
        scenario.run(MILLISECOND * 20);
    }
    scenario.assert_shared(&workers, batches * 20);
}

/// JOB-26
#[test]
fn the_workers_of_a_member_share_a_steady_flow() {
    share_flow(["a"; 4], &["a"]);
}

/// JOB-26
#[test]
fn workers_on_all_members_share_a_flow_through_all_members() {
    share_flow(["a", "b", "c", "a"], &["a", "b", "c"]);
}

/// JOB-26
#[test]
fn workers_on_all_members_share_a_flow_through_one_member() {
    share_flow(["a", "b", "c", "a"], &["b"]);
}

/// JOB-26
#[test]
fn a_worker_that_is_gone_or_busy_delays_no_job() {
    for is_gone in [true, false] {
        let scenario = Scenario::new();
        let absent = scenario.client("worker", "b").queue("q").work(|_| pending::<Result<()>>());
        scenario.start(absent.max_attempts(1).ttl(HOUR));
        scenario.add_jobs("a", usize::from(!is_gone));
        scenario.run(SECOND / 10);
        let attempts = scenario.spawn_worker(&scenario.store("a"), 1);
        scenario.run(SECOND);
        if is_gone {
            scenario.cluster.pause_client("worker", HOUR).unwrap();
        }
        let queue = scenario.store("a").queue("q");
        let mut delayed = 0;
        for _ in 0..200 {
            scenario.wait(queue.enqueue("")).unwrap();
            scenario.run(MILLISECOND * 30);
            if scenario.wait(queue.counts()).unwrap().ready > 0 {
                delayed += 1;
                scenario.run(SECOND / 4);
            }
        }
        assert_eq!((delayed, attempts.lock().len()), (0, 200), "gone: {is_gone}");
    }
}

/// JOB-32: the link breaks at each stage, from before the enqueue to after the ack.
#[test]
fn a_link_that_breaks_during_a_hand_over_costs_no_attempt() {
    for stage in 0..16 {
        let scenario = Scenario::for_workers();
        let member = &scenario.others[0];
        let attempts = scenario.spawn_worker(&scenario.client("worker", member), 2);
        scenario.run(SECOND / 10);
        scenario.set_delay(MILLISECOND * 10);
        scenario.enqueue_after(member, MILLISECOND * 20);
        scenario.run(MILLISECOND * 8 * stage);
        scenario.cluster.reset_connection("worker").unwrap();
        scenario.run(SECOND * 2);
        assert_eq!(*attempts.lock(), [1], "stage {stage}");
        assert_eq!(scenario.job_state("a"), (JobState::Done, 0), "stage {stage}");
    }
}

/// JOB-32: the first member does not notice that the worker has moved to another one.
#[test]
fn a_job_that_was_sent_into_a_silent_link_costs_no_attempt() {
    for seconds in [0, 2, 4] {
        let scenario = Scenario::for_workers();
        let attempts = scenario.spawn_worker(&scenario.client("worker", "a"), 2);
        scenario.run(SECOND / 10);
        scenario.cluster.hold_connection("worker", HOUR).unwrap();
        scenario.enqueue_after("a", SECOND * seconds);
        scenario.run(SECOND * 15);
        assert_eq!(*attempts.lock(), [1], "after {seconds} s");
    }
}

/// JOB-25
#[test]
fn a_silent_link_does_not_use_up_a_short_time_limit() {
    let scenario = Scenario::for_workers();
    let queue = scenario.client("worker", "a").queue("q");
    scenario.start(queue.work(|_| ready(Result::<()>::Ok(()))).time_limit(SECOND / 2).ttl(HOUR));
    scenario.cluster.hold_connection("worker", HOUR).unwrap();
    scenario.enqueue_after("a", Duration::ZERO);
    scenario.run(SECOND * 15);
    assert_eq!(scenario.job_state("a"), (JobState::Done, 0));
}

/// JOB-32
#[test]
fn a_worker_that_ends_during_a_hand_over_costs_no_attempt() {
    for (client, is_dropped) in [(None, false), (None, true), (Some("w"), false), (Some("w"), true)]
    {
        let scenario = Scenario::for_workers();
        let member = &scenario.others[0];
        let queue = scenario.endpoint(member, client).queue("q");
        let clock = scenario.cluster.clock();
        scenario.set_delay(MILLISECOND * 10);
        for stage in 0..12 {
            scenario.enqueue_after(member, SECOND / 2 + MILLISECOND * 20);
            let lifetime = SECOND / 2 + MILLISECOND * 8 * stage;
            let (stop, limit) = if is_dropped { (HOUR, lifetime) } else { (lifetime, HOUR) };
            let worker = queue.work(|_| pending::<Result<()>>()).ttl(HOUR).grace(Duration::ZERO);
            let ended = scenario.wait(with_timeout(&clock, limit, worker.until(clock.sleep(stop))));
            assert_eq!(ended.transpose().unwrap().is_none(), is_dropped);
            scenario.run(SECOND / 2);
            let context = format!("{client:?} at stage {stage}, dropped: {is_dropped}");
            assert_eq!(scenario.job_state("a"), (JobState::Ready, 0), "{context}");
            scenario.wait(queue.cancel("a")).unwrap();
        }
    }
}

/// JOB-25
#[test]
fn only_a_worker_that_responds_receives_a_large_job_or_a_last_attempt() {
    use JobState::{Claimed, Ready};
    for (bytes, attempts, expected) in
        [(1, 3, Claimed), (200_000, 3, Ready), (1, 2, Ready), (1, 1, Ready)]
    {
        let scenario = Scenario::for_workers();
        let queue = scenario.store("a").queue("q");
        let session = scenario.session("a");
        scenario.wait(queue.enqueue(vec![7; bytes]).id("a")).unwrap();
        let job = scenario
            .wait(queue.claim().session(&session).backoff(Duration::ZERO, Duration::ZERO))
            .unwrap();
        let worker = scenario.client("worker", "a").queue("q").work(|_| pending::<Result<()>>());
        scenario.start(worker.max_attempts(attempts).ttl(HOUR));
        scenario.cluster.pause_client("worker", SECOND).unwrap();
        scenario.wait(job.fail("flaky")).unwrap();
        scenario.run(SECOND / 2);
        assert_eq!(scenario.job_state("a"), (expected, 1), "{bytes} bytes, {attempts} attempts");
        scenario.run(SECOND * 2);
        assert_eq!(scenario.job_state("a"), (Claimed, 1));
    }
}

/// JOB-25: the worker is paused, so only the cluster can enforce its fence.
#[test]
fn a_hand_over_has_the_fence_of_its_worker() {
    for (is_lost, expected) in [(false, JobState::Claimed), (true, JobState::Ready)] {
        let scenario = Scenario::for_workers();
        let store = scenario.client("worker", "a");
        let session = scenario.wait(store.session(HOUR)).unwrap();
        let guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
        scenario.start(guard.store().queue("q").work(|_| pending::<Result<()>>()).ttl(HOUR));
        scenario.cluster.pause_client("worker", SECOND).unwrap();
        if is_lost {
            scenario.wait(scenario.store("a").revoke(session.lease())).unwrap();
        }
        scenario.enqueue_after("a", Duration::ZERO);
        scenario.run(SECOND / 2);
        assert_eq!(scenario.job_state("a"), (expected, 0));
    }
}

/// JOB-24
#[test]
fn a_remote_worker_fills_all_its_slots_and_no_more() {
    let scenario = Scenario::new();
    let queue = scenario.client("worker", "a").queue("q");
    let started = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&started);
    let worker = queue.work(move |_| {
        *counted.lock() += 1;
        pending::<Result<()>>()
    });
    scenario.start(worker.concurrency(4_096).ttl(HOUR));
    scenario.add_jobs("a", 4_100);
    scenario.run(SECOND);
    let counts = scenario.wait(queue.counts()).unwrap();
    assert_eq!((*started.lock(), counts.claimed, counts.ready), (4_096, 4_096, 4));
}

/// JOB-32
#[test]
fn workers_beyond_the_hand_overs_of_a_link_fetch_their_jobs() {
    let scenario = Scenario::new();
    let queue = scenario.client("worker", "a").queue("q");
    let attempts = Attempts::default();
    for _ in 0..130 {
        let recorded = Arc::clone(&attempts);
        let worker = queue.work(move |job: Job| {
            recorded.lock().push(job.attempt());
            pending::<Result<()>>()
        });
        scenario.cluster.spawn(async move { worker.ttl(HOUR).await.unwrap() });
    }
    scenario.run(SECOND / 2);
    scenario.set_delay(MILLISECOND * 50);
    scenario.add_jobs("a", 130);
    scenario.run(SECOND);
    assert_eq!(*attempts.lock(), [1; 130]);
}

/// JOB-24
#[test]
fn the_acks_of_a_worker_fit_into_the_smallest_requests() {
    for client in [None, Some("worker")] {
        let config = |config: Config| config.max_request_bytes(1 << 10);
        let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
        let store = scenario.endpoint("a", client);
        let queue = store.queue("q");
        for number in 0..60 {
            let id = format!("{number:0width$}", width = if number % 4 == 0 { 256 } else { 20 });
            scenario.wait(queue.enqueue(vec![7; 400]).id(id)).unwrap();
        }
        let attempts = scenario.spawn_worker(&store, 40);
        scenario.run(SECOND / 2);
        assert_eq!(*attempts.lock(), [1; 60]);
        assert!(scenario.wait(queue.counts()).unwrap().is_empty());
    }
}

/// SEL-11: the read of a reason is a request if it must wait for the disk.
#[test]
fn a_list_of_jobs_stays_within_the_pending_requests() {
    let config =
        |config: Config| config.max_pending_requests(16).value_memory_bytes(0).snapshot_count(10);
    let scenario = Scenario::of(Builder::new(Seed::new(7)).config(config));
    let store = scenario.store("a");
    let queue = store.queue("q");
    let session = scenario.wait(store.session(HOUR)).unwrap();
    for _ in 0..40 {
        scenario.wait(queue.enqueue("")).unwrap();
        let job = scenario.wait(queue.claim().session(&session)).unwrap();
        scenario.wait(job.reject("x".repeat(1000))).unwrap();
    }
    scenario.run(SECOND);
    scenario.cluster.with_machine("a", |node| node.disk.set_cached_reads(0)).unwrap();
    for client in [None, Some("reader")] {
        let list = scenario.endpoint("a", client).queue("q").list(JobState::Dead);
        assert_eq!(scenario.wait(list).unwrap().len(), 40, "{client:?}");
    }
}

/// JOB-24: the jobs take 12 s at 1 Mbit/s.
#[test]
fn the_batches_of_a_worker_fit_its_link() {
    for (job_bytes, time_limit) in [(4_000, HOUR), (4_000, SECOND * 3), (50_000, SECOND * 3)] {
        let scenario = Scenario::for_workers();
        let queue = scenario.store("a").queue("q");
        for _ in 0..1_500_000 / job_bytes {
            scenario.wait(queue.enqueue(vec![7; job_bytes])).unwrap();
        }
        let client = scenario.client("worker", "a");
        let bandwidth = NonZeroU32::new(125_000).unwrap();
        scenario.cluster.limit_client_bandwidth("worker", bandwidth).unwrap();
        let worker = client.queue("q").work(|_| ready(Result::<()>::Ok(())));
        scenario.start(worker.concurrency(1_024).time_limit(time_limit).max_attempts(1));
        scenario.run(SECOND * 16);
        let counts = scenario.wait(queue.counts()).unwrap();
        assert_eq!(counts.ready + counts.claimed + counts.dead, 0, "{job_bytes}: {counts:?}");
    }
}

/// JOB-32
#[test]
fn a_worker_receives_no_job_while_it_is_silent() {
    let scenario = Scenario::for_workers();
    let attempts = scenario.spawn_worker(&scenario.client("worker", "a"), 2);
    scenario.run(SECOND * 5);
    scenario.cluster.pause_client("worker", SECOND * 4).unwrap();
    scenario.enqueue_after("a", SECOND * 5 / 2);
    scenario.run(SECOND * 3);
    assert_eq!(scenario.job_state("a"), (JobState::Ready, 0));
    scenario.run(SECOND * 3);
    assert_eq!(*attempts.lock(), [1]);
}

/// JOB-32: the first job ends the wait of the worker, which then sends no other.
#[test]
fn a_frozen_or_dead_worker_is_withdrawn_from_a_busy_queue() {
    for is_dead in [false, true] {
        let scenario = Scenario::for_workers();
        let queue = scenario.client("worker", "a").queue("q");
        scenario.start(queue.work(|_| pending::<Result<()>>()).concurrency(8).ttl(HOUR));
        scenario.cluster.pause_client("worker", HOUR).unwrap();
        scenario.add_jobs("a", 1);
        scenario.run(SECOND / 10);
        if is_dead {
            scenario.cluster.crash_client("worker").unwrap();
        }
        scenario.enqueue_after("a", SECOND * 5 / 2);
        scenario.run(SECOND * 3);
        assert_eq!(scenario.job_state("a"), (JobState::Ready, 0), "dead: {is_dead}");
    }
}

/// JOB-32: each of the two workers is withdrawn once, and the third worker is not.
#[test]
fn the_workers_of_a_killed_member_are_withdrawn() {
    for (is_leader, format) in [(false, 3), (true, 3), (false, 2)] {
        let config = move |config: Config| config.max_format(format);
        let scenario = Scenario::replayed(Builder::new(Seed::new(7)).config(config));
        let [follower, survivor] = &scenario.others;
        let victim = if is_leader { &scenario.leader } else { follower };
        for _ in 0..2 {
            let worker = scenario.store(victim).queue("q").work(|_| pending::<Result<()>>());
            scenario.start(worker.concurrency(8).ttl(HOUR));
        }
        let attempts = scenario.spawn_worker(&scenario.store(survivor), 8);
        scenario.run(SECOND);
        let slots = KeyRange::prefix(&b"\xffquorate/queue/q/~slots/"[..]);
        let slots = || scenario.wait(scenario.store(survivor).range(slots.clone())).unwrap().kvs;
        let before = slots();

        scenario.cluster.crash(victim).unwrap();
        scenario.run(SECOND / 4);
        let changed = slots().iter().filter(|kv| !before.contains(kv)).count();
        let newest = || scenario.store(survivor).header().unwrap().revision;
        let revision = newest();
        scenario.run(SECOND * 3);
        assert_eq!(newest(), revision);
        scenario.add_jobs(survivor, 20);
        scenario.run(SECOND);
        assert_eq!(*attempts.lock(), [1; 20], "leader: {is_leader}, format {format}");
        assert_eq!(changed, 2);
    }
}

/// JOB-32
#[test]
fn a_worker_whose_member_is_falsely_reported_offers_its_slots_again() {
    let scenario = Scenario::for_workers();
    let [member, other] = &scenario.others;
    let attempts = scenario.spawn_worker(&scenario.store(member), 8);
    scenario.run(SECOND);
    let revision = || scenario.store(other).header().unwrap().revision.get();
    let before = revision();
    scenario.cluster.pause(member, SECOND / 2).unwrap();
    scenario.run(SECOND / 10);
    for witness in [&scenario.leader, other] {
        scenario.cluster.report_gone(member, witness, Duration::ZERO).unwrap();
    }
    scenario.run(SECOND);
    assert_eq!(revision(), before + 2, "one withdrawal, and one offer");
    scenario.add_jobs(other, 3);
    scenario.run(SECOND / 10);
    assert_eq!(*attempts.lock(), [1; 3]);
}

/// JOB-8: the leader freezes, the work succeeds, and the grace period ends before the election.
#[test]
fn the_stop_of_a_worker_does_not_overtake_its_acks() {
    for client in [None, Some("worker")] {
        let scenario = Scenario::for_workers();
        let member = &scenario.others[0];
        let queue = scenario.endpoint(member, client).queue("q");
        let clock = scenario.cluster.clock();
        let stop = clock.sleep(SECOND * 5 / 4);
        scenario.add_jobs(member, 8);
        let worker = queue.work(move |job: Job| {
            // The jobs end one by one, so some acks are not even sent before the stop.
            let work = clock.sleep(SECOND + Duration::from_millis(job.token().get()));
            async move {
                work.await;
                Result::<()>::Ok(())
            }
        });
        let worker = worker.concurrency(8).ttl(HOUR).grace(Duration::ZERO).until(stop);
        scenario.cluster.spawn(async move { worker.await.unwrap() });
        scenario.run(SECOND * 9 / 10);
        scenario.cluster.pause(&scenario.leader, SECOND * 5).unwrap();
        scenario.run(SECOND * 10);
        let counts = scenario.wait(queue.counts()).unwrap();
        assert!(counts.is_empty(), "{client:?}: {counts:?}");
    }
}

/// LSE-35: The outage is longer than the TTL, so the worker loses its session.
#[test]
fn a_worker_that_outlives_an_outage_spends_no_attempt() {
    for seed in sample(12, 0..12) {
        for (client, survives) in [(None, true), (Some("worker"), true), (Some("worker"), false)] {
            let scenario = Scenario::of(Builder::new(Seed::new(seed)));
            let store = scenario.endpoint("a", client);
            scenario.wait(store.queue("q").enqueue("").id("a")).unwrap();
            scenario.start(store.queue("q").work(|_| pending::<Result<()>>()).max_attempts(1));
            // No tick must be in flight at the crash, or the whole outage would be omitted.
            scenario.run(SECOND * 5 / 4);
            for member in ["b", "c"] {
                scenario.cluster.crash(member).unwrap();
            }
            if !survives {
                scenario.cluster.crash_client("worker").unwrap();
            } else if client.is_some() {
                // A release that waits for the quorum could commit before the first tick.
                scenario.cluster.pause_client("worker", SECOND * 19).unwrap();
            }
            scenario.run(SECOND * 15);
            for member in ["b", "c"] {
                scenario.cluster.start(member).unwrap();
            }
            scenario.run(SECOND * 20);
            let expected = if survives { (JobState::Claimed, 0) } else { (JobState::Dead, 1) };
            assert_eq!(scenario.job_state("a"), expected, "seed {seed}, {client:?}");
        }
    }
}

/// JOB-8: The jobs finish during an outage that is longer than the request timeout.
#[test]
fn the_acks_of_a_fenced_worker_are_repeated_under_its_fence() {
    for client in [None, Some("worker")] {
        let builder =
            Builder::new(Seed::new(7)).config(|config| config.request_timeout(SECOND * 2));
        let scenario = Scenario::of(builder);
        // In the log of an isolated Raft leader, the first acks could still commit.
        let store = scenario.endpoint(&scenario.others[0], client);
        let session = scenario.wait(store.session(HOUR)).unwrap();
        let guard = scenario.wait(store.lock("l").acquire().session(&session)).unwrap();
        scenario.add_jobs("a", 50);
        let runs = Attempts::default();
        let recorded = Arc::clone(&runs);
        let clock = scenario.cluster.clock();
        let worker = guard.store().queue("q").work(move |job: Job| {
            recorded.lock().push(job.attempt());
            let work = clock.sleep(SECOND * 2);
            async move {
                work.await;
                Result::<()>::Ok(())
            }
        });
        scenario.start(worker.concurrency(50).ttl(HOUR));
        scenario.run(SECOND);
        for member in &scenario.others {
            scenario.cluster.isolate(member).unwrap();
        }
        // A worker waits longer than its request timeout for an ack.
        scenario.run(SECOND * 25);
        scenario.cluster.heal();
        scenario.run(SECOND * 20);
        assert!(scenario.wait(store.queue("q").counts()).unwrap().is_empty());
        assert_eq!(runs.lock().len(), 50, "{client:?}");
    }
}

/// JOB-10
#[test]
fn a_list_survives_compactions() {
    let scenario = Scenario::for_workers();
    let store = scenario.store("a");
    scenario.add_jobs("a", 3);
    let worker = store.queue("q").work(|_| ready(Err::<(), _>("broken"))).max_attempts(1);
    scenario.start(worker);
    let queue = scenario.client("reader", "b").queue("q");
    scenario.run(SECOND);
    scenario.set_delay(MILLISECOND * 20);
    let mut revision = scenario.wait(store.put("k", "")).unwrap().header.revision;
    scenario.cluster.spawn(async move {
        loop {
            // One round trip commits both, so a compaction falls between any two requests.
            revision = revision.next();
            let put = store.put("k", "").into_future();
            let (put, compacted) = join(put, store.compact(revision).into_future()).await;
            revision = put.unwrap().header.revision;
            compacted.unwrap();
        }
    });
    for _ in 0..20 {
        let dead = scenario.wait(queue.list(JobState::Dead)).unwrap();
        assert_eq!(
            Vec::from_iter(dead.into_iter().filter_map(|job| job.last_error)),
            ["broken"; 3]
        );
    }
}

/// JOB-26
#[test]
fn a_slow_worker_does_not_make_up_for_a_burst() {
    let scenario = Scenario::new();
    let clock = scenario.cluster.clock();
    let slow = scenario.store("a").queue("q").work(move |_| {
        let sleep = clock.sleep(SECOND);
        async {
            sleep.await;
            Result::<()>::Ok(())
        }
    });
    scenario.start(slow.concurrency(100).ttl(HOUR));
    let fast = scenario.spawn_worker(&scenario.store("a"), 100);
    scenario.add_jobs("a", 2_000);
    scenario.run(SECOND * 5);
    fast.lock().clear();
    for _ in 0..200 {
        scenario.add_jobs("a", 1);
        scenario.run(MILLISECOND * 20);
    }
    let jobs = fast.lock().len();
    assert!(jobs >= 95, "{jobs}");
}

/// JOB-27: A request for each job would exceed the limit of the client's waits.
#[test]
fn a_client_with_many_running_jobs_takes_locks_and_notices_cancellations() {
    const JOBS: usize = 17_000;
    let scenario = Scenario::new();
    scenario.add_jobs("a", JOBS - 2);
    let queue = scenario.store("a").queue("q");
    for id in ["a", "b"] {
        scenario.wait(queue.enqueue("").id(id)).unwrap();
    }
    let client = scenario.client("worker", "b");
    let work = Arc::new(());
    for _ in 0..5 {
        let work = Arc::downgrade(&work);
        let worker = client.queue("q").work(move |_| {
            let running = work.upgrade();
            async move {
                let _running = running;
                pending::<Result<()>>().await
            }
        });
        scenario.start(worker.concurrency(JOBS / 5).ttl(HOUR));
    }
    let wait_for_running = |jobs: usize, limit| {
        let has_jobs = |_: &_| Arc::strong_count(&work) == jobs + 1;
        assert!(scenario.cluster.run_until(limit, has_jobs).unwrap(), "{jobs} jobs");
    };
    wait_for_running(JOBS, SECOND * 30);
    let session = scenario.wait(client.session(HOUR)).unwrap();
    drop(scenario.wait(client.lock("l").acquire().session(&session)).unwrap());

    assert!(scenario.wait(queue.cancel("a")).unwrap());
    wait_for_running(JOBS - 1, SECOND);
    // The second claim ends while the client has no link.
    scenario.run(SECOND);
    scenario.cluster.pause_client("worker", SECOND).unwrap();
    scenario.cluster.reset_connection("worker").unwrap();
    assert!(scenario.wait(queue.cancel("b")).unwrap());
    wait_for_running(JOBS - 2, SECOND * 3);
}
