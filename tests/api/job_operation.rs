//! What operators see of queues: the log of the leader, and the overview.

use quorate::{Access, Result};
use tracing::Level;

use super::cluster::{ClusterChecks, SOON, TIMEOUT, open};
use super::log_events;

/// JOB-23
#[test]
fn the_leader_logs_a_death_without_a_worker_and_not_again_after_a_restart() -> Result<()> {
    log_events::record();
    for members in [1, 3] {
        let cluster = open(members);
        let store = cluster.store_at(0);
        let session = store.session(TIMEOUT).wait()?;
        let queue = store.scoped("eu/").queue("mail");
        let deaths = || {
            let events = (0..members)
                .flat_map(|member| log_events::logged(&cluster.at(member), Level::WARN));
            Vec::from_iter(events.filter(|event| event.contains("a job is dead")))
        };
        queue.enqueue("").id("slow").wait()?;
        let _job = queue.claim().session(&session).time_limit(SOON).max_attempts(1).wait()?;
        cluster.wait_until("the event", || !deaths().is_empty());
        queue.enqueue("").id("hidden").wait()?;
        queue.claim().session(&session).wait()?.reject("never").wait()?;

        cluster.crash(0).wait()?;
        cluster.start(0).wait()?;
        cluster.wait_ready(TIMEOUT).wait()?;
        let [event] = &deaths()[..] else { panic!("{:?}", deaths()) };
        assert!(event.contains(r#"queue="eu/mail";job="slow";error="the time limit"#), "{event}");
    }
    Ok(())
}

/// JOB-22
#[test]
fn a_worker_without_jobs_is_shown_until_it_stops() -> Result<()> {
    let cluster = open(1);
    let client = cluster.client("billing", Access::all()).wait()?;
    let queues = || cluster.at(0).monitor().overview().wait().unwrap().queues;
    for (store, owner) in
        [(cluster.store_at(0), (Some("m0"), None)), (client, (None, Some("billing")))]
    {
        let queue = store.scoped("eu/").queue("mail");
        let worker = queue.work(async |_| anyhow::Ok(())).concurrency(3);
        let handle = worker.handle();
        let thread = std::thread::spawn(|| worker.wait());
        cluster.wait_until("the worker", || !queues().is_empty());
        queue.clear().wait()?;
        let shown = queues().remove(0);
        let worker = &shown.workers[0];
        assert_eq!((shown.worker_count, worker.concurrency), (1, 3));
        assert_eq!((worker.member.as_deref(), worker.client.as_deref()), owner);
        handle.stop();
        thread.join().unwrap()?;
        cluster.wait_until("the end of the worker", || queues().is_empty());
    }
    Ok(())
}

/// JOB-22
#[test]
fn a_job_that_has_failed_counts_as_retrying_until_it_ends() -> Result<()> {
    let cluster = open(1);
    let store = cluster.store_at(0);
    let session = store.session(TIMEOUT).wait()?;
    let queue = store.queue("mail");
    let claim = || queue.claim().session(&session).backoff(TIMEOUT * 9, TIMEOUT * 9).wait();
    let retrying = || cluster.at(0).monitor().overview().wait().unwrap().queues[0].retrying;
    queue.enqueue("").id("later").delay(TIMEOUT * 9).wait()?;
    for id in ["done", "dead"] {
        queue.enqueue("").id(id).wait()?;
        let first = claim()?;
        assert_eq!(retrying(), 0);
        first.fail("no route").wait()?;
        assert_eq!(retrying(), 1, "delayed");
        queue.retry(id).wait()?;
        assert_eq!(retrying(), 1, "ready");
        let second = claim()?;
        assert_eq!(retrying(), 1, "claimed");
        if id == "done" {
            second.ack().wait()?;
        } else {
            second.reject("no such user").wait()?;
        }
        assert_eq!(retrying(), 0, "{id}");
    }
    Ok(())
}

#[test]
fn the_oldest_ready_job_can_have_any_priority_and_id() -> Result<()> {
    let cluster = open(1);
    let queue = cluster.store_at(0).queue("mail");
    let jobs = [("d", 0), ("c", i16::MIN), ("b", i16::MAX), ("a", 0)];
    for (id, priority) in jobs {
        queue.enqueue("").id(id).priority(priority).wait()?;
    }
    for (id, _) in jobs {
        let shown = cluster.at(0).monitor().overview().wait()?.queues.remove(0);
        assert_eq!(shown.oldest.unwrap().0, id);
        queue.cancel(id).wait()?;
    }
    Ok(())
}
