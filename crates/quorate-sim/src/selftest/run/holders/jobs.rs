//! Checks of job queues without faults: every job ends, and every waiting consumer is served.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::cleanup::Participant;
use super::participants::ConcurrentCalls;
use crate::check::jobs::ClaimEnding;
use crate::cluster::Cluster;
use crate::coverage::RarePath;
use crate::failure::Failure;
use crate::rng::SimRng;
use crate::selftest::holder_checks::HolderChecks;
use crate::selftest::run::{RECOVERY_ELECTIONS, RunSettings};
use crate::selftest::workload::jobs::{
    ClaimSettings, JobHandler, MAX_SPAN, QUEUES, SimQueue, with_settings,
};
use crate::selftest::workload::{Endpoint, Endpoints, with_timeout};
use quorate::queue::JobState;
use quorate::{Op, Store};

/// The settings of the workers that drain the queues. With them, an undecodable job becomes a dead
/// letter at its next failure.
const LAST_ATTEMPT: ClaimSettings = ClaimSettings {
    max_attempts: 1,
    first_backoff: Duration::ZERO,
    max_backoff: Duration::ZERO,
    time_limit: None,
    dead_letter_ttl: None,
};

/// The states in the order in which a job reaches them while the queues are drained.
const STATES: [JobState; 6] = [
    JobState::Blocked,
    JobState::Delayed,
    JobState::Ready,
    JobState::Claimed,
    JobState::Dead,
    JobState::Done,
];

/// Runs a worker on each queue, until only dead letters without a lifetime are left.
pub(super) fn drain_queues(
    endpoints: &Endpoints,
    settings: &RunSettings,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    let cluster = &endpoints.cluster;
    let mut rng = SimRng::for_component(cluster.seed(), "drain");
    let drawn = (0..100).find_map(|_| endpoints.draw(&mut rng));
    let Endpoint { process, ref store, .. } = drawn.expect("a quorum is running");
    let stopped = ConcurrentCalls::new(cluster);
    let bound = settings.election * RECOVERY_ELECTIONS;
    let workers = QUEUES.map(|queue| {
        let rng = Arc::new(Mutex::new(rng.fork()));
        let cluster = cluster.clone();
        let checks = checks.clone();
        let settings = LAST_ATTEMPT;
        let handler = JobHandler { cluster, checks, rng, process, queue, settings, timeout: bound };
        let worker = queue.open(store).work(move |job| handler.clone().work_reliably(job));
        let worker = with_settings!(worker, settings).concurrency(2);
        let handle = worker.handle();
        stopped.start(worker);
        handle
    });

    for queue in QUEUES {
        // If this fails, the check below reports the jobs that stay.
        let _ = cluster.block_on(queue.open(store).resume().timeout(bound))?;
    }

    let steps_left =
        || -> usize { QUEUES.into_iter().map(|queue| remaining_steps(checks, queue)).sum() };
    let mut left = steps_left();
    while left > 0 {
        let deadline = cluster.clock().now() + MAX_SPAN + bound;
        while steps_left() >= left && cluster.clock().now() < deadline {
            cluster.run_for(settings.heartbeat)?;
        }
        let left_before = left;
        left = steps_left();
        if left >= left_before {
            let jobs = STATES.map(|state| (state, QUEUES.map(|queue| ids(checks, queue, state))));
            cluster.fail(format!("job invariant 7: workers wait, but these jobs stay: {jobs:?}"));
            break;
        }
    }

    for worker in &workers {
        worker.stop();
    }
    stopped.expect_returned(settings, QUEUES.len(), "job invariant 6: stopping idle workers")?;
    QUEUES.into_iter().try_for_each(|queue| check_dead_letters(cluster, checks, queue, store))
}

/// Measures the remaining work: the states that the jobs can still leave, and the outcomes.
fn remaining_steps(checks: &HolderChecks, queue: SimQueue) -> usize {
    checks.check_jobs(|_, replay| {
        let directory = queue.directory();
        let mut steps = replay.jobs.outcome_count(&directory);
        for (_, job) in replay.jobs.of_queue(&directory) {
            if job.state != JobState::Dead || job.until.is_some() {
                steps += STATES.into_iter().skip_while(|state| *state != job.state).count();
            }
        }
        Ok(steps)
    })
}

/// Checks that the list of dead letters shows each dead letter with its reason, and no other job.
fn check_dead_letters(
    cluster: &Cluster,
    checks: &HolderChecks,
    queue: SimQueue,
    store: &Store,
) -> Result<(), Failure> {
    let handle = queue.open(store);
    let expected = ids(checks, queue, JobState::Dead);
    let listed = cluster.block_on(handle.list(JobState::Dead).limit(1_000))?.unwrap_or_default();
    let counts = cluster.block_on(handle.counts())?;
    if !listed.iter().filter(|job| job.last_error.is_some()).map(|job| &job.id).eq(&expected)
        || !counts
            .as_ref()
            .is_ok_and(|counts| counts.is_empty() && counts.dead == expected.len() as u64)
    {
        cluster.fail(format!(
            "job invariant 3: {queue:?} has {counts:?} and the dead letters {listed:?}, expected \
             {expected:?}"
        ));
    }
    for _ in &expected {
        cluster.record_rare_path(RarePath::JobDead);
    }
    cluster.failure().map_or(Ok(()), Err)
}

/// Returns the ids of the jobs in `queue` that are in `state`, according to the model.
fn ids(checks: &HolderChecks, queue: SimQueue, state: JobState) -> Vec<String> {
    checks.check_jobs(|_, replay| {
        let directory = queue.directory();
        let jobs = replay.jobs.of_queue(&directory).filter(|(_, job)| job.state == state);
        Ok(jobs.map(|(name, _)| String::from_utf8_lossy(&name.id).into_owned()).collect())
    })
}

/// Checks that living workers receive or release all their claims, at the cost of no attempt,
/// although clients lose their links while jobs arrive (`JOB-32`).
pub(super) fn check_hand_overs(
    endpoints: &Endpoints,
    settings: &RunSettings,
    checks: &HolderChecks,
) -> Result<(), Failure> {
    const QUEUE: SimQueue = SimQueue { scope: "", name: "handed" };
    let cluster = &endpoints.cluster;
    let mut rng = SimRng::for_component(cluster.seed(), "hand-overs");
    let drawn: Vec<_> = (0..100).filter_map(|_| endpoints.draw(&mut rng)).take(3).collect();
    let bound = settings.election * RECOVERY_ELECTIONS;
    let stopped = ConcurrentCalls::new(cluster);
    let mut workers = Vec::new();
    for Endpoint { store, .. } in &drawn {
        let worker = QUEUE.open(store).work(|_| std::future::ready(quorate::Result::<()>::Ok(())));
        // The session must not end, because that would release a forgotten claim.
        let worker = worker.concurrency(1 + rng.position(4)).ttl(bound * 10);
        workers.push(worker.handle());
        stopped.start(worker);
    }

    let directory = QUEUE.directory();
    let has_jobs =
        || checks.check_jobs(|_, replay| Ok(replay.jobs.of_queue(&directory).count() > 0));
    for Endpoint { store, .. } in &drawn {
        cluster.run_for(settings.heartbeat)?;
        let jobs: Vec<_> =
            (0..=rng.below(5)).map(|_| Op::from(QUEUE.open(store).enqueue("handed"))).collect();
        let enqueue = store.txn().then(jobs);
        // The model knows whether the jobs were added.
        cluster.spawn(async move { drop(enqueue.await) });
        // Mostly break the links between a claim and its response.
        cluster.run_until(bound, |_| !ids(checks, QUEUE, JobState::Claimed).is_empty())?;
        if rng.chance(300_000) {
            cluster.run_for(rng.duration(Duration::ZERO, Duration::from_millis(5)))?;
        }
        for Endpoint { name, .. } in &drawn {
            // This fails for a member, which has no link to lose.
            let _ = cluster.reset_connection(name);
        }
        if !cluster.run_until(bound, |_| !has_jobs())? {
            let jobs = STATES.map(|state| (state, ids(checks, QUEUE, state)));
            cluster.fail(format!("job invariant 7: idle workers leave these jobs: {jobs:?}"));
        }
    }

    checks.check_jobs(|_, replay| {
        use ClaimEnding::{Expired, Failed};
        let jobs = replay.jobs.histories().filter(|(_, job)| job.name.queue == directory);
        let mut claims = jobs.flat_map(|(_, job)| &job.claims);
        match claims.find(|claim| matches!(claim.end, Some((Expired | Failed, _)))) {
            Some(claim) => Err(format!("job invariant 6: {claim:?} has cost an attempt")),
            None => Ok(()),
        }
    });
    for worker in &workers {
        worker.stop();
    }
    stopped.expect_returned(settings, workers.len(), "job invariant 6: stopping idle workers")
}

/// Checks that each new job, delayed or not, goes to exactly one waiting consumer.
pub(super) fn check_waiting_consumers(
    cluster: &Cluster,
    settings: &RunSettings,
    participants: &[Participant],
) -> Result<(), Failure> {
    const NAME: &str = "probe";
    let finished = ConcurrentCalls::new(cluster);
    for Participant { store, session } in participants {
        let claim = store.queue(NAME).claim().session(session);
        finished.start(async move { claim.await?.ack().await.map(drop) });
    }
    finished.expect_returned(settings, 0, "job invariant 3: claiming from an empty queue")?;
    for (number, Participant { store, .. }) in participants.iter().enumerate() {
        let delay = settings.heartbeat * u32::from(number % 2 == 1);
        // If the enqueue fails, the check below reports the missing job.
        let _ = cluster.block_on(store.queue(NAME).enqueue(number.to_string()).delay(delay))?;
        let message = "job invariant 7: claiming jobs that are added one by one";
        finished.expect_returned(settings, number + 1, message)?;
    }
    Ok(())
}

/// Checks that dropping a claim call at any moment leaves the job ready, and costs it no attempt.
pub(super) fn check_dropped_claims(
    cluster: &Cluster,
    settings: &RunSettings,
    participant: &Participant,
) -> Result<(), Failure> {
    let mut rng = SimRng::for_component(cluster.seed(), "dropped claims");
    let queue = participant.store.queue("dropped");
    let session = &participant.session;
    let _ = cluster.block_on(queue.enqueue("job"))?;

    for _ in 0..8 {
        let limit = rng.duration(Duration::ZERO, Duration::from_millis(3));
        let claim = with_timeout(&cluster.clock(), limit, queue.claim().session(session));
        if let Some(Ok(job)) = cluster.block_on(claim)? {
            let _ = cluster.block_on(job.release())?;
        }
    }

    let bound = settings.election * RECOVERY_ELECTIONS;
    match cluster.block_on(queue.claim().session(session).timeout(bound))? {
        Ok(job) if job.attempt() == 1 => {
            let _ = cluster.block_on(job.ack())?;
        }
        other => cluster.fail(format!("job invariant 6: {other:?} follows dropped claims")),
    }
    cluster.failure().map_or(Ok(()), Err)
}
