//! Tests of [`Queue::work`].

use std::cell::{Cell, RefCell};
use std::future::{Future, pending};

use super::*;
use crate::error::ErrorKind;

/// Polls a worker until it has nothing left to do. Returns its result if it has ended.
fn run<F: Future + Unpin>(node: &FakeNode, worker: &mut F) -> Option<F::Output> {
    (0..20).find_map(|_| notify_and_poll(node, worker))
}

/// JOB-8
#[test]
fn the_result_of_the_work_ends_the_claim() {
    let (node, queue, _session) = open_queue();
    let ids = ["ok", "error", "panic", "own ack", "reject", "postpone"];
    for id in ids {
        enqueue(&queue, id);
    }
    let has_continued = Cell::new(false);
    let worker = queue.work(async |job| {
        match job.id() {
            "error" => return Err(anyhow::anyhow!("no route").context("cannot send")),
            "panic" => std::panic::resume_unwind(Box::new("out of paper")),
            "own ack" => {
                job.ack().then(Op::put("result", "1")).await?;
                crate::api::call::yield_now().await;
                has_continued.set(true);
            }
            "reject" => job.reject("never").await?,
            "postpone" => job.postpone(SECOND).await?,
            _ => {}
        }
        Ok(())
    });
    assert!(run(&node, &mut worker.ttl(LONG_TTL)).is_none() && has_continued.get());
    let done = JobState::Done;
    let delayed = JobState::Delayed;
    let expected =
        [(done, 0), (delayed, 1), (delayed, 1), (done, 0), (JobState::Dead, 1), (delayed, 0)];
    assert_eq!(ids.map(|id| state(&queue, id)), expected);
    let reasons = ["error", "panic"].map(|id| info(&queue, id).last_error.unwrap());
    assert_eq!(reasons, ["cannot send: no route", "panicked: out of paper"]);
}

/// JOB-22
#[test]
fn a_worker_that_cannot_register_works_and_registers_later() {
    let (node, queue, _session) = open_queue();
    enqueue(&queue, "a");
    let prefix = crate::state_machine::queue::JobPart::Worker.prefix(&queue.directory().unwrap());
    let workers = || queue.store().range(crate::KeyRange::prefix(&prefix)).wait().unwrap().count;
    node.set_quota(1);
    let mut worker = queue.work(async |_| anyhow::Ok(())).ttl(LONG_TTL);
    assert!(run(&node, &mut worker).is_none());
    assert_eq!((state(&queue, "a").0, workers()), (JobState::Done, 0));
    node.set_quota(1 << 20);
    node.tick(6 * SECOND);
    assert!(run(&node, &mut worker).is_none());
    assert_eq!(workers(), 1);
}

/// JOB-8: the prefetch of `RabbitMQ` let a bad job use up the attempts of those fetched with it.
#[test]
fn a_worker_claims_only_what_it_starts_and_drops_work_after_its_time_limit() {
    let (node, queue, _session) = open_queue();
    for id in ["a", "b", "c"] {
        enqueue(&queue, id);
    }
    let running = Arc::new(());
    let worker = queue.work(async |job| {
        let _running = Arc::clone(&running);
        if job.id() == "b" {
            job.extend(10 * SECOND).await?;
        }
        pending::<Result<()>>().await
    });
    let mut worker = worker.ttl(LONG_TTL).concurrency(2).time_limit(SECOND).max_attempts(1);
    assert!(run(&node, &mut worker).is_none());
    assert_eq!((state(&queue, "c").0, Arc::strong_count(&running)), (JobState::Ready, 3));
    for dead in 1..=2 {
        node.tick(2 * SECOND);
        assert!(run(&node, &mut worker).is_none());
        assert_eq!(queue.counts().wait().unwrap().dead, dead);
    }
    assert_eq!((state(&queue, "b").0, Arc::strong_count(&running)), (JobState::Claimed, 2));
    assert_eq!(info(&queue, "a").last_error.unwrap(), "the time limit of the claim has passed");
}

/// JOB-8
#[test]
fn a_worker_survives_a_panic_in_work_that_it_drops() {
    struct PanicOnDrop;
    impl Drop for PanicOnDrop {
        fn drop(&mut self) {
            std::panic::resume_unwind(Box::new("a bug in a destructor"));
        }
    }
    let (node, queue, _session) = open_queue();
    for id in ["a", "b"] {
        enqueue(&queue, id);
    }
    let worker = queue.work(async |job| {
        if job.id() == "a" {
            let _guard = PanicOnDrop;
            pending::<()>().await;
        }
        Ok::<_, Box<dyn std::error::Error>>(())
    });
    let mut worker = worker.ttl(LONG_TTL).time_limit(SECOND).max_attempts(1);
    assert!(run(&node, &mut worker).is_none());
    node.tick(2 * SECOND);
    assert!(run(&node, &mut worker).is_none());
    assert_eq!(["a", "b"].map(|id| state(&queue, id).0), [JobState::Dead, JobState::Done]);
}

/// JOB-8
#[test]
fn a_graceful_stop_lets_jobs_finish_and_costs_no_attempt() {
    let (node, queue, _session) = open_queue();
    for id in ["polite", "slow", "unstarted"] {
        enqueue(&queue, id);
    }
    let kept = RefCell::new(None);
    let worker = queue.work(async |job| {
        if job.id() == "polite" {
            job.stopping().await;
            return anyhow::Ok(());
        }
        *kept.borrow_mut() = Some(job);
        pending().await
    });
    let mut worker = worker.ttl(LONG_TTL).concurrency(2).grace(SECOND);
    assert!(run(&node, &mut worker).is_none());
    worker.handle().stop();
    assert!(run(&node, &mut worker).is_none());
    assert_eq!(state(&queue, "polite"), (JobState::Done, 0));
    node.tick(SECOND);
    run(&node, &mut worker).unwrap().unwrap();
    assert!(kept.take().unwrap().is_lost(), "a job that the work has kept does not keep its claim");
    assert_eq!(["slow", "unstarted"].map(|id| state(&queue, id)), [(JobState::Ready, 0); 2]);
}

/// JOB-8
#[test]
fn failed_requests_are_repeated_and_end_no_other_job() {
    let (node, queue, _session) = open_queue();
    enqueue(&queue, "long");
    let runs = Cell::new(0);
    let worker = queue.work(async |job| {
        runs.set(runs.get() + 1);
        if job.id() == "long" {
            pending::<()>().await;
        }
        node.set_response(FakeResponse::Fail(ErrorKind::Timeout));
        anyhow::Ok(())
    });
    let mut worker = worker.ttl(LONG_TTL).concurrency(2);
    assert!(run(&node, &mut worker).is_none());
    enqueue(&queue, "short");
    assert!(run(&node, &mut worker).is_none());
    node.set_response(FakeResponse::Normal);
    node.clean_up();
    node.tick(SECOND);
    assert!(run(&node, &mut worker).is_none());
    let expected = [(JobState::Claimed, 0), (JobState::Done, 0)];
    assert_eq!((["long", "short"].map(|id| state(&queue, id)), runs.get()), (expected, 2));
}

/// JOB-8, JOB-24
#[test]
fn the_ack_and_the_next_claim_share_a_write() {
    let (node, queue, _session) = open_queue();
    for id in ["a", "b"] {
        enqueue(&queue, id);
    }
    let worker = queue.work(async |_| {
        node.set_mode(FakeMode::Hold);
        anyhow::Ok(())
    });
    let mut worker = worker.ttl(LONG_TTL);
    assert!(run(&node, &mut worker).is_none());
    let held = node.take_held();
    assert_eq!(held.iter().filter(|submission| submission.request.has_effect()).count(), 1);

    // The next job has not started, so dropping the worker releases it.
    node.hold(held);
    node.respond();
    node.set_mode(FakeMode::RespondAtOnce);
    assert_eq!(
        ["a", "b"].map(|id| state(&queue, id)),
        [(JobState::Done, 0), (JobState::Claimed, 0)]
    );
    drop(worker);
    assert_eq!(state(&queue, "b"), (JobState::Ready, 0));
}

/// JOB-10
#[test]
fn a_job_that_cannot_be_decoded_fails_and_holds_up_no_other() {
    let (node, bytes, _session) = open_queue();
    for id in ["error", "panic", "good"] {
        enqueue(&bytes, id);
    }
    let decode = |value: &[u8]| match value {
        b"error" => Err(Error::new(ErrorKind::Undecodable, "é".repeat(100))),
        b"panic" => std::panic::resume_unwind(Box::new(7)),
        other => Ok(other.into()),
    };
    let worker = bytes.with_decoder(decode).work(async |_| anyhow::Ok(()));
    assert!(run(&node, &mut worker.ttl(LONG_TTL)).is_none());
    let expected = [(JobState::Delayed, 1), (JobState::Delayed, 1), (JobState::Done, 0)];
    assert_eq!(["error", "panic", "good"].map(|id| state(&bytes, id)), expected);
    assert_eq!(info(&bytes, "error").last_error.unwrap(), "é".repeat(64));
}

#[test]
fn a_worker_that_cannot_work_ends_with_the_reason() {
    let (_, queue, session) = open_queue();
    let work = |store: &Store| store.queue("q").work(async |_| anyhow::Ok(()));
    assert!(work(&queue.store).concurrency(0).wait().unwrap_err().is_invalid());
    let denied = queue.store.restricted(crate::Access::none());
    assert_eq!(work(&denied).wait().unwrap_err().kind(), ErrorKind::PermissionDenied);
    let guard = queue.store.lock("l").acquire().session(&session).wait().unwrap();
    let mut fenced = work(guard.store());
    assert!(poll_once(&mut fenced).is_none());
    drop(guard);
    assert_eq!(poll_once(&mut fenced).unwrap().unwrap_err().kind(), ErrorKind::Lost);
}

/// JOB-8
#[test]
fn an_ack_is_repeated_under_the_fence_and_the_conditions_of_its_worker() {
    for change in ["none", "fence", "condition"] {
        let (node, queue, session) = open_queue();
        enqueue(&queue, "a");
        let store = queue.store();
        let guard = store.lock("l").acquire().session(&session).wait().unwrap();
        let restricted = guard.store().restricted(crate::Access::all().only_while("frozen", None));
        let worker = restricted.queue("q").work(async |_| {
            node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
            anyhow::Ok(())
        });
        let mut worker = worker.ttl(LONG_TTL);
        run(&node, &mut worker);
        node.set_mode(FakeMode::RespondAtOnce);
        match change {
            "fence" => drop(guard),
            "condition" => store.attributes().put("frozen", "1").wait().unwrap(),
            _ => {}
        }
        node.clean_up();
        assert_eq!(state(&queue, "a").0 == JobState::Done, change == "none", "{change}");
    }
}
