//! Loops beside corrupt records, a full quota, large jobs and blocking work.

use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use quorate::client::{LocalConnector, connect};
use quorate::election::Observed;
use quorate::queue::{Job, JobState};
use quorate::role::{RoleHandle, RoleLoop};
use quorate::schedule::Schedule;
use quorate::shards::Shards;
use quorate::{Access, Error, ErrorKind, KeyRange, LocalCluster, Op, Result, Store};

use super::cluster::{ClusterChecks, SOON, TIMEOUT, assert_says, open_with};
use super::faults::FaultyDisk;
use super::values_on_disk::{evict, on_disk, replace_in_history};
use super::via::{Via, test_both};

const DAY: Duration = Duration::from_secs(86_400);
const QUOTA: u64 = 2 << 20;

test_both!(
    a_corrupt_schedule_affects_only_itself,
    a_corrupt_owner_of_a_shard_affects_no_worker,
    a_corrupt_member_or_candidate_affects_only_itself,
    a_cache_fails_only_the_reads_of_a_corrupt_value,
    blocking_work_hands_over_when_it_is_outranked,
    a_schedule_refuses_the_jobs_that_a_transaction_refuses,
    all_shards_get_an_owner_at_the_quota,
    the_errors_of_jobs_leave_the_reserve_to_locks,
    the_lease_of_a_ttl_ends_with_its_key,
);

/// A loop that runs on its own thread.
struct Running {
    handle: RoleHandle,
    thread: JoinHandle<Result<()>>,
}

impl Running {
    fn start<F, O>(role: RoleLoop<F, O>) -> Self
    where
        F: Future<Output = Result<()>> + Send + 'static,
        O: Send + 'static,
    {
        Self { handle: role.handle(), thread: thread::spawn(|| role.wait()) }
    }

    fn of_shards(shards: &Shards, name: &str) -> Self {
        Self::start(shards.run(name, async |_| Ok::<_, Error>(())))
    }

    #[track_caller]
    fn stop(self) {
        self.handle.stop();
        self.thread.join().unwrap().unwrap();
    }
}

/// Returns a text that is long enough to leave the memory.
fn long(word: &str) -> String {
    format!("<{word:-^100}>")
}

fn open_on_disk(via: Via) -> (LocalCluster, Store) {
    let (cluster, mut stores) = via.open_with(1, |_, config| on_disk(config));
    (cluster, stores.remove(0))
}

/// Corrupts the only copy of the value that contains `long(word)`.
fn corrupt(cluster: &LocalCluster, word: &str) {
    replace_in_history(&cluster.dir(0), long(word).as_bytes(), b"!");
}

/// Waits until `worker` owns `count` shards, and all other shards have an owner too.
#[track_caller]
fn wait_for_share(cluster: &LocalCluster, shards: &Shards, worker: &str, count: usize) {
    cluster.wait_until("the owners", || {
        let owners = shards.watch().wait().unwrap().next().wait().unwrap().unwrap();
        let owned = owners.iter().flatten().filter(|owner| owner.worker == worker).count();
        owned == count && owners.iter().all(Option::is_some)
    });
}

/// REC-71, SCH-10
fn a_corrupt_schedule_affects_only_itself(via: Via) {
    let (cluster, store) = open_on_disk(via);
    let schedules = store.schedules();
    let schedule = |name: &str| Schedule::every(name, SOON, store.queue(name).enqueue(long(name)));
    for name in ["declared", "given", "intact"] {
        schedules.declare(schedule(name)).wait().unwrap();
    }
    evict(&cluster, &[0]);
    corrupt(&cluster, "declared");
    corrupt(&cluster, "given");
    let listed = schedules.list().wait().unwrap();
    let errors = Vec::from_iter(listed.iter().map(|info| (&*info.name, info.error.is_some())));
    assert_eq!(errors, [("intact", false), ("declared", true), ("given", true)]);

    let runner = schedules.run([schedule("given")]);
    let runner = Running { handle: runner.handle(), thread: thread::spawn(|| runner.wait()) };
    let has_run = |name: &str| !store.queue(name).counts().wait().unwrap().is_empty();
    cluster.wait_until("the other schedules", || has_run("intact") && has_run("given"));
    assert!(!has_run("declared"));
    assert!(runner.handle.status().obstacle.unwrap().contains("schedule/declared"));

    assert!(schedules.declare(schedule("declared")).wait().unwrap());
    cluster.wait_until("the new schedule", || has_run("declared"));
    cluster.wait_until("the recovery", || runner.handle.status().obstacle.is_none());
    runner.stop();
}

/// REC-71
fn a_corrupt_owner_of_a_shard_affects_no_worker(via: Via) {
    let (cluster, store) = open_on_disk(via);
    let shards = store.shards("s", 4);
    // The slash is escaped in the key of the registration, so only values contain this text.
    let name = long("first/");
    let first = Running::of_shards(&shards, &name);
    wait_for_share(&cluster, &shards, &name, 4);
    evict(&cluster, &[0]);
    corrupt(&cluster, "first/");
    assert!((0..4).any(|index| shards.owner(index).wait().is_err_and(|error| error.is_corrupt())));
    wait_for_share(&cluster, &shards, &name, 4);

    let second = Running::of_shards(&shards, "second");
    wait_for_share(&cluster, &shards, "second", 2);
    first.stop();
    second.stop();
}

/// REC-71
fn a_corrupt_member_or_candidate_affects_only_itself(via: Via) {
    let (cluster, store) = open_on_disk(via);
    let group = store.group("g");
    let members = ["corrupt", "intact"].map(|name| Running::start(group.join(name, long(name))));
    cluster.wait_until("the members", || group.members().wait().unwrap().len() == 2);
    let session = store.session(TIMEOUT).wait().unwrap();
    let leadership = store.election("e").campaign(long("leader")).session(&session).wait().unwrap();
    evict(&cluster, &[0]);
    corrupt(&cluster, "corrupt");
    corrupt(&cluster, "leader");

    let listed = group.members().wait().unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|member| &member.name)), ["intact"]);
    let mut watcher = group.watch().wait().unwrap();
    assert_eq!(watcher.next().wait().unwrap().unwrap(), listed);
    // The value is readable again, as after a repair.
    replace_in_history(&cluster.dir(0), long("corrupt").replace('<', "!").as_bytes(), b"<");
    assert_eq!(watcher.next().wait().unwrap().unwrap().len(), 2);

    let mut observer = store.election("e").observe().wait().unwrap();
    assert_eq!(observer.next().wait().unwrap().unwrap(), Observed::Unknown);
    leadership.proclaim("new").wait().unwrap();
    let observed = observer.next().wait().unwrap().unwrap();
    assert!(matches!(observed, Observed::Elected(leader) if leader.value == "new"));
    members.into_iter().for_each(Running::stop);
}

/// REC-71
fn a_cache_fails_only_the_reads_of_a_corrupt_value(via: Via) {
    let (cluster, store) = open_on_disk(via);
    let open_cache = |store: &Store| store.cache(KeyRange::prefix("key/")).wait().unwrap();
    // Only on a node does a cache leave the values in the store until it is called.
    let earlier = open_cache(&cluster.store_at(0));
    store.put("key/corrupt", long("corrupt")).wait().unwrap();
    let written = store.put("key/intact", long("intact")).wait().unwrap().header.revision;
    evict(&cluster, &[0]);
    corrupt(&cluster, "corrupt");

    let caches = [earlier, open_cache(&store)];
    for cache in &caches {
        cache.wait_for(written).timeout(TIMEOUT).wait().unwrap();
        assert!(cache.get("key/corrupt").unwrap_err().is_corrupt());
        assert!(cache.range(..).unwrap_err().is_corrupt());
        assert_eq!(cache.get("key/intact").unwrap().unwrap().value(), long("intact").as_bytes());
        assert_eq!(cache.len().unwrap(), 2);
    }
    // HLP-33: the corrupt value could have any term.
    let numbers = store.typed::<u32>().cache("key/corrupt").wait().unwrap();
    let index = numbers.index(|number| [*number]).wait().unwrap();
    assert!(index.count(&7).unwrap_err().is_corrupt());
    assert_eq!(index.skip_undecodable().count(&7).unwrap(), 0);

    let written = store.put("key/corrupt", "new").wait().unwrap().header.revision;
    for cache in &caches {
        cache.wait_for(written).timeout(TIMEOUT).wait().unwrap();
        assert_eq!(cache.range(..).unwrap().len(), 2);
    }
}

/// SCH-10
#[test]
fn a_failed_read_that_is_no_corruption_replaces_no_schedule() {
    let (disk, faults) = FaultyDisk::new();
    let cluster = open_with(1, move |_, config| on_disk(config).vfs(disk.clone()));
    let store = cluster.store_at(0);
    let schedule = || Schedule::every("s", DAY, store.queue("q").enqueue(long("job")));
    store.schedules().declare(schedule()).wait().unwrap();
    evict(&cluster, &[0]);
    faults.exhaust_files(true);
    let error = store.schedules().declare(schedule()).timeout(SOON).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    faults.exhaust_files(false);
}

/// REC-70, REC-73
#[test]
fn loops_survive_a_changed_condition_of_their_access() {
    let (cluster, store) = Via::Node.open_single();
    let server = cluster.at(0).client_server();
    let version = Arc::new(Mutex::new(None));
    let accepted = Arc::clone(&version);
    let connector = LocalConnector::new(move || {
        server.accept("worker", Access::all().only_while("policy", accepted.lock().clone()))
    });
    let client = connect(connector.clone()).timeout(TIMEOUT).wait().unwrap();

    // The job changes the policy, so the cluster rejects its ack.
    let admin = store.clone();
    let work = async move |job: Job| admin.attributes().put("policy", job.value().to_vec()).await;
    let worker = Running::start(client.queue("q").work(work));
    let lead = Running::start(client.election("e").lead("", async |leadership| {
        while !leadership.is_stopping() {
            leadership.store().put("k", "").await?;
        }
        Ok::<_, Error>(())
    }));
    let queue = store.queue("q");
    let change_policy = |policy: &'static str| {
        let errors = [&worker, &lead].map(|running| running.handle.status().errors);
        store.txn().then((queue.enqueue(policy), queue.enqueue(policy))).wait().unwrap();
        for (running, before) in [&worker, &lead].into_iter().zip(errors) {
            cluster.wait_until("the conflict", || running.handle.status().errors > before);
        }
    };
    change_policy("second");
    let gains = lead.handle.status().gains;
    *version.lock() = Some("second".into());
    connector.cut();
    cluster.wait_until("the acks", || queue.counts().wait().unwrap().is_empty());
    cluster.wait_until("the leader", || lead.handle.status().gains > gains);

    // The link stays this time, so the ack can never succeed. It ends with its session.
    change_policy("third");
    worker.stop();
    lead.stop();
    client.disconnect().wait().unwrap();
}

/// REC-72
fn blocking_work_hands_over_when_it_is_outranked(via: Via) {
    let (_cluster, store) = via.open_single();
    let (started, starts) = mpsc::channel();
    let lead = store.election("e").lead("low", async move |leadership| {
        started.send(()).unwrap();
        while !leadership.is_stopping() {
            leadership.store().put("state", "working").wait()?;
        }
        leadership.store().put("state", "saved").wait()?;
        Ok::<_, Error>(())
    });
    let low = Running::start(lead.grace(TIMEOUT));
    starts.recv_timeout(TIMEOUT).unwrap();

    let session = store.session(TIMEOUT * 2).wait().unwrap();
    let campaign = store
        .election("e")
        .priority(1)
        .preempt_delay(Duration::ZERO)
        .campaign("high")
        .session(&session);
    let high = campaign.timeout(TIMEOUT).wait().unwrap();
    assert_eq!(store.get("state").wait().unwrap().kv.unwrap().value(), b"saved");

    let highest = store
        .election("e")
        .priority(2)
        .preempt_delay(Duration::ZERO)
        .lead("highest", async |_| Ok::<_, Error>(()));
    let highest = Running::start(highest);
    assert!(high.outranked().wait_timeout(TIMEOUT) && high.resign().wait().unwrap());
    starts.recv_timeout(TIMEOUT).expect("the first candidate leads again");
    highest.stop();
    low.stop();
}

/// SCH-12
fn a_schedule_refuses_the_jobs_that_a_transaction_refuses(via: Via) {
    let (_cluster, store) = via.open_single();
    let (_other_cluster, other) = via.open_single();
    let session = store.session(TIMEOUT).wait().unwrap();
    let guard = store.lock("l").acquire().session(&session).wait().unwrap();
    let fenced = guard.store();
    for (runner, producer, is_valid) in [
        (&store, fenced, false),
        (&store, &other, false),
        (fenced, fenced, true),
        (fenced, &store, true),
    ] {
        let job = || producer.queue("q").enqueue("");
        assert_eq!(runner.txn().then(job()).wait().is_ok(), is_valid);
        let declared = runner.schedules().declare(Schedule::every("s", DAY, job())).wait();
        assert_eq!(declared.is_ok(), is_valid, "{declared:?}");
    }
}

fn open_small(via: Via) -> (LocalCluster, Store) {
    let (cluster, mut stores) = via.open_with(1, |_, config| config.quota_bytes(QUOTA));
    (cluster, stores.remove(0))
}

/// ALM-7
fn all_shards_get_an_owner_at_the_quota(via: Via) {
    let (cluster, store) = open_small(via);
    let many = store.shards("many", 1024);
    let first = Running::of_shards(&many, "first");
    wait_for_share(&cluster, &many, "first", 1024);
    let mut keys = (0..).map(|number| format!("data/{number}"));
    for bytes in [100_000, 3_000, 0] {
        while store.put(keys.next().unwrap(), vec![0; bytes]).wait().is_ok() {}
    }

    let new = store.shards("new", 64);
    let only = Running::of_shards(&new, "only");
    wait_for_share(&cluster, &new, "only", 64);
    let second = Running::of_shards(&many, "second");
    wait_for_share(&cluster, &many, "second", 512);
    [first, only, second].into_iter().for_each(Running::stop);
}

/// JOB-14
fn the_errors_of_jobs_leave_the_reserve_to_locks(via: Via) {
    let (cluster, store) = open_small(via);
    let queue = store.queue("q");
    for batch in [100, 1] {
        let jobs = || Vec::from_iter((0..batch).map(|_| Op::from(queue.enqueue(vec![0; 256]))));
        while store.txn().then(jobs()).wait().is_ok() {}
    }
    let count = queue.counts().wait().unwrap().ready;

    let session = store.session(TIMEOUT).wait().unwrap();
    queue.claim().session(&session).wait().unwrap().reject("x".repeat(1000)).wait().unwrap();
    let worker = queue.work(async |_| Err("x".repeat(1000)));
    let worker = Running::start(worker.concurrency(32).backoff(DAY, DAY));
    cluster.wait_until("the failures", || queue.counts().wait().unwrap().delayed == count - 1);
    worker.stop();

    for state in [JobState::Dead, JobState::Delayed] {
        let job = queue.list(state).limit(1).wait().unwrap().remove(0);
        assert_eq!((job.failures, job.last_error), (1, Some("x".repeat(128))));
    }
    let live_bytes = cluster.at(0).status().store.live_bytes;
    assert!(live_bytes < QUOTA + QUOTA / 50, "{live_bytes}");
    store.lock("l").acquire().session(&session).wait().unwrap().release().wait().unwrap();
    queue.clear().wait().unwrap();
    assert_eq!(cluster.at(0).status().store.live_bytes, 0);
}

/// JOB-15
#[test]
fn a_job_that_is_too_large_for_a_client_fails_with_the_reason() {
    let cluster = open_with(2, |member, config| match member {
        0 => config.max_request_bytes(8 << 20).segment_bytes(32 << 20),
        _ => config,
    });
    let queue = cluster.store_at(0).queue("q");
    queue.enqueue(vec![0; 5 << 20]).id("large").wait().unwrap();
    queue.enqueue("small").wait().unwrap();

    let client = cluster.connect(&[1], "worker", Access::all());
    let worker = client.queue("q").work(async |_| Ok::<_, Error>(()));
    let worker = Running::start(worker.max_attempts(1));
    cluster.wait_until("an empty queue", || queue.counts().wait().unwrap().is_empty());
    worker.stop();
    let reason = queue.info("large").wait().unwrap().unwrap().last_error.unwrap();
    assert!(reason.contains("too large for a client"), "{reason}");
}

/// KV-43
fn the_lease_of_a_ttl_ends_with_its_key(via: Via) {
    let (_cluster, store) = via.open_single();
    let put = || store.put("k", "").ttl(DAY).wait().unwrap().lease.unwrap();
    let count_leases = || store.leases().wait().unwrap().leases.len();
    let first = put();
    put();
    store.put("k", "kept").ignore_lease().wait().unwrap();
    assert_eq!(count_leases(), 1);
    assert_says(&store.keep_alive(first).wait().unwrap_err(), "does not exist");
    store.put("k", "").wait().unwrap();
    put();
    store.delete("k").wait().unwrap();
    assert_eq!(count_leases(), 0);

    store.keep_alive(put()).wait().unwrap();
    let move_lease = (Op::delete("k"), Op::put("other", "").lease(put()));
    store.txn().then(move_lease).wait().unwrap();
    store.delete("other").wait().unwrap();
    assert_eq!(count_leases(), 2, "a lease that was renewed or named outlives its keys");
}
