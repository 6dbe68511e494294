//! The order of jobs, ordering keys and coalescing.

use super::*;
use crate::base::wall_clock::wall_time;
use crate::error::ErrorKind;

fn keyed(queue: &Queue, value: &str) -> Enqueue {
    queue.enqueue(value.to_owned()).ordering_key("k")
}

fn sync(queue: &Queue, value: &str) -> crate::api::EnqueueResponse {
    keyed(queue, value).coalesce().wait().unwrap()
}

/// JOB-2: in other queues, jobs that return starve newer ones (saurabhnanda/odd-jobs#73,
/// ixti/sidekiq-throttled#52, `bensheldon/good_job#1789`).
#[test]
fn a_job_that_returns_goes_to_the_end_of_the_queue() {
    let returns: [fn(&Queue, Job); 4] = [
        |_, job| job.fail("no").wait().unwrap(),
        |_, job| job.postpone(SECOND).wait().unwrap(),
        |_, job| drop(job),
        |queue, job| {
            job.reject("no").wait().unwrap();
            queue.retry("a").wait().unwrap();
        },
    ];
    for (end_claim, backoff) in
        returns.iter().flat_map(|end| [(end, Duration::ZERO), (end, SECOND)])
    {
        let (node, queue, session) = open_queue();
        enqueue(&queue, "a");
        enqueue(&queue, "b");
        end_claim(
            &queue,
            queue.claim().session(&session).backoff(backoff, backoff).wait().unwrap(),
        );
        node.tick(SECOND * 2);
        enqueue(&queue, "c");
        assert_eq!(drain(&queue, &session), "b a c");
    }
}

/// JOB-2
#[test]
fn delayed_jobs_take_their_positions_when_they_become_ready() {
    let (node, queue, session) = open_queue();
    let delayed = ["z", "y"].map(|id| queue.enqueue(id).id(id).delay(SECOND));
    queue.store.txn().then(delayed).wait().unwrap();
    queue.enqueue("later").at(wall_time() + SECOND * 1_000).wait().unwrap();
    queue.enqueue("past").at(std::time::UNIX_EPOCH).wait().unwrap();
    queue.enqueue("urgent").priority(-1).wait().unwrap();
    node.tick(SECOND * 900);
    assert_eq!(drain(&queue, &session), "urgent past z y");
    node.tick(SECOND * 101);
    assert_eq!(drain(&queue, &session), "later");
}

/// JOB-17: in pg-boss 12.40.0, the jobs of one transaction run in random order, and a deferred job
/// is overtaken.
#[test]
fn a_key_runs_in_the_order_of_its_enqueues() {
    let (node, queue, session) = open_queue();
    let request = |id| keyed(&queue, id).id(id);
    let all = [request("z").delay(SECOND), request("a").priority(-9), request("m")];
    queue.store.txn().then(all).wait().unwrap();
    assert_eq!(drain(&queue, &session), "");
    let counts = queue.counts().wait().unwrap();
    assert_eq!((counts.blocked, counts.delayed, counts.len()), (2, 1, 3));
    assert_eq!(queue.list(JobState::Blocked).wait().unwrap()[0].ordering_key, Some("k".into()));
    assert_eq!(queue.enqueue("").max_len(3).wait().unwrap_err().kind(), ErrorKind::Overloaded);
    node.tick(SECOND * 2);
    assert_eq!(drain(&queue, &session), "z a m");
}

/// JOB-17: in procrastinate 3.10.0, a due job waits for a later one that is more urgent, but not
/// due.
#[test]
fn a_later_job_holds_up_no_earlier_one_and_its_delay_passes_meanwhile() {
    let (node, queue, session) = open_queue();
    keyed(&queue, "a").wait().unwrap();
    keyed(&queue, "b").priority(-1).delay(SECOND * 10).wait().unwrap();
    node.tick(SECOND * 6);
    assert_eq!(drain(&queue, &session), "a");
    node.tick(SECOND * 5);
    assert_eq!(drain(&queue, &session), "b");
}

/// JOB-17: in graphile-worker 0.18.0 and bullmq 6.9.0, the next job overtakes a retry.
#[test]
fn a_key_passes_on_only_when_its_job_is_done_dead_or_cancelled() {
    let (node, queue, session) = open_queue();
    for id in ["a", "b", "c", "d"] {
        keyed(&queue, id).id(id).wait().unwrap();
    }
    let job = claim(&queue, &session);
    assert_eq!(job.ordering_key(), Some(&b"k"[..]));
    assert!(queue.cancel("c").wait().unwrap() && !queue.retry("b").wait().unwrap());
    assert_eq!(drain(&queue, &session), "");
    job.fail("no").wait().unwrap();
    assert_eq!(drain(&queue, &session), "");
    node.tick(SECOND * 2);
    claim(&queue, &session).reject("no").wait().unwrap();
    let job = claim(&queue, &session);
    assert!(queue.retry("a").wait().unwrap() && queue.cancel(job.id()).wait().unwrap());
    assert_eq!(drain(&queue, &session), "d a");
}

/// JOB-17
#[test]
fn keys_take_turns() {
    let (_, queue, session) = open_queue();
    for (key, value) in [("a", "a1"), ("a", "a2"), ("a", "a3"), ("b", "b1"), ("b", "b2")] {
        queue.enqueue(value).ordering_key(key).wait().unwrap();
    }
    assert_eq!(drain(&queue, &session), "a1 b1 a2 b2 a3");
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-18
#[test]
fn one_coalescing_job_runs_and_one_waits() {
    let (_, queue, session) = open_queue();
    let first = sync(&queue, "1");
    queue.enqueue("other").wait().unwrap();
    let second = keyed(&queue, "2").coalesce().metadata("n", "2").max_len(1).wait().unwrap();
    assert_eq!([first.status, second.status], [EnqueueStatus::Added, EnqueueStatus::Replaced]);
    assert_eq!(queue.info(first.id).wait().unwrap(), None);
    let job = claim(&queue, &session);
    assert_eq!((job.id(), job.value(), &*job.metadata()["n"]), (&*second.id, &b"2"[..], "2"));

    assert_eq!(sync(&queue, "3").status, EnqueueStatus::Added);
    sync(&queue, "4");
    // A job that does not coalesce is neither replaced nor overtaken.
    keyed(&queue, "5").wait().unwrap();
    sync(&queue, "6");
    job.ack().wait().unwrap();
    assert_eq!(drain(&queue, &session), "other 4 5 6");
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-18
#[test]
fn a_replacement_shortens_a_delay_but_no_backoff() {
    let (_, queue, session) = open_queue();
    let remaining = |delay| {
        let job = keyed(&queue, "").coalesce().delay(delay).wait().unwrap();
        info(&queue, &job.id).remaining
    };
    let delays = [5, 9, 2, 0, 9].map(|seconds| remaining(SECOND * seconds));
    assert_eq!(delays, [Some(SECOND * 5), Some(SECOND * 5), Some(SECOND * 2), None, None]);
    let job = claim(&queue, &session);
    job.fail("no").wait().unwrap();
    let backoff = Some(info(&queue, job.id()).remaining.unwrap());
    assert_eq!([remaining(Duration::ZERO), remaining(SECOND * 9)], [backoff; 2]);
}

/// JOB-18: in pg-boss 12.40.0, a job fails for good because an older one waits for its retry.
#[test]
fn a_coalescing_job_inherits_the_attempts_of_the_one_that_it_replaces() {
    let (node, queue, session) = open_queue();
    let next = || queue.try_claim().session(&session).max_attempts(3).wait().unwrap().unwrap();
    sync(&queue, "0");
    let job = next();
    sync(&queue, "1");
    job.release().wait().unwrap();
    for attempt in 1..3 {
        let job = next();
        assert_eq!((job.attempt(), job.value_str().unwrap()), (attempt, &*attempt.to_string()));
        let newer = sync(&queue, &(attempt + 1).to_string());
        job.fail(attempt).wait().unwrap();
        let merged = info(&queue, &newer.id);
        assert_eq!(
            (merged.state, merged.last_error),
            (JobState::Delayed, Some(attempt.to_string()))
        );
        node.tick(SECOND * 9);
    }
    next().fail("no").wait().unwrap();
    assert_eq!(queue.counts().wait().unwrap(), JobCounts { dead: 1, ..JobCounts::default() });
}

/// JOB-31
#[test]
fn a_stale_dead_letter_never_runs_last() {
    let (_, queue, session) = open_queue();
    let reject_next = || claim(&queue, &session).reject("no").wait().unwrap();
    let first = sync(&queue, "1").id;
    reject_next();
    assert!(queue.retry(&first).wait().unwrap());
    let job = claim(&queue, &session);
    let second = sync(&queue, "2").id;
    job.reject("no").wait().unwrap();
    assert!(!queue.retry(&first).wait().unwrap());

    reject_next();
    assert_eq!(queue.info(first).wait().unwrap(), None);
    assert!(!info(&queue, &second).is_superseded);
    keyed(&queue, "3").wait().unwrap();
    assert_eq!(drain(&queue, &session), "3");
    assert!(info(&queue, &second).is_superseded && !queue.retry(&second).wait().unwrap());
    assert!(queue.cancel(second).wait().unwrap());
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-37: after an outage, the delay of a job ends later than its start time.
#[test]
fn the_remaining_time_of_a_job_ends_with_its_start_time() {
    let (_node, queue, _session) = open_queue();
    let now = wall_time();
    let request = queue.enqueue("").id("job");
    request.starting_at(now + SECOND * 100, now - SECOND * 900).wait().unwrap();
    let remaining = queue.info("job").wait().unwrap().unwrap().remaining.unwrap();
    assert!((SECOND * 50..=SECOND * 101).contains(&remaining), "{remaining:?}");
}
