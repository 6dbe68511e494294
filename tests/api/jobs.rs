//! Workers of job queues, with the jobs and the faults that a service meets.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate::client::{ClientServer, LocalConnector, connect};
use quorate::queue::{EnqueueStatus, Job, JobCounts, JobState, Outcome, Queue};
use quorate::{Access, ErrorKind, KeyRange, LocalCluster, Op, Store};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::cluster::{ClusterChecks, TIMEOUT, open, value};
use super::via::{Via, test_both};

test_both! {
    async:
    undecodable_jobs_become_dead_letters_and_hold_up_no_other_job,
    a_job_that_hangs_is_dropped_at_its_time_limit,
    data_and_other_queues_can_have_the_name_of_a_queue,
    the_task_of_a_deposed_leader_enqueues_nothing,
    a_spawned_worker_borrows_its_service,
    scoped_and_restricted_handles_produce_and_work,
    a_cancellation_drops_the_running_work,
    an_orderly_stop_costs_no_attempt,
    the_neighbors_of_a_job_that_kills_its_worker_finish,
    workers_drain_a_queue_at_the_quota,
    a_worker_starts_after_all_jobs_of_a_full_store_have_failed,
    a_store_that_retains_all_refuses_no_claim_failure_or_ack,
    a_good_job_waits_for_one_attempt_of_each_failing_job,
    the_last_change_of_each_object_is_synced_last,
    a_handler_awaits_the_result_of_its_job,
    a_full_store_pauses_resumes_and_records_outcomes,
}

test_both! {
    a_blocking_worker_runs_on_each_thread,
}

const TTL: Duration = Duration::from_secs(600);

/// The backoff of a test that does not wait for it.
const BRIEF: Duration = Duration::from_millis(1);

/// Claims and acknowledges the next job, and returns its value.
pub(crate) async fn take(queue: &Queue) -> quorate::Result<Vec<u8>> {
    let session = queue.store().session(TTL).await?;
    let job = queue.claim().session(&session).timeout(TIMEOUT).await?;
    job.ack().await?;
    session.close().await?;
    Ok(job.value().to_vec())
}

/// Waits until the counts of a queue meet a condition.
async fn wait_for_counts(queue: &Queue, is_reached: impl Fn(JobCounts) -> bool) {
    loop {
        // A new watcher each time: a full store keeps little history for one that is behind.
        let mut changes = queue.store().watch(..).include_reserved().start().unwrap();
        let counts = queue.counts().await.unwrap();
        if is_reached(counts) {
            return;
        }
        let changed = timeout(TIMEOUT, changes.next()).await;
        assert!(changed.is_ok(), "no change after {counts:?}");
    }
}

/// Waits until all jobs of a queue are done or dead.
async fn drained(queue: &Queue) {
    wait_for_counts(queue, |counts| counts.is_empty()).await;
}

/// Acknowledges a job, and stores the number of its attempt under `done/<id>`.
async fn finish<T: ?Sized>(job: Job<T>) -> Result<()> {
    job.ack().then(Op::put(format!("done/{}", job.id()), job.attempt().to_string())).await?;
    Ok(())
}

/// Returns the number of jobs that [`finish`] has finished, and checks that it did so once.
fn finished(store: &Store) -> usize {
    let kvs = store.range(KeyRange::prefix("done/")).wait().unwrap().kvs;
    assert!(kvs.iter().all(|kv| kv.version() == 1), "{kvs:?}");
    kvs.len()
}

async fn undecodable_jobs_become_dead_letters_and_hold_up_no_other_job(via: Via) -> Result<()> {
    let (cluster, stores) = via.open(3);
    let jobs = stores[0].typed::<u32>().queue("jobs");
    for tens in 0..20 {
        let good: Vec<_> = (0..10).map(|ones| jobs.enqueue(10 * tens + ones)).collect();
        stores[0].txn().then(jobs.untyped().enqueue("no number")).then(good).await?;
    }
    let workers = stores.iter().cycle().take(8).map(|store| {
        let worker = store.typed::<u32>().queue("jobs").work(finish);
        let worker = worker.max_attempts(3).backoff(BRIEF, BRIEF);
        (worker.handle(), thread::spawn(|| worker.wait()))
    });
    let workers: Vec<_> = workers.collect();
    drained(&jobs.untyped()).await;
    for (handle, worker) in workers {
        handle.stop();
        worker.join().unwrap()?;
    }
    let dead = jobs.list(JobState::Dead).await?;
    assert_eq!((finished(&stores[0]), dead.len()), (200, 20));
    for job in dead {
        assert!(
            job.failures == 3 && job.last_error.as_ref().unwrap().contains("decode"),
            "{job:?}"
        );
        assert_eq!(*jobs.untyped().value(job.id).await?.unwrap(), *b"no number");
    }
    cluster.assert_equal_hashes();
    Ok(())
}

async fn a_job_that_hangs_is_dropped_at_its_time_limit(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.queue("jobs");
    jobs.enqueue("").id("hangs").await?;
    jobs.enqueue("").id("good").await?;
    // The worker has one slot, which only the drop of the work frees.
    let worker = jobs.work(async |job| match job.id() {
        "hangs" => pending().await,
        _ => finish(job).await,
    });
    let worker = worker.time_limit(Duration::from_millis(500)).max_attempts(2);
    worker.backoff(BRIEF, BRIEF).until(drained(&jobs)).await?;
    let dead = jobs.info("hangs").await?.unwrap();
    assert_eq!((dead.state, dead.failures, finished(&store)), (JobState::Dead, 2, 1));
    assert!(dead.last_error.unwrap().contains("time limit"));
    Ok(())
}

async fn data_and_other_queues_can_have_the_name_of_a_queue(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.queue("jobs");
    let records = store.typed::<u32>();
    store.txn().then([records.put("jobs/p1", 1), records.put("jobs/p2", 2)]).await?;
    store.queue("jobs/p1").enqueue("other").await?;
    assert!(jobs.counts().await?.is_empty());
    jobs.enqueue("job").await?;
    assert_eq!(jobs.counts().await?.len(), 1);
    assert_eq!(records.range(..).await?.kvs.len(), 2);
    assert_eq!(store.delete(..).await?.deleted, 2);
    assert_eq!(take(&jobs).await?, b"job");
    assert_eq!(take(&store.queue("jobs/p1")).await?, b"other");
    Ok(())
}

/// REC-14
async fn the_task_of_a_deposed_leader_enqueues_nothing(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open(3);
    let session = stores[0].session(TTL).await?;
    let leadership = stores[0].election("e").campaign("a").session(&session).await?;
    let jobs = leadership.store().queue("jobs");
    let task = tokio::spawn(async move {
        let mut added = 0;
        loop {
            match jobs.enqueue("job").await {
                Ok(_) => added += 1,
                Err(error) => return (added, error),
            }
        }
    });
    let jobs = stores[1].queue("jobs");
    wait_for_counts(&jobs, |counts| counts.ready > 0).await;
    stores[1].revoke(session.lease()).await?;
    let before = jobs.counts().await?.len();
    let (added, error) = timeout(TIMEOUT, task).await??;
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert_eq!((added, jobs.counts().await?.len()), (before, before));
    Ok(())
}

fn a_blocking_worker_runs_on_each_thread(via: Via) {
    let (cluster, store) = via.open_single();
    let jobs = store.queue("jobs");
    let both_work = std::sync::Barrier::new(2);
    thread::scope(|scope| {
        let workers = [(); 2].map(|()| {
            let worker = jobs.work(async |job| {
                both_work.wait();
                job.store().put(format!("done/{}", job.id()), job.value()).wait().map(drop)
            });
            (worker.handle(), scope.spawn(|| worker.wait()))
        });
        store.txn().then(["a", "b"].map(|job| jobs.enqueue(job))).wait().unwrap();
        cluster.wait_until("an empty queue", || jobs.counts().wait().unwrap().is_empty());
        for (handle, worker) in workers {
            handle.stop();
            worker.join().unwrap().unwrap();
        }
    });
    assert_eq!(finished(&store), 2);
    assert!(store.leases().wait().unwrap().leases.is_empty());
}

struct AddingService {
    store: Store,
    sum: AtomicU64,
}

impl AddingService {
    async fn run(&self, stop: oneshot::Receiver<()>) -> quorate::Result<()> {
        let worker = self.store.typed::<u64>().queue("jobs").work(async |job| self.add(&job).await);
        worker.concurrency(4).backoff(BRIEF, BRIEF).until(stop).await
    }

    async fn add(&self, job: &Job<u64>) -> Result<()> {
        ensure!(job.attempt() > 1, "the first attempt fails");
        job.store().put("last", job.id()).await?;
        self.sum.fetch_add(*job.value(), Ordering::SeqCst);
        Ok(())
    }
}

async fn a_spawned_worker_borrows_its_service(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.typed::<u64>().queue("jobs");
    store.txn().then([1, 20, 300].map(|number| jobs.enqueue(number))).await?;
    let service = AddingService { store, sum: AtomicU64::new(0) };
    let (stop, stopped) = oneshot::channel();
    let running = tokio::spawn(async move { service.run(stopped).await.map(|()| service.sum) });
    drained(&jobs.untyped()).await;
    drop(stop);
    assert_eq!(running.await??.into_inner(), 321);
    Ok(())
}

async fn scoped_and_restricted_handles_produce_and_work(via: Via) -> Result<()> {
    let cluster = open(1);
    let own = KeyRange::prefix("a/");
    let restrict = |name, access| match via {
        Via::Node => cluster.store_at(0).restricted(access),
        Via::Client => cluster.connect(&[0], name, access),
    };
    let producer = restrict("producer", Access::none().write(own.clone()));
    let consumer = restrict("consumer", Access::none().read_write(own));
    let other = cluster.store_at(0).scoped("b/").queue("jobs");
    other.enqueue("other").await?;
    producer.scoped("a/").queue("jobs").enqueue("own").id("1").await?;
    for denied in [producer.scoped("a/"), consumer.scoped("b/")] {
        let ended = timeout(TIMEOUT, denied.queue("jobs").work(finish)).await?;
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    let jobs = consumer.scoped("a/").queue("jobs");
    jobs.work(finish).until(drained(&jobs)).await?;
    assert_eq!(value(&cluster.store_at(0), "a/done/1").unwrap(), b"1");
    assert_eq!(other.counts().await?.ready, 1);
    Ok(())
}

async fn a_cancellation_drops_the_running_work(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open(3);
    let jobs = stores[1].queue("jobs");
    let (started, mut starts) = mpsc::unbounded_channel();
    let worker = stores[0].queue("jobs").work(async |job| {
        let (_running, dropped) = oneshot::channel::<()>();
        started.send((job.store().clone(), dropped))?;
        pending::<Result<()>>().await
    });
    let cancel = async {
        for _ in 0..2 {
            assert_eq!(jobs.enqueue("").id("1").await.unwrap().status, EnqueueStatus::Added);
            let (fenced, dropped) = timeout(TIMEOUT, starts.recv()).await.unwrap().unwrap();
            assert!(jobs.cancel("1").await.unwrap());
            timeout(TIMEOUT, dropped).await.unwrap().unwrap_err();
            assert_eq!(fenced.put("late", "").await.unwrap_err().kind(), ErrorKind::Lost);
        }
    };
    worker.until(cancel).await?;
    assert_eq!(jobs.info("1").await?, None);
    Ok(())
}

async fn an_orderly_stop_costs_no_attempt(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.queue("jobs");
    let (started, mut starts) = mpsc::unbounded_channel();
    store.txn().then(["short", "long", "waiting"].map(|id| jobs.enqueue("").id(id))).await?;
    let worker = jobs.work(async |job| {
        started.send(())?;
        job.stopping().await;
        if job.id() == "short" { Ok(()) } else { pending::<Result<()>>().await }
    });
    let both_run = async { (starts.recv().await, starts.recv().await) };
    worker.concurrency(2).max_attempts(1).grace(Duration::from_secs(1)).until(both_run).await?;
    let ready = jobs.list(JobState::Ready).await?;
    let ready: Vec<_> = ready.iter().map(|job| (&*job.id, job.failures)).collect();
    assert_eq!(ready, [("long", 0), ("waiting", 0)]);
    assert_eq!(jobs.info("short").await?.unwrap().state, JobState::Done);
    Ok(())
}

/// Returns a store on member 2, and a function that ends it without a word to the cluster.
fn mortal_store(cluster: &LocalCluster, via: Via) -> (Store, Box<dyn FnOnce() + '_>) {
    if via == Via::Node {
        let crash = || cluster.crash(2).wait().and_then(|()| cluster.start(2).wait()).unwrap();
        return (cluster.store_at(2), Box::new(crash));
    }
    let server = cluster.at(2).client_server();
    let is_dead = Arc::new(AtomicBool::new(false));
    let is_refused = Arc::clone(&is_dead);
    let connector = LocalConnector::new(move || {
        if is_refused.load(Ordering::SeqCst) {
            return ClientServer::refuse("it is dead");
        }
        server.accept("worker", Access::all())
    });
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();
    let store = client.clone();
    let crash = move || {
        is_dead.store(true, Ordering::SeqCst);
        connector.cut();
        cluster.wait_until("the end", || {
            client.get("any").wait().is_err_and(|error| error.kind() == ErrorKind::Refused)
        });
    };
    (store, Box::new(crash))
}

async fn the_neighbors_of_a_job_that_kills_its_worker_finish(via: Via) -> Result<()> {
    const ATTEMPTS: u32 = 4;
    let cluster = open(3);
    let jobs = cluster.store_at(0).queue("jobs");
    jobs.store().txn().then(["killer", "a", "b", "c"].map(|id| jobs.enqueue("").id(id))).await?;
    for attempt in 1..=ATTEMPTS {
        let (store, crash) = mortal_store(&cluster, via);
        let (is_dying, dying) = tokio::sync::watch::channel(false);
        // A job dies with the worker unless it finishes before the killer starts.
        let worker = store.queue("jobs").work(async |job| {
            if job.id() == "killer" {
                is_dying.send_replace(true);
            }
            if job.attempt() == 1 || *is_dying.borrow() {
                pending::<()>().await;
            }
            finish(job).await
        });
        let worker = worker.concurrency(4).ttl(Duration::ZERO).max_attempts(ATTEMPTS);
        let mut worker = worker.backoff(Duration::from_millis(400), TTL);
        let killed = async {
            dying.clone().wait_for(|is_dying| *is_dying).await.map(drop).unwrap();
            wait_for_counts(&jobs, |counts| attempt > 1 || counts.claimed == 4).await;
        };
        tokio::select! {
            ended = &mut worker => panic!("the worker has ended: {ended:?}"),
            killed = timeout(TIMEOUT, killed) => killed?,
        }
        crash();
    }
    jobs.work(finish).until(drained(&jobs)).await?;
    let dead = jobs.list(JobState::Dead).await?;
    let dead: Vec<_> = dead.iter().map(|job| (&*job.id, job.failures)).collect();
    assert_eq!((dead, finished(jobs.store())), (vec![("killer", ATTEMPTS)], 3));
    assert_ne!(value(jobs.store(), "done/a").unwrap(), b"1", "the first crash costs an attempt");
    Ok(())
}

/// ALM-3
async fn workers_drain_a_queue_at_the_quota(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open_with(1, |_, config| config.quota_bytes(1 << 20));
    let jobs = stores[0].queue("jobs");
    for bytes in [20_000, 0] {
        let error = (0..1000).find_map(|_| jobs.enqueue(vec![7; bytes]).wait().err()).unwrap();
        assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    }
    // Each job fails once, with a reason for which the store has no space.
    let worker = jobs.work(async |job| match job.attempt() {
        1 => Err("too long ".repeat(200)),
        _ => Ok(()),
    });
    worker.concurrency(4).backoff(BRIEF, BRIEF).until(drained(&jobs)).await?;
    assert_eq!(jobs.counts().await?, JobCounts::default());
    jobs.enqueue(vec![7; 20_000]).await?;
    Ok(())
}

/// LSE-25, JOB-14: The errors are much larger than their jobs.
async fn a_worker_starts_after_all_jobs_of_a_full_store_have_failed(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open_with(1, |_, config| config.quota_bytes(1 << 20));
    stores[0].put("data", vec![7; 980_000]).await?;
    let jobs = stores[0].queue("jobs");
    let add = |count| stores[0].txn().then(Vec::from_iter((0..count).map(|_| jobs.enqueue(""))));
    while add(10).await.is_ok() {}
    let worker = jobs.work(async |_| Err("x".repeat(1000))).max_attempts(1);
    worker.concurrency(64).until(drained(&jobs)).await?;
    let session = stores[0].session(TTL).await?;
    assert!(stores[0].lock("l").try_acquire().session(&session).await?.is_some());
    jobs.retry(&jobs.list(JobState::Dead).await?[0].id).await?;
    Ok(jobs.work(async |_| anyhow::Ok(())).until(drained(&jobs)).await?)
}

/// JOB-14: The history of the jobs uses up the reserve of the locks, until a compaction.
async fn a_store_that_retains_all_refuses_no_claim_failure_or_ack(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open_with(1, |_, config| {
        config.max_request_bytes(1 << 16).quota_bytes(1 << 16).retain_all(true)
    });
    let store = &stores[0];
    store.put("data", vec![7; 50_000]).await?;
    let session = store.session(TTL).await?;
    let jobs = store.queue("jobs");
    while jobs.enqueue("").await.is_ok() {}
    for _ in 0..jobs.counts().await?.ready {
        let job = jobs.claim().session(&session).await?;
        let id = job.id().to_owned();
        job.reject("x".repeat(128)).await?;
        jobs.retry(&id).await?;
    }
    while let Some(job) = jobs.try_claim().session(&session).await? {
        job.ack().await?;
    }
    assert_eq!(jobs.counts().await?, JobCounts::default());

    let lock = store.lock("l");
    assert_eq!(lock.try_acquire().session(&session).await.unwrap_err().kind(), ErrorKind::NoSpace);
    store.compact(store.header()?.revision).physical().await?;
    assert!(lock.try_acquire().session(&session).await?.is_some());
    Ok(())
}

/// JOB-2
async fn a_good_job_waits_for_one_attempt_of_each_failing_job(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.queue("jobs");
    store.txn().then(Vec::from_iter((0..30).map(|_| jobs.enqueue("bad")))).await?;
    let good = jobs.enqueue("good").keep_outcome(TTL).await?;
    let attempts = AtomicU64::new(0);
    let worker = jobs.work(async |job| {
        let earlier = attempts.fetch_add(1, Ordering::SeqCst);
        ensure!(job.value() == b"good");
        job.ack_with(earlier.to_string()).await?;
        Ok(())
    });
    worker.backoff(Duration::ZERO, Duration::ZERO).until(jobs.outcome(&good)).await?;
    assert_eq!(result_of(jobs.outcome(&good).await?), "30");
    Ok(())
}

/// JOB-17, JOB-18, JOB-31: each run causes two more changes of its object, and some runs fail.
async fn the_last_change_of_each_object_is_synced_last(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open(3);
    let syncs = stores[0].scoped("a/").typed::<u64>().queue("sync");
    let change = |object: &[u8], spec| syncs.enqueue(spec).ordering_key(object.to_vec()).coalesce();
    for object in [b"x", b"y"] {
        change(object, 0).await?;
    }
    let (sender, mut runs) = mpsc::unbounded_channel();
    let worker = stores[1].scoped("a/").typed::<u64>().queue("sync").work(async |job| {
        let object = job.ordering_key().unwrap();
        let spec = *job.value();
        if spec < 6 {
            change(object, spec + 1).await?;
            change(object, spec + 2).await?;
        }
        sender.send((object[0], spec))?;
        ensure!(spec != 2);
        Ok(())
    });
    worker.concurrency(8).backoff(BRIEF, BRIEF).until(drained(&syncs.untyped())).await?;
    let mut runs = Vec::from_iter(std::iter::from_fn(|| runs.try_recv().ok()));
    runs.sort_by_key(|(object, _)| *object);
    assert_eq!(Vec::from_iter(runs.iter().map(|(_, spec)| *spec)), [0, 2, 4, 6, 0, 2, 4, 6]);
    Ok(())
}

/// JOB-19, JOB-20
async fn a_handler_awaits_the_result_of_its_job(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open(3);
    let access = |access: Access| stores[0].scoped("a/").restricted(access).queue("pdf");
    let producer = access(Access::none().write(KeyRange::all()));
    let reader = access(Access::none().queue("pdf").read_only());
    let job = producer.enqueue("text").metadata("trace", "7").keep_outcome(TTL).await?;
    assert_eq!(producer.outcome(&job).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(producer.pause().await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert_eq!(reader.outcome(&job).timeout(BRIEF).await.unwrap_err().kind(), ErrorKind::Timeout);

    let handler = tokio::spawn(reader.outcome(&job).timeout(TIMEOUT));
    let jobs = stores[1].scoped("a/").queue("pdf");
    let worker = jobs.work(async |job| {
        job.ack_with(format!("{} {}", job.value_str()?, job.metadata()["trace"])).await.map(drop)
    });
    worker.until(drained(&jobs)).await?;
    assert_eq!(result_of(handler.await??), "text 7");
    Ok(())
}

/// JOB-19, JOB-21
async fn a_full_store_pauses_resumes_and_records_outcomes(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open_with(1, |_, config| config.quota_bytes(1 << 20));
    stores[0].put("data", vec![7; 980_000]).await?;
    let jobs = stores[0].queue("jobs");
    let first = jobs.enqueue("").keep_outcome(TTL).await?;
    while jobs.enqueue("").keep_outcome(TTL).await.is_ok() {}
    assert!(jobs.pause().await?);
    let session = stores[0].session(TTL).await?;
    let mut claim = jobs.claim().session(&session).timeout(TIMEOUT);
    timeout(BRIEF * 50, &mut claim).await.unwrap_err();
    assert!(jobs.resume().await?);

    let job = claim.await?;
    assert_eq!(job.ack_with(vec![7; 20_000]).await.unwrap_err().kind(), ErrorKind::NoSpace);
    job.ack_with(vec![7; 128]).await?;
    assert_eq!(result_of(jobs.outcome(&first).await?), vec![7; 128]);

    let pause = |number| stores[0].queue(format!("{number:3000}")).pause().wait();
    assert_eq!((0..100).find_map(|number| pause(number).err()).unwrap().kind(), ErrorKind::NoSpace);
    assert!(stores[0].lock("l".repeat(3_500)).try_acquire().session(&session).await?.is_some());
    Ok(())
}

#[track_caller]
pub(crate) fn result_of(outcome: Outcome) -> bytes::Bytes {
    let Outcome::Done { result, .. } = outcome else { panic!("the job is not done: {outcome:?}") };
    result
}
