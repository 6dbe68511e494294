//! Schedules on members and clients, with real workers.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use quorate::queue::Job;
use quorate::schedule::Schedule;
use quorate::{Access, ErrorKind, Result, Store};
use tokio::sync::oneshot;

use super::cluster::TIMEOUT;
use super::via::{Via, test_both};

test_both! {
    async:
    several_runners_enqueue_each_due_time_once,
    only_an_unfinished_job_holds_back_the_next_one,
    a_restricted_runner_in_a_scope_skips_what_it_may_not_enqueue,
    a_runner_ends_with_the_guard_of_its_store,
}

test_both! {
    a_blocking_runner_ends_with_its_store,
}

const TTL: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(50);

async fn next_job(store: &Store, queue: &str) -> Result<SystemTime> {
    let session = store.session(TTL).await?;
    let job = store.queue(queue).claim().session(&session).timeout(TIMEOUT).await?;
    job.ack().await?;
    Ok(job.due_time().unwrap())
}

/// SCH-1, SCH-2
async fn several_runners_enqueue_each_due_time_once(via: Via) -> Result<()> {
    let (_cluster, stores) = via.open(3);
    let mut stops = Vec::new();
    let mut runners = Vec::new();
    for store in &stores {
        let (stop, stopped) = oneshot::channel::<()>();
        let tick = Schedule::every("tick", INTERVAL, store.typed::<u8>().queue("q").enqueue(7));
        runners.push(tokio::spawn(store.schedules().run([tick]).until(stopped)));
        stops.push(stop);
    }
    let mut last = SystemTime::UNIX_EPOCH;
    for round in 0..9 {
        let due = next_job(&stores[0], "q").await?;
        let since_epoch = due.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        assert!(due > last && since_epoch.as_nanos().is_multiple_of(INTERVAL.as_nanos()));
        last = due;
        if round % 3 == 2 {
            stops.pop();
            runners.pop().unwrap().await.unwrap()?;
        }
    }
    Ok(())
}

/// SCH-5, SCH-7
async fn only_an_unfinished_job_holds_back_the_next_one(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let jobs = store.queue("q");
    let session = store.session(TTL).await?;
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
    let schedules = store.schedules().with_clock(move || now);
    let job = jobs.enqueue("v").priority(3);
    schedules.declare(Schedule::cron("a@1+2", "@yearly", job).zone("Asia/Tokyo")).await?;
    let trigger_and_claim = async || -> Result<Job> {
        let id = schedules.trigger("a@1+2").await?.unwrap();
        assert_eq!(schedules.trigger("a@1+2").await?, None, "the job is ready");
        let job = jobs.claim().session(&session).await?;
        assert_eq!((job.id(), job.priority(), job.due_time()), (&*id, 3, Some(now)));
        assert_eq!(schedules.trigger("a@1+2").await?, None, "the job is claimed");
        Ok(job)
    };
    let done = trigger_and_claim().await?;
    done.ack().await?;
    assert_eq!(jobs.info(done.id()).await?, None, "no id window keeps the clock running");
    trigger_and_claim().await?.reject("dead").await?;
    let delayed = trigger_and_claim().await?;
    delayed.postpone(TTL).await?;
    assert_eq!(schedules.trigger("a@1+2").await?, None, "the job is delayed");
    jobs.cancel(delayed.id()).await?;
    trigger_and_claim().await?.ack().await?;

    jobs.enqueue("by hand").id("a@1").await?;
    assert_eq!(jobs.claim().session(&session).await?.due_time(), None);
    Ok(())
}

/// SCH-10
async fn a_restricted_runner_in_a_scope_skips_what_it_may_not_enqueue(via: Via) -> Result<()> {
    let (_cluster, root) = via.open_single();
    let store = root.scoped("tenant/");
    let refused = store.restricted(Access::none()).schedules().run([]).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);

    let narrow = store.restricted(Access::none().schedules().queue("mine"));
    let every = |name| Schedule::every(name, INTERVAL, store.queue(name).enqueue("v"));
    store.schedules().declare(every("foreign")).await?;
    let runner = narrow.schedules().run([every("mine")]);
    runner
        .until(async {
            (next_job(&store, "mine").await.unwrap(), next_job(&store, "mine").await.unwrap())
        })
        .await?;
    assert!(store.queue("foreign").counts().await?.is_empty());

    root.delete(..).await?;
    assert_eq!(store.schedules().list().await?.len(), 2);
    assert_eq!(root.schedules().list().await?, []);
    Ok(())
}

async fn a_runner_ends_with_the_guard_of_its_store(via: Via) -> Result<()> {
    let (_cluster, store) = via.open_single();
    let session = store.session(TTL).await?;
    let guard = store.lock("l").acquire().session(&session).await?;
    let tick = Schedule::every("tick", INTERVAL, guard.store().queue("q").enqueue("v"));
    let runner = tokio::spawn(guard.store().schedules().run([tick]));
    next_job(&store, "q").await?;
    guard.release().await?;
    assert_eq!(runner.await.unwrap().unwrap_err().kind(), ErrorKind::Lost);
    Ok(())
}

/// SCH-11
fn a_blocking_runner_ends_with_its_store(via: Via) {
    let (cluster, store) = via.open_single();
    let day = Duration::from_secs(86_400);
    // The step is longer than the timeout, but short enough for the runner to trust it at once.
    let step = Duration::from_secs(55);
    let time = Arc::new(Mutex::new(SystemTime::UNIX_EPOCH + day - step));
    let clock = Arc::clone(&time);
    let schedules = store.schedules().with_clock(move || *clock.lock());
    schedules.declare(Schedule::every("a", day, store.queue("q").enqueue("v"))).wait().unwrap();
    let runner = std::thread::spawn(move || schedules.run([]).wait());
    *time.lock() += step;
    let session = store.session(TTL).wait().unwrap();
    let job = store.queue("q").claim().session(&session).timeout(TIMEOUT).wait().unwrap();
    assert_eq!(job.due_time(), Some(SystemTime::UNIX_EPOCH + day));
    via.stop(&cluster, &store);
    assert_eq!(runner.join().unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

/// SCH-7
#[test]
fn a_trigger_without_access_does_not_look_like_an_overlap() {
    let (_cluster, store) = Via::Node.open_single();
    let daily = Schedule::every("s", Duration::from_secs(86_400), store.queue("q").enqueue(""));
    store.schedules().declare(daily).wait().unwrap();
    let access = quorate::Access::all().only_while("role", Some("admin".into()));
    assert_eq!(
        store.restricted(access).schedules().trigger("s").wait().unwrap_err().kind(),
        ErrorKind::Conflict
    );
}
