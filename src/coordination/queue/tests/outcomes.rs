//! The outcomes of jobs.

use super::*;
use crate::api::EnqueueResponse;
use crate::error::ErrorKind;

const OUTCOME_TTL: Duration = Duration::from_secs(60);

/// Returns an enqueue of the job `a`, whose id is free as soon as the job is done.
fn request(queue: &Queue) -> Enqueue {
    queue.enqueue("").id("a").id_window(Duration::ZERO).keep_outcome(OUTCOME_TTL)
}

fn outcome(queue: &Queue, job: &EnqueueResponse) -> Option<Outcome> {
    queue.try_outcome(job).wait().unwrap()
}

/// JOB-19: in huey 3.5.6, a result that was read between two attempts stays an error.
#[test]
fn only_the_end_of_a_job_is_its_outcome() {
    let (node, queue, session) = open_queue();
    let job = request(&queue).wait().unwrap();
    let mut waiting = queue.outcome(&job);
    assert!(poll_once(&mut waiting).is_none());
    claim(&queue, &session).fail("first").wait().unwrap();
    node.tick(OUTCOME_TTL * 2);
    assert!(notify_and_poll(&node, &mut waiting).is_none());
    claim(&queue, &session).reject("last").wait().unwrap();
    let dead = notify_and_poll(&node, &mut waiting).unwrap().unwrap();
    assert_eq!(dead, Outcome::Dead { reason: "last".into() });

    queue.retry("a").wait().unwrap();
    node.tick(OUTCOME_TTL * 2);
    assert_eq!(outcome(&queue, &job), None);
    claim(&queue, &session).ack().wait().unwrap();
    assert_eq!(outcome(&queue, &job), Some(Outcome::Done { result: Bytes::new() }));
}

/// JOB-19: in bullmq 6.9.0, a late waiter receives the result of the next job with the id.
#[test]
fn an_outcome_belongs_to_one_enqueue_and_its_duplicates() {
    let (_, queue, session) = open_queue();
    let first = request(&queue).wait().unwrap();
    let job = claim(&queue, &session);
    let duplicate = queue.enqueue("").id("a").wait().unwrap();
    assert_eq!(duplicate.status, EnqueueStatus::Duplicate(JobState::Claimed));
    let acked = job.ack_with("1").then(request(&queue).id_window(SECOND)).wait().unwrap();
    claim(&queue, &session).ack_with("2").wait().unwrap();
    let late = request(&queue).wait().unwrap();
    assert_eq!(late.status, EnqueueStatus::Duplicate(JobState::Done));

    let second = acked.enqueue(0).unwrap();
    for (job, result) in [(&first, "1"), (&duplicate, "1"), (second, "2"), (&late, "2")] {
        let receipt = Receipt::new(Receipt::from(job).to_string());
        assert_eq!(queue.outcome(receipt).wait().unwrap(), Outcome::Done { result: result.into() });
    }
}

/// JOB-19: a job that is cancelled while it runs ends as finished in RQ 3.1.0, and as failed in
/// procrastinate 3.10.0.
#[test]
fn a_cancelled_job_stays_cancelled_whatever_its_worker_reports() {
    let (_, queue, session) = open_queue();
    let enqueued = request(&queue).wait().unwrap();
    let job = claim(&queue, &session);
    queue.cancel("a").wait().unwrap();
    assert_eq!(job.ack_with("late").wait().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(job.fail("late").wait().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(outcome(&queue, &enqueued), Some(Outcome::Cancelled));
}

/// JOB-5, JOB-19: in arq 0.28.0, aborting a deferred job can start it, and a late abort ends the
/// next job with the id.
#[test]
fn a_cancellation_starts_no_job_and_ends_no_later_one() {
    let (node, queue, session) = open_queue();
    let delayed = request(&queue).delay(SECOND).wait().unwrap();
    assert!(queue.cancel("a").wait().unwrap() && !queue.cancel("a").wait().unwrap());
    node.tick(SECOND * 2);
    assert!(queue.try_claim().session(&session).wait().unwrap().is_none());
    let next = request(&queue).wait().unwrap();
    claim(&queue, &session).ack().wait().unwrap();
    assert_eq!(outcome(&queue, &delayed), Some(Outcome::Cancelled));
    assert_eq!(outcome(&queue, &next), Some(Outcome::Done { result: Bytes::new() }));
}

/// JOB-19
#[test]
fn no_call_waits_for_an_outcome_that_cannot_come() {
    let (node, queue, session) = open_queue();
    let is_missing =
        |job| queue.outcome(job).wait().is_err_and(|error| error.kind() == ErrorKind::KeyNotFound);
    let expired = request(&queue).wait().unwrap();
    claim(&queue, &session).ack_with("result").wait().unwrap();
    let not_kept = queue.enqueue("").id("a").id_window(Duration::ZERO).wait().unwrap();
    let duplicate = request(&queue).wait().unwrap();
    assert!(is_missing(&not_kept) && is_missing(&duplicate));
    claim(&queue, &session).ack_with("discarded").wait().unwrap();
    node.tick(OUTCOME_TTL);
    assert!(!is_missing(&expired));
    node.tick(SECOND);
    assert!(is_missing(&expired));
    assert_eq!(all_keys(&queue.store), [""; 0]);

    let mut waiting = queue.outcome(&request(&queue).wait().unwrap());
    assert!(poll_once(&mut waiting).is_none());
    queue.clear().wait().unwrap();
    assert_eq!(
        notify_and_poll(&node, &mut waiting).unwrap().unwrap_err().kind(),
        ErrorKind::KeyNotFound
    );
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-19, SEL-40
#[test]
fn outcomes_can_be_deleted_without_the_jobs() {
    let (node, queue, session) = open_queue();
    let enqueue = || queue.enqueue("").keep_outcome(OUTCOME_TTL).wait().unwrap();
    let jobs = Vec::from_iter((0..600).map(|_| enqueue()));
    let (ended, waiting) = jobs.split_at(599);
    for _ in ended {
        claim(&queue, &session).ack_with("result").wait().unwrap();
    }
    let (result, rounds) = run_in_rounds(&node, &mut queue.clear_outcomes());
    result.unwrap().unwrap();
    // The requests of this node have room for only one receipt. Each write is repeated once.
    assert_eq!(rounds, [1, 128, 128, 128, 128, 128, 128, 128, 128, 87, 87]);
    for job in ended {
        assert_eq!(queue.try_outcome(job).wait().unwrap_err().kind(), ErrorKind::KeyNotFound);
    }
    claim(&queue, &session).ack_with("last").wait().unwrap();
    assert_eq!(outcome(&queue, &waiting[0]), Some(Outcome::Done { result: "last".into() }));
}
