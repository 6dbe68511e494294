//! Programs as an application writes them: with its own errors, `select!` and spawned tasks.

use std::error::Error as StdError;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context;
use quorate::role::OnFailure;
use quorate::schedule::Schedule;
use quorate::{Compare, ErrorKind, Op};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::cluster::{ClusterChecks, TIMEOUT, value};
use super::jobs::take;
use super::via::{Via, test_both};

test_both! {
    async:
    the_scheduler_of_the_readme_stores_each_result_once,
    lead_returns_the_error_type_of_its_work,
    hold_returns_an_error_of_the_store,
    an_error_of_the_store_ends_a_leader_in_every_type,
    lead_is_a_temporary_in_select_and_changes_state_behind_a_mutex,
    lead_runs_in_a_spawned_task,
    transact_returns_the_error_type_of_its_function,
    a_scheduler_enqueues_only_while_it_leads,
    a_function_commits_only_while_its_lock_is_held,
    a_session_ends_with_its_last_clone_or_when_one_is_closed,
    a_value_is_available_as_text,
    a_loop_iterates_over_a_range,
}

const TTL: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error("the store failed")]
    Store(#[from] quorate::Error),
    #[error("invalid JSON")]
    Json(#[from] serde_json::Error),
}

/// The program of the README, with the interval and the time limit as parameters.
async fn run_reports(
    store: quorate::Store,
    every: Duration,
    limit: Duration,
) -> anyhow::Result<()> {
    let jobs = store.queue("reports");
    let schedules = store.schedules().run([Schedule::every("sales", every, jobs.enqueue("sales"))]);
    let worker = jobs.work(async |job| {
        job.ack().then(store.put("last-report", job.id())).await?;
        anyhow::Ok(())
    });
    tokio::try_join!(schedules, worker.concurrency(8).time_limit(limit))?;
    Ok(())
}

async fn the_scheduler_of_the_readme_stores_each_result_once(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let mut results = stores[0].watch("last-report").start()?;
    let mut ids = Vec::new();
    let start = |store| tokio::spawn(run_reports(store, Duration::from_millis(50), TIMEOUT));
    // The replicas end one after the other, and the remaining ones continue.
    for replica in stores.into_iter().map(start).collect::<Vec<_>>() {
        for _ in 0..3 {
            let batch = tokio::time::timeout(TIMEOUT, results.next()).await?.unwrap()?;
            ids.extend(batch.events().iter().map(|event| event.kv().value().to_vec()));
        }
        replica.abort();
        assert!(replica.await.unwrap_err().is_cancelled());
    }
    assert!(ids.is_sorted_by(|earlier, later| earlier < later), "{ids:?}");
    Ok(())
}

/// REC-92
async fn lead_returns_the_error_type_of_its_work(via: Via) {
    let (cluster, store) = via.open_single();
    let election = store.election("e");
    let missing = cluster.dir(0).join("missing");
    let read = election.lead("a", async |lead| {
        lead.store().txn().then(Op::put("k", fs::read(&missing)?)).await?;
        anyhow::Ok(())
    });
    let error = read.on_failure(OnFailure::End).await.unwrap_err();
    assert_eq!(error.downcast_ref::<io::Error>().unwrap().kind(), io::ErrorKind::NotFound);

    let parse = election.lead("a", async |_| Ok(serde_json::from_str::<()>("{")?));
    assert!(matches!(parse.on_failure(OnFailure::End).await, Err(AppError::Json(_))));
    let nameless = store.election("").lead("a", async |_| Ok(()));
    assert!(matches!(nameless.await, Err(AppError::Store(error)) if error.is_invalid()));
    assert_eq!(election.leader().await.unwrap(), None);
}

/// REC-92
async fn hold_returns_an_error_of_the_store(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.put("n", "x").await?;
    let hold =
        store.lock("m").hold(async |guard| guard.store().typed::<u64>().get("n").await.map(drop));
    let error = tokio::time::timeout(TIMEOUT, hold).await?.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Undecodable);
    Ok(())
}

/// REC-92
async fn an_error_of_the_store_ends_a_leader_in_every_type(via: Via) {
    let (_cluster, store) = via.open_single();
    let election = store.election("e");
    let time_out = || Err::<(), _>(quorate::Error::new(ErrorKind::Timeout, "too slow"));

    let with_context = election.lead("a", async |_| time_out().context("cannot read"));
    let error = with_context.on_failure(OnFailure::End).await.unwrap_err();
    assert_eq!(format!("{error:#}"), "cannot read: too slow");

    let with_enum = election.lead("a", async |_| Ok(time_out()?));
    assert!(matches!(with_enum.on_failure(OnFailure::End).await, Err(AppError::Store(_))));

    let boxed = election.lead("a", async |_| Ok::<_, Box<dyn StdError>>(time_out()?));
    assert!(boxed.on_failure(OnFailure::End).await.unwrap_err().is::<quorate::Error>());
}

async fn lead_is_a_temporary_in_select_and_changes_state_behind_a_mutex(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let (sender, numbers) = mpsc::channel(3);
    for text in ["1", "2", "3"] {
        sender.send(text).await?;
    }
    let state = Mutex::new((numbers, Vec::new()));
    tokio::select! {
        ended = store.election("e").lead("a", async |lead| {
            let (numbers, seen) = &mut *state.lock().await;
            while let Some(text) = numbers.recv().await {
                seen.push(serde_json::from_str::<u8>(text)?);
                lead.store().txn().then(store.queue("seen").enqueue(text)).await?;
            }
            anyhow::Ok(())
        }) => panic!("the channel is open, but the work has ended with {ended:?}"),
        result = async {
            while take(&store.queue("seen")).await? != b"3" {}
            anyhow::Ok(())
        } => result?,
    }
    assert_eq!(state.into_inner().1, [1, 2, 3]);
    // The dropped leader resigns long before its session would expire.
    let session = store.session(TTL).await?;
    drop(store.election("e").campaign("b").session(&session).timeout(TTL / 2).await?);
    Ok(())
}

struct LeadingService {
    store: quorate::Store,
    name: String,
}

impl LeadingService {
    async fn run(&self, stop: oneshot::Receiver<()>) -> anyhow::Result<()> {
        let election = self.store.election("e");
        election.lead(&self.name, async |lead| self.write(&lead, "borrowed").await).await?;
        election.lead(&self.name, async move |lead| self.write(&lead, "moved").await).await?;
        let hold = self.store.lock("l").hold(async |guard| {
            self.write(&guard, "held").await?;
            guard.stopping().await;
            self.write(&guard, "stopped").await
        });
        hold.grace(TTL).until(stop).await?;
        Ok(())
    }

    async fn write(&self, guard: &quorate::lock::LockGuard, key: &str) -> anyhow::Result<()> {
        guard.store().put(key, &self.name).await?;
        Ok(())
    }
}

/// REC-44, REC-60
async fn lead_runs_in_a_spawned_task(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let key = "owned".to_owned();
    let lead =
        store.election("e").lead("a", async move |lead| lead.store().put(&key, "").await.map(drop));
    tokio::spawn(lead).await??;

    let mut held = store.watch("held").start()?;
    let (stop, stopped) = oneshot::channel();
    let service = LeadingService { store: store.clone(), name: "a".to_owned() };
    let running = tokio::spawn(async move { service.run(stopped).await });
    held.next().await;
    drop(stop);
    running.await??;
    let kvs = store.range(..).include_reserved().await?.kvs;
    let keys: Vec<_> = kvs.iter().map(|kv| kv.key().escape_ascii().to_string()).collect();
    assert_eq!(keys, ["borrowed", "held", "moved", "owned", "stopped"]);
    assert!(store.leases().await?.leases.is_empty());
    Ok(())
}

/// REC-33
async fn transact_returns_the_error_type_of_its_function(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let add = |key: &'static str| {
        store.transact(async move |tx| -> Result<u32, AppError> {
            tx.put("touched", key)?;
            let number: u32 = serde_json::from_slice(&tx.get(key).await?.unwrap_or_default())?;
            tx.put(key, (number + 1).to_string())?;
            Ok(number + 1)
        })
    };
    store.put("n", "41").await?;
    assert_eq!(tokio::spawn(add("n")).await??.value, 42);
    assert!(matches!(add("missing").await, Err(AppError::Json(_))));
    assert!(matches!(add("").await, Err(AppError::Store(error)) if error.is_invalid()));
    assert_eq!(value(&store, "touched").unwrap(), b"n");
    Ok(())
}

/// JOB-1
async fn a_scheduler_enqueues_only_while_it_leads(via: Via) -> anyhow::Result<()> {
    let (cluster, stores) = via.open(3);
    let store = stores[0].clone();
    let queue = stores[0].queue("jobs");
    let session = store.session(TTL).await?;
    let leadership = store.election("e").campaign("a").session(&session).await?;
    assert!(queue.counts().await?.is_empty());

    leadership.store().txn().then(queue.enqueue("a")).await?;
    let batch = ["b", "c", "d"].map(|job| queue.enqueue(job));
    leadership.store().txn().then(batch).then(Op::put("last-run", "1")).await?;
    let skipped =
        leadership.store().txn().when(Compare::absent("last-run")).then(queue.enqueue("x"));
    assert!(!skipped.await?.succeeded());
    leadership.store().transact(async |tx| tx.enqueue(queue.enqueue("e"))).await?;

    // Another member deposes the leader, whose own member may not know that yet.
    stores[1].delete(leadership.key().clone()).await?;
    assert_eq!(
        leadership.store().txn().then(queue.enqueue("x")).await.unwrap_err().kind(),
        ErrorKind::Lost
    );
    let late = leadership.store().transact(async |tx| tx.enqueue(queue.enqueue("x")));
    assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Lost);
    let foreign = stores[1].txn().then(queue.enqueue("x"));
    assert!(foreign.await.unwrap_err().is_invalid());

    let elsewhere = stores[2].queue("jobs");
    assert_eq!(elsewhere.counts().await?.len(), 5);
    for job in ["a", "b", "c", "d", "e"] {
        assert_eq!(take(&elsewhere).await?, job.as_bytes());
    }
    cluster.assert_equal_hashes();
    Ok(())
}

/// REC-14
async fn a_function_commits_only_while_its_lock_is_held(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TTL).await?;
    let guard = store.lock("stock").acquire().session(&session).await?;
    let sold = guard.store().transact(async |tx| {
        if tx.get("shoes").await?.is_none() {
            store.put("shoes", "41").await?;
        }
        tx.put("shoes", "40")
    });
    assert_eq!(sold.await?.attempts, 2, "a conflict is not a loss");
    let late = guard.store().transact(async |tx| {
        store.delete(guard.key().clone()).await?;
        tx.put("shoes", "39")
    });
    assert_eq!(late.await.unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(value(&store, "shoes").unwrap(), b"40");
    Ok(())
}

/// REC-3
async fn a_session_ends_with_its_last_clone_or_when_one_is_closed(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TTL).await?;
    let lock = store.lock("l");
    let clone = session.clone();
    let guard = tokio::spawn(async move { lock.acquire().session(&clone).await }).await??;
    let last = session.clone();
    drop(session);
    assert!(guard.release().await? && !last.is_lost());
    let ended = last.lost();
    drop(last);
    ended.await;

    let session = store.session(TTL).await?;
    session.clone().close().await?;
    assert!(session.is_lost() && store.leases().await?.leases.is_empty());
    Ok(())
}

async fn a_value_is_available_as_text(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.txn().then((Op::put("port", "80"), Op::put("raw", vec![0xff]))).await?;
    let kvs = store.range(..).await?.kvs;
    assert_eq!(kvs[0].value_str()?.parse::<u16>()?, 80);
    let error = kvs[1].value_str().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Undecodable, "{error}");
    assert!(error.to_string().contains("\"raw\""), "{error}");
    Ok(())
}

async fn a_loop_iterates_over_a_range(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.txn().then([Op::put("a", "1"), Op::put("b", "2")]).await?;
    let mut seen = Vec::new();
    for kv in store.range(..).await? {
        seen.push(kv.value_str()?.parse()?);
    }
    for kv in store.typed::<u8>().range(..).await? {
        seen.push(kv?.value);
    }
    assert_eq!(seen, [1, 2, 1, 2]);
    Ok(())
}
