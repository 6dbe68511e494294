//! Loops and guards that are made through the fenced handle of work that stops.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use super::Scenario;
use super::roles::{HOSTS, Host, builder};
use quorate::internals::stop_guards;
use quorate::role::OnFailure;
use quorate::{Error, ErrorKind, Result, Store};
use quorate_sim::Cluster;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const JOB_TIME: Duration = Duration::from_millis(500);

/// The work that provides the fenced handle.
#[derive(Clone, Copy, Debug)]
enum Outer {
    Lead,
    Hold,
    Job,
    Shard,
}

const OUTERS: [Outer; 4] = [Outer::Lead, Outer::Hold, Outer::Job, Outer::Shard];

/// What runs through the fenced handle until it is asked to stop.
#[derive(Clone, Copy, Debug)]
enum Inner {
    Worker,
    Leader,
    /// A candidate that never wins.
    Candidate,
    Hold,
    Shards,
    Group,
    Schedules,
    Controller,
    Guard,
    Claim,
    /// A worker under a lock, so that the stop passes through two fences.
    WorkerUnderGuard,
}

const INNERS: [Inner; 11] = [
    Inner::Worker,
    Inner::Leader,
    Inner::Candidate,
    Inner::Hold,
    Inner::Shards,
    Inner::Group,
    Inner::Schedules,
    Inner::Guard,
    Inner::Claim,
    Inner::WorkerUnderGuard,
    Inner::Controller,
];

/// Runs `work` with the fenced handle of an outer role, until `stop` completes.
async fn run_outer<W>(
    outer: Outer,
    store: Store,
    stop: impl Future,
    work: impl Fn(Store) -> W + Clone,
) -> Result<()>
where
    W: Future<Output = Result<()>>,
{
    match outer {
        Outer::Lead => {
            let election = store.election("outer");
            let lead = election.lead("", async move |leader| work(leader.store().clone()).await);
            lead.on_failure(OnFailure::End).until(stop).await
        }
        Outer::Hold => {
            let hold =
                store.lock("outer").hold(async move |guard| work(guard.store().clone()).await);
            hold.until(stop).await.map(drop)
        }
        Outer::Job => {
            store.queue("outer").enqueue("").await?;
            let queue = store.queue("outer");
            queue.work(async move |job| work(job.store().clone()).await).until(stop).await
        }
        Outer::Shard => {
            let shards = store.shards("outer", 1);
            shards.run("w", async move |shard| work(shard.store().clone()).await).until(stop).await
        }
    }
}

async fn run_inner(inner: Inner, store: Store, cluster: Cluster) -> Result<()> {
    let idle_worker = |store: &Store| store.queue("empty").work(async |_| Ok::<_, Error>(()));
    match inner {
        Inner::Worker => idle_worker(&store).await,
        Inner::Leader | Inner::Candidate => {
            let name = if matches!(inner, Inner::Leader) { "inner" } else { "taken" };
            let lead = store.election(name).lead("", async |leader| {
                leader.stopping().await;
                Ok(())
            });
            lead.await
        }
        Inner::Hold => {
            let hold = store.lock("inner").hold(async |guard| {
                guard.stopping().await;
                Ok::<_, Error>(guard.is_stopping())
            });
            assert_eq!(hold.await?, Some(true));
            Ok(())
        }
        Inner::Shards => {
            let shards = store.shards("inner", 2).run("w", async |shard| {
                shard.stopping().await;
                Ok::<_, Error>(())
            });
            shards.await
        }
        Inner::Group => store.group("inner").join("w", "").await,
        Inner::Schedules => {
            let clock = cluster.clock();
            store.schedules().with_clock(move || UNIX_EPOCH + clock.now()).run([]).await
        }
        Inner::Controller => {
            let cache = store.scoped("inner/").typed::<u32>().cache(..).await?;
            cache.reconcile(&store, async |_| Ok::<_, Error>(())).await
        }
        Inner::Guard => {
            let guard = store.lock("inner").acquire().await?;
            guard.stopping().await;
            assert!(guard.is_stopping() && guard.release().await?);
            Ok(())
        }
        Inner::Claim => {
            store.queue("inner").enqueue("").await?;
            let job = store.queue("inner").claim().await?;
            job.stopping().await;
            assert!(job.is_stopping());
            job.ack().await.map(drop)
        }
        Inner::WorkerUnderGuard => {
            let guard = store.lock("inner").acquire().await?;
            idle_worker(guard.store()).await
        }
    }
}

/// REC-103
#[test]
fn every_loop_and_guard_sees_the_stop_of_the_handle_that_made_it() {
    for (index, inner) in INNERS.into_iter().enumerate() {
        for (outer, host) in OUTERS.into_iter().zip(HOSTS.into_iter().cycle().skip(index)) {
            let scenario = Scenario::of(builder(7));
            let store = host.store(&scenario);
            let _rival = scenario.wait(store.election("taken").campaign("")).unwrap();
            let cluster = scenario.cluster.clone();
            let stop = cluster.clock().sleep(SECOND * 2);
            let returns = Arc::new(AtomicUsize::new(0));
            let counter = Arc::clone(&returns);
            let work = move |store| {
                let steps = run_inner(inner, store, cluster.clone());
                let counter = Arc::clone(&counter);
                async move {
                    steps.await.unwrap();
                    counter.fetch_add(1, Ordering::Relaxed);
                    Ok(())
                }
            };
            let result = scenario.start(run_outer(outer, store.clone(), stop, work));

            let case = format!("{inner:?} in {outer:?} on {host:?}");
            scenario.run(MS * 1800);
            assert_eq!(returns.load(Ordering::Relaxed), 0, "{case}");
            scenario.run(MS * 400);
            assert_eq!(returns.load(Ordering::Relaxed), 1, "{case}");
            assert!(matches!(*result.lock(), Some(Ok(()))), "{case}");

            // Only work that has looked at the stop itself knows whether its job is done.
            let is_done = matches!(inner, Inner::Hold | Inner::Guard | Inner::Claim);
            let ready = scenario.wait(store.queue("outer").counts()).unwrap().ready;
            assert_eq!(ready, u64::from(matches!(outer, Outer::Job) && !is_done), "{case}");
        }
    }
}

/// REC-103
#[test]
fn the_worker_of_a_stopping_leader_finishes_its_jobs_and_begins_no_other() {
    for host in HOSTS {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        for _ in 0..50 {
            scenario.wait(store.queue("pay").enqueue("")).unwrap();
        }
        let counts = Arc::<[AtomicUsize; 2]>::default();
        let counters = Arc::clone(&counts);
        let cluster = scenario.cluster.clone();
        let lead = store.election("e").lead("", async move |leader| {
            let worker = leader.store().queue("pay").work(async |_| {
                counters[0].fetch_add(1, Ordering::Relaxed);
                cluster.clock().sleep(JOB_TIME).await;
                counters[1].fetch_add(1, Ordering::Relaxed);
                Ok::<_, Error>(())
            });
            worker.concurrency(4).await
        });
        let handle = lead.handle();
        let result = scenario.start(lead);
        scenario.run(SECOND + MS * 200);
        let begun_and_done = || [0, 1].map(|index| counts[index].load(Ordering::Relaxed));
        assert_eq!(begun_and_done(), [12, 8], "{host:?}");

        handle.stop();
        scenario.run(JOB_TIME);
        assert_eq!(begun_and_done(), [12, 12], "{host:?}");
        assert!(matches!(*result.lock(), Some(Ok(()))), "{host:?}");
    }
}

/// REC-82, REC-103
#[test]
fn a_loop_under_a_direct_guard_stops_with_its_node() {
    let scenario = Scenario::of(builder(7));
    let leader =
        scenario.wait(scenario.store(&scenario.leader).election("e").campaign("")).unwrap();
    let result = scenario.start(leader.store().queue("q").work(async |_| Ok::<_, Error>(())));
    let backend = scenario.cluster.backend(&scenario.leader).unwrap();
    scenario.start(stop_guards(&backend, SECOND * 5));
    assert!(matches!(*result.lock(), Some(Ok(()))));
}

/// REC-104: The first hold is waiting for its lock when the stop begins.
#[test]
fn stopping_work_can_use_locks_for_its_last_writes() {
    for (outer, host) in OUTERS.into_iter().zip(HOSTS.into_iter().cycle()) {
        let scenario = Scenario::of(builder(7));
        let store = host.store(&scenario);
        let busy = scenario.wait(store.lock("l").acquire()).unwrap();
        let work = async |store: Store| {
            for key in ["last/waited", "last/held"] {
                let hold = store.lock("l").hold(async move |guard| {
                    guard.store().put(key, "").await?;
                    Ok::<_, Error>(guard.is_stopping())
                });
                assert_eq!(hold.await?, Some(true));
            }
            let guard = store.lock("l").acquire().await?;
            guard.release().then(store.put("last/acquired", "")).await.map(drop)
        };
        let stop = scenario.cluster.clock().sleep(SECOND);
        let result = scenario.start(run_outer(outer, store.clone(), stop, work));
        scenario.run(SECOND * 2);
        drop(busy);
        scenario.run(SECOND);

        assert!(matches!(*result.lock(), Some(Ok(()))), "{outer:?}");
        let written = scenario.wait(store.range(quorate::KeyRange::prefix("last/"))).unwrap();
        assert_eq!(written.count, 3, "{outer:?}");
    }
}

/// REC-104: A result of `None` would let the outer work take its task for done.
#[test]
fn the_hold_of_stopping_work_returns_its_failure_or_its_loss() {
    for kind in [ErrorKind::Conflict, ErrorKind::Lost] {
        let scenario = Scenario::of(builder(7));
        let store = Host::Follower.store(&scenario);
        let lead = store.election("e").lead("", async move |leader| {
            leader.stopping().await;
            let hold = leader.store().lock("l").hold(async |guard| {
                if kind == ErrorKind::Lost {
                    leader.store().delete(guard.key().clone()).await?;
                    pending::<()>().await;
                }
                Err::<(), _>(Error::new(kind, "an error of the work"))
            });
            let handle = hold.handle();
            let error = hold.on_failure(OnFailure::Retry).await.unwrap_err();
            assert_eq!(handle.status().gains, 1);
            Err(error)
        });
        let stop = scenario.cluster.clock().sleep(SECOND);
        let error = scenario.wait(lead.on_failure(OnFailure::End).until(stop)).unwrap_err();
        assert_eq!(error.kind(), kind);
    }
}

/// REC-74, REC-103: The outer work returns `Ok` only because its worker has stopped.
#[test]
fn a_leader_runs_again_if_only_its_worker_has_seen_the_warning() {
    let scenario = Scenario::of(builder(7));
    let ttl = SECOND * 80;
    let lead = Host::Follower.store(&scenario).election("e").lead("", async move |leader| {
        leader.store().queue("q").work(async |_| Ok::<_, Error>(())).ttl(ttl * 10).await
    });
    let handle = lead.handle();
    scenario.start(lead.ttl(ttl));
    scenario.run(SECOND);
    Host::Follower.cut_off(&scenario);
    scenario.run(ttl - ttl / 8);
    scenario.cluster.heal();
    scenario.run(ttl / 8 - SECOND * 2);
    let status = handle.status();
    assert_eq!((status.gains, status.is_held, status.errors), (2, true, 0));
}

/// REC-74: Neither work looks at the warning, which a late renewal then makes needless.
#[test]
fn an_inner_hold_that_finishes_does_not_repeat_the_outer_work() {
    let scenario = Scenario::of(builder(7));
    let ttl = SECOND * 80;
    let cluster = scenario.cluster.clone();
    let hold = Host::Follower.store(&scenario).lock("outer").hold(async move |guard| {
        cluster.clock().sleep(ttl - SECOND * 4).await;
        guard.store().lock("inner").hold(async |_| Ok::<_, Error>(())).await
    });
    let handle = hold.handle();
    let result = scenario.start(hold.ttl(ttl));
    scenario.run(SECOND);
    Host::Follower.cut_off(&scenario);
    scenario.run(ttl - ttl / 8);
    scenario.cluster.heal();
    scenario.run(ttl / 8);
    assert!(matches!(*result.lock(), Some(Ok(Some(Some(()))))));
    assert_eq!(handle.status().gains, 1);
}

/// The compiler limits the depth of a future when it checks `Send`.
#[test]
fn a_spawned_task_can_have_three_levels_of_loops() {
    let scenario = Scenario::of(builder(7));
    let store = Host::Follower.store(&scenario);
    scenario.wait(store.queue("q").enqueue("")).unwrap();
    let reader = store.clone();
    scenario.cluster.spawn(async move {
        let lead = store.election("e").lead("", async |leader| {
            let worker = leader.store().queue("q").work(async |job| {
                job.store().lock("l").hold(async |guard| guard.store().put("k", "").await).await?;
                Ok::<_, Error>(())
            });
            worker.await
        });
        lead.await.unwrap();
    });
    scenario.run(SECOND);
    assert!(scenario.wait(reader.get("k")).unwrap().kv.is_some());
}
