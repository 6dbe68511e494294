//! Tests of the service on a local cluster. They call the handlers directly.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use futures_util::FutureExt;
use quorate::{ErrorKind, LocalCluster, Op};
use serde_json::json;

use crate::api::{self, Page, PageQuery};
use crate::migration::add_priorities;
use crate::scheduler::{Scheduler, TaskState, Worker};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn add_task(scheduler: &Scheduler, id: &str, worker: &str) -> anyhow::Result<()> {
    let task = serde_json::from_value(json!({"id": id, "command": "backup", "worker": worker}))?;
    assert_eq!(api::add_task(State(scheduler.clone()), Json(task)).await, Ok(()));
    Ok(())
}

async fn add_worker(scheduler: &Scheduler, name: &str) {
    let worker = Json(Worker { name: name.into(), address: "10.0.0.7:9000".into() });
    assert_eq!(api::add_worker(State(scheduler.clone()), worker).await, Ok(()));
}

fn ids(Json(page): Json<Page>) -> Vec<String> {
    page.tasks.into_iter().map(|task| task.id).collect()
}

/// Waits until `is_met` returns true, and checks that after each change of a task.
async fn wait_until(
    scheduler: &Scheduler,
    is_met: impl Fn() -> quorate::Result<bool>,
) -> anyhow::Result<()> {
    let mut seen = scheduler.tasks.revision()?;
    while !is_met()? {
        seen = scheduler.tasks.changed(seen).timeout(TIMEOUT).await?;
    }
    Ok(())
}

/// Writes tasks as version 1 does, in few commits.
async fn add_old_tasks(scheduler: &Scheduler, count: usize) -> anyhow::Result<()> {
    for ids in Vec::from_iter(0..count).chunks(100) {
        let puts = ids.iter().map(|id| {
            Op::put(
                format!("{id:04}"),
                json!({"id": id.to_string(), "command": "urgent"}).to_string(),
            )
        });
        scheduler.tasks.store().store().txn().then(Vec::from_iter(puts)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn tasks_follow_the_workers_that_join_and_leave() -> anyhow::Result<()> {
    let cluster = LocalCluster::open(3).await?;
    let leading = Scheduler::open(&cluster.store(0)?).await?;
    let other = Scheduler::open(&cluster.store(1)?).await?;
    let election = cluster.store(0)?.election("scheduler");
    let lead = election.lead("", async |leader| leading.assign(leader.store()).await);

    let requests = async {
        other.tasks.store().store().put("broken", "not a task").await?;
        other.workers.store().store().put("broken", "not a worker").await?;
        for (id, worker) in [("1", "ada"), ("2", ""), ("3", "broken")] {
            add_task(&other, id, worker).await?;
        }
        add_worker(&other, "ada").await;
        wait_until(&other, || Ok(other.by_state.count(&TaskState::Assigned)? == 3)).await?;
        assert_eq!(api::finish_task(State(other.clone()), Path("1".into())).await, Ok(()));
        let missing = api::finish_task(State(other.clone()), Path("9".into())).await;
        assert_eq!(missing, Err(StatusCode::NOT_FOUND));

        assert_eq!(api::remove_worker(State(other.clone()), Path("ada".into())).await, Ok(()));
        wait_until(&other, || Ok(other.by_state.count(&TaskState::Pending)? == 2)).await?;
        add_worker(&other, "grace").await;
        wait_until(&other, || Ok(other.by_worker.count("grace")? == 2)).await?;

        let done = api::tasks_in_state(State(leading.clone()), Path(TaskState::Done)).await;
        assert_eq!(done.map(ids), Ok(vec!["1".into()]));
        let moved = api::tasks_of_worker(State(leading.clone()), Path("grace".into())).await;
        assert_eq!(moved.map(ids), Ok(vec!["2".into(), "3".into()]));
        Ok(())
    };
    tokio::select! {
        ended = lead => anyhow::bail!("the leader has ended: {ended:?}"),
        result = requests => result,
    }
}

#[tokio::test]
async fn a_task_of_the_next_version_is_an_alarm_and_stops_no_other() -> anyhow::Result<()> {
    let cluster = LocalCluster::open(1).await?;
    let store = cluster.store(0)?;
    let newer = json!({"id": "1", "command": "backup", "state": "paused", "worker": "ada"});
    store.put("tasks/1", newer.to_string()).await?;
    let scheduler = Scheduler::open(&store).await?;

    let requests = async {
        add_worker(&scheduler, "ada").await;
        add_task(&scheduler, "2", "").await?;
        wait_until(&scheduler, || Ok(scheduler.by_state.count(&TaskState::Assigned)? == 1)).await?;
        let listed = api::tasks_of_worker(State(scheduler.clone()), Path("ada".into())).await;
        assert_eq!(listed.map(ids), Ok(vec!["2".into()]));
        anyhow::Ok(())
    };
    tokio::select! {
        ended = scheduler.assign(&store) => anyhow::bail!("the controller has ended: {ended:?}"),
        result = requests => result?,
    }
    assert_eq!(store.get("tasks/1").await?.kv.map(|kv| kv.version()), Some(1));
    let mut alarms = cluster.node(0)?.alarms();
    alarms.retain(|alarm| alarm.kind.name() == "undecodable_record");
    assert!(matches!(&alarms[..], [alarm] if alarm.problem.contains("tasks/1")), "{alarms:?}");
    Ok(())
}

#[tokio::test]
async fn a_listing_has_each_task_although_its_pages_come_from_all_replicas() -> anyhow::Result<()> {
    let cluster = LocalCluster::open(3).await?;
    let mut replicas = Vec::new();
    for member in 0..3 {
        replicas.push(Scheduler::open(&cluster.store(member)?).await?);
    }
    add_old_tasks(&replicas[0], 1_200).await?;

    let mut ids = BTreeSet::new();
    let mut cursors = vec![None];
    for (replica, page) in replicas.iter().zip(0..) {
        let query = Query(PageQuery { cursor: cursors[page].clone() });
        let Ok(Json(listing)) = api::list_tasks(State(replica.clone()), query).await else {
            anyhow::bail!("page {page} has failed");
        };
        ids.extend(listing.tasks.into_iter().map(|task| task.id));
        cursors.push(listing.next);
        replica.tasks.store().delete(format!("119{page}")).await?;
    }
    assert_eq!((ids.len(), &cursors[3]), (1_200, &None));

    let store = cluster.store(0)?;
    store.compact(store.put("other", "").await?.header.revision).await?;
    let query = Query(PageQuery { cursor: cursors[1].clone() });
    let expired = api::list_tasks(State(replicas[0].clone()), query).await;
    assert_eq!(expired.err(), Some(StatusCode::GONE));
    Ok(())
}

#[tokio::test]
async fn the_migration_waits_for_version_2_resumes_and_runs_once() -> anyhow::Result<()> {
    let cluster = LocalCluster::open_with(3, |config| config.application_version("2.0.0")).await?;
    let restart_as = async |version| {
        cluster.stop(2).await?;
        cluster.start_with(2, cluster.config(2).application_version(version)).await?;
        cluster.store(2)?.put("started", version).await.map(drop)
    };
    let store = cluster.store(0)?;
    let scheduler = Scheduler::open(&store).await?;
    let unmigrated = scheduler.tasks.index(|task| [task.priority]).await?.skip_undecodable();
    add_old_tasks(&scheduler, 1_000).await?;
    scheduler.tasks.store().store().put("0050-broken", "not a task").await?;

    // A run advances only when it is polled. Each run loses its lock one step later than the
    // previous one, until a run has migrated some tasks.
    let mut left = 1_000;
    for steps in 1..100 {
        let guard = store.lock("migration").acquire().await?;
        let mut run = pin!(add_priorities(&guard, &scheduler));
        for _ in 0..steps {
            if let Some(ended) = run.as_mut().now_or_never() {
                anyhow::bail!("the migration has ended: {ended:?}");
            }
            scheduler.tasks.catch_up().await?;
        }
        // The run continues while the delete is on its way. It notices the loss in a call, or
        // between two chunks.
        let (deleted, ended) = tokio::join!(biased; store.delete(guard.key()), run);
        match ended.expect_err("the lock is lost").downcast::<quorate::Error>() {
            Ok(error) => assert_eq!(error.kind(), ErrorKind::Lost),
            Err(error) => assert_eq!(error.to_string(), "another replica continues the migration"),
        }
        let lost_at = deleted?.header.revision;
        let migrated = unmigrated.get(&Some(9))?;
        assert!(migrated.iter().all(|task| task.kv.mod_revision() < lost_at), "the lock fences");
        left = unmigrated.count(&None)?;
        if left < 1_000 {
            break;
        }
    }
    assert!((1..1_000).contains(&left), "{left} tasks are left");

    restart_as("1.0.0").await?;
    let guard = store.lock("migration").acquire().await?;
    let upgrade = async {
        let gate = store.wait_for_version("2.0.0").timeout(Duration::from_millis(300)).await;
        assert_eq!(gate.map_err(|error| error.kind()), Err(ErrorKind::Timeout));
        assert_eq!(unmigrated.count(&None)?, left);
        anyhow::Ok(restart_as("2.0.0").await?)
    };
    tokio::try_join!(add_priorities(&guard, &scheduler), upgrade)?;
    let migrated = unmigrated.get(&Some(9))?;
    assert_eq!(migrated.len(), 1_000);
    assert!(migrated.iter().all(|task| task.kv.version() == 2), "each task is written once");

    add_old_tasks(&scheduler, 1).await?;
    add_priorities(&guard, &scheduler).await?;
    assert_eq!(unmigrated.count(&None)?, 1, "a finished migration does not run again");
    Ok(())
}
