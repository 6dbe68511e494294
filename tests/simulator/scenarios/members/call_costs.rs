//! Counts the round trips and syncs of every call, and compares them with the table in the manual.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, join, select};
use parking_lot::Mutex;

use super::MemberScenario;
use super::round_trips::{ONE_WAY, SYNC, next_invoice};
use quorate::internals::nanos;
use quorate::queue::{JobState, Queue};
use quorate::schedule::{Schedule, Schedules};
use quorate::typed::TypedStore;
use quorate::{Access, Compare, Error, KeyRange, Op, Result, Store};
use quorate_sim::Cluster;

const MANUAL: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guides/zones-and-regions.md"));
const TTL: Duration = Duration::from_secs(600);

/// A tick or a renewal can delay a call by a sync, so the fastest of these runs counts.
const RUNS: usize = 3;

/// One run of a row of the table.
#[derive(Clone)]
struct Probe {
    cluster: Cluster,
    /// The handle whose calls count.
    store: Store,
    /// A handle of another process, on a follower.
    other: Store,
    /// A name that no earlier run has used.
    name: String,
    times: Arc<Mutex<Vec<Duration>>>,
}

impl Probe {
    /// Lets the cluster come to rest, and then records the time of `call`.
    async fn time<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let began = self.rest().await;
        let output = call.await?;
        self.record(began);
        Ok(output)
    }

    async fn rest(&self) -> Duration {
        self.cluster.clock().sleep(ONE_WAY * 8).await;
        self.cluster.clock().now()
    }

    fn record(&self, began: Duration) {
        self.times.lock().push(self.cluster.clock().now() - began);
    }

    fn key(&self) -> String {
        self.name.clone()
    }
}

/// The first cell of a row, and its calls. All of them must have the same cost.
type Row = (&'static str, fn(Probe) -> BoxFuture<'static, Result<()>>);

macro_rules! rows {
    ($($label:literal: $calls:ident,)+) => { [$(($label, |probe| $calls(probe).boxed())),+] };
}

const ROWS: &[Row] = &rows![
    "a write of keys, attributes or leases; opening or closing a session": writes,
    "a linearizable read; opening a cache or an observer": reads,
    "a serializable read; a list of leases; a hash": local_reads,
    "acquiring a free lock or permit, also with reads or as a second holder; releasing it": locks,
    "`try_acquire` of a busy lock": busy_lock,
    "the first `try_acquire` with a session": first_try,
    "a handler: acquire with a read, release with a write": handler,
    "`campaign`, `lead` or `hold`, up to the end of the first fenced write": first_fenced_write,
    "`proclaim`, `resign`; setting or releasing a barrier": leader_and_barrier,
    "a lock or a campaign with your own lease": leased_locks,
    "entering a double barrier as the last participant": double_barrier,
    "joining a group, until another member sees it": join_group,
    "`transact` that reads one key, or prefetches its keys, and writes": transact,
    "`transact` that only reads one key; `update` without a change": read_only_transact,
    "`update`; `transact` that reads one range, and writes in it": update,
    "the page after a cursor": next_page,
    "creating an index, or a look-up in it": index,
    "`catch_up` of a cache after a write elsewhere; the start of a controller": catch_up,
    "enqueuing, changing or ending a job; pausing a queue; deleting a schedule": job_writes,
    "`claim` of a ready job": claim,
    "`try_claim` of a ready job": try_claim,
    "`info`, `list`, `counts` or `is_paused` of a queue": job_reads,
    "the value of a job or an attribute": values,
    "declaring one schedule": declaration,
    "pausing, resuming or triggering a schedule": schedule_changes,
    "`get` or `list` of schedules": schedule_reads,
    "`wait_for_version`, if no process is older": open_gate,
    "from the due time of a schedule to the start of its job": scheduled_job,
];

async fn writes(probe: Probe) -> Result<()> {
    let store = &probe.store;
    let revision = probe.time(store.put(probe.key(), "1")).await?.header.revision;
    probe.time(store.put(probe.key(), "2").ttl(TTL)).await?;
    probe.time(store.delete(probe.key())).await?;
    let txn = store.txn().when(Compare::absent(probe.key())).then(Op::put(probe.key(), "3"));
    probe.time(txn).await?;
    probe.time(store.compact(revision)).await?;
    let numbers = numbers(&probe).await?;
    let record = numbers.get("a").await?.expect("it was just written");
    probe.time(numbers.write_back(&record)).await?;
    probe.time(numbers.put("a", 1)).await?;
    probe.time(store.attributes().put(probe.key(), "1")).await?;
    probe.time(store.attributes().delete(probe.key())).await?;
    let lease = probe.time(store.grant(TTL)).await?.id;
    probe.time(store.keep_alive(lease)).await?;
    probe.time(store.revoke(lease)).await?;
    let session = probe.time(store.session(TTL)).await?;
    probe.time(session.close()).await
}

async fn reads(probe: Probe) -> Result<()> {
    let store = &probe.store;
    let lease = store.grant(TTL).await?.id;
    probe.time(store.get(probe.key())).await?;
    probe.time(store.range(KeyRange::prefix(probe.key()))).await?;
    probe.time(store.txn().then([Op::get(probe.key()), Op::get("other")])).await?;
    let _chunks = probe.time(store.chunks(KeyRange::prefix(probe.key()))).await?;
    let _chunks = probe.time(store.typed::<u32>().chunks(KeyRange::prefix(probe.key()))).await?;
    probe.time(store.time_to_live(lease)).await?;
    probe.time(store.election(probe.key()).leader()).await?;
    probe.time(store.group(probe.key()).members()).await?;
    probe.time(store.lock(probe.key()).contenders()).await?;
    probe.time(store.barrier(probe.key()).pass()).await?;
    let _cache = probe.time(store.cache(KeyRange::prefix(probe.key()))).await?;
    let _observer = probe.time(store.election(probe.key()).observe()).await?;
    let _watcher = probe.time(store.group(probe.key()).watch()).await?;
    store.revoke(lease).await.map(drop)
}

async fn local_reads(probe: Probe) -> Result<()> {
    probe.time(probe.store.get(probe.key()).serializable()).await?;
    probe.time(probe.store.range(KeyRange::prefix(probe.key())).serializable()).await?;
    probe.time(probe.store.leases()).await?;
    probe.time(probe.store.hash()).await.map(drop)
}

async fn locks(probe: Probe) -> Result<()> {
    // A new scope has no session yet.
    let store = probe.store.scoped(probe.key());
    let other = probe.other.scoped(probe.key());
    let guard = probe.time(store.lock("l").acquire()).await?;
    probe.time(guard.release()).await?;
    let (guard, _) = probe.time(store.lock("l").acquire().then(store.get("k"))).await?;
    probe.time(guard.release().then(store.put("k", "v"))).await?;
    assert!(probe.time(store.lock("l").try_acquire()).await?.is_some());

    let _first = other.rw_lock("r").read().await?;
    let _second = probe.time(store.rw_lock("r").read()).await?;
    let _writer = probe.time(store.rw_lock("w").write()).await?;
    let _first = other.semaphore("s", 2).acquire().await?;
    probe.time(store.semaphore("s", 2).acquire()).await.map(drop)
}

async fn busy_lock(probe: Probe) -> Result<()> {
    let _guard = probe.other.lock(probe.key()).acquire().await?;
    assert!(probe.time(probe.store.lock(probe.key()).try_acquire()).await?.is_none());
    probe.store.lock("opens the session").acquire().await?.release().await?;
    assert!(probe.time(probe.store.lock(probe.key()).try_acquire()).await?.is_none());
    Ok(())
}

async fn first_try(probe: Probe) -> Result<()> {
    probe.time(probe.store.scoped(probe.key()).lock("l").try_acquire()).await.map(drop)
}

async fn handler(probe: Probe) -> Result<()> {
    probe.time(next_invoice(probe.store.clone())).await
}

async fn first_fenced_write(probe: Probe) -> Result<()> {
    let store = probe.store.scoped(probe.key());
    let campaign = async {
        let leadership = store.election("campaign").campaign("me").await?;
        leadership.store().put("k", "v").await.map(drop)
    };
    probe.time(campaign).await?;

    let began = probe.rest().await;
    let write = {
        let probe = probe.clone();
        move |fenced: Store| {
            let probe = probe.clone();
            async move { fenced.put("k", "v").await.map(|_| probe.record(began)) }
        }
    };
    store
        .election("lead")
        .lead("me", async move |leader| write(leader.store().clone()).await)
        .await?;

    let began = probe.rest().await;
    let hold = store.lock("hold").hold(async move |guard| {
        guard.store().put("k", "v").await?;
        probe.record(began);
        Ok::<_, Error>(())
    });
    hold.await.map(drop)
}

async fn leader_and_barrier(probe: Probe) -> Result<()> {
    let leadership = probe.store.election(probe.key()).campaign("me").await?;
    probe.time(leadership.proclaim("new")).await?;
    probe.time(leadership.resign()).await?;
    probe.time(probe.store.barrier(probe.key()).set()).await?;
    probe.time(probe.store.barrier(probe.key()).release()).await.map(drop)
}

async fn leased_locks(probe: Probe) -> Result<()> {
    let lease = probe.store.grant(TTL).await?.id;
    probe.time(probe.store.lock(probe.key()).acquire_with_lease(lease)).await?;
    probe.time(probe.store.election(probe.key()).campaign_with_lease(lease, "me")).await?;
    probe.store.revoke(lease).await.map(drop)
}

async fn double_barrier(probe: Probe) -> Result<()> {
    let first = probe.other.double_barrier(probe.key(), 2).enter();
    let last = async {
        probe.rest().await;
        probe.time(probe.store.double_barrier(probe.key(), 2).enter()).await
    };
    let (first, last) = join(first, last).await;
    first.and(last).map(drop)
}

async fn join_group(probe: Probe) -> Result<()> {
    let mut watcher = probe.other.group(probe.key()).watch().await?;
    watcher.next().await;
    let began = probe.rest().await;
    let join = Box::pin(probe.store.group(probe.key()).join("me", "value"));
    assert!(matches!(select(join, watcher.next()).await, Either::Right(_)));
    probe.record(began);
    Ok(())
}

async fn transact(probe: Probe) -> Result<()> {
    let key = probe.key();
    probe.other.put(&key, "from another process").await?;
    // The members apply this write before the call, but a client does not learn of it.
    let began = probe.rest().await;
    let one = probe.store.transact(async move |tx| {
        tx.get(&key).await?;
        tx.put(&key, "new")
    });
    assert_eq!(one.await?.attempts, 1);
    probe.record(began);

    let keys = Vec::from_iter((0..10).map(|number| format!("{}/{number}", probe.name)));
    let ten = probe.store.transact(async move |tx| {
        tx.prefetch(keys.clone()).await?;
        for key in keys {
            tx.get(key.clone()).await?;
            tx.put(key, "new")?;
        }
        Ok::<_, Error>(())
    });
    probe.time(ten).await.map(drop)
}

async fn read_only_transact(probe: Probe) -> Result<()> {
    probe.time(probe.store.transact(async |tx| tx.get("k").await)).await?;
    probe.time(numbers(&probe).await?.update("a", |_| ())).await.map(drop)
}

/// Returns a new scope with the keys `a` and `b`.
async fn numbers(probe: &Probe) -> Result<TypedStore<u32>> {
    let numbers = probe.store.scoped(probe.key()).typed();
    probe.store.txn().then([numbers.put("a", 0), numbers.put("b", 0)]).await?;
    Ok(numbers)
}

async fn update(probe: Probe) -> Result<()> {
    let numbers = numbers(&probe).await?;
    probe.time(numbers.update("a", |number| *number += 1)).await?;
    let append = probe.store.transact(async move |tx| {
        let numbers = numbers.within(tx);
        numbers.range(..).await?;
        numbers.delete("a")?;
        numbers.put("c", 0)
    });
    probe.time(append).await.map(drop)
}

async fn next_page(probe: Probe) -> Result<()> {
    let numbers = numbers(&probe).await?;
    let cursor = numbers.range(..).limit(1).await?.next;
    probe.time(numbers.range(..).limit(1).after(cursor)).await.map(drop)
}

async fn index(probe: Probe) -> Result<()> {
    let cache = numbers(&probe).await?.cache(..).await?;
    let index = probe.time(cache.index(|number| [*number])).await?;
    probe.time(async { index.get(&0) }).await.map(drop)
}

async fn catch_up(probe: Probe) -> Result<()> {
    let cache = numbers(&probe).await?.cache(..).await?;
    // A client hears of a write elsewhere with its next pong. So begin just after a pong, and do
    // not rest after the write.
    let write_elsewhere = async || {
        probe.rest().await;
        cache.wait_for(probe.other.put("elsewhere", "").await?.header.revision).await?;
        probe.other.put("elsewhere", "").await.map(|_| probe.cluster.clock().now())
    };
    let began = write_elsewhere().await?;
    cache.catch_up().await?;
    probe.record(began);

    let began = write_elsewhere().await?;
    let recorder = probe.clone();
    let controller = cache.reconcile(&probe.store, async move |object| {
        if object.key() == b"a" {
            recorder.record(began);
        }
        Ok::<_, Error>(())
    });
    select(controller, probe.cluster.clock().sleep(ONE_WAY * 20)).await;
    Ok(())
}

async fn job_writes(probe: Probe) -> Result<()> {
    let queue = probe.store.queue(probe.key());
    probe.time(queue.enqueue("").id("late").delay(TTL)).await?;
    probe.time(queue.retry("late")).await?;
    probe.time(queue.claim().await?.release()).await?;
    let job = queue.claim().await?;
    probe.time(job.extend(TTL)).await?;
    probe.time(job.ack()).await?;
    queue.enqueue("").id("bad").await?;
    probe.time(queue.claim().await?.fail("broken")).await?;
    probe.time(queue.cancel("bad")).await?;
    probe.time(queue.pause()).await?;
    probe.time(queue.resume()).await?;
    let schedules = declare(&probe).await?;
    probe.time(schedules.delete("s")).await.map(drop)
}

/// Returns a queue with a ready job. The session for claims is open.
async fn queue_with_job(probe: &Probe) -> Result<Queue> {
    let queue = probe.store.queue(probe.key());
    queue.enqueue("").await?;
    queue.enqueue("").await?;
    queue.claim().await?.ack().await?;
    Ok(queue)
}

async fn claim(probe: Probe) -> Result<()> {
    let queue = queue_with_job(&probe).await?;
    probe.time(queue.claim()).await?.ack().await.map(drop)
}

async fn try_claim(probe: Probe) -> Result<()> {
    let queue = queue_with_job(&probe).await?;
    probe.time(queue.try_claim()).await?.unwrap().ack().await.map(drop)
}

async fn job_reads(probe: Probe) -> Result<()> {
    let queue = probe.store.queue(probe.key());
    queue.enqueue("").id("failed").await?;
    queue.claim().await?.reject("broken").await?;
    queue.enqueue("").id("claimed").await?;
    let job = queue.claim().await?;
    assert!(probe.time(queue.info("failed")).await?.unwrap().last_error.is_some());
    probe.time(queue.info("claimed")).await?;
    probe.time(queue.list(JobState::Dead)).await?;
    probe.time(queue.list(JobState::Claimed)).await?;
    probe.time(queue.counts()).await?;
    probe.time(queue.is_paused()).await?;
    job.ack().await.map(drop)
}

async fn values(probe: Probe) -> Result<()> {
    let queue = probe.store.queue(probe.key());
    queue.enqueue("value").id("job").await?;
    probe.time(queue.value("job")).await?;
    probe.time(probe.store.attributes().get(probe.key())).await.map(drop)
}

/// Declares the schedule `s` in a new scope.
async fn declare(probe: &Probe) -> Result<Schedules> {
    let store = probe.store.scoped(probe.key());
    let schedules = store.schedules().with_clock(|| UNIX_EPOCH);
    schedules.declare(Schedule::every("s", TTL, store.queue("q").enqueue(""))).await?;
    Ok(schedules)
}

async fn declaration(probe: Probe) -> Result<()> {
    probe.time(declare(&probe)).await.map(drop)
}

async fn schedule_changes(probe: Probe) -> Result<()> {
    let schedules = declare(&probe).await?;
    probe.time(schedules.pause("s")).await?;
    probe.time(schedules.resume("s")).await?;
    probe.time(schedules.trigger("s")).await.map(drop)
}

async fn schedule_reads(probe: Probe) -> Result<()> {
    let schedules = declare(&probe).await?;
    probe.time(schedules.get("s")).await?;
    probe.time(schedules.list()).await.map(drop)
}

async fn open_gate(probe: Probe) -> Result<()> {
    probe.time(probe.store.wait_for_version("1")).await
}

async fn scheduled_job(probe: Probe) -> Result<()> {
    const INTERVAL: Duration = Duration::from_secs(4);
    let store = probe.store.scoped(probe.key());
    let queue = store.queue("q");
    let clock = probe.cluster.clock();
    let schedules = store.schedules().with_clock(move || UNIX_EPOCH + clock.now());
    let runner = schedules.run([Schedule::every("s", INTERVAL, queue.enqueue(""))]);

    let delays = Arc::new(Mutex::new(Vec::new()));
    let worker = {
        let delays = Arc::clone(&delays);
        let clock = probe.cluster.clock();
        queue.work(async move |_| {
            delays.lock().push(Duration::from_nanos(nanos(clock.now()) % nanos(INTERVAL)));
            Ok::<_, Error>(())
        })
    };
    select(Box::pin(join(runner, worker)), probe.cluster.clock().sleep(INTERVAL * 3)).await;
    // A runner leaves the first due time to other runners for a while. All runs have the same
    // phase, so a renewal can fall on the same later due time in each of them.
    probe.times.lock().extend(delays.lock().iter().skip(1).min());
    Ok(())
}

/// Returns a time as round trips and syncs. A simulated sync takes up to 0.3 ms more.
fn cost_text(time: Duration) -> String {
    let trips = nanos(time) / nanos(ONE_WAY);
    let syncs = nanos(time) % nanos(ONE_WAY) / nanos(SYNC);
    let round_trips = format!("{}{} R", trips / 2, if trips % 2 == 1 { ".5" } else { "" });
    match (trips, syncs) {
        (0, 0) => "0".to_owned(),
        (_, 0) => round_trips,
        _ => format!("{round_trips} + {syncs} S"),
    }
}

/// Returns the cell of a row. If its calls differ, the cell lists all of them.
fn measure(scenario: &MemberScenario, store: &Store, name: &str, (label, calls): Row) -> String {
    let mut fastest: Vec<Duration> = Vec::new();
    for run in 0..RUNS {
        let probe = Probe {
            cluster: Cluster::clone(scenario),
            store: store.clone(),
            other: scenario.store("c").unwrap(),
            name: format!("{name}-{run}/"),
            times: Arc::default(),
        };
        let result = scenario.block_on(calls(probe.clone())).unwrap();
        result.unwrap_or_else(|error| panic!("{label}: {error}"));
        let times = probe.times.lock();
        fastest.resize(times.len(), Duration::MAX);
        for (fastest, time) in fastest.iter_mut().zip(&*times) {
            *fastest = (*fastest).min(*time);
        }
    }
    let costs = Vec::from_iter(fastest.into_iter().map(cost_text));
    if costs.iter().all(|cost| *cost == costs[0]) { costs[0].clone() } else { costs.join(", ") }
}

/// Returns the cost of connecting to a follower and of the first put.
fn first_put(scenario: &MemberScenario) -> String {
    let times = (0..12).filter_map(|number| {
        scenario.advance(ONE_WAY * 8);
        let name = format!("new-{number}");
        let began = scenario.clock().now();
        let store = scenario.connect(&name, Access::all()).wait().unwrap();
        store.put("k", "v").wait().unwrap();
        (scenario.member_of(&name).unwrap() != "a").then(|| scenario.clock().now() - began)
    });
    cost_text(times.min().unwrap())
}

/// LIN-47
#[test]
fn the_manual_has_the_cost_of_every_call() {
    let scenario = MemberScenario::in_zones(3, "");
    let client = scenario.client_on_each_member().remove("b").unwrap();
    let stores = [scenario.store("a").unwrap(), scenario.store("b").unwrap(), client];
    let mut table = String::from("| call | Raft leader | follower | client |\n|---|--:|--:|--:|\n");
    for (number, row) in ROWS.iter().enumerate() {
        let cells = stores
            .iter()
            .enumerate()
            .map(|(column, store)| measure(&scenario, store, &format!("{number}-{column}"), *row));
        table += &format!("| {} | {} |\n", row.0, Vec::from_iter(cells).join(" | "));
    }
    table += &format!(
        "| connecting without TLS, and the first put | | | {} |\n\n",
        first_put(&scenario)
    );
    assert!(MANUAL.contains(&table), "zones-and-regions.md must have this table:\n{table}");
}
