//! Tests of producers and consumers, on a node whose time and responses the test controls.

mod ordering;
mod outcomes;
mod worker;

use std::sync::Arc;

use super::*;
use crate::api::tests::fake::stepping::{
    all_keys, notify_and_poll, poll_once, responding_node, run_in_rounds,
};
use crate::api::tests::fake::{FakeMode, FakeNode, FakeResponse};
use crate::api::{Compare, EnqueueStatus, Op, Session};
use crate::error::{ErrorKind, WriteOutcome};
use crate::queue::JobState;

const SECOND: Duration = Duration::from_secs(1);

/// A TTL that is longer than every test, because the fake node renews no session.
const LONG_TTL: Duration = Duration::from_secs(1_000_000);

fn open_queue() -> (Arc<FakeNode>, Queue, Session) {
    let (node, store) = responding_node();
    (node, store.queue("q"), store.session(LONG_TTL).wait().unwrap())
}

fn enqueue(queue: &Queue, id: &str) {
    assert_eq!(queue.enqueue(id).id(id).wait().unwrap().status, EnqueueStatus::Added);
}

fn info(queue: &Queue, id: &str) -> JobInfo {
    queue.info(id).wait().unwrap().unwrap()
}

fn state(queue: &Queue, id: &str) -> (JobState, u32) {
    let info = info(queue, id);
    (info.state, info.failures)
}

/// Claims the next job, which must be ready.
#[track_caller]
fn claim(queue: &Queue, session: &Session) -> Job {
    queue.try_claim().session(session).wait().unwrap().expect("no job is ready")
}

/// Claims and acknowledges jobs while one is ready, and returns their values, with spaces between.
fn drain(queue: &Queue, session: &Session) -> String {
    let mut values = Vec::new();
    while let Some(job) = queue.try_claim().session(session).wait().unwrap() {
        job.ack().wait().unwrap();
        values.push(job.value_str().unwrap().to_owned());
    }
    values.join(" ")
}

fn writes(node: &FakeNode) -> usize {
    node.take_log().iter().filter(|line| line.starts_with("write")).count()
}

/// JOB-2
#[test]
fn jobs_are_claimed_by_priority_and_age_and_return_to_their_position() {
    let (_, queue, session) = open_queue();
    queue.enqueue("d").priority(1).wait().unwrap();
    let both = queue.store.txn().then([queue.enqueue("a"), queue.enqueue("b")]).wait().unwrap();
    queue.enqueue("c").wait().unwrap();
    queue.claim().session(&session).wait().unwrap().release().wait().unwrap();
    let jobs = [(); 4].map(|()| queue.claim().session(&session).wait().unwrap());
    assert_eq!(jobs.each_ref().map(|job| job.value_str().unwrap()), ["a", "b", "c", "d"]);
    assert_eq!([0, 1].map(|at| &*both.enqueue(at).unwrap().id), [jobs[0].id(), jobs[1].id()]);
    assert_eq!((jobs[0].attempt(), jobs[3].priority()), (1, 1));
    for job in &jobs {
        job.ack().wait().unwrap();
    }
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-1
#[test]
fn queues_and_data_with_similar_names_are_apart() {
    let (_, queue, session) = open_queue();
    let store = queue.store.clone();
    store.txn().then([Op::put("q/p1", ""), Op::put("q/p2", "")]).wait().unwrap();
    let others =
        [store.queue("q/ready"), store.queue("q%2Fready"), store.scoped("q/").queue("ready")];
    for other in &others {
        enqueue(other, "a");
    }
    assert!(queue.counts().wait().unwrap().is_empty());
    assert!(queue.try_claim().session(&session).wait().unwrap().is_none());
    assert_eq!(store.delete(..).wait().unwrap().deleted, 2);
    assert!(others.iter().all(|other| other.counts().wait().unwrap().ready == 1));
}

#[test]
fn bad_input_is_refused_before_a_write() {
    let (node, queue, session) = open_queue();
    let store = &queue.store;
    let claim = || queue.claim().session(&session);
    node.take_log();
    let errors = [
        store.queue("").enqueue("").wait().err(),
        store.queue("").counts().wait().err(),
        store.queue("n".repeat(5000)).claim().session(&session).wait().err(),
        store.scoped(&b"\xffquorate/"[..]).queue("q").enqueue("").wait().err(),
        queue.enqueue("").id("").wait().err(),
        queue.enqueue("").id("~1").wait().err(),
        queue.enqueue("").id("i".repeat(257)).wait().err(),
        queue.enqueue("").delay(Duration::MAX).wait().err(),
        queue.enqueue("").id_window(Duration::MAX).wait().err(),
        claim().max_attempts(0).wait().err(),
        claim().max_attempts(u32::from(u16::MAX) + 2).wait().err(),
        claim().ttl(SECOND).wait().err(),
        claim().end_on_crash().wait().err(),
        claim().backoff(2 * SECOND, SECOND).wait().err(),
        claim().backoff(SECOND, Duration::MAX).wait().err(),
        claim().time_limit(Duration::ZERO).wait().err(),
        claim().time_limit(Duration::MAX).wait().err(),
        queue.list(JobState::Dead).limit(0).wait().err(),
        store.put(&b"\xffquorate/queue/q/ready/a"[..], "").wait().err(),
        store.delete(&b"\xffquorate/queue/q/ready/a"[..]).wait().err(),
    ];
    for (number, error) in errors.iter().enumerate() {
        assert!(error.as_ref().is_some_and(Error::is_invalid), "{number}: {error:?}");
    }
    assert_eq!(writes(&node), 0);
}

/// JOB-9
#[test]
fn a_consumer_writes_only_if_a_job_is_ready() {
    let (node, queue, session) = open_queue();
    queue.enqueue("later").delay(SECOND).wait().unwrap();
    node.take_log();
    let mut waiting = queue.claim().session(&session);
    let mut limited = queue.claim().session(&session).timeout(SECOND);
    assert!(poll_once(&mut waiting).is_none() && poll_once(&mut limited).is_none());
    assert!(queue.try_claim().session(&session).wait().unwrap().is_none());
    node.tick(SECOND);
    let error = poll_once(&mut limited).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert!(poll_once(&mut waiting).is_none() && writes(&node) == 0);
    node.tick(Duration::from_millis(1));
    assert_eq!(poll_once(&mut waiting).unwrap().unwrap().value(), b"later");
}

/// JOB-3: in Bull and beanstalkd, a slow worker finished a job that another one had by then.
#[test]
fn an_older_claim_of_the_same_session_changes_nothing() {
    let (node, queue, session) = open_queue();
    enqueue(&queue, "a");
    let old = queue.claim().session(&session).time_limit(SECOND).wait().unwrap();
    node.set_mode(FakeMode::Hold);
    let mut ack = old.ack().then(Op::put("result", "old"));
    let mut others = [old.fail("old"), old.reject("old"), old.extend(SECOND), old.release()];
    assert!(
        poll_once(&mut ack).is_none() && others.iter_mut().all(|call| poll_once(call).is_none())
    );
    let late = node.take_held();
    node.set_mode(FakeMode::RespondAtOnce);
    for _ in 0..2 {
        node.tick(2 * SECOND);
    }
    let new = queue.claim().session(&session).wait().unwrap();
    node.hold(late);
    node.respond();
    assert_eq!(poll_once(&mut ack).unwrap().unwrap_err().kind(), ErrorKind::Lost);
    assert!(
        others
            .iter_mut()
            .all(|call| poll_once(call).unwrap().unwrap_err().kind() == ErrorKind::Lost)
    );
    assert_eq!(old.store().put("result", "old").wait().unwrap_err().kind(), ErrorKind::Lost);
    drop((ack, others, old));
    assert_eq!((node.revision(), new.attempt(), new.is_lost()), (new.token(), 2, false));
}

/// JOB-3
#[test]
fn an_ack_has_conditions_and_operations() {
    let (_, queue, session) = open_queue();
    enqueue(&queue, "a");
    let job = queue.claim().session(&session).wait().unwrap();
    let ack =
        || job.ack().when(Compare::exists("open")).then(Op::put("r", "1")).then(queue.enqueue("b"));
    assert!(!ack().wait().unwrap().succeeded() && !job.is_lost());
    job.store().put("open", "").wait().unwrap();
    let done = ack().wait().unwrap();
    assert_eq!(done.put(0).unwrap().header.revision, done.enqueue(1).unwrap().header.revision);
    assert!(job.is_lost() && job.ack().wait().unwrap_err().kind() == ErrorKind::Lost);
    assert_eq!(state(&queue, "a"), (JobState::Done, 0));
}

/// JOB-4: NATS 2.9.10 added the backoff to a requested delay, and retries kept new jobs out.
#[test]
fn only_failures_count_and_a_job_that_waits_holds_up_no_other() {
    let (node, queue, session) = open_queue();
    let claim = || queue.try_claim().session(&session).max_attempts(3).wait().unwrap().unwrap();
    enqueue(&queue, "a");
    drop(claim());
    assert_eq!(state(&queue, "a"), (JobState::Delayed, 1));
    enqueue(&queue, "b");
    claim().reject("é".repeat(50)).wait().unwrap();
    node.tick(2 * SECOND);
    claim().postpone(60 * SECOND).wait().unwrap();
    assert_eq!(info(&queue, "a").remaining, Some(60 * SECOND));
    for attempt in 2..=3 {
        node.tick(61 * SECOND);
        claim().fail(format!("attempt {attempt}")).wait().unwrap();
    }
    node.tick(5 * SECOND);
    let dead = queue.list(JobState::Dead).wait().unwrap();
    let summary = |job: &JobInfo| (job.id.clone(), job.failures, job.last_error.clone().unwrap());
    let expected = [("a".into(), 3, "attempt 3".into()), ("b".into(), 1, "é".repeat(50))];
    assert_eq!(Vec::from_iter(dead.iter().map(summary)), expected);
    assert_eq!(dead[0].age, 5 * SECOND);
    assert_eq!(queue.list(JobState::Dead).limit(1).wait().unwrap(), dead[..1]);
    assert_eq!(queue.list(JobState::Dead).after("a").wait().unwrap(), dead[1..]);
    assert_eq!(queue.counts().wait().unwrap(), JobCounts { dead: 2, ..JobCounts::default() });
    assert_eq!(*queue.value("a").wait().unwrap().unwrap(), *b"a");
}

/// JOB-5: in River, a retried job collided with its own id (riverqueue/river#619).
#[test]
fn an_id_is_in_use_until_its_window_ends() {
    let (node, queue, session) = open_queue();
    let is_duplicate = || {
        matches!(
            queue.enqueue("").id("a").id_window(SECOND).wait().unwrap().status,
            EnqueueStatus::Duplicate(_)
        )
    };
    assert!(!is_duplicate() && is_duplicate());
    queue.claim().session(&session).wait().unwrap().reject("no").wait().unwrap();
    assert!(is_duplicate() && queue.retry("a").wait().unwrap());
    assert_eq!(info(&queue, "a").last_error, None);
    queue.claim().session(&session).wait().unwrap().ack().wait().unwrap();
    node.tick(SECOND);
    assert!(is_duplicate() && !queue.cancel("a").wait().unwrap());
    node.tick(SECOND);
    assert!(!is_duplicate());
    let job = queue.claim().session(&session).wait().unwrap();
    let mut lost = job.lost();
    assert!(poll_once(&mut lost).is_none() && queue.cancel("a").wait().unwrap());
    assert!(notify_and_poll(&node, &mut lost).is_some() && !is_duplicate());
}

/// JOB-11
#[test]
fn a_full_queue_refuses_the_producer_until_a_job_ends() {
    let (_, queue, session) = open_queue();
    let add = || queue.enqueue("").max_len(1).wait();
    add().unwrap();
    let job = queue.claim().session(&session).wait().unwrap();
    let error = add().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Overloaded, "{error}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert_eq!(error.to_string(), "the queue is full: 1 jobs (max_len is 1): retry later");
    job.reject("no").wait().unwrap();
    add().unwrap();
}

/// JOB-12
#[test]
fn clearing_a_queue_takes_several_writes_and_leaves_nothing() {
    let (node, queue, session) = open_queue();
    for number in 0..600 {
        enqueue(&queue, &number.to_string());
    }
    let jobs = [(); 3].map(|()| queue.claim().session(&session).wait().unwrap());
    jobs[0].ack().wait().unwrap();
    jobs[1].fail("no").wait().unwrap();
    node.take_log();
    queue.clear().wait().unwrap();
    assert!(writes(&node) > 3 && jobs[2].is_lost());
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// SEL-40
#[test]
fn the_writes_that_clear_a_queue_run_in_growing_batches() {
    for (jobs, max_pending, expected) in [
        (1, 16_384, &[1, 1][..]),
        (10_000, 16_384, &[1, 1, 2, 4, 8, 16, 16]),
        (1_500, 16, &[1, 1, 2, 2, 2]),
    ] {
        let (node, queue, _session) = open_queue();
        node.set_max_pending_requests(max_pending);
        (0..jobs).for_each(|number| enqueue(&queue, &number.to_string()));
        let (result, rounds) = run_in_rounds(&node, &mut queue.clear());
        result.unwrap().unwrap();
        assert_eq!(rounds, expected);
        assert_eq!(all_keys(&queue.store), [""; 0]);
    }
}

/// SEL-40: a write that is still pending after the call could delete a job that is enqueued later.
#[test]
fn clearing_a_queue_waits_for_its_other_writes_after_an_error() {
    let (node, queue, _session) = open_queue();
    (0..1_000).for_each(|number| enqueue(&queue, &number.to_string()));
    node.set_mode(FakeMode::Hold);
    let mut clear = queue.clear();
    for _ in 0..2 {
        assert!(poll_once(&mut clear).is_none());
        node.respond();
    }
    assert!(poll_once(&mut clear).is_none());
    let mut held = node.take_held();
    held.remove(0).response.send(Err(Error::new(ErrorKind::Overloaded, "injected")));
    assert!(poll_once(&mut clear).is_none());
    node.hold(held);
    node.respond();
    assert_eq!(poll_once(&mut clear).unwrap().unwrap_err().kind(), ErrorKind::Overloaded);
}

/// JOB-7
#[test]
fn a_claim_with_an_unknown_outcome_is_released_and_no_other() {
    let (node, queue, session) = open_queue();
    for id in ["a", "b", "c"] {
        enqueue(&queue, id);
    }
    let before = queue.claim().session(&session).wait().unwrap();
    node.set_mode(FakeMode::Hold);
    let mut claim = queue.claim().session(&session);
    assert!(poll_once(&mut claim).is_none());
    node.set_response(FakeResponse::UnknownOutcome);
    node.respond();
    node.set_response(FakeResponse::Normal);
    node.set_mode(FakeMode::RespondAtOnce);
    let after = poll_once(&mut claim).expect("the claim is repeated immediately").unwrap();
    let deletions = node.take_keys_to_delete();
    assert!(!deletions[0].key_exists, "the release must wait for a delayed claim");
    node.apply_write(&deletions[0].command);
    assert_eq!(state(&queue, "b"), (JobState::Ready, 0));
    assert!(!before.is_lost() && !after.is_lost());
}

/// JOB-7
#[test]
fn a_claim_fails_after_its_second_lost_response() {
    let (node, queue, session) = open_queue();
    for id in ["a", "b", "c"] {
        enqueue(&queue, id);
    }
    node.set_mode(FakeMode::Hold);
    node.set_response(FakeResponse::UnknownOutcome);
    let mut claim = queue.claim().session(&session);
    for _ in 0..2 {
        assert!(poll_once(&mut claim).is_none());
        node.respond();
    }
    assert_eq!(poll_once(&mut claim).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(node.take_keys_to_delete().len(), 2);
}

/// JOB-7
#[test]
fn the_backend_repeats_the_failure_of_a_dropped_job() {
    let (node, queue, session) = open_queue();
    enqueue(&queue, "a");
    let job = queue.claim().session(&session).wait().unwrap();
    node.set_mode(FakeMode::Reject(ErrorKind::Overloaded));
    assert!(job.ack().wait().unwrap_err().kind() == ErrorKind::Overloaded && !job.is_lost());
    drop(job);
    node.set_mode(FakeMode::RespondAtOnce);
    node.clean_up();
    assert_eq!(state(&queue, "a"), (JobState::Delayed, 1));
}

/// JOB-7
#[test]
fn too_many_pending_deletions_reject_new_claims() {
    let (_, queue, session) = open_queue();
    enqueue(&queue, "a");
    for tag in 0..crate::requests::MAX_PENDING_DELETIONS.try_into().unwrap() {
        let change = JobChange::Unclaim { lease: session.lease(), tag };
        queue.store.write_after_pending(JobCommand { queue: Bytes::new(), change }.into());
    }
    assert_eq!(queue.claim().session(&session).wait().unwrap_err().kind(), ErrorKind::Overloaded);
}

#[test]
fn the_handles_can_move_to_other_threads() {
    fn assert_shared<T: Send + Sync + 'static>() {}
    fn assert_sent<T: Send + 'static>() {}
    assert_shared::<(Queue, Job, Queue<String>, Job<String>)>();
    assert_sent::<(Enqueue, Ack, Claim<Job>, ListJobs)>();
}

/// JOB-11
#[test]
fn an_ack_makes_room_for_the_enqueues_of_its_transaction() {
    let (_, queue, session) = open_queue();
    let request = |value| queue.enqueue(value).id("a").id_window(Duration::ZERO).max_len(1);
    request("first").wait().unwrap();
    let job = claim(&queue, &session);
    let too_many = [request("second"), queue.enqueue("third").max_len(1)];
    assert_eq!(job.ack().then(too_many).wait().unwrap_err().kind(), ErrorKind::Overloaded);
    job.ack().then(request("second")).wait().unwrap();
    assert_eq!(drain(&queue, &session), "second");
}

#[test]
fn an_ack_enqueues_the_id_of_its_job_again_only_without_a_window() {
    for (window, enqueued) in [(Duration::ZERO, "second"), (Duration::from_secs(60), "")] {
        let (_, queue, session) = open_queue();
        let request = |value| queue.enqueue(value).id("a").id_window(window);
        request("first").wait().unwrap();
        claim(&queue, &session).ack().then(request("second")).wait().unwrap();
        assert_eq!(drain(&queue, &session), enqueued);
    }
}

/// JOB-21
#[test]
fn a_paused_queue_accepts_jobs_and_acks_but_no_claims() {
    let (node, queue, session) = open_queue();
    enqueue(&queue, "a");
    let running = claim(&queue, &session);
    assert!(queue.pause().wait().unwrap() && !queue.pause().wait().unwrap());
    running.ack().wait().unwrap();
    queue.clear().wait().unwrap();
    assert!(queue.is_paused().wait().unwrap());
    enqueue(&queue, "b");

    node.take_log();
    assert_eq!(drain(&queue, &session), "");
    assert_eq!(writes(&node), 0);
    let mut waiting = queue.claim().session(&session);
    for _ in 0..10 {
        assert!(notify_and_poll(&node, &mut waiting).is_none());
    }
    assert!(writes(&node) <= 1);
    assert!(queue.resume().wait().unwrap() && !queue.resume().wait().unwrap());
    assert_eq!(waiting.wait().unwrap().id(), "b");
}

/// JOB-4
#[test]
fn a_dead_letter_expires_only_if_its_claim_has_given_it_a_lifetime() {
    let (node, queue, session) = open_queue();
    enqueue(&queue, "a");
    enqueue(&queue, "b");
    let job = queue.claim().session(&session).dead_letter_ttl(SECOND).wait().unwrap();
    job.reject("no").wait().unwrap();
    claim(&queue, &session).reject("no").wait().unwrap();
    node.tick(SECOND);
    assert_eq!(state(&queue, "a"), (JobState::Dead, 1));
    node.tick(SECOND * 1_000);
    assert!(queue.cancel("b").wait().unwrap());
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-20
#[test]
fn metadata_stays_apart_from_the_value_in_all_attempts() {
    let (_, queue, session) = open_queue();
    let request = queue.enqueue("value").id("a").metadata("trace", "old");
    request.metadata("trace", "00-1f").metadata("", "").wait().unwrap();
    assert_eq!(*queue.value("a").wait().unwrap().unwrap(), *b"value");
    claim(&queue, &session).reject("no").wait().unwrap();
    queue.retry("a").wait().unwrap();
    let job = claim(&queue, &session);
    assert_eq!(job.value(), b"value");
    assert_eq!(format!("{:?}", job.metadata()), r#"{"": "", "trace": "00-1f"}"#);
}

#[test]
fn an_enqueue_with_unfit_options_says_what_to_change() {
    let (_, queue, _) = open_queue();
    let request = || queue.enqueue("");
    let coalescing = || request().ordering_key("k").coalesce();
    for (request, text) in [
        (request().coalesce(), "add ordering_key"),
        (coalescing().id("a"), "remove id"),
        (coalescing().keep_outcome(SECOND), "remove coalesce or keep_outcome"),
        (request().ordering_key(""), "the ordering key is empty"),
        (request().ordering_key("k".repeat(257)), "257 bytes (limit 256)"),
        (request().metadata("n", "t".repeat(1_024)), "1025 bytes (limit 1024)"),
        (request().keep_outcome(Duration::ZERO), "(minimum 1 ms)"),
        (request().keep_outcome(Duration::MAX), "too long"),
    ] {
        let error = request.wait().unwrap_err();
        assert!(error.is_invalid() && error.to_string().contains(text), "{error}");
    }
    assert_eq!(all_keys(&queue.store), [""; 0]);
}

/// JOB-2
#[test]
fn a_released_job_keeps_its_age() {
    let (node, queue, session) = open_queue();
    enqueue(&queue, "a");
    node.tick(SECOND * 5);
    let job = claim(&queue, &session);
    node.tick(SECOND);
    assert_eq!(info(&queue, "a").age, SECOND);
    job.release().wait().unwrap();
    assert_eq!(info(&queue, "a").age, SECOND * 6);
}
